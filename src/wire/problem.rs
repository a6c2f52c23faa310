//! Problem documents (RFC 9457), the body of every error response.
//!
//! `code` is stable and one of [`Code`]. `outcome` says whether a write may have been applied.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// Declares the error codes, each with its name on the wire, its title, its cause, and advice for the client. The table
/// in `docs/reference/errors.md` is generated from them.
macro_rules! codes {
    ($($code:ident = $name:literal { title: $title:literal, cause: $cause:literal, advice: $advice:literal })+) => {
        /// The stable name of a problem.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize, ToSchema)]
        #[serde(rename_all = "snake_case")]
        pub enum Code {
            $(
                #[doc = $title]
                #[doc = ""]
                #[doc = $cause]
                $code,
            )+
            /// A code this program does not know; it comes from a newer server.
            #[serde(other)]
            Unknown,
        }

        impl Code {
            /// Every code this program produces.
            pub const ALL: [Self; [$($name),+].len()] = [$(Self::$code),+];

            /// The name on the wire.
            #[must_use]
            pub const fn as_str(self) -> &'static str {
                match self {
                    $(Self::$code => $name,)+
                    Self::Unknown => "unknown",
                }
            }

            /// A short, fixed description of the code.
            #[must_use]
            pub const fn title(self) -> &'static str {
                match self {
                    $(Self::$code => $title,)+
                    Self::Unknown => "an error code of a newer version",
                }
            }

            /// The causes of the error.
            #[must_use]
            pub const fn cause(self) -> &'static str {
                match self {
                    $(Self::$code => $cause,)+
                    Self::Unknown => "the server is newer than this program",
                }
            }

            /// What a client should do about the error.
            #[must_use]
            pub const fn advice(self) -> &'static str {
                match self {
                    $(Self::$code => $advice,)+
                    Self::Unknown => "use `status`, `retryable` and `outcome`",
                }
            }
        }
    };
}

