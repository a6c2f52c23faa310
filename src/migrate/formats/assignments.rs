//! Parsing and quoting for `.env` and `.properties` files.
//!
//! Quotes, escapes, comments and continuation lines follow the rules of shells and of Java. Variables are not expanded.

use super::{ItemError, Pair, offset};

/// In which column of a line a slice of it begins.
fn column(line: &str, slice: &str) -> usize {
    line[..offset(line, slice)].chars().count() + 1
}

/// Whether a text can be a variable.
pub(super) fn is_variable(name: &str) -> bool {
    !name.is_empty()
        && !name.starts_with(|first: char| first.is_ascii_digit())
        && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_')
}

/// Reads `NAME=value` lines.
pub(super) fn read_env(text: &str) -> (Vec<Pair>, Vec<ItemError>) {
    let (mut pairs, mut faults) = (Vec::new(), Vec::new());
    let mut lines = text.lines().zip(1..);
    while let Some((whole, number)) = lines.next() {
        let line = whole.trim_start();
        let line = line.strip_prefix("export ").map_or(line, str::trim_start);
        if line.is_empty() || line.starts_with('#') {
            continue;
        }
        let Some((name, value)) = line.split_once('=') else {
            let behind_name = line.trim_start_matches(|character: char| !character.is_whitespace());
            faults.push(ItemError::at(number, column(whole, behind_name), "missing '='; expected NAME=value"));
            continue;
        };
        let (begin, mut last) = (column(whole, value.trim_start()), (whole, number));
        let (name, mut value) = (name.trim(), value.to_owned());
        if name.is_empty() || name.contains(char::is_whitespace) {
            faults.push(ItemError::at(number, column(whole, line), format!("'{name}' is not a valid name")));
            continue;
        }
        let read = loop {
            match unquoted(&value) {
                Unquoted::Whole(read) => break Ok(read),
                Unquoted::Open => match lines.next() {
                    // A value in quotes goes on.
                    Some(more) => (value, last) = (format!("{value}\n{}", more.0), more),
                    None => break Err(ItemError::at(number, begin, "the quoted value has no closing quote")),
                },
                Unquoted::GoesOn(rest) => {
                    let why = format!(
                        "unexpected {rest} after the closing quote; put the whole value in one pair of quotes, and write \
                         \\\" for a quote inside it"
                    );
                    break Err(ItemError::at(
                        last.1,
                        last.0.trim_end().chars().count() - rest.chars().count() + 1,
                        why,
                    ));
                }
            }
        };
        match read {
            Ok(read) => pairs.push(Pair { key: name.to_owned().into(), value: read.into(), line: number }),
            Err(fault) => faults.push(fault),
        }
    }
    (pairs, faults)
}

enum Unquoted {
    Whole(String),
    /// Its quotes have not ended yet.
    Open,
    /// They have, and something stands behind them that is no comment.
    GoesOn(String),
}

/// A value without its quotes and without a comment behind it.
fn unquoted(value: &str) -> Unquoted {
    let mut characters = value.trim_start().chars();
    let Some(quote @ ('"' | '\'')) = characters.next() else {
        // A comment begins behind a space.
        let end = [" #", "\t#"].iter().filter_map(|begin| value.find(begin)).min().unwrap_or(value.len());
        return Unquoted::Whole(value[..end].trim().to_owned());
    };
    let mut read = String::new();
    while let Some(character) = characters.next() {
        match character {
            character if character == quote => {
                let rest = characters.as_str().trim();
                let ends = rest.is_empty() || rest.starts_with('#');
                return if ends { Unquoted::Whole(read) } else { Unquoted::GoesOn(rest.to_owned()) };
            }
            '\\' if quote == '"' => match characters.next() {
                Some('n') => read.push('\n'),
                Some('r') => read.push('\r'),
                Some('t') => read.push('\t'),
                Some(other @ ('"' | '\\' | '$' | '`')) => read.push(other),
                Some(other) => read.extend(['\\', other]),
                None => return Unquoted::Open,
            },
            other => read.push(other),
        }
    }
    Unquoted::Open
}

