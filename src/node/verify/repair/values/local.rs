//! Searches this member's snapshots and log for copies of corrupt values.

use std::io;

use bytes::Bytes;

use super::ValueRepair;
use crate::host;
use crate::raft::{CommittedError, SnapshotHandle};
use crate::state::snapshot::{SnapshotError, SnapshotReader};
use crate::state::{LogContent, LogEntry, WantedValue, WantedValues};

/// The log is read in steps of this size.
const LOG_STEP_BYTES: u64 = 4 * 1024 * 1024;

/// One search. Its methods block on the disk.
struct LocalSearch {
    repair: ValueRepair,
    missing: WantedValues,
}

/// Repairs the values that it finds, and returns the others. Fails if a source may have been missed.
pub(super) async fn search_locally(repair: &ValueRepair, values: Vec<WantedValue>) -> io::Result<Vec<WantedValue>> {
    let mut search = LocalSearch { repair: repair.clone(), missing: WantedValues::default() };
    for wanted in values {
        search.missing.insert(wanted);
    }
    let raft = &repair.verifier.raft;
    let (snapshots, mut after) = raft.local_sources();
    for snapshot in snapshots {
        search = host::blocking(move || search.in_snapshot(&snapshot).map(|()| search)).await??;
    }
    let upto = repair.reader.applied().position.unwrap_or_default().index;
    while !search.missing.is_empty() {
        let entries = match raft.committed_entries(after, upto, LOG_STEP_BYTES).await {
            Ok(entries) => entries,
            Err(error @ CommittedError::Gone { .. }) => return Err(io::Error::other(error)),
            // The log may share the corrupt file.
            Err(error) => {
                tracing::warn!(%error, "can't search the rest of the log for a copy of a corrupt value");
                break;
            }
        };
        let Some(last) = entries.last() else { break };
        after = Some(last.position);
        search = host::blocking(move || search.in_entries(entries).map(|()| search)).await??;
    }
    Ok(search.missing.into_vec())
}

impl LocalSearch {
    fn in_snapshot(&mut self, snapshot: &SnapshotHandle) -> io::Result<()> {
        let unless_lost = |error: SnapshotError| match error.is_damage() || !snapshot.path().exists() {
            true => Ok(()),
            false => Err(io::Error::other(error)),
        };
        let mut reader = match SnapshotReader::open(snapshot.path()) {
            Ok(reader) => reader.without_sha256(),
            Err(error) => return unless_lost(error),
        };
        while !self.missing.is_empty() {
            match reader.find_value(|key| self.missing.has_key(key)) {
                Ok(Some((key, _, value))) => self.offer(key.as_bytes(), &value, "its own snapshot")?,
                Ok(None) => break,
                Err(error) => return unless_lost(error),
            }
        }
        Ok(())
    }

    fn in_entries(&mut self, entries: Vec<LogEntry>) -> io::Result<()> {
        for entry in entries {
            let LogContent::Commands(batch) = entry.content else { continue };
            for command in batch.commands().map_err(io::Error::other)? {
                command
                    .carried_values()
                    .into_iter()
                    .try_for_each(|(key, value)| self.offer(key, value, "its own log"))?;
            }
        }
        Ok(())
    }

    fn offer(&mut self, key: &Bytes, value: &Bytes, source: &str) -> io::Result<()> {
        for wanted in self.missing.take_matching(key, value) {
            self.repair.write(&wanted, value, source)?;
        }
        Ok(())
    }
}
