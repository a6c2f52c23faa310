//! A configuration file as a list of statements, so that `init` can change it and keep its comments.
//!
//! In TOML, a setting after `[[backup]]` belongs to that block. A setting that only the top level has is moved there.
//! Errors name the line that a statement had in its file.

use std::path::{Path, PathBuf};

use toml::{Table, Value};

use crate::cli::Failure;
use crate::config::{ConfigError, NodeSettings, read_text};

/// A setting, a table header, a comment or an empty line.
#[derive(Clone)]
struct Statement {
    /// The key of a setting; empty for the others.
    key: String,
    /// Whole lines.
    text: String,
    /// Its first line in the file; `None` if it is not from the file.
    line: Option<usize>,
}

impl Statement {
    fn value(&self) -> Option<Value> {
        self.text.parse::<Table>().ok()?.remove(&self.key)
    }
}

/// The statements of a configuration file, or of a part of it.
#[derive(Clone, Default)]
pub(super) struct Document {
    file: Option<PathBuf>,
    top: Vec<Statement>,
    /// The first table header, and what follows it.
    blocks: Vec<Statement>,
}

impl Document {
    /// Reads a file in any common encoding, and checks the name and the type of each setting.
    pub(super) fn read(path: &Path) -> Result<Self, Failure> {
        let text = read_text(path)?;
        if text.parse::<Table>().is_err() {
            NodeSettings::from_toml(&text, path)?;
        }
        let document = Self::split(&text, Some(path));
        document.settings()?;
        Ok(document)
    }

    /// `text` must be valid TOML.
    pub(super) fn generated(text: &str) -> Self {
        Self::split(text, None)
    }

    /// A statement is the shortest run of lines that is valid TOML by itself.
    fn split(text: &str, file: Option<&Path>) -> Self {
        let mut document = Self { file: file.map(Path::to_owned), ..Self::default() };
        let mut pending = String::new();
        let mut first = 1;
        for (number, line) in (1..).zip(text.lines()) {
            pending.extend([line, "\n"]);
            let Ok(table) = pending.parse::<Table>() else { continue };
            let is_header = pending.trim_start().starts_with('[');
            let key = table.keys().next().filter(|_| !is_header).cloned().unwrap_or_default();
            let statement = Statement { key, text: std::mem::take(&mut pending), line: file.map(|_| first) };
            first = number + 1;
            if document.blocks.is_empty() && !is_header {
                document.top.push(statement);
            } else if NodeSettings::is_only_top_level(&statement.key) {
                document.add(statement);
            } else {
                document.blocks.push(statement);
            }
        }
        document
    }

    /// Adds a statement after the last top-level setting.
    fn add(&mut self, statement: Statement) {
        let last = self.top.iter().rposition(|other| !other.key.is_empty());
        self.top.insert(last.map_or(self.top.len(), |at| at + 1), statement);
    }

    fn statements(&self) -> impl Iterator<Item = &Statement> {
        self.top.iter().chain(&self.blocks)
    }

    fn find(&self, key: &str) -> Option<&Statement> {
        self.top.iter().find(|statement| !key.is_empty() && statement.key == key)
    }

    pub(super) fn text(&self) -> String {
        self.statements().map(|statement| statement.text.as_str()).collect()
    }

    pub(super) fn settings(&self) -> Result<NodeSettings, Failure> {
        NodeSettings::from_toml(&self.text(), Path::new("")).map_err(|error| {
            let ConfigError::Syntax { line, why, .. } = error else { return Failure::from(error) };
            let mut origins = self.statements().flat_map(|statement| {
                (0..statement.text.lines().count()).map(move |offset| statement.line.map(|first| first + offset))
            });
            self.error_at(origins.nth(line - 1).flatten(), &why)
        })
    }

    pub(super) fn has(&self, key: &str) -> bool {
        self.find(key).is_some()
    }

    /// The value of a top-level setting.
    pub(super) fn value(&self, key: &str) -> Option<Value> {
        self.find(key)?.value()
    }

    /// Adds or replaces a top-level setting. A string needs no quotes, because a shell removes them.
    pub(super) fn set(&mut self, setting: &str) -> Result<(), Failure> {
        let Some((key, value)) = setting.split_once('=') else {
            return Err(Failure::usage("--set takes SETTING=VALUE, such as history=2h"));
        };
        let key = setting_name("--set", key)?;
        let value = value.trim();
        let mut text = format!("{key} = {value}\n");
        let quoted = format!("{key} = {}\n", serde_json::Value::from(value));
        let is_valid = |text: &str| NodeSettings::from_toml(text, Path::new("")).is_ok();
        // A string can look like a number.
        let needs_quotes = text.parse::<Table>().is_err() || (!is_valid(&text) && is_valid(&quoted));
        if needs_quotes && !value.starts_with(['"', '\'', '[']) {
            text = quoted;
        }
        if let Err(ConfigError::Syntax { why, .. }) = NodeSettings::from_toml(&text, Path::new("")) {
            return Err(Failure::usage(format!("--set {key}: {why}")));
        }
        if !text.parse::<Table>().is_ok_and(|table| table.len() == 1) {
            return Err(Failure::usage(format!("--set {key} has several settings; give --set for each")));
        }
        self.put(Statement { key, text, line: None });
        Ok(())
    }

    fn put(&mut self, statement: Statement) {
        match self.top.iter().position(|old| old.key == statement.key) {
            Some(at) => self.top[at] = statement,
            None => self.add(statement),
        }
    }

