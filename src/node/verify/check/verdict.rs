//! Decides whether a replica is outvoted. Pure functions of the members' responses.
//!
//! A group of agreeing members can outvote a replica only if it has at least two members and a majority of the voters.
//! So a replica that agrees with a majority is never outvoted, and neither is a replica of a two-member cluster.

use std::collections::{BTreeMap, BTreeSet};

use crate::raft::{Roster, StateMark};
use crate::replica::condition::Finding;
use crate::types::NodeId;

/// Whether a group of members that agree is large enough to outvote a replica.
pub(super) fn is_majority(roster: &Roster, group: &BTreeSet<NodeId>) -> bool {
    let has_most_of = |voters: &BTreeSet<NodeId>| 2 * voters.intersection(group).count() > voters.len();
    group.len() >= 2 && has_most_of(&roster.voters) && roster.leaving_voters.iter().all(has_most_of)
}

/// The members that gave each answer.
pub(super) fn groups<T: Ord>(answers: impl IntoIterator<Item = (NodeId, T)>) -> BTreeMap<T, BTreeSet<NodeId>> {
    let mut groups: BTreeMap<T, BTreeSet<NodeId>> = BTreeMap::new();
    for (id, answer) in answers {
        groups.entry(answer).or_default().insert(id);
    }
    groups
}

/// The members that outvote a replica with this finding and mark. `healthy` has the marks of the other members at the
/// same log position, except those of members that are in doubt themselves.
pub(in crate::node::verify) fn outvoting_majority(
    roster: &Roster,
    finding: &Finding,
    mine: StateMark,
    healthy: impl IntoIterator<Item = (NodeId, StateMark)>,
) -> Option<BTreeSet<NodeId>> {
    groups(healthy).into_iter().find_map(|(theirs, mut group)| {
        match finding {
            _ if theirs != mine => {}
            Finding::Hash => return None,
            Finding::Keys(opposed) => group.retain(|id| opposed.contains(id)),
            Finding::Corrupt => {}
        }
        is_majority(roster, &group).then_some(group)
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::{LogIndex, Revision};

    fn ids(ids: &[u64]) -> BTreeSet<NodeId> {
        ids.iter().copied().map(NodeId::new).collect()
    }

    fn roster(voters: &[u64]) -> Roster {
        Roster { position: None, committed: true, members: BTreeMap::new(), voters: ids(voters), leaving_voters: None }
    }

    /// The verdict on member 1, whose hash is 0.
    fn verdict(roster: &Roster, finding: &Finding, others: &[(u64, u128)]) -> Option<BTreeSet<NodeId>> {
        let mark =
            |hash| StateMark { index: LogIndex::ZERO, revision: Revision::ZERO, compacted: Revision::ZERO, hash };
        outvoting_majority(roster, finding, mark(0), others.iter().map(|(id, hash)| (NodeId::new(*id), mark(*hash))))
    }

    #[test]
    fn a_different_hash_is_outvoted_only_by_an_agreeing_majority() {
        let three = roster(&[1, 2, 3]);
        let five = roster(&[1, 2, 3, 4, 5]);
        let hash = Finding::Hash;
        assert_eq!(verdict(&three, &hash, &[(2, 7), (3, 7)]), Some(ids(&[2, 3])));
        assert_eq!(verdict(&three, &hash, &[(2, 7), (3, 8)]), None, "all three differ");
        assert_eq!(verdict(&three, &hash, &[(2, 7)]), None, "one is down or in doubt");
        assert_eq!(verdict(&three, &hash, &[(2, 0), (3, 0)]), None, "they agree with it");
        assert_eq!(verdict(&five, &hash, &[(2, 7), (3, 7)]), None);
        assert_eq!(verdict(&five, &hash, &[(2, 7), (3, 7), (4, 0), (5, 7)]), Some(ids(&[2, 3, 5])));
    }

    #[test]
    fn one_member_never_outvotes_another() {
        for finding in [Finding::Hash, Finding::Corrupt, Finding::Keys(ids(&[2]))] {
            assert_eq!(verdict(&roster(&[1, 2]), &finding, &[(2, 7)]), None);
            assert_eq!(verdict(&roster(&[2]), &finding, &[(2, 7)]), None, "not even a learner");
        }
    }

    #[test]
    fn learners_do_not_make_a_majority_but_can_be_outvoted() {
        assert_eq!(verdict(&roster(&[1, 2]), &Finding::Hash, &[(2, 7), (8, 7), (9, 7)]), None);
        assert_eq!(verdict(&roster(&[2, 3]), &Finding::Hash, &[(2, 7), (3, 7)]), Some(ids(&[2, 3])));
    }

    #[test]
    fn a_joint_membership_needs_both_majorities() {
        let joint = Roster { leaving_voters: Some(ids(&[1, 2, 4])), ..roster(&[1, 2, 3]) };
        assert_eq!(verdict(&joint, &Finding::Hash, &[(2, 7), (3, 7)]), None);
        assert!(verdict(&joint, &Finding::Hash, &[(2, 7), (3, 7), (4, 7)]).is_some());
    }

    #[test]
    fn a_replica_fault_without_a_hash_mismatch_also_needs_a_healthy_majority_to_confirm_it() {
        let three = roster(&[1, 2, 3]);
        assert_eq!(verdict(&three, &Finding::Corrupt, &[(2, 0), (3, 0)]), Some(ids(&[2, 3])));
        assert_eq!(verdict(&three, &Finding::Corrupt, &[(2, 0)]), None);
        assert_eq!(verdict(&three, &Finding::Keys(ids(&[2, 3])), &[(2, 0), (3, 0)]), Some(ids(&[2, 3])));
        assert_eq!(verdict(&three, &Finding::Keys(ids(&[2])), &[(2, 0), (3, 0)]), None, "3 was not compared");
    }
}
