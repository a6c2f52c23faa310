//! Reads from a member's files whether authentication is enabled. It opens neither the log nor the state store, so it
//! is safe beside a running node.

use std::path::Path;

use super::RecoverError;
use super::source::{snapshot_files, unusable};
use crate::raft::log_store::last_auth_switch;
use crate::state::snapshot::SnapshotReader;

/// Takes the last command in the log that enables or disables authentication, or else the newest snapshot. It can't
/// see whether that command was rejected. Blocks on the disk.
pub(crate) fn stored_auth_status(data_dir: &Path) -> Result<bool, RecoverError> {
    let mut snapshots = Vec::new();
    for path in snapshot_files(&data_dir.join("snapshots"))? {
        let reader = SnapshotReader::open(&path).map_err(|error| unusable(&path, error.into()))?;
        snapshots.push((reader.meta().position, reader, path));
    }
    let newest = snapshots.into_iter().max_by_key(|(position, ..)| *position);
    let after = newest.as_ref().and_then(|(position, ..)| *position);
    match (last_auth_switch(&data_dir.join("log"), after)?, newest) {
        (Some(is_enabled), _) => Ok(is_enabled),
        (None, Some((_, reader, path))) => {
            reader.without_sha256().auth_enabled().map_err(|error| unusable(&path, error.into()))
        }
        (None, None) => Ok(false),
    }
}
