//! Tests of snapshots: triggering by log size, purging only after verification, and transfer to lagging members.

use sha2::{Digest as _, Sha256};

use super::*;
use crate::raft::MemoryLog;
use crate::raft::peer::messages::{Request, Response, SnapshotOffer};
use crate::raft::types::Vote;
use crate::replica::condition::Event;
use crate::replica::retention::IDLE_AFTER;
use crate::state::{Level, snapshot};

/// Long enough for a check of the log's size. There is no event to wait for if that check purges nothing.
const LOG_CHECK_WAIT: Duration = Duration::from_millis(1_500);

/// Writes about `mib` MiB through the leader, then takes a snapshot there and purges the log up to it.
async fn fill_and_purge(cluster: &Cluster, mib: u64) -> SnapshotHandle {
    let leader = cluster.leader().await;
    let node = cluster.node(leader);
    // Below this level, unit tests split a value into rows of 64 bytes, which takes seconds per MiB.
    let raise =
        Command { principal: Principal::System, operation: Operation::Raise(Level::VALUE_FILES), ..put("k", "") };
    node.submit(raise, soon(20_000)).await.unwrap().unwrap();
    for at in 0..mib {
        // Random values (splitmix64) don't compress, so the snapshot file is as large as the data.
        let value: Vec<u8> = (0..1024 * 128_u64)
            .flat_map(|i| {
                let mixed = (i + (at << 20)).wrapping_mul(0x9E37_79B9_7F4A_7C15);
                let mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
                let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
                (mixed ^ (mixed >> 31)).to_le_bytes()
            })
            .collect();
        node.submit(put(&format!("fill-{at}"), value), soon(20_000)).await.unwrap().unwrap();
    }
    let file = node.snapshot(soon(20_000)).await.unwrap();
    purge(&node, &file).await;
    file
}

async fn purge(node: &RaftNode, file: &SnapshotHandle) {
    let index = file.meta().position.unwrap().index.get();
    // The file is there a moment before Raft knows of it.
    until("raft knows the snapshot", || node.status().snapshot() >= file.meta().position).await;
    node.0.node.raft.trigger().purge_log(index).await.unwrap();
    until("the log is purged", || node.status().purged().is_some_and(|purged| purged.index.get() >= index)).await;
}

/// A cluster with one stopped member that needs purged entries. Also returns that member's id and the leader's
/// snapshot.
async fn one_behind(mib: u64) -> (Cluster, u64, SnapshotHandle) {
    one_behind_in(Cluster::start(3).await, mib).await
}

async fn one_behind_in(mut cluster: Cluster, mib: u64) -> (Cluster, u64, SnapshotHandle) {
    let lagging = cluster.follower().await;
    cluster.stop(lagging).await;
    let file = fill_and_purge(&cluster, mib).await;
    // The other running member may become the leader, so purge its log too.
    let other = *cluster.members.keys().find(|id| cluster.node(**id).leader() != Leader::Me).unwrap();
    cluster.barrier(other).await;
    let own = cluster.node(other).snapshot(soon(20_000)).await.unwrap();
    purge(&cluster.node(other), &own).await;
    (cluster, lagging, file)
}

async fn caught_up(cluster: &Cluster, id: u64) {
    let leader = cluster.leader().await;
    cluster.write(leader, "after").await;
    cluster.barrier(id).await;
    let hash = |id: u64| cluster.node(id).reader().applied().hash;
    assert!(cluster.value(id, "after").is_some());
    assert_eq!(hash(id), hash(leader));
    assert_eq!(cluster.node(id).fatal().reason(), None);
}

