//! Recovery from permanent quorum loss: one survivor becomes a new cluster, which rejects the old members.

use std::fs::{self, File};
use std::process::{Command, Stdio};
use std::time::Duration;

use quorate::wire::{MemberInfo, NodeRole};
use serde_json::Value;
use tokio::time::{Instant, sleep};

use crate::cluster_process::crashes::WRITERS;
use crate::cluster_process::load::{Load, Outcomes};
use crate::cluster_process::membership::{await_members, votes};
use crate::cluster_process::process::{Cluster, Member, PATIENCE, POLL, Settings, http};
use crate::cluster_process::rebuilding::chunk;

/// Snapshot often, so that the survivor has a snapshot and log entries after it.
const SNAPSHOTS: [&str; 2] = ["--snapshot-log-bytes", "64KiB"];

/// `quorate recover` on the directory of a stopped node.
pub(crate) fn recovery(node: &Member, flags: &[&str]) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_quorate"));
    command.args(["recover", "--output", "json", "--data-dir"]).arg(&node.dir).args(flags).stdin(Stdio::null());
    command
}

/// Runs `quorate recover`. Returns its JSON output, or its exit code and standard error.
pub(crate) fn recover(node: &Member, flags: &[&str]) -> Result<Value, (Option<i32>, String)> {
    let output = recovery(node, flags).output().unwrap();
    let errors = String::from_utf8(output.stderr).unwrap();
    if output.status.code() != Some(0) {
        return Err((output.status.code(), errors));
    }
    assert_eq!(errors, "");
    Ok(serde_json::from_slice(&output.stdout).unwrap())
}

/// Waits until the node's log contains `what`.
pub(crate) async fn await_log(node: &Member, what: &str) {
    let deadline = Instant::now() + PATIENCE;
    while !node.logs().contains(what) {
        assert!(Instant::now() < deadline, "{} never said {what:?}:\n{}", node.name, node.logs());
        sleep(POLL).await;
    }
}

/// The term, leader id and index of a node's last log entry. Logs are compared in that order.
fn last_log(facts: &Value) -> Vec<u64> {
    facts["last_log"].as_str().unwrap().split('-').map(|number| number.parse().unwrap()).collect()
}

/// Writes to some nodes for a while.
async fn written(nodes: &[&Member], acknowledged: u64) -> Outcomes {
    let mut load = Load::start(&nodes.iter().map(|node| node.url("")).collect::<Vec<_>>(), WRITERS);
    load.acknowledged(acknowledged).await;
    load.stop().await
}

/// A stopped cluster whose third node missed the last writes, and whose first node has lost its data. Also returns the
/// writes that all nodes had, and those that the third node missed.
async fn lost() -> (Cluster, Outcomes, Outcomes) {
    let mut cluster = Cluster::start(&Settings::flags(&SNAPSHOTS)).await;
    let all: Vec<&Member> = cluster.nodes.iter().collect();
    let mut kept = written(&all, 400).await;
    await_log(&cluster.nodes[2], "snapshot written and verified").await;
    kept.merge(written(&all, 100).await);
    cluster.converged().await;
    cluster.nodes[2].kill();
    let lost = written(&[&cluster.nodes[0], &cluster.nodes[1]], 100).await;
    cluster.nodes[0].kill();
    cluster.nodes[1].kill();
    fs::remove_dir_all(&cluster.nodes[0].dir).unwrap();
    (cluster, kept, lost)
}

