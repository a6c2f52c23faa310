//! Locking and scheduling of log operations, and the delayed write of the committed mark.
//!
//! raft-log's calls are synchronous but rarely touch the disk: a write fills a buffer for its writer thread, and a read
//! is served from memory. Two calls do block: a write that fills a chunk, which creates the next file and syncs the
//! directory, and a read of old entries. These run on Tokio's blocking pool, as does any call that finds the lock held.
//! The serving thread therefore waits for the disk only when the writer's queue is full ([`super::QUEUE_BYTES_MAX`]).
//! On a local file system, a purge opens the chunks that raft-log has just closed, but their inodes are cached.
//!
//! Writes reach the disk in the order of the calls.

use std::fs::File;
use std::io;
use std::ops::Range;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};

use parking_lot::{Mutex, RwLock};
use tokio::sync::{Semaphore, oneshot};

use super::codec::{RECORD_OVERHEAD_BYTES, WalPayload};
use super::flush::{FlushCallback, FlushContext, Waiter};
use super::journal::Journal;
use super::origins::Origins;
use super::{COMMITTED_QUIET, COMMITTED_TICK, LogError};
use crate::encryption::Keyring;
use crate::host;
use crate::raft::types::{Entry, Payload};
use crate::storage::open_value_files_max;
use crate::types::LogPosition;

/// An upper bound for a purge record, in bytes.
const PURGE_BYTES: u64 = RECORD_OVERHEAD_BYTES;

/// A chunk begins with a checkpoint of at most this many bytes.
const CHECKPOINT_BYTES: u64 = 256;

/// The file descriptors that are still reserved for a log after a purge, and that it does not use then.
const SPARE_DESCRIPTORS: usize = 16;

/// What a read returns for an entry with commands.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Content {
    Commands,
    /// A blank entry, which needs no decryption.
    Placeholder,
}

/// A permit for each purged chunk that may be kept open. Most use the descriptors that are reserved for the value files
/// of a second state, which opens few of them while it is loaded.
pub(super) fn held_chunk_permits() -> Arc<Semaphore> {
    Arc::new(Semaphore::new(SPARE_DESCRIPTORS + open_value_files_max()))
}

/// The state that all handles of a log share.
pub(super) struct Inner {
    pub(super) dir: PathBuf,
    /// Set if the directory is encrypted.
    pub(super) keyring: Option<Arc<Keyring>>,
    /// The log's end offset at opening, in the stream of all chunks; 0 for an in-memory log.
    pub(super) found_end: u64,
    pub(super) chunk_bytes: u64,
    pub(super) wal: RwLock<Wal>,
    pub(super) context: Arc<FlushContext>,
    /// Entries after this index are retained for the archive; `None` if none are.
    pub(super) archived: Mutex<Option<u64>>,
    pub(super) held_chunks: Arc<Semaphore>,
}

/// The log's backend, with cached positions in it.
pub(super) struct Wal {
    pub(super) log: Journal,
    /// An upper bound for the size of the open chunk, in bytes.
    open_bytes: u64,
    /// Where the open chunk begins.
    open_start: u64,
    /// The end of the last entry or vote, in the stream of all chunks.
    end: u64,
    /// Entries from this index on are in the open chunk, which raft-log keeps in memory.
    open_from: u64,
    marks: Marks,
}

/// Counts the records that no caller waits for, such as committed marks, and how many are written and fsynced.
#[derive(Debug, Default)]
struct Marks {
    /// The number of records buffered so far.
    made: u64,
    /// The value of `made` at the last flush.
    written: u64,
    /// The value of `made` at the last flush with an fsync.
    synced: u64,
    /// Whether the task [`sync_pending_marks`] is running.
    has_sync_task: bool,
}

impl Wal {
    pub(super) fn new(log: Journal) -> Self {
        let open_from = next_index(log.marks().last.as_ref());
        let open = log.open_chunk();
        Self {
            log,
            open_bytes: open.bytes,
            open_start: open.start,
            end: open.start + open.bytes,
            open_from,
            marks: Marks::default(),
        }
    }

    /// Checks that the entries from the purge mark to the last one exist. raft-log only checks that the entries it has
    /// are consecutive.
    pub(super) fn check_complete(&self, dir: &Path) -> Result<(), LogError> {
        let marks = self.log.marks();
        let Some(last) = marks.last.filter(|last| Some(*last) > marks.purged) else { return Ok(()) };
        let first = next_index(marks.purged.as_ref());
        for index in [first, last.index.get()] {
            let mut found = None;
            let read = self.log.read(index, index.saturating_add(1), |position, _payload| {
                found = Some(position);
                Ok(false)
            });
            read.map_err(|error| match error.kind() {
                // The entry is missing from its chunk, so that file has the contents of another chunk.
                io::ErrorKind::NotFound => {
                    LogError::Damaged { file: dir.to_owned(), offset: 0, reason: error.to_string() }
                }
                _ => LogError::io("read the log in", dir)(error),
            })?;
            match found {
                Some(found) if index == first || found == last => {}
                _ => {
                    let reason = format!("entry {index} is missing from the log, which should hold {first} to {last}");
                    return Err(LogError::Damaged { file: dir.to_owned(), offset: 0, reason });
                }
            }
        }
        Ok(())
    }

