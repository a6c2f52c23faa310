//! Authorization fails closed: requests whose body arrives late, on old data and on new, and restarts.
//!
//! Method: a request with `Expect: 100-continue` shows when the node has admitted its head and waits for the body.

use std::process::Command;

use quorate::internals::state::Level;
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::TcpStream;
use tokio::time::{Instant, sleep, timeout};

use crate::cluster_process::access::issuer;
use crate::cluster_process::process::{Cluster, Member, PATIENCE, POLL, Settings, address, http};

/// A data directory at format level 1.
const OLD_DATA: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/fixtures/cluster-c32aca7.tar.gz");

/// A request whose head was admitted and whose body is still to be sent.
struct Pending {
    connection: BufReader<TcpStream>,
    line: String,
    body: String,
}

impl Pending {
    /// Sends the head. The error is the status that refused it, or 0 if the node does not listen.
    async fn open(node: &Member, authorization: &str, line: &str, body: &Value) -> Result<Self, u16> {
        let mut connection = BufReader::new(TcpStream::connect(&node.client_addr).await.map_err(|_| 0_u16)?);
        let body = body.to_string();
        let credentials =
            if authorization.is_empty() { String::new() } else { format!("authorization: {authorization}\r\n") };
        let length = body.len();
        let head = format!(
            "{line} HTTP/1.1\r\nhost: n\r\n{credentials}expect: 100-continue\r\ncontent-length: {length}\r\n\r\n"
        );
        connection.write_all(head.as_bytes()).await.unwrap();
        let mut pending = Self { connection, line: line.to_owned(), body };
        match pending.status().await {
            100 => Ok(pending),
            refused => Err(refused),
        }
    }

    async fn status(&mut self) -> u16 {
        loop {
            let mut line = String::new();
            let read = timeout(PATIENCE, self.connection.read_line(&mut line)).await.unwrap().unwrap();
            assert!(read > 0, "{}: the connection was closed", self.line);
            if let Some(rest) = line.strip_prefix("HTTP/1.1 ") {
                return rest[..3].parse().unwrap();
            }
        }
    }

    /// Sends the head of an anonymous request that creates an administrator, and no body. Returns the status that
    /// refuses it.
    async fn anonymous_status(node: &Member) -> u16 {
        let admin = json!({ "roles": ["admin"], "password": "long enough" });
        match Self::open(node, "", "PUT /v1/auth/users/x", &admin).await {
            // A node sends `100 Continue` even for a request that it rejects, so read the final status.
            Ok(mut pending) => pending.status().await,
            Err(status) => status,
        }
    }

    /// Sends the body, and checks the status of the response.
    async fn ends_with(mut self, expected: u16) {
        let is_answered = self.connection.buffer().len() > 2 || self.connection.get_ref().try_read(&mut [0]).is_ok();
        assert!(!is_answered, "{}: the head was not admitted", self.line);
        self.connection.write_all(self.body.as_bytes()).await.unwrap();
        assert_eq!(self.status().await, expected, "{}", self.line);
    }
}

async fn ask(node: &Member, authorization: &str, line: &str, body: Value) -> (u16, Value) {
    let (method, path) = line.split_once(' ').unwrap();
    let mut request = http().request(method.parse().unwrap(), node.url(path)).timeout(PATIENCE);
    if !authorization.is_empty() {
        request = request.header("authorization", authorization);
    }
    let response = request.body(if body.is_null() { String::new() } else { body.to_string() }).send().await.unwrap();
    (response.status().as_u16(), response.json().await.unwrap_or_default())
}

async fn request_ok(node: &Member, authorization: &str, line: &str, body: Value) -> Value {
    let (status, reply) = ask(node, authorization, line, body).await;
    assert!(status < 300, "{line}: {reply}");
    reply
}

fn bearer(reply: &Value) -> String {
    format!("Bearer {}", reply["token"].as_str().unwrap())
}

async fn enable(node: &Member) -> String {
    bearer(&request_ok(node, "", "POST /v1/auth/enable", json!({ "user": "root" })).await)
}

