//! Splits a request body into messages, with limits on their size, their memory and the time that one takes to arrive.
//!
//! Memory is reserved as bytes arrive, not as a length declares. A stream may be silent between messages for any time.
//!
//! A compressed message is decompressed within the same limits.

use std::io::{self, Write};
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use bytes::{Buf, Bytes};
use flate2::write::MultiGzDecoder;
use http_body_util::BodyExt;
use tonic::Code;

use super::error::Error;
use super::framing::{PREFIX_BYTES, message_bytes_max, too_large};
use super::json::JsonScanner;
use super::methods::Method;
use crate::clock::{self, Instant};
use crate::service::{OverloadReason, Permit, RequestKind, Service};

/// A message in JSON may be this many times larger, because of base64 and field names.
const JSON_FACTOR: usize = 2;

/// The limit for a message that needs no credentials, as over HTTP. Such messages are bounded by the connection slots,
/// and do not use the memory for requests, so that an unauthenticated client cannot take it from the users.
const UNAUTHENTICATED_BYTES_MAX: usize = 4 * 1024;

const INTERRUPTED: Error = Error::fixed(Code::Cancelled, "quorate: the request body was interrupted");
const TOO_SLOW: Error = Error::fixed(Code::DeadlineExceeded, "quorate: a request message did not arrive in time");
const COMPRESSED: Error = Error::fixed(Code::Internal, "grpc: compressed flag set with identity or empty encoding");

/// How messages are delimited and encoded.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Protocol {
    /// Protocol buffers, each after a prefix with its length.
    Grpc,
    /// JSON objects, one after the other.
    Gateway,
}

/// Reads the messages of one request.
pub(super) struct MessageReader {
    service: Arc<Service>,
    protocol: Protocol,
    /// Whether messages may be compressed with gzip.
    is_gzip: bool,
    bytes_max: usize,
    body: Body,
    /// The rest of the last frame of the body.
    unread: Bytes,
    /// The memory reservation for the last message that was read.
    permit: Option<Permit>,
    /// Whether the method needs no credentials.
    is_open_to_all: bool,
    /// See [`Self::read_ahead`].
    ahead: Option<Bytes>,
}

/// A message whose end has not arrived yet.
#[derive(Default)]
struct PartialMessage {
    /// Never a slice of the connection's read buffer: a stored value would keep all of that buffer in memory.
    bytes: Vec<u8>,
    prefix: [u8; PREFIX_BYTES],
    prefix_len: usize,
    scanner: JsonScanner,
}

impl MessageReader {
    pub(super) fn new(service: Arc<Service>, method: &Method, protocol: Protocol, is_gzip: bool, body: Body) -> Self {
        let bytes_max = message_bytes_max(&service, method.path);
        let is_open_to_all = matches!(method.kind, RequestKind::Probe | RequestKind::SignIn);
        Self {
            service,
            protocol,
            is_gzip,
            bytes_max,
            body,
            unread: Bytes::new(),
            permit: None,
            is_open_to_all,
            ahead: None,
        }
    }

    /// Reads the message that [`Self::only`] will return.
    pub(super) async fn read_ahead(&mut self) -> Result<(), Error> {
        self.ahead = Some(self.only().await?);
        Ok(())
    }

    /// The message of a method that takes one. Returns only once the client has ended the request.
    pub(super) async fn only(&mut self) -> Result<Bytes, Error> {
        if let Some(message) = self.ahead.take() {
            return Ok(message);
        }
        let deadline = Some(clock::now() + self.service.config.body_timeout);
        let message = self.read(deadline).await?;
        let permit = self.permit.take();
        let is_single = self.read(deadline).await?.is_none();
        self.permit = permit;
        match (message, self.protocol) {
            (Some(message), _) if is_single => Ok(message),
            (None, Protocol::Gateway) => Ok(Bytes::from_static(b"{}")),
            _ => Err(self.malformed("quorate: this method takes exactly one request message")),
        }
    }

