//! Tests that an emptied, replaced or broken archive is reported and no longer counts as a backup.

use super::super::jobs::{JobOutcome, LogUpload, UploadedObject};
use super::*;
use crate::backup::format::layout::{Layout, REPOSITORY, cluster_name};
use crate::backup::format::marker;
use crate::backup::store::transfer::store_entries;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_deleted_archive_is_started_again() {
    let node = Node::new();
    let repository = memory();
    node.write(10);
    let running = Running::start(&node, &repository, settings(), "n1");
    running.archived(9).await;
    drop(running);
    for folder in ["chain", "log", "full"] {
        let folder = format!("{}/{folder}", cluster_name(CLUSTER));
        for object in repository.list(&folder, None).await.unwrap() {
            repository.delete(&object.name).await.unwrap();
        }
    }
    node.write(10);
    let running = Running::start(&node, &repository, settings(), "n1");
    running.archived(19).await;
    check(&repository, &node, &Identities::default()).await;
}

/// Removes the archive, but not the marker of the repository.
async fn empty(repository: &Repository) {
    let folder = cluster_name(CLUSTER);
    for object in repository.list(&folder, None).await.unwrap() {
        repository.delete(&object.name).await.unwrap();
    }
}

#[tokio::test]
async fn entries_after_an_emptied_archive_do_not_count_as_archived_and_the_loss_stays_reported() {
    let node = Node::new();
    let repository = memory();
    node.write(10);
    let running = Running::start(&node, &repository, settings(), "n1");
    running.archived(9).await;
    empty(&repository).await;
    node.write(10);
    let mut reported = None;
    let lost = running.until("the failure is reported", |status| {
        reported = reported.max(status.archived.map(|archived| archived.position.index.get()));
        status.lost.is_some()
    });
    let lost = lost.await.lost.unwrap();
    assert_eq!((reported, lost.upto), (Some(9), Some(LogIndex::new(9))), "no later entry counted as archived");
    assert!(lost.what.contains("emptied or replaced"), "{}", lost.what);
    // A new archive starts with a full snapshot, and the loss is still reported.
    let status = running.archived(19).await;
    assert_eq!((status.lost, status.failing), (Some(lost), None));
    let chain = check(&repository, &node, &Identities::default()).await;
    assert_eq!(chain.fulls()[0].last.index, 19);
}

#[tokio::test]
async fn an_archive_emptied_while_idle_is_reported() {
    let node = Node::new();
    let repository = memory();
    node.write(10);
    let running = Running::start(&node, &repository, settings(), "n1");
    running.archived(9).await;
    empty(&repository).await;
    tokio::time::pause();
    tokio::time::advance(super::super::worker::CHECK_INTERVAL).await;
    tokio::time::resume();
    let lost = running.until("the failure is reported", |status| status.lost.is_some()).await.lost.unwrap();
    assert!(lost.what.contains("emptied or replaced"), "{}", lost.what);
    assert_eq!(running.archived(9).await.lost, Some(lost));
}

#[tokio::test]
async fn a_missing_snapshot_is_detected_before_later_entries_count_as_archived() {
    let node = Node::new();
    let repository = memory();
    node.write(10);
    let running = Running::start(&node, &repository, settings(), "n1");
    running.archived(9).await;
    let full = Catalogue::read(&repository, CLUSTER).await.unwrap().fulls()[0].name.clone();
    repository.delete(&full).await.unwrap();
    node.write(10);
    let status = running.until("the failure is reported", |status| status.lost.is_some()).await;
    assert!(status.lost.unwrap().what.contains(&full));
    assert!(status.archived.is_none_or(|archived| archived.position.index.get() == 9));
}

#[tokio::test]
async fn a_standby_detects_an_emptied_archive() {
    let node = Node::new();
    let repository = memory();
    node.write(10);
    let running = Running::start(&node, &repository, settings(), "n1");
    running.archived(9).await;
    running.active.send_replace(false);
    empty(&repository).await;
    tokio::time::pause();
    tokio::time::advance(RECHECK_INTERVAL * 2).await;
    tokio::time::resume();
    let status = running.until("the failure is reported", |status| status.archived.is_none()).await;
    assert!(status.errors > 0);
    // Once active again, the node starts a new archive.
    running.active.send_replace(true);
    running.archived(9).await;
    check(&repository, &node, &Identities::default()).await;
}

