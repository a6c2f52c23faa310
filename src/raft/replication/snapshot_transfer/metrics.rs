//! Metrics of snapshot transfers. Recording a part costs a few atomic additions.

use std::sync::atomic::AtomicU64;

use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::{Registry, Unit};

/// Metrics of sending and receiving snapshots. Clones share them.
#[derive(Debug, Clone, Default)]
pub(in crate::raft) struct TransferMetrics {
    /// Transfers that the receiving member has accepted.
    pub(super) begun: Counter,
    /// Transfers that ended with an installed snapshot.
    pub(super) finished: Counter,
    /// Transfers in progress.
    pub(super) active: Gauge,
    /// Bytes of parts sent.
    pub(super) sent: Counter,
    /// Bytes of parts that were retransmitted.
    pub(super) sent_again: Counter,
    /// Time spent waiting for the bandwidth limit.
    pub(super) limited: Counter<f64, AtomicU64>,
    /// Bytes of parts received and kept.
    pub(super) received: Counter,
}

impl TransferMetrics {
    /// Registers new metrics.
    pub(in crate::raft) fn register(registry: &mut Registry) -> Self {
        let new = Self::default();
        let catchup = registry.sub_registry_with_prefix("catchup");
        catchup.register("begun", "Snapshot transfers that the receiving member accepted", new.begun.clone());
        catchup.register("finished", "Snapshot transfers that ended with the snapshot installed", new.finished.clone());
        catchup.register("active", "Outgoing snapshot transfers in progress", new.active.clone());
        let sent = "Bytes of snapshots sent to members, compressed as they are in the file";
        catchup.register_with_unit("sent", sent, Unit::Bytes, new.sent.clone());
        let again = "Bytes of snapshots sent again, because it was not known whether they had arrived";
        catchup.register_with_unit("sent_again", again, Unit::Bytes, new.sent_again.clone());
        let limited = "Time that snapshot transfers waited for the bandwidth limit";
        catchup.register_with_unit("limited", limited, Unit::Seconds, new.limited.clone());
        let received = "Bytes of snapshots received from leaders and stored";
        catchup.register_with_unit("received", received, Unit::Bytes, new.received.clone());
        new
    }
}
