//! Repairs a log at startup, if it is corrupt only in entries that an intact snapshot covers.

use std::path::Path;

use crate::raft::log_store::{LogError, PrefixPurge};
use crate::raft::store::generations::Generations;
use crate::raft::store::snapshot_store::{EXTENSION, SnapshotHandle};
use crate::storage;
use crate::types::ClusterId;

/// Returns `corruption` if the log can't be repaired. Blocks while it verifies a snapshot.
pub(super) fn repair(
    data_dir: &Path,
    cluster: ClusterId,
    generations: &Generations,
    corruption: LogError,
) -> Result<(), LogError> {
    let paths = std::fs::read_dir(data_dir.join("snapshots")).into_iter().flatten().flatten().map(|entry| entry.path());
    let mut snapshots: Vec<_> = paths
        .filter(|path| path.extension().is_some_and(|extension| extension == EXTENSION))
        .filter_map(|path| SnapshotHandle::open(path, cluster).ok())
        .collect();
    // The oldest first, because an archive or another member may still need the entries.
    snapshots.sort_by_key(|snapshot| snapshot.meta().position);
    for snapshot in snapshots {
        let Some(covered) = snapshot.meta().position else { continue };
        let Ok(Some(purge)) = PrefixPurge::plan(&data_dir.join("log"), covered) else { continue };
        if snapshot.verify_again().is_ok() {
            tracing::warn!(%corruption, %covered, "purging corrupt log entries that a snapshot covers; check the disk");
            generations.distrust_newest(&storage::Error::Damaged("it may share a corrupt file with the log".into()));
            let purged =
                purge.run().inspect_err(|error| tracing::error!(%error, "can't purge the corrupt log entries"));
            return purged.or(Err(corruption));
        }
    }
    Err(corruption)
}
