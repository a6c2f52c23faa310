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
    /// Its place in the log, and the leadership that made it.
    pub position: LogPosition,
    /// What it does.
    pub content: LogContent,
}

/// What an entry does. The order of the variants stands in files: new ones come last.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum LogContent {
    /// Nothing: a new leader begins its term with it.
    Blank,
    /// Sets the members, in the encoding of whoever replicates.
    Membership(Bytes),
    /// Commands of clients.
    Commands(Batch),
}
