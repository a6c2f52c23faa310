//! HTTP/2 on the client listener: negotiated by TLS, or with prior knowledge (RFC 9113 §3.3).
//!
//! The limits are those of HTTP/1.1. Each request holds a connection slot until its response is sent. A connection that
//! neither sends requests nor reads responses is closed, even if it sends other frames.

use std::convert::Infallible;
use std::future::Future;
use std::net::IpAddr;
use std::sync::Arc;

use axum::body::Body;
use axum::extract::Request;
use axum::response::Response;
use bytes::Bytes;
use http_body_util::BodyExt;
use hyper::server::conn::http2;
use hyper::service::service_fn;
use tokio::io::AsyncReadExt;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::connection::{MonitoredStream, TrackedBody};
use super::slots::{SlotGuard, SlotKind, SlotPool};
use crate::api::HEAD_BYTES_HARD_MAX;
use crate::net::{ActiveRequest, Activity};
use crate::tls::Stream;

/// What every client begins with that speaks HTTP/2.
const PREFACE: [u8; 24] = *b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

/// The most requests of one connection at a time.
const STREAMS_MAX: u32 = 100;

/// The most bytes of bodies that a connection may send before they are asked for: what HTTP/1.1 reads ahead.
const WINDOW_BYTES: u32 = HEAD_BYTES_HARD_MAX as u32;

tokio::task_local! {
    /// Ends the task of the stream that is being served, which resets the stream.
    static RESET: CancellationToken;
}

/// Reads enough of a connection to detect HTTP/2. Returns the bytes read, and whether it is HTTP/2.
pub(super) async fn detect_http2(stream: &mut Stream, activity: &Activity) -> std::io::Result<(Bytes, bool)> {
    let mut first = [0; PREFACE.len()];
    let mut came = 0;
    while came < first.len() && first[..came] == PREFACE[..came] {
        match stream.read(&mut first[came..]).await? {
            0 => break,
            more => came += more,
        }
        activity.bytes_received();
    }
    Ok((Bytes::copy_from_slice(&first[..came]), first == PREFACE))
}

/// Serves a connection to its end; on `shutdown` until its requests are answered. Each takes a seat of its own, unless the
/// connection came in the clear where it must not.
pub(super) async fn serve<H, F>(
    io: MonitoredStream,
    (ip, of_connection): (IpAddr, SlotKind),
    activity: &Arc<Activity>,
    slots: &SlotPool,
    handler: &H,
    shutdown: &CancellationToken,
) -> hyper::Result<()>
where
    H: Fn(Request, SlotKind) -> F,
    F: Future<Output = Response> + Send + 'static,
{
    let service = service_fn(|request: hyper::Request<hyper::body::Incoming>| {
        let (work, activity) = (ActiveRequest::begin(activity), Arc::clone(activity));
        let (taken, slot, _) = slots.take(ip);
        let slot = if of_connection == SlotKind::Plaintext { of_connection } else { slot };
        let answer = handler(request.map(Body::new), slot);
        async move {
            let response = answer.await;
            drop(work);
            let taken = Arc::new(taken);
            let held = move |data| Bytes::from_owner(InFlightBytes { data, _taken: Arc::clone(&taken) });
            let response = response.map(|body| Body::new(body.map_frame(move |frame| frame.map_data(&held))));
            let reset = RESET.try_with(CancellationToken::clone).ok();
            Ok::<_, Infallible>(response.map(|body| TrackedBody::new(body, activity, reset)))
        }
    });
    let end = CancellationToken::new();
    let _ends_with_the_connection = end.clone().drop_guard();
    let http = http2::Builder::new(Streams { tasks: slots.tasks.clone(), end })
        .max_concurrent_streams(STREAMS_MAX)
        .initial_stream_window_size(WINDOW_BYTES)
        .initial_connection_window_size(WINDOW_BYTES)
        .max_header_list_size(HEAD_BYTES_HARD_MAX as u32)
        .serve_connection(io, service);
    tokio::pin!(http);
    tokio::select! {
        biased;
        result = http.as_mut() => return result,
        () = shutdown.cancelled() => http.as_mut().graceful_shutdown(),
    }
    http.await
}

/// Runs the requests of one connection beside each other, and none of them longer than the connection.
#[derive(Clone)]
struct Streams {
    tasks: TaskTracker,
    end: CancellationToken,
}

impl<F: Future<Output = ()> + Send + 'static> hyper::rt::Executor<F> for Streams {
    fn execute(&self, stream: F) {
        let reset = self.end.child_token();
        drop(self.tasks.spawn(RESET.scope(reset.clone(), reset.run_until_cancelled_owned(stream))));
    }
}

/// Response bytes that hold the slot of their request until they are sent.
struct InFlightBytes {
    data: Bytes,
    _taken: Arc<Option<SlotGuard>>,
}

impl AsRef<[u8]> for InFlightBytes {
    fn as_ref(&self) -> &[u8] {
        &self.data
    }
}
