//! Keeps a checkpoint or a load within the free disk space, because a failed write is fatal.
//!
//! What a row takes on disk is not known before it is committed. So each row is charged a high estimate, and once those
//! add up to the free space, the space is measured again. A checkpoint thus waits only if the disk is really full. That
//! matters for deletes, which are what frees it.

use std::io;
use std::sync::atomic::{AtomicU64, Ordering};

use crate::storage::{Batch, Engine, Error, Write};

/// A row takes up to this multiple of its size, because pages are padded.
const ROW_SIZE_FACTOR: u64 = 3;

/// Estimates take at most the free space divided by this. The log, a snapshot and long values may grow meanwhile.
const FREE_SPACE_DIVISOR: u64 = 2;

/// The part of the free space to use before it is measured again. It is at least `needed`, which must be free.
pub(crate) fn usable_space(free: u64, needed: u64) -> u64 {
    needed.max(free / FREE_SPACE_DIVISOR)
}

/// The free space with which `bytes` may be written beside `unflushed` ones. With less, the writer flushes first, which
/// turns their estimate into a measurement. A flush takes a dozen fsyncs, and writes may be waiting.
pub(crate) fn free_to_skip_flush(unflushed: u64, bytes: u64) -> u64 {
    (unflushed + bytes) * FREE_SPACE_DIVISOR
}

/// Returns the free bytes once at least the given number is free, or `None` to give up.
pub(super) type WaitForSpace<'a> = &'a dyn Fn(u64) -> Option<u64>;

/// Where the rows of a batch go in their table.
#[derive(Clone, Copy)]
pub(super) enum Placement {
    Appended,
    /// Each row may make the engine copy a page.
    Scattered,
}

impl Placement {
    fn cost(self, write: &Write, page_bytes: u64) -> u64 {
        let bytes = match write {
            Write::Put(key, value) => key.len() + value.len(),
            Write::Delete(key) => key.len(),
        };
        match self {
            Self::Appended => bytes as u64 * ROW_SIZE_FACTOR,
            Self::Scattered => bytes as u64 * ROW_SIZE_FACTOR + page_bytes,
        }
    }
}

/// The disk space that a checkpoint may use before it measures the free space again.
pub(super) struct DiskBudget<'a> {
    engine: &'a dyn Engine,
    wait_for_space: WaitForSpace<'a>,
    page_bytes: u64,
    /// `None` until the first write.
    left: Option<u64>,
}

impl<'a> DiskBudget<'a> {
    pub(in crate::state) fn new(engine: &'a dyn Engine, page_bytes: u64, wait_for_space: WaitForSpace<'a>) -> Self {
        Self { engine, wait_for_space, page_bytes, left: None }
    }

    /// Charges bytes that are about to be written.
    pub(in crate::state) fn take(&mut self, bytes: u64) -> Result<(), Error> {
        if self.left < Some(bytes) {
            self.left = self.measure(bytes)?;
        }
        let full = || Error::Io { action: "write a checkpoint".to_owned(), source: io::ErrorKind::StorageFull.into() };
        self.left = Some(self.left.ok_or_else(full)?.saturating_sub(bytes));
        Ok(())
    }

    /// Returns the space that is left, once that is at least `bytes`.
    fn measure(&self, bytes: u64) -> Result<Option<u64>, Error> {
        let has_written = self.left.is_some();
        if has_written {
            if let Some(unflushed) = self.engine.unflushed_bytes()
                && let Some(free) = (self.wait_for_space)(0)
                && free >= free_to_skip_flush(unflushed, bytes)
            {
                return Ok(Some(usable_space(free, 0) - unflushed));
            }
            self.engine.flush()?;
        }
        Ok((self.wait_for_space)(bytes).map(|free| usable_space(free, bytes)))
    }

