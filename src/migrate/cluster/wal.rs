//! Reads the write-ahead log (WAL) of a stopped etcd: its ids, its voters, and the writes that its database lacks.
//!
//! A WAL file is a series of frames: a length of 8 bytes, a protobuf record, and padding. The records of all files form
//! one CRC-32C chain. No entry is applied here.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, BufRead as _, BufReader, Read as _};
use std::path::Path;

use bytes::Bytes;
use prost::Message;
use prost::encoding::{DecodeContext, decode_key, skip_field};
use serde_json::{Value, json};

/// The types of records.
const METADATA: i64 = 1;
const ENTRY: i64 = 2;
const HARD_STATE: i64 = 3;
const CHECKSUM: i64 = 4;
const SNAPSHOT: i64 = 5;

/// The type of an entry that changes the membership, and the types of such changes.
const CONF_CHANGE: i32 = 1;
const ADD_VOTER: i32 = 0;
const REMOVE: i32 = 1;
const UPDATE: i32 = 2;
const ADD_LEARNER: i32 = 3;

/// The fields of etcd's `InternalRaftRequest` that come before the request: its id and its header.
const ENVELOPE_FIELDS: [u32; 2] = [1, 100];

/// The requests that change no key, lease or user: v2, range, compaction, alarm, lease checkpoint, authentication, reads
/// of users and roles, and versions and attributes of members. An unknown request counts as a write.
const NON_WRITE_FIELDS: [u32; 14] = [2, 3, 7, 10, 11, 1012, 1013, 1102, 1106, 1107, 1202, 1300, 1301, 1302];

#[derive(Message)]
struct Record {
    #[prost(int64, tag = "1")]
    kind: i64,
    #[prost(uint32, tag = "2")]
    crc: u32,
    #[prost(bytes = "bytes", tag = "3")]
    data: Bytes,
}

#[derive(Message)]
pub(super) struct EtcdIds {
    #[prost(uint64, tag = "1")]
    pub(super) member: u64,
    #[prost(uint64, tag = "2")]
    pub(super) cluster: u64,
}

#[derive(Message)]
struct Entry {
    #[prost(int32, tag = "1")]
    kind: i32,
    #[prost(uint64, tag = "3")]
    index: u64,
    #[prost(bytes = "bytes", tag = "4")]
    data: Bytes,
}

#[derive(Message)]
struct HardState {
    #[prost(uint64, tag = "1")]
    term: u64,
    #[prost(uint64, tag = "3")]
    commit: u64,
}

#[derive(Message)]
struct ConfChange {
    #[prost(int32, tag = "2")]
    kind: i32,
    #[prost(uint64, tag = "3")]
    member: u64,
    /// The member, in JSON.
    #[prost(bytes = "bytes", tag = "4")]
    context: Bytes,
}

/// The request with which a member publishes its name and client URLs: a v2 put before etcd 3.6.
#[derive(Message)]
struct Publish {
    #[prost(string, tag = "2")]
    method: String,
    #[prost(bytes = "bytes", tag = "3")]
    path: Bytes,
    #[prost(bytes = "bytes", tag = "4")]
    value: Bytes,
    #[prost(message, optional, tag = "1301")]
    v3: Option<PublishV3>,
}

#[derive(Message)]
struct PublishV3 {
    #[prost(uint64, tag = "1")]
    member: u64,
    #[prost(message, optional, tag = "2")]
    attributes: Option<Attributes>,
}

#[derive(Message)]
struct Attributes {
    #[prost(string, tag = "1")]
    name: String,
    #[prost(string, repeated, tag = "2")]
    client_urls: Vec<String>,
}

/// A member's id, and some fields of its JSON record.
type MemberUpdate = (u64, Value);

#[derive(Clone, Message)]
struct ConfState {
    #[prost(uint64, repeated, tag = "1")]
    voters: Vec<u64>,
    #[prost(uint64, repeated, tag = "2")]
    learners: Vec<u64>,
}

#[derive(Message)]
struct SnapshotMarker {
    #[prost(uint64, tag = "1")]
    index: u64,
    #[prost(uint64, tag = "2")]
    term: u64,
    /// etcd 3.4 has this only in the `.snap` file.
    #[prost(message, optional, tag = "3")]
    members: Option<ConfState>,
}

