//! Generations of the state store: `state/<generation>/`, one directory each time the state machine is rebuilt.
//!
//! A snapshot is never loaded over live data. It is loaded into the next generation, which is used once it is complete.
//! The old directory is removed after its last reader is gone and its engine is closed.
//!
//! A generation without a durable applied marker (an interrupted load) is never served. A generation that turned out to
//! be corrupt, or hung in a call, is not opened again.
//!
//! `state/<random number>.tmp/` holds a snapshot that is loaded before it is verified (`preload`). Startup removes it.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Write as _};
use std::ops::Bound;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use parking_lot::Mutex;

use super::condition::Event;
use super::corrupt_values::CorruptValues;
use super::corruption_marker::{self, CorruptionKind};
use super::space::gate::{self, Purpose};
use super::stall_timer::StateWrites;
use crate::host;
use crate::replica::integrity::Integrity;
use crate::state::StateMachine;
use crate::storage::{
    self, Batch, Engine, LinkedFile, Location, LogChunk, LoggedValue, Order, Scan, SharedCache, SimulatedEngines,
    SledConfig, ValueOwner, Values,
};

/// The shares of the engine's memory for its cache and for freshly written pages, in percent. The rest is for the index
/// of pages and for flushes. If written pages exceed their share, a flush reopens sled.
const CACHE_PERCENT: usize = 65;
const WRITTEN_PERCENT: usize = 25;

/// The minimum memory for freshly written pages, in bytes. With less, every checkpoint would reopen sled.
const WRITTEN_MIN: usize = 16 * 1024 * 1024;

/// The extension of a directory that is not a generation yet.
const TEMPORARY: &str = "tmp";

/// The number of [`Generations::placeholder`]. Those on disk start at 1.
const PLACEHOLDER: u64 = 0;

/// The exit code for corrupt data, which is part of the command line's contract.
const EXIT_CORRUPT: i32 = 4;

/// The storage engine of the state store.
#[derive(Debug, Clone, Default)]
pub enum Engines {
    /// Sled, in files.
    #[default]
    Sled,
    /// Memory, in a simulation. The directories hold at most value files.
    Memory(Arc<dyn SimulatedEngines>),
}

/// The directory of generations.
#[derive(Debug, Clone)]
pub(crate) struct Generations {
    dir: PathBuf,
    config: SledConfig,
    cache: SharedCache,
    engines: Engines,
}

/// An engine with its directory. The state machine holds its engine, so the last reader of a state closes it.
pub(crate) struct Generation {
    pub(crate) path: PathBuf,
    number: u64,
    /// Whether opening it has created its directory.
    pub(crate) is_new: bool,
    retired: AtomicBool,
    /// Where its directory is moved, instead of being removed.
    quarantine: OnceLock<PathBuf>,
    corruption: OnceLock<CorruptionKind>,
    /// Receives reports of corruption. The number is this state's count of replacements.
    integrity: OnceLock<(Integrity, u64)>,
    has_reported_read: AtomicBool,
    writes: Arc<StateWrites>,
    pub(crate) corrupt_values: CorruptValues,
    /// The value files that were removed on purpose. A read of any other missing file has found corruption.
    removed_files: Mutex<BTreeSet<u64>>,
    /// `None` only during drop.
    engine: Option<Box<dyn Engine>>,
    engines: Engines,
}

/// A state machine that is ready to replay the rest of the log.
pub(crate) struct StartedMachine {
    pub(crate) machine: StateMachine,
    pub(crate) generation: Arc<Generation>,
}

/// The directory of a state that is not a generation yet. It is removed when this is dropped, so close its engine
/// first.
#[derive(Debug)]
pub(crate) struct TemporaryState(PathBuf, Engines);

impl Drop for TemporaryState {
    fn drop(&mut self) {
        remove(&self.0, &self.1);
    }
}

