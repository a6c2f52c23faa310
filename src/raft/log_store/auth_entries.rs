//! Tracks which log entries enable authentication.
//!
//! An entry can be committed and acknowledged long before this node learns so: the leader may fail first, and the
//! committed mark is synced lazily. So a node that holds such an entry must not believe that authentication is disabled
//! until it has applied or truncated it.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::BufReader;
use std::path::Path;
use std::sync::Arc;

use openraft::EntryPayload;
use parking_lot::Mutex;
use raft_log::codeq::Decode as _;
use raft_log::{RaftLogAction, RaftLogRecord};

use super::codec::WalTypes;
use super::{LogError, LogStore, READ_BYTES_MAX, REPLAY_BUFFER_BYTES, scan};
use crate::encryption;
use crate::raft::types::Entry;
use crate::types::{LogIndex, LogPosition};

/// The indexes of entries that may enable authentication. Clones share them.
#[derive(Clone, Default)]
pub(super) struct AuthEntries(Arc<Mutex<BTreeSet<u64>>>);

impl AuthEntries {
    /// Records `entry` if it enables authentication.
    pub(super) fn note(&self, entry: &Entry) {
        if matches!(&entry.payload, EntryPayload::Normal(batch) if batch.enables_auth()) {
            self.0.lock().insert(entry.log_id.index);
        }
    }

    /// Forgets the entries from index `first` on.
    pub(super) fn truncate(&self, first: u64) {
        self.0.lock().retain(|index| *index < first);
    }

    /// Forgets the entries up to `purged`, except the newest: a snapshot that covers it may still be loading.
    pub(super) fn purge(&self, purged: u64) {
        let mut indexes = self.0.lock();
        let newest = indexes.last().copied();
        indexes.retain(|index| *index > purged || Some(*index) == newest);
    }
}

impl LogStore {
    /// Finds the entries that enable authentication among those that startup does not apply. Call it before any append.
    pub(in crate::raft) async fn find_enabling_entries(&self) -> Result<(), LogError> {
        let Some(last) = self.last() else { return Ok(()) };
        let replayed = self.committed().filter(|_| !self.hides_committed);
        let mut from = replayed.max(self.purged()).map_or(LogIndex::ZERO, |known| known.index.next());
        while from <= last.index {
            let entries = self.read(from, last.index.next(), READ_BYTES_MAX).await?;
            let Some(newest) = entries.last() else { break };
            from = LogIndex::new(newest.log_id.index).next();
            entries.iter().for_each(|entry| self.enabling.note(entry));
        }
        Ok(())
    }

    /// Makes openraft start without the committed mark, as after a power cut that lost it. It then applies the log only
    /// once a leader commits it again.
    pub(in crate::raft) async fn skip_replay(&mut self) -> Result<(), LogError> {
        self.hides_committed = true;
        self.find_enabling_entries().await
    }

    /// Whether an entry after `applied` enables authentication.
    pub(in crate::raft) fn enables_auth_after(&self, applied: Option<LogIndex>) -> bool {
        self.enabling.0.lock().last().copied() > applied.map(LogIndex::get)
    }
}

/// Whether the last command after `after` that switches authentication enables it. Reads the chunk files in `dir` without
/// a lock, up to the first incomplete record of each.
pub(in crate::raft) fn last_auth_switch(dir: &Path, after: Option<LogPosition>) -> Result<Option<bool>, LogError> {
    let keyring = encryption::keyring_of(dir);
    let mut last = None;
    for chunk in scan::list(dir)? {
        let file = File::open(&chunk.path).map_err(LogError::io("open", &chunk.path))?;
        let mut reader = BufReader::with_capacity(REPLAY_BUFFER_BYTES, file);
        while let Ok(record) = RaftLogRecord::<WalTypes>::decode(&mut reader) {
            let RaftLogRecord::<WalTypes>::Action(RaftLogAction::Append(position, payload)) = record else { continue };
            if Some(position.index) > after.map(|after| after.index) {
                let entry =
                    payload.decrypted(keyring.as_deref(), position).and_then(|payload| payload.decode_entry(position));
                if let EntryPayload::Normal(batch) = entry.map_err(LogError::io("read", &chunk.path))?.payload {
                    last = batch.auth_switches().last().or(last);
                }
            }
        }
    }
    Ok(last)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_index_of_auth_entries_drops_truncated_entries_and_keeps_the_newest_purged_entry() {
        let entries = AuthEntries(Arc::new(Mutex::new(BTreeSet::from([3, 5, 9]))));
        let left = || entries.0.lock().iter().copied().collect::<Vec<_>>();
        entries.truncate(9);
        assert_eq!(left(), [3, 5]);
        entries.purge(7);
        assert_eq!(left(), [5]);
    }
}
