//! The stored form of all users, roles and tokens, which a recovery carries from later data into an earlier state.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use super::Users;
use super::apply::{RECORD_KINDS, from_records};
use super::copy_state::{EntryId, EntryKind};
use super::edits::SESSION_PREFIX;
use crate::state::internal;
use crate::state::internal::internal_keys::InternalChanges;
use crate::state::level::Level;
use crate::state::mvcc::schema::Applied;
use crate::state::mvcc::space::RecordSpace;
use crate::storage::Error;

/// The internal records of users, roles and tokens, and the one that enables authentication.
#[derive(Debug, Clone)]
pub(crate) struct UserRecords {
    /// The format level of the state that they come from.
    pub(in crate::state) level: Level,
    records: BTreeMap<Bytes, Bytes>,
    pub(in crate::state) users: Users,
}

impl UserRecords {
    pub(in crate::state) fn new(level: Level, records: BTreeMap<Bytes, Bytes>) -> Result<Self, Error> {
        let users = from_records(&|kind| {
            let of_kind = records.iter().filter(|(key, _)| key[0] == kind);
            Ok(of_kind.map(|(key, value)| (key.clone(), value.clone())).collect())
        })?;
        Ok(Self { level, records, users })
    }

    pub(in crate::state) fn read(space: &RecordSpace, applied: &Applied) -> Result<Self, Error> {
        let mut records = BTreeMap::new();
        for kind in RECORD_KINDS {
            records.extend(internal::page(space, &[kind], None, applied.internal.turn, usize::MAX)?);
        }
        Self::new(applied.level, records)
    }

    /// The writes that turn `earlier` into these records.
    pub(in crate::state) fn writes_since(&self, earlier: &Self) -> InternalChanges {
        let keys = self.records.keys().chain(earlier.records.keys());
        let differing = keys.filter(|key| self.records.get(*key) != earlier.records.get(*key));
        InternalChanges(differing.map(|key| (key.clone(), self.records.get(key).cloned())).collect())
    }

    /// One phrase for each difference from `earlier`. The sessions of etcd's clients share one.
    pub(crate) fn changes_since(&self, earlier: &Self) -> Vec<String> {
        let mut changes = Vec::new();
        match (earlier.users.auth_enabled(), self.users.auth_enabled()) {
            (false, true) => changes.push("authentication was enabled".to_owned()),
            (true, false) => changes.push("authentication was disabled".to_owned()),
            _ => {}
        }
        let mut sessions = 0;
        for id in self.entries().chain(earlier.entries()).collect::<BTreeSet<_>>() {
            let verb = match (earlier.users.0.entry(&id), self.users.0.entry(&id)) {
                (before, after) if before == after => continue,
                (None, _) => "added",
                (_, None) => "removed",
                _ => "changed",
            };
            let token = self.users.token(&id.name).or(earlier.users.token(&id.name));
            match token.filter(|_| id.kind == EntryKind::Token) {
                Some(_) if id.name.starts_with(SESSION_PREFIX) => sessions += 1,
                Some(token) => changes.push(format!("{id} of {} was {verb}", token.user)),
                None => changes.push(format!("{id} was {verb}")),
            }
        }
        changes.extend((sessions > 0).then(|| format!("{sessions} session tokens were changed")));
        changes
    }

    fn entries(&self) -> impl Iterator<Item = EntryId> {
        let roles = self.users.roles().map(|(name, _)| EntryKind::Role.id(name));
        let users = self.users.users().map(|(name, _)| EntryKind::User.id(name));
        roles.chain(users).chain(self.users.tokens().map(|(id, _)| EntryKind::Token.id(id)))
    }

    /// Whether both have the same token or salted password hash, which unrelated clusters never do.
    pub(crate) fn shares_secret_with(&self, other: &Self) -> bool {
        let has_token = |id, digest| other.users.token(id).is_some_and(|token| token.digest == digest);
        let has_password = |name, hash: &str| {
            !hash.is_empty() && other.users.user(name).is_some_and(|user| user.password.as_deref() == Some(hash))
        };
        self.users.tokens().any(|(id, token)| has_token(id, token.digest))
            || self.users.users().any(|(name, user)| user.password.iter().any(|hash| has_password(name, hash)))
    }
}
