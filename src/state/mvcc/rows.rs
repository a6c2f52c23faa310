//! The byte encoding of records and pointers in the engine. The engine's keys and the marker are in `schema`.
//!
//! A long value is stored apart from its record, because an engine reads and writes whole pages of many rows. From
//! level 3 on it is in a value file (`long_values`), and the record holds its location. Below format level 3, or if it
//! is long only together with its key, it is split into separate rows.
//!
//! Every record and pointer starts with its format. An unknown format, or truncated or foreign bytes, are
//! [`Error::Damaged`], never a panic. A decoded record shares the memory of its input.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::record::{Change, RecordMeta, VersionedRecord};
use super::schema::stored_key;
use super::version_chain::{RecordId, VersionChain, VersionLinks};
use crate::state::level::Level;
use crate::storage::{Error, Location};
use crate::types::{LeaseId, Revision};

/// The format byte of a record.
const RECORD_FORMAT: u8 = 2;
/// The format byte of a record whose value is in a file. The same head is followed by a [`FileRef`].
const FILE_REF_FORMAT: u8 = 3;
/// The format byte of a pointer.
const POINTER_FORMAT: u8 = 2;

/// The most bytes of key and value together that are stored in one row. With 64 rows per page, a page stays below 64
/// KiB unless keys are longer. sled can't read back a page of exactly 65,529 bytes (see `storage::sled`).
pub(super) const INLINE_BYTES_MAX: usize = if cfg!(test) { 64 } else { 900 };

/// The length of each part of a split value, except the last.
pub(in crate::state) const PART_BYTES: usize = if cfg!(test) { 64 } else { 960 };

/// The shortest value that is stored in a file: the first length that does not fit in its record. The table shows µs of
/// CPU time per value, measured on two busy cores. Each 64 MiB were flushed, and read back from memory in random order:
///
/// | bytes | written in parts / to a file | read in parts / from a file |
/// |---|---|---|
/// | 1,024 | 21 / 5.1 | 121 / 21 |
/// | 4,096 | 49 / 7.1 | 116 / 16 |
/// | 16,384 | 164 / 33 | 150 / 20 |
/// | 102,400 | 956 / 211 | 346 / 48 |
/// | 1,048,576 | 10,800 / 2,340 | 3,230 / 365 |
pub(in crate::state) const FILE_VALUE_BYTES_MIN: usize = if cfg!(test) { 128 } else { 901 };

/// The location of a value in a file, with the hash of its record, so that the record can be removed without reading
/// the value.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::state) struct FileRef {
    pub(in crate::state) location: Location,
    pub(in crate::state) hash: u128,
}

/// A complete record with its hash, and the location of its value if a file has that too.
pub(in crate::state) struct LocatedRecord {
    pub(in crate::state) record: VersionedRecord,
    pub(in crate::state) hash: u128,
    pub(in crate::state) file_ref: Option<FileRef>,
}

/// A record, and the reference to its value if that was left in its file. The record's own value is then empty.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(in crate::state) struct ShallowRecord {
    pub(in crate::state) record: VersionedRecord,
    pub(in crate::state) file_ref: Option<FileRef>,
}

impl ShallowRecord {
    pub(in crate::state) fn id(&self) -> RecordId {
        RecordId { revision: self.record.revision, sub: self.record.sub }
    }

    /// The hash of the complete record.
    pub(in crate::state) fn hash(&self) -> u128 {
        self.file_ref.map_or_else(|| self.record.hash(), |file_ref| file_ref.hash)
    }

    /// The complete record, given the value that was read from the file.
    pub(in crate::state) fn with_value(mut self, read: Bytes) -> VersionedRecord {
        if let Change::Put { value, .. } = &mut self.record.change {
            *value = read;
        }
        self.record
    }
}

impl From<VersionedRecord> for ShallowRecord {
    fn from(record: VersionedRecord) -> Self {
        Self { record, file_ref: None }
    }
}

/// The location of a value that is stored outside its record.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::state) enum ExternalValue {
    /// In parts, with this total length.
    Parts(u64),
    /// In a file.
    File(FileRef),
}

/// A record as the engine has it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(in crate::state) struct StoredRecord {
    pub(in crate::state) record: VersionedRecord,
    pub(in crate::state) links: VersionLinks,
}

