//! This node's view of the cluster: member status, latency probes, leadership transfer and the format level.

pub(super) mod format_level;
pub(super) mod leader_transfer;
pub(super) mod probes;
mod step_down;
pub(super) mod view;

use std::sync::atomic::{AtomicBool, Ordering};

use self::probes::{FsyncLatency, ProbeReplies};
use self::view::LastView;

/// What this node has observed of the cluster, beyond the replicated state.
pub(super) struct ClusterMonitor {
    fsyncs: FsyncLatency,
    probe_replies: ProbeReplies,
    last_view: LastView,
    /// Whether this process took part in the bootstrap, and no member is known to lack the newest format level.
    is_new: AtomicBool,
}

impl ClusterMonitor {
    pub(super) fn new(is_new: bool) -> Self {
        Self {
            fsyncs: FsyncLatency::default(),
            probe_replies: ProbeReplies::default(),
            last_view: LastView::default(),
            is_new: AtomicBool::new(is_new),
        }
    }

    pub(super) fn probe_replies(&self) -> &ProbeReplies {
        &self.probe_replies
    }

    /// Whether the format level may be raised at once, because the cluster was just bootstrapped.
    fn is_new(&self) -> bool {
        self.is_new.load(Ordering::Relaxed)
    }

    /// From now on the format level is raised only on request, or after the usual waiting time.
    pub(super) fn mark_established(&self) {
        self.is_new.store(false, Ordering::Relaxed);
    }
}
