//! Counts a range: adds up its buckets, reads the keys that they do not cover, and adds those as new buckets.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;

use super::{BUCKET_KEYS, Bucket, ListCount, VISITS_PER_LOCK};
use crate::state::mvcc::interval::Interval;
use crate::state::mvcc::record::Change;
use crate::state::mvcc::scan::LiveScan;
use crate::state::mvcc::space::{Overlay, RecordSpace};
use crate::storage::{Error, Order};
use crate::types::Revision;

/// How many paged lists are remembered.
const LISTS_MAX: usize = if cfg!(test) { 4 } else { 256 };

impl Overlay {
    /// Adds a bucket for an interval that holds exactly the sorted `keys` at the revision `at`. Does nothing if the
    /// changes since then are too many, or are no longer all in the overlay.
    fn add_bucket(&mut self, interval: &Interval, at: Revision, keys: &[Bytes]) {
        if !self.has_all_after(at) {
            return;
        }
        let mut visits = 0;
        let mut versions = Vec::new();
        for layer in self.oldest_first().filter(|layer| layer.last_revision() > Some(at)) {
            for (key, all) in layer.range(interval, Order::Ascending) {
                let all = all.as_slice();
                let later = &all[all.partition_point(|version| version.revision <= at)..];
                visits += 1 + later.len();
                if visits > VISITS_PER_LOCK {
                    return;
                }
                versions.extend(later.iter().map(|one| (one.revision, key, matches!(one.change, Change::Put { .. }))));
            }
        }
        versions.sort_unstable();
        // Copied, because a slice would keep its whole log entry or page in memory.
        let end = interval.end.as_deref().map(Bytes::copy_from_slice);
        let mut bucket = Bucket { end, history: VecDeque::from([(at, keys.len())]) };
        let mut changed = BTreeMap::new();
        for (revision, key, exists) in versions {
            if changed.insert(key, exists).unwrap_or_else(|| keys.binary_search(key).is_ok()) != exists {
                bucket.note(revision, exists);
            }
        }
        self.counts.add(interval, bucket);
    }
}

impl RecordSpace {
    /// How many keys an interval holds at a revision. Blocks on the disk.
    pub(in crate::state) fn count(&self, interval: &Interval, at: Revision) -> Result<u64, Error> {
        let keys = self.count_from_nearest(interval, at)?;
        // A count at a revision before the last checkpoint adds no buckets. Cache it for the listing's next page.
        if keys >= BUCKET_KEYS as u64 && !self.layers().has_all_after(at) {
            self.remember_count(interval, Bytes::copy_from_slice(&interval.start), at, keys);
        }
        Ok(keys)
    }

    fn count_from_nearest(&self, interval: &Interval, at: Revision) -> Result<u64, Error> {
        let nearest = self.paged_counts.lock().nearest(interval, at);
        let Some(ListCount { interval: known, keys, .. }) = nearest else { return self.count_by_index(interval, at) };
        // The cached count may start at another key, because other members may have served pages of this listing.
        let between = |start: &Bytes, end: &Bytes| {
            self.count_by_index(&Interval { start: start.clone(), end: Some(end.clone()) }, at)
        };
        Ok(match known.start <= interval.start {
            true => keys.saturating_sub(between(&known.start, &interval.start)?),
            false => keys + between(&interval.start, &known.start)?,
        })
    }

    /// Remembers that `keys` keys are left of a paged list, from `next` on. `page` is the range of the page that was
    /// read.
    pub(in crate::state) fn remember_count(&self, page: &Interval, next: Bytes, revision: Revision, keys: u64) {
        let interval = Interval { start: next, end: page.end.as_deref().map(Bytes::copy_from_slice) };
        let lists = &mut self.paged_counts.lock().0;
        let is_replaced = |list: &ListCount| list.interval == *page || list.interval == interval;
        lists.retain(|list| list.revision != revision || !is_replaced(list));
        if lists.len() == LISTS_MAX {
            lists.pop_front();
        }
        lists.push_back(ListCount { revision, interval, keys });
    }

    fn count_by_index(&self, interval: &Interval, at: Revision) -> Result<u64, Error> {
        let mut keys = 0;
        let mut buckets = 0;
        let mut rest = (!interval.is_empty()).then(|| interval.clone());
        while let Some(remaining) = rest {
            let step = self.layers().counts.step(&remaining, at);
            keys += step.keys;
            buckets += step.buckets;
            let Some(unknown) = step.unknown else { break };
            // A small range alone is cheap to read, and gets no bucket.
            let is_part_of_large = buckets > 0 || keys >= BUCKET_KEYS as u64;
            keys += self.read_count(&unknown, at, step.is_indexable, is_part_of_large)?;
            rest = remaining.after(&unknown, Order::Ascending);
        }
        self.note_rows_read(buckets);
        Ok(keys)
    }

    /// Counts the keys of an interval by reading them, and adds them to the index if `is_indexable`.
    fn read_count(
        &self,
        interval: &Interval,
        at: Revision,
        is_indexable: bool,
        is_part_of_large: bool,
    ) -> Result<u64, Error> {
        if interval.is_empty() {
            return Ok(0);
        }
        let mut scan = LiveScan::over(self, interval.clone(), at, Order::Ascending, usize::MAX);
        let mut count = 0;
        let mut start = interval.start.clone();
        let mut keys = Vec::new();
        while let Some((key, _)) = scan.next()? {
            count += 1;
            if !is_indexable {
                continue;
            }
            if keys.len() == BUCKET_KEYS {
                let full = Interval { start: std::mem::replace(&mut start, key.clone()), end: Some(key.clone()) };
                self.layers_mut().add_bucket(&full, at, &keys);
                keys.clear();
            }
            keys.push(key);
        }
        if is_indexable && (is_part_of_large || count >= BUCKET_KEYS as u64 || self.has_buckets_in(interval)) {
            self.layers_mut().add_bucket(&Interval { start, end: interval.end.clone() }, at, &keys);
        }
        Ok(count)
    }

    fn has_buckets_in(&self, interval: &Interval) -> bool {
        self.layers().counts.by_start.range::<[u8], _>(interval.bounds()).next().is_some()
    }
}
