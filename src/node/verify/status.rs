//! What a member reports about the verification of its replica.
//!
//! These types are sent to other members with postcard, so a change needs a new version in `messages`.

use serde::{Deserialize, Serialize};

use crate::types::{LogIndex, NodeId, Revision, WallTime};

/// The verification status of one replica.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct ReplicaStatus {
    /// Whether it can be trusted.
    pub state: ReplicaState,
    /// Whether a requested scrub has not finished.
    pub is_pending: bool,
    /// The last log index at which another member had the same state hash.
    pub compared_index: Option<LogIndex>,
    /// The job in progress.
    pub progress: Option<VerifyProgress>,
    /// The last scrub since startup.
    pub last_scrub: Option<ScrubSummary>,
    /// The newest difference.
    pub report: Option<DifferenceReport>,
}

/// Whether a replica can be trusted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum ReplicaState {
    /// No fault was found.
    Ok,
    /// It is corrupt or differs from others, but is not quarantined. It still serves.
    Mismatch,
    /// It serves nothing until it is refilled.
    Quarantined,
}

/// A step of a scrub or of a repair.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum VerifyPhase {
    /// Reading the records; estimates their number.
    Records,
    /// Comparing the index with other members; counts keys.
    Keys,
    /// Reading the snapshot files; counts bytes.
    Snapshots,
    /// Reading the log; counts bytes.
    Log,
    /// Searching for the keys that differ; counts changes and keys.
    Narrowing,
    /// Fetching and loading a snapshot; counts the bytes fetched.
    Refilling,
}

/// The progress of a scrub or a repair.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct VerifyProgress {
    /// The present step.
    pub phase: VerifyPhase,
    /// The work done so far, in the unit that `phase` counts.
    pub done: u64,
    /// The total work of this phase, in the same unit; 0 if unknown.
    pub total: u64,
}

/// A finished scrub.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ScrubSummary {
    /// When it finished.
    pub finished_at: WallTime,
    /// How long it took.
    pub duration_ms: u64,
    /// The records that it read from the state store.
    pub records: u64,
    /// The bytes that it read.
    pub bytes: u64,
    /// What it found.
    pub result: ScrubResult,
}

/// The result of a scrub. A later variant is worse.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum ScrubResult {
    /// Everything is intact.
    Ok,
    /// No fault was found, but a part was not checked. Holds the reason.
    Incomplete(String),
    /// Data is corrupt. Holds a description.
    Corrupt(String),
}

/// A difference between this replica and others, or between its records and its state hash.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DifferenceReport {
    /// When it was found.
    pub detected_at: WallTime,
    /// The last applied entry at that time.
    pub log_index: LogIndex,
    /// The revision at that entry.
    pub revision: Revision,
    /// A description of the difference.
    pub reason: String,
    /// The majority that outvoted this replica, with names; empty without one. It has nothing to do with the bucket
    /// that serves as a witness.
    pub witnesses: Vec<(NodeId, String)>,
    /// The keys that differ, in order.
    pub ranges: Vec<DifferingRange>,
    /// Whether all readable data was searched, so that no key outside the ranges differs.
    pub are_ranges_complete: bool,
    /// When the replica was refilled.
    pub repaired_at: Option<WallTime>,
}

/// A range that contains differing keys. Keys are escaped ASCII text, and long ones are truncated.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DifferingRange {
    /// The first differing key.
    pub first: String,
    /// The last differing key.
    pub last: String,
    /// How many keys in it differ.
    pub keys: u64,
}

impl DifferingRange {
    /// The range in words.
    pub(crate) fn describe(first: &str, last: &str, keys: u64) -> String {
        if keys == 1 { format!("'{first}'") } else { format!("{keys} keys from '{first}' to '{last}'") }
    }
}
