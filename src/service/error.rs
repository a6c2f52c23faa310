//! [`ServiceError`]: the failures of all operations, which each front end maps to its own protocol.

use super::{JwtRejection, OverloadReason, Untrusted};
use crate::node::{BackupError, MemberError, ReadError, TransferError, WriteError};
use crate::state::Denial;

/// Why the service rejected a request, or failed to complete it.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ServiceError {
    #[error("{0}; nothing was changed, try again later")]
    Busy(OverloadReason),
    #[error("the response was not complete within the deadline")]
    DeadlinePassed,
    #[error("this node failed: {0}")]
    Internal(String),
    #[error(
        "this request requires the setup secret (--setup-secret-file) as its token until authentication is enabled"
    )]
    SetupSecretRequired,
    /// Retryable, because this node may only lag behind the change that enabled authentication.
    #[error(
        "authentication is disabled, so this node serves no keys (--require-auth); run 'quorate auth enable' on a new \
         cluster, or restore a cluster that has lost its data"
    )]
    AuthRequired,
    #[error("this node has --require-auth; restart all nodes without it before you disable authentication")]
    AuthCannotBeDisabled,
    #[error(
        "without authentication, {0} would refuse the clients on other machines (protected mode); nothing was changed. \
         First restart them with --allow-anonymous, or with --allow-anonymous=false to serve only local clients"
    )]
    WouldLockOut(String),
    #[error(transparent)]
    Untrusted(#[from] Untrusted),
    #[error(transparent)]
    Transfer(#[from] TransferError),
    #[error(transparent)]
    Member(#[from] MemberError),
    #[error(transparent)]
    Backup(#[from] BackupError),
    #[error(transparent)]
    Denied(#[from] Denial),
    #[error(transparent)]
    Jwt(#[from] JwtRejection),
    #[error(transparent)]
    Write(#[from] WriteError),
    #[error(transparent)]
    Read(#[from] ReadError),
}

impl From<OverloadReason> for ServiceError {
    fn from(reason: OverloadReason) -> Self {
        Self::Busy(reason)
    }
}

impl ServiceError {
    /// Whether nothing was changed, because there is no leader with a quorum.
    pub(crate) const fn lacks_leader(&self) -> bool {
        matches!(
            self,
            Self::Read(ReadError::NoLeader | ReadError::NoQuorum)
                | Self::Write(WriteError::NoLeader | WriteError::NoQuorum)
        )
    }
}
