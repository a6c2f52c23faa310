//! The [`Engine`] trait, and the types of its arguments and errors.

use std::fmt;
use std::ops::Bound;
use std::path::Path;

use bytes::Bytes;
use rustix::io::Errno;

use super::spill::Spill;
use super::values::{ValueOwner, Values};
use crate::host::io_fault;

/// The most writes in one batch. An engine may hold locks for the duration of a batch, which blocks readers.
pub const BATCH_OPERATIONS_MAX: usize = 512;

/// A local disk or engine failure. Always fatal to the node that sees it: it is never part of a replicated result.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// An I/O error.
    #[error("{action}: {source}")]
    Io {
        /// The operation that failed, as a verb with its object.
        action: String,
        /// The underlying error.
        #[source]
        source: std::io::Error,
    },
    /// Stored data is corrupt.
    #[error("corrupt data: {0}")]
    Damaged(String),
    /// The directory is held by another process.
    #[error("{0} is in use by another process")]
    InUse(String),
    /// A batch above [`BATCH_OPERATIONS_MAX`]: a mistake of the caller; nothing was applied.
    #[error("a batch has {operations} operations, the limit is {BATCH_OPERATIONS_MAX}: split it")]
    BatchTooLarge {
        /// The writes in the refused batch.
        operations: usize,
    },
}

/// Errors that come from the machine's resources or permissions, not from the contents of the files.
const RESOURCE_ERRORS: [Errno; 9] = [
    Errno::MFILE,
    Errno::NFILE,
    Errno::NOMEM,
    Errno::AGAIN,
    Errno::NOSPC,
    Errno::DQUOT,
    Errno::ROFS,
    Errno::ACCESS,
    Errno::PERM,
];

/// The cause of an [`Error::Io`] that concerns one long value. The rest of the store stays usable.
#[derive(Debug, Clone, Copy, thiserror::Error)]
#[error("{}", if *.is_lost { LOST } else { "it is corrupt on this member, and is being repaired; try again" })]
pub(crate) struct CorruptValue {
    pub(crate) owner: ValueOwner,
    /// Whether no intact copy was found.
    pub(crate) is_lost: bool,
}

const LOST: &str = "it is corrupt, and no reachable member has an intact copy; see 'quorate alarms'";

impl CorruptValue {
    pub(crate) fn into_error(self) -> Error {
        Error::Io { action: "read a value".to_owned(), source: std::io::Error::other(self) }
    }
}

impl Error {
    pub(crate) fn corrupt_value(&self) -> Option<CorruptValue> {
        let Self::Io { source, .. } = self else { return None };
        source.get_ref()?.downcast_ref().copied()
    }

    /// Classifies the error of a read: data that the disk can't return is corrupt.
    pub(crate) fn on_read(self) -> Self {
        match &self {
            Self::Io { source, .. } if io_fault::is_unreadable(source) => Self::Damaged(self.to_string()),
            _ => self,
        }
    }

    pub(crate) fn is_no_space(&self) -> bool {
        matches!(self, Self::Io { source, .. } if io_fault::is_no_space(source))
    }

    /// Whether the machine lacks file descriptors, memory, disk space or permissions. Such an error says nothing about
    /// the data, so nothing needs repair.
    pub fn is_resource_error(&self) -> bool {
        let Self::Io { source, .. } = self else { return false };
        source.raw_os_error().is_some_and(|code| RESOURCE_ERRORS.iter().any(|errno| errno.raw_os_error() == code))
    }
}

/// One write of a batch.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Write {
    /// Set the value.
    Put(Bytes, Bytes),
    /// Remove the key.
    Delete(Bytes),
}

/// Writes that are applied atomically; at most [`BATCH_OPERATIONS_MAX`]. Sorted keys are faster.
pub type Batch = Vec<Write>;

/// Which end of the range a scan starts from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Order {
    /// Smallest key first.
    Ascending,
    /// Largest key first.
    Descending,
}

