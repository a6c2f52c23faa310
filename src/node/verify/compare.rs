//! Compares the state hash with the other members at equal log positions, and quarantines this replica if it stands alone.
//!
//! A member asks about an entry that it applied a moment ago, so that the others have most likely applied it too. A
//! member that lags asks the others about its own position. Different hashes never become equal again, so a sample finds
//! every difference.

use std::collections::{BTreeMap, BTreeSet};
use std::mem::discriminant;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;

use super::messages::{Request, Response};
use super::verdict::{self, Finding, FindingKind};
use super::{DifferenceReport, State, Verifier, metrics};
use crate::clock::{self, Instant};
use crate::node::alarms::{AlarmSource, Board};
use crate::raft::{IntegrityStatus, StateMark};
use crate::types::{LogIndex, NodeId};

/// How often the alarms are updated, and a replica in doubt is judged.
const TICK: Duration = Duration::from_secs(1);

/// The time between picking a log position and asking for it, in heartbeat intervals. A commit is announced within one.
const SETTLE_HEARTBEATS: u32 = 2;

/// What the other members have answered about one log position.
#[derive(Default)]
struct Answers {
    marks: BTreeMap<NodeId, StateMark>,
    /// Those that have found a fault in their own replica.
    unhealthy: BTreeSet<NodeId>,
    quarantined: BTreeSet<NodeId>,
}

impl Verifier {
    pub(super) async fn compare_regularly(self: Arc<Self>, board: Board) {
        let tick = self.config.compare_interval.map_or(TICK, |interval| interval.min(TICK));
        let (mut compared_at, mut mismatches) = (None::<Instant>, 0);
        loop {
            let status = self.raft.integrity().status();
            if std::mem::replace(&mut mismatches, status.snapshot_mismatches) < status.snapshot_mismatches {
                let reason = "a snapshot failed because the stored records do not add up to the state hash";
                self.doubt(FindingKind::Corrupt, status.replacements, reason.to_owned());
            }
            let is_due = self
                .config
                .compare_interval
                .is_some_and(|interval| compared_at.is_none_or(|at| at.elapsed() >= interval));
            let is_wanted = {
                let mut state = self.state();
                state.finding.take_if(|finding| finding.replacements != status.replacements);
                std::mem::take(&mut state.wants_comparison) || state.finding.is_some() || !state.differing.is_empty()
            };
            if (is_due || is_wanted) && !status.is_fenced {
                compared_at = Some(clock::now());
                self.compare(&status).await;
                self.state().rounds += 1;
            }
            self.donor.expire_offers();
            self.forget_removed_evidence().await;
            board.update(AlarmSource::Verification, self.alarm_causes());
            let _ = tokio::time::timeout(tick, self.wake_comparison.notified()).await;
        }
    }

    /// Records a finding about the state that was current after `replacements` replacements, and has it judged.
    pub(super) fn doubt(&self, kind: FindingKind, replacements: u64, reason: String) {
        self.note_finding(&mut self.state(), Finding { kind, replacements }, reason);
        self.wake_comparison.notify_one();
    }

    fn note_finding(&self, state: &mut State, finding: Finding, reason: String) {
        let status = self.raft.integrity().status();
        if status.is_fenced || status.replacements != finding.replacements {
            return;
        }
        let is_new =
            state.finding.as_ref().is_none_or(|known| discriminant(&known.kind) != discriminant(&finding.kind));
        state.finding = Some(finding);
        if is_new {
            tracing::error!(reason, "replica verification found a difference");
            self.metrics.differences.inc();
            let mark = self.raft.integrity().newest_mark();
            let (log_index, revision) = mark.map(|mark| (mark.index, mark.revision)).unwrap_or_default();
            let detected_at = clock::wall();
            state.report = Some(DifferenceReport { detected_at, log_index, revision, reason, ..Default::default() });
            state.needs_narrowing = true;
            self.wake_worker.notify_one();
        }
    }

    /// One comparison, and the verdict that follows from it.
    async fn compare(&self, status: &IntegrityStatus) {
        // A finding must be visible to the others before they are asked. Of two members that find a fault at the same
        // time, one then learns of the other's, and they are not both quarantined.
        let announced = self.state().finding.clone();
        let Some(mine) = self.raft.integrity().newest_mark() else { return };
        tokio::time::sleep((self.transfers.timers.heartbeat * SETTLE_HEARTBEATS).min(TICK)).await;
        let answers = self.ask_for_marks(mine.index).await;
        if self.raft.integrity().status().replacements != status.replacements {
            return;
        }
        self.note_answers(mine, &answers, status.replacements);
        let Some(finding) = self.state().finding.clone() else { return };
        let kind = if announced.is_some_and(|known| known.is_hidden()) { finding.kind } else { FindingKind::Hash };
        let healthy = answers.marks.into_iter().filter(|(id, _)| !answers.unhealthy.contains(id));
        if self.config.repairs
            && let Some(witnesses) = verdict::witnesses(&self.raft.roster(), &kind, mine, healthy)
        {
            self.quarantine(&witnesses).await;
        }
    }

    async fn ask_for_marks(&self, index: LogIndex) -> Answers {
        let asked = self.others().into_iter().map(|id| async move { (id, self.ask(id, Request::Mark(index)).await) });
        let mut answers = Answers::default();
        for (id, response) in join_all(asked).await {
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

    /// Updates the set of members that differ, and the finding about the state hash.
    fn note_answers(&self, mine: StateMark, answers: &Answers, replacements: u64) {
        let (roster, mut state) = (self.raft.roster(), self.state());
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
        let supporters = equal.iter().copied().chain([self.raft.id()]).collect();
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

    /// Stops serving, records that on the disk, and starts the repair.
    async fn quarantine(&self, witnesses: &BTreeSet<NodeId>) {
        let names = self.names(witnesses);
        tracing::error!(
            witnesses = names.join(","),
            "this replica stands alone; it is quarantined and will be refilled"
        );
        {
            let mut state = self.state();
            state.report.get_or_insert_default().witnesses = witnesses.iter().copied().zip(names).collect();
            self.raft.integrity().set_fenced(true);
        }
        self.metrics.quarantined.set(1);
        self.wake_worker.notify_one();
        if let Err(error) = self.save_marker().await {
            tracing::error!(%error, "can't record the quarantine; do not restart this node before it is repaired");
        }
    }
}
