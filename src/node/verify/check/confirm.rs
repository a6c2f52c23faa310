//! Has a majority of the voters confirm data before it leaves the cluster: a state hash for the archive, or the digest
//! of a key range for a mirror.
//!
//! A refilled replica that is not confirmed yet can't outvote another, but it does count here. Otherwise nothing could
//! be confirmed while a member is down. A replica with an undecided mismatch neither gets nor gives a confirmation.

use std::collections::BTreeSet;
use std::time::Duration;

use futures::StreamExt as _;
use futures::future::join_all;
use futures::stream::FuturesUnordered;
use parking_lot::Mutex;
use tokio::sync::Semaphore;
use tokio_util::sync::CancellationToken;

use super::compare;
use super::digest_scope::DigestScope;
use crate::clock::{self, Instant};
use crate::node::verify::messages::{Request, Response};
use crate::node::verify::{ScrubSpeed, Verifier};
use crate::state::Digest;
use crate::types::{LogIndex, NodeId, Revision};

/// The minimum time for which the upload of the log waits for a confirmation. A longer election timeout overrides it.
const STATE_TIMEOUT_MIN: Duration = Duration::from_secs(3);

/// The most digests that are confirmed at a time.
const DIGEST_CALLS_MAX: usize = 4;

/// Differing digests start scrubs at most this often, because any reader can repeat the request.
const SCRUB_INTERVAL_MIN: Duration = Duration::from_mins(10);

/// Whether the other replicas confirm data of this one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Confirmation {
    Confirmed,
    /// There is no other voter.
    Impossible,
    /// Too few members have answered.
    Unanswered,
    /// A replica differs, and no majority agrees with this one.
    Disputed,
}

/// What the confirmations of one member share.
pub(in crate::node::verify) struct Confirmer {
    digest_calls: Semaphore,
    /// When differing digests last started scrubs.
    scrubbed_at: Mutex<Option<Instant>>,
    /// The members that agreed in the last successful confirmation.
    confirmed_by: Mutex<BTreeSet<NodeId>>,
}

impl Default for Confirmer {
    fn default() -> Self {
        Self {
            digest_calls: Semaphore::new(DIGEST_CALLS_MAX),
            scrubbed_at: Mutex::default(),
            confirmed_by: Mutex::default(),
        }
    }
}

impl Verifier {
    /// Confirms the revision and the state hash after a recent entry.
    pub(in crate::node) async fn confirm_state(&self, index: LogIndex, state: (Revision, u128)) -> Confirmation {
        let is_equal = |response| match response {
            Response::Mark { mark, .. } => Some((mark.revision, mark.hash) == state),
            _ => None,
        };
        let asked = self.confirm(Request::UndisputedMark(index), is_equal);
        let timeout = self.peers.timers.election_max.max(STATE_TIMEOUT_MIN);
        tokio::time::timeout(timeout, asked).await.map_or(Confirmation::Unanswered, |(confirmation, _)| confirmation)
    }

    /// Confirms a digest. Members that differ scrub themselves, to find out which is corrupt.
    pub(in crate::node) async fn confirm_digest(&self, scope: DigestScope, digest: &Digest) -> Confirmation {
        // Clients' digest requests must not use up the peer connections, which snapshot transfers need too.
        let _permit = self.confirmer.digest_calls.acquire().await;
        let mine = Response::of_digest(digest);
        let is_equal = |response| matches!(response, Response::RangeDigest { .. }).then(|| response == mine);
        let (confirmation, differing) = self.confirm(Request::RangeDigest(scope), is_equal).await;
        if !differing.is_empty() && self.confirmer.scrubbed_at.lock().is_none_or(|at| at.elapsed() > SCRUB_INTERVAL_MIN)
        {
            *self.confirmer.scrubbed_at.lock() = Some(clock::now());
            tracing::error!(members = self.names(&differing).join(","), "a digest differs between replicas; scrubbing");
            self.request_scrub(ScrubSpeed::Full);
            let start = |id| self.ask(id, Request::Status { start: Some(ScrubSpeed::Full) });
            join_all(differing.into_iter().map(start)).await;
        }
        confirmation
    }

    /// Asks the other voters until a majority agrees. Also returns the members that differ.
    async fn confirm(
        &self,
        request: Request,
        is_equal: impl Fn(Response) -> Option<bool>,
    ) -> (Confirmation, BTreeSet<NodeId>) {
        let condition = self.condition();
        if condition.is_out_of_service() || condition.is_disputed() {
            return (Confirmation::Disputed, BTreeSet::new());
        }
        let roster = self.raft.storing_roster();
        let request = &request;
        let mut others = &roster.voters | &roster.leaving_voters.clone().unwrap_or_default();
        others.remove(&self.raft.id());
        let is_possible = !others.is_empty();
        // Ask the members that confirmed last time first. Asking all would cancel the slower calls, and a cancelled
        // call closes its connection.
        let first = &self.confirmer.confirmed_by.lock().clone();
        let ask_all = &CancellationToken::new();
        let ask = |id| async move {
            if !first.is_empty() && !first.contains(&id) {
                let _ = tokio::time::timeout(self.peers.timers.heartbeat * 2, ask_all.cancelled()).await;
            }
            (id, self.ask_with_retries(id, request.clone()).await)
        };
        let mut responses: FuturesUnordered<_> = others.into_iter().map(ask).collect();
        let mut equal = BTreeSet::from([self.raft.id()]);
        let mut differing = BTreeSet::new();
        while let Some((id, response)) = responses.next().await {
            let agrees = response.and_then(&is_equal);
            if agrees != Some(true) {
                differing.extend(agrees.map(|_| id));
                ask_all.cancel();
            } else if equal.insert(id) && compare::is_majority(&roster, &equal) {
                *self.confirmer.confirmed_by.lock() = equal;
                return (Confirmation::Confirmed, differing);
            }
        }
        let confirmation = match (differing.is_empty(), is_possible) {
            (false, _) => Confirmation::Disputed,
            (true, true) => Confirmation::Unanswered,
            (true, false) => Confirmation::Impossible,
        };
        (confirmation, differing)
    }
}
