//! Live replica verification: finds a replica that differs from the others, and repairs it (ADR 21).
//!
//! `check` finds faults, and `repair` repairs them. Both report to the replica's [`Condition`], which decides what
//! follows.
//!
//! A member only ever quarantines itself: if it has proved its own records corrupt, or if a healthy majority has
//! outvoted it. Otherwise it raises an alarm and keeps serving. A quarantined member keeps its log and its vote.

mod alarms;
mod check;
mod messages;
mod repair;
mod status;

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use parking_lot::{Mutex, MutexGuard};
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::{Registry, Unit};
use tokio::sync::{Notify, Semaphore};

use self::check::confirm::Confirmer;
use self::messages::{Request, Response, SLICE_READS_MAX};
use self::repair::donor::Donor;
use self::repair::evidence::Evidence;
use self::repair::fault_record::FaultRecord;
use super::alarms::Board;
use super::cluster::leader_transfer::Transfers;
use super::options::VerifyConfig;
use super::peer_call::Peers;
use crate::clock::{self, Instant};
use crate::host;
use crate::host::tasks::{Task, Tasks};
use crate::raft::RaftNode;
use crate::replica::condition::{Action, Condition, Event, Finding};
use crate::state::LostValues;
use crate::telemetry::Metrics;
use crate::types::{LogIndex, NodeId};

pub(crate) use self::check::confirm::Confirmation;
pub(crate) use self::check::digest_scope::DigestScope;
pub(super) use self::repair::evidence::check_not_quarantined;
pub use self::status::{
    DifferenceReport, DifferingRange, ReplicaState, ReplicaStatus, ScrubResult, ScrubSummary, VerifyPhase,
    VerifyProgress,
};

/// The first scrub starts between once and twice this long after startup, unless the interval is shorter.
const FIRST_SCRUB_AFTER: Duration = Duration::from_mins(5);

/// If the keys differ and no majority decides which replica is right, the next scrub starts within this time.
const UNDECIDED_SCRUB_AFTER: Duration = Duration::from_mins(10);

/// How fast a scrub reads.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, serde::Serialize, serde::Deserialize)]
pub(crate) enum ScrubSpeed {
    Throttled,
    Full,
}

/// The work and the reports that the verification tasks share. What follows from them is in the replica's [`Condition`].
#[derive(Default)]
struct State {
    /// The members whose state hash differed at the last comparison with each.
    differing: BTreeSet<NodeId>,
    /// The report of the last difference that was found.
    report: Option<DifferenceReport>,
    /// Whether the report still lacks its key ranges.
    needs_narrowing: bool,
    /// The speed of a requested scrub: `requested` until the scrub starts, and `pending` until it finishes.
    requested: Option<ScrubSpeed>,
    pending: Option<ScrubSpeed>,
    /// Counts the comparisons, answered or not.
    rounds: u64,
    wants_comparison: bool,
    compared_index: Option<LogIndex>,
    progress: Option<VerifyProgress>,
    last_scrub: Option<ScrubSummary>,
    /// What the last scrub of the log or the snapshots has found, by alarm subject.
    corrupt_files: BTreeMap<&'static str, String>,
    /// The values that were repaired since a scrub last reported them.
    repaired_values: LostValues,
    /// Why the last intact copy of a value was not written.
    value_write_error: Option<String>,
    /// Why the last attempt at a repair failed.
    repair_error: Option<String>,
    /// The last repair, while its quarantined data exists.
    repaired: Option<DifferenceReport>,
}

/// Replica verification of one member.
pub(super) struct Verifier {
    config: VerifyConfig,
    name: String,
    raft: RaftNode,
    peers: Peers,
    evidence: Evidence,
    donor: Donor,
    metrics: VerifyMetrics,
    state: Mutex<State>,
    fault: FaultRecord,
    confirmer: Confirmer,
    /// Held while the quarantine marker is written or removed.
    marker: tokio::sync::Mutex<()>,
    slice_reads: Semaphore,
    wake_comparison: Notify,
    wake_worker: Notify,
}

