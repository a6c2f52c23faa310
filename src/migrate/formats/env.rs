//! Parsing and quoting for `.env` files.
//!
//! There is no specification. This follows shells, docker compose and the dotenv libraries where they agree. `${NAME}`
//! refers to an earlier line of the file; the environment of the process is never read.

use std::collections::BTreeMap;

use super::names::{NUL_ERROR, dropped_warning, is_foreign_comment};
use super::{Format, ItemError, LineWarnings, Parsed, excerpt, offset};
use crate::codec::invisible::{is_blank, is_invisible};

/// The most bytes that expanding `${NAME}` references may add to a file. Each line can double a value's size.
const EXPANSION_BYTES_MAX: usize = 64 << 20;

/// The longest reference that is recognized, default included. It bounds the search for the closing brace.
const REFERENCE_BYTES_MAX: usize = 1024;

const CONTINUED: &str = "the backslash continues the value in the next line, as in a shell; single quotes prevent that";

fn is_name_character(character: char) -> bool {
    character.is_ascii_alphanumeric() || character == '_'
}

/// Whether a shell accepts `name` for a variable.
pub(super) fn is_variable(name: &str) -> bool {
    !name.is_empty() && !name.starts_with(|first: char| first.is_ascii_digit()) && name.chars().all(is_name_character)
}

/// Reads text whose lines end with LF.
pub(super) fn read(text: &str) -> Parsed {
    let mut reader = Reader::new(text);
    while let Some(line) = reader.next_line() {
        if let Err(error) = reader.assignment(line) {
            reader.parsed.errors.push(error);
        }
    }
    let Reader { mut parsed, warnings, .. } = reader;
    warnings.report(&mut parsed);
    parsed
}

struct Reader<'a> {
    lines: std::str::Lines<'a>,
    /// The current line and its number.
    line: &'a str,
    number: usize,
    parsed: Parsed,
    /// The index in `parsed.pairs` of each name's latest value.
    variables: BTreeMap<&'a str, usize>,
    expanded_bytes: usize,
    warnings: LineWarnings,
    /// The first invalid name of each kind. It is the example in that kind's only warning.
    invalid_names: BTreeMap<&'static str, &'a str>,
}

/// Whether only whitespace or a comment is left of a line.
fn is_end(rest: &str) -> bool {
    rest.trim_start_matches(is_blank).chars().next().is_none_or(|first| first == '#')
}

/// Whether a line looks like a variable of its own, rather than the rest of a value.
fn is_assignment(line: &str) -> bool {
    let line = line.trim_start();
    let name = line.split_once('=').map_or("", |(name, _)| name.trim_end());
    line.starts_with("export ") || (is_variable(name) && !name.contains(char::is_lowercase))
}

/// Like [`is_assignment`], for an unindented name in any case. The padding of base64 is not a value.
fn is_any_assignment(line: &str) -> bool {
    let (name, value) = line.split_once('=').unwrap_or_default();
    is_assignment(line) || (is_variable(&name.trim_end().replace('.', "_")) && !matches!(value, "" | "="))
}

fn is_windows_path(text: &str) -> bool {
    matches!(text.as_bytes(), [_, b':', b'\\', ..] | [b'\\' | b'.', b'\\', ..] | [b'.', b'.', b'\\', ..])
}

impl<'a> Reader<'a> {
    fn new(text: &'a str) -> Self {
        Self {
            lines: text.lines(),
            line: "",
            number: 0,
            parsed: Parsed::new(Format::Env.title()),
            variables: BTreeMap::new(),
            expanded_bytes: 0,
            warnings: LineWarnings::default(),
            invalid_names: BTreeMap::new(),
        }
    }

