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
    /// Whether a majority of the voters has the same hash; `None` unless the request asked for that.
    pub confirmed: Option<bool>,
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
    confirmed: Option<bool>,
}

schema_of!(DigestReply, DigestReplyFields, "DigestReply");

impl TryFrom<DigestReplyFields> for DigestReply {
    type Error = String;

    fn try_from(raw: DigestReplyFields) -> Result<Self, String> {
        let last = bytestring::take(LAST, raw.last, raw.last_base64)?;
        Ok(Self { revision: raw.revision, keys: raw.keys, digest: raw.digest, last, confirmed: raw.confirmed })
    }
}

impl Serialize for DigestReply {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        let mut out = to.serialize_struct("DigestReply", 5)?;
        out.serialize_field("revision", &self.revision)?;
        out.serialize_field("keys", &self.keys)?;
        out.serialize_field("digest", &self.digest)?;
        if let Some(last) = &self.last {
            bytestring::put(&mut out, LAST, last)?;
        }
        if let Some(confirmed) = &self.confirmed {
            out.serialize_field("confirmed", confirmed)?;
        }
        out.end()
    }
}
