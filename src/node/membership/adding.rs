//! Adds a member, on the leader: probes the node, admits it (`admission`), assigns it an id, then proposes it as a
//! learner.
//!
//! The node must have an empty directory and the expected name. A node that got an id in an interrupted attempt keeps
//! it. Ids derive from log indexes ([`id_of`]), so none is assigned twice. An empty node with the name and address of a
//! member is that member without its data: it gets a new id and replaces the old one (`startup::rejoin`).
//!
//! Nothing is proposed for a node that is unreachable or belongs to another cluster. An id is assigned only after an
//! entry was committed, which proves a quorum without the new node.

use std::time::Duration;

use super::admission::{self, Applicant, Requester, Rules};
use super::conflict::was_removed;
use super::plan::{Plan, entry_to_resume, former_ids, has_leftover_replaces, rejoin_role, resolve, waiting_for};
use super::{ChangeOptions, ChangeOutcome, MemberError, MemberPatch, MemberRef, Membership, NewMember, outcome_of};
use crate::clock::{self, Instant};
use crate::node::cluster::probes::known_level;
use crate::node::cluster::profile::Profile;
use crate::node::datadir::directory::Identity;
use crate::node::lifecycle::bootstrap::{self, Request, Response, UNEXPECTED};
use crate::raft::{FormerMembers, Roster};
use crate::types::limits::FIRST_IDS;
use crate::types::{DesiredRole, Member, NodeId};

/// The timeout for asking a node which format level it supports.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);

/// A placeholder for the id of a new member, in a plan that is only checked.
pub(super) const NO_ID: NodeId = NodeId::new(u64::MAX);

/// The member id derived from a log index. It is unique, because no two committed entries share an index.
pub(super) const fn id_of(index: u64) -> NodeId {
    NodeId::new(FIRST_IDS + index)
}

/// The plan for a request to add a member.
pub(super) enum AddPlan {
    /// The node is a member already. The plan gives it the requested role and attributes.
    Already(NodeId, Plan),
    /// The node becomes a member with this id; `None` in a dry run, which assigns none.
    New(Option<NodeId>, Plan),
}

/// The node that responded at the address of a new member.
pub(super) enum ProbedNode {
    /// A node without identity.
    Empty(Member),
    /// A node that has an id of this cluster, and never was a member.
    Known(Member, NodeId),
    /// The current member with this id.
    Current(NodeId),
}

impl Membership {
    /// Probes a node and decides whether it may join. Every addition of a node passes here. Also returns the request as
    /// it is meant.
    pub(super) async fn admit(
        &self,
        roster: &Roster,
        new: &NewMember,
        requester: Requester,
        options: ChangeOptions,
    ) -> Result<(NewMember, ProbedNode), MemberError> {
        let new = NewMember { replaces: self.meant_replaces(roster, new).await, ..new.clone() };
        let (probed, profile) = self.probe_new_member(roster, &new).await?;
        if matches!(probed, ProbedNode::Current(_)) {
            // Anyone can name a member here, so only an operator's request changes it.
            let as_it_is = Some(MemberRef::Name(new.name.clone()));
            return Ok((
                if requester == Requester::Operator { new } else { NewMember { replaces: as_it_is, ..new } },
                probed,
            ));
        }
        let earlier = former_ids(roster, &new);
        if waiting_for(roster, &new).is_none() && entry_to_resume(roster, &new, &earlier)?.is_none() {
            // A node must not wait for the admission of a request that would fail then.
            let replaces = new.replaces.as_ref().map(|reference| resolve(roster, reference)).transpose()?;
            Plan::adding(roster, NO_ID, new.as_member(Member::default(), replaces), &earlier)?;
        }
        let is_accepted = options.force && requester == Requester::Operator;
        let has_key = profile.settings.security.encrypts() == Some(true);
        let applicant = Applicant {
            new: &new,
            requester,
            has_id: matches!(probed, ProbedNode::Known(..)),
            lacks_key: !has_key && !is_accepted && self.all_voters_encrypt(roster),
        };
        let needs_member_add = self.local.access().needs_member_add;
        let rules = Rules { may_have_auth: self.raft().may_have_auth(), needs_member_add };
        match admission::admit(roster, applicant, rules) {
            Ok(()) => Ok((new, probed)),
            Err(obstacle) => Err(MemberError::Conflict(obstacle.describe(roster, &new, rules, self.peer_scheme))),
        }
    }

    /// Whether this leader encrypts its data, and no other voter is known not to.
    fn all_voters_encrypt(&self, roster: &Roster) -> bool {
        let mut others = self.transfers.prober.profiles();
        // The joining node itself may have responded at the address of a voter.
        others.retain(|id, profile| roster.voters.contains(id) && profile.cluster == Some(self.peers.cluster));
        self.local.profile().settings.security.encrypts() == Some(true)
            && others.values().all(|profile| profile.settings.security.encrypts() != Some(false))
    }

