//! Moves the request bodies of an HTTP/2 connection out of `h2` as they arrive, into memory that is counted.
//!
//! `h2` keeps unread data outside our limits, and closes a connection that has too many small unread frames. So the
//! connection's task takes all data after each poll, and joins small frames. Flow control then never holds a client
//! back: the windows can be large, and a request that is not read blocks no other. A request that runs too far ahead of
//! its handler fails alone.
//!
//! Each connection has some memory of its own, and all share [`SharedMemory`]. When that is full, the request whose
//! handler has not read for the longest time fails, so unread requests cannot shut out those that are read.

use std::collections::{BTreeMap, VecDeque};
use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, Waker};

use axum::BoxError;
use axum::body::Body;
use bytes::Bytes;
use futures::future::{AbortHandle, BoxFuture, abortable};
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use http_body::{Body as _, Frame, SizeHint};
use http_body_util::BodyExt;
use hyper::body::Incoming;
use parking_lot::Mutex;

use crate::api::OverloadReason;
use crate::net::{Limiter, Permit};

/// The most unread bytes of one request: the largest body of the HTTP API, or a million keepalives.
const REQUEST_BYTES_MAX: usize = 17 * 1024 * 1024;

/// Each connection may have this many unread bytes without using the shared memory.
const CONNECTION_BYTES: usize = 256 * 1024;

/// Frames are joined into chunks of this size, which is also the largest frame.
const CHUNK_BYTES: usize = 16 * 1024;

/// So many bytes of a request always fit, whatever the other requests of its connection hold.
const FIRST_BYTES: usize = 4 * 1024;

/// The memory for unread data that the connections of a listener share. Request bodies that handlers have read are
/// counted apart.
pub(super) struct SharedMemory {
    bytes: Limiter,
    /// [`REQUEST_BYTES_MAX`], or more if a message of etcd's API can be larger.
    request_bytes_max: usize,
    /// The request buffers that use the shared memory, least recently read first.
    users: Mutex<BTreeMap<u64, Weak<Mutex<Buffer>>>>,
    next_position: AtomicU64,
}

impl SharedMemory {
    /// The largest message of etcd's API always fits.
    pub(super) fn new(bytes: usize, message_bytes_max: usize) -> Arc<Self> {
        // Chunks have spare capacity.
        let one_message = message_bytes_max + CONNECTION_BYTES;
        Arc::new(Self {
            bytes: Limiter::new(bytes.max(one_message), ()),
            request_bytes_max: REQUEST_BYTES_MAX.max(one_message),
            users: Mutex::default(),
            next_position: AtomicU64::new(0),
        })
    }

    /// Fails the request that has been unread for longest, if there is one. The caller must not hold the lock of a
    /// buffer.
    fn fail_oldest(&self) -> bool {
        let Some((_, oldest)) = self.users.lock().pop_first() else { return false };
        if let Some(oldest) = oldest.upgrade() {
            oldest.lock().fail();
        }
        true
    }
}

/// The unfinished request bodies of one connection.
pub(super) struct ReadAhead {
    transfers: Mutex<FuturesUnordered<BoxFuture<'static, ()>>>,
    own: Limiter,
    shared: Arc<SharedMemory>,
}

impl ReadAhead {
    pub(super) fn new(shared: Arc<SharedMemory>) -> Self {
        Self { transfers: Mutex::default(), own: Limiter::new(CONNECTION_BYTES, ()), shared }
    }

    /// The body for a handler. A request that needs no credentials must not use the shared memory.
    pub(super) fn body(&self, mut incoming: Incoming, needs_no_credentials: impl FnOnce() -> bool) -> Body {
        if incoming.is_end_stream() {
            return Body::empty();
        }
        let size = incoming.size_hint();
        let first = incoming.frame().now_or_never();
        let has_more = matches!(first, Some(Some(Ok(_)))) && !incoming.is_end_stream();
        let second = has_more.then(|| incoming.frame().now_or_never()).flatten();
        let is_empty = |frame: &Option<hyper::Result<_>>| matches!(frame, Some(Ok(frame)) if Frame::data_ref(frame).is_some_and(Bytes::is_empty));
        // Most requests arrive in one frame, together with their head. Some clients end them with an empty frame.
        if let Some(Some(Ok(frame))) = &first
            && let Some(data) = frame.data_ref()
            && second.as_ref().is_none_or(is_empty)
            && incoming.is_end_stream()
        {
            return Body::from(data.clone());
        }
        let shared = (!needs_no_credentials()).then(|| Arc::clone(&self.shared));
        let buffer = Buffer::new(self.own.clone(), shared);
        let filled = Arc::clone(&buffer);
        let (transfer, abort) = abortable(async move {
            if first.into_iter().chain(second).all(|frame| receive(&filled, frame)) {
                while receive(&filled, incoming.frame().await) {}
            }
        });
        self.transfers.lock().push(transfer.map(drop).boxed());
        Body::new(BufferedBody { buffer, left: size.exact(), abort })
    }

    /// Runs a connection, and takes the data that it has received.
    pub(super) async fn drive<F: Future>(&self, connection: F) -> F::Output {
        let mut connection = pin!(connection);
        poll_fn(|cx| {
            let output = connection.as_mut().poll(cx);
            while let Poll::Ready(Some(())) = self.transfers.lock().poll_next_unpin(cx) {}
            output
        })
        .await
    }
}

