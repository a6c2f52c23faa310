//! Quota usage is exact, and equal on every node.
//!
//! Whenever a node's status is read, its quotas are compared with the reference. At the end, the reference is compared
//! with a listing. `acknowledged` checks which writes a quota rejects.

use std::collections::BTreeMap;

use bytes::Bytes;
use quorate::internals::node::NodeStatus;
use quorate::internals::state::command::{Command, Operation};
use quorate::internals::state::{Applied, Outcome, Quota, QuotaChange, Quotas, Rejection};
use quorate::types::{KeyRange, LogPosition, Term};

use super::Violation;
use super::reference::Reference;
use crate::sim::network::MachineIndex;

const NAME: &str = "quota usage is exact";

/// Coverage counters for the quotas in the committed log.
#[derive(Default)]
pub(super) struct QuotaEvents {
    /// The term in which each quota was declared whose usage is not counted yet.
    declared: BTreeMap<Bytes, Term>,
    counted: u64,
    counted_by_others: u64,
    refused: u64,
}

impl QuotaEvents {
    /// Quotas counted, those counted by a leader other than the one that declared them, and rejected writes.
    pub(super) fn counts(&self) -> (u64, u64, u64) {
        (self.counted, self.counted_by_others, self.refused)
    }

    pub(super) fn note(
        &mut self,
        position: LogPosition,
        command: &Command,
        outcome: Option<&Outcome>,
        applied: &Applied,
    ) {
        self.refused += u64::from(matches!(outcome, Some(Err(Rejection::QuotaExceeded { .. }))));
        match &command.operation {
            Operation::Quota(QuotaChange::Set { prefix, .. })
                if applied.quotas.uncounted().any(|(one, _)| one == prefix) =>
            {
                self.declared.entry(prefix.clone()).or_insert(position.term);
            }
            Operation::Quota(QuotaChange::Remove { prefix }) => drop(self.declared.remove(prefix)),
            Operation::Quota(QuotaChange::Count { prefix, .. }) => {
                let is_counted = applied.quotas.get(prefix).is_none_or(|quota| quota.used_bytes.is_some());
                if is_counted && let Some(term) = self.declared.remove(prefix) {
                    self.counted += 1;
                    self.counted_by_others += u64::from(term != position.term);
                }
            }
            _ => {}
        }
    }
}

pub(super) fn check(
    place: MachineIndex,
    status: &NodeStatus,
    quotas: &Quotas,
    reference: &Reference,
) -> Result<(), Violation> {
    let Some(expected) = status.applied_index.and_then(|index| reference.quotas_after(index.get())) else {
        return Ok(());
    };
    if quotas == expected {
        return Ok(());
    }
    let what = format!("machine {place} has {quotas:?} after entry {:?}, not {expected:?}", status.applied_index);
    Err(Violation::new(NAME, what))
}

/// Checks that every quota's usage is counted and matches a listing.
pub(super) fn counted(reference: &Reference) -> Result<(), Violation> {
    let newest = reference.len().checked_sub(1).and_then(|last| reference.after(last));
    let Some(view) = newest.and_then(|newest| reference.at(newest.revision)) else { return Ok(()) };
    for Quota { prefix, used_bytes, .. } in reference.quotas().iter() {
        let range = KeyRange::prefix(prefix.clone()).expect("it is the prefix of a key");
        let found = view.range(&super::history::all_of(range)).expect("memory does not fail").records;
        let bytes: usize = found.iter().map(|record| record.key.as_bytes().len() + record.value.len()).sum();
        if used_bytes != Some(bytes as u64) {
            let what = format!("{used_bytes:?} are counted of '{}', and {bytes} are there", prefix.escape_ascii());
            return Err(Violation::new(NAME, what));
        }
    }
    Ok(())
}
