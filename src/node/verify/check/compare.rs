//! Compares the state hash with the other members at equal log positions, and quarantines this replica if it is
//! outvoted.
//!
//! A member asks about an entry that it applied a moment ago, so that the others have most likely applied it too. A
//! member that lags asks the others about its own position. Hashes that have diverged never become equal again, so
//! comparing only some positions finds every difference.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;

use crate::clock::{self, Instant};
use crate::host;
use crate::node::alarms::{AlarmSource, Board};
use crate::node::verify::messages::{Request, Response};
use crate::node::verify::{self, Verifier};
use crate::raft::{Roster, StateMark};
use crate::replica::condition::{Condition, Event, Finding};
use crate::types::{LogIndex, NodeId};

/// How often the alarms are updated, and a suspect replica is compared again.
const TICK: Duration = Duration::from_secs(1);

/// The time between picking a log position and asking for it, in heartbeat intervals. A commit is announced within one.
const SETTLE_HEARTBEATS: u32 = 2;

/// What the other members have answered about one log position.
#[derive(Default)]
pub(in crate::node::verify) struct Answers {
    marks: BTreeMap<NodeId, StateMark>,
    /// The members that have found a fault in their own replica, or whose replica is an unconfirmed copy.
    unhealthy: BTreeSet<NodeId>,
    quarantined: BTreeSet<NodeId>,
}

impl Answers {
    pub(in crate::node::verify) fn of(index: LogIndex, responses: Vec<(NodeId, Option<Response>)>) -> Self {
        let mut answers = Self::default();
        for (id, response) in responses {
            match response {
                Some(Response::Mark { mark, is_healthy }) if mark.index == index => {
                    answers.marks.insert(id, mark);
                    answers.unhealthy.extend((!is_healthy).then_some(id));
                }
                Some(Response::Quarantined) => drop(answers.quarantined.insert(id)),
                _ => {}
            }
        }
        answers
    }

    /// Whether a member reported itself as unhealthy or quarantined, so that it can't help to outvote a replica.
    pub(in crate::node::verify) fn is_unfit(&self, id: NodeId) -> bool {
        self.unhealthy.contains(&id) || self.quarantined.contains(&id)
    }

    /// The state marks of the healthy members, which alone can outvote a replica.
    pub(in crate::node::verify) fn votes(&self) -> impl Iterator<Item = (NodeId, StateMark)> {
        self.marks.iter().map(|(id, mark)| (*id, *mark)).filter(|(id, _)| !self.is_unfit(*id))
    }
}

impl Verifier {
    pub(in crate::node::verify) async fn compare_regularly(self: Arc<Self>, board: Board) {
        let tick = self.config.compare_interval.map_or(TICK, |interval| interval.min(TICK));
        let mut compared_at = None::<Instant>;
        let mut recorded = self.state().differing.clone();
        loop {
            let condition = self.condition();
            let is_due = self
                .config
                .compare_interval
                .is_some_and(|interval| compared_at.is_none_or(|at| at.elapsed() >= interval));
            let is_wanted = {
                let mut state = self.state();
                std::mem::take(&mut state.wants_comparison)
                    || condition.finding().is_some()
                    || !state.differing.is_empty()
            };
            if (is_due || is_wanted || self.raft.copy_marker().is_set()) && !self.is_out_of_service() {
                compared_at = Some(clock::now());
                self.compare(condition.replacements()).await;
                self.state().rounds += 1;
            }
            self.record_dispute(&mut recorded).await;
            self.donor.expire_offers();
            self.forget_removed_evidence().await;
            board.update(AlarmSource::Verification, self.alarm_causes());
            self.record_fault().await;
            tokio::select! {
                biased;
                _ = tokio::time::timeout(tick, self.wake_comparison.notified()) => {}
                () = self.raft.integrity().replaced(condition.replacements()) => {}
            }
        }
    }

