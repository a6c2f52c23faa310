//! The file formats of import and export.
//!
//! Whatever a format can hold is read back as the same bytes. Whatever it can't hold is reported and skipped, never altered.

mod assignments;
mod documents;
pub(super) mod read;
pub(super) mod write;

use bytes::Bytes;

/// A file format.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Format {
    Jsonl,
    Csv,
    Env,
    Properties,
    Configmap,
    Consul,
}

/// The pairs of a file, and the errors in it.
pub(crate) type Parsed = (Vec<Pair>, Vec<ItemError>);

/// A key with its value, as it stands in a file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Pair {
    pub(super) key: Bytes,
    pub(super) value: Bytes,
    /// Where it stands, from 1; 0 in what is no list of lines.
    pub(super) line: usize,
}

/// Something that can't be read or written.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ItemError {
    /// Where, or which key.
    place: String,
    why: String,
}

impl std::fmt::Display for ItemError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}: {}", self.place, self.why)
    }
}

impl ItemError {
    pub(super) fn at_line(line: usize, why: impl ToString) -> Self {
        Self { place: format!("line {line}"), why: why.to_string() }
    }

    /// Both count from 1. The columns of a table are its cells.
    fn at(line: usize, column: usize, why: impl ToString) -> Self {
        Self { place: format!("line {line}: column {column}"), why: why.to_string() }
    }

    /// Of JSON that begins in this line.
    fn of_json(line: usize, error: &serde_json::Error) -> Self {
        let why = error.to_string();
        let why = why.rsplit_once(" at line ").map_or(why.as_str(), |(why, _)| why);
        Self::at(line + error.line().saturating_sub(1), error.column().max(1), why)
    }

    pub(super) fn of_key(key: &[u8], why: impl ToString) -> Self {
        Self { place: format!("the key '{}'", key.escape_ascii()), why: why.to_string() }
    }
}

/// At which byte of a text a slice of it begins.
fn offset(text: &str, slice: &str) -> usize {
    slice.as_ptr().addr() - text.as_ptr().addr()
}

/// The most faults that are told one by one.
const FAULTS_SHOWN_MAX: usize = 10;

/// Tells faults, the first ones in full.
pub(crate) fn summarize(faults: &[ItemError]) -> String {
    let mut lines: Vec<String> = faults.iter().take(FAULTS_SHOWN_MAX).map(ToString::to_string).collect();
    if faults.len() > FAULTS_SHOWN_MAX {
        lines.push(format!("and {} more", faults.len() - FAULTS_SHOWN_MAX));
    }
    lines.join("; ")
}

#[cfg(test)]
mod tests;
