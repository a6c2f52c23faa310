//! Members that are added before their node runs, as etcd's clients do it. On the leader.
//!
//! An unstarted member has an id, a peer address and a placeholder name. It never votes, so no quorum depends on it.
//! The first empty node that joins from its address becomes that member, in the role that it was added with.
//!
//! The node's name is committed before the node gets the id, so no two nodes ever get one id. If the leader fails in
//! between, the node's next request replaces the member under a new id, as after a loss of data.

use super::adding::{NO_ID, ProbedNode, id_of};
use super::plan::Plan;
use super::{ChangeOptions, ChangeOutcome, MemberError, Membership, NewMember, outcome_of};
use crate::clock::Instant;
use crate::raft::Roster;
use crate::types::{DesiredRole, Member, NodeId};

impl Membership {
    /// Plans the addition of an unstarted member, and reserves its id.
    pub(super) async fn add_unstarted(
        &self,
        roster: &Roster,
        new: &NewMember,
        options: ChangeOptions,
        deadline: Instant,
    ) -> Result<(Option<NodeId>, Plan), MemberError> {
        let wish = if new.votes { DesiredRole::Vote { replaces: None } } else { DesiredRole::Stay };
        let plan = |id| Plan::adding(roster, id, Member::unstarted(id, new.peer_addr.clone(), wish), &[].into());
        let preview = plan(NO_ID)?;
        if options.dry_run {
            return Ok((None, preview));
        }
        let id = id_of(self.raft().fresh_index(deadline).await?);
        Ok((Some(id), plan(id)?))
    }

    /// Makes a node the unstarted member `id`.
    pub(super) async fn start_member(
        &self,
        roster: &Roster,
        id: NodeId,
        new: &NewMember,
        probed: ProbedNode,
        options: ChangeOptions,
        deadline: Instant,
    ) -> Result<ChangeOutcome, MemberError> {
        let ProbedNode::Empty(theirs) = probed else {
            return Err(MemberError::Conflict(format!(
                "{} is the address of the unstarted member {id}, but {} already has an id; nothing was changed. Give it \
                 an empty directory, or remove that member",
                new.peer_addr, new.name
            )));
        };
        self.check_level(new).await?;
        let unstarted = &roster.members[&id];
        let member = Member {
            name: new.name.clone(),
            client_url: new.client_url.clone().unwrap_or(theirs.client_url),
            zone: new.zone.clone().unwrap_or(theirs.zone),
            priority: new.priority.unwrap_or(unstarted.priority),
            ..unstarted.clone()
        };
        let plan = Plan::starting(roster, id, member)?;
        let mut reachable = self.reachable(roster, &plan);
        reachable.insert(id);
        let mut outcome = outcome_of(roster, &plan, Some(id), &reachable);
        if !options.dry_run {
            self.raft().change_members(roster.position, plan.members, plan.voters, deadline).await?;
            outcome.position = self.raft().roster().position;
            self.assign_id(new, id).await.map_err(|error| MemberError::Unknown(error.to_string()))?;
            tracing::info!(name = new.name, id = id.get(), "an unstarted member has joined");
        }
        Ok(outcome)
    }
}
