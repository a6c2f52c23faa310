//! Reads the latest values from an etcd snapshot: the output of `etcdctl snapshot save`, or `member/snap/db` of a
//! stopped member.
//!
//! The file is a bbolt database: pages of equal size that hold trees of buckets (see `internal/common` in bbolt). The
//! bucket `key` maps each revision to an `mvccpb.KeyValue` message. A corrupt file is an error, never a panic. A
//! trailing hash is checked. [`read`] is for imports; a migration visits the buckets of a [`Database`].

use std::cell::Cell;
use std::collections::BTreeMap;
use std::os::unix::fs::FileExt;

use bytes::Bytes;
use prost::Message as _;
use sha2::{Digest, Sha256};

use super::Error;
use super::formats::Pair;
use crate::codec::bbolt::{self, BRANCH, ELEMENT, IS_BUCKET, LEAF, MAGIC, META_BYTES, PAGE_HEADER, VERSION};
use crate::etcd_proto::mvccpb::KeyValue;

/// The bucket header: its root page and a sequence number.
const BUCKET_HEADER: usize = 16;

/// The depth limit of a bbolt tree. A valid tree that fits on a disk is never deeper.
const DEPTH_MAX: usize = 64;

/// The length of an encoded revision: the main and the sub revision, with a separator between them.
pub(super) const REVISION_BYTES: usize = 17;

/// etcd's file has whole blocks of this size, unless a hash follows.
const BLOCK_BYTES: usize = 512;
const HASH_BYTES: usize = 32;

/// A file is hashed in parts of this size. The first part holds both meta pages.
const PART_BYTES: usize = 1024 * 1024;

pub(super) const NO_KEYS: &str = "this bbolt file is not an etcd snapshot: it has no bucket 'key'";

/// The live keys of a snapshot.
pub(super) struct Snapshot {
    pub(super) pairs: Vec<Pair>,
    /// Keys that were left out because they have leases.
    pub(super) leased: usize,
}

/// Whether this is the empty record that `etcdutl snapshot restore --bump-revision` writes. No compaction removes it.
pub(super) fn is_revision_bump(record: &KeyValue) -> bool {
    record.key.is_empty()
}

fn array<const N: usize>(bytes: &[u8], at: usize) -> Option<[u8; N]> {
    bytes.get(at..at.checked_add(N)?)?.try_into().ok()
}

fn u16_at(bytes: &[u8], at: usize) -> Option<u16> {
    array(bytes, at).map(u16::from_le_bytes)
}

fn u32_at(bytes: &[u8], at: usize) -> Option<u32> {
    array(bytes, at).map(u32::from_le_bytes)
}

fn u64_at(bytes: &[u8], at: usize) -> Option<u64> {
    array(bytes, at).map(u64::from_le_bytes)
}

/// Returns the bytes at an offset, or `None` if they can't be read.
type ReadAt<'a> = Box<dyn Fn(usize, usize) -> Option<Bytes> + 'a>;

/// Visits each element of a tree, in key order: its flags, key and value.
type Visitor<'a> = &'a mut dyn FnMut(u32, Bytes, Bytes) -> Result<(), Error>;

/// A bbolt database whose hash, if it has one, is verified.
pub(super) struct Database<'a> {
    read_at: ReadAt<'a>,
    /// The length without the hash.
    len: usize,
    has_hash: bool,
    page_bytes: usize,
    root: u64,
    transaction: u64,
    /// How many pages may still be read in this visit. A valid file refers to each page once.
    pages_left: Cell<usize>,
}

fn corrupt() -> Error {
    Error::Corrupt("the etcd snapshot is corrupt or truncated".to_owned())
}

