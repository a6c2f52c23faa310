//! Updates this node's own health at each tick, and decides when it yields the leadership.
//!
//! A voter is *unfit* if it has an [`Impairment`], and another voter could do better. An unfit voter campaigns last.
//! An unfit leader *yields*: it falls silent as one without a quorum does (`quorum`).
//! That needs neither its disk nor Raft's task, and it can be undone.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use openraft::async_runtime::watch::WatchReceiver as _;
use tokio::task::JoinHandle;

use super::disk::DiskWatch;
use super::report::{DiskHealth, HealthReport, for_new_connections, has_successor, infer_reports};
use crate::raft::batching::ServingRuntime;
use crate::raft::config::{TICK, Timers};
use crate::raft::context::RaftContext;
use crate::raft::health::contacts::{Contacts, Distances, OwnHealth};
use crate::raft::leadership::Leader;
use crate::raft::membership::quorum::{data_members, is_quorum, voters, witness_of};
use crate::raft::rollback::findings::Action;
use crate::raft::suspension::Suspension;
use crate::raft::types::{StoredMembership, Vote};
use crate::raft::witness::candidate::has_witness_vote;
use crate::types::NodeId;

/// Why this node can't lead well.
#[derive(Debug, Clone, Copy)]
enum Impairment {
    StalledDisk,
    StalledApply,
    /// Forwarded writes still commit, but lease keepalives and admin requests fail at all members.
    HungServingThreads,
    BlockedCalls,
}

struct Monitor {
    node: Arc<RaftContext>,
    disk: DiskWatch,
    commits: CommitWatch,
    serving: ServingWatch,
    /// How long this node has been an unfit leader.
    unfit_for: Duration,
    /// The time since then.
    fit_for: Duration,
    /// The leadership that this node yields, and for how long it has.
    yielding: Option<(Vote, Duration)>,
    /// The pause after it has yielded and no successor was elected.
    suspension: Suspension,
}

pub(in crate::raft) async fn run(node: Arc<RaftContext>, serving: ServingRuntime) {
    let mut monitor = Monitor {
        node,
        disk: Default::default(),
        commits: Default::default(),
        serving: ServingWatch::new(serving),
        unfit_for: Default::default(),
        fit_for: Default::default(),
        yielding: Default::default(),
        suspension: Default::default(),
    };
    loop {
        monitor.tick();
        tokio::time::sleep(TICK).await;
    }
}

impl Monitor {
    fn tick(&mut self) {
        let RaftContext { peers, leadership, log, timers, .. } = &*self.node;
        let contacts = peers.contacts.clone();
        let timers = *timers;
        let membership = leadership.membership();
        let others = voters(&membership).into_iter().map(|(id, _)| id).filter(|id| *id != peers.me);
        let is_serving = self.serving.tick() < timers.election_min;
        let committed = self.node.raft.metrics().borrow_watched().local_committed.map_or(0, |id| id.index);
        let applied = self.node.state.applied().borrow().position.map_or(0, |position| position.index.get());
        let flush_wait = log.progress().flush_wait(TICK);
        let disk = self.disk.tick(flush_wait, timers);
        let disk = disk.max(self.commits.tick(committed, applied, timers));
        let reached = others.clone().filter(|id| contacts.responds_in_time(*id));
        let report = HealthReport {
            vote: Some(leadership.vote().leader_id),
            disk: if disk == DiskHealth::Fast
                && (self.node.rejects_data() || leadership.findings.forbids(Action::Campaign))
            {
                DiskHealth::Slow
            } else {
                disk
            },
            reaches: reached.clone().collect(),
            may_campaign: is_serving && self.node.may_lead(),
            has_witness_vote: has_witness_vote(&self.node),
            unconnectable: others.clone().filter(|id| contacts.blocks_connections(*id)).collect(),
            rtts: reached.filter_map(|id| Some((id, contacts.rtt(id)?))).collect(),
        };
        let distances = self.distances(&membership, &report.reaches);
        let mut reports: BTreeMap<_, _> =
            report.reaches.iter().filter_map(|id| Some((*id, contacts.report(*id)?))).collect();
        // A guess must not depose a leader that still commits the others' writes, however slowly.
        if report.disk != DiskHealth::Stalled && is_serving {
            let unreached = others.filter(|id| !report.reaches.contains(id) && !contacts.is_called_by(*id));
            infer_reports(&mut reports, unreached);
        }
        let is_replaceable = has_successor(&reports, &membership, witness_of(&membership));
        let impairment = self.impairment(&report, &reports, &membership).filter(|_| is_replaceable);
        if is_replaceable && leadership.leader() == Leader::Me {
            self.decide(impairment, !has_successor(&reports, &membership, None));
        } else {
            if self.yielding.is_some() && leadership.leader() == Leader::Me {
                self.suspension.begin();
            }
            self.unfit_for = Duration::ZERO;
            self.yielding = None;
        }
        let health = OwnHealth {
            distances,
            due_index: self.commits.due_index(),
            is_unfit: impairment.is_some(),
            is_disk_hanging: flush_wait >= timers.cut_off_after(false),
            yielding: self.yielding.map(|(vote, _)| vote),
        };
        contacts.set_own(health, report);
    }

