//! Why a procedure did not succeed, and how the errors of lower layers are classified.

use std::fmt;

use crate::backup::format::catalogue::CatalogueError;
use crate::backup::format::manifest::ManifestError;
use crate::backup::format::marker::MarkerError;
use crate::backup::format::seal::OpenError;
use crate::backup::restore::plan::PlanError;
use crate::backup::restore::stage::StageError;
use crate::backup::store::repository::{Repository, StoreError};
use crate::backup::store::transfer::FetchError;
use crate::config::ConfigError;
use crate::config::secret_file::MissingSecretFile;
use crate::node::{DirectoryError, RecoverError, RestoreError};
use crate::types::{one_line, without_secrets};
use crate::{client, migrate, raft};

/// The kinds correspond to the exit codes of the command line.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ErrorKind {
    /// The request is valid, but would be unsafe or pointless now.
    Refused,
    /// The request is invalid, or can't be carried out on this machine.
    Usage,
    /// A store or a node does not respond.
    Unavailable,
    Corrupt,
}

/// What failed, and what to do. The message may contain a URL with a secret, so show [`Error::masked`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub(crate) struct Error {
    pub(crate) kind: ErrorKind,
    pub(crate) message: String,
}

impl Error {
    pub(crate) fn refused(message: impl Into<String>) -> Self {
        Self { kind: ErrorKind::Refused, message: message.into() }
    }

    pub(crate) fn usage(message: impl Into<String>) -> Self {
        Self { kind: ErrorKind::Usage, message: message.into() }
    }

    pub(crate) fn unavailable(message: impl Into<String>) -> Self {
        Self { kind: ErrorKind::Unavailable, message: message.into() }
    }

    pub(crate) fn corrupt(message: impl Into<String>) -> Self {
        Self { kind: ErrorKind::Corrupt, message: message.into() }
    }

    /// Appends a hint to the message.
    pub(crate) fn with(self, hint: &str) -> Self {
        Self { message: format!("{}; {hint}", self.message), ..self }
    }

    /// The message on one line and without secrets, for a log or a stored report.
    pub(crate) fn masked(&self) -> String {
        one_line(&without_secrets(&self.message))
    }
}

impl From<client::Error> for Error {
    fn from(error: client::Error) -> Self {
        let kind = match &error {
            client::Error::Usage(_) | client::Error::Local { .. } => ErrorKind::Usage,
            client::Error::Refused(_) => ErrorKind::Refused,
            client::Error::Unavailable { .. } | client::Error::OutcomeUnknown { .. } | client::Error::Incomplete(_) => {
                ErrorKind::Unavailable
            }
            client::Error::Integrity(_) => ErrorKind::Corrupt,
        };
        Self { kind, message: error.to_string() }
    }
}

impl From<migrate::Error> for Error {
    fn from(error: migrate::Error) -> Self {
        match error {
            migrate::Error::Client(error) => error.into(),
            migrate::Error::Output(error) => Self::unavailable(format!("can't write the output: {error}")),
            migrate::Error::Invalid(message) => Self::usage(message),
            migrate::Error::Corrupt(message) => Self::corrupt(message),
            migrate::Error::Build(error) => (*error).into(),
            migrate::Error::Conflict(message) => Self::refused(message),
            migrate::Error::Contended(message) => Self::unavailable(message),
            migrate::Error::Hinted { cause, hint } => Self::from(*cause).with(&hint),
        }
    }
}

impl From<ConfigError> for Error {
    fn from(error: ConfigError) -> Self {
        Self::usage(error.to_string())
    }
}

impl From<MissingSecretFile> for Error {
    fn from(error: MissingSecretFile) -> Self {
        Self::usage(error.to_string())
    }
}

impl From<PlanError> for Error {
    fn from(error: PlanError) -> Self {
        Self::usage(error.to_string())
    }
}

