//! Rewrites common departures from YAML 1.2, so that the strict parser reads the file as its author meant:
//!
//! - lines inside brackets or quotes that are not indented, which etcd and kubectl accept in their files;
//! - invisible characters in the indentation and around unquoted keys.
//!
//! It takes one pass, and keeps every line's number.

use std::borrow::Cow;

use super::names::dropped_warning;
use super::tree::{LineIndex, TreeError};
use super::{LineWarnings, offset, yaml};
use crate::codec::invisible::{describe, is_blank, is_invisible, is_zero_width};

/// The most that indentation may add to a file.
const PADDING_BYTES_MAX: usize = 64 << 20;

/// The text to parse, and what was changed.
#[derive(Default)]
pub(super) struct RepairedYaml<'a> {
    pub(super) text: Cow<'a, str>,
    pub(super) warnings: LineWarnings,
    /// Whether invisible characters were replaced or removed.
    pub(super) had_invisible: bool,
}

/// Repairs `text`. An error is about text with two plausible readings.
pub(super) fn repair(text: &str) -> Result<RepairedYaml<'_>, TreeError> {
    let mut scanner = Scanner {
        text,
        lines: LineIndex::new(text),
        rest: text,
        parent: None,
        is_valid: None,
        output: String::new(),
        copied: 0,
        padded_lines: Vec::new(),
        repaired: RepairedYaml::default(),
    };
    while !scanner.rest.is_empty() {
        scanner.block_line()?;
    }
    let Scanner { mut output, copied, padded_lines, repaired, .. } = scanner;
    if copied == 0 {
        return Ok(RepairedYaml { text: text.into(), ..repaired });
    }
    let unchanged = RepairedYaml { text: text.into(), ..RepairedYaml::default() };
    if !repaired.had_invisible && yaml::parse(text).is_ok() {
        return Ok(unchanged);
    }
    output.push_str(&text[copied..]);
    // An error in a padded line means a missing quote or bracket, which the original error locates better.
    let error_line = yaml::parse(&output).err().map(|error| LineIndex::new(&output).position(error.at).0);
    if !repaired.had_invisible && error_line.is_some_and(|line| padded_lines.contains(&line)) {
        return Ok(unchanged);
    }
    Ok(RepairedYaml { text: output.into(), ..repaired })
}

fn first_line(text: &str) -> &str {
    &text[..text.find('\n').unwrap_or(text.len())]
}

/// The spaces and invisible characters at the start of `text`.
fn indentation(text: &str) -> &str {
    &text[..text.find(|character| character != ' ' && !is_invisible(character)).unwrap_or(text.len())]
}

/// The columns that an editor shows for blank text.
fn width(blank: &str) -> usize {
    blank.chars().filter(|character| !is_zero_width(*character)).count() + blank.matches('\u{3000}').count()
}

fn leading_spaces(text: &str) -> usize {
    text.len() - text.trim_start_matches(' ').len()
}

fn ends_token(rest: &str) -> bool {
    rest.chars().next().is_none_or(|next| next.is_ascii_whitespace())
}

fn is_document_marker(text: &str) -> bool {
    text.strip_prefix("---").or_else(|| text.strip_prefix("...")).is_some_and(ends_token)
}

/// The unquoted scalar at the start of `text`, up to a key's colon, a comment or the end of the line.
fn plain_scalar(text: &str) -> &str {
    let end = text.match_indices([':', '#', '\n']).find(|(at, mark)| match *mark {
        ":" => ends_token(text[at + 1..].trim_start_matches(is_invisible)),
        "#" => text[..*at].ends_with([' ', '\t']),
        _ => true,
    });
    &text[..end.map_or(text.len(), |(at, _)| at)]
}

