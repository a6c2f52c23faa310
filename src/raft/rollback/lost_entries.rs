//! Detects members that have lost acknowledged entries, because their disk ignored an fsync or was reverted to an
//! earlier copy.
//!
//! A member that detects this itself does not start (`log_store::end_mark`). Otherwise the leader notices when the
//! member lacks an entry that it had already acknowledged. openraft resends the entries (`allow_log_reversion`) and
//! barely logs it, but an operator must check that disk.
//!
//! There are no false reports: only acknowledgements to this leader, in this term and before the append was sent,
//! count. Each member is logged once.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::registry::Registry;

use super::findings::{Findings, LostEntries};
use crate::clock;
use crate::raft::peer::wire::AppendResponse;
use crate::raft::types::{LogId, Vote};
use crate::types::{LogIndex, NodeId};

/// What each member has acknowledged to this leader.
#[derive(Debug, Default)]
pub(in crate::raft) struct AckTracker {
    /// By member: the leader's vote, and the last entry that the member has acknowledged under it.
    upto: Mutex<BTreeMap<NodeId, (Vote, LogId)>>,
    findings: Arc<Findings>,
    found: Counter,
}

/// An append that is about to be sent.
#[derive(Debug, Clone, Copy)]
pub(in crate::raft) struct PendingAppend {
    to: NodeId,
    vote: Vote,
    prev: Option<LogId>,
    last: Option<LogId>,
    /// The last entry that the member had acknowledged before this append.
    known: Option<LogId>,
}

impl AckTracker {
    pub(in crate::raft) fn register(registry: &mut Registry, findings: Arc<Findings>) -> Self {
        let this = Self { findings, ..Self::default() };
        let help = "Times a member was found to have lost entries that it had acknowledged to this node";
        registry.register("raft_acknowledged_lost", help, this.found.clone());
        this
    }

    /// Call it before sending an append. `last` is the append's last entry, or `prev` if it has none.
    pub(in crate::raft) fn begin_append(
        &self,
        to: NodeId,
        vote: Vote,
        prev: Option<LogId>,
        last: Option<LogId>,
    ) -> PendingAppend {
        let known = self.upto.lock().get(&to).filter(|(of, _)| *of == vote).map(|(_, upto)| *upto);
        PendingAppend { to, vote, prev, last, known }
    }

    /// Records the member's response to an append.
    pub(in crate::raft) fn record_response(&self, append: &PendingAppend, response: &AppendResponse) {
        let PendingAppend { to, vote, prev, last, known } = *append;
        let matched = match response {
            AppendResponse::Success => last,
            AppendResponse::PartialSuccess(upto) => *upto,
            AppendResponse::Conflict => {
                if let (Some(prev), Some(known)) = (prev, known)
                    && prev.index <= known.index
                {
                    self.note_lost_entries(to, vote, prev, known);
                }
                return;
            }
            AppendResponse::HigherVote(_) => return,
        };
        let Some(matched) = matched else { return };
        let mut upto = self.upto.lock();
        let known = upto.entry(to).or_insert((vote, matched));
        if known.0 != vote || known.1.index < matched.index {
            *known = (vote, matched);
        }
    }

    fn note_lost_entries(&self, id: NodeId, vote: Vote, missing: LogId, known: LogId) {
        {
            // Forget the acknowledgement, so that conflicts from the search for the member's last entry are not
            // reported again. If several appends were in flight, only the first response counts.
            let mut upto = self.upto.lock();
            if upto.get(&id) != Some(&(vote, known)) {
                return;
            }
            upto.remove(&id);
        }
        self.found.inc();
        let acknowledged = LogIndex::new(known.index);
        let missing = LogIndex::new(missing.index);
        tracing::error!(
            member = id.get(),
            acknowledged = acknowledged.get(),
            missing = missing.get(),
            "a member has lost entries that it had acknowledged; resending them, but its disk is unreliable: \
             replace the member"
        );
        self.findings.report_lost_entries(LostEntries { id, acknowledged, missing, since: clock::wall() });
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::types::LeaderId;
    use crate::types::Term;

    const OTHER: NodeId = NodeId::new(2);

    fn id(index: u64) -> Option<LogId> {
        Some(LogId { leader_id: LeaderId { term: Term::new(1), node_id: NodeId::new(1) }, index })
    }

    fn vote(term: u64) -> Vote {
        Vote::new_committed(Term::new(term), NodeId::new(1))
    }

    #[test]
    fn the_loss_of_an_entry_acknowledged_before_the_append_is_reported_once() {
        let acknowledged = AckTracker::default();
        let begin_append = |term, prev, last| acknowledged.begin_append(OTHER, vote(term), id(prev), id(last));
        let conflict = AppendResponse::Conflict;
        acknowledged.record_response(&begin_append(1, 9, 9), &conflict);
        assert_eq!(acknowledged.findings.lost_entries(), [], "the leader is searching for the member's last entry");
        let early = begin_append(1, 7, 7);
        acknowledged.record_response(&begin_append(1, 5, 8), &AppendResponse::Success);
        acknowledged.record_response(&early, &conflict);
        assert_eq!(acknowledged.findings.lost_entries(), [], "the append was sent before the acknowledgement");
        acknowledged.record_response(&begin_append(1, 9, 9), &conflict);
        assert_eq!(acknowledged.findings.lost_entries(), [], "the conflict is after the acknowledged entries");
        acknowledged.record_response(&begin_append(2, 8, 8), &conflict);
        assert_eq!(acknowledged.findings.lost_entries(), [], "another leader may have removed it in between");
        let first = begin_append(1, 8, 8);
        let second = begin_append(1, 8, 9);
        acknowledged.record_response(&first, &conflict);
        acknowledged.record_response(&second, &conflict);
        let reported = acknowledged.findings.lost_entries();
        assert_eq!(
            (reported.len(), reported[0].id, reported[0].acknowledged.get(), reported[0].missing.get()),
            (1, OTHER, 8, 8)
        );
        assert_eq!(acknowledged.found.get(), 1);
        acknowledged.record_response(&begin_append(1, 3, 3), &conflict);
        assert_eq!(acknowledged.found.get(), 1, "the leader is searching for the member's last entry");
    }

    #[test]
    fn a_partial_success_acknowledges_only_the_accepted_entries() {
        let acknowledged = AckTracker::default();
        let begin_append = |prev, last| acknowledged.begin_append(OTHER, vote(1), id(prev), id(last));
        acknowledged.record_response(&begin_append(2, 9), &AppendResponse::PartialSuccess(id(4)));
        acknowledged.record_response(&begin_append(5, 9), &AppendResponse::Conflict);
        assert_eq!(acknowledged.found.get(), 0);
        acknowledged.record_response(&begin_append(4, 9), &AppendResponse::Conflict);
        assert_eq!(acknowledged.found.get(), 1);
    }
}
