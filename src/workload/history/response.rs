//! The responses in a history.
//!
//! A response must have the form that its request calls for. `checker` checks whether it is correct.

use serde::{Deserialize, Serialize};

use super::action::{Action, TxnOp};

/// A response, by the kind of request. [`Response::Failed`] is that of a put or delete whose precondition failed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Response {
    /// To a put.
    Put(PutResponse),
    /// To a delete.
    Delete(DeleteResponse),
    /// To a put or delete whose precondition failed.
    Failed(FailedResponse),
    /// To a get.
    Get(GetResponse),
    /// To a list.
    List(ListResponse),
    /// To a transaction.
    Txn(TxnResult),
}

/// The response to a put.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PutResponse {
    /// The revision of the put.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub revision: Option<u64>,
    /// The revision that created the key.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub create_revision: Option<u64>,
    /// How many revisions have written the key since, this one included.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub version: Option<u64>,
}

/// The response to a delete.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct DeleteResponse {
    /// The revision of the delete, or the current revision if the key did not exist.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub revision: Option<u64>,
    /// Whether there was such a key.
    pub deleted: bool,
}

/// The response to a put or delete whose precondition failed.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct FailedResponse {
    /// The newest revision when the precondition was evaluated.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub revision: Option<u64>,
    /// The mod revision of the key at that time; `None` if it did not exist. Meaningless if `revision` is `None`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub mod_revision: Option<u64>,
}

/// The response to a get.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct GetResponse {
    /// The revision whose state was read.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub revision: Option<u64>,
    /// The staleness bound that the node reported, in milliseconds; `None` if it reported none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub staleness_ms: Option<u64>,
    /// The record; `None` if there was no such key.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub record: Option<Record>,
}

/// A value that was read, with its metadata.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Record {
    /// The value.
    pub value: String,
    /// The revision that wrote it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub mod_revision: Option<u64>,
    /// The revision that created the key.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub create_revision: Option<u64>,
    /// How many revisions have written the key since it was created.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub version: Option<u64>,
}

/// The response to a list: one page.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ListResponse {
    /// The revision whose state was read.
    pub revision: u64,
    /// As in [`GetResponse`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub staleness_ms: Option<u64>,
    /// How many keys have the prefix, also beyond the page.
    pub count: u64,
    /// The page, in order.
    pub records: Vec<ListedRecord>,
    /// Whether more keys follow.
    pub more: bool,
}

/// A record in a page of a listing.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ListedRecord {
    /// The key.
    pub key: String,
    /// As in [`Record`].
    pub value: String,
    /// As in [`Record`].
    pub mod_revision: u64,
    /// As in [`Record`].
    pub create_revision: u64,
    /// As in [`Record`].
    pub version: u64,
}

impl ListedRecord {
    /// The record without its key.
    #[must_use]
    pub fn record(&self) -> Record {
        Record {
            value: self.value.clone(),
            mod_revision: Some(self.mod_revision),
            create_revision: Some(self.create_revision),
            version: Some(self.version),
        }
    }
}

/// The response to a transaction.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TxnResult {
    /// The revision of the transaction, or the current revision if it changed nothing.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub revision: Option<u64>,
    /// Whether all comparisons held.
    pub succeeded: bool,
    /// The responses to the operations of the branch that ran, in order.
    pub responses: Vec<TxnResponse>,
}

/// The response to one operation of a transaction.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum TxnResponse {
    /// To a put.
    Put {
        /// As in [`PutResponse`].
        #[serde(default, skip_serializing_if = "Option::is_none")]
        create_revision: Option<u64>,
        /// As in [`PutResponse`].
        #[serde(default, skip_serializing_if = "Option::is_none")]
        version: Option<u64>,
    },
    /// To a get.
    Get {
        /// The record; `None` if there was no such key.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        record: Option<Record>,
    },
    /// To a delete.
    Delete {
        /// Whether there was such a key.
        deleted: bool,
    },
}

impl Response {
    /// The revision in the response.
    #[must_use]
    pub const fn revision(&self) -> Option<u64> {
        match self {
            Self::Put(answer) => answer.revision,
            Self::Delete(answer) => answer.revision,
            Self::Failed(answer) => answer.revision,
            Self::Get(answer) => answer.revision,
            Self::List(answer) => Some(answer.revision),
            Self::Txn(answer) => answer.revision,
        }
    }

    /// The staleness bound that the node reported for a read, in milliseconds.
    #[must_use]
    pub const fn staleness_ms(&self) -> Option<u64> {
        match self {
            Self::Get(answer) => answer.staleness_ms,
            Self::List(answer) => answer.staleness_ms,
            Self::Put(_) | Self::Delete(_) | Self::Failed(_) | Self::Txn(_) => None,
        }
    }

    /// Whether the response has the form that this action calls for.
    pub(super) fn fits(&self, action: &Action) -> bool {
        match (self, action) {
            (Self::Put(_), Action::Put(_))
            | (Self::Delete(_), Action::Delete(_))
            | (Self::Get(_), Action::Get(_))
            | (Self::List(_), Action::List(_)) => true,
            (Self::Failed(_), Action::Put(put)) => put.if_absent || put.if_revision.is_some(),
            (Self::Failed(_), Action::Delete(delete)) => delete.if_revision.is_some(),
            (Self::Txn(answer), Action::Txn(txn)) => {
                let branch = if answer.succeeded { &txn.success } else { &txn.failure };
                let fits = |(op, response): (&TxnOp, &TxnResponse)| {
                    matches!(
                        (op, response),
                        (TxnOp::Put { .. }, TxnResponse::Put { .. })
                            | (TxnOp::Get { .. }, TxnResponse::Get { .. })
                            | (TxnOp::Delete { .. }, TxnResponse::Delete { .. })
                    )
                };
                branch.len() == answer.responses.len() && branch.iter().zip(&answer.responses).all(fits)
            }
            _ => false,
        }
    }
}