    /// The next message of a stream; `None` at the end of the request.
    pub(super) async fn next(&mut self) -> Result<Option<Bytes>, Error> {
        let message = self.read(None).await;
        self.permit = None;
        message
    }

    /// Frees the memory that is reserved for the last message.
    pub(super) fn release(&mut self) {
        self.permit = None;
    }

    async fn read(&mut self, mut deadline: Option<Instant>) -> Result<Option<Bytes>, Error> {
        let mut partial = PartialMessage::default();
        loop {
            if !self.unread.is_empty() && self.consume(&mut partial)? {
                if partial.prefix[0] == 0 {
                    return Ok(Some(partial.bytes.into()));
                }
                let limit = if self.is_open_to_all { UNAUTHENTICATED_BYTES_MAX } else { self.bytes_max };
                return Box::pin(decompress(partial.bytes, limit, self.permit.as_mut())).await.map(Some);
            }
            let has_begun = partial.prefix_len > 0 || !partial.bytes.is_empty();
            if has_begun {
                deadline.get_or_insert_with(|| clock::now() + self.service.config.body_timeout);
            }
            let frame = match (futures::poll!(self.body.frame()), deadline) {
                (std::task::Poll::Ready(frame), _) => frame,
                (_, Some(deadline)) => {
                    Box::pin(tokio::time::timeout_at(deadline, self.body.frame())).await.map_err(|_| TOO_SLOW)?
                }
                (_, None) => self.body.frame().await,
            };
            match frame {
                Some(frame) => self.unread = frame.map_err(body_error)?.into_data().unwrap_or_default(),
                None if has_begun => return Err(self.malformed("unexpected EOF")),
                None => return Ok(None),
            }
            if !has_begun
                && self.protocol == Protocol::Grpc
                && !self.is_open_to_all
                && let Some(message) = take_whole_message(&mut self.unread, self.bytes_max)
            {
                self.reserve(message.len())?;
                return Ok(Some(message));
            }
        }
    }

    /// Moves unread bytes into the message. Returns whether the message is complete.
    fn consume(&mut self, partial: &mut PartialMessage) -> Result<bool, Error> {
        let (count, size_max, is_complete) = match self.protocol {
            Protocol::Grpc => {
                let count = self.unread.len().min(PREFIX_BYTES - partial.prefix_len);
                self.unread.copy_to_slice(&mut partial.prefix[partial.prefix_len..][..count]);
                partial.prefix_len += count;
                if partial.prefix_len < PREFIX_BYTES {
                    return Ok(false);
                }
                let size = self.declared_size(partial.prefix)?;
                let missing = size - partial.bytes.len();
                (missing.min(self.unread.len()), size, missing <= self.unread.len())
            }
            Protocol::Gateway => {
                if partial.bytes.is_empty() {
                    self.unread.advance(self.unread.len() - self.unread.trim_ascii_start().len());
                }
                let end = partial.scanner.find_end(&self.unread)?;
                (end.unwrap_or(self.unread.len()), self.bytes_max.saturating_mul(JSON_FACTOR), end.is_some())
            }
        };
        let size = partial.bytes.len() + count;
        if self.is_open_to_all && size > UNAUTHENTICATED_BYTES_MAX {
            return Err(Error::REQUEST_TOO_LARGE);
        }
        if size > size_max {
            return Err(too_large(size, size_max));
        }
        if size > partial.bytes.capacity() {
            let capacity = if is_complete { size } else { (2 * size).min(size_max) };
            self.reserve(capacity)?;
            partial.bytes.reserve_exact(capacity - partial.bytes.len());
        }
        partial.bytes.extend_from_slice(&self.unread[..count]);
        self.unread.advance(count);
        if self.unread.is_empty() {
            self.unread = Bytes::new();
        }
        Ok(is_complete)
    }

    /// Grows the memory reservation for the current message to `capacity`.
    fn reserve(&mut self, capacity: usize) -> Result<(), Error> {
        match &mut self.permit {
            _ if self.is_open_to_all => {}
            Some(permit) => permit.grow(capacity.saturating_sub(permit.size()))?,
            None => self.permit = Some(self.service.admission().bytes.enter(capacity)?),
        }
        Ok(())
    }