impl Generations {
    pub(crate) fn new(dir: &Path, cache_bytes: usize) -> Self {
        let config = SledConfig {
            cache_bytes: cache_bytes / 100 * CACHE_PERCENT,
            pinned_bytes: (cache_bytes / 100 * WRITTEN_PERCENT).max(WRITTEN_MIN) as u64,
            on_endless: exit_process,
            ..SledConfig::default()
        };
        Self { dir: dir.to_owned(), cache: SharedCache::new(&config), config, engines: Engines::Sled }
    }

    /// Selects another storage engine.
    pub(crate) fn with(self, engines: Engines) -> Self {
        Self { engines, ..self }
    }

    /// The path of the first generation in `dir`.
    pub(crate) fn first_in(dir: &Path) -> PathBuf {
        dir.join("1")
    }

    /// Generation numbers, newest first. Entries with other names are ignored.
    fn numbers(&self) -> Result<Vec<u64>, storage::Error> {
        std::fs::create_dir_all(&self.dir).map_err(|source| self.error("create", source))?;
        let entries = std::fs::read_dir(&self.dir).map_err(|source| self.error("list", source))?;
        let mut numbers: Vec<u64> = Vec::new();
        for entry in entries {
            let name = entry.map_err(|source| self.error("list", source))?.file_name();
            if let Some(number) = name.to_str().and_then(|name| name.parse().ok()) {
                numbers.push(number);
            }
        }
        numbers.sort_unstable_by(|a, b| b.cmp(a));
        Ok(numbers)
    }

    /// Opens the newest generation; the first one if there is none.
    pub(crate) fn open_newest(&self) -> Result<Arc<Generation>, storage::Error> {
        self.open(self.numbers()?.first().copied().unwrap_or(1))
    }

    /// The corruption that an earlier run has recorded for the newest generation.
    pub(crate) fn recorded_corruption(&self) -> Option<CorruptionKind> {
        let newest = self.numbers().ok()?.first().copied().unwrap_or(1);
        corruption_marker::read(&self.dir.join(newest.to_string())).ok()?.map(|(kind, _)| kind)
    }

    /// Whether there is a generation that startup opens as it is: without converting it, or freeing disk space first.
    pub(crate) fn is_ready_to_open(&self) -> bool {
        let is_paged = |number: &u64| storage::has_row_layout(&self.dir.join(number.to_string())).is_ok_and(|has| !has);
        self.dir.is_dir()
            && self.numbers().is_ok_and(|numbers| numbers.first().is_some_and(is_paged))
            && self.dir.parent().is_some_and(|data_dir| gate::has_ample_space(data_dir, 0))
    }

    /// Creates the next generation, empty.
    pub(crate) fn open_fresh(&self) -> Result<Arc<Generation>, storage::Error> {
        self.open(self.next_number()?)
    }

    fn next_number(&self) -> Result<u64, storage::Error> {
        Ok(self.numbers()?.first().map_or(1, |newest| newest + 1))
    }

    /// Whether the engines keep their data in their directories.
    pub(crate) fn is_on_disk(&self) -> bool {
        matches!(self.engines, Engines::Sled)
    }

    /// Creates an empty engine in a directory that startup never opens.
    pub(crate) fn open_temporary(&self) -> Result<(TemporaryState, Box<dyn Engine>), storage::Error> {
        let directory = TemporaryState(self.dir.join(format!("{}.{TEMPORARY}", host::random())), self.engines.clone());
        let engine = self.engine_at(&directory.0)?;
        Ok((directory, engine))
    }

    /// Makes a temporary state the next generation, and opens it. Its engine must be closed.
    pub(crate) fn promote(&self, state: &TemporaryState) -> Result<Arc<Generation>, storage::Error> {
        let number = self.next_number()?;
        let path = self.dir.join(number.to_string());
        std::fs::rename(&state.0, &path).map_err(|source| self.error("rename a loaded state in", source))?;
        if let Engines::Memory(engines) = &self.engines {
            engines.rename(&state.0, &path);
        }
        // Opening makes the new name durable.
        self.open(number)
    }

