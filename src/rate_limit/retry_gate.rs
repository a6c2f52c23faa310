//! Keeps thousands of callers that wait out the same outage from all polling for its end.

use std::time::Duration;

use tokio::sync::{Notify, Semaphore};
use tokio::time::{sleep_until, timeout_at};

use crate::clock::{self, Instant};

/// This many callers retry at their own interval.
const POLLERS_MAX: usize = 16;

/// The other callers still retry after this time, because the pollers may have left.
const PAUSE_MAX: Duration = Duration::from_secs(1);

/// Lets a few callers poll. The others pause until one of those has succeeded.
#[derive(Debug)]
pub(crate) struct RetryGate {
    pollers: Semaphore,
    success: Notify,
}

impl Default for RetryGate {
    fn default() -> Self {
        Self { pollers: Semaphore::new(POLLERS_MAX), success: Notify::new() }
    }
}

impl RetryGate {
    /// Pauses before a retry, for about `interval` at least. A longer pause ends one interval before `deadline`.
    pub(crate) async fn pause(&self, interval: Duration, deadline: Instant) {
        let now = clock::now();
        if let Ok(_permit) = self.pollers.try_acquire() {
            return sleep_until(now + interval).await;
        }
        let left = deadline.saturating_duration_since(now).saturating_sub(interval);
        let _ = timeout_at(now + left.min(PAUSE_MAX).max(interval), self.success.notified()).await;
    }

    /// Ends the long pauses. Call it when a retry has succeeded.
    pub(crate) fn open(&self) {
        self.success.notify_waiters();
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use futures::future::join_all;

    use super::*;

    const INTERVAL: Duration = Duration::from_millis(20);

    #[tokio::test(start_paused = true)]
    async fn few_of_many_callers_poll_and_all_go_on_within_one_interval() {
        let gate = RetryGate::default();
        let retries = Cell::new(0);
        let outage_ends = clock::now() + Duration::from_millis(2_500);
        let wait = async || {
            while clock::now() < outage_ends {
                gate.pause(INTERVAL, outage_ends + Duration::from_secs(5)).await;
                retries.set(retries.get() + 1);
            }
            gate.open();
        };
        join_all((0..1_000).map(|_| wait())).await;
        assert!(clock::now() <= outage_ends + INTERVAL);
        assert!(retries.get() <= 3 * 1_000 + 126 * POLLERS_MAX, "{} retries", retries.get());
    }

    #[tokio::test(start_paused = true)]
    async fn a_long_pause_leaves_time_for_a_last_retry() {
        let gate = RetryGate::default();
        let deadline = clock::now() + Duration::from_millis(300);
        let _pollers = gate.pollers.try_acquire_many(POLLERS_MAX as u32).unwrap();
        gate.pause(INTERVAL, deadline).await;
        assert_eq!(clock::now(), deadline - INTERVAL);
    }
}
