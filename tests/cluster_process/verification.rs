//! Replica verification: rows of a stopped node are rewritten through its storage engine, so that no checksum notices.

mod archives;
#[cfg(target_os = "linux")]
mod bad_sectors;
#[cfg(target_os = "linux")]
mod broken_store;
mod local_reads;
mod mirrors;
mod no_majority;
mod shared_snapshots;
mod values;
mod witness;

use std::fs;
use std::ops::Bound::Unbounded;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use quorate::internals::config::KeyFrom;
use quorate::internals::encryption::{KEYRING, Keyring};
use quorate::internals::node::DifferenceReport;
use quorate::internals::storage::{Order, Scan, SledConfig, Write};
use quorate::types::WallTime;
use quorate::wire::{ReplicaInfo, ReplicaState, VerifyReply};
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use crate::cluster_process::catch_up::{counter, put};
use crate::cluster_process::encryption::source;
use crate::cluster_process::load::Load;
use crate::cluster_process::process::{Cluster, Member, PATIENCE, POLL, Settings, address, files, http};
use crate::cluster_process::recovering::{await_log, recover};

const KEY: &str = "config/secret-name";
const VALUE: &str = "the right value";
const WRONG: &str = "the wrong value";

/// Waits until a probe returns something.
pub(crate) async fn until<T>(what: &str, mut probe: impl AsyncFnMut() -> Option<T>) -> T {
    let deadline = Instant::now() + PATIENCE;
    loop {
        if let Some(found) = probe().await {
            return found;
        }
        assert!(Instant::now() < deadline, "timed out: {what}");
        sleep(POLL).await;
    }
}

/// Runs the program against a node. Returns its exit code and all its output.
pub(crate) async fn quorate(node: &Member, token: &str, line: &str) -> (i32, String) {
    let mut command = std::process::Command::new(env!("CARGO_BIN_EXE_quorate"));
    command.args(line.split(' ')).args(["--timeout", "30s"]);
    command.env("QUORATE_ENDPOINT", node.url("")).env("QUORATE_TOKEN", token);
    let output = tokio::task::spawn_blocking(move || command.output()).await.unwrap().unwrap();
    (output.status.code().unwrap(), String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).trim().to_owned())
}

async fn get(node: &Member, token: &str, path: &str) -> Option<(u16, String)> {
    let request = http().get(node.url(path)).timeout(PATIENCE);
    let response = if token.is_empty() { request } else { request.bearer_auth(token) }.send().await.ok()?;
    Some((response.status().as_u16(), response.text().await.ok()?))
}

async fn stale_read(node: &Member, token: &str) -> Option<(u16, String)> {
    get(node, token, &format!("/v1/kv/{KEY}?consistency=stale")).await
}

/// Waits until a node's own verification status satisfies `wanted`.
async fn replica(node: &Member, token: &str, wanted: impl Fn(&ReplicaInfo) -> bool) -> ReplicaInfo {
    let own = async || {
        let reply: VerifyReply = serde_json::from_str(&get(node, token, "/v1/verify").await?.1).ok()?;
        reply.members.into_iter().find(|member| member.name == node.name && wanted(member))
    };
    until("the status of verification", own).await
}

/// Waits for the repair, and returns the first keys of the ranges in its report.
async fn repaired(node: &Member, token: &str) -> Vec<String> {
    let is_repaired = |one: &ReplicaInfo| one.report.as_ref().is_some_and(|report| report.repaired_unix_ms.is_some());
    let report = replica(node, token, is_repaired).await.report.unwrap();
    assert_eq!(report.witnesses.len(), 2, "{report:?}");
    report.ranges.into_iter().map(|range| range.first).collect()
}

/// Waits until the verification alarms of a node are these.
async fn alarms(node: &Member, wanted: &[&str]) {
    let matches = async || {
        let names = node.status().await?.alarms.into_iter().map(|alarm| alarm.name);
        let mut names: Vec<_> =
            names.filter(|name| name.starts_with("replica_") || name.starts_with("scrub_")).collect();
        names.sort();
        names.into_iter().eq(wanted.iter().copied()).then_some(())
    };
    until(&format!("the alarms {wanted:?} on {}", node.name), matches).await;
}

