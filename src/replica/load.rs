//! Loads a local snapshot into the next generation of the state store. A load stops before it fills the disk.

use std::path::Path;
use std::sync::Arc;

use super::generations::{Generation, Generations, StartedMachine};
use super::snapshot_store::{SnapshotHandle, SnapshotStore};
use crate::state::snapshot::{SnapshotError, SnapshotReader};
use crate::state::{self, HasSpace, LoadError, StateConfig, StateMachine};
use crate::storage::Engine as _;

/// Loads a snapshot into the next generation.
pub(crate) fn load_snapshot(
    generations: &Generations,
    snapshot: &SnapshotHandle,
    config: &StateConfig,
) -> Result<StartedMachine, LoadError<SnapshotError>> {
    let has_space = generations.space_check();
    state::require_space(&has_space, 0)?;
    let mut reader = SnapshotReader::open(snapshot.path()).map_err(LoadError::Records)?.without_sha256();
    let generation = generations.open_fresh()?;
    let folder = snapshot.folder().filter(|_| !snapshot.has_copies());
    load_from(Arc::clone(&generation), &mut reader, folder, &has_space, config).inspect_err(|_| generation.discard())
}

/// Loads a snapshot beside the `old` state. If it does not fit there, it replaces that state and the older snapshots,
/// which may link the same value files. If it does not fit even then, the result is a placeholder.
pub(crate) fn load_or_replace(
    generations: &Generations,
    snapshots: &SnapshotStore,
    snapshot: &SnapshotHandle,
    old: &mut Option<StartedMachine>,
    config: &StateConfig,
) -> Result<StartedMachine, LoadError<SnapshotError>> {
    match load_snapshot(generations, snapshot, config) {
        Err(LoadError::Engine(error)) if error.is_no_space() => {}
        loaded => return loaded,
    }
    // If the snapshot is corrupt, the old state may be the only copy of the data.
    state::snapshot::verify(snapshot.path()).map_err(LoadError::Records)?;
    *old = None;
    generations.free_space_for_rebuild();
    snapshots.forget_before(snapshot.meta().position.unwrap_or_default());
    or_placeholder(load_snapshot(generations, snapshot, config), generations, config)
}

/// Replaces a load that does not fit by an empty state, with which the node can vote until [`load_postponed`] succeeds.
fn or_placeholder(
    loaded: Result<StartedMachine, LoadError<SnapshotError>>,
    generations: &Generations,
    config: &StateConfig,
) -> Result<StartedMachine, LoadError<SnapshotError>> {
    if !loaded.as_ref().is_err_and(LoadError::has_stopped_for_space) {
        return loaded;
    }
    tracing::error!("no disk space for the state; this node only votes until you free space");
    let generation = generations.placeholder();
    Ok(StartedMachine { machine: StateMachine::open(generation.clone(), config.clone())?, generation })
}

/// Loads the snapshot that startup has replaced by a placeholder.
pub(crate) fn load_postponed(
    generations: &Generations,
    snapshot: &SnapshotHandle,
    config: &StateConfig,
) -> Result<StartedMachine, LoadError<SnapshotError>> {
    match load_snapshot(generations, snapshot, config) {
        Err(LoadError::Records(error)) if error.is_damage() && snapshot.has_links() => {
            link_corrupt_values(generations, snapshot, config)
        }
        loaded => loaded,
    }
}

/// As [`load_snapshot`], from a file that is open, into an empty generation. The files in `folder` are linked.
pub(crate) fn load_from(
    generation: Arc<Generation>,
    reader: &mut SnapshotReader,
    folder: Option<&Path>,
    has_space: HasSpace<'_>,
    config: &StateConfig,
) -> Result<StartedMachine, LoadError<SnapshotError>> {
    state::fill_linking(&*generation, reader, folder, has_space)?;
    generation.flush()?;
    let machine = StateMachine::open(generation.clone(), config.clone()).map_err(LoadError::Engine)?;
    Ok(StartedMachine { machine, generation })
}

/// Logs a failed load, and marks the snapshot as corrupt unless it is only temporarily unreadable or from a newer
/// program.
pub(crate) fn mark_if_corrupt(snapshot: &SnapshotHandle, error: &LoadError<SnapshotError>) {
    tracing::error!(file = %snapshot.path().display(), %error, "can't load a snapshot");
    if matches!(error, LoadError::Records(error) if error.is_damage()) {
        snapshot.mark_corrupt(error);
    }
}

/// Like [`load_or_replace`], for a shared snapshot in which some values are corrupt.
pub(crate) fn load_with_corrupt_values(
    generations: &Generations,
    snapshot: &SnapshotHandle,
    config: &StateConfig,
) -> Result<StartedMachine, LoadError<SnapshotError>> {
    match link_corrupt_values(generations, snapshot, config) {
        Err(LoadError::Engine(error)) if error.is_no_space() => {}
        loaded => return loaded,
    }
    snapshot.find_lost_values().map_err(LoadError::Records)?;
    generations.free_space_for_rebuild();
    or_placeholder(link_corrupt_values(generations, snapshot, config), generations, config)
}

/// Links the value files of a shared snapshot although some values are corrupt, and schedules their repair.
fn link_corrupt_values(
    generations: &Generations,
    snapshot: &SnapshotHandle,
    config: &StateConfig,
) -> Result<StartedMachine, LoadError<SnapshotError>> {
    let has_space = generations.space_check();
    state::require_space(&has_space, 0)?;
    let reader = SnapshotReader::open(snapshot.path()).map_err(LoadError::Records)?;
    let mut reader = reader.without_sha256().with_placeholders(Vec::new());
    let generation = generations.open_fresh()?;
    let started = load_from(Arc::clone(&generation), &mut reader, snapshot.folder(), &has_space, config)
        .inspect_err(|_| generation.discard())?;
    started.generation.corrupt_values.add_suspects(reader.lost_values().owners());
    Ok(started)
}
