//! JSON types of `/v1/locks` and `/v1/elections`.

use serde::ser::{SerializeStruct, Serializer};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::bytestring::number_if_any;
use super::lease_id;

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
