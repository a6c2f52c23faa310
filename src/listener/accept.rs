//! The accept loop, on hyper's HTTP/1.1 and HTTP/2. It is our own because ready-made loops set no timeouts.
//!
//! Connections are limited in total, per address and by the file limit, and every phase has a timeout. The TLS
//! handshake counts towards the timeout of the first request. A connection over the limit gets a spare slot if one is
//! free. It can then send one request: health checks and admin requests are served, and others get an error instead of
//! a reset.
//!
//! On shutdown, no connection is accepted, and requests in flight can finish until the drain timeout.

use std::convert::Infallible;
use std::future::Future;
use std::io;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use axum::extract::Request;
use axum::response::Response;
use http::header::{self, HeaderValue};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use tokio::net::{TcpListener, TcpStream};
use tokio_util::sync::CancellationToken;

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
use crate::net::{self, ActiveRequest, Activity, ExceededLimit, GaugeGuard, Limiter, Sweeper, TrackedConnection};
use crate::tls::{NodeTls, Stream};

/// The longest that one request on a spare seat may take, in coming and in being answered.
const SPARE_TIME: Duration = Duration::from_secs(5);

/// On shutdown an idle connection stays open for so long: what is on its way already is answered, as the last of that connection.
/// To hang up at once would leave a client without an answer to a write.
pub(super) const LAST_REQUEST_TIME: Duration = Duration::from_millis(250);

/// The loop itself, for any handler.
pub(super) async fn run<H, F>(
    (listener, tls): (TcpListener, Option<NodeTls>),
    handler: H,
    config: &ApiConfig,
    metrics: &ApiMetrics,
    is_memory_short: impl Fn() -> bool + Send + 'static,
    shutdown: CancellationToken,
) where
    H: Fn(Request, SlotKind, IpAddr) -> F + Clone + Send + Sync + 'static,
    F: Future<Output = Response> + Send + 'static,
{
    let slots = SlotPool::new(config);
    let connections = slots.tasks.clone();
    let refusal = too_many_connections();
    let sweeper = Sweeper::new(config.header_timeout, config.idle_timeout);
    let rests = Limiter::new(config.in_flight_max, ());
    let body_memory = SharedMemory::new(config.in_flight_bytes_max / 2);
    let service = Arc::new(Shared {
        handler,
        tls,
        slots,
        rests,
        body_memory,
        config: config.clone(),
        shutdown: shutdown.clone(),
    });
    // Outlives `shutdown`: connections that drain are still looked after.
    let ended = CancellationToken::new();
    #[expect(clippy::disallowed_methods, reason = "awaited below, after the connections that it monitors")]
    let sweeping = tokio::spawn({
        let (sweeper, ended, dropped) = (Arc::clone(&sweeper), ended.clone(), metrics.stalled.clone());
        async move { sweeper.run(ended, is_memory_short, dropped).await }
    });
    while let Some((stream, peer)) = net::accept(&listener, &shutdown).await {
        let (taken, slot, full) = service.slots.take(peer.ip());
        if let Some(full) = full {
            match full {
                ExceededLimit::Total => metrics.rejected_total.inc(),
                ExceededLimit::Address => metrics.rejected_per_ip.inc(),
                ExceededLimit::Files => metrics.rejected_files.inc(),
            };
            tracing::debug!(%peer, ?full, "a client connection is over the limit");
        }
        let Some(taken) = taken else {
            // One try, no waiting: the answer is small, and the socket's buffer empty. Where it had to be encrypted it is not understood.
            if service.tls.as_ref().is_none_or(NodeTls::allows_plaintext) {
                let _ = stream.try_write(&refusal);
            }
            continue;
        };
        // Without it small answers would wait for the client's acknowledgements; without success they just do.
        let _ = stream.set_nodelay(true);
        net::limit_unsent(&stream);
        let guards = (taken, GaugeGuard::new(metrics.connections.clone()));
        let overdue = metrics.timed_out.clone();
        let connection = connection(stream, peer.ip(), slot, sweeper.track(), Arc::clone(&service), ended.clone());
        connections.spawn(async move {
            let _guards = guards;
            if let CloseReason::Overdue = connection.await {
                overdue.inc();
            }
        });
    }
    drop(listener);
    connections.close();
    if tokio::time::timeout(config.drain_timeout, connections.wait()).await.is_err() {
        tracing::warn!(connections = connections.len(), "drain timeout passed; closing client connections");
    }
    ended.cancel();
    connections.wait().await;
    let _ = sweeping.await;
}