    /// Runs [`Self::convert_layout`] on a blocking thread.
    pub(crate) async fn upgrade(&self) {
        if self.is_on_disk() {
            let generations = self.clone();
            // A panic is already logged, and leaves the old generation in place.
            let _ = host::blocking(move || generations.convert_layout()).await;
        }
    }

    /// Copies the newest generation to the next one if it has the row layout. It stays in use if that fails.
    fn convert_layout(&self) {
        let convert = || {
            let Some(number) = self.numbers()?.first().copied() else { return Ok(()) };
            let path = self.dir.join(number.to_string());
            if !storage::has_row_layout(&path)? {
                return Ok(());
            }
            tracing::info!(path = %path.display(), "converting the state store to the paged layout");
            // Each row is read once, so caches would only take memory.
            let old = Self::new(&self.dir, 0).open(number)?;
            let (temporary, new) = self.open_temporary()?;
            storage::copy_store((&*old, &path), (&*new, &temporary.0))?;
            drop((old, new));
            self.promote(&temporary)?;
            remove(&path, &self.engines);
            Ok::<_, storage::Error>(())
        };
        if let Err(error) = convert() {
            tracing::warn!(%error, "can't convert the state store to the faster paged layout; the next start tries again");
        }
    }

    fn open(&self, number: u64) -> Result<Arc<Generation>, storage::Error> {
        let path = self.dir.join(number.to_string());
        let marker =
            corruption_marker::read(&path).map_err(|error| self.error("check for a corruption marker in", error))?;
        if let Some((_, reason)) = marker {
            return Err(storage::Error::Damaged(format!("detected during the previous run: {reason}")));
        }
        let is_new = matches!(path.try_exists(), Ok(false));
        Ok(self.generation(number, is_new, self.engine_at(&path)?))
    }

    /// An empty state without files, for a node that has no disk space for its own.
    pub(super) fn placeholder(&self) -> Arc<Generation> {
        self.generation(PLACEHOLDER, true, Box::new(NoRows))
    }

    fn generation(&self, number: u64, is_new: bool, engine: Box<dyn Engine>) -> Arc<Generation> {
        let path = self.dir.join(number.to_string());
        Arc::new(Generation {
            corrupt_values: CorruptValues::open(&path),
            path,
            number,
            is_new,
            retired: AtomicBool::default(),
            quarantine: OnceLock::new(),
            corruption: OnceLock::new(),
            integrity: OnceLock::new(),
            has_reported_read: AtomicBool::default(),
            writes: Arc::default(),
            removed_files: Mutex::default(),
            engine: Some(engine),
            engines: self.engines.clone(),
        })
    }

    fn engine_at(&self, path: &Path) -> Result<Box<dyn Engine>, storage::Error> {
        match &self.engines {
            Engines::Sled => storage::open_with_cache(path, &self.config, self.cache.clone()),
            Engines::Memory(engines) => {
                std::fs::create_dir_all(path).map_err(|source| self.error("create", source))?;
                if host::simulated_disk().is_none() {
                    return Ok(engines.open(path));
                }
                Ok(Box::new(storage::PagedEngine::simulated(
                    engines.open(path),
                    path,
                    &self.config,
                    self.cache.clone(),
                )?))
            }
        }
    }

    /// Removes the other generations that earlier runs left behind.
    pub(crate) fn remove_others(&self, keep: &Generation) {
        let Ok(numbers) = self.numbers() else { return };
        for number in numbers.into_iter().filter(|number| *number != keep.number) {
            remove(&self.dir.join(number.to_string()), &self.engines);
        }
    }

    /// Whether a second state store may not fit beside the present ones.
    pub(crate) fn lacks_space_for_rebuild(&self) -> bool {
        gate::admit(Purpose::Optional, &self.dir, storage::allocated_bytes(&self.dir).unwrap_or(0)).is_err()
    }

    /// Returns a check of whether a state that is being loaded may grow by some bytes.
    pub(crate) fn space_check(&self) -> impl Fn(u64) -> bool + Sync {
        gate::load_space_check(&self.dir)
    }

