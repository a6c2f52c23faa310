//! A bounded cache of the newest version of each key in the engine, so that a hot key needs no engine lookup.
//!
//! An entry is a key's pointer together with its value. These rules keep entries current:
//!
//! 1. After the checkpointer has written a frozen layer's pointers, it advances the [generation](super::space). It
//!    *then* updates the entry of every key in the layer, and only then drops the layer.
//! 2. A reader that read from the engine offers the result with the generation that it saw *before* the read. The offer
//!    is accepted under the lock that guards the generation, and only if the generation is unchanged. A stale offer is
//!    therefore either refused or replaced by a later step 1.
//! 3. A reader checks the overlay first. If the overlay has no version at or below the reader's revision R, every
//!    version up to R has left it, and by step 1 the entry reflects them. An entry with `mod_revision <= R` is thus the
//!    newest as of R. An entry above R is ignored.
//!
//! Small entries that are evicted from memory move to a file ([`Spill`]), where the same rules apply. They move under
//! their key's lock, and an update changes memory first and then removes the key from the file, so a stale entry cannot
//! arrive there later. Reading an entry does not move it back, because each read would then evict another one; the page
//! cache holds those that are read often.
//!
//! The cache never exceeds its configured weight. It does not cache the absence of a key.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use bytes::Bytes;
use quick_cache::sync::Cache;
use quick_cache::{DefaultHashBuilder, Lifecycle, OptionsBuilder, Weighter};

use super::record::RecordMeta;
use crate::storage::Spill;

/// The size limit of the spill file, as a multiple of the memory limit.
const SPILL_FACTOR: u64 = 4;

/// The maximum encoded size of the four numbers of a [`RecordMeta`], in bytes.
const META_BYTES_MAX: usize = 40;

/// The memory overhead of an entry, in bytes: the table's slot, the entry, and reference counts.
const ENTRY_OVERHEAD_BYTES: u64 = 192;

/// The entry size for which the table is first allocated, in bytes.
const ENTRY_EXPECTED_BYTES: usize = 1024;

/// The largest shard of a large cache, in bytes. Writes wait while a shard grows its table, and the checkpointer does
/// that with low priority.
const SHARD_BYTES_MAX: usize = 8 * 1024 * 1024;
const SHARDS_MAX: usize = 1024;

/// A cache with fewer lookups than this between two checks is not worth its memory.
const LOOKUPS_MIN: u32 = 1_000;

/// The newest version of a key.
#[derive(Debug, Clone)]
pub(super) struct CachedRecord {
    pub(in crate::state) meta: RecordMeta,
    pub(in crate::state) value: Bytes,
}

#[derive(Debug, Clone)]
struct ByteWeighter;

impl Weighter<Bytes, CachedRecord> for ByteWeighter {
    fn weight(&self, key: &Bytes, record: &CachedRecord) -> u64 {
        (key.len() + record.value.len()) as u64 + ENTRY_OVERHEAD_BYTES
    }
}

/// Moves evicted entries to the file.
#[derive(Debug, Clone)]
struct SpillOnEviction(Option<Arc<Spill>>);

impl Lifecycle<Bytes, CachedRecord> for SpillOnEviction {
    /// An evicted entry, which is freed after the lock is released.
    type RequestState = Option<(Bytes, CachedRecord)>;

    fn before_evict(&self, _: &mut Self::RequestState, key: &Bytes, record: &mut CachedRecord) {
        let RecordMeta { create_revision, mod_revision, version, lease } = record.meta;
        let mut buffer = [0; META_BYTES_MAX];
        if let Some(spill) = &self.0
            && let Ok(meta) = postcard::to_slice(&(create_revision, mod_revision, version, lease), &mut buffer)
        {
            spill.put(key, &[meta, &record.value]);
        }
    }

    fn on_evict(&self, freed: &mut Self::RequestState, key: Bytes, record: CachedRecord) {
        *freed = Some((key, record));
    }
}

/// The newest versions of recently used keys.
#[derive(Debug)]
pub(super) struct LatestCache {
    // The hasher is randomly seeded. That is safe for determinism, because nothing iterates over the table.
    cache: Cache<Bytes, CachedRecord, ByteWeighter, DefaultHashBuilder, SpillOnEviction>,
    spill: Option<Arc<Spill>>,
    /// The lookups since [`Self::clear_if_unused`], counted up to [`LOOKUPS_MIN`].
    lookups: AtomicU32,
}

impl LatestCache {
    /// A cache of at most `bytes`. `spill` creates its file with the given size.
    pub(in crate::state) fn new(bytes: usize, spill: impl FnOnce(u64) -> Option<Spill>) -> Self {
        let items = (bytes / ENTRY_EXPECTED_BYTES).max(1);
        let spill = spill(SPILL_FACTOR.saturating_mul(bytes as u64)).map(Arc::new);
        let mut options = OptionsBuilder::new();
        options.estimated_items_capacity(items).weight_capacity(bytes as u64);
        if bytes > 8 * SHARD_BYTES_MAX {
            options.shards(bytes.div_ceil(SHARD_BYTES_MAX).min(SHARDS_MAX));
        }
        let cache = Cache::with_options(
            options.build().expect("both capacities are set"),
            ByteWeighter,
            DefaultHashBuilder::default(),
            SpillOnEviction(spill.clone()),
        );
        Self { cache, spill, lookups: AtomicU32::new(0) }
    }