/// How a connection ended.
enum CloseReason {
    /// By itself, by the client, by an error of the protocol, or to free the memory of a stalled response.
    Closed,
    /// A limit of time was passed.
    Overdue,
    /// The drain timeout was passed.
    CutOff,
}

/// What all connections of a listener are served with.
struct Shared<H> {
    handler: H,
    tls: Option<NodeTls>,
    slots: SlotPool,
    /// How many rests of bodies are dropped at a time.
    rests: Limiter,
    body_memory: Arc<SharedMemory>,
    config: ApiConfig,
    shutdown: CancellationToken,
}

impl<H> Shared<H> {
    /// Takes a connection as it begins, encrypted or not, with the seat that is left to it and the user in its certificate.
    async fn handshake(
        &self,
        stream: TcpStream,
        slot: SlotKind,
    ) -> io::Result<(Stream, SlotKind, Option<CertificateUser>)> {
        let Some(tls) = &self.tls else { return Ok((stream.into(), slot, None)) };
        let (stream, user) = tls.accept_client(stream).await?;
        let is_welcome = stream.is_encrypted() || tls.allows_plaintext();
        Ok((stream, if is_welcome { slot } else { SlotKind::Plaintext }, user.map(CertificateUser)))
    }

    /// Waits until nobody is waited for any more who asks nothing.
    async fn hangs_up(&self) {
        self.shutdown.cancelled().await;
        tokio::time::sleep(LAST_REQUEST_TIME).await;
    }
}

/// Adds what the TLS handshake has established to a request.
fn with_tls_facts(mut request: Request, user: Option<&CertificateUser>, is_tls: bool) -> Request {
    if let Some(user) = user {
        request.extensions_mut().insert(user.clone());
    }
    // Only browsers' requests need it, and an extension allocates.
    if is_tls && request.headers().contains_key(header::ORIGIN) {
        request.extensions_mut().insert(OverTls);
    }
    request
}

