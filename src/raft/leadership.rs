//! Tracks the current leader as this node sees it.
//!
//! In openraft, a leader that has lost its quorum considers itself leader until it hears of a successor. Here it counts
//! as no leader, once `health::quorum` has decided so.
//!
//! The result is a hint, not a proof: another member may be the leader by now.

use std::sync::Arc;
use std::time::Duration;

use openraft::async_runtime::watch::WatchReceiver;
use openraft::metrics::RaftServerMetrics;
use openraft::type_config::alias::WatchReceiverOf;
use parking_lot::Mutex;
use prometheus_client::metrics::counter::Counter;

use super::election::detector::FailureDetector;
use super::health::quorum::{LeaderFacts, Outage};
use super::membership::quorum::Roster;
use super::rollback::findings::{Action, Findings};
use super::types::{LeaderId, StoredMembership, TypeConfig, Vote};
use crate::clock;
use crate::latest_value;
use crate::types::{Member, NodeId, Term};

/// The leader, as this node sees it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Leader {
    /// This node.
    Me,
    /// Another member.
    Other(NodeId, Member),
    /// This node knows of no leader.
    None,
}

/// This node's view of the leadership, based on openraft's metrics. Cheap to clone.
#[derive(Clone)]
pub(super) struct Leadership {
    me: NodeId,
    metrics: WatchReceiverOf<TypeConfig, RaftServerMetrics<TypeConfig>>,
    /// Fed by [`Self::announce_changes`].
    changes: latest_value::Sender<()>,
    facts: Arc<Mutex<LeaderFacts>>,
    /// The rollbacks that this node has detected.
    pub(super) findings: Arc<Findings>,
    /// [`LeaderFacts::outage`], for the requests that wait.
    outage: Arc<latest_value::Sender<Outage>>,
    detector: FailureDetector,
    /// The number of terms whose leader this node has seen.
    pub(super) leader_changes: Counter,
}

impl Leadership {
    pub(super) fn new(
        me: NodeId,
        metrics: WatchReceiverOf<TypeConfig, RaftServerMetrics<TypeConfig>>,
        findings: Arc<Findings>,
    ) -> Self {
        Self {
            me,
            metrics,
            changes: latest_value::Sender::new(()),
            facts: Arc::default(),
            findings,
            outage: Default::default(),
            detector: FailureDetector::default(),
            leader_changes: Counter::default(),
        }
    }

    /// Records a message from the leader. Each append passes here.
    pub(super) fn heard(&self, rejects_data: bool) {
        self.detector.contact();
        self.update(|facts| facts.note_message(clock::now(), rejects_data));
    }

    /// Changes the facts, and publishes the outage that follows from them. Returns the outage before and after.
    fn update(&self, change: impl FnOnce(&mut LeaderFacts)) -> (Outage, Outage) {
        let mut facts = self.facts.lock();
        let before = facts.outage();
        change(&mut facts);
        let after = facts.outage();
        // Under the lock, so that outages are published in order.
        if after != before {
            self.outage.send_replace(after);
        }
        (before, after)
    }

    /// Records whether the leader could be reached for a read index, and then had no quorum to confirm it.
    pub(super) fn set_leader_lacks_quorum(&self, lacks_quorum: bool) {
        self.facts.lock().lacks_quorum = lacks_quorum;
    }

    pub(super) fn set_leader_unreachable(&self, is_unreachable: bool) {
        self.facts.lock().is_unreachable = is_unreachable;
    }

    /// Notifies the subscribers after a finding has changed the result of [`Self::leader`].
    pub(super) fn announce_change(&self) {
        self.changes.send_replace(());
    }

    /// Records the start of a leadership transfer. The leader stops its heartbeats then, so missing acknowledgements do
    /// not mean a lost quorum.
    pub(super) fn begin_transfer(&self) {
        self.facts.lock().transfer_began_at = Some(clock::now());
    }

    pub(super) fn began_transfer_within(&self, span: Duration) -> bool {
        self.facts.lock().transfer_began_at.is_some_and(|at| at.elapsed() < span)
    }

    /// The number of messages received from a leader that is not known to lack a quorum.
    pub(super) fn quorate_contacts(&self) -> u64 {
        self.facts.lock().quorate_contacts
    }

    /// Publishes the result of a quorum check. `contacts` is the count of leader messages at the time of the check.
    pub(super) fn publish(&self, found: Outage, contacts: u64, rejects_data: bool) {
        let (before, found) = self.update(|facts| facts.last_check = (found, contacts));
        if found.lost_quorum && !before.lost_quorum {
            tracing::warn!("the leader lost its quorum; rejecting requests until a quorum responds");
        } else if found.cut_off && !before.is_active() {
            if rejects_data {
                tracing::warn!("the disk is too full for the leader's entries; rejecting requests until space is free");
            } else {
                tracing::warn!("no leader and no election; rejecting requests until a leader responds");
            }
        }
    }

    /// Why requests should not wait at this node, and when that changes.
    pub(super) fn outages(&self) -> latest_value::Receiver<Outage> {
        self.outage.subscribe()
    }

    pub(super) fn is_cut_off(&self) -> bool {
        self.outage.borrow().cut_off
    }

    /// Returns once this node is cut off.
    pub(super) async fn cut_off(&self) {
        // Can't fail: `self` holds the sender.
        let _ = self.outages().wait_for(|outage| outage.cut_off).await;
    }

