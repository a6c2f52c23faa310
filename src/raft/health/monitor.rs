//! Updates this node's own health at each tick, and decides when it yields the leadership.
//!
//! A voter is *unfit* if it has an [`Impairment`], and another voter could do better. An unfit voter campaigns last.
//! An unfit leader *yields*: it falls silent as one without a quorum does (`quorum`).
//! That needs neither its disk nor Raft's task, and it can be undone.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use openraft::async_runtime::watch::WatchReceiver as _;

use super::calls::are_calls_blocked;
use super::commits::CommitWatch;
use super::disk::DiskWatch;
use super::report::{DiskHealth, HealthReport, has_successor, infer_reports};
use super::serving::ServingWatch;
use crate::raft::batching::ServingRuntime;
use crate::raft::config::TICK;
use crate::raft::context::RaftContext;
use crate::raft::health::contacts::{Distances, OwnHealth};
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
