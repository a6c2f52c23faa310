//! The methods of [`RaftNode`] that report what the rollback detectors have found.

use std::sync::atomic::Ordering;

use super::RaftNode;
use crate::raft::rollback::findings::{Action, Findings, LostEntries, Rollback};
use crate::raft::types::LogId;
use crate::types::{LogPosition, NodeId};

impl RaftNode {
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
    pub fn lost_entries(&self) -> Vec<LostEntries> {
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
}
