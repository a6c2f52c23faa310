//! Resolves references to store credentials: a file, or environment variables.
//!
//! Values and file contents are never shown, so a reference is safe to display. A variable whose name marks it as a
//! secret can't supply an option that is sent in plaintext. Instance roles and each cloud's standard variables need no
//! reference (`target`).

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use super::target::Options;
use super::{bucket, text_file};

/// The size limit for a credentials file, in bytes.
const CREDENTIALS_BYTES_MAX: u64 = 64 * 1024;

/// The allowed prefixes of variable names. Values are sent to a store, so other variables must stay out of reach.
const VARIABLE_PREFIXES: [&str; 4] = ["AWS_", "AZURE_", "GOOGLE_", "QUORATE_BACKUP_"];

/// Words in a variable name that mark its value as a secret that must never be sent.
const SECRET_WORDS: [&str; 4] = ["SECRET", "PASSWORD", "PRIVATE", "ACCOUNT_KEY"];

/// Words in the name of an option whose value is only used to sign requests. `NOT_SIGNING` lists the exceptions.
const SIGNING_WORDS: [&str; 2] = ["secret", "key"];
const NOT_SIGNING: [&str; 5] = ["access_key_id", "kms_key_id", "sas_key", "encryption_key", "customer_key_base64"];

/// References to credentials. They are looked up each time a store is set up.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Credentials {
    /// A file of `NAME=VALUE` lines.
    pub file: Option<PathBuf>,
    /// Maps each store option to the environment variable that holds its value.
    pub variables: BTreeMap<String, String>,
}

impl Credentials {
    /// Reads the current values on this machine.
    ///
    /// # Errors
    /// Why a value can't be read. The message contains no value.
    pub fn resolve(&self) -> Result<Options, String> {
        self.read_all().map(|current| current.options)
    }

    /// The content of the file, with the values of the variables.
    fn read_all(&self) -> Result<CredentialsFile, String> {
        let CredentialsFile { mut options, expiry_warning } = match &self.file {
            Some(path) => read_file(path)?,
            None => CredentialsFile { options: Options::new(), expiry_warning: None },
        };
        for (option, variable) in &self.variables {
            let found = std::env::vars_os().find(|(name, _)| name == variable.as_str());
            let given = found.and_then(|(_, value)| value.into_string().ok()).unwrap_or_default();
            let value =
                text_file::value(&given).map_err(|why| format!("the variable {variable} can't be read: {why}"))?;
            if value.is_empty() {
                return Err(format!(
                    "the environment variable {variable}, which supplies the option {option}, is unset or blank on \
                     this node"
                ));
            }
            options.insert(option.to_ascii_lowercase(), value.to_owned());
        }
        Ok(CredentialsFile { options, expiry_warning })
    }

    /// Adds the current values to `options`, which may hold earlier ones. Returns a warning if they expire.
    pub(crate) fn refresh(&self, options: &mut Options) -> Result<Option<String>, String> {
        let CredentialsFile { options: current, expiry_warning } = self.read_all()?;
        let key = |options: &Options| {
            options
                .iter()
                .find(|(name, _)| bucket::is_same_option(name, "aws_access_key_id"))
                .map(|(_, key)| key.clone())
        };
        if key(&current).zip(key(options)).is_some_and(|(new, old)| new != old) {
            // The session token belongs to the old key.
            options.retain(|name, _| !bucket::is_same_option(name, "aws_session_token"));
        }
        options.extend(current);
        Ok(expiry_warning)
    }

    /// Checks that `variable` may supply `option`, so that a signing secret is never sent to a store as a name or
    /// token.
    ///
    /// # Errors
    /// Why the pair is not allowed.
    pub(crate) fn check_pair(option: &str, variable: &str) -> Result<(), String> {
        Self::check_variable(variable)?;
        let option = option.to_ascii_lowercase();
        let own = variable.to_ascii_lowercase();
        if !bucket::is_option(&option) {
            return Err(format!(
                "no store has an option \"{option}\"; see docs/operate/backups.md for the common ones"
            ));
        }
        let signs = SIGNING_WORDS.iter().any(|word| option.contains(word))
            && !NOT_SIGNING.iter().any(|name| option.ends_with(name));
        let is_secret = SECRET_WORDS.iter().any(|word| variable.contains(word));
        if (bucket::is_option(&own) && !bucket::is_same_option(&option, &own)) || (is_secret && !signs) {
            return Err(format!(
                "the name of {variable} does not match the option {option}, so a secret could be sent in plaintext; \
                 use a variable meant for that option"
            ));
        }
        Ok(())
    }

