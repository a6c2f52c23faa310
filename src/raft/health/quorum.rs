//! Decides, one timer step at a time, whether this node has lost its quorum or is cut off (ADR 24).
//!
//! A leader that receives no responses may still be heard, and each heartbeat or append would postpone the election of
//! another. So while its quorum is *silent*, it sends no heartbeat, sends entries only to members that respond within
//! an election timeout, and reports that it does not lead. It pings the voters instead, which postpones nothing, and
//! resumes as soon as a quorum responds. All of this only withholds messages, which is always safe.
//!
//! The quorum is *lost* once openraft rejects new entries, because its lease has expired. Pings do not renew that.
//! Waiting requests are then rejected at once instead of at their deadlines.
//!
//! A member is *cut off* after several election timeouts without a reachable leader that has a quorum, and without a
//! new term. With pre-vote, a term starts only in a connected majority, so an election in progress does not count. A
//! member that is cut off lets no request wait, so that its clients try another member. A member whose disk is too full
//! for the leader's entries is cut off too, because its watches would stop without an error.
//!
//! Time is counted in steps, so that a pause of this process does not count.

use std::time::Duration;

use crate::clock::Instant;
use crate::raft::config::{SILENCE_STEPS, Timers};

/// Pings begin after this many steps without a quorum's response, which is more than two heartbeat intervals. They do
/// not depend on Raft's task, so a leader whose heartbeats wait for an fsync does not fall silent.
const PING_STEPS: u32 = 6;

/// The quorum counts as silent after this many steps. The followers thus learn of it from the leader before their own
/// failure detection times out.
const SILENT_STEPS: u32 = SILENCE_STEPS - 2;

/// Why requests should not wait at this node.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(in crate::raft) struct Outage {
    /// This node leads, and has lost its quorum.
    pub(in crate::raft) lost_quorum: bool,
    /// This node is cut off.
    pub(in crate::raft) cut_off: bool,
}

impl Outage {
    pub(in crate::raft) fn is_active(self) -> bool {
        self.lost_quorum || self.cut_off
    }
}

/// What this node has noticed about the leader. `Leadership` holds it.
#[derive(Debug, Default)]
pub(in crate::raft) struct LeaderFacts {
    /// When the leader last contacted this node; `None` if not since startup.
    pub(in crate::raft) heard_at: Option<Instant>,
    /// When this node last began a leadership transfer.
    pub(in crate::raft) transfer_began_at: Option<Instant>,
    /// Whether the leader responded to the last request for a read index, and no quorum confirmed it.
    pub(in crate::raft) lacks_quorum: bool,
    /// Whether this node's last probe of the leader got no response.
    pub(in crate::raft) is_unreachable: bool,
    /// The number of messages received from a leader that could serve this node.
    pub(in crate::raft) quorate_contacts: u64,
    /// The last result of [`QuorumState::step`], and the value of `quorate_contacts` that the step has seen.
    pub(in crate::raft) last_check: (Outage, u64),
}

impl LeaderFacts {
    /// `rejects_data` is whether this node's disk is too full for what the leader sends.
    pub(in crate::raft) fn note_message(&mut self, at: Instant, rejects_data: bool) {
        self.heard_at = Some(at);
        // A message shows neither that the leader has a quorum, nor that the link works in both directions.
        self.quorate_contacts += u64::from(!self.lacks_quorum && !self.is_unreachable && !rejects_data);
    }

    /// A message from a leader that could serve this node ends a cut at once, without waiting for the next step.
    pub(in crate::raft) fn outage(&self) -> Outage {
        let (found, contacts) = self.last_check;
        Outage { cut_off: found.cut_off && self.quorate_contacts == contacts, ..found }
    }
}

/// This node's role at one step.
#[derive(Debug, Clone, Copy)]
pub(super) enum Role {
    /// It does not lead.
    Follower,
    /// It leads, and is the only voter.
    SoleVoter,
    Leader {
        /// The time since a quorum acknowledged this leader, or else since its election.
        ack_age: Duration,
        /// Whether an acknowledgement has arrived since the last step.
        has_new_ack: bool,
        /// A transfer stops the heartbeats, so missing acknowledgements then show nothing.
        is_transferring: bool,
    },
}

#[derive(Debug, Clone, Copy)]
pub(super) struct QuorumFacts {
    pub(super) role: Role,
    pub(super) has_witness: bool,
    /// Whether a leader with a quorum has called, or a term has begun, since the last step.
    pub(super) has_progress: bool,
}

#[derive(Debug, Clone, Default)]
pub(super) struct QuorumState {
    /// The steps since a quorum last responded to this leader.
    silent_steps: u32,
    /// How long the lease has been seen expired.
    overdue_for: Duration,
    leaderless_for: Duration,
}