/// The fields that precede the value.
#[derive(Serialize, Deserialize)]
struct RecordHead<'a> {
    key: &'a [u8],
    links: VersionLinks,
    /// `None` for a delete.
    put: Option<PutHead>,
}

#[derive(Serialize, Deserialize)]
struct PutHead {
    create_revision: Revision,
    version: u64,
    lease: LeaseId,
    /// In a record, the length of an external value; `None` if the value follows. In a pointer, the length of the
    /// value, from [`Level::QUOTAS`] on.
    external: Option<u64>,
}

impl PutHead {
    fn of(change: &Change, external: Option<u64>) -> Option<Self> {
        match *change {
            Change::Put { create_revision, version, lease, .. } => {
                Some(Self { create_revision, version, lease, external })
            }
            Change::Delete => None,
        }
    }

    fn meta(&self, mod_revision: Revision) -> RecordMeta {
        let Self { create_revision, version, lease, .. } = *self;
        RecordMeta { create_revision, mod_revision, version, lease }
    }
}

/// The value of a change, and whether it is stored outside its record.
fn value_placement<'a>(key: &[u8], change: &'a Change) -> (&'a [u8], bool) {
    match change {
        Change::Put { value, .. } => (value, value.len() > INLINE_BYTES_MAX.saturating_sub(key.len())),
        Change::Delete => (&[], false),
    }
}

/// The parts of an external value, in order; none for an inline value.
pub(in crate::state) fn parts(key: &[u8], change: &Change) -> impl Iterator<Item = Bytes> {
    let value = match change {
        Change::Put { value, .. } if value_placement(key, change).1 => value.clone(),
        Change::Put { .. } | Change::Delete => Bytes::new(),
    };
    (0..value.len()).step_by(PART_BYTES).map(move |at| value.slice(at..value.len().min(at + PART_BYTES)))
}

/// Encodes a record whose value is in a file.
pub(in crate::state) fn encode_with_file_ref(
    key: &[u8],
    change: &Change,
    links: VersionLinks,
    file_ref: FileRef,
) -> Vec<u8> {
    let head = RecordHead { key, links, put: PutHead::of(change, None) };
    serialize_into(serialize_into(new_row(FILE_REF_FORMAT, key.len() + 2 * NUMBERS_BYTES), &head), &file_ref)
}

/// The file reference of a record; `None` if its value is not in a file.
pub(in crate::state) fn decode_file_ref(body: &[u8]) -> Result<Option<FileRef>, Error> {
    if body.first() != Some(&FILE_REF_FORMAT) {
        return Ok(None);
    }
    let (_, rest) = decode_head(body)?;
    parse_file_ref(body, rest).map(Some)
}

/// Encodes the same record with a new location of its value.
pub(in crate::state) fn relocate(body: &[u8], location: Location) -> Result<Bytes, Error> {
    let (_, rest) = decode_head(body)?;
    let FileRef { hash, .. } = parse_file_ref(body, rest)?;
    let head = body[..body.len() - rest.len()].to_vec();
    Ok(serialize_into(head, &FileRef { location, hash }).into())
}

fn parse_file_ref(body: &[u8], rest: &[u8]) -> Result<FileRef, Error> {
    postcard::from_bytes(rest).map_err(|_| corrupt_record(body))
}

/// Encodes a record, without its id and the parts of its value.
pub(in crate::state) fn encode_record(key: &[u8], change: &Change, links: VersionLinks) -> Vec<u8> {
    let (value, is_external) = value_placement(key, change);
    let put = PutHead::of(change, is_external.then_some(value.len() as u64));
    let value = if is_external { &[] } else { value };
    let mut out = Vec::with_capacity(64 + key.len() + value.len());
    out.push(RECORD_FORMAT);
    let mut out = serialize_into(out, &RecordHead { key, links, put });
    out.extend_from_slice(value);
    out
}

