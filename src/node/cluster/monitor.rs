//! The periodic task that probes the other members, and acts on the results.
//!
//! Each round also measures the local fsync latency, refreshes the data directory's reserves, and raises the format
//! level if that is due. Beside the rounds, older data is raised, and the leadership is transferred away from a full disk.

use std::sync::Arc;

use super::format_level::FormatLevel;
use super::leader_transfer::Transfers;
use super::level_gate;
use super::probes::INTERVAL;
use crate::clock;
use crate::node::datadir::DataDir;
use crate::node::kv::submit::Submitter;

/// The dependencies of the periodic probe task.
#[derive(Clone)]
pub(in crate::node) struct Monitor {
    pub(in crate::node) transfers: Transfers,
    pub(in crate::node) level: Arc<FormatLevel>,
    pub(in crate::node) submitter: Submitter,
    pub(in crate::node) datadir: Arc<DataDir>,
}

impl Monitor {
    /// Probes the other members periodically until this future is dropped.
    pub(in crate::node) async fn run(self) {
        let Self { transfers, level, .. } = self.clone();
        let watch_disk = async {
            loop {
                tokio::time::sleep(transfers.peers.timers.heartbeat).await;
                leave_full_disk(&transfers).await;
            }
        };
        futures::future::join3(self.probe(), level.raise_at_start(&transfers.peers.raft), watch_disk).await;
    }

    async fn probe(self) {
        let Self { transfers, level, submitter, datadir } = self;
        let raft = &transfers.peers.raft;
        let prober = &transfers.prober;
        let mut warned = false;
        let mut supported_since = None;
        loop {
            let was_open = level_gate::is_open(raft);
            prober.measure_fsyncs(raft);
            datadir.refresh(raft);
            prober.probe_all(raft, None).await;
            warned = prober.warn_of_short_timers(warned);
            level.raise_when_due(&submitter, raft, &mut supported_since).await;
            tokio::select! {
                biased;
                // The members of a new cluster start one by one, so the first rounds miss some.
                () = level_gate::opened(raft), if !was_open => {}
                () = tokio::time::sleep(INTERVAL) => {}
            }
        }
    }
}

/// Transfers the leadership away from a full disk. A follower can reject entries and stay up, but a leader can't.
async fn leave_full_disk(transfers: &Transfers) {
    let raft = &transfers.peers.raft;
    let prober = &transfers.prober;
    if !raft.disk().report().is_short || !raft.leads() {
        return;
    }
    let status = raft.status();
    let voters = raft.roster().voters;
    let is_exhausted = raft.disk().is_exhausted();
    // Under fast writes, equal disks take turns at lacking their reserve for a moment.
    let wanted = raft.disk().usage().filter(|_| raft.disk().report().is_freeing).map_or(0, |usage| usage.reserve / 2);
    let has_space = |id: &_| {
        let disk = prober.recent_reply(*id).map(|reply| reply.disk).filter(|disk| !disk.is_short);
        disk.is_some_and(|disk| is_exhausted || disk.spare_at(raft.added_bytes()) > wanted)
    };
    // Equal disks fill up together, and their reports are seconds old.
    if voters.iter().filter(|id| has_space(id)).count() * 2 <= voters.len() && !is_exhausted {
        return;
    }
    let Some(target) = voters.into_iter().filter(has_space).max_by_key(|id| status.matched(*id)) else { return };
    match Box::pin(transfers.as_leader(target, clock::now() + INTERVAL)).await {
        Ok(_) => tracing::warn!(to = target.get(), "leadership transferred, because the disk is nearly full"),
        Err(error) => tracing::warn!(%error, "the disk is nearly full, and the leadership transfer failed"),
    }
    tokio::time::sleep(INTERVAL).await;
}
