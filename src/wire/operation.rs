//! JSON types of a transaction and its operations. Its comparisons are in `compare`.
//!
//! An operation with further options has the same JSON name, and a Rust type of its own.

use bytes::Bytes;
use serde::de::{Deserializer, Error as _};
use serde::ser::{Serialize, SerializeStruct, Serializer};
use serde::{Deserialize, Serialize as DeriveSerialize};
use utoipa::ToSchema;

use super::bytestring::{self, KEY, VALUE, number_if_any};
use super::kv::schema_of;
use super::lease_id::{self, RequestedId};
use super::{Compare, Selector};
use crate::codec::text;

/// One operation of a transaction.
#[derive(Debug, Clone, PartialEq, Eq, DeriveSerialize, Deserialize)]
#[serde(rename_all = "snake_case", try_from = "TxnOpFields")]
pub enum TxnOp {
    /// Set a value.
    Put(TxnPut),
    /// Read; sees what earlier operations of the transaction did.
    Get(TxnGet),
    /// Remove; a key that is absent is no error.
    Delete(TxnDelete),
    /// A put that keeps the value or lease, or returns the previous record.
    #[serde(rename = "put")]
    Update(TxnUpdate),
    /// Read with bounds on revisions, in another order, or from the past.
    #[serde(rename = "get")]
    Query(TxnQuery),
    /// A delete that returns the previous records.
    #[serde(rename = "delete")]
    Take(TxnDeleteWithPrev),
    /// A nested transaction. Its comparisons also see the state before the outermost transaction.
    Txn(TxnRequest),
}

/// One operation of a transaction; for the OpenAPI document alone.
#[derive(ToSchema)]
#[schema(rename_all = "snake_case")]
#[expect(dead_code, reason = "only its schema is used")]
enum TxnOpSchema {
    /// Set a value.
    Put(TxnPut),
    /// Read; sees what earlier operations of the transaction did.
    Get(TxnGet),
    /// Remove; a key that is absent is no error.
    Delete(TxnDelete),
    /// A nested transaction, at most 16 levels deep. Its comparisons also see the state before the outermost
    /// transaction.
    #[schema(no_recursion)]
    Txn(TxnRequest),
}

/// An operation as it is deserialized. With an enum, serde would report two operations in one object as a missing
/// bracket.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct TxnOpFields {
    #[serde(default, deserialize_with = "op::<_, TxnPutFields>")]
    put: Option<TxnOp>,
    #[serde(default, deserialize_with = "op::<_, TxnGetFields>")]
    get: Option<TxnOp>,
    #[serde(default, deserialize_with = "op::<_, TxnDeleteFields>")]
    delete: Option<TxnOp>,
    txn: Option<TxnRequest>,
}

/// Validates an operation while it is deserialized, so that an error has its position in the JSON.
fn op<'de, D, F>(from: D) -> Result<Option<TxnOp>, D::Error>
where
    D: Deserializer<'de>,
    F: Deserialize<'de>,
    TxnOp: TryFrom<F, Error = String>,
{
    Option::<F>::deserialize(from)?.map(TxnOp::try_from).transpose().map_err(D::Error::custom)
}

impl TryFrom<TxnOpFields> for TxnOp {
    type Error = &'static str;

    fn try_from(fields: TxnOpFields) -> Result<Self, Self::Error> {
        let TxnOpFields { put, get, delete, txn } = fields;
        let mut given = [put, get, delete, txn.map(Self::Txn)].into_iter().flatten();
        match (given.next(), given.next()) {
            (Some(op), None) => Ok(op),
            (None, _) => {
                Err("an operation is an object with `put`, `get`, `delete` or `txn`; this one has none of them")
            }
            _ => Err("an operation is an object with one of `put`, `get`, `delete` and `txn`; \
                      give each an object of its own"),
        }
    }
}

/// Lets an operation without further options be deserialized on its own, outside a [`TxnOp`].
macro_rules! plain {
    ($type:ident, $fields:ident, $variant:ident) => {
        impl TryFrom<$fields> for $type {
            type Error = String;

            fn try_from(raw: $fields) -> Result<Self, String> {
                match TxnOp::try_from(raw)? {
                    TxnOp::$variant(plain) => Ok(plain),
                    _ => {
                        Err(concat!("the operation has fields that ", stringify!($type), " lacks; parse it as a TxnOp")
                            .to_owned())
                    }
                }
            }
        }
    };
}
plain!(TxnPut, TxnPutFields, Put);
plain!(TxnGet, TxnGetFields, Get);
plain!(TxnDelete, TxnDeleteFields, Delete);

