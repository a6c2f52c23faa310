//! The reader's side of local reads: linearizable reads at a follower without a round trip (ADR 28).
//!
//! While its grant is valid, every committed entry is in this node's log or at most at the grant's index.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use prometheus_client::metrics::counter::Counter;

use super::LEASE;
use crate::clock::Uptime;
use crate::latest_value;
use crate::raft::peer::messages::ReadGrant;
use crate::raft::types::Vote;

/// This node's last grant. Clones share their state.
#[derive(Clone, Default)]
pub(in crate::raft) struct LocalReads {
    is_enabled: latest_value::Sender<bool>,
    pub(super) held: Arc<Mutex<Option<HeldGrant>>>,
    pub(super) reads: Counter,
}

#[derive(Clone, Copy)]
pub(super) struct HeldGrant {
    pub(super) grant: ReadGrant,
    pub(super) requested: Uptime,
}

impl HeldGrant {
    /// The grant expires here first, even if the leader's clock runs 10 % faster.
    pub(super) fn is_valid(&self) -> bool {
        self.requested.elapsed() < Duration::from_millis(self.grant.length_ms) * 6 / 7
    }
}

impl LocalReads {
    pub(in crate::raft) fn new(reads: Counter) -> Self {
        Self { reads, ..Self::default() }
    }

    pub(in crate::raft) fn enable(&self) {
        self.is_enabled.send_replace(true);
    }

    pub(in crate::raft) async fn enabled(&self) {
        // Can't fail: `self` holds the sender.
        let _ = self.is_enabled.subscribe().wait_for(|is_enabled| *is_enabled).await;
    }

    pub(super) fn is_enabled(&self) -> bool {
        *self.is_enabled.borrow()
    }

    /// The leader that may still count this node as a reader. Only a hint.
    pub(in crate::raft) fn grantor(&self) -> Option<Vote> {
        self.held.lock().filter(|held| held.requested.elapsed() < LEASE * 2).map(|held| held.grant.leader)
    }

    /// Stops asking for grants, and waits until the last has expired. This node can then stop without stalling writes.
    pub(in crate::raft) async fn disable(&self) {
        if self.is_enabled.send_replace(false) && self.grantor().is_some() {
            tokio::time::sleep(LEASE).await;
        }
    }
}
