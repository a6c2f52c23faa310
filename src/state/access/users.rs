//! Users, roles and tokens (RBAC). Requests are authenticated in `service::access`.
//!
//! They are internal records, so they are the same on every member after the same entry; this module keeps a copy in
//! memory. Authentication is disabled until [`UserChange::TurnOn`], which also creates the first administrator. Of two
//! concurrent attempts, one is rejected.
//!
//! A password is stored only as its argon2id hash (bcrypt if it came from etcd), and a token as its SHA-256. While
//! authentication is enabled, no change removes the last administrator who can sign in. Users, roles and tokens are
//! bounded in number and size.
//!
//! A claim mapping is stored as a user with a reserved name (see [`UserName`]), and has only roles.
//!
//! A mirror can copy the users of its source: `export` reads them there, `copy_plan` compares, and `copies` applies.

mod apply;
mod copies;
mod copy_plan;
mod copy_state;
mod edits;
mod export;
mod tables;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

pub(in crate::state) use self::apply::{RECORD_KINDS, from_records, load, stop_copying_without_mirror};
pub(crate) use self::copy_plan::{ClashReason, CopyContext, CopyPlan};
use self::copy_state::Copies;
#[cfg(test)]
pub(in crate::state) use self::copy_state::{CopyBatch, CopyChange, CopyStep, EntryValue, UserCopy};
pub(crate) use self::copy_state::{EntryId, EntryKind};
pub(crate) use self::edits::SESSION_PREFIX;
pub use self::edits::{UserEdit, swap_root_role};
pub(crate) use self::export::UserExport;
use super::caller::{CLAIM_MAPPINGS_MAX, Principal};
use super::permissions::{Coverage, Grant, KeySpan, Permission, ScopedGrant, covers};
use crate::state::command::rejection::Denial;
use crate::state::internal::internal_keys::{InternalChanges, InternalKey};
use crate::state::level::Level;
use crate::storage::Error;
use crate::types::{LeaseId, Name, UserName, WallTime};
pub(crate) use apply::UserRecords;

const NO_ADMINISTRATOR: &str = "no administrator would be left who can sign in; give another user the role admin, and a password or a token, first";

/// The role with every permission. It always exists and can't be changed.
pub const ADMIN_ROLE: &str = "admin";

/// A user.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct User {
    /// The roles, which grant the permissions.
    pub roles: Vec<String>,
    /// The hash of the password, as argon2 or bcrypt writes it; `None` if the user has no password.
    pub password: Option<String>,
}

/// A token, without its secret.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Token {
    /// The user that the token authenticates.
    pub user: String,
    /// The SHA-256 of the secret.
    pub digest: [u8; 32],
    /// When it expires; `None` if never.
    pub expires: Option<WallTime>,
    /// A description of its purpose.
    pub note: String,
}

impl Token {
    /// Whether the token has not expired at this time.
    pub(crate) fn is_valid_at(&self, at: WallTime) -> bool {
        self.expires.is_none_or(|expires| at < expires)
    }
}

/// A change of users, roles and tokens.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum UserChange {
    /// Enables authentication, and creates the first administrator with this token.
    TurnOn {
        /// The id of the token.
        id: String,
        /// The token; it names the user.
        token: Token,
    },
    /// Disables authentication. Users, roles and tokens are kept.
    TurnOff,
    /// Creates a role, or replaces its permissions.
    SetRole {
        /// Its name.
        name: String,
        /// All its permissions.
        grants: Vec<Grant>,
    },
    /// Removes a role, also from its users.
    RemoveRole {
        /// Its name.
        name: String,
    },
    /// Creates or changes a user or a claim mapping.
    SetUser {
        /// Its name.
        name: String,
        /// The new roles; `None` keeps the current ones.
        roles: Option<Vec<String>>,
        /// The hash of the new password; `None` keeps the current one.
        password: Option<String>,
    },
    /// Removes a user and its tokens.
    RemoveUser {
        /// Its name.
        name: String,
    },
    /// Adds a token.
    AddToken {
        /// Its id.
        id: String,
        /// The token.
        token: Token,
    },
    /// Revokes a token.
    RemoveToken {
        /// Its id.
        id: String,
    },
    /// An edit that depends on the current state. From `Level::CHECKED_APPLY` on.
    Edit(UserEdit),
}

