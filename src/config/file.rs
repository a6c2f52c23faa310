//! Reads a configuration file, and explains its syntax errors without quoting secrets.

use std::io::Read as _;
use std::path::Path;

use super::ConfigError;
use super::settings::NodeSettings;
use crate::codec::{invisible, text};
use crate::types::redact_urls;
use crate::types::units::Quantity;

/// The largest configuration file that is read, in bytes.
const FILE_BYTES_MAX: u64 = 1024 * 1024;

/// The text of a configuration file, in any common encoding.
pub(crate) fn read_text(path: &Path) -> Result<String, ConfigError> {
    let unreadable = |why: String| ConfigError::File { path: path.to_owned(), why };
    let size = std::fs::metadata(path).map_err(|error| unreadable(error.to_string()))?.len();
    if size > FILE_BYTES_MAX {
        return Err(unreadable(format!("it has {size} bytes; the maximum is {FILE_BYTES_MAX}")));
    }
    // Limit the read itself, because a pipe or a device reports no size.
    let mut bytes = Vec::new();
    let read = std::fs::File::open(path).and_then(|file| file.take(FILE_BYTES_MAX + 1).read_to_end(&mut bytes));
    if read.map_err(|error| unreadable(error.to_string()))? as u64 > FILE_BYTES_MAX {
        return Err(unreadable(format!("it has more than the maximum of {FILE_BYTES_MAX} bytes")));
    }
    let text = text::read(&bytes).map_err(|error| unreadable(error.to_string()))?;
    // TOML does not accept CR alone as a line end.
    Ok(if text.contains('\n') { text.into_owned() } else { text.replace('\r', "\n") })
}

impl NodeSettings {
    /// Whether a key is a setting of the node that no `[[backup]]` or `[[sync]]` block has.
    pub(crate) fn is_only_top_level(key: &str) -> bool {
        !["name", "backup", "sync"].contains(&key) && Self::DESCRIPTIONS.iter().any(|(known, _)| *known == key)
    }

    /// Reads the settings of a TOML file, whose keys are the flags with `_` for `-`.
    ///
    /// # Errors
    /// [`ConfigError::File`] if it can't be read, [`ConfigError::Syntax`] with the line if it can't be understood.
    pub(crate) fn from_file(path: &Path) -> Result<Self, ConfigError> {
        Self::from_file_with_warnings(path).map(|(settings, _)| settings)
    }

    /// As [`Self::from_file`], with a warning for each ambiguous duration or size.
    pub(crate) fn from_file_with_warnings(path: &Path) -> Result<(Self, Vec<String>), ConfigError> {
        let text = read_text(path)?;
        let settings = Self::from_toml(&text, path)?;
        let warnings = text.parse().map(|table| ambiguities(&table)).unwrap_or_default();
        Ok((settings, warnings.iter().map(|warning| format!("{}: {warning}", path.display())).collect()))
    }

    /// Parses settings from TOML text. `path` is used only in errors.
    ///
    /// # Errors
    /// [`ConfigError::Syntax`] with the line.
    pub(crate) fn from_toml(text: &str, path: &Path) -> Result<Self, ConfigError> {
        toml::from_str(text).map_err(|error| {
            let offset = error.span().map_or(0, |span| span.start).min(text.len());
            let line = text.as_bytes()[..offset].iter().filter(|byte| **byte == b'\n').count() + 1;
            let why = without_values(error.message()).replace('\n', ", ");
            let hint = text.lines().nth(line - 1).and_then(|line| syntax_hint(line, &why));
            let why = hint.map_or_else(|| why.clone(), |hint| format!("{why}; {hint}"));
            ConfigError::Syntax { path: path.to_owned(), line, why }
        })
    }
}

/// The likely cause of an error in a line, where the parser's message does not name it.
pub(crate) fn syntax_hint(line: &str, error: &str) -> Option<&'static str> {
    let setting = line.split('#').next().unwrap_or_default();
    if setting.starts_with("```") {
        Some("remove the Markdown fence")
    } else if setting.contains(|character: char| character.is_whitespace() && !character.is_ascii()) {
        Some("the line has a no-break space or another special space; replace it with a plain one")
    } else if setting.contains(invisible::is_zero_width) {
        Some("the line has an invisible character, such as a zero-width space; retype it")
    } else if setting.trim_start().starts_with(';') || setting.trim_start().starts_with("//") {
        Some("only # begins a comment")
    } else if setting.contains(['“', '”', '‘', '’']) {
        Some("the line has typographic quotes; replace them with plain ones")
    } else if error.starts_with("invalid type: string, expected u") {
        Some("write a whole number, without quotes")
    } else {
        None
    }
}

/// Describes the ambiguous durations and sizes in a table and in its backup blocks.
fn ambiguities(table: &toml::Table) -> Vec<String> {
    let of_entry = |(key, value): (&String, &toml::Value)| match (key.as_str(), value) {
        ("backup" | "keep", toml::Value::Table(block)) => ambiguities(block),
        ("backup", toml::Value::Array(blocks)) => {
            blocks.iter().filter_map(toml::Value::as_table).flat_map(ambiguities).collect()
        }
        (_, toml::Value::String(text)) => {
            let ambiguity = Quantity::of_setting(key).and_then(|quantity| quantity.ambiguity(text));
            Vec::from_iter(ambiguity.map(|ambiguity| format!("{key}: {ambiguity}")))
        }
        _ => Vec::new(),
    };
    table.iter().flat_map(of_entry).collect()
}

/// A parser's message without the string that it quotes from the input, and without credentials in URLs.
pub(crate) fn without_values(message: &str) -> String {
    // serde writes: invalid type: string "…", expected …
    let without_string = message.split_once(": string \"").and_then(|(before, rest)| {
        rest.rsplit_once("\", expected ").map(|(_, expected)| format!("{before}: string, expected {expected}"))
    });
    redact_urls(without_string.as_deref().unwrap_or(message))
}
