//! The file of contexts, `quorate/contexts.toml` in the XDG configuration directory.
//!
//! It names files with secrets, and never holds a secret. A change locks the directory and replaces the file, so
//! readers never see half of it and concurrent changes are not lost.

use std::collections::BTreeMap;
use std::fs::{self, DirBuilder, File};
use std::io::{self, Read as _, Write as _};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};

use serde::Deserialize;
use serde_json::{Value, json};

use crate::cli::Failure;
use crate::cli::output::Field;
use crate::cli::support::environment::Variables;
use crate::codec::text;
use crate::config::{syntax_hint, wait, without_values};
use crate::types::{BaseUrl, Name, UserName};

/// The largest file that is read, in bytes.
const FILE_BYTES_MAX: u64 = 1024 * 1024;

const HEADER: &str =
    "# Written by 'quorate context'. You can edit this file, but the command does not keep comments.\n";

/// The path of the contexts file; `None` without a configuration directory. The directory is found through environment
/// variables only.
pub(super) fn locate(variables: &Variables) -> Option<PathBuf> {
    // The XDG specification says to ignore a relative path.
    let directory =
        |name: &str| variables.get(std::ffi::OsStr::new(name)).map(PathBuf::from).filter(|path| path.is_absolute());
    let base = directory("XDG_CONFIG_HOME").or_else(|| Some(directory("HOME")?.join(".config")))?;
    Some(base.join("quorate/contexts.toml"))
}

/// The saved options for one cluster, as the file spells them.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Context {
    pub(super) endpoints: Vec<String>,
    pub(super) timeout: Option<String>,
    pub(super) cacert: Option<String>,
    pub(super) cert: Option<String>,
    pub(super) cert_key: Option<String>,
    pub(super) token_file: Option<String>,
    pub(super) login: Option<String>,
    pub(super) password_file: Option<String>,
}

impl Context {
    /// Every setting by its key; `null` if it is not set.
    pub(super) fn fields(&self) -> Vec<Field> {
        vec![
            ("endpoints", json!(self.endpoints)),
            ("timeout", json!(self.timeout)),
            ("cacert", json!(self.cacert)),
            ("cert", json!(self.cert)),
            ("cert_key", json!(self.cert_key)),
            ("token_file", json!(self.token_file)),
            ("login", json!(self.login)),
            ("password_file", json!(self.password_file)),
        ]
    }

    /// Checks everything that does not depend on other files.
    pub(super) fn check(&self) -> Result<(), String> {
        if self.endpoints.is_empty() {
            return Err("it has no endpoints; give at least one, like http://10.0.0.1:7480".to_owned());
        }
        for endpoint in &self.endpoints {
            endpoint.parse::<BaseUrl>().map_err(|error| format!("the endpoint {error}"))?;
        }
        let timeout = self.timeout.as_deref().map(wait).transpose().map_err(|error| format!("timeout: {error}"))?;
        if timeout.is_some_and(|timeout| timeout.0.is_zero()) {
            return Err("the timeout is 0s; it must be greater than zero".to_owned());
        }
        self.login.as_deref().map(UserName::of_caller).transpose().map_err(|error| format!("login: {error}"))?;
        if self.cert.is_some() != self.cert_key.is_some() {
            return Err("cert and cert_key go together; give both".to_owned());
        }
        if self.login.is_some() != self.password_file.is_some() {
            return Err("login and password_file go together; give both".to_owned());
        }
        if self.login.is_some() && self.token_file.is_some() {
            return Err("it has both a login and a token_file; keep one".to_owned());
        }
        Ok(())
    }
}

/// The content of the file.
#[derive(Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Contexts {
    pub(super) current: Option<String>,
    #[serde(default)]
    pub(super) contexts: BTreeMap<String, Context>,
}