    /// Turns corruption that a read or a snapshot has met into a finding. It does not wait for a comparison, which
    /// takes long while a member is down.
    pub(in crate::node::verify) async fn report_corruption(self: Arc<Self>) {
        let mut seen = Condition::default();
        loop {
            let reason = self.raft.integrity().next_corruption(&mut seen).await;
            self.report_finding(Finding::Corrupt, seen.replacements(), reason);
        }
    }

    /// Saves which members' hashes differ from this replica's, because they may be down after this node restarts.
    async fn record_dispute(&self, recorded: &mut BTreeSet<NodeId>) {
        let is_disputed = self.condition().is_disputed();
        let others = if is_disputed { self.state().differing.clone() } else { BTreeSet::new() };
        if std::mem::replace(recorded, others.clone()) != others {
            let evidence = self.evidence.clone();
            if let Ok(Err(error)) = host::blocking(move || evidence.write_dispute(&others)).await {
                tracing::warn!(%error, "can't record which members differ from this one");
            }
        }
    }

    /// Records a finding, and triggers a hash comparison. The finding is dropped if the state was replaced since the
    /// counter `replacements` was read.
    pub(super) fn report_finding(&self, finding: Finding, replacements: u64, reason: String) {
        self.step(&mut self.state(), Event::Found { replacements, finding, reason, may_repair: self.config.repairs });
        self.wake_comparison.notify_one();
    }

    /// Compares the state hash with the other members once, and acts on the verdict.
    async fn compare(&self, replacements: u64) {
        // A fault that the hash hides counts only if it was announced before this comparison. If two members find one
        // at the same time, one member then learns of the other's, and they are not both quarantined.
        let is_announced = self.condition().finding().is_some_and(Finding::is_hidden);
        let Some(mine) = self.raft.integrity().newest_mark() else { return };
        let shares_log = self.raft.watch_log_match();
        tokio::time::sleep((self.peers.timers.heartbeat * SETTLE_HEARTBEATS).min(TICK)).await;
        let ask = |id| async move { (id, self.ask(id, Request::Mark(mine.index)).await) };
        let answers = Answers::of(mine.index, join_all(self.others().into_iter().map(ask)).await);
        if self.raft.integrity().replacements() != replacements || self.is_out_of_service() {
            return;
        }
        self.note_answers(mine, &answers, replacements);
        let Some(finding) = self.condition().finding().cloned() else { return self.confirm_copy(mine, &answers).await };
        let finding = if is_announced { finding } else { Finding::Hash };
        match outvoting_majority(&self.raft.roster(), &finding, mine, answers.votes()) {
            // If the logs differ, this replica may have the only copy of acknowledged writes.
            Some(majority) if self.config.repairs && shares_log() => {
                let majority = self.set_majority(&majority);
                tracing::error!(
                    witnesses = majority,
                    "this replica differs from the majority; it is quarantined and will be repaired"
                );
                self.step(&mut self.state(), Event::Outvoted);
                self.record_quarantine().await;
            }
            Some(_) => {}
            None => self.step(&mut self.state(), Event::Undecided),
        }
    }

    /// Confirms a replica that was copied from another member, so that it counts in verdicts. That takes the same state
    /// on all other voters, or on a majority that includes no unconfirmed copy.
    async fn confirm_copy(&self, mine: StateMark, answers: &Answers) {
        let raft = self.raft.clone();
        let roster = self.raft.roster();
        let voters = roster.voters.iter().chain(roster.leaving_voters.iter().flatten());
        let mut voters = voters.filter(|id| roster.members.contains_key(id));
        let is_unanimous = voters.all(|id| *id == raft.id() || answers.marks.get(id) == Some(&mine));
        let equal = groups(answers.votes()).remove(&mine).unwrap_or_default();
        if raft.copy_marker().is_set()
            && (is_unanimous || is_majority(&roster, &equal))
            && let Ok(Err(error)) = host::blocking(move || raft.copy_marker().confirm(mine.index)).await
        {
            tracing::warn!(%error, "can't record that this replica is confirmed");
        }
    }

