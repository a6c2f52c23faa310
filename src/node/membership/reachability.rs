//! Checks that the leader can reach a quorum of the voters that a membership change leaves.

use std::collections::BTreeSet;
use std::time::Duration;

use super::plan::Plan;
use super::{ChangeOptions, MemberError, Membership, RETRY_PAUSE};
use crate::clock::{self, Instant};
use crate::raft::{Leader, Roster};
use crate::types::NodeId;

const TIMED_OUT: &str = "no quorum of the remaining voters responded within the timeout; nothing was changed. Check the \
                         members and any witness with 'quorate doctor', or retry with a longer timeout";

impl Membership {
    /// The members that responded recently, including a node being added, which has just answered a probe. Also the
    /// witness, if they can use it.
    pub(super) fn reachable(&self, roster: &Roster, plan: &Plan) -> BTreeSet<NodeId> {
        self.reachable_within(roster, plan, self.peers.timers.leader_silence())
    }

    fn reachable_within(&self, roster: &Roster, plan: &Plan, age_max: Duration) -> BTreeSet<NodeId> {
        let me = self.raft().id();
        let status = self.raft().status();
        let silence = self.peers.timers.leader_silence();
        let heard = |id: &NodeId| {
            *id == me || !roster.members.contains_key(id) || status.heard_from(*id).is_some_and(|age| age < age_max)
        };
        let mut reachable: BTreeSet<NodeId> = plan.members.keys().copied().filter(heard).collect();
        self.cut_off.lock().retain(|_, at| at.elapsed() < silence);
        reachable.retain(|id| !self.cut_off.lock().contains_key(id));
        if let Some((witness, report)) = self.raft().witness_report() {
            // Without the witness, all writes would wait for a site that responds but has not caught up.
            if report.is_counted && !plan.voters.contains(&witness) {
                reachable.retain(|id| report.replicas.contains(id));
            }
            reachable.extend(report.supports(&reachable).then_some(witness));
        }
        reachable
    }

    /// Waits until a quorum of the plan's voters has responded after this call, or no longer counts as reachable. A
    /// member or a witness's store that has just failed would otherwise pass [`Self::check_quorum`].
    pub(super) async fn await_fresh_responses(
        &self,
        roster: &Roster,
        plan: &Plan,
        deadline: Instant,
    ) -> Result<(), MemberError> {
        let started = clock::now();
        let mut is_store_probed = false;
        let is_quorum = |members: &BTreeSet<NodeId>| plan.check_quorum(roster, members).is_ok();
        while is_quorum(&self.reachable(roster, plan)) {
            let mut fresh = self.reachable_within(roster, plan, started.elapsed());
            let unprobed = self.raft().witness_report().filter(|_| !is_store_probed);
            let unprobed = unprobed.filter(|(_, report)| !report.supports_without_store(&fresh)).map(|(id, _)| id);
            fresh.retain(|id| Some(*id) != unprobed);
            if is_quorum(&fresh) {
                break;
            }
            if clock::now() + RETRY_PAUSE >= deadline {
                return Err(MemberError::WouldLoseQuorum(TIMED_OUT.into()));
            }
            // The store is tried only if the members alone are no quorum.
            if let Some(witness) = unprobed.filter(|id| !is_quorum(&(&self.reachable(roster, plan) - &[*id].into()))) {
                let probe = Box::pin(self.raft().probe_witness(witness));
                is_store_probed = tokio::time::timeout_at(deadline - RETRY_PAUSE, probe).await == Ok(true);
            }
            tokio::time::sleep(RETRY_PAUSE).await;
        }
        if self.raft().leader() == Leader::Me { Ok(()) } else { Err(MemberError::NotLeader) }
    }

    /// Refuses a plan after which no quorum would be reachable, unless it is forced. Returns the reachable members.
    pub(super) fn check_quorum(
        &self,
        roster: &Roster,
        plan: &Plan,
        options: ChangeOptions,
    ) -> Result<BTreeSet<NodeId>, MemberError> {
        let reachable = self.reachable(roster, plan);
        match plan.check_quorum(roster, &reachable) {
            Err(_) if options.force => Ok(reachable),
            // This node was just elected, and may not have heard from all members yet. The caller retries.
            Err(_) if self.leads_for() < self.peers.timers.leader_silence() => Err(MemberError::NotLeader),
            checked => checked.map(|()| reachable),
        }
    }
}