impl<'a> Database<'a> {
    /// Opens a file, which is then read page by page.
    pub(super) fn open_file(file: &'a impl FileExt, len: u64) -> Result<Self, Error> {
        let len = usize::try_from(len).map_err(|_| corrupt())?;
        // Any other length means a truncated or extended file, whose trailing hash would go unchecked.
        if ![0, HASH_BYTES].contains(&(len % BLOCK_BYTES)) {
            return Err(corrupt());
        }
        let read_at = |offset, len| {
            let mut bytes = vec![0; len];
            file.read_exact_at(&mut bytes, offset as u64).ok().map(|()| bytes.into())
        };
        Self::open(Box::new(read_at), len)
    }

    fn open(read_at: ReadAt<'a>, len: usize) -> Result<Self, Error> {
        let has_hash = len % BLOCK_BYTES == HASH_BYTES;
        let len = if has_hash { len - HASH_BYTES } else { len };
        let part = |offset: usize| read_at(offset, PART_BYTES.min(len - offset)).ok_or_else(corrupt);
        if has_hash {
            let mut hash = Sha256::new();
            for offset in (0..len).step_by(PART_BYTES) {
                hash.update(&part(offset)?);
            }
            if read_at(len, HASH_BYTES).ok_or_else(corrupt)? != hash.finalize()[..] {
                let message = "the etcd snapshot is corrupt: its content does not match its hash";
                return Err(Error::Corrupt(message.to_owned()));
            }
        }
        let (transaction, page_bytes, root) = meta(&part(0)?).ok_or_else(corrupt)?;
        Ok(Self { read_at, len, has_hash, page_bytes, root, transaction, pages_left: Cell::new(0) })
    }

    /// The id of the last committed transaction.
    pub(super) fn transaction(&self) -> u64 {
        self.transaction
    }

    pub(super) fn has_hash(&self) -> bool {
        self.has_hash
    }

    /// Reads a part of the file, which may be after the last page.
    pub(super) fn bytes_at(&self, offset: u64, len: usize) -> Option<Bytes> {
        (self.read_at)(usize::try_from(offset).ok()?, len)
    }

    /// Calls `each` with every key and value of a bucket, in key order. Returns whether the bucket exists.
    pub(super) fn visit(
        &self,
        bucket: &str,
        mut each: impl FnMut(Bytes, Bytes) -> Result<(), Error>,
    ) -> Result<bool, Error> {
        self.pages_left.set(self.len / self.page_bytes);
        let mut found = None;
        self.walk(&self.page(self.root).ok_or_else(corrupt)?, 0, &mut |flags, name, value| {
            if name == bucket && flags & IS_BUCKET != 0 {
                found = Some(value);
            }
            Ok(())
        })?;
        let Some(header) = found else { return Ok(false) };
        let page = match u64_at(&header, 0).ok_or_else(corrupt)? {
            // A small bucket is stored inline.
            0 => header.get(BUCKET_HEADER..).map(|page| header.slice_ref(page)),
            root => self.page(root),
        };
        self.walk(&page.ok_or_else(corrupt)?, 0, &mut |_, key, value| each(key, value))?;
        Ok(true)
    }

    fn page(&self, number: u64) -> Option<Bytes> {
        self.pages_left.set(self.pages_left.get().checked_sub(1)?);
        let begin = usize::try_from(number).ok()?.checked_mul(self.page_bytes)?;
        let read = |len: usize| (begin.checked_add(len)? <= self.len).then(|| (self.read_at)(begin, len))?;
        // Every page starts with its own number, which detects a zeroed hole in the file.
        let first = read(self.page_bytes).filter(|page| u64_at(page, 0) == Some(number))?;
        match u32_at(&first, 12)? as usize {
            0 => Some(first),
            more => read(self.page_bytes.checked_mul(more.checked_add(1)?)?),
        }
    }

    /// Walks the tree below a page.
    fn walk(&self, page: &Bytes, depth: usize, each: Visitor<'_>) -> Result<(), Error> {
        let (flags, count) = u16_at(page, 8).zip(u16_at(page, 10)).ok_or_else(corrupt)?;
        for element in (0..usize::from(count)).map(|at| PAGE_HEADER + at * ELEMENT) {
            match flags {
                BRANCH if depth < DEPTH_MAX => {
                    let child = u64_at(page, element + 8).and_then(|number| self.page(number));
                    self.walk(&child.ok_or_else(corrupt)?, depth + 1, each)?;
                }
                LEAF => {
                    let (flags, key, value) = leaf_element(page, element).ok_or_else(corrupt)?;
                    each(flags, page.slice_ref(key), page.slice_ref(value))?;
                }
                _ => return Err(corrupt()),
            }
        }
        Ok(())
    }
}

