//! Members on small disks reject writes before the disks are full, and recover by deletes and compaction.
//!
//! `small_disk.c` limits the size of a data directory.

mod joining;
mod large_values;

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};

use rand::SeedableRng;
use rand::distr::{Alphanumeric, SampleString};
use rand::rngs::SmallRng;
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use crate::cluster_process::catch_up::counter;
use crate::cluster_process::process::{Cluster, Member, PATIENCE, POLL, Settings, files, http};
use crate::cluster_process::verification::until;

const DISK_BYTES: usize = 24 * 1024 * 1024;

/// The bytes of each write.
const WRITE_BYTES: usize = 64 * 1024;

/// What a write consists of. Long values are stored in files, and keys in the rows of the state.
#[derive(Clone, Copy)]
enum Data {
    LongValue,
    LongKeys,
    /// A put with `keep_value`, which reuses the value of the first [`Self::LongValue`].
    KeptValue,
}

/// A cluster whose first `small` members have small disks.
async fn start(small: usize) -> Cluster {
    start_with(small, &[]).await
}

async fn start_with(small: usize, flags: &[&str]) -> Cluster {
    let mut cluster = Cluster::prepare(&Settings::flags(flags)).await;
    cluster.nodes[..small].iter_mut().for_each(|node| set_disk_size(node, DISK_BYTES as u64));
    cluster.start_all().await;
    cluster
}

fn set_disk_size(node: &mut Member, bytes: u64) {
    let variables = [("SMALL_DISK", node.dir.display().to_string()), ("SMALL_DISK_BYTES", bytes.to_string())];
    node.preload(include_str!("small_disk.c"), variables);
}

async fn send(request: reqwest::RequestBuilder) -> (u16, Value) {
    let response = request.header("quorate-timeout", "60s").timeout(PATIENCE).send().await.expect("no member exits");
    (response.status().as_u16(), response.json().await.unwrap_or_default())
}

/// Repeats an idempotent request that an election has interrupted.
async fn send_across_elections(request: reqwest::RequestBuilder) -> (u16, Value) {
    until("a leader", async || {
        let response = send(request.try_clone().unwrap()).await;
        (!matches!(response.0, 503 | 504)).then_some(response)
    })
    .await
}

/// Writes data that hardly compresses.
async fn put(node: &Member, data: Data, number: usize) -> (u16, Value) {
    let text = Alphanumeric.sample_string(&mut SmallRng::seed_from_u64(number as u64), WRITE_BYTES);
    let put = |key: &str, value: &str| json!({ "put": { "key": format!("data/{number}/{key}"), "value": value } });
    let puts: Vec<Value> = match data {
        Data::LongValue => vec![put("", &text)],
        Data::KeptValue => vec![json!({ "put": { "key": "data/0/", "keep_value": true } })],
        Data::LongKeys => (0..WRITE_BYTES).step_by(512).map(|at| put(&text[at..at + 512], "")).collect(),
    };
    send(http().post(node.url("/v1/txn")).json(&json!({ "success": puts }))).await
}

async fn has_alarm(node: &Member) -> bool {
    let metrics = http().get(node.url("/metrics")).timeout(PATIENCE).send().await.unwrap().text().await.unwrap();
    metrics.contains("quorate_alarm{name=\"disk_nearly_full\"")
}

/// Writes through all members until a write is rejected and a small disk has its alarm. Returns the number of writes.
async fn fill(nodes: &[Member], small: usize, data: Data) -> usize {
    let (mut writes, mut deadline) = (0, Instant::now() + PATIENCE);
    loop {
        let (status, problem) = put(&nodes[writes % nodes.len()], data, writes).await;
        match status {
            200 => (writes, deadline) = (writes + 1, Instant::now() + PATIENCE),
            507 if futures::future::join_all(nodes[..small].iter().map(has_alarm)).await.contains(&true) => {
                return writes;
            }
            // An election on a busy machine may interrupt a write.
            507 | 429 | 503 | 504 => sleep(POLL).await,
            _ => panic!("{status}: {problem}"),
        }
        assert!(Instant::now() < deadline, "no alarm after {writes} writes: {problem}");
    }
}

