//! The plan that the operator confirms before `quorate node recover` changes anything.

use crate::backup::restore::plan::RestorePoint;
use crate::backup::restore::point_in_time::ClockAnomaly;
use crate::recovery::access::AccessPlan;
use crate::recovery::fence::FencePlan;
use crate::types::{ClusterId, LogPosition, WallTime};

/// What a recovery will do.
#[derive(Debug)]
pub(crate) struct Plan {
    /// The cluster whose data is taken.
    pub(crate) cluster: ClusterId,
    pub(crate) source: Source,
    pub(crate) fence: FencePlan,
    pub(crate) access: AccessPlan,
    /// The other nodes that still run an earlier cluster.
    pub(crate) old_members: Vec<String>,
    /// Whether one of them serves.
    pub(crate) old_cluster_serves: bool,
}

/// Where the data comes from.
#[derive(Debug)]
pub(crate) enum Source {
    /// This node's directory. No archive has more.
    Node {
        last_log: LogPosition,
        last_write_at: Option<WallTime>,
        /// Whether the end of its log is corrupt or missing.
        has_lost_end: bool,
        /// Whether an archive could not be compared, and so may have more.
        has_unread_archive: bool,
    },
    /// This node's directory, continued by a newer archive.
    NodeAndArchive { name: String, last_log: LogPosition, bytes: u64 },
    Archive {
        name: String,
        point: RestorePoint,
        archived_until: WallTime,
        bytes: u64,
        clock_anomaly: Option<ClockAnomaly>,
    },
}
