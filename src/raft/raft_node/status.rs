//! [`RaftStatus`]: the role, term, log positions and replication progress of a member at one moment.

use std::time::Duration;

use openraft::{Instant as _, RaftMetrics, ServerState};

use crate::raft::membership::quorum::data_members;
use crate::raft::types::TypeConfig;
use crate::types::{LogPosition, Member, NodeId, Term};

/// Raft's state at one moment.
#[derive(Debug, Clone)]
pub struct RaftStatus {
    /// openraft's metrics.
    pub(super) metrics: RaftMetrics<TypeConfig>,
}

/// The Raft role of a member.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RaftRole {
    /// Orders the writes.
    Leader,
    /// Follows and votes.
    Follower,
    /// Asks for votes.
    Candidate,
    /// Follows without a vote.
    Learner,
    /// Stopped.
    Shutdown,
}

impl RaftStatus {
    /// This node's role.
    pub fn role(&self) -> RaftRole {
        match self.metrics.state {
            ServerState::Leader => RaftRole::Leader,
            ServerState::Follower => RaftRole::Follower,
            ServerState::Candidate => RaftRole::Candidate,
            ServerState::Learner => RaftRole::Learner,
            ServerState::Shutdown => RaftRole::Shutdown,
        }
    }

    /// The current term.
    pub fn term(&self) -> Term {
        self.metrics.current_term
    }

    /// The leader this node knows.
    pub fn leader(&self) -> Option<NodeId> {
        self.metrics.current_leader
    }

    /// Index of the last log entry.
    pub fn last_log_index(&self) -> Option<u64> {
        self.metrics.last_log_index
    }

    /// The last entry known to be committed.
    pub fn committed(&self) -> Option<LogPosition> {
        self.metrics.local_committed.map(Into::into)
    }

    /// The last entry covered by a snapshot.
    pub fn snapshot(&self) -> Option<LogPosition> {
        self.metrics.snapshot.map(Into::into)
    }

    /// The last entry removed from the log.
    pub fn purged(&self) -> Option<LogPosition> {
        self.metrics.purged.map(Into::into)
    }

    /// Every member: its id, its details, and whether it is a voter.
    pub fn members(&self) -> Vec<(NodeId, Member, bool)> {
        let membership = self.metrics.membership_config.membership();
        let voters: Vec<NodeId> = membership.voter_ids().collect();
        data_members(&self.metrics.membership_config)
            .map(|(id, member)| (*id, member.clone(), voters.contains(id)))
            .collect()
    }

    /// The last entry known to be replicated to a member; `None` unless this node is the leader.
    pub fn matched(&self, id: NodeId) -> Option<LogPosition> {
        self.metrics.replication.as_ref()?.get(&id)?.map(Into::into)
    }

    /// The time since a member last responded; `None` if it never has, or this node is not the leader.
    pub fn heard_from(&self, id: NodeId) -> Option<Duration> {
        self.metrics.heartbeat.as_ref()?.get(&id)?.as_ref().map(|at| at.elapsed())
    }
}
