//! Tests that an emptied, replaced or broken archive is reported and no longer counts as a backup.

use super::super::jobs::{JobOutcome, LogUpload, UploadedObject};
use super::*;
use crate::backup::layout::{Layout, REPOSITORY, cluster_name};
use crate::backup::marker;
use crate::backup::transfer::store_entries;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_archive_that_somebody_removed_is_noticed_and_begun_anew() {
    let (node, repository) = (Node::new(), memory());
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
async fn what_comes_behind_an_archive_that_was_emptied_is_not_told_as_archived_and_the_loss_stays_told() {
    let (node, repository) = (Node::new(), memory());
    node.write(10);
    let running = Running::start(&node, &repository, settings(), "n1");
    running.archived(9).await;
    empty(&repository).await;
    node.write(10);
    let mut told = None;
    let lost = running.until("it is told", |status| {
        told = told.max(status.archived.map(|archived| archived.position.index.get()));
        status.lost.is_some()
    });
    let lost = lost.await.lost.unwrap();
    assert_eq!((told, lost.upto), (Some(9), Some(LogIndex::new(9))), "nobody was told that more was archived");
    assert!(lost.what.contains("emptied or replaced"), "{}", lost.what);
    // A new archive is begun, with a full snapshot, and what happened is not forgotten.
    let status = running.archived(19).await;
    assert_eq!((status.lost, status.failing), (Some(lost), None));
    let chain = check(&repository, &node, &Identities::default()).await;
    assert_eq!(chain.fulls()[0].last.index, 19);
}

#[tokio::test]
async fn an_archive_that_is_emptied_while_nothing_is_written_is_told() {
    let (node, repository) = (Node::new(), memory());
    node.write(10);
    let running = Running::start(&node, &repository, settings(), "n1");
    running.archived(9).await;
    empty(&repository).await;
    tokio::time::pause();
    tokio::time::advance(super::super::worker::CHECK_INTERVAL).await;
    tokio::time::resume();
    let lost = running.until("it is told", |status| status.lost.is_some()).await.lost.unwrap();
    assert!(lost.what.contains("emptied or replaced"), "{}", lost.what);
    assert_eq!(running.archived(9).await.lost, Some(lost));
}

#[tokio::test]
async fn a_full_snapshot_that_is_gone_is_noticed_before_more_is_told_as_archived_behind_it() {
    let (node, repository) = (Node::new(), memory());
    node.write(10);
    let running = Running::start(&node, &repository, settings(), "n1");
    running.archived(9).await;
    let full = Catalogue::read(&repository, CLUSTER).await.unwrap().fulls()[0].name.clone();
    repository.delete(&full).await.unwrap();
    node.write(10);
    let status = running.until("it is told", |status| status.lost.is_some()).await;
    assert!(status.lost.unwrap().what.contains(&full));
    assert!(status.archived.is_none_or(|archived| archived.position.index.get() == 9));
}

#[tokio::test]
async fn who_waits_for_its_turn_counts_no_more_on_an_archive_that_was_emptied() {
    let (node, repository) = (Node::new(), memory());
    node.write(10);
    let running = Running::start(&node, &repository, settings(), "n1");
    running.archived(9).await;
    running.active.send_replace(false);
    empty(&repository).await;
    tokio::time::pause();
    tokio::time::advance(RECHECK_INTERVAL * 2).await;
    tokio::time::resume();
    let status = running.until("it is told", |status| status.archived.is_none()).await;
    assert!(status.errors > 0);
    // What comes then is a new archive.
    running.active.send_replace(true);
    running.archived(9).await;
    check(&repository, &node, &Identities::default()).await;
}

/// Removes the newest full snapshot; gives its name.
async fn remove_full(repository: &Repository) -> String {
    let full = Catalogue::read(repository, CLUSTER).await.unwrap().newest_full().unwrap().name.clone();
    repository.delete(&full).await.unwrap();
    full
}

#[tokio::test(start_paused = true)]
async fn where_the_newest_full_snapshot_is_gone_nothing_is_sent_or_told_before_another_one_is_there() {
    let (node, repository) = (Node::new(), memory());
    node.write(10);
    let running = Running::start(&node, &repository, settings(), "n1");
    running.archived(9).await;
    // The next one takes long.
    node.snapshots.send_replace(false);
    let full = remove_full(&repository).await;
    node.write(10);
    let begun = |status: &ArchiverStatus| status.lost.is_some() && status.full_under_way;
    let lost = running.until("another one is begun", begun).await;
    let told = lost.lost.clone().unwrap();
    assert!(told.what.contains(&full) && told.upto == Some(LogIndex::new(9)), "{told:?}");
    node.write(10);
    running.handle.request_revision(node.reached().unwrap().state.revision);
    running.handle.request_snapshot();
    tokio::time::sleep(3 * super::super::worker::CHECK_INTERVAL).await;
    let status = running.handle.status().borrow().clone();
    assert_eq!((status.archived, status.full, status.errors), (None, None, 1), "somebody would count on it");
    assert!(status.full_under_way, "what was begun is not given up");
    assert_eq!(status.sent_log.objects, lost.sent_log.objects);
    node.snapshots.send_replace(true);
    let status = running.archived(29).await;
    assert_eq!((status.errors, status.lost), (1, Some(told)));
    node.write(10);
    running.archived(39).await;
    let chain = check(&repository, &node, &Identities::default()).await;
    let newest = chain.newest_full().unwrap();
    assert_eq!((chain.fulls().len(), newest.last.index), (2, 29));
    assert_eq!(chain.fulls()[0].name, full, "should somebody put it back, it is of use");
    repository.head(&newest.name).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_full_snapshot_that_is_gone_while_nothing_is_written_or_no_node_runs_is_replaced_by_one_of_the_same_state() {
    let (node, repository) = (Node::new(), memory());
    node.write(10);
    let running = Running::start(&node, &repository, settings(), "n1");
    running.archived(9).await;
    let gone = remove_full(&repository).await;
    tokio::time::sleep(super::super::worker::CHECK_INTERVAL).await;
    running.until("it is told", |status| status.lost.is_some()).await;
    running.archived(9).await;
    let chain = check(&repository, &node, &Identities::default()).await;
    assert!(chain.fulls().len() == 1 && chain.fulls()[0].name != gone, "that is the newest, whatever its name");
    drop(running);
    remove_full(&repository).await;
    let running = Running::start(&node, &repository, settings(), "n2");
    let status = running.archived(9).await;
    assert!(status.lost.is_some() && status.errors == 0, "{status:?}");
    let chain = check(&repository, &node, &Identities::default()).await;
    repository.head(&chain.fulls()[0].name).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_piece_of_the_log_that_is_gone_is_noticed_and_nothing_is_told_behind_it_before_another_full_snapshot() {
    let (node, repository) = (Node::new(), memory());
    node.write(10);
    let running = Running::start(&node, &repository, settings(), "n1");
    running.archived(9).await;
    for last in [19, 29, 39] {
        node.write(10);
        running.archived(last).await;
    }
    let chain = Catalogue::read(&repository, CLUSTER).await.unwrap();
    let pieces = chain.follow(chain.newest_full().unwrap().last.into()).1;
    let gone = &pieces[pieces.len() / 2].name;
    repository.delete(gone).await.unwrap();
    node.snapshots.send_replace(false);
    tokio::time::sleep(super::super::worker::CHECK_INTERVAL).await;
    let lost = |status: &ArchiverStatus| status.lost.is_some() && status.full_under_way;
    let status = running.until("it is told, and a full snapshot is begun", lost).await;
    assert!(status.lost.as_ref().unwrap().what.contains(gone), "{status:?}");
    node.write(10);
    running.handle.request_revision(node.reached().unwrap().state.revision);
    tokio::time::sleep(3 * super::super::worker::CHECK_INTERVAL).await;
    assert_eq!(running.handle.status().borrow().archived, None, "somebody would count on it");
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
async fn who_lags_puts_no_older_state_in_the_target_of_one_that_is_gone() {
    let (node, lagging, repository) = (Node::new(), Node::new(), memory());
    node.write(20);
    let running = Running::start(&node, &repository, settings(), "n1");
    running.archived(19).await;
    drop(running);
    remove_full(&repository).await;
    lagging.write(10);
    let running = Running::start(&lagging, &repository, settings(), "n2");
    running.until("it is told", |status| status.lost.is_some()).await;
    tokio::time::sleep(super::super::worker::CHECK_INTERVAL).await;
    let status = running.handle.status().borrow().clone();
    assert_eq!((status.archived, status.full_under_way, status.sent_full.objects), (None, false, 0));
    lagging.write(15);
    running.archived(24).await;
}

#[tokio::test(start_paused = true)]
async fn who_waits_for_its_turn_counts_no_more_on_an_archive_without_its_newest_full_snapshot() {
    let (node, repository) = (Node::new(), memory());
    node.write(10);
    let running = Running::start(&node, &repository, settings(), "n1");
    running.archived(9).await;
    running.active.send_replace(false);
    tokio::task::yield_now().await;
    remove_full(&repository).await;
    tokio::time::sleep(RECHECK_INTERVAL).await;
    let status = running.until("it is told", |status| status.archived.is_none()).await;
    assert!(status.lost.is_some(), "{status:?}");
    running.active.send_replace(true);
    running.archived(9).await;
}

#[tokio::test(start_paused = true)]
async fn a_chain_that_is_broken_is_told_and_not_added_to_and_goes_on_once_it_is_mended() {
    let (node, repository) = (Node::new(), memory());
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
        let status = running.until("it is told", |status| status.broken.is_some() && status.errors > 3).await;
        let broken = status.broken.clone().unwrap();
        assert!(broken.error.contains("manifest 2") || broken.error.contains("manifest 3"), "{}", broken.error);
        assert_eq!((status.archived, status.sent_full.objects), (None, 0), "nothing is begun beside it");
        if damage != "gone" {
            repository.delete(&layout.manifest(2)).await.unwrap();
        }
        repository.create(&layout.manifest(2), sound.clone()).await.unwrap();
        let status = running.archived(39).await;
        assert_eq!((status.broken, status.sent_full.objects), (None, 0), "it goes on where it was");
    }
    assert_eq!(check(&repository, &node, &Identities::default()).await, before);
}

/// Whether whoever restores finds all that the node has.
async fn is_whole(repository: &Repository, node: &Node) {
    assert!(marker::read(repository).await.unwrap().is_some());
    assert_eq!(marker::clusters(repository).await.unwrap(), [CLUSTER]);
    let chain = check(repository, node, &Identities::default()).await;
    for object in chain.objects().filter(|object| object.last.index >= chain.newest_full().unwrap().last.index) {
        repository.head(&object.name).await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn a_target_that_is_emptied_behind_any_request_is_begun_anew_and_nothing_is_told_before_it_can_be_restored() {
    for in_use in [false, true] {
        for requests in 0..40 {
            let (node, (repository, faults)) = (Node::new(), Faults::repository());
            node.write(10);
            if !in_use {
                faults.set(Fault::EmptiedBehind(requests));
            }
            let running = Running::start(&node, &repository, settings(), "n1");
            let before = running.archived(9).await;
            if in_use {
                faults.set(Fault::EmptiedBehind(requests));
            }
            while !faults.is_clear() {
                node.write(10);
                running.archived(node.last()).await;
            }
            node.write(10);
            let status = running.archived(node.last()).await;
            is_whole(&faults.sound(), &node).await;
            assert!(status.lost.is_some() || !in_use, "behind {requests}: {before:?} {status:?}");
        }
    }
}

#[tokio::test]
async fn what_is_appended_while_a_target_is_emptied_is_told_only_where_that_came_later() {
    let course = async |requests| {
        let (repository, faults) = Faults::repository();
        let (node, handle) = (Node::new(), ArchiverHandle::default());
        let mut worker = outcomes::worker(&node, &repository, &handle).await;
        let after = worker.shipped;
        let entries = node.inner.lock().log[10..].to_vec();
        let object = store_entries(&repository, CLUSTER, after, entries, None, &Recipients::default()).await.unwrap();
        let shipment = LogUpload { is_confirmed: None, after, upto: node.reached().unwrap(), at: clock::now() };
        faults.set(Fault::EmptiedBehind(requests));
        let told = worker.finish(JobOutcome::Shipped(shipment, UploadedObject { object, at: clock::wall() })).await;
        (told.is_ok(), faults.is_clear())
    };
    for requests in 0.. {
        let (told, is_emptied) = course(requests).await;
        if !is_emptied {
            assert!(told && requests > 5, "{requests}");
            return;
        }
        assert!(!told, "emptied behind request {requests} of those that tell it");
    }
}

#[tokio::test(start_paused = true)]
async fn who_empties_a_target_slowly_and_misses_what_comes_meanwhile_leaves_one_that_is_begun_anew() {
    for order in [
        ["chain", "full", "log", REPOSITORY],
        [REPOSITORY, "log", "full", "chain"],
        ["full", REPOSITORY, "chain", "log"],
    ] {
        for backwards in [false, true] {
            let (node, repository) = (Node::new(), memory());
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
            is_whole(&repository, &node).await;
            assert!(status.lost.is_some() && status.broken.is_none(), "{order:?}: {status:?}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_marker_that_alone_is_gone_is_put_back_with_the_next_manifest_and_without_one_in_a_minute() {
    let (node, repository) = (Node::new(), memory());
    node.write(10);
    let running = Running::start(&node, &repository, settings(), "n1");
    running.archived(9).await;
    repository.delete(REPOSITORY).await.unwrap();
    node.write(10);
    running.archived(19).await;
    is_whole(&repository, &node).await;
    repository.delete(REPOSITORY).await.unwrap();
    tokio::time::sleep(super::super::worker::CHECK_INTERVAL * 2).await;
    is_whole(&repository, &node).await;
    let status = running.handle.status().borrow().clone();
    assert_eq!((status.errors, status.lost, status.sent_full.objects), (0, None, 1), "nothing else is done");
}

#[tokio::test(start_paused = true)]
async fn a_manifest_that_is_gone_from_the_middle_is_told_within_a_minute() {
    let (node, repository) = (Node::new(), memory());
    node.write(10);
    let running = Running::start(&node, &repository, settings(), "n1");
    for _ in 0..4 {
        running.archived(node.last()).await;
        node.write(10);
    }
    running.archived(node.last()).await;
    repository.delete(&Layout::new(CLUSTER).manifest(3)).await.unwrap();
    tokio::time::sleep(super::super::worker::CHECK_INTERVAL * 2).await;
    let status = running.until("it is told", |status| status.broken.is_some()).await;
    assert_eq!(status.archived, None, "a restore would refuse");
}
