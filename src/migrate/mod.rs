//! Import and export of keys and values: files, folders, etcd snapshots and a running etcd.
//!
//! An import writes into a running cluster, so it does not keep revisions and leases. `cluster` keeps them, by creating a
//! new cluster from an etcd. This module prints nothing: it reports progress through callbacks.

pub(crate) mod cluster;
pub(crate) mod compare;
mod error;
mod etcd_snapshot;
pub(crate) mod etcd_source;
pub(crate) mod export;
pub(crate) mod folder;
pub(crate) mod formats;
pub(crate) mod import;
pub(crate) mod input;
pub(crate) mod live;

use bytes::Bytes;
pub(crate) use error::Error;

use crate::types::Key;
use crate::types::limits::{KEY_BYTES_MAX, TXN_BYTES_MAX};

/// The most keys in one transaction, and its approximate size limit.
const KEYS_AT_ONCE: usize = 500;
const BYTES_AT_ONCE: usize = 1024 * 1024;

/// The largest value that nodes can be configured to accept.
const IMPORT_VALUE_BYTES_MAX: usize = TXN_BYTES_MAX - KEY_BYTES_MAX;

/// A valid key with its value.
pub(crate) type Entry = (Key, Bytes);
