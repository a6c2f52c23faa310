//! Authenticated encryption of messages under one key.
//!
//! ```text
//! message: salt (16) | AES-256-GCM of the bytes | tag (16)
//! ```
//!
//! Each message uses its own key, derived from its random salt with HKDF-SHA-256. GCM allows only 2^32 random nonces
//! per key, which a busy node uses within days, and a counter would repeat after a disk is rolled back. A message
//! decrypts only with its key and in the location it was written for.

use rand::Rng as _;
use ring::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce};
use ring::hkdf::{HKDF_SHA256, Prk};

/// The length of a key, in bytes.
pub(super) const KEY_BYTES: usize = 32;

const SALT_BYTES: usize = 16;

/// What a message takes beside its bytes.
pub(super) const MESSAGE_OVERHEAD_BYTES: usize = SALT_BYTES + ring::aead::MAX_TAG_LEN;

/// Bytes that were changed, belong elsewhere, or were never encrypted with these keys.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("decryption failed: the data is corrupt or was encrypted for another location")]
pub struct NotAuthentic;

impl From<NotAuthentic> for std::io::Error {
    fn from(error: NotAuthentic) -> Self {
        Self::new(std::io::ErrorKind::InvalidData, error)
    }
}

/// A secret. It has no `Debug`, so that it gets into no log.
#[derive(Clone)]
pub(super) struct Key {
    pub(super) bytes: [u8; KEY_BYTES],
    prepared: Prk,
}

impl Key {
    pub(super) fn new(bytes: [u8; KEY_BYTES]) -> Self {
        Self { bytes, prepared: Prk::new_less_safe(HKDF_SHA256, &bytes) }
    }

    pub(super) fn random() -> Self {
        Self::new(rand::rng().random())
    }

    /// What names it without giving it away: the beginning of its SHA-256.
    pub(super) fn fingerprint(&self) -> [u8; 8] {
        let digest = ring::digest::digest(&ring::digest::SHA256, &self.bytes);
        std::array::from_fn(|at| digest.as_ref()[at])
    }

    /// Adds a message to `out`. `location` says where it stands, and is not stored.
    pub(super) fn encrypt(&self, location: &[u8], plain: &[u8], out: &mut Vec<u8>) {
        let salt: [u8; SALT_BYTES] = rand::rng().random();
        out.extend_from_slice(&salt);
        let begin = out.len();
        out.extend_from_slice(plain);
        let (key, nonce) = self.derived(&salt);
        let tag = key.seal_in_place_separate_tag(nonce, Aad::from(location), &mut out[begin..]);
        out.extend_from_slice(tag.expect("nothing here has the 64 GiB that GCM refuses").as_ref());
    }

    pub(super) fn decrypt(&self, location: &[u8], message: &[u8]) -> Result<Vec<u8>, NotAuthentic> {
        let (salt, rest) = message.split_first_chunk().ok_or(NotAuthentic)?;
        let ((key, nonce), mut plain) = (self.derived(salt), rest.to_vec());
        let len = key.open_in_place(nonce, Aad::from(location), &mut plain).map_err(|_| NotAuthentic)?.len();
        plain.truncate(len);
        Ok(plain)
    }

    fn derived(&self, salt: &[u8; SALT_BYTES]) -> (LessSafeKey, Nonce) {
        let info = [&salt[..]];
        let key = self.prepared.expand(&info, &AES_256_GCM).expect("HKDF gives far more than one key");
        (LessSafeKey::new(key.into()), Nonce::assume_unique_for_key([0; NONCE_LEN]))
    }
}
