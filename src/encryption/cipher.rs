//! Authenticated encryption of messages under one key.
//!
//! ```text
//! message: salt (16) | AES-256-GCM of the bytes | tag (16)
//! ```
//!
//! Each message uses its own key, derived from its random salt with HKDF-SHA-256. GCM allows only 2^32 random nonces
//! per key, which a busy node uses within days, and a counter would repeat after a disk is rolled back. A message
//! decrypts only with its key and in the location it was written for.

use rand::RngExt as _;
use ring::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce};
use ring::hkdf::{HKDF_SHA256, Prk};

/// The length of a key, in bytes.
pub(super) const KEY_BYTES: usize = 32;

const SALT_BYTES: usize = 16;

/// The bytes that encryption adds to a message: salt and tag.
pub(super) const MESSAGE_OVERHEAD_BYTES: usize = SALT_BYTES + ring::aead::MAX_TAG_LEN;

/// Decryption failed: the data was modified, belongs to another location, or was not encrypted with these keys.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("decryption failed: the data is corrupt or was encrypted for another location")]
pub struct NotAuthentic;

impl From<NotAuthentic> for std::io::Error {
    fn from(error: NotAuthentic) -> Self {
        Self::new(std::io::ErrorKind::InvalidData, error)
    }
}

/// A secret key. It does not implement `Debug`, so that it can't be logged.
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

    /// Identifies the key without revealing it: the first bytes of its SHA-256.
    pub(super) fn fingerprint(&self) -> [u8; 8] {
        let digest = ring::digest::digest(&ring::digest::SHA256, &self.bytes);
        std::array::from_fn(|at| digest.as_ref()[at])
    }

    /// Appends the encrypted message to `out`. `location` is the associated data: authenticated, but not stored.
    pub(super) fn encrypt(&self, location: &[u8], plain: &[u8], out: &mut Vec<u8>) {
        let salt: [u8; SALT_BYTES] = rand::rng().random();
        out.extend_from_slice(&salt);
        let begin = out.len();
        out.extend_from_slice(plain);
        let (key, nonce) = self.derived(&salt);
        let tag = key.seal_in_place_separate_tag(nonce, Aad::from(location), &mut out[begin..]);
        out.extend_from_slice(tag.expect("messages are below GCM's limit of 64 GiB").as_ref());
    }

    pub(super) fn decrypt(&self, location: &[u8], message: &[u8]) -> Result<Vec<u8>, NotAuthentic> {
        let (salt, rest) = message.split_first_chunk().ok_or(NotAuthentic)?;
        let (key, nonce) = self.derived(salt);
        let mut plain = rest.to_vec();
        let len = key.open_in_place(nonce, Aad::from(location), &mut plain).map_err(|_| NotAuthentic)?.len();
        plain.truncate(len);
        Ok(plain)
    }

    fn derived(&self, salt: &[u8; SALT_BYTES]) -> (LessSafeKey, Nonce) {
        let info = [&salt[..]];
        let key = self.prepared.expand(&info, &AES_256_GCM).expect("one key is within HKDF's output limit");
        (LessSafeKey::new(key.into()), Nonce::assume_unique_for_key([0; NONCE_LEN]))
    }
}
