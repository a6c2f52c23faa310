//! The data keys of a directory, stored in its `keyring` file and encrypted with the operator's master key.
//!
//! ```text
//! keyring: framed "QKEY" 1: fingerprint of the master key (8) | a message with all data keys, oldest first
//! data:    number of the data key (4) | a message (`cipher`)
//! ```
//!
//! A data key is on disk before it is used, and is never dropped. A new master key also adds a new data key, so the old
//! master key and a copy of the old keyring can't decrypt later writes. Writers must hold the directory lock.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::{fmt, fs, io};

use arc_swap::ArcSwap;

use super::cipher::{Key, MESSAGE_OVERHEAD_BYTES, NotAuthentic};
use super::source::MasterKeys;
use crate::codec::framed::{self, FrameError};
use crate::host;

/// The name of the keyring file.
pub const KEYRING: &str = host::data_files::KEYRING.name;

/// The bytes that encryption adds to each message.
pub const OVERHEAD_BYTES: usize = size_of::<u32>() + MESSAGE_OVERHEAD_BYTES;

const MAGIC: [u8; 4] = *b"QKEY";
const VERSION: u8 = 1;

/// Why a keyring can't be used.
#[derive(Debug, thiserror::Error)]
pub enum KeyringError {
    /// An I/O error.
    #[error("can't {0} {1}: {2}")]
    Io(&'static str, PathBuf, #[source] io::Error),
    /// The file is corrupt, or was written by a newer program.
    #[error("{0}: {1}")]
    Frame(PathBuf, #[source] FrameError),
    /// The keyring was encrypted with none of the given master keys.
    #[error("{path} needs the key with the fingerprint {needed}; --encryption-key-from gives {given}")]
    WrongKey {
        /// The file.
        path: PathBuf,
        /// The fingerprint of the master key that it needs.
        needed: String,
        /// The fingerprints of the given keys.
        given: String,
    },
}

/// The data keys of one directory. On disk they are encrypted with the master key.
pub struct Keyring {
    keys: ArcSwap<Keys>,
    has_reload_failed: AtomicBool,
}

struct Keys {
    /// The fingerprint of the master key.
    master: [u8; 8],
    /// The data keys, oldest first; never empty. New data is encrypted with the last one.
    data: Vec<Key>,
}

impl fmt::Debug for Keyring {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Keyring").field(&self.fingerprint()).finish()
    }
}

impl Keyring {
    fn of(keys: Keys) -> Self {
        Self { keys: ArcSwap::from_pointee(keys), has_reload_failed: AtomicBool::new(false) }
    }

    /// Whether the last attempt to read the active master key from its source failed.
    pub(crate) fn has_reload_failed(&self) -> bool {
        self.has_reload_failed.load(Ordering::Relaxed)
    }

    pub(super) fn set_reload_failed(&self, has_failed: bool) {
        self.has_reload_failed.store(has_failed, Ordering::Relaxed);
    }

    /// A keyring that is never stored, for a temporary directory that is not read after this process exits.
    #[must_use]
    pub fn ephemeral() -> Self {
        Self::of(Keys { master: [0; 8], data: vec![Key::random()] })
    }

    /// Creates the keyring of a directory that has none. It is durable on return.
    ///
    /// # Errors
    /// [`KeyringError::Io`].
    pub fn create(dir: &Path, masters: &MasterKeys) -> Result<Self, KeyringError> {
        write(dir, masters.first(), vec![Key::random()]).map(Self::of)
    }

    /// Reads the keyring of a directory, without modifying it.
    ///
    /// # Errors
    /// [`KeyringError`].
    pub fn open(dir: &Path, masters: &MasterKeys) -> Result<Self, KeyringError> {
        let path = dir.join(KEYRING);
        let bytes = fs::read(&path).map_err(|source| KeyringError::Io("read", path.clone(), source))?;
        let malformed = |source| KeyringError::Frame(path.clone(), source);
        let (_, body) = framed::open(MAGIC, VERSION, &bytes).map_err(malformed)?;
        let (&master, message) = body.split_first_chunk().ok_or_else(|| malformed(FrameError::Body))?;
        let plain = find(dir, masters, master)?.decrypt(&MAGIC, message).map_err(|_| malformed(FrameError::Body))?;
        let (data @ [_, ..], []) = plain.as_chunks() else { return Err(malformed(FrameError::Body)) };
        Ok(Self::of(Keys { master, data: data.iter().copied().map(Key::new).collect() }))
    }

    /// Re-encrypts the keyring with the first master key, unless it already uses that key. Returns whether it did. The
    /// current master key must be among `masters`: a key file that was overwritten by accident must not become the only
    /// way to decrypt the data.
    pub(super) fn rotate(&self, dir: &Path, masters: &MasterKeys) -> Result<bool, KeyringError> {
        let keys = self.keys.load_full();
        if masters.first().fingerprint() == keys.master {
            return Ok(false);
        }
        find(dir, masters, keys.master)?;
        let data = keys.data.iter().cloned().chain([Key::random()]).collect();
        self.keys.store(Arc::new(write(dir, masters.first(), data)?));
        Ok(true)
    }

    /// The fingerprint of the master key, in hexadecimal.
    #[must_use]
    pub fn fingerprint(&self) -> String {
        hex::encode(self.keys.load().master)
    }

    /// Encrypts data. It can be decrypted only with the same `location`.
    #[must_use]
    pub fn encrypt(&self, location: &[u8], plain: &[u8]) -> Vec<u8> {
        let keys = self.keys.load();
        let newest = keys.data.len() - 1;
        let mut out = Vec::with_capacity(plain.len() + OVERHEAD_BYTES);
        out.extend_from_slice(&(newest as u32).to_be_bytes());
        keys.data[newest].encrypt(location, plain, &mut out);
        out
    }

    /// Decrypts data that was encrypted for this `location`.
    ///
    /// # Errors
    /// [`NotAuthentic`].
    pub fn decrypt(&self, location: &[u8], stored: &[u8]) -> Result<Vec<u8>, NotAuthentic> {
        let (number, message) = stored.split_first_chunk().ok_or(NotAuthentic)?;
        self.keys.load().data.get(u32::from_be_bytes(*number) as usize).ok_or(NotAuthentic)?.decrypt(location, message)
    }
}

fn find<'a>(dir: &Path, masters: &'a MasterKeys, needed: [u8; 8]) -> Result<&'a Key, KeyringError> {
    masters.all().iter().find(|key| key.fingerprint() == needed).ok_or_else(|| KeyringError::WrongKey {
        path: dir.join(KEYRING),
        needed: hex::encode(needed),
        given: format!("{masters:?}"),
    })
}

fn write(dir: &Path, master: &Key, data: Vec<Key>) -> Result<Keys, KeyringError> {
    let mut body = master.fingerprint().to_vec();
    master.encrypt(&MAGIC, &data.iter().flat_map(|key| key.bytes).collect::<Vec<_>>(), &mut body);
    host::replace_file(dir, KEYRING, &framed::seal(MAGIC, VERSION, &body))
        .map_err(|source| KeyringError::Io("write", dir.join(KEYRING), source))?;
    Ok(Keys { master: master.fingerprint(), data })
}
