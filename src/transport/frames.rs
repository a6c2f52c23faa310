//! Length-prefixed frames on one connection: a four-byte big-endian length, then the payload.
//!
//! A length above [`FRAME_BYTES_MAX`] is rejected before anything is allocated. Whatever length a frame claims, its
//! buffer is at most [`FIRST_BUFFER_BYTES`] or five times the bytes received. A frame is sent in one system call if the
//! socket allows, and is copied only for encryption.
//!
//! Reading is cancel-safe. Writing is not: after a cancelled write, the connection must be dropped.

use std::io;
use std::mem::MaybeUninit;
use std::net::SocketAddr;
use std::time::Duration;

use bytes::{Buf, Bytes, BytesMut};
use socket2::{SockRef, TcpKeepalive};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::timeout;

use super::FRAME_BYTES_MAX;
use crate::net::{Limiter, Permit};
use crate::tls::Stream;

/// The size of a read while the length of the next frame is unknown.
const READ_BYTES: usize = 8 * 1024;

/// The length before each frame.
const HEADER_BYTES: usize = 4;

/// The most that is allocated for a frame before its data arrives. A frame up to this size is read without a copy.
const FIRST_BUFFER_BYTES: usize = 256 * 1024;

/// The buffer grows by this multiple of the bytes received. Each step copies them, and one step is enough for a full
/// log entry.
const GROWTH: usize = 4;

/// With less free space than this in the buffer, a new frame starts a new buffer.
const READ_BYTES_MIN: usize = 1024;

/// The largest buffer that a connection keeps between frames. A larger one, as for a snapshot part, is freed.
const KEPT_BUFFER_BYTES_MAX: usize = 64 * 1024;

/// TCP keepalive: the idle time before probing, the probe interval, and the unanswered probes before closing. It
/// detects a member that lost power.
const KEEPALIVE_IDLE: Duration = Duration::from_secs(15);
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(5);
const KEEPALIVE_PROBES: u32 = 4;

/// How much incoming data is discarded while closing, in reads of 1 KiB, and for how long.
const CLOSING_READS_MAX: usize = 64;
const CLOSING_TIME: Duration = Duration::from_millis(200);

/// Why a frame was not sent.
#[derive(Debug)]
pub(super) struct WriteError {
    /// Whether the kernel accepted no byte, so that the peer can't have seen any part of the frame.
    pub(super) nothing_sent: bool,
    pub(super) source: io::Error,
}

/// A connection that carries frames, with the received part of the next one.
#[derive(Debug)]
pub(super) struct FramedConnection {
    stream: Stream,
    inbox: BytesMut,
    /// Limits the memory for large frames across connections. Small frames are exempt, so that a heartbeat or a vote
    /// never waits.
    memory_limiter: Option<Limiter>,
    /// This connection's permits from `memory_limiter`.
    held: Vec<Permit>,
}

impl FramedConnection {
    /// Wraps a new connection, and sets its socket options.
    ///
    /// # Errors
    /// The socket options can't be set, because the connection is already closed.
    pub(super) fn new(stream: impl Into<Stream>) -> io::Result<Self> {
        let stream = stream.into();
        // A Unix socket has no IP address and no TCP options.
        if stream.socket().local_addr().is_ok() {
            stream.socket().set_nodelay(true)?;
            let keepalive = TcpKeepalive::new()
                .with_time(KEEPALIVE_IDLE)
                .with_interval(KEEPALIVE_INTERVAL)
                .with_retries(KEEPALIVE_PROBES);
            SockRef::from(stream.socket()).set_tcp_keepalive(&keepalive)?;
        }
        Ok(Self { stream, inbox: BytesMut::new(), memory_limiter: None, held: Vec::new() })
    }

    /// Counts large frames against a memory limit. The memory is released when the connection waits for the next frame.
    pub(super) fn with_memory_limit(mut self, memory_limiter: Limiter) -> Self {
        self.memory_limiter = Some(memory_limiter);
        self
    }

    /// The address of the other side, for logs.
    pub(super) fn peer_addr(&self) -> io::Result<SocketAddr> {
        self.stream.socket().peer_addr()
    }

    /// Sends bytes outside any frame, for the handshake.
    pub(super) async fn write_bare(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.stream.write_all(bytes).await?;
        self.stream.flush().await
    }

    /// Shuts down writing, and briefly discards incoming data. Closing with unread bytes would reset the connection and
    /// lose the last bytes sent.
    pub(super) async fn close_gracefully(&mut self) {
        let drop_rest = async {
            self.stream.shutdown().await?;
            let mut rest = [0; 1024];
            for _ in 0..CLOSING_READS_MAX {
                if self.stream.read(&mut rest).await? == 0 {
                    break;
                }
            }
            io::Result::Ok(())
        };
        let _ = timeout(CLOSING_TIME, drop_rest).await;
    }