codes! {
    BadRequest = "bad_request" {
        title: "the request is malformed",
        cause: "a parameter, a header or the body is invalid; the body is interrupted or too slow (408); the path \
            (414) or the headers (431) are too long; the revision does not exist yet; a transaction or a range \
            delete touches too many keys, or its response would be too large",
        advice: "fix what `detail` names"
    }
    InvalidKey = "invalid_key" {
        title: "the key is invalid",
        cause: "it is empty, too long or badly percent-encoded",
        advice: "fix the key"
    }
    InvalidRange = "invalid_range" {
        title: "the range is invalid",
        cause: "its start is not below its end, or a bound is too long",
        advice: "fix the range"
    }
    PermissionDenied = "permission_denied" {
        title: "permission denied",
        cause: "no role of the user has the required permission; or the request comes from a web page other \
            than the console; or protected mode refuses an anonymous client on another machine, or an unknown host name",
        advice: "ask for the permission that `detail` names; set `--console-origin` if the node is behind a proxy; enable \
            authentication, or set `--allow-anonymous`"
    }
    Unauthenticated = "unauthenticated" {
        title: "authentication required",
        cause: "authentication is enabled, and the request has no valid token or password",
        advice: "send `Authorization: Bearer` with a token"
    }
    KeyNotFound = "key_not_found" {
        title: "the key does not exist",
        cause: "it was never written, or it was deleted",
        advice: "treat it as a normal result"
    }
    NotFound = "not_found" {
        title: "the resource does not exist",
        cause: "the path is unknown, or there is no such user, role, token or sync",
        advice: "check `GET /openapi.json`, or list the users, roles, tokens or syncs"
    }
    MemberNotFound = "member_not_found" {
        title: "there is no such member",
        cause: "no member has the id or name that was given, or it was removed",
        advice: "check `quorate member list`"
    }
    MethodNotAllowed = "method_not_allowed" {
        title: "the method is not allowed here",
        cause: "the path is known, but not with this method",
        advice: "use a method from the `Allow` header"
    }
    LeaseNotFound = "lease_not_found" {
        title: "there is no such lease",
        cause: "it was never granted, was revoked, or expired because it was not kept alive",
        advice: "grant a new lease and put its keys again; a lock held with the old lease is lost"
    }
    OutcomeNotFound = "outcome_not_found" {
        title: "no such request is known",
        cause: "no request with this idempotency key was applied in the last ten minutes",
        advice: "retry the request with the same key; it is applied only once"
    }
    IdempotencyMismatch = "idempotency_mismatch" {
        title: "the idempotency key belongs to another request",
        cause: "a request with another path, precondition or body had the same key",
        advice: "use a new key for each request, and the same key for its retries"
    }
    LockHeld = "lock_held" {
        title: "another client holds the lock",
        cause: "the holder did not release it within the wait time",
        advice: "try again, or wait longer with `wait_seconds`"
    }
    LockNotHeld = "lock_not_held" {
        title: "the lock is not held",
        cause: "it is free, or held with another lease",
        advice: "treat it as a normal result"
    }
    Conflict = "conflict" {
        title: "the request conflicts with the current state",
        cause: "a member is unreachable, lags or is not a voter; a different member was elected; a backup target \
            already exists, was changed concurrently or is not writable; there are too few backup targets for \
            `durability=offsite`; usage exceeds a new quota; a lease id is in use, or the lease belongs to another \
            key; the keys belong to a sync, or a sync would overlap another",
        advice: "resolve what `detail` names, then retry"
    }
    MembershipBusy = "membership_busy" {
        title: "another membership change is in progress",
        cause: "only one membership change or leadership transfer runs at a time",
        advice: "retry once it has finished"
    }
    WouldLoseQuorum = "would_lose_quorum" {
        title: "the cluster would lose its quorum",
        cause: "too few voters would be reachable after the change",
        advice: "first restore or remove the voters that are down"
    }
    RevisionCompacted = "revision_compacted" {
        title: "the revision has been compacted",
        cause: "it is older than the oldest revision kept",
        advice: "read at a newer revision; `detail` names the oldest"
    }
    PreconditionFailed = "precondition_failed" {
        title: "the precondition does not hold",
        cause: "`If-Match` or `If-None-Match` does not hold for the key",
        advice: "read the key again before you retry"
    }
    ValueTooLarge = "value_too_large" {
        title: "the value or body is too large",
        cause: "a value, a body, a transaction or the definition of a backup target is over its limit",
        advice: "send less; `detail` names the limit"
    }
    TooManyRequests = "too_many_requests" {
        title: "too many requests",
        cause: "the node is over its limit of requests, bytes, writes or connections, or the client is over its rate \
            limit",
        advice: "wait for the time in `Retry-After`, then retry"
    }
    Internal = "internal" {
        title: "this node failed",
        cause: "it had a disk error or hit a bug",
        advice: "search the node's log for `request_id`; retry a read on another node; for a write, check `outcome`"
    }
    NoLeader = "no_leader" {
        title: "no leader is known",
        cause: "an election is in progress, or no majority of the voters is connected",
        advice: "retry; if it persists, look for members that are down"
    }
    NoQuorum = "no_quorum" {
        title: "the leader can't reach a quorum",
        cause: "a majority of the voters does not respond to it",
        advice: "retry; if it persists, look for members that are down"
    }
    NotReady = "not_ready" {
        title: "this node is not ready",
        cause: "it is starting, is stopping or is not a member, or a listing exceeded its deadline",
        advice: "retry on another node; for a listing, request fewer keys or raise `Quorate-Timeout`"
    }
    StaleBeyondBound = "stale_beyond_bound" {
        title: "the staleness bound can't be met",
        cause: "this node can't prove the bound locally, and the leader does not respond or `Prefer: local` forbids \
            contacting it",
        advice: "allow more staleness, use another node, or remove `Prefer: local`"
    }
    OutcomeUnknown = "outcome_unknown" {
        title: "the outcome is not known",
        cause: "a write or a membership change was proposed, and the deadline passed or the leader changed before its \
            result was known",
        advice: "check whether it was applied before you retry"
    }
    NotOffsite = "not_offsite" {
        title: "the write was committed, but is not off-site yet",
        cause: "the deadline passed before enough backup targets had it",
        advice: "do not retry; it is archived as soon as the backup targets are reachable"
    }
    QuotaExceeded = "quota_exceeded" {
        title: "a quota or the disk space is exhausted",
        cause: "a quota is full; or so many members are low on disk space or unreachable that no majority can store \
            the write",
        advice: "delete keys under the prefix that `detail` names, or raise its quota; or free space on the disks \
            that it names. Deletes and `quorate compact` are still accepted"
    }
    QuotaNotFound = "quota_not_found" {
        title: "there is no such quota",
        cause: "none is set for this prefix",
        advice: "check `quorate quota list`"
    }
    BackupNotFound = "backup_not_found" {
        title: "there is no such backup target",
        cause: "no target with this name is configured or was added",
        advice: "check `quorate backup status`"
    }
}

