//! Reads CSV and TSV: detects the separator and the header, and turns rows into pairs.
//!
//! A table with two plausible readings is rejected with the option that decides. Skipped rows are reported, unless they
//! are empty.
//!
//! Rows are split here, because the `csv` crate accepts any quoting by design: an unclosed quote swallows the rest of the
//! file, and `"x" y` loses its quotes. The tests check that both agree on valid input.

use std::borrow::Cow;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;

use super::documents::is_readable;
use super::names::{NUL_ERROR, dropped_warning, warn_of_suspect_pairs};
use super::{Format, ItemError, LineWarnings, Parsed, excerpt, first_few};
use crate::codec::invisible::{is_blank, is_zero_width};

/// The first line of an exported CSV file.
pub(super) const EXPORT_HEADER: &str = "key,value,encoding";

const SEPARATORS: [char; 4] = [',', ';', '\t', '|'];

/// The names of the key column, the best first.
const KEY_NAMES: [&str; 7] = ["key", "keys", "name", "variable", "setting", "parameter", "property"];

/// The names of a column that only numbers the rows.
const ID_NAMES: [&str; 9] = ["", "#", "id", "uuid", "pk", "no", "nr", "row", "index"];

/// The most rows that are searched for a header.
const HEADER_ROWS_MAX: usize = 30;
/// The most rows that are sampled to detect the separator of a table without a header.
const SAMPLE_ROWS_MAX: usize = 1000;

/// The user's choices for reading a table. Anything left open is detected.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct TableOptions {
    pub(crate) separator: Option<char>,
    pub(crate) header: Option<Header>,
}

/// Where a table's header is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Header {
    Absent,
    /// In this line, from 1. The lines above it are skipped.
    Line(usize),
}

/// The meaning of the cells in a row.
#[derive(Debug, Clone)]
struct Columns {
    key: usize,
    value: usize,
    encoding: Option<usize>,
    /// The header's cells in lower case; empty if there is no header.
    names: Vec<String>,
}

fn column_name(cell: &str) -> &str {
    cell.trim_matches(is_blank)
}

fn column_names(row: &Row<'_>) -> Vec<String> {
    row.cells.iter().map(|cell| column_name(cell).to_ascii_lowercase()).collect()
}

impl Columns {
    fn first_two(names: Vec<String>) -> Self {
        Self { key: 0, value: 1, encoding: None, names }
    }

    /// `None` unless the row names a key column and a value column.
    fn of_header(row: &Row<'_>) -> Option<Self> {
        let names = column_names(row);
        let position = |name: &str| names.iter().position(|cell| cell.trim_start_matches(['#', ' ']) == name);
        let key = KEY_NAMES.into_iter().find_map(position)?;
        let value = position("value").or(position("values"))?;
        Some(Self { key, value, encoding: position("encoding"), names })
    }

    fn width(&self) -> usize {
        self.names.len().max(2)
    }

    /// Whether the row is this header again, with its columns in any order.
    fn is_repeated_by(&self, row: &Row<'_>) -> bool {
        let is_key_name = |cell: &str| column_name(cell).eq_ignore_ascii_case(&self.names[self.key]);
        if row.cells.len() != self.names.len() || !row.cells.iter().any(|cell| is_key_name(cell)) {
            return false;
        }
        let mut both = [self.names.clone(), column_names(row)];
        both.iter_mut().for_each(|names| names.sort_unstable());
        both[0] == both[1]
    }
}

fn filled_cells(row: &Row<'_>) -> usize {
    row.cells.iter().filter(|cell| !column_name(cell).is_empty()).count()
}

fn is_comment(row: &Row<'_>) -> bool {
    let has_marker = row.source.starts_with(['#', ';']) || row.source.starts_with("//");
    row.source.starts_with("# ") || row.source.starts_with("// ") || (has_marker && row.cells.len() == 1)
}

/// The separator that Excel's first line `sep=;` declares.
fn declared_separator(text: &str) -> Option<char> {
    let line = text.split(['\n', '\r']).next()?.trim_matches('"');
    let mut rest = line.get(..4).filter(|start| start.eq_ignore_ascii_case("sep=")).map(|_| line[4..].chars())?;
    rest.next().filter(|separator| *separator != '"' && rest.all(|other| other == *separator || other == ' '))
}

