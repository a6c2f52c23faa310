//! openraft's async runtime: Tokio, with randomness from `host` and watch channels from `latest_value`.
//!
//! In a simulation, every choice of openraft therefore follows from the seed. Outside a simulation it behaves like
//! openraft's Tokio runtime, except that a panic of any task is fatal. openraft drops the handles of most tasks, and
//! would run on without applying, or without replicating to a member.

use std::fmt::Debug;
use std::future::Future;
use std::io;
use std::panic::{AssertUnwindSafe, resume_unwind};
use std::time::Duration;

use futures::FutureExt as _;
use openraft::async_runtime::AsyncRuntime;
use openraft::async_runtime::watch::{RecvError, SendError, Watch, WatchReceiver, WatchSender};
use openraft::{OptionalSend, OptionalSync, TokioRuntime};

use crate::host;
use crate::host::tasks::Supervisor;
use crate::latest_value;

tokio::task_local! {
    /// Inherited by the tasks that openraft spawns, because [`AsyncRuntime::spawn`] has no other context.
    static SUPERVISOR: Option<Supervisor>;
}

/// Makes a panic fatal in the tasks that `start` spawns through [`HostRuntime`], and in their descendants.
pub(super) fn supervised<F: Future>(supervisor: Supervisor, start: F) -> impl Future<Output = F::Output> {
    SUPERVISOR.scope(Some(supervisor), start)
}

/// The runtime of openraft's tasks.
#[derive(Debug)]
pub struct HostRuntime(TokioRuntime);

/// Draws random numbers from `host`.
#[derive(Debug, Clone, Copy)]
pub struct HostRng;

impl rand::TryRng for HostRng {
    type Error = !;

    fn try_next_u32(&mut self) -> Result<u32, !> {
        // In most generators, the upper bits are of better quality.
        Ok((host::random() >> 32) as u32)
    }

    fn try_next_u64(&mut self) -> Result<u64, !> {
        Ok(host::random())
    }

    fn try_fill_bytes(&mut self, bytes: &mut [u8]) -> Result<(), !> {
        for chunk in bytes.chunks_mut(8) {
            chunk.copy_from_slice(&host::random().to_le_bytes()[..chunk.len()]);
        }
        Ok(())
    }
}

impl AsyncRuntime for HostRuntime {
    type JoinError = <TokioRuntime as AsyncRuntime>::JoinError;
    type JoinHandle<T: OptionalSend + 'static> = <TokioRuntime as AsyncRuntime>::JoinHandle<T>;
    type Sleep = <TokioRuntime as AsyncRuntime>::Sleep;
    type Instant = <TokioRuntime as AsyncRuntime>::Instant;
    type TimeoutError = <TokioRuntime as AsyncRuntime>::TimeoutError;
    type Timeout<R, T: Future<Output = R> + OptionalSend> = <TokioRuntime as AsyncRuntime>::Timeout<R, T>;
    type ThreadLocalRng = HostRng;
    type Mpsc = <TokioRuntime as AsyncRuntime>::Mpsc;
    type Watch = FifoWatch;
    type Oneshot = <TokioRuntime as AsyncRuntime>::Oneshot;
    type Mutex<T: OptionalSend + 'static> = <TokioRuntime as AsyncRuntime>::Mutex<T>;

    #[inline]
    fn spawn<T>(future: T) -> Self::JoinHandle<T::Output>
    where
        T: Future + OptionalSend + 'static,
        T::Output: OptionalSend + 'static,
    {
        // A task that is spawned for a peer's request has none.
        let supervisor = SUPERVISOR.try_with(Clone::clone).ok().flatten();
        let running = AssertUnwindSafe(SUPERVISOR.scope(supervisor.clone(), future)).catch_unwind();
        TokioRuntime::spawn(running.map(move |result| {
            result.unwrap_or_else(|panic| {
                if let Some(supervisor) = supervisor {
                    supervisor.fail("raft");
                }
                resume_unwind(panic)
            })
        }))
    }