    /// Removes a top-level setting, if it is there.
    pub(super) fn unset(&mut self, key: &str) -> Result<(), Failure> {
        let key = setting_name("--unset", key)?;
        self.retain(|other| other != key);
        Ok(())
    }

    /// Keeps the top-level settings with these keys, and everything else.
    pub(super) fn retain(&mut self, keeps: impl Fn(&str) -> bool) {
        self.top.retain(|statement| statement.key.is_empty() || keeps(&statement.key));
    }

    /// Takes over the top-level settings of another document, except those with these keys.
    pub(super) fn inherit(&mut self, other: &Self, except: &[&str]) {
        let is_inherited =
            |statement: &&Statement| !statement.key.is_empty() && !except.contains(&statement.key.as_str());
        for statement in other.top.iter().filter(is_inherited) {
            self.put(Statement { line: None, ..statement.clone() });
        }
    }

    pub(super) fn replace(&mut self, old: &str, new: &str) {
        for statement in self.top.iter_mut().chain(&mut self.blocks) {
            statement.text = statement.text.replace(old, new);
        }
    }

    /// The top-level statements before the first that begins with this text; `None` if none does.
    pub(super) fn before(&self, start: &str) -> Option<Self> {
        let end = self.top.iter().position(|statement| statement.text.starts_with(start))?;
        Some(Self { file: self.file.clone(), top: self.top[..end].to_vec(), blocks: Vec::new() })
    }

    /// The error at the line of the first top-level setting that its message names; `None` if it names none.
    pub(super) fn locate(&self, message: &str) -> Option<Failure> {
        let mut words =
            message.split(|character: char| !character.is_ascii_alphanumeric() && !"-_".contains(character));
        let block = message.strip_prefix("[[backup]] ").and_then(|rest| rest.split([':', ' ']).next());
        let statement = match block {
            Some(name) => self.blocks.iter().find(|one| one.key == "name" && one.value() == Some(Value::from(name)))?,
            // A plain word of the message is no setting, even if one is spelled the same.
            None => words.find_map(|word| {
                let key = word.strip_prefix("--").or(Some(word).filter(|word| word.contains('_')))?;
                self.find(&key.replace('-', "_"))
            })?,
        };
        Some(self.error_at(statement.line, message))
    }

    fn error_at(&self, line: Option<usize>, message: &str) -> Failure {
        match self.file.as_ref().zip(line) {
            Some((file, line)) => Failure::usage(format!("{}:{line}: {message}", file.display())),
            None => Failure::usage(message),
        }
    }
}

/// The key of a top-level setting, which may be spelled as its flag.
fn setting_name(flag: &str, given: &str) -> Result<String, Failure> {
    let key = given.trim().replace('-', "_");
    if NodeSettings::is_only_top_level(&key) {
        return Ok(key);
    }
    Err(Failure::usage(format!(
        "{flag} {key}: the nodes have no such common setting; see 'quorate config example'. To change a [[backup]] \
         block, edit operator/common.toml, and give --update"
    )))
}

#[cfg(test)]
mod tests {
    use super::*;

    const BACKUP: &str = "rtt = '20ms' # far\n\n[[backup]]\nname = 'main'\nurl = 's3://b/p'\ndata = [\n'full',\n]\n";

    fn read(text: &str) -> Result<Document, String> {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("common.toml");
        std::fs::write(&file, text).unwrap();
        Document::read(&file).map_err(|error| error.to_string())
    }

    #[test]
    fn a_setting_after_a_block_is_a_top_level_setting_in_a_file_with_a_byte_order_mark_and_crlf() {
        let text = format!("\u{feff}{BACKUP}[backup.keep]\nwindow = '1d'\nhistory = '2h'").replace('\n', "\r\n");
        let document = read(&text).unwrap();
        assert!(document.text().starts_with("rtt = '20ms' # far\nhistory = '2h'\n\n[[backup]]\n"));
        let settings = document.settings().unwrap();
        assert!(settings.history.is_some() && settings.backup.unwrap()[0].keep.is_some());
    }

    #[test]
    fn an_error_names_the_file_and_the_original_line() {
        for appended in ["history = 'soon'", "histroy = '2h'", "history = ", "rtt = '1ms'"] {
            let error = read(&format!("{BACKUP}{appended}\n")).err().unwrap();
            assert!(error.contains("common.toml:9: "), "{appended}: {error}");
        }
        let document = read(&format!("{BACKUP}connections_max = 0\n")).unwrap();
        for (message, line) in [("--connections-max is 0", 9), ("[[backup]] main: data must include", 4)] {
            let error = document.locate(message).unwrap().to_string();
            assert!(error.ends_with(&format!("common.toml:{line}: {message}")), "{error}");
        }
    }

    #[test]
    fn a_setting_is_set_with_or_without_quotes_and_an_invalid_one_changes_nothing() {
        let mut document = read(BACKUP).unwrap();
        for setting in ["history = \"1h\"", "history=2h", "read-leases=true"] {
            document.set(setting).unwrap();
        }
        document.unset("rtt").unwrap();
        for invalid in ["history", "history=soon", "colour=red", "history='2h", "history='2h'\nrtt='1ms'"] {
            assert!(document.set(invalid).is_err(), "{invalid}");
        }
        assert!(document.text().starts_with("history = \"2h\"\nread_leases = true\n\n[[backup]]\n"));
        document.set("jwt_audience=123").unwrap();
        assert_eq!(document.value("jwt_audience"), Some(Value::from("123")));
    }
}