fn find_header(text: &str, separator: char, line: Option<usize>) -> Option<Row<'_>> {
    let rows = Rows::new(text, separator);
    match line {
        Some(line) => rows.flatten().find(|row| row.line >= line).filter(|row| row.line == line && row.cells.len() > 1),
        None => rows.take(HEADER_ROWS_MAX).flatten().find(|row| Columns::of_header(row).is_some()),
    }
}

/// Whether one of the first rows is a header.
pub(super) fn has_header(text: &str) -> bool {
    SEPARATORS.into_iter().any(|separator| find_header(text, separator, None).is_some())
}

/// The separator with which most rows have two cells.
fn detect_separator(text: &str, format: Format, first_line: usize) -> Result<char, String> {
    if format == Format::Tsv && text.contains('\t') {
        return Ok('\t');
    }
    let sample = |separator| {
        let rows = Rows::new(text, separator).take(SAMPLE_ROWS_MAX).flatten();
        let is_pair = |row: &Row<'_>| row.cells.len() > 1 && row.cells[2..].iter().all(|cell| cell.is_empty());
        rows.filter(|row| row.line >= first_line && !is_comment(row) && is_pair(row)).collect::<Vec<_>>()
    };
    let samples = SEPARATORS.map(|separator| (separator, sample(separator)));
    let most = samples.iter().map(|(_, rows)| rows.len()).max().unwrap_or(0);
    let best: Vec<_> = samples.iter().filter(|(_, rows)| rows.len() == most).collect();
    let first = text.chars().find(|character| SEPARATORS.contains(character)).unwrap_or(',');
    // If several separators fit, choose the first in the row, provided that the others are plausibly part of the value.
    let is_likely = |(separator, rows): &(char, Vec<Row<'_>>)| {
        rows.iter().all(|row| {
            let is_number =
                row.cells[1].chars().all(|character| character.is_ascii_digit() || "-+., %".contains(character));
            !best.iter().any(|(other, _)| row.cells[0].contains(*other))
                && (matches!(separator, ',' | '\t') || is_number)
        })
    };
    match best[..] {
        _ if most == 0 => Ok(first),
        [(separator, _)] => Ok(*separator),
        _ => best.iter().find(|sample| is_likely(sample)).map(|(separator, _)| *separator).ok_or_else(|| {
            let fitting: Vec<_> = best.iter().map(|(separator, _)| separator_name(*separator)).collect();
            format!("can't detect the separator, because {} both fit; use --separator", fitting.join(" and "))
        }),
    }
}

fn separator_name(separator: char) -> String {
    if separator == '\t' { "tab".to_owned() } else { format!("'{separator}'") }
}

/// The separator and the header.
fn detect_dialect(text: &str, format: Format, options: TableOptions) -> Result<(char, Option<Row<'_>>), String> {
    let given = options.separator.or_else(|| declared_separator(text));
    let line = match options.header {
        Some(Header::Absent) => return Ok((given.map_or_else(|| detect_separator(text, format, 1), Ok)?, None)),
        Some(Header::Line(line)) => Some(line),
        None => None,
    };
    let candidates = given.as_ref().map_or(&SEPARATORS[..], std::slice::from_ref);
    let headers = candidates.iter().filter_map(|separator| Some((*separator, find_header(text, *separator, line)?)));
    let named = headers.filter(|(_, row)| Columns::of_header(row).is_some()).min_by_key(|(_, row)| row.line);
    if let Some((separator, header)) = named {
        return Ok((separator, Some(header)));
    }
    let separator = given.map_or_else(|| detect_separator(text, format, line.unwrap_or(1)), Ok)?;
    let header = line.map(|line| {
        find_header(text, separator, Some(line))
            .ok_or(format!("--header is {line}, but no row with two cells begins there"))
    });
    Ok((separator, header.transpose()?))
}

