//! Maps time and total bytes written to revisions, for history retention by age and by size.
//!
//! Times are the commands' timestamps, and a sample is kept only if it is later than all earlier ones. Its size is
//! bounded: in a long history, samples are about a hundredth of its length apart.
//!
//! If the timestamps fall far back, the clock is wrong now or was wrong before. The time that lasts longer wins: the
//! later samples are dropped once the earlier time has outlasted them. No outcome and no hash depends on the timeline,
//! so members of versions without that rule may have other samples.

use std::collections::VecDeque;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::types::{Revision, WallTime};

/// The most samples that are kept, and the least time between two, in milliseconds.
const SAMPLES_MAX: usize = 256;
const SAMPLE_INTERVAL_MIN_MS: u64 = 60_000;

/// A smaller step back of the timestamps is waited out. A larger one must last at least this long to be believed.
const STEP_BACK_MS: u64 = 10 * 60_000;

/// The most that the time between two samples counts for their clock, because that clock may have jumped again.
const SAMPLE_WEIGHT_MAX_MS: u64 = 24 * 3_600_000;

/// The revision and the total bytes written at one time.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
struct Sample {
    at: WallTime,
    /// The newest revision at the time of the sample.
    revision: Revision,
    /// The total bytes written up to the time of the sample.
    written: u64,
}

/// The earliest and the latest time that a change can have been stamped with; `None` where that is unknown.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct TimeBounds {
    pub(crate) earliest: Option<WallTime>,
    pub(crate) latest: Option<WallTime>,
}

/// Samples of revisions over time. Cheap to clone.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Timeline {
    /// The latest time that a change was stamped with. If it is before the last sample, the clock was set back to it.
    latest: WallTime,
    /// Bytes of keys and values written since counting began.
    written: u64,
    samples: Arc<Vec<Sample>>,
}

impl Timeline {
    /// Records a change that created `revision` and wrote `bytes`. Returns whether later samples were dropped as wrong.
    pub(in crate::state) fn note(&mut self, at: WallTime, revision: Revision, bytes: usize) -> bool {
        self.written = self.written.saturating_add(bytes as u64);
        let is_behind =
            at.get().saturating_add(STEP_BACK_MS) < self.samples.last().map_or(self.latest, |last| last.at).get();
        if is_behind && !self.step_back(at, revision) {
            return false;
        }
        self.latest = self.latest.max(at);
        self.sample_if_due(at, revision);
        is_behind
    }

    /// Drops the samples after `at`, and returns true, if the timestamps have stayed behind them for long enough.
    fn step_back(&mut self, at: WallTime, revision: Revision) -> bool {
        if self.samples.is_empty() {
            Arc::make_mut(&mut self.samples).push(Sample { at: self.latest, revision, written: self.written });
        }
        if self.set_back_to().is_none_or(|since| at < since) {
            self.latest = at;
        }
        let kept = self.samples.partition_point(|sample| sample.at <= at);
        let weight = |pair: &[Sample]| (pair[1].at.get() - pair[0].at.get()).min(SAMPLE_WEIGHT_MAX_MS);
        let later_lasted: u64 = self.samples[kept..].windows(2).map(weight).sum();
        let has_outlasted = at.get() - self.latest.get() >= later_lasted.max(STEP_BACK_MS);
        if has_outlasted {
            Arc::make_mut(&mut self.samples).truncate(kept);
        }
        has_outlasted
    }

    /// The time that the clock was set back to, while it is open whether that time or the samples are wrong.
    pub(in crate::state) fn set_back_to(&self) -> Option<WallTime> {
        self.samples.last().is_some_and(|last| self.latest < last.at).then_some(self.latest)
    }

    /// The latest timestamp that is believed.
    fn latest(&self) -> WallTime {
        self.samples.last().map_or(self.latest, |last| last.at.max(self.latest))
    }

