//! Snapshots that share the state's value files: their export, a rebuild from them, and corruption of a shared file.

use std::os::unix::fs::FileExt as _;

use xxhash_rust::xxh3::xxh3_64;

use super::*;
use crate::cluster_process::returning::returned;

const FLAGS: [&str; 4] = ["--snapshot-log-bytes", "64KiB", "--value-cache-bytes", "1MiB"];

pub(super) fn value() -> String {
    "long ".repeat(4_000)
}

/// Starts a cluster, and writes until [`KEY`] is neither in a log nor in a full snapshot.
pub(super) async fn with_shared_snapshots(members: usize, flags: &[&str]) -> Cluster {
    let mut cluster = cluster_of(members, &[&FLAGS, flags].concat()).await;
    cluster.start_all().await;
    let first = &cluster.nodes[0];
    until("the newest level", async || (quorate(first, "", "level raise").await.0 == 0).then_some(())).await;
    put(first, KEY, value().into()).await;
    let written = first.status().await.unwrap().last_log_index;
    // A shared snapshot has its own copy of a value that is not checkpointed yet, so two later ones must replace it.
    for node in cluster.nodes.iter().flat_map(|node| [node; 3]) {
        until("two shared snapshots, and a purge", async || {
            put(first, "filler", value().into()).await;
            // A member that lags would get a snapshot, and with it another state directory.
            cluster.converged().await;
            get(node, "", "/v1/snapshot").await?;
            let snapshots = files(&node.dir.join("snapshots"));
            let is_shared = snapshots.iter().filter(|file| file.ends_with("1")).count() == 2;
            (is_shared && node.status().await?.purged_index > written).then_some(())
        })
        .await;
    }
    cluster
}

/// Corrupts the value of [`KEY`], in the state and in the snapshots that link its file.
pub(super) fn corrupt(node: &Member) {
    let file = fs::File::options().write(true).open(node.dir.join("state/1/values/1")).unwrap();
    file.write_all_at(b"rot", 100).unwrap();
}

/// Otherwise an append could give a truncated file its length back.
async fn close_value_file(node: &mut Member) {
    node.terminate().await;
    node.start();
    node.ready().await;
}

/// Unlike a corrupt value, this can't be repaired in place.
fn truncate(node: &Member) {
    fs::File::options().write(true).open(node.dir.join("state/1/values/1")).unwrap().set_len(100).unwrap();
}

#[apply(long_tier!)]
#[apply(concurrent_test!)]
async fn a_truncated_shared_file_is_repaired_by_a_refill_or_else_by_a_rejoin() {
    let mut cluster = with_shared_snapshots(3, &["--encryption-key-from", &source(1)]).await;
    close_value_file(&mut cluster.nodes[1]).await;
    truncate(&cluster.nodes[1]);
    // The export finds it, without a scrub. It can succeed only by waiting for the refill.
    let has_failed = get(&cluster.nodes[1], "", "/v1/snapshot").await.is_none_or(|(status, _)| status != 200);
    assert!(has_failed || cluster.nodes[1].logs().contains("the state of this replica was replaced"));
    repaired(&cluster.nodes[1], "").await;
    serves(&cluster.nodes[1], KEY, &value()).await;

    let old = cluster.nodes[2].status().await.unwrap().id;
    cluster.nodes[2].kill();
    truncate(&cluster.nodes[2]);
    fs::remove_dir_all(cluster.nodes[2].dir.join("state")).unwrap();
    cluster.nodes[2].start();
    returned(&cluster, 2, old).await;
    serves(&cluster.nodes[2], KEY, &value()).await;

    // The remaining member's shared snapshot is enough to recover the cluster.
    cluster.nodes.iter_mut().for_each(Member::kill);
    let node = &mut cluster.nodes[0];
    fs::remove_dir_all(node.dir.join("state")).unwrap();
    recover(node, &["--as-new-cluster", "--yes", "--encryption-key-from", &source(1)]).unwrap();
    node.start();
    serves(node, KEY, &value()).await;
}

#[apply(concurrent_test!)]
async fn a_shared_snapshot_is_saved_as_one_file_and_rebuilds_a_sole_voter_with_a_corrupt_value() {
    let (mut cluster, elsewhere) = (with_shared_snapshots(1, &[]).await, tempfile::tempdir().unwrap());
    let node = &mut cluster.nodes[0];
    for command in ["save", "verify"] {
        let (code, output) =
            quorate(node, "", &format!("snapshot {command} {}/saved", elsewhere.path().display())).await;
        assert_eq!(code, 0, "{output}");
    }
    // A sole voter's snapshots have their own copy.
    corrupt(node);
    node.kill();
    fs::remove_dir_all(node.dir.join("state")).unwrap();
    node.start();
    serves(node, KEY, &value()).await;
}

