//! Opens the state machine at startup: uses the state store if it can be trusted, and rebuilds it otherwise.
//!
//! The state store is only a checkpoint of the log and the verified snapshots. It is used if it opens, its applied
//! marker decodes, and the marked entry is between the purge mark and the end of the log and matches the log. Otherwise
//! the newest intact snapshot is loaded into the next generation. openraft then replays the log, which continues the
//! state without a gap or a conflict. If there is no disk space for that load, the node starts with a placeholder
//! (`state_store::replace`).
//!
//! openraft applies a committed entry on a follower before that follower has flushed it. After a power loss, the
//! applied marker or a snapshot can therefore be ahead of the log. Such a marker is not trusted. Such a snapshot is
//! verified and contains only committed entries, so the log is reset to start after it. Nothing is lost: this node had
//! not acknowledged the unflushed entries, so a quorum without it holds them.

use std::io;
use std::path::Path;
use std::sync::Arc;

use openraft::RaftLogReader;
use openraft::storage::RaftLogStorage;
use tokio::task::JoinError;

use crate::host;
use crate::raft::log_store::{LogError, LogStore, PrefixPurge};
use crate::raft::types::{LogId, Payload};
use crate::replica::corruption_marker::CorruptionKind;
use crate::replica::generations::{Generation, Generations, StartedMachine};
use crate::replica::load::{Loader, OnCorruptValue, mark_if_corrupt};
use crate::replica::snapshot_store::{EXTENSION, SnapshotHandle, SnapshotStore};
use crate::state::snapshot::{SnapshotError, SnapshotReader};
use crate::state::{Applied, LoadError, StateConfig, StateMachine, WantedValues};
use crate::storage::{self, SharedValues};
use crate::types::{ClusterId, LogPosition};

/// The state and the snapshots are opened while a log of this size is read. With a shorter log that saves little, and a
/// start that fails on its log leaves their files untouched.
const LONG_LOG_BYTES: u64 = if cfg!(test) { 256 * 1024 } else { 128 * 1024 * 1024 };

/// Why there is no state to start from.
#[derive(Debug, thiserror::Error)]
pub enum StartupError {
    /// The log can't be read.
    #[error("can't read the log: {0}")]
    Log(#[source] std::io::Error),
    /// A new engine can't be created or loaded.
    #[error("can't rebuild the state: {0}")]
    Storage(#[from] storage::Error),
    /// The machine lacks a resource, such as disk space or file descriptors, to open the engine. Nothing was changed.
    #[error("can't open the state: {0}; nothing was changed: free disk space or raise the limit, then start again")]
    Shortage(#[source] storage::Error),
    /// Entries were purged from the log, and no intact snapshot covers them.
    #[error("the state can't be rebuilt: the log starts after entry {purged}, and no intact snapshot reaches that far")]
    Unrecoverable {
        /// The last purged entry.
        purged: u64,
    },
    /// Entries were purged from the log. A snapshot that covers them may be intact, but this version or user can't read
    /// it.
    #[error(
        "the state can't be rebuilt: the log starts after entry {purged}, and a snapshot that may reach that \
         far can't be read: {why}; nothing was changed"
    )]
    Unread {
        /// The last purged entry.
        purged: u64,
        /// Why the snapshot can't be read.
        why: String,
    },
}

/// Where the log begins and ends.
#[derive(Clone, Copy)]
struct LogExtent {
    purged: Option<LogId>,
    last: Option<LogId>,
}

/// The result of opening the newest generation, which is not yet compared with the log.
pub(in crate::raft) struct UncheckedState(Result<Result<StartedMachine, OpenFailure>, JoinError>);

/// Why the newest generation can't be opened.
struct OpenFailure {
    error: storage::Error,
    corruption: Option<CorruptionKind>,
}

/// The result of checking the newest generation.
enum CheckedState {
    Trusted(Box<StartedMachine>),
    Untrusted { reason: String, corruption: Option<CorruptionKind> },
}

impl UncheckedState {
    /// Has no time limit: a slow disk says nothing about the data, and the engine detects a call that is stuck.
    pub(in crate::raft) async fn open(generations: &Generations, config: &StateConfig) -> Self {
        let generations = generations.clone();
        let config = config.clone();
        Self(host::blocking(move || open_newest(&generations, config)).await)
    }

