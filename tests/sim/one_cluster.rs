//! Runs in which a second cluster can appear. The invariants of `world` assume one log, so these have their own.
//!
//! Every machine is sent a write all the time, and the run records which cluster has acknowledged it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use quorate::internals::node::Node;
use quorate::internals::state::Principal;
use quorate::types::ClusterId;
use rand::RngExt;
use rand::rngs::SmallRng;
use tempfile::TempDir;

use crate::scale::short_or_long;
use crate::sim::machine::{Crash, DiskBehaviour, Machine, Settings};
use crate::sim::network::{LinkConditions, Load, MachineIndex, Network, address};
use crate::sim::plan::{MACHINES, Plan, random_for};
use crate::sim::storage::put;
use crate::sim::store::Store;
use crate::sim::survivor::SurvivorCopy;
use crate::sim::world::home;

const NODES: usize = 3;

/// The steps between two writes to a machine, and how long a run waits for one condition.
const WRITE_INTERVAL: u64 = 100;
const PATIENCE: u64 = 30_000;

const TIMEOUT: Duration = Duration::from_secs(4);

struct Site {
    seed: u64,
    now: u64,
    random: SmallRng,
    settings: Settings,
    machines: Vec<Machine>,
    wire: Network,
    /// The machines that have acknowledged a write since this was last cleared, with their clusters.
    acknowledged: Arc<Mutex<BTreeSet<(ClusterId, MachineIndex)>>>,
    _home: TempDir,
}

impl Site {
    /// No packet is lost, because a member that does not respond in time can give no evidence.
    fn new(seed: u64) -> Self {
        let (plan, home, mut random) = (Plan::draw(3, 1), home(), random_for(seed, 1));
        let store = Store::new(random_for(seed, 4), plan.store);
        let disk = DiskBehaviour { sync: (1, random.random_range(1..20)), work: 2 };
        let links = LinkConditions { delay: (1, random.random_range(1..10)), lost: 0, doubled: 20, late: 20 };
        let machine = |place| Machine::new(place, home.path(), seed ^ (place as u64) << 48, disk, &store);
        Self {
            seed,
            now: 0,
            random,
            settings: Settings { founders: NODES, archive: None, timers: Default::default(), ..plan.settings },
            machines: (0..MACHINES).map(machine).collect(),
            wire: Network::new(random_for(seed, 2), links),
            acknowledged: Arc::default(),
            _home: home,
        }
    }

    fn serving(seed: u64) -> Self {
        let mut site = Self::new(seed);
        (0..NODES).for_each(|place| site.boot(place));
        site.await_writes(0..NODES);
        site
    }

    fn boot(&mut self, place: MachineIndex) {
        self.machines[place].boot(self.now, &self.settings, &self.wire.outbox).unwrap();
    }

    fn crash(&mut self, place: MachineIndex, how: Crash) {
        self.machines[place].crash(how);
        self.wire.gone(self.now, place, how == Crash::Kill);
    }

    fn isolate(&mut self, place: MachineIndex, on: bool) {
        for other in (0..MACHINES).filter(|other| *other != place) {
            self.wire.cut(place, other, on);
            self.wire.cut(other, place, on);
        }
    }

    fn step(&mut self) {
        self.now += 1;
        self.wire.post(self.now);
        while let Some(packet) = self.wire.next_due(self.now) {
            if !matches!(packet.load, Load::Request(..)) {
                self.wire.hand_over(packet);
            } else if !self.machines[packet.to].receive(&packet, &self.wire.outbox) {
                self.wire.refuse(self.now, &packet);
            }
        }
        for machine in &mut self.machines {
            if self.now.is_multiple_of(WRITE_INTERVAL) {
                let (acknowledged, place) = (self.acknowledged.clone(), machine.place);
                machine.within(|node, runtime| {
                    let (node, deadline) = (node.clone(), Node::deadline_in(TIMEOUT));
                    runtime.spawn(async move {
                        if node.write(put(0, &"v".into()), Principal::System, None, deadline).await.is_ok() {
                            acknowledged.lock().insert((node.status().cluster_id, place));
                        }
                    });
                });
            }
            machine.run(self.now);
            drop(machine.log.take_records());
        }
        self.wire.outbox.take_given();
    }

