//! Writes a snapshot file whose header is not known until the end.
//!
//! When a state is built from a snapshot and later log entries, the new file holds the old file's records followed by
//! newer ones. The old blocks are copied as they are read (`SnapshotReader::copy_to`), and only the newer records are
//! compressed. Space for the header is reserved at the start of the file.
//!
//! As with [`write()`](super::write()), the file appears under its name only when it is complete, fsynced and read
//! back. Every byte is covered by a checksum that was computed or verified here.

use std::fs;
use std::io::{self, BufWriter, Write as _};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

use xxhash_rust::xxh3::Xxh3;
use zstd::bulk::Compressor;

use super::format::{
    BLOCK_BYTES_MAX, BLOCK_HEAD_BYTES, BLOCK_TARGET_BYTES, BlockHead, FLAG_SKIPPABLE, FOOTER_BYTES, Footer,
    HEADER_BYTES_MAX, PREAMBLE_BYTES, SECTION_END, SECTION_PADDING, SECTION_RECORDS, encode_preamble, put_record,
    section_of,
};
use super::totals::{RecordOrder, RecordTotals};
use super::writer::{
    SyncingFile, WRITE_BUFFER_BYTES, compressor, count_record, encode_header, failed, is_block_full, pack, publish,
    stream_failed,
};
use super::{SnapshotMeta, SnapshotReader, SnapshotSummary, WriteError};
use crate::encryption::DataFile;
use crate::state::internal::backup_targets::ENCODED_BYTES_MAX as TARGETS_BYTES_MAX;
use crate::state::internal::quotas::ENCODED_BYTES_MAX as QUOTAS_BYTES_MAX;
use crate::state::mvcc::rows::{FILE_VALUE_BYTES_MIN, ShallowRecord};
use crate::state::{Change, VersionedRecord};
use crate::types::Revision;

/// The bytes reserved in the header for the membership and all short fields. That is ample for one member.
const MEMBERSHIP_RESERVED_BYTES: usize = 64 * 1024;

/// The bytes reserved for preamble, header and padding: enough for the maximum of backup targets and quotas.
const HEADER_RESERVED_BYTES: usize =
    PREAMBLE_BYTES + BLOCK_HEAD_BYTES + MEMBERSHIP_RESERVED_BYTES + TARGETS_BYTES_MAX + QUOTAS_BYTES_MAX;

const _: () =
    assert!(PREAMBLE_BYTES + MEMBERSHIP_RESERVED_BYTES + TARGETS_BYTES_MAX + QUOTAS_BYTES_MAX <= HEADER_BYTES_MAX);
const _: () = assert!(HEADER_RESERVED_BYTES <= BLOCK_BYTES_MAX, "the padding is one block");

/// Fewer bytes of long values than this are copied in any case.
const SHAREABLE_BYTES_MIN: u64 = if cfg!(test) { 256 * 1024 } else { 32 * 1024 * 1024 };

/// A snapshot file that is being written. Dropping it before it is finished removes the file.
pub struct Draft {
    /// The temporary path; `None` once the file has been renamed.
    temporary: Option<PathBuf>,
    out: BufWriter<SyncingFile>,
    at: u64,
    /// The heads of all blocks so far. Kept until the end, because the footer's checksum covers the file header first.
    heads: Vec<[u8; BLOCK_HEAD_BYTES]>,
    compressor: Compressor<'static>,
    /// A reusable buffer for the compressed block.
    packed: Vec<u8>,
    /// The records of the current block, and their section.
    block: Vec<u8>,
    items: u32,
    section: u16,
    totals: RecordTotals,
    copied: Box<CopiedBlocks>,
    /// `None` if the draft is never abandoned.
    seen: Option<PayloadBytes>,
}

/// The bytes of the source's records so far.
#[derive(Default)]
struct PayloadBytes {
    all: u64,
    long_values: u64,
}

/// The blocks copied from another file. Their records were verified during the copy, so the read-back only hashes them.
struct CopiedBlocks {
    blocks: usize,
    digest: Xxh3,
    totals: RecordTotals,
}

