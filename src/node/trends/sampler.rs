//! The task that measures this node in each step, stores the sample, and updates the warnings.
//!
//! It reads counters that exist anyway. Sizes need a look at files, so they are read on a blocking thread.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use tokio::time::MissedTickBehavior;

use super::growth::Usage;
use super::requests::RequestClass;
use super::warnings::{Fsyncs, LogProgress, Observation, Warnings};
use super::{STEP, Sample, Traffic, Trends};
use crate::clock::{self, Instant};
use crate::host::tasks::{Task, resume_panic};
use crate::host::{self, DiskSpace};
use crate::node::alarms::{AlarmSource, Board};
use crate::node::cluster::probes::Prober;
use crate::node::context::Context;
use crate::node::datadir::fullest_disk;
use crate::node::kv::quotas;
use crate::node::scrape::on_scrape;
use crate::raft::{DiskUsage, RaftNode};
use crate::state::Quota;
use crate::telemetry::Metrics;
use crate::types::NodeId;

/// The dependencies of the sampler task.
pub(in crate::node) struct SamplerParts {
    pub(in crate::node) context: Arc<Context>,
    pub(in crate::node) raft: RaftNode,
    pub(in crate::node) prober: Arc<Prober>,
    pub(in crate::node) trends: Arc<Trends>,
    pub(in crate::node) board: Board,
    pub(in crate::node) data_dir: PathBuf,
}

/// The state of the sampler task.
pub(in crate::node) struct Sampler {
    parts: SamplerParts,
    warnings: Warnings,
    /// The time of the last sample, and the log's fsyncs until then.
    last: (Instant, Fsyncs),
}

/// The sizes on disk, in bytes.
struct DiskSizes {
    state: Option<u64>,
    log: u64,
    snapshots: u64,
    space: Option<DiskSpace>,
    /// The disk that has the least space beyond its reserve.
    tightest: Option<DiskUsage>,
    /// Whether the log is on the `tightest` disk.
    has_log: bool,
}

impl DiskSizes {
    fn read(raft: &RaftNode, data_dir: &Path) -> Self {
        let space = fullest_disk(data_dir);
        let tightest = raft.disk().usage();
        let size = |space: Option<DiskSpace>| space.map(|space| space.size);
        Self {
            state: raft.reader().engine_bytes().ok(),
            log: raft.log_bytes(),
            snapshots: raft.snapshot_bytes(),
            space,
            tightest,
            has_log: size(host::disk_space(&data_dir.join("log"))) == size(tightest.map(|disk| disk.space)),
        }
    }

    /// The disk usage for the growth forecast. The log is excluded, because it grows only until it is purged. Reserved
    /// space counts as used, because writes can't use it and it grows with the data.
    fn usage(&self) -> Option<Usage> {
        let DiskUsage { space: DiskSpace { free, size }, reserve, .. } = self.tightest?;
        let free = free.saturating_sub(reserve);
        let log = if self.has_log { self.log } else { 0 };
        Some(Usage { tracked: size.saturating_sub(free).saturating_sub(log), free, limit: size })
    }
}

impl Sampler {
    pub(in crate::node) fn new(parts: SamplerParts) -> Self {
        let warnings = Warnings::new(parts.context.timers, parts.data_dir.display().to_string());
        Self { last: (clock::now(), fsync_totals(&parts.raft)), parts, warnings }
    }

    /// Registers the metrics, and takes a sample in each step until the node stops.
    pub(in crate::node) fn spawn(self, metrics: &Metrics) {
        let context = self.parts.context.clone();
        let trends = self.parts.trends.clone();
        let weak = Arc::downgrade(&context);
        on_scrape(metrics, move |scrape| {
            weak.upgrade().map_or(Ok(()), |context| super::write_metrics(scrape, &trends, &context))
        });
        let inputs = (Arc::new(tokio::sync::Mutex::new(self)), context.tasks.stopping().clone());
        // A sample is not cancelled: its blocking thread must release the state store before the node has stopped.
        context.tasks.spawn(Task::restarting("trends", inputs, |(sampler, stopping)| async move {
            let mut sampler = sampler.lock().await;
            let mut steps = tokio::time::interval_at(clock::now() + STEP, STEP);
            steps.set_missed_tick_behavior(MissedTickBehavior::Skip);
            while let Some(due) = stopping.run_until_cancelled(steps.tick()).await {
                sampler.step(due).await;
            }
        }));
    }

    /// Takes the sample that was due at `due`.
    pub(super) async fn step(&mut self, due: Instant) {
        let raft = self.parts.raft.clone();
        let data_dir = self.parts.data_dir.clone();
        let Some(sizes) = resume_panic(host::blocking(move || DiskSizes::read(&raft, &data_dir)).await) else { return };
        let now = clock::now();
        let totals = fsync_totals(&self.parts.raft);
        let (then, before) = std::mem::replace(&mut self.last, (now, totals));
        let fsyncs = Fsyncs {
            count: totals.count.saturating_sub(before.count),
            time: totals.time.saturating_sub(before.time),
            bytes: totals.bytes.saturating_sub(before.bytes),
        };
        let sample = self.sample(now.saturating_duration_since(then), fsyncs, &sizes);
        self.parts.trends.series.lock().push(due, sample);
        let observation = self.observation(fsyncs, &sizes);
        let assessment = self.warnings.assess(observation);
        *self.parts.trends.outlook.lock() = assessment.outlook;
        self.parts.board.update(AlarmSource::Trends, assessment.causes);
    }

