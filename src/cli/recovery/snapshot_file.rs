//! The errors and warnings of the commands that read or save a snapshot file.

use std::path::Path;

use crate::cli::Failure;
use crate::cli::failure::note;
use crate::state::snapshot::SnapshotError;
use crate::types::Revision;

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
