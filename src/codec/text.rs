//! Decodes text as editors and shells save it: UTF-8 with or without a byte order mark, or UTF-16 as on Windows.
//!
//! A byte order mark is trusted. Other input is rejected with a description, never misread. Legacy code pages are not
//! supported, because they cannot be detected.

use std::borrow::Cow;

/// The byte order mark of UTF-8.
const UTF8_MARK: &[u8] = b"\xEF\xBB\xBF";

/// Why bytes are not valid text. The message is meant to follow a file name.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum TextError {
    /// The text starts as UTF-16, but is not valid UTF-16.
    #[error("the text starts as UTF-16 but is not valid UTF-16; save it as UTF-8")]
    Utf16Broken,
    /// The text has an invalid UTF-8 sequence.
    #[error("line {line} has a character that is not in UTF-8; save it as UTF-8")]
    NotUtf8 {
        /// The line, from 1.
        line: usize,
    },
}

/// The input in its detected encoding, without a byte order mark.
enum Encoding<'a> {
    Utf8(&'a [u8]),
    Utf16(Vec<u16>, bool),
}

impl<'a> Encoding<'a> {
    /// Detects the encoding by its byte order mark. Without one, a zero byte in the first character means UTF-16,
    /// because all supported files start with an ASCII character.
    fn of(bytes: &'a [u8]) -> Self {
        let utf16 = |bytes: &[u8], unit: fn([u8; 2]) -> u16| {
            let (pairs, rest) = bytes.as_chunks::<2>();
            Self::Utf16(pairs.iter().map(|pair| unit(*pair)).collect(), rest.is_empty())
        };
        match bytes {
            [0xFF, 0xFE, rest @ ..] => utf16(rest, u16::from_le_bytes),
            [0xFE, 0xFF, rest @ ..] => utf16(rest, u16::from_be_bytes),
            [1..=u8::MAX, 0, ..] => utf16(bytes, u16::from_le_bytes),
            [0, 1..=u8::MAX, ..] => utf16(bytes, u16::from_be_bytes),
            _ => Self::Utf8(bytes.strip_prefix(UTF8_MARK).unwrap_or(bytes)),
        }
    }
}

/// The text, without a byte order mark.
///
/// # Errors
/// [`TextError`] if the bytes are neither valid UTF-8 nor valid UTF-16.
pub fn read(bytes: &[u8]) -> Result<Cow<'_, str>, TextError> {
    match Encoding::of(bytes) {
        Encoding::Utf8(text) => str::from_utf8(text).map(Cow::Borrowed).map_err(|error| {
            let line = 1 + text[..error.valid_up_to()].iter().filter(|byte| **byte == b'\n').count();
            TextError::NotUtf8 { line }
        }),
        Encoding::Utf16(units, is_whole) => {
            let text = String::from_utf16(&units).ok().filter(|_| is_whole);
            text.map(Cow::Owned).ok_or(TextError::Utf16Broken)
        }
    }
}

/// Decodes the text, and replaces invalid bytes with U+FFFD. For files whose comments may use another encoding.
#[must_use]
pub fn read_in_part(bytes: &[u8]) -> Cow<'_, str> {
    match Encoding::of(bytes) {
        Encoding::Utf8(text) => String::from_utf8_lossy(text),
        Encoding::Utf16(units, _) => Cow::Owned(String::from_utf16_lossy(&units)),
    }
}

#[doc(hidden)]
pub use crate::compat::names::codec_text::*;

#[cfg(test)]
mod tests {
    use super::*;

    const TEXT: &str = "{\"a\": \"grüße 🙂\"}\n";

    #[test]
    fn utf8_and_utf16_are_read_with_and_without_a_byte_order_mark() {
        let utf16 =
            |bytes: fn(u16) -> [u8; 2]| "\u{feff}".encode_utf16().chain(TEXT.encode_utf16()).flat_map(bytes).collect();
        let marked: [Vec<u8>; 3] = [format!("\u{feff}{TEXT}").into(), utf16(u16::to_le_bytes), utf16(u16::to_be_bytes)];
        let plain = [TEXT.into(), marked[1][2..].to_vec(), marked[2][2..].to_vec()];
        for form in marked.into_iter().chain(plain) {
            assert_eq!(read(&form).as_deref(), Ok(TEXT), "{form:?}");
            assert_eq!(read_in_part(&form), TEXT, "{form:?}");
        }
        assert_eq!(read(b"").as_deref(), Ok(""));
    }

    #[test]
    fn invalid_text_is_reported_with_its_encoding_and_line() {
        assert_eq!(read(b"\xFF\xFEa"), Err(TextError::Utf16Broken));
        assert_eq!(read(b"\xFF\xFE\x00\xD8"), Err(TextError::Utf16Broken));
        assert_eq!(read(b"one\ntwo \xFC\n"), Err(TextError::NotUtf8 { line: 2 }));
        assert_eq!(read_in_part(b"one\ntwo \xFC\n"), "one\ntwo \u{fffd}\n");
    }
}
