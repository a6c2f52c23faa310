//! Reads and verifies a snapshot from a file or a stream.
//!
//! Every byte is verified by a checksum before it is used. Memory use is at most three blocks ([`BLOCK_BYTES_MAX`]
//! each) plus the read buffer. No records are returned after an error.

mod source;
mod targets;

use std::fmt;
use std::io::{self, BufReader, Read};
use std::path::{Path, PathBuf};

use bytes::Bytes;
use xxhash_rust::xxh3::Xxh3;
use zstd::bulk::Decompressor;

use self::source::{Source, failed};
pub(crate) use self::targets::InternalTables;
use super::embedded::EnclosingFile;
use super::format::{
    BLOCK_BYTES_MAX, BLOCK_HEAD_BYTES, BlockHead, FLAG_SKIPPABLE, FLAG_ZSTD, FOOTER_BYTES, FORMAT_INTERNAL,
    FORMAT_LEVELS, FORMAT_PLAIN, FORMAT_TARGETS, FORMAT_VERSION, Footer, HEADER_BYTES_MAX, HEADER_MAGIC, MAGIC,
    PREAMBLE_BYTES, RECORD_BYTES_MIN, Records, SECTION_END, SECTION_INTERNAL, SECTION_PADDING, SECTION_RECORDS,
    decode_preamble, section_of,
};
use super::references::{ValueFolder, resolve};
use super::totals::{RecordOrder, RecordTotals};
use super::{Draft, SnapshotError, SnapshotMeta, SnapshotSummary};
use crate::codec::binary;
use crate::codec::framed::{self, FrameError};
use crate::encryption::{DataFile, FILE_MAGIC};
use crate::host::io_fault;
use crate::state::disk::lost_values::placeholder;
use crate::state::mvcc::rows::{FileRef, LocatedRecord, ShallowRecord};
use crate::state::mvcc::schema::owner;
use crate::state::{Change, Level, LostValues, VersionedRecord, WantedValue, WantedValues};
use crate::storage::{self, SharedValues};
use crate::types::{Key, Revision};

/// The size of the read buffer. It is smaller than a block of records, so that most of a block bypasses it, and no
/// smaller than an encrypted block.
const READ_BUFFER_BYTES: usize = 64 * 1024;

/// The records of a snapshot, each key's in order of revision and internal ones last, verified while they are read.
///
/// The last record is returned only after the footer was verified. A caller that reaches `None` without an error thus
/// has the whole, valid snapshot. After an error, only `None` follows. Keys and values share the memory of their block
/// (usually 256 KiB), so copy those that you keep for long.
pub struct SnapshotReader<R = BufReader<DataFile>> {
    source: Source<R>,
    meta: SnapshotMeta,
    /// `None` if the snapshot is self-contained.
    folder: Option<ValueFolder>,
    /// The files in that folder, if the snapshot's path is known.
    values: Option<Box<SharedValues>>,
    /// The values that were replaced by placeholders; `None` if a corrupt value is an error.
    lost: Option<LostValues>,
    spare_folders: Vec<PathBuf>,
    decompressor: Decompressor<'static>,
    /// A reusable buffer for the compressed block.
    stored: Vec<u8>,
    block: OpenBlock,
    totals: RecordTotals,
    blocks: u64,
    chain: u32,
    /// The newest record; held back until it is known whether it is the last.
    held_back: Option<LocatedRecord>,
    /// The new file that receives the blocks of records once they are verified.
    draft: Option<Draft>,
    is_finished: bool,
    summary: Option<SnapshotSummary>,
}

/// The block whose records are being decoded.
#[derive(Default)]
struct OpenBlock {
    records: Records,
    /// Records not yet taken.
    left: u32,
    section: u16,
    /// Where the block begins in the file.
    at_byte: u64,
}

