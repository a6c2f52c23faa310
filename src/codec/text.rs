//! Decodes text as editors and shells save it: UTF-8 with or without a byte order mark, or UTF-16 as on Windows.
//!
//! A byte order mark is trusted. Other input is rejected with a description, never misread. Legacy code pages are not
//! supported, because they cannot be detected.
//!
//! The encoding may change between lines: `>>` in Windows PowerShell appends UTF-16 to any file, and other shells
//! append UTF-8.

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

#[derive(Clone, Copy, PartialEq, Eq)]
enum Encoding {
    Utf8,
    Utf16Le,
    Utf16Be,
}

impl Encoding {
    /// Detects the encoding by its byte order mark, and removes the mark. Without one, a zero byte in the first
    /// character means UTF-16, because all supported files start with an ASCII character.
    fn of(bytes: &[u8]) -> (Self, &[u8]) {
        match bytes {
            [0xFF, 0xFE, rest @ ..] => (Self::Utf16Le, rest),
            [0xFE, 0xFF, rest @ ..] => (Self::Utf16Be, rest),
            [1..=u8::MAX, 0, ..] => (Self::Utf16Le, bytes),
            [0, 1..=u8::MAX, ..] => (Self::Utf16Be, bytes),
            _ => (Self::Utf8, bytes.strip_prefix(UTF8_MARK).unwrap_or(bytes)),
        }
    }

    fn units(self, bytes: &[u8]) -> impl Iterator<Item = u16> {
        let unit = if self == Self::Utf16Be { u16::from_be_bytes } else { u16::from_le_bytes };
        bytes.as_chunks::<2>().0.iter().map(move |pair| unit(*pair))
    }

    /// The offset of the first line that is in another encoding.
    fn end(self, bytes: &[u8]) -> Option<usize> {
        if self != Self::Utf8 {
            let line_ends = self.units(bytes).zip(1..).filter(|(unit, _)| *unit == u16::from(b'\n'));
            return line_ends.map(|(_, count)| count * 2).find(|at| begins_with_utf8_line(&bytes[*at..]));
        }
        // Most input has no zero byte, and this search is much faster than the one for lines.
        if !bytes.contains(&0) {
            return None;
        }
        (1..bytes.len()).filter(|at| bytes[at - 1] == b'\n').find(|at| {
            matches!(
                bytes[*at..],
                [0xFF, 0xFE, ..] | [0xFE, 0xFF, ..] | [1..=255, 0, 1..=255, 0, ..] | [0, 1..=255, 0, 1..=255, ..]
            )
        })
    }
}

/// Whether a line that follows UTF-16 is in UTF-8. A few Chinese characters in UTF-16 can be valid UTF-8 too, so the
/// line must end with CRLF, or the text must have no zero byte up to its end.
fn begins_with_utf8_line(bytes: &[u8]) -> bool {
    let run = bytes.split(|byte| *byte == 0).next().unwrap_or_default();
    let text = run.utf8_chunks().next().map_or("", |chunk| chunk.valid());
    let is_text = |text: &str| !text.contains(|character: char| character.is_control() && !character.is_whitespace());
    let has_word = |text: &str| text.lines().any(|line| line.len() > 2);
    if text.len() == bytes.len() {
        return is_text(text) && has_word(text) && (text.ends_with('\n') || text.contains(['=', ':', ',', ';']));
    }
    text.rsplit_once("\r\n").is_some_and(|(lines, _)| is_text(lines) && has_word(lines))
}

/// The runs of lines that have one encoding, without byte order marks.
fn runs(mut bytes: &[u8]) -> impl Iterator<Item = (Encoding, &[u8])> {
    std::iter::from_fn(move || {
        let (encoding, rest) = Encoding::of(Some(bytes).filter(|bytes| !bytes.is_empty())?);
        let run;
        (run, bytes) = rest.split_at(encoding.end(rest).unwrap_or(rest.len()));
        Some((encoding, run))
    })
}

/// Whether some lines are in UTF-8 and others in UTF-16.
pub(crate) fn is_mixed(bytes: &[u8]) -> bool {
    runs(bytes).nth(1).is_some()
}

/// The text, without a byte order mark.
///
/// # Errors
/// [`TextError`] if a line is neither valid UTF-8 nor valid UTF-16.
pub fn read(bytes: &[u8]) -> Result<Cow<'_, str>, TextError> {
    let mut text = Cow::Borrowed("");
    for (encoding, run) in runs(bytes) {
        let decoded: Cow<'_, str> = if encoding == Encoding::Utf8 {
            str::from_utf8(run).map(Cow::Borrowed).map_err(|error| {
                let before = text.as_bytes().iter().chain(&run[..error.valid_up_to()]);
                TextError::NotUtf8 { line: 1 + before.filter(|byte| **byte == b'\n').count() }
            })?
        } else {
            let decoded: Result<String, _> = char::decode_utf16(encoding.units(run)).collect();
            decoded.ok().filter(|_| run.len().is_multiple_of(2)).ok_or(TextError::Utf16Broken)?.into()
        };
        text += decoded;
    }
    Ok(text)
}

/// Decodes the text, and replaces invalid bytes with U+FFFD. For files whose comments may use another encoding.
#[must_use]
pub fn read_in_part(bytes: &[u8]) -> Cow<'_, str> {
    runs(bytes).fold(Cow::Borrowed(""), |text, (encoding, run)| match encoding {
        Encoding::Utf8 => text + String::from_utf8_lossy(run),
        _ => text + Cow::from(String::from_utf16_lossy(&Vec::from_iter(encoding.units(run)))),
    })
}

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
    fn lines_that_were_appended_in_another_encoding_are_decoded() {
        for unit in [u16::to_le_bytes, u16::to_be_bytes] {
            let utf16 = |text: &str| text.encode_utf16().flat_map(unit).collect::<Vec<u8>>();
            let lines = ["a=1\r\n", "b=ü\r\n", "c=上\r\n"];
            for choice in 0..8 {
                let encode = |at: usize| if choice & (1 << at) == 0 { lines[at].into() } else { utf16(lines[at]) };
                let bytes = [0, 1, 2].map(encode).concat();
                assert_eq!(read(&bytes).unwrap(), lines.concat(), "{choice}");
                assert_eq!(read_in_part(&bytes), lines.concat(), "{choice}");
            }
            assert_eq!(read(&[b"a\n".to_vec(), utf16("\u{feff}名=1")].concat()).unwrap(), "a\n名=1");
            for text in ["a\n本上=1\n", "a\n上海", "a\n中国人", "a\nਸਰਲ"] {
                assert_eq!(read(&utf16(text)).unwrap(), text);
            }
        }
    }

    #[test]
    fn invalid_text_is_reported_with_its_encoding_and_line() {
        assert_eq!(read(b"\xFF\xFEa"), Err(TextError::Utf16Broken));
        assert_eq!(read(b"\xFF\xFE\x00\xD8"), Err(TextError::Utf16Broken));
        assert_eq!(read(b"one\ntwo \xFC\n"), Err(TextError::NotUtf8 { line: 2 }));
        assert_eq!(read_in_part(b"one\ntwo \xFC\n"), "one\ntwo \u{fffd}\n");
    }
}