/// Writes [`KEY`] among others, and has one node move everything to its state store and to a snapshot.
async fn fill(cluster: &Cluster, victim: usize) {
    let node = &cluster.nodes[victim];
    // A new cluster raises its format level automatically. Raise it now, so that a restart does not race with that.
    until("the newest level", async || (quorate(node, "", "level raise").await.0 == 0).then_some(())).await;
    put(node, "config/large", vec![b'x'; 3_000]).await;
    put(node, KEY, VALUE.into()).await;
    put(node, "config/z", "last".into()).await;
    cluster.converged().await;
    assert_eq!(get(node, "", "/v1/snapshot").await.unwrap().0, 200);
    until("a checkpoint", async || (counter(node, "checkpoint_records").await >= 3).then_some(())).await;
}

/// Stops a node, changes one row of its state store, and starts it again.
async fn plant(node: &mut Member, change: fn(Bytes, Bytes) -> Option<Write>) {
    assert!(node.terminate().await.success());
    plant_and_start(node, change);
}

fn plant_and_start(node: &mut Member, change: fn(Bytes, Bytes) -> Option<Write>) {
    let keyring = node.dir.join(KEYRING).exists().then(|| {
        let masters = source(1).parse::<KeyFrom>().unwrap().0.read_for(&node.dir).unwrap();
        Arc::new(Keyring::open(&node.dir, &masters).unwrap())
    });
    let engine =
        quorate::internals::harness::open_store(&node.dir.join("state/1"), &SledConfig::default(), keyring).unwrap();
    let all =
        Scan { start: Unbounded, end: Unbounded, order: Order::Ascending, limit: usize::MAX, bytes_max: usize::MAX };
    let writes: Vec<Write> = engine.scan(all).unwrap().into_iter().filter_map(|(key, row)| change(key, row)).collect();
    assert_eq!(writes.len(), 1);
    engine.commit(writes).unwrap();
    drop(engine);
    node.start();
}

fn wrong_value(key: Bytes, row: Bytes) -> Option<Write> {
    Some(Write::Put(key, [row.strip_suffix(VALUE.as_bytes())?, WRONG.as_bytes()].concat().into()))
}

fn lost_pointer(key: Bytes, _: Bytes) -> Option<Write> {
    (key[1..] == *KEY.as_bytes()).then_some(Write::Delete(key))
}

/// A cluster in which one follower serves [`WRONG`].
async fn with_wrong_value(mut cluster: Cluster) -> (Cluster, usize) {
    cluster.start_all().await;
    let victim = cluster.follower().await;
    fill(&cluster, victim).await;
    plant(&mut cluster.nodes[victim], wrong_value).await;
    cluster.ready().await;
    assert_eq!(stale_read(&cluster.nodes[victim], "").await, Some((200, WRONG.into())));
    (cluster, victim)
}

/// Fakes three recent repairs to hit the repair limit. A quarantine then lasts until the returned folder is removed.
fn use_up_repairs(node: &Member) -> std::path::PathBuf {
    let earlier = node.dir.join("diverged");
    for at in 1..=3 {
        let repaired_at = Some(quorate::internals::clock::wall());
        let report = DifferenceReport { detected_at: WallTime::new(at), repaired_at, ..DifferenceReport::default() };
        fs::create_dir_all(earlier.join(at.to_string())).unwrap();
        fs::write(earlier.join(format!("{at}/report.json")), serde_json::to_vec(&report).unwrap()).unwrap();
    }
    earlier
}

async fn cluster_of(members: usize, flags: &[&str]) -> Cluster {
    let addresses: Vec<_> = (0..members).map(|_| address()).collect();
    Cluster::prepare_behind(&Settings::flags(flags), &addresses, &addresses).await
}

pub(crate) async fn make_leader(cluster: &Cluster, node: usize) {
    let transfer = json!({"to": cluster.nodes[node].status().await.unwrap().id});
    let leads = async || {
        http().post(cluster.nodes[node].url("/v1/cluster/leader")).json(&transfer).send().await.ok()?;
        (cluster.leader().await == node).then_some(())
    };
    until("the leadership", leads).await;
}

/// Waits until a node serves a value.
async fn serves(node: &Member, key: &str, value: &str) {
    let has_it = async || get(node, "", &format!("/v1/kv/{key}")).await.filter(|read| *read == (200, value.into()));
    until(&format!("{key} = {value} on {}", node.name), has_it).await;
}

