//! The reasons why the state machine rejects a command.
//!
//! A rejection is part of the replicated outcome and is the same on every replica. A rejected command changes nothing.
//! Variants may only be appended. `api::problem` maps them to HTTP statuses and error codes.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::level::Level;
use super::mirrors::MirrorRejection;
use super::quotas::subject;
use super::users::Denial;
use crate::types::{Key, LeaseId, Revision};

/// A command was refused by the state machine; nothing changed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum Rejection {
    /// The answer of a transaction would be over the limit, in bytes.
    #[error("the transaction's response exceeds {limit_bytes} bytes; read less in one transaction")]
    ReplyTooLarge {
        /// The limit.
        limit_bytes: u64,
    },
    /// The command stands in the log, but this version of the format can't be applied. Never produced for commands
    /// this program encoded.
    #[error("the command is malformed: {0}")]
    Malformed(String),
    /// The ranges of a transaction hold too many keys.
    #[error("the transaction touches more than {limit} keys; split the range, or delete page by page")]
    TooManyKeys {
        /// The most keys it may touch.
        limit: u64,
    },
    /// The name of a place for backups is taken.
    #[error("a backup target named {name} already exists; update it, or choose another name")]
    TargetExists {
        /// Which.
        name: String,
    },
    /// There is no such place for backups among those that were declared.
    #[error("no backup target named {name} is declared")]
    NoSuchTarget {
        /// Which.
        name: String,
    },
    /// It was changed since whoever asks has seen it.
    #[error("the backup target {name} was changed concurrently; read it again and retry")]
    TargetChanged {
        /// Which.
        name: String,
    },
    /// There are too many.
    #[error("the limit of {limit} backup targets is reached; remove one")]
    TooManyTargets {
        /// The most there can be.
        limit: u64,
    },
    /// A declaration or its name is too long.
    #[error("the declaration of a backup target exceeds the limit of {limit_bytes} bytes")]
    TargetTooLarge {
        /// The most it may take.
        limit_bytes: u64,
    },
    /// The cluster may not write what this would take.
    #[error(
        "the cluster is at format level {level}, and this request needs level {needed}; raise it with 'quorate level raise'"
    )]
    LevelTooLow {
        /// Where it is.
        level: Level,
        /// What it takes.
        needed: Level,
    },
    /// There is nothing to read or to give up beyond the end of history.
    #[error("revision {requested} does not exist yet; the newest is {newest}")]
    NotWritten {
        /// What was asked for.
        requested: Revision,
        /// The newest there is.
        newest: Revision,
    },
    /// It would take more than a quota allows.
    #[error(
        "the quota for {} allows {limit_bytes} bytes: {}; nothing was changed. Delete keys there (deletes are always accepted), or \
         raise the quota with 'quorate quota set'", subject(.prefix), quota_usage(*.used_bytes, *.wanted_bytes)
    )]
    QuotaExceeded {
        /// What the keys begin with that it is about; empty for all.
        prefix: Bytes,
        /// What it allows.
        limit_bytes: u64,
        /// What is used.
        used_bytes: u64,
        /// What would be used. This and `used_bytes` are zero for a caller who may not read all keys under the prefix.
        wanted_bytes: u64,
    },
    /// More is stored than a quota is to allow.
    #[error(
        "{used_bytes} bytes are stored for {}, more than the requested quota of {limit_bytes}; set a higher quota, or force it \
         (force=true, --force), which rejects writes that increase usage until usage is below the quota", subject(.prefix)
    )]
    QuotaTooLow {
        /// What the keys begin with.
        prefix: Bytes,
        /// What it was to allow.
        limit_bytes: u64,
        /// What is stored.
        used_bytes: u64,
    },
    /// It is not known yet whether more is stored than a quota is to allow.
    #[error("the usage of {} is still being counted; retry when the count is complete, or force the change (force=true, --force)", subject(.prefix))]
    QuotaUncounted {
        /// What the keys begin with.
        prefix: Bytes,
    },
    /// There is no such quota.
    #[error("no quota is declared for {}", subject(.prefix))]
    NoSuchQuota {
        /// What the keys were to begin with.
        prefix: Bytes,
    },
    /// There are too many.
    #[error("at most {limit} quotas can be declared, with {limit_bytes} bytes of prefixes in all; remove some")]
    TooManyQuotas {
        /// The most there can be.
        limit: u64,
        /// The most bytes of their prefixes.
        limit_bytes: u64,
    },
    /// A transaction reads what was given up.
    #[error("revision {requested} is compacted; the oldest that can be read is {oldest}")]
    Compacted {
        /// What was asked for.
        requested: Revision,
        /// The oldest there is.
        oldest: Revision,
    },
    /// A put keeps something that is not there.
    #[error("the key {key} does not exist, so a put cannot keep its value or lease")]
    NothingToKeep {
        /// Which.
        key: Key,
    },
    /// A transaction looks at too many bytes that it doesn't answer with.
    #[error("the transaction reads more than {limit_bytes} bytes of values to keep, sort or compare them; split it")]
    TooMuchRead {
        /// The most it may look at.
        limit_bytes: u64,
    },
    /// There is no such lease.
    #[error("there is no lease {lease}; it was never granted, was revoked, or has expired")]
    NoSuchLease {
        /// Which.
        lease: LeaseId,
    },
    /// The id of a lease is taken.
    #[error("the lease {lease} already exists; choose another id, or omit the id")]
    LeaseExists {
        /// Which.
        lease: LeaseId,
    },
    /// A lease takes no other key.
    #[error("the lease {lease} was made for the key {key} alone; grant one to attach several keys to it")]
    LeaseOfKey {
        /// The lease.
        lease: LeaseId,
        /// Its key.
        key: Key,
    },
    /// A client has given the name of a request to another one.
    #[error("the idempotency key {key:?} was used for another request; choose a new one for each request")]
    RequestReused {
        /// The name.
        key: String,
    },
    /// The answer to a request that has a name is too large to be kept.
    #[error(
        "the response exceeds {limit_bytes} bytes, the most that is kept for an idempotency key; read less, or omit the idempotency key"
    )]
    AnswerTooLarge {
        /// The most that is kept.
        limit_bytes: u64,
    },
    /// Too many answers would have to be kept.
    #[error(
        "too many requests with idempotency keys within ten minutes: at most {limit} responses and 512 MiB are stored; retry later, or omit the idempotency key"
    )]
    TooManyAnswers {
        /// The most that are kept.
        limit: u64,
    },
    /// Whoever asks may not do this, or users can't be changed like that.
    #[error(transparent)]
    Denied(Denial),
    /// It has to do with what is kept as it is in another cluster.
    #[error("{}", mirror_refusal(.0))]
    Mirror(MirrorRejection),
}

fn quota_usage(used_bytes: u64, wanted_bytes: u64) -> String {
    match wanted_bytes {
        0 => "this write would exceed it".to_owned(),
        _ => format!("{used_bytes} are used, and with this it would be {wanted_bytes}"),
    }
}

/// Name and prefix of a mirror are empty for a caller who may not read its keys.
fn mirror_refusal(refusal: &MirrorRejection) -> String {
    match refusal {
        MirrorRejection::ReadOnly { name, .. } if name.is_empty() => {
            "the request changes keys that a sync mirrors from another cluster; write to that cluster instead"
                .to_owned()
        }
        _ => refusal.to_string(),
    }
}
