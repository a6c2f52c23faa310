//! The peer listener: accepts connections from other members and serves the requests on each in order.
//!
//! - A connection without a valid handshake is closed after eight bytes. Every wait for the peer has a timeout.
//! - Connections are limited in total, per remote address and by the file limit. One over the limit gets a rejection
//!   and is closed, without a task of its own.
//! - After `shutdown`, no request starts, and running ones have [`SHUTDOWN_GRACE`] to finish.
//! - With TLS, the certificate authenticates the member. If members are identified by name, the name accompanies each
//!   request. Without TLS, the caller is not authenticated.

use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use tokio::net::{TcpListener, TcpStream};
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tracing::{debug, info, warn};

use super::frames::FramedConnection;
use super::handshake::{self, AMBIGUOUS_VERSION, HandshakeRejection, SUPPORTED_VERSIONS};
use super::metrics::TransportMetrics;
use super::{Channel, FRAME_BYTES_MAX, PeerCaller, PeerHandler};
use crate::host::files::ConnectionKind;
use crate::host::tasks::{Supervisor, Task, Tasks, spawn_for_request};
use crate::net::{Accepted, ConnectionSlots, Limiter, Listeners};
use crate::tls::{NodeTls, describe};

/// The time that a running request has at shutdown to finish and send its response.
pub const SHUTDOWN_GRACE: Duration = Duration::from_secs(1);

/// The response to an HTTP client that has connected to the peer port.
pub(super) const HTTP_ANSWER: &str = "HTTP/1.1 421 Misdirected Request\r\ncontent-type: text/plain; charset=utf-8\r\n\
    content-length: 100\r\nconnection: close\r\n\r\n\
    this is the port for members of the cluster; clients are served on the client port, 7480 by default\n";

/// The limits and timeouts of the peer port.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ListenerLimits {
    /// Connections in total.
    pub connections_max: usize,
    /// Connections from one remote address. Members of one cluster on one machine share an address, and each can
    /// open more than 50.
    pub connections_per_ip_max: usize,
    /// The total bytes of large requests that are being read or handled on all connections; one frame is always
    /// allowed. A request over the limit waits, for up to `frame_timeout`. Small requests, such as heartbeats, are
    /// exempt.
    pub request_bytes_max: usize,
    /// The time from accepting a connection to its complete hello.
    pub hello_timeout: Duration,
    /// The time from the hello to the first byte of the first request. A caller without one closes at once.
    pub first_request_timeout: Duration,
    /// The time from a response to the first byte of the next request. Longer than a caller keeps an idle connection.
    pub idle_timeout: Duration,
    /// The time from the first to the last byte of a request, or of a response.
    pub frame_timeout: Duration,
}

impl Default for ListenerLimits {
    fn default() -> Self {
        Self {
            connections_max: 1_024,
            connections_per_ip_max: 512,
            request_bytes_max: 256 * 1024 * 1024,
            hello_timeout: Duration::from_secs(5),
            first_request_timeout: Duration::from_secs(10),
            idle_timeout: Duration::from_mins(2),
            frame_timeout: Duration::from_secs(60),
        }
    }
}

/// Answers peers on `listener` until `shutdown`. Returns at once; `tracker` waits for the accept loop and the
/// connections, which end at most [`SHUTDOWN_GRACE`] after `shutdown`.
pub fn serve(
    listener: TcpListener,
    handler: Arc<dyn PeerHandler>,
    limits: ListenerLimits,
    metrics: TransportMetrics,
    shutdown: CancellationToken,
    tracker: &TaskTracker,
) {
    let tasks = Tasks::new(tracker.clone(), shutdown, Supervisor::default());
    serve_all(None, listener.into(), handler, limits, metrics, &tasks);
}

/// Like [`serve`], on several sockets, and with TLS if `tls` is set.
pub(crate) fn serve_all(
    tls: Option<NodeTls>,
    listeners: Listeners,
    handler: Arc<dyn PeerHandler>,
    limits: ListenerLimits,
    metrics: TransportMetrics,
    tasks: &Tasks,
) {
    let shutdown = tasks.stopping().clone();
    let tls = tls.filter(NodeTls::secures_peers);
    let slots = ConnectionSlots::new(ConnectionKind::Member, limits.connections_max, limits.connections_per_ip_max);
    let memory_limiter = Limiter::with_gauge(limits.request_bytes_max, (), metrics.frame_bytes.clone());
    let context = Arc::new(ListenerContext { tls, handler, limits, metrics, shutdown, slots, memory_limiter });
    let inputs = (Arc::new(tokio::sync::Mutex::new(listeners)), context, tasks.tracker().clone());
    tasks.spawn(Task::restarting("peer listener", inputs, |(listeners, context, connections)| async move {
        let mut listeners = listeners.lock().await;
        while let Some(accepted) = listeners.accept(&context.shutdown).await {
            context.admit(accepted, &connections);
        }
    }));
}

