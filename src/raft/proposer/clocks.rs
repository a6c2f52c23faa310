//! Tracks the members' wall clocks, and chooses the timestamp of commands.
//!
//! A leader with a wrong clock would break point-in-time recovery for that period. So the leader keeps its timestamps
//! within [`APART_MAX_MS`] of the median of all known clocks, including its own. If there are only two, the leader's
//! clock wins.
//!
//! Stamping never waits, and no clock makes a write fail. Timestamps in the log can go backwards when a wrong clock is
//! corrected. Repeating the last timestamp instead would make all timestamps wrong until the clock caught up.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use parking_lot::Mutex;

use crate::clock::{self, Instant};
use crate::types::{NodeId, WallTime};

/// A clock is taken for wrong once it is so far from the others, in milliseconds. Where time is kept by a service, clocks are
/// a few milliseconds apart.
const APART_MAX_MS: u64 = 1_000;

/// What another member's clock showed, at a moment between two of this node's monotonic clock.
#[derive(Debug, Clone, Copy)]
pub struct ClockReading {
    /// What it showed.
    pub wall: WallTime,
    /// When it was asked.
    pub asked: Instant,
    /// When the answer was here.
    pub answered: Instant,
}

impl ClockReading {
    /// What it shows now, at least and at most, in milliseconds. Holds for a member that is silent as well, and if the wall
    /// clock here was set meanwhile.
    fn now(&self, now: Instant) -> (u64, u64) {
        let behind = |moment| {
            let passed = now.saturating_duration_since(moment).as_millis();
            self.wall.get().saturating_add(u64::try_from(passed).unwrap_or(u64::MAX))
        };
        (behind(self.answered), behind(self.asked))
    }
}

/// How this node's clock differs from those of the others.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ClockError {
    /// How far it is ahead, in milliseconds; behind if negative.
    pub ahead_ms: i64,
    /// Whether most clocks say so. Otherwise it may be the others that are wrong, and stamps follow this one.
    pub is_outvoted: bool,
}

/// What is known of the members' clocks. Cheap to clone.
#[derive(Debug, Clone, Default)]
pub struct Clocks(Arc<Mutex<BTreeMap<NodeId, ClockReading>>>);

impl Clocks {
    /// Takes note of what the others' clocks showed; forgets those that are `others` no more.
    pub fn note(&self, others: &BTreeSet<NodeId>, readings: impl IntoIterator<Item = (NodeId, ClockReading)>) {
        let mut known = self.0.lock();
        known.retain(|id, _| others.contains(id));
        known.extend(readings);
    }

    /// The time for what is proposed now.
    #[must_use]
    pub fn stamp(&self) -> WallTime {
        self.stamp_of(clock::wall())
    }

    fn stamp_of(&self, own: WallTime) -> WallTime {
        let own = own.get();
        let (earliest, latest) = middle(self.others().into_iter().chain([(own, own)])).unwrap_or((own, own));
        WallTime::new(own.clamp(earliest.saturating_sub(APART_MAX_MS), latest.saturating_add(APART_MAX_MS)))
    }

    /// How this node's clock differs from those of the others; `None` if it does not, as far as they are known.
    #[must_use]
    pub fn own_error(&self) -> Option<ClockError> {
        self.error_of(clock::wall())
    }

    fn error_of(&self, own: WallTime) -> Option<ClockError> {
        let (earliest, latest) = middle(self.others())?;
        let off = |from: u64| i64::try_from(i128::from(own.get()) - i128::from(from)).unwrap_or(i64::MAX);
        let ahead_ms = if own.get() > latest { off(latest) } else { off(earliest).min(0) };
        let is_wrong = ahead_ms.unsigned_abs() > APART_MAX_MS;
        is_wrong.then(|| ClockError { ahead_ms, is_outvoted: self.stamp_of(own) != own })
    }

    fn others(&self) -> Vec<(u64, u64)> {
        let now = clock::now();
        self.0.lock().values().map(|reading| reading.now(now)).collect()
    }
}

/// Between what the clocks in the middle are, of those that show at least and at most so much; `None` without any.
fn middle(clocks: impl IntoIterator<Item = (u64, u64)>) -> Option<(u64, u64)> {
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

    /// Other members whose clocks show this now.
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
    async fn a_stamp_stays_near_what_most_clocks_show() {
        for (own, others, expected) in [
            // Alone, or without anybody whose clock is known.
            (NOON, vec![], NOON),
            // Two that differ: nobody can tell.
            (NOON + 2 * HOUR, vec![NOON], NOON + 2 * HOUR),
            (NOON, vec![NOON + 2 * HOUR], NOON),
            // One of three is wrong: this one, and another.
            (NOON + 2 * HOUR, vec![NOON, NOON + 5], NOON + 5 + APART_MAX_MS),
            (NOON - 2 * HOUR, vec![NOON, NOON + 5], NOON - APART_MAX_MS),
            (NOON, vec![NOON + 7, NOON + 2 * HOUR], NOON),
            (NOON, vec![0, u64::MAX], NOON),
            // Two against two, and two of five.
            (NOON + HOUR, vec![NOON, NOON, NOON + HOUR], NOON + HOUR),
            (NOON + HOUR, vec![NOON, NOON, NOON, NOON + HOUR], NOON + APART_MAX_MS),
        ] {
            assert_eq!(clocks(&others).stamp_of(WallTime::new(own)).get(), expected, "{own} with {others:?}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_clock_that_was_set_is_found_out_at_once_and_by_what_silent_members_showed() {
        let clocks = clocks(&[NOON, NOON]);
        tokio::time::advance(Duration::from_secs(60)).await;
        let stamp = |own| clocks.stamp_of(WallTime::new(own)).get();
        assert_eq!(stamp(NOON + 60_000), NOON + 60_000);
        assert_eq!(stamp(NOON + 60_000 + HOUR), NOON + 60_000 + APART_MAX_MS);
        // Members that left have no say any more.
        clocks.note(&BTreeSet::new(), []);
        assert_eq!(stamp(NOON + HOUR), NOON + HOUR);
    }

    #[tokio::test(start_paused = true)]
    async fn a_clock_that_differs_is_told_with_whether_it_is_the_wrong_one() {
        let error = |own, others: &[u64]| {
            clocks(others).error_of(WallTime::new(own)).map(|error| (error.ahead_ms, error.is_outvoted))
        };
        let hour = i64::try_from(HOUR).unwrap();
        assert_eq!(error(NOON, &[]), None);
        assert_eq!(error(NOON, &[NOON + APART_MAX_MS]), None);
        assert_eq!(error(NOON, &[NOON, NOON + HOUR]), None, "it is the other that is wrong");
        assert_eq!(error(NOON + HOUR, &[NOON, NOON]), Some((hour, true)));
        assert_eq!(error(NOON - HOUR, &[NOON, NOON]), Some((-hour, true)));
        assert_eq!(error(NOON - HOUR, &[NOON]), Some((-hour, false)));
    }

    #[tokio::test(start_paused = true)]
    async fn a_slow_answer_makes_no_clock_wrong() {
        let asked = clock::now();
        tokio::time::advance(Duration::from_secs(10)).await;
        let reading = ClockReading { wall: WallTime::new(NOON), asked, answered: clock::now() };
        let clocks = Clocks::default();
        clocks.note(&[NodeId::new(2)].into(), [(NodeId::new(2), reading)]);
        // It was read at any moment of the ten seconds.
        assert_eq!(clocks.error_of(WallTime::new(NOON + 10_000)), None);
        assert!(clocks.error_of(WallTime::new(NOON + 12_000)).is_some());
    }
}