/// A `.snap` file.
#[derive(Message)]
struct SnapFile {
    #[prost(message, optional, tag = "2")]
    snapshot: Option<RaftSnapshot>,
}

#[derive(Message)]
struct RaftSnapshot {
    /// The v2 store, in JSON.
    #[prost(bytes = "bytes", tag = "1")]
    store: Bytes,
    #[prost(message, optional, tag = "2")]
    metadata: Option<SnapMetadata>,
}

#[derive(Message)]
struct SnapMetadata {
    #[prost(message, optional, tag = "1")]
    members: Option<ConfState>,
}

/// A summary of a WAL.
#[derive(Default)]
pub(super) struct Wal {
    pub(super) ids: EtcdIds,
    /// The index of the last entry that the database includes.
    applied: u64,
    term: u64,
    commit: u64,
    last_index: u64,
    /// The indexes of the writes after `applied`, in order.
    writes: Vec<u64>,
    changes: Vec<(u64, ConfChange)>,
    updates: Vec<(u64, MemberUpdate)>,
    snapshots: Vec<SnapshotMarker>,
    crc: Option<u32>,
}

fn is_write(mut request: Bytes) -> io::Result<bool> {
    while !request.is_empty() {
        let (field, wire_type) = decode_key(&mut request)?;
        if !ENVELOPE_FIELDS.contains(&field) {
            return Ok(!NON_WRITE_FIELDS.contains(&field));
        }
        skip_field(wire_type, field, &mut request, DecodeContext::default())?;
    }
    Ok(false)
}

fn published(request: Bytes) -> Option<MemberUpdate> {
    let Publish { method, path, value, v3 } = Publish::decode(request).ok()?;
    if let Some(PublishV3 { member, attributes: Some(Attributes { name, client_urls }) }) = v3 {
        return Some((member, json!({ "name": name, "clientURLs": client_urls })));
    }
    let path = std::str::from_utf8(&path).ok().filter(|_| method == "PUT")?;
    let id = path.strip_prefix("/0/members/")?.strip_suffix("/attributes")?;
    u64::from_str_radix(id, 16).ok().zip(serde_json::from_slice(&value).ok())
}

impl SnapshotMarker {
    /// Reads the `.snap` file. Only etcd 3.4 must have one.
    fn load(&self, snap_dir: &Path) -> io::Result<RaftSnapshot> {
        let path = snap_dir.join(format!("{:016x}-{:016x}.snap", self.term, self.index));
        if self.index == 0 || (self.members.is_some() && !path.exists()) {
            return Ok(RaftSnapshot::default());
        }
        let bytes = fs::read(&path).map_err(|error| in_file(&path, &error))?;
        Ok(SnapFile::decode(Bytes::from(bytes))?.snapshot.unwrap_or_default())
    }
}

fn in_file(path: &Path, error: &io::Error) -> io::Error {
    io::Error::other(format!("{}: {error}", path.display()))
}

impl Wal {
    /// Reads all files in a folder. A torn last record is an error too: etcd repairs it at its next start.
    pub(super) fn read(dir: &Path, applied: u64) -> io::Result<Self> {
        let mut files = fs::read_dir(dir)?.map(|entry| Ok(entry?.path())).collect::<io::Result<Vec<_>>>()?;
        files.retain(|path| path.extension().is_some_and(|extension| extension == "wal"));
        files.sort();
        let mut wal = Self { applied, commit: applied, ..Self::default() };
        for path in &files {
            wal.read_file(path).map_err(|error| in_file(path, &error))?;
        }
        let last = wal.last_index.max(wal.snapshot()?.index);
        if last < applied {
            return Err(io::Error::other(format!("it ends at index {last}, but the database is at {applied}")));
        }
        Ok(wal)
    }

