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

/// The most entries that are tracked. With a longer backlog, the oldest are dropped.
const ENTRIES_MAX: usize = 65_536;

/// An entry that was appended. Offsets are in the stream of all chunks.
pub(super) struct AppendedEntry {
    pub(super) position: LogPosition,
    pub(super) body_bytes: usize,
    pub(super) offset: u64,
    /// Where its chunk begins.
    pub(super) chunk: u64,
}

/// The locations of unapplied entries in the chunk files.
#[derive(Debug)]
pub(in crate::raft) struct Origins {
    dir: PathBuf,
    synced: Arc<AtomicU64>,
    queue: Mutex<OriginQueue>,
}

#[derive(Debug, Default)]
struct OriginQueue {
    newest: Option<Arc<LogChunk>>,
    /// Sorted by index.
    entries: VecDeque<(LogPosition, LogOrigin)>,
}

impl Origins {
    pub(super) fn new(dir: &Path) -> Self {
        Self { dir: dir.to_owned(), synced: Arc::default(), queue: Mutex::default() }
    }

    pub(super) fn note(&self, AppendedEntry { position, body_bytes, offset, chunk: start }: AppendedEntry) {
        if body_bytes < LINKED_BYTES_MIN {
            return;
        }
        let OriginQueue { newest, entries } = &mut *self.queue.lock();
        newest.take_if(|chunk| chunk.start != start);
        let chunk = newest.get_or_insert_with(|| {
            let path = self.dir.join(chunked_wal::Config::chunk_file_name(ChunkId(start)));
            Arc::new(LogChunk { path, start, synced: Arc::clone(&self.synced) })
        });
        // Earlier entries at this index or after it were truncated from the log.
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

    /// Records that the log is fsynced up to the offset `synced`.
    pub(super) fn reach(&self, synced: u64) {
        self.synced.fetch_max(synced, Ordering::Release);
    }

    /// Returns the location of an entry's body, and stops tracking that entry and all earlier ones.
    pub(in crate::raft) fn take(&self, position: LogPosition) -> Option<LogOrigin> {
        let entries = &mut self.queue.lock().entries;
        let last = entries.drain(..entries.partition_point(|entry| entry.0.index <= position.index)).next_back();
        last.filter(|entry| entry.0 == position).map(|entry| entry.1)
    }
}
