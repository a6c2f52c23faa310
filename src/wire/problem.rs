//! Problem documents (RFC 9457): how every refusal and failure is told.
//!
//! Guarantees: `code` is stable and one of [`Code`]; `outcome` says whether a write may have happened. Leaves out:
//! which error becomes which problem (`api::problem`).

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// Declares the codes, each with all that is said of it: its name on the wire; what it means, which is the title of its
/// problems; what causes it; and what a client does about it. The table of `docs/errors.md` is made from here.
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

            /// What it means, the same each time.
            #[must_use]
            pub const fn title(self) -> &'static str {
                match self {
                    $(Self::$code => $title,)+
                    Self::Unknown => "a problem of a newer version",
                }
            }

            /// What causes it.
            #[must_use]
            pub const fn cause(self) -> &'static str {
                match self {
                    $(Self::$code => $cause,)+
                    Self::Unknown => "the server is newer than this program",
                }
            }

            /// What a client does about it.
            #[must_use]
            pub const fn advice(self) -> &'static str {
                match self {
                    $(Self::$code => $advice,)+
                    Self::Unknown => "go by `status`, `retryable` and `outcome`",
                }
            }
        }
    };
}

codes! {
    BadRequest = "bad_request" {
        title: "the request is malformed",
        cause: "a parameter, a header or the body is wrong; the body breaks off or comes too slowly (408); the path \
                (414) or the headers (431) are too long; the revision does not exist yet; a transaction or a range \
                delete touches too many keys, or would answer too much",
        advice: "mend what `detail` names"
    }
    InvalidKey = "invalid_key" {
        title: "the key is invalid",
        cause: "it is empty, too long or badly percent-encoded",
        advice: "mend the key"
    }
    InvalidRange = "invalid_range" {
        title: "the range is invalid",
        cause: "its start is not below its end, or a bound is too long",
        advice: "mend the range"
    }
    PermissionDenied = "permission_denied" {
        title: "the request is not allowed",
        cause: "the user has no role with the right that it takes; or it has an `Origin`, as those of web pages do, or calls \
                `quorate dev` by a foreign name",
        advice: "ask for the right that `detail` names; use a client that is no web page, and 127.0.0.1 or localhost for \
                 `quorate dev`"
    }
    Unauthenticated = "unauthenticated" {
        title: "the request is nobody's",
        cause: "the cluster serves its users alone, and the request shows no token or password, or none that is good",
        advice: "send `Authorization: Bearer` and a token"
    }
    KeyNotFound = "key_not_found" {
        title: "the key does not exist",
        cause: "it was never written, or it was deleted",
        advice: "take it as the answer"
    }
    NotFound = "not_found" {
        title: "there is nothing of this name",
        cause: "the path is unknown, or there is no such user, role, token or sync",
        advice: "look in `GET /openapi.json`, or in the list above it"
    }
    MemberNotFound = "member_not_found" {
        title: "there is no such member",
        cause: "no member has the id or name that was given, or it was removed",
        advice: "look in `quorate member list`"
    }
    MethodNotAllowed = "method_not_allowed" {
        title: "the method is not allowed here",
        cause: "the path is known, but not with this method",
        advice: "use one that the header `Allow` names"
    }
    LeaseNotFound = "lease_not_found" {
        title: "there is no such lease",
        cause: "it was never granted, was revoked, or has ended because nobody kept it alive in time",
        advice: "grant a new one, and put its keys again; whoever held a lock has lost it"
    }
    OutcomeNotFound = "outcome_not_found" {
        title: "no such request is known",
        cause: "none with this idempotency key was done so far, or it is longer than ten minutes ago",
        advice: "repeat the request with the same key: it is done once"
    }
    IdempotencyMismatch = "idempotency_mismatch" {
        title: "the idempotency key stands for another request",
        cause: "a request with another path, precondition or body had the same key",
        advice: "choose a new key for each request, and keep it for its repetitions"
    }
    LockHeld = "lock_held" {
        title: "somebody else holds the lock",
        cause: "its holder did not release it within the time that was to be waited",
        advice: "try again, or wait longer with `wait_seconds`"
    }
    LockNotHeld = "lock_not_held" {
        title: "the lock is not held",
        cause: "nobody holds it, or not with this lease",
        advice: "take it as the answer"
    }
    Conflict = "conflict" {
        title: "the request does not go with how things stand",
        cause: "a member is out of reach, lags or has no vote; another one than the one meant was elected; an archive \
                exists already, was changed meanwhile or can't be written to; too few archives are known for \
                `durability=offsite`; more is stored than a new quota allows; a lease is taken, or is that of another key; the \
                keys are those of a sync, or it would overlap another",
        advice: "look at what `detail` names first"
    }
    MembershipBusy = "membership_busy" {
        title: "another change of the group is under way",
        cause: "one change of the members, or one transfer of the leadership, is made at a time",
        advice: "repeat it once that one has ended"
    }
    WouldLoseQuorum = "would_lose_quorum" {
        title: "the group would lose its quorum",
        cause: "too few voters would be reachable behind the change",
        advice: "bring back or remove the voters that are down first"
    }
    RevisionCompacted = "revision_compacted" {
        title: "the history asked for was given up",
        cause: "the revision is below the compacted one",
        advice: "read at a newer revision; `detail` names the oldest"
    }
    PreconditionFailed = "precondition_failed" {
        title: "the precondition does not hold",
        cause: "`If-Match` or `If-None-Match` is not true of the key",
        advice: "read the key and decide anew"
    }
    ValueTooLarge = "value_too_large" {
        title: "the value or body is too large",
        cause: "a value, a body, a transaction or the declaration of an archive is over its limit",
        advice: "send less; `detail` names the limit"
    }
    TooManyRequests = "too_many_requests" {
        title: "too much is asked for at a time",
        cause: "more requests, bytes, writes or connections are under way than this node takes",
        advice: "wait as long as `Retry-After` says, then repeat it"
    }
    Internal = "internal" {
        title: "this node failed",
        cause: "its disk or the program did",
        advice: "look for `request_id` in the node's log; repeat a read at another node; of a write go by `outcome`"
    }
    NoLeader = "no_leader" {
        title: "no leader is known",
        cause: "an election is under way, or no majority of the voters is connected",
        advice: "repeat it; if it lasts, look for members that are down"
    }
    NoQuorum = "no_quorum" {
        title: "the leader can't reach a quorum",
        cause: "a majority of the voters does not answer it",
        advice: "repeat it; if it lasts, look for members that are down"
    }
    NotReady = "not_ready" {
        title: "this node can't serve at present",
        cause: "it starts, stops or is no member, or a listing takes longer than its deadline",
        advice: "repeat it at another node; ask for less in a listing, or allow more with `Quorate-Timeout`"
    }
    StaleBeyondBound = "stale_beyond_bound" {
        title: "the freshness asked for can't be proven here",
        cause: "this node can't prove a bounded read by itself, and the leader does not answer, or `Prefer: local` \
                keeps it from asking",
        advice: "allow an older answer, ask another node, or leave `Prefer: local` out"
    }
    OutcomeUnknown = "outcome_unknown" {
        title: "the outcome is not known",
        cause: "a write or a change of the group was proposed, and the deadline or the leadership ended before its \
                answer",
        advice: "find out whether it was done before you repeat it"
    }
    NotOffsite = "not_offsite" {
        title: "the write was done, but is not off-site yet",
        cause: "the deadline ended before enough archives had it",
        advice: "don't repeat it: it goes off-site as soon as the archives can be reached"
    }
    QuotaExceeded = "quota_exceeded" {
        title: "there is no room for more",
        cause: "a quota allows no more; or so many members have nearly full disks, or are away, that no majority has \
                room",
        advice: "delete something under the prefix that `detail` names, or raise its quota; or make room on the disks \
                 that it names. Deletes and `quorate compact` are still taken"
    }
    QuotaNotFound = "quota_not_found" {
        title: "there is no such quota",
        cause: "none is declared for this prefix",
        advice: "look in `quorate quota list`"
    }
    BackupNotFound = "backup_not_found" {
        title: "there is no such archive",
        cause: "none of this name is configured or declared",
        advice: "look in `quorate backup status`"
    }
}

