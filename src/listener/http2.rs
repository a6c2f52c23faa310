//! HTTP/2 on the client listener: negotiated by TLS, or with prior knowledge (RFC 9113 §3.3).
//!
//! The limits are those of HTTP/1.1. Each request holds a connection slot until its response is sent. A connection that
//! neither sends requests nor reads responses is closed, even if it sends other frames.
//!
//! gRPC differs: its calls share slots, and its streams can be silent for hours. A connection that has carried a call
//! is kept for as long as the client answers pings.
//!
//! Each request has a task, so that the requests of one connection use all serving threads. Ending the task resets its
//! stream. Only a large response needs a token for that, so the token is created on demand.

use std::cell::OnceCell;
use std::future::{Future, poll_fn};
use std::net::IpAddr;
use std::pin::{Pin, pin};
use std::sync::{Arc, OnceLock, Weak};
use std::task::Poll;
use std::time::Duration;

use axum::extract::Request;
use axum::response::Response;
use bytes::Bytes;
use futures::FutureExt;
use futures::future::OptionFuture;
use hyper::server::conn::http2;
use hyper::service::service_fn;
use hyper_util::rt::TokioTimer;
use parking_lot::Mutex;
use tokio::io::AsyncReadExt;
use tokio_util::sync::{CancellationToken, WaitForCancellationFutureOwned};
use tokio_util::task::{AbortOnDropHandle, TaskTracker};

use super::accept::LAST_REQUEST_TIME;
use super::authority::AuthorityFilter;
use super::connection::{BatchingStream, MonitoredStream, TrackedBody};
use super::read_ahead::{ReadAhead, SharedMemory};
use super::slots::{RequestSlot, SharedSlots, SlotKind, SlotPool};
use crate::api::{HEAD_BYTES_HARD_MAX, add_date};
use crate::etcd;
use crate::host::tasks::spawn_for_request;
use crate::net::{ActiveRequest, Activity, WhenWoken};
use crate::tls::Stream;

/// The connection preface that every HTTP/2 client sends first.
const PREFACE: [u8; 24] = *b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

/// The most requests of one connection at a time. Kubernetes' API server has up to 600 requests in flight by default.
const STREAMS_MAX: u32 = 4_096;

/// The flow-control window of a request. Every message of etcd's API fits, and so takes one round trip. `read_ahead`
/// takes the data as it arrives, so the windows bound no memory.
const STREAM_WINDOW_BYTES: u32 = 8 * 1024 * 1024;

/// The flow-control window of a connection. `h2` allows one unread small frame per 512 bytes of window: here 131,072
/// frames, which is more than one poll of a [`BatchingStream`] reads.
const CONNECTION_WINDOW_BYTES: u32 = 64 * 1024 * 1024;

/// A response is not polled for more while this many of its bytes are unsent.
const SEND_BUFFER_BYTES: usize = 32 * 1024;

/// How long [`await_request`] waits, and the most bytes that it reads.
const FIRST_REQUEST_TIME: Duration = Duration::from_secs(1);
const OPENING_BYTES_MAX: usize = 4 * 1024;

/// The type of the frame that begins a request.
const HEADERS_FRAME: u8 = 1;

/// Reads enough of a connection to detect HTTP/2. Returns the bytes read, and whether it is HTTP/2.
pub(super) async fn detect_http2(stream: &mut Stream, activity: &Activity) -> std::io::Result<(Bytes, bool)> {
    let mut first = [0; PREFACE.len()];
    let mut received = 0;
    while received < first.len() && first[..received] == PREFACE[..received] {
        match stream.read(&mut first[received..]).await? {
            0 => break,
            more => received += more,
        }
        activity.bytes_received();
    }
    Ok((Bytes::copy_from_slice(&first[..received]), first == PREFACE))
}

/// Reads from the preface to the start of the first request, and returns all bytes of the connection so far.
///
/// This makes a removed member look stopped to gRPC's load balancers: they wait for the server's SETTINGS before they
/// use a connection. Clients of the HTTP API send their request at once, and still get the reason.
pub(super) async fn await_request(stream: &mut Stream) -> std::io::Result<Bytes> {
    let reading = async {
        let mut received = PREFACE.to_vec();
        loop {
            let mut head = [0_u8; 9];
            stream.read_exact(&mut head).await?;
            received.extend_from_slice(&head);
            let start = received.len();
            let size = u32::from_be_bytes([0, head[0], head[1], head[2]]) as usize;
            if head[3] == HEADERS_FRAME || start + size > OPENING_BYTES_MAX {
                return std::io::Result::Ok(Bytes::from(received));
            }
            received.resize(start + size, 0);
            stream.read_exact(&mut received[start..]).await?;
        }
    };
    Box::pin(tokio::time::timeout(FIRST_REQUEST_TIME, reading)).await?
}

