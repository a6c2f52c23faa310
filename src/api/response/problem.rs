//! Maps every failure to a problem document (RFC 9457).
//!
//! Only [`Failure::class`] assigns statuses and codes, and the compiler checks that it is exhaustive. `outcome` is
//! `unknown` only if a write may have been applied.

use std::time::Duration;

use http::{Method, StatusCode};

use crate::api::request::query::shown;
use crate::node::{BackupError, MemberError, ReadError, TransferError, WriteError};
use crate::service::{LockError, OverloadReason, ServiceError};
use crate::state::{Denial, MirrorRejection, Rejection};
use crate::types::Revision;
use crate::wire::{Code, Invalid, OutcomeKind, Problem, Reason};

/// The default for `Retry-After`: about as long as an election takes.
const RETRY_AFTER: Duration = Duration::from_secs(1);

/// `Retry-After` when too many responses are stored for idempotency keys. They expire after ten minutes.
const STORED_RESPONSES_RETRY_AFTER: Duration = Duration::from_secs(60);

/// Why an HTTP request failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Failure {
    #[error(transparent)]
    Invalid(#[from] Invalid),
    #[error(transparent)]
    Write(#[from] WriteError),
    #[error(transparent)]
    Read(#[from] ReadError),
    #[error("{}{}", .0, match .0 {
        ServiceError::DeadlinePassed => "; ask for less, or allow more with quorate-timeout",
        _ => "",
    })]
    Service(#[from] ServiceError),
    #[error(transparent)]
    Lock(#[from] LockError),
    #[error(transparent)]
    Http(#[from] HttpError),
}

impl From<OverloadReason> for Failure {
    fn from(reason: OverloadReason) -> Self {
        Self::Service(reason.into())
    }
}

/// The errors that arise in the HTTP front end itself.
#[derive(Debug, thiserror::Error)]
pub(crate) enum HttpError {
    #[error("there is no endpoint at this path; GET /openapi.json lists all endpoints")]
    UnknownEndpoint,
    #[error("the probe port serves only /healthz, /readyz and /metrics; use the client port")]
    NotAProbe,
    #[error("{} is not allowed here; allowed are: {allowed}", shown(.method.as_str().as_bytes()))]
    MethodNotAllowed { method: Method, allowed: &'static str },
    #[error("the request has too many headers or too long ones; {headers} headers and {bytes} bytes are allowed")]
    HeadersTooLarge { headers: usize, bytes: usize },
    #[error(
        "requests from web pages at {origin} are not allowed; if that is the console's address, open it at the node's \
            advertised URL or IP address, or start the node with --console-origin"
    )]
    FromBrowser { origin: String },
    #[error("this port requires TLS: use https:// instead of http://")]
    NotEncrypted,
    #[error("web pages of other sites are not allowed to embed the responses of this API")]
    Embedded,
    #[error(
        "this is not an HTTP/1.1 request: its first line or a header is malformed; encode bytes other than plain \
            ASCII as %XX"
    )]
    NotHttp,
    #[error("the path and query have more than {bytes} bytes, the most that is allowed")]
    UriTooLong { bytes: usize },
    #[error("the key does not exist")]
    KeyNotFound,
    #[error("the lock is not held{}", if *.by_lease { " with this lease" } else { "" })]
    LockNotHeld { by_lease: bool },
    #[error("no request with this idempotency key was applied in the last ten minutes")]
    OutcomeNotFound,
    #[error("the precondition does not hold: the key {}{}", match .current {
        Some(current) => format!("is at mod revision {current}"),
        None => "does not exist".to_owned(),
    }, if *.had_weak_tag { "; if-match never holds for a weak entity tag, send it without the W/" } else { "" })]
    PreconditionFailed { current: Option<Revision>, had_weak_tag: bool },
    #[error("the body is larger than {limit} bytes, the most that is allowed here")]
    BodyTooLarge { limit: usize },
    #[error("the body did not arrive within {} s; nothing was changed", .limit.as_secs_f32())]
    BodyTooSlow { limit: Duration },
    #[error("the request body was interrupted; nothing was changed")]
    BodyBroken,
    #[error("this node failed: {0}")]
    Internal(String),
    #[error("this node failed while processing the write; it may or may not have been applied: {0}")]
    InternalInWrite(String),
}

