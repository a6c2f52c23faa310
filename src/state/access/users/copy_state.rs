//! The replicated state and the commands with which a mirror copies users. From format level 12 on.
//!
//! An *entry* is a role, a user or a token. Each copied entry has a mark, and the others are the cluster's own. A mark
//! outlives its entry and its mirror: after a switchover, it shows the old source which of its entries were removed.

use std::collections::BTreeSet;
use std::fmt;
use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::{Token, User};
use crate::state::access::permissions::ScopedGrant;
use crate::state::internal::internal_keys::{InternalChanges, RecordKey};
use crate::types::ClusterId;

/// The kinds of internal records of this module: the first byte of their keys on disk.
pub(super) const COPY_STATUS: u8 = 0x1D;
pub(super) const COPY_MARK: u8 = 0x1E;

/// The most changes in one command.
pub(super) const BATCH_CHANGES_MAX: usize = if cfg!(test) { 4 } else { 500 };

/// The longest recorded chain of clusters that copy users from each other.
pub(super) const UPSTREAM_MAX: usize = 16;

/// In this order, an entry refers only to earlier kinds.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) enum EntryKind {
    Role,
    User,
    Token,
}

impl EntryKind {
    pub(crate) const ALL: [Self; 3] = [Self::Role, Self::User, Self::Token];

    /// The name in messages and in the keys of marks.
    pub(crate) const fn name(self) -> &'static str {
        match self {
            Self::Role => "role",
            Self::User => "user",
            Self::Token => "token",
        }
    }

    pub(super) fn id(self, name: &str) -> EntryId {
        EntryId { kind: self, name: name.to_owned() }
    }
}

/// Names a role, a user or a token.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct EntryId {
    pub(crate) kind: EntryKind,
    pub(crate) name: String,
}

impl fmt::Display for EntryId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "the {} {}", self.kind.name(), self.name)
    }
}

/// The content of an entry.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum EntryValue {
    Role(Vec<ScopedGrant>),
    User(User),
    Token(Token),
}

/// Writes or removes one copy.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct CopyChange {
    pub(crate) id: EntryId,
    /// `None` removes the entry and its mark.
    pub(crate) value: Option<EntryValue>,
    /// Whether the change may replace an entry without a mark.
    pub(crate) adopts: bool,
}

/// One part of a pass, which makes the copies equal to one export of the source.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct CopyBatch {
    /// [`CopyStatus::sequence`] before the export was read. So a late command never brings back a revoked entry.
    pub(crate) sequence: u64,
    /// The source, and then the clusters from which it copies users.
    pub(crate) upstream: Vec<ClusterId>,
    pub(crate) changes: Vec<CopyChange>,
    pub(crate) ends_pass: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum CopyStep {
    Start,
    Stop,
    Apply(CopyBatch),
}

/// A command of a mirror that copies users. Only a node can build one.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct UserCopy {
    /// The name of the mirror.
    pub(crate) sync: String,
    pub(crate) step: CopyStep,
}

/// The encoded size of a command, or of a part of one.
pub(super) fn encoded_len(value: &impl Serialize) -> usize {
    postcard::serialized_size(value).unwrap_or_default()
}

/// The mirror and the cluster that the marked entries came from.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct CopyOrigin {
    pub(super) sync: String,
    pub(super) cluster: ClusterId,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct CopyStatus {
    /// The mirror that copies users now.
    pub(super) sync: Option<String>,
    /// Counts the commands that changed this status.
    pub(super) sequence: u64,
    /// Whether that mirror has ended its first pass.
    pub(super) has_copied: bool,
    /// That mirror's last [`CopyBatch::upstream`].
    pub(super) upstream: Vec<ClusterId>,
    pub(super) origin: Option<CopyOrigin>,
}

struct StatusKey;

impl RecordKey for StatusKey {
    fn into_bytes(self) -> Bytes {
        Bytes::from_static(&[COPY_STATUS])
    }
}

struct MarkKey<'a>(EntryKind, &'a str);

impl RecordKey for MarkKey<'_> {
    fn into_bytes(self) -> Bytes {
        [&[COPY_MARK][..], self.0.name().as_bytes(), b"/", self.1.as_bytes()].concat().into()
    }
}

/// The status and the marks.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Copies {
    pub(super) status: CopyStatus,
    /// By kind. Shared between clones, so that signing in does not copy them.
    marks: Arc<[BTreeSet<String>; 3]>,
}

impl Copies {
    /// `marks` are the keys of the marks' records, without their first byte. `None` if one is invalid.
    pub(super) fn load(status: CopyStatus, marks: impl Iterator<Item = String>) -> Option<Self> {
        let mut by_kind = <[BTreeSet<String>; 3]>::default();
        for mark in marks {
            let (kind, name) = mark.split_once('/')?;
            by_kind[EntryKind::ALL.iter().position(|known| known.name() == kind)?].insert(name.to_owned());
        }
        Some(Self { status, marks: Arc::new(by_kind) })
    }

    pub(super) fn marks(&self, kind: EntryKind) -> &BTreeSet<String> {
        &self.marks[kind as usize]
    }

    pub(super) fn is_marked(&self, kind: EntryKind, name: &str) -> bool {
        self.marks(kind).contains(name)
    }

    pub(super) fn marked(&self) -> impl Iterator<Item = EntryId> {
        EntryKind::ALL.into_iter().flat_map(move |kind| self.marks(kind).iter().map(move |name| kind.id(name)))
    }

    pub(super) fn mark(&mut self, kind: EntryKind, name: &str, changes: &mut InternalChanges) {
        if !self.is_marked(kind, name) {
            Arc::make_mut(&mut self.marks)[kind as usize].insert(name.to_owned());
            changes.put(MarkKey(kind, name), &true);
        }
    }

    pub(super) fn unmark(&mut self, kind: EntryKind, name: &str, changes: &mut InternalChanges) {
        if self.is_marked(kind, name) {
            Arc::make_mut(&mut self.marks)[kind as usize].remove(name);
            changes.set(MarkKey(kind, name), None);
        }
    }

    /// Whether the marks are those of an unrelated mirror. A source that was restored has a new id, and a mirror may be
    /// declared again under a new name, so one match is enough.
    pub(super) fn has_other_origin(&self, origin: &CopyOrigin) -> bool {
        self.status.origin.as_ref().is_some_and(|old| old.sync != origin.sync && old.cluster != origin.cluster)
    }

    /// Makes all entries the cluster's own.
    pub(super) fn unmark_all(&mut self, changes: &mut InternalChanges) {
        for EntryId { kind, name } in self.marked() {
            changes.set(MarkKey(kind, &name), None);
        }
        self.marks = Arc::default();
    }

    /// Stores a new status, with the next sequence number.
    pub(super) fn advance(&mut self, status: CopyStatus, changes: &mut InternalChanges) {
        self.status = CopyStatus { sequence: self.status.sequence.wrapping_add(1), ..status };
        changes.put(StatusKey, &self.status);
    }

    /// Sets the mirror that copies users. The marks stay.
    pub(super) fn set_sync(&mut self, sync: Option<String>, changes: &mut InternalChanges) {
        let origin = self.status.origin.clone();
        self.advance(CopyStatus { sync, origin, ..CopyStatus::default() }, changes);
    }
}
