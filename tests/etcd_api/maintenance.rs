//! etcd's Maintenance service, through gRPC.

use std::path::Path;

use futures::{TryStreamExt, stream};
use quorate::internals::etcd_proto::etcdserverpb::alarm_request::AlarmAction;
use quorate::internals::etcd_proto::{Client, etcdserverpb as pb};
use quorate::internals::node::Node;
use quorate::types::Revision;
use rand::rngs::SmallRng;
use rand::{Rng, SeedableRng};
use sha2::{Digest, Sha256};
use tonic::Code::{FailedPrecondition, InvalidArgument, OutOfRange, PermissionDenied, Unimplemented};
use tonic::Status;

use crate::etcd_api::auth::{DENIED, client_of, root_and_ada};
use crate::etcd_api::client::{assert_error, connect, put};
use crate::etcd_api::cluster::eventually;
use crate::http::Http;
use crate::support::{self, PATIENCE};

async fn status(client: &Client) -> Result<pb::StatusResponse, Status> {
    client.unary("/etcdserverpb.Maintenance/Status", pb::StatusRequest {}).await
}

async fn alarm(client: &Client, action: AlarmAction) -> Result<Vec<pb::AlarmMember>, Status> {
    let request = pb::AlarmRequest { action: action.into(), ..Default::default() };
    Ok(client.unary::<_, pb::AlarmResponse>("/etcdserverpb.Maintenance/Alarm", request).await?.alarms)
}

async fn hash(client: &Client) -> Result<u32, Status> {
    Ok(client.unary::<_, pb::HashResponse>("/etcdserverpb.Maintenance/Hash", pb::HashRequest {}).await?.hash)
}

async fn hash_kv(client: &Client, revision: i64) -> Result<pb::HashKvResponse, Status> {
    client.unary("/etcdserverpb.Maintenance/HashKV", pb::HashKvRequest { revision }).await
}

async fn defragment(client: &Client) -> Result<pb::DefragmentResponse, Status> {
    client.unary("/etcdserverpb.Maintenance/Defragment", pb::DefragmentRequest {}).await
}

async fn move_leader(client: &Client, target_id: u64) -> Result<pb::MoveLeaderResponse, Status> {
    client.unary("/etcdserverpb.Maintenance/MoveLeader", pb::MoveLeaderRequest { target_id }).await
}

pub(crate) async fn snapshot(client: &Client) -> Result<Vec<pb::SnapshotResponse>, Status> {
    let request = stream::iter([pb::SnapshotRequest {}]);
    client.stream("/etcdserverpb.Maintenance/Snapshot", request).await?.try_collect().await
}

#[apply(one_worker_test!)]
async fn members_agree_on_status_and_hashes_and_the_leader_moves_on_request() {
    let cluster = support::cluster(3).await;
    let at = cluster.leader().await;
    let leader = &client_of(&cluster.nodes[at]).await;
    let clients: Vec<_> = cluster.nodes.iter().map(|node| connect(&node.url)).collect();
    let empty = status(leader).await.unwrap();
    assert_eq!((empty.version.as_str(), empty.header.unwrap().revision), ("3.6.0", 1));
    assert!(empty.storage_version == "3.6.0" && empty.db_size_quota > empty.db_size, "{empty:?}");
    assert!(empty.db_size > 0 && empty.raft_applied_index > 0 && empty.errors.is_empty(), "{empty:?}");

    let first = put(leader, "k", "1").await.unwrap().header.unwrap().revision;
    let (before, whole_before) = (hash_kv(leader, 0).await.unwrap(), hash(leader).await.unwrap());
    assert_eq!((before.hash_revision, before.compact_revision), (first, -1));
    put(leader, "k", "2").await.unwrap();
    let after = hash_kv(leader, 0).await.unwrap().hash;
    assert!(after != before.hash && hash(leader).await.unwrap() != whole_before);
    for client in &clients {
        assert_eq!(
            (hash_kv(client, first).await.unwrap().hash, hash_kv(client, 0).await.unwrap().hash),
            (before.hash, after)
        );
    }
    let future = "etcdserver: mvcc: required revision is a future revision";
    assert_error(hash_kv(leader, first + 2).await, OutOfRange, future);
    cluster.nodes[at].node.compact(Revision::new(first as u64 + 1), Node::deadline_in(PATIENCE)).await.unwrap();
    assert_error(hash_kv(leader, first).await, OutOfRange, "etcdserver: mvcc: required revision has been compacted");
    let compacted = hash_kv(leader, 0).await.unwrap();
    assert_eq!((compacted.hash, compacted.compact_revision), (after, first + 1));

    let at = cluster.leader().await;
    let (leader, follower) = (&clients[at], &clients[(at + 1) % 3]);
    let target = status(follower).await.unwrap().header.unwrap().member_id;
    assert_error(move_leader(follower, target).await, FailedPrecondition, "etcdserver: not leader");
    assert_error(move_leader(leader, 99).await, FailedPrecondition, "etcdserver: bad leader transferee");
    move_leader(leader, target).await.unwrap();
    eventually(async || status(follower).await.unwrap().leader == target).await;
}

