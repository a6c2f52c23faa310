//! Decides the leader's next membership step, without I/O. `reconciler` carries it out.
//!
//! There is one step at a time, and none while a change is in progress. A step that adds or removes a vote leaves a
//! reachable quorum.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::plan::{Change, Plan};
use crate::raft::Roster;
use crate::types::{DesiredRole, FormerMember, LogPosition, Member, NodeId};

/// The default of [`MemberPolicy::voters_min`].
pub const VOTERS_MIN_DEFAULT: usize = 3;

/// The automatic removal of unreachable members.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MemberPolicy {
    /// A member that the leader has not heard from for this long is removed. `None` disables that.
    pub remove_silent_after: Option<Duration>,
    /// The minimum number of voters that an automatic removal leaves.
    pub voters_min: usize,
}

impl Default for MemberPolicy {
    fn default() -> Self {
        Self { remove_silent_after: None, voters_min: VOTERS_MIN_DEFAULT }
    }
}

/// The leader's view of the other members.
#[derive(Debug, Clone, Default)]
pub(super) struct LeaderView {
    /// The leader's id.
    pub(super) me: NodeId,
    /// A member whose log reaches this index is caught up.
    pub(super) due_index: u64,
    pub(super) others: BTreeMap<NodeId, MemberProgress>,
    /// A member that does not respond for this long counts as down.
    pub(super) silence: Duration,
    /// The witness, if the reachable members can use it.
    pub(super) witness: Option<NodeId>,
}

/// A leaving member that responds, but does not replicate the entry about its removal, is removed after this many
/// `silence` periods.
const LEAVING_SILENCES_MAX: u32 = 15;

/// The leader's view of one other member.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct MemberProgress {
    /// Whether it was heard from lately.
    pub(super) reachable: bool,
    /// The time since the member last responded, or else since this leader first found it silent.
    pub(super) silent: Duration,
    /// The last entry known to be replicated to the member.
    pub(super) matched: Option<LogPosition>,
    /// How long this leader has known that the member is leaving.
    pub(super) leaving: Duration,
    /// Whether it is unfit to lead, or its disk is nearly full.
    pub(super) is_impaired: bool,
}

impl LeaderView {
    pub(super) fn reachable(&self) -> BTreeSet<NodeId> {
        let others = self.others.iter().filter(|(_, progress)| progress.reachable).map(|(id, _)| *id);
        others.chain([self.me]).chain(self.witness).collect()
    }

    fn progress(&self, id: NodeId) -> MemberProgress {
        self.others.get(&id).copied().unwrap_or_default()
    }

    /// Whether a member is reachable and caught up.
    fn is_up_to_date(&self, id: NodeId) -> bool {
        let progress = self.progress(id);
        let is_near = |matched: LogPosition| matched.index.get() >= self.due_index;
        id == self.me || (progress.reachable && progress.matched.is_some_and(is_near))
    }
}

/// The next membership, and the reason for the change.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Step {
    pub(super) members: BTreeMap<NodeId, Member>,
    pub(super) voters: BTreeSet<NodeId>,
    pub(super) why: String,
}

/// The next step, if any is due.
pub(super) fn next_step(roster: &Roster, view: &LeaderView, policy: &MemberPolicy) -> Option<Step> {
    if !roster.committed {
        return None;
    }
    // An earlier leader left the cluster in a joint membership.
    if roster.leaving_voters.is_some() {
        let why = "finishing a change that an earlier leader began".to_owned();
        return Some(Step { members: roster.members.clone(), voters: roster.voters.clone(), why });
    }
    let step = remove_leaving(roster, view).or_else(|| cancel_rejoin(roster, view));
    step.or_else(|| promote(roster, view)).or_else(|| remove_unreachable(roster, view, policy))
}

/// Removes a leaving learner once it has replicated the entry about its removal, or can't do so.
fn remove_leaving(roster: &Roster, view: &LeaderView) -> Option<Step> {
    let leaves = |(id, member): &(&NodeId, &Member)| member.wish == DesiredRole::Leave && !roster.voters.contains(id);
    let may_go = |(id, _): &(&NodeId, &Member)| {
        let progress = view.progress(**id);
        let heard = progress.reachable && progress.matched >= roster.position;
        let away = !progress.reachable && progress.silent >= view.silence;
        heard || away || progress.leaving >= view.silence * LEAVING_SILENCES_MAX
    };
    let (id, member) = roster.members.iter().filter(leaves).find(may_go)?;
    let mut members = roster.members.clone();
    members.remove(id);
    Some(Step { members, voters: roster.voters.clone(), why: format!("{} (member {id}) leaves", member.name) })
}

