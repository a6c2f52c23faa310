//! Traces of file operations show that every write is on the disks of a quorum before it is acknowledged.
//!
//! Each write carries a mark that the trace finds in the log. The write is proven durable on a node if an fsync of that
//! file began after the mark was written and ended before the response arrived, and the directory entries of the file
//! and its parents were synced too. Not covered: disks that ignore fsync, and snapshots (`snapshot_order`).

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use crate::cluster_process::disk::{Disk, Fault, now};
use crate::cluster_process::process::{Cluster, PATIENCE, POLL, Settings, client_builder};
use crate::cluster_process::trace::Trace;

/// The most entries that a leader has in flight, as `OWN_ROUNDS_MAX` in `src/raft/proposer/` says.
const ENTRIES_IN_FLIGHT: usize = 2;

const NODES: usize = 3;
const QUORUM: usize = 2;

/// Writes that are made one after the other.
const SEQUENTIAL: u64 = 100;

/// The number of concurrent clients, and for how long they write.
const CLIENTS: usize = 32;
const LOAD: Duration = Duration::from_secs(2);

/// How much longer a slow disk takes, in milliseconds.
const DELAY_MS: u64 = 300;

/// How long the test checks that an unsynced vote elects no leader: several election timeouts.
const WITHOUT_VOTES: Duration = Duration::from_secs(3);

/// The next mark: a unique number in each value, by which the trace identifies the write.
static MARKS: AtomicU64 = AtomicU64::new(1);

/// A write that was acknowledged, and when, in nanoseconds of `disk::now`.
struct Acknowledged {
    mark: u64,
    sent: u64,
    answered: u64,
}

/// Writes a value with a mark; `None` if it was not acknowledged within the deadline.
async fn put(client: &reqwest::Client, endpoint: &str, deadline: Duration) -> Option<Acknowledged> {
    let mark = MARKS.fetch_add(1, Ordering::Relaxed);
    let request = client.put(format!("{endpoint}/v1/kv/durable/{mark}"));
    let request = request.header("quorate-timeout", format!("{}ms", deadline.as_millis()));
    // The mark ends the value, so most of the entry has been written when the trace finds it.
    let request = request.body(format!("{:.<200}~mark:{mark}~", "")).timeout(deadline + PATIENCE);
    let sent = now();
    let answer = request.send().await.unwrap();
    let answered = now();
    assert!([201, 503, 504].contains(&answer.status().as_u16()), "{}", answer.text().await.unwrap());
    (answer.status() == 201).then_some(Acknowledged { mark, sent, answered })
}

async fn acknowledged(client: &reqwest::Client, endpoint: &str) -> Acknowledged {
    put(client, endpoint, PATIENCE).await.expect("an acknowledgement in time")
}

fn client() -> reqwest::Client {
    client_builder().build().unwrap()
}

async fn start() -> (Cluster, Vec<Disk>) {
    start_with(&[]).await
}

async fn start_with(flags: &[&str]) -> (Cluster, Vec<Disk>) {
    let mut cluster = Cluster::prepare(&Settings::flags(flags)).await;
    let disks = Disk::under(&mut cluster);
    cluster.start_all().await;
    (cluster, disks)
}

/// Counts the writes that are not durable on a quorum, and describes one. The traces are complete, because calls are
/// traced before the response is sent.
fn unproven(disks: &[Disk], writes: &[Acknowledged]) -> (usize, String) {
    let traces: Vec<Trace> = disks.iter().map(Disk::trace).collect();
    let (mut count, mut example) = (0, String::new());
    for Acknowledged { mark, sent, answered } in writes {
        let found: Vec<_> = traces.iter().map(|trace| trace.survives(*mark, *sent, *answered)).collect();
        if found.iter().filter(|found| found.is_ok()).count() < QUORUM {
            count += 1;
            example = format!("{mark}: {found:?}");
        }
    }
    (count, example)
}

