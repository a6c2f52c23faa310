//! The JSON response of `GET /v1/digest`, a hash of a key range.

use std::borrow::Cow;

use bytes::Bytes;
use serde::Deserialize;
use serde::ser::{Serialize, SerializeStruct, Serializer};
use utoipa::openapi::{RefOr, Schema};
use utoipa::{PartialSchema, ToSchema};

use super::bytestring::{self, LAST};
use super::kv::schema_of;

/// A hash of keys and values.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(try_from = "DigestReplyFields")]
pub struct DigestReply {
    /// The revision at which the keys were read.
    pub revision: u64,
    /// How many keys.
    pub keys: u64,
    /// The hash of the keys and values, as 32 hexadecimal digits.
    pub digest: String,
    /// The last key that was hashed, if the range has more keys.
    pub last: Option<Bytes>,
}

/// A hash of keys and values.
#[derive(Deserialize, ToSchema)]
struct DigestReplyFields {
    /// The revision at which they were read.
    revision: u64,
    /// How many keys.
    keys: u64,
    /// XXH3-128 over keys and values, each prefixed with its length (8 bytes, little-endian), as 32 hexadecimal digits.
    digest: String,
    /// The last of them, if there are more and it is UTF-8.
    last: Option<String>,
    /// The last of them in base64, if there are more and it is not UTF-8.
    last_base64: Option<String>,
    /// Only with `confirm`: true if a majority of the voters has the same hash, false if there is no replica to ask.
    #[expect(dead_code, reason = "for the schema; `ConfirmedDigest` reads it")]
    confirmed: Option<bool>,
}

schema_of!(DigestReply, DigestReplyFields, "DigestReply");

/// A [`DigestReply`] with the result of `confirm`.
#[derive(Debug, serde::Serialize, Deserialize)]
pub(crate) struct ConfirmedDigest {
    #[serde(flatten)]
    pub(crate) reply: DigestReply,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) confirmed: Option<bool>,
}

impl TryFrom<DigestReplyFields> for DigestReply {
    type Error = String;

    fn try_from(raw: DigestReplyFields) -> Result<Self, String> {
        let last = bytestring::take(LAST, raw.last, raw.last_base64)?;
        Ok(Self { revision: raw.revision, keys: raw.keys, digest: raw.digest, last })
    }
}

impl Serialize for DigestReply {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        let mut out = to.serialize_struct("DigestReply", 4)?;
        out.serialize_field("revision", &self.revision)?;
        out.serialize_field("keys", &self.keys)?;
        out.serialize_field("digest", &self.digest)?;
        if let Some(last) = &self.last {
            bytestring::put(&mut out, LAST, last)?;
        }
        out.end()
    }
}
