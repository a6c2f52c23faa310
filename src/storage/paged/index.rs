//! The in-memory index of pages. The lower bound of a page's keys never changes.

use std::collections::BTreeMap;
use std::ops::Bound::{self, Excluded, Unbounded};

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::page::Page;
use super::pending::PendingWrites;

/// Identifies the stored contents of a page.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub(super) struct PageMeta {
    pub(super) number: u64,
    pub(super) bytes: usize,
    pub(super) rows: usize,
    /// XXH3-64 of the page.
    pub(super) checksum: u64,
}

/// A page's number and version.
pub(super) type PageId = (u64, u64);

/// All that a reader needs to load a page.
#[derive(Clone)]
pub(super) struct PageRef {
    pub(super) meta: PageMeta,
    /// How often the page was rewritten since the engine was opened.
    pub(super) version: u64,
    /// The page, if it was written since sled was last opened. sled keeps it in memory until then anyway.
    pub(super) pinned: Option<Page>,
}

impl PageRef {
    pub(super) fn id(&self) -> PageId {
        (self.meta.number, self.version)
    }
}

/// A page and its pending writes.
#[derive(Clone)]
pub(super) struct IndexEntry {
    pub(super) page: PageRef,
    pub(super) pending: PendingWrites,
}

/// All pages by lower bound. The first has the empty lower bound.
#[derive(Default)]
pub(super) struct PageIndex {
    entries: BTreeMap<Bytes, IndexEntry>,
    pub(super) bound_bytes: usize,
    pub(super) page_bytes: usize,
    pub(super) pending_bytes: usize,
    pub(super) pinned_bytes: usize,
}

impl PageIndex {
    pub(super) fn page_count(&self) -> usize {
        self.entries.len()
    }

    /// The last page whose lower bound is within an upper bound, which must not exclude the empty key.
    pub(super) fn last_within(&self, bound: Bound<&[u8]>) -> (&Bytes, &IndexEntry) {
        self.entries.range::<[u8], _>((Unbounded, bound)).next_back().expect("the first page has the empty lower bound")
    }

    /// The pages whose lower bounds are within a lower bound.
    pub(super) fn starting_at(&self, bound: Bound<&[u8]>) -> impl Iterator<Item = (&Bytes, &IndexEntry)> + use<'_> {
        self.entries.range::<[u8], _>((bound, Unbounded))
    }

    pub(super) fn bound_after(&self, key: &[u8]) -> Option<&Bytes> {
        self.starting_at(Excluded(key)).next().map(|(lower_bound, _)| lower_bound)
    }

    /// Adds a page, or replaces the one with the same lower bound.
    pub(super) fn insert(&mut self, lower_bound: Bytes, entry: IndexEntry) {
        self.remove(&lower_bound);
        self.bound_bytes += lower_bound.len();
        self.page_bytes += entry.page.meta.bytes;
        self.pending_bytes += entry.pending.encoded.len();
        self.pinned_bytes += entry.page.pinned.as_ref().map_or(0, |page| page.0.len());
        self.entries.insert(lower_bound, entry);
    }

    pub(super) fn remove(&mut self, lower_bound: &[u8]) {
        let Some(entry) = self.entries.remove(lower_bound) else { return };
        self.bound_bytes -= lower_bound.len();
        self.page_bytes -= entry.page.meta.bytes;
        self.pending_bytes -= entry.pending.encoded.len();
        self.pinned_bytes -= entry.page.pinned.map_or(0, |page| page.0.len());
    }

    pub(super) fn add_pending(&mut self, lower_bound: &[u8], writes: &PendingWrites) {
        let entry = self.entries.get_mut(lower_bound).expect("only the caller changes the index");
        entry.pending.append(&writes.encoded, writes.count);
        self.pending_bytes += writes.encoded.len();
    }

    /// Takes the pinned pages, with their ids.
    pub(super) fn unpin(&mut self) -> Vec<(PageId, Page)> {
        self.pinned_bytes = 0;
        self.entries.values_mut().filter_map(|entry| Some((entry.page.id(), entry.page.pinned.take()?))).collect()
    }
}
