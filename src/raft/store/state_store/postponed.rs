//! Keeps a member voting that had no disk space to load its snapshot at startup.
//!
//! The state is then an empty placeholder, and the replica is out of service. openraft and the other members see the
//! position and the membership of the snapshot, which is verified and durable. Applying waits until the load has
//! succeeded.

use std::io;
use std::time::Duration;

use super::StateStore;
use crate::clock;
use crate::host::background;
use crate::raft::store::membership::decode_membership;
use crate::replica::condition::Event;
use crate::replica::load::mark_if_corrupt;
use crate::replica::space::gate::retry_pause;

/// The shortest pause after a load that did not fit.
const RETRY_PAUSE_MIN: Duration = Duration::from_secs(1);

impl StateStore {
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