    /// Commits a batch that need not be atomic to a section of the engine, in as many pieces as the space requires.
    pub(in crate::state) fn commit(
        &mut self,
        section: &dyn Engine,
        mut batch: Batch,
        placement: Placement,
    ) -> Result<(), Error> {
        while !batch.is_empty() {
            let mut fitting = 0;
            for write in &batch {
                let cost = placement.cost(write, self.page_bytes);
                if fitting > 0 && self.left < Some(cost) {
                    break;
                }
                self.take(cost)?;
                fitting += 1;
            }
            let rest = batch.split_off(fitting);
            section.commit(std::mem::replace(&mut batch, rest))?;
        }
        Ok(())
    }
}

/// Returns whether this many more bytes may be written.
pub(crate) type HasSpace<'a> = &'a (dyn Fn(u64) -> bool + Sync);

/// Fails unless a load may write this many bytes.
pub(crate) fn require_space(has_space: HasSpace<'_>, bytes: u64) -> Result<(), Error> {
    let full = || Error::Io { action: "load a snapshot".to_owned(), source: io::ErrorKind::StorageFull.into() };
    has_space(bytes).then_some(()).ok_or_else(full)
}

/// Ends a load before it fills the disk. It measures before each write, because the snapshot's file may grow meanwhile.
pub(super) struct LoadBudget<'a> {
    has_space: HasSpace<'a>,
    /// A high estimate of what the next flush writes.
    unflushed: AtomicU64,
}

impl<'a> LoadBudget<'a> {
    pub(in crate::state) fn new(has_space: HasSpace<'a>) -> Self {
        Self { has_space, unflushed: AtomicU64::new(0) }
    }

    /// Fails unless this many bytes fit beside the unflushed rows.
    pub(in crate::state) fn check(&self, bytes: u64) -> Result<(), Error> {
        require_space(self.has_space, bytes + self.unflushed.load(Ordering::Relaxed))
    }

    pub(in crate::state) fn commit(&self, engine: &dyn Engine, batch: Batch) -> Result<(), Error> {
        let bytes = batch.iter().map(|write| Placement::Appended.cost(write, 0)).sum();
        if !(self.has_space)(free_to_skip_flush(self.unflushed.load(Ordering::Relaxed), bytes)) {
            self.flush(engine)?;
            self.check(bytes)?;
        }
        self.unflushed.fetch_add(bytes, Ordering::Relaxed);
        engine.commit(batch)
    }

    pub(in crate::state) fn flush(&self, engine: &dyn Engine) -> Result<(), Error> {
        engine.flush().inspect(|()| self.unflushed.store(0, Ordering::Relaxed))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::storage::{MemoryEngine, PagedEngine, SharedCache, SledConfig};

    /// Changes 2,000 small rows, whose estimates add up to 32 MiB. Returns the number of flushes, and the most unflushed bytes.
    fn unflushed_with(usable: u64) -> (u64, u64) {
        let directory = tempfile::tempdir().unwrap();
        let config = SledConfig::default();
        let cache = SharedCache::new(&config);
        let engine = PagedEngine::simulated(Box::new(MemoryEngine::new()), directory.path(), &config, cache).unwrap();
        let wait_for_space = |_| Some(usable * FREE_SPACE_DIVISOR);
        let mut budget = DiskBudget::new(&engine, 16 * 1024, &wait_for_space);
        let mut unflushed = vec![0];
        for number in 0..2_000 {
            let row = Write::Put(format!("key{number:04}").into(), "value".into());
            budget.commit(&engine, vec![row], Placement::Scattered).unwrap();
            unflushed.push(engine.unflushed_bytes().unwrap());
        }
        let flushes = unflushed.windows(2).filter(|pair| pair[1] < pair[0]).count();
        (flushes as u64, unflushed.into_iter().max().unwrap())
    }

    #[test]
    fn a_checkpoint_flushes_early_only_if_its_unflushed_rows_may_need_the_free_space() {
        assert_eq!(unflushed_with(4 << 20).0, 0);
        let (flushes, unflushed_max) = unflushed_with(64 << 10);
        assert!(flushes > 0 && unflushed_max <= 64 << 10, "{flushes} flushes, {unflushed_max} bytes");
    }
}