fn assert_proven(disks: &[Disk], writes: &[Acknowledged]) {
    let (count, example) = unproven(disks, writes);
    assert_eq!(count, 0, "of {} acknowledged writes, these were not on two disks; the last is {example}", writes.len());
}

#[apply(concurrent_test!)]
async fn each_acknowledged_write_was_synced_by_a_quorum_between_request_and_answer() {
    let (cluster, disks) = start().await;
    let (client, endpoints) = (client(), cluster.endpoints());
    let from = now();
    let mut writes = Vec::new();
    for at in 0..SEQUENTIAL {
        // Include the followers, which forward the write.
        writes.push(acknowledged(&client, &endpoints[at as usize % NODES]).await);
    }
    let until = now();
    assert_proven(&disks, &writes);
    let syncs: Vec<usize> = disks.iter().map(|disk| disk.trace().log_syncs(from, until)).collect();
    println!("{SEQUENTIAL} writes one after the other: {syncs:?} syncs of the log");
    // Each write needs its own fsyncs on a quorum, and any two nodes include a member of that quorum.
    assert!(syncs.iter().sum::<usize>() >= QUORUM * SEQUENTIAL as usize, "{syncs:?}");
    for without in 0..NODES {
        let of_pair = syncs.iter().sum::<usize>() - syncs[without];
        assert!(of_pair >= SEQUENTIAL as usize, "{syncs:?}");
    }
}

/// Runs concurrent writers until `until`.
async fn load(endpoints: &[String], until: Instant) -> Vec<Acknowledged> {
    let (mut clients, shared) = (JoinSet::new(), Arc::new(client()));
    for number in 0..CLIENTS {
        let (client, endpoint) = (shared.clone(), endpoints[number % endpoints.len()].clone());
        clients.spawn(async move {
            let mut writes = Vec::new();
            while Instant::now() < until {
                writes.push(acknowledged(&client, &endpoint).await);
            }
            writes
        });
    }
    clients.join_all().await.into_iter().flatten().collect()
}

#[apply(long_tier!)]
#[apply(concurrent_test!)]
async fn under_load_every_acknowledged_batch_of_writes_was_fsynced_by_a_quorum() {
    // Use many small log files, whose directory entries must be durable too.
    let (cluster, disks) = start_with(&["--snapshot-log-bytes", "512KiB"]).await;
    // Write through every node.
    let writes = load(&cluster.endpoints(), Instant::now() + LOAD / 2).await;
    assert_proven(&disks, &writes);

    // Write through the leader only. One fsync can then cover at most `ENTRIES_IN_FLIGHT` entries.
    cluster.converged().await;
    let leader = cluster.leader().await;
    let last = async || cluster.nodes[leader].status().await.unwrap().last_log_index.unwrap();
    let (from, first) = (now(), last().await);
    let writes = load(&cluster.endpoints()[leader..=leader], Instant::now() + LOAD).await;
    let (until, rounds) = (now(), usize::try_from(last().await - first).unwrap());
    assert_proven(&disks, &writes);
    let syncs: Vec<usize> = disks.iter().map(|disk| disk.trace().log_syncs(from, until)).collect();
    println!("{} writes in {rounds} rounds: {syncs:?} syncs of the log", writes.len());
    assert!(
        rounds > 0 && ENTRIES_IN_FLIGHT * syncs.iter().sum::<usize>() >= QUORUM * rounds,
        "{rounds} rounds, but {syncs:?} syncs"
    );
}

