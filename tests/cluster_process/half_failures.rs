//! The healthy members serve again when the leader only half works, or when its site is lost.
//!
//! This is a sample on real processes. The simulation has the whole table and the time limits (`scenarios::liveness`).

use std::time::Duration;

use quorate::wire::NodeRole;
use serde_json::json;
use tokio::time::{Instant, sleep, timeout};

use crate::cluster_process::disk::{Disk, Fault};
use crate::cluster_process::links::Links;
use crate::cluster_process::load::{Load, put};
use crate::cluster_process::operator::quorate;
use crate::cluster_process::probes;
use crate::cluster_process::process::{Cluster, Member, PATIENCE, POLL, Settings, address, http, without_elections};
use crate::cluster_process::recorder::Answer;
use crate::cluster_process::witness::{add, redundant, until, with_witness};

/// The deadline of a write that is retried. A write that was forwarded to the faulty leader may take all of it.
const ATTEMPT_DEADLINE: Duration = Duration::from_secs(5);

/// The deadline of a write that must outlast a failover with the witness.
const FAILOVER_DEADLINE: Duration = Duration::from_secs(20);

/// A transfer to a preferred voter fails if that voter stalls. The leader tries again after this time.
const TRANSFER_RETRY: Duration = Duration::from_secs(60);

/// The watched key, and its encoding in etcd's JSON gateway.
const WATCHED: &str = "watched";
const WATCHED_BASE64: &str = "d2F0Y2hlZA==";

fn others(cluster: &Cluster, faulty: usize) -> Vec<usize> {
    (0..cluster.nodes.len()).filter(|at| *at != faulty).collect()
}

/// Waits until another member leads. It does not ask the faulty member, whose status may be outdated.
async fn await_successor(cluster: &Cluster, faulty: usize, patience: Duration) {
    let deadline = Instant::now() + patience;
    loop {
        for at in others(cluster, faulty) {
            if cluster.nodes[at].status().await.is_some_and(|status| status.role == NodeRole::Leader) {
                return;
            }
        }
        assert!(Instant::now() < deadline, "no member replaces {} as the leader", cluster.nodes[faulty].name);
        sleep(POLL).await;
    }
}

/// Waits until this member acknowledges a new write.
async fn await_write(node: &Member) {
    let deadline = Instant::now() + PATIENCE;
    loop {
        match put(&http(), &node.url(""), "probe", ATTEMPT_DEADLINE).await {
            Answer::Done(_) => return,
            answer => assert!(Instant::now() < deadline, "{} accepts no write: {answer:?}", node.name),
        }
        sleep(POLL).await;
    }
}

/// Waits until another member leads, and each healthy member has acknowledged a write.
async fn await_failover(cluster: &Cluster, faulty: usize) {
    await_successor(cluster, faulty, PATIENCE).await;
    for at in others(cluster, faulty) {
        await_write(&cluster.nodes[at]).await;
    }
}

/// Starts a writer at each member, and waits for some acknowledgements.
async fn start_load(cluster: &Cluster) -> Load {
    let mut load = Load::start(&cluster.endpoints(), cluster.nodes.len());
    load.acknowledged(20).await;
    load
}

/// After the fault has ended: waits until every member is ready, and checks that each has all acknowledged writes.
async fn check_recovery(cluster: &mut Cluster, load: Load) {
    let outcomes = load.stop().await;
    cluster.ready().await;
    cluster.converged().await;
    outcomes.check(cluster).await;
}

/// Hangs the leader's fsyncs until the other members serve and the old leader reports the reason.
async fn fail_over_from_a_hanging_disk(cluster: &Cluster, disks: &[Disk], load: &mut Load) {
    let leader = cluster.leader().await;
    disks[leader].set(Fault::SyncHangs);
    await_failover(cluster, leader).await;
    probes::until(&cluster.nodes[leader].client_addr, "/readyz", 503, "an fsync of the log has stalled").await;
    load.acknowledged(20).await;
    disks[leader].clear(Fault::SyncHangs);
}

/// Opens a watch as `etcdctl watch` does. With `hasleader`, a member ends the watch once it counts as cut off.
async fn open_watch(node: &Member) -> reqwest::Response {
    let (deadline, body) = (Instant::now() + PATIENCE, json!({ "create_request": { "key": WATCHED_BASE64 } }));
    loop {
        let request = http().post(node.url("/v3/watch")).header("grpc-metadata-hasleader", "true").json(&body);
        let mut watch = timeout(PATIENCE, request.send()).await.expect("the member responds").unwrap();
        if watch.status() == 200 {
            await_message(&mut watch, "\"created\"").await;
            return watch;
        }
        assert!(Instant::now() < deadline, "no watch starts: {}", watch.status());
        sleep(POLL).await;
    }
}

/// Reads from a watch until this text arrives.
async fn await_message(watch: &mut reqwest::Response, text: &str) {
    let mut received = String::new();
    while !received.contains(text) {
        match timeout(PATIENCE, watch.chunk()).await {
            Ok(Ok(Some(chunk))) => received.push_str(&String::from_utf8_lossy(&chunk)),
            end => panic!("the watch did not deliver {text}: {end:?} after '{received}'"),
        }
    }
}

