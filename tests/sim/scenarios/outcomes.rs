//! Directed runs in which writes are in flight during a failure. The invariants reject a wrong outcome.

use super::{READY, Scenario, hold};
use crate::sim::episodes::slow_disks;
use crate::sim::network::holds::RequestKind::PreVote;
use crate::sim::plan::Fault;
use crate::sim::run_through;

/// Each commit needs machine 1. About every other failure of its disk hits the log.
#[apply(concurrent_test!)]
fn a_failed_fsync_acknowledges_no_write() {
    let steps = 9_000;
    let failures = (100..steps).step_by(1_500).map(|at| (READY + at, Fault::DiskFailure { place: 1, back_after: 1 }));
    let cut = (READY, Fault::Partition { side: vec![2], steps });
    // On a slow disk, an append is nearly always among the writes that fail.
    let faults = failures.chain([cut]).chain(slow_disks(READY, [1], 30, steps)).collect();
    let report = run_through(&Scenario::local(&[0], &[]).without_leases().plan(READY + steps, faults));
    assert!(report.crashes > 0, "{report}");
}

/// The leader dies after it has replicated a forwarded write. Machine 1 campaigns, and so repeats the write, but gets
/// no vote before the deadline. The next leader commits the first attempt.
#[apply(concurrent_test!)]
fn a_write_is_not_rejected_because_its_second_attempt_finds_no_leader() {
    let (killed, steps) = (READY + 100, 2_000);
    let faults = [
        slow_disks(killed - 60, [1, 2], 80, 50),
        slow_disks(killed, [2], steps, 1_200),
        vec![
            (killed, Fault::Kill { place: 0, back_after: steps }),
            (killed, Fault::BlockCalls { from: 2, to: 1, steps }),
        ],
    ];
    let measures = Scenario::local(&[1], &[]).without_leases().run(killed + steps, faults.concat());
    assert_eq!(measures.elections_in(killed..killed + 1_500), 0);
    assert!(measures.elections_in(killed..u64::MAX) > 0);
}

/// The first write waits in the queue of machine 1 until its deadline. That machine is elected afterwards.
#[apply(concurrent_test!)]
fn a_write_that_was_rejected_without_a_leader_is_not_proposed_by_the_next() {
    let [sent, expired, elected, end] = [800, 2_300, 2_400, 3_200].map(|steps| READY + steps);
    let faults = [
        vec![(READY + 5, Fault::Kill { place: 0, back_after: end })],
        hold(PreVote, 1, &[2], READY..elected),
        hold(PreVote, 2, &[1], READY..end),
    ];
    let measures = Scenario::local(&[1], &[]).without_leases().run_with_starts(&[sent], end, faults.concat()).measures;
    assert_eq!((measures.elections_in(READY..elected), measures.leader_at(end)), (0, Some(1)));
    // A client repeats a write with an unknown outcome, and drops a rejected one.
    assert!(measures.writes[0].sent >= expired, "{:?}", measures.writes[0]);
}

/// The leader responds before the client's deadline, and the followers flush the entry after it.
#[apply(concurrent_test!)]
fn a_forwarded_write_that_times_out_at_the_leader_is_not_reported_as_rejected() {
    let [sent, expired, end] = [5, 1_505, 2_200].map(|steps| READY + steps);
    let faults = slow_disks(READY, [1, 2], 1_700, 100);
    let measures = Scenario::local(&[1], &[]).without_leases().run_with_starts(&[sent], end, faults).measures;
    assert_eq!(measures.elections_in(READY..end), 0);
    assert!(measures.writes[0].sent == sent && measures.writes[0].answered > expired, "{:?}", measures.writes[0]);
}

/// The leader commits the write with machine 2, and dies. Machine 1 sees only a broken connection, and then no leader.
#[apply(concurrent_test!)]
fn a_forwarded_write_whose_response_is_lost_is_not_reported_as_rejected() {
    let [sent, killed, elected, end] = [5, 40, 2_000, 3_000].map(|steps| READY + steps);
    let faults = [
        vec![
            (READY, Fault::OneWay { from: 0, to: 1, steps: killed - READY }),
            (killed, Fault::Reset { from: 1, to: 0, steps: 1 }),
            (killed, Fault::Kill { place: 0, back_after: end }),
        ],
        hold(PreVote, 1, &[2], READY..elected),
        hold(PreVote, 2, &[1], READY..elected),
    ];
    let measures = Scenario::local(&[1], &[]).without_leases().run_with_starts(&[sent], end, faults.concat()).measures;
    assert_eq!(measures.elections_in(READY..elected), 0);
    // A client repeats a write with an unknown outcome, and drops a rejected one.
    assert!(measures.writes[0].sent == sent && measures.writes[0].answered >= elected, "{:?}", measures.writes[0]);
}
