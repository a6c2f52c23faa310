//! Detects that a latency metric has risen far above its baseline.
//!
//! The baseline is the median of the first ten minutes. After that it follows the recent median, but takes at least six
//! hours to double. So a fault or a gradual slowdown does not soon become the new normal, but a permanent change
//! eventually does.

use std::collections::VecDeque;

use super::{STEP, median, steps};

/// The number of measurements that form the first baseline.
const LEARNING: usize = steps(10);

/// The number of measurements in the sliding window.
const WINDOW: usize = steps(5);

/// A slowdown needs this many slow measurements in the window. A stall or a short burst causes fewer.
const SLOW_MIN: usize = WINDOW * 4 / 5;

/// The minimum number of measurements in which the baseline can double, and in which it can halve.
const DOUBLING: usize = steps(6 * 60);
const HALVING: usize = steps(60);

/// A slowdown ends when the median is below this share of the threshold.
const RECOVERY_SHARE: f64 = 2.0 / 3.0;

/// A latency is rising if each third of the window is slower than the one before by this factor.
const RISE_MIN: f64 = 1.01;

/// When a latency counts as slow.
#[derive(Debug, Clone, Copy)]
pub(super) struct SlowdownRule {
    /// A latency up to this many seconds is never slow.
    pub(super) floor: f64,
    /// A latency up to this multiple of the baseline is never slow.
    pub(super) factor: f64,
    /// The window is discarded after this many steps without a measurement.
    pub(super) idle_steps_max: usize,
}

/// An active slowdown. Times are in seconds.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) struct Slowdown {
    pub(super) recent: f64,
    pub(super) baseline: f64,
    /// The increase per second; `None` if the latency is not rising.
    slope: Option<f64>,
}

impl Slowdown {
    /// The time until the latency reaches `limit`: zero if it has, and `None` if it is not rising.
    pub(super) fn seconds_until(&self, limit: f64) -> Option<f64> {
        if self.recent >= limit { Some(0.0) } else { self.slope.map(|slope| (limit - self.recent) / slope) }
    }
}

/// Detects a slowdown in one latency metric.
#[derive(Debug, Default)]
pub(super) struct SlowdownDetector {
    step: usize,
    /// Pairs of step number and latency, oldest first.
    window: VecDeque<(usize, f64)>,
    baseline: Option<f64>,
    is_active: bool,
}

impl SlowdownDetector {
    /// The usual latency in seconds; `None` while it is being learned.
    pub(super) fn baseline(&self) -> Option<f64> {
        self.baseline
    }

    /// Takes the latency of one step, if there was a measurement, and returns the slowdown while it lasts.
    pub(super) fn observe(&mut self, rule: &SlowdownRule, seconds: Option<f64>) -> Option<Slowdown> {
        self.step += 1;
        match seconds {
            Some(seconds) => self.measure(rule, seconds),
            None if self.window.back().is_some_and(|(step, _)| self.step - step > rule.idle_steps_max) => {
                self.window.clear();
                self.is_active = false;
            }
            None => {}
        }
        let baseline = self.baseline.filter(|_| self.is_active)?;
        // Report the median of the window's newest third, which stays current while the latency rises.
        Some(Slowdown { recent: self.third(2).1, baseline, slope: self.slope() })
    }

    fn measure(&mut self, rule: &SlowdownRule, seconds: f64) {
        self.window.push_back((self.step, seconds));
        let Some(baseline) = self.baseline else {
            if self.window.len() == LEARNING {
                self.baseline = Some(median(self.window.drain(..).map(|(_, seconds)| seconds)));
            }
            return;
        };
        if self.window.len() > WINDOW {
            self.window.pop_front();
        }
        let values = || self.window.iter().map(|(_, seconds)| *seconds);
        let recent = median(values());
        let threshold = rule.floor.max(baseline * rule.factor);
        self.is_active = match self.is_active {
            true => recent > threshold * RECOVERY_SHARE,
            false => self.window.len() == WINDOW && values().filter(|value| *value > threshold).count() >= SLOW_MIN,
        };
        let lowest = baseline / (1.0 / HALVING as f64).exp2();
        let highest = baseline * (1.0 / DOUBLING as f64).exp2();
        self.baseline = Some(recent.clamp(lowest, highest));
    }

    /// The middle step and the median of a third of the window.
    fn third(&self, number: usize) -> (f64, f64) {
        let part = || self.window.iter().skip(number * WINDOW / 3).take(WINDOW / 3);
        (median(part().map(|(step, _)| *step as f64)), median(part().map(|(_, seconds)| *seconds)))
    }

