//! A Tokio runtime on a thread of its own, whose tasks, timers and sockets no other runtime can delay.

use std::io;
use std::sync::mpsc;
use std::thread::{self, ThreadId};
use std::time::Duration;

use tokio::runtime::{Builder, Handle};
use tokio_util::sync::{CancellationToken, DropGuard};
use tokio_util::task::AbortOnDropHandle;

/// How long the thread and its blocking work may take to end. A disk that hangs must not keep the process from exiting.
const END_TIMEOUT: Duration = Duration::from_secs(5);

/// A runtime alternates between the tasks that it has woken itself, and those that other threads have woken. By default
/// the latter get one turn in 31, so on a busy node the results from Raft's thread and from the disk would wait for long.
pub(crate) const GLOBAL_QUEUE_INTERVAL: u32 = 2;

/// Owns the thread. Dropping it cancels the runtime's tasks, and blocks until they have released their resources.
pub(crate) struct RuntimeThread {
    handle: Handle,
    id: ThreadId,
    stop: Option<DropGuard>,
    /// Disconnected once the runtime has shut down.
    ended: mpsc::Receiver<()>,
}

impl RuntimeThread {
    pub(crate) fn start(name: &str) -> io::Result<Self> {
        let stop = CancellationToken::new();
        let (running, ended) = mpsc::sync_channel(0);
        let stopped = stop.clone().cancelled_owned();
        let (built, handle) = mpsc::sync_channel(1);
        // The runtime is built on the new thread, because Tokio panics if a runtime is dropped inside another one.
        let thread = thread::Builder::new().name(name.into()).spawn(move || {
            let runtime =
                Builder::new_current_thread().global_queue_interval(GLOBAL_QUEUE_INTERVAL).enable_all().build();
            match runtime {
                Ok(runtime) => {
                    let _ = built.send(Ok(runtime.handle().clone()));
                    runtime.block_on(stopped);
                    runtime.shutdown_timeout(END_TIMEOUT);
                }
                Err(error) => drop(built.send(Err(error))),
            }
            drop(running);
        })?;
        let handle = handle.recv().map_err(io::Error::other)??;
        Ok(Self { handle, id: thread.thread().id(), stop: Some(stop.drop_guard()), ended })
    }

    pub(crate) const fn id(&self) -> ThreadId {
        self.id
    }

    pub(crate) const fn handle(&self) -> &Handle {
        &self.handle
    }
}

impl Drop for RuntimeThread {
    fn drop(&mut self) {
        drop(self.stop.take());
        let _ = self.ended.recv_timeout(END_TIMEOUT);
    }
}

/// Runs `work` as a task of `runtime`, which is cancelled with the caller. `None` if that runtime has shut down, or if
/// `work` has panicked.
pub(crate) async fn run_on<T: Send + 'static>(
    runtime: &Handle,
    work: impl Future<Output = T> + Send + 'static,
) -> Option<T> {
    AbortOnDropHandle::new(runtime.spawn(work)).await.ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn timers_on_the_runtime_thread_fire_while_the_callers_runtime_is_blocked() {
        let thread = RuntimeThread::start("test").unwrap();
        let (fired, timers) = mpsc::sync_channel(1);
        thread.handle().spawn(async move {
            tokio::time::sleep(Duration::from_millis(1)).await;
            fired.send(thread::current().name().map(str::to_owned)).unwrap();
        });
        assert_eq!(timers.recv().unwrap().as_deref(), Some("test"));
    }

    #[tokio::test]
    async fn dropping_the_runtime_thread_cancels_its_tasks() {
        let thread = RuntimeThread::start("test").unwrap();
        let (held, released) = mpsc::sync_channel::<()>(0);
        let handle = thread.handle().clone();
        handle.spawn(async move {
            let _held = held;
            std::future::pending::<()>().await;
        });
        assert_eq!(run_on(&handle, async { 7 }).await, Some(7));
        drop(thread);
        assert_eq!(released.try_recv(), Err(mpsc::TryRecvError::Disconnected));
        assert_eq!(run_on(&handle, async { 7 }).await, None);
    }
}
