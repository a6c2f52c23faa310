//! Rebuilds the state at a restore point: loads a snapshot and applies the later entries as the members did.
//!
//! Uses no clock, network or cluster. The state is compared with every hash in the archive. An entry with several
//! commands is applied only up to the restore point. Not reaching the point is an error. The state keeps the
//! old cluster's last membership, which says who may join the new one. `stage` supplies the files.

use std::io::Read;
use std::path::{Path, PathBuf};
use std::sync::{Arc, mpsc};
use std::thread;

use bytes::Bytes;

use super::mismatches::HashMismatches;
use super::plan::RestorePoint;
use super::stage::StageError;
use crate::backup::format::segment::StateMark;
use crate::state::command::Command;
use crate::state::snapshot::{Draft, SnapshotError, SnapshotReader};
use crate::state::{self, BatchError, Checkpointer, LoadError, LogContent, LogEntry, StateConfig, StateMachine};
use crate::storage::{self, Engine, SledConfig};
use crate::types::{ClusterId, LogIndex, LogPosition, Revision, WallTime};

/// How many steps may be queued for the applying thread. Each is at most as large as a log entry.
const STEPS_WAITING: usize = 8;

/// The write buffer of a [`ScratchReplay`], in bytes.
const SCRATCH_OVERLAY_BYTES: usize = 16 * 1024 * 1024;

/// The memory of a [`ScratchReplay`] for pages that were read, and again for those that were written. It is small,
/// because a node verifies its archive within its own memory budget.
const SCRATCH_PAGES_BYTES: usize = 16 * 1024 * 1024;

/// One input of a replay, read from the log after the snapshot.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Step {
    /// The next entry.
    Entry(LogEntry),
    /// The state that the archive records after an entry.
    Mark(LogPosition, StateMark),
    /// All entries up to this one count as before the requested time, whatever their timestamps.
    Before(LogIndex),
}

/// The point that a replay reached, and how much it applied.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ReplaySummary {
    /// The last entry that was applied, possibly in part. The snapshot's last entry if none was.
    pub position: LogPosition,
    /// The revision of the store.
    pub revision: Revision,
    /// The state hash.
    pub hash: u128,
    /// Entries applied after the snapshot.
    pub entries: u64,
    /// Commands applied after the snapshot.
    pub commands: u64,
    /// Commands of the last entry that were skipped, because they come after the restore point.
    pub left_out: u64,
    /// When the last command was proposed; `None` if no command followed the snapshot.
    pub last_command_at: Option<WallTime>,
    /// How many states were compared with archived hashes, including the snapshot's.
    pub compared: u64,
}

/// Why the state could not be rebuilt.
#[derive(Debug, thiserror::Error)]
pub enum RebuildError {
    /// The snapshot can't be loaded.
    #[error("can't load the snapshot {}: {source}", .path.display())]
    Snapshot {
        /// The file.
        path: PathBuf,
        /// The underlying error.
        source: Box<LoadError<SnapshotError>>,
    },
    /// The snapshot belongs to another cluster.
    #[error("the snapshot {} is of cluster {found}, not {expected}", .path.display())]
    OtherCluster {
        /// The file.
        path: PathBuf,
        /// The expected cluster.
        expected: ClusterId,
        /// The cluster in the file.
        found: ClusterId,
    },
    /// The entries can't be read.
    #[error("{0}")]
    Entries(#[source] Box<StageError>),
    /// Commands can't be read.
    #[error("the commands of entry {index}: {source}")]
    Commands {
        /// The index of the log entry.
        index: u64,
        /// Why the entry's commands can't be decoded.
        source: BatchError,
    },
    /// An entry is missing, or does not belong to this history.
    #[error("entry {found} does not follow entry {last}: the archive does not hold one history")]
    Unrelated {
        /// The last entry applied.
        last: LogPosition,
        /// The entry that was read next.
        found: LogPosition,
    },
    /// The replayed state differs from the archived one.
    #[error(
        "after entry {position} the state hash is {found:032x} at revision {found_revision}, but was \
         {expected:032x} at revision {expected_revision} on the archiving member: its replica, or the snapshot that the \
         replay started from, was corrupt; 'quorate restore' can still restore the log up to an index or a time"
    )]
    Mismatch {
        /// The entry after which the states differ.
        position: LogPosition,
        /// The replayed hash.
        found: u128,
        /// The replayed revision.
        found_revision: Revision,
        /// The hash that the cluster had.
        expected: u128,
        /// The revision that the cluster had.
        expected_revision: Revision,
    },
    /// The archive ends before the restore point, or the promotion of a standby skipped the requested revision.
    #[error("{target} is not reached: {}", why_not_reached(*.target, *.revision, *.index))]
    Short {
        /// The requested restore point.
        target: RestorePoint,
        /// The revision that was reached.
        revision: Revision,
        /// The index that was reached.
        index: u64,
    },
    /// The storage engine failed.
    #[error("can't build the state: {0}")]
    Storage(#[from] storage::Error),
}

