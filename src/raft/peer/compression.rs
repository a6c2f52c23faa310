//! Compresses messages to members in other zones.
//!
//! A message is compressed only if that makes it smaller. Other messages pass without a wait or a copy. Large messages
//! are processed off the serving threads.
//!
//! A message declares its decompressed size before anything is allocated. That size is limited by [`FRAME_BYTES_MAX`],
//! and all concurrent decompressions by [`DECOMPRESSED_BYTES_MAX`].
//!
//! Measured with the benchmark of zstd 1.5.4, on one core of a busy two-core machine, for JSON records of about 230
//! bytes with random numbers and names:
//!
//! | commands | bytes | smaller by | compression | decompression |
//! |---|---|---|---|---|
//! | 16 | 3,665 | 3.4 | 20 µs | – |
//! | 64 | 14,752 | 4.3 | 55 µs | 19 µs |
//! | 256 | 59,266 | 4.7 | 250 µs | 58 µs |
//! | 8,000 | 1,860,535 | 4.8 | 6.6 ms | 2.2 ms |

use std::io;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use bytes::Bytes;
use parking_lot::Mutex;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::registry::{Registry, Unit};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use zstd::bulk::{Compressor, Decompressor};
use zstd::zstd_safe;

use super::messages::{Form, HEAD_BYTES, MessageError, form, head};
use crate::clock;
use crate::host;
use crate::transport::FRAME_BYTES_MAX;

/// Below this size a message fits a few packets, and is sent as it is.
const COMPRESS_BYTES_MIN: usize = 4 * 1024;

/// Up to this size, a message is compressed and decompressed inline, in a fraction of a millisecond. A larger one moves
/// to a blocking thread, whose wakeup costs less than stalling other tasks.
const INLINE_BYTES_MAX: usize = 64 * 1024;

/// The fastest regular zstd level, because messages are on the write path. Faster levels lose ratio for little gain.
const ZSTD_LEVEL: i32 = 1;

/// A message is sent uncompressed unless compression saves at least its size divided by this.
const MIN_SAVING_DIVISOR: usize = 16;

/// The most bytes of decompressed messages in memory: two of the largest. Further messages wait.
const DECOMPRESSED_BYTES_MAX: usize = 2 * FRAME_BYTES_MAX;

/// The most compressors kept for reuse. Creating one costs as much as compressing a small message.
const SPARE_MAX: usize = 4;

/// The uncompressed size of a message, little-endian, after the head of a compressed one.
const SIZE_BYTES: usize = 4;

/// Savings and CPU time of compression.
#[derive(Debug, Clone, Default)]
pub(in crate::raft) struct CompressionMetrics {
    plain: Counter,
    compressed: Counter,
    seconds: Counter<f64, AtomicU64>,
}

impl CompressionMetrics {
    /// Registers new metrics.
    pub(in crate::raft) fn register(registry: &mut Registry) -> Self {
        let new = Self::default();
        let packing = registry.sub_registry_with_prefix("peer_packing");
        let plain = "Bytes of large messages to members in other zones, before they were compressed";
        packing.register_with_unit("plain", plain, Unit::Bytes, new.plain.clone());
        let compressed = "Bytes of large messages to members in other zones, after they were compressed";
        packing.register_with_unit("sent", compressed, Unit::Bytes, new.compressed.clone());
        packing.register_with_unit("spent", "Time spent compressing messages", Unit::Seconds, new.seconds.clone());
        new
    }
}

/// Compresses messages. Clones share a pool of compressors.
#[derive(Clone, Default)]
pub(in crate::raft) struct MessageCompressor {
    spare: Arc<Mutex<Vec<Compressor<'static>>>>,
    metrics: CompressionMetrics,
}

impl MessageCompressor {
    pub(in crate::raft) fn new(metrics: CompressionMetrics) -> Self {
        Self { spare: Arc::default(), metrics }
    }

