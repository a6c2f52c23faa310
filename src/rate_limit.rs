//! Rate limiters: events per key, and bytes per second.
//!
//! Both are a leaky bucket in its virtual scheduling form (GCRA). Crates for it, such as `governor`, have their own clocks,
//! which a test cannot pause with Tokio's, and wake waiters in no particular order.

mod event_throttle;
mod retry_gate;

use std::collections::HashMap;
use std::hash::Hash;
use std::net::{IpAddr, Ipv6Addr};
use std::time::Duration;

use parking_lot::Mutex;

pub(crate) use self::event_throttle::EventThrottle;
pub(crate) use self::retry_gate::RetryGate;
use crate::clock::{self, Instant};

/// The most keys that a [`KeyedRateLimiter`] remembers.
const KEYS_MAX: usize = 100_000;

/// An IPv6 client controls all addresses of a network with a prefix of this length.
const NETWORK_BITS: u32 = 64;

/// The longest that [`ByteRateLimiter::count`] can delay the next waiter.
const DEBT_MAX: Duration = Duration::from_secs(1);

/// The time at which the leaky bucket will have drained; `None` before the first use.
#[derive(Debug, Clone, Copy, Default)]
struct Bucket(Option<Instant>);

impl Bucket {
    /// When the next use may start. Up to `slack` of idle time before `now` counts as credit.
    fn next_start(self, now: Instant, slack: Duration) -> Instant {
        self.0.map_or(now, |paid_at| paid_at.max(now.checked_sub(slack).unwrap_or(now)))
    }
}

/// The key under which a client address is limited: an IPv4 address, or an IPv6 network.
pub(crate) fn client_network(ip: IpAddr) -> IpAddr {
    match ip.to_canonical() {
        IpAddr::V6(ip) => Ipv6Addr::from_bits(ip.to_bits() >> NETWORK_BITS << NETWORK_BITS).into(),
        ip => ip,
    }
}

/// Limits events per key, and rejects those over the limit. A key that keeps to the rate is never rejected.
pub(crate) struct KeyedRateLimiter<K> {
    /// The cost of one event.
    interval: Duration,
    /// The cost of a full burst.
    burst: Duration,
    buckets: Mutex<HashMap<K, Bucket>>,
}

impl<K: Hash + Eq> KeyedRateLimiter<K> {
    /// Allows one event per `interval`, and up to `burst` at once.
    pub(crate) fn new(interval: Duration, burst: u32) -> Self {
        Self { interval, burst: interval.saturating_mul(burst), buckets: Mutex::default() }
    }

    /// Whether one more event would be allowed. Does not count it.
    pub(crate) fn allows(&self, key: &K) -> bool {
        self.buckets.lock().get(key).is_none_or(|bucket| self.after_event(*bucket, clock::now()).is_some())
    }

    /// Counts one event if it is allowed.
    pub(crate) fn take(&self, key: K) -> bool {
        let now = clock::now();
        let mut buckets = self.buckets.lock();
        if buckets.len() >= KEYS_MAX && !buckets.contains_key(&key) {
            buckets.retain(|_, bucket| bucket.next_start(now, Duration::ZERO) > now);
            if buckets.len() >= KEYS_MAX {
                buckets.clear();
            }
        }
        let bucket = buckets.entry(key).or_insert(Bucket(Some(now)));
        let Some(next) = self.after_event(*bucket, now) else { return false };
        *bucket = next;
        true
    }

    /// The bucket after one more event; `None` if the event is over the limit.
    fn after_event(&self, bucket: Bucket, now: Instant) -> Option<Bucket> {
        let paid_at = bucket.next_start(now, Duration::ZERO) + self.interval;
        (paid_at <= now + self.burst).then_some(Bucket(Some(paid_at)))
    }
}

/// Limits bytes per second by making callers wait, in the order in which they asked.
#[derive(Debug)]
pub(crate) struct ByteRateLimiter {
    bytes_per_second: Option<u64>,
    slack: Duration,
    bucket: Mutex<Bucket>,
}

impl ByteRateLimiter {
    /// `None` means no limit.
    pub(crate) fn new(bytes_per_second: Option<u64>) -> Self {
        Self::with_slack(bytes_per_second, Duration::ZERO)
    }

