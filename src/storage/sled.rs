//! [`SledStore`]: one tree of sled 1.0.0-alpha.124 with its value files, on which the engines are built.
//!
//! After a panic or an error in any call, the engine rejects all later calls. It is opened on a separate thread,
//! because sled panics or spins on some corrupt files. The store is only a checkpoint: on [`Error::Damaged`], the
//! caller discards the directory and rebuilds it.
//!
//! # Workarounds for this version of sled
//!
//! - With `flush_every_ms(None)`, dropping *any* handle flushes, and each iterator owns one, so every scan would fsync.
//!   The flush interval is therefore set too long to ever expire, and we flush before closing.
//! - A failed flush never completes its epoch. The next flush, including the one in `drop`, then waits forever, or the
//!   flusher thread aborts the process. So a failed engine is leaked, and holds its lock until the process exits.
//! - A write batch locks leaves left to right, but the merge of an empty leaf locks right to left. A writer's epoch
//!   guard is not protected against reclamation by a flush. So our own lock serializes commits and flushes. Readers do
//!   not take it.
//! - `apply_batch` never merges empty leaves, but `remove` does. So deletes use `remove`, after the puts. The batch
//!   stays atomic, because sled makes everything between two flushes durable as one unit.
//! - A written leaf is never evicted, whatever the cache capacity (`max_unflushed_epoch` is never reset). With a 16 MiB
//!   cache, 247 MB of sequential writes with flushes held 385 MB; reading the same store held 51 MB. So the engine
//!   estimates the pinned memory, and a flush above `pinned_bytes` reopens the store. Calls wait meanwhile, but
//!   `direct` can read its files.
//! - A leaf that an iterator loaded shortly before it was dropped is not evicted either. `rows` reports those to the
//!   cache.
//! - A bounded forward iterator walks to the end of the tree once its range is exhausted. So forward scans have no
//!   upper bound in sled, and we stop at the bound.
//! - A kill during opening can leave a metadata snapshot without a later log. The next opening writes a new snapshot
//!   under the same number and then deletes it as the old one. Most leaves are then missing, and reading them spins
//!   forever. So we create an empty log first, and treat a log without a snapshot as corruption.
//! - sled takes any corrupt frame of a metadata log for a torn write, and ignores the rest of that log. Leaves then
//!   point to slots that were reused since. So `metadata` checks all frames of completed flushes before opening.
//! - A leaf that compresses to exactly 65,529 bytes becomes unreadable. sled reserves two bytes for its length, but
//!   65,536-byte slots use four, which overwrites the leaf's last byte. So a flush checks for such a leaf, and callers
//!   keep leaves smaller.
//! - sled does not detect an earlier copy of one of its files. It serves old values, or searches for a leaf forever.
//!   `stamps` detects the copy, and `watchdog` detects the stuck call.
//! - sled truncates a slab only by what it has freed since it was opened, and only dozens of flushes later. `direct`
//!   truncates the rest while the store is closed.
//! - sled does not sync its settings file, its own directory after creating `metadata`, or the parent directory. We
//!   sync those after opening.
//! - Each opening runs the `sync` program twice, and so waits for every file system of the host. `opening` prevents
//!   that, and syncs only the store's files.

mod direct;
mod metadata;
mod opening;
mod rows;

use std::any::Any;
use std::fs::{File, TryLockError};
use std::io;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use ::sled::Db;
use parking_lot::{Mutex, RwLock};
use thread_local::ThreadLocal;

pub(super) use self::direct::DirectReader;
use self::opening::Failure;
pub(super) use self::rows::RowEngine;
pub(crate) use self::rows::has_row_layout;
use super::engine::Error;
use super::stamps;
use super::value_files::ValueFiles;
use super::watchdog::Watchdog;
use crate::clock;
use crate::host::{io_fault, page_cache};

/// The zstd level of leaves on disk. Compared with level 1, it saves a fifth of the CPU time and takes 50 % more
/// space.
const ZSTD_LEVEL: i32 = -3;

/// sled's flush interval in milliseconds: about 292 million years, so that it never expires (see above).
const FLUSH_EVERY_MS_NEVER: usize = i64::MAX as usize;

/// The CPU limit for opening grows by `open_timeout` per this many bytes of metadata, about half a million leaves.
const METADATA_BYTES_PER_TIMEOUT: u64 = 32 * 1024 * 1024;

/// The pause between attempts to lock a directory that an exiting process still holds.
const LOCK_RETRY_PAUSE: Duration = Duration::from_millis(50);

