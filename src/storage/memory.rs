//! [`MemoryEngine`]: an in-memory engine that models durability and faults, for tests and simulations.
//!
//! It keeps a visible and a durable state. [`MemoryEngine::crash`] reverts to the durable state, plus as many whole
//! unflushed batches as the caller chooses, in commit order. A chosen commit, flush or read can be made to fail. Clones
//! share one state, so a test can keep one as the disk across restarts.
//!
//! Only tests have it. `tests/support/storage.rs` includes this file too, so it imports only from its parent.

use std::collections::BTreeMap;
use std::io;
use std::ops::Bound;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use parking_lot::{Mutex, RwLock};

use super::{
    Batch, Engine, Error, Location, Order, PREAMBLE_BYTES, Scan, SimulatedEngines, ValueOwner, Values, Write,
    check_batch, encryption, is_empty_range, write_value_file,
};

const IS_UNIT_TEST: bool = matches!(env!("CARGO_CRATE_NAME").as_bytes(), b"quorate");

/// A value file of this size takes no more values. Unit tests use many small files.
const FILE_BYTES: u64 = if IS_UNIT_TEST { 500 } else { 64 * 1024 };

/// A call that can be made to fail.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum FaultPoint {
    /// [`Engine::get`], [`Engine::scan`] and reads of [`Values`], counted together. A failed read leaves the engine
    /// usable.
    Read,
    /// [`Engine::commit`] and writes to [`Values`], counted together. The failed call has no effect, and the engine is
    /// unusable until [`MemoryEngine::crash`].
    Commit,
    /// [`Engine::flush`]: nothing becomes durable, and the engine is unusable until [`MemoryEngine::crash`].
    Flush,
}

/// The number of calls until each fault point fails; `None` if no fault is set.
#[derive(Debug, Default)]
struct Faults {
    read: Option<u64>,
    commit: Option<u64>,
    flush: Option<u64>,
}

impl Faults {
    fn slot(&mut self, point: FaultPoint) -> &mut Option<u64> {
        match point {
            FaultPoint::Read => &mut self.read,
            FaultPoint::Commit => &mut self.commit,
            FaultPoint::Flush => &mut self.flush,
        }
    }

    /// Counts one call at `point`, and returns whether it must fail.
    fn should_fail(&mut self, point: FaultPoint) -> bool {
        let slot = self.slot(point);
        match slot {
            None => false,
            Some(0 | 1) => {
                *slot = None;
                true
            }
            Some(left) => {
                *left -= 1;
                false
            }
        }
    }
}

type Map = BTreeMap<Bytes, Bytes>;

/// The engine's contents. `visible` is always `durable` with `unflushed` applied.
#[derive(Debug, Default)]
struct EngineState {
    visible: Map,
    durable: Map,
    /// The bytes of the keys and values in `durable`.
    durable_bytes: usize,
    unflushed: Vec<Batch>,
    values: LongValues,
    faults: Faults,
    broken: Option<&'static str>,
    rows_read: AtomicU64,
}

/// Long values by file and offset. A removal takes effect at once, which is the worst case for a caller that removes a
/// file too early.
#[derive(Debug, Default)]
struct LongValues {
    files: BTreeMap<u64, BTreeMap<u64, (ValueOwner, Bytes)>>,
    /// The file for the next value. File numbers are never reused.
    current: u64,
    /// The values appended since the last flush, each with the number of unflushed batches before it.
    unflushed: Vec<(usize, Location)>,
    read_ahead: usize,
}

impl LongValues {
    fn length(&self, file: u64) -> u64 {
        let last = self.files.get(&file).and_then(BTreeMap::last_key_value);
        last.map_or(PREAMBLE_BYTES, |(offset, (_, value))| location(file, *offset, value).end())
    }

    /// Keeps the values that were appended before a surviving batch. Of the later values, the older half survives.
    fn crash(&mut self, kept: usize) {
        let unflushed = std::mem::take(&mut self.unflushed);
        let durable = unflushed.partition_point(|(before, _)| *before < kept);
        for (_, Location { file, offset, .. }) in unflushed.iter().skip(durable + (unflushed.len() - durable) / 2) {
            if let Some(values) = self.files.get_mut(file) {
                values.remove(offset);
            }
        }
        self.current += 1;
    }
}

fn location(file: u64, offset: u64, value: &Bytes) -> Location {
    Location { file, offset, len: u32::try_from(value.len()).unwrap_or(u32::MAX) }
}

/// An engine in memory with a model of durability. Clones share one state.
#[derive(Debug, Clone, Default)]
pub(crate) struct MemoryEngine {
    state: Arc<RwLock<EngineState>>,
}

