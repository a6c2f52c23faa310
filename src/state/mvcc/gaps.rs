//! The gap index: intervals of deleted keys that a scan skips without reading them.
//!
//! A deleted key keeps its row in the overlay or the engine until compaction removes it. A scan that passes a long run
//! of such rows records the run as a *gap* (`scan`). From then on the writer keeps the gap exact: a key that is put
//! inside it is listed as live, and a key that is deleted leaves that list. A later scan looks up the listed keys and
//! reads nothing else in the gap. A view from before a delete also looks up the keys that were deleted since
//! ([`RecentDeletes`]).
//!
//! The index only lets a scan skip keys, so no result depends on it. It is in memory only, and takes
//! at most [`BYTES_MAX`]. `sweep` finds gaps before a request needs them. Locking is in `space`.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Bound::{Excluded, Included, Unbounded};

use bytes::Bytes;

use super::interval::{Interval, successor};
use super::record::Change;
use super::sweep_plan::SweepPlan;
use crate::storage::Order;
use crate::types::Revision;

/// The fewest deleted keys that are worth a gap: a seek in the engine costs as much as reading this many rows. Tests
/// use tiny limits here and below, so that short histories reach them.
pub(super) const DELETED_MIN: usize = if cfg!(test) { 2 } else { 32 };

/// The most memory for the gaps of one space, in bytes by estimate.
const BYTES_MAX: usize = if cfg!(test) { 2_000 } else { 16 * 1024 * 1024 };

/// The memory overhead of a gap and of a listed key, excluding the key bytes.
const GAP_OVERHEAD_BYTES: usize = 192;
const KEY_OVERHEAD_BYTES: usize = 64;

/// A gap lists up to this many live keys, or one for every [`DELETED_PER_LIVE`] deleted keys. Beyond that, to read its
/// rows is about as fast as to look the live keys up.
const LIVE_MIN: usize = if cfg!(test) { 2 } else { 64 };
const DELETED_PER_LIVE: usize = 8;

/// An interval in which all live keys are known. Its start is its key in [`Gaps`].
#[derive(Debug)]
pub(super) struct Gap {
    end: Bytes,
    /// No key in the gap was deleted after this revision.
    since: Revision,
    /// Every key in the gap that is live in the newest state.
    live: BTreeSet<Bytes>,
    live_bytes: usize,
    /// How many rows a scan saves, by estimate.
    deleted: usize,
}

impl Gap {
    /// A gap that has no live key at the revision `since`.
    pub(in crate::state) fn new(end: &[u8], since: Revision, deleted: usize) -> Self {
        // Keys are copied here and below, because a slice would keep its whole log entry or page in memory.
        Self { end: Bytes::copy_from_slice(end), since, live: BTreeSet::new(), live_bytes: 0, deleted }
    }

    pub(in crate::state) fn live(&self) -> &BTreeSet<Bytes> {
        &self.live
    }

    /// Records a change of a key in the gap. The changes of one key must come in order.
    pub(in crate::state) fn note(&mut self, key: &[u8], revision: Revision, change: &Change) {
        match change {
            Change::Put { .. } if self.live.contains(key) => {}
            Change::Put { .. } => self.list(Bytes::copy_from_slice(key)),
            Change::Delete => {
                if self.live.remove(key) {
                    self.live_bytes -= key.len() + KEY_OVERHEAD_BYTES;
                }
                self.since = self.since.max(revision);
                self.deleted = self.deleted.saturating_add(1);
            }
        }
    }

    fn list(&mut self, key: Bytes) {
        let bytes = key.len() + KEY_OVERHEAD_BYTES;
        if self.live.insert(key) {
            self.live_bytes += bytes;
        }
    }

    /// Joins a gap that overlaps or touches this one.
    fn join(mut self, mut other: Self) -> Self {
        if self.live.len() < other.live.len() {
            std::mem::swap(&mut self, &mut other);
        }
        self.end = self.end.max(other.end);
        self.since = self.since.max(other.since);
        self.deleted = self.deleted.saturating_add(other.deleted);
        for key in other.live {
            self.list(key);
        }
        self
    }

