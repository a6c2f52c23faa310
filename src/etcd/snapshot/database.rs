//! Encodes a snapshot's records as the buckets of etcd's database, in the schema of etcd 3.6, which 3.5 serves too.
//!
//! Memory holds one part of the keys, a hash of each key, and all leases, users and roles. The same snapshot always
//! gives the same pages.
//!
//! A transaction that deletes a key and puts it again leaves one record. etcd counts versions in an index that it
//! builds from the rows of the bucket `key`, so it needs a tombstone before that put. The tombstone ends the *previous*
//! revision: if it shared the put's revision, a compaction there would make etcd delete the put, and exit at the next
//! read.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::Path;

use prost::Message as _;
use xxhash_rust::xxh3::xxh3_64;

use super::{NativeSnapshot, PART_BYTES};
use crate::codec::bbolt::{PAGE_BYTES, PageWriter};
use crate::etcd::auth::{etcd_permissions, etcd_roles};
use crate::etcd::kv::key_value;
use crate::etcd_proto::StoredLease;
use crate::etcd_proto::authpb::{Role, User, UserAddOptions};
use crate::etcd_proto::mvccpb::KeyValue;
use crate::service::is_supported_bcrypt;
use crate::state::snapshot::{ContentDigest, EmbeddedSnapshot, InternalTables, SnapshotReader};
use crate::state::{ADMIN_ROLE, Change, Record, RecordMeta, Users, VersionedRecord, swap_root_role};
use crate::types::{Revision, UserName};

/// The version of the database's schema.
pub(in crate::etcd) const STORAGE_VERSION: &str = "3.6.0";

/// Free pages for the commits of `etcdutl snapshot restore`, which would otherwise overwrite the embedded snapshot.
const FREE_BYTES: u64 = 64 * PAGE_BYTES as u64;

/// The most records in one step. Internal records add no pages.
const STEP_RECORDS: usize = 16_384;

/// etcd's other buckets. `etcdutl` adds the members.
const EMPTY_BUCKETS: [&str; 4] = ["alarm", "cluster", "members", "members_removed"];

type Rows = BTreeMap<Vec<u8>, Vec<u8>>;

/// What is known once the whole database is encoded.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct DatabaseLayout {
    pub(super) root: u64,
    /// Its offset is the size of the database.
    pub(super) embedded: EmbeddedSnapshot,
    pub(super) record_bytes_max: usize,
    pub(super) has_leases: bool,
    pub(super) added_tombstones: u64,
}

/// Encodes the pages after the meta pages.
pub(super) struct DatabaseEncoder {
    reader: SnapshotReader,
    /// The length and SHA-256 of the embedded snapshot.
    native: (u64, [u8; 32]),
    pages: PageWriter,
    content: ContentDigest,
    history: HistoryRows,
    tables: InternalTables,
    last_revision: Revision,
    record_bytes_max: usize,
    /// `None` until the last page was returned.
    pub(super) layout: Option<DatabaseLayout>,
}

impl DatabaseEncoder {
    pub(super) fn open(path: &Path, native: &NativeSnapshot) -> io::Result<Self> {
        Ok(Self {
            reader: SnapshotReader::open(path).map_err(io::Error::other)?.without_sha256(),
            native: (native.bytes, native.sha256),
            pages: PageWriter::default(),
            content: ContentDigest::new(),
            history: HistoryRows::default(),
            tables: InternalTables::default(),
            // An empty etcd is at this revision.
            last_revision: Revision::new(1),
            record_bytes_max: 0,
            layout: None,
        })
    }

    /// Encodes some records, and returns the pages that they complete, which may be none.
    pub(super) fn next_pages(&mut self) -> io::Result<Vec<u8>> {
        for _ in 0..STEP_RECORDS {
            if self.layout.is_some() || self.pages.out.len() >= PART_BYTES {
                break;
            }
            match self.reader.next().transpose().map_err(io::Error::other)? {
                Some(record) if record.is_internal() => self.tables.add(&record).map_err(io::Error::other)?,
                Some(record) => {
                    self.last_revision = record.revision;
                    let rows = self.history.add(record);
                    self.add_rows(rows);
                }
                None => self.layout = Some(self.finish()?),
            }
        }
        Ok(std::mem::take(&mut self.pages.out))
    }

    fn add_rows(&mut self, rows: Vec<Row>) {
        for (name, value) in rows {
            self.record_bytes_max = self.record_bytes_max.max(value.len());
            self.content.add("key", &name, &value);
            self.pages.put(name, value);
        }
    }

