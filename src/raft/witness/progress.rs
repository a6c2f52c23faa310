//! Decides, without I/O, when a leader engages and releases the witness. Safety does not depend on these decisions.
//!
//! Time is counted in ticks, so that a pause of this process does not count.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use crate::raft::config::{TICK, Timers};
use crate::raft::membership::quorum::{is_quorum, voters};
use crate::raft::suspension::Suspension;
use crate::raft::types::{LogId, StoredMembership};
use crate::types::NodeId;

/// One tick without commits is forgotten after this many good ones. A link that is down more often counts as lost.
const RECOVERY_TICKS: u32 = 8;

/// The leader's view at one tick.
pub(super) struct Sample<'a> {
    pub(super) membership: &'a StoredMembership,
    pub(super) witness: NodeId,
    pub(super) committed: Option<LogId>,
    /// The last of this leader's entries that it has flushed itself.
    pub(super) flushed: LogId,
    /// The data voters that work and are not stopping, with the last of this leader's entries that each has flushed.
    pub(super) responding: BTreeMap<NodeId, Option<LogId>>,
    /// The replicas of the engagement that is counted.
    pub(super) counted: BTreeSet<NodeId>,
    /// Whether there is no reason to wait for the other site.
    pub(super) is_urgent: bool,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) enum Decision {
    #[default]
    Wait,
    Engage(BTreeSet<NodeId>),
    /// The data voters can commit alone.
    Release,
    /// Too few voters keep up, even with the witness.
    NoQuorum,
}

/// How long each condition has held.
#[derive(Default)]
pub(super) struct ProgressTracker {
    /// [`Sample::flushed`] in the ticks of the last election timeout, oldest first.
    history: VecDeque<LogId>,
    committed: Option<LogId>,
    redundant: Duration,
    degraded: Duration,
    silent: Duration,
    stalled: Duration,
    outdated: Duration,
    /// The sum of recent stalls.
    downtime: Duration,
    /// Delays the release. It grows if the witness is needed again soon after one.
    hold: Suspension,
}

fn count(time: &mut Duration, holds: bool) {
    *time = if holds { *time + TICK } else { Duration::ZERO };
}

