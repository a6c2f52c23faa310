//! The reference state: the product's state machine, applied to the committed log without faults.
//!
//! It gives the outcome, revision and hash after every committed entry, and the state at every revision. A write that
//! appears in the log again must change nothing and get its first response. The reference tracks the compacted revision
//! but keeps all history, so compaction must change nothing else. The state machine itself is tested by its golden
//! scripts and its model test.

use std::collections::BTreeMap;
use std::slice;
use std::sync::Arc;

use bytes::Bytes;
use quorate::internals::raft::types::Payload;
use quorate::internals::state::command::{Command, Operation};
use quorate::internals::state::{
    Level, Mirrors, Quotas, Reply, RequestId, StateConfig, StateMachine, StateView, TxnReply, VersionedRecord,
};
use quorate::types::{LeaseId, LogPosition, Revision};

use super::Violation;
use super::committed_log::CommittedLog;
use super::quotas::QuotaEvents;
use crate::storage::MemoryEngine;

/// A write in the committed log.
pub(crate) struct Applied {
    pub(crate) index: u64,
    /// `None` if the state machine refused it.
    pub(crate) reply: Option<TxnReply>,
}

/// A committed command that the state machine has accepted, and the state after it.
pub(super) struct Accepted {
    pub(super) index: u64,
    pub(super) command: Command,
    pub(super) revision: Revision,
    pub(super) level: Level,
    pub(super) mirrors: Mirrors,
}

/// The figures by which two states are compared.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Summary {
    pub(crate) revision: Revision,
    pub(crate) hash: u128,
    /// The oldest revision that can be read.
    pub(crate) oldest: Revision,
    pub(crate) level: Level,
}

/// The state that all nodes should have.
pub(crate) struct Reference {
    machine: StateMachine,
    /// The committed writes, by operation id.
    writes: BTreeMap<u64, Applied>,
    /// The state after each entry.
    after: Vec<Summary>,
    /// The oldest revision that nodes can read, and how often that changed.
    oldest: Revision,
    compactions: u64,
    /// The quotas after each entry.
    quotas: Vec<Quotas>,
    events: QuotaEvents,
    /// The revisions at which leases expired, until `take_expired` drains them.
    expiries: Vec<Revision>,
    /// The number of retries of applied writes.
    repeated: u64,
    /// Drained by `take_accepted`.
    accepted: Vec<Accepted>,
}

impl Reference {
    pub(super) fn new() -> Self {
        let config = StateConfig::new(64 << 20, 0);
        let machine = StateMachine::open(Arc::new(MemoryEngine::new()), config).expect("an empty engine opens");
        Self {
            machine,
            writes: BTreeMap::new(),
            after: Vec::new(),
            oldest: Revision::ZERO,
            compactions: 0,
            quotas: Vec::new(),
            events: QuotaEvents::default(),
            expiries: Vec::new(),
            repeated: 0,
            accepted: Vec::new(),
        }
    }

    /// Applies the entries committed since the last call.
    pub(super) fn follow(&mut self, committed_log: &CommittedLog) -> Result<(), Violation> {
        while let Some(entry) = committed_log.get(self.after.len() as u64) {
            let position = LogPosition::from(entry.log_id);
            match &entry.payload {
                Payload::Blank => self.machine.apply_blank(position),
                Payload::Membership(_) => self.machine.apply_membership(position, Bytes::new()),
                Payload::Normal(batch) => {
                    let commands = batch.commands().map_err(|error| Violation::new("log", error.to_string()))?;
                    for command in &commands {
                        let reply = self.apply(position, command)?;
                        if let Some(request) = &command.request {
                            self.note(request, Applied { index: position.index.get(), reply })?;
                        }
                    }
                }
            }
            let applied = self.machine.publish();
            let (oldest, level) = (self.oldest, applied.level);
            self.quotas.push(applied.quotas.clone());
            self.after.push(Summary { revision: applied.revision, hash: applied.hash, oldest, level });
            if !self.machine.has_capacity() {
                self.machine.checkpointer().run().expect("memory does not fail");
            }
        }
        Ok(())
    }

    /// Records the result of a write, and checks that a retry gets the first result.
    fn note(&mut self, request: &RequestId, applied: Applied) -> Result<(), Violation> {
        let id = u64::try_from(request.fingerprint).unwrap_or(u64::MAX);
        // A rejected attempt had no effect.
        let before = self.writes.get(&id).filter(|before| before.reply.is_some());
        let Some(before) = before else {
            self.writes.insert(id, applied);
            return Ok(());
        };
        self.repeated += 1;
        if before.reply == applied.reply {
            return Ok(());
        }
        let what = format!("write {id} is applied in entry {} and again in {}", before.index, applied.index);
        Err(Violation::new("no write applied twice", what))
    }