/// The range, order and limits of a scan.
#[derive(Debug, Clone, Copy)]
pub struct Scan<'a> {
    /// Lower bound.
    pub start: Bound<&'a [u8]>,
    /// Upper bound.
    pub end: Bound<&'a [u8]>,
    /// The direction of the scan.
    pub order: Order,
    /// The most pairs returned. Fewer are returned only at the end of the range or once `bytes_max` is passed.
    pub limit: usize,
    /// The scan stops after the pair that takes the total size of keys and values over this.
    pub bytes_max: usize,
}

/// An ordered key-value engine. Shared by many threads; every method may block on the disk.
pub trait Engine: Send + Sync {
    /// The value of one key, by an exact look-up.
    ///
    /// # Errors
    /// [`Error`], local and fatal.
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, Error>;

    /// The pairs of a range, in order. This is not a snapshot: a concurrent batch may be partly visible. Every pair in
    /// the scanned part of the range that exists throughout the call is returned.
    ///
    /// # Errors
    /// [`Error`], local and fatal.
    fn scan(&self, scan: Scan<'_>) -> Result<Vec<(Bytes, Bytes)>, Error>;

    /// Applies a batch. It is visible on return, atomic across a crash, and durable after the next [`Engine::flush`];
    /// never durable before a batch that was committed earlier.
    ///
    /// # Errors
    /// [`Error`], local and fatal; [`Error::BatchTooLarge`] without any effect.
    fn commit(&self, batch: Batch) -> Result<(), Error>;

    /// Returns once every batch committed and every long value appended before the call is on stable storage.
    ///
    /// # Errors
    /// [`Error`], local and fatal. After a failed flush, the engine's memory can't be trusted.
    fn flush(&self) -> Result<(), Error>;

    /// Bytes this engine takes on disk.
    ///
    /// # Errors
    /// [`Error`], local and fatal.
    fn size_on_disk(&self) -> Result<u64, Error>;

    /// The size of the rows without the engine's free space, if the engine knows it.
    fn live_row_bytes(&self) -> Option<u64> {
        None
    }

    /// A high estimate of the disk space that the next flush takes, if the engine has one.
    fn unflushed_bytes(&self) -> Option<u64> {
        None
    }

    /// Makes the next reads come from the disk and not from memory, as far as the system allows. Other calls may wait
    /// meanwhile.
    ///
    /// # Errors
    /// [`Error`], local and fatal.
    fn drop_caches(&self) -> Result<(), Error> {
        Ok(())
    }

    /// Whether a read may soon have to wait for maintenance, for a time that grows with the store.
    fn may_stall(&self) -> bool {
        false
    }

    /// The storage for large values; `None` if this engine stores them only as rows.
    fn values(&self) -> Option<&dyn Values> {
        None
    }

    /// Creates a cache of `bytes` on this engine's disk; `None` if it has no disk, or plaintext must not be stored
    /// there.
    fn spill(&self, _bytes: u64) -> Option<Spill> {
        None
    }
}

/// The engines that replace the disk in a simulation, by the paths of their directories.
pub trait SimulatedEngines: fmt::Debug + Send + Sync {
    /// The engine at a path; an empty one if there is none.
    fn open(&self, path: &Path) -> Box<dyn Engine>;

    /// Removes the engine at a path.
    fn remove(&self, path: &Path);

    /// Moves an engine to another path.
    fn rename(&self, from: &Path, to: &Path);
}

/// Refuses a batch that is over the limit; every engine calls it first.
pub fn check_batch(batch: &Batch) -> Result<(), Error> {
    if batch.len() > BATCH_OPERATIONS_MAX {
        return Err(Error::BatchTooLarge { operations: batch.len() });
    }
    Ok(())
}

/// Whether no key can be within the bounds. That includes reversed bounds, on which `BTreeMap` panics.
pub fn is_empty_range(start: Bound<&[u8]>, end: Bound<&[u8]>) -> bool {
    match (start, end) {
        (Bound::Unbounded, _) | (_, Bound::Unbounded) => false,
        (Bound::Included(start), Bound::Included(end)) => start > end,
        (Bound::Included(start) | Bound::Excluded(start), Bound::Included(end) | Bound::Excluded(end)) => start >= end,
    }
}