    /// The newest version that the engine holds, if it is known. May block on the disk.
    pub(in crate::state) fn get(&self, key: &[u8]) -> Option<CachedRecord> {
        if self.lookups.load(Ordering::Relaxed) < LOOKUPS_MIN {
            self.lookups.fetch_add(1, Ordering::Relaxed);
        }
        self.cache.get(key).or_else(|| {
            let entry = self.spill.as_ref()?.get(key)?;
            let ((create_revision, mod_revision, version, lease), value) = postcard::take_from_bytes(&entry).ok()?;
            let meta = RecordMeta { create_revision, mod_revision, version, lease };
            Some(CachedRecord { meta, value: entry.slice_ref(value) })
        })
    }

    /// Sets the entry of a key. The previous entry is removed even if the new one is too large to cache.
    pub(in crate::state) fn set(&self, key: Bytes, record: CachedRecord) {
        self.cache.insert(key.clone(), record);
        self.with_spill(|spill| spill.remove(&key));
    }

    pub(in crate::state) fn remove(&self, key: &[u8]) {
        self.cache.remove(key);
        self.with_spill(|spill| spill.remove(key));
    }

    /// Writes the entries that [`Self::set`] has evicted. May block on the disk, so do not call it under a lock.
    pub(super) fn write_out(&self) {
        self.with_spill(Spill::write);
    }

    /// Frees the entries in memory, if there were few lookups since the last call.
    pub(super) fn clear_if_unused(&self) {
        if self.lookups.swap(0, Ordering::Relaxed) < LOOKUPS_MIN {
            self.cache.clear();
        }
    }

    /// See [`Spill::maintain`].
    pub(super) fn maintain(&self) {
        self.with_spill(Spill::maintain);
    }

    fn with_spill(&self, work: impl FnOnce(&Spill)) {
        if let Some(spill) = &self.spill {
            work(spill);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_cache_with_few_lookups_is_cleared() {
        let cache = LatestCache::new(1 << 20, |_| None);
        let revision = crate::types::Revision::new(1);
        let meta =
            RecordMeta { create_revision: revision, mod_revision: revision, version: 1, lease: Default::default() };
        cache.set(Bytes::from("a"), CachedRecord { meta, value: Bytes::new() });
        assert!((0..LOOKUPS_MIN).all(|_| cache.get(b"a").is_some()));
        cache.clear_if_unused();
        assert!(cache.get(b"a").is_some());
        cache.clear_if_unused();
        assert!(cache.get(b"a").is_none());
    }

    #[test]
    fn spilled_entries_stay_readable_and_current_during_concurrent_evictions() {
        let folder = crate::test_support::files::store_dir().unwrap();
        let cache = LatestCache::new(64 * 1024, |_| Spill::new(folder.path(), 8 << 20).map(Spill::without_reserve));
        let work = |owner: u8| {
            let keys = || (0..1_000).map(|at| (at, Bytes::from(format!("{owner}/{at}"))));
            for version in 0..10 {
                let meta = RecordMeta { version, ..RecordMeta::default() };
                for (at, key) in keys() {
                    if at % 10 == version {
                        cache.remove(&key);
                    } else {
                        cache.set(key.clone(), CachedRecord { meta, value: key });
                    }
                    cache.write_out();
                }
                let known: Vec<_> = keys().filter_map(|(_, key)| Some((cache.get(&key)?, key))).collect();
                assert!(known.iter().all(|(found, key)| found.meta == meta && found.value == key));
                assert!(known.len() > 600, "{}", known.len());
            }
        };
        std::thread::scope(|scope| {
            scope.spawn(|| work(1));
            work(2);
        });
    }

    #[test]
    fn a_value_too_large_to_cache_still_evicts_the_keys_old_value() {
        let cache = LatestCache::new(4096, |_| None);
        let record = |len| CachedRecord { meta: RecordMeta::default(), value: Bytes::from(vec![0; len]) };
        cache.set(Bytes::from_static(b"k"), record(1));
        assert!(cache.get(b"k").is_some());
        cache.set(Bytes::from_static(b"k"), record(1 << 20));
        assert!(cache.get(b"k").is_none());
    }

    #[test]
    fn a_cache_of_size_zero_keeps_nothing() {
        let cache = LatestCache::new(0, |_| None);
        cache.set(Bytes::from_static(b"k"), CachedRecord { meta: RecordMeta::default(), value: Bytes::new() });
        assert!(cache.get(b"k").is_none());
    }
}
