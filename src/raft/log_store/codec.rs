//! Encoding of entries, votes and log ids in raft-log's chunk files.
//!
//! ```text
//! log id     term (8) | leader (8) | index (8)
//! vote       format (1) | its complement (1) | term (8) | node (8) | granted by a quorum (1)
//! payload    format (1) | kind (1) | length (4) | crc32c of the six bytes before (4) | body
//! ```
//!
//! Integers are big-endian. In an encrypted directory the body is encrypted. Encoding copies a batch without parsing
//! it.
//!
//! raft-log frames each record with a type (4) and a CRC-32 (8), but no length. The length is only in the payload
//! header, which therefore has its own checksum. Without it, a flipped bit in a length would look like a torn tail, and
//! all later records would be dropped.
//!
//! The header is the same in every future format, so that an old program can distinguish a newer format from
//! corruption.

use std::io::{self, Read, Write};

use bytes::Bytes;
use raft_log::codeq::{Decode, Encode};

use super::flush::FlushCallback;
use crate::codec::binary;
use crate::encryption::{self, Keyring};
use crate::raft::store::membership::of_v1;
use crate::raft::types::{Entry, LeaderId, Payload, Vote};
use crate::types::{LogIndex, LogPosition, MemberV1, NodeId, Term};

/// The newest payload format. Only memberships use it; other payloads are unchanged, and are tagged as format 1.
pub(super) const FORMAT: u8 = 2;

/// The previous format, in which members have no priority and no desired role.
const FORMAT_1: u8 = 1;

/// The newest format of votes.
const VOTE_FORMAT: u8 = 1;

/// The longest body of an entry, in bytes. Well above what a proposer merges into one entry, and a bound for what a
/// decoder allocates.
pub(super) const ENTRY_BYTES_MAX: usize = 256 * 1024 * 1024;

/// The bytes before the body of a payload.
const HEAD_BYTES: usize = 10;

/// The offset of the body in an entry's record: after type, log id and head.
pub(super) const BODY_AT: u64 = 4 + 24 + HEAD_BYTES as u64;

/// An upper bound for the bytes of a record other than its body: type, log id, head and checksum. A vote is smaller.
pub(super) const RECORD_OVERHEAD_BYTES: u64 = BODY_AT + 8;

/// Why a record can't be decoded, other than truncation.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(super) enum CodecError {
    /// Written by a newer program.
    #[error("record format {0} is newer than the newest this program reads ({FORMAT})")]
    Newer(u8),
    /// The named part of the record is corrupt.
    #[error("malformed {0}")]
    Malformed(&'static str),
}

impl From<CodecError> for io::Error {
    fn from(error: CodecError) -> Self {
        Self::new(io::ErrorKind::InvalidData, error)
    }
}

/// Quorate's type parameters for raft-log.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct WalTypes;

impl raft_log::Types for WalTypes {
    type LogId = LogPosition;
    type LogPayload = WalPayload;
    type Vote = WalVote;
    type Callback = FlushCallback;
    type UserData = ();

    fn log_index(position: &LogPosition) -> u64 {
        position.index.get()
    }

    fn payload_size(payload: &WalPayload) -> u64 {
        payload.record_bytes()
    }
}

/// The encoded payload of an entry. A batch keeps its bytes unchanged.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WalPayload {
    kind: Kind,
    body: Bytes,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Kind {
    /// No body.
    Blank,
    /// The body is a batch.
    Normal,
    /// The body is a membership in postcard.
    Membership,
    /// The body is a membership with members of format 1.
    MembershipV1,
}

impl Kind {
    /// The format and kind bytes on disk.
    const fn tags(self) -> [u8; 2] {
        match self {
            Self::Blank => [FORMAT_1, 0],
            Self::Normal => [FORMAT_1, 1],
            Self::Membership => [FORMAT, 2],
            Self::MembershipV1 => [FORMAT_1, 2],
        }
    }

    const fn of_tags(tags: [u8; 2]) -> Option<Self> {
        match tags {
            [FORMAT_1 | FORMAT, 0] => Some(Self::Blank),
            [FORMAT_1 | FORMAT, 1] => Some(Self::Normal),
            [FORMAT, 2] => Some(Self::Membership),
            [FORMAT_1, 2] => Some(Self::MembershipV1),
            _ => None,
        }
    }
}

