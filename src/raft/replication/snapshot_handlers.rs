//! The handlers of the RPCs of a snapshot transfer.
//!
//! A snapshot is verified before it is installed. A broken connection does not abort an installation.

use std::io;
use std::sync::Arc;

use openraft::raft::SnapshotResponse;
use tokio::sync::OwnedMutexGuard;

use super::snapshot_transfer::{ALREADY_APPLIED, ReceivedFile, Receiver};
use crate::host::tasks::spawn_for_request;
use crate::host::{self, background};
use crate::raft::peer::messages::{Request, Response, SnapshotOffer, SnapshotPart};
use crate::raft::peer::server::PeerServer;
use crate::raft::rollback::findings::Action;
use crate::raft::store::membership::as_openraft;
use crate::raft::store::state_store::Raft;
use crate::raft::types::{LeaderId, LogId, TypeConfig, Vote};
use crate::replica::preload::PreloadOutcome;
use crate::replica::snapshot_store::{Fingerprint, SnapshotStore};
use crate::transport::Channel;
use crate::types::{LogPosition, NodeId};

impl PeerServer {
    /// Whether this node has already applied all entries that the offered snapshot covers.
    fn has_applied(&self, offer: &SnapshotOffer) -> bool {
        let offered = offer.meta.last_log_id.map(LogPosition::from);
        self.node.state.applied().borrow().position >= offered
    }

    pub(in crate::raft) async fn begin_snapshot(&self, offer: SnapshotOffer) -> io::Result<Response> {
        if self.has_applied(&offer) {
            return Ok(Response::SnapshotProgress { received: offer.file_bytes });
        }
        let mut receiver = self.receiver.lock().await;
        self.check_space(&mut receiver, &offer)?;
        let received = receiver.begin(offer).await.map_err(io::Error::other)?;
        Ok(Response::SnapshotProgress { received })
    }

    pub(in crate::raft) async fn begin_snapshot_stream(&self, offer: SnapshotOffer) -> io::Result<Response> {
        // Locked first, so that an installation in progress is awaited and not repeated.
        let mut receiver = self.receiver.lock().await;
        if self.has_applied(&offer) {
            return Ok(Response::SnapshotProgress { received: ALREADY_APPLIED });
        }
        self.check_space(&mut receiver, &offer)?;
        Ok(Response::SnapshotProgress { received: receiver.begin_stream(offer).await.map_err(io::Error::other)? })
    }

    fn check_space(&self, receiver: &mut Receiver, offer: &SnapshotOffer) -> io::Result<()> {
        let snapshots = &self.node.state.snapshots;
        // No reserve covers two downloads. The refill installs its own if this node's log does not reach it.
        if snapshots.refill_path().exists() {
            return Err(io::Error::other("this member is being refilled"));
        }
        // The space that the load has taken so far must not be demanded again. Each part checks the disk reserve.
        let fits = receiver.is_receiving(offer)
            || !receiver.is_paused()
                && !self.node.state.integrity.is_unloaded()
                && snapshots.disk.check_incoming(snapshots.dir(), offer.file_bytes).is_ok();
        if !fits && receiver.abort_preload() {
            return Err(io::Error::other("this member is freeing the disk space of an earlier transfer"));
        }
        self.node.disk_rejections.note_check(if fits { Ok(()) } else { Err(reject(snapshots, offer.meta.last_log_id)) })
    }

    pub(in crate::raft) async fn receive_part(&self, part: SnapshotPart) -> io::Result<Response> {
        self.node.heard_leader();
        let snapshots = &self.node.state.snapshots;
        let mut receiver = self.receiver.lock().await;
        if (receiver.is_out_of_space() || snapshots.disk.check_snapshot(snapshots.dir(), 0).is_err())
            && let Some(offer) = receiver.offer()
        {
            receiver.abandon().await?;
            return Err(reject(snapshots, offer.meta.last_log_id));
        }
        Ok(Response::SnapshotProgress { received: receiver.part(part).await.map_err(io::Error::other)? })
    }

    /// When this returns, the snapshot's state is durable here, which the leader relies on. The log is synced because
    /// this node may have reached that state through entries that are applied but not yet flushed.
    pub(in crate::raft) async fn install_snapshot(&self, offer: SnapshotOffer) -> io::Result<Response> {
        let response = self.adopt_snapshot(offer).await?;
        self.node.log.sync().await.map_err(io::Error::other)?;
        Ok(Response::SnapshotInstalled(response))
    }

