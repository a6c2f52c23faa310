//! Disks that are filled by value files, which the snapshots link.

use rand::RngExt as _;

use super::*;
use crate::cluster_process::rebuilding::snapshot_files;
use crate::cluster_process::returning::returned;
use crate::cluster_process::verification::{make_leader, quorate};

const DATA_BYTES: usize = DISK_BYTES / 2;

async fn start_sharing(small: usize) -> Cluster {
    let cluster = start_with(small, &["--snapshot-log-bytes", "512KiB"]).await;
    until("the newest level", async || (quorate(&cluster.nodes[0], "", "level raise").await.0 == 0).then_some(()))
        .await;
    cluster
}

/// Repeats the put of a value that compresses very well until it is accepted.
async fn put_plain(node: &Member, key: &str) {
    let request = || http().put(node.url(&format!("/v1/kv/{key}"))).body(vec![b'x'; WRITE_BYTES]);
    until("space for a put", async || (send(request()).await.0 < 300).then_some(())).await;
}

/// A cluster whose first member is stopped with [`DATA_BYTES`] of values and a short log, and needs a snapshot.
async fn with_lagging_member() -> Cluster {
    let mut cluster = start_sharing(0).await;
    for number in 0..DATA_BYTES / WRITE_BYTES {
        put_plain(&cluster.nodes[1], &format!("data/{number}")).await;
    }
    cluster.converged().await;
    shorten_log(&cluster.nodes[0]).await;
    leave_behind(&mut cluster).await;
    cluster
}

/// Makes the log grow, but not the state, so a full disk accepts it.
async fn grow_log(node: &Member, bytes: usize) {
    let unused = json!({ "key": "unused", "target": "value", "op": "==", "value": "x".repeat(WRITE_BYTES) });
    let filler = json!({ "compare": [unused], "success": [{ "delete": { "key": "unused" } }] });
    for _ in 0..bytes / WRITE_BYTES {
        let (status, body) = send_across_elections(http().post(node.url("/v1/txn")).json(&filler)).await;
        assert_eq!(status, 200, "{body}");
    }
}

/// Stops the first member until the others have purged entries that it lacks.
async fn leave_behind(cluster: &mut Cluster) {
    // The next leader keeps no log for a member that it has never heard.
    make_leader(cluster, 0).await;
    cluster.nodes[0].kill();
    grow_log(&cluster.nodes[1], WRITE_BYTES).await;
    let missed = cluster.nodes[1].status().await.unwrap().last_log_index;
    for node in &cluster.nodes[1..] {
        until("the purge", async || {
            grow_log(node, WRITE_BYTES).await;
            (node.status().await?.purged_index > missed).then_some(())
        })
        .await;
    }
}

#[apply(long_tier!)]
#[apply(concurrent_test!)]
async fn a_member_catches_up_on_as_much_data_as_the_cluster_accepts() {
    let mut cluster = start_sharing(3).await;
    let bytes = fill(&cluster.nodes, 3, Data::LongValue).await * WRITE_BYTES;
    assert!(bytes > DISK_BYTES / 5, "{bytes}");
    leave_behind(&mut cluster).await;
    cluster.nodes[0].start();
    cluster.ready().await;
    cluster.converged().await;
    assert!(cluster.nodes[0].logs().contains("installing a snapshot"));
}