/// The quoted scalar or bracketed collection at the start of `text`, and the offsets of the lines that begin inside it,
/// each with whether it begins in quotes. `None` if it is not closed.
fn flow_node(text: &str) -> Option<(&str, Vec<(usize, bool)>)> {
    let mut depth = 0;
    let mut quote = None;
    let mut is_plain = false;
    let mut lines = Vec::new();
    let mut characters = text.char_indices().peekable();
    while let Some((at, character)) = characters.next() {
        let after = &text[at + character.len_utf8()..];
        match (quote, character) {
            (_, '\n') if is_document_marker(after) => return None,
            (_, '\n') => lines.push((at + 1, quote.is_some())),
            (Some('"'), '\\') => _ = characters.next_if(|(_, next)| *next != '\n'),
            (Some('\''), '\'') if after.starts_with('\'') => _ = characters.next(),
            (Some(_), _) => quote = quote.filter(|quote| *quote != character),
            (None, '"' | '\'') if !is_plain => quote = Some(character),
            (None, '#') if text[..at].ends_with(is_blank) => {
                while characters.next_if(|next| next.1 != '\n').is_some() {}
            }
            (None, '&' | '!') if !is_plain => while characters.next_if(|next| !" \n,]}".contains(next.1)).is_some() {},
            (None, '[' | '{') => {
                depth += 1;
                is_plain = false;
            }
            (None, ']' | '}') => {
                depth -= 1;
                is_plain = false;
            }
            (None, ',') => is_plain = false,
            (None, ':') => is_plain &= !ends_token(after),
            (None, _) => is_plain |= !is_blank(character),
        }
        if depth == 0 && quote.is_none() {
            return Some((&text[..=at], lines));
        }
    }
    None
}

struct Scanner<'a> {
    text: &'a str,
    lines: LineIndex,
    rest: &'a str,
    /// The column of the latest key or `-`. The lines of its value must be indented further.
    parent: Option<usize>,
    /// Whether `text` parses without repairs; `None` until that is needed.
    is_valid: Option<bool>,
    /// The repaired form of the first `copied` bytes of `text`.
    output: String,
    copied: usize,
    padded_lines: Vec<usize>,
    repaired: RepairedYaml<'a>,
}

