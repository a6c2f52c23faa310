//! Metrics of proposals, reads, elections, applies, checkpoints and snapshots.
//!
//! Recording costs one or two atomic operations. See also `collector` and `log_store::metrics`.

use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::Histogram;
use prometheus_client::registry::{Registry, Unit};

use crate::telemetry::{count_buckets, latency_buckets};

/// Metrics of proposals.
#[derive(Debug, Clone)]
pub(super) struct ProposerMetrics {
    pub(super) commands_per_round: Histogram,
    pub(super) round_seconds: Histogram,
    pending: Gauge,
    failed: Counter,
}

/// Counts commands as pending. On drop they count as failed, unless they have their outcomes.
pub(super) struct PendingCommands<'a> {
    metrics: &'a ProposerMetrics,
    count: u64,
    has_outcomes: bool,
}

impl PendingCommands<'_> {
    pub(super) fn finish(&mut self) {
        self.has_outcomes = true;
    }
}

impl Drop for PendingCommands<'_> {
    fn drop(&mut self) {
        self.metrics.pending.dec_by(self.count.cast_signed());
        if !self.has_outcomes {
            self.metrics.failed.inc_by(self.count);
        }
    }
}

/// Metrics of early commit, read leases and fast failover.
#[derive(Debug, Clone, Default)]
pub(super) struct LatencyMetrics {
    pub(super) early_commit_commands: Counter,
    pub(super) lease_reads: Counter,
    pub(super) local_reads: Counter,
    pub(super) fast_elections: Counter,
}

impl LatencyMetrics {
    pub(super) fn register(registry: &mut Registry) -> Self {
        let metrics = Self::default();
        let help = "Commands that this follower acknowledged without waiting for the leader's response";
        registry.register("raft_early_commit_commands", help, metrics.early_commit_commands.clone());
        let help = "Batches of linearizable reads that this leader served under its read lease";
        registry.register("raft_lease_reads", help, metrics.lease_reads.clone());
        let help = "Batches of linearizable reads for which this follower used a grant from the leader";
        registry.register("raft_local_reads", help, metrics.local_reads.clone());
        let help = "Elections that this node started because a quorum found that the leader had failed";
        registry.register("raft_fast_elections", help, metrics.fast_elections.clone());
        metrics
    }
}

impl ProposerMetrics {
    pub(super) fn register(registry: &mut Registry) -> Self {
        let metrics = Self {
            commands_per_round: Histogram::new(count_buckets()),
            round_seconds: Histogram::new(latency_buckets()),
            pending: Gauge::default(),
            failed: Counter::default(),
        };
        let help = "Commands that this node proposed or forwarded together";
        registry.register("propose_commands_per_round", help, metrics.commands_per_round.clone());
        let help = "Time from proposing or forwarding commands to their outcomes";
        registry.register_with_unit("propose_round", help, Unit::Seconds, metrics.round_seconds.clone());
        let help = "Commands of this node that wait for their outcome";
        registry.register("propose_pending_commands", help, metrics.pending.clone());
        let help = "Commands of this node that were not proposed, or whose outcome it did not learn";
        registry.register("propose_failed_commands", help, metrics.failed.clone());
        metrics
    }

    pub(super) fn begin(&self, commands: usize) -> PendingCommands<'_> {
        let count = commands as u64;
        self.pending.inc_by(count.cast_signed());
        PendingCommands { metrics: self, count, has_outcomes: false }
    }
}
