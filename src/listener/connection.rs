//! A client connection's stream: records progress, and replaces hyper's bare error responses with problem documents.
//!
//! All traffic except keep-alive frames counts as the connection's [`Activity`].

mod batching;
mod tracked;

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use hyper::rt::{ReadBufCursor, Write as _};
use hyper_util::rt::TokioIo;
use socket2::{SockRef, TcpKeepalive};
use tokio::io::{AsyncRead, ReadBuf};

pub(super) use self::batching::BatchingStream;
pub(super) use self::tracked::TrackedBody;
use crate::api;
use crate::net::Activity;
use crate::tls::Stream;

/// The most bytes of an HTTP/2 control frame, such as the response to a ping. Such a write does not count as progress:
/// otherwise a client that pings but reads no responses would never time out.
const CONTROL_BYTES_MAX: usize = 64;

/// The idle time before TCP keepalive probes start during a long call, to detect a client whose machine is gone.
const PROBE_AFTER: Duration = Duration::from_secs(30);

/// A problem document that is sent instead of hyper's bare error response.
struct Replacement {
    bytes: Vec<u8>,
    sent: usize,
    /// The size of the original response, which is reported to hyper as written.
    original_len: usize,
}

/// A stream that records its progress.
pub(super) struct MonitoredStream {
    io: TokioIo<Stream>,
    activity: Arc<Activity>,
    /// Bytes that were read ahead, to detect the protocol or a closed connection.
    first: Bytes,
    /// On HTTP/2, incoming headers can't be distinguished from other frames here, so the idle timeout applies to them.
    is_http2: bool,
    replacement: Option<Replacement>,
    /// Whether TCP keepalive is enabled.
    is_probed: bool,
}

impl MonitoredStream {
    pub(super) fn new(stream: Stream, activity: Arc<Activity>, first: Bytes, is_http2: bool) -> Self {
        if is_http2 {
            activity.mark_idle();
        }
        Self { io: TokioIo::new(stream), activity, first, is_http2, replacement: None, is_probed: false }
    }

    /// Prepares a replacement if these bytes are one of hyper's bare error responses.
    fn prepare_replacement(&mut self, bytes: &[u8]) {
        if self.replacement.is_none() && !self.is_http2 && !self.activity.is_busy() {
            let original_len = bytes.len();
            self.replacement =
                api::replace_bare_response(bytes).map(|bytes| Replacement { bytes, sent: 0, original_len });
        }
    }

    /// Sends the replacement, if there is one. Ready once all of it is sent.
    fn poll_replacement(&mut self, cx: &mut Context<'_>) -> Option<Poll<std::io::Result<usize>>> {
        let replacement = self.replacement.as_mut()?;
        while replacement.sent < replacement.bytes.len() {
            match Pin::new(&mut self.io).poll_write(cx, &replacement.bytes[replacement.sent..]) {
                Poll::Ready(Ok(0)) => return Some(Poll::Ready(Err(std::io::ErrorKind::WriteZero.into()))),
                Poll::Ready(Ok(sent)) => replacement.sent += sent,
                other => return Some(other),
            }
        }
        let original_len = replacement.original_len;
        self.replacement = None;
        Some(Poll::Ready(Ok(original_len)))
    }

    /// Fails once the client has closed the connection. hyper does not read while it waits for a response.
    fn poll_client_gone(&mut self, cx: &mut Context<'_>) -> Poll<std::io::Result<()>> {
        if !std::mem::replace(&mut self.is_probed, true) {
            let _ =
                SockRef::from(self.io.inner().socket()).set_tcp_keepalive(&TcpKeepalive::new().with_time(PROBE_AFTER));
        }
        let mut bytes = [0; 1_024];
        let mut buffer = ReadBuf::new(&mut bytes);
        ready!(Pin::new(self.io.inner_mut()).poll_read(cx, &mut buffer))?;
        if buffer.filled().is_empty() {
            return Poll::Ready(Err(std::io::ErrorKind::ConnectionAborted.into()));
        }
        self.first = Bytes::copy_from_slice(buffer.filled());
        cx.waker().wake_by_ref();
        Poll::Ready(Ok(()))
    }

    fn record_write(&self, result: Poll<std::io::Result<usize>>) -> Poll<std::io::Result<usize>> {
        let least = if self.is_http2 { CONTROL_BYTES_MAX + 1 } else { 1 };
        if matches!(result, Poll::Ready(Ok(written)) if written >= least) {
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
        self.prepare_replacement(bytes);
        let result = self.poll_replacement(cx).unwrap_or_else(|| Pin::new(&mut self.io).poll_write(cx, bytes));
        self.record_write(result)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[std::io::IoSlice<'_>],
    ) -> Poll<std::io::Result<usize>> {
        if let Some(first) = slices.first() {
            self.prepare_replacement(first);
        }
        let result =
            self.poll_replacement(cx).unwrap_or_else(|| Pin::new(&mut self.io).poll_write_vectored(cx, slices));
        self.record_write(result)
    }

    fn is_write_vectored(&self) -> bool {
        self.io.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<std::io::Result<()>> {
        // hyper flushes each time it is polled, so this is the place to check whether a waiting client has
        // disconnected.
        if self.activity.is_waiting_in_long_call() && self.first.is_empty() {
            let _ = self.poll_client_gone(cx)?;
        }
        Pin::new(&mut self.io).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<std::io::Result<()>> {
        Pin::new(&mut self.io).poll_shutdown(cx)
    }
}
