//! Directed runs for local reads. The invariants reject a stale read.

use super::{READY, RTT, Scenario};
use crate::sim::episodes::{Schedule, resets, slow_disks};
use crate::sim::geography::{RATE_MAX, TRUE_RATE};
use crate::sim::measures::{Measures, latency};
use crate::sim::network::MachineIndex;
use crate::sim::plan::{Fault, MACHINES, Plan};
use crate::sim::run_through;

/// By this step, the transfer to machine 0 has outwaited the first grants, and the readers have new ones.
const GRANTED: u64 = READY + 1_000;

/// The most steps that a read takes without a round trip.
const LOCAL: u64 = 2;

impl Scenario {
    fn with_local_reads(mut self) -> Self {
        self.settings.local_reads = [true; MACHINES];
        self
    }

    /// The leader's clock is as fast as allowed, so that its grants expire as early as possible.
    fn with_fast_leader(mut self) -> Self {
        self.settings.geography.clock_rates = [RATE_MAX, TRUE_RATE, TRUE_RATE, TRUE_RATE, TRUE_RATE];
        self
    }

    /// Clients that start after a fault find no entry in flight, for which a read would wait.
    fn run_readers(self, clients_from: u64, steps: u64, faults: Schedule) -> Measures {
        let report =
            run_through(&Plan { clients_from, read_interval: 7, ..self.with_local_reads().plan(steps, faults) });
        println!("{report}\nelections: {:?}", report.measures.elections);
        assert_eq!(report.measures.leader_at(GRANTED), Some(0));
        report.measures
    }
}

fn is_local(measures: &Measures, place: MachineIndex, from: u64) -> bool {
    latency(&measures.reads, place, from..from + 200, 100) <= LOCAL
}

fn first_write(measures: &Measures) -> u64 {
    measures.writes.first().expect("no write succeeded").answered
}

#[apply(concurrent_test!)]
fn reads_take_no_round_trip_at_voters_and_learners() {
    let calm = GRANTED + 2_000..GRANTED + 3_200;
    let learner = vec![(GRANTED, Fault::Vote { place: 4, votes: false })];
    let measures = Scenario::far(5, &[], &[0, 1, 2, 4]).run_readers(calm.start, calm.end, learner);
    assert_eq!(measures.voters_at(calm.start), Some(4));
    assert!([0, 1, 2, 4].into_iter().all(|place| latency(&measures.reads, place, calm.clone(), 100) <= LOCAL));
}

#[apply(concurrent_test!)]
fn a_write_at_the_leader_takes_one_round_trip_and_delays_reads_by_half_of_one() {
    let calm = GRANTED..GRANTED + 1_200;
    let measures = Scenario::far(3, &[0], &[0, 1, 2]).run_readers(calm.start, calm.end, Vec::new());
    assert!(latency(&measures.writes, 0, calm.clone(), 50) < RTT + 10);
    assert!((0..3).all(|place| latency(&measures.reads, place, calm.clone(), 100) < RTT * 2 / 3));
}

#[apply(long_tier!)]
#[apply(concurrent_test!)]
fn a_write_at_a_follower_takes_one_and_a_half_round_trips() {
    let calm = GRANTED..GRANTED + 1_000;
    for voters in [3, 5] {
        let measures = Scenario::far(voters, &[1], &[0, 2]).run_readers(calm.start, calm.end, Vec::new());
        assert!(latency(&measures.writes, 1, calm.clone(), 50) < RTT * 3 / 2 + 10);
    }
}

#[apply(concurrent_test!)]
fn a_reader_waits_for_an_entry_whose_commit_it_has_not_heard_of() {
    let slow = |from, delay| (GRANTED, Fault::SlowLink { from, to: 2, delay, steps: 800 });
    // With a timely flush notice of the other reader, machine 2 would commit each entry as it arrives.
    let measures = Scenario::local(&[0], &[2]).run_readers(GRANTED, GRANTED + 800, vec![slow(0, 20), slow(1, 100)]);
    assert!(latency(&measures.reads, 2, GRANTED..GRANTED + 800, 100) >= 15);
    assert!(measures.writes.len() >= 5 && latency(&measures.reads, 2, GRANTED..GRANTED + 800, 0) <= LOCAL);
}

/// In the second fault, the reader still reaches the leader, and asks for more grants. Their index is that of an
/// entry that the reader lacks, so only its first reads are local.
#[apply(concurrent_test!)]
fn a_reader_that_gets_no_entries_stalls_writes_once_for_less_than_a_second() {
    let (steps, end) = (2_000, GRANTED + 2_000);
    for fault in [Fault::Partition { side: vec![2], steps }, Fault::BlockCalls { from: 0, to: 2, steps }] {
        for scenario in [Scenario::local(&[0], &[2]), Scenario::far(3, &[1], &[2])] {
            let measures = scenario.with_fast_leader().run_readers(GRANTED + 1, end, vec![(GRANTED, fault.clone())]);
            assert!(latency(&measures.reads, 2, GRANTED..end, 0) <= LOCAL && first_write(&measures) < GRANTED + 1_000);
            assert!(measures.longest_outage(first_write(&measures)..end) < 3 * RTT);
        }
    }
}

