//! Executes a transaction with etcd's semantics. The result is computed in full before the state changes.
//!
//! - A transaction is atomic. Operations run in order, and each sees the effects of earlier ones.
//! - Comparisons, also those of nested transactions, see the state before the transaction (`query`).
//! - All changes share one revision. A key changes at most once: the last put or delete wins, and its version rises by
//!   one.
//! - Operations, bytes returned, bytes read and keys scanned are limited. The limits depend only on replicated state,
//!   so all replicas reject the same transactions.
//! - Invalid input is a [`Rejection`], never a panic.

use std::cmp::Ordering;
use std::collections::{BTreeMap, btree_map};
use std::iter::Peekable;
use std::ops::Bound;

use bytes::Bytes;

use super::write_counts::LeaseCounts;
use crate::state::access::caller::Principal;
use crate::state::command::rejection::{Rejection, TxnAbort};
use crate::state::command::{ChangeOrder, Compare, CompareTarget, OpReply, Query, SortBy, Txn, TxnOp, TxnReply};
use crate::state::internal;
use crate::state::internal::internal_keys::InternalChanges;
use crate::state::internal::leases::LeaseChanges;
use crate::state::internal::quotas::{UsageDelta, UsageTracker};
use crate::state::level::Level;
use crate::state::mvcc::overlay::as_slices;
use crate::state::mvcc::record::{Change, Record, RecordMeta, VersionedRecord};
use crate::state::mvcc::scan::LiveScan;
use crate::state::mvcc::schema::{Applied, stored_key};
use crate::state::mvcc::space::{LiveValue, RecordSpace};
use crate::state::mvcc::store::Store;
use crate::state::read::query::{QueryResult, ReadCost, RecordReader};
use crate::storage::{Error, Order};
use crate::types::limits::{KEY_BYTES_MAX, REQUEST_BYTES_CEILING, TXN_BYTES_MAX, TXN_KEYS_MAX, TXN_OPERATIONS_MAX};
use crate::types::{Key, KeyRange, LeaseId, Revision, Selector, WallTime};

/// The most bytes of keys and values in a transaction's response, counting [`REPLY_OVERHEAD_BYTES`] for each key. This
/// is replicated behaviour: every replica must reject the same transactions.
pub const TXN_REPLY_BYTES_MAX: usize = 8 * 1024 * 1024;

/// The most bytes of values that a transaction may read without returning them: for `ignore_value` puts, sorting by
/// value, and range comparisons.
pub(in crate::state) const READ_BYTES_MAX: usize = TXN_REPLY_BYTES_MAX;

/// Replaces [`TXN_REPLY_BYTES_MAX`] and [`READ_BYTES_MAX`] for a large transaction; see [`ByteBudget`].
pub(crate) const LARGE_REPLY_BYTES_MAX: usize = REQUEST_BYTES_CEILING + TXN_REPLY_BYTES_MAX;

/// The bytes that each put, delete and record adds to a response, in addition to key and value.
pub const REPLY_OVERHEAD_BYTES: usize = 64;

/// The most keys that the ranges of a transaction may scan. Tests use a small limit.
pub(in crate::state) const KEYS_MAX: usize = if cfg!(test) { 24 } else { TXN_KEYS_MAX };

/// The response and the changes of an executed transaction, before they are added to the state.
#[derive(Debug)]
pub(in crate::state) struct TxnEffects {
    pub(in crate::state) reply: TxnReply,
    /// The new records, in the order of their sub-revisions.
    pub(in crate::state) records: Vec<VersionedRecord>,
    /// The changed keys that had a value before, in order.
    pub(in crate::state) replaced: Vec<Bytes>,
    /// The changes to internal records.
    pub(in crate::state) internal: InternalChanges,
    /// The change in quota usage.
    pub(in crate::state) usage: UsageDelta,
    lease_counts: LeaseCounts,
}

/// Executes a transaction on the applied state, and returns its effects. Changes nothing.
pub(in crate::state) fn execute(
    store: &Store,
    txn: &Txn,
    applied: &Applied,
    principal: &Principal,
    order: ChangeOrder,
) -> Result<TxnEffects, TxnAbort> {
    let level = applied.level;
    let needed = Level::EXTENDED_TXNS;
    if level < needed && txn.is_extended() {
        return Err(Rejection::LevelTooLow { level, needed }.into());
    }
    txn.check_at(level).map_err(Rejection::Malformed)?;
    let mut context = TxnContext::new(store, applied);
    context.bytes.is_large = txn.has_many_operations();
    context.written = (order == ChangeOrder::AsWritten).then(Vec::new);
    context.leases.set_owner(principal, applied);
    let (succeeded, responses) = context.run_branch(txn)?;
    applied.mirrors.check(&context.changes).map_err(Rejection::from)?;
    context.finish(succeeded, responses)
}

