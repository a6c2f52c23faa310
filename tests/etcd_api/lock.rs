//! etcd's Lock and Election services, through gRPC, and their locks through HTTP and etcd's client-side recipe.

use futures::stream;
use quorate::internals::etcd_proto::Client;
use quorate::internals::etcd_proto::v3electionpb::{
    CampaignRequest, CampaignResponse, LeaderKey, LeaderRequest, LeaderResponse, ProclaimRequest, ProclaimResponse,
    ResignRequest, ResignResponse,
};
use quorate::internals::etcd_proto::v3lockpb::{LockRequest, LockResponse, UnlockRequest, UnlockResponse};
use serde_json::{Value, json};
use tokio::task::JoinHandle;
use tokio::time::timeout;
use tonic::{Code, Status, Streaming};

use crate::etcd_api::client::{assert_error, bytes, connect, get, with_token};
use crate::etcd_api::lease::{attach, grant, revoke};
use crate::etcd_api::transport::{eventually, with_metadata};
use crate::etcd_api::watch::{Watches, add_user, ask, enable_auth, set_role, shown, under};
use crate::http::{Http, Refused, refused};
use crate::support::{self, PATIENCE};

async fn lock(client: &Client, name: &str, lease: i64) -> Result<LockResponse, Status> {
    client.unary("/v3lockpb.Lock/Lock", LockRequest { name: bytes(name), lease }).await
}

async fn unlock(client: &Client, key: &str) -> Result<UnlockResponse, Status> {
    client.unary("/v3lockpb.Lock/Unlock", UnlockRequest { key: bytes(key) }).await
}

/// Asks for the lock `l`, and returns once the claim is in the queue that `claims` watches.
async fn enqueue(client: &Client, lease: i64, claims: &mut Watches) -> JoinHandle<Result<LockResponse, Status>> {
    let client = client.clone();
    let waiting = tokio::spawn(async move { lock(&client, "l", lease).await });
    while !claims.next().await.events.iter().any(|event| event.kv.as_ref().unwrap().lease == lease) {}
    waiting
}

async fn outcome<T>(waiting: JoinHandle<T>) -> T {
    timeout(PATIENCE, waiting).await.expect("the wait ends").unwrap()
}

/// Grants leases, and watches the claims to the lock `l`.
async fn prepare(client: &Client, leases: &[i64]) -> Watches {
    for lease in leases {
        grant(client, *lease, 600).await.unwrap();
    }
    let mut claims = Watches::open(client).await;
    claims.create(under("l")).await;
    claims
}

#[apply(one_worker_test!)]
async fn locks_taken_through_grpc_http_and_etcds_client_side_recipe_exclude_each_other() {
    let node = support::single_node().await;
    let (client, http) = (connect(&node.url), Http::new(&node.url));
    let mut claims = prepare(&client, &[-31, 2, i64::MAX]).await;
    let is_refused =
        Refused { body: json!({ "lease": 2 }).to_string(), ..refused("POST", "/v1/locks/l", 409, "lock_held") };
    // What `etcdctl lock` puts.
    attach(&client, "l/7fffffffffffffff", i64::MAX).await;
    let waiting = enqueue(&client, -31, &mut claims).await;
    http.refused(&is_refused).await;
    assert!(!waiting.is_finished());
    let released = unlock(&client, "l/7fffffffffffffff").await.unwrap().header.unwrap().revision;
    let held = outcome(waiting).await.unwrap();
    assert_eq!((held.key, held.header.unwrap().revision), (bytes("l/-1f"), released));
    assert_eq!(lock(&client, "l", -31).await.unwrap().key, "l/-1f", "the holder asks again");
    http.refused(&is_refused).await;

    ask(&http, "none", "DELETE", "/v1/locks/l?lease=-31", Value::Null).await;
    ask(&http, "none", "POST", "/v1/locks/l", json!({ "lease": 2 })).await;
    claims.until_progress().await;
    let waiting = enqueue(&client, -31, &mut claims).await;
    let revoked = revoke(&client, 2).await.unwrap().header.unwrap().revision;
    assert_eq!(outcome(waiting).await.unwrap().header.unwrap().revision, revoked);
}

