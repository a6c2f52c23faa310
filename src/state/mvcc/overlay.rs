//! The overlay: applied records that are not in the engine yet.
//!
//! One [`Layer`] receives new records. At most one more is frozen while the checkpointer writes it. A layer finds
//! records by key at any revision, and by revision. Locking is in `space`.

use std::collections::BTreeMap;
use std::ops::Bound;

use bytes::Bytes;
use indexmap::IndexMap;
use indexmap::map::Entry;

use super::interval::Interval;
use super::record::{Change, VersionedRecord};
use super::rows::FILE_VALUE_BYTES_MIN;
use super::version_chain::RecordId;
use crate::state::disk::value_origins::ValueOrigins;
use crate::storage::{LogOrigin, Order};
use crate::types::Revision;

/// The memory overhead of one record, in bytes: about 280 for its version, three index entries and reference counts,
/// plus 80 while a checkpoint writes it.
const RECORD_OVERHEAD_BYTES: usize = 360;

/// Bounds of a range of plain keys.
pub(super) type Bounds = (Bound<Bytes>, Bound<Bytes>);

/// Borrows the bounds for `BTreeMap::range`.
pub(in crate::state) fn as_slices(bounds: &Bounds) -> (Bound<&[u8]>, Bound<&[u8]>) {
    (bounds.0.as_ref().map(|key| &key[..]), bounds.1.as_ref().map(|key| &key[..]))
}

/// One version of a key, without the key.
#[derive(Debug, Clone)]
pub(in crate::state) struct Version {
    pub(in crate::state) revision: Revision,
    pub(in crate::state) sub: u32,
    pub(in crate::state) change: Change,
}

impl Version {
    pub(in crate::state) fn record_id(&self) -> RecordId {
        RecordId { revision: self.revision, sub: self.sub }
    }
}

/// The versions of one key, oldest first; never empty. Most keys change once between two checkpoints, and then need no
/// allocation of their own.
#[derive(Debug)]
pub(in crate::state) enum Versions {
    One(Version),
    Many(Vec<Version>),
}

impl Versions {
    /// All versions, oldest first.
    pub(in crate::state) fn as_slice(&self) -> &[Version] {
        match self {
            Versions::One(version) => std::slice::from_ref(version),
            Versions::Many(versions) => versions,
        }
    }

    /// The newest version at or below a revision.
    pub(in crate::state) fn at(&self, revision: Revision) -> Option<&Version> {
        // Fast path: most reads are for the newest version.
        let newest = self.newest();
        if newest.revision <= revision {
            return Some(newest);
        }
        let versions = self.as_slice();
        versions[..versions.partition_point(|version| version.revision <= revision)].last()
    }

    pub(in crate::state) fn newest(&self) -> &Version {
        match self {
            Versions::One(version) => version,
            Versions::Many(versions) => versions.last().expect("made of two versions, and never shrinks"),
        }
    }

    fn push(&mut self, version: Version) {
        match self {
            Versions::Many(versions) => versions.push(version),
            Versions::One(_) => {
                if let Versions::One(first) = std::mem::replace(self, Versions::Many(Vec::with_capacity(4))) {
                    self.push(first);
                    self.push(version);
                }
            }
        }
    }
}

/// One layer of the overlay: records indexed by key and by revision.
#[derive(Debug, Default)]
pub(in crate::state) struct Layer {
    /// Every request looks up its key here, and a tree would cost a cache miss for each comparison. The positions do not
    /// depend on the random hash seed.
    keys: IndexMap<Bytes, Versions>,
    /// The position of each key in `keys`.
    sorted: BTreeMap<Bytes, usize>,
    /// The id and key of each record, in insertion order.
    changes: Vec<(RecordId, Bytes)>,
    /// The values that are long enough for a value file, in insertion order.
    long_values: Vec<LongValue>,
    bytes: usize,
    /// The size of the deletes of the last revision, and the largest such size of any revision.
    last_delete_bytes: usize,
    largest_delete_bytes: usize,
}

/// A long value with the id and hash of its record, so that it need not be hashed again.
#[derive(Debug)]
pub(in crate::state) struct LongValue {
    pub(in crate::state) record_id: RecordId,
    pub(in crate::state) hash: u128,
    pub(in crate::state) value: Bytes,
    /// Its location in the log, if known.
    pub(in crate::state) origin: Option<LogOrigin>,
}

impl Layer {
    /// Adds a record with its hash. The versions of a key must arrive oldest first. [`Self::changes_from`] and
    /// [`Self::first`] are correct only if all records arrive in `(revision, sub)` order, as they are applied.
    pub(in crate::state) fn insert(&mut self, record: VersionedRecord, hash: u128) {
        let bytes = record.payload_len() + RECORD_OVERHEAD_BYTES;
        self.bytes += bytes;
        if self.last_revision() != Some(record.revision) {
            self.last_delete_bytes = 0;
        }
        if matches!(record.change, Change::Delete) {
            self.last_delete_bytes += bytes;
            self.largest_delete_bytes = self.largest_delete_bytes.max(self.last_delete_bytes);
        }
        let VersionedRecord { key, revision, sub, change } = record;
        let key = key.into_bytes();
        let record_id = RecordId { revision, sub };
        self.changes.push((record_id, key.clone()));
        if let Change::Put { value, .. } = &change
            && value.len() >= FILE_VALUE_BYTES_MIN
        {
            self.bytes += size_of::<LongValue>();
            self.long_values.push(LongValue { record_id, hash, value: value.clone(), origin: None });
        }
        let version = Version { revision, sub, change };
        match self.keys.entry(key) {
            Entry::Vacant(entry) => {
                self.sorted.insert(entry.key().clone(), entry.index());
                entry.insert(Versions::One(version));
            }
            Entry::Occupied(mut entry) => entry.get_mut().push(version),
        }
    }

