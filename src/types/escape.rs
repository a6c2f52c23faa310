//! Escapes control characters, so that text from a client or another cluster cannot control a terminal.
//!
//! Escaping twice changes nothing more. JSON keeps its meaning: the only control characters that a JSON string may
//! contain are U+007F to U+009F, and those are escaped as in JSON.

use std::borrow::Cow;
use std::path::Path;

/// Escapes all control characters except line feeds and tabs.
pub(crate) fn lines(text: &str) -> Cow<'_, str> {
    escape(text, |character| character.is_control() && !matches!(character, '\n' | '\t'))
}

/// Escapes all control characters, so that the text stays in its line and column.
pub(crate) fn inline(text: &str) -> Cow<'_, str> {
    escape(text, char::is_control)
}

fn escape(text: &str, needs_escape: impl Fn(char) -> bool) -> Cow<'_, str> {
    if !text.contains(&needs_escape) {
        return Cow::Borrowed(text);
    }
    let mut escaped = String::with_capacity(text.len());
    for character in text.chars() {
        match character {
            _ if !needs_escape(character) => escaped.push(character),
            '\0'..='\u{1f}' => escaped.extend(character.escape_default()),
            _ => escaped.push_str(&format!("\\u{:04x}", u32::from(character))),
        }
    }
    Cow::Owned(escaped)
}

/// Bytes as text, with control characters, backslashes and invalid UTF-8 escaped as in Rust.
pub(crate) fn readable(bytes: &[u8]) -> String {
    let mut text = String::with_capacity(bytes.len());
    for chunk in bytes.utf8_chunks() {
        for character in chunk.valid().chars() {
            match character {
                '\\' => text.push_str("\\\\"),
                control if control.is_control() => text.extend(control.escape_default()),
                plain => text.push(plain),
            }
        }
        text.extend(chunk.invalid().iter().map(|byte| format!("\\x{byte:02x}")));
    }
    text
}

/// A path as one word for a shell.
pub(crate) fn quoted(path: &Path) -> String {
    let text = path.display().to_string();
    let is_plain = text.chars().all(|character| character.is_alphanumeric() || "/:._-".contains(character));
    if is_plain { text } else { format!("'{}'", text.replace('\'', r"'\''")) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_control_characters_are_escaped() {
        let text = "grüße\\\u{1b}[2J\r\u{9b}\t\n";
        assert_eq!(lines(text), "grüße\\\\u{1b}[2J\\r\\u009b\t\n");
        assert_eq!(inline(text), "grüße\\\\u{1b}[2J\\r\\u009b\\t\\n");
    }

    #[test]
    fn escaped_json_has_the_same_value() {
        let value: String = ('\0'..='\u{ff}').flat_map(|character| ['\\', character]).collect();
        let json = serde_json::to_string(&value).unwrap();
        assert!(!lines(&json).contains(char::is_control));
        assert_eq!(serde_json::from_str::<String>(&lines(&json)).unwrap(), value);
    }
}
