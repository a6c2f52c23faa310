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

/// The minimum timeout of a step. It allows for a slow fsync and one or two round trips.
const STEP_TIMEOUT_MIN: Duration = Duration::from_secs(5);

/// A voter with a higher priority gets the leadership after it was eligible for this many maximum election timeouts.
const PREFERENCE_ELECTIONS: u32 = 5;

/// The pause between two transfer attempts, in maximum election timeouts.
const PREFERENCE_PAUSE_ELECTIONS: u32 = 60;

/// The state of the loop. It is reset when this node loses the leadership.
#[derive(Default)]
struct ReconcilerState {
    /// When each member last responded, or else when this leader first found it silent.
    heard: BTreeMap<NodeId, Instant>,
    /// When this leader first saw that each leaving member is leaving.
    leaving: BTreeMap<NodeId, Instant>,
    /// The preferred leader, and since when it has been eligible.
    preferred: Option<(NodeId, Instant)>,
}

/// Runs the loop until `shutdown`.
pub(super) async fn reconcile(membership: Membership, policy: MemberPolicy, shutdown: CancellationToken) {
    let mut changes = membership.raft().changes();
    let mut state = None;
    // The last transfer attempt. It is kept when the leadership is lost, because this node may be elected again at
    // once.
    let mut moved: Option<Instant> = None;
    loop {
        if membership.raft().leads() {
            membership.leads_for();
            // Cancelling is safe: a change that was proposed continues in Raft.
            let reconcile_once = membership.reconcile_once(&policy, state.get_or_insert_default(), &mut moved);
            if shutdown.run_until_cancelled(reconcile_once).await.is_none() {
                return;
            }
        } else {
            state = None;
        }
        // Poll as well, because the progress of other members triggers no notification.
        let pause = membership.peers.timers.heartbeat;
        let changed = tokio::time::timeout(pause, changes.changed());
        if shutdown.run_until_cancelled(changed).await.is_none() {
            return;
        }
    }
}

impl Membership {
    async fn reconcile_once(&self, policy: &MemberPolicy, state: &mut ReconcilerState, moved: &mut Option<Instant>) {
        let roster = self.raft().roster();
        let view = self.view(&roster, state);
        if let Some(step) = next_step(&roster, &view, policy) {
            let Ok(_guard) = self.change_lock.try_lock() else { return };
            let deadline = clock::now() + (self.peers.timers.election_max * 2).max(STEP_TIMEOUT_MIN);
            match self.raft().change_members(roster.position, step.members, step.voters, deadline).await {
                Ok(_) => tracing::info!(why = step.why, "membership changed"),
                Err(ChangeError::Busy | ChangeError::NotLeader) => {}
                Err(error) => tracing::warn!(%error, why = step.why, "membership change failed"),
            }
            return;
        }
        self.transfer_to_preferred(&roster, &view, state, moved).await;
    }

    fn view(&self, roster: &Roster, state: &mut ReconcilerState) -> LeaderView {
        let me = self.raft().id();
        let status = self.raft().status();
        let now = clock::now();
        let silence = self.peers.timers.leader_silence();
        state.heard.retain(|id, _| roster.members.contains_key(id));
        let leaves = |id: &NodeId| roster.members.get(id).is_some_and(|member| member.wish == DesiredRole::Leave);
        state.leaving.retain(|id, _| leaves(id));
        let mut progress = |id: NodeId| {
            let last = state.heard.entry(id).or_insert(now);
            if let Some(age) = status.heard_from(id) {
                *last = (*last).max(now.checked_sub(age).unwrap_or(*last));
            }
            let silent = now.saturating_duration_since(*last);
            let reachable = status.heard_from(id).is_some_and(|age| age < silence);
            let leaving = if leaves(&id) { state.leaving.entry(id).or_insert(now).elapsed() } else { Duration::ZERO };
            let is_impaired = self.transfers.is_impaired(id);
            MemberProgress { reachable, silent, matched: status.matched(id), leaving, is_impaired }
        };
        let others = roster.members.keys().filter(|id| **id != me).map(|id| (*id, progress(*id))).collect();
        let view = LeaderView { me, due_index: self.raft().due_index(), others, silence, witness: None };
        LeaderView { witness: self.raft().witness_for(&view.reachable()), ..view }
    }

    /// Transfers the leadership to a preferred voter, once that voter has been eligible for a while.
    async fn transfer_to_preferred(
        &self,
        roster: &Roster,
        view: &LeaderView,
        state: &mut ReconcilerState,
        moved: &mut Option<Instant>,
    ) {
        let election = self.peers.timers.election_max;
        let urgent = replaces_leader(roster, view);
        let wanted = if urgent { self.transfers.best_target().await } else { preferred_leader(roster, view) };
        let Some(wanted) = wanted.filter(|_| !self.raft().is_irreplaceable_leader()) else {
            state.preferred = None;
            return;
        };
        let since = match state.preferred {
            Some((id, since)) if id == wanted => since,
            _ => state.preferred.insert((wanted, clock::now())).1,
        };
        let pause = election * if urgent { PREFERENCE_ELECTIONS } else { PREFERENCE_PAUSE_ELECTIONS };
        let paused = moved.is_some_and(|at| at.elapsed() < pause);
        if paused || (!urgent && since.elapsed() < election * PREFERENCE_ELECTIONS) {
            return;
        }
        let Ok(_guard) = self.change_lock.try_lock() else { return };
        *moved = Some(clock::now());
        let _pause = self.raft().pause_grants().await;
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
