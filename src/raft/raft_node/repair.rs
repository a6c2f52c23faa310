//! Repairs a running member: refills its state from a snapshot, its own or another member's, and replaces corrupt
//! files.
//!
//! A refill keeps the log, the vote and the member id. It loads the snapshot into a new generation of the state store,
//! replays the local log on top, and swaps the two states between two applies, at the same log position. openraft
//! therefore notices nothing. If the local log does not reach that snapshot, openraft installs it instead, as in
//! a catch-up.
//!
//! After a crash at any step, startup finds a state or a snapshot that the log continues. It may be the old one, so
//! the caller must keep the replica quarantined across restarts until the refill has returned.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use super::RaftNode;
use crate::clock::{self, Instant};
use crate::host;
use crate::host::background;
use crate::raft::log_store::{LogScrub, READ_BYTES_MAX};
use crate::raft::read::barrier::BarrierError;
use crate::raft::store::state_store::StateStore;
use crate::raft::types::Vote;
use crate::raft::{AppliedTo, LogError};
use crate::replica::copy_marker::CopyMarker;
use crate::replica::generations::{Generation, StartedMachine};
use crate::replica::integrity::Integrity;
use crate::replica::load::{fill_with_copy, mark_if_corrupt};
use crate::replica::snapshot_store::SnapshotHandle;
use crate::replica::space::gate::{self, Purpose};
use crate::replica::space::page_bytes;
use crate::state::snapshot;
use crate::state::{LogContent, LogEntry, StateConfig, StateMachine};
use crate::types::{LogPosition, NodeId};

/// How long a refill waits for the local log to reach the snapshot.
const CATCH_UP_TIME: Duration = Duration::from_secs(60);

/// After this long, or once this member rejects entries, the refill skips those that it lacks.
const SKIP_AFTER: Duration = Duration::from_secs(10);
const SKIP_POLL: Duration = Duration::from_millis(200);

/// How often the log is replayed into the new state while the old one keeps applying. Applying pauses for the
/// remainder.
const REPLAY_ROUNDS: usize = 4;

/// Fills an empty generation.
type FillGeneration = Box<dyn FnOnce(&Generation) -> io::Result<()> + Send>;

impl RaftNode {
    /// The condition and the state marks of this replica.
    pub(crate) fn integrity(&self) -> &Integrity {
        &self.0.node.state.integrity
    }

    /// Whether this replica is an unconfirmed copy of another.
    pub(crate) fn copy_marker(&self) -> &CopyMarker {
        &self.0.node.state.snapshots.copy_marker
    }

    /// The snapshot files that are not known to be corrupt.
    pub(crate) fn snapshot_files(&self) -> Vec<SnapshotHandle> {
        self.0.node.state.snapshots.all()
    }

    /// All snapshot files, and the position after which the log begins.
    pub(crate) fn local_sources(&self) -> (Vec<SnapshotHandle>, Option<LogPosition>) {
        let purged = self.0.node.log.purged();
        (self.0.node.state.snapshots.all_with_corrupt(), purged)
    }

    /// Starts a scrub of the fsynced part of the log. Blocks on the disk.
    pub(crate) fn scrub_log(&self) -> Result<LogScrub, LogError> {
        self.0.node.log.scrub()
    }

    /// Stops using a corrupt snapshot file, takes a new snapshot, and quarantines the file.
    pub(crate) async fn replace_snapshot(
        &self,
        corrupt: &SnapshotHandle,
        reason: &str,
        deadline: Instant,
    ) -> Result<(), BarrierError> {
        corrupt.mark_corrupt(&reason);
        self.snapshot(deadline).await?;
        let snapshots = Arc::clone(&self.0.node.state.snapshots);
        host::blocking(move || snapshots.quarantine_corrupt()).await.map_err(|_| BarrierError::Stopping)
    }

