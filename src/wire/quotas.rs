//! JSON types of `/v1/quotas`. Unknown values are `null`.

use std::borrow::Cow;

use bytes::Bytes;
use serde::ser::{Serialize, SerializeStruct, Serializer};
use serde::{Deserialize, Serialize as DeriveSerialize};
use utoipa::openapi::{RefOr, Schema};
use utoipa::{PartialSchema, ToSchema};

use super::bytestring::{self, PREFIX};
use super::kv::schema_of;

/// A quota and its usage.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(try_from = "QuotaFields")]
pub struct QuotaInfo {
    /// The key prefix; empty for the whole store.
    pub prefix: Bytes,
    /// The limit on the bytes of keys and values; `None` if no quota is set.
    pub limit_bytes: Option<u64>,
    /// The bytes used; `None` while they are being counted.
    pub used_bytes: Option<u64>,
    /// Whether existing keys are still being counted. The quota is not enforced until then.
    pub counting: bool,
}

/// A quota and its usage.
#[derive(Deserialize, ToSchema)]
struct QuotaFields {
    /// The key prefix, if it is UTF-8; empty for the whole store.
    prefix: Option<String>,
    /// The same in base64, where it is not UTF-8.
    prefix_base64: Option<String>,
    /// The limit on the bytes of keys and values; `null` if no quota is set.
    limit_bytes: Option<u64>,
    /// The bytes used; `null` while they are being counted.
    used_bytes: Option<u64>,
    /// Whether existing keys are still being counted. The quota is not enforced until then.
    counting: bool,
}

impl TryFrom<QuotaFields> for QuotaInfo {
    type Error = String;

    fn try_from(raw: QuotaFields) -> Result<Self, String> {
        let QuotaFields { prefix, prefix_base64, limit_bytes, used_bytes, counting } = raw;
        let prefix = bytestring::need(PREFIX, prefix, prefix_base64)?;
        Ok(Self { prefix, limit_bytes, used_bytes, counting })
    }
}

impl Serialize for QuotaInfo {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        let mut out = to.serialize_struct("QuotaInfo", 4)?;
        bytestring::put(&mut out, PREFIX, &self.prefix)?;
        out.serialize_field("limit_bytes", &self.limit_bytes)?;
        out.serialize_field("used_bytes", &self.used_bytes)?;
        out.serialize_field("counting", &self.counting)?;
        out.end()
    }
}

schema_of!(QuotaInfo, QuotaFields, "QuotaInfo");

/// The whole store, and all quotas.
#[derive(Debug, Clone, PartialEq, Eq, DeriveSerialize, Deserialize, ToSchema)]
pub struct QuotasReply {
    /// The whole store; it has a limit only if one is declared.
    #[serde(flatten)]
    pub total: QuotaInfo,
    /// All quotas, by prefix.
    pub quotas: Vec<QuotaInfo>,
}

/// A request to set a quota.
#[derive(Debug, Clone, Copy, PartialEq, Eq, DeriveSerialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct SetQuotaRequest {
    /// The most bytes of keys and values, 1 at least.
    #[serde(deserialize_with = "bytestring::number")]
    pub limit_bytes: u64,
}