    fn sample(&self, elapsed: Duration, fsyncs: Fsyncs, sizes: &DiskSizes) -> Sample {
        let SamplerParts { raft, trends, .. } = &self.parts;
        // A sample that follows a late one covers only a moment, which would exaggerate the throughput.
        let per_second = |count: u64| (count as f64 / elapsed.max(STEP / 2).as_secs_f64() * 100.0).round() / 100.0;
        let traffic = |class| {
            let summary = trends.requests.take(class);
            let http_per_second = per_second(summary.http);
            let grpc_per_second = per_second(summary.grpc);
            Traffic { http_per_second, grpc_per_second, p50_ms: summary.p50_ms, p99_ms: summary.p99_ms }
        };
        let applied = raft.reader().applied();
        Sample {
            reads: traffic(RequestClass::Read),
            writes: traffic(RequestClass::Write),
            errors_per_second: per_second(trends.requests.take_errors()),
            fsync_ms: fsyncs.mean_seconds().map(|seconds| (seconds * 1e6).round() / 1e3),
            lag_entries: apply_progress(raft).lag(),
            disk_free_bytes: sizes.space.map(|space| space.free),
            disk_size_bytes: sizes.space.map(|space| space.size),
            state_bytes: sizes.state,
            log_bytes: sizes.log,
            snapshot_bytes: sizes.snapshots,
            history_bytes: applied.timeline.kept_bytes(),
            history_revisions: applied.revision.get().saturating_sub(applied.compacted.get()),
            revision: applied.revision.get(),
        }
    }

    fn observation(&self, fsyncs: Fsyncs, sizes: &DiskSizes) -> Observation {
        let SamplerParts { context, raft, prober, .. } = &self.parts;
        let links = prober.peer_latencies().into_iter().map(|peer| (context.find_member(peer.id), peer.rtt)).collect();
        // The lag of a silent member always grows, and `member_unreachable` reports that member.
        let status = raft.status();
        let responds = |id: NodeId| status.heard_from(id).is_some_and(|age| age < STEP + context.timers.election_max);
        // A member that needs purged entries receives a snapshot, and its position does not advance until that is
        // installed.
        let purged = status.purged().map_or(0, |position| position.index.get());
        let others =
            replication_progress(raft).into_iter().filter(|(id, _, log)| responds(*id) && log.reached >= purged);
        let own = (context.find_member(raft.id()).name, apply_progress(raft));
        let quota_usage = |Quota { prefix, limit_bytes: limit, used_bytes }| {
            let used = used_bytes?;
            Some((quotas::label(&prefix), Usage { tracked: used, free: limit.saturating_sub(used), limit }))
        };
        let applied = raft.reader().applied();
        Observation {
            is_leader: raft.leads(),
            fsyncs,
            links,
            progress: others.map(|(_, name, progress)| (name, progress)).chain([own]).collect(),
            disk: sizes.usage(),
            quotas: applied.quotas.iter().filter_map(quota_usage).collect(),
        }
    }
}

fn fsync_totals(raft: &RaftNode) -> Fsyncs {
    let (count, time) = raft.fsync_totals();
    Fsyncs { count, time, bytes: raft.appended_bytes() }
}

pub(super) fn apply_progress(raft: &RaftNode) -> LogProgress {
    let committed = raft.status().committed();
    let applied = raft.reader().applied().position;
    let [target, reached] = [committed, applied].map(|position| position.map_or(0, |position| position.index.get()));
    LogProgress { reached, target }
}

/// On the leader: each other member's id and name, and how far its log reaches, if that is known.
pub(super) fn replication_progress(raft: &RaftNode) -> Vec<(NodeId, String, LogProgress)> {
    let status = raft.status();
    let Some(target) = status.last_log_index().filter(|_| raft.leads()) else { return Vec::new() };
    let others = status.members().into_iter().filter(|(id, ..)| *id != raft.id());
    others
        .filter_map(|(id, member, _)| {
            Some((id, member.name, LogProgress { reached: status.matched(id)?.index.get(), target }))
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_disk_full_forecast_counts_reserved_space_as_used() {
        let usage = |free| {
            let space = DiskSpace { free, size: 1_000 };
            let tightest = Some(DiskUsage { space, reserve: 350 });
            let sizes = DiskSizes { state: None, log: 20, snapshots: 0, space: Some(space), tightest, has_log: true };
            sizes.usage().map(|usage| (usage.tracked, usage.free, usage.limit))
        };
        assert_eq!([600, 300].map(usage), [Some((730, 250, 1_000)), Some((980, 0, 1_000))]);
    }
}