    /// Submits all buffered records to the writer.
    pub(super) fn flush(&mut self, sync: bool, mut flush_callback: Option<FlushCallback>) -> io::Result<()> {
        self.marks.written = self.marks.made;
        if sync {
            self.marks.synced = self.marks.made;
            flush_callback = flush_callback.map(|flush_callback| flush_callback.synced_up_to(self.end));
        }
        self.log.flush(sync, flush_callback)
    }

    /// Appends entries, and records their locations in `origins`.
    pub(super) fn append(
        &mut self,
        entries: Vec<(LogPosition, WalPayload)>,
        origins: Option<&Origins>,
    ) -> io::Result<()> {
        let on_appended = |appended| origins.map_or((), |origins| origins.note(appended));
        self.end = self.log.append(entries, self.open_start, on_appended)?;
        Ok(())
    }

    /// Notes where a vote ends.
    pub(super) fn ends_at(&mut self, end: u64) {
        self.end = end;
    }

    /// Refreshes the cached position of the open chunk, after a write that may have filled it.
    fn refresh_open_chunk(&mut self) {
        let open = self.log.open_chunk();
        self.open_bytes = open.bytes;
        if open.start != self.open_start {
            self.open_start = open.start;
            self.open_from = next_index(self.log.marks().last.as_ref());
        }
    }

    /// Whether the entries from `from` on can be read without disk I/O. The cache holds the newest entries without
    /// gaps. It is checked last, because its statistics visit every chunk.
    fn has_in_memory(&self, from: u64) -> bool {
        from >= self.open_from || from + self.log.stats().cached_entries >= next_index(self.log.marks().last.as_ref())
    }

    fn read(
        &self,
        range: Range<u64>,
        bytes_max: u64,
        content: Content,
        keyring: Option<&Keyring>,
    ) -> io::Result<Vec<Entry>> {
        let mut entries = Vec::new();
        let mut bytes = 0;
        // raft-log wants start <= end.
        self.log.read(range.start, range.end.max(range.start), |position, payload| {
            bytes += payload.record_bytes();
            if bytes > bytes_max && !entries.is_empty() {
                return Ok(false);
            }
            entries.push(match content {
                Content::Placeholder if payload.has_commands() => {
                    Entry { log_id: position.into(), payload: Payload::Blank }
                }
                _ => payload.decrypted(keyring, position)?.decode_entry(position)?,
            });
            Ok(true)
        })?;
        Ok(entries)
    }
}