#[apply(concurrent_test!)]
fn a_grant_counts_from_its_request() {
    let faults = vec![
        (GRANTED, Fault::SlowLink { from: 0, to: 2, delay: 250, steps: 1_200 }),
        (GRANTED, Fault::BlockCalls { from: 0, to: 2, steps: 1_200 }),
        (GRANTED + 110, Fault::BlockCalls { from: 2, to: 0, steps: 1_100 }),
    ];
    let measures = Scenario::local(&[0], &[2]).with_fast_leader().run_readers(GRANTED + 110, GRANTED + 1_200, faults);
    assert!(is_local(&measures, 2, GRANTED + 110) && first_write(&measures) < GRANTED + 800);
}

#[apply(concurrent_test!)]
fn a_grant_expires_while_its_reader_is_suspended() {
    let faults = vec![
        (GRANTED, Fault::Partition { side: vec![2], steps: 1_500 }),
        (GRANTED + 210, Fault::Suspend { place: 2, steps: 800 }),
    ];
    let measures = Scenario::local(&[0], &[2]).run_readers(GRANTED + 1, GRANTED + 1_500, faults);
    assert!(is_local(&measures, 2, GRANTED) && first_write(&measures) < GRANTED + 1_000);
}

#[apply(concurrent_test!)]
fn the_grants_of_a_leader_in_a_minority_expire_before_another_is_elected() {
    let mut scenario = Scenario::local(&[2, 3, 4], &[1]);
    scenario.settings.founders = 5;
    scenario.settings.geography.clock_rates = [TRUE_RATE, TRUE_RATE, RATE_MAX, RATE_MAX, RATE_MAX];
    let faults = [0, 1].map(|place| resets(GRANTED, place, 2..5, 1_400)).concat();
    let measures = scenario.run_readers(GRANTED + 1, GRANTED + 1_400, faults);
    assert!(is_local(&measures, 1, GRANTED) && first_write(&measures) < GRANTED + 1_000);
}

#[apply(concurrent_test!)]
fn a_leadership_transfer_outwaits_the_grants() {
    let faults =
        vec![(GRANTED, Fault::Partition { side: vec![1], steps: 1_200 }), (GRANTED, Fault::Transfer { to: 2 })];
    let measures = Scenario::local(&[2], &[1]).run_readers(GRANTED + 50, GRANTED + 1_200, faults);
    assert!(is_local(&measures, 1, GRANTED + 50) && measures.leader_at(GRANTED + 1_000) == Some(2));
}

/// A sole voter commits without its readers.
#[apply(concurrent_test!)]
fn no_grant_is_valid_once_the_leader_is_the_only_voter() {
    let shrunk = GRANTED + 2_000;
    for cut in [shrunk + 100, shrunk + 1_800] {
        let faults = vec![
            (GRANTED, Fault::Vote { place: 2, votes: false }),
            (shrunk, Fault::Vote { place: 1, votes: false }),
            (cut, Fault::Partition { side: vec![2], steps: 1_500 }),
        ];
        let measures = Scenario::local(&[0], &[2]).run_readers(cut + 1, cut + 1_500, faults);
        assert!(measures.voters_at(cut + 1_500) == Some(1) && first_write(&measures) < cut + 1_000);
    }
}

#[apply(concurrent_test!)]
fn a_slow_reader_loses_its_grant_until_it_has_kept_up_again() {
    let (slow, recovered) = (GRANTED + 1_000..GRANTED + 2_500, GRANTED + 5_500..GRANTED + 6_000);
    let faults = slow_disks(GRANTED, [2], 200, slow.end - GRANTED);
    let measures = Scenario::local(&[0], &[2]).run_readers(GRANTED, recovered.end, faults);
    assert!(latency(&measures.writes, 0, slow, 100) < 20);
    assert!(latency(&measures.reads, 2, recovered, 0) <= LOCAL);
}

#[apply(concurrent_test!)]
fn a_read_asks_the_leader_if_the_last_entry_is_slow_to_commit() {
    let slow = GRANTED..GRANTED + 1_000;
    let measures =
        Scenario::local(&[0], &[2]).run_readers(slow.start, slow.end, slow_disks(slow.start, 0..3, 1_200, 1_000));
    assert!(first_write(&measures) > slow.end && latency(&measures.reads, 2, slow, 100) < 150);
}

#[apply(long_tier!)]
#[apply(concurrent_test!)]
fn a_planned_restart_of_a_reader_stalls_no_write() {
    let restart = vec![(GRANTED + 100, Fault::Restart { place: 2, back_after: 300 })];
    let measures = Scenario::far(3, &[0], &[]).run_readers(GRANTED, GRANTED + 2_500, restart);
    assert!(measures.longest_outage(GRANTED..GRANTED + 2_500) < 3 * RTT);
}

#[apply(long_tier!)]
#[apply(concurrent_test!)]
fn reads_take_the_round_trip_without_read_leases() {
    let plan = Scenario::far(3, &[0], &[1]).with_local_reads().without_leases().plan(GRANTED, Vec::new());
    let measures = run_through(&plan).measures;
    assert!(measures.reads.len() >= 5 && measures.fast_paths.local_reads == 0);
}
