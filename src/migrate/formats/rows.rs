//! Splits CSV text into rows and cells, and reports invalid quoting.
//!
//! The `csv` crate accepts any quoting by design: an unclosed quote swallows the rest of the file, and `"x" y` loses its
//! quotes. The tests check that both agree on valid input.

use std::borrow::Cow;

use super::ItemError;
use crate::codec::invisible::is_zero_width;

/// One row of a table.
#[derive(Debug)]
pub(super) struct Row<'a> {
    /// The row's first line, from 1.
    pub(super) line: usize,
    pub(super) cells: Vec<Cow<'a, str>>,
    /// The text of the row, without its line end.
    pub(super) source: &'a str,
}

/// An iterator over rows. Lines end with LF, CRLF or CR.
#[derive(Debug, Clone)]
pub(super) struct Rows<'a> {
    rest: &'a str,
    line: usize,
    separator: char,
    /// Whether spaces around unquoted cells are padding, not data.
    pub(super) is_padded: bool,
}

impl<'a> Rows<'a> {
    pub(super) fn new(text: &'a str, separator: char) -> Self {
        Self { rest: text, line: 1, separator, is_padded: false }
    }

    /// Takes the text up to the next separator or line end.
    fn take_unquoted(&mut self) -> &'a str {
        let end = self.rest.find([self.separator, '\n', '\r']).unwrap_or(self.rest.len());
        let (cell, rest) = self.rest.split_at(end);
        self.rest = rest;
        cell
    }

    fn cell(&mut self) -> Result<Cow<'a, str>, &'static str> {
        let start = self.rest;
        let Some(inner) = start.trim_start_matches(|first| first == ' ' || is_zero_width(first)).strip_prefix('"')
        else {
            let cell = self.take_unquoted();
            return Ok(if self.is_padded { cell.trim_matches(' ') } else { cell }.into());
        };
        let mut end = 0;
        loop {
            let Some(at) = inner[end..].find('"') else {
                self.rest = "";
                return Err("the quote that begins this cell is never closed");
            };
            end += at;
            if !inner[end + 1..].starts_with('"') {
                break;
            }
            end += 2;
        }
        let quoted = &inner[..end];
        let line_ends = quoted.matches(['\n', '\r']).count() - quoted.matches("\r\n").count();
        self.rest = &inner[end + 1..];
        self.line += line_ends;
        if self.take_unquoted().trim_matches(' ').is_empty() {
            return Ok(if quoted.contains('"') { quoted.replace("\"\"", "\"").into() } else { quoted.into() });
        }
        // Many programs write tab-separated values without any quoting.
        if self.separator == '\t' && line_ends == 0 && !quoted.contains('\t') {
            self.rest = start;
            return Ok(self.take_unquoted().into());
        }
        Err(
            "text follows the quote that closes this cell; put the whole cell in quotes, and double each quote inside it",
        )
    }
}

impl<'a> Iterator for Rows<'a> {
    type Item = Result<Row<'a>, ItemError>;

    fn next(&mut self) -> Option<Self::Item> {
        if self.rest.is_empty() {
            return None;
        }
        let start = self.rest;
        let line = self.line;
        let mut cells = Vec::new();
        let mut error = None;
        loop {
            let cell_line = self.line;
            let column = cells.len() + 1;
            cells.push(self.cell().unwrap_or_else(|reason| {
                error.get_or_insert_with(|| ItemError::at(cell_line, column, reason));
                Cow::default()
            }));
            let Some(rest) = self.rest.strip_prefix(self.separator) else { break };
            self.rest = rest;
        }
        let source = &start[..start.len() - self.rest.len()];
        self.rest = self.rest.strip_prefix("\r\n").or_else(|| self.rest.get(1..)).unwrap_or_default();
        self.line += 1;
        Some(error.map_or(Ok(Row { line, cells, source }), Err))
    }
}
