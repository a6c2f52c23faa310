//! The adaptive limit on the bytes of in-flight writes (backpressure).
//!
//! By Little's law, the work in flight is throughput times latency, so bounding latency means moving the limit with
//! throughput. Like a TCP window, the limit grows by half while it is used and writes finish well within the target. It
//! shrinks by a third once more than 1 % of writes exceed the target. Writes are weighted by bytes. Crates for
//! concurrency limits count only requests, and take a lock for each.
//!
//! Latency is a late signal for one kind of stall: applied values wait in memory for the state store, and all writes
//! stop when that memory is full. The leader slows writes down first (`replica::throttle`). If the memory still
//! fills, the limit shrinks too, and reaches its minimum before it is full.
//!
//! A few large writes can fill the limit at once, so they are queued: a short queue waits through a disk stall, and a
//! long one up to the target. Small writes over the limit are rejected at once, unless their client would not retry
//! them ([`WriteLimiter::begin_by`]). At least one write is admitted, however
//! large, unless the disk lags far behind. Acquiring and releasing cost a few atomic operations and no allocation.

use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering::Relaxed};
use std::time::Duration;

use tokio::sync::{Mutex, Notify};
use tokio::time::{timeout, timeout_at};

use super::admission::OverloadReason;
use crate::clock::{self, Instant};
use crate::net::Limiter;

/// The fixed cost of a write, expressed in bytes and added to its size.
pub(crate) const WRITE_OVERHEAD_BYTES: usize = 2 * 1024;

/// The initial limit in bytes, to which it also recovers once writes are fast: hundreds of small writes, or a few large
/// ones.
const INITIAL_LIMIT: usize = 2 * 1024 * 1024;

/// The lowest limit, in bytes. Fewer small writes in flight would not lower the latency.
const LIMIT_MIN: usize = 32 * WRITE_OVERHEAD_BYTES;

/// A write of at least this size is queued instead of rejected.
const LARGE_BYTES: usize = 64 * 1024;

/// A queue with fewer bytes than this counts as short.
const SHORT_QUEUE_BYTES: usize = 8 * 1024 * 1024;

/// In a short queue, a write waits up to this multiple of the latency target.
const SHORT_QUEUE_TARGETS: u32 = 5;

/// How often a queued write checks whether the disk has caught up.
const BACKLOG_CHECK_INTERVAL: Duration = Duration::from_millis(20);

/// The shortest time between two adjustments of the limit.
const WINDOW: Duration = Duration::from_millis(100);

/// Until [`WINDOW_MAX`] has passed, the limit is adjusted only after this many writes have completed.
const SAMPLES_MIN: usize = 16;

/// After this time, the limit is adjusted however few writes have completed.
const WINDOW_MAX: Duration = Duration::from_secs(1);

/// The limit shrinks if more than one write in this many exceeds the target.
const LATE_SHARE: usize = 100;

/// The limit grows only if at most one write in this many exceeds half the target.
const SLOW_SHARE: usize = 20;

/// The apply backlog at which the limit starts to shrink, in percent of the memory for values that wait for the disk.
const BACKLOG_HIGH: usize = 70;

/// The backlog at which the limit reaches its minimum, and not even a single large write is admitted. The remainder is
/// headroom for writes that other nodes admit: each node checks its own backlog, but a write waits for the leader's.
const BACKLOG_FULL: usize = 92;

/// Each this many percent of excess garbage lag count as one percent of backlog.
const GARBAGE_LAG_STEP: usize = 8;

/// The backlog that an excess garbage lag counts as. Collection can take minutes, so one write is always admitted.
pub(super) fn garbage_backlog(excess_lag: u32) -> usize {
    (BACKLOG_HIGH + excess_lag as usize / GARBAGE_LAG_STEP).min(BACKLOG_FULL - 1)
}

/// The adaptive limit, and the bytes in flight.
#[derive(Debug)]
pub(crate) struct WriteLimiter {
    taken: AtomicUsize,
    limit: AtomicUsize,
    limit_max: usize,
    target: Duration,
    epoch: Instant,
    /// When the limit was last adjusted, in microseconds since `epoch`.
    adjusted_at: AtomicU64,
    window: Window,
    /// Held by the write at the front of the queue.
    queue_front: Mutex<()>,
    /// The bytes of all queued writes.
    queue: Limiter,
    released: Notify,
}

