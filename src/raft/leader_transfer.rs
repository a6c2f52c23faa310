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

use prometheus_client::metrics::counter::Counter;
use prometheus_client::registry::Registry;

use super::context::RaftContext;
use super::leadership::Leader;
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

/// Moves the leadership away from this node, and counts the results.
#[derive(Debug, Default)]
pub(super) struct LeaderTransfer {
    /// Held during a transfer.
    busy: tokio::sync::Mutex<()>,
    moved: Counter,
    failed: Counter,
}

impl LeaderTransfer {
    pub(super) fn register(registry: &mut Registry) -> Self {
        let transfer = Self::default();
        let help = "Leadership transfers from this node in which the target was elected";
        registry.register("raft_leader_transfers", help, transfer.moved.clone());
        let help = "Leadership transfers from this node that timed out or elected another member";
        registry.register("raft_leader_transfers_failed", help, transfer.failed.clone());
        transfer
    }

    /// Transfers leadership to `to`, and waits for the election until `deadline`. Returns the elected leader.
    pub(super) async fn transfer(
        &self,
        node: &RaftContext,
        to: NodeId,
        deadline: Instant,
    ) -> Result<NodeId, LeaderTransferError> {
        let RaftContext { raft, leadership, lease, .. } = node;
        let guard = self.busy.try_lock().map_err(|_| LeaderTransferError::Busy)?;
        // The target's election ignores the promises that grants rest on. Writes continue during this wait.
        let _pause =
            tokio::time::timeout_at(deadline, lease.grants.pause()).await.map_err(|_| LeaderTransferError::Unknown)?;
        let mut changes = leadership.subscribe();
        let leader = leadership.leader();
        if leader != Leader::Me {
            return Err(LeaderTransferError::NotLeader(leader.id()));
        }
        let term = leadership.term();
        tracing::info!(to = to.get(), term = term.get(), "transferring leadership");
        leadership.begin_transfer();
        raft.trigger().transfer_leader(to).await.map_err(|_| LeaderTransferError::Stopping)?;
        let elected = async {
            loop {
                match leadership.leader() {
                    Leader::Other(id, _) => return id,
                    // This node stepped down, and was re-elected because the target did not win.
                    Leader::Me if leadership.term() > term => return leadership.me(),
                    Leader::Me | Leader::None => changes.changed().await,
                }
            }
        };
        let elected = tokio::select! {
            biased;
            elected = tokio::time::timeout_at(deadline, elected) => elected.ok(),
            () = leadership.cut_off() => None,
        };
        drop(guard);
        match elected {
            Some(id) if id == to => self.moved.inc(),
            Some(_) | None => self.failed.inc(),
        };
        elected.ok_or(LeaderTransferError::Unknown)
    }
}
