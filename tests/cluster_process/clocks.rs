//! Writes through a node with a wrong wall clock can still be restored by their true time.

use std::process::{Command as Process, Stdio};

use quorate::api::model::{AlarmsReply, BackupInfo};
use quorate::backup::plan::rfc3339;
use quorate::clock;
use quorate::types::WallTime;
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use crate::cluster_process::disk::{Disk, Fault};
use crate::cluster_process::process::{Cluster, Member, PATIENCE, POLL, Settings, http};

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
    // A node detects that its clock is wrong only after comparing it with both other members' clocks.
    let is_outvoted =
        |reply: &AlarmsReply| reply.alarms.iter().any(|alarm| alarm.detail.contains("writes with their time"));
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
