//! Admin operations on quotas, which limit the bytes stored under a prefix or in the whole store, and etcd's alarm
//! `NOSPACE`.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;

use super::context::Context;
use super::{Caller, Request, ServiceError};
use crate::node::WriteError;
use crate::state::{Denial, Quota, Quotas, Rejection};
use crate::types::NodeId;

/// Declares a quota, or changes its limit.
pub(crate) struct SetQuota {
    /// Empty for the whole store.
    pub(crate) prefix: Bytes,
    pub(crate) limit_bytes: u64,
    /// Whether to set the quota even if the usage already exceeds it.
    pub(crate) force: bool,
}

/// The operations on quotas.
pub(crate) struct QuotaService {
    pub(super) context: Arc<Context>,
}

impl QuotaService {
    /// The limit of the whole store's quota, if it has one.
    pub(crate) fn store_limit(&self) -> Option<u64> {
        self.context.node.local_quotas().get(b"").map(|quota| quota.limit_bytes)
    }

    /// Whether `NOSPACE` is active on this member. Health checks report it without authentication.
    pub(crate) fn has_no_space(&self) -> bool {
        self.context.node.has_no_space()
    }

    /// The reachable members on which `NOSPACE` is active.
    pub(crate) async fn members_without_space(&self, caller: &Caller) -> Result<BTreeSet<NodeId>, ServiceError> {
        let members = self.context.node.members_without_space().await?;
        self.context.check_known(caller)?;
        Ok(members)
    }

    /// Disarms the `NOSPACE` that a refused write raised on one member, or on all. Returns the members that had it.
    pub(crate) async fn disarm(&self, request: Request<Option<NodeId>>) -> Result<BTreeSet<NodeId>, ServiceError> {
        self.context.authorize_admin_read(&request.caller, request.deadline).await?;
        Ok(self.context.node.peer_queries()?.space_refusals(request.operation, true).await)
    }

    /// All quotas. Also returns the total bytes stored, unless a quota on the whole store already reports them.
    pub(crate) async fn list(&self, request: Request<()>) -> Result<(Quotas, Option<u64>), ServiceError> {
        let quotas = self.context.node.quotas(request.deadline).await?;
        self.context.check_admin(&request.caller)?;
        if quotas.get(b"").is_some() {
            return Ok((quotas, None));
        }
        Ok((quotas, Some(self.context.node.stored_bytes(Bytes::new(), request.deadline).await?)))
    }

    /// The quota of a prefix.
    pub(crate) async fn get(&self, request: Request<Bytes>) -> Result<Quota, ServiceError> {
        let Request { caller, deadline, operation: prefix } = request;
        let quota = self.context.node.quotas(deadline).await?.get(&prefix);
        self.context.check_admin(&caller)?;
        Ok(quota.ok_or(WriteError::Rejected(Rejection::NoSuchQuota { prefix }))?)
    }

    /// Declares a quota, or changes its limit.
    pub(crate) async fn set(&self, request: Request<SetQuota>) -> Result<Quota, ServiceError> {
        let Request { caller, deadline, operation: SetQuota { prefix, limit_bytes, force } } = request;
        if limit_bytes == 0 {
            let why = "limit_bytes is 0, which would allow nothing; it must be 1 at least, and DELETE removes a quota";
            return Err(Denial::Invalid(why.into()).into());
        }
        let node = self.context.authorize_change(&caller, deadline).await?;
        Ok(node.set_quota(prefix, limit_bytes, force, deadline).await?)
    }

    /// Removes the quota of a prefix, and returns it.
    pub(crate) async fn remove(&self, request: Request<Bytes>) -> Result<Quota, ServiceError> {
        let Request { caller, deadline, operation: prefix } = request;
        Ok(self.context.authorize_change(&caller, deadline).await?.remove_quota(prefix, deadline).await?)
    }
}