/// The flags, key and value of the element at an offset.
fn leaf_element(page: &[u8], element: usize) -> Option<(u32, &[u8], &[u8])> {
    let [flags, key_offset, key, value] = [0, 4, 8, 12].map(|at| u32_at(page, element + at));
    let key_begins = element.checked_add(key_offset? as usize)?;
    let value_begins = key_begins.checked_add(key? as usize)?;
    let value_ends = value_begins.checked_add(value? as usize)?;
    Some((flags?, page.get(key_begins..value_begins)?, page.get(value_begins..value_ends)?))
}

/// The transaction id, the page size and the root page, from the newer of the intact meta pages.
fn meta(bytes: &[u8]) -> Option<(u64, usize, u64)> {
    let meta = |begin: usize| {
        let meta = bytes.get(begin + PAGE_HEADER..)?;
        let is_whole =
            u32_at(meta, 0)? == MAGIC && u64_at(meta, META_BYTES)? == bbolt::checksum(meta.get(..META_BYTES)?);
        let size = u32_at(meta, 8)? as usize;
        let root = u64_at(meta, 16)?;
        let txn = u64_at(meta, 48)?;
        (is_whole && u32_at(meta, 4)? == VERSION && size.is_power_of_two()).then_some((txn, size, root))
    };
    // The second meta page follows the first, and the page size depends on the machine.
    let offsets = std::iter::once(0).chain((9..=16).map(|bits| 1_usize << bits));
    offsets.filter_map(meta).max()
}

/// Reads the newest value of each key.
pub(super) fn read(bytes: &Bytes) -> Result<Snapshot, String> {
    let read_at = |offset: usize, len| Some(bytes.slice_ref(bytes.get(offset..)?.get(..len)?));
    let mut newest = BTreeMap::new();
    let take = |revision: Bytes, value| {
        let version = KeyValue::decode(value).map_err(|_| corrupt())?;
        if is_revision_bump(&version) {
            return Ok(());
        }
        // The revision of a delete is followed by a tombstone marker.
        newest.insert(version.key, (revision.len() == REVISION_BYTES).then_some((version.value, version.lease)));
        Ok(())
    };
    let visited = Database::open(Box::new(read_at), bytes.len()).and_then(|database| database.visit("key", take));
    if !visited.map_err(|error| error.to_string())? {
        return Err(NO_KEYS.to_owned());
    }
    let mut snapshot = Snapshot { pairs: Vec::new(), leased: 0 };
    for (key, version) in newest {
        match version {
            Some((value, 0)) => snapshot.pairs.push(Pair { key, value, line: 0 }),
            Some(_) => snapshot.leased += 1,
            None => {}
        }
    }
    Ok(snapshot)
}

#[cfg(test)]
mod tests {
    use super::*;

    const PAGE: usize = 512;

    /// A page with these elements: flags, key and value.
    fn leaf(number: u64, elements: &[(u32, Vec<u8>, Vec<u8>)]) -> Vec<u8> {
        let mut page =
            [&number.to_le_bytes()[..], &LEAF.to_le_bytes(), &(elements.len() as u16).to_le_bytes(), &[0; 4]].concat();
        let mut key_offset = elements.len() * ELEMENT;
        for (flags, key, value) in elements {
            let numbers = [*flags, key_offset as u32, key.len() as u32, value.len() as u32];
            page.extend(numbers.iter().flat_map(|number| number.to_le_bytes()));
            key_offset = key_offset + key.len() + value.len() - ELEMENT;
        }
        page.extend(elements.iter().flat_map(|(_, key, value)| [&key[..], value].concat()));
        assert!(page.len() <= PAGE);
        page.resize(PAGE, 0);
        page
    }

