//! Plans a membership change without I/O: the resulting members and voters, their quorum, and warnings for the
//! operator.
//!
//! A plan keeps at least one voter and unique names, and a new member has a unique address. Unless it is forced, a
//! quorum of the resulting voters is reachable now.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::MemberError;
use crate::raft::{FormerMembers, Roster};
use crate::types::{DesiredRole, FormerMember, Member, NodeId};

/// The maximum number of members. Each needs a replication stream from the leader, and each voter enlarges the quorum.
pub const MEMBERS_MAX: usize = 64;

/// A membership change.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Change {
    /// Adds a node that is running and waiting to join.
    Add(NewMember),
    /// Changes a member's attributes, or whether it votes.
    Update(NodeId, MemberPatch),
    /// Removes a member.
    Remove(NodeId),
}

impl Change {
    /// Whether the change only adds the node with this name.
    pub(super) fn is_for(&self, name: &str) -> bool {
        matches!(self, Self::Add(new) if new.name == name && !new.is_witness())
    }
}

/// A node to add to the cluster.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewMember {
    /// Its name; the node must have been started with it. Empty to add an unstarted member, whose node does not run
    /// yet.
    pub name: String,
    /// `host:port` of its peer listener.
    pub peer_addr: String,
    /// The URL of its client listener. Defaults to the one that the node reports.
    pub client_url: Option<String>,
    /// Its data centre. Defaults to the one that the node reports.
    pub zone: Option<String>,
    /// Its leadership priority. Defaults to 0.
    pub priority: Option<u8>,
    /// Whether it becomes a voter once it has caught up.
    pub votes: bool,
    /// The member that it replaces once it has caught up.
    pub replaces: Option<MemberRef>,
}

impl NewMember {
    pub(super) fn is_witness(&self) -> bool {
        self.name == Member::WITNESS_NAME
    }

    /// Its entry in the membership. `theirs` is what the node reports about itself.
    pub(super) fn as_member(&self, theirs: Member, replaces: Option<NodeId>) -> Member {
        Member {
            name: self.name.clone(),
            peer_addr: self.peer_addr.clone(),
            client_url: self.client_url.clone().unwrap_or(theirs.client_url),
            zone: self.zone.clone().unwrap_or(theirs.zone),
            priority: self.priority.unwrap_or(0),
            wish: if self.votes { DesiredRole::Vote { replaces } } else { DesiredRole::Stay },
            ..Member::default()
        }
    }

    /// Whether the node is a member that has lost its data, and asks to replace itself under a new id.
    pub(super) fn is_rejoining(&self) -> bool {
        matches!(&self.replaces, Some(MemberRef::Name(name)) if *name == self.name)
    }
}

/// A reference to a member.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum MemberRef {
    /// By its id.
    Id(NodeId),
    /// By its name.
    Name(String),
}

/// The attributes of a member to change. `None` leaves an attribute as it is.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberPatch {
    /// Whether it votes.
    pub votes: Option<bool>,
    /// Its name. The node must be started with the new name from then on.
    pub name: Option<String>,
    /// `host:port` of its peer listener.
    pub peer_addr: Option<String>,
    /// The URL of its client listener.
    pub client_url: Option<String>,
    /// Its data centre.
    pub zone: Option<String>,
    /// Its leadership priority.
    pub priority: Option<u8>,
}

/// The members and voters a change leads to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Plan {
    /// The next membership.
    pub(super) members: BTreeMap<NodeId, Member>,
    /// Its voters.
    pub(super) voters: BTreeSet<NodeId>,
    /// The voters once all pending role changes are complete.
    pub(super) final_voters: BTreeSet<NodeId>,
    /// The members once all pending role changes are complete.
    pub(super) final_members: BTreeSet<NodeId>,
}

impl Plan {
    /// Plans any change other than [`Change::Add`].
    pub(super) fn of(change: &Change, roster: &Roster) -> Result<Self, MemberError> {
        match change {
            Change::Add(_) => Err(MemberError::Conflict("a new member needs an id first".into())),
            Change::Update(id, patch) => update(roster, *id, patch),
            Change::Remove(id) => remove(roster, *id),
        }
    }

