//! Repairs a log at startup or before a recovery, if it is corrupt only in entries that an intact snapshot covers.

use std::io;
use std::path::Path;

use crate::raft::log_store::{LogError, PrefixPurge};
use crate::raft::types::Payload;
use crate::replica::snapshot_store::{EXTENSION, SnapshotHandle};
use crate::state::WantedValues;
use crate::state::snapshot::{SnapshotError, SnapshotReader};
use crate::storage::SharedValues;
use crate::types::ClusterId;

/// Returns `corruption` if the log can't be repaired. Blocks while it verifies a snapshot.
pub(in crate::raft) fn repair(data_dir: &Path, cluster: ClusterId, corruption: LogError) -> Result<(), LogError> {
    let paths = std::fs::read_dir(data_dir.join("snapshots")).into_iter().flatten().flatten().map(|entry| entry.path());
    let mut snapshots: Vec<_> = paths
        .filter(|path| path.extension().is_some_and(|extension| extension == EXTENSION))
        .filter_map(|path| SnapshotHandle::open(path, cluster).ok())
        .collect();
    // The oldest first, because an archive or another member may still need the entries.
    snapshots.sort_by_key(|snapshot| snapshot.meta().position);
    for snapshot in &snapshots {
        let Some(covered) = snapshot.meta().position else { continue };
        let Ok(Some(purge)) = PrefixPurge::plan(&data_dir.join("log"), covered) else { continue };
        if let Err(error) = verify_and_complete(snapshot, &snapshots, &purge) {
            tracing::error!(file = %snapshot.path().display(), %error, "this snapshot can't replace the corrupt log");
            continue;
        }
        tracing::warn!(%corruption, %covered, "purging corrupt log entries that a snapshot covers; check the disk");
        let purged = purge.run().inspect_err(|error| tracing::error!(%error, "can't purge the corrupt log entries"));
        return purged.or(Err(corruption));
    }
    Err(corruption)
}

/// Verifies a snapshot, and repairs its corrupt values. Their last copies may be in the log, or in an older snapshot that
/// the purge makes useless. A value without any copy is no reason to keep the log.
fn verify_and_complete(snapshot: &SnapshotHandle, all: &[SnapshotHandle], purge: &PrefixPurge) -> io::Result<()> {
    let mut wanted = corrupt_values(snapshot).map_err(io::Error::other)?;
    let Some(folder) = snapshot.folder().filter(|_| !wanted.is_empty()) else { return Ok(()) };
    tracing::warn!(folder = %folder.display(), values = wanted.len(), "searching for copies of corrupt values");
    let mut folder = SharedValues::new(folder.to_owned());
    for source in all {
        copy_from_snapshot(source, &mut wanted, &mut folder)?;
    }
    if !wanted.is_empty() {
        copy_from_log(purge, &mut wanted, &mut folder)?;
    }
    if corrupt_values(snapshot).map_err(io::Error::other)?.len() > wanted.len() {
        return Err(io::Error::other("values are still corrupt after they were rewritten"));
    }
    Ok(())
}

fn corrupt_values(snapshot: &SnapshotHandle) -> Result<WantedValues, SnapshotError> {
    SnapshotReader::open(snapshot.path())?.without_unused_sha256().with_placeholders(Vec::new()).into_wanted_values()
}

/// This also finds the copies in the state's files.
fn copy_from_snapshot(source: &SnapshotHandle, wanted: &mut WantedValues, folder: &mut SharedValues) -> io::Result<()> {
    let mut reader = source.open_for_recovery().map_err(io::Error::other)?;
    while !wanted.is_empty() {
        match reader.find_value(|key| wanted.has_key(key)) {
            Ok(Some((key, revision, value))) => {
                wanted
                    .take_from(&key, revision, &value)
                    .iter()
                    .try_for_each(|found| found.rewrite_in(folder, &value))?;
            }
            Err(error) if !error.is_damage() => return Err(io::Error::other(error)),
            Ok(None) | Err(_) => break,
        }
    }
    Ok(())
}

fn copy_from_log(purge: &PrefixPurge, wanted: &mut WantedValues, folder: &mut SharedValues) -> io::Result<()> {
    purge.each_entry(|entry| {
        let Payload::Normal(batch) = entry.payload else { return Ok(()) };
        for command in batch.commands().unwrap_or_default() {
            for (key, value) in command.carried_values() {
                wanted.take_matching(key, value).iter().try_for_each(|found| found.rewrite_in(folder, value))?;
            }
        }
        Ok(())
    })
}
