//! Spawns the tasks of a node. Each spawn site says what a panic of its task does.
//!
//! - [`Task::critical`]: the panic is a fatal failure, and the process exits.
//! - [`Task::restarting`]: the task starts again after a pause, and the node raises an alarm.
//! - [`spawn_for_request`]: the panic ends only the request that awaits the task.
//!
//! A panic's message can quote keys or values. So only the panic hook prints it, and clients see only the task's name.

#![cfg_attr(not(test), expect(clippy::disallowed_methods, reason = "the one place that spawns on a `TaskTracker`"))]

use std::collections::BTreeMap;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use tokio::task::{JoinError, JoinHandle};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

/// The pause before a restart. It doubles with each panic of the task, until the alarm clears.
const RESTART_PAUSE_MIN: Duration = Duration::from_secs(1);
const RESTART_PAUSE_MAX: Duration = Duration::from_secs(30);

/// A background task that is not spawned yet. It erases the future's type to save compile time.
#[must_use]
pub(crate) struct Task {
    /// The subject of the alarm.
    name: String,
    work: Work,
}

enum Work {
    Critical(BoxFuture<'static, ()>),
    Restarting(Box<dyn FnMut() -> BoxFuture<'static, ()> + Send>),
}

impl Task {
    /// A task without which the node must not run. Input that all members get must not be able to make it panic.
    pub(crate) fn critical(name: &str, work: impl Future<Output = ()> + Send + 'static) -> Self {
        Self { name: name.to_owned(), work: Work::Critical(work.boxed()) }
    }

    /// A task that starts again after a panic, with a new clone of `inputs`.
    pub(crate) fn restarting<I, F>(name: &str, inputs: I, run: impl Fn(I) -> F + Send + 'static) -> Self
    where
        I: Clone + Send + 'static,
        F: Future<Output = ()> + Send + 'static,
    {
        Self { name: name.to_owned(), work: Work::Restarting(Box::new(move || run(inputs.clone()).boxed())) }
    }

    async fn run(self, supervisor: Supervisor, stopping: CancellationToken) {
        match self.work {
            Work::Critical(work) => {
                if AssertUnwindSafe(work).catch_unwind().await.is_err() {
                    supervisor.fail(&self.name);
                }
            }
            Work::Restarting(mut start) => {
                while supervisor.must_restart(&self.name, &stopping, async { start().await }).await {}
            }
        }
    }
}

/// Handles the panics of one node's tasks. Clones share it. The default belongs to no node, and only logs.
#[derive(Clone, Default)]
pub(crate) struct Supervisor(Arc<SupervisorState>);

type FatalHandler = Box<dyn Fn(&str) + Send + Sync>;

#[derive(Default)]
struct SupervisorState {
    on_fatal: Option<FatalHandler>,
    /// How often each restarting task has panicked.
    panics: Mutex<BTreeMap<String, u32>>,
}

impl Supervisor {
    /// `on_fatal` gets the reason why the process must exit.
    pub(crate) fn new(on_fatal: impl Fn(&str) + Send + Sync + 'static) -> Self {
        Self(Arc::new(SupervisorState { on_fatal: Some(Box::new(on_fatal)), panics: Mutex::default() }))
    }

    /// Reports the panic of a critical task.
    pub(crate) fn fail(&self, task: &str) {
        match &self.0.on_fatal {
            Some(on_fatal) => on_fatal(&format!("the task '{task}' panicked; see the message above")),
            None => tracing::error!(task, "a task panicked"),
        }
    }

    /// Runs `work`. If it panics, returns `true` after a pause, unless `stopping` is cancelled first.
    ///
    /// For a loop that can't be a [`Task`], because it borrows its inputs or runs on a thread of its own.
    pub(crate) async fn must_restart(
        &self,
        task: &str,
        stopping: &CancellationToken,
        work: impl Future<Output = ()>,
    ) -> bool {
        if AssertUnwindSafe(work).catch_unwind().await.is_ok() {
            return false;
        }
        let earlier = self.count_panic(task);
        let pause = RESTART_PAUSE_MIN.saturating_mul(2_u32.saturating_pow(earlier)).min(RESTART_PAUSE_MAX);
        tracing::error!(task, ?pause, "a task panicked; restarting it after a pause");
        stopping.run_until_cancelled(tokio::time::sleep(pause)).await.is_some()
    }

    /// Returns the number of earlier panics.
    fn count_panic(&self, task: &str) -> u32 {
        let mut panics = self.0.panics.lock();
        let count = panics.entry(task.to_owned()).or_default();
        std::mem::replace(count, count.saturating_add(1))
    }

    /// Calls `keep` with each task that has panicked, and the number of its panics. Forgets the task on `false`.
    pub(crate) fn retain_panics(&self, mut keep: impl FnMut(&str, u32) -> bool) {
        self.0.panics.lock().retain(|task, count| keep(task, *count));
    }
}

/// A group of background tasks that stop together. Clones share it.
#[derive(Clone)]
pub(crate) struct Tasks {
    tracker: TaskTracker,
    stopping: CancellationToken,
    supervisor: Supervisor,
}

impl Tasks {
    pub(crate) const fn new(tracker: TaskTracker, stopping: CancellationToken, supervisor: Supervisor) -> Self {
        Self { tracker, stopping, supervisor }
    }

    /// Spawns a task that ends by itself, at the latest after [`Self::stopping`] is cancelled.
    pub(crate) fn spawn(&self, task: Task) -> JoinHandle<()> {
        self.tracker.spawn(task.run(self.supervisor.clone(), self.stopping.clone()))
    }

    /// Spawns a task that is dropped when the group stops.
    pub(crate) fn spawn_until_stopped(&self, task: Task) -> JoinHandle<()> {
        let running = task.run(self.supervisor.clone(), self.stopping.clone());
        self.tracker.spawn(self.stopping.clone().run_until_cancelled_owned(running).map(drop))
    }

    /// A part of this group, whose tasks can be stopped earlier.
    pub(crate) fn subgroup(&self) -> Self {
        Self { stopping: self.stopping.child_token(), ..self.clone() }
    }

    /// Cancelled when the group stops.
    pub(crate) const fn stopping(&self) -> &CancellationToken {
        &self.stopping
    }

    /// For [`spawn_for_request`].
    pub(crate) const fn tracker(&self) -> &TaskTracker {
        &self.tracker
    }

    pub(crate) const fn supervisor(&self) -> &Supervisor {
        &self.supervisor
    }

    /// Waits until every task has ended.
    pub(crate) async fn wait(&self) {
        self.tracker.close();
        self.tracker.wait().await;
    }
}

/// Spawns a task that serves one request or one connection. A panic ends only that one.
pub(crate) fn spawn_for_request<F>(tracker: &TaskTracker, work: F) -> JoinHandle<F::Output>
where
    F: Future<Output: Send + 'static> + Send + 'static,
{
    tracker.spawn(work)
}

/// The result of blocking work; `None` if the runtime is shutting down. A panic continues in the calling task, which
/// would otherwise take it for a shutdown.
pub(crate) fn resume_panic<T>(result: Result<T, JoinError>) -> Option<T> {
    match result {
        Err(error) if error.is_panic() => std::panic::resume_unwind(error.into_panic()),
        result => result.ok(),
    }
}

#[cfg(test)]
mod tests {
    use tokio::sync::mpsc;
    use tokio::time::Instant;

    use super::*;

    /// A group, and the reasons of its fatal failures.
    fn group() -> (Tasks, Arc<Mutex<Vec<String>>>) {
        let reasons = Arc::new(Mutex::new(Vec::new()));
        let reported = Arc::clone(&reasons);
        let supervisor = Supervisor::new(move |reason| reported.lock().push(reason.to_owned()));
        (Tasks::new(TaskTracker::new(), CancellationToken::new(), supervisor), reasons)
    }

    fn panics(tasks: &Tasks) -> Vec<(String, u32)> {
        let mut panics = Vec::new();
        tasks.supervisor().retain_panics(|task, count| {
            panics.push((task.to_owned(), count));
            true
        });
        panics
    }

    #[tokio::test]
    async fn a_panic_of_a_critical_task_is_fatal() {
        let (tasks, reasons) = group();
        tasks.spawn_until_stopped(Task::critical("ends", async {}));
        tasks.spawn_until_stopped(Task::critical("expiry", async { panic!("a secret value") }));
        tasks.wait().await;
        assert_eq!(*reasons.lock(), ["the task 'expiry' panicked; see the message above"]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_task_restarts_after_growing_pauses_until_its_group_stops() {
        let (tasks, reasons) = group();
        let (started, mut starts) = mpsc::channel(1);
        tasks.spawn(Task::restarting("feed", started, |started| async move {
            started.send(Instant::now()).await.unwrap();
            panic!("on purpose");
        }));
        let mut last = starts.recv().await.unwrap();
        for seconds in [1, 2, 4, 8, 16, 30, 30] {
            let next = starts.recv().await.unwrap();
            assert_eq!((next - last).as_secs(), seconds);
            last = next;
        }
        tasks.stopping().cancel();
        tasks.wait().await;
        assert_eq!((starts.recv().await, Instant::now()), (None, last));
        assert_eq!(panics(&tasks), [("feed".to_owned(), 8)]);
        assert!(reasons.lock().is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn a_panic_of_blocking_work_restarts_its_task_and_a_finished_task_stays_ended() {
        let (tasks, _) = group();
        let is_first = Arc::new(Mutex::new(true));
        tasks.spawn(Task::restarting("check", is_first, |is_first| async move {
            let fails = std::mem::take(&mut *is_first.lock());
            resume_panic(crate::host::blocking(move || assert!(!fails, "on purpose")).await);
        }));
        tasks.wait().await;
        assert_eq!(panics(&tasks), [("check".to_owned(), 1)]);
    }
}
