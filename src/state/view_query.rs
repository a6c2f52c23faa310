//! Queries and read-only transactions on a pinned view, with the results that they would have in the log (`query`,
//! `compare`).
//!
//! The replicated limits of a transaction do not apply here. Instead the caller limits memory and time, with a
//! [`QueryBudget`]. A query holds at most twice as many records as it returns, and reads no value that it does not
//! need.

use bytes::Bytes;

use super::command::{Compare, CompareTarget, OpReply, Query, SortBy, Span, Txn, TxnOp};
use super::interval::{Interval, successor};
use super::query::Rank;
use super::record::Record;
use super::scan::LiveScan;
use super::schema::stored_key;
use super::space::LiveValue;
use super::view::{StateView, ViewError};
use crate::storage::{Error, Order};
use crate::types::{KeyRange, Revision, Selector};

/// The memory that a record takes beside its key and value, in bytes by estimate.
pub(super) const RECORD_OVERHEAD_BYTES: usize = 160;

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

/// The result of a query.
#[derive(Debug, Clone, Default)]
pub(crate) struct QueryResult {
    pub(crate) records: Vec<Record>,
    /// How many keys the selector matches, before filters.
    pub(crate) count: u64,
    /// Whether the limit has left out records.
    pub(crate) more: bool,
}

impl Query {
    /// A query of the current state in key order, without filters.
    pub(super) fn plain(selector: Selector, limit: u32, keys_only: bool) -> Self {
        let (modified, created) = Default::default();
        Self {
            selector,
            limit,
            keys_only,
            revision: Revision::ZERO,
            modified,
            created,
            sort: SortBy::Key,
            descending: false,
        }
    }

    pub(super) fn accepts(&self, LiveValue { meta, .. }: &LiveValue) -> bool {
        self.modified.contains(meta.mod_revision) && self.created.contains(meta.create_revision)
    }