    /// Installs the received file, unless this node is already past it.
    async fn adopt_snapshot(&self, offer: SnapshotOffer) -> io::Result<SnapshotResponse<TypeConfig>> {
        // Held throughout, so that a second transfer waits for this installation and then finds the snapshot applied.
        let mut receiver = Arc::clone(&self.receiver).lock_owned().await;
        if self.has_applied(&offer) {
            let vote = self.node.raft.with_raft_state(|state| *state.vote_ref()).await.map_err(io::Error::other)?;
            return Ok(SnapshotResponse::new(vote));
        }
        let raft = self.node.raft.clone();
        let snapshots = Arc::clone(&self.node.state.snapshots);
        self.run_installation(async move {
            let file = receiver.end(&offer).await.map_err(io::Error::other)?;
            install(raft, snapshots, receiver, file, (offer.vote, offer.meta.last_log_id)).await
        })
        .await
    }

    /// The newest leader or candidate that another member knows, if it responds.
    pub(in crate::raft) async fn leader_known_to(&self, id: NodeId) -> Option<LeaderId> {
        let member = self.node.leadership.roster().members.remove(&id)?;
        let timeout = self.node.timers.election_max;
        let call = self.node.peers.call_located(id, &member, Channel::Heartbeat, &Request::LeadershipStatus, timeout);
        match call.await {
            Ok(Response::LeadershipStatus(status)) => Some(status.vote.leader_id),
            _ => None,
        }
    }

    /// The vote of this node's leader, if that leader could have sent a snapshot that ends at `last`, and this node has
    /// not committed that entry. No leader after `committed_by` has committed the snapshot.
    pub(in crate::raft) fn vote_for_install(&self, last: LogId, committed_by: Option<LeaderId>) -> Option<Vote> {
        let vote = self.node.leadership.vote();
        let may_follow = !self.node.leadership.findings.forbids(Action::Follow);
        let is_follower = vote.committed && vote.leader_id.node_id != self.node.peers.me && may_follow;
        // A leader has all that was committed before it. It may lack an old entry that a later leader has committed.
        let is_older = last.leader_id < vote.leader_id && committed_by.is_some_and(|leader| leader <= vote.leader_id);
        let has_entry = last.leader_id == vote.leader_id || is_older;
        (is_follower && has_entry && self.node.log.committed() < Some(last.into())).then_some(vote)
    }

    /// Installs the file of a refill, as if the leader of `vote` had sent it. Raft ignores it if the vote is outdated.
    pub(in crate::raft) async fn install_refill(&self, sha256: [u8; 32], vote: Vote, last: LogId) -> io::Result<()> {
        let mut receiver = Arc::clone(&self.receiver).lock_owned().await;
        let raft = self.node.raft.clone();
        let snapshots = Arc::clone(&self.node.state.snapshots);
        self.run_installation(async move {
            let file = receiver.load_file(snapshots.refill_path(), sha256).await?;
            install(raft, snapshots, receiver, file, (vote, Some(last))).await.map(drop)
        })
        .await
    }

    /// Runs it in its own task. If a broken connection cancelled it, the next transfer would write into a file that is
    /// being installed.
    async fn run_installation<T: Send + 'static>(
        &self,
        installation: impl Future<Output = io::Result<T>> + Send + 'static,
    ) -> io::Result<T> {
        let stopped = self.shutdown.clone();
        let task = spawn_for_request(&self.tasks, async move {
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
fn reject(snapshots: &SnapshotStore, last: Option<LogId>) -> io::Error {
    snapshots.disk.block_catch_up(last.map(LogPosition::from))
}

async fn install(
    raft: Raft,
    snapshots: Arc<SnapshotStore>,
    mut receiver: OwnedMutexGuard<Receiver>,
    file: ReceivedFile,
    (vote, last): (Vote, Option<LogId>),
) -> io::Result<SnapshotResponse<TypeConfig>> {
    let ReceivedFile { path: incoming, fingerprint, preloaded } = file;
    let preloaded = match preloaded {
        PreloadOutcome::Loaded(state) => Some(*state),
        PreloadOutcome::NotLoaded => None,
        // Once the file has its final name, the node can't run without loading it.
        PreloadOutcome::OutOfSpace => {
            receiver.abandon().await?;
            return Err(reject(&snapshots, last));
        }
    };
    let path = incoming.clone();
    let is_preloaded = preloaded.is_some();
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
    let response = raft.install_full_snapshot(vote, snapshot).await.map_err(io::Error::other)?;
    // Raft ignores a snapshot from a deposed leader, and one that the log has overtaken.
    if let Some(unused) = handle.take_preloaded() {
        host::blocking(move || drop(unused)).await?;
    }
    drop(receiver);
    Ok(response)
}