impl From<RecoverError> for Error {
    fn from(error: RecoverError) -> Self {
        match &error {
            RecoverError::HasQuorum(_) | RecoverError::OtherExchange { .. } => Self::refused(error.to_string()),
            // This error already advises using another copy.
            RecoverError::Data(raft::RecoverError::Snapshot { .. }) if error.is_damage() => {
                Self::corrupt(error.to_string())
            }
            // This error lists its own remedies.
            RecoverError::LostEnd { .. } => Self::corrupt(error.to_string()),
            error if error.is_damage() => Self::corrupt(format!(
                "{error}; a snapshot file of this or another node may still be intact: see 'quorate recover --from'"
            )),
            _ => Self::usage(error.to_string()),
        }
    }
}

impl From<DirectoryError> for Error {
    fn from(error: DirectoryError) -> Self {
        RecoverError::from(error).into()
    }
}

impl From<RestoreError> for Error {
    fn from(error: RestoreError) -> Self {
        if error.is_damage() { Self::corrupt(error.to_string()) } else { Self::usage(error.to_string()) }
    }
}

/// Maps a store error to its kind and message.
pub(crate) fn store_failure(repository: &Repository, error: &StoreError) -> Error {
    let line = format!("{}: {error}", repository.url());
    match error {
        StoreError::Failed { .. } | StoreError::NoRoom { .. } => Error::unavailable(line),
        StoreError::Missing { .. } | StoreError::TooLarge { .. } => Error::corrupt(line),
        StoreError::Unauthenticated { .. }
        | StoreError::Forbidden { .. }
        | StoreError::NoBucket { .. }
        | StoreError::Region { .. }
        | StoreError::Clock { .. }
        | StoreError::Cold { .. }
        | StoreError::Exists { .. } => Error::usage(line),
    }
}

pub(crate) fn marker_failure(repository: &Repository, error: &MarkerError) -> Error {
    match error {
        MarkerError::Store(error) => store_failure(repository, error),
        MarkerError::Empty { .. } | MarkerError::Foreign { .. } | MarkerError::Newer { .. } => {
            Error::usage(error.to_string())
        }
        MarkerError::Damaged { .. } => Error::corrupt(error.to_string()),
    }
}

/// Maps an error in the manifest chain to its kind and message. `what` is put before the error's text.
pub(crate) fn catalogue_failure(repository: &Repository, what: &str, error: &CatalogueError) -> Error {
    let line = format!("{}: {what}{error}", repository.url());
    match error {
        CatalogueError::Store(error) => store_failure(repository, error),
        CatalogueError::Manifest { source: ManifestError::Newer(_), .. } => Error::usage(line),
        CatalogueError::Manifest { .. }
        | CatalogueError::Gap { .. }
        | CatalogueError::Unlinked { .. }
        | CatalogueError::Unequal { .. }
        | CatalogueError::Replaced { .. } => Error::corrupt(line),
        CatalogueError::Overtaken => Error::unavailable(line),
    }
}

pub(crate) fn stage_failure(repository: &Repository, error: &StageError) -> Error {
    match error {
        StageError::Fetch(error) => fetch_failure(repository, error),
        StageError::Damaged { .. } => corrupt_object(error),
        StageError::Io { .. } | StageError::NoRoom { .. } | StageError::Newer { .. } => Error::usage(error.to_string()),
    }
}

pub(crate) fn fetch_failure(repository: &Repository, error: &FetchError) -> Error {
    match error {
        FetchError::Store(error) => store_failure(repository, error),
        FetchError::Open { source: OpenError::NoIdentity | OpenError::WrongIdentity, .. }
        | FetchError::Local { .. } => Error::usage(error.to_string()),
        FetchError::Damaged { .. } | FetchError::Open { .. } => corrupt_object(error),
    }
}

fn corrupt_object(error: &impl fmt::Display) -> Error {
    Error::corrupt(format!(
        "{error}; another copy of the archive may be intact, and an earlier full backup may not need this object: see \
         'quorate backup verify'"
    ))
}
