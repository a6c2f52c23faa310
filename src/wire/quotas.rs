//! JSON types of `/v1/quotas`. Unknown values are `null`.

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::bytestring::PrefixField;

/// A quota and its usage. The prefix is empty for the whole store.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct QuotaInfo {
    /// The key prefix; empty for the whole store.
    #[serde(flatten, serialize_with = "PrefixField::write", deserialize_with = "PrefixField::read")]
    #[schema(value_type = PrefixField)]
    pub prefix: Bytes,
    /// The limit on the bytes of keys and values; `null` if no quota is set.
    pub limit_bytes: Option<u64>,
    /// The bytes used; `null` while they are being counted.
    pub used_bytes: Option<u64>,
    /// Whether existing keys are still being counted. The quota is not enforced until then.
    pub counting: bool,
}

/// The whole store, and all quotas.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct QuotasReply {
    /// The whole store; it has a limit only if one is declared.
    #[serde(flatten)]
    pub total: QuotaInfo,
    /// All quotas, by prefix.
    pub quotas: Vec<QuotaInfo>,
}

/// A request to set a quota.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct SetQuotaRequest {
    /// The most bytes of keys and values, 1 at least.
    #[serde(deserialize_with = "super::bytestring::number")]
    pub limit_bytes: u64,
}