schema_of!(TxnOp, TxnOpSchema, "TxnOp");
schema_of!(TxnPut, TxnPutFields, "TxnPut");
schema_of!(TxnGet, TxnGetFields, "TxnGet");
schema_of!(TxnDelete, TxnDeleteFields, "TxnDelete");

/// A put inside a transaction.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(try_from = "TxnPutFields")]
pub struct TxnPut {
    /// The key.
    pub key: Bytes,
    /// Its new value.
    pub value: Bytes,
    /// The lease it is attached to; 0 for none.
    pub lease: u64,
}

/// A put that keeps the value or lease, or returns the previous record.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TxnUpdate {
    /// The key. It must exist if its value or lease is kept.
    pub key: Bytes,
    /// Its new value; `None` keeps the one that it has.
    pub value: Option<Bytes>,
    /// The lease it is attached to, 0 for none; `None` keeps the one that it has.
    pub lease: Option<u64>,
    /// Return the previous record.
    pub prev: bool,
}

/// A put inside a transaction.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct TxnPutFields {
    /// The key, where it is UTF-8.
    key: Option<String>,
    /// The key in base64, where it is not UTF-8.
    key_base64: Option<String>,
    /// The value, where it is UTF-8.
    value: Option<String>,
    /// The value in base64, where it is not UTF-8.
    value_base64: Option<String>,
    /// The lease it is attached to; 0 for none.
    #[serde(default, deserialize_with = "lease_id::read")]
    #[schema(required = false)]
    lease: u64,
    /// Keep the current value, instead of setting `value`. The key must exist.
    #[serde(default)]
    #[schema(required = false)]
    keep_value: bool,
    /// Keep the current lease. The key must exist.
    #[serde(default)]
    #[schema(required = false)]
    keep_lease: bool,
    /// Return the previous record.
    #[serde(default)]
    #[schema(required = false)]
    prev: bool,
}

impl TryFrom<TxnPutFields> for TxnOp {
    type Error = String;

    fn try_from(raw: TxnPutFields) -> Result<Self, String> {
        let TxnPutFields { lease, keep_value, keep_lease, prev, .. } = raw;
        let key = bytestring::need(KEY, raw.key, raw.key_base64)?;
        let value = if keep_value {
            if bytestring::take(VALUE, raw.value, raw.value_base64)?.is_some() {
                return Err("`keep_value` keeps the value that is there; leave `value` out".to_owned());
            }
            None
        } else {
            Some(bytestring::need(VALUE, raw.value, raw.value_base64)?)
        };
        if keep_lease && lease != 0 {
            return Err("`keep_lease` keeps the lease that is there; leave `lease` out".to_owned());
        }
        Ok(match value {
            Some(value) if !keep_lease && !prev => Self::Put(TxnPut { key, value, lease }),
            value => Self::Update(TxnUpdate { key, value, lease: (!keep_lease).then_some(lease), prev }),
        })
    }
}

impl Serialize for TxnPut {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        let mut out = to.serialize_struct("TxnPut", 3)?;
        bytestring::put_shortest(&mut out, KEY, &self.key)?;
        bytestring::put_shortest(&mut out, VALUE, &self.value)?;
        if self.lease != 0 {
            out.serialize_field("lease", &RequestedId(self.lease))?;
        }
        out.end()
    }
}

impl Serialize for TxnUpdate {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        let mut out = to.serialize_struct("TxnUpdate", 4)?;
        bytestring::put_shortest(&mut out, KEY, &self.key)?;
        match &self.value {
            Some(value) => bytestring::put_shortest(&mut out, VALUE, value)?,
            None => out.serialize_field("keep_value", &true)?,
        }
        match self.lease {
            Some(0) => {}
            Some(lease) => out.serialize_field("lease", &RequestedId(lease))?,
            None => out.serialize_field("keep_lease", &true)?,
        }
        if self.prev {
            out.serialize_field("prev", &true)?;
        }
        out.end()
    }
}

/// A read inside a transaction.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(try_from = "TxnGetFields")]
pub struct TxnGet {
    /// Which keys.
    pub selector: Selector,
    /// The most records, 1 to 10,000; 1,000 if left out.
    pub limit: Option<u64>,
    /// Leave values out.
    pub keys_only: bool,
}

/// A read with further options.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TxnQuery {
    /// The keys, the limit, and whether to omit values.
    pub get: TxnGet,
    /// The other options.
    pub options: QueryOptions,
}

