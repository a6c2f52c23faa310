//! Checks the log for unapplied entries that enable authentication, and fsyncs the log on demand.

use super::RaftNode;
use crate::raft::log_store::LogError;
use crate::types::LogPosition;

impl RaftNode {
    /// Whether an entry after `applied` in this node's log enables authentication. It may or may not be committed.
    pub(crate) fn enables_auth_after(&self, applied: Option<LogPosition>) -> bool {
        self.0.log.enables_auth_after(applied.map(|position| position.index))
    }

    /// Returns once all entries of this node's log, and its committed mark, are on disk.
    pub(crate) async fn sync_log(&self) -> Result<(), LogError> {
        self.0.log.sync().await
    }
}
