//! Executes commands that change users, and loads users, roles and tokens from internal records.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;

use super::copy_state::{COPY_MARK, COPY_STATUS, Copies, CopyStatus, CopyStep, EntryId, EntryKind, UserCopy};
use super::edits::{RoleRangesKey, SESSION_PREFIX, UserEdit};
use super::{Role, UserChange, UserTables, Users};
use crate::state::access::authorize::Authorizer;
use crate::state::access::permissions::{Grant, ScopedGrant};
use crate::state::command::Reply;
use crate::state::command::cost::UNBOUNDED;
use crate::state::command::rejection::{MirrorRejection, Rejection, TxnAbort};
use crate::state::command::replicated::{ApplyContext, KIND_OF_LEVEL_NINE, Replicated};
use crate::state::internal;
use crate::state::internal::internal_keys::{AUTH_ENABLED, InternalChanges, ROLE, TOKEN, USER};
use crate::state::level::Level;
use crate::state::mvcc::schema::Applied;
use crate::state::mvcc::space::RecordSpace;
use crate::storage::Error;
use crate::types::InternalRevision;

impl Replicated for UserChange {
    const KIND: u32 = KIND_OF_LEVEL_NINE;

    fn kind(&self) -> u32 {
        if let Self::Edit(_) = self { Self::KIND } else { 7 }
    }

    fn needed_level(&self) -> Level {
        match self {
            Self::Edit(UserEdit::ExtendSessions { .. }) => Level::ETCD_AUTH,
            Self::Edit(UserEdit::PatchRole { .. } | UserEdit::PatchUser { .. }) => Level::USER_PATCHES,
            Self::Edit(UserEdit::Copy(_)) => Level::USER_COPIES,
            Self::Edit(_) => Level::CHECKED_APPLY,
            _ => Level::USERS,
        }
    }

    fn apply(&self, ApplyContext { store, applied, command, .. }: ApplyContext<'_>) -> Result<Reply, TxnAbort> {
        if let Self::Edit(UserEdit::Copy(copy)) = self {
            check_mirror(applied, copy).map_err(Rejection::from)?;
        }
        let mut changes = InternalChanges::default();
        applied.users.apply(self, &command.principal, applied.level, command.proposed_at, &mut changes)?;
        internal::change(&store.internal, applied, changes)?;
        Ok(Reply::Done)
    }

    fn authorize(&self, authorizer: &Authorizer<'_>) -> Result<(), TxnAbort> {
        authorizer.user_change(self)
    }

    fn cost(&self) -> usize {
        UNBOUNDED
    }
}

/// Checks that the command's mirror exists, and that a batch was planned for the current state.
fn check_mirror(applied: &Applied, UserCopy { sync, step }: &UserCopy) -> Result<(), MirrorRejection> {
    let mirror = applied.mirrors.get(sync).ok_or_else(|| MirrorRejection::Unknown { name: sync.clone() })?;
    if mirror.is_feed() {
        return Err(MirrorRejection::Invalid(format!("{sync} is a feed; only a mirror can copy users")));
    }
    let CopyStep::Apply(batch) = step else { return Ok(()) };
    let is_current = !mirror.is_paused
        && mirror.progress.source == batch.upstream.first().copied()
        && applied.users.copying_sync() == Some(sync.as_str())
        && applied.users.copy_sequence() == batch.sequence;
    if is_current { Ok(()) } else { Err(MirrorRejection::Moved { name: sync.clone() }) }
}

/// Ends the copying of users once its mirror is gone. The copies become writable.
pub(in crate::state) fn stop_copying_without_mirror(
    internal: &RecordSpace,
    applied: &mut Applied,
) -> Result<(), Error> {
    if applied.users.copying_sync().is_none_or(|sync| applied.mirrors.get(sync).is_some()) {
        return Ok(());
    }
    let mut changes = InternalChanges::default();
    Arc::make_mut(&mut applied.users.0).copies.set_sync(None, &mut changes);
    internal::change(internal, applied, changes)
}

/// The kinds of the internal records that [`from_records`] reads.
pub(in crate::state) const RECORD_KINDS: [u8; 7] =
    [AUTH_ENABLED, ROLE, RoleRangesKey::KIND, USER, TOKEN, COPY_STATUS, COPY_MARK];

/// Returns the keys and values of the internal records of one kind.
type RecordsOfKind<'a> = &'a dyn Fn(u8) -> Result<Vec<(Bytes, Bytes)>, Error>;

/// Loads all users, roles and tokens at an internal revision.
pub(in crate::state) fn load(space: &RecordSpace, at: InternalRevision) -> Result<Users, Error> {
    from_records(&|kind| internal::page(space, &[kind], None, at, usize::MAX))
}

pub(in crate::state) fn from_records(records: RecordsOfKind<'_>) -> Result<Users, Error> {
    fn all<T: serde::de::DeserializeOwned>(found: Vec<(Bytes, Bytes)>) -> Result<BTreeMap<String, T>, Error> {
        let named = |(key, value): (Bytes, Bytes)| {
            let name = String::from_utf8(key[1..].to_vec());
            let name = name.map_err(|error| Error::Damaged(format!("the name of a user, role or token: {error}")))?;
            Ok((name, internal::decode(&value)?))
        };
        found.into_iter().map(named).collect()
    }
    let roles: BTreeMap<String, Vec<Grant>> = all(records(ROLE)?)?;
    let mut ranges: BTreeMap<String, Vec<ScopedGrant>> = all(records(RoleRangesKey::KIND)?)?;
    let role = |(name, grants): (String, _)| {
        let role = Role::new(grants, ranges.remove(&name).unwrap_or_default());
        (name, role)
    };
    let status: CopyStatus = all(records(COPY_STATUS)?)?.remove("").unwrap_or_default();
    let copies = Copies::load(status, all::<bool>(records(COPY_MARK)?)?.into_keys());
    Ok(Users(Arc::new(UserTables {
        copies: copies.ok_or_else(|| Error::Damaged("the mark of a copied user, role or token".to_owned()))?,
        is_on: all(records(AUTH_ENABLED)?)?.remove("").unwrap_or(false),
        roles: roles.into_iter().map(role).collect(),
        users: Arc::new(all(records(USER)?)?),
        tokens: all(records(TOKEN)?)?,
    })))
}

/// The internal records of users, roles and tokens, and the one that enables authentication. A recovery carries them from
/// later data into an earlier state.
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