    fn sample_if_due(&mut self, at: WallTime, revision: Revision) {
        let span = |first: &Sample, last: &Sample| last.at.get() - first.at.get();
        let is_due = match &self.samples[..] {
            [] => true,
            [first, .., last] => {
                at.get()
                    >= last
                        .at
                        .get()
                        .saturating_add(SAMPLE_INTERVAL_MIN_MS.max(span(first, last) / SAMPLES_MAX as u64 * 2))
            }
            [only] => at.get() >= only.at.get().saturating_add(SAMPLE_INTERVAL_MIN_MS),
        };
        if !is_due {
            return;
        }
        if !self.samples.is_empty() {
            // An earlier release may have left a time from the future here.
            self.latest = at;
        }
        let samples = Arc::make_mut(&mut self.samples);
        samples.push(Sample { at, revision, written: self.written });
        if samples.len() > SAMPLES_MAX {
            let mut number = 0;
            samples.retain(|_| {
                number += 1;
                number % 2 == 1
            });
        }
    }

    /// Drops the samples before a revision.
    pub(in crate::state) fn forget_before(&mut self, revision: Revision) {
        let gone = self.samples.partition_point(|sample| sample.revision < revision);
        if gone > 0 {
            Arc::make_mut(&mut self.samples).drain(..gone);
        }
    }

    /// The bytes written since the oldest sample, which is an estimate of the history that is not compacted.
    pub(crate) fn kept_bytes(&self) -> u64 {
        self.samples.first().map_or(0, |oldest| self.written.saturating_sub(oldest.written))
    }

    /// The bytes written since the newest sample.
    pub(crate) fn unsampled_bytes(&self) -> u64 {
        self.samples.last().map_or(0, |newest| self.written.saturating_sub(newest.written))
    }

    /// The latest revision known to have existed at `time`; `None` if no sample is that old. `newest` is the current
    /// revision.
    pub(crate) fn revision_at(&self, time: WallTime, newest: Revision) -> Option<Revision> {
        if !self.samples.is_empty() && self.latest() <= time {
            return Some(newest);
        }
        self.samples.iter().rev().find(|sample| sample.at <= time).map(|sample| sample.revision)
    }

    /// Bounds the time at which a revision was written, assuming monotonic timestamps. `newest` is the current
    /// revision.
    pub(in crate::state) fn bounds_of(&self, revision: Revision, newest: Revision) -> TimeBounds {
        let next = self.samples.partition_point(|sample| sample.revision < revision);
        let now = Sample { at: self.latest(), revision: newest, written: self.written };
        let after = self.samples.get(next).copied().unwrap_or(now);
        let latest = Some(after.at).filter(|at| *at != WallTime::ZERO);
        // A sample without written bytes has the time when sampling began, not that of its revision.
        let is_exact = after.revision == revision && after.written > 0;
        TimeBounds { earliest: if is_exact { latest } else { self.samples[..next].last().map(|one| one.at) }, latest }
    }

    /// The first revision of a window that begins at about `time`, and the time at which it really begins. `None` if no
    /// sample is that old. `newest` is the current revision.
    pub(in crate::state) fn window_start(&self, time: WallTime, newest: Revision) -> Option<(Revision, WallTime)> {
        if self.latest() != WallTime::ZERO && self.latest() < time {
            return Some((newest.next(), time));
        }
        let (older, newer) = self.samples.split_at(self.samples.partition_point(|sample| sample.at <= time));
        let first = older.first()?;
        let before = older.last()?;
        let span = self.latest().get().saturating_sub(first.at.get());
        let interval = SAMPLE_INTERVAL_MIN_MS.max(span / SAMPLES_MAX as u64 * 2);
        // A long gap between two samples is idle time. The writes before it are not recent.
        let start = newer.first().filter(|_| time.get() - before.at.get() > interval).unwrap_or(before);
        Some((start.revision, start.at))
    }