/// Repeats each write until it is accepted.
async fn write_all(node: &Member, data: Data, writes: usize) {
    for number in 0..writes {
        let deadline = Instant::now() + PATIENCE;
        while let (300.., problem) = put(node, data, number).await {
            assert!(Instant::now() < deadline, "only {number} of {writes} writes fit: {problem}");
            sleep(POLL * 4).await;
        }
    }
}

/// Fills the small disks, then checks restart and recovery. Returns the bytes written before puts were rejected.
async fn check_full_disks(small: usize, data: Data) -> usize {
    let mut cluster = start(small).await;
    send_across_elections(http().put(cluster.nodes[0].url("/v1/kv/last"))).await;
    let writes = fill(&cluster.nodes, small, data).await;
    assert!(cluster.nodes.iter_mut().all(Member::is_running));

    cluster.nodes.iter_mut().for_each(Member::kill);
    // This member has to rebuild its state.
    fs::write(cluster.nodes[0].dir.join("state/1.condemned"), "for the test").unwrap();
    cluster.start_all().await;
    for node in &cluster.nodes {
        let (_, page) = send_across_elections(http().get(node.url("/v1/kv?prefix=data/&count_only"))).await;
        assert!(page["count"].as_u64().unwrap() >= writes as u64, "{page}");
    }

    let node = &cluster.nodes[0];
    assert_eq!(send_across_elections(http().delete(node.url("/v1/kv?prefix=data/"))).await.0, 200);
    // Compaction keeps the deletes of its own revision.
    send_across_elections(http().delete(node.url("/v1/kv/last"))).await;
    let (_, left) = send_across_elections(http().get(node.url("/v1/kv?count_only"))).await;
    assert_eq!(left["count"], 0, "{left}");
    let compact = http().post(node.url("/v1/compact")).json(&json!({ "revision": left["revision"] }));
    assert_eq!(send_across_elections(compact).await.0, 200);
    write_all(node, data, writes / 2).await;
    cluster.converged().await;
    writes * WRITE_BYTES
}

#[apply(concurrent_test!)]
async fn members_with_full_disks_reject_puts_restart_and_recover_by_deletes_and_compaction() {
    let bytes = check_full_disks(3, Data::LongValue).await;
    assert!(bytes >= DISK_BYTES / 6, "only {bytes} bytes fit");
    assert!(bytes <= DISK_BYTES / 2, "{bytes} bytes leave no space for a catch-up");
}

/// A put with `keep_value` adds a few bytes to the log, but the whole value to the state store.
#[apply(long_tier!)]
#[apply(concurrent_test!)]
async fn puts_that_reuse_a_large_existing_value_leave_disk_space_for_a_restart_and_a_snapshot() {
    let mut cluster = start(3).await;
    write_all(&cluster.nodes[0], Data::LongValue, 1).await;
    let writes = futures::future::join_all((0..8).map(|_| fill(&cluster.nodes, 3, Data::KeptValue))).await;
    let bytes = writes.iter().sum::<usize>() * WRITE_BYTES;
    assert!(bytes >= DISK_BYTES / 6, "only {bytes} bytes fit");
    assert!(cluster.nodes.iter_mut().all(Member::is_running));
    cluster.nodes.iter_mut().for_each(Member::kill);
    cluster.start_all().await;
    cluster.converged().await;
    for node in &cluster.nodes {
        let (status, problem) = send(http().get(node.url("/v1/snapshot"))).await;
        assert_eq!(status, 200, "{problem}");
    }
}