impl SnapshotReader {
    /// Opens a file and reads its header. In a file of etcd's format that Quorate wrote, it reads the embedded snapshot.
    ///
    /// # Errors
    /// [`SnapshotError`] if the file can't be opened, or does not begin as a snapshot that this program reads.
    pub fn open(path: &Path) -> Result<Self, SnapshotError> {
        let open = || {
            let mut file = DataFile::open(path)?;
            let Some(offset) = EnclosingFile::offset_in(&file) else { return Ok((file, None)) };
            file.seek_to(offset)?;
            Ok((file, Some(EnclosingFile::File(Box::new(DataFile::open(path)?), offset))))
        };
        let (file, enclosing) = io_fault::with_retry(open)
            .map_err(|source| failed(format!("open the snapshot {}", path.display()), 0, source))?;
        let mut reader = Self::from_source(Source::new(BufReader::with_capacity(READ_BUFFER_BYTES, file), enclosing))?;
        reader.values = reader.folder.map(|folder| Box::new(SharedValues::new(folder.path(path, &reader.meta))));
        Ok(reader)
    }

    /// Like [`Self::without_sha256`], but still verifies the digest that ends a file from `etcdctl snapshot save`.
    pub(crate) fn without_unused_sha256(self) -> Self {
        let has_none = self.source.stream.get_ref().size().is_ok_and(|bytes| bytes % super::ETCD_SECTOR_BYTES != 32);
        if has_none { self.without_sha256() } else { self }
    }
}

impl<R: Read> SnapshotReader<R> {
    /// Reads the header from a stream that holds exactly one snapshot. For one inside a longer stream, use
    /// [`Read::take`]. The stream should be buffered.
    ///
    /// # Errors
    /// [`SnapshotError`] if the stream fails or does not begin as a snapshot that this program reads.
    pub fn from_stream(stream: R) -> Result<Self, SnapshotError> {
        Self::from_source(Source::new(stream, None))
    }

    fn from_source(mut source: Source<R>) -> Result<Self, SnapshotError> {
        let (meta, folder, order, chain) = read_header(&mut source)?;
        let decompressor = Decompressor::new()
            .map_err(|source| SnapshotError::Io { action: "set up decompression".into(), source })?;
        Ok(Self {
            source,
            meta,
            folder,
            values: None,
            lost: None,
            spare_folders: Vec::new(),
            decompressor,
            stored: Vec::new(),
            block: OpenBlock::default(),
            totals: RecordTotals::new(order),
            blocks: 0,
            chain,
            held_back: None,
            draft: None,
            is_finished: false,
            summary: None,
        })
    }

    /// Skips the SHA-256, for a caller that needs only the records. The summary then has zeros for it. The digest
    /// identifies a file to others, and is not verified here.
    pub(crate) fn without_sha256(mut self) -> Self {
        self.source.sha256 = None;
        self
    }

    /// Skips the first blocks without decompressing them, and assumes that `totals` describes them. Returns the XXH3 of
    /// their bytes except padding, which the caller must compare with that of verified blocks.
    pub(super) fn skip_blocks(&mut self, blocks: usize, totals: RecordTotals) -> Result<u128, SnapshotError> {
        let mut digest = Xxh3::new();
        for _ in 0..blocks {
            let (head, head_bytes, at_byte) = self.next_head()?;
            self.count(&head_bytes);
            self.source.fill_checked(&mut self.stored, &head, at_byte)?;
            if head.section != SECTION_PADDING {
                digest.update(&head_bytes);
                digest.update(&self.stored);
            }
        }
        self.totals = totals;
        Ok(digest.digest128())
    }

    /// The header. Its `hash` and `revision` are verified only at the end of the file.
    pub fn meta(&self) -> &SnapshotMeta {
        &self.meta
    }

    /// The folder of value files, if the snapshot is shared.
    pub(crate) fn value_folder(&self) -> Option<ValueFolder> {
        self.folder
    }

    /// Whether the blocks are valid in a new, self-contained file.
    fn has_copyable_blocks(&self) -> bool {
        self.totals.order() == RecordOrder::Revision && self.folder.is_none()
    }

    /// Copies the records to a new file as they are read; [`Self::into_draft`] returns it. Nothing is copied from an
    /// older format, which has another order, or from a shared snapshot. Call it before the first record.
    pub(crate) fn copy_to(&mut self, draft: Draft) {
        self.draft = Some(draft);
    }

    /// The file that was passed to [`Self::copy_to`], once the whole snapshot was read and verified.
    pub(crate) fn into_draft(self) -> Option<Draft> {
        let has_copied = self.has_copyable_blocks();
        let mut draft = self.draft.filter(|_| self.summary.is_some())?;
        if has_copied {
            draft.resume(self.totals);
        }
        Some(draft)
    }