    fn is_crowded(&self) -> bool {
        self.live.len() > LIVE_MIN.max(self.deleted / DELETED_PER_LIVE)
    }

    fn bytes(&self, start: &[u8]) -> usize {
        GAP_OVERHEAD_BYTES + start.len() + self.end.len() + self.live_bytes
    }
}

/// The gaps of one space.
#[derive(Debug, Default)]
pub(super) struct Gaps {
    /// The gaps, which never overlap or touch.
    by_start: BTreeMap<Bytes, Gap>,
    bytes: usize,
    recent: RecentDeletes,
    pub(in crate::state) sweep: SweepPlan,
}

impl Gaps {
    /// An empty index for a space that was opened at `revision`.
    pub(in crate::state) fn new(revision: Revision) -> Self {
        Self { recent: RecentDeletes::after(revision), sweep: SweepPlan::new(revision), ..Self::default() }
    }

    /// Records a change. The writer calls it for every record, in order.
    pub(in crate::state) fn note(&mut self, key: &[u8], revision: Revision, change: &Change) {
        let deleted = matches!(change, Change::Delete).then(|| self.recent.push(revision, key));
        let around = self.by_start.range_mut::<[u8], _>((Unbounded, Included(key))).next_back();
        let Some((start, gap)) = around.filter(|(_, gap)| *key < gap.end[..]) else {
            if let Some(key) = deleted {
                self.sweep.note_deleted(&key, &key, 1);
            }
            return;
        };
        self.bytes -= gap.live_bytes;
        gap.note(key, revision, change);
        self.bytes += gap.live_bytes;
        if gap.is_crowded() {
            let start = start.clone();
            self.trim(start);
        }
        self.evict();
    }

    /// Adds a gap that is exact for the newest state.
    pub(in crate::state) fn add(&mut self, start: &[u8], mut gap: Gap) {
        let mut start = Bytes::copy_from_slice(start);
        loop {
            let last = self.by_start.range::<[u8], _>((Unbounded, Included(&gap.end[..]))).next_back();
            let touching = last.filter(|(_, other)| other.end >= start).map(|(start, _)| start.clone());
            let Some(other_start) = touching else { break };
            if let Some(other) = self.remove(&other_start) {
                gap = gap.join(other);
            }
            start = start.min(other_start);
        }
        let is_crowded = gap.is_crowded();
        self.insert(start.clone(), gap);
        if is_crowded {
            self.trim(start);
        }
        self.evict();
    }

    /// The first gap that a scan of `rest` meets, and its part of `rest`.
    pub(super) fn first_in(&self, rest: &Interval, order: Order) -> Option<(Interval, &Gap)> {
        let overlaps =
            |(start, gap): &(&Bytes, &Gap)| gap.end > rest.start && rest.end.as_ref().is_none_or(|end| *start < end);
        let found = match order {
            Order::Ascending => {
                let start = &rest.start[..];
                let around = self.by_start.range::<[u8], _>((Unbounded, Included(start))).next_back();
                around.filter(overlaps).or_else(|| self.by_start.range::<[u8], _>((Excluded(start), Unbounded)).next())
            }
            Order::Descending => self.by_start.range::<[u8], _>((Unbounded, rest.bounds().1)).next_back(),
        };
        let (start, gap) = found.filter(overlaps)?;
        let end = rest.end.as_ref().map_or(&gap.end, |end| end.min(&gap.end));
        Some((Interval { start: start.max(&rest.start).clone(), end: Some(end.clone()) }, gap))
    }

    /// Whether a scan of `rest` can skip the rows of `gap`. If so, the scan only has to look up the keys in
    /// [`Gap::live`] and in `deleted`.
    pub(super) fn can_skip(&self, gap: &Gap, rest: &Interval, deleted: &mut DeletedSince, rows_read: usize) -> bool {
        deleted.catch_up(&self.recent, gap.since, rest, rows_read)
    }

    /// Keeps the parts of a gap before its first live key and after its last.
    fn trim(&mut self, start: Bytes) {
        let Some(gap) = self.remove(&start) else { return };
        let (Some(first), Some(last)) = (gap.live.first(), gap.live.last()) else { return };
        self.sweep.note_deleted(first, last, gap.live.len());
        let deleted = gap.deleted / 2;
        for (start, end) in [(start, first), (successor(last), &gap.end)] {
            if deleted >= DELETED_MIN && start < *end {
                self.insert(start, Gap::new(end, gap.since, deleted));
            }
        }
    }

