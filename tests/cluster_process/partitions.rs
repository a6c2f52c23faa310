//! Network partitions of many shapes. The clients' history must be linearizable, and writes must resume within three
//! election timeouts.

use std::time::Duration;

use quorate::internals::workload::RecordingProtocol;
use tokio::time::Instant;

use crate::cluster_process::crashes::{RESUME_SLACK, RESUME_WITHIN};
use crate::cluster_process::links::Links;
use crate::cluster_process::load::Load;
use crate::cluster_process::process::{Cluster, Settings};
use crate::cluster_process::registers::Registers;

/// Writers of unique keys, in addition to the register clients. Their outcomes are checked against each node.
const WRITERS: usize = 4;

/// Puts that are acknowledged before and after each fault.
const PUTS: u64 = 100;

/// A cluster behind relays, with clients at work.
struct Scenario {
    cluster: Cluster,
    links: Links,
    registers: Registers,
    load: Load,
}

impl Scenario {
    async fn start(nodes: usize) -> Self {
        Self::with_protocol(RecordingProtocol::Http, nodes).await
    }

    async fn with_protocol(protocol: RecordingProtocol, nodes: usize) -> Self {
        let (cluster, links) = Links::start_far(&Settings::default(), nodes, Duration::ZERO).await;
        let mut registers = Registers::with_protocol(protocol, &cluster.endpoints());
        let load = Load::start(&cluster.endpoints(), WRITERS);
        registers.await_scaled_writes(PUTS).await;
        Self { cluster, links, registers, load }
    }

    /// The indexes of the leader and of the other nodes.
    async fn leader(&self) -> (usize, Vec<usize>) {
        let leader = self.cluster.leader().await;
        (leader, (0..self.cluster.nodes.len()).filter(|at| *at != leader).collect())
    }

    /// Waits for puts to resume after a fault, in time.
    async fn resumes(&mut self, what: &str, fault_at: Instant) {
        let resumed = self.registers.resumed_after(fault_at).await;
        println!("{what}: puts resumed within {resumed:?}");
        assert!(
            resumed <= RESUME_WITHIN + RESUME_SLACK,
            "{what}: puts resumed after {resumed:?}, not {RESUME_WITHIN:?}"
        );
        self.registers.await_scaled_writes(PUTS).await;
    }

    /// Heals all links and waits until all nodes are ready.
    async fn heal(&mut self) {
        self.links.heal();
        self.cluster.ready().await;
        self.registers.await_scaled_writes(PUTS).await;
    }

    /// Stops the clients and checks their history.
    async fn judge(self) {
        let outcomes = self.load.stop().await;
        self.registers.judge(&self.cluster).await;
        self.cluster.converged().await;
        outcomes.check(&self.cluster).await;
    }
}

#[apply(long_tier!)]
#[apply(concurrent_test!)]
async fn the_history_is_linearizable_when_leaders_are_killed() {
    let mut scenario = Scenario::start(3).await;
    for _ in 0..2 {
        let (leader, _) = scenario.leader().await;
        let killed_at = Instant::now();
        scenario.cluster.nodes[leader].kill();
        scenario.resumes("a killed leader", killed_at).await;
        scenario.cluster.nodes[leader].start();
        scenario.links.know(&scenario.cluster);
        scenario.heal().await;
    }
    scenario.judge().await;
}

/// Clients use etcd's protocol for half of their operations, and gRPC watchers move from node to node.
#[apply(concurrent_test!)]
async fn etcd_clients_and_watchers_see_a_linearizable_history_when_leaders_are_killed_and_cut_off() {
    let mut scenario = Scenario::with_protocol(RecordingProtocol::Mixed, 3).await;
    let (leader, _) = scenario.leader().await;
    let killed_at = Instant::now();
    scenario.cluster.nodes[leader].kill();
    scenario.resumes("a killed leader", killed_at).await;
    scenario.cluster.nodes[leader].start();
    scenario.links.know(&scenario.cluster);
    scenario.heal().await;
    let (leader, others) = scenario.leader().await;
    scenario.links.part(&[leader], &others);
    scenario.resumes("a leader that is cut off", Instant::now()).await;
    scenario.heal().await;
    scenario.judge().await;
}

/// First the leader can send but not receive, then the reverse.
#[apply(long_tier!)]
#[apply(concurrent_test!)]
async fn the_history_is_linearizable_with_one_way_links() {
    let mut scenario = Scenario::start(3).await;
    for (what, deaf) in [("a leader that hears nobody", true), ("a leader that nobody hears", false)] {
        let (leader, others) = scenario.leader().await;
        let links = others.iter().map(|other| if deaf { (*other, leader) } else { (leader, *other) });
        scenario.links.cut(&links.collect::<Vec<_>>());
        scenario.resumes(what, Instant::now()).await;
        scenario.heal().await;
    }
    scenario.judge().await;
}

/// Two halves are connected only through one node. The leader keeps its quorum, and the other half must not disrupt it.
/// Then the leader is killed too.
#[apply(long_tier!)]
#[apply(concurrent_test!)]
async fn the_history_is_linearizable_in_a_bridge_partition() {
    let mut scenario = Scenario::start(5).await;
    let (leader, others) = scenario.leader().await;
    // The leader in one half, a follower as the bridge.
    let (half, bridge, other_half) = ([leader, others[0]], others[1], [others[2], others[3]]);
    scenario.links.part(&half, &other_half);
    // Long enough for the other half to start elections.
    tokio::join!(scenario.resumes("a bridge", Instant::now()), tokio::time::sleep(RESUME_WITHIN));
    let lost_at = Instant::now();
    scenario.cluster.nodes[leader].kill();
    // Every majority now includes the bridge.
    scenario.resumes("a bridge without the leader", lost_at).await;
    let (next, _) = scenario.leader().await;
    assert!(next == bridge || other_half.contains(&next), "the new leader can't reach a majority");
    scenario.cluster.nodes[leader].start();
    scenario.links.know(&scenario.cluster);
    scenario.heal().await;
    scenario.judge().await;
}

#[apply(long_tier!)]
#[apply(concurrent_test!)]
async fn the_history_is_linearizable_with_the_leader_in_a_minority() {
    let mut scenario = Scenario::start(5).await;
    for _ in 0..2 {
        let (leader, others) = scenario.leader().await;
        scenario.links.part(&[leader, others[0]], &others[1..]);
        scenario.resumes("a leader in the minority", Instant::now()).await;
        scenario.heal().await;
    }
    scenario.judge().await;
}
