//! Import and export of keys and values: files, etcd snapshots and a running etcd.
//!
//! Revisions and leases are not carried over, because they mean nothing in another cluster. This module prints nothing: it reports
//! progress through callbacks.

pub(crate) mod compare;
mod error;
pub(crate) mod etcd_gateway;
mod etcd_snapshot;
pub(crate) mod etcd_source;
pub(crate) mod export;
pub(crate) mod formats;
pub(crate) mod import;

use bytes::Bytes;
pub(crate) use error::Error;

use crate::types::Key;

/// The most keys in one transaction, and its approximate size limit.
const KEYS_AT_ONCE: usize = 500;
const BYTES_AT_ONCE: usize = 1024 * 1024;

/// A valid key with its value.
pub(crate) type Entry = (Key, Bytes);