    fn pass(&mut self, steps: u64) {
        (0..steps).for_each(|_| self.step());
    }

    fn pass_at_most(&mut self, steps: u64) {
        let steps = self.random.random_range(0..=steps);
        self.pass(steps);
    }

    fn until(&mut self, what: &str, holds: impl Fn(&Self) -> bool) {
        let deadline = self.now + PATIENCE;
        while !holds(self) {
            let reasons =
                || self.machines.iter().filter_map(|machine| machine.within(|node, _| node.status().readiness));
            assert!(self.now < deadline, "seed {}: {what}: {:?}", self.seed, Vec::from_iter(reasons()));
            self.step();
        }
    }

    /// Waits until each of these machines has acknowledged a further write.
    fn await_writes(&mut self, places: impl IntoIterator<Item = MachineIndex>) {
        let places = BTreeSet::from_iter(places);
        self.acknowledged.lock().clear();
        self.until("a connected majority accepts writes", |site| {
            places.is_subset(&site.acknowledged.lock().iter().map(|(_, place)| *place).collect())
        });
    }

    fn assert_one_cluster(&self) {
        let acknowledged = self.acknowledged.lock();
        let clusters: BTreeSet<_> = acknowledged.iter().map(|(cluster, _)| cluster).collect();
        assert_eq!(clusters.len(), 1, "seed {}: only one cluster acknowledges writes: {acknowledged:?}", self.seed);
    }

    /// The operator's command, with the endpoints of all nodes. It repeats a request that fails.
    fn request_bootstrap_of_all(&self, ignores_silent_peers: bool) {
        let members: BTreeMap<_, _> = (0..NODES).map(|at| (format!("n{}", at + 1), address(at))).collect();
        for machine in &self.machines {
            machine.within(|node, runtime| {
                let (node, members) = (node.clone(), members.clone());
                let request =
                    move || quorate::internals::harness::bootstrap(node.clone(), members.clone(), ignores_silent_peers);
                runtime.spawn(async move {
                    while !request().await {
                        tokio::time::sleep(Duration::from_millis(500)).await;
                    }
                });
            });
        }
    }

    /// Makes the stopped last machine the only member of a cluster that replaces its own.
    fn recover_last(&mut self) {
        SurvivorCopy::of(&self.machines[NODES - 1]).replace_cluster(&mut self.machines[NODES - 1]);
        self.boot(NODES - 1);
    }
}

fn seeds() -> std::ops::Range<u64> {
    0..short_or_long(3, 100)
}

/// Each node is asked to bootstrap alone, or with the next one. Their list also has a machine that is gone.
#[apply(concurrent_test!)]
fn concurrent_bootstraps_make_one_cluster() {
    for seed in seeds() {
        let mut site = Site::new(seed);
        site.isolate(NODES, true);
        for place in 0..NODES {
            site.machines[place].peers = (0..=NODES).map(address).collect();
            site.boot(place);
        }
        for place in 0..NODES {
            let count = if seed % 3 == 2 { site.random.random_range(1..=2) } else { 1 };
            let places: Vec<_> = (place..NODES).take(count).collect();
            let members: BTreeMap<_, _> = places.iter().map(|at| (format!("n{}", at + 1), address(*at))).collect();
            for at in places {
                site.machines[at].within(|node, runtime| {
                    runtime.spawn(quorate::internals::harness::bootstrap(node.clone(), members.clone(), true));
                });
            }
            site.pass_at_most([0, 2_500, 300][seed as usize % 3]);
        }
        site.pass(10_000);
        // Overlapping lists can block each other. The operator then runs the command with all endpoints.
        if site.acknowledged.lock().is_empty() && seed % 3 == 2 {
            site.request_bootstrap_of_all(true);
        }
        site.until("all nodes join the cluster", |site| site.acknowledged.lock().len() >= NODES);
        site.assert_one_cluster();
    }
}

