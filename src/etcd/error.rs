//! etcd's errors. Its clients recognize them by their text, so the text must match byte for byte.

use std::borrow::Cow;

use tonic::{Code, Status};

use crate::node::{ReadError, WriteError};
use crate::service::ServiceError;
use crate::state::{Denial, Rejection};

/// A gRPC status. A service declares the errors that only it returns in its own file, with [`Error::fixed`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Error {
    pub(super) code: Code,
    pub(super) message: Cow<'static, str>,
}

impl Error {
    pub(super) const COMPACTED: Self =
        Self::fixed(Code::OutOfRange, "etcdserver: mvcc: required revision has been compacted");
    pub(super) const FUTURE_REVISION: Self =
        Self::fixed(Code::OutOfRange, "etcdserver: mvcc: required revision is a future revision");
    pub(super) const NO_LEADER: Self = Self::fixed(Code::Unavailable, "etcdserver: no leader");
    pub(super) const TIMEOUT: Self = Self::fixed(Code::Unavailable, "etcdserver: request timed out");
    pub(super) const NO_SPACE: Self = Self::fixed(Code::ResourceExhausted, "etcdserver: mvcc: database space exceeded");
    pub(super) const TOO_MANY_REQUESTS: Self = Self::fixed(Code::ResourceExhausted, "etcdserver: too many requests");
    pub(super) const PERMISSION_DENIED: Self = Self::fixed(Code::PermissionDenied, "etcdserver: permission denied");
    pub(super) const INVALID_TOKEN: Self = Self::fixed(Code::Unauthenticated, "etcdserver: invalid auth token");

    pub(super) const fn fixed(code: Code, message: &'static str) -> Self {
        Self { code, message: Cow::Borrowed(message) }
    }

    pub(super) const fn new(code: Code, message: String) -> Self {
        Self { code, message: Cow::Owned(message) }
    }
}

impl From<ServiceError> for Error {
    fn from(error: ServiceError) -> Self {
        match error {
            ServiceError::Busy(_) => Self::TOO_MANY_REQUESTS,
            ServiceError::DeadlinePassed | ServiceError::Write(WriteError::OutcomeUnknown(_)) => Self::TIMEOUT,
            ServiceError::Read(ReadError::NoLeader) | ServiceError::Write(WriteError::NoLeader) => Self::NO_LEADER,
            ServiceError::Read(ReadError::Compacted { .. }) => Self::COMPACTED,
            ServiceError::Read(ReadError::FutureRevision { .. }) => Self::FUTURE_REVISION,
            ServiceError::Write(WriteError::Rejected(Rejection::QuotaExceeded { .. })) => Self::NO_SPACE,
            ServiceError::Denied(Denial::NotSignedIn) => Self::INVALID_TOKEN,
            ServiceError::Denied(Denial::NotAllowed { .. }) => Self::PERMISSION_DENIED,
            other => Self::new(Code::Unknown, other.to_string()),
        }
    }
}

impl From<ReadError> for Error {
    fn from(error: ReadError) -> Self {
        ServiceError::Read(error).into()
    }
}

impl From<Status> for Error {
    fn from(status: Status) -> Self {
        Self::new(status.code(), status.message().to_owned())
    }
}

impl From<Error> for Status {
    fn from(error: Error) -> Self {
        Self::new(error.code, error.message)
    }
}
