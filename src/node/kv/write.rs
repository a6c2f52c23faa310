//! Checks and proposes transactions, and reports their outcome.
//!
//! Every write is reported as committed, as rejected with nothing changed, or as unknown. `raft` batches, forwards and
//! timestamps proposals. Size limits are checked before a write gets here.

use std::sync::Arc;

use super::read::barrier_error;
use crate::clock::Instant;
use crate::node::Node;
use crate::node::request::WriteError;
use crate::raft::RaftNode;
use crate::state::command::{Command, Operation};
use crate::state::{OrderedTxn, Principal, Rejection, Reply, RequestId, StateReader, Txn, TxnReply};
use crate::types::WallTime;

impl Node {
    /// Proposes a transaction and waits for its outcome until `deadline`.
    ///
    /// A retry with the same idempotency key (`request`) is not applied again.
    ///
    /// # Errors
    /// [`WriteError`]. The outcome is unknown only with [`WriteError::OutcomeUnknown`].
    pub async fn write(
        &self,
        txn: Txn,
        principal: Principal,
        request: Option<RequestId>,
        deadline: Instant,
    ) -> Result<TxnReply, WriteError> {
        self.commit_txn(Operation::Txn(txn), principal, request, deadline).await
    }

    /// Like [`Self::write`], but etcd's watches deliver the changes in the order of the operations.
    ///
    /// # Errors
    /// As [`Self::write`].
    pub async fn write_in_order(
        &self,
        txn: Txn,
        principal: Principal,
        request: Option<RequestId>,
        deadline: Instant,
    ) -> Result<TxnReply, WriteError> {
        let operation =
            if txn.has_several_operations() { Operation::OrderedTxn(OrderedTxn(txn)) } else { Operation::Txn(txn) };
        self.commit_txn(operation, principal, request, deadline).await
    }

    async fn commit_txn(
        &self,
        operation: Operation,
        principal: Principal,
        request: Option<RequestId>,
        deadline: Instant,
    ) -> Result<TxnReply, WriteError> {
        self.await_level(deadline).await.map_err(WriteError::before)?;
        self.await_rollback_check(deadline).await?;
        let raft = self.0.context.raft().map_err(WriteError::NotReady)?;
        if let Some(txn) = operation.txn() {
            check_shape(raft, txn)?;
        }
        // The leader stamps the time when it proposes.
        let command = Command { proposed_at: WallTime::ZERO, principal, request, operation };
        match self.1.submit(command, deadline).await? {
            Reply::Txn(reply) => Ok(reply),
            Reply::Done => Err(WriteError::OutcomeUnknown("the response belongs to another command".into())),
        }
    }

    /// The state on which a read-only transaction can run without the log. It includes every write that was
    /// acknowledged before this call.
    pub(crate) async fn reader_for(&self, txn: &Txn, deadline: Instant) -> Result<Arc<StateReader>, WriteError> {
        let context = &self.0.context;
        let raft = context.raft().map_err(WriteError::NotReady)?;
        check_shape(raft, txn)?;
        context.resumed(raft, deadline).await.map_err(WriteError::before)?;
        raft.read_barrier(deadline).await.map_err(|error| WriteError::before(barrier_error(error)))?;
        Ok(raft.reader())
    }
}

/// Rejects a transaction that a member could not decode, such as one that is nested too deeply.
fn check_shape(raft: &RaftNode, txn: &Txn) -> Result<(), Rejection> {
    if txn.is_extended() { txn.check_at(raft.reader().applied().level).map_err(Rejection::Malformed) } else { Ok(()) }
}