impl WalPayload {
    /// Bytes of the body.
    pub(super) fn len(&self) -> usize {
        self.body.len()
    }

    /// Bytes of its record in the log.
    pub fn record_bytes(&self) -> u64 {
        self.body.len() as u64 + RECORD_OVERHEAD_BYTES
    }

    pub(super) fn has_commands(&self) -> bool {
        self.kind == Kind::Normal
    }

    /// Converts from openraft's payload.
    ///
    /// # Errors
    /// `InvalidInput` if the body is over [`ENTRY_BYTES_MAX`].
    pub(super) fn encode_entry(payload: Payload) -> io::Result<Self> {
        let (kind, body) = match payload {
            Payload::Blank => (Kind::Blank, Bytes::new()),
            Payload::Normal(batch) => (Kind::Normal, batch.as_bytes().clone()),
            Payload::Membership(membership) => {
                (Kind::Membership, postcard::to_vec(&membership).map_err(io::Error::other)?.into())
            }
        };
        if body.len() + encryption::OVERHEAD_BYTES > ENTRY_BYTES_MAX {
            let problem = format!("an entry of {} bytes is over the limit of {ENTRY_BYTES_MAX}", body.len());
            return Err(io::Error::new(io::ErrorKind::InvalidInput, problem));
        }
        Ok(Self { kind, body })
    }

    /// Converts to openraft's entry.
    ///
    /// # Errors
    /// `CodecError::Malformed` if a membership can't be decoded.
    pub fn decode_entry(self, position: LogPosition) -> io::Result<Entry> {
        let malformed = |_error| CodecError::Malformed("membership");
        let payload = match self.kind {
            Kind::Blank => Payload::Blank,
            Kind::Normal => Payload::Normal(self.body.into()),
            Kind::Membership => Payload::Membership(binary::decode(&self.body).map_err(malformed)?),
            Kind::MembershipV1 => {
                let old: openraft::Membership<NodeId, MemberV1> = binary::decode(&self.body).map_err(malformed)?;
                Payload::Membership(of_v1(&old).map_err(|_error| CodecError::Malformed("membership"))?)
            }
        };
        Ok(Entry { log_id: position.into(), payload })
    }

    /// Encrypts the body and binds it to `position`. Does nothing without a keyring.
    pub(super) fn encrypted(self, keyring: Option<&Keyring>, position: LogPosition) -> io::Result<Self> {
        let Some(keyring) = keyring else { return Ok(self) };
        Ok(Self { body: keyring.encrypt(&self.associated_data(position)?, &self.body).into(), ..self })
    }

    /// The reverse of [`Self::encrypted`].
    pub(super) fn decrypted(self, keyring: Option<&Keyring>, position: LogPosition) -> io::Result<Self> {
        let Some(keyring) = keyring else { return Ok(self) };
        let forged = |error| io::Error::new(io::ErrorKind::InvalidData, format!("entry {position}: {error}"));
        Ok(Self { body: keyring.decrypt(&self.associated_data(position)?, &self.body).map_err(forged)?.into(), ..self })
    }

    fn associated_data(&self, position: LogPosition) -> io::Result<Vec<u8>> {
        let mut associated_data = [&b"l"[..], &self.kind.tags()].concat();
        position.encode(&mut associated_data)?;
        Ok(associated_data)
    }

    fn head(&self) -> [u8; HEAD_BYTES] {
        let mut head = [0; HEAD_BYTES];
        head[..2].copy_from_slice(&self.kind.tags());
        // Bounded by `encode_entry` and by `decode`.
        head[2..6].copy_from_slice(&u32::try_from(self.body.len()).unwrap_or(u32::MAX).to_be_bytes());
        let sum = crc32c::crc32c(&head[..6]);
        head[6..].copy_from_slice(&sum.to_be_bytes());
        head
    }
}

/// Decodes the head of a payload: its kind and the length of its body.
fn decode_head(head: [u8; HEAD_BYTES]) -> Result<(Kind, usize), CodecError> {
    let [format, kind, l0, l1, l2, l3, s0, s1, s2, s3] = head;
    if crc32c::crc32c(&head[..6]) != u32::from_be_bytes([s0, s1, s2, s3]) {
        return Err(CodecError::Malformed("entry header"));
    }
    if format > FORMAT {
        return Err(CodecError::Newer(format));
    }
    let Some(kind) = Kind::of_tags([format, kind]) else { return Err(CodecError::Malformed("entry kind")) };
    match usize::try_from(u32::from_be_bytes([l0, l1, l2, l3])) {
        Ok(len) if len <= ENTRY_BYTES_MAX => Ok((kind, len)),
        _ => Err(CodecError::Malformed("entry header")),
    }
}

