//! Fills the rounds of writes and of read barriers under load.
//!
//! A round costs about the same however many requests it serves. If it started as soon as the last one ended, it would
//! miss the clients that are just getting their response. So under load, a round waits for a share of the requests that
//! were outstanding during the last one, for [`TIME_MAX`] at most. A few clients never wait.
//!
//! Waking Raft's thread costs a system call, and often a context switch. So the callers count their arrivals, and only
//! the caller that completes a round wakes it.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::{Notify, oneshot};

use crate::clock::{self, Instant};

/// With fewer outstanding requests, no round waits.
const OUTSTANDING_MIN: usize = 8;

/// The share of the outstanding requests that a round waits for. If requests arrive independently of the responses,
/// 100 would make each round larger than the last, until all wait for [`TIME_MAX`].
const EXPECTED_PERCENT: usize = 66;

/// A round of this size does not wait, because its fixed cost is already small.
const EXPECTED_MAX: usize = 128;

/// The longest wait of a round. Tokio's timers can add up to 2 ms. A wait of 4 ms saves about a tenth of the CPU time
/// at full load, but adds 3 ms to the median write at a moderate one.
const TIME_MAX: Duration = Duration::from_millis(1);

/// After this long without the end of a round, its clients are no longer expected.
const IDLE_TIME: Duration = Duration::from_millis(10);

/// The runtime that serves clients. `None` if Raft's tasks run on it too.
#[derive(Clone, Default)]
pub(super) struct ServingRuntime(Option<Handle>);

impl ServingRuntime {
    pub(super) const fn new(other: Option<Handle>) -> Self {
        Self(other)
    }

    pub(super) fn spawn_empty_task(&self) -> Option<tokio::task::JoinHandle<()>> {
        self.0.as_ref().map(|runtime| runtime.spawn(async {}))
    }

    /// Sends the results of a round to callers on this runtime. From another thread, each would cost a system call.
    pub(super) fn send_all<T: Send + 'static>(&self, results: Vec<(oneshot::Sender<T>, T)>) {
        let is_batch = results.len() > 1;
        // A caller may have stopped waiting.
        let send = move || results.into_iter().for_each(|(caller, result)| drop(caller.send(result)));
        match &self.0 {
            Some(runtime) if is_batch => drop(runtime.spawn(async move { send() })),
            _ => send(),
        }
    }
}

/// Determines when queued requests wake the task that waits for them.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Arrival {
    /// From a client. If it completes the round, the serving runtime first runs its other ready requests.
    Local,
    /// From a follower, on Raft's thread. It must not depend on the serving runtime.
    Forwarded,
    /// It may fill a round by its bytes, so it always wakes the task.
    Large,
}

#[derive(Default)]
struct Counts {
    /// The requests that are queued or in a round.
    outstanding: usize,
    /// The most outstanding requests since the last round began.
    peak: usize,
    /// The arrivals that the task still waits for.
    missing: usize,
}

/// Counts the requests of one task's rounds.
pub(super) struct Arrivals {
    counts: Mutex<Counts>,
    complete: Notify,
    serving: ServingRuntime,
}

/// Counts requests as outstanding until it is dropped.
pub(super) struct OutstandingRequests<'a> {
    arrivals: &'a Arrivals,
    count: usize,
}

impl Drop for OutstandingRequests<'_> {
    fn drop(&mut self) {
        self.arrivals.counts.lock().outstanding -= self.count;
    }
}

impl Arrivals {
    pub(super) fn new(serving: ServingRuntime) -> Arc<Self> {
        Arc::new(Self { counts: Mutex::default(), complete: Notify::new(), serving })
    }

    /// Call it after the requests were queued.
    pub(super) fn record(self: &Arc<Self>, count: usize, arrival: Arrival) -> OutstandingRequests<'_> {
        let mut counts = self.counts.lock();
        counts.outstanding += count;
        counts.peak = counts.peak.max(counts.outstanding);
        let missing = counts.missing;
        counts.missing = missing.saturating_sub(count);
        drop(counts);
        match (arrival, &self.serving.0) {
            (Arrival::Local | Arrival::Forwarded, _) if missing > count => {}
            (Arrival::Local, _) if missing == 0 => {}
            (Arrival::Local, Some(runtime)) => drop(runtime.spawn(Arc::clone(self).wake_after_ready_tasks())),
            _ => self.complete.notify_waiters(),
        }
        OutstandingRequests { arrivals: self, count }
    }

    async fn wake_after_ready_tasks(self: Arc<Self>) {
        // Tokio polls the sockets before it resumes this task.
        tokio::task::yield_now().await;
        self.complete.notify_waiters();
    }
}

/// Decides how long the rounds of one task wait for more requests.
pub(super) struct BatchFiller {
    arrivals: Arc<Arrivals>,
    /// When the last round ended. `None` once the next one has waited long enough.
    last_ended: Option<Instant>,
    /// When the next round starts, even if it is not full.
    deadline: Option<Instant>,
}

impl BatchFiller {
    pub(super) const fn new(arrivals: Arc<Arrivals>) -> Self {
        Self { arrivals, last_ended: None, deadline: None }
    }

