//! [`EncryptedRowEngine`]: the encrypted store of releases up to 0.2.0, on the row layout.
//!
//! sled sorts by key, so it cannot store encrypted keys. Rows are therefore grouped into sorted pages, which sled
//! stores encrypted under page numbers. The lower bounds of all pages are kept in memory.
//!
//! | key in sled | value, encrypted, in pieces of which the last is shorter |
//! |---|---|
//! | `"f" number (8) piece (4)` | the lower bound of a page; the first page has the empty one |
//! | `"p" number (8) piece (4)` | the page |
//!
//! A batch may need several sled batches. It is still atomic, because no flush comes between them and sled makes
//! everything between two flushes durable as one unit.
//!
//! A page decrypts only under its own number and between its lower bounds, so a changed, moved or removed page gives
//! [`Error::Damaged`]. An earlier version of the same page is not detected.
//!
//! ```text
//! page: rows in the order of their keys;   row: length of the key (4) | length of the value (4) | key | value
//! ```
//!
//! A page has at most [`PAGE_BYTES_MAX`], unless it is a single row. Pages are authenticated when they are decrypted,
//! so they are not checked again.

use std::collections::BTreeMap;
use std::ops::Bound::{self, Excluded, Included, Unbounded};
use std::ops::RangeBounds;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::{Mutex, RwLock};
use quick_cache::sync::Cache;

use super::encrypted_values::EncryptedValues;
use super::engine::{self, BATCH_OPERATIONS_MAX, Batch, Engine, Error, Order, Scan, Write};
use super::sled::{RowEngine, SledConfig};
use super::values::Values;
use crate::encryption::{Keyring, OVERHEAD_BYTES};

const LOWER_BOUND: u8 = b'f';
const PAGE: u8 = b'p';

/// Keeps sled's leaves below the size at which it truncates them (see `storage::sled`).
const PIECE_BYTES: usize = 960;

/// The cache of decrypted pages gets `SledConfig::cache_bytes` divided by this.
const CACHE_DIVISOR: usize = 2;

/// An [`Engine`] that stores encrypted pages in sled.
pub(super) struct EncryptedRowEngine {
    sled: RowEngine,
    keyring: Arc<Keyring>,
    values: EncryptedValues,
    /// Locked shared while a page is read. Locked exclusively only briefly, and never while sled writes.
    index: RwLock<PageIndex>,
    /// Decrypted pages by number.
    cache: Cache<u64, Bytes>,
    /// The number of the next page. Held over a whole commit and a whole flush.
    writer: Mutex<u64>,
}

#[derive(Default)]
struct PageIndex {
    /// Page numbers by lower bound.
    pages: BTreeMap<Bytes, u64>,
    /// The pages of the commit in progress, which may be only partly written to sled.
    unwritten: BTreeMap<u64, Bytes>,
}

/// A decrypted page. In a store that was never written to, a page without a number covers all keys.
#[derive(Default)]
struct LoadedPage {
    number: Option<u64>,
    lower_bound: Bytes,
    /// The lower bound of the next page.
    end: Option<Bytes>,
    page: Bytes,
}

/// The sled writes and page changes of one batch.
#[derive(Default)]
struct CommitPlan {
    writes: Vec<Write>,
    /// The lower bound and number of each changed page, and its contents unless it is deleted.
    pages: Vec<(Bytes, u64, Option<Bytes>)>,
}

fn piece_key(kind: u8, number: u64, piece: usize) -> Vec<u8> {
    [&[kind][..], &number.to_be_bytes(), &(piece as u32).to_be_bytes()].concat()
}

fn pieces_of(plain: &[u8]) -> usize {
    (plain.len() + OVERHEAD_BYTES) / PIECE_BYTES + 1
}

/// The associated data that authenticates a page. A real `end` is never empty, so empty bytes can stand for `None`.
fn page_context(number: u64, lower_bound: &[u8], end: Option<&Bytes>) -> Vec<u8> {
    [&piece_key(PAGE, number, lower_bound.len())[..], lower_bound, end.map_or(&[][..], |end| end)].concat()
}

impl LoadedPage {
    fn with_rows(self) -> (Self, Rows) {
        let rows = rows(&self.page).map(|(key, value)| (self.page.slice_ref(key), self.page.slice_ref(value)));
        let rows = rows.collect();
        (self, rows)
    }
}

