//! etcd's Lease service, through gRPC, and its leases through HTTP.

use futures::{TryStreamExt, future, stream};
use quorate::internals::etcd_proto::Client;
use quorate::internals::etcd_proto::etcdserverpb::{
    LeaseGrantRequest, LeaseGrantResponse, LeaseKeepAliveRequest, LeaseKeepAliveResponse, LeaseLeasesRequest,
    LeaseLeasesResponse, LeaseRevokeRequest, LeaseRevokeResponse, LeaseTimeToLiveRequest, LeaseTimeToLiveResponse,
    PutRequest, PutResponse,
};
use quorate::types::{Key, LeaseId};
use serde_json::{Value, json};
use tonic::{Code, Status};

use crate::etcd_api::client::{assert_error, bytes, connect, get, with_token};
use crate::etcd_api::watch::{Watches, add_user, ask, enable_auth, under};
use crate::http::{Http, refused};
use crate::support;

pub(crate) async fn grant(client: &Client, id: i64, ttl: i64) -> Result<LeaseGrantResponse, Status> {
    client.unary("/etcdserverpb.Lease/LeaseGrant", LeaseGrantRequest { ttl, id }).await
}

pub(crate) async fn revoke(client: &Client, id: i64) -> Result<LeaseRevokeResponse, Status> {
    client.unary("/etcdserverpb.Lease/LeaseRevoke", LeaseRevokeRequest { id }).await
}

pub(crate) async fn attach(client: &Client, key: &str, lease: i64) {
    let request = PutRequest { key: bytes(key), lease, ..PutRequest::default() };
    let _: PutResponse = client.unary("/etcdserverpb.KV/Put", request).await.unwrap();
}

pub(crate) async fn time_to_live(client: &Client, id: i64, keys: bool) -> Result<LeaseTimeToLiveResponse, Status> {
    client.unary("/etcdserverpb.Lease/LeaseTimeToLive", LeaseTimeToLiveRequest { id, keys }).await
}

pub(crate) async fn list(client: &Client) -> Vec<i64> {
    try_list(client).await.unwrap()
}

pub(crate) async fn try_list(client: &Client) -> Result<Vec<i64>, Status> {
    let all: LeaseLeasesResponse = client.unary("/etcdserverpb.Lease/LeaseLeases", LeaseLeasesRequest {}).await?;
    Ok(all.leases.iter().map(|lease| lease.id).collect())
}

/// Renews leases on one stream, and returns the id and TTL of each response.
pub(crate) async fn keep_alive(client: &Client, ids: &[i64]) -> Result<Vec<(i64, i64)>, Status> {
    let requests: Vec<_> = ids.iter().map(|id| LeaseKeepAliveRequest { id: *id }).collect();
    let responses = client.stream("/etcdserverpb.Lease/LeaseKeepAlive", stream::iter(requests)).await?;
    responses.map_ok(|response: LeaseKeepAliveResponse| (response.id, response.ttl)).try_collect().await
}

#[apply(one_worker_test!)]
async fn leases_have_the_ids_bounds_and_errors_of_etcd() {
    let node = support::single_node().await;
    let client = connect(&node.url);
    let picked = grant(&client, 0, 600).await.unwrap();
    assert!((1..1 << 53).contains(&picked.id) && picked.header.unwrap().revision == 1);
    revoke(&client, picked.id).await.unwrap();
    for (id, asked, granted) in [(1, -5, 2), (2, 1, 2), (i64::MAX, 600, 600), (i64::MIN, 9_000_000_000, 9_000_000_000)]
    {
        let lease = grant(&client, id, asked).await.unwrap();
        assert_eq!((lease.id, lease.ttl), (id, granted));
    }
    assert_error(grant(&client, 3, 9_000_000_001).await, Code::OutOfRange, "etcdserver: too large lease TTL");
    assert_error(grant(&client, i64::MIN, 5).await, Code::FailedPrecondition, "etcdserver: lease already exists");
    assert_error(revoke(&client, 3).await, Code::NotFound, "etcdserver: requested lease not found");
    assert!(list(&client).await.ends_with(&[i64::MAX, i64::MIN]));
    let renewed = keep_alive(&client, &[i64::MAX, 3, 0, i64::MIN]).await.unwrap();
    assert_eq!(renewed, [(i64::MAX, 600), (3, 0), (0, 0), (i64::MIN, 9_000_000_000)]);

    for key in ["b", "a"] {
        attach(&client, key, i64::MAX).await;
    }
    let status = time_to_live(&client, i64::MAX, true).await.unwrap();
    assert!((500..600).contains(&status.ttl), "{status:?}");
    assert_eq!((status.granted_ttl, status.keys), (600, vec![bytes("a"), bytes("b")]));
    assert!(time_to_live(&client, i64::MAX, false).await.unwrap().keys.is_empty());
    assert_eq!(revoke(&client, i64::MAX).await.unwrap().header.unwrap().revision, 4);
    let gone = time_to_live(&client, i64::MAX, true).await.unwrap();
    assert_eq!((gone.id, gone.ttl, gone.granted_ttl, gone.header.unwrap().revision), (i64::MAX, -1, 0, 4));
    assert_eq!(get(&client, "a").await.unwrap().count, 0);
}

