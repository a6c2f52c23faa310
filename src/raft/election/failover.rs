//! Detects a failed leader and campaigns, sooner than openraft's election timer would (ADR 24).
//!
//! Each follower keeps one call open at the leader. If that call breaks and one on a new connection fails too, the
//! leader's process is gone. A leader that is only silent, or reports that no quorum responds to it, is suspected after
//! [`Timers::failover_silence`].
//!
//! A suspecting voter asks for pre-votes once per round trip, and campaigns when a quorum suspects the leader too. A
//! voter that stays without any leader also asks often. openraft's timer remains as the fallback.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::StreamExt;
use futures::future::join_all;
use futures::stream::FuturesUnordered;
use prometheus_client::metrics::counter::Counter;

use super::detector::FailureDetector;
use super::votes::VoteGate;
use crate::clock::{self, Instant};
use crate::raft::config::{SILENCE_STEPS, Timers};
use crate::raft::leadership::{Leader, Leadership};
use crate::raft::log_store::LogStore;
use crate::raft::membership::quorum::{is_quorum, is_voter, voters};
use crate::raft::peer::messages::{LeadershipStatus, Request, Response};
use crate::raft::peer::peers::{PeerError, Peers};
use crate::raft::peer::wire::VoteRequest;
use crate::raft::read::lease::ReadLease;
use crate::raft::rollback::findings::Action;
use crate::raft::store::state_store::{StateAccess, StateStore};
use crate::raft::types::{LogId, TypeConfig, Vote};
use crate::transport::Channel;
use crate::types::{Member, NodeId};

/// A healthy leader responds to `WatchLeader` this many times per `Timers::failover_silence`.
const RESPONSES_PER_SILENCE: u32 = 3;

/// How often the connections that a failover needs are used, so that they stay in the transport's pool.
const WARM_INTERVAL: Duration = Duration::from_secs(20);

const RETRY_PAUSE_MIN: Duration = Duration::from_millis(10);

/// The result of probing the leader.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Probe {
    Leads,
    /// A new connection was refused or reset, or the member has restarted.
    Failed,
    /// The leader is alive, but no quorum responds to it.
    NoQuorum,
    /// There was no response in time.
    Silent,
    /// An election is in progress.
    Inconclusive,
}

impl Probe {
    fn of(leader: Vote, status: &LeadershipStatus) -> Self {
        match status {
            _ if status.vote.leader_id != leader.leader_id => Self::Inconclusive,
            LeadershipStatus { leads: true, .. } => Self::Leads,
            _ if status.vote.committed => Self::NoQuorum,
            _ => Self::Failed,
        }
    }
}

/// The task of one node that watches the leader.
#[derive(Clone)]
pub(in crate::raft) struct Failover {
    pub(in crate::raft) raft: openraft::Raft<TypeConfig, StateStore>,
    pub(in crate::raft) peers: Peers,
    pub(in crate::raft) leadership: Leadership,
    pub(in crate::raft) votes: VoteGate,
    pub(in crate::raft) lease: ReadLease,
    pub(in crate::raft) timers: Timers,
    pub(in crate::raft) log: LogStore,
    pub(in crate::raft) state: StateAccess,
    pub(in crate::raft) may_campaign: Arc<AtomicBool>,
    pub(in crate::raft) elections: Counter,
}

impl Failover {
    pub(in crate::raft) async fn run(self) {
        // The vote under which this node has led, until it follows another leader or campaigns.
        let mut led: Option<Vote> = None;
        loop {
            let mut changes = self.leadership.subscribe();
            let vote = self.leadership.vote();
            let leader = self.leadership.leader();
            led = match leader {
                Leader::Me => Some(vote),
                Leader::Other(..) => None,
                Leader::None => led.filter(|led| *led == vote || vote.leader_id.node_id != self.peers.me),
            };
            let was_deposed = led.is_some_and(|led| !self.lease.has_ended(led));
            let is_voter = is_voter(&self.leadership.membership(), self.peers.me);
            let watch = async {
                match &leader {
                    Leader::Other(_, leader) if is_voter => {
                        let detect = futures::future::join(self.probe_leader(vote, leader), self.count_silence(vote));
                        futures::future::join3(detect, self.campaign(vote), self.keep_connections_warm()).await;
                    }
                    // A learner probes too. It needs the responses to distinguish slow calls from calls stuck since a
                    // partition.
                    Leader::Other(_, leader) => self.probe_leader(vote, leader).await,
                    Leader::None if is_voter => self.campaign_without_leader(vote, was_deposed).await,
                    Leader::None | Leader::Me => {}
                }
                std::future::pending::<()>().await;
            };
            tokio::select! {
                biased;
                () = changes.changed() => {}
                () = watch => {}
            }
            self.leadership.set_leader_unreachable(false);
            if self.leadership.vote() != vote {
                self.detector().leave_leader();
            }
        }
    }

