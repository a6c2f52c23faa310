//! Turns the versions of keys into the rows of etcd's bucket `key`.
//!
//! A transaction that deletes a key and puts it again leaves one record. etcd counts versions in an index that it
//! builds from the rows, so it needs a tombstone before that put. The tombstone ends the *previous* revision: if it
//! shared the put's revision, a compaction there would make etcd delete the put, and exit at the next read.

use std::collections::BTreeSet;

use prost::Message as _;
use xxhash_rust::xxh3::xxh3_64;

use crate::etcd_proto::mvccpb::KeyValue;
use crate::state::{Change, VersionedRecord};
use crate::types::Revision;

/// Added tombstones have sub-revisions from here on, after those of all records.
const ADDED_SUB_MIN: u64 = 1 << u32::BITS;

/// The name and the value of a row.
pub(super) type Row = (Vec<u8>, Vec<u8>);

/// Holds the rows of one revision, and a hash of each key that exists.
#[derive(Default)]
pub(super) struct HistoryRows {
    live: BTreeSet<u64>,
    revision: Revision,
    tombstones: Vec<Row>,
    rows: Vec<Row>,
    /// How many tombstones were added.
    pub(super) added_tombstones: u64,
}

pub(super) fn revision_key(revision: Revision, sub: u64, is_delete: bool) -> Vec<u8> {
    let marker: &[u8] = if is_delete { b"t" } else { b"" };
    [&revision.get().to_be_bytes()[..], b"_", &sub.to_be_bytes(), marker].concat()
}

impl HistoryRows {
    /// Takes the records in revision order. Returns the rows of the revision that this record follows, if any.
    pub(super) fn add(&mut self, VersionedRecord { key, revision, sub, change }: VersionedRecord) -> Vec<Row> {
        let complete = if revision == self.revision { Vec::new() } else { self.take() };
        self.revision = revision;
        let hash = xxh3_64(key.as_bytes());
        let sub = u64::from(sub);
        let tombstone = KeyValue { key: key.as_bytes().clone(), ..KeyValue::default() };
        let Change::Put { create_revision, version, lease, value } = change else {
            self.live.remove(&hash);
            self.rows.push((revision_key(revision, sub, true), tombstone.encode_to_vec()));
            return complete;
        };
        if !self.live.insert(hash) && create_revision == revision {
            self.added_tombstones += 1;
            let previous = Revision::new(revision.get().saturating_sub(1));
            self.tombstones.push((revision_key(previous, ADDED_SUB_MIN + sub, true), tombstone.encode_to_vec()));
        }
        let put = KeyValue {
            key: tombstone.key,
            create_revision: create_revision.get().cast_signed(),
            mod_revision: revision.get().cast_signed(),
            version: version.cast_signed(),
            value,
            lease: lease.get().cast_signed(),
        };
        self.rows.push((revision_key(revision, sub, false), put.encode_to_vec()));
        complete
    }

    /// The rows that were not returned yet.
    pub(super) fn take(&mut self) -> Vec<Row> {
        self.tombstones.drain(..).chain(self.rows.drain(..)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::{Key, LeaseId};

    #[test]
    fn only_a_key_that_one_transaction_deleted_and_put_gets_a_tombstone_in_the_revision_before() {
        let put = |created| Change::Put {
            create_revision: Revision::new(created),
            version: 1,
            lease: LeaseId::ZERO,
            value: "v".into(),
        };
        let records = [
            (2, 0, "a", put(2)),
            (2, 1, "b", put(2)),
            (3, 0, "a", put(2)),
            (3, 1, "b", Change::Delete),
            (4, 0, "b", put(4)),
            (4, 1, "a", put(4)),
            (4, 2, "c", put(4)),
        ];
        let mut history = HistoryRows::default();
        let mut rows = Vec::new();
        for (revision, sub, key, change) in records {
            let key = Key::new(key).unwrap();
            let revision = Revision::new(revision);
            rows.extend(history.add(VersionedRecord { key, revision, sub, change }));
        }
        rows.extend(history.take());
        assert_eq!(history.added_tombstones, 1);
        assert!(rows.is_sorted_by(|one, next| one.0 < next.0));
        let shown = rows.iter().map(|(name, value)| {
            let key = KeyValue::decode(&value[..]).unwrap().key;
            format!("{}{}{}", name[7], if name.ends_with(b"t") { '-' } else { '+' }, key.escape_ascii())
        });
        assert_eq!(shown.collect::<Vec<_>>(), ["2+a", "2+b", "3+a", "3-b", "3-a", "4+b", "4+a", "4+c"]);
    }
}