/// Puts "extra" only on replicas where [`KEY`] has the wrong value, so that their revisions differ too.
async fn diverge_revisions(node: &Member) {
    let txn = json!({
        "compare": [{"key": KEY, "target": "value", "op": "==", "value": WRONG}],
        "success": [{"put": {"key": "extra", "value": "x"}}],
    });
    let response = http().post(node.url("/v1/txn")).header("quorate-timeout", "30s").json(&txn).send().await.unwrap();
    assert_eq!(response.status(), 200, "{:?}", response.text().await);
}

/// Writes whether [`KEY`] has the right value, so that the corrupt replica stores a different result.
async fn diverge(node: &Member) {
    let txn = json!({
        "compare": [{"key": KEY, "target": "value", "op": "==", "value": VALUE}],
        "success": [{"put": {"key": "outcome", "value": "equal"}}],
        "failure": [{"put": {"key": "outcome", "value": "different"}}],
    });
    let response = http().post(node.url("/v1/txn")).header("quorate-timeout", "30s").json(&txn).send().await.unwrap();
    assert_eq!(response.status(), 200, "{:?}", response.text().await);
}

#[apply(long_tier!)]
#[apply(concurrent_test!)]
async fn an_encrypted_follower_is_repaired_on_demand_and_only_admins_see_the_keys() {
    let settings = Settings::flags(&["--encryption-key-from", &source(1)]);
    let (cluster, victim) = with_wrong_value(Cluster::prepare(&settings).await).await;
    let (node, id) = (&cluster.nodes[victim], cluster.nodes[victim].status().await.unwrap().id);
    let admin = quorate(node, "", "auth enable --output json").await.1;
    let token_in = |output: &str| output[output.find("quorate_").unwrap()..].split('"').next().unwrap().to_owned();
    let admin = token_in(&admin);
    assert_eq!(quorate(node, &admin, "auth user set ada").await.0, 0);
    let request = http().post(node.url("/v1/auth/tokens")).bearer_auth(&admin).json(&json!({"user": "ada"}));
    let user = token_in(&request.send().await.unwrap().text().await.unwrap());
    assert_eq!(quorate(node, &user, "verify").await.0, 1);
    assert_eq!(http().post(node.url("/v1/verify")).bearer_auth(&user).send().await.unwrap().status(), 403);

    let (code, output) = quorate(node, &admin, "verify").await;
    assert!(code == 4 && output.contains(&format!("differs: '{KEY}'")), "{code}: {output}");
    assert_eq!(repaired(node, &admin).await, [KEY]);
    assert_eq!(stale_read(node, &admin).await, Some((200, VALUE.into())));
    let (code, output) = quorate(node, &admin, "verify").await;
    assert_eq!(code, 0, "{output}");

    let alarms = async |token: &str| get(node, token, "/v1/alarms").await.map(|(_, text)| text);
    until("the alarm", async || {
        alarms(&admin).await.filter(|text| text.contains("replica_repaired") && text.contains(KEY))
    })
    .await;
    for path in ["/v1/alarms", "/v1/status", "/metrics"] {
        let text = get(node, &user, path).await.unwrap().1;
        assert!(text.contains("replica_repaired") && !text.contains(KEY), "{path}: {text}");
    }
    let status: Value = serde_json::from_str(&get(node, &admin, "/v1/status").await.unwrap().1).unwrap();
    assert_eq!(status["id"], id, "it keeps its id and its vote");
    let kept = async || Some(files(&node.dir.join("diverged")));
    let has = |kept: &[std::path::PathBuf], part: &str| kept.iter().any(|file| file.to_string_lossy().contains(part));
    let kept = until("the old state", async || kept().await.filter(|kept| has(kept, "/state/"))).await;
    assert!(has(&kept, "/snapshots/") && has(&kept, "report.json"), "{kept:?}");
    for file in kept {
        assert!(!String::from_utf8_lossy(&fs::read(&file).unwrap()).contains(KEY), "{} is plaintext", file.display());
    }
}

