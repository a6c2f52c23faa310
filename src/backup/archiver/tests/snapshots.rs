//! Tests of full snapshots and merged log objects: when they are uploaded, and which gaps they bridge.

use super::*;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_gap_is_bridged_by_a_full_snapshot_and_reported() {
    let node = Node::new();
    let repository = memory();
    node.write(30);
    let running = Running::start(&node, &repository, settings(), "n1");
    running.archived(29).await;
    running.active.send_replace(false);
    node.write(100);
    node.purge(80);
    running.active.send_replace(true);
    node.write(10);
    running.archived(node.last()).await;
    let gap = running.until("the gap is reported", |status| status.gap.is_some_and(|gap| gap.until.is_some())).await;
    assert!(gap.gap.unwrap().after.get() >= 29 && gap.gap.unwrap().until.unwrap().get() >= 80);
    node.write(40);
    running.archived(node.last()).await;
    let chain = Catalogue::read(&repository, CLUSTER).await.unwrap();
    assert_eq!(chain.fulls().len(), 2, "one bridge is enough");
    assert_eq!(chain.end().unwrap().index.get(), node.last());
    let bridge = chain.fulls()[1].last;
    let later = chain.follow(bridge.into()).1;
    assert_eq!(later.first().unwrap().previous, Some(bridge), "the log continues right after the snapshot");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn purging_already_archived_entries_causes_no_gap_and_no_extra_snapshot() {
    let node = Node::new();
    let repository = memory();
    node.write(30);
    let running = Running::start(&node, &repository, settings(), "n1");
    running.archived(29).await;
    node.purge(29);
    node.write(30);
    let status = running.archived(59).await;
    assert_eq!((status.gap, status.sent_full.objects), (None, 1));
    check(&repository, &node, &Identities::default()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn merging_small_objects_preserves_the_archived_entries() {
    let node = Node::new();
    let repository = memory();
    node.write(10);
    let merging = TargetSettings { merge_interval: Duration::from_millis(300), ..settings() };
    let running = Running::start(&node, &repository, merging, "n1");
    running.archived(9).await;
    let deadline = clock::now() + TIMEOUT;
    // Write until the objects of the last 300 ms, which are not merged yet, are less than half of all uploads.
    let merged =
        |status: &ArchiverStatus| status.sent_merged.objects >= 3 && status.objects < status.sent_log.objects / 2;
    while !merged(&running.handle.status().borrow()) {
        assert!(clock::now() < deadline, "objects are not merged: {:?}", *running.handle.status().borrow());
        node.write(3);
        running.archived(node.last()).await;
    }
    running.active.send_replace(false);
    let chain = check(&repository, &node, &Identities::default()).await;
    assert!(chain.segments().iter().any(|object| object.plain_bytes > 1_000), "{chain:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_snapshot_is_uploaded_on_request_but_not_on_schedule_for_an_unchanged_state() {
    let node = Node::new();
    let repository = memory();
    node.write(10);
    let running = Running::start(&node, &repository, settings(), "n1");
    running.archived(9).await;
    node.write(10);
    running.handle.request_snapshot();
    let status = running.until("the snapshot is uploaded", |status| status.sent_full.objects == 2).await;
    assert_eq!(status.full.unwrap().position.index.get(), 19);
    drop(running);
    let chain = Catalogue::read(&repository, CLUSTER).await.unwrap();
    assert_eq!(chain.objects().filter(|object| object.kind == Kind::Full).count(), 2);
    let made_at = chain.fulls().last().unwrap().times.unwrap().0;
    let minutes = TargetSettings { full: "* * * * *".parse().unwrap(), ..settings() };
    assert!(minutes.full.next_after(WallTime::new(made_at)).unwrap().get() - made_at <= 60_000);
    let running = Running::start(&node, &repository, minutes, "n1");
    let status = running.until("the archiver has checked for work", |status| status.covered_at.is_some()).await;
    assert_eq!((status.sent_full.objects, status.full_under_way), (0, false), "the state is the same");
    check(&repository, &node, &Identities::default()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_full_snapshots_are_archived_if_log_archiving_is_disabled() {
    let node = Node::new();
    let repository = memory();
    node.write(10);
    let running = Running::start(&node, &repository, TargetSettings { log: false, ..settings() }, "n1");
    running.archived(9).await;
    node.write(10);
    running.handle.request_snapshot();
    let status = running.archived(19).await;
    assert_eq!((status.sent_log.objects, status.sent_full.objects), (0, 2));
    assert_eq!(status.archived.unwrap().revision, Revision::new(node.reached().unwrap().state.revision.get()));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn entries_before_a_newer_snapshot_are_still_archived() {
    let node = Node::new();
    let repository = memory();
    node.write(10);
    let running = Running::start(&node, &repository, settings(), "n1");
    running.archived(9).await;
    node.inner.lock().stuck = true;
    node.write(20);
    running.handle.request_snapshot();
    let status = running.archived(29).await;
    assert_eq!(status.shipped.unwrap().index.get(), 9, "the entries in between must still be uploaded");
    drop(running);
    node.inner.lock().stuck = false;
    let running = Running::start(&node, &repository, settings(), "n1");
    let shipped = |status: &ArchiverStatus| status.shipped.is_some_and(|shipped| shipped.index.get() == 29);
    let status = running.until("the log is sent", shipped).await;
    assert_eq!((status.gap, status.sent_full.objects), (None, 0));
    check(&repository, &node, &Identities::default()).await;
}
