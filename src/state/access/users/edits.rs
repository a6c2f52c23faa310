//! Changes of users and roles that depend on the current state, such as "add unless it exists". From format level 9 on.
//!
//! Each is decided when it is applied, so concurrent edits of one user or role never overwrite each other.

use std::collections::BTreeSet;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::copy_state::UserCopy;
use super::{ADMIN_ROLE, Token, User, UserTables, Users, unknown, valid_user_name};
use crate::state::access::permissions::{KeyScope, KeySpan, Permission, ScopedGrant};
use crate::state::command::rejection::Denial;
use crate::state::internal::internal_keys::{InternalChanges, InternalKey, RecordKey};
use crate::state::level::Level;
use crate::types::limits::KEY_BYTES_MAX;
use crate::types::{UserName, WallTime};

/// The ids of session tokens begin with this. All sign-ins of one user through etcd's API share a session token.
pub(crate) const SESSION_PREFIX: &str = "session-";

/// The most session tokens of one user. A user normally has at most two that are valid.
pub(super) const SESSIONS_MAX: usize = 4;

/// etcd's name for [`ADMIN_ROLE`].
const ROOT_ROLE: &str = "root";

/// Translates a role name between etcd and Quorate, in either direction. `root` and `admin` swap, so that a role which
/// is an ordinary one on one side never becomes the administrator's on the other.
pub fn swap_root_role(name: &str) -> &str {
    match name {
        ROOT_ROLE => ADMIN_ROLE,
        ADMIN_ROLE => ROOT_ROLE,
        other => other,
    }
}

/// An edit of users and roles. Variants are only added at the end.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum UserEdit {
    /// Enables authentication, if it is disabled. `user` keeps the password, but the user's tokens are revoked.
    Enable {
        /// An existing user with the role [`ADMIN_ROLE`].
        user: String,
    },
    /// Creates a user that does not exist.
    AddUser {
        /// Its name.
        name: String,
        /// The hash of its password, from argon2 or bcrypt.
        password: Option<String>,
    },
    /// Changes the password of an existing user.
    SetPassword {
        /// The user.
        user: String,
        /// The hash of the password.
        password: String,
    },
    /// Grants a role to a user.
    GrantRole {
        /// The user.
        user: String,
        /// The role.
        role: String,
    },
    /// Revokes a role from a user who has it.
    RevokeRole {
        /// The user.
        user: String,
        /// The role.
        role: String,
    },
    /// Creates a role that does not exist. For [`ADMIN_ROLE`], it only records the addition, from format level 11.
    AddRole {
        /// Its name.
        name: String,
    },
    /// Creates a role, or replaces its permissions.
    SetRole {
        /// Its name.
        name: String,
        /// All its permissions.
        grants: Vec<ScopedGrant>,
    },
    /// Replaces the permissions of a role on exactly these keys. Does nothing for [`ADMIN_ROLE`].
    Grant {
        /// The role.
        role: String,
        /// The keys.
        scope: KeyScope,
        /// The permissions.
        rights: Vec<Permission>,
    },
    /// Removes the permissions that a role has on exactly these keys.
    Revoke {
        /// The role.
        role: String,
        /// The keys.
        scope: KeyScope,
    },
    /// Adds a session token, unless a concurrent sign-in has added one.
    AddSession {
        /// Its id, which begins with `session-`.
        id: String,
        /// The token.
        token: Token,
        /// The id of the user's newest session token, as the proposer saw it.
        after: Option<String>,
    },
    /// Postpones the expiry of session tokens that are in use. From format level 10 on.
    ///
    /// A revoked token no longer exists, and is skipped. An expired one is extended, because a member can't propose
    /// this edit while the cluster has no quorum.
    ExtendSessions {
        /// The id of each token, with its new expiry.
        expiries: Vec<(String, WallTime)>,
    },
    /// Revokes and then grants permissions of a role, and keeps its others. From format level 10 on.
    PatchRole {
        /// Its name.
        name: String,
        /// Whether the role is created. It must not exist then, and must exist otherwise.
        create: bool,
        /// The permissions to add.
        grant: Vec<ScopedGrant>,
        /// The permissions to remove. The role must have each of them.
        revoke: Vec<ScopedGrant>,
    },
    /// Revokes and then grants roles of a user, and keeps the others. From format level 10 on.
    PatchUser {
        /// Its name.
        name: String,
        /// Whether the user is created. It must not exist then, and must exist otherwise.
        create: bool,
        /// The roles to add.
        grant: Vec<String>,
        /// The roles to remove. The user must have each of them.
        revoke: Vec<String>,
        /// The hash of the new password; `None` keeps the current one.
        password: Option<String>,
    },
    /// Starts, stops or advances the copying of users by a mirror. From format level 12 on.
    Copy(UserCopy),
}