/// The state that all connections of a listener share.
struct ListenerContext {
    tls: Option<NodeTls>,
    handler: Arc<dyn PeerHandler>,
    limits: ListenerLimits,
    metrics: TransportMetrics,
    shutdown: CancellationToken,
    slots: Arc<ConnectionSlots>,
    memory_limiter: Limiter,
}

impl ListenerContext {
    /// Spawns a task for a connection, if a slot is free.
    fn admit(self: &Arc<Self>, accepted: Accepted, tracker: &TaskTracker) {
        let is_local = accepted.is_local();
        let Accepted { stream, from, uses_tls, .. } = accepted;
        let Ok(slot) = self.slots.take(from.ip()) else {
            self.metrics.connection_refused(HandshakeRejection::Busy.name());
            debug!(%from, "too many peer connections; closed one");
            // Best effort: eight bytes fit into a new socket's buffer. If they don't, or the peer expects TLS, it only
            // sees the close.
            let _ = stream.try_write(&handshake::answer(SUPPORTED_VERSIONS, Err(HandshakeRejection::Busy)));
            return;
        };
        let context = Arc::clone(self);
        let guards = (slot, self.metrics.connection_opened());
        spawn_for_request(tracker, async move {
            let _guards = guards;
            if let Err(end) = context.serve_connection(stream, uses_tls, is_local).await {
                if let Some(reason) = end.counted_as() {
                    context.metrics.connection_refused(reason);
                }
                debug!(%from, %end, "closed a peer's connection");
            }
        });
    }

    /// Serves one connection from its handshake to its end.
    async fn serve_connection(&self, stream: TcpStream, uses_tls: bool, is_local: bool) -> Result<(), CloseReason> {
        // These futures last for the whole connection, so that a request only polls them and registers no new waiter.
        let mut stopping = pin!(self.shutdown.cancelled());
        let greeting = Box::pin(self.accept_handshake(stream, uses_tls, is_local));
        let (mut frames, caller, channel) = tokio::select! {
            biased;
            () = &mut stopping => return Ok(()),
            accepted = within(self.limits.hello_timeout, "the handshake", greeting) => accepted?,
        };
        let mut grace_expired = pin!(async {
            self.shutdown.cancelled().await;
            sleep(SHUTDOWN_GRACE).await;
        });
        let requests = self.metrics.requests(channel);
        let mut timeout_limit = self.limits.first_request_timeout;
        loop {
            let request = tokio::select! {
                biased;
                () = &mut stopping => return Ok(()),
                request = self.next_request(&mut frames, timeout_limit) => request?,
            };
            let Some(request) = request else { return Ok(()) };
            self.metrics.listener_received.inc_by(request.len() as u64);
            let answered = async {
                let answer =
                    self.handler.handle_of(&caller, channel, request).await.ok_or(CloseReason::NotUnderstood)?;
                if answer.len() > FRAME_BYTES_MAX {
                    warn!(channel = channel.name(), bytes = answer.len(), "a response is over the frame limit");
                    return Err(CloseReason::AnswerTooLarge);
                }
                self.metrics.listener_sent.inc_by(answer.len() as u64);
                let write = async { frames.write(&answer).await.map_err(|error| error.source) };
                within(self.limits.frame_timeout, "the peer to read a response", async { Ok(write.await?) }).await
            };
            tokio::select! {
                biased;
                done = answered => done?,
                () = &mut grace_expired => return Err(CloseReason::Stopped),
            }
            requests.inc();
            timeout_limit = self.limits.idle_timeout;
        }
    }

