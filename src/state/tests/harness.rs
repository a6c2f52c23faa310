//! Test harness: a state machine on an in-memory engine, with a log for crash recovery.

use std::sync::Arc;

use bytes::Bytes;

use super::super::*;
use crate::state::command::{Command, Operation};
use crate::storage::{Engine, Error, MemoryEngine};
use crate::types::{Key, KeyRange, LeaseId, LogIndex, LogPosition, NodeId, Revision, Selector, Term, WallTime};

/// One entry of the log.
#[derive(Debug, Clone)]
pub(super) enum Entry {
    Commands(Vec<Command>),
    Blank,
    Membership(Bytes),
}

pub(super) fn position(index: usize) -> LogPosition {
    LogPosition { term: Term::new(1), leader: NodeId::new(1), index: LogIndex::new(index as u64) }
}

pub(super) fn key(bytes: impl AsRef<[u8]>) -> Key {
    Key::new(Bytes::copy_from_slice(bytes.as_ref())).unwrap()
}

pub(super) fn operation(operation: Operation) -> Command {
    Command { proposed_at: WallTime::ZERO, principal: Principal::Anonymous, request: None, operation }
}

pub(super) fn command(txn: Txn) -> Command {
    operation(Operation::Txn(txn))
}

pub(super) fn put_op(name: impl AsRef<[u8]>, value: impl Into<Bytes>) -> TxnOp {
    TxnOp::Put { key: key(name), value: value.into(), lease: LeaseId::ZERO }
}

pub(super) fn put(name: impl AsRef<[u8]>, value: impl Into<Bytes>) -> Command {
    command(Txn { success: vec![put_op(name, value)], ..Txn::default() })
}

pub(super) fn delete(name: impl AsRef<[u8]>) -> Command {
    command(Txn { success: vec![TxnOp::Delete { selector: Selector::Key(key(name)) }], ..Txn::default() })
}

/// A command that adds a backup target.
pub(super) fn declare(name: &str, declaration: impl Into<Bytes>) -> Command {
    operation(Operation::Target(TargetChange::Add { name: name.to_owned(), declaration: declaration.into() }))
}

pub(super) fn forget(name: &str) -> Command {
    operation(Operation::Target(TargetChange::Remove { name: name.to_owned() }))
}

/// The declaration of a backup target, read from the internal records.
pub(super) fn declared(view: &StateView, name: &str) -> Option<Bytes> {
    view.internal(InternalKey::Target(name)).unwrap()
}

pub(super) fn records(pinned: &PinnedState) -> Vec<VersionedRecord> {
    pinned.records().collect::<Result<_, _>>().unwrap()
}

pub(super) fn hash_of(records: &[VersionedRecord]) -> u128 {
    records.iter().fold(0, |sum, record| sum.wrapping_add(record.hash()))
}

/// A state machine with its engine and its log. `log[i]` has index `i`.
pub(super) struct Harness {
    pub(super) engine: MemoryEngine,
    pub(super) machine: StateMachine,
    pub(super) log: Vec<Entry>,
}

impl Harness {
    pub(super) fn new() -> Self {
        let engine = MemoryEngine::new();
        let machine = Self::open(&engine);
        Self { engine, machine, log: Vec::new() }
    }

    fn open(engine: &MemoryEngine) -> StateMachine {
        // A cache for a handful of records, so that it also evicts.
        let config = StateConfig { cache_bytes: 4096, ..StateConfig::default() };
        StateMachine::open(Arc::new(engine.clone()), config).unwrap()
    }

    /// Logs, applies and publishes an entry.
    pub(super) fn enter(&mut self, entry: Entry) -> Vec<Outcome> {
        self.log.push(entry);
        let outcomes = Self::apply(&mut self.machine, &self.log, self.log.len() - 1);
        self.machine.publish();
        outcomes
    }

    /// Logs and applies one command.
    pub(super) fn run(&mut self, command: Command) -> Outcome {
        self.enter(Entry::Commands(vec![command])).remove(0)
    }

    /// Logs and applies one command, which must succeed.
    pub(super) fn done(&mut self, command: Command) {
        self.run(command).unwrap();
    }

    fn apply(machine: &mut StateMachine, log: &[Entry], index: usize) -> Vec<Outcome> {
        match &log[index] {
            Entry::Commands(commands) => machine.apply_entry(position(index), commands).unwrap(),
            Entry::Blank => {
                machine.apply_blank(position(index));
                Vec::new()
            }
            Entry::Membership(membership) => {
                machine.apply_membership(position(index), membership.clone());
                Vec::new()
            }
        }
    }

    pub(super) fn checkpoint(&self) -> Result<CheckpointReport, Error> {
        self.machine.checkpointer().run()
    }

    /// Counts the existing keys of each new quota and applies the result, as a leader does.
    pub(super) fn count_quotas(&mut self) -> Vec<Outcome> {
        let reader = self.machine.reader();
        let quotas = reader.applied().quotas.clone();
        let count = |(prefix, since): (&Bytes, Revision)| {
            let range = KeyRange::prefix(prefix.clone()).unwrap();
            let bytes = reader.view_at(since).ok().map(|view| view.bytes(&range, || false).unwrap().unwrap());
            operation(Operation::Quota(QuotaChange::Count { prefix: prefix.clone(), since, bytes }))
        };
        let counted: Vec<_> = quotas.uncounted().map(count).collect();
        counted.into_iter().map(|command| self.run(command)).collect()
    }

    /// Runs physical compaction until it has no more work.
    pub(super) fn compact(&self) -> Result<(), Error> {
        let checkpointer = self.machine.checkpointer();
        while checkpointer.poll_work() == Some(Some(CheckpointWork::Compaction)) {
            checkpointer.compact()?;
        }
        Ok(())
    }

    /// Finds all gaps that the background sweep would find now.
    pub(super) fn sweep(&self) {
        while self.machine.checkpointer().sweep().unwrap() {}
    }

    /// Simulates a power loss that keeps the first `keep` unflushed batches, and reopens the state at its marker.
    pub(super) fn crash(&mut self, keep: usize) {
        self.engine.crash(keep);
        self.machine = Self::open(&self.engine);
    }

    /// Applies the log entries after the applied position.
    pub(super) fn replay(&mut self, mut after_each: impl FnMut(&StateMachine)) {
        let next = self.machine.applied().position.map_or(0, |position| position.index.get() as usize + 1);
        for index in next..self.log.len() {
            Self::apply(&mut self.machine, &self.log, index);
            self.machine.publish();
            after_each(&self.machine);
        }
    }

    pub(super) fn crash_and_replay(&mut self, keep: usize) {
        self.crash(keep);
        self.replay(|_| ());
    }

    /// Copies the state into a new engine, and continues with that engine.
    pub(super) fn restore(&mut self) {
        let engine = MemoryEngine::new();
        let pinned = self.machine.pin();
        super::super::load(&engine as &dyn Engine, pinned.applied(), pinned.records()).unwrap();
        self.engine = engine;
        self.machine = Self::open(&self.engine);
    }
}

impl StateView {
    /// The value of an internal record.
    pub(super) fn internal(&self, key: InternalKey<'_>) -> Result<Option<Bytes>, Error> {
        internal::get(&self.store.internal, key, self.internal_revision)
    }
}