#[apply(one_worker_test!)]
async fn a_lock_waiter_leaves_the_queue_when_its_request_is_canceled_or_its_lease_is_revoked() {
    let node = support::single_node().await;
    let client = connect(&node.url);
    let mut claims = prepare(&client, &[1, 2, 3]).await;
    assert_error(lock(&client, "l", 9).await, Code::Unknown, "etcdserver: requested lease not found");
    assert_error(unlock(&client, "").await, Code::Unknown, "etcdserver: key is not provided");
    lock(&client, "l", 1).await.unwrap();
    enqueue(&client, 2, &mut claims).await.abort();
    assert_eq!(shown(&claims.next().await.events), "-l/2@4");
    let waiting = enqueue(&client, 3, &mut claims).await;
    revoke(&client, 3).await.unwrap();
    assert_error(outcome(waiting).await, Code::Unknown, "mutex: session is expired");

    let without_lease = lock(&client, "other", 0).await.unwrap().key;
    let lease = get(&client, std::str::from_utf8(&without_lease).unwrap()).await.unwrap().kvs[0].lease;
    assert_eq!(without_lease, format!("other/{lease:x}"));
}

#[apply(one_worker_test!)]
async fn a_lock_waiter_keeps_its_queue_position_across_a_failover() {
    let mut cluster = support::cluster(3).await;
    let leader = cluster.leader().await;
    let client = connect(&cluster.nodes[(leader + 1) % 3].url);
    let mut claims = prepare(&client, &[1, 2, 3]).await;
    lock(&connect(&cluster.nodes[leader].url), "l", 1).await.unwrap();
    let (first, second) = (enqueue(&client, 3, &mut claims).await, enqueue(&client, 2, &mut claims).await);
    cluster.stop(leader).await;
    for (holder, waiting) in [("l/1", first), ("l/3", second)] {
        let released = unlock(&client, holder).await.unwrap().header.unwrap().revision;
        assert_eq!(outcome(waiting).await.unwrap().header.unwrap().revision, released);
    }
}

#[apply(long_tier!)]
#[apply(one_worker_test!)]
async fn a_lock_waiter_gets_unavailable_when_its_member_loses_the_quorum() {
    let mut cluster = support::cluster(2).await;
    let leader = cluster.leader().await;
    let client = connect(&cluster.nodes[leader].url);
    let mut claims = prepare(&client, &[1, 2]).await;
    lock(&client, "l", 1).await.unwrap();
    let waiting = enqueue(&client, 2, &mut claims).await;
    cluster.stop(1 - leader).await;
    assert_error(outcome(waiting).await, Code::Unavailable, "etcdserver: no leader");
}

#[apply(one_worker_test!)]
async fn locking_needs_the_lock_permission_and_a_waiter_that_loses_the_permission_is_denied() {
    let node = support::single_node().await;
    let (client, http) = (connect(&node.url), Http::new(&node.url));
    let root = enable_auth(&http).await;
    let (admin, ada) =
        (with_token(&client, &root), with_token(&client, &add_user(&http, &root, "ada", &[("lock", "l/")]).await));
    let mut claims = prepare(&admin, &[1]).await;
    grant(&ada, 2, 600).await.unwrap();
    let denied = "etcdserver: permission denied";
    assert_error(lock(&ada, "other", 2).await, Code::Unknown, denied);
    let own = lock(&ada, "l/without-lease", 0).await.unwrap();
    unlock(&ada, str::from_utf8(&own.key).unwrap()).await.unwrap();
    lock(&ada, "l", 2).await.unwrap();
    unlock(&ada, "l/2").await.unwrap();
    lock(&admin, "l", 1).await.unwrap();
    assert_error(unlock(&ada, "l/1").await, Code::Unknown, denied);
    claims.until_progress().await;
    let waiting = enqueue(&ada, 2, &mut claims).await;
    set_role(&http, &root, "ada", &[]).await;
    assert_error(outcome(waiting).await, Code::Unknown, denied);
    assert_eq!(get(&admin, "l/2").await.unwrap().count, 0);
}

