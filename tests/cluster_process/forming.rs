//! Bootstrap happens once, in any start order, and never creates a second cluster.

use std::fs;
use std::time::Duration;

use quorate::wire::NodeRole;
use tokio::time::{Instant, sleep};

use crate::cluster_process::process::{Cluster, Member, PATIENCE, POLL, Settings, address, http};

/// Waits until a process answers at all.
async fn alive(node: &mut Member) {
    let deadline = Instant::now() + PATIENCE;
    while http().get(node.url("/healthz")).send().await.is_err() {
        assert!(node.is_running(), "{}", node.logs());
        assert!(Instant::now() < deadline, "{}", node.logs());
        sleep(POLL).await;
    }
}

async fn readiness(node: &Member) -> u16 {
    http().get(node.url("/readyz")).send().await.unwrap().status().as_u16()
}

async fn cluster_ids(cluster: &Cluster) -> Vec<u64> {
    let all = futures::future::join_all(cluster.nodes.iter().map(Member::status)).await;
    all.into_iter().map(|status| status.unwrap().cluster_id).collect()
}

/// Checks that the process refuses to start, with a one-line error.
async fn refused(node: &mut Member, expected: &str) {
    let (code, logs) = node.refusal().await;
    assert_eq!((code, logs.lines().count()), (Some(2), 1), "{logs}");
    assert!(logs.starts_with("quorate: ") && logs.contains(expected), "{logs}");
}

#[apply(long_tier!)]
#[apply(concurrent_test!)]
async fn a_cluster_bootstraps_in_any_order_and_only_once() {
    let mut cluster = Cluster::prepare(&Settings::default()).await;
    for at in [2, 0, 1] {
        cluster.nodes[at].start();
        alive(&mut cluster.nodes[at]).await;
        if at != 1 {
            assert_eq!(readiness(&cluster.nodes[at]).await, 503, "a part of the first members formed a cluster");
        }
    }
    cluster.ready().await;
    let ids = cluster_ids(&cluster).await;
    assert!(ids[0] != 0 && ids.iter().all(|id| *id == ids[0]), "{ids:?}");

    // Restart with `--initial-cluster`, then without it.
    for _ in 0..2 {
        for node in &mut cluster.nodes {
            assert_eq!(node.terminate().await.code(), Some(0), "{}", node.logs());
        }
        cluster.start_all().await;
        assert_eq!(cluster_ids(&cluster).await, ids);
        cluster.nodes.iter_mut().for_each(|node| node.initial_cluster = None);
    }
    cluster.converged().await;
}

/// A bootstrap that crashes at any point resumes at the next start.
#[apply(long_tier!)]
#[apply(concurrent_test!)]
async fn a_bootstrap_that_is_killed_repeatedly_yields_one_cluster() {
    for _ in 0..3 {
        let mut cluster = Cluster::prepare(&Settings::default()).await;
        for _ in 0..6 {
            cluster.nodes.iter_mut().for_each(Member::start);
            // Kill at a random moment.
            sleep(Duration::from_millis(rand::random_range(20..400))).await;
            cluster.nodes.iter_mut().for_each(Member::kill);
        }
        cluster.start_all().await;
        let ids = cluster_ids(&cluster).await;
        assert!(ids[0] != 0 && ids.iter().all(|id| *id == ids[0]), "{ids:?}");
        cluster.converged().await;
    }
}

#[apply(long_tier!)]
#[apply(concurrent_test!)]
async fn a_node_with_a_different_initial_cluster_is_refused() {
    let mut cluster = Cluster::prepare(&Settings::default()).await;
    let right = cluster.nodes[2].initial_cluster.clone().unwrap();
    let wrong = format!("{right},n4={}", address());
    cluster.nodes[2].initial_cluster = Some(wrong);
    cluster.nodes[0].start();
    alive(&mut cluster.nodes[0]).await;
    refused(&mut cluster.nodes[2], "another --initial-cluster").await;

    // With the corrected list, bootstrap succeeds. The first node exits too if it saw the other list, because it can't
    // know which is right.
    cluster.nodes[2].initial_cluster = Some(right);
    if cluster.nodes[0].is_running() {
        cluster.nodes[0].kill();
    } else {
        assert_eq!(cluster.nodes[0].ended().await.code(), Some(2));
    }
    cluster.start_all().await;
    cluster.converged().await;
}

#[apply(long_tier!)]
#[apply(concurrent_test!)]
async fn a_member_whose_directory_was_emptied_neither_joins_nor_votes() {
    let mut cluster = Cluster::start(&Settings::default()).await;
    let ids = cluster_ids(&cluster).await;
    // Otherwise the node would rejoin as a new member while the others have a quorum.
    cluster.nodes.iter_mut().for_each(|node| node.settings.flags.push("--rejoin=false".into()));
    // Test both roles: the first node of the list assigns identities, and the others receive them.
    for emptied in [1, 0] {
        let (alone, down) = ((emptied + 1) % 3, (emptied + 2) % 3);
        let kept = cluster.nodes[emptied].dir.with_file_name("kept");
        cluster.nodes[emptied].kill();
        fs::rename(&cluster.nodes[emptied].dir, &kept).unwrap();
        refused(&mut cluster.nodes[emptied], "its directory is empty").await;

        // The emptied node must not complete a quorum.
        for at in [alone, down] {
            cluster.nodes[at].kill();
        }
        cluster.nodes[alone].start();
        alive(&mut cluster.nodes[alone]).await;
        refused(&mut cluster.nodes[emptied], "its directory is empty").await;
        assert_eq!(readiness(&cluster.nodes[alone]).await, 503, "one node of three serves");
        let status = cluster.nodes[alone].status().await.unwrap();
        // Check the role: the `leader` field may still name the node's last vote.
        assert_ne!(status.role, NodeRole::Leader, "one node of three leads");

        fs::remove_dir_all(&cluster.nodes[emptied].dir).unwrap();
        fs::rename(&kept, &cluster.nodes[emptied].dir).unwrap();
        cluster.nodes[emptied].start();
        cluster.nodes[down].start();
        cluster.ready().await;
        assert_eq!(cluster_ids(&cluster).await, ids);
        cluster.converged().await;
    }
}

/// Starts nodes with the running cluster's `--initial-cluster`, empty directories and other ports.
#[apply(concurrent_test!)]
async fn a_second_cluster_is_never_bootstrapped_beside_the_first() {
    let mut cluster = Cluster::start(&Settings::default()).await;
    let ids = cluster_ids(&cluster).await;
    let mut second: Vec<_> = cluster.nodes.iter().map(|node| node.beside(&format!("second-{}", node.name))).collect();
    for node in &mut second {
        (node.client_addr, node.peer_addr) = (address(), address());
        node.start();
    }
    for node in &mut second {
        let status = node.ended().await;
        assert_eq!(status.code(), Some(2), "{}", node.logs());
        assert!(node.logs().contains("its directory is empty"), "{}", node.logs());
    }
    cluster.ready().await;
    assert_eq!(cluster_ids(&cluster).await, ids);
    cluster.converged().await;
}
