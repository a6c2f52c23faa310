//! The errors of import and export, with one variant for each cause that callers tell apart.

use std::io;

use crate::client;
use crate::node::RestoreError;

/// Why an import or export stopped.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Error {
    /// A request to the cluster or to etcd failed.
    #[error(transparent)]
    Client(#[from] client::Error),
    /// The output can't be written.
    #[error(transparent)]
    Output(#[from] io::Error),
    /// The input or an option is invalid.
    #[error("{0}")]
    Invalid(String),
    /// An etcd snapshot is corrupt.
    #[error("{0}")]
    Corrupt(String),
    /// The data directory of a migration can't be written.
    #[error(transparent)]
    Build(Box<RestoreError>),
    /// Keys in the cluster have other values.
    #[error("{0}")]
    Conflict(String),
    /// Other clients keep changing the same keys.
    #[error("{0}")]
    Contended(String),
    /// Another error, with a hint on how to continue.
    #[error("{cause}; {hint}")]
    Hinted { cause: Box<Self>, hint: String },
}

impl From<RestoreError> for Error {
    fn from(error: RestoreError) -> Self {
        Self::Build(Box::new(error))
    }
}

impl Error {
    pub(super) fn invalid(message: impl Into<String>) -> Self {
        Self::Invalid(message.into())
    }

    pub(super) fn conflict(message: impl Into<String>) -> Self {
        Self::Conflict(message.into())
    }

    pub(super) fn contended(message: impl Into<String>) -> Self {
        Self::Contended(message.into())
    }

    pub(super) fn with(self, hint: &str) -> Self {
        Self::Hinted { cause: Box::new(self), hint: hint.to_owned() }
    }
}
