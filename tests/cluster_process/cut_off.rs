//! Requests and long-running clients at a partitioned member fail or fail over without waiting for their deadline.

use std::fs::File;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use futures::future::join_all;
use quorate::client::{Client, Expiry, ReadOptions, WriteOptions};
use quorate::types::{Key, LeaseId};
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use crate::cluster_process::links::Links;
use crate::cluster_process::process::{Cluster, PATIENCE, POLL, Settings, http};

/// The deadline of each request.
const DEADLINE: &str = "55s";

/// Far less than the deadline, and enough for four election timeouts on a busy machine.
const ANSWERED_WITHIN: Duration = Duration::from_secs(25);

/// Sends a request with a long deadline, and checks that the response comes early. Returns the status and the body.
async fn ask(cluster: &Cluster, at: usize, request: &str, body: Value) -> (u16, Value) {
    let (method, path) = request.split_once(' ').unwrap();
    let mut call = http().request(method.parse().unwrap(), cluster.nodes[at].url(path));
    if !body.is_null() {
        call = call.json(&body);
    }
    let response = call.header("quorate-timeout", DEADLINE).timeout(ANSWERED_WITHIN).send().await;
    let response = response.unwrap_or_else(|error| panic!("{request} at {}: {error:?}", cluster.nodes[at].name));
    (response.status().as_u16(), response.json().await.unwrap_or_default())
}

/// A client that retries until it succeeds, and tries the member `first` first.
fn client(cluster: &Cluster, first: usize) -> Client {
    Client::builder().endpoints(endpoints_from(cluster, first)).timeout(PATIENCE).retry_writes(true).build().unwrap()
}

fn endpoints_from(cluster: &Cluster, first: usize) -> Vec<String> {
    let mut endpoints = cluster.endpoints();
    endpoints.rotate_left(first);
    endpoints
}

fn key(name: &str) -> Key {
    Key::new(name.to_owned()).unwrap()
}

async fn grant(client: &Client, ttl_seconds: u64) -> LeaseId {
    LeaseId::new(client.grant_lease(ttl_seconds).await.unwrap().value.id)
}

async fn exists(client: &Client, name: &str) -> bool {
    client.get(&key(name), ReadOptions::default()).await.unwrap().value.is_some()
}

async fn until(what: &str, mut holds: impl AsyncFnMut() -> bool) {
    let deadline = Instant::now() + PATIENCE;
    while !holds().await {
        assert!(Instant::now() < deadline, "not within {PATIENCE:?}: {what}");
        sleep(POLL).await;
    }
}

/// Makes each member write once. It then has a connection to the leader, on which its next request is sent at once.
async fn write_through_all(cluster: &Cluster) {
    for at in 0..cluster.nodes.len() {
        client(cluster, at).put(&key("warm"), "v".into(), WriteOptions::default()).await.unwrap();
    }
}

/// If every client has a write in flight when the leader is cut off, all clients are blocked until those writes end.
#[apply(long_tier!)]
#[apply(concurrent_test!)]
async fn requests_in_flight_to_a_leader_that_is_cut_off_end_long_before_their_deadline() {
    let (cluster, links) = Links::start(&Settings::default()).await;
    let lease = grant(&client(&cluster, 0), 600).await;
    write_through_all(&cluster).await;
    let leader = cluster.leader().await;
    let keepalive = format!("POST /v1/leases/{lease}/keepalive");
    links.isolate(leader, 3);
    let renewed = async || {
        let (status, body) = ask(&cluster, (leader + 2) % 3, &keepalive, Value::Null).await;
        // On a busy machine, the next leader may lose its quorum for a moment.
        assert!(status == 200 || body["retryable"] == true, "{body}");
        status == 200
    };
    let (own, forwarded, ()) = tokio::join!(
        ask(&cluster, leader, "PUT /v1/kv/own", json!(1)),
        ask(&cluster, (leader + 1) % 3, "PUT /v1/kv/forwarded", json!(1)),
        until("the next leader renews the lease", renewed),
    );
    println!("{own:?}\n{forwarded:?}");

    // The old leader receives the forwarded write only now.
    links.heal();
    write_through_all(&cluster).await;
    for (name, (status, body)) in [("own", own), ("forwarded", forwarded)] {
        let is_there = exists(&client(&cluster, 0), name).await;
        match (status, body["outcome"].as_str()) {
            (504, Some("unknown")) => {}
            // On a busy machine, the request may arrive after the member has noticed the cut.
            (503, Some("not_applied")) => assert!(!is_there, "{name} was rejected and applied"),
            (201, _) => assert!(is_there, "{name} was acknowledged and lost"),
            _ => panic!("{name}: {status} {body}"),
        }
    }
}

