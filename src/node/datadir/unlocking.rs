//! Opens a data directory with the key for encryption at rest.
//!
//! A directory is encrypted from its first byte of data, or not at all. A missing or wrong key does not count as
//! corruption, so it never makes a node quarantine its data.

use std::path::Path;
use std::sync::Arc;

use rustix::fs::Mode;

use super::directory::{Directory, RESTORE_STAGE};
use super::error::DirectoryError;
use super::files;
use super::parts::{self, PARTS};
use super::quarantine;
use super::swap;
use crate::encryption::{self, KEYRING, Keyring, MasterKeys};

/// Enables encryption for a directory, and creates its keyring if it has no data. Files that this process creates
/// afterwards are private to its user.
///
/// # Errors
/// [`DirectoryError`]. Nothing was changed, except that the directory may have been created.
pub fn unlock(dir: &Path, masters: &MasterKeys) -> Result<Arc<Keyring>, DirectoryError> {
    let _locked = lock_unless_plaintext(dir, |name| is_data(dir, name))?;
    unlock_held(dir, masters)
}

/// Whether an entry of the directory holds data, so that encryption can no longer be enabled.
pub(super) fn is_data(dir: &Path, name: &str) -> bool {
    let data_names = [&PARTS[..], &[RESTORE_STAGE, swap::NEW_PREFIX, swap::OLD_PREFIX, quarantine::PREFIX]].concat();
    data_names.contains(&name.trim_end_matches(".tmp").trim_end_matches(char::is_numeric))
        && !parts::is_empty_part(dir, name)
}

/// Refuses a directory that can't be encrypted by a restore: only an empty one gets a keyring.
pub(crate) fn check_encryptable(dir: &Path) -> Result<(), DirectoryError> {
    lock_unless_plaintext(dir, |name| !swap::is_not_data(dir, name)).map(drop)
}

/// As [`unlock`], for a caller that has checked the directory and holds its lock.
pub(crate) fn unlock_held(dir: &Path, masters: &MasterKeys) -> Result<Arc<Keyring>, DirectoryError> {
    let is_there = files::names(dir)?.iter().any(|name| name == KEYRING);
    let keyring = if is_there { Keyring::open(dir, masters)? } else { Keyring::create(dir, masters)? };
    Ok(encryption::unlock(dir, keyring))
}

/// Locks a directory, unless it has data and no keyring.
fn lock_unless_plaintext(dir: &Path, is_data: impl Fn(&str) -> bool) -> Result<Directory, DirectoryError> {
    // sled and raft-log create their own files, and have no option for the file mode.
    rustix::process::umask(Mode::RWXG | Mode::RWXO);
    let locked = Directory::lock(dir)?;
    parts::check_links(dir)?;
    let names = files::names(dir)?;
    if names.iter().all(|name| name != KEYRING) && names.iter().any(|name| is_data(name)) {
        return Err(DirectoryError::NoKeyring(dir.to_owned()));
    }
    Ok(locked)
}