/// Statistics since the last adjustment. Writes that began earlier ran under another limit, and are not counted. A race
/// at the end of a window can lose a count, which is harmless.
#[derive(Debug, Default)]
struct Window {
    samples: AtomicUsize,
    slow: AtomicUsize,
    late: AtomicUsize,
    /// The highest demand, in bytes in flight.
    peak: AtomicUsize,
}

/// An in-flight write's share of the limit. Dropping it releases the share.
#[derive(Debug)]
#[must_use]
pub(crate) struct WritePermit<'a> {
    limiter: &'a WriteLimiter,
    bytes: usize,
    began: Instant,
}

impl WriteLimiter {
    /// A limit of at most `limit_max` bytes that keeps the write latency below `target`.
    pub(crate) fn new(limit_max: usize, target: Duration) -> Self {
        Self {
            taken: AtomicUsize::new(0),
            limit: AtomicUsize::new(INITIAL_LIMIT.min(limit_max)),
            limit_max,
            target,
            epoch: clock::now(),
            adjusted_at: AtomicU64::new(0),
            window: Window::default(),
            queue_front: Mutex::default(),
            queue: Limiter::new(usize::MAX, ()),
            released: Notify::new(),
        }
    }

    /// Admits a write of this size, or rejects it at once. `backlog` is the lag of the disk, in percent of the lag that
    /// stops all writes.
    pub(crate) fn begin(&self, bytes: usize, backlog: usize) -> Result<WritePermit<'_>, OverloadReason> {
        let bytes = bytes.saturating_add(WRITE_OVERHEAD_BYTES);
        let limit = self.limit.load(Relaxed);
        let span = BACKLOG_FULL - BACKLOG_HIGH;
        let left = BACKLOG_FULL.saturating_sub(backlog.max(BACKLOG_HIGH));
        let allowed = (limit - limit / span * (span - left)).clamp(LIMIT_MIN.min(limit), limit);
        let fits = |taken: usize| taken.checked_add(bytes).filter(|sum| *sum <= allowed || taken == 0 && left > 0);
        match self.taken.fetch_update(Relaxed, Relaxed, fits) {
            Ok(others) => {
                self.window.peak.fetch_max(others + bytes, Relaxed);
                Ok(WritePermit { limiter: self, bytes, began: clock::now() })
            }
            Err(_) => Err(self.refuse(limit)),
        }
    }

    /// As [`Self::begin`], but a large write waits for capacity in arrival order. It waits for the latency target, or
    /// several times that if the queue is short and half of its time would remain, and never beyond `deadline`.
    pub(crate) async fn begin_queued(
        &self,
        bytes: usize,
        backlog: impl Fn() -> usize,
        deadline: Instant,
    ) -> Result<WritePermit<'_>, OverloadReason> {
        if bytes < LARGE_BYTES {
            return self.begin(bytes, backlog());
        }
        let (now, is_short) = (clock::now(), self.queue.taken() < SHORT_QUEUE_BYTES);
        let wait_max = if is_short { self.target * SHORT_QUEUE_TARGETS } else { self.target };
        let wait = (deadline.saturating_duration_since(now) / 2).clamp(self.target, wait_max);
        self.wait_in_queue(bytes, backlog, deadline.min(now + wait)).await
    }

    /// As [`Self::begin`], but every write waits for capacity in arrival order. The wait ends with a tenth of the time
    /// left, so that the client learns that nothing was changed.
    pub(crate) async fn begin_by(
        &self,
        bytes: usize,
        backlog: impl Fn() -> usize,
        deadline: Instant,
    ) -> Result<WritePermit<'_>, OverloadReason> {
        if let Some(permit) = self.queue_front.try_lock().ok().and_then(|_front| self.begin(bytes, backlog()).ok()) {
            return Ok(permit);
        }
        let until = deadline - deadline.saturating_duration_since(clock::now()) / 10;
        Box::pin(self.wait_in_queue(bytes, backlog, until)).await
    }

    async fn wait_in_queue(
        &self,
        bytes: usize,
        backlog: impl Fn() -> usize,
        until: Instant,
    ) -> Result<WritePermit<'_>, OverloadReason> {
        let _queued = self.queue.enter(bytes);
        let waiting = async {
            let _front = self.queue_front.lock().await;
            loop {
                if let Ok(permit) = self.begin(bytes, backlog()) {
                    return permit;
                }
                // `Notify` stores a wakeup, so a release since the last attempt is not missed.
                let _ = timeout(BACKLOG_CHECK_INTERVAL, self.released.notified()).await;
            }
        };
        timeout_at(until, waiting).await.map_err(|_| OverloadReason::WriteTime)
    }

    /// Checks that a write of this size could be admitted soon. Reserves nothing.
    pub(crate) fn check_capacity(&self, bytes: usize) -> Result<(), OverloadReason> {
        let (taken, limit) = (self.taken.load(Relaxed), self.limit.load(Relaxed));
        let fits = taken == 0
            || bytes >= LARGE_BYTES
            || taken.saturating_add(bytes).saturating_add(WRITE_OVERHEAD_BYTES) <= limit;
        if fits { Ok(()) } else { Err(self.refuse(limit)) }
    }

    /// The bytes in flight.
    pub(crate) fn taken(&self) -> usize {
        self.taken.load(Relaxed)
    }

    /// The current limit, in bytes.
    pub(crate) fn limit(&self) -> usize {
        self.limit.load(Relaxed)
    }

    fn refuse(&self, limit: usize) -> OverloadReason {
        // A rejection means that the demand has reached the limit.
        self.window.peak.fetch_max(limit, Relaxed);
        OverloadReason::WriteTime
    }

    fn micros(&self, at: Instant) -> u64 {
        u64::try_from(at.saturating_duration_since(self.epoch).as_micros()).unwrap_or(u64::MAX)
    }

    fn record_latency(&self, began: Instant, now: Instant) {
        let adjusted_at = self.adjusted_at.load(Relaxed);
        let (began, now) = (self.micros(began), self.micros(now));
        if began < adjusted_at {
            return;
        }
        let took = Duration::from_micros(now.saturating_sub(began));
        let window = &self.window;
        let samples = window.samples.fetch_add(1, Relaxed) + 1;
        if took > self.target {
            window.late.fetch_add(1, Relaxed);
        }
        if took > self.target / 2 {
            window.slow.fetch_add(1, Relaxed);
        }
        let open = Duration::from_micros(now.saturating_sub(adjusted_at));
        let full = open >= WINDOW && samples >= SAMPLES_MIN || open >= WINDOW_MAX;
        if full && self.adjusted_at.compare_exchange(adjusted_at, now, Relaxed, Relaxed).is_ok() {
            self.adjust_limit();
        }
    }

    /// Adjusts the limit by the statistics of the window, and starts a new window.
    fn adjust_limit(&self) {
        let window = &self.window;
        let [samples, slow, late, peak] =
            [&window.samples, &window.slow, &window.late, &window.peak].map(|count| count.swap(0, Relaxed));
        window.peak.store(self.taken(), Relaxed);
        let limit = self.limit.load(Relaxed);
        let next = if late * LATE_SHARE > samples {
            // Shrink from near the actual peak: cutting an unused part of the limit would have no effect.
            limit.min(peak.saturating_mul(2).max(INITIAL_LIMIT)) / 3 * 2
        } else if slow * SLOW_SHARE <= samples && (peak > limit / 2 || limit < INITIAL_LIMIT) {
            limit + limit / 2
        } else {
            return;
        };
        self.limit.store(next.clamp(LIMIT_MIN.min(self.limit_max), self.limit_max), Relaxed);
    }
}