impl QuorumState {
    /// `elapsed` is one step of the timer, or zero after a change of the leadership.
    pub(super) fn step(&mut self, facts: QuorumFacts, elapsed: Duration, timers: Timers) -> Outage {
        let lost_after = timers.quorum_lost_after(facts.has_witness);
        (self.silent_steps, self.overdue_for) = match facts.role {
            Role::Follower | Role::SoleVoter => (0, Duration::ZERO),
            Role::Leader { ack_age, has_new_ack, is_transferring } => {
                // Over a link that is too slow for heartbeats, appends still get late acknowledgements.
                let has_response = has_new_ack && ack_age < timers.failover_silence();
                let counted = if has_response { 1 } else { self.silent_steps.saturating_add(1) };
                let is_overdue = ack_age > lost_after && !is_transferring;
                (
                    if elapsed.is_zero() { 0 } else { counted },
                    if is_overdue { self.overdue_for + elapsed } else { Duration::ZERO },
                )
            }
        };
        // A leader that was suspended thus has time to hear from the others before it rejects requests.
        let lost_quorum = self.overdue_for > timers.heartbeat;
        self.leaderless_for = match facts.role {
            _ if facts.has_progress => Duration::ZERO,
            _ if lost_quorum => self.leaderless_for.max(lost_after) + elapsed,
            Role::Follower => self.leaderless_for + elapsed,
            Role::SoleVoter | Role::Leader { .. } => Duration::ZERO,
        };
        Outage { lost_quorum, cut_off: self.leaderless_for >= timers.cut_off_after(facts.has_witness) }
    }

    /// Records that a quorum has responded to pings.
    pub(super) fn end_silence(&mut self) {
        self.silent_steps = 0;
    }

    pub(super) fn needs_pings(&self) -> bool {
        self.silent_steps >= PING_STEPS
    }

    pub(super) fn is_silent(&self) -> bool {
        self.silent_steps >= SILENT_STEPS
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The milliseconds after which pings begin, and the quorum is silent, lost and cut off. `role` gets the time.
    fn thresholds(has_witness: bool, answers_pings: bool, role: fn(Duration) -> Role) -> [Option<u128>; 4] {
        let timers = Timers::default();
        let step = timers.silence_step();
        let mut state = QuorumState::default();
        let mut first = [None; 4];
        for now in (1..400).map(|count| step * count) {
            let outage = state.step(QuorumFacts { role: role(now), has_witness, has_progress: false }, step, timers);
            let reached = [state.needs_pings(), state.is_silent(), outage.lost_quorum, outage.cut_off];
            for (first, is_reached) in first.iter_mut().zip(reached) {
                *first = first.or(is_reached.then_some(now.as_millis()));
            }
            if answers_pings && state.needs_pings() {
                state.end_silence();
            }
        }
        first
    }

    fn unacknowledged(ack_age: Duration) -> Role {
        Role::Leader { ack_age, has_new_ack: false, is_transferring: false }
    }

    #[test]
    fn a_leader_without_responses_pings_falls_silent_and_then_rejects_requests() {
        assert_eq!(thresholds(false, false, unacknowledged), [300, 600, 1_150, 4_100].map(Some));
        assert_eq!(thresholds(true, false, unacknowledged), [300, 600, 5_150, 9_100].map(Some));
    }

    #[test]
    fn pings_prevent_silence_but_do_not_renew_the_lease() {
        assert_eq!(thresholds(false, true, unacknowledged), [Some(300), None, Some(1_150), Some(4_100)]);
    }

    #[test]
    fn only_a_leader_of_other_voters_can_lose_its_quorum() {
        let healthy = |_| Role::Leader { ack_age: Duration::ZERO, has_new_ack: true, is_transferring: false };
        let transferring = |ack_age| Role::Leader { ack_age, has_new_ack: false, is_transferring: true };
        assert_eq!(thresholds(false, false, healthy), [None; 4]);
        assert_eq!(thresholds(false, false, transferring), [Some(300), Some(600), None, None]);
        assert_eq!(thresholds(false, false, |_| Role::SoleVoter), [None; 4]);
        assert_eq!(thresholds(false, false, |_| Role::Follower), [None, None, None, Some(4_000)]);
    }

    #[test]
    fn only_a_message_from_a_leader_that_could_serve_this_node_ends_a_cut() {
        let cut = Outage { lost_quorum: true, cut_off: true };
        for [lacks_quorum, is_unreachable, rejects_data] in
            [[true, false, false], [false, true, false], [false, false, true]]
        {
            let mut facts =
                LeaderFacts { lacks_quorum, is_unreachable, last_check: (cut, 0), ..LeaderFacts::default() };
            facts.note_message(crate::clock::now(), rejects_data);
            assert_eq!(facts.outage(), cut);
            assert!(facts.heard_at.is_some());
        }
        let mut facts = LeaderFacts { last_check: (cut, 0), ..LeaderFacts::default() };
        facts.note_message(crate::clock::now(), false);
        assert_eq!(facts.outage(), Outage { cut_off: false, ..cut });
        facts.last_check = (cut, 0);
        assert!(!facts.outage().cut_off, "the check began before the message");
        facts.last_check = (cut, 1);
        assert_eq!(facts.outage(), cut);
    }
}
