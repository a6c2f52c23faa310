//! Every node's state hash and compacted revision match the reference at the same entry, so no replica diverges
//! silently.
//!
//! This is checked whenever a node's status is read. A node that has applied entries not yet recorded as committed is
//! compared later.

use quorate::internals::node::NodeStatus;

use super::Violation;
use super::reference::{Reference, Summary};
use crate::sim::network::MachineIndex;

pub(super) fn check(place: MachineIndex, status: &NodeStatus, reference: &Reference) -> Result<(), Violation> {
    let Some(applied) = status.applied_index else { return Ok(()) };
    let Some(Summary { revision, hash, oldest, level }) = reference.after(applied.get()) else {
        let what = format!("machine {place} has applied {applied}, but only {} entries are committed", reference.len());
        return Err(Violation::new("applied before committed", what));
    };
    let expected = (revision, format!("{hash:032x}"), oldest, level);
    let found = (status.revision, status.state_hash.clone(), status.compacted_revision, status.levels.level);
    if found == expected {
        return Ok(());
    }
    Err(Violation::new("state hash", format!("machine {place} has {found:?} after entry {applied}, not {expected:?}")))
}