    fn detector(&self) -> &FailureDetector {
        self.leadership.detector()
    }

    /// Keeps a call open at the leader, and suspects the leader if it has failed or can't reach its followers.
    async fn probe_leader(&self, vote: Vote, leader: &Member) {
        let hold = self.timers.failover_silence() / RESPONSES_PER_SILENCE;
        let mut backoff = self.retry_pause();
        let mut is_unreachable = false;
        loop {
            let began = clock::now();
            let probe = tokio::select! {
                biased;
                probe = self.watch_leader(vote, leader, hold) => probe,
                probe = self.ping_leader(vote, leader, if is_unreachable { Duration::ZERO } else { hold * 2 }) => probe,
            };
            is_unreachable = matches!(probe, Probe::Failed | Probe::Silent);
            self.leadership.set_leader_unreachable(is_unreachable);
            let contacts = self.detector().contacts();
            let is_heard = || self.leadership.leader_heard(self.timers.failover_silence()) != Leader::None;
            let next = match probe {
                Probe::NoQuorum if is_heard() => began + self.retry_pause(),
                Probe::Failed | Probe::NoQuorum => {
                    self.detector().suspect(vote, contacts);
                    let pause = backoff;
                    backoff = (backoff * 2).min(self.timers.heartbeat);
                    clock::now() + pause
                }
                Probe::Leads => {
                    self.detector().contact();
                    backoff = self.retry_pause();
                    began + hold
                }
                Probe::Silent | Probe::Inconclusive => began + hold,
            };
            tokio::time::sleep_until(next).await;
        }
    }

    /// Makes one `WatchLeader` call. If its connection breaks, a call on a new one decides whether the leader has
    /// failed.
    async fn watch_leader(&self, vote: Vote, leader: &Member, hold: Duration) -> Probe {
        let id = vote.leader_id.node_id;
        let leader = self.peers.located(vote.leader_id.node_id, leader);
        let watch = Request::WatchLeader { hold_ms: u64::try_from(hold.as_millis()).unwrap_or(u64::MAX) };
        let status = Request::LeadershipStatus;
        let timeout = self.timers.election_max;
        let mut deadline = clock::now() + hold + timeout;
        let mut response = self.peers.call(id, &leader, Channel::Control, &watch, hold + timeout).await;
        if matches!(response, Err(PeerError::Refused(_))) {
            // The leader is of an older version.
            deadline = clock::now() + timeout;
            response = self.peers.call(id, &leader, Channel::Control, &status, timeout).await;
        }
        if matches!(response, Err(PeerError::Call(_))) && clock::now() < deadline {
            deadline = clock::now() + timeout;
            response = self.peers.call_fresh(id, &leader, Channel::Control, &status, timeout).await;
        }
        match response {
            Ok(Response::LeadershipStatus(status)) => Probe::of(vote, &status),
            Err(PeerError::Call(_)) if clock::now() < deadline => Probe::Failed,
            Err(PeerError::Call(_)) => Probe::Silent,
            Ok(_) | Err(_) => Probe::Inconclusive,
        }
    }

    /// After `delay`, pings the leader until it responds. The open call may stay stuck after a network cut has healed.
    async fn ping_leader(&self, vote: Vote, leader: &Member, delay: Duration) -> Probe {
        let mut next = clock::now() + delay;
        loop {
            tokio::time::sleep_until(next).await;
            next = clock::now() + self.timers.heartbeat;
            if let Ok(status) = self.peers.ping(vote.leader_id.node_id, leader).await {
                return Probe::of(vote, &status);
            }
        }
    }

    async fn count_silence(&self, vote: Vote) {
        let mut contacts = self.detector().contacts();
        let mut steps = 0;
        loop {
            tokio::time::sleep(self.timers.silence_step()).await;
            let before = std::mem::replace(&mut contacts, self.detector().contacts());
            steps = if before == contacts { (steps + 1).min(SILENCE_STEPS + 1) } else { 1 };
            if steps == SILENCE_STEPS {
                self.detector().suspect(vote, contacts);
            }
        }
    }