impl Denial {
    /// A user or a role can't be added, because it exists.
    pub(crate) fn exists(kind: &str, name: &str) -> Self {
        Self::Conflict(format!("the {kind} {name} already exists"))
    }

    /// A user lacks the role that an edit requires.
    pub(crate) fn lacks_role(user: &str, role: &str) -> Self {
        Self::Conflict(format!("the user {user} does not have the role {role}"))
    }

    /// A role lacks the permission that is to be revoked.
    pub(crate) fn lacks_grant(role: &str) -> Self {
        Self::Conflict(format!("the role {role} has no permission on exactly these keys"))
    }
}

impl Users {
    /// The user's session token that expires last, with its id.
    pub(crate) fn newest_session(&self, user: &str) -> Option<(&str, &Token)> {
        self.0.sessions(user).pop()
    }
}

impl UserTables {
    /// The user's session tokens, in the order in which they expire.
    fn sessions(&self, user: &str) -> Vec<(&str, &Token)> {
        let all = self.tokens.range(SESSION_PREFIX.to_owned()..).take_while(|(id, _)| id.starts_with(SESSION_PREFIX));
        let mut own: Vec<_> = all.filter(|(_, token)| token.user == user).map(|(id, token)| (&id[..], token)).collect();
        own.sort_by_key(|(_, token)| token.expires);
        own
    }

    fn existing_user(&self, name: &str) -> Result<&User, Denial> {
        self.users.get(name).ok_or_else(|| unknown("user", name))
    }

    fn existing_grants(&self, role: &str) -> Result<Vec<ScopedGrant>, Denial> {
        Ok(self.roles.get(role).ok_or_else(|| unknown("role", role))?.all_grants())
    }

