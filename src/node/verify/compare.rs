//! Compares the state hash with the other members at equal log positions, and quarantines this replica if it is
//! outvoted.
//!
//! A member asks about an entry that it applied a moment ago, so that the others have most likely applied it too. A
//! member that lags asks the others about its own position. Hashes that have diverged never become equal again, so
//! comparing only some positions finds every difference.

use std::collections::{BTreeMap, BTreeSet};
use std::mem::discriminant;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;

use super::messages::{Request, Response};
use super::verdict::{self, Finding, FindingKind};
use super::{DifferenceReport, ScrubSpeed, State, Verifier, metrics};
use crate::clock::{self, Instant};
use crate::host;
use crate::node::alarms::{AlarmSource, Board};
use crate::raft::{IntegrityStatus, StateMark};
use crate::types::{LogIndex, NodeId};

/// How often the alarms are updated, and a suspect replica is compared again.
const TICK: Duration = Duration::from_secs(1);

/// The time between picking a log position and asking for it, in heartbeat intervals. A commit is announced within one.
const SETTLE_HEARTBEATS: u32 = 2;

/// What the other members have answered about one log position.
#[derive(Default)]
pub(super) struct Answers {
    marks: BTreeMap<NodeId, StateMark>,
    /// The members that have found a fault in their own replica, or whose replica is an unconfirmed copy.
    unhealthy: BTreeSet<NodeId>,
    quarantined: BTreeSet<NodeId>,
}

impl Answers {
    pub(super) fn of(index: LogIndex, responses: Vec<(NodeId, Option<Response>)>) -> Self {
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
    pub(super) fn is_unfit(&self, id: NodeId) -> bool {
        self.unhealthy.contains(&id) || self.quarantined.contains(&id)
    }

    /// The state marks of the healthy members, which alone can outvote a replica.
    pub(super) fn votes(&self) -> impl Iterator<Item = (NodeId, StateMark)> {
        self.marks.iter().map(|(id, mark)| (*id, *mark)).filter(|(id, _)| !self.is_unfit(*id))
    }
}

impl Verifier {
    pub(super) async fn compare_regularly(self: Arc<Self>, board: Board) {
        let tick = self.config.compare_interval.map_or(TICK, |interval| interval.min(TICK));
        let mut compared_at = None::<Instant>;
        let mut recorded = self.state().differing.clone();
        loop {
            let status = self.raft.integrity().status();
            let is_due = self
                .config
                .compare_interval
                .is_some_and(|interval| compared_at.is_none_or(|at| at.elapsed() >= interval));
            let is_wanted = {
                let mut state = self.state();
                state.finding.take_if(|finding| finding.replacements != status.replacements);
                std::mem::take(&mut state.wants_comparison) || state.finding.is_some() || !state.differing.is_empty()
            };
            if (is_due || is_wanted || self.raft.copy_marker().is_set()) && !self.is_fenced() {
                compared_at = Some(clock::now());
                self.compare(&status).await;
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
                () = self.raft.integrity().wait_for(|now| now.replacements != status.replacements) => {}
            }
        }
    }

    /// Turns corruption that a read or a snapshot has met into a finding. It does not wait for a comparison, which
    /// takes long while a member is down.
    pub(super) async fn report_corruption(self: Arc<Self>) {
        let mut seen = IntegrityStatus::default();
        loop {
            let reason = self.raft.integrity().next_corruption(&mut seen).await;
            self.report_finding(FindingKind::Corrupt, seen.replacements, reason);
        }
    }

