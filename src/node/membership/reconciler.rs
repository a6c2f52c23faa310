//! The leader's membership loop: completes pending changes, removes dead members if configured, and transfers
//! leadership to a preferred voter.
//!
//! Every node runs the loop, and only the leader acts. Each change is conditional on the membership that it was planned
//! for, so two nodes that both believe they lead can't both succeed. All progress is stored in the membership, so a
//! later leader continues it.
//!
//! Leadership moves only after a preferred voter has been eligible for [`PREFERENCE_ELECTIONS`] election timeouts. A
//! failed transfer is retried much later.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio_util::sync::CancellationToken;

use super::Membership;
use super::steps::{LeaderView, MemberPolicy, MemberProgress, next_step, preferred_leader, replaces_leader};
use crate::clock::{self, Instant};
use crate::raft::{ChangeError, Leader, Roster};
use crate::types::{DesiredRole, NodeId};

/// How long one step may take: an fsync and a round trip or two, on a bad day.
const STEP_TIMEOUT_MIN: Duration = Duration::from_secs(5);

/// A voter of greater priority leads once it could for so many longest election timeouts.
const PREFERENCE_ELECTIONS: u32 = 5;

/// The longest election timeouts that pass after an attempt to move the leadership before the next.
const PREFERENCE_PAUSE_ELECTIONS: u32 = 60;

/// What one leadership remembers.
#[derive(Default)]
struct ReconcilerState {
    /// When each member was last heard from, or first missed.
    heard: BTreeMap<NodeId, Instant>,
    /// Since when each member that leaves has been known to.
    leaving: BTreeMap<NodeId, Instant>,
    /// Who shall lead, and since when that is so.
    preferred: Option<(NodeId, Instant)>,
}

/// Keeps the members in order while this node leads, until `shutdown`.
pub(super) async fn reconcile(membership: Membership, policy: MemberPolicy, shutdown: CancellationToken) {
    let mut changes = membership.raft().changes();
    let mut memory = None;
    // Not forgotten with the leadership: it may come back at once.
    let mut moved: Option<Instant> = None;
    loop {
        if membership.raft().leads() {
            membership.leads_for();
            // A change that was begun goes on by itself.
            let look = membership.look(&policy, memory.get_or_insert_default(), &mut moved);
            if shutdown.run_until_cancelled(look).await.is_none() {
                return;
            }
        } else {
            memory = None;
        }
        // What is known of the others changes without notice.
        let pause = membership.transfers.timers.heartbeat;
        let news = tokio::time::timeout(pause, changes.changed());
        if shutdown.run_until_cancelled(news).await.is_none() {
            return;
        }
    }
}

impl Membership {
    async fn look(&self, policy: &MemberPolicy, memory: &mut ReconcilerState, moved: &mut Option<Instant>) {
        let roster = self.raft().roster();
        let facts = self.facts(&roster, memory);
        if let Some(step) = next_step(&roster, &facts, policy) {
            let Ok(_turn) = self.turn.try_lock() else { return };
            let deadline = clock::now() + (self.transfers.timers.election_max * 2).max(STEP_TIMEOUT_MIN);
            match self.raft().change_members(roster.position, step.members, step.voters, deadline).await {
                Ok(()) => tracing::info!(why = step.why, "membership changed"),
                Err(ChangeError::Busy | ChangeError::NotLeader) => {}
                Err(error) => tracing::warn!(%error, why = step.why, "membership change failed"),
            }
            return;
        }
        self.prefer(&roster, &facts, memory, moved).await;
    }

    fn facts(&self, roster: &Roster, memory: &mut ReconcilerState) -> LeaderView {
        let (me, status, now) = (self.raft().id(), self.raft().status(), clock::now());
        let silence = self.transfers.timers.leader_silence();
        memory.heard.retain(|id, _| roster.members.contains_key(id));
        let leaves = |id: &NodeId| roster.members.get(id).is_some_and(|member| member.wish == DesiredRole::Leave);
        memory.leaving.retain(|id, _| leaves(id));
        let mut seen = |id: NodeId| {
            let last = memory.heard.entry(id).or_insert(now);
            if let Some(age) = status.heard_from(id) {
                *last = (*last).max(now.checked_sub(age).unwrap_or(*last));
            }
            let silent = now.saturating_duration_since(*last);
            let reachable = status.heard_from(id).is_some_and(|age| age < silence);
            let leaving = if leaves(&id) { memory.leaving.entry(id).or_insert(now).elapsed() } else { Duration::ZERO };
            let lacks_space = self.transfers.lacks_space(id);
            MemberProgress { reachable, silent, matched: status.matched(id), leaving, lacks_space }
        };
        let others = roster.members.keys().filter(|id| **id != me).map(|id| (*id, seen(*id))).collect();
        LeaderView { me, last: status.last_log_index().unwrap_or(0), others, silence }
    }

    /// Has a voter lead that shall rather than this node, once it was able to for a while.
    async fn prefer(
        &self,
        roster: &Roster,
        facts: &LeaderView,
        memory: &mut ReconcilerState,
        moved: &mut Option<Instant>,
    ) {
        let election = self.transfers.timers.election_max;
        let urgent = replaces_leader(roster, facts);
        let wanted = if urgent { self.transfers.best_target().await } else { preferred_leader(roster, facts) };
        let Some(wanted) = wanted else {
            memory.preferred = None;
            return;
        };
        let since = match memory.preferred {
            Some((id, since)) if id == wanted => since,
            _ => memory.preferred.insert((wanted, clock::now())).1,
        };
        let pause = election * if urgent { PREFERENCE_ELECTIONS } else { PREFERENCE_PAUSE_ELECTIONS };
        let paused = moved.is_some_and(|at| at.elapsed() < pause);
        if paused || (!urgent && since.elapsed() < election * PREFERENCE_ELECTIONS) {
            return;
        }
        let Ok(_turn) = self.turn.try_lock() else { return };
        *moved = Some(clock::now());
        if !(urgent || self.transfers.answers(wanted).await) || self.raft().leader() != Leader::Me {
            return;
        }
        tracing::info!(to = wanted.get(), urgent, "transferring leadership to a preferred voter");
        let deadline = clock::now() + (election * 2).max(STEP_TIMEOUT_MIN);
        if let Err(error) = self.raft().transfer_leadership(wanted, deadline).await {
            tracing::warn!(%error, "leadership transfer failed");
        }
    }
}