/// The options of a read other than its keys and limit. `None` and `false` leave an option off.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct QueryOptions {
    /// Return only the number of keys.
    pub count_only: bool,
    /// Read the store as it was at this revision, without the transaction's own writes.
    pub revision: Option<u64>,
    /// The field to sort by. Ties are sorted by key.
    pub sort: Option<SortBy>,
    /// The sort order.
    pub order: Option<SortOrder>,
    /// Leave out keys that were last changed before this revision.
    pub min_mod_revision: Option<u64>,
    /// Leave out keys that were last changed after this revision.
    pub max_mod_revision: Option<u64>,
    /// Leave out keys that were created before this revision.
    pub min_create_revision: Option<u64>,
    /// Leave out keys that were created after this revision.
    pub max_create_revision: Option<u64>,
}

/// The fields that records can be sorted by.
#[derive(Debug, Clone, Copy, PartialEq, Eq, DeriveSerialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum SortBy {
    /// The key.
    Key,
    /// The number of changes since the key was created.
    Version,
    /// The revision that created the key.
    CreateRevision,
    /// The revision that last changed the key.
    ModRevision,
    /// The value, bytewise.
    Value,
}

/// The sort order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, DeriveSerialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum SortOrder {
    /// Ascending.
    Asc,
    /// Descending.
    Desc,
}

/// A read inside a transaction: `key`, `prefix`, or `start` and/or `end`.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct TxnGetFields {
    /// One key, where it is UTF-8.
    key: Option<String>,
    /// One key in base64.
    key_base64: Option<String>,
    /// Every key with this prefix.
    prefix: Option<String>,
    /// The prefix in base64.
    prefix_base64: Option<String>,
    /// The inclusive lower bound of a range.
    start: Option<String>,
    /// The lower bound in base64.
    start_base64: Option<String>,
    /// The exclusive upper bound of a range; empty for none.
    end: Option<String>,
    /// The upper bound in base64.
    end_base64: Option<String>,
    /// The most records, 1 to 10,000; 1,000 if left out.
    #[serde(default, deserialize_with = "number_if_any")]
    limit: Option<u64>,
    /// Leave values out.
    #[serde(default)]
    #[schema(required = false)]
    keys_only: bool,
    /// Return only the number of keys.
    #[serde(default)]
    #[schema(required = false)]
    count_only: bool,
    /// Read the store as it was at this revision, without the transaction's own writes.
    #[serde(default, deserialize_with = "number_if_any")]
    revision: Option<u64>,
    /// The field to sort by. Ties are sorted by key.
    #[schema(inline)]
    sort: Option<SortBy>,
    /// The sort order.
    #[schema(inline)]
    order: Option<SortOrder>,
    /// Leave out keys that were last changed before this revision.
    #[serde(default, deserialize_with = "number_if_any")]
    min_mod_revision: Option<u64>,
    /// Leave out keys that were last changed after this revision.
    #[serde(default, deserialize_with = "number_if_any")]
    max_mod_revision: Option<u64>,
    /// Leave out keys that were created before this revision.
    #[serde(default, deserialize_with = "number_if_any")]
    min_create_revision: Option<u64>,
    /// Leave out keys that were created after this revision.
    #[serde(default, deserialize_with = "number_if_any")]
    max_create_revision: Option<u64>,
}

impl TryFrom<TxnGetFields> for TxnOp {
    type Error = String;

    fn try_from(raw: TxnGetFields) -> Result<Self, String> {
        let sent = [
            (raw.key, raw.key_base64),
            (raw.prefix, raw.prefix_base64),
            (raw.start, raw.start_base64),
            (raw.end, raw.end_base64),
        ];
        let selector = Selector::read(sent, false)?;
        let selector = selector.ok_or("a get needs `key`, `prefix`, or `start` and `end`")?;
        let get = TxnGet { selector, limit: raw.limit, keys_only: raw.keys_only };
        let options = QueryOptions {
            count_only: raw.count_only,
            revision: raw.revision,
            sort: raw.sort,
            order: raw.order,
            min_mod_revision: raw.min_mod_revision,
            max_mod_revision: raw.max_mod_revision,
            min_create_revision: raw.min_create_revision,
            max_create_revision: raw.max_create_revision,
        };
        if options.count_only && get.limit.is_some() {
            return Err("`count_only` returns no records; leave `limit` out".to_owned());
        }
        let is_plain = options == QueryOptions::default();
        Ok(if is_plain { Self::Get(get) } else { Self::Query(TxnQuery { get, options }) })
    }
}

