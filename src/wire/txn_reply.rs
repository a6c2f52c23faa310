//! The JSON response of a transaction, with the result of each operation that ran.

use serde::ser::{SerializeStruct, Serializer};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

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

/// The response to one operation.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum TxnOpReply {
    /// To a put: the key's new metadata.
    Put(TxnPutReply),
    /// To a get: the matching records.
    Get(GetReply),
    /// To a delete: the number of deleted keys.
    Delete(DeletedReply),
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

/// The result of a put in a transaction.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct TxnPutReply {
    /// The key's new metadata.
    #[serde(flatten)]
    pub put: PutReply,
    /// The previous record, if it was requested and the key existed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub prev: Option<Record>,
}

/// The result of a get in a transaction.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct GetReply {
    /// How many keys match, before the limit and the revision filters are applied.
    pub count: u64,
    /// Whether there are more records than the limit; only for a get with options other than a limit and `keys_only`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub more: Option<bool>,
    /// The records in key order, or in the requested order, up to the limit.
    pub items: Vec<Record>,
}

/// The result of a delete in a transaction.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct DeletedReply {
    /// How many keys were removed.
    pub deleted: u64,
    /// The deleted records in key order, if they were requested.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub prev: Option<Vec<Record>>,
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
