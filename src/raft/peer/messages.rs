//! Raft messages between members: an envelope with cluster, sender and recipient, plus one request or response.
//!
//! ```text
//! version (1) | form (1) | postcard of Envelope { cluster, from, to } and the body
//! ```
//!
//! A message from another cluster, for another node, or in another format is rejected with a specific error and has no
//! effect.

use std::time::Duration;

use bytes::Bytes;
use openraft::raft::{AppendEntriesRequest, SnapshotResponse, VoteResponse};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::wire::{self, AppendResponse, VoteRequest};
use crate::codec::{binary, shared};
use crate::raft::health::report::HealthReport;
use crate::raft::types::{Entry, LogId, Payload, SnapshotMeta, TypeConfig, Vote};
use crate::raft::witness::record::{WitnessLocation, WitnessReport};
use crate::replica::space::NO_SPACE;
use crate::state::Outcome;
use crate::telemetry::stages::{Stage, StageTimes};
use crate::types::{ClusterId, LogIndex, NodeId};

/// The message format, the only one that is read and written.
///
/// | version | |
/// |---|---|
/// | 1 | no form |
/// | 2 | a message may be compressed |
const MESSAGE_VERSION: u8 = 2;

/// The bytes before the body of a message: version and form.
pub(in crate::raft) const HEAD_BYTES: usize = 2;

/// How the body of a message is written.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub(in crate::raft) enum Form {
    /// Uncompressed.
    Plain = 0,
    /// The uncompressed size, followed by a zstd frame.
    Zstd = 1,
}

/// The head of a message.
pub(in crate::raft) fn head(form: Form) -> [u8; HEAD_BYTES] {
    [MESSAGE_VERSION, form as u8]
}

/// The form of a message; `None` if it is of another version, or of a form that is not known here.
pub(in crate::raft) fn form(message: &[u8]) -> Option<Form> {
    let found = message.first_chunk::<HEAD_BYTES>()?;
    [Form::Plain, Form::Zstd].into_iter().find(|form| head(*form) == *found)
}

/// The cluster, sender and recipient of a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::raft) struct Envelope {
    /// The cluster of both sender and recipient.
    pub(in crate::raft) cluster: ClusterId,
    /// The sender.
    pub(in crate::raft) from: NodeId,
    /// The recipient.
    pub(in crate::raft) to: NodeId,
}

/// A request from one member to another.
#[derive(Debug, Serialize, Deserialize)]
pub(in crate::raft) enum Request {
    /// Replicate entries, or a heartbeat.
    Append(#[serde(with = "wire::AppendRequest")] AppendEntriesRequest<TypeConfig>),
    /// Ask for a vote.
    Vote(VoteRequest),
    /// Ask whether a vote would be granted.
    PreVote(VoteRequest),
    /// Announces a leadership transfer.
    TransferLeader {
        /// The leader that steps down.
        from: Vote,
        /// The target of the transfer.
        to: NodeId,
        /// The last entry that the target must have before it campaigns.
        last_log_id: Option<LogId>,
    },
    /// Announce a snapshot file.
    SnapshotBegin(SnapshotOffer),
    /// One part of an announced file.
    SnapshotPart(SnapshotPart),
    /// The file is complete: verify and install it.
    SnapshotEnd(SnapshotOffer),
    /// Ask the leader up to which entry a linearizable read must be applied.
    ReadIndex {
        /// How long the leader may take, in milliseconds.
        timeout_ms: u64,
    },
    /// Ask the leader to propose commands.
    Forward {
        /// The encoded commands ([`crate::state::Batch`]).
        #[serde(deserialize_with = "shared::bytes")]
        commands: Bytes,
        /// How long the leader may take, in milliseconds.
        timeout_ms: u64,
    },
    /// Asks a member for its leader, to confirm that no other node leads.
    LeadershipStatus,
    /// [`Self::Forward`] from a follower that may commit the commands early.
    ForwardWithTicket {
        #[serde(deserialize_with = "shared::bytes")]
        commands: Bytes,
        timeout_ms: u64,
        /// Names these commands in a [`Placement`].
        ticket: u64,
    },
    /// Reports how far the sender has flushed a leader's log.
    FlushNotice(FlushNotice),
    /// Asks for the vote and role after a delay. The open call lets a follower notice at once that the leader has died,
    /// or that no quorum responds to it.
    WatchLeader { hold_ms: u64 },
    /// Asks a voter to withhold its vote for a fixed time, so that the leader holds a read lease.
    LeasePromise { leader: Vote },
    /// Announces the export of a shared snapshot, whose length and SHA-256 are not known yet. The offer has an
    /// estimated length, and a `Fingerprint::Header`. [`Self::SnapshotEnd`] has the length.
    SnapshotStreamBegin(SnapshotOffer),
    /// Asks the leader for a grant to serve local reads.
    ReadGrant,
    /// A leader's [`Self::FlushNotice`], with the readers that must have an entry before it is committed early.
    FlushNoticeWithReaders(FlushNotice, Vec<NodeId>),
    /// Asks a voter whether it can use the store of a new witness.
    CheckWitness(WitnessLocation),
    /// Asks a member what it knows about the witness with this id.
    WitnessReport(NodeId),
    /// Notifies the leader of a cluster with a witness that the sender is about to stop.
    StopNotice,
    /// Asks for the highest number that the series of this witness is known to have reached.
    WitnessHighest(NodeId),
    /// Asks for the member's health report. A leader that yields sends its vote.
    Health { yielding: Option<Vote> },
}

impl Request {
    /// The encoded commands, if this request forwards any.
    pub(in crate::raft) fn forwarded_commands(&self) -> Option<&Bytes> {
        match self {
            Self::Forward { commands, .. } | Self::ForwardWithTicket { commands, .. } => Some(commands),
            _ => None,
        }
    }
}

/// The sender has flushed the log up to `flushed` while it followed `leader`, or was that leader.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::raft) struct FlushNotice {
    pub(in crate::raft) leader: Vote,
    pub(in crate::raft) flushed: LogId,
    /// Where the commands that the recipient has forwarded are in the log. Only the leader sets this.
    pub(in crate::raft) placements: Vec<Placement>,
}

