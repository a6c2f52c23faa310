//! The liveness invariant: while one member or site half works, every other member accepts writes within a limit.
//!
//! The table has each fault at each kind of member or site, in each layout, with and without local reads. Zones are
//! 50 ms apart. A short run takes a sample. `QUORATE_SIM_CELL` selects the cells whose printed name contains its text.

use std::time::Duration;

use quorate::internals::raft::Timers;

use super::{FORMED, RTT, Scenario};
use crate::scale::short_or_long;
use crate::sim::episodes::{Schedule, slow_disks};
use crate::sim::geography::Geography;
use crate::sim::measures::Measures;
use crate::sim::network::MachineIndex;
use crate::sim::plan::{Fault, MACHINES, Plan};
use crate::sim::run_through;
use crate::sim::store::StoreBehaviour;
use crate::sim::witness::{ADDED, ARMED};

/// The default timers of `quorate serve` and of `quorate etcd`, as the round trip from which they are derived.
const SERVE: Duration = Duration::from_millis(10);
const ETCD: Duration = Duration::from_millis(100);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum HalfFailure {
    BlockedInbound,
    BlockedOutbound,
    OneLinkCut,
    Flapping,
    SlowLink,
    HangingDisk,
    SlowDisk,
    HungServing,
    /// Inbound calls are blocked, and the responses of two members too. It is not in the table.
    PartlyCut,
}

use HalfFailure::{
    BlockedInbound, BlockedOutbound, Flapping, HangingDisk, HungServing, OneLinkCut, SlowDisk, SlowLink,
};

const FAILURES: [HalfFailure; 8] =
    [BlockedInbound, BlockedOutbound, OneLinkCut, Flapping, SlowLink, HangingDisk, SlowDisk, HungServing];

#[derive(Debug, Clone, Copy)]
struct Cell {
    voters: usize,
    failure: HalfFailure,
    /// The member or site that fails. Machine 0 leads.
    faulty: &'static [MachineIndex],
    has_local_reads: bool,
    timers: Duration,
}

impl Cell {
    fn has_witness(self) -> bool {
        self.voters.is_multiple_of(2)
    }

    fn election_timeout(self) -> u64 {
        Timers::for_rtt(self.timers).election_max.as_millis() as u64
    }

    fn others(self) -> Vec<MachineIndex> {
        (0..self.voters).filter(|place| !self.faulty.contains(place)).collect()
    }

    /// The faulty end and the other end of each link that fails.
    fn links(self) -> Vec<(MachineIndex, MachineIndex)> {
        let links = self.faulty.iter().flat_map(|one| self.others().into_iter().map(|other| (*one, other)));
        links.take(if self.failure == OneLinkCut { 1 } else { usize::MAX }).collect()
    }

    fn faults(self, steps: u64) -> Schedule {
        let slow = self.election_timeout() + 200;
        let outbound = self.links().into_iter();
        let inbound = outbound.clone().map(|(from, to)| (to, from));
        let both = outbound.clone().chain(inbound.clone());
        let flap = |at| (at, Fault::Partition { side: self.faulty.to_vec(), steps: 1_000 });
        match self.failure {
            BlockedInbound => inbound.map(|(from, to)| (ARMED, Fault::BlockCalls { from, to, steps })).collect(),
            BlockedOutbound => outbound.map(|(from, to)| (ARMED, Fault::BlockCalls { from, to, steps })).collect(),
            HalfFailure::PartlyCut => {
                let cuts = inbound.clone().take(2).map(|(from, to)| (ARMED, Fault::OneWay { from, to, steps }));
                cuts.chain(inbound.map(|(from, to)| (ARMED, Fault::BlockCalls { from, to, steps }))).collect()
            }
            OneLinkCut => both.map(|(from, to)| (ARMED, Fault::OneWay { from, to, steps })).collect(),
            Flapping => (ARMED..ARMED + steps).step_by(2_000).map(flap).collect(),
            SlowLink => both.map(|(from, to)| (ARMED, Fault::SlowLink { from, to, delay: slow / 2, steps })).collect(),
            HangingDisk => slow_disks(ARMED, self.faulty.iter().copied(), steps, steps),
            SlowDisk => slow_disks(ARMED, self.faulty.iter().copied(), slow, steps),
            HungServing => self.faulty.iter().map(|&place| (ARMED, Fault::HangServing { place, steps })).collect(),
        }
    }

    /// The groups of which one must serve. If only links fail, either end may count as the faulty one.
    fn majorities(self) -> Vec<Vec<MachineIndex>> {
        let without = |end| (0..self.voters).filter(|place| *place != end).collect();
        match self.failure {
            OneLinkCut => vec![without(self.links()[0].0), without(self.links()[0].1)],
            HangingDisk | SlowDisk | HungServing => vec![self.others()],
            _ if 2 * self.faulty.len() == self.voters => vec![self.others(), self.faulty.to_vec()],
            _ => vec![self.others()],
        }
    }

