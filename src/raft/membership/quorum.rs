//! The voters of a membership, and whether a set of members is a quorum of it.

use std::collections::BTreeSet;

use crate::raft::types::StoredMembership;
use crate::types::{Member, NodeId};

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
