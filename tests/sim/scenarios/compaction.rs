//! A directed run that interrupts a compaction of many batches. The invariants check what each member has kept.

use super::{READY, Scenario};
use crate::sim::machine::DiskBehaviour;
use crate::sim::plan::{Fault, Plan};
use crate::sim::run_through;

#[apply(concurrent_test!)]
fn a_compaction_continues_after_a_crash_between_its_batches() {
    let (compacted, steps) = (READY + 800, 1_600);
    // The pause before each batch spreads the removal over several kills.
    let behaviour = DiskBehaviour { sync: (0, 1), work: 100 };
    let mut faults = vec![(compacted, Fault::Compact { place: 0, kept: 1 })];
    for (place, first) in [(1, 200), (2, 400)] {
        faults.push((compacted, Fault::SlowDisk { place, behaviour, steps }));
        faults.extend((first..steps).step_by(400).map(|at| (compacted + at, Fault::Kill { place, back_after: 1 })));
    }
    let plan = Scenario::local(&[0, 0], &[]).without_leases().plan(compacted + steps, faults);
    let report = run_through(&Plan { writer_operations: 16, ..plan });
    assert_eq!((report.coverage.compactions, report.coverage.compacted), (1, 3), "{report}");
    assert!(report.crashes >= 5, "{report}");
}
