//! Writes, transactions and queries of keys.

use std::sync::Arc;

use tokio::sync::Semaphore;

use super::context::Context;
use super::stream_access::authorize;
use super::{Caller, Request, ServiceError, Write};
use crate::node::WriteError;
use crate::state::{OpReply, Permission, RequestId, TxnReply};
use crate::telemetry::stages::{self, Stage};
use crate::types::{KeyRange, Revision};

mod changes;
mod delete;
mod lease_limit;
pub(super) mod queries;
mod read_only;
pub(super) mod undo;

/// The operations on keys. Leases and locks write through it too.
pub(crate) struct KeyService {
    context: Arc<Context>,
    /// Limits the writes that read a range to estimate their response. They do not wait for the scans of readers.
    estimates: Arc<Semaphore>,
}

/// Whether the operation with this response put or deleted a key.
pub(crate) fn changes_keys(response: &OpReply) -> bool {
    match response {
        OpReply::Put { .. } | OpReply::Updated { .. } => true,
        OpReply::Delete { deleted } | OpReply::Revoked { deleted, .. } => *deleted > 0,
        OpReply::Taken { records } => !records.is_empty(),
        OpReply::Txn { responses, .. } => responses.iter().any(changes_keys),
        OpReply::Get { .. } | OpReply::Found { .. } | OpReply::Granted { .. } => false,
    }
}

impl KeyService {
    pub(super) fn new(context: Arc<Context>, scans_max: usize) -> Self {
        Self { context, estimates: Arc::new(Semaphore::new(scans_max)) }
    }

    /// Proposes a transaction. Also waits until it is archived off-site, if the caller or an off-site rule requires
    /// that. A read-only transaction is served as a linearizable read.
    pub(crate) async fn write(&self, request: Request<Write>) -> Result<TxnReply, ServiceError> {
        let Request { caller, deadline, operation } = request;
        let Write { txn, bytes, offsite, idempotency_key } = operation;
        if let Some(trail) = &caller.trail {
            txn.for_each_access(&mut |right, keys| trail.note(&[right], keys));
        }
        let idempotency_key = idempotency_key.map(|id| RequestId { key: caller.scoped_idempotency_key(&id.key), ..id });
        if txn.may_grant_lease() && !self.context.client_memory.has_space_for_lease() {
            Box::pin(self.refuse_new_leases(&caller, &txn, idempotency_key.clone(), deadline)).await?;
        }
        let offsite = offsite || self.context.node.must_be_offsite(&txn);
        if offsite {
            self.context.node.can_be_offsite()?;
        }
        let (txn, idempotency_key, past_reads) = match self.reads_past_ranges_first(&txn, idempotency_key.is_some()) {
            true => Box::pin(self.read_past_ranges(&caller, txn, idempotency_key, deadline)).await?,
            false => (txn, idempotency_key, None),
        };
        if txn.repeats_history_reads() {
            Box::pin(self.check_history_reads(&caller, &txn, deadline)).await?;
        }
        // The response to a request with an idempotency key is stored, which is a write.
        if idempotency_key.is_none() && txn.is_read_only() {
            return Box::pin(self.read_txn(&caller, txn, deadline)).await;
        }
        stages::enter(Stage::Queue);
        let node = &self.context.node;
        let backlog =
            || node.apply_backlog_percent().max(super::write_limit::garbage_backlog(node.excess_garbage_lag(bytes)));
        let write_permit = self.context.admission.writes.begin(bytes, backlog, caller.retries, deadline).await?;
        let outcome = match self.context.etcd.ordering {
            true => node.write_in_order(txn, caller.principal, idempotency_key, deadline).await,
            false => node.write(txn, caller.principal, idempotency_key, deadline).await,
        };
        // The latency of a write that found no leader says nothing about write capacity, so it is not sampled.
        if matches!(outcome, Ok(_) | Err(WriteError::Rejected(_) | WriteError::OutcomeUnknown(_))) {
            write_permit.end();
        }
        if matches!(outcome, Ok(_) | Err(WriteError::Rejected(_))) {
            stages::enter(Stage::Respond);
        }
        let reply = read_only::with_past_reads(outcome, past_reads)?;
        if let Some(trail) = caller.trail.as_ref().filter(|_| reply.responses.iter().any(changes_keys)) {
            trail.note_created(reply.revision);
        }
        if offsite {
            stages::enter(Stage::Offsite);
            Box::pin(self.context.node.await_offsite(&reply, deadline)).await?;
        }
        Ok(reply)
    }

    /// Whether a streamed listing at this revision may send its next chunk.
    pub(crate) fn check_listing(
        &self,
        caller: &Caller,
        range: &KeyRange,
        revision: Revision,
    ) -> Result<(), ServiceError> {
        self.context.node.check_pinned(revision)?;
        authorize(&self.context.node, caller, &[Permission::Read], range.into())
    }
}