fn why_not_reached(target: RestorePoint, revision: Revision, index: u64) -> String {
    match target {
        RestorePoint::Revision(wanted) if wanted < revision => format!(
            "the promotion of a mirror skipped it; use --to-index {} for the state before the promotion, or \
             --to-revision {revision} for the state after it",
            index.saturating_sub(1)
        ),
        _ => format!("the contiguous part of the archive ends at revision {revision}, index {index}"),
    }
}

impl RebuildError {
    /// Whether the data is corrupt, rather than the machine or the request being at fault.
    #[must_use]
    pub fn is_damage(&self) -> bool {
        match self {
            Self::Snapshot { source, .. } => match &**source {
                LoadError::Engine(_) => false,
                LoadError::Records(error) => !matches!(
                    error,
                    SnapshotError::Io { .. } | SnapshotError::Newer { .. } | SnapshotError::NewerSection { .. }
                ),
                LoadError::NotEmpty | LoadError::OutOfOrder(_) | LoadError::Mismatch { .. } => true,
            },
            Self::Entries(error) => matches!(**error, StageError::Damaged { .. }),
            Self::Commands { source, .. } => !source.is_newer(),
            Self::Unrelated { .. } | Self::Mismatch { .. } => true,
            Self::OtherCluster { .. } | Self::Short { .. } | Self::Storage(_) => false,
        }
    }
}

/// Loads a snapshot file of this cluster into an empty engine. The data is durable only after the replay (see
/// `state::fill_from`). If `copy` is given, the records are also written to that draft snapshot, which is returned.
///
/// # Errors
/// [`RebuildError`].
pub fn load(
    engine: Arc<dyn Engine>,
    config: StateConfig,
    cluster: ClusterId,
    snapshot: &Path,
    copy: Option<Draft>,
) -> Result<(StateMachine, Option<Draft>), RebuildError> {
    let reader = SnapshotReader::open(snapshot).map_err(|error| unloadable(snapshot, LoadError::Records(error)))?;
    load_from(engine, config, cluster, (reader, snapshot), copy)
}

pub(crate) fn unloadable(snapshot: &Path, source: LoadError<SnapshotError>) -> RebuildError {
    RebuildError::Snapshot { path: snapshot.to_owned(), source: Box::new(source) }
}

/// Like [`load`], from an open snapshot. Its path is used only in errors.
pub(crate) fn load_from(
    engine: Arc<dyn Engine>,
    config: StateConfig,
    cluster: ClusterId,
    (reader, snapshot): (SnapshotReader<impl Read>, &Path),
    copy: Option<Draft>,
) -> Result<(StateMachine, Option<Draft>), RebuildError> {
    let mut reader = reader.without_sha256();
    let meta = reader.meta();
    if meta.cluster_id != cluster {
        return Err(RebuildError::OtherCluster {
            path: snapshot.to_owned(),
            expected: cluster,
            found: meta.cluster_id,
        });
    }
    if let Some(draft) = copy {
        reader.copy_to(draft);
    }
    state::fill_from(&*engine, &mut reader).map_err(|error| unloadable(snapshot, error))?;
    Ok((StateMachine::open(engine, config)?, reader.into_draft()))
}

