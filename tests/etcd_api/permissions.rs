//! Checks random requests by users with random key, range and prefix grants against a simple model of permissions.
//!
//! A request must be denied exactly if it could read or change a key without permission, in whatever branch of a
//! transaction. A denied request changes nothing. `disclosure` checks the responses of every method by the same model.

mod disclosure;

use futures::{StreamExt, stream};
use rand::rngs::SmallRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use serde_json::{Value, json};

use crate::etcd_api::differential::grpc::{JsonClient, next};
use crate::support;

const USERS: usize = 3;
const ROUNDS: usize = 6;
const REQUESTS_PER_USER: usize = 40;
const PASSWORD: &str = "long enough";

/// etcd's numbers of the permission types.
const READ: u64 = 0;
const WRITE: u64 = 1;
const READ_WRITE: u64 = 2;

/// A key, or a range in etcd's notation.
#[derive(Debug, Clone, PartialEq)]
struct Keys {
    key: String,
    range_end: String,
}

impl Keys {
    fn random(random: &mut SmallRng) -> Self {
        let mut text = || -> String {
            let mut text = String::from(*['a', 'b', 'c'].choose(random).unwrap());
            text.extend([None, None, Some('\0'), Some('/'), Some('a')].choose(random).unwrap());
            text
        };
        let (one, other) = (text(), text());
        let (key, range_end) = match random.random_range(0..8) {
            0 => (one, "\0".to_owned()),
            1 | 2 => {
                let (rest, last) = one.split_at(one.len() - 1);
                (one.clone(), format!("{rest}{}", char::from(last.as_bytes()[0] + 1)))
            }
            3 | 4 if one != other => (one.clone().min(other.clone()), one.max(other)),
            _ => (one, String::new()),
        };
        Self { key, range_end }
    }

    fn contains(&self, key: &str) -> bool {
        match self.range_end.as_str() {
            "" => key == self.key,
            "\0" => key >= self.key.as_str(),
            end => key >= self.key.as_str() && key < end,
        }
    }

    /// The first key after this key or range. Not meaningful for an open-ended range.
    fn successor(&self) -> String {
        if self.range_end.is_empty() { format!("{}\0", self.key) } else { self.range_end.clone() }
    }

    fn with(&self, mut fields: Value) -> Value {
        (fields["key"], fields["range_end"]) = (json!(self.key), json!(self.range_end));
        fields
    }
}

type Grants = Vec<(u64, Keys)>;

/// Whether the grants cover all of `keys`. A gap can begin only at the start of `keys` or right after a grant.
fn is_granted(grants: &Grants, permission: u64, keys: &Keys) -> bool {
    let mut candidates = grants.iter().map(|(_, granted)| granted.successor()).chain([keys.key.clone()]);
    candidates.all(|key| {
        let covers = |(has, granted): &(u64, Keys)| [permission, READ_WRITE].contains(has) && granted.contains(&key);
        !keys.contains(&key) || grants.iter().any(covers)
    })
}

/// A method with its request, the keys that it is about, and the permissions that it needs for them.
fn random_request(random: &mut SmallRng) -> (&'static str, Value, Keys, &'static [u64]) {
    let mut keys = Keys::random(random);
    let prev_kv: bool = random.random();
    let write: &[u64] = if prev_kv { &[READ, WRITE] } else { &[WRITE] };
    let (mut method, field, mut request, needs): (_, _, _, &[u64]) = match random.random_range(0..5) {
        0 => {
            keys.range_end.clear();
            ("Put", "request_put", json!({"key": keys.key, "prev_kv": prev_kv}), write)
        }
        1 => ("DeleteRange", "request_delete_range", keys.with(json!({"prev_kv": prev_kv})), write),
        2 => {
            let flag = *["count_only", "keys_only", "serializable"].choose(random).unwrap();
            ("Range", "request_range", keys.with(json!({flag: random.random::<bool>()})), &[READ])
        }
        3 => ("Txn", "request_txn", json!({"compare": [keys.with(json!({"version": 0}))]}), &[READ]),
        _ => return ("Watch", json!({"create_request": keys.with(json!({}))}), keys, &[READ]),
    };
    for depth in 0..random.random_range(0..3) {
        let (branch, field) =
            (*["success", "failure"].choose(random).unwrap(), if depth == 0 { field } else { "request_txn" });
        (method, request) = ("Txn", json!({branch: [{field: request}]}));
    }
    (method, request, keys, needs)
}

