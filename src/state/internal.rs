//! Internal records: replicated data that is not a client's key.
//!
//! They are versioned like clients' keys, in a separate [`RecordSpace`] with its own overlay and cache. Its section of
//! the engine precedes the clients' records. They have their own counter, the *internal revision* (`turn` in public
//! fields), because clients expect revisions to advance only when data changes. Only a record's value matters, so a
//! write does not read the previous version.
//!
//! A client cannot address an [`InternalKey`]. One applied marker covers both spaces, so a replay never sees a record
//! from its future. Old versions are removed as soon as they have no reader (`compaction`).

use std::collections::BTreeMap;

use bytes::Bytes;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::backup_targets::Targets;
use super::compaction::RemovedRecords;
use super::record::{Change, VersionedRecord};
use super::scan::{ChangeScan, LiveScan};
use super::schema::{Applied, stored_key};
use super::store::RecordSpace;
use crate::storage::{Error, Order};
use crate::types::limits::JSON_INTEGER_MAX;
use crate::types::{InternalRevision, InvalidRange, KeyRange, LeaseId, Revision};

/// The key prefix of internal records in the engine.
pub(super) const SECTION: &[u8] = &[0, 0];

/// Internal revisions are stored as offsets from the highest possible revision. A record and its hash thus show whether
/// it is internal, and internal records sort after user records.
const REVISION_OFFSET: u64 = JSON_INTEGER_MAX;

/// The kinds of internal records: the first byte of their keys on disk.
const TARGET: u8 = 1;
pub(super) const LEASE: u8 = 2;
const ATTACHED: u8 = 3;
const RESPONSE: u8 = 4;
pub(super) const RESPONSE_NUMBER: u8 = 5;
const RESPONSE_INDEX: u8 = 6;
const AUTH_ENABLED: u8 = 7;
pub(super) const ROLE: u8 = 8;
pub(super) const USER: u8 = 9;
pub(super) const TOKEN: u8 = 10;
pub(super) const MIRROR: u8 = 11;
const RESPONSE_SHARE: u8 = 12;

/// The key of an internal record.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum InternalKey<'a> {
    /// The backup target with this name.
    Target(&'a str),
    /// A lease.
    Lease(LeaseId),
    /// The attachment of a key to a lease. It holds the key's digest, because the key itself may be too long.
    Attached(LeaseId, u128),
    /// The stored response for an idempotency key.
    Answer(&'a str),
    /// The index entry of the stored response with this sequence number.
    AnswerNumber(u64),
    /// The head of the index of stored responses.
    Answers,
    /// Whether authentication is enabled.
    UsersAsked,
    /// The permissions of a role.
    Role(&'a str),
    /// A user.
    User(&'a str),
    /// A token, by its id.
    Token(&'a str),
    /// A mirror of another cluster.
    Mirror(&'a str),
}

impl InternalKey<'_> {
    pub(super) fn encode(self) -> Bytes {
        match self {
            Self::Target(name) => [&[TARGET], name.as_bytes()].concat(),
            Self::Lease(lease) => [&[LEASE], &lease.get().to_be_bytes()[..]].concat(),
            Self::Attached(lease, digest) => {
                [&[ATTACHED], &lease.get().to_be_bytes()[..], &digest.to_be_bytes()].concat()
            }
            Self::Answer(name) => [&[RESPONSE], name.as_bytes()].concat(),
            Self::AnswerNumber(number) => [&[RESPONSE_NUMBER], &number.to_be_bytes()[..]].concat(),
            Self::Answers => vec![RESPONSE_INDEX],
            Self::UsersAsked => vec![AUTH_ENABLED],
            Self::Role(name) => [&[ROLE], name.as_bytes()].concat(),
            Self::User(name) => [&[USER], name.as_bytes()].concat(),
            Self::Token(id) => [&[TOKEN], id.as_bytes()].concat(),
            Self::Mirror(name) => [&[MIRROR], name.as_bytes()].concat(),
        }
        .into()
    }
}

/// The key of an internal record. Kinds that no other crate reads have a type of their own instead of an
/// [`InternalKey`].
pub(super) trait RecordKey {
    fn into_bytes(self) -> Bytes;
}

impl RecordKey for InternalKey<'_> {
    fn into_bytes(self) -> Bytes {
        self.encode()
    }
}

/// The number and size of one user's stored responses. From level 9 on.
pub(super) struct ResponseShareKey<'a>(pub(super) &'a str);

impl RecordKey for ResponseShareKey<'_> {
    fn into_bytes(self) -> Bytes {
        [&[RESPONSE_SHARE], self.0.as_bytes()].concat().into()
    }
}

/// New values of internal records. `None` deletes a record.
#[derive(Debug, Default)]
pub(super) struct InternalChanges(BTreeMap<Bytes, Option<Bytes>>);

impl InternalChanges {
    pub(super) fn set(&mut self, key: impl RecordKey, value: Option<Bytes>) {
        self.0.insert(key.into_bytes(), value);
    }

    /// Sets a record to the postcard encoding of a value.
    pub(super) fn put(&mut self, key: impl RecordKey, value: &impl Serialize) {
        let value = postcard::to_stdvec(value).expect("plain data is always serialized");
        self.set(key, Some(value.into()));
    }
}

/// The revision and compaction progress of a state's internal records.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct InternalMark {
    /// The internal revision of the last change.
    pub turn: InternalRevision,
    /// The internal records that compaction has removed.
    pub(super) removed: RemovedRecords,
}

