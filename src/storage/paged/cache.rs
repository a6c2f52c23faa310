//! The cache of pages. Engines can share one, so that loading a snapshot beside the old state does not double it.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use quick_cache::Weighter;
use quick_cache::sync::Cache;

use super::index::PageId;
use super::page::{PAGE_BYTES_MAX, Page};
use crate::storage::sled::SledConfig;

/// Pending writes get `SledConfig::cache_bytes` divided by this. The rest caches pages.
pub(super) const PENDING_DIVISOR: usize = 5;

/// Weighs a page by its memory, including what the allocator rounds up.
#[derive(Clone)]
struct PageWeighter;

impl Weighter<(u64, PageId), Page> for PageWeighter {
    fn weight(&self, _: &(u64, PageId), page: &Page) -> u64 {
        (page.0.len() + page.0.len() / 8 + 128) as u64
    }
}

/// Pages by their engine and their id. Clones share the memory.
#[derive(Debug, Clone)]
pub(crate) struct SharedCache(Arc<Cache<(u64, PageId), Page, PageWeighter>>);

impl SharedCache {
    pub(crate) fn new(config: &SledConfig) -> Self {
        let bytes = config.cache_bytes - config.cache_bytes / PENDING_DIVISOR;
        Self(Arc::new(Cache::with_weighter((bytes / PAGE_BYTES_MAX).max(1), bytes as u64, PageWeighter)))
    }
}

/// One engine's pages in a [`SharedCache`].
pub(super) struct EngineCache {
    shared: SharedCache,
    engine: u64,
}

impl EngineCache {
    pub(super) fn new(shared: SharedCache) -> Self {
        static NEXT_ENGINE: AtomicU64 = AtomicU64::new(0);
        Self { shared, engine: NEXT_ENGINE.fetch_add(1, Ordering::Relaxed) }
    }

    pub(super) fn get(&self, id: PageId) -> Option<Page> {
        self.shared.0.get(&(self.engine, id))
    }

    pub(super) fn insert(&self, id: PageId, page: Page) {
        self.shared.0.insert((self.engine, id), page);
    }

    pub(super) fn remove(&self, id: PageId) {
        self.shared.0.remove(&(self.engine, id));
    }

    pub(super) fn clear(&self) {
        self.shared.0.retain(|(engine, _), _| *engine != self.engine);
    }
}

impl Drop for EngineCache {
    fn drop(&mut self) {
        self.clear();
    }
}
