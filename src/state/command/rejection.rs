//! The reasons why the state machine rejects a command.
//!
//! A rejection is part of the replicated outcome and is the same on every replica. A rejected command changes nothing.
//! Variants may only be appended. `api::response::problem` maps them to HTTP statuses and error codes.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::state::access::permissions::Permission;
use crate::state::level::Level;
use crate::storage::Error;
use crate::types::{Key, LeaseId, Revision};

/// Why the state machine rejected a command. Nothing changed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum Rejection {
    /// The response of a transaction would exceed the size limit.
    #[error("the transaction's response exceeds {limit_bytes} bytes; read less in one transaction")]
    ReplyTooLarge {
        /// The limit.
        limit_bytes: u64,
    },
    /// The command is invalid, or can't be decoded.
    #[error("the command is malformed: {0}")]
    Malformed(String),
    /// The ranges of a transaction hold too many keys.
    #[error("the transaction touches more than {limit} keys; split the range, or delete page by page")]
    TooManyKeys {
        /// The most keys it may touch.
        limit: u64,
    },
    /// A backup target with this name exists.
    #[error("a backup target named {name} already exists; update it, or choose another name")]
    TargetExists {
        /// The name of the target.
        name: String,
    },
    /// No backup target has this name.
    #[error("no backup target named {name} is declared")]
    NoSuchTarget {
        /// The name.
        name: String,
    },
    /// The backup target was changed after the caller read it.
    #[error("the backup target {name} was changed concurrently; read it again and retry")]
    TargetChanged {
        /// The name of the target.
        name: String,
    },
    /// The limit of backup targets is reached.
    #[error("the limit of {limit} backup targets is reached; remove one")]
    TooManyTargets {
        /// The limit.
        limit: u64,
    },
    /// A declaration or its name is too long.
    #[error("the declaration of a backup target exceeds the limit of {limit_bytes} bytes")]
    TargetTooLarge {
        /// The limit.
        limit_bytes: u64,
    },
    /// The request needs a higher format level.
    #[error(
        "the cluster is at format level {level}, and this request needs level {needed}; raise it with 'quorate level raise'"
    )]
    LevelTooLow {
        /// The cluster's level.
        level: Level,
        /// The level that the request needs.
        needed: Level,
    },
    /// A read or a compaction names a future revision.
    #[error("revision {requested} does not exist yet; the newest is {newest}")]
    NotWritten {
        /// The requested revision.
        requested: Revision,
        /// The current revision.
        newest: Revision,
    },
    /// A write would exceed a quota.
    #[error(
        "the quota for {} allows {limit_bytes} bytes: {}; nothing was changed. Delete keys there (deletes are always accepted), or \
         raise the quota with 'quorate quota set'", subject(.prefix), quota_usage(*.used_bytes, *.wanted_bytes)
    )]
    QuotaExceeded {
        /// The quota's prefix; empty for the whole store.
        prefix: Bytes,
        /// The quota's limit.
        limit_bytes: u64,
        /// The current usage.
        used_bytes: u64,
        /// The usage after the write. This and `used_bytes` are zero for a caller who may not read all keys under the
        /// prefix.
        wanted_bytes: u64,
    },
    /// The current usage exceeds the requested quota.
    #[error(
        "{used_bytes} bytes are stored for {}, more than the requested quota of {limit_bytes}; set a higher quota, or force it \
         (force=true, --force), which rejects writes that increase usage until usage is below the quota", subject(.prefix)
    )]
    QuotaTooLow {
        /// The quota's prefix.
        prefix: Bytes,
        /// The requested limit.
        limit_bytes: u64,
        /// The current usage.
        used_bytes: u64,
    },
    /// The usage is still being counted, so it can't be compared with the requested quota.
    #[error("the usage of {} is still being counted; retry when the count is complete, or force the change (force=true, --force)", subject(.prefix))]
    QuotaUncounted {
        /// The quota's prefix.
        prefix: Bytes,
    },
    /// There is no such quota.
    #[error("no quota is declared for {}", subject(.prefix))]
    NoSuchQuota {
        /// The prefix.
        prefix: Bytes,
    },
    /// The limit of quotas is reached.
    #[error("at most {limit} quotas can be declared, with {limit_bytes} bytes of prefixes in all; remove some")]
    TooManyQuotas {
        /// The most quotas.
        limit: u64,
        /// The most bytes of their prefixes.
        limit_bytes: u64,
    },
    /// A transaction reads a compacted revision.
    #[error("revision {requested} is compacted; the oldest that can be read is {oldest}")]
    Compacted {
        /// The requested revision.
        requested: Revision,
        /// The oldest revision that can be read.
        oldest: Revision,
    },
    /// A put would keep the value or lease of a key that does not exist.
    #[error("the key {key} does not exist, so a put cannot keep its value or lease")]
    NothingToKeep {
        /// The key.
        key: Key,
    },
    /// A transaction reads too many bytes that it does not return.
    #[error("the transaction reads more than {limit_bytes} bytes of values to keep, sort or compare them; split it")]
    TooMuchRead {
        /// The limit.
        limit_bytes: u64,
    },
    /// There is no such lease.
    #[error("there is no lease {lease}; it was never granted, was revoked, or has expired")]
    NoSuchLease {
        /// The id of the lease.
        lease: LeaseId,
    },
    /// The id of a lease is taken.
    #[error("the lease {lease} already exists; choose another id, or omit the id")]
    LeaseExists {
        /// The id of the lease.
        lease: LeaseId,
    },
    /// A single-key lease can't take another key.
    #[error("the lease {lease} belongs to the TTL of the key {key}; grant a separate lease to attach several keys")]
    LeaseOfKey {
        /// The lease.
        lease: LeaseId,
        /// Its key.
        key: Key,
    },
    /// An idempotency key was reused for a different request.
    #[error("the idempotency key {key:?} was used for another request; choose a new one for each request")]
    RequestReused {
        /// The idempotency key.
        key: String,
    },
    /// The response to a request with an idempotency key is too large to store.
    #[error(
        "the response exceeds {limit_bytes} bytes, the most that is kept for an idempotency key; read less, or omit the idempotency key"
    )]
    AnswerTooLarge {
        /// The limit.
        limit_bytes: u64,
    },
    /// The limit of stored responses is reached.
    #[error(
        "too many requests with idempotency keys within ten minutes: at most {limit} responses and 512 MiB are stored; retry later, or omit the idempotency key"
    )]
    TooManyAnswers {
        /// The limit.
        limit: u64,
    },
    /// The caller is not authorized, or a change of users is invalid.
    #[error(transparent)]
    Denied(Denial),
    /// A mirror command, or a write to mirrored keys, was rejected.
    #[error("{}", mirror_refusal(.0))]
    Mirror(MirrorRejection),
}

