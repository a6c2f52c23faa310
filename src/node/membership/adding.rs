//! Adds a member, on the leader: probes the node, assigns it an id, then proposes it as a learner.
//!
//! The node must have an empty directory and the expected name. A node that got an id in an interrupted attempt keeps
//! it. Ids derive from log indexes ([`id_of`]), so none is assigned twice. An empty node with the name and address of a
//! member is that member without its data: it gets a new id and replaces the old one (`lifecycle::rejoin`).
//!
//! Nothing is proposed for a node that is unreachable or belongs to another cluster. An id is assigned only after an
//! entry was committed, which proves a quorum without the new node.

use std::time::Duration;

use super::plan::{Plan, earlier_lives, life_to_resume, resolve, wish_for_return};
use super::{ChangeOptions, MemberError, MemberPatch, Membership, NewMember};
use crate::clock::{self, Instant};
use crate::node::cluster::probes::known_level;
use crate::node::datadir::directory::Identity;
use crate::node::lifecycle::bootstrap::{self, Request, Response};
use crate::raft::Roster;
use crate::state::Level;
use crate::types::limits::FIRST_IDS;
use crate::types::{DesiredRole, Member, NodeId};

/// How long a node may take to say which formats it knows.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);

/// Stands for the id that would be given, where nothing is.
pub(super) const NO_ID: NodeId = NodeId::new(u64::MAX);

/// The id that belongs to an entry of the log: no two entries that were ever committed have one index.
pub(super) const fn id_of(index: u64) -> NodeId {
    NodeId::new(FIRST_IDS + index)
}

/// What adding comes to.
pub(super) enum AddPlan {
    /// It is a member already; this makes it stand as was ordered.
    Already(NodeId, Plan),
    /// It can be one, under this id; `None` where none was given because nothing shall be done.
    New(Option<NodeId>, Plan),
}

/// Who answered at the address of a new member.
pub(super) enum ProbedNode {
    /// A node without identity.
    Empty(Member),
    /// A node that has an id of this cluster, and never was a member.
    Known(Member, NodeId),
    /// The member of this id.
    Itself(NodeId),
}

impl Membership {
    pub(super) async fn adding(
        &self,
        roster: &Roster,
        new: &NewMember,
        options: ChangeOptions,
        deadline: Instant,
    ) -> Result<AddPlan, MemberError> {
        let earlier = earlier_lives(roster, new);
        let (theirs, known) = match self.dial_back(roster, new).await? {
            // One that comes back stands as it did; what it was started with once was for another time.
            ProbedNode::Itself(id) if new.returns() || earlier.iter().any(|was| *was != id) => {
                return Ok(AddPlan::Already(id, Plan::unchanged(roster)));
            }
            ProbedNode::Itself(id) => return Ok(AddPlan::Already(id, Plan::as_ordered(roster, id, new)?)),
            ProbedNode::Empty(theirs) => (theirs, None),
            ProbedNode::Known(theirs, id) => (theirs, Some(id)),
        };
        let member = match life_to_resume(roster, new, &earlier)? {
            Some((id, was)) => {
                self.check_gone(id, was)?;
                Member { peer_addr: new.peer_addr.clone(), wish: wish_for_return(roster, (id, was)), ..was.clone() }
            }
            None => {
                let replaces = new.replaces.as_ref().map(|meant| resolve(roster, meant)).transpose()?;
                Member {
                    name: new.name.clone(),
                    peer_addr: new.peer_addr.clone(),
                    client_url: new.client_url.clone().unwrap_or(theirs.client_url),
                    zone: new.zone.clone().unwrap_or(theirs.zone),
                    priority: new.priority.unwrap_or(0),
                    wish: if new.votes { DesiredRole::Vote { replaces } } else { DesiredRole::Stay },
                }
            }
        };
        self.check_level(new).await?;
        // Refused before anything is given to it.
        let plan = Plan::adding(roster, known.unwrap_or(NO_ID), member.clone(), &earlier)?;
        self.check_quorum(roster, &plan, options)?;
        if options.dry_run {
            return Ok(AddPlan::New(known, plan));
        }
        let id = match known {
            Some(id) => id,
            None => self.give_identity(new, deadline).await?,
        };
        Ok(AddPlan::New(Some(id), Plan::adding(roster, id, member, &earlier)?))
    }

    /// Asks the node who it is.
    pub(super) async fn dial_back(&self, roster: &Roster, new: &NewMember) -> Result<ProbedNode, MemberError> {
        let NewMember { name, peer_addr, .. } = new;
        let cluster = self.transfers.cluster;
        let conflict = |why: String| Err(MemberError::Conflict(format!("{why}; nothing was changed")));
        let answer = match bootstrap::ask(&*self.transfers.transport, peer_addr, &Request::Probe).await {
            Ok(answer) => answer,
            Err(why) => {
                return Err(MemberError::Unreachable(format!(
                    "the leader can't reach {name} at {peer_addr}: {why}; nothing was changed. Start the node there \
                     with --join first, and make sure that every member can reach this address"
                )));
            }
        };
        let member = match &answer {
            Response::Pristine { member, .. } | Response::Identified { member, .. } => member.clone(),
            Response::Refused(why) => return conflict(format!("{name} at {peer_addr} refused: {why}")),
        };
        if member.name != *name {
            return conflict(format!("the node at {peer_addr} is {}, not {name}", member.name));
        }
        match answer {
            Response::Pristine { first_members, .. } if !first_members.is_empty() => conflict(format!(
                "{name} was started with --initial-cluster, to bootstrap its own cluster; start it with --join"
            )),
            Response::Pristine { member, .. } => Ok(ProbedNode::Empty(member)),
            Response::Identified { identity, .. } if identity.cluster != cluster => conflict(format!(
                "the directory of {name} belongs to cluster {}, this is cluster {cluster}; give it an empty one",
                identity.cluster
            )),
            Response::Identified { identity, .. } if roster.members.contains_key(&identity.id) => {
                Ok(ProbedNode::Itself(identity.id))
            }
            Response::Identified { identity, initialized: true, .. } => conflict(format!(
                "{name} was member {} of this cluster and has been removed; ids are never reused, so give it an empty \
                 directory",
                identity.id
            )),
            Response::Identified { member, identity, .. } => Ok(ProbedNode::Known(member, identity.id)),
            Response::Refused(why) => conflict(why),
        }
    }