    /// Campaigns once a quorum suspects the leader.
    async fn campaign(&self, vote: Vote) {
        let mut attempts: Option<(Instant, Instant)> = None;
        loop {
            self.detector().wait_for_suspicion().await;
            self.votes.promise_ended().await;
            let now = clock::now();
            let is_recent = |at: Instant| now < at + self.timers.leader_silence();
            let first = attempts.filter(|(_, last)| is_recent(*last)).map_or(now, |(first, _)| first);
            attempts = Some((first, now));
            let may_campaign = || self.is_eligible() && self.detector().suspected() == Some(vote);
            if may_campaign() && self.wins_pre_vote(vote, Some(vote.leader_id.node_id), None).await && may_campaign() {
                if self.votes.campaign(&self.raft, vote).await.unwrap_or(false) {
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
            tokio::time::sleep_until(now + if is_recent(first) { self.retry_pause() } else { self.timers.heartbeat })
                .await;
        }
    }

    /// Campaigns after an election has failed, as soon as a quorum would vote for this node.
    ///
    /// When a cut heals, a candidate can depose the leader that resumes at that moment, and still lose. That leader
    /// has the longest log, so it tries first. All other voters leave the election its full time.
    async fn campaign_without_leader(&self, vote: Vote, was_deposed: bool) {
        // A sole voter always elects itself. On a slow disk, another campaign would interrupt that election.
        if voters(&self.leadership.membership()).len() == 1 {
            return;
        }
        let mut next = clock::now() + if was_deposed { self.timers.heartbeat } else { self.timers.election_max };
        loop {
            tokio::time::sleep_until(next).await;
            self.votes.promise_ended().await;
            next = clock::now() + self.timers.heartbeat;
            if self.log.progress().elections.is_pausing(self.timers) {
                continue;
            }
            if self.is_eligible() && self.wins_pre_vote(vote, None, None).await && self.is_eligible() {
                if self.votes.campaign(&self.raft, vote).await.unwrap_or(false) {
                    tracing::info!("the last election has failed; starting another");
                }
                return;
            }
        }
    }

    pub(in crate::raft) fn last_log_id(&self) -> Option<LogId> {
        self.log.last().max(self.state.applied().borrow().position).map(LogId::from)
    }

    /// The pause before a probe or a pre-vote is repeated.
    fn retry_pause(&self) -> Duration {
        self.peers.contacts.distances().quorum.max(RETRY_PAUSE_MIN).min(self.timers.heartbeat)
    }

    /// An unfit voter leaves its campaign to openraft's timer.
    fn is_eligible(&self) -> bool {
        self.may_lead() && !self.peers.contacts.own_health().is_unfit
    }

    pub(in crate::raft) fn may_lead(&self) -> bool {
        self.may_campaign.load(Ordering::Relaxed) && !self.state.integrity.is_out_of_service()
    }

    /// Whether a quorum would vote for this node. A voter with a longer log refuses, and campaigns itself. `witness`
    /// counts as a vote, but then one of the given members must vote too.
    pub(in crate::raft) async fn wins_pre_vote(
        &self,
        vote: Vote,
        suspect: Option<NodeId>,
        witness: Option<(NodeId, &BTreeSet<NodeId>)>,
    ) -> bool {
        let me = self.peers.me;
        let membership = self.leadership.membership();
        let request = VoteRequest::new(Vote::new(vote.leader_id.term.next(), me), self.last_log_id());
        if self.leadership.findings.forbids(Action::Campaign)
            || (witness.is_none() && self.peers.witness.bars_vote(&request, &membership))
        {
            return false;
        }
        let request = Request::PreVote(request);
        let mut responses = FuturesUnordered::new();
        for (id, member) in voters(&membership) {
            if id != me && Some(id) != suspect {
                let timeout = self.peers.contacts.call_timeout(id);
                let call = self.peers.call_located(id, member, Channel::Control, &request, timeout);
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

    /// Followers have no other reason to call each other on these channels, and a new connection takes two round trips.
    async fn keep_connections_warm(&self) {
        // The first writes to a new leader need those connections themselves.
        let mut new_leader = self.leadership.leader().id();
        loop {
            let membership = self.leadership.membership();
            let leader = new_leader.take();
            let request = Request::LeadershipStatus;
            let timeout = self.timers.election_max;
            let mut calls = Vec::new();
            for (id, member) in voters(&membership) {
                for channel in [Channel::Control, Channel::Append, Channel::Forward] {
                    if id != self.peers.me && Some(id) != leader {
                        calls.push(self.peers.call_located(id, member, channel, &request, timeout));
                    }
                }
            }
            let is_warm = join_all(calls).await.iter().all(Result::is_ok);
            tokio::time::sleep(if is_warm { WARM_INTERVAL } else { self.timers.leader_silence() }).await;
        }
    }
}
