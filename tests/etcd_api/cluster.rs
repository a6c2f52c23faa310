//! etcd's Cluster service through gRPC: unstarted members, joining, promotion, removal, and their permissions.

use std::time::Duration;

use quorate::internals::etcd_proto::{Client, etcdserverpb as pb};
use tonic::Code::{FailedPrecondition, InvalidArgument, NotFound, PermissionDenied};
use tonic::Status;

use crate::etcd_api::auth::{DENIED, client_of, root_and_ada};
use crate::etcd_api::client::{assert_error, connect, get, put};
use crate::support::{self, PATIENCE, TestNode};

const NOT_FOUND: &str = "etcdserver: member not found";
const NOT_IN_SYNC: &str = "etcdserver: can only promote a learner member which is in sync with leader";

async fn list(client: &Client) -> Result<pb::MemberListResponse, Status> {
    client.unary("/etcdserverpb.Cluster/MemberList", pb::MemberListRequest { linearizable: true }).await
}

async fn add(client: &Client, url: &str, is_learner: bool) -> Result<pb::MemberAddResponse, Status> {
    let request = pb::MemberAddRequest { peer_ur_ls: vec![url.to_owned()], is_learner };
    client.unary("/etcdserverpb.Cluster/MemberAdd", request).await
}

async fn update(client: &Client, id: u64, url: &str) -> Result<pb::MemberUpdateResponse, Status> {
    let request = pb::MemberUpdateRequest { id, peer_ur_ls: vec![url.to_owned()] };
    client.unary("/etcdserverpb.Cluster/MemberUpdate", request).await
}

async fn promote(client: &Client, id: u64) -> Result<pb::MemberPromoteResponse, Status> {
    client.unary("/etcdserverpb.Cluster/MemberPromote", pb::MemberPromoteRequest { id }).await
}

async fn remove(client: &Client, id: u64) -> Result<pb::MemberRemoveResponse, Status> {
    client.unary("/etcdserverpb.Cluster/MemberRemove", pb::MemberRemoveRequest { id }).await
}

/// A port of this test, and its URL. Nothing answers there until a node is started on it.
fn peer_port() -> (std::net::TcpListener, String) {
    let listener = support::bind();
    let url = format!("http://{}", listener.local_addr().unwrap());
    (listener, url)
}

async fn voters(node: &TestNode) -> Vec<u64> {
    let members = node.node.cluster().await.unwrap().members;
    members.iter().filter(|member| member.voter).map(|member| member.id.get()).collect()
}

/// Waits until a condition holds.
pub(crate) async fn eventually(holds: impl AsyncFnMut() -> bool) {
    eventually_within(PATIENCE, holds).await;
}