#[apply(one_worker_test!)]
async fn a_full_quota_is_a_nospace_alarm_until_it_is_removed() {
    let node = support::single_node().await;
    let client = &client_of(&node).await;
    put(client, "k", &"v".repeat(100)).await.unwrap();
    assert_eq!(alarm(client, AlarmAction::Get).await.unwrap(), []);
    node.node.set_quota("".into(), 10, true, Node::deadline_in(PATIENCE)).await.unwrap();
    let no_space = [pb::AlarmMember { member_id: 1, alarm: pb::AlarmType::Nospace.into() }];
    eventually(async || alarm(client, AlarmAction::Get).await.unwrap() == no_space).await;
    assert_eq!(status(client).await.unwrap().errors, ["memberID:1 alarm:NOSPACE "]);
    assert_eq!(status(client).await.unwrap().db_size_quota, 10);
    assert_eq!(alarm(client, AlarmAction::Deactivate).await.unwrap(), []);
    assert_eq!(alarm(client, AlarmAction::Activate).await.unwrap_err().code(), Unimplemented);
    node.node.remove_quota("".into(), Node::deadline_in(PATIENCE)).await.unwrap();
    eventually(async || alarm(client, AlarmAction::Get).await.unwrap().is_empty()).await;
}

fn quorate(directory: &Path, arguments: &str) -> std::process::Output {
    let mut command = std::process::Command::new(env!("CARGO_BIN_EXE_quorate"));
    command.current_dir(directory).args(arguments.split(' ')).output().unwrap()
}

#[apply(one_worker_test!)]
async fn a_snapshot_has_the_framing_of_etcd_and_can_be_restored() {
    let node = support::single_node().await;
    let client = &client_of(&node).await;
    let mut value = vec![0; 600_000];
    SmallRng::seed_from_u64(1).fill_bytes(&mut value);
    Http::new(&node.url).put("k", value).await;
    let responses = snapshot(client).await.unwrap();
    let mut file: Vec<u8> = responses.iter().flat_map(|response| response.blob.to_vec()).collect();
    let (content, digest) = file.split_at(file.len() - 32);
    assert!(responses.len() > 3 && content.len() % 512 == 0 && Sha256::digest(content)[..] == *digest);
    assert_eq!(responses[0].remaining_bytes as usize, content.len() - responses[0].blob.len());

    let directory = tempfile::tempdir().unwrap();
    let directory = directory.path();
    std::fs::write(directory.join("saved.db"), &file).unwrap();
    let restore = "restore --from saved.db --yes --data-dir new --name n1 --peer-addr 127.0.0.1:1 --client-url http://127.0.0.1:2";
    for command in ["snapshot inspect saved.db", "snapshot verify saved.db", restore] {
        let output = quorate(directory, command);
        assert!(output.status.success(), "{command}: {output:?}");
    }
    let restored = std::fs::read_dir(directory.join("new/snapshots")).unwrap().next().unwrap().unwrap().path();
    assert_eq!(quorate::internals::state::snapshot::verify(&restored).unwrap().keys, 1);

    *file.last_mut().unwrap() ^= 1;
    for corrupt in [&file[..], &file[..file.len() - 1]] {
        std::fs::write(directory.join("saved.db"), corrupt).unwrap();
        assert_eq!(quorate(directory, "snapshot verify saved.db").status.code(), Some(4));
    }
}

#[apply(one_worker_test!)]
async fn status_needs_authentication_and_hashes_and_snapshots_need_an_administrator() {
    let node = support::single_node().await;
    let anonymous = &client_of(&node).await;
    let (root, ada) = &root_and_ada(anonymous).await;
    assert_eq!(status(anonymous).await.unwrap_err().code(), InvalidArgument);
    assert_eq!(alarm(anonymous, AlarmAction::Get).await.unwrap_err().code(), InvalidArgument);
    status(ada).await.unwrap();
    alarm(ada, AlarmAction::Get).await.unwrap();
    assert_error(alarm(ada, AlarmAction::Deactivate).await, PermissionDenied, DENIED);
    assert_error(hash(ada).await, PermissionDenied, DENIED);
    assert_error(hash_kv(ada, 0).await, PermissionDenied, DENIED);
    assert_error(snapshot(ada).await, PermissionDenied, DENIED);
    assert_error(defragment(ada).await, PermissionDenied, DENIED);
    assert_error(move_leader(ada, 1).await, PermissionDenied, DENIED);
    defragment(root).await.unwrap();
    let downgrade =
        root.unary::<_, pb::DowngradeResponse>("/etcdserverpb.Maintenance/Downgrade", pb::DowngradeRequest::default());
    assert_eq!(downgrade.await.unwrap_err().code(), Unimplemented);
}
