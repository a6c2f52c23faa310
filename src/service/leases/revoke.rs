//! Revokes a lease, in several commands if it has more keys than one revision may delete.
//!
//! The first command is the caller's, and ends the lease. Further commands only help the leader delete the remaining
//! keys. Each depends on one of those keys being unchanged, so none can reach a newer lease with the same id.

use super::LeaseService;
use crate::clock::{self, Instant};
use crate::node::{ReadError, WriteError};
use crate::service::{Caller, Freshness, Request, ServiceError, TIMEOUT_MAX, Write};
use crate::state::{Compare, CompareOperator, CompareTarget, OpReply, RequestId, StateView, Txn, TxnOp, TxnReply};
use crate::types::{LeaseId, Revision};

/// What a revocation did.
#[derive(Debug, Default)]
pub(crate) struct Revocation {
    /// The keys that this request deleted. Beyond the first command, the leader may delete some by itself.
    pub(crate) deleted: u64,
    pub(crate) revision: Revision,
}

impl Revocation {
    /// Adds the reply to one command, and returns whether keys may remain.
    fn add(&mut self, reply: &TxnReply) -> bool {
        self.revision = reply.revision;
        let [OpReply::Revoked { deleted, more }] = reply.responses[..] else { return true };
        self.deleted += deleted;
        more
    }
}

/// The transaction that deletes more keys of a lease that has ended; `None` if none remain. Blocks on the disk.
fn next_part(view: &StateView, id: LeaseId) -> Result<Option<Txn>, ReadError> {
    let Some(lease) = view.lease(id)?.filter(|lease| lease.is_ending()) else { return Ok(None) };
    let Some(key) = view.lease_keys(id, &lease, 1)?.pop() else { return Ok(None) };
    Ok(view.get(&key)?.map(|record| {
        let target = CompareTarget::ModRevision(record.meta.mod_revision);
        let unchanged = Compare { key, target, operator: CompareOperator::Equal };
        Txn { compares: vec![unchanged], success: vec![TxnOp::Revoke { lease: id }], failure: Vec::new() }
    }))
}

impl LeaseService {
    /// Ends a lease, and returns once all its keys are deleted. `idempotency_key` is that of a [`Write`].
    /// Unless the client set the deadline, each part has the default timeout, up to [`TIMEOUT_MAX`] in all.
    pub(crate) async fn revoke(
        &self,
        request: Request<LeaseId>,
        idempotency_key: Option<RequestId>,
        has_client_deadline: bool,
    ) -> Result<Revocation, ServiceError> {
        let Request { caller, deadline, operation: lease } = request;
        let txn = Txn { success: vec![TxnOp::Revoke { lease }], ..Txn::default() };
        let operation = Write { txn, bytes: 0, offsite: false, idempotency_key: idempotency_key.clone() };
        let mut reply = self.keys.write(Request { caller: caller.clone(), deadline, operation }).await?;
        let mut revocation = Revocation::default();
        let mut part = 0_u64;
        let latest = self.context.deadline(Some(TIMEOUT_MAX));
        while revocation.add(&reply) {
            part += 1;
            let deadline = if has_client_deadline { deadline } else { self.context.deadline(None).min(latest) };
            tokio::time::sleep_until(deadline.min(clock::now() + self.context.node.bulk_pause())).await;
            // Each part has its own idempotency key, so that a retry reports the same count. The line feed keeps it
            // distinct from any key that a client can send.
            let idempotency_key = idempotency_key.as_ref().map(|id| {
                RequestId::new(caller.scoped_idempotency_key(&format!("{}\n{part}", id.key)), id.fingerprint)
            });
            match Box::pin(self.revoke_part(&caller, lease, idempotency_key, deadline)).await {
                Ok(Some(next)) => reply = next,
                Ok(None) => break,
                Err(_) => return Err(WriteError::OutcomeUnknown("a part of the keys is deleted".into()).into()),
            }
        }
        Ok(revocation)
    }

    /// Deletes more keys of a lease that has ended, or replays that step; `None` if no keys remain.
    async fn revoke_part(
        &self,
        caller: &Caller,
        lease: LeaseId,
        mut idempotency_key: Option<RequestId>,
        deadline: Instant,
    ) -> Result<Option<TxnReply>, ServiceError> {
        let view = self.context.node.read(Freshness::default().options(deadline)).await?.view;
        let mut is_replay = false;
        if let Some(id) = &mut idempotency_key
            && let Some(stored) =
                view.stored_name(&self.context.node.applied_users()?, &caller.principal, id).map_err(ReadError::from)?
        {
            id.key = stored;
            is_replay = true;
        }
        let txn = if is_replay {
            Some(Txn::default())
        } else {
            self.context.scan(Some(deadline), move || next_part(&view, lease).map_err(ServiceError::Read)).await?
        };
        let Some(txn) = txn else { return Ok(None) };
        // The caller need not be authorized to read the key that the transaction compares.
        let operation = Write { txn, bytes: 0, offsite: false, idempotency_key };
        self.keys.write(Request { caller: Caller::SYSTEM, deadline, operation }).await.map(Some)
    }
}
