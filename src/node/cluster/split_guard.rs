//! Keeps a cluster that was created by mistake from serving beside the real one (ADR 30).
//!
//! A node holds back, which means that it serves no data and adds no member, in two cases:
//!
//! - It was restored, and another copy of the same cluster runs at an address in its configuration.
//! - It has bootstrapped an empty cluster, and another cluster calls it as a member.
//!
//! That is possible only until the cluster is established. Raft keeps running, so a member that holds back finds out
//! when a client has written through another member.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;

use crate::host;
use crate::node::datadir::lineage::{Lineage, Phase};
use crate::node::lifecycle::bootstrap::LocalIdentity;
use crate::raft::RaftNode;
use crate::types::limits::FIRST_IDS;
use crate::types::{ClusterId, Revision};

/// Another cluster that responds at the address of a configured member.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::node) struct OtherCluster {
    pub(in crate::node) id: ClusterId,
    /// Whether it was restored from the same cluster as this one.
    pub(in crate::node) is_sibling: bool,
}

/// Why a node holds back.
pub(in crate::node) struct Hold {
    pub(in crate::node) detail: String,
    pub(in crate::node) action: &'static str,
}

/// Decides whether this node holds back.
pub(in crate::node) struct SplitGuard {
    local: Arc<LocalIdentity>,
    /// Every request reads it.
    is_established: AtomicBool,
    /// By peer address.
    others: Mutex<BTreeMap<String, OtherCluster>>,
    /// Makes concurrent first writes share one blocking thread.
    saving: tokio::sync::Mutex<()>,
}

impl SplitGuard {
    pub(in crate::node) fn new(local: Arc<LocalIdentity>) -> Self {
        Self { local, is_established: AtomicBool::new(false), others: Mutex::default(), saving: Default::default() }
    }

    /// Why this node holds back, if it does. Cheap.
    pub(in crate::node) fn hold(&self, raft: &RaftNode) -> Option<Hold> {
        match self.phase(raft) {
            Phase::Established => None,
            Phase::ClaimedBy(cluster) => Some(Hold {
                detail: format!(
                    "it has bootstrapped a new, empty cluster, but cluster {cluster} has a member at its peer address"
                ),
                action: "stop this node, move its data directory away, and start it with --join (in etcd mode: with all \
                         members in --initial-cluster, and --initial-cluster-state existing); if you do want a new \
                         cluster, stop the old members instead, and start this node again with an empty directory",
            }),
            Phase::New => self.others.lock().iter().find(|(_, other)| other.is_sibling).map(|(address, other)| Hold {
                detail: format!(
                    "it was restored as a cluster of its own, and so was cluster {} at {address}, from the same source",
                    other.id
                ),
                action: "restore only one member: keep the one that serves, or else the one with the newest data; stop \
                         the others, move their data directories away, restart the one that you keep, and let the \
                         others join it; if you do want two clusters, remove that address from this node's configuration",
            }),
        }
    }

    /// The current phase, which may not be saved yet.
    pub(in crate::node) fn phase(&self, raft: &RaftNode) -> Phase {
        if self.is_established.load(Ordering::Relaxed) {
            return Phase::Established;
        }
        let saved = self.local.directory().lineage();
        let is_restored = saved.parent.is_some();
        if saved.phase == Phase::Established || has_added_member(raft) || (!is_restored && has_data(raft)) {
            self.is_established.store(true, Ordering::Relaxed);
            return Phase::Established;
        }
        // After a recovery, calls from the old members are expected.
        let caller = raft.calling_cluster().filter(|_| !is_restored && saved.phase == Phase::New);
        caller.map_or(saved.phase, Phase::ClaimedBy)
    }

    /// Establishes the cluster, before a client learns that its write was or may have been committed.
    pub(in crate::node) async fn note_client_write(&self) {
        if self.is_established.load(Ordering::Relaxed) {
            return;
        }
        // A cluster that began empty need not wait for the disk: after a crash, its data shows the write.
        if self.local.directory().lineage().parent.is_some() {
            Box::pin(self.save(|saved| Lineage { phase: Phase::Established, ..saved })).await;
        }
        self.is_established.store(true, Ordering::Relaxed);
    }

    /// Changes the lineage on disk. A failure is only logged, because `neighbours` tries again.
    pub(super) async fn save(&self, change: impl FnOnce(Lineage) -> Lineage) {
        let _saving = self.saving.lock().await;
        let saved = self.local.directory().lineage();
        let changed = change(saved);
        if changed == saved {
            return;
        }
        let local = self.local.clone();
        let Ok(result) = host::blocking(move || local.directory().save_lineage(changed)).await else { return };
        match (result, changed.phase) {
            (Err(error), _) => tracing::warn!(%error, "can't update the identity file; retrying"),
            (Ok(()), Phase::ClaimedBy(cluster)) => {
                tracing::error!(%cluster, "another cluster has a member at this address; the empty store stays closed");
            }
            (Ok(()), Phase::New | Phase::Established) => {}
        }
    }

    /// The other clusters that were found, by peer address.
    pub(in crate::node) fn others(&self) -> BTreeMap<String, OtherCluster> {
        self.others.lock().clone()
    }

    pub(super) fn set_others(&self, others: BTreeMap<String, OtherCluster>) {
        *self.others.lock() = others;
    }
}

fn has_added_member(raft: &RaftNode) -> bool {
    raft.roster().members.keys().any(|id| *id != raft.id() && id.get() > FIRST_IDS)
}

fn has_data(raft: &RaftNode) -> bool {
    let applied = raft.reader().applied();
    applied.revision > Revision::ZERO || applied.users.users().next().is_some()
}
