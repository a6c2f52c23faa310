//! Decompresses a request message, within the limits on its size and on the memory for requests.

use std::io::{self, Write};
use std::time::Duration;

use bytes::Bytes;
use flate2::write::MultiGzDecoder;
use tonic::Code;

use super::error::Error;
use crate::clock;
use crate::service::Permit;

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
    use flate2::write::GzEncoder;

    use super::*;
    use crate::net::Limiter;
    use crate::service::OverloadReason;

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
