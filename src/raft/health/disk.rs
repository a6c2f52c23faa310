//! Measures how long the oldest flush of the log has waited.
//!
//! Time is counted in ticks, so that a pause of this process does not count.

use std::collections::VecDeque;
use std::ops::Range;
use std::time::Duration;

use super::report::DiskHealth;
use crate::raft::config::{TICK, Timers};

#[derive(Default)]
pub(super) struct DiskWatch {
    /// For each tick since the oldest pending flush began, how many flushes had begun.
    started: VecDeque<u64>,
    /// How much longer the disk counts as slow.
    slow_for: Duration,
}

impl DiskWatch {
    /// `pending` has the numbers of the flushes in progress.
    pub(super) fn tick(&mut self, pending: Range<u64>, timers: Timers) -> DiskHealth {
        if self.waited() < timers.cut_off_after(false) {
            self.started.push_back(pending.end);
        }
        self.started.retain(|started| *started > pending.start);
        let is_slow = self.waited() > timers.failover_silence() / 4;
        self.slow_for = if is_slow { timers.leader_silence() } else { self.slow_for.saturating_sub(TICK) };
        if self.waited() >= timers.failover_silence() {
            DiskHealth::Stalled
        } else if self.slow_for.is_zero() {
            DiskHealth::Fast
        } else {
            DiskHealth::Slow
        }
    }

    /// How long the oldest flush has waited at least, up to `Timers::cut_off_after`.
    pub(super) fn waited(&self) -> Duration {
        TICK * self.started.len().saturating_sub(1) as u32
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_disk_is_judged_by_the_wait_of_a_flush_even_if_one_ends_at_each_tick() {
        for (ticks, expected) in [(1, DiskHealth::Fast), (4, DiskHealth::Slow), (9, DiskHealth::Stalled)] {
            let mut watch = DiskWatch::default();
            let states: Vec<_> = (0..100).map(|tick| watch.tick(tick..tick + ticks, Timers::default())).collect();
            assert!(states[10..].iter().all(|state| *state == expected), "{states:?}");
        }
    }

    #[test]
    fn a_disk_stays_slow_for_a_while_after_a_stall() {
        let mut watch = DiskWatch::default();
        let timers = Timers::default();
        assert_eq!((0..1_000).filter(|_| watch.tick(0..1, timers) != DiskHealth::Stalled).count(), 7);
        assert_eq!(watch.waited(), timers.cut_off_after(false));
        assert_eq!((0..100).filter(|_| watch.tick(1..1, timers) == DiskHealth::Slow).count(), 19);
    }
}
