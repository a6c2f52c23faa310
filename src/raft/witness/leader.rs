//! Engages and releases the witness, for one leader.
//!
//! The witness makes no promise for a read lease. So unlike in W4 and W8, there is no promise to outwait.

use std::collections::BTreeSet;
use std::time::Duration;

use openraft::RaftMetrics;
use openraft::async_runtime::watch::WatchReceiver;
use parking_lot::Mutex;

use super::candidate::{adopt_term, is_rolled_back};
use super::progress::{Decision, ProgressTracker, Sample};
use super::series::{Series, Version};
use super::state::{Engagement, StopPhase, WitnessState};
use crate::clock;
use crate::raft::config::TICK;
use crate::raft::context::RaftContext;
use crate::raft::membership::quorum::voters;
use crate::raft::types::{LeaderId, LogId, TypeConfig, Vote};
use crate::types::{LogPosition, NodeId};

/// How often the floor follows the log during an engagement. Each time adds an object.
const FLOOR_INTERVAL: Duration = Duration::from_mins(10);

pub(super) struct WitnessLeader<'a> {
    pub(super) node: &'a RaftContext,
    pub(super) witness: NodeId,
    pub(super) series: &'a Series,
    pub(super) vote: Vote,
    /// Whether the log lacked an entry when this leader was elected. It may be purged before the store responds.
    pub(super) lacked_at_election: &'a (dyn Fn(LogId) -> bool + Sync),
    pub(super) decision: Mutex<Decision>,
}

impl Drop for WitnessLeader<'_> {
    fn drop(&mut self) {
        self.state().stop_counting();
    }
}

