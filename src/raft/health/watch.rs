//! The timer that finds a silent leader, a lost quorum, and members that are back (ADR 24).
//!
//! It calls no member. It reads openraft's metrics and the results of `peer_loop`, and carries out what `quorum`
//! decides.

use std::collections::BTreeSet;
use std::time::Duration;

use openraft::Instant as _;
use openraft::async_runtime::watch::WatchReceiver as _;
use openraft::type_config::alias::SerdeInstantOf;

use super::quorum::{QuorumFacts, QuorumState, Role};
use crate::clock::{self, Instant};
use crate::latest_value;
use crate::raft::config::SILENCE_STEPS;
use crate::raft::context::RaftContext;
use crate::raft::leadership::Leader;
use crate::raft::membership::quorum::{is_quorum, is_voter, witness_of};
use crate::raft::peer::messages::LeadershipStatus;
use crate::raft::types::{TypeConfig, Vote};
use crate::types::{NodeId, Term};

/// A member is absent after this many heartbeat intervals without a response.
const ABSENT_HEARTBEATS: u32 = 2;

/// The time, in leases, within which a leader is elected after a failed leadership transfer. Writes wait that long.
const TRANSFER_LEASES: u32 = 3;

pub(super) struct HealthWatch<'a> {
    node: &'a RaftContext,
    /// Waiters are woken only when pings become necessary.
    quorum: latest_value::Sender<WatchedQuorum>,
}

#[derive(Clone, Default)]
struct WatchedQuorum {
    state: QuorumState,
    /// The voters whose last ping succeeded, since pings became necessary.
    responders: BTreeSet<NodeId>,
}

/// What the timer saw at its last step.
#[derive(Default)]
struct LastStep {
    /// The count of messages from a leader with a quorum, and the term.
    progress: Option<(u64, Term)>,
    acked: Option<SerdeInstantOf<TypeConfig>>,
    /// Since when this node has led without any acknowledgement.
    unacked_since: Option<Instant>,
    /// The leader, the count of its messages, and the steps since that last grew.
    leader: Option<Vote>,
    leader_contacts: u64,
    leader_silent_steps: u32,
    absent: BTreeSet<NodeId>,
}

impl<'a> HealthWatch<'a> {
    pub(super) fn new(node: &'a RaftContext) -> Self {
        Self { node, quorum: latest_value::Sender::default() }
    }

    pub(super) async fn run(&self) {
        let RaftContext { leadership, peers, timers, .. } = self.node;
        let mut changes = leadership.subscribe();
        let mut last = LastStep { leader: Some(leadership.vote()), ..LastStep::default() };
        loop {
            if tokio::time::timeout(timers.silence_step(), changes.changed()).await.is_ok() {
                leadership.set_leader_unreachable(false);
                peers.contacts.set_quorum_silent(false);
                last.leader = Some(leadership.vote());
                last.leader_contacts = leadership.detector().contacts();
                last.leader_silent_steps = 0;
                self.check_quorum(&mut last, Duration::ZERO);
                continue;
            }
            self.check_quorum(&mut last, timers.silence_step());
            match leadership.leader() {
                Leader::Me => {
                    self.publish_silence().await;
                    self.end_backoffs(&mut last).await;
                }
                Leader::Other(..) if is_voter(&leadership.membership(), peers.me) => self.check_leader(&mut last),
                Leader::Other(..) | Leader::None => {}
            }
        }
    }

    /// Suspects a leader that has been silent for `Timers::failover_silence`.
    fn check_leader(&self, last: &mut LastStep) {
        let leadership = &self.node.leadership;
        let contacts = leadership.detector().contacts();
        let is_silent = std::mem::replace(&mut last.leader_contacts, contacts) == contacts;
        last.leader_silent_steps = if is_silent { last.leader_silent_steps.saturating_add(1) } else { 1 };
        if let Some(leader) = last.leader
            && last.leader_silent_steps == SILENCE_STEPS
        {
            leadership.detector().suspect(leader, contacts);
        }
    }

