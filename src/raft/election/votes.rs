//! Handles vote requests, and keeps the promises on which a leader's read lease rests (ADR 23).
//!
//! For [`PROMISE`] after a promise, and after a restart, this node votes for no member, itself included. Only the
//! election of a leadership transfer is exempt, because the leader ends its lease before it starts one.

use std::sync::Arc;
use std::time::Duration;

use openraft::error::Fatal;
use openraft::raft::VoteResponse;
use parking_lot::Mutex;

use super::detector::FailureDetector;
use crate::clock::{self, Instant};
use crate::raft::peer::wire::VoteRequest;
use crate::raft::store::state_store::Raft;
use crate::raft::types::{TypeConfig, Vote};

/// How long a voter withholds its vote after a lease promise. It is fixed by the peer protocol, so a restarted voter
/// knows how long to wait.
pub(in crate::raft) const PROMISE: Duration = Duration::from_millis(700);

type VoteResult = Result<VoteResponse<TypeConfig>, Fatal<TypeConfig>>;

/// Rejects vote requests while a promise binds this node. Clones share their state.
#[derive(Clone, Default)]
pub(in crate::raft) struct VoteGate(Arc<PromiseState>);

#[derive(Default)]
struct PromiseState {
    promised_until: Mutex<Option<Instant>>,
    /// Held from the check of a promise until the vote is cast, so that no promise is made in between.
    voting: tokio::sync::Mutex<()>,
}

impl VoteGate {
    /// The gate of a node that starts. One that `has_voted` before may have made a promise just before it stopped.
    pub(in crate::raft) fn new(has_voted: bool) -> Self {
        let gate = Self::default();
        if has_voted {
            gate.extend_promise();
        }
        gate
    }

    fn extend_promise(&self) {
        *self.0.promised_until.lock() = Some(clock::now() + PROMISE);
    }

    /// The end of the promise that binds this node now.
    fn promised_until(&self) -> Option<Instant> {
        self.0.promised_until.lock().filter(|until| clock::now() < *until)
    }

    /// Returns once no promise binds this node.
    pub(in crate::raft) async fn promise_ended(&self) {
        while let Some(until) = self.promised_until() {
            tokio::time::sleep_until(until).await;
        }
    }

    /// Makes a promise to `leader`, if this node follows it; returns whether it did.
    pub(in crate::raft) async fn promise(&self, raft: &Raft, leader: Vote) -> Result<bool, Fatal<TypeConfig>> {
        // A restarted node withholds its vote only if it finds a vote on disk, so promise nothing before one is saved.
        if raft.watch_vote_progress().get().is_none_or(|saved| saved.leader_id != leader.leader_id) {
            return Ok(false);
        }
        let _voting = self.0.voting.lock().await;
        let gate = self.clone();
        // On Raft's own task, so that a campaign of this node either prevents the promise or sees it.
        raft.with_raft_state(move |state| {
            let follows = *state.vote_ref() == leader;
            if follows {
                gate.extend_promise();
            }
            follows
        })
        .await
    }

    /// Responds to a request for a vote.
    pub(in crate::raft) async fn vote(
        &self,
        raft: &Raft,
        detector: &FailureDetector,
        mut request: VoteRequest,
    ) -> Result<VoteResponse<TypeConfig>, openraft::error::RaftError<TypeConfig>> {
        let _voting = self.0.voting.lock().await;
        if !request.leadership_transfer && self.promised_until().is_some() {
            return Ok(refusal(raft).await?);
        }
        // The flag only makes openraft ignore that it has recently heard from the leader.
        let current = raft.with_raft_state(|state| *state.vote_ref()).await?;
        request.leadership_transfer |= detector.suspected().is_some();
        raft.vote(request.for_voter(current)).await
    }

    /// Responds to a pre-vote request, as [`Self::vote`] would to the real one.
    pub(in crate::raft) async fn pre_vote(
        &self,
        raft: &Raft,
        detector: &FailureDetector,
        request: VoteRequest,
    ) -> Result<VoteResponse<TypeConfig>, openraft::error::RaftError<TypeConfig>> {
        let candidate = request.vote;
        let last_log_id = request.last_log_id;
        let mut response = raft.pre_vote(openraft::raft::VoteRequest::new(candidate, last_log_id)).await?;
        if detector.suspected() == Some(response.vote) || has_stepped_down(response.vote, candidate) {
            response.vote_granted = candidate > response.vote && last_log_id >= response.last_log_id;
        }
        response.vote_granted &= self.promised_until().is_none();
        Ok(response)
    }

    /// Starts an election, unless this node has voted or found a leader since `vote`; returns whether it did.
    pub(in crate::raft) async fn campaign(&self, raft: &Raft, vote: Vote) -> Result<bool, Fatal<TypeConfig>> {
        let _voting = self.0.voting.lock().await;
        let current = raft.with_raft_state(|state| *state.vote_ref()).await?;
        // A restarted leader's vote is committed on disk but not in memory. That difference is not a new vote.
        let is_unchanged = current.leader_id == vote.leader_id && (vote.committed || !current.committed);
        if is_unchanged {
            raft.trigger().elect(false).await?;
        }
        Ok(is_unchanged)
    }
}

/// Whether the candidate is the leader that this node follows, which then no longer leads.
fn has_stepped_down(leader: Vote, candidate: Vote) -> bool {
    leader.committed && candidate.leader_id.node_id == leader.leader_id.node_id && candidate > leader
}

async fn refusal(raft: &Raft) -> VoteResult {
    raft.with_raft_state(|state| VoteResponse { vote: *state.vote_ref(), vote_granted: false, last_log_id: None }).await
}
