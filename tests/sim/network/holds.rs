//! Delays one kind of request on a link, as when one connection stalls and the others do not.

use quorate::internals::transport::Channel;
use quorate::types::{ClusterId, NodeId};

use super::{Load, MachineIndex, Packet};

/// The first bytes of an uncompressed Raft message. They and the tags below are fixed by the peer protocol.
const PLAIN_HEAD: [u8; 2] = [2, 0];
const VOTE_TAG: u32 = 1;
const PRE_VOTE_TAG: u32 = 2;
const FLUSH_NOTICE_TAG: u32 = 11;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RequestKind {
    /// Any request on the channel for appends.
    Append,
    /// Any request on the channel for heartbeats.
    Heartbeat,
    PreVote,
    Vote,
    /// A flush notice that names no readers.
    FlushNotice,
}

impl RequestKind {
    fn of(load: &Load) -> Option<Self> {
        let body = match load {
            Load::Request(Channel::Append, _) => return Some(Self::Append),
            Load::Request(Channel::Heartbeat, _) => return Some(Self::Heartbeat),
            Load::Request(Channel::Control, request) => request.strip_prefix(&PLAIN_HEAD)?,
            _ => return None,
        };
        match postcard::from_bytes::<(ClusterId, NodeId, NodeId, u32)>(body).ok()? {
            (.., VOTE_TAG) => Some(Self::Vote),
            (.., PRE_VOTE_TAG) => Some(Self::PreVote),
            (.., FLUSH_NOTICE_TAG) => Some(Self::FlushNotice),
            _ => None,
        }
    }
}

/// The requests of one kind from one machine to another arrive no earlier than the step `until`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Hold {
    pub(crate) kind: RequestKind,
    pub(crate) from: MachineIndex,
    pub(crate) to: MachineIndex,
    pub(crate) until: u64,
    /// This many requests still pass first.
    pub(crate) skipped: usize,
}

/// The holds of a run, each with the number of requests that have matched it.
#[derive(Debug, Clone, Default)]
pub(crate) struct Holds(Vec<(Hold, usize)>);

impl Holds {
    pub(crate) fn add(&mut self, hold: Hold) {
        self.0.push((hold, 0));
    }

    /// The arrival step of a packet that would otherwise arrive at `due`.
    pub(super) fn arrival(&mut self, packet: &Packet, due: u64) -> u64 {
        let mut arrival = due;
        for (hold, matched) in &mut self.0 {
            let is_active = due < hold.until && (hold.from, hold.to) == (packet.from, packet.to);
            if is_active && RequestKind::of(&packet.load) == Some(hold.kind) {
                *matched += 1;
                if *matched > hold.skipped {
                    arrival = arrival.max(hold.until);
                }
            }
        }
        arrival
    }

    pub(crate) fn have_delayed(&self, kind: RequestKind, from: MachineIndex, to: MachineIndex) -> bool {
        self.0
            .iter()
            .any(|(hold, matched)| (hold.kind, hold.from, hold.to) == (kind, from, to) && *matched > hold.skipped)
    }
}
