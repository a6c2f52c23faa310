//! Reads an AWS profile from `~/.aws/credentials` and `~/.aws/config`.
//!
//! A profile is used completely or not at all. A named profile that can't be used is an error, never a fallback to
//! another identity. Profiles that get their credentials from another program or a login are not supported.

use std::path::PathBuf;

use super::target::Options;
use super::text_file;

/// The size limit for each of the two files, in bytes.
const FILE_BYTES_MAX: u64 = 1024 * 1024;

/// The profile that is used if the environment names none.
const DEFAULT: &str = "default";

/// The supported profile settings, each with the store option that it sets.
const SETTINGS: [(&str, &str); 9] = [
    ("aws_access_key_id", "aws_access_key_id"),
    ("aws_secret_access_key", "aws_secret_access_key"),
    ("aws_session_token", "aws_session_token"),
    ("region", "aws_region"),
    ("endpoint_url", "aws_endpoint"),
    ("ca_bundle", "ca_bundle"),
    ("role_arn", "aws_role_arn"),
    ("role_session_name", "aws_role_session_name"),
    ("web_identity_token_file", "aws_web_identity_token_file"),
];

/// The options of the profile that the environment names, or of the default one; none if there is no such file.
///
/// # Errors
/// A named profile does not exist, or has no usable credentials.
pub(in crate::backup) fn options(variables: &Options, home: Option<PathBuf>) -> Result<Options, String> {
    let named = variables.get("AWS_PROFILE").or_else(|| variables.get("AWS_DEFAULT_PROFILE"));
    let name = named.map_or(DEFAULT, String::as_str);
    let folder = home.unwrap_or_default().join(".aws");
    let file = |set: &str, own: &str| variables.get(set).map_or_else(|| folder.join(own), PathBuf::from);
    let files = [file("AWS_CONFIG_FILE", "config"), file("AWS_SHARED_CREDENTIALS_FILE", "credentials")];
    let mut profile = Options::new();
    let mut exists = false;
    let mut unreadable = None;
    for path in &files {
        // Like AWS's tools, treat an unreadable file as absent.
        let text = text_file::read(path, FILE_BYTES_MAX).unwrap_or_default();
        let section = section(&text, name, |line, why| {
            unreadable.get_or_insert_with(|| format!("{}:{line}: {why}", path.display()));
        });
        exists |= section.is_some();
        profile.extend(section.unwrap_or_default());
    }
    let has = |key: &str| profile.contains_key(key);
    let has_role = has("role_arn") && has("web_identity_token_file");
    let has_key = has("aws_access_key_id") && has("aws_secret_access_key") && !has("role_arn");
    if let (Some(_), Some(why)) = (named, unreadable) {
        return Err(why);
    }
    match named {
        _ if has_role || has_key => {}
        None => return Ok(Options::new()),
        Some(name) => {
            let [config, credentials] = files.each_ref().map(|path| path.display());
            return Err(match exists {
                false => format!("AWS_PROFILE is {name}, and there is no such profile in {credentials} or {config}"),
                true => format!(
                    "AWS_PROFILE is {name}, and that profile has no access key in {credentials} or {config}; add \
                     one, or put the output of `aws configure export-credentials --profile {name} --format env` into \
                     the environment"
                ),
            });
        }
    }
    let taken = SETTINGS.iter().filter_map(|(key, option)| Some(((*option).to_owned(), profile.remove(*key)?)));
    Ok(taken.collect())
}

