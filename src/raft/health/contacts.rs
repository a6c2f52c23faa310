//! One record for each member: whether calls succeed in each direction, its round trip, and its health report. Pacing,
//! timeouts, elections, grants and the witness all read it.
//!
//! TCP doubles its pause after each lost retransmission. A call that was in flight during a cut therefore stays stuck
//! after it for up to as long as the cut lasted. Such a call is *stranded* if its member has responded to nothing for
//! [`Timers::failover_silence`], then responds to another call, and this one does not end within a heartbeat interval.
//! A call that is merely slow is not stranded, because heartbeats or `WatchLeader` calls get responses meanwhile.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;

use crate::clock::{self, Instant};
use crate::latest_value;
use crate::raft::config::Timers;
use crate::raft::health::report::{DiskHealth, HealthReport};
use crate::raft::pacing::RecentMin;
use crate::raft::types::Vote;
use crate::types::NodeId;

/// A response is overdue after this many round trips, which also cover a new connection.
pub(in crate::raft) const OVERDUE_ROUND_TRIPS: u32 = 3;

/// The round trips that this node's requests wait for. Each is zero until it is measured.
#[derive(Debug, Clone, Copy, Default)]
pub(in crate::raft) struct Distances {
    pub(in crate::raft) leader: Duration,
    /// The longest to the nearest quorum, the leader and the readers with a grant.
    pub(in crate::raft) quorum: Duration,
    pub(in crate::raft) farthest: Duration,
    /// The shortest recent flush of the local log, which is the estimate for the other members' too.
    pub(in crate::raft) flush: Duration,
}

/// The results of the last tick of `health::monitor`.
#[derive(Debug, Clone, Copy, Default)]
pub(in crate::raft) struct OwnHealth {
    pub(in crate::raft) distances: Distances,
    /// A member whose log reaches this index is caught up.
    pub(in crate::raft) due_index: u64,
    /// Whether this node can't lead well, and another voter could.
    pub(in crate::raft) is_unfit: bool,
    pub(in crate::raft) is_disk_hanging: bool,
    /// The leadership that this node yields.
    pub(in crate::raft) yielding: Option<Vote>,
}

/// The records of the other members and of this node. Clones share their state.
#[derive(Clone, Default)]
pub(in crate::raft) struct Contacts(Arc<ContactState>);

#[derive(Default)]
struct ContactState {
    timers: Timers,
    /// Waiters are woken only when a member responds after a silence.
    members: latest_value::Sender<BTreeMap<NodeId, Contact>>,
    /// Whether this node leads, and yields or has no quorum that responds (`quorum`).
    is_quorum_silent: latest_value::Sender<bool>,
    own: Mutex<(OwnHealth, HealthReport)>,
    #[cfg(test)]
    fixed_rtt: Mutex<Option<Duration>>,
}

#[derive(Clone, Default)]
struct Contact {
    /// The last response.
    last: Option<Instant>,
    /// The first response after the last silence.
    resumed: Option<Instant>,
    /// The last response that took less than the shortest election timeout.
    last_timely: Option<Instant>,
    /// When its last probe arrived here.
    called: Option<Instant>,
    /// When a forwarded request last waited for it.
    awaited: Option<Instant>,
    /// When it last failed to confirm a read in time.
    missed_read: Option<Instant>,
    /// When it last reported that it yields the leadership.
    yielded: Option<Instant>,
    /// Whether it responds to probes, but the last connection check has failed.
    blocks_connections: bool,
    /// The consecutive failed checks since the other voters last had that fault too.
    failed_checks: u32,
    rtt: RecentMin,
    /// The round trip of probes. It rises at once, and falls slowly.
    peak_rtt: Option<Duration>,
    /// When it last responded to a probe.
    probed: Option<Instant>,
    report: Option<HealthReport>,
}

impl Contacts {
    pub(in crate::raft) fn new(timers: Timers) -> Self {
        Self(Arc::new(ContactState { timers, ..ContactState::default() }))
    }

    pub(in crate::raft) fn timers(&self) -> Timers {
        self.0.timers
    }

    fn read<T>(&self, id: NodeId, field: impl FnOnce(&Contact) -> Option<T>) -> Option<T> {
        self.0.members.borrow().get(&id).and_then(field)
    }

    /// Changes a record without waking a waiter. A node that has never responded has none.
    fn update(&self, id: NodeId, change: impl FnOnce(&mut Contact)) {
        self.0.members.send_if_modified(|members| {
            if let Some(contact) = members.get_mut(&id) {
                change(contact);
            }
            false
        });
    }

    fn is_recent(&self, at: Option<Instant>) -> bool {
        at.is_some_and(|at| at.elapsed() < self.0.timers.failover_silence())
    }

    /// Records a response of a member.
    pub(in crate::raft) fn responded(&self, id: NodeId, took: Duration) {
        self.0.members.send_if_modified(|members| {
            let contact = members.entry(id).or_default();
            let now = clock::now();
            let was_silent = !self.is_recent(contact.last.replace(now));
            if was_silent {
                contact.resumed = Some(now);
            }
            if took < self.0.timers.election_min {
                contact.last_timely = Some(now);
            }
            contact.rtt.record(took);
            was_silent
        });
    }

