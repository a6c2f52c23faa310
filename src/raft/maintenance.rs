//! Background tasks of a node: triggering snapshots, purging the log, refreshing read freshness, and detecting fatal
//! errors.
//!
//! - A snapshot is triggered when the log exceeds both the configured size and the last snapshot, so snapshots at most
//!   double the bytes written. It is also triggered when the state has become much smaller than the last snapshot,
//!   and when an idle node has a log that is several times as large as that snapshot.
//! - Values that a snapshot shares with the state do not count as its size. Such a snapshot is also replaced when it
//!   keeps many files that the state has removed. Garbage collection is limited until then.
//! - Only this module purges the log, which stays within a small multiple of that size (`store::retention`).
//! - The free disk space is measured (`store::space`). When it is tight, snapshots come sooner, only the newest is
//!   kept, and the log is purged up to it.
//! - A node that serves bounded reads keeps refreshing its proof of freshness.
//! - Files of abandoned snapshot transfers are removed.

use std::sync::Arc;
use std::time::Duration;

use openraft::async_runtime::watch::WatchReceiver;
use openraft::{Instant as _, RaftMetrics};
use tokio::sync::Mutex;
use tokio::time::MissedTickBehavior;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::config::Timers;
use super::fatal::Fatal;
use super::leadership::Leadership;
use super::log_store::LogStore;
use super::read::barrier::ReadBarrier;
use super::replication::peers::Peers;
use super::replication::snapshot_transfer::{LogHolds, Receiver};
use super::store::retention::{self, Follower, LogActivity, LogView, Pressure};
use super::store::snapshot_store::{SnapshotHandle, SnapshotSizes};
use super::store::space::{self, DataSizes, DiskUsage};
use super::store::state_store::{StateAccess, StateStore};
use super::types::TypeConfig;
use crate::clock;
use crate::host;
use crate::types::{LogPosition, NodeId};

/// The interval between checks of the log's size.
const SIZE_CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// The interval between checks of the state's size, each of which examines all its files.
const STATE_CHECK_INTERVAL: Duration = if cfg!(test) { Duration::from_millis(500) } else { Duration::from_secs(10) };

/// The interval between checks for leftovers of snapshot transfers.
const LEFTOVERS_CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// The least interval between checks whether Raft has stopped, because its metrics change several times per write.
const END_CHECK_INTERVAL: Duration = Duration::from_millis(20);

/// How old the proof of freshness may grow before it is renewed in the background.
const FRESHNESS_INTERVAL: Duration = Duration::from_millis(250);

/// How long one renewal may take.
const FRESHNESS_TIMEOUT: Duration = Duration::from_secs(2);

/// Background work of one node.
pub(super) struct Maintenance {
    pub(super) raft: openraft::Raft<TypeConfig, StateStore>,
    pub(super) log: LogStore,
    pub(super) state: StateAccess,
    pub(super) barrier: ReadBarrier,
    pub(super) me: NodeId,
    pub(super) snapshot_log_bytes: u64,
    pub(super) holds: LogHolds,
    pub(super) receiver: Arc<Mutex<Receiver>>,
    pub(super) fatal: Fatal,
}

impl Maintenance {
    pub(super) fn spawn(self, tasks: &TaskTracker, shutdown: &CancellationToken) {
        let until = |work: std::pin::Pin<Box<dyn Future<Output = ()> + Send>>| {
            let stop = shutdown.clone();
            host::spawn(tasks, async move {
                tokio::select! {
                    biased;
                    () = work => {}
                    () = stop.cancelled() => {}
                }
            });
        };
        let Self { raft, log, state, barrier, me, snapshot_log_bytes, holds, receiver, fatal } = self;
        let keeper =
            LogKeeper { raft: raft.clone(), log: log.clone(), state: state.clone(), me, snapshot_log_bytes, holds };
        until(Box::pin(keeper.run()));
        until(Box::pin(remove_leftovers(receiver, state)));
        until(Box::pin(freshness(barrier)));
        until(Box::pin(watch_for_fatal_errors(raft, log, fatal)));
    }
}