impl UserChange {
    /// Whether this change enables authentication.
    pub(crate) const fn enables_auth(&self) -> bool {
        matches!(self, Self::TurnOn { .. } | Self::Edit(UserEdit::Enable { .. }))
    }
}

/// The state of keys and leases that the authorization of a transaction depends on.
pub(in crate::state) trait LeaseLookup {
    /// The owner of a lease; `None` if it has none or does not exist.
    fn owner(&self, lease: LeaseId) -> Result<Option<String>, Error>;

    /// The keys of a lease; `None` if there are more than one command can delete.
    fn keys(&self, lease: LeaseId) -> Result<Option<Vec<Bytes>>, Error>;

    /// To which lease a key is attached; `None` if there is no such key.
    fn lease_of(&self, key: &[u8]) -> Result<Option<LeaseId>, Error>;
}

/// A role, with the key ranges that its permissions cover. Cheap to clone, because every change of users copies all
/// roles.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct Role {
    grants: Arc<Vec<Grant>>,
    /// The permissions on single keys and ranges.
    ranges: Arc<Vec<ScopedGrant>>,
    coverage: Arc<Coverage>,
}

impl Role {
    fn new(grants: Vec<Grant>, ranges: Vec<ScopedGrant>) -> Self {
        let role = Self { grants: Arc::new(grants), ranges: Arc::new(ranges), coverage: Arc::default() };
        Self { coverage: Arc::new(Coverage::of_scoped(&role.all_grants())), ..role }
    }

    fn all_grants(&self) -> Vec<ScopedGrant> {
        self.grants.iter().map(ScopedGrant::from).chain(self.ranges.iter().cloned()).collect()
    }
}

/// All users, roles and tokens. Cheap to clone.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Users(Arc<UserTables>);

#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct UserTables {
    is_on: bool,
    roles: BTreeMap<String, Role>,
    /// Shared between copies, so that signing in does not copy every user.
    users: Arc<BTreeMap<String, User>>,
    tokens: BTreeMap<String, Token>,
    copies: Copies,
}

impl Users {
    /// Whether authentication is enabled.
    pub fn auth_enabled(&self) -> bool {
        self.0.is_on
    }

    /// Whether any claim mapping exists.
    pub(crate) fn has_claim_mappings(&self) -> bool {
        let mut from_prefix = self.0.users.range::<str, _>((Bound::Included(UserName::CLAIM_PREFIX), Bound::Unbounded));
        from_prefix.next().is_some_and(|(name, _)| UserName::is_claim_mapping(name))
    }

    /// The caller's user and the claim mappings that its JWT matches, as far as they exist.
    fn subjects<'a>(&'a self, principal: &'a Principal) -> impl Iterator<Item = &'a User> {
        let mappings = principal.claim_mappings().iter().take(CLAIM_MAPPINGS_MAX).map(String::as_str);
        let names = principal.user().into_iter().chain(mappings.filter(|name| UserName::is_claim_mapping(name)));
        names.filter_map(|name| self.user(name))
    }

    /// Whether the caller's user or one of its claim mappings exists.
    pub(in crate::state) fn knows(&self, principal: &Principal) -> bool {
        self.subjects(principal).next().is_some()
    }

    /// The roles of the caller's user and of its claim mappings. A role may occur twice.
    pub(crate) fn roles_of<'a>(&'a self, principal: &'a Principal) -> impl Iterator<Item = &'a str> {
        self.subjects(principal).flat_map(|subject| &subject.roles).map(String::as_str)
    }

    /// The user with this name.
    pub fn user(&self, name: &str) -> Option<&User> {
        self.0.users.get(name)
    }

    /// All users, by name.
    pub fn users(&self) -> impl Iterator<Item = (&str, &User)> {
        self.0.users.iter().map(|(name, user)| (name.as_str(), user))
    }

    /// All permissions of a role, on prefixes, keys and ranges; `None` if it does not exist.
    pub(crate) fn role_grants(&self, name: &str) -> Option<Vec<ScopedGrant>> {
        self.0.roles.get(name).filter(|_| name != ADMIN_ROLE).map(Role::all_grants)
    }