    /// Updates the set of members that differ, and the finding about the state hash.
    fn note_answers(&self, mine: StateMark, answers: &Answers, replacements: u64) {
        let roster = self.raft.roster();
        let mut state = self.state();
        let (equal, different): (BTreeSet<NodeId>, BTreeSet<NodeId>) =
            answers.marks.keys().partition(|id| answers.marks[*id] == mine);
        if !answers.marks.is_empty() {
            self.metrics.comparisons.inc();
            verify::stamp(&self.metrics.last_comparison);
        }
        if !equal.is_empty() {
            state.compared_index = Some(mine.index);
        }
        let still_differs =
            |id: &NodeId| roster.members.contains_key(id) && !equal.contains(id) && !answers.quarantined.contains(id);
        state.differing.retain(still_differs);
        state.differing.extend(&different);
        if let Some(revision) = different.iter().map(|id| answers.marks[id].revision).max() {
            self.fault.note_differing(revision);
        }
        let me = (!self.raft.copy_marker().is_set()).then(|| self.raft.id());
        let supporters = equal.iter().copied().filter(|id| !answers.is_unfit(*id)).chain(me).collect();
        let is_disputed = !state.differing.is_empty() && !is_majority(&roster, &supporters);
        self.step(&mut state, Event::Compared { is_disputed });
        if is_disputed && self.condition().finding().is_none() && !different.is_empty() {
            let names = self.names(&different).join(", ");
            let reason = format!("the state hash at log index {} differs from that of {names}", mine.index);
            let may_repair = self.config.repairs;
            self.step(&mut state, Event::Found { replacements, finding: Finding::Hash, reason, may_repair });
        }
    }

    /// Records the members that outvoted this replica in the difference report, and returns their names.
    pub(in crate::node::verify) fn set_majority(&self, majority: &BTreeSet<NodeId>) -> String {
        let names = self.names(majority);
        self.state().report.get_or_insert_default().witnesses = majority.iter().copied().zip(names.clone()).collect();
        names.join(",")
    }
}

/// Whether a group of members that agree is large enough to outvote a replica.
pub(super) fn is_majority(roster: &Roster, group: &BTreeSet<NodeId>) -> bool {
    let has_most_of = |voters: &BTreeSet<NodeId>| 2 * voters.intersection(group).count() > voters.len();
    group.len() >= 2 && has_most_of(&roster.voters) && roster.leaving_voters.iter().all(has_most_of)
}

/// The members that gave each answer.
pub(super) fn groups<T: Ord>(answers: impl IntoIterator<Item = (NodeId, T)>) -> BTreeMap<T, BTreeSet<NodeId>> {
    let mut groups: BTreeMap<T, BTreeSet<NodeId>> = BTreeMap::new();
    for (id, answer) in answers {
        groups.entry(answer).or_default().insert(id);
    }
    groups
}

