//! Reads a running etcd through gRPC: all keys of a prefix, then every change.
//!
//! [`Tracker`] returns the changes. It survives a compaction, a restart and an expired token at the source.

mod connection;
mod pager;
mod tracker;
mod watch;

pub(crate) use connection::{Connection, RESPONSE_TIMEOUT, SourceError, SourceOptions, retry_while_unavailable};
pub(crate) use tracker::{Tracker, is_delete};
