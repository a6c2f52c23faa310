//! The settings for large requests, deletes of large ranges, and the alarm `NOSPACE`.

use futures::{StreamExt, stream};
use quorate::internals::etcd_proto::etcdserverpb as pb;
use quorate::internals::etcd_proto::etcdserverpb::alarm_request::AlarmAction;
use quorate::internals::node::Node;
use quorate::internals::raft::Timers;
use quorate::internals::state::Level;
use quorate::server::EtcdConfig;
use quorate::types::limits::TXN_KEYS_MAX;

use super::*;
use crate::etcd_api::cluster::{eventually, eventually_within};
use crate::support::{self, PATIENCE, cluster_with_etcd};

const MIB: usize = 1024 * 1024;
const NO_SPACE: &str = "etcdserver: mvcc: database space exceeded";

fn settings(change: impl FnOnce(&mut EtcdConfig)) -> EtcdConfig {
    let mut config = EtcdConfig::default();
    change(&mut config);
    config
}

async fn patient_client(node: &TestNode) -> Client {
    node.node.raise_level(Level::NEWEST, Node::deadline_in(PATIENCE)).await.unwrap();
    let mut client = connect(&node.url);
    client.metadata.insert("grpc-timeout", "60S".parse().unwrap());
    client
}

async fn count(client: &Client) -> i64 {
    range(client, RangeRequest { count_only: true, ..between("k/", "k0") }).await.unwrap().count
}

#[apply(one_worker_test!)]
async fn a_member_applies_a_transaction_that_its_own_limit_refuses() {
    let cluster = cluster_with_etcd(&[5_000, 2].map(|max| settings(|etcd| etcd.txn_ops_max = Some(max)))).await;
    let (high, low) = (patient_client(&cluster.nodes[0]).await, patient_client(&cluster.nodes[1]).await);
    let puts = |count: usize| all_of((0..count).map(|number| put_op(&format!("k/{number}"), "v")));
    let too_many = "etcdserver: too many operations in txn request";
    assert_error(txn(&high, puts(5_001)).await, Code::InvalidArgument, too_many);
    assert_error(txn(&low, puts(3)).await, Code::InvalidArgument, too_many);
    assert_eq!(revision(txn(&high, puts(5_000)).await.unwrap().header), 2);
    assert_eq!((count(&high).await, count(&low).await), (5_000, 5_000));
}

#[apply(long_tier!)]
#[apply(one_worker_test!)]
async fn the_largest_value_is_replicated_watched_snapshotted_mirrored_and_returned_by_a_write() {
    // On a busy machine, unoptimized code spends longer on this value than the default timers allow.
    let [heartbeat, election_min, election_max] = [1, 10, 20].map(std::time::Duration::from_secs);
    let timers = Timers { heartbeat, election_min, election_max, ..Timers::default() };
    let cluster = support::start_cluster(&[settings(|etcd| etcd.request_bytes_max = Some(32 * MIB)); 2], timers).await;
    let follower = &cluster.nodes[1 - cluster.leader().await];
    let (client, value) = (patient_client(follower).await, "\0".repeat(32 * MIB - 10));
    let too_large = put(&client, "k/aa", &value).await;
    assert_error(too_large, Code::InvalidArgument, "etcdserver: request is too large");
    let start_revision = revision(put(&client, "k/a", &value).await.unwrap().header);

    let create = pb::WatchCreateRequest { key: bytes("k/a"), start_revision, ..Default::default() };
    let request = pb::WatchRequest { request_union: Some(pb::watch_request::RequestUnion::CreateRequest(create)) };
    let requests = stream::iter([request]).chain(stream::pending());
    let mut watch = client.stream::<_, pb::WatchResponse>("/etcdserverpb.Watch/Watch", requests).await.unwrap();
    assert!(watch.message().await.unwrap().unwrap().created);
    assert!(watch.message().await.unwrap().unwrap().events[0].kv.as_ref().unwrap().value == value);
    follower.node.snapshot(Node::deadline_in(PATIENCE)).await.unwrap();

    let standby = single_node().await;
    let copy = patient_client(&standby).await;
    let mirror = json!({"source": [follower.url], "data": [{"from": "k/", "into": "k/"}]});
    assert_eq!(Http::new(&standby.url).send("PUT", "/v1/syncs/m", &[], mirror.to_string()).await.status(), 201);
    // On a busy machine, the mirror's first read times out after 30 s. It allows the second one 120 s.
    eventually_within(std::time::Duration::from_secs(30 + 120) + PATIENCE, async || count(&copy).await == 1).await;
    assert!(get(&copy, "k/a").await.unwrap().kvs[0].value == value);

    let deleted = delete(&client, DeleteRangeRequest { prev_kv: true, ..delete_of("k/a", "") }).await.unwrap();
    assert!(deleted.prev_kvs[0].value == value);
}