    /// Compresses a message, or returns it unchanged if that would save too little.
    pub(in crate::raft) async fn compress(&self, message: Bytes) -> Bytes {
        if message.len() < COMPRESS_BYTES_MIN || form(&message) != Some(Form::Plain) {
            return message;
        }
        let this = self.clone();
        let plain = message.clone();
        let work = move || {
            let started = clock::now();
            let compressed = this.compressed(&plain);
            this.metrics.seconds.inc_by(started.elapsed().as_secs_f64());
            compressed
        };
        let compressed = if message.len() <= INLINE_BYTES_MAX { Ok(work()) } else { host::blocking(work).await };
        // If compression fails, the message is sent uncompressed.
        let sent = match compressed {
            Ok(Ok(compressed)) if compressed.len() + message.len() / MIN_SAVING_DIVISOR <= message.len() => compressed,
            _ => message.clone(),
        };
        self.metrics.plain.inc_by(message.len() as u64);
        self.metrics.compressed.inc_by(sent.len() as u64);
        sent
    }

    fn compressed(&self, message: &[u8]) -> io::Result<Bytes> {
        let plain = &message[HEAD_BYTES..];
        let spare = self.spare.lock().pop();
        let mut compressor = spare.map_or_else(|| Compressor::new(ZSTD_LEVEL), Ok)?;
        let mut out = vec![0; HEAD_BYTES + SIZE_BYTES + zstd_safe::compress_bound(plain.len())];
        let (front, body) = out.split_at_mut(HEAD_BYTES + SIZE_BYTES);
        front[..HEAD_BYTES].copy_from_slice(&head(Form::Zstd));
        let size = u32::try_from(plain.len()).map_err(io::Error::other)?;
        front[HEAD_BYTES..].copy_from_slice(&size.to_le_bytes());
        let written = compressor.compress_to_buffer(plain, body)?;
        out.truncate(HEAD_BYTES + SIZE_BYTES + written);
        let mut spares = self.spare.lock();
        if spares.len() < SPARE_MAX {
            spares.push(compressor);
        }
        Ok(Bytes::from(out))
    }
}

/// Decompresses messages. Clones share one memory limit.
#[derive(Clone)]
pub(in crate::raft) struct MessageDecompressor {
    memory: Arc<Semaphore>,
}

impl Default for MessageDecompressor {
    fn default() -> Self {
        Self { memory: Arc::new(Semaphore::new(DECOMPRESSED_BYTES_MAX)) }
    }
}

/// A decompressed message. Dropping it releases its share of the memory limit.
pub(in crate::raft) struct Decompressed {
    pub(in crate::raft) message: Bytes,
    _memory: Option<OwnedSemaphorePermit>,
}

impl MessageDecompressor {
    /// Decompresses a message. An uncompressed one is returned unchanged.
    ///
    /// # Errors
    /// [`MessageError::Malformed`] if the compressed data is invalid.
    pub(in crate::raft) async fn decompress(&self, message: Bytes) -> Result<Decompressed, MessageError> {
        if form(&message) != Some(Form::Zstd) {
            return Ok(Decompressed { message, _memory: None });
        }
        let malformed = |what: String| MessageError::Malformed(format!("can't be decompressed: {what}"));
        let size = message.get(HEAD_BYTES..).and_then(|rest| rest.first_chunk::<SIZE_BYTES>());
        let size = u32::from_le_bytes(*size.ok_or_else(|| malformed("it is truncated".into()))?);
        let bytes = size as usize;
        if bytes + HEAD_BYTES > FRAME_BYTES_MAX {
            return Err(malformed(format!("it claims {bytes} bytes, and at most {FRAME_BYTES_MAX} are allowed")));
        }
        let memory = Arc::clone(&self.memory).acquire_many_owned(size).await;
        let memory = memory.map_err(|closed| malformed(closed.to_string()))?;
        let work = move || decompress_frame(&message[HEAD_BYTES + SIZE_BYTES..], bytes);
        let done = if bytes <= INLINE_BYTES_MAX {
            work()
        } else {
            host::blocking(work).await.unwrap_or_else(|error| Err(error.into()))
        };
        let message = done.map_err(|error| malformed(error.to_string()))?;
        Ok(Decompressed { message, _memory: Some(memory) })
    }
}

