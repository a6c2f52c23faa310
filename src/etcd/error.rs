//! etcd's errors, and the status for each failure of the service.
//!
//! etcd's clients recognize an error by its text, so the text must match byte for byte. A failure that etcd does not
//! have keeps Quorate's own text. A write that may have been applied gets [`Error::TIMEOUT`], as it does from etcd, or
//! the code `UNKNOWN`. It never gets an error that says that nothing was changed.

use std::borrow::Cow;
use std::sync::Arc;

use http::StatusCode;
use tonic::Code;

use crate::node::{MemberError, ReadError, TransferError, WriteError};
use crate::service::{OverloadReason, ServiceError};
use crate::state::{Denial, MirrorRejection, Rejection};

/// A gRPC status. A service declares the errors that only it returns in its own file, with [`Error::fixed`].
#[derive(Debug, Clone)]
pub(super) struct Error {
    pub(super) code: Code,
    pub(super) message: Cow<'static, str>,
    /// For the log, the metrics and the audit log: etcd's texts have no details.
    pub(super) cause: Option<Arc<ServiceError>>,
}

impl Error {
    pub(super) const COMPACTED: Self =
        Self::fixed(Code::OutOfRange, "etcdserver: mvcc: required revision has been compacted");
    pub(super) const FUTURE_REVISION: Self =
        Self::fixed(Code::OutOfRange, "etcdserver: mvcc: required revision is a future revision");
    pub(super) const KEY_NOT_FOUND: Self = Self::fixed(Code::InvalidArgument, "etcdserver: key not found");
    pub(super) const REQUEST_TOO_LARGE: Self = Self::fixed(Code::InvalidArgument, "etcdserver: request is too large");
    pub(super) const LEASE_NOT_FOUND: Self = Self::fixed(Code::NotFound, "etcdserver: requested lease not found");
    pub(super) const LEASE_EXISTS: Self = Self::fixed(Code::FailedPrecondition, "etcdserver: lease already exists");
    pub(super) const MEMBER_NOT_FOUND: Self = Self::fixed(Code::NotFound, "etcdserver: member not found");
    pub(super) const BAD_TRANSFEREE: Self = Self::fixed(Code::FailedPrecondition, "etcdserver: bad leader transferee");
    pub(super) const NOT_LEADER: Self = Self::fixed(Code::FailedPrecondition, "etcdserver: not leader");
    pub(super) const NO_LEADER: Self = Self::fixed(Code::Unavailable, "etcdserver: no leader");
    pub(super) const UNHEALTHY: Self = Self::fixed(Code::Unavailable, "etcdserver: unhealthy cluster");
    pub(super) const STOPPED: Self = Self::fixed(Code::Unavailable, "etcdserver: server stopped");
    pub(super) const TIMEOUT: Self = Self::fixed(Code::Unavailable, "etcdserver: request timed out");
    pub(super) const DEADLINE_EXCEEDED: Self = Self::fixed(Code::DeadlineExceeded, "context deadline exceeded");
    pub(super) const NO_SPACE: Self = Self::fixed(Code::ResourceExhausted, "etcdserver: mvcc: database space exceeded");
    pub(super) const TOO_MANY_REQUESTS: Self = Self::fixed(Code::ResourceExhausted, "etcdserver: too many requests");
    pub(super) const PERMISSION_DENIED: Self = Self::fixed(Code::PermissionDenied, "etcdserver: permission denied");
    pub(super) const INVALID_TOKEN: Self = Self::fixed(Code::Unauthenticated, "etcdserver: invalid auth token");
    pub(super) const USER_EMPTY: Self = Self::fixed(Code::InvalidArgument, "etcdserver: user name is empty");
    pub(super) const AUTH_FAILED: Self =
        Self::fixed(Code::InvalidArgument, "etcdserver: authentication failed, invalid user ID or password");
    pub(super) const PANICKED: Self = Self::fixed(
        Code::Internal,
        "quorate: the request handler panicked, and a write may or may not have been applied; see the log of this node",
    );

    pub(super) const fn fixed(code: Code, message: &'static str) -> Self {
        Self { code, message: Cow::Borrowed(message), cause: None }
    }

    pub(super) const fn new(code: Code, message: String) -> Self {
        Self { code, message: Cow::Owned(message), cause: None }
    }

