//! Detects that a member falls further and further behind.
//!
//! A missing log entry is overdue only if it already existed at the previous sample. Entries in flight therefore never
//! count, however many a busy cluster has. A member that is catching up is not reported, however far behind it is.

use std::collections::VecDeque;

use super::steps;

/// The lag must have grown in each of this many minutes.
const GROWING_MINUTES: usize = 5;

/// The warning clears once the lag has shrunk for this many minutes in a row, or a minute's lowest lag was zero.
const SHRINKING_MINUTES: usize = 3;

/// The minimum number of overdue entries for a warning.
const OVERDUE_ENTRIES_MIN: u64 = 100;

/// The log index that a member has reached, and the one that it should reach.
#[derive(Debug, Clone, Copy)]
pub(super) struct LogProgress {
    pub(super) reached: u64,
    pub(super) target: u64,
}

impl LogProgress {
    pub(super) fn lag(self) -> u64 {
        self.target.saturating_sub(self.reached)
    }
}

/// A lag that has been growing.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct GrowingLag {
    pub(super) entries: u64,
    pub(super) entries_per_minute: u64,
}

/// Detects that one member's lag keeps growing.
#[derive(Debug, Default)]
pub(super) struct LagDetector {
    last_target: Option<u64>,
    /// The overdue entries in each step of the current minute.
    minute: Vec<u64>,
    /// The minimum of overdue entries in each of the last minutes, oldest first.
    minima: VecDeque<u64>,
    is_active: bool,
}

impl LagDetector {
    /// Records one progress sample, and returns the lag while the warning is active.
    pub(super) fn observe(&mut self, progress: LogProgress) -> Option<GrowingLag> {
        self.minute.push(self.last_target.replace(progress.target)?.saturating_sub(progress.reached));
        if self.minute.len() == steps(1) {
            self.end_minute();
        }
        let growth = self.minima.back()?.saturating_sub(*self.minima.front()?);
        let entries_per_minute = growth / GROWING_MINUTES as u64;
        self.is_active.then_some(GrowingLag { entries: progress.lag(), entries_per_minute })
    }

    fn end_minute(&mut self) {
        let is_recovering = self.minute.last() < self.minute.first();
        let overdue = self.minute.drain(..).min().unwrap_or_default();
        self.minima.push_back(overdue);
        if self.minima.len() > GROWING_MINUTES + 1 {
            self.minima.pop_front();
        }
        let changes = || self.minima.iter().rev().zip(self.minima.iter().rev().skip(1));
        let growing = changes().take_while(|(later, earlier)| later > earlier).count();
        let shrinking = changes().take_while(|(later, earlier)| later < earlier).count();
        self.is_active = match self.is_active {
            true => overdue > 0 && shrinking < SHRINKING_MINUTES,
            false => overdue >= OVERDUE_ENTRIES_MIN && growing >= GROWING_MINUTES && !is_recovering,
        };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    struct Member {
        detector: LagDetector,
        progress: LogProgress,
    }

    impl Member {
        fn behind_by(entries: u64) -> Self {
            Self { detector: LagDetector::default(), progress: LogProgress { reached: 0, target: entries } }
        }

        /// In each sampling step, the leader appends `written` entries and the member replicates `received`.
        fn run(&mut self, minutes: usize, written: u64, received: u64) -> Vec<Option<GrowingLag>> {
            let step = |_| {
                self.progress.target += written;
                self.progress.reached = self.progress.target.min(self.progress.reached + received);
                self.detector.observe(self.progress)
            };
            (0..steps(minutes)).map(step).collect()
        }
    }

    #[test]
    fn a_member_that_falls_behind_is_reported_until_it_catches_up() {
        let mut member = Member::behind_by(0);
        let falling = member.run(8, 1_000, 600);
        assert!(falling[..steps(5)].iter().all(Option::is_none));
        assert_eq!(falling.last(), Some(&Some(GrowingLag { entries: 19_200, entries_per_minute: 2_400 })));
        assert!(member.run(30, 0, 0).iter().all(Option::is_some), "the writes have stopped, but it is still stuck");
        assert_eq!(member.run(5, 0, 100).last(), Some(&None));
    }

    #[test]
    fn a_growing_number_of_entries_in_flight_is_not_reported_as_lag() {
        let mut detector = LagDetector::default();
        for step in 1..1_000 {
            let target = step * 100_000;
            assert_eq!(detector.observe(LogProgress { reached: target - step * 50, target }), None);
        }
    }

    #[test]
    fn a_write_burst_a_shrinking_lag_and_a_small_lag_raise_no_warning() {
        let mut member = Member::behind_by(0);
        for _ in 0..10 {
            let burst = [member.run(4, 5_000, 1_000), member.run(20, 10, 1_000)].concat();
            assert!(burst.iter().all(Option::is_none));
        }
        assert!(Member::behind_by(1_000_000).run(60, 1_000, 1_100).iter().all(Option::is_none));
        assert!(Member::behind_by(0).run(15, 1, 0).iter().all(Option::is_none));
    }
}