    /// Takes a snapshot, and asks for the log before it to be purged, except for what an archive still needs.
    pub(crate) async fn purge_log(&self, deadline: Instant) -> Result<(), BarrierError> {
        let covered = self.snapshot(deadline).await?.meta().position;
        let Some(index) = covered.map(|position| position.index.get()) else { return Ok(()) };
        // openraft purges only up to the snapshot in its metrics.
        let wait = self.0.node.raft.wait(Some(deadline.saturating_duration_since(clock::now())));
        let known = wait.metrics(|metrics| metrics.snapshot.is_some_and(|id| id.index >= index), "a snapshot");
        known.await.map_err(|_| BarrierError::Lagging)?;
        let upto = index.min(self.0.node.log.retained_after().unwrap_or(u64::MAX));
        self.0.node.raft.trigger().purge_log(upto).await.map_err(|_| BarrierError::Stopping)
    }

    /// Where to store the snapshot for [`Self::refill`].
    pub(crate) fn refill_path(&self) -> PathBuf {
        self.0.node.state.snapshots.refill_path()
    }

    /// Whether a snapshot from the leader is being received. Waits for an installation to end, and frees the disk
    /// space of an interrupted transfer.
    pub(crate) async fn is_catching_up(&self) -> io::Result<bool> {
        let mut receiver = self.0.server.receiver.lock().await;
        receiver.end_interrupted(self.0.node.leadership.vote().leader_id).await
    }

    /// Removes all snapshots before the newest, which has come from another member.
    pub(crate) async fn remove_older_snapshots(&self) -> io::Result<()> {
        let snapshots = Arc::clone(&self.0.node.state.snapshots);
        let newest = snapshots.newest().and_then(|file| file.meta().position).unwrap_or_default();
        Ok(host::blocking(move || snapshots.forget_before(newest)).await?)
    }

    /// Replaces the state and the snapshots of this quarantined member by the snapshot at [`Self::refill_path`], which
    /// must cover everything that was applied here before the quarantine. The old ones move to the folder `quarantine`,
    /// unless the local log does not reach that snapshot.
    pub(crate) async fn refill(&self, source: NodeId, sha256: [u8; 32], quarantine: &Path) -> io::Result<()> {
        let path = self.refill_path();
        let header = host::blocking(move || snapshot::inspect(&path)).await?.map_err(io::Error::other)?;
        if let Some(last) = header.position
            && let Some(vote) = Box::pin(self.wait_for_log(source, last)).await?
        {
            tracing::warn!(%last, "the log has not reached the refill's snapshot; installing it as a catch-up");
            self.0.server.install_refill(sha256, vote, last.into()).await?;
            if self.integrity().awaits_refill() {
                // Raft has ignored the snapshot, usually because the log has overtaken it. It is now this member's own.
                let is_newest =
                    self.0.node.state.snapshots.newest().is_some_and(|file| file.meta().position == Some(last));
                if !is_newest || Box::pin(self.wait_for_log(source, last)).await?.is_some() {
                    return Err(io::Error::other("the leader has changed during the installation"));
                }
                Box::pin(self.rebuild_state(quarantine)).await?;
            }
            return self.remove_older_snapshots().await;
        }
        let path = self.refill_path();
        let snapshots = Arc::clone(&self.0.node.state.snapshots);
        let old_snapshots = quarantine.join("snapshots");
        let load = move |engine: &Generation| {
            fill_with_copy(engine, &path).map_err(io::Error::other)?;
            // Replace the local snapshots only after the load has proven that the new file is valid.
            snapshots.replace_with_copy(&path, sha256, &old_snapshots)
        };
        self.replace_state(Box::new(load), quarantine).await
    }

    /// Waits until this member has applied a snapshot's `last` entry. If it does not get those entries, returns the
    /// vote with which to install the snapshot.
    async fn wait_for_log(&self, source: NodeId, last: LogPosition) -> io::Result<Option<Vote>> {
        let mut applied = self.applied();
        let began_at = clock::now();
        if applied.borrow().position >= Some(last) {
            return Ok(None);
        }
        // Asked at once, because the source may fail during the wait.
        let committed_by = self.0.server.leader_known_to(source).await;
        while began_at.elapsed() < CATCH_UP_TIME {
            let caught_up = applied.wait_for(|applied: &AppliedTo| applied.position >= Some(last));
            match tokio::time::timeout(SKIP_POLL, caught_up).await.map(|result| result.is_ok()) {
                Ok(true) => return Ok(None),
                Ok(false) => break,
                Err(_) => {}
            }
            if (self.rejects_data() || began_at.elapsed() >= SKIP_AFTER)
                && let Some(vote) = self.0.server.vote_for_install(last.into(), committed_by)
            {
                return Ok(Some(vote));
            }
        }
        Err(io::Error::other("the local log has not reached the snapshot"))
    }