/// Applies entries up to `target`, and calls `seen` with the size of each entry's commands. Returns the hashes that do
/// not match. Blocks, and uses three threads: one reads, the calling one applies, and one flushes the engine and runs
/// checkpoints.
///
/// # Errors
/// [`RebuildError`]; the state machine is then unusable.
pub fn replay_unchecked(
    machine: &mut StateMachine,
    steps: impl Iterator<Item = Result<Step, StageError>> + Send,
    target: RestorePoint,
    seen: impl FnMut(usize),
) -> Result<(ReplaySummary, HashMismatches), RebuildError> {
    replay_with(machine, steps, target, seen, &mut apply_directly)
}

fn apply_directly(
    machine: &mut StateMachine,
    position: LogPosition,
    commands: &[Command],
) -> Result<(), storage::Error> {
    machine.apply_entry(position, commands).map(drop)
}

/// Applies the commands of one entry.
pub(crate) type ApplyEntry<'a> =
    &'a mut dyn FnMut(&mut StateMachine, LogPosition, &[Command]) -> Result<(), storage::Error>;

/// Like [`replay_unchecked`]. Entries go through `apply_entry`, unless the target is a revision.
pub(crate) fn replay_with(
    machine: &mut StateMachine,
    steps: impl Iterator<Item = Result<Step, StageError>> + Send,
    target: RestorePoint,
    mut seen: impl FnMut(usize),
    apply_entry: ApplyEntry<'_>,
) -> Result<(ReplaySummary, HashMismatches), RebuildError> {
    let checkpointer = machine.checkpointer();
    let (ready, waiting) = mpsc::sync_channel(STEPS_WAITING);
    thread::scope(|scope| {
        scope.spawn(move || {
            for step in steps {
                let step = step.map_err(|error| RebuildError::Entries(Box::new(error))).and_then(decoded);
                // The applying thread has reached the restore point, or has failed.
                if ready.send(step).is_err() {
                    break;
                }
            }
        });
        let checkpointing = {
            let closing = CheckpointerGuard(checkpointer.clone());
            scope.spawn(move || {
                closing.0.flush()?;
                while closing.0.wait() {
                    closing.0.run()?;
                }
                Ok::<_, storage::Error>(())
            })
        };
        let closing = CheckpointerGuard(checkpointer);
        let mut replay = Replay::new(target);
        let stopped = waiting
            .iter()
            .map(|step| replay.take(machine, step?, &mut seen, apply_entry))
            .find(|flow| !matches!(flow, Ok(Flow::Continue)));
        drop(waiting);
        drop(closing);
        // Return a disk error first, because it explains any other failure.
        checkpointing.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))?;
        stopped.transpose()?;
        replay.finish(machine)
    })
}

/// Closes the checkpointer when dropped, so that the other thread stops waiting even after a panic.
struct CheckpointerGuard(Checkpointer);

impl Drop for CheckpointerGuard {
    fn drop(&mut self) {
        self.0.close();
    }
}

enum Flow {
    Continue,
    Stop,
}

/// A [`Step`] whose commands are decoded.
enum DecodedStep {
    /// The position, the commands, their size, and the membership that the entry sets.
    Entry(LogPosition, Vec<Command>, usize, Option<Bytes>),
    Mark(LogPosition, StateMark),
    Before(LogIndex),
}

fn decoded(step: Step) -> Result<DecodedStep, RebuildError> {
    let entry = match step {
        Step::Before(index) => return Ok(DecodedStep::Before(index)),
        Step::Mark(position, mark) => return Ok(DecodedStep::Mark(position, mark)),
        Step::Entry(entry) => entry,
    };
    let (commands, bytes) = match &entry.content {
        LogContent::Blank | LogContent::Membership(_) => (Vec::new(), 0),
        LogContent::Commands(batch) => {
            let index = entry.position.index.get();
            (batch.commands().map_err(|source| RebuildError::Commands { index, source })?, batch.len())
        }
    };
    let membership = if let LogContent::Membership(membership) = entry.content { Some(membership) } else { None };
    Ok(DecodedStep::Entry(entry.position, commands, bytes, membership))
}

/// The progress of a replay towards its restore point.
struct Replay {
    target: RestorePoint,
    /// Entries up to this index count as before the requested time, whatever their timestamps.
    before: LogIndex,
    reached: ReplaySummary,
    mismatches: HashMismatches,
    /// Whether the next command jumps past the requested revision, so that the current state is the one to restore.
    is_skipped: bool,
}