/// The declared length of the append record at the start of `record`, including its checksum. `None` for another kind
/// of record, or if its head is incomplete or corrupt.
pub(super) fn append_record_bytes(record: &[u8]) -> Option<u64> {
    const APPEND: [u8; 4] = [0, 0, 0, 1];
    let head = record.strip_prefix(&APPEND)?.get(24..24 + HEAD_BYTES)?;
    let (_kind, len) = decode_head(head.try_into().ok()?).ok()?;
    Some(RECORD_OVERHEAD_BYTES + len as u64)
}

/// The log id in the append record at the start of `record`. It is not verified.
pub(super) fn append_record_position(record: &[u8]) -> Option<LogPosition> {
    LogPosition::decode(record.get(4..)?).ok()
}

/// The entry in the append record at the start of `record`, whatever its checksum.
pub(super) fn unverified_entry(record: &[u8], keyring: Option<&Keyring>) -> Option<Entry> {
    let position = append_record_position(record)?;
    let payload = WalPayload::decode(record.get(BODY_AT as usize - HEAD_BYTES..)?).ok()?;
    payload.decrypted(keyring, position).ok()?.decode_entry(position).ok()
}

impl Encode for WalPayload {
    fn encode<W: Write>(&self, mut to: W) -> io::Result<usize> {
        to.write_all(&self.head())?;
        to.write_all(&self.body)?;
        Ok(HEAD_BYTES + self.body.len())
    }
}