impl CommitPlan {
    fn put(&mut self, kind: u8, number: u64, stored: Vec<u8>) {
        let stored = Bytes::from(stored);
        for (piece, begin) in (0..=stored.len()).step_by(PIECE_BYTES).enumerate() {
            let value = stored.slice(begin..stored.len().min(begin + PIECE_BYTES));
            self.writes.push(Write::Put(piece_key(kind, number, piece).into(), value));
        }
    }

    fn delete(&mut self, kind: u8, number: u64, pieces: std::ops::Range<usize>) {
        self.writes.extend(pieces.map(|piece| Write::Delete(piece_key(kind, number, piece).into())));
    }
}

impl EncryptedRowEngine {
    /// Opens the folder, creating it if it is missing, and reads all lower bounds.
    pub(super) fn open(path: &Path, config: &SledConfig, keyring: Arc<Keyring>) -> Result<Self, Error> {
        let own_bytes = config.cache_bytes / CACHE_DIVISOR;
        let sled =
            RowEngine::open(path, &SledConfig { cache_bytes: config.cache_bytes - own_bytes, ..config.clone() })?;
        let cache = Cache::new((own_bytes / PAGE_BYTES_MAX).max(1));
        let values = EncryptedValues::new(Arc::clone(&sled.store.values), Arc::clone(&keyring));
        let mut engine = Self { sled, keyring, values, index: RwLock::default(), cache, writer: Mutex::default() };
        let pages = engine.lower_bounds()?;
        *engine.writer.get_mut() = pages.values().max().map_or(0, |last| last + 1);
        engine.index.get_mut().pages = pages;
        Ok(engine)
    }

    fn lower_bounds(&self) -> Result<BTreeMap<Bytes, u64>, Error> {
        let rows = |start: &[u8], end, limit| {
            self.sled.scan(Scan { start: Excluded(start), end, order: Order::Ascending, limit, bytes_max: usize::MAX })
        };
        let mut pages = BTreeMap::new();
        let mut after = Bytes::from_static(&[LOWER_BOUND]);
        loop {
            let found = rows(&after, Excluded(&[LOWER_BOUND + 1][..]), BATCH_OPERATIONS_MAX)?;
            let Some((last, _)) = found.last() else { break };
            after = last.clone();
            for (key, _) in &found {
                if let Some((number, [0, 0, 0, 0])) = key[1..].split_first_chunk() {
                    let number = u64::from_be_bytes(*number);
                    pages.insert(Bytes::copy_from_slice(&self.decrypted(LOWER_BOUND, number, key)?), number);
                }
            }
        }
        if !pages.contains_key(&b""[..]) && !rows(&[], Unbounded, 1)?.is_empty() {
            return Err(Error::Damaged("the store is not encrypted, or has lost its first page".into()));
        }
        Ok(pages)
    }

    fn decrypted(&self, kind: u8, number: u64, context: &[u8]) -> Result<Bytes, Error> {
        let mut stored = Vec::with_capacity(PAGE_BYTES_MAX + OVERHEAD_BYTES);
        for piece in 0.. {
            let piece = self.sled.get(&piece_key(kind, number, piece))?.unwrap_or_default();
            stored.extend_from_slice(&piece);
            if piece.len() < PIECE_BYTES {
                break;
            }
        }
        let plain = self.keyring.decrypt(context, &stored);
        plain.map(Bytes::from).map_err(|error| Error::Damaged(format!("page {number} of the store: {error}")))
    }

    /// The last page whose lower bound is within a bound.
    fn find(&self, upto: Bound<&[u8]>) -> Result<LoadedPage, Error> {
        let index = self.index.read();
        let Some((lower_bound, &number)) = index.pages.range::<[u8], _>((Unbounded, upto)).next_back() else {
            return Ok(LoadedPage::default());
        };
        let end = index.pages.range::<[u8], _>((Excluded(&lower_bound[..]), Unbounded)).next().map(|(end, _)| end);
        let page = match index.unwritten.get(&number).cloned().or_else(|| self.cache.get(&number)) {
            Some(page) => page,
            None => {
                let page = self.decrypted(PAGE, number, &page_context(number, lower_bound, end))?;
                self.cache.insert(number, page.clone());
                page
            }
        };
        Ok(LoadedPage { number: Some(number), lower_bound: lower_bound.clone(), end: end.cloned(), page })
    }