    /// Saves which members' hashes differ from this replica's, because they may be down after this node restarts.
    async fn record_dispute(&self, recorded: &mut BTreeSet<NodeId>) {
        let is_disputed = self.raft.integrity().status().is_disputed;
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
    pub(super) fn report_finding(&self, kind: FindingKind, replacements: u64, reason: String) {
        self.note_finding(&mut self.state(), Finding { kind, replacements }, reason);
        self.wake_comparison.notify_one();
    }

    fn note_finding(&self, state: &mut State, finding: Finding, reason: String) {
        let status = self.raft.integrity().status();
        if status.ignores_findings() || status.replacements != finding.replacements {
            return;
        }
        let is_new =
            state.finding.as_ref().is_none_or(|known| discriminant(&known.kind) != discriminant(&finding.kind));
        let is_proved = finding.kind == FindingKind::Corrupt;
        state.finding = Some(finding);
        if is_new {
            tracing::error!(reason, "replica verification found a difference");
            self.metrics.differences.inc();
            let mark = self.raft.integrity().newest_mark();
            let (log_index, revision) = mark.map(|mark| (mark.index, mark.revision)).unwrap_or_default();
            let detected_at = clock::wall();
            state.report = Some(DifferenceReport { detected_at, log_index, revision, reason, ..Default::default() });
            state.needs_narrowing = true;
            state.needs_self_check = !is_proved;
            self.wake_worker.notify_one();
        }
        // A broken state serves nothing anyway.
        if is_proved && (self.config.repairs || status.is_broken) {
            tracing::error!("this replica is corrupt; it is quarantined and will be refilled");
            self.fence(state);
        }
    }

    /// Compares the state hash with the other members once, and acts on the verdict.
    async fn compare(&self, status: &IntegrityStatus) {
        // A fault that the hash hides counts only if it was announced before this comparison. If two members find one
        // at the same time, one member then learns of the other's, and they are not both quarantined.
        let announced = self.state().finding.clone();
        let Some(mine) = self.raft.integrity().newest_mark() else { return };
        let shares_log = self.raft.watch_log_match();
        tokio::time::sleep((self.peers.timers.heartbeat * SETTLE_HEARTBEATS).min(TICK)).await;
        let ask = |id| async move { (id, self.ask(id, Request::Mark(mine.index)).await) };
        let answers = Answers::of(mine.index, join_all(self.others().into_iter().map(ask)).await);
        if self.raft.integrity().status().replacements != status.replacements || self.is_fenced() {
            return;
        }
        self.note_answers(mine, &answers, status.replacements);
        let Some(finding) = self.state().finding.clone() else { return self.confirm_copy(mine, &answers).await };
        let kind = if announced.is_some_and(|known| known.is_hidden()) { finding.kind } else { FindingKind::Hash };
        match verdict::witnesses(&self.raft.roster(), &kind, mine, answers.votes()) {
            // If the logs differ, this replica may have the only copy of acknowledged writes.
            Some(witnesses) if self.config.repairs && shares_log() => {
                let witnesses = self.set_witnesses(&witnesses);
                tracing::error!(
                    witnesses,
                    "this replica differs from the majority; it is quarantined and will be repaired"
                );
                self.fence(&mut self.state());
                self.record_quarantine().await;
            }
            Some(_) => {}
            None => self.request_self_check(),
        }
    }

    /// Requests a scrub of this replica. If no majority decides a mismatch, a scrub may still prove it corrupt.
    fn request_self_check(&self) {
        let mut state = self.state();
        if std::mem::take(&mut state.needs_self_check) {
            // A scrub in progress is restarted, because it may have skipped the check of the key index.
            state.requested = Some(ScrubSpeed::Full);
            state.pending = Some(ScrubSpeed::Full);
            self.wake_worker.notify_one();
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
            state.last_differing = Some((clock::now(), revision));
        }
        let me = (!self.raft.copy_marker().is_set()).then(|| self.raft.id());
        let supporters = equal.iter().copied().filter(|id| !answers.is_unfit(*id)).chain(me).collect();
        let is_disputed = !state.differing.is_empty() && !verdict::is_majority(&roster, &supporters);
        self.raft.integrity().set_disputed(is_disputed);
        if !is_disputed {
            state.finding.take_if(|finding| finding.kind == FindingKind::Hash);
        } else if state.finding.is_none() && !different.is_empty() {
            let names = self.names(&different).join(", ");
            let reason = format!("the state hash at log index {} differs from that of {names}", mine.index);
            self.note_finding(&mut state, Finding { kind: FindingKind::Hash, replacements }, reason);
        }
    }

    /// Records the members that outvoted this replica in the difference report, and returns their names.
    pub(super) fn set_witnesses(&self, witnesses: &BTreeSet<NodeId>) -> String {
        let names = self.names(witnesses);
        self.state().report.get_or_insert_default().witnesses = witnesses.iter().copied().zip(names.clone()).collect();
        names.join(",")
    }

    /// Stops serving, and starts the repair.
    fn fence(&self, state: &mut State) {
        self.raft.integrity().set_quarantined(true);
        state.served_wrong = self.raft.reader().applied().revision;
        self.metrics.quarantined.set(1);
        self.wake_worker.notify_one();
    }

    /// Keeps the quarantine, if there is one, across a restart.
    pub(super) async fn record_quarantine(&self) {
        if let Err(error) = self.save_marker().await {
            tracing::error!(%error, "can't record the quarantine; do not restart this node before it is repaired");
        }
    }
}