    pub(crate) fn is_filtered(&self) -> bool {
        self.modified != Span::default() || self.created != Span::default()
    }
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
    pub(super) fn revision_of(&self, query: &Query) -> Result<Revision, ViewError> {
        let (requested, newest) = (query.revision, self.revision());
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

    fn holds(&mut self, Compare { key, target, operator }: &Compare) -> Result<bool, QueryError> {
        let (space, at, key) = (&self.view.store.users, self.view.revision(), key.as_bytes());
        let test = |target: &CompareTarget, key: &[u8], live: Option<LiveValue>| {
            let meta = live.as_ref().map(|live| live.meta).unwrap_or_default();
            Ok::<_, Error>(operator.allows(match (target, live) {
                (CompareTarget::Value(operand), Some(live)) => space.value(key, live)?.cmp(operand),
                (CompareTarget::Version(operand), _) => meta.version.cmp(operand),
                (CompareTarget::CreateRevision(operand), _) => meta.create_revision.cmp(operand),
                (CompareTarget::ModRevision(operand), _) => meta.mod_revision.cmp(operand),
                (CompareTarget::Lease(operand), _) => meta.lease.get().cast_signed().cmp(&operand.get().cast_signed()),
                // A comparison with the value of an absent key never holds. Ranges can't be nested.
                (CompareTarget::Value(_), None) | (CompareTarget::Every { .. }, _) => return Ok(false),
            }))
        };
        let CompareTarget::Every { end, target } = target else { return Ok(test(target, key, space.find(key, at)?)?) };
        self.hold(0)?;
        let mut scan =
            LiveScan::over(space, Interval { start: key.clone(), end: end.clone() }, at, Order::Ascending, 1);
        let mut is_empty = true;
        while let Some((key, live)) = scan.next()? {
            is_empty = false;
            self.hold(0)?;
            if !test(target, &key, Some(live))? {
                return Ok(false);
            }
        }
        Ok(!is_empty || test(target, key, None)?)
    }

    fn query(&mut self, query: &Query) -> Result<QueryResult, QueryError> {
        let (space, at) = (&self.view.store.users, self.view.revision_of(query)?);
        let interval = match &query.selector {
            Selector::Range(range) => Interval::from(range),
            Selector::Key(key) => {
                let live = space.find(key.as_ref(), at)?;
                let mut result = QueryResult { count: u64::from(live.is_some()), ..QueryResult::default() };
                if let Some(live) = live.filter(|live| query.limit > 0 && query.accepts(live)) {
                    result.records = vec![self.record(key.as_bytes().clone(), live, query.keys_only)?];
                }
                return Ok(result);
            }
        };
        self.hold(0)?;
        match query.sort {
            _ if query.limit == 0 => Ok(QueryResult { count: space.count(&interval, at)?, ..QueryResult::default() }),
            SortBy::Key => self.by_key(query, &interval, at),
            SortBy::Version | SortBy::CreateRevision | SortBy::ModRevision | SortBy::Value => {
                self.sorted(query, interval, at)
            }
        }
    }

    /// Reads in key order, and stops at the limit.
    fn by_key(&mut self, query: &Query, interval: &Interval, at: Revision) -> Result<QueryResult, QueryError> {
        let (space, limit) = (&self.view.store.users, query.limit as usize);
        let order = if query.descending { Order::Descending } else { Order::Ascending };
        let mut scan = LiveScan::over(space, interval.clone(), at, order, limit)
            .with_read_ahead(!query.keys_only && !query.is_filtered());
        let mut result = QueryResult::default();
        while let Some((key, live)) = scan.next()? {
            result.count += 1;
            if !query.accepts(&live) {
                self.hold(0)?;
            } else if result.records.len() < limit {
                result.records.push(self.record(key, live, query.keys_only)?);
            } else {
                result.more = true;
                break;
            }
        }
        if let Some(last) = result.records.last().filter(|_| result.more) {
            result.count = space.count(interval, at)?;
            if !query.descending && !query.is_filtered() {
                space.remember_count(interval, successor(last.key.as_ref()), at, result.count - limit as u64);
            }
        }
        Ok(result)
    }

    /// Reads the whole range, and keeps the records that are first in the query's order.
    fn sorted(&mut self, query: &Query, interval: Interval, at: Revision) -> Result<QueryResult, QueryError> {
        let (space, limit, held_before) = (&self.view.store.users, query.limit as usize, self.held_bytes);
        let mut scan = LiveScan::over(space, interval, at, Order::Ascending, usize::MAX);
        let mut result = QueryResult::default();
        let mut best: Vec<(Rank, Bytes, LiveValue)> = Vec::new();
        let bytes = |rank: &Rank, key: &Bytes| RECORD_OVERHEAD_BYTES + rank.payload_len() + key.len();
        // The sort is stable and keys arrive in order, so ties stay in key order.
        let mut keep_best = |best: &mut Vec<(Rank, Bytes, LiveValue)>| {
            best.sort_by(|a, b| if query.descending { b.0.cmp(&a.0) } else { a.0.cmp(&b.0) });
            result.more |= best.len() > limit;
            best.truncate(limit);
        };
        while let Some((key, live)) = scan.next()? {
            result.count += 1;
            if !query.accepts(&live) {
                self.hold(0)?;
                continue;
            }
            let rank = Rank::of(query.sort, &key, live.meta, || space.value(&key, live.clone()))?;
            self.hold(bytes(&rank, &key))?;
            best.push((rank, key, live));
            if best.len() / 2 >= limit {
                keep_best(&mut best);
                self.held_bytes = held_before + best.iter().map(|(rank, key, _)| bytes(rank, key)).sum::<usize>();
            }
        }
        keep_best(&mut best);
        for (rank, key, live) in best {
            self.held_bytes -= bytes(&rank, &key);
            result.records.push(self.record(key, live, query.keys_only)?);
        }
        Ok(result)
    }

    fn record(&mut self, key: Bytes, live: LiveValue, keys_only: bool) -> Result<Record, QueryError> {
        let meta = live.meta;
        let value = if keys_only { Bytes::new() } else { self.view.store.users.value(&key, live)? };
        self.hold(RECORD_OVERHEAD_BYTES + key.len() + value.len())?;
        Ok(Record { key: stored_key(key)?, value, meta })
    }

    /// Adds to the memory that the request holds, and checks the budget.
    fn hold(&mut self, bytes: usize) -> Result<(), QueryError> {
        self.held_bytes += bytes;
        if (self.budget)(self.held_bytes) { Ok(()) } else { Err(QueryError::OverBudget) }
    }
}
