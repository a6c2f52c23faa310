//! Checks the chunk files, and repairs a torn tail, before raft-log opens them. [`LogScrub`] checks them later.
//!
//! # Torn tails
//!
//! A crash can leave the end of the newest chunk unfinished: a truncated record, or zeros where the file length reached
//! the disk before the data. Such a tail was never acknowledged, because acknowledgements wait for fdatasync. It is
//! truncated.
//!
//! Unsynced blocks reach the disk in any order, so later blocks may hold valid records while the first is missing. The
//! sector in which the log previously ended shows this case: it still has zeros from the end of a record on. Any later
//! fsync would have filled it, so nothing after it was acknowledged. By contrast, a sector lost after an fsync is zero
//! from its start, and the preceding data ends in the middle of a record or exactly there.
//!
//! # Corruption
//!
//! Anything else may affect acknowledged entries, and is left untouched unless a snapshot covers it (`prefix`):
//!
//! - a bad record followed by valid ones, or an unreadable sector;
//! - a complete bad record that does not end in zeros;
//! - a bad record in an older chunk, or a gap between chunks;
//! - a tail that looks torn, or is missing, before the end mark (`end_mark`).
//!
//! A node that dropped such data would vote and lead without entries that it had promised to keep (Alagappan et al.,
//! "Protocol-Aware Recovery for Consensus-Based Storage", FAST '18). A doubtful case counts as corruption, which costs
//! one replaced node. An end that is lost together with its mark is not detected.
//!
//! raft-log's own checks are not enough. It treats any early end of file as a torn tail, and rejects a tail that is
//! half zeros. It also removes the newest chunk if its first record is incomplete, even if that is the only chunk.
//!
//! The newest chunk is fsynced and then read from the disk, bypassing the page cache. Otherwise unsynced writes of a
//! killed process would count as durable. After a failed fsync, the cache may also hold data that the disk does not
//! (Rebello et al., "Can Applications Recover from fsync Failures?", ATC '20).
//!
//! # Recovery from quorum loss
//!
//! Recovery may have only a log that has lost its end ([`Expected::Remains`]). Its remaining records are valid, so it
//! is opened for reading. A bad record counts as part of the lost end if no valid record follows and the end mark is
//! after it. The mark then still prevents a node from voting with this log. The truncated bytes are saved in a file
//! next to the log.
//!
//! A valid record, and anything before one, is never changed.

use std::fs::{self, File};
use std::io::{self, BufReader, Read as _, Take, Write as _};
use std::path::{Path, PathBuf};

use raft_log::codeq::Decode;
use raft_log::{RaftLogRecord, chunked_wal};

use super::codec::{self, CodecError, WalTypes};
use super::{LogError, LogStore, REPLAY_BUFFER_BYTES};
use crate::host::{io_fault, page_cache};

/// Every record ends in a checksum of this many bytes, four of which are a CRC. So a complete record ends in this many
/// zeros only once in four billion.
const ZERO_TAIL_BYTES: usize = 8;

/// The smallest unit that a disk writes atomically.
const SECTOR_BYTES: usize = 512;

/// No record starts with this many zeros, even with a flipped bit in its type, because a term follows the type.
const HOLE_BYTES_MIN: usize = 16;

/// Record types of raft-log are below this (a checkpoint is 5).
const RECORD_TYPES: u8 = 6;

/// The record type of a vote.
const VOTE: u8 = 0;

/// The extension, instead of `.wal`, of the file that keeps the bytes after the last valid record of a log whose end is
/// lost.
const KEPT_EXTENSION: &str = "lost-end";

/// One chunk file.
pub(super) struct Chunk {
    /// Its offset in the stream of all chunks, from its name.
    pub(super) start: u64,
    pub(super) path: PathBuf,
}

/// The result of scanning one chunk.
struct Scan {
    /// Bytes of valid records at its start.
    valid_bytes: u64,
    /// The fault after the valid records, if any.
    fault: Option<Fault>,
}

/// Why a chunk does not end after its valid records.
enum Fault {
    /// A write that a crash interrupted.
    Torn,
    /// The last record is bad, and no valid one follows it.
    BadEnd(String),
    Damaged(String),
    Newer(u8),
}

/// Whether there has to be a log already.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Expected {
    /// An existing log. It holds votes, so a new one must not replace it.
    Log,
    /// The remains of an existing log. Its end may be lost, because it is not used for voting or writing.
    Remains,
    /// The log may also be missing, or only partly created.
    Any,
}

