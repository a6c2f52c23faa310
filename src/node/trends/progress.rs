//! Reads from Raft how far this node has applied the log, and how far the other members have replicated it.

use super::lag::LogProgress;
use crate::raft::RaftNode;
use crate::types::NodeId;

pub(super) fn apply_progress(raft: &RaftNode) -> LogProgress {
    let committed = raft.status().committed();
    let applied = raft.reader().applied().position;
    let [target, reached] = [committed, applied].map(|position| position.map_or(0, |position| position.index.get()));
    LogProgress { reached, target }
}

/// On the leader: each other member's id and name, and how far its log reaches, if that is known.
pub(super) fn replication_progress(raft: &RaftNode) -> Vec<(NodeId, String, LogProgress)> {
    let status = raft.status();
    let Some(target) = status.last_log_index().filter(|_| raft.leads()) else { return Vec::new() };
    let others = status.members().into_iter().filter(|(id, ..)| *id != raft.id());
    others
        .filter_map(|(id, member, _)| {
            Some((id, member.name, LogProgress { reached: status.matched(id)?.index.get(), target }))
        })
        .collect()
}
