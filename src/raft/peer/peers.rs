//! Calls to other members, over a [`Transport`]. Entries and forwarded commands are compressed only between zones.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use openraft::AnyError;
use openraft::error::{NetworkError, RPCError, Unreachable};

use super::address_book::AddressBook;
use super::compression::MessageCompressor;
use super::messages::PeerRefusal;
use super::messages::{Envelope, LeaderTimes, Request, Response, decode_timed_response, encode_request};
use crate::clock;
use crate::raft::health::contacts::Contacts;
use crate::raft::replication::commit_notices::CommitNotices;
use crate::raft::types::TypeConfig;
use crate::raft::witness::state::WitnessState;
use crate::replica::clocks::Clocks;
use crate::transport::{BoxFuture, CallError, Channel, Pipe, Transport};
use crate::types::{ClusterId, Member, NodeId};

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
        let began = clock::now();
        let deadline = began + timeout;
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
        parse_response(&call.await?).inspect(|_| self.contacts.responded(to, began.elapsed()))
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
        let began = clock::now();
        let deadline = began + timeout;
        let bytes = self.encode(to, member, request).await?;
        let response = self.transport.call_fresh(&member.peer_addr, channel, bytes, deadline).await?;
        parse_response(&response).inspect(|_| self.contacts.responded(to, began.elapsed()))
    }

    /// Calls a member on the connection in `pipe`, which no other call uses. An error closes that connection. Also
    /// returns the round trip, without the time to connect.
    pub(in crate::raft) async fn call_on(
        &self,
        pipe: &mut Option<Box<dyn Pipe>>,
        to: NodeId,
        member: &Member,
        request: &Request,
        timeout: Duration,
    ) -> Result<(Response, Duration), PeerError> {
        let member = self.located(to, member);
        let began = clock::now();
        if !self.transport.has_pipes() {
            return Ok((self.call(to, &member, Channel::Control, request, timeout).await?, began.elapsed()));
        }
        let mut open = match pipe.take() {
            Some(open) => open,
            None => self.connect(to, &member, timeout).await?,
        };
        let sent = clock::now();
        open.send(self.encode(to, &member, request).await?, sent + timeout).await?;
        let response = open.answer(sent + timeout).await?;
        *pipe = Some(open);
        Ok((parse_response(&response)?, sent.elapsed()))
    }

    /// Opens a connection for calls that have this timeout.
    pub(in crate::raft) async fn connect(
        &self,
        to: NodeId,
        member: &Member,
        timeout: Duration,
    ) -> Result<Box<dyn Pipe>, CallError> {
        // With TLS, connecting takes up to four round trips.
        let deadline = clock::now() + timeout * 2;
        self.transport.pipe_fresh(&self.located(to, member).peer_addr, Channel::Control, deadline).await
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
        let began = clock::now();
        let deadline = began + timeout;
        let bytes = self.encode(to, member, request).await?;
        let call = self.transport.call_until(&member.peer_addr, Channel::Forward, bytes, deadline, abandoned);
        parse_timed_response(&call.await?).inspect(|_| self.contacts.responded(to, began.elapsed()))
    }

    /// Encodes a request to a member, and compresses it if that pays off.
    pub(in crate::raft) async fn encode(
        &self,
        to: NodeId,
        member: &Member,
        request: &Request,
    ) -> Result<Bytes, PeerError> {
        let envelope = Envelope { cluster: self.cluster, from: self.me, to };
        let bytes = encode_request(envelope, request).map_err(|error| PeerError::Refused(error.to_string().into()))?;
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
    Refused(PeerRefusal),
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

pub(in crate::raft) fn unexpected(response: &Response) -> PeerError {
    PeerError::Refused(format!("unexpected response: {response:?}").into())
}

#[cfg(test)]
mod tests {
    use parking_lot::Mutex;

    use super::super::messages::{Form, MessageError, encode_response, form, head, is_misdirected};
    use super::*;
    use crate::clock::Instant;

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
        let cluster = ClusterId::new(1);
        let me = NodeId::new(1);
        let book = AddressBook::default();
        let clocks = Clocks::default();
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
            let to = NodeId::new(2);
            let member = member("");
            let call = peers.call(to, &member, Channel::Forward, &request, Duration::from_secs(1));
            let error = call.await.unwrap_err();
            assert_eq!(error.may_have_arrived(), may_have_arrived, "{answer:?}: {error}");
        }
    }

    #[test]
    fn only_the_rejection_of_another_node_or_cluster_counts_as_misdirected() {
        let rejections = [
            MessageError::OtherNode { expected: NodeId::new(1), found: NodeId::new(2) },
            MessageError::OtherCluster { expected: ClusterId::new(1), found: ClusterId::new(2) },
            MessageError::Newer(9),
        ];
        let responses = rejections.map(|error| encode_response(&Response::Refused(error.to_string().into())).unwrap());
        assert_eq!(responses.map(|response| is_misdirected(&response)), [true, true, false]);
    }

    #[tokio::test]
    async fn commands_are_compressed_only_between_zones() {
        let answer = encode_response(&Response::Forward(Ok(Vec::new()))).unwrap();
        let large = Bytes::from(vec![7; 100_000]);
        let small = Bytes::from(vec![7; 100]);
        for (mine, theirs, commands, expected) in [
            ("dc1", "dc2", &large, Form::Zstd),
            ("dc1", "dc2", &small, Form::Plain),
            ("dc1", "dc1", &large, Form::Plain),
            ("", "dc2", &large, Form::Plain),
            ("dc1", "", &large, Form::Plain),
        ] {
            let (peers, transport) = peers(answer.clone(), mine);
            let request = Request::Forward { commands: commands.clone(), timeout_ms: 1 };
            let to = NodeId::new(2);
            let limit = Duration::from_secs(1);
            peers.call(to, &member(theirs), Channel::Forward, &request, limit).await.unwrap();
            let last_request = transport.last_request.lock().clone();
            assert_eq!(form(&last_request), Some(expected), "{mine} {theirs} {}", commands.len());
        }
    }
}
