//! The HTTP requests that users send, each with the permission that it needs and the effect that it asks for.
//!
//! Leaves out: sending them (`users`), and checking the results (`invariants::access`).

use quorate::internals::state::{Grant, KeyScope, Permission, ScopedGrant, UserChange, UserEdit};
use rand::RngExt;
use rand::rngs::SmallRng;
use rand::seq::IndexedRandom;
use serde_json::json;

use crate::sim::jwt::{self, GROUPS, GUEST};
use crate::sim::network::MachineIndex;
use crate::sim::syncs::{FEED, MIRROR, MIRROR_PREFIX};
use crate::sim::users::bearer;

/// The users besides root.
pub(crate) const USERS: [&str; 2] = ["ada", "bob"];

const ROLES: [&str; 2] = ["one", "two"];

/// The prefixes of the keys that users write. They sort before the keys of `clients`.
pub(crate) const PREFIXES: [&str; 2] = ["a/", "b/"];

/// Every value that a user writes begins with this.
pub(crate) const SECRET: &str = "secret-";

/// A token, and the user that it was issued to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Credential {
    pub(crate) token: String,
    pub(crate) user: &'static str,
    /// The groups in the token, if it is a JWT.
    pub(crate) groups: Option<Vec<&'static str>>,
}

impl Credential {
    pub(crate) fn numbered(number: usize, user: &'static str) -> Self {
        Self { token: format!("{number:016x}"), user, groups: None }
    }
}

/// The permission that a request needs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Need {
    Admin,
    /// A permission on a key, or on all keys with a prefix.
    Keys(Permission, String),
    /// To be this user, or an administrator.
    OwnerOrAdmin(&'static str),
}

/// What a request changes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Effect {
    Put { key: String, value: String },
    Delete { key: String },
    EnableAuth,
    Users(UserChange),
    PauseSync { name: String },
}

/// One request.
#[derive(Debug, Clone)]
pub(crate) struct Request {
    pub(crate) id: u64,
    pub(crate) place: MachineIndex,
    pub(crate) method: &'static str,
    pub(crate) uri: String,
    pub(crate) body: Option<String>,
    /// Steps between the head and the body.
    pub(crate) body_delay: u64,
    pub(crate) credential: Option<Credential>,
    pub(crate) need: Need,
    /// `None` for a read.
    pub(crate) effect: Option<Effect>,
    /// Whether a read must reflect all that was committed before it was sent.
    pub(crate) is_linearizable: bool,
}

impl Request {
    fn new(method: &'static str, uri: String, need: Need) -> Self {
        let (body, credential, effect) = (None, None, None);
        Self { id: 0, place: 0, method, uri, body, body_delay: 0, credential, need, effect, is_linearizable: false }
    }

    fn asking(self, effect: Effect, body: Option<String>) -> Self {
        Self { effect: Some(effect), body, ..self }
    }

    pub(crate) fn is_watch(&self) -> bool {
        self.uri.starts_with("/v1/watch")
    }
}

fn pick<T: Copy>(random: &mut SmallRng, all: &[T]) -> T {
    *all.choose(random).expect("not empty")
}

fn set_user(name: &str, roles: &[&str]) -> Request {
    let roles: Vec<String> = roles.iter().map(|role| (*role).to_owned()).collect();
    let body = json!({ "roles": roles }).to_string();
    let change = UserChange::SetUser { name: name.to_owned(), roles: Some(roles), password: None };
    Request::new("PUT", format!("/v1/auth/users/{name}"), Need::Admin).asking(Effect::Users(change), Some(body))
}

/// An anonymous client creates an administrator; the body arrives once the node is ready.
pub(crate) fn anonymous_admin(id: u64, place: MachineIndex) -> Request {
    Request { id, place, body_delay: 600, ..set_user(&format!("stranger{id}"), &["admin"]) }
}

/// An anonymous client reads whatever the node has.
pub(crate) fn anonymous_stale_read(id: u64, place: MachineIndex) -> Request {
    let read = Request::new("GET", "/v1/kv/a/0?consistency=stale".into(), Need::Keys(Permission::Read, "a/0".into()));
    Request { id, place, ..read }
}

