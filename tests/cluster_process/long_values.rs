//! Long values in files shared by log and state survive kills, and the loss or corruption of either.

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::PathBuf;

use crate::cluster_process::process::{Cluster, Member, PATIENCE, Settings, files, http};
use crate::cluster_process::rebuilding::flip;
use crate::cluster_process::returning::returned;

/// Checkpoints and chunks of 8 MiB, and every read from the files.
const SMALL: [&str; 3] = ["--write-buffer-bytes=32MiB", "--snapshot-log-bytes=32MiB", "--value-cache-bytes=1MiB"];

fn value(number: usize) -> String {
    format!("{number:09} ").repeat(30_000)
}

/// The state store's value files from the log that have `names` hard links outside snapshots: two before the log is
/// purged, one after.
fn linked(node: &Member, names: u64) -> Vec<PathBuf> {
    let inode = |file: &PathBuf| file.metadata().ok().map(|file| file.ino());
    let log: Vec<u64> = files(&node.dir.join("log")).iter().filter_map(inode).collect();
    let heads = files(&node.dir.join("state")).into_iter().filter(|file| file.extension() == Some("heads".as_ref()));
    let chunks = heads.map(|heads| heads.with_extension(""));
    chunks.filter(|chunk| inode(chunk).is_some_and(|chunk| 1 + u64::from(log.contains(&chunk)) == names)).collect()
}

async fn put_until(cluster: &Cluster, written: &mut usize, done: impl Fn(&Member) -> bool) {
    let client = http();
    while !cluster.nodes.iter().all(&done) {
        let put = client.put(cluster.nodes[*written % 3].url(&format!("/v1/kv/{written}"))).body(value(*written));
        let answer = put.header("quorate-timeout", "60s").timeout(PATIENCE).send().await.unwrap();
        let status = answer.status();
        // A busy machine may have an election, or be behind with its checkpoints.
        assert!(status.is_success() || [429, 503, 504].contains(&status.as_u16()), "{status}");
        *written += usize::from(status.is_success());
    }
}

async fn check(cluster: &Cluster, written: usize) {
    cluster.converged().await;
    let client = http();
    for node in &cluster.nodes {
        for number in 0..written {
            let found = client.get(node.url(&format!("/v1/kv/{number}"))).timeout(PATIENCE).send().await.unwrap();
            assert!(found.text().await.unwrap() == value(number), "value {number} of {}", node.name);
        }
    }
}

#[apply(long_tier!)]
#[apply(concurrent_test!)]
async fn shared_value_files_survive_kills_log_purges_state_loss_and_corruption() {
    let (mut cluster, mut written) = (Cluster::start(&Settings::flags(&SMALL)).await, 0);
    let mut is_corrupted = false;
    while !is_corrupted {
        let has_both = |node: &Member| !linked(node, 1).is_empty() && !linked(node, 2).is_empty();
        let writing = put_until(&cluster, &mut written, has_both);
        tokio::time::timeout(3 * PATIENCE, writing).await.expect("chunks are linked, and purged");
        let old = cluster.nodes[2].status().await.unwrap().id;
        cluster.nodes.iter_mut().for_each(Member::kill);
        fs::remove_dir_all(cluster.nodes[1].dir.join("state")).unwrap();
        // This corrupts the log too, unless it has just purged the file.
        is_corrupted = linked(&cluster.nodes[2], 2).last().map(|shared| flip(shared)).is_some();
        if is_corrupted {
            // A snapshot with its own copy of the value would repair the log.
            fs::remove_dir_all(cluster.nodes[2].dir.join("snapshots")).unwrap();
        }
        cluster.start_all().await;
        if is_corrupted {
            returned(&cluster, 2, old).await;
        }
        check(&cluster, written).await;
    }
    let logs = cluster.nodes[0].logs();
    assert!(!logs.contains("of values") && !logs.contains("value file"), "{logs}");
}
