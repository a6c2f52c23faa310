//! The JSON response of a transaction, with the result of each operation that ran.

use serde::ser::{SerializeStruct, Serializer};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::kv::schema_of;
use super::lease_id;
use super::{PutReply, Record};

/// The result of a transaction.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct TxnReply {
    /// Whether all comparisons held.
    pub succeeded: bool,
    /// The revision of the store after the transaction: its own, if it changed anything.
    pub revision: u64,
    /// One response per operation of the branch that was taken, in order.
    pub responses: Vec<TxnOpReply>,
}

/// The response to one operation. A variant with more fields has the same JSON name.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", from = "TxnOpReplyFields")]
pub enum TxnOpReply {
    /// To a put: the key's new metadata.
    Put(PutReply),
    /// To a get: the matching records.
    Get(GetReply),
    /// To a delete: the number of deleted keys.
    Delete(DeletedReply),
    /// To a put with `prev`, if the key existed.
    #[serde(rename = "put")]
    Updated(UpdatedReply),
    /// To a get with further options.
    #[serde(rename = "get")]
    Found(QueryReply),
    /// To a delete with `prev`.
    #[serde(rename = "delete")]
    Taken(DeletedWithPrevReply),
    /// To a nested transaction.
    Txn(NestedTxnReply),
    /// To the grant of a lease; only returned by `GET /v1/outcomes`.
    Grant(GrantedReply),
    /// To the revocation of a lease; only returned by `GET /v1/outcomes`.
    Revoke(DeletedReply),
}

/// A lease that was granted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize, ToSchema)]
pub struct GrantedReply {
    /// Its id.
    pub lease: u64,
}

impl Serialize for GrantedReply {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        let mut out = to.serialize_struct("GrantedReply", 2)?;
        lease_id::put(&mut out, lease_id::LEASE, self.lease)?;
        out.end()
    }
}

/// The result of a get in a transaction.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct GetReply {
    /// How many keys match, also beyond the limit.
    pub count: u64,
    /// The records in key order, up to the limit.
    pub items: Vec<Record>,
}

/// The result of a delete in a transaction.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct DeletedReply {
    /// How many keys were removed.
    pub deleted: u64,
}

/// The result of a put that returns the previous record.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct UpdatedReply {
    /// The key's new metadata.
    #[serde(flatten)]
    pub put: PutReply,
    /// The previous record.
    pub prev: Record,
}

/// The response to a get with further options.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct QueryReply {
    /// How many keys match, before the revision filters are applied.
    pub count: u64,
    /// Whether there are more records than the limit.
    pub more: bool,
    /// The records in the requested order.
    pub items: Vec<Record>,
}

/// The response to a delete that returns the previous records.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct DeletedWithPrevReply {
    /// How many keys were removed.
    pub deleted: u64,
    /// The deleted records, in key order.
    pub prev: Vec<Record>,
}

/// The result of a nested transaction. Its changes have the revision of the outermost one.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[schema(as = InnerReply)]
pub struct NestedTxnReply {
    /// Whether all its comparisons held.
    pub succeeded: bool,
    /// One response per operation of the branch that was taken, in order.
    #[schema(no_recursion)]
    pub responses: Vec<TxnOpReply>,
}

/// The response to one operation.
#[derive(Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
enum TxnOpReplyFields {
    /// To a put: the key's new metadata.
    Put(PutFields),
    /// To a get: the matching records.
    Get(GetFields),
    /// To a delete: the number of deleted keys.
    Delete(DeleteFields),
    /// To a nested transaction.
    Txn(NestedTxnReply),
    /// To the grant of a lease; only returned by `GET /v1/outcomes`.
    Grant(GrantedReply),
    /// To the revocation of a lease; only returned by `GET /v1/outcomes`.
    Revoke(DeletedReply),
}

/// The key's new metadata.
#[derive(Deserialize, ToSchema)]
#[schema(as = TxnPutReply)]
struct PutFields {
    #[serde(flatten)]
    put: PutReply,
    /// The previous record, if it was requested and the key existed.
    prev: Option<Record>,
}

/// The result of a get in a transaction.
#[derive(Deserialize, ToSchema)]
#[schema(as = GetReply)]
struct GetFields {
    /// How many keys match, before the limit and the revision filters are applied.
    count: u64,
    /// Whether there are more records than the limit; only for a get with options other than a limit and `keys_only`.
    more: Option<bool>,
    /// The records in key order, or in the requested order, up to the limit.
    items: Vec<Record>,
}

/// The result of a delete in a transaction.
#[derive(Deserialize, ToSchema)]
#[schema(as = DeletedReply)]
struct DeleteFields {
    /// How many keys were removed.
    deleted: u64,
    /// The deleted records in key order, if they were requested.
    prev: Option<Vec<Record>>,
}

schema_of!(TxnOpReply, TxnOpReplyFields, "TxnOpReply");

impl From<TxnOpReplyFields> for TxnOpReply {
    fn from(fields: TxnOpReplyFields) -> Self {
        match fields {
            TxnOpReplyFields::Put(PutFields { put, prev: None }) => Self::Put(put),
            TxnOpReplyFields::Put(PutFields { put, prev: Some(prev) }) => Self::Updated(UpdatedReply { put, prev }),
            TxnOpReplyFields::Get(GetFields { count, more: None, items }) => Self::Get(GetReply { count, items }),
            TxnOpReplyFields::Get(GetFields { count, more: Some(more), items }) => {
                Self::Found(QueryReply { count, more, items })
            }
            TxnOpReplyFields::Delete(DeleteFields { deleted, prev: None }) => Self::Delete(DeletedReply { deleted }),
            TxnOpReplyFields::Delete(DeleteFields { deleted, prev: Some(prev) }) => {
                Self::Taken(DeletedWithPrevReply { deleted, prev })
            }
            TxnOpReplyFields::Txn(inner) => Self::Txn(inner),
            TxnOpReplyFields::Grant(granted) => Self::Grant(granted),
            TxnOpReplyFields::Revoke(deleted) => Self::Revoke(deleted),
        }
    }
}
