//! Directed runs in which a member serves reads while it lacks acknowledged writes. The invariants reject a stale read.

use std::time::Duration;

use quorate::internals::node::Consistency;

use super::{READY, RTT, Scenario};
use crate::sim::episodes::{Schedule, resets, slow_disks};
use crate::sim::geography::Geography;
use crate::sim::network::MachineIndex;
use crate::sim::plan::{Fault, MACHINES, Plan};
use crate::sim::run_through;
use crate::sim::store::StoreBehaviour;
use crate::sim::witness::{ADDED, ARMED};

/// The step at which machine 0 loses its connections, and for how long.
const RESET: u64 = READY + 1_800;
const RESET_STEPS: u64 = 700;

/// Lets `majority` replace machine 0, and write, before machine 0 notices that it has no quorum.
fn check_unnoticed_failover(scenario: Scenario, majority: &[MachineIndex], faults: Schedule) {
    let mut scenario = scenario.without_leases();
    scenario.settings.geography = Geography::LOCAL;
    let faults = [faults, resets(RESET, 0, majority.iter().copied(), RESET_STEPS)].concat();
    // A forwarded write that is in flight at the reset would raise the read index, and so block the reads.
    let starts = [vec![RESET + 1; scenario.writers.len()], vec![RESET - 100]].concat();
    let measures = scenario.run_with_starts(&starts, RESET + RESET_STEPS, faults).measures;
    assert!(measures.leader_at(RESET) == Some(0) && measures.voters_at(RESET) == Some(2 * majority.len() - 1));
    assert!(measures.reads.iter().any(|read| (RESET - 100..RESET).contains(&read.answered)));
    assert!(measures.writes.iter().any(|write| write.sent > RESET && write.answered < RESET + 400));
}

#[apply(concurrent_test!)]
fn a_replaced_leader_serves_no_read() {
    check_unnoticed_failover(Scenario::local(&[1, 2], &[0]), &[1, 2], Vec::new());
    check_unnoticed_failover(Scenario::far(3, &[1, 2], &[0]), &[1, 2], Vec::new());
}

#[apply(concurrent_test!)]
fn a_learner_does_not_confirm_the_read_index_of_a_deposed_leader() {
    let learner = vec![(READY, Fault::Join { place: 3 }), (READY + 1_200, Fault::Vote { place: 3, votes: false })];
    let faults = [learner, resets(RESET, 3, [1, 2], RESET_STEPS)].concat();
    check_unnoticed_failover(Scenario::local(&[1, 2], &[3]), &[1, 2], faults);
}

/// Machine 1 can call all members, but only the replaced leader can call it.
#[apply(concurrent_test!)]
fn a_follower_of_the_new_leader_does_not_confirm_the_read_index_of_the_deposed_leader() {
    let faults = (2..5).map(|from| (RESET, Fault::Reset { from, to: 1, steps: RESET_STEPS })).collect();
    let mut scenario = Scenario::local(&[2, 3, 4], &[1]);
    scenario.settings.founders = 5;
    check_unnoticed_failover(scenario, &[2, 3, 4], faults);
}

/// The followers miss the last commits of the old leader, and slow disks delay the first commit of the new one.
#[apply(concurrent_test!)]
fn a_new_leader_serves_no_read_before_it_has_committed_an_entry() {
    let (cut, steps) = (READY + 500, 2_400);
    let faults = [vec![(cut, Fault::Partition { side: vec![0], steps })], slow_disks(cut, [1, 2], 200, steps)];
    let measures = Scenario::far(3, &[0; 6], &[1, 2]).run(cut + steps, faults.concat());
    assert!(measures.reads.iter().any(|read| read.sent > cut && read.answered < cut + steps));
}

#[apply(concurrent_test!)]
fn a_bounded_read_counts_the_delay_of_the_leaders_response() {
    let reader_consistency = Consistency::Bounded { max_staleness: Duration::from_millis(10) };
    let slow = Fault::SlowLink { from: 0, to: 1, delay: 40, steps: 1_000 };
    let plan = Scenario::far(3, &[0; 6], &[1]).without_leases().plan(READY + 1_000, vec![(READY, slow)]);
    assert!(run_through(&Plan { reader_consistency, ..plan }).measures.reads.len() >= 5);
}

/// The test needs many readers, because each one blocks at its first read with a `min_revision`.
#[apply(concurrent_test!)]
fn a_clock_that_is_set_back_does_not_extend_the_bound_of_a_read() {
    let reader_consistency = Consistency::Bounded { max_staleness: Duration::from_millis(15) };
    for cut in [READY, READY + 7, READY + 14] {
        let faults = vec![
            (cut, Fault::Partition { side: vec![1], steps: 200 }),
            (cut + 2, Fault::Clock { place: 1, by_ms: -60_000 }),
        ];
        let plan = Scenario::local(&[0], &[1; 48]).without_leases().plan(cut + 200, faults);
        let measures = run_through(&Plan { reader_consistency, ..plan }).measures;
        assert!(measures.reads.iter().any(|read| (cut - 30..cut).contains(&read.answered)));
        assert!(measures.writes.iter().any(|write| write.sent > cut && write.answered < cut + 50));
    }
}

/// There are more readers than rounds in flight, so some reads arrive when no round may begin.
#[apply(concurrent_test!)]
fn a_read_does_not_use_a_confirmation_that_began_before_it() {
    let starts: Vec<u64> = (0..16).map(|nth| READY + 5 * nth).collect();
    let scenario = Scenario::far(3, &[0; 4], &[1; 12]).without_leases();
    let measures = scenario.run_with_starts(&starts, READY + 400, Vec::new()).measures;
    assert!(measures.writes.len() >= 10 && measures.reads.len() >= 30);
}

/// No entry is written during the cut. So machine 1 does not lag, and gets a grant before the witness is released.
#[apply(concurrent_test!)]
fn a_commit_with_the_witness_waits_for_a_reader_that_is_no_replica() {
    let healed = ARMED + 4_000;
    let mut scenario = Scenario::far(2, &[0], &[1]);
    scenario.settings.geography = Geography::two_sites(|| RTT / 2 - 2);
    scenario.settings.local_reads = [true; MACHINES];
    let faults =
        vec![(ADDED, Fault::SetWitness(true)), (ARMED, Fault::Partition { side: vec![1], steps: healed - ARMED })];
    let store = StoreBehaviour { delay: (10, 20), refused: 0, unanswered: 0 };
    let plan = Plan { store, clients_from: healed + 750, ..scenario.plan(healed + 1_000, faults) };
    let measures = run_through(&plan).measures;
    assert!(measures.engagements > 0 && measures.fast_paths.local_reads > 0 && !measures.writes.is_empty());
}