    fn impairment(
        &self,
        own: &HealthReport,
        reports: &BTreeMap<NodeId, HealthReport>,
        membership: &StoredMembership,
    ) -> Option<Impairment> {
        if self.commits.is_stalled(self.node.timers) {
            return Some(Impairment::StalledApply);
        }
        if own.disk == DiskHealth::Stalled {
            return Some(Impairment::StalledDisk);
        }
        if self.serving.waited() >= self.node.timers.cut_off_after(false) {
            return Some(Impairment::HungServingThreads);
        }
        let peers = &self.node.peers;
        are_calls_blocked(peers.me, &peers.contacts, own, reports, membership).then_some(Impairment::BlockedCalls)
    }

    /// Decides for a leader that could be replaced. It goes on yielding if the impairment ends, because a slow disk
    /// would otherwise interrupt every election.
    fn decide(&mut self, impairment: Option<Impairment>, needs_witness: bool) {
        let vote = self.node.leadership.vote();
        let timers = self.node.timers;
        let contacts = &self.node.peers.contacts;
        // The stalls of consecutive fsyncs add up.
        let is_between_stalls = contacts.own_disk() != DiskHealth::Fast && self.fit_for < timers.leader_silence();
        (self.unfit_for, self.fit_for) = match impairment {
            Some(_) => (self.unfit_for + TICK, Duration::ZERO),
            None if is_between_stalls => (self.unfit_for, self.fit_for + TICK),
            None => (Duration::ZERO, Duration::ZERO),
        };
        let is_due = self.unfit_for >= timers.yield_after(contacts.distances().farthest, needs_witness);
        self.yielding = match (self.yielding.filter(|(yielded, _)| *yielded == vote), impairment) {
            (Some((_, time)), _) if time < timers.cut_off_after(needs_witness) => Some((vote, time + TICK)),
            (Some(_), _) => {
                self.suspension.begin();
                None
            }
            (None, Some(impairment)) if is_due && !self.suspension.is_active() => {
                let reason = match impairment {
                    Impairment::StalledDisk => "an fsync of the log has stalled; check this node's disk",
                    Impairment::StalledApply => "applying the log has stalled; check the disk of state/",
                    Impairment::HungServingThreads => "the threads that serve clients hang; restart this node",
                    Impairment::BlockedCalls => {
                        "calls between this node and a quorum fail; check peer addresses, firewalls and the MTU"
                    }
                };
                tracing::warn!(reason, "stopping heartbeats, so that another member is elected");
                Some((vote, Duration::ZERO))
            }
            (None, _) => None,
        };
    }

    fn distances(&self, membership: &StoredMembership, reached: &BTreeSet<NodeId>) -> Distances {
        let RaftContext { peers, leadership, lease, .. } = &*self.node;
        let rtt = |id| peers.contacts.rtt(id).unwrap_or_default();
        let mut nearest: Vec<NodeId> = reached.iter().copied().collect();
        nearest.sort_by_key(|id| rtt(*id));
        let mut needed = BTreeSet::from([peers.me]);
        for id in nearest {
            if !is_quorum(membership, &needed) {
                needed.insert(id);
            }
        }
        let leader = leadership.leader().id();
        let awaited = needed.into_iter().chain(leader).chain(lease.grants.readers());
        let quorum = awaited.map(rtt).max().unwrap_or_default();
        Distances {
            // The first writes after an election come before the next tick.
            leader: leader.map_or(quorum, rtt),
            quorum,
            flush: self.node.log.progress().fastest_flush.lock().get().unwrap_or_default(),
            farthest: data_members(membership).map(|(id, _)| rtt(*id)).max().unwrap_or_default(),
        }
    }
}

