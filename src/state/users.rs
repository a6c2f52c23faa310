//! Users, roles and tokens (RBAC). Requests are authenticated in `service::access`.
//!
//! They are internal records, so they are the same on every member after the same entry; this module keeps a copy in
//! memory. Authentication is disabled until [`UserChange::TurnOn`], which also creates the first administrator. Of two
//! concurrent attempts, one is rejected.
//!
//! A password is stored only as its argon2id hash, and a token as its SHA-256. While authentication is enabled, at
//! least one administrator can always sign in. Users, roles and tokens are bounded in number and size.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::command::{Principal, Txn};
use super::internal::{self, InternalChanges, InternalKey};
use super::level::Level;
use super::rejection::Rejection;
use super::rights::{Grant, Keys, Reach, Right, claimed, covers};
use super::schema::Applied;
use super::store::Space;
use super::txn::Stop;
use crate::storage::Error;
use crate::types::limits::KEY_BYTES_MAX;
use crate::types::{LeaseId, Name, Turn, WallTime};

/// The role that may do everything. It is always there, and never changes.
pub const ADMIN_ROLE: &str = "admin";

/// The most of each that there can be.
const USERS_MAX: usize = if cfg!(test) { 8 } else { 10_000 };
/// As those.
const ROLES_MAX: usize = if cfg!(test) { 8 } else { 1_000 };
/// As those.
const TOKENS_MAX: usize = if cfg!(test) { 8 } else { 10_000 };

/// The most tokens of one user.
const USER_TOKENS_MAX: usize = if cfg!(test) { 4 } else { 100 };

/// The most grants of a role, and roles of a user.
const GRANTS_MAX: usize = 256;

/// The longest hash of a password, in characters.
const PASSWORD_CHARS_MAX: usize = 512;

/// The longest note on a token, in characters.
const NOTE_CHARS_MAX: usize = 256;

/// A user.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct User {
    /// By which the rights come.
    pub roles: Vec<String>,
    /// The hash of the password, as argon2 writes it; `None` if there is none to sign in with.
    pub password: Option<String>,
}

/// A token, without its secret.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Token {
    /// Whose it is.
    pub user: String,
    /// The SHA-256 of the secret.
    pub digest: [u8; 32],
    /// Until when it is good; `None` for ever.
    pub expires: Option<WallTime>,
    /// What it is for, in its owner's words.
    pub note: String,
}

impl Token {
    /// Whether it is good at a time.
    #[must_use]
    pub fn is_good(&self, at: WallTime) -> bool {
        self.expires.is_none_or(|expires| at < expires)
    }
}

/// A change of users, roles and tokens.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum UserChange {
    /// From now on only users are served. Makes the first administrator, who is known by this token.
    TurnOn {
        /// The id of the token.
        id: String,
        /// The token; it names the user.
        token: Token,
    },
    /// From now on everybody is served again. Users, roles and tokens stay.
    TurnOff,
    /// Sets what a role allows; makes it if need be.
    SetRole {
        /// Which.
        name: String,
        /// All that it allows.
        grants: Vec<Grant>,
    },
    /// Takes a role away, also from those who have it.
    RemoveRole {
        /// Which.
        name: String,
    },
    /// Changes a user, or makes one.
    SetUser {
        /// Which.
        name: String,
        /// The roles from now on; `None` leaves them.
        roles: Option<Vec<String>>,
        /// The hash of the password from now on; `None` leaves it.
        password: Option<String>,
    },
    /// Takes a user out, with all tokens.
    RemoveUser {
        /// Which.
        name: String,
    },
    /// Takes a token in.
    AddToken {
        /// Its id.
        id: String,
        /// The token.
        token: Token,
    },
    /// Takes a token back.
    RemoveToken {
        /// Its id.
        id: String,
    },
}

impl UserChange {
    /// Bytes of names and hashes.
    #[must_use]
    pub fn payload_len(&self) -> usize {
        let of_token = |id: &String, token: &Token| id.len() + token.user.len() + token.note.len() + token.digest.len();
        match self {
            Self::TurnOn { id, token } | Self::AddToken { id, token } => of_token(id, token),
            Self::TurnOff => 0,
            Self::SetRole { name, grants } => name.len() + grants.iter().map(|grant| grant.prefix.len()).sum::<usize>(),
            Self::SetUser { name, roles, password } => {
                let roles = roles.iter().flatten().map(String::len).sum::<usize>();
                name.len() + roles + password.as_ref().map_or(0, String::len)
            }
            Self::RemoveRole { name } | Self::RemoveUser { name } | Self::RemoveToken { id: name } => name.len(),
        }
    }
}

