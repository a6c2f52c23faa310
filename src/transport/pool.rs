//! The pooled connections to one peer for one channel, and the connection attempt that a cancelled call has left.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::Semaphore;

use super::dial::Dialer;
use super::frames::FramedConnection;
use super::metrics::ChannelMetrics;
use super::{BoxFuture, Channel};
use crate::clock::{self, Instant};

/// A connection that was idle for longer is not reused. This is well below the listener's idle timeout, so the listener
/// never closes a connection just as a call uses it.
const POOL_IDLE_MAX: Duration = Duration::from_secs(60);

/// Which connection a call may use.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Connection {
    Any,
    Fresh,
}

/// The connections to one peer for one channel. Idle ones stay until the peer is dropped; the peer's listener closes
/// its side of them.
pub(super) struct ChannelPool {
    channel: Channel,
    connections_max: usize,
    pub(super) slots: Arc<Semaphore>,
    /// The most recently used connection is last.
    idle: Mutex<Vec<IdleConnection>>,
    /// A connection attempt that outlasted the call which started it.
    pending: Mutex<Option<PendingConnection>>,
    pub(super) metrics: ChannelMetrics,
}

impl fmt::Debug for ChannelPool {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ChannelPool").field("channel", &self.channel).finish_non_exhaustive()
    }
}

/// A connection attempt in progress.
struct PendingConnection {
    opened: BoxFuture<'static, Result<FramedConnection, String>>,
    since: Instant,
}

/// A connection attempt that a call waits for. If the call is cancelled, the next call continues it.
struct PendingConnectionGuard<'a> {
    pool: &'a ChannelPool,
    opening: Option<PendingConnection>,
}

impl Drop for PendingConnectionGuard<'_> {
    fn drop(&mut self) {
        if let Some(opening) = self.opening.take() {
            self.pool.pending.lock().get_or_insert(opening);
        }
    }
}

/// A connection, and the result of reading a response from it.
type Received = (FramedConnection, Result<Bytes, String>);

/// Waits for the first response on a new connection. If the call is cancelled, the pool keeps the connection for the
/// next call.
pub(super) struct FirstResponse<'a> {
    pool: &'a ChannelPool,
    response: Option<BoxFuture<'static, Received>>,
    /// Opens another connection, in case that response never arrives.
    dialer: Option<Dialer>,
}

impl FirstResponse<'_> {
    pub(super) async fn wait(pool: &ChannelPool, frames: FramedConnection, dialer: Dialer) -> Received {
        let mut guard = FirstResponse { pool, response: None, dialer: Some(dialer) };
        let received = guard.response.insert(Box::pin(receive(frames))).await;
        guard.response = None;
        received
    }
}

impl Drop for FirstResponse<'_> {
    fn drop(&mut self) {
        let (Some(response), Some(dialer)) = (self.response.take(), self.dialer.take()) else { return };
        let drained = async {
            let (mut frames, response) = response.await;
            (response.is_ok() && frames.is_alive()).then_some(frames)
        };
        let opened = async move {
            tokio::select! {
                biased;
                Some(frames) = drained => Ok(frames),
                opened = dialer.open() => opened,
            }
        };
        self.pool.pending.lock().get_or_insert(PendingConnection { opened: Box::pin(opened), since: clock::now() });
    }
}

pub(super) async fn receive(mut frames: FramedConnection) -> Received {
    let response = frames.response().await;
    (frames, response)
}

#[derive(Debug)]
struct IdleConnection {
    frames: FramedConnection,
    since: Instant,
}

impl ChannelPool {
    pub(super) fn new(channel: Channel, connections_max: usize, metrics: ChannelMetrics) -> Self {
        let slots = Arc::new(Semaphore::new(connections_max));
        Self { channel, connections_max, slots, idle: Mutex::default(), pending: Mutex::default(), metrics }
    }

    /// Opens a connection within the dialer's timeout, or continues an earlier call's attempt.
    pub(super) async fn connect(&self, dialer: Dialer, connection: Connection) -> Result<FramedConnection, String> {
        let now = clock::now();
        let pending = self.pending.lock().take_if(|_| connection == Connection::Any);
        let pending = pending.filter(|pending| now.saturating_duration_since(pending.since) < dialer.limit);
        let opening = pending.unwrap_or_else(|| PendingConnection { opened: Box::pin(dialer.open()), since: now });
        let mut awaited = PendingConnectionGuard { pool: self, opening: None };
        let opened = awaited.opening.insert(opening).opened.as_mut().await;
        awaited.opening = None;
        self.metrics.connects.inc();
        opened
    }

    pub(super) fn close_idle(&self) {
        self.idle.lock().clear();
    }

    /// Closes the connections that were already idle at `time`.
    pub(super) fn close_idle_since(&self, time: Instant) {
        self.idle.lock().retain(|idle| idle.since > time);
    }

    /// The most recently used idle connection that is still usable. Closes the dead ones.
    pub(super) fn take_idle(&self) -> Option<FramedConnection> {
        let now = clock::now();
        let mut idle = self.idle.lock();
        while let Some(IdleConnection { mut frames, since }) = idle.pop() {
            if now.saturating_duration_since(since) > POOL_IDLE_MAX {
                // The remaining connections have been idle even longer.
                idle.clear();
                return None;
            }
            if frames.is_alive() {
                return Some(frames);
            }
        }
        None
    }

    /// Keeps a connection for the next call. In a full pool it replaces the oldest.
    pub(super) fn put_back(&self, frames: FramedConnection) {
        // Bytes after the response belong to no call, so requests and responses no longer match.
        if frames.has_unread() {
            return;
        }
        let since = clock::now();
        let mut idle = self.idle.lock();
        idle.retain(|old| since.saturating_duration_since(old.since) <= POOL_IDLE_MAX);
        if idle.len() >= self.connections_max {
            idle.remove(0);
        }
        idle.push(IdleConnection { frames, since });
    }
}