    /// A program that does not know what stands in the log would end.
    pub(super) async fn check_level(&self, new: &NewMember) -> Result<(), MemberError> {
        let level = self.raft().reader().applied().level;
        if level == Level::FIRST {
            return Ok(());
        }
        let deadline = clock::now() + ANSWER_TIMEOUT;
        let known = known_level(&*self.transfers.transport, &new.peer_addr, deadline).await;
        if known.is_none_or(|known| known >= level) {
            return Ok(());
        }
        Err(MemberError::Conflict(format!(
            "the cluster is at format level {level}, which the version on {} does not support; nothing was changed. \
             Upgrade that node",
            new.name
        )))
    }

    /// A member that was heard from lately runs somewhere, whoever answers at its address now.
    fn check_gone(&self, id: NodeId, was: &Member) -> Result<(), MemberError> {
        let silence = self.transfers.timers.leader_silence();
        match self.raft().status().heard_from(id) {
            Some(age) if age < silence => Err(MemberError::Unreachable(format!(
                "{} (member {id}) was heard from {} ms ago, so it may still run with its data; nothing was changed. If it \
                 does, stop it first",
                was.name,
                age.as_millis()
            ))),
            _ => Ok(()),
        }
    }

    async fn give_identity(&self, new: &NewMember, deadline: Instant) -> Result<NodeId, MemberError> {
        let id = id_of(self.raft().fresh_index(deadline).await?);
        self.assign_id(new, id).await
    }

    /// Has an empty node write this id into its directory.
    pub(super) async fn assign_id(&self, new: &NewMember, id: NodeId) -> Result<NodeId, MemberError> {
        let identity = Identity { cluster: self.transfers.cluster, id, name: new.name.clone(), has_log: false };
        let answer = bootstrap::ask(&*self.transfers.transport, &new.peer_addr, &Request::Adopt(identity)).await;
        match answer {
            Ok(Response::Identified { identity, .. }) if identity.id == id => Ok(id),
            Ok(Response::Identified { .. } | Response::Pristine { .. }) => Err(MemberError::Conflict(format!(
                "{} has received another id in the meantime; it was not added",
                new.name
            ))),
            Ok(Response::Refused(why)) | Err(why) => {
                Err(MemberError::Unreachable(format!("{} did not accept its id: {why}; it was not added", new.name)))
            }
        }
    }

    /// A member whose certificate has its name would be shut out by a new one, until everybody knows it.
    pub(super) fn check_new_name(&self, roster: &Roster, id: NodeId, patch: &MemberPatch) -> Result<(), MemberError> {
        let Some(new) = &patch.name else { return Ok(()) };
        let is_new = roster.members.get(&id).is_some_and(|member| member.name != *new);
        if !is_new || !self.transfers.transport.knows_names() {
            return Ok(());
        }
        Err(MemberError::Conflict(format!(
            "member {id} can't be renamed to {new}: member names are part of their certificates; nothing was changed. \
             Add a node with that name, and remove this one"
        )))
    }

    /// A member may only move to an address where it answers itself: another node there would vote in its name.
    pub(super) async fn check_new_address(
        &self,
        roster: &Roster,
        id: NodeId,
        patch: &MemberPatch,
    ) -> Result<(), MemberError> {
        let Some(new) = &patch.peer_addr else { return Ok(()) };
        if roster.members.get(&id).is_none_or(|member| member.peer_addr == *new || member.is_unstarted()) {
            return Ok(());
        }
        let found = match bootstrap::ask(&*self.transfers.transport, new, &Request::Probe).await {
            Ok(Response::Identified { identity, .. }) => {
                if (identity.cluster, identity.id) == (self.transfers.cluster, id) {
                    return Ok(());
                }
                format!("{} of cluster {} answers there", identity.name, identity.cluster)
            }
            Ok(Response::Pristine { member, .. }) => format!("{} with an empty directory answers there", member.name),
            Ok(Response::Refused(why)) | Err(why) => why,
        };
        Err(MemberError::Conflict(format!(
            "member {id} does not answer at {new}: {found}; nothing was changed. Start it there first"
        )))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ids_of_later_members_are_above_those_of_first_members() {
        assert!(id_of(0).get() >= FIRST_IDS);
        assert!(FIRST_IDS > crate::node::membership::MEMBERS_MAX as u64);
        assert_ne!(id_of(7), id_of(8));
    }
}
