//! Checks the log for unapplied entries that enable authentication, and fsyncs the log on demand.

use super::RaftNode;
use crate::raft::log_store::LogError;
use crate::types::LogPosition;

impl RaftNode {
    /// Whether an entry after `applied` in this node's log enables authentication. It may or may not be committed.
    pub(crate) fn enables_auth_after(&self, applied: Option<LogPosition>) -> bool {
        self.0.node.log.enables_auth_after(applied.map(|position| position.index))
    }

    /// Whether authentication is enabled, or may be: by an entry that is not applied yet, or in a state that this node
    /// can't use.
    pub(crate) fn may_have_auth(&self) -> bool {
        let applied = self.reader().applied();
        applied.users.auth_enabled()
            || self.enables_auth_after(applied.position)
            || self.integrity().is_out_of_service()
    }

    /// Returns once all entries of this node's log, and its committed mark, are on disk.
    pub(crate) async fn sync_log(&self) -> Result<(), LogError> {
        self.0.node.log.sync().await
    }
}