/// Adds the computed effects of a transaction to the state.
pub(in crate::state) fn commit_effects(
    store: &Store,
    applied: &mut Applied,
    effects: TxnEffects,
    at: WallTime,
) -> Result<TxnReply, Error> {
    let TxnEffects { reply, records, replaced, internal, usage, lease_counts } = effects;
    store.write_counts.lock().note(&reply.responses, &records, lease_counts);
    store.count_leases(lease_counts);
    applied.revision = reply.revision;
    applied.quotas.note(&usage);
    if applied.level >= Level::COMPACTION && !records.is_empty() {
        let bytes = records.iter().map(VersionedRecord::payload_len).sum();
        if applied.timeline.note(at, reply.revision, bytes) {
            store.recent_times.lock().correct(reply.revision, at);
        }
        store.recent_times.lock().note(reply.revision, at);
    }
    if !records.is_empty() {
        applied.hash = applied.hash.wrapping_add(store.users.insert_replacing(records, Some(&replaced)));
    }
    internal::change(&store.internal, applied, internal)?;
    Ok(reply)
}

/// A range that a transaction has read at a past revision. Cached, because a second read would scan its deleted keys
/// again.
pub(super) struct PastRange {
    pub(in crate::state) range: KeyRange,
    pub(in crate::state) at: Revision,
    pub(in crate::state) found: Vec<(Bytes, LiveValue)>,
}

/// A transaction in progress: the store at `current`, plus the transaction's own changes.
pub(in crate::state) struct TxnContext<'a> {
    pub(in crate::state) store: &'a RecordSpace,
    pub(in crate::state) current: Revision,
    /// The compacted revision.
    pub(in crate::state) compacted: Revision,
    next: Revision,
    pub(in crate::state) changes: BTreeMap<Bytes, Change>,
    /// The key of each put and delete so far, if their order is kept.
    written: Option<Vec<Bytes>>,
    replaced: Vec<Bytes>,
    usage_tracker: UsageTracker<'a>,
    pub(in crate::state) leases: LeaseChanges<'a>,
    pub(in crate::state) bytes: ByteBudget,
    /// The keys that its ranges have scanned so far; see [`LiveKeys`].
    keys_passed: usize,
    pub(super) past_ranges: Vec<PastRange>,
}

impl<'a> TxnContext<'a> {
    pub(in crate::state) fn new(store: &'a Store, applied: &'a Applied) -> Self {
        Self {
            store: &store.users,
            current: applied.revision,
            compacted: applied.compacted,
            next: applied.mirrors.next_revision(applied.revision),
            changes: BTreeMap::new(),
            written: None,
            replaced: Vec::new(),
            usage_tracker: UsageTracker::new(&store.users, &applied.quotas),
            leases: LeaseChanges::new(store, applied),
            bytes: ByteBudget { level: applied.level, is_large: false, returned: 0, read: 0 },
            keys_passed: 0,
            past_ranges: Vec::new(),
        }
    }

    /// Collects the effects of the transaction.
    pub(in crate::state) fn finish(mut self, succeeded: bool, responses: Vec<OpReply>) -> Result<TxnEffects, TxnAbort> {
        let usage = self.usage_tracker.finish(&self.changes)?;
        let (internal, lease_counts) = self.leases.finish(&self.changes)?;
        let revision = if self.changes.is_empty() { self.current } else { self.next };
        let mut records = Vec::with_capacity(self.changes.len());
        // A key that was written twice takes the position of its last write.
        let written = self.written.iter().flatten().rev();
        let last_first: Vec<_> = written.filter_map(|key| self.changes.remove_entry(key)).collect();
        for (sub, (key, change)) in (0u32..).zip(last_first.into_iter().rev().chain(self.changes)) {
            records.push(VersionedRecord { key: stored_key(key)?, revision, sub, change });
        }
        let mut replaced = self.replaced;
        replaced.sort_unstable();
        Ok(TxnEffects {
            reply: TxnReply { succeeded, revision, responses },
            records,
            replaced,
            internal,
            usage,
            lease_counts,
        })
    }
}