    /// The summary, once the whole snapshot was read and verified.
    pub fn summary(&self) -> Option<&SnapshotSummary> {
        self.summary.as_ref()
    }

    /// Bytes of the file that were read so far.
    pub(crate) fn bytes_read(&self) -> u64 {
        self.source.at
    }

    /// Reads and verifies the rest of the file, and returns the summary.
    ///
    /// # Errors
    /// [`SnapshotError`] if the snapshot is invalid. A reader that has already failed returns
    /// [`SnapshotError::Damaged`] with the offset at which it stopped.
    pub fn finish(mut self) -> Result<SnapshotSummary, SnapshotError> {
        for record in &mut self {
            record?;
        }
        let at_byte = self.source.at;
        self.summary.ok_or_else(|| SnapshotError::damaged(at_byte, "reading stopped here at an earlier error"))
    }

    /// Like [`Iterator::next`], with the hash that was computed to verify the record, and its reference.
    pub(in crate::state) fn next_hashed(&mut self) -> Option<Result<LocatedRecord, SnapshotError>> {
        while !self.is_finished {
            match self.read_record() {
                Ok(Some(record)) => {
                    if let Some(before) = self.held_back.replace(record) {
                        return Some(Ok(before));
                    }
                }
                Ok(None) => self.is_finished = true,
                Err(error) => {
                    self.is_finished = true;
                    self.held_back = None;
                    return Some(Err(error));
                }
            }
        }
        self.held_back.take().map(Ok)
    }

    /// The next record of the file, or `None` once the footer has been verified.
    fn read_record(&mut self) -> Result<Option<LocatedRecord>, SnapshotError> {
        let Some((shallow, hash)) = self.read_shallow()? else { return Ok(None) };
        let Some(file_ref) = shallow.file_ref else {
            return Ok(Some(LocatedRecord { record: shallow.record, hash, file_ref: None }));
        };
        Ok(Some(LocatedRecord { record: self.read_value(shallow, file_ref)?, hash, file_ref: Some(file_ref) }))
    }

    /// Like [`Self::read_record`], without reading a referenced value. Do not call it again after `None` or an error.
    pub(super) fn read_shallow(&mut self) -> Result<Option<(ShallowRecord, u128)>, SnapshotError> {
        while self.block.left == 0 {
            if !self.next_block()? {
                return Ok(None);
            }
        }
        let at_byte = self.block.at_byte;
        let shallow = self
            .block
            .records
            .take()
            .filter(|shallow| shallow.file_ref.is_none() || self.folder.is_some())
            .ok_or_else(|| SnapshotError::damaged(at_byte, "a record of this block can't be decoded"))?;
        let record = &shallow.record;
        self.block.left -= 1;
        if self.block.left == 0 && !self.block.records.is_at_end() {
            return Err(SnapshotError::damaged(at_byte, "trailing bytes after the records of this block"));
        }
        if section_of(record) != self.block.section {
            return Err(SnapshotError::damaged(at_byte, "a record is in the wrong section"));
        }
        if !record.is_internal() && record.revision > self.meta.revision {
            let what =
                format!("a record has revision {}, the snapshot only revision {}", record.revision, self.meta.revision);
            return Err(SnapshotError::damaged(at_byte, what));
        }
        let hash = self
            .totals
            .add(record, shallow.hash())
            .map_err(|_| SnapshotError::damaged(at_byte, "the records are not in order"))?;
        if let Some(draft) = self.draft.as_mut().filter(|_| self.meta.level >= Level::SHARED_SNAPSHOTS) {
            draft.count(&shallow);
        }
        Ok(Some((shallow, hash)))
    }

    /// Skips the next record of the current block without decoding it, if it has this encoding. It is not counted, so
    /// the footer will not match.
    pub(super) fn skip_if(&mut self, encoded: &[u8]) -> bool {
        let is_next = self.block.left > 0 && self.block.records.skip_if(encoded);
        self.block.left -= u32::from(is_next);
        is_next
    }

