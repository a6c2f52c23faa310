//! Streams a snapshot in its self-contained form, for everything that leaves the node.
//!
//! The export of a shared snapshot is never stored. The same program produces the same bytes each time, so a transfer
//! can resume, and a first pass can compute the length and SHA-256 that a download announces. Every value is verified
//! in each pass.

use std::io::{self, Read};
use std::path::Path;

use super::format::put_record;
use super::references::resolve;
use super::writer::{RecordEncoder, compressor};
use super::{SnapshotError, SnapshotReader, SnapshotSummary, WriteError};
use crate::encryption::DataFile;
use crate::state::mvcc::rows::LocatedRecord;
use crate::storage::SharedValues;

/// The compression of an export is estimated from this many samples, each the start of one value.
const SAMPLES: u64 = 32;
const SAMPLE_BYTES_MAX: usize = 64 * 1024;

/// Startup waits for the estimate, so it takes no samples after this many records.
const SAMPLED_RECORDS_MAX: usize = 500_000;

/// Opens a file if it is a shared snapshot. Any other file is exported as it is, and its recipient verifies it.
fn open_shared(path: &Path) -> io::Result<Option<SnapshotReader>> {
    match SnapshotReader::open(path) {
        Ok(reader) => Ok(reader.value_folder().map(|_| reader.without_sha256())),
        Err(SnapshotError::Io { source, .. }) => Err(source),
        Err(_) => Ok(None),
    }
}

/// Opens the plaintext of a snapshot's self-contained form.
pub(crate) fn export(path: &Path) -> io::Result<Box<dyn Read + Send>> {
    let Some(reader) = open_shared(path)? else { return Ok(Box::new(DataFile::open(path)?)) };
    let encoder = RecordEncoder::new(Vec::new(), reader.meta(), None).map_err(unencodable).map_err(io::Error::other)?;
    Ok(Box::new(ExportStream { reader, encoder: Some(encoder.without_sha256()), ready: Vec::new(), taken: 0 }))
}

/// An upper estimate of the length of [`export`]. Reads only the header.
pub(crate) fn export_bytes_max(path: &Path) -> io::Result<u64> {
    let file_bytes = path.metadata()?.len();
    let folder = open_shared(path)?.and_then(|reader| reader.value_folder());
    // Keys compress less between values.
    Ok(folder.map_or(file_bytes, |folder| folder.value_bytes.saturating_add(file_bytes).saturating_mul(2)))
}

/// Estimates what the referenced values of a shared snapshot take in its export. The samples are evenly spaced over
/// their bytes, because the oldest values may be unlike the others.
pub(crate) fn export_bytes_estimate(path: &Path) -> Option<u64> {
    let mut reader = open_shared(path).ok()??;
    let mut compressor = compressor().ok()?;
    let folder = reader.value_folder()?;
    let mut values = SharedValues::new(folder.path(path, reader.meta()));
    let step = (folder.value_bytes / SAMPLES).max(1);
    let mut offset = step / 2;
    let mut samples = 0;
    let mut estimates = 0_u64;
    for _ in 0..SAMPLED_RECORDS_MAX {
        let Some((shallow, _)) = reader.read_shallow().ok()? else { break };
        offset += shallow.file_ref.map_or(0, |file_ref| file_ref.location.stored_bytes());
        // A value that is longer than a step counts as several samples.
        let weight = offset / step - samples;
        if weight > 0 {
            let mut sample = Vec::new();
            put_record(&mut sample, &resolve(&mut values, shallow).ok()?);
            sample.truncate(SAMPLE_BYTES_MAX);
            let packed = compressor.compress(&sample).ok()?.len() as u64;
            estimates += folder.value_bytes.saturating_mul(packed * weight) / sample.len() as u64;
            samples += weight;
        }
    }
    estimates.checked_div(samples)
}

/// The summary of a shared snapshot's [`export`]. Reads all values.
pub(crate) fn export_summary(path: &Path) -> Result<SnapshotSummary, SnapshotError> {
    let mut reader = SnapshotReader::open(path)?.without_sha256();
    let mut encoder = RecordEncoder::new(io::sink(), reader.meta(), None).map_err(unencodable)?;
    while let Some(LocatedRecord { record, hash, .. }) = reader.next_hashed().transpose()? {
        encoder.push(&record.into(), hash).map_err(unencodable)?;
    }
    let SnapshotSummary { meta, keys, .. } = reader.finish()?;
    Ok(encoder.finish(&meta, keys).map_err(unencodable)?.0)
}

fn unencodable(error: WriteError<!>) -> SnapshotError {
    SnapshotError::Io { action: "export the snapshot".into(), source: io::Error::other(error) }
}

struct ExportStream {
    reader: SnapshotReader,
    /// `None` after the footer or an error.
    encoder: Option<RecordEncoder<Vec<u8>>>,
    /// Encoded bytes, and how many of them were returned.
    ready: Vec<u8>,
    taken: usize,
}

impl ExportStream {
    /// Encodes the next block into `ready`, which stays empty at the end.
    fn fill(&mut self) -> Result<(), SnapshotError> {
        self.ready.clear();
        self.taken = 0;
        let keys_of = |reader: &SnapshotReader| {
            let stopped = || SnapshotError::damaged(reader.bytes_read(), "reading stopped here at an earlier error");
            reader.summary().map(|summary| summary.keys).ok_or_else(stopped)
        };
        let Some(mut encoder) = self.encoder.take() else { return keys_of(&self.reader).map(drop) };
        while encoder.out().is_empty() {
            let Some(LocatedRecord { record, hash, .. }) = self.reader.next_hashed().transpose()? else {
                self.ready = encoder.finish(self.reader.meta(), keys_of(&self.reader)?).map_err(unencodable)?.1;
                return Ok(());
            };
            encoder.push(&record.into(), hash).map_err(unencodable)?;
        }
        std::mem::swap(&mut self.ready, encoder.out());
        self.encoder = Some(encoder);
        Ok(())
    }
}

impl Read for ExportStream {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        if self.taken == self.ready.len() {
            self.fill().map_err(io::Error::other)?;
        }
        (&self.ready[self.taken..]).read(out).inspect(|len| self.taken += len)
    }
}
