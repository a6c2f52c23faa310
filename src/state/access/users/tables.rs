//! Changes the tables of users, roles and tokens, within their limits.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::edits::{RoleRangesKey, SESSION_PREFIX, normalized_grants};
use super::{ADMIN_ROLE, Role, Token, UserTables, unknown, valid_name};
use crate::state::access::permissions::{KeyScope, ScopedGrant};
use crate::state::command::rejection::Denial;
use crate::state::internal::internal_keys::{InternalChanges, InternalKey};
use crate::state::level::Level;
use crate::types::limits::KEY_BYTES_MAX;
use crate::types::{UserName, WallTime};

/// The most users, including claim mappings.
pub(super) const USERS_MAX: usize = if cfg!(test) { 8 } else { 10_000 };
/// The most roles.
pub(super) const ROLES_MAX: usize = if cfg!(test) { 8 } else { 1_000 };
/// The most tokens.
pub(super) const TOKENS_MAX: usize = if cfg!(test) { 8 } else { 10_000 };

/// The most tokens of one user.
pub(super) const USER_TOKENS_MAX: usize = if cfg!(test) { 4 } else { 100 };

/// How long an expired session token is kept. After an outage, a member extends the tokens that it saw in use.
const EXPIRED_SESSION_KEPT_MS: u64 = 24 * 60 * 60 * 1_000;

/// The most grants of a role, and roles of a user.
const GRANTS_MAX: usize = 256;

/// The most roles of a claim mapping.
const MAPPING_ROLES_MAX: usize = 16;

/// The longest hash of a password, in characters.
const PASSWORD_CHARS_MAX: usize = 512;

/// The longest note on a token, in characters.
const NOTE_CHARS_MAX: usize = 256;

fn mapping_with_credentials() -> Denial {
    Denial::Invalid("a claim mapping can't have a password or a token; give them to a user".to_owned())
}

fn is_session(id: &str, level: Level) -> bool {
    level >= Level::CHECKED_APPLY && id.starts_with(SESSION_PREFIX)
}

fn check_limit(kind: &str, number: usize, limit: usize) -> Result<(), Denial> {
    if number < limit {
        Ok(())
    } else {
        Err(Denial::Conflict(format!("the limit of {limit} {kind} is reached; remove some")))
    }
}

/// Checks that a role can have these permissions.
pub(super) fn check_grants(role: &str, grants: &[ScopedGrant]) -> Result<(), Denial> {
    if role == ADMIN_ROLE {
        return Err(Denial::Conflict("the role admin has every permission and can't be changed".into()));
    }
    let is_too_long =
        |grant: &ScopedGrant| matches!(&grant.scope, KeyScope::Prefix(prefix) if prefix.len() > KEY_BYTES_MAX);
    if grants.len() > GRANTS_MAX || grants.iter().any(is_too_long) {
        let why = format!("a role has at most {GRANTS_MAX} permissions, on prefixes of at most {KEY_BYTES_MAX} bytes");
        return Err(Denial::Invalid(why));
    }
    Ok(())
}

impl UserTables {
    pub(super) fn set_role(
        &mut self,
        name: &str,
        grants: &[ScopedGrant],
        changes: &mut InternalChanges,
    ) -> Result<(), Denial> {
        check_grants(name, grants)?;
        // A role from etcd's API may have a name that can't be created here.
        let name = if self.roles.contains_key(name) { name.to_owned() } else { valid_name("role", name)? };
        self.store_role(name, grants, changes)
    }

    /// Stores [`ADMIN_ROLE`] without grants, even at the limit of roles. Its permissions do not depend on that record.
    pub(super) fn record_admin_role(&mut self, changes: &mut InternalChanges) {
        let role = Role::new(Vec::new(), Vec::new());
        changes.put(InternalKey::Role(ADMIN_ROLE), &role.grants[..].to_vec());
        self.roles.insert(ADMIN_ROLE.to_owned(), role);
    }

    /// Stores a role whose name and size have been checked.
    pub(super) fn store_role(
        &mut self,
        name: String,
        grants: &[ScopedGrant],
        changes: &mut InternalChanges,
    ) -> Result<(), Denial> {
        if !self.roles.contains_key(&name) {
            check_limit("roles", self.roles.len(), ROLES_MAX)?;
        }
        let mut grants = normalized_grants(grants)?;
        grants.sort_unstable();
        grants.dedup();
        let on_prefixes: Vec<_> = grants.iter().filter_map(ScopedGrant::on_prefix).collect();
        grants.retain(|grant| grant.on_prefix().is_none());
        changes.put(InternalKey::Role(&name), &on_prefixes);
        if !grants.is_empty() {
            changes.put(RoleRangesKey(&name), &grants);
        } else if self.roles.get(&name).is_some_and(|role| !role.ranges.is_empty()) {
            changes.set(RoleRangesKey(&name), None);
        }
        self.roles.insert(name, Role::new(on_prefixes, grants));
        Ok(())
    }

    /// Removes those of the roles that exist, also from their users.
    pub(super) fn remove_roles(&mut self, names: &BTreeSet<&str>, changes: &mut InternalChanges) {
        if names.is_empty() {
            return;
        }
        for &name in names {
            let Some(role) = self.roles.remove(name) else { continue };
            if !role.ranges.is_empty() {
                changes.set(RoleRangesKey(name), None);
            }
            changes.set(InternalKey::Role(name), None);
        }
        for (name, user) in Arc::make_mut(&mut self.users) {
            let before = user.roles.len();
            user.roles.retain(|role| !names.contains(role.as_str()));
            if user.roles.len() < before {
                changes.put(InternalKey::User(name), user);
            }
        }
    }

