//! Combines overlay, cache and engine into one record space that is read at a revision.
//!
//! An immutable record moves from the active layer to the frozen layer and then to the engine. A reader that checks the
//! overlay *before* the engine therefore finds every applied record, even during a checkpoint. Engine records above the
//! read revision are ignored. No lock is held during an engine read.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use parking_lot::{Mutex, RwLock, RwLockReadGuard, RwLockWriteGuard};

use super::cache::{CachedRecord, LatestCache};
use super::counts::{CountIndex, KeyTotal, PagedCounts};
use super::gaps::{Gap, Gaps};
use super::history;
use super::interval::Interval;
use super::overlay::{Layer, Version};
use super::record::{Change, RecordMeta, VersionedRecord};
use super::rows::{FILE_VALUE_BYTES_MIN, Pointer};
use super::schema::{Applied, StorageKey};
use super::sweep_plan::SweepPlan;
use super::version_chain::RecordId;
use crate::state::disk::value_origins::ValueOrigins;
use crate::storage::{Engine, Error, Order};
use crate::types::Revision;

/// The writer lets readers into the overlay after this many records, so that a point read on the serving thread does
/// not wait for a large command.
const INSERT_STEP: usize = if cfg!(test) { 2 } else { 256 };

/// The user records or the internal records: a section of the engine, with its cache and overlay.
pub(in crate::state) struct RecordSpace {
    pub(in crate::state) engine: Arc<dyn Engine>,
    cache: LatestCache,
    layers: RwLock<Overlay>,
    pub(super) paged_counts: Mutex<PagedCounts>,
    /// How many rows and count buckets range reads have visited. No result depends on it.
    rows_read: AtomicU64,
}

/// A layer that a checkpoint is writing, with the state at its end.
#[derive(Debug)]
pub(in crate::state) struct FrozenLayer {
    pub(in crate::state) layer: Layer,
    pub(in crate::state) applied: Arc<Applied>,
}

/// The layers of records that are not in the engine yet.
#[derive(Debug, Default)]
pub(in crate::state) struct Overlay {
    active: Layer,
    frozen: Option<Arc<FrozenLayer>>,
    /// Counts the layers that have arrived in the engine; see `cache`.
    generation: u64,
    /// Every record after this revision is in a layer; `None` while the store is being opened.
    complete_after: Option<Revision>,
    /// The gap index. It shares the layers' lock, so that it always agrees with them.
    pub(super) gaps: Gaps,
    /// The count index. It shares the layers' lock, so that it always agrees with them.
    pub(super) counts: CountIndex,
    pub(in crate::state) total: KeyTotal,
}

impl Overlay {
    /// The layers, newest first. All versions of a key in one are newer than those in the next, and than the engine's.
    pub(in crate::state) fn newest_first(&self) -> impl Iterator<Item = &Layer> {
        std::iter::once(&self.active).chain(self.frozen.as_ref().map(|frozen| &frozen.layer))
    }

    /// The layers, oldest first: their records follow each other without a gap.
    pub(super) fn oldest_first(&self) -> impl Iterator<Item = &Layer> {
        self.frozen.as_ref().map(|frozen| &frozen.layer).into_iter().chain(std::iter::once(&self.active))
    }

    /// The id of the oldest record; `None` if there is none. The overlay has every applied record from there on.
    pub(in crate::state) fn first(&self) -> Option<RecordId> {
        self.oldest_first().find_map(Layer::first)
    }

    /// Whether every record after a revision is in a layer.
    pub(super) fn has_all_after(&self, revision: Revision) -> bool {
        self.complete_after.is_some_and(|complete_after| complete_after <= revision)
    }

    /// How many records came after a revision; `None` if some of them have moved to the engine.
    pub(in crate::state) fn count_after(&self, revision: Revision) -> Option<usize> {
        let count = |layer: &Layer| layer.changes_from(RecordId::first_of(revision.next())).len();
        (self.complete_after? <= revision).then(|| self.oldest_first().map(count).sum())
    }

    pub(in crate::state) fn active_bytes(&self) -> usize {
        self.active.bytes()
    }

    pub(in crate::state) fn bytes(&self) -> usize {
        self.newest_first().map(Layer::bytes).sum()
    }
}

/// The metadata and value of a key that exists at the requested revision.
#[derive(Debug, Clone)]
pub(in crate::state) struct LiveValue {
    pub(in crate::state) meta: RecordMeta,
    pub(in crate::state) value: ValueSource,
}

/// Where to read a value from.
#[derive(Debug, Clone)]
pub(in crate::state) enum ValueSource {
    /// In memory.
    Here(Bytes),
    /// In the engine, in the record with `mod_revision` and this `sub`. `generation` is that of the overlay before the
    /// pointer was read, and is set if the value should be cached. `len` is set if the pointer has the length.
    Engine { sub: u32, generation: Option<u64>, len: Option<u64> },
}