    pub(super) fn edit(
        &mut self,
        edit: &UserEdit,
        level: Level,
        at: WallTime,
        changes: &mut InternalChanges,
    ) -> Result<(), Denial> {
        match edit {
            UserEdit::Enable { .. } if self.is_on => Ok(()),
            UserEdit::Enable { user } => self.enable(user, changes),
            UserEdit::AddUser { name, .. } if self.users.contains_key(name) => Err(Denial::exists("user", name)),
            UserEdit::AddUser { name, password } => {
                let is_etcd_name = level >= Level::ETCD_AUTH && !UserName::is_claim_mapping(name);
                let name = if is_etcd_name { valid_etcd_name("user", name)? } else { valid_user_name(name, level)? };
                self.set_user(name, None, password.as_ref(), level, changes)
            }
            UserEdit::SetPassword { user, password } => {
                self.existing_user(user)?;
                self.set_user(user.clone(), None, Some(password), level, changes)
            }
            UserEdit::GrantRole { user, role } => {
                let others = self.existing_user(user)?.roles.iter().filter(|other| *other != role);
                let roles = others.chain([role]).cloned().collect();
                self.set_user(user.clone(), Some(&roles), None, level, changes)
            }
            UserEdit::RevokeRole { user, role } => {
                let mut roles = self.existing_user(user)?.roles.clone();
                let index = roles.iter().position(|other| other == role);
                roles.remove(index.ok_or_else(|| Denial::lacks_role(user, role))?);
                self.set_user(user.clone(), Some(&roles), None, level, changes)
            }
            UserEdit::AddRole { name } if self.roles.contains_key(name) => Err(Denial::exists("role", name)),
            UserEdit::AddRole { name } if name == ADMIN_ROLE && level >= Level::ADDED_ADMIN_ROLE => {
                self.record_admin_role(changes);
                Ok(())
            }
            UserEdit::AddRole { name } | UserEdit::Grant { role: name, .. } if name == ADMIN_ROLE => Ok(()),
            UserEdit::AddRole { name } if level >= Level::ETCD_AUTH => {
                self.store_role(valid_etcd_name("role", name)?, &[], changes)
            }
            UserEdit::AddRole { name } => self.set_role(name, &[], changes),
            UserEdit::SetRole { name, grants } => self.set_role(name, grants, changes),
            UserEdit::Grant { role, scope, rights } => {
                let mut grants = self.existing_grants(role)?;
                grants.retain(|grant| grant.scope != *scope);
                let granted = Permission::ALL.into_iter().filter(|right| rights.contains(right));
                grants.extend(granted.map(|right| ScopedGrant { right, scope: scope.clone() }));
                self.set_role(role, &grants, changes)
            }
            UserEdit::Revoke { role, scope } => self.set_role(role, &self.grants_without(role, scope)?, changes),
            UserEdit::PatchRole { name, create, grant, revoke } => {
                self.set_role(name, &self.patched_grants(name, *create, grant, revoke)?, changes)
            }
            UserEdit::PatchUser { name, create, grant, revoke, password } => {
                let roles = self.patched_roles(name, *create, grant, revoke)?;
                let name = if *create { valid_user_name(name, level)? } else { name.clone() };
                self.set_user(name, Some(&roles), password.as_ref(), level, changes)
            }
            UserEdit::AddSession { id, token, after } => {
                self.add_session(id, token, after.as_deref(), level, at, changes)
            }
            UserEdit::ExtendSessions { expiries } => {
                self.extend_sessions(expiries, changes);
                Ok(())
            }
            UserEdit::Copy(copy) => self.copy(copy, changes),
        }
    }

    fn grants_without(&self, role: &str, scope: &KeyScope) -> Result<Vec<ScopedGrant>, Denial> {
        let mut grants = self.existing_grants(role)?;
        let before = grants.len();
        grants.retain(|grant| grant.scope != *scope);
        if grants.len() == before { Err(Denial::lacks_grant(role)) } else { Ok(grants) }
    }

    fn patched_grants(
        &self,
        role: &str,
        create: bool,
        grant: &[ScopedGrant],
        revoke: &[ScopedGrant],
    ) -> Result<Vec<ScopedGrant>, Denial> {
        if role == ADMIN_ROLE {
            // `set_role` rejects every change of this role.
            return Ok(Vec::new());
        }
        if create && self.roles.contains_key(role) {
            return Err(Denial::exists("role", role));
        }
        let current = if create { Vec::new() } else { self.existing_grants(role)? };
        patched(current, normalized_grants(grant)?, normalized_grants(revoke)?).map_err(
            |ScopedGrant { right, scope }| {
                let keys = match &scope {
                    KeyScope::Prefix(prefix) => format!("the prefix '{}'", prefix.escape_ascii()),
                    KeyScope::Key(key) => KeySpan::one(key).describe(),
                    KeyScope::Range { start, end } => KeySpan::between(start, end.as_deref()).describe(),
                };
                Denial::Conflict(format!(
                    "the role {role} has no {right} permission on exactly {keys}; see 'quorate auth role list'"
                ))
            },
        )
    }

    fn patched_roles(
        &self,
        user: &str,
        create: bool,
        grant: &[String],
        revoke: &[String],
    ) -> Result<Vec<String>, Denial> {
        if create && self.users.contains_key(user) {
            return Err(Denial::exists("user", user));
        }
        let current = if create { Vec::new() } else { self.existing_user(user)?.roles.clone() };
        patched(current, grant.to_vec(), revoke.to_vec()).map_err(|role| Denial::lacks_role(user, &role))
    }