    /// The member that a request replaces. A node's `replaces` may be left over from an earlier join. An operator's
    /// request to replace a member by a node of the same name is that node's request to rejoin.
    async fn meant_replaces(&self, roster: &Roster, new: &NewMember) -> Option<MemberRef> {
        match &new.replaces {
            Some(MemberRef::Id(id)) if roster.members.get(id).is_some_and(|old| old.name == new.name) => {
                Some(MemberRef::Name(new.name.clone()))
            }
            Some(MemberRef::Name(_)) if !new.is_rejoining() => {
                let former = self.former_members().await;
                let reachable = self.reachable(roster, &Plan::unchanged(roster));
                if !has_leftover_replaces(roster, new, &reachable, former.as_ref()) {
                    return new.replaces.clone();
                }
                tracing::warn!(node = new.name, replaces = ?new.replaces, "ignoring the outdated 'replaces' of a joining node");
                None
            }
            other => other.clone(),
        }
    }

    /// The members before a recent recovery, from the node that was recovered.
    async fn former_members(&self) -> Option<FormerMembers> {
        let prober = &self.transfers.prober;
        // This node may have joined since its last round of probes.
        prober.probe_all(self.raft(), None).await;
        let profiles = prober.profiles().into_values().chain([self.local.profile()]);
        let members = profiles.filter(|profile| profile.cluster == Some(self.peers.cluster));
        members.filter_map(|profile| profile.former_members).find(FormerMembers::applies)
    }

    pub(super) async fn adding(
        &self,
        roster: &Roster,
        new: &NewMember,
        probed: ProbedNode,
        options: ChangeOptions,
        deadline: Instant,
    ) -> Result<AddPlan, MemberError> {
        let earlier = former_ids(roster, new);
        let (theirs, known) = match probed {
            // A rejoining member keeps its role. Its command-line flags applied only to its first join.
            ProbedNode::Current(id) if new.is_rejoining() || earlier.iter().any(|was| *was != id) => {
                return Ok(AddPlan::Already(id, Plan::unchanged(roster)));
            }
            ProbedNode::Current(id) => return Ok(AddPlan::Already(id, Plan::re_adding(roster, id, new)?)),
            ProbedNode::Empty(theirs) => (theirs, None),
            ProbedNode::Known(theirs, id) => (theirs, Some(id)),
        };
        let member = match entry_to_resume(roster, new, &earlier)? {
            Some((id, was)) => {
                self.check_gone(id, was)?;
                Member { peer_addr: new.peer_addr.clone(), wish: rejoin_role(roster, (id, was)), ..was.clone() }
            }
            None => {
                let replaces = new.replaces.as_ref().map(|reference| resolve(roster, reference)).transpose()?;
                new.as_member(theirs, replaces)
            }
        };
        self.check_level(new).await?;
        // Check the plan before the node is assigned an id.
        let plan = Plan::adding(roster, known.unwrap_or(NO_ID), member.clone(), &earlier)?;
        self.check_quorum(roster, &plan, options)?;
        if options.dry_run {
            return Ok(AddPlan::New(known, plan));
        }
        let id = match known {
            Some(id) => id,
            None => self.assign_new_id(new, deadline).await?,
        };
        Ok(AddPlan::New(Some(id), Plan::adding(roster, id, member, &earlier)?))
    }

    /// Calls the new node, and checks its identity.
    async fn probe_new_member(&self, roster: &Roster, new: &NewMember) -> Result<(ProbedNode, Profile), MemberError> {
        let NewMember { name, peer_addr, .. } = new;
        let cluster = self.peers.cluster;
        let conflict = |why: String| Err(MemberError::Conflict(format!("{why}; nothing was changed")));
        let probed = bootstrap::ask_with_profile(&*self.peers.transport, peer_addr, &Request::Probe, None).await;
        let (answer, profile) = match probed {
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
            Response::EtcdOrigin(_) => return conflict(format!("{name} at {peer_addr}: {UNEXPECTED}")),
            Response::Refused(why) => return conflict(format!("{name} at {peer_addr} refused: {why}")),
        };
        if member.name != *name {
            return conflict(format!("the node at {peer_addr} is {}, not {name}", member.name));
        }
        let has_other_token = profile.token().zip(self.local.profile().token()).is_some_and(|(its, ours)| its != ours);
        let is_elsewhere = |listed: &Member| listed.name == *name && listed.peer_addr != *peer_addr;
        match answer {
            Response::Pristine { .. } if has_other_token && roster.members.values().any(is_elsewhere) => {
                conflict(format!(
                    "the member {name} has another address, and the node at {peer_addr} has another \
                 --initial-cluster-token. If it should replace that member, give it this cluster's token"
                ))
            }
            Response::Pristine { first_members, .. } if !first_members.is_empty() => conflict(format!(
                "{name} was started with --initial-cluster, to bootstrap its own cluster; start it with --join"
            )),
            Response::Pristine { member, .. } => Ok((ProbedNode::Empty(member), profile)),
            Response::Identified { identity, .. } if identity.cluster != cluster => conflict(format!(
                "the directory of {name} belongs to cluster {}, this is cluster {cluster}; give it an empty one",
                identity.cluster
            )),
            Response::Identified { identity, .. } if roster.members.contains_key(&identity.id) => {
                Ok((ProbedNode::Current(identity.id), profile))
            }
            Response::Identified { identity, initialized: true, .. } => conflict(was_removed(name, identity.id)),
            Response::Identified { member, identity, .. } => Ok((ProbedNode::Known(member, identity.id), profile)),
            Response::Refused(why) => conflict(why),
            Response::EtcdOrigin(_) => conflict(UNEXPECTED.into()),
        }
    }