/// Creates the administrator `eve`, and returns her new token.
async fn second_admin(node: &Member, root: &str) -> Value {
    request_ok(node, root, "PUT /v1/auth/users/eve", json!({ "roles": ["admin"] })).await;
    request_ok(node, root, "POST /v1/auth/tokens", json!({ "user": "eve" })).await
}

/// Starts a new node or, with `is_old`, one whose data is from a level where `apply` checks no credentials.
async fn single(is_old: bool, flags: &[&str]) -> Cluster {
    let addresses = [address()];
    let mut cluster = Cluster::prepare_behind(&Settings::flags(flags), &addresses, &addresses).await;
    if is_old {
        assert!(Command::new("tar").args(["-xzf", OLD_DATA, "-C"]).arg(cluster.dir.path()).status().unwrap().success());
        std::fs::rename(cluster.dir.path().join("node"), &cluster.nodes[0].dir).unwrap();
        cluster.nodes[0].initial_cluster = None;
    }
    cluster.start_all().await;
    cluster
}

/// Admits one request of each kind that has a body and that `eve` could use to change the cluster.
async fn pending_changes(node: &Member, authorization: &str) -> Vec<Pending> {
    let changes = [
        ("PUT /v1/auth/users/eve", json!({ "roles": ["admin"], "password": "long enough" })),
        ("PUT /v1/auth/roles/all", json!({ "rights": [{ "right": "admin", "prefix": "" }] })),
        ("POST /v1/auth/tokens", json!({ "user": "root" })),
        ("PUT /v1/quotas/a", json!({ "limit_bytes": 1 })),
        ("POST /v1/compact", json!({ "revision": 1 })),
        ("POST /v1/cluster/level", json!({ "level": Level::NEWEST.get() })),
        ("POST /v1/cluster/leader", json!({ "to": 1 })),
        ("POST /v1/cluster/members?dry_run=true", json!({ "name": "n9", "peer_addr": node.peer_addr })),
        ("POST /v1/cluster/witness?dry_run=true", json!({ "url": node.dir })),
        ("PATCH /v1/cluster/members/1", json!({ "zone": "elsewhere" })),
        ("PATCH /v1/backups/main", json!({})),
        ("POST /v1/backups/main/run", json!({})),
        (
            "PUT /v1/syncs/copy?paused=true",
            json!({ "source": [node.url("")], "data": [{ "from": "a/", "into": "b/" }] }),
        ),
        ("PUT /v1/kv/late", json!("v")),
        ("POST /v1/txn", json!({ "success": [{ "put": { "key": "late", "value": "v" } }] })),
    ];
    let mut pending = Vec::new();
    for (line, body) in changes {
        let opened = Pending::open(node, authorization, line, &body).await;
        pending.push(opened.unwrap_or_else(|status| panic!("{line}: {status}")));
    }
    pending
}

async fn all_end_with(pending: Vec<Pending>, status: u16) {
    for request in pending {
        request.ends_with(status).await;
    }
}

#[apply(concurrent_test!)]
async fn a_pending_request_is_authorized_when_its_body_arrives() {
    for is_old in [true, false] {
        let cluster = single(is_old, &[]).await;
        let node = &cluster.nodes[0];
        let anonymous = pending_changes(node, "").await;
        let second_enable = Pending::open(node, "", "POST /v1/auth/enable", &json!({ "user": "eve" })).await.unwrap();
        let root = enable(node).await;
        all_end_with(anonymous, 401).await;
        second_enable.ends_with(409).await;

        let revoke = |token: &Value| format!("DELETE /v1/auth/tokens/{}", token["id"].as_str().unwrap());
        let token = second_admin(node, &root).await;
        let pending = pending_changes(node, &bearer(&token)).await;
        request_ok(node, &root, &revoke(&token), Value::Null).await;
        all_end_with(pending, 401).await;

        let pending = pending_changes(node, &bearer(&second_admin(node, &root).await)).await;
        request_ok(node, &root, "PUT /v1/auth/users/eve", json!({ "roles": [] })).await;
        all_end_with(pending, 403).await;

        let pending = pending_changes(node, &bearer(&second_admin(node, &root).await)).await;
        request_ok(node, &root, "DELETE /v1/auth/users/eve", Value::Null).await;
        all_end_with(pending, 401).await;

        assert_eq!(ask(node, &root, "GET /v1/auth/users/eve", Value::Null).await.0, 404);
        assert_eq!(ask(node, &root, "GET /v1/kv/late", Value::Null).await.0, 404);
        // A caller that keeps its permission is served, however late its body is.
        Pending::open(node, &root, "PUT /v1/kv/late", &json!("v")).await.unwrap().ends_with(201).await;
    }
}

