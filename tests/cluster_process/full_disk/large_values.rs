//! Disks that are filled by value files, which the snapshots link.

use super::*;
use crate::cluster_process::rebuilding::snapshot_files;
use crate::cluster_process::verification::quorate;

const DATA_BYTES: usize = DISK_BYTES / 2;

async fn start_sharing(small: usize) -> Cluster {
    let cluster = start_with(small, &["--snapshot-log-bytes", "512KiB"]).await;
    until("the newest level", async || (quorate(&cluster.nodes[0], "", "level raise").await.0 == 0).then_some(()))
        .await;
    cluster
}

/// Repeats the put of a value that compresses very well until it is accepted.
async fn put_plain(node: &Member, key: &str) {
    let request = || http().put(node.url(&format!("/v1/kv/{key}"))).body(vec![b'x'; WRITE_BYTES]);
    until("space for a put", async || (send(request()).await.0 < 300).then_some(())).await;
}

/// A cluster whose first member is stopped with [`DATA_BYTES`] of values and a short log, and needs a snapshot.
async fn with_lagging_member() -> Cluster {
    let mut cluster = start_sharing(0).await;
    for number in 0..DATA_BYTES / WRITE_BYTES {
        put_plain(&cluster.nodes[1], &format!("data/{number}")).await;
    }
    cluster.converged().await;
    shorten_log(&cluster.nodes[0]).await;
    cluster.nodes[0].terminate().await;
    put_plain(&cluster.nodes[1], "missed").await;
    let missed = cluster.nodes[1].status().await.unwrap().last_log_index;
    // Its unused branch makes the log grow, but not the state.
    let filler = json!({ "failure": [{ "put": { "key": "unused", "value": "x".repeat(4 * WRITE_BYTES) } }] });
    for node in &cluster.nodes[1..] {
        until("the purge", async || {
            send(http().post(node.url("/v1/txn")).json(&filler)).await;
            (node.status().await?.purged_index > missed).then_some(())
        })
        .await;
    }
    cluster
}

/// Waits until a purge can free only little space.
async fn shorten_log(node: &Member) {
    assert_eq!(send(http().get(node.url("/v1/snapshot"))).await.0, 200);
    until("a short log", async || (used_bytes(&node.dir.join("log")) < 1_500_000).then_some(())).await;
}

/// Leaves free space for half of the data, until the returned file is removed.
fn limit_to_half_the_data(node: &mut Member) -> PathBuf {
    let other = node.dir.join("other");
    fs::File::create(&other).unwrap().set_len(DISK_BYTES as u64).unwrap();
    set_disk_size(node, used_bytes(&node.dir) + DATA_BYTES as u64 / 2);
    other
}

#[apply(concurrent_test!)]
async fn deleting_two_fifths_of_each_value_file_makes_space_for_puts() {
    let mut cluster = start_sharing(1).await;
    // More than half of the disk, so that the member stops the cluster's writes.
    let (node, writes) = (&cluster.nodes[0], DISK_BYTES / 8 * 5 / WRITE_BYTES);
    for number in 0..writes {
        put_plain(node, &format!("{}/{number}", if number % 5 < 2 { "old" } else { "kept" })).await;
    }
    shorten_log(node).await;
    leave_free(node, DISK_BYTES as u64 / 10);
    fill(&cluster.nodes[..1], 1, Data::LongValue).await;

    assert_eq!(send_across_elections(http().delete(node.url("/v1/kv?prefix=old/"))).await.0, 200);
    let (_, left) = send_across_elections(http().get(node.url("/v1/kv?count_only"))).await;
    let compact = json!({ "revision": left["revision"] });
    assert_eq!(send_across_elections(http().post(node.url("/v1/compact")).json(&compact)).await.0, 200);
    write_all(node, Data::LongValue, writes / 6).await;
    cluster.converged().await;
    assert!(cluster.nodes.iter_mut().all(Member::is_running));
}

#[apply(concurrent_test!)]
async fn a_member_without_space_for_a_catch_up_votes_raises_an_alarm_and_catches_up_once_it_fits() {
    let mut cluster = with_lagging_member().await;
    let other = limit_to_half_the_data(&mut cluster.nodes[0]);
    for _ in 0..2 {
        cluster.nodes[0].start();
        let is_blocked = async || quorate(&cluster.nodes[0], "", "alarms").await.1.contains("snapshot does not fit");
        until("the alarm", async || is_blocked().await.then_some(())).await;
        put_plain(&cluster.nodes[1], "meanwhile").await;
        assert!(cluster.nodes[0].is_running());
        cluster.nodes[0].kill();
    }
    cluster.nodes[0].start();
    let leader = cluster.leader().await;
    let elections = |node: &Member| node.logs().matches("this node is now the leader").count();
    let before = elections(&cluster.nodes[3 - leader]);
    cluster.nodes[leader].kill();
    until("an election", async || (elections(&cluster.nodes[3 - leader]) > before).then_some(())).await;
    cluster.nodes[leader].start();

    fs::remove_file(other).unwrap();
    cluster.ready().await;
    cluster.converged().await;
    until("the end of the alarm", async || (!has_alarm(&cluster.nodes[0]).await).then_some(())).await;
}

/// As after a crash during a catch-up, or after one that `5ba923f3` could not finish.
#[apply(concurrent_test!)]
async fn a_received_snapshot_that_does_not_fit_beside_the_old_state_replaces_it_at_startup() {
    let mut cluster = with_lagging_member().await;
    let received = cluster.dir.path().join("received");
    assert_eq!(quorate(&cluster.nodes[1], "", &format!("snapshot save {}", received.display())).await.0, 0);
    let position = quorate::state::snapshot::inspect(&received).unwrap().position.unwrap();
    let node = &mut cluster.nodes[0];
    let old = snapshot_files(&node.dir);
    fs::rename(received, node.dir.join(format!("snapshots/{}-{}.snapshot", position.term, position.index))).unwrap();
    limit_to_half_the_data(node);
    node.start();
    node.ready().await;
    assert!(old.iter().all(|file| !file.exists()));
    cluster.converged().await;
}
