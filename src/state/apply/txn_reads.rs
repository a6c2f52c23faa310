//! Comparisons and queries inside a transaction, with its replicated limits. Plain gets are in `txn`.

use bytes::Bytes;

use super::txn::{PastRange, TxnContext};
use crate::state::command::rejection::{Rejection, TxnAbort};
use crate::state::command::{Compare, CompareTarget, OpReply, Query, SortBy};
use crate::state::mvcc::record::Record;
use crate::state::mvcc::scan::LiveScan;
use crate::state::mvcc::space::{LiveValue, RecordSpace};
use crate::state::read::query::{QueryResult, ReadCost, RecordReader};
use crate::storage::Order;
use crate::types::limits::TXN_OPERATIONS_MAX;
use crate::types::{KeyRange, Revision, Selector};

impl<'a> RecordReader<'a> for TxnContext<'a> {
    type Error = TxnAbort;

    fn source(&self) -> (&'a RecordSpace, Revision) {
        (self.store, self.current)
    }

    fn has_signed_leases(&self) -> bool {
        self.leases.has_signed_ids
    }

    fn charge(&mut self, cost: ReadCost<'_>) -> Result<(), TxnAbort> {
        match cost {
            ReadCost::ComparedKey => self.count_key()?,
            ReadCost::ComparedValue(value) => self.bytes.count_compared(value)?,
            // The keys of a query are counted when they are selected.
            ReadCost::PassedKey(_) | ReadCost::Released(_) => {}
        }
        Ok(())
    }

    fn value_in_range(&mut self, key: &[u8], live: LiveValue) -> Result<Bytes, TxnAbort> {
        self.read(key, live)
    }

    fn returned(&mut self, key: Bytes, live: LiveValue, keys_only: bool) -> Result<Record, TxnAbort> {
        self.record(key, live, keys_only)
    }
}

impl TxnContext<'_> {
    pub(in crate::state) fn holds(&mut self, compare: &Compare) -> Result<bool, TxnAbort> {
        let key = compare.key.as_bytes();
        if let CompareTarget::UnchangedSince(since) = compare.target {
            // Replicas remove compacted deletes at different times, but all have the later ones.
            let last = self.store.last_change(key, self.current)?;
            return Ok(since >= self.compacted && last.is_none_or(|last| last.revision <= since));
        }
        if let CompareTarget::Every { end, .. } = &compare.target {
            KeyRange::new(key.clone(), end.clone()).map_err(|error| Rejection::Malformed(error.to_string()))?;
        }
        compare.holds(self)
    }

    pub(in crate::state) fn query(&mut self, query: &Query) -> Result<OpReply, TxnAbort> {
        self.count_reply_bytes(0)?;
        let mut found = match query.revision {
            Revision::ZERO => self.select(&query.selector)?,
            revision => self.select_at(&query.selector, revision)?,
        };
        if query.sort == SortBy::Key && query.descending {
            found.reverse();
        }
        let count = found.len() as u64;
        let QueryResult { records, more, .. } = query.evaluate(self, found.into_iter().map(Ok))?;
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
}