#[apply(long_tier!)]
#[apply(concurrent_test!)]
async fn a_sole_voters_garbage_collection_does_not_wait_for_a_download_of_its_snapshot() {
    const MIB: u64 = 1024 * 1024;
    let mut cluster = cluster_of(1, &["--snapshot-log-bytes", "16MiB"]).await;
    cluster.start_all().await;
    let node = &cluster.nodes[0];
    until("the newest level", async || (quorate(node, "", "level raise").await.0 == 0).then_some(())).await;
    for number in 0..700 {
        let value = (0..32 * 1024).flat_map(|word| xxh3_64(&u64::to_le_bytes(number << 20 | word)).to_le_bytes());
        put(node, &format!("{}/{number}", if number % 5 < 3 { "old" } else { "kept" }), value.collect()).await;
    }
    let download = http().get(node.url("/v1/snapshot")).timeout(10 * PATIENCE).send().await.unwrap();
    let sized = |file: std::path::PathBuf| Some((file.metadata().ok()?.len(), file));
    let before: Vec<_> = files(&node.dir.join("state/1/values")).into_iter().filter_map(sized).collect();
    assert_eq!(quorate(node, "", "del --prefix old/").await.0, 0);
    assert_eq!(quorate(node, "", "compact 701").await.0, 0);
    until("the collection", async || {
        let removed: u64 = before.iter().filter(|(_, file)| !file.exists()).map(|(bytes, _)| bytes).sum();
        put(node, "small", "write".into()).await;
        (removed > 80 * MIB).then_some(())
    })
    .await;
    assert_eq!(download.status(), 200);
}

#[apply(long_tier!)]
#[apply(concurrent_test!)]
async fn a_read_of_a_truncated_value_starts_a_repair_whose_report_names_the_file() {
    for members in [1, 3] {
        let mut cluster = with_shared_snapshots(members, &["--scrub-interval", "off"]).await;
        close_value_file(&mut cluster.nodes[0]).await;
        let node = &cluster.nodes[0];
        truncate(node);
        assert_ne!(stale_read(node, "").await.unwrap().0, 200);
        alarms(node, &["replica_repaired"]).await;
        let reason = replica(node, "", |_| true).await.report.unwrap().reason;
        assert!(reason.contains("values/1 is truncated"), "{reason}");
        serves(node, KEY, &value()).await;
    }
}

#[apply(concurrent_test!)]
async fn a_rebuild_at_startup_ends_a_sole_voters_quarantine_without_a_second_state() {
    let mut cluster = with_shared_snapshots(1, &[]).await;
    let node = &mut cluster.nodes[0];
    node.kill();
    corrupt(node);
    for marker in ["quarantined.json", "state/1.condemned"] {
        fs::write(node.dir.join(marker), "for the test").unwrap();
    }
    node.start();
    serves(node, KEY, &value()).await;
    assert!(!node.dir.join("quarantined.json").exists());
    // A second rebuild would have moved the first state there, or be about to.
    assert!(files(&node.dir.join("diverged")).iter().all(|file| file.ends_with("report.json")));
    assert_eq!(
        fs::read_dir(node.dir.join("state")).unwrap().filter(|entry| entry.as_ref().unwrap().path().is_dir()).count(),
        1
    );
}

#[apply(concurrent_test!)]
async fn a_repair_is_followed_by_a_scrub_of_the_log() {
    let mut cluster = cluster_of(1, &["--snapshot-log-bytes", "256KiB", "--scrub-interval", "off"]).await;
    cluster.start_all().await;
    let node = &cluster.nodes[0];
    until("the newest level", async || (quorate(node, "", "level raise").await.0 == 0).then_some(())).await;
    // Enough to fill more than one log file, but too little to trigger a purge.
    for at in 0..3 {
        put(node, &format!("filler/{at}"), vec![b'x'; 30_000]).await;
    }
    fill(&cluster, 0).await;
    let chunk = files(&node.dir).into_iter().find(|file| file.extension() == Some("wal".as_ref())).unwrap();
    crate::cluster_process::rebuilding::flip(&chunk);
    truncate(node);
    assert_ne!(get(node, "", "/v1/kv/filler/0").await.unwrap().0, 200);
    alarms(node, &["replica_repaired", "scrub_corrupt_file"]).await;
    until("the purge of the chunk", async || (!chunk.exists()).then_some(())).await;
}
