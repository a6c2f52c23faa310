//! The replicated commands and their outcomes.
//!
//! All types are plain data, encoded with postcard inside a versioned batch (`batch`). The same commands have the same
//! outcomes on every replica. Postcard is not self-describing, so variants and fields may only be appended, together
//! with a new command kind. `operations` lists the operations, `replicated` says what each one declares, and `rejection`
//! lists the rejections.

pub(super) mod batch;
pub(super) mod copies;
pub(super) mod cost;
mod operations;
pub(super) mod rejection;
mod replica_fault;
pub(super) mod replicated;
pub(super) mod txn_limits;

use std::cell::Cell;

use bytes::Bytes;
use serde::{Deserialize, Deserializer, Serialize};

use super::access::caller::Principal;
use super::mvcc::record::{Record, RecordMeta};
use crate::codec::shared;
use crate::types::limits::TXN_DEPTH_MAX;
use crate::types::{Key, LeaseId, Revision, Selector, WallTime};
use rejection::Rejection;

pub use operations::Operation;
pub use replica_fault::ReplicaFault;

/// One client command, as stored in the log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Command {
    /// When the leader proposed it, on the leader's clock: the only time the state machine knows. Zero until stamped.
    pub proposed_at: WallTime,
    /// The caller. Authorization is decided when the command is applied.
    pub principal: Principal,
    /// The idempotency key, if the client sent one.
    pub request: Option<RequestId>,
    /// What to do.
    pub operation: Operation,
}

impl Command {
    /// An anonymous command without an idempotency key.
    pub fn new(proposed_at: WallTime, operation: Operation) -> Self {
        Self { proposed_at, principal: Principal::Anonymous, request: None, operation }
    }
}

/// The idempotency key of a request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RequestId {
    /// 1 to 128 characters, chosen by the client.
    pub key: String,
    /// A digest of the request, which detects reuse of the key for a different request.
    pub fingerprint: u128,
    /// The ranges at past revisions that were read before the proposal, which the stored response needs.
    pub(crate) reads: Option<Box<PastReads>>,
}

impl RequestId {
    /// A request as its client sent it.
    pub fn new(key: impl Into<String>, fingerprint: u128) -> Self {
        Self { key: key.into(), fingerprint, reads: None }
    }
}

/// The results that were read for a transaction before its proposal: one entry for each operation of each branch.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct PastReads {
    pub(super) success: Vec<PastRead>,
    pub(super) failure: Vec<PastRead>,
}

/// The result of one operation, or `Applied` if `apply` computes it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum PastRead {
    Applied,
    Read(OpReply),
    Txn(#[serde(deserialize_with = "nested")] PastReads),
}

/// How the changes of one revision are numbered. etcd's watches deliver them in that order.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ChangeOrder {
    ByKey,
    AsWritten,
}

/// A transaction: comparisons, and the operations to run if all of them hold or not. All operations share one revision.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Txn {
    /// All must hold for `success`.
    pub compares: Vec<Compare>,
    /// Run in order if all comparisons hold, or if there are none.
    pub success: Vec<TxnOp>,
    /// Run in order otherwise.
    pub failure: Vec<TxnOp>,
}

/// One comparison. The key's current field is on the left of the operator, and the operand on the right.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Compare {
    /// The key to compare.
    pub key: Key,
    /// The field to compare, with the operand.
    pub target: CompareTarget,
    /// The operator.
    pub operator: CompareOperator,
}

impl Compare {
    /// A [`CompareTarget::UnchangedSince`] of a key.
    pub(super) fn unchanged_since(key: Key, revision: Revision) -> Self {
        Self { key, target: CompareTarget::UnchangedSince(revision), operator: CompareOperator::LessOrEqual }
    }
}