    fn read_file(&mut self, path: &Path) -> io::Result<()> {
        let mut file = BufReader::new(File::open(path)?);
        while !file.fill_buf()?.is_empty() {
            let mut frame = [0; 8];
            file.read_exact(&mut frame)?;
            // The highest byte has the length of the padding. Zeros are preallocated space.
            let padding = std::mem::take(&mut frame[7]) & 7;
            let len = u64::from_le_bytes(frame);
            if len == 0 {
                break;
            }
            let mut bytes = Vec::new();
            if file.by_ref().take(len).read_to_end(&mut bytes)? as u64 != len {
                return Err(io::Error::other("the last record is incomplete"));
            }
            file.seek_relative(padding.into())?;
            self.add(Record::decode(Bytes::from(bytes))?)?;
        }
        Ok(())
    }

    fn add(&mut self, Record { kind, crc, data }: Record) -> io::Result<()> {
        // The first record continues the chain of files that etcd has deleted.
        if self.crc.replace(crc).is_some_and(|before| crc32c::crc32c_append(before, &data) != crc) {
            return Err(io::Error::other("a record does not match its checksum"));
        }
        match kind {
            METADATA => self.ids = EtcdIds::decode(data)?,
            ENTRY => self.add_entry(Entry::decode(data)?)?,
            HARD_STATE => {
                let HardState { term, commit } = HardState::decode(data)?;
                self.term = self.term.max(term);
                self.commit = self.commit.max(commit);
            }
            SNAPSHOT => self.snapshots.push(SnapshotMarker::decode(data)?),
            CHECKSUM => {}
            _ => return Err(io::Error::other(format!("a record has the unknown type {kind}"))),
        }
        Ok(())
    }

    fn add_entry(&mut self, Entry { kind, index, data }: Entry) -> io::Result<()> {
        // An entry replaces the earlier one with its index, and all that followed it.
        self.writes.truncate(self.writes.partition_point(|earlier| *earlier < index));
        self.changes.truncate(self.changes.partition_point(|(earlier, _)| *earlier < index));
        self.updates.truncate(self.updates.partition_point(|(earlier, _)| *earlier < index));
        self.last_index = index;
        if kind == CONF_CHANGE {
            let change = ConfChange::decode(data)?;
            if change.kind == UPDATE {
                let member: Value = serde_json::from_slice(&change.context)?;
                self.updates.push((index, (change.member, json!({ "peerURLs": member["peerURLs"] }))));
            }
            self.changes.push((index, change));
        } else if let Some(update) = published(data.clone()) {
            self.updates.push((index, update));
        } else if index > self.applied && is_write(data)? {
            self.writes.push(index);
        }
        Ok(())
    }

    /// Whether this is the log that `etcdutl snapshot restore` writes: one entry for each member, and a snapshot of
    /// them, in term 1. etcd's first election raises the term.
    pub(super) fn is_freshly_restored(&self) -> bool {
        let has_snapshot = self.snapshot().is_ok_and(|snapshot| snapshot.index == self.last_index);
        self.term == 1 && has_snapshot && self.last_index > 0 && self.last_index == self.changes.len() as u64
    }

    /// The members of a freshly restored log, in JSON. The restore of etcd 3.4 leaves them out of the database.
    pub(super) fn restored_members(&self) -> impl Iterator<Item = Bytes> {
        let changes = if self.is_freshly_restored() { &self.changes[..] } else { &[] };
        changes.iter().map(|(_, change)| change.context.clone())
    }

    /// The newest committed snapshot. A new WAL begins with an empty one.
    fn snapshot(&self) -> io::Result<&SnapshotMarker> {
        let committed = self.snapshots.iter().filter(|snapshot| snapshot.index <= self.commit);
        committed.max_by_key(|snapshot| snapshot.index).ok_or_else(|| io::Error::other("its first file is missing"))
    }

    /// The index of the last write that the database lacks, or 0. A snapshot from the leader may hold any write.
    pub(super) fn unapplied_write(&self) -> u64 {
        let received = self.snapshots.iter().map(|snapshot| snapshot.index).filter(|index| *index > self.applied);
        received.chain(self.writes.last().copied()).max().unwrap_or(0)
    }