    fn run(self, steps: u64) -> Measures {
        let mut scenario = Scenario::far(self.voters, &Vec::from_iter(0..self.voters), &[]);
        let (settings, mut faults) = (&mut scenario.settings, self.faults(steps));
        settings.timers = Timers::for_rtt(self.timers);
        settings.has_serving_runtime = self.failure == HungServing;
        (settings.read_leases, settings.local_reads) = (self.has_local_reads, [self.has_local_reads; MACHINES]);
        faults.push((FORMED, Fault::ModelTcp { round_trip: RTT }));
        if self.has_witness() {
            settings.geography = Geography::two_sites(|| RTT / 2 - 2);
            faults.push((ADDED, Fault::SetWitness(true)));
        }
        let store = StoreBehaviour { delay: (10, 20), refused: 0, unanswered: 0 };
        let plan = Plan { store, clients_from: ARMED - 400, ..scenario.plan(ARMED + steps, faults) };
        let measures = run_through(&plan).measures;
        assert_eq!((measures.leader_at(ARMED), measures.voters_at(ARMED)), (Some(0), Some(self.voters | 1)));
        measures
    }

    fn is_live(self) -> bool {
        let limit = match (self.has_witness(), self.failure) {
            (true, _) => 10_000,
            // The delay of the link grows with the election timeout, and the last heartbeat arrives that much later.
            (false, SlowLink) => 3 * self.election_timeout(),
            (false, _) => 3_000,
        };
        // A leader with hung serving threads commits forwarded writes, and is replaced later.
        let steps = limit + 3_500 + if self.failure == HungServing { 3 * self.election_timeout() } else { 0 };
        // A member behaves differently once it counts as cut off, so a long run continues well after that.
        let steps = steps + short_or_long(0, limit);
        let measures = self.run(steps);
        let outage = |group: Vec<_>| {
            group.into_iter().map(|place| measures.longest_outage_at(place, ARMED..ARMED + steps)).max()
        };
        let outage = self.majorities().into_iter().filter_map(outage).min().unwrap();
        let elections = measures.elections_in(ARMED..ARMED + steps);
        println!("{self:?}: no write for {outage} steps, {elections} elections");
        let is_hung = |leader| self.failure == HungServing && self.faulty.contains(&leader);
        outage <= limit
            && !measures.leader_at(ARMED + steps).is_some_and(is_hung)
            && (elections == 0 || self.faulty.contains(&0) || self.has_witness())
    }
}

/// A short run has only the `sampled` failures of the first target, with local reads.
fn check(timers: Duration, voters: usize, targets: &[&'static [MachineIndex]], sampled: &[HalfFailure]) {
    let mut failed = Vec::new();
    for (faulty, failure) in targets.iter().flat_map(|faulty| FAILURES.map(|failure| (*faulty, failure))) {
        for has_local_reads in [false, true] {
            let cell = Cell { voters, failure, faulty, has_local_reads, timers };
            let is_sampled = has_local_reads && faulty == targets[0] && sampled.contains(&failure);
            let is_selected = std::env::var("QUORATE_SIM_CELL").map(|text| format!("{cell:?}").contains(&text));
            failed.extend((is_selected.unwrap_or(short_or_long(is_sampled, true)) && !cell.is_live()).then_some(cell));
        }
    }
    assert!(failed.is_empty(), "{failed:?}");
}

#[apply(long_tier!)]
#[apply(concurrent_test!)]
fn three_voters_serve_within_three_seconds_of_a_half_failure() {
    check(SERVE, 3, &[&[0], &[1]], &[BlockedInbound, SlowLink, HangingDisk, HungServing]);
}

#[apply(long_tier!)]
#[apply(concurrent_test!)]
fn voters_with_etcds_timers_serve_soon_after_a_half_failure() {
    check(ETCD, 3, &[&[0], &[1]], &[BlockedInbound, SlowLink]);
    check(ETCD, 5, &[&[0, 3]], &[]);
    check(ETCD, 2, &[&[0], &[1]], &[]);
    check(ETCD, 4, &[&[0, 2]], &[SlowDisk]);
}

#[apply(long_tier!)]
#[apply(concurrent_test!)]
fn three_sites_serve_within_three_seconds_of_a_half_failure() {
    check(SERVE, 5, &[&[0, 3], &[1, 4], &[0], &[1], &[2], &[3]], &[BlockedInbound]);
}

#[apply(long_tier!)]
#[apply(concurrent_test!)]
fn a_blocked_leader_yields_although_it_hears_from_only_two_of_four_followers() {
    assert!(
        Cell { voters: 5, failure: HalfFailure::PartlyCut, faulty: &[0], has_local_reads: false, timers: SERVE }
            .is_live()
    );
}

#[apply(long_tier!)]
#[apply(concurrent_test!)]
fn two_voters_with_a_witness_serve_within_ten_seconds_of_a_half_failure() {
    check(SERVE, 2, &[&[0], &[1]], &[HangingDisk, SlowDisk]);
}

#[apply(long_tier!)]
#[apply(concurrent_test!)]
fn a_follower_that_cannot_call_the_leader_does_not_depose_it_with_the_witness() {
    let (faulty, steps) = (&[1], 20_000);
    let measures =
        Cell { voters: 2, failure: BlockedOutbound, faulty, has_local_reads: false, timers: SERVE }.run(steps);
    assert_eq!(measures.elections_in(ARMED..ARMED + steps), 0);
    assert!(measures.longest_outage_at(0, ARMED..ARMED + steps) < 1_000);
}

#[apply(long_tier!)]
#[apply(concurrent_test!)]
fn four_voters_with_a_witness_serve_within_ten_seconds_of_a_half_failure() {
    check(SERVE, 4, &[&[0, 2], &[1, 3], &[0], &[1], &[2]], &[HangingDisk]);
}
