//! Transfers leadership before a leader stops, so that a planned restart fails no write.
//!
//! Writes in flight are in the new leader's log. Writes that arrive meanwhile wait and are forwarded to it. This node
//! keeps serving peers until all reachable members know the new term, because a write forwarded to a stopped node has
//! an unknown outcome.
//!
//! The transfer takes at most [`TRANSFER_TIME_MIN`] or two maximum election timeouts, whichever is longer. The node
//! stops even if it fails.

use std::cmp::Reverse;
use std::time::Duration;

use futures::future::join_all;

use super::leader_transfer::{Transfers, lag, name_of};
use super::view;
use crate::clock::{self, Instant};
use crate::raft::{Leader, LeaderTransferError};
use crate::types::{Member, NodeId, Term};

/// The minimum timeout of the transfer, as in etcd. It covers the fsyncs of two votes on slow disks.
const TRANSFER_TIME_MIN: Duration = Duration::from_secs(7);

/// The pause before the other members are asked again whether they know the new term.
const ASK_PAUSE: Duration = Duration::from_millis(20);

/// A voter that responded to the status request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct TransferTarget {
    id: NodeId,
    /// Its leadership priority.
    priority: u8,
    /// By how many entries it lags the leader.
    lag: u64,
    is_caught_up: bool,
    is_impaired: bool,
}

/// Chooses the voter with the highest priority, then the least lag, then the lowest id; `None` if all lag too much.
/// Voters with a nearly full disk, and unfit ones, come last.
fn choose(targets: impl IntoIterator<Item = TransferTarget>) -> Option<NodeId> {
    let able = targets.into_iter().filter(|target| target.is_caught_up);
    able.min_by_key(|target| (target.is_impaired, Reverse(target.priority), target.lag, target.id))
        .map(|target| target.id)
}

impl Transfers {
    /// If this node is the leader, transfers the leadership to the best voter and waits until the members know.
    pub(in crate::node) async fn step_down(&self) {
        if self.peers.raft.leader() != Leader::Me {
            return;
        }
        let deadline = clock::now() + (self.peers.timers.election_max * 2).max(TRANSFER_TIME_MIN);
        // The calls have their own timeouts, which can be longer than this on a slow link.
        let _ = tokio::time::timeout_at(deadline, self.transfer_to_best(deadline)).await;
    }

    async fn transfer_to_best(&self, deadline: Instant) {
        let me = self.peers.raft.id();
        let others: Vec<_> = self.peers.raft.status().members().into_iter().filter(|(id, ..)| *id != me).collect();
        if !others.iter().any(|(.., voter)| *voter) {
            return;
        }
        let _pause = self.peers.raft.pause_grants().await;
        let Some(target) = self.choose_target(&others).await else {
            tracing::warn!("no other voter is reachable and caught up; leadership was not transferred");
            return;
        };
        match self.peers.raft.transfer_leadership(target, deadline).await {
            Ok(leader) if leader != me => {
                let to = name_of(&self.peers.raft.status(), leader);
                let term = self.peers.raft.term();
                tracing::info!(to, term = term.get(), "leadership transferred");
                self.await_others(&others, term).await;
            }
            // A transfer that is already in progress serves the same purpose.
            Err(LeaderTransferError::Busy | LeaderTransferError::NotLeader(_)) => {
                while self.peers.raft.leader() == Leader::Me {
                    tokio::time::sleep(ASK_PAUSE).await;
                }
                self.await_others(&others, self.peers.raft.term()).await;
            }
            Ok(_) => tracing::warn!("leadership transfer failed: this node was elected again"),
            Err(error) => tracing::warn!(%error, "leadership transfer failed"),
        }
    }

    /// The best voter to transfer the leadership to; `None` if no voter qualifies.
    pub(in crate::node) async fn best_target(&self) -> Option<NodeId> {
        if self.peers.raft.is_irreplaceable_leader() {
            return None;
        }
        let me = self.peers.raft.id();
        let others: Vec<_> = self.peers.raft.status().members().into_iter().filter(|(id, ..)| *id != me).collect();
        self.choose_target(&others).await
    }

