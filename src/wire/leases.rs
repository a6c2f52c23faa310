//! JSON types of `/v1/leases` and `/v1/outcomes`.

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::bytestring::{number, number_if_any};
use super::size::{CLIENT_BYTES_MAX, Encoding};
use super::txn_reply::TxnReply;

/// A lease to be granted.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct GrantLeaseRequest {
    /// The TTL in seconds, 1 to 7,776,000 (90 days).
    #[serde(deserialize_with = "number")]
    pub ttl_seconds: u64,
    /// Its id; chosen at random where this is left out.
    #[serde(default, skip_serializing_if = "Option::is_none", deserialize_with = "number_if_any")]
    pub id: Option<u64>,
}

/// A lease.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct LeaseReply {
    /// Its id.
    pub id: u64,
    /// The TTL in seconds.
    pub ttl_seconds: u64,
}

/// A page of leases.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct LeasesReply {
    /// In the order of their ids.
    pub leases: Vec<LeaseReply>,
    /// Whether there are more; ask with `after`, the last id, for those.
    pub more: bool,
}

/// A lease with its remaining time and keys.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct LeaseInfo {
    /// Its id.
    pub id: u64,
    /// The TTL in seconds.
    pub ttl_seconds: u64,
    /// How much of that is left, in whole seconds.
    pub remaining_seconds: u64,
    /// Its keys that are UTF-8, in order.
    pub keys: Vec<String>,
    /// Its other keys, in base64.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub keys_base64: Vec<String>,
    /// Whether it has more keys than are listed here.
    pub more_keys: bool,
}

impl LeaseInfo {
    pub(crate) fn new(lease: LeaseReply, remaining_seconds: u64, keys: Vec<Bytes>, mut more_keys: bool) -> Self {
        let LeaseReply { id, ttl_seconds } = lease;
        let (mut texts, mut others) = (Vec::new(), Vec::new());
        // Starts with enough for the other fields.
        let mut bytes = 1_024;
        for key in keys {
            bytes += Encoding::Text.len_of(&key) + "\"\",".len();
            if bytes > CLIENT_BYTES_MAX {
                more_keys = true;
                break;
            }
            match std::str::from_utf8(&key) {
                Ok(text) => texts.push(text.to_owned()),
                Err(_) => others.push(super::bytestring::base64(&key)),
            }
        }
        Self { id, ttl_seconds, remaining_seconds, keys: texts, keys_base64: others, more_keys }
    }
}

/// The outcome of a request with an idempotency key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct OutcomeReply {
    /// The idempotency key.
    pub key: String,
    /// When it was done, in milliseconds since the Unix epoch.
    pub done_unix_ms: u64,
    /// What was done, as a transaction: other writes are transactions of one operation.
    #[serde(flatten)]
    pub reply: TxnReply,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_keys_of_a_lease_are_bounded_by_their_encoded_size() {
        let keys = vec![Bytes::from(vec![0; 4_096]); 3_000];
        let info = LeaseInfo::new(LeaseReply { id: 1, ttl_seconds: 1 }, 1, keys, false);
        assert_eq!((info.keys.len(), info.more_keys), (CLIENT_BYTES_MAX / (6 * 4_096 + 3), true));
    }
}
