//! Detects steady growth towards a limit, and forecasts when the limit is reached.
//!
//! It keeps the lowest usage of each period, which ignores temporary files. Growth is steady if that value rose in five
//! of the last six periods; a burst or a single jump affects fewer. The usage must also be above everything in the last
//! day, so a sawtooth that returns to its usual height is no growth. Longer periods find growth that comes in jumps.

use std::collections::VecDeque;

use super::{STEP, steps};

/// The length of a period (five minutes), in sampling steps.
const PERIOD: usize = steps(5);

/// The periods that are kept: a day.
const PERIODS_MAX: usize = steps(24 * 60) / PERIOD;

/// The time scales at which growth is checked, in periods.
const SCALES: [usize; 2] = [1, 6];

/// How many consecutive changes in usage are examined to decide whether growth is steady.
const INCREASES: usize = 6;

/// The newest usage must exceed every value that is at least this many groups of periods older. The required margin is
/// [`NEW_HIGH_INCREASES`] times the steady increase per group.
const NEW_HIGH_DISTANCE: usize = 3;

/// Above 1, because the measured peaks of a sawtooth differ by up to one increase, depending on where periods begin.
const NEW_HIGH_INCREASES: f64 = 1.5;

/// A warning outlasts this many periods without steady growth.
const PAUSE_PERIODS_MAX: usize = 2;

/// The thresholds that raise and clear a warning: (hours until full, used share of the limit). On a disk that is less
/// than half full, growth may be only history that compaction is going to limit.
const BEGIN: (f64, f64) = (24.0, 0.5);
const END: (f64, f64) = (36.0, 0.45);

/// Usage is near the limit when less than this share is free. Freeing space then clears the recorded usage, so that the
/// peak does not hide renewed growth.
const NEAR_LIMIT_FREE_SHARE: f64 = 0.15;

/// The usage of something that has a limit, in bytes.
#[derive(Debug, Clone, Copy)]
pub(super) struct Usage {
    /// The part of the usage whose growth is judged.
    pub(super) tracked: u64,
    pub(super) free: u64,
    pub(super) limit: u64,
}

/// The rate of steady growth, and the time until the limit is reached.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) struct Growth {
    pub(super) bytes_per_second: f64,
    pub(super) full_in_seconds: f64,
    /// Whether the limit is near enough for a warning.
    pub(super) is_urgent: bool,
}

/// Detects steady growth in the usage of one disk or quota.
#[derive(Debug, Default)]
pub(super) struct GrowthDetector {
    /// The number of samples in the current period, and their lowest usage.
    period: Option<(usize, u64)>,
    /// The lowest usage of each period, newest first.
    minima: VecDeque<u64>,
    bytes_per_second: Option<f64>,
    paused_periods: usize,
    /// Whether the usage was near the limit, and has only fallen since.
    was_near_limit: bool,
    is_urgent: bool,
}

impl GrowthDetector {
    /// Records one usage sample, and returns a forecast while the growth is steady.
    pub(super) fn observe(&mut self, Usage { tracked, free, limit }: Usage) -> Option<Growth> {
        let (count, lowest) = self.period.take().map_or((1, tracked), |(count, low)| (count + 1, low.min(tracked)));
        if count == PERIOD {
            self.forget_if_freed(lowest, (free as f64) < limit as f64 * NEAR_LIMIT_FREE_SHARE);
            self.end_period(lowest);
        } else {
            self.period = Some((count, lowest));
        }
        let (hours_max, share_min) = if std::mem::take(&mut self.is_urgent) { END } else { BEGIN };
        let bytes_per_second = self.bytes_per_second?;
        let full_in_seconds = free as f64 / bytes_per_second;
        self.is_urgent = full_in_seconds <= hours_max * 3_600.0 && free as f64 <= limit as f64 * (1.0 - share_min);
        Some(Growth { bytes_per_second, full_in_seconds, is_urgent: self.is_urgent })
    }

    fn forget_if_freed(&mut self, lowest: u64, is_near_limit: bool) {
        let is_freed = self.was_near_limit && !is_near_limit && self.minima.front().is_some_and(|last| lowest < *last);
        if is_freed {
            self.minima.clear();
        }
        self.was_near_limit = is_near_limit || is_freed;
    }

    fn end_period(&mut self, lowest: u64) {
        self.minima.truncate(PERIODS_MAX - 1);
        self.minima.push_front(lowest);
        let minima = &*self.minima.make_contiguous();
        let rate = SCALES.into_iter().find_map(|scale| steady_rate(minima, scale));
        self.paused_periods = if rate.is_some() { 0 } else { self.paused_periods + 1 };
        if rate.is_some() || !self.is_urgent || self.paused_periods > PAUSE_PERIODS_MAX {
            self.bytes_per_second = rate;
        }
    }
}

/// The growth in bytes per second, measured over groups of `scale` periods; `None` unless it is steady. `minima` is
/// newest first.
fn steady_rate(minima: &[u64], scale: usize) -> Option<f64> {
    let groups = minima.chunks_exact(scale).filter_map(|group| group.iter().min());
    let groups: Vec<f64> = groups.map(|lowest| *lowest as f64).collect();
    let mut increases: Vec<f64> = groups.get(..=INCREASES)?.windows(2).map(|pair| pair[0] - pair[1]).collect();
    increases.sort_by(f64::total_cmp);
    let steady = increases[1];
    let high = |periods: &[u64]| periods.iter().copied().max().unwrap_or_default() as f64;
    let new_high = high(&minima[..scale]) - high(&minima[NEW_HIGH_DISTANCE * scale..]);
    // Check the latest periods too, because the larger scale shows growth for an hour after it has ended.
    let has_ended = minima[0] <= minima[INCREASES];
    if steady <= 0.0 || has_ended || new_high < steady * NEW_HIGH_INCREASES {
        return None;
    }
    // A burst on top of slow growth must not set the rate, so only the lowest increases count.
    let typical = f64::midpoint(steady, increases[2]).min(2.0 * steady);
    Some(typical / (STEP.as_secs_f64() * (PERIOD * scale) as f64))
}

