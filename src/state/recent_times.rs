//! The times of recent revisions, to the second.
//!
//! The replicated `timeline` has at most one sample a minute. This index refines it for the revisions that this replica
//! has applied since it was opened. It is only in memory, and no outcome of a command depends on it.

use std::collections::VecDeque;

use super::timeline::TimeBounds;
use crate::types::{Revision, WallTime};

/// How many seconds with a write are kept: at least nine hours, in 1 MiB.
const SECONDS_MAX: usize = 32_768;

/// The first and the last revision of one second, with their times.
#[derive(Debug, Clone, Copy)]
struct Second {
    first: (Revision, WallTime),
    last: (Revision, WallTime),
}

/// The most recent seconds with a write, oldest first.
#[derive(Debug, Default)]
pub(super) struct RecentTimes(VecDeque<Second>);

impl RecentTimes {
    /// Records the time of the next revision. A clock that was set back counts as stopped.
    pub(super) fn note(&mut self, revision: Revision, at: WallTime) {
        if let Some(second) = self.0.back_mut().filter(|second| at.get() / 1_000 <= second.last.1.get() / 1_000) {
            second.last = (revision, at.max(second.last.1));
            return;
        }
        if self.0.len() == SECONDS_MAX {
            self.0.pop_front();
        }
        self.0.push_back(Second { first: (revision, at), last: (revision, at) });
    }

    /// Narrows the timeline's bounds of a revision.
    pub(super) fn refine(&self, revision: Revision, coarse: TimeBounds) -> TimeBounds {
        let between = |earliest, latest| TimeBounds { earliest: Some(earliest), latest: Some(latest) };
        let index = self.0.partition_point(|second| second.last.0 < revision);
        match self.0.get(index).copied() {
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
}
