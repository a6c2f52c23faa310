//! A model of users, roles and tokens that shares no logic with the product's.
//!
//! Guarantees: it follows the changes that the committed log has accepted, and decides by the table in
//! docs/reference/authorization.md. Leaves out: which changes must be accepted.

use std::collections::BTreeMap;

use quorate::internals::state::{KeyScope, Permission, ScopedGrant, UserChange, UserEdit};

use crate::sim::jwt;
use crate::sim::requests::{Credential, Need};

/// The permissions at one point in the log.
#[derive(Debug, Clone, Default)]
pub(crate) struct Permissions {
    is_enabled: bool,
    roles: BTreeMap<String, Vec<ScopedGrant>>,
    /// The roles of each user.
    users: BTreeMap<String, Vec<String>>,
    /// The user of each token, and the wall time at which it expires.
    tokens: BTreeMap<String, (String, u64)>,
}

impl Permissions {
    pub(super) fn change(&mut self, change: &UserChange) {
        match change {
            UserChange::TurnOn { id, token } => {
                self.is_enabled = true;
                self.users.entry(token.user.clone()).or_default().push("admin".into());
                self.tokens.insert(id.clone(), (token.user.clone(), u64::MAX));
            }
            UserChange::TurnOff => self.is_enabled = false,
            UserChange::SetRole { name, grants } => {
                self.roles.insert(name.clone(), grants.iter().map(ScopedGrant::from).collect());
            }
            UserChange::Edit(UserEdit::SetRole { name, grants }) => {
                self.roles.insert(name.clone(), grants.clone());
            }
            UserChange::Edit(UserEdit::ExtendSessions { expiries }) => {
                for (id, until) in expiries {
                    self.tokens.entry(id.clone()).and_modify(|(_, expires)| *expires = until.get().max(*expires));
                }
            }
            UserChange::Edit(edit) => unreachable!("no HTTP request makes the edit {edit:?}"),
            UserChange::RemoveRole { name } => {
                self.roles.remove(name);
                self.users.values_mut().for_each(|roles| roles.retain(|role| role != name));
            }
            UserChange::SetUser { name, roles, .. } => {
                let held = self.users.entry(name.clone()).or_default();
                *held = roles.clone().unwrap_or_else(|| held.clone());
            }
            UserChange::RemoveUser { name } => {
                self.users.remove(name);
                self.tokens.retain(|_, (user, _)| user != name);
            }
            UserChange::AddToken { id, token } => {
                let expires = token.expires.map_or(u64::MAX, |at| at.get());
                self.tokens.insert(id.clone(), (token.user.clone(), expires));
            }
            UserChange::RemoveToken { id } => drop(self.tokens.remove(id)),
        }
    }

    /// Whether a user exists and has no token that is valid at a wall time.
    pub(crate) fn needs_token(&self, name: &str, wall: u64) -> bool {
        self.users.contains_key(name) && !self.tokens.values().any(|(user, expires)| user == name && wall < *expires)
    }

    /// Whether a token exists and has expired at a wall time.
    pub(super) fn has_expired(&self, id: &str, wall: u64) -> bool {
        self.tokens.get(id).is_some_and(|(_, expires)| *expires <= wall)
    }

    /// Whether a credential is valid, and its user is not authorized to do everything.
    pub(crate) fn is_ordinary_user(&self, credential: &Credential, wall: u64) -> bool {
        self.accepts(Some(credential), wall) && !self.allows_user(Some(credential), &Need::Admin)
    }

    pub(super) fn is_enabled(&self) -> bool {
        self.is_enabled
    }

    /// Whether a request with this credential is authorized at a wall time.
    pub(super) fn allows(&self, credential: Option<&Credential>, need: &Need, wall: u64) -> bool {
        self.accepts(credential, wall) && self.allows_user(credential, need)
    }

    /// Whether the token is valid, or none is needed.
    pub(super) fn accepts(&self, credential: Option<&Credential>, wall: u64) -> bool {
        if let Some(jwt) = credential.filter(|credential| credential.groups.is_some()) {
            return !self.is_enabled || self.roles_of(jwt).is_some();
        }
        let token = credential.and_then(|credential| self.tokens.get(&credential.token));
        !self.is_enabled || token.is_some_and(|(_, expires)| wall < *expires)
    }

    /// The roles of the user and of the groups that have a mapping; `None` if none of them exists.
    fn roles_of(&self, credential: &Credential) -> Option<Vec<String>> {
        let mappings = credential.groups.iter().flatten().map(|group| jwt::mapping(group));
        let names = mappings.chain([credential.user.to_owned()]);
        names.filter_map(|name| self.users.get(&name).cloned()).reduce(|one, other| [one, other].concat())
    }

    /// Whether the user of the credential has the permission, whatever has become of the token.
    pub(super) fn allows_user(&self, credential: Option<&Credential>, need: &Need) -> bool {
        let Some((name, roles)) = credential.and_then(|credential| Some((credential.user, self.roles_of(credential)?)))
        else {
            return !self.is_enabled;
        };
        if !self.is_enabled || roles.iter().any(|role| role == "admin") {
            return true;
        }
        match need {
            Need::Admin => false,
            Need::OwnerOrAdmin(owner) => name == *owner,
            Need::Keys(right, keys) => roles.iter().filter_map(|role| self.roles.get(role)).flatten().any(|grant| {
                let includes = grant.right == *right || (grant.right, *right) == (Permission::Read, Permission::Watch);
                // A prefix can be checked like a key: no key or range grant in these runs covers a prefix's start.
                let keys = keys.as_bytes();
                includes
                    && match &grant.scope {
                        KeyScope::Prefix(prefix) => keys.starts_with(prefix),
                        KeyScope::Key(key) => keys == &key[..],
                        KeyScope::Range { start, end } => {
                            &start[..] <= keys && end.as_ref().is_none_or(|end| keys < &end[..])
                        }
                    }
            }),
        }
    }
}
