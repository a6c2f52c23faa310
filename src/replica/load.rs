//! Loads a snapshot into a new generation of the state store: at startup, for a catch-up, and for a refill. A load stops
//! before it fills the disk.

use std::path::Path;
use std::sync::Arc;

use super::generations::{Generation, Generations, StartedMachine};
use super::snapshot_store::{SnapshotHandle, SnapshotStore};
use super::space::gate::load_space_check;
use crate::state::snapshot::{SnapshotError, SnapshotReader};
use crate::state::{self, HasSpace, LoadError, StateConfig, StateMachine};
use crate::storage::{self, Engine as _};

type LoadResult<T> = Result<T, LoadError<SnapshotError>>;

/// What a load does with a corrupt value in a file that the snapshot links.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum OnCorruptValue {
    Fail,
    /// The file is linked anyway, and the value is repaired once the state serves.
    Repair,
}

/// Creates the states of one member.
#[derive(Clone)]
pub(crate) struct Loader {
    pub(crate) generations: Generations,
    pub(crate) config: StateConfig,
}

impl Loader {
    /// Opens the state in a generation.
    pub(crate) fn open(&self, generation: Arc<Generation>) -> Result<StartedMachine, storage::Error> {
        Ok(StartedMachine { machine: StateMachine::open(generation.clone(), self.config.clone())?, generation })
    }

    /// Loads a snapshot into the next generation, unless that was done while it was received. Value files are linked if
    /// the snapshot allows that. A failed load leaves nothing behind.
    pub(crate) fn load(&self, snapshot: &SnapshotHandle, on_corrupt: OnCorruptValue) -> LoadResult<StartedMachine> {
        if let Some(started) = snapshot.take_preloaded().and_then(|state| state.open(&self.generations, &self.config)) {
            return Ok(started);
        }
        let has_space = self.generations.space_check();
        state::require_space(&has_space, 0)?;
        let mut reader = open_reader(snapshot.path())?;
        if on_corrupt == OnCorruptValue::Repair {
            reader = reader.with_placeholders(Vec::new());
        }
        let generation = self.generations.open_fresh()?;
        let links = snapshot.folder().filter(|_| snapshot.has_links());
        let started = fill(&generation, &mut reader, links, &has_space)
            .and_then(|()| Ok(self.open(Arc::clone(&generation))?))
            .inspect_err(|_| generation.discard())?;
        if on_corrupt == OnCorruptValue::Repair {
            started.generation.corrupt_values.add_suspects(reader.lost_values().owners());
        }
        Ok(started)
    }

    /// Loads a snapshot beside the `old` state. If it does not fit there, it replaces that state. If it does not fit
    /// even then, the result is an empty placeholder, with which the node votes until [`Self::load_postponed`] succeeds.
    pub(crate) fn load_at_startup(
        &self,
        snapshots: &SnapshotStore,
        snapshot: &SnapshotHandle,
        on_corrupt: OnCorruptValue,
        old: &mut Option<StartedMachine>,
    ) -> LoadResult<StartedMachine> {
        match self.load(snapshot, on_corrupt) {
            Err(LoadError::Engine(error)) if error.is_no_space() => {}
            loaded => return loaded,
        }
        // If the snapshot is corrupt, the old state may be the only copy of the data.
        let verified = match on_corrupt {
            OnCorruptValue::Fail => state::snapshot::verify(snapshot.path()).map(drop),
            OnCorruptValue::Repair => snapshot.find_lost_values().map(drop),
        };
        verified.map_err(LoadError::Records)?;
        *old = None;
        self.generations.free_space_for_rebuild();
        // Older snapshots may link the same value files. They stay if they may have the only intact copy of a value.
        if on_corrupt == OnCorruptValue::Fail {
            snapshots.forget_before(snapshot.meta().position.unwrap_or_default());
        }
        match self.load(snapshot, on_corrupt) {
            Err(error) if error.has_stopped_for_space() => {
                tracing::error!("no disk space for the state; this node only votes until you free space");
                Ok(self.open(self.generations.placeholder())?)
            }
            loaded => loaded,
        }
    }

    /// Loads the snapshot that startup has replaced by a placeholder.
    pub(crate) fn load_postponed(&self, snapshot: &SnapshotHandle) -> LoadResult<StartedMachine> {
        match self.load(snapshot, OnCorruptValue::Fail) {
            Err(LoadError::Records(error)) if error.is_damage() && snapshot.has_links() => {
                self.load(snapshot, OnCorruptValue::Repair)
            }
            loaded => loaded,
        }
    }
}

fn open_reader(path: &Path) -> LoadResult<SnapshotReader> {
    Ok(SnapshotReader::open(path).map_err(LoadError::Records)?.without_sha256())
}

/// Fills an empty generation durably. The value files in the folder `links` are linked instead of copied.
pub(crate) fn fill(
    generation: &Generation,
    reader: &mut SnapshotReader,
    links: Option<&Path>,
    has_space: HasSpace<'_>,
) -> LoadResult<()> {
    state::fill_linking(generation, reader, links, has_space)?;
    Ok(generation.flush()?)
}

/// Fills the empty generation of a refill. It links no file, so that it shares none with the quarantined state.
pub(crate) fn fill_with_copy(generation: &Generation, snapshot: &Path) -> LoadResult<()> {
    fill(generation, &mut open_reader(snapshot)?, None, &load_space_check(&generation.path))
}

/// Logs a failed load, and marks the snapshot as corrupt unless it is only temporarily unreadable or from a newer
/// program.
pub(crate) fn mark_if_corrupt(snapshot: &SnapshotHandle, error: &LoadError<SnapshotError>) {
    tracing::error!(file = %snapshot.path().display(), %error, "can't load a snapshot");
    if matches!(error, LoadError::Records(error) if error.is_damage()) {
        snapshot.mark_corrupt(error);
    }
}
