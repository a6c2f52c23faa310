//! The metrics of replica verification, registered as `verify_…`.

use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::{Registry, Unit};

use crate::clock;

#[derive(Debug, Clone, Default)]
pub(super) struct VerifyMetrics {
    pub(super) comparisons: Counter,
    pub(super) last_comparison: Gauge,
    pub(super) differences: Counter,
    pub(super) scrubs: Counter,
    pub(super) scrub_bytes: Counter,
    pub(super) last_scrub: Gauge,
    pub(super) quarantined: Gauge,
    pub(super) repairs: Counter,
    pub(super) repaired_values: Counter,
}

impl VerifyMetrics {
    pub(super) fn register(registry: &mut Registry) -> Self {
        let metrics = Self::default();
        let help = "Comparisons of the state hash with at least one other member at an equal log position";
        registry.register("verify_comparisons", help, metrics.comparisons.clone());
        let help = "Unix time of the last such comparison; 0 before the first";
        let last = metrics.last_comparison.clone();
        registry.register_with_unit("verify_last_comparison_timestamp", help, Unit::Seconds, last);
        let help = "Differences and corrupt files that verification found on this node";
        registry.register("verify_differences", help, metrics.differences.clone());
        registry.register("verify_scrubs", "Scrubs that this node has finished", metrics.scrubs.clone());
        registry.register_with_unit("verify_scrub", "Bytes read by scrubs", Unit::Bytes, metrics.scrub_bytes.clone());
        let help = "Unix time at which the last scrub finished; 0 before the first";
        registry.register_with_unit("verify_last_scrub_timestamp", help, Unit::Seconds, metrics.last_scrub.clone());
        let help = "1 while this replica is quarantined and serves nothing";
        registry.register("verify_quarantined", help, metrics.quarantined.clone());
        registry.register("verify_repairs", "Times this replica was refilled", metrics.repairs.clone());
        let help = "Corrupt values that this replica has rewritten from an intact copy";
        registry.register("verify_repaired_values", help, metrics.repaired_values.clone());
        metrics
    }
}

/// Sets a gauge to the present Unix time in seconds.
pub(super) fn stamp(gauge: &Gauge) {
    gauge.set(i64::try_from(clock::wall().get() / 1_000).unwrap_or(i64::MAX));
}
