//! Lets requests stop waiting when this node is cut off, or the leader that they were forwarded to is.

use std::time::Duration;

use super::RaftNode;
use crate::clock::{self, Instant};
use crate::raft::health::forwards;
use crate::raft::leadership::Leader;
use crate::transport::BoxFuture;
use crate::types::NodeId;

/// An idle disk looks fast, so a member that has yielded the leadership is not preferred again for this long.
const YIELD_MEMORY: Duration = Duration::from_mins(10);

impl RaftNode {
    /// Whether a member would probably yield the leadership if it were transferred there.
    pub(crate) fn is_unfit(&self, id: NodeId) -> bool {
        let contacts = &self.0.node.peers.contacts;
        let cannot_call = contacts
            .report(id)
            .is_some_and(|report| !contacts.is_called_by(id) || report.unconnectable.contains(&self.id()));
        cannot_call
            || contacts.has_worse_disk(id)
            || contacts.blocks_connections(id)
            || contacts.has_yielded_within(id, YIELD_MEMORY)
    }

    /// A member whose log reaches this index is caught up. Call it before asking for the member's index.
    pub(crate) fn due_index(&self) -> u64 {
        /// A member with a slow disk always lags in time, but has only this many entries left to write.
        const FEW_ENTRIES: u64 = 64;
        let last = self.0.node.log.last().map_or(0, |position| position.index.get());
        self.0.node.peers.contacts.own_health().due_index.min(last.saturating_sub(FEW_ENTRIES))
    }

    /// Whether this node leads and sends heartbeats. With a witness, [`Self::leads`] holds seconds longer.
    pub(crate) fn leads_responding_quorum(&self) -> bool {
        self.leads() && !self.0.node.peers.contacts.is_quorum_silent()
    }

    /// Whether this node has had no leader with a quorum, and seen no election, for several election timeouts.
    pub(crate) fn is_cut_off(&self) -> bool {
        self.0.node.leadership.is_cut_off()
    }

    /// Whether this node's disk is too full for what the leader sends. That cuts it off, although there is a leader.
    pub(crate) fn rejects_data(&self) -> bool {
        self.0.node.rejects_data()
    }

    /// Whether an fsync of the log has been waiting for several election timeouts.
    pub(crate) fn is_disk_hanging(&self) -> bool {
        self.0.node.peers.contacts.own_health().is_disk_hanging
    }

    /// Returns once [`Self::is_cut_off`] holds.
    pub(crate) async fn cut_off(&self) {
        self.0.node.leadership.cut_off().await;
    }

    /// Whether this node leads or the leader's calls reach it. Waits for that until `deadline`, or until it is cut off.
    pub(crate) async fn is_reached_by_leader(&self, deadline: Instant) -> bool {
        let timers = self.0.node.timers;
        // Heartbeats cause no notification, so they are polled.
        while self.leader_heard(timers.leader_silence()) == Leader::None {
            let next = clock::now() + timers.heartbeat / 10;
            if next >= deadline || self.is_cut_off() {
                return false;
            }
            tokio::time::sleep_until(next).await;
        }
        true
    }

    /// How long a healthy leader takes at most to respond.
    pub(crate) fn failover_silence(&self) -> Duration {
        self.0.node.timers.failover_silence()
    }

    /// Completes once `leader` does not respond. For a request that was just forwarded there.
    pub(crate) fn leader_unresponsive(&self, leader: NodeId) -> BoxFuture<'_, ()> {
        Box::pin(forwards::leader_unresponsive(&self.0.node, leader))
    }
}
