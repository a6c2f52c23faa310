//! Executes commands that change users, and loads users, roles and tokens from internal records.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;

use super::edits::RoleRangesKey;
use super::{Role, UserChange, UserTables, Users};
use crate::state::caller::Principal;
use crate::state::internal;
use crate::state::internal_keys::{self, InternalChanges, InternalKey};
use crate::state::level::Level;
use crate::state::permissions::{Grant, ScopedGrant};
use crate::state::rejection::Rejection;
use crate::state::schema::Applied;
use crate::state::space::RecordSpace;
use crate::storage::Error;
use crate::types::{InternalRevision, WallTime};

/// Applies a change, or rejects it and changes nothing.
pub(in crate::state) fn apply(
    internal: &RecordSpace,
    applied: &mut Applied,
    change: &UserChange,
    caller: &Principal,
    at: WallTime,
) -> Result<Result<(), Rejection>, Error> {
    let needed = if matches!(change, UserChange::Edit(_)) { change.required_level() } else { Level::USERS };
    if applied.level < needed {
        return Ok(Err(Rejection::LevelTooLow { level: applied.level, needed }));
    }
    let (mut changes, level) = (InternalChanges::default(), applied.level);
    if let Err(denial) = applied.users.apply(change, caller, level, at, &mut changes) {
        return Ok(Err(denial.into()));
    }
    internal::change(internal, applied, changes)?;
    Ok(Ok(()))
}

/// Loads all users, roles and tokens at an internal revision.
pub(in crate::state) fn load(space: &RecordSpace, at: InternalRevision) -> Result<Users, Error> {
    fn all<T: serde::de::DeserializeOwned>(
        space: &RecordSpace,
        kind: u8,
        at: InternalRevision,
    ) -> Result<BTreeMap<String, T>, Error> {
        let found = internal::page(space, &[kind], None, at, usize::MAX)?;
        let named = |(key, value): (Bytes, Bytes)| {
            let name = String::from_utf8(key[1..].to_vec());
            let name = name.map_err(|error| Error::Damaged(format!("the name of a user, role or token: {error}")))?;
            Ok((name, internal::decode(&value)?))
        };
        found.into_iter().map(named).collect()
    }
    let roles: BTreeMap<String, Vec<Grant>> = all(space, internal_keys::ROLE, at)?;
    let mut ranges: BTreeMap<String, Vec<ScopedGrant>> = all(space, RoleRangesKey::KIND, at)?;
    let role = |(name, grants): (String, _)| {
        let role = Role::new(grants, ranges.remove(&name).unwrap_or_default());
        (name, role)
    };
    Ok(Users(Arc::new(UserTables {
        is_on: internal::get_as(space, InternalKey::UsersAsked, at)?.unwrap_or(false),
        roles: roles.into_iter().map(role).collect(),
        users: Arc::new(all(space, internal_keys::USER, at)?),
        tokens: all(space, internal_keys::TOKEN, at)?,
    })))
}