impl Contexts {
    /// Reads the file. A missing file has no contexts.
    pub(super) fn read(path: &Path) -> Result<Self, Failure> {
        let invalid = |why: String| Failure::usage(format!("can't use the contexts in {}: {why}", path.display()));
        let mut bytes = Vec::new();
        match File::open(path).and_then(|file| file.take(FILE_BYTES_MAX + 1).read_to_end(&mut bytes)) {
            Ok(_) if bytes.len() as u64 > FILE_BYTES_MAX => {
                Err(invalid(format!("it has more than {FILE_BYTES_MAX} bytes")))
            }
            Ok(_) => Self::parse(&bytes).map_err(invalid),
            Err(error) if is_absent(path, &error) => Ok(Self::default()),
            Err(error) => Err(invalid(error.to_string())),
        }
    }

    fn parse(bytes: &[u8]) -> Result<Self, String> {
        let text = text::read(bytes).map_err(|error| error.to_string())?;
        // TOML does not accept CR alone as a line end.
        let text = if text.contains('\n') { text } else { text.replace('\r', "\n").into() };
        let all: Self = toml::from_str(&text).map_err(|error: toml::de::Error| {
            let offset = error.span().map_or(0, |span| span.start);
            let line = text.bytes().take(offset).filter(|byte| *byte == b'\n').count();
            let why = without_values(error.message());
            let hint = text.lines().nth(line).and_then(|line| syntax_hint(line, &why));
            format!("line {}: {why}; {}", line + 1, hint.unwrap_or("correct the file"))
        })?;
        for (name, context) in &all.contexts {
            let checked = name.parse::<Name>().map_err(|error| error.to_string()).and_then(|_| context.check());
            checked.map_err(|why| format!("context '{name}': {why}"))?;
        }
        Ok(all)
    }

    /// The context of this name, or an error that lists the others.
    pub(super) fn get(&self, name: &str, path: &Path) -> Result<&Context, Failure> {
        self.contexts.get(name).ok_or_else(|| {
            let names: Vec<_> = self.contexts.keys().map(String::as_str).collect();
            let remedy = match names.as_slice() {
                [] => "create it with 'quorate context set'".to_owned(),
                names => format!("choose one of {}, or create it with 'quorate context set'", names.join(", ")),
            };
            Failure::usage(format!("there is no context '{name}' in {}; {remedy}", path.display()))
        })
    }

    /// Reads the file, changes its content and replaces it. Nothing is changed if `change` fails.
    pub(super) fn update<T>(path: &Path, change: impl Fn(&mut Self) -> Result<T, Failure>) -> Result<T, Failure> {
        // Try the change before creating the directory, so that a rejected change leaves nothing behind.
        change(&mut Self::read(path)?)?;
        let unwritable = |error: io::Error| {
            Failure::usage(format!(
                "can't write {}: {error}; XDG_CONFIG_HOME selects another directory",
                path.display()
            ))
        };
        // Keep a symbolic link, such as dotfile managers create, and replace its target.
        let target = fs::canonicalize(path).unwrap_or_else(|_| path.to_owned());
        let folder = target.parent().unwrap_or(&target);
        DirBuilder::new().recursive(true).mode(0o700).create(folder).map_err(unwritable)?;
        let lock = File::open(folder).map_err(unwritable)?;
        // NFS can't lock a directory. The file is still replaced atomically there.
        let _ = lock.lock();
        let mut all = Self::read(path)?;
        let result = change(&mut all)?;
        let replaced = tempfile::NamedTempFile::new_in(folder).and_then(|mut file| {
            file.write_all(all.to_toml().as_bytes())?;
            file.as_file().sync_all()?;
            file.persist(&target)?;
            lock.sync_all()
        });
        replaced.map(|()| result).map_err(unwritable)
    }

