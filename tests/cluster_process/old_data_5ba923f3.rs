//! Data written by commit 5ba923f3 opens intact: format level 10, rows in pages, and snapshots that share value files.
//!
//! That program made `tests/fixtures/*-5ba923f3.tar.gz`.

use std::fs;

use crate::cluster_process::old_data_11088eb::{Fixture, archive_flags, check_restored, snapshot_flags};
use crate::cluster_process::process::{Member, files};

const CLUSTER: &str = "cluster-5ba923f3";

fn has_shared_snapshot(node: &Member) -> bool {
    files(&node.dir.join("snapshots")).iter().any(|file| file.to_string_lossy().contains(".values/"))
}

/// Starts the members, and checks that the first one uses its pages. A rebuild would hide that they are unreadable.
pub(crate) async fn check_state_opens(fixture: &mut Fixture) {
    fixture.cluster.start_all().await;
    let node = &fixture.cluster.nodes[0];
    assert!(node.dir.join("state/1").exists() && !node.dir.join("state/2").exists(), "{}", node.logs());
    assert!(!node.logs().contains("rebuil"), "{}", node.logs());
    fixture.cluster.nodes.iter_mut().for_each(Member::kill);
}

#[apply(concurrent_test!)]
async fn a_data_directory_of_format_level_10_opens_intact() {
    let (mut fixture, answers) = Fixture::single_of("pages-5ba923f3", "level-10", &[]).await;
    assert_eq!(answers["/v1/status"]["format"]["level"], 10);
    check_state_opens(&mut fixture).await;
    fixture.check_upgrade(answers).await;
}

#[apply(concurrent_test!)]
async fn a_sole_voters_shared_snapshot_rebuilds_the_same_state() {
    let (mut fixture, answers) = Fixture::single_of("pages-5ba923f3", "level-10", &[]).await;
    assert!(has_shared_snapshot(&fixture.cluster.nodes[0]));
    // The node could fall back to this older, full snapshot.
    fs::remove_file(fixture.cluster.nodes[0].dir.join("snapshots/1-240.snapshot")).unwrap();
    fs::remove_dir_all(fixture.cluster.nodes[0].dir.join("state")).unwrap();
    fixture.cluster.start_all().await;
    fixture.check(&answers).await;
}

/// Opens and upgrades a `cluster-*` fixture with pages and shared snapshots.
pub(crate) async fn check_encrypted_cluster(file: &str) -> Fixture {
    let (mut fixture, answers) = Fixture::encrypted(file).await;
    assert!(fixture.cluster.nodes.iter().all(has_shared_snapshot));
    check_state_opens(&mut fixture).await;
    fixture.check_upgrade(answers).await;
    fixture.check_rules().await;
    for node in &fixture.cluster.nodes {
        let logs = node.logs();
        assert!(!logs.contains("corrupt") && !logs.contains("skipping a snapshot"), "{logs}");
    }
    fixture
}

#[apply(long_tier!)]
#[apply(concurrent_test!)]
async fn an_encrypted_cluster_with_pages_and_shared_snapshots_opens_intact() {
    check_encrypted_cluster(CLUSTER).await;
}

#[apply(concurrent_test!)]
async fn an_archive_of_format_level_10_is_restored() {
    check_restored(CLUSTER, archive_flags).await;
}

#[apply(concurrent_test!)]
async fn a_snapshot_file_of_format_level_10_is_restored() {
    check_restored(CLUSTER, snapshot_flags).await;
}
