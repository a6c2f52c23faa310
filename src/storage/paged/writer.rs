//! Commits batches: adds them to the pending writes of their pages, and rewrites the pages that have enough of those.

use std::ops::Bound::{Excluded, Included, Unbounded};

use ::sled::InlineArray;
use bytes::Bytes;
use xxhash_rust::xxh3::xxh3_64;

use super::index::{IndexEntry, PageMeta, PageRef, PendingWrites, RowChange};
use super::journal::{Journal, JournalRecord};
use super::page::{self, ALL_KEYS, PAGE_BYTES_MAX, Page, Row};
use super::pieces::{PIECE_BYTES_MAX, PieceKey};
use super::reader::PageReader;
use crate::storage::engine::{Batch, Error, Write};

/// A page below this size is merged into the page before it, if they fit together.
const PAGE_BYTES_MIN: usize = PAGE_BYTES_MAX / 4;

/// The state of the one thread that commits or flushes.
pub(super) struct PageWriter {
    pub(super) journal: Journal,
    next_number: u64,
    pending_bytes_max: usize,
    /// The lower bound of the page that was last rewritten to free memory.
    drained: Bytes,
    /// The size of the pages that were written since the last flush.
    pub(super) unflushed_bytes: usize,
    /// The number of pieces that were removed since the last flush.
    pub(super) unflushed_removals: usize,
    /// The number of pieces that were removed since sled was last opened. Each makes it write a neighbouring leaf.
    pub(super) removed_pieces: usize,
}

/// Whether a page should be rewritten, given its further writes. The threshold is a quarter of the page on average. It
/// varies, because uniform writes would otherwise make all pages due together.
fn is_due(IndexEntry { page, pending }: &IndexEntry, writes: &PendingWrites) -> bool {
    let PageMeta { bytes, rows, checksum, .. } = page.meta;
    let percent = 15 + (checksum % 21) as usize;
    (pending.encoded.len() + writes.encoded.len()) * 100 >= bytes.min(PAGE_BYTES_MAX) * percent
        || (pending.count + writes.count) * 100 >= rows * percent
}

impl PageWriter {
    /// Gives a new store its first page.
    pub(super) fn open(pages: &PageReader, journal: Journal, pending_bytes_max: usize) -> Result<Self, Error> {
        let last = pages.index.read().starting_at(Unbounded).map(|(_, entry)| entry.page.meta.number).max();
        let next_number = last.map_or(0, |last| last + 1);
        let drained = Bytes::new();
        let mut writer = Self {
            journal,
            next_number,
            pending_bytes_max,
            drained,
            unflushed_bytes: 0,
            unflushed_removals: 0,
            removed_pieces: 0,
        };
        if last.is_none() {
            writer.store(pages, Bytes::new(), None, &[])?;
        }
        Ok(writer)
    }

    pub(super) fn commit(&mut self, pages: &PageReader, batch: &Batch) -> Result<(), Error> {
        let changes = batch.iter().map(|write| match write {
            Write::Put(key, value) => (&key[..], Some(&value[..])),
            Write::Delete(key) => (&key[..], None),
        });
        let mut changes: Vec<RowChange<'_>> = changes.collect();
        // The sort is stable, so the last write of a key wins.
        changes.sort_by_key(|change| change.0);
        let mut rest = &changes[..];
        while let Some((first, _)) = rest.first() {
            let index = pages.index.read();
            let (lower_bound, entry) = index.last_within(Included(first));
            let end = index.bound_after(first);
            let count = rest.iter().take_while(|(key, _)| end.is_none_or(|end| *key < &end[..])).count();
            let writes = PendingWrites::of(&rest[..count]);
            let lower_bound = lower_bound.clone();
            let number = entry.page.meta.number;
            let is_due = is_due(entry, &writes);
            drop(index);
            if is_due {
                self.rewrite(pages, lower_bound, &writes)?;
            } else {
                self.journal.append(&JournalRecord::writes(number, &writes));
                pages.index.write().add_pending(&lower_bound, &writes);
                self.drain(pages)?;
            }
            rest = &rest[count..];
        }
        Ok(())
    }

    /// Rewrites one page if pending writes exceed their memory. Pages take turns, so each has collected about twice the
    /// average by then.
    fn drain(&mut self, pages: &PageReader) -> Result<(), Error> {
        let index = pages.index.read();
        if index.pending_bytes <= self.pending_bytes_max {
            return Ok(());
        }
        let average = index.pending_bytes.div_ceil(index.page_count());
        let next = index
            .starting_at(Excluded(&self.drained))
            .chain(index.starting_at(Unbounded))
            .find(|(_, entry)| entry.pending.encoded.len() >= average);
        self.drained = next.expect("not all pages are below the average").0.clone();
        drop(index);
        self.rewrite(pages, self.drained.clone(), &PendingWrites::default())
    }

