//! Measures lag in time: how long applying has made no progress, and what was committed a while ago.
//!
//! Time is counted in ticks, so that a pause of this process does not count.

use std::collections::VecDeque;
use std::time::Duration;

use super::report::DiskHealth;
use crate::raft::config::{TICK, Timers};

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

#[cfg(test)]
mod tests {
    use super::*;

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
