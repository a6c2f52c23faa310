//! This node's suspicion that its leader has failed.
//!
//! Any contact with the leader ends the suspicion. It has no effect unless a quorum of voters holds it at the same
//! time.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use crate::latest_value;
use crate::raft::types::Vote;
use crate::types::NodeId;

/// Tracks whether this node suspects its leader. Clones share their state.
#[derive(Clone, Default)]
pub(in crate::raft) struct FailureDetector(Arc<SuspicionState>);

#[derive(Default)]
struct SuspicionState {
    contacts: AtomicU64,
    /// The suspected leader, and the count of leader messages when the suspicion began.
    suspicion: latest_value::Sender<Option<(Vote, u64)>>,
    /// The last leader that this node stopped following while it suspected that leader of failure.
    abandoned: latest_value::Sender<Option<NodeId>>,
}

impl FailureDetector {
    /// Records a message from the leader.
    pub(in crate::raft) fn contact(&self) {
        self.0.contacts.fetch_add(1, Ordering::SeqCst);
    }

    pub(in crate::raft) fn contacts(&self) -> u64 {
        self.0.contacts.load(Ordering::SeqCst)
    }

    /// Suspects the leader of failure, unless the count of its messages has grown beyond `contacts`.
    pub(in crate::raft) fn suspect(&self, leader: Vote, contacts: u64) {
        self.0.suspicion.send_replace(Some((leader, contacts)));
    }

    /// The leader that is suspected, if any.
    pub(super) fn suspected(&self) -> Option<Vote> {
        self.unrefuted(*self.0.suspicion.borrow())
    }

    /// Returns once a leader is suspected.
    pub(super) async fn wait_for_suspicion(&self) {
        // Can't fail: `self` holds the sender.
        let _ = self.0.suspicion.subscribe().wait_for(|suspicion| self.unrefuted(*suspicion).is_some()).await;
    }

    fn unrefuted(&self, suspicion: Option<(Vote, u64)>) -> Option<Vote> {
        suspicion.filter(|(_, contacts)| *contacts == self.contacts()).map(|(leader, _)| leader)
    }

    /// Ends the suspicion, because this node has voted for another member or follows one.
    pub(super) fn leave_leader(&self) {
        if let Some(leader) = self.unrefuted(self.0.suspicion.send_replace(None)) {
            self.0.abandoned.send_replace(Some(leader.leader_id.node_id));
        }
    }

    /// Returns once this node leaves `leader` because it has failed. No response should be expected from it then.
    pub(in crate::raft) async fn abandoned(&self, leader: NodeId) {
        let mut abandoned = self.0.abandoned.subscribe();
        drop(abandoned.borrow_and_update());
        while abandoned.changed().await.is_ok() && *abandoned.borrow_and_update() != Some(leader) {}
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;
    use crate::types::Term;

    const LEADER: NodeId = NodeId::new(1);

    fn vote() -> Vote {
        Vote::new_committed(Term::new(3), LEADER)
    }

    #[test]
    fn any_contact_with_the_leader_clears_its_suspected_failure() {
        let detector = FailureDetector::default();
        detector.suspect(vote(), detector.contacts());
        assert_eq!(detector.suspected(), Some(vote()));
        detector.contact();
        assert_eq!(detector.suspected(), None);
    }

    #[test]
    fn a_leader_change_aborts_only_requests_in_flight_to_a_leader_suspected_of_failure() {
        let detector = FailureDetector::default();
        let mut waiting = Box::pin(detector.abandoned(LEADER));
        assert_eq!(waiting.as_mut().now_or_never(), None);
        detector.leave_leader();
        assert_eq!(waiting.as_mut().now_or_never(), None, "a leadership transfer");
        detector.suspect(vote(), detector.contacts());
        detector.leave_leader();
        assert_eq!(waiting.now_or_never(), Some(()));
        assert_eq!(detector.abandoned(LEADER).now_or_never(), None, "it may lead again");
    }
}