fn incoming(cluster: &Cluster, id: u64) -> Vec<String> {
    let dir = cluster.config(id).data_dir.join("snapshots");
    let names = std::fs::read_dir(dir).unwrap().map(|file| file.unwrap().file_name().to_string_lossy().into_owned());
    names.filter(|name| !name.ends_with(".snapshot")).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_far_behind_catches_up_from_a_snapshot() {
    let (mut cluster, lagging, file) = one_behind(5).await;
    cluster.open(lagging).await;
    caught_up(&cluster, lagging).await;
    let status = cluster.node(lagging).status();
    assert!(status.snapshot() >= file.meta().position, "it keeps the file it was sent");
    assert!(status.purged() >= file.meta().position);
    assert_eq!(incoming(&cluster, lagging), ["copy.unconfirmed"]);
    // The member also restarts from the installed snapshot.
    cluster.stop(lagging).await;
    cluster.open(lagging).await;
    caught_up(&cluster, lagging).await;
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_quarantined_replica_sends_no_snapshot_and_a_snapshot_of_a_suspect_replica_is_marked_unconfirmed() {
    let (mut cluster, lagging, _file) = one_behind(1).await;
    let running: Vec<RaftNode> = cluster.members.keys().map(|id| cluster.node(*id)).collect();
    for node in &running {
        node.integrity().step(Event::Compared { is_disputed: true });
        node.integrity().step(Event::Outvoted);
    }
    cluster.open(lagging).await;
    // Long enough for the leader to find that the member needs a snapshot.
    let heartbeats = || cluster.gate(lagging).calls(Channel::Heartbeat);
    let before = heartbeats();
    until("the leader has called the member", || heartbeats() >= before + 15).await;
    assert_eq!(cluster.gate(lagging).calls(Channel::Snapshot), 0);
    for node in running {
        node.integrity().step(Event::Repaired);
    }
    caught_up(&cluster, lagging).await;
    assert!(cluster.node(lagging).copy_marker().is_set());
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_that_has_rejected_a_leader_of_another_history_accepts_no_snapshot() {
    let (mut cluster, lagging, file) = one_behind(1).await;
    // Not the current leader, whose appends would be rejected before it offers a snapshot.
    let leader = Vote::new(crate::types::Term::new(1_000), NodeId::new(lagging)).leader_id;
    let fork = serde_json::json!({"leader": leader, "entry": file.meta().position, "is_id_reused": false});
    let path = cluster.config(lagging).data_dir.join("log/fork.json");
    std::fs::write(&path, fork.to_string()).unwrap();
    cluster.open(lagging).await;
    until("the leader has repeated its offer", || cluster.gate(lagging).calls(Channel::Snapshot) >= 3).await;
    assert!(incoming(&cluster, lagging).is_empty() && cluster.value(lagging, "fill-0").is_none());
    cluster.stop(lagging).await;
    std::fs::remove_file(path).unwrap();
    cluster.open(lagging).await;
    caught_up(&cluster, lagging).await;
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_interrupted_transfer_resumes() {
    // Many small parts of a small file: without optimization, loading takes 0.15 s of CPU per MiB, at a low priority.
    const PART_BYTES: u64 = 64 * 1024;
    let cluster = Cluster::start_limited(3, u64::MAX, 2 * 1024 * 1024, steady()).await;
    let (mut cluster, lagging, file) = one_behind_in(cluster, 2).await;
    let leader = cluster.leader().await;
    cluster.open(lagging).await;
    let parts = |cluster: &Cluster| cluster.gate(lagging).calls(Channel::Snapshot);
    until("some parts have arrived", || parts(&cluster) >= 8).await;
    cluster.network.cut(&address(leader), &address(lagging));
    let before = parts(&cluster);
    // Restart the member too: it must find the partial file again.
    cluster.stop(lagging).await;
    cluster.network.heal(&address(leader), &address(lagging));
    cluster.open(lagging).await;
    caught_up(&cluster, lagging).await;
    let whole = file.file_bytes().div_ceil(PART_BYTES);
    let sent_again = parts(&cluster);
    assert!(sent_again < whole, "{whole} parts in all, {before} calls before the cut, {sent_again} after it");
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_transfer_of_a_shared_snapshot_resumes_after_a_restart() {
    let mut cluster = Cluster::start_limited(3, 3 * 1024 * 1024, 2 * 1024 * 1024, steady()).await;
    let leader = cluster.leader().await;
    let lagging = cluster.follower().await;
    let node = cluster.node(leader);
    let operation = Operation::Raise(Level::SHARED_SNAPSHOTS);
    let raise = Command { principal: Principal::System, operation, ..put("k", "") };
    node.submit(raise, soon(20_000)).await.unwrap().unwrap();
    cluster.stop(lagging).await;
    let value: Vec<u8> = (0..28_000_u32).flat_map(|at| Sha256::digest(at.to_le_bytes())).collect();
    for key in ["a", "b"] {
        node.submit(put(key, value.clone()), soon(20_000)).await.unwrap().unwrap();
    }
    until("the values are in files", || node.reader().pin().request_checkpoint().is_none()).await;
    // The puts may have triggered a full snapshot before that. It must not cover the last entry.
    cluster.write(leader, "later").await;
    let file = node.snapshot(soon(20_000)).await.unwrap();
    assert!(file.is_shared());
    purge(&node, &file).await;

    cluster.network.cut(&address(leader), &address(lagging));
    cluster.open(lagging).await;
    cluster.gate(lagging).hold_after(Channel::Snapshot, 16);
    cluster.network.heal(&address(leader), &address(lagging));
    until("half of the parts have arrived", || cluster.gate(lagging).calls(Channel::Snapshot) >= 15).await;
    cluster.network.cut(&address(leader), &address(lagging));
    cluster.gate(lagging).release();
    cluster.stop(lagging).await;
    cluster.network.heal(&address(leader), &address(lagging));
    cluster.open(lagging).await;
    caught_up(&cluster, lagging).await;
    assert!(cluster.gate(lagging).calls(Channel::Snapshot) < 28, "the whole file has 28 parts");
    cluster.stop_all().await;
}

/// The inodes of the state directories of a member whose names end with `suffix`.
fn states(cluster: &Cluster, id: u64, suffix: &str) -> Vec<u64> {
    let entries = std::fs::read_dir(cluster.config(id).data_dir.join("state")).unwrap().map(Result::unwrap);
    let named = entries.filter(|entry| entry.file_name().to_string_lossy().ends_with(suffix));
    named.map(|entry| std::os::unix::fs::DirEntryExt::ino(&entry)).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_resumed_transfer_is_loaded_while_it_arrives_and_that_state_is_installed() {
    let cluster = Cluster::start_limited(3, u64::MAX, 2 * 1024 * 1024, steady()).await;
    let (mut cluster, lagging, file) = one_behind_in(cluster, 1).await;
    let leader = cluster.leader().await;
    for is_resumed in [false, true] {
        cluster.network.cut(&address(leader), &address(lagging));
        cluster.open(lagging).await;
        cluster.gate(lagging).hold_after(Channel::Snapshot, 6);
        cluster.network.heal(&address(leader), &address(lagging));
        until("the load has started", || !states(&cluster, lagging, ".tmp").is_empty()).await;
        assert!(cluster.node(lagging).applied().borrow().position < file.meta().position);
        if !is_resumed {
            cluster.network.cut(&address(leader), &address(lagging));
            cluster.gate(lagging).release();
            cluster.stop(lagging).await;
            assert!(states(&cluster, lagging, ".tmp").is_empty());
        }
    }
    // Held open, so that no other directory can get its inode.
    let state = std::fs::read_dir(cluster.config(lagging).data_dir.join("state")).unwrap();
    let _held: Vec<_> = state.map(|entry| std::fs::File::open(entry.unwrap().path())).collect();
    let loading = states(&cluster, lagging, ".tmp");
    cluster.gate(lagging).release();
    caught_up(&cluster, lagging).await;
    until("only the preloaded state is left", || states(&cluster, lagging, "") == loading).await;
    assert!(states(&cluster, lagging, ".tmp").is_empty());
    cluster.stop_all().await;
}

#[tokio::test]
async fn an_idle_node_purges_a_log_that_is_much_larger_than_its_data() {
    const THRESHOLD: u64 = 2 * 1024 * 1024;
    let cluster = Cluster::start_with(1, THRESHOLD).await;
    let node = cluster.node(1);
    // Values that stay, so that the snapshot does not count as small: 160 KiB that can't be compressed.
    let noise: Vec<u8> = (0..5_120_u32).flat_map(|at| Sha256::digest(at.to_le_bytes())).collect();
    node.submit(put("stays", noise), soon(20_000)).await.unwrap().unwrap();
    let first = node.snapshot(soon(20_000)).await.unwrap().meta().position;
    // Until the value is checkpointed, the state looks much smaller than the snapshot, which triggers another snapshot.
    until("the value is in the engine", || node.reader().engine_bytes().unwrap() > 128 * 1024).await;
    tokio::time::sleep(LOG_CHECK_WAIT).await;
    // These values stay below the snapshot threshold, and compress to almost nothing in a snapshot.
    for at in 0..28 {
        node.submit(put("overwritten", vec![at; 64 * 1024]), soon(20_000)).await.unwrap().unwrap();
    }
    tokio::time::sleep(LOG_CHECK_WAIT).await;
    assert_eq!((snapshot_at(&cluster, 1), node.status().purged()), (first, None));
    assert!(node.log_bytes() > THRESHOLD * 7 / 8);

    tokio::time::pause();
    tokio::time::advance(IDLE_AFTER).await;
    tokio::time::resume();
    until("the log has shrunk", || node.log_bytes() < THRESHOLD / 3).await;
    assert!(snapshot_at(&cluster, 1) > first && cluster.value(1, "stays").is_some());
    cluster.stop_all().await;
}

/// The position of the newest snapshot that a member has.
fn snapshot_at(cluster: &Cluster, id: u64) -> Option<LogPosition> {
    cluster.node(id).0.node.state.snapshots.newest().and_then(|file| file.meta().position)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_resumed_transfer_keeps_its_file_although_a_newer_snapshot_exists() {
    let (mut cluster, lagging, file) = one_behind(4).await;
    let leader = cluster.leader().await;
    cluster.network.delay(&address(leader), &address(lagging), Duration::from_millis(20));
    cluster.open(lagging).await;
    until("parts have arrived", || cluster.gate(lagging).calls(Channel::Snapshot) >= 3).await;
    cluster.network.cut(&address(leader), &address(lagging));
    cluster.write(leader, "meanwhile").await;
    let newer = cluster.node(leader).snapshot(soon(20_000)).await.unwrap();
    assert!(newer.meta().position > file.meta().position);
    cluster.network.heal(&address(leader), &address(lagging));
    caught_up(&cluster, lagging).await;
    assert_eq!(cluster.node(leader).leader(), Leader::Me, "another leader has another file");
    assert_eq!(snapshot_at(&cluster, lagging), file.meta().position);
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn concurrent_transfers_share_one_rate_limit() {
    const LIMIT: u64 = 8 * 1024 * 1024;
    let mut cluster = Cluster::start_limited(5, u64::MAX, LIMIT, steady()).await;
    let leader = cluster.leader().await;
    let lagging: Vec<u64> = cluster.members.keys().copied().filter(|id| *id != leader).take(2).collect();
    for id in &lagging {
        cluster.stop(*id).await;
    }
    let file = fill_and_purge(&cluster, 4).await;
    let started = clock::now();
    for id in &lagging {
        cluster.open(*id).await;
    }
    for id in &lagging {
        caught_up(&cluster, *id).await;
        assert_eq!(snapshot_at(&cluster, *id), file.meta().position);
    }
    let least = Duration::from_millis(2 * file.file_bytes() * 1_000 / LIMIT);
    let took = started.elapsed();
    assert!(took > least.mul_f64(0.9), "{took:?}, and at the limit it takes {least:?}");
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_log_after_a_snapshot_in_transfer_is_retained_until_it_is_installed() {
    let (mut cluster, lagging, file) = one_behind_in(Cluster::start_with(3, 64 * 1024).await, 4).await;
    let leader = cluster.leader().await;
    let first = snapshot_at(&cluster, leader);
    // The member is unreachable until its gate is set to pause the transfer partway.
    cluster.network.cut(&address(leader), &address(lagging));
    cluster.open(lagging).await;
    cluster.gate(lagging).hold_after(Channel::Snapshot, 3);
    cluster.network.heal(&address(leader), &address(lagging));
    until("parts have arrived", || cluster.gate(lagging).calls(Channel::Snapshot) > 3).await;
    // Write more than twice the snapshot threshold, so that the log would be purged, but less than four times, so that
    // it may be retained. The values compress to nothing, so the snapshot size and the threshold stay the same.
    let node = cluster.node(leader);
    for at in 0..13 {
        let value = vec![at; 1024 * 1024];
        node.submit(put(&format!("plain-{at}"), value), soon(20_000)).await.unwrap().unwrap();
    }
    until("there is a newer snapshot", || snapshot_at(&cluster, leader) > first).await;
    tokio::time::sleep(LOG_CHECK_WAIT).await;
    assert_eq!(node.status().purged(), first, "entries were purged that the transfer needs");
    cluster.gate(lagging).release();
    caught_up(&cluster, lagging).await;
    assert_eq!(cluster.node(leader).leader(), Leader::Me, "another leader has another log");
    // The bytes add up to one snapshot transfer, so the member got all later entries from the log.
    let bytes = cluster.gate(lagging).bytes(Channel::Snapshot);
    assert!(bytes <= file.file_bytes() + 16 * 1024, "{bytes} bytes");
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_snapshot_is_not_sent_if_the_log_after_it_is_purged_before_the_member_accepts_the_offer() {
    let (mut cluster, lagging, file) = one_behind_in(Cluster::start_with(3, 64 * 1024).await, 1).await;
    let leader = cluster.leader().await;
    cluster.network.cut(&address(leader), &address(lagging));
    cluster.open(lagging).await;
    cluster.gate(lagging).hold(Channel::Snapshot);
    cluster.network.heal(&address(leader), &address(lagging));
    until("the offer has arrived", || cluster.gate(lagging).calls(Channel::Snapshot) > 0).await;
    let offered = snapshot_at(&cluster, leader);
    // These values compress to nothing, so every snapshot has about the same size.
    let node = cluster.node(leader);
    for at in 0..8 {
        node.submit(put("plain", vec![at; 1024 * 1024]), soon(20_000)).await.unwrap().unwrap();
    }
    until("the log is purged beyond the offered snapshot", || node.status().purged() > offered).await;
    cluster.gate(lagging).release();
    caught_up(&cluster, lagging).await;
    let sent = cluster.gate(lagging).bytes(Channel::Snapshot);
    assert!(sent < file.file_bytes() * 3 / 2, "{sent} bytes were sent for a snapshot of {}", file.file_bytes());
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_snapshot_corrupted_at_the_leader_is_rejected_and_replaced() {
    let (mut cluster, lagging, file) = one_behind(3).await;
    // The digest was cached when the file was written, before it is corrupted here.
    let digest = file.sha256().unwrap();
    let mut bytes = std::fs::read(file.path()).unwrap();
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    std::fs::write(file.path(), bytes).unwrap();
    cluster.open(lagging).await;
    caught_up(&cluster, lagging).await;
    let leader = cluster.leader().await;
    let fresh = cluster.node(leader).snapshot(soon(20_000)).await.unwrap();
    assert_ne!(fresh.sha256().unwrap(), digest);
    assert!(snapshot::verify(fresh.path()).is_ok());
    assert_eq!(cluster.node(leader).fatal().reason(), None, "the leader keeps running");
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_next_leader_finishes_an_interrupted_snapshot_transfer() {
    let (mut cluster, lagging, _file) = one_behind(8).await;
    let old = cluster.leader().await;
    let third = *cluster.members.keys().find(|id| **id != old).unwrap();
    cluster.network.delay(&address(old), &address(lagging), Duration::from_millis(20));
    cluster.open(lagging).await;
    until("a transfer is under way", || cluster.gate(lagging).calls(Channel::Snapshot) >= 3).await;
    cluster.isolate(old);
    cluster.leader_among(&[third, lagging]).await;
    cluster.network.heal_all();
    caught_up(&cluster, lagging).await;
    assert_eq!(incoming(&cluster, lagging), ["copy.unconfirmed"]);
    cluster.stop_all().await;
}

/// The leader's announcement of a snapshot transfer.
fn offer_of(cluster: &Cluster, leader: u64, file: &SnapshotHandle) -> SnapshotOffer {
    SnapshotOffer {
        vote: Vote::new_committed(cluster.node(leader).status().term(), NodeId::new(leader)),
        meta: crate::raft::store::membership::as_openraft(file.clone()).unwrap().meta,
        file_bytes: file.file_bytes(),
        sha256: file.sha256().unwrap(),
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_snapshot_end_request_is_idempotent() {
    let (mut cluster, lagging, file) = one_behind(3).await;
    let leader = cluster.leader().await;
    cluster.open(lagging).await;
    caught_up(&cluster, lagging).await;
    let peers = cluster.peers(leader);
    let offer = offer_of(&cluster, leader, &file);
    let to = NodeId::new(lagging);
    let at = member(lagging);
    let begin = Request::SnapshotBegin(offer.clone());
    let end = Request::SnapshotEnd(offer);
    let answers = tokio::join!(
        peers.call(to, &at, Channel::Snapshot, &end, TIMEOUT),
        peers.call(to, &at, Channel::Snapshot, &end, TIMEOUT),
        peers.call(to, &at, Channel::Snapshot, &begin, TIMEOUT),
    );
    assert!(matches!(answers.0, Ok(Response::SnapshotInstalled(_))), "{:?}", answers.0);
    assert!(matches!(answers.1, Ok(Response::SnapshotInstalled(_))), "{:?}", answers.1);
    assert!(
        matches!(answers.2, Ok(Response::SnapshotProgress { received }) if received == file.file_bytes()),
        "{:?}",
        answers.2
    );
    caught_up(&cluster, lagging).await;
    cluster.stop_all().await;
}

/// Entries are applied once they are committed, which may be before this member has flushed them.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_snapshot_of_already_applied_entries_is_acknowledged_only_once_they_are_flushed() {
    let mut cluster = Cluster::empty(steady());
    let log = MemoryLog::held();
    let mut config = cluster.config(3);
    config.log.medium = log.medium();
    // The simulated disk completes flushes while `works` is true.
    let (works, _) = latest_value::channel(true);
    let disk = {
        let log = log.clone();
        let mut works = works.subscribe();
        tokio::spawn(async move {
            while works.wait_for(|works| *works).await.is_ok() {
                (0..log.orders()).for_each(|_| log.complete());
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
        })
    };
    cluster.open(1).await;
    cluster.open(2).await;
    cluster.open_as(3, config, Arc::new(cluster.network.endpoint(&address(3)))).await;
    let node = cluster.node(3);
    node.stop_campaigning();
    cluster.initialize().await;
    let leader = cluster.leader().await;
    cluster.write(leader, "before").await;
    cluster.barrier(3).await;
    until("member 3 has no pending flush", || log.orders() == 0).await;
    works.send_replace(false);
    cluster.write(leader, "applied").await;
    let file = cluster.node(leader).snapshot(soon(20_000)).await.unwrap();
    let position = file.meta().position;
    until("member 3 has applied the snapshot's last entry", || node.applied().borrow().position >= position).await;
    assert!(!log.durably_holds(position.unwrap()));

    let offer = offer_of(&cluster, leader, &file);
    let peers = cluster.peers(leader);
    let to = NodeId::new(3);
    let at = member(3);
    let begin = Request::SnapshotBegin(offer.clone());
    let end = Request::SnapshotEnd(offer);
    let mut installed = pin!(peers.call(to, &at, Channel::Snapshot, &end, TIMEOUT));
    tokio::select! {
        biased;
        answer = &mut installed => panic!("{answer:?}"),
        begun = peers.call(to, &at, Channel::Snapshot, &begin, TIMEOUT) => {
            assert!(matches!(begun, Ok(Response::SnapshotProgress { received }) if received == file.file_bytes()), "{begun:?}");
        }
    }
    works.send_replace(true);
    let answer = installed.await;
    assert!(matches!(answer, Ok(Response::SnapshotInstalled(_))), "{answer:?}");
    assert!(log.durably_holds(position.unwrap()));
    cluster.stop_all().await;
    disk.abort();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_log_size_triggers_a_snapshot_and_then_a_purge() {
    let cluster = Cluster::start_with(3, 256 * 1024).await;
    let leader = cluster.leader().await;
    let node = cluster.node(leader);
    for at in 0..40 {
        let value = vec![at; 64 * 1024];
        node.submit(put(&format!("k{at}"), value), soon(20_000)).await.unwrap().unwrap();
    }
    for id in cluster.members.keys() {
        let node = cluster.node(*id);
        until("a snapshot by size", || node.status().snapshot().is_some()).await;
        until("the log is purged by its size", || node.status().purged().is_some()).await;
        // Read in this order, because each position keeps advancing on a lagging member.
        let purged = node.status().purged();
        let newest = node.0.node.state.snapshots.newest().unwrap();
        let applied = node.applied().borrow().position;
        let status = node.status();
        assert!(snapshot::verify(newest.path()).is_ok());
        assert!(purged <= newest.meta().position, "nothing is purged that no verified snapshot holds");
        assert!(newest.meta().position <= applied && applied <= status.committed());
        assert!(status.committed().map(|position| position.index.get()) <= status.last_log_index());
    }
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_log_and_full_snapshots_shrink_after_a_compaction() {
    shrink_after_a_compaction(Level::CHECKED_APPLY).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn shared_snapshots_shrink_after_a_compaction() {
    shrink_after_a_compaction(Level::NEWEST).await;
}

async fn shrink_after_a_compaction(level: Level) {
    let cluster = Cluster::start_with(1, 1 << 20).await;
    let node = cluster.node(1);
    let write = |operation| {
        let command = Command { proposed_at: WallTime::ZERO, principal: Principal::System, request: None, operation };
        let node = node.clone();
        async move { node.submit(command, soon(20_000)).await.unwrap().unwrap() }
    };
    write(Operation::Raise(level)).await;
    // Enough incompressible data for several snapshots.
    for _ in 0..600 {
        let value: Vec<u8> = (0..8 << 10).map(|_| rand::random()).collect();
        node.submit(put("k", value), soon(20_000)).await.unwrap().unwrap();
    }
    until("the values are in files", || node.reader().pin().request_checkpoint().is_none()).await;
    let large = 1 << 20;
    let data_bytes = || node.snapshot_files().iter().map(SnapshotHandle::data_bytes).sum::<u64>();
    // A snapshot from the middle of the compaction could be too small to be replaced. So this view delays the
    // compaction until the log is covered, and the handle delays the next snapshot until the compaction has ended.
    let view = node.reader().view();
    write(Operation::Compact(node.reader().applied().revision)).await;
    let all_versions = node.snapshot(soon(20_000)).await.unwrap();
    assert!(all_versions.data_bytes() > large);
    assert_eq!(all_versions.is_shared(), level >= Level::SHARED_SNAPSHOTS);
    // A shared snapshot's file is small, so the log before it may be purged already.
    assert!(all_versions.is_shared() || node.log_bytes() > large);
    drop(view);
    until("the compaction has ended", || node.reader().has_compacted_since(&all_versions.meta().applied())).await;
    drop(all_versions);
    // The compaction alone triggers the snapshot and the purge, without a further write.
    until("a small snapshot, and the old log is purged", || {
        data_bytes().max(node.snapshot_bytes()) < 100_000 && node.log_bytes() < large
    })
    .await;
    assert_eq!(cluster.value(1, "k").unwrap().len(), 8 << 10);
    cluster.stop_all().await;
}