/// The size of the slab slots in which sled may truncate a leaf (see the top of the file).
const CUT_SLOT_BYTES: u64 = 65_536;
/// The compressed length of a leaf that sled truncates.
const CUT_LENGTH: u32 = 65_529;
/// The offset of the leaf's length within its slot.
const CUT_LENGTH_AT: u64 = CUT_SLOT_BYTES - 8;

/// The unit of `st_blocks`, whatever the block size of the file system.
const BLOCK_BYTES: u64 = 512;

/// The action in the errors of a flush.
const FLUSH: &str = "flush";

/// How a sled directory is opened.
#[derive(Debug, Clone)]
pub struct SledConfig {
    /// Memory for leaves that were only read, in bytes.
    pub cache_bytes: usize,
    /// The estimated memory for leaves written since the store was opened, in bytes. sled never evicts them, so a flush
    /// above this limit reopens the store.
    pub pinned_bytes: u64,
    /// Whether opening reads every record once (about 0.6 µs each). sled reads leaves on demand, and some corruption
    /// then makes it spin forever. Worthwhile after an unclean stop.
    pub verify: bool,
    /// How much CPU time opening may use without progress before the directory counts as corrupt; more for a large
    /// store. Waiting for the disk does not count. The stuck thread runs until the process exits.
    pub open_timeout: Duration,
    /// How long to wait for a directory that another process holds: the system releases the lock of a killed process
    /// late.
    pub lock_timeout: Duration,
    /// A read or a commit that has used this much CPU time counts as stuck. The engine is then broken, and `on_endless`
    /// is called.
    pub endless_after: Duration,
    /// Called on a separate thread for a stuck call, with the directory and the error. Everything that waits for that
    /// call or its locks waits forever, so a server must exit here.
    pub on_endless: fn(&Path, &Error),
}

impl Default for SledConfig {
    /// 128 MiB of cache, 512 MiB of pinned leaves, no verification, a minute to open and five seconds for the lock. A
    /// call is stuck after ten seconds of CPU time, which only later calls report.
    fn default() -> Self {
        Self {
            cache_bytes: 128 * 1024 * 1024,
            pinned_bytes: 512 * 1024 * 1024,
            verify: false,
            open_timeout: Duration::from_secs(60),
            lock_timeout: Duration::from_secs(5),
            endless_after: Duration::from_secs(10),
            on_endless: |_, _| (),
        }
    }
}

/// sled's handle is `Send` but not `Sync`, so each calling thread gets a clone. Clones of exited threads are reused.
struct Handles<const FANOUT: usize> {
    local: ThreadLocal<Db<FANOUT>>,
    prototype: Mutex<Db<FANOUT>>,
}

impl<const FANOUT: usize> Handles<FANOUT> {
    fn new(db: Db<FANOUT>) -> Self {
        Self { local: ThreadLocal::new(), prototype: Mutex::new(db) }
    }

    fn db(&self) -> &Db<FANOUT> {
        self.local.get_or(|| self.prototype.lock().clone())
    }
}

/// The first failure of an engine. Later calls report the same kind of error, because only corruption calls for a
/// rebuild and a full disk does not.
#[derive(Debug)]
struct FirstFailure {
    /// The kind of I/O error; `None` for corruption.
    kind: Option<io::ErrorKind>,
    text: String,
}

impl FirstFailure {
    fn of(error: &Error) -> Self {
        let kind = match error {
            Error::Io { source, .. } => Some(source.kind()),
            Error::InUse(_) => Some(io::ErrorKind::WouldBlock),
            Error::Damaged(_) | Error::BatchTooLarge { .. } => None,
        };
        Self { kind, text: error.to_string() }
    }

    /// The error for every call after the failure.
    fn repeat_error(&self) -> Error {
        let action = format!("use the store after a failure ({})", self.text);
        match self.kind {
            Some(kind) => Error::Io { action, source: kind.into() },
            None => Error::Damaged(format!("cannot {action}")),
        }
    }

    fn closed() -> Error {
        Error::Damaged("the store is closed".to_owned())
    }
}

