//! Checks whether a node could open its data directory, without creating, locking or changing it.
//!
//! It reads only a few small files, so it is safe beside a running node.

use std::fs::{File, TryLockError};
use std::io;
use std::path::Path;

use rustix::fs::{Access, AtFlags, CWD, accessat};

use super::directory::Directory;
use super::error::DirectoryError;
use super::files;
use super::{parts, unlocking};
use crate::encryption::{self, KEYRING, Keyring, MasterKeys};
use crate::host::data_files::LOCK;

/// Whether a process holds the lock of the directory.
pub(crate) fn is_directory_in_use(dir: &Path) -> bool {
    // A node that starts at this moment retries its lock.
    File::open(LOCK.at(dir)).is_ok_and(|lock| matches!(lock.try_lock_shared(), Err(TryLockError::WouldBlock)))
}

/// Fails as locking and unlocking the directory would. Returns it for reading, if it exists.
pub(in crate::node) fn open_unlocked(
    dir: &Path,
    masters: Option<&MasterKeys>,
) -> Result<Option<Directory>, DirectoryError> {
    check_writable(dir)?;
    if !dir.exists() {
        return Ok(None);
    }
    parts::check_links(dir)?;
    check_key(dir, masters)?;
    Directory::unlocked(dir).map(Some)
}

/// The directory, or the nearest parent that exists, must be a directory in which this user can create files.
fn check_writable(dir: &Path) -> Result<(), DirectoryError> {
    let existing = dir.ancestors().find(|path| path.symlink_metadata().is_ok()).unwrap_or(Path::new("."));
    let result = match existing.is_dir() {
        true => accessat(CWD, existing, Access::WRITE_OK | Access::EXEC_OK, AtFlags::EACCESS).map_err(io::Error::from),
        false => Err(io::Error::other(format!("{} is not a directory", existing.display()))),
    };
    result.map_err(files::failed(if existing == dir { "write to" } else { "create" }, dir))
}

fn check_key(dir: &Path, masters: Option<&MasterKeys>) -> Result<(), DirectoryError> {
    match (files::exists(&dir.join(KEYRING))?, masters) {
        (true, None) => return Err(DirectoryError::Encrypted(dir.to_owned())),
        (true, Some(masters)) => drop(encryption::unlock(dir, Keyring::open(dir, masters)?)),
        (false, Some(_)) if files::names(dir)?.iter().any(|name| unlocking::is_data(dir, name)) => {
            return Err(DirectoryError::NoKeyring(dir.to_owned()));
        }
        (false, _) => {}
    }
    Ok(())
}
