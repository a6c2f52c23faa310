//! The [`Values`] trait: storage for large values, separate from an engine's rows.
//!
//! An engine writes whole pages of rows, so a large value would be rewritten with its neighbours and read in pieces.
//! Here each value is appended once and read at once. Only whole files are removed. `state` decides which values are
//! large and which are still live.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::engine::Error;

/// The length of the header before each value, in bytes.
pub(super) const HEAD_BYTES: u64 = 24;

/// The length of a value file's header, in bytes.
pub const PREAMBLE_BYTES: u64 = 8;

/// The shortest value that may be linked in the log instead of copied. Part of the stored format.
pub const LINKED_BYTES_MIN: usize = 2048;

/// A tag of the caller's choice that identifies a value's owner. It is stored with the value, and compared when the
/// value is read.
pub type ValueOwner = [u8; 12];

/// The associated data with which a value is encrypted at rest.
pub(super) fn value_context(owner: &ValueOwner) -> Vec<u8> {
    [b"v", &owner[..]].concat()
}

/// The location of a value in a value file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Location {
    /// The number of the file. Numbers rise with time.
    pub file: u64,
    /// The offset of the value's header in the file.
    pub offset: u64,
    /// The length of the value plus [`Values::overhead_bytes`].
    pub len: u32,
}

impl Location {
    /// The bytes that the value and its header take in the file.
    pub fn stored_bytes(&self) -> u64 {
        HEAD_BYTES + u64::from(self.len)
    }

    /// Where the next value in the file begins.
    pub fn end(&self) -> u64 {
        self.offset.saturating_add(self.stored_bytes())
    }
}

/// A file of the Raft log. Only the repair of a value rewrites its fsynced part.
#[derive(Debug)]
pub struct LogChunk {
    /// Its path, until it is purged.
    pub path: PathBuf,
    /// The offset of this chunk in the whole log, with all chunks counted as one byte stream.
    pub start: u64,
    /// The offset in the whole log up to which it is fsynced.
    pub synced: Arc<AtomicU64>,
}

impl LogChunk {
    pub(super) fn synced_bytes(&self) -> u64 {
        self.synced.load(Ordering::Acquire).saturating_sub(self.start)
    }
}

/// The location of some bytes in the Raft log.
#[derive(Debug, Clone)]
pub struct LogOrigin {
    /// The file.
    pub chunk: Arc<LogChunk>,
    /// The offset of the bytes in that file.
    pub offset: u64,
}

/// A value that is stored in a chunk of the log.
#[derive(Debug, Clone, Copy)]
pub struct LoggedValue<'a> {
    /// Its owner.
    pub owner: ValueOwner,
    /// Its bytes.
    pub value: &'a [u8],
    /// Its offset in the chunk.
    pub offset: u64,
}

impl LoggedValue<'_> {
    pub(super) fn end(&self) -> u64 {
        self.offset + self.value.len() as u64
    }
}

/// The status of a value file that is a chunk of the log.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LinkedFile {
    /// Its length. A crash may remove the part that the log has not fsynced.
    pub bytes: u64,
    /// Whether the log still links to it, so that removing it frees nothing.
    pub is_shared: bool,
}

/// Long values in files that only grow. Shared by many threads; every method may block on the disk.
pub trait Values: Send + Sync {
    /// Writes values, in order. They can be read on return, and are durable no later than any batch that the engine
    /// commits afterwards. None is longer than 4 GiB.
    ///
    /// # Errors
    /// [`Error`], local and fatal.
    fn append(&self, values: &[(ValueOwner, Bytes)]) -> Result<Vec<Location>, Error>;

    /// A hint that this engine is being loaded and serves nothing until it is opened again. Values may then be fsynced
    /// in larger steps. [`Self::append`] keeps its guarantee.
    fn begin_bulk_load(&self) {}

    /// Like [`Self::append`], without writing the values again: the chunk becomes a value file, which grows while the
    /// log writes to it. The values must be sorted by offset. It links a prefix of them, possibly empty, and the caller
    /// appends the rest.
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

    /// Hard-links a file into the folder of a snapshot, where its values outlive [`Self::remove`]. Fsyncs nothing.
    ///
    /// # Errors
    /// The file was removed, or can't be linked there. The engine stays usable.
    fn share(&self, _file: u64, _folder: &Path) -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }

    /// The reverse of [`Self::share`], for an empty engine: durably hard-links all files of a snapshot's folder under
    /// their own numbers. They must be encrypted with this engine's keys, if any.
    ///
    /// # Errors
    /// A file can't be linked. The engine stays usable.
    fn adopt(&self, _folder: &Path) -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }

    /// The value at a location; `None` if its file was removed.
    ///
    /// # Errors
    /// [`Error`], local and fatal: [`Error::Damaged`] if the value is corrupt or belongs to another owner.
    fn read(&self, owner: &ValueOwner, at: Location) -> Result<Option<Bytes>, Error>;

    /// Durably replaces a corrupt value by its original bytes, at the same location. Does nothing if its file was
    /// removed.
    ///
    /// # Errors
    /// The value can't be written there. The engine stays usable.
    fn rewrite(&self, _owner: &ValueOwner, _at: Location, _value: &[u8]) -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }

    /// A hint that a value will be read soon. Returns whether that has started a read of the disk.
    fn read_ahead(&self, _at: Location) -> bool {
        false
    }

    /// The bytes that the length in a [`Location`] includes in addition to the value.
    fn overhead_bytes(&self) -> u32 {
        0
    }

    /// The length of every file in bytes, by file number.
    ///
    /// # Errors
    /// [`Error`], local and fatal.
    fn files(&self) -> Result<BTreeMap<u64, u64>, Error>;

    /// Up to `limit` values of a file from an offset on, in order. Stops where a crash truncated the file, and may
    /// omit the values from a corrupt header on. Nothing is appended to this file afterwards.
    ///
    /// # Errors
    /// [`Error`], local and fatal.
    fn list(&self, file: u64, from: u64, limit: usize) -> Result<Vec<(ValueOwner, Location)>, Error>;

    /// Removes a file at once and permanently. No durable record may refer to it.
    ///
    /// # Errors
    /// [`Error`], local and fatal.
    fn remove(&self, file: u64) -> Result<(), Error>;
}
