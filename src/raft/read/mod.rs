//! Linearizable reads: read barriers (ReadIndex), their leadership confirmation, and the leases that replace it.

pub(super) mod barrier;
mod confirmation;
mod grant_requests;
pub(super) mod grants;
pub(super) mod lease;
pub(super) mod local;

use std::sync::Arc;
use std::time::Duration;

use super::context::RaftContext;
use super::early_commit::EarlyCommit;

/// How long the leader relies on a promise.
const LEASE: Duration = Duration::from_millis(600);

/// The pause before retrying a failed round.
const RETRY_PAUSE: Duration = Duration::from_millis(20);

/// Where a read index comes from: this node if it leads, else the leader.
#[derive(Clone)]
pub(super) struct ReadIndexSource {
    pub(super) node: Arc<RaftContext>,
    pub(super) early_commit: EarlyCommit,
}

/// Which voters to ask in addition to the leader.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Selection {
    /// Only enough for a quorum, because cancelling a call closes its connection.
    Needed,
    /// Every voter, with the timeout of a heartbeat.
    All,
}
