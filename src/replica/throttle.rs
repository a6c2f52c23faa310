//! Slows writes down gradually while checkpoints, compaction or garbage collection lag, so that a full write buffer
//! never stops them.
//!
//! After the leader has applied writes, it pauses in proportion to their size before it applies more. The pause starts
//! from zero when the buffer is half full, and grows as the free part shrinks. A follower never pauses: no writer waits
//! for it, so it would only lag further.
//!
//! Bulk work that is proposed in parts slows down earlier ([`bulk_pause`]), and so leaves the buffer to clients.

use std::time::Duration;

use crate::clock::{self, Instant};
use crate::state::WriteBacklog;

/// With a nearly full buffer, writes are admitted at the rate at which its free part would last this long.
const HORIZON: Duration = Duration::from_secs(2);

/// The longest pause as a rule. A write can wait for three: there are two rounds in flight before its own.
const USUAL_PAUSE_MAX: Duration = Duration::from_millis(60);

/// The longest pause once less than the buffer divided by [`NEARLY_FULL_DIVISOR`] is free. A full buffer would stop
/// writes for longer.
const PAUSE_MAX: Duration = Duration::from_millis(200);
const NEARLY_FULL_DIVISOR: usize = 8;

/// The pause for each byte, for each percent by which garbage collection lags. At 100 %, that admits 10 MB a second.
const GARBAGE_PAUSE: Duration = Duration::from_nanos(1);

/// For each percent beyond a severe garbage lag, the longest pause grows by this much, up to [`PAUSE_MAX`].
const SEVERE_PAUSE_STEP: Duration = Duration::from_micros(500);

/// Each of those percent also counts this many more times.
const SEVERE_LAG_FACTOR: u32 = 8;

/// The pause for each record, for each percent by which compaction exceeds its allowed lag, up to [`EXCESS_LAG_MAX`].
const LAG_PAUSE: Duration = Duration::from_nanos(200);
const EXCESS_LAG_MAX: u32 = 1_000;

/// Shorter pauses are added up, because the timer can't measure them.
const PAUSE_MIN: Duration = Duration::from_millis(1);

/// How often a pause checks whether the backlog is gone.
const CHECK_INTERVAL: Duration = Duration::from_millis(5);

/// The least pause between two parts of bulk work. Followers catch up in it, and clients have the log to themselves.
const BULK_PAUSE_MIN: Duration = Duration::from_millis(4);

/// Bulk work pauses for [`BULK_PAUSE_STEP`] more for each percent of the write buffer that is in use above this.
const BULK_PERCENT: usize = 35;
const BULK_PAUSE_STEP: Duration = Duration::from_millis(5);

/// The pause that the leader owes before it applies more writes.
#[derive(Debug, Default)]
pub(crate) struct WriteThrottle {
    resume_at: Option<Instant>,
}

fn excess_lag(backlog: WriteBacklog) -> u32 {
    backlog.compaction_lag_percent.saturating_sub(100).min(EXCESS_LAG_MAX)
}

fn is_high(backlog: WriteBacklog) -> bool {
    backlog.bytes > backlog.bytes_max / 2 || excess_lag(backlog) > 0 || backlog.garbage_lag_percent > 0
}

/// The pause for the writes that took the backlog from `before` to `after`. The time that they `took` counts toward it.
fn pause(before: WriteBacklog, after: WriteBacklog, took: Duration) -> Duration {
    let half = after.bytes_max / 2;
    let free = after.bytes_max.saturating_sub(after.bytes);
    let ramp = after.bytes.saturating_sub(half) as f64 / half.max(1) as f64;
    let share = after.bytes.saturating_sub(before.bytes) as f64 / free.max(1) as f64;
    let records = u32::try_from(after.records.saturating_sub(before.records)).unwrap_or(u32::MAX);
    let bytes = u32::try_from(after.bytes.saturating_sub(before.bytes)).unwrap_or(u32::MAX);
    let for_buffer = HORIZON.mul_f64((ramp * share).min(1.0)).saturating_sub(took);
    let garbage_lag = after.garbage_lag_percent.min(EXCESS_LAG_MAX);
    let severity = garbage_lag.saturating_sub(WriteBacklog::SEVERE_GARBAGE_LAG);
    let for_garbage = GARBAGE_PAUSE * (garbage_lag + severity * SEVERE_LAG_FACTOR) * bytes;
    let for_lag = (LAG_PAUSE * excess_lag(after) * records).max(for_garbage).saturating_sub(took);
    let buffer_max = if free < after.bytes_max / NEARLY_FULL_DIVISOR { PAUSE_MAX } else { USUAL_PAUSE_MAX };
    let lag_max = (USUAL_PAUSE_MAX + SEVERE_PAUSE_STEP * severity).min(PAUSE_MAX);
    for_buffer.min(buffer_max).max(for_lag.min(lag_max))
}

