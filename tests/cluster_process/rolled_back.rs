//! Three voters, of which one is rolled back and then forms a majority with one that has missed writes.

use std::path::PathBuf;

use tokio::time::{Instant, sleep};

use crate::cluster_process::alarms::{await_alarm_output, await_no_alarms};
use crate::cluster_process::operator::quorate;
use crate::cluster_process::process::{Cluster, Member, PATIENCE, POLL, Settings};
use crate::cluster_process::witness::{snapshot_disk, transfer, until};

async fn put(node: &Member, key: &str) {
    until(node, &format!("put {key} yes --output json"), "\"mod_revision\"").await;
}

/// Which log ids of the lost entries the other history uses again.
#[derive(Clone, Copy, PartialEq)]
enum ReusedIds {
    None,
    All,
    /// The first lost entry is of an earlier term.
    AllButFirst,
}

/// Leaves `kept` only on n1 and on the returned directory of n3. n2 and n3 then serve without it.
async fn fork(reused: ReusedIds, other_writes: usize) -> (Cluster, PathBuf) {
    for _ in 0..5 {
        if let Some(forked) = try_fork(reused, other_writes).await {
            return forked;
        }
    }
    panic!("every attempt had an unexpected election");
}

/// `None` if an unexpected election has given the two histories other terms than the test needs.
async fn try_fork(reused: ReusedIds, other_writes: usize) -> Option<(Cluster, PathBuf)> {
    let mut cluster = Cluster::start(&Settings::default()).await;
    transfer(&cluster.nodes[0], "n1").await;
    cluster.converged().await;
    let [n1, n2, n3] = &mut cluster.nodes[..] else { unreachable!() };
    n2.kill();
    // With the longer log, n3 wins the election after the rollback.
    put(n1, "shared").await;
    let copy = snapshot_disk(n3);
    if reused == ReusedIds::AllButFirst {
        put(n1, "first").await;
    }
    let reuses_log_ids = reused != ReusedIds::None;
    if reuses_log_ids {
        transfer(n1, "n3").await;
    }
    // Each write flushes the commit of the one before.
    for key in ["kept", "later", "last"] {
        put(n1, key).await;
    }
    let kept = n1.status().await.unwrap();
    n1.kill();
    n3.kill();
    let newer = std::mem::replace(&mut n3.dir, copy);
    n2.start();
    n3.start();
    for number in 0..other_writes {
        put(n3, &format!("other{number}")).await;
    }
    let other = n3.status().await.unwrap();
    if other.term < kept.term || (other.term == kept.term) != reuses_log_ids {
        return None;
    }
    n1.start();
    await_alarm_output(n1, &["was elected although it lacks committed entry"]).await;
    // The member rejects the leader, and raises the alarm, before the file is written.
    let deadline = Instant::now() + PATIENCE;
    while !n1.dir.join("log/fork.json").exists() {
        assert!(Instant::now() < deadline, "the fork was not recorded");
        sleep(POLL).await;
    }
    Some((cluster, newer))
}

#[apply(long_tier!)]
#[apply(concurrent_test!)]
async fn a_member_whose_log_ids_the_majority_has_reused_is_not_elected() {
    assert_not_elected(ReusedIds::All).await;
}

#[apply(long_tier!)]
#[apply(concurrent_test!)]
async fn a_member_is_not_elected_if_the_majority_has_reused_only_its_later_log_ids() {
    assert_not_elected(ReusedIds::AllButFirst).await;
}

/// n1 has the longest log. As the leader, it would be outvoted by the state hashes of the others, and refilled.
async fn assert_not_elected(reused: ReusedIds) {
    let (mut cluster, _) = fork(reused, 1).await;
    let [n1, n2, n3] = &mut cluster.nodes[..] else { unreachable!() };
    n3.kill();
    n1.kill();
    let logged = n1.logs().len();
    n1.start();
    await_alarm_output(n1, &["lacks committed entry"]).await;
    assert!(quorate(n2, "", "get other0 --timeout 6s").is_err(), "n1 and n2 are no quorum");
    n3.start();
    put(n2, "more").await;
    assert!(!n1.logs()[logged..].contains("this node is now the leader"));
    await_alarm_output(n1, &["lacks committed entry"]).await;
    assert!(!n1.dir.join("diverged").exists());
}

#[apply(long_tier!)]
#[apply(concurrent_test!)]
async fn a_member_keeps_its_writes_across_a_restart_although_the_majority_has_reused_their_log_ids() {
    let (mut cluster, _) = fork(ReusedIds::All, 8).await;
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
    let (mut cluster, newer) = fork(ReusedIds::None, 8).await;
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