    /// The pages that a batch changes, in order, with their new rows.
    fn changed(&self, batch: Batch) -> Result<Vec<(LoadedPage, Rows)>, Error> {
        let last = batch.into_iter().map(|write| match write {
            Write::Put(key, value) => (key, Some(value)),
            Write::Delete(key) => (key, None),
        });
        let mut writes: Vec<_> = last.collect();
        // The sort is stable, so the last write of a key wins.
        writes.sort_by(|one, other| one.0.cmp(&other.0));
        let mut writes = writes.into_iter().peekable();
        let mut changed = Vec::new();
        while let Some((first, _)) = writes.peek() {
            let (found, mut rows) = self.find(Included(first))?.with_rows();
            while let Some((key, value)) = writes.next_if(|(key, _)| found.end.as_ref().is_none_or(|end| key < end)) {
                match value {
                    Some(value) => rows.insert(key, value),
                    None => rows.remove(&key),
                };
            }
            changed.push((found, rows));
        }
        Ok(changed)
    }

    fn plan(&self, batch: Batch, next: &mut u64) -> Result<CommitPlan, Error> {
        let mut changed = self.changed(batch)?;
        let mut plan = CommitPlan::default();
        while let Some((found, mut rows)) = changed.pop() {
            let is_small = !found.lower_bound.is_empty() && bytes_of(&rows) < PAGE_BYTES_MIN;
            let Some(number) = found.number.filter(|_| is_small) else {
                self.rewrite(&found, &rows, next, &mut plan);
                continue;
            };
            let (before, mut joined) =
                match changed.pop_if(|(before, _)| before.end.as_ref() == Some(&found.lower_bound)) {
                    Some(before) => before,
                    None => self.find(Excluded(&found.lower_bound))?.with_rows(),
                };
            joined.append(&mut rows);
            changed.push((LoadedPage { end: found.end, ..before }, joined));
            plan.delete(LOWER_BOUND, number, 0..pieces_of(&found.lower_bound));
            plan.delete(PAGE, number, 0..pieces_of(&found.page));
            plan.pages.push((found.lower_bound, number, None));
        }
        Ok(plan)
    }

    /// Replaces a page with as many pages as `rows` need.
    fn rewrite(&self, found: &LoadedPage, rows: &Rows, next: &mut u64, plan: &mut CommitPlan) {
        let mut pages = split(found.lower_bound.clone(), rows).into_iter().peekable();
        let mut own = found.number;
        while let Some((lower_bound, page)) = pages.next() {
            let number = if let Some(number) = own.take() {
                plan.delete(PAGE, number, pieces_of(&page)..pieces_of(&found.page));
                number
            } else {
                plan.put(LOWER_BOUND, *next, self.keyring.encrypt(&piece_key(LOWER_BOUND, *next, 0), &lower_bound));
                std::mem::replace(next, *next + 1)
            };
            let end = pages.peek().map(|(lower_bound, _)| lower_bound).or(found.end.as_ref());
            plan.put(PAGE, number, self.keyring.encrypt(&page_context(number, &lower_bound, end), &page));
            plan.pages.push((lower_bound, number, Some(page)));
        }
    }

    /// Makes the pages of a commit visible to readers, all at once.
    fn publish(&self, pages: Vec<(Bytes, u64, Option<Bytes>)>) {
        let mut index = self.index.write();
        for (lower_bound, number, page) in pages {
            if let Some(page) = page {
                index.pages.insert(lower_bound, number);
                index.unwritten.insert(number, page.clone());
                self.cache.insert(number, page);
            } else {
                index.pages.remove(&lower_bound);
                self.cache.remove(&number);
            }
        }
    }
}

impl Engine for EncryptedRowEngine {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, Error> {
        let LoadedPage { page, .. } = self.find(Included(key))?;
        // A copy, because a caller that keeps the value would otherwise keep its whole page.
        Ok(rows(&page).find(|row| row.0 == key).map(|(_, value)| Bytes::copy_from_slice(value)))
    }