/// Why somebody is not served, or a change of users is refused.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum Denial {
    /// Only users are served, and this is none, or none any more.
    #[error("authentication required: send a valid token or password")]
    NotSignedIn,
    /// A user has no right to this.
    #[error("{user} may not {right} {what}; grant the user a role with this permission")]
    NotAllowed {
        /// Who.
        user: String,
        /// What it takes.
        right: Right,
        /// On which keys, in words.
        what: String,
    },
    /// A lease is that of somebody else.
    #[error("the lease {lease} belongs to another user")]
    LeaseOfOther {
        /// Which.
        lease: LeaseId,
    },
    /// There is no such user, role or token.
    #[error("there is no {kind} {name}")]
    Unknown {
        /// Which of them.
        kind: String,
        /// What it was to be called.
        name: String,
    },
    /// It goes against how things stand.
    #[error("{0}")]
    Conflict(String),
    /// It is none that there could be.
    #[error("{0}")]
    Invalid(String),
}

impl From<Denial> for Rejection {
    fn from(denial: Denial) -> Self {
        Self::Denied(denial)
    }
}

/// What has to be known of keys and leases to judge a transaction.
pub(super) trait Holdings {
    /// Whose a lease is; `None` if it is nobody's, or there is none.
    fn owner(&self, lease: LeaseId) -> Result<Option<String>, Error>;

    /// The keys of a lease; `None` if there are more than go at once.
    fn keys(&self, lease: LeaseId) -> Result<Option<Vec<Bytes>>, Error>;

    /// To which lease a key is attached; `None` if there is no such key.
    fn lease_of(&self, key: &[u8]) -> Result<Option<LeaseId>, Error>;
}

/// A role, with the keys that it reaches. Cheap to clone: every change of users copies all roles.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct Role {
    grants: Arc<Vec<Grant>>,
    reach: Arc<Reach>,
}

impl From<Vec<Grant>> for Role {
    fn from(grants: Vec<Grant>) -> Self {
        Self { reach: Arc::new(Reach::of(&grants)), grants: Arc::new(grants) }
    }
}

/// Who there is and what they may. Cheap to clone.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Users(Arc<Book>);

#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct Book {
    is_on: bool,
    roles: BTreeMap<String, Role>,
    /// Shared between copies, so that signing in does not copy every user.
    users: Arc<BTreeMap<String, User>>,
    tokens: BTreeMap<String, Token>,
}

impl Users {
    /// Whether only users are served.
    #[must_use]
    pub fn are_asked(&self) -> bool {
        self.0.is_on
    }

    /// A user.
    #[must_use]
    pub fn user(&self, name: &str) -> Option<&User> {
        self.0.users.get(name)
    }

    /// All users, by name.
    pub fn users(&self) -> impl Iterator<Item = (&str, &User)> {
        self.0.users.iter().map(|(name, user)| (name.as_str(), user))
    }

    /// What a role allows; `None` if there is none of this name.
    #[must_use]
    pub fn role(&self, name: &str) -> Option<&[Grant]> {
        self.0.roles.get(name).map(|role| &role.grants[..])
    }

    /// All roles but [`ADMIN_ROLE`], by name.
    pub fn roles(&self) -> impl Iterator<Item = (&str, &[Grant])> {
        self.0.roles.iter().map(|(name, role)| (name.as_str(), &role.grants[..]))
    }

    /// A token.
    #[must_use]
    pub fn token(&self, id: &str) -> Option<&Token> {
        self.0.tokens.get(id)
    }

    /// All tokens, by id.
    pub fn tokens(&self) -> impl Iterator<Item = (&str, &Token)> {
        self.0.tokens.iter().map(|(id, token)| (id.as_str(), token))
    }

    /// Whether the other is a copy that nothing was changed in. Of two that are alike it may say that they are not.
    #[must_use]
    pub fn is_copy_of(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }

    /// Whether somebody may do this with all of these keys.
    ///
    /// # Errors
    /// [`Denial::NotSignedIn`] and [`Denial::NotAllowed`].
    pub fn check(&self, principal: &Principal, right: Right, keys: Keys<'_>) -> Result<(), Denial> {
        self.check_any(principal, &[right], keys)
    }