/// Decodes the output of [`encode_record`] or [`encode_with_file_ref`]. `external` reads a value that is stored outside
/// the record.
pub(in crate::state) fn decode_record(
    record_id: RecordId,
    body: &Bytes,
    external: impl FnOnce(ExternalValue) -> Result<Bytes, Error>,
) -> Result<StoredRecord, Error> {
    let (head, value) = decode_head(body)?;
    let change = match head.put {
        Some(PutHead { create_revision, version, lease, external: None }) if body[0] == FILE_REF_FORMAT => {
            let value = external(ExternalValue::File(parse_file_ref(body, value)?))?;
            Change::Put { create_revision, version, lease, value }
        }
        Some(PutHead { create_revision, version, lease, external: None }) => {
            Change::Put { create_revision, version, lease, value: body.slice_ref(value) }
        }
        Some(PutHead { create_revision, version, lease, external: Some(len) }) if value.is_empty() => {
            Change::Put { create_revision, version, lease, value: external(ExternalValue::Parts(len))? }
        }
        None if value.is_empty() => Change::Delete,
        _ => return Err(corrupt_record(body)),
    };
    let key = stored_key(body.slice_ref(head.key))?;
    let record = VersionedRecord { key, revision: record_id.revision, sub: record_id.sub, change };
    Ok(StoredRecord { record, links: head.links })
}

/// Reads the key and the links of a record.
pub(in crate::state) fn decode_links(body: &[u8]) -> Result<(&[u8], VersionLinks), Error> {
    decode_head(body).map(|(head, _)| (head.key, head.links))
}

/// Decodes the key and value length of a record. `overhead` is the bytes that a value file adds to each value.
pub(super) fn decode_value_len(body: &[u8], overhead: u32) -> Result<(&[u8], u64), Error> {
    let (head, value) = decode_head(body)?;
    if body[0] == FILE_REF_FORMAT {
        return Ok((head.key, parse_file_ref(body, value)?.location.len.saturating_sub(overhead).into()));
    }
    Ok((head.key, head.put.and_then(|put| put.external).unwrap_or(value.len() as u64)))
}

/// Decodes the key and metadata of a record. A delete has no metadata.
pub(in crate::state) fn decode_meta(record_id: RecordId, body: &[u8]) -> Result<(&[u8], Option<RecordMeta>), Error> {
    let (head, _) = decode_head(body)?;
    Ok((head.key, head.put.map(|put| put.meta(record_id.revision))))
}

fn decode_head(body: &[u8]) -> Result<(RecordHead<'_>, &[u8]), Error> {
    let Some((&(RECORD_FORMAT | FILE_REF_FORMAT), rest)) = body.split_first() else { return Err(corrupt_record(body)) };
    postcard::take_from_bytes(rest).map_err(|_| corrupt_record(body))
}

fn corrupt_record(body: &[u8]) -> Error {
    let start = body[..body.len().min(8)].escape_ascii();
    Error::Damaged(format!("a stored record of {} bytes can't be decoded: it begins with {start}", body.len()))
}

/// The newest version of a key, without its value. It is all that a put or a keys-only listing has to read.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(in crate::state) struct Pointer {
    /// The metadata of the version. For a delete, all fields except `mod_revision` are zero.
    pub(in crate::state) meta: RecordMeta,
    /// The index of the version among the records of its revision.
    pub(in crate::state) sub: u32,
    /// Whether the newest version is a delete.
    pub(in crate::state) deleted: bool,
    /// The length of the value, if the pointer has it.
    pub(in crate::state) value_len: Option<u64>,
    /// This version and the links to older ones. Never empty.
    pub(in crate::state) chain: VersionChain,
}

/// A pointer as it is encoded in the engine.
#[derive(Serialize, Deserialize)]
struct PointerRow {
    put: Option<PutHead>,
    chain: VersionChain,
}

/// Encodes a key's pointer. `change` is the key's newest version, and the last one in `chain`.
pub(in crate::state) fn encode_pointer(change: &Change, chain: VersionChain, level: Level) -> Vec<u8> {
    let value_len = match change {
        Change::Put { value, .. } if level >= Level::QUOTAS => Some(value.len() as u64),
        Change::Put { .. } | Change::Delete => None,
    };
    let put = PutHead::of(change, value_len);
    serialize_into(new_row(POINTER_FORMAT, NUMBERS_BYTES), &PointerRow { put, chain })
}

