//! The Raft log on disk: entries, vote, committed mark and purge mark, in raft-log's chunk files.
//!
//! # Durability
//!
//! - **Entries** are reported as flushed (`IOFlushed`) only after fdatasync has returned, and count for a quorum only
//!   then. One thread writes, and one fdatasync covers everything that has queued up.
//! - **The vote** is on disk before `save_vote` returns.
//! - **Truncation and purge** are records in the same stream, so they are never reordered. A purged chunk is unlinked
//!   once its purge record is on disk.
//! - **The committed mark** is written with the next append, and nothing waits for it. Without an append, it is written
//!   within two [`COMMITTED_TICK`]s and synced after [`COMMITTED_QUIET`]. A killed process loses at most a few
//!   milliseconds of it, and a power loss at most 200 ms.
//!
//! # Why the committed mark may lag
//!
//! The mark only says how far a restarted node may apply on its own. No acknowledgement depends on it, because an
//! acknowledged entry is on the disks of a quorum anyway. After a restart:
//!
//! - **Linearizable reads** use ReadIndex. The leader responds only once the blank entry of its term is committed,
//!   which follows all entries that earlier leaders committed. The reading node waits until it has applied that index.
//!   A late mark makes it wait longer, never read older data. A restarted leader must win an election again.
//! - **Bounded reads** prove their age with a read index that this process has fetched and applied. A new process has
//!   none.
//! - **Stale reads** have no ordering guarantee, not even on one node across restarts. A durable mark could not give
//!   one: openraft applies a committed entry on a follower before that follower has flushed it, so a power loss can
//!   lose the entry itself. A client that must not go backwards sets a minimum revision.
//!
//! A separate fdatasync for the mark would double the disk cost of a write and improve none of the three.
//!
//! # Disk failures
//!
//! The writer stops at the first failed write or fdatasync. All waiters get the error, openraft stops, and
//! [`LogStore::fatal`] reports the cause so that the process exits. `scan` describes what is repaired when the log is
//! opened.
//!
//! The log cannot distinguish a wiped directory from a new one. The identity file says whether there should be a log.

mod auth_entries;
mod codec;
mod end_mark;
mod flush;
mod journal;
mod metrics;
mod origins;
mod prefix;
mod progress;
mod scan;
mod storage;
#[cfg(test)]
pub(super) mod tests;
mod wal;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use std::{fmt, io};

use backon::{BlockingRetryable as _, ConstantBuilder};
use parking_lot::{Mutex, RwLock};
use prometheus_client::registry::Registry;
use raft_log::RaftLog;

use self::auth_entries::AuthEntries;
use self::end_mark::EndMark;
use self::flush::{Fatal, FlushContext};
use self::journal::{Journal, SimulatedLog};
use self::scan::Expected;
use self::wal::{Inner, Wal};
use crate::raft::types::Entry;
use crate::replica::snapshot_store::VerifiedIndex;
use crate::types::{LogIndex, LogPosition, Term};
use crate::{encryption, latest_value};

pub use scan::LostEnd;

pub(super) use auth_entries::last_auth_switch;
pub(super) use metrics::LogMetrics;
pub(super) use origins::Origins;
pub(super) use prefix::PrefixPurge;
pub(super) use progress::AppendWatch;
pub(super) use progress::LogProgress;
pub(super) use scan::LogScrub;
pub(super) use storage::DeferredReader;

/// The items with which a test implements a log without files.
pub mod simulated {
    pub use super::LogMedium;
    pub use super::codec::WalPayload;
    pub use super::flush::FlushCallback;
    pub use super::journal::{JournalStats, LogMarks, SimulatedLog};
    pub use super::wal::next_index;
    pub use crate::raft::types::{Entry, Vote};
    pub use crate::types::LogPosition;
}

/// Entries are read in batches of about this many bytes. That bounds a replication request, and the entries that wait
/// in memory to be applied. A single larger entry is read whole.
pub(super) const READ_BYTES_MAX: u64 = 2 * 1024 * 1024;

/// The interval between checks for a committed mark that is not written yet.
pub(super) const COMMITTED_TICK: Duration = Duration::from_millis(5);

/// After this time without an append, a committed mark that was written is synced.
pub(super) const COMMITTED_QUIET: Duration = Duration::from_millis(200);

/// The minimum chunk size, in bytes. A smaller setting is raised to it.
pub(super) const CHUNK_BYTES_MIN: u64 = 1_024;