/// Draws a request. `tokens` are all that were issued, root's first.
pub(crate) fn draw(random: &mut SmallRng, id: u64, place: MachineIndex, tokens: &[Credential]) -> Request {
    let is_admin = random.random_bool(0.3);
    let request = if is_admin { admin(random, tokens) } else { data(random, id) };
    let user = pick(random, &USERS);
    let credential = match random.random_range(0..20) {
        0..12 if is_admin => tokens.first(),
        0 | 19 => None,
        1 | 18 => tokens.choose(random),
        _ => tokens.iter().rfind(|token| token.user == user),
    };
    let is_slow = request.body.is_some() && random.random_bool(0.5);
    let body_delay = if is_slow { random.random_range(20..900) } else { 0 };
    Request { id, place, credential: credential.cloned(), body_delay, ..request }
}

/// Draws a request with a JWT, or one with which `root` changes a claim mapping.
pub(crate) fn draw_with_claims(random: &mut SmallRng, id: u64, place: MachineIndex, tokens: &[Credential]) -> Request {
    if random.random_bool(0.25) {
        let name = jwt::mapping(pick(random, &GROUPS[..2]));
        let request = if random.random_bool(0.25) {
            let remove = Request::new("DELETE", format!("/v1/auth/users/{name}"), Need::Admin);
            remove.asking(Effect::Users(UserChange::RemoveUser { name }), None)
        } else {
            set_user(&name, pick::<&[&str]>(random, &[&["admin"], &["one"], &["two"], &ROLES, &[]]))
        };
        return Request { id, place, credential: tokens.first().cloned(), ..request };
    }
    let groups = GROUPS.into_iter().filter(|_| random.random_bool(0.6)).collect();
    let user = pick(random, &[GUEST, GUEST, USERS[0]]);
    let credential = Some(Credential { token: "jwt".to_owned(), user, groups: Some(groups) });
    Request { credential, ..draw(random, id, place, tokens) }
}

fn data(random: &mut SmallRng, id: u64) -> Request {
    let prefix = if random.random_bool(0.1) { MIRROR_PREFIX } else { pick(random, &PREFIXES) };
    let key = format!("{prefix}{}", random.random_range(0..3));
    let (path, on_key) = (format!("/v1/kv/{key}"), |right| Need::Keys(right, key.clone()));
    let on_prefix = |right| Need::Keys(right, prefix.to_owned());
    let linearizable = |request: Request| Request { is_linearizable: true, ..request };
    let value = format!("{SECRET}{id}");
    let put = Effect::Put { key: key.clone(), value: value.clone() };
    match random.random_range(0..20) {
        0..7 => Request::new("PUT", path, on_key(Permission::Write)).asking(put, Some(value)),
        7..9 => {
            let body = json!({ "success": [{ "put": { "key": key, "value": value } }] }).to_string();
            Request::new("POST", "/v1/txn".into(), on_key(Permission::Write)).asking(put, Some(body))
        }
        9..11 => {
            Request::new("DELETE", path, on_key(Permission::Write)).asking(Effect::Delete { key: key.clone() }, None)
        }
        11..14 => linearizable(Request::new("GET", path, on_key(Permission::Read))),
        14..16 => Request::new("GET", format!("{path}?consistency=stale"), on_key(Permission::Read)),
        16..18 => linearizable(Request::new("GET", format!("/v1/kv?prefix={prefix}"), on_prefix(Permission::Read))),
        _ => linearizable(Request::new("GET", format!("/v1/watch?prefix={prefix}"), on_prefix(Permission::Watch))),
    }
}

