//! The replicated commands and their outcomes.
//!
//! All types are plain data, encoded with postcard inside a versioned batch (`batch`). The same commands have the same
//! outcomes on every replica. Postcard is not self-describing, so variants and fields may only be appended, together
//! with a new command kind (`Operation::kind`). `machine` applies commands, `rejection` lists the rejections, and
//! `txn_limits` limits the shape of a transaction.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::backup_targets::TargetChange;
use super::caller::Identity;
use super::level::Level;
use super::mirrors::MirrorChange;
use super::quotas::QuotaChange;
use super::rejection::Rejection;
use super::txn_limits;
use super::users::UserChange;
use crate::codec::shared;
use crate::types::{Key, LeaseId, Revision, Selector, Term, Turn, WallTime};

/// One command of a client, as it stands in the log.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Command {
    /// When the leader proposed it, on the leader's clock: the only time the state machine knows. Zero until stamped.
    pub proposed_at: WallTime,
    /// On whose behalf; authorization is decided at apply.
    pub principal: Principal,
    /// Makes a repeated request recognizable, where the client named one.
    pub request: Option<RequestId>,
    /// What to do.
    pub operation: Operation,
}

/// Who asks.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Principal {
    /// Nobody in particular: the cluster does not ask for names.
    #[default]
    Anonymous,
    /// The cluster itself.
    System,
    /// An authenticated user, without the credential. The log holds this form below [`Level::CHECKED_APPLY`].
    User(String),
    /// A caller with its credential; see [`Principal::authenticated`]. From [`Level::CHECKED_APPLY`] on.
    Caller(Box<Identity>),
}

/// A client's name for one request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RequestId {
    /// 1 to 128 characters, chosen by the client.
    pub key: String,
    /// A digest of the request, so that the same key with another request is told apart.
    pub fingerprint: u128,
}

/// What a command does.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Operation {
    /// Reads and writes of keys, all or nothing; a put or delete is a transaction of one.
    Txn(Txn),
    /// Changes which places for backups are declared. Stands in batches of format 2 and later only.
    Target(TargetChange),
    /// Raises the format level. Stands in batches of format 3 and later only.
    Raise(Level),
    /// Gives up history below a revision. Stands in batches of format 3 and later only.
    Compact(Revision),
    /// Changes quotas. Stands in batches of format 4 and later only.
    Quota(QuotaChange),
    /// Ends leases that nobody kept alive, as many of them as one command may end; the rest stays. Stands in batches of format 5
    /// and later only.
    Expire {
        /// Which.
        leases: Vec<LeaseId>,
        /// In which term this was found. A later leader has given them all of their time again.
        term: Term,
        /// As of which turn. One that was renewed since stays.
        turn: Turn,
    },
    /// Changes users, roles and tokens. Stands in batches of format 5 and later only.
    Users(UserChange),
    /// Changes what is kept as it is in another cluster. Stands in batches of format 5 and later only.
    Mirror(MirrorChange),
}

/// Comparisons, and what is done if all of them hold or not. All operations share one revision.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Txn {
    /// All must hold for `success`.
    pub compares: Vec<Compare>,
    /// Done in order if all comparisons hold (as they do if there are none).
    pub success: Vec<TxnOp>,
    /// Done in order otherwise.
    pub failure: Vec<TxnOp>,
}

/// One comparison: the key's current property stands left of the operator, the operand right of it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Compare {
    /// Whose property.
    pub key: Key,
    /// Which property, with the operand.
    pub target: CompareTarget,
    /// How.
    pub operator: CompareOperator,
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
    /// Any of these, of every key from that of the comparison on: all must meet it. Where there are no keys it is compared as
    /// of an absent one. From [`Level::EXTENDED_TXNS`] on.
    Every {
        /// The first key that it is not about any more; `None` if it is about all that follow.
        end: Option<Bytes>,
        /// Which property, with the operand; none of a range again.
        #[serde(deserialize_with = "txn_limits::nested")]
        target: Box<CompareTarget>,
    },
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
    /// Set a value.
    Put {
        /// The key.
        key: Key,
        /// Its new value.
        #[serde(deserialize_with = "shared::bytes")]
        value: Bytes,
        /// The lease it is attached to; zero for none.
        lease: LeaseId,
    },
    /// Read; sees what earlier operations of the transaction did.
    Get {
        /// One key or a range.
        selector: Selector,
        /// The most records returned, 1 to [`PAGE_RECORDS_MAX`](crate::types::limits::PAGE_RECORDS_MAX).
        limit: u32,
        /// Whether values are left out: they come back empty.
        keys_only: bool,
    },
    /// Remove; a key that is absent is no error.
    Delete {
        /// One key or a range.
        selector: Selector,
    },
    /// Set a value, or a part of what the key has. From [`Level::EXTENDED_TXNS`] on, as all that follow.
    Update {
        /// The key. It must be there if something is kept.
        key: Key,
        /// Its new value; `None` keeps the one that it has.
        #[serde(default, deserialize_with = "shared::optional")]
        value: Option<Bytes>,
        /// The lease it is attached to, zero for none; `None` keeps the one that it has.
        lease: Option<LeaseId>,
        /// Whether the answer tells what was there.
        previous: bool,
    },
    /// Read, with all that etcd knows to ask for.
    Query(Box<Query>),
    /// Remove, and answer what was there.
    Take {
        /// One key or a range.
        selector: Selector,
    },
    /// A transaction inside. Its comparisons, too, see the state before all of them; its operations what was done before.
    Txn(#[serde(deserialize_with = "txn_limits::nested")] Box<Txn>),
    /// Make a lease. From [`Level::LEASES`] on, as all that follow.
    Grant {
        /// Its id, which nobody has yet.
        lease: LeaseId,
        /// How long it lasts unless it is kept alive, in milliseconds.
        ttl_ms: u64,
    },
    /// End a lease, and delete its keys.
    Revoke {
        /// Which.
        lease: LeaseId,
    },
    /// Set a value that goes away by itself: with a lease that is made for this key alone.
    PutFor {
        /// The key.
        key: Key,
        /// Its new value.
        #[serde(deserialize_with = "shared::bytes")]
        value: Bytes,
        /// The id of its lease, which nobody has yet. A key that has a lease of its own keeps that, renewed.
        lease: LeaseId,
        /// How long it lasts unless it is kept alive or put again, in milliseconds.
        ttl_ms: u64,
    },
}