/// The pause between attempts to take a held lock, and the number of retries: a second in total.
const LOCK_PAUSE: Duration = Duration::from_millis(20);
const LOCK_TRIES: usize = 50;

/// The file extension of chunk files.
pub const LOG_CHUNK_EXTENSION: &str = "wal";

/// Bytes that may queue for the writer before an append blocks.
const QUEUE_BYTES_MAX: usize = 64 * 1024 * 1024;

/// How long the writer waits for more writes before an fdatasync (group commit). With zero, it would not even batch
/// writes that are already queued. A wait of a few microseconds ends before the thread goes to sleep.
const FLUSH_WAIT: Duration = Duration::from_micros(2);

/// Bytes read at once when a chunk is replayed.
const REPLAY_BUFFER_BYTES: usize = 1024 * 1024;

/// Settings of the log store.
#[derive(Debug, Clone)]
pub struct LogConfig {
    /// A chunk file is closed when it has reached this many bytes. The entries of the open chunk stay in memory.
    pub chunk_bytes: u64,
    /// Bytes of entries cached in memory, in addition to those of the open chunk.
    pub cache_bytes: u64,
    /// Entries cached in memory, in addition to those of the open chunk.
    pub cache_entries: usize,
    /// Where the log is stored.
    pub medium: LogMedium,
}

/// Where the log is stored.
#[derive(Debug, Clone)]
pub enum LogMedium {
    /// In files in the log's directory.
    Disk,
    /// In memory, for a simulation. The directory holds only a marker file.
    Simulated(Arc<dyn SimulatedLog>),
}

impl Default for LogConfig {
    fn default() -> Self {
        Self {
            chunk_bytes: 64 * 1024 * 1024,
            cache_bytes: 64 * 1024 * 1024,
            cache_entries: 65_536,
            medium: LogMedium::Disk,
        }
    }
}

/// Why the log can't be opened or used.
#[derive(Debug, thiserror::Error)]
pub enum LogError {
    /// Another process has the log open.
    #[error("the log in {} is in use by another process; stop that one first", .dir.display())]
    InUse {
        /// The directory.
        dir: PathBuf,
    },
    /// Data that may have been acknowledged is corrupt. No file was changed.
    #[error(
        "the log is corrupt at byte {offset} of {}: {reason}; this node must not vote with it",
        .file.display()
    )]
    Damaged {
        /// The chunk file, or the directory if entries are missing.
        file: PathBuf,
        /// Where the corruption starts, in bytes from the start of the file.
        offset: u64,
        /// A description of the corruption.
        reason: String,
    },
    /// Fsynced data is missing from the end of the log. No file was changed.
    #[error(
        "the log is corrupt at byte {} of {}: {}; this node must not vote with it; as a last resort, if the \
         quorum is permanently lost, 'quorate recover' reports how much of the log is intact",
        .0.offset, .0.file.display(), .0.reason
    )]
    LostEnd(LostEnd),
    /// Written by a newer program. Nothing was changed.
    #[error(
        "{} has record format {found}, newer than the newest this program reads ({newest}); use a newer program",
        .file.display()
    )]
    Newer {
        /// The chunk file.
        file: PathBuf,
        /// The format that was found.
        found: u8,
        /// The newest format that this program reads.
        newest: u8,
    },
    /// The log already reaches beyond the position it was to be reset to.
    #[error("the log ends at {last} and can't be reset to {position}, which is before that")]
    NotBehind {
        /// The end of the log.
        last: LogPosition,
        /// The requested position.
        position: LogPosition,
    },
    /// The disk or the file system failed.
    #[error("can't {action} {}: {source}", .path.display())]
    Io {
        /// The operation that failed.
        action: &'static str,
        /// The affected file or directory.
        path: PathBuf,
        /// The underlying error.
        source: io::Error,
    },
}

impl LogError {
    fn io(action: &'static str, path: &Path) -> impl FnOnce(io::Error) -> Self {
        let path = path.to_owned();
        move |source| Self::Io { action, path, source }
    }

    /// Whether data that may have been acknowledged is corrupt, as opposed to a fault of the machine or the request.
    pub fn is_damage(&self) -> bool {
        matches!(self, Self::Damaged { .. } | Self::LostEnd(_))
    }

    /// The error for a log that must exist but does not.
    fn missing_log(dir: &Path) -> Self {
        Self::Damaged { file: dir.to_owned(), offset: 0, reason: "all of its contents are missing".into() }
    }
}

