//! The setup secret, which protects admin requests until authentication is enabled.
//!
//! Only its digest is kept, and it is compared in constant time. It grants nothing once authentication is enabled.

use std::path::Path;

use sha2::{Digest, Sha256};
use subtle::ConstantTimeEq;

use crate::codec::secret;
use crate::types::InvalidValue;

/// The allowed length of the secret: too long to guess, and short enough for a header.
const CHARS: std::ops::RangeInclusive<usize> = 32..=256;

/// The digests of the secret without and with its quotes. Clients of earlier versions send the quotes.
#[derive(Debug, Clone)]
pub struct SetupSecret([[u8; 32]; 2]);

impl SetupSecret {
    /// Reads the secret from a file.
    ///
    /// # Errors
    /// [`InvalidValue`] if the file is unreadable or malformed. The error never quotes the file's content.
    pub fn read(path: &Path) -> Result<Self, InvalidValue> {
        let wrong = |why: String| InvalidValue::new(format!("--setup-secret-file {}: {why}", path.display()));
        let secret = secret::read_with_quotes(path).map_err(|error| wrong(error.to_string()))?;
        let unquoted = secret::unquote(&secret);
        let is_valid = |text: &str| CHARS.contains(&text.len()) && text.bytes().all(|byte| byte.is_ascii_graphic());
        if !is_valid(unquoted) && !is_valid(&secret) {
            let (least, most) = CHARS.into_inner();
            let cause = if unquoted.is_empty() { "the file is empty; " } else { "" };
            return Err(wrong(format!(
                "{cause}it must be one word of {least} to {most} characters, as from 'openssl rand -hex 32'"
            )));
        }
        Ok(Self([Sha256::digest(unquoted).into(), Sha256::digest(&secret).into()]))
    }

    /// The key with which a joining node proves that it has the secret.
    pub(crate) const fn digest(&self) -> [u8; 32] {
        self.0[0]
    }

    pub(super) fn matches(&self, token: &str) -> bool {
        let digest = Sha256::digest(token);
        bool::from(digest.as_slice().ct_eq(&self.0[0]) | digest.as_slice().ct_eq(&self.0[1]))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_quoted_secret_matches_with_and_without_its_quotes() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let word = "a".repeat(32);
        std::fs::write(&file, format!("\"{word}\"\n")).unwrap();
        let secret = SetupSecret::read(file.path()).unwrap();
        assert!(secret.matches(&word) && secret.matches(&format!("\"{word}\"")));
        assert!(!secret.matches(&word[1..]) && !secret.matches(""));
    }
}
