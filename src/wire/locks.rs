//! JSON types of `/v1/locks` and `/v1/elections`.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::bytestring::number_if_any;

/// A lock that is wanted, with a lease of its own or with one that there is.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct LockRequest {
    /// How long the lock lasts unless its lease is kept alive, 1 to 7,776,000; not with `lease`.
    #[serde(default, skip_serializing_if = "Option::is_none", deserialize_with = "number_if_any")]
    pub ttl_seconds: Option<u64>,
    /// The lease that the lock ends with; not with `ttl_seconds`.
    #[serde(default, skip_serializing_if = "Option::is_none", deserialize_with = "number_if_any")]
    pub lease: Option<u64>,
    /// How long another holder is waited for, up to 60; 0 where this is left out.
    #[serde(default, skip_serializing_if = "Option::is_none", deserialize_with = "number_if_any")]
    pub wait_seconds: Option<u64>,
}

/// A candidacy: a lock with something to tell.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct CampaignRequest {
    /// What all are told of the leader, such as its address.
    #[serde(default)]
    pub value: String,
    /// As for a lock.
    #[serde(default, skip_serializing_if = "Option::is_none", deserialize_with = "number_if_any")]
    pub ttl_seconds: Option<u64>,
    /// As for a lock.
    #[serde(default, skip_serializing_if = "Option::is_none", deserialize_with = "number_if_any")]
    pub lease: Option<u64>,
    /// As for a lock.
    #[serde(default, skip_serializing_if = "Option::is_none", deserialize_with = "number_if_any")]
    pub wait_seconds: Option<u64>,
}

/// A lock that is held, or who leads.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct LockReply {
    /// The lease that it ends with. Keep it alive as long as the lock is needed.
    pub lease: u64,
    /// Greater than that of every holder before. Whoever takes orders from the holder refuses a smaller one than it has seen.
    pub fencing_token: u64,
    /// The key that stands for it. A transaction that compares its `create_revision` with the token is done only while the lock is held.
    pub key: String,
    /// What the leader of an election tells, where that is UTF-8; empty for a lock.
    #[serde(default)]
    pub value: String,
}
