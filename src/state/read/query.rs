//! Evaluates comparisons and queries with etcd's semantics, for transactions in the log (`txn`) and for reads of a view
//! (`view_query`).
//!
//! A comparison sees the state before the transaction. Over a range, it holds if it holds for every key. A range
//! without keys is compared like an absent key.
//!
//! The steps of a query run in etcd's order: selector, revision filters, sort, limit. Records with equal sort values stay in key
//! order. A query holds at most twice as many records as it returns, and reads no value that it does not need.

use std::cmp::Ordering;

use bytes::Bytes;

use crate::state::command::{Compare, CompareOperator, CompareTarget, Query, SortBy, Span};
use crate::state::mvcc::interval::Interval;
use crate::state::mvcc::record::{Record, RecordMeta};
use crate::state::mvcc::scan::LiveScan;
use crate::state::mvcc::space::{LiveValue, RecordSpace};
use crate::storage::{Error, Order};
use crate::types::{Revision, Selector};

/// The memory that a record takes beside its key and value, in bytes by estimate.
pub(in crate::state) const RECORD_OVERHEAD_BYTES: usize = 160;

/// The source of the records that comparisons and queries read, and the limits on that work.
pub(in crate::state) trait RecordReader<'a> {
    type Error: From<Error>;

    /// The records, and the revision that comparisons see.
    fn source(&self) -> (&'a RecordSpace, Revision);

    /// Lease ids are unsigned in the log below format level 9.
    fn has_signed_leases(&self) -> bool;

    fn charge(&mut self, cost: ReadCost<'_>) -> Result<(), Self::Error>;

    /// Reads a value to compare or sort a range.
    fn value_in_range(&mut self, key: &[u8], live: LiveValue) -> Result<Bytes, Self::Error>;

    /// Reads a record to return it.
    fn returned(&mut self, key: Bytes, live: LiveValue, keys_only: bool) -> Result<Record, Self::Error>;
}

/// Work that a [`RecordReader`] may limit.
#[derive(Clone, Copy)]
pub(in crate::state) enum ReadCost<'a> {
    /// A key in a compared range.
    ComparedKey,
    /// The value of a single compared key.
    ComparedValue(&'a Bytes),
    /// A key that a query passes, with the memory that sorting takes for it.
    PassedKey(usize),
    /// Memory that sorting no longer takes.
    Released(usize),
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

/// The sort key of a record. All records of one query have the same variant.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Rank {
    Number(u64),
    Bytes(Bytes),
}

impl Rank {
    /// Calls `value` only to sort by value.
    fn of<E>(by: SortBy, key: &Bytes, meta: RecordMeta, value: impl FnOnce() -> Result<Bytes, E>) -> Result<Self, E> {
        Ok(match by {
            SortBy::Key => Self::Bytes(key.clone()),
            SortBy::Version => Self::Number(meta.version),
            SortBy::CreateRevision => Self::Number(meta.create_revision.get()),
            SortBy::ModRevision => Self::Number(meta.mod_revision.get()),
            SortBy::Value => Self::Bytes(value()?),
        })
    }

    fn payload_len(&self) -> usize {
        match self {
            Self::Number(_) => 0,
            Self::Bytes(bytes) => bytes.len(),
        }
    }
}

impl Query {
    /// A query of the current state in key order, without filters.
    pub(in crate::state) fn plain(selector: Selector, limit: u32, keys_only: bool) -> Self {
        Self {
            selector,
            limit,
            keys_only,
            revision: Revision::ZERO,
            modified: Default::default(),
            created: Default::default(),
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

    /// Filters, sorts and limits the `selected` keys. They come in ascending order, unless the query sorts by key: then
    /// they come in its order, and are read and counted only up to the limit.
    pub(in crate::state) fn evaluate<'a, R: RecordReader<'a>>(
        &self,
        reader: &mut R,
        selected: impl Iterator<Item = Result<(Bytes, LiveValue), Error>>,
    ) -> Result<QueryResult, R::Error> {
        let limit = self.limit as usize;
        let mut result = QueryResult::default();
        let mut best = Vec::new();
        for next in selected {
            let (key, live) = next?;
            result.count += 1;
            if limit == 0 || !self.accepts(&live) {
                reader.charge(ReadCost::PassedKey(0))?;
            } else if self.sort != SortBy::Key {
                let rank = Rank::of(self.sort, &key, live.meta, || reader.value_in_range(&key, live.clone()))?;
                let ranked = RankedKey { rank, key, live };
                reader.charge(ReadCost::PassedKey(ranked.bytes()))?;
                best.push(ranked);
                if best.len() / 2 >= limit {
                    result.more |= self.keep_best(reader, &mut best)?;
                }
            } else if result.records.len() < limit {
                result.records.push(reader.returned(key, live, self.keys_only)?);
            } else {
                result.more = true;
                break;
            }
        }
        result.more |= self.keep_best(reader, &mut best)?;
        for ranked in best {
            reader.charge(ReadCost::Released(ranked.bytes()))?;
            result.records.push(reader.returned(ranked.key, ranked.live, self.keys_only)?);
        }
        Ok(result)
    }

    /// Sorts, and drops the keys beyond the limit. Returns whether there were any.
    fn keep_best<'a, R: RecordReader<'a>>(&self, reader: &mut R, best: &mut Vec<RankedKey>) -> Result<bool, R::Error> {
        // The sort is stable and keys arrive in order, so ties stay in key order.
        best.sort_by(|a, b| if self.descending { b.rank.cmp(&a.rank) } else { a.rank.cmp(&b.rank) });
        let released = best.drain(best.len().min(self.limit as usize)..).map(|ranked| ranked.bytes()).sum();
        reader.charge(ReadCost::Released(released)).map(|()| released > 0)
    }
}

struct RankedKey {
    rank: Rank,
    key: Bytes,
    live: LiveValue,
}

impl RankedKey {
    fn bytes(&self) -> usize {
        RECORD_OVERHEAD_BYTES + self.rank.payload_len() + self.key.len()
    }
}

impl Compare {
    /// Evaluates any comparison but [`CompareTarget::UnchangedSince`], in the log or on a view.
    pub(in crate::state) fn holds<'a, R: RecordReader<'a>>(&self, reader: &mut R) -> Result<bool, R::Error> {
        let (space, at) = reader.source();
        let key = self.key.as_bytes();
        let CompareTarget::Every { end, target } = &self.target else {
            return self.holds_for(reader, &self.target, key, space.find(key, at)?);
        };
        // Start with a small chunk, because the first key may decide the comparison.
        let mut scan =
            LiveScan::over(space, Interval { start: key.clone(), end: end.clone() }, at, Order::Ascending, 1);
        let mut is_empty = true;
        while let Some((key, live)) = scan.next()? {
            is_empty = false;
            reader.charge(ReadCost::ComparedKey)?;
            if !self.holds_for(reader, target, &key, Some(live))? {
                return Ok(false);
            }
        }
        Ok(!is_empty || self.holds_for(reader, target, key, None)?)
    }

    fn holds_for<'a, R: RecordReader<'a>>(
        &self,
        reader: &mut R,
        target: &CompareTarget,
        key: &[u8],
        live: Option<LiveValue>,
    ) -> Result<bool, R::Error> {
        let meta = live.as_ref().map(|live| live.meta).unwrap_or_default();
        Ok(self.operator.allows(match (target, live) {
            (CompareTarget::Value(operand), Some(live)) if matches!(self.target, CompareTarget::Every { .. }) => {
                reader.value_in_range(key, live)?.cmp(operand)
            }
            (CompareTarget::Value(operand), Some(live)) => {
                let value = reader.source().0.value(key, live)?;
                reader.charge(ReadCost::ComparedValue(&value))?;
                value.cmp(operand)
            }
            (CompareTarget::Version(operand), _) => meta.version.cmp(operand),
            (CompareTarget::CreateRevision(operand), _) => meta.create_revision.cmp(operand),
            (CompareTarget::ModRevision(operand), _) => meta.mod_revision.cmp(operand),
            (CompareTarget::Lease(operand), _) if reader.has_signed_leases() => {
                meta.lease.signed().cmp(&operand.signed())
            }
            (CompareTarget::Lease(operand), _) => meta.lease.cmp(operand),
            // A comparison with the value of an absent key never holds. Ranges can't be nested.
            (CompareTarget::Value(_), None) | (CompareTarget::Every { .. } | CompareTarget::UnchangedSince(_), _) => {
                return Ok(false);
            }
        }))
    }
}

impl CompareOperator {
    /// Whether the operator holds, given the ordering of its left and right side.
    pub(crate) fn allows(self, ordering: Ordering) -> bool {
        match self {
            CompareOperator::Equal => ordering == Ordering::Equal,
            CompareOperator::NotEqual => ordering != Ordering::Equal,
            CompareOperator::Less => ordering == Ordering::Less,
            CompareOperator::Greater => ordering == Ordering::Greater,
            CompareOperator::LessOrEqual => ordering != Ordering::Greater,
            CompareOperator::GreaterOrEqual => ordering != Ordering::Less,
        }
    }
}