/// How a failure is reported to the client.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Class {
    pub(crate) status: StatusCode,
    pub(in crate::api) code: Code,
    pub(in crate::api) reason: Option<Reason>,
    pub(in crate::api) retryable: bool,
    pub(in crate::api) outcome: OutcomeKind,
    /// Sent as `Retry-After`, in whole seconds, rounded up.
    pub(in crate::api) retry_after: Option<Duration>,
}

impl Class {
    const fn refused(status: StatusCode, code: Code) -> Self {
        Self { status, code, reason: None, retryable: false, outcome: OutcomeKind::NotApplied, retry_after: None }
    }

    const fn because(self, reason: Reason) -> Self {
        Self { reason: Some(reason), ..self }
    }

    const fn retry_later(status: StatusCode, code: Code, retry_after: Duration) -> Self {
        Self { retryable: true, retry_after: Some(retry_after), ..Self::refused(status, code) }
    }

    const fn unknown(status: StatusCode, code: Code) -> Self {
        Self { outcome: OutcomeKind::Unknown, ..Self::refused(status, code) }
    }
}

const CONFLICT: Class = Class::refused(StatusCode::CONFLICT, Code::Conflict);
const BAD_REQUEST: Class = Class::refused(StatusCode::BAD_REQUEST, Code::BadRequest);
const FORBIDDEN: Class = Class::refused(StatusCode::FORBIDDEN, Code::PermissionDenied);
const OUTCOME_UNKNOWN: Class = Class::unknown(StatusCode::GATEWAY_TIMEOUT, Code::OutcomeUnknown);

const fn unavailable(code: Code) -> Class {
    Class::retry_later(StatusCode::SERVICE_UNAVAILABLE, code, RETRY_AFTER)
}

const fn not_found(code: Code) -> Class {
    Class::refused(StatusCode::NOT_FOUND, code)
}

impl Failure {
    /// The problem document, without a hint at the leader.
    pub(in crate::api) fn problem(&self, request_id: String) -> Problem {
        let Class { status, code, reason, retryable, outcome, .. } = self.class();
        Problem { reason, retryable, outcome, ..Problem::new(status.as_u16(), code, self.to_string(), request_id) }
    }

    /// The status, code and retry advice for this failure.
    pub(crate) fn class(&self) -> Class {
        match self {
            Self::Invalid(invalid) => of_invalid(invalid),
            Self::Write(error) => of_write(error),
            Self::Read(error) => of_read(error),
            Self::Service(error) => of_service(error),
            Self::Lock(LockError::Taken(_)) => {
                Class { retryable: true, ..Class::refused(StatusCode::CONFLICT, Code::LockHeld) }
            }
            Self::Lock(LockError::Mixed { .. }) => CONFLICT,
            Self::Lock(LockError::Name(_)) => Class::refused(StatusCode::BAD_REQUEST, Code::InvalidKey),
            Self::Lock(LockError::Service(error)) => of_service(error),
            Self::Http(error) => of_http(error),
        }
    }
}

fn of_invalid(invalid: &Invalid) -> Class {
    match invalid.code {
        Code::ValueTooLarge => Class::refused(StatusCode::PAYLOAD_TOO_LARGE, Code::ValueTooLarge),
        code => Class::refused(StatusCode::BAD_REQUEST, code),
    }
}

fn of_write(error: &WriteError) -> Class {
    match error {
        WriteError::NoLeader => unavailable(Code::NoLeader),
        WriteError::NoQuorum => unavailable(Code::NoQuorum),
        WriteError::NotReady(_) => unavailable(Code::NotReady),
        WriteError::Overloaded { retry_after } => {
            Class::retry_later(StatusCode::TOO_MANY_REQUESTS, Code::TooManyRequests, *retry_after)
        }
        WriteError::NoRoom { .. } => {
            Class::retry_later(StatusCode::INSUFFICIENT_STORAGE, Code::QuotaExceeded, RETRY_AFTER)
        }
        WriteError::NoOffsite { .. } | WriteError::LevelHeldBack { .. } => CONFLICT,
        WriteError::NotOffsite { .. } => {
            Class { outcome: OutcomeKind::Applied, ..Class::refused(StatusCode::GATEWAY_TIMEOUT, Code::NotOffsite) }
        }
        WriteError::OutcomeUnknown(_) => OUTCOME_UNKNOWN,
        WriteError::Rejected(rejection) => of_rejection(rejection),
    }
}