    /// Removes all generations. Call it only if none is open, and the state can be rebuilt.
    pub(crate) fn free_space_for_rebuild(&self) {
        tracing::warn!("little disk space is free; removing the old state store before it is rebuilt");
        for number in self.numbers().unwrap_or_default() {
            remove(&self.dir.join(number.to_string()), &self.engines);
        }
    }

    /// Removes the temporary states that earlier runs left behind.
    pub(crate) fn remove_temporary(&self) {
        for path in std::fs::read_dir(&self.dir).into_iter().flatten().flatten().map(|entry| entry.path()) {
            let is_numbered = path.file_stem().and_then(|stem| stem.to_str()?.parse::<u64>().ok()).is_some();
            if is_numbered && path.extension().is_some_and(|extension| extension == TEMPORARY) {
                remove(&path, &self.engines);
            }
        }
    }

    fn error(&self, action: &str, source: io::Error) -> storage::Error {
        storage::Error::Io { action: format!("{action} {}", self.dir.display()), source }
    }
}

/// The engine of a placeholder. No entry is applied to that state, so it has nothing to keep.
struct NoRows;

impl Engine for NoRows {
    fn get(&self, _: &[u8]) -> Result<Option<Bytes>, storage::Error> {
        Ok(None)
    }

    fn scan(&self, _: Scan<'_>) -> Result<Vec<(Bytes, Bytes)>, storage::Error> {
        Ok(Vec::new())
    }

    fn commit(&self, _: Batch) -> Result<(), storage::Error> {
        Ok(())
    }

    fn flush(&self) -> Result<(), storage::Error> {
        Ok(())
    }

    fn size_on_disk(&self) -> Result<u64, storage::Error> {
        Ok(0)
    }
}

/// A failed removal is only logged, because leftovers only take space. The corruption marker is removed last, or an
/// interrupted removal would leave something that looks valid.
fn remove(path: &Path, engines: &Engines) {
    if let Engines::Memory(engines) = engines {
        engines.remove(path);
    }
    let unless_missing = |removed: io::Result<()>| match removed {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed,
    };
    let removed = unless_missing(std::fs::remove_dir_all(path))
        .and_then(|()| unless_missing(std::fs::remove_file(corruption_marker::path(path))));
    if let Err(error) = removed {
        tracing::warn!(path = %path.display(), %error, "can't remove an old state generation");
    }
}

/// Marks the state as corrupt, and exits at once. The stuck thread may be the one that runs all other tasks, and may
/// hold locks that a clean shutdown needs. As after a kill, the log has all acknowledged writes.
#[expect(clippy::exit, reason = "see above")]
fn exit_process(path: &Path, reason: &storage::Error) {
    corruption_marker::write(path, CorruptionKind::Other, reason);
    tracing::error!(%reason, "fatal local failure");
    // Exits as the command line does. A closed standard error is ignored.
    let _ = writeln!(io::stderr(), "quorate: exiting after a local failure: {reason}");
    std::process::exit(EXIT_CORRUPT);
}

impl Generation {
    pub(crate) fn is_placeholder(&self) -> bool {
        self.number == PLACEHOLDER
    }

    /// Schedules the directory for removal when the last user drops this generation.
    pub(crate) fn retire(&self) {
        self.retired.store(true, Ordering::Release);
    }

    /// Removes a generation that was never served. Blocks on the disk, because the process may exit next.
    pub(crate) fn discard(self: Arc<Self>) {
        match Arc::try_unwrap(self) {
            Ok(mut generation) => {
                drop(generation.engine.take());
                remove(&generation.path, &generation.engines);
            }
            Err(in_use) => in_use.retire(),
        }
    }

    /// Makes retirement move the directory to `folder` instead of removing it.
    pub(crate) fn quarantine_in(&self, folder: PathBuf) {
        let _ = self.quarantine.set(folder);
    }