impl std::fmt::Display for Code {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(self.as_str())
    }
}

/// The outcome of a request that returned an error.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum OutcomeKind {
    /// Nothing was changed and nothing will be.
    NotApplied,
    /// A write may have been applied, now or later, or not at all.
    Unknown,
    /// The write was applied, but a further requirement, such as off-site durability, was not met.
    Applied,
}

/// The leader, for a client that wants to contact it directly.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct LeaderHint {
    /// Its id.
    pub id: u64,
    /// Its name.
    pub name: String,
    /// The URL of its client listener; empty while it is not known.
    pub client_url: String,
}

/// Distinguishes rejections that share a [`Code`] and that a client handles differently.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum Reason {
    /// The response is too large to be stored for an idempotency key.
    StoredResponseTooLarge,
    /// Authentication is disabled, and the node does not serve this anonymous client.
    ProtectedMode,
    /// A reason from a newer server.
    #[serde(other)]
    Unknown,
}

/// A problem document: `application/problem+json`, RFC 9457.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Problem {
    /// Names the kind of problem: `urn:quorate:problem:<code>`.
    #[serde(rename = "type")]
    pub kind: String,
    /// A short description of the code, which is the same each time.
    pub title: String,
    /// The HTTP status.
    pub status: u16,
    /// A description of this case: what is wrong, what is allowed, and what to do.
    pub detail: String,
    /// The stable name of the problem.
    pub code: Code,
    /// Whether the same request may succeed later without a change and without harm: never where `outcome` is
    /// `unknown`, as a repeated write might be applied twice.
    pub retryable: bool,
    /// The outcome of the request.
    pub outcome: OutcomeKind,
    /// Names the request in the logs of the node that answered.
    pub request_id: String,
    /// The leader, where it helps and is known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub leader: Option<LeaderHint>,
    /// Refines `code`, where a client handles the cases differently.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(inline)]
    pub reason: Option<Reason>,
}

impl Problem {
    /// A rejection that changed nothing, and that a retry would not help.
    pub(crate) fn new(status: u16, code: Code, detail: String, request_id: String) -> Self {
        let kind = format!("urn:quorate:problem:{code}");
        let title = code.title().to_owned();
        let outcome = OutcomeKind::NotApplied;
        Self { kind, title, status, detail, code, retryable: false, outcome, request_id, leader: None, reason: None }
    }

    /// Whether the client made this problem because the TLS handshake rejected its certificate. No request was served,
    /// so it has no request id. Unlike other refusals, it says nothing about other nodes.
    pub(crate) fn is_certificate_rejection(&self) -> bool {
        self.code == Code::Unauthenticated && self.request_id.is_empty()
    }
}

/// Why a request is invalid.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{detail}")]
pub struct Invalid {
    /// What kind of problem it is: a malformed request, key or range, or too large a value.
    pub code: Code,
    /// What was wrong and what is allowed.
    pub detail: String,
}

impl Invalid {
    /// A malformed request.
    pub fn request(detail: impl Into<String>) -> Self {
        Self { code: Code::BadRequest, detail: detail.into() }
    }

    /// A malformed key.
    pub fn key(detail: impl std::fmt::Display) -> Self {
        Self { code: Code::InvalidKey, detail: detail.to_string() }
    }

    /// A malformed range.
    pub fn range(detail: impl std::fmt::Display) -> Self {
        Self { code: Code::InvalidRange, detail: detail.to_string() }
    }

    /// Too large a value or body.
    pub fn too_large(detail: impl Into<String>) -> Self {
        Self { code: Code::ValueTooLarge, detail: detail.into() }
    }
}
