//! The command that records that a replica has served wrong data.
//!
//! - The store skips the revisions that the replica has returned, and takes one more, which has no change. No client or
//!   mirror then waits for a revision that the true state lacks.
//! - That revision is kept, so that mirrors of this cluster find out even if the wrong member never returns.
//! - Feeds report a gap, because their progress may count the wrong replica's revisions.
//!
//! The command is a transaction of the cluster itself, with only a comparison of a reserved key, so every version can
//! decode it. Below [`Level::REPLICA_FAULTS`] it changes nothing.

use super::{Command, Compare, CompareOperator, CompareTarget, Operation, Txn};
use crate::state::access::caller::Principal;
use crate::state::level::Level;
use crate::state::mvcc::schema::Applied;
use crate::types::fencing::UNSEEN_REVISIONS;
use crate::types::{Key, Revision, WallTime};

const KEY: &str = "\0replica fault\0";

/// An upper bound on the revisions that a lost replica can have created since its last hash comparison.
const UNOBSERVED_REVISIONS: u64 = 200_000;

impl Command {
    /// Builds the command that records a replica fault. `returned` is the highest revision that the faulty replica is
    /// known to have served. If the replica `is_lost`, it may have served higher ones.
    pub(crate) fn replica_fault(returned: Revision, is_lost: bool) -> Self {
        let operator = if is_lost { CompareOperator::Greater } else { CompareOperator::Equal };
        let key = Key::new(KEY).expect("it is short and not empty");
        let compare = Compare { key, target: CompareTarget::ModRevision(returned), operator };
        let operation = Operation::Txn(Txn { compares: vec![compare], ..Txn::default() });
        Self { proposed_at: WallTime::ZERO, principal: Principal::System, request: None, operation }
    }

    /// The revision that a state skips to, if this is a [`Self::replica_fault`] that it has not recorded yet.
    pub(crate) fn fault_revision(&self, applied: &Applied) -> Option<Revision> {
        let (Operation::Txn(txn), Principal::System, None) = (&self.operation, &self.principal, &self.request) else {
            return None;
        };
        let [Compare { key, target: CompareTarget::ModRevision(returned), operator }] = &txn.compares[..] else {
            return None;
        };
        let is_fault = txn.success.is_empty() && txn.failure.is_empty() && key.as_bytes() == KEY;
        let next = applied.mirrors.next_revision(applied.revision);
        // Treat a `returned` revision that is far ahead as corrupt. Skipping to it could exhaust the revisions.
        let is_plausible = returned.get().saturating_sub(next.get()) < UNSEEN_REVISIONS;
        let is_new = applied.level >= Level::REPLICA_FAULTS && *returned >= applied.mirrors.fault_revision();
        let margin = if *operator == CompareOperator::Equal { 0 } else { UNOBSERVED_REVISIONS };
        (is_fault && is_plausible && is_new).then(|| next.max(Revision::new(returned.get().saturating_add(margin + 1))))
    }
}