/// Reads a table. `Err` means that its dialect is ambiguous.
pub(super) fn read(text: &str, format: Format, options: TableOptions) -> Result<Parsed, String> {
    let (separator, header) = detect_dialect(text, format, options)?;
    check_column_names(Rows::new(text, separator), header.as_ref(), options)?;
    let header_line = header.as_ref().map_or(0, |header| header.line);
    let place = if header.is_some() { format!("a header in line {header_line}") } else { "no header".to_owned() };
    let mut parsed = Parsed::new(format!("CSV with the separator {} and {place}", separator_name(separator)));
    let mut rows = Rows::new(text, separator);
    let mut columns = Columns::first_two(Vec::new());
    if let Some(header) = &header {
        columns = Columns::of_header(header).unwrap_or_else(|| Columns::first_two(column_names(header)));
        rows.is_padded = header.cells.iter().any(|cell| cell.trim_matches(' ') != cell);
        check_header(header, &columns, &mut parsed);
    } else {
        let mut sample = rows.clone().take(SAMPLE_ROWS_MAX).flatten().filter(|row| filled_cells(row) > 1).peekable();
        rows.is_padded =
            sample.peek().is_some() && sample.all(|row| !row.source.contains('"') && row.cells[1].starts_with(' '));
    }
    if rows.is_padded {
        parsed.description.push_str(", without the spaces around cells");
    }
    let mut skipped = Vec::new();
    let mut repeated = Vec::new();
    let mut binary_keys = Vec::new();
    for row in rows.skip(usize::from(declared_separator(text).is_some())) {
        let Some(row) = row.map_err(|error| parsed.errors.push(error)).ok() else { continue };
        // An export can have any key, even one of spaces or one that looks like a comment.
        let is_exported = columns.encoding.is_some() && row.cells.len() == columns.width() && row.line > header_line;
        let is_rule = separator == '|' && row.source.chars().all(|character| "|-+: ".contains(character));
        let is_blank = if is_exported { row.cells.iter().all(|cell| cell.is_empty()) } else { filled_cells(&row) == 0 };
        if row.line == header_line || is_blank || is_rule {
            continue;
        }
        if !is_exported && is_comment(&row) {
            skipped.push(row.line);
        } else if row.line < header_line {
            if options.header.is_none() && filled_cells(&row) > 1 {
                return Err(format!(
                    "line {header_line} looks like a header, but line {} above it looks like data; use --header \
                     {header_line} to skip the lines above it, or --header none to import every line",
                    row.line
                ));
            }
            skipped.push(row.line);
        } else if columns.is_repeated_by(&row) {
            columns = Columns::of_header(&row).unwrap_or(columns);
            repeated.push(row.line);
        } else {
            match pair(&row, &columns) {
                Ok((key, value)) => {
                    binary_keys
                        .extend((key != row.cells[columns.key].as_bytes() && !is_readable(&key)).then_some(row.line));
                    parsed.push(key, value, row.line);
                }
                Err(error) => parsed.errors.push(error),
            }
        }
    }
    parsed.warn_at(&skipped, "skipped as a title or a comment");
    parsed.warn_at(&repeated, "skipped as a repeated header");
    parsed
        .warn_at(&binary_keys, "the key decodes to binary data; with the encoding base64, the key must be base64 too");
    if columns.encoding.is_none() {
        trim_keys(&mut parsed);
        warn_of_spaced_keys(&mut parsed);
        warn_of_suspect_pairs(&mut parsed, format);
    }
    if let Some(first) = parsed.pairs.first().filter(|_| header.is_none() && options.header.is_none()) {
        let line = first.line;
        let key = excerpt(&first.key);
        parsed.warn_at(&[line], &format!("read as data with the key '{key}'; if it is a header, use --header {line}"));
    }
    Ok(parsed)
}

/// Rejects a table of more than two columns whose header does not name the key and the value. With `--header`, the
/// first two columns are used, unless the names of the columns contradict that.
fn check_column_names(rows: Rows<'_>, header: Option<&Row<'_>>, options: TableOptions) -> Result<(), String> {
    let rows = rows.flatten().filter(|row| header.is_none_or(|header| row.line > header.line));
    let mut rows = rows.filter(|row| filled_cells(row) > 1 && !is_comment(row)).take(SAMPLE_ROWS_MAX);
    let first = if options.header.is_none() { rows.next() } else { None };
    let Some(row) = header.or(first.as_ref()).filter(|row| Columns::of_header(row).is_none()) else { return Ok(()) };
    let names = column_names(row);
    let position = |words: &[&str]| names.iter().position(|name| words.iter().any(|word| name.contains(word)));
    let is_unclear = if header.is_none() {
        rows.all(|other| other.cells.len() == names.len())
    } else {
        let value = position(&["value", "_val"]).or_else(|| names.iter().position(|name| name == "val"));
        let is_id = ID_NAMES.contains(&names[0].trim_end_matches('.')) || names[0].ends_with("_id");
        (is_id && value.is_none() && rows.all(|other| other.cells[0].contains(char::is_numeric)))
            || position(&KEY_NAMES).is_some_and(|index| index == 1 && value != Some(1))
            || (position(&KEY_NAMES) != Some(0) && names.iter().any(|name| name.ends_with("key")))
            || value.is_some_and(|index| index != 1)
    };
    if is_unclear && names.iter().skip(2).any(|name| !name.is_empty()) {
        let quoting = if header.is_none() { ", or put a value that contains the separator in quotes" } else { "" };
        return Err(format!(
            "line {} has {} columns, so the two to import must be called 'key' and 'value'; name them so in the \
             header{quoting}",
            row.line,
            names.len()
        ));
    }
    Ok(())
}

