//! The adaptive limit on the bytes of in-flight writes (backpressure).
//!
//! By Little's law, the work in flight is throughput times latency, so bounding latency means moving the limit with
//! throughput. Like a TCP window, the limit grows by half while it is used and writes finish well within the target. It
//! shrinks by a third once more than 1 % of writes exceed the target. Writes are weighted by bytes. Crates for
//! concurrency limits count only requests, and take a lock for each.
//!
//! Latency is a late signal for one kind of stall: applied values wait in memory for the state store, and all writes
//! stop when that memory is full. So the limit also shrinks as that memory fills, and reaches its minimum well before
//! it is full.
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

/// What a piece of work counts for beside its bytes, in bytes: what a small write costs compared with a large one.
pub(crate) const WORK_BYTES: usize = 2 * 1024;

/// Where the limit begins, and where it comes back to when nothing is slow, in bytes: some hundred small writes or a few large ones.
const FIRST_LIMIT: usize = 2 * 1024 * 1024;

/// The limit does not shrink below this, in bytes: with so few small writes under way, fewer would not be faster.
const LEAST_LIMIT: usize = 32 * WORK_BYTES;

/// From so many bytes on work waits for its turn.
const LARGE_BYTES: usize = 64 * 1024;

/// A queue of up to so many bytes is short.
const SHORT_QUEUE_BYTES: usize = 8 * 1024 * 1024;

/// In a short one work waits up to so many times the target.
const SHORT_QUEUE_TARGETS: u32 = 5;

/// How often what waits looks whether the disk has caught up.
const BACKLOG_LOOK: Duration = Duration::from_millis(20);

/// How long the limit stays before it is judged again, at least ...
const WINDOW: Duration = Duration::from_millis(100);

/// ... if so many pieces of work have ended under it; or else ...
const SAMPLES_MIN: usize = 16;

/// ... this long.
const WINDOW_MAX: Duration = Duration::from_secs(1);

/// One of this many may take longer than the target.
const LATE_SHARE: usize = 100;

/// One of this many may take longer than half the target for the limit to grow on.
const SLOW_SHARE: usize = 20;

/// From this much of the memory for what waits for the disk on the limit shrinks, in percent ...
const BACKLOG_NOTED: usize = 50;

/// ... and from this much on it is at its least, and large work is not even taken alone. The rest is for what other nodes
/// have taken meanwhile: each looks at its own memory, but a write waits for the leader's.
const BACKLOG_FULL: usize = 72;

/// The limit and what is under way.
#[derive(Debug)]
pub(crate) struct WriteLimiter {
    taken: AtomicUsize,
    limit: AtomicUsize,
    most: usize,
    target: Duration,
    epoch: Instant,
    /// When the limit was last judged, in microseconds since the epoch.
    judged: AtomicU64,
    window: Window,
    /// Held by the first of the large work that waits.
    turn: Mutex<()>,
    /// The bytes of all that waits.
    queue: Limiter,
    given_back: Notify,
}

/// What has happened since the limit was judged. Only work that began since then counts: older work met another limit.
/// Two threads at the end of a window may each lose a count; nothing depends on a single one.
#[derive(Debug, Default)]
struct Window {
    samples: AtomicUsize,
    slow: AtomicUsize,
    late: AtomicUsize,
    /// The most that was asked for at a time.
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
    /// A limit of at most `most` bytes that keeps the time of work below `target`.
    pub(crate) fn new(most: usize, target: Duration) -> Self {
        Self {
            taken: AtomicUsize::new(0),
            limit: AtomicUsize::new(FIRST_LIMIT.min(most)),
            most,
            target,
            epoch: clock::now(),
            judged: AtomicU64::new(0),
            window: Window::default(),
            turn: Mutex::default(),
            queue: Limiter::new(usize::MAX, ()),
            given_back: Notify::new(),
        }
    }

