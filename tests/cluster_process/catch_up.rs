//! Catch-up by snapshot of a member that lags behind the purged log, while links break and processes are killed.

use std::time::Duration;

use tokio::time::{Instant, sleep};

use crate::cluster_process::links::Links;
#[cfg(target_os = "linux")]
use crate::cluster_process::process::without_elections;
use crate::cluster_process::process::{Cluster, Member, PATIENCE, POLL, Settings, files, http};

/// The bandwidth limit makes a snapshot transfer last long enough to be interrupted several times.
const FLAGS: [&str; 4] = ["--snapshot-log-bytes", "64KiB", "--catchup-limit", "1MiB/s"];

/// The size of one part of a snapshot transfer. At this `--catchup-limit`, parts have their minimum size.
const PART_BYTES: u64 = 64 * 1024;

/// Incompressible values, which determine the size of the snapshot.
const NOISE_VALUES: u64 = 8;
const NOISE_BYTES: usize = 512 * 1024;

/// Compressible values, which grow the log but not the snapshot.
const PLAIN_BYTES: usize = 1024 * 1024;

/// A log up to this size is retained for lagging members: four times the snapshot, whose size is the snapshot threshold
/// here. Puts that outrun the snapshots leave a larger log.
const LOG_BYTES_HELD: u64 = 4 * NOISE_VALUES * NOISE_BYTES as u64;

/// The bytes sent between two connection cuts. Not a multiple of `PART_BYTES`, so cuts fall inside a part.
const BETWEEN_CUTS: u64 = 700_001;

/// Deterministic pseudo-random bytes (splitmix64).
fn noise(seed: u64) -> Vec<u8> {
    (0..(NOISE_BYTES / 8) as u64)
        .flat_map(|i| {
            let mixed = (i + (seed << 32)).wrapping_mul(0x9E37_79B9_7F4A_7C15);
            let mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
            let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
            (mixed ^ (mixed >> 31)).to_le_bytes()
        })
        .collect()
}

pub(crate) async fn put(node: &Member, key: &str, value: Vec<u8>) {
    let request = http().put(node.url(&format!("/v1/kv/{key}"))).body(value).timeout(PATIENCE);
    let answer = request.header("quorate-timeout", "30s").send().await.unwrap();
    assert!(answer.status().is_success(), "{}", answer.text().await.unwrap());
}

/// A counter of a node.
pub(crate) async fn counter(node: &Member, name: &str) -> u64 {
    let text = http().get(node.url("/metrics")).timeout(PATIENCE).send().await.unwrap().text().await.unwrap();
    let value = text.lines().find_map(|line| line.strip_prefix(&format!("quorate_{name}_total ")));
    value.unwrap_or_else(|| panic!("no {name} in {text}")).parse().unwrap()
}

/// Waits until a counter of a node has reached a value, or the transfer has ended.
async fn reached(node: &Member, name: &str, least: u64) {
    let deadline = Instant::now() + PATIENCE;
    while counter(node, name).await < least && counter(node, "catchup_finished").await == 0 {
        assert!(Instant::now() < deadline, "{name} is {} of {least}", counter(node, name).await);
        sleep(POLL).await;
    }
}

/// Kills a follower and writes until the others have purged the entries it needs. Returns the leader and the follower.
async fn one_behind(cluster: &mut Cluster) -> (usize, usize) {
    let leader = cluster.leader().await;
    let behind = (leader + 1) % cluster.nodes.len();
    cluster.converged().await;
    cluster.nodes[behind].kill();
    for number in 0..NOISE_VALUES {
        put(&cluster.nodes[leader], &format!("noise/{number}"), noise(number)).await;
    }
    // Wait for a purge up to this index, so that the snapshot contains all of the values.
    let needed = cluster.nodes[leader].status().await.unwrap().applied_index;
    let deadline = Instant::now() + PATIENCE;
    // Purge on all members, so that a new leader would not have the entries either.
    for at in (0..cluster.nodes.len()).filter(|at| *at != behind) {
        while cluster.nodes[at].status().await.is_none_or(|status| status.purged_index < needed) {
            assert!(Instant::now() < deadline, "the log is not purged: {:?}", cluster.nodes[at].status().await);
            put(&cluster.nodes[leader], "plain", vec![b'='; PLAIN_BYTES]).await;
        }
    }
    // An oversized log would be purged further during the transfer.
    while cluster.nodes[leader].status().await.is_none_or(|status| status.sizes.log_bytes > LOG_BYTES_HELD) {
        assert!(Instant::now() < deadline, "the log stays large: {:?}", cluster.nodes[leader].status().await);
        sleep(POLL).await;
    }
    (leader, behind)
}

