//! A read view of the state, pinned at one revision.
//!
//! A view's results do not change while writes continue. A read holds no lock while it waits for the disk. Consistency
//! levels are handled in `node::kv::read`.

use std::fmt;
use std::sync::Arc;

use bytes::Bytes;
use xxhash_rust::xxh3::Xxh3;

use crate::state::mvcc::record::Record;
use crate::state::mvcc::scan::LiveScan;
use crate::state::mvcc::schema::stored_key;
use crate::state::mvcc::store::{ReadEpoch, Store};
use crate::storage::{Error, Order};
use crate::types::{InternalRevision, Key, KeyRange, LeaseId, Revision};

/// A long scan checks for cancellation after this many keys.
const KEYS_PER_CANCEL_CHECK: usize = 256;

/// Why there is no view at a revision.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum ViewError {
    /// History below `oldest` is compacted.
    #[error("revision {requested} is compacted; the oldest that can be read is {oldest}")]
    Compacted {
        /// The requested revision.
        requested: Revision,
        /// The oldest revision that can be read.
        oldest: Revision,
    },
    /// The revision does not exist yet.
    #[error("revision {requested} does not exist yet; the newest here is {newest}")]
    Future {
        /// The requested revision.
        requested: Revision,
        /// The newest published revision.
        newest: Revision,
    },
}

/// The user records at one revision, and the internal records at one internal revision. Cheap to clone.
#[derive(Clone)]
pub struct StateView {
    pub(in crate::state) store: Arc<Store>,
    revision: Revision,
    pub(in crate::state) internal_revision: InternalRevision,
    _read_epoch: Arc<ReadEpoch>,
}

impl fmt::Debug for StateView {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("StateView").field("revision", &self.revision).finish_non_exhaustive()
    }
}

/// The parameters of a range read.
#[derive(Debug, Clone)]
pub struct RangeRead {
    /// The keys to read.
    pub range: KeyRange,
    /// Ascending or descending key order.
    pub order: Order,
    /// The most records; a page may end earlier at the byte limit.
    pub limit: usize,
    /// A page ends with the record that takes its keys and values over this many bytes.
    pub bytes_max: usize,
    /// Whether to omit the values. The records then have empty values.
    pub keys_only: bool,
}

impl RangeRead {
    /// All keys of a range in ascending order, without their values.
    pub(crate) fn keys(range: KeyRange) -> Self {
        Self { range, order: Order::Ascending, limit: usize::MAX, bytes_max: usize::MAX, keys_only: true }
    }
}

/// One page of a listing.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Page {
    /// The records, in the requested order.
    pub records: Vec<Record>,
    /// Whether more records follow.
    pub more: bool,
}

/// A hash of keys and values, for comparing two stores.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Digest {
    /// The number of keys hashed.
    pub keys: u64,
    /// XXH3-128 over the keys and values, each preceded by its length (8 bytes, little-endian).
    pub hash: u128,
    /// Whether any of those keys has a lease.
    pub is_leased: bool,
    /// The last key hashed, if the range has more keys.
    pub last: Option<Key>,
}

impl Digest {
    /// The digest of these keys and values.
    pub(crate) fn of<'a>(records: impl ExactSizeIterator<Item = (&'a [u8], &'a [u8])>) -> Self {
        let mut hasher = Xxh3::new();
        let keys = records.len() as u64;
        records.for_each(|(key, value)| Self::add(&mut hasher, key, value));
        Self { keys, hash: hasher.digest128(), is_leased: false, last: None }
    }

    fn add(hasher: &mut Xxh3, key: &[u8], value: &[u8]) {
        for part in [key, value] {
            hasher.update(&(part.len() as u64).to_le_bytes());
            hasher.update(part);
        }
    }

    /// The hash in the API's format.
    pub(crate) fn to_hex(&self) -> String {
        format!("{:032x}", self.hash)
    }
}

impl StateView {
    /// `read_epoch` must be taken before checking that the revision can be read.
    pub(in crate::state) fn new(
        store: Arc<Store>,
        read_epoch: Arc<ReadEpoch>,
        revision: Revision,
        internal_revision: InternalRevision,
    ) -> Self {
        Self { store, revision, internal_revision, _read_epoch: read_epoch }
    }

    /// The revision it is pinned at.
    pub fn revision(&self) -> Revision {
        self.revision
    }

    /// The internal revision it is pinned at.
    pub(crate) fn internal_revision(&self) -> InternalRevision {
        self.internal_revision
    }

    /// The record of a key, if it exists.
    ///
    /// # Errors
    /// The local disk failed.
    pub fn get(&self, key: &Key) -> Result<Option<Record>, Error> {
        let Some(live) = self.store.users.find(key.as_bytes(), self.revision)? else { return Ok(None) };
        let meta = live.meta;
        let value = self.store.users.value(key.as_bytes(), live)?;
        Ok(Some(Record { key: key.clone(), value, meta }))
    }

