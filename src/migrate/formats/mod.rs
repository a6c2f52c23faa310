//! The file formats of import and export.
//!
//! Data that a format can hold is read back as the same bytes. Data that it can't hold is reported and skipped, never
//! altered. Parsing takes linear time, and continues after an error where it can, so that one run reports all errors.

mod documents;
mod env;
mod json;
mod names;
mod profiles;
mod properties;
pub(super) mod read;
pub(crate) mod settings;
mod table;
mod tree;
pub(crate) mod write;
mod yaml;
mod yaml_repair;

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use encoding_rs::Encoding;
pub(super) use names::warn_of_suspect_file_names;
pub(crate) use profiles::Selection;
pub(crate) use read::{format_of_name, is_gzip_name};
pub(crate) use table::{Header, TableOptions};

/// A file format.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Format {
    Jsonl,
    Csv,
    Tsv,
    Env,
    Properties,
    Configmap,
    Consul,
    Json,
    Yaml,
    Toml,
}

impl Format {
    /// The name for messages.
    pub(crate) fn title(self) -> &'static str {
        match self {
            Self::Jsonl => "JSON lines",
            Self::Csv => "CSV",
            Self::Tsv => "TSV",
            Self::Env => "a .env file",
            Self::Properties => "Java properties",
            Self::Configmap => "a Kubernetes manifest",
            Self::Consul => "a Consul export",
            Self::Json => "JSON",
            Self::Yaml => "YAML",
            Self::Toml => "TOML",
        }
    }
}

/// The user's choices for reading a file. An open format or dialect is detected.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct ReadOptions {
    pub(crate) format: Option<Format>,
    /// `None` means UTF-8, or the encoding of a byte order mark.
    pub(crate) encoding: Option<&'static Encoding>,
    pub(crate) table: TableOptions,
    pub(crate) selection: Selection,
}

/// The result of reading an input.
#[derive(Debug, Default)]
pub(crate) struct Parsed {
    /// The format and dialect, worded to follow "read as".
    pub(crate) description: String,
    pub(crate) pairs: Vec<Pair>,
    /// The records whose keys had a lease. They are not among `pairs`.
    pub(crate) leased: Vec<Pair>,
    pub(crate) errors: Vec<ItemError>,
    /// Anything that was skipped or assumed.
    pub(crate) warnings: Vec<String>,
}

impl Parsed {
    /// Drops the keys that do not have this prefix.
    pub(crate) fn keep_prefix(&mut self, prefix: &[u8]) {
        self.pairs.retain(|pair| pair.key.starts_with(prefix));
        self.leased.retain(|pair| pair.key.starts_with(prefix));
    }

    pub(crate) fn new(description: impl Into<String>) -> Self {
        Self { description: description.into(), ..Self::default() }
    }

    fn push(&mut self, key: impl Into<Bytes>, value: impl Into<Bytes>, line: usize) {
        self.pairs.push(Pair { key: key.into(), value: value.into(), line });
    }

    /// Adds one warning for all of `lines`, if there are any.
    pub(super) fn warn_at(&mut self, lines: &[usize], warning: &str) {
        if !lines.is_empty() {
            let noun = if lines.len() == 1 { "line" } else { "lines" };
            self.warnings.push(format!("{noun} {}: {warning}", first_few(lines, ", ")));
        }
    }

    /// Adds the warning for etcd keys that have leases, if there are any.
    pub(crate) fn warn_of_leases(&mut self, skipped: usize) {
        if skipped > 0 {
            self.warnings.push(format!(
                "keys with leases were skipped ({skipped}), because their owners can't keep them alive here"
            ));
        }
    }
}

/// Warnings, each with the lines that it applies to.
#[derive(Debug, Default)]
struct LineWarnings(BTreeMap<String, BTreeSet<usize>>);

impl LineWarnings {
    fn add(&mut self, line: usize, warning: impl Into<String>) {
        self.0.entry(warning.into()).or_default().insert(line);
    }

    fn report(self, parsed: &mut Parsed) {
        self.0.into_iter().for_each(|(warning, lines)| parsed.warn_at(&Vec::from_iter(lines), &warning));
    }
}

/// A key and its value, before validation.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Pair {
    pub(super) key: Bytes,
    pub(super) value: Bytes,
    /// The line, from 1; 0 if the input has no lines.
    pub(super) line: usize,
}

/// An item that can't be read or written.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ItemError {
    /// The position or the key.
    place: String,
    reason: String,
}

impl std::fmt::Display for ItemError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}: {}", self.place, self.reason)
    }
}

impl ItemError {
    pub(super) fn at_line(line: usize, reason: impl ToString) -> Self {
        Self { place: format!("line {line}"), reason: reason.to_string() }
    }

    /// An error at a line and column, both counted from 1. In a CSV file, the column is the cell's number.
    fn at(line: usize, column: usize, reason: impl ToString) -> Self {
        Self { place: format!("line {line}: column {column}"), reason: reason.to_string() }
    }

    pub(super) fn of_key(key: &[u8], reason: impl ToString) -> Self {
        Self { place: format!("the key '{}'", excerpt(key)), reason: reason.to_string() }
    }
}

/// The byte offset in `text` of one of its slices.
fn offset(text: &str, slice: &str) -> usize {
    slice.as_ptr().addr() - text.as_ptr().addr()
}

/// The most characters of input that a message quotes.
const EXCERPT_CHARS_MAX: usize = 100;

/// Input as a message quotes it: on one line, and cut short.
pub(crate) fn excerpt(input: impl AsRef<[u8]>) -> String {
    let input = input.as_ref();
    let head = &input[..input.len().min((EXCERPT_CHARS_MAX + 1) * 4)];
    let mut pieces = head.utf8_chunks().flat_map(|chunk| {
        let text = chunk.valid().chars().map(|character| match character {
            '"' | '\'' => character.to_string(),
            _ => character.escape_debug().to_string(),
        });
        text.chain(chunk.invalid().iter().map(|byte| byte.escape_ascii().to_string()))
    });
    let quoted: String = pieces.by_ref().take(EXCERPT_CHARS_MAX).collect();
    if pieces.next().is_some() { format!("{quoted}...") } else { quoted }
}

/// The most items that a message lists.
const ITEMS_SHOWN_MAX: usize = 10;

/// Lists the first items, and counts the rest.
pub(super) fn first_few(items: &[impl ToString], separator: &str) -> String {
    let mut shown: Vec<String> = items.iter().take(ITEMS_SHOWN_MAX).map(ToString::to_string).collect();
    if items.len() > ITEMS_SHOWN_MAX {
        shown.push(format!("and {} more", items.len() - ITEMS_SHOWN_MAX));
    }
    shown.join(separator)
}

/// Lists the first errors, and counts the rest.
pub(crate) fn summarize(errors: &[ItemError]) -> String {
    first_few(errors, "; ")
}

#[cfg(test)]
mod tests;