/// The entry that holds a ticket's commands, and the position of the first among that entry's commands.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::raft) struct Placement {
    pub(in crate::raft) ticket: u64,
    pub(in crate::raft) entry: LogId,
    pub(in crate::raft) offset: usize,
    /// How long the commands were queued at the leader, and then waited for its fsync.
    pub(in crate::raft) times: LeaderTimes,
}

/// The description of a snapshot that the leader transfers.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::raft) struct SnapshotOffer {
    /// The leader's vote.
    pub(in crate::raft) vote: Vote,
    /// What the snapshot covers.
    pub(in crate::raft) meta: SnapshotMeta,
    /// Size of the file in bytes.
    pub(in crate::raft) file_bytes: u64,
    /// SHA-256 of the file.
    pub(in crate::raft) sha256: [u8; 32],
}

/// A piece of a snapshot file.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::raft) struct SnapshotPart {
    /// The SHA-256 in the offer, which identifies the file.
    pub(in crate::raft) sha256: [u8; 32],
    /// The part's offset in the file.
    pub(in crate::raft) offset: u64,
    /// CRC-32C of the bytes.
    pub(in crate::raft) crc: u32,
    #[serde(deserialize_with = "shared::bytes")]
    pub(in crate::raft) bytes: Bytes,
}

/// A response to a [`Request`].
#[derive(Debug, Serialize, Deserialize)]
pub(in crate::raft) enum Response {
    /// To [`Request::Append`].
    Append(AppendResponse),
    /// To [`Request::Vote`] and [`Request::PreVote`].
    Vote(#[serde(with = "wire::VoteResponse")] VoteResponse<TypeConfig>),
    /// To [`Request::TransferLeader`].
    TransferLeader(Result<(), String>),
    /// To [`Request::SnapshotBegin`] and [`Request::SnapshotPart`]: how many bytes of the file are there.
    SnapshotProgress {
        /// Bytes received and kept, from the beginning of the file.
        received: u64,
    },
    /// To [`Request::SnapshotEnd`].
    SnapshotInstalled(#[serde(with = "wire::SnapshotResponse")] SnapshotResponse<TypeConfig>),
    /// To [`Request::ReadIndex`].
    ReadIndex(Result<LogIndex, ReadIndexRefusal>),
    /// To [`Request::Forward`]: one outcome per command, with `None` for those that did not fit into the message. Or
    /// why none was proposed, or why the outcome is unknown.
    Forward(Result<Vec<Option<Outcome>>, ForwardRefusal>),
    /// The recipient rejected the request.
    Refused(PeerRefusal),
    /// To [`Request::LeadershipStatus`] and [`Request::WatchLeader`].
    LeadershipStatus(LeadershipStatus),
    /// To [`Request::FlushNotice`].
    FlushNotice,
    /// To [`Request::LeasePromise`]: whether the promise was made.
    LeasePromise(bool),
    /// To [`Request::ReadGrant`].
    ReadGrant(Result<ReadGrant, GrantRefusal>),
    /// To [`Request::CheckWitness`].
    CheckWitness(Result<(), String>),
    /// To [`Request::WitnessReport`].
    WitnessReport(WitnessReport),
    /// To [`Request::StopNotice`]: `false` if the sender should wait.
    MayStop(bool),
    /// To [`Request::WitnessHighest`].
    WitnessHighest(u64),
    /// To [`Request::Health`].
    Health(HealthReport),
}

/// For `length_ms` on the leader's clock, no entry after `index` commits unless the reader has it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::raft) struct ReadGrant {
    pub(in crate::raft) leader: Vote,
    pub(in crate::raft) index: LogIndex,
    pub(in crate::raft) length_ms: u64,
}

/// Why a reader gets no grant.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub(in crate::raft) enum GrantRefusal {
    #[error("the leader has no lease to share, or is the only voter; run 'quorate doctor'")]
    Unavailable,
    #[error("the leader runs without --read-leases; set that flag on every voter")]
    LeasesDisabled,
    #[error("this member has lagged behind other followers; if that recurs, check its disk and its link to the leader")]
    SlowReader,
}

