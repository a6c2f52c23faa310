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
//! A write over the limit waits for as long as it can still finish in time. Large and small writes have a queue each, and the large
//! ones can't take the whole limit. At least one write of each kind is admitted, however large, unless the disk lags far
//! behind. Acquiring and releasing cost a few atomic operations and no allocation.

use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering::Relaxed};
use std::time::Duration;

use tokio::sync::{Mutex, Notify};
use tokio::time::{timeout, timeout_at};

use super::ApiConfig;
use super::overload::{OverloadReason, queue_deadline};
use crate::clock::{self, Instant};
use crate::net::Limiter;

/// The fixed cost of a write, expressed in bytes and added to its size.
pub(crate) const WRITE_OVERHEAD_BYTES: usize = 2 * 1024;

/// The initial limit in bytes, to which it also recovers once writes are fast: hundreds of small writes, or a few large
/// ones.
const INITIAL_LIMIT: usize = 2 * 1024 * 1024;

/// The lowest limit, in bytes. On a slow disk every write is late, and fewer in flight would only lower the throughput.
const LIMIT_MIN: usize = 256 * WRITE_OVERHEAD_BYTES;

/// The lowest that a backlog makes the limit, in bytes.
const BACKLOG_LIMIT_MIN: usize = 32 * WRITE_OVERHEAD_BYTES;

/// A write of at least this size is large.
const LARGE_BYTES: usize = 64 * 1024;

/// Large writes leave the limit divided by this to small ones.
const SMALL_SHARE_DIVISOR: usize = 4;

/// Each faster write lowers the recent latency by its value divided by this.
const LATENCY_DECAY_DIVISOR: u64 = 64;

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
    small: Lane,
    large: Lane,
    limit: AtomicUsize,
    limit_max: usize,
    target: Duration,
    epoch: Instant,
    /// When the limit was last adjusted, in microseconds since `epoch`.
    adjusted_at: AtomicU64,
    window: Window,
    queued_writes: Limiter,
    /// The latency of the slower recent writes, in microseconds.
    recent_latency: AtomicU64,
}

/// The writes of one kind.
#[derive(Debug)]
struct Lane {
    /// The bytes in flight.
    taken: AtomicUsize,
    queued_bytes: Limiter,
    /// Held by the write at the front of the queue.
    queue_front: Mutex<()>,
    released: Notify,
}

impl Lane {
    fn new(queued_bytes_max: usize) -> Self {
        let queued_bytes = Limiter::new(queued_bytes_max, ());
        Self { taken: AtomicUsize::new(0), queued_bytes, queue_front: Mutex::new(()), released: Notify::new() }
    }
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
    lane: &'a Lane,
    bytes: usize,
    began: Instant,
}

impl WriteLimiter {
    /// A limit that keeps the write latency below the target. Its queues leave half of the requests in flight, and a
    /// quarter of their bytes, to other requests.
    pub(crate) fn new(limits: &ApiConfig) -> Self {
        let overhead = limits.in_flight_max.saturating_mul(WRITE_OVERHEAD_BYTES);
        let limit_max = limits.in_flight_bytes_max.saturating_add(overhead);
        Self {
            small: Lane::new(limits.in_flight_bytes_max / 4),
            large: Lane::new(limits.in_flight_bytes_max / 2),
            limit: AtomicUsize::new(INITIAL_LIMIT.min(limit_max)),
            limit_max,
            target: limits.write_time_target,
            epoch: clock::now(),
            adjusted_at: AtomicU64::new(0),
            window: Window::default(),
            queued_writes: Limiter::new(limits.in_flight_max.div_ceil(2), ()),
            recent_latency: AtomicU64::new(0),
        }
    }

    fn lane(&self, bytes: usize) -> &Lane {
        if bytes < LARGE_BYTES { &self.small } else { &self.large }
    }

