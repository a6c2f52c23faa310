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

#[derive(Serialize, Deserialize)]
#[serde(remote = "raft::AppendEntriesResponse<TypeConfig>")]
pub(super) enum AppendResponse {
    Success,
    PartialSuccess(Option<LogId>),
    Conflict,
    HigherVote(Vote),
}

#[derive(Serialize, Deserialize)]
#[serde(remote = "raft::VoteRequest<TypeConfig>")]
pub(super) struct VoteRequest {
    vote: Vote,
    last_log_id: Option<LogId>,
    leadership_transfer: bool,
}

#[derive(Serialize, Deserialize)]
#[serde(remote = "raft::VoteResponse<TypeConfig>")]
pub(super) struct VoteResponse {
    vote: Vote,
    vote_granted: bool,
    last_log_id: Option<LogId>,
}

#[derive(Serialize, Deserialize)]
#[serde(remote = "raft::SnapshotResponse<TypeConfig>")]
pub(super) struct SnapshotResponse {
    vote: Vote,
}
