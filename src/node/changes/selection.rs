//! A selection: the changes of one segment for all watchers with the same range and options.
//!
//! It is built once, and found in a cache by the other watchers. It does not keep its segment in memory.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio_util::task::TaskTracker;

use super::cache::Cache;
use super::encoded::Encodings;
use super::segment::{self, Previous, RECORD_OVERHEAD_BYTES, Segment};
use crate::clock::{self, Instant};
use crate::node::ReadError;
use crate::state::{Change, Record, VersionedRecord};
use crate::types::{KeyRange, Revision};

const MIB: usize = 1024 * 1024;

/// The most bytes of previous values for one revision. A range delete can remove far more than fits in memory.
const REVISION_BYTES_MAX: usize = if cfg!(test) { 1_000 } else { 48 * MIB };

/// The serving thread selects and encodes at most this many changes at a time, and this many bytes of them.
const INLINE_CHANGES_MAX: usize = 128;
const INLINE_BYTES_MAX: usize = 256 * 1024;

/// The serving thread filters at most this many changes at a time.
const INLINE_CANDIDATES_MAX: usize = 1_024;

/// The estimated memory of an empty selection.
const OVERHEAD_BYTES: usize = 512;

/// A selection above this size is large.
const LARGE_BYTES: usize = 4 * MIB;

/// Large selections are dropped when none was used for this long.
pub(super) const LARGE_IDLE_TIME: Duration = Duration::from_secs(10);

/// A change of a key.
#[derive(Debug)]
pub struct KeyChange {
    /// The record of the key after the change.
    pub record: VersionedRecord,
}

/// What watchers must have in common to share selections.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Audience {
    /// The value of `Inner::resets` when the watchers were created.
    pub(super) resets: u64,
    /// The id of the watchers' key range (`Registration::group`).
    pub(super) group: u64,
    pub(super) previous: bool,
    pub(super) deletes: Option<bool>,
}

/// The cache key of a selection: the watchers that share it, and its range of revisions.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct SelectionKey {
    pub(super) audience: Audience,
    /// Whether the first revision was the compaction revision when the watch began. It then has no previous values.
    pub(super) starts_compacted: bool,
    pub(super) after: Revision,
    pub(super) until: Revision,
}

pub(super) struct Selection {
    pub(super) key: SelectionKey,
    changes: Vec<(KeyChange, Previous)>,
    /// Bytes of keys, values and previous values.
    payload_bytes: usize,
    /// See [`ChangeBatch::first_missing_previous`].
    first_missing_previous: Option<Revision>,
    pub(super) encodings: Encodings,
}

/// The positions of the changes that a selection has, in the order of the history.
fn positions(segment: &Segment, candidates: &[usize], key: &SelectionKey) -> Vec<usize> {
    let is_wanted = |position: &usize| {
        let change = &segment.changes[*position];
        (key.after.next()..=key.until).contains(&change.revision)
            && key.audience.deletes.is_none_or(|deletes| deletes == matches!(change.change, Change::Delete))
    };
    let mut positions: Vec<usize> = candidates.iter().copied().filter(is_wanted).collect();
    positions.sort_unstable();
    positions
}

impl Selection {
    /// `segment` must contain the revision after `key.after`. The selection may end before `key.until`.
    pub(super) fn new(
        segment: &Segment,
        range: &KeyRange,
        key: SelectionKey,
        read_previous: impl Fn(&VersionedRecord) -> Result<Previous, ReadError>,
    ) -> Result<Self, ReadError> {
        Self::of_positions(segment, &positions(segment, segment.positions_in(range), &key), key, read_previous)
    }

    /// The selection for revisions in which the range has no change.
    pub(super) fn empty(key: SelectionKey) -> Self {
        let encodings = Encodings::default();
        Self { key, changes: Vec::new(), payload_bytes: 0, first_missing_previous: None, encodings }
    }

    /// Whether the segment has no change for this key. False if that is not cheap to see.
    pub(super) fn is_empty_in(segment: &Segment, range: &KeyRange, key: SelectionKey) -> bool {
        let candidates = segment.positions_in(range);
        candidates.len() <= INLINE_CANDIDATES_MAX && positions(segment, candidates, &key).is_empty()
    }

