//! State machine safety: an entry that one node commits at an index is the committed entry on every node, forever.
//!
//! This file collects the log that all nodes must apply. `reference` applies it.

use quorate::internals::raft::types::{Entry, Membership, Payload};
use quorate::types::LogPosition;

use super::{NodeLog, Violation, next};
use crate::sim::network::MachineIndex;

const NAME: &str = "state machine safety";

/// The committed log, from index 0.
#[derive(Default)]
pub(super) struct CommittedLog {
    entries: Vec<Entry>,
    /// The indexes of membership entries.
    memberships: Vec<usize>,
}

impl CommittedLog {
    pub(super) fn len(&self) -> u64 {
        self.entries.len() as u64
    }

    pub(super) fn get(&self, index: u64) -> Option<&Entry> {
        self.entries.get(usize::try_from(index).ok()?)
    }

    pub(super) fn last(&self) -> Option<LogPosition> {
        self.entries.last().map(|entry| entry.log_id.into())
    }

    /// How often the members were changed.
    pub(super) fn memberships(&self) -> usize {
        self.memberships.len()
    }

    /// The members as of an entry.
    pub(super) fn membership_at(&self, index: u64) -> Option<&Membership> {
        let before = self.memberships.partition_point(|at| *at as u64 <= index);
        let at = *self.memberships.get(before.checked_sub(1)?)?;
        match &self.entries.get(at)?.payload {
            Payload::Membership(membership) => Some(membership),
            Payload::Blank | Payload::Normal(_) => None,
        }
    }

    /// Records that a node considers all entries up to `upto` committed.
    pub(super) fn committed(
        &mut self,
        place: MachineIndex,
        logs: &[NodeLog],
        upto: LogPosition,
    ) -> Result<(), Violation> {
        for index in self.len()..next(Some(upto)) {
            // A node that was given a snapshot does not have the entries itself.
            let of = |log: &NodeLog| log.entries.get(&index).cloned();
            let elsewhere =
                || logs.iter().filter(|log| log.committed.is_some_and(|c| c.index.get() >= index)).find_map(of);
            let Some(entry) = of(&logs[place]).or_else(elsewhere) else {
                let what = format!("machine {place} considers {upto} committed, and nobody has entry {index}");
                return Err(Violation::new(NAME, what));
            };
            if let Payload::Membership(next) = &entry.payload {
                let (before, after) =
                    (self.membership_at(index).map(Membership::get_joint_config), next.get_joint_config());
                if before.is_some_and(|before| !before.iter().any(|voters| after.contains(voters))) {
                    let what = format!("entry {index} changes {before:?} to {after:?}");
                    return Err(Violation::new("voters change by joint consensus", what));
                }
                self.memberships.push(self.entries.len());
            }
            self.entries.push(entry);
        }
        let known = self.get(upto.index.get()).map(|entry| LogPosition::from(entry.log_id));
        if known == Some(upto) {
            return Ok(());
        }
        let what = format!("machine {place} considers {upto} committed, where {known:?} is");
        Err(Violation::new(NAME, what))
    }

    /// Checks a node's truncation of the entries after `keep`.
    pub(super) fn truncated(
        &self,
        place: MachineIndex,
        log: &NodeLog,
        keep: Option<LogPosition>,
    ) -> Result<(), Violation> {
        // Check only against the node's own commit index: those of other nodes may be newer than its log.
        let Some(committed) = log.committed.filter(|committed| Some(*committed) > keep) else { return Ok(()) };
        let what = format!("machine {place} truncates after {keep:?}, but {committed} is committed");
        Err(Violation::new(NAME, what))
    }
}