    /// Plans the addition of `member` under `id`. `earlier` holds the node's ids from before it lost its data. The id
    /// that `member` replaces leaves when `member` is promoted, and the others leave at once.
    pub(super) fn adding(
        roster: &Roster,
        id: NodeId,
        member: Member,
        earlier: &BTreeSet<NodeId>,
    ) -> Result<Self, MemberError> {
        check_member_limit(roster)?;
        check_unique(roster, id, &member, earlier)?;
        if let DesiredRole::Vote { replaces: Some(old) } = member.wish {
            let old = find(roster, old)?;
            if old.wish == DesiredRole::Leave {
                return Err(MemberError::Conflict(format!("{} is leaving already", old.name)));
            }
        }
        let mut members = roster.members.clone();
        let mut voters = roster.voters.clone();
        for was in earlier.iter().filter(|was| member.wish != DesiredRole::Vote { replaces: Some(**was) }) {
            voters.remove(was);
            members.entry(*was).and_modify(|theirs| theirs.wish = DesiredRole::Leave);
        }
        check_voter_remains(roster, &voters, &member)?;
        members.insert(id, member);
        Ok(Self::with(members, voters))
    }

    /// Records how the member `id` has left, if this plan removes it and it has a name.
    pub(super) fn record_departure(&mut self, id: NodeId, record: fn(&Member) -> FormerMember) {
        let Some(record) = self.members.get(&id).filter(|member| !member.is_unstarted()).map(record) else { return };
        if FormerMember::find(&self.members, &record.name) != Some(&record) {
            self.members.entry(id).and_modify(|member| member.former = [record].into());
        }
    }

    /// Gives an unstarted member the name and addresses of its node.
    pub(super) fn starting(roster: &Roster, id: NodeId, member: Member) -> Result<Self, MemberError> {
        check_unique(roster, id, &member, &BTreeSet::new())?;
        let mut members = roster.members.clone();
        members.insert(id, member);
        Ok(Self::with(members, roster.voters.clone()))
    }

    /// A plan that changes nothing.
    pub(super) fn unchanged(roster: &Roster) -> Self {
        Self::with(roster.members.clone(), roster.voters.clone())
    }

    /// Plans a request to add a node that is a member already: it gets the requested role and attributes.
    pub(super) fn re_adding(roster: &Roster, id: NodeId, new: &NewMember) -> Result<Self, MemberError> {
        let NewMember { client_url, zone, priority, .. } = new.clone();
        let votes = new.votes.then_some(true);
        let plan = update(roster, id, &MemberPatch { votes, client_url, zone, priority, ..MemberPatch::default() })?;
        if find(roster, id)?.wish == DesiredRole::Leave {
            return Err(MemberError::Conflict(format!(
                "{} is being removed; add it again once the removal has finished",
                new.name
            )));
        }
        // If the member to replace no longer exists, it was replaced already.
        let old = new.replaces.as_ref().filter(|_| new.votes).and_then(|old| resolve(roster, old).ok());
        let Some(old) = old.filter(|old| *old != id) else { return Ok(plan) };
        let mut members = plan.members;
        let mut voters = plan.voters;
        if voters.contains(&id) {
            voters.remove(&old);
            members.entry(old).and_modify(|old| *old = old.clone().replaced_by(&new.name));
        } else {
            members.entry(id).and_modify(|member| member.wish = DesiredRole::Vote { replaces: Some(old) });
        }
        Ok(Self::with(members, voters))
    }

    pub(super) fn with(members: BTreeMap<NodeId, Member>, voters: BTreeSet<NodeId>) -> Self {
        let mut final_voters = voters.clone();
        let mut final_members = members.keys().copied().collect::<BTreeSet<_>>();
        for (id, member) in &members {
            match member.wish {
                DesiredRole::Stay => {}
                // An unstarted member's node may never start, so no quorum may depend on it.
                DesiredRole::Vote { .. } if member.is_unstarted() => {}
                DesiredRole::Vote { replaces } => {
                    final_voters.insert(*id);
                    if let Some(old) = replaces {
                        final_voters.remove(&old);
                        final_members.remove(&old);
                    }
                }
                DesiredRole::Leave => {
                    final_voters.remove(id);
                    final_members.remove(id);
                }
            }
        }
        Self { members, voters, final_voters, final_members }
    }

    pub(super) fn changes_nothing(&self, roster: &Roster) -> bool {
        self.members == roster.members && self.voters == roster.voters
    }

    /// The quorums once all pending steps are done.
    pub(super) fn final_quorums(&self, reachable: &BTreeSet<NodeId>) -> Quorums {
        let members = self.members.iter().filter(|(id, _)| self.final_members.contains(id));
        let members = members.map(|(id, member)| (*id, member.clone())).collect();
        Quorums::of(&members, &self.final_voters, reachable)
    }

