//! Verifies and loads a snapshot while it is received from the leader.
//!
//! The records go to a temporary directory that startup never opens. It becomes a generation only when Raft installs
//! the snapshot, after the whole file is verified as the announced one. Until then, the current state is untouched.
//!
//! A load that would fill the disk stops, and the snapshot is rejected. After any other failure, the complete file is
//! verified and loaded again.

use std::io::{self, Read};
use std::pin::pin;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::fingerprint::Fingerprint;
use super::generations::{Generations, StartedMachine, TemporaryState};
use crate::encryption::DataFile;
use crate::host;
use crate::host::tasks::spawn_for_request;
use crate::state::snapshot::{SnapshotError, SnapshotReader, SnapshotSummary};
use crate::state::{self, LoadError, StateConfig, StateMachine};
use crate::storage::growing_file::GrowingFile;
use crate::storage::{self, Values};

/// The loaded part of the file is evicted from the page cache after each this many bytes.
const EVICT_EVERY_BYTES: u64 = 16 * 1024 * 1024;

/// Evicts what it has read from the page cache. The file is not read again, and would displace the new state's values.
struct EvictingReader<R> {
    stream: R,
    file: Arc<DataFile>,
    at: u64,
    evicted: u64,
}

impl<R: Read> Read for EvictingReader<R> {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        if self.at - self.evicted >= EVICT_EVERY_BYTES {
            // This evicts only clean pages, so it starts at the beginning each time.
            self.file.write_back(0..self.at);
            self.evicted = self.at;
        }
        self.stream.read(out).inspect(|len| self.at += *len as u64)
    }
}

/// Starts the preloads of one node.
pub(crate) struct Preloader {
    /// Locked during a load, so that an aborted load releases its memory and files before the next one starts. `None`
    /// after an engine has failed: a failed engine keeps its files open until the process exits.
    generations: Arc<Mutex<Option<Generations>>>,
    /// Cancelled if that failure was a full disk. All later snapshots are rejected then.
    has_filled_disk: CancellationToken,
    tasks: TaskTracker,
    shutdown: CancellationToken,
}

/// A load in progress. Dropping it aborts the load and removes its directory.
pub(crate) struct Preload {
    file: Arc<DataFile>,
    growing: GrowingFile,
    result: oneshot::Receiver<PreloadedState>,
    /// Cancelled if the load has stopped for lack of disk space.
    pub(crate) out_of_space: CancellationToken,
}

/// The complete and durable state of a verified snapshot. Dropping it removes its directory.
#[derive(Debug)]
pub(crate) struct PreloadedState {
    directory: TemporaryState,
    summary: SnapshotSummary,
}

/// How the load of a complete file has ended.
pub(crate) enum PreloadOutcome {
    Loaded(Box<PreloadedState>),
    /// The state does not fit on the disk.
    OutOfSpace,
    /// The file is not verified yet.
    NotLoaded,
}

impl Preloader {
    pub(crate) fn new(generations: Generations, tasks: &TaskTracker, shutdown: &CancellationToken) -> Self {
        Self {
            generations: Arc::new(Mutex::new(Some(generations))),
            has_filled_disk: CancellationToken::new(),
            tasks: tasks.clone(),
            shutdown: shutdown.clone(),
        }
    }