/// A member's vote and commit index at one moment between the request and its response.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::raft) struct LeadershipStatus {
    /// The candidate that the member has voted for, or the leader that it follows.
    pub(in crate::raft) vote: Vote,
    /// Whether the member is the leader in `vote`, and a quorum responds to it. A leader that only lacks its quorum
    /// still reports its vote as committed. A leader that has restarted or stepped down does not.
    pub(in crate::raft) leads: bool,
    /// The last entry that it knew to be committed. A leader includes those that a follower may have committed early.
    pub(in crate::raft) committed: Option<LogId>,
    /// The entry that set the member's effective membership.
    pub(in crate::raft) membership: Option<LogId>,
}

/// Why there is no read index.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::raft) enum ReadIndexRefusal {
    /// The recipient is not the leader. Holds the leader's id, if known.
    NotLeader(Option<NodeId>),
    /// The recipient is the leader, but has lost its quorum.
    NoQuorum,
}

/// Why forwarded commands have no outcomes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::raft) enum ForwardRefusal {
    /// The recipient is not the leader, so nothing was proposed: a forwarded command is never forwarded again.
    NotLeader(Option<NodeId>),
    /// Nothing was proposed, for this reason.
    NotProposed(String),
    /// Proposed, but the outcome is unknown.
    Unknown(String),
}

/// The microseconds that forwarded commands spent in each of [`Self::STAGES`] that they reached on the leader.
///
/// It follows the bytes of a [`Response::Forward`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::raft) struct LeaderTimes([Option<u32>; 4]);

impl LeaderTimes {
    const STAGES: [Stage; 4] = [Stage::Queue, Stage::Fsync, Stage::Replication, Stage::Apply];
}

impl From<StageTimes> for LeaderTimes {
    fn from(times: StageTimes) -> Self {
        Self(Self::STAGES.map(|stage| u32::try_from(times.get(stage)?.as_micros()).ok()))
    }
}

impl From<LeaderTimes> for StageTimes {
    fn from(LeaderTimes(micros): LeaderTimes) -> Self {
        let reached = LeaderTimes::STAGES.into_iter().zip(micros).filter_map(|(stage, micros)| Some((stage, micros?)));
        reached.fold(Self::default(), |times, (stage, micros)| times.with(stage, Duration::from_micros(micros.into())))
    }
}

/// Why this node rejects a message.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(in crate::raft) enum MessageError {
    /// From a newer program.
    #[error("peer message format {0} is newer than this program's ({MESSAGE_VERSION}); upgrade this node")]
    Newer(u8),
    /// From an older program.
    #[error("peer message format {0} is older than this program's ({MESSAGE_VERSION}); upgrade the sender")]
    Older(u8),
    /// Not a message.
    #[error("not a peer message: {0}")]
    Malformed(String),
    /// From another cluster.
    #[error("the message is from cluster {found}, this node belongs to cluster {expected}")]
    OtherCluster {
        /// The cluster of this node.
        expected: ClusterId,
        /// The cluster of the sender.
        found: ClusterId,
    },
    /// For another node.
    #[error("the message is for node {found}, this is node {expected}")]
    OtherNode {
        /// This node.
        expected: NodeId,
        /// The intended recipient.
        found: NodeId,
    },
}