    /// Marks this generation for a rebuild at the next start if the error is corruption, which would otherwise recur.
    /// Corruption that the engine itself detects is already marked.
    pub(crate) fn mark_corrupt(&self, error: &storage::Error) {
        if matches!(error, storage::Error::Damaged(_)) {
            self.mark(CorruptionKind::Other, error);
        }
    }

    /// Only the first corruption is recorded.
    fn mark(&self, kind: CorruptionKind, error: &storage::Error) {
        if self.corruption.set(kind).is_ok() {
            corruption_marker::write(&self.path, kind, error);
        }
    }

    /// The first corruption that was found in this generation.
    pub(crate) fn corruption(&self) -> Option<CorruptionKind> {
        self.corruption.get().copied()
    }

    /// Registers this generation as the present state, so that corruption which a read finds starts a repair.
    pub(crate) fn report_to(&self, integrity: &Integrity) {
        integrity.set_store(&self.path, self.corrupt_values.clone(), Arc::clone(&self.writes));
        self.integrity.get_or_init(|| (integrity.clone(), integrity.replacements()));
    }

    /// Reports an error of applying or of a checkpoint. Returns whether it is corruption, which a refill repairs.
    pub(crate) fn report_failure(&self, error: &storage::Error) -> bool {
        self.mark_corrupt(error);
        let reported = self.integrity.get().filter(|_| matches!(error, storage::Error::Damaged(_)));
        let Some((integrity, replacements)) = reported else { return false };
        integrity.step(Event::WriteFailed { replacements: *replacements, error: error.to_string().into() });
        true
    }

    fn read_failed(&self, error: storage::Error) -> storage::Error {
        let error = error.on_read();
        self.mark_corrupt(&error);
        if matches!(error, storage::Error::Damaged(_))
            && let Some((integrity, replacements)) = self.integrity.get()
            && !self.has_reported_read.swap(true, Ordering::AcqRel)
        {
            integrity.step(Event::ReadFailed { replacements: *replacements, error: error.to_string().into() });
        }
        error
    }

    /// Whether nothing was ever written into it.
    pub(crate) fn is_empty(&self) -> Result<bool, storage::Error> {
        let start = Bound::Unbounded;
        let end = Bound::Unbounded;
        let order = Order::Ascending;
        Ok(self.engine().scan(Scan { start, end, order, limit: 1, bytes_max: 1 })?.is_empty())
    }

    #[cfg(test)]
    pub(crate) fn number(&self) -> u64 {
        self.number
    }

    fn engine(&self) -> &dyn Engine {
        self.engine.as_deref().expect("taken only when dropped")
    }
}

impl Drop for Generation {
    fn drop(&mut self) {
        let engine = self.engine.take();
        let retired = self.retired.load(Ordering::Acquire);
        let path = self.path.clone();
        if !retired {
            return;
        }
        // Close the engine on another thread: closing flushes, and a request may be dropping the last reference. Remove
        // the files afterwards, because closing an engine without its files would abort the process.
        let engines = self.engines.clone();
        let quarantine = self.quarantine.take();
        let close = move || {
            drop(engine);
            if let Some(Err(error)) = quarantine.map(|folder| std::fs::rename(&path, folder)) {
                tracing::warn!(%error, "can't move the old state to the quarantine; removing it");
            }
            remove(&path, &engines);
        };
        if matches!(self.engines, Engines::Memory(_)) {
            // Closing an in-memory engine is fast, and a simulation has no threads.
            return close();
        }
        if let Err(error) = std::thread::Builder::new().name("retire".into()).spawn(close) {
            tracing::warn!(%error, "an old state generation remains until the next start");
        }
    }
}

impl Engine for Generation {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, storage::Error> {
        self.engine().get(key).map_err(|error| self.read_failed(error))
    }

    fn scan(&self, scan: Scan<'_>) -> Result<Vec<(Bytes, Bytes)>, storage::Error> {
        self.engine().scan(scan).map_err(|error| self.read_failed(error))
    }

