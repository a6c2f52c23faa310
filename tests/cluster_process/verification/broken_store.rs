//! A member whose state store breaks keeps running and voting, and is refilled.

use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::path::PathBuf;

use super::*;

const ROWS: usize = 2_000;

async fn write_rows(node: &Member, value: &str) {
    for first in (0..ROWS).step_by(100) {
        let put = |row| json!({ "put": { "key": format!("row/{row:05}"), "value": format!("{value} {row}") } });
        let txn = json!({ "success": (first..first + 100).map(put).collect::<Vec<_>>() });
        let is_written = async || http().post(node.url("/v1/txn")).json(&txn).send().await.unwrap().status() == 200;
        until("a write", async || is_written().await.then_some(())).await;
    }
}

/// A cluster whose members have written [`ROWS`] rows to their state stores.
async fn with_rows(members: usize) -> Cluster {
    let mut cluster = cluster_of(members, &["--scrub-interval", "off"]).await;
    cluster.start_all().await;
    until("the newest level", async || (quorate(&cluster.nodes[0], "", "level raise").await.0 == 0).then_some(()))
        .await;
    write_rows(&cluster.nodes[0], "first").await;
    cluster.converged().await;
    for node in &cluster.nodes {
        assert_eq!(get(node, "", "/v1/snapshot").await.unwrap().0, 200);
        until("a checkpoint", async || (counter(node, "checkpoint_records").await >= ROWS as u64).then_some(())).await;
    }
    cluster
}

fn largest_slab(node: &Member) -> PathBuf {
    files(&node.dir.join("state/1/slabs")).into_iter().max_by_key(|file| file.metadata().unwrap().blocks()).unwrap()
}

/// Scrubs while a client writes. The first `broken` members must be repaired, and none may exit.
async fn check_repairs(mut cluster: Cluster, broken: usize) {
    let last = cluster.nodes.last().unwrap();
    tokio::join!(quorate(last, "", "verify"), write_rows(last, "second"));
    for node in &cluster.nodes[..broken] {
        until("the repair", async || (counter(node, "verify_repairs").await > 0).then_some(())).await;
    }
    write_rows(last, "third").await;
    for node in &cluster.nodes {
        serves(node, "row/01999", "third 1999").await;
    }
    cluster.converged().await;
    assert!(cluster.nodes.iter_mut().all(Member::is_running));
}

async fn check_corrupt_pages(members: usize) {
    let cluster = with_rows(members).await;
    for slab in cluster.nodes.iter().flat_map(|node| files(&node.dir.join("state/1/slabs"))) {
        let file = fs::File::options().write(true).open(&slab).unwrap();
        file.write_all_at(&vec![0xA5; file.metadata().unwrap().len() as usize], 0).unwrap();
    }
    check_repairs(cluster, members).await;
}

#[apply(concurrent_test!)]
async fn members_that_all_find_corrupt_pages_at_once_are_repaired_without_an_exit() {
    check_corrupt_pages(3).await;
}

#[apply(long_tier!)]
#[apply(concurrent_test!)]
async fn a_sole_voter_with_corrupt_pages_is_repaired_without_an_exit() {
    check_corrupt_pages(1).await;
}

#[apply(long_tier!)]
#[apply(concurrent_test!)]
async fn a_member_whose_pages_become_unreadable_is_repaired_without_an_exit() {
    let mut cluster = with_rows(3).await;
    let node = &mut cluster.nodes[0];
    assert!(node.terminate().await.success());
    // The open file keeps its inode from being reused.
    let slab = fs::File::open(largest_slab(node)).unwrap();
    let trigger = node.dir.with_extension("bad");
    let variables =
        [("BAD_INODE", slab.metadata().unwrap().ino().to_string()), ("BAD_AFTER", trigger.display().to_string())];
    node.preload(include_str!("../bad_sector.c"), variables);
    node.start();
    cluster.ready().await;
    fs::write(trigger, "").unwrap();
    check_repairs(cluster, 1).await;
}