/// Removes the new id of a node that began to rejoin, but turns out to be running with its old data and id.
fn cancel_rejoin(roster: &Roster, view: &LeaderView) -> Option<Step> {
    let is_idle = |(id, member): &(&NodeId, &Member)| {
        let DesiredRole::Vote { replaces: Some(old) } = member.wish else { return false };
        let is_itself = |was: &Member| was.name == member.name;
        let progress = view.progress(**id);
        roster.members.get(&old).is_some_and(is_itself)
            && (old == view.me || view.progress(old).reachable)
            && !progress.reachable
            && progress.silent >= view.silence
    };
    let (id, member) = roster.members.iter().filter(|(id, _)| !roster.voters.contains(id)).find(is_idle)?;
    let mut members = roster.members.clone();
    members.remove(id);
    let why = format!("{} runs under its old id, so member {id} leaves", member.name);
    Some(Step { members, voters: roster.voters.clone(), why })
}

/// Promotes a learner that is to vote, once it has caught up. The member that it replaces loses its vote in the same
/// change.
fn promote(roster: &Roster, view: &LeaderView) -> Option<Step> {
    let ready = roster.members.iter().filter(|(id, member)| {
        matches!(member.wish, DesiredRole::Vote { .. }) && !roster.voters.contains(id) && view.is_up_to_date(**id)
    });
    for (id, member) in ready {
        let DesiredRole::Vote { replaces } = member.wish else { continue };
        // The leader does not remove its own vote. It transfers the leadership first (`reconciler`).
        if replaces == Some(view.me) || member.is_unstarted() {
            continue;
        }
        // A learner that stopped just before its promotion was requested still counts as reachable.
        if view.progress(*id).matched < roster.position {
            continue;
        }
        let mut members = roster.members.clone();
        let mut voters = roster.voters.clone();
        voters.insert(*id);
        members.insert(*id, Member { wish: DesiredRole::Stay, ..member.clone() });
        let mut why = format!("{} (member {id}) has caught up and votes", member.name);
        if let Some((old, leaving)) = replaces.and_then(|old| roster.members.get_key_value(&old)) {
            voters.remove(old);
            members.insert(*old, leaving.clone().replaced_by(&member.name));
            why = format!("{why} in place of {} (member {old})", leaving.name);
        }
        if is_quorum(&voters, &view.reachable()) {
            return Some(Step { members, voters, why });
        }
    }
    None
}

/// Whether a member that has caught up is waiting to replace the leader.
pub(super) fn replaces_leader(roster: &Roster, view: &LeaderView) -> bool {
    let wish = DesiredRole::Vote { replaces: Some(view.me) };
    roster.is_settled() && roster.members.iter().any(|(id, member)| member.wish == wish && view.is_up_to_date(*id))
}

/// Removes one member that has been unreachable for too long, if enough voters remain.
fn remove_unreachable(roster: &Roster, view: &LeaderView, policy: &MemberPolicy) -> Option<Step> {
    let limit = policy.remove_silent_after?;
    if roster.members.values().any(|member| member.wish == DesiredRole::Leave) {
        return None;
    }
    let silent =
        |id: &&NodeId| **id != view.me && !view.progress(**id).reachable && view.progress(**id).silent >= limit;
    roster.members.keys().filter(silent).find_map(|id| {
        let plan = Plan::of(&Change::Remove(*id), roster);
        let mut plan = plan.ok().filter(|plan| plan.check_quorum(roster, &view.reachable()).is_ok())?;
        // With a witness, the silent voters may be the other site, which must be able to return.
        let has_witness = roster.voters.iter().any(|id| !roster.members.contains_key(id));
        if roster.voters.contains(id) && (has_witness || plan.voters.len() < policy.voters_min) {
            return None;
        }
        plan.record_departure(*id, FormerMember::returning);
        let name = &roster.members[id].name;
        let why = format!("{name} (member {id}) was silent for {} s", view.progress(*id).silent.as_secs());
        Some(Step { members: plan.members, voters: plan.voters, why })
    })
}

fn is_quorum(voters: &BTreeSet<NodeId>, reachable: &BTreeSet<NodeId>) -> bool {
    voters.intersection(reachable).count() > voters.len() / 2
}

/// The voter that should lead instead of this node: it has a higher priority, is reachable, and has caught up.
pub(super) fn preferred_leader(roster: &Roster, view: &LeaderView) -> Option<NodeId> {
    if !roster.is_settled() {
        return None;
    }
    let priority = |id: &NodeId| roster.members.get(id).map_or(0, |member| member.priority);
    let mine = if roster.voters.contains(&view.me) { Some(priority(&view.me)) } else { None };
    let replaced =
        |id: NodeId| roster.members.values().any(|other| other.wish == DesiredRole::Vote { replaces: Some(id) });
    let others = roster.voters.iter().filter(|id| **id != view.me && view.is_up_to_date(**id) && !replaced(**id));
    let best = others
        .filter(|id| !view.progress(**id).is_impaired)
        .max_by_key(|id| (priority(id), std::cmp::Reverse(**id)))?;
    (Some(priority(best)) > mine).then_some(*best)
}

#[cfg(test)]
mod tests;
