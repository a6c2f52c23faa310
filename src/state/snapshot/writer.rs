//! Writes a snapshot file atomically.
//!
//! The file appears under its name only after it was fsynced, read back in full and verified. With the same compressor,
//! the same metadata and records give the same bytes. The caller must not write to one path concurrently.

use std::ffi::OsString;
use std::fs::{self, File};
use std::io::{self, BufWriter, Write};
use std::path::{Path, PathBuf};

use zstd::bulk::Compressor;
use zstd::zstd_safe;

use super::format::{
    BLOCK_BYTES_MAX, BLOCK_HEAD_BYTES, BLOCK_TARGET_BYTES, BlockHead, FLAG_ZSTD, FOOTER_BYTES, FORMAT_INTERNAL,
    FORMAT_LEVELS, FORMAT_PLAIN, FORMAT_TARGETS, FORMAT_VERSION, Footer, HEADER_BYTES_MAX, HEADER_MAGIC,
    PREAMBLE_BYTES, SECTION_END, SECTION_RECORDS, SHARED_BLOCK_BYTES_MAX, encode_preamble, put_shallow,
    record_bytes_max, section_of,
};
use super::references::ValueFolder;
use super::totals::{RecordOrder, RecordTotals};
use super::{SnapshotMeta, SnapshotReader, SnapshotSummary, WriteError};
use crate::codec::framed;
use crate::codec::sha256::Sha256;
use crate::encryption::DataFile;
use crate::state::mvcc::rows::ShallowRecord;
use crate::state::{Level, VersionedRecord};

/// Bytes handed to the operating system at once.
pub(super) const WRITE_BUFFER_BYTES: usize = 1024 * 1024;

/// The file is fsynced after each this many bytes. Neither the last fsync nor those of the log on the same disk then
/// wait for the whole file.
const SYNC_EVERY_BYTES: u64 = 4 * 1024 * 1024;

/// The fastest zstd level that still compresses well.
const ZSTD_LEVEL: i32 = 1;

/// A block is compressed only if that saves at least 1/`SAVING_DIVISOR` of its size: decompression slows every read.
const SAVING_DIVISOR: usize = 16;

/// After this many incompressible blocks in a row, compression is tried on only one block in this many.
const INCOMPRESSIBLE_BLOCKS: u64 = 8;

/// Writes a snapshot file. It is written to `<path>.tmp`, fsynced, read back and verified. It is then renamed to
/// `path`, replacing any file there, and the directory is fsynced. A leftover `.tmp` file is overwritten.
///
/// Blocks on the disk for as long as all of that takes.
///
/// `keys` is the number of live keys at the snapshot's revision. It is informational only.
///
/// # Errors
/// [`WriteError`]. Records must be sorted by revision and sub-revision, and match the revision and hash in `meta`.
pub fn write<E>(
    path: &Path,
    meta: &SnapshotMeta,
    keys: u64,
    records: impl Iterator<Item = Result<VersionedRecord, E>>,
) -> Result<SnapshotSummary, WriteError<E>> {
    let mut temporary = OsString::from(path);
    temporary.push(".tmp");
    let temporary = PathBuf::from(temporary);
    let result = write_temporary(&temporary, meta, keys, records).and_then(|summary| {
        publish(&temporary, path)?;
        Ok(summary)
    });
    if result.is_err() {
        // Best effort, to free the space: the next attempt overwrites the file anyway.
        let _ = fs::remove_file(&temporary);
    }
    result
}

/// Writes and fsyncs the temporary file, then verifies it by reading it back.
pub(crate) fn write_temporary<E>(
    temporary: &Path,
    meta: &SnapshotMeta,
    keys: u64,
    records: impl Iterator<Item = Result<VersionedRecord, E>>,
) -> Result<SnapshotSummary, WriteError<E>> {
    write_verified(temporary, |out| encode(out, meta, keys, records))
}