impl MemoryEngine {
    pub(crate) fn values_read_ahead(&self) -> usize {
        self.state.read().values.read_ahead
    }

    /// An empty engine.
    pub(crate) fn new() -> Self {
        Self::default()
    }

    /// The number of batches that a crash may lose.
    pub(crate) fn unflushed(&self) -> usize {
        self.state.read().unflushed.len()
    }

    /// How many rows were looked up or returned by scans so far: a measure of work that does not depend on time.
    pub(crate) fn rows_read(&self) -> u64 {
        self.state.read().rows_read.load(Ordering::Relaxed)
    }

    /// Simulates a power cut. Keeps the last flushed state and up to `keep` later batches, because batches become
    /// durable whole and in order. Clears injected faults and a failure. Returns how many unflushed batches survived.
    pub(crate) fn crash(&self, keep: usize) -> usize {
        let mut state = self.state.write();
        let mut unflushed = std::mem::take(&mut state.unflushed);
        unflushed.truncate(keep);
        let kept = unflushed.len();
        state.values.crash(kept);
        state.persist(unflushed);
        state.visible = state.durable.clone();
        state.faults = Faults::default();
        state.broken = None;
        kept
    }

    /// Makes the `nth` call from now at `point` fail; 0 and 1 are both the next. Replaces an earlier fault at this
    /// point.
    pub(crate) fn fail(&self, point: FaultPoint, nth: u64) {
        *self.state.write().faults.slot(point) = Some(nth);
    }

    /// Counts a read, and fails it if an injected fault is due. Takes the write lock only while a read fault is set.
    fn count_read(&self) -> Result<(), Error> {
        let armed = {
            let state = self.state.read();
            state.usable()?;
            state.faults.read.is_some()
        };
        if armed && self.state.write().faults.should_fail(FaultPoint::Read) {
            return Err(injected("read"));
        }
        Ok(())
    }
}

/// In-memory engines by path, which replace the disk in a simulation. Clones share them.
#[derive(Debug, Clone, Default)]
pub(crate) struct MemoryEngines(Arc<Mutex<BTreeMap<PathBuf, MemoryEngine>>>);

impl MemoryEngines {
    /// All engines, sorted by path.
    pub(crate) fn all(&self) -> Vec<MemoryEngine> {
        self.0.lock().values().cloned().collect()
    }
}

impl SimulatedEngines for MemoryEngines {
    fn open(&self, path: &Path) -> Box<dyn Engine> {
        Box::new(self.0.lock().entry(path.to_owned()).or_default().clone())
    }

    fn remove(&self, path: &Path) {
        self.0.lock().remove(path);
    }

    fn rename(&self, from: &Path, to: &Path) {
        let mut engines = self.0.lock();
        if let Some(engine) = engines.remove(from) {
            engines.insert(to.to_owned(), engine);
        }
    }
}

impl EngineState {
    fn persist(&mut self, batches: Vec<Batch>) {
        for write in batches.into_iter().flatten() {
            let (key_bytes, replaced) = match write {
                Write::Put(key, value) => {
                    self.durable_bytes += key.len() + value.len();
                    (key.len(), self.durable.insert(key, value))
                }
                Write::Delete(key) => (key.len(), self.durable.remove(&key)),
            };
            self.durable_bytes -= replaced.map_or(0, |value| key_bytes + value.len());
        }
    }

    fn usable(&self) -> Result<(), Error> {
        match self.broken {
            None => Ok(()),
            Some(action) => Err(Error::Io {
                action: format!("use the engine after a failed {action}"),
                source: io::Error::other("injected fault"),
            }),
        }
    }

    /// Counts a commit or a flush. An injected fault breaks the engine.
    fn count_write(&mut self, point: FaultPoint, action: &'static str) -> Result<(), Error> {
        self.usable()?;
        if self.faults.should_fail(point) {
            self.broken = Some(action);
            return Err(injected(action));
        }
        Ok(())
    }
}

fn injected(action: &str) -> Error {
    Error::Io { action: action.to_owned(), source: io::Error::other("injected fault") }
}

fn apply(map: &mut Map, batch: Batch) {
    for write in batch {
        match write {
            Write::Put(key, value) => {
                map.insert(key, value);
            }
            Write::Delete(key) => {
                map.remove(&key);
            }
        }
    }
}

fn take<'a>(pairs: impl Iterator<Item = (&'a Bytes, &'a Bytes)>, scan: &Scan<'_>) -> Vec<(Bytes, Bytes)> {
    let mut page = Vec::new();
    let mut bytes = 0_usize;
    for (key, value) in pairs.take(scan.limit) {
        bytes = bytes.saturating_add(key.len()).saturating_add(value.len());
        page.push((key.clone(), value.clone()));
        if bytes > scan.bytes_max {
            break;
        }
    }
    page
}

