//! The calls with which etcd's Go client opens a watch, at a member whose leader has died.

use futures::{StreamExt, stream};
use quorate::internals::etcd_proto::Client;
use quorate::internals::etcd_proto::etcdserverpb::watch_request::RequestUnion;
use quorate::internals::etcd_proto::etcdserverpb::{
    AuthenticateRequest, RangeRequest, WatchCreateRequest, WatchRequest, WatchResponse,
};
use tokio::time::{Instant, sleep};
use tonic::Status;

use crate::cluster_process::process::{Cluster, PATIENCE, POLL, Settings};
use crate::cluster_process::slow_requests::{grpc, grpc_put};

/// Returns once the watch is created. A `start_revision` of 0 means none.
async fn create_watch(client: &Client, start_revision: i64) -> Result<(), Status> {
    let create = WatchCreateRequest { key: "k".into(), start_revision, ..WatchCreateRequest::default() };
    let request = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
    let requests = stream::iter([request]).chain(stream::pending());
    let mut responses = client.stream::<_, WatchResponse>("/etcdserverpb.Watch/Watch", requests).await?;
    assert!(responses.message().await?.unwrap().created);
    Ok(())
}

fn is_no_leader(result: Result<(), Status>) -> bool {
    result.is_err_and(|status| status.message() == "etcdserver: no leader")
}

#[apply(concurrent_test!)]
async fn a_sign_in_and_a_watch_without_a_start_wait_for_a_leader_until_the_member_is_cut_off() {
    let mut cluster = Cluster::start(&Settings::default()).await;
    let survivor = cluster.follower().await;
    let client = grpc(&cluster.nodes[survivor]);
    grpc_put(&client).await.unwrap();
    cluster.converged().await;
    for offset in [1, 2] {
        cluster.nodes[(survivor + offset) % 3].kill();
    }
    let mut strict = client.clone();
    strict.metadata.insert("hasleader", "true".parse().unwrap());
    let read = RangeRequest { key: "k".into(), serializable: true, ..RangeRequest::default() };
    let deadline = Instant::now() + PATIENCE;
    while !is_no_leader(strict.unary("/etcdserverpb.KV/Range", read.clone()).await) {
        assert!(Instant::now() < deadline, "the member still has a leader");
        sleep(POLL).await;
    }

    let is_cut_off = async || is_no_leader(create_watch(&strict, 1).await);
    let sign_in = async {
        let request = AuthenticateRequest { name: "ada".into(), password: "correct horse".into() };
        assert!(is_no_leader(strict.unary("/etcdserverpb.Auth/Authenticate", request).await));
        is_cut_off().await
    };
    let watch = async {
        create_watch(&client, 0).await.unwrap();
        is_cut_off().await
    };
    assert_eq!(tokio::join!(sign_in, watch), (true, true), "whether the sign-in and the watch have waited");
}
