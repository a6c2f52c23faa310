//! [`ReplicaFault`]: the operation that records that a replica has served wrong data.
//!
//! - The store skips the revisions that the replica has returned, and takes one more, which has no change. No client or
//!   mirror then waits for a revision that the true state lacks.
//! - That revision is kept, so that mirrors of this cluster find out even if the wrong member never returns.
//! - Feeds report a gap, because their progress may count the wrong replica's revisions.

use super::rejection::TxnAbort;
use super::replicated::{ApplyContext, Replicated};
use super::{Reply, Txn};
use crate::state::internal::mirrors;
use crate::state::level::Level;
use crate::state::mvcc::schema::Applied;
use crate::types::Revision;
use crate::types::fencing::UNSEEN_REVISIONS;

/// An upper bound on the revisions that a lost replica can have created since its last hash comparison.
const UNOBSERVED_REVISIONS: u64 = 200_000;

/// The fault of a replica. Only the cluster itself can propose it, and without an idempotency key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ReplicaFault {
    /// The highest revision that the replica is known to have served.
    pub returned: Revision,
    /// Whether the replica is lost, and so may have served higher revisions.
    pub is_lost: bool,
}

impl ReplicaFault {
    /// The revision that a state skips to, if it has not recorded this fault yet.
    pub(super) fn skips_to(self, applied: &Applied) -> Option<Revision> {
        let returned = self.returned.get();
        let next = applied.mirrors.next_revision(applied.revision);
        // Treat a `returned` revision that is far ahead as corrupt. Skipping to it could exhaust the revisions.
        let is_plausible = returned.saturating_sub(next.get()) < UNSEEN_REVISIONS;
        let is_new = applied.level >= Level::REPLICA_FAULTS && self.returned >= applied.mirrors.fault_revision();
        let margin = if self.is_lost { UNOBSERVED_REVISIONS } else { 0 };
        (is_plausible && is_new).then(|| next.max(Revision::new(returned.saturating_add(margin + 1))))
    }
}

/// The log has a fault as a transaction (`batch`), so it has that transaction's kind and response.
impl Replicated for ReplicaFault {
    const KIND: u32 = 0;

    /// Below [`Level::REPLICA_FAULTS`] it succeeds, and changes nothing.
    fn needed_level(&self) -> Level {
        Level::FIRST
    }

    fn apply(&self, context: ApplyContext<'_>) -> Result<Reply, TxnAbort> {
        if let Some(revision) = self.skips_to(context.applied) {
            context.applied.revision = revision;
            mirrors::record_fault(context.store, context.applied)?;
        }
        Txn::from(*self).apply(context)
    }
}
