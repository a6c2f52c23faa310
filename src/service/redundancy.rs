//! Decides whether a member can stop without costing the cluster its quorum.

use std::collections::BTreeSet;

use crate::node::{ClusterStatus, MemberStatus, ViewSource, WitnessStatus};
use crate::types::NodeId;

/// A voter that lags by more entries would stall writes until it has caught up.
const LAG_ENTRIES_MAX: u64 = 1_000;

/// Whether the other voters are a quorum. A witness counts only while it is on standby.
pub(super) fn has_quorum_without(own: NodeId, cluster: &ClusterStatus, witness: Option<&WitnessStatus>) -> bool {
    let voters = || cluster.members.iter().filter(|member| member.voter);
    // Only a member that has responded just now has a version.
    let serves = |member: &&MemberStatus| {
        member.reachable && member.version.is_some() && member.lag_entries.is_some_and(|lag| lag <= LAG_ENTRIES_MAX)
    };
    let others: BTreeSet<NodeId> = voters().filter(serves).map(|member| member.id).filter(|id| *id != own).collect();
    let has_witness_vote = witness.is_some_and(|witness| witness.replicas().is_empty() && witness.supports(&others));
    let all = voters().count() + usize::from(witness.is_some());
    cluster.source == ViewSource::Leader && others.len() + usize::from(has_witness_vote) > all / 2
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::{ClusterId, Member, Term};

    #[test]
    fn a_member_can_stop_only_if_the_voters_that_respond_and_have_caught_up_are_a_quorum() {
        let can_stop = |lags: &[Option<u64>]| {
            let member = |(lag, id): (&Option<u64>, u64)| MemberStatus {
                id: NodeId::new(id),
                member: Member::default(),
                voter: true,
                reachable: true,
                matched_index: None,
                lag_entries: *lag,
                rtt_ms: None,
                version: lag.map(|_| String::new()),
            };
            let members = lags.iter().zip(1..).map(member).collect();
            let cluster_id = ClusterId::new(1);
            let term = Term::ZERO;
            let source = ViewSource::Leader;
            has_quorum_without(NodeId::new(1), &ClusterStatus { cluster_id, term, leader: None, source, members }, None)
        };
        let up = Some(0);
        assert!(can_stop(&[up, up, up]) && can_stop(&[up, up, up, up, None]));
        assert!(!can_stop(&[up, up]) && !can_stop(&[up, up, None]) && !can_stop(&[up, up, Some(LAG_ENTRIES_MAX + 1)]));
    }
}