#[apply(long_tier!)]
#[apply(concurrent_test!)]
async fn a_refill_and_a_rejoin_fit_beside_as_much_data_and_garbage_as_the_cluster_accepts() {
    let (mut cluster, mut random) = (start_sharing(3).await, SmallRng::seed_from_u64(1));
    let (node, kept) = (&cluster.nodes[2], DISK_BYTES / 5 / WRITE_BYTES);
    for key in (0..kept).flat_map(|number| [format!("kept/{number}"), "overwritten".into()]) {
        let mut value = vec![0; WRITE_BYTES];
        random.fill(&mut value[..]);
        let request = || http().put(node.url(&format!("/v1/kv/{key}"))).body(value.clone());
        until("space for a put", async || (send(request()).await.0 < 300).then_some(())).await;
        let (_, reply) = send_across_elections(http().get(node.url("/v1/kv?count_only"))).await;
        let compact = json!({ "revision": reply["revision"] });
        assert_eq!(send_across_elections(http().post(node.url("/v1/compact")).json(&compact)).await.0, 200);
    }
    let bytes = (kept + fill(&cluster.nodes, 3, Data::LongValue).await) * WRITE_BYTES;
    // The rejoin comes first, because the source of a refill holds its snapshot for two more minutes.
    for (at, rejoins) in [(0, true), (1, false)] {
        let node = &mut cluster.nodes[at];
        let is_free = || used_bytes(&node.dir) as usize + 2 * bytes + DISK_BYTES / 32 < DISK_BYTES;
        until("the space for a repair", async || is_free().then_some(())).await;
        let old = node.status().await.unwrap().id;
        if rejoins {
            node.kill();
            fs::write(node.dir.join("identity"), "corrupt").unwrap();
            node.start();
            returned(&cluster, at, old).await;
        } else {
            node.terminate().await;
            // An unreadable marker counts as a quarantine.
            fs::write(node.dir.join("quarantined.json"), "").unwrap();
            node.start();
            until("the refill", async || node.logs().contains("this replica was refilled").then_some(())).await;
        }
        cluster.ready().await;
        cluster.converged().await;
    }
}

#[apply(long_tier!)]
#[apply(concurrent_test!)]
async fn a_quarantined_member_lags_instead_of_letting_puts_take_the_space_of_its_refill() {
    let mut cluster = start_sharing(1).await;
    write_all(&cluster.nodes[1], Data::LongValue, DISK_BYTES / 5 / WRITE_BYTES).await;
    cluster.converged().await;
    shorten_log(&cluster.nodes[0]).await;
    // At this rate, the refill takes a minute.
    for node in &mut cluster.nodes {
        node.terminate().await;
        node.settings.flags.push("--catchup-limit=64KiB/s".into());
    }
    fs::write(cluster.nodes[0].dir.join("quarantined.json"), "").unwrap();
    cluster.nodes.iter_mut().for_each(Member::start);
    cluster.nodes[1].ready().await;
    let (quarantined, node) = (&cluster.nodes[0], &cluster.nodes[1]);
    until("the start", async || quarantined.status().await).await;
    grow_log(node, DISK_BYTES / 2).await;
    let is_refilled = |node: &Member| node.logs().contains("this replica was refilled");
    until("the alarm", async || (has_alarm(quarantined).await || is_refilled(quarantined)).then_some(())).await;
    write_all(node, Data::LongValue, 1).await;
    for node in &mut cluster.nodes[1..] {
        node.kill();
        node.settings.flags.pop();
        node.start();
    }
    until("the refill", async || is_refilled(&cluster.nodes[0]).then_some(())).await;
    cluster.ready().await;
    write_all(&cluster.nodes[1], Data::LongValue, 1).await;
    cluster.converged().await;
}

#[apply(long_tier!)]
#[apply(concurrent_test!)]
async fn a_quarantined_member_that_needs_the_leaders_snapshot_is_repaired_with_one_copy() {
    let mut cluster = start_sharing(3).await;
    fill(&cluster.nodes, 3, Data::LongValue).await;
    leave_behind(&mut cluster).await;
    fs::write(cluster.nodes[0].dir.join("quarantined.json"), "").unwrap();
    cluster.nodes[0].start();
    cluster.ready().await;
    cluster.converged().await;
    assert_eq!(cluster.nodes[0].logs().matches("this replica was refilled").count(), 1);
}

/// A cluster whose first member is quarantined, and has too little space for its refill beside the file `other`.
async fn with_blocked_refill(other_bytes: usize) -> Cluster {
    with_space_for_refill(other_bytes, DISK_BYTES as u64 / 10).await
}

