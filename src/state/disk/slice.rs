//! Slices: bounded parts of the state that two replicas can compare.
//!
//! A slice holds only what a client could read. It is therefore equal on all healthy replicas, however far each has
//! come with checkpoints and compaction. Reading a slice pins the state only for the duration of the call, and
//! bypasses the cache of newest values.

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::{xxh3_128, xxh3_128_with_seed};

use crate::state::mvcc::history;
use crate::state::mvcc::interval::Interval;
use crate::state::mvcc::record::{Change, RecordMeta};
use crate::state::mvcc::scan::{ChangeScan, LiveScan};
use crate::state::mvcc::space::{LiveValue, RecordSpace, ValueSource};
use crate::state::mvcc::version_chain::RecordId;
use crate::state::read::reader::StateReader;
use crate::state::read::view::ViewError;
use crate::storage::{Error, Order};
use crate::types::Revision;

/// A slice is cut after this many entries or bytes.
const ENTRIES_MAX: usize = if cfg!(test) { 3 } else { 8_192 };
const BYTES_MAX: u64 = 16 * 1024 * 1024;

/// An entry includes at most this many bytes of its key. Its hash covers the whole key.
const KEY_BYTES_SHOWN: usize = 200;

/// A part of the state.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Slice {
    /// All changes after one revision, up to and including another.
    Changes { after: Revision, upto: Revision },
    /// The keys from `start` and before `end` that exist at a revision, with their metadata, and optionally their
    /// values.
    Keys { at: Revision, start: Bytes, end: Option<Bytes>, values: bool },
}

/// One change or key of a slice.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SliceEntry {
    pub(crate) key: Bytes,
    pub(crate) hash: u128,
}

/// The first entries of a slice.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct SliceContents {
    /// The part of the slice that the entries cover. Reading it on an equal replica gives the same entries.
    pub(crate) covered: Slice,
    pub(crate) entries: Vec<SliceEntry>,
    /// The bytes of keys and values that were read.
    pub(crate) bytes: u64,
}

impl SliceContents {
    /// A hash of all entries, and of where they end: a replica with surplus entries cuts the slice earlier.
    pub(crate) fn digest(&self) -> u128 {
        let end = match &self.covered {
            Slice::Changes { upto, .. } => upto.get().into(),
            Slice::Keys { end, .. } => end.as_deref().map_or(0, xxh3_128),
        };
        self.entries.iter().map(|entry| entry.hash).fold(end, u128::wrapping_add)
    }

    fn is_full(&self) -> bool {
        self.entries.len() >= ENTRIES_MAX || self.bytes >= BYTES_MAX
    }

    fn push(&mut self, key: &Bytes, hash: u128, value_bytes: usize) {
        self.entries.push(SliceEntry { key: key.slice(..key.len().min(KEY_BYTES_SHOWN)), hash });
        self.bytes += (key.len() + value_bytes) as u64;
    }
}

/// The hash of a key with its metadata and value.
pub(super) fn entry_hash(key: &[u8], meta: RecordMeta, value: &[u8]) -> u128 {
    let RecordMeta { create_revision, mod_revision, version, lease } = meta;
    let numbers = [create_revision.get(), mod_revision.get(), version, lease.get()].map(u64::to_le_bytes);
    let of_meta = xxh3_128(numbers.as_flattened());
    let of_key = xxh3_128_with_seed(key, of_meta as u64);
    of_key ^ xxh3_128_with_seed(value, of_key as u64)
}

/// Reads a value from the overlay or the engine, bypassing the cache.
pub(super) fn stored_value(space: &RecordSpace, key: &[u8], live: &LiveValue) -> Result<Bytes, Error> {
    let record_id = match &live.value {
        ValueSource::Here(value) => return Ok(value.clone()),
        ValueSource::Engine { sub, .. } => RecordId { revision: live.meta.mod_revision, sub: *sub },
    };
    match history::record(&*space.engine, key, record_id)?.change {
        Change::Put { value, .. } => Ok(value),
        Change::Delete => Err(Error::Damaged(format!("the pointer of {} leads to a delete", key.escape_ascii()))),
    }
}

impl StateReader {
    /// Reads a slice, or its first part if it is large. Blocks on the disk.
    ///
    /// # Errors
    /// [`ViewError`] if a revision of the slice is compacted or not applied yet; or the local disk failed.
    pub(crate) fn read_slice(&self, slice: &Slice) -> Result<Result<SliceContents, ViewError>, Error> {
        let (oldest, newest) = match *slice {
            Slice::Changes { after, upto } => (after, upto),
            Slice::Keys { at, .. } => (at, at),
        };
        // The views keep compaction from removing what is read.
        let _views = match (self.view_at(oldest), self.view_at(newest)) {
            (Err(error), _) | (_, Err(error)) => return Ok(Err(error)),
            views => views,
        };
        let space = &self.store.users;
        let mut contents = SliceContents { covered: slice.clone(), entries: Vec::new(), bytes: 0 };
        match slice.clone() {
            Slice::Changes { after, upto } => {
                let mut last = after;
                for record in ChangeScan::new(space, after.next(), upto) {
                    let record = record?;
                    if contents.is_full() && record.revision > last {
                        contents.covered = Slice::Changes { after, upto: last };
                        break;
                    }
                    last = record.revision;
                    let key = record.key.as_bytes();
                    contents.push(key, record.hash(), record.payload_len() - key.len());
                }
            }
            Slice::Keys { at, start, end, values } => {
                let interval = Interval { start: start.clone(), end };
                let mut scan = LiveScan::over(space, interval, at, Order::Ascending, ENTRIES_MAX);
                while let Some((key, live)) = scan.next()? {
                    if contents.is_full() {
                        // End before the first unread key, so that another replica's extra keys up to there are
                        // detected.
                        contents.covered = Slice::Keys { at, start, end: Some(key), values };
                        break;
                    }
                    let value = if values { stored_value(space, &key, &live)? } else { Bytes::new() };
                    contents.push(&key, entry_hash(&key, live.meta, &value), value.len());
                }
            }
        }
        Ok(Ok(contents))
    }
}