#[apply(one_worker_test!)]
async fn the_http_api_returns_and_accepts_every_lease_id_as_a_string() {
    let node = support::single_node().await;
    let (client, http) = (connect(&node.url), Http::new(&node.url));
    let ask = async |method: &str, path: &str, body| ask(&http, "none", method, path, body).await;
    let rust = quorate::client::Client::builder().endpoints([node.url.clone()]).build().unwrap();
    for id in [7, 7_587_848_875_712_345_679, -31_i64] {
        let (text, number) = (id.to_string(), id.cast_unsigned());
        let granted = ask("POST", "/v1/leases", json!({ "id": text, "ttl_seconds": 600 })).await;
        assert_eq!(granted, json!({ "id": number, "id_string": text, "ttl_seconds": 600 }));
        let put = ask("PUT", &format!("/v1/kv/a?lease={id}"), Value::Null).await;
        assert_eq!((&put["lease"], &put["lease_string"]), (&json!(number), &json!(text)));
        let compare = json!([{ "key": "a", "target": "lease", "op": "==", "value": text }]);
        let success = json!([{ "put": { "key": "b", "value": "", "lease": text } }]);
        assert!(http.txn(json!({ "compare": compare, "success": success })).await.succeeded);
        let below_zero = json!({ "compare": [{ "key": "a", "target": "lease", "op": "<", "value": 0 }] });
        assert_eq!(http.txn(below_zero).await.succeeded, id < 0);
        assert_eq!(get(&client, "b").await.unwrap().kvs[0].lease, id);
        assert_eq!(ask("GET", "/v1/kv?prefix=b", Value::Null).await["items"][0]["lease_string"], text);
        assert_eq!(ask("GET", &format!("/v1/leases/{id}"), Value::Null).await["id_string"], text);
        assert_eq!(ask("POST", "/v1/locks/l", json!({ "lease": text })).await["lease_string"], text);

        let (lease, name) = (LeaseId::from_signed(id), Key::new("l").unwrap());
        assert_eq!(rust.lock(&name, lease, 0).await.unwrap().value.lease, number);
        rust.unlock(&name, lease).await.unwrap();
        assert_eq!(rust.keep_lease_alive(lease, None).await.unwrap().value.id, number);
        assert!(rust.leases(lease).await.unwrap().value.leases.is_empty());
        assert_eq!(rust.revoke_lease(lease).await.unwrap().value.deleted, 2);
    }
    for path in ["/v1/leases/18446744073709551616", "/v1/leases/-9223372036854775809", "/v1/leases?after=1.5"] {
        http.refused(&refused("GET", path, 400, "bad_request")).await;
    }
}

#[apply(one_worker_test!)]
async fn a_lease_id_may_be_negative_or_very_large() {
    let node = support::single_node().await;
    let http = Http::new(&node.url);
    for id in ["9007199254740991", "9007199254740992", "-31"] {
        ask(&http, "none", "POST", "/v1/leases", json!({ "id": id, "ttl_seconds": 600 })).await;
    }
}

#[apply(one_worker_test!)]
async fn leases_survive_a_failover_and_each_expires_at_a_separate_revision() {
    let mut cluster = support::cluster(3).await;
    let leader = cluster.leader().await;
    let client = connect(&cluster.nodes[(leader + 1) % 3].url);
    grant(&client, -1, 600).await.unwrap();
    let mut watches = Watches::open(&client).await;
    watches
        .create(quorate::internals::etcd_proto::etcdserverpb::WatchCreateRequest { filters: vec![0], ..under("p") })
        .await;
    let hold = async |id: i64| {
        grant(&client, id, 4).await.unwrap();
        future::join(attach(&client, &format!("p/{id}/a"), id), attach(&client, &format!("p/{id}/b"), id)).await;
    };
    future::join_all((1..=5).map(&hold)).await;
    // The new leader restarts all TTLs at the same instant.
    cluster.stop(leader).await;
    assert_eq!(keep_alive(&client, &[-1]).await.unwrap(), [(-1, 600)]);
    let mut deleted = Vec::new();
    while deleted.len() < 10 {
        deleted.extend(watches.next().await.events.into_iter().map(|event| event.kv.unwrap()));
    }
    for (revision, keys) in (12..).zip(deleted.chunks(2)) {
        assert_eq!(
            (keys[0].mod_revision, keys[1].mod_revision, &keys[0].key[..3]),
            (revision, revision, &keys[1].key[..3])
        );
    }
    assert_eq!(list(&client).await, [-1]);
}