    /// Rejects a node that does not support the cluster's format level. It would exit on a log entry that it can't
    /// decode.
    pub(super) async fn check_level(&self, new: &NewMember) -> Result<(), MemberError> {
        let level = self.raft().reader().applied().level;
        let deadline = clock::now() + ANSWER_TIMEOUT;
        let known = known_level(&*self.peers.transport, &new.peer_addr, deadline).await;
        if known.is_none_or(|known| known >= level) {
            return Ok(());
        }
        Err(MemberError::Conflict(format!(
            "the cluster is at format level {level}, which the version on {} does not support; nothing was changed. \
             Upgrade that node",
            new.name
        )))
    }

    /// Fails if the old member responded recently. It then still runs somewhere, even if another node has its address.
    fn check_gone(&self, id: NodeId, was: &Member) -> Result<(), MemberError> {
        let silence = self.peers.timers.leader_silence();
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

    async fn assign_new_id(&self, new: &NewMember, deadline: Instant) -> Result<NodeId, MemberError> {
        let id = id_of(self.raft().fresh_index(deadline).await?);
        self.assign_id(new, id).await
    }

    /// Asks an empty node to store this id in its directory.
    pub(super) async fn assign_id(&self, new: &NewMember, id: NodeId) -> Result<NodeId, MemberError> {
        let identity = Identity { cluster: self.peers.cluster, id, name: new.name.clone(), has_log: false };
        let answer = bootstrap::ask(&*self.peers.transport, &new.peer_addr, &Request::Adopt(identity)).await;
        match answer {
            Ok(Response::Identified { identity, .. }) if identity.id == id => Ok(id),
            Ok(Response::Identified { .. } | Response::Pristine { .. } | Response::EtcdOrigin(_)) => {
                Err(MemberError::Conflict(format!(
                    "{} has received another id in the meantime; it was not added",
                    new.name
                )))
            }
            Ok(Response::Refused(why)) | Err(why) => {
                Err(MemberError::Unreachable(format!("{} did not accept its id: {why}; it was not added", new.name)))
            }
        }
    }

    /// Rejects a rename if certificates identify the members. Peers would reject the member until they learn its new
    /// name.
    pub(super) fn check_new_name(&self, roster: &Roster, id: NodeId, patch: &MemberPatch) -> Result<(), MemberError> {
        let Some(new) = &patch.name else { return Ok(()) };
        let is_new = roster.members.get(&id).is_some_and(|member| member.name != *new);
        if !is_new || !self.peers.transport.knows_names() {
            return Ok(());
        }
        Err(MemberError::Conflict(format!(
            "member {id} can't be renamed to {new}: member names are part of their certificates; nothing was changed. \
             Add a node with that name, and remove this one"
        )))
    }

    /// A member may only move to an address where it answers itself: another node there would vote in its name. A
    /// forced move also accepts a free address where nothing answers. Returns whether the member is then cut off until it
    /// restarts there.
    pub(super) async fn check_new_address(
        &self,
        roster: &Roster,
        id: NodeId,
        patch: &MemberPatch,
        options: ChangeOptions,
    ) -> Result<bool, MemberError> {
        let Some(new) = &patch.peer_addr else { return Ok(false) };
        if roster.members.get(&id).is_none_or(|member| member.peer_addr == *new || member.is_unstarted()) {
            return Ok(false);
        }
        let is_free = roster.members.values().all(|member| member.peer_addr != *new);
        let found = match bootstrap::ask(&*self.peers.transport, new, &Request::Probe).await {
            Ok(Response::Identified { identity, .. }) => {
                if (identity.cluster, identity.id) == (self.peers.cluster, id) {
                    return Ok(false);
                }
                format!("{} of cluster {} answers there", identity.name, identity.cluster)
            }
            Ok(Response::Pristine { member, .. }) => format!("{} with an empty directory answers there", member.name),
            Err(_) if options.force && is_free => {
                return Box::pin(self.check_quorum_without(roster, id)).await.map(|()| true);
            }
            Ok(Response::Refused(why)) | Err(why) => why,
            Ok(Response::EtcdOrigin(_)) => UNEXPECTED.into(),
        };
        Err(MemberError::Conflict(format!(
            "member {id} does not answer at {new}: {found}; nothing was changed. Start it there first"
        )))
    }
}

/// Members that are added before their node runs, as etcd's clients do it. On the leader.
///
/// An unstarted member has an id, a peer address and a placeholder name. It never votes, so no quorum depends on it.
/// The first empty node that joins from its address becomes that member, in the role that it was added with.
///
/// The node's name is committed before the node gets the id, so no two nodes ever get one id. If the leader fails in
/// between, the node's next request replaces the member under a new id, as after a loss of data.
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
