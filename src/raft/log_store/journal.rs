//! The log's backend: raft-log's chunk files, or a test's [`SimulatedLog`].
//!
//! Both accept and reject the same operations, as raft-log defines them. Where raft-log reports a wrong end of the log
//! (see [`LogMarks::last`]), this module corrects it. Locking and waiting are in `wal`.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use raft_log::api::raft_log_writer::RaftLogWriter as _;
use raft_log::{RaftLog, Segment};

use super::codec::{WalPayload, WalTypes, WalVote};
use super::flush::FlushCallback;
use super::origins::AppendedEntry;
use super::wal::next_index;
use crate::raft::types::Vote;
use crate::types::LogPosition;

/// An open log. Writes fill a buffer, which [`Self::flush`] submits to the writer.
pub(super) enum Journal {
    Disk(Box<RaftLog<WalTypes>>),
    Simulated(Arc<dyn SimulatedLog>),
}

/// A log without files, which a test provides. It accepts and rejects the same operations as raft-log.
#[expect(missing_docs, reason = "the other methods are those of `Journal`")]
pub trait SimulatedLog: std::fmt::Debug + Send + Sync {
    /// Whether the log was ever opened.
    fn exists(&self) -> bool;
    /// Creates the log, unless it exists.
    fn open(&self);
    fn marks(&self) -> LogMarks;
    fn save_vote(&self, vote: Vote) -> io::Result<()>;
    fn append(&self, entries: Vec<(LogPosition, WalPayload)>) -> io::Result<()>;
    fn truncate(&self, index: u64) -> io::Result<()>;
    fn purge(&self, upto: LogPosition) -> io::Result<()>;
    fn commit(&self, upto: LogPosition) -> io::Result<()>;
    fn flush(&self, sync: bool, flush_callback: Option<FlushCallback>) -> io::Result<()>;
    fn read(
        &self,
        from: u64,
        to: u64,
        take: &mut dyn FnMut(LogPosition, WalPayload) -> io::Result<bool>,
    ) -> io::Result<()>;
    /// All its entries count as cached.
    fn stats(&self) -> JournalStats;
}

/// The log's vote, purge mark, committed mark and last entry.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[expect(missing_docs, reason = "public only for a `SimulatedLog`")]
pub struct LogMarks {
    pub vote: Option<Vote>,
    /// The last entry, or the purge mark if no entry follows it.
    ///
    /// raft-log and a [`SimulatedLog`] keep the later of the two in term order. That is a purged entry if a snapshot
    /// replaced a shorter log whose uncommitted end was written in a newer term.
    pub last: Option<LogPosition>,
    pub committed: Option<LogPosition>,
    pub purged: Option<LogPosition>,
}

/// The chunk that is written to.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct OpenChunk {
    pub(super) bytes: u64,
    pub(super) start: u64,
}

/// Counters of the log's backend.
#[derive(Debug, Clone, Copy, Default)]
#[expect(missing_docs, reason = "public only for a `SimulatedLog`")]
pub struct JournalStats {
    pub writes: u64,
    pub syncs: u64,
    pub written_bytes: u64,
    pub sync_us: u64,
    pub cached_entries: u64,
    pub cached_bytes: u64,
}

impl LogMarks {
    /// Whether the last entry is one that was purged.
    fn is_last_purged(&self) -> bool {
        self.last != self.purged && next_index(self.last.as_ref()) <= next_index(self.purged.as_ref())
    }
}

impl Journal {
    pub(super) fn marks(&self) -> LogMarks {
        let kept = self.kept_marks();
        LogMarks { last: if kept.is_last_purged() { kept.purged } else { kept.last }, ..kept }
    }

    fn kept_marks(&self) -> LogMarks {
        match self {
            Self::Disk(log) => {
                let state = log.log_state();
                LogMarks {
                    vote: state.vote().map(|vote| vote.0),
                    last: state.last().copied(),
                    committed: state.committed().copied(),
                    purged: state.purged().copied(),
                }
            }
            Self::Simulated(log) => log.marks(),
        }
    }

    /// Returns the record's end offset in the stream of all chunks, as [`Self::append`] does; 0 for an in-memory log.
    pub(super) fn save_vote(&mut self, vote: Vote) -> io::Result<u64> {
        match self {
            Self::Disk(log) => log.save_vote(WalVote(vote)).map(|written| end(&written)),
            Self::Simulated(log) => log.save_vote(vote).map(|()| 0),
        }
    }