#[apply(long_tier!)]
#[apply(one_worker_test!)]
async fn a_range_above_the_limit_of_a_transaction_is_deleted_in_parts() {
    let (node, keys) = (single_node().await, TXN_KEYS_MAX as i64 + 1);
    let client = patient_client(&node).await;
    scale::fill(&node, keys, "").await;
    let before = revision(txn(&client, all_of([put_op("k", ""), put_op("k0", "")])).await.unwrap().header);
    let atomic = txn(&client, all_of([delete_op("k/", "k0")])).await;
    assert_eq!(atomic.unwrap_err().code(), Code::InvalidArgument);
    let response = delete(&client, delete_of("k/", "k0")).await.unwrap();
    assert_eq!((response.deleted, revision(response.header)), (keys, before + 11));
    assert_eq!(super::keys(&range(&client, between("a", "z")).await.unwrap().kvs), "kk0");
}

async fn alarm(client: &Client, action: AlarmAction, member_id: u64) -> Vec<u64> {
    let request = pb::AlarmRequest { action: action.into(), member_id, alarm: pb::AlarmType::Nospace.into() };
    let response: pb::AlarmResponse = client.unary("/etcdserverpb.Maintenance/Alarm", request).await.unwrap();
    response.alarms.iter().map(|alarm| alarm.member_id).collect()
}

async fn status(client: &Client) -> pb::StatusResponse {
    client.unary("/etcdserverpb.Maintenance/Status", pb::StatusRequest {}).await.unwrap()
}

async fn has_no_space(client: &Client) -> bool {
    status(client).await.errors.iter().any(|error| error.contains("NOSPACE"))
}

#[apply(one_worker_test!)]
async fn a_write_above_the_quota_of_the_store_raises_nospace_until_it_is_disarmed_or_would_fit() {
    let cluster = cluster_with_etcd(&[settings(|etcd| etcd.quota_bytes = Some(10_000)); 2]).await;
    let (client, other) = (&patient_client(&cluster.nodes[0]).await, &patient_client(&cluster.nodes[1]).await);
    let (node, value) = (&cluster.nodes[0].node, "v".repeat(6_000));
    eventually(async || node.local_quotas().get(b"").is_some_and(|quota| quota.used_bytes.is_some())).await;
    assert_eq!(status(client).await.db_size_quota, 10_000);
    let id = put(client, "tenant/a", &value).await.unwrap().header.unwrap().member_id;

    node.set_quota("tenant/".into(), 10, true, Node::deadline_in(PATIENCE)).await.unwrap();
    assert_error(put(client, "tenant/b", "v").await, Code::ResourceExhausted, NO_SPACE);
    eventually(async || node.alarms().await.unwrap().0.iter().any(|(_, alarm)| alarm.name == "quota_full")).await;
    assert!(alarm(other, AlarmAction::Get, 0).await.is_empty() && !has_no_space(client).await);

    assert_error(put(client, "b", &value).await, Code::ResourceExhausted, NO_SPACE);
    assert!(has_no_space(client).await);
    eventually(async || alarm(other, AlarmAction::Get, 0).await == [id]).await;
    assert_eq!(alarm(other, AlarmAction::Deactivate, id).await, [id]);
    assert!(!has_no_space(client).await);

    assert_error(put(client, "b", &value).await, Code::ResourceExhausted, NO_SPACE);
    delete(client, delete_of("tenant/a", "")).await.unwrap();
    eventually(async || !has_no_space(client).await).await;
    put(client, "b", &value).await.unwrap();
}

#[apply(one_worker_test!)]
async fn a_restart_with_a_higher_quota_raises_the_limit() {
    let (dir, peers) = (tempfile::tempdir().unwrap(), support::bind());
    for (limit, fits) in [(100, false), (1_000, true)] {
        let etcd = settings(|etcd| etcd.quota_bytes = Some(limit));
        let node = support::single_node_with_etcd_in(dir.path(), peers.try_clone().unwrap(), etcd).await;
        let is_set = |quota: quorate::internals::state::Quota| quota.limit_bytes == limit && quota.used_bytes.is_some();
        eventually(async || node.node.local_quotas().get(b"").is_some_and(is_set)).await;
        assert_eq!(put(&patient_client(&node).await, "k", &"v".repeat(500)).await.is_ok(), fits);
        tokio::task::spawn_blocking(move || drop(node)).await.unwrap();
    }
}

#[apply(one_worker_test!)]
async fn a_put_conflicts_with_overlapping_deletes_in_any_order() {
    let (_node, client) = start().await;
    for ranges in
        [[("a", "f"), ("b", "c")], [("b", "c"), ("a", "f")], [("c", "f"), ("a", "d")], [("a", "f"), ("a", "b")]]
    {
        for (key, conflicts) in [("A", false), ("a", true), ("e", true), ("f", false)] {
            let operations = ranges.map(|(start, end)| delete_op(start, end)).into_iter().chain([put_op(key, "")]);
            assert_eq!(txn(&client, all_of(operations)).await.is_err(), conflicts, "{key} in {ranges:?}");
        }
    }
}
