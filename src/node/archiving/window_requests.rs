//! The queue of requests for an archive's restorable windows, and their result. `windows` serves the queue.

use std::collections::BTreeMap;

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::{Notify, oneshot};

/// A point in an archive, as far as the manifests describe it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ArchivePoint {
    pub(crate) index: u64,
    pub(crate) revision: Option<u64>,
    pub(crate) time_unix_ms: Option<u64>,
}

/// What can be restored from an archive, and what a restore command needs.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ArchiveWindows {
    /// The URL of the object store, without secrets.
    pub(crate) url: String,
    /// The name of the cluster's folder.
    pub(crate) cluster: String,
    /// Whether any object is encrypted.
    pub(crate) encrypted: bool,
    pub(crate) store_options: BTreeMap<String, String>,
    /// The first and the last point of each window, oldest first.
    pub(crate) windows: Vec<(ArchivePoint, ArchivePoint)>,
    /// The full snapshots with their stored sizes, oldest first.
    pub(crate) fulls: Vec<(ArchivePoint, u64)>,
    /// Whether older windows or snapshots were left out.
    pub(crate) truncated: bool,
}

/// The requests that wait for a target's archiver thread.
#[derive(Default)]
pub(super) struct WindowRequests {
    pub(super) waiting: Mutex<Vec<oneshot::Sender<Result<ArchiveWindows, String>>>>,
    pub(super) arrived: Notify,
}