    fn declared_size(&self, [compression, size @ ..]: [u8; PREFIX_BYTES]) -> Result<usize, Error> {
        let limit = self.bytes_max;
        match u32::from_be_bytes(size) as usize {
            size if size > limit => Err(too_large(size, limit)),
            _ if compression > u8::from(self.is_gzip) => Err(COMPRESSED),
            size => Ok(size),
        }
    }

    const fn malformed(&self, message: &'static str) -> Error {
        match self.protocol {
            Protocol::Grpc => Error::fixed(Code::Internal, message),
            Protocol::Gateway => Error::fixed(Code::InvalidArgument, message),
        }
    }
}

/// Takes an uncompressed gRPC message without a copy, if the frame's allocation holds nothing else. That is usual for a
/// frame that the listener has buffered. Otherwise the frame keeps its contents.
fn take_whole_message(frame: &mut Bytes, bytes_max: usize) -> Option<Bytes> {
    let [compression, size @ ..] = *frame.first_chunk::<PREFIX_BYTES>()?;
    let size = u32::from_be_bytes(size) as usize;
    let is_one_message = compression == 0 && (1..=bytes_max).contains(&size) && size == frame.len() - PREFIX_BYTES;
    if !is_one_message || !frame.is_unique() {
        return None;
    }
    // Only a vector reveals the size of the allocation. Both conversions keep that allocation.
    let allocation = Vec::<u8>::from(std::mem::take(frame));
    let is_exact = allocation.capacity() == allocation.len();
    *frame = allocation.into();
    if !is_exact {
        return None;
    }
    frame.advance(PREFIX_BYTES);
    Some(std::mem::take(frame))
}

fn body_error(error: axum::Error) -> Error {
    error.into_inner().downcast::<OverloadReason>().map_or(INTERRUPTED, |reason| (*reason).into())
}

/// The input is decompressed in slices of this size. One slice yields about 256 KiB at most.
const SLICE_BYTES: usize = 256;

/// Other tasks run after this much work. Size is no measure of it: empty blocks take time, and yield nothing.
const WORK_TIME: Duration = Duration::from_millis(1);

/// The decoder's window, tables and buffer.
const DECODER_BYTES: usize = 80 * 1024;

/// The decompressed message so far.
struct Output<'a> {
    bytes: Vec<u8>,
    bytes_max: usize,
    permit: Option<&'a mut Permit>,
    /// Why a write was refused.
    error: Option<Error>,
}

impl Output<'_> {
    fn reserve(&mut self, size: usize) -> Result<(), Error> {
        if size > self.bytes_max {
            let message = format!("grpc: received message after decompression larger than max {}", self.bytes_max);
            return Err(Error::new(Code::ResourceExhausted, message));
        }
        if size > self.bytes.capacity() {
            let capacity = size.max(2 * self.bytes.len()).min(self.bytes_max);
            if let Some(permit) = &mut self.permit {
                permit.grow(capacity - self.bytes.capacity())?;
            }
            self.bytes.reserve_exact(capacity - self.bytes.len());
        }
        Ok(())
    }
}

