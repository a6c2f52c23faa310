//! The layout of the state machine's data in the engine. The encoding of records and pointers is in `rows`.
//!
//! | key | value |
//! |---|---|
//! | `00 "applied"` | the marker: [`Applied`] in a checksummed frame |
//! | `00 "debt"` | the bytes of long values that compaction is behind by, if they are many (`long_values`) |
//! | `00 "removed"` | the progress of compaction: its format, then postcard (`compaction`) |
//! | `00 "values" file` | the usage of a value file (`long_values`) |
//! | `00 00` … | the same layout for internal records, without the marker and value files |
//! | `01 key` | the pointer to the newest version of the key, without its value |
//! | `02 revision sub part` | one part of a long value, numbered from 0 |
//! | `03 revision sub` | one version of a key, with its links to older ones (`rows`, `version_chain`) |
//!
//! Records are stored in creation order, as in etcd's bbolt, so a checkpoint writes each once, into pages that never
//! change again. Only the small, dense pointers are updated in place. The same order serves as the change index.
//! Records are the last section, because sled fills pages completely only at the end of the key space; elsewhere it
//! leaves them half full.
//!
//! Keys sort by section, then by their content. Every value starts with a format byte or a frame. A written record
//! never changes.

use std::ops::Bound;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::record::RemovedRecords;
use super::timeline::Timeline;
use super::version_chain::RecordId;
use crate::codec::{binary, framed};
use crate::state::access::users::Users;
use crate::state::internal::backup_targets::Targets;
use crate::state::internal::internal_keys::InternalMark;
use crate::state::internal::mirrors::Mirrors;
use crate::state::internal::quotas::Quotas;
use crate::state::level::Level;
use crate::storage::{Engine, Error, Order, Scan, ValueOwner};
use crate::types::{Key, LogPosition, Revision};

/// First bytes of the sections.
const APPLIED: u8 = 0;
const LATEST: u8 = 1;
const PARTS: u8 = 2;
const RECORDS: u8 = 3;

/// The prefix of the usage records of value files.
const VALUE_FILE: &[u8] = b"\0values";

/// The magic number of the marker's frame.
const MARKER_MAGIC: [u8; 4] = *b"QAPL";
/// The format of the marker (postcard of [`Applied`]) and of the rest of the store. Format 1 ordered versions by key.
const MARKER_PLAIN: u8 = 2;
/// Adds the backup targets. Written only if there are any, so that an older program can open a store without them.
const MARKER_TARGETS: u8 = 3;
/// Adds the format level and the timeline. Written at level 2.
const MARKER_LEVELS: u8 = 4;
/// Adds the internal revision and the quotas, and drops the backup targets. Written from format level 3 on.
const MARKER_VERSION: u8 = 5;

/// The part of a state that is always in memory. Stored as the applied marker.
///
/// serde covers the fields that every format of the marker has. `encode` appends those of the later formats.
#[derive(Clone, Debug, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Applied {
    /// The last log entry applied; `None` before the first.
    pub position: Option<LogPosition>,
    /// The revision of the last mutating command.
    pub revision: Revision,
    /// History below this revision is compacted.
    pub compacted: Revision,
    /// The membership as of `position`, in a form that only its owner (`raft/`) reads.
    pub membership: Bytes,
    /// The wrapping sum of the hashes of all records, internal ones among them.
    pub hash: u128,
    /// The declared backup targets. From format level 3 on this is an in-memory copy of internal records, and is in
    /// neither the marker nor a snapshot's header.
    #[serde(skip)]
    pub targets: Targets,
    /// The format level.
    #[serde(skip)]
    pub level: Level,
    /// Maps times to revisions. Empty below format level 2.
    #[serde(skip)]
    pub timeline: Timeline,
    /// In a copy of the state, the records that compaction has removed. Each replica compacts at its own pace, so
    /// members do not compare this.
    #[serde(skip)]
    pub removed: RemovedRecords,
    /// The revision and compaction progress of internal records. Zero below format level 3.
    #[serde(skip)]
    pub internal: InternalMark,
    /// The quotas. Empty below format level 3.
    #[serde(skip)]
    pub quotas: Quotas,
    /// Users, roles and tokens: an in-memory copy of internal records. Empty below format level 5.
    #[serde(skip)]
    pub users: Users,
    /// Mirrors and feeds: an in-memory copy of internal records. Empty below format level 6.
    #[serde(skip)]
    pub mirrors: Mirrors,
}

