//! The keys and revisions of internal records, and sets of changes to them. `internal` reads and writes the records.

use std::collections::BTreeMap;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::state::mvcc::record::{RemovedRecords, VersionedRecord};
use crate::types::limits::JSON_INTEGER_MAX;
use crate::types::{InternalRevision, LeaseId, Revision};

/// Internal revisions are stored as offsets from the highest possible revision. A record and its hash thus show whether
/// it is internal, and internal records sort after user records.
const REVISION_OFFSET: u64 = JSON_INTEGER_MAX;

/// The kinds of internal records: the first byte of their keys on disk.
pub(in crate::state) const TARGET: u8 = 1;
pub(in crate::state) const LEASE: u8 = 2;
const ATTACHED: u8 = 3;
const RESPONSE: u8 = 4;
pub(super) const RESPONSE_NUMBER: u8 = 5;
const RESPONSE_INDEX: u8 = 6;
pub(in crate::state) const AUTH_ENABLED: u8 = 7;
pub(in crate::state) const ROLE: u8 = 8;
pub(in crate::state) const USER: u8 = 9;
pub(in crate::state) const TOKEN: u8 = 10;
pub(super) const MIRROR: u8 = 11;
const RESPONSE_SHARE: u8 = 12;
pub(super) const BACKUP_DIRECTORY: u8 = 13;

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
    pub(in crate::state) fn encode(self) -> Bytes {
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

/// The key of an internal record. Record kinds that are private to this crate implement this trait instead of adding a
/// variant to the public [`InternalKey`].
pub(in crate::state) trait RecordKey {
    fn into_bytes(self) -> Bytes;
}

impl RecordKey for InternalKey<'_> {
    fn into_bytes(self) -> Bytes {
        self.encode()
    }
}

/// The number and size of one user's stored responses. From format level 9 on.
pub(super) struct ResponseShareKey<'a>(pub(super) &'a str);

impl RecordKey for ResponseShareKey<'_> {
    fn into_bytes(self) -> Bytes {
        [&[RESPONSE_SHARE], self.0.as_bytes()].concat().into()
    }
}

/// New values of internal records. `None` deletes a record.
#[derive(Debug, Default)]
pub(in crate::state) struct InternalChanges(pub(in crate::state) BTreeMap<Bytes, Option<Bytes>>);

impl InternalChanges {
    pub(in crate::state) fn set(&mut self, key: impl RecordKey, value: Option<Bytes>) {
        self.0.insert(key.into_bytes(), value);
    }

    /// Sets a record to the postcard encoding of a value.
    pub(in crate::state) fn put(&mut self, key: impl RecordKey, value: &impl Serialize) {
        let value = postcard::to_vec(value).expect("plain data is always serialized");
        self.set(key, Some(value.into()));
    }
}

/// The revision and compaction progress of a state's internal records.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct InternalMark {
    /// The internal revision of the last change.
    pub turn: InternalRevision,
    /// The internal records that compaction has removed.
    pub(in crate::state) removed: RemovedRecords,
}

impl InternalMark {
    /// The revision under which a record space stores this internal revision.
    pub(in crate::state) fn revision(&self) -> Revision {
        revision_of(self.turn)
    }
}

pub(in crate::state) fn revision_of(internal_revision: InternalRevision) -> Revision {
    if internal_revision == InternalRevision::ZERO {
        Revision::ZERO
    } else {
        Revision::new(REVISION_OFFSET.saturating_add(internal_revision.get()))
    }
}

impl VersionedRecord {
    /// Whether this is an internal record. If so, its revision encodes an internal revision, and no client can address
    /// its key.
    pub(crate) fn is_internal(&self) -> bool {
        self.revision.get() > REVISION_OFFSET
    }
}
