//! JSON types of the cluster's recent elections, membership changes and alarms.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// The recent events of the cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct ClusterEventsReply {
    /// Newest first.
    pub events: Vec<ClusterEventInfo>,
    /// The members that did not respond, or run a version without events. Their latest events may be missing.
    pub silent: Vec<String>,
}

/// An event of the cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct ClusterEventInfo {
    /// When it happened, by the clock of `node`.
    pub time_unix_ms: u64,
    /// `leader_elected`, `member_added`, `member_changed`, `member_removed`, `node_started`, `alarm_raised` or
    /// `alarm_cleared`. Later versions may add kinds.
    pub kind: String,
    /// The name of the alarm that was raised or cleared.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub alarm: Option<String>,
    /// The member's name, or the subject of the alarm.
    pub subject: String,
    /// A description for people.
    pub detail: String,
    /// The name of the member that recorded it.
    pub node: String,
}
