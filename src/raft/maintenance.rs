//! Background tasks of a node: triggering snapshots, purging the log, refreshing read freshness, and detecting fatal
//! errors.
//!
//! - The storage is measured twice a second, and the decisions of `replica::policy` are carried out.
//! - A node that serves bounded reads keeps refreshing its proof of freshness.
//! - Files of abandoned snapshot transfers are removed, and idle memory is returned.
//! - A state that did not fit at startup is loaded, even if there is nothing to apply.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use openraft::async_runtime::watch::WatchReceiver;
use openraft::{Instant as _, RaftMetrics};
use tokio::sync::Mutex;
use tokio::time::MissedTickBehavior;
use tokio_util::sync::CancellationToken;

use super::context::RaftContext;
use super::log_store::LogStore;
use super::peer::server::PeerServer;
use super::read::barrier::{Freshness, ReadBarrier};
use super::replication::snapshot_transfer::{LogHolds, Receiver};
use super::store::state_store::{Raft, StateAccess, StateStore};
use super::types::TypeConfig;
use crate::host::tasks::{Task, Tasks, resume_panic};
use crate::replica::fatal::Fatal;
use crate::replica::policy::{Decisions, LogSizes, Measurements, Policy, SnapshotDecision};
use crate::replica::retention::{self, Follower};
use crate::replica::space::data_dir_of;
use crate::types::{LogPosition, NodeId};
use crate::{clock, host};

/// An empty file in `log/` that records [`Policy::reserves_catch_up`].
const CATCH_UP_MARKER: &str = host::data_files::RESERVES_CATCH_UP.name;

/// The interval between measurements of the storage.
const SIZE_CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// The interval between checks for leftovers of snapshot transfers.
const LEFTOVERS_CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// The least interval between checks whether Raft has stopped, because its metrics change several times per write.
const END_CHECK_INTERVAL: Duration = Duration::from_millis(20);

/// How old the proof of freshness may grow before it is renewed in the background.
const FRESHNESS_INTERVAL: Duration = Duration::from_millis(250);

/// With an older proof, the size of this member's state says nothing about that of the cluster's data.
const STALE_AFTER: Duration = Duration::from_secs(2);

/// How long one renewal may take. A member that steadily lags by more would never get a proof.
const FRESHNESS_TIMEOUT: Duration = Duration::from_secs(60);

/// Records that the member with this log rejects puts if its disk is too small for a catch-up. Returns whether it could.
pub(crate) fn mark_catch_up_reserve(log_dir: &Path) -> bool {
    std::fs::write(log_dir.join(CATCH_UP_MARKER), []).is_ok()
}

/// Starts the background work of one node.
pub(super) fn spawn(
    server: &PeerServer,
    barrier: ReadBarrier,
    snapshot_log_bytes: u64,
    holds: LogHolds,
    fatal: Fatal,
    tasks: &Tasks,
) {
    let node = &server.node;
    let keeper =
        StorageKeeper { node: node.clone(), freshness: barrier.freshness().clone(), snapshot_log_bytes, holds };
    tasks.spawn_until_stopped(Task::critical("storage policy", keeper.run()));
    if node.state.integrity.is_unloaded() {
        tasks.spawn_until_stopped(Task::critical("postponed load", load_state(node.raft.clone())));
    }
    let cleanup = remove_leftovers(server.receiver.clone(), node.state.clone());
    tasks.spawn_until_stopped(Task::critical("snapshot cleanup", cleanup));
    tasks.spawn_until_stopped(Task::critical("read freshness", freshness(barrier)));
    let failures = watch_for_fatal_errors(node.clone(), fatal, tasks.stopping().clone());
    tasks.spawn_until_stopped(Task::critical("raft failures", failures));
    if !host::is_simulated() {
        tasks.spawn_until_stopped(Task::critical("idle memory", release_memory(node.log.clone(), node.state.clone())));
    }
}

/// Measures the storage, and carries out what the policy decides.
struct StorageKeeper {
    node: Arc<RaftContext>,
    freshness: Freshness,
    snapshot_log_bytes: u64,
    holds: LogHolds,
}

