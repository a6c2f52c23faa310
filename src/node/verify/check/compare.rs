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

use super::verdict;
use crate::clock::{self, Instant};
use crate::host;
use crate::node::alarms::{AlarmSource, Board};
use crate::node::verify::messages::{Request, Response};
use crate::node::verify::{Verifier, metrics};
use crate::raft::StateMark;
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
        match verdict::outvoting_majority(&self.raft.roster(), &finding, mine, answers.votes()) {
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
        let equal = verdict::groups(answers.votes()).remove(&mine).unwrap_or_default();
        if raft.copy_marker().is_set()
            && (is_unanimous || verdict::is_majority(&roster, &equal))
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
            metrics::stamp(&self.metrics.last_comparison);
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
        let is_disputed = !state.differing.is_empty() && !verdict::is_majority(&roster, &supporters);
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
