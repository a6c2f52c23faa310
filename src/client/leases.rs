//! Client calls for leases, locks and elections.
//!
//! A retried lock request keeps its position in the queue. The caller must keep its leases alive.

use std::time::Duration;

use http::{HeaderValue, Method, header};
use percent_encoding::percent_encode;
use serde::Serialize;

use super::call::Call;
use super::kv::{SEGMENT, append, key_target, with_precondition};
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

fn json(call: Call, body: &impl Serialize) -> Result<Call, Error> {
    let body = serde_json::to_vec(body).map_err(|error| Error::Usage(error.to_string()))?;
    Ok(call.header(header::CONTENT_TYPE, HeaderValue::from_static("application/json")).body(body.into()))
}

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
        let mut target = key_target(key, options)?;
        let parameter = match expiry {
            Expiry::Lease(lease) => format!("lease={lease}"),
            Expiry::Ttl(ttl) => format!("ttl={}ms", ttl.as_millis()),
        };
        target.push(if options.offsite { '&' } else { '?' });
        target.push_str(&parameter);
        let call = Call::write(Method::PUT, target).body(value).timeout(options.timeout).idempotent(!options.offsite);
        self.call(with_precondition(call, options.precondition)?).await?.json()
    }

    /// Grants a lease.
    ///
    /// # Errors
    /// [`Error`].
    pub async fn grant_lease(&self, ttl_seconds: u64) -> Result<Response<LeaseReply>, Error> {
        let call = Call::write(Method::POST, "/v1/leases".to_owned()).idempotent(true);
        self.call(json(call, &GrantLeaseRequest { ttl_seconds, id: None })?).await?.json()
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
        self.call(json(call, request)?).await?.json()
    }

    /// Releases a lock or resigns, also while waiting.
    ///
    /// # Errors
    /// [`Error`]; `lock_not_held` if there was nothing to release.
    pub async fn unlock(&self, name: &Key, lease: LeaseId) -> Result<Response<DeleteReply>, Error> {
        let mut target = format!("/v1/locks/{}", percent_encode(name.as_ref(), SEGMENT));
        append(&mut target, &[format!("lease={lease}")]);
        self.call(Call::write(Method::DELETE, target)).await?.json()
    }
}
