//! Keeps a checkpoint or a load within the free disk space, because a failed write is fatal.
//!
//! What a row takes on disk is known only after a flush. So each row is charged a high estimate, and once those add up
//! to the free space, the engine is flushed and the space is measured again. A checkpoint thus waits only if the disk
//! is really full. That matters for deletes, which are what frees it.

use std::io;
use std::sync::atomic::{AtomicU64, Ordering};

use crate::storage::{Batch, Engine, Error, Write};

/// A row takes up to this multiple of its size, because pages are padded.
const ROW_SIZE_FACTOR: u64 = 3;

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
    pub(super) fn new(engine: &'a dyn Engine, page_bytes: u64, wait_for_space: WaitForSpace<'a>) -> Self {
        Self { engine, wait_for_space, page_bytes, left: None }
    }

    /// Charges bytes that are about to be written.
    pub(super) fn take(&mut self, bytes: u64) -> Result<(), Error> {
        if self.left < Some(bytes) {
            if self.left.is_some() {
                self.engine.flush()?;
            }
            self.left = (self.wait_for_space)(bytes);
        }
        let full = || Error::Io { action: "write a checkpoint".to_owned(), source: io::ErrorKind::StorageFull.into() };
        self.left = Some(self.left.ok_or_else(full)?.saturating_sub(bytes));
        Ok(())
    }

    /// Commits a batch that need not be atomic to a section of the engine, in as many pieces as the space requires.
    pub(super) fn commit(&mut self, section: &dyn Engine, mut batch: Batch, placement: Placement) -> Result<(), Error> {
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
    pub(super) fn new(has_space: HasSpace<'a>) -> Self {
        Self { has_space, unflushed: AtomicU64::new(0) }
    }

    /// Fails unless this many bytes fit beside the unflushed rows.
    pub(super) fn check(&self, bytes: u64) -> Result<(), Error> {
        require_space(self.has_space, bytes + self.unflushed.load(Ordering::Relaxed))
    }

    pub(super) fn commit(&self, engine: &dyn Engine, batch: Batch) -> Result<(), Error> {
        let bytes = batch.iter().map(|write| Placement::Appended.cost(write, 0)).sum();
        // The estimate takes at most half of the free space, so that it does not fail the long values.
        if !(self.has_space)(2 * (bytes + self.unflushed.load(Ordering::Relaxed))) {
            self.flush(engine)?;
            self.check(bytes)?;
        }
        self.unflushed.fetch_add(bytes, Ordering::Relaxed);
        engine.commit(batch)
    }

    pub(super) fn flush(&self, engine: &dyn Engine) -> Result<(), Error> {
        engine.flush().inspect(|()| self.unflushed.store(0, Ordering::Relaxed))
    }
}
