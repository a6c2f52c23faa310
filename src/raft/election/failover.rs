//! Campaigns once a quorum suspects the leader, sooner than openraft's election timer would (ADR 24).
//!
//! `health` raises the suspicion.
//!
//! A suspecting voter asks for pre-votes once per round trip, and campaigns when a quorum suspects the leader too. A
//! voter that stays without any leader also asks often. openraft's timer remains as the fallback.

use std::collections::BTreeSet;
use std::sync::Arc;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use prometheus_client::metrics::counter::Counter;

use super::detector::FailureDetector;
use crate::clock::{self, Instant};
use crate::raft::context::RaftContext;
use crate::raft::leadership::Leader;
use crate::raft::membership::quorum::{is_quorum, is_voter, voters};
use crate::raft::peer::messages::{Request, Response};
use crate::raft::peer::wire::VoteRequest;
use crate::raft::rollback::findings::Action;
use crate::raft::types::Vote;
use crate::transport::Channel;
use crate::types::NodeId;

/// The task of one node that starts elections.
pub(in crate::raft) struct Failover {
    pub(in crate::raft) node: Arc<RaftContext>,
    pub(in crate::raft) elections: Counter,
}

impl Failover {
    pub(in crate::raft) async fn run(self) {
        // The vote under which this node has led, until it follows another leader or campaigns.
        let mut led: Option<Vote> = None;
        loop {
            let mut changes = self.node.leadership.subscribe();
            let vote = self.node.leadership.vote();
            let leader = self.node.leadership.leader();
            led = match leader {
                Leader::Me => Some(vote),
                Leader::Other(..) => None,
                Leader::None => led.filter(|led| *led == vote || vote.leader_id.node_id != self.node.peers.me),
            };
            let was_deposed = led.is_some_and(|led| !self.node.lease.has_ended(led));
            let is_voter = is_voter(&self.node.leadership.membership(), self.node.peers.me);
            let watch = async {
                match &leader {
                    Leader::Other(..) if is_voter => self.campaign(vote).await,
                    Leader::None if is_voter => self.campaign_without_leader(vote, was_deposed).await,
                    Leader::Other(..) | Leader::None | Leader::Me => {}
                }
                std::future::pending::<()>().await;
            };
            tokio::select! {
                biased;
                () = changes.changed() => {}
                () = watch => {}
            }
            if self.node.leadership.vote() != vote {
                self.detector().leave_leader();
            }
        }
    }

    fn detector(&self) -> &FailureDetector {
        self.node.leadership.detector()
    }

    /// Campaigns once a quorum suspects the leader.
    async fn campaign(&self, vote: Vote) {
        let mut attempts: Option<(Instant, Instant)> = None;
        loop {
            self.detector().wait_for_suspicion().await;
            self.node.votes.promise_ended().await;
            let now = clock::now();
            let is_recent = |at: Instant| now < at + self.node.timers.leader_silence();
            let first = attempts.filter(|(_, last)| is_recent(*last)).map_or(now, |(first, _)| first);
            attempts = Some((first, now));
            let may_campaign = || self.is_eligible() && self.detector().suspected() == Some(vote);
            if may_campaign()
                && wins_pre_vote(&self.node, vote, Some(vote.leader_id.node_id), None).await
                && may_campaign()
            {
                if self.node.votes.campaign(&self.node.raft, vote).await.unwrap_or(false) {
                    tracing::info!(
                        leader = vote.leader_id.node_id.get(),
                        "the leader has failed; starting an election"
                    );
                    self.elections.inc();
                }
                return;
            }
            // Slow down if pre-votes keep failing: the other voters still hear the leader, so this node's link is
            // faulty.
            let pause = if is_recent(first) { self.node.retry_pause() } else { self.node.timers.heartbeat };
            tokio::time::sleep_until(now + pause).await;
        }
    }

    /// Campaigns after an election has failed, as soon as a quorum would vote for this node.
    ///
    /// When a cut heals, a candidate can depose the leader that resumes at that moment, and still lose. That leader
    /// has the longest log, so it tries first. All other voters leave the election its full time.
    async fn campaign_without_leader(&self, vote: Vote, was_deposed: bool) {
        // A sole voter always elects itself. On a slow disk, another campaign would interrupt that election.
        if voters(&self.node.leadership.membership()).len() == 1 {
            return;
        }
        let mut next =
            clock::now() + if was_deposed { self.node.timers.heartbeat } else { self.node.timers.election_max };
        loop {
            tokio::time::sleep_until(next).await;
            self.node.votes.promise_ended().await;
            next = clock::now() + self.node.timers.heartbeat;
            if self.node.log.progress().elections.is_pausing(self.node.timers) {
                continue;
            }
            if self.is_eligible() && wins_pre_vote(&self.node, vote, None, None).await && self.is_eligible() {
                if self.node.votes.campaign(&self.node.raft, vote).await.unwrap_or(false) {
                    tracing::info!("the last election has failed; starting another");
                }
                return;
            }
        }
    }

    /// An unfit voter leaves its campaign to openraft's timer.
    fn is_eligible(&self) -> bool {
        self.node.may_lead() && !self.node.peers.contacts.own_health().is_unfit
    }
}

/// Whether a quorum would vote for this node. A voter with a longer log refuses, and campaigns itself. `witness`
/// counts as a vote, but then one of the given members must vote too.
pub(in crate::raft) async fn wins_pre_vote(
    node: &RaftContext,
    vote: Vote,
    suspect: Option<NodeId>,
    witness: Option<(NodeId, &BTreeSet<NodeId>)>,
) -> bool {
    let me = node.peers.me;
    let membership = node.leadership.membership();
    let request = VoteRequest::new(Vote::new(vote.leader_id.term.next(), me), node.last_log_id());
    if node.leadership.findings.forbids(Action::Campaign)
        || (witness.is_none() && node.peers.witness.bars_vote(&request, &membership))
    {
        return false;
    }
    let request = Request::PreVote(request);
    let mut responses = FuturesUnordered::new();
    for (id, member) in voters(&membership) {
        if id != me && Some(id) != suspect {
            let timeout = node.peers.contacts.call_timeout(id);
            let call = node.peers.call_located(id, member, Channel::Control, &request, timeout);
            responses.push(async move {
                matches!(call.await, Ok(Response::Vote(response)) if response.vote_granted).then_some(id)
            });
        }
    }
    let mut granted: BTreeSet<NodeId> = witness.map(|(id, _)| id).into_iter().chain([me]).collect();
    while !is_quorum(&membership, &granted) || witness.is_some_and(|(_, trusted)| trusted.is_disjoint(&granted)) {
        let Some(voter) = responses.next().await else { return false };
        granted.extend(voter);
    }
    true
}