    /// Refuses a plan after which no quorum would be reachable.
    pub(super) fn check_quorum(&self, roster: &Roster, reachable: &BTreeSet<NodeId>) -> Result<(), MemberError> {
        for voters in [&self.voters, &self.final_voters] {
            let there = voters.intersection(reachable).count();
            let needed = majority(voters.len());
            if *voters != roster.voters && there < needed {
                let missing =
                    voters.difference(reachable).map(|id| self.members.get(id).map_or("the witness", |one| &one.name));
                return Err(MemberError::WouldLoseQuorum(format!(
                    "{} voters would be left, of which {needed} must agree, but only {there} of them can be reached \
                     (not {}); nothing was changed. Bring those back or remove them first, or force it",
                    voters.len(),
                    missing.collect::<Vec<_>>().join(", ")
                )));
            }
        }
        Ok(())
    }
}

fn update(roster: &Roster, id: NodeId, patch: &MemberPatch) -> Result<Plan, MemberError> {
    let mut member = find(roster, id)?.clone();
    if member.is_unstarted() && patch.name.is_some() {
        return Err(MemberError::Conflict(format!(
            "member {id} is unstarted; it gets the name of the node that joins"
        )));
    }
    let mut members = roster.members.clone();
    let mut voters = roster.voters.clone();
    for (field, new) in [
        (&mut member.name, &patch.name),
        (&mut member.peer_addr, &patch.peer_addr),
        (&mut member.client_url, &patch.client_url),
        (&mut member.zone, &patch.zone),
    ] {
        if let Some(new) = new {
            field.clone_from(new);
        }
    }
    member.priority = patch.priority.unwrap_or(member.priority);
    if let Some(votes) = patch.votes {
        if member.wish == DesiredRole::Leave {
            return Err(MemberError::Conflict(format!("{} is being removed; its role can't be changed", member.name)));
        }
        member.wish = match (votes, voters.contains(&id)) {
            (true, true) => DesiredRole::Stay,
            (true, false) => match member.wish {
                wish @ DesiredRole::Vote { .. } => wish,
                _ => DesiredRole::Vote { replaces: None },
            },
            (false, _) => DesiredRole::Stay,
        };
        if !votes {
            voters.remove(&id);
            check_voter_remains(roster, &voters, &member)?;
        }
    }
    check_unique(roster, id, &member, &BTreeSet::new())?;
    members.insert(id, member);
    Ok(Plan::with(members, voters))
}

fn remove(roster: &Roster, id: NodeId) -> Result<Plan, MemberError> {
    let mut members = roster.members.clone();
    let mut voters = roster.voters.clone();
    if voters.remove(&id) && !members.contains_key(&id) {
        // The witness.
        return Ok(Plan::with(members, voters));
    }
    let member = find(roster, id)?;
    check_voter_remains(roster, &voters, member)?;
    if member.is_unstarted() {
        // An unstarted member has no node to notify, so it is removed at once.
        members.remove(&id);
    } else {
        members.insert(id, Member { wish: DesiredRole::Leave, ..member.clone() });
    }
    // A pending replacement of the removed member becomes a plain promotion.
    for other in members.values_mut().filter(|other| other.wish == DesiredRole::Vote { replaces: Some(id) }) {
        other.wish = DesiredRole::Vote { replaces: None };
    }
    Ok(Plan::with(members, voters))
}

fn check_voter_remains(roster: &Roster, voters: &BTreeSet<NodeId>, member: &Member) -> Result<(), MemberError> {
    if !voters.iter().any(|id| roster.members.contains_key(id)) {
        return Err(MemberError::WouldLoseQuorum(format!(
            "{} is the only voter, and a cluster needs at least one. Add another voter first",
            member.name
        )));
    }
    Ok(())
}

fn check_member_limit(roster: &Roster) -> Result<(), MemberError> {
    if roster.members.len() >= MEMBERS_MAX {
        let count = roster.members.len();
        return Err(MemberError::Conflict(format!("there are {count} members already; the limit is {MEMBERS_MAX}")));
    }
    Ok(())
}

/// Checks that a new or changed name is unique, and that the address of a new member is. The node's own `earlier` ids
/// do not count. A member that moves may take another's address: it has responded there, so the other one has left it.
fn check_unique(roster: &Roster, id: NodeId, member: &Member, earlier: &BTreeSet<NodeId>) -> Result<(), MemberError> {
    let was = roster.members.get(&id);
    let renamed = was.is_none_or(|was| was.name != member.name);
    for (other, theirs) in roster.members.iter().filter(|(other, _)| **other != id && !earlier.contains(other)) {
        if renamed && theirs.name == member.name {
            let name = &member.name;
            return Err(MemberError::Conflict(format!("{name} is the name of member {other} already; choose another")));
        }
        if was.is_none_or(Member::is_unstarted) && theirs.peer_addr == member.peer_addr {
            let address = &member.peer_addr;
            let name = &theirs.name;
            return Err(MemberError::Conflict(format!("{address} is the address of {name} (member {other}) already")));
        }
    }
    Ok(())
}

