//! File modes: only the process's user can read files and directories that hold data.
//!
//! A directory that the operator created keeps its mode. A default ACL on it overrides the umask, which is how to share
//! an archive.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use rustix::fs::Mode;

/// The folders of a data directory that hold keys and values.
const DATA_FOLDERS: [&str; 3] = ["log", "state", "snapshots"];

/// The name prefixes of the numbered folders that hold earlier copies of the data.
const DATA_FOLDER_PREFIXES: [&str; 2] = ["before-recovery-", "damaged-"];

/// Gives files that this process creates mode 0600, and directories 0700. sled, raft-log and object_store take no mode.
pub(crate) fn restrict_new_files() {
    rustix::process::umask(Mode::RWXG | Mode::RWXO);
}

/// Removes the access of other users to data that an older version created with the default umask.
pub(super) fn restrict_existing_data(data_dir: &Path) {
    for entry in fs::read_dir(data_dir).into_iter().flatten().flatten() {
        let name = entry.file_name().to_string_lossy().into_owned();
        let path = entry.path();
        if !DATA_FOLDERS.contains(&name.as_str()) && !DATA_FOLDER_PREFIXES.iter().any(|prefix| name.starts_with(prefix))
        {
            continue;
        }
        let restricted = fs::metadata(&path).and_then(|metadata| match metadata.permissions().mode() {
            mode if mode & 0o077 == 0 => Ok(()),
            mode => fs::set_permissions(&path, Permissions::from_mode(mode & !0o077)),
        });
        if let Err(error) = restricted {
            tracing::warn!(path = %path.display(), %error, "other users can access this folder; run 'chmod go=' on it");
        }
    }
}