    /// Checks that a variable name is well-formed and has an allowed prefix.
    ///
    /// # Errors
    /// A message that states the naming rule.
    pub(crate) fn check_variable(name: &str) -> Result<(), String> {
        let plain = name.bytes().all(|byte| byte.is_ascii_uppercase() || byte.is_ascii_digit() || byte == b'_');
        if plain && VARIABLE_PREFIXES.iter().any(|prefix| name.starts_with(prefix)) {
            return Ok(());
        }
        // The error omits `name`, because a common mistake is to give the secret instead of the variable's name.
        Err(format!(
            "a value is not a valid variable name; a name must have capital letters, digits and _, and begin with {}",
            VARIABLE_PREFIXES.join(", ")
        ))
    }
}

/// Shell prefixes of a variable assignment, in lower case. AWS shows credentials in all of these forms.
const SHELL_PREFIXES: [&str; 3] = ["export ", "set ", "$env:"];

/// The names under which login tools write when temporary credentials expire.
const EXPIRY_NAMES: [&str; 5] =
    ["aws_credential_expiration", "aws_session_expiration", "aws_expiration", "expiration", "x_security_token_expires"];

/// Settings of AWS's tools that choose neither an identity nor a server. So do all that begin with `cli_`.
const IGNORED_NAMES: [&str; 8] = [
    "output",
    "aws_default_output",
    "aws_pager",
    "aws_account_id",
    "x_principal_arn",
    "retry_mode",
    "max_attempts",
    "parameter_validation",
];

/// An unknown name is shown only if it begins like a setting, because a stray line may be a secret.
const SETTING_PREFIXES: [&str; 7] = ["aws_", "azure_", "google_", "credential_", "mfa_", "source_", "sso_"];

/// The content of a credentials file.
pub(crate) struct CredentialsFile {
    pub(crate) options: Options,
    /// Set if the file says that its credentials expire.
    pub(crate) expiry_warning: Option<String>,
}

/// Reads `KEY=VALUE` lines in the format of an environment file. Errors never show a value.
///
/// # Errors
/// Which line is invalid, or why the file can't be read.
pub fn read(path: &Path) -> Result<Options, String> {
    read_file(path).map(|file| file.options)
}

/// Like [`read`], with what is not an option.
pub(crate) fn read_file(path: &Path) -> Result<CredentialsFile, String> {
    let shown = path.display();
    let text = text_file::read(path, CREDENTIALS_BYTES_MAX);
    let text = text.map_err(|error| format!("can't read credentials_file {shown}: {error}"))?;
    if text.trim_start().starts_with('{') {
        return Err(format!(
            "{shown} is JSON, but credentials_file takes KEY=VALUE lines; for a Google service account key, set \
             GOOGLE_SERVICE_ACCOUNT={shown}, there or in the options"
        ));
    }
    let mut options = Options::new();
    let mut is_in_section = false;
    let mut expiry_warning = None;
    for (line, content) in (1..).zip(text.lines()).filter(|(_, content)| !text_file::is_comment(content)) {
        let content = content.trim_matches(text_file::is_blank);
        // A shell's `export` can list one variable in each of several continued lines.
        let content = content.strip_suffix(" \\").unwrap_or(content);
        if content.starts_with('[') {
            if is_in_section || !options.is_empty() {
                return Err(format!(
                    "{shown}:{line}: a second section begins here; keep one section with one set of credentials"
                ));
            }
            is_in_section = true;
            continue;
        }
        let (key, value) = parse_line(content).map_err(|why| {
            let is_continued = text.lines().take(line).any(|line| line.ends_with('\\'));
            let hint =
                if is_continued { "; a backslash does not continue a value, so write it in one line" } else { "" };
            format!("{shown}:{line}: {why}{hint}")
        })?;
        // An empty value is unset, as in the environment.
        if value.is_empty() {
            continue;
        }
        if bucket::is_option(&key) {
            options.insert(key, value.to_owned());
        } else if EXPIRY_NAMES.contains(&key.as_str()) {
            let is_time = value.bytes().all(|byte| byte.is_ascii_digit() || b"-+:.TZUC ".contains(&byte));
            let when = if is_time { format!(" at {value}") } else { String::new() };
            expiry_warning = Some(format!(
                "the credentials in {shown} expire{when}, and the store then refuses the node; renew the file before \
                 that, or use a permanent key"
            ));
        }
    }
    if options.is_empty() {
        // Without a key the client would fall back to the instance role, which an operator who names a file does not
        // intend.
        return Err(format!("{shown} has no credentials in it; leave credentials_file out to use the machine's role"));
    }
    Ok(CredentialsFile { options, expiry_warning })
}

