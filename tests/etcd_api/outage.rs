//! Calls at a member that has no leader, or was removed.

use std::time::Duration;

use quorate::internals::etcd_proto::etcdserverpb::{
    MemberRemoveRequest, RangeRequest, RangeResponse, WatchCreateRequest,
};
use quorate::internals::raft::Timers;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tonic::Code::Unavailable;

use crate::etcd_api::client::{assert_error, bytes, connect, get, put};
use crate::etcd_api::range_stream::{chunks, under};
use crate::etcd_api::transport::{eventually, http2, with_metadata};
use crate::etcd_api::watch::{Watches, key, shown};
use crate::http::Http;
use crate::support::{self, PATIENCE};

const NO_LEADER: &str = "etcdserver: no leader";

/// Opens a connection as gRPC's libraries do: they send no request before the server's SETTINGS.
async fn open_http2(url: &str) -> TcpStream {
    let mut connection = TcpStream::connect(url.trim_start_matches("http://")).await.unwrap();
    connection.write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0").await.unwrap();
    connection
}

#[apply(one_worker_test!)]
async fn a_call_without_require_leader_waits_out_an_outage_and_is_applied_once() {
    let (dir, peers) = (tempfile::tempdir().unwrap(), support::bind());
    let first = support::single_node_in(dir.path(), peers.try_clone().unwrap()).await;
    put(&connect(&first.url), "p/a", "1").await.unwrap();
    let second = support::joining_node("n2", &first, support::bind()).await;
    eventually("both vote", async || second.node.cluster().await.unwrap().members.iter().all(|one| one.voter)).await;
    let client = connect(&second.url);
    let strict = with_metadata(&client, "hasleader", "true");
    let mut watches = Watches::open(&strict).await;
    tokio::task::spawn_blocking(move || drop(first)).await.unwrap();
    assert_error(watches.try_next().await, Unavailable, NO_LEADER);
    assert_error(put(&strict, "k", "strict").await, Unavailable, NO_LEADER);
    let restart = async {
        // This call gives up while the others wait.
        put(&with_metadata(&client, "grpc-timeout", "300m"), "k", "hasty").await.unwrap_err();
        support::single_node_in(dir.path(), peers).await
    };
    let (written, read, listed, _first) =
        tokio::join!(put(&client, "k", "patient"), get(&client, "p/a"), chunks(&client, under("p")), restart);
    written.unwrap();
    assert_eq!(read.unwrap().kvs, listed.unwrap()[0].kvs);
    assert_eq!(get(&client, "k").await.unwrap().kvs[0].version, 1);
}

#[apply(long_tier!)]
#[apply(one_worker_test!)]
async fn a_watch_with_require_leader_resumes_at_a_member_that_has_only_just_lost_its_leader() {
    // With these timers, the member counts as cut off only seconds after it has lost its quorum.
    let [election_min, election_max] = [2, 4].map(Duration::from_secs);
    let mut cluster = support::cluster_with(2, Timers { election_min, election_max, ..Timers::default() }).await;
    let leader = cluster.leader().await;
    let strict = with_metadata(&connect(&cluster.nodes[leader].url), "hasleader", "true");
    let start_revision = put(&strict, "k", "1").await.unwrap().header.unwrap().revision;
    cluster.stop(1 - leader).await;
    let read = RangeRequest { key: bytes("k"), serializable: true, ..RangeRequest::default() };
    eventually("the member has no leader", async || {
        let response = strict.unary::<_, RangeResponse>("/etcdserverpb.KV/Range", read.clone()).await;
        response.is_err_and(|status| status.message() == NO_LEADER)
    })
    .await;

    let mut watches = Watches::open(&strict).await;
    watches.create(WatchCreateRequest { start_revision, ..key("k") }).await;
    assert_eq!(shown(&watches.next().await.events), format!("k=1@{start_revision}"));
    assert_error(watches.try_next().await, Unavailable, NO_LEADER);
}

#[apply(one_worker_test!)]
async fn a_removed_member_sends_grpc_clients_elsewhere_and_still_gives_http_clients_the_reason() {
    let first = support::single_node().await;
    let staying = connect(&first.url);
    put(&staying, "k", "1").await.unwrap();
    let removed = support::joining_node("n2", &first, support::bind()).await;
    let (mut watches, mut idle) = (Watches::open(&connect(&removed.url)).await, open_http2(&removed.url).await);
    watches.create(key("k")).await;
    idle.read_u8().await.unwrap();
    let request = MemberRemoveRequest { id: removed.node.status().id.get() };
    let patient = with_metadata(&staying, "grpc-timeout", "60S");
    patient.unary::<_, ()>("/etcdserverpb.Cluster/MemberRemove", request).await.unwrap();

    assert_eq!(watches.try_next().await.unwrap_err().code(), Unavailable);
    timeout(PATIENCE / 3, idle.read_to_end(&mut Vec::new())).await.expect("an open connection is closed").unwrap();
    assert_eq!(open_http2(&removed.url).await.read(&mut [0]).await.unwrap(), 0, "a new one gets no SETTINGS");
    // etcd's Go client retries a write only after this text.
    assert_error(put(&connect(&removed.url), "k", "2").await, Unavailable, "there is no connection available");
    assert_eq!(get(&staying, "k").await.unwrap().kvs[0].version, 1);
    for client in [Http::new("").client, http2().build().unwrap()] {
        let response = client.get(format!("{}/v1/kv/k", removed.url)).send().await.unwrap();
        assert_eq!(response.status(), 503);
        assert!(response.text().await.unwrap().contains("removed from cluster"));
    }
}
