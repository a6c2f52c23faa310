//! Client calls for leases, locks and elections.
//!
//! A retried lock request keeps its position in the queue. The caller must keep its leases alive.

use std::time::Duration;

use http::{HeaderValue, Method, header};
use percent_encoding::percent_encode;
use serde::Serialize;

use super::call::Call;
use super::kv::{SEGMENT, append, key_target, with_precondition};
use super::{Answer, Client, Error, WriteOptions};
use crate::types::{Key, LeaseId};
use crate::wire::{
    CampaignRequest, DeleteReply, GrantLeaseRequest, LeaseInfo, LeaseReply, LeasesReply, LockReply, LockRequest,
    OutcomeReply, PutReply,
};

/// What a key is attached to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Lasting {
    /// A lease: they end together.
    With(LeaseId),
    /// A lease of its own, for so long unless it is put again.
    For(Duration),
}

/// With how much more time a node is asked for a lock than it is to wait for it.
const ANSWER_TIME: Duration = Duration::from_secs(10);

fn json(call: Call, body: &impl Serialize) -> Result<Call, Error> {
    let body = serde_json::to_vec(body).map_err(|error| Error::Usage(error.to_string()))?;
    Ok(call.header(header::CONTENT_TYPE, HeaderValue::from_static("application/json")).body(body.into()))
}

impl Client {
    /// Writes a value that goes away by itself.
    ///
    /// # Errors
    /// As [`Self::put`]; `lease_not_found` if the lease has ended.
    pub async fn put_lasting(
        &self,
        key: &Key,
        value: bytes::Bytes,
        lasting: Lasting,
        options: WriteOptions,
    ) -> Result<Answer<PutReply>, Error> {
        let mut target = key_target(key, options)?;
        let parameter = match lasting {
            Lasting::With(lease) => format!("lease={lease}"),
            Lasting::For(ttl) => format!("ttl={}ms", ttl.as_millis()),
        };
        target.push(if options.offsite { '&' } else { '?' });
        target.push_str(&parameter);
        let call = Call::write(Method::PUT, target).body(value).timeout(options.timeout).named(!options.offsite);
        self.call(with_precondition(call, options.precondition)?).await?.json()
    }

    /// Grants a lease.
    ///
    /// # Errors
    /// [`Error`].
    pub async fn grant_lease(&self, ttl_seconds: u64) -> Result<Answer<LeaseReply>, Error> {
        let call = Call::write(Method::POST, "/v1/leases".to_owned()).named(true);
        self.call(json(call, &GrantLeaseRequest { ttl_seconds, id: None })?).await?.json()
    }

    /// Keeps a lease alive: it has all of its time again, counted from before the call.
    ///
    /// # Errors
    /// [`Error`]; `lease_not_found` if it has ended.
    pub async fn keep_lease(&self, lease: LeaseId, timeout: Option<Duration>) -> Result<Answer<LeaseReply>, Error> {
        let call = Call::read(Method::POST, format!("/v1/leases/{lease}/keepalive"));
        self.call(call.timeout(timeout)).await?.json()
    }

    /// Ends a lease and deletes its keys.
    ///
    /// # Errors
    /// [`Error`]; `lease_not_found` if it has ended.
    pub async fn revoke_lease(&self, lease: LeaseId) -> Result<Answer<DeleteReply>, Error> {
        self.call(Call::write(Method::DELETE, format!("/v1/leases/{lease}")).named(true)).await?.json()
    }

    /// Gets a lease, with its remaining time and keys.
    ///
    /// # Errors
    /// [`Error`]; `lease_not_found` if it has ended.
    pub async fn lease(&self, lease: LeaseId) -> Result<Answer<LeaseInfo>, Error> {
        self.call(Call::read(Method::GET, format!("/v1/leases/{lease}"))).await?.json()
    }

    /// Lists a page of leases after an id.
    ///
    /// # Errors
    /// [`Error`].
    pub async fn leases(&self, after: LeaseId) -> Result<Answer<LeasesReply>, Error> {
        self.call(Call::read(Method::GET, format!("/v1/leases?after={after}"))).await?.json()
    }

    /// What became of a write that had an idempotency key.
    ///
    /// # Errors
    /// [`Error`]; `outcome_not_found` if it was not done so far.
    pub async fn outcome(&self, key: &str) -> Result<Answer<OutcomeReply>, Error> {
        let key = percent_encode(key.as_bytes(), SEGMENT);
        self.call(Call::read(Method::GET, format!("/v1/outcomes/{key}"))).await?.json()
    }

    /// Takes a lock with a lease that there is, and waits for it up to so many seconds.
    ///
    /// # Errors
    /// [`Error`]; `lock_held` if somebody else has it until then.
    pub async fn lock(&self, name: &Key, lease: LeaseId, wait_seconds: u64) -> Result<Answer<LockReply>, Error> {
        let request = LockRequest { lease: Some(lease.get()), wait_seconds: Some(wait_seconds), ttl_seconds: None };
        self.claim("/v1/locks/", name, &request, wait_seconds).await
    }

    /// Campaigns in an election with an existing lease, and waits up to the given number of seconds to become its
    /// leader.
    ///
    /// # Errors
    /// [`Error`]; `lock_held` if somebody else leads until then.
    pub async fn campaign(
        &self,
        name: &Key,
        value: String,
        lease: LeaseId,
        wait_seconds: u64,
    ) -> Result<Answer<LockReply>, Error> {
        let (lease, wait) = (Some(lease.get()), Some(wait_seconds));
        let request = CampaignRequest { value, lease, wait_seconds: wait, ttl_seconds: None };
        self.claim("/v1/elections/", name, &request, wait_seconds).await
    }

    async fn claim(
        &self,
        folder: &str,
        name: &Key,
        request: &impl Serialize,
        wait_seconds: u64,
    ) -> Result<Answer<LockReply>, Error> {
        let target = format!("{folder}{}", percent_encode(name.as_ref(), SEGMENT));
        // Asked again it comes to the same. Half of the time may go by before another node is asked.
        let timeout = 2 * (Duration::from_secs(wait_seconds) + ANSWER_TIME);
        let call = Call::read(Method::POST, target).timeout(Some(timeout)).ends_where_refused();
        self.call(json(call, request)?).await?.json()
    }

    /// Releases a lock or resigns, also while waiting.
    ///
    /// # Errors
    /// [`Error`]; `lock_not_held` if there was nothing to release.
    pub async fn unlock(&self, name: &Key, lease: LeaseId) -> Result<Answer<DeleteReply>, Error> {
        let mut target = format!("/v1/locks/{}", percent_encode(name.as_ref(), SEGMENT));
        append(&mut target, &[format!("lease={lease}")]);
        self.call(Call::write(Method::DELETE, target)).await?.json()
    }
}
