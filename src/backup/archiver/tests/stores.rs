//! Tests with stores that are unavailable, hang, reject requests, ignore conditions, or lose responses.

use super::*;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_store_outage_is_reported_and_the_archiver_catches_up_afterwards() {
    let node = Node::new();
    let dir = tempfile::tempdir().unwrap();
    let folder = dir.path().join("backup");
    let aside = dir.path().join("aside");
    let repository = target::open(&format!("file://{}", folder.display()), &BTreeMap::new()).unwrap();
    node.write(30);
    let running = Running::start(&node, &repository, settings(), "n1");
    running.archived(29).await;
    std::fs::rename(&folder, &aside).unwrap();
    std::fs::write(&folder, "not a folder").unwrap();
    node.write(100);
    let status = running.until("the archiver fails", |status| status.failing.is_some()).await;
    assert!(!status.healthy && status.errors > 0);
    assert!(status.archived.unwrap().position.index.get() < 130, "unarchived entries must not count as archived");
    node.write(100);
    std::fs::remove_file(&folder).unwrap();
    std::fs::rename(&aside, &folder).unwrap();
    running.archived(node.last()).await;
    let status = running.until("the archiver recovers", |status| status.failing.is_none()).await;
    assert!(status.healthy);
    check(&repository, &node, &Identities::default()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_store_that_ignores_create_only_is_rejected_and_reported() {
    let node = Node::new();
    let (repository, faults) = Faults::repository();
    node.write(10);
    faults.set(Fault::IgnoreCreate);
    let running = Running::start(&node, &repository, settings(), "n1");
    let status = running.until("the store is rejected", |status| status.failing.is_some()).await;
    assert!(status.failing.unwrap().error.contains("overwrites an existing object"));
    assert!(!status.healthy && status.archived.is_none());
    assert_eq!(Catalogue::read(&repository, CLUSTER).await.unwrap(), Catalogue::empty(CLUSTER));
    faults.clear();
    running.archived(9).await;
    check(&repository, &node, &Identities::default()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn outages_denied_requests_and_lost_responses_only_delay_archiving() {
    let node = Node::new();
    let (repository, faults) = Faults::repository();
    node.write(10);
    let merging = TargetSettings { merge_interval: Duration::from_millis(200), ..settings() };
    let running = Running::start(&node, &repository, merging, "n1");
    running.archived(9).await;
    let scenarios = [
        Fault::Unavailable,
        Fault::LoseResponses(3),
        Fault::Forbid("put"),
        Fault::LoseResponses(1),
        Fault::FailParts(0),
        Fault::Forbid("get"),
        Fault::Unavailable,
    ];
    for fault in scenarios {
        let errors = running.handle.status().borrow().errors;
        faults.set(fault.clone());
        for _ in 0..5 {
            node.write(10);
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        if fault == Fault::Unavailable {
            running.until("the archiver fails", |status| status.errors > errors).await;
        }
        faults.clear();
        running.archived(node.last()).await;
    }
    running.until("the archiver recovers", |status| status.failing.is_none()).await;
    check(&repository, &node, &Identities::default()).await;
}

#[tokio::test(start_paused = true)]
async fn a_hanging_store_is_reported_and_another_node_continues() {
    for hangs in ["put", "get"] {
        let node = Node::new();
        let (repository, faults) = Faults::repository();
        node.write(10);
        let one = Running::start(&node, &repository, settings(), "n1");
        one.archived(9).await;
        let two = Running::start(&node, &faults.without_faults(), settings(), "n2");
        two.active.send_replace(false);
        faults.set(Fault::Hang(hangs));
        node.write(10);
        let begun = clock::now();
        let status = one.until("the failure is reported", |status| status.failing.is_some()).await;
        assert!(status.failing.unwrap().error.contains("not answered") && !status.healthy);
        assert!(begun.elapsed() < Duration::from_secs(20), "{:?}", begun.elapsed());
        assert_eq!(status.lost, None, "nothing is known to be lost");
        // Fail over, as `node` would.
        one.active.send_replace(false);
        two.active.send_replace(true);
        two.archived(19).await;
        // The store responds again, and the first archiver picks up the second one's manifests.
        faults.clear();
        one.until("the standby is healthy", |status| status.healthy).await;
        two.active.send_replace(false);
        node.write(10);
        one.active.send_replace(true);
        one.archived(29).await;
        check(&repository, &node, &Identities::default()).await;
    }
}
