//! Rereads the fsynced part of the log from the disk while the node runs, and checks every record's checksum.
//!
//! A scrub changes nothing and takes no lock. It skips chunks that are purged meanwhile.

use std::fs::File;
use std::io::{self, BufReader, Read as _, Take};
use std::path::PathBuf;

use raft_log::RaftLogRecord;
use raft_log::codeq::Decode;

use super::codec::WalTypes;
use super::{LogError, LogStore, REPLAY_BUFFER_BYTES, scan};
use crate::host::page_cache;

/// A step ends with the record that reaches this many bytes.
const STEP_BYTES: u64 = 4 * 1024 * 1024;

/// The path of a chunk, the length of its fsynced part, and a reader of the rest of that part.
type OpenChunk = (PathBuf, u64, Take<BufReader<File>>);

/// A scrub of the chunks that existed when it began.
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
        for scan::Chunk { start, path } in scan::list(&self.inner.dir)?.into_iter().rev() {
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