/// Whether an encoded response says that the request has reached another node than its recipient.
pub(in crate::raft) fn is_misdirected(response: &[u8]) -> bool {
    /// The position of [`Response::Refused`] among the variants. No other response is decoded here.
    const REFUSED: u8 = 7;
    response.get(HEAD_BYTES) == Some(&REFUSED)
        && matches!(decode_response(response), Ok(Response::Refused(PeerRefusal::Misdirected(_))))
}

/// Encodes a request with its envelope.
///
/// # Errors
/// [`MessageError::Malformed`] if serialization fails, which it never does for these types.
pub(in crate::raft) fn encode_request(envelope: Envelope, request: &Request) -> Result<Bytes, MessageError> {
    encode(&(envelope, request), ENVELOPE_BYTES + payload_bytes(request))
}

/// The usual size of a request without its payload, in bytes. An underestimate only costs a reallocation.
const ENVELOPE_BYTES: usize = 256;

/// The usual size of an entry in a request without its commands, in bytes.
const ENTRY_OVERHEAD_BYTES: usize = 64;

/// The size of a request's variable-length payload.
fn payload_bytes(request: &Request) -> usize {
    match request {
        Request::Append(append) => append.entries.iter().map(entry_bytes).sum(),
        Request::SnapshotPart(part) => part.bytes.len(),
        _ => request.forwarded_commands().map_or(0, Bytes::len),
    }
}

fn entry_bytes(entry: &Entry) -> usize {
    let commands = if let Payload::Normal(batch) = &entry.payload { batch.as_bytes().len() } else { 0 };
    ENTRY_OVERHEAD_BYTES + commands
}

/// Encodes a response. It needs no envelope: it belongs to its call.
///
/// # Errors
/// As [`encode_request`].
pub(in crate::raft) fn encode_response(response: &Response) -> Result<Bytes, MessageError> {
    encode(response, 0)
}

/// Encodes the response to forwarded commands, followed by the leader's times.
pub(in crate::raft) fn encode_timed_response(response: &Response, times: LeaderTimes) -> Result<Bytes, MessageError> {
    encode(&(response, times), 0)
}

/// Encodes a conflict, followed by a hint for the leader's next append.
pub(in crate::raft) fn encode_conflict(hint: &[LogId]) -> Result<Bytes, MessageError> {
    encode(&(Response::Append(AppendResponse::Conflict), hint), 0)
}

/// The log ids of [`encode_conflict`], if the member has sent them.
pub(in crate::raft) fn decode_conflict_hint(bytes: &[u8]) -> Option<Vec<LogId>> {
    decode::<(Response, Vec<LogId>)>(bytes).ok().map(|(_, hint)| hint)
}

/// Decodes a response, and the leader's times if they follow it.
pub(in crate::raft) fn decode_timed_response(bytes: &[u8]) -> Result<(Response, Option<LeaderTimes>), MessageError> {
    let (response, rest) = decode_start(bytes)?;
    Ok((response, binary::decode(rest).ok()))
}

/// Decodes a request and checks that it is meant for this node of this cluster.
///
/// # Errors
/// [`MessageError`].
pub(in crate::raft) fn decode_request(
    bytes: &[u8],
    cluster: ClusterId,
    node: NodeId,
) -> Result<(Envelope, Request), MessageError> {
    let (envelope, request): (Envelope, Request) = decode(bytes)?;
    if envelope.cluster != cluster {
        return Err(MessageError::OtherCluster { expected: cluster, found: envelope.cluster });
    }
    if envelope.to != node {
        return Err(MessageError::OtherNode { expected: node, found: envelope.to });
    }
    Ok((envelope, request))
}

/// Decodes a response.
///
/// # Errors
/// [`MessageError`].
pub(in crate::raft) fn decode_response(bytes: &[u8]) -> Result<Response, MessageError> {
    decode(bytes)
}