    /// One page of a range. Blocks on the disk.
    ///
    /// # Errors
    /// The local disk failed.
    pub fn range(&self, read: &RangeRead) -> Result<Page, Error> {
        let mut scan = LiveScan::new(&self.store.users, &read.range, self.revision, read.order, read.limit)
            .with_read_ahead(!read.keys_only);
        let mut records = Vec::new();
        let mut bytes = 0;
        while let Some((key, live)) = scan.next()? {
            if records.len() >= read.limit || bytes > read.bytes_max {
                return Ok(Page { records, more: true });
            }
            let meta = live.meta;
            let value = if read.keys_only { Bytes::new() } else { self.store.users.value(&key, live)? };
            bytes += key.len() + value.len();
            records.push(Record { key: stored_key(key)?, value, meta });
        }
        Ok(Page { records, more: false })
    }

    /// The size of the keys and values in a range; `None` if `is_cancelled` reports that the caller has cancelled.
    /// Blocks on the disk.
    ///
    /// # Errors
    /// The local disk failed.
    pub fn bytes(&self, range: &KeyRange, is_cancelled: impl Fn() -> bool) -> Result<Option<u64>, Error> {
        let mut scan = LiveScan::new(&self.store.users, range, self.revision, Order::Ascending, usize::MAX);
        let mut keys = 0_usize;
        let mut bytes = 0;
        while let Some((key, live)) = scan.next()? {
            bytes += key.len() as u64 + self.store.users.value_len(&key, &live)?;
            keys += 1;
            if keys.is_multiple_of(KEYS_PER_CANCEL_CHECK) && is_cancelled() {
                return Ok(None);
            }
        }
        Ok(Some(bytes))
    }

    /// The digest of the first keys of a range with their values, up to `keys` keys and `bytes_max` bytes. The first
    /// `skip` bytes of each key are ignored. Blocks on the disk.
    ///
    /// # Errors
    /// The local disk failed.
    pub fn digest(&self, range: &KeyRange, skip: usize, keys: usize, bytes_max: usize) -> Result<Digest, Error> {
        let mut scan =
            LiveScan::new(&self.store.users, range, self.revision, Order::Ascending, keys).with_read_ahead(true);
        let mut hasher = Xxh3::new();
        let mut bytes = 0;
        let mut last = None;
        let mut digest = Digest { keys: 0, hash: 0, is_leased: false, last: None };
        while let Some((key, live)) = scan.next()? {
            if digest.keys as usize >= keys || bytes > bytes_max {
                digest.last = last.map(stored_key).transpose()?;
                break;
            }
            digest.is_leased |= live.meta.lease != LeaseId::ZERO;
            let value = self.store.users.value(&key, live)?;
            Digest::add(&mut hasher, &key[skip.min(key.len())..], &value);
            bytes += key.len() + value.len();
            digest.keys += 1;
            last = Some(key);
        }
        digest.hash = hasher.digest128();
        Ok(digest)
    }

    /// Visits the keys that have no further `/` after a prefix, without their values. Reads at most one page of each
    /// nested prefix. Returns `false` if it gave up after about `keys_max` keys. Blocks on the disk.
    pub(crate) fn each_child(
        &self,
        prefix: &KeyRange,
        keys_max: usize,
        mut visit: impl FnMut(Record),
    ) -> Result<bool, Error> {
        const PAGE_KEYS: usize = 64;
        let depth = prefix.start().len();
        let next_slash = |key: &[u8]| key[depth..].iter().position(|byte| *byte == b'/').map(|at| depth + at);
        let mut range = prefix.clone();
        for _ in 0..keys_max.div_ceil(PAGE_KEYS) {
            let page = self.range(&RangeRead { limit: PAGE_KEYS, ..RangeRead::keys(range) })?;
            let next = page.records.last().filter(|_| page.more).map(|last| {
                let key = &last.key.as_bytes()[..];
                // `0` follows `/`, so this skips the rest of a nested prefix.
                next_slash(key).map_or_else(|| [key, b"\0"].concat(), |at| [&key[..at], b"0"].concat())
            });
            page.records.into_iter().filter(|record| next_slash(record.key.as_ref()).is_none()).for_each(&mut visit);
            match next.and_then(|next| KeyRange::new(next, prefix.end().cloned()).ok()) {
                Some(rest) => range = rest,
                None => return Ok(true),
            }
        }
        Ok(false)
    }

    /// How many keys a range holds. Only the first count of a large range reads all of its keys (`counts`). Blocks on
    /// the disk.
    ///
    /// # Errors
    /// The local disk failed.
    pub fn count(&self, range: &KeyRange) -> Result<u64, Error> {
        self.store.users.count(&range.into(), self.revision)
    }

    /// How many rows and index entries all ranges of user keys have read since the state was opened. It measures their
    /// work.
    pub fn rows_read(&self) -> u64 {
        self.store.users.rows_read()
    }

    /// Like [`Self::count`], but reads every key and leaves nothing in memory.
    pub(in crate::state) fn count_by_reading(&self, range: &KeyRange) -> Result<u64, Error> {
        let mut scan = LiveScan::new(&self.store.users, range, self.revision, Order::Ascending, usize::MAX);
        let mut count = 0;
        while scan.next()?.is_some() {
            count += 1;
        }
        Ok(count)
    }
}