    /// Admits a write of this size if there is capacity. `backlog` is the lag of the disk, in percent of the lag that
    /// stops all writes.
    fn try_begin(&self, bytes: usize, backlog: usize) -> Option<WritePermit<'_>> {
        let limit = self.limit.load(Relaxed);
        let span = BACKLOG_FULL - BACKLOG_HIGH;
        let left = BACKLOG_FULL.saturating_sub(backlog.max(BACKLOG_HIGH));
        let allowed = (limit - limit / span * (span - left)).clamp(BACKLOG_LIMIT_MIN.min(limit), limit);
        let (other_lane, reserved) = match bytes < LARGE_BYTES {
            true => (self.large.taken.load(Relaxed), allowed / SMALL_SHARE_DIVISOR),
            false => (self.small.taken.load(Relaxed), 0),
        };
        let share = allowed.saturating_sub(other_lane).max(reserved);
        let lane = self.lane(bytes);
        let bytes = bytes.saturating_add(WRITE_OVERHEAD_BYTES);
        let fits = |taken: usize| taken.checked_add(bytes).filter(|sum| *sum <= share || taken == 0 && left > 0);
        let admitted = lane.taken.try_update(Relaxed, Relaxed, fits).ok();
        // Without capacity, the demand has reached the limit.
        self.window.peak.fetch_max(admitted.map_or(limit, |taken| other_lane + taken + bytes), Relaxed);
        admitted.map(|_| WritePermit { limiter: self, lane, bytes, began: clock::now() })
    }

    /// Waits for capacity in arrival order. A full queue rejects the write at once, if its client retries.
    pub(crate) async fn begin(
        &self,
        bytes: usize,
        backlog: impl Fn() -> usize,
        client_retries: bool,
        deadline: Instant,
    ) -> Result<WritePermit<'_>, OverloadReason> {
        let front = self.lane(bytes).queue_front.try_lock().ok();
        if let Some(permit) = front.and_then(|_front| self.try_begin(bytes, backlog())) {
            return Ok(permit);
        }
        let queued_bytes = self.lane(bytes).queued_bytes.enter(bytes);
        let queued = queued_bytes.and_then(|queued_bytes| Ok((queued_bytes, self.queued_writes.enter(1)?)));
        if queued.is_err() && client_retries {
            return Err(OverloadReason::WriteTime);
        }
        let waiting = Box::pin(timeout_at(self.latest_start(deadline), self.wait_in_queue(bytes, backlog)));
        waiting.await.map_err(|_| OverloadReason::WriteTime)
    }

    /// A write that began later would probably time out, with an unknown outcome. Under steady overload, all would.
    fn latest_start(&self, deadline: Instant) -> Instant {
        let left = deadline.saturating_duration_since(clock::now());
        let needed = Duration::from_micros(self.recent_latency.load(Relaxed)) * 2;
        queue_deadline(deadline).min(deadline - needed.min(left / 4 * 3))
    }

    async fn wait_in_queue(&self, bytes: usize, backlog: impl Fn() -> usize) -> WritePermit<'_> {
        let lane = self.lane(bytes);
        let _front = lane.queue_front.lock().await;
        loop {
            if let Some(permit) = self.try_begin(bytes, backlog()) {
                return permit;
            }
            // `Notify` stores a wakeup, so a release since the last attempt is not missed.
            let _ = timeout(BACKLOG_CHECK_INTERVAL, lane.released.notified()).await;
        }
    }

    /// The bytes in flight.
    pub(crate) fn taken(&self) -> usize {
        self.small.taken.load(Relaxed) + self.large.taken.load(Relaxed)
    }

    /// The number of writes in the bounded part of the queue.
    pub(super) fn queued(&self) -> usize {
        self.queued_writes.taken()
    }

    /// The current limit, in bytes.
    pub(crate) fn limit(&self) -> usize {
        self.limit.load(Relaxed)
    }

    fn micros(&self, at: Instant) -> u64 {
        u64::try_from(at.saturating_duration_since(self.epoch).as_micros()).unwrap_or(u64::MAX)
    }

    fn record_latency(&self, began: Instant, now: Instant) {
        let adjusted_at = self.adjusted_at.load(Relaxed);
        let began = self.micros(began);
        let now = self.micros(now);
        let recent = self.recent_latency.load(Relaxed);
        self.recent_latency.store(now.saturating_sub(began).max(recent - recent / LATENCY_DECAY_DIVISOR), Relaxed);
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
        self.lane.taken.fetch_sub(self.bytes, Relaxed);
        self.limiter.small.released.notify_one();
        self.limiter.large.released.notify_one();
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    const MIB: usize = 1024 * 1024;
    const TARGET: Duration = Duration::from_millis(500);
    const IN_FLIGHT_MAX: usize = 16;

    fn limiter(in_flight_bytes_max: usize) -> WriteLimiter {
        WriteLimiter::new(&ApiConfig {
            in_flight_max: IN_FLIGHT_MAX,
            in_flight_bytes_max,
            answer_bytes_max: 0,
            write_time_target: TARGET,
            scans_max: 0,
            streams_max: 0,
            ..ApiConfig::default()
        })
    }

    /// Admits writes of one size until there is no capacity.
    fn fill(limiter: &WriteLimiter, bytes: usize, backlog: usize) -> Vec<WritePermit<'_>> {
        std::iter::from_fn(|| limiter.try_begin(bytes, backlog)).collect()
    }

    #[tokio::test(start_paused = true)]
    async fn under_steady_overload_the_admitted_writes_have_time_to_finish() {
        let limiter = limiter(128 * MIB);
        let latency = Duration::from_millis(900);
        let settled = clock::now() + Duration::from_secs(15);
        let client = async |_| {
            let mut outcomes = Vec::new();
            while clock::now() < settled + Duration::from_secs(15) {
                let deadline = clock::now() + Duration::from_secs(5);
                let Ok(permit) = limiter.begin(300_000, || 0, false, deadline).await else { continue };
                let is_in_time = timeout_at(deadline, tokio::time::sleep(latency)).await.is_ok();
                permit.end();
                outcomes.extend((clock::now() > settled).then_some(is_in_time));
            }
            outcomes
        };
        let outcomes = futures::future::join_all((0..24).map(client)).await.concat();
        assert!(outcomes.len() >= 10 && outcomes.iter().all(|is_in_time| *is_in_time), "{outcomes:?}");
    }

    /// Simulates a server that processes writes one at a time at `bytes_per_second`, and clients that saturate it.
    /// Returns the limits over `seconds`, and the latencies of the writes that began in the second half.
    fn saturate(
        limiter: &WriteLimiter,
        bytes_per_second: usize,
        write_bytes: usize,
        seconds: u64,
    ) -> (Vec<usize>, Vec<Duration>) {
        let mut now = limiter.epoch;
        let mut limits = Vec::new();
        let mut times = Vec::new();
        let mut queue = std::collections::VecDeque::new();
        let settled = now + Duration::from_secs(seconds) / 2;
        while now < limiter.epoch + Duration::from_secs(seconds) {
            while let Some(mut permit) = limiter.try_begin(write_bytes, 0) {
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
            let limiter = limiter(128 * MIB);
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
        let limiter = limiter(128 * MIB);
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
        let admitted = |backlog| fill(&limiter(128 * MIB), 0, backlog).len() * WRITE_OVERHEAD_BYTES;
        assert_eq!((admitted(0), admitted(BACKLOG_HIGH)), (INITIAL_LIMIT, INITIAL_LIMIT));
        let half = admitted((BACKLOG_HIGH + BACKLOG_FULL) / 2);
        assert!((INITIAL_LIMIT * 4 / 10..=INITIAL_LIMIT * 6 / 10).contains(&half), "{half}");
        assert_eq!(
            (admitted(BACKLOG_FULL), admitted(150)),
            (BACKLOG_LIMIT_MIN, BACKLOG_LIMIT_MIN),
            "small writes are still admitted"
        );
        let limiter = limiter(128 * MIB);
        assert!(limiter.try_begin(MIB, BACKLOG_FULL - 1).is_some());
        assert!(limiter.try_begin(MIB, BACKLOG_FULL).is_none(), "a large write would stall");
    }

    #[tokio::test(start_paused = true)]
    async fn large_writes_of_a_few_clients_are_queued_and_never_rejected() {
        let limiter = limiter(128 * MIB);
        let disk = Mutex::new(());
        let client = async || {
            for _ in 0..50 {
                let deadline = clock::now() + Duration::from_secs(10);
                let permit = limiter.begin(MIB, || 0, true, deadline).await.expect("the disk keeps up");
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
    async fn a_write_waits_in_arrival_order_until_shortly_before_its_deadline() {
        let limiter = limiter(128 * MIB);
        let began = clock::now();
        let stuck = fill(&limiter, 1, 0);
        let deadline = began + Duration::from_secs(30);
        assert!(limiter.begin(1, || 0, true, began + Duration::from_secs(10)).await.is_err());
        assert_eq!(clock::now() - began, Duration::from_secs(9));
        let mut first = Box::pin(limiter.begin(1, || 0, true, deadline));
        assert!(futures::poll!(&mut first).is_pending());
        drop(stuck);
        let mut second = Box::pin(limiter.begin(1, || 0, true, deadline));
        assert!(futures::poll!(&mut second).is_pending(), "there is capacity, but another write was first");
        assert!(first.await.is_ok() && second.await.is_ok());
    }

    #[tokio::test(start_paused = true)]
    async fn a_large_write_waits_for_a_disk_that_is_far_behind() {
        let limiter = limiter(128 * MIB);
        let behind = AtomicUsize::new(BACKLOG_FULL);
        let mut waiting = Box::pin(limiter.begin(MIB, || behind.load(Relaxed), true, clock::now() + TARGET * 10));
        assert!(futures::poll!(&mut waiting).is_pending());
        behind.store(0, Relaxed);
        assert!(waiting.await.is_ok());
    }

    #[tokio::test(start_paused = true)]
    async fn large_and_small_writes_do_not_shut_each_other_out() {
        let limiter = limiter(128 * MIB);
        let deadline = clock::now() + Duration::from_secs(10);
        let large = limiter.try_begin(16 * MIB, 0).expect("one write is admitted, however large");
        let mut queued = Box::pin(limiter.begin(MIB, || 0, true, deadline));
        assert!(futures::poll!(&mut queued).is_pending());
        assert!(limiter.begin(1, || 0, true, deadline).now_or_never().is_some_and(|permit| permit.is_ok()));
        assert_eq!(fill(&limiter, 0, 0).len() * WRITE_OVERHEAD_BYTES, INITIAL_LIMIT / SMALL_SHARE_DIVISOR);
        drop(large);
        let _small = fill(&limiter, 0, 0);
        assert!(queued.await.is_ok());
    }

    #[tokio::test(start_paused = true)]
    async fn a_full_queue_rejects_only_writes_whose_clients_retry() {
        for (bytes, places) in [(1, IN_FLIGHT_MAX / 2), (MIB, 4)] {
            let limiter = limiter(8 * MIB);
            let deadline = clock::now() + Duration::from_secs(10);
            let _stuck = fill(&limiter, bytes, 0);
            let mut queued: Vec<_> =
                (0..places).map(|_| Box::pin(limiter.begin(bytes, || 0, true, deadline))).collect();
            assert!(queued.iter_mut().all(|write| write.now_or_never().is_none()));
            assert!(limiter.begin(bytes, || 0, true, deadline).now_or_never().is_some_and(|permit| permit.is_err()));
            assert!(limiter.begin(bytes, || 0, false, deadline).now_or_never().is_none());
        }
    }

    #[tokio::test]
    async fn a_growing_garbage_lag_admits_fewer_large_writes_but_always_one() {
        let limiter = limiter(INITIAL_LIMIT);
        let admitted = |lag| fill(&limiter, 200_000, garbage_backlog(lag)).len();
        assert_eq!([0, 88, u32::MAX].map(admitted), [10, 5, 1]);
    }
}