#[apply(long_tier!)]
#[apply(concurrent_test!)]
async fn a_follower_pauses_catch_up_while_puts_that_reuse_a_large_value_exceed_its_free_disk_space() {
    let mut cluster = start(1).await;
    write_all(&cluster.nodes[1], Data::LongValue, 1).await;
    // This raises the format level, which needs all members.
    write_all(&cluster.nodes[1], Data::KeptValue, 1).await;
    cluster.converged().await;
    cluster.nodes[0].kill();
    write_all(&cluster.nodes[1], Data::KeptValue, DISK_BYTES / 4 / WRITE_BYTES).await;
    let (node, deadline) = (&mut cluster.nodes[0], Instant::now() + PATIENCE);
    let other = node.dir.join("other");
    fs::File::create(&other).unwrap().set_len((DISK_BYTES - DISK_BYTES / 6) as u64).unwrap();
    node.start();
    while !node.logs().contains("too full for the leader's entries") {
        assert!(node.is_running() && Instant::now() < deadline, "it does not reject the entries");
        sleep(POLL).await;
    }
    assert!(node.terminate().await.success(), "the wait does not hold up a shutdown");
    let waits = |node: &Member| node.logs().matches("too full for the leader's entries").count();
    let before = waits(node);
    node.start();
    while waits(node) == before {
        assert!(node.is_running() && Instant::now() < deadline + PATIENCE, "it does not wait after a restart");
        sleep(POLL).await;
    }
    assert_eq!(send(http().get(node.url("/v1/kv/data/0/?consistency=stale"))).await.0, 200);
    fs::remove_file(other).unwrap();
    node.ready().await;
    write_all(node, Data::LongValue, 1).await;
    cluster.converged().await;
}

fn used_bytes(dir: &Path) -> u64 {
    let sizes = files(dir).into_iter().filter_map(|file| file.metadata().ok());
    let by_inode: BTreeMap<_, _> = sizes.map(|file| (file.ino(), file.len().next_multiple_of(4096))).collect();
    by_inode.values().sum()
}

/// Adds another file to a member's disk, so that about this many bytes stay free.
fn leave_free(node: &Member, bytes: u64) -> PathBuf {
    let used = used_bytes(&node.dir);
    let other = node.dir.join("other");
    fs::File::create(&other).unwrap().set_len(DISK_BYTES as u64 - used - bytes).unwrap();
    other
}

/// A range delete takes a few bytes in the log, but writes two rows per key to the state store.
#[apply(long_tier!)]
#[apply(concurrent_test!)]
async fn a_follower_without_disk_space_to_apply_a_delete_keeps_running_and_can_restart() {
    let mut cluster = start(1).await;
    write_all(&cluster.nodes[1], Data::LongKeys, 16).await;
    cluster.converged().await;
    stop_with_short_log(&mut cluster.nodes[0], 2_048).await;
    let deadline = Instant::now() + PATIENCE;
    while let (300.., problem) = send(http().delete(cluster.nodes[1].url("/v1/kv?prefix=data/"))).await {
        assert!(Instant::now() < deadline, "{problem}");
    }
    crate::cluster_process::catch_up::put(&cluster.nodes[1], "after", Vec::new()).await;
    let node = &mut cluster.nodes[0];
    let other = leave_free(node, 500_000);
    for _ in 0..2 {
        let waits = |node: &Member| node.logs().matches("no disk space for a checkpoint").count();
        let (before, deadline) = (waits(node), Instant::now() + PATIENCE);
        node.start();
        while waits(node) == before || stale_read(node).await != 200 {
            assert!(node.is_running() && Instant::now() < deadline, "it does not wait and serve");
            sleep(POLL).await;
        }
        assert!(node.terminate().await.success());
    }
    fs::remove_file(other).unwrap();
    node.start();
    node.ready().await;
    assert_eq!(send(http().get(node.url("/v1/kv?count_only"))).await.1["count"], 1);
    // A snapshot checks every record against the state hash.
    assert_eq!(send(http().get(node.url("/v1/snapshot"))).await.0, 200);
    cluster.converged().await;
}

