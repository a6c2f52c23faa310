//! Replaces the state atomically, after a catch-up, a refill or a postponed load. Readers keep the view that they hold.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use parking_lot::Mutex;

use super::{StateStore, spawn_checkpoint_thread};
use crate::host;
use crate::host::background;
use crate::raft::store::membership::decode_membership;
use crate::replica::generations::{Generation, StartedMachine};
use crate::replica::load::{Loader, OnCorruptValue};
use crate::replica::snapshot_store::SnapshotHandle;
use crate::state::StateConfig;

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
}