/// Data after the last valid record that was once on disk and is now missing.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LostEnd {
    /// The chunk file that ends too early.
    pub file: PathBuf,
    /// The length of the file's valid part, in bytes.
    pub offset: u64,
    /// How many bytes are missing, in this chunk and later ones. There may have been more.
    pub missing_bytes: u64,
    /// A description of the loss.
    pub reason: String,
}

/// The result of checking the end of the log.
pub(super) struct ScannedChunks {
    /// The offset up to which the log is now on disk. `None` if there is no log, or its creation was interrupted.
    pub(super) end: Option<u64>,
    /// The data missing after `end`. Set only if the remains of a log were expected.
    pub(super) lost: Option<LostEnd>,
}

/// The bytes of an interrupted write at the end of a chunk.
struct TornTail {
    file: File,
    path: PathBuf,
    kept_bytes: u64,
    dropped: Vec<u8>,
}

impl TornTail {
    /// Saves the bytes that will be truncated, because they may be part of an acknowledged entry.
    fn keep(&self) -> Result<(), LogError> {
        let path = self.path.with_extension(KEPT_EXTENSION);
        let kept =
            File::create(&path).and_then(|mut file| file.write_all(&self.dropped).and_then(|()| file.sync_all()));
        kept.map_err(LogError::io("write", &path))
    }

    fn truncate(&self) -> Result<(), LogError> {
        tracing::warn!(
            file = %self.path.display(),
            kept_bytes = self.kept_bytes,
            dropped_bytes = self.dropped.len(),
            "truncated the Raft log after its last valid record"
        );
        self.file.set_len(self.kept_bytes).map_err(LogError::io("truncate", &self.path))?;
        self.file.sync_all().map_err(LogError::io("sync", &self.path))
    }
}

/// Checks the end of the log, and truncates a torn tail once all checks have passed. The caller holds the directory's
/// lock. `synced` is the offset in the end mark.
pub(super) fn repair_tail(dir: &Path, synced: u64, expected: Expected) -> Result<ScannedChunks, LogError> {
    let mut chunks = list(dir)?;
    if chunks.is_empty() && synced > 0 {
        return Err(Fault::Damaged(missing_end_reason(synced)).at(dir, 0));
    }
    let mut end = None;
    let mut lost = None;
    let mut unfinished = Vec::new();
    let oldest = chunks.first().map(|chunk| chunk.start);
    // Usually one iteration. An interrupted rotation leaves a chunk without its first record. Only then can the
    // previous chunk be torn too, because raft-log writes that record after it has synced the previous chunk.
    while let Some(Chunk { start, path }) = chunks.pop() {
        let file = sync_and_evict(&path)?;
        let mut bytes = read(&path)?;
        let Scan { valid_bytes, fault } = scan(&bytes);
        let reaches = start + valid_bytes;
        if let Some(missing) = lost_end(&path, valid_bytes, synced.saturating_sub(reaches), fault)? {
            if expected != Expected::Remains {
                return Err(LogError::LostEnd(missing));
            }
            lost = Some(missing);
        }
        if valid_bytes == 0 && Some(start) == oldest && start > 0 {
            // Earlier chunks were removed only after this one was synced, so it once had records.
            return Err(Fault::Damaged("the only chunk has lost its contents".into()).at(&path, 0));
        }
        if lost.is_some() && valid_bytes > 0 && end_of(&chunks)?.is_some_and(|end| end != start) {
            // Report the gap before truncating anything, so that a corrupt log is left unchanged.
            return Err(gap(&path));
        }
        let dropped = bytes.split_off(usize::try_from(valid_bytes).unwrap_or(usize::MAX).min(bytes.len()));
        if !dropped.is_empty() {
            unfinished.push(TornTail { file, path, kept_bytes: valid_bytes, dropped });
        }
        if valid_bytes > 0 {
            end = Some(reaches);
            break;
        }
        // raft-log removes the empty file.
    }
    if end.is_none() && expected != Expected::Any {
        // Fail before any file is created or truncated. Otherwise the next start would find a log, and vote with it.
        return Err(LogError::missing_log(dir));
    }
    let sync_dir = || File::open(dir).and_then(|dir| dir.sync_all()).map_err(LogError::io("sync", dir));
    if lost.is_some() {
        unfinished.iter().try_for_each(TornTail::keep)?;
        sync_dir()?;
    }
    unfinished.iter().try_for_each(TornTail::truncate)?;
    sync_dir()?;
    Ok(ScannedChunks { end, lost })
}