/// A property with the operand it is compared to. An absent key has version, revisions and lease 0; a comparison of its
/// value never holds, whatever the operator (as in etcd).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum CompareTarget {
    /// The value, bytewise.
    Value(Bytes),
    /// The number of changes since the key was created.
    Version(u64),
    /// The revision that created the key.
    CreateRevision(Revision),
    /// The revision that last changed the key.
    ModRevision(Revision),
    /// The lease the key is attached to.
    Lease(LeaseId),
    /// A comparison that must hold for every key in a range, which starts at the comparison's key. An empty range is
    /// compared like an absent key. From `Level::EXTENDED_TXNS` on.
    Every {
        /// The exclusive end of the range; `None` for no end.
        end: Option<Bytes>,
        /// The field to compare, with the operand. It must not be another range.
        #[serde(deserialize_with = "nested")]
        target: Box<CompareTarget>,
    },
    /// Holds if the key was neither put nor deleted after this revision, and the revision is not compacted. Unlike other
    /// comparisons, it notices that an absent key was created and deleted again. The operator is ignored. From
    /// `Level::UNCHANGED_GUARDS` on. It has no encoding of its own (`batch`), and serde needs such a variant to be the last.
    #[serde(skip)]
    UnchangedSince(Revision),
}

/// An operator of a comparison.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum CompareOperator {
    /// `==`
    Equal,
    /// `!=`
    NotEqual,
    /// `<`
    Less,
    /// `>`
    Greater,
    /// `<=`
    LessOrEqual,
    /// `>=`
    GreaterOrEqual,
}

/// One operation of a transaction.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum TxnOp {
    /// Sets the value of a key.
    Put {
        /// The key.
        key: Key,
        /// Its new value.
        #[serde(deserialize_with = "shared::bytes")]
        value: Bytes,
        /// The lease it is attached to; zero for none.
        lease: LeaseId,
    },
    /// Reads keys. Sees the effects of the transaction's earlier operations.
    Get {
        /// One key or a range.
        selector: Selector,
        /// The most records returned, 1 to [`PAGE_RECORDS_MAX`](crate::types::limits::PAGE_RECORDS_MAX).
        limit: u32,
        /// Whether to omit the values. The records then have empty values.
        keys_only: bool,
    },
    /// Deletes keys. An absent key is not an error.
    Delete {
        /// One key or a range.
        selector: Selector,
    },
    /// A put that can keep the key's value or lease, and return the previous record. From `Level::EXTENDED_TXNS` on,
    /// like all variants that follow.
    Update {
        /// The key. It must exist if its value or lease is kept.
        key: Key,
        /// Its new value; `None` keeps the one that it has.
        #[serde(default, deserialize_with = "shared::optional")]
        value: Option<Bytes>,
        /// The lease it is attached to, zero for none; `None` keeps the one that it has.
        lease: Option<LeaseId>,
        /// Whether the response includes the previous record.
        previous: bool,
    },
    /// A read with etcd's filters, sorting and past revisions.
    Query(Box<Query>),
    /// A delete that returns the deleted records.
    Take {
        /// One key or a range.
        selector: Selector,
    },
    /// A nested transaction. Its comparisons see the state before the outermost transaction. Its operations see the
    /// effects of earlier ones.
    Txn(#[serde(deserialize_with = "nested")] Box<Txn>),
    /// Grants a lease. From `Level::LEASES` on, like all variants that follow.
    Grant {
        /// The id, which must be unused.
        lease: LeaseId,
        /// The TTL in milliseconds.
        ttl_ms: u64,
    },
    /// Revokes a lease and deletes its keys.
    Revoke {
        /// The lease.
        lease: LeaseId,
    },
    /// A put with a TTL. It grants a single-key lease.
    PutFor {
        /// The key.
        key: Key,
        /// Its new value.
        #[serde(deserialize_with = "shared::bytes")]
        value: Bytes,
        /// An unused id for the lease. A key that already has a single-key lease renews that one instead.
        lease: LeaseId,
        /// The TTL in milliseconds. A keep-alive or another put restarts it.
        ttl_ms: u64,
    },
}

