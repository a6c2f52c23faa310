//! Checks and proposes writes, and reports their outcome.
//!
//! Every write is reported as committed, as rejected with nothing changed, or as unknown. `raft` batches, forwards and
//! timestamps proposals. Size limits are checked before a write gets here.

use std::sync::Arc;
use std::time::Duration;

use super::read::barrier_error;
use crate::clock::Instant;
use crate::node::Node;
use crate::node::request::WriteError;
use crate::raft::{ProposeError, RaftNode};
use crate::state::{
    Command, Level, Operation, Principal, Rejection, Reply, RequestId, StateReader, TargetChange, Txn, TxnReply,
};
use crate::types::WallTime;

/// When a writer that was turned away may try again.
const RETRY_AFTER: Duration = Duration::from_secs(1);

impl Node {
    /// How much of what is applied waits for the disk, in percent of the most; there, writes stop until it is done. 0 while
    /// the node starts.
    #[must_use]
    pub fn apply_backlog_percent(&self) -> usize {
        self.raft().map_or(0, |raft| raft.reader().overlay_percent())
    }

    /// Proposes a transaction and waits for its outcome, no longer than to `deadline`. One that comes again under the same name, as
    /// `request`, is not done again. Raises the format level where that takes it ([`Txn::is_wide`], leases, names).
    ///
    /// # Errors
    /// [`WriteError`], also as [`Self::raise_level`]; only [`WriteError::OutcomeUnknown`] leaves open whether it was or will be done.
    pub async fn write(
        &self,
        txn: Txn,
        principal: Principal,
        request: Option<RequestId>,
        deadline: Instant,
    ) -> Result<TxnReply, WriteError> {
        let raft = self.raft().map_err(WriteError::NotReady)?;
        self.check_free_space(raft, &txn, request.is_some())?;
        if txn.is_wide() || txn.names_lease() || request.is_some() {
            self.prepare_wide(raft, &txn, deadline).await?;
        }
        // The leader stamps the time when it proposes.
        let command = Command { proposed_at: WallTime::ZERO, principal, request, operation: Operation::Txn(txn) };
        match self.submit(command, deadline).await? {
            Reply::Txn(reply) => Ok(reply),
            Reply::Target => Err(WriteError::OutcomeUnknown("the response belongs to another command".into())),
        }
    }

    /// The state on which a transaction can run without the log: it includes every write that was acknowledged before this call.
    /// Raises the format level as [`Self::write`] does.
    pub(crate) async fn reader_for(&self, txn: &Txn, deadline: Instant) -> Result<Arc<StateReader>, WriteError> {
        let raft = self.raft().map_err(WriteError::NotReady)?;
        if txn.is_wide() {
            self.prepare_wide(raft, txn, deadline).await?;
        }
        raft.read_barrier(deadline).await.map_err(|error| WriteError::before(barrier_error(error)))?;
        Ok(raft.reader())
    }

    /// No batch may hold what nobody could decode, nor what some members don't know.
    async fn prepare_wide(&self, raft: &RaftNode, txn: &Txn, deadline: Instant) -> Result<(), WriteError> {
        txn.check().map_err(Rejection::Malformed)?;
        if raft.reader().applied().level < Level::WIDE_TXNS {
            Box::pin(self.raise_level(Level::WIDE_TXNS, deadline)).await?;
        }
        Ok(())
    }

    /// Changes which places for backups are declared.
    ///
    /// # Errors
    /// As [`Self::write`].
    pub(in crate::node) async fn change_targets(
        &self,
        change: TargetChange,
        deadline: Instant,
    ) -> Result<(), WriteError> {
        self.command(Operation::Target(change), deadline).await
    }

    /// Proposes what is no transaction; it is so on return.
    pub(in crate::node) async fn command(&self, operation: Operation, deadline: Instant) -> Result<(), WriteError> {
        let command = Command { proposed_at: WallTime::ZERO, principal: self.principal(), request: None, operation };
        self.submit(command, deadline).await.map(drop)
    }

    /// Proposes a command as it is. Only [`Self::submit`] may call this.
    pub(super) async fn propose(&self, command: Command, deadline: Instant) -> Result<Reply, WriteError> {
        let raft = self.raft().map_err(WriteError::NotReady)?;
        let outcome = raft.propose(command, deadline).await.map_err(|error| match error {
            ProposeError::NoLeader | ProposeError::NotLeader(_) => WriteError::NoLeader,
            ProposeError::NoQuorum => WriteError::NoQuorum,
            ProposeError::Overloaded => WriteError::Overloaded { retry_after: RETRY_AFTER },
            ProposeError::Stopping => WriteError::NotReady("it is stopping".into()),
            ProposeError::Unknown(reason) => WriteError::OutcomeUnknown(reason),
        })?;
        Ok(outcome?)
    }
}