/// Describes the lost end of a chunk, if any. `missing` is the number of fsynced bytes after `offset`. Any other
/// corruption is an error.
fn lost_end(path: &Path, offset: u64, missing: u64, fault: Option<Fault>) -> Result<Option<LostEnd>, LogError> {
    let reason = match fault {
        None | Some(Fault::Torn) if missing == 0 => return Ok(None),
        None | Some(Fault::Torn) => missing_end_reason(missing),
        // A file without any valid record may not be a chunk at all.
        Some(Fault::BadEnd(reason)) if missing > 0 && offset > 0 => {
            format!("{reason}; {missing} fsynced bytes from that offset on are unusable")
        }
        Some(fault) => return Err(fault.at(path, offset)),
    };
    Ok(Some(LostEnd { file: path.to_owned(), offset, missing_bytes: missing, reason }))
}

fn missing_end_reason(missing: u64) -> String {
    format!("the log ends there, and {missing} fsynced bytes after that offset are missing")
}

/// Fsyncs a newly created log, so that other files may rely on its existence. Returns its end offset.
pub(super) fn sync_all(dir: &Path) -> Result<u64, LogError> {
    let mut end = 0;
    for Chunk { start, path } in list(dir)? {
        let file = File::open(&path).map_err(LogError::io("open", &path))?;
        let bytes = file.metadata().map_err(LogError::io("read", &path))?.len();
        file.sync_all().map_err(LogError::io("sync", &path))?;
        end = start + bytes;
    }
    Ok(end)
}

/// Finds out why raft-log could not open the chunks, in more detail than its own `error` gives.
pub(super) fn diagnose(dir: &Path, error: io::Error) -> LogError {
    match (list(dir).and_then(|chunks| end_of(&chunks)), error.kind()) {
        (Err(found), _) => found,
        // Each record is valid, but one does not follow from the earlier ones.
        (Ok(_), io::ErrorKind::Other | io::ErrorKind::InvalidData | io::ErrorKind::InvalidInput) => {
            LogError::Damaged { file: dir.to_owned(), offset: 0, reason: error.to_string() }
        }
        (Ok(_), _) => LogError::io("open the log in", dir)(error),
    }
}

/// Checks that the chunks are complete and contiguous, and returns their end offset; `None` if there are none.
fn end_of(chunks: &[Chunk]) -> Result<Option<u64>, LogError> {
    let mut end = None;
    for chunk in chunks {
        if end.is_some_and(|end| end != chunk.start) {
            return Err(gap(&chunk.path));
        }
        let bytes = read(&chunk.path)?;
        let scan = scan(&bytes);
        match scan.fault {
            None => {}
            Some(Fault::Torn) => {
                let reason = "a chunk that is not the newest ends in the middle of a record";
                return Err(Fault::Damaged(reason.into()).at(&chunk.path, scan.valid_bytes));
            }
            Some(fault) => return Err(fault.at(&chunk.path, scan.valid_bytes)),
        }
        end = Some(chunk.start + scan.valid_bytes);
    }
    Ok(end)
}

fn gap(path: &Path) -> LogError {
    Fault::Damaged("the previous chunk is missing or too short".into()).at(path, 0)
}

impl Fault {
    fn at(self, path: &Path, offset: u64) -> LogError {
        let file = path.to_owned();
        match self {
            Self::Torn => LogError::Damaged { file, offset, reason: "truncated record".into() },
            Self::BadEnd(reason) | Self::Damaged(reason) => LogError::Damaged { file, offset, reason },
            Self::Newer(found) => LogError::Newer { file, found, newest: codec::FORMAT },
        }
    }
}

/// Fsyncs a file and evicts it from the page cache.
fn sync_and_evict(path: &Path) -> Result<File, LogError> {
    let file = File::options().read(true).append(true).open(path).map_err(LogError::io("open", path))?;
    file.sync_all().map_err(LogError::io("sync", path))?;
    #[cfg(target_os = "linux")]
    rustix::fs::fadvise(&file, 0, None, rustix::fs::Advice::DontNeed)
        .map_err(|errno| LogError::io("drop the page cache of", path)(errno.into()))?;
    Ok(file)
}

