//! Turns the bytes of a file or a request into text: UTF-8, or the encoding of a byte order mark or of the caller.
//!
//! No encoding is guessed, because a wrong guess changes the text without an error.

use std::borrow::Cow;

use encoding_rs::{Encoding, UTF_8};

/// Why bytes are not text. The message is meant to follow a file name, and never quotes the content.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("line {line} {problem}; save it as UTF-8")]
pub struct TextError {
    line: usize,
    problem: String,
}

impl TextError {
    /// The error for a problem just after the text `before`.
    fn after(before: &str, problem: String) -> Self {
        Self { line: 1 + before.matches('\n').count().max(before.matches('\r').count()), problem }
    }
}

/// Reads UTF-8, or UTF-16 that has a byte order mark. The mark is removed.
///
/// # Errors
/// [`TextError`] for invalid bytes, or for a NUL.
pub fn read(bytes: &[u8]) -> Result<Cow<'_, str>, TextError> {
    read_as(bytes, UTF_8)
}

/// Like [`read`], with the encoding of bytes that have no mark.
pub(crate) fn read_as<'a>(bytes: &'a [u8], encoding: &'static Encoding) -> Result<Cow<'a, str>, TextError> {
    let text = decode(bytes, encoding)?;
    // UTF-16 and UTF-32 often are valid UTF-8, with NULs between the letters.
    match text.find('\0') {
        Some(at) => Err(TextError::after(&text[..at], "has a NUL character, as in UTF-16 or UTF-32".to_owned())),
        None => Ok(text),
    }
}

/// Like [`read_as`], for a caller that handles NULs.
pub(crate) fn decode<'a>(bytes: &'a [u8], encoding: &'static Encoding) -> Result<Cow<'a, str>, TextError> {
    let (text, encoding, has_errors) = encoding.decode(bytes);
    if !has_errors {
        return Ok(text);
    }
    // This call stops at the first error. It needs space for one more character.
    let mut valid = String::with_capacity(text.len() + 4);
    let _ = encoding.new_decoder().decode_to_string_without_replacement(bytes, &mut valid, true);
    Err(TextError::after(&valid, format!("has a character that is not in {}", encoding.name())))
}

#[cfg(test)]
mod tests {
    use super::*;

    const TEXT: &str = "{\"a\": \"grüße 🙂\"}\n";

    fn utf16(text: &str, unit: fn(u16) -> [u8; 2]) -> Vec<u8> {
        text.encode_utf16().flat_map(unit).collect()
    }

    #[test]
    fn utf8_and_text_with_a_byte_order_mark_are_read() {
        let marked = format!("\u{feff}{TEXT}");
        for form in [TEXT.into(), utf16(&marked, u16::to_le_bytes), utf16(&marked, u16::to_be_bytes), marked.into()] {
            assert_eq!(read(&form).as_deref(), Ok(TEXT), "{form:?}");
        }
        assert_eq!(read(b"").as_deref(), Ok(""));
    }

    #[test]
    fn any_other_text_is_rejected_with_its_line() {
        let utf32 = |text: &str| text.chars().flat_map(|one| u32::from(one).to_le_bytes()).collect::<Vec<u8>>();
        let cases: [(Vec<u8>, &str); 11] = [
            (b"one\ntwo \xFC\n".to_vec(), "line 2 has a character that is not in UTF-8"),
            (b"one\r\ntwo\r\n\xFC".to_vec(), "line 3 has a character"),
            (b"one\rtwo \xFC".to_vec(), "line 2 has a character"),
            (b"\xEF\xBB\xBF\xEF\xBF\xBD\n\xFC".to_vec(), "line 2 has a character"),
            (b"\xFF\xFEa".to_vec(), "line 1 has a character that is not in UTF-16LE"),
            (b"\xFF\xFEa\0\n\0\x00\xD8".to_vec(), "line 2 has a character that is not in UTF-16LE"),
            (utf16("a=1\n", u16::to_le_bytes), "line 1 has a NUL"),
            (utf16("a=1\n", u16::to_be_bytes), "line 1 has a NUL"),
            ([b"a=1\n".to_vec(), utf16("b=2\n", u16::to_le_bytes)].concat(), "line 2 has a NUL"),
            (utf32("a=1\n"), "line 1 has a NUL"),
            (utf32("\u{feff}a=1\n"), "line 1 has a NUL"),
        ];
        for (bytes, expected) in cases {
            let error = read(&bytes).unwrap_err().to_string();
            assert!(error.starts_with(expected) && error.ends_with("save it as UTF-8"), "{bytes:?}: {error}");
        }
    }
}
