//! Finds the changes of a key range in the history, without their values, and maps between revisions and times.
//!
//! A range with few keys and versions is read through their version chains, so other keys' history costs nothing. For
//! any other range, the records of all keys are scanned backwards.

use std::cmp::Reverse;
use std::ops::Bound;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::view::{StateView, ViewError};
use crate::state::mvcc::interval::Interval;
use crate::state::mvcc::record::Change;
use crate::state::mvcc::rows::{Pointer, decode_meta};
use crate::state::mvcc::schema::{StorageKey, decode_latest_key, decode_record_key};
use crate::state::mvcc::space::RecordSpace;
use crate::state::mvcc::timeline::TimeBounds;
use crate::state::mvcc::version_chain::RecordId;
use crate::storage::{Error, Order, Scan};
use crate::types::{KeyRange, Revision, WallTime};

/// The most rows that are read from the engine or from a layer at once. Tests use small limits.
pub(super) const CHUNK_ROWS: usize = if cfg!(test) { 3 } else { 1_024 };
const CHUNK_BYTES: usize = 4 * 1024 * 1024;

/// The most versions that are read through version chains.
const CHAINED_VERSIONS_MAX: usize = if cfg!(test) { 8 } else { 4_096 };

/// The most keys, and the most changes of one key, that are read to skip the history that a watch does not need.
const SKIP_KEYS_MAX: usize = if cfg!(test) { 2 } else { 32 };
const SKIP_VERSIONS_MAX: usize = 8;

/// A scan ends with the revision in which it exceeds one of these.
const SCANNED_ROWS_MAX: usize = if cfg!(test) { 5 } else { 100_000 };
const SCANNED_BYTES_MAX: usize = 64 * 1024 * 1024;

/// A position in the history. A search continues with the change before it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ChangePosition(RecordId);

impl ChangePosition {
    /// The position after all changes of a revision.
    pub(crate) fn after(revision: Revision) -> Self {
        Self(RecordId::first_of(revision.next()))
    }
}

/// A put or a delete.
#[derive(Debug, Clone)]
pub(crate) struct PastChange {
    id: RecordId,
    pub(crate) key: Bytes,
    pub(crate) is_delete: bool,
}

impl PastChange {
    pub(crate) fn revision(&self) -> Revision {
        self.id.revision
    }
}

impl RecordSpace {
    /// The keys in the first chunk of a range that changed after a revision, in order and including deleted keys. Also
    /// returns the rest of the range, if there is one.
    pub(super) fn keys_changed_after(
        &self,
        range: &KeyRange,
        after: Revision,
    ) -> Result<(Vec<Bytes>, Option<KeyRange>), Error> {
        self.first_keys_changed_after(range, after, CHUNK_ROWS)
    }

    /// Like [`Self::keys_changed_after`], for a chunk of `chunk_rows`.
    fn first_keys_changed_after(
        &self,
        range: &KeyRange,
        after: Revision,
        chunk_rows: usize,
    ) -> Result<(Vec<Bytes>, Option<KeyRange>), Error> {
        // Each source is complete only before the first key that its chunk lacks.
        let mut keys = Vec::new();
        let mut cuts = Vec::new();
        for layer in self.layers().newest_first() {
            let mut rows = layer.range(&Interval::from(range), Order::Ascending);
            let changed = rows.by_ref().take(chunk_rows).filter(|(_, versions)| versions.newest().revision > after);
            keys.extend(changed.map(|(key, _)| key.clone()));
            cuts.extend(rows.next().map(|(key, _)| key.clone()));
        }
        let start = StorageKey::Latest { key: range.start() }.encode();
        let end = range.end().map_or(StorageKey::LatestEnd, |key| StorageKey::Latest { key }).encode();
        let start = Bound::Included(&start[..]);
        let end = Bound::Excluded(&end[..]);
        let scan = Scan { start, end, order: Order::Ascending, limit: chunk_rows + 1, bytes_max: usize::MAX };
        for (index, (key, pointer)) in self.engine.scan(scan)?.iter().enumerate() {
            if index == chunk_rows {
                cuts.push(decode_latest_key(key)?);
            } else if Pointer::decode(pointer)?.meta.mod_revision > after {
                keys.push(decode_latest_key(key)?);
            }
        }
        let cut = cuts.into_iter().min();
        keys.retain(|key| cut.as_ref().is_none_or(|cut| key < cut));
        keys.sort_unstable();
        keys.dedup();
        Ok((keys, cut.and_then(|cut| KeyRange::new(cut, range.end().cloned()).ok())))
    }