/// The leader or candidate that a member has accepted with this response, if any. For tests that observe the members'
/// responses.
pub fn vote_given(request: &[u8], response: &[u8]) -> Option<Vote> {
    let (_, request): (Envelope, Request) = decode(request).ok()?;
    match (request, decode_response(response).ok()?) {
        (Request::Vote(asked), Response::Vote(answer)) => answer.vote_granted.then_some(asked.vote),
        (Request::Append(sent), Response::Append(answer)) => {
            let follows = matches!(answer, AppendResponse::Success | AppendResponse::PartialSuccess(_));
            follows.then_some(sent.vote)
        }
        _ => None,
    }
}

fn encode<T: Serialize>(value: &T, expected_bytes: usize) -> Result<Bytes, MessageError> {
    let mut out = Vec::with_capacity(HEAD_BYTES + expected_bytes);
    out.extend_from_slice(&head(Form::Plain));
    let out =
        postcard::serialize_with_flavor(value, out).map_err(|error| MessageError::Malformed(error.to_string()))?;
    Ok(Bytes::from(out))
}

fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, MessageError> {
    Ok(decode_start(bytes)?.0)
}

/// Decodes a message, and returns the bytes after it.
fn decode_start<T: DeserializeOwned>(bytes: &[u8]) -> Result<(T, &[u8]), MessageError> {
    let malformed = |what: &str| MessageError::Malformed(what.into());
    match bytes.first() {
        Some(&MESSAGE_VERSION) => {}
        Some(&version) if version > MESSAGE_VERSION => return Err(MessageError::Newer(version)),
        Some(&version @ 1..) => return Err(MessageError::Older(version)),
        _ => return Err(malformed("no version")),
    }
    match form(bytes) {
        Some(Form::Plain) => {
            binary::decode_prefix(&bytes[HEAD_BYTES..]).map_err(|error| MessageError::Malformed(error.to_string()))
        }
        // The receiver decompresses messages before it decodes them.
        Some(Form::Zstd) => Err(malformed("it is compressed")),
        None => Err(malformed("its encoding is unknown")),
    }
}

/// How the texts of `MessageError::OtherNode` and `MessageError::OtherCluster` begin.
const MISDIRECTED: [&str; 2] = ["the message is for node ", "the message is from cluster "];

/// Why a peer message was rejected.
///
/// Every release sends the reason as text. It becomes a [`PeerRefusal`] when it is decoded, so no other code reads it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[serde(from = "String", into = "String")]
pub(in crate::raft) enum PeerRefusal {
    /// The recipient's disk is too full for the entries or the snapshot.
    #[error("{}", NO_SPACE)]
    NoSpace,
    /// The request has reached another node than its recipient.
    #[error("{0}")]
    Misdirected(String),
    #[error("{0}")]
    Other(String),
}

impl From<String> for PeerRefusal {
    fn from(text: String) -> Self {
        if text == NO_SPACE {
            Self::NoSpace
        } else if MISDIRECTED.iter().any(|start| text.starts_with(start)) {
            Self::Misdirected(text)
        } else {
            Self::Other(text)
        }
    }
}

impl From<&str> for PeerRefusal {
    fn from(text: &str) -> Self {
        text.to_owned().into()
    }
}

