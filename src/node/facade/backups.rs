//! The methods of [`Node`] for backup targets and off-site writes. Each forwards to `archiving`.

use std::time::Duration;

use crate::clock::{self, Instant};
use crate::node::archiving::Archiving;
use crate::node::{
    Alarm, BackupChange, BackupChangeOptions, BackupChangeResult, BackupError, BackupTargetStatus, Node, WriteError,
};
use crate::state::{Txn, TxnReply};
use crate::types::{NodeId, Revision};

/// How often a waiting write checks whether the archives were read.
const ROLLBACK_CHECK_POLL: Duration = Duration::from_millis(10);

/// Backups and off-site writes.
impl Node {
    fn archiving(&self) -> Result<&Archiving, String> {
        self.0.context.running(&self.0.archiving)
    }

    /// Delays a write while it could get a revision that was issued before a rollback.
    pub(in crate::node) async fn await_rollback_check(&self, deadline: Instant) -> Result<(), WriteError> {
        let is_starting = || self.0.context.started().is_some();
        while self.0.archiving.get().map_or_else(is_starting, Archiving::awaits_rollback_check) {
            if clock::now() + ROLLBACK_CHECK_POLL >= deadline {
                return Err(WriteError::NotReady("it is comparing its data with its archives".to_owned()));
            }
            Box::pin(tokio::time::sleep(ROLLBACK_CHECK_POLL)).await;
        }
        Ok(())
    }

    /// The status of all backup targets, as reported by this node and the members that it reaches.
    ///
    /// # Errors
    /// [`BackupError::NotReady`].
    pub async fn backups(&self) -> Result<Vec<BackupTargetStatus>, BackupError> {
        Ok(self.archiving().map_err(BackupError::NotReady)?.current_statuses().await)
    }

    /// Adds, changes or removes a declared backup target, and waits until this node has applied that.
    ///
    /// # Errors
    /// [`BackupError`]. Nothing was changed, unless the error says that the outcome is unknown.
    pub async fn change_backups(
        &self,
        change: BackupChange,
        options: BackupChangeOptions,
        deadline: Instant,
    ) -> Result<BackupChangeResult, BackupError> {
        let archiving = self.archiving().map_err(BackupError::NotReady)?;
        archiving.change_targets(&self.1, change, options, deadline).await
    }

    /// Requests a full backup to the target of this name, and returns the node that will upload it.
    ///
    /// # Errors
    /// [`BackupError`].
    pub async fn send_full(&self, name: &str, deadline: Instant) -> Result<NodeId, BackupError> {
        self.archiving().map_err(BackupError::NotReady)?.send_full(name, deadline).await
    }

    /// The alarms of all members, and the members that did not report theirs.
    ///
    /// # Errors
    /// [`BackupError::NotReady`].
    pub async fn alarms(&self) -> Result<(Vec<(NodeId, Alarm)>, Vec<NodeId>), BackupError> {
        let archiving = self.0.context.member_part(&self.0.archiving).map_err(BackupError::NotReady)?;
        Ok(archiving.cluster_alarms(&self.0.alarms).await)
    }

    /// Whether this node's `OffsiteRule` requires a transaction to be archived before it is acknowledged.
    #[must_use]
    pub fn must_be_offsite(&self, txn: &Txn) -> bool {
        self.0.archiving.get().is_some_and(|archiving| archiving.requires_offsite(txn))
    }

    /// Checks that enough backup targets are known for an off-site write. Call it before the write.
    ///
    /// # Errors
    /// [`WriteError::NoOffsite`] or [`WriteError::NotReady`].
    pub fn can_be_offsite(&self) -> Result<(), WriteError> {
        self.archiving().map_err(WriteError::NotReady)?.check_offsite_targets()
    }

    /// Waits until `deadline` for enough archives to contain the changes of a transaction.
    ///
    /// # Errors
    /// [`WriteError::NotOffsite`]: the write is committed, but not archived yet.
    pub async fn await_offsite(&self, reply: &TxnReply, deadline: Instant) -> Result<(), WriteError> {
        let Some(revision) = Archiving::written_revision(reply) else { return Ok(()) };
        self.await_revision_offsite(revision, deadline).await
    }

    /// Whether writes to this key wait until they are archived.
    pub(crate) fn is_offsite_key(&self, key: &[u8]) -> bool {
        self.0.archiving.get().is_some_and(|archiving| archiving.is_offsite_key(key))
    }

    /// Like [`Self::await_offsite`], for everything up to a revision.
    pub(crate) async fn await_revision_offsite(&self, revision: Revision, deadline: Instant) -> Result<(), WriteError> {
        self.archiving().map_err(WriteError::OutcomeUnknown)?.offsite(revision, deadline).await
    }
}
