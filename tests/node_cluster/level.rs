//! The format level of a new cluster, and the leader's periodic work. Upgrades from older levels are tested in
//! `node::startup::outdated_quorum`.

use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use quorate::internals::host::SimulatedHost;
use quorate::internals::node::History;
use quorate::internals::state::Level;
use quorate::internals::transport::{BoxFuture, Channel};
use quorate::types::WallTime;

use super::*;

const HOUR: Duration = Duration::from_hours(1);

/// Advances the monotonic clock. It keeps running afterwards, because sockets and disks need real time.
async fn skip(time: Duration) {
    tokio::time::pause();
    tokio::time::advance(time).await;
    tokio::time::resume();
}

async fn until(what: &str, holds: impl Fn() -> bool) {
    let deadline = Node::deadline_in(PATIENCE);
    while !holds() {
        assert!(quorate::internals::clock::now() < deadline, "not in time: {what}");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

/// Stops responding once it has its identity.
struct SilentAfterBootstrap(Arc<dyn PeerHandler>, AtomicBool);

impl PeerHandler for SilentAfterBootstrap {
    fn handle(&self, channel: Channel, request: Bytes) -> BoxFuture<'_, Option<Bytes>> {
        let assigns_identity = request.starts_with(&[0xF0, 2, 1]);
        if self.1.fetch_or(assigns_identity, Ordering::Relaxed) {
            return Box::pin(std::future::ready(None));
        }
        self.0.handle(channel, request)
    }
}

#[apply(concurrent_test!)]
async fn a_new_cluster_reaches_its_level_without_a_dead_member_but_a_higher_level_needs_all() {
    raise_file_limit();
    let dir = tempfile::tempdir().unwrap();
    let (mut sockets, first) = listeners(&["n1", "n2", "n3"]).await;
    let silent = |handler| Arc::new(SilentAfterBootstrap(handler, AtomicBool::new(false))) as Arc<dyn PeerHandler>;
    let (n1, n2, n3) = tokio::join!(
        start(config(dir.path(), "n1", &first), sockets.remove(0)),
        start(config(dir.path(), "n2", &first), sockets.remove(0)),
        start_wrapped(config(dir.path(), "n3", &first), sockets.remove(0), silent),
    );
    n3.unwrap().stop().await;
    let identity = std::fs::read(dir.path().join("n3/identity")).unwrap();
    assert_eq!(identity[4], Level::NEWEST.get(), "older versions must refuse the dead member's directory");
    let nodes = [n1, n2].map(Result::unwrap);
    until("the level rises", || nodes.iter().all(|node| node.node.format_levels().level == Level::NEWEST)).await;

    let next = Level::new(Level::NEWEST.get() + 1);
    let refused = nodes[0].node.raise_level(next, Node::deadline_in(Duration::from_secs(1))).await.unwrap_err();
    assert!(matches!(refused, WriteError::LevelHeldBack { .. }), "{refused}");
    for reason in ["n3 does not answer", &format!("n1 runs a version that supports level {} at most", Level::NEWEST)] {
        assert!(refused.to_string().contains(reason), "{refused}");
    }
    for node in nodes {
        node.stop().await;
    }
}

#[apply(concurrent_test!)]
async fn the_first_write_to_a_new_cluster_waits_for_its_level() {
    let dir = tempfile::tempdir().unwrap();
    let names = ["n1", "n2", "n3"];
    let (sockets, first) = listeners(&names).await;
    let nodes = start_all(names.map(|name| config(dir.path(), name, &first)).into(), sockets).await;
    put(&nodes[2].node, "k", "v").await.unwrap();
    assert_eq!(nodes[2].node.format_levels().level, Level::NEWEST);
    for node in nodes {
        node.stop().await;
    }
}

#[apply(current_thread_test!)]
async fn automatic_compaction_does_not_end_open_streams() {
    let dir = tempfile::tempdir().unwrap();
    let (mut sockets, first) = listeners(&["n1"]).await;
    let n1 = start(config(dir.path(), "n1", &first), sockets.remove(0)).await.unwrap();
    let node = &n1.node;
    node.ready(Node::deadline_in(PATIENCE)).await.unwrap();
    node.start_auto_compaction(History::Revisions(1), dir.path().to_owned());
    let (oldest, kept) = (put(node, "k", "1").await.unwrap(), put(node, "k", "2").await.unwrap());
    put(node, "k", "3").await.unwrap();
    let later = SimulatedHost::new(0);
    later.set_wall(WallTime::new(quorate::internals::clock::wall().get() + HOUR.as_secs() * 1_000));
    let later = later.enter();
    skip(HOUR).await;
    until("history is compacted", || node.status().compacted_revision == kept).await;
    drop(later);
    node.check_pinned(oldest).unwrap();
    node.compact(kept, Node::deadline_in(PATIENCE)).await.unwrap();
    assert!(node.check_pinned(oldest).is_err() && node.check_pinned(kept).is_ok());
    n1.stop().await;
}