async fn with_space_for_refill(other_bytes: usize, free: u64) -> Cluster {
    let mut cluster = start_sharing(1).await;
    write_all(&cluster.nodes[1], Data::LongValue, DISK_BYTES / 5 / WRITE_BYTES).await;
    cluster.converged().await;
    let node = &mut cluster.nodes[0];
    shorten_log(node).await;
    node.terminate().await;
    fs::write(node.dir.join("quarantined.json"), "").unwrap();
    fs::write(node.dir.join("other"), vec![0; other_bytes]).unwrap();
    set_disk_size(node, used_bytes(&node.dir) + free);
    node.start();
    let has_failed = |line: &str| line.contains("the refill from n") && line.contains("of disk space");
    until("a refill that does not fit", async || node.logs().lines().any(has_failed).then_some(())).await;
    cluster
}

#[apply(long_tier!)]
#[apply(concurrent_test!)]
async fn a_member_whose_refill_does_not_fit_stays_up_and_does_not_stop_the_cluster() {
    let mut cluster = with_blocked_refill(0).await;
    write_all(&cluster.nodes[1], Data::LongValue, DISK_BYTES / 5 / WRITE_BYTES).await;
    until("the alarm", async || has_alarm(&cluster.nodes[0]).await.then_some(())).await;
    assert!(cluster.nodes[0].is_running());
}

#[apply(long_tier!)]
#[apply(concurrent_test!)]
async fn a_member_with_the_right_hash_and_space_for_only_one_more_copy_rebuilds_from_its_own_snapshot() {
    let mut cluster = with_space_for_refill(0, DISK_BYTES as u64 * 7 / 25).await;
    cluster.ready().await;
    assert!(cluster.nodes[0].logs().contains("its own snapshot and log"));
    cluster.converged().await;
}

#[apply(long_tier!)]
#[apply(concurrent_test!)]
async fn a_repeated_refill_takes_the_space_of_the_state_that_it_has_already_replaced() {
    let cluster = with_blocked_refill(DISK_BYTES).await;
    let node = &cluster.nodes[0];
    let folder = fs::read_dir(node.dir.join("diverged")).unwrap().next().unwrap().unwrap().path();
    fs::create_dir(folder.join("old")).unwrap();
    fs::rename(node.dir.join("other"), folder.join("old/values")).unwrap();
    fs::rename(folder.join("old"), folder.join("state")).unwrap();
    until("the refill", async || node.logs().contains("this replica was refilled").then_some(())).await;
}

/// Waits until a purge can free only little space.
async fn shorten_log(node: &Member) {
    assert_eq!(send(http().get(node.url("/v1/snapshot"))).await.0, 200);
    until("a short log", async || (used_bytes(&node.dir.join("log")) < 1_500_000).then_some(())).await;
}

/// Leaves free space for half of the data, until the returned file is removed.
fn limit_to_half_the_data(node: &mut Member) -> PathBuf {
    let other = node.dir.join("other");
    fs::File::create(&other).unwrap().set_len(2 * DISK_BYTES as u64).unwrap();
    set_disk_size(node, used_bytes(&node.dir) + DATA_BYTES as u64 / 2);
    other
}

#[apply(long_tier!)]
#[apply(concurrent_test!)]
async fn deleting_two_fifths_of_each_value_file_makes_space_for_puts() {
    let mut cluster = start_sharing(1).await;
    // The quorum needs the member with the small disk, which would otherwise be left behind.
    cluster.nodes[2].kill();
    let (node, writes) = (&mut cluster.nodes[0], DISK_BYTES / 8 * 5 / WRITE_BYTES);
    for number in 0..writes {
        put_plain(node, &format!("{}/{number}", if number % 5 < 2 { "old" } else { "kept" })).await;
        if number == writes / 4 {
            // As after an upgrade, the store may then outgrow the reserve for a catch-up.
            shorten_log(node).await;
            node.terminate().await;
            fs::remove_file(node.dir.join("log/reserves-catch-up")).unwrap();
            node.start();
            node.ready().await;
        }
    }
    let node = &cluster.nodes[0];
    shorten_log(node).await;
    until("the warning", async || quorate(node, "", "alarms").await.1.contains("would not fit").then_some(())).await;
    // Until the member has measured the other file, puts could fill this small disk. A purge may free space meanwhile.
    let other = fs::OpenOptions::new().write(true).open(leave_free(node, DISK_BYTES as u64 / 10)).unwrap();
    until("the measurement", async || {
        if quorate(node, "", "alarms").await.1.contains("the node reserves") {
            return Some(());
        }
        let own_bytes = used_bytes(&node.dir) - other.metadata().unwrap().len();
        other.set_len((DISK_BYTES - DISK_BYTES / 10) as u64 - own_bytes).unwrap();
        None
    })
    .await;
    fill(&cluster.nodes[..1], 1, Data::LongValue).await;

    assert_eq!(send_across_elections(http().delete(node.url("/v1/kv?prefix=old/"))).await.0, 200);
    let (_, left) = send_across_elections(http().get(node.url("/v1/kv?count_only"))).await;
    let compact = json!({ "revision": left["revision"] });
    assert_eq!(send_across_elections(http().post(node.url("/v1/compact")).json(&compact)).await.0, 200);
    write_all(node, Data::LongValue, writes / 6).await;
    cluster.nodes[2].start();
    cluster.converged().await;
    assert!(cluster.nodes.iter_mut().all(Member::is_running));
}

