//! The samples of the last hour, one for each step.

use std::collections::VecDeque;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::{STEP, steps};
use crate::clock::Instant;

/// The samples that are kept.
pub(crate) const POINTS_MAX: usize = steps(60);

/// One node's metrics for one sampling step. Members exchange samples, so a new field needs a new message version.
#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Sample {
    pub(crate) reads: Traffic,
    pub(crate) writes: Traffic,
    pub(crate) errors_per_second: f64,
    /// The mean time of an fsync of the log; `None` if there was none.
    pub(crate) fsync_ms: Option<f64>,
    /// Entries that are committed and not applied.
    pub(crate) lag_entries: u64,
    pub(crate) disk_free_bytes: Option<u64>,
    pub(crate) disk_size_bytes: Option<u64>,
    pub(crate) state_bytes: Option<u64>,
    pub(crate) log_bytes: u64,
    pub(crate) snapshot_bytes: u64,
    pub(crate) history_bytes: u64,
    pub(crate) history_revisions: u64,
    pub(crate) revision: u64,
}

/// The throughput and latency of reads or writes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Traffic {
    pub(crate) http_per_second: f64,
    pub(crate) grpc_per_second: f64,
    pub(crate) p50_ms: Option<f64>,
    pub(crate) p99_ms: Option<f64>,
}

/// One node's samples for consecutive steps, oldest first.
#[derive(Debug, Default)]
pub(super) struct Series {
    /// `None` for a step that the sampler missed.
    samples: VecDeque<Option<Sample>>,
    /// When the newest sample was due.
    newest: Option<Instant>,
}

impl Series {
    /// Adds the sample that was due at `due`, a whole number of steps after the last one.
    pub(super) fn push(&mut self, due: Instant, sample: Sample) {
        let passed = self.newest.replace(due).map_or(STEP, |last| due.saturating_duration_since(last));
        let missed = (passed.div_duration_f64(STEP).round() as usize).saturating_sub(1).min(POINTS_MAX);
        self.samples.extend(std::iter::repeat_n(None, missed).chain([Some(sample)]));
        self.samples.drain(..self.samples.len().saturating_sub(POINTS_MAX));
    }

    /// The samples, and the age of the newest.
    pub(super) fn export(&self, now: Instant) -> (Vec<Option<Sample>>, Duration) {
        let age = self.newest.map(|newest| now.saturating_duration_since(newest));
        (self.samples.iter().copied().collect(), age.unwrap_or_default())
    }
}

/// Places a member's samples on a grid of [`POINTS_MAX`] steps whose last one contains `now_ms`.
///
/// Only the age of the samples is used, so the member's clock does not matter.
pub(super) fn align(samples: &[Option<Sample>], age_ms: u64, now_ms: u64) -> Vec<Option<Sample>> {
    let step = |ms: u64| ms / 1_000 / STEP.as_secs();
    let behind = usize::try_from(step(now_ms) - step(now_ms.saturating_sub(age_ms))).unwrap_or(usize::MAX);
    let newest_first = std::iter::repeat_n(None, behind).chain(samples.iter().rev().copied());
    let mut grid: Vec<_> = newest_first.chain(std::iter::repeat(None)).take(POINTS_MAX).collect();
    grid.reverse();
    grid
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::clock;

    fn sample(revision: u64) -> Sample {
        Sample { revision, ..Sample::default() }
    }

    fn last_revisions(samples: &[Option<Sample>]) -> Vec<Option<u64>> {
        samples[samples.len() - 4..].iter().map(|sample| sample.map(|sample| sample.revision)).collect()
    }

    #[test]
    fn a_time_series_keeps_one_hour_and_leaves_missed_samples_empty() {
        let mut series = Series::default();
        let start = clock::now();
        for step in (1..=1_000).chain([1_003]) {
            series.push(start + STEP * step, sample(step.into()));
        }
        let (samples, age) = series.export(start + STEP * 1_004);
        assert_eq!((samples.len(), age), (POINTS_MAX, STEP));
        assert_eq!(last_revisions(&samples), [Some(1_000), None, None, Some(1_003)]);
    }

    #[test]
    fn samples_are_aligned_to_the_time_grid_by_their_age() {
        let samples = [Some(sample(1)), Some(sample(2))];
        let placed = |age_ms| {
            let grid = align(&samples, age_ms, 1_000_004_000);
            assert_eq!(grid.len(), POINTS_MAX);
            last_revisions(&grid)
        };
        assert_eq!(placed(4_000), [None, None, Some(1), Some(2)]);
        assert_eq!(placed(4_001), [None, Some(1), Some(2), None]);
        assert_eq!(placed(u64::MAX), [None; 4]);
    }
}
