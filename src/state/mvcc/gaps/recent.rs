//! The most recently deleted keys, which views at earlier revisions must still find.
//!
//! A gap lists the keys that are live now. An older view also sees the keys that were deleted since. The list takes at
//! most [`BYTES_MAX`] of memory. A view that is older than the oldest delete kept here reads the rows of a gap instead.

use std::collections::{BTreeSet, VecDeque};

use bytes::Bytes;

use super::KEY_OVERHEAD_BYTES;
use crate::state::mvcc::interval::Interval;
use crate::types::Revision;

/// The most memory for one space, in bytes by estimate: about 200,000 keys of 20 bytes.
const BYTES_MAX: usize = if cfg!(test) { 1_000 } else { 16 * 1024 * 1024 };

/// A scan may examine this many recent deletes, plus [`DELETES_PER_ROW`] for each row that it could not skip. Skipping
/// a gap thus never costs much more than reading its rows.
const DELETES_MIN: usize = if cfg!(test) { 4 } else { 256 };
const DELETES_PER_ROW: usize = 8;

/// The most deletes for one chunk of a scan. The writer waits meanwhile, and later readers wait for the writer.
const DELETES_PER_STEP: usize = if cfg!(test) { 8 } else { 4_096 };

/// The newest deletes, oldest first.
#[derive(Debug, Default)]
pub(super) struct RecentDeletes {
    deletes: VecDeque<(Revision, Bytes)>,
    bytes: usize,
    /// How many of the oldest deletes were evicted.
    dropped: usize,
    /// The list has every delete after this revision.
    complete_after: Revision,
}

impl RecentDeletes {
    pub(super) fn after(revision: Revision) -> Self {
        Self { complete_after: revision, ..Self::default() }
    }

    /// Adds a delete, and returns the copy of its key.
    pub(super) fn push(&mut self, revision: Revision, key: &[u8]) -> Bytes {
        let key = Bytes::copy_from_slice(key);
        self.bytes += key.len() + KEY_OVERHEAD_BYTES;
        self.deletes.push_back((revision, key.clone()));
        while self.bytes > BYTES_MAX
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
    pub(super) fn catch_up(&mut self, recent: &RecentDeletes, until: Revision, rest: &Interval, rows: usize) -> bool {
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
