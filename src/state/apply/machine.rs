//! The single writer: applies log entries in order.
//!
//! The same entries give the same outcomes, revision and hash on every replica and after every crash, regardless of
//! checkpoints. This code reads no clock, random number or environment. Readers see applied entries after
//! [`StateMachine::publish`].

mod adopt;
mod salvage;

use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;

use super::txn::{self, commit_effects};
use crate::state::access::caller::Principal;
use crate::state::access::{authorize, users};
use crate::state::command::rejection::{Rejection, TxnAbort};
use crate::state::command::{ChangeOrder, Command, Operation, Outcome, Reply, Txn};
use crate::state::config::StateConfig;
use crate::state::disk::checkpoint::Checkpointer;
use crate::state::disk::compaction::CompactionState;
use crate::state::disk::pinned::PinnedState;
use crate::state::disk::value_origins::ValueOrigins;
use crate::state::internal;
use crate::state::internal::internal_keys::{InternalChanges, InternalKey};
use crate::state::internal::{backup_directories, leases, mirrors, responses};
use crate::state::level::Level;
use crate::state::mvcc::schema::Applied;
use crate::state::mvcc::space::RecordSpace;
use crate::state::mvcc::store::Store;
use crate::state::read::past_reads::PastReads;
use crate::state::read::reader::StateReader;
use crate::storage::{Engine, Error, Section};
use crate::types::{LogPosition, Revision, Term, WallTime};

/// The cache size for internal records is the cache size for user records divided by this.
const INTERNAL_CACHE_DIVISOR: usize = 8;

impl Applied {
    /// Raises the format level. A level that is not higher changes nothing.
    fn raise(&mut self, level: Level, at: WallTime) {
        if self.level < Level::COMPACTION && level >= Level::COMPACTION {
            // The first sample of the timeline covers everything that was written before this level.
            let revision = self.revision;
            self.timeline.note(at, revision, 0);
        }
        self.level = self.level.max(level);
    }

    /// Advances the compaction revision. From [`Level::CHECKED_APPLY`] on, a revision that is already compacted is
    /// rejected, as etcd's clients expect.
    fn compact(&mut self, revision: Revision) -> Result<(), Rejection> {
        if self.level < Level::COMPACTION {
            return Err(Rejection::LevelTooLow { level: self.level, needed: Level::COMPACTION });
        }
        if revision > self.revision {
            return Err(Rejection::NotWritten { requested: revision, newest: self.revision });
        }
        if self.level >= Level::CHECKED_APPLY && self.compacted > Revision::ZERO && revision <= self.compacted {
            return Err(Rejection::Compacted { requested: revision, oldest: self.compacted });
        }
        let oldest = self.compacted.max(revision);
        self.compacted = oldest;
        self.timeline.forget_before(oldest);
        Ok(())
    }
}

impl Command {
    /// Whether this command moves an empty store from revision 0 to 1, where an empty etcd starts. From
    /// [`Level::CHECKED_APPLY`] on, an empty transaction by the system principal without an idempotency key does so.
    fn takes_first_revision(&self, txn: &Txn) -> bool {
        self.principal == Principal::System && self.request.is_none() && *txn == Txn::default()
    }
}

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

/// Writes the named backup targets to internal records, if the format level has those.
fn store_targets<'a>(
    internal: &RecordSpace,
    applied: &mut Applied,
    names: impl IntoIterator<Item = &'a str>,
) -> Result<(), Error> {
    if applied.level < Level::INTERNAL_RECORDS {
        return Ok(());
    }
    let mut changes = InternalChanges::default();
    for name in names {
        changes.set(InternalKey::Target(name), applied.targets.get(name).cloned());
    }
    internal::change(internal, applied, changes)
}