    /// As [`Self::check`], where one of several rights is enough; a refusal names the first.
    ///
    /// # Errors
    /// As [`Self::check`].
    pub fn check_any(&self, principal: &Principal, rights: &[Right], keys: Keys<'_>) -> Result<(), Denial> {
        self.asked(principal)?.map_or(Ok(()), |name| self.check_user(name, rights, keys))
    }

    /// Checks the permissions of a user, whether or not authentication is enabled.
    pub(super) fn check_user(&self, name: &str, rights: &[Right], keys: Keys<'_>) -> Result<(), Denial> {
        let user = self.user(name).ok_or(Denial::NotSignedIn)?;
        if user.roles.iter().any(|role| role == ADMIN_ROLE) {
            return Ok(());
        }
        let reaches: Vec<&Reach> = user.roles.iter().filter_map(|role| Some(&*self.0.roles.get(role)?.reach)).collect();
        if rights.iter().any(|right| covers(&reaches, *right, keys)) {
            return Ok(());
        }
        let right = rights.first().copied().unwrap_or(Right::Admin);
        let what = if right == Right::Admin && keys == Keys::ALL { "the cluster".to_owned() } else { keys.shown() };
        Err(Denial::NotAllowed { user: name.to_owned(), right, what })
    }

    /// The user whose rights count; `None` if nobody's do.
    fn asked<'a>(&self, principal: &'a Principal) -> Result<Option<&'a str>, Denial> {
        if !self.0.is_on || *principal == Principal::System {
            return Ok(None);
        }
        principal.user().filter(|name| self.user(name).is_some()).map(Some).ok_or(Denial::NotSignedIn)
    }

    /// Whether somebody may use a lease of this owner: their own, and those that nobody owns.
    ///
    /// # Errors
    /// As [`Self::check`], and [`Denial::LeaseOfOther`].
    pub fn check_lease(&self, principal: &Principal, lease: LeaseId, owner: Option<&str>) -> Result<(), Denial> {
        let Some(name) = self.asked(principal)? else { return Ok(()) };
        if owner.is_none_or(|owner| owner == name) || self.check(principal, Right::Admin, Keys::ALL).is_ok() {
            return Ok(());
        }
        Err(Denial::LeaseOfOther { lease })
    }

    /// Whether somebody may run a transaction, as far as `state` tells of keys and leases.
    pub(super) fn check_txn(&self, principal: &Principal, txn: &Txn, state: &impl Holdings) -> Result<(), Stop> {
        let denied = |denial: Denial| Stop::from(Rejection::from(denial));
        if self.asked(principal).map_err(denied)?.is_none() {
            return Ok(());
        }
        let use_lease = |lease| self.check_lease(principal, lease, state.owner(lease)?.as_deref()).map_err(denied);
        txn.uses(&mut |right, keys, claimed| match (self.check(principal, right, keys), claimed) {
            (Ok(()), _) => Ok(()),
            // It must be one, and not only look so; and that of somebody else is theirs.
            (Err(denial), Some(claimed)) if state.lease_of(keys.start())?.is_none_or(|lease| lease == claimed) => {
                self.check(principal, Right::Lock, keys).map_err(|_| denied(denial))?;
                if right == Right::Write { use_lease(claimed) } else { Ok(()) }
            }
            (Err(denial), _) => Err(denied(denial)),
        })?;
        let mut leases = Vec::new();
        txn.leases_used(&mut leases);
        leases.sort_unstable();
        leases.dedup();
        for (lease, is_ended) in leases.into_iter().filter(|(lease, _)| *lease != LeaseId::ZERO) {
            use_lease(lease)?;
            // Of one that is nobody's the keys may be anybody's, and go with it.
            if is_ended && state.owner(lease)?.is_none() {
                let may_end = match state.keys(lease)? {
                    Some(keys) => keys.iter().all(|key| {
                        let right = if claimed(key) == Some(lease) { Right::Lock } else { Right::Write };
                        self.check(principal, right, Keys::one(key)).is_ok()
                    }),
                    None => self.check(principal, Right::Write, Keys::ALL).is_ok(),
                };
                if !may_end {
                    return Err(denied(Denial::LeaseOfOther { lease }));
                }
            }
        }
        Ok(())
    }

    /// Who has the role that may do everything, and can sign in at any time.
    fn administrators(&self) -> impl Iterator<Item = &str> {
        // A token with an end is none to count on.
        let lasting = self.0.tokens.values().filter(|token| token.expires.is_none());
        let have_token: BTreeSet<&str> = lasting.map(|token| token.user.as_str()).collect();
        let can_sign_in = move |name: &str, user: &User| user.password.is_some() || have_token.contains(name);
        let is_admin = |user: &User| user.roles.iter().any(|role| role == ADMIN_ROLE);
        self.users().filter(move |(name, user)| is_admin(user) && can_sign_in(name, user)).map(|(name, _)| name)
    }

    /// Carries out a change, and takes note of what it writes.
    fn apply(&mut self, change: &UserChange, at: WallTime, changes: &mut InternalChanges) -> Result<(), Denial> {
        let mut new = Self(Arc::clone(&self.0));
        let book = Arc::make_mut(&mut new.0);
        match change {
            // Given again, because its answer was lost.
            UserChange::TurnOn { id, token } if book.is_on && book.tokens.get(id) == Some(token) => {}
            UserChange::TurnOn { .. } if book.is_on => {
                return Err(Denial::Conflict("the cluster serves its users alone already; nothing was changed".into()));
            }
            UserChange::TurnOn { id, token } => {
                book.is_on = true;
                changes.put(InternalKey::UsersAsked, &true);
                // Whatever stood under this name while everybody could write it counts no more.
                book.drop_tokens(changes, |_, old| old.user == token.user);
                let user = Arc::make_mut(&mut book.users).entry(checked("user", &token.user)?).or_default();
                user.password = None;
                if !user.roles.iter().any(|role| role == ADMIN_ROLE) {
                    user.roles.push(ADMIN_ROLE.to_owned());
                }
                changes.put(InternalKey::User(&token.user), user);
                book.add_token(id, token, at, changes)?;
            }
            UserChange::TurnOff => {
                book.is_on = false;
                changes.set(InternalKey::UsersAsked, None);
            }
            UserChange::SetRole { name, grants } => book.set_role(name, grants, changes)?,
            UserChange::RemoveRole { name } => {
                book.roles.remove(name).ok_or_else(|| unknown("role", name))?;
                changes.set(InternalKey::Role(name), None);
                for (user, has) in Arc::make_mut(&mut book.users) {
                    if has.roles.iter().any(|role| role == name) {
                        has.roles.retain(|role| role != name);
                        changes.put(InternalKey::User(user), has);
                    }
                }
            }
            UserChange::SetUser { name, roles, password } => {
                book.set_user(name, roles.as_ref(), password.as_ref(), changes)?;
            }
            UserChange::RemoveUser { name } => {
                Arc::make_mut(&mut book.users).remove(name).ok_or_else(|| unknown("user", name))?;
                changes.set(InternalKey::User(name), None);
                book.drop_tokens(changes, |_, token| token.user == *name);
            }
            UserChange::AddToken { id, token } => book.add_token(id, token, at, changes)?,
            UserChange::RemoveToken { id } => {
                book.tokens.remove(id).ok_or_else(|| unknown("token", id))?;
                changes.set(InternalKey::Token(id), None);
            }
        }
        if new.0.is_on && new.administrators().next().is_none() {
            let why = "nobody would be left who may do everything and can sign in; give another user the role admin, and a \
                       password or a token, first";
            return Err(Denial::Conflict(why.into()));
        }
        *self = new;
        Ok(())
    }
}