/// A read that filters and sorts.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Query {
    /// One key or a range.
    pub selector: Selector,
    /// The most records returned, 0 to [`PAGE_RECORDS_MAX`](crate::types::limits::PAGE_RECORDS_MAX); with 0 keys are only counted.
    pub limit: u32,
    /// Whether values are left out: they come back empty.
    pub keys_only: bool,
    /// As of which revision, without what the transaction has done; zero for now, with it.
    pub revision: Revision,
    /// The revisions that the last change of a key must be from.
    pub modified: Span,
    /// The revisions that must have created the key.
    pub created: Span,
    /// What the records are sorted by; equal ones by key.
    pub sort: SortBy,
    /// Whether the greatest comes first.
    pub descending: bool,
}

/// Revisions from one to another, both included; zero is no bound.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Span {
    /// The first.
    pub min: Revision,
    /// The last.
    pub max: Revision,
}

impl Span {
    /// Whether a revision is one of them.
    #[must_use]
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

/// A key with everything that is known of its current value.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Record {
    /// The key.
    pub key: Key,
    /// Its value.
    pub value: Bytes,
    /// Where it comes from.
    pub meta: RecordMeta,
}

/// Where a value comes from, in etcd's terms.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecordMeta {
    /// The revision that created the key (the last time, if it was deleted in between).
    pub create_revision: Revision,
    /// The revision that wrote this value.
    pub mod_revision: Revision,
    /// How many revisions have written the key since it was created; 1 for the first.
    pub version: u64,
    /// The lease it is attached to; zero for none.
    pub lease: LeaseId,
}

/// What applying a command answers: replicated and deterministic. A disk failure is not an outcome.
pub type Outcome = Result<Reply, Rejection>;

/// A command was carried out.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Reply {
    /// Answer to [`Operation::Txn`].
    Txn(TxnReply),
    /// Answer to everything else: it is so now.
    Target,
}

/// What a transaction did.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TxnReply {
    /// Whether all comparisons held.
    pub succeeded: bool,
    /// The revision of the store behind the transaction: its own, if it changed anything.
    pub revision: Revision,
    /// One answer per operation of the branch that was taken.
    pub responses: Vec<OpReply>,
}

/// Answer to one operation.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum OpReply {
    /// Answer to a put.
    Put {
        /// The key that was written.
        key: Key,
        /// What it now carries.
        meta: RecordMeta,
    },
    /// Answer to a get.
    Get {
        /// The records in key order, at most as many as asked for.
        records: Vec<Record>,
        /// How many keys match, also beyond the limit.
        count: u64,
        /// Whether values were left out, as asked for.
        keys_only: bool,
    },
    /// Answer to a delete: how many keys there were.
    Delete {
        /// Keys removed.
        deleted: u64,
    },
    /// Answer to an update that asked for what was there, and there was something.
    Updated {
        /// The key that was written.
        key: Key,
        /// What it now carries.
        meta: RecordMeta,
        /// What it was.
        previous: Record,
    },
    /// Answer to a query.
    Found {
        /// The records in the order asked for, at most as many as asked for.
        records: Vec<Record>,
        /// How many keys the selector matches, whatever they are filtered by.
        count: u64,
        /// Whether there are more than the limit.
        more: bool,
        /// Whether values were left out, as asked for.
        keys_only: bool,
    },
    /// Answer to [`TxnOp::Take`].
    Taken {
        /// What was removed, in key order.
        records: Vec<Record>,
    },
    /// Answer to a transaction inside.
    Txn {
        /// Whether all of its comparisons held.
        succeeded: bool,
        /// One answer per operation of the branch that was taken.
        #[serde(deserialize_with = "txn_limits::nested")]
        responses: Vec<OpReply>,
    },
    /// Answer to [`TxnOp::Grant`].
    Granted {
        /// The lease.
        lease: LeaseId,
    },
    /// Answer to [`TxnOp::Revoke`].
    Revoked {
        /// How many keys were deleted.
        deleted: u64,
        /// Whether it has more, and so is still there: revoke it again.
        more: bool,
    },
}