    fn next_line(&mut self) -> Option<&'a str> {
        self.line = self.lines.next()?;
        self.number += 1;
        Some(self.line)
    }

    /// An error at a slice of the current line.
    fn error(&self, slice: &str, reason: impl ToString) -> ItemError {
        ItemError::at(self.number, self.line[..offset(self.line, slice)].chars().count() + 1, reason)
    }

    fn warn(&mut self, warning: &str) {
        self.warnings.add(self.number, warning);
    }

    /// Reports a name that no shell accepts. That is not an error, because the dotenv libraries read many such names.
    fn warn_of_name(&mut self, name: &'a str) {
        let scope = name.split_once(':').map(|(scope, _)| scope.to_ascii_lowercase());
        let (kind, advice) = if matches!(scope.as_deref(), Some("$env" | "${env")) {
            ("in PowerShell's syntax", "write NAME=value, without $env:")
        } else {
            ("that no shell accepts", "if that is a mistake, use only A-Z, a-z, 0-9 and _, with no digit first")
        };
        let example = excerpt(*self.invalid_names.entry(kind).or_insert(name));
        self.warn(&format!("a name {kind}, such as '{example}', becomes the key as it is; {advice}"));
    }

    fn reject_nul(&self, text: &str) -> Result<(), ItemError> {
        text.find('\0').map_or(Ok(()), |at| Err(self.error(&text[at..], NUL_ERROR)))
    }

    fn assignment(&mut self, line: &'a str) -> Result<(), ItemError> {
        self.reject_nul(line.split_once('=').map_or(line, |(name, _)| name))?;
        let (indentation, line) = line.split_at(line.len() - line.trim_start_matches(is_blank).len());
        let exported =
            line.strip_prefix("export").filter(|rest| rest.starts_with(char::is_whitespace)).map(str::trim_start);
        let line = exported.filter(|rest| !rest.starts_with('=')).unwrap_or(line);
        if is_end(line) {
            return Ok(());
        }
        let is_remark = line
            .split_once(' ')
            .is_some_and(|(word, rest)| word.eq_ignore_ascii_case("rem") && !rest.trim_start().starts_with('='));
        if is_foreign_comment(line) || is_remark {
            self.warn("skipped as a comment, although only # begins a comment in a .env file");
            return Ok(());
        }
        let Some((name, value)) = line.split_once('=') else {
            let after_name = line.trim_start_matches(|character: char| !character.is_whitespace());
            return Err(self.error(after_name, "missing '='; expected NAME=value"));
        };
        let (name, padding) = name.split_at(name.trim_end_matches(is_blank).len());
        if let Some(warning) = dropped_warning(indentation).or_else(|| dropped_warning(padding)) {
            self.warn(&warning);
        }
        let unquoted = |quote: char| name.strip_prefix(quote)?.strip_suffix(quote);
        let name = unquoted('\'').or_else(|| unquoted('"')).unwrap_or(name);
        if name.is_empty() || name.contains(char::is_whitespace) {
            return Err(self.error(line, format!("'{}' is not a valid name", excerpt(name))));
        }
        if ["!", "'", "*", "--", "::", "/*", "<"].iter().any(|marker| name.starts_with(marker)) {
            return Err(self.error(line, format!("'{}' is not a valid name; only # begins a comment", excerpt(name))));
        }
        if !is_variable(name) {
            self.warn_of_name(name);
        }
        let number = self.number;
        let start = value.trim_start_matches(is_blank);
        let value = match start.chars().next() {
            Some(quote @ ('"' | '\'')) => self.quoted(start, quote)?,
            Some('`') if self.is_backtick_closed(&start[1..]) => self.quoted(start, '`')?,
            _ => self.unquoted(value)?,
        };
        self.variables.insert(name, self.parsed.pairs.len());
        self.parsed.push(name.to_owned(), value, number);
        Ok(())
    }

    /// Whether an opening backtick is closed at the end of the value. If not, it is a literal character, as in Node's
    /// dotenv and all other parsers.
    fn is_backtick_closed(&self, rest: &'a str) -> bool {
        let mut lines = std::iter::once(rest).chain(self.lines.clone());
        lines.find_map(|line| line.split_once('`')).is_some_and(|(_, after)| is_end(after))
    }

    /// Reads an unquoted value, and the lines that backslashes join to it.
    fn unquoted(&mut self, mut text: &'a str) -> Result<String, ItemError> {
        let mut value = String::new();
        loop {
            self.reject_nul(text)?;
            // A comment begins after whitespace.
            let comment = text.match_indices('#').find(|(at, _)| text[..*at].ends_with([' ', '\t']));
            let piece = text[..comment.map_or(text.len(), |(at, _)| at)].trim_end();
            let piece = if value.is_empty() { piece.trim_start() } else { piece };
            if piece.match_indices('#').any(|(at, _)| piece[..at].ends_with(is_invisible)) {
                self.warn("the # is kept in the value, because it follows a special space instead of a plain one");
            }
            let continues = self.continues(piece, comment.is_some())?;
            value.push_str(&self.expanded(&piece[..piece.len() - usize::from(continues)])?);
            if !continues {
                return Ok(value);
            }
            self.warn(CONTINUED);
            text = self.next_line().unwrap_or_default();
        }
    }

    /// Whether `piece` ends with a backslash that joins the next line. Shells and systemd join it; docker and the
    /// dotenv libraries keep the backslash.
    fn continues(&mut self, piece: &str, has_comment: bool) -> Result<bool, ItemError> {
        let before = piece.trim_end_matches('\\');
        if (piece.len() - before.len()).is_multiple_of(2) {
            return Ok(false);
        }
        let next = self.lines.clone().next().unwrap_or_default();
        let is_open_list = before.trim_end().ends_with([',', ';']);
        let ends_word = !before.is_empty() && !before.ends_with([' ', '\t', ',', ';', '&', '?', '|']);
        if has_comment || is_end(next) || (ends_word && (is_windows_path(piece) || is_any_assignment(next))) {
            self.warn("the backslash at the end is kept as part of the value");
            return Ok(false);
        }
        if is_assignment(next) && !is_open_list {
            let reason = "the line ends with a backslash, but the next line looks like another variable; put the value \
                          in single quotes to keep the backslash, or both lines in double quotes to join them";
            return Err(self.error(&piece[before.len()..], reason));
        }
        Ok(true)
    }

    /// Unquoted text with its references replaced.
    fn expanded(&mut self, mut rest: &'a str) -> Result<String, ItemError> {
        let mut value = String::new();
        if rest.starts_with(['“', '„', '‘']) {
            self.warn("typographic quotes are kept as part of the value");
        }
        while let Some(at) = rest.find('$') {
            value.push_str(&rest[..at]);
            if value.ends_with('\\') {
                value.push('$');
                rest = &rest[at + 1..];
            } else {
                rest = self.reference(&rest[at + 1..], &mut value)?;
            }
        }
        Ok(value + rest)
    }

    /// Reads a value that begins with `quote`, and may go on for several lines.
    fn quoted(&mut self, text: &'a str, quote: char) -> Result<String, ItemError> {
        let first_line = self.number;
        let unclosed = self.error(text, "the quoted value has no closing quote");
        if quote == '`' {
            self.warn("backticks are read as quotes; no command is run");
        }
        let mut rest = &text[1..];
        let mut value = String::new();
        loop {
            let Some(at) = rest.find([quote, '\\', '$']) else {
                value.extend([rest, "\n"]);
                let Some(line) = self.next_line() else { return Err(unclosed) };
                rest = line;
                continue;
            };
            value.push_str(&rest[..at]);
            let special = char::from(rest.as_bytes()[at]);
            let after = &rest[at + 1..];
            rest = match (special, quote) {
                _ if special == quote && is_end(after) => return Ok(value),
                _ if special == quote => {
                    // The error does not show the text, because it is often part of a password.
                    let reason = format!(
                        "unexpected text after the closing quote; put the whole value of line {first_line} in one pair \
                         of quotes, and write \\\" for a quote inside it"
                    );
                    return Err(self.error(after.trim_start(), reason));
                }
                ('\\', '"') if after.is_empty() => {
                    self.warn(CONTINUED);
                    let Some(line) = self.next_line() else { return Err(unclosed) };
                    line
                }
                ('$', '"') => self.reference(after, &mut value)?,
                _ => {
                    let escaped = if special == '\\' { unescape(after, quote) } else { None };
                    value.push(escaped.unwrap_or(special));
                    &after[usize::from(escaped.is_some())..]
                }
            };
        }
    }

    /// Appends the value of the reference after a `$`, or the `$` itself if there is none. Returns the rest of `text`.
    fn reference(&mut self, text: &'a str, value: &mut String) -> Result<&'a str, ItemError> {
        let Some(inner) = text.strip_prefix('{') else {
            // Passwords often contain a `$`, and the dotenv libraries leave it alone.
            let name = text.split(|character| !is_name_character(character)).next().unwrap_or_default();
            if self.variables.contains_key(name) {
                self.warn("$NAME is kept as it is; write ${NAME} to insert the variable");
            }
            value.push('$');
            return Ok(text);
        };
        let end = inner.bytes().take(REFERENCE_BYTES_MAX).position(|byte| b"}{\"".contains(&byte));
        let body = end.filter(|end| inner.as_bytes()[*end] == b'}').map_or("", |end| &inner[..end]);
        let (name, operator) =
            body.split_at(body.find(|character| !is_name_character(character)).unwrap_or(body.len()));
        let known = self.variables.get(name).map(|index| self.parsed.pairs[*index].value.clone());
        let default = operator.strip_prefix(":-").or_else(|| operator.strip_prefix('-')).filter(|_| is_variable(name));
        match (known, default) {
            (Some(known), Some(default)) if known.is_empty() && operator.starts_with(':') => value.push_str(default),
            (Some(known), _) if operator.is_empty() || default.is_some() => {
                self.expanded_bytes += known.len();
                if self.expanded_bytes > EXPANSION_BYTES_MAX {
                    let limit = EXPANSION_BYTES_MAX >> 20;
                    return Err(self.error(text, format!("the references expand to more than {limit} MiB")));
                }
                value.push_str(&String::from_utf8_lossy(&known));
                self.warn("${NAME} was replaced by its value; single quotes prevent that");
            }
            (None, Some(default)) => {
                value.push_str(default);
                self.warn("${NAME:-default} was replaced by the default, because no earlier line sets the variable");
            }
            _ => {
                self.warn("${...} is kept as it is, because it is not just a variable that an earlier line sets");
                value.push('$');
                return Ok(text);
            }
        }
        Ok(&inner[body.len() + 1..])
    }
}