impl Draft {
    /// Creates a file under a temporary name in its final directory. An existing file is overwritten.
    ///
    /// # Errors
    /// The file can't be created.
    pub fn create(temporary: &Path) -> io::Result<Self> {
        // No periodic fsyncs: a cluster is waiting for this file, and background writeback keeps up.
        let mut file = SyncingFile::new(DataFile::create(temporary)?, None);
        file.write_all(&vec![0; HEADER_RESERVED_BYTES])?;
        Ok(Self {
            temporary: Some(temporary.to_owned()),
            out: BufWriter::with_capacity(WRITE_BUFFER_BYTES, file),
            at: HEADER_RESERVED_BYTES as u64,
            heads: Vec::new(),
            compressor: compressor()?,
            packed: Vec::new(),
            block: Vec::with_capacity(BLOCK_TARGET_BYTES + BLOCK_TARGET_BYTES / 4),
            items: 0,
            section: SECTION_RECORDS,
            totals: RecordTotals::new(RecordOrder::Revision),
            copied: Box::new(CopiedBlocks {
                blocks: 0,
                digest: Xxh3::new(),
                totals: RecordTotals::new(RecordOrder::Revision),
            }),
            seen: None,
        })
    }

    /// Stops the copy once the source turns out to be large, and to consist mostly of long values. A shared snapshot
    /// does not write those a second time. The owner must check [`Self::is_abandoned`].
    pub(crate) fn unless_shareable(mut self, may_link: bool) -> Self {
        self.seen = may_link.then(PayloadBytes::default);
        self
    }

    /// Whether the copy has stopped. The draft can then only be dropped.
    pub(crate) fn is_abandoned(&self) -> bool {
        self.seen.as_ref().is_some_and(|seen| seen.long_values >= SHAREABLE_BYTES_MIN.max(seen.all / 4 * 3))
    }

    /// Counts a record of the source.
    pub(super) fn count(&mut self, ShallowRecord { record, file_ref }: &ShallowRecord) {
        let is_abandoned = self.is_abandoned();
        let Some(seen) = self.seen.as_mut().filter(|_| !is_abandoned) else { return };
        let referenced = file_ref.map_or(0, |file_ref| u64::from(file_ref.location.len));
        seen.all += record.payload_len() as u64 + referenced;
        seen.long_values += match &record.change {
            Change::Put { value, .. } if value.len() >= FILE_VALUE_BYTES_MIN => value.len() as u64,
            Change::Put { .. } | Change::Delete => referenced,
        };
    }

    /// Copies a block of user records from another file. [`Self::resume`] supplies the totals of its records.
    pub(super) fn copy(&mut self, head: &[u8; BLOCK_HEAD_BYTES], stored: &[u8]) -> io::Result<()> {
        self.copied.blocks += 1;
        self.copied.digest.update(head);
        self.copied.digest.update(stored);
        self.put_block(head, stored)
    }

    fn put_block(&mut self, head: &[u8; BLOCK_HEAD_BYTES], stored: &[u8]) -> io::Result<()> {
        self.put(head)?;
        self.put(stored)?;
        self.heads.push(*head);
        Ok(())
    }

    /// Continues after the copied blocks, with the totals that their reader counted. Internal records are written
    /// again.
    pub(super) fn resume(&mut self, totals: RecordTotals) {
        self.totals = totals.without_internal();
        self.copied.totals = self.totals.clone();
    }

    /// The first revision that the file lacks. It has all records of earlier ones.
    pub fn next_revision(&self) -> Revision {
        self.totals.last.as_ref().map_or(Revision::ZERO, |last| last.revision.next())
    }

    /// Appends a record.
    ///
    /// # Errors
    /// [`WriteError`], also if the record is out of order.
    pub fn push<E>(&mut self, record: &VersionedRecord) -> Result<(), WriteError<E>> {
        count_record(&mut self.totals, record, record.hash())?;
        if is_block_full(&self.block, record) || self.section != section_of(record) {
            self.close_block().map_err(stream_failed)?;
        }
        self.section = section_of(record);
        put_record(&mut self.block, record);
        self.items += 1;
        Ok(())
    }

    fn close_block(&mut self) -> io::Result<()> {
        if self.items == 0 {
            return Ok(());
        }
        let items = std::mem::take(&mut self.items);
        let mut block = std::mem::take(&mut self.block);
        let mut packed = std::mem::take(&mut self.packed);
        let (flags, stored) = pack(&mut self.compressor, &block, &mut packed)?;
        let head = BlockHead::of(self.section, flags, items, block.len(), stored).encode();
        self.put_block(&head, stored)?;
        block.clear();
        self.block = block;
        self.packed = packed;
        Ok(())
    }

