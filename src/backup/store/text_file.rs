//! Reads small hand-edited files: credentials and private keys.
//!
//! Tolerates what editors, shells and Windows add: a byte order mark, any kind of quotation marks, a comment
//! after a value, and a trailing `;`. Anything else is an error and never becomes part of a value.

use std::io::{self, Read};
use std::path::Path;

use crate::codec::{invisible, text};

/// Any quotation mark of a group closes any other of the same group, because word processors mix them.
const DOUBLE_QUOTES: [char; 7] = ['"', '“', '”', '„', '‟', '«', '»'];
const SINGLE_QUOTES: [char; 5] = ['\'', '‘', '’', '‚', '‛'];

/// Reads a text file of at most `bytes_max` bytes.
///
/// # Errors
/// It can't be read, is larger, or is not text.
pub(in crate::backup) fn read(path: &Path, bytes_max: u64) -> io::Result<String> {
    read_from(std::fs::File::open(path)?, bytes_max)
}

/// Like [`read`], for a stream.
pub(in crate::backup) fn read_from(source: impl Read, bytes_max: u64) -> io::Result<String> {
    let mut bytes = Vec::new();
    source.take(bytes_max + 1).read_to_end(&mut bytes)?;
    if bytes.len() as u64 > bytes_max {
        return Err(io::Error::other(format!("it has more than {bytes_max} bytes, so it is probably the wrong file")));
    }
    Ok(text::read(&bytes).map_err(io::Error::other)?.replace("\r\n", "\n").replace('\r', "\n"))
}

/// Whether a line is blank or a comment.
pub(in crate::backup) fn is_comment(line: &str) -> bool {
    let line = line.trim_matches(is_blank);
    line.is_empty() || line.starts_with(['#', ';']) || line.starts_with("//")
}

/// Strips quotation marks, blanks, a comment and a trailing `;` from a value.
///
/// # Errors
/// Why the value is invalid. The message does not contain it.
pub(in crate::backup) fn value(text: &str) -> Result<&str, &'static str> {
    let text = text.trim_matches(is_blank);
    match [&DOUBLE_QUOTES[..], &SINGLE_QUOTES[..]].into_iter().find(|quotes| text.starts_with(*quotes)) {
        Some(quotes) => quoted(text, quotes).ok_or("its quotation mark is not closed, or text follows the closing one"),
        None => Ok(unquoted(text)),
    }
}

fn quoted<'a>(text: &'a str, quotes: &[char]) -> Option<&'a str> {
    let begin = text.chars().next().map_or(0, char::len_utf8);
    let closings = text[begin..].match_indices(quotes);
    closings
        .map(|(at, mark)| (at, &text[begin + at + mark.len()..]))
        .find_map(|(at, rest)| is_comment(rest).then(|| &text[begin..begin + at]))
}

fn unquoted(text: &str) -> &str {
    let mut marks = text.match_indices(['#', ';']).map(|(at, _)| at);
    let comment = marks.find(|at| text[..*at].ends_with(is_blank) || *at == 0);
    let value = text[..comment.unwrap_or(text.len())].trim_matches(is_blank);
    value.trim_end_matches(';').trim_matches(is_blank)
}

/// Whitespace and invisible characters.
pub(super) fn is_blank(character: char) -> bool {
    invisible::is_blank(character) || matches!(character, '\u{200C}' | '\u{200D}')
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quotes_blanks_and_comments_are_stripped_from_a_value() {
        for text in [
            "a/b+c==",
            " a/b+c==\t",
            "a/b+c==;",
            "a/b+c== ;",
            "a/b+c== # of the store",
            "a/b+c==\u{A0}; of the \"store\"",
            "\"a/b+c==\"",
            "'a/b+c==';",
            "“a/b+c==”",
            "„a/b+c==“ # \"the\" key",
            "‘a/b+c==’\u{200B}",
            "”a/b+c==\" ; x",
        ] {
            assert_eq!(value(text), Ok("a/b+c=="), "{text}");
        }
        for (text, expected) in [
            ("", ""),
            ("# nothing", ""),
            ("a#b;c", "a#b;c"),
            ("\"a # b;\"", "a # b;"),
            ("\"it's\"", "it's"),
            (r#""{"a": "b"}""#, r#"{"a": "b"}"#),
            (r#"{"a": "b"}"#, r#"{"a": "b"}"#),
        ] {
            assert_eq!(value(text), Ok(expected), "{text}");
        }
        for text in ["\"a", "'", "\"a\" b", "“a'"] {
            value(text).expect_err(text);
        }
    }

    #[test]
    fn common_encodings_and_line_endings_are_accepted() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("file");
        let utf16 =
            |mark: &str, of: fn(u16) -> [u8; 2]| format!("{mark}one\r\ntwo\r\n").encode_utf16().flat_map(of).collect();
        let files: [Vec<u8>; 5] = [
            b"one\ntwo\n".to_vec(),
            b"one\rtwo\r".to_vec(),
            "\u{FEFF}one\r\ntwo\r\n".into(),
            utf16("\u{FEFF}", u16::to_le_bytes),
            utf16("\u{FEFF}", u16::to_be_bytes),
        ];
        for bytes in files {
            std::fs::write(&path, &bytes).unwrap();
            assert_eq!(read(&path, 100).unwrap(), "one\ntwo\n", "{bytes:?}");
            assert!(read(&path, 3).unwrap_err().to_string().contains("more than 3 bytes"));
        }
        for (bytes, line) in [(utf16("", u16::to_le_bytes), "line 1 "), (b"one\n# \xFC\n".to_vec(), "line 2 ")] {
            std::fs::write(&path, &bytes).unwrap();
            let error = read(&path, 100).unwrap_err().to_string();
            assert!(error.starts_with(line) && error.contains("save it as UTF-8"), "{error}");
        }
    }
}