impl TxnContext<'_> {
    /// Evaluates the comparisons and runs the chosen branch. Returns whether they all held, and the responses.
    fn run_branch(&mut self, txn: &Txn) -> Result<(bool, Vec<OpReply>), TxnAbort> {
        let mut succeeded = true;
        for compare in &txn.compares {
            if !self.holds(compare)? {
                succeeded = false;
                break;
            }
        }
        let operations = if succeeded { &txn.success } else { &txn.failure };
        let mut responses = Vec::with_capacity(operations.len());
        for operation in operations {
            responses.push(match operation {
                TxnOp::Put { key, value, lease } => self.put(key, value, *lease)?,
                TxnOp::Get { selector, limit, keys_only } => self.get(selector, *limit, *keys_only)?,
                TxnOp::Delete { selector } => self.delete(selector)?,
                TxnOp::Update { key, value, lease, previous } => self.update(key, value.as_ref(), *lease, *previous)?,
                TxnOp::Query(query) => self.query(query)?,
                TxnOp::Take { selector } => self.take(selector)?,
                TxnOp::Grant { lease, ttl_ms } => {
                    self.count_reply_bytes(0)?;
                    self.leases.grant(*lease, *ttl_ms, None)?;
                    OpReply::Granted { lease: *lease }
                }
                TxnOp::Revoke { lease } => self.revoke(*lease)?,
                TxnOp::PutFor { key, value, lease, ttl_ms } => {
                    let current_lease = self.find(key.as_bytes())?.map_or(LeaseId::ZERO, |live| live.meta.lease);
                    let lease = self.leases.renew(key, current_lease, *lease, *ttl_ms)?;
                    self.put(key, value, lease)?
                }
                TxnOp::Txn(txn) => {
                    self.count_reply_bytes(0)?;
                    let (succeeded, responses) = self.run_branch(txn)?;
                    OpReply::Txn { succeeded, responses }
                }
            });
        }
        Ok((succeeded, responses))
    }

    pub(in crate::state) fn put(&mut self, key: &Key, value: &Bytes, lease: LeaseId) -> Result<OpReply, TxnAbort> {
        self.count_reply_bytes(key.as_bytes().len())?;
        let (create_revision, version, current_lease) = match self.changes.get(key.as_ref()) {
            // A key has one version per revision, so the second put replaces the first.
            Some(Change::Put { create_revision, version, lease, .. }) => (*create_revision, *version, *lease),
            Some(Change::Delete) => (self.next, 1, LeaseId::ZERO),
            None => match self.store.find(key.as_bytes(), self.current)? {
                Some(live) => {
                    self.replaces(key.as_bytes(), &live)?;
                    (live.meta.create_revision, live.meta.version.saturating_add(1), live.meta.lease)
                }
                None => (self.next, 1, LeaseId::ZERO),
            },
        };
        if lease != current_lease {
            self.leases.check(key, lease)?;
        }
        let change = Change::Put { create_revision, version, lease, value: value.clone() };
        self.change(key.as_bytes().clone(), change);
        let meta = RecordMeta { create_revision, mod_revision: self.next, version, lease };
        Ok(OpReply::Put { key: key.clone(), meta })
    }

    fn update(
        &mut self,
        key: &Key,
        value: Option<&Bytes>,
        lease: Option<LeaseId>,
        previous: bool,
    ) -> Result<OpReply, TxnAbort> {
        let Some(live) = self.find(key.as_bytes())? else {
            let (Some(value), Some(lease)) = (value, lease) else {
                return Err(Rejection::NothingToKeep { key: key.clone() }.into());
            };
            return self.put(key, value, lease);
        };
        let lease = lease.unwrap_or(live.meta.lease);
        let before = if previous { Some(self.record(key.as_bytes().clone(), live.clone(), false)?) } else { None };
        let reply = match value {
            Some(value) => self.put(key, value, lease)?,
            None => {
                let kept = self.read(key.as_bytes(), live)?;
                self.put(key, &kept, lease)?
            }
        };
        Ok(match (reply, before) {
            (OpReply::Put { key, meta }, Some(previous)) => OpReply::Updated { key, meta, previous },
            (reply, _) => reply,
        })
    }

    fn get(&mut self, selector: &Selector, limit: u32, keys_only: bool) -> Result<OpReply, TxnAbort> {
        let mut records = Vec::new();
        let mut count = 0;
        match selector {
            Selector::Key(key) => {
                if let Some(live) = self.find(key.as_bytes())? {
                    count = 1;
                    records.push(self.record(key.as_bytes().clone(), live, keys_only)?);
                }
            }
            Selector::Range(range) => {
                let limit = limit as usize;
                let store = self.store;
                let mut bytes = self.bytes;
                let mut live_keys = self.live_keys(range, limit);
                while let Some((key, live)) = live_keys.next()? {
                    count += 1;
                    if records.len() < limit {
                        let value = if keys_only { Bytes::new() } else { store.value(&key, live.clone())? };
                        bytes.count_record(&key, &value)?;
                        records.push(Record { key: stored_key(key)?, value, meta: live.meta });
                    }
                }
                self.keys_passed = live_keys.passed;
                self.bytes = bytes;
            }
        }
        Ok(OpReply::Get { records, count, keys_only })
    }

    fn delete(&mut self, selector: &Selector) -> Result<OpReply, TxnAbort> {
        self.count_reply_bytes(0)?;
        let found = self.select(selector)?;
        let deleted = found.len() as u64;
        for (key, live) in found {
            self.remove(key, &live)?;
        }
        Ok(OpReply::Delete { deleted })
    }

    fn take(&mut self, selector: &Selector) -> Result<OpReply, TxnAbort> {
        self.count_reply_bytes(0)?;
        let mut records = Vec::new();
        for (key, live) in self.select(selector)? {
            records.push(self.record(key.clone(), live.clone(), false)?);
            self.remove(key, &live)?;
        }
        Ok(OpReply::Taken { records })
    }

    /// Deletes a key. A key that this transaction created also gets a delete record, so that the revision shows it.
    pub(in crate::state) fn remove(&mut self, key: Bytes, live: &LiveValue) -> Result<(), Error> {
        if !self.changes.contains_key(&key) {
            self.replaces(&key, live)?;
        }
        self.change(key, Change::Delete);
        Ok(())
    }

    fn change(&mut self, key: Bytes, change: Change) {
        if let Some(written) = &mut self.written {
            written.push(key.clone());
        }
        self.changes.insert(key, change);
    }

    /// Records a key's stored size and lease. Call it once, before the transaction changes the key.
    fn replaces(&mut self, key: &Bytes, live: &LiveValue) -> Result<(), Error> {
        self.replaced.push(key.clone());
        self.leases.replaces(key, live.meta.lease);
        self.usage_tracker.replaces(key, live)
    }

    /// The live keys that a selector matches, in key order.
    pub(in crate::state) fn select(&mut self, selector: &Selector) -> Result<Vec<(Bytes, LiveValue)>, TxnAbort> {
        match selector {
            Selector::Key(key) => {
                let key = key.as_bytes();
                Ok(self.find(key)?.map(|live| (key.clone(), live)).into_iter().collect())
            }
            Selector::Range(range) => {
                let mut found = Vec::new();
                let mut live_keys = self.live_keys(range, usize::MAX);
                while let Some(next) = live_keys.next()? {
                    found.push(next);
                }
                self.keys_passed = live_keys.passed;
                Ok(found)
            }
        }
    }

    /// The state of one key.
    pub(in crate::state) fn find(&self, key: &[u8]) -> Result<Option<LiveValue>, Error> {
        match self.changes.get(key) {
            Some(change) => Ok(LiveValue::from_version(self.next, change)),
            None => self.store.find(key, self.current),
        }
    }

    /// Reads a value that is not returned, and counts it against the read limit.
    pub(in crate::state) fn read(&mut self, key: &[u8], live: LiveValue) -> Result<Bytes, TxnAbort> {
        let value = self.store.value(key, live)?;
        self.bytes.count_read(&value)?;
        Ok(value)
    }

    /// Reads a record for the response.
    pub(in crate::state) fn record(
        &mut self,
        key: Bytes,
        live: LiveValue,
        keys_only: bool,
    ) -> Result<Record, TxnAbort> {
        let meta = live.meta;
        let value = if keys_only { Bytes::new() } else { self.store.value(&key, live)? };
        self.bytes.count_record(&key, &value)?;
        Ok(Record { key: stored_key(key)?, value, meta })
    }

    /// The keys of a range that have a value, in order.
    fn live_keys(&self, range: &KeyRange, expected: usize) -> LiveKeys<'_> {
        let end = range.end().map_or(Bound::Unbounded, |end| Bound::Excluded(end.clone()));
        let own = (Bound::Included(range.start().clone()), end);
        LiveKeys {
            next: self.next,
            own: self.changes.range::<[u8], _>(as_slices(&own)).peekable(),
            scan: LiveScan::new(self.store, range, self.current, Order::Ascending, expected),
            scanned: None,
            passed: self.keys_passed,
        }
    }

    /// Counts a key of a range that is not scanned through [`LiveKeys`].
    pub(super) fn count_key(&mut self) -> Result<(), TxnAbort> {
        count_key(&mut self.keys_passed)
    }

    pub(in crate::state) fn count_reply_bytes(&mut self, bytes: usize) -> Result<(), TxnAbort> {
        self.bytes.count_reply(bytes)
    }
}