    /// Records the response to a probe. A member that does not know this node yet sends no report.
    pub(in crate::raft) fn probed(&self, id: NodeId, took: Duration, report: Option<HealthReport>) {
        self.responded(id, took);
        self.update(id, |contact| {
            contact.peak_rtt = Some(took.max(contact.peak_rtt.unwrap_or_default() * 3 / 4));
            contact.probed = Some(clock::now());
            contact.report = report;
        });
    }

    pub(in crate::raft) fn note_call(&self, id: NodeId) {
        self.update(id, |contact| contact.called = Some(clock::now()));
    }

    pub(super) fn note_awaited(&self, id: NodeId) {
        self.update(id, |contact| contact.awaited = Some(clock::now()));
    }

    pub(super) fn is_awaited(&self, id: NodeId) -> bool {
        self.is_recent(self.read(id, |contact| contact.awaited))
    }

    pub(in crate::raft) fn note_connection_check(&self, id: NodeId, has_failed: bool) {
        self.update(id, |contact| {
            contact.blocks_connections = has_failed;
            contact.failed_checks = if has_failed { contact.failed_checks.saturating_add(1) } else { 0 };
        });
    }

    pub(in crate::raft) fn reset_failed_checks(&self, id: NodeId) {
        self.update(id, |contact| contact.failed_checks = 0);
    }

    pub(in crate::raft) fn failed_checks(&self, id: NodeId) -> u32 {
        self.read(id, |contact| Some(contact.failed_checks)).unwrap_or(0)
    }

    pub(in crate::raft) fn blocks_connections(&self, id: NodeId) -> bool {
        self.read(id, |contact| Some(contact.blocks_connections)).unwrap_or(false)
    }

    pub(in crate::raft) fn note_yield(&self, id: NodeId) {
        self.update(id, |contact| contact.yielded = Some(clock::now()));
    }

    pub(in crate::raft) fn has_yielded_within(&self, id: NodeId, span: Duration) -> bool {
        self.read(id, |contact| contact.yielded).is_some_and(|at| at.elapsed() < span)
    }

    pub(in crate::raft) fn note_missed_read(&self, id: NodeId) {
        self.update(id, |contact| contact.missed_read = Some(clock::now()));
    }

    /// When a member failed to confirm a read in time, if that was recent.
    pub(in crate::raft) fn missed_read(&self, id: NodeId) -> Option<Instant> {
        self.read(id, |contact| contact.missed_read).filter(|at| at.elapsed() < self.0.timers.leader_silence())
    }

    pub(super) fn last_response(&self, id: NodeId) -> Option<Instant> {
        self.read(id, |contact| contact.last)
    }

    pub(super) fn has_responded_within(&self, id: NodeId, span: Duration) -> bool {
        self.last_response(id).is_some_and(|last| last.elapsed() < span)
    }

    pub(in crate::raft) fn responds_in_time(&self, id: NodeId) -> bool {
        self.is_recent(self.read(id, |contact| contact.last_timely))
    }

    pub(in crate::raft) fn responds_to_probes(&self, id: NodeId) -> bool {
        self.is_recent(self.read(id, |contact| contact.probed))
    }

    pub(in crate::raft) fn is_called_by(&self, id: NodeId) -> bool {
        self.is_recent(self.read(id, |contact| contact.called))
    }

    /// The shortest recent round trip to a member.
    pub(in crate::raft) fn rtt(&self, id: NodeId) -> Option<Duration> {
        #[cfg(test)]
        if let Some(rtt) = *self.0.fixed_rtt.lock() {
            return Some(rtt);
        }
        self.read(id, |contact| contact.rtt.get())
    }

    /// The longest recent round trip to a member. It follows a slower link at once, and one stall has a limited effect.
    pub(in crate::raft) fn peak_rtt(&self, id: NodeId) -> Option<Duration> {
        let peak = self.read(id, |contact| contact.peak_rtt);
        peak.map(|peak| peak.min(self.0.timers.election_min / 2)).max(self.rtt(id))
    }

    /// Replaces the measurements, so that a test does not depend on the machine's load.
    #[cfg(test)]
    pub(in crate::raft) fn fix_rtt(&self, rtt: Duration) {
        *self.0.fixed_rtt.lock() = Some(rtt);
    }

    /// The timeout of a heartbeat, a ping or a pre-vote. It is short so that a network cut delays the next one little.
    pub(in crate::raft) fn call_timeout(&self, id: NodeId) -> Duration {
        self.read(id, |contact| contact.peak_rtt).map_or(self.0.timers.election_min, |rtt| self.overdue_after(rtt))
    }

    /// The time after which a commit counts as slow.
    pub(in crate::raft) fn commit_timeout(&self) -> Duration {
        self.overdue_after(self.distances().quorum)
    }