#[cfg(target_os = "linux")]
#[apply(concurrent_test!)]
async fn an_interrupted_snapshot_transfer_resumes_and_resends_only_what_was_in_flight() {
    without_elections(None, a_transfer_is_cut).await;
}

/// Waits for a snapshot of all writes so far. No other is due then, which could overtake a transfer.
async fn await_current_snapshot(node: &Member) {
    let applied = node.status().await.unwrap().applied_index;
    let request = http().get(node.url("/v1/snapshot")).header("quorate-timeout", "60s").timeout(PATIENCE);
    request.send().await.unwrap().error_for_status().unwrap();
    let current = async || node.status().await.filter(|status| status.snapshot_index >= applied);
    crate::cluster_process::verification::until("a current snapshot", current).await;
}

async fn a_transfer_is_cut() -> Result<(), String> {
    let (mut cluster, links) = Links::start(&Settings::flags(&FLAGS)).await;
    let (leader, behind) = one_behind(&mut cluster).await;
    let term = cluster.nodes[leader].status().await.unwrap().term;
    await_current_snapshot(&cluster.nodes[leader]).await;
    cluster.nodes[behind].start();
    links.know(&cluster);
    let mut cuts = 0;
    for killed in [false, false, true, false] {
        reached(&cluster.nodes[leader], "catchup_sent_bytes", (cuts + 1) * BETWEEN_CUTS).await;
        // Vary the moment of the cut: the sender mostly waits for the rate limit, with nothing in flight.
        sleep(Duration::from_millis(7 * cuts)).await;
        if killed {
            cluster.nodes[behind].kill();
            cluster.nodes[behind].start();
            links.know(&cluster);
        } else {
            links.sever(leader, behind);
        }
        cuts += 1;
    }
    cluster.nodes[behind].ready().await;
    let status = cluster.converged().await;
    if status.term != term {
        // A new leader would send a different snapshot file.
        return Err(format!("a transfer is no reason for an election: term {}, which was {term}", status.term));
    }

    let node = &cluster.nodes[leader];
    let (sent, again) = (counter(node, "catchup_sent_bytes").await, counter(node, "catchup_sent_again_bytes").await);
    let once = NOISE_VALUES * NOISE_BYTES as u64;
    println!("{sent} bytes sent, {again} of them again, over {cuts} cuts");
    // The parts of half a second can be in flight on a busy machine. The kill alone would otherwise cost more.
    assert!(again <= cuts * 8 * PART_BYTES, "{again} bytes were sent again over {cuts} cuts");
    assert!(sent - again >= once && sent - again < once * 2, "{sent} bytes were sent, {again} of them again");
    assert_eq!(counter(node, "catchup_begun").await, 1, "one transfer, however often it is cut");
    assert_eq!(counter(node, "catchup_finished").await, 1);
    Ok(())
}