/// An open directory of sled. Its owner serializes writes and flushes. `FANOUT` is the most entries in a leaf: sled
/// rejects a directory that was created with another.
pub(super) struct SledStore<const FANOUT: usize> {
    /// `None` only while the store is reopened, or after that failed. Calls lock it shared, and reopening exclusively.
    handles: RwLock<Option<Handles<FANOUT>>>,
    /// Why the engine may not be used any more.
    broken: Arc<OnceLock<FirstFailure>>,
    /// Watches the reads and commits in progress.
    calls: Watchdog,
    /// The files of large values. They are synced before each flush, because the flushed rows may refer to them.
    pub(super) values: Arc<ValueFiles>,
    pub(super) path: PathBuf,
    config: SledConfig,
}

impl<const FANOUT: usize> SledStore<FANOUT> {
    /// See [`open`](super::open).
    pub(super) fn open(path: &Path, config: &SledConfig) -> Result<Self, Error> {
        let db = open_with_retry(path, config, opening::sync_files)?;
        let broken = Arc::new(OnceLock::new());
        let engine = Self {
            handles: RwLock::new(Some(Handles::new(db))),
            calls: watch(path, config, &broken)?,
            broken,
            values: Arc::new(ValueFiles::open(path)?),
            path: path.to_owned(),
            config: config.clone(),
        };
        engine.sync_creation()?;
        Ok(engine)
    }

    /// Makes the directory entries and the settings file durable that sled itself does not sync.
    fn sync_creation(&self) -> Result<(), Error> {
        if !stamps::exist(&self.path) {
            self.stamp(stamps::create)?;
        }
        let parent = match self.path.parent() {
            Some(parent) if !parent.as_os_str().is_empty() => parent.to_owned(),
            _ => PathBuf::from("."),
        };
        for entry in [self.path.join("durability_cookie"), self.path.join("metadata"), self.path.clone(), parent] {
            File::open(&entry)
                .and_then(|file| file.sync_all())
                .map_err(|source| Error::Io { action: format!("sync {}", entry.display()), source })?;
        }
        Ok(())
    }

    /// Runs one call into sled. A panic or an error breaks the engine, because sled's state is unknown afterwards.
    fn call<T>(&self, action: &str, work: impl FnOnce(&Db<FANOUT>) -> io::Result<T>) -> Result<T, Error> {
        let handles = self.handles.read();
        let handles = match (self.broken.get(), handles.as_ref()) {
            (None, Some(handles)) => handles,
            (failure, _) => return Err(failure.map_or_else(FirstFailure::closed, FirstFailure::repeat_error)),
        };
        match catch_unwind(AssertUnwindSafe(|| work(handles.db()))) {
            Ok(Ok(value)) => Ok(value),
            Ok(Err(source)) => Err(self.mark_broken(self.classify_call(action, source))),
            Err(panic) => Err(self.mark_broken(panicked(&self.path, action, &panic_text(&*panic)))),
        }
    }

    /// Only a flush writes to sled's files.
    fn classify_call(&self, action: &str, source: io::Error) -> Error {
        let error = classify(&self.path, action, source);
        if action == FLUSH { with_bad_sectors(&self.path, error) } else { error.on_read() }
    }

    /// Like [`Self::call`], under the watchdog. For calls that should be short.
    pub(super) fn short_call<T>(
        &self,
        action: &str,
        work: impl FnOnce(&Db<FANOUT>) -> io::Result<T>,
    ) -> Result<T, Error> {
        let _call = self.calls.begin();
        self.call(action, work)
    }

    /// Calls `how` to record the sizes and modification times of sled's files, unless the engine is broken.
    fn stamp(&self, how: fn(&Path) -> io::Result<()>) -> Result<(), Error> {
        self.check()?;
        how(&self.path).map_err(|source| self.mark_broken(classify(&self.path, "record the file stamps of", source)))
    }

    /// Syncs the long values, and notes that sled's files are about to change.
    fn before_flush(&self) -> Result<(), Error> {
        self.stamp(stamps::begin)?;
        self.values.sync().map_err(|source| self.mark_broken(classify(&self.path, "sync the values of", source)))
    }

    /// Flushes, and checks that no leaf was truncated. [`Self::finish_flush`] or [`Self::reopen`] must follow.
    pub(super) fn flush_checked(&self) -> Result<::sled::FlushStats, Error> {
        self.before_flush()?;
        let stats = self.call(FLUSH, flush)?;
        let cut = has_truncated_leaf(&self.path)
            .map_err(|source| classify(&self.path, "check the leaves of", source).on_read())?;
        if cut {
            return Err(
                self.mark_broken(Error::Damaged(format!("sled has truncated a leaf in {}", self.path.display())))
            );
        }
        Ok(stats)
    }