    fn meta_page(number: u64, txn: u64, root: u64) -> Vec<u8> {
        let mut meta = [MAGIC, VERSION, PAGE as u32, 0].map(u32::to_le_bytes).concat();
        meta.extend([root, 0, 0, 0, txn].iter().flat_map(|number| number.to_le_bytes()));
        meta.extend(bbolt::checksum(&meta).to_le_bytes());
        let mut page = [&number.to_le_bytes()[..], &[4, 0, 0, 0, 0, 0, 0, 0], &meta].concat();
        page.resize(PAGE, 0);
        page
    }

    fn key_element(revision: u64, is_delete: bool, key: &str, value: &str, lease: u8) -> (u32, Vec<u8>, Vec<u8>) {
        let mark = if is_delete { &b"t"[..] } else { b"" };
        let name = [&revision.to_be_bytes()[..], b"_", &[0; 8], mark].concat();
        let field = |number: u8, text: &str| [&[number << 3 | 2, text.len() as u8], text.as_bytes()].concat();
        let message = [field(1, key), vec![2 << 3, 0x81, 1], field(5, value), vec![6 << 3, lease]].concat();
        (0, name, if is_delete { field(1, key) } else { message })
    }

    fn snapshot() -> Vec<u8> {
        let bucket = [3_u64, 0].map(u64::to_le_bytes).concat();
        let keys = [
            key_element(2, false, "a", "old", 0),
            key_element(3, false, "b", "gone", 0),
            key_element(4, false, "a", "new", 0),
            key_element(5, true, "b", "", 0),
            key_element(6, false, "worker", "here", 7),
            key_element(7, false, "c", "", 0),
        ];
        let root = leaf(2, &[(IS_BUCKET, b"key".into(), bucket), (0, b"meta".into(), vec![])]);
        [meta_page(0, 8, 9), meta_page(1, 9, 2), root, leaf(3, &keys)].concat()
    }

    fn read_as_text(bytes: Vec<u8>) -> Result<(Vec<(String, String)>, usize), String> {
        let text = |bytes: &Bytes| String::from_utf8_lossy(bytes).into_owned();
        let read = read(&bytes.into())?;
        Ok((read.pairs.iter().map(|pair| (text(&pair.key), text(&pair.value))).collect(), read.leased))
    }

    #[test]
    fn the_newest_values_are_read_and_keys_with_leases_are_skipped() {
        let file = snapshot();
        assert!(bbolt::is_database(&file) && !bbolt::is_database(b"{\"key\":1}"));
        let expected = [("a", "new"), ("c", "")].map(|(key, value)| (key.to_owned(), value.to_owned()));
        assert_eq!(read_as_text(file.clone()), Ok((expected.to_vec(), 1)));
        let mut saved = file.clone();
        saved.extend(Sha256::digest(&file));
        assert_eq!(read_as_text(saved.clone()), Ok((expected.to_vec(), 1)));
        saved[PAGE * 3 + 200] ^= 1;
        assert!(read_as_text(saved).unwrap_err().contains("hash"));
    }

    #[test]
    fn corruption_is_reported_and_nothing_is_read_out_of_bounds() {
        let file = snapshot();
        for end in (32..file.len()).step_by(7).filter(|end| end % BLOCK_BYTES != HASH_BYTES) {
            assert!(read_as_text(file[..end].to_vec()).is_err(), "{end}");
        }
        // No changed byte may cause a panic or an endless walk.
        for at in 0..file.len() {
            for flip in [1, 0x80, 0xFF] {
                let mut other = file.clone();
                other[at] ^= flip;
                drop(read_as_text(other));
            }
        }
    }

    #[test]
    fn fuzzed_snapshots_are_read_or_refused() {
        crate::test_support::fuzz::run([snapshot()], |bytes| read_as_text(bytes.to_vec()).is_ok());
    }
}