    /// All roles but [`ADMIN_ROLE`], by name.
    pub fn roles(&self) -> impl Iterator<Item = (&str, &[Grant])> {
        let roles = self.0.roles.iter().filter(|(name, _)| *name != ADMIN_ROLE);
        roles.map(|(name, role)| (name.as_str(), &role.grants[..]))
    }

    /// Whether [`ADMIN_ROLE`] was added or granted. A new etcd has no roles. Before format level 11, an addition left no
    /// record.
    pub(crate) fn lists_admin_role(&self) -> bool {
        self.0.roles.contains_key(ADMIN_ROLE)
            || self.users().flat_map(|(_, user)| &user.roles).any(|role| role == ADMIN_ROLE)
    }

    /// The token with this id.
    pub fn token(&self, id: &str) -> Option<&Token> {
        self.0.tokens.get(id)
    }

    /// All tokens, by id.
    pub fn tokens(&self) -> impl Iterator<Item = (&str, &Token)> {
        self.0.tokens.iter().map(|(id, token)| (id.as_str(), token))
    }

    /// Whether `other` is an unchanged clone. May be `false` for equal values.
    pub(crate) fn is_copy_of(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }

    /// Checks that the caller has this permission on all of these keys.
    ///
    /// # Errors
    /// [`Denial::NotSignedIn`] and [`Denial::NotAllowed`].
    pub fn check(&self, principal: &Principal, right: Permission, keys: KeySpan<'_>) -> Result<(), Denial> {
        self.check_any(principal, &[right], keys)
    }

    /// As [`Self::check`], where one of several permissions is enough; a denial names the first.
    ///
    /// # Errors
    /// As [`Self::check`].
    pub(crate) fn check_any(
        &self,
        principal: &Principal,
        permissions: &[Permission],
        keys: KeySpan<'_>,
    ) -> Result<(), Denial> {
        self.restricted_user(principal)?.map_or(Ok(()), |_| self.check_roles(principal, permissions, keys))
    }

    /// Whether one of the caller's roles allows reading some part of a range.
    pub(crate) fn may_read_part_of(&self, principal: &Principal, range: &crate::types::KeyRange) -> bool {
        let overlaps = |role: &Role| role.coverage.overlaps(Permission::Read, range);
        self.roles_of(principal).any(|role| role == ADMIN_ROLE || self.0.roles.get(role).is_some_and(overlaps))
    }

    /// Checks the permissions of a user's own roles, without claim mappings.
    pub(in crate::state) fn check_user(
        &self,
        name: &str,
        permissions: &[Permission],
        keys: KeySpan<'_>,
    ) -> Result<(), Denial> {
        self.check_roles(&Principal::User(name.to_owned()), permissions, keys)
    }

    /// Checks the caller's permissions, whether or not authentication is enabled.
    pub(super) fn check_roles(
        &self,
        principal: &Principal,
        permissions: &[Permission],
        keys: KeySpan<'_>,
    ) -> Result<(), Denial> {
        let name = principal.user().filter(|_| self.knows(principal)).ok_or(Denial::NotSignedIn)?;
        let mut coverages: Vec<&Coverage> = Vec::new();
        for role in self.roles_of(principal) {
            if role == ADMIN_ROLE {
                return Ok(());
            }
            coverages.extend(self.0.roles.get(role).map(|role| &*role.coverage));
        }
        if permissions.iter().any(|right| covers(&coverages, *right, keys)) {
            return Ok(());
        }
        let right = permissions.first().copied().unwrap_or(Permission::Admin);
        let what =
            if right == Permission::Admin && keys == KeySpan::ALL { "the cluster".to_owned() } else { keys.describe() };
        Err(Denial::NotAllowed { user: name.to_owned(), right, what })
    }

