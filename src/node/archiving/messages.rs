//! Peer messages about archiving: a node's status for each backup target, its alarms, and requests for a full snapshot.
//!
//! ```text
//! 0xF4 | version (2) | postcard of Envelope or Response
//! ```
//!
//! One request and its response give both nodes each other's full status. Anything reported as archived is in the
//! archive. `status_exchange` sends these messages; `selection` and `offsite` act on them.

use bytes::Bytes;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::node::alarms::Alarm;
use crate::types::{ClusterId, LogIndex, LogPosition, NodeId, Revision, WallTime};

/// The first byte of these messages.
pub(in crate::node) const ARCHIVE: u8 = 0xF4;

/// The newest format of these messages.
const VERSION: u8 = 2;

/// A request with its cluster, sender and receiver.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Envelope {
    pub(super) cluster: ClusterId,
    pub(super) from: NodeId,
    pub(super) to: NodeId,
    pub(super) request: Request,
}

/// A request to another node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Request {
    /// The sender's status. The response is the receiver's status.
    Status(PeerStatus),
    /// Asks the receiver to upload a full snapshot to the backup target with this name.
    SendFull(String),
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
    /// The last entry that is archived in a log segment, or bridged by a snapshot. Later entries are still needed.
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

pub(super) fn encode<T: Serialize>(value: &T) -> Bytes {
    let out = postcard::to_io(value, vec![ARCHIVE, VERSION]);
    Bytes::from(out.expect("plain data into a growing vector can't fail"))
}

pub(super) fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Option<T> {
    match bytes {
        [ARCHIVE, VERSION, body @ ..] => postcard::from_bytes(body).ok(),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn message() -> Envelope {
        let request = Request::SendFull("main".into());
        Envelope { cluster: ClusterId::new(7), from: NodeId::new(1), to: NodeId::new(2), request }
    }

    #[test]
    fn messages_round_trip_and_foreign_bytes_are_rejected() {
        assert_eq!(decode::<Envelope>(&encode(&message())), Some(message()));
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
        assert_eq!(decode::<Response>(&encode(&reported)), Some(reported));
        for foreign in [&b""[..], &[ARCHIVE], &[ARCHIVE, VERSION], &[ARCHIVE, VERSION + 1, 0], &[0xF0, VERSION, 7, 1]] {
            assert_eq!(decode::<Envelope>(foreign), None, "{foreign:?}");
        }
    }

    #[test]
    fn the_bytes_of_format_two_stay_readable() {
        assert_eq!(&encode(&message())[..], b"\xF4\x02\x07\x01\x02\x01\x04main");
    }

    #[test]
    fn fuzzed_messages_are_read_or_refused() {
        crate::test_support::fuzz::run([encode(&message())], |bytes| {
            decode::<Envelope>(bytes).is_some() | decode::<Response>(bytes).is_some()
        });
    }
}