impl std::fmt::Display for Code {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(self.as_str())
    }
}

/// What became of the request that met a problem.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum OutcomeKind {
    /// Nothing was changed and nothing will be.
    NotApplied,
    /// A write may have been done, now or later, or not at all.
    Unknown,
    /// The write was done; what else was asked for was not.
    Applied,
}

/// Where the leader is, for a client that wants to turn to it.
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
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Reason {
    /// The request needs a higher format level than the cluster has.
    FormatLevelTooLow,
    /// The response is too large to be stored for an idempotency key.
    StoredResponseTooLarge,
    /// A reason from a newer server.
    #[serde(other)]
    Unknown,
}

/// A problem document as it is sent. `reason` is not a field of [`Problem`], because programs may construct that struct.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct ProblemBody {
    #[serde(flatten)]
    pub(crate) problem: Problem,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) reason: Option<Reason>,
}

/// A problem document: `application/problem+json`, RFC 9457.
///
/// Some documents also have the field `reason`, which refines `code`: `format_level_too_low` or
/// `stored_response_too_large`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Problem {
    /// Names the kind of problem: `urn:quorate:problem:<code>`.
    #[serde(rename = "type")]
    pub kind: String,
    /// The kind in words, the same each time.
    pub title: String,
    /// The status of the answer.
    pub status: u16,
    /// This case in words: what was wrong, what is allowed, what to do.
    pub detail: String,
    /// The stable name of the problem.
    pub code: Code,
    /// Whether the same request may succeed later without a change and without harm: never where `outcome` is
    /// `unknown`, as a repeated write might be applied twice.
    pub retryable: bool,
    /// What became of the request.
    pub outcome: OutcomeKind,
    /// Names the request in the logs of the node that answered.
    pub request_id: String,
    /// The leader, where it helps and is known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub leader: Option<LeaderHint>,
}

/// Why a request that was read can't be carried out as it stands.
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