/// This node's own failed connection checks count from this number on. By then, the other voters have reported a fault
/// that they share, such as one of DNS.
const OWN_FAILED_CHECKS_MIN: u32 = 2;

/// Whether failed calls leave this voter without a quorum, although it can still send heartbeats.
///
/// Also restarts the count of failed checks while the fault is shared, because this node may see its end last.
pub(super) fn are_calls_blocked(
    me: NodeId,
    contacts: &Contacts,
    own: &HealthReport,
    reports: &BTreeMap<NodeId, HealthReport>,
    membership: &StoredMembership,
) -> bool {
    let witness = witness_of(membership);
    let checked = for_new_connections(reports);
    let others_fail = reports.values().any(|report| !report.unconnectable.is_empty());
    if others_fail && !has_successor(&checked, membership, None) {
        for id in &own.unconnectable {
            contacts.reset_failed_checks(*id);
        }
    }
    let others_connect = has_successor(&checked, membership, witness);
    let fails_inbound = |id: &NodeId| reports.get(id).is_some_and(|report| report.unconnectable.contains(&me));
    let fails_outbound = |id: &NodeId| contacts.failed_checks(*id) >= OWN_FAILED_CHECKS_MIN;
    let is_blocked = |id: &NodeId| others_connect && (fails_inbound(id) || fails_outbound(id));
    let callers = own.reaches.iter().copied().filter(|id| contacts.is_called_by(*id) && !is_blocked(id));
    // With the witness, each of two sites is a quorum. Neither is the better one, unless this node can reach neither
    // the other site nor the store.
    let witness = witness.filter(|_| own.has_witness_vote || !own.reaches.iter().any(fails_outbound));
    !is_quorum(membership, &callers.chain([me]).chain(witness).collect())
}

/// Measures lag in time: how long applying has made no progress, and what was committed a while ago.
///
/// Time is counted in ticks, so that a pause of this process does not count.
#[derive(Default)]
pub(super) struct CommitWatch {
    /// The commit index at each tick of the last `Timers::lag_max`, oldest first.
    committed: VecDeque<u64>,
    applied: u64,
    /// How long committed entries have waited while none was applied.
    waited: Duration,
    /// How much longer the state counts as slow.
    slow_for: Duration,
}

impl CommitWatch {
    /// A costly entry or a checkpoint can take a second, so the limits are wider than those of the log.
    pub(super) fn tick(&mut self, committed: u64, applied: u64, timers: Timers) -> DiskHealth {
        let is_waiting = applied == self.applied && self.committed.back().is_some_and(|before| *before > applied);
        self.applied = applied;
        self.waited = if is_waiting { self.waited + TICK } else { Duration::ZERO };
        if TICK * self.committed.len() as u32 > timers.lag_max() {
            self.committed.pop_front();
        }
        self.committed.push_back(committed);
        let is_slow = self.waited >= timers.failover_silence();
        self.slow_for = if is_slow { timers.leader_silence() } else { self.slow_for.saturating_sub(TICK) };
        if self.waited >= timers.leader_silence() {
            DiskHealth::Stalled
        } else if self.slow_for.is_zero() {
            DiskHealth::Fast
        } else {
            DiskHealth::Slow
        }
    }

    pub(super) fn is_stalled(&self, timers: Timers) -> bool {
        self.waited >= timers.leader_silence()
    }

    /// The commit index of `Timers::lag_max` ago.
    pub(super) fn due_index(&self) -> u64 {
        self.committed.front().copied().unwrap_or(0)
    }
}

/// Measures how long a task waits for the threads that serve clients.
pub(super) struct ServingWatch {
    runtime: ServingRuntime,
    task: Option<JoinHandle<()>>,
    /// Counted in ticks, so that a pause of this process does not count.
    waited: Duration,
}

impl ServingWatch {
    pub(super) fn new(runtime: ServingRuntime) -> Self {
        Self { runtime, task: None, waited: Duration::ZERO }
    }

    /// Returns how long the last task has waited.
    pub(super) fn tick(&mut self) -> Duration {
        if self.task.as_ref().is_none_or(JoinHandle::is_finished) {
            self.task = self.runtime.spawn_empty_task();
            self.waited = Duration::ZERO;
        } else {
            self.waited += TICK;
        }
        self.waited
    }

