//! Decides whether failed calls leave this voter without a quorum, although it can still send heartbeats.

use std::collections::BTreeMap;

use super::report::{HealthReport, for_new_connections, has_successor};
use crate::raft::health::contacts::Contacts;
use crate::raft::membership::quorum::{is_quorum, witness_of};
use crate::raft::types::StoredMembership;
use crate::types::NodeId;

/// This node's own failed connection checks count from this number on. By then, the other voters have reported a fault
/// that they share, such as one of DNS.
const OWN_FAILED_CHECKS_MIN: u32 = 2;

/// Also restarts the count of failed checks while the fault is shared, because this node may see its end last.
pub(super) fn are_calls_blocked(
    me: NodeId,
    contacts: &Contacts,
    own: &HealthReport,
    reports: &BTreeMap<NodeId, HealthReport>,
    membership: &StoredMembership,
) -> bool {
    let witness = witness_of(membership);
    let checked = for_new_connections(reports);
    let others_fail = reports.values().any(|report| !report.unconnectable.is_empty());
    if others_fail && !has_successor(&checked, membership, None) {
        for id in &own.unconnectable {
            contacts.reset_failed_checks(*id);
        }
    }
    let others_connect = has_successor(&checked, membership, witness);
    let fails_inbound = |id: &NodeId| reports.get(id).is_some_and(|report| report.unconnectable.contains(&me));
    let fails_outbound = |id: &NodeId| contacts.failed_checks(*id) >= OWN_FAILED_CHECKS_MIN;
    let is_blocked = |id: &NodeId| others_connect && (fails_inbound(id) || fails_outbound(id));
    let callers = own.reaches.iter().copied().filter(|id| contacts.is_called_by(*id) && !is_blocked(id));
    // With the witness, each of two sites is a quorum. Neither is the better one, unless this node can reach neither
    // the other site nor the store.
    let witness = witness.filter(|_| own.has_witness_vote || !own.reaches.iter().any(fails_outbound));
    !is_quorum(membership, &callers.chain([me]).chain(witness).collect())
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::time::Duration;

    use super::*;
    use crate::types::Member;

    const ME: NodeId = NodeId::new(1);

    /// A voter and its healthy peers.
    struct Voter {
        contacts: Contacts,
        own: HealthReport,
        reports: BTreeMap<NodeId, HealthReport>,
        membership: StoredMembership,
    }

    impl Voter {
        /// An even number of voters gets a witness.
        fn among(count: u64) -> Self {
            let voters: BTreeSet<NodeId> = (1..=count).map(NodeId::new).collect();
            let mut members: BTreeMap<_, _> = voters.iter().map(|id| (*id, Member::default())).collect();
            if count.is_multiple_of(2) {
                members.insert(NodeId::new(9), Member { name: Member::WITNESS_NAME.into(), ..Member::default() });
            }
            let membership = openraft::Membership::new(vec![members.keys().copied().collect()], members).unwrap();
            let report = |id| HealthReport {
                reaches: &voters - &BTreeSet::from([id]),
                may_campaign: true,
                has_witness_vote: true,
                ..HealthReport::default()
            };
            let contacts = Contacts::default();
            let own = report(ME);
            for id in &own.reaches {
                contacts.responded(*id, Duration::ZERO);
                contacts.note_call(*id);
            }
            let reports = own.reaches.iter().map(|id| (*id, report(*id))).collect();
            Self { contacts, own, reports, membership: StoredMembership::new(None, membership) }
        }

        fn is_blocked_after_failed_check(&mut self) -> bool {
            self.own.unconnectable.clone_from(&self.own.reaches);
            for id in &self.own.reaches {
                self.contacts.note_connection_check(*id, true);
            }
            are_calls_blocked(ME, &self.contacts, &self.own, &self.reports, &self.membership)
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_fault_that_all_voters_share_blocks_none_at_its_start_or_its_end() {
        for count in 2..=5 {
            let mut voter = Voter::among(count);
            voter.own.has_witness_vote = false;
            assert!(!voter.is_blocked_after_failed_check(), "the others have not checked yet");
            let healthy = voter.reports.clone();
            for report in voter.reports.values_mut() {
                report.unconnectable.clone_from(&report.reaches);
            }
            assert!(!voter.is_blocked_after_failed_check());
            assert!(!voter.is_blocked_after_failed_check());
            voter.reports = healthy;
            assert!(!voter.is_blocked_after_failed_check(), "this check may have begun during the fault");
            assert!(voter.is_blocked_after_failed_check());
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_site_that_cannot_connect_is_blocked_only_if_it_cannot_reach_the_witness_either() {
        for reaches_store in [true, false] {
            let mut voter = Voter::among(2);
            voter.own.has_witness_vote = reaches_store;
            assert!(!voter.is_blocked_after_failed_check());
            assert_eq!(voter.is_blocked_after_failed_check(), !reaches_store);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_voter_is_blocked_although_its_successor_needs_the_witness() {
        let mut voter = Voter::among(4);
        let stopped = NodeId::new(4);
        voter.own.reaches.remove(&stopped);
        voter.reports.remove(&stopped);
        assert!(!voter.is_blocked_after_failed_check());
        assert!(voter.is_blocked_after_failed_check());
    }
}