impl Verifier {
    /// Restores a quarantine or a dispute from before the restart. Call it before anything is served.
    pub(super) fn open(
        config: VerifyConfig,
        name: &str,
        data_dir: &Path,
        catchup_bytes_per_second: u64,
        peers: Peers,
        metrics: &Metrics,
    ) -> Arc<Self> {
        let raft = peers.raft.clone();
        let evidence = Evidence::new(data_dir.to_owned(), peers.cluster, raft.id());
        let quarantined = evidence.read_marker();
        let repaired = evidence.repairs().pop();
        if quarantined.is_some() {
            tracing::error!("this replica is quarantined; it serves nothing until it is refilled");
            raft.integrity().step(Event::MarkerFound);
        }
        let metrics = metrics.register(VerifyMetrics::register);
        metrics.quarantined.set(quarantined.is_some().into());
        let differing = evidence.read_dispute();
        raft.integrity().step(Event::Compared { is_disputed: !differing.is_empty() });
        let fault = FaultRecord::at_startup(&raft, quarantined.as_ref().or(repaired.as_ref()));
        let state = State {
            differing,
            needs_narrowing: quarantined.as_ref().is_some_and(|report| report.ranges.is_empty()),
            report: quarantined.or_else(|| repaired.clone()),
            repaired,
            ..State::default()
        };
        Arc::new(Self {
            config,
            name: name.to_owned(),
            raft,
            peers,
            evidence,
            donor: Donor::new(catchup_bytes_per_second),
            metrics,
            state: Mutex::new(state),
            fault,
            confirmer: Confirmer::default(),
            marker: tokio::sync::Mutex::default(),
            slice_reads: Semaphore::new(SLICE_READS_MAX),
            wake_comparison: Notify::new(),
            wake_worker: Notify::new(),
        })
    }