/// The hard case: this follower still reaches its leader, and gets a heartbeat from it now and then.
#[apply(long_tier!)]
#[apply(concurrent_test!)]
async fn a_follower_in_a_minority_with_its_leader_rejects_requests_before_their_deadline() {
    let (mut cluster, links) = Links::start_far(&Settings::default(), 5, Duration::ZERO).await;
    let client = client(&cluster, 0);
    let (holder, waiter) = (grant(&client, 600).await, grant(&client, 600).await);
    client.lock(&key("lock"), holder, 0).await.unwrap();
    let leader = cluster.leader().await;
    let follower = (leader + 1) % 5;
    let waiting = ask(&cluster, follower, "POST /v1/locks/lock", json!({"lease": waiter.get(), "wait_seconds": 55}));
    let others = async {
        until("the waiter is queued", async || exists(&client, &format!("lock/{:x}", waiter.get())).await).await;
        links.part(&[leader, follower], &[2, 3, 4].map(|after| (leader + after) % 5));
        let keepalive = format!("POST /v1/leases/{holder}/keepalive");
        let requests = [
            ("GET /v1/kv/k", Value::Null),
            ("GET /v1/kv/k?consistency=stale&min_revision=1000", Value::Null),
            (keepalive.as_str(), Value::Null),
            ("POST /v1/cluster/leader", json!({"to": follower + 1})),
        ];
        join_all(requests.map(|(request, body)| ask(&cluster, follower, request, body))).await
    };
    let (waited, mut responses) = tokio::join!(waiting, others);
    responses.extend([waited, ask(&cluster, follower, "PUT /v1/kv/rejected", json!(1)).await]);
    for (status, body) in &responses {
        assert_eq!(
            (*status, &body["outcome"], &body["retryable"]),
            (503, &json!("not_applied"), &json!(true)),
            "{body}"
        );
    }
    assert_eq!(cluster.nodes[follower].status().await.unwrap().leader, None);

    links.heal();
    cluster.nodes[follower].ready().await;
    write_through_all(&cluster).await;
    assert!(!exists(&client, "rejected").await);
}

/// A command that runs until its test ends.
struct Running {
    child: Child,
    output: PathBuf,
}

impl Running {
    fn start(cluster: &Cluster, first: usize, name: &str, line: &str) -> Self {
        let output = cluster.dir.path().join(format!("{name}.out"));
        let file = File::create(&output).unwrap();
        let mut command = Command::new(env!("CARGO_BIN_EXE_quorate"));
        command.args(line.split(' ')).env_clear().env("QUORATE_ENDPOINT", endpoints_from(cluster, first).join(","));
        command.stdin(Stdio::null()).stdout(file.try_clone().unwrap()).stderr(file);
        Self { child: command.spawn().unwrap(), output }
    }

    fn output(&self) -> String {
        std::fs::read_to_string(&self.output).unwrap()
    }

    #[track_caller]
    fn assert_runs(&mut self) {
        assert!(self.child.try_wait().unwrap().is_none(), "{} has ended: {}", self.output.display(), self.output());
    }

    async fn prints(&mut self, text: &str) {
        until(&format!("{} has '{text}'", self.output.display()), async || {
            self.assert_runs();
            self.output().contains(text)
        })
        .await;
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

#[apply(long_tier!)]
#[apply(concurrent_test!)]
async fn long_running_commands_fail_over_from_a_partitioned_member() {
    const TTL_SECONDS: u64 = 10;
    let (cluster, links) = Links::start(&Settings::default()).await;
    let leader = cluster.leader().await;
    let (member, client) = ((leader + 1) % 3, client(&cluster, leader));
    let put = async |name: &str, lease| {
        client.put_expiring(&key(name), "v".into(), Expiry::Lease(lease), WriteOptions::default()).await.unwrap()
    };
    let blocker = grant(&client, 600).await;
    client.campaign(&key("election"), "first".to_owned(), blocker, 0).await.unwrap();
    let start = |name, line: &str| Running::start(&cluster, member, name, line);
    let mut watch = start("watch", "watch --prefix election/ --from 1");
    let mut candidate = start("elect", &format!("elect election second --ttl {TTL_SECONDS}s"));
    let mut holder = start("lock", &format!("lock held --ttl {TTL_SECONDS}s"));
    let kept = grant(&client, TTL_SECONDS).await;
    put("kept", kept).await;
    let mut keepalive = start("keepalive", &format!("lease keepalive {kept}"));
    holder.prints("the lock is held").await;
    watch.prints("second").await;

    links.isolate(member, 3);
    // Once this lease has expired, so has every other that was not renewed after the cut.
    put("election/expiring/key", grant(&client, TTL_SECONDS).await).await;
    client.revoke_lease(blocker).await.unwrap();
    candidate.prints("the lock is held").await;
    watch.prints("delete\telection/expiring/key").await;
    assert_eq!(watch.output().lines().count(), 5, "each change once: {}", watch.output());
    assert!(exists(&client, "kept").await);
    [&mut keepalive, &mut holder, &mut candidate].into_iter().for_each(Running::assert_runs);
}