    /// The head of the next block, its bytes, and where it begins.
    fn next_head(&mut self) -> Result<(BlockHead, [u8; BLOCK_HEAD_BYTES], u64), SnapshotError> {
        let at_byte = self.source.at;
        let head_bytes = self.source.array()?;
        let head = BlockHead::decode(&head_bytes)
            .ok_or_else(|| SnapshotError::damaged(at_byte, "the checksum of the block's head does not match"))?;
        check_lengths(&head, at_byte)?;
        Ok((head, head_bytes, at_byte))
    }

    /// Counts a block, for comparison with the footer.
    fn count(&mut self, head_bytes: &[u8; BLOCK_HEAD_BYTES]) {
        self.blocks += 1;
        self.chain = crc32c::crc32c_append(self.chain, head_bytes);
    }

    /// Loads the next block of records; false once the footer has been verified instead.
    fn next_block(&mut self) -> Result<bool, SnapshotError> {
        loop {
            let (head, head_bytes, at_byte) = self.next_head()?;
            match head.section {
                SECTION_END => {
                    self.end(&head, at_byte)?;
                    return Ok(false);
                }
                SECTION_RECORDS | SECTION_INTERNAL if head.flags & !FLAG_ZSTD == 0 => {}
                section if !is_records(section) && head.flags & FLAG_SKIPPABLE != 0 => {}
                section => return Err(SnapshotError::NewerSection { section, flags: head.flags, at_byte }),
            }
            self.count(&head_bytes);
            if is_records(head.section) {
                let body = self.records_body(&head, at_byte)?;
                self.copy_block(&head, &head_bytes, &body)?;
                self.block =
                    OpenBlock { records: Records::new(body), left: head.items, section: head.section, at_byte };
                return Ok(true);
            }
            self.source.fill_checked(&mut self.stored, &head, at_byte)?;
        }
    }

    /// Copies a block of user records to the draft, if there is one.
    fn copy_block(
        &mut self,
        head: &BlockHead,
        head_bytes: &[u8; BLOCK_HEAD_BYTES],
        body: &Bytes,
    ) -> Result<(), SnapshotError> {
        let is_wanted = self.has_copyable_blocks() && head.section == SECTION_RECORDS;
        let Some(draft) = self.draft.as_mut().filter(|draft| is_wanted && !draft.is_abandoned()) else {
            return Ok(());
        };
        let stored = if head.flags & FLAG_ZSTD == 0 { body } else { &self.stored[..] };
        let copied = draft.copy(head_bytes, stored);
        copied.map_err(|source| SnapshotError::Io { action: "write the copy of the snapshot".into(), source })
    }

    /// Reads the body of a block of records, decompressed.
    fn records_body(&mut self, head: &BlockHead, at_byte: u64) -> Result<Bytes, SnapshotError> {
        let plain_len = head.plain_len as usize;
        if head.items == 0 || head.items as usize > plain_len / RECORD_BYTES_MIN {
            let what = format!("a block of {plain_len} bytes can't hold {} records", head.items);
            return Err(SnapshotError::damaged(at_byte, what));
        }
        if head.flags & FLAG_ZSTD == 0 {
            if head.stored_len != head.plain_len {
                return Err(SnapshotError::damaged(at_byte, "a block that is not compressed has two lengths"));
            }
            // Read in place: the records will share this memory.
            let mut plain = Vec::new();
            self.source.fill_checked(&mut plain, head, at_byte)?;
            return Ok(plain.into());
        }
        self.source.fill_checked(&mut self.stored, head, at_byte)?;
        // The decompressor never exceeds the buffer's capacity, whatever size the compressed data claims.
        let mut plain = Vec::with_capacity(plain_len);
        match self.decompressor.decompress_to_buffer(&self.stored, &mut plain) {
            Ok(len) if len == plain_len => Ok(plain.into()),
            Ok(len) => {
                let what = format!("the block decompresses to {len} bytes instead of {plain_len}");
                Err(SnapshotError::damaged(at_byte, what))
            }
            Err(error) => {
                let what = format!("the block does not decompress to {plain_len} bytes ({error})");
                Err(SnapshotError::damaged(at_byte, what))
            }
        }
    }

