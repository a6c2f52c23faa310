//! The methods of earlier releases in `raft`. Each forwards to its replacement.

use std::time::Duration;

use crate::latest_value;
use crate::raft::{LogStore, LostEntries, RaftNode};
use crate::types::{InternalRevision, LogIndex, LogPosition};

impl LogStore {
    #[doc(hidden)]
    #[deprecated = "use `retain_after`"]
    pub fn keep_behind(&self, archived: Option<u64>) {
        self.retain_after(archived);
    }
}

impl RaftNode {
    #[doc(hidden)]
    #[deprecated = "use `log_starts_after`"]
    #[must_use]
    pub fn log_begins_behind(&self) -> Option<LogPosition> {
        self.log_starts_after()
    }

    #[doc(hidden)]
    #[deprecated = "use `retain_log_after`"]
    pub fn keep_log_behind(&self, archived: Option<LogIndex>) {
        self.retain_log_after(archived);
    }

    #[doc(hidden)]
    #[deprecated = "use `internal_revisions`"]
    #[must_use]
    pub fn turns(&self) -> latest_value::Receiver<InternalRevision> {
        self.internal_revisions()
    }

    #[doc(hidden)]
    #[deprecated = "use `fsync_totals`"]
    #[must_use]
    pub fn syncs(&self) -> (u64, Duration) {
        self.fsync_totals()
    }

    #[doc(hidden)]
    #[deprecated = "use `lost_entries`"]
    #[must_use]
    pub fn forgetful(&self) -> Vec<LostEntries> {
        self.lost_entries()
    }
}