    /// Reads exactly `N` bytes outside of any frame; only before the first frame.
    pub(super) async fn read_bare<const N: usize>(&mut self) -> io::Result<[u8; N]> {
        let mut bytes = [0; N];
        self.stream.read_exact(&mut bytes).await?;
        Ok(bytes)
    }

    /// Sends one frame.
    pub(super) async fn write(&mut self, payload: &[u8]) -> Result<(), WriteError> {
        let length = u32::try_from(payload.len()).ok().filter(|_| payload.len() <= FRAME_BYTES_MAX);
        let Some(length) = length else {
            let source = io::Error::new(io::ErrorKind::InvalidInput, "the message is over the frame limit");
            return Err(WriteError { nothing_sent: true, source });
        };
        let header = length.to_be_bytes();
        // Header and payload leave together by a vectored write, without a copy into one buffer.
        let mut frame = Buf::chain(header.as_slice(), payload);
        let total = frame.remaining();
        let result = self.stream.write_all_buf(&mut frame).await;
        // With TLS, data may already have been sent when an error is returned.
        let nothing_sent = frame.remaining() == total && !self.stream.is_encrypted();
        result.map_err(|source| WriteError { nothing_sent, source })?;
        self.stream.flush().await.map_err(|source| WriteError { nothing_sent: false, source })
    }

    /// Waits for the first byte of a frame; false if the other side closed instead.
    pub(super) async fn wait_for_frame(&mut self) -> io::Result<bool> {
        self.held.clear();
        Ok(!self.inbox.is_empty() || self.fill().await? > 0)
    }

    /// The next frame; `None` if the other side closed between two frames.
    pub(super) async fn next(&mut self) -> io::Result<Option<Bytes>> {
        let mut inside = !self.inbox.is_empty();
        loop {
            if let Some(frame) = self.take_frame()? {
                return Ok(Some(frame));
            }
            self.grow_buffer().await?;
            if self.fill().await? == 0 {
                return if inside { Err(io::ErrorKind::UnexpectedEof.into()) } else { Ok(None) };
            }
            inside = true;
        }
    }

    /// The next frame, which must come because a request was sent.
    pub(super) async fn response(&mut self) -> Result<Bytes, String> {
        let response = self.next().await.map_err(|error| error.to_string())?;
        response.ok_or_else(|| "it closed the connection without a response".to_owned())
    }

    /// Sends a request, and reads its response.
    pub(super) async fn exchange(&mut self, request: &[u8]) -> Result<Bytes, String> {
        self.write(request).await.map_err(|error| error.source.to_string())?;
        self.response().await
    }

    /// Takes the next frame from the buffer, if it is complete.
    fn take_frame(&mut self) -> io::Result<Option<Bytes>> {
        let Some(header) = self.inbox.first_chunk::<HEADER_BYTES>() else { return Ok(None) };
        let length = u32::from_be_bytes(*header) as usize;
        if length > FRAME_BYTES_MAX {
            let reason = format!("a frame claims {length} bytes; at most {FRAME_BYTES_MAX} are allowed");
            return Err(io::Error::new(io::ErrorKind::InvalidData, reason));
        }
        if self.inbox.len() < HEADER_BYTES + length {
            return Ok(None);
        }
        self.inbox.advance(HEADER_BYTES);
        let frame = self.inbox.split_to(length).freeze();
        if self.inbox.is_empty() && length > KEPT_BUFFER_BYTES_MAX {
            self.inbox = BytesMut::new();
        }
        Ok(Some(frame))
    }

    /// Grows the buffer for a partly received frame.
    async fn grow_buffer(&mut self) -> io::Result<()> {
        let Some(header) = self.inbox.first_chunk::<HEADER_BYTES>() else { return Ok(()) };
        let length = u32::from_be_bytes(*header) as usize;
        let missing = (HEADER_BYTES + length).saturating_sub(self.inbox.len());
        // The declared length is untrusted: an attacker could declare large frames on every connection, and send
        // little.
        let more = missing.min((GROWTH * self.inbox.len()).max(FIRST_BUFFER_BYTES));
        if self.inbox.capacity() == self.inbox.len() || missing <= FIRST_BUFFER_BYTES {
            if let Some(memory_limiter) = self.memory_limiter.as_ref().filter(|_| length > FIRST_BUFFER_BYTES) {
                let counted = self.held.iter().map(Permit::size).sum();
                let short = (self.inbox.len() + more).saturating_sub(counted);
                if short > 0 {
                    // If partly received frames deadlock on this limit, the frame timeout resolves that.
                    self.held.push(memory_limiter.wait(short).await);
                }
            }
            self.inbox.reserve(more);
        }
        Ok(())
    }

