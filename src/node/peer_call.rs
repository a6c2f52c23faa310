//! Typed calls between members, for all messages that are not Raft's.
//!
//! ```text
//! request:  type (1) | version (1) | postcard of the address | postcard of the request
//! response: type (1) | version (1) | postcard of the response
//! ```
//!
//! Decoding ignores trailing bytes, so a later release can append fields without a new version. To add a call, add a
//! [`MessageType`], implement [`PeerRequest`], and route the type in `peer_rpc`, which also lists the types that only
//! members may send.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::clock::{self, Instant};
use crate::codec::binary;
use crate::raft::{RaftNode, Timers};
use crate::transport::{CallError, Channel, Transport};
use crate::types::{ClusterId, NodeId};

/// A node that forwards a request reserves 1/N of the remaining time for the response.
const RETURN_PART: u32 = 8;
/// The upper limit of the time reserved for the response.
const RETURN_TIME_MAX: Duration = Duration::from_secs(1);
/// The upper limit for the timeout of a forwarded request.
const FORWARDED_TIMEOUT_MAX: Duration = Duration::from_mins(2);

/// The first byte of a message. Raft's messages begin with their format version, which stays below 128.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub(super) enum MessageType {
    Bootstrap = 0xF0,
    View = 0xF1,
    Transfer = 0xF2,
    Membership = 0xF3,
    Archive = 0xF4,
    /// Has an optional list after the body (`kv::leases`).
    Lease = 0xF5,
    /// Has fixed-width fields instead of postcard (`kv::compaction`).
    Compacted = 0xF6,
    /// Has fixed-width fields instead of postcard (`cluster::probes`).
    Probe = 0xF8,
    Series = 0xFA,
    Query = 0xFB,
    Verify = 0xFC,
    Describe = 0xFD,
}

/// Why a message can't be decoded.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum DecodeError {
    /// The message has another type, or ends before its version.
    OtherType,
    OtherVersion(u8),
    Malformed(binary::DecodeError),
}

impl MessageType {
    const ALL: [Self; 12] = [
        Self::Bootstrap,
        Self::View,
        Self::Transfer,
        Self::Membership,
        Self::Archive,
        Self::Lease,
        Self::Compacted,
        Self::Probe,
        Self::Series,
        Self::Query,
        Self::Verify,
        Self::Describe,
    ];

    /// The type of a message; `None` for Raft's messages and for unknown types.
    pub(super) fn of(message: &[u8]) -> Option<Self> {
        let first = *message.first()?;
        Self::ALL.into_iter().find(|known| *known as u8 == first)
    }

    /// The only format version that this release sends and accepts.
    pub(super) const fn version(self) -> u8 {
        match self {
            Self::Bootstrap | Self::View | Self::Archive => 2,
            _ => 1,
        }
    }

    pub(super) const fn header(self) -> [u8; 2] {
        [self as u8, self.version()]
    }

    pub(super) fn encode(self, body: &impl Serialize) -> Bytes {
        postcard::serialize_with_flavor(body, self.header().to_vec())
            .expect("plain data into a growing vector can't fail")
            .into()
    }

    /// Returns the body of a message, and the bytes after it.
    pub(super) fn decode<T: DeserializeOwned>(self, message: &[u8]) -> Result<(T, &[u8]), DecodeError> {
        match message.split_first_chunk::<2>() {
            Some((header, body)) if *header == self.header() => {
                binary::decode_prefix(body).map_err(DecodeError::Malformed)
            }
            Some((&[first, version], _)) if first == self as u8 => Err(DecodeError::OtherVersion(version)),
            _ => Err(DecodeError::OtherType),
        }
    }
}

/// The ids that precede a request. The receiver checks them, because another node may have taken a member's host and
/// port.
pub(super) trait Address: Serialize + DeserializeOwned {
    fn new(cluster: ClusterId, from: NodeId, to: NodeId) -> Self;

    fn is_for(&self, cluster: ClusterId, member: NodeId) -> bool;
}

/// No address, for requests from or to a node that may have no id yet.
impl Address for () {
    fn new(_: ClusterId, _: NodeId, _: NodeId) -> Self {}

    fn is_for(&self, _: ClusterId, _: NodeId) -> bool {
        true
    }
}

/// The cluster and the member that a request is meant for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Recipient {
    pub(super) cluster: ClusterId,
    pub(super) to: NodeId,
}

impl Address for Recipient {
    fn new(cluster: ClusterId, _: NodeId, to: NodeId) -> Self {
        Self { cluster, to }
    }

    fn is_for(&self, cluster: ClusterId, member: NodeId) -> bool {
        (self.cluster, self.to) == (cluster, member)
    }
}

/// Like [`Recipient`], for a handler that must also know the sender.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Route {
    pub(super) cluster: ClusterId,
    pub(super) from: NodeId,
    pub(super) to: NodeId,
}