    /// The oldest sampled revision after which at most `bytes` were written; `None` if the whole history fits.
    pub(crate) fn revision_within(&self, bytes: u64) -> Option<Revision> {
        let beyond = self.samples.partition_point(|sample| self.written - sample.written > bytes);
        let found = self.samples.get(beyond).or(self.samples.last()).filter(|_| beyond > 0);
        found.map(|sample| sample.revision)
    }
}

/// How many seconds with a write are kept: at least nine hours, in 1 MiB.
const SECONDS_MAX: usize = 32_768;

/// The first and the last revision of one second, with their times.
#[derive(Debug, Clone, Copy)]
struct Second {
    first: (Revision, WallTime),
    last: (Revision, WallTime),
}

/// The times of recent revisions, to the second.
///
/// The replicated [`Timeline`] has at most one sample a minute. This index refines it for the revisions that this replica
/// has applied since it was opened. It is only in memory, and no outcome of a command depends on it.
#[derive(Debug, Default)]
pub(in crate::state) struct RecentTimes {
    /// The newest revision when the replica was opened, and its latest time. The timeline loses that time with the next
    /// write, which can be days later.
    opened: Option<(Revision, WallTime)>,
    /// The most recent seconds with a write, oldest first.
    seconds: VecDeque<Second>,
}

impl RecentTimes {
    /// The index of a replica that is opened at the revision `newest`.
    pub(in crate::state) fn new(timeline: &Timeline, newest: Revision) -> Self {
        Self { opened: timeline.bounds_of(newest, newest).latest.map(|at| (newest, at)), seconds: VecDeque::new() }
    }

    /// Records the time of the next revision. A clock that was set back counts as stopped.
    pub(in crate::state) fn note(&mut self, revision: Revision, at: WallTime) {
        if let Some(second) = self.seconds.back_mut().filter(|second| at.get() / 1_000 <= second.last.1.get() / 1_000) {
            second.last = (revision, at.max(second.last.1));
            return;
        }
        if self.seconds.len() == SECONDS_MAX {
            self.seconds.pop_front();
        }
        self.seconds.push_back(Second { first: (revision, at), last: (revision, at) });
    }

    /// Forgets the times after `at`, which were wrong. Their revisions count as written between the time before and
    /// `at`.
    pub(in crate::state) fn correct(&mut self, revision: Revision, at: WallTime) {
        let kept = self.seconds.partition_point(|second| second.first.1 <= at);
        self.seconds.truncate(kept);
        if let Some(second) = self.seconds.back_mut() {
            second.last = (revision, at);
        }
    }