impl Engine for MemoryEngine {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, Error> {
        self.count_read()?;
        let state = self.state.read();
        state.rows_read.fetch_add(1, Ordering::Relaxed);
        Ok(state.visible.get(key).cloned())
    }

    fn scan(&self, scan: Scan<'_>) -> Result<Vec<(Bytes, Bytes)>, Error> {
        self.count_read()?;
        if is_empty_range(scan.start, scan.end) {
            return Ok(Vec::new());
        }
        let state = self.state.read();
        let range = state.visible.range::<[u8], (Bound<&[u8]>, Bound<&[u8]>)>((scan.start, scan.end));
        let page = match scan.order {
            Order::Ascending => take(range, &scan),
            Order::Descending => take(range.rev(), &scan),
        };
        state.rows_read.fetch_add(page.len() as u64, Ordering::Relaxed);
        Ok(page)
    }

    fn commit(&self, batch: Batch) -> Result<(), Error> {
        check_batch(&batch)?;
        let mut state = self.state.write();
        state.count_write(FaultPoint::Commit, "commit")?;
        apply(&mut state.visible, batch.clone());
        state.unflushed.push(batch);
        Ok(())
    }

    fn flush(&self) -> Result<(), Error> {
        let mut state = self.state.write();
        state.count_write(FaultPoint::Flush, "flush")?;
        state.values.unflushed.clear();
        let unflushed = std::mem::take(&mut state.unflushed);
        state.persist(unflushed);
        Ok(())
    }

    /// The bytes of the durable keys and values, and of the long values.
    fn size_on_disk(&self) -> Result<u64, Error> {
        let state = self.state.read();
        state.usable()?;
        Ok(state.durable_bytes as u64 + state.values.files.keys().map(|file| state.values.length(*file)).sum::<u64>())
    }

    fn values(&self) -> Option<&dyn Values> {
        Some(self)
    }
}

impl Values for MemoryEngine {
    fn append(&self, values: &[(ValueOwner, Bytes)]) -> Result<Vec<Location>, Error> {
        let mut state = self.state.write();
        state.count_write(FaultPoint::Commit, "append")?;
        let before = state.unflushed.len();
        let mut locations = Vec::new();
        let long = &mut state.values;
        for (owner, value) in values {
            if long.length(long.current) >= FILE_BYTES {
                long.current += 1;
            }
            let at = location(long.current, long.length(long.current), value);
            long.files.entry(at.file).or_default().insert(at.offset, (*owner, value.clone()));
            long.unflushed.push((before, at));
            locations.push(at);
        }
        Ok(locations)
    }

    fn read(&self, owner: &ValueOwner, at: Location) -> Result<Option<Bytes>, Error> {
        self.count_read()?;
        let state = self.state.read();
        let Some(values) = state.values.files.get(&at.file) else { return Ok(None) };
        let found = values.get(&at.offset).filter(|(is, value)| is == owner && value.len() as u64 == u64::from(at.len));
        found.map(|(_, value)| Some(value.clone())).ok_or_else(|| Error::Damaged(format!("no value at {at:?}")))
    }

    fn read_ahead(&self, _: Location) -> bool {
        self.state.write().values.read_ahead += 1;
        IS_UNIT_TEST
    }

    /// Writes a copy, because there is no file to link. An encrypted directory must not get the plaintext.
    fn share(&self, file: u64, folder: &Path) -> io::Result<()> {
        if encryption::keyring_of(folder).is_some() {
            return Err(io::ErrorKind::Unsupported.into());
        }
        let state = self.state.read();
        let values = state.values.files.get(&file).ok_or(io::ErrorKind::NotFound)?;
        write_value_file(&folder.join(file.to_string()), values.values())
    }

    fn files(&self) -> Result<BTreeMap<u64, u64>, Error> {
        self.count_read()?;
        let state = self.state.read();
        Ok(state.values.files.keys().map(|file| (*file, state.values.length(*file))).collect())
    }

    fn list(&self, file: u64, from: u64, limit: usize) -> Result<Vec<(ValueOwner, Location)>, Error> {
        self.count_read()?;
        let mut state = self.state.write();
        let long = &mut state.values;
        long.current += u64::from(long.current == file);
        let values = long.files.get(&file).into_iter().flat_map(|values| values.range(from..)).take(limit);
        Ok(values.map(|(offset, (owner, value))| (*owner, location(file, *offset, value))).collect())
    }

    fn remove(&self, file: u64) -> Result<(), Error> {
        let mut state = self.state.write();
        state.count_write(FaultPoint::Commit, "remove")?;
        state.values.current += u64::from(state.values.current == file);
        state.values.files.remove(&file);
        Ok(())
    }
}