/// A read that filters and sorts.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Query {
    /// One key or a range.
    pub selector: Selector,
    /// The most records returned, 0 to [`PAGE_RECORDS_MAX`](crate::types::limits::PAGE_RECORDS_MAX); with 0 keys are
    /// only counted. From `Level::CHECKED_APPLY` on it may be any number.
    pub limit: u32,
    /// Whether to omit the values. The records then have empty values.
    pub keys_only: bool,
    /// The revision to read, without this transaction's changes. Zero reads the current state, with them.
    pub revision: Revision,
    /// Filters by the revision that last changed the key.
    pub modified: Span,
    /// Filters by the revision that created the key.
    pub created: Span,
    /// The sort field. Ties are ordered by key.
    pub sort: SortBy,
    /// Whether to sort in descending order.
    pub descending: bool,
}

/// An inclusive range of revisions. Zero means no bound.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Span {
    /// The lowest revision.
    pub min: Revision,
    /// The highest revision.
    pub max: Revision,
}

impl Span {
    /// Whether the range contains a revision.
    pub fn contains(self, revision: Revision) -> bool {
        revision >= self.min && (self.max == Revision::ZERO || revision <= self.max)
    }
}

/// What records can be sorted by.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum SortBy {
    /// The key.
    #[default]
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

/// The replicated, deterministic result of applying a command. A disk failure is not an outcome.
pub type Outcome = Result<Reply, Rejection>;

/// The response to a command that succeeded.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Reply {
    /// The response to [`Operation::Txn`].
    Txn(TxnReply),
    /// The empty response to every other operation.
    Done,
}

/// What a transaction did.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TxnReply {
    /// Whether all comparisons held.
    pub succeeded: bool,
    /// The revision of the store after the transaction: its own, if it changed anything.
    pub revision: Revision,
    /// One response per operation of the branch that was taken.
    pub responses: Vec<OpReply>,
}

/// The response to one operation.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum OpReply {
    /// The response to a put.
    Put {
        /// The key that was written.
        key: Key,
        /// Its new metadata.
        meta: RecordMeta,
    },
    /// The response to a get.
    Get {
        /// The records in key order, up to the requested limit.
        records: Vec<Record>,
        /// How many keys match, including those beyond the limit.
        count: u64,
        /// Whether the request omitted the values.
        keys_only: bool,
    },
    /// The response to a delete.
    Delete {
        /// Keys removed.
        deleted: u64,
    },
    /// The response to an update that requested the previous record, if the key existed.
    Updated {
        /// The key that was written.
        key: Key,
        /// Its new metadata.
        meta: RecordMeta,
        /// The previous record.
        previous: Record,
    },
    /// The response to a query.
    Found {
        /// The records in the requested order, up to the requested limit.
        records: Vec<Record>,
        /// How many keys the selector matches, before filters.
        count: u64,
        /// Whether there are more than the limit.
        more: bool,
        /// Whether the request omitted the values.
        keys_only: bool,
    },
    /// The response to [`TxnOp::Take`].
    Taken {
        /// The deleted records, in key order.
        records: Vec<Record>,
    },
    /// The response to a nested transaction.
    Txn {
        /// Whether all of its comparisons held.
        succeeded: bool,
        /// One response per operation of the branch that was taken.
        #[serde(deserialize_with = "nested")]
        responses: Vec<OpReply>,
    },
    /// The response to [`TxnOp::Grant`].
    Granted {
        /// The lease.
        lease: LeaseId,
    },
    /// The response to [`TxnOp::Revoke`].
    Revoked {
        /// How many keys were deleted.
        deleted: u64,
        /// Whether the lease still exists because it has more keys. If so, revoke it again.
        more: bool,
    },
}

/// The deepest nesting that is decoded. It exceeds the limit of `Txn::check`, so that `Txn::check` reports the error.
const DECODED_DEPTH_MAX: usize = 4 * TXN_DEPTH_MAX;

/// Decodes a recursive field, and limits the depth of the recursion, so that no input overflows the stack.
pub(in crate::state) fn nested<'de, D: Deserializer<'de>, T: Deserialize<'de>>(from: D) -> Result<T, D::Error> {
    thread_local!(static DEPTH: Cell<usize> = const { Cell::new(0) });
    let depth = DEPTH.get();
    if depth >= DECODED_DEPTH_MAX {
        return Err(serde::de::Error::custom("the nesting is too deep"));
    }
    DEPTH.set(depth + 1);
    let value = T::deserialize(from);
    DEPTH.set(depth);
    value
}