    fn scan(&self, scan: Scan<'_>) -> Result<Vec<(Bytes, Bytes)>, Error> {
        let mut pairs = Vec::new();
        let mut bytes = 0_usize;
        // The remaining key range. Pages may be split or merged between two reads, so the position is kept as a key.
        let mut start = scan.start.map(Bytes::copy_from_slice);
        let mut end = scan.end.map(Bytes::copy_from_slice);
        loop {
            let left = (start.as_ref().map(|key| &key[..]), end.as_ref().map(|key| &key[..]));
            if scan.limit == 0 || engine::is_empty_range(left.0, left.1) {
                return Ok(pairs);
            }
            let found = self.find(match (scan.order, left.0) {
                (Order::Ascending, Included(key) | Excluded(key)) => Included(key),
                (Order::Ascending, Unbounded) => Included(&[]),
                (Order::Descending, _) => left.1,
            })?;
            let mut rows: Vec<_> =
                rows(&found.page).filter(|row| RangeBounds::<[u8]>::contains(&left, row.0)).collect();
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
            match (scan.order, found.end) {
                (Order::Ascending, Some(next)) => start = Included(next),
                (Order::Descending, _) if !found.lower_bound.is_empty() => end = Excluded(found.lower_bound),
                _ => return Ok(pairs),
            }
        }
    }

    fn commit(&self, batch: Batch) -> Result<(), Error> {
        engine::check_batch(&batch)?;
        let mut next = self.writer.lock();
        let CommitPlan { writes, pages } = self.plan(batch, &mut next)?;
        self.publish(pages);
        // A failure permanently breaks the engine, so a partly written commit is never flushed.
        writes.chunks(BATCH_OPERATIONS_MAX).try_for_each(|writes| self.sled.commit(writes.to_vec()))?;
        self.index.write().unwritten.clear();
        Ok(())
    }

    fn flush(&self) -> Result<(), Error> {
        let _writer = self.writer.lock();
        self.sled.flush()
    }

    fn size_on_disk(&self) -> Result<u64, Error> {
        self.sled.size_on_disk()
    }

    fn drop_caches(&self) -> Result<(), Error> {
        let _writer = self.writer.lock();
        self.sled.drop_caches()?;
        self.cache.clear();
        Ok(())
    }

    fn values(&self) -> Option<&dyn Values> {
        Some(&self.values)
    }
}

/// The size limit of a page. Larger pages slow down reads, which decrypt a whole page; smaller ones need more memory,
/// about 100 bytes each. An encrypted page of this size fits in four sled values.
const PAGE_BYTES_MAX: usize = 3_800;

/// A smaller page is merged into the previous one.
const PAGE_BYTES_MIN: usize = PAGE_BYTES_MAX / 4;

const LENGTHS_BYTES: usize = 8;

/// The rows of a page while they are changed.
type Rows = BTreeMap<Bytes, Bytes>;

/// Keys and values of a page, in order.
fn rows(mut page: &[u8]) -> impl Iterator<Item = (&[u8], &[u8])> {
    std::iter::from_fn(move || {
        let (key_len, rest) = page.split_first_chunk()?;
        let (value_len, rest) = rest.split_first_chunk()?;
        let (key, rest) = rest.split_at_checked(u32::from_be_bytes(*key_len) as usize)?;
        let (value, rest) = rest.split_at_checked(u32::from_be_bytes(*value_len) as usize)?;
        page = rest;
        Some((key, value))
    })
}

/// The encoded size of the rows.
fn bytes_of(rows: &Rows) -> usize {
    rows.iter().map(|(key, value)| LENGTHS_BYTES + key.len() + value.len()).sum()
}

/// Splits rows into one or more pages of similar size. Returns each with its lower bound; the first keeps its own.
fn split(mut lower_bound: Bytes, rows: &Rows) -> Vec<(Bytes, Bytes)> {
    let total = bytes_of(rows);
    let even = total.div_ceil(total.div_ceil(PAGE_BYTES_MAX).max(1));
    let mut pages = Vec::new();
    let mut page = Vec::with_capacity(PAGE_BYTES_MAX);
    for (key, value) in rows {
        let is_full = page.len() >= even || page.len() + LENGTHS_BYTES + key.len() + value.len() > PAGE_BYTES_MAX;
        if is_full && !page.is_empty() {
            pages.push((
                std::mem::replace(&mut lower_bound, Bytes::copy_from_slice(key)),
                Bytes::copy_from_slice(&page),
            ));
            page.clear();
        }
        for part in [&(key.len() as u32).to_be_bytes()[..], &(value.len() as u32).to_be_bytes(), key, value] {
            page.extend_from_slice(part);
        }
    }
    pages.push((lower_bound, Bytes::copy_from_slice(&page)));
    pages
}