/// Serves one connection.
async fn connection<H, F>(
    stream: TcpStream,
    ip: IpAddr,
    slot: SlotKind,
    tracked: TrackedConnection,
    service: Arc<Shared<H>>,
    ended: CancellationToken,
) -> CloseReason
where
    H: Fn(Request, SlotKind, IpAddr) -> F + Send + Sync + 'static,
    F: Future<Output = Response> + Send + 'static,
{
    let activity = &tracked.activity;
    let uses_http2 = AtomicBool::new(false);
    let serving = async {
        let opening = async {
            let (mut stream, slot, user) = service.handshake(stream, slot).await?;
            let (first, is_http2) = http2::detect_http2(&mut stream, activity).await?;
            io::Result::Ok((stream, (slot, user), first, is_http2))
        };
        let (stream, (slot, user), first, is_http2) = tokio::select! {
            biased;
            opening = opening => opening?,
            // Nothing was asked for yet.
            () = service.hangs_up() => return Ok(()),
        };
        let is_tls = stream.is_encrypted();
        let io = MonitoredStream::new(stream, Arc::clone(activity), first, is_http2);
        let handler =
            |request: Request, slot| (service.handler)(with_tls_facts(request, user.as_ref(), is_tls), slot, ip);
        match is_http2 {
            true => {
                uses_http2.store(true, Ordering::Relaxed);
                let Shared { slots, body_memory, shutdown, config, .. } = &*service;
                let settings = http2::Settings { slots, body_memory, idle_timeout: config.idle_timeout, shutdown };
                Box::pin(http2::serve(io, (ip, slot), activity, settings, &handler)).await?;
            }
            false => http1(io, slot, activity, &service, &handler).await?,
        }
        Ok::<_, Box<dyn std::error::Error + Send + Sync>>(())
    };
    let out_of_time = async {
        match slot {
            SlotKind::Regular => std::future::pending().await,
            SlotKind::Spare | SlotKind::None | SlotKind::Plaintext => tokio::time::sleep(SPARE_TIME).await,
        }
    };
    let overdue = async {
        activity.overdue.cancelled().await;
        // The client was asked to use another connection. A request that it had sent by then is still answered.
        if uses_http2.load(Ordering::Relaxed) {
            tokio::time::sleep(service.config.header_timeout).await;
        }
    };
    tokio::select! {
        biased;
        // What the client did wrong is told by hyper's own answer; what the network did is nobody's fault.
        result = serving => {
            if let Err(error) = result {
                tracing::debug!(%error, "client connection failed");
            }
            if activity.overdue.is_cancelled() { CloseReason::Overdue } else { CloseReason::Closed }
        }
        () = overdue => CloseReason::Overdue,
        () = activity.stalled.cancelled() => CloseReason::Closed,
        () = out_of_time => CloseReason::Overdue,
        () = ended.cancelled() => CloseReason::CutOff,
    }
}

/// Serves HTTP/1.1 to the end of the connection; on shutdown until the request at work is answered.
async fn http1<S, H, F>(
    io: MonitoredStream,
    slot: SlotKind,
    activity: &Arc<Activity>,
    service: &Shared<S>,
    handler: &H,
) -> hyper::Result<()>
where
    H: Fn(Request, SlotKind) -> F,
    F: Future<Output = Response>,
{
    let unread = UnreadBody::default();
    let answering = service_fn(|request: hyper::Request<hyper::body::Incoming>| {
        let work = ActiveRequest::begin(activity);
        let is_long_call = etcd::FrontEnd::is_long_gateway_call(&request);
        activity.set_long_call(is_long_call);
        let waits = request.headers().contains_key(header::EXPECT);
        let answer = handler(request.map(|body| unread.lend(body)), slot);
        let unread = &unread;
        async move {
            let mut response = answer.await;
            // Nobody knows whether the body will come now, so what comes next on this connection can't be read.
            if (waits && unread.is_left()) || service.shutdown.is_cancelled() {
                response.headers_mut().insert(header::CONNECTION, HeaderValue::from_static("close"));
            }
            drop(work);
            Ok::<_, Infallible>(response.map(|body| TrackedBody::http1(body, Arc::clone(activity), is_long_call)))
        }
    });
    let http = http1::Builder::new()
        // The sweep does what this timer does, without one per request.
        .header_read_timeout(None)
        .keep_alive(slot == SlotKind::Regular)
        .max_headers(HEADERS_MAX * PARSER_FACTOR)
        .max_header_size(HEAD_BYTES_HARD_MAX)
        .max_buf_size(HEAD_BYTES_HARD_MAX)
        // A client that has sent all it wants to send may close its side and still read the answer.
        .half_close(true)
        .serve_connection(io, answering);
    let discarding = unread.discard(activity, service.config.body_timeout, &service.rests);
    let hanging_up = service.hangs_up();
    tokio::pin!(http, discarding, hanging_up);
    let mut draining = false;
    loop {
        tokio::select! {
            biased;
            result = http.as_mut() => return result,
            () = hanging_up.as_mut(), if !draining => {
                draining = true;
                http.as_mut().graceful_shutdown();
            }
            never = discarding.as_mut() => match never {},
        }
    }
}

#[cfg(test)]
mod tests;
