//! How many bytes of a snapshot may be in flight: enough to fill the link, and too few to delay other traffic much.
//!
//! The latency of a part rises once parts queue, at the slowest link or at the member. The window is scaled so that
//! the latency stays near twice the lowest one, as in BBR. It doubles in each round trip until then.

use std::time::Duration;

use super::{PART_BYTES_MAX, PART_BYTES_MIN};

/// A part is the window divided by this, so that its own transmission adds little to its latency.
const PARTS: usize = 16;

/// Several parts, so that the link is busy while the member writes one. Each connection starts with this window.
const BYTES_MIN: usize = 4 * PART_BYTES_MIN;

/// The sender keeps these bytes in memory. They carry 2.5 Gbit/s at a round trip of 100 ms.
const BYTES_MAX: usize = 32 * 1024 * 1024;

/// This much latency is always allowed, because scheduling and the member's disk cause it on any link.
const LATENCY_SLACK: Duration = Duration::from_millis(40);

/// The congestion window of one connection.
#[derive(Debug)]
pub(super) struct Window {
    bytes: usize,
    in_flight: usize,
    lowest_latency: Duration,
}

impl Window {
    pub(super) fn new() -> Self {
        Self { bytes: BYTES_MIN, in_flight: 0, lowest_latency: Duration::MAX }
    }

    pub(super) fn is_open(&self) -> bool {
        self.in_flight < self.bytes
    }

    pub(super) fn part_bytes(&self) -> usize {
        (self.bytes / PARTS).clamp(PART_BYTES_MIN, PART_BYTES_MAX)
    }

    pub(super) fn sent(&mut self, bytes: usize) {
        self.in_flight += bytes;
    }

    /// Records the response to a part, which came `latency` after the part was sent.
    pub(super) fn acknowledged(&mut self, bytes: usize, latency: Duration) {
        self.lowest_latency = self.lowest_latency.min(latency);
        let target = 2 * self.lowest_latency + LATENCY_SLACK;
        // A window that is not used says nothing about the link, so it does not grow.
        let gain_max = if 2 * self.in_flight >= self.bytes { 1.0 } else { 0.0 };
        let gain = (target.div_duration_f64(latency) - 1.0).clamp(-0.5, gain_max);
        self.bytes = self.bytes.saturating_add_signed((gain * bytes as f64) as isize).clamp(BYTES_MIN, BYTES_MAX);
        self.in_flight -= bytes;
    }
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;

    use super::*;

    /// Sends for a minute through a link with an unlimited queue. Returns the share of the link that was used, and the
    /// longest time that other traffic would have waited in the queue after the first seconds.
    fn transfer(megabits: f64, round_trip: Duration) -> (f64, Duration) {
        let rate = megabits * 125_000.0;
        let end = Duration::from_secs(60);
        let mut window = Window::new();
        let mut parts = VecDeque::new();
        let mut now = Duration::ZERO;
        let mut link_free_at = Duration::ZERO;
        let mut queue_max = Duration::ZERO;
        let mut total = 0;
        while now < end {
            while window.is_open() {
                let bytes = window.part_bytes();
                window.sent(bytes);
                link_free_at = link_free_at.max(now) + Duration::from_secs_f64(bytes as f64 / rate);
                parts.push_back((bytes, now, link_free_at + round_trip));
            }
            if now > Duration::from_secs(5) {
                queue_max = queue_max.max(link_free_at - now);
            }
            let (bytes, sent_at, acknowledged_at) = parts.pop_front().unwrap();
            now = acknowledged_at;
            window.acknowledged(bytes, now - sent_at);
            total += bytes;
        }
        (total as f64 / rate / now.as_secs_f64(), queue_max)
    }

    #[test]
    fn a_transfer_fills_any_link_and_keeps_its_queue_short() {
        for megabits in [10.0, 50.0, 200.0, 1_000.0, 2_000.0] {
            for round_trip in [0, 30, 100].map(Duration::from_millis) {
                let (used, queue) = transfer(megabits, round_trip);
                let queue_max = Duration::from_millis(if megabits < 50.0 { 450 } else { 250 });
                assert!(used > 0.95 && queue < queue_max, "{megabits} Mbit/s, {round_trip:?}: {used}, {queue:?}");
            }
        }
    }

    #[test]
    fn a_window_that_a_rate_limit_leaves_unused_does_not_grow() {
        let mut window = Window::new();
        for _ in 0..1_000 {
            window.sent(PART_BYTES_MIN);
            window.acknowledged(PART_BYTES_MIN, Duration::from_millis(1));
        }
        assert_eq!(window.bytes, BYTES_MIN);
    }
}