/// Each compacted version is on a different storage page, and the engine copies a page before freeing it.
#[apply(long_tier!)]
#[apply(concurrent_test!)]
async fn a_compaction_whose_pages_exceed_the_free_space_finishes_in_steps() {
    let mut cluster = start(1).await;
    let node = &cluster.nodes[0];
    write_all(node, Data::LongKeys, 16).await;
    let deletes: Vec<_> = (0..16)
        .flat_map(|at| ('a'..='f').map(move |first| json!({ "delete": { "prefix": format!("data/{at}/{first}") } })))
        .collect();
    until("the deletes", async || {
        (send(http().post(node.url("/v1/txn")).json(&json!({ "success": deletes }))).await.0 == 200).then_some(())
    })
    .await;
    crate::cluster_process::catch_up::put(node, "last", Vec::new()).await;
    let (_, left) = send(http().get(node.url("/v1/kv?prefix=data/&count_only"))).await;
    let deleted = 2_048 - left["count"].as_u64().unwrap();
    stop_with_short_log(&mut cluster.nodes[0], 2_048 + deleted).await;
    let compact = || http().post(cluster.nodes[1].url("/v1/compact")).json(&json!({ "revision": left["revision"] }));
    until("the compaction", async || (send(compact()).await.0 < 500).then_some(())).await;
    let node = &mut cluster.nodes[0];
    leave_free(node, 900_000);
    node.start();
    node.ready().await;
    // Compaction has a low priority and may be slow, so fail only if it makes no progress.
    for removed in [1, deleted, 2 * deleted] {
        until("the removal", async || (counter(node, "compacted_versions").await >= removed).then_some(())).await;
    }
    assert!(node.terminate().await.success());
}

/// Stops a member whose next start has nothing to write, and no log to purge for more space.
async fn stop_with_short_log(node: &mut Member, records: u64) {
    assert_eq!(send(http().get(node.url("/v1/snapshot"))).await.0, 200);
    until("the checkpoint", async || (counter(node, "checkpoint_records").await >= records).then_some(())).await;
    let other = leave_free(node, 2_000_000);
    let log = || files(&node.dir.join("log")).into_iter().filter_map(|file| file.metadata().ok());
    until("the purge", async || (log().map(|file| file.len()).sum::<u64>() < 500_000).then_some(())).await;
    node.terminate().await;
    fs::remove_file(other).unwrap();
}

/// The HTTP status of a stale read, or zero if the member is not listening.
async fn stale_read(node: &Member) -> u16 {
    let request = http().get(node.url("/v1/kv?limit=1&consistency=stale")).header("quorate-timeout", "1s");
    request.timeout(PATIENCE).send().await.map_or(0, |response| response.status().as_u16())
}

#[apply(long_tier!)]
#[apply(concurrent_test!)]
async fn a_member_without_space_for_the_entry_that_enables_authentication_stops_serving_anonymous_reads() {
    let mut cluster = start(1).await;
    // The first user raises the format level, which needs all members.
    let admin = json!({ "roles": ["admin"], "password": "long enough" });
    let deadline = Instant::now() + PATIENCE;
    while let (300.., problem) = send(http().put(cluster.nodes[1].url("/v1/auth/users/first")).json(&admin)).await {
        assert!(Instant::now() < deadline, "{problem}");
    }
    cluster.converged().await;
    cluster.nodes[0].terminate().await;
    crate::cluster_process::alarms::reaches(&cluster.nodes[1], "quorate_member_reachable{member=\"n1\"}", 0.0).await;
    write_all(&cluster.nodes[1], Data::LongValue, 32).await;
    let other = leave_free(&cluster.nodes[0], 700_000);
    cluster.nodes[0].start();
    let responds = async |status| {
        let deadline = Instant::now() + PATIENCE;
        while stale_read(&cluster.nodes[0]).await != status {
            assert!(Instant::now() < deadline, "no {status}");
            sleep(POLL).await;
        }
    };
    responds(200).await;
    let (status, problem) =
        send(http().post(cluster.nodes[1].url("/v1/auth/enable")).json(&json!({ "user": "root" }))).await;
    assert!(status < 300, "{problem}");
    responds(503).await;
    fs::remove_file(other).unwrap();
    responds(401).await;
}

