//! The messages of replica verification between members, and their handler.
//!
//! ```text
//! 0xFC | version (1) | postcard of Route and Request, or of Response
//! ```
//!
//! No request changes the data of the member that receives it.

use std::io;
use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::{DigestScope, ReplicaStatus, ScrubSpeed, Verifier};
use crate::node::peer_call::{MessageType, PeerRequest, Route};
use crate::raft::StateMark;
use crate::replica::condition::Finding;
use crate::state::{Digest, Slice, SliceContents, SliceEntry};
use crate::storage::ValueOwner;
use crate::transport::Channel;
use crate::types::{Key, LogIndex, LogPosition, NodeId};
use crate::{clock, host};

/// The minimum timeout for a response from memory. The election timeout is used if it is longer.
const QUICK_TIMEOUT_MIN: Duration = Duration::from_secs(2);

/// How long the response about a slice may take.
const SLICE_TIMEOUT: Duration = Duration::from_secs(10);

/// The slowest rate at which a value arrives in time.
const VALUE_BYTES_PER_SECOND: u64 = 128 * 1024;

/// How long the offer of a snapshot, or one of its parts, may take.
pub(super) const TRANSFER_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Request {
    /// The revision and state hash (`StateMark`) at a log index.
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
    /// The digest of keys and values, as a client gets it.
    RangeDigest(DigestScope),
    /// Like [`Self::Mark`], but refused by a member with an undecided mismatch.
    UndisputedMark(LogIndex),
    /// The value of one record, which has about this many bytes.
    Value { key: Key, owner: ValueOwner, bytes: u64 },
}

impl PeerRequest for Request {
    const TYPE: MessageType = MessageType::Verify;
    type Address = Route;
    type Response = Response;
    const CHANNEL: Channel = Channel::Control;

    fn channel(&self) -> Channel {
        match self {
            Self::Mark(_) | Self::UndisputedMark(_) | Self::Status { .. } => Self::CHANNEL,
            // These read the disk.
            Self::Digest(_)
            | Self::Entries(_)
            | Self::RangeDigest(_)
            | Self::Offer(_)
            | Self::Part { .. }
            | Self::Value { .. } => Channel::Snapshot,
        }
    }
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
    /// `None` if compaction has removed the record.
    Value(Option<Bytes>),
}

impl Response {
    pub(super) fn of_digest(digest: &Digest) -> Self {
        Self::RangeDigest { hash: digest.hash, has_more: digest.last.is_some() }
    }
}

impl Verifier {
    /// Sends a request to another member; `None` if it does not answer.
    pub(super) async fn ask(&self, to: NodeId, request: Request) -> Option<Response> {
        let quick = self.peers.timers.election_min.max(QUICK_TIMEOUT_MIN);
        let timeout = match request {
            Request::Mark(_) | Request::UndisputedMark(_) | Request::Status { .. } => quick,
            Request::Digest(_) | Request::Entries(_) | Request::RangeDigest(_) => SLICE_TIMEOUT.max(quick),
            Request::Offer(_) | Request::Part { .. } => TRANSFER_TIMEOUT,
            Request::Value { bytes, .. } => quick + Duration::from_secs(bytes / VALUE_BYTES_PER_SECOND),
        };
        let address = self.raft.address_of(to).or_else(|| self.peers.peer_addr(to))?;
        let response = self.peers.call(to, &address, &request, clock::now() + timeout).await;
        response.inspect_err(|error| tracing::debug!(%error, "a verification request failed")).ok()?.ok()
    }
}

/// The most slices and values that are read for other members at a time.
pub(super) const SLICE_READS_MAX: usize = 2;

/// Answers the verification requests of other members.
///
/// A quarantined member sends only its status and single values. A member that suspects its own replica offers no
/// snapshot. Disk reads are limited in concurrency.
impl Verifier {
    /// Answers another member; `None` if the message is malformed, or not from a member for this one.
    pub(in crate::node) async fn handle(&self, message: &[u8]) -> Option<Bytes> {
        let (Route { from, .. }, request) = self.peers.accept::<Request>(message)?;
        if !self.others().contains(&from) {
            return None;
        }
        let response = self.respond(from, request).await;
        Some(Request::encode_response(&response.unwrap_or_else(|error| Response::Failed(error.to_string()))))
    }