fn of_rejection(rejection: &Rejection) -> Class {
    match rejection {
        Rejection::Denied(denial) => of_denial(denial),
        Rejection::Mirror(MirrorRejection::Unknown { .. }) => not_found(Code::NotFound),
        Rejection::Mirror(MirrorRejection::Invalid(_)) => BAD_REQUEST,
        Rejection::Mirror(_) => CONFLICT,
        Rejection::ReplyTooLarge { .. }
        | Rejection::TooManyKeys { .. }
        | Rejection::TooMuchRead { .. }
        | Rejection::NotWritten { .. } => BAD_REQUEST,
        Rejection::AnswerTooLarge { .. } => BAD_REQUEST.because(Reason::StoredResponseTooLarge),
        Rejection::Compacted { .. } => Class::refused(StatusCode::GONE, Code::RevisionCompacted),
        Rejection::NothingToKeep { .. } => not_found(Code::KeyNotFound),
        Rejection::LevelTooLow { .. }
        | Rejection::TargetExists { .. }
        | Rejection::TooManyTargets { .. }
        | Rejection::QuotaTooLow { .. }
        | Rejection::TooManyQuotas { .. }
        | Rejection::LeaseExists { .. }
        | Rejection::LeaseOfKey { .. } => CONFLICT,
        // Not retryable: keys must be deleted first, or the quota raised.
        Rejection::QuotaExceeded { .. } => Class::refused(StatusCode::INSUFFICIENT_STORAGE, Code::QuotaExceeded),
        Rejection::NoSuchQuota { .. } => not_found(Code::QuotaNotFound),
        Rejection::NoSuchLease { .. } => not_found(Code::LeaseNotFound),
        Rejection::RequestReused { .. } => Class::refused(StatusCode::UNPROCESSABLE_ENTITY, Code::IdempotencyMismatch),
        Rejection::TooManyAnswers { .. } => {
            Class::retry_later(StatusCode::TOO_MANY_REQUESTS, Code::TooManyRequests, STORED_RESPONSES_RETRY_AFTER)
        }
        Rejection::TargetChanged { .. } | Rejection::QuotaUncounted { .. } => Class { retryable: true, ..CONFLICT },
        Rejection::NoSuchTarget { .. } => not_found(Code::BackupNotFound),
        Rejection::TargetTooLarge { .. } => Class::refused(StatusCode::PAYLOAD_TOO_LARGE, Code::ValueTooLarge),
        Rejection::Malformed(_) => Class::refused(StatusCode::INTERNAL_SERVER_ERROR, Code::Internal),
    }
}

fn of_read(error: &ReadError) -> Class {
    match error {
        ReadError::NoLeader => unavailable(Code::NoLeader),
        ReadError::NoQuorum => unavailable(Code::NoQuorum),
        ReadError::NotReady(_) => unavailable(Code::NotReady),
        ReadError::StaleBeyondBound { .. } => unavailable(Code::StaleBeyondBound),
        ReadError::Compacted { .. } => Class::refused(StatusCode::GONE, Code::RevisionCompacted),
        ReadError::FutureRevision { .. } => BAD_REQUEST,
        ReadError::Storage(error) if error.corrupt_value().is_some() => unavailable(Code::NotReady),
        ReadError::Storage(_) => failed(),
    }
}

fn of_transfer(error: &TransferError) -> Class {
    match error {
        TransferError::NotReady(_) => unavailable(Code::NotReady),
        TransferError::NoLeader | TransferError::NotLeader => unavailable(Code::NoLeader),
        TransferError::NoQuorum => unavailable(Code::NoQuorum),
        TransferError::UnknownMember { .. } => not_found(Code::MemberNotFound),
        // Not retryable: an operator must check the member first.
        TransferError::Learner { .. }
        | TransferError::Unreachable { .. }
        | TransferError::Behind { .. }
        | TransferError::Missed { .. } => CONFLICT,
        TransferError::Busy => Class { retryable: true, ..Class::refused(StatusCode::CONFLICT, Code::MembershipBusy) },
        TransferError::Unknown(_) => OUTCOME_UNKNOWN,
    }
}

fn of_member(error: &MemberError) -> Class {
    match error {
        MemberError::NotReady(_) => unavailable(Code::NotReady),
        MemberError::NoLeader | MemberError::NotLeader => unavailable(Code::NoLeader),
        MemberError::NoQuorum => unavailable(Code::NoQuorum),
        MemberError::UnknownMember { .. } => not_found(Code::MemberNotFound),
        // Not retryable: an operator must check the node first.
        MemberError::Conflict(_) | MemberError::Unreachable(_) => CONFLICT,
        MemberError::WouldLoseQuorum(_) => Class::refused(StatusCode::CONFLICT, Code::WouldLoseQuorum),
        MemberError::Busy => Class { retryable: true, ..Class::refused(StatusCode::CONFLICT, Code::MembershipBusy) },
        MemberError::Unknown(_) => OUTCOME_UNKNOWN,
    }
}