/// Applies one command.
///
/// The outer error is a failure of the local disk, and stops this node. A fault in the command is a [`Rejection`]
/// inside the [`Outcome`].
fn apply_command(store: &Store, applied: &mut Applied, term: Term, command: &Command) -> Result<Outcome, Error> {
    // Authorize before a stored response is looked up, because that discloses what the transaction read.
    if let Err(rejection) = TxnAbort::split(authorize::at_apply(store, applied, command))? {
        return Ok(Err(rejection));
    }
    if let Err(rejection) = command.operation.check_storable(applied.level) {
        return Ok(Err(rejection));
    }
    let outcome = match &command.operation {
        Operation::OrderedTxn(_) if applied.level < Level::ORDERED_TXNS => {
            Err(Rejection::LevelTooLow { level: applied.level, needed: Level::ORDERED_TXNS })
        }
        Operation::Txn(txn) | Operation::OrderedTxn(txn) => {
            return Ok(match write(store, applied, command, txn)? {
                Err(rejection) if applied.level >= Level::CHECKED_APPLY => {
                    Err(applied.users.redact(&command.principal, rejection))
                }
                outcome => outcome,
            });
        }
        Operation::Target(change) => {
            let outcome = applied.targets.apply(change);
            if outcome.is_ok() {
                store_targets(&store.internal, applied, [change.name()])?;
            }
            outcome
        }
        Operation::BackupDirectory { url, id, replaces } => {
            backup_directories::record(&store.internal, applied, url, *id, *replaces)?
        }
        Operation::Raise(level) => {
            let before = applied.level;
            applied.raise(*level, command.proposed_at);
            if before < Level::INTERNAL_RECORDS {
                let targets = applied.targets.clone();
                store_targets(&store.internal, applied, targets.iter().map(|(name, _)| name))?;
            }
            Ok(())
        }
        Operation::Compact(revision) => applied.compact(*revision),
        Operation::Quota(change) => applied.change_quotas(change),
        Operation::Users(change) => {
            users::apply(&store.internal, applied, change, &command.principal, command.proposed_at)?
        }
        Operation::Mirror(change) => mirrors::apply(store, applied, change, command.proposed_at)?,
        // Ignore an expiry that a deposed leader detected: it has not seen the keep-alives since its term ended.
        Operation::Expire { term: detected_in, .. } if *detected_in != term => Ok(()),
        Operation::Expire { leases, turn, .. } => match leases::expire(store, applied, leases, *turn)? {
            Ok(effects) => commit_effects(store, applied, effects, command.proposed_at).map(drop).map(Ok)?,
            Err(rejection) => Err(rejection),
        },
    };
    Ok(outcome.map(|()| Reply::Done))
}

/// Applies a transaction, unless it is a retry of one that was already applied.
fn write(store: &Store, applied: &mut Applied, command: &Command, txn: &Txn) -> Result<Outcome, Error> {
    if applied.revision == Revision::ZERO && applied.level >= Level::CHECKED_APPLY && command.takes_first_revision(txn)
    {
        applied.revision = Revision::new(1);
    }
    if let Some(revision) = command.fault_revision(applied) {
        applied.revision = revision;
        mirrors::record_fault(store, applied)?;
    }
    let (request, past_reads) = match command.request.as_ref().map(|request| PastReads::detach(request, applied.level))
    {
        Some(Ok((request, past_reads))) => (Some(request), past_reads),
        Some(Err(rejection)) => return Ok(Err(rejection)),
        None => (None, PastReads::default()),
    };
    if let Some(request) = &request
        && let Some(stored) = responses::find_outcome(&store.internal, applied, &command.principal, request)?
    {
        return Ok(stored.map(Reply::Txn));
    }
    let order =
        if let Operation::OrderedTxn(_) = command.operation { ChangeOrder::AsWritten } else { ChangeOrder::ByKey };
    let mut effects = match txn::execute(store, txn, applied, &command.principal, order)? {
        Ok(effects) => effects,
        Err(rejection) => return Ok(Err(rejection)),
    };
    if let Some(request) = &request {
        effects.reply = past_reads.complete(effects.reply);
        let internal = &mut effects.internal;
        if let Err(rejection) = responses::store(&store.internal, applied, command, request, &effects.reply, internal)?
        {
            return Ok(Err(rejection));
        }
    }
    store.count_copies(command, &effects);
    commit_effects(store, applied, effects, command.proposed_at).map(|reply| Ok(Reply::Txn(reply)))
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
    #[must_use]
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
    pub fn skip_to(&mut self, revision: Revision) {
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
    pub fn pause_mirrors(&mut self) -> Result<(), Error> {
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
    /// ([`Self::wait_for_capacity`]).
    #[must_use]
    pub fn has_capacity(&self) -> bool {
        // No checkpoint runs until an interrupted entry is complete.
        self.interrupted.is_some() || self.store.limited_overlay_bytes() < self.store.config.overlay_bytes_hard
    }

    /// Blocks until the overlay is below its hard limit. Returns `false` if the checkpointer was closed.
    #[must_use]
    pub fn wait_for_capacity(&self) -> bool {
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
    #[must_use]
    pub fn reader(&self) -> StateReader {
        StateReader::new(Arc::clone(&self.store))
    }

    /// The checkpointer, which moves the overlay to the engine. Run it on its own thread.
    #[must_use]
    pub fn checkpointer(&self) -> Checkpointer {
        Checkpointer::new(Arc::clone(&self.store))
    }

    /// Pins the state of [`Self::applied`]. It does not change with later writes and checkpoints.
    #[must_use]
    pub fn pin(&self) -> PinnedState {
        let keys =
            if self.interrupted.is_some() { Default::default() } else { self.store.users.layers().total.clone() };
        PinnedState::new(Arc::clone(&self.store), keys, || self.applied.clone())
    }
}