#[apply(long_tier!)]
#[apply(concurrent_test!)]
async fn a_recovered_survivor_serves_its_data_and_rejects_the_old_members() {
    let (mut cluster, kept, lost) = lost().await;

    // A dry run shows which node has the longer log, and changes nothing.
    let (survivor, other) = (&cluster.nodes[2], &cluster.nodes[1]);
    let facts = recover(survivor, &[]).unwrap();
    assert!(last_log(&facts) < last_log(&recover(other, &[]).unwrap()), "{facts}");
    assert_eq!((&facts["name"], &facts["id"], &facts["role"]), (&"n3".into(), &3.into(), &"voter".into()));
    assert!(facts["snapshot_index"].is_u64() && facts["log_writes"].as_u64() > Some(0), "{facts}");
    let names: Vec<_> = facts["cut_off"].as_array().unwrap().iter().map(|member| &member["name"]).collect();
    assert_eq!(names, ["n1", "n2"]);
    let (code, refused) = recover(survivor, &["--as-new-cluster"]).unwrap_err();
    assert!(code == Some(2) && refused.contains("--yes"), "{refused}");
    assert_eq!(recover(survivor, &[]).unwrap(), facts);

    let recovered = recover(survivor, &["--as-new-cluster", "--yes"]).unwrap();
    assert_ne!(recovered["new_cluster_id"], facts["cluster_id"]);
    let (code, refused) = recover(survivor, &["--as-new-cluster", "--yes"]).unwrap_err();
    assert!(code == Some(1) && refused.contains("only voter"), "{refused}");

    cluster.nodes[2].start();
    cluster.nodes[2].ready().await;
    let node = &cluster.nodes[2];
    kept.check_on(node).await;
    let status = node.status().await.unwrap();
    assert_eq!((status.role, status.cluster_id), (NodeRole::Leader, recovered["new_cluster_id"].as_u64().unwrap()));
    // No revision is reused, not even those of lost writes.
    let more = written(&[node], 100).await;
    let (newest, oldest) = (lost.acknowledged.values().max().unwrap(), more.acknowledged.values().min().unwrap());
    assert!(newest < oldest, "revision {oldest} was given before");
    more.check_on(node).await;
    kept.check_on(node).await;

    assert_old_members_are_rejected(&mut cluster, status.term).await;
    more.check_on(&cluster.nodes[2]).await;
    kept.check_on(&cluster.nodes[2]).await;

    // The others join the new cluster with empty directories and their original flags.
    fs::remove_dir_all(&cluster.nodes[1].dir).unwrap();
    cluster.nodes[0].start();
    cluster.nodes[1].start();
    cluster.ready().await;
    let all_vote = |members: &[MemberInfo]| ["n1", "n2", "n3"].iter().all(|name| votes(members, name) == Some(true));
    await_members(&cluster.nodes[0], "all to vote", all_vote).await;
    cluster.converged().await;
    more.check_on(&cluster.nodes[0]).await;
}

/// Starts one old member with its data and one without. Neither disrupts the new cluster, and both report why they
/// can't join.
async fn assert_old_members_are_rejected(cluster: &mut Cluster, term: u64) {
    let load = Load::start(&[cluster.nodes[2].url("")], WRITERS);
    cluster.nodes[1].start();
    await_log(&cluster.nodes[1], "a member rejects this node's messages").await;
    await_log(&cluster.nodes[2], "rejected a message from a node of another cluster").await;
    super::second_cluster::assert_holds_back(&cluster.nodes[1], "a recovery has replaced its cluster").await;

    let (code, refused) = cluster.nodes[0].refusal().await;
    assert!(code == Some(2) && refused.contains("its directory is empty"), "{refused}");

    let outcomes = load.stop().await;
    assert!(
        outcomes.refused.is_empty() && outcomes.unknown.is_empty(),
        "{:?} {:?}",
        outcomes.refused,
        outcomes.unknown
    );
    let status = cluster.nodes[2].status().await.unwrap();
    assert_eq!((status.role, status.term), (NodeRole::Leader, term), "it was disturbed");
    cluster.nodes[1].kill();
}

/// After a kill at any moment, either the data directory is unchanged or `quorate recover` resumes.
#[apply(long_tier!)]
#[apply(concurrent_test!)]
async fn a_recovery_that_is_killed_again_and_again_ends_in_one_new_cluster() {
    let (mut cluster, kept, _) = lost().await;
    let survivor = &cluster.nodes[2];
    for _ in 0..12 {
        let mut child = recovery(survivor, &["--as-new-cluster", "--yes"]);
        let mut child = child.stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap();
        // Kill at a random moment.
        sleep(Duration::from_millis(rand::random_range(10..300))).await;
        child.kill().unwrap();
        if child.wait().unwrap().success() {
            break;
        }
    }
    match recover(survivor, &["--as-new-cluster", "--yes"]) {
        Ok(recovered) => assert!(recovered["new_cluster_id"].is_u64(), "{recovered}"),
        // An earlier run has finished.
        Err((code, refused)) => assert!(code == Some(1) && refused.contains("only voter"), "{refused}"),
    }
    cluster.nodes[2].start();
    cluster.nodes[2].ready().await;
    // Starting the node removes any files left by a kill during the last step of the recovery.
    let names: Vec<_> = fs::read_dir(&cluster.nodes[2].dir).unwrap().map(|entry| entry.unwrap().file_name()).collect();
    let of_recoveries: Vec<_> = names.iter().filter(|name| name.to_string_lossy().contains("recovery")).collect();
    assert_eq!(of_recoveries, ["before-recovery-1"], "{names:?}");
    kept.check_on(&cluster.nodes[2]).await;
}

