//! What a member reports about its health, and whether the reports show a member that could lead.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::raft::quorum::is_quorum;
use crate::raft::types::{LeaderId, StoredMembership};
use crate::types::NodeId;

/// The state of a log disk. `Slow` lies between the other two, so that equal disks never get both of those.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::raft) enum DiskHealth {
    #[default]
    Fast,
    /// A recent flush took more than a quarter of `Timers::failover_silence`, or the member rejects entries.
    Slow,
    /// A flush has been waiting for all of that time.
    Stalled,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::raft) struct HealthReport {
    /// The candidate or leader that the member has voted for.
    pub(in crate::raft) vote: Option<LeaderId>,
    pub(in crate::raft) disk: DiskHealth,
    /// The voters that respond to its calls in time, and accept its new connections.
    pub(in crate::raft) reaches: BTreeSet<NodeId>,
    pub(in crate::raft) may_campaign: bool,
    /// Whether the witness would vote for it.
    pub(in crate::raft) has_witness_vote: bool,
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