    /// Compares, scrubs and repairs until the node stops.
    pub(super) fn spawn(self: &Arc<Self>, tasks: &Tasks, board: Board, transfers: Transfers) {
        for task in [
            Task::restarting("replica comparison", (Arc::clone(self), board), |(own, board)| {
                own.compare_regularly(board)
            }),
            Task::restarting("corruption reports", Arc::clone(self), Self::report_corruption),
            Task::restarting("value repair", Arc::clone(self), Self::repair_values),
            Task::restarting("scrub and repair", Arc::clone(self), Self::work),
            Task::restarting("quarantined leader", (Arc::clone(self), transfers), |(own, to)| own.yield_leadership(to)),
        ] {
            tasks.spawn_until_stopped(task);
        }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    fn condition(&self) -> Condition {
        self.raft.integrity().condition()
    }

    fn is_out_of_service(&self) -> bool {
        self.raft.integrity().is_out_of_service()
    }

    fn is_quarantined(&self) -> bool {
        self.condition().is_quarantined()
    }

    /// Applies an event to the replica's condition, and carries out the actions. The caller holds the lock of `state`,
    /// so that no task sees a new condition with an old report.
    fn step(&self, state: &mut State, event: Event) {
        let is_finding = matches!(event, Event::Found { .. });
        for action in self.raft.integrity().step(event) {
            match action {
                Action::Report(reason) => {
                    tracing::error!(reason, "replica verification found a difference");
                    self.metrics.differences.inc();
                    let mark = self.raft.integrity().newest_mark();
                    let (log_index, revision) = mark.map(|mark| (mark.index, mark.revision)).unwrap_or_default();
                    let detected_at = clock::wall();
                    state.report =
                        Some(DifferenceReport { detected_at, log_index, revision, reason, ..Default::default() });
                    state.needs_narrowing = true;
                }
                Action::Scrub => {
                    // A scrub in progress is restarted, because it may have skipped the check of the key index.
                    state.requested = Some(ScrubSpeed::Full);
                    state.pending = Some(ScrubSpeed::Full);
                }
                Action::Repair => {
                    if is_finding {
                        tracing::error!("this replica is corrupt; it is quarantined and will be refilled");
                    }
                    self.fault.note_quarantine(self.raft.reader().applied().revision);
                }
            }
            self.wake_worker.notify_one();
        }
        self.metrics.quarantined.set(self.is_quarantined().into());
    }

    /// The other members.
    fn others(&self) -> Vec<NodeId> {
        self.raft.roster().members.into_keys().filter(|id| *id != self.raft.id()).collect()
    }

    fn names(&self, ids: &BTreeSet<NodeId>) -> Vec<String> {
        let members = self.raft.roster().members;
        ids.iter().map(|id| members.get(id).map_or_else(|| id.to_string(), |member| member.name.clone())).collect()
    }

    fn set_progress(&self, phase: VerifyPhase, done: u64, total: u64) {
        self.state().progress = Some(VerifyProgress { phase, done, total });
    }

    /// The status of this replica.
    pub(super) fn status(&self) -> ReplicaStatus {
        let state = self.state();
        let condition = self.condition();
        ReplicaStatus {
            state: match condition.finding() {
                _ if condition.is_quarantined() => ReplicaState::Quarantined,
                Some(_) => ReplicaState::Mismatch,
                None => ReplicaState::Ok,
            },
            is_pending: state.pending.is_some(),
            compared_index: state.compared_index,
            progress: state.progress,
            last_scrub: state.last_scrub.clone(),
            report: state.report.clone(),
        }
    }

    /// Starts a scrub, unless a requested one that is at least as fast is in progress.
    fn request_scrub(&self, speed: ScrubSpeed) {
        let mut state = self.state();
        if state.pending < Some(speed) && !self.is_out_of_service() {
            state.requested = Some(speed);
            state.pending = Some(speed);
            self.wake_worker.notify_one();
        }
    }

    /// The status of all members, after starting a scrub on each if `start` is set. `None` for one that does not
    /// answer.
    pub(super) async fn cluster_status(&self, start: Option<ScrubSpeed>) -> Vec<(NodeId, Option<ReplicaStatus>)> {
        let asked = self.others().into_iter().map(|id| async move {
            match self.ask(id, Request::Status { start }).await {
                Some(Response::Status(status)) => (id, Some(*status)),
                _ => (id, None),
            }
        });
        start.into_iter().for_each(|speed| self.request_scrub(speed));
        let mut all = join_all(asked).await;
        all.push((self.raft.id(), Some(self.status())));
        all.sort_by_key(|(id, _)| *id);
        all
    }

    /// Runs the long jobs one at a time: first the search for differing keys, then a repair, then scrubs.
    async fn work(self: Arc<Self>) {
        self.raft.integrity().loaded().await;
        let spread = |pause: Duration| pause + pause * (host::random() % 1_000) as u32 / 1_000;
        let mut due = self.config.scrub_interval.map(|pause| clock::now() + spread(pause.min(FIRST_SCRUB_AFTER)));
        loop {
            if self.state().needs_narrowing {
                self.record_quarantine().await;
                Box::pin(self.narrow()).await;
            }
            let requested = {
                let mut state = self.state();
                let requested = state.requested.take().filter(|_| !self.is_out_of_service());
                state.pending = requested;
                state.progress = None;
                requested
            };
            if self.is_quarantined() {
                Box::pin(self.repair()).await;
                tokio::select! {
                    biased;
                    () = Box::pin(self.scrub_log()) => {}
                    () = self.urgent_work() => {}
                }
                continue;
            }
            let job = async {
                if requested.is_none() {
                    sleep_until(due).await;
                }
                Box::pin(self.scrub(requested.unwrap_or(ScrubSpeed::Throttled))).await;
            };
            tokio::select! {
                biased;
                () = job => due = self.next_scrub(),
                () = self.urgent_work() => {}
            }
        }
    }

    fn next_scrub(&self) -> Option<Instant> {
        let is_undecided = matches!(self.condition().finding(), Some(Finding::Keys(_)));
        let pause = self.config.scrub_interval?;
        Some(clock::now() + if is_undecided { pause.min(UNDECIDED_SCRUB_AFTER) } else { pause })
    }

    /// Returns once there is a job that interrupts a scrub.
    async fn urgent_work(&self) {
        let is_urgent = |state: &State| state.requested.is_some() || state.needs_narrowing || self.is_quarantined();
        while !is_urgent(&self.state()) {
            self.wake_worker.notified().await;
        }
    }

    /// Transfers the leadership whenever this member has it while it is out of service. It may be elected again: its
    /// log can be the only one that a quorum accepts.
    async fn yield_leadership(self: Arc<Self>, transfers: Transfers) {
        loop {
            self.raft.integrity().wait_for(Condition::is_out_of_service).await;
            let mut changes = self.raft.changes();
            Box::pin(transfers.step_down()).await;
            let _ = tokio::time::timeout(self.peers.timers.election_max, changes.changed()).await;
        }
    }
}

async fn sleep_until(due: Option<Instant>) {
    match due {
        Some(due) => tokio::time::sleep_until(due).await,
        None => std::future::pending().await,
    }
}

#[derive(Debug, Clone, Default)]
struct VerifyMetrics {
    comparisons: Counter,
    last_comparison: Gauge,
    differences: Counter,
    scrubs: Counter,
    scrub_bytes: Counter,
    last_scrub: Gauge,
    quarantined: Gauge,
    repairs: Counter,
    repaired_values: Counter,
}

impl VerifyMetrics {
    fn register(registry: &mut Registry) -> Self {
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
fn stamp(gauge: &Gauge) {
    gauge.set(i64::try_from(clock::wall().get() / 1_000).unwrap_or(i64::MAX));
}
