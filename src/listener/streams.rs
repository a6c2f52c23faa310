//! The tasks of the requests of one HTTP/2 connection.
//!
//! Each request has a task, so that the requests of one connection use all serving threads. Ending the task resets its
//! stream. Only a large response needs a token for that, so the token is created on demand.

use std::cell::OnceCell;
use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::sync::{Arc, Weak};
use std::task::Poll;

use parking_lot::Mutex;
use tokio_util::sync::{CancellationToken, WaitForCancellationFutureOwned};
use tokio_util::task::{AbortOnDropHandle, TaskTracker};

use crate::host::tasks::spawn_for_request;

tokio::task_local! {
    static RESET: OnceCell<CancellationToken>;
}

/// A token that resets the stream of the current task. `None` on HTTP/1.1.
pub(super) fn reset_token() -> Option<CancellationToken> {
    RESET.try_with(|reset| reset.get_or_init(CancellationToken::new).clone()).ok()
}

/// Owns the tasks, and cancels them when it is dropped.
pub(super) struct Streams(Arc<Tasks>);

struct Tasks {
    tracker: TaskTracker,
    handles: Mutex<Vec<AbortOnDropHandle<()>>>,
}

impl Streams {
    pub(super) fn new(tracker: TaskTracker) -> Self {
        Self(Arc::new(Tasks { tracker, handles: Mutex::default() }))
    }

    pub(super) fn executor(&self) -> StreamExecutor {
        StreamExecutor(Arc::downgrade(&self.0))
    }

    /// Runs the connection, and frees the finished tasks whenever they outnumber the `open` requests.
    pub(super) async fn drive<F: Future>(&self, connection: F, open: impl Fn() -> usize) -> F::Output {
        let mut connection = pin!(connection);
        poll_fn(|cx| {
            let output = connection.as_mut().poll(cx);
            let mut handles = self.0.handles.lock();
            if handles.len() > 2 * open() {
                handles.retain(|handle| !handle.is_finished());
            }
            output
        })
        .await
    }
}

/// Starts the tasks. hyper gives each task a clone, so the reference is weak.
#[derive(Clone)]
pub(super) struct StreamExecutor(Weak<Tasks>);

impl<F: Future<Output = ()> + Send + 'static> hyper::rt::Executor<F> for StreamExecutor {
    fn execute(&self, stream: F) {
        let Some(tasks) = self.0.upgrade() else { return };
        // Boxed, because Tokio copies a task's future several times.
        let mut stream = Box::pin(stream);
        let mut reset: Option<Pin<Box<WaitForCancellationFutureOwned>>> = None;
        let until_reset = poll_fn(move |cx| {
            if stream.as_mut().poll(cx).is_ready() {
                return Poll::Ready(());
            }
            if reset.is_none() {
                reset = RESET.with(|token| Some(Box::pin(token.get()?.clone().cancelled_owned())));
            }
            reset.as_mut().map_or(Poll::Pending, |reset| reset.as_mut().poll(cx))
        });
        let task = spawn_for_request(&tasks.tracker, RESET.scope(OnceCell::new(), until_reset));
        tasks.handles.lock().push(AbortOnDropHandle::new(task));
    }
}

#[cfg(test)]
mod tests {
    use std::future::pending;

    use hyper::rt::Executor;
    use tokio::sync::oneshot;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_task_ends_on_its_own_reset_or_with_the_connection_and_is_then_freed() {
        let tracker = TaskTracker::new();
        let (sender, token) = oneshot::channel();
        let streams = Streams::new(tracker.clone());
        let executor = streams.executor();
        let others_have_run = || tokio::time::sleep(std::time::Duration::from_secs(1));
        executor.execute(async {});
        executor.execute(pending());
        executor.execute(async {
            tokio::task::yield_now().await;
            sender.send(reset_token()).unwrap();
            pending::<()>().await;
        });
        token.await.unwrap().unwrap().cancel();
        others_have_run().await;
        streams.drive(async {}, || 1).await;
        assert_eq!((tracker.len(), streams.0.handles.lock().len()), (1, 1));
        drop(streams);
        others_have_run().await;
        assert!(tracker.is_empty());
    }
}
