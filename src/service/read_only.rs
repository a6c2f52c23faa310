//! Transactions that are run, or checked, on local state instead of through the log.
//!
//! A read-only transaction is linearizable, and is authorized on the state that it reads; one that may take long runs
//! on a blocking thread, and shares the limit on scans with listings.

use super::{Caller, Service, ServiceError};
use crate::clock::{self, Instant};
use crate::node::{ReadError, WriteError};
use crate::state::{INLINE_COST_MAX, Rejection, Txn, TxnReply};
use crate::telemetry::stages::{self, Stage};

impl Service {
    /// Runs a transaction that [is read-only](Txn::is_read_only).
    pub(super) async fn read_txn(
        &self,
        caller: &Caller,
        txn: Txn,
        deadline: Instant,
    ) -> Result<TxnReply, ServiceError> {
        stages::enter(Stage::ReadBarrier);
        let reader = self.node.reader_for(&txn, deadline).await?;
        stages::enter(Stage::Read);
        let (principal, now, cost) = (caller.principal.clone(), clock::wall(), txn.cost());
        let read = move || settle(reader.read_txn(&txn, &principal, now));
        if cost > INLINE_COST_MAX { self.scan(Some(deadline), read).await } else { read() }
    }

    /// Refuses a transaction whose ranges at past revisions would keep every replica busy for long.
    pub(super) async fn check_history_reads(
        &self,
        caller: &Caller,
        txn: &Txn,
        deadline: Instant,
    ) -> Result<(), ServiceError> {
        stages::enter(Stage::ReadBarrier);
        let reader = self.node.reader_for(txn, deadline).await?;
        stages::enter(Stage::Read);
        let (txn, principal, now) = (txn.clone(), caller.principal.clone(), clock::wall());
        self.scan(Some(deadline), move || settle(reader.check_history_reads(&txn, &principal, now))).await
    }
}

/// A rejection is reported as if the transaction had gone through the log.
fn settle<T>(outcome: Result<Result<T, Rejection>, impl Into<ReadError>>) -> Result<T, ServiceError> {
    Ok(outcome.map_err(|error| ServiceError::Read(error.into()))?.map_err(WriteError::Rejected)?)
}
