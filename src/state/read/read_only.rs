//! Transactions on the published state, without the log: those that only read, and a check of those that read history.
//!
//! A read-only transaction has the outcome that it would have as the next entry of the log, limits and authorization
//! included. `node` waits until the published state is current, and `service` chooses the thread.

use std::sync::Arc;

use super::reader::StateReader;
use super::view::StateView;
use crate::state::access::caller::Principal;
use crate::state::apply::txn::{self, KEYS_MAX};
use crate::state::command::rejection::{Rejection, TxnAbort};
use crate::state::command::{ChangeOrder, Command, Operation, Txn, TxnOp, TxnReply};
use crate::state::mvcc::scan::LiveScan;
use crate::state::mvcc::schema::Applied;
use crate::storage::{Error, Order};
use crate::types::{KeyRange, Revision, Selector, WallTime};

/// The most rows that the ranges at past revisions of one transaction may read, not counting the longest range.
const HISTORY_ROWS_MAX: usize = 10 * KEYS_MAX;

impl Txn {
    /// Whether no operation in either branch changes anything.
    pub(crate) fn is_read_only(&self) -> bool {
        !self.has(&|operation| !matches!(operation, TxnOp::Get { .. } | TxnOp::Query(_)))
    }

    /// Whether any branch reads a range at an explicit revision.
    pub(crate) fn reads_past_ranges(&self) -> bool {
        self.reads_past_ranges_after(Revision::ZERO)
    }

    /// Whether any branch reads a range at an explicit revision above `revision`.
    pub(crate) fn reads_past_ranges_after(&self, revision: Revision) -> bool {
        self.history_reads().iter().any(|(_, at)| *at > revision)
    }

    /// Whether [`StateReader::check_history_reads`] has anything to check.
    pub(crate) fn repeats_history_reads(&self) -> bool {
        self.history_reads().len() > 1
    }

    /// The ranges that the transaction reads at an explicit revision, in all branches.
    fn history_reads(&self) -> Vec<(&KeyRange, Revision)> {
        let mut reads = Vec::new();
        for operation in self.operations() {
            if let TxnOp::Query(query) = operation
                && let Selector::Range(range) = &query.selector
                && query.revision != Revision::ZERO
            {
                reads.push((range, query.revision));
            }
        }
        reads
    }
}

impl StateReader {
    /// Runs a transaction that [is read-only](Txn::is_read_only) on the newest published state. Blocks on the disk.
    ///
    /// # Errors
    /// The [`Rejection`] that applying it would give; or the local disk failed.
    pub(crate) fn read_txn(
        &self,
        txn: &Txn,
        principal: &Principal,
        now: WallTime,
    ) -> Result<Result<TxnReply, Rejection>, Error> {
        if !txn.is_read_only() {
            return Ok(Err(Rejection::Malformed("a transaction that writes must go through the log".to_owned())));
        }
        let _read_epoch = self.store.read_epoch();
        let applied = match self.authorize(txn, principal, now)? {
            Ok(applied) => applied,
            Err(rejection) => return Ok(Err(rejection)),
        };
        TxnAbort::split(
            txn::execute(&self.store, txn, &applied, principal, ChangeOrder::ByKey).map(|effects| effects.reply),
        )
    }

    /// The newest published state, if the caller is authorized to run the transaction on it.
    pub(in crate::state) fn authorize(
        &self,
        txn: &Txn,
        principal: &Principal,
        now: WallTime,
    ) -> Result<Result<Arc<Applied>, Rejection>, Error> {
        let read_epoch = self.store.read_epoch();
        let applied = self.applied();
        let view = StateView::new(Arc::clone(&self.store), read_epoch, applied.revision, applied.internal.turn);
        let operation = Operation::Txn(txn.clone());
        let command = Command { proposed_at: now, principal: principal.clone(), request: None, operation };
        let authorized = view.authorize(&applied.users, &command, now)?;
        Ok(authorized.map(|()| applied))
    }

    /// Refuses a transaction whose ranges at past revisions would scan too many rows. Blocks on the disk.
    ///
    /// A read at an old revision can't always skip deleted keys. `apply` can't enforce this limit, because replicas
    /// compact at different times and would count different rows. So the check runs before the proposal, on the ranges
    /// that have not been read already. A single range is never refused.
    ///
    /// # Errors
    /// [`Rejection::Malformed`] with the reason, or that the caller is not authorized; or the local disk failed.
    pub(crate) fn check_history_reads(
        &self,
        txn: &Txn,
        principal: &Principal,
        now: WallTime,
    ) -> Result<Result<(), Rejection>, Error> {
        // Authorize first, because a rejection reveals something about the keys in the ranges.
        let newest = match self.authorize(txn, principal, now)? {
            Ok(applied) => applied.revision,
            Err(rejection) => return Ok(Err(rejection)),
        };
        let mut total = 0;
        let mut longest = 0;
        for (range, revision) in txn.history_reads() {
            // Skip a compacted or future revision: `apply` reports that error.
            let Ok(_view) = self.view_at(revision) else { continue };
            let mut scan = LiveScan::new(&self.store.users, range, revision, Order::Ascending, usize::MAX);
            // A replica that restarted after `revision` can't use its gap index for this read. Count that worst case.
            if revision < newest {
                scan.ignore_gaps();
            }
            let mut live = 0;
            while live <= KEYS_MAX && scan.next()?.is_some() {
                live += 1;
            }
            total += scan.rows();
            longest = longest.max(scan.rows());
            if total - longest > HISTORY_ROWS_MAX {
                return Ok(Err(Rejection::Malformed(format!(
                    "its ranges at past revisions pass more than {HISTORY_ROWS_MAX} keys, including deleted ones; \
                     send them separately, or compact the history"
                ))));
            }
        }
        Ok(Ok(()))
    }
}
