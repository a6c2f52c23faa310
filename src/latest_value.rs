//! A channel that holds only its latest value: Tokio's `watch` channel, with waiters woken in FIFO order.
//!
//! Tokio spreads waiters over eight lists by a random number, which only an unstable compiler setting can seed. This
//! channel has one list, so that a simulation is reproducible. Values, versions and closing behave as in Tokio.

use std::sync::Arc;

use tokio::sync::{Notify, watch};

pub use tokio::sync::watch::Ref;
pub use tokio::sync::watch::error::{RecvError, SendError};

/// Sends values. Clones send into the same channel.
#[derive(Debug)]
pub struct Sender<T> {
    // Dropped before the notifier, so that the channel is already closed when waiters wake.
    values: watch::Sender<T>,
    notifier: Notifier,
}

/// Sees the latest value.
#[derive(Debug)]
pub struct Receiver<T> {
    values: watch::Receiver<T>,
    changed: Arc<Notify>,
}

/// Wakes all waiters, also when a sender is dropped, since it may be the last one.
#[derive(Debug)]
struct Notifier(Arc<Notify>);

impl Drop for Notifier {
    fn drop(&mut self) {
        self.0.notify_waiters();
    }
}

/// A channel with its first value.
pub fn channel<T>(first: T) -> (Sender<T>, Receiver<T>) {
    let sender = Sender::new(first);
    let receiver = sender.subscribe();
    (sender, receiver)
}

impl<T> Clone for Sender<T> {
    fn clone(&self) -> Self {
        Self { values: self.values.clone(), notifier: Notifier(Arc::clone(&self.notifier.0)) }
    }
}

impl<T: Default> Default for Sender<T> {
    fn default() -> Self {
        Self::new(T::default())
    }
}

impl<T> Clone for Receiver<T> {
    fn clone(&self) -> Self {
        Self { values: self.values.clone(), changed: Arc::clone(&self.changed) }
    }
}

impl<T> Sender<T> {
    /// A channel without a receiver as yet.
    #[must_use]
    pub fn new(first: T) -> Self {
        Self { values: watch::Sender::new(first), notifier: Notifier(Arc::default()) }
    }

    /// A receiver that has seen the present value.
    #[must_use]
    pub fn subscribe(&self) -> Receiver<T> {
        Receiver { values: self.values.subscribe(), changed: Arc::clone(&self.notifier.0) }
    }

    /// Locks and borrows the latest value. Do not hold it across an await.
    pub fn borrow(&self) -> Ref<'_, T> {
        self.values.borrow()
    }

    /// Sends a value.
    ///
    /// # Errors
    /// There is no receiver. The error returns the value, and the channel keeps the previous one.
    pub fn send(&self, value: T) -> Result<(), SendError<T>> {
        let sent = self.values.send(value);
        self.notifier.0.notify_waiters();
        sent
    }

    /// Replaces the value, even if there is no receiver, and returns the previous one.
    pub fn send_replace(&self, value: T) -> T {
        let before = self.values.send_replace(value);
        self.notifier.0.notify_waiters();
        before
    }

    /// Modifies the value in place, and notifies the receivers.
    pub fn send_modify(&self, modify: impl FnOnce(&mut T)) {
        self.values.send_modify(modify);
        self.notifier.0.notify_waiters();
    }

    /// Modifies the value in place, and notifies the receivers if `modify` returns `true`. Returns that result.
    pub(crate) fn send_if_modified(&self, modify: impl FnOnce(&mut T) -> bool) -> bool {
        let modified = self.values.send_if_modified(modify);
        if modified {
            self.notifier.0.notify_waiters();
        }
        modified
    }
}

