//! [`PagedEngine`]: rows packed into pages, with one page in each leaf of sled (ADR 26).
//!
//! A write to a page first joins its *pending writes*, which are in memory and in a journal. The page is rewritten once
//! they amount to about a quarter of it. A scattered write thus costs the same in a store of any size, as long as the
//! pending writes fit in their memory.
//!
//! sled makes everything between two flushes durable as one unit, and no flush happens within a commit. So batches are
//! atomic, and the journal always describes the stored pages.

mod index;
mod journal;
mod page;
mod pieces;
mod reader;
#[cfg(test)]
mod tests;
mod writer;

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use parking_lot::{Mutex, RwLock};

use self::journal::Journal;
use self::page::PAGE_BYTES_MAX;
use self::pieces::{PIECE_BYTES_MAX, PieceMedium, PieceStore};
use self::reader::PageReader;
use self::writer::PageWriter;
use super::encrypted_values::EncryptedValues;
use super::engine::{self, Batch, Engine, Error, Scan};
use super::sled::{SledConfig, SledStore};
use super::spill::Spill;
use super::value_files::ValueFiles;
use super::values::Values;
use crate::encryption::Keyring;
pub(crate) use reader::SharedCache;
use reader::{EngineCache, PENDING_DIVISOR};

/// A commit flushes once this much is unflushed. sled copies all of it during a flush, and the log's fsyncs wait for it.
const UNFLUSHED_BYTES_MAX: usize = 8 * 1024 * 1024;

/// sled pads each leaf to the size of its slot, and adds metadata.
const PADDING_FACTOR: u64 = 2;

/// An [`Engine`] that stores pages of rows in sled, encrypted if it has a keyring.
pub(crate) struct PagedEngine {
    pages: PageReader,
    /// Held over a whole commit and a whole flush.
    writer: Mutex<PageWriter>,
    values: Arc<ValueFiles>,
    encrypted_values: Option<EncryptedValues>,
    pinned_bytes_max: u64,
    is_reopening: AtomicBool,
}

impl PagedEngine {
    /// Opens the directory, creating it if it is missing, and reads the journal.
    pub(crate) fn open(
        path: &Path,
        config: &SledConfig,
        cache: SharedCache,
        keyring: Option<Arc<Keyring>>,
    ) -> Result<Self, Error> {
        // Pages are cached here and not in sled, which loses its cache each time it is reopened.
        let sled = SledStore::open(path, &SledConfig { cache_bytes: 0, ..config.clone() })?;
        let values = Arc::clone(&sled.values);
        Self::on(PieceStore::new(PieceMedium::Sled(Box::new(sled)), keyring), values, config, cache)
    }

    /// For a simulation: `memory` stands in for sled, and the value files are in the directory.
    pub(crate) fn simulated(
        memory: Box<dyn Engine>,
        path: &Path,
        config: &SledConfig,
        cache: SharedCache,
    ) -> Result<Self, Error> {
        Self::on(PieceStore::new(PieceMedium::Memory(memory), None), Arc::new(ValueFiles::open(path)?), config, cache)
    }

    fn on(store: PieceStore, values: Arc<ValueFiles>, config: &SledConfig, cache: SharedCache) -> Result<Self, Error> {
        let encrypted_values = store.keyring.clone().map(|keyring| EncryptedValues::new(Arc::clone(&values), keyring));
        let (journal, index) = Journal::open(&store)?;
        let pending_bytes_max = config.cache_bytes / PENDING_DIVISOR;
        let pages = PageReader { store, index: RwLock::new(index), cache: EngineCache::new(cache) };
        let writer = Mutex::new(PageWriter::open(&pages, journal, pending_bytes_max)?);
        Ok(Self {
            pages,
            writer,
            values,
            encrypted_values,
            pinned_bytes_max: config.pinned_bytes,
            is_reopening: false.into(),
        })
    }

    /// Runs `work` as the writer. An error or a panic breaks the engine, so that half a commit is never flushed.
    fn write(&self, work: impl FnOnce(&mut PageWriter) -> Result<(), Error>) -> Result<(), Error> {
        let mut writer = self.writer.lock();
        let Some(sled) = self.pages.store.sled() else { return work(&mut writer) };
        sled.check()?;
        let result = catch_unwind(AssertUnwindSafe(|| work(&mut writer)));
        result
            .unwrap_or_else(|_| Err(Error::Damaged("writing a page panicked; see the message above".into())))
            .map_err(|error| sled.mark_broken(error))
    }

