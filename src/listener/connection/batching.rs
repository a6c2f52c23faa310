//! Sends all HTTP/2 frames that are ready with one system call.
//!
//! `h2` writes and flushes after every data frame of some size, which is one system call for each response. Here those
//! writes fill a buffer, and [`BatchingStream::drive`] sends it once the connection has nothing more to add. No timer
//! is involved.

use std::future::poll_fn;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::{Buf, BytesMut};
use hyper::rt::{Read, ReadBufCursor, Write};
use parking_lot::Mutex;

/// The most bytes that wait for the socket. The writer waits when the buffer is full.
const BATCH_BYTES_MAX: usize = 64 * 1024;

/// The first size of the buffer, which holds a few small responses without growing.
const BATCH_BYTES_MIN: usize = 4 * 1024;

/// The most reads in one poll of the connection. Request bodies are taken from `h2` between two polls, and other tasks
/// run. One read can start hundreds of calls, and the requests of other connections wait behind those.
const READS_PER_POLL_MAX: usize = 2;

/// A stream whose writes are sent by [`Self::drive`]. Clones share the stream; all of them are used by one task.
pub(in crate::listener) struct BatchingStream<S>(Arc<Mutex<Batch<S>>>);

struct Batch<S> {
    stream: S,
    unsent: BytesMut,
    /// Whether bytes were written since the stream was last flushed.
    is_dirty: bool,
    /// The reads of the current poll.
    reads: usize,
    /// Whether a read of the current poll was pending. `h2` tries again after each request that it accepts.
    is_drained: bool,
}

impl<S: Write + Unpin> Batch<S> {
    const fn begin_poll(&mut self) {
        self.reads = 0;
        self.is_drained = false;
    }

    fn poll_send_some(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let sent = ready!(Pin::new(&mut self.stream).poll_write(cx, &self.unsent))?;
        self.unsent.advance(sent);
        Poll::Ready(if sent == 0 { Err(io::ErrorKind::WriteZero.into()) } else { Ok(()) })
    }

    fn poll_send_all(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        while !self.unsent.is_empty() {
            ready!(self.poll_send_some(cx))?;
        }
        // An idle connection keeps no buffer.
        self.unsent = BytesMut::new();
        ready!(Pin::new(&mut self.stream).poll_flush(cx))?;
        self.is_dirty = false;
        Poll::Ready(Ok(()))
    }
}

impl<S: Write + Unpin> BatchingStream<S> {
    pub(in crate::listener) fn new(stream: S) -> Self {
        Self(Arc::new(Mutex::new(Batch {
            stream,
            unsent: BytesMut::new(),
            is_dirty: false,
            reads: 0,
            is_drained: false,
        })))
    }

    /// Whether the socket has taken all that was written.
    pub(in crate::listener) fn is_flushed(&self) -> bool {
        !self.0.lock().is_dirty
    }

    /// Runs the connection that writes to this stream, and sends what it has written.
    pub(in crate::listener) async fn drive<F: Future>(
        &self,
        mut connection: Pin<&mut F>,
        open_requests: impl Fn() -> usize,
    ) -> io::Result<F::Output> {
        let mut has_yielded = false;
        poll_fn(|cx| {
            self.0.lock().begin_poll();
            if let Poll::Ready(output) = connection.as_mut().poll(cx) {
                return Poll::Ready(Ok(output));
            }
            let mut batch = self.0.lock();
            if batch.is_dirty && !has_yielded && open_requests() > 0 {
                // Tasks that are ready to run add their responses first.
                has_yielded = true;
                cx.waker().wake_by_ref();
            } else if batch.is_dirty {
                ready!(batch.poll_send_all(cx))?;
                has_yielded = false;
            }
            Poll::Pending
        })
        .await
    }
}

impl<S> Clone for BatchingStream<S> {
    fn clone(&self) -> Self {
        Self(Arc::clone(&self.0))
    }
}

impl<S: Read + Unpin> Read for BatchingStream<S> {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: ReadBufCursor<'_>) -> Poll<io::Result<()>> {
        let mut batch = self.0.lock();
        if batch.is_drained {
            return Poll::Pending;
        }
        if batch.reads == READS_PER_POLL_MAX {
            cx.waker().wake_by_ref();
            return Poll::Pending;
        }
        let read = Pin::new(&mut batch.stream).poll_read(cx, buffer);
        batch.is_drained = read.is_pending();
        batch.reads += 1;
        read
    }
}

impl<S: Write + Unpin> Write for BatchingStream<S> {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let mut batch = self.0.lock();
        if batch.unsent.len() == BATCH_BYTES_MAX {
            ready!(batch.poll_send_some(cx))?;
        }
        let fits = bytes.len().min(BATCH_BYTES_MAX - batch.unsent.len());
        if batch.unsent.capacity() == 0 {
            batch.unsent.reserve(fits.max(BATCH_BYTES_MIN));
        }
        batch.unsent.extend_from_slice(&bytes[..fits]);
        batch.is_dirty = true;
        Poll::Ready(Ok(fits))
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut batch = self.0.lock();
        if batch.is_dirty {
            ready!(batch.poll_send_all(cx))?;
        }
        Pin::new(&mut batch.stream).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use super::*;

    /// Records the size of each write.
    #[derive(Default)]
    struct Writes(Vec<usize>);

    impl Write for Writes {
        fn poll_write(mut self: Pin<&mut Self>, _: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
            self.0.push(bytes.len());
            Poll::Ready(Ok(bytes.len()))
        }

        fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
            Poll::Ready(Ok(()))
        }

        fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
            Poll::Ready(Ok(()))
        }
    }

    #[tokio::test]
    async fn frames_that_are_flushed_one_by_one_share_a_write() {
        let stream = BatchingStream::new(Writes::default());
        let mut writer = stream.clone();
        let connection = pin!(async {
            for _ in 0..65 {
                poll_fn(|cx| Pin::new(&mut writer).poll_write(cx, &[0; 1_024])).await.unwrap();
                poll_fn(|cx| Pin::new(&mut writer).poll_flush(cx)).await.unwrap();
            }
            std::future::pending::<()>().await;
        });
        let mut driving = pin!(stream.drive(connection, || 1));
        assert!(futures::poll!(&mut driving).is_pending() && futures::poll!(&mut driving).is_pending());
        assert_eq!(stream.0.lock().stream.0, [BATCH_BYTES_MAX, 1_024]);
    }
}