    /// Begins work on this many bytes, or says that it would take too long. `backlog` is how far the disk is behind, in
    /// percent of what stops all work.
    pub(crate) fn begin(&self, bytes: usize, backlog: usize) -> Result<WritePermit<'_>, OverloadReason> {
        let bytes = bytes.saturating_add(WORK_BYTES);
        let limit = self.limit.load(Relaxed);
        let span = BACKLOG_FULL - BACKLOG_NOTED;
        let left = BACKLOG_FULL.saturating_sub(backlog.max(BACKLOG_NOTED));
        let allowed = (limit - limit / span * (span - left)).clamp(LEAST_LIMIT.min(limit), limit);
        let fits = |taken: usize| taken.checked_add(bytes).filter(|sum| *sum <= allowed || taken == 0 && left > 0);
        match self.taken.fetch_update(Relaxed, Relaxed, fits) {
            Ok(others) => {
                self.window.peak.fetch_max(others + bytes, Relaxed);
                Ok(WritePermit { limiter: self, bytes, began: clock::now() })
            }
            Err(_) => Err(self.refuse(limit)),
        }
    }

    /// As [`Self::begin`], but a large write waits for capacity in arrival order. It waits for the latency target, or several
    /// times that if the queue is short and half of its time would remain, and never beyond `deadline`.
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
        let most = if is_short { self.target * SHORT_QUEUE_TARGETS } else { self.target };
        let patience = (deadline.saturating_duration_since(now) / 2).clamp(self.target, most);
        self.wait_for_turn(bytes, backlog, deadline.min(now + patience)).await
    }

    /// As [`Self::begin`], but every write waits for capacity in arrival order. It gives up with a tenth of its time left,
    /// so that the client learns that nothing was changed.
    pub(crate) async fn begin_by(
        &self,
        bytes: usize,
        backlog: impl Fn() -> usize,
        deadline: Instant,
    ) -> Result<WritePermit<'_>, OverloadReason> {
        if let Some(work) = self.turn.try_lock().ok().and_then(|_turn| self.begin(bytes, backlog()).ok()) {
            return Ok(work);
        }
        let until = deadline - deadline.saturating_duration_since(clock::now()) / 10;
        Box::pin(self.wait_for_turn(bytes, backlog, until)).await
    }

    async fn wait_for_turn(
        &self,
        bytes: usize,
        backlog: impl Fn() -> usize,
        until: Instant,
    ) -> Result<WritePermit<'_>, OverloadReason> {
        let _queued = self.queue.enter(bytes);
        let waiting = async {
            let _turn = self.turn.lock().await;
            loop {
                if let Ok(work) = self.begin(bytes, backlog()) {
                    return work;
                }
                // Remembers what was given back since the last look.
                let _ = timeout(BACKLOG_LOOK, self.given_back.notified()).await;
            }
        };
        timeout_at(until, waiting).await.map_err(|_| OverloadReason::WriteTime)
    }

    /// Whether work on this many bytes could begin soon. Nothing is set aside for it.
    pub(crate) fn check_capacity(&self, bytes: usize) -> Result<(), OverloadReason> {
        let (taken, limit) = (self.taken.load(Relaxed), self.limit.load(Relaxed));
        let fits =
            taken == 0 || bytes >= LARGE_BYTES || taken.saturating_add(bytes).saturating_add(WORK_BYTES) <= limit;
        if fits { Ok(()) } else { Err(self.refuse(limit)) }
    }

    /// Bytes under way.
    pub(crate) fn taken(&self) -> usize {
        self.taken.load(Relaxed)
    }

    /// Bytes that may be under way.
    pub(crate) fn limit(&self) -> usize {
        self.limit.load(Relaxed)
    }

    fn refuse(&self, limit: usize) -> OverloadReason {
        // Who is refused would have used what there is, and more.
        self.window.peak.fetch_max(limit, Relaxed);
        OverloadReason::WriteTime
    }

    fn micros(&self, at: Instant) -> u64 {
        u64::try_from(at.saturating_duration_since(self.epoch).as_micros()).unwrap_or(u64::MAX)
    }

    fn ended(&self, began: Instant, now: Instant) {
        let judged = self.judged.load(Relaxed);
        let (began, now) = (self.micros(began), self.micros(now));
        if began < judged {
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
        let open = Duration::from_micros(now.saturating_sub(judged));
        let full = open >= WINDOW && samples >= SAMPLES_MIN || open >= WINDOW_MAX;
        if full && self.judged.compare_exchange(judged, now, Relaxed, Relaxed).is_ok() {
            self.judge();
        }
    }

    /// Moves the limit by what the window has shown, and begins a new one.
    fn judge(&self) {
        let window = &self.window;
        let [samples, slow, late, peak] =
            [&window.samples, &window.slow, &window.late, &window.peak].map(|count| count.swap(0, Relaxed));
        window.peak.store(self.taken(), Relaxed);
        let limit = self.limit.load(Relaxed);
        let next = if late * LATE_SHARE > samples {
            // What nobody used says nothing; the way down begins at what was really under way.
            limit.min(peak.saturating_mul(2).max(FIRST_LIMIT)) / 3 * 2
        } else if slow * SLOW_SHARE <= samples && (peak > limit / 2 || limit < FIRST_LIMIT) {
            limit + limit / 2
        } else {
            return;
        };
        self.limit.store(next.clamp(LEAST_LIMIT.min(self.most), self.most), Relaxed);
    }
}