    pub(super) fn waited(&self) -> Duration {
        self.waited
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::time::Duration;

    use super::*;
    use crate::types::Member;

    const ME: NodeId = NodeId::new(1);

    /// A voter and its healthy peers.
    struct Voter {
        contacts: Contacts,
        own: HealthReport,
        reports: BTreeMap<NodeId, HealthReport>,
        membership: StoredMembership,
    }

    impl Voter {
        /// An even number of voters gets a witness.
        fn among(count: u64) -> Self {
            let voters: BTreeSet<NodeId> = (1..=count).map(NodeId::new).collect();
            let mut members: BTreeMap<_, _> = voters.iter().map(|id| (*id, Member::default())).collect();
            if count.is_multiple_of(2) {
                members.insert(NodeId::new(9), Member { name: Member::WITNESS_NAME.into(), ..Member::default() });
            }
            let membership = openraft::Membership::new(vec![members.keys().copied().collect()], members).unwrap();
            let report = |id| HealthReport {
                reaches: &voters - &BTreeSet::from([id]),
                may_campaign: true,
                has_witness_vote: true,
                ..HealthReport::default()
            };
            let contacts = Contacts::default();
            let own = report(ME);
            for id in &own.reaches {
                contacts.responded(*id, Duration::ZERO);
                contacts.note_call(*id);
            }
            let reports = own.reaches.iter().map(|id| (*id, report(*id))).collect();
            Self { contacts, own, reports, membership: StoredMembership::new(None, membership) }
        }

        fn is_blocked_after_failed_check(&mut self) -> bool {
            self.own.unconnectable.clone_from(&self.own.reaches);
            for id in &self.own.reaches {
                self.contacts.note_connection_check(*id, true);
            }
            are_calls_blocked(ME, &self.contacts, &self.own, &self.reports, &self.membership)
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_fault_that_all_voters_share_blocks_none_at_its_start_or_its_end() {
        for count in 2..=5 {
            let mut voter = Voter::among(count);
            voter.own.has_witness_vote = false;
            assert!(!voter.is_blocked_after_failed_check(), "the others have not checked yet");
            let healthy = voter.reports.clone();
            for report in voter.reports.values_mut() {
                report.unconnectable.clone_from(&report.reaches);
            }
            assert!(!voter.is_blocked_after_failed_check());
            assert!(!voter.is_blocked_after_failed_check());
            voter.reports = healthy;
            assert!(!voter.is_blocked_after_failed_check(), "this check may have begun during the fault");
            assert!(voter.is_blocked_after_failed_check());
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_site_that_cannot_connect_is_blocked_only_if_it_cannot_reach_the_witness_either() {
        for reaches_store in [true, false] {
            let mut voter = Voter::among(2);
            voter.own.has_witness_vote = reaches_store;
            assert!(!voter.is_blocked_after_failed_check());
            assert_eq!(voter.is_blocked_after_failed_check(), !reaches_store);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_voter_is_blocked_although_its_successor_needs_the_witness() {
        let mut voter = Voter::among(4);
        let stopped = NodeId::new(4);
        voter.own.reaches.remove(&stopped);
        voter.reports.remove(&stopped);
        assert!(!voter.is_blocked_after_failed_check());
        assert!(voter.is_blocked_after_failed_check());
    }

    #[test]
    fn applying_is_stalled_only_if_committed_entries_wait_and_none_is_applied() {
        let last_of = |progress: fn(u64) -> (u64, u64)| {
            let mut watch = CommitWatch::default();
            let states =
                (0..30).map(progress).map(|(committed, applied)| watch.tick(committed, applied, Timers::default()));
            states.collect::<Vec<_>>()[29]
        };
        assert_eq!(last_of(|_| (7, 7)), DiskHealth::Fast);
        assert_eq!(last_of(|tick| (1_000 * tick, tick)), DiskHealth::Fast);
        assert_eq!(last_of(|tick| (tick, tick / 10)), DiskHealth::Slow);
        assert_eq!(last_of(|_| (8, 7)), DiskHealth::Stalled);
    }

    #[test]
    fn the_due_index_is_half_a_second_old_at_any_write_rate() {
        for rate in [1, 10_000] {
            let mut watch = CommitWatch::default();
            for tick in 0..=30 {
                watch.tick(rate * tick, rate * tick, Timers::default());
            }
            assert_eq!(watch.due_index(), rate * 25);
        }
    }
}
