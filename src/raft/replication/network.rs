//! The RPC client with which openraft calls other members.
//!
//! Heartbeats, appends, votes and snapshots use separate channels. An unreachable peer is reported as such, so that
//! openraft backs off. Pre-votes are really sent, never assumed.

use std::borrow::Cow;
use std::future::Future;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures::{Stream, StreamExt, stream};
use openraft::base::BoxFuture;
use openraft::error::{NetworkError, RPCError, ReplicationClosed, StreamingError};
use openraft::network::{Backoff, RPCOption, stream_append_sequential};
use openraft::raft::{
    AppendEntriesRequest, AppendResult, SnapshotResponse, TransferLeaderRequest, TransferLeaderResponse, VoteRequest,
    VoteResponse,
};
use openraft::{RaftNetworkFactory, RaftNetworkV2};
use tokio::time::timeout;

use super::pipeline;
use super::snapshot_transfer::{self, OutgoingTransfers};
use super::voter_logs::VoterLogs;
use crate::clock::{self, Instant};
use crate::raft::election::votes::VoteGate;
use crate::raft::log_store::LogProgress;
use crate::raft::peer::messages::{Request, Response};
use crate::raft::peer::peers::{PeerError, Peers, unexpected};
use crate::raft::peer::rejections::Rejections;
use crate::raft::peer::wire;
use crate::raft::read::lease::ReadLease;
use crate::raft::rollback::findings::{Action, Findings};
use crate::raft::rollback::lost_entries::AckTracker;
use crate::raft::types::{LogId, Responses, Snapshot, TypeConfig, Vote};
use crate::raft::witness::adapter::{self, WitnessClient};
use crate::replica::snapshot_store::SnapshotHandle;
use crate::transport::{CallError, Channel, Pipe};
use crate::types::{Member, NodeId};

/// An append may wait for a slow disk on the other side: it gets at least this long, whatever the heartbeat interval.
const APPEND_TIMEOUT_MIN: Duration = Duration::from_secs(2);

/// Creates the clients with which openraft calls members.
#[derive(Clone)]
pub(in crate::raft) struct NetworkFactory {
    pub(in crate::raft) peers: Peers,
    pub(in crate::raft) outgoing: Arc<OutgoingTransfers>,
    pub(in crate::raft) refusals: Arc<Rejections>,
    pub(in crate::raft) acknowledged: Arc<AckTracker>,
    pub(in crate::raft) findings: Arc<Findings>,
    pub(in crate::raft) votes: VoteGate,
    pub(in crate::raft) lease: ReadLease,
    pub(in crate::raft) voter_logs: VoterLogs,
    pub(in crate::raft) log: Arc<LogProgress>,
}

impl RaftNetworkFactory<TypeConfig> for NetworkFactory {
    type Network = PeerClient;

    async fn new_client(&mut self, target: NodeId, member: &Member) -> PeerClient {
        let was_stranded = AtomicBool::new(false);
        PeerClient { network: self.clone(), target, member: member.clone(), channel: Channel::Append, was_stranded }
    }

    async fn new_heartbeat_client(&mut self, target: NodeId, member: &Member) -> PeerClient {
        PeerClient { channel: Channel::Heartbeat, ..self.new_client(target, member).await }
    }

    async fn new_snapshot_client(&mut self, target: NodeId, member: &Member) -> PeerClient {
        PeerClient { channel: Channel::Snapshot, ..self.new_client(target, member).await }
    }
}

/// The RPC client for one member.
pub(in crate::raft) struct PeerClient {
    pub(super) network: NetworkFactory,
    target: NodeId,
    /// The member's details when this client was created.
    member: Member,
    channel: Channel,
    /// Whether an append was abandoned as stranded (`contacts`) since the member last responded to an append.
    was_stranded: AtomicBool,
}

impl PeerClient {
    /// The client that answers instead, if the target is a witness.
    fn witness(&self) -> Option<WitnessClient> {
        self.member.is_witness().then(|| WitnessClient { state: self.network.peers.witness.clone(), id: self.target })
    }

