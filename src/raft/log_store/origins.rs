//! Where in the chunk files the entries stand that are about to be applied, so that the state need not copy their long values.
//!
//! Guarantees: an origin is told only for the very entry that this process has appended there; memory is bounded. Leaves out: what
//! was found at the start, and logs that are encrypted or in memory: their values are copied.

use std::collections::VecDeque;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;
use raft_log::{ChunkId, chunked_wal};

use super::codec::BODY_AT;
use crate::storage::{Chunk, LINKED_BYTES_MIN, Origin};
use crate::types::LogPosition;

/// The most entries that are kept in mind; of a longer backlog the oldest are forgotten.
const ENTRIES_MAX: usize = 65_536;

/// An entry that was appended. Offsets are in the stream of all chunks.
pub(super) struct Appended {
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
    noted: Mutex<Noted>,
}

#[derive(Debug, Default)]
struct Noted {
    newest: Option<Arc<Chunk>>,
    /// By rising index.
    entries: VecDeque<(LogPosition, Origin)>,
}

impl Origins {
    pub(super) fn new(dir: &Path) -> Self {
        Self { dir: dir.to_owned(), synced: Arc::default(), noted: Mutex::default() }
    }

    pub(super) fn note(&self, Appended { position, body_bytes, offset, chunk: start }: Appended) {
        if body_bytes < LINKED_BYTES_MIN {
            return;
        }
        let Noted { newest, entries } = &mut *self.noted.lock();
        newest.take_if(|chunk| chunk.start != start);
        let chunk = newest.get_or_insert_with(|| {
            let path = self.dir.join(chunked_wal::Config::chunk_file_name(ChunkId(start)));
            Arc::new(Chunk { path, start, synced: Arc::clone(&self.synced) })
        });
        // Those were truncated.
        entries.truncate(entries.partition_point(|entry| entry.0.index < position.index));
        if entries.len() == ENTRIES_MAX {
            entries.pop_front();
        }
        entries.push_back((position, Origin { chunk: Arc::clone(chunk), offset: offset - start + BODY_AT }));
    }

    /// The log is on the disk up to there.
    pub(super) fn reach(&self, synced: u64) {
        self.synced.fetch_max(synced, Ordering::Release);
    }

    /// Where the body of an entry begins. It is forgotten then, with all before it.
    pub(in crate::raft) fn take(&self, position: LogPosition) -> Option<Origin> {
        let entries = &mut self.noted.lock().entries;
        let last = entries.drain(..entries.partition_point(|entry| entry.0.index <= position.index)).next_back();
        last.filter(|entry| entry.0 == position).map(|entry| entry.1)
    }
}