    /// Stores a page again, with its pending writes and then `writes` applied.
    fn rewrite(&mut self, pages: &PageReader, lower_bound: Bytes, writes: &PendingWrites) -> Result<(), Error> {
        let mut entry = pages.index.read().last_within(Included(&lower_bound)).1.clone();
        entry.pending.append(&writes.encoded, writes.count);
        let page = pages.load(&entry.page)?;
        let rows = entry.pending.apply(&page, ALL_KEYS);
        let bytes = page::bytes_of(&rows);
        if bytes >= PAGE_BYTES_MIN || lower_bound.is_empty() {
            return self.store(pages, lower_bound, Some(&entry.page), &rows);
        }
        if !rows.is_empty() {
            let index = pages.index.read();
            let (previous_bound, previous) = index.last_within(Excluded(&lower_bound));
            let previous_bound = previous_bound.clone();
            let previous = previous.clone();
            drop(index);
            let previous_page = pages.load(&previous.page)?;
            let merged = [&previous.pending.apply(&previous_page, ALL_KEYS)[..], &rows].concat();
            if page::bytes_of(&merged) > PAGE_BYTES_MAX {
                return self.store(pages, lower_bound, Some(&entry.page), &rows);
            }
            self.store(pages, previous_bound, Some(&previous.page), &merged)?;
        }
        pages.index.write().remove(&lower_bound);
        self.journal.append(&JournalRecord::Removed { number: entry.page.meta.number });
        self.release(pages, &entry.page, 0)
    }

    /// Stores rows in as many pages as they need. The first keeps the bound and number of the page that it replaces.
    fn store(
        &mut self,
        pages: &PageReader,
        lower_bound: Bytes,
        replaced: Option<&PageRef>,
        rows: &[Row<'_>],
    ) -> Result<(), Error> {
        let mut written = Vec::new();
        let mut previous_key = None;
        for rows in page::split(rows) {
            let lower_bound =
                previous_key.map_or_else(|| lower_bound.clone(), |key| page::bound_between(key, rows[0].0));
            previous_key = rows.last().map(|row| row.0);
            let (number, version) = match replaced {
                Some(replaced) if written.is_empty() => (replaced.meta.number, replaced.version + 1),
                _ => (self.next_number, 0),
            };
            self.next_number = self.next_number.max(number + 1);
            let encoded = InlineArray::from(page::encode(rows));
            let meta = PageMeta { number, bytes: encoded.len(), rows: rows.len(), checksum: xxh3_64(&encoded) };
            self.journal.append(&JournalRecord::Page { meta, lower_bound: &lower_bound });
            written.push((lower_bound, meta, version, encoded));
        }
        let mut index = pages.index.write();
        // A merged page must disappear in the same step, or a scan would return its rows twice.
        if let Some(merged) = index.bound_after(&lower_bound).filter(|next| Some(&next[..]) <= previous_key).cloned() {
            index.remove(&merged);
        }
        for (lower_bound, meta, version, encoded) in &written {
            let page =
                PageRef { meta: *meta, version: *version, pinned: Some(Page(Bytes::from_owner(encoded.clone()))) };
            index.insert(lower_bound.clone(), IndexEntry { page, pending: PendingWrites::default() });
        }
        drop(index);
        if let Some(replaced) = replaced {
            self.release(pages, replaced, written[0].1.bytes)?;
        }
        for (_, PageMeta { number, bytes, .. }, _, encoded) in written {
            self.unflushed_bytes += bytes;
            for (piece, part) in encoded.chunks(PIECE_BYTES_MAX).enumerate() {
                let part = if part.len() == bytes { encoded.clone() } else { part.into() };
                pages.store.put(PieceKey::Page { number, piece }, part)?;
            }
        }
        Ok(())
    }

    /// Frees a page that has left the index, except for the pieces that its successor of `kept_bytes` overwrites.
    fn release(&mut self, pages: &PageReader, old: &PageRef, kept_bytes: usize) -> Result<(), Error> {
        pages.cache.remove(old.id());
        for piece in kept_bytes.div_ceil(PIECE_BYTES_MAX)..old.meta.bytes.div_ceil(PIECE_BYTES_MAX) {
            pages.store.remove(PieceKey::Page { number: old.meta.number, piece })?;
            self.removed_pieces += 1;
            self.unflushed_removals += 1;
        }
        Ok(())
    }
}