    /// Whether this append or heartbeat may be sent now (`health::quorum`).
    pub(in crate::raft) fn may_append(&self) -> Result<(), PeerError> {
        let contacts = &self.network.peers.contacts;
        // Over a link that is too slow even for health probes, entries would only postpone an election.
        let responds = || contacts.responds_in_time(self.target) || contacts.responds_to_probes(self.target);
        let may_send = match contacts.own_health().yielding {
            // openraft learns of a later vote only from the response.
            Some(own) => contacts.report(self.target).is_some_and(|report| report.vote > Some(own.leader_id)),
            None => !contacts.is_quorum_silent() || (self.channel == Channel::Append && responds()),
        };
        if !may_send {
            return Err(PeerError::Refused("not sent: this leader yields, or no quorum responds to it".into()));
        }
        Ok(())
    }

    /// Runs a step of an append that has waited since `since`, unless a network cut strands it (`contacts`).
    pub(super) async fn unless_stranded<T>(
        &self,
        since: Instant,
        step: impl Future<Output = Result<T, PeerError>>,
    ) -> Result<T, PeerError> {
        // On a slow link, a large append delays heartbeats and so looks stranded. Its retry therefore gets the full
        // timeout.
        let may_give_up = self.channel == Channel::Append && !self.was_stranded.load(Ordering::Relaxed);
        tokio::select! {
            biased;
            result = step => result,
            () = self.network.peers.contacts.stranded(self.target, since), if may_give_up => {
                self.was_stranded.store(true, Ordering::Relaxed);
                let (peer, reason) = (self.member().peer_addr.clone(), "its connection stalled in a network cut".into());
                Err(CallError::NoAnswer { peer, reason }.into())
            }
        }
    }

    /// Records the response to an append.
    pub(in crate::raft) fn responded(&self, took: Duration) {
        self.was_stranded.store(false, Ordering::Relaxed);
        self.network.peers.contacts.responded(self.target, took);
    }

    /// The timeout of an append, without its transmission time.
    pub(in crate::raft) fn append_timeout(&self, option: &RPCOption) -> Duration {
        match self.channel {
            Channel::Heartbeat => self.network.peers.contacts.call_timeout(self.target),
            _ => option.hard_ttl().max(APPEND_TIMEOUT_MIN),
        }
    }

    pub(in crate::raft) fn target(&self) -> NodeId {
        self.target
    }

    /// The round-trip time to the member, if known.
    pub(in crate::raft) fn rtt(&self) -> Option<Duration> {
        self.network.peers.contacts.rtt(self.target)
    }