/// Simulates disks that ignore fsync: each log loses a different amount of acknowledged data.
#[apply(long_tier!)]
#[apply(concurrent_test!)]
async fn nodes_that_all_lost_their_log_tails_recover_from_the_longest_log() {
    let mut cluster = Cluster::start(&Settings::default()).await;
    let outcomes = written(&cluster.nodes.iter().collect::<Vec<_>>(), 400).await;
    cluster.converged().await;
    cluster.nodes.iter_mut().for_each(Member::kill);
    for (node, bytes) in cluster.nodes.iter().zip([40_000, 10_000, 70_000]) {
        let file = File::options().write(true).open(chunk(&node.dir)).unwrap();
        file.set_len(file.metadata().unwrap().len() - bytes).unwrap();
    }
    for node in &mut cluster.nodes {
        let (code, logs) = node.refusal().await;
        assert_eq!((code, logs.lines().count()), (Some(4), 1), "{logs}");
        assert!(logs.contains("fsynced bytes after that offset are missing") && logs.contains("recover'"), "{logs}");
    }

    let facts: Vec<Value> = cluster.nodes.iter().map(|node| recover(node, &[]).unwrap()).collect();
    assert!(facts.iter().all(|facts| facts["lost_end_bytes"].as_u64() > Some(0)), "{facts:?}");
    let most = (0..3).max_by_key(|at| last_log(&facts[*at])).unwrap();
    let survivor = &cluster.nodes[most];
    let (code, refused) = recover(survivor, &["--as-new-cluster", "--yes"]).unwrap_err();
    assert!(code == Some(4) && refused.contains("continue with --accept-lost-end"), "{refused}");
    assert_eq!(last_log(&recover(survivor, &[]).unwrap()), last_log(&facts[most]));
    let recovered = recover(survivor, &["--as-new-cluster", "--accept-lost-end", "--yes"]).unwrap();
    let revision = recovered["revision_before"].as_u64().unwrap();
    assert!(Some(revision) <= facts[most]["revision_max"].as_u64(), "{recovered}");

    // All writes up to that revision survive, also after the others have joined empty and after a restart.
    let acknowledged = outcomes.acknowledged.into_iter().filter(|(_, at)| *at <= revision).collect();
    let mut kept = Outcomes { acknowledged, ..Outcomes::default() };
    assert!(kept.acknowledged.len() > 100, "only {} writes are left", kept.acknowledged.len());
    cluster.nodes[most].start();
    cluster.nodes[most].ready().await;
    kept.check_on(&cluster.nodes[most]).await;
    for other in (0..3).filter(|other| *other != most) {
        let mut again = cluster.nodes[other].beside(&format!("again-{other}"));
        again.initial_cluster = None;
        again.settings.flags.extend(["--join".to_owned(), cluster.nodes[most].advertised.clone()]);
        again.start();
        again.ready().await;
        cluster.nodes[other] = again;
    }
    kept.merge(written(&cluster.nodes.iter().collect::<Vec<_>>(), 100).await);
    cluster.nodes[most].terminate().await;
    cluster.nodes[most].start();
    cluster.ready().await;
    cluster.converged().await;
    kept.check(&cluster).await;
}

#[apply(long_tier!)]
#[apply(concurrent_test!)]
async fn a_saved_snapshot_becomes_a_cluster_in_a_new_directory() {
    let mut cluster = Cluster::start(&Settings::default()).await;
    let all: Vec<&Member> = cluster.nodes.iter().collect();
    let kept = written(&all, 100).await;
    cluster.converged().await;
    let saved = http().get(cluster.nodes[0].url("/v1/snapshot")).timeout(PATIENCE).send().await.unwrap();
    let file = cluster.dir.path().join("saved.snapshot");
    fs::write(&file, saved.bytes().await.unwrap()).unwrap();
    cluster.nodes.iter_mut().for_each(Member::kill);

    let mut restored = cluster.nodes[0].beside("restored");
    restored.initial_cluster = None;
    let peer_addr = restored.peer_addr.clone();
    let from = ["--from", file.to_str().unwrap(), "--name", "n1", "--peer-addr", &peer_addr];
    let (code, refused) = recover(&cluster.nodes[1], &from).unwrap_err();
    assert!(code == Some(2) && refused.contains("is not empty"), "{refused}");
    let recovered = recover(&restored, &[&from[..], &["--as-new-cluster", "--yes"]].concat()).unwrap();
    assert_eq!((&recovered["new_id"], &recovered["old_data"]), (&1.into(), &Value::Null));
    restored.start();
    restored.ready().await;
    kept.check_on(&restored).await;
    written(&[&restored], 50).await.check_on(&restored).await;
}