/// The chunk files, oldest first.
pub(super) fn list(dir: &Path) -> Result<Vec<Chunk>, LogError> {
    let mut chunks = Vec::new();
    for entry in fs::read_dir(dir).map_err(LogError::io("list", dir))? {
        let path = entry.map_err(LogError::io("list", dir))?.path();
        let name = path.file_name().map(|name| name.to_string_lossy().into_owned()).unwrap_or_default();
        if let Ok(start) = chunked_wal::Config::parse_chunk_file_name(&name) {
            chunks.push(Chunk { start, path });
        }
    }
    chunks.sort_by_key(|chunk| chunk.start);
    Ok(chunks)
}

fn read(path: &Path) -> Result<Vec<u8>, LogError> {
    let mut bytes = Vec::new();
    let mut file = File::open(path).map_err(LogError::io("read", path))?;
    match io_fault::with_retry(|| file.read_to_end(&mut bytes)) {
        Ok(_) => Ok(bytes),
        Err(error) if io_fault::is_unreadable(&error) => {
            Err(Fault::Damaged(error.to_string()).at(path, bytes.len() as u64))
        }
        Err(error) => Err(LogError::io("read", path)(error)),
    }
}

/// The length of a chunk without a torn tail. Only the records from the offset `from` on are examined.
pub(super) fn len_without_torn_tail(bytes: &[u8], from: usize) -> usize {
    match scan_from(bytes, from) {
        Scan { valid_bytes, fault: Some(Fault::Torn) } => valid_bytes as usize,
        _ => bytes.len(),
    }
}

fn scan(bytes: &[u8]) -> Scan {
    scan_from(bytes, 0)
}

fn scan_from(bytes: &[u8], mut valid: usize) -> Scan {
    while valid < bytes.len() {
        match decode(&bytes[valid..]) {
            Ok(len) => valid += len,
            Err(error) => {
                return Scan { valid_bytes: valid as u64, fault: Some(classify_bad_record(bytes, valid, &error)) };
            }
        }
    }
    Scan { valid_bytes: valid as u64, fault: None }
}

/// Classifies a bad record at `end`, after the valid records of a file.
fn classify_bad_record(bytes: &[u8], end: usize, error: &io::Error) -> Fault {
    let rest = &bytes[end..];
    if let Some(CodecError::Newer(format)) = error.get_ref().and_then(|inner| inner.downcast_ref()) {
        return Fault::Newer(*format);
    }
    if ended_at(bytes, end) && !has_synced_vote(rest) {
        return Fault::Torn;
    }
    // If this record's head is valid, the start of the next is known, and anything that looks like a record in its body
    // is a client's value. Otherwise the next may start anywhere.
    let declared = codec::append_record_bytes(rest);
    let after = declared.map_or(1, |bytes| usize::try_from(bytes).unwrap_or(usize::MAX));
    if let Some(at) = (after..rest.len()).find(|at| decode(&rest[*at..]).is_ok()) {
        return Fault::Damaged(format!("valid records follow {at} bytes after the corrupt one ({error})"));
    }
    let zeros = rest.iter().rev().take_while(|byte| **byte == 0).count();
    if error.kind() == io::ErrorKind::UnexpectedEof || zeros >= ZERO_TAIL_BYTES {
        return Fault::Torn;
    }
    Fault::BadEnd(format!("the last record is complete but corrupt ({error})"))
}

/// Whether the sector is zero from `end` on, as it was when the log ended there.
fn ended_at(bytes: &[u8], end: usize) -> bool {
    let rest_of_sector = bytes.get(end..end.next_multiple_of(SECTOR_BYTES)).unwrap_or_default();
    rest_of_sector.len() >= HOLE_BYTES_MIN && rest_of_sector.iter().all(|byte| *byte == 0)
}

/// Whether a vote is followed by another record. Nothing is written after a vote until the vote and everything before
/// it are synced.
fn has_synced_vote(rest: &[u8]) -> bool {
    (0..rest.len()).any(|at| {
        let is_vote = rest[at..].starts_with(&[0, 0, 0, VOTE]);
        is_vote && decode(&rest[at..]).is_ok_and(|length| at + length < rest.len())
    })
}

/// Decodes the record at the start of `bytes` and returns its length.
fn decode(bytes: &[u8]) -> io::Result<usize> {
    decode_record(bytes).map(|(_, len)| len)
}