    /// Completes the file for the state that `meta` describes, which has `keys` live keys. The file is fsynced, read
    /// back, and renamed to `path`. Blocks on the disk.
    ///
    /// `prepare` configures the reader that verifies the file. After an error there is no file, for example if the
    /// records are not those of that state.
    pub(crate) fn finish_with<E>(
        mut self,
        path: &Path,
        meta: &SnapshotMeta,
        keys: u64,
        prepare: fn(SnapshotReader) -> SnapshotReader,
    ) -> Result<SnapshotSummary, WriteError<E>> {
        self.close_block().map_err(stream_failed)?;
        self.totals.check(meta).map_err(WriteError::Mismatch)?;
        let begin = prologue(meta)?;
        // The padding is a block, too.
        let blocks = self.heads.len() as u64 + 1;
        let chain = self.heads.iter().fold(begin.chain, |chain, head| crc32c::crc32c_append(chain, head));
        let file_bytes = self.at + (BLOCK_HEAD_BYTES + FOOTER_BYTES) as u64;
        let footer =
            Footer { records: self.totals.records, keys, blocks, hash: self.totals.hash(), file_bytes, chain }.encode();
        let head = BlockHead::of(SECTION_END, 0, 1, FOOTER_BYTES, &footer).encode();
        self.put(&head).and_then(|()| self.put(&footer)).and_then(|()| self.out.flush()).map_err(stream_failed)?;
        let temporary = self.temporary.clone().unwrap_or_default();
        let file = &self.out.get_ref().file;
        file.write_all_at(&begin.bytes, 0).map_err(|source| failed("write", &temporary, source))?;
        file.sync_all().map_err(|source| failed("sync", &temporary, source))?;
        let found = self.read_back(prepare(SnapshotReader::open(&temporary).map_err(WriteError::ReadBack)?))?;
        let records = self.totals.records;
        if (&found.meta, found.records, found.keys, found.file_bytes) != (meta, records, keys, file_bytes) {
            return Err(WriteError::ReadBackDiffers);
        }
        publish(&temporary, path)?;
        self.temporary = None;
        Ok(found)
    }

    fn read_back<E>(&self, mut reader: SnapshotReader) -> Result<SnapshotSummary, WriteError<E>> {
        let CopiedBlocks { blocks, digest, totals } = &*self.copied;
        // One more for the padding block, which precedes the copied blocks.
        if reader.skip_blocks(1 + blocks, totals.clone()).map_err(WriteError::ReadBack)? != digest.digest128() {
            return Err(WriteError::ReadBackDiffers);
        }
        reader.finish().map_err(WriteError::ReadBack)
    }

    fn put(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.out.write_all(bytes)?;
        self.at += bytes.len() as u64;
        Ok(())
    }
}

impl Drop for Draft {
    fn drop(&mut self) {
        if let Some(temporary) = self.temporary.take() {
            // Best effort: a leftover temporary file is never read, and only takes space.
            let _ = fs::remove_file(temporary);
        }
    }
}

/// The bytes before the first block of records.
struct Prologue {
    bytes: Vec<u8>,
    /// The checksum over preamble, header and the head of the padding.
    chain: u32,
}

fn prologue<E>(meta: &SnapshotMeta) -> Result<Prologue, WriteError<E>> {
    let frame = encode_header(meta, None)?;
    let used = PREAMBLE_BYTES + frame.len() + BLOCK_HEAD_BYTES;
    let Some(padding_len) = HEADER_RESERVED_BYTES.checked_sub(used) else {
        return Err(WriteError::HeaderTooLarge(frame.len()));
    };
    let padding = vec![0; padding_len];
    let head = BlockHead::of(SECTION_PADDING, FLAG_SKIPPABLE, 1, padding_len, &padding).encode();
    let bytes = [&encode_preamble(frame.len() as u32)[..], &frame, &head, &padding].concat();
    let chain = crc32c::crc32c(&bytes[..used]);
    Ok(Prologue { bytes, chain })
}
