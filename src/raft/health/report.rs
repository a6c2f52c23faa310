//! What a member reports about its health, and whether the reports show a member that could lead.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::raft::membership::quorum::is_quorum;
use crate::raft::types::{LeaderId, StoredMembership};
use crate::types::NodeId;

/// The progress of log flushes and of apply. `Slow` lies between the other two, so that equal disks never get both of
/// those.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(in crate::raft) enum DiskHealth {
    #[default]
    Fast,
    /// A recent flush took more than a quarter of `Timers::failover_silence`, applying took all of it, or the member
    /// rejects entries.
    Slow,
    /// A flush has been waiting for all of that time, or applying for `Timers::leader_silence`.
    Stalled,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::raft) struct HealthReport {
    /// The candidate or leader that the member has voted for.
    pub(in crate::raft) vote: Option<LeaderId>,
    pub(in crate::raft) disk: DiskHealth,
    /// The voters that respond to its calls in time.
    pub(in crate::raft) reaches: BTreeSet<NodeId>,
    pub(in crate::raft) may_campaign: bool,
    /// Whether the witness would vote for it.
    pub(in crate::raft) has_witness_vote: bool,
    /// The voters that respond to probes, but not to a large request on a new connection.
    pub(in crate::raft) unconnectable: BTreeSet<NodeId>,
    /// The shortest recent round trip to each voter in `reaches`.
    pub(in crate::raft) rtts: BTreeMap<NodeId, Duration>,
}

/// Adds a report for each `unreached` voter. Assumes that its disk is fast, and that it can call its callers.
pub(super) fn infer_reports(reports: &mut BTreeMap<NodeId, HealthReport>, unreached: impl Iterator<Item = NodeId>) {
    for id in unreached {
        let callers = reports.iter().filter(|(_, report)| report.reaches.contains(&id));
        let reaches = callers.map(|(caller, _)| *caller).collect();
        reports.insert(id, HealthReport { reaches, ..HealthReport::default() });
    }
}

/// The reports as they would be without the connections that are open already.
pub(super) fn for_new_connections(reports: &BTreeMap<NodeId, HealthReport>) -> BTreeMap<NodeId, HealthReport> {
    let reduced =
        |report: &HealthReport| HealthReport { reaches: &report.reaches - &report.unconnectable, ..report.clone() };
    reports.iter().map(|(id, report)| (*id, reduced(report))).collect()
}

/// Whether one of the reporting voters could be elected by the others, and then commit and serve with them.
pub(super) fn has_successor(
    reports: &BTreeMap<NodeId, HealthReport>,
    membership: &StoredMembership,
    witness: Option<NodeId>,
) -> bool {
    let fast = || reports.iter().filter(|(_, report)| report.disk == DiskHealth::Fast);
    fast().filter(|(_, report)| report.may_campaign).any(|(candidate, own)| {
        let linked = fast().filter(|(id, other)| own.reaches.contains(id) && other.reaches.contains(candidate));
        let supporters = linked.map(|(id, _)| *id).chain([*candidate]).chain(witness.filter(|_| own.has_witness_vote));
        is_quorum(membership, &supporters.collect())
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::Member;

    #[test]
    fn a_successor_for_a_blocked_leader_must_be_able_to_connect_to_its_quorum() {
        let [leader, first, second] = [1, 2, 3].map(NodeId::new);
        let members: BTreeMap<_, _> = [leader, first, second].map(|id| (id, Member::default())).into();
        let voters = members.keys().copied().collect();
        let membership = StoredMembership::new(None, openraft::Membership::new(vec![voters], members).unwrap());
        for (unconnectable, expected) in [(vec![leader], true), (vec![leader, second], false)] {
            let report = |other| HealthReport {
                reaches: [leader, other].into(),
                may_campaign: true,
                unconnectable: unconnectable.iter().copied().collect(),
                ..HealthReport::default()
            };
            let reports = [(first, report(second)), (second, report(first))].into();
            assert!(has_successor(&reports, &membership, None));
            assert_eq!(has_successor(&for_new_connections(&reports), &membership, None), expected);
        }
    }
}
