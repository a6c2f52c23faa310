//! The accept loop, on hyper's HTTP/1.1 and HTTP/2. It is our own because ready-made loops set no timeouts.
//!
//! Connections are limited in total, per address and by the file limit, and every phase has a timeout. The TLS
//! handshake counts towards the timeout of the first request. A connection over the limit gets a spare slot if one is
//! free. It can then send one request: health checks and admin requests are served, and others get an error instead of
//! a reset.
//!
//! On shutdown, no connection is accepted, and requests in flight can finish until the drain timeout.

use std::future::Future;
use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use axum::extract::Request;
use axum::response::Response;
use http::header::{self, HeaderValue};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::connection::{MonitoredStream, TrackedBody};
use super::http2;
use super::read_ahead::SharedMemory;
use super::slots::{SlotKind, SlotPool};
use super::unread::UnreadBody;
use crate::api::{
    ApiConfig, ApiMetrics, CertificateUser, HEAD_BYTES_HARD_MAX, HEADERS_MAX, OverTls, PARSER_FACTOR,
    too_many_connections,
};
use crate::etcd;
use crate::host::tasks::{Supervisor, Task, Tasks, spawn_for_request};
use crate::net::{
    self, Accepted, ActiveRequest, Activity, ClientConnection, ExceededLimit, GaugeGuard, Limiter, Listeners, Sweeper,
    TrackedConnection, Trust, WhenWoken,
};
use crate::tls::{NodeTls, Stream};

/// The time limit for receiving and answering the one request on a spare slot.
const SPARE_SLOT_TIMEOUT: Duration = Duration::from_secs(5);

/// On shutdown, an idle connection stays open this long, so that a request that was already sent gets its response.
/// Closing at once would leave the client without the outcome of a write.
pub(super) const LAST_REQUEST_TIME: Duration = Duration::from_millis(250);

/// What the accept loop needs of the service. The default suits a listener that serves only probes.
#[derive(Default)]
pub(super) struct ServiceSettings {
    /// Cancelled once this member was removed from its cluster.
    pub(super) removal: CancellationToken,
    pub(super) message_bytes_max: usize,
    /// Counts the memory of connections.
    pub(super) memory: Option<Limiter>,
    pub(super) supervisor: Supervisor,
}

fn count_rejection(metrics: &ApiMetrics, full: ExceededLimit) {
    match full {
        ExceededLimit::Total => metrics.rejected_total.inc(),
        ExceededLimit::Address => metrics.rejected_per_ip.inc(),
        ExceededLimit::Files => metrics.rejected_files.inc(),
    };
}

/// Accepts and serves connections until `shutdown`, then drains them. After `removal`, gRPC clients are turned away.
pub(super) async fn run<H, F>(
    (mut listeners, tls): (Listeners, Option<NodeTls>),
    handler: H,
    config: &ApiConfig,
    metrics: &ApiMetrics,
    is_memory_short: impl Fn() -> bool + Clone + Send + 'static,
    ServiceSettings { removal, message_bytes_max, memory, supervisor }: ServiceSettings,
    shutdown: CancellationToken,
) where
    H: Fn(Request, SlotKind, ClientConnection) -> F + Clone + Send + Sync + 'static,
    F: Future<Output = Response> + Send + 'static,
{
    let slots = SlotPool::new(config, memory);
    let connections = slots.tasks.clone();
    let refusal = too_many_connections();
    let sweeper = Sweeper::new(config.header_timeout, config.idle_timeout);
    let discard_limiter = Limiter::new(config.in_flight_max, ());
    let body_memory = SharedMemory::new(config.in_flight_bytes_max / 2, message_bytes_max);
    let service = Arc::new(ListenerState {
        handler,
        tls,
        slots,
        discard_limiter,
        body_memory,
        config: config.clone(),
        removal,
        shutdown: shutdown.clone(),
    });
    // Outlives `shutdown`, so that timeouts still apply to draining connections.
    let ended = CancellationToken::new();
    let sweeping = Tasks::new(TaskTracker::new(), ended.clone(), supervisor.clone());
    let inputs = (Arc::clone(&sweeper), ended.clone(), is_memory_short, metrics.stalled.clone());
    sweeping.spawn(Task::restarting("client timeouts", inputs, |(sweeper, ended, is_short, dropped)| async move {
        sweeper.run(ended, is_short, dropped).await;
    }));
    let admit = |accepted: Accepted| {
        let stream = &accepted.stream;
        let peer = accepted.from;
        let (taken, slot, full) = service.slots.take(peer.ip());
        if let Some(full) = full {
            count_rejection(metrics, full);
            tracing::debug!(%peer, ?full, "a client connection is over the limit");
        }
        let Some(taken) = taken else {
            // One non-blocking write is enough: the response is small and the socket's buffer is empty. A TLS client
            // could not read it, so it is sent only if plaintext is allowed.
            if accepted.allows_plaintext || service.tls.as_ref().is_none_or(NodeTls::allows_plaintext) {
                let _ = stream.try_write(&refusal);
            }
            return;
        };
        // Nagle's algorithm would delay small responses. A failure here costs only latency.
        let _ = stream.set_nodelay(true);
        net::limit_unsent(stream);
        let guards = (taken, GaugeGuard::new(metrics.connections.clone()));
        let overdue = metrics.timed_out.clone();
        let connection = connection(accepted, slot, sweeper.track(), Arc::clone(&service), ended.clone());
        spawn_for_request(&connections, async move {
            let _guards = guards;
            if let CloseReason::Overdue = connection.await {
                overdue.inc();
            }
        });
    };
    loop {
        let accepting = async {
            while let Some(accepted) = listeners.accept(&shutdown).await {
                admit(accepted);
            }
        };
        if !supervisor.must_restart("client listener", &shutdown, accepting).await {
            break;
        }
    }
    drop(listeners);
    connections.close();
    if tokio::time::timeout(config.drain_timeout, connections.wait()).await.is_err() {
        tracing::warn!(connections = connections.len(), "drain timeout passed; closing client connections");
    }
    ended.cancel();
    connections.wait().await;
    sweeping.wait().await;
}