/// One key of the engine.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::state) enum StorageKey<'a> {
    /// The marker.
    Applied,
    /// The progress of compaction.
    Removed,
    /// The usage of a value file.
    ValueFile(u64),
    /// See `long_values`.
    CompactionDebt,
    /// A version of a key.
    Record(RecordId),
    /// A part of the value of a version.
    Part { record_id: RecordId, part: u32 },
    /// The pointer to the newest version of a key. The empty key is the start of the section.
    Latest { key: &'a [u8] },
    /// The first key after all pointers.
    LatestEnd,
}

impl StorageKey<'_> {
    /// The bytes the engine sorts by.
    pub(in crate::state) fn encode(self) -> Vec<u8> {
        match self {
            StorageKey::Applied => [&[APPLIED], &b"applied"[..]].concat(),
            StorageKey::CompactionDebt => [&[APPLIED], &b"debt"[..]].concat(),
            StorageKey::Removed => [&[APPLIED], &b"removed"[..]].concat(),
            StorageKey::ValueFile(file) => [VALUE_FILE, &file.to_be_bytes()[..]].concat(),
            StorageKey::Record(record_id) => record_key(RECORDS, record_id),
            StorageKey::Part { record_id, part } => {
                let mut out = record_key(PARTS, record_id);
                out.extend_from_slice(&part.to_be_bytes());
                out
            }
            StorageKey::Latest { key } => {
                let mut out = Vec::with_capacity(key.len() + 1);
                out.push(LATEST);
                out.extend_from_slice(key);
                out
            }
            StorageKey::LatestEnd => vec![LATEST + 1],
        }
    }
}

fn record_key(section: u8, RecordId { revision, sub }: RecordId) -> Vec<u8> {
    let mut out = Vec::with_capacity(1 + 8 + 4 + 4);
    out.push(section);
    out.extend_from_slice(&revision.get().to_be_bytes());
    out.extend_from_slice(&sub.to_be_bytes());
    out
}

/// The owner tag of a long value in its file: the key of its record, without the section byte.
pub(in crate::state) fn owner(RecordId { revision, sub }: RecordId) -> ValueOwner {
    let mut owner = ValueOwner::default();
    owner[..8].copy_from_slice(&revision.get().to_be_bytes());
    owner[8..].copy_from_slice(&sub.to_be_bytes());
    owner
}

/// The inverse of [`owner`].
pub(in crate::state) fn decode_owner([a, b, c, d, e, f, g, h, sub @ ..]: ValueOwner) -> RecordId {
    RecordId { revision: Revision::new(u64::from_be_bytes([a, b, c, d, e, f, g, h])), sub: u32::from_be_bytes(sub) }
}

/// All rows from `first` to `last`, inclusive.
pub(in crate::state) fn rows_between(
    engine: &dyn Engine,
    first: StorageKey<'_>,
    last: StorageKey<'_>,
) -> Result<Vec<(Bytes, Bytes)>, Error> {
    let first = first.encode();
    let last = last.encode();
    let start = Bound::Included(&first[..]);
    let end = Bound::Included(&last[..]);
    engine.scan(Scan { start, end, order: Order::Ascending, limit: usize::MAX, bytes_max: usize::MAX })
}

/// Reads a `ValueFile` key.
pub(in crate::state) fn decode_file_key(bytes: &[u8]) -> Result<u64, Error> {
    let number = bytes.strip_prefix(VALUE_FILE).and_then(|number| number.try_into().ok());
    number.map(u64::from_be_bytes).ok_or_else(|| corrupt_key(bytes))
}

/// Reads a `Record` key.
pub(in crate::state) fn decode_record_key(bytes: &[u8]) -> Result<RecordId, Error> {
    let parse = || {
        let (revision, sub) = bytes.strip_prefix(&[RECORDS])?.split_first_chunk()?;
        let sub = u32::from_be_bytes(sub.try_into().ok()?);
        Some(RecordId { revision: Revision::new(u64::from_be_bytes(*revision)), sub })
    };
    parse().ok_or_else(|| corrupt_key(bytes))
}

/// Decodes a `Latest` key. The result shares the memory of `bytes`.
pub(in crate::state) fn decode_latest_key(bytes: &Bytes) -> Result<Bytes, Error> {
    if bytes.first() == Some(&LATEST) { Ok(bytes.slice(1..)) } else { Err(corrupt_key(bytes)) }
}

/// Validates a key that was read from the store. Only valid keys are written, so an invalid one is corruption.
pub(in crate::state) fn stored_key(bytes: Bytes) -> Result<Key, Error> {
    Key::new(bytes).map_err(|error| Error::Damaged(format!("a stored key is invalid: {error}")))
}

fn corrupt_key(bytes: &[u8]) -> Error {
    Error::Damaged(format!("a storage key can't be decoded: {}", bytes.escape_ascii()))
}

