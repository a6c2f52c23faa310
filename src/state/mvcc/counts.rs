//! Counts the keys of a range without reading all of them.
//!
//! The [`CountIndex`] holds the number of keys in *buckets*, which are intervals of a few hundred keys. A count that
//! reads keys adds them as buckets, and from then on the writer keeps those exact. A later count adds up buckets, and
//! reads only the keys that no whole bucket covers. [`PagedCounts`] remembers the count of the rest of each paged list,
//! which never changes at the list's revision.
//!
//! Both are caches in memory, so no result depends on them, and `apply` never reads them. Locking is in `space`.

mod read;

use std::collections::{BTreeMap, VecDeque};
use std::ops::Bound::{Excluded, Included, Unbounded};
use std::sync::{Arc, OnceLock};

use bytes::Bytes;

use super::interval::Interval;
use super::record::Change;
use crate::storage::Error;
use crate::types::Revision;

/// The keys in a new bucket. Tests use tiny limits here and below, so that short histories reach them.
const BUCKET_KEYS: usize = if cfg!(test) { 4 } else { 512 };

/// A bucket that grows beyond this is dropped, so that a range with a bound inside it reads few keys.
const BUCKET_KEYS_MAX: usize = 4 * BUCKET_KEYS;

/// How many earlier counts a bucket keeps, for views at earlier revisions.
const HISTORY_MAX: usize = if cfg!(test) { 3 } else { 16 };

/// The most memory for buckets, in bytes by estimate. It is enough for about 30 million keys.
const BYTES_MAX: usize = if cfg!(test) { 8_000 } else { 32 * 1024 * 1024 };

/// The memory of a bucket with a full history, excluding the bytes of its bounds.
const BUCKET_OVERHEAD_BYTES: usize = 448;

/// The most buckets or overlay keys that are visited while the writer waits for the lock.
const VISITS_PER_LOCK: usize = if cfg!(test) { 6 } else { 4_096 };

/// The number of keys in an interval. Its start is its key in [`CountIndex`].
#[derive(Debug)]
struct Bucket {
    end: Option<Bytes>,
    /// Each count with the revision from which it holds, oldest first. The last one holds for the newest state.
    history: VecDeque<(Revision, usize)>,
}

impl Bucket {
    fn keys_at(&self, revision: Revision) -> Option<usize> {
        self.history.iter().rev().find(|(since, _)| *since <= revision).map(|(_, keys)| *keys)
    }

    fn keys(&self) -> usize {
        self.history.back().map_or(0, |(_, keys)| *keys)
    }

    /// Records that a key was created or deleted. Revisions must not fall.
    fn note(&mut self, revision: Revision, is_created: bool) {
        let keys = if is_created { self.keys() + 1 } else { self.keys().saturating_sub(1) };
        if self.history.back().is_some_and(|(since, _)| *since == revision) {
            self.history.pop_back();
        } else if self.history.len() == HISTORY_MAX {
            self.history.pop_front();
        }
        self.history.push_back((revision, keys));
    }

    fn ends_after(&self, key: &[u8]) -> bool {
        self.end.as_ref().is_none_or(|end| *key < end[..])
    }

    fn ends_within(&self, interval: &Interval) -> bool {
        interval.end.as_ref().is_none_or(|end| !self.ends_after(end))
    }

    fn bytes(&self, start: &[u8]) -> usize {
        BUCKET_OVERHEAD_BYTES + start.len() + self.end.as_ref().map_or(0, Bytes::len)
    }
}

/// The result of adding up the consecutive buckets at the start of an interval.
struct IndexStep {
    /// The number of keys in those buckets.
    keys: u64,
    buckets: usize,
    /// The part after those buckets whose keys must be read. It may be empty.
    unknown: Option<Interval>,
    /// Whether new buckets may be created for `unknown`. False if it lies inside an existing bucket.
    is_indexable: bool,
}

/// The buckets of the user keys.
#[derive(Debug, Default)]
pub(super) struct CountIndex {
    /// The buckets, which never overlap.
    by_start: BTreeMap<Bytes, Bucket>,
    bytes: usize,
}

impl CountIndex {
    /// Records a change. The writer calls it for every record, in order. `existed` says whether the key had a value
    /// before; if that is not known, the key's bucket is dropped.
    pub(in crate::state) fn note(&mut self, key: &[u8], revision: Revision, change: &Change, existed: Option<bool>) {
        let exists = matches!(change, Change::Put { .. });
        if existed == Some(exists) {
            return;
        }
        let around = self.by_start.range_mut::<[u8], _>((Unbounded, Included(key))).next_back();
        let Some((start, bucket)) = around.filter(|(_, bucket)| bucket.ends_after(key)) else { return };
        bucket.note(revision, exists);
        if existed.is_none() || bucket.keys() > BUCKET_KEYS_MAX {
            let start = start.clone();
            self.remove(&start);
        }
    }

    fn remove(&mut self, start: &[u8]) {
        self.bytes -= self.by_start.remove(start).map_or(0, |bucket| bucket.bytes(start));
    }

    /// The bucket that begins before `edge` and ends after it.
    fn across(&self, edge: &[u8]) -> Option<&Bucket> {
        let before = self.by_start.range::<[u8], _>((Unbounded, Excluded(edge))).next_back();
        before.map(|(_, bucket)| bucket).filter(|bucket| bucket.ends_after(edge))
    }