/// Lets `encode` write a file, then fsyncs it and reads it back. Referenced values are not read.
pub(super) fn write_verified<E>(
    temporary: &Path,
    encode: impl FnOnce(BufWriter<SyncingFile>) -> Result<(SnapshotSummary, BufWriter<SyncingFile>), WriteError<E>>,
) -> Result<SnapshotSummary, WriteError<E>> {
    let file = DataFile::create(temporary).map_err(|source| failed("create", temporary, source))?;
    let out = BufWriter::with_capacity(WRITE_BUFFER_BYTES, SyncingFile::new(file, Some(SYNC_EVERY_BYTES)));
    let (written, out) = encode(out).map_err(|error| match error {
        WriteError::Io { source, .. } => failed("write", temporary, source),
        error => error,
    })?;
    let file = out.into_inner().map_err(|error| failed("write", temporary, error.into_error()))?.file;
    file.sync_all().map_err(|source| failed("sync", temporary, source))?;
    // Skip the slow SHA-256: checksums already cover each byte, and the state hash each record.
    let mut reader = SnapshotReader::open(temporary).map_err(WriteError::ReadBack)?.without_sha256();
    while reader.read_shallow().map_err(WriteError::ReadBack)?.is_some() {}
    if reader.summary() != Some(&SnapshotSummary { sha256: [0; 32], ..written.clone() }) {
        return Err(WriteError::ReadBackDiffers);
    }
    Ok(written)
}

/// Renames the file, and fsyncs its directory.
pub(super) fn publish<E>(temporary: &Path, path: &Path) -> Result<(), WriteError<E>> {
    fs::rename(temporary, path).map_err(|source| failed("rename", temporary, source))?;
    let folder = match path.parent() {
        Some(folder) if folder != Path::new("") => folder,
        _ => Path::new("."),
    };
    File::open(folder).and_then(|folder| folder.sync_all()).map_err(|source| failed("sync the folder", folder, source))
}

/// Writes a whole snapshot. Returns its summary and the flushed stream.
pub(super) fn encode<W: Write, E>(
    out: W,
    meta: &SnapshotMeta,
    keys: u64,
    records: impl Iterator<Item = Result<VersionedRecord, E>>,
) -> Result<(SnapshotSummary, W), WriteError<E>> {
    let mut encoder = RecordEncoder::new(out, meta, None)?;
    for record in records {
        let shallow = ShallowRecord::from(record.map_err(WriteError::Records)?);
        encoder.push(&shallow, shallow.hash())?;
    }
    encoder.finish(meta, keys)
}

/// Adds a record to the totals of a file, if it is in order and fits into a block.
pub(super) fn count_record<E>(
    totals: &mut RecordTotals,
    record: &VersionedRecord,
    hash: u128,
) -> Result<(), WriteError<E>> {
    totals.add(record, hash).map_err(|last| WriteError::Unsorted {
        last: last.key,
        last_revision: last.revision,
        next: record.key.clone(),
        next_revision: record.revision,
    })?;
    let bytes = record_bytes_max(record);
    if bytes > BLOCK_BYTES_MAX {
        return Err(WriteError::RecordTooLarge { key: record.key.clone(), revision: record.revision, bytes });
    }
    Ok(())
}

/// Whether a block must be closed before this record.
pub(super) fn is_block_full(block: &[u8], record: &VersionedRecord) -> bool {
    block.len() >= BLOCK_TARGET_BYTES || block.len() + record_bytes_max(record) > SHARED_BLOCK_BYTES_MAX
}

/// Writes a snapshot record by record.
pub(super) struct RecordEncoder<W> {
    encoder: Encoder<W>,
    totals: RecordTotals,
    /// The records of the current block, their number, and their section.
    block: Vec<u8>,
    items: u32,
    section: u16,
}

impl<W: Write> RecordEncoder<W> {
    /// Writes the header. Only a shared snapshot has a `folder`.
    pub(super) fn new<E>(out: W, meta: &SnapshotMeta, folder: Option<ValueFolder>) -> Result<Self, WriteError<E>> {
        let mut encoder = Encoder::new(out).map_err(stream_failed)?;
        encoder.header(&encode_header(meta, folder)?).map_err(stream_failed)?;
        let block = Vec::with_capacity(BLOCK_TARGET_BYTES + BLOCK_TARGET_BYTES / 4);
        Ok(Self {
            encoder,
            totals: RecordTotals::new(RecordOrder::Revision),
            block,
            items: 0,
            section: SECTION_RECORDS,
        })
    }

    /// Skips the SHA-256. The summary then has zeros for it.
    pub(super) fn without_sha256(mut self) -> Self {
        self.encoder.sha256 = None;
        self
    }

    /// The stream, which has received all complete blocks.
    pub(super) fn out(&mut self) -> &mut W {
        &mut self.encoder.out
    }