    /// Authenticates the peer if it uses TLS, then reads the hello and responds.
    async fn accept_handshake(
        &self,
        stream: TcpStream,
        uses_tls: bool,
        is_local: bool,
    ) -> Result<(FramedConnection, PeerCaller, Channel), CloseReason> {
        let tls = self.tls.as_ref().filter(|_| uses_tls);
        let (stream, name) = match tls {
            Some(tls) => tls.accept_member(stream).await.map_err(CloseReason::of_tls_handshake)?,
            None => (stream.into(), None),
        };
        let refusal = match tls {
            Some(tls) if !stream.is_encrypted() => (!tls.allows_plaintext()).then_some(HandshakeRejection::Plaintext),
            Some(tls) => (!tls.allows_caller_address(&stream).await).then_some(HandshakeRejection::Address),
            None => None,
        };
        let has_certificate = stream.has_peer_certificate() && tls.is_some_and(NodeTls::verifies_members);
        let mut frames = FramedConnection::new(stream)?.with_memory_limit(self.memory_limiter.clone());
        let (channel, version) = self.read_hello(&mut frames, refusal).await?;
        let may_be_outdated = version == AMBIGUOUS_VERSION;
        Ok((frames, PeerCaller { name, has_certificate, is_local, may_be_outdated }, channel))
    }

    async fn read_hello(
        &self,
        frames: &mut FramedConnection,
        refusal: Option<HandshakeRejection>,
    ) -> Result<(Channel, u8), CloseReason> {
        let hello = frames.read_bare().await?;
        let Some(verdict) = handshake::negotiate(SUPPORTED_VERSIONS, hello) else {
            if handshake::is_http(hello) {
                // A client is using the peer port. The response may be lost in the reset that unread bytes cause.
                let _ = frames.write_bare(HTTP_ANSWER.as_bytes()).await;
                frames.close_gracefully().await;
            }
            return Err(CloseReason::NoHello);
        };
        let verdict = verdict.and_then(|accepted| refusal.map_or(Ok(accepted), Err));
        frames.write_bare(&handshake::answer(SUPPORTED_VERSIONS, verdict.map(|(_, version)| version))).await?;
        verdict.map_err(|refusal| {
            // `tls` has logged a wrong address, with a rate limit.
            if refusal != HandshakeRejection::Address {
                let from = frames.peer_addr().map_or_else(|error| error.to_string(), |from| from.to_string());
                info!(
                    from,
                    reason = refusal.name(),
                    oldest = hello[4],
                    newest = hello[5],
                    "refused a peer's connection"
                );
            }
            CloseReason::Refused(refusal)
        })
    }

    /// Waits for a request, then reads it.
    async fn next_request(
        &self,
        frames: &mut FramedConnection,
        timeout_limit: Duration,
    ) -> Result<Option<bytes::Bytes>, CloseReason> {
        if !within(timeout_limit, "a request", async { Ok(frames.wait_for_frame().await?) }).await? {
            return Ok(None);
        }
        within(self.limits.frame_timeout, "the rest of a request", async { Ok(frames.next().await?) }).await
    }
}

/// Waits for the peer, with a timeout.
async fn within<T>(
    limit: Duration,
    what: &'static str,
    wait: impl Future<Output = Result<T, CloseReason>>,
) -> Result<T, CloseReason> {
    timeout(limit, wait).await.unwrap_or(Err(CloseReason::TimedOut(what)))
}

/// Why a connection ended before its other side closed it.
#[derive(Debug, thiserror::Error)]
enum CloseReason {
    #[error("not a member: no valid handshake")]
    NoHello,
    #[error("the peer can't be trusted: {0}")]
    NotTrusted(String),
    #[error("rejected, reason: {}", .0.name())]
    Refused(HandshakeRejection),
    #[error("timed out waiting for {0}")]
    TimedOut(&'static str),
    #[error("the request is not a message of the peer protocol")]
    NotUnderstood,
    #[error("the response is over the frame limit")]
    AnswerTooLarge,
    #[error("this member stopped before it responded")]
    Stopped,
    #[error(transparent)]
    Io(#[from] io::Error),
}

impl CloseReason {
    /// A caller abandons a slow handshake and dials again, which says nothing about its certificate.
    fn of_tls_handshake(error: io::Error) -> Self {
        describe(&error).map_or(Self::Io(error), Self::NotTrusted)
    }

    /// The `reason` label, if the peer caused the close.
    fn counted_as(&self) -> Option<&'static str> {
        match self {
            Self::NoHello => Some("no_hello"),
            Self::NotTrusted(_) => Some("not_trusted"),
            Self::Refused(refusal) => Some(refusal.name()),
            Self::TimedOut(_) => Some("timeout"),
            Self::NotUnderstood => Some("not_understood"),
            Self::Io(error) if error.kind() == io::ErrorKind::InvalidData => Some("oversized"),
            Self::AnswerTooLarge | Self::Stopped | Self::Io(_) => None,
        }
    }
}
