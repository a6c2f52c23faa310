//! Chooses where the new state of a quarantined replica comes from.

use std::collections::BTreeSet;

use futures::future::join_all;

use crate::node::verify::Verifier;
use crate::node::verify::check::compare::Answers;
use crate::node::verify::check::verdict;
use crate::node::verify::messages::Request;
use crate::replica::condition::Finding;
use crate::types::NodeId;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum RefillSource {
    Member(NodeId),
    /// This member's own snapshot and log.
    OwnLog,
}

/// How the state hashes of the healthy members compare with this replica's.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Agreement {
    /// No healthy member has answered.
    Unknown,
    Same,
    /// At least one has another hash.
    Differs,
}

/// What is known about the other members before a refill.
pub(super) struct SourceSurvey {
    pub(super) agreement: Agreement,
    /// The members that have outvoted this replica, now or earlier; empty if none have.
    majority: Vec<NodeId>,
    /// Those of them that are now unhealthy or quarantined.
    unfit: BTreeSet<NodeId>,
    others: Vec<NodeId>,
    voters: BTreeSet<NodeId>,
}

impl SourceSurvey {
    /// The sources to try in turn. An outvoted replica's own snapshots may contain its fault, so they are used only if
    /// all members that outvoted it are now unfit. If a download `lacks_space`, they are also used if the healthy
    /// members have the same state hash.
    pub(super) fn sources(&self, lacks_space: bool) -> Vec<RefillSource> {
        let has_no_source = self.majority.iter().all(|id| self.unfit.contains(id));
        let uses_own_log = has_no_source || lacks_space && self.agreement == Agreement::Same;
        let mut members: Vec<_> = self.majority.iter().copied().filter(|id| self.others.contains(id)).collect();
        if members.is_empty() {
            members = self.others.iter().copied().filter(|id| self.voters.contains(id)).collect();
        }
        let own_log = uses_own_log.then_some(RefillSource::OwnLog);
        own_log.into_iter().chain(members.into_iter().map(RefillSource::Member)).collect()
    }
}

impl Verifier {
    /// Asks the other members for their state hashes. A majority among them is recorded in the report.
    pub(super) async fn survey_sources(&self) -> SourceSurvey {
        let others = self.others();
        let roster = self.raft.roster();
        let mut answers = Answers::default();
        let newest = self.raft.integrity().newest_mark();
        if let Some(mine) = newest {
            let ask = |id| async move { (id, self.ask_with_retries(id, Request::Mark(mine.index)).await) };
            answers = Answers::of(mine.index, join_all(others.iter().copied().map(ask)).await);
            if let Some(majority) = verdict::outvoting_majority(&roster, &Finding::Corrupt, mine, answers.votes()) {
                self.set_majority(&majority);
            }
        }
        let agreement = if answers.votes().any(|(_, theirs)| Some(theirs) != newest) {
            Agreement::Differs
        } else if answers.votes().next().is_some() {
            Agreement::Same
        } else {
            Agreement::Unknown
        };
        let majority = self.majority();
        let unfit = majority.iter().copied().filter(|id| answers.is_unfit(*id)).collect();
        SourceSurvey { agreement, majority, unfit, others, voters: roster.voters }
    }

    /// The members that have outvoted this replica.
    fn majority(&self) -> Vec<NodeId> {
        self.state().report.iter().flat_map(|report| &report.witnesses).map(|(id, _)| *id).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::Agreement::{Differs, Same, Unknown};
    use super::*;

    /// The sources of member 1 beside the voters 2 and 3 and the learner 4. Its own log is 0.
    fn sources(majority: &[u64], unfit: &[u64], agreement: Agreement, lacks_space: bool) -> Vec<u64> {
        let survey = SourceSurvey {
            agreement,
            majority: majority.iter().copied().map(NodeId::new).collect(),
            unfit: unfit.iter().copied().map(NodeId::new).collect(),
            others: [2, 3, 4].map(NodeId::new).into(),
            voters: [1, 2, 3].map(NodeId::new).into(),
        };
        let number = |source| match source {
            RefillSource::Member(id) => id.get(),
            RefillSource::OwnLog => 0,
        };
        survey.sources(lacks_space).into_iter().map(number).collect()
    }

    #[test]
    fn an_outvoted_replica_uses_its_own_log_only_if_its_majority_is_unfit_or_agrees_and_a_download_does_not_fit() {
        assert_eq!(sources(&[], &[], Unknown, false), [0, 2, 3], "it was not outvoted");
        assert_eq!(sources(&[2, 3], &[], Differs, false), [2, 3]);
        assert_eq!(sources(&[2, 3], &[], Differs, true), [2, 3]);
        assert_eq!(sources(&[2, 3], &[], Unknown, true), [2, 3]);
        assert_eq!(sources(&[2, 3], &[], Same, false), [2, 3]);
        assert_eq!(sources(&[2, 3], &[], Same, true), [0, 2, 3]);
        assert_eq!(sources(&[2, 3], &[2], Differs, false), [2, 3]);
        assert_eq!(sources(&[2, 3], &[2, 3], Unknown, false), [0, 2, 3]);
        assert_eq!(sources(&[3, 8], &[], Differs, false), [3], "8 was removed");
        assert_eq!(sources(&[8, 9], &[], Differs, false), [2, 3], "both were removed");
    }
}