/// A value as a shell reads it back.
pub(super) fn quoted_for_env(value: &str) -> String {
    let is_plain = |character: char| character.is_ascii_alphanumeric() || "_-./:@%+,".contains(character);
    if value.chars().all(is_plain) {
        return value.to_owned();
    }
    let escaped: String = value
        .chars()
        .flat_map(|character| match character {
            '\r' => vec!['\\', 'r'],
            '"' | '\\' | '$' | '`' => vec!['\\', character],
            other => vec![other],
        })
        .collect();
    format!("\"{escaped}\"")
}

/// Reads `name=value` lines, as `java.util.Properties` does.
pub(super) fn read_properties(text: &str) -> (Vec<Pair>, Vec<ItemError>) {
    let (mut pairs, mut faults) = (Vec::new(), Vec::new());
    let mut lines = text.lines().zip(1..);
    while let Some((line, number)) = lines.next() {
        // Of each line that is joined: at which byte it begins, its number, and its first column.
        let mut pieces = vec![(0, number, column(line, line.trim_start()))];
        let mut line = line.trim_start().to_owned();
        if line.is_empty() || line.starts_with(['#', '!']) {
            continue;
        }
        // An odd number of backslashes at its end: it goes on.
        while (line.len() - line.trim_end_matches('\\').len()) % 2 == 1 {
            line.pop();
            let Some((more, number)) = lines.next() else { break };
            pieces.push((line.len(), number, column(more, more.trim_start())));
            line.push_str(more.trim_start());
        }
        let mut is_escaped = false;
        let end = line.find(|character: char| {
            let ends = !is_escaped && (character.is_whitespace() || character == '=' || character == ':');
            is_escaped = !is_escaped && character == '\\';
            ends
        });
        let (name, rest) = line.split_at(end.unwrap_or(line.len()));
        let rest = rest.trim_start();
        let rest = rest.strip_prefix(['=', ':']).unwrap_or(rest).trim_start();
        let fault = |slice: &str, why: &str| {
            let at = offset(&line, slice);
            let (begin, number, first) = pieces[pieces.partition_point(|piece| piece.0 <= at) - 1];
            ItemError::at(number, first + line[begin..at].chars().count(), why)
        };
        match (unescaped(name), unescaped(rest)) {
            (Ok(name), Ok(_)) if name.is_empty() => faults.push(fault(&line, "the name is missing")),
            (Ok(name), Ok(value)) => pairs.push(Pair { key: name.into(), value: value.into(), line: number }),
            (Err((slice, why)), _) | (_, Err((slice, why))) => faults.push(fault(slice, &why)),
        }
    }
    (pairs, faults)
}

/// An error has the text from the escapes on that are wrong.
fn unescaped(text: &str) -> Result<String, (&str, String)> {
    let mut units: Vec<u16> = Vec::new();
    let mut read = String::new();
    let (mut characters, mut rest) = (text.chars(), text);
    // Characters beyond the first plane are two escapes, one behind the other.
    let settle = |units: &mut Vec<u16>, read: &mut String| {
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
                (rest, format!("\\u{digits} is not a valid escape; expected four hexadecimal digits"))
            })?);
            continue;
        }
        settle(&mut units, &mut read).map_err(|why| (rest, why))?;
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
    settle(&mut units, &mut read).map_err(|why| (rest, why))?;
    Ok(read)
}

/// A name or a value as Java reads it back.
pub(super) fn escaped_for_properties(text: &str, is_name: bool) -> String {
    let mut written = String::new();
    for (at, character) in text.chars().enumerate() {
        match character {
            '\n' => written.push_str("\\n"),
            '\r' => written.push_str("\\r"),
            '\t' => written.push_str("\\t"),
            '\\' => written.push_str("\\\\"),
            ' ' if is_name || at == 0 => written.push_str("\\ "),
            '=' | ':' | '#' | '!' if is_name => written.extend(['\\', character]),
            // As Java writes them itself: before version 9 it reads nothing else as it is.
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