/// Both reach the node in the middle, which is a majority with either.
#[apply(concurrent_test!)]
fn nodes_that_can_not_reach_each_other_do_not_both_bootstrap() {
    let mut site = Site::new(0);
    site.wire.cut(0, 2, true);
    site.wire.cut(2, 0, true);
    for place in 0..NODES {
        site.machines[place].peers = (0..NODES).map(address).collect();
        site.boot(place);
    }
    let request = |site: &Site, at: MachineIndex, places: &[MachineIndex]| {
        let members = places.iter().map(|at| (format!("n{}", at + 1), address(*at))).collect();
        site.machines[at].within(|node, runtime| {
            runtime.spawn(quorate::internals::harness::bootstrap(node.clone(), members, false));
        });
    };
    request(&site, 0, &[0]);
    request(&site, 2, &[2]);
    site.pass(8_000);
    assert_eq!(*site.acknowledged.lock(), BTreeSet::new());
    request(&site, 1, &[0, 1]);
    request(&site, 0, &[0, 1]);
    site.await_writes(0..2);
    site.assert_one_cluster();
}

#[apply(concurrent_test!)]
fn a_coordinator_that_loses_its_disk_after_its_election_begins_again_in_a_later_term() {
    for (seed, has_peers) in seeds().flat_map(|seed| [(seed, false), (seed, true)]) {
        let mut site = Site::new(seed);
        if has_peers {
            site.machines.iter_mut().for_each(|machine| machine.peers = (0..NODES).map(address).collect());
        }
        let request = |site: &Site| {
            if has_peers {
                site.request_bootstrap_of_all(false);
            }
        };
        (0..NODES).for_each(|place| site.boot(place));
        request(&site);
        site.until("a member votes", |site| site.machines[1..NODES].iter().any(|one| one.log.durable_vote().is_some()));
        site.crash(0, Crash::PowerCut(0));
        site.machines[0].wipe(site.now);
        site.machines[0].was_emptied = false;
        site.pass(200);
        let term_of = |machine: &Machine| machine.within(|node, _| node.status().term);
        let voted_in = site.machines.iter().filter_map(term_of).max();
        site.boot(0);
        request(&site);
        site.await_writes(0..NODES);
        site.assert_one_cluster();
        assert!(term_of(&site.machines[0]) > voted_in, "seed {seed}: a term has one leader");
    }
}

/// Two of three machines lose power, or are cut off. The third is recovered, and then they return.
#[apply(concurrent_test!)]
fn old_members_do_not_resume_after_a_recovery() {
    for seed in seeds() {
        let mut site = Site::serving(seed);
        let is_cut = |place: usize| seed as usize % 3 > place;
        for place in 0..2 {
            if is_cut(place) { site.isolate(place, true) } else { site.crash(place, Crash::PowerCut(500)) }
        }
        site.pass(8_000);
        site.crash(2, Crash::Kill);
        site.recover_last();
        site.await_writes([2]);
        for place in 0..2 {
            if is_cut(place) {
                site.isolate(place, false);
            } else {
                site.boot(place);
            }
            site.pass_at_most(500);
        }
        site.pass(5_000);
        site.assert_one_cluster();

        // They remember it while the new cluster is down.
        (0..NODES).for_each(|place| site.crash(place, Crash::Kill));
        (0..2).for_each(|place| site.boot(place));
        site.pass(4_000);
        site.assert_one_cluster();
    }
}

/// The recovery ran on a clone that could reach no member. The clone then takes the last member's address.
#[apply(concurrent_test!)]
fn a_recovered_clone_does_not_stop_a_cluster_that_restarts_member_by_member() {
    for seed in seeds() {
        let mut site = Site::serving(seed);
        site.crash(2, Crash::Kill);
        site.await_writes(0..2);
        site.recover_last();
        for place in [0, 1, 0] {
            site.pass_at_most(1_000);
            site.crash(place, Crash::Kill);
            site.pass_at_most(6_000);
            site.boot(place);
            site.await_writes(0..2);
        }
    }
}
