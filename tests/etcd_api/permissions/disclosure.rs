//! What the responses of every method disclose about the keys of other users.
//!
//! No response or error may hold a value, or a key that the request did not name, unless the caller may read that key.
//! A request whose outcome depends on unreadable keys must be denied, and a denied request must leave nothing behind.

use std::collections::BTreeSet;

use prost_reflect::DescriptorPool;

use super::*;

/// A lease that is granted before authentication is enabled, so it has no owner.
const SHARED_LEASE: i64 = 1;
const ROOTS_LEASE: i64 = 2;

/// A key of another user. One with a lease is a lock claim, which is also how services register.
struct Secret {
    /// The key without its last segment.
    name: &'static str,
    key: &'static str,
    lease: i64,
}

const SECRETS: [Secret; 4] = [
    Secret { name: "a/db", key: "a/db/2", lease: ROOTS_LEASE },
    Secret { name: "a/old", key: "a/old/1", lease: SHARED_LEASE },
    Secret { name: "a/plain", key: "a/plain/hidden", lease: 0 },
    Secret { name: "b/db", key: "b/db/2", lease: ROOTS_LEASE },
];

impl Secret {
    fn value(&self) -> String {
        format!("<value of {}>", self.name)
    }

    fn alone(&self) -> Keys {
        Keys { key: self.key.to_owned(), range_end: String::new() }
    }

    /// Whether a request spells out the key, or its name and lease.
    fn is_named_by(&self, request: &Value) -> bool {
        let is_claim = self.lease != 0 && request["name"] == self.name && request["lease"] == self.lease;
        is_claim || request.to_string().contains(self.key)
    }
}

fn under(name: &str) -> Keys {
    Keys { key: format!("{name}/"), range_end: format!("{name}0") }
}

/// The permission that a request needs, in addition to any permission to write.
#[derive(Clone)]
enum Needs {
    Nothing,
    Read(Keys),
    Admin,
}

/// Requests of a method that are aimed at one secret; `None` if the method does not take keys.
fn key_requests(method: &str, secret: &Secret) -> Option<Vec<(Value, Needs)>> {
    let Secret { name, key, lease } = *secret;
    let spans = [secret.alone(), under(name)];
    let reading = |fields: Value| spans.clone().map(|keys| (keys.with(fields.clone()), Needs::Read(keys)));
    let put = |flag: &str| (json!({"key": key, flag: true}), Needs::Read(secret.alone()));
    let leader = json!({"name": name, "key": key, "lease": lease, "rev": 1});
    Some(match method {
        "Range" | "RangeStream" => {
            ["count_only", "keys_only", "serializable"].iter().flat_map(|flag| reading(json!({*flag: true}))).collect()
        }
        "Put" => vec![put("prev_kv"), put("ignore_value"), (json!({"key": key, "ignore_lease": true}), Needs::Nothing)],
        "DeleteRange" => {
            reading(json!({"prev_kv": true})).into_iter().chain([(json!({"key": key}), Needs::Nothing)]).collect()
        }
        "Txn" => {
            let gets = reading(json!({})).map(|(range, needs)| (json!({"success": [{"request_range": range}]}), needs));
            let compares = [json!({"target": 3, "value": secret.value()}), json!({"target": 2, "mod_revision": 1})];
            let compares =
                compares.into_iter().flat_map(reading).map(|(compare, needs)| (json!({"compare": [compare]}), needs));
            // Repeat each transaction with a write added, because writing transactions take a different code path.
            let with_write = |(txn, needs): (Value, Needs)| {
                let mut writing = txn.clone();
                writing["failure"] = json!([{"request_put": {"key": "a/own"}}]);
                [(txn, needs.clone()), (writing, needs)]
            };
            gets.into_iter().chain(compares).flat_map(with_write).collect()
        }
        "Watch" => reading(json!({"start_revision": 1, "prev_kv": true}))
            .map(|(create, needs)| (json!({"create_request": create}), needs))
            .into(),
        "LeaseTimeToLive" => vec![(json!({"ID": lease, "keys": true}), Needs::Nothing)],
        // These calls never wait: either the lease already holds the lock, or a key without a lease makes them fail.
        "Lock" | "Campaign" => vec![(json!({"name": name, "lease": lease}), Needs::Nothing)],
        "Unlock" => vec![(json!({"key": key}), Needs::Nothing)],
        "Proclaim" | "Resign" => vec![(json!({"leader": leader}), Needs::Nothing)],
        "Observe" if lease == 0 => Vec::new(),
        "Leader" | "Observe" => vec![(json!({"name": name}), Needs::Read(under(name)))],
        _ => return None,
    })
}

/// The requests with which a method is checked.
fn requests(method: &str) -> Vec<(Value, Needs)> {
    if let Some(requests) = SECRETS.iter().map(|secret| key_requests(method, secret)).collect::<Option<Vec<_>>>() {
        return requests.into_iter().flatten().collect();
    }
    let (request, needs) = match method {
        "LeaseGrant" => (json!({"ID": ROOTS_LEASE, "TTL": 600}), Needs::Nothing),
        "LeaseRevoke" | "LeaseKeepAlive" => (json!({"ID": ROOTS_LEASE}), Needs::Admin),
        "LeaseLeases" | "MemberList" | "Alarm" | "Status" | "AuthStatus" => (json!({}), Needs::Nothing),
        "Authenticate" => (json!({"name": "u1", "password": PASSWORD}), Needs::Nothing),
        "UserGet" => (json!({"name": "root"}), Needs::Admin),
        "RoleGet" => (json!({"role": "1-0"}), Needs::Admin),
        "Compact"
        | "MemberAdd"
        | "MemberRemove"
        | "MemberUpdate"
        | "MemberPromote"
        | "Defragment"
        | "Hash"
        | "HashKV"
        | "Snapshot"
        | "MoveLeader"
        | "Downgrade"
        | "AuthEnable"
        | "AuthDisable"
        | "UserAdd"
        | "UserList"
        | "UserDelete"
        | "UserChangePassword"
        | "UserGrantRole"
        | "UserRevokeRole"
        | "RoleAdd"
        | "RoleList"
        | "RoleDelete"
        | "RoleGrantPermission"
        | "RoleRevokePermission" => (json!({}), Needs::Admin),
        _ => panic!("nothing checks what {method} discloses: add requests for it"),
    };
    vec![(request, needs)]
}