/// A handle to the log; clones share it. The directory stays locked until the last handle is dropped, including
/// openraft's. That drop waits for the writer, so call [`LogStore::sync`] first.
///
/// Must be used inside a Tokio runtime, except for opening.
#[derive(Clone)]
pub struct LogStore {
    inner: Arc<Inner>,
    enabling: AuthEntries,
    /// See [`Self::skip_replay`].
    hides_committed: bool,
    /// See [`Self::defer_reads`].
    defers_reads: bool,
    /// See [`Self::limit_purges`].
    purge_limit: Option<VerifiedIndex>,
}

impl fmt::Debug for LogStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LogStore").field("dir", &self.inner.dir).finish_non_exhaustive()
    }
}

impl LogStore {
    /// Opens the log in a directory, which is created if it does not exist. Blocks while it reads the whole log once.
    ///
    /// # Errors
    /// [`LogError`], never [`LogError::NotBehind`].
    pub fn open(dir: &Path, config: LogConfig) -> Result<Self, LogError> {
        let (log, _) = Self::open_expecting(dir, config, Expected::Any)?;
        log.mark_end();
        Ok(log)
    }

    /// Like [`Self::open`], but fails if the log is missing or empty, because its votes would be lost. No file is
    /// created or changed in that case, so the next attempt fails too.
    ///
    /// # Errors
    /// As [`Self::open`].
    pub(crate) fn open_existing(dir: &Path, config: LogConfig) -> Result<Self, LogError> {
        Ok(Self::open_expecting(dir, config, Expected::Log)?.0)
    }

    /// Like [`Self::open_existing`], but also opens a log that has lost its end, and returns what is missing. Such a
    /// log must not be written or used for voting. The other two constructors keep rejecting it.
    ///
    /// # Errors
    /// As [`Self::open`]. Corruption anywhere but at the end is an error.
    pub(super) fn open_for_recovery(dir: &Path, config: LogConfig) -> Result<(Self, Option<LostEnd>), LogError> {
        Self::open_expecting(dir, config, Expected::Remains)
    }

    /// Advances the end mark to the end of the log as it was opened. Call it before writing to the log, because other
    /// members will rely on those entries. A read-only caller skips it, and leaves the files unchanged.
    pub(super) fn mark_end(&self) {
        if let Some(mark) = &self.inner.context.mark {
            mark.advance(self.inner.found_end);
        }
    }

    fn open_expecting(
        dir: &Path,
        mut config: LogConfig,
        expected: Expected,
    ) -> Result<(Self, Option<LostEnd>), LogError> {
        config.chunk_bytes = config.chunk_bytes.max(CHUNK_BYTES_MIN);
        match expected {
            Expected::Any => std::fs::create_dir_all(dir).map_err(LogError::io("create", dir))?,
            Expected::Log | Expected::Remains if !dir.exists() => return Err(LogError::missing_log(dir)),
            Expected::Log | Expected::Remains => {}
        }
        let (journal, found_end, lost) = match &config.medium {
            LogMedium::Disk => {
                // A forked child process inherits the lock, and holds it until it calls exec.
                let backoff = ConstantBuilder::new().with_delay(LOCK_PAUSE).with_max_times(LOCK_TRIES);
                let held = |error: &LogError| matches!(error, LogError::InUse { .. });
                let open = || open_on_disk(dir, &config, expected);
                open.retry(backoff).sleep(std::thread::sleep).when(held).call()?
            }
            LogMedium::Simulated(log) => (open_in_memory(dir, log, expected)?, 0, None),
        };
        let wal = Wal::new(journal);
        wal.check_complete(dir)?;
        let mark = match &config.medium {
            LogMedium::Disk => EndMark::open(dir),
            LogMedium::Simulated(_) => None,
        };
        let origins = Arc::new(Origins::new(dir));
        let metrics = LogMetrics::default();
        let fatal = latest_value::Sender::new(None);
        let context = FlushContext { metrics, fatal, mark, origins, progress: Arc::default() };
        let inner = Inner {
            dir: dir.to_owned(),
            keyring: encryption::keyring_of(dir),
            found_end,
            chunk_bytes: config.chunk_bytes,
            wal: RwLock::new(wal),
            context: Arc::new(context),
            archived: Mutex::new(Some(0)),
            held_chunks: wal::held_chunk_permits(),
        };
        let inner = Arc::new(inner);
        let enabling = AuthEntries::default();
        Ok((Self { inner, enabling, hides_committed: false, defers_reads: false, purge_limit: None }, lost))
    }

