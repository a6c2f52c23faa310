//! The single writer: applies log entries in order.
//!
//! The same entries give the same outcomes, revision and hash on every replica and after every crash, regardless of
//! checkpoints. This code reads no clock, random number or environment. Readers see applied entries after
//! [`StateMachine::publish`].

mod adopt;

use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;

use crate::state::access::{authorize, users};
use crate::state::command::rejection::TxnAbort;
use crate::state::command::replicated::ApplyContext;
use crate::state::command::{Command, Outcome};
use crate::state::disk::checkpoint::Checkpointer;
use crate::state::disk::compaction::CompactionState;
use crate::state::disk::pinned::PinnedState;
use crate::state::disk::value_origins::ValueOrigins;
use crate::state::internal;
use crate::state::internal::{leases, mirrors};
use crate::state::level::Level;
use crate::state::mvcc::schema::Applied;
use crate::state::mvcc::space::RecordSpace;
use crate::state::mvcc::store::{StateConfig, Store};
use crate::state::read::reader::StateReader;
use crate::storage::{Engine, Error, Section};
use crate::types::{LogPosition, Revision, Term};

/// The cache size for internal records is the cache size for user records divided by this.
const INTERNAL_CACHE_DIVISOR: usize = 8;

/// Whether a valid state may have no record at its newest revision. Compaction may have removed a tombstone, or a
/// restore may have bumped the revision. Revision 1 and the revision of a replica `fault` may also exist without a
/// write.
pub(in crate::state) fn may_lack_newest_record(
    revision: Revision,
    compacted: Revision,
    fault: Revision,
    level: Level,
) -> bool {
    compacted >= revision || revision == fault || (revision == Revision::new(1) && level >= Level::CHECKED_APPLY)
}

/// Applies one command.
///
/// The outer error is a failure of the local disk, and stops this node. A fault in the command is a rejection inside
/// the [`Outcome`].
fn apply_command(store: &Store, applied: &mut Applied, term: Term, command: &Command) -> Result<Outcome, Error> {
    // Authorize before a stored response is looked up, because that discloses what the transaction read.
    let authorized = authorize::at_apply(store, applied, command);
    TxnAbort::split(authorized.and_then(|()| command.operation.apply(ApplyContext { store, applied, command, term })))
}

/// The replicated state machine.
pub struct StateMachine {
    store: Arc<Store>,
    applied: Applied,
    interrupted: Option<Box<InterruptedEntry>>,
}

/// An entry with a command that needs a corrupt value. That command has changed nothing, because it reads before it
/// writes. The records of the earlier ones are in the overlay, above the revision that readers see.
struct InterruptedEntry {
    position: LogPosition,
    /// The state after those commands, and their outcomes.
    applied: Applied,
    outcomes: Vec<Outcome>,
}

impl StateMachine {
    /// Opens the state at the engine's durable marker, or an empty state if there is none. Records above the marker,
    /// which an interrupted checkpoint left, stay invisible until they are applied again.
    ///
    /// # Errors
    /// The disk failed, or the marker is corrupt or from an older or newer program.
    pub fn open(engine: Arc<dyn Engine>, mut config: StateConfig) -> Result<Self, Error> {
        let mut applied = Applied::of(&*engine)?.unwrap_or_default();
        // With a hard limit below the soft one, no checkpoint would ever free memory.
        config.overlay_bytes_hard = config.overlay_bytes_hard.max(config.overlay_bytes_soft);
        let section = Arc::new(Section::new(Arc::clone(&engine), internal::SECTION));
        let spaces = [
            RecordSpace::new(engine, config.cache_bytes),
            RecordSpace::new(section, config.cache_bytes / INTERNAL_CACHE_DIVISOR),
        ];
        if applied.level >= Level::INTERNAL_RECORDS {
            applied.targets = internal::targets(&spaces[1], applied.internal.turn)?;
        }
        if applied.level >= Level::USERS {
            applied.users = users::load(&spaces[1], applied.internal.turn)?;
        }
        if applied.level >= Level::MIRRORS {
            applied.mirrors = mirrors::load(&spaces[1], applied.internal.turn)?;
        }
        let lease_count = leases::count(&spaces[1], applied.internal.turn)?;
        let compaction = CompactionState::open(&spaces, &applied)?;
        let store = Arc::new_cyclic(|own| Store::new(spaces, config, &applied, compaction, own.clone()));
        store.lease_count.store(lease_count, Ordering::Relaxed);
        Ok(Self { store, applied, interrupted: None })
    }

    /// The state after the last applied entry.
    pub fn applied(&self) -> &Applied {
        &self.applied
    }

    /// Applies one entry of commands, in order; each that changes something takes the next revision.
    ///
    /// # Errors
    /// The local disk failed. Drop the machine then, and open the engine again.
    pub fn apply_entry(&mut self, position: LogPosition, commands: &[Command]) -> Result<Vec<Outcome>, Error> {
        self.apply_logged(position, commands, ValueOrigins::default())
    }