    /// All changes of a range after a revision and before a record, newest first; `None` if there are too many.
    fn chained_changes(
        &self,
        range: &KeyRange,
        after: Revision,
        (before, newest): (RecordId, Revision),
    ) -> Result<Option<Vec<PastChange>>, Error> {
        let (keys, None) = self.keys_changed_after(range, after)? else { return Ok(None) };
        let mut changes = Vec::new();
        for key in keys {
            let mut at = before.revision.min(newest);
            while let Some(id) = self.last_change(&key, at)?.filter(|id| id.revision > after) {
                if changes.len() == CHAINED_VERSIONS_MAX {
                    return Ok(None);
                }
                if id < before {
                    changes.push(PastChange {
                        id,
                        key: key.clone(),
                        is_delete: self.find(&key, id.revision)?.is_none(),
                    });
                }
                at = Revision::new(id.revision.get() - 1);
            }
        }
        changes.sort_unstable_by_key(|change| Reverse(change.id));
        Ok(Some(changes))
    }

    /// The last chunk of all changes in `first..before`, newest first, and the bytes that were read for it.
    fn last_changes(&self, first: RecordId, before: RecordId) -> Result<(Vec<PastChange>, usize), Error> {
        if let Some(layer) = self.layers().newest_first().find(|layer| layer.first().is_some_and(|id| id < before)) {
            let rows = layer.changes_from(first);
            let rows = rows[..rows.partition_point(|row| row.0 < before)].iter().rev().take(CHUNK_ROWS);
            let change = |(id, key): &(RecordId, Bytes)| {
                let is_delete = layer.version(key, id.revision).is_some_and(|found| found.change == Change::Delete);
                PastChange { id: *id, key: key.clone(), is_delete }
            };
            return Ok((rows.map(change).collect(), 0));
        }
        let start = StorageKey::Record(first).encode();
        let end = StorageKey::Record(before).encode();
        let start = Bound::Included(&start[..]);
        let end = Bound::Excluded(&end[..]);
        let scan = Scan { start, end, order: Order::Descending, limit: CHUNK_ROWS, bytes_max: CHUNK_BYTES };
        let mut changes = Vec::new();
        let mut bytes = 0;
        for (id, body) in self.engine.scan(scan)? {
            let id = decode_record_key(&id)?;
            let (key, meta) = decode_meta(id, &body)?;
            changes.push(PastChange { id, key: body.slice_ref(key), is_delete: meta.is_none() });
            bytes += body.len();
        }
        Ok((changes, bytes))
    }
}

impl StateView {
    /// When a revision was written, as exactly as this replica knows it.
    pub(crate) fn time_of(&self, revision: Revision) -> TimeBounds {
        let applied = self.store.published.load();
        let coarse = applied.timeline.bounds_of(revision, applied.revision);
        let bounds = self.store.recent_times.lock().refine(revision, coarse);
        // Later times may be wrong while the clock is set back, so an undo must call its revision approximate.
        let earliest = applied.timeline.set_back_to().map_or(bounds.earliest, |at| bounds.earliest.min(Some(at)));
        TimeBounds { earliest, ..bounds }
    }

