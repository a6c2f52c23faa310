//! Detects a failed leader and campaigns, sooner than openraft's election timer would (ADR 24).
//!
//! Each voter keeps one call open at the leader. If that call breaks and a second one fails too, the leader's process
//! is gone. A leader that is only silent is suspected after [`Timers::failover_silence`].
//!
//! A suspecting voter asks for pre-votes once per round trip, and campaigns when a quorum suspects the leader too.
//! openraft's timer remains as the fallback.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::StreamExt;
use futures::future::join_all;
use futures::stream::FuturesUnordered;
use openraft::raft::VoteRequest;
use prometheus_client::metrics::counter::Counter;

use super::detector::FailureDetector;
use super::votes::VoteGate;
use crate::clock::{self, Instant};
use crate::raft::config::Timers;
use crate::raft::leadership::{Leader, Leadership};
use crate::raft::log_store::LogStore;
use crate::raft::quorum::{is_quorum, is_voter, voters};
use crate::raft::replication::messages::{Request, Response};
use crate::raft::replication::network::{PeerError, Peers};
use crate::raft::store::state_store::{StateAccess, StateStore};
use crate::raft::types::{LogId, TypeConfig, Vote};
use crate::transport::Channel;
use crate::types::Member;

/// Silence is counted in this many steps, so that time in which this process did not run does not count.
const SILENCE_STEPS: u32 = 14;

/// The leader responds to the open call this many times within the silence that makes it suspect.
const RESPONSES_PER_SILENCE: u32 = 3;

/// How often the connections that a failover needs are used, so that they stay in the transport's pool.
const WARM_INTERVAL: Duration = Duration::from_secs(20);

/// What a call to the leader has shown.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Probe {
    Leads,
    /// The connection was refused or reset, or the member has restarted.
    Failed,
    /// The member is of an older version.
    Unsupported,
    /// There was no response in time.
    Silent,
    /// An election is in progress.
    Inconclusive,
}

/// The task of one node that watches the leader.
pub(in crate::raft) struct Failover {
    pub(in crate::raft) raft: openraft::Raft<TypeConfig, StateStore>,
    pub(in crate::raft) peers: Peers,
    pub(in crate::raft) leadership: Leadership,
    pub(in crate::raft) votes: VoteGate,
    pub(in crate::raft) timers: Timers,
    pub(in crate::raft) log: LogStore,
    pub(in crate::raft) state: StateAccess,
    pub(in crate::raft) may_campaign: Arc<AtomicBool>,
    pub(in crate::raft) elections: Counter,
}

impl Failover {
    pub(in crate::raft) async fn run(self) {
        loop {
            let mut changes = self.leadership.subscribe();
            let vote = self.leadership.vote();
            let watch = async {
                if let Leader::Other(_, leader) = self.leadership.leader()
                    && is_voter(&self.leadership.membership(), self.peers.me)
                {
                    let detect = futures::future::join(self.probe_leader(vote, &leader), self.count_silence(vote));
                    futures::future::join3(detect, self.campaign(vote), self.keep_connections_warm()).await;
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

    /// Keeps a call open at the leader, and suspects the leader if it cannot be reached after that call broke.
    async fn probe_leader(&self, vote: Vote, leader: &Member) {
        let hold = self.timers.failover_silence() / RESPONSES_PER_SILENCE;
        let watch = Request::WatchLeader { hold_ms: u64::try_from(hold.as_millis()).unwrap_or(u64::MAX) };
        let mut backoff = self.timers.rtt;
        loop {
            let began = clock::now();
            let mut probe = self.probe(vote, leader, &watch, hold + self.timers.election_max).await;
            if matches!(probe, Probe::Failed | Probe::Unsupported) {
                probe = self.probe(vote, leader, &Request::LeadershipStatus, self.timers.election_max).await;
            }
            self.leadership.set_leader_unreachable(matches!(probe, Probe::Failed | Probe::Silent));
            if probe == Probe::Failed {
                self.detector().suspect(vote, self.detector().contacts());
                tokio::time::sleep(backoff).await;
                backoff = (backoff * 2).min(self.timers.election_min);
                continue;
            }
            if probe == Probe::Leads {
                self.detector().contact();
                backoff = self.timers.rtt;
            }
            tokio::time::sleep_until(began + hold).await;
        }
    }

    async fn probe(&self, vote: Vote, leader: &Member, request: &Request, timeout: Duration) -> Probe {
        let deadline = clock::now() + timeout;
        match self.peers.call_located(vote.leader_id.node_id, leader, Channel::Control, request, timeout).await {
            Ok(Response::LeadershipStatus(status)) if status.vote.leader_id == vote.leader_id => {
                if status.leads {
                    Probe::Leads
                } else {
                    Probe::Failed
                }
            }
            Err(PeerError::Call(_)) if clock::now() < deadline => Probe::Failed,
            Err(PeerError::Call(_)) => Probe::Silent,
            Err(PeerError::Refused(_)) => Probe::Unsupported,
            Ok(_) | Err(_) => Probe::Inconclusive,
        }
    }

    async fn count_silence(&self, vote: Vote) {
        let (mut contacts, mut steps) = (self.detector().contacts(), 0);
        loop {
            tokio::time::sleep(self.timers.failover_silence() / SILENCE_STEPS).await;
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
            let may_campaign = || {
                let is_eligible = self.may_campaign.load(Ordering::Relaxed) && !self.state.integrity.is_fenced();
                is_eligible && self.detector().suspected() == Some(vote)
            };
            if may_campaign() && self.wins_pre_vote(vote).await && may_campaign() {
                if self.votes.campaign(&self.raft, vote).await.unwrap_or(false) {
                    tracing::info!(
                        leader = vote.leader_id.node_id.get(),
                        "the leader has failed; starting an election"
                    );
                    self.elections.inc();
                }
                return;
            }
            // If the others still hear the leader after that long, the fault is in this node's link.
            tokio::time::sleep_until(now + if is_recent(first) { self.timers.rtt } else { self.timers.election_min })
                .await;
        }
    }

    /// Whether a quorum would vote for this node. A voter with a longer log refuses, and campaigns itself.
    async fn wins_pre_vote(&self, leader: Vote) -> bool {
        let (me, membership) = (self.peers.me, self.leadership.membership());
        let last_log_id = self.log.last().max(self.state.applied().borrow().position).map(LogId::from);
        let request = Request::PreVote(VoteRequest::new(Vote::new(leader.leader_id.term.next(), me), last_log_id));
        let mut responses = FuturesUnordered::new();
        for (id, member) in voters(&membership) {
            if id != me && id != leader.leader_id.node_id {
                let call = self.peers.call_located(id, member, Channel::Control, &request, self.timers.heartbeat);
                responses.push(async move {
                    matches!(call.await, Ok(Response::Vote(response)) if response.vote_granted).then_some(id)
                });
            }
        }
        let mut granted = BTreeSet::from([me]);
        while !is_quorum(&membership, &granted) {
            let Some(voter) = responses.next().await else { return false };
            granted.extend(voter);
        }
        true
    }

    /// Followers have no other reason to call each other on these channels, and a new connection takes two round trips.
    async fn keep_connections_warm(&self) {
        while self.timers.far() {
            let (membership, leader) = (self.leadership.membership(), self.leadership.leader().id());
            let (request, timeout) = (Request::LeadershipStatus, self.timers.election_max);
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