    fn overdue_after(&self, rtt: Duration) -> Duration {
        (rtt * OVERDUE_ROUND_TRIPS).min(self.0.timers.election_min).max(self.0.timers.heartbeat)
    }

    /// The last report of a member, if it is recent.
    pub(in crate::raft) fn report(&self, id: NodeId) -> Option<HealthReport> {
        self.read_report(id, |report| Some(report.clone()))
    }

    fn read_report<T>(&self, id: NodeId, field: impl FnOnce(&HealthReport) -> Option<T>) -> Option<T> {
        self.read(id, |contact| contact.report.as_ref().filter(|_| self.is_recent(contact.probed)).and_then(field))
    }

    /// The round trip that another member has measured; `None` if its calls or connection checks fail.
    pub(in crate::raft) fn reported_rtt(&self, from: NodeId, to: NodeId) -> Option<Duration> {
        self.read_report(from, |report| report.rtts.get(&to).copied().filter(|_| !report.unconnectable.contains(&to)))
    }

    pub(in crate::raft) fn has_fast_disk(&self, id: NodeId) -> bool {
        self.read_report(id, |report| Some(report.disk)) == Some(DiskHealth::Fast)
    }

    /// Whether a member's disk has stalled while this node's is fast.
    pub(in crate::raft) fn has_worse_disk(&self, id: NodeId) -> bool {
        self.report(id).is_some_and(|report| report.disk == DiskHealth::Stalled) && self.own_disk() == DiskHealth::Fast
    }

    pub(in crate::raft) fn own_disk(&self) -> DiskHealth {
        self.0.own.lock().1.disk
    }

    pub(in crate::raft) fn set_own(&self, health: OwnHealth, report: HealthReport) {
        *self.0.own.lock() = (health, report);
    }

    pub(in crate::raft) fn own_health(&self) -> OwnHealth {
        self.0.own.lock().0
    }

    pub(in crate::raft) fn own_report(&self) -> HealthReport {
        self.0.own.lock().1.clone()
    }

    pub(in crate::raft) fn distances(&self) -> Distances {
        #[cfg(test)]
        if let Some(rtt) = *self.0.fixed_rtt.lock() {
            return Distances { leader: rtt, quorum: rtt, farthest: rtt, flush: Duration::ZERO };
        }
        self.own_health().distances
    }

    /// Returns once a call to a member that has waited since `since` is stranded.
    pub(in crate::raft) async fn stranded(&self, id: NodeId, since: Instant) {
        // A call sent shortly before the member responded again is not stranded: TCP retransmits it soon.
        let earliest = since + self.0.timers.failover_silence() / 2;
        let mut members = self.0.members.subscribe();
        loop {
            let resumed = members.borrow_and_update().get(&id).and_then(|contact| contact.resumed);
            if let Some(resumed) = resumed.filter(|resumed| *resumed >= earliest) {
                return tokio::time::sleep_until(resumed + self.commit_timeout()).await;
            }
            if members.changed().await.is_err() {
                return std::future::pending().await;
            }
        }
    }

    pub(in crate::raft) fn is_quorum_silent(&self) -> bool {
        *self.0.is_quorum_silent.borrow()
    }

    /// Returns once [`Self::is_quorum_silent`] holds.
    pub(in crate::raft) async fn quorum_silent(&self) {
        // Can't fail: `self` holds the sender.
        let _ = self.0.is_quorum_silent.subscribe().wait_for(|is_silent| *is_silent).await;
    }

    /// Returns whether the value changed.
    pub(super) fn set_quorum_silent(&self, is_silent: bool) -> bool {
        self.0.is_quorum_silent.send_if_modified(|known| std::mem::replace(known, is_silent) != is_silent)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MEMBER: NodeId = NodeId::new(2);

    /// The time at which a call sent at `sent` counts as stranded, if the member answers other calls at the times in
    /// `responses`. All times are in milliseconds.
    async fn stranded_at(sent: u64, responses: &[u64]) -> Option<u128> {
        let contacts = Contacts::default();
        let began = clock::now();
        let at = |millis| began + Duration::from_millis(millis);
        let respond = async {
            for millis in responses {
                tokio::time::sleep_until(at(*millis)).await;
                contacts.responded(MEMBER, Duration::ZERO);
            }
            tokio::time::sleep(Duration::from_secs(10)).await;
        };
        tokio::select! {
            biased;
            () = contacts.stranded(MEMBER, at(sent)) => Some(began.elapsed().as_millis()),
            () = respond => None,
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_call_is_presumed_lost_only_if_it_was_pending_throughout_an_outage_that_has_ended() {
        assert_eq!(stranded_at(50, &[0, 1_450, 1_500]).await, Some(1_550));
        assert_eq!(stranded_at(50, &[0, 600, 1_200, 1_800]).await, None, "it is only slow");
        assert_eq!(stranded_at(1_400, &[0, 1_450]).await, None, "it was sent at the end of the cut");
        assert_eq!(stranded_at(50, &[0]).await, None, "the cut lasts");
    }
}