impl StorageKeeper {
    async fn run(self) {
        let mut ticks = tokio::time::interval(SIZE_CHECK_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let log_dir = data_dir_of(self.node.state.snapshots.dir()).join("log");
        let mut policy = None;
        let mut is_marked = log_dir.join(CATCH_UP_MARKER).exists();
        let mut was_short = false;
        loop {
            ticks.tick().await;
            let Some(sizes) = resume_panic(self.measure().await) else { continue };
            if !std::mem::replace(&mut was_short, sizes.is_short) && sizes.is_short {
                log_usage(&sizes);
            }
            let policy = policy
                .get_or_insert_with(|| Policy::new(self.snapshot_log_bytes, self.node.peers.me, clock::now(), &sizes));
            policy.reserves_catch_up |= is_marked;
            let decisions = policy.decide(clock::now(), &sizes);
            self.publish_limits(&decisions, &sizes);
            if self.free_space(decisions, &sizes).await.is_err() {
                return;
            }
            if policy.reserves_catch_up && !is_marked {
                let log_dir = log_dir.clone();
                is_marked =
                    resume_panic(host::blocking(move || mark_catch_up_reserve(&log_dir)).await).unwrap_or(false);
            }
        }
    }

    async fn measure(&self) -> Result<Measurements, tokio::task::JoinError> {
        let index = |position: LogPosition| position.index.get();
        let purged = self.node.log.purged().map(index);
        // A repair also purges the log.
        self.holds.removed(purged.unwrap_or(0));
        let followers = followers(&self.node.raft.metrics().borrow_watched(), self.node.peers.me);
        let by_members = retention::needed(followers.into_iter(), purged);
        let members = self.node.raft.metrics().borrow_watched().membership_config.membership().nodes().count();
        let log = LogSizes {
            bytes: self.node.log.size_on_disk(),
            appended: self.node.log.metrics().appended_bytes.get(),
            copied: self.node.state.copied_bytes(),
            purged,
            committed: self.node.log.committed().map(index),
            last: self.node.log.last().map(index),
            needed: by_members,
            archived: None,
            has_other_members: members != 1,
        };
        // Read before the state, because a catch-up may end meanwhile.
        let is_stale = self.freshness.staleness().is_none_or(|age| age > STALE_AFTER);
        let reader = self.node.state.reader();
        let state_dir = self.node.state.integrity.state_dir();
        let snapshots = Arc::clone(&self.node.state.snapshots);
        snapshots.set_has_lost_values(self.node.state.integrity.corrupt_values().has_lost());
        let mut sizes = host::blocking(move || snapshots.measure(&reader, &state_dir, log)).await?;
        // Read last, because a transfer or an archive may have started meanwhile.
        sizes.log.needed = by_members.into_iter().chain(self.holds.lowest()).min();
        sizes.log.archived = self.node.log.retained_after();
        sizes.awaits_refill = self.node.state.integrity.awaits_refill();
        sizes.is_stale = is_stale;
        Ok(sizes)
    }

    fn publish_limits(&self, decisions: &Decisions, sizes: &Measurements) {
        let gauge = &self.node.state.snapshots.disk;
        let reader = self.node.state.reader();
        if let Some((usage, data)) = decisions.disk {
            gauge.set(usage, data, decisions.refill, sizes.log.appended + sizes.log.copied);
            reader.set_space_for_backlog(usage.spare());
            gauge.set_lacks_catch_up_space(decisions.lacks_catch_up_space);
        }
        if decisions.disk.is_some() || sizes.disks.is_empty() {
            gauge.first_measurement.cancel();
        }
        reader.set_garbage_limits(decisions.garbage);
        if decisions.rechecks_value_files {
            reader.recheck_value_files();
        }
    }

    /// Fails only if Raft has stopped.
    async fn free_space(
        &self,
        Decisions { snapshot, remove, purge, shrinks_state, .. }: Decisions,
        sizes: &Measurements,
    ) -> Result<(), openraft::error::Fatal<TypeConfig>> {
        let snapshots = &self.node.state.snapshots;
        // A snapshot may have ended during the measurement, or have been found corrupt.
        let is_unchanged =
            || snapshots.newest().map(|file| file.last_index()) == sizes.snapshots.files.first().map(|file| file.index);
        if let Some(index) = purge.filter(|index| snapshots.newest().and_then(|file| file.last_index()) >= Some(*index))
        {
            self.holds.removed(index);
            self.node.raft.trigger().purge_log(index).await?;
        }
        if !remove.is_empty() {
            let snapshots = Arc::clone(snapshots);
            // A panic is already logged.
            resume_panic(host::blocking(move || snapshots.remove_older(&remove)).await);
        }
        if shrinks_state {
            // The first reopening releases the free pages, so that the second can move the last pages into them.
            let reader = self.node.state.reader();
            let shrink = move || (0..2).try_for_each(|_| reader.drop_engine_caches());
            if let Some(Err(error)) = resume_panic(host::blocking(shrink).await) {
                tracing::warn!(%error, "can't shrink the state store");
            }
        }
        let is_due = match snapshot {
            SnapshotDecision::None => false,
            SnapshotDecision::Take => is_unchanged(),
            SnapshotDecision::Replace => is_unchanged() && snapshots.newest().is_some_and(|file| file.mark_outgrown()),
        };
        if is_due { self.node.raft.trigger().snapshot().await } else { Ok(()) }
    }
}

/// Logs what takes the disk space, and what holds it.
fn log_usage(Measurements { log, state, snapshots, .. }: &Measurements) {
    tracing::info!(
        log_bytes = log.bytes,
        log_needed_after = log.needed,
        log_archived_to = log.archived,
        row_bytes = state.rows,
        live_row_bytes = state.live_rows,
        value_bytes = state.values,
        garbage_bytes = state.garbage,
        compaction = ?state.compaction,
        next_snapshot_bytes = snapshots.next.reserve,
        snapshots_in_use = snapshots.files.iter().filter(|file| file.is_in_use).count(),
        "less than the reserved disk space is free"
    );
}

/// The replication progress of the other members; empty unless this node is the leader.
fn followers(metrics: &RaftMetrics<TypeConfig>, me: NodeId) -> Vec<Follower> {
    let is_witness = |id| metrics.membership_config.membership().get_node(id).is_some_and(|member| member.is_witness());
    let replication = metrics.replication.iter().flatten().filter(|(id, _)| **id != me && !is_witness(*id));
    let heard = |id| metrics.heartbeat.as_ref()?.get(id)?.as_ref().map(|at| at.elapsed());
    replication.map(|(id, matched)| Follower { matched: matched.map(|id| id.index), heard: heard(id) }).collect()
}

async fn load_state(raft: Raft) {
    // Fails only if the node is stopping, or has reported a fatal error.
    let _ = raft.with_state_machine(|store: &mut StateStore| Box::pin(store.load_postponed())).await;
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

/// Reports a fatal error if the log store or openraft stops before the node does.
async fn watch_for_fatal_errors(node: Arc<RaftContext>, fatal: Fatal, shutdown: CancellationToken) {
    let mut log_failure = node.log.fatal();
    let stopped = async {
        let mut metrics = node.raft.metrics();
        let mut is_closed = false;
        loop {
            let failure = metrics.borrow_and_update().running_state.clone().err();
            match failure {
                Some(openraft::error::Fatal::Stopped) if shutdown.is_cancelled() => return None,
                // openraft also reports an orderly stop if one of its own tasks is gone.
                Some(failure) => return Some(failure.to_string()),
                None if is_closed => return Some("it panicked".to_owned()),
                None => {}
            }
            tokio::time::sleep(END_CHECK_INTERVAL).await;
            is_closed = metrics.changed().await.is_err();
        }
    };
    tokio::select! {
        biased;
        Ok(Some(failure)) = log_failure.wait_for(Option::is_some) => {
            fatal.raise(&format!("writing the log failed: {failure}"));
        }
        failure = stopped => if let Some(failure) = failure { fatal.raise(&format!("Raft stopped: {failure}")) },
    }
}

/// How often the log cache is emptied, and freed memory is returned.
const IDLE_CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// A node is idle if its log grows by less than this between two checks.
const IDLE_BYTES_MAX: u64 = 256 * 1024;

/// The use of the value cache is examined at every such number of checks.
const VALUE_CACHE_CHECKS: u64 = 6;

/// A smaller write buffer is not worth a checkpoint.
const BUFFER_BYTES_MIN: usize = 4 * 1024 * 1024;

/// Returns memory to the operating system that nothing will read.
///
/// Members and archives read a log entry within moments, so the log cache is emptied regularly. The write buffer is
/// emptied once a node has few writes, and the value cache once reads are rare too. The state cache stays.
async fn release_memory(log: LogStore, state: StateAccess) {
    for check in 1..u64::MAX {
        let appended = log.metrics().appended_bytes.get();
        tokio::time::sleep(IDLE_CHECK_INTERVAL).await;
        let is_idle = log.metrics().appended_bytes.get() - appended < IDLE_BYTES_MAX;
        let log = log.clone();
        let reader = state.reader();
        if is_idle && reader.overlay_bytes() >= BUFFER_BYTES_MIN {
            reader.request_checkpoint();
        }
        let release = move || {
            log.evict_cache();
            if is_idle && check.is_multiple_of(VALUE_CACHE_CHECKS) {
                reader.clear_unused_caches();
            }
            // This returns what the previous check has freed.
            host::memory::return_freed();
        };
        let _ = host::blocking(release).await;
    }
}
