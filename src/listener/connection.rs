//! A client connection's stream: records progress, and replaces hyper's bare error responses with problem documents.
//!
//! All traffic except keep-alive frames counts as the connection's [`Activity`].

mod tracked;

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::Bytes;
use hyper::rt::{ReadBufCursor, Write as _};
use hyper_util::rt::TokioIo;

pub(super) use self::tracked::TrackedBody;
use crate::api;
use crate::net::Activity;
use crate::tls::Stream;

/// What HTTP/2 sends to keep a connection going, such as the answer to a ping, has at most this many bytes. It is no progress:
/// a client that pings, but does not take its answers, would be kept for ever.
const CONTROL_BYTES_MAX: usize = 64;

/// An answer in place of another one.
struct Replacement {
    bytes: Vec<u8>,
    sent: usize,
    /// Size of the answer that is not sent: what the writer must believe was taken.
    claimed: usize,
}

/// A stream that notes its progress.
pub(super) struct MonitoredStream {
    io: TokioIo<Stream>,
    activity: Arc<Activity>,
    /// What was read of the connection before, to find out its protocol.
    first: Bytes,
    /// On HTTP/2 there is no telling a head from other frames as they come, so it has the time of an idle connection.
    is_http2: bool,
    replacement: Option<Replacement>,
}

impl MonitoredStream {
    pub(super) fn new(stream: Stream, activity: Arc<Activity>, first: Bytes, is_http2: bool) -> Self {
        if is_http2 {
            activity.mark_idle();
        }
        Self { io: TokioIo::new(stream), activity, first, is_http2, replacement: None }
    }

    /// Takes note if these bytes are an answer that another one stands in for.
    fn consider(&mut self, bytes: &[u8]) {
        if self.replacement.is_none() && !self.is_http2 && !self.activity.is_busy() {
            let claimed = bytes.len();
            self.replacement = api::replace_bare_response(bytes).map(|bytes| Replacement { bytes, sent: 0, claimed });
        }
    }

    /// Sends what stands in for another answer; ready once all of it is sent.
    fn poll_replacement(&mut self, cx: &mut Context<'_>) -> Option<Poll<std::io::Result<usize>>> {
        let replacement = self.replacement.as_mut()?;
        while replacement.sent < replacement.bytes.len() {
            match Pin::new(&mut self.io).poll_write(cx, &replacement.bytes[replacement.sent..]) {
                Poll::Ready(Ok(0)) => return Some(Poll::Ready(Err(std::io::ErrorKind::WriteZero.into()))),
                Poll::Ready(Ok(sent)) => replacement.sent += sent,
                other => return Some(other),
            }
        }
        let claimed = replacement.claimed;
        self.replacement = None;
        Some(Poll::Ready(Ok(claimed)))
    }

    fn wrote(&self, result: Poll<std::io::Result<usize>>) -> Poll<std::io::Result<usize>> {
        let least = if self.is_http2 { CONTROL_BYTES_MAX + 1 } else { 1 };
        if matches!(result, Poll::Ready(Ok(went)) if went >= least) {
            self.activity.bytes_sent();
        }
        result
    }
}

impl hyper::rt::Read for MonitoredStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        mut buffer: ReadBufCursor<'_>,
    ) -> Poll<std::io::Result<()>> {
        if !self.first.is_empty() {
            let fits = self.first.len().min(buffer.remaining());
            buffer.put_slice(&self.first.split_to(fits));
            return Poll::Ready(Ok(()));
        }
        let result = Pin::new(&mut self.io).poll_read(cx, buffer);
        if matches!(result, Poll::Ready(Ok(()))) && !self.is_http2 {
            self.activity.bytes_received();
        }
        result
    }
}

impl hyper::rt::Write for MonitoredStream {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<std::io::Result<usize>> {
        self.consider(bytes);
        let result = self.poll_replacement(cx).unwrap_or_else(|| Pin::new(&mut self.io).poll_write(cx, bytes));
        self.wrote(result)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[std::io::IoSlice<'_>],
    ) -> Poll<std::io::Result<usize>> {
        if let Some(first) = slices.first() {
            self.consider(first);
        }
        let result =
            self.poll_replacement(cx).unwrap_or_else(|| Pin::new(&mut self.io).poll_write_vectored(cx, slices));
        self.wrote(result)
    }

    fn is_write_vectored(&self) -> bool {
        self.io.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<std::io::Result<()>> {
        Pin::new(&mut self.io).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<std::io::Result<()>> {
        Pin::new(&mut self.io).poll_shutdown(cx)
    }
}