    /// Notifies when the log can no longer be written, with the reason. The process must then exit.
    pub fn fatal(&self) -> Fatal {
        self.inner.context.fatal.subscribe()
    }

    /// Makes this handle panic instead of purging entries that no verified snapshot has covered.
    pub(super) fn limit_purges(&mut self, verified: VerifiedIndex) {
        self.purge_limit = Some(verified);
    }

    /// The locations of entries in the log's files. It does not keep the log open.
    pub(super) fn origins(&self) -> Arc<Origins> {
        Arc::clone(&self.inner.context.origins)
    }

    /// When recent entries were appended, flushed and committed. It does not keep the log open.
    pub(super) fn progress(&self) -> Arc<LogProgress> {
        Arc::clone(&self.inner.context.progress)
    }

    /// The metrics.
    pub fn metrics(&self) -> &LogMetrics {
        &self.inner.context.metrics
    }

    /// Registers the metrics, and those of raft-log itself, as `raft_log_*`.
    pub(crate) fn register_metrics(&self, registry: &mut Registry) {
        self.metrics().register(registry);
        registry.register_collector(Box::new(metrics::WalCollector(Arc::downgrade(&self.inner))));
    }

    /// The number of fsyncs since the log was opened, and their total duration.
    pub fn syncs(&self) -> (u64, Duration) {
        let flush = self.inner.wal.read().log.stats();
        (flush.syncs, Duration::from_micros(flush.sync_us))
    }

    /// Bytes of all chunks, including those that are about to be removed.
    pub fn size_on_disk(&self) -> u64 {
        self.inner.wal.read().log.size_on_disk()
    }

    /// The last entry, or the purge mark if no entry follows it.
    pub fn last(&self) -> Option<LogPosition> {
        self.inner.wal.read().log.marks().last
    }

    /// Drops the cached entries, except those of the open chunk. Does nothing while the log is being written.
    pub(super) fn evict_cache(&self) {
        if let Some(wal) = self.inner.wal.try_read()
            && let Journal::Disk(log) = &wal.log
        {
            log.drain_cache_evictable();
        }
    }

    /// The last entry that was purged.
    pub fn purged(&self) -> Option<LogPosition> {
        self.inner.wal.read().log.marks().purged
    }

    /// Retains the entries after index `archived` for the archive, up to a limit (`replica::retention`). `None`
    /// means that nothing waits to be archived. Until the first call, all entries are retained.
    pub(crate) fn retain_after(&self, archived: Option<u64>) {
        *self.inner.archived.lock() = archived;
    }

    /// The index after which entries are retained for the archive; `None` if the archive needs none.
    pub(super) fn retained_after(&self) -> Option<u64> {
        *self.inner.archived.lock()
    }

    /// The committed mark; may lag behind what openraft knows.
    pub fn committed(&self) -> Option<LogPosition> {
        self.inner.wal.read().log.marks().committed
    }

    /// The last term that this node has voted in; `None` if it never has.
    pub(super) fn voted_in(&self) -> Option<Term> {
        self.inner.wal.read().log.marks().vote.map(|vote| vote.leader_id.term)
    }

    /// Reads the entries in `from..to` that the log holds, in order: about `bytes_max` bytes, but at least one entry.
    /// Uncommitted entries are included, so the caller must limit the range to exclude them.
    ///
    /// # Errors
    /// [`LogError::Io`] if an entry can't be read.
    pub async fn read(&self, from: LogIndex, to: LogIndex, bytes_max: u64) -> Result<Vec<Entry>, LogError> {
        let entries = self.inner.read(from.get()..to.get(), bytes_max).await;
        entries.map_err(LogError::io("read the log in", &self.inner.dir))
    }

    /// Makes an empty or shorter log end at `position`, as if everything up to it had been purged, so that the next
    /// entry follows it. For a node whose state comes from a copy. On disk when it returns.
    ///
    /// # Errors
    /// [`LogError::NotBehind`] if the log ends after `position`; [`LogError::Io`] if the disk fails.
    pub async fn reset_to(&self, position: LogPosition) -> Result<(), LogError> {
        if let Some(last) = self.last()
            && (last.index > position.index || last > position)
        {
            return Err(LogError::NotBehind { last, position });
        }
        let reset = self.inner.purge(position).await;
        reset.map_err(LogError::io("reset the log in", &self.inner.dir))?;
        self.sync().await
    }