impl<'a> Scanner<'a> {
    fn take(&mut self, bytes: usize) -> &'a str {
        let (taken, rest) = self.rest.split_at(bytes.min(self.rest.len()));
        self.rest = rest;
        taken
    }

    fn skip_line(&mut self) {
        self.take(first_line(self.rest).len() + 1);
    }

    fn line_of(&self, slice: &str) -> usize {
        self.lines.position(offset(self.text, slice)).0
    }

    /// Replaces a slice of the text. Calls must be in file order.
    fn replace(&mut self, slice: &str, new: &str, warning: Option<String>) {
        let at = offset(self.text, slice);
        self.output.extend([&self.text[self.copied..at], new]);
        self.copied = at + slice.len();
        if let Some(warning) = warning {
            self.repaired.warnings.add(self.line_of(slice), warning);
        }
    }

    /// Replaces blank text with as many plain spaces as an editor shows.
    fn normalize(&mut self, blank: &str) {
        if !blank.is_ascii() {
            let space = blank.chars().find(|character| is_invisible(*character) && character.is_whitespace());
            let warning = space.map(|space| format!("{} was read as a plain space", describe(space)));
            self.replace(blank, &" ".repeat(width(blank)), warning.or_else(|| dropped_warning(blank)));
            self.repaired.had_invisible = true;
        }
    }

    /// Reads a line outside any value, and the further lines of a value that begins in it.
    fn block_line(&mut self) -> Result<(), TreeError> {
        if is_document_marker(self.rest) {
            self.take(3);
            self.parent = None;
        }
        let mut column = 0;
        let mut has_key = false;
        loop {
            column += self.blanks(has_key, has_key || column > 0);
            match self.rest.chars().next() {
                None | Some('\n' | '#' | '%') => break,
                Some('\t') => column += self.take(1).len(),
                Some('-' | '?' | ':') if !has_key && self.rest[1..].chars().next().is_none_or(char::is_whitespace) => {
                    self.parent = Some(column);
                    column += self.take(1).len();
                }
                Some('&' | '!') => {
                    // A key begins at its anchor or tag, so the column stays.
                    self.take(self.rest.find(char::is_whitespace).unwrap_or(self.rest.len()));
                    self.blanks(true, true);
                }
                Some('|' | '>') => {
                    self.scalar_lines(true);
                    return Ok(());
                }
                Some(first) => {
                    let is_flow = "[{\"'".contains(first);
                    if is_flow {
                        self.flow();
                    } else {
                        self.plain(has_key)?;
                    }
                    if self.rest.starts_with(':') && !has_key {
                        self.take(1);
                        self.parent = Some(column);
                        has_key = true;
                    } else if is_flow {
                        break;
                    } else {
                        self.scalar_lines(false);
                        return Ok(());
                    }
                }
            }
        }
        self.skip_line();
        Ok(())
    }

    /// Skips blanks, and returns their width. Special spaces that begin an unquoted value stay part of it.
    fn blanks(&mut self, has_key: bool, may_be_value: bool) -> usize {
        let blank = self.take(indentation(self.rest).len());
        if !blank.is_ascii() {
            let is_syntax = ends_token(self.rest) || self.rest.starts_with(['#', '[', '{', '"', '\'', '|', '>']);
            let is_item = !has_key && self.rest.strip_prefix('-').is_some_and(|rest| rest.starts_with(is_blank));
            let is_key = !has_key && self.rest[plain_scalar(self.rest).len()..].starts_with(':');
            if may_be_value && !is_key && (is_syntax || is_item) && self.keep_in_value(blank) {
                return leading_spaces(blank);
            }
            if is_syntax || is_item || is_key || !blank.starts_with(' ') {
                self.normalize(blank);
            }
        }
        width(blank)
    }

    /// Moves back to the first invisible character of `blank`, if it begins a value in a valid file. YAML writers put
    /// no quotes around such a value, for example a no-break space that separates thousands.
    fn keep_in_value(&mut self, blank: &str) -> bool {
        let (before, value) = self.text.split_at(offset(self.text, blank) + leading_spaces(blank));
        let keeps = before.ends_with(' ')
            && !self.repaired.had_invisible
            && *self.is_valid.get_or_insert_with(|| yaml::parse(self.text).is_ok());
        if keeps && let Some(first) = value.chars().next() {
            let warning = format!("the value begins with {}, so all of it is read as plain text", describe(first));
            self.repaired.warnings.add(self.line_of(value), warning);
            self.rest = value;
        }
        keeps
    }

    fn plain(&mut self, has_key: bool) -> Result<(), TreeError> {
        let scalar = self.take(plain_scalar(self.rest).len());
        let content = scalar.trim_end_matches(is_blank);
        if !has_key && self.rest.starts_with(':') {
            self.normalize(&scalar[content.len()..]);
        } else if let Some((name, after)) = content.split_once(':').filter(|_| !has_key)
            && let Some(character) = after.chars().next().filter(|next| is_invisible(*next) && !name.contains(is_blank))
        {
            let line = self.line_of(after);
            let character = describe(character);
            let reason = format!("line {line} has {character} after ':'; use a plain space, or put the text in quotes");
            return Err(TreeError::new(offset(self.text, after), reason));
        }
        Ok(())
    }

    /// Skips the current line and the further lines of a scalar. Special spaces after the indentation are content.
    fn scalar_lines(&mut self, is_block: bool) {
        // A header such as `|2` states the indentation.
        let mut header = self.rest.chars().take_while(|character| is_block && !character.is_whitespace());
        let stated = header.find_map(|character| character.to_digit(10));
        let mut block_indent = stated.map(|indent| self.parent.unwrap_or(0) + indent as usize);
        self.skip_line();
        while !self.rest.is_empty() && !is_document_marker(self.rest) {
            let blank = indentation(self.rest);
            let spaces = leading_spaces(self.rest);
            let is_empty = first_line(self.rest).trim_ascii_end().len() <= blank.len();
            if !is_empty && Some(width(blank)) <= self.parent {
                return;
            }
            let is_indented = Some(spaces) > self.parent;
            if !is_indented || block_indent.is_some_and(|indent| spaces < indent) {
                self.normalize(blank);
            }
            if is_block && !is_empty {
                block_indent.get_or_insert(if is_indented { spaces } else { width(blank) });
            }
            self.skip_line();
        }
    }

    fn flow(&mut self) {
        let Some((node, lines)) = flow_node(self.rest) else {
            // The parser reports the missing quote or bracket.
            self.take(self.rest.len());
            return;
        };
        for (at, is_quoted) in lines {
            let line = &node[at..];
            let blank = indentation(&node[at..]);
            let missing = self.parent.map_or(0, |parent| (parent + 1).saturating_sub(width(blank)));
            if missing > 0 && !ends_token(&line[blank.len()..]) && self.output.len() < self.copied + PADDING_BYTES_MAX {
                let warning = "read as part of the brackets or quotes above, although YAML 1.2 needs more indentation";
                self.replace(&line[..0], &" ".repeat(missing), Some(warning.to_owned()));
                self.padded_lines.push(self.line_of(line));
            }
            if !is_quoted || Some(leading_spaces(line)) <= self.parent {
                self.normalize(blank);
            }
        }
        self.take(node.len());
        let blank = self.take(indentation(self.rest).len());
        self.normalize(blank);
    }
}
