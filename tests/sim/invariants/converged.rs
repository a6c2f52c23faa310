//! Once all faults have ended, all members serve, have applied the same entries, and have the same state.
//!
//! A violation names the member. Machines that are not members are ignored.

use quorate::internals::node::{NodeStatus, Role};

use super::Violation;
use crate::sim::network::MachineIndex;

/// Whether these nodes are ready, with one leader and equal states.
pub(crate) fn is_converged(nodes: &[(MachineIndex, NodeStatus)]) -> bool {
    let Some((_, first)) = nodes.first() else { return false };
    let leaders = nodes.iter().filter(|(_, status)| status.role == Role::Leader).count();
    leaders == 1
        && nodes.iter().all(|(_, status)| {
            status.applied_index == first.applied_index
                && status.state_hash == first.state_hash
                && status.readiness.is_ok()
                && status.leader.is_some()
        })
}

/// Like [`is_converged`], but returns a violation that describes each node.
pub(crate) fn check_converged(nodes: &[(MachineIndex, NodeStatus)], steps: u64) -> Result<(), Violation> {
    if is_converged(nodes) {
        return Ok(());
    }
    let states: Vec<_> = nodes
        .iter()
        .map(|(place, status)| {
            let leader = status.leader.as_ref().map(|(id, _)| *id);
            let (applied, ready) = (status.applied_index, &status.readiness);
            format!(
                "machine {place}: {:?} in term {}, leader {leader:?}, applied {applied:?}, {ready:?}",
                status.role, status.term
            )
        })
        .collect();
    let what = format!("after {steps} steps without faults: {}", states.join("; "));
    Err(Violation::new("convergence", what))
}
