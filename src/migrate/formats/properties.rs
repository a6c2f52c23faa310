//! Parsing and escaping for `.properties` files, by the rules of `java.util.Properties`.
//!
//! Unlike Java, it makes no keys of invisible indentation, `[sections]`, or prose after `;` or `//`.

use std::collections::BTreeSet;

use super::names::{NUL_ERROR, dropped_warning, is_foreign_comment};
use super::profiles::{self, Document, Selection};
use super::{Format, ItemError, LineWarnings, Pair, Parsed, excerpt, offset};
use crate::codec::invisible::is_invisible;

/// The only characters that `java.util.Properties` treats as whitespace.
const SPACES: [char; 3] = [' ', '\t', '\u{c}'];

/// UTF-8 that is read as UTF-16 becomes one line without an ASCII character, which Java would take for a name.
const GARBLED_ERROR: &str = "the line has no '=', and may be in another encoding; save the whole file as UTF-8, or check \
                             'import --encoding'. For an empty value, add '='";

fn trim_start(text: &str) -> &str {
    text.trim_start_matches(SPACES)
}

/// Also trims the invisible characters that Java would make part of a name.
fn trim_indentation(text: &str) -> &str {
    text.trim_start_matches(|character| SPACES.contains(&character) || is_invisible(character))
}

/// The column, from 1, of the first character after the indentation.
fn first_column(line: &str) -> usize {
    line.len() - trim_start(line).len() + 1
}

/// Reads text whose lines end with LF.
pub(super) fn read(text: &str, selection: &Selection) -> Result<Parsed, String> {
    if let Some(index) = text.lines().position(|line| line.contains('\0')) {
        return Err(ItemError::at_line(index + 1, NUL_ERROR).to_string());
    }
    let mut parsed = Parsed::new(Format::Properties.title());
    let mut warnings = LineWarnings::default();
    let mut lines = text.lines().zip(1..);
    let mut dividers = Vec::new();
    let mut previous = "";
    while let Some((source, number)) = lines.next() {
        let (indentation, line) = source.split_at(source.len() - trim_indentation(source).len());
        let above = std::mem::replace(&mut previous, line);
        if is_divider(line) {
            let is_exact = matches!(source.trim_end(), "#---" | "!---") && !above.starts_with(&source[..1]);
            dividers.push(Divider { pairs: parsed.pairs.len(), is_exact });
            continue;
        }
        if line.is_empty() || line.starts_with(['#', '!']) {
            continue;
        }
        // For each joined line: its byte offset, its number and its first column.
        let mut pieces = vec![(0, number, indentation.chars().count() + 1)];
        let mut line = line.to_owned();
        // An odd number of trailing backslashes continues the line. Scan only the last joined line, to avoid quadratic
        // time.
        let mut last = 0;
        while (line.len() - last - line[last..].trim_end_matches('\\').len()) % 2 == 1 {
            line.pop();
            let Some((more, number)) = lines.next() else { break };
            pieces.push((line.len(), number, first_column(more)));
            last = line.len();
            line.push_str(trim_start(more));
        }
        if let Some(warning) = skip_warning(&line) {
            pieces.iter().for_each(|piece| warnings.add(piece.1, warning));
            continue;
        }
        let (name, separator, rest) = split_property(&line);
        if let Some(warning) = dropped_warning(indentation).or_else(|| dropped_warning(separator)) {
            warnings.add(number, warning);
        }
        if rest != "\\ " && (rest.trim_end().len() - rest.trim_end().trim_end_matches('\\').len()) % 2 == 1 {
            let warning = "whitespace follows the backslash, so the value does not continue in the next line";
            warnings.add(number + pieces.len() - 1, warning);
        }
        let error = |slice: &str, reason: &str| {
            let at = offset(&line, slice);
            let (begin, number, first) = pieces[pieces.partition_point(|piece| piece.0 <= at) - 1];
            ItemError::at(number, first + line[begin..at].chars().count(), reason)
        };
        match (unescaped(name), unescaped(rest)) {
            _ if matches!(name, "/*" | "/**" | "<!--") && !separator.contains(['=', ':']) => {
                parsed.errors.push(error(&line, "only # and ! begin a comment; put # before each line of this one"));
            }
            (Ok(name), Ok(_)) if name.is_empty() => parsed.errors.push(error(&line, "the name is missing")),
            _ if !line.bytes().any(|byte| byte.is_ascii()) => parsed.errors.push(error(&line, GARBLED_ERROR)),
            (Ok(name), Ok(value)) => parsed.push(name, value, number),
            (Err((slice, reason)), _) | (_, Err((slice, reason))) => parsed.errors.push(error(slice, &reason)),
        }
    }
    if parsed.errors.is_empty()
        && (!dividers.is_empty() || selection.is_given())
        && let Some(pairs) = profiles::select(&documents(&parsed.pairs, &dividers), selection, &mut parsed)?
    {
        parsed.pairs = pairs;
    }
    profiles::warn_of_condition(selection, &mut parsed);
    let is_quoted = |value: &[u8]| matches!(value, [b'"', .., b'"'] | [b'\'', .., b'\'']);
    let quoted: Vec<usize> = parsed.pairs.iter().filter(|pair| is_quoted(&pair.value)).map(|pair| pair.line).collect();
    parsed.warn_at(&quoted, "the quotes are part of the value, as they are in Java");
    warnings.report(&mut parsed);
    Ok(parsed)
}

