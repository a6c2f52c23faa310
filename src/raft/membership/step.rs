//! One log entry of a membership change. Each change of the voters passes through a joint membership.
//!
//! openraft's own edits skip that if all old and new quorums intersect. But early commit, read leases and the witness
//! are designed and modelled for joint consensus.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use openraft::error::MembershipError;
use openraft::membership::RaftMembershipEdit;

use crate::types::{Member, NodeId};

type Membership = openraft::Membership<NodeId, Member>;

/// The next step towards these members and voters. The members must include the present voters.
#[derive(Debug, Clone)]
pub struct MembershipStep {
    pub(in crate::raft) members: BTreeMap<NodeId, Member>,
    pub(in crate::raft) voters: BTreeSet<NodeId>,
}

impl fmt::Display for MembershipStep {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "members {:?}, voters {:?}", self.members.keys(), self.voters)
    }
}

impl RaftMembershipEdit<Membership> for MembershipStep {
    type Error = !;

    fn apply(self, current: &Membership, _retain: bool) -> Result<Membership, MembershipError<NodeId, !>> {
        let configs = current.get_joint_config();
        let old = configs.last().filter(|_| !configs.contains(&self.voters)).cloned();
        Ok(Membership::new(old.into_iter().chain([self.voters]).collect(), self.members)?)
    }
}
