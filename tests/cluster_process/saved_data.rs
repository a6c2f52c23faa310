//! `snapshot save` and `backup prune` lose saved data only on request.

use std::fs;

use serde_json::Value;
use tokio::time::{Instant, sleep};

use crate::cluster_process::operator::quorate;
use crate::cluster_process::process::{Cluster, Member, PATIENCE, POLL, Settings};

/// Repeats a command until its result is as expected.
async fn until(node: &Member, line: &str, holds: impl Fn(&Result<String, (i32, String)>) -> bool) {
    let deadline = Instant::now() + PATIENCE;
    loop {
        let result = quorate(node, "", line);
        if holds(&result) {
            return;
        }
        assert!(Instant::now() < deadline, "{line}: {result:?}");
        sleep(POLL).await;
    }
}

#[track_caller]
fn assert_refused(node: &Member, line: &str, code: i32, texts: &[&str]) {
    let (exit, errors) = quorate(node, "", line).unwrap_err();
    assert!(exit == code && texts.iter().all(|text| errors.contains(text)), "{line}: {exit} {errors}");
}

#[apply(concurrent_test!)]
async fn a_member_without_a_quorum_replaces_a_newer_snapshot_file_only_on_request() {
    let mut cluster = Cluster::start(&Settings::default()).await;
    until(&cluster.nodes[0], "put early yes", Result::is_ok).await;
    cluster.converged().await;
    cluster.nodes[2].kill();
    for line in ["put late yes", "snapshot save saved", "snapshot to-etcd etcd.db --yes"] {
        until(&cluster.nodes[0], line, Result::is_ok).await;
    }
    cluster.nodes[..2].iter_mut().for_each(Member::kill);
    cluster.nodes[2].start();
    let node = &cluster.nodes[2];
    until(node, "snapshot save other --allow-stale", Result::is_ok).await;

    let read = || ["saved", "etcd.db"].map(|name| fs::read(cluster.dir.path().join(name)).unwrap());
    let before = read();
    assert_refused(node, "snapshot save saved", 3, &["no quorum confirmed", "--allow-stale"]);
    for command in ["snapshot save saved", "snapshot to-etcd etcd.db --yes"] {
        assert_refused(node, &format!("{command} --allow-stale"), 1, &["holds revision", "--overwrite"]);
    }
    assert!(read() == before && !cluster.dir.path().join("saved.part").exists());
    quorate(node, "", "snapshot save saved --allow-stale --overwrite").unwrap();
    assert!(read() != before);
}

#[apply(concurrent_test!)]
async fn prune_applies_the_retention_of_the_target() {
    let cluster = Cluster::start(&Settings::default()).await;
    let (node, folder) = (&cluster.nodes[0], cluster.dir.path().join("archive"));
    fs::create_dir(&folder).unwrap();
    let prune = format!("backup prune {} --output json", folder.display());
    let dropped = |line: &str| {
        let result: Value = serde_json::from_str(&quorate(node, "", line).unwrap()).unwrap();
        result["taken_out"].as_array().unwrap().len()
    };
    // Without the log, no later upload records a change of the retention.
    let keep = "keep.window=1s keep.hourly=0 keep.daily=0 keep.weekly=0 keep.monthly=0";
    until(node, &format!("backup add main {} data=full {keep}", folder.display()), Result::is_ok).await;
    for line in ["put a 1", "backup run main --wait", "put a 2", "backup run main --wait"] {
        until(node, line, Result::is_ok).await;
    }
    let would_drop = |result: &Result<String, _>| result.as_ref().is_ok_and(|text| text.contains("dropped    "));
    until(node, "backup prune main --dry-run", would_drop).await;

    quorate(node, "", "backup set main keep.window=90d").unwrap();
    let names_both = |errors: &str| errors.contains("window is 90d, not 7d") && errors.contains("--force");
    let is_refused = |result: &Result<_, (i32, String)>| matches!(result, Err((1, errors)) if names_both(errors));
    until(node, &format!("{prune} --window 7d --dry-run"), is_refused).await;
    assert_eq!(dropped(&prune), 0);
    assert!(dropped(&format!("{prune} --window 1s --force")) > 0);
    assert_refused(node, &format!("{prune} --window 7d"), 1, &["nothing was removed"]);
}