/// The warning for a line that Java would read as a property, although it is not meant as one.
fn skip_warning(line: &str) -> Option<&'static str> {
    // `;name=value` stays a property, because an export writes such a key in that way.
    if is_foreign_comment(line) && !split_property(line).1.contains(['=', ':']) {
        Some("skipped as a comment, although only # and ! begin one in Java; put a backslash first to import the line")
    } else if line.starts_with('[') && line.trim_end().ends_with(']') && !line.contains(['=', ':']) {
        Some("skipped, because properties have no sections; the names below it get no prefix")
    } else {
        None
    }
}

/// Splits a logical line into the name, the text between name and value, and the value.
fn split_property(line: &str) -> (&str, &str, &str) {
    let mut is_escaped = false;
    let end = line.find(|character: char| {
        let ends = !is_escaped && (SPACES.contains(&character) || character == '=' || character == ':');
        is_escaped = !is_escaped && character == '\\';
        ends
    });
    let whole = &line[..end.unwrap_or(line.len())];
    let name = Some(whole.trim_end_matches(is_invisible)).filter(|name| !name.ends_with('\\')).unwrap_or(whole);
    let value = match trim_indentation(&line[name.len()..]).strip_prefix(['=', ':']) {
        // Special spaces on both sides of the separator are padding.
        Some(value) if name != whole => trim_indentation(value),
        Some(value) => trim_start(value),
        None => trim_start(&line[whole.len()..]),
    };
    (name, &line[name.len()..offset(line, value)], value)
}

/// A line of hyphens, which may separate Spring's documents.
struct Divider {
    /// The number of pairs above it.
    pairs: usize,
    /// Whether it is Spring's separator: `#---` or `!---`, and not below a comment. Any other is decoration, unless a
    /// profile is named below it.
    is_exact: bool,
}

fn is_divider(line: &str) -> bool {
    let hyphens = line.trim_start_matches(['#', '!']).trim();
    hyphens.len() >= 3 && hyphens.bytes().all(|byte| byte == b'-')
}

fn documents(pairs: &[Pair], dividers: &[Divider]) -> Vec<Document> {
    let mut bounds = vec![0];
    for (index, divider) in dividers.iter().enumerate() {
        let below = &pairs[divider.pairs..dividers.get(index + 1).map_or(pairs.len(), |next| next.pairs)];
        if divider.is_exact || below.iter().any(profiles::is_condition) {
            bounds.push(divider.pairs);
        }
    }
    bounds.push(pairs.len());
    bounds.dedup();
    let parts = bounds.windows(2).map(|bounds| &pairs[bounds[0]..bounds[1]]);
    parts.map(|pairs| Document::new(pairs[0].line, pairs.iter().cloned(), &BTreeSet::new())).collect()
}

/// An error holds the rest of the text, starting at the invalid escape.
fn unescaped(text: &str) -> Result<String, (&str, String)> {
    let mut units: Vec<u16> = Vec::new();
    let mut read = String::new();
    let mut characters = text.chars();
    let mut rest = text;
    // A character outside the Basic Multilingual Plane is two consecutive escapes.
    let flush = |units: &mut Vec<u16>, read: &mut String| {
        let text = String::from_utf16(units).map_err(|_| "a \\u escape is an unpaired surrogate".to_owned())?;
        read.push_str(&text);
        units.clear();
        Ok::<_, String>(())
    };
    while let Some(character) = characters.next() {
        let escaped = if character == '\\' { characters.next() } else { None };
        if escaped == Some('u') {
            let digits: String = characters.by_ref().take(4).collect();
            let unit = u16::from_str_radix(&digits, 16).ok().filter(|_| digits.len() == 4 && !digits.starts_with('+'));
            units.push(unit.ok_or_else(|| {
                (rest, format!("\\u{} is not a valid escape; expected four hexadecimal digits", excerpt(&digits)))
            })?);
            continue;
        }
        flush(&mut units, &mut read).map_err(|reason| (rest, reason))?;
        rest = characters.as_str();
        read.push(match escaped {
            Some('n') => '\n',
            Some('r') => '\r',
            Some('t') => '\t',
            Some('f') => '\u{c}',
            Some(other) => other,
            None => character,
        });
    }
    flush(&mut units, &mut read).map_err(|reason| (rest, reason))?;
    Ok(read)
}

/// Escapes a name or a value.
pub(super) fn escape(text: &str, is_name: bool) -> String {
    let mut written = String::new();
    for (at, character) in text.chars().enumerate() {
        match character {
            '\n' => written.push_str("\\n"),
            '\r' => written.push_str("\\r"),
            '\t' => written.push_str("\\t"),
            '\\' => written.push_str("\\\\"),
            ' ' if is_name || at == 0 => written.push_str("\\ "),
            '=' | ':' | '#' | '!' if is_name => written.extend(['\\', character]),
            // Before version 9, Java does not read UTF-8.
            character if !(' '..='~').contains(&character) => {
                let mut units = [0; 2];
                for unit in character.encode_utf16(&mut units) {
                    written.push_str(&format!("\\u{unit:04x}"));
                }
            }
            other => written.push(other),
        }
    }
    written
}
