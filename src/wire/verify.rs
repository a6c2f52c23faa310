//! The JSON response of `/v1/verify`: the status of replica verification on every member.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// The verification status of all members.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct VerifyReply {
    /// The members, by id.
    pub members: Vec<ReplicaInfo>,
}

/// The verification status of one member's replica.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct ReplicaInfo {
    /// The member's id.
    pub id: u64,
    /// Its name.
    pub name: String,
    /// Whether its replica can be trusted.
    pub state: ReplicaState,
    /// Whether a requested scrub has not finished.
    pub pending: bool,
    /// The last log index at which another member had the same state hash.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub compared_index: Option<u64>,
    /// The job in progress.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub progress: Option<VerifyProgressInfo>,
    /// The last scrub since the member started.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_scrub: Option<ScrubInfo>,
    /// The newest difference that the member has found.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub report: Option<DifferenceInfo>,
}

/// Whether a replica can be trusted.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum ReplicaState {
    /// No corruption or difference is known.
    Ok,
    /// It is corrupt or differs from others, but is not quarantined. It still serves.
    Mismatch,
    /// It serves nothing until it is refilled.
    Quarantined,
    /// The member did not answer, or runs a version without verification.
    #[default]
    #[serde(other)]
    Unknown,
}

/// The progress of a scrub or a repair.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct VerifyProgressInfo {
    /// `records`, `keys`, `snapshots`, `log`, `narrowing` or `refilling`.
    pub phase: String,
    /// The records (by estimate), keys or bytes that are done in this phase.
    pub done: u64,
    /// Their total; 0 if unknown.
    pub total: u64,
}

/// A finished scrub.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct ScrubInfo {
    /// When it finished, by the member's clock.
    pub finished_unix_ms: u64,
    /// How long it took.
    pub duration_ms: u64,
    /// The records that it read from the state store.
    pub records: u64,
    /// The bytes that it read.
    pub bytes: u64,
    /// Its result.
    pub result: ScrubResult,
    /// What it found, or what it left unchecked.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub detail: Option<String>,
}

/// The result of a scrub.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum ScrubResult {
    /// Everything is intact.
    Ok,
    /// It found a difference or a corrupt file.
    Corrupt,
    /// It found nothing, but left a part unchecked.
    #[default]
    #[serde(other)]
    Incomplete,
}

/// A difference between replicas, or between a replica's records and its state hash.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct DifferenceInfo {
    /// When it was found, by the member's clock.
    pub detected_unix_ms: u64,
    /// The member's last applied entry at that time.
    pub log_index: u64,
    /// The revision at that entry.
    pub revision: u64,
    /// A description of the difference.
    pub reason: String,
    /// The names of the majority that outvoted the replica; empty without one.
    pub witnesses: Vec<String>,
    /// At most 16 ranges with the keys that differ.
    pub ranges: Vec<DifferingRangeInfo>,
    /// Whether all readable data was searched, so that no key outside the ranges differs.
    pub ranges_complete: bool,
    /// When the replica was refilled.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub repaired_unix_ms: Option<u64>,
}

/// A range that contains differing keys. Keys are escaped ASCII text, and are truncated to 200 bytes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct DifferingRangeInfo {
    /// The first differing key.
    pub first: String,
    /// The last differing key.
    pub last: String,
    /// How many keys in the range differ.
    pub keys: u64,
}