/// The methods of etcd's services. gRPC's own services for health and reflection never see the store.
fn methods() -> Vec<String> {
    let pool = DescriptorPool::decode(quorate::internals::etcd_proto::DESCRIPTORS).unwrap();
    let services = pool.services().filter(|service| !service.full_name().starts_with("grpc."));
    services.flat_map(|service| service.methods().map(|method| method.name().to_owned()).collect::<Vec<_>>()).collect()
}

/// The first reply as text; of a watch, also its first events.
async fn response(client: &JsonClient, method: &str, request: &Value) -> String {
    if method != "Watch" {
        return client.call(method, request.clone()).await.to_string();
    }
    let mut replies = client.open(method, stream::iter([request.clone()]).chain(stream::pending()));
    let created = next(&mut replies).await;
    let is_open = created.get("cancel_reason").or(created.get("error")).is_none();
    if is_open { format!("{created} {}", next(&mut replies).await) } else { created.to_string() }
}

async fn put_secrets(root: &JsonClient) {
    let put =
        |secret: &Secret| json!({"request_put": {"key": secret.key, "value": secret.value(), "lease": secret.lease}});
    succeed(root, "DeleteRange", json!({"key": "\0", "range_end": "\0"})).await;
    succeed(root, "Txn", json!({"success": SECRETS.iter().map(put).collect::<Vec<_>>()})).await;
}

/// The state hash and the leases.
async fn state(root: &JsonClient) -> [Value; 2] {
    [
        succeed(root, "Hash", json!({})).await["hash"].take(),
        succeed(root, "LeaseLeases", json!({})).await["leases"].take(),
    ]
}

/// Checks one response, and returns whether it holds a secret.
fn check_response(grants: &Grants, request: &Value, needs: &Needs, response: &str) -> Result<bool, String> {
    let is_allowed = match needs {
        Needs::Nothing => true,
        Needs::Read(keys) => is_granted(grants, READ, keys),
        Needs::Admin => false,
    };
    if !is_allowed && !response.contains("permission denied") {
        return Err("was not denied".to_owned());
    }
    let is_shown = |secret: &&Secret| {
        response.contains(&secret.value()) || response.contains(secret.key) && !secret.is_named_by(request)
    };
    let shown: Vec<&Secret> = SECRETS.iter().filter(is_shown).collect();
    match shown.iter().find(|secret| !is_granted(grants, READ, &secret.alone())) {
        Some(secret) => Err(format!("discloses {}", secret.key)),
        None => Ok(!shown.is_empty()),
    }
}

#[apply(one_worker_test!)]
async fn no_response_discloses_a_key_that_the_caller_may_not_read() {
    let node = support::single_node().await;
    let anonymous = JsonClient::new(&node.url);
    succeed(&anonymous, "LeaseGrant", json!({"ID": SHARED_LEASE, "TTL": 6_000})).await;
    let (root, users) = set_up(&anonymous).await;
    succeed(&root, "LeaseGrant", json!({"ID": ROOTS_LEASE, "TTL": 6_000})).await;
    put_secrets(&root).await;
    let (mut grants, mut reading_methods) = (Grants::new(), BTreeSet::new());
    // The user starts without permissions, and gains one in each round.
    let all = Keys { key: "a".to_owned(), range_end: "\0".to_owned() };
    for grant in [None, Some((WRITE, all)), Some((READ, under("a")))] {
        if let Some((permission, keys)) = grant {
            let perm = keys.with(json!({"permType": permission}));
            succeed(&root, "RoleGrantPermission", json!({"name": "0-0", "perm": perm})).await;
            grants.push((permission, keys));
        }
        let mut before = state(&root).await;
        for method in methods() {
            for (request, needs) in requests(&method) {
                let response = response(&users[0], &method, &request).await;
                let context = format!("{method} {request} with {grants:?}: {response}");
                if check_response(&grants, &request, &needs, &response).unwrap_or_else(|why| panic!("{why}: {context}"))
                {
                    reading_methods.insert(method.clone());
                }
                if state(&root).await != before {
                    assert!(!response.contains("permission denied"), "a denied request had an effect: {context}");
                    put_secrets(&root).await;
                    before = state(&root).await;
                }
            }
        }
    }
    // Show that the check works: it saw these methods return a secret to an authorized user. Lock and Campaign are
    // included because their error names the key that blocks the lock.
    let expected = [
        "Campaign",
        "DeleteRange",
        "Leader",
        "LeaseTimeToLive",
        "Lock",
        "Observe",
        "Put",
        "Range",
        "RangeStream",
        "Txn",
        "Watch",
    ];
    assert_eq!(Vec::from_iter(reading_methods), expected);
}