/// Adds a frame to a buffer, and returns whether more frames are wanted. Trailers are dropped.
fn receive(buffer: &Mutex<Buffer>, frame: Option<hyper::Result<Frame<Bytes>>>) -> bool {
    match frame {
        Some(Ok(frame)) => {
            let mut data = frame.data_ref().map_or(&[][..], |data| data);
            loop {
                let Err(full) = buffer.lock().append(&mut data) else { break };
                if !full.is_some_and(|shared| shared.fail_oldest()) {
                    buffer.lock().fail();
                }
            }
        }
        Some(Err(error)) => buffer.lock().finish(Err(error.into())),
        None => buffer.lock().finish(Ok(())),
    }
    let mut buffer = buffer.lock();
    buffer.wake_reader();
    buffer.end.is_none()
}

/// The data of one request that its handler has not read.
struct Buffer {
    chunks: VecDeque<(Vec<u8>, Permit)>,
    /// The capacity of the chunks.
    bytes: usize,
    /// How the body ends after the chunks, once that is known.
    end: Option<Result<(), BoxError>>,
    reader: Option<Waker>,
    own: Limiter,
    shared: Option<Arc<SharedMemory>>,
    /// Its key in [`SharedMemory::users`].
    position: Option<u64>,
    this: Weak<Mutex<Self>>,
}

impl Buffer {
    fn new(own: Limiter, shared: Option<Arc<SharedMemory>>) -> Arc<Mutex<Self>> {
        Arc::new_cyclic(|this| {
            let chunks = VecDeque::new();
            let this = Weak::clone(this);
            Mutex::new(Self { chunks, bytes: 0, end: None, reader: None, own, shared, position: None, this })
        })
    }

    /// Appends the data. The error carries the shared memory, if freeing some of it would help.
    fn append(&mut self, data: &mut &[u8]) -> Result<(), Option<Arc<SharedMemory>>> {
        if let Some((last, _)) = self.chunks.back_mut() {
            let (fitting, rest) = data.split_at(data.len().min(last.capacity() - last.len()));
            last.extend_from_slice(fitting);
            *data = rest;
        }
        if data.is_empty() || self.end.is_some() {
            return Ok(());
        }
        // Chunks double, so that many requests with a few unread bytes take little. The first has no spare capacity, so
        // `etcd::reader` can use it as a message without another copy.
        let capacity = data.len().max(self.bytes.min(CHUNK_BYTES));
        let bytes_max = self.shared.as_ref().map_or(REQUEST_BYTES_MAX, |shared| shared.request_bytes_max);
        let permit = match self.own.enter(capacity) {
            _ if self.bytes + capacity > bytes_max => return Err(None),
            Ok(permit) => permit,
            Err(()) if self.bytes + capacity <= FIRST_BYTES => self.own.enter_over_limit(capacity),
            Err(()) => {
                let Some(shared) = &self.shared else { return Err(None) };
                let permit = shared.bytes.enter(capacity).map_err(|()| Some(Arc::clone(shared)))?;
                if self.position.is_none() {
                    self.move_to_back(true);
                }
                permit
            }
        };
        let mut chunk = Vec::with_capacity(capacity);
        chunk.extend_from_slice(data);
        self.bytes += capacity;
        self.chunks.push_back((chunk, permit));
        Ok(())
    }

    /// Removes this buffer from the eviction order of the shared memory. If it `stays`, adds it again as the newest.
    fn move_to_back(&mut self, stays: bool) {
        let Some(shared) = self.shared.as_ref().filter(|_| stays || self.position.is_some()) else { return };
        let mut users = shared.users.lock();
        if let Some(position) = self.position.take() {
            users.remove(&position);
        }
        if stays {
            let position = shared.next_position.fetch_add(1, Ordering::Relaxed);
            users.insert(position, Weak::clone(&self.this));
            self.position = Some(position);
        }
    }

    /// Frees the unread data, and ends the body with an error.
    fn fail(&mut self) {
        self.chunks = VecDeque::new();
        self.bytes = 0;
        self.end = Some(Err(OverloadReason::BodyBytes.into()));
        self.move_to_back(false);
        self.wake_reader();
    }

    /// Ends the body, unless it has failed already.
    fn finish(&mut self, end: Result<(), BoxError>) {
        self.end.get_or_insert(end);
    }

    fn wake_reader(&mut self) {
        if let Some(reader) = self.reader.take() {
            reader.wake();
        }
    }
}

impl Drop for Buffer {
    fn drop(&mut self) {
        self.move_to_back(false);
    }
}

/// A request body as its handler reads it.
struct BufferedBody {
    buffer: Arc<Mutex<Buffer>>,
    /// The rest of the declared length.
    left: Option<u64>,
    abort: AbortHandle,
}

impl http_body::Body for BufferedBody {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        let this = self.get_mut();
        let mut buffer = this.buffer.lock();
        if let Some((chunk, permit)) = buffer.chunks.pop_front() {
            buffer.bytes -= permit.size();
            let stays = buffer.position.is_some() && !buffer.chunks.is_empty();
            buffer.move_to_back(stays);
            this.left = this.left.map(|left| left.saturating_sub(chunk.len() as u64));
            return Poll::Ready(Some(Ok(Frame::data(chunk.into()))));
        }
        if let Some(end) = &mut buffer.end {
            return Poll::Ready(std::mem::replace(end, Ok(())).err().map(Err));
        }
        buffer.reader = Some(cx.waker().clone());
        Poll::Pending
    }

    fn size_hint(&self) -> SizeHint {
        self.left.map_or_else(SizeHint::default, SizeHint::with_exact)
    }
}

impl Drop for BufferedBody {
    fn drop(&mut self) {
        self.abort.abort();
    }
}