    /// Starts to load a file that was announced with this fingerprint.
    pub(crate) fn start(&self, file: &Arc<DataFile>, announced: Fingerprint) -> Preload {
        let (growing, stream) = GrowingFile::pair();
        let (loaded, result) = oneshot::channel();
        let generations = Arc::clone(&self.generations);
        let shutdown = self.shutdown.clone();
        let abort = growing.abort_guard();
        let stream = EvictingReader { stream, file: Arc::clone(file), at: 0, evicted: 0 };
        let out_of_space = self.has_filled_disk.child_token();
        let is_over_budget = out_of_space.clone();
        let has_filled_disk = self.has_filled_disk.clone();
        let work = move || {
            let mut generations = generations.lock();
            match load(generations.as_ref()?, stream, announced) {
                // If the transfer is gone, the state is removed here.
                Ok(state) => return loaded.send(state).ok(),
                Err(error) if error.has_stopped_for_space() => is_over_budget.cancel(),
                Err(LoadError::Engine(error)) => {
                    tracing::warn!(%error, "can't load a snapshot during its transfer; restart this node to release the disk space of that attempt");
                    *generations = None;
                    if error.is_no_space() {
                        has_filled_disk.cancel();
                    }
                }
                Err(error) => tracing::info!(%error, "stopped loading a snapshot during its transfer"),
            }
            None
        };
        spawn_for_request(&self.tasks, async move {
            // At normal priority, because this member is of little use until the load ends.
            let mut loading = pin!(host::spawn_blocking(work));
            if shutdown.run_until_cancelled(&mut loading).await.is_none() {
                drop(abort);
                // Shutdown waits for this task, and thus until the load has closed its engine.
                let _ = loading.await;
            }
        });
        Preload { file: Arc::clone(file), growing, result, out_of_space }
    }
}

/// Reads a snapshot to its end and loads it into a temporary directory.
fn load(
    generations: &Generations,
    stream: impl Read,
    announced: Fingerprint,
) -> Result<PreloadedState, LoadError<SnapshotError>> {
    let mut reader = SnapshotReader::from_stream(stream).map_err(LoadError::Records)?;
    if matches!(announced, Fingerprint::Header(_)) {
        reader = reader.without_sha256();
    }
    let (directory, engine) = generations.open_temporary()?;
    engine.values().into_iter().for_each(Values::begin_bulk_load);
    let filled = state::fill_linking(&*engine, &mut reader, None, &generations.space_check());
    // Flush even if the load failed. Closing the engine flushes too, but does not report a failure.
    let flushed = engine.flush();
    drop(engine);
    flushed?;
    filled?;
    let summary = reader.finish().map_err(LoadError::Records)?;
    announced.check(&summary.meta, summary.sha256).map_err(LoadError::Records)?;
    Ok(PreloadedState { directory, summary })
}

impl Preload {
    /// Reports that the first `bytes` of the file were received.
    pub(crate) fn extend_to(&self, bytes: u64) {
        self.growing.extend_to(&self.file, bytes);
    }

    /// Waits for the load of a complete file with this length.
    pub(crate) async fn finish_at(self, bytes: u64) -> PreloadOutcome {
        self.extend_to(bytes);
        let out_of_space = self.out_of_space.clone();
        match self.finish().await {
            _ if out_of_space.is_cancelled() => PreloadOutcome::OutOfSpace,
            Some(state) => PreloadOutcome::Loaded(Box::new(state)),
            None => PreloadOutcome::NotLoaded,
        }
    }

    /// Reports at once that the file is complete. The future waits for the load, and returns `None` if it failed.
    pub(crate) fn finish(self) -> impl Future<Output = Option<PreloadedState>> {
        self.growing.complete();
        async move { self.result.await.ok() }
    }
}

impl PreloadedState {
    pub(crate) fn summary(&self) -> &SnapshotSummary {
        &self.summary
    }

    /// Opens the state as the next generation. Returns `None` if that fails; the snapshot must be loaded again then.
    pub(crate) fn open(self, generations: &Generations, config: &StateConfig) -> Option<StartedMachine> {
        let opened = generations.promote(&self.directory).and_then(|generation| {
            let machine =
                StateMachine::open(generation.clone(), config.clone()).and_then(|machine| self.check(machine));
            Ok(StartedMachine { machine: machine.inspect_err(|_| generation.retire())?, generation })
        });
        opened.inspect_err(|error| tracing::warn!(%error, "can't open a preloaded snapshot; loading it again")).ok()
    }

    /// sled can open a corrupt store as an older one, without an error.
    fn check(&self, machine: StateMachine) -> Result<StateMachine, storage::Error> {
        let applied = machine.applied();
        let meta = &self.summary.meta;
        if (applied.position, applied.hash) != (meta.position, meta.hash) {
            return Err(storage::Error::Damaged("the store does not hold the state that was loaded".into()));
        }
        Ok(machine)
    }
}

#[cfg(test)]
mod tests;
