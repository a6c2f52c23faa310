//! Fills batches of writes and read barriers under load, without a fixed delay.
//!
//! A round costs about the same however many requests it serves. If it started as soon as the last one ended, it would
//! miss requests that are still in sockets and clients that are just getting their response. So the task yields a few
//! times first. A single client never waits, and a yield takes a few microseconds on an idle runtime.
//!
//! Those sockets belong to the serving runtime. If Raft has its own thread, the yields therefore run on that runtime.

use std::time::Duration;

use tokio::runtime::Handle;
use tokio::sync::oneshot;
use tokio_util::task::AbortOnDropHandle;

use crate::clock;

/// The task yields once per this many requests that the previous round served.
const REQUESTS_PER_YIELD: usize = 2;

/// The most yields before one round.
const YIELDS_MAX: usize = 8;

/// The task stops yielding after this time, because other tasks may be busy with unrelated work.
const TIME_MAX: Duration = Duration::from_millis(1);

/// The runtime that serves clients. `None` if Raft's tasks run on it too.
#[derive(Clone, Default)]
pub(super) struct ServingRuntime(Option<Handle>);

impl ServingRuntime {
    pub(super) const fn new(other: Option<Handle>) -> Self {
        Self(other)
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

/// Delays the rounds of one task while the serving runtime takes in more requests.
#[derive(Default)]
pub(super) struct BatchFiller {
    serving: ServingRuntime,
    /// The last task that yielded on another runtime.
    yielding: Option<AbortOnDropHandle<()>>,
}

impl BatchFiller {
    pub(super) const fn new(serving: ServingRuntime) -> Self {
        Self { serving, yielding: None }
    }

    /// Lets other requests join the next round, depending on how many the last round served. A stalled serving
    /// runtime delays only one round, by [`TIME_MAX`].
    pub(super) async fn fill(&mut self, served: usize) {
        let (times, until) = ((served / REQUESTS_PER_YIELD).min(YIELDS_MAX), clock::now() + TIME_MAX);
        let yields = async move {
            for _ in (0..times).take_while(|_| clock::now() < until) {
                // Tokio polls the sockets before it resumes this task.
                tokio::task::yield_now().await;
            }
        };
        match &self.serving.0 {
            Some(runtime) if times > 0 && self.yielding.as_ref().is_none_or(AbortOnDropHandle::is_finished) => {
                let task = self.yielding.insert(AbortOnDropHandle::new(runtime.spawn(yields)));
                let _ = tokio::time::timeout_at(until, task).await;
            }
            _ => yields.await,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn yields(served: usize, each: Duration) -> usize {
        let mut filler = BatchFiller::default();
        let (mut gathering, mut yields) = (std::pin::pin!(filler.fill(served)), 0);
        while futures::poll!(&mut gathering).is_pending() {
            tokio::time::advance(each).await;
            yields += 1;
        }
        yields
    }

    #[tokio::test(start_paused = true)]
    async fn batching_never_delays_a_single_client_and_yields_a_bounded_number_of_times_under_load() {
        assert_eq!(yields(1, Duration::ZERO).await, 0);
        assert_eq!(yields(6, Duration::ZERO).await, 3);
        assert_eq!(yields(1_000, Duration::ZERO).await, YIELDS_MAX);
        assert_eq!(yields(1_000, TIME_MAX).await, 1);
    }

    /// A runtime that runs its tasks only during `block_on`.
    fn runtime() -> tokio::runtime::Runtime {
        tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build().unwrap()
    }

    #[test]
    fn a_stalled_serving_runtime_delays_one_round_and_collects_no_tasks() {
        let (raft, serving) = (runtime(), runtime());
        let mut filler = BatchFiller::new(ServingRuntime::new(Some(serving.handle().clone())));
        let mut delay = |served| {
            raft.block_on(async {
                let started = clock::now();
                filler.fill(served).await;
                started.elapsed()
            })
        };
        assert_eq!([delay(1), delay(64), delay(64)], [Duration::ZERO, TIME_MAX, Duration::ZERO]);
        assert_eq!(serving.metrics().num_alive_tasks(), 1);

        serving.block_on(async { tokio::time::sleep(TIME_MAX).await });
        assert_eq!(delay(64), TIME_MAX);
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