    #[inline]
    fn sleep(duration: Duration) -> Self::Sleep {
        TokioRuntime::sleep(duration)
    }

    #[inline]
    fn sleep_until(deadline: Self::Instant) -> Self::Sleep {
        TokioRuntime::sleep_until(deadline)
    }

    #[inline]
    fn timeout<R, F: Future<Output = R> + OptionalSend>(duration: Duration, future: F) -> Self::Timeout<R, F> {
        TokioRuntime::timeout(duration, future)
    }

    #[inline]
    fn timeout_at<R, F: Future<Output = R> + OptionalSend>(deadline: Self::Instant, future: F) -> Self::Timeout<R, F> {
        TokioRuntime::timeout_at(deadline, future)
    }

    #[inline]
    fn is_panic(join_error: &Self::JoinError) -> bool {
        TokioRuntime::is_panic(join_error)
    }

    #[inline]
    fn thread_rng() -> HostRng {
        HostRng
    }

    fn new(threads: usize) -> Self {
        Self(TokioRuntime::new(threads))
    }

    fn block_on<F, T>(&mut self, future: F) -> T
    where
        F: Future<Output = T>,
    {
        self.0.block_on(future)
    }

    async fn spawn_blocking<F, T>(work: F) -> Result<T, io::Error>
    where
        F: FnOnce() -> T + Send + 'static,
        T: Send + 'static,
    {
        host::blocking(work).await.map_err(io::Error::other)
    }
}

/// The `latest_value` channel, as openraft's watch channel.
#[derive(Debug)]
pub struct FifoWatch;

impl Watch for FifoWatch {
    type Sender<T: OptionalSend + OptionalSync> = latest_value::Sender<T>;
    type Receiver<T: OptionalSend + OptionalSync> = latest_value::Receiver<T>;
    type Ref<'a, T: OptionalSend + 'a> = latest_value::Ref<'a, T>;

    fn channel<T: OptionalSend + OptionalSync>(init: T) -> (Self::Sender<T>, Self::Receiver<T>) {
        latest_value::channel(init)
    }
}

impl<T: OptionalSend + OptionalSync> WatchSender<FifoWatch, T> for latest_value::Sender<T> {
    fn send(&self, value: T) -> Result<(), SendError<T>> {
        Self::send(self, value).map_err(|refused| SendError(refused.0))
    }

    fn send_if_modified<F>(&self, modify: F) -> bool
    where
        F: FnOnce(&mut T) -> bool,
    {
        Self::send_if_modified(self, modify)
    }

    fn borrow_watched(&self) -> latest_value::Ref<'_, T> {
        Self::borrow(self)
    }

    fn subscribe(&self) -> latest_value::Receiver<T> {
        Self::subscribe(self)
    }
}

impl<T: OptionalSend + OptionalSync> WatchReceiver<FifoWatch, T> for latest_value::Receiver<T> {
    async fn changed(&mut self) -> Result<(), RecvError> {
        Self::changed(self).await.map_err(|_| RecvError(()))
    }

    fn borrow_watched(&self) -> latest_value::Ref<'_, T> {
        Self::borrow(self)
    }

    fn borrow_and_update(&mut self) -> latest_value::Ref<'_, T> {
        Self::borrow_and_update(self)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::replica::fatal::Fatal;

    /// openraft's core spawns a replication task in this way.
    #[tokio::test]
    async fn a_panic_of_a_task_that_another_task_has_spawned_is_fatal() {
        let fatal = Fatal::default();
        let core = async { HostRuntime::spawn(async { panic!("on purpose") }).await.is_err() };
        assert!(supervised(fatal.supervisor(), async { HostRuntime::spawn(core).await.unwrap() }).await);
        assert_eq!(fatal.reason().as_deref(), Some("the task 'raft' panicked; see the message above"));
    }
}
