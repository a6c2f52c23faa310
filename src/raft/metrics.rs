//! Metrics of proposals, reads, elections, applies, checkpoints and snapshots.
//!
//! Recording costs one or two atomic operations. See also `log_store::metrics`.

use std::fmt;
use std::time::Duration;

use openraft::async_runtime::watch::WatchReceiver;
use openraft::type_config::alias::WatchReceiverOf;
use openraft::{Instant as _, RaftMetrics};
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric};
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::{ConstGauge, Gauge};
use prometheus_client::metrics::histogram::Histogram;
use prometheus_client::registry::{Registry, Unit};

use super::context::RaftContext;
use super::leadership::{Leader, Leadership};
use super::log_store::LogStore;
use super::store::state_store::StateAccess;
use super::types::TypeConfig;
use crate::clock;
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

/// Reads Raft's state, the store's sizes and the snapshot's age at each scrape.
///
/// An unknown value is omitted, never reported as 0.
pub(super) struct RaftCollector {
    metrics: WatchReceiverOf<TypeConfig, RaftMetrics<TypeConfig>>,
    leadership: Leadership,
    /// After this long without contact with the leader, the node reports that it has no leader.
    silence: Duration,
    state: StateAccess,
    log: LogStore,
}

impl fmt::Debug for RaftCollector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("RaftCollector")
    }
}

/// The name, help text and value of a gauge. An unknown value is omitted.
type Reading = (&'static str, &'static str, Option<f64>);

impl RaftCollector {
    /// Registers the log's metrics too. The registry outlives the node, so the collector holds only what it reads.
    pub(super) fn register(node: &RaftContext, registry: &mut Registry) {
        node.log.register_metrics(registry);
        registry.register_collector(Box::new(Self {
            metrics: node.raft.metrics(),
            leadership: node.leadership.clone(),
            silence: node.timers.leader_silence(),
            state: node.state.clone(),
            log: node.log.clone(),
        }));
    }

    fn raft(&self) -> Vec<Reading> {
        let raft = self.metrics.borrow_watched().clone();
        let number = |value: Option<u64>| value.map(|value| value as f64);
        let applied = raft.last_applied.as_ref().map(|id| id.index);
        let lag = raft.local_committed.as_ref().map(|id| id.index.saturating_sub(applied.unwrap_or(0)));
        let quorum = raft.last_quorum_acked.as_ref().map(|at| at.elapsed().as_secs_f64());
        let leads = f64::from(u8::from(self.leadership.leads()));
        let has_leader = f64::from(u8::from(self.leadership.leader_heard(self.silence) != Leader::None));
        vec![
            ("raft_term", "Current term", number(Some(raft.current_term.get()))),
            ("raft_is_leader", "Whether this node is the leader and has a quorum", Some(leads)),
            (
                "raft_has_leader",
                "Whether this node is the leader with a quorum, or has recently heard from a leader",
                Some(has_leader),
            ),
            ("raft_last_log_index", "Last entry in the log", number(raft.last_log_index)),
            (
                "raft_committed_index",
                "Last entry known to be committed",
                number(raft.local_committed.map(|id| id.index)),
            ),
            ("raft_applied_index", "Last entry applied", number(applied)),
            ("raft_apply_lag_entries", "Entries committed but not yet applied", number(lag)),
            (
                "raft_snapshot_index",
                "Last entry covered by the newest snapshot",
                number(raft.snapshot.map(|id| id.index)),
            ),
            ("raft_purged_index", "Last entry removed from the log", number(raft.purged.map(|id| id.index))),
            ("raft_quorum_ack_age_seconds", "Time since a quorum last confirmed this leader", quorum),
        ]
    }

    fn store(&self) -> Vec<Reading> {
        let reader = self.state.reader();
        let applied = reader.applied();
        let snapshot = self.state.snapshots.newest();
        let age_ms = |file: &super::SnapshotHandle| clock::wall().get().saturating_sub(file.meta().created_at.get());
        let log_bytes = self.log.size_on_disk();
        vec![
            ("store_revision", "Revision of the store", Some(applied.revision.get() as f64)),
            ("store_compacted_revision", "Revision of the last compaction", Some(applied.compacted.get() as f64)),
            (
                "store_overlay_bytes",
                "Size of applied records not yet checkpointed to the state store",
                Some(reader.overlay_bytes() as f64),
            ),
            (
                "store_engine_bytes",
                "Size of the state store on disk",
                reader.engine_bytes().ok().map(|bytes| bytes as f64),
            ),
            (
                "store_compaction_debt_bytes",
                "Size of the replaced large values by which compaction lags",
                Some(reader.compaction_debt_bytes() as f64),
            ),
            ("store_log_bytes", "Size of the Raft log on disk", Some(log_bytes as f64)),
            (
                "store_snapshot_bytes",
                "Size of the snapshot files on disk",
                Some(self.state.snapshots.size_on_disk() as f64),
            ),
            (
                "snapshot_age_seconds",
                "Age of the newest snapshot",
                snapshot.as_ref().map(|file| age_ms(file) as f64 / 1e3),
            ),
        ]
    }
}

impl Collector for RaftCollector {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> Result<(), fmt::Error> {
        for (name, help, value) in self.raft().into_iter().chain(self.store()) {
            let Some(value) = value else { continue };
            let gauge = ConstGauge::new(value);
            let metric = encoder.encode_descriptor(name, help, None, gauge.metric_type())?;
            gauge.encode(metric)?;
        }
        let changes = &self.leadership.leader_changes;
        let help = "Elections whose winner this node has seen";
        changes.encode(encoder.encode_descriptor("raft_leader_changes", help, None, changes.metric_type())?)
    }
}