    /// Narrows the timeline's bounds of a revision.
    pub(in crate::state) fn refine(&self, revision: Revision, mut coarse: TimeBounds) -> TimeBounds {
        if let Some((_, at)) = self.opened.filter(|(newest, _)| revision <= *newest) {
            coarse.latest = coarse.latest.min(Some(at));
        }
        let between = |earliest, latest| TimeBounds { earliest: Some(earliest), latest: Some(latest) };
        let index = self.seconds.partition_point(|second| second.last.0 < revision);
        match self.seconds.get(index).copied() {
            None => coarse,
            Some(Second { first, .. }) if revision == first.0 => between(first.1, first.1),
            Some(Second { last, .. }) if revision == last.0 => between(last.1, last.1),
            Some(Second { first, last }) if revision > first.0 => between(first.1, last.1),
            // The store skipped this revision.
            Some(Second { first, .. }) if index > 0 => between(first.1, first.1),
            Some(Second { first, .. }) => TimeBounds { latest: coarse.latest.min(Some(first.1)), ..coarse },
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MINUTE: u64 = 60_000;

    /// A change of 10 bytes each minute, from revision 1 and minute 1 on.
    fn written(minutes: u64) -> Timeline {
        let mut timeline = Timeline::default();
        for minute in 1..=minutes {
            timeline.note(WallTime::new(minute * MINUTE), Revision::new(minute), 10);
        }
        timeline
    }

    #[test]
    fn a_revision_is_found_by_time_and_by_bytes_written_since() {
        let timeline = written(100);
        let at = |minute: u64| timeline.revision_at(WallTime::new(minute * MINUTE + 1), Revision::new(100));
        assert_eq!([at(0), at(1), at(50), at(99)], [None, Some(1), Some(50), Some(99)].map(|at| at.map(Revision::new)));
        // Nothing was written after that time, so the result is the newest revision, even without such a late sample.
        assert_eq!(at(200), Some(Revision::new(100)));
        let within = |bytes| timeline.revision_within(bytes).map(Revision::get);
        assert_eq!(
            [within(u64::MAX), within(990), within(985), within(10), within(0)],
            [None, None, Some(2), Some(99), Some(100)]
        );
        assert_eq!(Timeline::default().revision_at(WallTime::new(1), Revision::ZERO), None);
        assert_eq!(Timeline::default().revision_within(0), None);
    }

    #[test]
    fn the_timeline_stays_bounded_and_covers_all_of_a_long_history() {
        let minutes = 100 * 24 * 60;
        let mut timeline = written(minutes);
        assert!(timeline.samples.len() <= SAMPLES_MAX);
        for day in 3..100 {
            let minute = day * 24 * 60;
            let found = |found: Option<Revision>| found.unwrap().get();
            let found = found(timeline.revision_at(WallTime::new(minute * MINUTE), Revision::new(minutes)));
            assert!((minute - minutes / 50..=minute).contains(&found), "{found} for {minute}");
        }
        timeline.forget_before(Revision::new(minutes / 2));
        assert!(timeline.samples.first().unwrap().revision.get() >= minutes / 2);
    }

    #[test]
    fn the_time_of_a_revision_is_exact_only_where_it_was_recorded() {
        let mut timeline = Timeline::default();
        assert_eq!(timeline.bounds_of(Revision::new(1), Revision::new(2)), TimeBounds::default());
        // The format level is raised at revision 2.
        for (seconds, revision, bytes) in [(10, 2, 0), (20, 3, 1), (80, 4, 1), (90, 5, 1), (95, 6, 1)] {
            timeline.note(WallTime::new(seconds * 1_000), Revision::new(revision), bytes);
        }
        let seconds = |revision| {
            let TimeBounds { earliest, latest } = timeline.bounds_of(Revision::new(revision), Revision::new(6));
            [earliest, latest].map(|at| at.map_or(0, |at| at.get() / 1_000))
        };
        assert_eq!([1, 2, 3, 4, 5, 6].map(seconds), [[0, 10], [0, 10], [10, 80], [80, 80], [80, 95], [95, 95]]);
    }

    #[test]
    fn a_window_excludes_the_writes_before_an_idle_time() {
        let mut timeline = written(10);
        timeline.note(WallTime::new(10 * MINUTE + 1), Revision::new(11), 10);
        timeline.note(WallTime::new(100 * MINUTE), Revision::new(12), 10);
        let start = |minute: u64| {
            let start = timeline.window_start(WallTime::new(minute * MINUTE + 5), Revision::new(12));
            start.map(|(revision, at)| (revision.get(), at.get() / MINUTE))
        };
        assert_eq!([0, 5, 40, 200].map(start), [None, Some((5, 5)), Some((12, 100)), Some((13, 200))]);
    }

    #[test]
    fn compaction_reduces_the_estimated_size_of_the_retained_history() {
        let mut timeline = written(100);
        assert_eq!(timeline.kept_bytes(), 990);
        timeline.forget_before(Revision::new(90));
        assert_eq!(timeline.kept_bytes(), 100);
    }

    #[test]
    fn a_clock_that_goes_back_adds_no_sample() {
        let mut timeline = written(10);
        let before = timeline.samples.clone();
        timeline.note(WallTime::new(MINUTE), Revision::new(11), 10);
        assert_eq!((&timeline.samples, timeline.latest), (&before, WallTime::new(10 * MINUTE)));
        assert_eq!(timeline.written, 110);
    }

    #[test]
    fn sampling_resumes_after_a_timestamp_from_the_future() {
        let at = |minute: u64| WallTime::new(minute * MINUTE);
        for is_compacted in [false, true] {
            let mut timeline = written(100);
            timeline.note(at(5_000_000), Revision::new(101), 10);
            if is_compacted {
                timeline.forget_before(Revision::new(102));
            }
            let corrected = (102..200).filter(|minute| timeline.note(at(*minute), Revision::new(*minute), 10));
            assert_eq!(corrected.collect::<Vec<_>>(), [112]);
            let revision_at = |minute| timeline.revision_at(at(minute), Revision::new(199)).map(Revision::get);
            assert_eq!([150, 200].map(revision_at), [Some(150), Some(199)]);
            assert_eq!(revision_at(105), (!is_compacted).then_some(100));
            assert_eq!(timeline.revision_within(110), Some(Revision::new(188)));
        }
    }

    #[test]
    fn changes_that_a_clock_in_the_past_has_stamped_do_not_count_as_old() {
        let at = |minute: u64| WallTime::new(minute * MINUTE);
        let mut timeline = written(200);
        // For an hour, the clock is three hours behind.
        for minute in 201..=260 {
            assert!(!timeline.note(at(minute - 180), Revision::new(minute), 10));
            assert_eq!(timeline.revision_at(at(150), Revision::new(minute)), Some(Revision::new(150)));
        }
        timeline.note(at(261), Revision::new(261), 10);
        assert_eq!(timeline.set_back_to(), None);
        assert_eq!(timeline.revision_at(at(230), Revision::new(261)), Some(Revision::new(200)));
    }

    #[test]
    fn a_write_after_a_restart_does_not_widen_the_times_of_earlier_revisions() {
        let mut timeline = Timeline::default();
        for revision in 1..=3 {
            timeline.note(WallTime::new(revision * 1_000), Revision::new(revision), 1);
        }
        let mut times = RecentTimes::new(&timeline, Revision::new(3));
        let newest = Revision::new(4);
        let now = WallTime::new(900_000);
        timeline.note(now, newest, 1);
        times.note(newest, now);
        let latest =
            |revision: Revision| times.refine(revision, timeline.bounds_of(revision, newest)).latest.unwrap().get();
        assert_eq!([1, 2, 3, 4].map(Revision::new).map(latest), [1_000, 3_000, 3_000, 900_000]);
    }

    #[test]
    fn times_are_known_to_the_second_and_never_go_back() {
        let mut times = RecentTimes::default();
        for (revision, at) in [(2, 5_100), (3, 5_200), (4, 5_900), (6, 9_000), (7, 3_000)] {
            times.note(Revision::new(revision), WallTime::new(at));
        }
        let coarse = TimeBounds { earliest: Some(WallTime::new(1)), latest: Some(WallTime::new(60_000)) };
        let bounds = |revision| {
            let TimeBounds { earliest, latest } = times.refine(Revision::new(revision), coarse);
            [earliest, latest].map(|at| at.unwrap().get())
        };
        let expected = [[1, 5_100], [5_100; 2], [5_100, 5_900], [5_900; 2], [9_000; 2], [9_000; 2]];
        assert_eq!([1, 2, 3, 4, 5, 7].map(bounds), expected);
    }

    #[test]
    fn revisions_get_their_own_times_again_after_a_correction() {
        let mut times = RecentTimes::default();
        for (revision, at) in [(1, 1_000), (2, 9_000_000), (3, 3_000)] {
            times.note(Revision::new(revision), WallTime::new(at));
        }
        times.correct(Revision::new(4), WallTime::new(4_000));
        times.note(Revision::new(5), WallTime::new(5_000));
        let latest = |revision| times.refine(Revision::new(revision), TimeBounds::default()).latest.unwrap().get();
        assert_eq!([1, 2, 3, 4, 5].map(latest), [1_000, 4_000, 4_000, 4_000, 5_000]);
    }
}