fn unknown(kind: &str, name: &str) -> Denial {
    Denial::Unknown { kind: kind.to_owned(), name: name.to_owned() }
}

/// A name that can stand in paths and logs.
fn checked(kind: &str, name: &str) -> Result<String, Denial> {
    let invalid = |error| Denial::Invalid(format!("the name of a {kind}: {error}"));
    name.parse::<Name>().map(|name| name.to_string()).map_err(invalid)
}

fn check_number(kind: &str, number: usize, most: usize) -> Result<(), Denial> {
    if number < most {
        Ok(())
    } else {
        Err(Denial::Conflict(format!("there are {most} {kind}, the most there can be")))
    }
}

impl Book {
    fn set_role(&mut self, name: &str, grants: &[Grant], changes: &mut InternalChanges) -> Result<(), Denial> {
        if name == ADMIN_ROLE {
            return Err(Denial::Conflict("the role admin may do everything, and can't be changed".into()));
        }
        if grants.len() > GRANTS_MAX || grants.iter().any(|grant| grant.prefix.len() > KEY_BYTES_MAX) {
            let why = format!("a role has {GRANTS_MAX} rights at most, on prefixes of {KEY_BYTES_MAX} bytes at most");
            return Err(Denial::Invalid(why));
        }
        let name = checked("role", name)?;
        if !self.roles.contains_key(&name) {
            check_number("roles", self.roles.len(), ROLES_MAX)?;
        }
        let mut grants = grants.to_vec();
        grants.sort_unstable();
        grants.dedup();
        changes.put(InternalKey::Role(&name), &grants);
        self.roles.insert(name, grants.into());
        Ok(())
    }

