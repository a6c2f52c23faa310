//! Import and export of keys and values: files, folders, etcd snapshots and a running etcd.
//!
//! An import writes into a running cluster, so it does not keep revisions and leases. `cluster` keeps them, by creating a
//! new cluster from an etcd. This module prints nothing: it reports progress through callbacks.

pub(crate) mod cluster;
mod etcd_snapshot;
pub(crate) mod etcd_source;
pub(crate) mod export;
pub(crate) mod folder;
pub(crate) mod formats;
pub(crate) mod import;
pub(crate) mod input;
pub(crate) mod live;

use std::io;

use bytes::Bytes;

use crate::client;
use crate::node::RestoreError;
use crate::types::Key;
use crate::types::limits::{KEY_BYTES_MAX, TXN_BYTES_MAX};

/// The most keys in one transaction, and its approximate size limit.
const KEYS_AT_ONCE: usize = 500;
const BYTES_AT_ONCE: usize = 1024 * 1024;

/// The largest value that nodes can be configured to accept.
const IMPORT_VALUE_BYTES_MAX: usize = TXN_BYTES_MAX - KEY_BYTES_MAX;

/// A valid key with its value.
pub(crate) type Entry = (Key, Bytes);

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
    fn invalid(message: impl Into<String>) -> Self {
        Self::Invalid(message.into())
    }

    fn with(self, hint: &str) -> Self {
        Self::Hinted { cause: Box::new(self), hint: hint.to_owned() }
    }
}
