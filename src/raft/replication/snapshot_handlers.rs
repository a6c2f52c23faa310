//! The handlers of the RPCs of a snapshot transfer.
//!
//! A snapshot is verified before it is installed. A broken connection does not abort an installation.

use std::io;
use std::sync::Arc;

use openraft::raft::SnapshotResponse;
use tokio::sync::OwnedMutexGuard;

use super::messages::{Response, SnapshotOffer, SnapshotPart};
use super::server::PeerServer;
use super::snapshot_transfer::{ALREADY_APPLIED, ReceivedFile, Receiver};
use crate::host;
use crate::host::background;
use crate::raft::store::membership::as_openraft;
use crate::raft::store::state_store::StateStore;
use crate::raft::types::TypeConfig;
use crate::replica::snapshot_store::{Fingerprint, SnapshotStore};
use crate::types::LogPosition;

impl PeerServer {
    /// Whether this node has already applied all entries that the offered snapshot covers.
    fn has_applied(&self, offer: &SnapshotOffer) -> bool {
        let offered = offer.meta.last_log_id.map(LogPosition::from);
        self.state.applied().borrow().position >= offered
    }

    pub(super) async fn begin_snapshot(&self, offer: SnapshotOffer) -> io::Result<Response> {
        if self.has_applied(&offer) {
            return Ok(Response::SnapshotProgress { received: offer.file_bytes });
        }
        let mut receiver = self.receiver.lock().await;
        self.check_space(&mut receiver, &offer)?;
        let received = receiver.begin(offer).await.map_err(io::Error::other)?;
        Ok(Response::SnapshotProgress { received })
    }

    pub(super) async fn begin_snapshot_stream(&self, offer: SnapshotOffer) -> io::Result<Response> {
        // Locked first, so that an installation in progress is awaited and not repeated.
        let mut receiver = self.receiver.lock().await;
        if self.has_applied(&offer) {
            return Ok(Response::SnapshotProgress { received: ALREADY_APPLIED });
        }
        self.check_space(&mut receiver, &offer)?;
        Ok(Response::SnapshotProgress { received: receiver.begin_stream(offer).await.map_err(io::Error::other)? })
    }

    fn check_space(&self, receiver: &mut Receiver, offer: &SnapshotOffer) -> io::Result<()> {
        let snapshots = &self.state.snapshots;
        // The space that the load has taken so far must not be demanded again. Each part checks the disk reserve.
        let fits = receiver.is_receiving(offer)
            || !receiver.is_paused() && snapshots.disk.check_incoming(snapshots.dir(), offer.file_bytes).is_ok();
        if !fits && receiver.abort_preload() {
            return Err(io::Error::other("this member is freeing the disk space of an earlier transfer"));
        }
        self.leadership.note_disk_check(if fits { Ok(()) } else { Err(reject(snapshots, offer)) })
    }

    pub(super) async fn receive_part(&self, part: SnapshotPart) -> io::Result<Response> {
        self.leadership.heard();
        let (snapshots, mut receiver) = (&self.state.snapshots, self.receiver.lock().await);
        if (receiver.is_out_of_space() || snapshots.disk.check_snapshot(snapshots.dir(), 0).is_err())
            && let Some(offer) = receiver.offer()
        {
            receiver.abandon().await?;
            return Err(reject(snapshots, &offer));
        }
        Ok(Response::SnapshotProgress { received: receiver.part(part).await.map_err(io::Error::other)? })
    }

    /// When this returns, the snapshot's state is durable here, which the leader relies on. The log is synced because
    /// this node may have reached that state through entries that are applied but not yet flushed.
    pub(super) async fn install_snapshot(&self, offer: SnapshotOffer) -> io::Result<Response> {
        let response = self.adopt_snapshot(offer).await?;
        self.log.sync().await.map_err(io::Error::other)?;
        Ok(Response::SnapshotInstalled(response))
    }

    /// Installs the received file, unless this node is already past it. The installation runs in its own task. If a
    /// broken connection cancelled it, the next transfer would write into a file that is being installed.
    async fn adopt_snapshot(&self, offer: SnapshotOffer) -> io::Result<SnapshotResponse<TypeConfig>> {
        // Held throughout, so that a second transfer waits for this installation and then finds the snapshot applied.
        let receiver = Arc::clone(&self.receiver).lock_owned().await;
        if self.has_applied(&offer) {
            let vote = self.raft.with_raft_state(|state| *state.vote_ref()).await.map_err(io::Error::other)?;
            return Ok(SnapshotResponse::new(vote));
        }
        let installation = install(self.raft.clone(), Arc::clone(&self.state.snapshots), receiver, offer);
        let stopped = self.shutdown.clone();
        let task = self.tasks.spawn(async move {
            tokio::select! {
                biased;
                response = installation => response,
                () = stopped.cancelled() => Err(io::Error::other("the node is stopping")),
            }
        });
        task.await?
    }
}

/// Records that a snapshot does not fit, and returns the error for the leader.
fn reject(snapshots: &SnapshotStore, offer: &SnapshotOffer) -> io::Error {
    snapshots.disk.block_catch_up(offer.meta.last_log_id.map(LogPosition::from))
}

async fn install(
    raft: openraft::Raft<TypeConfig, StateStore>,
    snapshots: Arc<SnapshotStore>,
    mut receiver: OwnedMutexGuard<Receiver>,
    offer: SnapshotOffer,
) -> io::Result<SnapshotResponse<TypeConfig>> {
    let ReceivedFile { path: incoming, fingerprint, preload } = receiver.end(&offer).await.map_err(io::Error::other)?;
    let out_of_space = preload.as_ref().map(|preload| preload.out_of_space.clone());
    let preloaded = match preload {
        Some(preload) => preload.finish().await,
        None => None,
    };
    // Once the file has its final name, the node can't run without loading it.
    if out_of_space.is_some_and(|token| token.is_cancelled()) {
        receiver.abandon().await?;
        return Err(reject(&snapshots, &offer));
    }
    let (path, is_preloaded) = (incoming.clone(), preloaded.is_some());
    let adopt = move || match (preloaded, fingerprint) {
        (Some(state), _) => snapshots.adopt_preloaded(&path, fingerprint, state),
        (None, Fingerprint::File(sha256)) => snapshots.adopt_copy(&path, sha256),
        (None, Fingerprint::Header(_)) => snapshots.verify_and_adopt(&path, fingerprint),
    };
    let handle = match background::run("snapshot-check", adopt).await? {
        Ok(handle) => handle,
        Err(error) => {
            // Corrupted in transit or at its source. The next transfer must not resume from it.
            tokio::fs::remove_file(&incoming).await.ok();
            return Err(error.into());
        }
    };
    tracing::info!(file = %handle.path().display(), bytes = handle.file_bytes(), preloaded = is_preloaded, "installing a snapshot from the leader");
    let snapshot = as_openraft(handle.clone())?;
    let response = raft.install_full_snapshot(offer.vote, snapshot).await.map_err(io::Error::other)?;
    // Raft ignores a snapshot from a deposed leader, and one that the log has overtaken.
    if let Some(unused) = handle.take_preloaded() {
        host::blocking(move || drop(unused)).await?;
    }
    drop(receiver);
    Ok(response)
}