impl Write for Output<'_> {
    fn write(&mut self, part: &[u8]) -> io::Result<usize> {
        if let Err(error) = self.reserve(self.bytes.len() + part.len()) {
            self.error = Some(error);
            return Err(io::ErrorKind::OutOfMemory.into());
        }
        self.bytes.extend_from_slice(part);
        Ok(part.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// `permit` covers the compressed message. Afterwards it covers the result instead.
pub(super) async fn decompress(
    compressed: Vec<u8>,
    bytes_max: usize,
    mut permit: Option<&mut Permit>,
) -> Result<Bytes, Error> {
    if let Some(permit) = &mut permit {
        permit.grow(DECODER_BYTES)?;
    }
    let mut decoder = MultiGzDecoder::new(Output { bytes: Vec::new(), bytes_max, permit, error: None });
    let outcome = feed(&mut decoder, &compressed).await;
    let output = decoder.get_mut();
    if let Err(error) = outcome {
        let corrupt =
            || Error::new(Code::Internal, format!("grpc: failed to decompress the received message: {error}"));
        return Err(output.error.take().unwrap_or_else(corrupt));
    }
    // A stored value would keep the spare capacity in memory.
    let message = std::mem::take(&mut output.bytes).into_boxed_slice();
    if let Some(permit) = &mut output.permit {
        permit.settle(message.len());
    }
    Ok(message.into())
}

async fn feed(decoder: &mut MultiGzDecoder<Output<'_>>, compressed: &[u8]) -> io::Result<()> {
    let mut resumed_at = clock::now();
    for slice in compressed.chunks(SLICE_BYTES) {
        if resumed_at.elapsed() >= WORK_TIME {
            tokio::task::yield_now().await;
            resumed_at = clock::now();
        }
        decoder.write_all(slice)?;
    }
    decoder.try_finish()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::net::Limiter;
    use crate::service::OverloadReason;
    use flate2::write::GzEncoder;

    const FRAME: &[u8] = b"\0\0\0\0\x03abc";

    fn assert_not_taken(mut frame: Bytes, bytes_max: usize) {
        let contents = frame.to_vec();
        assert!(take_whole_message(&mut frame, bytes_max).is_none(), "{contents:?}");
        assert_eq!(frame, contents);
    }

    #[test]
    fn a_message_that_fills_its_allocation_is_not_copied() {
        let mut frame = Bytes::copy_from_slice(FRAME);
        let start = frame[PREFIX_BYTES..].as_ptr();
        let message = take_whole_message(&mut frame, 3).unwrap();
        assert_eq!(message, "abc");
        assert_eq!(message.as_ptr(), start);
        assert!(frame.is_empty());
    }

    #[test]
    fn a_message_never_keeps_a_larger_buffer_in_memory() {
        for start in [0, FRAME.len()] {
            let buffer = Bytes::from(FRAME.repeat(2));
            let frame = buffer.slice(start..start + FRAME.len());
            assert_not_taken(frame.clone(), 3);
            drop(buffer);
            assert_not_taken(frame, 3);
        }
    }

    #[test]
    fn partial_joined_compressed_and_oversized_messages_are_not_taken_whole() {
        for frame in [FRAME[..4].to_vec(), FRAME[..7].to_vec(), FRAME.repeat(2), b"\x01\0\0\0\x03abc".to_vec()] {
            assert_not_taken(frame.into(), 100);
        }
        assert_not_taken(Bytes::copy_from_slice(FRAME), 2);
    }

    fn zeros(count: usize) -> Vec<u8> {
        let mut encoder = GzEncoder::new(Vec::new(), flate2::Compression::fast());
        encoder.write_all(&vec![0; count]).unwrap();
        encoder.finish().unwrap()
    }

    #[tokio::test]
    async fn the_decompressed_size_counts_against_the_size_limit_and_the_memory_for_requests() {
        let memory = Limiter::new(DECODER_BYTES + 150_000, OverloadReason::BodyBytes);
        let mut permit = memory.enter(1).unwrap();
        assert_eq!(decompress(zeros(100_000), 100_000, Some(&mut permit)).await.unwrap(), vec![0_u8; 100_000]);
        assert_eq!(memory.taken(), 100_000);
        let second = decompress(zeros(100_000), 100_000, Some(&mut memory.enter(1).unwrap())).await;
        assert_eq!(second, Err(Error::TOO_MANY_REQUESTS));
        for large in [zeros(100_001), zeros(60_000).repeat(2)] {
            assert!(decompress(large, 100_000, None).await.unwrap_err().message.contains("larger than max"));
        }
    }

    #[tokio::test]
    async fn a_truncated_or_extended_gzip_message_is_refused() {
        let whole = zeros(100);
        for bad in (0..whole.len()).map(|end| whole[..end].to_vec()).chain([[&whole[..], b"x"].concat()]) {
            assert_eq!(decompress(bad, 1_000, None).await.unwrap_err().code, Code::Internal);
        }
    }
}