    /// Whether this node leads, and has a quorum as far as it knows.
    pub(super) fn leads(&self) -> bool {
        self.leader() == Leader::Me && !self.outage.borrow().lost_quorum
    }

    /// Like [`Self::leader`], but reports no leader if this node leads without a quorum, or if the leader has been
    /// silent for longer than `silence`. openraft keeps reporting the old leader until a new one is elected, which
    /// never happens without a quorum.
    pub(super) fn leader_heard(&self, silence: Duration) -> Leader {
        let outage = *self.outage.borrow();
        match self.live_leader(silence) {
            Leader::Other(..) if outage.cut_off => Leader::None,
            Leader::Me if outage.lost_quorum => Leader::None,
            leader => leader,
        }
    }

    /// The leader, unless it has been silent for longer than `silence`. It may be unable to serve this node.
    pub(super) fn live_leader(&self, silence: Duration) -> Leader {
        match self.leader() {
            // After a restart, the vote on disk names a leader that this process has not heard from.
            Leader::Other(..) if self.facts.lock().heard_at.is_none_or(|at| at.elapsed() > silence) => Leader::None,
            leader => leader,
        }
    }

    /// Logs and counts each change of leader.
    pub(super) async fn log_changes(self, silence: Duration) {
        let mut changes = self.subscribe();
        let mut logged = None;
        let mut counted_term = None;
        loop {
            let leader = self.leader_heard(silence);
            // Regained contact with the same leader is no change.
            let term = self.term();
            if leader.is_known() && counted_term.replace(term) != Some(term) {
                self.leader_changes.inc();
            }
            if leader.is_known() != logged.is_some() || logged.as_ref().is_some_and(|logged| *logged != leader) {
                match &leader {
                    Leader::Me => tracing::info!("this node is now the leader"),
                    Leader::Other(id, member) => tracing::info!(leader = member.name, id = id.get(), "following"),
                    Leader::None => tracing::warn!("no contact with a leader"),
                }
                logged = leader.is_known().then_some(leader);
            }
            // Silence causes no notification, so it is polled.
            let _ = tokio::time::timeout(silence, changes.changed()).await;
        }
    }

    pub(super) fn leader(&self) -> Leader {
        let metrics = self.metrics.borrow_watched();
        match metrics.current_leader {
            // openraft names the last leader it voted for; only a node in the leader state may propose.
            Some(id) if id == self.me && metrics.state.is_leader() => Leader::Me,
            Some(_) if self.findings.forbids(Action::Follow) => Leader::None,
            Some(id) if id != self.me => match metrics.membership_config.membership().get_node(&id) {
                Some(member) => Leader::Other(id, member.clone()),
                None => Leader::None,
            },
            _ => Leader::None,
        }
    }

    pub(super) fn me(&self) -> NodeId {
        self.me
    }

    /// The newest membership that this node knows to be committed.
    pub(super) fn committed_roster(&self) -> Roster {
        let metrics = self.metrics.borrow_watched();
        Roster::of(&metrics.committed_membership_config, &metrics.committed_membership_config)
    }

    /// The newest membership in this node's log, committed or not.
    pub(super) fn roster(&self) -> Roster {
        let metrics = self.metrics.borrow_watched();
        Roster::of(&metrics.membership_config, &metrics.committed_membership_config)
    }

    pub(super) fn detector(&self) -> &FailureDetector {
        &self.detector
    }

    /// The newest membership in this node's log. Raft's own task may be ahead of it.
    pub(super) fn membership(&self) -> Arc<StoredMembership> {
        self.metrics.borrow_watched().membership_config.clone()
    }

    /// This node's vote. Raft's own task may be ahead of it.
    pub(super) fn vote(&self) -> Vote {
        self.metrics.borrow_watched().vote
    }

    /// Returns once this node has voted for a later leader than `leader`, or follows one.
    pub(super) async fn replaced(&self, leader: LeaderId) {
        let mut changes = self.subscribe();
        while self.vote().leader_id == leader {
            changes.changed().await;
        }
    }

    /// The current term.
    pub(super) fn term(&self) -> Term {
        self.metrics.borrow_watched().vote.leader_id.term
    }

    /// A receiver that sees changes from now on. Subscribe first, then ask [`Self::leader`], so that no change is
    /// missed.
    pub(super) fn subscribe(&self) -> LeadershipChanges {
        LeadershipChanges(self.changes.subscribe())
    }

    /// Notifies the subscribers until Raft stops. openraft's metrics also change with each append from the leader.
    pub(super) async fn announce_changes(mut self) {
        let mut announced = None;
        loop {
            let current = RaftServerMetrics { last_leader_contact: None, ..self.metrics.borrow_and_update().clone() };
            if announced.as_ref() != Some(&current) {
                announced = Some(current);
                self.changes.send_replace(());
            }
            if self.metrics.changed().await.is_err() {
                return;
            }
        }
    }
}

impl Leader {
    fn is_known(&self) -> bool {
        !matches!(self, Self::None)
    }

    pub(super) fn id(&self) -> Option<NodeId> {
        match self {
            Self::Other(id, _) => Some(*id),
            Self::Me | Self::None => None,
        }
    }
}

/// Waits for a change of the leader, the vote, the role or the membership.
pub struct LeadershipChanges(latest_value::Receiver<()>);

impl LeadershipChanges {
    /// Waits for the next change. Never returns once Raft has stopped.
    pub async fn changed(&mut self) {
        self.0.next_change().await;
    }
}
