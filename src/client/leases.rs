//! Client calls for leases, locks and elections.
//!
//! A retried lock request keeps its position in the queue. The caller must keep its leases alive.

use std::time::Duration;

use http::Method;
use percent_encoding::percent_encode;
use serde::Serialize;

use super::call::Call;
use super::kv::{SEGMENT, key_write};
use super::{Client, Error, Response, WriteOptions};
use crate::types::{Key, LeaseId};
use crate::wire::{
    CampaignRequest, DeleteReply, GrantLeaseRequest, LeaseInfo, LeaseReply, LeasesReply, LockReply, LockRequest,
    OutcomeReply, PutReply,
};

/// When a key expires.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Expiry {
    /// Together with an existing lease.
    Lease(LeaseId),
    /// After this TTL, unless the key is put again. The key gets a lease of its own.
    Ttl(Duration),
}

/// The time that a lock request gets in addition to its wait time.
const RESPONSE_TIME: Duration = Duration::from_secs(10);

impl Client {
    /// Writes a key with a lease or a TTL.
    ///
    /// # Errors
    /// As [`Self::put`]; `lease_not_found` if the lease has expired or was revoked.
    pub async fn put_expiring(
        &self,
        key: &Key,
        value: bytes::Bytes,
        expiry: Expiry,
        options: WriteOptions,
    ) -> Result<Response<PutReply>, Error> {
        let parameter = match expiry {
            Expiry::Lease(lease) => format!("lease={lease}"),
            Expiry::Ttl(ttl) => format!("ttl={}ms", ttl.as_millis()),
        };
        let call = key_write(Method::PUT, key, options)?.query(&[parameter]).body(value);
        self.call(call).await?.json()
    }

    /// Grants a lease.
    ///
    /// # Errors
    /// [`Error`].
    pub async fn grant_lease(&self, ttl_seconds: u64) -> Result<Response<LeaseReply>, Error> {
        let call = Call::write(Method::POST, "/v1/leases".to_owned()).idempotent(true);
        self.call(call.json(&GrantLeaseRequest { ttl_seconds, id: None })?).await?.json()
    }

    /// Restarts the TTL of a lease. The lease lasts at least one TTL from the start of this call.
    ///
    /// With several endpoints, each gets one second at first, so that a member that is cut off does not cost the lease.
    ///
    /// # Errors
    /// [`Error`]; `lease_not_found` if it has expired or was revoked.
    pub async fn keep_lease_alive(
        &self,
        lease: LeaseId,
        timeout: Option<Duration>,
    ) -> Result<Response<LeaseReply>, Error> {
        let call = Call::read(Method::POST, format!("/v1/leases/{lease}/keepalive"));
        self.call(call.timeout(timeout).urgent()).await?.json()
    }

    /// Revokes a lease and deletes its keys.
    ///
    /// # Errors
    /// [`Error`]; `lease_not_found` if it has expired or was revoked.
    pub async fn revoke_lease(&self, lease: LeaseId) -> Result<Response<DeleteReply>, Error> {
        self.call(Call::write(Method::DELETE, format!("/v1/leases/{lease}")).idempotent(true)).await?.json()
    }

    /// Gets a lease, with its remaining time and keys.
    ///
    /// # Errors
    /// [`Error`]; `lease_not_found` if it has expired or was revoked.
    pub async fn lease(&self, lease: LeaseId) -> Result<Response<LeaseInfo>, Error> {
        self.call(Call::read(Method::GET, format!("/v1/leases/{lease}"))).await?.json()
    }

    /// Lists a page of leases after an id.
    ///
    /// # Errors
    /// [`Error`].
    pub async fn leases(&self, after: LeaseId) -> Result<Response<LeasesReply>, Error> {
        self.call(Call::read(Method::GET, format!("/v1/leases?after={after}"))).await?.json()
    }

    /// Gets the stored response of a write that had this idempotency key.
    ///
    /// # Errors
    /// [`Error`]; `outcome_not_found` if no such write was applied.
    pub async fn outcome(&self, key: &str) -> Result<Response<OutcomeReply>, Error> {
        let key = percent_encode(key.as_bytes(), SEGMENT);
        self.call(Call::read(Method::GET, format!("/v1/outcomes/{key}"))).await?.json()
    }

    /// Acquires a lock with an existing lease, and waits up to `wait_seconds` for it.
    ///
    /// # Errors
    /// [`Error`]; `lock_held` if another client still holds it after the wait.
    pub async fn lock(&self, name: &Key, lease: LeaseId, wait_seconds: u64) -> Result<Response<LockReply>, Error> {
        let request = LockRequest { lease: Some(lease.get()), wait_seconds: Some(wait_seconds), ttl_seconds: None };
        self.claim("/v1/locks/", name, &request, wait_seconds).await
    }

    /// Campaigns in an election with an existing lease, and waits up to the given number of seconds to become its
    /// leader.
    ///
    /// # Errors
    /// [`Error`]; `lock_held` if another candidate is still the leader after the wait.
    pub async fn campaign(
        &self,
        name: &Key,
        value: String,
        lease: LeaseId,
        wait_seconds: u64,
    ) -> Result<Response<LockReply>, Error> {
        let lease = Some(lease.get());
        let wait = Some(wait_seconds);
        let request = CampaignRequest { value, lease, wait_seconds: wait, ttl_seconds: None };
        self.claim("/v1/elections/", name, &request, wait_seconds).await
    }

    async fn claim(
        &self,
        base_path: &str,
        name: &Key,
        request: &impl Serialize,
        wait_seconds: u64,
    ) -> Result<Response<LockReply>, Error> {
        let target = format!("{base_path}{}", percent_encode(name.as_ref(), SEGMENT));
        // The request is idempotent, so it is retried like a read. A read attempt may get only half of the timeout, so
        // double the timeout.
        let timeout = 2 * (Duration::from_secs(wait_seconds) + RESPONSE_TIME);
        let call = Call::read(Method::POST, target).timeout(Some(timeout)).fails_on_conflict();
        self.call(call.json(request)?).await?.json()
    }

    /// Releases a lock or resigns, also while waiting.
    ///
    /// # Errors
    /// [`Error`]; `lock_not_held` if there was nothing to release.
    pub async fn unlock(&self, name: &Key, lease: LeaseId) -> Result<Response<DeleteReply>, Error> {
        let target = format!("/v1/locks/{}?lease={lease}", percent_encode(name.as_ref(), SEGMENT));
        self.call(Call::write(Method::DELETE, target)).await?.json()
    }
}
