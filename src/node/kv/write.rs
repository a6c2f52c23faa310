//! Checks and proposes transactions, and reports their outcome.
//!
//! Every write is reported as committed, as rejected with nothing changed, or as unknown. `raft` batches, forwards and
//! timestamps proposals. Size limits are checked before a write gets here.

use std::sync::Arc;

use super::read::barrier_error;
use super::submit::Submitter;
use crate::clock::Instant;
use crate::node::cluster::format_level::FormatLevel;
use crate::node::context::Context;
use crate::node::request::WriteError;
use crate::raft::RaftNode;
use crate::state::command::{ChangeOrder, Command, Operation};
use crate::state::{Level, OrderedTxn, Principal, Rejection, Reply, RequestId, StateReader, Txn, TxnReply};
use crate::types::WallTime;

/// The write path of transactions.
pub(in crate::node) struct Writer {
    context: Arc<Context>,
    level: Arc<FormatLevel>,
}

impl Writer {
    pub(in crate::node) fn new(context: Arc<Context>, level: Arc<FormatLevel>) -> Self {
        Self { context, level }
    }

    /// Proposes a transaction and waits for its outcome.
    pub(in crate::node) async fn write(
        &self,
        submitter: &Submitter,
        txn: Txn,
        order: ChangeOrder,
        principal: Principal,
        request: Option<RequestId>,
        deadline: Instant,
    ) -> Result<TxnReply, WriteError> {
        let raft = self.context.raft().map_err(WriteError::NotReady)?;
        if txn.is_extended() || txn.uses_lease() || request.is_some() {
            self.prepare_extended(submitter, raft, &txn, deadline).await?;
        }
        let is_ordered = order == ChangeOrder::AsWritten
            && txn.has_several_operations()
            && raft.reader().applied().level >= Level::ORDERED_TXNS;
        let operation = if is_ordered { Operation::OrderedTxn(OrderedTxn(txn)) } else { Operation::Txn(txn) };
        // The leader stamps the time when it proposes.
        let command = Command { proposed_at: WallTime::ZERO, principal, request, operation };
        match submitter.submit(command, deadline).await? {
            Reply::Txn(reply) => Ok(reply),
            Reply::Done => Err(WriteError::OutcomeUnknown("the response belongs to another command".into())),
        }
    }

    /// The state on which a read-only transaction can run without the log.
    pub(in crate::node) async fn reader_for(
        &self,
        submitter: &Submitter,
        txn: &Txn,
        deadline: Instant,
    ) -> Result<Arc<StateReader>, WriteError> {
        let raft = self.context.raft().map_err(WriteError::NotReady)?;
        if txn.is_extended() {
            self.prepare_extended(submitter, raft, txn, deadline).await?;
        }
        self.context.resumed(raft, deadline).await.map_err(WriteError::before)?;
        raft.read_barrier(deadline).await.map_err(|error| WriteError::before(barrier_error(error)))?;
        Ok(raft.reader())
    }

    /// Ensures that every member can decode the transaction.
    async fn prepare_extended(
        &self,
        submitter: &Submitter,
        raft: &RaftNode,
        txn: &Txn,
        deadline: Instant,
    ) -> Result<(), WriteError> {
        let level = raft.reader().applied().level;
        // The submitter checks the level of a large transaction, on current state.
        if !txn.has_many_operations() {
            txn.check_at(level).map_err(Rejection::Malformed)?;
        }
        if level < Level::EXTENDED_TXNS {
            Box::pin(self.level.raise(submitter, Level::EXTENDED_TXNS, deadline)).await?;
        }
        Ok(())
    }
}
