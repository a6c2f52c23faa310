//! A leader with a wrong wall clock: its writes can still be restored by their true time, and its mirrors replicate.

use std::process::{Command as Process, Stdio};

use quorate::internals::clock;
use quorate::internals::rfc3339;
use quorate::types::WallTime;
use quorate::wire::{AlarmsReply, BackupInfo, SyncInfo};
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use crate::cluster_process::disk::{Disk, Fault};
use crate::cluster_process::process::{Cluster, Member, PATIENCE, POLL, Settings, http};
use crate::cluster_process::setup::alone;
use crate::cluster_process::verification::quorate;

/// How far the clock is ahead, in seconds.
const AHEAD: u64 = 7_200;

async fn ask<T: serde::de::DeserializeOwned>(node: &Member, path: &str) -> T {
    http().get(node.url(path)).timeout(PATIENCE).send().await.unwrap().json().await.unwrap()
}

/// Polls `path` until the response satisfies `holds`.
async fn until<T: serde::de::DeserializeOwned + std::fmt::Debug>(
    node: &Member,
    path: &str,
    holds: impl Fn(&T) -> bool,
) {
    let deadline = Instant::now() + PATIENCE;
    loop {
        let found = ask(node, path).await;
        if holds(&found) {
            return;
        }
        assert!(Instant::now() < deadline, "{path}: {found:?}");
        sleep(POLL).await;
    }
}

/// A node detects that its clock is wrong only after comparing it with both other members' clocks.
fn is_outvoted(reply: &AlarmsReply) -> bool {
    reply.alarms.iter().any(|alarm| alarm.detail.contains("writes with their time"))
}

#[apply(long_tier!)]
#[apply(concurrent_test!)]
async fn a_mirror_replicates_although_the_leaders_clock_is_ahead_by_more_than_the_comparison_interval() {
    let mut cluster = Cluster::prepare(&Settings::default()).await;
    let disks = Disk::under(&mut cluster);
    cluster.start_all().await;
    let source = Cluster::start(&Settings::default()).await;
    let leader = cluster.leader().await;
    let node = &cluster.nodes[leader];
    disks[leader].set(Fault::ClockAhead(AHEAD));
    until(node, "/v1/alarms", is_outvoted).await;

    let mirror = json!({"source": source.endpoints(), "data": [{"from": "", "into": ""}], "verify_ms": AHEAD * 500});
    let declared = http().put(node.url("/v1/syncs/copy")).json(&mirror).timeout(PATIENCE).send().await.unwrap();
    assert!(declared.status().is_success(), "{:?}", declared.text().await);
    until(node, "/v1/syncs/copy", |sync: &SyncInfo| sync.compared.is_some()).await;
    let put = http().put(source.nodes[0].url("/v1/kv/k")).body("v").timeout(PATIENCE).send().await.unwrap();
    assert_eq!(put.status(), 201);
    until(node, "/v1/kv", |listed: &Value| listed.to_string().contains(r#""key":"k""#)).await;
}

#[apply(concurrent_test!)]
async fn a_leader_whose_clock_runs_ahead_raises_an_alarm_and_uses_the_time_of_the_others() {
    let mut cluster = Cluster::prepare(&Settings::flags(&[])).await;
    let disks = Disk::under(&mut cluster);
    cluster.start_all().await;
    let store = cluster.dir.path().join("store");
    std::fs::create_dir(&store).unwrap();
    let url = format!("file://{}", store.display());
    let leader = cluster.leader().await;
    let (node, other) = (&cluster.nodes[leader], &cluster.nodes[(leader + 1) % 3]);
    let block = json!({"name": "main", "url": url, "flush_interval": "100ms"});
    let declared = http().post(node.url("/v1/backups")).json(&block).timeout(PATIENCE).send().await.unwrap();
    assert_eq!(declared.status(), 201);

    disks[leader].set(Fault::ClockAhead(AHEAD));
    let has_alarm = |reply: &AlarmsReply| {
        reply.alarms.iter().any(|alarm| alarm.name == "clock_differs" && alarm.subject == node.name)
    };
    until(other, "/v1/alarms", |reply| has_alarm(reply) && is_outvoted(reply)).await;
    let put = http().put(node.url("/v1/kv/k")).body("v").timeout(PATIENCE).send().await.unwrap();
    assert_eq!(put.status(), 201);
    let applied = node.status().await.unwrap().applied_index;
    until(other, "/v1/backups/main", |info: &BackupInfo| info.archived_index >= applied).await;

    let mut plan = Process::new(env!("CARGO_BIN_EXE_quorate"));
    let plan =
        plan.args(["restore", "plan", "--output", "json", "--from", &url]).stdin(Stdio::null()).output().unwrap();
    assert!(plan.status.success(), "{}", String::from_utf8_lossy(&plan.stderr));
    let plan: Value = serde_json::from_slice(&plan.stdout).unwrap();
    let soon = rfc3339(WallTime::new(clock::wall().get() + 60_000));
    assert!(plan["archived_at"].as_str().unwrap() < soon.as_str(), "{plan}");

    disks[leader].clear(Fault::ClockAhead(AHEAD));
    until(other, "/v1/alarms", |reply: &AlarmsReply| !has_alarm(reply)).await;
}

#[apply(concurrent_test!)]
async fn a_change_of_users_alone_causes_a_scheduled_snapshot_also_after_the_clock_was_years_ahead() {
    const DAY: u64 = 86_400;
    let mut cluster = alone(&[]).await;
    let disks = Disk::under(&mut cluster);
    cluster.start_all().await;
    let (node, archive) = (&cluster.nodes[0], tempfile::tempdir().unwrap());
    let run = async |line: &str| {
        let (code, output) = quorate(node, "", line).await;
        assert_eq!(code, 0, "{line}: {output}");
        output
    };
    let await_snapshot = async |days_ahead: u64| {
        let is_of_that_day = |at: u64| at.abs_diff(clock::wall().get() + days_ahead * DAY * 1_000) < DAY * 500;
        let holds = |backup: &BackupInfo| backup.full.is_some_and(|full| is_of_that_day(full.time_unix_ms));
        until(node, "/v1/backups/main", holds).await;
    };
    run(&format!("backup add main {} data=full", archive.path().display())).await;
    await_snapshot(0).await;

    run("auth user set ada").await;
    disks[0].set(Fault::ClockAhead(2_000 * DAY));
    await_snapshot(2_000).await;
    disks[0].clear(Fault::ClockAhead(0));
    let status = run("backup status").await;
    assert!(status.contains("in the future"), "{status}");

    run("auth user set bob").await;
    await_snapshot(0).await;
}
