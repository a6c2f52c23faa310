//! The members and voters of a membership, and whether a set of members is a quorum of it.

use std::collections::{BTreeMap, BTreeSet};

use crate::raft::types::StoredMembership;
use crate::types::{LogPosition, Member, NodeId};

/// The voters and learners, without a witness.
pub(in crate::raft) fn data_members(membership: &StoredMembership) -> impl Iterator<Item = (&NodeId, &Member)> {
    membership.membership().nodes().filter(|(_, member)| !member.is_witness())
}

/// The voters without a witness; during a membership change, those of both configurations.
pub(in crate::raft) fn voters(membership: &StoredMembership) -> Vec<(NodeId, &Member)> {
    let members = data_members(membership);
    members.filter(|(id, _)| is_voter(membership, **id)).map(|(id, member)| (*id, member)).collect()
}

pub(in crate::raft) fn witness_of(membership: &StoredMembership) -> Option<NodeId> {
    let mut nodes = membership.membership().nodes();
    nodes.find(|(id, member)| member.is_witness() && is_voter(membership, **id)).map(|(id, _)| *id)
}

pub(in crate::raft) fn is_voter(membership: &StoredMembership, id: NodeId) -> bool {
    membership.membership().get_joint_config().iter().any(|config| config.contains(&id))
}

/// Whether the voters are being changed, so that a quorum needs a majority of two configurations.
pub(in crate::raft) fn is_joint(membership: &StoredMembership) -> bool {
    membership.membership().get_joint_config().len() != 1
}

/// Whether `members` include a majority of the voters of each configuration.
pub(in crate::raft) fn is_quorum(membership: &StoredMembership, members: &BTreeSet<NodeId>) -> bool {
    let configs = membership.membership().get_joint_config();
    !configs.is_empty() && configs.iter().all(|config| config.intersection(members).count() > config.len() / 2)
}

/// The membership at one moment: all members, and which of them vote.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Roster {
    /// The log entry that set it; `None` before the first.
    pub position: Option<LogPosition>,
    /// Whether that entry is known to be committed.
    pub committed: bool,
    /// All members, voters and learners. A witness is no member: it is only among the voters.
    pub members: BTreeMap<NodeId, Member>,
    /// The voters; in a joint membership, those of the new configuration.
    pub voters: BTreeSet<NodeId>,
    /// In a joint membership, the voters of the old configuration. A majority of them is still required.
    pub leaving_voters: Option<BTreeSet<NodeId>>,
}

impl Roster {
    pub(in crate::raft) fn of(effective: &StoredMembership, committed: &StoredMembership) -> Self {
        let membership = effective.membership();
        let mut configs = membership.get_joint_config().iter().rev().cloned();
        Self {
            position: effective.log_id().map(Into::into),
            committed: effective.log_id() == committed.log_id(),
            members: data_members(effective).map(|(id, member)| (*id, member.clone())).collect(),
            voters: configs.next().unwrap_or_default(),
            leaving_voters: configs.next(),
        }
    }

    /// Whether no membership change is in progress: this membership is committed and not joint.
    pub(crate) fn is_settled(&self) -> bool {
        self.committed && self.leaving_voters.is_none()
    }
}
