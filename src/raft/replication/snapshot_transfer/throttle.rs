//! The bandwidth limit shared by all snapshot transfers of a node, and the part size that fits it.
//!
//! Over any period, the bytes sent exceed the limit by at most [`SLACK`] and one part. Waiters are served in FIFO
//! order, so transfers share the limit evenly. Below the limit, nothing waits.

use std::time::Duration;

use super::{PART_BYTES_MAX, PART_BYTES_MIN};
use crate::clock;
use crate::rate_limit::ByteRateLimiter;

/// How much idle time may be made up for by a burst: about the delay of a timer on a busy runtime.
const SLACK: Duration = Duration::from_millis(20);

/// A part takes about this long at the bandwidth limit, unless the smallest part takes longer. That is far less than
/// the heartbeat interval. On a link no faster than the limit, a heartbeat thus waits at most this long for a part.
const PART_TIME: Duration = Duration::from_millis(20);

/// A bandwidth limit.
#[derive(Debug)]
pub(super) struct Throttle {
    bytes_per_second: u64,
    limiter: ByteRateLimiter,
}

impl Throttle {
    pub(super) fn new(bytes_per_second: u64) -> Self {
        let bytes_per_second = bytes_per_second.max(1);
        Self { bytes_per_second, limiter: ByteRateLimiter::with_slack(Some(bytes_per_second), SLACK) }
    }

    /// Waits until `bytes` may be sent, and returns the time waited. A cancelled wait leaves the queue, but the
    /// bandwidth reserved for it is lost.
    pub(super) async fn take(&self, bytes: usize) -> Duration {
        let Some(ready_at) = self.limiter.reserve(bytes as u64) else { return Duration::ZERO };
        let wait = ready_at.saturating_duration_since(clock::now());
        if !wait.is_zero() {
            tokio::time::sleep_until(ready_at).await;
        }
        wait
    }

    /// The largest part that suits the limit, in bytes.
    pub(super) fn part_bytes(&self) -> usize {
        let bytes = u128::from(self.bytes_per_second) * PART_TIME.as_nanos() / Duration::from_secs(1).as_nanos();
        usize::try_from(bytes).unwrap_or(usize::MAX).clamp(PART_BYTES_MIN, PART_BYTES_MAX)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;

    const MIB: usize = 1024 * 1024;

    #[tokio::test(start_paused = true)]
    async fn throughput_matches_the_limit() {
        let throttle = Throttle::new(50 * MIB as u64);
        let started = clock::now();
        let mut waited = Duration::ZERO;
        for _ in 0..=100 {
            waited += throttle.take(MIB).await;
        }
        // The first part is sent at once. The next hundred take two seconds.
        assert_eq!(waited, started.elapsed());
        let took = started.elapsed().as_millis();
        assert!((1_980..=2_005).contains(&took), "{took} ms");
    }

    #[tokio::test(start_paused = true)]
    async fn idle_time_does_not_allow_a_burst() {
        let throttle = Throttle::new(MIB as u64);
        throttle.take(MIB).await;
        tokio::time::sleep(Duration::from_hours(1)).await;
        let started = clock::now();
        for _ in 0..11 {
            throttle.take(MIB).await;
        }
        assert!(started.elapsed() >= Duration::from_secs(10) - SLACK, "{:?}", started.elapsed());
    }

    #[tokio::test(start_paused = true)]
    async fn several_transfers_share_the_limit_evenly() {
        let throttle = Arc::new(Throttle::new(10 * MIB as u64));
        let until = clock::now() + Duration::from_secs(10);
        let transfer = |part: usize| {
            let throttle = Arc::clone(&throttle);
            async move {
                let mut sent = 0;
                while clock::now() < until {
                    throttle.take(part).await;
                    sent += part;
                }
                sent
            }
        };
        let (a, b, c) = tokio::join!(transfer(MIB / 4), transfer(MIB / 4), transfer(MIB / 4));
        let all = a + b + c;
        assert!((100 * MIB..=101 * MIB).contains(&all), "{all}");
        for share in [a, b, c] {
            assert!((33 * MIB..=34 * MIB).contains(&share), "{a} {b} {c}");
        }
    }

    #[test]
    fn the_part_size_depends_on_the_limit() {
        let bytes = |mib| Throttle::new(mib * MIB as u64).part_bytes();
        assert_eq!([1, 25, u64::MAX / MIB as u64].map(bytes), [PART_BYTES_MIN, MIB / 2, PART_BYTES_MAX]);
    }
}
