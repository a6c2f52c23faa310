//! Standard output: text and tables for people, JSON for programs.
//!
//! All output goes through one buffer that returns errors, so a closed pipe never causes a panic. Control characters
//! are escaped in everything but raw data that goes to a pipe or a file.

use std::io::{self, IsTerminal as _, Write};

use serde::Serialize;

use super::Failure;
use super::terminal::{self, DataWriter};
use crate::types::escape;
pub(super) use crate::types::escape::readable;

/// A field's name and value.
pub(super) type Field = (&'static str, serde_json::Value);

/// How results are written.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, clap::ValueEnum)]
pub(super) enum Format {
    /// Human-readable text
    #[default]
    Text,
    /// JSON, for scripts
    Json,
}

/// Standard output of one command.
pub(super) struct Output {
    pub(super) format: Format,
    out: DataWriter<io::Stdout>,
}

impl Output {
    pub(super) fn new(format: Format) -> Self {
        Self { format, out: terminal::standard_output() }
    }

    pub(super) fn line(&mut self, text: &str) -> Result<(), Failure> {
        self.text(text)?;
        self.text("\n")
    }

    /// Writes text without a line end.
    pub(super) fn text(&mut self, text: &str) -> Result<(), Failure> {
        Ok(self.out.write_text(text)?)
    }

    /// Writes a value as one line of JSON.
    pub(super) fn json(&mut self, value: &impl Serialize) -> Result<(), Failure> {
        let text = json_text(value)?;
        self.line(&text)
    }

    /// Writes raw bytes. On a terminal, escapes them and adds a missing line end.
    pub(super) fn raw(&mut self, bytes: &[u8]) -> Result<(), Failure> {
        self.out.write_all(bytes)?;
        if io::stdout().is_terminal() && !bytes.ends_with(b"\n") {
            self.out.write_all(b"\n")?;
        }
        Ok(())
    }

    /// Rows in columns as wide as their widest cell. Without `columns`, there is no heading.
    pub(super) fn table(
        &mut self,
        columns: &[&str],
        rows: impl IntoIterator<Item = Vec<String>>,
    ) -> Result<(), Failure> {
        let heading = (!columns.is_empty()).then(|| columns.iter().map(ToString::to_string).collect());
        let rows: Vec<Vec<String>> = heading.into_iter().chain(rows).collect();
        let mut widths: Vec<usize> = Vec::new();
        for row in &rows {
            widths.resize(widths.len().max(row.len()), 0);
            for (width, cell) in widths.iter_mut().zip(row) {
                *width = (*width).max(escape::inline(cell).chars().count());
            }
        }
        for row in rows {
            let cells: Vec<_> =
                row.iter().zip(&widths).map(|(cell, width)| padded(&escape::inline(cell), *width)).collect();
            self.line(cells.join("  ").trim_end())?;
        }
        Ok(())
    }

    /// Flushes the buffer. Every command must call this last, or the end of its output can be lost unnoticed.
    pub(super) fn finish(mut self) -> Result<(), Failure> {
        Ok(self.out.flush()?)
    }
}

/// Pads by hand, because `format!` panics on widths above 65,535 and a role's permissions can be longer.
fn padded(cell: &str, width: usize) -> String {
    format!("{cell}{}", " ".repeat(width.saturating_sub(cell.chars().count())))
}

/// Prints a text that is the same in every format.
pub(super) fn print_text(text: &str) -> Result<(), Failure> {
    let mut out = Output::new(Format::Text);
    out.text(text)?;
    out.finish()
}

/// The value as text, or a dash if it is unknown.
pub(super) fn known(value: Option<impl ToString>) -> String {
    value.map_or_else(|| "-".to_owned(), |value| value.to_string())
}

/// The name that an enum's value has in JSON.
pub(super) fn json_name(value: impl Serialize) -> String {
    serde_json::json!(value).as_str().unwrap_or_default().to_owned()
}

/// A value as JSON text.
pub(super) fn json_text(value: &impl Serialize) -> Result<String, Failure> {
    serde_json::to_string(value)
        .map_err(|error| Failure::integrity(format!("can't encode the result as JSON: {error}")))
}

#[cfg(test)]
mod tests {
    use super::{padded, readable};

    #[test]
    fn a_column_may_be_of_any_width() {
        assert_eq!(padded("grüße", 7), "grüße  ");
        assert_eq!(padded("a", 70_000).len(), 70_000);
    }

    #[test]
    fn readable_escapes_control_characters_backslashes_and_invalid_utf8() {
        assert_eq!(readable("grüße".as_bytes()), "grüße");
        assert_eq!(readable(b"a\nb\t\\ \xff\x00"), "a\\nb\\t\\\\ \\xff\\u{0}");
    }
}