#[apply(long_tier!)]
#[apply(concurrent_test!)]
async fn a_corrupt_leader_transfers_leadership_and_is_repaired_under_load() {
    let (mut cluster, victim) = with_wrong_value(Cluster::prepare(&Settings::default()).await).await;
    make_leader(&cluster, victim).await;
    let mut load = Load::start(&cluster.endpoints(), 4);
    load.acknowledged(50).await;
    let (code, output) = quorate(&cluster.nodes[(victim + 1) % 3], "", "verify").await;
    assert_eq!(code, 4, "{output}");
    assert_eq!(repaired(&cluster.nodes[victim], "").await, [KEY]);
    await_log(&cluster.nodes[victim], "transferring leadership").await;
    load.acknowledged(50).await;
    let outcomes = load.stop().await;
    cluster.converged().await;
    outcomes.check(&cluster).await;

    // The repair holds across a restart, also if the state is rebuilt from the snapshots.
    cluster.nodes[victim].kill();
    fs::remove_dir_all(cluster.nodes[victim].dir.join("state")).unwrap();
    cluster.nodes[victim].start();
    cluster.ready().await;
    let node = &cluster.nodes[victim];
    assert_eq!(stale_read(node, "").await, Some((200, VALUE.into())));
    alarms(node, &["replica_repaired"]).await;
    fs::remove_dir_all(node.dir.join("diverged")).unwrap();
    alarms(node, &[]).await;
}

#[apply(concurrent_test!)]
async fn a_replica_whose_results_have_diverged_serves_nothing_until_it_is_repaired_but_keeps_its_vote() {
    let settings = Settings::flags(&["--scrub-interval", "off", "--verify-interval", "200ms"]);
    let (mut cluster, victim) = with_wrong_value(Cluster::prepare(&settings).await).await;
    let (healthy, other) = ((victim + 1) % 3, (victim + 2) % 3);
    let earlier = use_up_repairs(&cluster.nodes[victim]);
    let watch = http().get(cluster.nodes[victim].url("/v1/watch?prefix=idle/")).send().await.unwrap();
    diverge(&cluster.nodes[healthy]).await;
    let ended = tokio::time::timeout(PATIENCE, watch.text()).await.unwrap().unwrap();
    assert!(ended.contains("quarantined"), "{ended}");
    await_log(&cluster.nodes[victim], "it was repaired 3 times").await;

    alarms(&cluster.nodes[victim], &["replica_quarantined"]).await;
    assert!(quorate(&cluster.nodes[healthy], "", "doctor").await.1.contains("is quarantined"));

    // After a restart, the reports of the earlier repairs raise their alarm too.
    for expected in [&["replica_quarantined"][..], &["replica_quarantined", "replica_repaired"]] {
        let node = &cluster.nodes[victim];
        replica(node, "", |own| own.state == ReplicaState::Quarantined).await;
        for path in
            ["/v1/kv/outcome?consistency=stale", "/v1/kv/outcome", "/readyz", "/v1/snapshot", "/v1/watch?prefix=a"]
        {
            let (status, text) = get(node, "", path).await.unwrap();
            assert!(status == 503 && text.contains("quarantined"), "{path}: {status} {text}");
        }
        let range = json!({"key": "b3V0Y29tZQ==", "serializable": true});
        assert_eq!(http().post(node.url("/v3/kv/range")).json(&range).send().await.unwrap().status(), 503);
        alarms(node, expected).await;
        assert_eq!(get(node, "", "/v1/alarms").await.unwrap().0, 200);
        cluster.nodes[victim].kill();
        cluster.nodes[victim].start();
    }
    cluster.nodes[other].kill();
    let write = async || {
        let response = http().put(cluster.nodes[healthy].url("/v1/kv/with-its-vote")).body("x").send().await.ok()?;
        response.status().is_success().then_some(())
    };
    until("a write with the vote of the quarantined member", write).await;
    cluster.nodes[other].start();

    // Kill the node at successively later steps of the repair. It must never serve the corrupt state.
    let node = &mut cluster.nodes[victim];
    node.kill();
    assert!(recover(node, &[]).is_err_and(|(_, error)| error.contains("is quarantined")));
    fs::remove_dir_all(&earlier).unwrap();
    let mut lifetime = Duration::from_millis(40);
    while node.dir.join("quarantined.json").exists() {
        assert!(lifetime < PATIENCE, "it is not repaired:\n{}", node.logs());
        node.start();
        sleep(lifetime).await;
        let read = stale_read(node, "").await;
        assert!(read.as_ref().is_none_or(|(_, value)| value != WRONG), "{read:?}");
        node.kill();
        lifetime = lifetime * 4 / 3;
    }
    node.start();
    cluster.ready().await;
    assert_eq!(repaired(&cluster.nodes[victim], "").await, [KEY, "outcome"]);
    cluster.converged().await;
    let node = &cluster.nodes[victim];
    assert_eq!(get(node, "", "/v1/kv/outcome?consistency=stale").await, Some((200, "equal".into())));
    assert_eq!(get(node, "", "/v1/kv/with-its-vote?consistency=stale").await, Some((200, "x".into())));
    alarms(&cluster.nodes[healthy], &[]).await;
}