    fn check_quorum(&self, last: &mut LastStep, elapsed: Duration) {
        let RaftContext { leadership, timers, .. } = self.node;
        let contacts = leadership.quorate_contacts();
        let progress = Some((contacts, leadership.term()));
        let facts = QuorumFacts {
            role: self.role(last),
            has_witness: witness_of(&leadership.membership()).is_some(),
            has_progress: std::mem::replace(&mut last.progress, progress) != progress,
        };
        let mut outage = Default::default();
        self.quorum.send_if_modified(|quorum| {
            let needed_pings = quorum.state.needs_pings();
            outage = quorum.state.step(facts, elapsed, *timers);
            if !needed_pings {
                quorum.responders.clear();
            }
            !needed_pings && quorum.state.needs_pings()
        });
        leadership.publish(outage, contacts, self.node.rejects_data());
    }

    fn role(&self, last: &mut LastStep) -> Role {
        let RaftContext { raft, leadership, timers, .. } = self.node;
        let unacked_since = last.unacked_since.take();
        if leadership.leader() != Leader::Me {
            return Role::Follower;
        }
        if is_quorum(&leadership.membership(), &BTreeSet::from([leadership.me()])) {
            return Role::SoleVoter;
        }
        let acked = raft.metrics().borrow_watched().last_quorum_acked;
        let ack_age = match acked {
            Some(sent) => sent.elapsed(),
            None => last.unacked_since.insert(unacked_since.unwrap_or_else(clock::now)).elapsed(),
        };
        Role::Leader {
            ack_age,
            has_new_ack: std::mem::replace(&mut last.acked, acked) != acked && acked.is_some(),
            is_transferring: leadership.began_transfer_within(timers.election_max * TRANSFER_LEASES),
        }
    }

    /// A leader that yields (`monitor`) is silent too.
    async fn publish_silence(&self) {
        let contacts = &self.node.peers.contacts;
        let is_silent = self.quorum.borrow().state.is_silent() || contacts.own_health().yielding.is_some();
        if contacts.set_quorum_silent(is_silent) && !is_silent {
            self.trigger(self.node.raft.trigger().heartbeat()).await;
        }
    }

    /// Ends openraft's backoff for each member that responds again.
    async fn end_backoffs(&self, last: &mut LastStep) {
        let RaftContext { raft, peers, leadership, timers, .. } = self.node;
        let is_absent = |id: &NodeId| !peers.contacts.has_responded_within(*id, timers.heartbeat * ABSENT_HEARTBEATS);
        let back: Vec<NodeId> = last.absent.iter().copied().filter(|id| !is_absent(id)).collect();
        last.absent = leadership.membership().membership().nodes().map(|(id, _)| *id).filter(is_absent).collect();
        if !back.is_empty() && !self.trigger(raft.trigger().reset_backoff(back.clone())).await {
            // The next step tries again.
            last.absent.extend(back);
        }
    }

    /// Queues a command for Raft's task. If that task hangs, its full queue must not stop the timer.
    /// Returns `false` then.
    async fn trigger(&self, command: impl Future) -> bool {
        tokio::time::timeout(self.node.timers.silence_step(), command).await.is_ok()
    }

    /// Returns once this leader's acknowledgements are overdue.
    pub(super) async fn needs_pings(&self) {
        // Can't fail: `self` holds the sender.
        let _ = self.quorum.subscribe().wait_for(|quorum| quorum.state.needs_pings()).await;
    }

    /// Records a voter's response to a ping by the leader `vote`, and resumes the heartbeats once a quorum responds.
    pub(super) async fn note_ping(&self, vote: Vote, id: NodeId, response: Option<LeadershipStatus>) {
        let RaftContext { peers, leadership, lease, .. } = self.node;
        self.quorum.send_if_modified(|quorum| {
            quorum.responders.remove(&id);
            let Some(status) = &response else { return false };
            quorum.responders.insert(id);
            let mut responders = &quorum.responders | &BTreeSet::from([peers.me]);
            responders.extend(peers.witness.confirms(vote.leader_id, &responders));
            // After a leadership transfer has begun, openraft never sends a heartbeat again.
            let can_resume = is_quorum(&leadership.membership(), &responders) && !lease.has_ended(vote);
            // openraft learns of a later vote only from the response to a heartbeat.
            if can_resume || status.vote.leader_id > vote.leader_id {
                quorum.state.end_silence();
            }
            false
        });
        self.publish_silence().await;
    }
}
