//! The log is purged only once a snapshot is durable: the file is synced before its rename, and the rename before a log
//! file is removed. A full disk fails the snapshot, not the node.

use std::time::Duration;

use tokio::time::{Instant, sleep};

use crate::cluster_process::crashes::WRITERS;
use crate::cluster_process::disk::{Disk, Fault};
use crate::cluster_process::load::Load;
use crate::cluster_process::process::{Cluster, PATIENCE, POLL, Settings, http};
use crate::cluster_process::trace::{Done, Event, Trace};

/// Snapshot as often as possible, with small log files.
const SNAPSHOTS: [&str; 2] = ["--snapshot-log-bytes", "64KiB"];

/// Bytes of the values that fill the log.
const VALUE_BYTES: usize = 16 * 1024;

fn is_snapshot(event: &&Event) -> bool {
    event.done == Done::Rename && event.to.extension().is_some_and(|extension| extension == "snapshot")
}

/// Removals of log files; one that is renamed is gone as well.
fn removals(trace: &Trace) -> impl Iterator<Item = &Event> {
    let gone = |event: &&Event| matches!(event.done, Done::Unlink | Done::Rename) && trace.in_log(&event.path);
    trace.events.iter().filter(gone)
}

/// Checks that a node's file operations are ordered to survive a power cut at any moment. Returns the numbers of
/// removed log files and of completed snapshots.
fn check(name: &str, trace: &Trace) -> (usize, usize) {
    let snapshots: Vec<&Event> = trace.events.iter().filter(is_snapshot).collect();
    for snapshot in &snapshots {
        let wrote =
            |event: &&Event| event.done == Done::Write && event.path == snapshot.path && event.end < snapshot.start;
        let written = trace.events.iter().rfind(wrote).expect("a snapshot was written before it was named");
        let synced = trace.sync_after(written.inode, written.end).is_some_and(|sync| sync.end <= snapshot.start);
        assert!(synced, "{name}: {} got its name before it was synced", snapshot.to.display());
    }
    snapshots.iter().for_each(|snapshot| check_links(name, trace, snapshot));
    for removed in removals(trace) {
        let before: Vec<_> = snapshots.iter().filter(|snapshot| snapshot.end < removed.start).collect();
        let stay: Vec<_> = before.iter().map(|new| trace.name_survives(&new.to, new.end, removed.start)).collect();
        let lost = removed.path.display();
        assert!(stay.iter().any(Result::is_ok), "{name}: {lost} was removed before a snapshot was durable: {stay:?}");
    }
    (removals(trace).count(), snapshots.len())
}

/// The hard links that were made for a shared snapshot.
fn links<'a>(trace: &'a Trace, snapshot: &'a Event) -> impl Iterator<Item = &'a Event> {
    let index = snapshot.to.file_stem().unwrap().to_str().unwrap().split_once('-').unwrap().1;
    let folder = snapshot.to.with_file_name(format!("{index}-1.values"));
    let is_link = move |event: &&Event| event.done == Done::Create && event.path.parent() == Some(&folder);
    trace.events.iter().filter(is_link).filter(|link| link.end < snapshot.start)
}

/// Checks that the value files of a shared snapshot, and their names, are durable before the snapshot is named.
fn check_links(name: &str, trace: &Trace, snapshot: &Event) {
    for link in links(trace, snapshot) {
        let syncs = |event: &Event| event.done == Done::Sync && event.path == link.path && event.end <= snapshot.start;
        assert!(trace.events.iter().any(syncs), "{name}: {} was not synced", link.path.display());
        assert_eq!(trace.name_survives(&link.path, snapshot.start, snapshot.start), Ok(()), "{name}");
    }
}

fn has_shared_snapshot(trace: &Trace) -> bool {
    trace.events.iter().filter(is_snapshot).any(|snapshot| links(trace, snapshot).next().is_some())
}

/// Writes through a node until a condition holds.
async fn fill(cluster: &Cluster, at: usize, enough: impl Fn() -> bool) {
    let (client, deadline) = (http(), Instant::now() + PATIENCE);
    let url = cluster.nodes[at].url("/v1/kv/large");
    for number in 0_u64.. {
        if number % 8 == 0 && enough() {
            return;
        }
        assert!(Instant::now() < deadline, "{number} writes were not enough");
        // Compresses well, so that the snapshot threshold does not grow.
        let value = vec![b'='; VALUE_BYTES];
        let answer = client.put(&url).body(value).timeout(PATIENCE).send().await.unwrap();
        assert!(answer.status().is_success(), "{}", answer.text().await.unwrap());
    }
}

#[apply(concurrent_test!)]
async fn the_log_is_purged_only_after_a_snapshot_is_durable() {
    let mut cluster = Cluster::prepare(&Settings::flags(&SNAPSHOTS)).await;
    let disks = Disk::under(&mut cluster);
    cluster.start_all().await;
    let leader = cluster.leader().await;
    let away = (leader + 1) % 3;
    // One node lags until it is sent a snapshot, and then takes its own.
    cluster.nodes[away].kill();
    fill(&cluster, leader, || removals(&disks[leader].trace()).count() >= 2).await;
    cluster.nodes[away].start();
    cluster.ready().await;
    fill(&cluster, leader, || disks.iter().all(|disk| removals(&disk.trace()).count() >= 2)).await;
    fill(&cluster, leader, || has_shared_snapshot(&disks[leader].trace())).await;
    cluster.converged().await;
    for (disk, node) in disks.iter().zip(&cluster.nodes) {
        let (removed, named) = check(&node.name, &disk.trace());
        println!("{}: {named} snapshots, {removed} pieces of log removed", node.name);
        assert!(removed > 0 && named > 0, "{}: {}", node.name, node.logs());
    }
    let received = |event: &Event| event.path.to_string_lossy().contains("incoming-");
    let trace = disks[away].trace();
    assert!(trace.events.iter().filter(is_snapshot).any(received), "{}", cluster.nodes[away].logs());
}

#[apply(long_tier!)]
#[apply(concurrent_test!)]
async fn no_node_exits_for_lack_of_space_for_a_snapshot() {
    let mut cluster = Cluster::prepare(&Settings::flags(&SNAPSHOTS)).await;
    let disks = Disk::under(&mut cluster);
    cluster.start_all().await;
    disks.iter().for_each(|disk| disk.set(Fault::SnapshotsFull));
    let mut load = Load::start(&cluster.endpoints(), WRITERS);
    let deadline = Instant::now() + PATIENCE;
    while !cluster.nodes.iter().all(|node| node.logs().contains("no disk space for a snapshot")) {
        assert!(Instant::now() < deadline, "no node noticed: {}", cluster.nodes[0].logs());
        for node in &mut cluster.nodes {
            assert!(node.is_running(), "{} has ended:\n{}", node.name, node.logs());
        }
        sleep(POLL).await;
    }
    // Keep writing for longer than an exit would take.
    for _ in 0..4 {
        load.acknowledged(100).await;
        sleep(Duration::from_millis(100)).await;
    }
    for node in &mut cluster.nodes {
        assert!(node.is_running(), "{} has ended:\n{}", node.name, node.logs());
    }
    disks.iter().for_each(|disk| disk.clear(Fault::SnapshotsFull));
    let outcomes = load.stop().await;
    cluster.converged().await;
    outcomes.check(&cluster).await;
}
