//! The frozen layouts of openraft's RPC types in peer messages.
//!
//! openraft changes its own serialization between versions, which would break rolling upgrades. With these
//! definitions, a changed field is a compile error instead. The types of the fields still use openraft's
//! serialization, which the fixture `peer-messages-v2` checks.

use openraft::raft;
use serde::{Deserialize, Serialize};

use crate::raft::types::{Entry, LogId, TypeConfig, Vote};

#[derive(Serialize, Deserialize)]
#[serde(remote = "raft::AppendEntriesRequest<TypeConfig>")]
pub(super) struct AppendRequest {
    vote: Vote,
    prev_log_id: Option<LogId>,
    entries: Vec<Entry>,
    leader_commit: Option<LogId>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::raft) enum AppendResponse {
    Success,
    /// No release sends it.
    PartialSuccess(Option<LogId>),
    Conflict,
    HigherVote(Vote),
}

impl From<raft::AppendResult<TypeConfig>> for AppendResponse {
    fn from(result: raft::AppendResult<TypeConfig>) -> Self {
        match result {
            Ok(_) => Self::Success,
            Err(raft::AppendError::Conflict { log_id: _, hint: _ }) => Self::Conflict,
            Err(raft::AppendError::HigherVote(vote)) => Self::HigherVote(vote),
        }
    }
}

impl AppendResponse {
    /// The result of an append from after `prev` up to `last`; `None` if such an append can't have this response.
    pub(in crate::raft) fn result(
        self,
        prev: Option<LogId>,
        last: Option<LogId>,
    ) -> Option<raft::AppendResult<TypeConfig>> {
        match self {
            Self::Success => Some(Ok(last)),
            Self::PartialSuccess(upto) => (prev..=last).contains(&upto).then_some(Ok(upto)),
            Self::Conflict => Some(Err(raft::AppendError::Conflict { log_id: prev?, hint: None })),
            Self::HigherVote(vote) => Some(Err(raft::AppendError::HigherVote(vote))),
        }
    }
}

#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(in crate::raft) struct VoteRequest {
    pub(in crate::raft) vote: Vote,
    pub(in crate::raft) last_log_id: Option<LogId>,
    /// Whether the voter ignores that it has recently heard from a leader. openraft also names that leader, so that a
    /// late transfer can't end a later leader's lease. Our lease needs a commit of that leader, which the candidate lacks.
    pub(in crate::raft) leadership_transfer: bool,
}

impl From<raft::VoteRequest<TypeConfig>> for VoteRequest {
    fn from(raft::VoteRequest { vote, last_log_id, leadership_transfer_from }: raft::VoteRequest<TypeConfig>) -> Self {
        Self { vote, last_log_id, leadership_transfer: leadership_transfer_from.is_some() }
    }
}

impl VoteRequest {
    pub(in crate::raft) fn new(vote: Vote, last_log_id: Option<LogId>) -> Self {
        Self { vote, last_log_id, leadership_transfer: false }
    }

    /// openraft's request, for a voter whose vote is `current`.
    pub(in crate::raft) fn for_voter(self, current: Vote) -> raft::VoteRequest<TypeConfig> {
        let Self { vote, last_log_id, leadership_transfer } = self;
        raft::VoteRequest { vote, last_log_id, leadership_transfer_from: leadership_transfer.then_some(current) }
    }
}

#[derive(Serialize, Deserialize)]
#[serde(remote = "raft::VoteResponse<TypeConfig>")]
pub(in crate::raft) struct VoteResponse {
    vote: Vote,
    vote_granted: bool,
    last_log_id: Option<LogId>,
}

#[derive(Serialize, Deserialize)]
#[serde(remote = "raft::SnapshotResponse<TypeConfig>")]
pub(in crate::raft) struct SnapshotResponse {
    vote: Vote,
}