#[apply(one_worker_test!)]
async fn a_user_can_not_revoke_renew_or_inspect_the_lease_of_another_user() {
    let node = support::single_node().await;
    let (client, http) = (connect(&node.url), Http::new(&node.url));
    let root = enable_auth(&http).await;
    let ada = with_token(&client, &add_user(&http, &root, "ada", &[("write", "a/"), ("read", "a/open")]).await);
    let bob = with_token(&client, &add_user(&http, &root, "bob", &[("write", "a/")]).await);
    assert_error(grant(&client, 5, 600).await, Code::InvalidArgument, "etcdserver: user name is empty");
    grant(&ada, 5, 600).await.unwrap();
    for key in ["a/open", "a/unreadable"] {
        attach(&ada, key, 5).await;
    }
    let denied = "etcdserver: permission denied";
    assert_error(revoke(&bob, 5).await, Code::PermissionDenied, denied);
    assert_error(keep_alive(&bob, &[5]).await, Code::PermissionDenied, denied);
    assert_error(time_to_live(&bob, 5, true).await, Code::PermissionDenied, denied);
    assert_eq!((list(&bob).await, list(&ada).await), (vec![], vec![5]));
    assert_eq!(time_to_live(&ada, 5, true).await.unwrap().keys, [bytes("a/open")]);
    assert_eq!(keep_alive(&ada, &[5]).await.unwrap(), [(5, 600)]);
}

#[apply(one_worker_test!)]
async fn a_denied_keepalive_ends_its_stream_after_the_responses_before_it() {
    let node = support::single_node().await;
    let (client, http) = (connect(&node.url), Http::new(&node.url));
    let root = enable_auth(&http).await;
    let ada = with_token(&client, &add_user(&http, &root, "ada", &[("write", "a/")]).await);
    let bob = with_token(&client, &add_user(&http, &root, "bob", &[("write", "a/")]).await);
    grant(&ada, 5, 600).await.unwrap();
    grant(&bob, 6, 700).await.unwrap();
    let requests = stream::iter([6, 7, 5, 6].map(|id| LeaseKeepAliveRequest { id }));
    let mut responses = bob.stream("/etcdserverpb.Lease/LeaseKeepAlive", requests).await.unwrap();
    for expected in [(6, 700), (7, 0)] {
        let response: LeaseKeepAliveResponse = responses.try_next().await.unwrap().unwrap();
        assert_eq!((response.id, response.ttl), expected);
    }
    assert_error(responses.try_next().await, Code::PermissionDenied, "etcdserver: permission denied");
}

#[apply(one_worker_test!)]
async fn ten_thousand_keepalives_at_a_follower_share_a_few_requests_to_the_leader() {
    let cluster = support::cluster(3).await;
    let follower = &cluster.nodes[(cluster.leader().await + 1) % 3];
    let (client, http) = (connect(&follower.url), Http::new(&follower.url));
    future::try_join_all((1..=20).map(|id| grant(&client, id, 600 + id))).await.unwrap();
    let forwarded = async || -> u64 {
        let metrics = http.get("/metrics").await.text().await.unwrap();
        let is_wanted = |line: &&str| line.starts_with("quorate_peer_calls_total") && line.contains("\"forward\"");
        metrics.lines().filter(is_wanted).map(|line| line.rsplit(' ').next().unwrap().parse::<u64>().unwrap()).sum()
    };
    let before = forwarded().await;
    let ids: Vec<i64> = (1..=25).cycle().take(10_000).collect();
    let expected: Vec<_> = ids.iter().map(|id| (*id, if *id <= 20 { 600 + id } else { 0 })).collect();
    assert!(keep_alive(&client, &ids).await.unwrap() == expected, "each response has its request's position and TTL");
    let calls = forwarded().await - before;
    assert!((1..100).contains(&calls), "{calls} requests");
}

#[apply(one_worker_test!)]
async fn leases_are_listed_in_the_order_of_their_expiry() {
    let node = support::single_node().await;
    let client = connect(&node.url);
    for (id, ttl) in [(1, 9_000), (4, 600), (3, 600), (2, 600)] {
        grant(&client, id, ttl).await.unwrap();
    }
    assert_eq!(list(&client).await, [4, 3, 2, 1]);
    keep_alive(&client, &[4]).await.unwrap();
    assert_eq!(list(&client).await, [3, 2, 4, 1]);
}
