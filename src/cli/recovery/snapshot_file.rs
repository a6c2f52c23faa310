//! A snapshot as the input of a command: its conversion if it is gzipped or from etcd, and its errors and warnings.

use std::path::{Path, PathBuf};

use crate::cli::Failure;
use crate::cli::failure::note;
use crate::cli::support::scratch::{Scratch, scratch};
use crate::encryption::{self, Keyring};
use crate::migrate::cluster::{convert_snapshot, needs_conversion};
use crate::state::snapshot::SnapshotError;
use crate::types::Revision;

/// A snapshot in Quorate's format. A converted one exists until this is dropped.
pub(in crate::cli) struct ReadableSnapshot {
    pub(in crate::cli) path: PathBuf,
    pub(super) is_from_etcd: bool,
    _folder: Option<Scratch>,
}

impl ReadableSnapshot {
    /// Converts the file if necessary, in a temporary directory below `parent`. Blocks on the disk.
    pub(in crate::cli) async fn open(file: &Path, parent: Option<&PathBuf>) -> Result<Self, Failure> {
        if !needs_conversion(file) {
            return Ok(Self { path: file.to_owned(), is_from_etcd: false, _folder: None });
        }
        let unwritable = |_| Failure::usage("can't create a temporary directory; set TMPDIR to a writable one");
        let folder = scratch(parent).map_err(unwritable)?;
        // An interrupted command leaves nothing readable there.
        encryption::unlock(folder.path(), Keyring::ephemeral());
        let hint = if parent.is_none() { "; TMPDIR chooses the location" } else { "" };
        note(&format!("converting {} in {}{hint}", file.display(), folder.path().display()));
        let (path, migrated) = Box::pin(convert_snapshot(file, folder.path())).await?;
        migrated.iter().flat_map(|migrated| &migrated.warnings).for_each(|warning| note(warning));
        Ok(Self { path, is_from_etcd: migrated.is_some(), _folder: Some(folder) })
    }
}

pub(in crate::cli) fn warn_if_stale(may_be_stale: Option<bool>, revision: Revision) {
    if may_be_stale == Some(true) {
        note(&format!(
            "warning: the snapshot may be stale: no quorum confirmed that revision {revision} is the newest; try again \
             with an endpoint that has a quorum"
        ));
    }
}

pub(in crate::cli) fn failure(file: &Path, error: &SnapshotError) -> Failure {
    let line = format!("{}: {error}", file.display());
    match error {
        SnapshotError::Io { .. } => Failure::usage(format!("can't {error}")),
        SnapshotError::Newer { .. } | SnapshotError::NewerSection { .. } => Failure::usage(line),
        SnapshotError::NotASnapshot { .. } | SnapshotError::Cut { .. } | SnapshotError::Damaged { .. } => {
            Failure::integrity(line)
        }
    }
}
