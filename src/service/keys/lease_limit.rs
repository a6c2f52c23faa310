//! Refuses new leases before they are proposed, once they fill this member's memory for clients.
//!
//! `apply` must never refuse them, because members differ in their memory.

use std::cell::RefCell;

use super::KeyService;
use crate::clock::Instant;
use crate::node::ReadError;
use crate::service::{Caller, Freshness, OverloadReason, Request, ServiceError};
use crate::state::{KeySpan, Permission, RequestId, StateView, Txn, TxnOp};
use crate::types::{Key, LeaseId};

fn has_own_lease(view: &StateView, key: &Key) -> Result<bool, ReadError> {
    let lease = view.get(key)?.map_or(LeaseId::ZERO, |record| record.meta.lease);
    Ok(view.lease(lease)?.is_some_and(|lease| lease.key.is_some()))
}

impl KeyService {
    /// Fails unless the transaction only renews the TTLs of keys, which would otherwise expire, or repeats a committed
    /// request.
    pub(super) async fn refuse_new_leases(
        &self,
        caller: &Caller,
        txn: &Txn,
        idempotency_key: Option<RequestId>,
        deadline: Instant,
    ) -> Result<(), ServiceError> {
        let has_grant = txn.has(&|op| matches!(op, TxnOp::Grant { .. }));
        if has_grant && idempotency_key.is_none() {
            return Err(OverloadReason::Leases.into());
        }
        let request = Request { caller: caller.clone(), deadline, operation: Freshness::default() };
        let view = self.context.read(request, None).await?.view;
        let users = self.context.node.users();
        let principal = caller.principal.clone();
        let mut keys = keys_with_ttl(txn);
        // The refusal must not disclose whether another user's key has a TTL.
        let permissions = [Permission::Write, Permission::Lock];
        keys.retain(|key| users.check_any(&principal, &permissions, KeySpan::one(key.as_ref())).is_ok());
        let adds_lease = move || -> Result<bool, ReadError> {
            if let Some(id) = &idempotency_key
                && view.stored_name(&users, &principal, id)?.is_some()
            {
                return Ok(false);
            }
            for key in &keys {
                if !has_own_lease(&view, key)? {
                    return Ok(true);
                }
            }
            Ok(has_grant)
        };
        match self.context.point_reads.run(deadline, move || Ok(adds_lease()?)).await? {
            true => Err(OverloadReason::Leases.into()),
            false => Ok(()),
        }
    }
}

/// The keys that any branch of the transaction puts with a TTL.
fn keys_with_ttl(txn: &Txn) -> Vec<Key> {
    let keys = RefCell::new(Vec::new());
    txn.has(&|op| {
        if let TxnOp::PutFor { key, .. } = op {
            keys.borrow_mut().push(key.clone());
        }
        false
    });
    keys.into_inner()
}