    /// As [`Self::new`], but only if the selection is cheap to build and needs no disk read.
    pub(super) fn inline(segment: &Segment, range: &KeyRange, key: SelectionKey) -> Option<Self> {
        let candidates = Some(segment.positions_in(range)).filter(|all| all.len() <= INLINE_CANDIDATES_MAX)?;
        let positions = Some(positions(segment, candidates, &key)).filter(|all| all.len() <= INLINE_CHANGES_MAX)?;
        if key.audience.previous && !positions.iter().all(|position| segment.previous.contains_key(position)) {
            return None;
        }
        Self::of_positions(segment, &positions, key, |_| Ok(Previous::Missing)).ok().filter(Self::is_small)
    }

    /// Once the previous values are large, the following revisions are left for the next selection.
    fn of_positions(
        segment: &Segment,
        positions: &[usize],
        mut key: SelectionKey,
        read_previous: impl Fn(&VersionedRecord) -> Result<Previous, ReadError>,
    ) -> Result<Self, ReadError> {
        key.until = key.until.min(segment.to);
        let mut changes = Vec::with_capacity(positions.len());
        let mut first_missing_previous = None;
        let mut bytes = 0;
        let mut previous_bytes = 0;
        let mut of_revision = 0;
        let mut revision = key.after;
        for position in positions {
            let record = &segment.changes[*position];
            if record.revision != revision {
                if previous_bytes >= segment::BYTES_MAX {
                    key.until = revision;
                    break;
                }
                revision = record.revision;
                of_revision = 0;
            }
            let is_compacted = key.starts_compacted && revision == key.after.next();
            let is_creation = matches!(record.change, Change::Put { version: 1, .. });
            let previous = match segment.previous.get(position) {
                _ if !key.audience.previous => Previous::Absent,
                _ if is_compacted || of_revision >= REVISION_BYTES_MAX && !is_creation => Previous::Missing,
                Some(read_ahead) => read_ahead.clone(),
                None => read_previous(record)?,
            };
            if matches!(previous, Previous::Missing) && !is_compacted && !is_creation {
                first_missing_previous.get_or_insert(revision);
            }
            bytes += record.payload_len();
            previous_bytes += previous.value_len();
            of_revision += previous.value_len();
            changes.push((KeyChange { record: record.clone() }, previous));
        }
        let payload_bytes = bytes + previous_bytes;
        Ok(Self { key, changes, payload_bytes, first_missing_previous, encodings: Encodings::default() })
    }

    /// Whether the selection is small enough to encode on the serving thread.
    pub(super) fn is_small(&self) -> bool {
        self.changes.len() <= INLINE_CHANGES_MAX && self.payload_bytes <= INLINE_BYTES_MAX
    }

    /// The estimated memory of the selection, without its encodings.
    fn memory(&self) -> usize {
        let records = self.changes.len() * (1 + usize::from(self.key.audience.previous));
        OVERHEAD_BYTES + self.payload_bytes + records * RECORD_OVERHEAD_BYTES
    }
}

struct Caches {
    inline: Cache<SelectionKey, Arc<Selection>>,
    background: Cache<SelectionKey, Arc<Selection>>,
    large: Cache<SelectionKey, Arc<Selection>>,
    large_used_at: Option<Instant>,
}

impl Caches {
    fn all(&mut self) -> [&mut Cache<SelectionKey, Arc<Selection>>; 3] {
        [&mut self.inline, &mut self.background, &mut self.large]
    }
}

/// The selections of a node.
pub(super) struct Selections {
    caches: Mutex<Caches>,
    /// Held while a selection is measured or encoded on a blocking thread.
    pub(super) encoder: tokio::sync::Mutex<()>,
    /// Runs the work that holds a lock shared by all watchers. A watcher's own future must not hold such a lock,
    /// because it is not polled while its client does not read.
    pub(super) tasks: TaskTracker,
}

impl Selections {
    /// Divides `cache_bytes` among three caches, so that many small selections can't evict a costly one.
    pub(super) fn new(tasks: TaskTracker, cache_bytes: usize) -> Self {
        let caches = Caches {
            inline: Cache::new(cache_bytes / 8),
            background: Cache::new(cache_bytes / 8),
            // Two, so that the selections of a large revision with and without previous values don't evict each other.
            large: Cache::new(cache_bytes / 8 * 6).keeping(2),
            large_used_at: None,
        };
        Self { caches: Mutex::new(caches), encoder: tokio::sync::Mutex::default(), tasks }
    }