/// A cluster whose member with a small disk is down, and a transaction whose unused branch would copy a sixth of that
/// disk.
async fn with_unused_branch(flags: &[&str]) -> (Cluster, Value) {
    let mut cluster = start_with(1, flags).await;
    write_all(&cluster.nodes[1], Data::LongValue, 1).await;
    write_all(&cluster.nodes[1], Data::KeptValue, 1).await;
    for at in 0..8 {
        crate::cluster_process::catch_up::put(&cluster.nodes[1], &format!("long/{at}"), vec![b'x'; DISK_BYTES / 6 / 8])
            .await;
        cluster.converged().await;
    }
    cluster.nodes[0].terminate().await;
    // Until the other members see n1 as unreachable, they check writes against its free disk space.
    for node in &cluster.nodes[1..] {
        crate::cluster_process::alarms::reaches(node, "quorate_member_reachable{member=\"n1\"}", 0.0).await;
    }
    write_all(&cluster.nodes[1], Data::LongValue, 2).await;
    let unused: Vec<_> =
        (0..8).map(|at| json!({ "put": { "key": format!("long/{at}"), "keep_value": true } })).collect();
    (cluster, json!({ "success": [{ "put": { "key": "small", "value": "" } }], "failure": unused }))
}

#[apply(long_tier!)]
#[apply(concurrent_test!)]
async fn a_follower_catches_up_on_transactions_whose_unused_branches_would_fill_its_disk() {
    let (mut cluster, txn) = with_unused_branch(&[]).await;
    let sent = (0..64).map(|_| send(http().post(cluster.nodes[1].url("/v1/txn")).json(&txn)));
    for (status, problem) in futures::future::join_all(sent).await {
        assert!(matches!(status, 200 | 503 | 504), "{problem}");
    }
    cluster.nodes[0].start();
    cluster.nodes[0].ready().await;
    cluster.converged().await;
}

#[apply(long_tier!)]
#[apply(concurrent_test!)]
async fn a_follower_completes_the_quorum_for_transactions_whose_unused_branches_would_fill_its_disk() {
    let (mut cluster, txn) = with_unused_branch(&["--rtt", "50ms"]).await;
    let (leader, client) = (cluster.leader().await, http());
    cluster.nodes[3 - leader].kill();
    let post = |_| client.post(cluster.nodes[leader].url("/v1/txn")).header("quorate-timeout", "1s").json(&txn).send();
    futures::future::join_all((0..24).map(post)).await;
    cluster.nodes[0].start();
    write_all(&cluster.nodes[leader], Data::LongValue, 1).await;
}

#[apply(long_tier!)]
#[apply(concurrent_test!)]
async fn a_rebuild_on_a_full_disk_keeps_the_old_state_if_the_snapshot_is_corrupt() {
    let mut cluster = start(3).await;
    fill(&cluster.nodes, 3, Data::LongValue).await;
    cluster.nodes.iter_mut().for_each(Member::kill);
    let node = &mut cluster.nodes[0];
    for snapshot in files(&node.dir.join("snapshots")) {
        let mut bytes = fs::read(&snapshot).unwrap();
        let middle = bytes.len() / 2;
        bytes.iter_mut().skip(middle).take(1).for_each(|byte| *byte ^= 1);
        fs::write(snapshot, bytes).unwrap();
    }
    fs::write(node.dir.join("state/1.condemned"), "for the test").unwrap();
    let used: u64 =
        files(&node.dir).iter().map(|file| file.metadata().unwrap()).map(|file| file.len() / file.nlink()).sum();
    let other = (DISK_BYTES as u64).saturating_sub(used + 2 * 1024 * 1024);
    fs::File::create(node.dir.join("other")).unwrap().set_len(other).unwrap();

    node.start();
    node.ended().await;
    assert!(node.logs().contains("no intact snapshot"), "{}", node.logs());
    assert!(!files(&node.dir.join("state/1")).is_empty());
}

#[apply(long_tier!)]
#[apply(concurrent_test!)]
async fn members_whose_disks_fill_up_with_long_keys_keep_running() {
    let bytes = check_full_disks(3, Data::LongKeys).await;
    assert!(bytes >= DISK_BYTES / 24, "only {bytes} bytes fit");
}