/// Describes the scope of a quota for a message.
fn subject(prefix: &[u8]) -> String {
    if prefix.is_empty() { "the whole store".to_owned() } else { format!("'{}'", prefix.escape_ascii()) }
}

fn quota_usage(used_bytes: u64, wanted_bytes: u64) -> String {
    match wanted_bytes {
        0 => "this write would exceed it".to_owned(),
        _ => format!("{used_bytes} are used, and with this it would be {wanted_bytes}"),
    }
}

/// The message for a mirror rejection. The mirror's name and prefix are empty if the caller may not read its keys.
fn mirror_refusal(refusal: &MirrorRejection) -> String {
    match refusal {
        MirrorRejection::ReadOnly { name, .. } if name.is_empty() => {
            "the request changes keys that a sync mirrors from another cluster; write to that cluster instead"
                .to_owned()
        }
        _ => refusal.to_string(),
    }
}

/// Why a caller is denied, or a change of users is rejected.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum Denial {
    /// Authentication is enabled, and the caller has no valid credential.
    #[error("authentication required: send a valid token or password")]
    NotSignedIn,
    /// The user lacks a permission.
    #[error("{user} may not {right} {what}; grant the user a role with this permission")]
    NotAllowed {
        /// The user.
        user: String,
        /// The permission that is missing.
        right: Permission,
        /// A description of the keys.
        what: String,
    },
    /// The lease belongs to another user.
    #[error("the lease {lease} belongs to another user")]
    LeaseOfOther {
        /// The lease.
        lease: LeaseId,
    },
    /// There is no such user, role or token.
    #[error("there is no {kind} {name}")]
    Unknown {
        /// `user`, `role` or `token`.
        kind: String,
        /// The name or id that was not found.
        name: String,
    },
    /// The change conflicts with the current state.
    #[error("{0}")]
    Conflict(String),
    /// The change is invalid in any state.
    #[error("{0}")]
    Invalid(String),
}