    fn commit(&self, batch: Batch) -> Result<(), storage::Error> {
        self.writes.count(|| self.engine().commit(batch)).inspect_err(|error| self.mark_corrupt(error))
    }

    fn flush(&self) -> Result<(), storage::Error> {
        self.writes.count(|| self.engine().flush()).inspect_err(|error| self.mark_corrupt(error))
    }

    fn size_on_disk(&self) -> Result<u64, storage::Error> {
        self.engine().size_on_disk()
    }

    fn live_row_bytes(&self) -> Option<u64> {
        self.engine().live_row_bytes()
    }

    fn unflushed_bytes(&self) -> Option<u64> {
        self.engine().unflushed_bytes()
    }

    fn drop_caches(&self) -> Result<(), storage::Error> {
        self.engine().drop_caches().inspect_err(|error| self.mark_corrupt(error))
    }

    fn may_stall(&self) -> bool {
        self.engine().may_stall()
    }

    fn values(&self) -> Option<&dyn Values> {
        self.engine().values().map(|_| self as &dyn Values)
    }

    fn spill(&self, bytes: u64) -> Option<storage::Spill> {
        self.engine().spill(bytes)
    }
}

impl Generation {
    fn with_values<T>(&self, work: impl FnOnce(&dyn Values) -> Result<T, storage::Error>) -> Result<T, storage::Error> {
        work(self.value_files()).inspect_err(|error| self.mark_corrupt(error))
    }

    /// Such a file can't be repaired in place.
    fn is_truncated(&self, at: Location) -> bool {
        self.value_files().files().is_ok_and(|files| files.get(&at.file).is_some_and(|bytes| *bytes < at.end()))
    }

    fn value_files(&self) -> &dyn Values {
        self.engine().values().expect("only handed out if the engine has value files")
    }
}

impl Values for Generation {
    fn append(&self, values: &[(ValueOwner, Bytes)]) -> Result<Vec<Location>, storage::Error> {
        self.with_values(|files| self.writes.count(|| files.append(values)))
    }

    fn begin_bulk_load(&self) {
        self.engine().values().into_iter().for_each(Values::begin_bulk_load);
    }