#[apply(long_tier!)]
#[apply(concurrent_test!)]
async fn a_member_without_space_for_a_catch_up_votes_raises_an_alarm_and_catches_up_once_it_fits() {
    let mut cluster = with_lagging_member().await;
    let other = limit_to_half_the_data(&mut cluster.nodes[0]);
    for _ in 0..2 {
        cluster.nodes[0].start();
        let is_blocked = async || quorate(&cluster.nodes[0], "", "alarms").await.1.contains("snapshot does not fit");
        until("the alarm", async || is_blocked().await.then_some(())).await;
        put_plain(&cluster.nodes[1], "meanwhile").await;
        assert!(cluster.nodes[0].is_running());
        cluster.nodes[0].kill();
    }
    cluster.nodes[0].start();
    let leader = cluster.leader().await;
    let elections = |node: &Member| node.logs().matches("this node is now the leader").count();
    let before = elections(&cluster.nodes[3 - leader]);
    cluster.nodes[leader].kill();
    until("an election", async || (elections(&cluster.nodes[3 - leader]) > before).then_some(())).await;
    cluster.nodes[leader].start();

    fs::remove_file(other).unwrap();
    cluster.ready().await;
    cluster.converged().await;
    until("the end of the alarm", async || (!has_alarm(&cluster.nodes[0]).await).then_some(())).await;
}

/// As after a crash during a catch-up, or after one that `5ba923f3` could not finish.
#[apply(long_tier!)]
#[apply(concurrent_test!)]
async fn a_received_snapshot_that_does_not_fit_beside_the_old_state_replaces_it_at_startup() {
    let mut cluster = with_lagging_member().await;
    let received = cluster.dir.path().join("received");
    assert_eq!(quorate(&cluster.nodes[1], "", &format!("snapshot save {}", received.display())).await.0, 0);
    let position = quorate::internals::state::snapshot::inspect(&received).unwrap().position.unwrap();
    let node = &mut cluster.nodes[0];
    let old = snapshot_files(&node.dir);
    fs::rename(received, node.dir.join(format!("snapshots/{}-{}.snapshot", position.term, position.index))).unwrap();
    limit_to_half_the_data(node);
    node.start();
    node.ready().await;
    assert!(old.iter().all(|file| !file.exists()));
    cluster.converged().await;
}

/// Stops a member, and leaves it a snapshot but no space for its state, until the returned file is removed.
async fn stop_without_space_for_state(node: &mut Member, snapshot: &Path) -> PathBuf {
    node.terminate().await;
    ["state", "snapshots"].iter().for_each(|part| fs::remove_dir_all(node.dir.join(part)).unwrap());
    fs::create_dir(node.dir.join("snapshots")).unwrap();
    let position = quorate::internals::state::snapshot::inspect(snapshot).unwrap().position.unwrap();
    fs::copy(snapshot, node.dir.join(format!("snapshots/{}-{}.snapshot", position.term, position.index))).unwrap();
    leave_free(node, 1_000_000)
}

