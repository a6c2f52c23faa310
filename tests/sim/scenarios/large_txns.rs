//! Directed runs with transactions of more than 1,024 operations. The invariants compare each replica and each response
//! with the reference.

use quorate::types::limits::TXN_OPERATIONS_MAX;

use super::{READY, Scenario};
use crate::sim::plan::{Fault, Plan};
use crate::sim::run_through;

const OPERATIONS: usize = TXN_OPERATIONS_MAX + 1;

#[apply(concurrent_test!)]
fn large_transactions_are_applied_once_across_a_snapshot_and_a_power_cut_of_the_leader() {
    let (cut, end) = (READY + 100, READY + 2_000);
    let faults =
        vec![(READY, Fault::Snapshot { place: 0 }), (cut, Fault::PowerCut { place: 0, kept: 500, back_after: 1_500 })];
    let plan = Scenario::far(3, &[1], &[2]).without_leases().plan(end, faults);
    let measures = run_through(&Plan { writer_operations: OPERATIONS, ..plan }).measures;
    assert!(measures.elections_in(cut..end) > 0);
    assert!(measures.writes.iter().any(|write| write.answered < cut));
    assert!(measures.writes.iter().any(|write| write.sent > cut));
}