    /// Appends a record. `hash` is that of the complete record.
    pub(super) fn push<E>(&mut self, shallow: &ShallowRecord, hash: u128) -> Result<(), WriteError<E>> {
        let record = &shallow.record;
        count_record(&mut self.totals, record, hash)?;
        if is_block_full(&self.block, record) || self.section != section_of(record) {
            self.close_block().map_err(stream_failed)?;
        }
        self.section = section_of(record);
        put_shallow(&mut self.block, record, shallow.file_ref);
        self.items += 1;
        Ok(())
    }

    fn close_block(&mut self) -> io::Result<()> {
        if self.items > 0 {
            self.encoder.block(self.section, 0, std::mem::take(&mut self.items), &self.block)?;
            self.block.clear();
        }
        Ok(())
    }

    /// Checks the records against the header, and writes the footer. Returns the summary and the flushed stream.
    pub(super) fn finish<E>(mut self, meta: &SnapshotMeta, keys: u64) -> Result<(SnapshotSummary, W), WriteError<E>> {
        self.close_block().map_err(stream_failed)?;
        self.totals.check(meta).map_err(WriteError::Mismatch)?;
        self.encoder.finish(meta, &self.totals, keys).map_err(stream_failed)
    }
}

/// The header frame. A self-contained snapshot has no `folder`.
pub(super) fn encode_header<E>(meta: &SnapshotMeta, folder: Option<ValueFolder>) -> Result<Vec<u8>, WriteError<E>> {
    // Writing to a `Vec` can't fail, and these types always serialize.
    let mismatch = |error: postcard::SerializerError<_, _>| WriteError::Mismatch(error.to_string());
    let mut body = postcard::to_vec(meta).map_err(mismatch)?;
    let mut version = FORMAT_PLAIN;
    let of_level_two = (&meta.targets, meta.level, &meta.timeline, meta.removed);
    if meta.level > Level::COMPACTION {
        version = FORMAT_INTERNAL;
        body = postcard::serialize_with_flavor(&(of_level_two, meta.internal, &meta.quotas), body).map_err(mismatch)?;
        if let Some(folder) = folder {
            version = FORMAT_VERSION;
            body = postcard::serialize_with_flavor(&folder, body).map_err(mismatch)?;
        }
    } else if meta.level > Level::FIRST {
        version = FORMAT_LEVELS;
        body = postcard::serialize_with_flavor(&of_level_two, body).map_err(mismatch)?;
    } else if !meta.targets.is_empty() {
        version = FORMAT_TARGETS;
        body = postcard::serialize_with_flavor(&meta.targets, body).map_err(mismatch)?;
    }
    let frame = framed::seal(HEADER_MAGIC, version, &body);
    if frame.len() > HEADER_BYTES_MAX {
        return Err(WriteError::HeaderTooLarge(frame.len()));
    }
    Ok(frame)
}

/// Writes the parts of a snapshot in order, and tracks their length and checksums.
pub(super) struct Encoder<W> {
    out: W,
    at: u64,
    /// `None` if the digest is not needed.
    sha256: Option<Sha256>,
    compressor: Compressor<'static>,
    /// A reusable buffer for the compressed block.
    packed: Vec<u8>,
    /// The blocks since the last one that was compressed.
    uncompressed: u64,
    blocks: u64,
    chain: u32,
}

impl<W: Write> Encoder<W> {
    pub(super) fn new(out: W) -> io::Result<Self> {
        let compressor = compressor()?;
        Ok(Self {
            out,
            at: 0,
            sha256: Some(Sha256::new()),
            compressor,
            packed: Vec::new(),
            uncompressed: 0,
            blocks: 0,
            chain: 0,
        })
    }

    /// Writes preamble and header frame, which is at most [`HEADER_BYTES_MAX`] long.
    pub(super) fn header(&mut self, frame: &[u8]) -> io::Result<()> {
        let preamble: [u8; PREAMBLE_BYTES] = encode_preamble(frame.len() as u32);
        self.chain = crc32c::crc32c_append(crc32c::crc32c(&preamble), frame);
        self.put(&preamble)?;
        self.put(frame)
    }