    /// The member with its current address.
    fn member(&self) -> Cow<'_, Member> {
        match self.network.peers.book.address(self.target) {
            Some(moved) if moved != self.member.peer_addr => {
                Cow::Owned(Member { peer_addr: moved, ..self.member.clone() })
            }
            _ => Cow::Borrowed(&self.member),
        }
    }

    /// Encodes a request to this member, and compresses it if that pays off.
    pub(in crate::raft) async fn encode(&self, request: &Request) -> Result<Bytes, PeerError> {
        self.network.peers.encode(self.target, &self.member, request).await
    }

    /// Opens a connection for pipelined requests.
    pub(in crate::raft) async fn pipe(&self, channel: Channel, deadline: Instant) -> Result<Box<dyn Pipe>, PeerError> {
        let address = self.member().peer_addr.clone();
        Ok(self.network.peers.transport.pipe(&address, channel, deadline).await?)
    }

    pub(in crate::raft) async fn call(
        &self,
        channel: Channel,
        request: &Request,
        timeout: Duration,
    ) -> Result<Response, PeerError> {
        let member = self.member();
        let answer = self.network.peers.call(self.target, &member, channel, request, timeout).await;
        answer.inspect_err(|error| self.note_rejection(error))
    }

    pub(super) fn note_rejection(&self, error: &PeerError) {
        if let PeerError::Refused(reason) = error {
            self.network.refusals.note(self.target, &self.member().peer_addr, &reason.to_string());
        }
    }

    fn send_appends<S>(&mut self, input: S, option: RPCOption) -> BoxedResponses<'_>
    where
        S: Stream<Item = AppendEntriesRequest<TypeConfig>> + Send + Unpin + 'static,
    {
        Box::pin(async move {
            let grants = self.network.lease.grants.clone();
            let target = self.target;
            Ok(if let Some(witness) = self.witness() {
                // With one member in each site, only the witness's acknowledgements show that a reader lags.
                grants.withhold(grants.record(target, witness.append(input)), 1)
            } else if self.channel == Channel::Append {
                let input = self.network.peers.notices.coalesce(input);
                let responses = match self.network.peers.transport.has_pipes() {
                    true => pipeline::append(self, input, &option),
                    false => stream_append_sequential(self, input, option).await?,
                };
                grants.withhold(grants.record(target, responses), pipeline::APPENDS_MAX)
            } else {
                // The response to a heartbeat commits nothing.
                grants.record(target, stream_append_sequential(self, input, option).await?)
            })
        })
    }

    #[expect(clippy::result_large_err, reason = "openraft defines the error")]
    async fn request_vote(
        &self,
        rpc: wire::VoteRequest,
        option: &RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        let timed_out = |elapsed| RPCError::Network(NetworkError::new(&elapsed));
        // This node has voted for itself. That vote counts only once others are asked.
        if !rpc.leadership_transfer {
            // openraft never cancels this call, and a promise can be renewed for as long as a leader lives.
            timeout(option.hard_ttl(), self.network.votes.promise_ended()).await.map_err(timed_out)?;
        }
        // A voter must fsync its vote, and the witness may wait for that. A late vote counts while this election lasts.
        let allowed = self.network.peers.contacts.timers().election_time_max();
        if let Some(witness) = self.witness() {
            self.check_log_ids()?;
            return timeout(allowed, witness.vote(&rpc)).await.map_err(timed_out)?.ok_or_else(adapter::unreachable);
        }
        let response = self.ask_for_vote(Request::Vote(rpc), allowed).await?;
        self.network.voter_logs.record(self.target, &rpc, &response);
        if response.vote_granted {
            self.network.peers.witness.note_voter(rpc.vote.leader_id, self.target);
        }
        Ok(response)
    }

    fn check_log_ids(&self) -> Result<(), PeerError> {
        if self.network.findings.forbids(Action::Campaign) {
            return Err(PeerError::Refused("not sent: another history has reused this log's ids".into()));
        }
        Ok(())
    }

    #[expect(clippy::result_large_err, reason = "openraft defines the error")]
    async fn ask_for_vote(
        &self,
        request: Request,
        timeout: Duration,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        if let Request::Vote(rpc) | Request::PreVote(rpc) = &request
            && self.network.peers.witness.is_below_floor(rpc)
        {
            return Err(PeerError::Refused("not sent: this log ends below the witness's floor".into()).into());
        }
        self.check_log_ids()?;
        match self.call(Channel::Control, &request, timeout).await? {
            Response::Vote(response) => Ok(response),
            other => Err(unexpected(&other).into()),
        }
    }
}

/// The last entry that a member has after accepting `request`.
pub(in crate::raft) fn last_of(request: &AppendEntriesRequest<TypeConfig>) -> Option<LogId> {
    request.entries.last().map(|entry| entry.log_id).or(request.prev_log_id)
}

/// The future that yields the stream of append responses, in the form that openraft expects.
type BoxedResponses<'s> = BoxFuture<'s, Result<Responses<'s>, RPCError<TypeConfig>>>;

impl RaftNetworkV2<TypeConfig> for PeerClient {
    type SnapshotData = SnapshotHandle;

    fn backoff(&self) -> Option<Backoff> {
        // The witness's client has waited before each error.
        self.member.is_witness().then(|| Backoff::new(std::iter::repeat(Duration::ZERO)))
    }

