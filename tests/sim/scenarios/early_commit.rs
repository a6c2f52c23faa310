//! Directed runs in which a follower has a quorum of flush notices, and must still wait for the leader's response.

use super::{READY, RTT, Scenario, hold};
use crate::sim::network::holds::RequestKind::{Append, FlushNotice};
use crate::sim::plan::Fault;

/// Only an early commit can acknowledge the write in time, because the leader gets no acknowledgement until `end`.
#[apply(concurrent_test!)]
fn a_follower_commits_nothing_early_once_a_membership_change_follows_the_entry() {
    let (notified, end) = (READY + 2 * RTT, READY + 6 * RTT);
    for has_change in [false, true] {
        let mut faults = [hold(FlushNotice, 0, &[1], READY..notified), hold(Append, 0, &[2], READY..end)].concat();
        faults.push((READY + 10, Fault::SlowLink { from: 1, to: 0, delay: end - READY, steps: end - READY }));
        faults.extend(has_change.then_some((READY + 40, Fault::ForceDemotion { place: 2 })));
        let scenario = Scenario::far(3, &[1], &[]).without_leases();
        let measures = scenario.run_with_starts(&[READY], end, faults).measures;
        assert!(measures.holds.have_delayed(FlushNotice, 0, 1));
        assert_eq!(measures.writes[0].answered >= end, has_change, "{:?}", measures.writes[0]);
    }
}

/// With this many writers, some forwarded writes are in flight when the quarantine begins.
#[apply(concurrent_test!)]
fn a_quarantined_follower_does_not_respond_with_its_own_outcomes() {
    let corrupted = READY + 600;
    let faults = vec![(READY, Fault::Snapshot { place: 1 }), (corrupted, Fault::Corrupt { place: 1 })];
    let scenario = Scenario::far(3, &[1; 8], &[]).without_leases();
    let measures = scenario.run_with_starts(&[corrupted; 8], corrupted + 2_000, faults).measures;
    let (quarantined, before) = measures.early_commits_in_quarantine[0];
    assert!(
        before > 0 && measures.writes.iter().any(|write| (quarantined - RTT..quarantined).contains(&write.answered))
    );
    assert_eq!(measures.early_commits_in_quarantine.last(), Some(&(quarantined + RTT, before)));
}
