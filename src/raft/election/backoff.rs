//! The pause after an election began, in which this node starts no other.
//!
//! An election takes three fsyncs in a row: the candidate's vote, a voter's, and the winner's. On slow disks, that is
//! longer than the election timeout, and each new election would end the last. The pause only delays pre-votes.

use std::time::Duration;

use parking_lot::Mutex;

use crate::clock::{self, Instant};
use crate::raft::config::Timers;
use crate::raft::types::Vote;
use crate::types::Term;

const FSYNCS_PER_ELECTION: u32 = 3;

/// The elections since this node last followed a leader, or led.
#[derive(Debug, Default)]
pub(in crate::raft) struct ElectionBackoff(Mutex<Option<LastElection>>);

#[derive(Debug, Clone, Copy)]
struct LastElection {
    term: Term,
    /// How many terms before it had no leader.
    failures: u32,
    saved_at: Instant,
    fsync: Duration,
}

impl ElectionBackoff {
    /// Records a vote that took `fsync` to save.
    pub(in crate::raft) fn note_vote(&self, vote: Vote, fsync: Duration) {
        let mut last = self.0.lock();
        let term = vote.leader_id.term;
        let failures = last.map_or(0, |last| last.failures.saturating_add(u32::from(term > last.term)));
        *last = (!vote.committed).then(|| LastElection { term, failures, saved_at: clock::now(), fsync });
    }

    pub(in crate::raft) fn is_pausing(&self, timers: Timers) -> bool {
        self.0.lock().is_some_and(|last| last.saved_at.elapsed() < last.pause(timers))
    }

    /// Like [`Self::is_pausing`], as if no election had failed.
    pub(in crate::raft) fn is_within_own_fsyncs(&self, timers: Timers) -> bool {
        self.0.lock().is_some_and(|last| last.saved_at.elapsed() < LastElection { failures: 0, ..last }.pause(timers))
    }
}

impl LastElection {
    /// This node's own fsync is the estimate for the others'. If they are slower, each failure doubles the pause.
    fn pause(self, timers: Timers) -> Duration {
        let doubled = timers.election_min.saturating_mul(2_u32.saturating_pow(self.failures));
        let for_failures = if self.failures == 0 { Duration::ZERO } else { doubled };
        for_failures.max(self.fsync * FSYNCS_PER_ELECTION).min(timers.election_time_max())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::NodeId;

    #[tokio::test(start_paused = true)]
    async fn the_pause_covers_slow_fsyncs_doubles_with_each_failed_election_and_ends_with_a_leader() {
        let backoff = ElectionBackoff::default();
        let pause = |(term, fsync_ms)| {
            backoff.note_vote(Vote::new(Term::new(term), NodeId::new(1)), Duration::from_millis(fsync_ms));
            backoff.0.lock().unwrap().pause(Timers::default()).as_millis()
        };
        let votes = [(1, 1), (1, 600), (2, 1), (3, 1), (4, 1), (5, 1), (6, 1)];
        assert_eq!(votes.map(pause), [3, 1_800, 1_000, 2_000, 4_000, 8_000, 8_000]);
        tokio::time::sleep(Duration::from_millis(10)).await;
        assert!(backoff.is_pausing(Timers::default()) && !backoff.is_within_own_fsyncs(Timers::default()));
        backoff.note_vote(Vote::new_committed(Term::new(6), NodeId::new(1)), Duration::ZERO);
        assert!(!backoff.is_pausing(Timers::default()));
        assert_eq!(pause((7, 1)), 3);
    }
}