    fn extend_sessions(&mut self, expiries: &[(String, WallTime)], changes: &mut InternalChanges) {
        for (id, expires) in expiries.iter().filter(|(id, _)| id.starts_with(SESSION_PREFIX)) {
            if let Some(token) = self.tokens.get_mut(id).filter(|token| !token.is_valid_at(*expires)) {
                token.expires = Some(*expires);
                changes.put(InternalKey::Token(id), token);
            }
        }
    }

    fn enable(&mut self, user: &str, changes: &mut InternalChanges) -> Result<(), Denial> {
        if !self.existing_user(user)?.roles.iter().any(|role| role == ADMIN_ROLE) {
            return Err(Denial::lacks_role(user, ADMIN_ROLE));
        }
        self.is_on = true;
        changes.put(InternalKey::UsersAsked, &true);
        // Anyone could create a token for this user while authentication was disabled.
        self.drop_tokens(changes, |id, token| token.user == user || id.starts_with(SESSION_PREFIX));
        Ok(())
    }

    fn add_session(
        &mut self,
        id: &str,
        token: &Token,
        after: Option<&str>,
        level: Level,
        at: WallTime,
        changes: &mut InternalChanges,
    ) -> Result<(), Denial> {
        if !id.starts_with(SESSION_PREFIX) || token.expires.is_none() {
            return Err(Denial::Invalid(format!(
                "a session token must expire, and its id begin with {SESSION_PREFIX}"
            )));
        }
        let sessions = self.sessions(&token.user);
        if sessions.last().is_some_and(|(newest, _)| Some(*newest) != after) {
            return Ok(());
        }
        let surplus = (sessions.len() + 1).saturating_sub(SESSIONS_MAX);
        let oldest: Vec<String> = sessions[..surplus].iter().map(|(id, _)| (*id).to_owned()).collect();
        self.drop_tokens(changes, |id, _| oldest.iter().any(|old| old == id));
        self.add_token(id, token, at, level, changes)
    }
}

/// `current` without `revoke` and with `grant`. Fails with an element of `revoke` that is not in `current`, so that a
/// mistyped revocation is not reported as done.
fn patched<T: Ord>(current: Vec<T>, grant: Vec<T>, revoke: Vec<T>) -> Result<Vec<T>, T> {
    let mut result = BTreeSet::from_iter(current);
    for revoked in BTreeSet::from_iter(revoke) {
        if !result.remove(&revoked) {
            return Err(revoked);
        }
    }
    result.extend(grant);
    Ok(result.into_iter().collect())
}

/// The permissions in the form in which they are stored.
pub(super) fn normalized_grants(grants: &[ScopedGrant]) -> Result<Vec<ScopedGrant>, Denial> {
    let normalized =
        |grant: &ScopedGrant| Some(ScopedGrant { right: grant.right, scope: grant.scope.clone().normalized()? });
    grants.iter().map(normalized).collect::<Option<_>>().ok_or_else(|| {
        Denial::Invalid(format!(
            "the key of a permission must have 1 to {KEY_BYTES_MAX} bytes, and a range must end after its start"
        ))
    })
}

fn valid_etcd_name(kind: &str, name: &str) -> Result<String, Denial> {
    UserName::check_printable(kind, name).map(|()| name.to_owned()).map_err(|error| Denial::Invalid(error.to_string()))
}

/// The key of a role's permissions on single keys and ranges. Its permissions on prefixes are in [`InternalKey::Role`].
pub(super) struct RoleRangesKey<'a>(pub(super) &'a str);

impl RoleRangesKey<'_> {
    pub(super) const KIND: u8 = 0x1C;
}

impl RecordKey for RoleRangesKey<'_> {
    fn into_bytes(self) -> Bytes {
        [&[Self::KIND], self.0.as_bytes()].concat().into()
    }
}