async fn succeed(client: &JsonClient, method: &str, request: Value) -> Value {
    let reply = client.call(method, request.clone()).await;
    assert_eq!(reply.get("error"), None, "{method} {request}");
    reply
}

/// Enables authentication. Returns the clients of root and of the users; user N has the roles `N-0` and `N-1`.
async fn set_up(anonymous: &JsonClient) -> (JsonClient, Vec<JsonClient>) {
    let names: Vec<String> = (0..USERS).map(|user| format!("u{user}")).chain(["root".to_owned()]).collect();
    for name in &names {
        succeed(anonymous, "UserAdd", json!({"name": name, "password": PASSWORD})).await;
    }
    for (user, role) in (0..USERS).flat_map(|user| [0, 1].map(|role| (user, format!("{user}-{role}")))) {
        succeed(anonymous, "RoleAdd", json!({"name": role})).await;
        succeed(anonymous, "UserGrantRole", json!({"user": names[user], "role": role})).await;
    }
    succeed(anonymous, "UserGrantRole", json!({"user": "root", "role": "root"})).await;
    succeed(anonymous, "AuthEnable", json!({})).await;
    let mut clients = Vec::new();
    for name in names {
        let reply = succeed(anonymous, "Authenticate", json!({"name": name, "password": PASSWORD})).await;
        clients.push(anonymous.with_token(reply["token"].as_str()));
    }
    (clients.pop().unwrap(), clients)
}

async fn is_denied(client: &JsonClient, method: &str, request: &Value) -> bool {
    let reply = match method {
        "Watch" => next(&mut client.open(method, stream::iter([request.clone()]).chain(stream::pending()))).await,
        _ => client.call(method, request.clone()).await,
    };
    let error = reply.get("error").or(reply.get("cancel_reason")).map(|error| error.as_str().unwrap());
    assert!(error.is_none_or(|error| error.ends_with("etcdserver: permission denied")), "{request}: {reply}");
    error.is_some()
}

#[apply(long_tier!)]
#[apply(one_worker_test!)]
async fn a_request_is_denied_exactly_if_it_reaches_a_key_without_a_grant() {
    let node = support::single_node().await;
    let (root, users) = set_up(&JsonClient::new(&node.url)).await;
    let revision = async || succeed(&root, "Range", json!({"key": "a"})).await["header"]["revision"].clone();
    let mut random = SmallRng::seed_from_u64(38);
    let (mut allowed, mut denied) = (0, 0);
    for (user, client) in users.iter().enumerate().cycle().take(USERS * ROUNDS) {
        let mut grants = Grants::new();
        for _ in 0..random.random_range(1..7) {
            let (permission, keys) = (random.random_range(0..3), Keys::random(&mut random));
            // A second grant for the same keys would replace the first.
            if grants.iter().all(|(_, granted)| *granted != keys) {
                let (name, perm) = (format!("{user}-{}", grants.len() % 2), keys.with(json!({"permType": permission})));
                succeed(&root, "RoleGrantPermission", json!({"name": name, "perm": perm})).await;
                grants.push((permission, keys));
            }
        }
        let requests = (0..REQUESTS_PER_USER).map(|_| random_request(&mut random));
        let (granted, refused): (Vec<_>, Vec<_>) =
            requests.partition(|(_, _, keys, needs)| needs.iter().all(|needed| is_granted(&grants, *needed, keys)));
        let before = revision().await;
        for (method, request, ..) in &refused {
            assert!(is_denied(client, method, request).await, "{method} {request} was allowed with {grants:?}");
        }
        assert_eq!(revision().await, before, "a denied request changed a key");
        for (method, request, ..) in &granted {
            assert!(!is_denied(client, method, request).await, "{method} {request} was denied with {grants:?}");
        }
        (allowed, denied) = (allowed + granted.len(), denied + refused.len());
        for (at, (_, keys)) in grants.iter().enumerate() {
            succeed(&root, "RoleRevokePermission", keys.with(json!({"role": format!("{user}-{}", at % 2)}))).await;
        }
    }
    assert!(allowed > 70 && denied > 70, "{allowed} allowed, {denied} denied");
}
