//! Queries and read-only transactions on a pinned view, with the results that they would have in the log (`query`).
//!
//! The replicated limits of a transaction do not apply here. Instead the caller limits memory and time, with a
//! [`QueryBudget`].

use bytes::Bytes;

use super::query::{QueryResult, RECORD_OVERHEAD_BYTES, ReadCost, RecordReader};
use super::view::{StateView, ViewError};
use crate::state::command::{Compare, CompareTarget, OpReply, Query, SortBy, Txn, TxnOp};
use crate::state::mvcc::interval::{Interval, successor};
use crate::state::mvcc::record::Record;
use crate::state::mvcc::scan::LiveScan;
use crate::state::mvcc::schema::stored_key;
use crate::state::mvcc::space::{LiveValue, RecordSpace};
use crate::storage::{Error, Order};
use crate::types::{KeyRange, Revision, Selector};

/// Called before each range and for each key that is read, with the bytes that the results take so far. Returns whether
/// to continue.
pub(crate) type QueryBudget<'a> = &'a mut dyn FnMut(usize) -> bool;

/// Why a query on a view has no result.
#[derive(Debug, thiserror::Error)]
pub(crate) enum QueryError {
    #[error(transparent)]
    Revision(#[from] ViewError),
    #[error(transparent)]
    Storage(#[from] Error),
    #[error("the query has used up its memory or its time")]
    OverBudget,
    #[error("a transaction that writes must go through the log")]
    NotReadOnly,
}

impl StateView {
    /// Runs a query at its revision, or at the view's if it names none. Blocks on the disk.
    pub(crate) fn query(&self, query: &Query, budget: QueryBudget<'_>) -> Result<QueryResult, QueryError> {
        ViewReader { view: self, budget, held_bytes: 0 }.query(query)
    }

    /// Runs a transaction that [is read-only](Txn::is_read_only). Returns whether its comparisons held, and its
    /// responses. Blocks on the disk.
    pub(crate) fn query_txn(&self, txn: &Txn, budget: QueryBudget<'_>) -> Result<(bool, Vec<OpReply>), QueryError> {
        ViewReader { view: self, budget, held_bytes: 0 }.txn(txn)
    }

    /// Counts a range of which a page has returned the first keys. Remembers the count of the rest, from `next` on,
    /// because the next page asks for it. Blocks on the disk.
    pub(crate) fn count_for_page(&self, range: &KeyRange, next: Bytes, returned: u64) -> Result<u64, Error> {
        let count = self.count(range)?;
        self.store.users.remember_count(&Interval::from(range), next, self.revision(), count - returned);
        Ok(count)
    }

    /// The revision that a query reads. It may precede the view's revision, because the view's read epoch keeps every
    /// version from the compaction revision on.
    pub(in crate::state) fn revision_of(&self, query: &Query) -> Result<Revision, ViewError> {
        let requested = query.revision;
        let newest = self.revision();
        if requested == Revision::ZERO {
            return Ok(newest);
        }
        if requested > newest {
            return Err(ViewError::Future { requested, newest });
        }
        let oldest = self.store.published.load().compacted;
        if requested < oldest { Err(ViewError::Compacted { requested, oldest }) } else { Ok(requested) }
    }
}

/// One request in progress.
struct ViewReader<'a, 'b> {
    view: &'a StateView,
    budget: QueryBudget<'b>,
    held_bytes: usize,
}

impl ViewReader<'_, '_> {
    fn txn(&mut self, txn: &Txn) -> Result<(bool, Vec<OpReply>), QueryError> {
        let mut succeeded = true;
        for compare in &txn.compares {
            succeeded = succeeded && self.holds(compare)?;
        }
        let branch = if succeeded { &txn.success } else { &txn.failure };
        Ok((succeeded, branch.iter().map(|operation| self.operation(operation)).collect::<Result<_, _>>()?))
    }

    fn operation(&mut self, operation: &TxnOp) -> Result<OpReply, QueryError> {
        match operation {
            &TxnOp::Get { ref selector, limit, keys_only } => {
                let QueryResult { records, count, .. } =
                    self.query(&Query::plain(selector.clone(), limit, keys_only))?;
                Ok(OpReply::Get { records, count, keys_only })
            }
            TxnOp::Query(query) => {
                let QueryResult { records, count, more } = self.query(query)?;
                Ok(OpReply::Found { records, count, more, keys_only: query.keys_only })
            }
            TxnOp::Txn(txn) => self.txn(txn).map(|(succeeded, responses)| OpReply::Txn { succeeded, responses }),
            TxnOp::Put { .. }
            | TxnOp::Delete { .. }
            | TxnOp::Update { .. }
            | TxnOp::Take { .. }
            | TxnOp::Grant { .. }
            | TxnOp::Revoke { .. }
            | TxnOp::PutFor { .. } => Err(QueryError::NotReadOnly),
        }
    }

    fn holds(&mut self, compare: &Compare) -> Result<bool, QueryError> {
        if matches!(compare.target, CompareTarget::Every { .. }) {
            self.hold(0)?;
        }
        compare.holds(self)
    }

    fn query(&mut self, query: &Query) -> Result<QueryResult, QueryError> {
        let space = &self.view.store.users;
        let at = self.view.revision_of(query)?;
        let interval = match &query.selector {
            Selector::Range(range) => Interval::from(range),
            Selector::Key(key) => {
                let found = space.find(key.as_ref(), at)?.map(|live| Ok((key.as_bytes().clone(), live)));
                // Sorting one key by its value would read it needlessly.
                return Query { sort: SortBy::Key, ..query.clone() }.evaluate(self, found.into_iter());
            }
        };
        self.hold(0)?;
        if query.limit == 0 {
            return Ok(QueryResult { count: space.count(&interval, at)?, ..QueryResult::default() });
        }
        let is_by_key = query.sort == SortBy::Key;
        let order = if is_by_key && query.descending { Order::Descending } else { Order::Ascending };
        let expected = if is_by_key { query.limit as usize } else { usize::MAX };
        let mut scan = LiveScan::over(space, interval.clone(), at, order, expected)
            .with_read_ahead(is_by_key && !query.keys_only && !query.is_filtered());
        let mut result = query.evaluate(self, std::iter::from_fn(|| scan.next().transpose()))?;
        if let Some(last) = result.records.last().filter(|_| is_by_key && result.more) {
            result.count = space.count(&interval, at)?;
            if !query.descending && !query.is_filtered() {
                space.remember_count(
                    &interval,
                    successor(last.key.as_ref()),
                    at,
                    result.count - u64::from(query.limit),
                );
            }
        }
        Ok(result)
    }

    /// Adds to the memory that the request holds, and checks the budget.
    fn hold(&mut self, bytes: usize) -> Result<(), QueryError> {
        self.held_bytes += bytes;
        if (self.budget)(self.held_bytes) { Ok(()) } else { Err(QueryError::OverBudget) }
    }
}

impl<'a> RecordReader<'a> for ViewReader<'a, '_> {
    type Error = QueryError;

    fn source(&self) -> (&'a RecordSpace, Revision) {
        (&self.view.store.users, self.view.revision())
    }

    fn has_signed_leases(&self) -> bool {
        true
    }

    fn charge(&mut self, cost: ReadCost<'_>) -> Result<(), QueryError> {
        match cost {
            ReadCost::ComparedKey => self.hold(0)?,
            ReadCost::PassedKey(bytes) => self.hold(bytes)?,
            ReadCost::Released(bytes) => self.held_bytes -= bytes,
            ReadCost::ComparedValue(_) => {}
        }
        Ok(())
    }

    fn value_in_range(&mut self, key: &[u8], live: LiveValue) -> Result<Bytes, QueryError> {
        Ok(self.view.store.users.value(key, live)?)
    }

    fn returned(&mut self, key: Bytes, live: LiveValue, keys_only: bool) -> Result<Record, QueryError> {
        let meta = live.meta;
        let value = if keys_only { Bytes::new() } else { self.view.store.users.value(&key, live)? };
        self.hold(RECORD_OVERHEAD_BYTES + key.len() + value.len())?;
        Ok(Record { key: stored_key(key)?, value, meta })
    }
}
