//! The in-memory index of pages, with their pending writes. The lower bound of a page's keys never changes.

use std::collections::BTreeMap;
use std::ops::Bound::{self, Excluded, Unbounded};
use std::ops::RangeBounds;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::page::{self, KeyBounds, Page, Row};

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

/// A key with its new value, or with `None` if it is deleted.
pub(super) type RowChange<'a> = (&'a [u8], Option<&'a [u8]>);

/// The writes to a page since it was last stored, in the order of their commits.
///
/// Each write is postcard of its key and an option of its value. Memory and the journal use the same encoding. The
/// list is a fraction of one page, so it is searched linearly.
#[derive(Clone, Default)]
pub(super) struct PendingWrites {
    pub(super) encoded: Vec<u8>,
    pub(super) count: usize,
}

impl PendingWrites {
    pub(super) fn of(changes: &[RowChange<'_>]) -> Self {
        let bytes = changes.iter().map(|(key, value)| key.len() + value.map_or(0, <[u8]>::len) + 5).sum();
        let mut encoded = Vec::with_capacity(bytes);
        for (key, value) in changes {
            page::put_bytes(&mut encoded, key);
            encoded.push(u8::from(value.is_some()));
            value.iter().for_each(|value| page::put_bytes(&mut encoded, value));
        }
        Self { encoded, count: changes.len() }
    }

    pub(super) fn append(&mut self, encoded: &[u8], count: usize) {
        // The memory limit counts lengths, so the capacity must not double.
        self.encoded.reserve_exact(encoded.len());
        self.encoded.extend_from_slice(encoded);
        self.count += count;
    }

    fn iter(&self) -> impl Iterator<Item = RowChange<'_>> {
        let mut rest = &self.encoded[..];
        (0..self.count).map(move |_| {
            let (key, tagged) = page::take_bytes(rest);
            let put = (tagged[0] != 0).then(|| page::take_bytes(&tagged[1..]));
            rest = put.map_or(&tagged[1..], |(_, after)| after);
            (key, put.map(|(value, _)| value))
        })
    }

    /// The last write of a key, if it has one.
    pub(super) fn last_of(&self, key: &[u8]) -> Option<RowChange<'_>> {
        self.iter().filter(|change| change.0 == key).last()
    }

    /// The rows of a page within the bounds, after these writes.
    pub(super) fn apply<'a>(&'a self, page: &'a Page, bounds: KeyBounds<'_>) -> Vec<Row<'a>> {
        let mut changes: Vec<_> = self.iter().filter(|(key, _)| RangeBounds::<[u8]>::contains(&bounds, *key)).collect();
        // The sort is stable, so the last write of a key stays last.
        changes.sort_by_key(|change| change.0);
        let mut stored = page.range(bounds).map(|index| page.row(index)).peekable();
        let mut rows = Vec::with_capacity(stored.len() + changes.len());
        for &(key, value) in changes.chunk_by(|one, next| one.0 == next.0).filter_map(<[_]>::last) {
            rows.extend(std::iter::from_fn(|| stored.next_if(|row| row.0 < key)));
            stored.next_if(|row| row.0 == key);
            rows.extend(value.map(|value| (key, value)));
        }
        rows.extend(stored);
        rows
    }
}
