//! Responds to heartbeats while a snapshot is installed.
//!
//! openraft queues every response after the log purge that follows an installation. A long installation could
//! thus cost the leader its quorum. A heartbeat's response claims only that this node follows the leader and has
//! flushed the heartbeat's previous entry, and both can be checked directly.

use openraft::error::RaftError;
use openraft::raft::{AppendEntriesRequest, AppendResult};

use crate::raft::store::state_store::Raft;
use crate::raft::types::TypeConfig;

/// Handles an append without entries.
pub(in crate::raft) async fn respond(
    raft: &Raft,
    heartbeat: AppendEntriesRequest<TypeConfig>,
) -> Result<AppendResult<TypeConfig>, RaftError<TypeConfig>> {
    let leader = heartbeat.vote;
    let previous = heartbeat.prev_log_id;
    let confirmed = async {
        let flushed = raft.watch_log_progress().get();
        let is_flushed = flushed.is_some_and(|point| point.vote == leader && point.last_log_id >= previous);
        is_flushed && raft.with_raft_state(move |state| *state.vote_ref() == leader).await.unwrap_or(false)
    };
    // Raft's task handles both in this order.
    tokio::select! {
        biased;
        response = raft.append_entries(heartbeat) => response,
        true = confirmed => Ok(Ok(previous)),
    }
}

/// Returns once Raft has handled an append, whatever the result.
pub(in crate::raft) async fn submit_append(
    raft: &Raft,
    append: AppendEntriesRequest<TypeConfig>,
) -> Result<(), RaftError<TypeConfig>> {
    tokio::select! {
        biased;
        response = raft.append_entries(append) => response.map(drop),
        handled = raft.with_raft_state(|_| ()) => Ok(handled?),
    }
}