/// The members that outvote a replica with this finding and mark. `healthy` has the marks of the other members at the
/// same log position, except those of members that are in doubt themselves.
///
/// A group of agreeing members can outvote a replica only if it has at least two members and a majority of the voters.
/// So a replica that agrees with a majority is never outvoted, and neither is a replica of a two-member cluster.
pub(in crate::node::verify) fn outvoting_majority(
    roster: &Roster,
    finding: &Finding,
    mine: StateMark,
    healthy: impl IntoIterator<Item = (NodeId, StateMark)>,
) -> Option<BTreeSet<NodeId>> {
    groups(healthy).into_iter().find_map(|(theirs, mut group)| {
        match finding {
            _ if theirs != mine => {}
            Finding::Hash => return None,
            Finding::Keys(opposed) => group.retain(|id| opposed.contains(id)),
            Finding::Corrupt => {}
        }
        is_majority(roster, &group).then_some(group)
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::{LogIndex, Revision};

    fn ids(ids: &[u64]) -> BTreeSet<NodeId> {
        ids.iter().copied().map(NodeId::new).collect()
    }

    fn roster(voters: &[u64]) -> Roster {
        Roster { position: None, committed: true, members: BTreeMap::new(), voters: ids(voters), leaving_voters: None }
    }

    /// The verdict on member 1, whose hash is 0.
    fn verdict(roster: &Roster, finding: &Finding, others: &[(u64, u128)]) -> Option<BTreeSet<NodeId>> {
        let mark =
            |hash| StateMark { index: LogIndex::ZERO, revision: Revision::ZERO, compacted: Revision::ZERO, hash };
        outvoting_majority(roster, finding, mark(0), others.iter().map(|(id, hash)| (NodeId::new(*id), mark(*hash))))
    }

    #[test]
    fn a_different_hash_is_outvoted_only_by_an_agreeing_majority() {
        let three = roster(&[1, 2, 3]);
        let five = roster(&[1, 2, 3, 4, 5]);
        let hash = Finding::Hash;
        assert_eq!(verdict(&three, &hash, &[(2, 7), (3, 7)]), Some(ids(&[2, 3])));
        assert_eq!(verdict(&three, &hash, &[(2, 7), (3, 8)]), None, "all three differ");
        assert_eq!(verdict(&three, &hash, &[(2, 7)]), None, "one is down or in doubt");
        assert_eq!(verdict(&three, &hash, &[(2, 0), (3, 0)]), None, "they agree with it");
        assert_eq!(verdict(&five, &hash, &[(2, 7), (3, 7)]), None);
        assert_eq!(verdict(&five, &hash, &[(2, 7), (3, 7), (4, 0), (5, 7)]), Some(ids(&[2, 3, 5])));
    }

    #[test]
    fn one_member_never_outvotes_another() {
        for finding in [Finding::Hash, Finding::Corrupt, Finding::Keys(ids(&[2]))] {
            assert_eq!(verdict(&roster(&[1, 2]), &finding, &[(2, 7)]), None);
            assert_eq!(verdict(&roster(&[2]), &finding, &[(2, 7)]), None, "not even a learner");
        }
    }

    #[test]
    fn learners_do_not_make_a_majority_but_can_be_outvoted() {
        assert_eq!(verdict(&roster(&[1, 2]), &Finding::Hash, &[(2, 7), (8, 7), (9, 7)]), None);
        assert_eq!(verdict(&roster(&[2, 3]), &Finding::Hash, &[(2, 7), (3, 7)]), Some(ids(&[2, 3])));
    }

    #[test]
    fn a_joint_membership_needs_both_majorities() {
        let joint = Roster { leaving_voters: Some(ids(&[1, 2, 4])), ..roster(&[1, 2, 3]) };
        assert_eq!(verdict(&joint, &Finding::Hash, &[(2, 7), (3, 7)]), None);
        assert!(verdict(&joint, &Finding::Hash, &[(2, 7), (3, 7), (4, 7)]).is_some());
    }

    #[test]
    fn a_replica_fault_without_a_hash_mismatch_also_needs_a_healthy_majority_to_confirm_it() {
        let three = roster(&[1, 2, 3]);
        assert_eq!(verdict(&three, &Finding::Corrupt, &[(2, 0), (3, 0)]), Some(ids(&[2, 3])));
        assert_eq!(verdict(&three, &Finding::Corrupt, &[(2, 0)]), None);
        assert_eq!(verdict(&three, &Finding::Keys(ids(&[2, 3])), &[(2, 0), (3, 0)]), Some(ids(&[2, 3])));
        assert_eq!(verdict(&three, &Finding::Keys(ids(&[2])), &[(2, 0), (3, 0)]), None, "3 was not compared");
    }
}