impl Pointer {
    /// Reads what [`encode_pointer`] wrote.
    pub(in crate::state) fn decode(bytes: &[u8]) -> Result<Self, Error> {
        let corrupt = || Error::Damaged(format!("a pointer can't be decoded: {}", bytes.escape_ascii()));
        let Some((&POINTER_FORMAT, rest)) = bytes.split_first() else { return Err(corrupt()) };
        let Ok((PointerRow { put, chain }, [])) = postcard::take_from_bytes(rest) else { return Err(corrupt()) };
        let RecordId { revision: mod_revision, sub } = chain.newest().ok_or_else(corrupt)?;
        let deleted = put.is_none();
        let value_len = put.as_ref().and_then(|put| put.external);
        let meta = put.map_or(RecordMeta { mod_revision, ..RecordMeta::default() }, |put| put.meta(mod_revision));
        Ok(Self { meta, sub, deleted, value_len, chain })
    }
}

/// The usual size of the numbers in a pointer, a record's head or a file reference.
const NUMBERS_BYTES: usize = 32;

/// Starts a row with its format byte and the given capacity.
fn new_row(format: u8, capacity: usize) -> Vec<u8> {
    let mut row = Vec::with_capacity(capacity);
    row.push(format);
    row
}

/// Appends the postcard form of plain data.
fn serialize_into(out: Vec<u8>, value: &impl Serialize) -> Vec<u8> {
    // Writing to a `Vec` can't fail, and these types always serialize.
    postcard::serialize_with_flavor(value, out).expect("plain data is always serialized")
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn record_id(revision: u64, sub: u32) -> RecordId {
        RecordId { revision: Revision::new(revision), sub }
    }

    fn put(value: &'static [u8]) -> Change {
        Change::Put {
            create_revision: Revision::new(3),
            version: 4,
            lease: LeaseId::new(5),
            value: Bytes::from_static(value),
        }
    }

    fn no_parts(external: ExternalValue) -> Result<Bytes, Error> {
        Err(Error::Damaged(format!("{external:?} is missing")))
    }

    fn links() -> VersionLinks {
        VersionLinks { previous: Some(record_id(300, 1)), jump: Some(record_id(2, 0)) }
    }

    #[test]
    fn records_round_trip() {
        for (change, links) in
            [(put(b"value"), links()), (put(b""), VersionLinks::default()), (Change::Delete, links())]
        {
            let body = Bytes::from(encode_record(b"k", &change, links));
            let found = decode_record(record_id(310, 2), &body, no_parts).unwrap();
            let key = stored_key(Bytes::from_static(b"k")).unwrap();
            let record = VersionedRecord { key, revision: Revision::new(310), sub: 2, change };
            assert_eq!(found, StoredRecord { record, links });
        }
    }

    #[test]
    fn truncated_and_invalid_records_are_rejected() {
        let body = Bytes::from(encode_record(b"k", &put(b""), links()));
        for len in 0..body.len() {
            assert!(decode_record(record_id(9, 0), &body.slice(..len), no_parts).is_err());
        }
        let mut delete = encode_record(b"k", &Change::Delete, links());
        delete.push(0);
        for foreign in [delete, vec![9; 40], encode_record(b"", &Change::Delete, links())] {
            assert!(matches!(decode_record(record_id(9, 0), &Bytes::from(foreign), no_parts), Err(Error::Damaged(_))));
        }
    }

    #[test]
    fn a_value_too_long_for_a_row_is_stored_in_separate_parts() {
        let put = |len: usize| {
            let value = (0..len).map(|at| at as u8).collect::<Vec<_>>();
            Change::Put { create_revision: Revision::new(3), version: 4, lease: LeaseId::ZERO, value: value.into() }
        };
        assert_eq!(parts(b"k", &put(INLINE_BYTES_MAX - 1)).count() + parts(b"k", &Change::Delete).count(), 0);
        assert_eq!(parts(b"k", &put(INLINE_BYTES_MAX)).count(), 1);
        assert_eq!(parts(&[b'k'; INLINE_BYTES_MAX], &put(1)).count(), 1);
        for (len, count) in [(PART_BYTES + 1, 2), (2 * PART_BYTES, 2), (5 * PART_BYTES - 1, 5)] {
            let body = Bytes::from(encode_record(b"k", &put(len), links()));
            assert!(body.len() < 32);
            let found = decode_record(record_id(9, 0), &body, |requested| {
                assert_eq!(requested, ExternalValue::Parts(len as u64));
                let parts: Vec<Bytes> = parts(b"k", &put(len)).collect();
                assert_eq!(parts.len(), count);
                Ok(parts.concat().into())
            });
            assert_eq!(found.unwrap().record.change, put(len));
            assert_eq!(decode_links(&body).unwrap(), (&b"k"[..], links()));
            assert!(decode_record(record_id(9, 0), &body, no_parts).is_err());
        }
    }

    #[test]
    fn the_encoding_of_a_record_is_stable() {
        let bytes = b"\x02\x01k\x01\xAC\x02\x01\x01\x02\0\x01\x03\x04\x05\0value";
        assert_eq!(encode_record(b"k", &put(b"value"), links()), bytes);
        assert_eq!(encode_record(b"k", &Change::Delete, VersionLinks::default()), b"\x02\x01k\0\0\0");
    }

    #[test]
    fn a_record_with_a_file_reference_has_a_stable_encoding_and_can_be_relocated() {
        let file_ref = FileRef { location: Location { file: 6, offset: 300, len: 7 }, hash: 128 };
        let body = Bytes::from(encode_with_file_ref(b"k", &put(b"in file"), links(), file_ref));
        assert_eq!(body, &b"\x03\x01k\x01\xAC\x02\x01\x01\x02\0\x01\x03\x04\x05\0\x06\xAC\x02\x07\x80\x01"[..]);
        let fetch = |requested| {
            assert_eq!(requested, ExternalValue::File(file_ref));
            Ok(Bytes::from_static(b"in file"))
        };
        assert_eq!(decode_record(record_id(310, 2), &body, fetch).unwrap().record.change, put(b"in file"));
        assert_eq!(decode_links(&body).unwrap(), (&b"k"[..], links()));
        assert_eq!(decode_file_ref(&body).unwrap(), Some(file_ref));
        assert_eq!(decode_file_ref(&encode_record(b"k", &put(b"value"), links())).unwrap(), None);
        let moved = Location { file: 9, ..file_ref.location };
        let body = relocate(&body, moved).unwrap();
        assert_eq!(decode_file_ref(&body).unwrap(), Some(FileRef { location: moved, ..file_ref }));
        for len in 0..body.len() {
            assert!(decode_record(record_id(9, 0), &body.slice(..len), |_| Ok(Bytes::new())).is_err());
        }
    }

    #[test]
    fn the_encoding_of_a_pointer_is_stable() {
        let mut chain = VersionChain::starting_at(record_id(3, 0));
        chain.append(record_id(300, 1));
        let bytes = b"\x02\x01\x03\x04\x05\0\x02\x03\0\x01\xAC\x02\x01\x01";
        assert_eq!(encode_pointer(&put(b"left out"), chain.clone(), Level::COMPACTION), bytes);
        let meta = RecordMeta {
            mod_revision: Revision::new(300),
            create_revision: Revision::new(3),
            version: 4,
            lease: LeaseId::new(5),
        };
        let pointer = Pointer { meta, sub: 1, deleted: false, value_len: None, chain: chain.clone() };
        assert_eq!(Pointer::decode(bytes).unwrap(), pointer);
        let with_length = b"\x02\x01\x03\x04\x05\x01\x08\x02\x03\0\x01\xAC\x02\x01\x01";
        assert_eq!(encode_pointer(&put(b"left out"), chain.clone(), Level::QUOTAS), with_length);
        assert_eq!(Pointer::decode(with_length).unwrap(), Pointer { value_len: Some(8), ..pointer });
        let deleted = Pointer::decode(&encode_pointer(&Change::Delete, chain, Level::QUOTAS)).unwrap();
        assert_eq!((deleted.deleted, deleted.meta.mod_revision), (true, Revision::new(300)));
        let empty = encode_pointer(&Change::Delete, VersionChain::default(), Level::FIRST);
        for bad in [&bytes[1..], b"", b"\x01\0", &[&bytes[..], b"\0"].concat(), &empty] {
            assert!(Pointer::decode(bad).is_err());
        }
    }

    proptest! {
        #[test]
        fn arbitrary_bytes_never_panic(bytes in prop::collection::vec(prop_oneof![0..4_u8, any::<u8>()], 0..48)) {
            let _ = (Pointer::decode(&bytes), decode_record(record_id(1, 0), &Bytes::from(bytes), no_parts));
        }
    }
}