impl TxnGet {
    fn put<S: SerializeStruct>(&self, out: &mut S) -> Result<(), S::Error> {
        self.selector.put(out)?;
        if let Some(limit) = self.limit {
            out.serialize_field("limit", &limit)?;
        }
        if self.keys_only {
            out.serialize_field("keys_only", &true)?;
        }
        Ok(())
    }
}

impl Serialize for TxnGet {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        let mut out = to.serialize_struct("TxnGet", 3)?;
        self.put(&mut out)?;
        out.end()
    }
}

impl Serialize for TxnQuery {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        let options = &self.options;
        let mut out = to.serialize_struct("TxnQuery", 11)?;
        self.get.put(&mut out)?;
        if options.count_only {
            out.serialize_field("count_only", &true)?;
        }
        if let Some(sort) = options.sort {
            out.serialize_field("sort", &sort)?;
        }
        if let Some(order) = options.order {
            out.serialize_field("order", &order)?;
        }
        for (name, revision) in [
            ("revision", options.revision),
            ("min_mod_revision", options.min_mod_revision),
            ("max_mod_revision", options.max_mod_revision),
            ("min_create_revision", options.min_create_revision),
            ("max_create_revision", options.max_create_revision),
        ] {
            if let Some(revision) = revision {
                out.serialize_field(name, &revision)?;
            }
        }
        out.end()
    }
}

/// A delete inside a transaction.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(try_from = "TxnDeleteFields")]
pub struct TxnDelete {
    /// Which keys.
    pub selector: Selector,
}

/// A delete that returns the previous records.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TxnDeleteWithPrev {
    /// Which keys.
    pub selector: Selector,
}

/// A delete inside a transaction: `key`, `prefix`, or `start` and `end`.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct TxnDeleteFields {
    /// One key, where it is UTF-8.
    key: Option<String>,
    /// One key in base64.
    key_base64: Option<String>,
    /// Every key with this prefix.
    prefix: Option<String>,
    /// The prefix in base64.
    prefix_base64: Option<String>,
    /// The inclusive lower bound of a range.
    start: Option<String>,
    /// The lower bound in base64.
    start_base64: Option<String>,
    /// The exclusive upper bound of a range; empty for none.
    end: Option<String>,
    /// The upper bound in base64.
    end_base64: Option<String>,
    /// Return the previous records.
    #[serde(default)]
    #[schema(required = false)]
    prev: bool,
}

impl TryFrom<TxnDeleteFields> for TxnOp {
    type Error = String;

    fn try_from(raw: TxnDeleteFields) -> Result<Self, String> {
        let sent = [
            (raw.key, raw.key_base64),
            (raw.prefix, raw.prefix_base64),
            (raw.start, raw.start_base64),
            (raw.end, raw.end_base64),
        ];
        let selector = Selector::read(sent, true)?;
        let selector = selector.ok_or("a delete needs `key`, `prefix`, or `start` and `end`")?;
        Ok(if raw.prev { Self::Take(TxnDeleteWithPrev { selector }) } else { Self::Delete(TxnDelete { selector }) })
    }
}

impl Serialize for TxnDelete {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        let mut out = to.serialize_struct("TxnDelete", 2)?;
        self.selector.put(&mut out)?;
        out.end()
    }
}

impl Serialize for TxnDeleteWithPrev {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        let mut out = to.serialize_struct("TxnDeleteWithPrev", 3)?;
        self.selector.put(&mut out)?;
        out.serialize_field("prev", &true)?;
        out.end()
    }
}

/// A transaction: comparisons, and the operations to run if all of them hold or not.
#[derive(Debug, Clone, Default, PartialEq, Eq, DeriveSerialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct TxnRequest {
    /// All must hold for `success`. At most 1,024, including those of nested transactions.
    #[serde(default)]
    pub compare: Vec<Compare>,
    /// Run in order if all comparisons hold, or if there are none. At most 1,024, including nested ones.
    #[serde(default)]
    pub success: Vec<TxnOp>,
    /// Run in order if a comparison fails. At most 1,024, including nested ones.
    #[serde(default)]
    pub failure: Vec<TxnOp>,
}

impl TxnRequest {
    /// Parses a transaction from a request body or a file, which may have a byte order mark.
    ///
    /// # Errors
    /// A message that says what is wrong, and where.
    pub fn from_json(body: &[u8]) -> Result<Self, String> {
        let text = text::read(body).map_err(|error| error.to_string())?;
        // serde would also accept an array of the fields in order, but the API allows only an object.
        if text.trim_ascii_start().starts_with('[') {
            return Err("expected an object at line 1 column 1".to_owned());
        }
        serde_json::from_str(&text).map_err(|error| error.to_string())
    }
}
