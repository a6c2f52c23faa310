//! Tracks the members' wall clocks, and chooses the timestamp of commands.
//!
//! A leader with a wrong clock would break point-in-time recovery for that period. So the leader keeps its timestamps
//! within [`SKEW_MAX_MS`] of the median of all known clocks, including its own. If there are only two, the leader's
//! clock wins.
//!
//! Stamping never waits, and no clock makes a write fail. Timestamps in the log can go backwards when a wrong clock is
//! corrected. Repeating the last timestamp instead would make all timestamps wrong until the clock caught up.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use parking_lot::Mutex;

use crate::clock::{self, Instant};
use crate::types::{NodeId, WallTime};

/// A clock counts as wrong if it differs from the others by more than this many milliseconds. With NTP, clocks differ
/// by a few milliseconds.
const SKEW_MAX_MS: u64 = 1_000;

/// A reading of another member's wall clock, taken between two instants of this node's monotonic clock.
#[derive(Debug, Clone, Copy)]
pub struct ClockReading {
    /// The member's wall time.
    pub wall: WallTime,
    /// When the request was sent.
    pub asked: Instant,
    /// When the response arrived.
    pub answered: Instant,
}

impl ClockReading {
    /// The lower and upper bound of the member's current wall time, in milliseconds. They stay valid if the member
    /// stops responding, or if this node's wall clock is changed.
    fn now(&self, now: Instant) -> (u64, u64) {
        let if_read_at = |moment| {
            let passed = now.saturating_duration_since(moment).as_millis();
            self.wall.get().saturating_add(u64::try_from(passed).unwrap_or(u64::MAX))
        };
        (if_read_at(self.answered), if_read_at(self.asked))
    }
}

/// How this node's clock differs from those of the others.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ClockError {
    /// How far this node's clock is ahead, in milliseconds; negative if it is behind.
    pub ahead_ms: i64,
    /// Whether a majority of clocks disagrees with this one. Otherwise the others may be wrong, and timestamps follow
    /// this clock.
    pub is_outvoted: bool,
}

/// The latest readings of the other members' clocks. Cheap to clone.
#[derive(Debug, Clone, Default)]
pub struct Clocks(Arc<Mutex<BTreeMap<NodeId, ClockReading>>>);

impl Clocks {
    /// Records new readings, and drops those of members that are no longer in `others`.
    pub fn note(&self, others: &BTreeSet<NodeId>, readings: impl IntoIterator<Item = (NodeId, ClockReading)>) {
        let mut known = self.0.lock();
        known.retain(|id, _| others.contains(id));
        known.extend(readings);
    }

    /// The timestamp for a command that is proposed now.
    pub(crate) fn stamp(&self) -> WallTime {
        self.stamp_of(clock::wall())
    }

    fn stamp_of(&self, own: WallTime) -> WallTime {
        let own = own.get();
        let (earliest, latest) = median_bounds(self.others().into_iter().chain([(own, own)])).unwrap_or((own, own));
        WallTime::new(own.clamp(earliest.saturating_sub(SKEW_MAX_MS), latest.saturating_add(SKEW_MAX_MS)))
    }

    /// The offset of this node's clock from the other known clocks; `None` if it is within the tolerance.
    pub(crate) fn own_error(&self) -> Option<ClockError> {
        self.error_of(clock::wall())
    }

    fn error_of(&self, own: WallTime) -> Option<ClockError> {
        let (earliest, latest) = median_bounds(self.others())?;
        let off = |from: u64| i64::try_from(i128::from(own.get()) - i128::from(from)).unwrap_or(i64::MAX);
        let ahead_ms = if own.get() > latest { off(latest) } else { off(earliest).min(0) };
        let is_wrong = ahead_ms.unsigned_abs() > SKEW_MAX_MS;
        is_wrong.then(|| ClockError { ahead_ms, is_outvoted: self.stamp_of(own) != own })
    }

    fn others(&self) -> Vec<(u64, u64)> {
        let now = clock::now();
        self.0.lock().values().map(|reading| reading.now(now)).collect()
    }
}