    fn link(&self, chunk: &LogChunk, values: &[LoggedValue<'_>]) -> Result<Vec<Location>, storage::Error> {
        self.with_values(|files| self.writes.count(|| files.link(chunk, values)))
    }

    fn linked(&self) -> Result<BTreeMap<u64, LinkedFile>, storage::Error> {
        self.with_values(|files| files.linked())
    }

    fn read(&self, owner: &ValueOwner, at: Location) -> Result<Option<Bytes>, storage::Error> {
        let error = match self.value_files().read(owner, at).map_err(storage::Error::on_read) {
            Ok(None) if !self.removed_files.lock().contains(&at.file) => {
                storage::Error::Damaged(format!("value file {} of {} is missing", at.file, self.path.display()))
            }
            Err(error @ storage::Error::Damaged(_)) if self.is_truncated(at) => error,
            Err(storage::Error::Damaged(what)) => match self.corrupt_values.report(*owner, &what) {
                Some(corrupt) => return Err(corrupt.into_error()),
                None => {
                    let error = corruption_marker::unrepaired_value_error(&what);
                    self.mark(CorruptionKind::UnrepairedValue, &error);
                    error
                }
            },
            read => return read,
        };
        Err(self.read_failed(error))
    }

    fn rewrite(&self, owner: &ValueOwner, at: Location, value: &[u8]) -> io::Result<()> {
        self.engine().values().ok_or(io::ErrorKind::Unsupported)?.rewrite(owner, at, value)
    }

    fn read_ahead(&self, at: Location) -> bool {
        self.engine().values().is_some_and(|values| values.read_ahead(at))
    }

    fn share(&self, file: u64, folder: &Path) -> io::Result<()> {
        self.engine().values().ok_or(io::ErrorKind::Unsupported)?.share(file, folder)
    }

    fn adopt(&self, folder: &Path) -> io::Result<()> {
        self.engine().values().ok_or(io::ErrorKind::Unsupported)?.adopt(folder)
    }

    fn overhead_bytes(&self) -> u32 {
        self.engine().values().map_or(0, Values::overhead_bytes)
    }

    fn files(&self) -> Result<BTreeMap<u64, u64>, storage::Error> {
        self.with_values(|files| files.files())
    }

    fn list(&self, file: u64, from: u64, limit: usize) -> Result<Vec<(ValueOwner, Location)>, storage::Error> {
        self.with_values(|files| files.list(file, from, limit))
    }

    fn remove(&self, file: u64) -> Result<(), storage::Error> {
        self.removed_files.lock().insert(file);
        self.with_values(|files| files.remove(file))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::encryption;
    use crate::storage::Write;

    #[test]
    fn a_store_in_the_row_layout_is_converted_once_with_its_rows_and_value_files() {
        for is_encrypted in [false, true] {
            let dir = crate::test_support::files::store_dir().unwrap();
            let path = Generations::first_in(dir.path());
            let config = SledConfig::default();
            let keyring = is_encrypted.then(|| encryption::unlock(dir.path(), encryption::Keyring::ephemeral()));
            let old = storage::Layout::Rows.open(&path, &config, storage::SharedCache::new(&config), keyring).unwrap();
            let keys: Vec<_> = (0..1_200).map(|number| Bytes::from(format!("{number:04}"))).collect();
            for keys in keys.chunks(400) {
                old.commit(keys.iter().map(|key| Write::Put(key.clone(), key.clone())).collect()).unwrap();
            }
            let location = old.values().unwrap().append(&[([1; 12], "long".into())]).unwrap()[0];
            drop(old);
            let generations = Generations::new(dir.path(), 1024 * 1024);
            let convert = || {
                generations.convert_layout();
                let newest = generations.open_newest().unwrap();
                assert!(keys.iter().all(|key| newest.get(key).unwrap().as_ref() == Some(key)));
                assert_eq!(newest.read(&[1; 12], location).unwrap().unwrap(), "long");
                assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 1);
                (newest.number, storage::has_row_layout(&newest.path).unwrap())
            };
            // A folder can't be hard-linked.
            std::fs::create_dir(path.join("values/folder")).unwrap();
            assert_eq!(convert(), (1, true));
            std::fs::remove_dir(path.join("values/folder")).unwrap();
            assert_eq!([convert(), convert()], [(2, false); 2]);
        }
    }

    #[test]
    fn a_read_reports_a_truncated_or_missing_value_file_once_but_not_a_collected_one() {
        use futures::FutureExt as _;
        let report_after = |change: fn(&Generation, PathBuf)| {
            let dir = crate::test_support::files::store_dir().unwrap();
            let integrity = Integrity::default();
            let generation = Generations::new(dir.path(), 1024 * 1024).open_newest().unwrap();
            generation.report_to(&integrity);
            let at = generation.append(&[([1; 12], "long".into())]).unwrap()[0];
            let mut seen = integrity.condition();
            change(&generation, generation.path.join("values/1"));
            let [first, second] = [(); 2].map(|()| {
                assert_eq!(generation.read(&[1; 12], at).ok().flatten(), None);
                integrity.next_corruption(&mut seen).now_or_never()
            });
            assert_eq!(second, None);
            first
        };
        let truncated = report_after(|_, file| std::fs::write(file, "").unwrap()).unwrap();
        assert!(truncated.ends_with("values/1 is truncated"), "{truncated}");
        assert!(report_after(|_, file| std::fs::remove_file(file).unwrap()).unwrap().ends_with("is missing"));
        assert_eq!(report_after(|generation, _| generation.remove(1).unwrap()), None);
    }

    #[test]
    fn a_discarded_generation_is_removed_at_once() {
        let dir = crate::test_support::files::store_dir().unwrap();
        let generations = Generations::new(dir.path(), 1024 * 1024);
        generations.open_fresh().unwrap().discard();
        assert!(generations.numbers().unwrap().is_empty());
    }

    #[test]
    fn a_retired_generation_is_removed_after_its_last_user() {
        let dir = crate::test_support::files::store_dir().unwrap();
        let generations = Generations::new(dir.path(), 1024 * 1024);
        let old = generations.open_newest().unwrap();
        old.commit(vec![Write::Put(Bytes::from("k"), Bytes::from("v"))]).unwrap();
        let new = generations.open_fresh().unwrap();
        old.retire();
        assert_eq!(old.get(b"k").unwrap().as_deref(), Some(&b"v"[..]), "still open");
        old.flush().unwrap();
        drop(old);
        let deadline = crate::clock::now() + std::time::Duration::from_secs(30);
        while dir.path().join("1").exists() {
            assert!(crate::clock::now() < deadline, "the directory was not removed");
            std::thread::yield_now();
        }
        assert_eq!(new.get(b"k").unwrap(), None);
        assert_eq!(generations.numbers().unwrap(), [2]);
    }

    #[test]
    fn a_generation_marked_as_corrupt_is_not_opened_again() {
        let dir = crate::test_support::files::store_dir().unwrap();
        let generations = Generations::new(dir.path(), 1024 * 1024);
        let full = storage::Error::Io { action: "write".into(), source: io::ErrorKind::StorageFull.into() };
        generations.open_newest().unwrap().mark_corrupt(&full);
        let generation = generations.open_newest().unwrap();
        generation.mark_corrupt(&storage::Error::Damaged("rot".into()));
        drop(generation);
        let refused = generations.open_newest().map(drop).unwrap_err();
        assert_eq!(refused.to_string(), "corrupt data: detected during the previous run: corrupt data: rot");
        let next = generations.open_fresh().unwrap();
        generations.remove_others(&next);
        assert_eq!(
            std::fs::read_dir(dir.path()).unwrap().count(),
            1,
            "the corruption marker is removed with the directory"
        );
    }

    /// Set for the child process of the test below, to the path of the store that it marks before it exits.
    const CHILD_STORE_VARIABLE: &str = "QUORATE_ENGINE_HOME_ENDLESS";

    #[test]
    fn a_stuck_call_marks_the_state_as_corrupt_and_exits_the_process() {
        if let Some(path) = std::env::var_os(CHILD_STORE_VARIABLE) {
            exit_process(Path::new(&path), &storage::Error::Damaged("endless".into()));
        }
        let dir = crate::test_support::files::store_dir().unwrap();
        let generations = Generations::new(dir.path(), 1024 * 1024);
        drop(generations.open_newest().unwrap());
        let own = "replica::generations::tests::a_stuck_call_marks_the_state_as_corrupt_and_exits_the_process";
        let ended = std::process::Command::new(std::env::current_exe().unwrap())
            .args(["--exact", own, "--nocapture"])
            .env(CHILD_STORE_VARIABLE, dir.path().join("1"))
            .output()
            .unwrap();
        let stderr = String::from_utf8_lossy(&ended.stderr);
        assert_eq!(ended.status.code(), Some(EXIT_CORRUPT), "{stderr}");
        assert!(stderr.ends_with("quorate: exiting after a local failure: corrupt data: endless\n"), "{stderr}");
        let refused = generations.open_newest().map(drop).unwrap_err();
        assert!(matches!(refused, storage::Error::Damaged(_)), "{refused}");
    }

    #[test]
    fn old_generations_are_removed_and_other_files_are_kept() {
        let dir = crate::test_support::files::store_dir().unwrap();
        for name in ["3", "7", "notes"] {
            std::fs::create_dir(dir.path().join(name)).unwrap();
        }
        let generations = Generations::new(dir.path(), 1024 * 1024);
        let newest = generations.open_newest().unwrap();
        generations.remove_others(&newest);
        assert_eq!(generations.numbers().unwrap(), [7]);
        assert!(dir.path().join("notes").exists());
    }
}