impl From<Denial> for Rejection {
    fn from(denial: Denial) -> Self {
        Self::Denied(denial)
    }
}

/// Why a mirror command, or a write to mirrored keys, was rejected.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum MirrorRejection {
    /// A client wrote to a mirrored prefix.
    #[error(
        "'{}' is read-only because the sync {name} mirrors it from another cluster: write to that cluster, or promote the mirror with 'quorate sync promote {name}'",
        .prefix.escape_ascii()
    )]
    ReadOnly {
        /// The name of the mirror.
        name: String,
        /// The mirrored prefix.
        prefix: Bytes,
    },
    /// The name is taken.
    #[error(
        "a sync named {name} already exists with other settings; choose another name, remove that sync, or replace it \
         (overwrite=true, --overwrite), which is possible if both write the same keys"
    )]
    Exists {
        /// The name of the sync.
        name: String,
    },
    /// No sync has this name.
    #[error("there is no sync {name}")]
    Unknown {
        /// The name.
        name: String,
    },
    /// Two syncs would write the same keys.
    #[error("the sync {name} writes to '{}' already; two syncs cannot write the same keys", .prefix.escape_ascii())]
    Overlaps {
        /// The name of the other sync.
        name: String,
        /// Its prefix.
        prefix: Bytes,
    },
    /// A prefix already has keys.
    #[error(
        "there are keys under '{}' already, which the sync would delete or overwrite; allow that (overwrite=true, --overwrite), or \
         choose another prefix", .prefix.escape_ascii()
    )]
    NotEmpty {
        /// The prefix.
        prefix: Bytes,
    },
    /// The limit of syncs is reached.
    #[error("the limit of {limit} syncs is reached; remove one")]
    TooMany {
        /// The limit.
        limit: u64,
    },
    /// The mirror's progress or status has changed since the command was proposed.
    #[error("the progress of the sync {name} was changed concurrently")]
    Moved {
        /// The name of the sync.
        name: String,
    },
    /// The declaration is invalid.
    #[error("{0}")]
    Invalid(String),
    /// The checks before a switchover failed. Never the result of a command.
    #[error("{0}")]
    CannotSwitch(String),
}

impl From<MirrorRejection> for Rejection {
    fn from(refusal: MirrorRejection) -> Self {
        Self::Mirror(refusal)
    }
}

/// Why a transaction was aborted: a rejection, or a failure of the local disk.
pub(in crate::state) enum TxnAbort {
    Rejected(Rejection),
    Failed(Error),
}

impl TxnAbort {
    /// Separates a rejection, which is replicated, from a local failure.
    pub(in crate::state) fn split<T>(result: Result<T, Self>) -> Result<Result<T, Rejection>, Error> {
        match result {
            Ok(done) => Ok(Ok(done)),
            Err(TxnAbort::Rejected(rejection)) => Ok(Err(rejection)),
            Err(TxnAbort::Failed(error)) => Err(error),
        }
    }
}

impl From<Rejection> for TxnAbort {
    fn from(rejection: Rejection) -> Self {
        TxnAbort::Rejected(rejection)
    }
}

impl From<Error> for TxnAbort {
    fn from(error: Error) -> Self {
        TxnAbort::Failed(error)
    }
}

impl From<Denial> for TxnAbort {
    fn from(denial: Denial) -> Self {
        Self::Rejected(denial.into())
    }
}
