//! Key-value operations on this node: reads, writes, compaction, leases and quotas.

pub(super) mod compaction;
pub(super) mod leases;
pub(super) mod quotas;
pub(super) mod read;
mod submit;
mod write;

use std::sync::{Arc, OnceLock};

use tokio::sync::Mutex;

use self::leases::LeaseManager;
use super::Node;
use crate::raft::RaftNode;
use crate::state::ResponseUsage;
use crate::types::ClusterId;

/// The local, unreplicated state of key-value operations.
#[derive(Default)]
pub(super) struct KvState {
    /// Set once Raft runs.
    leases: OnceLock<LeaseManager>,
    /// Held while the bytes under a prefix are counted.
    counting: Mutex<()>,
    /// Each user's stored responses, counted here while the format level has no shares.
    response_usage: Arc<Mutex<ResponseUsage>>,
}

impl KvState {
    /// Creates the lease manager, once Raft runs.
    pub(super) fn open_leases(&self, cluster: ClusterId, raft: &RaftNode) -> &LeaseManager {
        self.leases.get_or_init(|| LeaseManager::new(cluster, raft.clone()))
    }
}

/// Spawns the leader's quota counting and lease expiry. Both propose commands, so they need the node.
pub(super) fn spawn_tasks(node: &Node, raft: &RaftNode, leases: &LeaseManager) {
    node.count_quotas(raft);
    node.end_leases(leases);
}
