//! Writes, transactions and queries of keys.
//!
//! A read-only transaction runs on local state instead of through the log. It is linearizable, and is authorized on the
//! state that it reads. One that may take long runs on a blocking thread, and shares the limit on scans with listings.
//!
//! New leases are refused before they are proposed, once they fill this member's memory for clients. `apply` must never
//! refuse them, because members differ in their memory.

use std::cell::RefCell;
use std::sync::Arc;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::context::Context;
use super::stream_access::authorize;
use super::{Caller, Freshness, OverloadReason, Request, ServiceError, Write};
use crate::clock::{self, Instant};
use crate::node::{ReadError, WriteError};
use crate::state::{
    INLINE_COST_MAX, KeySpan, OpReply, PastReads, Permission, Rejection, RequestId, StateView, Txn, TxnOp, TxnReply,
};
use crate::telemetry::stages::{self, Stage};
use crate::types::{Key, KeyRange, LeaseId, Revision};
use queries::read_error;

pub(super) mod delete;
pub(super) mod queries;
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
        let reply = with_past_reads(outcome, past_reads)?;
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

    /// Runs a transaction that [is read-only](Txn::is_read_only).
    async fn read_txn(&self, caller: &Caller, txn: Txn, deadline: Instant) -> Result<TxnReply, ServiceError> {
        stages::enter(Stage::ReadBarrier);
        let reader = self.context.node.reader_for(&txn, deadline).await?;
        stages::enter(Stage::Read);
        let principal = caller.principal.clone();
        let now = clock::wall();
        let cost = txn.cost();
        let read = move || flatten_outcome(reader.read_txn(&txn, &principal, now));
        if cost > INLINE_COST_MAX {
            self.context.scan(Some(deadline), read).await
        } else {
            self.context.point_reads.run(deadline, read).await
        }
    }

    /// Waits for a permit if the transaction has several ranges at past revisions. Only its deadline limits their work.
    /// The scan must own the permit, because it continues when the request is cancelled.
    async fn admit_history_reads(
        &self,
        txn: &Txn,
        deadline: Instant,
    ) -> Result<Option<OwnedSemaphorePermit>, ServiceError> {
        if !txn.repeats_history_reads() {
            return Ok(None);
        }
        Box::pin(self.context.admission.history_scan(deadline)).await.map(Some).ok_or(ServiceError::DeadlinePassed)
    }

    /// Whether a transaction that goes through the log has ranges at past revisions that `apply` need not read.
    fn reads_past_ranges_first(&self, txn: &Txn, is_stored: bool) -> bool {
        txn.reads_past_ranges() && (is_stored || !txn.is_read_only())
    }

    /// Reads the ranges at past revisions of a write. Returns the transaction and the idempotency key to propose, and
    /// the results that its response will lack.
    async fn read_past_ranges(
        &self,
        caller: &Caller,
        mut txn: Txn,
        request: Option<RequestId>,
        deadline: Instant,
    ) -> Result<(Txn, Option<RequestId>, Option<PastReads>), ServiceError> {
        stages::enter(Stage::ReadBarrier);
        let reader = self.context.node.reader_for(&txn, deadline).await?;
        stages::enter(Stage::Read);
        let permit = self.admit_history_reads(&txn, deadline).await?;
        let principal = caller.principal.clone();
        let now = clock::wall();
        let read = move || {
            let _permit = permit;
            let has_time = &mut || clock::now() < deadline;
            let reads = reader.read_past_ranges(&mut txn, request.is_some(), (&principal, now), has_time);
            let reads = reads.map_err(read_error)?.map_err(WriteError::Rejected)?;
            Ok(match request {
                // With an idempotency key, `apply` adds these reads to the response, or returns the stored response of
                // an earlier attempt.
                Some(request) => (txn, Some(reads.attach(request)), Some(PastReads::default())),
                None => (txn, None, Some(reads)),
            })
        };
        self.context.scan(Some(deadline), read).await
    }

    /// Refuses a transaction whose ranges at past revisions would keep every replica busy for long.
    async fn check_history_reads(&self, caller: &Caller, txn: &Txn, deadline: Instant) -> Result<(), ServiceError> {
        stages::enter(Stage::ReadBarrier);
        let reader = self.context.node.reader_for(txn, deadline).await?;
        stages::enter(Stage::Read);
        let txn = txn.clone();
        let principal = caller.principal.clone();
        let now = clock::wall();
        self.context
            .scan(Some(deadline), move || flatten_outcome(reader.check_history_reads(&txn, &principal, now)))
            .await
    }

    /// Fails unless the transaction only renews the TTLs of keys, which would otherwise expire, or repeats a committed
    /// request.
    async fn refuse_new_leases(
        &self,
        caller: &Caller,
        txn: &Txn,
        idempotency_key: Option<RequestId>,
        deadline: Instant,
    ) -> Result<(), ServiceError> {
        let has_grant = txn.has(&|op| matches!(op, TxnOp::Grant { .. }));
        if has_grant && idempotency_key.is_none() {
            return Err(OverloadReason::Leases.into());
        }
        let request = Request { caller: caller.clone(), deadline, operation: Freshness::default() };
        let view = self.context.read(request, None).await?.view;
        let users = self.context.node.users();
        let principal = caller.principal.clone();
        let mut keys = keys_with_ttl(txn);
        // The refusal must not disclose whether another user's key has a TTL.
        let permissions = [Permission::Write, Permission::Lock];
        keys.retain(|key| users.check_any(&principal, &permissions, KeySpan::one(key.as_ref())).is_ok());
        let adds_lease = move || -> Result<bool, ReadError> {
            if let Some(id) = &idempotency_key
                && view.stored_name(&users, &principal, id)?.is_some()
            {
                return Ok(false);
            }
            for key in &keys {
                if !has_own_lease(&view, key)? {
                    return Ok(true);
                }
            }
            Ok(has_grant)
        };
        match self.context.point_reads.run(deadline, move || Ok(adds_lease()?)).await? {
            true => Err(OverloadReason::Leases.into()),
            false => Ok(()),
        }
    }
}

/// Merges the ranges that were read at past revisions before the write into the write's outcome.
fn with_past_reads(outcome: Result<TxnReply, WriteError>, reads: Option<PastReads>) -> Result<TxnReply, WriteError> {
    match (outcome, reads) {
        (Ok(reply), Some(reads)) => Ok(reads.complete(reply)),
        (Err(WriteError::Rejected(rejection)), Some(_)) => Err(PastReads::explain(rejection).into()),
        (outcome, _) => outcome,
    }
}

/// A rejection is reported as if the transaction had gone through the log.
fn flatten_outcome<T>(outcome: Result<Result<T, Rejection>, impl Into<ReadError>>) -> Result<T, ServiceError> {
    Ok(outcome.map_err(|error| ServiceError::Read(error.into()))?.map_err(WriteError::Rejected)?)
}

fn has_own_lease(view: &StateView, key: &Key) -> Result<bool, ReadError> {
    let lease = view.get(key)?.map_or(LeaseId::ZERO, |record| record.meta.lease);
    Ok(view.lease(lease)?.is_some_and(|lease| lease.key.is_some()))
}

/// The keys that any branch of the transaction puts with a TTL.
fn keys_with_ttl(txn: &Txn) -> Vec<Key> {
    let keys = RefCell::new(Vec::new());
    txn.has(&|op| {
        if let TxnOp::PutFor { key, .. } = op {
            keys.borrow_mut().push(key.clone());
        }
        false
    });
    keys.into_inner()
}