/// The bytes that a transaction has returned and read.
///
/// From [`Level::LARGE_TXNS`] on, the limits are higher for a large transaction: one that has more operations, or has
/// read a longer value, than the HTTP API accepts.
#[derive(Clone, Copy)]
pub(in crate::state) struct ByteBudget {
    level: Level,
    is_large: bool,
    returned: usize,
    read: usize,
}

impl ByteBudget {
    fn note_value(&mut self, value: &[u8]) {
        self.is_large |= self.level >= Level::LARGE_TXNS && value.len() > TXN_BYTES_MAX - KEY_BYTES_MAX;
    }

    fn count_reply(&mut self, bytes: usize) -> Result<(), TxnAbort> {
        self.returned += bytes + REPLY_OVERHEAD_BYTES;
        let max = if self.is_large { LARGE_REPLY_BYTES_MAX } else { TXN_REPLY_BYTES_MAX };
        if self.returned > max { Err(Rejection::ReplyTooLarge { limit_bytes: max as u64 }.into()) } else { Ok(()) }
    }

    fn count_record(&mut self, key: &[u8], value: &[u8]) -> Result<(), TxnAbort> {
        self.note_value(value);
        self.count_reply(key.len() + value.len())
    }

    fn count_read(&mut self, value: &[u8]) -> Result<(), TxnAbort> {
        self.note_value(value);
        self.read += value.len();
        let max = if self.is_large { LARGE_REPLY_BYTES_MAX } else { READ_BYTES_MAX };
        if self.read > max { Err(Rejection::TooMuchRead { limit_bytes: max as u64 }.into()) } else { Ok(()) }
    }