impl LiveValue {
    /// The value of a version; `None` for a delete.
    pub(in crate::state) fn from_version(revision: Revision, change: &Change) -> Option<Self> {
        match change {
            Change::Put { create_revision, version, lease, value } => {
                let create_revision = *create_revision;
                let version = *version;
                let lease = *lease;
                let meta = RecordMeta { create_revision, mod_revision: revision, version, lease };
                Some(Self { meta, value: ValueSource::Here(value.clone()) })
            }
            Change::Delete => None,
        }
    }
}

impl RecordSpace {
    pub(in crate::state) fn new(engine: Arc<dyn Engine>, cache_bytes: usize) -> Self {
        let cache = LatestCache::new(cache_bytes, |bytes| engine.spill(bytes));
        let layers = RwLock::default();
        let paged_counts = Mutex::default();
        Self { engine, cache, layers, paged_counts, rows_read: AtomicU64::new(0) }
    }

    pub(super) fn open_at(&self, revision: Revision) {
        let mut layers = self.layers.write();
        layers.complete_after = Some(revision);
        layers.gaps = Gaps::new(revision);
    }

    /// Adds an interval to the gap index, after a scan at revision `at` found `deleted` tombstones and no live key in
    /// it. Does nothing if the overlay no longer has all changes after `at`.
    pub(super) fn add_gap(&self, start: &Bytes, end: &Bytes, at: Revision, deleted: usize) {
        let mut layers = self.layers.write();
        if !layers.has_all_after(at) {
            return;
        }
        let interval = Interval { start: start.clone(), end: Some(end.clone()) };
        let mut gap = Gap::new(end, at, deleted);
        for layer in layers.oldest_first().filter(|layer| layer.last_revision() > Some(at)) {
            for (key, versions) in layer.range(&interval, Order::Ascending) {
                let versions = versions.as_slice();
                for version in &versions[versions.partition_point(|version| version.revision <= at)..] {
                    gap.note(key, version.revision, &version.change);
                }
            }
        }
        layers.gaps.add(start, gap);
    }

    pub(super) fn plan_sweep<T>(&self, change: impl FnOnce(&mut SweepPlan) -> T) -> T {
        change(&mut self.layers.write().gaps.sweep)
    }

