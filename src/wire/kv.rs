//! JSON types of records, listings and digests, and the responses to puts and deletes.
//!
//! In a `keys_only` listing a record has no value, which is distinct from an empty value.

use bytes::Bytes;
use serde::ser::{Serialize, SerializeStruct, Serializer};
use serde::{Deserialize, Serialize as DeriveSerialize};
use utoipa::ToSchema;

use super::bytestring::{self, Encoded, KEY, LAST, VALUE};
use super::lease_id;
use super::size::Encoding;

/// A key with its value and metadata.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(try_from = "RecordFields")]
pub struct Record {
    /// The key.
    pub key: Bytes,
    /// The value; `None` if only keys were requested.
    pub value: Option<Bytes>,
    /// The revision that created the key.
    pub create_revision: u64,
    /// The revision that wrote this value; its `ETag`.
    pub mod_revision: u64,
    /// How many revisions have written the key since it was created.
    pub version: u64,
    /// The lease it is attached to; 0 for none.
    pub lease: u64,
}

/// A key with its value and metadata.
#[derive(Deserialize, ToSchema)]
struct RecordFields {
    /// The key, where it is UTF-8.
    key: Option<String>,
    /// The key in base64, where it is not UTF-8.
    key_base64: Option<String>,
    /// The value, if it is UTF-8. This and `value_base64` are absent if only keys were requested.
    value: Option<String>,
    /// The value in base64, where it is not UTF-8.
    value_base64: Option<String>,
    /// The revision that created the key.
    create_revision: u64,
    /// The revision that wrote this value; its `ETag`.
    mod_revision: u64,
    /// How many revisions have written the key since it was created; 1 for the first.
    version: u64,
    /// The lease it is attached to; 0 for none.
    lease: u64,
}

impl TryFrom<RecordFields> for Record {
    type Error = String;

    fn try_from(raw: RecordFields) -> Result<Self, String> {
        Ok(Self {
            key: bytestring::need(KEY, raw.key, raw.key_base64)?,
            value: bytestring::take(VALUE, raw.value, raw.value_base64)?,
            create_revision: raw.create_revision,
            mod_revision: raw.mod_revision,
            version: raw.version,
            lease: raw.lease,
        })
    }
}

impl Serialize for Record {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        Encoded(self, Encoding::Text).serialize(to)
    }
}

impl Serialize for Encoded<'_, Record> {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        let mut out = to.serialize_struct("Record", 6)?;
        self.0.put(&mut out, self.1)?;
        out.end()
    }
}

impl Record {
    pub(super) fn put<S: SerializeStruct>(&self, out: &mut S, encoding: Encoding) -> Result<(), S::Error> {
        bytestring::put_as(out, KEY, &self.key, encoding)?;
        if let Some(value) = &self.value {
            bytestring::put_as(out, VALUE, value, encoding)?;
        }
        out.serialize_field("create_revision", &self.create_revision)?;
        out.serialize_field("mod_revision", &self.mod_revision)?;
        out.serialize_field("version", &self.version)?;
        lease_id::put(out, lease_id::LEASE, self.lease)
    }
}

/// The response to a put: the key and its new metadata.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(try_from = "PutReplyFields")]
pub struct PutReply {
    /// The key that was written.
    pub key: Bytes,
    /// The revision that created the key; equal to `mod_revision` if this put did.
    pub create_revision: u64,
    /// The revision of this put; its `ETag`.
    pub mod_revision: u64,
    /// How many revisions have written the key since it was created; 1 if this put created it.
    pub version: u64,
    /// The lease it is attached to; 0 for none.
    pub lease: u64,
}

/// The response to a put: the key and its new metadata.
#[derive(Deserialize, ToSchema)]
struct PutReplyFields {
    /// The key, where it is UTF-8.
    key: Option<String>,
    /// The key in base64, where it is not UTF-8.
    key_base64: Option<String>,
    /// The revision that created the key; equal to `mod_revision` if this put did.
    create_revision: u64,
    /// The revision of this put; its `ETag`.
    mod_revision: u64,
    /// How many revisions have written the key since it was created; 1 if this put created it.
    version: u64,
    /// The lease it is attached to; 0 for none.
    lease: u64,
}