impl Inner {
    /// Runs `job`, which must write at most `bytes` bytes of records.
    pub(super) async fn write<T: Send + 'static>(
        self: &Arc<Self>,
        bytes: u64,
        job: impl FnOnce(&mut Wal) -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        if let Some(mut wal) = self.wal.try_write()
            && wal.open_bytes + bytes + CHECKPOINT_BYTES < self.chunk_bytes
        {
            wal.open_bytes += bytes;
            return self.noting_failure(job(&mut wal));
        }
        let inner = Arc::clone(self);
        blocking(move || {
            let mut wal = inner.wal.write();
            let result = job(&mut wal);
            wal.refresh_open_chunk();
            inner.noting_failure(result)
        })
        .await
    }

    /// Reads entries: all of the range, or about `bytes_max` bytes of it and at least one.
    pub(super) async fn read(self: &Arc<Self>, range: Range<u64>, bytes_max: u64) -> io::Result<Vec<Entry>> {
        self.read_as(range, bytes_max, Content::Commands).await
    }

    pub(super) async fn read_as(
        self: &Arc<Self>,
        range: Range<u64>,
        bytes_max: u64,
        content: Content,
    ) -> io::Result<Vec<Entry>> {
        if let Some(wal) = self.wal.try_read()
            && wal.has_in_memory(range.start)
        {
            return wal.read(range, bytes_max, content, self.keyring.as_deref());
        }
        self.context.metrics.cold_reads.inc();
        let inner = Arc::clone(self);
        blocking(move || inner.wal.read().read(range, bytes_max, content, inner.keyring.as_deref())).await
    }

    /// Waits until everything written so far is on disk.
    pub(super) async fn sync(self: &Arc<Self>) -> io::Result<()> {
        self.write_synced(0, |_wal| Ok(())).await
    }

    /// Writes, and waits until it is on disk.
    pub(super) async fn write_synced(
        self: &Arc<Self>,
        bytes: u64,
        job: impl FnOnce(&mut Wal) -> io::Result<()> + Send + 'static,
    ) -> io::Result<()> {
        let (tx, rx) = oneshot::channel();
        let flush_callback = self.flush_callback(Waiter::Task(tx));
        self.write(bytes, move |wal| {
            job(wal)?;
            wal.flush(true, Some(flush_callback))
        })
        .await?;
        rx.await.map_err(|_gone| io::Error::other("the log writer has stopped"))?
    }

    /// Purges the entries up to `upto`, without waiting for the disk.
    pub(super) async fn purge(self: &Arc<Self>, upto: LogPosition) -> io::Result<()> {
        let (tx, removed) = oneshot::channel();
        let synced = self.flush_callback(Waiter::Detached);
        let context = Arc::clone(&self.context);
        let permits = Arc::clone(&self.held_chunks);
        let hold = move |chunk: &PathBuf| {
            let permit = Arc::clone(&permits).try_acquire_owned().ok()?;
            Some((File::open(chunk).ok()?, permit))
        };
        let purge = move |wal: &mut Wal| {
            // Otherwise the writer would free their space itself, and no append would be flushed meanwhile.
            let chunks: Vec<_> = wal.log.purge(upto)?.iter().filter_map(hold).collect();
            // Only a sync lets raft-log remove the chunks.
            wal.flush(true, Some(synced))?;
            if !chunks.is_empty() {
                wal.flush(false, Some(FlushCallback::new(Waiter::Task(tx), context)))?;
            }
            Ok(chunks)
        };
        let chunks = self.write(PURGE_BYTES, purge).await?;
        if !chunks.is_empty() {
            drop(host::blocking(move || {
                let _ = removed.blocking_recv();
                drop(chunks);
            }));
        }
        Ok(())
    }

    /// Writes a record that no caller waits for. It is flushed with the next append, or by itself shortly after.
    pub(super) async fn write_mark(
        self: &Arc<Self>,
        bytes: u64,
        job: impl FnOnce(&mut Wal) -> io::Result<()> + Send + 'static,
    ) -> io::Result<()> {
        let needs_task = self
            .write(bytes, move |wal| {
                job(wal)?;
                wal.marks.made += 1;
                Ok(!std::mem::replace(&mut wal.marks.has_sync_task, true))
            })
            .await?;
        if needs_task {
            #[expect(clippy::disallowed_methods, reason = "holds the log weakly and ends with it")]
            tokio::spawn(sync_pending_marks(Arc::downgrade(self)));
        }
        Ok(())
    }

    pub(super) fn flush_callback(&self, waiter: Waiter) -> FlushCallback {
        FlushCallback::new(waiter, Arc::clone(&self.context))
    }

    /// Passes `result` on, and records an error as fatal, because the writer has stopped. `InvalidInput` is exempt:
    /// that write was rejected for its content, and is reported to openraft.
    fn noting_failure<T>(&self, result: io::Result<T>) -> io::Result<T> {
        if let Err(error) = &result
            && error.kind() != io::ErrorKind::InvalidInput
        {
            self.context.fail(error);
        }
        result
    }

    /// Flushes pending marks if they are due. Returns the number of marks so far, or `None` if all are synced.
    fn flush_due_marks(&self, seen: u64, quiet_ticks: u32) -> io::Result<Option<u64>> {
        let Some(mut wal) = self.wal.try_write() else { return Ok(Some(seen)) };
        let marks = &wal.marks;
        if marks.synced == marks.made {
            wal.marks.has_sync_task = false;
            return Ok(None);
        }
        let made = marks.made;
        let waiting = marks.written < marks.made;
        let quiet = COMMITTED_TICK.saturating_mul(quiet_ticks) >= COMMITTED_QUIET;
        if made == seen && (waiting || quiet) {
            let flush_callback = self.flush_callback(Waiter::Detached);
            wal.flush(quiet, Some(flush_callback))?;
        }
        Ok(Some(made))
    }
}

/// Flushes marks that no append has flushed. Under load, an append always comes first, so the task only costs a timer.
/// It ends when all marks are synced or the store is dropped.
async fn sync_pending_marks(store: Weak<Inner>) {
    let mut seen = 0;
    let mut quiet_ticks = 0;
    loop {
        tokio::time::sleep(COMMITTED_TICK).await;
        let Some(inner) = store.upgrade() else { return };
        let flushed = catch_unwind(AssertUnwindSafe(|| inner.flush_due_marks(seen, quiet_ticks)));
        match flushed.unwrap_or_else(|_| Err(io::Error::other("flushing a mark panicked; see the message above"))) {
            Ok(Some(made)) => {
                quiet_ticks = if made == seen { quiet_ticks.saturating_add(1) } else { 0 };
                seen = made;
            }
            Ok(None) => return,
            Err(error) => return inner.context.fail(&error),
        }
    }
}

async fn blocking<T: Send + 'static>(job: impl FnOnce() -> io::Result<T> + Send + 'static) -> io::Result<T> {
    host::blocking(job).await.unwrap_or_else(|error| Err(io::Error::other(error)))
}

/// The index after a position.
pub fn next_index(position: Option<&LogPosition>) -> u64 {
    position.map_or(0, |position| position.index.get() + 1)
}