    /// If the index is too large, drops the gaps that save the least for their memory, until a quarter of it is free.
    fn evict(&mut self) {
        if self.bytes <= BYTES_MAX {
            return;
        }
        let worth = |start: &Bytes, gap: &Gap| gap.deleted.saturating_mul(BYTES_MAX) / gap.bytes(start);
        let mut ranked: Vec<_> = self.by_start.iter().map(|(start, gap)| (worth(start, gap), start.clone())).collect();
        ranked.sort_by_key(|(worth, _)| *worth);
        for (_, start) in ranked {
            if self.bytes <= BYTES_MAX / 4 * 3 {
                break;
            }
            self.remove(&start);
        }
    }

    fn insert(&mut self, start: Bytes, gap: Gap) {
        self.bytes += gap.bytes(&start);
        self.by_start.insert(start, gap);
    }

    fn remove(&mut self, start: &[u8]) -> Option<Gap> {
        let gap = self.by_start.remove(start)?;
        self.bytes -= gap.bytes(start);
        Some(gap)
    }
}

/// The most memory for one space, in bytes by estimate: about 200,000 keys of 20 bytes.
const RECENT_BYTES_MAX: usize = if cfg!(test) { 1_000 } else { 16 * 1024 * 1024 };

/// A scan may examine this many recent deletes, plus [`DELETES_PER_ROW`] for each row that it could not skip. Skipping
/// a gap thus never costs much more than reading its rows.
const DELETES_MIN: usize = if cfg!(test) { 4 } else { 256 };
const DELETES_PER_ROW: usize = 8;

/// The most deletes for one chunk of a scan. The writer waits meanwhile, and later readers wait for the writer.
const DELETES_PER_STEP: usize = if cfg!(test) { 8 } else { 4_096 };

/// The most recently deleted keys, which views at earlier revisions must still find.
///
/// A gap lists the keys that are live now. An older view also sees the keys that were deleted since. The list takes at
/// most [`RECENT_BYTES_MAX`] of memory. A view that is older than the oldest delete kept here reads the rows of a gap instead.
///
/// The newest deletes, oldest first.
#[derive(Debug, Default)]
struct RecentDeletes {
    deletes: VecDeque<(Revision, Bytes)>,
    bytes: usize,
    /// How many of the oldest deletes were evicted.
    dropped: usize,
    /// The list has every delete after this revision.
    complete_after: Revision,
}

impl RecentDeletes {
    fn after(revision: Revision) -> Self {
        Self { complete_after: revision, ..Self::default() }
    }

    /// Adds a delete, and returns the copy of its key.
    fn push(&mut self, revision: Revision, key: &[u8]) -> Bytes {
        let key = Bytes::copy_from_slice(key);
        self.bytes += key.len() + KEY_OVERHEAD_BYTES;
        self.deletes.push_back((revision, key.clone()));
        while self.bytes > RECENT_BYTES_MAX
            && let Some((revision, key)) = self.deletes.pop_front()
        {
            self.bytes -= key.len() + KEY_OVERHEAD_BYTES;
            self.dropped += 1;
            self.complete_after = revision;
        }
        key
    }

    /// How many of the deletes here are at or before a revision.
    fn count_until(&self, revision: Revision) -> usize {
        self.deletes.partition_point(|(at, _)| *at <= revision)
    }
}

/// The keys in a scan's range that were deleted after the scan's revision. Collected on demand.
#[derive(Debug)]
pub(in crate::state) struct DeletedSince {
    revision: Revision,
    /// How many deletes the scan has examined, including evicted ones. A revision can't serve as this cursor, because
    /// the writer adds the deletes of a large transaction in several steps.
    seen: usize,
    keys: BTreeSet<Bytes>,
}

impl DeletedSince {
    pub(in crate::state) fn new(revision: Revision) -> Self {
        Self { revision, seen: 0, keys: BTreeSet::new() }
    }

