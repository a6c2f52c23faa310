//! [`RowEngine`]: the row layout, in which each row is an entry of sled. Releases up to 0.2.0 wrote it.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;

use bytes::Bytes;
use parking_lot::Mutex;

use super::scan::{self, Db, LEAF_FANOUT, copied};
use super::{SledConfig, SledStore};
use crate::storage::engine::{self, Batch, Engine, Error, Scan, Write};
use crate::storage::spill::Spill;
use crate::storage::values::Values;

/// Memory that a leaf takes besides its keys and values: its fixed array of pairs and the index around it, in bytes.
const LEAF_FIXED_BYTES: u64 = 16 * LEAF_FANOUT as u64 + 512;

/// A low estimate of the bytes of keys and values in memory per compressed byte on disk.
const EXPANSION: u64 = 3;

/// Whether a directory holds a store in the row layout. sled's settings file has a version (2), then the fan-out (8).
pub(crate) fn has_row_layout(path: &Path) -> Result<bool, Error> {
    match std::fs::read(path.join("durability_cookie")) {
        Ok(settings) => Ok(settings.get(2..10) == Some(&(LEAF_FANOUT as u64).to_le_bytes())),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
        Err(source) => Err(Error::Io { action: format!("open {}", path.display()), source }),
    }
}

/// The totals of all flushes since the store was opened.
#[derive(Debug, Default)]
struct FlushTotals {
    leaves: u64,
    compressed_bytes: u64,
    /// The uncompressed size of the written keys and values. Compressible values take far more memory than disk space.
    plain_bytes: u64,
}

impl FlushTotals {
    fn add(&mut self, stats: &::sled::FlushStats) {
        self.leaves += stats.objects_flushed;
        self.compressed_bytes += stats.write_batch.heap_bytes_written;
    }

    /// Estimates the memory for `compressed_bytes` from the mean leaf of the flushes.
    fn memory_bytes(&self, compressed_bytes: u64) -> u64 {
        let mean = (self.compressed_bytes / self.leaves.max(1)).max(1);
        let expansion = (self.plain_bytes / self.compressed_bytes.max(1)).max(EXPANSION);
        (compressed_bytes / mean * LEAF_FIXED_BYTES).saturating_add(compressed_bytes.saturating_mul(expansion))
    }
}

/// An [`Engine`] that stores each row as an entry of sled.
pub(in crate::storage) struct RowEngine {
    pub(in crate::storage) store: SledStore<LEAF_FANOUT>,
    /// Held over a whole commit and a whole flush; the order of commits is the order of this lock.
    writer: Mutex<FlushTotals>,
}

impl RowEngine {
    pub(in crate::storage) fn open(path: &Path, config: &SledConfig) -> Result<Self, Error> {
        Ok(Self { store: SledStore::open(path, config)?, writer: Mutex::default() })
    }
}

/// Applies the puts in one sled batch, then the deletes one by one, so that empty leaves are merged (see
/// `storage::sled`).
fn apply(db: &Db, batch: &Batch) -> io::Result<()> {
    if let Some(puts) = as_sorted_puts(batch) {
        db.check_error()?;
        return db.apply_batch(puts);
    }
    // Puts and deletes are applied separately below, so keep only the last write of each key.
    let last: BTreeMap<&[u8], Option<&[u8]>> = batch
        .iter()
        .map(|write| match write {
            Write::Put(key, value) => (&key[..], Some(&value[..])),
            Write::Delete(key) => (&key[..], None),
        })
        .collect();
    let mut puts = ::sled::Batch::default();
    for (key, value) in &last {
        if let Some(value) = value {
            puts.insert(*key, *value);
        }
    }
    // Unlike sled's other calls, `apply_batch` does not check for an error of the background thread.
    db.check_error()?;
    db.apply_batch(puts)?;
    for (key, value) in &last {
        if value.is_none() {
            db.remove(key)?;
        }
    }
    Ok(())
}

/// The batch for sled, if it has only puts of distinct keys in order, as checkpoints nearly always write.
fn as_sorted_puts(batch: &Batch) -> Option<::sled::Batch> {
    let mut puts = ::sled::Batch::default();
    let mut last = None;
    // In reverse, because the batch is a B-tree whose nodes are searched from the left. A new smallest key is found
    // fastest.
    for write in batch.iter().rev() {
        let Write::Put(key, value) = write else { return None };
        if last.replace(key).is_some_and(|last| last <= key) {
            return None;
        }
        puts.insert(&key[..], &value[..]);
    }
    Some(puts)
}

impl Engine for RowEngine {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, Error> {
        self.store.short_call("read a key of", |db| Ok(db.get(key)?.as_ref().map(copied)))
    }

    fn scan(&self, scan: Scan<'_>) -> Result<Vec<(Bytes, Bytes)>, Error> {
        if engine::is_empty_range(scan.start, scan.end) {
            return Ok(Vec::new());
        }
        self.store.short_call("scan", |db| scan::page(db, &scan))
    }

    fn commit(&self, batch: Batch) -> Result<(), Error> {
        engine::check_batch(&batch)?;
        let mut flushed = self.writer.lock();
        for write in &batch {
            if let Write::Put(key, value) = write {
                flushed.plain_bytes += (key.len() + value.len()) as u64;
            }
        }
        self.store.short_call("commit a batch to", |db| apply(db, &batch))
    }

    fn flush(&self) -> Result<(), Error> {
        let mut flushed = self.writer.lock();
        let stats = self.store.flush_checked()?;
        flushed.add(&stats);
        // The flush totals overestimate, because they count a leaf again each time it is rewritten. So reopen only if
        // the estimate from the size on disk exceeds the limit too.
        let limit = self.store.config.pinned_bytes;
        if flushed.memory_bytes(flushed.compressed_bytes) > limit
            && flushed.memory_bytes(self.store.bytes_below("slabs")?) > limit
        {
            self.store.reopen()?;
            *flushed = FlushTotals::default();
            return Ok(());
        }
        self.store.finish_flush(&stats)
    }

    /// Bytes that the file system has allocated; about a hundred `stat` calls.
    fn size_on_disk(&self) -> Result<u64, Error> {
        self.store.bytes_below("")
    }

    /// sled can't evict the leaves that it has written, so the store is reopened.
    fn drop_caches(&self) -> Result<(), Error> {
        let mut flushed = self.writer.lock();
        self.store.flush_checked()?;
        self.store.reopen()?;
        *flushed = FlushTotals::default();
        drop(flushed);
        self.store.evict_from_page_cache();
        Ok(())
    }

    fn values(&self) -> Option<&dyn Values> {
        Some(&*self.store.values)
    }

    fn spill(&self, bytes: u64) -> Option<Spill> {
        Spill::new(&self.store.path, bytes)
    }
}