    /// A selection for this key, which may end before `key.until`.
    pub(super) fn find(&self, key: SelectionKey) -> Option<Arc<Selection>> {
        let mut caches = self.caches.lock();
        let keys = || SelectionKey { until: key.after, ..key }..=key;
        if let Some(found) = caches.inline.last_in(keys()).or_else(|| caches.background.last_in(keys())) {
            return Some(Arc::clone(found));
        }
        let found = Arc::clone(caches.large.last_in(keys())?);
        caches.large_used_at = Some(clock::now());
        Some(found)
    }

    /// The end of a selection from [`Self::insert_empty`] that has the revision after `key.after`. It may begin earlier.
    pub(super) fn empty_until(&self, key: SelectionKey) -> Option<Revision> {
        let first = SelectionKey { after: Revision::ZERO, until: Revision::ZERO, ..key };
        let caches = self.caches.lock();
        let found = caches.inline.last_in(first..=key)?;
        (found.changes.is_empty() && found.key.until > key.after).then_some(found.key.until)
    }

    pub(super) fn insert_empty(&self, key: SelectionKey) {
        self.caches.lock().inline.insert(key, Arc::new(Selection::empty(key)), OVERHEAD_BYTES);
    }

    pub(super) fn insert_inline(&self, selection: Selection) -> Arc<Selection> {
        let selection = Arc::new(selection);
        if !selection.changes.is_empty() {
            self.caches.lock().inline.insert(selection.key, Arc::clone(&selection), selection.memory());
        }
        selection
    }

    pub(super) fn insert(&self, selection: Selection) {
        let mut caches = self.caches.lock();
        let key = selection.key;
        let bytes = selection.memory();
        if bytes > LARGE_BYTES {
            caches.large.insert(key, Arc::new(selection), bytes);
            caches.large_used_at = Some(clock::now());
        } else {
            caches.background.insert(key, Arc::new(selection), bytes);
        }
    }

    /// Adds the size of an encoding to its selection's cache entry, before the encoding is built.
    pub(super) fn grow(&self, key: &SelectionKey, bytes: usize) {
        self.caches.lock().all().into_iter().for_each(|cache| cache.grow(key, bytes));
    }

    pub(super) fn drop_unused(&self) {
        let mut caches = self.caches.lock();
        if caches.large_used_at.take_if(|used_at| used_at.elapsed() >= LARGE_IDLE_TIME).is_some() {
            caches.large.clear();
        }
    }

    pub(super) fn clear(&self) {
        self.caches.lock().all().into_iter().for_each(Cache::clear);
    }
}

/// Changes for one watcher: whole revisions, in order.
#[derive(Clone)]
pub struct ChangeBatch {
    pub(super) selection: Arc<Selection>,
    pub(super) selections: Arc<Selections>,
}

impl fmt::Debug for ChangeBatch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ChangeBatch").field("changes", &self.selection.changes).finish_non_exhaustive()
    }
}

impl ChangeBatch {
    /// The changes, each with the key's previous record: `None` if the key was absent, or the record was not requested
    /// or is missing (`is_previous_missing`).
    pub fn iter(&self) -> impl Iterator<Item = (&KeyChange, Option<&Record>)> {
        self.selection.changes.iter().map(|(change, previous)| (change, previous.record()))
    }

    /// The size of the keys and values, in bytes.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.selection.payload_bytes
    }

    /// Whether the previous value of the change at this position of [`Self::iter`] was requested and can't be
    /// delivered: it is compacted, or the previous values of its revision are too large.
    pub(crate) fn is_previous_missing(&self, position: usize) -> bool {
        matches!(self.selection.changes.get(position), Some((_, Previous::Missing)))
    }

    /// The first revision with an update or a delete whose previous value is missing. A start at the compaction
    /// revision does not count.
    pub(crate) fn first_missing_previous(&self) -> Option<Revision> {
        self.selection.first_missing_previous
    }

    /// The estimated memory of the batch, which also measures the work of delivering it.
    pub(crate) fn memory(&self) -> usize {
        self.selection.memory()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.selection.changes.is_empty()
    }
}
