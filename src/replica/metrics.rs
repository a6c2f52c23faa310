//! The metrics of applying entries, checkpoints and snapshots.

use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::Histogram;
use prometheus_client::registry::{Registry, Unit};

use crate::state::WriteCounts;
use crate::telemetry::{count_buckets, latency_buckets};

/// Metrics of applying entries.
#[derive(Debug, Clone)]
pub(crate) struct StateMetrics {
    pub(crate) commands: Counter,
    pub(crate) commands_per_entry: Histogram,
    pub(crate) entries_per_apply: Histogram,
    pub(crate) apply_seconds: Histogram,
    pub(crate) throttled_seconds: Counter<f64, AtomicU64>,
    pub(crate) checkpoint_seconds: Histogram,
    pub(crate) checkpoint_records: Counter,
    pub(crate) compacted_versions: Counter,
    pub(crate) snapshot_seconds: Histogram,
    pub(crate) snapshot_installing: Gauge,
    pub(crate) writes: Arc<WriteMetrics>,
}

impl StateMetrics {
    pub(crate) fn register(registry: &mut Registry) -> Self {
        let seconds = || Histogram::new(latency_buckets());
        let metrics = Self {
            commands: Counter::default(),
            commands_per_entry: Histogram::new(count_buckets()),
            entries_per_apply: Histogram::new(count_buckets()),
            apply_seconds: seconds(),
            throttled_seconds: Counter::default(),
            checkpoint_seconds: seconds(),
            checkpoint_records: Counter::default(),
            compacted_versions: Counter::default(),
            snapshot_seconds: seconds(),
            snapshot_installing: Gauge::default(),
            writes: Arc::new(WriteMetrics::register(registry)),
        };
        registry.register("apply_commands", "Commands applied", metrics.commands.clone());
        let help = "Commands in one log entry";
        registry.register("apply_commands_per_entry", help, metrics.commands_per_entry.clone());
        let help = "Log entries applied together";
        registry.register("apply_entries_per_batch", help, metrics.entries_per_apply.clone());
        let help = "Time to apply all entries that were ready";
        registry.register_with_unit("apply", help, Unit::Seconds, metrics.apply_seconds.clone());
        let help = "Time for which this leader delayed writes, because checkpoints or compaction lagged";
        registry.register_with_unit("apply_throttled", help, Unit::Seconds, metrics.throttled_seconds.clone());
        let help = "Time to write a checkpoint to the state store and flush it";
        registry.register_with_unit("checkpoint", help, Unit::Seconds, metrics.checkpoint_seconds.clone());
        let help = "Records written to the state store by checkpoints";
        registry.register("checkpoint_records", help, metrics.checkpoint_records.clone());
        let help = "Compacted versions removed from the state store";
        registry.register("compacted_versions", help, metrics.compacted_versions.clone());
        let help = "Time to write and verify a snapshot";
        registry.register_with_unit("snapshot_build", help, Unit::Seconds, metrics.snapshot_seconds.clone());
        let help = "Whether this node is installing a snapshot";
        registry.register("snapshot_installing", help, metrics.snapshot_installing.clone());
        metrics
    }
}

/// The totals of [`WriteCounts`] since startup.
#[derive(Debug, Default)]
pub(crate) struct WriteMetrics {
    puts: Counter,
    put_bytes: Counter,
    deletes: Counter,
    txns: Counter,
    lease_grants: Counter,
    lease_revocations: Counter,
}

impl WriteMetrics {
    fn register(registry: &mut Registry) -> Self {
        let metrics = Self::default();
        registry.register("apply_puts", "Keys written", metrics.puts.clone());
        registry.register("apply_put_bytes", "Bytes of the keys and values written", metrics.put_bytes.clone());
        registry.register("apply_deletes", "Delete operations applied", metrics.deletes.clone());
        registry.register(
            "apply_txns",
            "Transactions applied with more than one read, put or delete",
            metrics.txns.clone(),
        );
        registry.register("apply_lease_grants", "Leases granted", metrics.lease_grants.clone());
        registry.register("apply_lease_revocations", "Leases removed", metrics.lease_revocations.clone());
        metrics
    }

    pub(crate) fn note(&self, counts: WriteCounts) {
        self.puts.inc_by(counts.puts);
        self.put_bytes.inc_by(counts.put_bytes);
        self.deletes.inc_by(counts.deletes);
        self.txns.inc_by(counts.txns);
        self.lease_grants.inc_by(counts.lease_grants);
        self.lease_revocations.inc_by(counts.lease_revocations);
    }
}