/// How a connection ended.
enum CloseReason {
    /// Closed normally, by the client, after a protocol error, or to free the memory of a stalled response.
    Closed,
    /// A timeout of the connection expired.
    Overdue,
    /// The drain timeout expired.
    DrainTimeout,
}

/// The handler, limits and settings that all connections of a listener share.
struct ListenerState<H> {
    handler: H,
    tls: Option<NodeTls>,
    slots: SlotPool,
    /// Limits how many unread request bodies are discarded at a time.
    discard_limiter: Limiter,
    body_memory: Arc<SharedMemory>,
    config: ApiConfig,
    /// Cancelled once this member was removed from its cluster.
    removal: CancellationToken,
    shutdown: CancellationToken,
}

impl<H> ListenerState<H> {
    /// Runs the TLS handshake, if any. Returns the stream, its slot kind (`Plaintext` if it lacks required TLS), and
    /// the user in the client certificate.
    async fn handshake(
        &self,
        accepted: Accepted,
        slot: SlotKind,
    ) -> io::Result<(Stream, SlotKind, Option<CertificateUser>)> {
        let Accepted { stream, uses_tls, allows_plaintext, .. } = accepted;
        let Some(tls) = self.tls.as_ref().filter(|_| uses_tls) else { return Ok((stream.into(), slot, None)) };
        let (stream, user) = tls.accept_client(stream).await?;
        let is_allowed = stream.is_encrypted() || allows_plaintext || tls.allows_plaintext();
        Ok((stream, if is_allowed { slot } else { SlotKind::Plaintext }, user.map(CertificateUser)))
    }

    /// Returns once idle connections must close: [`LAST_REQUEST_TIME`] after shutdown begins.
    async fn shutdown_grace_elapsed(&self) {
        self.shutdown.cancelled().await;
        tokio::time::sleep(LAST_REQUEST_TIME).await;
    }
}

/// Adds what the TLS handshake has established to a request.
fn with_tls_facts(mut request: Request, user: Option<&CertificateUser>, is_tls: bool) -> Request {
    if let Some(user) = user {
        request.extensions_mut().insert(user.clone());
    }
    // Only the `Origin` check reads `OverTls`, so other requests skip the allocation of an extension.
    if is_tls && request.headers().contains_key(header::ORIGIN) {
        request.extensions_mut().insert(OverTls);
    }
    request
}

/// Returns once a connection without a regular slot has used up its time.
async fn slot_expired(slot: SlotKind) {
    match slot {
        SlotKind::Regular => std::future::pending().await,
        SlotKind::Spare | SlotKind::None | SlotKind::Plaintext => tokio::time::sleep(SPARE_SLOT_TIMEOUT).await,
    }
}

/// Returns once a connection must be closed, although it is still being served.
async fn interruption(
    overdue: impl Future<Output = ()>,
    activity: &Activity,
    slot: SlotKind,
    ended: &CancellationToken,
) -> CloseReason {
    tokio::select! {
        biased;
        () = overdue => CloseReason::Overdue,
        () = activity.stalled.cancelled() => CloseReason::Closed,
        () = slot_expired(slot) => CloseReason::Overdue,
        () = ended.cancelled() => CloseReason::DrainTimeout,
    }
}