/// Parses one line. Errors don't quote it, because a malformed line may contain a secret.
fn parse_line(line: &str) -> Result<(String, &str), String> {
    let shell = SHELL_PREFIXES
        .iter()
        .find(|shell| line.get(..shell.len()).is_some_and(|begin| begin.eq_ignore_ascii_case(shell)));
    let (key, value) = line[shell.map_or(0, |shell| shell.len())..].split_once('=').unwrap_or_default();
    let key = key.trim_matches(text_file::is_blank).to_ascii_lowercase();
    // Some login tools still write the earlier name of the session token.
    let key = if key == "aws_security_token" { "aws_session_token".to_owned() } else { key };
    let is_ignored = IGNORED_NAMES.contains(&key.as_str()) || key.starts_with("cli_");
    if !bucket::is_option(&key) && !is_ignored && !EXPIRY_NAMES.contains(&key.as_str()) {
        let is_name = SETTING_PREFIXES.iter().any(|prefix| key.starts_with(prefix))
            && key.bytes().all(|byte| byte.is_ascii_lowercase() || byte == b'_');
        let cause = if is_name { format!("no store has an option {key}; ") } else { String::new() };
        return Err(format!("{cause}expected KEY=VALUE with an option of a store, such as AWS_ACCESS_KEY_ID=…"));
    }
    let value = text_file::value(value).map_err(|why| format!("the value of {key} can't be read: {why}"))?;
    Ok((key, value))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn credentials_are_read_from_a_file_and_errors_name_the_missing_variable_or_invalid_line() {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("keys");
        std::fs::write(&file, "# of the store\nexport AWS_ACCESS_KEY_ID='me'\n").unwrap();
        let mut credentials = Credentials { file: Some(file.clone()), ..Credentials::default() };
        assert_eq!(credentials.resolve().unwrap(), Options::from([("aws_access_key_id".to_owned(), "me".to_owned())]));
        credentials.variables.insert("aws_secret_access_key".into(), "QUORATE_BACKUP_NO_SUCH_VARIABLE".into());
        let error = credentials.resolve().unwrap_err();
        assert!(error.contains("QUORATE_BACKUP_NO_SUCH_VARIABLE") && error.contains("this node"), "{error}");
        for line in ["hunter2", "my_hunter=", "hunter2=", "hunter2=x", "=hunter2"] {
            std::fs::write(&file, format!("{line}\n")).unwrap();
            let error = credentials.resolve().unwrap_err();
            assert!(error.contains("keys:1") && !error.contains("hunter"), "{error}");
        }
    }

    #[test]
    fn common_credentials_file_formats_are_accepted() {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("keys");
        let read = |text: &str| {
            std::fs::write(&file, text).unwrap();
            read(&file)
        };
        let expected = [("aws_access_key_id", "me"), ("aws_secret_access_key", "a/b+c==")];
        let expected: Options = expected.map(|(key, value)| (key.to_owned(), value.to_owned())).into();
        for text in [
            "\u{FEFF}AWS_ACCESS_KEY_ID=me\r\nAWS_SECRET_ACCESS_KEY=a/b+c==\r\n",
            "AWS_ACCESS_KEY_ID=me # whose\nAWS_SECRET_ACCESS_KEY=a/b+c== ; which\nAWS_SESSION_TOKEN=\n",
            "AWS_ACCESS_KEY_ID=“me”\nAWS_SECRET_ACCESS_KEY='a/b+c==';\n",
            "; AWS's own file\n[default]\naws_access_key_id = me\naws_secret_access_key = a/b+c==\n",
            "//AWS_ACCESS_KEY_ID=old\nexport AWS_ACCESS_KEY_ID=me \\\n\u{200b}AWS_SECRET_ACCESS_KEY=a/b+c==\n",
            "[x]\naws_access_key_id=me\naws_secret_access_key=a/b+c==\noutput = json\ncli_pager =\n",
            "SET AWS_ACCESS_KEY_ID=me\n$Env:AWS_SECRET_ACCESS_KEY=\"a/b+c==\"\n",
        ] {
            assert_eq!(read(text).as_ref(), Ok(&expected), "{text}");
        }
        for (text, message) in [
            ("AWS_ACCESS_KEY_ID=me\nAWS_SECRET_ACCESS_KEY=\"hunter2\n", "keys:2: the value of aws_secret_access_key"),
            ("AWS_ACCESS_KEY_ID: me\n", "keys:1: expected KEY=VALUE"),
            ("[one]\naws_access_key_id=me\n[two]\naws_access_key_id=hunter2\n", "keys:3: a second section"),
            ("{\n\"private_key\": \"hunter2\"}", "GOOGLE_SERVICE_ACCOUNT="),
            ("AWS_SECRET_ACCESS_KEY=a\\\nhunter2\n", "a backslash does not continue"),
            ("credential_process=hunter2\n", "keys:1: no store has an option credential_process"),
            ("", "no credentials in it"),
            ("# later\nAWS_ACCESS_KEY_ID=\n", "no credentials in it"),
        ] {
            let error = read(text).unwrap_err();
            assert!(error.contains(message) && !error.contains("hunter2"), "{text}: {error}");
        }
    }

    #[test]
    fn temporary_credentials_are_read_with_a_warning_and_their_token_goes_with_their_key() {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("keys");
        let text = "export AWS_ACCESS_KEY_ID=old\nexport AWS_SESSION_TOKEN=t\n\
             export AWS_CREDENTIAL_EXPIRATION=2027-01-05T12:00:00+00:00\n";
        std::fs::write(&file, text).unwrap();
        let CredentialsFile { mut options, expiry_warning } = read_file(&file).unwrap();
        assert_eq!(options.keys().collect::<Vec<_>>(), ["aws_access_key_id", "aws_session_token"]);
        assert!(expiry_warning.unwrap().contains("expire at 2027-01-05T12:00:00+00:00"));
        std::fs::write(&file, "AWS_ACCESS_KEY_ID=new\n").unwrap();
        Credentials { file: Some(file), ..Credentials::default() }.refresh(&mut options).unwrap();
        assert_eq!(options, Options::from([("aws_access_key_id".to_owned(), "new".to_owned())]));
    }

    #[test]
    fn a_secret_variable_cannot_supply_an_option_that_is_sent_in_plaintext() {
        for (option, variable) in [
            ("aws_secret_access_key", "AWS_SECRET_ACCESS_KEY"),
            ("secret_access_key", "QUORATE_BACKUP_SECRET"),
            ("Access_Key_Id", "AWS_ACCESS_KEY_ID"),
            ("token", "AWS_SESSION_TOKEN"),
            ("account_key", "AZURE_STORAGE_ACCOUNT_KEY"),
            ("token", "QUORATE_BACKUP_TOKEN"),
            ("service_account_key", "GOOGLE_SERVICE_ACCOUNT_KEY"),
        ] {
            Credentials::check_pair(option, variable).unwrap();
        }
        for (option, variable) in [
            ("token", "AWS_SECRET_ACCESS_KEY"),
            ("access_key_id", "AWS_SECRET_ACCESS_KEY"),
            ("region", "AWS_SESSION_TOKEN"),
            ("access_key_id", "QUORATE_BACKUP_SECRET"),
            ("client_id", "AZURE_CLIENT_SECRET"),
            ("sas_token", "AZURE_STORAGE_ACCOUNT_KEY"),
            ("endpoint", "QUORATE_BACKUP_PASSWORD"),
            ("colour", "QUORATE_BACKUP_X"),
        ] {
            Credentials::check_pair(option, variable).expect_err(option);
        }
    }

    #[test]
    fn credentials_may_reference_only_environment_variables_meant_for_object_stores() {
        for good in ["AWS_SECRET_ACCESS_KEY", "QUORATE_BACKUP_B2"] {
            Credentials::check_variable(good).unwrap();
        }
        for bad in ["PATH", "", "aws_key", "AWS_KEY=1", "DATABASE_PASSWORD"] {
            assert!(Credentials::check_variable(bad).unwrap_err().contains("QUORATE_BACKUP_"), "{bad}");
        }
        assert!(!Credentials::check_variable("hunter2").unwrap_err().contains("hunter2"));
    }
}