#[apply(long_tier!)]
#[apply(concurrent_test!)]
async fn both_other_members_accept_writes_while_calls_to_the_leader_are_blocked() {
    let (mut cluster, links) = Links::start(&Settings::default()).await;
    let load = start_load(&cluster).await;
    let leader = cluster.leader().await;
    // The leader's own calls still get responses, so it keeps its quorum.
    links.cut_calls(&[((leader + 1) % 3, leader), ((leader + 2) % 3, leader)]);
    await_failover(&cluster, leader).await;
    links.heal();
    check_recovery(&mut cluster, load).await;
}

#[apply(long_tier!)]
#[apply(concurrent_test!)]
async fn a_leader_is_replaced_if_a_firewall_blocks_only_new_connections_to_it() {
    let (mut cluster, links) = Links::start(&Settings::default()).await;
    let load = start_load(&cluster).await;
    let leader = cluster.leader().await;
    links.block_new_connections(&[((leader + 1) % 3, leader), ((leader + 2) % 3, leader)]);
    await_failover(&cluster, leader).await;
    links.heal();
    check_recovery(&mut cluster, load).await;
}

#[apply(long_tier!)]
#[apply(concurrent_test!)]
async fn a_leader_that_can_open_no_new_connection_is_replaced() {
    let (mut cluster, links) = Links::start(&Settings::default()).await;
    let load = start_load(&cluster).await;
    let leader = cluster.leader().await;
    links.block_new_connections(&[(leader, (leader + 1) % 3), (leader, (leader + 2) % 3)]);
    await_failover(&cluster, leader).await;
    links.heal();
    check_recovery(&mut cluster, load).await;
}

#[apply(long_tier!)]
#[apply(concurrent_test!)]
async fn a_leader_whose_large_packets_are_lost_is_replaced() {
    let (mut cluster, links) = Links::start(&Settings::default()).await;
    let load = start_load(&cluster).await;
    let leader = cluster.leader().await;
    links.drop_large_packets(leader);
    await_failover(&cluster, leader).await;
    links.heal();
    check_recovery(&mut cluster, load).await;
}

#[apply(long_tier!)]
#[apply(concurrent_test!)]
async fn priority_skips_a_voter_that_can_call_no_other_member() {
    without_elections(None, || async {
        let (cluster, links) = Links::start(&Settings::default()).await;
        let leader = cluster.leader().await;
        let (blocked, healthy) = ((leader + 1) % 3, (leader + 2) % 3);
        links.cut_calls(&[(blocked, leader), (blocked, healthy)]);
        probes::until(&cluster.nodes[blocked].client_addr, "/readyz", 503, "").await;
        for (member, priority) in [(blocked, 9), (healthy, 5)] {
            let command = format!("member set {} --priority {priority}", cluster.nodes[member].name);
            quorate(&cluster.nodes[leader], "", &command).map_err(|(_, error)| error)?;
        }
        await_successor(&cluster, leader, TRANSFER_RETRY + PATIENCE).await;
        let logs = cluster.nodes[leader].logs();
        let transfer_to = |id: u64| format!("preferred voter to={id} ");
        assert!(!logs.contains(&transfer_to(cluster.nodes[blocked].status().await.unwrap().id)), "{logs}");
        if logs.contains(&transfer_to(cluster.nodes[healthy].status().await.unwrap().id)) { Ok(()) } else { Err(logs) }
    })
    .await;
}

#[apply(concurrent_test!)]
async fn a_leader_whose_fsync_hangs_is_replaced_and_reports_why_it_is_not_ready() {
    let mut cluster = Cluster::prepare(&Settings::default()).await;
    let disks = Disk::under(&mut cluster);
    cluster.start_all().await;
    let mut load = start_load(&cluster).await;
    fail_over_from_a_hanging_disk(&cluster, &disks, &mut load).await;
    check_recovery(&mut cluster, load).await;
}

#[apply(long_tier!)]
#[apply(concurrent_test!)]
async fn the_other_site_serves_with_the_witness_and_loses_no_write_when_the_leaders_fsync_hangs() {
    let addresses = [address(), address()];
    let mut cluster = Cluster::prepare_behind(&Settings::default(), &addresses, &addresses).await;
    for (node, zone) in cluster.nodes.iter_mut().zip(["east", "west"]) {
        node.settings.flags.push(format!("--zone={zone}"));
    }
    let disks = Disk::under(&mut cluster);
    cluster.start_all().await;
    until(&cluster.nodes[0], &add(&cluster, "witness"), "is a voter").await;
    let mut load = start_load(&cluster).await;
    redundant(&cluster.nodes[0]).await;
    fail_over_from_a_hanging_disk(&cluster, &disks, &mut load).await;
    check_recovery(&mut cluster, load).await;
}

#[apply(long_tier!)]
#[apply(concurrent_test!)]
async fn a_single_write_and_an_open_watch_outlast_the_loss_of_the_leaders_site() {
    let mut cluster = with_witness().await;
    // Each member has a watch, so that the leader can be looked up just before the kill.
    let mut watches = [open_watch(&cluster.nodes[0]).await, open_watch(&cluster.nodes[1]).await];
    redundant(&cluster.nodes[0]).await;
    let leader = cluster.leader().await;
    let survivor = 1 - leader;
    cluster.nodes[leader].kill();
    let answer = put(&http(), &cluster.nodes[survivor].url(""), WATCHED, FAILOVER_DEADLINE).await;
    assert!(matches!(answer, Answer::Done(_)), "{answer:?}");
    await_message(&mut watches[survivor], WATCHED_BASE64).await;
}
