//! JSON types for the last hour's metric time series, and for the round-trip times between members.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// The recent metrics of all members.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct SeriesReply {
    /// The time between two points.
    pub step_seconds: u64,
    /// The time of the first point, by the clock of the responding node.
    pub start_unix_ms: u64,
    /// The length of every series.
    pub points: u64,
    /// The members by id.
    pub members: Vec<MemberSeries>,
    /// The links from each member that responded to each other member.
    pub links: Vec<LinkInfo>,
}

/// Whether a member reported its series.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum SeriesStatus {
    /// The member reported its series.
    Ok,
    /// It keeps no series.
    Older,
    /// It did not respond in time.
    #[serde(other)]
    Silent,
}

/// The recent metrics of one member.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct MemberSeries {
    /// Its id.
    pub id: u64,
    /// Its name.
    pub name: String,
    /// Its zone (data centre); empty if none was set.
    pub zone: String,
    /// Whether it reported its series.
    pub status: SeriesStatus,
    /// The time until its disk is full; `null` unless the usage grows steadily.
    pub disk_full_in_seconds: Option<u64>,
    /// Its series; `null` unless `status` is `ok`.
    pub series: Option<SeriesValues>,
}

/// The values of one member, oldest first. A point is `null` if the member took no sample then. A latency is also `null`
/// if there was nothing to measure.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct SeriesValues {
    /// Reads served through the HTTP API.
    pub http_reads_per_second: Vec<Option<f64>>,
    /// Writes served through the HTTP API.
    pub http_writes_per_second: Vec<Option<f64>>,
    /// Reads served through etcd's API.
    pub grpc_reads_per_second: Vec<Option<f64>>,
    /// Writes served through etcd's API.
    pub grpc_writes_per_second: Vec<Option<f64>>,
    /// Requests that failed, timed out, or were refused because of overload.
    pub errors_per_second: Vec<Option<f64>>,
    /// The median latency of reads.
    pub read_p50_ms: Vec<Option<f64>>,
    /// The 99th percentile of the latency of reads.
    pub read_p99_ms: Vec<Option<f64>>,
    /// The median latency of writes.
    pub write_p50_ms: Vec<Option<f64>>,
    /// The 99th percentile of the latency of writes.
    pub write_p99_ms: Vec<Option<f64>>,
    /// The mean time of an fsync of the log.
    pub fsync_ms: Vec<Option<f64>>,
    /// Entries that the member knows to be committed and has not applied.
    pub lag_entries: Vec<Option<u64>>,
    /// The free space on the file system of the data directory.
    pub disk_free_bytes: Vec<Option<u64>>,
    /// The size of that file system.
    pub disk_size_bytes: Vec<Option<u64>>,
    /// The state store on disk.
    pub state_bytes: Vec<Option<u64>>,
    /// The Raft log on disk.
    pub log_bytes: Vec<Option<u64>>,
    /// The snapshot files.
    pub snapshot_bytes: Vec<Option<u64>>,
    /// The estimated size of the changes since the compacted revision.
    pub history_bytes: Vec<Option<u64>>,
    /// The revisions since the compacted revision.
    pub history_revisions: Vec<Option<u64>>,
    /// The revision of the store.
    pub revision: Vec<Option<u64>>,
}

/// The round-trip time between two members, as measured by the first.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct LinkInfo {
    /// The id of the member that measures.
    pub from: u64,
    /// The id of the other member.
    pub to: u64,
    /// The smoothed round-trip time; `null` if the other member has not responded recently.
    pub rtt_ms: Option<f64>,
    /// The usual round-trip time; `null` in the first ten minutes.
    pub usual_rtt_ms: Option<f64>,
}
