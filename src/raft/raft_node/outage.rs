//! The methods of [`RaftNode`] that report faults: outages, rollbacks, rejected messages and members that have moved.

use std::sync::atomic::Ordering;
use std::time::Duration;

use super::RaftNode;
use crate::clock::{self, Instant};
use crate::raft::health::forwards;
use crate::raft::leadership::Leader;
use crate::raft::rollback::findings::{Action, Findings, LostEntries, Rollback};
use crate::raft::types::LogId;
use crate::transport::BoxFuture;
use crate::types::{ClusterId, LogPosition, NodeId};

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

    fn findings(&self) -> &Findings {
        &self.0.node.leadership.findings
    }

    /// A leader that this node has rejected, and the committed entry that it lacks.
    pub(crate) fn forked_leader(&self) -> Option<(NodeId, LogPosition)> {
        self.findings().fork().map(|fork| (fork.leader.node_id, fork.entry))
    }

    /// What in the witness's record shows that this member was rolled back. Uncertain evidence is reported only while
    /// it keeps this member from an election.
    pub(crate) fn rollback_evidence(&self) -> Option<String> {
        let Rollback { evidence, is_certain, .. } = self.findings().rollback()?;
        if is_certain {
            return Some(evidence);
        }
        let is_barred = self.0.node.peers.witness.is_barred.load(Ordering::Relaxed);
        is_barred.then(|| format!("{evidence} (unless the voters were changed without it)"))
    }

    /// An entry that the witness's record required, and that this node lacked while it led.
    pub(crate) fn lost_floor(&self) -> Option<LogPosition> {
        self.findings().lost_floor()
    }

    /// Current members that lost entries which they had acknowledged to this node as leader, since it started.
    pub(crate) fn lost_entries(&self) -> Vec<LostEntries> {
        let lost = self.findings().lost_entries();
        if lost.is_empty() {
            return lost;
        }
        let members = self.roster().members;
        lost.into_iter().filter(|one| members.contains_key(&one.id)).collect()
    }

    /// Returns a check of whether the leader's log has matched this node's applied entries since this call.
    pub(crate) fn watch_log_match(&self) -> impl Fn() -> bool {
        let matches = || self.0.server.log_matches.load(Ordering::Relaxed);
        let before = matches();
        move || {
            let leadership = &self.0.node.leadership;
            let applied = self.applied().borrow().position.map(LogId::from);
            let leads = leadership.leads() && applied.is_some_and(|id| id.leader_id == leadership.vote().leader_id);
            !self.findings().forbids(Action::Follow) && (leads || matches() > before)
        }
    }

    /// Records that a member responds at `peer_addr`. That overrides its address in the membership, until the latter
    /// changes.
    pub(crate) fn found_at(&self, id: NodeId, peer_addr: &str) {
        let peers = &self.0.node.peers;
        peers.book.found_at(id, peer_addr);
        peers.transport.expect(peers.book.expected());
    }

    /// The address at which a member is called: where it was found, or else the one in the membership.
    pub(crate) fn address_of(&self, id: NodeId) -> Option<String> {
        self.0.node.peers.book.address(id)
    }

    /// Describes which member has recently rejected this node's messages, and why; `None` if none has.
    pub fn refusal(&self) -> Option<String> {
        self.0.server.refusals.recent()
    }

    /// Another cluster that has recently called this node as one of its members.
    pub(crate) fn calling_cluster(&self) -> Option<ClusterId> {
        self.0.server.refusals.recent_foreign_cluster()
    }
}