impl From<PeerRefusal> for String {
    fn from(refusal: PeerRefusal) -> Self {
        refusal.to_string()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::raft::types::{Entry, LeaderId, Membership, Payload};
    use crate::state::{Batch, Rejection};
    use crate::test_support::golden;
    use crate::types::{Member, Term};

    const ENVELOPE: Envelope = Envelope { cluster: ClusterId::new(7), from: NodeId::new(1), to: NodeId::new(2) };

    fn bytes() -> Bytes {
        encode_request(ENVELOPE, &Request::ReadIndex { timeout_ms: 5 }).unwrap()
    }

    #[test]
    fn a_request_round_trips() {
        let (envelope, request) = decode_request(&bytes(), ENVELOPE.cluster, ENVELOPE.to).unwrap();
        assert_eq!(envelope, ENVELOPE);
        assert!(matches!(request, Request::ReadIndex { timeout_ms: 5 }));
    }

    #[test]
    fn a_message_for_another_cluster_or_node_is_rejected_with_both_ids() {
        let other = decode_request(&bytes(), ClusterId::new(8), ENVELOPE.to).unwrap_err();
        assert_eq!(other.to_string(), "the message is from cluster 7, this node belongs to cluster 8");
        let other = decode_request(&bytes(), ENVELOPE.cluster, NodeId::new(3)).unwrap_err();
        assert_eq!(other.to_string(), "the message is for node 2, this is node 3");
    }

    #[test]
    fn another_format_is_rejected_with_its_version_and_a_remedy() {
        let refusal = |at: usize, byte| {
            let mut other = bytes().to_vec();
            other[at] = byte;
            decode_request(&other, ENVELOPE.cluster, ENVELOPE.to).unwrap_err().to_string()
        };
        let newer = "peer message format 9 is newer than this program's (2); upgrade this node";
        let older = "peer message format 1 is older than this program's (2); upgrade the sender";
        assert_eq!((refusal(0, 9).as_str(), refusal(0, 1).as_str()), (newer, older));
        assert_eq!(refusal(0, 0), "not a peer message: no version");
        assert_eq!(refusal(1, 9), "not a peer message: its encoding is unknown");
        assert_eq!(refusal(1, Form::Zstd as u8), "not a peer message: it is compressed");
    }

    #[test]
    fn messages_of_format_one_are_rejected_as_older() {
        let stored = golden::read("peer-messages-v1");
        for (name, bytes) in &stored {
            let refused = decode::<(Envelope, Request)>(bytes).unwrap_err();
            assert_eq!(refused, MessageError::Older(1), "{name}");
        }
    }

    fn vote() -> Vote {
        Vote::new_committed(Term::new(3), NodeId::new(1))
    }

    fn log_id(index: u64) -> LogId {
        LogId { leader_id: LeaderId { term: Term::new(3), node_id: NodeId::new(1) }, index }
    }

    /// Every request, with every kind of entry.
    fn requests() -> Vec<(&'static str, Request)> {
        let member = Member {
            name: "n1".into(),
            peer_addr: "h1:7481".into(),
            client_url: "http://h1:7480".into(),
            zone: "dc1".into(),
            ..Member::default()
        };
        let membership = Membership::from(std::collections::BTreeMap::from([(NodeId::new(1), member)]));
        let payloads = [
            Payload::Blank,
            Payload::Normal(Batch::from(Bytes::from("batch"))),
            Payload::Membership(membership.clone()),
        ];
        let entries = payloads.into_iter().zip(300..).map(|(payload, index)| Entry { log_id: log_id(index), payload });
        let append = AppendEntriesRequest {
            vote: vote(),
            prev_log_id: Some(log_id(299)),
            entries: entries.collect(),
            leader_commit: Some(log_id(298)),
        };
        let meta = SnapshotMeta {
            last_log_id: Some(log_id(9)),
            last_membership: crate::raft::types::StoredMembership::new(Some(log_id(8)), membership),
        };
        let offer = SnapshotOffer { vote: vote(), meta, file_bytes: 1_000, sha256: [7; 32] };
        let part = SnapshotPart { sha256: [7; 32], offset: 300, crc: 0xC0FF_EE00, bytes: Bytes::from("part") };
        let ask = VoteRequest { vote: vote(), last_log_id: Some(log_id(9)), leadership_transfer: true };
        vec![
            ("append", Request::Append(append)),
            ("vote", Request::Vote(ask)),
            ("pre_vote", Request::PreVote(VoteRequest::new(vote(), None))),
            (
                "transfer_leader",
                Request::TransferLeader { from: vote(), to: NodeId::new(2), last_log_id: Some(log_id(9)) },
            ),
            ("snapshot_begin", Request::SnapshotBegin(offer.clone())),
            ("snapshot_part", Request::SnapshotPart(part)),
            ("snapshot_end", Request::SnapshotEnd(offer)),
            ("read_index", Request::ReadIndex { timeout_ms: 5 }),
            ("forward", Request::Forward { commands: Bytes::from("commands"), timeout_ms: 300 }),
            ("ask_standing", Request::LeadershipStatus),
        ]
    }

    /// Every response, with every kind of rejection.
    fn responses() -> Vec<(&'static str, Response)> {
        let granted = VoteResponse { vote: vote(), vote_granted: true, last_log_id: Some(log_id(9)) };
        let outcome = Err(Rejection::ReplyTooLarge { limit_bytes: 8 });
        let other = Some(NodeId::new(2));
        let status =
            LeadershipStatus { vote: vote(), leads: true, committed: Some(log_id(300)), membership: Some(log_id(8)) };
        vec![
            ("appended", Response::Append(AppendResponse::Success)),
            ("appended_in_part", Response::Append(AppendResponse::PartialSuccess(Some(log_id(9))))),
            ("append_conflict", Response::Append(AppendResponse::Conflict)),
            ("append_higher_vote", Response::Append(AppendResponse::HigherVote(vote()))),
            ("voted", Response::Vote(granted)),
            ("leader_transferred", Response::TransferLeader(Ok(()))),
            ("leader_not_transferred", Response::TransferLeader(Err("why".into()))),
            ("snapshot_progress", Response::SnapshotProgress { received: 300 }),
            ("snapshot_installed", Response::SnapshotInstalled(SnapshotResponse::new(vote()))),
            ("index_read", Response::ReadIndex(Ok(LogIndex::new(300)))),
            ("index_not_leader", Response::ReadIndex(Err(ReadIndexRefusal::NotLeader(other)))),
            ("index_no_quorum", Response::ReadIndex(Err(ReadIndexRefusal::NoQuorum))),
            ("forwarded", Response::Forward(Ok(vec![Some(outcome), None]))),
            ("forward_not_leader", Response::Forward(Err(ForwardRefusal::NotLeader(other)))),
            ("forward_not_proposed", Response::Forward(Err(ForwardRefusal::NotProposed("why".into())))),
            ("forward_unknown", Response::Forward(Err(ForwardRefusal::Unknown("why".into())))),
            ("refused", Response::Refused("why".into())),
            ("standing", Response::LeadershipStatus(status)),
        ]
    }

    #[test]
    fn the_bytes_of_format_two_stay_readable() {
        let requests = requests();
        let responses = responses();
        let written = requests.iter().map(|(name, request)| (*name, encode_request(ENVELOPE, request)));
        let written = written.chain(responses.iter().map(|(name, response)| (*name, encode_response(response))));
        let stored = golden::check("peer-messages-v2", written.map(|(name, bytes)| (name, bytes.unwrap().to_vec())));
        for (name, request) in requests {
            let (envelope, read) = decode_request(&stored[name], ENVELOPE.cluster, ENVELOPE.to).unwrap();
            assert_eq!((envelope, format!("{read:?}")), (ENVELOPE, format!("{request:?}")), "{name}");
        }
        for (name, response) in responses {
            assert_eq!(format!("{:?}", decode_response(&stored[name]).unwrap()), format!("{response:?}"), "{name}");
        }
    }

    #[test]
    fn the_bytes_of_a_stream_announcement_differ_from_those_for_a_file_only_in_the_variant() {
        let offer = SnapshotOffer { vote: vote(), meta: SnapshotMeta::default(), file_bytes: 300, sha256: [7; 32] };
        let file = encode_request(ENVELOPE, &Request::SnapshotBegin(offer.clone())).unwrap();
        let stream = encode_request(ENVELOPE, &Request::SnapshotStreamBegin(offer)).unwrap();
        assert_eq!(stream, [&file[..5], &[14], &file[6..]].concat());
    }

    #[test]
    fn the_bytes_of_the_messages_added_at_level_nine_are_frozen() {
        let placements =
            vec![Placement { ticket: 300, entry: log_id(9), offset: 4, times: StageTimes::default().into() }];
        let notice = FlushNotice { leader: vote(), flushed: log_id(9), placements };
        let forward = Request::ForwardWithTicket { commands: Bytes::from("c"), timeout_ms: 5, ticket: 300 };
        let requests: [(Request, &[u8]); 4] = [
            (forward, b"\x0A\x01c\x05\xAC\x02"),
            (Request::FlushNotice(notice), b"\x0B\x03\x01\x01\x03\x01\x09\x01\xAC\x02\x03\x01\x09\x04\0\0\0\0"),
            (Request::WatchLeader { hold_ms: 5 }, b"\x0C\x05"),
            (Request::LeasePromise { leader: vote() }, b"\x0D\x03\x01\x01"),
        ];
        for (request, body) in requests {
            assert_eq!(encode_request(ENVELOPE, &request).unwrap(), [b"\x02\x00\x07\x01\x02", body].concat());
        }
        assert_eq!(encode_response(&Response::FlushNotice).unwrap(), b"\x02\x00\x09"[..]);
        assert_eq!(encode_response(&Response::LeasePromise(true)).unwrap(), b"\x02\x00\x0A\x01"[..]);
    }

    #[test]
    fn the_bytes_of_the_messages_for_local_reads_are_frozen() {
        let body = |request| encode_request(ENVELOPE, &request).unwrap().slice(5..);
        let notice = FlushNotice { leader: vote(), flushed: log_id(9), placements: Vec::new() };
        assert_eq!(body(Request::ReadGrant), [15][..]);
        assert_eq!(
            body(Request::FlushNoticeWithReaders(notice, vec![NodeId::new(2)])),
            [16, 3, 1, 1, 3, 1, 9, 0, 1, 2][..]
        );
        let body = |result| encode_response(&Response::ReadGrant(result)).unwrap().slice(HEAD_BYTES..);
        let grant = ReadGrant { leader: vote(), index: LogIndex::new(9), length_ms: 5 };
        assert_eq!(body(Ok(grant)), [11, 0, 3, 1, 1, 9, 5][..]);
        assert_eq!(body(Err(GrantRefusal::SlowReader)), [11, 1, 2][..]);
    }

    #[test]
    fn the_bytes_of_the_health_messages_are_frozen() {
        let request = encode_request(ENVELOPE, &Request::Health { yielding: Some(vote()) }).unwrap();
        assert_eq!(request[5..], [21, 1, 3, 1, 1]);
        let report = HealthReport {
            vote: Some(vote().leader_id),
            disk: crate::raft::health::report::DiskHealth::Stalled,
            reaches: [NodeId::new(4)].into(),
            may_campaign: true,
            has_witness_vote: false,
            unconnectable: [NodeId::new(5)].into(),
            rtts: [(NodeId::new(6), Duration::new(7, 8))].into(),
        };
        let response = encode_response(&Response::Health(report)).unwrap();
        assert_eq!(response[HEAD_BYTES..], [16, 1, 3, 1, 2, 1, 4, 1, 0, 1, 5, 1, 6, 7, 8]);
    }

    #[test]
    fn stage_times_in_a_forward_response_are_backward_and_forward_compatible() {
        let response = Response::Forward(Err(ForwardRefusal::Unknown("why".into())));
        let times = StageTimes::default().with(Stage::Queue, Duration::ZERO).with(Stage::Fsync, Duration::from_secs(2));
        let plain = encode_response(&response).unwrap();
        let timed = encode_timed_response(&response, times.into()).unwrap();
        assert_eq!(timed, [&plain[..], b"\x01\x00\x01\x80\x89\x7A\x00\x00"].concat());
        assert_eq!(decode_timed_response(&timed).unwrap().1.map(StageTimes::from), Some(times));
        assert_eq!(decode_timed_response(&plain).unwrap().1, None);
        // Decode the response as released versions do, which ignore the trailing times.
        let read: Response = postcard::from_bytes(&timed[HEAD_BYTES..]).unwrap();
        assert_eq!(format!("{read:?}"), format!("{response:?}"));
    }

    proptest! {
        #[test]
        fn arbitrary_bytes_never_panic(bytes in prop::collection::vec(any::<u8>(), 0..64)) {
            let _ = decode_request(&bytes, ENVELOPE.cluster, ENVELOPE.to);
            let _ = decode_response(&bytes);
        }
    }

    #[test]
    fn fuzzed_messages_are_read_or_refused() {
        crate::test_support::fuzz::run(crate::test_support::golden::read("peer-messages-v2").values(), |bytes| {
            decode::<(Envelope, Request)>(bytes).is_ok() | decode_response(bytes).is_ok()
        });
    }

    #[test]
    fn the_texts_of_releases_are_recognized_and_sent_unchanged() {
        let other_node = "the message is for node 2, this is node 1";
        let other_cluster = "the message is from cluster 8, this is cluster 7";
        for (text, refusal) in [
            ("this member's disk is nearly full; free disk space on it", PeerRefusal::NoSpace),
            (other_node, PeerRefusal::Misdirected(other_node.to_owned())),
            (other_cluster, PeerRefusal::Misdirected(other_cluster.to_owned())),
            ("the file is corrupt", PeerRefusal::Other("the file is corrupt".to_owned())),
        ] {
            let bytes = postcard::serialize_with_flavor(text, Vec::new()).unwrap();
            assert_eq!(postcard::from_bytes::<PeerRefusal>(&bytes).unwrap(), refusal);
            assert_eq!(postcard::serialize_with_flavor(&refusal, Vec::new()).unwrap(), bytes);
        }
    }
}