fn find(roster: &Roster, id: NodeId) -> Result<&Member, MemberError> {
    roster.members.get(&id).ok_or_else(|| {
        let members = roster.members.iter().map(|(id, member)| format!("{id} ({})", member.name));
        MemberError::UnknownMember { id, members: members.collect::<Vec<_>>().join(", ") }
    })
}

/// The id of the referenced member.
pub(super) fn resolve(roster: &Roster, reference: &MemberRef) -> Result<NodeId, MemberError> {
    match reference {
        MemberRef::Id(id) => find(roster, *id).map(|_| *id),
        MemberRef::Name(name) => {
            let found: Vec<_> = roster.members.iter().filter(|(_, member)| member.name == *name).collect();
            let names = roster.members.values().map(|member| member.name.as_str()).collect::<Vec<_>>().join(", ");
            match found[..] {
                [(id, _)] => Ok(*id),
                [] => Err(MemberError::Conflict(format!(
                    "there is no member {name} to replace; the members are {names}. Correct or remove --replaces"
                ))),
                _ => Err(MemberError::Conflict(format!("{name} is rejoining as a new member; remove it first"))),
            }
        }
    }
}

/// Whether a node's `--replaces` is left over from an earlier join, so that the node should replace no member. An
/// operator's request names the member by its id, and always applies.
pub(super) fn has_leftover_replaces(
    roster: &Roster,
    new: &NewMember,
    reachable: &BTreeSet<NodeId>,
    former: Option<&FormerMembers>,
) -> bool {
    let Some(MemberRef::Name(name)) = new.replaces.as_ref().filter(|_| !new.is_rejoining()) else { return false };
    let voters = roster.members.iter().filter(|(id, member)| roster.voters.contains(id) && member.name != new.name);
    // The count covers a node that joined the old cluster after the recovered data ends.
    let follows_recovery =
        former.is_some_and(|former| former.names.contains(&new.name) || voters.count() < former.voters);
    let is_returning = FormerMember::find(&roster.members, &new.name).is_some_and(|was| was.returns_at.is_some());
    let named = roster.members.iter().find(|(_, member)| member.name == *name);
    (follows_recovery || is_returning) && named.is_none_or(|(id, _)| reachable.contains(id))
}

/// The unstarted member whose place the joining node `new` would take. A node that asks for its own place, and
/// so never joins unless it is listed, takes it too.
pub(super) fn waiting_for(roster: &Roster, new: &NewMember) -> Option<NodeId> {
    let waits = |member: &Member| member.is_unstarted() && member.peer_addr == new.peer_addr;
    let found = roster.members.iter().find(|(_, member)| waits(member));
    found
        .filter(|_| !new.name.is_empty() && !new.is_witness() && (new.replaces.is_none() || new.is_rejoining()))
        .map(|(id, _)| *id)
}

/// The ids that a node had before it lost its data: the members with its name and address, or only with its name if it
/// asks to rejoin. There are several if it lost its data again while rejoining.
pub(super) fn former_ids(roster: &Roster, new: &NewMember) -> BTreeSet<NodeId> {
    let is_it = |member: &Member| member.name == new.name && (new.is_rejoining() || member.peer_addr == new.peer_addr);
    roster.members.iter().filter(|(_, member)| is_it(member)).map(|(id, _)| *id).collect()
}

/// The former entry from which a rejoining node inherits its role: the one that votes, or else the newest. `None` if
/// the node joins as a new member, because it never was one or was removed.
pub(super) fn entry_to_resume<'a>(
    roster: &'a Roster,
    new: &NewMember,
    earlier: &BTreeSet<NodeId>,
) -> Result<Option<(NodeId, &'a Member)>, MemberError> {
    if earlier.is_empty() && new.is_rejoining() {
        return Err(not_a_member(roster, new));
    }
    let voter = earlier.iter().find(|id| roster.voters.contains(id));
    let Some((id, was)) = voter.or(earlier.last()).and_then(|id| roster.members.get_key_value(id)) else {
        return Ok(None);
    };
    match was.wish {
        DesiredRole::Leave if new.is_rejoining() => {
            let name = &was.name;
            Err(MemberError::Conflict(format!(
                "{name} is being removed; it can only rejoin if it is started with --join"
            )))
        }
        DesiredRole::Leave => Ok(None),
        DesiredRole::Stay | DesiredRole::Vote { .. } => Ok(Some((*id, was))),
    }
}