impl WitnessLeader<'_> {
    fn state(&self) -> &WitnessState {
        &self.node.peers.witness
    }

    pub(super) async fn run(&self) {
        futures::future::join4(self.track(), self.write(), self.acknowledge(), self.step_down()).await;
    }

    /// The last entry of this leader that a member has flushed.
    fn flushed(&self, metrics: &RaftMetrics<TypeConfig>, member: NodeId) -> Option<LogId> {
        metrics.replication.as_ref()?.get(&member)?.filter(|entry| entry.leader_id == self.vote.leader_id)
    }

    fn flushed_by_all(&self, metrics: &RaftMetrics<TypeConfig>, replicas: &BTreeSet<NodeId>) -> Option<LogId> {
        replicas.iter().map(|id| self.flushed(metrics, *id)).min().flatten()
    }

    /// Updates the decision at each tick, also while the store is slow.
    async fn track(&self) {
        let RaftContext { peers, timers, raft, .. } = self.node;
        let state = self.state();
        let mut has_won_with_witness =
            state.granted_vote.lock().as_ref().is_some_and(|(_, record)| record.vote() == self.vote.leader_id);
        let mut tracker = ProgressTracker::default();
        loop {
            tokio::time::sleep(TICK).await;
            if peers.contacts.own_health().yielding.is_some() {
                // The others lag only because they get no entries, and an engagement would bar them from the election.
                tracker = ProgressTracker::default();
                *self.decision.lock() = Decision::Wait;
                continue;
            }
            let metrics = raft.metrics().borrow_watched().clone();
            let Some(flushed) = self.flushed(&metrics, peers.me) else { continue };
            let stopping = state.stopping_members();
            let report = self.series.report();
            let responds =
                |id| id == peers.me || (peers.contacts.responds_in_time(id) && !peers.contacts.has_worse_disk(id));
            let voters = voters(&metrics.membership_config).into_iter().map(|(id, _)| id);
            let responding = voters.filter(|id| responds(*id) && !stopping.contains(id));
            let sample = Sample {
                membership: &metrics.membership_config,
                witness: self.witness,
                committed: metrics.local_committed,
                flushed,
                responding: responding.map(|id| (id, self.flushed(&metrics, id))).collect(),
                counted: state.counted_replicas(),
                is_urgent: has_won_with_witness || !report.replicas.is_empty() || !stopping.is_empty(),
            };
            let decision = tracker.decide(&sample, *timers);
            has_won_with_witness &= decision != Decision::Release;
            let is_final = matches!(decision, Decision::Release | Decision::NoQuorum) || report.error.is_some();
            for member in stopping {
                if is_final || !(sample.counted.is_empty() || sample.counted.contains(&member)) {
                    state.allow_stop(member);
                }
            }
            *self.decision.lock() = decision;
        }
    }

    /// Carries out the decisions. Only this loop writes for the leader, so its writes are in order (W3).
    async fn write(&self) {
        // An engagement without a response may still be stored, until a later write has taken its number.
        let mut may_be_engaged = false;
        let mut floor = None;
        let mut floor_due = clock::now();
        loop {
            tokio::time::sleep(TICK).await;
            let decision = self.decision.lock().clone();
            let report = self.series.report();
            let counted = self.state().counted_replicas();
            let result = match decision {
                // Stopping a whole cluster must not leave it dependent on one site.
                Decision::Engage(_) if *self.state().stop.borrow() != StopPhase::Running => continue,
                Decision::Engage(replicas) if counted.is_empty() || (counted != replicas && report.is_reachable()) => {
                    may_be_engaged = true;
                    floor = None;
                    floor_due = clock::now();
                    self.engage(replicas).await
                }
                Decision::Release if may_be_engaged || !report.replicas.is_empty() => {
                    self.release(&mut floor).await.inspect(|()| may_be_engaged = false)
                }
                Decision::Release if report.is_reachable() => self.write_vote().await,
                Decision::Wait if !counted.is_empty() && report.is_reachable() && clock::now() >= floor_due => {
                    let Some(entry) = self.higher_floor(&counted) else { continue };
                    self.write_floor(entry, &counted).await.inspect(|()| floor_due = clock::now() + FLOOR_INTERVAL)
                }
                _ => continue,
            };
            if result.is_none() {
                tokio::time::sleep(self.node.timers.election_min).await;
            }
        }
    }

    /// Reads the record before a write. Reports a floor that this log lacks, because the write erases that evidence.
    async fn read(&self) -> Option<Version> {
        let newest = self.series.read().await.ok()?;
        if let Some(floor) = newest.record.floor.map(LogId::from) {
            let is_lost = floor.leader_id < self.vote.leader_id && (self.lacked_at_election)(floor);
            if is_lost || self.has_led_before_as(floor.leader_id) {
                self.report_lost_floor(floor.into()).await;
            }
        }
        Some(newest)
    }

    async fn report_lost_floor(&self, floor: LogPosition) {
        if !self.state().ignores(floor) {
            self.node.leadership.findings.clone().report_lost_floor(floor).await;
        }
    }

    /// Whether a floor of this leader is from before a rollback. Otherwise no member leads in one term twice.
    fn has_led_before_as(&self, leader: LeaderId) -> bool {
        leader == self.vote.leader_id && !self.series.has_written_floor_of(leader)
    }

    /// W4
    async fn engage(&self, replicas: BTreeSet<NodeId>) -> Option<()> {
        let raft = &self.node.raft;
        let leader = self.vote.leader_id;
        let newest = self.read().await.filter(|newest| !is_rolled_back(self.node, &newest.record))?;
        // The store may have been slow.
        matches!(&*self.decision.lock(), Decision::Engage(wanted) if *wanted == replicas).then_some(())?;
        self.state().stop_counting();
        let last = raft.with_raft_state(|state| state.log_ids.last().copied()).await.ok()??;
        let has_log = |metrics: &RaftMetrics<TypeConfig>| self.flushed_by_all(metrics, &replicas) >= Some(last);
        raft.wait(Some(self.node.timers.engage_after())).metrics(has_log, "the witness's replicas").await.ok()?;
        self.node.peers.contacts.own_health().yielding.is_none().then_some(())?;
        let engagement = self.series.write(newest, leader, |record| {
            record.replicas.clone_from(&replicas);
            record.raise_floor(last);
        });
        engagement.await?;
        let members: Vec<u64> = replicas.iter().map(|id| id.get()).collect();
        tracing::warn!(?members, "engaged the witness; writes now need only these members");
        self.state().start_counting(Engagement { witness: self.witness, leader, replicas, flushed: Some(last) });
        raft.trigger().heartbeat().await.ok()
    }

    /// W8. `floor` is an entry that was appended and committed since the witness was last counted.
    async fn release(&self, floor: &mut Option<LogId>) -> Option<()> {
        let leader = self.vote.leader_id;
        self.state().stop_counting();
        if floor.is_none() {
            let commit = tokio::time::timeout(self.node.timers.engage_after(), self.node.raft.write_blank());
            *floor = Some(commit.await.ok()?.ok()?.log_id).filter(|entry| entry.leader_id == leader);
        }
        let floor = (*floor)?;
        let newest = self.read().await?;
        let release = self.series.write(newest, leader, |record| {
            record.replicas.clear();
            record.raise_floor(floor);
        });
        release.await.map(|_| tracing::info!("released the witness; writes need a majority of the voters without it"))
    }

    /// W9: a late engagement of an earlier leader must fail, or it would block the next failover.
    async fn write_vote(&self) -> Option<()> {
        let floor_leader = self.series.cached()?.record.floor.map(|floor| LogId::from(floor).leader_id);
        if floor_leader.is_some_and(|leader| self.has_led_before_as(leader)) {
            self.report_lost_floor(self.series.cached()?.record.floor?).await;
        }
        if floor_leader < Some(self.vote.leader_id)
            && let Some(entry) = self.higher_floor(&[self.node.peers.me].into())
        {
            self.write_floor(entry, &BTreeSet::new()).await?;
        }
        Some(())
    }

    /// This leader's last committed entry that these members have flushed, if it is above the floor.
    fn higher_floor(&self, members: &BTreeSet<NodeId>) -> Option<LogId> {
        let floor = self.series.cached()?.record.floor.map(LogId::from);
        let metrics = self.node.raft.metrics().borrow_watched().clone();
        let entry = self.flushed_by_all(&metrics, members).min(metrics.local_committed);
        entry.filter(|entry| entry.leader_id == self.vote.leader_id && Some(*entry) > floor)
    }

    /// W11: a member that is rolled back to before `entry` gets no vote.
    async fn write_floor(&self, entry: LogId, replicas: &BTreeSet<NodeId>) -> Option<()> {
        // The replicas of an earlier leader's late engagement may lack the entry.
        let newest = self.read().await.filter(|newest| newest.record.replicas == *replicas)?;
        self.series.write(newest, self.vote.leader_id, |record| record.raise_floor(entry)).await.map(drop)
    }

    /// Passes the replicas' progress to the adapter (W5).
    async fn acknowledge(&self) {
        let mut engagements = self.state().engagement.subscribe();
        let mut metrics = self.node.raft.metrics();
        loop {
            self.state().engagement.send_if_modified(|engagement| {
                let Some(engagement) = engagement else { return false };
                let flushed = self.flushed_by_all(&metrics.borrow_and_update(), &engagement.replicas);
                std::mem::replace(&mut engagement.flushed, flushed) != flushed
            });
            let is_counted = engagements.borrow_and_update().is_some();
            tokio::select! {
                biased;
                () = engagements.next_change() => {}
                Ok(()) = metrics.changed(), if is_counted => {}
            }
        }
    }

    /// Ends a leadership that can't use the witness any more, because openraft's leaders never campaign with it.
    async fn step_down(&self) {
        let mut transferring = TICK;
        let next_term = self.vote.leader_id.term.next();
        loop {
            tokio::time::sleep(TICK).await;
            transferring += TICK * u32::from(self.node.lease.has_ended(self.vote));
            let stored = self.series.cached().map(|newest| newest.record.vote());
            if let Some(later) = stored.filter(|stored| *stored > self.vote.leader_id) {
                tracing::warn!(member = later.node_id.get(), "stepping down: the witness has a later vote");
                return adopt_term(self.node, later.term.max(next_term)).await;
            } else if transferring > self.node.timers.engage_after() {
                tracing::warn!("stepping down: the target of a leadership transfer was not elected");
                return adopt_term(self.node, next_term).await;
            }
        }
    }
}
