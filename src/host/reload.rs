//! Requests to reload files at once, as on SIGHUP.
//!
//! A signal belongs to the process, so a request reaches every [`ReloadTimer`] in it. No request is missed, not even one made before
//! the timer existed; requests in quick succession may count as one.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;

static REQUESTS: AtomicU64 = AtomicU64::new(0);
static REQUESTED: Notify = Notify::const_new();

static TASKS: Mutex<Vec<Weak<TaskStatus>>> = Mutex::new(Vec::new());

const FINISHED_POLL: Duration = Duration::from_millis(10);

/// The reload status of the task that owns a timer.
#[derive(Debug, Default)]
struct TaskStatus {
    requests_finished: AtomicU64,
    error: Mutex<Option<String>>,
}

/// Wakes every timer.
pub(crate) fn request() {
    REQUESTS.fetch_add(1, Ordering::SeqCst);
    REQUESTED.notify_waiters();
}

/// Waits until every task has reloaded its files since the last request. Returns their errors.
pub(crate) async fn finished() -> Vec<String> {
    let requests = REQUESTS.load(Ordering::SeqCst);
    let tasks = || TASKS.lock().iter().filter_map(Weak::upgrade).collect::<Vec<_>>();
    while tasks().iter().any(|task| task.requests_finished.load(Ordering::SeqCst) < requests) {
        tokio::time::sleep(FINISHED_POLL).await;
    }
    tasks().iter().filter_map(|task| task.error.lock().clone()).collect()
}

/// Paces a task that reads a file periodically.
#[derive(Debug)]
pub(crate) struct ReloadTimer {
    interval: Duration,
    requests_seen: u64,
    status: Arc<TaskStatus>,
}

impl ReloadTimer {
    pub(crate) fn new(interval: Duration) -> Self {
        let status = Arc::default();
        let mut timers = TASKS.lock();
        timers.retain(|timer| timer.strong_count() > 0);
        timers.push(Arc::downgrade(&status));
        Self { interval, requests_seen: 0, status }
    }

    /// Records the result of a reload.
    pub(crate) fn set_error(&self, error: Option<String>) {
        *self.status.error.lock() = error;
    }

    /// Waits for the interval or for a request. Returns whether there was a request.
    pub(crate) async fn wait(&mut self) -> bool {
        // The task waits again only after it has reloaded.
        self.status.requests_finished.store(self.requests_seen, Ordering::SeqCst);
        // Created before the counter is read, so that a request in between wakes it.
        let requested = REQUESTED.notified();
        if REQUESTS.load(Ordering::SeqCst) == self.requests_seen {
            let _ = tokio::time::timeout(self.interval, requested).await;
        }
        let requests = REQUESTS.load(Ordering::SeqCst);
        std::mem::replace(&mut self.requests_seen, requests) != requests
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_reload_request_wakes_the_timer_once_whether_sent_before_or_during_the_wait() {
        let interval = Duration::from_secs(10);
        request();
        let mut timer = ReloadTimer::new(interval);
        let interval_passed = tokio::time::sleep(interval);
        assert!(timer.wait().await);
        assert!(tokio::join!(biased; timer.wait(), async { request() }).0);
        assert!(futures::FutureExt::now_or_never(interval_passed).is_none());
        assert!(!timer.wait().await);
    }
}
