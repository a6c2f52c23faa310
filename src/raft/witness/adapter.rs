//! Answers openraft's calls to the witness. Only a vote in a leadership transfer waits for the store.
//!
//! openraft takes each acknowledgement as a confirmation of the leadership too. These are none, so reads must not rely
//! on openraft's confirmations (`read::confirmation`).

use std::sync::Arc;
use std::time::Duration;

use futures::{Stream, StreamExt, stream};
use openraft::AnyError;
use openraft::error::{RPCError, Unreachable};
use openraft::raft::{AppendEntriesRequest, VoteResponse};

use super::state::{Engagement, WitnessState};
use crate::raft::peer::wire::VoteRequest;
use crate::raft::types::{LeaderId, LogId, Responses, TypeConfig};
use crate::types::NodeId;

/// An append fails after this long, because a pending one keeps openraft from purging the log.
const APPEND_TIMEOUT: Duration = Duration::from_secs(1);

/// openraft's probes have fewer entries. The response to a probe must not go beyond it.
const PROBE_ENTRIES_MAX: usize = 32;

/// The counterpart of `PeerClient` for a witness.
#[derive(Clone)]
pub(in crate::raft) struct WitnessClient {
    pub(in crate::raft) state: Arc<WitnessState>,
    pub(in crate::raft) id: NodeId,
}

pub(in crate::raft) fn unreachable() -> RPCError<TypeConfig> {
    RPCError::Unreachable(Unreachable::new(&AnyError::error("the witness is not in use")))
}

impl WitnessClient {
    async fn wait_for(&self, wanted: impl Fn(&Engagement) -> bool) -> Option<LogId> {
        let mut engagements = self.state.engagement.subscribe();
        loop {
            if let Some(engagement) = &*engagements.borrow_and_update()
                && engagement.witness == self.id
                && wanted(engagement)
            {
                return engagement.flushed;
            }
            engagements.next_change().await;
        }
    }

    /// Waits until the witness may acknowledge `entry` to `leader` (W5). Returns the last such entry.
    pub(in crate::raft) async fn flushed(&self, leader: LeaderId, entry: Option<LogId>) -> Option<LogId> {
        self.wait_for(|engagement| engagement.leader == leader && engagement.flushed >= entry).await
    }

    /// Responds to appends and heartbeats.
    pub(in crate::raft) fn append<S>(self, input: S) -> Responses<'static>
    where
        S: Stream<Item = AppendEntriesRequest<TypeConfig>> + Send + Unpin + 'static,
    {
        Box::pin(stream::unfold(Some((self, input, 0_usize)), |session| async {
            let (client, mut input, entries) = session?;
            // Wait first, because taking a request makes openraft read the log.
            if tokio::time::timeout(APPEND_TIMEOUT, client.wait_for(|_| true)).await.is_err() {
                return Some((Err(unreachable()), None));
            }
            let AppendEntriesRequest { vote, prev_log_id, entries: sent, .. } = input.next().await?;
            let last = sent.last().map(|entry| entry.log_id).or(prev_log_id);
            let entries = entries + sent.len();
            drop(sent);
            Some(match tokio::time::timeout(APPEND_TIMEOUT, client.flushed(vote.leader_id, last)).await {
                // Skip ahead, or openraft would read the whole log since the last engagement.
                Ok(flushed) if entries > PROBE_ENTRIES_MAX && flushed > last => (Ok(Ok(flushed)), None),
                Ok(_) => (Ok(Ok(last)), Some((client, input, entries))),
                Err(_) => (Err(unreachable()), None),
            })
        }))
    }

    /// Grants the vote that `candidate` has written before it campaigned (W7).
    pub(in crate::raft) async fn vote(&self, request: &VoteRequest) -> Option<VoteResponse<TypeConfig>> {
        let candidate = request.vote.leader_id;
        let last = request.last_log_id;
        if request.leadership_transfer {
            let series = self.state.series_of(self.id)?;
            let newest = series.read().await.ok()?;
            if newest.record.replicas.contains(&candidate.node_id) && newest.record.accepts(last) {
                let record = series.write(newest, candidate, |_| ()).await?;
                *self.state.granted_vote.lock() = Some((self.id, record));
            }
        }
        let (witness, record) = self.state.granted_vote.lock().clone()?;
        let is_granted = witness == self.id && record.vote() == candidate && record.accepts(last);
        if is_granted && !record.trusts(candidate.node_id) {
            // A replica's vote shows that the candidate has every entry which the witness has acknowledged.
            let mut voters = self.state.voters.subscribe();
            voters.wait_for(|votes| record.replicas.iter().any(|id| votes.get(id) == Some(&candidate))).await.ok()?;
        }
        is_granted.then_some(VoteResponse { vote: request.vote, vote_granted: true, last_log_id: None })
    }
}