    /// Flushes, and reopens sled if it keeps `pinned_bytes_max` or more of written leaves in memory. With zero, it
    /// also frees the unused ends of sled's files.
    fn flush_within(&self, writer: &mut PageWriter, pinned_bytes_max: u64) -> Result<(), Error> {
        let PageReader { store, index, cache } = &self.pages;
        writer.journal.write(store, &index.read())?;
        writer.unflushed_bytes = 0;
        writer.unflushed_removals = 0;
        let pinned_bytes = {
            let index = index.read();
            let copies = if store.keyring.is_some() { 2 } else { 1 };
            let neighbours = writer.removed_pieces.min(index.page_count()) * PAGE_BYTES_MAX;
            index.pinned_bytes * copies + neighbours + writer.journal.pinned_bytes
        };
        let unpins = pinned_bytes as u64 >= pinned_bytes_max;
        match &store.medium {
            PieceMedium::Sled(sled) if unpins => {
                // Set before the flush, so that reads which have just started end in time.
                self.is_reopening.store(true, Ordering::Relaxed);
                sled.flush_checked()?;
                store.with_direct_reads(
                    || if pinned_bytes_max == 0 { sled.reopen_truncated() } else { sled.reopen() },
                )?;
                self.is_reopening.store(false, Ordering::Relaxed);
            }
            PieceMedium::Sled(sled) => sled.finish_flush(&sled.flush_checked()?)?,
            PieceMedium::Memory(memory) => {
                self.values.sync().map_err(|source| Error::Io { action: "sync the values".into(), source })?;
                memory.flush()?;
            }
        }
        if !unpins {
            return Ok(());
        }
        writer.removed_pieces = 0;
        writer.journal.pinned_bytes = 0;
        let unpinned = index.write().unpin();
        unpinned.into_iter().for_each(|(id, page)| cache.insert(id, page));
        Ok(())
    }
}

impl Drop for PagedEngine {
    /// Completes the journal for the flush that closes sled. After a failure, sled is abandoned without a flush.
    fn drop(&mut self) {
        let _ = self.write(|writer| writer.journal.write(&self.pages.store, &self.pages.index.read()));
    }
}

impl Engine for PagedEngine {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, Error> {
        self.pages.store.check()?;
        self.pages.get(key)
    }

    fn scan(&self, scan: Scan<'_>) -> Result<Vec<(Bytes, Bytes)>, Error> {
        self.pages.store.check()?;
        self.pages.scan(scan)
    }

    fn commit(&self, batch: Batch) -> Result<(), Error> {
        engine::check_batch(&batch)?;
        self.write(|writer| {
            writer.commit(&self.pages, &batch)?;
            if writer.unflushed_bytes + writer.journal.buffered_bytes() < UNFLUSHED_BYTES_MAX {
                return Ok(());
            }
            self.flush_within(writer, self.pinned_bytes_max)
        })
    }

    fn flush(&self) -> Result<(), Error> {
        self.write(|writer| self.flush_within(writer, self.pinned_bytes_max))
    }

    fn size_on_disk(&self) -> Result<u64, Error> {
        match &self.pages.store.medium {
            PieceMedium::Sled(sled) => sled.bytes_below(""),
            PieceMedium::Memory(memory) => Ok(memory.size_on_disk()? + self.values.files()?.values().sum::<u64>()),
        }
    }

    fn live_row_bytes(&self) -> Option<u64> {
        let index = self.pages.index.read();
        Some((index.page_bytes + index.pending_bytes) as u64)
    }

    fn unflushed_bytes(&self) -> Option<u64> {
        let writer = self.writer.lock();
        let neighbours = writer.unflushed_removals * PIECE_BYTES_MAX;
        Some((writer.unflushed_bytes + neighbours + writer.journal.next_write_bytes()) as u64 * PADDING_FACTOR)
    }

    /// Pending writes stay in memory, so their stored copy is verified here.
    fn drop_caches(&self) -> Result<(), Error> {
        self.write(|writer| {
            self.flush_within(writer, 0)?;
            self.pages.cache.clear();
            self.pages.store.sled().into_iter().for_each(SledStore::evict_from_page_cache);
            Journal::verify(&self.pages.store)
        })
    }

    fn may_stall(&self) -> bool {
        self.is_reopening.load(Ordering::Relaxed)
    }

    fn values(&self) -> Option<&dyn Values> {
        match &self.encrypted_values {
            Some(encrypted) => Some(encrypted),
            None => Some(&*self.values),
        }
    }

    fn spill(&self, bytes: u64) -> Option<Spill> {
        let store = &self.pages.store;
        if store.keyring.is_some() { None } else { Spill::new(&store.sled()?.path, bytes) }
    }
}