    /// The overlay, to read. Hold it briefly: the writer waits.
    pub(in crate::state) fn layers(&self) -> RwLockReadGuard<'_, Overlay> {
        self.layers.read()
    }

    /// The overlay, to change its indexes. Hold it briefly: readers and the writer wait.
    pub(super) fn layers_mut(&self) -> RwLockWriteGuard<'_, Overlay> {
        self.layers.write()
    }

    pub(in crate::state) fn remove_from_cache(&self, key: &[u8]) {
        self.cache.remove(key);
    }

    pub(in crate::state) fn clear_unused_cache(&self) {
        self.cache.clear_if_unused();
    }

    pub(super) fn note_rows_read(&self, rows: usize) {
        self.rows_read.fetch_add(rows as u64, Ordering::Relaxed);
    }

    pub(in crate::state) fn rows_read(&self) -> u64 {
        self.rows_read.load(Ordering::Relaxed)
    }

    /// The state of a key at a revision; `None` if it is absent or deleted there.
    pub(in crate::state) fn find(&self, key: &[u8], at: Revision) -> Result<Option<LiveValue>, Error> {
        let generation = {
            let layers = self.layers.read();
            if let Some(version) = layers.newest_first().find_map(|layer| layer.find(key, at)) {
                return Ok(LiveValue::from_version(version.revision, &version.change));
            }
            layers.generation
        };
        if let Some(CachedRecord { meta, value }) = self.cache.get(key)
            && meta.mod_revision <= at
        {
            return Ok(Some(LiveValue { meta, value: ValueSource::Here(value) }));
        }
        match self.engine.get(&StorageKey::Latest { key }.encode())? {
            Some(pointer) => self.resolve(key, Pointer::decode(&pointer)?, at, Some(generation)),
            None => Ok(None),
        }
    }

    /// Resolves the engine's pointer at a revision. A pointer above that revision was written after the view was taken,
    /// or by a checkpoint that crashed before its marker. The key's history is searched then.
    pub(in crate::state) fn resolve(
        &self,
        key: &[u8],
        pointer: Pointer,
        at: Revision,
        generation: Option<u64>,
    ) -> Result<Option<LiveValue>, Error> {
        if pointer.meta.mod_revision > at {
            let engine = &*self.engine;
            let Some(record_id) = history::search(engine, key, &pointer.chain, at)? else { return Ok(None) };
            let value = ValueSource::Engine { sub: record_id.sub, generation: None, len: None };
            return Ok(history::meta(engine, key, record_id)?.map(|meta| LiveValue { meta, value }));
        }
        let value = ValueSource::Engine { sub: pointer.sub, generation, len: pointer.value_len };
        Ok((!pointer.deleted).then_some(LiveValue { meta: pointer.meta, value }))
    }

    pub(in crate::state) fn value_len(&self, key: &[u8], live: &LiveValue) -> Result<u64, Error> {
        match &live.value {
            ValueSource::Here(value) => Ok(value.len() as u64),
            ValueSource::Engine { len: Some(len), .. } => Ok(*len),
            ValueSource::Engine { sub, .. } => {
                let record_id = RecordId { revision: live.meta.mod_revision, sub: *sub };
                history::value_len(&*self.engine, key, record_id)
            }
        }
    }

    /// The value, read from the engine if necessary.
    pub(in crate::state) fn value(&self, key: &[u8], live: LiveValue) -> Result<Bytes, Error> {
        let LiveValue { meta, value } = live;
        let (sub, generation) = match value {
            ValueSource::Here(value) => return Ok(value),
            ValueSource::Engine { sub, generation, .. } => (sub, generation),
        };
        if generation.is_none()
            && let Some(cached) = self.cache.get(key)
            && cached.meta.mod_revision == meta.mod_revision
        {
            return Ok(cached.value);
        }
        let record_id = RecordId { revision: meta.mod_revision, sub };
        let record = history::record(&*self.engine, key, record_id)?;
        let Change::Put { value, .. } = record.change else {
            return Err(Error::Damaged(format!("{} has a pointer to a put, but a delete in its place", record.key)));
        };
        if let Some(generation) = generation {
            let layers = self.layers.read();
            // The lock is held until the entry is cached, so that the generation can't change in between; see `cache`.
            if layers.generation == generation {
                self.cache.set(record.key.into_bytes(), CachedRecord { meta, value: value.clone() });
            }
            drop(layers);
            self.cache.write_out();
        }
        Ok(value)
    }

    /// Inserts the records of one command, and returns the sum of their hashes. Only the writer calls it. Readers
    /// ignore the records until their revision is published.
    pub(in crate::state) fn insert(&self, records: Vec<VersionedRecord>) -> u128 {
        self.insert_replacing(records, None)
    }

    /// Like [`Self::insert`]. `replaced` lists, in order, the keys that had a value before. Without it, the count index
    /// drops the bucket of each key.
    pub(in crate::state) fn insert_replacing(&self, records: Vec<VersionedRecord>, replaced: Option<&[Bytes]>) -> u128 {
        // Hash before taking the lock, which blocks readers.
        let hashes: Vec<u128> = records.iter().map(VersionedRecord::hash).collect();
        let mut layers = self.layers.write();
        for (count, (record, hash)) in (1_usize..).zip(records.into_iter().zip(&hashes)) {
            let key = record.key.as_bytes();
            layers.gaps.note(key, record.revision, &record.change);
            let existed = replaced.map(|replaced| replaced.binary_search(key).is_ok());
            layers.counts.note(key, record.revision, &record.change, existed);
            layers.total.note(&record.change, existed);
            layers.active.insert(record, *hash);
            if count.is_multiple_of(INSERT_STEP) {
                RwLockWriteGuard::bump(&mut layers);
            }
        }
        hashes.into_iter().fold(0, u128::wrapping_add)
    }

    /// See [`Layer::note_origins`]. Only the writer calls it, while it applies the log entry with those values.
    pub(in crate::state) fn note_origins(&self, after: Revision, origins: ValueOrigins) {
        self.layers.write().active.note_origins(after, origins);
    }

    pub(in crate::state) fn freeze(&self, applied: &Arc<Applied>) -> Arc<FrozenLayer> {
        let mut layers = self.layers.write();
        if let Some(frozen) = &layers.frozen {
            return Arc::clone(frozen);
        }
        let layer = std::mem::take(&mut layers.active);
        let frozen = Arc::new(FrozenLayer { layer, applied: Arc::clone(applied) });
        layers.frozen = Some(Arc::clone(&frozen));
        frozen
    }

    /// Drops the frozen layer once the engine has all of it.
    pub(in crate::state) fn release(&self, frozen: &FrozenLayer) {
        // The new generation keeps earlier engine reads out of the cache, so they can't overwrite the entries set
        // below.
        self.layers.write().generation += 1;
        for (key, versions) in frozen.layer.iter() {
            let Version { revision, change, .. } = versions.newest();
            match LiveValue::from_version(*revision, change) {
                // A long value is cached when it is read. Until then the page cache has its file.
                Some(LiveValue { meta, value: ValueSource::Here(value) }) if value.len() < FILE_VALUE_BYTES_MIN => {
                    self.cache.set(key.clone(), CachedRecord { meta, value });
                    self.cache.write_out();
                }
                Some(_) | None => self.cache.remove(key),
            }
        }
        // Removed under the lock, but freed after it, because that is slow.
        let mut layers = self.layers.write();
        layers.complete_after = layers.complete_after.max(frozen.layer.last_revision());
        let released = layers.frozen.take();
        drop(layers);
        drop(released);
        self.cache.maintain();
    }
}
