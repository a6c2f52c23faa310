//! When each member last responded to this node, and which calls a network cut has stranded.
//!
//! TCP doubles its pause after each lost retransmission. A call that was in flight during a cut therefore stays stuck
//! after it for up to as long as the cut lasted. Such a call is *stranded* if its member has responded to nothing for
//! [`Timers::failover_silence`], then responds to another call, and this one does not end within a heartbeat interval.
//! A call that is merely slow is not stranded, because heartbeats or `WatchLeader` calls get responses meanwhile.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use crate::clock::{self, Instant};
use crate::latest_value;
use crate::raft::config::Timers;
use crate::types::NodeId;

/// The time of each member's last response. Clones share their state.
#[derive(Clone, Default)]
pub(in crate::raft) struct Contacts(Arc<ContactState>);

#[derive(Default)]
struct ContactState {
    timers: Timers,
    /// Waiters are woken only when a member responds after a silence.
    members: latest_value::Sender<BTreeMap<NodeId, Contact>>,
    /// Whether this node leads, and no quorum responds to it (`quorum_watch`).
    is_quorum_silent: latest_value::Sender<bool>,
}

#[derive(Clone, Copy)]
struct Contact {
    last: Instant,
    /// The first response after the last silence.
    resumed: Instant,
}

impl Contacts {
    pub(in crate::raft) fn new(timers: Timers) -> Self {
        Self(Arc::new(ContactState { timers, ..ContactState::default() }))
    }

    pub(in crate::raft) fn timers(&self) -> Timers {
        self.0.timers
    }

    /// Records a response of a member.
    pub(in crate::raft) fn responded(&self, id: NodeId) {
        let (now, silence) = (clock::now(), self.0.timers.failover_silence());
        self.0.members.send_if_modified(|members| {
            let unbroken = members.get(&id).filter(|contact| now < contact.last + silence).copied();
            members.insert(id, Contact { last: now, resumed: unbroken.map_or(now, |contact| contact.resumed) });
            unbroken.is_none()
        });
    }

    pub(super) fn has_responded_within(&self, id: NodeId, span: Duration) -> bool {
        self.0.members.borrow().get(&id).is_some_and(|contact| contact.last.elapsed() < span)
    }

    /// Returns once a call to a member that has waited since `since` is stranded.
    pub(in crate::raft) async fn stranded(&self, id: NodeId, since: Instant) {
        // A call sent shortly before the member responded again is not stranded: TCP retransmits it soon.
        let earliest = since + self.0.timers.failover_silence() / 2;
        let mut members = self.0.members.subscribe();
        loop {
            let resumed = members.borrow_and_update().get(&id).map(|contact| contact.resumed);
            if let Some(resumed) = resumed.filter(|resumed| *resumed >= earliest) {
                return tokio::time::sleep_until(resumed + self.0.timers.heartbeat).await;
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
    pub(super) async fn quorum_silent(&self) {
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
        let (contacts, began) = (Contacts::default(), clock::now());
        let at = |millis| began + Duration::from_millis(millis);
        let respond = async {
            for millis in responses {
                tokio::time::sleep_until(at(*millis)).await;
                contacts.responded(MEMBER);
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
