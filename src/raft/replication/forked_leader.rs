//! Rejects a leader that lacks an entry which this node has applied.
//!
//! Raft elects no such leader unless a disk was rolled back. With a witness, one disk is enough. This node may then have
//! the only copy of acknowledged writes, so it keeps its log for the operator.

use std::io;

use parking_lot::Mutex;

use super::messages::Request;
use crate::raft::leadership::Leadership;
use crate::raft::store::state_store::{StateAccess, StateStore};
use crate::raft::types::{LeaderId, LogId, TypeConfig};
use crate::types::{LogPosition, NodeId};

/// The last leader that was rejected since this node started, and the entry that it lacks.
#[derive(Default)]
pub(in crate::raft) struct ForkedLeader(Mutex<Option<(LeaderId, LogPosition)>>);

impl ForkedLeader {
    pub(in crate::raft) fn get(&self) -> Option<(NodeId, LogPosition)> {
        self.0.lock().map(|(leader, entry)| (leader.node_id, entry))
    }

    /// Fails for an append or a snapshot of such a leader.
    pub(super) async fn check(
        &self,
        request: &Request,
        raft: &openraft::Raft<TypeConfig, StateStore>,
        state: &StateAccess,
        leadership: &Leadership,
    ) -> io::Result<()> {
        let (leader, before, entries) = match request {
            Request::Append(rpc) => (rpc.vote.leader_id, rpc.prev_log_id, &rpc.entries[..]),
            Request::SnapshotBegin(offer) | Request::SnapshotStreamBegin(offer) => {
                (offer.vote.leader_id, offer.meta.last_log_id, &[][..])
            }
            _ => return Ok(()),
        };
        let Some(position) = state.applied().borrow().position else { return Ok(()) };
        let is_known = self.0.lock().is_some_and(|(known, _)| known == leader);
        if !is_known {
            let applied = LogId::from(position);
            let sent = before.into_iter().chain(entries.iter().map(|entry| entry.log_id));
            let conflicts = sent.take_while(|id| id.index <= applied.index).any(|id| id.leader_id > applied.leader_id);
            // A deposed leader may lack an entry that its successor has committed.
            if !conflicts
                || leader < raft.with_raft_state(|state| state.vote_ref().leader_id).await.map_err(io::Error::other)?
            {
                return Ok(());
            }
            tracing::error!(leader = leader.node_id.get(), entry = %position, "rejecting a leader that lacks a committed entry");
            leadership.note_forked(leader);
            *self.0.lock() = Some((leader, position));
        }
        Err(io::Error::other(format!("the leader lacks committed entry {position}; see 'quorate alarms'")))
    }
}
