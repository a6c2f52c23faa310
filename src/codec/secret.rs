//! Reads a file that holds one secret: a token, a password or a signing secret.
//!
//! A byte order mark, surrounding whitespace and one pair of quotes are not part of the secret, as in environment
//! variables. A user's password may have quotes and spaces. An error never quotes the content.

use std::fs::File;
use std::io::{self, Read as _};
use std::path::Path;

use super::invisible::is_blank;
use super::text::{self, TextError};

/// The largest file that is read, in bytes.
const FILE_BYTES_MAX: u64 = 1024 * 1024;

/// Why a secret can't be read. The message is meant to follow a file name.
#[derive(Debug, thiserror::Error)]
pub(crate) enum SecretError {
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error(transparent)]
    Text(#[from] TextError),
    #[error("it has more than {FILE_BYTES_MAX} bytes; it must hold only the secret")]
    TooLarge,
}

/// The secret in a file. It may be empty, because a server without authentication needs none.
pub(crate) fn read(path: &Path) -> Result<String, SecretError> {
    Ok(unquote(&read_with_quotes(path)?).to_owned())
}

/// The secret with its quotes, if it has any. They may be part of a password.
pub(crate) fn read_with_quotes(path: &Path) -> Result<String, SecretError> {
    Ok(read_text(path)?.trim().to_owned())
}

/// A user's password: the first line, unchanged. That is how a password is set from standard input.
pub(crate) fn read_password(path: &Path) -> Result<String, SecretError> {
    Ok(read_text(path)?.lines().next().unwrap_or_default().trim_end_matches('\r').to_owned())
}

fn read_text(path: &Path) -> Result<String, SecretError> {
    let mut bytes = Vec::new();
    File::open(path)?.take(FILE_BYTES_MAX + 1).read_to_end(&mut bytes)?;
    if bytes.len() as u64 > FILE_BYTES_MAX {
        return Err(SecretError::TooLarge);
    }
    Ok(text::read(&bytes)?.into_owned())
}

/// A value without surrounding whitespace, zero-width characters and one pair of quotes.
#[must_use]
pub(crate) fn unquote(text: &str) -> &str {
    let text = text.trim_matches(is_blank);
    let quotes = [('"', '"'), ('\'', '\''), ('“', '”'), ('‘', '’')];
    let inner = quotes.into_iter().find_map(|(begin, end)| text.strip_prefix(begin)?.strip_suffix(end));
    inner.map_or(text, str::trim)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_secret_is_read_without_byte_order_mark_whitespace_or_quotes() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let utf16: Vec<u8> = "\u{feff}\"s3cret\" \r\n".encode_utf16().flat_map(u16::to_le_bytes).collect();
        let texts = ["s3cret", "s3cret\n", "\u{feff}s3cret\r\n", "\"s3cret\"\n", "\n 's3cret' \n", "“s3cret”"];
        for bytes in texts.map(|text| text.as_bytes().to_vec()).into_iter().chain([utf16]) {
            std::fs::write(&file, &bytes).unwrap();
            assert_eq!(read(file.path()).unwrap(), "s3cret", "{}", bytes.escape_ascii());
        }
        assert_eq!(read_with_quotes(file.path()).unwrap(), "\"s3cret\"");
        std::fs::write(&file, "\"it's").unwrap();
        assert_eq!(read(file.path()).unwrap(), "\"it's");
    }

    #[test]
    fn a_blank_file_holds_an_empty_secret() {
        let file = tempfile::NamedTempFile::new().unwrap();
        for bytes in [&b""[..], b"\n", b"\xEF\xBB\xBF\r\n", b"\xFF\xFE\r\0\n\0"] {
            std::fs::write(&file, bytes).unwrap();
            for reader in [read, read_with_quotes, read_password] {
                assert_eq!(reader(file.path()).unwrap(), "", "{bytes:?}");
            }
        }
        std::fs::write(&file, "\n\u{200b}s3cret\n").unwrap();
        assert_eq!(read_password(file.path()).unwrap(), "");
        assert_eq!(read(file.path()).unwrap(), "s3cret");
    }

    #[test]
    fn a_large_file_is_refused() {
        let file = tempfile::NamedTempFile::new().unwrap();
        file.as_file().set_len(FILE_BYTES_MAX + 1).unwrap();
        assert!(matches!(read(file.path()), Err(SecretError::TooLarge)));
    }
}