/// A cluster with a fifth of a disk of data, and a file with its snapshot.
async fn with_saved_snapshot(small: usize) -> (Cluster, PathBuf) {
    let cluster = start_sharing(small).await;
    for number in 0..DISK_BYTES / 5 / WRITE_BYTES {
        put_plain(&cluster.nodes[1], &format!("data/{number}")).await;
    }
    cluster.converged().await;
    for node in &cluster.nodes[..small] {
        shorten_log(node).await;
    }
    let file = cluster.dir.path().join("saved");
    assert_eq!(quorate(&cluster.nodes[1], "", &format!("snapshot save {}", file.display())).await.0, 0);
    (cluster, file)
}

#[apply(long_tier!)]
#[apply(concurrent_test!)]
async fn a_member_without_space_for_its_state_votes_serves_nothing_and_loads_it_once_it_fits() {
    let (mut cluster, snapshot) = with_saved_snapshot(1).await;
    let other = stop_without_space_for_state(&mut cluster.nodes[0], &snapshot).await;
    cluster.nodes[0].start();
    let is_blocked = async || quorate(&cluster.nodes[1], "", "alarms").await.1.contains("the state does not fit");
    until("the alarm", async || is_blocked().await.then_some(())).await;
    let (status, problem) = send(http().get(cluster.nodes[0].url("/v1/kv/data/0?consistency=stale"))).await;
    assert!(status == 503 && problem.to_string().contains("no disk space to load its state"), "{problem}");
    cluster.nodes[0].terminate().await;
    cluster.nodes[0].start();

    let elections = |node: &Member| node.logs().matches("this node is now the leader").count();
    let leader = until("a leader with a state", async || {
        let status = cluster.nodes[1].status().await?;
        let (other, leader) = (cluster.nodes[2].status().await?.id, status.leader.map(|leader| leader.id));
        [status.id, other].iter().position(|id| Some(*id) == leader).map(|at| at + 1)
    })
    .await;
    let before = elections(&cluster.nodes[3 - leader]);
    cluster.nodes[leader].kill();
    until("an election", async || (elections(&cluster.nodes[3 - leader]) > before).then_some(())).await;
    cluster.nodes[leader].start();

    let log_bytes = used_bytes(&cluster.nodes[0].dir.join("log"));
    grow_log(&cluster.nodes[3 - leader], 8 * WRITE_BYTES).await;
    let grown = used_bytes(&cluster.nodes[0].dir.join("log")).saturating_sub(log_bytes);
    assert!(grown < WRITE_BYTES as u64, "the log has taken {grown} bytes of the space for the state");
    fs::remove_file(other).unwrap();
    cluster.ready().await;
    cluster.converged().await;
    until("the end of the alarm", async || (!has_alarm(&cluster.nodes[0]).await).then_some(())).await;
    assert!(!cluster.nodes[0].logs().contains("quarantined"));
}

#[apply(long_tier!)]
#[apply(concurrent_test!)]
async fn members_without_space_for_their_states_refuse_all_requests_because_they_have_no_users_to_check() {
    let (mut cluster, snapshot) = with_saved_snapshot(3).await;
    let mut others = Vec::new();
    for node in &mut cluster.nodes {
        others.push(stop_without_space_for_state(node, &snapshot).await);
    }
    cluster.nodes.iter_mut().for_each(Member::start);
    for node in &cluster.nodes {
        let has_leader = |logs: &str| logs.contains("following leader") || logs.contains("is now the leader");
        until("a leader", async || has_leader(node.logs().split_once("this node only votes")?.1).then_some(())).await;
        let reads = ["/v1/verify", "/v1/status", "/metrics"].map(|path| http().get(node.url(path)));
        for request in reads.into_iter().chain([http().delete(node.url("/v1/cluster/members/3"))]) {
            let (status, problem) = send(request).await;
            assert!(status == 503 && problem.to_string().contains("no disk space to load"), "{status}: {problem}");
        }
    }
    others.iter().for_each(|other| fs::remove_file(other).unwrap());
    cluster.ready().await;
    write_all(&cluster.nodes[0], Data::LongValue, 1).await;
    cluster.converged().await;
}