#[apply(long_tier!)]
#[apply(concurrent_test!)]
async fn a_member_whose_disk_other_files_have_filled_stops_leading_and_lags_while_the_cluster_writes() {
    let mut cluster = start(1).await;
    let (node, deadline) = (&cluster.nodes[0], Instant::now() + PATIENCE);
    let transfer = json!({ "to": node.status().await.unwrap().id });
    while cluster.leader().await != 0 {
        send(http().post(node.url("/v1/cluster/leader")).json(&transfer)).await;
        assert!(Instant::now() < deadline, "it does not become the leader");
    }
    let other = node.dir.join("other");
    fs::File::create(&other).unwrap().set_len((DISK_BYTES - 1024 * 1024) as u64).unwrap();
    while cluster.leader().await == 0 || !has_alarm(node).await {
        assert!(Instant::now() < deadline, "it still leads, or has no alarm");
        sleep(POLL).await;
    }
    let watch = loop {
        let request = http().post(node.url("/v3/watch")).header("grpc-metadata-hasleader", "true").timeout(PATIENCE);
        let response = request.json(&json!({ "create_request": { "key": "aw==" } })).send().await.unwrap();
        if response.status() == 200 {
            break response;
        }
        assert!(Instant::now() < deadline, "no watch starts");
        sleep(POLL).await;
    };
    write_all(&cluster.nodes[1], Data::LongValue, 32).await;
    let messages = watch.text().await.expect("the watch ends, so that its client moves to another member");
    assert!(messages.contains("no leader"), "{messages}");
    let (_, readiness) = send(http().get(node.url("/readyz"))).await;
    assert!(readiness.to_string().contains("disk is too full"), "{readiness}");
    assert_eq!(send(http().get(node.url("/v1/kv?limit=1&consistency=stale"))).await.0, 200);
    fs::remove_file(other).unwrap();
    write_all(node, Data::LongValue, 1).await;
    cluster.converged().await;
    assert!(cluster.nodes.iter_mut().all(Member::is_running));
}

#[apply(long_tier!)]
#[apply(concurrent_test!)]
async fn one_member_whose_disk_is_too_small_for_the_data_lags_while_the_cluster_writes() {
    for data in [Data::LongValue, Data::LongKeys] {
        let mut cluster = start(1).await;
        write_all(&cluster.nodes[1], data, DISK_BYTES / WRITE_BYTES).await;
        until("the alarm", async || has_alarm(&cluster.nodes[0]).await.then_some(())).await;
        assert!(cluster.nodes.iter_mut().all(Member::is_running));
    }
}

#[apply(concurrent_test!)]
async fn a_start_without_a_free_byte_waits_for_space_and_says_so() {
    let mut cluster = start(1).await;
    write_all(&cluster.nodes[0], Data::LongValue, 1).await;
    let node = &mut cluster.nodes[0];
    node.kill();
    let other = leave_free(node, 0);
    node.start();
    until("the reason", async || {
        let response = http().get(node.url("/readyz")).send().await.ok()?;
        response.text().await.ok()?.contains("waits for disk space").then_some(())
    })
    .await;
    node.kill();
    // A crash leaves such a file, and the start removes it by itself.
    fs::rename(other, node.dir.join("snapshots/1-999.snapshot.tmp")).unwrap();
    node.start();
    node.ready().await;
    node.kill();
    let other = leave_free(node, 0);
    let waits = |node: &Member| node.logs().matches("the start waits for disk space").count();
    let before = waits(node);
    node.start();
    until("the wait", async || (waits(node) > before).then_some(())).await;
    fs::remove_file(other).unwrap();
    node.ready().await;
}

#[apply(concurrent_test!)]
async fn a_start_does_not_sync_the_other_file_systems_of_the_host() {
    let mut cluster = Cluster::prepare(&Settings::default()).await;
    let (program, called) = (cluster.dir.path().join("sync"), cluster.dir.path().join("called"));
    fs::write(&program, format!("#!/bin/sh\n: > '{}'\n", called.display())).unwrap();
    fs::set_permissions(&program, fs::Permissions::from_mode(0o755)).unwrap();
    let node = &mut cluster.nodes[0];
    node.initial_cluster = Some(format!("{}={}", node.name, node.peer_addr));
    node.settings.env.push(("PATH".to_owned(), cluster.dir.path().display().to_string()));
    node.start();
    node.ready().await;
    assert!(!called.exists() && !node.logs().contains("sync command"), "{}", node.logs());
}