    /// The user whose permissions apply; `None` if the caller is unrestricted.
    pub(super) fn restricted_user<'a>(&self, principal: &'a Principal) -> Result<Option<&'a str>, Denial> {
        if !self.0.is_on || *principal == Principal::System {
            return Ok(None);
        }
        principal.user().filter(|_| self.knows(principal)).map(Some).ok_or(Denial::NotSignedIn)
    }

    /// Checks that the lease is the caller's own or has no owner, unless the caller is an administrator or shares
    /// leases.
    ///
    /// # Errors
    /// As [`Self::check`], and [`Denial::LeaseOfOther`].
    pub fn check_lease(&self, principal: &Principal, lease: LeaseId, owner: Option<&str>) -> Result<(), Denial> {
        self.check_lease_owner(principal, lease, owner.filter(|_| !principal.shares_leases()))
    }

    /// As [`Self::check_lease`], without the exception for a caller who shares leases.
    pub(super) fn check_lease_owner(
        &self,
        principal: &Principal,
        lease: LeaseId,
        owner: Option<&str>,
    ) -> Result<(), Denial> {
        let Some(name) = self.restricted_user(principal)? else { return Ok(()) };
        if owner.is_none_or(|owner| owner == name) || self.check(principal, Permission::Admin, KeySpan::ALL).is_ok() {
            return Ok(());
        }
        Err(Denial::LeaseOfOther { lease })
    }

    /// The administrators that can sign in at any time.
    fn administrators(&self, level: Level) -> impl Iterator<Item = &str> {
        // A token that expires does not count.
        let lasting = self.0.tokens.values().filter(|token| token.expires.is_none());
        let have_token: BTreeSet<&str> = lasting.map(|token| token.user.as_str()).collect();
        // No password matches an empty hash.
        let is_usable = move |hash: &String| !hash.is_empty() || level < Level::ETCD_AUTH;
        let can_sign_in =
            move |name: &str, user: &User| user.password.as_ref().is_some_and(is_usable) || have_token.contains(name);
        let is_admin = |user: &User| user.roles.iter().any(|role| role == ADMIN_ROLE);
        self.users().filter(move |(name, user)| is_admin(user) && can_sign_in(name, user)).map(|(name, _)| name)
    }

    /// Checks that an administrator can sign in after a change that leads to `new`.
    ///
    /// The state does not know who has a certificate. A cluster that [`UserEdit::Enable`] left with only such
    /// administrators must keep one of them. A caller with a certificate has proved that it can sign in.
    fn check_administrators(
        &self,
        new: &Self,
        change: &UserChange,
        caller: &Principal,
        level: Level,
    ) -> Result<(), Denial> {
        if !new.0.is_on || new.administrators(level).next().is_some() {
            return Ok(());
        }
        let uses_certificates = level >= Level::ETCD_AUTH
            && (matches!(change, UserChange::Edit(UserEdit::Enable { .. }))
                || self.administrators(level).next().is_none());
        let is_admin = |(name, user): (&str, &User)| {
            !UserName::is_claim_mapping(name) && user.roles.iter().any(|role| role == ADMIN_ROLE)
        };
        if uses_certificates && new.users().any(is_admin) {
            return Ok(());
        }
        // These are the changes of etcd's API.
        if level >= Level::ETCD_AUTH
            && matches!(change, UserChange::Edit(_) | UserChange::RemoveUser { .. })
            && caller.certificate_user().and_then(|name| Some((name, new.user(name)?))).is_some_and(is_admin)
        {
            return Ok(());
        }
        Err(Denial::Conflict(NO_ADMINISTRATOR.into()))
    }

    /// Checks that a change leaves an administrator by the rules of format level 10, without counting the certificate of
    /// its caller. `apply` reports any other fault.
    pub(crate) fn check_leaves_administrator(&self, change: &UserChange) -> Result<(), Denial> {
        match self.try_change(change, Level::ETCD_AUTH) {
            Err(Denial::Conflict(why)) if why == NO_ADMINISTRATOR => Err(Denial::Conflict(why)),
            _ => Ok(()),
        }
    }

    /// Checks that a [`UserEdit::Enable`] would succeed without relying on certificates, as at format level 9.
    pub(crate) fn check_enabling_without_certificates(&self, change: &UserChange) -> Result<(), Denial> {
        if self.0.is_on {
            return Ok(());
        }
        self.try_change(change, Level::CHECKED_APPLY)
    }

    fn try_change(&self, change: &UserChange, level: Level) -> Result<(), Denial> {
        self.clone().apply(change, &Principal::System, level, WallTime::ZERO, &mut InternalChanges::default())
    }

    /// Applies a change, and adds the records that it writes to `changes`.
    fn apply(
        &mut self,
        change: &UserChange,
        caller: &Principal,
        level: Level,
        at: WallTime,
        changes: &mut InternalChanges,
    ) -> Result<(), Denial> {
        self.0.check_not_copied(change)?;
        let mut new = Self(Arc::clone(&self.0));
        let tables = Arc::make_mut(&mut new.0);
        match change {
            // A retry after a lost response.
            UserChange::TurnOn { id, token } if tables.is_on && tables.tokens.get(id) == Some(token) => {}
            UserChange::TurnOn { .. } if tables.is_on => {
                return Err(Denial::Conflict("authentication is already enabled; nothing was changed".into()));
            }
            UserChange::TurnOn { id, token } => {
                tables.is_on = true;
                changes.put(InternalKey::UsersAsked, &true);
                // Anyone could create credentials for this name while authentication was disabled.
                tables.drop_tokens(changes, |_, old| old.user == token.user);
                let user = Arc::make_mut(&mut tables.users).entry(valid_user_name(&token.user, level)?).or_default();
                user.password = None;
                if !user.roles.iter().any(|role| role == ADMIN_ROLE) {
                    user.roles.push(ADMIN_ROLE.to_owned());
                }
                changes.put(InternalKey::User(&token.user), user);
                tables.copies.unmark(EntryKind::User, &token.user, changes);
                tables.add_token(id, token, at, level, changes)?;
            }
            UserChange::TurnOff => {
                tables.is_on = false;
                changes.set(InternalKey::UsersAsked, None);
            }
            UserChange::SetRole { name, grants } => {
                tables.set_role(name, &grants.iter().map(ScopedGrant::from).collect::<Vec<_>>(), changes)?;
            }
            UserChange::RemoveRole { name } => {
                tables.roles.get(name).ok_or_else(|| unknown("role", name))?;
                tables.remove_roles(&BTreeSet::from([name.as_str()]), changes);
            }
            UserChange::SetUser { name, roles, password } => {
                // A user from etcd's API may have a name that can't be created here.
                let name = if tables.users.contains_key(name) { name.clone() } else { valid_user_name(name, level)? };
                tables.set_user(name, roles.as_ref(), password.as_ref(), level, changes)?;
            }
            UserChange::RemoveUser { name } => {
                Arc::make_mut(&mut tables.users).remove(name).ok_or_else(|| unknown("user", name))?;
                changes.set(InternalKey::User(name), None);
                tables.drop_tokens(changes, |_, token| token.user == *name);
            }
            UserChange::AddToken { id, token } => tables.add_token(id, token, at, level, changes)?,
            UserChange::Edit(edit) => tables.edit(edit, level, at, changes)?,
            UserChange::RemoveToken { id } => {
                tables.tokens.remove(id).ok_or_else(|| unknown("token", id))?;
                changes.set(InternalKey::Token(id), None);
            }
        }
        self.check_administrators(&new, change, caller, level)?;
        *self = new;
        Ok(())
    }
}

fn unknown(kind: &str, name: &str) -> Denial {
    Denial::Unknown { kind: kind.to_owned(), name: name.to_owned() }
}

/// Checks that a name is safe in paths and logs.
fn valid_name(kind: &str, name: &str) -> Result<String, Denial> {
    let invalid = |error| Denial::Invalid(format!("the name of a {kind}: {error}"));
    name.parse::<Name>().map(|name| name.to_string()).map_err(invalid)
}

/// Validates a user name. Below format level 9 it must be a [`Name`], because older members accept nothing else.
fn valid_user_name(name: &str, level: Level) -> Result<String, Denial> {
    if level < Level::CHECKED_APPLY {
        return valid_name("user", name);
    }
    name.parse::<UserName>().map(|name| name.to_string()).map_err(|error| Denial::Invalid(error.to_string()))
}

#[cfg(test)]
mod tests;
