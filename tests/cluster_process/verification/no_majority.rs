//! Corrupt replicas that no healthy majority can outvote.

use super::*;

const QUICK: [&str; 2] = ["--verify-interval", "200ms"];

fn right_value(key: Bytes, row: Bytes) -> Option<Write> {
    Some(Write::Put(key, [row.strip_suffix(WRONG.as_bytes())?, VALUE.as_bytes()].concat().into()))
}

/// Lets the victim's state diverge, then undoes the corruption, so that a local scrub finds nothing. Periodic replica
/// comparisons must be disabled.
pub(super) async fn diverge_without_trace(cluster: &mut Cluster, victim: usize) {
    let node = &mut cluster.nodes[victim];
    assert!(node.terminate().await.success());
    node.settings.flags.push("--verify-repair=false".into());
    node.start();
    serves(node, KEY, WRONG).await;
    let before = counter(node, "checkpoint_records").await;
    diverge(node).await;
    serves(node, "outcome", "different").await;
    // A snapshot starts a checkpoint. It also finds the wrong value, which must not be repaired.
    http().get(node.url("/v1/snapshot")).header("quorate-timeout", "500ms").send().await.unwrap();
    until("a checkpoint", async || (counter(node, "checkpoint_records").await > before).then_some(())).await;
    node.settings.flags.pop();
    assert!(node.terminate().await.success());
    // The failed snapshot may have triggered a replica comparison, which records the mismatch in this file.
    let _ = fs::remove_file(node.dir.join("disputed.json"));
    plant_and_start(node, right_value);
    serves(node, "outcome", "different").await;
}

/// Waits until a node has seen the replica mismatch in several comparisons, and checks that it still serves.
async fn keeps_serving(node: &Member, outcome: &str) {
    alarms(node, &["replica_mismatch"]).await;
    replica(node, "", |own| own.last_scrub.is_some() && !own.pending).await;
    let before = counter(node, "verify_comparisons").await;
    until("more comparisons", async || (counter(node, "verify_comparisons").await > before + 2).then_some(())).await;
    assert_eq!(replica(node, "", |_| true).await.state, ReplicaState::Mismatch);
    assert!(!node.dir.join("diverged").exists() && !node.dir.join("quarantined.json").exists());
    serves(node, "outcome", outcome).await;
}

/// Writes until a node has purged everything that its log has now.
async fn purge_log(writer: &Member, node: &Member) {
    let chunks = files(&node.dir.join("log"));
    let is_purged = async || {
        put(writer, "filler", vec![b'x'; 30_000]).await;
        chunks.iter().all(|file| !file.exists() || file.extension().is_none_or(|end| end != "wal")).then_some(())
    };
    until("the purge", is_purged).await;
}

#[apply(long_tier!)]
#[apply(concurrent_test!)]
async fn a_leader_that_detects_local_corruption_stops_serving_although_another_member_is_down() {
    let (mut cluster, victim) = with_wrong_value(cluster_of(3, &["--snapshot-log-bytes", "256KiB"]).await).await;
    make_leader(&cluster, victim).await;
    cluster.nodes[(victim + 2) % 3].kill();
    let (node, healthy) = (&cluster.nodes[victim], &cluster.nodes[(victim + 1) % 3]);
    let earlier = use_up_repairs(node);
    diverge(healthy).await;
    replica(node, "", |own| own.state == ReplicaState::Quarantined).await;
    await_log(node, "leadership transferred").await;
    serves(healthy, "outcome", "equal").await;
    purge_log(healthy, node).await;
    assert_eq!(stale_read(node, "").await.unwrap().0, 503);

    fs::remove_dir_all(earlier).unwrap();
    serves(node, "outcome", "equal").await;
    serves(node, KEY, VALUE).await;
}

#[apply(long_tier!)]
#[apply(concurrent_test!)]
async fn a_corrupt_majority_is_repaired_and_does_not_overwrite_the_intact_replica() {
    let mut cluster = Cluster::start(&Settings::flags(&QUICK)).await;
    fill(&cluster, 0).await;
    let second = &cluster.nodes[1];
    assert_eq!(get(second, "", "/v1/snapshot").await.unwrap().0, 200);
    until("a checkpoint", async || (counter(second, "checkpoint_records").await >= 3).then_some(())).await;
    for victim in [0, 1] {
        plant(&mut cluster.nodes[victim], wrong_value).await;
        cluster.ready().await;
    }
    diverge(&cluster.nodes[0]).await;
    for node in &cluster.nodes {
        serves(node, "outcome", "equal").await;
        serves(node, KEY, VALUE).await;
    }
}

#[apply(long_tier!)]
#[apply(concurrent_test!)]
async fn diverged_replicas_in_a_two_member_cluster_raise_alarms_and_keep_serving() {
    let (mut cluster, victim) = with_wrong_value(cluster_of(2, &["--verify-interval", "off"]).await).await;
    diverge_without_trace(&mut cluster, victim).await;
    let (code, output) = quorate(&cluster.nodes[victim], "", "verify").await;
    assert!(code == 4 && output.contains("differs: 'outcome'"), "{code}: {output}");
    keeps_serving(&cluster.nodes[victim], "different").await;
    keeps_serving(&cluster.nodes[1 - victim], "equal").await;
}

#[apply(long_tier!)]
#[apply(concurrent_test!)]
async fn a_diverged_replica_and_its_snapshot_recipient_do_not_outvote_the_intact_member_and_can_be_replaced() {
    let flags = ["--verify-interval", "off", "--snapshot-log-bytes", "256KiB"];
    let (mut cluster, victim) = with_wrong_value(cluster_of(3, &flags).await).await;
    let (healthy, copy) = ((victim + 1) % 3, (victim + 2) % 3);
    diverge_without_trace(&mut cluster, victim).await;
    make_leader(&cluster, victim).await;
    cluster.nodes[copy].kill();
    for node in [victim, healthy] {
        purge_log(&cluster.nodes[victim], &cluster.nodes[node]).await;
    }
    // With the healthy member down, only the diverged replica can send the snapshot.
    cluster.nodes[healthy].kill();
    cluster.nodes[copy].start();
    serves(&cluster.nodes[copy], "outcome", "different").await;
    cluster.nodes[copy].kill();
    [copy, healthy].into_iter().for_each(|node| cluster.nodes[node].start());
    cluster.ready().await;
    assert_eq!(quorate(&cluster.nodes[healthy], "", "verify").await.0, 4);
    keeps_serving(&cluster.nodes[healthy], "equal").await;

    // The two diverged replicas must not confirm each other, even after a restart with the healthy member down.
    until("the dispute", async || cluster.nodes[victim].dir.join("disputed.json").exists().then_some(())).await;
    [healthy, victim].into_iter().for_each(|node| cluster.nodes[node].kill());
    cluster.nodes[victim].start();
    serves(&cluster.nodes[victim], "outcome", "different").await;
    assert!(get(&cluster.nodes[victim], "", "/v1/digest?confirm=true").await.unwrap().1.contains("keys differ"));
    cluster.nodes[healthy].start();
    cluster.ready().await;

    for wrong in [copy, victim] {
        make_leader(&cluster, healthy).await;
        let node = &mut cluster.nodes[wrong];
        node.kill();
        fs::remove_dir_all(&node.dir).unwrap();
        node.start();
        serves(node, "outcome", "equal").await;
        let votes = async || node.status().await.filter(|status| status.role == quorate::wire::NodeRole::Follower);
        until("its promotion", votes).await;
        cluster.ready().await;
    }
    for node in &cluster.nodes {
        alarms(node, &[]).await;
    }
}