async fn campaign(client: Client, lease: i64, value: &str) -> LeaderKey {
    let request = CampaignRequest { name: bytes("l"), lease, value: bytes(value) };
    let response: CampaignResponse = client.unary("/v3electionpb.Election/Campaign", request).await.unwrap();
    response.leader.unwrap()
}

async fn proclaim(client: &Client, leader: Option<&LeaderKey>, value: &str) -> Result<ProclaimResponse, Status> {
    client
        .unary("/v3electionpb.Election/Proclaim", ProclaimRequest { leader: leader.cloned(), value: bytes(value) })
        .await
}

async fn resign(client: &Client, leader: &LeaderKey) -> i64 {
    let request = ResignRequest { leader: Some(leader.clone()) };
    let response: ResignResponse = client.unary("/v3electionpb.Election/Resign", request).await.unwrap();
    response.header.unwrap().revision
}

#[apply(one_worker_test!)]
async fn an_observer_sees_every_leader_and_every_value_in_order() {
    let node = support::single_node().await;
    let (client, http) = (connect(&node.url), Http::new(&node.url));
    let mut claims = prepare(&client, &[1, 2]).await;
    let name = LeaderRequest { name: bytes("l") };
    let leader = async || client.unary::<_, LeaderResponse>("/v3electionpb.Election/Leader", name.clone()).await;
    assert_error(leader().await, Code::Unknown, "election: no leader");
    let mut observer: Streaming<LeaderResponse> =
        client.stream("/v3electionpb.Election/Observe", stream::iter([name.clone()])).await.unwrap();
    let mut observed = async || timeout(PATIENCE, observer.message()).await.unwrap().unwrap().unwrap().kv.unwrap();

    let first = campaign(client.clone(), 1, "one").await;
    assert_eq!(first, LeaderKey { name: bytes("l"), key: bytes("l/1"), rev: 2, lease: 1 });
    assert_eq!(observed().await, get(&client, "l/1").await.unwrap().kvs[0]);
    let second = tokio::spawn(campaign(client.clone(), 2, "two"));
    while !shown(&claims.next().await.events).contains("l/2") {}
    proclaim(&client, Some(&first), "uno").await.unwrap();
    proclaim(&client, Some(&LeaderKey { lease: 0, ..first.clone() }), "eins").await.unwrap();
    let current = leader().await.unwrap().kv.unwrap();
    assert_eq!((current.value, current.version, current.lease), (bytes("eins"), 3, 1));
    assert_eq!(ask(&http, "none", "GET", "/v1/elections/l", Value::Null).await["value"], "eins");
    assert_eq!((resign(&client, &first).await, resign(&client, &first).await), (6, 6));
    assert_eq!(outcome(second).await.rev, 3);
    assert_error(proclaim(&client, Some(&first), "late").await, Code::Unknown, "election: not leader");
    assert_error(proclaim(&client, None, "").await, Code::Unknown, "\"leader\" field must be provided");
    for value in ["uno", "eins", "two"] {
        assert_eq!(observed().await.value, value);
    }
}

#[apply(long_tier!)]
#[apply(one_worker_test!)]
async fn a_lock_waiter_without_require_leader_waits_out_a_short_outage() {
    let (dir, peers) = (tempfile::tempdir().unwrap(), support::bind());
    let first = support::single_node_in(dir.path(), peers.try_clone().unwrap()).await;
    grant(&connect(&first.url), 1, 600).await.unwrap();
    let second = support::joining_node("n2", &first, support::bind()).await;
    eventually("both vote", async || second.node.cluster().await.unwrap().members.iter().all(|one| one.voter)).await;
    let client = connect(&second.url);
    let mut claims = prepare(&client, &[2, 3]).await;
    lock(&client, "l", 1).await.unwrap();
    let patient = enqueue(&client, 2, &mut claims).await;
    let strict = enqueue(&with_metadata(&client, "hasleader", "true"), 3, &mut claims).await;
    tokio::task::spawn_blocking(move || drop(first)).await.unwrap();
    assert_error(outcome(strict).await, Code::Unavailable, "etcdserver: no leader");
    let _first = support::single_node_in(dir.path(), peers).await;
    unlock(&client, "l/1").await.unwrap();
    assert_eq!(outcome(patient).await.unwrap().key, "l/2");
}
