//! Alarms and metrics of the surviving members when others are down, with or without a leader, and in `doctor`.

use std::process::{Command, Output};

use quorate::wire::AlarmsReply;
use tokio::time::{Instant, sleep};

#[cfg(target_os = "linux")]
use crate::cluster_process::disk::{Disk, Fault};
use crate::cluster_process::operator::quorate;
use crate::cluster_process::process::{Cluster, Member, PATIENCE, POLL, Settings, address, http};
use crate::cluster_process::witness::until;

/// The output of `quorate alarms` against one node.
pub(crate) fn alarms(node: &Member, flags: &[&str]) -> String {
    let mut command = Command::new(env!("CARGO_BIN_EXE_quorate"));
    let Output { stdout, stderr, .. } =
        command.args(["alarms", "--endpoint", &node.url("")]).args(flags).output().unwrap();
    format!("{}{}", String::from_utf8_lossy(&stdout), String::from_utf8_lossy(&stderr))
}

/// Waits until the output of `quorate alarms` contains all of these strings.
pub(crate) async fn await_alarm_output(node: &Member, what: &[&str]) {
    let deadline = Instant::now() + PATIENCE;
    loop {
        let output = alarms(node, &[]);
        if what.iter().all(|what| output.contains(what)) {
            return;
        }
        assert!(Instant::now() < deadline, "no {what:?}: {output}");
        sleep(POLL).await;
    }
}

/// Waits until all members respond and none has an alarm. Ignores disk alarms: the test machine's disk may be full.
pub(crate) async fn await_no_alarms(node: &Member) {
    let deadline = Instant::now() + PATIENCE;
    loop {
        let output = alarms(node, &["--output", "json"]);
        let reply = serde_json::Deserializer::from_str(&output).into_iter::<AlarmsReply>().next();
        if let Some(Ok(AlarmsReply { alarms, silent, .. })) = reply
            && silent.is_empty()
            && alarms.iter().all(|alarm| alarm.name.starts_with("disk_"))
        {
            return;
        }
        assert!(Instant::now() < deadline, "{output}");
        sleep(POLL).await;
    }
}

/// The value of a series, by its name and labels.
async fn series(node: &Member, name: &str) -> Option<f64> {
    let text = http().get(node.url("/metrics")).send().await.unwrap().text().await.unwrap();
    text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' ')?.parse().ok())
}

pub(crate) async fn reaches(node: &Member, name: &str, value: f64) {
    let deadline = Instant::now() + PATIENCE;
    while series(node, name).await != Some(value) {
        assert!(Instant::now() < deadline, "{name} is {:?}, not {value}", series(node, name).await);
        sleep(POLL).await;
    }
}

#[apply(long_tier!)]
#[apply(concurrent_test!)]
async fn quorum_loss_shows_in_alarms_and_metrics_until_the_quorum_is_back() {
    let mut cluster = Cluster::start(&Settings::default()).await;
    cluster.ready().await;
    let leader = cluster.leader().await;
    let (one, other) = ((leader + 1) % 3, (leader + 2) % 3);
    let names = [one, other].map(|at| cluster.nodes[at].name.clone());
    let left = &cluster.nodes[leader];
    await_no_alarms(left).await;
    reaches(left, "quorate_raft_has_leader", 1.0).await;
    reaches(left, "quorate_raft_has_quorum", 1.0).await;

    // A short outage of one member raises no alarm, but the member is listed as not responding.
    cluster.nodes[one].kill();
    await_alarm_output(&cluster.nodes[leader], &[&names[0], "did not answer"]).await;
    cluster.nodes[other].kill();
    let left = &cluster.nodes[leader];
    reaches(left, "quorate_raft_has_leader", 0.0).await;
    await_alarm_output(left, &["quorum_lost", "1 of 3 voters", &names[0], &names[1], "did not answer"]).await;
    reaches(left, "quorate_raft_has_quorum", 0.0).await;
    let wait = ["status", "--wait", "300ms", "--endpoint", &left.url("")];
    assert_eq!(Command::new(env!("CARGO_BIN_EXE_quorate")).args(wait).output().unwrap().status.code(), Some(3));
    reaches(left, &format!("quorate_member_reachable{{member=\"{}\"}}", names[0]), 0.0).await;
    reaches(left, "quorate_alarm{name=\"quorum_lost\",subject=\"cluster\"}", 1.0).await;

    cluster.nodes[one].start();
    cluster.nodes[other].start();
    cluster.ready().await;
    let left = &cluster.nodes[leader];
    await_no_alarms(left).await;
    reaches(left, "quorate_raft_has_leader", 1.0).await;
}

#[apply(long_tier!)]
#[apply(concurrent_test!)]
async fn a_follower_without_a_quorum_reports_no_leader() {
    let mut cluster = Cluster::start(&Settings::default()).await;
    cluster.ready().await;
    let leader = cluster.leader().await;
    let (one, other) = ((leader + 1) % 3, (leader + 2) % 3);
    cluster.nodes[leader].kill();
    cluster.nodes[one].kill();
    let left = &cluster.nodes[other];
    reaches(left, "quorate_raft_has_leader", 0.0).await;
    await_alarm_output(left, &["quorum_lost"]).await;
}

#[cfg(target_os = "linux")]
#[apply(long_tier!)]
#[apply(concurrent_test!)]
async fn a_hanging_fsync_raises_an_alarm_until_the_fsync_returns() {
    let mut cluster = Cluster::prepare(&Settings::default()).await;
    let disks = Disk::under(&mut cluster);
    cluster.start_all().await;
    let (leader, follower) = (cluster.leader().await, cluster.follower().await);
    disks[follower].set(Fault::SyncHangs);
    crate::cluster_process::catch_up::put(&cluster.nodes[leader], "key", "value".into()).await;
    reaches(&cluster.nodes[follower], "quorate_alarm{name=\"disk_stalled\",subject=\"log\"}", 1.0).await;
    await_alarm_output(&cluster.nodes[leader], &["disk_stalled"]).await;
    disks[follower].clear(Fault::SyncHangs);
    await_no_alarms(&cluster.nodes[leader]).await;
}

#[apply(concurrent_test!)]
async fn doctor_shows_a_full_quota_once_even_if_it_cannot_reach_the_leader() {
    let mut cluster = Cluster::start(&Settings::default()).await;
    cluster.ready().await;
    let at = cluster.leader().await;
    let leader = &cluster.nodes[at];
    let follower = &cluster.nodes[(at + 1) % 3];
    let run = |line: &str| quorate(follower, "", line).unwrap();
    until(follower, "quota set t/ 100B", "100 B").await;
    run(&format!("put t/k {}", "x".repeat(97)));
    assert_eq!(quorate(follower, "", "put t/more x").unwrap_err().0, 1);

    let warning = "warning: a quota is full (critical alarm quota_full, subject t/)";
    until(follower, "doctor", warning).await;
    let report = run("doctor");
    assert!(report.matches("quota_full").count() == 1 && !report.contains("no warnings"), "{report}");
    let diagnosis: serde_json::Value = serde_json::from_str(&run("doctor --output json")).unwrap();
    let mut warnings = diagnosis["warnings"].as_array().unwrap().iter();
    assert!(warnings.any(|warning| warning["code"] == "quota_full" && warning["alarm"] == "quota_full"), "{diagnosis}");

    // Only the leader raises the alarm. Nothing listens at its new URL.
    let closed = address();
    run(&format!("member set {} --client-url http://{closed}", leader.name));
    until(follower, "doctor", &format!("{} does not answer", leader.name)).await;
    until(follower, "doctor", warning).await;
}