    /// Like [`Self::refill`], from this member's newest snapshot and its log. That snapshot is from before any stored
    /// record changed, because writing it has checked the records against the state hash.
    pub(crate) async fn rebuild_state(&self, quarantine: &Path) -> io::Result<()> {
        let snapshots = Arc::clone(&self.0.node.state.snapshots);
        let load = move |engine: &Generation| {
            let Some(file) = snapshots.newest() else { return Ok(()) };
            fill_with_copy(engine, file.path())
                .inspect_err(|error| mark_if_corrupt(&file, error))
                .map_err(io::Error::other)
        };
        self.replace_state(Box::new(load), quarantine).await
    }

    async fn replace_state(&self, load: FillGeneration, quarantine: &Path) -> io::Result<()> {
        let _snapshots = self.integrity().lock_snapshots().await;
        // Open the generation on the state machine's task, so that it can't race with a snapshot installation.
        let opened = self.0.node.raft.with_state_machine(|store: &mut StateStore| Box::pin(store.open_generation()));
        let (generation, config) = opened.await.map_err(io::Error::other)??;
        let filled = self.fill(Arc::clone(&generation), config, load, quarantine.to_owned()).await;
        filled.inspect_err(|_| generation.retire())
    }

    async fn fill(
        &self,
        generation: Arc<Generation>,
        config: StateConfig,
        load: FillGeneration,
        quarantine: PathBuf,
    ) -> io::Result<()> {
        let engine = Arc::clone(&generation);
        let open = move || {
            load(&engine)?;
            StateMachine::open(engine, config).map_err(io::Error::other)
        };
        let mut machine = background::run("refill", open).await??;
        for _ in 0..REPLAY_ROUNDS {
            machine = self.replay(machine, &generation.path).await?;
        }
        let node = self.clone();
        let swapped = self.0.node.raft.with_state_machine(move |store: &mut StateStore| {
            Box::pin(async move {
                let machine = node.replay(machine, &generation.path).await?;
                store.swap(StartedMachine { machine, generation }, quarantine.join("state")).await
            })
        });
        swapped.await.map_err(io::Error::other)?
    }

    /// Replays the log into `machine`, up to the entry that this member's live state has applied.
    async fn replay(&self, mut machine: StateMachine, folder: &Path) -> io::Result<StateMachine> {
        let Some(LogPosition { index: upto, .. }) = self.applied().borrow().position else { return Ok(machine) };
        loop {
            let entries = self.committed_entries(machine.applied().position, upto, READ_BYTES_MAX);
            let entries = entries.await.map_err(io::Error::other)?;
            if entries.is_empty() {
                return Ok(machine);
            }
            let folder = folder.to_owned();
            machine = host::blocking(move || apply(machine, entries, &folder)).await??;
        }
    }

    /// Asks for a snapshot without waiting for it. After a refill, that tells openraft how far the log can be purged.
    pub(crate) async fn request_snapshot(&self) {
        // Fails only if Raft has stopped.
        let _ = self.0.node.raft.trigger().snapshot().await;
    }
}

/// Applies entries to a machine that has no checkpoint thread yet.
fn apply(mut machine: StateMachine, entries: Vec<LogEntry>, folder: &Path) -> io::Result<StateMachine> {
    for LogEntry { position, content } in entries {
        match content {
            LogContent::Blank => machine.apply_blank(position),
            LogContent::Membership(membership) => machine.apply_membership(position, membership),
            LogContent::Commands(batch) => {
                machine
                    .apply_entry(position, &batch.commands().map_err(io::Error::other)?)
                    .map_err(io::Error::other)?;
            }
        }
        if !machine.has_capacity() {
            machine.publish();
            machine
                .checkpointer()
                .run_within(page_bytes(folder), &|bytes| gate::admit(Purpose::Checkpoint, folder, bytes).ok())
                .map_err(io::Error::other)?;
        }
    }
    machine.publish();
    Ok(machine)
}
