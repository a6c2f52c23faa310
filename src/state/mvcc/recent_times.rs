//! The times of recent revisions, to the second.
//!
//! The replicated `timeline` has at most one sample a minute. This index refines it for the revisions that this replica
//! has applied since it was opened. It is only in memory, and no outcome of a command depends on it.

use std::collections::VecDeque;

use super::timeline::{TimeBounds, Timeline};
use crate::types::{Revision, WallTime};

/// How many seconds with a write are kept: at least nine hours, in 1 MiB.
const SECONDS_MAX: usize = 32_768;

/// The first and the last revision of one second, with their times.
#[derive(Debug, Clone, Copy)]
struct Second {
    first: (Revision, WallTime),
    last: (Revision, WallTime),
}

/// What this replica knows about times, in addition to the timeline.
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