    /// Adds a bucket, replacing the buckets inside `interval`. Does nothing if a bucket straddles one of its bounds.
    fn add(&mut self, interval: &Interval, bucket: Bucket) {
        if self.across(&interval.start).or_else(|| self.across(interval.end.as_ref()?)).is_some() {
            return;
        }
        let inside = self.by_start.range::<[u8], _>(interval.bounds());
        for start in inside.map(|(start, _)| start.clone()).collect::<Vec<_>>() {
            self.remove(&start);
        }
        if self.bytes > BYTES_MAX {
            // Later counts rebuild the buckets of the ranges that are still in use.
            *self = Self::default();
        }
        self.bytes += bucket.bytes(&interval.start);
        self.by_start.insert(Bytes::copy_from_slice(&interval.start), bucket);
    }

    /// Adds up the buckets at the front of `rest`, up to the first part that must be read.
    fn step(&self, rest: &Interval, at: Revision) -> IndexStep {
        let mut step = IndexStep { keys: 0, buckets: 0, unknown: None, is_indexable: false };
        let part = |start: &Bytes, bucket: &Bucket| {
            let end = if bucket.ends_within(rest) { &bucket.end } else { &rest.end };
            Some(Interval { start: start.clone(), end: end.clone() })
        };
        if let Some(bucket) = self.across(&rest.start) {
            return IndexStep { unknown: part(&rest.start, bucket), ..step };
        }
        let mut buckets = self.by_start.range::<[u8], _>(rest.bounds()).peekable();
        let mut edge = &rest.start;
        while let Some((start, bucket)) = buckets.next() {
            if start != edge || step.buckets == VISITS_PER_LOCK {
                let unknown = Some(Interval { start: edge.clone(), end: Some(start.clone()) });
                return IndexStep { unknown, is_indexable: true, ..step };
            }
            let Some(keys) = bucket.keys_at(at).filter(|_| bucket.ends_within(rest)) else {
                return IndexStep { unknown: part(start, bucket), ..step };
            };
            // Merge adjacent, nearly empty buckets by recounting them, or a queue workload would pile them up.
            let mut last = None;
            let mut together = bucket.keys();
            while let Some((_, next)) = buckets.next_if(|(start, next)| {
                last.unwrap_or(bucket).end.as_ref() == Some(*start)
                    && next.ends_within(rest)
                    && together + next.keys() <= BUCKET_KEYS / 2
            }) {
                last = Some(next);
                together += next.keys();
            }
            if let Some(last) = last {
                return IndexStep { unknown: part(start, last), is_indexable: true, ..step };
            }
            step.keys += keys as u64;
            step.buckets += 1;
            let Some(end) = &bucket.end else { return step };
            edge = end;
        }
        IndexStep { unknown: Some(Interval { start: edge.clone(), end: rest.end.clone() }), is_indexable: true, ..step }
    }
}

/// The count of a range at one revision.
#[derive(Debug, Clone)]
struct ListCount {
    revision: Revision,
    interval: Interval,
    keys: u64,
}

/// The number of remaining keys of recent paged lists, oldest first.
#[derive(Debug, Default)]
pub(super) struct PagedCounts(VecDeque<ListCount>);

impl PagedCounts {
    /// The entry with the same revision and end that starts nearest before `interval`, or else nearest inside it.
    fn nearest(&self, interval: &Interval, at: Revision) -> Option<ListCount> {
        let same = || self.0.iter().filter(|list| list.revision == at && list.interval.end == interval.end);
        let before =
            same().filter(|list| list.interval.start <= interval.start).max_by_key(|list| &list.interval.start);
        before.or_else(|| same().min_by_key(|list| &list.interval.start)).cloned()
    }
}

/// The number of all live keys, which each snapshot records. Reading the whole index for it would hold compaction back.
///
/// The number of live keys at one revision, relative to an earlier revision. Clones share the count at that earlier
/// revision, so only the first snapshot or scrape after a restart reads the index.
#[derive(Debug, Clone, Default)]
pub(in crate::state) struct KeyTotal {
    base: Arc<OnceLock<u64>>,
    change: i64,
}

impl KeyTotal {
    /// The total of a state without records.
    pub(in crate::state) fn zero() -> Self {
        Self { base: Arc::new(0.into()), change: 0 }
    }

    /// Counts a record. `existed` says whether its key had a value before, if that is known.
    pub(in crate::state) fn note(&mut self, change: &Change, existed: Option<bool>) {
        match existed {
            Some(existed) => self.change += i64::from(matches!(change, Change::Put { .. })) - i64::from(existed),
            // Earlier clones keep their base.
            None => *Arc::make_mut(&mut self.base) = OnceLock::new(),
        }
    }

    pub(in crate::state) fn known(&self) -> Option<u64> {
        self.base.get().map(|base| base.wrapping_add_signed(self.change))
    }

    /// Calls `count` if the total is not known yet.
    pub(in crate::state) fn get_or_count(&self, count: impl FnOnce() -> Result<u64, Error>) -> Result<u64, Error> {
        if let Some(keys) = self.known() {
            return Ok(keys);
        }
        let keys = count()?;
        self.base.get_or_init(|| keys.wrapping_add_signed(-self.change));
        Ok(keys)
    }
}