/// The bounds of the median, given the lower and upper bound of each clock; `None` if there are no clocks.
fn median_bounds(clocks: impl IntoIterator<Item = (u64, u64)>) -> Option<(u64, u64)> {
    let (mut least, mut most): (Vec<u64>, Vec<u64>) = clocks.into_iter().unzip();
    least.sort_unstable();
    most.sort_unstable();
    Some((*least.get(least.len().checked_sub(1)? / 2)?, most[most.len() / 2]))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    const HOUR: u64 = 3_600_000;
    const NOON: u64 = 1_700_000_000_000;

    /// Readings of other members whose clocks show these times now.
    fn clocks(others: &[u64]) -> Clocks {
        let clocks = Clocks::default();
        let now = clock::now();
        let readings = (2..).map(NodeId::new).zip(others);
        let readings =
            readings.map(|(id, wall)| (id, ClockReading { wall: WallTime::new(*wall), asked: now, answered: now }));
        clocks.note(&(2..9).map(NodeId::new).collect(), readings);
        clocks
    }

    #[tokio::test(start_paused = true)]
    async fn a_timestamp_stays_near_the_median_clock() {
        for (own, others, expected) in [
            // No other clock is known.
            (NOON, vec![], NOON),
            // Of two clocks, either may be the wrong one.
            (NOON + 2 * HOUR, vec![NOON], NOON + 2 * HOUR),
            (NOON, vec![NOON + 2 * HOUR], NOON),
            // One of three is wrong: first this node's, then another member's.
            (NOON + 2 * HOUR, vec![NOON, NOON + 5], NOON + 5 + SKEW_MAX_MS),
            (NOON - 2 * HOUR, vec![NOON, NOON + 5], NOON - SKEW_MAX_MS),
            (NOON, vec![NOON + 7, NOON + 2 * HOUR], NOON),
            (NOON, vec![0, u64::MAX], NOON),
            // First two clocks disagree with two others. Then two of five are wrong.
            (NOON + HOUR, vec![NOON, NOON, NOON + HOUR], NOON + HOUR),
            (NOON + HOUR, vec![NOON, NOON, NOON, NOON + HOUR], NOON + SKEW_MAX_MS),
        ] {
            assert_eq!(clocks(&others).stamp_of(WallTime::new(own)).get(), expected, "{own} with {others:?}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_clock_jump_is_detected_at_once_from_old_readings() {
        let clocks = clocks(&[NOON, NOON]);
        tokio::time::advance(Duration::from_secs(60)).await;
        let stamp = |own| clocks.stamp_of(WallTime::new(own)).get();
        assert_eq!(stamp(NOON + 60_000), NOON + 60_000);
        assert_eq!(stamp(NOON + 60_000 + HOUR), NOON + 60_000 + SKEW_MAX_MS);
        // The clocks of removed members no longer count.
        clocks.note(&BTreeSet::new(), []);
        assert_eq!(stamp(NOON + HOUR), NOON + HOUR);
    }

    #[tokio::test(start_paused = true)]
    async fn a_clock_error_reports_the_offset_and_whether_a_majority_disagrees() {
        let error = |own, others: &[u64]| {
            clocks(others).error_of(WallTime::new(own)).map(|error| (error.ahead_ms, error.is_outvoted))
        };
        let hour = i64::try_from(HOUR).unwrap();
        assert_eq!(error(NOON, &[]), None);
        assert_eq!(error(NOON, &[NOON + SKEW_MAX_MS]), None);
        assert_eq!(error(NOON, &[NOON, NOON + HOUR]), None, "it is the other that is wrong");
        assert_eq!(error(NOON + HOUR, &[NOON, NOON]), Some((hour, true)));
        assert_eq!(error(NOON - HOUR, &[NOON, NOON]), Some((-hour, true)));
        assert_eq!(error(NOON - HOUR, &[NOON]), Some((-hour, false)));
    }

    #[tokio::test(start_paused = true)]
    async fn a_slow_response_is_not_mistaken_for_clock_skew() {
        let asked = clock::now();
        tokio::time::advance(Duration::from_secs(10)).await;
        let reading = ClockReading { wall: WallTime::new(NOON), asked, answered: clock::now() };
        let clocks = Clocks::default();
        clocks.note(&[NodeId::new(2)].into(), [(NodeId::new(2), reading)]);
        // The clock may have been read at any time within those ten seconds.
        assert_eq!(clocks.error_of(WallTime::new(NOON + 10_000)), None);
        assert!(clocks.error_of(WallTime::new(NOON + 12_000)).is_some());
    }
}