impl Replay {
    fn new(target: RestorePoint) -> Self {
        // The snapshot's own hash was compared when it was loaded.
        let reached = ReplaySummary { compared: 1, ..ReplaySummary::default() };
        Self { target, before: LogIndex::ZERO, reached, mismatches: HashMismatches::default(), is_skipped: false }
    }

    fn take(
        &mut self,
        machine: &mut StateMachine,
        step: DecodedStep,
        seen: &mut impl FnMut(usize),
        apply_entry: ApplyEntry<'_>,
    ) -> Result<Flow, RebuildError> {
        match step {
            DecodedStep::Mark(position, mark) => {
                if machine.applied().position == Some(position) {
                    let compared = self.compare(machine, position, mark);
                    self.mismatches.record(position.index, compared);
                }
                Ok(Flow::Continue)
            }
            DecodedStep::Before(index) => {
                self.before = index;
                Ok(Flow::Continue)
            }
            DecodedStep::Entry(position, commands, bytes, membership) => {
                let last = machine.applied().position.unwrap_or_default();
                if position.index != last.index.next() || position < last {
                    return Err(RebuildError::Unrelated { last, found: position });
                }
                if self.is_over(machine, position) {
                    return Ok(Flow::Stop);
                }
                seen(bytes);
                let flow = self.apply(machine, position, &commands, apply_entry)?;
                if let Some(membership) = membership.filter(|_| machine.applied().position == Some(position)) {
                    machine.apply_membership(position, membership);
                }
                Ok(flow)
            }
        }
    }

    /// Whether the restore point is before the entry `next`.
    fn is_over(&self, machine: &StateMachine, next: LogPosition) -> bool {
        match self.target {
            RestorePoint::Latest | RestorePoint::Time(_) => false,
            RestorePoint::Index(index) => next.index > index,
            RestorePoint::Revision(revision) => machine.applied().revision >= revision,
        }
    }

    fn apply(
        &mut self,
        machine: &mut StateMachine,
        position: LogPosition,
        commands: &[Command],
        apply_entry: ApplyEntry<'_>,
    ) -> Result<Flow, RebuildError> {
        if !machine.wait_for_capacity() {
            // The checkpointer has stopped. Its thread returns the error.
            return Ok(Flow::Stop);
        }
        let wanted = match self.target {
            RestorePoint::Time(time) if position.index > self.before => {
                let later = commands.iter().position(|command| command.proposed_at > time);
                later.unwrap_or(commands.len())
            }
            RestorePoint::Latest | RestorePoint::Time(_) | RestorePoint::Index(_) | RestorePoint::Revision(_) => {
                commands.len()
            }
        };
        if wanted == 0 && !commands.is_empty() {
            return Ok(Flow::Stop);
        }
        let done = self.apply_commands(machine, position, &commands[..wanted], apply_entry)?;
        self.reached.entries += 1;
        self.reached.commands += done as u64;
        self.reached.left_out = (commands.len() - done) as u64;
        if let Some(last) = commands[..done].last() {
            self.reached.last_command_at = Some(last.proposed_at);
        }
        Ok(if self.reached.left_out > 0 { Flow::Stop } else { Flow::Continue })
    }

    /// Applies one entry's commands, stopping at the target revision if there is one. Returns how many were applied.
    fn apply_commands(
        &mut self,
        machine: &mut StateMachine,
        position: LogPosition,
        commands: &[Command],
        apply_entry: ApplyEntry<'_>,
    ) -> Result<usize, RebuildError> {
        if commands.is_empty() {
            machine.apply_blank(position);
            return Ok(0);
        }
        // To stop at a revision, apply the commands one by one: a single command can create or skip many revisions.
        let RestorePoint::Revision(wanted) = self.target else {
            apply_entry(machine, position, commands)?;
            return Ok(commands.len());
        };
        for (done, command) in commands.iter().enumerate() {
            let applied = machine.applied();
            let next = command.fault_revision(applied).unwrap_or(applied.mirrors.next_revision(applied.revision));
            if next > wanted {
                self.is_skipped = applied.revision < wanted;
                return Ok(done);
            }
            let Some(steps) = command.split_mirror_steps(applied.level) else {
                machine.apply_entry(position, std::slice::from_ref(command))?;
                continue;
            };
            for step in steps {
                if self.is_over(machine, position) {
                    return Ok(done);
                }
                if machine.apply_entry(position, &[step])?.iter().any(Result::is_err) {
                    break;
                }
            }
        }
        Ok(commands.len())
    }