    /// Records the log locations of the long values that were added after a revision.
    pub(in crate::state) fn note_origins(&mut self, after: Revision, mut origins: ValueOrigins) {
        for long in self.long_values.iter_mut().rev().take_while(|long| long.record_id.revision > after) {
            long.origin = origins.take(&long.value);
        }
    }

    /// The newest version of a key at or below a revision.
    pub(in crate::state) fn find(&self, key: &[u8], revision: Revision) -> Option<&Version> {
        self.keys.get(key)?.at(revision)
    }

    /// The version of a key that exactly this revision wrote.
    pub(in crate::state) fn version(&self, key: &[u8], revision: Revision) -> Option<&Version> {
        self.find(key, revision).filter(|version| version.revision == revision)
    }

    /// The keys of a range with their versions, in order.
    pub(in crate::state) fn range<'a>(
        &'a self,
        interval: &Interval,
        order: Order,
    ) -> Box<dyn Iterator<Item = (&'a Bytes, &'a Versions)> + 'a> {
        if self.keys.is_empty() {
            return Box::new(std::iter::empty());
        }
        let range = self.sorted.range::<[u8], _>(interval.bounds()).map(|(key, position)| (key, &self.keys[*position]));
        match order {
            Order::Ascending => Box::new(range),
            Order::Descending => Box::new(range.rev()),
        }
    }

    /// Every key with its versions, in order.
    pub(in crate::state) fn iter(&self) -> impl Iterator<Item = (&Bytes, &Versions)> {
        self.sorted.iter().map(|(key, position)| (key, &self.keys[*position]))
    }

    /// The keys in the order of their records, starting at `from`.
    pub(in crate::state) fn changes_from(&self, from: RecordId) -> &[(RecordId, Bytes)] {
        &self.changes[self.changes.partition_point(|row| row.0 < from)..]
    }

    pub(in crate::state) fn long_values(&self) -> &[LongValue] {
        &self.long_values
    }

    /// The id of the first record; `None` if there is none.
    pub(in crate::state) fn first(&self) -> Option<RecordId> {
        self.changes.first().map(|row| row.0)
    }

    /// The revision of the last record; `None` if there are none.
    pub(in crate::state) fn last_revision(&self) -> Option<Revision> {
        self.changes.last().map(|row| row.0.revision)
    }

    /// How many records there are.
    pub(in crate::state) fn len(&self) -> usize {
        self.changes.len()
    }

    pub(super) fn largest_delete_bytes(&self) -> usize {
        self.largest_delete_bytes
    }

    /// The estimated memory use, in bytes.
    pub(in crate::state) fn bytes(&self) -> usize {
        self.bytes
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::{Key, LeaseId};

    fn put(key: &'static str, revision: u64) -> VersionedRecord {
        let change = Change::Put {
            create_revision: Revision::new(1),
            version: revision,
            lease: LeaseId::ZERO,
            value: Bytes::from(vec![b'v'; 10]),
        };
        VersionedRecord { key: Key::new(key).unwrap(), revision: Revision::new(revision), sub: 0, change }
    }

    #[test]
    fn a_layer_finds_the_newest_version_at_or_below_a_revision() {
        let mut layer = Layer::default();
        for revision in [3, 5, 9] {
            layer.insert(put("a", revision), 0);
        }
        let found = |at| layer.find(b"a", Revision::new(at)).map(|version| version.revision.get());
        assert_eq!([2, 3, 4, 5, 8, 9, 99].map(found), [None, Some(3), Some(3), Some(5), Some(5), Some(9), Some(9)]);
        assert!(layer.find(b"b", Revision::new(9)).is_none());
        assert_eq!(layer.version(b"a", Revision::new(5)).map(|version| version.revision.get()), Some(5));
        assert!(layer.version(b"a", Revision::new(6)).is_none());
    }

    #[test]
    fn changes_start_at_the_requested_record() {
        let mut layer = Layer::default();
        for (key, revision) in [("b", 3), ("a", 5), ("b", 9)] {
            layer.insert(put(key, revision), 0);
        }
        let from = |at| {
            let rows = layer.changes_from(RecordId::first_of(Revision::new(at)));
            rows.iter().map(|row| row.0.revision.get()).collect::<Vec<_>>()
        };
        assert_eq!([from(0), from(4), from(9), from(10)], [vec![3, 5, 9], vec![5, 9], vec![9], vec![]]);
        assert_eq!((layer.len(), layer.bytes()), (3, 3 * (11 + RECORD_OVERHEAD_BYTES)));
    }
}