    /// `on_appended` receives the location of each entry on disk. The open chunk starts at `chunk`.
    pub(super) fn append(
        &mut self,
        entries: Vec<(LogPosition, WalPayload)>,
        mut chunk: u64,
        on_appended: impl Fn(AppendedEntry),
    ) -> io::Result<u64> {
        let kept = self.kept_marks();
        if kept.is_last_purged() {
            // Otherwise the backend would reject every further entry as out of order.
            self.truncate(next_index(kept.purged.as_ref()))?;
            chunk = self.open_chunk().start;
        }
        match self {
            Self::Disk(log) => {
                // raft-log returns its last record. After an entry that fills a chunk, that is the first record of the
                // next chunk.
                let mut offset = end(&log.append([])?);
                for (position, payload) in entries {
                    let body_bytes = payload.len();
                    let last = log.append([(position, payload)])?;
                    on_appended(AppendedEntry { position, body_bytes, offset, chunk });
                    chunk = if last.offset == offset { chunk } else { last.offset };
                    offset = end(&last);
                }
                Ok(offset)
            }
            Self::Simulated(log) => log.append(entries).map(|()| 0),
        }
    }

    /// Removes the entries from `index` on.
    pub(super) fn truncate(&mut self, index: u64) -> io::Result<()> {
        match self {
            Self::Disk(log) => log.truncate(index).map(drop),
            Self::Simulated(log) => log.truncate(index),
        }
    }

    /// Returns the chunks that the writer will remove after the next flush with an fsync.
    pub(super) fn purge(&mut self, upto: LogPosition) -> io::Result<Vec<PathBuf>> {
        match self {
            Self::Disk(log) => {
                let before = log.stat().closed_chunks;
                log.purge(upto)?;
                let after = log.stat();
                let first = after.closed_chunks.first().unwrap_or(&after.open_chunk).chunk_id;
                let purged = before.iter().map(|chunk| chunk.chunk_id).take_while(|id| *id < first);
                Ok(purged.map(|id| log.config().wal.chunk_path(id).into()).collect())
            }
            Self::Simulated(log) => log.purge(upto).map(|()| Vec::new()),
        }
    }

    pub(super) fn commit(&mut self, upto: LogPosition) -> io::Result<()> {
        match self {
            Self::Disk(log) => log.commit(upto).map(drop),
            Self::Simulated(log) => log.commit(upto),
        }
    }

    /// Hands all pending writes to the writer, which calls back when they are written or, with `sync`, on disk.
    pub(super) fn flush(&mut self, sync: bool, flush_callback: Option<FlushCallback>) -> io::Result<()> {
        match self {
            Self::Disk(log) => log.flush(sync, flush_callback),
            Self::Simulated(log) => log.flush(sync, flush_callback),
        }
    }

    /// Passes the entries in `from..to` to `take` in order, until it returns `false`. Requires `from <= to`.
    pub(super) fn read(
        &self,
        from: u64,
        to: u64,
        mut take: impl FnMut(LogPosition, WalPayload) -> io::Result<bool>,
    ) -> io::Result<()> {
        match self {
            Self::Disk(log) => {
                for entry in log.read(from, to) {
                    let (position, payload) = entry?;
                    if !take(position, payload)? {
                        break;
                    }
                }
                Ok(())
            }
            Self::Simulated(log) => log.read(from, to, &mut take),
        }
    }

    pub(super) fn open_chunk(&self) -> OpenChunk {
        match self {
            Self::Disk(log) => {
                let chunk = log.stat().open_chunk;
                OpenChunk { bytes: chunk.size, start: chunk.chunk_id.offset() }
            }
            // An in-memory log has no chunks, so none is ever full.
            Self::Simulated(_) => OpenChunk::default(),
        }
    }

    /// The files of the unpurged chunks that start before the offset `end`.
    pub(super) fn files_before(&self, end: u64) -> Vec<PathBuf> {
        let Self::Disk(log) = self else { return Vec::new() };
        let stat = log.stat();
        let ids = stat.closed_chunks.iter().chain([&stat.open_chunk]).map(|chunk| chunk.chunk_id);
        ids.filter(|id| id.offset() < end).map(|id| log.config().wal.chunk_path(id).into()).collect()
    }

    pub(super) fn stats(&self) -> JournalStats {
        match self {
            Self::Disk(log) => {
                let stat = log.stat();
                JournalStats {
                    writes: stat.flush_metrics.batch_count,
                    syncs: stat.flush_metrics.sync_batch_count,
                    written_bytes: stat.flush_metrics.write_bytes,
                    sync_us: stat.flush_metrics.sync_us,
                    cached_entries: stat.payload_cache_item_count,
                    cached_bytes: stat.payload_cache_size,
                }
            }
            Self::Simulated(log) => log.stats(),
        }
    }

    pub(super) fn size_on_disk(&self) -> u64 {
        match self {
            Self::Disk(log) => log.on_disk_size(),
            Self::Simulated(log) => log.stats().cached_bytes,
        }
    }
}

fn end(written: &Segment) -> u64 {
    written.offset + written.size
}