    /// The newest revision that is known to have existed at a time; zero if there is none.
    pub(crate) fn revision_surely_at(&self, time: WallTime) -> Revision {
        self.last_revision_with(|bounds| bounds.latest.is_some_and(|latest| latest <= time))
    }

    /// The newest revision that can have existed at a time; zero if there is none.
    pub(crate) fn revision_possibly_at(&self, time: WallTime) -> Revision {
        self.last_revision_with(|bounds| bounds.earliest.is_none_or(|earliest| earliest <= time))
    }

    fn last_revision_with(&self, is_early: impl Fn(TimeBounds) -> bool) -> Revision {
        let mut low = 0;
        let mut high = self.revision().get();
        while low < high {
            let middle = low + (high - low).div_ceil(2);
            (low, high) =
                if is_early(self.time_of(Revision::new(middle))) { (middle, high) } else { (low, middle - 1) };
        }
        Revision::new(low)
    }

    /// The oldest revision that can be read now. It stays readable while this view exists.
    pub(crate) fn oldest_revision(&self) -> Revision {
        self.store.published.load().compacted.min(self.revision())
    }

    /// A revision up to which a range has had no change since `after`. It is `after` itself if that is compacted, or if
    /// the range has many keys or changes. Blocks on the disk.
    pub(crate) fn unchanged_until(&self, range: &KeyRange, after: Revision) -> Result<Revision, Error> {
        if self.check_readable(after).is_err() {
            return Ok(after);
        }
        let space = &self.store.users;
        let (keys, None) = space.first_keys_changed_after(range, after, SKIP_KEYS_MAX)? else { return Ok(after) };
        let mut until = self.revision();
        for key in keys {
            let mut versions = 0;
            while let Some(id) = space.last_change(&key, until)?.filter(|id| id.revision > after) {
                versions += 1;
                if versions > SKIP_VERSIONS_MAX {
                    return Ok(after);
                }
                until = Revision::new(id.revision.get() - 1);
            }
        }
        Ok(until)
    }

    /// Checks that this view can read a revision.
    pub(in crate::state) fn check_readable(&self, requested: Revision) -> Result<(), ViewError> {
        match (self.oldest_revision(), self.revision()) {
            (oldest, _) if requested < oldest => Err(ViewError::Compacted { requested, oldest }),
            (_, newest) if requested > newest => Err(ViewError::Future { requested, newest }),
            _ => Ok(()),
        }
    }

    /// Offers the changes of a range to `accept`, newest first, until it refuses one or the work limit is reached.
    /// That limit never splits a revision. Returns where to continue, unless all changes after the revision `after`
    /// were accepted. `after` must not be below [`Self::oldest_revision`]. Blocks on the disk.
    pub(crate) fn past_changes(
        &self,
        range: &KeyRange,
        after: Revision,
        from: ChangePosition,
        mut accept: impl FnMut(&PastChange) -> bool,
    ) -> Result<Option<ChangePosition>, Error> {
        let space = &self.store.users;
        let first = RecordId::first_of(after.next());
        let mut before = from.0.min(ChangePosition::after(self.revision()).0);
        if first < before
            && let Some(changes) = space.chained_changes(range, after, (before, self.revision()))?
        {
            return Ok(changes.iter().find(|change| !accept(change)).map(|change| ChangePosition(change.id.next())));
        }
        let mut rows = 0;
        let mut bytes = 0;
        while first < before {
            let (changes, chunk_bytes) = space.last_changes(first, before)?;
            if changes.is_empty() {
                break;
            }
            for change in changes {
                let is_over_limit = rows >= SCANNED_ROWS_MAX || bytes >= SCANNED_BYTES_MAX;
                if is_over_limit && change.revision() < before.revision
                    || range.contains(&change.key) && !accept(&change)
                {
                    return Ok(Some(ChangePosition(before)));
                }
                before = change.id;
                rows += 1;
            }
            bytes += chunk_bytes;
        }
        Ok(None)
    }
}