    fn slope(&self) -> Option<f64> {
        let [(first_step, first), (_, middle), (last_step, last)] = [0, 1, 2].map(|number| self.third(number));
        let is_rising = middle > first * RISE_MIN && last > middle * RISE_MIN;
        is_rising.then(|| (last - first) / ((last_step - first_step) * STEP.as_secs_f64()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const RULE: SlowdownRule = SlowdownRule { floor: 0.05, factor: 4.0, idle_steps_max: steps(60) };

    /// Feeds latencies in milliseconds, by step, and returns the result of each step.
    fn feed(detector: &mut SlowdownDetector, minutes: usize, ms: impl Fn(usize) -> f64) -> Vec<Option<Slowdown>> {
        (0..steps(minutes)).map(|step| detector.observe(&RULE, Some(ms(step) / 1e3))).collect()
    }

    fn usually(ms: f64) -> SlowdownDetector {
        let mut detector = SlowdownDetector::default();
        feed(&mut detector, 15, |_| ms);
        detector
    }

    fn is_quiet(results: &[Option<Slowdown>]) -> bool {
        results.iter().all(Option::is_none)
    }

    #[test]
    fn a_sustained_slowdown_is_reported_within_five_minutes_and_ends_with_the_fault() {
        let mut detector = usually(2.0);
        let during = feed(&mut detector, 5, |_| 120.0);
        assert!(is_quiet(&during[..steps(3)]));
        let slowdown = during.last().unwrap().unwrap();
        assert_eq!((slowdown.recent, (slowdown.baseline * 1e3).round()), (0.12, 2.0));
        assert_eq!((slowdown.seconds_until(0.5), slowdown.seconds_until(0.1)), (None, Some(0.0)));
        assert_eq!(feed(&mut detector, 3, |_| 2.0).last(), Some(&None));
    }

    #[test]
    fn a_busy_machine_a_burst_and_a_disk_that_was_always_slow_are_no_slowdown() {
        assert!(is_quiet(&feed(&mut usually(0.5), 600, |_| 45.0)), "below the floor");
        assert!(is_quiet(&feed(&mut usually(80.0), 600, |step| 80.0 + (step % 7) as f64 * 30.0)), "below the factor");
        assert!(is_quiet(&feed(&mut usually(2.0), 600, |step| if step % 3 == 0 { 900.0 } else { 2.0 })), "stalls");
        let bursts = |step| if step % steps(10) < steps(3) { 400.0 } else { 2.0 };
        assert!(is_quiet(&feed(&mut usually(2.0), 600, bursts)));
    }

    #[test]
    fn no_slowdown_is_reported_before_a_baseline_is_learned() {
        let mut detector = SlowdownDetector::default();
        assert!(is_quiet(&feed(&mut detector, 14, |step| if step < steps(6) { 1.0 } else { 500.0 })));
    }

    #[test]
    fn a_slowdown_stays_reported_while_latency_fluctuates_around_the_threshold() {
        let mut detector = usually(2.0);
        feed(&mut detector, 5, |_| 55.0);
        let wavering = feed(&mut detector, 120, |step| if (step / steps(10)).is_multiple_of(2) { 40.0 } else { 55.0 });
        assert!(wavering.iter().all(Option::is_some));
    }

    #[test]
    fn high_latency_becomes_the_baseline_only_after_many_hours() {
        let mut detector = usually(2.0);
        feed(&mut detector, 5, |_| 100.0);
        assert!(feed(&mut detector, 24 * 60, |_| 100.0).iter().all(Option::is_some));
        assert_eq!(feed(&mut detector, 2 * 60, |_| 100.0).last(), Some(&None));
    }

    #[test]
    fn slowly_rising_latency_is_reported_with_the_time_until_it_reaches_a_limit() {
        // One millisecond more each minute, so 500 ms are about 400 minutes away at the end.
        let results = feed(&mut usually(2.0), 98, |step| 2.0 + step as f64 / steps(1) as f64);
        let minutes = results.last().unwrap().unwrap().seconds_until(0.5).unwrap() / 60.0;
        assert!((395.0..=405.0).contains(&minutes), "{minutes}");
    }

    #[test]
    fn a_slowdown_stays_reported_during_a_short_gap_in_samples_and_clears_after_a_long_gap() {
        let mut detector = usually(2.0);
        feed(&mut detector, 5, |_| 100.0);
        assert!((0..RULE.idle_steps_max).all(|_| detector.observe(&RULE, None).is_some()));
        assert_eq!(detector.observe(&RULE, None), None);
    }
}