#[apply(long_tier!)]
#[apply(concurrent_test!)]
async fn the_regular_scrub_finds_a_key_that_is_missing_from_the_index() {
    let mut cluster = Cluster::start(&Settings::default()).await;
    let victim = cluster.follower().await;
    fill(&cluster, victim).await;
    cluster.nodes[victim].settings.flags.extend(["--scrub-interval".into(), "200ms".into()]);
    plant(&mut cluster.nodes[victim], lost_pointer).await;
    let node = &cluster.nodes[victim];
    assert_eq!(repaired(node, "").await, [KEY]);
    assert_eq!(stale_read(node, "").await, Some((200, VALUE.into())));
    assert_eq!((counter(node, "verify_differences").await, counter(node, "verify_repairs").await), (1, 1));
}

#[apply(concurrent_test!)]
async fn a_corrupt_record_found_during_a_snapshot_starts_a_repair_and_the_node_keeps_running() {
    let settings = Settings::flags(&["--scrub-interval", "off", "--verify-interval", "off"]);
    let (cluster, victim) = with_wrong_value(Cluster::prepare(&settings).await).await;
    let node = &cluster.nodes[victim];
    put(node, "later", "x".into()).await;
    cluster.converged().await;
    http().get(node.url("/v1/snapshot")).header("quorate-timeout", "500ms").send().await.unwrap();
    assert_eq!(repaired(node, "").await, [KEY]);
    put(node, "still-later", "x".into()).await;
    cluster.converged().await;
    assert_eq!(get(node, "", "/v1/snapshot").await.unwrap().0, 200);
}

#[apply(concurrent_test!)]
async fn corrupt_snapshots_and_log_chunks_are_detected_and_replaced_while_the_node_runs() {
    let addresses = [address()];
    let settings = Settings::flags(&["--snapshot-log-bytes", "256KiB"]);
    let mut cluster = Cluster::prepare_behind(&settings, &addresses, &addresses).await;
    cluster.start_all().await;
    let node = &cluster.nodes[0];
    // Write enough to fill more than one log file, but too little to trigger a purge.
    for at in 0..3 {
        put(node, &format!("filler/{at}"), vec![b'x'; 30_000]).await;
    }
    fill(&cluster, 0).await;
    assert_eq!(quorate(node, "", "verify").await.0, 0);
    let of_kind = |extension: &str| {
        files(&node.dir)
            .into_iter()
            .filter(|file| file.extension().is_some_and(|end| end == extension))
            .collect::<Vec<_>>()
    };
    let chunk = of_kind("wal").remove(0);
    of_kind("snapshot").iter().chain([&chunk]).for_each(|file| crate::cluster_process::rebuilding::flip(file));

    let (code, output) = quorate(node, "", "verify").await;
    assert_eq!(code, 4, "{output}");
    alarms(node, &["scrub_corrupt_file", "scrub_corrupt_file"]).await;
    until("the purge of the chunk", async || (!chunk.exists()).then_some(())).await;
    let (code, output) = quorate(node, "", "verify").await;
    assert_eq!(code, 0, "{output}");
    alarms(node, &[]).await;
    cluster.nodes[0].kill();
    fs::remove_dir_all(cluster.nodes[0].dir.join("state")).unwrap();
    cluster.start_all().await;
    assert_eq!(stale_read(&cluster.nodes[0], "").await, Some((200, VALUE.into())));
}
