//! A removed member that comes back. The world checks that it does not join by itself, and plays the operator.

use super::{READY, Scenario};
use crate::sim::plan::Fault;

#[apply(concurrent_test!)]
fn a_removed_member_that_starts_again_votes_only_after_an_operator_adds_it() {
    let (back, end) = (READY + 2_000, READY + 5_000);
    let faults = vec![(READY, Fault::Remove { place: 2 }), (back, Fault::Join { place: 2 })];
    let measures = Scenario::local(&[0], &[]).run(end, faults);
    assert_eq!((measures.voters_at(back), measures.voters_at(end)), (Some(2), Some(3)));
}