    /// Waits until everything written so far is on disk; the committed mark included. For a clean stop.
    ///
    /// # Errors
    /// [`LogError::Io`] if the disk fails.
    pub async fn sync(&self) -> Result<(), LogError> {
        self.inner.sync().await.map_err(LogError::io("sync the log in", &self.inner.dir))
    }
}

/// Opens raft-log's files in a directory. Also returns the offset up to which they are on disk, and what is missing
/// after it.
fn open_on_disk(
    dir: &Path,
    config: &LogConfig,
    expected: Expected,
) -> Result<(Journal, u64, Option<LostEnd>), LogError> {
    let raft_config = Arc::new(raft_config(dir, config)?);
    let found = {
        // raft-log takes this lock again below. The lock on the data directory covers the gap.
        let _lock = lock(dir, &raft_config)?;
        scan::repair_tail(dir, EndMark::read(dir), expected)?
    };
    let log = match without_timer_slack(|| RaftLog::open(raft_config)) {
        Ok(log) => Journal::Disk(Box::new(log)),
        Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Err(LogError::InUse { dir: dir.to_owned() }),
        Err(error) => return Err(scan::diagnose(dir, error)),
    };
    let end = match found.end {
        Some(end) => end,
        None => scan::sync_all(dir)?,
    };
    Ok((log, end, found.lost))
}

/// Runs `start` so that the threads it spawns have minimal timer slack. Linux would otherwise add 50 µs to
/// [`FLUSH_WAIT`], and so to each write.
fn without_timer_slack<T>(start: impl FnOnce() -> T) -> T {
    #[cfg(target_os = "linux")]
    let _ = rustix::thread::set_current_timer_slack(Some(std::num::NonZeroU64::MIN));
    let started = start();
    #[cfg(target_os = "linux")]
    let _ = rustix::thread::set_current_timer_slack(None);
    started
}

fn open_in_memory(dir: &Path, log: &Arc<dyn SimulatedLog>, expected: Expected) -> Result<Journal, LogError> {
    if expected != Expected::Any && !log.exists() {
        return Err(LogError::missing_log(dir));
    }
    // A node treats a directory without chunk files as a lost log.
    let marker = dir.join(format!("in-memory.{LOG_CHUNK_EXTENSION}"));
    std::fs::write(&marker, "a simulation keeps this log in memory").map_err(LogError::io("write", &marker))?;
    log.open();
    Ok(Journal::Simulated(Arc::clone(log)))
}

fn raft_config(dir: &Path, config: &LogConfig) -> Result<raft_log::Config, LogError> {
    let not_utf8 = || LogError::io("use", dir)(io::Error::new(io::ErrorKind::InvalidInput, "its name must be UTF-8"));
    let wal = raft_log::chunked_wal::Config {
        dir: dir.to_str().ok_or_else(not_utf8)?.to_owned(),
        read_buffer_size: Some(REPLAY_BUFFER_BYTES),
        // Size alone decides when a chunk is full.
        chunk_max_records: Some(usize::MAX),
        chunk_max_size: Some(usize::try_from(config.chunk_bytes).unwrap_or(usize::MAX)),
        // `scan` has already truncated a torn tail. Any other incomplete record is corruption.
        truncate_incomplete_record: Some(false),
        flush_batch_wait: Some(FLUSH_WAIT),
        flush_batch_max_items: None,
        flush_queue_max_bytes: Some(QUEUE_BYTES_MAX),
    };
    Ok(raft_log::Config {
        wal,
        log_cache_max_items: Some(config.cache_entries),
        log_cache_capacity: Some(usize::try_from(config.cache_bytes).unwrap_or(usize::MAX)),
    })
}

fn lock(dir: &Path, config: &raft_log::Config) -> Result<raft_log::chunked_wal::WalLock, LogError> {
    type ChunkedWal = raft_log::chunked_wal::ChunkedWal<raft_log::RaftWalTypes<codec::WalTypes>>;
    ChunkedWal::acquire_lock(&config.wal).map_err(|error| match error.kind() {
        io::ErrorKind::WouldBlock => LogError::InUse { dir: dir.to_owned() },
        _ => LogError::io("lock", dir)(error),
    })
}