    /// Like [`Self::apply_entry`], with the locations of long values in the log, so that they need not be copied.
    ///
    /// After an error that is a [corrupt value](Error::corrupt_value), call it again with the same entry. It continues
    /// at the command that failed.
    pub(crate) fn apply_logged(
        &mut self,
        position: LogPosition,
        commands: &[Command],
        origins: ValueOrigins,
    ) -> Result<Vec<Outcome>, Error> {
        let soft = self.store.config.overlay_bytes_soft;
        let mut outcomes = Vec::with_capacity(commands.len());
        let mut boundary = self.store.boundary.lock();
        // Checked after taking the lock. Otherwise a layer could be frozen in between, and the next one outgrow its
        // limit without waking the checkpointer.
        let was_below_limit = self.store.active_bytes() < soft;
        let resumes = self.interrupted.is_some();
        if let Some(entry) = self.interrupted.take() {
            assert_eq!(entry.position, position, "an interrupted entry is applied next");
            self.applied = entry.applied;
            outcomes = entry.outcomes;
        }
        for command in &commands[outcomes.len()..] {
            match apply_command(&self.store, &mut self.applied, position.term, command) {
                Err(error) if error.corrupt_value().is_some() => {
                    let applied = std::mem::replace(&mut self.applied, boundary.clone());
                    self.interrupted = Some(Box::new(InterruptedEntry { position, applied, outcomes }));
                    self.store.is_within_entry.store(true, Ordering::Relaxed);
                    return Err(error);
                }
                outcome => outcomes.push(outcome?),
            }
        }
        self.store.is_within_entry.store(false, Ordering::Relaxed);
        if self.applied.level >= Level::LINKED_VALUES && !origins.is_empty() {
            self.store.users.note_origins(boundary.revision, origins);
        }
        self.applied.position = Some(position);
        boundary.clone_from(&self.applied);
        drop(boundary);
        if resumes || was_below_limit && self.store.active_bytes() >= soft {
            self.store.wake();
        }
        Ok(outcomes)
    }

    /// Applies an entry that changes nothing.
    pub fn apply_blank(&mut self, position: LogPosition) {
        self.applied.position = Some(position);
        self.store.boundary.lock().clone_from(&self.applied);
    }

    /// Applies a change of membership.
    pub fn apply_membership(&mut self, position: LogPosition, membership: Bytes) {
        self.applied.position = Some(position);
        self.applied.membership = membership;
        self.store.boundary.lock().clone_from(&self.applied);
    }

    /// Jumps to a later revision and compacts history below it. A state taken from another cluster needs this, so that
    /// no revision has two meanings. Does nothing if the revision is not later.
    pub(crate) fn skip_to(&mut self, revision: Revision) {
        if revision > self.applied.revision {
            self.applied.revision = revision;
            self.applied.compacted = revision;
            self.store.boundary.lock().clone_from(&self.applied);
        }
    }

    /// Pauses all mirrors and feeds, so that a restored or recovered cluster does not act in place of the original.
    ///
    /// # Errors
    /// The local disk failed.
    pub(crate) fn pause_mirrors(&mut self) -> Result<(), Error> {
        let mut boundary = self.store.boundary.lock();
        mirrors::pause_all(&self.store, &mut self.applied)?;
        boundary.clone_from(&self.applied);
        Ok(())
    }

    /// Makes everything applied so far visible to readers, at once.
    pub fn publish(&mut self) -> Arc<Applied> {
        let applied = Arc::new(self.applied.clone());
        let before = self.store.published.swap(Arc::clone(&applied));
        if before.removable_revision() < applied.removable_revision() {
            self.store.end_read_epoch(applied.removable_revision());
        }
        if before.internal.revision() < applied.internal.revision() {
            self.store.release_internal_history();
        }
        applied
    }

    /// Whether the overlay is below its hard limit. If not, apply nothing until a checkpoint has freed memory
    /// (`wait_for_capacity`).
    pub fn has_capacity(&self) -> bool {
        // No checkpoint runs until an interrupted entry is complete.
        self.interrupted.is_some() || self.store.limited_overlay_bytes() < self.store.config.overlay_bytes_hard
    }

    /// Blocks until the overlay is below its hard limit. Returns `false` if the checkpointer was closed.
    pub(crate) fn wait_for_capacity(&self) -> bool {
        let mut signal = self.store.signal.lock();
        while !self.has_capacity() {
            if signal.closed {
                return false;
            }
            self.store.signalled.wait(&mut signal);
        }
        true
    }

    /// A handle for reading the published state.
    pub fn reader(&self) -> StateReader {
        StateReader::new(Arc::clone(&self.store))
    }

    /// The checkpointer, which moves the overlay to the engine. Run it on its own thread.
    pub fn checkpointer(&self) -> Checkpointer {
        Checkpointer::new(Arc::clone(&self.store))
    }

    /// Pins the state of [`Self::applied`]. It does not change with later writes and checkpoints.
    pub fn pin(&self) -> PinnedState {
        let keys =
            if self.interrupted.is_some() { Default::default() } else { self.store.users.layers().total.clone() };
        PinnedState::new(Arc::clone(&self.store), keys, || self.applied.clone())
    }
}
