//! Discards the unread part of a request body after the response, on HTTP/1.1.
//!
//! Closing the connection while the client is still sending causes a reset, and the client loses the response. So the
//! response is sent at once, and the rest of the body is read and dropped. This is limited in bytes, time and
//! concurrency. A client that sent `Expect: 100-continue` is not asked for a body that would be dropped.

use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use axum::body::Body;
use bytes::Bytes;
use http_body::{Body as _, Frame, SizeHint};
use http_body_util::BodyExt;
use hyper::body::Incoming;
use parking_lot::Mutex;

use crate::net::{ActiveRequest, Activity, Limiter};

/// The most bytes of one body that are discarded. Beyond that, the connection is closed.
const DISCARD_BYTES_MAX: u64 = 64 * 1024 * 1024;

/// The rest of a connection's last body, if its handler left any.
#[derive(Debug, Default)]
pub(super) struct UnreadBody(Arc<Mutex<Option<Incoming>>>);

impl UnreadBody {
    /// Wraps a body for a handler. If the handler drops it early, the unread rest is stored here.
    pub(super) fn lend(&self, body: Incoming) -> Body {
        if body.is_end_stream() {
            return Body::empty();
        }
        Body::new(HandlerBody { body: Some(body), unread: Arc::clone(&self.0) })
    }

    /// Whether the handler left a part of the body unread.
    pub(super) fn is_left(&self) -> bool {
        self.0.lock().is_some()
    }

    /// Discards the unread rest of each body, for at most `time` and within the concurrency of `limiter`. Registers no
    /// waker while idle, so the connection's task must poll it after each poll of the connection.
    pub(super) async fn discard(&self, activity: &Arc<Activity>, time: Duration, limiter: &Limiter) -> ! {
        loop {
            let mut body = poll_fn(|_| self.0.lock().take().map_or(Poll::Pending, Poll::Ready)).await;
            let Ok(_permit) = limiter.enter(1) else { continue };
            let _active = ActiveRequest::begin(activity);
            let reading = async {
                let mut dropped = 0;
                while let Some(Ok(frame)) = body.frame().await {
                    dropped += frame.data_ref().map_or(0, |data| data.len() as u64);
                    if dropped > DISCARD_BYTES_MAX {
                        return;
                    }
                }
            };
            // After a timeout, dropping the unfinished body closes the connection. The response has been sent by then.
            let _ = tokio::time::timeout(time, reading).await;
        }
    }
}

/// The request body as the handler sees it.
struct HandlerBody {
    /// `None` once the body has ended.
    body: Option<Incoming>,
    unread: Arc<Mutex<Option<Incoming>>>,
}

impl http_body::Body for HandlerBody {
    type Data = Bytes;
    type Error = hyper::Error;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, hyper::Error>>> {
        let Some(body) = &mut self.body else { return Poll::Ready(None) };
        let frame = Pin::new(body).poll_frame(cx);
        if matches!(frame, Poll::Ready(None | Some(Err(_)))) {
            self.body = None;
        }
        frame
    }

    fn is_end_stream(&self) -> bool {
        self.body.as_ref().is_none_or(Incoming::is_end_stream)
    }

    fn size_hint(&self) -> SizeHint {
        self.body.as_ref().map_or(SizeHint::with_exact(0), Incoming::size_hint)
    }
}

impl Drop for HandlerBody {
    fn drop(&mut self) {
        if let Some(body) = self.body.take().filter(|body| !body.is_end_stream()) {
            *self.unread.lock() = Some(body);
        }
    }
}