impl Applied {
    /// The marker of an engine; `None` if it has none.
    ///
    /// # Errors
    /// The disk failed, or the marker is corrupt or from an older or newer program.
    pub fn of(engine: &dyn Engine) -> Result<Option<Self>, Error> {
        engine.get(&StorageKey::Applied.encode())?.as_deref().map(Self::decode).transpose()
    }

    /// The marker's stored form.
    pub(in crate::state) fn encode(&self) -> Vec<u8> {
        // Writing to a `Vec` can't fail, and these types always serialize.
        let plain = postcard::to_vec(self).expect("plain data is always serialized");
        let (version, body) = if self.level > Level::COMPACTION {
            let body = (Targets::default(), self.level, &self.timeline, self.internal.turn, &self.quotas);
            (MARKER_VERSION, postcard::serialize_with_flavor(&body, plain))
        } else if self.level > Level::FIRST {
            (MARKER_LEVELS, postcard::serialize_with_flavor(&(&self.targets, self.level, &self.timeline), plain))
        } else if self.targets.is_empty() {
            (MARKER_PLAIN, Ok(plain))
        } else {
            (MARKER_TARGETS, postcard::serialize_with_flavor(&self.targets, plain))
        };
        framed::seal(MARKER_MAGIC, version, &body.expect("plain data is always serialized"))
    }

    /// The sum of the hashes of all removed records.
    pub(in crate::state) fn removed_hash(&self) -> u128 {
        self.removed.hash.wrapping_add(self.internal.removed.hash)
    }

    /// The revision up to which unreadable versions may be removed.
    pub(in crate::state) fn removable_revision(&self) -> Revision {
        if self.level < Level::COMPACTION { Revision::ZERO } else { self.compacted }
    }