    pub(in crate::state) fn keys(&self) -> &BTreeSet<Bytes> {
        &self.keys
    }

    /// Collects the keys of `rest` that were deleted up to `until`. Returns `false` if some of those deletes were
    /// dropped, or if they are too many for this call. A later call continues.
    fn catch_up(&mut self, recent: &RecentDeletes, until: Revision, rest: &Interval, rows: usize) -> bool {
        if until <= self.revision {
            return true;
        }
        if recent.complete_after > self.revision {
            return false;
        }
        let from = recent.count_until(self.revision).max(self.seen.saturating_sub(recent.dropped));
        let to = recent.count_until(until).max(from);
        if to - from > DELETES_MIN + rows.saturating_mul(DELETES_PER_ROW) {
            return false;
        }
        let step_end = to.min(from + DELETES_PER_STEP);
        let keys = recent.deletes.range(from..step_end).map(|(_, key)| key);
        self.keys.extend(keys.filter(|key| rest.contains(key)).cloned());
        self.seen = recent.dropped + step_end;
        step_end == to
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::LeaseId;

    fn put() -> Change {
        Change::Put { create_revision: Revision::ZERO, version: 1, lease: LeaseId::ZERO, value: Bytes::new() }
    }

    fn add(gaps: &mut Gaps, start: &str, end: &str, deleted: usize) {
        gaps.add(start.as_bytes(), Gap::new(end.as_bytes(), Revision::ZERO, deleted));
    }

    fn intervals(gaps: &Gaps) -> Vec<String> {
        assert_eq!(gaps.bytes, gaps.by_start.iter().map(|(start, gap)| gap.bytes(start)).sum::<usize>());
        gaps.by_start
            .iter()
            .map(|(start, gap)| format!("{}..{}", start.escape_ascii(), gap.end.escape_ascii()))
            .collect()
    }

    #[test]
    fn adjacent_or_overlapping_ranges_of_deleted_keys_are_merged() {
        let mut gaps = Gaps::default();
        for (start, end) in [("a", "b"), ("c", "e"), ("g", "h"), ("x", "y")] {
            add(&mut gaps, start, end, 2);
        }
        gaps.note(b"d", Revision::new(1), &put());
        add(&mut gaps, "d", "g", 2);
        assert_eq!(intervals(&gaps), ["a..b", "c..h", "x..y"]);
        assert!(gaps.by_start[&b"c"[..]].live.contains(&b"d"[..]));
    }

    #[test]
    fn a_range_of_deleted_keys_is_split_around_new_live_keys() {
        let mut gaps = Gaps::default();
        add(&mut gaps, "a", "z", 8);
        for key in [b"k", b"l", b"m"] {
            gaps.note(key, Revision::new(1), &put());
        }
        assert_eq!(intervals(&gaps), ["a..k", "m\\x00..z"]);
    }

    #[test]
    fn the_index_of_deleted_ranges_has_bounded_memory_and_keeps_the_largest_range() {
        let mut gaps = Gaps::default();
        add(&mut gaps, "a", "b", 1_000_000);
        for number in 0..100 {
            add(&mut gaps, &format!("k{number:02}a"), &format!("k{number:02}b"), 2);
            assert!(gaps.bytes <= BYTES_MAX);
        }
        assert_eq!(intervals(&gaps)[0], "a..b");
        for number in 0..100 {
            gaps.note(format!("a{number}").as_bytes(), Revision::new(1), &put());
            assert!(gaps.bytes <= BYTES_MAX);
        }
    }

    #[test]
    fn recent_deletes_are_collected_in_bounded_batches() {
        let mut recent = RecentDeletes::default();
        let deleted = Revision::new(2);
        for key in 0..=DELETES_PER_STEP as u8 {
            recent.push(deleted, &[key]);
        }
        let mut since = DeletedSince::new(Revision::new(1));
        let all = Interval { start: Bytes::new(), end: None };
        let steps = [(); 2].map(|()| (since.catch_up(&recent, deleted, &all, usize::MAX / 16), since.keys().len()));
        assert_eq!(steps, [(false, DELETES_PER_STEP), (true, DELETES_PER_STEP + 1)]);
    }
}
