//! Opening a node's directory with a key for encryption at rest.
//!
//! Guarantees: a directory is encrypted from its first byte of data on, or not at all; a key that is missing or wrong is no damage,
//! so no node gives up its data for that. Leaves out: the keys themselves (`encryption`).

use std::path::Path;
use std::sync::Arc;

use rustix::fs::Mode;

use super::aside;
use super::directory::{Directory, DirectoryError, RESTORE_STAGE};
use super::exchange::{self, PARTS};
use crate::encryption::{self, KEYRING, Keyring, MasterKeys};

/// Has all data in a directory encrypted from now on; one without data gets its keyring. What this process makes afterwards is for
/// its user alone.
///
/// # Errors
/// [`DirectoryError`]; nothing was changed but that the directory may have been made.
pub fn unlock(dir: &Path, masters: &MasterKeys) -> Result<Arc<Keyring>, DirectoryError> {
    let begins_data = [&PARTS[..], &[RESTORE_STAGE, exchange::COMING, exchange::ASIDE, aside::NAME]].concat();
    unlock_unless(dir, masters, |name| {
        begins_data.contains(&name.trim_end_matches(".tmp").trim_end_matches(char::is_numeric))
    })
}

/// As [`unlock`], for a restore: only an empty directory gets a keyring.
pub(crate) fn unlock_to_restore(dir: &Path, masters: &MasterKeys) -> Result<Arc<Keyring>, DirectoryError> {
    unlock_unless(dir, masters, |name| !exchange::means_nothing(name))
}

fn unlock_unless(
    dir: &Path,
    masters: &MasterKeys,
    is_data: impl Fn(&str) -> bool,
) -> Result<Arc<Keyring>, DirectoryError> {
    // sled and raft-log make their files themselves, and take no mode.
    rustix::process::umask(Mode::RWXG | Mode::RWXO);
    let _locked = Directory::lock(dir)?;
    let names = exchange::names(dir)?;
    let keyring = if names.iter().any(|name| name == KEYRING) {
        Keyring::open(dir, masters)?
    } else if names.iter().any(|name| is_data(name)) {
        return Err(DirectoryError::NoKeyring(dir.to_owned()));
    } else {
        Keyring::create(dir, masters)?
    };
    Ok(encryption::unlock(dir, keyring))
}