    /// Reads once from the socket; 0 at the end of the stream.
    async fn fill(&mut self) -> io::Result<usize> {
        // Within a frame, `grow_buffer` has reserved enough. Reserving more would copy the frame.
        let spare = self.inbox.capacity() - self.inbox.len();
        if spare == 0 || (self.inbox.is_empty() && spare < READ_BYTES_MIN) {
            self.inbox.reserve(READ_BYTES);
        }
        self.stream.read_buf(&mut self.inbox).await
    }

    /// Whether the buffer holds bytes that no call has consumed.
    pub(super) fn has_unread(&self) -> bool {
        !self.inbox.is_empty()
    }

    /// Whether an idle connection is still usable: no data, close or reset has arrived. Asks the system, because the
    /// runtime may not have polled yet.
    pub(super) fn is_alive(&mut self) -> bool {
        let mut byte = [MaybeUninit::uninit()];
        let peeked = SockRef::from(self.stream.socket()).peek(&mut byte);
        !self.has_unread()
            && !self.stream.has_decrypted()
            && matches!(peeked, Err(error) if error.kind() == io::ErrorKind::WouldBlock)
    }
}

#[cfg(test)]
mod tests {
    use prometheus_client::metrics::gauge::Gauge;
    use tokio::net::{TcpListener, TcpStream};

    use super::*;

    #[tokio::test]
    async fn the_buffer_grows_with_the_received_bytes_not_the_declared_length() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let mut stream = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let mut frames = FramedConnection::new(listener.accept().await.unwrap().0).unwrap();
        stream.write_all(&(FRAME_BYTES_MAX as u32).to_be_bytes()).await.unwrap();
        stream.write_all(&[7; 1000]).await.unwrap();
        stream.shutdown().await.unwrap();
        assert_eq!(frames.next().await.unwrap_err().kind(), io::ErrorKind::UnexpectedEof);
        assert!(frames.inbox.capacity() <= 2 * FIRST_BUFFER_BYTES, "{}", frames.inbox.capacity());
    }

    #[tokio::test]
    async fn large_frames_wait_for_memory_and_small_ones_never_do() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let taken = Gauge::default();
        let memory_limiter = Limiter::with_gauge(2 * 1024 * 1024, (), taken.clone());
        let mut pairs = Vec::new();
        for _ in 0..3 {
            let stream = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
            let receiver = FramedConnection::new(listener.accept().await.unwrap().0)
                .unwrap()
                .with_memory_limit(memory_limiter.clone());
            pairs.push((FramedConnection::new(stream).unwrap(), receiver));
        }
        let large = vec![1; 2 * 1024 * 1024 - HEADER_BYTES];
        let [(sender, holder), (other_sender, waiting), (small_sender, small)] = &mut pairs[..] else { panic!() };
        let (sent, held) = tokio::join!(sender.write(&large), holder.next());
        assert!(sent.is_ok() && held.unwrap().unwrap().len() == large.len());
        assert!((1024 * 1024..=2 * 1024 * 1024).contains(&taken.get()), "{}", taken.get());
        let next = async {
            small_sender.write(&[2; 1000]).await.unwrap();
            assert_eq!(small.next().await.unwrap().unwrap().len(), 1000, "a small frame never waits");
            // Waiting for the next request releases the memory of the last one.
            sender.write(&[3; 10]).await.unwrap();
            assert!(holder.wait_for_frame().await.unwrap());
        };
        let (sent, received, ()) = tokio::join!(other_sender.write(&large), waiting.next(), next);
        assert!(sent.is_ok() && received.unwrap().unwrap().len() == large.len());
        drop(pairs);
        assert_eq!(taken.get(), 0);
    }

    #[tokio::test]
    async fn consecutive_frames_of_any_size_arrive_intact() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let stream = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let mut sender = FramedConnection::new(stream).unwrap();
        let mut receiver = FramedConnection::new(listener.accept().await.unwrap().0).unwrap();
        let sizes = [0, 1, 8191, 8192, FIRST_BUFFER_BYTES, FIRST_BUFFER_BYTES + 1, 0, 5_000_000, 3, FRAME_BYTES_MAX];
        let sending = async {
            for size in sizes {
                sender.write(&vec![size as u8; size]).await.unwrap();
            }
        };
        let receiving = async {
            for size in sizes {
                let frame = receiver.next().await.unwrap().unwrap();
                assert!(frame.len() == size && frame.iter().all(|byte| *byte == size as u8), "{size}");
            }
        };
        tokio::join!(sending, receiving);
        assert!(!receiver.has_unread());
    }
}
