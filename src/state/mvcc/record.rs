//! The immutable record of one version of one key.
//!
//! A record's hash depends on all its fields and nothing else. The state hash is the wrapping sum of the records'
//! hashes, so it is independent of order and can be updated incrementally.

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::{Xxh3, xxh3_128};

use super::version_chain::RecordId;
use crate::types::{Key, LeaseId, Revision};

/// A record up to this size is copied to a buffer and hashed at once. That is faster than field by field, and gives the
/// same hash.
const HASHED_AT_ONCE_BYTES: usize = 1_536;

/// The most bytes that are hashed in addition to key and value.
const HASHED_OVERHEAD_BYTES: usize = 45;

/// A key with its value and metadata.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Record {
    /// The key.
    pub key: Key,
    /// Its value.
    pub value: Bytes,
    /// Its revisions, version and lease.
    pub meta: RecordMeta,
}

/// The metadata of a value, in etcd's terms.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecordMeta {
    /// The revision that created the key (the last time, if it was deleted in between).
    pub create_revision: Revision,
    /// The revision that wrote this value.
    pub mod_revision: Revision,
    /// How many revisions have written the key since it was created; 1 for the first.
    pub version: u64,
    /// The lease it is attached to; zero for none.
    pub lease: LeaseId,
}

/// The change of a key at one revision.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct VersionedRecord {
    /// The key.
    pub key: Key,
    /// The revision that changed it.
    pub revision: Revision,
    /// The index of this change within its revision, from 0.
    pub sub: u32,
    /// The change.
    pub change: Change,
}

/// A put or a delete.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Change {
    /// The key has a value from this revision on.
    Put {
        /// The revision that created the key.
        create_revision: Revision,
        /// How many revisions have written it since then; 1 for the first.
        version: u64,
        /// Its lease; zero for none.
        lease: LeaseId,
        /// Its value.
        value: Bytes,
    },
    /// The key is absent from this revision on.
    Delete,
}

impl VersionedRecord {
    /// The metadata of the value; `None` for a delete.
    pub fn meta(&self) -> Option<RecordMeta> {
        match self.change {
            Change::Put { create_revision, version, lease, .. } => {
                Some(RecordMeta { create_revision, mod_revision: self.revision, version, lease })
            }
            Change::Delete => None,
        }
    }

    /// This record's share of the state hash: XXH3-128 over every field, lengths included.
    pub fn hash(&self) -> u128 {
        if self.payload_len() + HASHED_OVERHEAD_BYTES > HASHED_AT_ONCE_BYTES {
            let mut hasher = Xxh3::new();
            self.each_field(|field| hasher.update(field));
            return hasher.digest128();
        }
        let mut all = [0; HASHED_AT_ONCE_BYTES];
        let mut len = 0;
        self.each_field(|field| {
            all[len..][..field.len()].copy_from_slice(field);
            len += field.len();
        });
        xxh3_128(&all[..len])
    }

    fn each_field(&self, mut visit: impl FnMut(&[u8])) {
        let key = self.key.as_bytes();
        visit(&(key.len() as u64).to_le_bytes());
        visit(key);
        visit(&self.revision.get().to_le_bytes());
        visit(&self.sub.to_le_bytes());
        match &self.change {
            Change::Delete => visit(&[0]),
            Change::Put { create_revision, version, lease, value } => {
                visit(&[1]);
                for number in [create_revision.get(), *version, lease.get()] {
                    visit(&number.to_le_bytes());
                }
                visit(value);
            }
        }
    }

    /// Bytes of key and value.
    pub(crate) fn payload_len(&self) -> usize {
        self.key.as_bytes().len() + self.value_len()
    }

    fn value_len(&self) -> usize {
        match &self.change {
            Change::Put { value, .. } => value.len(),
            Change::Delete => 0,
        }
    }
}

/// Summarizes the records that compaction has removed from one replica.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RemovedRecords {
    /// The first record that was not examined yet.
    pub(in crate::state) next: RecordId,
    /// The wrapping sum of the hashes of the removed records.
    pub(in crate::state) hash: u128,
}

#[cfg(test)]
mod tests {
    use super::*;

    fn put(value: &'static [u8]) -> VersionedRecord {
        VersionedRecord {
            key: Key::new("k").unwrap(),
            revision: Revision::new(9),
            sub: 2,
            change: Change::Put {
                create_revision: Revision::new(3),
                version: 4,
                lease: LeaseId::new(5),
                value: Bytes::from_static(value),
            },
        }
    }

    #[test]
    fn a_record_of_any_length_has_the_hash_of_its_concatenated_fields() {
        static VALUE: [u8; 2 * HASHED_AT_ONCE_BYTES] = [7; _];
        let number = u64::to_le_bytes;
        for value in (0..VALUE.len()).map(|len| &VALUE[..len]) {
            let mut hasher = Xxh3::new();
            for field in [&number(1)[..], b"k", &number(9), &[2, 0, 0, 0, 1], &number(3), &number(4), &number(5), value]
            {
                hasher.update(field);
            }
            assert_eq!(put(value).hash(), hasher.digest128(), "{}", value.len());
        }
    }

    #[test]
    fn every_field_counts_in_the_hash() {
        let base = put(b"v");
        let mut others = vec![put(b"w"), VersionedRecord { sub: 3, ..base.clone() }];
        others.push(VersionedRecord { revision: Revision::new(10), ..base.clone() });
        others.push(VersionedRecord { key: Key::new("l").unwrap(), ..base.clone() });
        others.push(VersionedRecord { change: Change::Delete, ..base.clone() });
        for other in others {
            assert_ne!(base.hash(), other.hash(), "{other:?}");
        }
    }
}
