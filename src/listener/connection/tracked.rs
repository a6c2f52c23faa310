//! A response body that reports how fast the client reads it.
//!
//! No data is copied; a large frame is tracked until its last byte is sent.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use axum::body::Body;
use bytes::{Buf, Bytes};
use http_body::{Frame, SizeHint};
use tokio::sync::oneshot;

use crate::listener::http2;
use crate::listener::http2::OpenRequest;
use crate::net::{ActiveRequest, Activity, Unsent};

/// Smaller frames do not count against the memory for responses, so dropping them would free none.
const UNTRACKED_BYTES_MAX: usize = 16 * 1024;

pub(in crate::listener) struct TrackedBody {
    body: Body,
    activity: Arc<Activity>,
    /// On HTTP/2, completes once the last large frame is sent. Until then the body must not end: a stream whose task
    /// has ended can't be reset.
    sending: Option<oneshot::Receiver<()>>,
    /// On HTTP/2, held until the last frame is sent.
    slot: Option<Arc<OpenRequest>>,
    /// Whether the connection is kept while the body has nothing to send.
    is_long_call: bool,
    waiting: Option<ActiveRequest>,
}

impl TrackedBody {
    pub(in crate::listener) fn http1(body: Body, activity: Arc<Activity>, is_long_call: bool) -> Self {
        Self { body, activity, sending: None, slot: None, is_long_call, waiting: None }
    }

    pub(in crate::listener) fn http2(body: Body, activity: Arc<Activity>, slot: OpenRequest) -> Self {
        Self { slot: Some(Arc::new(slot)), ..Self::http1(body, activity, false) }
    }

    fn track(&mut self, data: Bytes) -> TrackedData {
        if data.len() <= UNTRACKED_BYTES_MAX {
            return TrackedData { data, unsent: None, _sending: None, _slot: self.slot.clone() };
        }
        let reset = http2::reset_token();
        let (sender, receiver) = reset.is_some().then(oneshot::channel).unzip();
        self.sending = receiver;
        let unsent = Some(self.activity.track(reset));
        TrackedData { data, unsent, _sending: sender, _slot: self.slot.clone() }
    }
}

impl http_body::Body for TrackedBody {
    type Data = TrackedData;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<TrackedData>, axum::Error>>> {
        if let Some(sending) = &mut self.sending {
            let _ = ready!(Pin::new(sending).poll(cx));
            self.sending = None;
        }
        let Poll::Ready(frame) = Pin::new(&mut self.body).poll_frame(cx) else {
            if self.is_long_call && self.waiting.is_none() {
                self.waiting = Some(ActiveRequest::begin(&self.activity));
            }
            return Poll::Pending;
        };
        // A client that does not read gets the idle timeout: hyper stops polling once its buffer is full.
        self.waiting = None;
        Poll::Ready(frame.map(|frame| frame.map(|frame| frame.map_data(|data| self.track(data)))))
    }

    fn is_end_stream(&self) -> bool {
        self.sending.is_none() && self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

/// A data frame that records progress whenever the connection sends a part of it.
pub(in crate::listener) struct TrackedData {
    data: Bytes,
    unsent: Option<Unsent>,
    _sending: Option<oneshot::Sender<()>>,
    _slot: Option<Arc<OpenRequest>>,
}

impl Buf for TrackedData {
    fn remaining(&self) -> usize {
        self.data.len()
    }

    fn chunk(&self) -> &[u8] {
        &self.data
    }

    fn advance(&mut self, bytes: usize) {
        self.data.advance(bytes);
        if let Some(unsent) = &mut self.unsent {
            unsent.sent(bytes);
        }
    }
}