/// The character that a backslash and the start of `text` stand for, if they are an escape.
fn unescape(text: &str, quote: char) -> Option<char> {
    match (quote, text.chars().next()?) {
        ('"', 'n') => Some('\n'),
        ('"', 'r') => Some('\r'),
        ('"', 't') => Some('\t'),
        ('"', other @ ('"' | '\\' | '$' | '`')) => Some(other),
        // `\'` is an escape as in Python's dotenv, unless the quote ends the value: a shell reads 'C:\' literally.
        ('\'', '\'') if !is_end(&text[1..]) => Some('\''),
        _ => None,
    }
}

/// Quotes a value. Single quotes are preferred, because shells and the dotenv libraries read them alike.
pub(super) fn quote(value: &str) -> String {
    if value.chars().all(|character| character.is_ascii_alphanumeric() || "_-./:@%+,".contains(character)) {
        return value.to_owned();
    }
    // Python reads `\\` and `\'` as escapes even in single quotes.
    if !value.contains(['\'', '\r']) && !value.contains("\\\\") && !value.ends_with('\\') {
        return format!("'{value}'");
    }
    let mut quoted = String::from('"');
    for character in value.chars() {
        match character {
            '\r' => quoted.push_str("\\r"),
            '"' | '\\' | '$' | '`' => quoted.extend(['\\', character]),
            other => quoted.push(other),
        }
    }
    quoted + "\""
}