    async fn respond(&self, from: NodeId, request: Request) -> io::Result<Response> {
        let condition = self.condition();
        let is_healthy = !condition.finding().is_some_and(Finding::is_hidden);
        Ok(match request {
            Request::Status { start } => {
                start.into_iter().for_each(|speed| self.request_scrub(speed));
                Response::Status(Box::new(self.status()))
            }
            // The receiver checks it against its own record.
            Request::Value { key, owner, .. } => {
                let _permit = self.slice_reads.acquire().await.map_err(io::Error::other)?;
                self.copy_value(key, owner).await?
            }
            _ if condition.is_out_of_service() => Response::Quarantined,
            Request::RangeDigest(_) | Request::UndisputedMark(_) if condition.is_disputed() => {
                return Err(io::Error::other("its own replica is in doubt"));
            }
            Request::Mark(index) | Request::UndisputedMark(index) => {
                let mark = self.raft.integrity().mark_at(index);
                let is_healthy = is_healthy && !self.raft.copy_marker().is_set();
                mark.map_or(Response::Unavailable, |mark| Response::Mark { mark, is_healthy })
            }
            Request::Digest(slice) => self.slice(slice, |contents| Response::Digest(contents.digest())).await?,
            Request::Entries(slice) => self.slice(slice, |contents| Response::Entries(contents.entries)).await?,
            Request::RangeDigest(scope) => self.range_digest(scope).await?,
            Request::Offer(_) | Request::Part { .. } if !is_healthy || condition.is_disputed() => {
                return Err(io::Error::other("its own replica is in doubt"));
            }
            Request::Offer(position) => self.offer_snapshot(from, position).await?,
            Request::Part { sha256, offset } => self.donor.part(from, sha256, offset).await?,
        })
    }

    async fn slice(&self, slice: Slice, respond: fn(SliceContents) -> Response) -> io::Result<Response> {
        let _permit = self.slice_reads.acquire().await.map_err(io::Error::other)?;
        let reader = self.raft.reader();
        let read = host::blocking(move || reader.read_slice(&slice)).await?.map_err(io::Error::other)?;
        Ok(read.map_or(Response::Unavailable, respond))
    }

    async fn range_digest(&self, scope: DigestScope) -> io::Result<Response> {
        let _permit = self.slice_reads.acquire().await.map_err(io::Error::other)?;
        let Ok(view) = self.raft.reader().view_at(scope.at) else { return Ok(Response::Unavailable) };
        Ok(Response::of_digest(&host::blocking(move || scope.read(&view)).await?.map_err(io::Error::other)?))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::node::ReplicaState;
    use crate::node::peer_call::tests::{ROUTE, assert_request, assert_response};
    use crate::types::{KeyRange, Revision};

    #[test]
    fn verification_requests_have_a_stable_encoding_and_channel() {
        let index = LogIndex::new(9);
        let at = Revision::new(5);
        let keys = Slice::Keys { at, start: Bytes::from("k"), end: None, values: true };
        let scope = DigestScope { at, range: KeyRange::prefix("k".to_owned()).unwrap(), skip: 3, keys: 4 };
        let part = [&[5_u8][..], &[8; 32], &[6]].concat();
        let requests: [(_, _, &[u8]); 8] = [
            (Request::Mark(index), Channel::Control, b"\x00\x09"),
            (Request::Status { start: Some(ScrubSpeed::Full) }, Channel::Control, b"\x01\x01\x01"),
            (Request::Digest(Slice::Changes { after: at, upto: at.next() }), Channel::Snapshot, b"\x02\x00\x05\x06"),
            (Request::Entries(keys), Channel::Snapshot, b"\x03\x01\x05\x01k\x00\x01"),
            (Request::Offer(None), Channel::Snapshot, b"\x04\x00"),
            (Request::Part { sha256: [8; 32], offset: 6 }, Channel::Snapshot, &part[..]),
            (Request::RangeDigest(scope), Channel::Snapshot, b"\x06\x05\x01k\x01\x01l\x03\x04"),
            (Request::UndisputedMark(index), Channel::Control, b"\x07\x09"),
        ];
        for (request, channel, body) in requests {
            assert_request(ROUTE, request, channel, &[&b"\xFC\x01\x07\x01\x02"[..], body].concat());
        }
    }

    #[test]
    fn verification_responses_have_a_stable_encoding() {
        let mark =
            StateMark { index: LogIndex::new(9), revision: Revision::new(5), compacted: Revision::ZERO, hash: 3 };
        let status = ReplicaStatus {
            state: ReplicaState::Quarantined,
            is_pending: true,
            compared_index: Some(mark.index),
            progress: None,
            last_scrub: None,
            report: None,
        };
        let offer = [&[4_u8][..], &[8; 32], &[6]].concat();
        let responses: [(_, &[u8]); 10] = [
            (Response::Mark { mark, is_healthy: true }, b"\x00\x09\x05\x00\x03\x01"),
            (Response::Status(Box::new(status)), b"\x01\x02\x01\x01\x09\x00\x00\x00"),
            (Response::Digest(300), b"\x02\xAC\x02"),
            (Response::Entries(vec![SliceEntry { key: Bytes::from("k"), hash: 3 }]), b"\x03\x01\x01k\x03"),
            (Response::Offer { sha256: [8; 32], file_bytes: 6 }, &offer[..]),
            (Response::Part(Bytes::from("part")), b"\x05\x04part"),
            (Response::Unavailable, b"\x06"),
            (Response::Quarantined, b"\x07"),
            (Response::Failed("why".into()), b"\x08\x03why"),
            (Response::RangeDigest { hash: 3, has_more: true }, b"\x09\x03\x01"),
        ];
        for (response, body) in responses {
            assert_response::<Request>(response, &[&b"\xFC\x01"[..], body].concat());
        }
    }
}