    /// Writes one block of at most [`BLOCK_BYTES_MAX`], compressed where that is worth it.
    pub(super) fn block(&mut self, section: u16, flags: u16, items: u32, plain: &[u8]) -> io::Result<()> {
        let mut packed = std::mem::take(&mut self.packed);
        let is_tried =
            self.uncompressed < INCOMPRESSIBLE_BLOCKS || self.uncompressed.is_multiple_of(INCOMPRESSIBLE_BLOCKS);
        let (form, stored) = if is_tried { pack(&mut self.compressor, plain, &mut packed)? } else { (0, plain) };
        self.uncompressed = if form == FLAG_ZSTD { 0 } else { self.uncompressed + 1 };
        self.block_stored(section, flags | form, items, plain.len(), stored)?;
        self.packed = packed;
        Ok(())
    }

    /// Writes one block whose body is already in its stored form.
    pub(super) fn block_stored(
        &mut self,
        section: u16,
        flags: u16,
        items: u32,
        plain_len: usize,
        stored: &[u8],
    ) -> io::Result<()> {
        let head = BlockHead::of(section, flags, items, plain_len, stored).encode();
        if section != SECTION_END {
            self.blocks += 1;
            self.chain = crc32c::crc32c_append(self.chain, &head);
        }
        self.put(&head)?;
        self.put(stored)
    }

    /// Writes the footer and flushes.
    pub(super) fn finish(
        mut self,
        meta: &SnapshotMeta,
        totals: &RecordTotals,
        keys: u64,
    ) -> io::Result<(SnapshotSummary, W)> {
        let footer = Footer {
            records: totals.records,
            keys,
            blocks: self.blocks,
            hash: totals.hash(),
            file_bytes: self.at + (BLOCK_HEAD_BYTES + FOOTER_BYTES) as u64,
            chain: self.chain,
        };
        self.block_stored(SECTION_END, 0, 1, FOOTER_BYTES, &footer.encode())?;
        self.out.flush()?;
        let summary = SnapshotSummary {
            meta: meta.clone(),
            records: totals.records,
            keys,
            file_bytes: self.at,
            sha256: self.sha256.map(Sha256::finalize).unwrap_or_default(),
        };
        Ok((summary, self.out))
    }

    fn put(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.out.write_all(bytes)?;
        self.at += bytes.len() as u64;
        if let Some(sha256) = &mut self.sha256 {
            sha256.update(bytes);
        }
        Ok(())
    }
}

pub(super) fn compressor() -> io::Result<Compressor<'static>> {
    Compressor::new(ZSTD_LEVEL)
}

/// Returns the flags and the stored form of a block of at most [`BLOCK_BYTES_MAX`], compressed if that saves enough.
/// `packed` is the buffer for the compressed data.
pub(super) fn pack<'a>(
    compressor: &mut Compressor<'static>,
    plain: &'a [u8],
    packed: &'a mut Vec<u8>,
) -> io::Result<(u16, &'a [u8])> {
    packed.clear();
    packed.reserve(zstd_safe::compress_bound(plain.len()));
    compressor.compress_to_buffer(plain, packed)?;
    let worth_it = packed.len() + plain.len() / SAVING_DIVISOR <= plain.len();
    Ok(if worth_it { (FLAG_ZSTD, packed) } else { (0, plain) })
}

/// A file that is written back to disk as it grows.
pub(super) struct SyncingFile {
    pub(super) file: DataFile,
    /// The file is fsynced after each this many bytes.
    sync_every: Option<u64>,
    /// The length of the file, the bytes whose writeback has started, and the bytes that are fsynced.
    end: u64,
    sent: u64,
    synced: u64,
}

impl SyncingFile {
    /// Wraps an empty file.
    pub(super) fn new(file: DataFile, sync_every: Option<u64>) -> Self {
        Self { file, sync_every, end: 0, sent: 0, synced: 0 }
    }
}

impl Write for SyncingFile {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        // Sync before the write, not after it: an interrupted sync can be retried, but a completed write can't.
        if self.sync_every.is_some_and(|every| self.end - self.synced >= every) {
            self.file.sync_data()?;
            self.synced = self.end;
        }
        let len = self.file.write(bytes)?;
        self.end += len as u64;
        if self.end - self.sent >= WRITE_BUFFER_BYTES as u64 {
            self.file.write_back(self.sent.max(self.synced)..self.end);
            self.sent = self.end;
        }
        Ok(len)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.file.flush()
    }
}

pub(super) fn failed<E>(verb: &str, path: &Path, source: io::Error) -> WriteError<E> {
    WriteError::Io { action: format!("{verb} {}", path.display()), source }
}

pub(super) fn stream_failed<E>(source: io::Error) -> WriteError<E> {
    WriteError::Io { action: "write the snapshot".into(), source }
}