    /// Records that sled's files are at rest.
    pub(super) fn finish_flush(&self, stats: &::sled::FlushStats) -> Result<(), Error> {
        self.stamp(if stats.write_batch.truncated_files > 0 { stamps::sync_and_record } else { stamps::record })
    }

    pub(super) fn evict_from_page_cache(&self) {
        page_cache::evict(&self.path.join("slabs"));
        self.values.forget_pages();
    }

    /// Fails if the engine is broken.
    pub(super) fn check(&self) -> Result<(), Error> {
        self.broken.get().map_or(Ok(()), |failure| Err(failure.repeat_error()))
    }

    /// Marks the engine as broken. Later calls report the first failure.
    pub(super) fn mark_broken(&self, error: Error) -> Error {
        let _ = self.broken.set(FirstFailure::of(&error));
        error
    }

    /// Bytes that the file system has allocated for a folder of the store.
    pub(super) fn bytes_below(&self, folder: &str) -> Result<u64, Error> {
        allocated_bytes(&self.path.join(folder))
            .map_err(|source| Error::Io { action: format!("measure {}", self.path.display()), source })
    }

    /// Closes the flushed store and reopens it, so that sled releases its memory. Calls wait meanwhile.
    pub(super) fn reopen(&self) -> Result<(), Error> {
        self.reopen_after(|| ())
    }

    /// Like [`Self::reopen`], and frees the disk space after the last leaf of each slab. That reads all metadata.
    pub(super) fn reopen_truncated(&self) -> Result<(), Error> {
        self.reopen_after(|| {
            if let Err(error) = direct::truncate_unused(&self.path) {
                tracing::warn!(path = %self.path.display(), %error, "can't free the unused disk space of the store");
            }
        })
    }

    fn reopen_after(&self, while_closed: impl FnOnce()) -> Result<(), Error> {
        let mut handles = self.handles.write();
        let started = clock::now();
        let old = handles.take();
        // After a panic here, a leaked handle may still hold the lock. Opening then reports that.
        if catch_unwind(AssertUnwindSafe(|| drop(old))).is_ok() {
            while_closed();
        }
        self.stamp(stamps::sync_and_record)?;
        let unverified = SledConfig { verify: false, ..self.config.clone() };
        let db = open_with_retry(&self.path, &unverified, |_| Ok(()))
            .map_err(|error| self.mark_broken(with_bad_sectors(&self.path, error)))?;
        *handles = Some(Handles::new(db));
        tracing::debug!(seconds = started.elapsed().as_secs_f64(), "reopened the store to free memory");
        Ok(())
    }
}

impl<const FANOUT: usize> Drop for SledStore<FANOUT> {
    /// Flushes and closes. If the flush fails, the next start replays the missing writes from the log.
    fn drop(&mut self) {
        let flushed = self.before_flush().and_then(|()| self.call(FLUSH, flush));
        let handles = self.handles.get_mut().take();
        if flushed.is_err() {
            // Dropping sled after a failure waits forever or aborts the process.
            #[expect(clippy::mem_forget, reason = "see above")]
            std::mem::forget(handles);
            tracing::warn!(path = %self.path.display(), "the store was abandoned without being closed");
        } else if catch_unwind(AssertUnwindSafe(|| drop(handles))).is_err() {
            tracing::warn!(path = %self.path.display(), "the store was not closed cleanly");
        } else if let Err(error) = self.stamp(stamps::close) {
            tracing::warn!(path = %self.path.display(), %error, "the store was closed, but its file stamps can't be recorded");
        }
    }
}

/// Makes the files of a store durable before it is opened.
type SyncFiles = fn(&Path) -> io::Result<()>;

/// Checks the file stamps and the metadata logs, syncs the files and repairs the metadata, under the store's lock. Does
/// nothing if another process holds the lock.
fn prepare(path: &Path, sync: SyncFiles) -> Result<(), Error> {
    let directory = match File::open(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        directory => directory.map_err(|source| classify(path, "open", source))?,
    };
    match directory.try_lock() {
        Ok(()) => {
            let checked = stamps::check(path).and_then(|end| end.map_or(Ok(()), |end| metadata::check_logs(path, end)));
            let prepared = checked.and_then(|()| sync(path)).and_then(|()| metadata::repair(path));
            prepared.map_err(|source| classify(path, "prepare", source))
        }
        Err(TryLockError::WouldBlock) => Err(Error::InUse(path.display().to_string())),
        Err(TryLockError::Error(source)) => Err(classify(path, "lock", source)),
    }
}