/// Limits the size of the log: triggers snapshots, and purges the entries that they cover.
struct LogKeeper {
    raft: openraft::Raft<TypeConfig, StateStore>,
    log: LogStore,
    state: StateAccess,
    me: NodeId,
    snapshot_log_bytes: u64,
    holds: LogHolds,
}

/// One measurement of the disk.
#[derive(Clone, Copy)]
struct DiskCheck {
    usage: DiskUsage,
    sizes: DataSizes,
    /// The bytes that had been appended to the log or copied by `apply` before the measurement.
    added: u64,
    /// Whether the node should free all that it can.
    is_tight: bool,
}

fn pressure_of(disk: Option<&DiskCheck>, is_short: bool, snapshot_age: Duration) -> Pressure {
    match disk.is_some_and(|disk| disk.is_tight) {
        true if is_short && snapshot_age >= retention::NEEDED_WHILE_SHORT => Pressure::Overdue,
        true => Pressure::Tight,
        false => Pressure::None,
    }
}

impl LogKeeper {
    /// Triggers a snapshot whenever the log since the last one is large enough, and purges entries that are not
    /// retained.
    async fn run(self) {
        let mut ticks = tokio::time::interval(SIZE_CHECK_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut covered = self.covered_at_startup();
        let mut position = self.state.snapshots.newest().map(|file| file.meta().position);
        let (mut written_at_trigger, mut state_checked_at) = (None, clock::now());
        let found = self.log.size_on_disk();
        let written = || found + self.log.metrics().appended_bytes.get() + self.state.copied_bytes();
        let (mut written_at_check, mut activity) = (written(), LogActivity { at: clock::now(), written: written() });
        let (mut newest_since, mut was_freeing, mut pressure) = (clock::now(), false, Pressure::None);
        let mut written_at_newest = covered;
        self.review_snapshots(pressure).await;
        loop {
            ticks.tick().await;
            let written_before = std::mem::replace(&mut written_at_check, written());
            let (newest_position, SnapshotSizes { rewrite: newest_bytes, reserve, data }) = self.newest();
            if newest_position != position {
                (position, newest_since, written_at_newest) = (newest_position, clock::now(), written());
                covered = written_at_trigger.take().unwrap_or(written_before);
                self.review_older_snapshots(pressure).await;
            }
            // After a restart, the newest snapshot may already cover the whole log. Taking it again would free nothing.
            let is_current = newest_position == Some(self.state.applied().borrow().position);
            let uncovered = if is_current { 0 } else { written().saturating_sub(covered) };
            let disk = self.measure_disk(reserve, uncovered).await;
            let is_short = self.state.snapshots.disk.report().is_short;
            pressure = pressure_of(disk.as_ref(), is_short, newest_since.elapsed());
            let mut due_bytes = retention::due_bytes(self.snapshot_log_bytes, newest_bytes, self.me);
            let is_idle = activity.is_idle(clock::now(), written(), self.snapshot_log_bytes);
            let idle_bytes_max = is_idle.then(|| retention::idle_bytes_max(self.snapshot_log_bytes, newest_bytes));
            let removable = self.removable(due_bytes, data, idle_bytes_max, pressure);
            if let Some(index) = removable {
                if self.raft.trigger().purge_log(index).await.is_err() {
                    return;
                }
                self.holds.removed(index);
            }
            self.report_disk(disk, removable.is_some(), &mut was_freeing);
            if pressure > Pressure::None {
                due_bytes = retention::tight_due_bytes(self.snapshot_log_bytes, newest_bytes);
                self.state.reader().check_for_purged_chunks();
            }
            let is_postponed =
                retention::waits_for_compaction(written().saturating_sub(written_at_newest), due_bytes, pressure)
                    && self.state.reader().is_removing_versions();
            let mut due =
                !is_current && !is_postponed && uncovered >= due_bytes.min(idle_bytes_max.unwrap_or(u64::MAX))
                    || self.state.snapshots.corrupt_shared().is_some()
                    || is_short && self.has_compacted_since(is_current);
            let is_check_due = clock::now().duration_since(state_checked_at) >= STATE_CHECK_INTERVAL;
            let is_limited = || self.state.reader().is_garbage_collection_limited();
            if (is_check_due || is_short || is_limited()) && self.review_snapshots(pressure).await && !is_postponed {
                // Under writes, garbage collection must not wait for a backup that holds the newest snapshot.
                due = due
                    || !is_current && is_limited()
                    || self.state.snapshots.newest().is_some_and(|newest| newest.mark_outgrown());
            }
            if is_check_due {
                self.state.reader().check_for_purged_chunks();
                due = due || self.state.snapshots.newest().is_some_and(|newest| self.is_outgrown(&newest));
                state_checked_at = clock::now();
            }
            // A snapshot may have ended during these checks.
            if !due || self.newest().0 != position {
                continue;
            }
            // A snapshot at the same position covers no more log.
            written_at_trigger = written_at_trigger.or((!is_current).then(written));
            if self.raft.trigger().snapshot().await.is_err() {
                return;
            }
        }
    }

    /// If a purge is about to free space, waits for one more measurement, because a low disk rejects writes.
    fn report_disk(&self, disk: Option<DiskCheck>, is_purging: bool, was_freeing: &mut bool) {
        if let Some(DiskCheck { usage, sizes, added, .. }) = disk {
            *was_freeing = !*was_freeing && usage.is_tight() && is_purging;
            if !*was_freeing {
                self.state.snapshots.disk.set(usage, sizes, added);
            }
        }
        if !*was_freeing {
            self.state.snapshots.disk.first_measurement.cancel();
        }
    }

    /// An estimate of the bytes of log that the newest snapshot covers, if it is shared: a large store must not take a
    /// snapshot after every restart. Otherwise zero, so that at worst a snapshot is taken too early.
    fn covered_at_startup(&self) -> u64 {
        let shared = self.state.snapshots.newest().filter(SnapshotHandle::is_shared);
        let [purged, covered, last] =
            [self.log.purged(), shared.and_then(|file| file.meta().position), self.log.last()]
                .map(|position| position.map_or(0, |position| position.index.get()));
        self.log.size_on_disk() / last.saturating_sub(purged).max(1) * covered.min(last).saturating_sub(purged)
    }

    /// The position and sizes of the newest snapshot. Holding its handle would keep its file from being removed.
    fn newest(&self) -> (Option<Option<LogPosition>>, SnapshotSizes) {
        let snapshots = &self.state.snapshots;
        snapshots.newest().map(|file| (Some(file.meta().position), snapshots.sizes_of(&file))).unwrap_or_default()
    }

    /// Removes older snapshots that keep too many values beside the state's. Returns whether the newest does so too.
    async fn review_snapshots(&self, pressure: Pressure) -> bool {
        let (reader, snapshots) = (self.state.reader(), Arc::clone(&self.state.snapshots));
        host::blocking(move || snapshots.review(&reader, pressure)).await.unwrap_or(false)
    }

    /// Runs after each snapshot, so that an older one's value files are gone before the next adds more.
    async fn review_older_snapshots(&self, pressure: Pressure) {
        if self.state.snapshots.is_sharing() {
            self.review_snapshots(pressure).await;
        }
    }

    /// Measures the disk, and removes older snapshots if space is tight. `None` if its size is unknown, as in a
    /// simulation.
    async fn measure_disk(&self, newest_bytes: u64, uncovered: u64) -> Option<DiskCheck> {
        if host::is_simulated() {
            return None;
        }
        let (reader, snapshots) = (self.state.reader(), Arc::clone(&self.state.snapshots));
        let (copied, log) = (self.state.copied_bytes(), self.log.size_on_disk());
        let added = self.log.metrics().appended_bytes.get() + copied;
        let next_snapshot = newest_bytes + uncovered.min(log + copied);
        let measure = move || {
            let (overlay, state) = (reader.overlay_bytes() as u64, reader.engine_bytes().unwrap_or(0));
            let rows = reader.row_bytes().unwrap_or(state);
            // Copies in progress already occupy some of the space reserved for them.
            let unfinished = snapshots.unfinished_copy_bytes();
            let (state, next_snapshot) = (state + unfinished, next_snapshot.saturating_sub(unfinished));
            let sizes =
                DataSizes { log, state: state + snapshots.retained_value_bytes(), rows, overlay, next_snapshot };
            let data_dir = space::data_dir_of(snapshots.dir());
            let mut usage = DiskUsage::measure(&data_dir, sizes)?;
            let is_tight = |usage: DiskUsage| usage.is_tight() || snapshots.disk.is_catch_up_blocked();
            if is_tight(usage) && snapshots.keep_only_newest() {
                usage = DiskUsage::measure(&data_dir, sizes)?;
            }
            Some(DiskCheck { usage, sizes, added, is_tight: is_tight(usage) })
        };
        host::blocking(measure).await.ok()?
    }

    /// Whether history was compacted since the newest snapshot (or at all, if there is none), and a new snapshot may
    /// replace it.
    fn has_compacted_since(&self, is_current: bool) -> bool {
        let newest = self.state.snapshots.newest();
        let copy = newest.as_ref().map(|newest| newest.meta().applied()).unwrap_or_default();
        self.state.reader().has_compacted_since(&copy)
            && (!is_current || newest.as_ref().is_some_and(SnapshotHandle::mark_outgrown))
    }

    /// Whether a new snapshot would be much smaller than the newest, and may replace it.
    fn is_outgrown(&self, newest: &SnapshotHandle) -> bool {
        // On a file system that compresses, the engine can take less space than its values have bytes.
        let reader = self.state.reader();
        let state_bytes = || reader.engine_bytes().unwrap_or(u64::MAX).max(reader.shareable_bytes());
        let is_outgrown = |state_bytes| retention::is_outgrown(newest.data_bytes(), state_bytes);
        is_outgrown(0) && !reader.is_compacting() && is_outgrown(state_bytes()) && newest.mark_outgrown()
    }

    /// The index up to which the log should be purged now, if any.
    fn removable(
        &self,
        due_bytes: u64,
        data_bytes: u64,
        idle_bytes_max: Option<u64>,
        pressure: Pressure,
    ) -> Option<u64> {
        let usual_due_bytes =
            retention::due_bytes(self.snapshot_log_bytes, data_bytes.max(self.snapshot_log_bytes), self.me);
        let purged = self.log.purged().map(|position| position.index.get());
        let files = self.state.snapshots.all();
        let mut snapshots: Vec<u64> =
            files.iter().filter_map(|file| file.meta().position).map(|position| position.index.get()).collect();
        snapshots.sort_unstable();
        let followers = followers(&self.raft.metrics().borrow_watched(), self.me);
        let by_members = retention::needed(followers.into_iter(), purged);
        let needed = by_members.into_iter().chain(self.holds.lowest()).chain(self.log.retained_after()).min();
        let bytes = self.log.size_on_disk();
        let members = self.raft.metrics().borrow_watched().membership_config.membership().nodes().count();
        let is_large_and_alone = members == 1 && self.state.snapshots.is_sharing();
        let snapshots = &snapshots;
        LogView {
            purged,
            snapshots,
            needed,
            bytes,
            due_bytes,
            usual_due_bytes,
            idle_bytes_max,
            is_large_and_alone,
            pressure,
        }
        .removable()
    }
}

/// Logs changes of leader, checks whether this node still has a quorum if it leads, and tracks the members' addresses.
pub(super) fn watch_leadership(
    leadership: &Leadership,
    raft: &openraft::Raft<TypeConfig, StateStore>,
    timers: Timers,
    peers: Peers,
    tasks: &TaskTracker,
    shutdown: &CancellationToken,
) {
    host::spawn(tasks, peers.book.follow(leadership.clone(), peers.transport, shutdown.clone()));
    host::spawn(tasks, leadership.clone().log_changes(timers.leader_silence(), shutdown.clone()));
    host::spawn(tasks, leadership.clone().watch_quorum(raft.metrics(), timers, shutdown.clone()));
}

/// The replication progress of the other members; empty unless this node is the leader.
fn followers(metrics: &RaftMetrics<TypeConfig>, me: NodeId) -> Vec<Follower> {
    let is_witness = |id| metrics.membership_config.membership().get_node(id).is_some_and(|member| member.is_witness());
    let replication = metrics.replication.iter().flatten().filter(|(id, _)| **id != me && !is_witness(*id));
    let heard = |id| metrics.heartbeat.as_ref()?.get(id)?.as_ref().map(|at| at.elapsed());
    replication.map(|(id, matched)| Follower { matched: matched.map(|id| id.index), heard: heard(id) }).collect()
}

/// Removes partly received snapshots once their transfer will not be resumed.
async fn remove_leftovers(receiver: Arc<Mutex<Receiver>>, state: StateAccess) {
    let mut ticks = tokio::time::interval(LEFTOVERS_CHECK_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        ticks.tick().await;
        // This lock is held for the whole installation of a snapshot.
        let mut receiver = receiver.lock().await;
        let applied = state.applied().borrow().position;
        state.snapshots.disk.note_applied(applied);
        if let Err(error) = receiver.remove_outdated(applied).await {
            tracing::warn!(%error, "can't remove a partially received snapshot");
        }
    }
}

/// Renews the proof that local data is fresh, so that bounded reads find one.
async fn freshness(barrier: ReadBarrier) {
    let mut ticks = tokio::time::interval(FRESHNESS_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        ticks.tick().await;
        if barrier.freshness().staleness().is_some_and(|age| age < FRESHNESS_INTERVAL) {
            continue;
        }
        // This fails without a leader. The next tick retries.
        let _ = barrier.wait(clock::now() + FRESHNESS_TIMEOUT).await;
    }
}

/// Reports a fatal error if the log store or openraft has stopped because of a local failure.
async fn watch_for_fatal_errors(raft: openraft::Raft<TypeConfig, StateStore>, log: LogStore, fatal: Fatal) {
    let stopped = async {
        let mut metrics = raft.metrics();
        loop {
            let failure = metrics.borrow_and_update().running_state.clone().err();
            match failure {
                Some(openraft::error::Fatal::Stopped) => return None,
                Some(failure) => return Some(failure.to_string()),
                None => {}
            }
            tokio::time::sleep(END_CHECK_INTERVAL).await;
            if metrics.changed().await.is_err() {
                // Raft reports an orderly stop first. Otherwise it has panicked, and this node neither leads nor
                // follows any more.
                return match metrics.borrow_and_update().running_state.clone() {
                    Ok(()) => Some("it panicked".to_owned()),
                    Err(openraft::error::Fatal::Stopped) => None,
                    Err(failure) => Some(failure.to_string()),
                };
            }
        }
    };
    tokio::select! {
        biased;
        failure = log_failure(log.fatal()) => fatal.raise(&format!("writing the log failed: {failure}")),
        failure = stopped => if let Some(failure) = failure { fatal.raise(&format!("Raft stopped: {failure}")) },
    }
}

/// Waits until the log can no longer be written.
async fn log_failure(mut fatal: super::log_store::Fatal) -> String {
    loop {
        if let Some(failure) = fatal.borrow_and_update().as_ref() {
            return failure.to_string();
        }
        if fatal.changed().await.is_err() {
            std::future::pending::<()>().await;
        }
    }
}
