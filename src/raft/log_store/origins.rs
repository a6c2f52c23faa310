//! Remembers where unapplied entries are in the chunk files, so that the state store can link large values instead of
//! copying them.
//!
//! An origin is returned only for the exact entry that this process appended. Memory is bounded. Entries found at
//! startup, and encrypted or in-memory logs, have no origins; their values are copied.

use std::collections::VecDeque;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;
use raft_log::{ChunkId, chunked_wal};

use super::codec::BODY_AT;
use crate::storage::{LINKED_BYTES_MIN, LogChunk, LogOrigin};
use crate::types::LogPosition;

/// The most entries that are kept in mind; of a longer backlog the oldest are forgotten.
const ENTRIES_MAX: usize = 65_536;

/// An entry that was appended. Offsets are in the stream of all chunks.
pub(super) struct AppendedEntry {
    pub(super) position: LogPosition,
    pub(super) body_bytes: usize,
    pub(super) offset: u64,
    /// Where its chunk begins.
    pub(super) chunk: u64,
}

/// See the module.
#[derive(Debug)]
pub(in crate::raft) struct Origins {
    dir: PathBuf,
    synced: Arc<AtomicU64>,
    noted: Mutex<OriginQueue>,
}

#[derive(Debug, Default)]
struct OriginQueue {
    newest: Option<Arc<LogChunk>>,
    /// By rising index.
    entries: VecDeque<(LogPosition, LogOrigin)>,
}

impl Origins {
    pub(super) fn new(dir: &Path) -> Self {
        Self { dir: dir.to_owned(), synced: Arc::default(), noted: Mutex::default() }
    }

    pub(super) fn note(&self, AppendedEntry { position, body_bytes, offset, chunk: start }: AppendedEntry) {
        if body_bytes < LINKED_BYTES_MIN {
            return;
        }
        let OriginQueue { newest, entries } = &mut *self.noted.lock();
        newest.take_if(|chunk| chunk.start != start);
        let chunk = newest.get_or_insert_with(|| {
            let path = self.dir.join(chunked_wal::Config::chunk_file_name(ChunkId(start)));
            Arc::new(LogChunk { path, start, synced: Arc::clone(&self.synced) })
        });
        // Those were truncated.
        entries.truncate(entries.partition_point(|entry| entry.0.index < position.index));
        if entries.len() == ENTRIES_MAX {
            entries.pop_front();
        }
        entries.push_back((position, LogOrigin { chunk: Arc::clone(chunk), offset: offset - start + BODY_AT }));
    }

    /// The offset up to which this process has fsynced the log.
    pub(super) fn synced(&self) -> u64 {
        self.synced.load(Ordering::Acquire)
    }

    /// The log is on the disk up to there.
    pub(super) fn reach(&self, synced: u64) {
        self.synced.fetch_max(synced, Ordering::Release);
    }

    /// Where the body of an entry begins. It is forgotten then, with all before it.
    pub(in crate::raft) fn take(&self, position: LogPosition) -> Option<LogOrigin> {
        let entries = &mut self.noted.lock().entries;
        let last = entries.drain(..entries.partition_point(|entry| entry.0.index <= position.index)).next_back();
        last.filter(|entry| entry.0 == position).map(|entry| entry.1)
    }
}
