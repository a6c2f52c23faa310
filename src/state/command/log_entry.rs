//! A log entry in the form in which it is applied, archived, and replayed by a restore.
//!
//! Applying the same entries in order gives the same state on every machine, without a clock or a cluster.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::batch::Batch;
use crate::types::LogPosition;

/// One committed entry.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogEntry {
    /// Its index, and the leader that created it.
    pub position: LogPosition,
    /// The payload.
    pub content: LogContent,
}

/// The content of an entry. The order of the variants is stored in files, so add new ones at the end.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum LogContent {
    /// A no-op, with which a new leader begins its term.
    Blank,
    /// Sets the membership, in the encoding of `raft`.
    Membership(Bytes),
    /// Commands of clients.
    Commands(Batch),
}