    /// The status with which etcd's JSON gateway sends this error.
    pub(super) const fn http_status(&self) -> StatusCode {
        match self.code {
            Code::Ok => StatusCode::OK,
            Code::InvalidArgument | Code::FailedPrecondition | Code::OutOfRange => StatusCode::BAD_REQUEST,
            Code::Unauthenticated => StatusCode::UNAUTHORIZED,
            Code::PermissionDenied => StatusCode::FORBIDDEN,
            Code::NotFound => StatusCode::NOT_FOUND,
            Code::Cancelled => StatusCode::REQUEST_TIMEOUT,
            Code::AlreadyExists | Code::Aborted => StatusCode::CONFLICT,
            Code::ResourceExhausted => StatusCode::TOO_MANY_REQUESTS,
            Code::Unknown | Code::Internal | Code::DataLoss => StatusCode::INTERNAL_SERVER_ERROR,
            Code::Unimplemented => StatusCode::NOT_IMPLEMENTED,
            Code::Unavailable => StatusCode::SERVICE_UNAVAILABLE,
            Code::DeadlineExceeded => StatusCode::GATEWAY_TIMEOUT,
        }
    }
}

impl PartialEq for Error {
    fn eq(&self, other: &Self) -> bool {
        self.code == other.code && self.message == other.message
    }
}

impl Eq for Error {}

impl From<ServiceError> for Error {
    fn from(error: ServiceError) -> Self {
        let status = of_service(&error);
        Self { cause: Some(Arc::new(error)), ..status }
    }
}

impl From<ReadError> for Error {
    fn from(error: ReadError) -> Self {
        ServiceError::Read(error).into()
    }
}

impl From<OverloadReason> for Error {
    fn from(reason: OverloadReason) -> Self {
        ServiceError::Busy(reason).into()
    }
}

/// An error that etcd does not have.
fn own(code: Code, error: &impl ToString) -> Error {
    Error::new(code, format!("quorate: {}", error.to_string()))
}

fn of_service(error: &ServiceError) -> Error {
    match error {
        // A retry does not help here, so the client's operator needs the reason.
        ServiceError::Busy(reason @ (OverloadReason::Watches | OverloadReason::Leases)) => {
            Error::new(Code::ResourceExhausted, format!("{}: {reason}", Error::TOO_MANY_REQUESTS.message))
        }
        ServiceError::Busy(_) => Error::TOO_MANY_REQUESTS,
        ServiceError::DeadlinePassed => Error::TIMEOUT,
        // No method of etcd's API changes a backup target.
        ServiceError::Internal(_) | ServiceError::Backup(_) => own(Code::Internal, error),
        // Not INVALID_TOKEN: the client would authenticate again, and never show this text.
        ServiceError::SetupSecretRequired | ServiceError::Untrusted(_) => own(Code::PermissionDenied, error),
        ServiceError::AuthRequired => own(Code::Unavailable, error),
        ServiceError::AuthCannotBeDisabled | ServiceError::WouldLockOut(_) => own(Code::FailedPrecondition, error),
        ServiceError::Jwt(_) => Error::INVALID_TOKEN,
        ServiceError::Transfer(error) => of_transfer(error),
        ServiceError::Member(error) => of_member(error),
        ServiceError::Denied(denial) => of_denial(denial),
        ServiceError::Write(error) => of_write(error),
        ServiceError::Read(error) => of_read(error),
    }
}

fn of_read(error: &ReadError) -> Error {
    match error {
        ReadError::NoLeader | ReadError::NoQuorum => Error::NO_LEADER,
        ReadError::NotReady(_) | ReadError::StaleBeyondBound { .. } => own(Code::Unavailable, error),
        ReadError::Compacted { .. } => Error::COMPACTED,
        ReadError::FutureRevision { .. } => Error::FUTURE_REVISION,
        ReadError::Storage(cause) if cause.corrupt_value().is_some() => own(Code::Unavailable, error),
        ReadError::Storage(_) => own(Code::Internal, error),
    }
}

fn of_write(error: &WriteError) -> Error {
    match error {
        WriteError::NoLeader | WriteError::NoQuorum => Error::NO_LEADER,
        WriteError::NotReady(_) => own(Code::Unavailable, error),
        WriteError::Overloaded { .. } => Error::TOO_MANY_REQUESTS,
        WriteError::OutcomeUnknown(_) => Error::TIMEOUT,
        // The write was applied. Some clients retry after UNAVAILABLE.
        WriteError::NotOffsite { .. } => own(Code::Unknown, error),
        WriteError::NoRoom { .. } => Error::NO_SPACE,
        WriteError::NoOffsite { .. } | WriteError::LevelHeldBack { .. } => own(Code::FailedPrecondition, error),
        WriteError::Rejected(rejection) => of_rejection(rejection),
    }
}

