//! Throttle for log lines and audit records.
//!
//! Allows [`PER_SECOND`] events in each one-second window. The next event allowed carries the number suppressed before
//! it.

use std::time::Duration;

use parking_lot::Mutex;

use crate::clock::{self, Instant};

/// The events allowed in one window.
const PER_SECOND: u32 = 5;

/// Decides which events of one kind are logged.
#[derive(Debug, Default)]
pub(crate) struct EventThrottle(Mutex<ThrottleWindow>);

/// The counts of the current window.
#[derive(Debug, Default)]
struct ThrottleWindow {
    since: Option<Instant>,
    count: u32,
    suppressed: u64,
}

impl EventThrottle {
    /// If one more event is allowed now, returns the number suppressed before it.
    pub(crate) fn admit(&self) -> Option<u64> {
        self.0.lock().admit(clock::now())
    }

    /// The number of suppressed events that have not been reported yet.
    pub(crate) fn suppressed(&self) -> u64 {
        std::mem::take(&mut self.0.lock().suppressed)
    }
}

impl ThrottleWindow {
    fn admit(&mut self, now: Instant) -> Option<u64> {
        if self.since.is_none_or(|since| now.saturating_duration_since(since) >= Duration::from_secs(1)) {
            self.since = Some(now);
            self.count = 0;
        }
        if self.count >= PER_SECOND {
            self.suppressed += 1;
            return None;
        }
        self.count += 1;
        Some(std::mem::take(&mut self.suppressed))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn events_over_the_limit_are_suppressed_and_counted() {
        let mut window = ThrottleWindow::default();
        let start = clock::now();
        let at = |ms| start + Duration::from_millis(ms);
        for _ in 0..PER_SECOND {
            assert_eq!(window.admit(at(0)), Some(0));
        }
        assert_eq!((window.admit(at(10)), window.admit(at(999))), (None, None));
        assert_eq!((window.admit(at(1_000)), window.admit(at(1_001))), (Some(2), Some(0)));
    }
}
