//! Leadership transfer, on the leader's side.
//!
//! openraft runs the protocol (Ongaro's thesis §3.10 and §4.2.3). The leader stops accepting entries and sending
//! heartbeats, and notifies all voters so that their leases end. The target campaigns as soon as it has every entry.
//! Meanwhile, writes and reads wait in the proposer and the read barrier, and then go to the next leader.
//!
//! A transfer cannot be cancelled. If the target fails, writes stall for an election timeout. The caller (`node`) must
//! therefore check first that the target is reachable and caught up.
//!
//! One transfer runs at a time. It succeeds only once the next leader is known to be elected.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use prometheus_client::metrics::counter::Counter;
use prometheus_client::registry::Registry;

use super::leadership::{Leader, Leadership};
use super::read::grants::Grants;
use super::store::state_store::StateStore;
use super::types::TypeConfig;
use crate::clock::Instant;
use crate::types::NodeId;

/// Why a leadership transfer failed, or has an unknown outcome.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum LeaderTransferError {
    /// This node is not the leader. Holds the leader's id, if known.
    #[error("this node is not the leader")]
    NotLeader(Option<NodeId>),
    /// Another transfer is in progress.
    #[error("another leadership transfer is in progress")]
    Busy,
    /// No leader was elected within the deadline, as far as this node knows.
    #[error("no leader was elected within the deadline")]
    Unknown,
    /// The node is stopping.
    #[error("the node is stopping")]
    Stopping,
}

/// Metrics of the transfers that this node started as leader.
#[derive(Debug, Clone, Default)]
pub(super) struct TransferMetrics {
    moved: Counter,
    failed: Counter,
}

impl TransferMetrics {
    pub(super) fn register(registry: &mut Registry) -> Self {
        let metrics = Self::default();
        let help = "Leadership transfers from this node in which the target was elected";
        registry.register("raft_leader_transfers", help, metrics.moved.clone());
        let help = "Leadership transfers from this node that timed out or elected another member";
        registry.register("raft_leader_transfers_failed", help, metrics.failed.clone());
        metrics
    }
}

/// Moves the leadership away from this node. Cheap to clone.
#[derive(Clone)]
pub(super) struct LeaderTransfer {
    raft: openraft::Raft<TypeConfig, StateStore>,
    leadership: Leadership,
    busy: Arc<AtomicBool>,
    metrics: TransferMetrics,
}

/// Marks a transfer as in progress until it is dropped.
struct TransferGuard<'a>(&'a AtomicBool);

impl<'a> TransferGuard<'a> {
    fn take(busy: &'a AtomicBool) -> Option<Self> {
        (!busy.swap(true, Ordering::AcqRel)).then(|| Self(busy))
    }
}

impl Drop for TransferGuard<'_> {
    fn drop(&mut self) {
        self.0.store(false, Ordering::Release);
    }
}

impl LeaderTransfer {
    pub(super) fn new(
        raft: openraft::Raft<TypeConfig, StateStore>,
        leadership: Leadership,
        metrics: TransferMetrics,
    ) -> Self {
        Self { raft, leadership, busy: Arc::default(), metrics }
    }

    /// Transfers leadership to `to`, and waits for the election until `deadline`. Returns the elected leader.
    pub(super) async fn transfer(
        &self,
        to: NodeId,
        grants: &Grants,
        deadline: Instant,
    ) -> Result<NodeId, LeaderTransferError> {
        let guard = TransferGuard::take(&self.busy).ok_or(LeaderTransferError::Busy)?;
        // The target's election ignores the promises that grants rest on. Writes continue during this wait.
        let _pause =
            tokio::time::timeout_at(deadline, grants.pause()).await.map_err(|_| LeaderTransferError::Unknown)?;
        let mut changes = self.leadership.subscribe();
        let leader = self.leadership.leader();
        if leader != Leader::Me {
            return Err(LeaderTransferError::NotLeader(leader.id()));
        }
        let term = self.leadership.term();
        tracing::info!(to = to.get(), term = term.get(), "transferring leadership");
        self.leadership.begin_transfer();
        self.raft.trigger().transfer_leader(to).await.map_err(|_| LeaderTransferError::Stopping)?;
        let elected = async {
            loop {
                match self.leadership.leader() {
                    Leader::Other(id, _) => return id,
                    // This node stepped down, and was re-elected because the target did not win.
                    Leader::Me if self.leadership.term() > term => return self.leadership.me(),
                    Leader::Me | Leader::None => changes.changed().await,
                }
            }
        };
        let elected = tokio::select! {
            biased;
            elected = tokio::time::timeout_at(deadline, elected) => elected.ok(),
            () = self.leadership.cut_off() => None,
        };
        drop(guard);
        match elected {
            Some(id) if id == to => self.metrics.moved.inc(),
            Some(_) | None => self.metrics.failed.inc(),
        };
        elected.ok_or(LeaderTransferError::Unknown)
    }
}