    fn finish(&mut self) -> io::Result<DatabaseLayout> {
        let rows = self.history.take();
        self.add_rows(rows);
        let revision = self.reader.meta().revision;
        let compacted = self.reader.meta().compacted;
        // etcd and its tools take the revision from the last record. No client can see a delete of the empty key.
        if revision > self.last_revision {
            self.pages.put(revision_key(revision, 0, true), Vec::new());
        }
        let before_last_leaf = self.pages.file_bytes();
        let mut roots = BTreeMap::from([("key", self.pages.end_tree())]);
        // `--bump-revision` rewrites the last leaf and its parents.
        let free_bytes = FREE_BYTES + 2 * (self.pages.file_bytes() - before_last_leaf);

        let users = self.tables.users().map_err(io::Error::other)?;
        let tables = [lease_rows(&self.tables), auth_rows(&users), user_rows(&users), role_rows(&users)];
        for (bucket, rows) in ContentDigest::BUCKETS.into_iter().skip(1).zip(tables) {
            rows.iter().for_each(|(key, value)| self.content.add(bucket, key, value));
            roots.insert(bucket, self.write_tree(rows));
        }
        // The snapshot may still have compacted versions. etcd removes them if its compaction looks unfinished.
        if compacted > Revision::ZERO {
            self.pages.put("scheduledCompactRev".into(), revision_key(compacted, 0, false));
        }
        // The only addition of etcd 3.6. etcd 3.5 does not read it.
        self.pages.put("storageVersion".into(), STORAGE_VERSION.into());
        roots.insert("meta", self.pages.end_tree());
        roots.extend(EMPTY_BUCKETS.map(|bucket| (bucket, self.pages.end_tree())));

        let (bytes, sha256) = self.native;
        let offset = self.pages.file_bytes() + free_bytes;
        let embedded = EmbeddedSnapshot { offset, bytes, sha256, content: self.content.clone().finish() };
        self.pages.put(EmbeddedSnapshot::KEY.into(), postcard::to_vec(&embedded).map_err(io::Error::other)?);
        roots.insert(EmbeddedSnapshot::BUCKET, self.pages.end_tree());
        roots.into_iter().for_each(|(bucket, root)| self.pages.put_bucket(bucket, root));
        let root = self.pages.end_tree();
        self.pages.extend_to(offset);
        let has_leases = !self.tables.lease_ttls_ms.is_empty();
        let record_bytes_max = self.record_bytes_max;
        let added_tombstones = self.history.added_tombstones;
        Ok(DatabaseLayout { root, embedded, record_bytes_max, has_leases, added_tombstones })
    }

    fn write_tree(&mut self, rows: Rows) -> u64 {
        rows.into_iter().for_each(|(key, value)| self.pages.put(key, value));
        self.pages.end_tree()
    }
}

fn lease_rows(tables: &InternalTables) -> Rows {
    let rows = tables.lease_ttls_ms.iter().map(|(id, ttl_ms)| {
        let lease = StoredLease { id: id.get().cast_signed(), ttl: ttl_ms.div_ceil(1_000).max(1).cast_signed() };
        (id.get().to_be_bytes().to_vec(), lease.encode_to_vec())
    });
    rows.collect()
}

fn auth_rows(users: &Users) -> Rows {
    Rows::from([
        ("authEnabled".into(), vec![u8::from(users.auth_enabled())]),
        ("authRevision".into(), 1_u64.to_be_bytes().to_vec()),
    ])
}

fn user_rows(users: &Users) -> Rows {
    let rows = users.users().filter(|(name, _)| !UserName::is_claim_mapping(name)).map(|(name, user)| {
        let stored = User {
            name: name.to_owned().into(),
            // No password matches an empty hash.
            password: user.password.clone().filter(|hash| is_supported_bcrypt(hash)).unwrap_or_default().into(),
            roles: etcd_roles(&user.roles),
            options: Some(UserAddOptions { no_password: user.password.is_none() }),
        };
        (name.into(), stored.encode_to_vec())
    });
    rows.collect()
}

fn role_rows(users: &Users) -> Rows {
    let rows = users.roles().map(|(name, _)| name).chain(users.lists_admin_role().then_some(ADMIN_ROLE)).map(|name| {
        let key_permission = etcd_permissions(&users.role_grants(name).unwrap_or_default());
        let name = swap_root_role(name);
        (name.into(), Role { name: name.to_owned().into(), key_permission }.encode_to_vec())
    });
    rows.collect()
}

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
        let meta = RecordMeta { create_revision, mod_revision: revision, version, lease };
        let put = key_value(Record { key, value, meta });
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