    /// Like [`Self::new`], but up to `slack` of idle time counts as credit for a later burst.
    pub(crate) fn with_slack(bytes_per_second: Option<u64>, slack: Duration) -> Self {
        Self { bytes_per_second, slack, bucket: Mutex::default() }
    }

    /// Counts bytes that cannot wait. They delay waiters by at most [`DEBT_MAX`], so waiters always make progress.
    pub(crate) fn count(&self, bytes: u64) {
        self.reserve_capped(bytes, Some(DEBT_MAX));
    }

    /// Counts bytes that are sent without waiting. Unlike with `count`, the delay for later callers is not capped.
    pub(crate) fn charge(&self, bytes: u64) {
        self.reserve(bytes);
    }

    /// Waits until `bytes` may be sent.
    pub(crate) async fn turn(&self, bytes: u64) {
        if let Some(start) = self.reserve(bytes) {
            tokio::time::sleep_until(start).await;
        }
    }

    /// Counts `bytes` and returns when they may be sent; `None` if there is no limit.
    pub(crate) fn reserve(&self, bytes: u64) -> Option<Instant> {
        self.reserve_capped(bytes, None)
    }

    /// `debt_max` is how far beyond now these bytes may move the next start.
    fn reserve_capped(&self, bytes: u64, debt_max: Option<Duration>) -> Option<Instant> {
        let nanos = u128::from(bytes) * 1_000_000_000 / u128::from(self.bytes_per_second?.max(1));
        let mut bucket = self.bucket.lock();
        let now = clock::now();
        let start = bucket.next_start(now, self.slack);
        let paid_at = start + Duration::from_nanos(u64::try_from(nanos).unwrap_or(u64::MAX));
        // The cap never cancels what was reserved before.
        *bucket = Bucket(Some(debt_max.map_or(paid_at, |most| paid_at.min(start.max(now + most)))));
        Some(start)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn the_byte_rate_limit_delays_callers_also_for_bytes_that_were_counted_without_waiting() {
        let limit = ByteRateLimiter::new(Some(1_000));
        let begin = clock::now();
        for _ in 0..5 {
            limit.turn(1_000).await;
        }
        assert_eq!(begin.elapsed(), Duration::from_secs(4));
        tokio::time::sleep(Duration::from_secs(1)).await;
        limit.count(500);
        limit.turn(1).await;
        assert_eq!(begin.elapsed(), Duration::from_millis(5_500));
        let unlimited = ByteRateLimiter::new(None);
        unlimited.turn(u64::MAX).await;
        assert_eq!(begin.elapsed(), Duration::from_millis(5_500));
    }

    #[tokio::test(start_paused = true)]
    async fn waiters_make_progress_when_counted_bytes_exceed_the_limit() {
        let limit = ByteRateLimiter::new(Some(1_000));
        let begin = clock::now();
        for part in 1..=3 {
            limit.count(1_000_000);
            limit.turn(1_000).await;
            // Each `turn` waits at most one second for the counted bytes, and one for the previous turn's bytes.
            assert!(begin.elapsed() <= Duration::from_secs(2 * part), "{:?}", begin.elapsed());
        }
        assert!(begin.elapsed() >= Duration::from_secs(3));
    }

    #[tokio::test(start_paused = true)]
    async fn a_key_gets_one_burst_and_then_the_steady_rate() {
        let rates = KeyedRateLimiter::new(Duration::from_millis(100), 10);
        let taken = |who: &'static str| (0..100).take_while(|_| rates.take(who)).count();
        assert_eq!((taken("a"), taken("a"), taken("b")), (10, 0, 10));
        assert!(!rates.allows(&"a") && rates.allows(&"c"));
        tokio::time::advance(Duration::from_millis(250)).await;
        assert!(rates.allows(&"a"));
        assert_eq!(taken("a"), 2);
        tokio::time::advance(Duration::from_secs(60)).await;
        assert_eq!(taken("a"), 10, "idle time does not raise the burst");
    }

    #[test]
    fn an_ipv6_network_counts_as_one_address() {
        let of = |ip: &str| client_network(ip.parse().unwrap()).to_string();
        assert_eq!(of("2001:db8:1:2:3:4:5:6"), "2001:db8:1:2::");
        assert_eq!((of("::ffff:10.0.0.7").as_str(), of("10.0.0.7").as_str()), ("10.0.0.7", "10.0.0.7"));
    }
}