/// Starts the watchdog, which marks the engine as broken if a call is stuck.
fn watch(path: &Path, config: &SledConfig, broken: &Arc<OnceLock<FirstFailure>>) -> Result<Watchdog, Error> {
    let path = path.to_owned();
    let limit = config.endless_after;
    let on_endless = config.on_endless;
    let broken = Arc::clone(broken);
    let on_stuck = move || {
        let text = format!("sled is stuck in a call to {}, after {limit:?} of CPU time", path.display());
        let error = Error::Damaged(text);
        let _ = broken.set(FirstFailure::of(&error));
        on_endless(&path, &error);
    };
    Watchdog::watch(limit, on_stuck)
        .map_err(|source| Error::Io { action: "start the store's watchdog thread".to_owned(), source })
}

/// Opens, waiting for a lock that another process may be about to release.
fn open_with_retry<const FANOUT: usize>(
    path: &Path,
    config: &SledConfig,
    sync: SyncFiles,
) -> Result<Db<FANOUT>, Error> {
    let mut waited = Duration::ZERO;
    loop {
        match prepare(path, sync).and_then(|()| open_once(path, config)) {
            Err(Error::InUse(_)) if waited < config.lock_timeout => {
                std::thread::sleep(LOCK_RETRY_PAUSE);
                waited += LOCK_RETRY_PAUSE;
            }
            other => return other,
        }
    }
}

/// One attempt at opening, on its own thread, because sled may panic or spin on corrupt files.
fn open_once<const FANOUT: usize>(path: &Path, config: &SledConfig) -> Result<Db<FANOUT>, Error> {
    let settings = ::sled::Config::new()
        .path(path)
        .cache_capacity_bytes(config.cache_bytes)
        .zstd_compression_level(ZSTD_LEVEL)
        .flush_every_ms(Some(FLUSH_EVERY_MS_NEVER));
    let verify = config.verify;
    // Opening builds an index of all leaves.
    let metadata_bytes = allocated_bytes(&path.join("metadata")).unwrap_or(0);
    let times = u32::try_from(1 + metadata_bytes / METADATA_BYTES_PER_TIMEOUT).unwrap_or(u32::MAX);
    let cpu_max = config.open_timeout.saturating_mul(times);
    let opened = opening::run(cpu_max, move |note_progress| {
        let db = opening::without_programs(|| settings.open::<FANOUT>())?;
        if verify {
            db.iter().try_for_each(|pair| pair.map(|_| note_progress()))?;
        }
        Ok::<Db<FANOUT>, io::Error>(db)
    });
    match opened {
        Ok(Ok(db)) => Ok(db),
        Ok(Err(source)) if source.kind() == io::ErrorKind::WouldBlock => Err(Error::InUse(path.display().to_string())),
        Ok(Err(source)) => Err(classify(path, "open", source)),
        Err(Failure::NoThread(source)) => {
            Err(Error::Io { action: "start the thread that opens the store".to_owned(), source })
        }
        Err(Failure::Panicked(text)) => Err(panicked(path, "open", &text)),
        Err(Failure::Stuck) => {
            Err(Error::Damaged(format!("sled is stuck opening {}, after {cpu_max:?} of CPU time", path.display())))
        }
    }
}

/// Classifies an error of sled as corruption or as an I/O error.
fn classify(path: &Path, action: &str, source: io::Error) -> Error {
    match source.kind() {
        io::ErrorKind::InvalidData | io::ErrorKind::UnexpectedEof | io::ErrorKind::Unsupported => {
            Error::Damaged(format!("{action} {}: {source}", path.display()))
        }
        _ => {
            // sled wraps an OS error in a message with its source location, and drops the error code.
            let os_error = source.raw_os_error().is_none().then(|| parse_os_error(&source.to_string())).flatten();
            Error::Io { action: format!("{action} {}", path.display()), source: os_error.unwrap_or(source) }
        }
    }
}

/// EIO is corruption if it came from a read, and fatal if it came from a write or an fsync. A flush of sled does all
/// three, and does not say which has failed. So its files are read to find out.
fn with_bad_sectors(path: &Path, error: Error) -> Error {
    let is_unreadable = |file: std::fs::DirEntry| {
        let read = File::open(file.path()).and_then(|mut file| io::copy(&mut file, &mut io::sink()));
        read.is_err_and(|error| io_fault::is_unreadable(&error))
    };
    let files = ["metadata", "slabs"].into_iter().flat_map(|folder| std::fs::read_dir(path.join(folder))).flatten();
    match &error {
        Error::Io { source, .. } if io_fault::is_unreadable(source) && files.flatten().any(is_unreadable) => {
            error.on_read()
        }
        _ => error,
    }
}

