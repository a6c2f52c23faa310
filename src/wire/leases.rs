//! JSON types of `/v1/leases`, `/v1/outcomes`, `/v1/locks` and `/v1/elections`.

use bytes::Bytes;
use serde::ser::{SerializeStruct, Serializer};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::bytestring::{number, number_if_any};
use super::lease_id;
use super::size::{CLIENT_BYTES_MAX, Encoding};
use super::txn_reply::TxnReply;

/// A lease to be granted.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct GrantLeaseRequest {
    /// The TTL in seconds, 1 to 9,000,000,000 (285 years).
    #[serde(deserialize_with = "number")]
    pub ttl_seconds: u64,
    /// Its id; chosen at random where this is left out.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(deserialize_with = "lease_id::read_optional", serialize_with = "lease_id::write_optional")]
    pub id: Option<u64>,
}

/// A lease.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize, ToSchema)]
pub struct LeaseReply {
    /// Its id.
    pub id: u64,
    /// The TTL in seconds.
    pub ttl_seconds: u64,
}

impl Serialize for LeaseReply {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        let mut out = to.serialize_struct("LeaseReply", 3)?;
        lease_id::put(&mut out, lease_id::ID, self.id)?;
        out.serialize_field("ttl_seconds", &self.ttl_seconds)?;
        out.end()
    }
}

/// A page of leases.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct LeasesReply {
    /// In the order of their ids.
    pub leases: Vec<LeaseReply>,
    /// Whether there are more. Request them with `after` set to the last id.
    pub more: bool,
}

/// A lease with its remaining time and keys.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize, ToSchema)]
pub struct LeaseInfo {
    /// Its id.
    pub id: u64,
    /// The TTL in seconds.
    pub ttl_seconds: u64,
    /// The remaining time in whole seconds.
    pub remaining_seconds: u64,
    /// Its keys that are UTF-8, in order.
    pub keys: Vec<String>,
    /// Its other keys, in base64.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub keys_base64: Vec<String>,
    /// Whether it has more keys than are listed here.
    pub more_keys: bool,
}

impl Serialize for LeaseInfo {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        let mut out = to.serialize_struct("LeaseInfo", 7)?;
        lease_id::put(&mut out, lease_id::ID, self.id)?;
        out.serialize_field("ttl_seconds", &self.ttl_seconds)?;
        out.serialize_field("remaining_seconds", &self.remaining_seconds)?;
        out.serialize_field("keys", &self.keys)?;
        if !self.keys_base64.is_empty() {
            out.serialize_field("keys_base64", &self.keys_base64)?;
        }
        out.serialize_field("more_keys", &self.more_keys)?;
        out.end()
    }
}

impl LeaseInfo {
    pub(crate) fn new(lease: LeaseReply, remaining_seconds: u64, keys: &[Bytes], more_keys: bool) -> Self {
        let LeaseReply { id, ttl_seconds } = lease;
        // Reserve space for the other fields.
        let mut bytes = 1_024;
        let too_many = keys.iter().position(|key| {
            bytes += Encoding::Text.len_of(key) + "\"\",".len();
            bytes > CLIENT_BYTES_MAX
        });
        let (keys, keys_base64) = super::bytestring::split(&keys[..too_many.unwrap_or(keys.len())]);
        Self { id, ttl_seconds, remaining_seconds, keys, keys_base64, more_keys: more_keys || too_many.is_some() }
    }
}

/// The outcome of a request with an idempotency key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct OutcomeReply {
    /// The idempotency key.
    pub key: String,
    /// When the request was applied, in milliseconds since the Unix epoch.
    pub done_unix_ms: u64,
    /// The result, in the form of a transaction. Other writes appear as transactions of one operation.
    #[serde(flatten)]
    pub reply: TxnReply,
}

/// A request for a lock, with a new lease or an existing one.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct LockRequest {
    /// How long the lock lasts unless its lease is kept alive, 1 to 9,000,000,000; not with `lease`.
    #[serde(default, skip_serializing_if = "Option::is_none", deserialize_with = "number_if_any")]
    pub ttl_seconds: Option<u64>,
    /// The existing lease to hold the lock with; not with `ttl_seconds`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(deserialize_with = "lease_id::read_optional", serialize_with = "lease_id::write_optional")]
    pub lease: Option<u64>,
    /// How many seconds to wait for the lock, up to 60; 0 by default.
    #[serde(default, skip_serializing_if = "Option::is_none", deserialize_with = "number_if_any")]
    pub wait_seconds: Option<u64>,
}

/// A candidacy in an election: a lock with a value.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct CampaignRequest {
    /// The value that the leader publishes, such as its address.
    #[serde(default)]
    pub value: String,
    /// As for a lock.
    #[serde(default, skip_serializing_if = "Option::is_none", deserialize_with = "number_if_any")]
    pub ttl_seconds: Option<u64>,
    /// As for a lock.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(deserialize_with = "lease_id::read_optional", serialize_with = "lease_id::write_optional")]
    pub lease: Option<u64>,
    /// As for a lock.
    #[serde(default, skip_serializing_if = "Option::is_none", deserialize_with = "number_if_any")]
    pub wait_seconds: Option<u64>,
}

/// A held lock, or the leader of an election.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize, ToSchema)]
pub struct LockReply {
    /// The lease of the lock. Keep it alive as long as the lock is needed.
    pub lease: u64,
    /// Greater than the token of every earlier holder. A service that the holder calls should reject a token smaller
    /// than one it has seen.
    pub fencing_token: u64,
    /// The lock's key. A transaction that compares its `create_revision` with the token succeeds only while the lock is
    /// held.
    pub key: String,
    /// The value of an election's leader, if it is UTF-8; empty for a lock.
    #[serde(default)]
    pub value: String,
}

impl Serialize for LockReply {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        let mut out = to.serialize_struct("LockReply", 5)?;
        lease_id::put(&mut out, lease_id::LEASE, self.lease)?;
        out.serialize_field("fencing_token", &self.fencing_token)?;
        out.serialize_field("key", &self.key)?;
        out.serialize_field("value", &self.value)?;
        out.end()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_keys_of_a_lease_are_bounded_by_their_encoded_size() {
        let keys = vec![Bytes::from(vec![0; 4_096]); 3_000];
        let info = LeaseInfo::new(LeaseReply { id: 1, ttl_seconds: 1 }, 1, &keys, false);
        assert_eq!((info.keys.len(), info.more_keys), (CLIENT_BYTES_MAX / (6 * 4_096 + 3), true));
    }
}