#[apply(long_tier!)]
#[apply(concurrent_test!)]
async fn a_write_waits_for_the_fsyncs_of_a_quorum_but_not_for_the_remaining_disk() {
    let (cluster, disks) = start().await;
    let (client, leader) = (client(), cluster.leader().await);
    let endpoint = cluster.nodes[leader].url("");
    let (one, other) = ((leader + 1) % NODES, (leader + 2) % NODES);
    // Two slow disks delay every response.
    for slow in [[one, other], [leader, one]] {
        slow.iter().for_each(|at| disks[*at].set(Fault::SyncDelay(DELAY_MS)));
        for _ in 0..4 {
            let Acknowledged { sent, answered, .. } = acknowledged(&client, &endpoint).await;
            let took = Duration::from_nanos(answered - sent);
            assert!(took >= Duration::from_millis(DELAY_MS), "answered after {took:?}, before two disks were done");
        }
        slow.iter().for_each(|at| disks[*at].clear(Fault::SyncDelay(DELAY_MS)));
    }
    // One hanging disk blocks no write.
    disks[one].set(Fault::SyncHangs);
    let mut writes = Vec::new();
    for _ in 0..20 {
        writes.push(acknowledged(&client, &endpoint).await);
    }
    assert_proven(&disks, &writes);
    // With two hanging disks, no write is acknowledged.
    disks[other].set(Fault::SyncHangs);
    let answer = put(&client, &endpoint, Duration::from_secs(1)).await;
    assert!(answer.is_none(), "a write was acknowledged that was on one disk");
    for at in [one, other] {
        disks[at].clear(Fault::SyncHangs);
    }
    // A leader that has lost contact with its quorum rejects writes until the followers respond again.
    let serves_again = async {
        loop {
            if let Some(write) = put(&client, &endpoint, PATIENCE).await {
                return write;
            }
            tokio::time::sleep(POLL).await;
        }
    };
    let writes = [tokio::time::timeout(PATIENCE, serves_again).await.expect("it serves again in time")];
    assert_proven(&disks, &writes);
    cluster.converged().await;
}

/// Shows that the durability check can fail.
#[apply(long_tier!)]
#[apply(concurrent_test!)]
async fn the_durability_check_detects_skipped_fsyncs() {
    let (cluster, disks) = start().await;
    let (client, leader) = (client(), cluster.leader().await);
    let endpoint = cluster.nodes[leader].url("");
    let (one, other) = ((leader + 1) % NODES, (leader + 2) % NODES);
    let write = async || {
        let mut writes = Vec::new();
        for _ in 0..20 {
            writes.push(acknowledged(&client, &endpoint).await);
        }
        writes
    };
    assert_proven(&disks, &write().await);
    for fakes in [[one, other], [leader, one]] {
        fakes.iter().for_each(|at| disks[*at].set(Fault::SyncFakes));
        let writes = write().await;
        assert_eq!(unproven(&disks, &writes).0, writes.len(), "{fakes:?} did not sync");
        fakes.iter().for_each(|at| disks[*at].clear(Fault::SyncFakes));
    }
    assert_proven(&disks, &write().await);
}

#[apply(concurrent_test!)]
async fn a_vote_counts_only_once_it_is_on_disk() {
    let (mut cluster, disks) = start().await;
    let old = cluster.leader().await;
    let (one, other) = ((old + 1) % NODES, (old + 2) % NODES);
    let term = cluster.nodes[old].status().await.unwrap().term;
    disks[one].set(Fault::SyncHangs);
    cluster.nodes[old].kill();
    // The two remaining nodes need each other's vote, whichever of them is the candidate.
    let until = Instant::now() + WITHOUT_VOTES;
    let elected = async |cluster: &Cluster| {
        let asked = [one, other].map(|at| cluster.nodes[at].status());
        let mut known = futures::future::join_all(asked).await.into_iter().flatten();
        known.rfind(|status| status.term > term && status.leader.is_some())
    };
    while Instant::now() < until {
        let elected = elected(&cluster).await;
        assert!(elected.is_none(), "elected by a vote that is not on the disk: {elected:?}");
        sleep(POLL).await;
    }
    disks[one].clear(Fault::SyncHangs);
    cluster.nodes[old].start();
    cluster.ready().await;
    let writes = [acknowledged(&client(), &cluster.nodes[other].url("")).await];
    assert_proven(&disks, &writes);
}
