//! Temporary directories for restored data: private to the user, encrypted, and removed when dropped.

use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use crate::encryption::{self, Keyring};
use crate::recovery::error::Error;

/// How many times to try removing a directory that another thread may still write to.
const REMOVAL_ATTEMPTS_MAX: usize = 200;

/// The pause between attempts, and how many in a row must find the directory absent.
const REMOVAL_PAUSE: Duration = Duration::from_millis(10);
const ABSENT_CHECKS: u32 = 3;

/// A temporary directory that is removed on drop.
#[derive(Debug)]
pub(crate) struct Scratch(tempfile::TempDir);

impl Scratch {
    pub(crate) fn path(&self) -> &Path {
        self.0.path()
    }
}

impl Drop for Scratch {
    fn drop(&mut self) {
        // A thread of an interrupted command may add files during the removal, or recreate directories afterwards.
        let mut absent = 0;
        for _ in 0..REMOVAL_ATTEMPTS_MAX {
            match std::fs::remove_dir_all(self.path()) {
                Err(error) if error.kind() == std::io::ErrorKind::NotFound => absent += 1,
                Ok(()) | Err(_) => absent = 0,
            }
            if absent == ABSENT_CHECKS {
                break;
            }
            std::thread::sleep(REMOVAL_PAUSE);
        }
    }
}

/// Creates a temporary directory that only this user can access. Its key exists only in this process, so nothing
/// stays readable after a kill, or in the disk's free blocks.
pub(crate) fn scratch(parent: Option<&PathBuf>) -> Result<Scratch, Error> {
    let mut builder = tempfile::Builder::new();
    let builder = builder.prefix("quorate-restore-").permissions(Permissions::from_mode(0o700));
    let made = match parent {
        Some(parent) => builder.tempdir_in(parent),
        None => builder.tempdir(),
    };
    if let Ok(folder) = &made {
        encryption::unlock(folder.path(), Keyring::ephemeral());
    }
    made.map(Scratch).map_err(|error| {
        Error::usage(format!("can't create a temporary directory: {error}; choose another location with --scratch"))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_in_a_scratch_directory_are_encrypted() {
        let folder = scratch(None).unwrap();
        let path = folder.path().join("object");
        std::io::Write::write_all(&mut encryption::DataFile::create(&path).unwrap(), b"secret").unwrap();
        assert!(encryption::is_encrypted_file(&path));
    }

    #[test]
    fn only_the_owner_can_access_a_scratch_directory() {
        assert_eq!(scratch(None).unwrap().path().metadata().unwrap().permissions().mode() & 0o777, 0o700);
    }
}
