//! Parsing and escaping for `.properties` files, by the rules of `java.util.Properties`.

use super::{Format, ItemError, Parsed, excerpt, offset};

/// The only characters that `java.util.Properties` treats as whitespace.
const SPACES: [char; 3] = [' ', '\t', '\u{c}'];

fn trim_start(text: &str) -> &str {
    text.trim_start_matches(SPACES)
}

/// The column, from 1, of the first character after the indentation.
fn first_column(line: &str) -> usize {
    line.len() - trim_start(line).len() + 1
}

/// Decodes ISO 8859-1, the format's own encoding. `None` if the bytes show that they are in another one.
pub(super) fn decode_latin1(bytes: &[u8]) -> Option<String> {
    // The bytes 0x80 to 0x9F are control characters in ISO 8859-1, but letters and signs in Windows code pages and in
    // UTF-8.
    let has_controls = |line: &[u8]| line.iter().any(|byte| (0x80..=0x9f).contains(byte));
    // Text in ISO 8859-1 is hardly ever valid UTF-8, so such a line means that the file mixes both.
    let is_utf8 = |line: &[u8]| !line.is_ascii() && str::from_utf8(line).is_ok();
    let is_comment = |line: &[u8]| matches!(line.trim_ascii_start(), [b'#' | b'!', ..]);
    let mut lines = bytes.split(|byte| b"\n\r".contains(byte));
    let has_foreign = lines.any(|line| !is_comment(line) && (has_controls(line) || is_utf8(line)));
    (!has_foreign && !bytes.starts_with("\u{feff}".as_bytes())).then(|| bytes.iter().copied().map(char::from).collect())
}

/// Reads text whose lines end with LF.
pub(super) fn read(text: &str) -> Parsed {
    let mut parsed = Parsed::new(Format::Properties.title());
    let mut lines = text.lines().zip(1..);
    while let Some((line, number)) = lines.next() {
        // For each joined line: its byte offset, its number and its first column.
        let mut pieces = vec![(0, number, first_column(line))];
        let mut line = trim_start(line).to_owned();
        if line.is_empty() || line.starts_with(['#', '!']) {
            continue;
        }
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
        let mut is_escaped = false;
        let end = line.find(|character: char| {
            let ends = !is_escaped && (SPACES.contains(&character) || character == '=' || character == ':');
            is_escaped = !is_escaped && character == '\\';
            ends
        });
        let (name, rest) = line.split_at(end.unwrap_or(line.len()));
        let rest = trim_start(rest);
        let rest = trim_start(rest.strip_prefix(['=', ':']).unwrap_or(rest));
        let error = |slice: &str, reason: &str| {
            let at = offset(&line, slice);
            let (begin, number, first) = pieces[pieces.partition_point(|piece| piece.0 <= at) - 1];
            ItemError::at(number, first + line[begin..at].chars().count(), reason)
        };
        match (unescaped(name), unescaped(rest)) {
            (Ok(name), Ok(_)) if name.is_empty() => parsed.errors.push(error(&line, "the name is missing")),
            (Ok(name), Ok(value)) => parsed.push(name, value, number),
            (Err((slice, reason)), _) | (_, Err((slice, reason))) => parsed.errors.push(error(slice, &reason)),
        }
    }
    let is_quoted = |value: &[u8]| matches!(value, [b'"', .., b'"'] | [b'\'', .., b'\'']);
    let quoted: Vec<usize> = parsed.pairs.iter().filter(|pair| is_quoted(&pair.value)).map(|pair| pair.line).collect();
    parsed.warn_at(&quoted, "the quotes are part of the value, as they are in Java");
    parsed
}

/// An error holds the rest of the text, starting at the invalid escape.
fn unescaped(text: &str) -> Result<String, (&str, String)> {
    let mut units: Vec<u16> = Vec::new();
    let mut read = String::new();
    let (mut characters, mut rest) = (text.chars(), text);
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
