//! Expands paths that no shell has processed: in configuration files, in variables and after `--flag=`.
//!
//! `~` is the home directory, and never becomes a new directory of that name. If a path exists exactly as it was given,
//! it is used unchanged, so that a node keeps its data directory.

use std::path::{Path, PathBuf};

use serde::de::{Deserialize, Deserializer, Error as _};

use crate::codec::secret::unquote;
use crate::types::InvalidValue;

/// The path without surrounding quotes and whitespace, unless a file has exactly that name.
#[must_use]
pub fn unquote_unless_exists(text: &str) -> &str {
    if Path::new(text).exists() { text } else { unquote(text) }
}

/// The path with `~` replaced as a shell does it.
///
/// # Errors
/// [`InvalidValue`] for the home of somebody else, or if this user has none.
pub fn expand_home(path: PathBuf) -> Result<PathBuf, InvalidValue> {
    let mut parts = path.components();
    let first = parts.next().map(|part| Path::new(part.as_os_str()));
    let Some(first) = first.filter(|first| first.as_os_str().as_encoded_bytes().starts_with(b"~") && !first.exists())
    else {
        return Ok(path);
    };
    let rest = parts.as_path();
    if first == "~" {
        let home = std::env::home_dir().filter(|home| !home.as_os_str().is_empty());
        let home = home.ok_or_else(|| InvalidValue::new("'~' means the home directory, but this user has none"))?;
        return Ok(if rest.as_os_str().is_empty() { home } else { home.join(rest) });
    }
    if rest.as_os_str().is_empty() {
        return Ok(path);
    }
    let path = path.display();
    Err(InvalidValue::new(format!(
        "'{path}' begins with the home of another user; give the full path, or ./{path} for a local directory"
    )))
}

/// Deserializes an optional path in the configuration file, removing quotes and expanding `~`.
pub(super) fn from_file<'de, D: Deserializer<'de>>(from: D) -> Result<Option<PathBuf>, D::Error> {
    let text = Option::<String>::deserialize(from)?;
    text.map(|text| expand_home(unquote_unless_exists(&text).into())).transpose().map_err(D::Error::custom)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_tilde_is_the_home_directory_unless_there_is_a_folder_of_that_name() {
        let home = std::env::home_dir().unwrap();
        let path = |text: &str| expand_home(text.into());
        assert_eq!(path("~/quorate/n1"), Ok(home.join("quorate/n1")));
        assert_eq!(path("~"), Ok(home));
        for plain in ["/data/~", "./~/data", "data~", "~old.snapshot", ""] {
            assert_eq!(path(plain), Ok(plain.into()));
        }
        assert!(path("~postgres/data").unwrap_err().to_string().contains("home of another user"));
    }

    #[test]
    fn an_existing_path_is_not_unquoted() {
        let folder = tempfile::tempdir().unwrap();
        let quoted = format!("{}/data\r", folder.path().display());
        assert_eq!(unquote_unless_exists(&quoted), quoted.trim_end());
        std::fs::create_dir(&quoted).unwrap();
        assert_eq!(unquote_unless_exists(&quoted), quoted);
    }
}