impl WritePermit<'_> {
    /// Records the latency of the write, whether or not it succeeded, and releases the permit.
    pub(crate) fn end(self) {
        self.limiter.record_latency(self.began, clock::now());
    }
}

impl Drop for WritePermit<'_> {
    fn drop(&mut self) {
        self.limiter.taken.fetch_sub(self.bytes, Relaxed);
        self.limiter.released.notify_one();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: usize = 1024 * 1024;
    const TARGET: Duration = Duration::from_millis(500);

    /// Simulates a server that processes writes one at a time at `bytes_per_second`, and clients that saturate it.
    /// Returns the limits over `seconds`, and the latencies of the writes that began in the second half.
    fn saturate(
        limiter: &WriteLimiter,
        bytes_per_second: usize,
        write_bytes: usize,
        seconds: u64,
    ) -> (Vec<usize>, Vec<Duration>) {
        let (mut now, mut limits, mut times) = (limiter.epoch, Vec::new(), Vec::new());
        let mut queue = std::collections::VecDeque::new();
        let settled = now + Duration::from_secs(seconds) / 2;
        while now < limiter.epoch + Duration::from_secs(seconds) {
            while let Ok(mut permit) = limiter.begin(write_bytes, 0) {
                permit.began = now;
                queue.push_back(permit);
            }
            now += Duration::from_secs_f64((write_bytes + WRITE_OVERHEAD_BYTES) as f64 / bytes_per_second as f64);
            let permit = queue.pop_front().expect("one write is always admitted");
            if permit.began >= settled {
                times.push(now - permit.began);
            }
            limiter.record_latency(permit.began, now);
            drop(permit);
            limits.push(limiter.limit());
        }
        (limits, times)
    }

    #[test]
    fn latency_stays_near_the_target_at_any_throughput_and_write_size() {
        for (rate, write_bytes) in [(100 * MIB, 256), (100 * MIB, MIB), (20 * MIB, MIB), (8 * MIB, 4 * MIB), (MIB, 256)]
        {
            let limiter = WriteLimiter::new(128 * MIB, TARGET);
            let (limits, mut times) = saturate(&limiter, rate, write_bytes, 40);
            times.sort();
            let p99 = times[times.len() * 99 / 100];
            assert!(p99 < 2 * TARGET, "{rate} bytes/s in writes of {write_bytes}: p99 {p99:?}, {:?}", limits.last());
            // With too few bytes in flight, the disk would be idle between writes.
            let last = *limits.last().unwrap();
            assert!(last + write_bytes >= rate / 20, "{rate} bytes/s in writes of {write_bytes}: {last}");
        }
    }

    #[test]
    fn an_unused_limit_does_not_grow_and_a_shrunk_one_recovers() {
        let limiter = WriteLimiter::new(128 * MIB, TARGET);
        let record = |at: Instant, took: Duration| limiter.record_latency(at, at + took);
        let mut now = limiter.epoch;
        let mut run = |times: usize, took: Duration| {
            for _ in 0..times {
                now += Duration::from_millis(10);
                record(now, took);
                now += took;
            }
            limiter.limit()
        };
        assert_eq!(run(1_000, Duration::from_millis(1)), INITIAL_LIMIT, "an unused limit does not grow");
        let shrunk = run(40, TARGET * 3);
        assert_eq!(shrunk, LIMIT_MIN);
        assert!(run(1_000, Duration::from_millis(1)) >= INITIAL_LIMIT, "fast writes restore the limit");
        assert!(limiter.limit() < 2 * INITIAL_LIMIT);
    }

    #[test]
    fn the_limit_shrinks_as_the_disk_backlog_grows() {
        let admitted = |backlog| {
            let limiter = WriteLimiter::new(128 * MIB, TARGET);
            let mut permits = Vec::new();
            while let Ok(more) = limiter.begin(0, backlog) {
                permits.push(more);
            }
            permits.len() * WRITE_OVERHEAD_BYTES
        };
        assert_eq!((admitted(0), admitted(BACKLOG_HIGH)), (INITIAL_LIMIT, INITIAL_LIMIT));
        let half = admitted((BACKLOG_HIGH + BACKLOG_FULL) / 2);
        assert!((INITIAL_LIMIT * 4 / 10..=INITIAL_LIMIT * 6 / 10).contains(&half), "{half}");
        assert_eq!((admitted(BACKLOG_FULL), admitted(150)), (LIMIT_MIN, LIMIT_MIN), "small writes are still admitted");
        let limiter = WriteLimiter::new(128 * MIB, TARGET);
        assert!(limiter.begin(MIB, BACKLOG_FULL - 1).is_ok());
        assert!(limiter.begin(MIB, BACKLOG_FULL).is_err(), "a large write would stall");
    }

    #[tokio::test(start_paused = true)]
    async fn large_writes_of_a_few_clients_are_queued_and_never_rejected() {
        let (limiter, disk) = (WriteLimiter::new(128 * MIB, TARGET), Mutex::new(()));
        let client = async || {
            for _ in 0..50 {
                let deadline = clock::now() + Duration::from_secs(10);
                let permit = limiter.begin_queued(MIB, || 0, deadline).await.expect("the disk keeps up");
                let _busy = disk.lock().await;
                // 40 MiB a second.
                tokio::time::sleep(Duration::from_millis(25)).await;
                permit.end();
            }
        };
        futures::future::join_all((0..8).map(|_| client())).await;
        assert_eq!(limiter.taken(), 0);
    }

    #[tokio::test(start_paused = true)]
    async fn large_writes_wait_longer_in_a_short_queue_and_small_writes_never_wait() {
        let limiter = WriteLimiter::new(128 * MIB, TARGET);
        let stuck = limiter.begin(4 * MIB, 0).unwrap();
        let began = clock::now();
        let deadline = began + Duration::from_secs(10);
        assert!(limiter.begin_queued(1, || 0, deadline).await.is_err());
        assert_eq!(clock::now(), began);
        let refused_after =
            async || limiter.begin_queued(MIB, || 0, deadline).await.err().map(|_| clock::now() - began);
        let waited = futures::future::join_all((0..9).map(|_| refused_after())).await;
        assert_eq!(waited[..8], [Some(5 * TARGET); 8]);
        assert_eq!(waited[8], Some(TARGET));
        let soon = clock::now() + TARGET / 5;
        assert!(limiter.begin_queued(MIB, || 0, soon).await.is_err());
        assert_eq!(clock::now(), soon);
        drop(stuck);
        assert!(limiter.begin_queued(MIB, || 0, deadline).await.is_ok());
        // The disk is far behind, and catches up meanwhile.
        let behind = AtomicUsize::new(BACKLOG_FULL);
        let catches_up = async {
            tokio::time::sleep(TARGET / 2).await;
            behind.store(0, Relaxed);
        };
        let (permit, ()) = tokio::join!(limiter.begin_queued(MIB, || behind.load(Relaxed), deadline), catches_up);
        assert!(permit.is_ok());
    }

    #[tokio::test(start_paused = true)]
    async fn a_write_whose_client_does_not_retry_is_queued_until_shortly_before_its_deadline() {
        let limiter = WriteLimiter::new(128 * MIB, TARGET);
        let (stuck, began) = (limiter.begin(4 * MIB, 0).unwrap(), clock::now());
        let deadline = began + Duration::from_secs(30);
        assert!(limiter.begin_by(1, || 0, began + Duration::from_secs(10)).await.is_err());
        assert_eq!(clock::now() - began, Duration::from_secs(9));
        let mut first = Box::pin(limiter.begin_by(1, || 0, deadline));
        assert!(futures::poll!(&mut first).is_pending());
        drop(stuck);
        let mut second = Box::pin(limiter.begin_by(1, || 0, deadline));
        assert!(futures::poll!(&mut second).is_pending(), "there is capacity, but another write was first");
        assert!(first.await.is_ok() && second.await.is_ok());
    }

    #[test]
    fn a_write_larger_than_the_limit_is_admitted_alone() {
        let limiter = WriteLimiter::new(4 * MIB, TARGET);
        assert!(limiter.check_capacity(16 * MIB).is_ok());
        let large = limiter.begin(16 * MIB, 0).unwrap();
        assert!(limiter.check_capacity(1).is_err() && limiter.begin(1, 0).is_err());
        assert!(limiter.check_capacity(LARGE_BYTES).is_ok(), "a large write can be queued");
        assert_eq!(limiter.taken(), 16 * MIB + WRITE_OVERHEAD_BYTES);
        large.end();
        assert_eq!(limiter.taken(), 0);
        assert!(limiter.begin(1, 0).is_ok());
    }

    #[tokio::test]
    async fn a_growing_garbage_lag_admits_fewer_large_writes_but_always_one() {
        let limiter = WriteLimiter::new(INITIAL_LIMIT, Duration::from_secs(1));
        let admitted =
            |lag| std::iter::from_fn(|| limiter.begin(200_000, garbage_backlog(lag)).ok()).collect::<Vec<_>>().len();
        assert_eq!([0, 88, u32::MAX].map(admitted), [10, 5, 1]);
    }
}