/// The limits and settings that the HTTP/2 connections of a listener share.
pub(super) struct Settings<'a> {
    pub(super) slots: &'a SlotPool,
    pub(super) body_memory: &'a Arc<SharedMemory>,
    pub(super) idle_timeout: Duration,
    /// Cancelled once this member is removed; `None` for a connection that began after that.
    pub(super) removal: Option<&'a CancellationToken>,
    pub(super) shutdown: &'a CancellationToken,
}

/// What a request holds until its response is sent.
pub(super) struct OpenRequest {
    _slot: RequestSlot,
    /// Its reference count is the number of open requests of the connection, plus one.
    _counted: Arc<()>,
}

/// Serves a connection to its end. On shutdown, on removal, or once it is overdue, the client is asked to send no more
/// requests.
pub(super) async fn serve<H, F>(
    io: MonitoredStream,
    (ip, connection_slot): (IpAddr, SlotKind),
    activity: &Arc<Activity>,
    Settings { slots, body_memory, idle_timeout, removal, shutdown }: Settings<'_>,
    handler: &H,
) -> Result<(), Box<dyn std::error::Error + Send + Sync>>
where
    H: Fn(Request, SlotKind) -> F,
    F: Future<Output = Response> + Send + 'static,
{
    let shared_slots = SharedSlots::default();
    let kept_alive = OnceLock::new();
    let open = Arc::new(());
    let bodies = ReadAhead::new(Arc::clone(body_memory));
    let service = service_fn(|request: hyper::Request<hyper::body::Incoming>| {
        let active = ActiveRequest::begin(activity);
        let activity = Arc::clone(activity);
        let is_grpc = etcd::FrontEnd::is_grpc(&request);
        let is_call = is_grpc || etcd::FrontEnd::is_long_gateway_call(&request);
        let (taken, slot) = if is_call && connection_slot == SlotKind::Regular {
            kept_alive.get_or_init(|| ActiveRequest::begin(&activity));
            shared_slots.take(slots, ip)
        } else {
            let (taken, slot, _) = slots.take(ip);
            (RequestSlot::Own(taken), if connection_slot == SlotKind::Plaintext { connection_slot } else { slot })
        };
        let taken = OpenRequest { _slot: taken, _counted: Arc::clone(&open) };
        let (head, body) = request.into_parts();
        let body = bodies.body(body, || etcd::FrontEnd::needs_no_credentials(head.uri.path()));
        handler(Request::from_parts(head, body), slot).map(move |mut response| {
            drop(active);
            if !is_grpc {
                add_date(&mut response);
            }
            Ok::<_, !>(response.map(|body| TrackedBody::http2(body, activity, taken)))
        })
    });
    let streams = Streams::new(slots.tasks.clone());
    let open_requests = || Arc::strong_count(&open) - 1;
    let io = BatchingStream::new(io);
    let http = builder(streams.executor(), idle_timeout).serve_connection(AuthorityFilter::new(io.clone()), service);
    tokio::pin!(http);
    let closing = pin!(async {
        tokio::select! {
            biased;
            () = shutdown.cancelled() => {}
            Some(()) = OptionFuture::from(removal.map(CancellationToken::cancelled)) => {}
            () = activity.overdue.cancelled() => {}
        }
    });
    tokio::select! {
        biased;
        result = streams.drive(bodies.drive(io.drive(http.as_mut(), open_requests)), open_requests) => return Ok(result??),
        () = WhenWoken::new(closing) => {}
    }
    http.as_mut().graceful_shutdown();
    // A client may not be reading an idle connection, so the server does not wait for it to acknowledge the GOAWAY.
    let unused = async {
        loop {
            tokio::time::sleep(LAST_REQUEST_TIME).await;
            if open_requests() == 0 && io.is_flushed() {
                return;
            }
        }
    };
    tokio::select! {
        biased;
        result = streams.drive(bodies.drive(io.drive(http, open_requests)), open_requests) => Ok(result??),
        () = unused => Ok(()),
    }
}