/// Serves one connection.
async fn connection<H, F>(
    accepted: Accepted,
    slot: SlotKind,
    tracked: TrackedConnection,
    service: Arc<ListenerState<H>>,
    ended: CancellationToken,
) -> CloseReason
where
    H: Fn(Request, SlotKind, ClientConnection) -> F + Send + Sync + 'static,
    F: Future<Output = Response> + Send + 'static,
{
    let activity = &tracked.activity;
    let from = accepted.from;
    let ip = accepted.from.ip();
    let is_local = accepted.is_local();
    let is_unix = accepted.is_unix();
    let removal = &service.removal;
    let was_removed = service.removal.is_cancelled();
    let uses_http2 = AtomicBool::new(false);
    let serving = async {
        let opening = async {
            let (mut stream, slot, user) = service.handshake(accepted, slot).await?;
            let (first, is_http2) = http2::detect_http2(&mut stream, activity).await?;
            if let Some(tls) = service.tls.as_ref().filter(|_| slot == SlotKind::Plaintext && !first.is_empty()) {
                tls.log_plaintext_client(from);
            }
            let first = if is_http2 && was_removed { http2::await_request(&mut stream).await? } else { first };
            io::Result::Ok((stream, (slot, user), first, is_http2))
        };
        let (stream, (slot, user), first, is_http2) = tokio::select! {
            biased;
            opening = opening => opening?,
            // The client has not sent a request yet.
            () = service.shutdown_grace_elapsed() => return Ok(()),
        };
        let is_tls = stream.is_encrypted();
        let trust = match is_local {
            _ if stream.has_peer_certificate() => Trust::Proven,
            true if is_tls || is_unix => Trust::Proven,
            true => Trust::LocalPlaintext,
            false => Trust::Remote,
        };
        let client = ClientConnection { ip, trust };
        let io = MonitoredStream::new(stream, Arc::clone(activity), first, is_http2);
        let handler =
            |request: Request, slot| (service.handler)(with_tls_facts(request, user.as_ref(), is_tls), slot, client);
        match is_http2 {
            true => {
                uses_http2.store(true, Ordering::Relaxed);
                let ListenerState { slots, body_memory, shutdown, config, .. } = &*service;
                let idle_timeout = config.idle_timeout;
                let removal = (!was_removed).then_some(removal);
                let settings = http2::Settings { slots, body_memory, idle_timeout, removal, shutdown };
                Box::pin(http2::serve(io, (ip, slot), activity, settings, &handler)).await?;
            }
            false => http1(io, slot, activity, &service, &handler).await?,
        }
        Ok::<_, Box<dyn std::error::Error + Send + Sync>>(())
    };
    let overdue = async {
        activity.overdue.cancelled().await;
        // An overdue HTTP/2 connection gets a GOAWAY. Leave time to answer requests that the client sent before it.
        if uses_http2.load(Ordering::Relaxed) {
            tokio::time::sleep(service.config.header_timeout).await;
        }
    };
    let interrupted = pin!(interruption(overdue, activity, slot, &ended));
    tokio::select! {
        biased;
        // hyper has already responded to a client error, and network errors are routine, so neither is a warning.
        result = serving => {
            if let Err(error) = result {
                tracing::debug!(%error, "client connection failed");
            }
            if activity.overdue.is_cancelled() { CloseReason::Overdue } else { CloseReason::Closed }
        }
        reason = WhenWoken::new(interrupted) => reason,
    }
}

/// Serves HTTP/1.1 until the connection ends. On shutdown, the request in flight is completed first.
async fn http1<S, H, F>(
    io: MonitoredStream,
    slot: SlotKind,
    activity: &Arc<Activity>,
    service: &ListenerState<S>,
    handler: &H,
) -> hyper::Result<()>
where
    H: Fn(Request, SlotKind) -> F,
    F: Future<Output = Response>,
{
    let unread = UnreadBody::default();
    let answering = service_fn(|request: hyper::Request<hyper::body::Incoming>| {
        let active = ActiveRequest::begin(activity);
        let is_long_call = etcd::FrontEnd::is_long_gateway_call(&request);
        activity.set_long_call(is_long_call);
        let expects_continue = request.headers().contains_key(header::EXPECT);
        let answer = handler(request.map(|body| unread.lend(body)), slot);
        let unread = &unread;
        async move {
            let mut response = answer.await;
            // After `Expect: 100-continue` the client may or may not send the body, so the start of its next request
            // can't be found.
            if (expects_continue && unread.is_left()) || service.shutdown.is_cancelled() {
                response.headers_mut().insert(header::CONNECTION, HeaderValue::from_static("close"));
            }
            drop(active);
            Ok::<_, !>(response.map(|body| TrackedBody::http1(body, Arc::clone(activity), is_long_call)))
        }
    });
    let http = http1::Builder::new()
        // The sweeper enforces this timeout, without a timer for each request.
        .header_read_timeout(None)
        .keep_alive(slot == SlotKind::Regular)
        .max_headers(HEADERS_MAX * PARSER_FACTOR)
        .max_header_size(HEAD_BYTES_HARD_MAX)
        .max_buf_size(HEAD_BYTES_HARD_MAX)
        // A client that has sent all it wants to send may close its side and still read the answer.
        .half_close(true)
        .serve_connection(io, answering);
    let discarding = unread.discard(activity, service.config.body_timeout, &service.discard_limiter);
    let grace_elapsed = service.shutdown_grace_elapsed();
    tokio::pin!(http, discarding, grace_elapsed);
    let mut draining = false;
    loop {
        tokio::select! {
            biased;
            result = http.as_mut() => return result,
            () = grace_elapsed.as_mut(), if !draining => {
                draining = true;
                http.as_mut().graceful_shutdown();
            }
            never = discarding.as_mut() => match never {},
        }
    }
}

#[cfg(test)]
mod tests;