    /// Verifies the footer against everything that was read, and that the file ends after it.
    fn end(&mut self, head: &BlockHead, at_byte: u64) -> Result<(), SnapshotError> {
        let damaged = |what: &str| SnapshotError::damaged(at_byte, what);
        if head.flags != 0 {
            return Err(SnapshotError::NewerSection { section: head.section, flags: head.flags, at_byte });
        }
        if head.stored_len as usize != FOOTER_BYTES {
            return Err(damaged("the footer has a wrong length"));
        }
        self.source.fill_checked(&mut self.stored, head, at_byte)?;
        let footer = Footer::decode(&self.stored).ok_or_else(|| damaged("the footer can't be decoded"))?;
        let counted = Footer {
            records: self.totals.records,
            keys: self.totals.keys().unwrap_or(footer.keys),
            blocks: self.blocks,
            hash: self.totals.hash(),
            file_bytes: self.source.at,
            chain: self.chain,
        };
        if footer != counted {
            let what = format!("the footer does not match the preceding blocks: {footer:?} instead of {counted:?}");
            return Err(damaged(&what));
        }
        self.totals.check(&self.meta).map_err(|what| damaged(&format!("header and records differ: {what}")))?;
        self.source.check_end()?;
        self.summary = Some(SnapshotSummary {
            meta: self.meta.clone(),
            records: footer.records,
            keys: footer.keys,
            file_bytes: footer.file_bytes,
            sha256: self.source.sha256.take().map(|sha256| sha256.finalize()).unwrap_or_default(),
        });
        Ok(())
    }
}

impl<R: Read> Iterator for SnapshotReader<R> {
    type Item = Result<VersionedRecord, SnapshotError>;

    fn next(&mut self) -> Option<Self::Item> {
        self.next_hashed().map(|next| next.map(|located| located.record))
    }
}

impl<R> fmt::Debug for SnapshotReader<R> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SnapshotReader").field("meta", &self.meta).field("at", &self.source.at).finish_non_exhaustive()
    }
}

/// Reads a whole snapshot file and checks everything there is to check: checksums, order, counts, state hash.
///
/// # Errors
/// [`SnapshotError`] saying what is wrong and where.
pub fn verify(path: &Path) -> Result<SnapshotSummary, SnapshotError> {
    SnapshotReader::open(path).and_then(SnapshotReader::finish).map_err(|error| match path.try_exists() {
        // A running node removes an old snapshot, and then its value files.
        Ok(false) if error.is_damage() => SnapshotError::Io {
            action: format!("read {}", path.display()),
            source: io::Error::new(io::ErrorKind::NotFound, "it was removed meanwhile; verify a newer snapshot"),
        },
        _ => error,
    })
}

/// Like [`verify`], for a buffered stream.
///
/// # Errors
/// As for [`verify`].
pub fn verify_stream(stream: impl Read) -> Result<SnapshotSummary, SnapshotError> {
    SnapshotReader::from_stream(stream)?.finish()
}

/// Reads only the header of a snapshot file. The rest is not verified.
///
/// # Errors
/// [`SnapshotError`] if there is no file, or it does not begin as a snapshot that this program reads.
pub fn inspect(path: &Path) -> Result<SnapshotMeta, SnapshotError> {
    SnapshotReader::open(path).map(|reader| reader.meta)
}