fn admin(random: &mut SmallRng, tokens: &[Credential]) -> Request {
    let (user, role) = (pick(random, &USERS), pick(random, &ROLES));
    let change =
        |method, uri: String, change| Request::new(method, uri, Need::Admin).asking(Effect::Users(change), None);
    match random.random_range(0..40) {
        0..5 => {
            let body = json!({ "user": "root", "token": bearer(&tokens[0]) }).to_string();
            Request::new("POST", "/v1/auth/enable".into(), Need::Admin).asking(Effect::EnableAuth, Some(body))
        }
        5 => change("POST", "/v1/auth/disable".into(), UserChange::TurnOff),
        6..15 => set_role(random, role),
        15 => change("DELETE", format!("/v1/auth/roles/{role}"), UserChange::RemoveRole { name: role.into() }),
        16..29 => set_user(user, pick::<&[&str]>(random, &[&["admin"], &["admin"], &["one"], &["two"], &ROLES, &[]])),
        29..31 => change("DELETE", format!("/v1/auth/users/{user}"), UserChange::RemoveUser { name: user.into() }),
        31..36 => {
            let Some(Credential { token, user, .. }) = tokens.iter().rfind(|token| token.user == user) else {
                return set_user(user, &["admin"]);
            };
            let revoke =
                change("DELETE", format!("/v1/auth/tokens/{token}"), UserChange::RemoveToken { id: token.clone() });
            Request { need: Need::OwnerOrAdmin(user), ..revoke }
        }
        36 => {
            let name = pick(random, &[MIRROR, FEED]).to_owned();
            Request::new("POST", format!("/v1/syncs/{name}/pause"), Need::Admin)
                .asking(Effect::PauseSync { name }, None)
        }
        _ => Request::new("GET", pick(random, &["/v1/auth/users", "/v1/syncs"]).into(), Need::Admin),
    }
}

/// In a request that sets a role, replaces the prefix `a/1` by that key or by a range.
pub(crate) fn with_ranges(request: Request) -> Request {
    let Some(Effect::Users(UserChange::SetRole { name, grants })) = request.effect.clone() else { return request };
    let (narrow, wide): (Vec<_>, Vec<_>) = grants.iter().partition(|grant| grant.prefix == "a/1");
    if narrow.is_empty() {
        return request;
    }
    let (scope, keys) = if request.id.is_multiple_of(2) {
        (KeyScope::Key("a/1".into()), json!({ "key": "a/1" }))
    } else {
        (KeyScope::Range { start: "a/0".into(), end: Some("a/2".into()) }, json!({ "start": "a/0", "end": "a/2" }))
    };
    let on_prefix =
        |grant: &&Grant| json!({ "right": grant.right.name(), "prefix": String::from_utf8_lossy(&grant.prefix) });
    let on_keys = |grant: &&Grant| {
        let mut fields = keys.clone();
        fields["right"] = grant.right.name().into();
        fields
    };
    let (rights, ranges): (Vec<_>, Vec<_>) =
        (wide.iter().map(on_prefix).collect(), narrow.iter().map(on_keys).collect());
    let narrow = narrow.into_iter().map(|grant| ScopedGrant { right: grant.right, scope: scope.clone() });
    let grants = wide.into_iter().map(ScopedGrant::from).chain(narrow).collect();
    let body = json!({ "rights": rights, "ranges": ranges }).to_string();
    request.asking(Effect::Users(UserChange::Edit(UserEdit::SetRole { name, grants })), Some(body))
}

fn set_role(random: &mut SmallRng, name: &str) -> Request {
    let mut draw = |_| {
        let right = pick(
            random,
            &[Permission::Read, Permission::Write, Permission::Write, Permission::Watch, Permission::Lock],
        );
        (right, pick(random, &["", PREFIXES[0], PREFIXES[1], "a/1"]))
    };
    let drawn: Vec<(Permission, &'static str)> = (0..3).map(&mut draw).collect();
    let rights: Vec<_> =
        drawn.iter().map(|(right, prefix)| json!({ "right": right.name(), "prefix": prefix })).collect();
    let grants = drawn.into_iter().map(|(right, prefix)| Grant { right, prefix: prefix.into() }).collect();
    let (change, body) = (UserChange::SetRole { name: name.to_owned(), grants }, json!({ "rights": rights }));
    Request::new("PUT", format!("/v1/auth/roles/{name}"), Need::Admin)
        .asking(Effect::Users(change), Some(body.to_string()))
}