    /// Counts the value of a comparison of one key. Other transactions are bounded by their number of comparisons.
    pub(super) fn count_compared(&mut self, value: &[u8]) -> Result<(), TxnAbort> {
        self.note_value(value);
        if self.is_large { self.count_read(value) } else { Ok(()) }
    }
}

/// Counts a scanned key against the limit.
fn count_key(passed: &mut usize) -> Result<(), TxnAbort> {
    *passed += 1;
    if *passed > KEYS_MAX {
        return Err(Rejection::TooManyKeys { limit: KEYS_MAX as u64 }.into());
    }
    Ok(())
}

/// Merges the store's keys with the transaction's own changes, which take precedence.
///
/// Each range counts its live keys, and the keys that this transaction deleted, which it could otherwise scan
/// repeatedly for free. Keys that were deleted earlier do not count, although the scan passes them: replicas compact
/// them at different times.
struct LiveKeys<'a> {
    next: Revision,
    own: Peekable<btree_map::Range<'a, Bytes, Change>>,
    scan: LiveScan<'a>,
    /// The scan's next key, if it was read already.
    scanned: Option<(Bytes, LiveValue)>,
    /// How many keys this range and the transaction's earlier ranges have scanned.
    passed: usize,
}

impl LiveKeys<'_> {
    fn next(&mut self) -> Result<Option<(Bytes, LiveValue)>, TxnAbort> {
        loop {
            if self.scanned.is_none() {
                self.scanned = self.scan.next()?;
            }
            let Some((own, _)) = self.own.peek() else { return self.take_scanned() };
            match self.scanned.as_ref().map_or(Ordering::Greater, |(scanned, _)| scanned.cmp(own)) {
                Ordering::Less => return self.take_scanned(),
                Ordering::Equal => self.scanned = None,
                Ordering::Greater => {}
            }
            count_key(&mut self.passed)?;
            if let Some((key, change)) = self.own.next()
                && let Some(live) = LiveValue::from_version(self.next, change)
            {
                return Ok(Some((key.clone(), live)));
            }
        }
    }

    fn take_scanned(&mut self) -> Result<Option<(Bytes, LiveValue)>, TxnAbort> {
        if self.scanned.is_some() {
            count_key(&mut self.passed)?;
        }
        Ok(self.scanned.take())
    }
}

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