    /// The names and URLs of members, oldest first. Before 3.5.20, etcd 3.5 keeps them current only in its v2 store.
    pub(super) fn member_updates(&self, snap_dir: &Path) -> io::Result<Vec<MemberUpdate>> {
        let snapshot = self.snapshot()?;
        let mut updates = Vec::new();
        let store = snapshot.load(snap_dir)?.store;
        let store: Value = if store.is_empty() { Value::Null } else { serde_json::from_slice(&store)? };
        let members = store.pointer("/Root/Children/0/Children/members/Children").and_then(Value::as_object);
        for (id, node) in members.into_iter().flatten() {
            for part in ["raftAttributes", "attributes"] {
                if let (Ok(id), Some(text)) = (u64::from_str_radix(id, 16), node["Children"][part]["Value"].as_str()) {
                    updates.push((id, serde_json::from_str::<Value>(text)?));
                }
            }
        }
        let later = self.updates.iter().filter(|(index, _)| snapshot.index < *index && *index <= self.commit);
        updates.extend(later.map(|(_, update)| update.clone()));
        Ok(updates)
    }

    /// Raft's members, and whether each votes. The database can't say that: before 3.5.20 it keeps a promoted member as
    /// a learner, and it can list removed ones. `is_stored` says whether the database has a member.
    pub(super) fn members(&self, snap_dir: &Path, is_stored: impl Fn(u64) -> bool) -> io::Result<BTreeMap<u64, bool>> {
        let snapshot = self.snapshot()?;
        let in_snap_file = snapshot.load(snap_dir)?.metadata.and_then(|metadata| metadata.members);
        let initial = snapshot.members.clone().or(in_snap_file);
        let ConfState { voters, learners } = initial.unwrap_or_default();
        let mut members: BTreeMap<u64, bool> = learners.into_iter().map(|id| (id, false)).collect();
        members.extend(voters.into_iter().map(|id| (id, true)));
        for (index, change) in self.changes.iter().filter(|(index, _)| snapshot.index < *index && *index <= self.commit)
        {
            // The log also has the additions that etcd rejected when it applied them.
            let is_rejected = *index <= self.applied && !is_stored(change.member);
            if change.kind == REMOVE {
                members.remove(&change.member);
            } else if [ADD_VOTER, ADD_LEARNER].contains(&change.kind) && !is_rejected {
                *members.entry(change.member).or_default() |= change.kind == ADD_VOTER;
            }
        }
        Ok(members)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A put and a compaction, each after an id.
    const PUT: &[u8] = &[1 << 3, 9, 4 << 3 | 2, 0];
    const COMPACTION: &[u8] = &[1 << 3, 9, 7 << 3 | 2, 0];

    #[test]
    fn only_writes_after_the_applied_index_that_were_not_overwritten_are_unapplied() {
        let mut wal = Wal { applied: 1, ..Wal::default() };
        for (index, data, expected) in [(1, PUT, 0), (2, COMPACTION, 0), (3, PUT, 3), (4, PUT, 4), (4, &[][..], 3)] {
            wal.add_entry(Entry { kind: 0, index, data: Bytes::from_static(data) }).unwrap();
            assert_eq!(wal.unapplied_write(), expected);
        }
        wal.snapshots.push(SnapshotMarker { index: 9, term: 1, members: None });
        assert_eq!(wal.unapplied_write(), 9);
    }

    #[test]
    fn the_voters_follow_from_the_snapshot_and_the_committed_changes_that_etcd_accepted() {
        let members = Some(ConfState { voters: vec![1, 2], learners: vec![3] });
        let changes = [(ADD_VOTER, 9), (ADD_VOTER, 3), (REMOVE, 2), (ADD_LEARNER, 4), (ADD_VOTER, 5), (REMOVE, 1)];
        let wal = Wal {
            applied: 5,
            commit: 5,
            snapshots: vec![SnapshotMarker { index: 1, term: 1, members }],
            changes: (1..)
                .zip(changes.map(|(kind, member)| ConfChange { kind, member, context: Bytes::new() }))
                .collect(),
            ..Wal::default()
        };
        let expected = BTreeMap::from([(1, true), (3, true), (4, false)]);
        assert_eq!(wal.members(Path::new(""), |id| id != 5).unwrap(), expected);
    }
}