impl Decode for WalPayload {
    fn decode<R: Read>(mut from: R) -> io::Result<Self> {
        let (kind, len) = decode_head(take(&mut from)?)?;
        let mut body = Vec::with_capacity(len);
        if from.take(len as u64).read_to_end(&mut body)? < len {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        Ok(Self { kind, body: body.into() })
    }
}

/// A vote with a codec.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd)]
pub(super) struct WalVote(pub(super) Vote);

impl Encode for WalVote {
    fn encode<W: Write>(&self, mut to: W) -> io::Result<usize> {
        let mut bytes = [0; 19];
        bytes[..2].copy_from_slice(&[VOTE_FORMAT, !VOTE_FORMAT]);
        bytes[2..10].copy_from_slice(&self.0.leader_id.term.get().to_be_bytes());
        bytes[10..18].copy_from_slice(&self.0.leader_id.node_id.get().to_be_bytes());
        bytes[18] = u8::from(self.0.committed);
        to.write_all(&bytes)?;
        Ok(bytes.len())
    }
}

impl Decode for WalVote {
    fn decode<R: Read>(mut from: R) -> io::Result<Self> {
        match take(&mut from)? {
            [VOTE_FORMAT, complement] if complement == !VOTE_FORMAT => {}
            [format, complement] if complement == !format && format > VOTE_FORMAT => {
                return Err(CodecError::Newer(format).into());
            }
            _ => return Err(CodecError::Malformed("vote").into()),
        }
        let term = Term::new(u64::from_be_bytes(take(&mut from)?));
        let node_id = NodeId::new(u64::from_be_bytes(take(&mut from)?));
        match take(&mut from)? {
            [committed @ (0 | 1)] => {
                Ok(Self(Vote { leader_id: LeaderId { term, node_id }, committed: committed == 1 }))
            }
            _ => Err(CodecError::Malformed("vote").into()),
        }
    }
}

impl Encode for LogPosition {
    fn encode<W: Write>(&self, mut to: W) -> io::Result<usize> {
        let mut bytes = [0; 24];
        bytes[..8].copy_from_slice(&self.term.get().to_be_bytes());
        bytes[8..16].copy_from_slice(&self.leader.get().to_be_bytes());
        bytes[16..].copy_from_slice(&self.index.get().to_be_bytes());
        to.write_all(&bytes)?;
        Ok(bytes.len())
    }
}

impl Decode for LogPosition {
    fn decode<R: Read>(mut from: R) -> io::Result<Self> {
        Ok(Self {
            term: Term::new(u64::from_be_bytes(take(&mut from)?)),
            leader: NodeId::new(u64::from_be_bytes(take(&mut from)?)),
            index: LogIndex::new(u64::from_be_bytes(take(&mut from)?)),
        })
    }
}

fn take<const N: usize>(from: &mut impl Read) -> io::Result<[u8; N]> {
    let mut bytes = [0; N];
    from.read_exact(&mut bytes)?;
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::types::Membership;
    use crate::types::Member;

    fn encoded(payload: Payload) -> Vec<u8> {
        let mut out = Vec::new();
        WalPayload::encode_entry(payload).unwrap().encode(&mut out).unwrap();
        out
    }

    fn kind_of(error: &io::Error) -> Option<CodecError> {
        error.get_ref().and_then(|inner| inner.downcast_ref().copied())
    }

    #[test]
    fn every_payload_round_trips() {
        let member = Member { name: "n1".into(), peer_addr: "a:1".into(), ..Member::default() };
        let membership = Membership::from(std::collections::BTreeMap::from([(NodeId::new(7), member)]));
        for payload in [Payload::Blank, Payload::Normal(Bytes::from("batch").into()), Payload::Membership(membership)] {
            let bytes = encoded(payload.clone());
            let position = LogPosition::default();
            let entry = WalPayload::decode(&bytes[..]).unwrap().decode_entry(position).unwrap();
            assert_eq!(entry, Entry { log_id: position.into(), payload });
        }
    }

    #[test]
    fn an_entry_decrypts_only_with_its_own_log_position_and_payload_kind() {
        let keyring = Keyring::ephemeral();
        let here = LogPosition::default();
        let keyring = Some(&keyring);
        let plain = WalPayload::encode_entry(Payload::Normal(Bytes::from("batch").into())).unwrap();
        let stored = plain.clone().encrypted(keyring, here).unwrap();
        assert_eq!(stored.clone().decrypted(keyring, here).unwrap(), plain);
        assert!(stored.clone().decrypted(keyring, LogPosition { index: LogIndex::new(1), ..here }).is_err());
        assert!(WalPayload { kind: Kind::Blank, ..stored }.decrypted(keyring, here).is_err());
        assert!(plain.decrypted(keyring, here).is_err());
    }

    #[test]
    fn a_membership_of_format_one_stays_readable() {
        let body = b"\x01\x01\x07\x01\x07\x02n1\x03a:1\0\x03dc1";
        let mut bytes = vec![1, 2, 0, 0, 0, u8::try_from(body.len()).unwrap()];
        bytes.extend(crc32c::crc32c(&bytes).to_be_bytes());
        bytes.extend(body);
        let entry = WalPayload::decode(&bytes[..]).unwrap().decode_entry(LogPosition::default()).unwrap();
        let member = Member { name: "n1".into(), peer_addr: "a:1".into(), zone: "dc1".into(), ..Member::default() };
        let membership = Membership::from(std::collections::BTreeMap::from([(NodeId::new(7), member)]));
        assert_eq!(entry.payload, Payload::Membership(membership));
    }

    #[test]
    fn a_flipped_header_bit_is_never_mistaken_for_truncation_or_a_newer_format() {
        let bytes = encoded(Payload::Normal(Bytes::from("batch").into()));
        for bit in 0..HEAD_BYTES * 8 {
            let mut bad = bytes.clone();
            bad[bit / 8] ^= 1 << (bit % 8);
            let error = WalPayload::decode(&bad[..]).unwrap_err();
            assert_eq!(kind_of(&error), Some(CodecError::Malformed("entry header")), "bit {bit}");
        }
    }

    #[test]
    fn a_newer_format_and_truncation_have_distinct_errors() {
        let mut bytes = encoded(Payload::Normal(Bytes::from("batch").into()));
        let cut = WalPayload::decode(&bytes[..bytes.len() - 1]).unwrap_err();
        assert_eq!(cut.kind(), io::ErrorKind::UnexpectedEof);
        bytes[0] = FORMAT + 1;
        let sum = crc32c::crc32c(&bytes[..6]).to_be_bytes();
        bytes[6..10].copy_from_slice(&sum);
        assert_eq!(kind_of(&WalPayload::decode(&bytes[..]).unwrap_err()), Some(CodecError::Newer(FORMAT + 1)));
    }
}