/// Deletes the newest full snapshot and returns its name.
async fn remove_full(repository: &Repository) -> String {
    let full = Catalogue::read(repository, CLUSTER).await.unwrap().newest_full().unwrap().name.clone();
    repository.delete(&full).await.unwrap();
    full
}

#[tokio::test(start_paused = true)]
async fn log_uploads_pause_until_a_missing_snapshot_is_replaced() {
    let node = Node::new();
    let repository = memory();
    node.write(10);
    let running = Running::start(&node, &repository, settings(), "n1");
    running.archived(9).await;
    // Block the next snapshot.
    node.snapshots.send_replace(false);
    let full = remove_full(&repository).await;
    node.write(10);
    let begun = |status: &ArchiverStatus| status.lost.is_some() && status.full_under_way;
    let lost = running.until("a new snapshot starts", begun).await;
    let reported = lost.lost.clone().unwrap();
    assert!(reported.what.contains(&full) && reported.upto == Some(LogIndex::new(9)), "{reported:?}");
    node.write(10);
    running.handle.request_revision(node.reached().unwrap().state.revision);
    running.handle.request_snapshot();
    tokio::time::sleep(3 * super::super::worker::CHECK_INTERVAL).await;
    let status = running.handle.status().borrow().clone();
    assert_eq!((status.archived, status.full, status.errors), (None, None, 1), "lost data must not count as archived");
    assert!(status.full_under_way, "the running snapshot is not cancelled");
    assert_eq!(status.sent_log.objects, lost.sent_log.objects);
    node.snapshots.send_replace(true);
    let status = running.archived(29).await;
    assert_eq!((status.errors, status.lost), (1, Some(reported)));
    node.write(10);
    running.archived(39).await;
    let chain = check(&repository, &node, &Identities::default()).await;
    let newest = chain.newest_full().unwrap();
    assert_eq!((chain.fulls().len(), newest.last.index), (2, 29));
    assert_eq!(chain.fulls()[0].name, full, "the missing snapshot stays listed in case it is put back");
    repository.head(&newest.name).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_snapshot_lost_while_idle_or_stopped_is_replaced_at_the_same_position() {
    let node = Node::new();
    let repository = memory();
    node.write(10);
    let running = Running::start(&node, &repository, settings(), "n1");
    running.archived(9).await;
    let gone = remove_full(&repository).await;
    tokio::time::sleep(super::super::worker::CHECK_INTERVAL).await;
    running.until("the failure is reported", |status| status.lost.is_some()).await;
    running.archived(9).await;
    let chain = check(&repository, &node, &Identities::default()).await;
    assert!(chain.fulls().len() == 1 && chain.fulls()[0].name != gone, "only the replacement is listed");
    drop(running);
    remove_full(&repository).await;
    let running = Running::start(&node, &repository, settings(), "n2");
    let status = running.archived(9).await;
    assert!(status.lost.is_some() && status.errors == 0, "{status:?}");
    let chain = check(&repository, &node, &Identities::default()).await;
    repository.head(&chain.fulls()[0].name).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn after_a_segment_is_lost_nothing_counts_as_archived_until_the_next_snapshot() {
    let node = Node::new();
    let repository = memory();
    node.write(10);
    let running = Running::start(&node, &repository, settings(), "n1");
    running.archived(9).await;
    for last in [19, 29, 39] {
        node.write(10);
        running.archived(last).await;
    }
    let chain = Catalogue::read(&repository, CLUSTER).await.unwrap();
    let segments = chain.follow(chain.newest_full().unwrap().last.into()).1;
    let gone = &segments[segments.len() / 2].name;
    repository.delete(gone).await.unwrap();
    node.snapshots.send_replace(false);
    tokio::time::sleep(super::super::worker::CHECK_INTERVAL).await;
    let lost = |status: &ArchiverStatus| status.lost.is_some() && status.full_under_way;
    let status = running.until("the loss is reported and a full snapshot starts", lost).await;
    assert!(status.lost.as_ref().unwrap().what.contains(gone), "{status:?}");
    node.write(10);
    running.handle.request_revision(node.reached().unwrap().state.revision);
    tokio::time::sleep(3 * super::super::worker::CHECK_INTERVAL).await;
    assert_eq!(running.handle.status().borrow().archived, None, "lost data must not count as archived");
    node.snapshots.send_replace(true);
    let status = running.archived(49).await;
    assert_eq!((status.errors, status.full.unwrap().position.index), (1, LogIndex::new(49)));
    node.write(10);
    running.archived(59).await;
    tokio::time::sleep(2 * super::super::worker::CHECK_INTERVAL).await;
    let status = running.handle.status().borrow().clone();
    assert_eq!((status.errors, status.archived.unwrap().position.index), (1, LogIndex::new(59)));
}

#[tokio::test(start_paused = true)]
async fn a_lagging_node_does_not_replace_a_missing_snapshot_with_an_older_one() {
    let node = Node::new();
    let lagging = Node::new();
    let repository = memory();
    node.write(20);
    let running = Running::start(&node, &repository, settings(), "n1");
    running.archived(19).await;
    drop(running);
    remove_full(&repository).await;
    lagging.write(10);
    let running = Running::start(&lagging, &repository, settings(), "n2");
    running.until("the failure is reported", |status| status.lost.is_some()).await;
    tokio::time::sleep(super::super::worker::CHECK_INTERVAL).await;
    let status = running.handle.status().borrow().clone();
    assert_eq!((status.archived, status.full_under_way, status.sent_full.objects), (None, false, 0));
    lagging.write(15);
    running.archived(24).await;
}

#[tokio::test(start_paused = true)]
async fn a_standby_detects_that_the_newest_snapshot_is_missing() {
    let node = Node::new();
    let repository = memory();
    node.write(10);
    let running = Running::start(&node, &repository, settings(), "n1");
    running.archived(9).await;
    running.active.send_replace(false);
    tokio::task::yield_now().await;
    remove_full(&repository).await;
    tokio::time::sleep(RECHECK_INTERVAL).await;
    let status = running.until("the failure is reported", |status| status.archived.is_none()).await;
    assert!(status.lost.is_some(), "{status:?}");
    running.active.send_replace(true);
    running.archived(9).await;
}

#[tokio::test(start_paused = true)]
async fn a_broken_chain_is_reported_and_pauses_archiving_until_repaired() {
    let node = Node::new();
    let repository = memory();
    node.write(10);
    let running = Running::start(&node, &repository, settings(), "n1");
    for last in [9, 19, 29] {
        running.archived(last).await;
        node.write(10);
    }
    running.archived(39).await;
    drop(running);
    let layout = Layout::new(CLUSTER);
    let sound = repository.get(&layout.manifest(2), 1 << 20).await.unwrap();
    let before = Catalogue::read(&repository, CLUSTER).await.unwrap();
    for damage in ["gone", "{", "another"] {
        repository.delete(&layout.manifest(2)).await.unwrap();
        let other = String::from_utf8(sound.to_vec()).unwrap().replace("n1", "n9");
        match damage {
            "gone" => {}
            "{" => repository.create(&layout.manifest(2), "{".into()).await.unwrap(),
            _ => repository.create(&layout.manifest(2), other.into()).await.unwrap(),
        }
        let running = Running::start(&node, &repository, settings(), "n2");
        let status =
            running.until("the failure is reported", |status| status.broken.is_some() && status.errors > 3).await;
        let (_, broken) = status.broken.clone().unwrap();
        assert!(broken.error.contains("manifest 2") || broken.error.contains("manifest 3"), "{}", broken.error);
        assert_eq!((status.archived, status.sent_full.objects), (None, 0), "no second archive is started");
        if damage != "gone" {
            repository.delete(&layout.manifest(2)).await.unwrap();
        }
        repository.create(&layout.manifest(2), sound.clone()).await.unwrap();
        let status = running.archived(39).await;
        assert_eq!((status.broken, status.sent_full.objects), (None, 0), "the same archive continues");
    }
    assert_eq!(check(&repository, &node, &Identities::default()).await, before);
}

/// Asserts that a restore would find all of the node's data.
async fn assert_restorable(repository: &Repository, node: &Node) {
    assert!(marker::read(repository).await.unwrap().is_some());
    assert_eq!(marker::clusters(repository).await.unwrap(), [CLUSTER]);
    let chain = check(repository, node, &Identities::default()).await;
    for object in chain.objects().filter(|object| object.last.index >= chain.newest_full().unwrap().last.index) {
        repository.head(&object.name).await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn a_target_emptied_after_any_request_gets_a_new_restorable_archive() {
    for in_use in [false, true] {
        for requests in 0..40 {
            let node = Node::new();
            let (repository, faults) = Faults::repository();
            node.write(10);
            if !in_use {
                faults.set(Fault::EmptiedAfter(requests));
            }
            let running = Running::start(&node, &repository, settings(), "n1");
            let before = running.archived(9).await;
            if in_use {
                faults.set(Fault::EmptiedAfter(requests));
            }
            while !faults.is_clear() {
                node.write(10);
                running.archived(node.last()).await;
            }
            node.write(10);
            let status = running.archived(node.last()).await;
            assert_restorable(&faults.without_faults(), &node).await;
            assert!(status.lost.is_some() || !in_use, "after {requests}: {before:?} {status:?}");
        }
    }
}

#[tokio::test]
async fn an_append_fails_if_the_target_is_emptied_during_it() {
    let append_emptied_after = async |requests| {
        let (repository, faults) = Faults::repository();
        let node = Node::new();
        let handle = ArchiverHandle::default();
        let mut worker = outcomes::worker(&node, &repository, &handle).await;
        let after = worker.shipped;
        let entries = node.inner.lock().log[10..].to_vec();
        let object = store_entries(&repository, CLUSTER, after, entries, None, &Recipients::default()).await.unwrap();
        let shipment = LogUpload { is_confirmed: None, after, upto: node.reached().unwrap(), at: clock::now() };
        faults.set(Fault::EmptiedAfter(requests));
        let reported = worker.finish(JobOutcome::Shipped(shipment, UploadedObject { object, at: clock::wall() })).await;
        (reported.is_ok(), faults.is_clear())
    };
    for requests in 0.. {
        let (reported, is_emptied) = append_emptied_after(requests).await;
        if !is_emptied {
            assert!(reported && requests > 5, "{requests}");
            return;
        }
        assert!(!reported, "the append succeeded although the target was emptied after request {requests}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_target_emptied_slowly_during_uploads_gets_a_new_archive() {
    for order in [
        ["chain", "full", "log", REPOSITORY],
        [REPOSITORY, "log", "full", "chain"],
        ["full", REPOSITORY, "chain", "log"],
    ] {
        for backwards in [false, true] {
            let node = Node::new();
            let repository = memory();
            node.write(10);
            let running = Running::start(&node, &repository, settings(), "n1");
            for _ in 0..5 {
                running.archived(node.last()).await;
                node.write(10);
            }
            let mut listed = Vec::new();
            for part in order {
                let folder = format!("{}/{part}", cluster_name(CLUSTER));
                let objects = repository.list(&folder, None).await.unwrap();
                let mut names: Vec<_> = objects.into_iter().map(|object| object.name).collect();
                if backwards {
                    names.reverse();
                }
                listed.extend(if part == REPOSITORY { vec![REPOSITORY.to_owned()] } else { names });
            }
            for name in listed {
                node.write(1);
                tokio::time::sleep(Duration::from_millis(200)).await;
                repository.delete(&name).await.unwrap();
            }
            node.write(10);
            let status = running.archived(node.last()).await;
            assert_restorable(&repository, &node).await;
            assert!(status.lost.is_some() && status.broken.is_none(), "{order:?}: {status:?}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_deleted_marker_is_recreated_by_the_next_append_or_periodic_check() {
    let node = Node::new();
    let repository = memory();
    node.write(10);
    let running = Running::start(&node, &repository, settings(), "n1");
    running.archived(9).await;
    repository.delete(REPOSITORY).await.unwrap();
    node.write(10);
    running.archived(19).await;
    assert_restorable(&repository, &node).await;
    repository.delete(REPOSITORY).await.unwrap();
    tokio::time::sleep(super::super::worker::CHECK_INTERVAL * 2).await;
    assert_restorable(&repository, &node).await;
    let status = running.handle.status().borrow().clone();
    assert_eq!((status.errors, status.lost, status.sent_full.objects), (0, None, 1), "nothing else is done");
}

#[tokio::test(start_paused = true)]
async fn a_manifest_missing_mid_chain_is_reported_by_the_periodic_check() {
    let node = Node::new();
    let repository = memory();
    node.write(10);
    let running = Running::start(&node, &repository, settings(), "n1");
    for _ in 0..4 {
        running.archived(node.last()).await;
        node.write(10);
    }
    running.archived(node.last()).await;
    repository.delete(&Layout::new(CLUSTER).manifest(3)).await.unwrap();
    tokio::time::sleep(super::super::worker::CHECK_INTERVAL * 2).await;
    let status = running.until("the failure is reported", |status| status.broken.is_some()).await;
    assert_eq!(status.archived, None, "a restore would refuse");
    assert_eq!(status.broken.as_ref().map(|(cause, _)| *cause), Some(super::super::BrokenCause::Unreadable));
}
