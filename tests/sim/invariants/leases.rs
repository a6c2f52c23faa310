//! No lease expires before its full TTL has passed since an acknowledged renewal or keep-alive.
//!
//! This is checked when the expiry is committed, against the time at which the renewal was sent. Unacknowledged leases
//! are not checked. How soon a lease expires is checked only at the end of a run.

use std::collections::BTreeMap;

use quorate::internals::state::{OpReply, TxnOp};
use quorate::types::LeaseId;

use super::Violation;
use super::reference::Reference;
use crate::sim::clients::{End, Op, OpKind};

pub(super) struct Leases {
    /// The TTL in steps, on the fastest clock.
    ttl: u64,
    /// The step until which each lease must live, given its acknowledged renewals.
    lives: BTreeMap<LeaseId, u64>,
    /// The number of expired leases.
    ended: u64,
}

impl Leases {
    pub(super) fn new(ttl: u64) -> Self {
        Self { ttl, lives: BTreeMap::new(), ended: 0 }
    }

    /// The newest lease that is not known to have expired.
    pub(super) fn newest(&self) -> Option<LeaseId> {
        self.lives.last_key_value().map(|(lease, _)| *lease)
    }

    pub(super) fn ended(&self) -> u64 {
        self.ended
    }

    /// Records an acknowledged grant or keepalive.
    pub(super) fn observe(&mut self, op: &Op, end: &End) {
        let lease = match (&op.what, end) {
            (OpKind::Keep(lease), End::Kept) => *lease,
            (OpKind::Write(txn), End::Written(reply)) if matches!(txn.success[..], [TxnOp::PutFor { .. }]) => {
                match &reply.responses[..] {
                    [OpReply::Put { meta, .. }] => meta.lease,
                    _ => return,
                }
            }
            _ => return,
        };
        // Count from the first attempt, because a retry may have received a stored response.
        let lives = self.lives.entry(lease).or_default();
        *lives = (*lives).max(op.called + self.ttl);
    }

    /// Checks the leases that have expired since the last call.
    pub(super) fn check(&mut self, reference: &mut Reference, step: u64) -> Result<(), Violation> {
        for lease in reference.take_expired() {
            self.ended += 1;
            if let Some(lives) = self.lives.remove(&lease).filter(|lives| step < *lives) {
                let what = format!("lease {lease} ended at step {step}, and was to live up to {lives}");
                return Err(Violation::new("no lease ends early", what));
            }
        }
        Ok(())
    }
}