impl<T> Receiver<T> {
    /// Locks and borrows the latest value. Do not hold it across an await.
    pub fn borrow(&self) -> Ref<'_, T> {
        self.values.borrow()
    }

    /// Whether there is an unseen value; `false` once the channel is closed.
    pub(crate) fn has_changed(&self) -> bool {
        self.values.has_changed().unwrap_or(false)
    }

    /// The latest value, which counts as seen from now on.
    pub fn borrow_and_update(&mut self) -> Ref<'_, T> {
        self.values.borrow_and_update()
    }

    /// Waits for a value that was not seen yet, and marks it as seen. Dropping the future loses nothing.
    ///
    /// # Errors
    /// All senders were dropped, and there is no unseen value.
    pub async fn changed(&mut self) -> Result<(), RecvError> {
        loop {
            // Register before checking, so that a send in between is not missed.
            let changed = self.changed.notified();
            // Check for closing first, so that a value sent just before the last sender was dropped is still reported.
            let ended = self.values.has_changed().is_err();
            if self.values.borrow_and_update().has_changed() {
                return Ok(());
            }
            if ended {
                return self.values.changed().await;
            }
            changed.await;
        }
    }

    /// As [`Self::changed`], but never returns once the channel is closed. For a loop that has another way to end: it would
    /// spin if it took the error of [`Self::changed`] for a change.
    pub(crate) async fn next_change(&mut self) {
        if self.changed().await.is_err() {
            std::future::pending::<()>().await;
        }
    }
}

impl<T: Clone> Receiver<T> {
    /// Waits until the value satisfies `wanted`, and returns it.
    ///
    /// # Errors
    /// All senders were dropped, and the last value does not satisfy `wanted`.
    pub async fn wait_for(&mut self, mut wanted: impl FnMut(&T) -> bool) -> Result<T, RecvError> {
        loop {
            {
                let value = self.values.borrow_and_update();
                if wanted(&value) {
                    return Ok(value.clone());
                }
            }
            self.changed().await?;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Mutex;

    use super::*;

    #[tokio::test]
    async fn waiters_are_woken_in_the_order_in_which_they_came() {
        let (sender, receiver) = channel(0);
        let woken = Arc::new(Mutex::new(Vec::new()));
        let waiting: Vec<_> = (0..50)
            .map(|number| {
                let mut receiver = receiver.clone();
                let woken = Arc::clone(&woken);
                tokio::spawn(async move {
                    receiver.changed().await.unwrap();
                    woken.lock().unwrap().push(number);
                })
            })
            .collect();
        tokio::task::yield_now().await;
        sender.send(1).unwrap();
        futures::future::join_all(waiting).await;
        assert_eq!(*woken.lock().unwrap(), (0..50).collect::<Vec<_>>());
    }

    #[tokio::test]
    async fn an_unseen_value_is_reported_after_the_last_sender_is_dropped() {
        let (sender, mut receiver) = channel(0);
        sender.send(1).unwrap();
        drop(sender);
        assert!(receiver.changed().await.is_ok());
        assert!(receiver.changed().await.is_err());
        assert!(receiver.wait_for(|value| *value == 1).await.is_ok());
        assert!(receiver.wait_for(|value| *value == 2).await.is_err());
    }

    #[tokio::test]
    async fn next_change_stays_pending_on_a_closed_channel_once_the_last_value_is_seen() {
        let (sender, mut receiver) = channel(0);
        sender.send(1).unwrap();
        drop(sender);
        assert!(futures::poll!(std::pin::pin!(receiver.next_change())).is_ready());
        assert!(futures::poll!(std::pin::pin!(receiver.next_change())).is_pending());
    }

    #[tokio::test]
    async fn dropping_the_last_sender_wakes_a_waiter() {
        let (sender, mut receiver) = channel(0);
        let other = sender.clone();
        let waiting = tokio::spawn(async move { receiver.changed().await });
        tokio::task::yield_now().await;
        drop(sender);
        tokio::task::yield_now().await;
        assert!(!waiting.is_finished());
        drop(other);
        assert!(waiting.await.unwrap().is_err());
    }
}
