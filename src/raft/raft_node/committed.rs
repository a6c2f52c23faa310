//! Reads committed entries for the archive, and retains the log until it is archived.
//!
//! Entries are returned in order and without gaps, and only once they are applied locally. If the log does not continue
//! from the caller's position, that is an error.

use openraft::EntryPayload;

use super::RaftNode;
use crate::raft::log_store::{LogError, LogStore};
use crate::raft::store::membership::encode_membership;
use crate::raft::types::{Entry, StoredMembership};
use crate::state::{LogContent, LogEntry};
use crate::types::{LogIndex, LogPosition};

/// Why committed entries can't be read.
#[derive(Debug, thiserror::Error)]
pub enum CommittedError {
    /// The entries were purged from this node's log.
    #[error("the log of this node starts after entry {purged}; earlier entries were purged")]
    Gone {
        /// The last entry that was removed.
        purged: LogPosition,
    },
    /// The caller's last entry differs from this node's entry at that index.
    #[error("the log has entry {found} where {expected} was expected: it belongs to a different history")]
    Diverged {
        /// The caller's last entry.
        expected: LogPosition,
        /// The entry that is there instead.
        found: LogPosition,
    },
    /// The log can't be read.
    #[error(transparent)]
    Log(#[from] LogError),
    /// The log has a gap at this index.
    #[error("entry {0} is missing from the log")]
    Missing(u64),
}

impl RaftNode {
    /// Applied entries from after `after`, or from the first, up to `upto`. Returns about `bytes_max` bytes of them,
    /// but at least one if there is one.
    ///
    /// # Errors
    /// [`CommittedError`].
    pub(crate) async fn committed_entries(
        &self,
        after: Option<LogPosition>,
        upto: LogIndex,
        bytes_max: u64,
    ) -> Result<Vec<LogEntry>, CommittedError> {
        let Some(applied) = self.0.node.state.applied().borrow().position else { return Ok(Vec::new()) };
        let from = after.map_or(LogIndex::ZERO, |after| after.index.next());
        let end = applied.index.min(upto).next();
        if from >= end {
            return Ok(Vec::new());
        }
        if let Some(after) = after {
            check_follows(&self.0.node.log, after).await?;
        }
        let entries = self.0.node.log.read(from, end, bytes_max).await;
        // The entries may have been purged during the read.
        if let Some(purged) = self.0.node.log.purged().filter(|purged| purged.index >= from) {
            return Err(CommittedError::Gone { purged });
        }
        let entries = entries?;
        for (entry, index) in entries.iter().zip(from.get()..) {
            if entry.log_id.index != index {
                return Err(CommittedError::Missing(index));
            }
        }
        if entries.is_empty() {
            Err(CommittedError::Missing(from.get()))
        } else {
            Ok(entries.into_iter().map(to_log_entry).collect())
        }
    }

    /// The last entry that was removed from the log.
    pub(crate) fn log_starts_after(&self) -> Option<LogPosition> {
        self.0.node.log.purged()
    }

    /// The log files that the next start needs.
    pub(crate) fn log_files(&self) -> Vec<std::path::PathBuf> {
        self.0.node.log.needed_files()
    }

    /// Retains the log after this index for the archive, up to a limit; `None` if nothing is to be archived. Until the
    /// first call, all entries are retained up to that limit.
    pub(crate) fn retain_log_after(&self, archived: Option<LogIndex>) {
        // The backup targets are in the state.
        if !self.0.node.state.integrity.is_unloaded() {
            self.0.node.log.retain_after(archived.map(LogIndex::get));
        }
    }
}

/// Whether the log has this entry, or starts right after it.
async fn check_follows(log: &LogStore, after: LogPosition) -> Result<(), CommittedError> {
    let diverged = |found| Err(CommittedError::Diverged { expected: after, found });
    let by_mark = |purged: LogPosition| match purged.index.cmp(&after.index) {
        std::cmp::Ordering::Greater => Some(Err(CommittedError::Gone { purged })),
        std::cmp::Ordering::Equal if purged == after => Some(Ok(())),
        std::cmp::Ordering::Equal => Some(diverged(purged)),
        std::cmp::Ordering::Less => None,
    };
    if let Some(found) = log.purged().and_then(by_mark) {
        return found;
    }
    let found = log.read(after.index, after.index.next(), 1).await;
    if let Some(found) = log.purged().and_then(by_mark) {
        return found;
    }
    match found?.first().map(|entry| LogPosition::from(entry.log_id)) {
        Some(found) if found == after => Ok(()),
        Some(found) => diverged(found),
        None => Err(CommittedError::Missing(after.index.get())),
    }
}

fn to_log_entry(entry: Entry) -> LogEntry {
    let content = match entry.payload {
        EntryPayload::Blank => LogContent::Blank,
        EntryPayload::Normal(batch) => LogContent::Commands(batch),
        EntryPayload::Membership(membership) => {
            LogContent::Membership(encode_membership(&StoredMembership::new(Some(entry.log_id), membership)))
        }
    };
    LogEntry { position: entry.log_id.into(), content }
}
