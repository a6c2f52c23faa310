//! Tracks the activity of client connections, and times out slow and idle ones.
//!
//! A connection that sends its headers too slowly, sends nothing, or does not read its response is closed within one
//! [`TICK`] of its limit. There is no timer per request: a stream records the tick of its last progress, and one sweep
//! checks all connections. Handlers and bodies have their own deadlines.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use prometheus_client::metrics::counter::Counter;
use tokio_util::sync::CancellationToken;

use super::stalls::{Stalls, Unsent};

/// The interval between sweeps, and so the resolution of connection timeouts.
pub(crate) const TICK: Duration = Duration::from_millis(100);

/// A response counts as stalled after `idle timeout / STALL_DIVISOR` without progress: 3 s by default.
const STALL_DIVISOR: u32 = 25;

/// No byte of the first request has arrived yet.
const FRESH: u8 = 0;
/// Between requests, or sending a response.
const IDLE: u8 = 1;
/// The headers of a request are arriving.
const HEAD: u8 = 2;
/// A request is being handled.
const BUSY: u8 = 3;

/// The phase of a connection, and when that phase began.
#[derive(Debug)]
pub(crate) struct Activity {
    phase: AtomicU8,
    /// When the phase began, in ticks of the [`Sweeper`].
    since: AtomicU64,
    /// The number of requests being handled.
    active_requests: AtomicUsize,
    /// Whether the current HTTP/1.1 request may stay idle indefinitely, as a watch or a wait for a lock does.
    is_long_call: AtomicBool,
    ticks: Arc<AtomicU64>,
    /// Cancelled when the connection exceeds the timeout of its phase.
    pub(crate) overdue: CancellationToken,
    /// Cancelled once the connection is to be closed to free the memory of a response that the client does not read.
    pub(crate) stalled: CancellationToken,
    stalls: Arc<Stalls>,
}

impl Activity {
    /// Tracks a large part of a response. `reset` ends that response alone; without it the connection is closed.
    pub(crate) fn track(&self, reset: Option<CancellationToken>) -> Unsent {
        self.stalls.track(reset.unwrap_or_else(|| self.stalled.clone()), self.stalled.clone())
    }

    /// Restarts the idle timeout, whatever the current phase is.
    pub(crate) fn mark_idle(&self) {
        self.enter(IDLE);
    }

    /// Whether a request is being handled.
    pub(crate) fn is_busy(&self) -> bool {
        self.phase.load(Ordering::Relaxed) == BUSY
    }

    /// Records whether the current HTTP/1.1 request may stay idle indefinitely.
    pub(crate) fn set_long_call(&self, is_long_call: bool) {
        self.is_long_call.store(is_long_call, Ordering::Relaxed);
    }

    /// Whether a request that may stay idle indefinitely is being handled. Nothing is written to the socket meanwhile,
    /// so no write error would reveal that the client has disconnected.
    pub(crate) fn is_waiting_in_long_call(&self) -> bool {
        self.is_long_call.load(Ordering::Relaxed) && self.is_busy()
    }

    fn enter(&self, phase: u8) {
        self.since.store(self.ticks.load(Ordering::Relaxed), Ordering::Relaxed);
        self.phase.store(phase, Ordering::Relaxed);
    }

    /// Records that a request has been read and is being handled.
    fn request_begins(&self) {
        self.active_requests.fetch_add(1, Ordering::Relaxed);
        self.enter(BUSY);
    }

    /// Records that the response to a request is ready to be sent.
    fn request_ends(&self) {
        if self.active_requests.fetch_sub(1, Ordering::Relaxed) == 1 {
            self.enter(IDLE);
        }
    }

    pub(crate) fn bytes_received(&self) {
        if matches!(self.phase.load(Ordering::Relaxed), FRESH | IDLE) {
            self.enter(HEAD);
        }
    }

    pub(crate) fn bytes_sent(&self) {
        // The next request may already be arriving. Its header timeout must not run until this response is sent.
        if matches!(self.phase.load(Ordering::Relaxed), HEAD | IDLE) {
            self.enter(IDLE);
        }
    }
}

/// Keeps a connection in the busy phase while one of its requests is handled.
pub(crate) struct ActiveRequest(Arc<Activity>);

impl ActiveRequest {
    pub(crate) fn begin(activity: &Arc<Activity>) -> Self {
        activity.request_begins();
        Self(Arc::clone(activity))
    }
}

impl Drop for ActiveRequest {
    fn drop(&mut self) {
        self.0.request_ends();
    }
}