    /// The size that the next round should wait for; 0 if it should not wait. With a `depth` of several rounds in
    /// flight, the pause between them fills them instead (`pacing`).
    pub(super) fn expected(&self, depth: usize) -> usize {
        let peak = self.arrivals.counts.lock().peak;
        let is_busy = peak >= OUTSTANDING_MIN && self.last_ended.is_some_and(|ended| ended.elapsed() < IDLE_TIME);
        if is_busy && depth == 1 { (peak * EXPECTED_PERCENT / 100).min(EXPECTED_MAX) } else { 0 }
    }

    /// Waits until `size` requests are `queued`, without a time limit. It may return earlier. Cancel-safe.
    pub(super) async fn arrivals(&self, size: usize, queued: impl FnOnce() -> usize) {
        let complete = self.arrivals.complete.notified();
        let missing = {
            // Under the lock, so that each request is either queued or recorded later.
            let mut counts = self.arrivals.counts.lock();
            counts.missing = size.saturating_sub(queued());
            counts.missing
        };
        if missing > 0 {
            complete.await;
        }
    }

    /// As [`Self::arrivals`], for a round that could start. All its calls together wait for [`TIME_MAX`] at most.
    pub(super) async fn fill(&mut self, size: usize, queued: impl FnOnce() -> usize) {
        let deadline = *self.deadline.get_or_insert_with(|| clock::now() + TIME_MAX);
        if tokio::time::timeout_at(deadline, self.arrivals(size, queued)).await.is_err() {
            self.last_ended = None;
        }
    }

    pub(super) fn round_begins(&mut self) {
        let mut counts = self.arrivals.counts.lock();
        counts.peak = counts.outstanding;
        counts.missing = 0;
        self.deadline = None;
    }

    pub(super) fn round_ended(&mut self) {
        self.last_ended = Some(clock::now());
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use futures::{FutureExt, poll};

    use super::*;

    fn run_round(filler: &mut BatchFiller, requests: usize) {
        let arrivals = Arc::clone(&filler.arrivals);
        let _outstanding = arrivals.record(requests, Arrival::Local);
        filler.round_begins();
        filler.round_ended();
    }

    fn filler(serving: Option<Handle>) -> BatchFiller {
        BatchFiller::new(Arrivals::new(ServingRuntime::new(serving)))
    }

    /// How long the round of one request waits.
    async fn delay(filler: &mut BatchFiller) -> Duration {
        let started = clock::now();
        filler.fill(filler.expected(1), || 1).await;
        run_round(filler, 1);
        started.elapsed()
    }

    #[tokio::test(start_paused = true)]
    async fn batching_never_delays_a_few_clients_and_waits_a_bounded_time_once_after_a_burst() {
        let mut filler = filler(None);
        run_round(&mut filler, OUTSTANDING_MIN - 1);
        assert_eq!(delay(&mut filler).await, Duration::ZERO);
        run_round(&mut filler, 1_000);
        assert_eq!(filler.expected(1), EXPECTED_MAX);
        assert_eq!([delay(&mut filler).await, delay(&mut filler).await], [TIME_MAX, Duration::ZERO]);
        run_round(&mut filler, 1_000);
        tokio::time::advance(IDLE_TIME).await;
        assert_eq!(delay(&mut filler).await, Duration::ZERO);
        run_round(&mut filler, 1_000);
        assert_eq!(filler.expected(2), 0);
    }

    #[test]
    fn only_a_large_request_or_the_one_that_completes_a_round_wakes_it() {
        let filler = filler(None);
        for arrivals in [&[Arrival::Local; 3][..], &[Arrival::Forwarded; 3], &[Arrival::Large]] {
            let mut waiting = pin!(filler.arrivals(5, || 2));
            for arrival in arrivals {
                assert_eq!(waiting.as_mut().now_or_never(), None);
                filler.arrivals.record(1, *arrival);
            }
            assert_eq!(waiting.now_or_never(), Some(()));
        }
    }

    /// A runtime that runs its tasks only during `block_on`.
    fn runtime() -> tokio::runtime::Runtime {
        tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build().unwrap()
    }

    #[test]
    fn a_stalled_serving_runtime_delays_one_round_and_collects_no_tasks() {
        let raft = runtime();
        let serving = runtime();
        let mut filler = filler(Some(serving.handle().clone()));
        let arrivals = Arc::clone(&filler.arrivals);
        raft.block_on(async {
            run_round(&mut filler, 64);
            let started = clock::now();
            let arriving = async { (0..64).for_each(|_| drop(arrivals.record(1, Arrival::Local))) };
            futures::join!(filler.fill(filler.expected(1), || 1), arriving);
            assert_eq!((started.elapsed(), delay(&mut filler).await), (TIME_MAX, Duration::ZERO));

            let mut waiting = pin!(filler.arrivals(1, || 0));
            assert!(poll!(&mut waiting).is_pending());
            arrivals.record(1, Arrival::Forwarded);
            assert!(poll!(waiting).is_ready());
        });
        assert_eq!(serving.metrics().num_alive_tasks(), 1);
    }

    #[test]
    fn the_results_of_a_round_reach_the_serving_runtime_in_one_task() {
        let serving = runtime();
        let (callers, mut results): (Vec<_>, Vec<_>) = (0..3).map(|_| oneshot::channel()).unzip();
        drop(results.remove(0));
        ServingRuntime::new(Some(serving.handle().clone())).send_all(callers.into_iter().zip(0..).collect());
        assert_eq!(serving.metrics().num_alive_tasks(), 1);
        assert_eq!(serving.block_on(futures::future::try_join_all(results)), Ok(vec![1, 2]));
    }
}