#[apply(long_tier!)]
#[apply(concurrent_test!)]
async fn a_pending_request_fails_once_its_password_is_changed_or_its_jwt_has_expired() {
    let dir = tempfile::tempdir().unwrap();
    let keys = dir.path().join("jwks.json");
    let sign = issuer(&keys);
    let flags = ["--jwt-keys", keys.to_str().unwrap(), "--jwt-issuer", "test", "--jwt-audience", "quorate"];
    for is_old in [true, false] {
        let cluster = single(is_old, &flags).await;
        let node = &cluster.nodes[0];
        let root = enable(node).await;
        request_ok(node, &root, "PUT /v1/auth/users/eve", json!({ "roles": ["admin"], "password": "password" })).await;
        // eve:password
        let pending = pending_changes(node, "Basic ZXZlOnBhc3N3b3Jk").await;
        request_ok(node, &root, "PUT /v1/auth/users/eve", json!({ "password": "another one" })).await;
        all_end_with(pending, 401).await;

        let (jwt, pending) = loop {
            let expires = quorate::internals::clock::wall().get() / 1_000 + 2;
            let jwt =
                format!("Bearer {}", sign(&json!({ "sub": "eve", "iss": "test", "aud": "quorate", "exp": expires })));
            let put = Pending::open(node, &jwt, "PUT /v1/kv/late", &json!("v")).await;
            let role = Pending::open(node, &jwt, "PUT /v1/auth/roles/late", &json!({ "rights": [] })).await;
            match (put, role) {
                (Ok(put), Ok(role)) => break (jwt, vec![put, role]),
                _ => assert!(quorate::internals::clock::wall().get() / 1_000 >= expires, "a valid JWT was refused"),
            }
        };
        let deadline = Instant::now() + PATIENCE;
        while ask(node, &jwt, "GET /v1/auth", Value::Null).await.0 != 401 {
            assert!(Instant::now() < deadline, "the JWT does not expire");
            sleep(POLL).await;
        }
        all_end_with(pending, 401).await;
    }
}

#[apply(concurrent_test!)]
async fn a_node_that_has_not_joined_refuses_all_but_probes_and_monitoring() {
    let mut cluster = Cluster::prepare(&Settings::default()).await;
    let node = &mut cluster.nodes[0];
    node.start();
    crate::cluster_process::recovering::await_log(node, "starting").await;
    assert_eq!(Pending::anonymous_status(node).await, 503);
    for path in ["/v1/auth", "/v1/auth/users", "/v1/auth/tokens", "/v1/syncs", "/v1/kv/a?consistency=stale"] {
        assert_eq!(ask(node, "", &format!("GET {path}"), Value::Null).await.0, 503, "{path}");
    }
    for path in ["/healthz", "/v1/status", "/metrics"] {
        assert_eq!(ask(node, "", &format!("GET {path}"), Value::Null).await.0, 200, "{path}");
    }
}

