//! Refuses new leases before they are proposed, once they fill this member's memory for clients.
//!
//! `apply` must never refuse them, because members differ in their memory.

use super::KeyService;
use crate::clock::Instant;
use crate::node::ReadError;
use crate::service::{Caller, Freshness, OverloadReason, Request, ServiceError};
use crate::state::{KeySpan, Permission, Txn, TxnOp};
use crate::types::{Key, LeaseId};

impl KeyService {
    /// Fails unless the transaction only renews the TTLs of keys. Those would expire if they were refused too.
    pub(super) async fn refuse_new_leases(
        &self,
        caller: &Caller,
        txn: &Txn,
        deadline: Instant,
    ) -> Result<(), ServiceError> {
        let request = Request { caller: caller.clone(), deadline, operation: Freshness::default() };
        let view = self.context.read(request, None).await?.view;
        let (users, principal, txn) = (self.context.node.users(), caller.principal.clone(), txn.clone());
        let check = move || {
            let has_own_lease = |key: &Key| {
                let lease = view.get(key)?.map_or(LeaseId::ZERO, |record| record.meta.lease);
                Ok::<_, ReadError>(view.lease(lease)?.is_some_and(|lease| lease.key.is_some()))
            };
            let is_new = |op: &TxnOp| match op {
                TxnOp::Grant { .. } => true,
                TxnOp::PutFor { key, .. } => {
                    // The refusal must not disclose whether another user's key has a TTL.
                    let permissions = [Permission::Write, Permission::Lock];
                    let may_write = users.check_any(&principal, &permissions, KeySpan::one(key.as_ref())).is_ok();
                    may_write && !has_own_lease(key).unwrap_or(false)
                }
                _ => false,
            };
            if txn.has(&is_new) { Err(OverloadReason::Leases.into()) } else { Ok(()) }
        };
        self.context.scan(Some(deadline), check).await
    }
}