fn of_backup(error: &BackupError) -> Class {
    match error {
        BackupError::NotReady(_) => unavailable(Code::NotReady),
        BackupError::Unknown { .. } => not_found(Code::BackupNotFound),
        // Not retryable: an operator must check the object store first.
        BackupError::Nobody { .. } | BackupError::Conflict(_) | BackupError::Unusable(_) => CONFLICT,
        BackupError::Invalid(_) => BAD_REQUEST,
        BackupError::Write(error) => of_write(error),
    }
}

/// This node failed, and nothing was changed.
fn failed() -> Class {
    Class { retryable: true, ..Class::refused(StatusCode::INTERNAL_SERVER_ERROR, Code::Internal) }
}

fn of_service(error: &ServiceError) -> Class {
    match error {
        ServiceError::Busy(_) => Class::retry_later(StatusCode::TOO_MANY_REQUESTS, Code::TooManyRequests, RETRY_AFTER),
        ServiceError::DeadlinePassed | ServiceError::AuthRequired => unavailable(Code::NotReady),
        ServiceError::Internal(_) => failed(),
        ServiceError::AuthCannotBeDisabled | ServiceError::WouldLockOut(_) => CONFLICT,
        ServiceError::Untrusted(_) => FORBIDDEN.because(Reason::ProtectedMode),
        ServiceError::SetupSecretRequired | ServiceError::Jwt(_) => of_denial(&Denial::NotSignedIn),
        ServiceError::Transfer(error) => of_transfer(error),
        ServiceError::Member(error) => of_member(error),
        ServiceError::Backup(error) => of_backup(error),
        ServiceError::Denied(denial) => of_denial(denial),
        ServiceError::Write(error) => of_write(error),
        ServiceError::Read(error) => of_read(error),
    }
}

fn of_denial(denial: &Denial) -> Class {
    match denial {
        Denial::NotSignedIn => Class::refused(StatusCode::UNAUTHORIZED, Code::Unauthenticated),
        Denial::NotAllowed { .. } | Denial::LeaseOfOther { .. } => FORBIDDEN,
        Denial::Unknown { .. } => not_found(Code::NotFound),
        Denial::Conflict(_) => CONFLICT,
        Denial::Invalid(_) => BAD_REQUEST,
    }
}

fn of_http(error: &HttpError) -> Class {
    match error {
        HttpError::UnknownEndpoint | HttpError::NotAProbe => not_found(Code::NotFound),
        HttpError::MethodNotAllowed { .. } => Class::refused(StatusCode::METHOD_NOT_ALLOWED, Code::MethodNotAllowed),
        HttpError::HeadersTooLarge { .. } => {
            Class::refused(StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE, Code::BadRequest)
        }
        HttpError::FromBrowser { .. } | HttpError::Embedded => FORBIDDEN,
        HttpError::UriTooLong { .. } => Class::refused(StatusCode::URI_TOO_LONG, Code::BadRequest),
        HttpError::KeyNotFound => not_found(Code::KeyNotFound),
        HttpError::LockNotHeld { .. } => not_found(Code::LockNotHeld),
        HttpError::OutcomeNotFound => not_found(Code::OutcomeNotFound),
        HttpError::PreconditionFailed { .. } => {
            Class::refused(StatusCode::PRECONDITION_FAILED, Code::PreconditionFailed)
        }
        HttpError::BodyTooLarge { .. } => Class::refused(StatusCode::PAYLOAD_TOO_LARGE, Code::ValueTooLarge),
        HttpError::BodyTooSlow { .. } => {
            Class { retryable: true, ..Class::refused(StatusCode::REQUEST_TIMEOUT, Code::BadRequest) }
        }
        HttpError::NotHttp | HttpError::NotEncrypted | HttpError::BodyBroken => BAD_REQUEST,
        HttpError::Internal(_) => failed(),
        HttpError::InternalInWrite(_) => Class::unknown(StatusCode::INTERNAL_SERVER_ERROR, Code::Internal),
    }
}

#[cfg(test)]
mod tests;
