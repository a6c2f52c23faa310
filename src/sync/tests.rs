//! Tests that a panic in the delivery of a feed ends neither the feed nor its node.

use std::sync::atomic::{AtomicBool, Ordering};

use futures::FutureExt as _;
use tokio::sync::mpsc;

use super::*;
use crate::clock;
use crate::node::{ArchiveConfig, MemberPolicy, NodeConfig, Origin};
use crate::raft::RaftConfig;
use crate::state::{Level, Principal, Txn, TxnOp};
use crate::telemetry::Metrics;
use crate::transport::memory::Network;
use crate::types::{Key, LeaseId, Member};
use crate::wire::SyncDeclaration;

const TIMEOUT: Duration = Duration::from_secs(60);

async fn until(what: &str, mut holds: impl AsyncFnMut() -> bool) {
    let deadline = clock::now() + TIMEOUT;
    while !holds().await {
        assert!(clock::now() < deadline, "not within {TIMEOUT:?}: {what}");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

async fn start_node(dir: &std::path::Path) -> Node {
    let config = NodeConfig {
        data_dir: dir.to_owned(),
        member: Member { name: "n1".into(), peer_addr: "n1".into(), ..Member::default() },
        origin: Origin::FirstMembers(BTreeMap::from([("n1".to_owned(), "n1".to_owned())])),
        rejoins: true,
        policy: MemberPolicy::default(),
        raft: RaftConfig::small(dir),
        archive: ArchiveConfig::default(),
    };
    let node = Node::open(&config, Arc::new(Network::new().endpoint("n1"))).unwrap();
    Box::pin(node.start(&config, &Metrics::new())).await.unwrap();
    until("the newest format level", async || node.status().levels.level == Level::NEWEST).await;
    node
}

#[tokio::test]
async fn a_feed_that_panics_restarts_with_an_alarm_while_its_leader_serves() {
    let dir = crate::test_support::files::store_dir().unwrap();
    let node = start_node(dir.path()).await;
    let put = async |key: &'static str| {
        let put = TxnOp::Put { key: Key::new(key).unwrap(), value: "value".into(), lease: LeaseId::ZERO };
        let txn = Txn { success: vec![put], ..Txn::default() };
        node.write(txn, Principal::Anonymous, None, clock::now() + TIMEOUT).await.unwrap();
    };
    // This URL is never contacted, because `sink` replaces it.
    let feed = r#"{"sink": "http://127.0.0.1:9", "changes_only": true, "data": [{"from": "app/"}]}"#;
    let feed: SyncDeclaration = serde_json::from_str(feed).unwrap();
    let add = feed.add(&"events".parse().unwrap(), false, true).unwrap();
    node.change_mirrors(add, clock::now() + TIMEOUT).await.unwrap();

    let is_broken = Arc::new(AtomicBool::new(true));
    let (delivered, mut events) = mpsc::channel(16);
    let sink: EventSink = Arc::new({
        let is_broken = Arc::clone(&is_broken);
        move |event: Bytes| {
            assert!(!is_broken.load(Ordering::SeqCst), "a bad event");
            delivered.try_send(event).unwrap();
            async { Ok(()) }.boxed()
        }
    });
    let stop = CancellationToken::new();
    let feeds = tokio::spawn(keep_feeds(node.clone(), sink, stop.clone()));
    put("app/bad").await;
    until("the alarm counts a second panic", async || {
        let (alarms, _) = node.alarms().await.unwrap();
        let mut panics = alarms.iter().filter(|(_, alarm)| alarm.name == "task_panicked");
        panics.any(|(_, alarm)| alarm.subject == "sync events" && alarm.detail.contains(" times"))
    })
    .await;
    put("other").await;

    is_broken.store(false, Ordering::SeqCst);
    let event = tokio::time::timeout(TIMEOUT, events.recv()).await.unwrap().unwrap();
    assert!(String::from_utf8_lossy(&event).contains("app/bad"), "{event:?}");
    stop.cancel();
    feeds.await.unwrap();
    node.stop().await;
    assert_eq!(node.fatal().reason(), None);
}