/// The settings of one profile, except nested ones. Calls `unreadable` with the line and the reason for each supported
/// value that can't be parsed.
fn section(text: &str, name: &str, mut unreadable: impl FnMut(usize, String)) -> Option<Options> {
    let mut found = None;
    let mut inside = false;
    let lines = (1..).zip(text.lines());
    for (number, line) in lines.filter(|(_, line)| !text_file::is_comment(line) && !line.starts_with([' ', '\t'])) {
        if let Some(header) = line.trim_start_matches(text_file::is_blank).strip_prefix('[') {
            let header = header.split(']').next().unwrap_or_default().trim();
            inside = header.strip_prefix("profile ").map_or(header, str::trim) == name;
            if inside {
                found.get_or_insert_with(Options::new);
            }
        } else if let (true, Some(settings), Some((key, value))) = (inside, &mut found, line.split_once('=')) {
            let key = key.trim_matches(text_file::is_blank).to_ascii_lowercase();
            match text_file::value(value) {
                // An empty value is unset, as in the environment.
                Ok("") => {}
                Ok(value) => drop(settings.insert(key, value.to_owned())),
                Err(why) if SETTINGS.iter().any(|(taken, _)| *taken == key) => {
                    unreadable(number, format!("the value of {key} can't be read: {why}"));
                }
                Err(_) => {}
            }
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    fn chosen(variables: &[(&str, &str)], credentials: &str, config: &str) -> Result<Options, String> {
        let home = tempfile::tempdir().unwrap();
        std::fs::create_dir(home.path().join(".aws")).unwrap();
        std::fs::write(home.path().join(".aws/credentials"), credentials).unwrap();
        std::fs::write(home.path().join(".aws/config"), config).unwrap();
        options(&pairs(variables), Some(home.path().to_owned()))
    }

    fn pairs(pairs: &[(&str, &str)]) -> Options {
        pairs.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect()
    }

    const CREDENTIALS: &str = "[default]\naws_access_key_id = one\naws_secret_access_key=first # of the store\n\n\
         [backup]\naws_access_key_id = two\naws_secret_access_key = second\n";
    const CONFIG: &str = "[default]\nregion = eu-west-1\noutput = json\n\n[profile backup]\nregion = eu-central-1\n\
         s3 =\n  region = nowhere\nendpoint_url = https://s3.example\n\n[profile login]\nsso_session = x\nregion = x\n";

    #[test]
    fn a_profile_provides_credentials_region_and_endpoint() {
        let default =
            pairs(&[("aws_access_key_id", "one"), ("aws_region", "eu-west-1"), ("aws_secret_access_key", "first")]);
        assert_eq!(chosen(&[], CREDENTIALS, CONFIG).unwrap(), default);
        let backup = pairs(&[
            ("aws_access_key_id", "two"),
            ("aws_endpoint", "https://s3.example"),
            ("aws_region", "eu-central-1"),
            ("aws_secret_access_key", "second"),
        ]);
        assert_eq!(chosen(&[("AWS_PROFILE", "backup")], CREDENTIALS, CONFIG).unwrap(), backup);
        let role = "[default]\nrole_arn = arn\nweb_identity_token_file = /token\n";
        let expected = pairs(&[("aws_role_arn", "arn"), ("aws_web_identity_token_file", "/token")]);
        assert_eq!(chosen(&[], "", role).unwrap(), expected);
    }

    #[test]
    fn an_aws_profile_without_an_access_key_is_an_error_only_if_explicitly_selected() {
        assert_eq!(chosen(&[], "", CONFIG).unwrap(), Options::new());
        for (name, expected) in [("login", "export-credentials"), ("bakcup", "no such profile")] {
            let error = chosen(&[("AWS_PROFILE", name)], CREDENTIALS, CONFIG).unwrap_err();
            assert!(error.contains(expected) && error.contains(name) && error.contains(".aws/credentials"), "{error}");
        }
        let open = "[x]\naws_access_key_id=a\naws_secret_access_key=\"hunter2\n";
        let error = chosen(&[("AWS_PROFILE", "x")], open, "").unwrap_err();
        assert!(error.contains("credentials:3: the value of aws_secret") && !error.contains("hunter2"), "{error}");
        assert_eq!(chosen(&[], &open.replace('x', "default"), "").unwrap(), Options::new());
        // A profile with `role_arn` is rejected although it has a key: that key may only be allowed to assume the role.
        let assumed = "[x]\naws_access_key_id=a\naws_secret_access_key=b\nrole_arn=c\nsource_profile=default\n";
        assert!(chosen(&[("AWS_PROFILE", "x")], assumed, "").is_err());
    }
}
