//! Limits a count of connections, requests or bytes in memory.
//!
//! A caller over the limit is either rejected at once or waits in arrival order, as it chooses. Dropping a permit
//! releases it.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use prometheus_client::metrics::gauge::Gauge;
use tokio::sync::{Mutex, Notify};

/// A counter with a limit. Clones share it. `W` is the error for a rejected caller, and names the exhausted resource.
#[derive(Debug, Clone)]
pub(crate) struct Limiter<W = ()>(Arc<Count<W>>);

#[derive(Debug)]
struct Count<W> {
    /// A gauge, so that the count can be exported directly as a metric.
    taken: Gauge,
    limit: usize,
    error: W,
    /// Held by the waiter at the head of the queue.
    queue: Mutex<()>,
    released: Notify,
}

/// A share of a [`Limiter`], released on drop.
#[derive(Debug)]
pub(crate) struct Permit<W = ()> {
    count: Arc<Count<W>>,
    share: usize,
}

/// Converts a share to the gauge's integer type.
fn signed(share: usize) -> i64 {
    i64::try_from(share).unwrap_or(i64::MAX)
}

impl<W: Copy> Count<W> {
    fn taken(&self) -> usize {
        usize::try_from(self.taken.get()).unwrap_or_default()
    }

    fn take(&self, share: usize) -> Result<(), W> {
        self.take_if(share, |_, sum| sum <= signed(self.limit))
    }

    fn take_if(&self, share: usize, allowed: impl Fn(i64, i64) -> bool) -> Result<(), W> {
        let fits = |taken: i64| taken.checked_add(signed(share)).filter(|sum| allowed(taken, *sum));
        let taken = self.taken.inner().try_update(Ordering::Relaxed, Ordering::Relaxed, fits);
        taken.map(drop).map_err(|_| self.error)
    }
}

impl<W: Copy> Limiter<W> {
    pub(crate) fn new(limit: usize, error: W) -> Self {
        Self::with_gauge(limit, error, Gauge::default())
    }

    /// A limiter that counts in the gauge `taken`. No other code may change that gauge.
    pub(crate) fn with_gauge(limit: usize, error: W, taken: Gauge) -> Self {
        Self(Arc::new(Count { taken, limit, error, queue: Mutex::new(()), released: Notify::new() }))
    }

    fn permit(&self, share: usize) -> Permit<W> {
        Permit { count: Arc::clone(&self.0), share }
    }

    /// Acquires `share`, or fails if that would exceed the limit.
    pub(crate) fn enter(&self, share: usize) -> Result<Permit<W>, W> {
        self.0.take(share).map(|()| self.permit(share))
    }

    /// Like [`Self::enter`], but admits a share of any size while nothing else is held.
    pub(crate) fn enter_or_alone(&self, share: usize) -> Result<Permit<W>, W> {
        self.0.take_if(share, |taken, sum| taken == 0 || sum <= signed(self.0.limit)).map(|()| self.permit(share))
    }

    /// Acquires `share` even if that exceeds the limit.
    pub(crate) fn enter_over_limit(&self, share: usize) -> Permit<W> {
        self.0.taken.inc_by(signed(share));
        self.permit(share)
    }

    /// Waits in arrival order until [`Self::enter_or_alone`] succeeds.
    pub(crate) async fn wait(&self, share: usize) -> Permit<W> {
        let _queue_head = self.0.queue.lock().await;
        loop {
            if let Ok(permit) = self.enter_or_alone(share) {
                return permit;
            }
            // `Notify` stores a wakeup, so a release since the check above is not missed.
            self.0.released.notified().await;
        }
    }

    /// Whether any caller of [`Self::wait`] is waiting.
    pub(crate) fn has_waiters(&self) -> bool {
        self.0.queue.try_lock().is_err()
    }

    /// Whether a share could be taken now.
    pub(crate) fn check_capacity(&self, share: usize) -> Result<(), W> {
        let fits = self.taken().checked_add(share).is_some_and(|sum| sum <= self.0.limit);
        if fits { Ok(()) } else { Err(self.0.error) }
    }

    /// The sum of all permits.
    pub(crate) fn taken(&self) -> usize {
        self.0.taken()
    }
}

impl<W> Permit<W> {
    pub(crate) fn size(&self) -> usize {
        self.share
    }
}

impl<W: Copy> Permit<W> {
    /// Adds `more` to the permit. On failure, the permit keeps its size.
    pub(crate) fn grow(&mut self, more: usize) -> Result<(), W> {
        self.count.take(more)?;
        self.share += more;
        Ok(())
    }

    /// Resizes the permit to `share`, even over the limit. For resources that are already in use and can't be rejected.
    pub(crate) fn settle(&mut self, share: usize) {
        self.count.taken.inc_by(signed(share) - signed(self.share));
        if std::mem::replace(&mut self.share, share) > share {
            self.count.released.notify_one();
        }
    }
}

impl<W> Drop for Permit<W> {
    fn drop(&mut self) {
        self.count.taken.dec_by(signed(self.share));
        self.count.released.notify_one();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn permits_are_granted_up_to_the_limit_and_released_on_drop() {
        let limiter = Limiter::new(10, ());
        let first = limiter.enter(7).unwrap();
        assert!(limiter.enter(4).is_err());
        let mut second = limiter.enter(1).unwrap();
        assert!(second.grow(3).is_err() && second.grow(2).is_ok());
        drop(first);
        assert!(limiter.enter(8).is_err());
        drop(second);
        assert!(limiter.enter(10).is_ok() && limiter.enter(usize::MAX).is_err());
    }

    #[tokio::test]
    async fn waiters_are_admitted_in_arrival_order() {
        let limiter = Limiter::new(10, ());
        let held = limiter.enter(6).unwrap();
        let mut large = Box::pin(limiter.wait(8));
        let mut small = Box::pin(limiter.wait(1));
        assert!(futures::poll!(&mut large).is_pending());
        assert!(futures::poll!(&mut small).is_pending(), "it fits, but an earlier waiter is ahead of it");
        drop(held);
        let (large, small) = tokio::join!(large, small);
        assert_eq!((large.size(), small.size(), limiter.taken()), (8, 1, 9));
        drop((large, small));
        assert_eq!(limiter.taken(), 0);
    }
}
