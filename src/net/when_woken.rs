//! [`WhenWoken`]: polls a future or a stream only after its own waker was called.
//!
//! The task of a watch stream wakes for every event. Each time it would also poll its request stream, its timers and
//! the shutdown signal. With 1,000 watchers that took about a tenth of the node's CPU time. The task of a connection
//! has several such signals too.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Wake, Waker};

use futures::Stream;

/// A future or a stream that is seldom ready, in a task that is often woken.
pub(crate) struct WhenWoken<T> {
    inner: T,
    signal: Option<Arc<Signal>>,
    is_pending: bool,
}

/// The waker of the inner future.
struct Signal {
    is_woken: AtomicBool,
    task: Waker,
}

impl Wake for Signal {
    fn wake(self: Arc<Self>) {
        self.is_woken.store(true, Ordering::Release);
        self.task.wake_by_ref();
    }
}

impl<T: Unpin> WhenWoken<T> {
    pub(crate) const fn new(inner: T) -> Self {
        Self { inner, signal: None, is_pending: false }
    }

    fn poll_with<R>(
        &mut self,
        cx: &Context<'_>,
        poll: impl FnOnce(Pin<&mut T>, &mut Context<'_>) -> Poll<R>,
    ) -> Poll<R> {
        let signal = match self.signal.as_ref().filter(|signal| signal.task.will_wake(cx.waker())) {
            Some(signal) if self.is_pending && !signal.is_woken.swap(false, Ordering::Acquire) => return Poll::Pending,
            Some(signal) => Arc::clone(signal),
            None => Arc::new(Signal { is_woken: AtomicBool::new(false), task: cx.waker().clone() }),
        };
        self.signal = Some(Arc::clone(&signal));
        let result = poll(Pin::new(&mut self.inner), &mut Context::from_waker(&signal.into()));
        self.is_pending = result.is_pending();
        result
    }
}

impl<F: Future + Unpin> Future for WhenWoken<F> {
    type Output = F::Output;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<F::Output> {
        self.get_mut().poll_with(cx, F::poll)
    }
}

impl<S: Stream + Unpin> Stream for WhenWoken<S> {
    type Item = S::Item;

    fn poll_next(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<S::Item>> {
        self.get_mut().poll_with(cx, S::poll_next)
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use futures::{StreamExt, poll, stream};

    use super::*;

    #[tokio::test]
    async fn a_pending_stream_is_polled_again_only_once_it_is_woken() {
        let (sender, mut receiver) = tokio::sync::mpsc::channel(2);
        let polls = Cell::new(0);
        let mut items = WhenWoken::new(stream::poll_fn(|cx| {
            polls.set(polls.get() + 1);
            receiver.poll_recv(cx)
        }));
        assert!(poll!(items.next()).is_pending() && poll!(items.next()).is_pending());
        assert_eq!(polls.get(), 1);
        sender.try_send(1).unwrap();
        sender.try_send(2).unwrap();
        assert_eq!((poll!(items.next()), poll!(items.next())), (Poll::Ready(Some(1)), Poll::Ready(Some(2))));
    }
}
