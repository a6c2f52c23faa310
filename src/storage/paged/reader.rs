//! Reads rows from pages, their cache and their pending writes.
//!
//! The index is not locked while a page is loaded, so the writer may replace it meanwhile. The writer changes the index
//! before it changes sled. A page that does not match its checksum is therefore either no longer in the index, or
//! corrupt.

use std::ops::Bound::{Excluded, Included, Unbounded};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use parking_lot::{RwLock, RwLockReadGuard};
use quick_cache::Weighter;
use quick_cache::sync::Cache;

use super::index::{PageId, PageIndex, PageRef};
use super::page::{PAGE_BYTES_MAX, Page};
use super::pieces::PieceStore;
use crate::host::page_cache;
use crate::storage::engine::{self, Error, Order, Scan};
use crate::storage::sled::SledConfig;

/// The state that readers share with the writer.
pub(super) struct PageReader {
    pub(super) store: PieceStore,
    pub(super) index: RwLock<PageIndex>,
    pub(super) cache: EngineCache,
}

impl PageReader {
    /// Locks the index. During [`page_cache::without_waiting`], fails if the writer holds the lock or waits for it.
    /// The writer has a low priority, so on busy cores each wait can take tens of milliseconds.
    fn lock_index(&self) -> Result<RwLockReadGuard<'_, PageIndex>, Error> {
        if let Some(index) = self.index.try_read() {
            return Ok(index);
        }
        page_cache::check_may_wait().map_err(|source| Error::Io { action: "lock the page index".into(), source })?;
        Ok(self.index.read())
    }

    /// Loads a page that can't be replaced meanwhile.
    pub(super) fn load(&self, page: &PageRef) -> Result<Page, Error> {
        if let Some(page) = page.pinned.clone().or_else(|| self.cache.get(page.id())) {
            return Ok(page);
        }
        // sled can't report whether it would read the disk.
        page_cache::check_may_wait().map_err(|source| Error::Io { action: "load a page".into(), source })?;
        let stored = self.store.get_page(page.meta)?;
        self.cache.insert(page.id(), Page(stored.clone()));
        Ok(Page(stored))
    }

    /// Loads the page that held `key`; `None` if it was replaced, and must be looked up again.
    fn try_load(&self, key: &[u8], page: &PageRef) -> Result<Option<Page>, Error> {
        match self.load(page) {
            Err(Error::Damaged(_)) if self.index.read().last_within(Included(key)).1.page.id() != page.id() => Ok(None),
            loaded => loaded.map(Some),
        }
    }

    /// Values are copied, because a caller that keeps one would otherwise keep its whole page.
    pub(super) fn get(&self, key: &[u8]) -> Result<Option<Bytes>, Error> {
        loop {
            let index = self.lock_index()?;
            let (_, entry) = index.last_within(Included(key));
            if let Some((_, value)) = entry.pending.last_of(key) {
                return Ok(value.map(Bytes::copy_from_slice));
            }
            let page = entry.page.clone();
            drop(index);
            if let Some(page) = self.try_load(key, &page)? {
                return Ok(page.get(key).map(Bytes::copy_from_slice));
            }
        }
    }

    pub(super) fn scan(&self, scan: Scan<'_>) -> Result<Vec<(Bytes, Bytes)>, Error> {
        let mut pairs = Vec::new();
        let mut bytes = 0_usize;
        // Pages may be split or merged between two reads, so the position is kept as a key.
        let mut edge: Option<Bytes> = None;
        loop {
            let (start, end) = match (edge.as_deref(), scan.order) {
                (None, _) => (scan.start, scan.end),
                (Some(edge), Order::Ascending) => (Included(edge), scan.end),
                (Some(edge), Order::Descending) => (scan.start, Excluded(edge)),
            };
            let start = if start == Unbounded { Included(&[][..]) } else { start };
            if scan.limit == 0 || engine::is_empty_range(start, end) {
                return Ok(pairs);
            }
            let index = self.lock_index()?;
            let (lower_bound, entry) = index.last_within(match (scan.order, start) {
                (Order::Ascending, Included(key) | Excluded(key)) => Included(key),
                _ => end,
            });
            let next = if scan.order == Order::Ascending { index.bound_after(lower_bound) } else { Some(lower_bound) };
            let lower_bound = lower_bound.clone();
            let entry = entry.clone();
            let next = next.cloned();
            drop(index);
            let Some(page) = self.try_load(&lower_bound, &entry.page)? else { continue };
            let mut rows = entry.pending.apply(&page, (start, end));
            if scan.order == Order::Descending {
                rows.reverse();
            }
            for (key, value) in rows {
                bytes = bytes.saturating_add(key.len() + value.len());
                pairs.push((Bytes::copy_from_slice(key), Bytes::copy_from_slice(value)));
                if pairs.len() == scan.limit || bytes > scan.bytes_max {
                    return Ok(pairs);
                }
            }
            if next.is_none() {
                return Ok(pairs);
            }
            edge = next;
        }
    }
}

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

/// The cache of pages, by their engine and their id. Clones share the memory, so that loading a snapshot beside the old
/// state does not double it.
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