    /// Whether a member is unfit, or its disk is nearly full. It would not stay the leader.
    pub(in crate::node) fn is_impaired(&self, id: NodeId) -> bool {
        self.prober.recent_reply(id).is_some_and(|reply| reply.disk.is_short) || self.peers.raft.is_unfit(id)
    }

    /// Whether a member answers a status request. A quarantined member does not, and must not become the leader.
    pub(in crate::node) async fn answers(&self, id: NodeId) -> bool {
        let Some(member) = self.peers.raft.roster().members.remove(&id) else { return false };
        view::ask(&self.peers, id, &member.peer_addr).await.is_some()
    }

    /// Asks the voters for their last log index, and chooses the target.
    async fn choose_target(&self, others: &[(NodeId, Member, bool)]) -> Option<NodeId> {
        let due_index = self.peers.raft.due_index();
        let asked = others.iter().filter(|(.., voter)| *voter).map(|(id, member, _)| async move {
            let report = view::ask(&self.peers, *id, &member.peer_addr).await?;
            let last = report.last_log_index.map_or(0, |index| index.get());
            Some(TransferTarget {
                id: *id,
                priority: member.priority,
                lag: lag(&self.peers.raft.status(), last),
                is_caught_up: last >= due_index,
                is_impaired: self.is_impaired(*id),
            })
        });
        let targets: Vec<_> = join_all(asked).await.into_iter().flatten().collect();
        // This node's whole site may be stopping. Only a leader in the other site can then engage a witness.
        let raft = &self.peers.raft;
        let members = self.peers.raft.roster().members;
        let zone = |id| members.get(&id).map(|member| &member.zone);
        let remote = targets.iter().copied().filter(|target| zone(target.id) != zone(raft.id()) && !target.is_impaired);
        raft.witness().and_then(|_| choose(remote)).or_else(|| choose(targets))
    }

    /// Returns once every reachable member has reached `term`, and the requests that they forwarded earlier have
    /// finished.
    async fn await_others(&self, others: &[(NodeId, Member, bool)], term: Term) {
        let knows = others.iter().map(|(id, member, _)| async move {
            let ask = || view::ask(&self.peers, *id, &member.peer_addr);
            while ask().await.is_some_and(|report| report.term < term) {
                tokio::time::sleep(ASK_PAUSE).await;
            }
        });
        join_all(knows).await;
        self.peers.raft.forwarded_done().await;
        // Requests sent before their senders learned the new term may still be in flight. A heartbeat interval spans
        // several round trips.
        tokio::time::sleep(self.peers.timers.heartbeat).await;
        self.peers.raft.forwarded_done().await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_next_leader_is_chosen_by_priority_and_then_by_lag() {
        let preferred = |id, lag, priority| TransferTarget {
            id: NodeId::new(id),
            priority,
            lag,
            is_caught_up: true,
            is_impaired: false,
        };
        let late = |target| TransferTarget { is_caught_up: false, ..target };
        let full = TransferTarget { is_impaired: true, ..preferred(3, 0, 5) };
        let target = |id, lag| preferred(id, lag, 0);
        for (targets, expected) in [
            (vec![], None),
            (vec![target(2, 1), full], Some(2)),
            (vec![full], Some(3)),
            (vec![target(2, 3), target(3, 1)], Some(3)),
            (vec![target(3, 1), target(2, 1)], Some(2)),
            (vec![target(2, 5_000), late(target(3, 1))], Some(2)),
            (vec![late(target(3, 1))], None),
            (vec![target(2, 1), preferred(3, 9, 5)], Some(3)),
            (vec![target(2, 1), late(preferred(3, 1, 5))], Some(2)),
        ] {
            assert_eq!(choose(targets.clone()), expected.map(NodeId::new), "{targets:?}");
        }
    }
}
