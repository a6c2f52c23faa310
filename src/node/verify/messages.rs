//! The messages of replica verification between members.
//!
//! ```text
//! 0xFC | version (1) | postcard of Envelope, or of Response
//! ```
//!
//! No request changes the data of the member that receives it. A member of an earlier release rejects these messages,
//! and counts as one that does not answer.

use std::time::Duration;

use bytes::Bytes;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::{DigestScope, ReplicaStatus, ScrubSpeed, Verifier};
use crate::clock;
use crate::raft::StateMark;
use crate::state::{Digest, Slice, SliceEntry};
use crate::transport::Channel;
use crate::types::{ClusterId, LogIndex, LogPosition, NodeId};

/// The first byte of these messages.
pub(in crate::node) const VERIFY: u8 = 0xFC;

/// Their format.
const VERSION: u8 = 1;

/// The minimum timeout for a response from memory. The election timeout is used if it is longer.
const QUICK_TIMEOUT_MIN: Duration = Duration::from_secs(2);

/// How long the response about a slice may take.
const SLICE_TIMEOUT: Duration = Duration::from_secs(10);

/// How long the offer of a snapshot, or one of its parts, may take.
pub(super) const TRANSFER_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Envelope {
    pub(super) cluster: ClusterId,
    pub(super) from: NodeId,
    pub(super) to: NodeId,
    pub(super) request: Request,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Request {
    /// The state mark at a log index.
    Mark(LogIndex),
    /// The status of the replica, after starting a scrub if `start` is set.
    Status { start: Option<ScrubSpeed> },
    /// The digest of a slice.
    Digest(Slice),
    /// The entries of a slice.
    Entries(Slice),
    /// A snapshot that covers this position.
    Offer(Option<LogPosition>),
    /// The bytes of the offered snapshot from an offset on.
    Part { sha256: [u8; 32], offset: u64 },
    /// The digest of keys and values, as a client gets it. Release 0.2.0 does not answer.
    RangeDigest(DigestScope),
    /// Like [`Self::Mark`], unless the member is disputed. Release 0.2.0 does not answer.
    UndisputedMark(LogIndex),
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Response {
    /// `is_healthy` is false if the member has found a fault in its replica that the mark does not show, or if the
    /// replica is an unconfirmed copy.
    Mark {
        mark: StateMark,
        is_healthy: bool,
    },
    Status(Box<ReplicaStatus>),
    Digest(u128),
    Entries(Vec<SliceEntry>),
    Offer {
        sha256: [u8; 32],
        file_bytes: u64,
    },
    Part(Bytes),
    /// The member has not reached that position, is too far past it, or is still preparing the response.
    Unavailable,
    /// The member is quarantined, and says nothing about its data.
    Quarantined,
    /// The request failed for this reason.
    Failed(String),
    RangeDigest {
        hash: u128,
        has_more: bool,
    },
}

impl Response {
    pub(super) fn of_digest(digest: &Digest) -> Self {
        Self::RangeDigest { hash: digest.hash, has_more: digest.last.is_some() }
    }
}

pub(super) fn encode<T: Serialize>(value: &T) -> Bytes {
    let out = postcard::to_io(value, vec![VERIFY, VERSION]);
    Bytes::from(out.expect("plain data into a growing vector can't fail"))
}

pub(super) fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Option<T> {
    match bytes {
        [VERIFY, VERSION, body @ ..] => postcard::from_bytes(body).ok(),
        _ => None,
    }
}

impl Verifier {
    /// Sends a request to another member; `None` if it does not answer.
    pub(super) async fn ask(&self, to: NodeId, request: Request) -> Option<Response> {
        let quick = self.transfers.timers.election_min.max(QUICK_TIMEOUT_MIN);
        // Requests that read the disk must not take the connections that votes need.
        let (channel, timeout) = match request {
            Request::Mark(_) | Request::UndisputedMark(_) | Request::Status { .. } => (Channel::Control, quick),
            Request::Digest(_) | Request::Entries(_) | Request::RangeDigest(_) => {
                (Channel::Snapshot, SLICE_TIMEOUT.max(quick))
            }
            Request::Offer(_) | Request::Part { .. } => (Channel::Snapshot, TRANSFER_TIMEOUT),
        };
        let address = self.raft.address_of(to).or_else(|| Some(self.raft.roster().members.remove(&to)?.peer_addr))?;
        let message = encode(&Envelope { cluster: self.transfers.cluster, from: self.raft.id(), to, request });
        let answer = self.transfers.transport.call(&address, channel, message, clock::now() + timeout).await;
        decode(&answer.inspect_err(|error| tracing::debug!(%error, "a verification request failed")).ok()?)
    }
}