/// A panic counts as corruption, unless its cause was a lack of resources.
fn panicked(path: &Path, action: &str, text: &str) -> Error {
    let os_error =
        parse_os_error(text).map(|source| Error::Io { action: format!("{action} {}", path.display()), source });
    let corruption = || Error::Damaged(format!("sled panicked: {action} {}: {text}", path.display()));
    os_error.filter(Error::is_resource_error).unwrap_or_else(corruption)
}

/// Extracts an OS error from a message, in either of the standard library's formats.
fn parse_os_error(text: &str) -> Option<io::Error> {
    ["(os error ", "Os { code: "].iter().find_map(|before| {
        let rest = &text[text.find(before)? + before.len()..];
        let digits = rest.find(|letter: char| !letter.is_ascii_digit())?;
        Some(io::Error::from_raw_os_error(rest[..digits].parse().ok()?))
    })
}

fn panic_text(panic: &(dyn Any + Send)) -> String {
    panic
        .downcast_ref::<&str>()
        .map(|text| (*text).to_owned())
        .or_else(|| panic.downcast_ref::<String>().cloned())
        .unwrap_or_else(|| "no message".to_owned())
}

fn flush<const FANOUT: usize>(db: &Db<FANOUT>) -> io::Result<::sled::FlushStats> {
    let stats = db.flush()?;
    // `flush` does not return an error of sled's background thread.
    db.check_error()?;
    Ok(stats)
}

/// Whether sled has truncated a leaf (see the top of the file). Reads four bytes of each slot of the affected size.
fn has_truncated_leaf(path: &Path) -> io::Result<bool> {
    let slots = match File::open(path.join("slabs").join(CUT_SLOT_BYTES.to_string())) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(false),
        slots => slots?,
    };
    let mut length = [0; 4];
    for slot in 0..slots.metadata()?.len() / CUT_SLOT_BYTES {
        slots.read_exact_at(&mut length, slot * CUT_SLOT_BYTES + CUT_LENGTH_AT)?;
        if u32::from_le_bytes(length) == CUT_LENGTH {
            return Ok(true);
        }
    }
    Ok(false)
}

/// The bytes of the files below a directory as allocated by the file system. Files may come and go meanwhile.
pub(crate) fn allocated_bytes(directory: &Path) -> io::Result<u64> {
    let mut total = 0;
    for entry in std::fs::read_dir(directory)? {
        let entry = entry?;
        let metadata = match entry.metadata() {
            Ok(metadata) => metadata,
            Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
            Err(error) => return Err(error),
        };
        total += if metadata.is_dir() { allocated_bytes(&entry.path())? } else { metadata.blocks() * BLOCK_BYTES };
    }
    Ok(total)
}

/// The most bytes that changing one row of the store in this directory can write. sled has one file per leaf size.
pub(crate) fn largest_page_bytes(directory: &Path) -> u64 {
    let slabs = std::fs::read_dir(directory.join("slabs")).into_iter().flatten().flatten();
    let used = slabs.filter(|slab| slab.metadata().is_ok_and(|metadata| metadata.len() > 0));
    used.filter_map(|slab| slab.file_name().to_str()?.parse().ok()).max().unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn resource_errors_are_not_corruption_in_any_of_sleds_formats() {
        let path = Path::new("state/1");
        let os_error = io::Error::other("sled:heap.rs:792 -> Too many open files (os error 24)");
        assert!(classify(path, "open", os_error).is_resource_error());
        let unwrapped =
            "called `Result::unwrap()` on an `Err` value: Os { code: 28, kind: StorageFull, message: \"No space\" }";
        assert!(panicked(path, "open", unwrapped).is_resource_error());
        // A read error is not a lack of resources, so it leads to a rebuild.
        for text in ["Input/output error (os error 5)", "Os { code: 5, kind: x }", "assertion failed", "(os error )"] {
            assert!(matches!(panicked(path, "open", text), Error::Damaged(_)), "{text}");
            assert!(!classify(path, "open", io::Error::other(text)).is_resource_error(), "{text}");
        }
        assert!(matches!(classify(path, "open", io::ErrorKind::InvalidData.into()), Error::Damaged(_)));
    }
}