impl Address for Route {
    fn new(cluster: ClusterId, from: NodeId, to: NodeId) -> Self {
        Self { cluster, from, to }
    }

    fn is_for(&self, cluster: ClusterId, member: NodeId) -> bool {
        (self.cluster, self.to) == (cluster, member)
    }
}

/// A request to another node.
pub(super) trait PeerRequest: Serialize + DeserializeOwned {
    const TYPE: MessageType;
    type Address: Address;
    type Response: Serialize + DeserializeOwned;
    /// Votes use [`Channel::Control`], so a request that waits for an election or for the disk needs another channel.
    const CHANNEL: Channel;

    /// For a type with requests that need another channel than [`Self::CHANNEL`].
    fn channel(&self) -> Channel {
        Self::CHANNEL
    }

    fn encode(&self, address: Self::Address) -> Bytes {
        Self::TYPE.encode(&(address, self))
    }

    fn decode(message: &[u8]) -> Result<(Self::Address, Self), DecodeError> {
        Self::TYPE.decode(message).map(|(request, _)| request)
    }

    fn encode_response(response: &Self::Response) -> Bytes {
        Self::TYPE.encode(response)
    }

    fn decode_response(message: &[u8]) -> Result<Self::Response, DecodeError> {
        Self::TYPE.decode(message).map(|(response, _)| response)
    }
}

/// The outer error means that no response arrived. The inner one usually means that the peer runs another release.
pub(super) type CallResult<T> = Result<Result<T, DecodeError>, CallError>;

/// Calls the other members on behalf of a running member. Cheap to clone.
#[derive(Clone)]
pub(super) struct Peers {
    pub(super) cluster: ClusterId,
    pub(super) raft: RaftNode,
    pub(super) transport: Arc<dyn Transport>,
    pub(super) timers: Timers,
}

impl Peers {
    /// A member's peer address in the membership.
    pub(super) fn peer_addr(&self, member: NodeId) -> Option<String> {
        Some(self.raft.roster().members.remove(&member)?.peer_addr)
    }

    /// Sends a request to the member `to` at `peer_addr`, and waits for the response until `deadline`.
    pub(super) async fn call<R: PeerRequest>(
        &self,
        to: NodeId,
        peer_addr: &str,
        request: &R,
        deadline: Instant,
    ) -> CallResult<R::Response> {
        let response = self.transport.call(peer_addr, request.channel(), self.encode(to, request), deadline).await?;
        Ok(R::decode_response(&response))
    }

    /// Like [`Self::call`], but also stops waiting once Raft finds the leader unresponsive.
    pub(super) async fn call_leader<R: PeerRequest>(
        &self,
        leader: NodeId,
        peer_addr: &str,
        request: &R,
        deadline: Instant,
    ) -> CallResult<R::Response> {
        let message = self.encode(leader, request);
        let unresponsive = self.raft.leader_unresponsive(leader);
        let response = self.transport.call_until(peer_addr, request.channel(), message, deadline, unresponsive).await?;
        Ok(R::decode_response(&response))
    }

    /// Decodes a request; `None` if it is malformed or not addressed to this member.
    pub(super) fn accept<R: PeerRequest>(&self, message: &[u8]) -> Option<(R::Address, R)> {
        R::decode(message).ok().filter(|(address, _)| address.is_for(self.cluster, self.raft.id()))
    }

    fn encode<R: PeerRequest>(&self, to: NodeId, request: &R) -> Bytes {
        request.encode(Address::new(self.cluster, self.raft.id(), to))
    }
}

/// Sends a request to the node at `peer_addr`, whatever its name. Neither node needs to be a member.
pub(super) async fn call_any<R: PeerRequest<Address = ()>>(
    transport: &dyn Transport,
    peer_addr: &str,
    request: &R,
    deadline: Instant,
) -> CallResult<R::Response> {
    let response = transport.ask_anybody(peer_addr, request.channel(), request.encode(()), deadline).await?;
    Ok(R::decode_response(&response))
}

/// The timeout to send with a forwarded admin request, so that the leader's response arrives before `deadline`.
pub(super) fn forwarded_timeout_ms(deadline: Instant) -> u64 {
    let left = deadline.saturating_duration_since(clock::now());
    let leaders_time = left - (left / RETURN_PART).min(RETURN_TIME_MAX);
    u64::try_from(leaders_time.as_millis()).unwrap_or(u64::MAX)
}

/// The deadline of an admin request that has just arrived with this timeout.
pub(super) fn forwarded_deadline(timeout_ms: u64) -> Instant {
    clock::now() + Duration::from_millis(timeout_ms).min(FORWARDED_TIMEOUT_MAX)
}

#[cfg(test)]
pub(super) mod tests;
