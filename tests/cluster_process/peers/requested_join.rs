//! A node with the file `join-request` joins exactly that cluster, and moves its old data only once it is admitted.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::PathBuf;
use std::process::Command;

use quorate::internals::codec::framed;
use quorate::wire::MemberInfo;

use super::{are_voters, await_file, await_reason, cluster_id};
use crate::cluster_process::admission::run;
use crate::cluster_process::membership::{admin_request, await_members};
use crate::cluster_process::process::{Cluster, Member, Settings, files};
use crate::cluster_process::rebuilding::flip;
use crate::cluster_process::returning::returned;
use crate::cluster_process::setup::alone;

const PARTS: [&str; 4] = ["snapshots", "state", "log", "identity"];

/// Writes the request as `quorate node rejoin` does.
fn request_join(node: &Member, cluster: u64, through: &Member) {
    let body = postcard::to_vec(&(cluster, vec![through.peer_addr.as_str()])).unwrap();
    fs::write(node.dir.join("join-request"), framed::seal(*b"QJRQ", 1, &body)).unwrap();
}

/// A stopped node `n2` that has bootstrapped a cluster of its own, and has written a key there.
async fn stranger(beside: &Cluster, dir: &str) -> Member {
    let mut node = beside.later("n2", &[]).beside(dir);
    node.settings = Settings::flags(&["--rejoin=false"]);
    node.initial_cluster = Some(format!("n2={}", node.peer_addr));
    node.start();
    node.ready().await;
    admin_request(&node, "PUT", "/v1/kv/old", "1").await;
    assert!(node.terminate().await.success());
    node
}

/// The files of the member's data in a folder, by their paths below it.
fn data_in(folder: &std::path::Path) -> Vec<(PathBuf, Vec<u8>)> {
    let mut paths = vec![folder.join("identity")];
    paths.extend(PARTS.iter().flat_map(|part| files(&folder.join(part))));
    paths.into_iter().map(|path| (path.strip_prefix(folder).unwrap().to_owned(), fs::read(&path).unwrap())).collect()
}

async fn status_of_key(node: &Member, key: &str) -> u16 {
    node.http().get(node.url(&format!("/v1/kv/{key}"))).send().await.unwrap().status().as_u16()
}

#[apply(concurrent_test!)]
async fn old_data_stays_until_the_requested_cluster_admits_the_node_and_is_then_kept_beside_the_new() {
    let mut cluster = alone(&[]).await;
    cluster.start_all().await;
    admin_request(&cluster.nodes[0], "PUT", "/v1/kv/new", "1").await;
    let id = cluster_id(&cluster.nodes[0]).await;
    let mut node = stranger(&cluster, "n2").await;
    // As on another disk.
    let disk = cluster.dir.path().join("disk");
    fs::rename(node.dir.join("state"), &disk).unwrap();
    symlink(&disk, node.dir.join("state")).unwrap();
    fs::create_dir(node.dir.join("sync-files")).unwrap();
    let old = data_in(&node.dir);

    cluster.nodes[0].kill();
    request_join(&node, id, &cluster.nodes[0]);
    node.start();
    await_reason(&node, &format!("it waits to join cluster {id}")).await;
    assert_eq!(status_of_key(&node, "old").await, 503);
    assert!(data_in(&node.dir) == old, "the old data was changed");

    cluster.nodes[0].start();
    node.ready().await;
    await_members(&node, "a new voter", |members| are_voters(members, &["n1", "n2"])).await;
    assert_eq!([status_of_key(&node, "old").await, status_of_key(&node, "new").await], [404, 200]);
    assert!(data_in(&node.dir.join("before-recovery-1")) == old, "the old data is incomplete");
    assert!(!node.dir.join("join-request").exists() && node.dir.join("state").is_symlink());
    assert!(["sync-files", "audit"].iter().all(|name| node.dir.join(name).exists()));

    // The same request changes nothing on a member, even if its cluster needs it for a quorum.
    let member_id = node.status().await.unwrap().id;
    node.kill();
    request_join(&node, id, &cluster.nodes[0]);
    node.start();
    node.ready().await;
    assert_eq!(node.status().await.unwrap().id, member_id);
    assert!(!node.dir.join("join-request").exists() && !node.dir.join("before-recovery-2").exists());
}

#[apply(long_tier!)]
#[apply(concurrent_test!)]
async fn a_requested_join_continues_after_a_crash_at_any_point_of_the_move() {
    let original_cluster = alone(&[]).await;
    let original = stranger(&original_cluster, "original").await;
    let old = data_in(&original.dir);
    for moved in 0..=PARTS.len() + 1 {
        let mut cluster = alone(&[]).await;
        cluster.start_all().await;
        let mut node = original.beside(&format!("moved-{moved}"));
        assert!(Command::new("cp").arg("-a").args([&original.dir, &node.dir]).status().unwrap().success());
        let (moving, complete) = (node.dir.join("before-recovery-1.tmp"), node.dir.join("before-recovery-1"));
        fs::create_dir(&moving).unwrap();
        for part in PARTS.iter().take(moved) {
            fs::rename(node.dir.join(part), moving.join(part)).unwrap();
        }
        if moved > PARTS.len() {
            fs::rename(&moving, &complete).unwrap();
        }
        let id = cluster_id(&cluster.nodes[0]).await;
        request_join(&node, id, &cluster.nodes[0]);
        node.start();
        node.ready().await;
        assert_eq!(cluster_id(&node).await, id, "after {moved} steps");
        assert!(data_in(&complete) == old, "the old data is incomplete after {moved} steps");
        assert!(!moving.exists() && !node.dir.join("before-recovery-2").exists(), "after {moved} steps");
    }
}

#[apply(long_tier!)]
#[apply(concurrent_test!)]
async fn a_corrupt_or_removed_member_follows_a_request_for_its_own_cluster_even_without_automatic_rejoins() {
    let mut cluster = Cluster::start(&Settings::flags(&["--rejoin=false"])).await;
    let id = cluster_id(&cluster.nodes[0]).await;
    let old = cluster.nodes[2].status().await.unwrap().id;
    cluster.nodes[2].kill();
    flip(&cluster.nodes[2].dir.join("identity"));
    request_join(&cluster.nodes[2], id, &cluster.nodes[0]);
    cluster.nodes[2].start();
    let removed = returned(&cluster, 2, old).await.id;

    admin_request(&cluster.nodes[0], "DELETE", &format!("/v1/cluster/members/{removed}"), "").await;
    await_members(&cluster.nodes[0], "the removal", |members| are_voters(members, &["n1", "n2"])).await;
    cluster.nodes[2].kill();
    request_join(&cluster.nodes[2], id, &cluster.nodes[0]);
    cluster.nodes[2].start();
    await_reason(&cluster.nodes[2], "an operator has removed this name").await;
    run(&cluster.nodes[0], "", &format!("member add n3 --peer-addr {}", cluster.nodes[2].peer_addr)).await;
    let is_back = |members: &[MemberInfo]| are_voters(members, &["n1", "n2", "n3"]);
    await_members(&cluster.nodes[0], "n3 as a new member", is_back).await;
    await_file(&cluster.nodes[2], "before-recovery-2/identity", true).await;
    assert!(!cluster.nodes[2].dir.join("damaged-1").exists());
}