    fn set_user(
        &mut self,
        name: &str,
        roles: Option<&Vec<String>>,
        password: Option<&String>,
        changes: &mut InternalChanges,
    ) -> Result<(), Denial> {
        let name = checked("user", name)?;
        if !self.users.contains_key(&name) {
            check_number("users", self.users.len(), USERS_MAX)?;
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
        let user = Arc::make_mut(&mut self.users).entry(name.clone()).or_default();
        if let Some(roles) = roles {
            user.roles.clone_from(roles);
            user.roles.sort_unstable();
            user.roles.dedup();
        }
        if let Some(password) = password {
            user.password = Some(password.clone());
        }
        changes.put(InternalKey::User(&name), user);
        Ok(())
    }

    /// Takes a token in, and forgets those that have expired.
    fn add_token(
        &mut self,
        id: &str,
        token: &Token,
        at: WallTime,
        changes: &mut InternalChanges,
    ) -> Result<(), Denial> {
        self.drop_tokens(changes, |_, token| !token.is_good(at));
        let id = checked("token", id)?;
        if !self.users.contains_key(&token.user) {
            return Err(unknown("user", &token.user));
        }
        if token.note.len() > NOTE_CHARS_MAX {
            return Err(Denial::Invalid(format!("the note on a token has {NOTE_CHARS_MAX} characters at most")));
        }
        if self.tokens.contains_key(&id) {
            return Err(Denial::Conflict(format!("there is a token {id} already")));
        }
        check_number("tokens", self.tokens.len(), TOKENS_MAX)?;
        let own = self.tokens.iter().filter(|(_, other)| other.user == token.user);
        if own.clone().count() >= USER_TOKENS_MAX {
            // The one that ends first makes room, so that whoever signs in again and again can go on.
            let first = own.filter_map(|(id, other)| Some((other.expires?, id.clone()))).min();
            let (_, first) = first.ok_or_else(|| {
                Denial::Conflict(format!(
                    "{} has {USER_TOKENS_MAX} tokens, the most there can be; revoke some",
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

    fn drop_tokens(&mut self, changes: &mut InternalChanges, goes: impl Fn(&str, &Token) -> bool) {
        self.tokens.retain(|id, token| {
            let goes = goes(id, token);
            if goes {
                changes.set(InternalKey::Token(id), None);
            }
            !goes
        });
    }
}

/// Carries out a change, or refuses it and changes nothing.
pub(super) fn apply(
    internal: &Space,
    applied: &mut Applied,
    change: &UserChange,
    at: WallTime,
) -> Result<Result<(), Rejection>, Error> {
    if applied.level < Level::USERS {
        return Ok(Err(Rejection::LevelTooLow { level: applied.level, needed: Level::USERS }));
    }
    let mut changes = InternalChanges::default();
    if let Err(denial) = applied.users.apply(change, at, &mut changes) {
        return Ok(Err(denial.into()));
    }
    internal::change(internal, applied, changes)?;
    Ok(Ok(()))
}

/// All that there are at a turn.
pub(super) fn load(space: &Space, at: Turn) -> Result<Users, Error> {
    fn all<T: serde::de::DeserializeOwned>(space: &Space, kind: u8, at: Turn) -> Result<BTreeMap<String, T>, Error> {
        let found = internal::page(space, &[kind], None, at, usize::MAX)?;
        let named = |(key, value): (Bytes, Bytes)| {
            let name = String::from_utf8(key[1..].to_vec());
            let name = name.map_err(|error| Error::Damaged(format!("the name of a user, role or token: {error}")))?;
            Ok((name, internal::decode(&value)?))
        };
        found.into_iter().map(named).collect()
    }
    let roles: BTreeMap<String, Vec<Grant>> = all(space, internal::ROLE, at)?;
    Ok(Users(Arc::new(Book {
        is_on: internal::get_as(space, InternalKey::UsersAsked, at)?.unwrap_or(false),
        roles: roles.into_iter().map(|(name, grants)| (name, grants.into())).collect(),
        users: Arc::new(all(space, internal::USER, at)?),
        tokens: all(space, internal::TOKEN, at)?,
    })))
}

#[cfg(test)]
mod tests;
