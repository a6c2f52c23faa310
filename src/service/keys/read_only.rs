//! Transactions that are run, or checked, on local state instead of through the log.
//!
//! A read-only transaction is linearizable, and is authorized on the state that it reads; one that may take long runs
//! on a blocking thread, and shares the limit on scans with listings.

use tokio::sync::OwnedSemaphorePermit;

use super::KeyService;
use super::queries::read_error;
use crate::clock::{self, Instant};
use crate::node::{ReadError, WriteError};
use crate::service::{Caller, ServiceError};
use crate::state::{INLINE_COST_MAX, PastReads, Rejection, RequestId, Txn, TxnReply};
use crate::telemetry::stages::{self, Stage};

impl KeyService {
    /// Runs a transaction that [is read-only](Txn::is_read_only).
    pub(super) async fn read_txn(
        &self,
        caller: &Caller,
        txn: Txn,
        deadline: Instant,
    ) -> Result<TxnReply, ServiceError> {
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
    pub(super) async fn admit_history_reads(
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
    pub(super) fn reads_past_ranges_first(&self, txn: &Txn, is_stored: bool) -> bool {
        txn.reads_past_ranges() && (is_stored || !txn.is_read_only())
    }

    /// Reads the ranges at past revisions of a write. Returns the transaction and the idempotency key to propose, and
    /// the results that its response will lack.
    pub(super) async fn read_past_ranges(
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
    pub(super) async fn check_history_reads(
        &self,
        caller: &Caller,
        txn: &Txn,
        deadline: Instant,
    ) -> Result<(), ServiceError> {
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
}

/// Merges the ranges that were read at past revisions before the write into the write's outcome.
pub(super) fn with_past_reads(
    outcome: Result<TxnReply, WriteError>,
    reads: Option<PastReads>,
) -> Result<TxnReply, WriteError> {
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