/// The record at the start of `bytes`, and its length.
pub(super) fn decode_record(bytes: &[u8]) -> io::Result<(RaftLogRecord<WalTypes>, usize)> {
    // A cheap check first, because the search for valid records calls this at every offset.
    if let [a, b, c, kind, ..] = bytes
        && ([*a, *b, *c] != [0; 3] || *kind >= RECORD_TYPES)
    {
        return Err(CodecError::Malformed("record type").into());
    }
    let mut rest = bytes;
    let record = RaftLogRecord::<WalTypes>::decode(&mut rest)?;
    Ok((record, bytes.len() - rest.len()))
}

/// A step ends with the record that reaches this many bytes.
const STEP_BYTES: u64 = 4 * 1024 * 1024;

/// The path of a chunk, the length of its fsynced part, and a reader of the rest of that part.
type OpenChunk = (PathBuf, u64, Take<BufReader<File>>);

/// A scrub of the chunks that existed when it began.
///
/// Rereads the fsynced part of the log from the disk while the node runs, and checks every record's checksum.
///
/// A scrub changes nothing and takes no lock. It skips chunks that are purged meanwhile.
pub(crate) struct LogScrub {
    /// The unread chunks with the length of their fsynced part, newest first.
    chunks: Vec<(PathBuf, u64)>,
    current: Option<OpenChunk>,
    total_bytes: u64,
}

impl LogStore {
    /// The files with fsynced records that are not purged.
    pub(in crate::raft) fn needed_files(&self) -> Vec<PathBuf> {
        let end = self.inner.context.origins.synced().max(self.inner.found_end);
        self.inner.wal.read().log.files_before(end)
    }

    /// Starts a scrub. Blocks on the disk.
    pub(in crate::raft) fn scrub(&self) -> Result<LogScrub, LogError> {
        // Read the fsynced offset first, so that the listing has every chunk up to it. It is a record boundary.
        let mut end = self.inner.context.origins.synced().max(self.inner.found_end);
        let mut chunks = Vec::new();
        for Chunk { start, path } in list(&self.inner.dir)?.into_iter().rev() {
            if start < end {
                chunks.push((path, end - start));
                end = start;
            }
        }
        Ok(LogScrub { total_bytes: chunks.iter().map(|(_, bytes)| bytes).sum(), chunks, current: None })
    }
}

impl LogScrub {
    /// The bytes that the whole scrub reads.
    pub(crate) fn total_bytes(&self) -> u64 {
        self.total_bytes
    }

    /// Checks the next records, and returns the bytes read; `None` at the end. Blocks on the disk.
    ///
    /// # Errors
    /// [`LogError::Damaged`] for a corrupt or unreadable record; [`LogError::Io`] if a chunk can't be opened.
    pub(crate) fn step(&mut self) -> Result<Option<u64>, LogError> {
        let Some((path, bytes, mut reader)) =
            self.current.take().map_or_else(|| self.open_next(), |at| Ok(Some(at)))?
        else {
            return Ok(None);
        };
        let before = reader.limit();
        while reader.limit() > 0 && before - reader.limit() < STEP_BYTES {
            let offset = bytes - reader.limit();
            if let Err(error) = RaftLogRecord::<WalTypes>::decode(&mut reader) {
                return Err(LogError::Damaged { file: path, offset, reason: error.to_string() });
            }
        }
        let read = before - reader.limit();
        self.current = (reader.limit() > 0).then_some((path, bytes, reader));
        Ok(Some(read))
    }

    fn open_next(&mut self) -> Result<Option<OpenChunk>, LogError> {
        while let Some((path, bytes)) = self.chunks.pop() {
            page_cache::evict(&path);
            match File::open(&path) {
                Ok(file) => {
                    return Ok(Some((path, bytes, BufReader::with_capacity(REPLAY_BUFFER_BYTES, file).take(bytes))));
                }
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                Err(error) => return Err(LogError::io("open", &path)(error)),
            }
        }
        Ok(None)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fuzzed_chunks_are_read_or_refused() {
        let chunk = include_bytes!("../../../tests/fixtures/raft-log-v2/r-00_000_000_000_000_000_000.wal");
        crate::test_support::fuzz::run([chunk], |bytes| {
            let _ = scan(bytes);
            decode(bytes).is_ok()
        });
    }
}
