//! Transactions on the published state, without the log: those that only read, and a check of those that read history.
//!
//! Guarantees: a read-only transaction has the outcome that it would have as the next entry of the log, limits and authorization
//! included. Leaves out: waiting until the published state is current (`node`), and the thread (`service`).

use super::command::{Principal, Txn, TxnOp, TxnReply};
use super::leases::Held;
use super::reader::StateReader;
use super::rejection::Rejection;
use super::scan::LiveScan;
use super::txn::{self, KEYS_MAX, Stop};
use crate::storage::{Error, Order};
use crate::types::{KeyRange, Revision, Selector};

/// The most rows that the ranges at past revisions of one transaction may read, beside those of the longest.
const HISTORY_ROWS_MAX: usize = 10 * KEYS_MAX;

impl Txn {
    /// Whether no operation in either branch changes anything.
    #[must_use]
    pub fn is_read_only(&self) -> bool {
        !self.has(&|operation| !matches!(operation, TxnOp::Get { .. } | TxnOp::Query(_)))
    }

    /// Whether [`StateReader::check_history_reads`] has anything to check.
    pub(crate) fn repeats_history_reads(&self) -> bool {
        self.history_reads().len() > 1
    }

    /// The ranges that it reads at a given revision, in all branches.
    fn history_reads(&self) -> Vec<(&KeyRange, Revision)> {
        let mut reads = Vec::new();
        for operation in self.success.iter().chain(&self.failure) {
            if let TxnOp::Txn(inner) = operation {
                reads.extend(inner.history_reads());
            } else if let TxnOp::Query(query) = operation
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
    pub(crate) fn read_txn(&self, txn: &Txn, principal: &Principal) -> Result<Result<TxnReply, Rejection>, Error> {
        if !txn.is_read_only() {
            return Ok(Err(Rejection::Malformed("a transaction that writes must go through the log".to_owned())));
        }
        let _era = self.store.era();
        let (store, applied) = (&*self.store, self.applied());
        let held = Held { store, revision: applied.revision, turn: applied.internal.turn };
        if let Err(rejection) = Stop::settle(applied.users.check_txn(principal, txn, &held))? {
            return Ok(Err(rejection));
        }
        Ok(txn::execute(store, txn, &applied, principal)?.map(|executed| executed.reply))
    }

    /// Refuses a transaction that would read the rows of very many deleted keys again and again. Blocks on the disk.
    ///
    /// The gap index does not reach far into the past, and `apply` can't count deleted keys, because replicas compact at different
    /// times. So this is checked before a transaction is proposed. One range alone is never refused.
    ///
    /// # Errors
    /// [`Rejection::TooManyKeys`]; or the local disk failed.
    pub(crate) fn check_history_reads(&self, txn: &Txn) -> Result<Result<(), Rejection>, Error> {
        let (mut total, mut longest) = (0, 0);
        for (range, revision) in txn.history_reads() {
            // Running the transaction reports a revision that can't be read.
            let Ok(_view) = self.view_at(revision) else { continue };
            let mut scan = LiveScan::new(&self.store.users, range, revision, Order::Ascending, usize::MAX);
            let mut live = 0;
            while live <= KEYS_MAX && scan.next()?.is_some() {
                live += 1;
            }
            (total, longest) = (total + scan.rows(), longest.max(scan.rows()));
            if total - longest > HISTORY_ROWS_MAX {
                return Ok(Err(Rejection::TooManyKeys { limit: KEYS_MAX as u64 }));
            }
        }
        Ok(Ok(()))
    }
}