pub(crate) async fn eventually_within(limit: Duration, mut holds: impl AsyncFnMut() -> bool) {
    let waiting = async {
        while !holds().await {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    tokio::time::timeout(limit, waiting).await.expect("the condition never held");
}

#[apply(one_worker_test!)]
async fn unstarted_members_are_listed_and_never_count_for_a_quorum() {
    let node = support::single_node().await;
    let client = &client_of(&node).await;
    let (listed, status) = (list(client).await.unwrap(), node.node.status());
    let own_url = format!("http://{}", status.member.peer_addr);
    let own = pb::Member {
        id: 1,
        name: "n1".into(),
        peer_ur_ls: vec![own_url.clone()],
        client_ur_ls: vec![node.url.clone()],
        is_learner: false,
    };
    assert_eq!((&listed.members[..], listed.header.unwrap().cluster_id), (&[own.clone()][..], status.cluster_id.get()));

    let ports = [peer_port(), peer_port(), peer_port()];
    let exists = "etcdserver: Peer URLs already exists";
    for url in ["", "127.0.0.1:1", "http://127.0.0.1", "http://127.0.0.1:1/path"] {
        assert_error(add(client, url, false).await, InvalidArgument, "etcdserver: given member URLs are invalid");
    }
    assert_error(add(client, &own_url, false).await, FailedPrecondition, exists);
    let added = add(client, &ports[0].1, false).await.unwrap();
    let unstarted = added.member.unwrap();
    assert_eq!(added.members, [own.clone(), unstarted.clone()]);
    // etcd would have lost its quorum here, because it counts the unstarted member as a voter.
    let second = add(client, &ports[1].1, false).await.unwrap().member.unwrap();
    put(client, "k", "v").await.unwrap();

    assert_error(update(client, unstarted.id, &ports[1].1).await, FailedPrecondition, exists);
    assert_eq!(update(client, unstarted.id, &ports[2].1).await.unwrap().members[1].peer_ur_ls, [ports[2].1.clone()]);
    let last_voter = "etcdserver: re-configuration failed due to not enough started members";
    assert_error(remove(client, own.id).await, FailedPrecondition, last_voter);
    remove(client, second.id).await.unwrap();
    assert_eq!(remove(client, unstarted.id).await.unwrap().members, [own]);
    assert_error(remove(client, unstarted.id).await, NotFound, NOT_FOUND);
    assert_error(update(client, unstarted.id, &ports[0].1).await, NotFound, NOT_FOUND);
    assert_error(promote(client, unstarted.id).await, NotFound, NOT_FOUND);
    assert_eq!(node.node.cluster().await.unwrap().members.len(), 1);
}

#[apply(one_worker_test!)]
async fn a_node_joins_under_the_id_and_in_the_role_that_it_was_added_with() {
    let first = support::single_node().await;
    let client = &client_of(&first).await;
    put(client, "k", "v").await.unwrap();
    let (peers, url) = peer_port();
    let voter = add(client, &url, false).await.unwrap().member.unwrap().id;
    let second = support::joining_node("n2", &first, peers).await;
    eventually(async || voters(&first).await == [1, voter]).await;
    assert_eq!(second.node.status().id.get(), voter);

    // Send the remaining requests through the follower.
    let client = &connect(&second.url);
    assert_eq!(get(client, "k").await.unwrap().count, 1);
    let (peers, url) = peer_port();
    let learner = add(client, &url, true).await.unwrap().member.unwrap().id;
    assert_error(promote(client, learner).await, FailedPrecondition, NOT_IN_SYNC);
    assert_error(promote(client, voter).await, FailedPrecondition, "etcdserver: can only promote a learner member");
    let third = support::joining_node("n3", &second, peers).await;
    let expected = pb::Member {
        id: learner,
        name: "n3".into(),
        peer_ur_ls: vec![url.clone()],
        client_ur_ls: vec![third.url.clone()],
        is_learner: true,
    };
    assert_eq!(update(client, learner, &url).await.unwrap().members[2], expected);
    eventually(async || {
        promote(client, learner).await.inspect_err(|error| assert_eq!(error.message(), NOT_IN_SYNC)).is_ok()
    })
    .await;
    eventually(async || voters(&first).await == [1, voter, learner]).await;

    // A member removes itself.
    let left = remove(client, voter).await.unwrap().members;
    assert_eq!(left.iter().map(|member| member.id).collect::<Vec<_>>(), [1, learner]);
    put(&connect(&third.url), "k", "w").await.unwrap();
}

#[apply(one_worker_test!)]
async fn the_address_of_a_failed_member_can_be_added_right_after_its_removal() {
    let mut cluster = support::cluster(3).await;
    let leader = cluster.leader().await;
    let client = &client_of(&cluster.nodes[leader]).await;
    let follower = (leader + 1) % 3;
    let failed = cluster.nodes[follower].node.status();
    let url = format!("http://{}", failed.member.peer_addr);
    cluster.stop(follower).await;
    // The leader keeps a removed member until that member has been notified, or has been silent for a while.
    assert_eq!(remove(client, failed.id.get()).await.unwrap().members.len(), 2);
    let added = add(client, &url, false).await.unwrap();
    assert_ne!(added.member.unwrap().id, failed.id.get());
    assert_eq!(added.members.len(), 3);
}

#[apply(one_worker_test!)]
async fn every_user_lists_the_members_and_only_an_administrator_changes_them() {
    let node = support::single_node().await;
    let anonymous = &client_of(&node).await;
    let ((root, ada), (_peers, url)) = (&root_and_ada(anonymous).await, peer_port());
    assert_eq!(list(anonymous).await.unwrap_err().code(), InvalidArgument);
    assert_error(add(ada, &url, true).await, PermissionDenied, DENIED);
    let id = add(root, &url, true).await.unwrap().member.unwrap().id;
    assert_error(update(ada, id, &url).await, PermissionDenied, DENIED);
    assert_error(promote(ada, id).await, PermissionDenied, DENIED);
    assert_error(remove(ada, id).await, PermissionDenied, DENIED);
    assert_eq!(list(ada).await.unwrap().members.len(), 2);
}

/// If Raft did not run on its own thread, the requests below would succeed only after an election.
#[apply(one_worker_test!)]
async fn a_leader_whose_serving_thread_is_blocked_keeps_leading_and_committing() {
    let cluster = support::cluster(3).await;
    let mut terms = Vec::new();
    // A busy machine can cause an election of its own.
    for attempt in ["1", "2", "3"] {
        let leader = cluster.leader().await;
        let client = connect(&cluster.nodes[(leader + 1) % 3].url);
        let before = put(&client, "k", "0").await.unwrap().header.unwrap().raft_term;
        let ((release, released), (blocking, blocked)) =
            (std::sync::mpsc::channel::<()>(), tokio::sync::oneshot::channel());
        cluster.nodes[leader].runtime.spawn(async move {
            blocking.send(()).unwrap();
            let _ = released.recv();
        });
        blocked.await.unwrap();
        put(&client, "k", attempt).await.unwrap();
        let read = get(&client, "k").await.unwrap();
        drop(release);
        assert_eq!(read.kvs[0].value, attempt);
        terms.push((before, read.header.unwrap().raft_term));
        if terms.iter().any(|(before, after)| before == after) {
            return;
        }
    }
    panic!("each attempt had an election: {terms:?}");
}

#[apply(one_worker_test!)]
async fn a_leader_whose_serving_thread_stays_blocked_is_replaced() {
    let cluster = support::cluster(3).await;
    let leader = cluster.leader().await;
    let client = connect(&cluster.nodes[(leader + 1) % 3].url);
    put(&client, "k", "v").await.unwrap();
    let before = get(&client, "k").await.unwrap().header.unwrap().raft_term;
    let (_release, released) = std::sync::mpsc::channel::<()>();
    cluster.nodes[leader].runtime.spawn(async move { released.recv() });
    let replaced = async {
        while !get(&client, "k").await.is_ok_and(|read| read.header.unwrap().raft_term > before) {
            tokio::time::sleep(std::time::Duration::from_millis(100)).await;
        }
    };
    tokio::time::timeout(std::time::Duration::from_secs(60), replaced).await.expect("no election");
}
