//! What this node keeps in memory about the witness.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use parking_lot::Mutex;

use super::objects::WitnessStores;
use super::record::{Record, WitnessError, WitnessLocation, WitnessReport};
use super::series::Series;
use crate::clock::{self, Instant};
use crate::latest_value;
use crate::raft::peer::wire::VoteRequest;
use crate::raft::types::{LeaderId, LogId, StoredMembership};
use crate::types::{LogPosition, NodeId};

/// A member counts as stopping for this long after its last notice. By then it counts as silent.
const NOTICE_AGE_MAX: Duration = Duration::from_secs(2);

type Reports = BTreeMap<NodeId, WitnessReport>;

/// An engagement that this node has written as leader, and under which it answers for the witness (W3).
#[derive(Debug, Clone)]
pub(super) struct Engagement {
    pub(super) witness: NodeId,
    pub(super) leader: LeaderId,
    pub(super) replicas: BTreeSet<NodeId>,
    /// The last entry that all of `replicas` have flushed.
    pub(super) flushed: Option<LogId>,
}

/// How far a planned stop of this node has come.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(in crate::raft) enum StopPhase {
    #[default]
    Running,
    Requested,
    /// The leader no longer needs this node, or can't do without it.
    Allowed,
}

#[derive(Default)]
pub(in crate::raft) struct WitnessState {
    pub(in crate::raft) stores: latest_value::Sender<Option<Arc<dyn WitnessStores>>>,
    pub(in crate::raft) stop: latest_value::Sender<StopPhase>,
    /// When the last round of reports began, its witness, and its result. The lock is held during a round.
    pub(in crate::raft) last_reports: tokio::sync::Mutex<Option<(Instant, NodeId, Reports)>>,
    /// The witness of the membership. `task` owns the series.
    pub(super) series: Mutex<(NodeId, Weak<Series>)>,
    pub(super) engagement: latest_value::Sender<Option<Engagement>>,
    /// The last campaign of this node in which each data voter has granted its vote.
    pub(super) voters: latest_value::Sender<BTreeMap<NodeId, LeaderId>>,
    /// The witness that last voted for this node, and the record of that vote.
    pub(super) granted_vote: Mutex<Option<(NodeId, Record)>>,
    /// The floor whose loss the operator has accepted.
    pub(in crate::raft) ignored_floor: OnceLock<LogPosition>,
    /// Whether this member needs a leader, and a rollback keeps it from asking for the vote.
    pub(in crate::raft) is_barred: AtomicBool,
    /// The last notice of each member that is stopping, and whether it may stop.
    stop_notices: Mutex<BTreeMap<NodeId, (Instant, bool)>>,
}

impl WitnessState {
    pub(in crate::raft) fn open(&self, location: WitnessLocation) -> Result<Series, String> {
        Ok(Series::new(location, self.stores.borrow().clone().ok_or("the member is starting")?))
    }

    pub(in crate::raft) async fn check(&self, location: WitnessLocation) -> Result<(), String> {
        self.open(location)?.check().await
    }

    /// Whether the store can be read and written now. Also updates [`Self::report`].
    pub(in crate::raft) async fn probe(&self, witness: NodeId) -> bool {
        let Some(series) = self.series_of(witness) else { return false };
        series.probe().await.is_ok()
    }

    pub(super) fn series_of(&self, witness: NodeId) -> Option<Arc<Series>> {
        let (id, series) = &*self.series.lock();
        series.upgrade().filter(|_| *id == witness)
    }

    pub(in crate::raft) fn report(&self, witness: NodeId) -> WitnessReport {
        let report = self.series_of(witness).map(|series| series.report()).unwrap_or_default();
        let barred = self.is_barred.load(Ordering::Relaxed).then_some(WitnessError::RolledBack);
        WitnessReport { is_counted: self.engagement.borrow().is_some(), error: report.error.or(barred), ..report }
    }

    pub(in crate::raft) fn highest(&self, witness: NodeId) -> u64 {
        self.series_of(witness).map_or(0, |series| series.highest())
    }

    pub(super) fn ignores(&self, floor: LogPosition) -> bool {
        self.ignored_floor.get() == Some(&floor)
    }

    /// Whether the candidate's log ends below the floor, or the floor is about to be read. Such a candidate could win
    /// only if voters were rolled back, or if a copy of a member has led.
    pub(in crate::raft) fn is_below_floor(&self, request: &VoteRequest) -> bool {
        let Some(series) = self.series.lock().1.upgrade() else { return false };
        // The target of a transfer has the whole log of a leader.
        if series.awaits_first_read() && !request.leadership_transfer {
            return true;
        }
        let floor = series.cached().filter(|newest| !newest.record.is_fenced()).and_then(|newest| newest.record.floor);
        request.last_log_id < floor.filter(|floor| !self.ignores(*floor)).map(LogId::from)
    }

    /// [`Self::is_below_floor`], also before this node has begun to read the witness of `membership`.
    pub(in crate::raft) fn bars_vote(&self, request: &VoteRequest, membership: &StoredMembership) -> bool {
        WitnessLocation::of(membership).is_some_and(|(witness, _)| self.series_of(witness).is_none())
            || self.is_below_floor(request)
    }

    /// Whether the newest record that this node has seen is an engagement.
    pub(in crate::raft) fn is_known_engaged(&self) -> bool {
        self.series
            .lock()
            .1
            .upgrade()
            .and_then(|series| series.cached())
            .is_some_and(|newest| newest.record.is_engaged() && !newest.record.is_fenced())
    }

    pub(super) fn start_counting(&self, engagement: Engagement) {
        self.engagement.send_replace(Some(engagement));
    }

    pub(super) fn stop_counting(&self) {
        self.engagement.send_if_modified(|current| current.take().is_some());
    }

    /// Records that `voter` has granted this node its vote.
    pub(in crate::raft) fn note_voter(&self, candidate: LeaderId, voter: NodeId) {
        self.voters.send_modify(|votes| {
            let known = votes.entry(voter).or_insert(candidate);
            *known = candidate.max(*known);
        });
    }

    /// The replicas of the engagement that is counted; empty if there is none.
    pub(in crate::raft) fn counted_replicas(&self) -> BTreeSet<NodeId> {
        self.engagement.borrow().as_ref().map(|engagement| engagement.replicas.clone()).unwrap_or_default()
    }

    /// The witness, if it confirms `leader` because all its replicas are among `members` (W6).
    pub(in crate::raft) fn confirms(&self, leader: LeaderId, members: &BTreeSet<NodeId>) -> Option<NodeId> {
        let engagement = self.engagement.borrow();
        let engagement = engagement.as_ref().filter(|engagement| engagement.leader == leader)?;
        engagement.replicas.is_subset(members).then_some(engagement.witness)
    }

    /// Records that a member is about to stop. Returns whether it may.
    pub(in crate::raft) fn note_stop(&self, member: NodeId) -> bool {
        let mut notices = self.stop_notices.lock();
        notices.retain(|_, (at, _)| at.elapsed() < NOTICE_AGE_MAX);
        let may_stop = notices.get(&member).is_some_and(|(_, may_stop)| *may_stop);
        notices.insert(member, (clock::now(), may_stop));
        may_stop
    }

    pub(super) fn stopping_members(&self) -> BTreeSet<NodeId> {
        let mut notices = self.stop_notices.lock();
        notices.retain(|_, (at, _)| at.elapsed() < NOTICE_AGE_MAX);
        notices.keys().copied().collect()
    }

    pub(super) fn allow_stop(&self, member: NodeId) {
        self.stop_notices.lock().entry(member).and_modify(|(_, may_stop)| *may_stop = true);
    }
}