    /// Reads the marker.
    pub(in crate::state) fn decode(bytes: &[u8]) -> Result<Self, Error> {
        let corrupt = |error: framed::FrameError| Error::Damaged(format!("the applied marker: {error}"));
        let (version, body) = framed::open(MARKER_MAGIC, MARKER_VERSION, bytes).map_err(corrupt)?;
        if version < MARKER_PLAIN {
            return Err(Error::Damaged(format!(
                "the store has format {version}, from an older program; this one reads {MARKER_VERSION}, and rebuilds it"
            )));
        }
        let undecodable = |_| corrupt(framed::FrameError::Body);
        let (mut applied, rest) = binary::decode_prefix::<Self>(body).map_err(undecodable)?;
        match version {
            MARKER_PLAIN => {}
            MARKER_TARGETS => applied.targets = binary::decode(rest).map_err(undecodable)?,
            MARKER_LEVELS => {
                (applied.targets, applied.level, applied.timeline) = binary::decode(rest).map_err(undecodable)?;
            }
            _ => {
                (applied.targets, applied.level, applied.timeline, applied.internal.turn, applied.quotas) =
                    binary::decode(rest).map_err(undecodable)?;
            }
        }
        Ok(applied)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::state::internal::backup_targets::TargetChange;
    use crate::state::internal::quotas::QuotaChange;
    use crate::types::{InternalRevision, LogIndex, NodeId, Term, WallTime};

    fn marker() -> Applied {
        Applied {
            position: Some(LogPosition { term: Term::new(2), leader: NodeId::new(1), index: LogIndex::new(300) }),
            revision: Revision::new(260),
            compacted: Revision::new(7),
            membership: Bytes::from_static(b"m"),
            hash: u128::MAX - 5,
            ..Applied::default()
        }
    }

    #[test]
    fn the_marker_round_trips_and_corruption_is_detected() {
        let bytes = marker().encode();
        assert_eq!(Applied::decode(&bytes).unwrap(), marker());
        for at in 0..bytes.len() {
            let mut bad = bytes.clone();
            bad[at] ^= 4;
            assert!(matches!(Applied::decode(&bad), Err(Error::Damaged(_))), "byte {at}");
        }
    }

    #[test]
    fn the_encoding_of_the_marker_is_stable() {
        let body = b"\x01\x02\x01\xAC\x02\x84\x02\x07\x01m\xFA\xFF\xFF\xFF\xFF\xFF\xFF\xFF\xFF\xFF\xFF\xFF\xFF\xFF\xFF\
                     \xFF\xFF\xFF\x03";
        assert_eq!(marker().encode(), framed::seal(*b"QAPL", 2, body));
        let older = Applied::decode(&framed::seal(*b"QAPL", 1, body)).unwrap_err().to_string();
        assert!(older.contains("has format 1") && older.contains("reads 5"), "{older}");
    }

    #[test]
    fn marker_format_three_appends_the_backup_targets() {
        let mut declared = marker();
        let declaration = Bytes::from_static(b"d");
        declared.targets.apply(&TargetChange::Add { name: "n".into(), declaration }).unwrap();
        let plain = postcard::to_vec(&marker()).unwrap();
        let bytes = declared.encode();
        assert_eq!(bytes, framed::seal(*b"QAPL", 3, &[&plain[..], b"\x01\x01n\x01d"].concat()));
        assert_eq!(Applied::decode(&bytes).unwrap(), declared);
        assert!(Applied::decode(&framed::seal(*b"QAPL", 3, &plain)).is_err());
    }

    #[test]
    fn at_level_two_the_marker_appends_level_and_timeline() {
        let mut raised = marker();
        raised.level = Level::COMPACTION;
        raised.timeline.note(WallTime::new(300), Revision::new(7), 5);
        let plain = postcard::to_vec(&marker()).unwrap();
        let bytes = raised.encode();
        // No targets, the level, the latest time, bytes written, and one sample.
        assert_eq!(bytes, framed::seal(*b"QAPL", 4, &[&plain[..], b"\0\x02\xAC\x02\x05\x01\xAC\x02\x07\x05"].concat()));
        assert_eq!(Applied::decode(&bytes).unwrap(), raised);
    }

    #[test]
    fn from_level_three_on_the_marker_appends_internal_revision_and_quotas_and_omits_targets() {
        let mut raised = marker();
        raised.level = Level::QUOTAS;
        raised.internal.turn = InternalRevision::new(300);
        let prefix = Bytes::from_static(b"p");
        raised.quotas.apply(&QuotaChange::Set { prefix, limit_bytes: 300, force: true }, raised.revision).unwrap();
        let plain = postcard::to_vec(&marker()).unwrap();
        let bytes = raised.encode();
        // No targets, the level, an empty timeline and the internal revision. Then one quota: prefix, limit, counting
        // since revision 260, forced, no change in usage.
        let rest = b"\0\x03\0\0\0\xAC\x02\x01\x01p\xAC\x02\x01\x84\x02\x01\0";
        assert_eq!(bytes, framed::seal(*b"QAPL", 5, &[&plain[..], rest].concat()));
        assert_eq!(Applied::decode(&bytes).unwrap(), raised);
        let declared = TargetChange::Add { name: "n".into(), declaration: Bytes::new() };
        raised.targets.apply(&declared).unwrap();
        assert_eq!(raised.encode(), bytes);
    }

    #[test]
    fn the_encoding_of_storage_keys_is_stable() {
        let record_id = RecordId { revision: Revision::new(0x0102), sub: 3 };
        assert_eq!(StorageKey::Applied.encode(), b"\0applied");
        assert_eq!(StorageKey::Removed.encode(), b"\0removed");
        assert_eq!(StorageKey::ValueFile(5).encode(), b"\0values\0\0\0\0\0\0\0\x05");
        assert_eq!(decode_file_key(&StorageKey::ValueFile(5).encode()).unwrap(), 5);
        assert_eq!(owner(record_id), StorageKey::Record(record_id).encode()[1..]);
        assert_eq!(decode_owner(owner(record_id)), record_id);
        assert_eq!(StorageKey::Record(record_id).encode(), b"\x03\0\0\0\0\0\0\x01\x02\0\0\0\x03");
        assert_eq!(StorageKey::Part { record_id, part: 4 }.encode(), b"\x02\0\0\0\0\0\0\x01\x02\0\0\0\x03\0\0\0\x04");
        assert_eq!(StorageKey::Latest { key: b"a\0b" }.encode(), b"\x01a\0b");
    }

    proptest! {
        #[test]
        fn records_sort_by_revision_then_sub(x in any::<u64>(), m in any::<u32>(), y in any::<u64>(), n in any::<u32>()) {
            let (a, b) = (RecordId { revision: Revision::new(x), sub: m }, RecordId { revision: Revision::new(y), sub: n });
            let (left, right) = (StorageKey::Record(a).encode(), StorageKey::Record(b).encode());
            prop_assert_eq!(left.cmp(&right), a.cmp(&b));
            prop_assert_eq!(decode_record_key(&left).unwrap(), a);
        }

        #[test]
        fn arbitrary_bytes_never_panic(bytes in prop::collection::vec(any::<u8>(), 0..48)) {
            let _ = (decode_record_key(&bytes), Applied::decode(&bytes), decode_latest_key(&Bytes::from(bytes)));
        }
    }
}