    async fn append_entries(
        &mut self,
        rpc: AppendEntriesRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<AppendResult<TypeConfig>, RPCError<TypeConfig>> {
        self.may_append()?;
        let timeout = self.append_timeout(&option);
        let prev = rpc.prev_log_id;
        let last = last_of(&rpc);
        let pending = self.network.acknowledged.begin_append(self.target, rpc.vote, prev, last);
        let request = Request::Append(rpc);
        match self.unless_stranded(clock::now(), self.call(self.channel, &request, timeout)).await? {
            Response::Append(response) => {
                self.was_stranded.store(false, Ordering::Relaxed);
                self.network.acknowledged.record_response(&pending, &response);
                Ok(response.result(prev, last).ok_or_else(|| unexpected(&Response::Append(response)))?)
            }
            other => Err(unexpected(&other).into()),
        }
    }

    fn stream_append<'s, S>(&'s mut self, input: S, option: RPCOption) -> BoxedResponses<'s>
    where
        S: Stream<Item = AppendEntriesRequest<TypeConfig>> + Send + Unpin + 'static,
    {
        if self.channel != Channel::Append || !self.network.voter_logs.has(self.target) {
            return self.send_appends(input, option);
        }
        Box::pin(async move {
            let (first, rest) = input.fuse().into_future().await;
            match first.as_ref().and_then(|first| self.network.voter_logs.respond(self.target, first)) {
                Some(response) => Ok(stream::iter([Ok(response)]).boxed()),
                None => self.send_appends(stream::iter(first).chain(rest), option).await,
            }
        })
    }

    async fn vote(
        &mut self,
        rpc: VoteRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        self.request_vote(rpc.into(), &option).await
    }

    async fn pre_vote(
        &mut self,
        rpc: VoteRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        // `witness::candidate` decides when to campaign with the witness.
        if self.member.is_witness() {
            return Err(adapter::unreachable());
        }
        if self.network.log.elections.is_pausing(self.network.peers.contacts.timers()) {
            return Err(PeerError::Refused("not sent: the last election may still succeed".into()).into());
        }
        self.ask_for_vote(Request::PreVote(rpc.into()), option.hard_ttl()).await
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: Snapshot<SnapshotHandle>,
        cancel: impl Future<Output = ReplicationClosed> + Send + 'static,
        _option: RPCOption,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        let send = async {
            let Some(witness) = self.witness() else {
                return snapshot_transfer::send(self, &self.network.outgoing, vote, &snapshot).await;
            };
            // The wait can be long, and must not keep the file.
            let last = snapshot.meta.last_log_id;
            drop(snapshot);
            witness.flushed(vote.leader_id, last).await;
            Ok(SnapshotResponse::new(vote))
        };
        tokio::select! {
            biased;
            closed = cancel => Err(StreamingError::Closed(closed)),
            result = send => result,
        }
    }

    async fn transfer_leader(
        &mut self,
        request: TransferLeaderRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<TransferLeaderResponse<TypeConfig>, RPCError<TypeConfig>> {
        self.network.lease.end(*request.from_leader());
        if self.member.is_witness() {
            return Ok(Ok(()));
        }
        // `leader_transfer` has waited already, unless it was cancelled or openraft began this transfer.
        let _pause = self.network.lease.grants.pause().await;
        let request = Request::TransferLeader {
            from: *request.from_leader(),
            to: *request.to_node_id(),
            last_log_id: request.last_log_id().copied(),
        };
        let mut response = self.call(Channel::Control, &request, option.hard_ttl()).await;
        if matches!(response, Err(PeerError::Call(CallError::NoAnswer { .. }))) {
            // The connection may have been dead, and a transfer can't be cancelled. Repeating the request is harmless.
            let member = self.member();
            response = self
                .network
                .peers
                .call_fresh(self.target, &member, Channel::Control, &request, option.hard_ttl())
                .await;
        }
        match response? {
            Response::TransferLeader(Ok(())) => Ok(Ok(())),
            Response::TransferLeader(Err(reason)) => Err(PeerError::Refused(reason.into()).into()),
            other => Err(unexpected(&other).into()),
        }
    }
}