/// Removes zero-width characters around keys, such as the byte order marks of concatenated files.
fn trim_keys(parsed: &mut Parsed) {
    let mut warnings = LineWarnings::default();
    for pair in &mut parsed.pairs {
        let Ok(key) = str::from_utf8(&pair.key) else { continue };
        let trimmed = key.trim_matches(is_zero_width);
        if trimmed != key {
            if let Some(warning) = dropped_warning(&key.replacen(trimmed, "", 1)) {
                warnings.add(pair.line, warning);
            }
            pair.key = trimmed.to_owned().into();
        }
    }
    warnings.report(parsed);
}

/// A spreadsheet hides whitespace around a key, so the user would not find the key under the name that it shows.
fn warn_of_spaced_keys(parsed: &mut Parsed) {
    let is_spaced = |key: &[u8]| str::from_utf8(key).is_ok_and(|key| key.trim() != key);
    let lines: Vec<usize> = parsed.pairs.iter().filter(|pair| is_spaced(&pair.key)).map(|pair| pair.line).collect();
    parsed.warn_at(&lines, "the key begins or ends with whitespace, which is kept");
}

fn check_header(header: &Row<'_>, columns: &Columns, parsed: &mut Parsed) {
    let used = [Some(columns.key), Some(columns.value), columns.encoding];
    let mut ignored = Vec::new();
    for (index, name) in columns.names.iter().enumerate() {
        if name.is_empty() || used.contains(&Some(index)) {
            continue;
        }
        if used.iter().flatten().any(|used| columns.names[*used] == *name) {
            let reason = format!("there are two columns '{}'; rename or remove one", excerpt(name));
            parsed.errors.push(ItemError::at(header.line, index + 1, reason));
        }
        ignored.push(format!("'{}'", excerpt(name)));
    }
    if !ignored.is_empty() {
        parsed.warnings.push(format!("columns that are not imported: {}", first_few(&ignored, ", ")));
    }
}

fn pair(row: &Row<'_>, columns: &Columns) -> Result<(Vec<u8>, Vec<u8>), ItemError> {
    let error = |column: usize, reason: String| ItemError::at(row.line, column + 1, reason);
    // Only an export, which has all its cells, can have a NUL.
    if row.source.contains('\0') && (columns.encoding.is_none() || row.cells.len() != columns.width()) {
        return Err(ItemError::at_line(row.line, NUL_ERROR));
    }
    let count = row.cells.len();
    let width = columns.width();
    // A cell in an unnamed column is treated like one beyond the last column.
    let is_stray = |index: usize| index >= width || (index > 1 && columns.names[index].is_empty());
    if let Some(stray) = (0..count).find(|index| is_stray(*index) && !row.cells[*index].trim().is_empty()) {
        let hint = "put a value that contains the separator in quotes, or name the columns key and value in a header";
        return Err(error(stray, format!("the row has {count} cells, expected {}; {hint}", width.min(stray))));
    }
    let (Some(key), Some(value)) = (row.cells.get(columns.key), row.cells.get(columns.value)) else {
        return Err(error(count, "expected two columns: the key, then the value".to_owned()));
    };
    let encoding = columns.encoding.and_then(|column| row.cells.get(column)).map_or("", |cell| cell.trim());
    if encoding.is_empty() {
        return Ok((key.as_bytes().to_vec(), value.as_bytes().to_vec()));
    }
    if !encoding.eq_ignore_ascii_case("base64") {
        let reason = format!("unknown encoding '{}'; it must be base64 or empty", excerpt(encoding));
        return Err(error(columns.encoding.unwrap_or(0), reason));
    }
    let decode = |column: usize, hint: &str| {
        STANDARD.decode(row.cells[column].as_bytes()).map_err(|cause| error(column, format!("{hint}: {cause}")))
    };
    let key = decode(columns.key, "with the encoding base64, the key must be base64 too")?;
    Ok((key, decode(columns.value, "invalid base64")?))
}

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