impl ProgressTracker {
    pub(super) fn decide(&mut self, sample: &Sample<'_>, timers: Timers) -> Decision {
        self.history.push_back(sample.flushed);
        if TICK * self.history.len() as u32 > timers.election_max + TICK {
            self.history.pop_front();
        }
        let keeping_up = sample.responding.iter().filter(|(_, flushed)| flushed.as_ref() >= self.history.front());
        let replicas: BTreeSet<NodeId> = keeping_up.map(|(id, _)| *id).collect();
        let is_quorum = |members: BTreeSet<NodeId>| is_quorum(sample.membership, &members);
        let is_redundant = is_quorum(replicas.clone());
        let has_committed = std::mem::replace(&mut self.committed, sample.committed) != sample.committed;
        count(&mut self.redundant, is_redundant);
        count(&mut self.degraded, !is_redundant);
        count(&mut self.silent, !is_quorum(sample.responding.keys().copied().collect()));
        count(&mut self.stalled, !is_redundant && !has_committed);
        count(&mut self.outdated, sample.counted != replicas);
        self.downtime = match self.stalled.is_zero() {
            true => self.downtime.saturating_sub(TICK / RECOVERY_TICKS),
            false if sample.counted.is_empty() => (self.downtime + TICK).min(timers.ask_after()),
            false => self.downtime,
        };
        if !is_redundant && !sample.counted.is_empty() {
            self.hold.begin();
        }

        if is_redundant {
            let is_stable =
                sample.counted.is_empty() || (self.redundant >= timers.election_max && !self.hold.is_active());
            return if is_stable { Decision::Release } else { Decision::Wait };
        }
        // A new leader has not heard from all voters before this.
        if self.degraded < timers.heartbeat * 3 {
            return Decision::Wait;
        }
        if replicas.is_empty() || !is_quorum(&replicas | &[sample.witness].into()) {
            return Decision::NoQuorum;
        }
        // A single commit must not restart the wait. Over a slow link, each new leader commits once and is then deposed.
        let is_lost =
            self.silent + timers.failover_silence() >= timers.engage_after() && self.stalled >= timers.election_max;
        let is_due = if sample.counted.is_empty() {
            sample.is_urgent
                || !is_quorum(voters(sample.membership).into_iter().map(|(id, _)| id).collect())
                || is_lost
                // The other site responds but stores nothing, or its link flaps.
                || self.downtime >= timers.ask_after()
        } else {
            self.outdated >= timers.election_max
        };
        if is_due { Decision::Engage(replicas) } else { Decision::Wait }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::types::{LeaderId, Membership};
    use crate::types::{Member, Term};

    const WITNESS: NodeId = NodeId::new(9);

    fn ids(members: &[u64]) -> BTreeSet<NodeId> {
        members.iter().copied().map(NodeId::new).collect()
    }

    /// Member 1, which appends an entry at each tick. It has the default timers.
    struct BusyLeader {
        tracker: ProgressTracker,
        membership: StoredMembership,
        last: LogId,
        committed: Option<LogId>,
        counted: BTreeSet<NodeId>,
        /// The voters that respond, but flush nothing.
        stuck: BTreeSet<NodeId>,
        is_urgent: bool,
    }

    impl BusyLeader {
        /// A leader whose `voters` have all kept up so far.
        async fn of(voters: &[u64]) -> Self {
            let mut members: BTreeMap<_, _> = ids(voters).into_iter().map(|id| (id, Member::default())).collect();
            members.insert(WITNESS, Member { name: Member::WITNESS_NAME.into(), ..Member::default() });
            let membership = Membership::new(vec![members.keys().copied().collect()], members).unwrap();
            let mut leader = Self {
                tracker: ProgressTracker::default(),
                membership: StoredMembership::new(None, membership),
                last: LogId { leader_id: LeaderId { term: Term::new(1), node_id: NodeId::new(1) }, index: 0 },
                committed: None,
                counted: BTreeSet::new(),
                stuck: BTreeSet::new(),
                is_urgent: false,
            };
            assert_eq!(leader.tick(voters).await, Decision::Release);
            leader
        }

        async fn tick(&mut self, keeping_up: &[u64]) -> Decision {
            tokio::time::advance(TICK).await;
            self.last.index += 1;
            if !self.counted.is_empty() || is_quorum(&self.membership, &ids(keeping_up)) {
                self.committed = Some(self.last);
            }
            let flushed = ids(keeping_up).into_iter().map(|id| (id, Some(self.last)));
            let sample = Sample {
                membership: &self.membership,
                witness: WITNESS,
                committed: self.committed,
                flushed: self.last,
                responding: flushed.chain(self.stuck.iter().map(|id| (*id, None))).collect(),
                counted: self.counted.clone(),
                is_urgent: self.is_urgent,
            };
            self.tracker.decide(&sample, Timers::default())
        }

        /// The first decision other than to wait, and its tick; `None` if there is none within `ticks`.
        async fn decision(&mut self, keeping_up: &[u64], ticks: u32) -> Option<(u32, Decision)> {
            for tick in 1..=ticks {
                match self.tick(keeping_up).await {
                    Decision::Wait => {}
                    decision => return Some((tick, decision)),
                }
            }
            None
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_silent_site_is_given_up_sooner_than_one_that_responds_but_stores_nothing() {
        for (stuck, ticks) in [(ids(&[]), 23), (ids(&[2]), 50)] {
            let mut leader = BusyLeader { stuck, ..BusyLeader::of(&[1, 2]).await };
            assert_eq!(leader.decision(&[1], 100).await, Some((ticks, Decision::Engage(ids(&[1])))));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn an_urgent_engagement_waits_only_until_all_voters_could_have_responded() {
        let mut leader = BusyLeader { is_urgent: true, ..BusyLeader::of(&[1, 2]).await };
        assert_eq!(leader.decision(&[1], 100).await, Some((3, Decision::Engage(ids(&[1])))));
    }

    #[tokio::test(start_paused = true)]
    async fn the_witness_is_not_engaged_without_need_or_for_a_minority() {
        let mut leader = BusyLeader::of(&[1, 2, 3, 4]).await;
        assert_eq!(leader.tick(&[1, 2, 3]).await, Decision::Release);
        assert_eq!(leader.decision(&[1], 100).await, Some((3, Decision::NoQuorum)));
    }

    #[tokio::test(start_paused = true)]
    async fn short_outages_add_up_unless_they_are_rare() {
        for (good_ticks, expected) in [(5, Some(12)), (5 * RECOVERY_TICKS, None)] {
            let mut leader = BusyLeader::of(&[1, 2]).await;
            let mut engaged_in = None;
            for outage in 1..=100 {
                if let Some((_, decision)) = leader.decision(&[1], 5).await {
                    assert_eq!(decision, Decision::Engage(ids(&[1])));
                    engaged_in = Some(outage);
                    break;
                }
                for _ in 0..good_ticks {
                    leader.tick(&[1, 2]).await;
                }
            }
            assert_eq!(engaged_in, expected);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn an_engagement_stays_until_other_replicas_have_kept_up_for_an_election_timeout() {
        let mut leader = BusyLeader { counted: ids(&[1, 2]), ..BusyLeader::of(&[1, 2, 3, 4]).await };
        assert_eq!(leader.decision(&[1, 2], 100).await, None);
        assert_eq!(leader.decision(&[1, 3], 100).await, Some((10, Decision::Engage(ids(&[1, 3])))));
    }

    #[tokio::test(start_paused = true)]
    async fn the_release_takes_longer_each_time_that_the_witness_is_soon_needed_again() {
        let mut leader = BusyLeader { counted: ids(&[1]), ..BusyLeader::of(&[1, 2]).await };
        for ticks in [10, 40, 160, 300, 300] {
            assert_eq!(leader.tick(&[1]).await, Decision::Wait);
            assert_eq!(leader.decision(&[1, 2], 1_000).await, Some((ticks, Decision::Release)));
        }
    }
}
