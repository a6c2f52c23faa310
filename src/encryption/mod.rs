//! Encryption at rest, enabled per directory. Once a directory is unlocked, the log, the storage engines and every
//! [`DataFile`] in it use its [`Keyring`], and unencrypted data there is rejected.
//!
//! A directory stays unlocked until the process exits, so that a thread that outlives its node never writes plaintext.
//! Archives have their own encryption (`backup`).

mod cipher;
mod file;
mod keyring;
mod rotation;
mod source;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::path::{Component, Path, PathBuf};
use std::sync::{Arc, Once};

use parking_lot::RwLock;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

pub use cipher::NotAuthentic;
pub(crate) use file::is_encrypted_file;
pub use file::{DataFile, FILE_MAGIC};
pub use keyring::{KEYRING, Keyring, KeyringError, OVERHEAD_BYTES};
pub use rotation::Rotation;
pub use source::{KeyError, KeySource, MasterKeys};

static UNLOCKED: RwLock<BTreeMap<PathBuf, Arc<Keyring>>> = RwLock::new(BTreeMap::new());

/// Registers the keyring of a directory. From now on, all data under it is encrypted with these keys.
pub fn unlock(dir: &Path, keyring: Keyring) -> Arc<Keyring> {
    static CORE_DUMPS: Once = Once::new();
    CORE_DUMPS.call_once(disable_core_dumps);
    let keyring = Arc::new(keyring);
    UNLOCKED.write().insert(absolute(dir), Arc::clone(&keyring));
    keyring
}

/// A core dump would hold the keys and the cached data. An operator can undo both steps on the running process.
fn disable_core_dumps() {
    if let Err(error) = setrlimit(Resource::Core, Rlimit { current: Some(0), ..getrlimit(Resource::Core) }) {
        tracing::warn!(%error, "can't disable core dumps");
    }
    // Linux ignores the limit if it pipes the dump to a program. This leaves the memory out of such a dump.
    #[cfg(target_os = "linux")]
    if let Err(error) = std::fs::write("/proc/self/coredump_filter", "0") {
        tracing::debug!(%error, "can't exclude the memory from core dumps");
    }
}

/// The keyring of the nearest unlocked directory that contains `path`; `None` if the path is not encrypted.
#[must_use]
pub fn keyring_of(path: &Path) -> Option<Arc<Keyring>> {
    let unlocked = UNLOCKED.read();
    if unlocked.is_empty() {
        return None;
    }
    absolute(path).ancestors().find_map(|dir| unlocked.get(dir)).cloned()
}

/// The nearest directory that contains `path` and has a keyring file, unlocked or not.
#[must_use]
pub fn directory_of(path: &Path) -> Option<PathBuf> {
    absolute(path).ancestors().find(|dir| dir.join(KEYRING).is_file()).map(Path::to_owned)
}

/// Normalizes a path without following symlinks, so that a link to another disk belongs to the directory that contains
/// the link.
fn absolute(path: &Path) -> PathBuf {
    let mut whole = PathBuf::new();
    for part in std::path::absolute(path).as_deref().unwrap_or(path).components() {
        if part == Component::ParentDir {
            whole.pop();
        } else {
            whole.push(part);
        }
    }
    whole
}