/// Reads preamble and header frame. Returns the header, the folder of a shared snapshot, the order of the records, and
/// the checksum of both parts.
fn read_header<R: Read>(
    source: &mut Source<R>,
) -> Result<(SnapshotMeta, Option<ValueFolder>, RecordOrder, u32), SnapshotError> {
    let magic = source.read_magic()?;
    if magic == FILE_MAGIC {
        let why = "it is encrypted at rest; give it by its path, next to or below the node's 'keyring' file, with --encryption-key-from";
        return Err(source.failed(io::Error::other(why)));
    }
    if !MAGIC.starts_with(&magic) {
        return Err(SnapshotError::NotASnapshot { found: magic });
    }
    let mut preamble = [0; PREAMBLE_BYTES];
    preamble[..magic.len()].copy_from_slice(&magic);
    source.fill(&mut preamble[magic.len()..])?;
    let frame_len = decode_preamble(&preamble)
        .ok_or_else(|| SnapshotError::damaged(0, "the checksum of the first bytes does not match"))?;
    let at_byte = source.at;
    let frame_len = frame_len as usize;
    if frame_len > HEADER_BYTES_MAX {
        let what = format!("the header claims {frame_len} bytes; at most {HEADER_BYTES_MAX} are allowed");
        return Err(SnapshotError::damaged(at_byte, what));
    }
    let mut frame = vec![0; frame_len];
    source.fill(&mut frame)?;
    let (version, body) = framed::open(HEADER_MAGIC, FORMAT_VERSION, &frame).map_err(|error| match error {
        FrameError::Newer { found, newest } => SnapshotError::Newer { found, newest },
        error => SnapshotError::damaged(at_byte, format!("header: {error}")),
    })?;
    let order = match version {
        1 => RecordOrder::Key,
        FORMAT_PLAIN..=FORMAT_VERSION => RecordOrder::Revision,
        version => return Err(SnapshotError::damaged(at_byte, format!("there is no format version {version}"))),
    };
    let mut folder = None;
    let decoded = binary::decode_prefix::<SnapshotMeta>(body).and_then(|(mut meta, mut rest)| {
        if version > FORMAT_PLAIN {
            (meta.targets, rest) = binary::decode_prefix(rest)?;
        }
        if version > FORMAT_TARGETS {
            ((meta.level, meta.timeline, meta.removed), rest) = binary::decode_prefix(rest)?;
        }
        if version > FORMAT_LEVELS {
            ((meta.internal, meta.quotas), rest) = binary::decode_prefix(rest)?;
        }
        if version > FORMAT_INTERNAL {
            (folder, rest) = binary::decode_prefix(rest).map(|(folder, rest)| (Some(folder), rest))?;
        }
        Ok((meta, rest))
    });
    match decoded {
        Ok((meta, [])) => Ok((meta, folder, order, crc32c::crc32c_append(crc32c::crc32c(&preamble), &frame))),
        Ok(_) => Err(SnapshotError::damaged(at_byte, "trailing bytes after the contents of the header")),
        Err(error) => Err(SnapshotError::damaged(at_byte, format!("the header can't be decoded: {error}"))),
    }
}

fn is_records(section: u16) -> bool {
    matches!(section, SECTION_RECORDS | SECTION_INTERNAL)
}

/// Rejects lengths above the limit, before they are used to read or allocate.
fn check_lengths(head: &BlockHead, at_byte: u64) -> Result<(), SnapshotError> {
    for len in [head.stored_len, head.plain_len] {
        if len as usize > BLOCK_BYTES_MAX {
            let what = format!("a block claims {len} bytes; at most {BLOCK_BYTES_MAX} are allowed");
            return Err(SnapshotError::damaged(at_byte, what));
        }
    }
    Ok(())
}

/// With more corrupt values than this, the whole snapshot counts as corrupt. One value file has fewer.
const LOST_MAX: usize = 100_000;

/// A key that does not keep its whole block in memory.
fn copy_of(key: &Key) -> Key {
    Key::new(key.as_bytes().to_vec()).unwrap_or_else(|_| key.clone())
}

impl<R: Read> SnapshotReader<R> {
    /// Returns a placeholder for each corrupt value that none of the `spare_folders` has at the same location. Such a
    /// record does not match its hash.
    pub(crate) fn with_placeholders(mut self, spare_folders: Vec<PathBuf>) -> Self {
        self.spare_folders = spare_folders;
        self.lost = self.values.as_ref().filter(|values| values.folder().is_dir()).map(|_| LostValues::default());
        self
    }

    pub(in crate::state) fn has_placeholders(&self) -> bool {
        self.lost.is_some()
    }

    /// The values for which placeholders were returned so far.
    pub(crate) fn lost_values(&self) -> LostValues {
        self.lost.clone().unwrap_or_default()
    }

    /// Verifies the whole file, and returns the records that would get placeholders.
    pub(crate) fn into_wanted_values(mut self) -> Result<WantedValues, SnapshotError> {
        let mut wanted = WantedValues::default();
        let lost = |reader: &Self| reader.lost.as_ref().map(LostValues::len);
        while let Some((shallow, _)) = self.read_shallow()? {
            let (Some(file_ref), before) = (shallow.file_ref, lost(&self)) else { continue };
            self.read_value(shallow.clone(), file_ref)?;
            if lost(&self) > before {
                let key = copy_of(&shallow.record.key);
                let record = VersionedRecord { key, ..shallow.with_value(Bytes::new()) };
                wanted.insert(WantedValue { shallow: record.into(), file_ref });
            }
        }
        Ok(wanted)
    }