#[cfg(test)]
mod tests {
    use super::*;

    const GB: f64 = 1e9;
    const LIMIT: u64 = 100_000_000_000;

    /// The result of each step. `gigabytes` gives the usage of a 100 GB disk at each hour.
    fn run(hours: usize, gigabytes: impl Fn(f64) -> f64) -> Vec<Option<Growth>> {
        let mut detector = GrowthDetector::default();
        let step = |step| {
            let tracked = (gigabytes(step as f64 / steps(60) as f64) * GB) as u64;
            detector.observe(Usage { tracked, free: LIMIT.saturating_sub(tracked), limit: LIMIT })
        };
        (0..steps(hours * 60)).map(step).collect()
    }

    fn is_urgent(growth: &Option<Growth>) -> bool {
        growth.is_some_and(|growth| growth.is_urgent)
    }

    /// How often a warning begins.
    fn warnings(results: &[Option<Growth>]) -> usize {
        results.windows(2).filter(|pair| !is_urgent(&pair[0]) && is_urgent(&pair[1])).count()
    }

    fn hours_left(results: &[Option<Growth>]) -> f64 {
        results.last().unwrap().unwrap().full_in_seconds / 3_600.0
    }

    /// Rises from 0 to 1 in `minutes`, again and again.
    fn sawtooth(hour: f64, minutes: f64) -> f64 {
        (hour * 60.0 / minutes).fract()
    }

    #[test]
    fn steady_growth_is_reported_after_35_minutes_with_the_time_that_is_left() {
        let results = run(2, |hour| 60.0 + 4.0 * hour);
        assert_eq!(results.iter().position(is_urgent), Some(steps(35) - 1));
        assert!((hours_left(&results) - 8.0).abs() < 0.1, "{}", hours_left(&results));
    }

    #[test]
    fn a_distant_limit_or_a_mostly_empty_disk_has_a_forecast_but_no_warning() {
        for (results, hours) in [(run(2, |hour| 60.0 + hour), 38.0), (run(2, |hour| 10.0 * hour), 8.0)] {
            assert_eq!(warnings(&results), 0);
            assert!((hours_left(&results) - hours).abs() < 0.1, "{}", hours_left(&results));
        }
    }

    #[test]
    fn a_bulk_import_raises_no_growth_warning_whenever_it_starts() {
        for minute in 0..10 {
            let import = |hour: f64| ((hour * 60.0 - 240.0 - f64::from(minute)) / 15.0).clamp(0.0, 1.0) * 20.0;
            assert_eq!(warnings(&run(9, |hour| 60.0 + 0.01 * hour + import(hour))), 0, "{minute}");
        }
    }

    #[test]
    fn sawtooth_usage_raises_no_growth_warning_after_its_first_cycle() {
        for minutes in [3.0, 7.0, 13.0, 22.0, 29.0, 47.0, 60.0, 171.0, 360.0] {
            let results = run(30, |hour| 60.0 + 20.0 * sawtooth(hour, minutes));
            let first_tooth = if minutes < 30.0 { 0 } else { steps(minutes as usize + 60) };
            assert!(!results[first_tooth..].iter().any(is_urgent), "{minutes}");
        }
    }

    #[test]
    fn growth_is_detected_when_usage_oscillates_or_rises_in_jumps() {
        let under = run(8, |hour| 55.0 + 3.0 * hour + 5.0 * sawtooth(hour, 15.0));
        let in_jumps = run(8, |hour| 55.0 + 1.5 * (hour * 2.0).floor());
        for results in [under, in_jumps] {
            assert_eq!(warnings(&results), 1);
            assert!((4.0..9.0).contains(&hours_left(&results)), "{}", hours_left(&results));
        }
    }

    #[test]
    fn a_growth_warning_survives_a_short_plateau_and_clears_when_growth_stops() {
        let paused = run(3, |hour| 60.0 + 4.0 * (hour - (hour - 1.0).clamp(0.0, 0.1)));
        assert!(warnings(&paused) == 1 && is_urgent(paused.last().unwrap()));
        let ended = run(2, |hour| 60.0 + 4.0 * hour.min(1.0));
        assert!(warnings(&ended) == 1 && ended[steps(90)..].iter().all(Option::is_none));
    }

    #[test]
    fn a_warning_returns_soon_if_the_growth_goes_on_after_a_nearly_full_disk_was_cleaned_up() {
        let results = run(10, |hour| 4.0 * hour + if hour < 8.0 { 60.0 } else { 23.0 });
        assert!(warnings(&results) == 2 && results[steps(9 * 60)..].iter().all(is_urgent));
    }

    #[test]
    fn a_growth_warning_clears_within_an_hour_after_prolonged_growth_stops() {
        let results = run(6, |hour| 60.0 + 4.0 * hour.min(4.0));
        assert!(warnings(&results) == 1 && !results[steps(5 * 60)..].iter().any(is_urgent));
    }

    #[test]
    fn a_warning_ends_at_once_when_space_is_freed() {
        let results = run(2, |hour| 4.0 * hour + if hour < 1.0 { 60.0 } else { 10.0 });
        assert!(is_urgent(&results[steps(60) - 1]) && !results[steps(60)..].iter().any(is_urgent));
    }
}
