//! The leader's check that a quorum responds to it (ADR 24).
//!
//! A leader that receives no responses may still be heard, and each heartbeat or append would postpone the election of
//! another. So while its quorum is *silent*, it sends no heartbeat, sends entries only to members that respond within
//! an election timeout, and reports that it does not lead. It pings the voters instead, which postpones nothing, and
//! resumes as soon as a quorum responds. A leader that yields (`health::monitor`) is silent too.
//!
//! All of this only withholds messages, which is always safe.

use std::collections::BTreeSet;

use futures::StreamExt;
use futures::future::join;
use futures::stream::FuturesUnordered;
use openraft::Instant as _;
use openraft::async_runtime::watch::WatchReceiver;

use crate::clock;
use crate::latest_value;
use crate::raft::config::{SILENCE_STEPS, Timers};
use crate::raft::leadership::{Leader, Leadership};
use crate::raft::membership::quorum::{is_quorum, voters};
use crate::raft::peer::peers::Peers;
use crate::raft::read::lease::ReadLease;
use crate::raft::store::state_store::StateStore;
use crate::raft::types::{StoredMembership, TypeConfig, Vote};
use crate::types::{Member, NodeId};

/// Pings begin after this many steps without a quorum's response, which is more than two heartbeat intervals. They do
/// not depend on Raft's task, so a leader whose heartbeats wait for an fsync keeps its quorum.
const PING_STEPS: u32 = 6;

/// The quorum counts as silent after this many timer steps. The followers thus learn of it from the leader before their
/// own failure detection times out.
const SILENT_STEPS: u32 = SILENCE_STEPS - 2;

/// A member is absent after this many heartbeat intervals without a response.
const ABSENT_HEARTBEATS: u32 = 2;

/// The number of timer steps since a quorum last responded.
type Steps = latest_value::Sender<u32>;

/// The task that watches the quorum whenever this node leads.
pub(in crate::raft) struct QuorumWatch {
    pub(in crate::raft) raft: openraft::Raft<TypeConfig, StateStore>,
    pub(in crate::raft) peers: Peers,
    pub(in crate::raft) leadership: Leadership,
    pub(in crate::raft) lease: ReadLease,
    pub(in crate::raft) timers: Timers,
}

impl QuorumWatch {
    pub(in crate::raft) async fn run(self) {
        loop {
            let mut changes = self.leadership.subscribe();
            let vote = self.leadership.vote();
            let membership = self.leadership.membership();
            let watch = async {
                if self.leadership.leader() == Leader::Me && membership.membership().nodes().count() > 1 {
                    let steps = Steps::default();
                    let pings = self.ping_voters(&steps, vote, &membership);
                    join(self.count(&steps, &membership), pings).await;
                }
                std::future::pending::<()>().await;
            };
            tokio::select! {
                biased;
                () = changes.changed() => {}
                () = watch => {}
            }
            self.peers.contacts.set_quorum_silent(false);
        }
    }

    /// Counts the steps without an acknowledgement, and ends openraft's backoff for each member that is back.
    async fn count(&self, steps: &Steps, membership: &StoredMembership) {
        let metrics = self.raft.metrics();
        let absence = self.timers.heartbeat * ABSENT_HEARTBEATS;
        let is_alone = is_quorum(membership, &BTreeSet::from([self.peers.me]));
        let mut acked = None;
        let mut absent = BTreeSet::new();
        loop {
            tokio::time::sleep(self.timers.silence_step()).await;
            let before = std::mem::replace(&mut acked, metrics.borrow_watched().last_quorum_acked);
            // Over a link that is too slow for heartbeats, appends still get late acknowledgements.
            let is_acked = before != acked && acked.is_some_and(|sent| sent.elapsed() < self.timers.failover_silence());
            let count = if is_acked || is_alone { 1 } else { steps.borrow().saturating_add(1) };
            self.set(steps, count).await;

            let is_absent = |id: &NodeId| !self.peers.contacts.has_responded_within(*id, absence);
            let back: Vec<NodeId> = absent.iter().copied().filter(|id| !is_absent(id)).collect();
            absent = membership.membership().nodes().map(|(id, _)| *id).filter(is_absent).collect();
            if !back.is_empty() && self.raft.trigger().reset_backoff(back).await.is_err() {
                return;
            }
        }
    }

    async fn set(&self, steps: &Steps, count: u32) {
        let is_silent = count >= SILENT_STEPS || self.peers.contacts.own_health().yielding.is_some();
        steps.send_if_modified(|known| std::mem::replace(known, count) != count && count == PING_STEPS);
        if self.peers.contacts.set_quorum_silent(is_silent) && !is_silent {
            // It fails only if Raft has stopped.
            let _ = self.raft.trigger().heartbeat().await;
        }
    }

    /// Pings the voters once per heartbeat interval while acknowledgements are missing. A ping has the same timeout as
    /// a heartbeat, because a leader whose heartbeats all time out can't serve requests anyway.
    async fn ping_voters(&self, steps: &Steps, vote: Vote, membership: &StoredMembership) {
        let mut counted = steps.subscribe();
        while counted.wait_for(|count| *count >= PING_STEPS).await.is_ok() {
            let next = clock::now() + self.timers.heartbeat;
            let mut responses = FuturesUnordered::new();
            for (id, member) in self.other_voters(membership) {
                responses.push(async move { (id, self.peers.ping(id, member).await) });
            }
            let mut responders = BTreeSet::from([self.peers.me]);
            while let Some((id, response)) = responses.next().await {
                let Ok(status) = response else { continue };
                responders.insert(id);
                responders.extend(self.peers.witness.confirms(vote.leader_id, &responders));
                // After a leadership transfer has begun, openraft never sends a heartbeat again.
                let can_resume = is_quorum(membership, &responders) && !self.lease.has_ended(vote);
                // openraft learns of a later vote only from the response to a heartbeat.
                if can_resume || status.vote.leader_id > vote.leader_id {
                    self.set(steps, 0).await;
                }
            }
            tokio::time::sleep_until(next).await;
        }
    }

    fn other_voters<'a>(&self, membership: &'a StoredMembership) -> Vec<(NodeId, &'a Member)> {
        voters(membership).into_iter().filter(|(id, _)| *id != self.peers.me).collect()
    }
}
