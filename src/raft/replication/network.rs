//! The RPC client with which openraft calls other members, over a [`Transport`].
//!
//! Heartbeats, appends, votes and snapshots use separate channels. An unreachable peer is reported as such, so that
//! openraft backs off. Pre-votes are really sent, never assumed. Entries and forwarded commands are compressed only
//! between zones.

use std::borrow::Cow;
use std::future::Future;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures::{Stream, StreamExt, stream};
use openraft::base::BoxFuture;
use openraft::error::{NetworkError, RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::{Backoff, RPCOption, stream_append_sequential};
use openraft::raft::{
    AppendEntriesRequest, AppendResult, SnapshotResponse, TransferLeaderRequest, TransferLeaderResponse, VoteRequest,
    VoteResponse,
};
use openraft::{AnyError, RaftNetworkFactory, RaftNetworkV2};

use super::address_book::AddressBook;
use super::commit_notices::CommitNotices;
use super::compression::MessageCompressor;
use super::contacts::Contacts;
use super::lost_entries::AckTracker;
use super::messages::{
    Envelope, LeaderTimes, LeadershipStatus, Request, Response, decode_timed_response, encode_request,
};
use super::pipeline;
use super::rejections::Rejections;
use super::snapshot_transfer::{self, OutgoingTransfers};
use super::voter_logs::VoterLogs;
use super::wire;
use crate::clock::{self, Instant};
use crate::raft::election::votes::VoteGate;
use crate::raft::proposer::clocks::Clocks;
use crate::raft::read::lease::ReadLease;
use crate::raft::store::snapshot_store::SnapshotHandle;
use crate::raft::types::{LogId, Responses, Snapshot, TypeConfig, Vote};
use crate::raft::witness::adapter::{self, WitnessClient};
use crate::raft::witness::state::WitnessState;
use crate::transport::{CallError, Channel, Pipe, Transport};
use crate::types::{ClusterId, Member, NodeId};

/// An append may wait for a slow disk on the other side: it gets at least this long, whatever the heartbeat interval.
const APPEND_TIMEOUT_MIN: Duration = Duration::from_secs(2);

/// The least bandwidth assumed for a link, in bytes per second. An append's timeout includes its transmission time at
/// this rate. Otherwise a large entry would time out and be resent forever, and block all later ones.
const LINK_BYTES_PER_SECOND_MIN: u64 = 512 * 1024;

/// The transmission time of `bytes` on the slowest supported link.
pub(in crate::raft) fn transmission_time(bytes: usize) -> Duration {
    Duration::from_millis(bytes as u64 * 1_000 / LINK_BYTES_PER_SECOND_MIN)
}

/// This node's identity, and its means to call other members.
#[derive(Clone)]
pub(in crate::raft) struct Peers {
    pub(in crate::raft) transport: Arc<dyn Transport>,
    pub(in crate::raft) cluster: ClusterId,
    pub(in crate::raft) me: NodeId,
    /// The members' current addresses, which can be newer than the membership.
    pub(in crate::raft) book: AddressBook,
    /// This node's zone, until the membership provides one; empty if none is configured.
    pub(in crate::raft) zone: Arc<str>,
    pub(in crate::raft) compressor: MessageCompressor,
    pub(in crate::raft) clocks: Clocks,
    pub(in crate::raft) notices: CommitNotices,
    pub(in crate::raft) contacts: Contacts,
    pub(in crate::raft) witness: Arc<WitnessState>,
}

impl Peers {
    /// Sends one request to a member. For an append, the transmission time is added to the timeout.
    pub(in crate::raft) async fn call(
        &self,
        to: NodeId,
        member: &Member,
        channel: Channel,
        request: &Request,
        timeout: Duration,
    ) -> Result<Response, PeerError> {
        let deadline = clock::now() + timeout;
        let bytes = self.encode(to, member, request).await?;
        let deadline = match request {
            Request::Append(_) => deadline + transmission_time(bytes.len()),
            _ => deadline,
        };
        // Appends and snapshots have their own rules for giving up.
        let may_strand = matches!(channel, Channel::Heartbeat | Channel::Control)
            && timeout > self.contacts.timers().failover_silence();
        let call = if may_strand {
            let stranded = Box::pin(self.contacts.stranded(to, clock::now()));
            self.transport.call_until(&member.peer_addr, channel, bytes, deadline, stranded)
        } else {
            self.transport.call(&member.peer_addr, channel, bytes, deadline)
        };
        parse_response(&call.await?).inspect(|_| self.contacts.responded(to))
    }

    /// [`Self::call`] on a new connection. Only such a call's failure is evidence that the member has failed.
    pub(in crate::raft) async fn call_fresh(
        &self,
        to: NodeId,
        member: &Member,
        channel: Channel,
        request: &Request,
        timeout: Duration,
    ) -> Result<Response, PeerError> {
        let deadline = clock::now() + timeout;
        let bytes = self.encode(to, member, request).await?;
        let response = self.transport.call_fresh(&member.peer_addr, channel, bytes, deadline).await?;
        parse_response(&response).inspect(|_| self.contacts.responded(to))
    }

    /// Asks a member for its vote and role. That resets no timer there, and does not wait for its Raft task.
    pub(in crate::raft) async fn ping(
        &self,
        to: NodeId,
        member: &Member,
        channel: Channel,
        timeout: Duration,
    ) -> Result<LeadershipStatus, PeerError> {
        let mut response = self.call_located(to, member, channel, &Request::WatchLeader { hold_ms: 0 }, timeout).await;
        if matches!(response, Err(PeerError::Refused(_))) {
            // The member is of an older version.
            response = self.call_located(to, member, channel, &Request::LeadershipStatus, timeout).await;
        }
        match response? {
            Response::LeadershipStatus(status) => Ok(status),
            other => Err(unexpected(&other)),
        }
    }

    /// The member with the address at which it was last found.
    pub(in crate::raft) fn located(&self, id: NodeId, member: &Member) -> Member {
        Member { peer_addr: self.book.address(id).unwrap_or_else(|| member.peer_addr.clone()), ..member.clone() }
    }

    /// [`Self::call`] to the address at which the member was last found.
    pub(in crate::raft) async fn call_located(
        &self,
        to: NodeId,
        member: &Member,
        channel: Channel,
        request: &Request,
        timeout: Duration,
    ) -> Result<Response, PeerError> {
        self.call(to, &self.located(to, member), channel, request, timeout).await
    }

    /// Forwards a request to the leader, and stops waiting once `abandoned` completes.
    pub(in crate::raft) async fn forward(
        &self,
        to: NodeId,
        member: &Member,
        request: &Request,
        timeout: Duration,
        abandoned: BoxFuture<'_, ()>,
    ) -> Result<(Response, Option<LeaderTimes>), PeerError> {
        let deadline = clock::now() + timeout;
        let bytes = self.encode(to, member, request).await?;
        let call = self.transport.call_until(&member.peer_addr, Channel::Forward, bytes, deadline, abandoned);
        parse_timed_response(&call.await?).inspect(|_| self.contacts.responded(to))
    }

    /// Encodes a request to a member, and compresses it if that pays off.
    pub(in crate::raft) async fn encode(
        &self,
        to: NodeId,
        member: &Member,
        request: &Request,
    ) -> Result<Bytes, PeerError> {
        let envelope = Envelope { cluster: self.cluster, from: self.me, to };
        let bytes = encode_request(envelope, request).map_err(|error| PeerError::Refused(error.to_string()))?;
        // Between zones, bandwidth costs more than the CPU time for compression.
        if (matches!(request, Request::Append(_)) || request.forwarded_commands().is_some())
            && self.book.are_in_different_zones((self.me, &self.zone), (to, &member.zone))
        {
            return Ok(self.compressor.compress(bytes).await);
        }
        Ok(bytes)
    }
}

/// Decodes a response, and turns a rejection into an error.
pub(in crate::raft) fn parse_response(answer: &[u8]) -> Result<Response, PeerError> {
    Ok(parse_timed_response(answer)?.0)
}

fn parse_timed_response(answer: &[u8]) -> Result<(Response, Option<LeaderTimes>), PeerError> {
    match decode_timed_response(answer).map_err(|error| PeerError::NotUnderstood(error.to_string()))? {
        (Response::Refused(reason), _) => Err(PeerError::Refused(reason)),
        response => Ok(response),
    }
}

/// Why a call to a member returned no usable response.
#[derive(Debug, thiserror::Error)]
pub(in crate::raft) enum PeerError {
    /// The transport failed.
    #[error(transparent)]
    Call(#[from] CallError),
    /// The member rejected the request, or sent a response of the wrong kind.
    #[error("the peer rejected the request: {0}")]
    Refused(String),
    /// The response can't be decoded, perhaps because it is from a newer version. The request may have taken effect.
    #[error("the peer's response can't be decoded: {0}")]
    NotUnderstood(String),
}

impl PeerError {
    /// Whether the request may have been acted on.
    pub(in crate::raft) fn may_have_arrived(&self) -> bool {
        match self {
            Self::Call(CallError::NoAnswer { .. }) | Self::NotUnderstood(_) => true,
            Self::Call(CallError::Unreachable { .. } | CallError::TooLarge { .. }) | Self::Refused(_) => false,
        }
    }
}

impl From<PeerError> for RPCError<TypeConfig> {
    fn from(error: PeerError) -> Self {
        match error {
            // The member was reachable, so openraft should retry without a backoff.
            PeerError::Call(CallError::NoAnswer { .. }) => Self::Network(NetworkError::new(&AnyError::error(&error))),
            PeerError::Call(_) | PeerError::Refused(_) | PeerError::NotUnderstood(_) => {
                Self::Unreachable(Unreachable::new(&AnyError::error(&error)))
            }
        }
    }
}

/// Creates the clients with which openraft calls members.
pub(in crate::raft) struct NetworkFactory {
    pub(in crate::raft) peers: Peers,
    pub(in crate::raft) outgoing: Arc<OutgoingTransfers>,
    /// Whether appends are sent without waiting for earlier responses.
    pub(in crate::raft) pipelined: bool,
    pub(in crate::raft) refusals: Arc<Rejections>,
    pub(in crate::raft) acknowledged: Arc<AckTracker>,
    pub(in crate::raft) votes: VoteGate,
    pub(in crate::raft) lease: ReadLease,
    pub(in crate::raft) voter_logs: VoterLogs,
}

impl RaftNetworkFactory<TypeConfig> for NetworkFactory {
    type Network = PeerClient;

    async fn new_client(&mut self, target: NodeId, member: &Member) -> PeerClient {
        PeerClient {
            peers: self.peers.clone(),
            target,
            member: member.clone(),
            channel: Channel::Append,
            outgoing: Arc::clone(&self.outgoing),
            pipelined: self.pipelined,
            was_stranded: AtomicBool::new(false),
            refusals: self.refusals.clone(),
            acknowledged: self.acknowledged.clone(),
            votes: self.votes.clone(),
            lease: self.lease.clone(),
            voter_logs: self.voter_logs.clone(),
        }
    }

    async fn new_heartbeat_client(&mut self, target: NodeId, member: &Member) -> PeerClient {
        PeerClient { channel: Channel::Heartbeat, pipelined: false, ..self.new_client(target, member).await }
    }

    async fn new_snapshot_client(&mut self, target: NodeId, member: &Member) -> PeerClient {
        PeerClient { channel: Channel::Snapshot, pipelined: false, ..self.new_client(target, member).await }
    }
}

/// The RPC client for one member.
pub(in crate::raft) struct PeerClient {
    peers: Peers,
    refusals: Arc<Rejections>,
    pub(in crate::raft) acknowledged: Arc<AckTracker>,
    target: NodeId,
    /// The member's details when this client was created.
    member: Member,
    channel: Channel,
    outgoing: Arc<OutgoingTransfers>,
    pipelined: bool,
    /// Whether an append was abandoned as stranded (`contacts`) since the member last responded to an append.
    was_stranded: AtomicBool,
    votes: VoteGate,
    lease: ReadLease,
    voter_logs: VoterLogs,
}

impl PeerClient {
    /// The client that answers instead, if the target is a witness.
    fn witness(&self) -> Option<WitnessClient> {
        self.member.is_witness().then(|| WitnessClient { state: self.peers.witness.clone(), id: self.target })
    }

    /// Whether this append or heartbeat may be sent now (`quorum_watch`).
    pub(in crate::raft) fn may_append(&self) -> Result<(), PeerError> {
        let contacts = &self.peers.contacts;
        // Entries are not repeated to a member that responds, so they can't postpone an election for long.
        let responds = || contacts.has_responded_within(self.target, contacts.timers().failover_silence());
        if contacts.is_quorum_silent() && !(self.channel == Channel::Append && responds()) {
            return Err(PeerError::Refused("not sent: no quorum responds to this leader".into()));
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
            () = self.peers.contacts.stranded(self.target, since), if may_give_up => {
                self.was_stranded.store(true, Ordering::Relaxed);
                let (peer, reason) = (self.member().peer_addr.clone(), "its connection stalled in a network cut".into());
                Err(CallError::NoAnswer { peer, reason }.into())
            }
        }
    }

    /// Records the response to an append.
    pub(super) fn responded(&self) {
        self.was_stranded.store(false, Ordering::Relaxed);
        self.peers.contacts.responded(self.target);
    }

    /// The timeout of an append, without its transmission time.
    pub(in crate::raft) fn append_timeout(&self, option: &RPCOption) -> Duration {
        match self.channel {
            Channel::Heartbeat => option.hard_ttl(),
            _ => option.hard_ttl().max(APPEND_TIMEOUT_MIN),
        }
    }

    pub(in crate::raft) fn target(&self) -> NodeId {
        self.target
    }

    /// The round-trip time to the member, if known.
    pub(in crate::raft) fn rtt(&self) -> Option<Duration> {
        self.peers.transport.rtt(&self.member().peer_addr)
    }

    /// The member with its current address.
    fn member(&self) -> Cow<'_, Member> {
        match self.peers.book.address(self.target) {
            Some(moved) if moved != self.member.peer_addr => {
                Cow::Owned(Member { peer_addr: moved, ..self.member.clone() })
            }
            _ => Cow::Borrowed(&self.member),
        }
    }

    /// Encodes a request to this member, and compresses it if that pays off.
    pub(in crate::raft) async fn encode(&self, request: &Request) -> Result<Bytes, PeerError> {
        self.peers.encode(self.target, &self.member, request).await
    }

    /// Opens a connection for pipelined appends.
    pub(in crate::raft) async fn pipe(&self, deadline: Instant) -> Result<Box<dyn Pipe>, PeerError> {
        Ok(self.peers.transport.pipe(&self.member().peer_addr, self.channel, deadline).await?)
    }

    pub(in crate::raft) async fn call(
        &self,
        channel: Channel,
        request: &Request,
        timeout: Duration,
    ) -> Result<Response, PeerError> {
        let member = self.member();
        let answer = self.peers.call(self.target, &member, channel, request, timeout).await;
        answer.inspect_err(|error| self.note_rejection(error))
    }

    pub(super) fn note_rejection(&self, error: &PeerError) {
        if let PeerError::Refused(reason) = error {
            self.refusals.note(self.target, &self.member().peer_addr, reason);
        }
    }

    fn send_appends<S>(&mut self, input: S, option: RPCOption) -> BoxedResponses<'_>
    where
        S: Stream<Item = AppendEntriesRequest<TypeConfig>> + Send + Unpin + 'static,
    {
        Box::pin(async move {
            let (grants, target) = (self.lease.grants.clone(), self.target);
            Ok(if let Some(witness) = self.witness() {
                grants.withhold(witness.append(input), 1)
            } else if self.pipelined {
                grants.withhold(grants.record(target, pipeline::append(self, input, &option)), pipeline::APPENDS_MAX)
            } else if self.channel == Channel::Append {
                let input = self.peers.notices.coalesce(input);
                grants.withhold(grants.record(target, stream_append_sequential(self, input, option).await?), 1)
            } else {
                // The response to a heartbeat commits nothing.
                grants.record(target, stream_append_sequential(self, input, option).await?)
            })
        })
    }

    async fn request_vote(
        &self,
        rpc: wire::VoteRequest,
        option: &RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        // This node has voted for itself. That vote counts only once others are asked.
        if !rpc.leadership_transfer {
            self.votes.promise_ended().await;
        }
        if let Some(witness) = self.witness() {
            self.check_log_ids()?;
            return witness.vote(&rpc).await.ok_or_else(adapter::unreachable);
        }
        let response = self.ask_for_vote(Request::Vote(rpc), option).await?;
        self.voter_logs.record(self.target, &rpc, &response);
        Ok(response)
    }

    fn check_log_ids(&self) -> Result<(), PeerError> {
        if self.votes.has_reused_ids() {
            return Err(PeerError::Refused("not sent: another history has reused this log's ids".into()));
        }
        Ok(())
    }

    async fn ask_for_vote(
        &self,
        request: Request,
        option: &RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        if let Request::Vote(rpc) | Request::PreVote(rpc) = &request
            && self.peers.witness.is_below_floor(rpc)
        {
            return Err(PeerError::Refused("not sent: this log ends below the witness's floor".into()).into());
        }
        self.check_log_ids()?;
        match self.call(Channel::Control, &request, option.hard_ttl()).await? {
            Response::Vote(response) => Ok(response),
            other => Err(unexpected(&other).into()),
        }
    }
}

/// The last entry that a member has after accepting `request`.
pub(in crate::raft) fn last_of(request: &AppendEntriesRequest<TypeConfig>) -> Option<LogId> {
    request.entries.last().map(|entry| entry.log_id).or(request.prev_log_id)
}

pub(in crate::raft) fn unexpected(response: &Response) -> PeerError {
    PeerError::Refused(format!("unexpected response: {response:?}"))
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
        let (prev, last) = (rpc.prev_log_id, last_of(&rpc));
        let pending = self.acknowledged.begin_append(self.target, rpc.vote, prev, last);
        let request = Request::Append(rpc);
        match self.unless_stranded(clock::now(), self.call(self.channel, &request, timeout)).await? {
            Response::Append(response) => {
                self.responded();
                self.acknowledged.record_response(&pending, &response);
                Ok(response.result(prev, last).ok_or_else(|| unexpected(&Response::Append(response)))?)
            }
            other => Err(unexpected(&other).into()),
        }
    }

    fn stream_append<'s, S>(&'s mut self, input: S, option: RPCOption) -> BoxedResponses<'s>
    where
        S: Stream<Item = AppendEntriesRequest<TypeConfig>> + Send + Unpin + 'static,
    {
        if self.channel != Channel::Append || !self.voter_logs.has(self.target) {
            return self.send_appends(input, option);
        }
        Box::pin(async move {
            let (first, rest) = input.fuse().into_future().await;
            match first.as_ref().and_then(|first| self.voter_logs.respond(self.target, first)) {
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
        // openraft never cancels this call, and a promise can be renewed for as long as a leader lives.
        let response = tokio::time::timeout(option.hard_ttl(), self.request_vote(rpc.into(), &option)).await;
        response.map_err(|elapsed| RPCError::Network(NetworkError::new(&elapsed)))?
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
        self.ask_for_vote(Request::PreVote(rpc.into()), &option).await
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
                return snapshot_transfer::send(self, &self.outgoing, vote, &snapshot).await;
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
        self.lease.end(*request.from_leader());
        if self.member.is_witness() {
            return Ok(Ok(()));
        }
        // `leader_transfer` has waited already, unless it was cancelled or openraft began this transfer.
        let _pause = self.lease.grants.pause().await;
        let request = Request::TransferLeader {
            from: *request.from_leader(),
            to: *request.to_node_id(),
            last_log_id: request.last_log_id().copied(),
        };
        let mut response = self.call(Channel::Control, &request, option.hard_ttl()).await;
        if matches!(response, Err(PeerError::Call(CallError::NoAnswer { .. }))) {
            // The connection may have been dead, and a transfer can't be cancelled. Repeating the request is harmless.
            let member = self.member();
            response = self.peers.call_fresh(self.target, &member, Channel::Control, &request, option.hard_ttl()).await;
        }
        match response? {
            Response::TransferLeader(Ok(())) => Ok(Ok(())),
            Response::TransferLeader(Err(reason)) => Err(PeerError::Refused(reason).into()),
            other => Err(unexpected(&other).into()),
        }
    }
}

#[cfg(test)]
mod tests {
    use parking_lot::Mutex;

    use super::super::messages::{Form, encode_response, form, head};
    use super::*;

    /// A transport that returns the same response to every call, and records the last request.
    struct FixedTransport {
        answer: Bytes,
        last_request: Mutex<Bytes>,
    }

    impl Transport for FixedTransport {
        fn call<'a>(
            &'a self,
            _: &'a str,
            _: Channel,
            request: Bytes,
            _: Instant,
        ) -> BoxFuture<'a, Result<Bytes, CallError>> {
            *self.last_request.lock() = request;
            Box::pin(std::future::ready(Ok(self.answer.clone())))
        }
    }

    fn peers(answer: Bytes, zone: &str) -> (Peers, Arc<FixedTransport>) {
        let transport = Arc::new(FixedTransport { answer, last_request: Mutex::default() });
        let compressor = MessageCompressor::default();
        let (cluster, me) = (ClusterId::new(1), NodeId::new(1));
        let (book, clocks) = (AddressBook::default(), Clocks::default());
        (
            Peers {
                transport: transport.clone(),
                cluster,
                me,
                book,
                zone: zone.into(),
                compressor,
                clocks,
                notices: Default::default(),
                contacts: Contacts::default(),
                witness: Arc::default(),
            },
            transport,
        )
    }

    fn member(zone: &str) -> Member {
        Member { peer_addr: "n2:1".into(), zone: zone.into(), ..Member::default() }
    }

    #[tokio::test]
    async fn only_a_refusal_proves_that_a_request_was_not_acted_on() {
        let refusal = encode_response(&Response::Refused("no".into())).unwrap();
        let unknown = head(Form::Plain).into_iter().chain(*b"\xff an answer of a kind unknown here").collect();
        for (answer, may_have_arrived) in [
            (refusal, false),
            (Bytes::from_static(b"\x7f from a newer program"), true),
            (unknown, true),
            (Bytes::new(), true),
        ] {
            let (peers, _) = peers(answer.clone(), "");
            let request = Request::Forward { commands: Bytes::new(), timeout_ms: 1 };
            let (to, member) = (NodeId::new(2), member(""));
            let call = peers.call(to, &member, Channel::Forward, &request, Duration::from_secs(1));
            let error = call.await.unwrap_err();
            assert_eq!(error.may_have_arrived(), may_have_arrived, "{answer:?}: {error}");
        }
    }

    #[tokio::test]
    async fn commands_are_compressed_only_between_zones() {
        let answer = encode_response(&Response::Forward(Ok(Vec::new()))).unwrap();
        let (large, small) = (Bytes::from(vec![7; 100_000]), Bytes::from(vec![7; 100]));
        for (mine, theirs, commands, expected) in [
            ("dc1", "dc2", &large, Form::Zstd),
            ("dc1", "dc2", &small, Form::Plain),
            ("dc1", "dc1", &large, Form::Plain),
            ("", "dc2", &large, Form::Plain),
            ("dc1", "", &large, Form::Plain),
        ] {
            let (peers, transport) = peers(answer.clone(), mine);
            let request = Request::Forward { commands: commands.clone(), timeout_ms: 1 };
            let (to, limit) = (NodeId::new(2), Duration::from_secs(1));
            peers.call(to, &member(theirs), Channel::Forward, &request, limit).await.unwrap();
            let last_request = transport.last_request.lock().clone();
            assert_eq!(form(&last_request), Some(expected), "{mine} {theirs} {}", commands.len());
        }
    }
}