fn of_rejection(rejection: &Rejection) -> Error {
    match rejection {
        Rejection::Denied(denial) => of_denial(denial),
        Rejection::Compacted { .. } => Error::COMPACTED,
        Rejection::NotWritten { .. } => Error::FUTURE_REVISION,
        Rejection::NothingToKeep { .. } => Error::KEY_NOT_FOUND,
        Rejection::QuotaExceeded { .. } => Error::NO_SPACE,
        Rejection::NoSuchLease { .. } => Error::LEASE_NOT_FOUND,
        Rejection::LeaseExists { .. } => Error::LEASE_EXISTS,
        Rejection::TooManyAnswers { .. } => Error::TOO_MANY_REQUESTS,
        Rejection::Malformed(_)
        | Rejection::ReplyTooLarge { .. }
        | Rejection::TooManyKeys { .. }
        | Rejection::TooMuchRead { .. }
        | Rejection::AnswerTooLarge { .. }
        | Rejection::TargetTooLarge { .. }
        | Rejection::RequestReused { .. }
        | Rejection::Mirror(MirrorRejection::Invalid(_)) => own(Code::InvalidArgument, rejection),
        Rejection::NoSuchQuota { .. }
        | Rejection::NoSuchTarget { .. }
        | Rejection::Mirror(MirrorRejection::Unknown { .. }) => own(Code::NotFound, rejection),
        Rejection::LevelTooLow { .. }
        | Rejection::LeaseOfKey { .. }
        | Rejection::Mirror(_)
        | Rejection::TargetExists { .. }
        | Rejection::TargetChanged { .. }
        | Rejection::TooManyTargets { .. }
        | Rejection::QuotaTooLow { .. }
        | Rejection::QuotaUncounted { .. }
        | Rejection::TooManyQuotas { .. } => own(Code::FailedPrecondition, rejection),
    }
}

fn of_denial(denial: &Denial) -> Error {
    match denial {
        Denial::NotSignedIn => Error::INVALID_TOKEN,
        Denial::NotAllowed { .. } | Denial::LeaseOfOther { .. } => Error::PERMISSION_DENIED,
        Denial::Unknown { .. } | Denial::Conflict(_) => own(Code::FailedPrecondition, denial),
        Denial::Invalid(_) => own(Code::InvalidArgument, denial),
    }
}

fn of_transfer(error: &TransferError) -> Error {
    match error {
        TransferError::NoLeader | TransferError::NoQuorum => Error::NO_LEADER,
        TransferError::NotLeader => Error::NOT_LEADER,
        TransferError::NotReady(_) => own(Code::Unavailable, error),
        TransferError::UnknownMember { .. } | TransferError::Learner { .. } => Error::BAD_TRANSFEREE,
        TransferError::Unreachable { .. } | TransferError::Behind { .. } | TransferError::Busy => {
            own(Code::FailedPrecondition, error)
        }
        TransferError::Missed { .. } => own(Code::Aborted, error),
        TransferError::Unknown(_) => Error::TIMEOUT,
    }
}

fn of_member(error: &MemberError) -> Error {
    match error {
        MemberError::NoLeader | MemberError::NoQuorum | MemberError::NotLeader => Error::NO_LEADER,
        MemberError::NotReady(_) => own(Code::Unavailable, error),
        MemberError::UnknownMember { .. } => Error::MEMBER_NOT_FOUND,
        MemberError::WouldLoseQuorum(_) => Error::UNHEALTHY,
        MemberError::Conflict(_) | MemberError::Unreachable(_) | MemberError::Busy => {
            own(Code::FailedPrecondition, error)
        }
        MemberError::Unknown(_) => Error::TIMEOUT,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::Revision;

    #[test]
    fn a_change_that_may_have_been_applied_is_never_reported_as_rejected() {
        let unknown = || WriteError::OutcomeUnknown("the leader changed".into());
        let failures: [ServiceError; 3] = [
            unknown().into(),
            MemberError::Unknown(String::new()).into(),
            TransferError::Unknown(String::new()).into(),
        ];
        for failure in failures {
            let error = Error::from(failure);
            assert_eq!((error.code, &*error.message), (Code::Unavailable, "etcdserver: request timed out"));
        }
        let applied = WriteError::NotOffsite { revision: Revision::new(7), copies: 0, wanted: 1 };
        let error = Error::from(ServiceError::from(applied));
        assert!(error.code == Code::Unknown && error.message.contains("committed at revision 7"), "{error:?}");
    }
}
