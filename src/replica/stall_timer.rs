//! Measures how long the oldest write to a disk has waited.
//!
//! Time is counted in the callers' intervals, so that a pause of this process does not count.

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;

use crate::host;

/// The timer of one sequence of numbered writes, which end in order.
#[derive(Debug, Default)]
pub(crate) struct StallTimer(Mutex<Samples>);

#[derive(Debug, Default)]
struct Samples {
    now: Duration,
    /// The intervals of the last two callers. After a pause, a slow caller may come twice in a row.
    last_intervals: [Duration; 2],
    /// How many writes had begun, and since when. Only samples with a write that is still pending are kept.
    started: VecDeque<(u64, Duration)>,
}

impl StallTimer {
    /// How long the oldest of the `pending` writes has waited at least. Call it once per `interval`.
    ///
    /// Of several callers, the most frequent one counts the time. A slower one takes over if the disk blocks it.
    pub(crate) fn sample(&self, pending: Range<u64>, interval: Duration) -> Duration {
        let samples = &mut *self.0.lock();
        let [older, newer] = samples.last_intervals;
        samples.last_intervals = [newer, interval];
        if interval <= older.min(newer) {
            samples.now += interval;
            if samples.started.back().is_none_or(|(started, _)| *started < pending.end) {
                samples.started.push_back((pending.end, samples.now));
            }
        }
        samples.started.retain(|(started, _)| *started > pending.start);
        samples.started.front().map_or(Duration::ZERO, |(_, since)| samples.now - *since)
    }
}

/// Counts the writes to a state store, so that one that hangs raises an alarm.
#[derive(Debug, Default)]
pub(super) struct StateWrites {
    started: AtomicU64,
    ended: AtomicU64,
    stall: StallTimer,
}

impl StateWrites {
    pub(super) fn count<T>(&self, write: impl FnOnce() -> T) -> T {
        self.started.fetch_add(1, Ordering::Relaxed);
        let result = write();
        self.ended.fetch_add(1, Ordering::Relaxed);
        result
    }

    /// How long the oldest write has waited. Call it once per `interval`.
    pub(super) fn wait(&self, interval: Duration) -> Duration {
        let ended = self.ended.load(Ordering::Relaxed);
        // Only the oldest write counts, so that a disk on which writes end raises no alarm.
        let is_pending = self.started.load(Ordering::Relaxed) > ended || is_simulated_hang();
        self.stall.sample(ended..ended + u64::from(is_pending), interval)
    }
}

/// A simulation has one thread, so its checkpoints wait instead of their writes.
pub(super) fn is_simulated_hang() -> bool {
    host::simulated_disk().is_some_and(|disk| disk.is_state_hanging())
}

#[cfg(test)]
mod tests {
    use super::*;

    const TICK: Duration = Duration::from_millis(100);
    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn neither_an_idle_nor_a_busy_disk_is_stalled() {
        let timer = StallTimer::default();
        assert!((0..30).all(|_| timer.sample(0..0, SECOND).is_zero()));
        assert!((0..30).all(|write| timer.sample(write..write + 1, SECOND).is_zero()));
        assert_eq!((0..30).position(|_| timer.sample(30..31, SECOND) >= 10 * SECOND), Some(10));
        assert_eq!(timer.sample(31..32, SECOND), Duration::ZERO);
    }

    #[test]
    fn the_wait_of_a_write_counts_even_if_one_ends_at_each_sample() {
        let timer = StallTimer::default();
        let waits: Vec<_> = (0..100).map(|tick| timer.sample(tick..tick + 9, TICK)).collect();
        assert!(waits[10..].iter().all(|wait| *wait == 8 * TICK), "{waits:?}");
    }

    #[test]
    fn a_slower_caller_counts_the_time_only_while_the_faster_one_is_blocked() {
        let timer = StallTimer::default();
        for _ in 0..5 {
            timer.sample(0..1, TICK);
        }
        assert_eq!(timer.sample(0..1, SECOND), 2 * TICK);
        assert_eq!(timer.sample(0..1, TICK), 3 * TICK);
        assert_eq!(timer.sample(0..1, SECOND), 3 * TICK);
        assert_eq!(timer.sample(0..1, SECOND), 3 * TICK);
        assert_eq!(timer.sample(0..1, SECOND), 3 * TICK + SECOND);
    }
}
