//! The [`Values`] trait: storage for large values, separate from an engine's rows.
//!
//! An engine writes whole pages of rows, so a large value would be rewritten with its neighbours and read in pieces.
//! Here each value is appended once and read at once. Only whole files are removed. `state` decides which values are
//! large and which are still live.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::engine::Error;

/// What stands before each value, in bytes.
pub(super) const HEAD_BYTES: u64 = 24;

/// What a file begins with, in bytes.
pub(super) const PREAMBLE_BYTES: u64 = 8;

/// The shortest value that may stay where the log has it, in bytes. Part of the stored format.
pub const LINKED_BYTES_MIN: usize = 2048;

/// Whose value it is, in bytes of the caller's choice: stored beside it, and compared when it is read.
pub type ValueOwner = [u8; 12];

/// Where a value stands.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Location {
    /// The number of the file. Numbers rise with time.
    pub file: u64,
    /// Where in the file the head of the value begins.
    pub offset: u64,
    /// The length of the value, and [`Values::overhead_bytes`].
    pub len: u32,
}

impl Location {
    /// The bytes that it takes in its file.
    #[must_use]
    pub fn stored_bytes(&self) -> u64 {
        HEAD_BYTES + u64::from(self.len)
    }

    /// Where the next value in the file begins.
    #[must_use]
    pub fn end(&self) -> u64 {
        self.offset.saturating_add(self.stored_bytes())
    }
}

/// A file of the log. What is synced of it never changes.
#[derive(Debug)]
pub struct LogChunk {
    /// Its name, until it is purged.
    pub path: PathBuf,
    /// Where it begins in the stream of all chunks.
    pub start: u64,
    /// Up to where that stream is on the disk.
    pub synced: Arc<AtomicU64>,
}

impl LogChunk {
    pub(super) fn synced_bytes(&self) -> u64 {
        self.synced.load(Ordering::Acquire).saturating_sub(self.start)
    }
}

/// Where bytes stand in the log.
#[derive(Debug, Clone)]
pub struct LogOrigin {
    /// The file.
    pub chunk: Arc<LogChunk>,
    /// Where they begin in it.
    pub offset: u64,
}

/// A value that stands in a chunk.
#[derive(Debug, Clone, Copy)]
pub struct LoggedValue<'a> {
    /// Whose it is.
    pub owner: ValueOwner,
    /// The same bytes.
    pub value: &'a [u8],
    /// Where it begins there.
    pub offset: u64,
}

impl LoggedValue<'_> {
    pub(super) fn end(&self) -> u64 {
        self.offset + self.value.len() as u64
    }
}

/// How a file stands that the log has written.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LinkedFile {
    /// Its length; a crash may take what the log has not synced of that.
    pub bytes: u64,
    /// Whether it has another name still, so that to remove it frees nothing.
    pub is_shared: bool,
}

/// Long values in files that only grow. Shared by many threads; every method may block on the disk.
pub trait Values: Send + Sync {
    /// Writes values, in order. They can be read on return, and are durable no later than any batch that the engine commits
    /// afterwards. None is longer than 4 GiB.
    ///
    /// # Errors
    /// [`Error`], local and fatal.
    fn append(&self, values: &[(ValueOwner, Bytes)]) -> Result<Vec<Location>, Error>;

    /// As [`Self::append`] without writing them again: the chunk becomes a file of values, which grows for as long as the log writes to
    /// it. They come by rising offset. Takes the first so many, or none; the others are to be appended.
    ///
    /// # Errors
    /// [`Error`], local and fatal.
    fn link(&self, _chunk: &LogChunk, _values: &[LoggedValue<'_>]) -> Result<Vec<Location>, Error> {
        Ok(Vec::new())
    }

    /// The files that [`Self::link`] has made, by number.
    ///
    /// # Errors
    /// [`Error`], local and fatal.
    fn linked(&self) -> Result<BTreeMap<u64, LinkedFile>, Error> {
        Ok(BTreeMap::new())
    }

    /// The value at a location; `None` if its file was removed.
    ///
    /// # Errors
    /// [`Error`], local and fatal: [`Error::Damaged`] if it is not the value that this owner has there.
    fn read(&self, owner: &ValueOwner, at: Location) -> Result<Option<Bytes>, Error>;

    /// By how much the length in a [`Location`] is greater than that of its value.
    fn overhead_bytes(&self) -> u32 {
        0
    }

    /// Every file there is, by number, with its length in bytes.
    ///
    /// # Errors
    /// [`Error`], local and fatal.
    fn files(&self) -> Result<BTreeMap<u64, u64>, Error>;

    /// What stands in a file from an offset on (0 is its beginning), in order: at most `limit`, and none behind the place where
    /// a crash cut it off. Nothing is appended to this file any more.
    ///
    /// # Errors
    /// [`Error`], local and fatal.
    fn list(&self, file: u64, from: u64, limit: usize) -> Result<Vec<(ValueOwner, Location)>, Error>;

    /// Removes a file, at once and for good: nothing that is durable may lead there.
    ///
    /// # Errors
    /// [`Error`], local and fatal.
    fn remove(&self, file: u64) -> Result<(), Error>;
}
