//! Three voters, of which one is rolled back and then forms a majority with one that has missed writes.

use std::path::PathBuf;

use crate::cluster_process::alarms::{await_alarm_output, await_no_alarms};
use crate::cluster_process::operator::quorate;
use crate::cluster_process::process::{Cluster, Member, Settings};
use crate::cluster_process::witness::{snapshot_disk, until};

async fn put(node: &Member, key: &str) {
    until(node, &format!("put {key} yes --output json"), "\"mod_revision\"").await;
}

/// Leaves `kept` only on n1 and on the returned directory of n3. n2 and n3 then serve without it.
async fn fork(reuses_log_ids: bool) -> (Cluster, PathBuf) {
    let mut cluster = Cluster::start(&Settings::default()).await;
    until(&cluster.nodes[0], "leader transfer n1", "n1").await;
    cluster.converged().await;
    let [n1, n2, n3] = &mut cluster.nodes[..] else { unreachable!() };
    n2.kill();
    // With the longer log, n3 wins the election after the rollback.
    put(n1, "shared").await;
    let copy = snapshot_disk(n3);
    if reuses_log_ids {
        until(n1, "leader transfer n3", "n3").await;
    }
    // Each write flushes the commit of the one before.
    for key in ["kept", "later", "last"] {
        put(n1, key).await;
    }
    n1.kill();
    n3.kill();
    let newer = std::mem::replace(&mut n3.dir, copy);
    n2.start();
    n3.start();
    for number in 0..8 {
        put(n3, &format!("other{number}")).await;
    }
    n1.start();
    await_alarm_output(n1, &["was elected although it lacks committed entry"]).await;
    (cluster, newer)
}

#[apply(concurrent_test!)]
async fn a_member_keeps_its_writes_across_a_restart_although_the_majority_has_reused_their_log_ids() {
    let (mut cluster, _) = fork(true).await;
    cluster.nodes.iter_mut().for_each(Member::kill);
    cluster.nodes[0].start();
    await_alarm_output(&cluster.nodes[0], &["lacks committed entry"]).await;
    cluster.nodes[1..].iter_mut().for_each(Member::start);
    put(&cluster.nodes[1], "more").await;
    assert!(quorate(&cluster.nodes[0], "", "get kept --timeout 2s").is_err(), "it must not serve its own history");
    cluster.nodes.iter_mut().for_each(Member::kill);
    let intact = &mut cluster.nodes[0];
    let report = quorate(intact, "", "recover --data-dir n1 --as-new-cluster --yes").unwrap();
    assert!(report.contains("two histories"), "{report}");
    intact.start();
    until(intact, "get kept", "yes").await;
    assert!(!intact.dir.join("log/fork.json").exists());
}

#[apply(concurrent_test!)]
async fn a_member_that_rejects_a_leader_serves_again_once_the_newer_disk_is_back() {
    let (mut cluster, newer) = fork(false).await;
    let [n1, n2, n3] = &mut cluster.nodes[..] else { unreachable!() };
    await_alarm_output(n1, &["this member keeps its data"]).await;
    n2.kill();
    n3.kill();
    n3.dir = newer;
    n3.start();
    until(n1, "get kept", "yes").await;
    std::fs::remove_dir_all(&n2.dir).unwrap();
    n2.start();
    until(n2, "get kept", "yes").await;
    await_no_alarms(n1).await;
}