    /// Applies a command. Returns the reply if it is a transaction.
    fn apply(&mut self, position: LogPosition, command: &Command) -> Result<Option<TxnReply>, Violation> {
        if let Operation::Compact(revision) = command.operation {
            let applied = self.machine.applied();
            if applied.level >= Level::COMPACTION && (self.oldest.next()..=applied.revision).contains(&revision) {
                self.oldest = revision;
                self.compactions += 1;
            }
            return Ok(None);
        }
        let before = self.machine.applied().revision;
        let outcomes = self.machine.apply_entry(position, slice::from_ref(command)).map_err(|error| {
            // The engine is in memory and has no faults, so the command is the cause.
            let command: String = format!("{:?}", command.operation).chars().take(300).collect();
            Violation::new("no command makes apply fail", format!("entry {}: {error}: {command}", position.index))
        })?;
        let revision = self.machine.applied().revision;
        if matches!(command.operation, Operation::Expire { .. }) && revision > before {
            self.expiries.push(revision);
        }
        let outcome = outcomes.into_iter().next();
        self.events.note(position, command, outcome.as_ref(), self.machine.applied());
        if matches!(outcome, Some(Ok(_))) {
            let (level, mirrors) = (self.newest().1, self.mirrors().clone());
            let (index, command) = (position.index.get(), command.clone());
            self.accepted.push(Accepted { index, command, revision, level, mirrors });
        }
        Ok(match outcome {
            Some(Ok(Reply::Txn(reply))) => Some(reply),
            _ => None,
        })
    }

    /// The commands that were accepted since this was last called.
    pub(super) fn take_accepted(&mut self) -> Vec<Accepted> {
        std::mem::take(&mut self.accepted)
    }

    pub(super) fn mirrors(&self) -> &Mirrors {
        &self.machine.applied().mirrors
    }

    /// The leases that expired since the last call, except those without keys.
    pub(super) fn take_expired(&mut self) -> Vec<LeaseId> {
        let of = |revision: Revision| {
            let view = self.at(Revision::new(revision.get() - 1)).expect("it was there before");
            let lease = move |change: VersionedRecord| {
                view.get(&change.key).expect("memory does not fail").expect("what is deleted was there").meta.lease
            };
            self.changes(revision, revision).into_iter().map(lease)
        };
        let expired = self.expiries.iter().copied().flat_map(of).collect();
        self.expiries.clear();
        expired
    }

    /// The changes from a revision to another one, both included.
    pub(super) fn changes(&self, from: Revision, to: Revision) -> Vec<VersionedRecord> {
        let mut changes = self.machine.reader().changes(from, to, usize::MAX).expect("memory does not fail");
        // Watches and feeds keep key order.
        changes.sort_by_key(|change| (change.revision, change.key.clone()));
        changes
    }

    /// The number of retries of applied writes.
    pub(super) fn repeated(&self) -> u64 {
        self.repeated
    }

    /// The newest revision, and the format level.
    pub(super) fn newest(&self) -> (Revision, Level) {
        let applied = self.machine.applied();
        (applied.revision, applied.level)
    }

    pub(super) fn write(&self, id: u64) -> Option<&Applied> {
        self.writes.get(&id)
    }

    /// The oldest revision that nodes can read.
    pub(super) fn oldest(&self) -> Revision {
        self.oldest
    }

    pub(super) fn has_empty_revision(&self) -> bool {
        let first = Revision::new(1);
        self.machine.applied().revision >= first && self.changes(first, first).is_empty()
    }

    pub(super) fn compactions(&self) -> u64 {
        self.compactions
    }

    /// The quotas after an entry; `None` if it is not committed.
    pub(super) fn quotas_after(&self, index: u64) -> Option<&Quotas> {
        self.quotas.get(usize::try_from(index).ok()?)
    }

    /// The quotas after the last committed entry.
    pub(super) fn quotas(&self) -> &Quotas {
        &self.machine.applied().quotas
    }

    pub(super) fn quota_events(&self) -> &QuotaEvents {
        &self.events
    }

    /// The state after an entry; `None` if it is not committed.
    pub(crate) fn after(&self, index: u64) -> Option<Summary> {
        self.after.get(usize::try_from(index).ok()?).copied()
    }

    /// The number of applied entries.
    pub(crate) fn len(&self) -> u64 {
        self.after.len() as u64
    }

    /// The state at a revision; `None` if there is none yet.
    pub(crate) fn at(&self, revision: Revision) -> Option<StateView> {
        self.machine.reader().view_at(revision).ok()
    }
}