/// The transfer resumes only with the same leader and the same file. Otherwise the bytes received so far are wasted,
/// which the counters of both sides show.
#[apply(long_tier!)]
#[apply(concurrent_test!)]
async fn a_member_catches_up_although_the_leader_restarts_during_the_transfer() {
    let mut cluster = Cluster::start(&Settings::flags(&FLAGS)).await;
    let (leader, behind) = one_behind(&mut cluster).await;
    cluster.nodes[behind].start();
    reached(&cluster.nodes[leader], "catchup_sent_bytes", 2 * BETWEEN_CUTS).await;
    cluster.nodes[leader].kill();
    let had = counter(&cluster.nodes[behind], "catchup_received_bytes").await;
    cluster.nodes[leader].start();
    cluster.nodes[behind].ready().await;
    cluster.converged().await;

    let mut ended = 0;
    let (mut sent, mut again) = (0, 0);
    for node in &cluster.nodes {
        ended += counter(node, "catchup_finished").await;
        sent += counter(node, "catchup_sent_bytes").await;
        again += counter(node, "catchup_sent_again_bytes").await;
    }
    let received = counter(&cluster.nodes[behind], "catchup_received_bytes").await;
    let once = NOISE_VALUES * NOISE_BYTES as u64;
    println!("{had} bytes had come before, {sent} were sent after it, {again} of them again");
    assert_eq!(ended, 1, "one transfer came to its end");
    assert!(had >= BETWEEN_CUTS && had < once, "the kill must come during the transfer, but came after {had} bytes");
    assert!(received >= once && received - had <= sent - again, "{received} bytes were kept of {had} and {sent}");
    assert!(again <= PART_BYTES, "{again} bytes were sent again by one process");
    let snapshots = cluster.nodes[behind].dir.join("snapshots");
    // Poll, because temporary files may remain for a while: a snapshot being built, or the unconfirmed-copy marker.
    let deadline = Instant::now() + PATIENCE;
    while let Some(left) = files(&snapshots).iter().find(|path| path.extension() != Some("snapshot".as_ref())) {
        assert!(Instant::now() < deadline, "{} is left over", left.display());
        sleep(POLL).await;
    }
}

/// The transfer was abandoned because the member caught up from the log.
#[apply(concurrent_test!)]
async fn a_partial_snapshot_is_deleted_once_the_member_catches_up_from_the_log() {
    let mut cluster = Cluster::start(&Settings::default()).await;
    let (leader, behind) = (cluster.leader().await, cluster.follower().await);
    cluster.nodes[behind].terminate().await;
    let left = cluster.nodes[behind].dir.join("snapshots/incoming-0123456789abcdef.part");
    std::fs::write(&left, "the beginning of a snapshot").unwrap();
    put(&cluster.nodes[leader], "plain", vec![b'='; 100]).await;
    cluster.nodes[behind].start();
    cluster.nodes[behind].ready().await;
    let deadline = Instant::now() + PATIENCE;
    while left.exists() {
        assert!(Instant::now() < deadline, "it is still there: {}", cluster.nodes[behind].logs());
        sleep(POLL).await;
    }
    cluster.converged().await;
}

/// A line at level ERROR pages an operator.
#[apply(long_tier!)]
#[apply(concurrent_test!)]
async fn installing_a_snapshot_and_shutting_down_log_no_errors() {
    let mut settings = Settings::flags(&FLAGS[..2]);
    // Use the default log filter.
    settings.env.push(("RUST_LOG".into(), String::new()));
    let mut cluster = Cluster::start(&settings).await;
    let (leader, behind) = one_behind(&mut cluster).await;
    cluster.nodes[behind].start();
    cluster.nodes[behind].ready().await;
    cluster.converged().await;
    assert!(cluster.nodes[behind].logs().contains("installing a snapshot from the leader"));
    // Stop the leader last, so that it calls members that have stopped.
    let count = cluster.nodes.len();
    for after in 1..=count {
        assert!(cluster.nodes[(leader + after) % count].terminate().await.success());
    }
    for node in &cluster.nodes {
        let logs = node.logs();
        let errors: Vec<_> = logs.lines().filter(|line| line.contains(" ERROR ")).collect();
        assert!(errors.is_empty(), "{}: {errors:#?}", node.name);
    }
}