fn builder(executor: StreamExecutor, idle_timeout: Duration) -> http2::Builder<StreamExecutor> {
    let mut builder = http2::Builder::new(executor);
    builder
        .max_concurrent_streams(STREAMS_MAX)
        // A client may cancel all its requests at once, for example when they time out during a stall of this node.
        .max_pending_accept_reset_streams(STREAMS_MAX as usize)
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        .max_send_buf_size(SEND_BUFFER_BYTES)
        .max_header_list_size(HEAD_BYTES_HARD_MAX as u32)
        .timer(TokioTimer::new())
        .keep_alive_interval(idle_timeout * 2 / 5)
        .keep_alive_timeout(idle_timeout)
        .auto_date_header(false);
    builder
}

tokio::task_local! {
    static RESET: OnceCell<CancellationToken>;
}

/// A token that resets the stream of the current task. `None` on HTTP/1.1.
pub(super) fn reset_token() -> Option<CancellationToken> {
    RESET.try_with(|reset| reset.get_or_init(CancellationToken::new).clone()).ok()
}

/// Owns the tasks, and cancels them when it is dropped.
pub(super) struct Streams(Arc<Tasks>);

struct Tasks {
    tracker: TaskTracker,
    handles: Mutex<Vec<AbortOnDropHandle<()>>>,
}

impl Streams {
    pub(super) fn new(tracker: TaskTracker) -> Self {
        Self(Arc::new(Tasks { tracker, handles: Mutex::default() }))
    }

    pub(super) fn executor(&self) -> StreamExecutor {
        StreamExecutor(Arc::downgrade(&self.0))
    }

    /// Runs the connection, and frees the finished tasks whenever they outnumber the `open` requests.
    pub(super) async fn drive<F: Future>(&self, connection: F, open: impl Fn() -> usize) -> F::Output {
        let mut connection = pin!(connection);
        poll_fn(|cx| {
            let output = connection.as_mut().poll(cx);
            let mut handles = self.0.handles.lock();
            if handles.len() > 2 * open() {
                handles.retain(|handle| !handle.is_finished());
            }
            output
        })
        .await
    }
}

/// Starts the tasks. hyper gives each task a clone, so the reference is weak.
#[derive(Clone)]
pub(super) struct StreamExecutor(Weak<Tasks>);

impl<F: Future<Output = ()> + Send + 'static> hyper::rt::Executor<F> for StreamExecutor {
    fn execute(&self, stream: F) {
        let Some(tasks) = self.0.upgrade() else { return };
        // Boxed, because Tokio copies a task's future several times.
        let mut stream = Box::pin(stream);
        let mut reset: Option<Pin<Box<WaitForCancellationFutureOwned>>> = None;
        let until_reset = poll_fn(move |cx| {
            if stream.as_mut().poll(cx).is_ready() {
                return Poll::Ready(());
            }
            if reset.is_none() {
                reset = RESET.with(|token| Some(Box::pin(token.get()?.clone().cancelled_owned())));
            }
            reset.as_mut().map_or(Poll::Pending, |reset| reset.as_mut().poll(cx))
        });
        let task = spawn_for_request(&tasks.tracker, RESET.scope(OnceCell::new(), until_reset));
        tasks.handles.lock().push(AbortOnDropHandle::new(task));
    }
}

#[cfg(test)]
mod tests {
    use std::future::pending;

    use hyper::rt::Executor;
    use tokio::sync::oneshot;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_task_ends_on_its_own_reset_or_with_the_connection_and_is_then_freed() {
        let tracker = TaskTracker::new();
        let (sender, token) = oneshot::channel();
        let streams = Streams::new(tracker.clone());
        let executor = streams.executor();
        let others_have_run = || tokio::time::sleep(std::time::Duration::from_secs(1));
        executor.execute(async {});
        executor.execute(pending());
        executor.execute(async {
            tokio::task::yield_now().await;
            sender.send(reset_token()).unwrap();
            pending::<()>().await;
        });
        token.await.unwrap().unwrap().cancel();
        others_have_run().await;
        streams.drive(async {}, || 1).await;
        assert_eq!((tracker.len(), streams.0.handles.lock().len()), (1, 1));
        drop(streams);
        others_have_run().await;
        assert!(tracker.is_empty());
    }
}