/// The pause between two parts of bulk work, such as the revocation of a large lease.
pub(crate) fn bulk_pause(backlog: WriteBacklog) -> Duration {
    let percent = (backlog.bytes.saturating_mul(100) / backlog.bytes_max.max(1)).min(100);
    let steps = percent.saturating_sub(BULK_PERCENT) as u32 + excess_lag(backlog) / 10;
    BULK_PAUSE_MIN + BULK_PAUSE_STEP * steps
}

impl WriteThrottle {
    /// Counts the writes that took the backlog from `before` to `after`.
    pub(crate) fn charge(&mut self, before: WriteBacklog, after: WriteBacklog, took: Duration) {
        self.resume_at = is_high(after).then(|| {
            let now = clock::now();
            self.resume_at.map_or(now, |at| at.max(now)) + pause(before, after, took)
        });
    }

    /// Waits until the pause is over or the backlog is gone. Returns how long that took.
    pub(crate) async fn wait(&mut self, backlog: impl Fn() -> WriteBacklog) -> Duration {
        let mut waited = Duration::ZERO;
        while let Some(resume_at) = self.resume_at {
            let now = clock::now();
            if resume_at < now + PAUSE_MIN {
                break;
            } else if is_high(backlog()) {
                tokio::time::sleep_until(resume_at.min(now + CHECK_INTERVAL)).await;
                waited += now.elapsed();
            } else {
                self.resume_at = None;
            }
        }
        waited
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: usize = 1024 * 1024;

    fn filled(bytes: usize) -> WriteBacklog {
        WriteBacklog { bytes, bytes_max: 128 * MIB, ..WriteBacklog::default() }
    }

    #[tokio::test(start_paused = true)]
    async fn writers_slow_down_gradually_and_outlast_a_checkpoint_of_five_seconds() {
        // The smaller rounds owe less than a tick of the timer at first.
        for round_bytes in [4_000, 150_000] {
            let mut throttle = WriteThrottle::default();
            let started = clock::now();
            let mut bytes = 0;
            while started.elapsed() < Duration::from_secs(5) {
                let waited = throttle.wait(|| filled(bytes)).await;
                assert!(waited <= PAUSE_MAX + 2 * PAUSE_MIN && (bytes > 64 * MIB || waited.is_zero()), "{waited:?}");
                throttle.charge(filled(bytes), filled(bytes + round_bytes), Duration::ZERO);
                bytes += round_bytes;
                assert!(bytes < 128 * MIB, "the buffer is full after {:?}", started.elapsed());
            }
            assert!(bytes > 112 * MIB, "most of the buffer is used");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_pause_ends_with_the_checkpoint() {
        let mut throttle = WriteThrottle::default();
        let started = clock::now();
        throttle.charge(filled(0), filled(200 * MIB), Duration::ZERO);
        let backlog = || filled(if started.elapsed() < 2 * CHECK_INTERVAL { 200 * MIB } else { 0 });
        assert_eq!(throttle.wait(backlog).await, 2 * CHECK_INTERVAL);
    }

    #[test]
    fn writes_slow_down_in_proportion_to_the_excess_lag_of_compaction() {
        let after = |compaction_lag_percent| WriteBacklog { records: 100, compaction_lag_percent, ..filled(MIB) };
        assert_eq!(
            [100, 200, 300, u32::MAX].map(|lag| pause(filled(0), after(lag), Duration::from_millis(1)).as_millis()),
            [0, 1, 3, 19]
        );
    }

    #[test]
    fn writes_slow_down_by_their_size_while_garbage_collection_lags() {
        let after = |garbage_lag_percent| WriteBacklog { garbage_lag_percent, ..filled(100_000) };
        let pauses =
            [0, 10, 100, 450, 550, u32::MAX].map(|lag| pause(filled(0), after(lag), Duration::ZERO).as_millis());
        assert_eq!((pauses, is_high(after(1))), ([0, 1, 10, 45, 110, 200], true));
    }

    #[test]
    fn a_large_batch_gets_the_longest_pause_only_if_the_buffer_is_nearly_full() {
        assert_eq!([110, 120].map(|mib| pause(filled(0), filled(mib * MIB), Duration::ZERO).as_millis()), [60, 200]);
    }

    #[test]
    fn bulk_work_slows_down_before_clients_do_and_never_stops() {
        assert_eq!([0, 32, 64, 999].map(|mib| bulk_pause(filled(mib * MIB)).as_millis()), [4, 4, 79, 329]);
    }
}