/// Decompresses a zstd frame that must hold exactly the given number of bytes.
fn decompress_frame(frame: &[u8], bytes: usize) -> io::Result<Bytes> {
    let mut out = vec![0; HEAD_BYTES + bytes];
    out[..HEAD_BYTES].copy_from_slice(&head(Form::Plain));
    let found = Decompressor::new()?.decompress_to_buffer(frame, &mut out[HEAD_BYTES..])?;
    if found != bytes {
        return Err(io::Error::new(io::ErrorKind::InvalidData, format!("it holds {found} bytes and claims {bytes}")));
    }
    Ok(Bytes::from(out))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn message(body: impl IntoIterator<Item = u8>) -> Bytes {
        head(Form::Plain).into_iter().chain(body).collect()
    }

    fn text(bytes: usize) -> Bytes {
        message("customers/0017 is an active customer; ".bytes().cycle().take(bytes))
    }

    async fn round_trip(plain: &Bytes) -> (usize, Bytes) {
        let compressed = MessageCompressor::default().compress(plain.clone()).await;
        let len = compressed.len();
        (len, MessageDecompressor::default().decompress(compressed).await.unwrap().message)
    }

    #[tokio::test]
    async fn messages_shrink_and_round_trip() {
        for bytes in [COMPRESS_BYTES_MIN, INLINE_BYTES_MAX, INLINE_BYTES_MAX + 1, 3_000_000] {
            let plain = text(bytes);
            let (sent, back) = round_trip(&plain).await;
            assert_eq!(back, plain);
            assert!(sent * 10 < bytes, "{sent} of {bytes}");
        }
    }

    #[tokio::test]
    async fn small_and_incompressible_messages_are_sent_unchanged() {
        let small = text(COMPRESS_BYTES_MIN / 2);
        assert_eq!(round_trip(&small).await.0, small.len());
        let mut state = 1_u64;
        let noise = message(
            std::iter::repeat_with(|| {
                state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
                (state >> 56) as u8
            })
            .take(50_000),
        );
        let (sent, back) = round_trip(&noise).await;
        assert_eq!((sent, &back), (noise.len(), &noise));
        let twice = MessageCompressor::default();
        let compressed = twice.compress(text(50_000)).await;
        assert_eq!(twice.compress(compressed.clone()).await, compressed, "a message is compressed only once");
    }

    async fn refusal(message: Bytes) -> String {
        MessageDecompressor::default().decompress(message).await.err().expect("it is refused").to_string()
    }

    fn compressed_as(size: u32, frame: &[u8]) -> Bytes {
        head(Form::Zstd).into_iter().chain(size.to_le_bytes()).chain(frame.iter().copied()).collect()
    }

    #[tokio::test]
    async fn the_declared_size_must_be_exact_and_fit_a_frame() {
        let bomb = zstd::bulk::compress(&vec![0; FRAME_BYTES_MAX * 2], 1).unwrap();
        assert!(refusal(compressed_as(1_000, &bomb)).await.contains("can't be decompressed"));
        assert!(refusal(compressed_as(u32::MAX, &bomb)).await.contains("it claims 4294967295 bytes"));
        let small = zstd::bulk::compress(&[0; 50], 1).unwrap();
        assert!(refusal(compressed_as(51, &small)).await.contains("it holds 50 bytes and claims 51"));
        assert!(refusal(compressed_as(50, b"no zstd")).await.contains("can't be decompressed"));
        assert!(refusal(Bytes::copy_from_slice(&head(Form::Zstd))).await.contains("it is truncated"));
    }

    #[tokio::test]
    async fn the_memory_for_decompressed_messages_is_bounded() {
        let decompressor = MessageDecompressor::default();
        let large = MessageCompressor::default().compress(text(FRAME_BYTES_MAX - HEAD_BYTES)).await;
        let first = decompressor.decompress(large.clone()).await.unwrap();
        let second = decompressor.decompress(large.clone()).await.unwrap();
        let mut third = Box::pin(decompressor.decompress(large));
        assert!(futures::poll!(third.as_mut()).is_pending());
        assert_eq!(
            decompressor.decompress(text(100)).await.unwrap().message,
            text(100),
            "an uncompressed message never waits"
        );
        drop(first);
        assert!(third.await.is_ok());
        drop(second);
    }

    proptest! {
        #[test]
        fn arbitrary_bytes_never_panic(bytes in prop::collection::vec(any::<u8>(), 0..64)) {
            let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
            let _ = runtime.block_on(MessageDecompressor::default().decompress(compressed_as(64, &bytes)));
        }
    }

    #[test]
    fn fuzzed_frames_decompress_to_their_declared_size_or_fail() {
        crate::test_support::fuzz::run([zstd::bulk::compress(&text(5_000)[HEAD_BYTES..], 1).unwrap()], |frame| {
            decompress_frame(frame, 5_000).inspect(|message| assert_eq!(message.len(), HEAD_BYTES + 5_000)).is_ok()
        });
    }
}
