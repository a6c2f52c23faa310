//! Spaces the rounds of writes and reads by the measured time that a round spends on the network (ADR 31).
//!
//! A round costs CPU time whatever it carries. Waiting for the previous round costs up to its latency. So as many
//! rounds are in flight as fit into that latency with a pause between them: one on loopback, and many at a distance.
//! Safety never depends on these measurements.

use std::collections::VecDeque;
use std::time::Duration;

use crate::clock::{self, Instant};

/// The shortest pause between rounds that are not full. It is a few times a round's CPU time at one member.
pub(super) const PAUSE_MIN: Duration = Duration::from_millis(1);

/// A [`RecentMin`] keeps a sample for one to two of these.
const WINDOW: Duration = Duration::from_secs(2);

/// The minimum of recent samples. Unlike a mean, it does not take queueing on a busy machine for distance.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct RecentMin {
    /// The start of the current window, and its minimum.
    current: Option<(Instant, Duration)>,
    previous: Option<Duration>,
}

impl RecentMin {
    pub(super) fn record(&mut self, sample: Duration) {
        let now = clock::now();
        match &mut self.current {
            Some((start, min)) if now < *start + WINDOW => *min = sample.min(*min),
            current => self.previous = current.replace((now, sample)).map(|(_, min)| min),
        }
    }

    pub(super) fn get(&self) -> Option<Duration> {
        self.current.map(|(_, min)| min).into_iter().chain(self.previous).min()
    }
}

/// How many rounds may overlap, and how closely they may follow each other.
#[derive(Debug, Clone, Copy)]
pub(super) struct RoundSpacing {
    /// The part of a round's duration that other rounds can overlap.
    pub(super) latency: Duration,
    pub(super) pause_min: Duration,
    pub(super) rounds_max: usize,
}

impl RoundSpacing {
    /// The most rounds in flight.
    pub(super) fn depth(&self) -> usize {
        let overlapping = self.latency.as_micros() / self.pause_min.as_micros().max(1);
        usize::try_from(overlapping + 1).unwrap_or(usize::MAX).min(self.rounds_max)
    }
}

/// When the rounds in flight began, oldest first.
#[derive(Debug, Default)]
pub(super) struct RoundStarts(VecDeque<Instant>);

impl RoundStarts {
    pub(super) fn count(&self) -> usize {
        self.0.len()
    }

    pub(super) fn begin(&mut self) {
        self.0.push_back(clock::now());
    }

    pub(super) fn end(&mut self) {
        self.0.pop_front();
    }

    /// When the next round may begin; `None` if not before one ends. The free slots are spread over the time until the
    /// oldest round ends, so that a burst does not use them all and leave a gap.
    pub(super) fn next_at(&self, spacing: RoundSpacing) -> Option<Instant> {
        let (Some(oldest), Some(newest)) = (self.0.front(), self.0.back()) else { return Some(clock::now()) };
        let free = spacing.depth().checked_sub(self.count()).filter(|free| *free > 0)?;
        let remaining = spacing.latency.saturating_sub(*newest - *oldest);
        Some(*newest + spacing.pause_min.max(remaining / (free as u32 + 1)))
    }
}

/// Waits for the end of a pause. Never returns if there is none.
pub(super) async fn pause_end(until: Option<Instant>) {
    match until {
        Some(until) => tokio::time::sleep_until(until).await,
        None => std::future::pending().await,
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::advance;

    use super::*;

    const MS: Duration = Duration::from_millis(1);

    #[tokio::test(start_paused = true)]
    async fn the_minimum_falls_at_once_and_rises_after_two_windows() {
        let mut min = RecentMin::default();
        for (sample, expected) in [(9, 9), (2, 2), (50, 2), (60, 2), (70, 50)] {
            min.record(MS * sample);
            assert_eq!(min.get(), Some(MS * expected));
            advance(WINDOW / 2).await;
        }
    }

    #[tokio::test(start_paused = true)]
    async fn rounds_are_spread_evenly_over_the_latency() {
        for (latency, pause_min, expected) in
            [(0, 1, &[0][..]), (2, 1, &[0, 1, 2]), (80, 1, &[0, 20, 40, 60]), (80, 30, &[0, 30, 60])]
        {
            let spacing = RoundSpacing { latency: MS * latency, pause_min: MS * pause_min, rounds_max: 4 };
            let mut rounds = RoundStarts::default();
            let mut starts = Vec::new();
            let began = clock::now();
            while let Some(at) = rounds.next_at(spacing) {
                advance(at - clock::now()).await;
                rounds.begin();
                starts.push(began.elapsed().as_millis());
            }
            assert_eq!(starts, expected, "{spacing:?}");
        }
    }
}
