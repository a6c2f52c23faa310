//! Tests that waiting for openraft's metrics does not cause a busy loop: openraft republishes them after every request.

use super::*;

/// How long metrics updates are counted.
const WINDOW: Duration = Duration::from_millis(300);

/// More metrics updates than heartbeats and ticks cause within `WINDOW`, and far fewer than a busy loop would.
const UPDATES_MAX: u32 = 60;

/// The number of times that openraft publishes its metrics within [`WINDOW`].
async fn updates(node: &RaftNode) -> u32 {
    let mut metrics = node.0.node.raft.metrics();
    let until = clock::now() + WINDOW;
    let mut updates = 0;
    while tokio::time::timeout_at(until, metrics.changed()).await.is_ok_and(|changed| changed.is_ok()) {
        updates += 1;
    }
    updates
}

#[tokio::test]
async fn waiting_to_join_is_not_a_busy_loop() {
    let mut cluster = Cluster::start(1).await;
    cluster.open(2).await;
    let node = cluster.node(2);
    let waiting = tokio::spawn({
        let node = node.clone();
        async move { node.wait_initialized().await }
    });
    let updates = updates(&node).await;
    assert!(!waiting.is_finished() && updates <= UPDATES_MAX, "{updates} metrics updates in {WINDOW:?}");
    cluster.stop(2).await;
    waiting.await.expect("stopping the node ends the wait");
    cluster.stop_all().await;
}

#[tokio::test]
async fn waiting_for_a_snapshot_is_not_a_busy_loop() {
    let cluster = Cluster::start(1).await;
    let node = cluster.node(1);
    cluster.write(1, "k").await;
    // This position is never reached, so the call keeps waiting.
    let wanted = LogPosition { term: Term::new(u64::MAX), ..LogPosition::default() };
    let waiting = tokio::spawn({
        let node = node.clone();
        async move { node.snapshot_of(Some(wanted), soon(20_000)).await.map(drop) }
    });
    let updates = updates(&node).await;
    assert!(!waiting.is_finished() && updates <= UPDATES_MAX, "{updates} metrics updates in {WINDOW:?}");
    waiting.abort();
    cluster.stop_all().await;
}