impl InternalMark {
    /// The revision under which a [`RecordSpace`] stores this internal revision.
    pub(super) fn revision(&self) -> Revision {
        revision_of(self.turn)
    }
}

pub(super) fn revision_of(internal_revision: InternalRevision) -> Revision {
    if internal_revision == InternalRevision::ZERO {
        Revision::ZERO
    } else {
        Revision::new(REVISION_OFFSET.saturating_add(internal_revision.get()))
    }
}

impl VersionedRecord {
    /// Whether this is an internal record. If so, its revision encodes an internal revision, and no client can address
    /// its key.
    #[must_use]
    pub fn is_internal(&self) -> bool {
        self.revision.get() > REVISION_OFFSET
    }
}

/// Applies changes to internal records, all at one internal revision.
pub(super) fn change(space: &RecordSpace, applied: &mut Applied, changes: InternalChanges) -> Result<(), Error> {
    let internal_revision = applied.internal.turn.next();
    let revision = revision_of(internal_revision);
    let mut records = Vec::with_capacity(changes.0.len());
    for (sub, (key, value)) in (0..).zip(changes.0) {
        let put = |value| Change::Put { create_revision: revision, version: 1, lease: LeaseId::ZERO, value };
        let change = value.map_or(Change::Delete, put);
        records.push(VersionedRecord { key: stored_key(key)?, revision, sub, change });
    }
    if !records.is_empty() {
        applied.internal.turn = internal_revision;
        applied.hash = applied.hash.wrapping_add(space.insert(records));
    }
    Ok(())
}

/// The value of a record at an internal revision.
pub(super) fn get(space: &RecordSpace, key: impl RecordKey, at: InternalRevision) -> Result<Option<Bytes>, Error> {
    let key = key.into_bytes();
    let live = space.find(&key, revision_of(at))?;
    live.map(|live| space.value(&key, live)).transpose()
}

/// Whether a record was written after the internal revision `after`, up to and including `to`.
pub(super) fn changed_after(
    space: &RecordSpace,
    key: InternalKey<'_>,
    after: InternalRevision,
    to: InternalRevision,
) -> Result<bool, Error> {
    let live = space.find(&key.encode(), revision_of(to))?;
    Ok(live.is_some_and(|live| live.meta.mod_revision > revision_of(after)))
}

/// Like [`get`], and decodes the record's value with postcard.
pub(super) fn get_as<T: DeserializeOwned>(
    space: &RecordSpace,
    key: impl RecordKey,
    at: InternalRevision,
) -> Result<Option<T>, Error> {
    get(space, key, at)?.map(|value| decode(&value)).transpose()
}

/// Reads what [`InternalChanges::put`] has written.
pub(super) fn decode<T: DeserializeOwned>(value: &[u8]) -> Result<T, Error> {
    postcard::from_bytes(value).map_err(|error| Error::Damaged(format!("an internal record: {error}")))
}

/// All backup targets at an internal revision.
pub(super) fn targets(space: &RecordSpace, at: InternalRevision) -> Result<Targets, Error> {
    let mut declared = Vec::new();
    for (key, declaration) in page(space, &[TARGET], None, at, usize::MAX)? {
        let name = String::from_utf8(key[1..].to_vec());
        declared.push((name.map_err(|error| Error::Damaged(format!("a declared name: {error}")))?, declaration));
    }
    Ok(declared.into_iter().collect())
}

/// Up to `limit` records with a key prefix at an internal revision, in key order, starting after the key `after`.
pub(super) fn page(
    space: &RecordSpace,
    prefix: &[u8],
    after: Option<InternalKey<'_>>,
    at: InternalRevision,
    limit: usize,
) -> Result<Vec<(Bytes, Bytes)>, Error> {
    let corrupt = |error: InvalidRange| Error::Damaged(error.to_string());
    let mut range = KeyRange::prefix(prefix.to_vec()).map_err(corrupt)?;
    if let Some(after) = after {
        let start = [&after.encode()[..], &[0]].concat();
        range = KeyRange::new(start, range.end().cloned()).map_err(corrupt)?;
    }
    let mut scan = LiveScan::new(space, &range, revision_of(at), Order::Ascending, limit);
    let mut found = Vec::new();
    while found.len() < limit
        && let Some((key, live)) = scan.next()?
    {
        let value = space.value(&key, live)?;
        found.push((key, value));
    }
    Ok(found)
}

/// The changes to records of one kind after `after`, up to and including `to`. The newest change of each record is
/// always included.
pub(super) fn changes(
    space: &RecordSpace,
    kind: u8,
    after: InternalRevision,
    to: InternalRevision,
) -> Result<Vec<VersionedRecord>, Error> {
    ChangeScan::new(space, revision_of(after.next()), revision_of(to)).only(kind).collect()
}