    fn compare(&mut self, machine: &StateMachine, position: LogPosition, mark: StateMark) -> Result<(), RebuildError> {
        let applied = machine.applied();
        self.reached.compared += 1;
        if (applied.revision, applied.hash) == (mark.revision, mark.hash) {
            return Ok(());
        }
        Err(RebuildError::Mismatch {
            position,
            found: applied.hash,
            found_revision: applied.revision,
            expected: mark.hash,
            expected_revision: mark.revision,
        })
    }

    /// Checks that the restore point was reached, and publishes the state.
    fn finish(mut self, machine: &mut StateMachine) -> Result<(ReplaySummary, HashMismatches), RebuildError> {
        let applied = machine.applied();
        let position = applied.position.unwrap_or_default();
        let revision = applied.revision;
        let is_reached = match self.target {
            RestorePoint::Latest | RestorePoint::Time(_) => true,
            RestorePoint::Index(index) => position.index == index,
            RestorePoint::Revision(wanted) => revision == wanted || self.is_skipped,
        };
        if !is_reached {
            // Report a hash mismatch first: a wrong archived revision explains why the restore point was not reached.
            self.mismatches.check()?;
            return Err(RebuildError::Short { target: self.target, revision, index: position.index.get() });
        }
        self.reached.position = position;
        self.reached.revision = revision;
        self.reached.hash = applied.hash;
        machine.publish();
        Ok((self.reached, self.mismatches))
    }
}

/// A replay into a temporary state, for verification.
pub struct ScratchReplay {
    machine: StateMachine,
    replay: Replay,
}

impl ScratchReplay {
    /// Loads a snapshot file of this cluster into a new engine in `folder`, which must be empty or missing; blocks on
    /// the disk.
    ///
    /// # Errors
    /// [`RebuildError`].
    pub fn load(folder: &Path, cluster: ClusterId, snapshot: &Path) -> Result<Self, RebuildError> {
        let cache_bytes = SCRATCH_PAGES_BYTES;
        let pinned_bytes = SCRATCH_PAGES_BYTES as u64;
        let config = SledConfig { cache_bytes, pinned_bytes, ..SledConfig::default() };
        let engine = Arc::from(storage::open(folder, &config)?);
        let (machine, _) = load(engine, StateConfig::new(SCRATCH_OVERLAY_BYTES, 0), cluster, snapshot, None)?;
        Ok(Self { machine, replay: Replay::new(RestorePoint::Latest) })
    }

    /// Applies the next entry, or returns `false` if it was already applied. Runs a checkpoint if the write buffer is
    /// full, so it may block on the disk for a long time.
    ///
    /// # Errors
    /// [`RebuildError`]; the replay is then unusable.
    pub fn apply(&mut self, entry: &LogEntry) -> Result<bool, RebuildError> {
        let last = self.machine.applied().position.unwrap_or_default();
        let position = entry.position;
        if position == last || position.index < last.index {
            return Ok(false);
        }
        if !self.machine.has_capacity() {
            self.machine.checkpointer().run()?;
        }
        let step = decoded(Step::Entry(entry.clone()))?;
        self.replay.take(&mut self.machine, step, &mut |_| (), &mut apply_directly)?;
        Ok(true)
    }

    /// Compares the state with `mark`, which the archive records after the last applied entry. Returns that entry's
    /// position.
    ///
    /// # Errors
    /// [`RebuildError::Mismatch`].
    pub fn compare(&mut self, mark: StateMark) -> Result<LogPosition, RebuildError> {
        let position = self.machine.applied().position.unwrap_or_default();
        self.replay.compare(&self.machine, position, mark)?;
        Ok(position)
    }
}

#[cfg(test)]
mod tests;