/// Enforces the timeouts of all connections of one listener.
#[derive(Debug)]
pub(crate) struct Sweeper {
    ticks: Arc<AtomicU64>,
    connections: Mutex<HashMap<u64, Arc<Activity>>>,
    next: AtomicU64,
    head_ticks: u64,
    idle_ticks: u64,
    stalls: Arc<Stalls>,
}

/// A connection that the sweeper checks until this is dropped.
pub(crate) struct TrackedConnection {
    sweeper: Arc<Sweeper>,
    number: u64,
    pub(crate) activity: Arc<Activity>,
}

impl Drop for TrackedConnection {
    fn drop(&mut self) {
        self.sweeper.connections.lock().remove(&self.number);
    }
}

impl Sweeper {
    pub(crate) fn new(header_timeout: Duration, idle_timeout: Duration) -> Arc<Self> {
        let ticks = |time: Duration| u64::try_from(time.as_millis().div_ceil(TICK.as_millis())).unwrap_or(u64::MAX);
        let now = Arc::default();
        Arc::new(Self {
            stalls: Stalls::new(Arc::clone(&now), ticks(idle_timeout / STALL_DIVISOR)),
            ticks: now,
            connections: Mutex::default(),
            next: AtomicU64::new(0),
            head_ticks: ticks(header_timeout),
            idle_ticks: ticks(idle_timeout),
        })
    }

    pub(crate) fn track(self: &Arc<Self>) -> TrackedConnection {
        let number = self.next.fetch_add(1, Ordering::Relaxed);
        let activity = Arc::new(Activity {
            phase: AtomicU8::new(FRESH),
            since: AtomicU64::new(self.ticks.load(Ordering::Relaxed)),
            active_requests: AtomicUsize::new(0),
            is_long_call: AtomicBool::new(false),
            ticks: Arc::clone(&self.ticks),
            overdue: CancellationToken::new(),
            stalled: CancellationToken::new(),
            stalls: Arc::clone(&self.stalls),
        });
        self.connections.lock().insert(number, Arc::clone(&activity));
        TrackedConnection { sweeper: Arc::clone(self), number, activity }
    }

    /// Sweeps until `stop`. While memory is short it drops stalled responses, and counts them in `dropped`.
    pub(crate) async fn run(&self, stop: CancellationToken, is_memory_short: impl Fn() -> bool, dropped: Counter) {
        let mut interval = tokio::time::interval(TICK);
        interval.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        while stop.run_until_cancelled(interval.tick()).await.is_some() {
            self.sweep();
            if is_memory_short() {
                dropped.inc_by(self.stalls.drop_stalled());
            }
        }
    }

    fn sweep(&self) {
        let now = self.ticks.fetch_add(1, Ordering::Relaxed) + 1;
        for activity in self.connections.lock().values() {
            let limit = match activity.phase.load(Ordering::Relaxed) {
                FRESH | HEAD => self.head_ticks,
                IDLE => self.idle_ticks,
                _ => continue,
            };
            if now.saturating_sub(activity.since.load(Ordering::Relaxed)) > limit {
                activity.overdue.cancel();
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Sweeps `ticks` times and returns whether the connection is overdue.
    fn overdue_after(sweeper: &Sweeper, activity: &Activity, ticks: u64) -> bool {
        (0..ticks).for_each(|_| sweeper.sweep());
        activity.overdue.is_cancelled()
    }

    #[test]
    fn header_and_idle_timeouts_apply_separately_and_not_while_a_handler_runs() {
        let sweeper = Sweeper::new(TICK * 2, TICK * 5);
        let silent = sweeper.track();
        assert!(!overdue_after(&sweeper, &silent.activity, 2) && overdue_after(&sweeper, &silent.activity, 1));

        let dribbling = sweeper.track();
        dribbling.activity.bytes_received();
        assert!(!overdue_after(&sweeper, &dribbling.activity, 2));
        dribbling.activity.bytes_received();
        assert!(overdue_after(&sweeper, &dribbling.activity, 1), "more header bytes do not extend the timeout");

        let working = sweeper.track();
        working.activity.bytes_received();
        working.activity.request_begins();
        assert!(!overdue_after(&sweeper, &working.activity, 50), "a handler has a deadline of its own");
        working.activity.request_ends();
        assert!(!overdue_after(&sweeper, &working.activity, 4));
        working.activity.bytes_sent();
        assert!(!overdue_after(&sweeper, &working.activity, 5), "reading the response extends the timeout");
        assert!(overdue_after(&sweeper, &working.activity, 1));
    }

    #[test]
    fn the_sweeper_stops_tracking_a_closed_connection() {
        let sweeper = Sweeper::new(TICK, TICK);
        drop(sweeper.track());
        assert!(sweeper.connections.lock().is_empty());
    }
}