    /// Whether to open the state without waiting for the log in `log_dir`. Each can take seconds.
    pub(in crate::raft) fn opens_early(generations: &Generations, log_dir: &Path) -> bool {
        let is_log_long = || storage::allocated_bytes(log_dir).is_ok_and(|bytes| bytes >= LONG_LOG_BYTES);
        generations.is_on_disk() && is_log_long() && generations.is_ready_to_open()
    }
}

/// Opens the state unless it was opened `early`, or rebuilds it, and makes the log continue it.
pub(in crate::raft) async fn open_machine(
    early: Option<UncheckedState>,
    generations: Generations,
    snapshots: &Arc<SnapshotStore>,
    log: &mut LogStore,
    config: StateConfig,
) -> Result<StartedMachine, StartupError> {
    let state = log.get_log_state().await.map_err(StartupError::Log)?;
    let extent = LogExtent { purged: state.last_purged_log_id, last: state.last_log_id };
    let unchecked = match early {
        Some(unchecked) => unchecked,
        None => UncheckedState::open(&generations, &config).await,
    };
    let loader = Loader { generations, config };
    let started = match check(unchecked, &extent, log).await? {
        CheckedState::Trusted(started) => with_newer_snapshot(*started, &loader, snapshots).await?,
        CheckedState::Untrusted { reason, corruption } => {
            tracing::warn!(reason, "the state store can't be trusted; rebuilding it from snapshot and log");
            let snapshots = Arc::clone(snapshots);
            let may_repair_values = corruption != Some(CorruptionKind::UnrepairedValue);
            host::blocking(move || rebuild(&loader, &snapshots, &extent, may_repair_values))
                .await
                .map_err(|panic| StartupError::Log(panic.into()))??
        }
    };
    snapshots.quarantine_corrupt();
    if let Some(purged) = extent.purged {
        snapshots.forget_before(purged.into());
    }
    let postponed = snapshots.newest().filter(|_| started.generation.is_placeholder());
    if let Some(position) = postponed.map_or(started.machine.applied().position, |file| file.meta().position) {
        continue_from(position, &extent, log).await?;
    }
    Ok(started)
}

/// Decides whether the state of the newest generation can be trusted.
async fn check(
    UncheckedState(opened): UncheckedState,
    extent: &LogExtent,
    log: &mut LogStore,
) -> Result<CheckedState, StartupError> {
    Ok(match opened {
        Ok(Ok(started)) => match mismatch_with_log(started.machine.applied(), extent, log).await? {
            None => CheckedState::Trusted(Box::new(started)),
            Some(reason) => CheckedState::Untrusted { reason, corruption: None },
        },
        // A rebuild would discard a valid state, and need even more of the missing resource.
        Ok(Err(OpenFailure { error, .. })) if error.is_resource_error() => return Err(StartupError::Shortage(error)),
        Ok(Err(OpenFailure { error, corruption })) => CheckedState::Untrusted { reason: error.to_string(), corruption },
        Err(panic) => CheckedState::Untrusted { reason: format!("opening it panicked: {panic}"), corruption: None },
    })
}

/// Loads a snapshot that is ahead of the state, as after a crash between a snapshot and its checkpoint. openraft would
/// load it too, but fails if it is corrupt. This function then falls back to the state and the log.
async fn with_newer_snapshot(
    started: StartedMachine,
    loader: &Loader,
    snapshots: &Arc<SnapshotStore>,
) -> Result<StartedMachine, StartupError> {
    let position = started.machine.applied().position;
    let mut old = Some(started);
    for snapshot in newest_first(snapshots).take_while(|snapshot| snapshot.meta().position > position) {
        let loader = loader.clone();
        let snapshots = Arc::clone(snapshots);
        let loading = host::blocking(move || {
            let loaded = loader.load_at_startup(&snapshots, &snapshot, OnCorruptValue::Fail, &mut old);
            (loaded.inspect_err(|error| mark_if_corrupt(&snapshot, error)), old)
        });
        match loading.await.map_err(|panic| StartupError::Log(panic.into()))? {
            (Ok(newer), _) => return Ok(newer),
            (Err(LoadError::Engine(error)), _) => return Err(error.into()),
            (Err(_), kept) => old = kept,
        }
    }
    old.ok_or_else(|| storage::Error::Damaged("a snapshot can't be loaded, although it was verified".into()).into())
}

/// The intact snapshots. Unlike a list, it does not keep the older ones from being removed.
fn newest_first(snapshots: &SnapshotStore) -> impl Iterator<Item = SnapshotHandle> + Send {
    let positions: Vec<_> = snapshots.all().iter().map(|file| file.meta().position).collect();
    positions
        .into_iter()
        .filter_map(|position| snapshots.all().into_iter().find(|file| file.meta().position == position))
}

/// Makes the log continue the state at the committed `position`. If the log ends before it, a power cut lost entries
/// that were applied but not flushed, and the log restarts after it. If the log holds another entry there, that one and
/// all later ones were never committed, and the power cut lost their truncation.
async fn continue_from(position: LogPosition, extent: &LogExtent, log: &mut LogStore) -> Result<(), StartupError> {
    let applied = LogId::from(position);
    let last = extent.last.map(|last| last.index);
    if extent.purged.is_some_and(|purged| purged.index >= applied.index) {
        return Ok(());
    }
    let logged = match last {
        Some(last) if last >= applied.index => {
            let entries = log.try_get_log_entries(applied.index..=applied.index).await.map_err(StartupError::Log)?;
            entries.first().map(|entry| entry.log_id)
        }
        _ => None,
    };
    if logged == Some(applied) {
        return Ok(());
    }
    tracing::warn!(state = %applied, log = show(extent.last), "the log does not continue the state; resetting the log to start after the state");
    // The log refuses to truncate committed entries. They precede the state, so the reset purges them.
    let committed = log.read_committed().await.map_err(StartupError::Log)?;
    log.truncate_after(extent.purged.max(committed)).await.map_err(StartupError::Log)?;
    log.reset_to(position).await.map_err(|error| StartupError::Log(std::io::Error::other(error)))
}

fn open_newest(generations: &Generations, config: StateConfig) -> Result<StartedMachine, OpenFailure> {
    let generation = generations
        .open_newest()
        .map_err(|error| OpenFailure { error, corruption: generations.recorded_corruption() })?;
    match open_complete(&generation, config) {
        Ok(machine) => Ok(StartedMachine { machine, generation }),
        Err(error) => Err(OpenFailure { error, corruption: generation.corruption() }),
    }
}

fn open_complete(generation: &Arc<Generation>, config: StateConfig) -> Result<StateMachine, storage::Error> {
    // Records without an applied marker come from an interrupted load or first checkpoint. Their format is unknown.
    if Applied::of(&**generation)?.is_none() && !generation.is_empty()? {
        return Err(storage::Error::Damaged(
            "the store has records but no applied marker, as after a stop during its first checkpoint".into(),
        ));
    }
    StateMachine::open(generation.clone(), config)
}

/// Why the state at this marker can't be continued with this log; `None` if it can.
async fn mismatch_with_log(
    applied: &Applied,
    extent: &LogExtent,
    log: &mut LogStore,
) -> Result<Option<String>, StartupError> {
    let marker: Option<LogId> = applied.position.map(Into::into);
    if marker < extent.purged {
        return Ok(Some(format!("it ends at {}, but the log starts after {}", show(marker), show(extent.purged))));
    }
    let Some(marker) = marker else { return Ok(None) };
    if Some(marker) == extent.purged {
        return Ok(None);
    }
    if Some(marker.index) > extent.last.map(|last| last.index) {
        return Ok(Some(format!(
            "it ends at {}, after the end of the log at {}",
            show(Some(marker)),
            show(extent.last)
        )));
    }
    let entries = log.try_get_log_entries(marker.index..=marker.index).await.map_err(StartupError::Log)?;
    let logged = entries.first().map(|entry| entry.log_id);
    if logged != Some(marker) {
        return Ok(Some(format!("it ends at {}, where the log has {}", show(Some(marker)), show(logged))));
    }
    Ok(None)
}

fn show(id: Option<LogId>) -> String {
    id.map_or_else(|| "the beginning".into(), |id| id.to_string())
}

/// Loads the newest intact snapshot that the log continues into a new generation. If there is none, and
/// `may_repair_values`, a snapshot will do in which only linked values are corrupt.
fn rebuild(
    loader: &Loader,
    snapshots: &SnapshotStore,
    extent: &LogExtent,
    may_repair_values: bool,
) -> Result<StartedMachine, StartupError> {
    let mut unread = snapshots.unread(extent.purged.map(Into::into));
    let mut linked = Vec::new();
    for snapshot in newest_first(snapshots) {
        if snapshot.meta().position < extent.purged.map(Into::into) {
            break;
        }
        match loader.load_at_startup(snapshots, &snapshot, OnCorruptValue::Fail, &mut None) {
            Ok(started) => return Ok(started),
            Err(LoadError::Engine(error)) => return Err(error.into()),
            Err(error) => {
                mark_if_corrupt(&snapshot, &error);
                if let LoadError::Records(error) = &error
                    && !error.is_damage()
                {
                    unread = Some(error.to_string());
                } else if may_repair_values && snapshot.has_links() {
                    linked.push(snapshot);
                } else if snapshot.has_copies() {
                    // The old state may have the intact value, so startup must not replace it.
                    tracing::error!(
                        "if this node does not start, 'quorate recover --salvage' may save its intact values"
                    );
                }
            }
        }
    }
    if let Some(purged) = extent.purged.map(|purged| purged.index) {
        for snapshot in linked {
            match loader.load_at_startup(snapshots, &snapshot, OnCorruptValue::Repair, &mut None) {
                Ok(started) => {
                    snapshot.clear_corrupt();
                    return Ok(started);
                }
                Err(LoadError::Engine(error)) if error.is_resource_error() => return Err(error.into()),
                Err(error) => tracing::error!(%error, "can't load a snapshot without its corrupt values either"),
            }
        }
        // An unreadable snapshot may be intact, so it does not make the member unrecoverable.
        return Err(unread.map_or(StartupError::Unrecoverable { purged }, |why| StartupError::Unread { purged, why }));
    }
    if loader.generations.lacks_space_for_rebuild() {
        loader.generations.free_space_for_rebuild();
    }
    Ok(loader.open(loader.generations.open_fresh()?)?)
}

/// Returns `corruption` if the log can't be repaired. Blocks while it verifies a snapshot.
///
/// Repairs a log at startup or before a recovery, if it is corrupt only in entries that an intact snapshot covers.
pub(in crate::raft) fn repair_log(data_dir: &Path, cluster: ClusterId, corruption: LogError) -> Result<(), LogError> {
    let paths = std::fs::read_dir(data_dir.join("snapshots")).into_iter().flatten().flatten().map(|entry| entry.path());
    let mut snapshots: Vec<_> = paths
        .filter(|path| path.extension().is_some_and(|extension| extension == EXTENSION))
        .filter_map(|path| SnapshotHandle::open(path, cluster).ok())
        .collect();
    // The oldest first, because an archive or another member may still need the entries.
    snapshots.sort_by_key(|snapshot| snapshot.meta().position);
    for snapshot in &snapshots {
        let Some(covered) = snapshot.meta().position else { continue };
        let Ok(Some(purge)) = PrefixPurge::plan(&data_dir.join("log"), covered) else { continue };
        if let Err(error) = verify_and_complete(snapshot, &snapshots, &purge) {
            tracing::error!(file = %snapshot.path().display(), %error, "this snapshot can't replace the corrupt log");
            continue;
        }
        tracing::warn!(%corruption, %covered, "purging corrupt log entries that a snapshot covers; check the disk");
        let purged = purge.run().inspect_err(|error| tracing::error!(%error, "can't purge the corrupt log entries"));
        return purged.or(Err(corruption));
    }
    Err(corruption)
}

/// Verifies a snapshot, and repairs its corrupt values. Their last copies may be in the log, or in an older snapshot
/// that the purge makes useless. A value without any copy is no reason to keep the log.
fn verify_and_complete(snapshot: &SnapshotHandle, all: &[SnapshotHandle], purge: &PrefixPurge) -> io::Result<()> {
    let mut wanted = corrupt_values(snapshot).map_err(io::Error::other)?;
    let Some(folder) = snapshot.folder().filter(|_| !wanted.is_empty()) else { return Ok(()) };
    tracing::warn!(folder = %folder.display(), values = wanted.len(), "searching for copies of corrupt values");
    let mut folder = SharedValues::new(folder.to_owned());
    for source in all {
        copy_from_snapshot(source, &mut wanted, &mut folder)?;
    }
    if !wanted.is_empty() {
        copy_from_log(purge, &mut wanted, &mut folder)?;
    }
    if corrupt_values(snapshot).map_err(io::Error::other)?.len() > wanted.len() {
        return Err(io::Error::other("values are still corrupt after they were rewritten"));
    }
    Ok(())
}

fn corrupt_values(snapshot: &SnapshotHandle) -> Result<WantedValues, SnapshotError> {
    SnapshotReader::open(snapshot.path())?.without_unused_sha256().with_placeholders(Vec::new()).into_wanted_values()
}

/// This also finds the copies in the state's files.
fn copy_from_snapshot(source: &SnapshotHandle, wanted: &mut WantedValues, folder: &mut SharedValues) -> io::Result<()> {
    let mut reader = source.open_for_recovery().map_err(io::Error::other)?;
    while !wanted.is_empty() {
        match reader.find_value(|key| wanted.has_key(key)) {
            Ok(Some((key, revision, value))) => {
                wanted
                    .take_from(&key, revision, &value)
                    .iter()
                    .try_for_each(|found| found.rewrite_in(folder, &value))?;
            }
            Err(error) if !error.is_damage() => return Err(io::Error::other(error)),
            Ok(None) | Err(_) => break,
        }
    }
    Ok(())
}

fn copy_from_log(purge: &PrefixPurge, wanted: &mut WantedValues, folder: &mut SharedValues) -> io::Result<()> {
    purge.each_entry(|entry| {
        let Payload::Normal(batch) = entry.payload else { return Ok(()) };
        for command in batch.commands().unwrap_or_default() {
            for (key, value) in command.carried_values() {
                wanted.take_matching(key, value).iter().try_for_each(|found| found.rewrite_in(folder, value))?;
            }
        }
        Ok(())
    })
}

#[cfg(test)]
mod tests;