/// Starts a node, and sends anonymous requests from its first moment until it answers that authentication is required.
async fn assert_rejects_anonymous_from_start(node: &mut Member, is_alone: bool) {
    node.start();
    let deadline = Instant::now() + PATIENCE;
    loop {
        assert!(Instant::now() < deadline, "{} does not start", node.name);
        let put = Pending::anonymous_status(node).await;
        assert!(matches!(put, 0 | 401 | 503), "{}: {put}", node.name);
        if put == 0 {
            sleep(POLL / 10).await;
            continue;
        }
        let (status, reply) = ask(node, "", "GET /v1/kv/secret?consistency=stale", Value::Null).await;
        assert!(matches!(status, 401 | 503), "{}: {status} {reply}", node.name);
        // Without a quorum the node may never learn that the `auth enable` entry was committed.
        if status == 401 || (is_alone && reply["detail"].as_str().unwrap().contains("enables authentication")) {
            return;
        }
    }
}

#[apply(concurrent_test!)]
async fn no_member_serves_anonymous_requests_after_a_kill_right_after_authentication_was_enabled() {
    let mut cluster = Cluster::start(&Settings::default()).await;
    let leader = cluster.leader().await;
    let (follower, absent) = ((leader + 1) % 3, (leader + 2) % 3);
    request_ok(&cluster.nodes[leader], "", "PUT /v1/kv/secret", json!("v")).await;
    request_ok(&cluster.nodes[absent], "", "GET /v1/kv/secret", Value::Null).await;
    cluster.nodes[absent].terminate().await;
    enable(&cluster.nodes[follower]).await;
    cluster.nodes[follower].kill();
    cluster.nodes[leader].kill();
    for at in [follower, leader] {
        assert_rejects_anonymous_from_start(&mut cluster.nodes[at], true).await;
        cluster.nodes[at].kill();
    }
    cluster.nodes[follower].start();
    cluster.nodes[leader].start();
    cluster.nodes[follower].ready().await;
    // This member never received the `auth enable` entry, so it must ask its peers before it serves.
    assert_rejects_anonymous_from_start(&mut cluster.nodes[absent], false).await;
}

#[apply(concurrent_test!)]
async fn a_member_that_restarts_without_a_quorum_serves_stale_reads_if_authentication_was_never_enabled() {
    let mut cluster = Cluster::start(&Settings::default()).await;
    request_ok(&cluster.nodes[0], "", "PUT /v1/kv/a", json!("v")).await;
    request_ok(&cluster.nodes[0], "", "GET /v1/kv/a", Value::Null).await;
    cluster.nodes[1].kill();
    cluster.nodes[2].kill();
    let node = &mut cluster.nodes[0];
    node.terminate().await;
    node.start();
    let deadline = Instant::now() + PATIENCE;
    let read = async || http().get(node.url("/v1/kv/a?consistency=stale")).send().await.map(|read| read.status());
    while !read().await.is_ok_and(|status| status == 200) {
        assert!(Instant::now() < deadline, "no stale read is served");
        sleep(POLL).await;
    }
}

#[apply(long_tier!)]
#[apply(concurrent_test!)]
async fn a_foreign_cluster_with_auth_enabled_at_a_members_address_does_not_block_anonymous_writes() {
    let mut cluster = Cluster::start(&Settings::default()).await;
    let reachable = "quorate_member_reachable{member=\"n3\"}";
    let (own, other) = cluster.nodes.split_at_mut(2);
    let (own, other) = (&own[0], &mut other[0]);
    other.kill();
    let taken = std::mem::replace(&mut other.peer_addr, address());
    (other.dir, other.initial_cluster) = (other.dir.with_file_name("other"), Some(format!("n3={taken}")));
    other.start();
    other.ready().await;
    for _ in 0..40 {
        crate::cluster_process::catch_up::put(other, "key", Vec::new()).await;
    }
    request_ok(other, "", "POST /v1/auth/enable", json!({ "user": "root" })).await;
    other.kill();
    crate::cluster_process::alarms::reaches(own, reachable, 0.0).await;
    other.peer_addr = taken;
    other.start();
    crate::cluster_process::alarms::reaches(own, reachable, 1.0).await;
    crate::cluster_process::catch_up::put(own, "key", Vec::new()).await;
}
