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