    fn to_toml(&self) -> String {
        // A JSON string, or a list of them, is valid TOML, except that DEL (0x7F) must be escaped.
        let toml = |value: &Value| value.to_string().replace('\u{7f}', "\\u007f");
        let mut text = HEADER.to_owned();
        if let Some(current) = &self.current {
            text += &format!("current = {}\n", toml(&json!(current)));
        }
        for (name, context) in &self.contexts {
            let key = if name.contains('.') { toml(&json!(name)) } else { name.clone() };
            text += &format!("\n[contexts.{key}]\n");
            for (key, value) in context.fields().iter().filter(|(_, value)| !value.is_null()) {
                text += &format!("{key} = {}\n", toml(value));
            }
        }
        text
    }
}

/// Whether the file counts as absent. It does if the home directory is inaccessible, as it is for a service user after
/// `sudo -u`.
fn is_absent(path: &Path, error: &io::Error) -> bool {
    match error.kind() {
        io::ErrorKind::NotFound | io::ErrorKind::NotADirectory => true,
        io::ErrorKind::PermissionDenied => path.parent().is_some_and(|folder| !folder.exists()),
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FILE: &str = "current = \"a\"\n[contexts.a]\nendpoints = [\"http://a:1\"]\ntoken_file = \"token\"\n";

    #[test]
    fn contexts_round_trip() {
        let context = Context {
            endpoints: vec!["http://a:1".into(), "https://[::1]:2".into()],
            cacert: Some("/a \"b\"\\ü\n\u{7f}\u{1}#".into()),
            ..Context::default()
        };
        let contexts = ["eu.prod", "1", "-"].map(|name| (name.to_owned(), context.clone())).into();
        let all = Contexts { current: Some("eu.prod".into()), contexts };
        assert_eq!(Contexts::parse(all.to_toml().as_bytes()), Ok(all));
    }

    #[test]
    fn common_encodings_and_line_endings_are_accepted() {
        let expected = Contexts::parse(FILE.as_bytes()).unwrap();
        let utf16 = format!("\u{feff}{FILE}").encode_utf16().flat_map(u16::to_le_bytes).collect();
        let forms: [Vec<u8>; 4] = [
            format!("\u{feff}{FILE}").into(),
            FILE.replace('\n', "\r\n").into(),
            FILE.replace('\n', "\r").into(),
            utf16,
        ];
        for form in forms {
            assert_eq!(Contexts::parse(&form).as_ref(), Ok(&expected));
        }
    }

    #[test]
    fn a_parse_error_names_the_line_or_context_and_shows_no_secret() {
        for (more, expected) in [
            ("token = \"hunter2\"", "line 5: unknown field `token`"),
            ("login = “ada”", "typographic quotes"),
            ("timeout = \"0s\"", "context 'a': the timeout is 0s"),
            ("cert = \"c\"", "context 'a': cert and cert_key"),
            ("login = \"ada\"\npassword_file = \"p\"", "keep one"),
            ("[contexts.b]\nendpoints = \"hunter2\"", "line 6: invalid type: string, expected a sequence"),
            ("[contexts.b]\nendpoints = []", "context 'b': it has no endpoints"),
            ("[contexts.b]\nendpoints = [\"http://ada:hunter2@b\"]", "context 'b': the endpoint 'http://***@b'"),
            ("[contexts.\"b c\"]\nendpoints = [\"http://b\"]", "a name has"),
        ] {
            let error = Contexts::parse(format!("{FILE}{more}").as_bytes()).unwrap_err();
            assert!(error.contains(expected) && !error.contains("hunter2"), "{more}: {error}");
        }
    }

    #[test]
    fn the_file_is_where_the_xdg_specification_says() {
        let path =
            |all: &[(&str, &str)]| locate(&all.iter().map(|(name, value)| (name.into(), value.into())).collect());
        assert_eq!(path(&[("XDG_CONFIG_HOME", "/x"), ("HOME", "/h")]), Some("/x/quorate/contexts.toml".into()));
        for ignored in ["", "relative"] {
            let expected = Some("/h/.config/quorate/contexts.toml".into());
            assert_eq!(path(&[("XDG_CONFIG_HOME", ignored), ("HOME", "/h")]), expected);
        }
        assert_eq!(path(&[]), None);
    }
}
