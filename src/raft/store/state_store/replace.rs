//! Replaces the state atomically, after a catch-up, a refill or a postponed load. Readers keep the view that they hold.
//!
//! A member keeps voting if it had no disk space to load its snapshot at startup.
//! The state is then an empty placeholder, and the replica is out of service. openraft and the other members see the
//! position and the membership of the snapshot, which is verified and durable. Applying waits until the load has
//! succeeded.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;

use super::{StateStore, spawn_checkpoint_thread};
use crate::clock;
use crate::host::{self, background};
use crate::raft::store::membership::decode_membership;
use crate::replica::condition::Event;
use crate::replica::generations::{Generation, StartedMachine};
use crate::replica::load::{Loader, OnCorruptValue, mark_if_corrupt};
use crate::replica::snapshot_store::SnapshotHandle;
use crate::replica::space::gate::retry_pause;
use crate::state::StateConfig;

/// The shortest pause after a load that did not fit.
const RETRY_PAUSE_MIN: Duration = Duration::from_secs(1);

impl StateStore {
    pub(super) async fn install(&mut self, snapshot: SnapshotHandle) -> io::Result<()> {
        let loader = self.loader.clone();
        let snapshots = self.snapshots.clone();
        let loaded = background::run("snapshot-load", move || {
            snapshots.keep(&snapshot).map_err(io::Error::other)?;
            loader.load(&snapshot, OnCorruptValue::Fail).map_err(io::Error::other)
        });
        self.replace(loaded.await??, None).await
    }

    /// Opens an empty generation for a refill.
    pub(in crate::raft) async fn open_generation(&mut self) -> io::Result<(Arc<Generation>, StateConfig)> {
        let Loader { generations, config } = self.loader.clone();
        Ok((host::blocking(move || generations.open_fresh()).await?.map_err(io::Error::other)?, config))
    }

    /// Replaces the state by another one at the same log position, and moves the old one to `quarantine`.
    pub(in crate::raft) async fn swap(&mut self, started: StartedMachine, quarantine: PathBuf) -> io::Result<()> {
        if started.machine.applied().position != self.publisher.applied.borrow().position {
            return Err(io::Error::other("the new state is not at the log position of the old one"));
        }
        self.replace(started, Some(quarantine)).await
    }

    pub(super) async fn replace(&mut self, started: StartedMachine, quarantine: Option<PathBuf>) -> io::Result<()> {
        let StartedMachine { machine, generation } = started;
        let membership = decode_membership(&machine.applied().membership).map_err(io::Error::other)?;
        self.membership = membership;
        self.has_skipped = false;
        // The entries that a refill has replayed are already counted.
        machine.reader().take_write_counts();
        self.reader.store(Arc::new(machine.reader()));
        self.integrity.note_replaced(machine.applied());
        self.notify_subscribers(machine.applied());
        generation.report_to(&self.integrity);
        let checkpoint =
            spawn_checkpoint_thread(&machine, &generation, &self.snapshots, self.metrics.clone(), self.fatal.clone());
        let checkpoint = checkpoint.inspect_err(|error| self.fatal.raise(&format!("can't start a thread: {error}")))?;
        let replaced = std::mem::replace(&mut self.checkpoint, checkpoint);
        self.machine = Arc::new(Mutex::new(machine));
        // The old engine closes, and its directory is removed, once its last reader drops it.
        replaced.end().await;
        quarantine.into_iter().for_each(|folder| self.generation.quarantine_in(folder));
        self.generation.retire();
        self.generation = generation;
        Ok(())
    }

    /// Does nothing unless the state is a placeholder.
    pub(super) fn postpone_load(mut self) -> io::Result<Self> {
        if self.generation.is_placeholder() {
            let snapshot = self.snapshots.newest().ok_or_else(|| io::Error::other("no snapshot is left to load"))?;
            self.membership = decode_membership(&snapshot.meta().membership).map_err(io::Error::other)?;
            self.integrity.step(Event::LoadPostponed);
            self.snapshots.disk.set_checkpoint_waiting(true);
            self.publisher.applied.send_replace((&snapshot.meta().applied()).into());
            self.postponed = Some(snapshot);
        }
        Ok(self)
    }

    /// Returns once the state is loaded. Fails if the node stops first, or after a fatal error.
    pub(in crate::raft) async fn load_postponed(&mut self) -> io::Result<()> {
        if self.postponed.is_none() {
            return Ok(());
        }
        while let Some(pause) = Box::pin(self.try_load()).await.inspect_err(|error| {
            self.fatal.raise(&format!("loading the state failed: {error}"));
        })? {
            let waited = self.shutdown.run_until_cancelled(Box::pin(tokio::time::sleep(pause))).await;
            waited.ok_or_else(|| io::Error::other("the node is stopping"))?;
        }
        Ok(())
    }

    /// Returns the pause before the next attempt, if one is needed.
    async fn try_load(&mut self) -> io::Result<Option<Duration>> {
        let Some(snapshot) = self.postponed.clone() else { return Ok(None) };
        let loader = self.loader.clone();
        let began_at = clock::now();
        let load = move || match loader.load_postponed(&snapshot) {
            Err(error) if error.has_stopped_for_space() => Ok(None),
            loaded => loaded.map(Some).inspect_err(|error| mark_if_corrupt(&snapshot, error)),
        };
        let Some(started) = background::run("snapshot-load", load).await?.map_err(io::Error::other)? else {
            return Ok(Some(retry_pause(began_at.elapsed(), RETRY_PAUSE_MIN)));
        };
        self.snapshots.disk.set_checkpoint_waiting(false);
        self.replace(started, None).await?;
        self.postponed = None;
        self.integrity.step(Event::Loaded);
        tracing::warn!("there is disk space for the state again; it is loaded");
        Ok(None)
    }
}
