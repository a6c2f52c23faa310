//! Tests of jobs that finish after the situation in which they started has changed.

use super::super::jobs::{JobOutcome, LogUpload, UploadedObject};
use super::*;
use crate::backup::store::transfer::{store_entries, store_snapshot};

/// A worker whose archive ends at entry 9, for a node with thirty entries.
pub(super) async fn worker<'a>(
    node: &Arc<Node>,
    repository: &Repository,
    handle: &'a ArchiverHandle,
) -> Worker<'a, Node> {
    node.write(10);
    let running = Running::start(node, repository, settings(), "n1");
    running.archived(9).await;
    drop(running);
    node.write(20);
    let chain = Catalogue::read(repository, CLUSTER).await.unwrap();
    let repository = repository.clone();
    let source = Arc::clone(node);
    let bandwidth = ByteRateLimiter::new(None);
    let context =
        JobContext { cluster: CLUSTER, author: "n2".into(), settings: settings(), repository, source, bandwidth };
    Worker::new(Arc::new(context), handle, chain, None)
}

fn position(node: &Node, index: usize) -> LogPosition {
    node.inner.lock().log[index].position
}

#[tokio::test]
async fn purged_entries_are_no_gap_if_another_node_archived_them() {
    let node = Node::new();
    let repository = memory();
    let handle = ArchiverHandle::default();
    let mut worker = worker(&node, &repository, &handle).await;
    let purged = position(&node, 7);
    // This job asked for the entries after 5, when the archive still ended there.
    worker.urgent = false;
    worker.finish(JobOutcome::Gone { after: Some(position(&node, 5)), purged }).await.unwrap();
    assert_eq!(handle.status().borrow().gap, None);
    assert!(!worker.bridging && worker.urgent, "the worker retries from the new end of the archive");
    assert_eq!(worker.shipped, Some(position(&node, 9)));
    // Now entries that are not archived yet are purged.
    let purged = position(&node, 15);
    worker.finish(JobOutcome::Gone { after: worker.shipped, purged }).await.unwrap();
    let gap = handle.status().borrow().gap.unwrap();
    assert_eq!((gap.after.get(), gap.until, worker.bridging), (9, None, true));
}

#[tokio::test]
async fn an_object_uploaded_too_long_ago_is_not_added_to_a_manifest() {
    let node = Node::new();
    let repository = memory();
    let handle = ArchiverHandle::default();
    let mut worker = worker(&node, &repository, &handle).await;
    let after = worker.shipped;
    let entries = node.inner.lock().log[10..].to_vec();
    let keys = Recipients::default();
    let object = store_entries(&repository, CLUSTER, after, entries, None, &keys).await.unwrap();
    let shipment = LogUpload { is_confirmed: None, after, upto: node.reached().unwrap(), at: clock::now() };
    let ago = |seconds: u64| WallTime::new(clock::wall().get() - seconds * 1000);
    let stored = |seconds| JobOutcome::Shipped(shipment, UploadedObject { object: object.clone(), at: ago(seconds) });
    let error = worker.finish(stored(3_601)).await.unwrap_err();
    assert!(matches!(error, ArchiveError::Late { .. }), "{error}");
    assert_eq!(Catalogue::read(&repository, CLUSTER).await.unwrap().end(), after, "it may be deleted by now");
    worker.finish(stored(3_000)).await.unwrap();
    assert_eq!(Catalogue::read(&repository, CLUSTER).await.unwrap().end(), Some(position(&node, 29)));
}

#[tokio::test]
async fn a_snapshot_uploaded_after_a_newer_one_is_not_added_to_a_manifest() {
    let node = Node::new();
    let repository = memory();
    let handle = ArchiverHandle::default();
    node.write(10);
    let snapshot = node.snapshot().await.unwrap();
    // Meanwhile another node, which has applied more, has begun the archive.
    node.write(20);
    let running = Running::start(&node, &repository, settings(), "n1");
    running.archived(29).await;
    drop(running);
    let no_recipients = Recipients::default();
    let pace = |_| std::future::ready(());
    let stored = store_snapshot(&repository, snapshot.file, &snapshot.meta, &no_recipients, pace);
    let stored = UploadedObject { object: stored.await.unwrap(), at: clock::wall() };
    let source = Arc::clone(&node);
    let bandwidth = ByteRateLimiter::new(None);
    let context = JobContext {
        cluster: CLUSTER,
        author: "n2".into(),
        settings: settings(),
        repository: repository.clone(),
        source,
        bandwidth,
    };
    let mut worker = Worker::new(Arc::new(context), &handle, Catalogue::empty(CLUSTER), None);
    worker.finish(JobOutcome::Full(stored)).await.unwrap();
    assert_eq!(worker.shipped, Some(position(&node, 29)));
    let chain = check(&repository, &node, &Identities::default()).await;
    assert_eq!(chain.fulls().len(), 1);
}

#[tokio::test]
async fn only_one_of_two_concurrent_first_snapshots_is_added_to_a_manifest() {
    for entries_between in [0, 5] {
        let node = Node::new();
        let repository = memory();
        let handle = ArchiverHandle::default();
        node.write(10);
        let running = Running::start(&node, &repository, settings(), "n1");
        running.archived(9).await;
        drop(running);
        node.write(entries_between);
        // This node found the archive empty before the other one wrote its first manifest.
        let context = Arc::new(JobContext {
            cluster: CLUSTER,
            author: "n2".into(),
            settings: settings(),
            repository: repository.clone(),
            source: Arc::clone(&node),
            bandwidth: ByteRateLimiter::new(None),
        });
        let outcome = context.full().await.unwrap();
        let mut worker = Worker::new(context, &handle, Catalogue::empty(CLUSTER), None);
        worker.finish(outcome).await.unwrap();
        assert_eq!(Catalogue::read(&repository, CLUSTER).await.unwrap().fulls().len(), 1);
        assert_eq!(worker.shipped, Some(position(&node, 9)), "the log continues after the other snapshot");
    }
}

#[tokio::test]
async fn plaintext_is_not_listed_after_another_node_has_begun_to_encrypt() {
    let node = Node::new();
    let repository = memory();
    let handle = ArchiverHandle::default();
    let mut worker = worker(&node, &repository, &handle).await;
    let recipients = Recipients::parse(&[Identities::generate().1]).unwrap();
    Running::start(&node, &repository, TargetSettings { recipients, ..settings() }, "n3").archived(29).await;
    let upload =
        LogUpload { after: worker.shipped, upto: node.reached().unwrap(), at: clock::now(), is_confirmed: None };
    let uploaded = worker.context.ship(upload).await.unwrap();
    assert!(matches!(worker.finish(uploaded).await, Err(ArchiveError::NoRecipients)));
    let chain = Catalogue::read(&repository, CLUSTER).await.unwrap();
    assert_eq!((Protection::of(&chain), handle.protection()), (Protection::Encrypted, Some(Protection::Encrypted)));
}