/// The refusal for a node that asks to rejoin, but whose name is not in the membership.
fn not_a_member(roster: &Roster, new: &NewMember) -> MemberError {
    let NewMember { name, peer_addr, .. } = new;
    if let Some(renamed) = roster.members.values().find(|member| member.peer_addr == *peer_addr) {
        let now = &renamed.name;
        return MemberError::Conflict(format!("the member at {peer_addr} is called {now}; start it with --name {now}"));
    }
    let names = roster.members.values().map(|member| member.name.as_str()).collect::<Vec<_>>().join(", ");
    MemberError::Conflict(format!(
        "{name} is no longer a member, so it does not rejoin automatically; to add it again, start it with --join and \
         an empty directory, and see its log. In etcd mode, first run 'etcdctl member add' for {peer_addr}. The \
         members are {names}"
    ))
}

/// The desired role of a rejoining node: the role that it had.
pub(super) fn rejoin_role(roster: &Roster, (id, was): (NodeId, &Member)) -> DesiredRole {
    if roster.voters.contains(&id) { DesiredRole::Vote { replaces: Some(id) } } else { was.wish }
}

pub(super) fn name_of(members: &BTreeMap<NodeId, Member>, id: NodeId) -> String {
    members.get(&id).map_or_else(|| format!("member {id}"), |member| member.name.clone())
}

/// The number and distribution of the voters, before or after a change.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Quorums {
    /// How many members vote.
    pub voters: u64,
    /// How many of them must agree.
    pub needed: u64,
    /// How many of them are reachable now.
    pub reachable: u64,
    /// One entry per zone, by name. Members without a zone are listed under an empty name.
    pub zones: Vec<ZoneQuorum>,
}

/// One data centre.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ZoneQuorum {
    /// Its name.
    pub zone: String,
    /// Voters in it.
    pub voters: u64,
    /// Learners in it.
    pub learners: u64,
    /// Whether the voters elsewhere are a quorum without it.
    pub may_fail: bool,
}

pub(super) fn majority(voters: usize) -> usize {
    voters / 2 + 1
}

impl Quorums {
    pub(super) fn of(
        members: &BTreeMap<NodeId, Member>,
        voters: &BTreeSet<NodeId>,
        reachable: &BTreeSet<NodeId>,
    ) -> Self {
        let needed = majority(voters.len());
        let mut zones: BTreeMap<&str, (usize, usize)> = BTreeMap::new();
        for (id, member) in members {
            let (votes, learns) = zones.entry(&member.zone).or_default();
            *if voters.contains(id) { votes } else { learns } += 1;
        }
        let zones = zones.into_iter().map(|(zone, (votes, learners))| ZoneQuorum {
            zone: zone.to_owned(),
            voters: votes as u64,
            learners: learners as u64,
            may_fail: voters.len() - votes >= needed,
        });
        Self {
            voters: voters.len() as u64,
            needed: needed as u64,
            reachable: voters.intersection(reachable).count() as u64,
            zones: zones.collect(),
        }
    }

    /// The risks of this distribution of voters, one sentence each.
    pub(super) fn warnings(&self) -> Vec<String> {
        let mut warnings = Vec::new();
        let Self { voters, needed, reachable, zones } = self;
        let has_witness = zones.iter().map(|zone| zone.voters).sum::<u64>() < *voters;
        if has_witness && *voters == 2 {
            let advice = "add a voter, or run 'quorate member remove witness'";
            warnings.push(format!("the only voter can't restart without the witness's store: {advice}"));
        } else if has_witness && voters % 2 == 0 {
            warnings.push("a witness is for 2 or 4 voters: add a voter, or run 'quorate member remove witness'".into());
        } else if voters % 2 == 0 {
            warnings.push(format!(
                "{voters} voters survive no more failures than {} would: an odd number is better",
                voters - 1
            ));
        }
        if reachable <= needed && *voters > 1 {
            let one_more = format!("{reachable} of {voters} voters are reachable and {needed} are needed");
            warnings.push(format!("{one_more}: one more failure stops writes"));
        }
        let named = zones.iter().filter(|zone| !zone.zone.is_empty());
        if named.clone().count() > 1 {
            for zone in named.filter(|zone| !zone.may_fail) {
                warnings.push(format!("without {}, the other data centres have no quorum", zone.zone));
            }
        } else if has_witness && *voters > 2 {
            warnings.push(
                "the voters are not in two zones, so the status can't show which site can fail: set --zone".into(),
            );
        }
        warnings
    }
}

#[cfg(test)]
mod tests;