    /// The next intact value of a wanted key. No other value is read.
    pub(crate) fn find_value(
        &mut self,
        is_wanted: impl Fn(&Key) -> bool,
    ) -> Result<Option<(Key, Revision, Bytes)>, SnapshotError> {
        while let Some((shallow, _)) = self.read_shallow()? {
            let record = match shallow.file_ref {
                _ if !is_wanted(&shallow.record.key) => continue,
                Some(file_ref) => self.read_value(shallow, file_ref),
                None => Ok(shallow.record),
            };
            match record {
                Ok(VersionedRecord { key, revision, change: Change::Put { value, .. }, .. }) => {
                    return Ok(Some((key, revision, value)));
                }
                Err(error) if !error.is_damage() => return Err(error),
                Ok(_) | Err(_) => {}
            }
        }
        Ok(None)
    }

    fn read_value(&mut self, shallow: ShallowRecord, file_ref: FileRef) -> Result<VersionedRecord, SnapshotError> {
        let Some(values) = &mut self.values else {
            let why = "its values are in a folder beside it; give it by its path, or use 'quorate snapshot save'";
            return Err(self.source.failed(io::Error::other(why)));
        };
        let lost = self.lost.as_mut().filter(|lost| lost.len() < LOST_MAX).map(|lost| (lost, shallow.clone()));
        match (resolve(values, shallow).map_err(storage::Error::on_read), lost) {
            (Ok(record), _) => Ok(record),
            (Err(storage::Error::Io { action, source }), _) => Err(SnapshotError::Io { action, source }),
            (Err(_), Some((lost, shallow))) => {
                let copy_in = |folder: &PathBuf| resolve(&mut SharedValues::new(folder.clone()), shallow.clone()).ok();
                if let Some(record) = self.spare_folders.iter().find_map(copy_in) {
                    return Ok(record);
                }
                lost.insert(&copy_of(&shallow.record.key), owner(shallow.id()));
                Ok(shallow.with_value(placeholder(values.plain_len(file_ref.location))))
            }
            (Err(error), None) => {
                let what = format!("it needs the folder of value files beside it, which has {error}");
                Err(SnapshotError::damaged(self.block.at_byte, what))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fuzzed_headers_and_blocks_with_valid_checksums_are_read_or_rejected() {
        let header = &crate::test_support::golden::read("snapshot-header-v5")["header"];
        let mut block = Vec::new();
        let valid =
            SnapshotReader::from_stream(&include_bytes!("../../../tests/fixtures/snapshot-v2.snapshot")[..]).unwrap();
        valid.for_each(|record| super::super::format::put_record(&mut block, &record.unwrap()));
        crate::test_support::fuzz::run(
            [framed::open(HEADER_MAGIC, FORMAT_VERSION, header).unwrap().1, &block],
            |body| {
                let frame = framed::seal(HEADER_MAGIC, FORMAT_INTERNAL, body);
                let file = [&super::super::format::encode_preamble(frame.len() as u32)[..], &frame].concat();
                let mut records = Records::new(Bytes::copy_from_slice(body));
                while records.take().is_some() {}
                SnapshotReader::from_stream(&file[..]).is_ok() | records.is_at_end()
            },
        );
    }

    #[cfg(target_os = "linux")]
    #[test]
    fn a_snapshot_that_is_removed_during_its_verification_is_not_reported_as_corrupt() {
        for is_removed in [false, true] {
            let dir = tempfile::tempdir().unwrap();
            let path = dir.path().join("pipe");
            rustix::fs::mkfifoat(rustix::fs::CWD, &path, rustix::fs::Mode::RWXU).unwrap();
            std::thread::scope(|scope| {
                let verifying = scope.spawn(|| verify(&path));
                let writer = std::fs::File::options().write(true).open(&path).unwrap();
                if is_removed {
                    std::fs::remove_file(&path).unwrap();
                }
                drop(writer);
                let error = verifying.join().unwrap().unwrap_err();
                assert_eq!(
                    (error.is_damage(), error.to_string().contains("removed meanwhile")),
                    (!is_removed, is_removed)
                );
            });
        }
    }
}
