//! Reads inside a transaction that filter, sort, or read a past revision. Plain gets are in `txn`.
//!
//! The steps run in etcd's order: selector, revision filters, sort, limit. Records with equal sort values stay in key
//! order.

use bytes::Bytes;

use super::command::{OpReply, Query, SortBy};
use super::record::RecordMeta;
use super::rejection::{Rejection, TxnAbort};
use super::scan::LiveScan;
use super::space::LiveValue;
use super::txn::{PastRange, TxnContext};
use crate::storage::Order;
use crate::types::limits::TXN_OPERATIONS_MAX;
use crate::types::{Revision, Selector};

/// The sort key of a record. All records of one query have the same variant.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Rank {
    Number(u64),
    Bytes(Bytes),
}

impl Rank {
    /// Calls `value` only to sort by value.
    pub(super) fn of<E>(
        by: SortBy,
        key: &Bytes,
        meta: RecordMeta,
        value: impl FnOnce() -> Result<Bytes, E>,
    ) -> Result<Self, E> {
        Ok(match by {
            SortBy::Key => Self::Bytes(key.clone()),
            SortBy::Version => Self::Number(meta.version),
            SortBy::CreateRevision => Self::Number(meta.create_revision.get()),
            SortBy::ModRevision => Self::Number(meta.mod_revision.get()),
            SortBy::Value => Self::Bytes(value()?),
        })
    }

    pub(super) fn payload_len(&self) -> usize {
        match self {
            Self::Number(_) => 0,
            Self::Bytes(bytes) => bytes.len(),
        }
    }
}

impl TxnContext<'_> {
    pub(super) fn query(&mut self, query: &Query) -> Result<OpReply, TxnAbort> {
        self.count_reply_bytes(0)?;
        let mut found = match query.revision {
            Revision::ZERO => self.select(&query.selector)?,
            revision => self.select_at(&query.selector, revision)?,
        };
        let count = found.len() as u64;
        found.retain(|(_, live)| query.accepts(live));
        let limit = query.limit as usize;
        if limit > 0 {
            found = self.sort(found, query.sort, query.descending)?;
        }
        let more = limit > 0 && found.len() > limit;
        found.truncate(limit);
        let mut records = Vec::with_capacity(found.len());
        for (key, live) in found {
            records.push(self.record(key, live, query.keys_only)?);
        }
        Ok(OpReply::Found { records, count, more, keys_only: query.keys_only })
    }

    /// The keys that a selector matched at a revision, in key order.
    fn select_at(&mut self, selector: &Selector, at: Revision) -> Result<Vec<(Bytes, LiveValue)>, TxnAbort> {
        if at > self.current {
            return Err(Rejection::NotWritten { requested: at, newest: self.current }.into());
        }
        if at < self.compacted {
            return Err(Rejection::Compacted { requested: at, oldest: self.compacted }.into());
        }
        match selector {
            Selector::Key(key) => {
                let key = key.as_bytes();
                Ok(self.store.find(key, at)?.map(|live| (key.clone(), live)).into_iter().collect())
            }
            Selector::Range(range) => {
                // The scan also passes keys that were created after `at`, so the current keys count against the limit
                // too.
                self.select(selector)?;
                if let Some(known) = self.past_ranges.iter().find(|known| known.at == at && known.range == *range) {
                    let found = known.found.clone();
                    return found.iter().try_for_each(|_| self.count_key()).map(|()| found);
                }
                let mut found = Vec::new();
                let mut scan = LiveScan::new(self.store, range, at, Order::Ascending, usize::MAX);
                while let Some(next) = scan.next()? {
                    self.count_key()?;
                    found.push(next);
                }
                // The cache is searched linearly.
                if self.past_ranges.len() < TXN_OPERATIONS_MAX {
                    self.past_ranges.push(PastRange { range: range.clone(), at, found: found.clone() });
                }
                Ok(found)
            }
        }
    }

    fn sort(
        &mut self,
        found: Vec<(Bytes, LiveValue)>,
        by: SortBy,
        descending: bool,
    ) -> Result<Vec<(Bytes, LiveValue)>, TxnAbort> {
        if by == SortBy::Key && !descending {
            return Ok(found);
        }
        let mut ranked = Vec::with_capacity(found.len());
        for (key, live) in found {
            let rank = Rank::of(by, &key, live.meta, || self.read(&key, live.clone()))?;
            ranked.push((rank, (key, live)));
        }
        // Both sorts are stable, so ties stay in key order.
        if descending {
            ranked.sort_by(|a, b| b.0.cmp(&a.0));
        } else {
            ranked.sort_by(|a, b| a.0.cmp(&b.0));
        }
        Ok(ranked.into_iter().map(|(_, found)| found).collect())
    }
}