impl WritePermit<'_> {
    /// The work has ended, well or not, in the time that it took this node.
    pub(crate) fn end(self) {
        self.limiter.ended(self.began, clock::now());
    }
}

impl Drop for WritePermit<'_> {
    fn drop(&mut self) {
        self.limiter.taken.fetch_sub(self.bytes, Relaxed);
        self.limiter.given_back.notify_one();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: usize = 1024 * 1024;
    const TARGET: Duration = Duration::from_millis(500);

    /// A server that works through `bytes_per_second`, one piece behind the other, and clients that always want more. Gives
    /// the limits over `seconds`, and the times of all work begun in the second half of them.
    fn saturate(
        limiter: &WriteLimiter,
        bytes_per_second: usize,
        piece: usize,
        seconds: u64,
    ) -> (Vec<usize>, Vec<Duration>) {
        let (mut now, mut limits, mut times) = (limiter.epoch, Vec::new(), Vec::new());
        let mut queue = std::collections::VecDeque::new();
        let settled = now + Duration::from_secs(seconds) / 2;
        while now < limiter.epoch + Duration::from_secs(seconds) {
            while let Ok(mut work) = limiter.begin(piece, 0) {
                work.began = now;
                queue.push_back(work);
            }
            now += Duration::from_secs_f64((piece + WORK_BYTES) as f64 / bytes_per_second as f64);
            let work = queue.pop_front().expect("one is always taken");
            if work.began >= settled {
                times.push(now - work.began);
            }
            limiter.ended(work.began, now);
            drop(work);
            limits.push(limiter.limit());
        }
        (limits, times)
    }

    #[test]
    fn work_ends_in_time_whatever_the_rate_and_the_size() {
        for (rate, piece) in [(100 * MIB, 256), (100 * MIB, MIB), (20 * MIB, MIB), (8 * MIB, 4 * MIB), (MIB, 256)] {
            let limiter = WriteLimiter::new(128 * MIB, TARGET);
            let (limits, mut times) = saturate(&limiter, rate, piece, 40);
            times.sort();
            let p99 = times[times.len() * 99 / 100];
            assert!(p99 < 2 * TARGET, "{rate} bytes/s in pieces of {piece}: p99 {p99:?}, {:?}", limits.last());
            // Less than a tenth of a second under way would leave the disk idle between two of them.
            let last = *limits.last().unwrap();
            assert!(last + piece >= rate / 20, "{rate} bytes/s in pieces of {piece}: {last}");
        }
    }

    #[test]
    fn what_is_not_used_does_not_grow_and_what_is_quick_recovers() {
        let limiter = WriteLimiter::new(128 * MIB, TARGET);
        let work = |at: Instant, took: Duration| limiter.ended(at, at + took);
        let mut now = limiter.epoch;
        let mut run = |times: usize, took: Duration| {
            for _ in 0..times {
                now += Duration::from_millis(10);
                work(now, took);
                now += took;
            }
            limiter.limit()
        };
        assert_eq!(run(1_000, Duration::from_millis(1)), FIRST_LIMIT, "nobody asked for more");
        let shrunk = run(40, TARGET * 3);
        assert_eq!(shrunk, LEAST_LIMIT);
        assert!(run(1_000, Duration::from_millis(1)) >= FIRST_LIMIT, "quick again");
        assert!(limiter.limit() < 2 * FIRST_LIMIT);
    }

    #[test]
    fn the_further_the_disk_is_behind_the_less_is_taken() {
        let most = |backlog| {
            let limiter = WriteLimiter::new(128 * MIB, TARGET);
            let mut work = Vec::new();
            while let Ok(more) = limiter.begin(0, backlog) {
                work.push(more);
            }
            work.len() * WORK_BYTES
        };
        assert_eq!((most(0), most(BACKLOG_NOTED)), (FIRST_LIMIT, FIRST_LIMIT));
        let half = most((BACKLOG_NOTED + BACKLOG_FULL) / 2);
        assert!((FIRST_LIMIT * 4 / 10..=FIRST_LIMIT * 6 / 10).contains(&half), "{half}");
        assert_eq!((most(BACKLOG_FULL), most(150)), (LEAST_LIMIT, LEAST_LIMIT), "small writes go on");
        let limiter = WriteLimiter::new(128 * MIB, TARGET);
        assert!(limiter.begin(MIB, BACKLOG_FULL - 1).is_ok());
        assert!(limiter.begin(MIB, BACKLOG_FULL).is_err(), "a large one would not end");
    }

    #[tokio::test(start_paused = true)]
    async fn a_few_clients_with_large_values_wait_for_their_turn_from_the_first_moment_on() {
        let (limiter, disk) = (WriteLimiter::new(128 * MIB, TARGET), Mutex::new(()));
        let client = async || {
            for _ in 0..50 {
                let deadline = clock::now() + Duration::from_secs(10);
                let work = limiter.begin_queued(MIB, || 0, deadline).await.expect("it fits the disk");
                let _busy = disk.lock().await;
                // 40 MiB a second.
                tokio::time::sleep(Duration::from_millis(25)).await;
                work.end();
            }
        };
        futures::future::join_all((0..8).map(|_| client())).await;
        assert_eq!(limiter.taken(), 0);
    }

    #[tokio::test(start_paused = true)]
    async fn large_work_waits_long_in_a_short_queue_briefly_in_a_long_one_and_small_work_not_at_all() {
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
        let (work, ()) = tokio::join!(limiter.begin_queued(MIB, || behind.load(Relaxed), deadline), catches_up);
        assert!(work.is_ok());
    }

    #[tokio::test(start_paused = true)]
    async fn a_write_that_is_not_retried_waits_in_order_until_shortly_before_its_deadline() {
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
    fn one_piece_is_taken_however_large_and_no_second_one() {
        let limiter = WriteLimiter::new(4 * MIB, TARGET);
        assert!(limiter.check_capacity(16 * MIB).is_ok());
        let large = limiter.begin(16 * MIB, 0).unwrap();
        assert!(limiter.check_capacity(1).is_err() && limiter.begin(1, 0).is_err());
        assert!(limiter.check_capacity(LARGE_BYTES).is_ok(), "it may wait");
        assert_eq!(limiter.taken(), 16 * MIB + WORK_BYTES);
        large.end();
        assert_eq!(limiter.taken(), 0);
        assert!(limiter.begin(1, 0).is_ok());
    }
}