impl TryFrom<PutReplyFields> for PutReply {
    type Error = String;

    fn try_from(raw: PutReplyFields) -> Result<Self, String> {
        Ok(Self {
            key: bytestring::need(KEY, raw.key, raw.key_base64)?,
            create_revision: raw.create_revision,
            mod_revision: raw.mod_revision,
            version: raw.version,
            lease: raw.lease,
        })
    }
}

impl Serialize for PutReply {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        let mut out = to.serialize_struct("PutReply", 5)?;
        bytestring::put(&mut out, KEY, &self.key)?;
        out.serialize_field("create_revision", &self.create_revision)?;
        out.serialize_field("mod_revision", &self.mod_revision)?;
        out.serialize_field("version", &self.version)?;
        lease_id::put(&mut out, lease_id::LEASE, self.lease)?;
        out.end()
    }
}

/// The response to a delete.
#[derive(Debug, Clone, PartialEq, Eq, DeriveSerialize, Deserialize, ToSchema)]
pub struct DeleteReply {
    /// How many keys were removed.
    pub deleted: u64,
    /// The revision of the store after the delete.
    pub revision: u64,
}

/// One page of a listing.
#[derive(Debug, Clone, PartialEq, Eq, DeriveSerialize, Deserialize, ToSchema)]
pub struct Listing {
    /// The revision every page of this listing is read at.
    pub revision: u64,
    /// How many keys the whole range holds at that revision, also beyond this page.
    pub count: u64,
    /// The records of this page, in order.
    pub items: Vec<Record>,
    /// The cursor of the next page; absent on the last page.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub next_cursor: Option<String>,
}

/// A raw body, not JSON; used only in the OpenAPI document.
#[derive(ToSchema)]
#[schema(value_type = String, format = Binary)]
#[doc(hidden)]
pub struct RawBytes(pub Vec<u8>);

/// Gives a type with a manual `Serialize` the OpenAPI schema of the struct that it is deserialized from.
macro_rules! schema_of {
    ($type:ty, $fields:ty, $name:literal) => {
        impl utoipa::PartialSchema for $type {
            fn schema() -> utoipa::openapi::RefOr<utoipa::openapi::Schema> {
                <$fields as utoipa::PartialSchema>::schema()
            }
        }

        impl ToSchema for $type {
            fn name() -> std::borrow::Cow<'static, str> {
                $name.into()
            }

            fn schemas(schemas: &mut Vec<(String, utoipa::openapi::RefOr<utoipa::openapi::Schema>)>) {
                <$fields>::schemas(schemas);
            }
        }
    };
}
pub(super) use schema_of;

/// The schema of a response whose type depends on the request's parameters.
macro_rules! any_of {
    ($type:ident: $($one:ident),+) => {
        impl utoipa::PartialSchema for $type {
            fn schema() -> utoipa::openapi::RefOr<utoipa::openapi::Schema> {
                use utoipa::openapi::schema::{AnyOfBuilder, Ref, Schema};
                let any = AnyOfBuilder::new()$(.item(Ref::from_schema_name(<$one as ToSchema>::name())))+;
                Schema::AnyOf(any.build()).into()
            }
        }

        impl ToSchema for $type {
            fn schemas(schemas: &mut Vec<(String, utoipa::openapi::RefOr<utoipa::openapi::Schema>)>) {
                $(
                    schemas.push((<$one as ToSchema>::name().into(), <$one as utoipa::PartialSchema>::schema()));
                    <$one as ToSchema>::schemas(schemas);
                )+
            }
        }
    };
}
pub(super) use any_of;

schema_of!(Record, RecordFields, "Record");
schema_of!(PutReply, PutReplyFields, "PutReply");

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
