//! Peer messages about archiving: a node's status for each backup target, its alarms, and requests for a full snapshot.
//!
//! ```text
//! 0xF4 | version (2) | postcard of Route and Request, or of Response
//! ```
//!
//! One request and its response give both nodes each other's full status. Anything reported as archived is in the
//! archive. `status_exchange` sends these messages; `selection` and `offsite` act on them.

use serde::{Deserialize, Serialize};

use crate::node::alarms::Alarm;
use crate::node::peer_call::{MessageType, PeerRequest, Route};
use crate::transport::Channel;
use crate::types::{LogIndex, LogPosition, Revision, WallTime};

/// A request to another node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Request {
    /// The sender's status. The response is the receiver's status.
    Status(PeerStatus),
    /// Asks the receiver to upload a full snapshot to the backup target with this name.
    SendFull(String),
}

impl PeerRequest for Request {
    const TYPE: MessageType = MessageType::Archive;
    type Address = Route;
    type Response = Response;
    const CHANNEL: Channel = Channel::Control;
}

/// The response to a [`Request`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Response {
    Status(PeerStatus),
    /// Whether the receiver accepted the request, or its reason for refusing.
    SendFull(Result<(), String>),
}

/// The archiving status that a node sends to its peers.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct PeerStatus {
    /// Whether the node is the leader.
    pub(super) leads: bool,
    /// The last entry it has applied.
    pub(super) applied: u64,
    /// The highest revision that an off-site write on that node is waiting for.
    pub(super) wanted: Revision,
    /// Its backup targets.
    pub(super) targets: Vec<PeerTargetStatus>,
    /// Its alarms.
    pub(super) alarms: Vec<Alarm>,
}

/// One node's status for one backup target.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct PeerTargetStatus {
    pub(super) name: String,
    /// Identifies the store. Nodes that use one name for different stores must not rely on each other.
    pub(super) url_hash: u64,
    /// The URL without secrets, for display.
    pub(super) url: String,
    pub(super) durable: bool,
    pub(super) encrypted: bool,
    pub(super) healthy: bool,
    pub(super) active: bool,
    /// Whether the node's log reaches back to the last archived entry.
    pub(super) continues: bool,
    pub(super) archived: Option<ArchivedPosition>,
    /// Everything that the node applied at least this many milliseconds ago is archived.
    pub(super) behind_ms: Option<u64>,
    pub(super) full: Option<ArchivedSnapshot>,
    pub(super) full_under_way: bool,
    pub(super) objects: u64,
    pub(super) object_bytes: u64,
    pub(super) trouble: Option<ArchivingFailure>,
    /// The last entry that is archived in a log segment, or lies in a log gap that a snapshot covers. The target still
    /// needs all later entries.
    pub(super) shipped: Option<LogIndex>,
    /// Failed archiving attempts.
    pub(super) errors: u64,
    /// Entries of its log that are not archived yet; `None` where the log is not archived.
    pub(super) held_entries: Option<u64>,
    /// The results of verifications and drills; `None` until the reports were read.
    pub(super) proofs: Option<VerificationStatus>,
}

/// The results of the latest verifications and restore drills of an archive.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct VerificationStatus {
    /// When the last successful verification ended, at any level.
    pub verified: Option<WallTime>,
    /// When the last successful verification at level 3 or 4 ended.
    pub read: Option<WallTime>,
    /// The end of the last drill that passed.
    pub drilled: Option<WallTime>,
    /// The time and first finding of the last failed check.
    pub failed: Option<(WallTime, String)>,
    /// Whether the archiving node runs drills. If not, they must run on a machine with the private key.
    pub drills_here: bool,
    /// Why the last drill could not run on that node.
    pub drill_trouble: Option<ArchivingFailure>,
}

impl VerificationStatus {
    /// The time of the most recent verification or drill.
    pub(super) fn newest(&self) -> WallTime {
        let failed = self.failed.as_ref().map(|(at, _)| *at);
        [self.verified, self.read, self.drilled, failed].into_iter().flatten().max().unwrap_or_default()
    }
}

/// The position up to which everything is archived.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ArchivedPosition {
    /// The last entry.
    pub position: LogPosition,
    /// The highest revision known to be archived.
    pub revision: Revision,
}

/// The revision, time and size of an archived full snapshot.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ArchivedSnapshot {
    /// Its revision.
    pub revision: Revision,
    /// When it was made.
    pub at: WallTime,
    /// Its length as it is stored, in bytes.
    pub bytes: u64,
}

/// An ongoing failure to archive or to run a drill.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ArchivingFailure {
    /// When it began, by the failing node's clock.
    pub since: WallTime,
    /// The most recent error.
    pub error: String,
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::node::peer_call::tests::{ROUTE, assert_request, assert_response};

    fn request() -> Request {
        Request::SendFull("main".into())
    }

    #[test]
    fn messages_round_trip_and_foreign_bytes_are_rejected() {
        assert_eq!(Request::decode(&request().encode(ROUTE)), Ok((ROUTE, request())));
        let targets = vec![PeerTargetStatus {
            name: "main".into(),
            behind_ms: Some(7),
            shipped: Some(LogIndex::new(9)),
            held_entries: Some(3),
            proofs: Some(VerificationStatus {
                drilled: Some(WallTime::new(5)),
                drills_here: true,
                ..VerificationStatus::default()
            }),
            ..PeerTargetStatus::default()
        }];
        let reported = Response::Status(PeerStatus { leads: true, targets, ..PeerStatus::default() });
        assert_eq!(Request::decode_response(&Request::encode_response(&reported)), Ok(reported));
        for foreign in [&b""[..], &[0xF4], &[0xF4, 2], &[0xF4, 3, 0], &[0xF0, 2, 7, 1]] {
            assert!(Request::decode(foreign).is_err(), "{foreign:?}");
        }
    }

    #[test]
    fn the_bytes_of_format_two_stay_readable() {
        assert_request(ROUTE, request(), Channel::Control, b"\xF4\x02\x07\x01\x02\x01\x04main");
        assert_response::<Request>(Response::SendFull(Err("why".into())), b"\xF4\x02\x01\x01\x03why");
        let status = PeerStatus { leads: true, applied: 9, wanted: Revision::new(5), ..PeerStatus::default() };
        assert_response::<Request>(Response::Status(status.clone()), b"\xF4\x02\x00\x01\x09\x05\x00\x00");
        assert_request(
            ROUTE,
            Request::Status(status),
            Channel::Control,
            b"\xF4\x02\x07\x01\x02\x00\x01\x09\x05\x00\x00",
        );
    }

    #[test]
    fn fuzzed_messages_are_read_or_refused() {
        crate::test_support::fuzz::run([request().encode(ROUTE)], |bytes| {
            Request::decode(bytes).is_ok() | Request::decode_response(bytes).is_ok()
        });
    }
}