    /// Creates or changes a user. A new password ends the user's sessions.
    pub(super) fn set_user(
        &mut self,
        name: String,
        roles: Option<&Vec<String>>,
        password: Option<&String>,
        level: Level,
        changes: &mut InternalChanges,
    ) -> Result<(), Denial> {
        self.store_user(&name, roles, password, changes)?;
        if password.is_some() {
            self.drop_tokens(changes, |id, token| token.user == name && is_session(id, level));
        }
        Ok(())
    }

    /// Stores a user whose name has been checked. `None` keeps the current value.
    pub(super) fn store_user(
        &mut self,
        name: &str,
        roles: Option<&Vec<String>>,
        password: Option<&String>,
        changes: &mut InternalChanges,
    ) -> Result<(), Denial> {
        if UserName::is_claim_mapping(name) {
            if password.is_some() {
                return Err(mapping_with_credentials());
            }
            if roles.is_some_and(|roles| roles.len() > MAPPING_ROLES_MAX) {
                return Err(Denial::Invalid(format!("a claim mapping has at most {MAPPING_ROLES_MAX} roles")));
            }
        }
        if !self.users.contains_key(name) {
            check_limit("users", self.users.len(), USERS_MAX)?;
        }
        if password.is_some_and(|password| password.len() > PASSWORD_CHARS_MAX) {
            return Err(Denial::Invalid(format!("the hash of a password has {PASSWORD_CHARS_MAX} characters at most")));
        }
        if let Some(role) =
            roles.into_iter().flatten().find(|role| *role != ADMIN_ROLE && !self.roles.contains_key(*role))
        {
            return Err(unknown("role", role));
        }
        if roles.is_some_and(|roles| roles.len() > GRANTS_MAX) {
            return Err(Denial::Invalid(format!("a user has {GRANTS_MAX} roles at most")));
        }
        let user = Arc::make_mut(&mut self.users).entry(name.to_owned()).or_default();
        if let Some(roles) = roles {
            user.roles.clone_from(roles);
            user.roles.sort_unstable();
            user.roles.dedup();
        }
        if let Some(password) = password {
            user.password = Some(password.clone());
        }
        changes.put(InternalKey::User(name), user);
        Ok(())
    }

    fn check_token(&self, token: &Token) -> Result<(), Denial> {
        if !self.users.contains_key(&token.user) {
            return Err(unknown("user", &token.user));
        }
        if UserName::is_claim_mapping(&token.user) {
            return Err(mapping_with_credentials());
        }
        if token.note.len() > NOTE_CHARS_MAX {
            return Err(Denial::Invalid(format!("the note on a token has {NOTE_CHARS_MAX} characters at most")));
        }
        Ok(())
    }

    /// Adds or replaces a copied token. The source has applied the limit per user.
    pub(super) fn store_token(&mut self, id: &str, token: &Token, changes: &mut InternalChanges) -> Result<(), Denial> {
        valid_name("token", id)?;
        self.check_token(token)?;
        if !self.tokens.contains_key(id) {
            check_limit("tokens", self.tokens.len(), TOKENS_MAX)?;
        }
        changes.put(InternalKey::Token(id), token);
        self.tokens.insert(id.to_owned(), token.clone());
        Ok(())
    }

    /// Adds a token, and removes expired ones.
    pub(super) fn add_token(
        &mut self,
        id: &str,
        token: &Token,
        at: WallTime,
        level: Level,
        changes: &mut InternalChanges,
    ) -> Result<(), Denial> {
        let keeps_sessions = level >= Level::ETCD_AUTH && self.tokens.len() < TOKENS_MAX;
        let kept_since = WallTime::new(at.get().saturating_sub(EXPIRED_SESSION_KEPT_MS));
        self.drop_tokens(changes, |id, token| {
            !token.is_valid_at(if keeps_sessions && is_session(id, level) { kept_since } else { at })
        });
        let id = valid_name("token", id)?;
        self.check_token(token)?;
        if self.tokens.contains_key(&id) {
            return Err(Denial::Conflict(format!("the token {id} already exists")));
        }
        check_limit("tokens", self.tokens.len(), TOKENS_MAX)?;
        // Session tokens have a limit of their own, so that no other sign-in evicts one.
        let own = self.tokens.iter().filter(|(id, other)| other.user == token.user && !is_session(id, level));
        if !is_session(&id, level) && own.clone().count() >= USER_TOKENS_MAX {
            // Evict the token that expires first, so that repeated sign-ins keep working.
            let first = own.filter_map(|(id, other)| Some((other.expires?, id.clone()))).min();
            let (_, first) = first.ok_or_else(|| {
                Denial::Conflict(format!(
                    "{} has reached the limit of {USER_TOKENS_MAX} tokens; revoke some",
                    token.user
                ))
            })?;
            self.tokens.remove(&first);
            changes.set(InternalKey::Token(&first), None);
        }
        changes.put(InternalKey::Token(&id), token);
        self.tokens.insert(id, token.clone());
        Ok(())
    }

    pub(super) fn drop_tokens(&mut self, changes: &mut InternalChanges, is_removed: impl Fn(&str, &Token) -> bool) {
        self.tokens.retain(|id, token| {
            let is_removed = is_removed(id, token);
            if is_removed {
                changes.set(InternalKey::Token(id), None);
            }
            !is_removed
        });
    }
}
