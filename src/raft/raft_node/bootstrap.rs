//! Writes the first membership of a new cluster, and lets the other initial members wait for it.

use std::collections::{BTreeMap, BTreeSet};

use openraft::RaftMetrics;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::error::{InitializeError, RaftError};
use openraft::raft::AppendEntriesRequest;

use super::{OpenError, RaftNode};
use crate::raft::types::{Entry, LeaderId, LogId, Membership, Payload, TypeConfig, Vote};
use crate::types::{Member, NodeId, Term};

impl RaftNode {
    /// Whether this node has ever been part of a bootstrapped cluster: its log or its vote is not empty.
    ///
    /// # Errors
    /// Raft has stopped.
    pub async fn is_initialized(&self) -> Result<bool, OpenError> {
        self.0.node.raft.is_initialized().await.map_err(|error| OpenError::Raft(error.to_string()))
    }

    /// Waits until [`Self::is_initialized`] holds, or Raft has stopped.
    pub async fn wait_initialized(&self) {
        let mut metrics = self.0.node.raft.metrics();
        // Applies openraft's own condition to the metrics. Calling openraft would publish new metrics, and cause a busy
        // loop.
        let has_state = |metrics: &RaftMetrics<TypeConfig>| {
            let touched = metrics.last_log_index.is_some() || metrics.vote.leader_id.term != Term::default();
            touched || metrics.running_state.is_err()
        };
        while !has_state(&metrics.borrow_and_update()) && metrics.changed().await.is_ok() {}
    }

    /// Writes the first membership of a new cluster. Does nothing if the node is already initialized.
    ///
    /// # Errors
    /// Raft has stopped, or this node is not among the members.
    pub async fn initialize(&self, members: BTreeMap<NodeId, Member>) -> Result<(), OpenError> {
        match self.0.node.raft.initialize(members).await {
            Ok(()) | Err(RaftError::APIError(InitializeError::NotAllowed(_))) => Ok(()),
            Err(error) => Err(OpenError::Raft(error.to_string())),
        }
    }

    /// Waits until this node has an entry, or Raft has stopped. Until then, `on_term` gets the term of its vote.
    pub(crate) async fn wait_for_entry(&self, on_term: impl Fn(Term)) {
        let mut metrics = self.0.node.raft.metrics();
        let is_done = |metrics: &RaftMetrics<TypeConfig>| {
            on_term(metrics.vote.leader_id.term);
            metrics.last_log_index.is_some() || metrics.running_state.is_err()
        };
        while !is_done(&metrics.borrow_and_update()) && metrics.changed().await.is_ok() {}
    }

    /// As [`Self::initialize`], for members that have voted in terms up to `term`.
    ///
    /// They voted for this node before it lost its disk. It must not lead one of those terms again, because an append
    /// from back then may still arrive, with other content under the same log ids. openraft's own initialization
    /// campaigns in the first term, so the first entry is appended as if by a leader that does not exist.
    pub(crate) async fn initialize_after(
        &self,
        members: BTreeMap<NodeId, Member>,
        term: Term,
    ) -> Result<(), OpenError> {
        if term == Term::default() || self.last_entry().is_some() {
            return self.initialize(members).await;
        }
        let failed = |error: &dyn std::fmt::Display| OpenError::Raft(error.to_string());
        let voters: BTreeSet<NodeId> = members.keys().copied().collect();
        let membership = Membership::new(vec![voters], members).map_err(|error| failed(&error))?;
        let log_id = LogId { leader_id: LeaderId { term: Term::default(), node_id: self.id() }, index: 0 };
        let append = AppendEntriesRequest {
            vote: Vote::new_committed(term.next(), NodeId::ZERO),
            prev_log_id: None,
            entries: vec![Entry { log_id, payload: Payload::Membership(membership) }],
            leader_commit: None,
        };
        let raft = &self.0.node.raft;
        raft.append_entries(append).await.map_err(|error| failed(&error))?.map_err(|error| failed(&error))?;
        raft.trigger().elect(false).await.map_err(|error| failed(&error))
    }
}
