//! A socket that sends all frames that are ready with one system call, as gRPC's Go client does.
//!
//! `h2` writes and flushes after each data frame. Here those writes only fill a buffer, and [`Socket::drive`] sends it
//! once the connection has nothing more to add.

use std::cell::RefCell;
use std::future::poll_fn;
use std::io;
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::task::{Context, Poll, ready};

use bytes::{Buf, BytesMut};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;

/// Clones share the socket. HTTP/2's flow control bounds the buffer.
#[derive(Clone)]
pub(crate) struct Socket(Rc<RefCell<(TcpStream, BytesMut)>>);

impl Socket {
    pub(crate) fn new(stream: TcpStream) -> Self {
        Self(Rc::new(RefCell::new((stream, BytesMut::new()))))
    }

    /// Runs the connection that writes to this socket.
    pub(crate) async fn drive(&self, connection: impl Future<Output = Result<(), h2::Error>>) -> anyhow::Result<()> {
        let mut connection = pin!(connection);
        poll_fn(|cx| {
            let result = connection.as_mut().poll(cx)?;
            let _ = self.poll_send(cx)?;
            result.map(Ok)
        })
        .await
    }

    fn poll_send(&self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let (stream, unsent) = &mut *self.0.borrow_mut();
        while !unsent.is_empty() {
            let sent = ready!(Pin::new(&mut *stream).poll_write(cx, unsent))?;
            unsent.advance(sent);
        }
        Poll::Ready(Ok(()))
    }
}

impl AsyncRead for Socket {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0.borrow_mut().0).poll_read(cx, buffer)
    }
}

impl AsyncWrite for Socket {
    fn poll_write(self: Pin<&mut Self>, _: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.0.borrow_mut().1.extend_from_slice(bytes);
        Poll::Ready(Ok(bytes.len()))
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.poll_send(cx)
    }
}
