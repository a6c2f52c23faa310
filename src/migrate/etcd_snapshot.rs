//! Reads the latest values from an etcd snapshot: the output of `etcdctl snapshot save`, or `member/snap/db` of a
//! stopped member.
//!
//! The file is a bbolt database: pages of equal size that hold trees of buckets (see `internal/common` in bbolt). The
//! bucket `key` maps each revision to an `mvccpb.KeyValue` message. A corrupt file is an error, never a panic. A
//! trailing hash is checked. History, users and keys with leases are not read.

use std::cell::Cell;
use std::collections::BTreeMap;

use bytes::Bytes;
use sha2::{Digest, Sha256};

use super::formats::Pair;

/// The start of a meta page, after the page header.
const MAGIC: u32 = 0xED0C_DAED;

/// The supported version of bbolt's format.
const VERSION: u32 = 2;

/// The page header: id, flags, count, overflow.
const PAGE_HEADER: usize = 16;

/// The bucket header: its root page and a sequence number.
const BUCKET_HEADER: usize = 16;

/// An element of a page.
const ELEMENT: usize = 16;

/// The flags of pages, and of an element that is a bucket.
const BRANCH: u16 = 1;
const LEAF: u16 = 2;
const IS_BUCKET: u32 = 1;

/// The part of a meta page that its checksum covers. The checksum follows it.
const META_BYTES: usize = 56;

/// No tree that fits on a disk is deeper.
const DEPTH_MAX: usize = 64;

/// A revision: two numbers, with a separator between them.
const REVISION_BYTES: usize = 17;

/// etcd's file has whole blocks of this size, unless a hash follows.
const BLOCK_BYTES: usize = 512;
const HASH_BYTES: usize = 32;

/// The live keys of a snapshot.
pub(super) struct Snapshot {
    pub(super) pairs: Vec<Pair>,
    /// Keys that were left out because they have leases.
    pub(super) leased: usize,
}

/// Whether `bytes` are a bbolt database.
pub(super) fn is_snapshot(bytes: &[u8]) -> bool {
    u32_at(bytes, PAGE_HEADER) == Some(MAGIC)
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

/// The checksum of meta pages: FNV-1a of 64 bits.
fn fnv(bytes: &[u8]) -> u64 {
    bytes.iter().fold(0xCBF2_9CE4_8422_2325, |hash, byte| (hash ^ u64::from(*byte)).wrapping_mul(0x100_0000_01B3))
}

/// Pages by their numbers.
struct Pages<'a> {
    bytes: &'a [u8],
    size: usize,
    /// How many pages may still be read. A valid file refers to each page once.
    left: Cell<usize>,
}

/// Visits each element of a tree, in key order.
type Visitor<'a, 'b> = &'b mut dyn FnMut(u32, &'a [u8], &'a [u8]) -> Option<()>;

impl<'a> Pages<'a> {
    fn page(&self, number: u64) -> Option<&'a [u8]> {
        self.left.set(self.left.get().checked_sub(1)?);
        let begin = usize::try_from(number).ok()?.checked_mul(self.size)?;
        // A hole in a file has no number.
        if u64_at(self.bytes, begin)? != number {
            return None;
        }
        let more = u32_at(self.bytes, begin.checked_add(12)?)? as usize;
        self.bytes.get(begin..begin.checked_add(self.size.checked_mul(more.checked_add(1)?)?)?)
    }

    /// Walks the tree below a page; `None` if it is corrupt.
    fn walk(&self, page: &'a [u8], depth: usize, each: Visitor<'a, '_>) -> Option<()> {
        let (flags, count) = (u16_at(page, 8)?, usize::from(u16_at(page, 10)?));
        for element in (0..count).map(|at| PAGE_HEADER + at * ELEMENT) {
            match flags {
                BRANCH if depth < DEPTH_MAX => self.walk(self.page(u64_at(page, element + 8)?)?, depth + 1, each)?,
                LEAF => {
                    let [flags, place, key, value] = [0, 4, 8, 12].map(|at| u32_at(page, element + at));
                    let key_begins = element.checked_add(place? as usize)?;
                    let value_begins = key_begins.checked_add(key? as usize)?;
                    let value_ends = value_begins.checked_add(value? as usize)?;
                    each(flags?, page.get(key_begins..value_begins)?, page.get(value_begins..value_ends)?)?;
                }
                _ => return None,
            }
        }
        Some(())
    }

    /// The page on which a bucket begins. A small bucket is stored inline.
    fn bucket(&self, value: &'a [u8]) -> Option<&'a [u8]> {
        match u64_at(value, 0)? {
            0 => value.get(BUCKET_HEADER..),
            root => self.page(root),
        }
    }
}

/// The page size and the root page, from the newer of the intact meta pages.
fn meta(bytes: &[u8]) -> Option<(usize, u64)> {
    let meta = |begin: usize| {
        let meta = bytes.get(begin + PAGE_HEADER..)?;
        let is_whole = u32_at(meta, 0)? == MAGIC && u64_at(meta, META_BYTES)? == fnv(meta.get(..META_BYTES)?);
        let (size, root, txn) = (u32_at(meta, 8)? as usize, u64_at(meta, 16)?, u64_at(meta, 48)?);
        (is_whole && u32_at(meta, 4)? == VERSION && size.is_power_of_two()).then_some((txn, size, root))
    };
    // The second meta page follows the first, and the page size depends on the machine.
    let places = std::iter::once(0).chain((9..=16).map(|bits| 1_usize << bits));
    places.filter_map(meta).max().map(|(_, size, root)| (size, root))
}

/// One version of a key.
#[derive(Default)]
struct Version<'a> {
    key: &'a [u8],
    value: &'a [u8],
    lease: u64,
}

fn varint(bytes: &mut &[u8]) -> Option<u64> {
    let mut value = 0;
    for shift in (0..64).step_by(7) {
        let (byte, rest) = bytes.split_first()?;
        *bytes = rest;
        value |= u64::from(byte & 0x7F) << shift;
        if byte & 0x80 == 0 {
            return Some(value);
        }
    }
    None
}

/// Reads a message of protocol buffers whose fields are numbers and bytes.
fn version(mut bytes: &[u8]) -> Option<Version<'_>> {
    let mut version = Version::default();
    while !bytes.is_empty() {
        let tag = varint(&mut bytes)?;
        let number = varint(&mut bytes)?;
        match tag & 7 {
            0 if tag >> 3 == 6 => version.lease = number,
            0 => {}
            2 => {
                let (field, rest) = bytes.split_at_checked(usize::try_from(number).ok()?)?;
                bytes = rest;
                match tag >> 3 {
                    1 => version.key = field,
                    5 => version.value = field,
                    _ => {}
                }
            }
            _ => return None,
        }
    }
    Some(version)
}

/// Reads the newest value of each key.
pub(super) fn read(bytes: &Bytes) -> Result<Snapshot, String> {
    let corrupt = || "the etcd snapshot is corrupt or truncated".to_owned();
    let mut pages = &bytes[..];
    if bytes.len() % BLOCK_BYTES == HASH_BYTES {
        let (content, hash) = bytes.split_at(bytes.len() - HASH_BYTES);
        if Sha256::digest(content)[..] != *hash {
            return Err("the etcd snapshot is corrupt: its content does not match its hash".to_owned());
        }
        pages = content;
    }
    let (size, root) = meta(pages).ok_or_else(corrupt)?;
    let pages = Pages { bytes: pages, size, left: Cell::new(pages.len() / size) };
    let mut keys = None;
    let mut find = |flags, name: &[u8], value| {
        if name == b"key" && flags & IS_BUCKET != 0 {
            keys = Some(value);
        }
        Some(())
    };
    pages.page(root).and_then(|root| pages.walk(root, 0, &mut find)).ok_or_else(corrupt)?;
    let keys = keys.ok_or("this bbolt file is not an etcd snapshot: it has no bucket 'key'")?;
    let mut newest: BTreeMap<&[u8], Option<Version<'_>>> = BTreeMap::new();
    let mut take = |_, revision: &[u8], value| {
        let version = version(value)?;
        // The revision of a delete is followed by a tombstone marker.
        newest.insert(version.key, (revision.len() == REVISION_BYTES).then_some(version));
        Some(())
    };
    pages.bucket(keys).and_then(|page| pages.walk(page, 0, &mut take)).ok_or_else(corrupt)?;
    let live = newest.into_values().flatten();
    let (leased, permanent): (Vec<_>, Vec<_>) = live.partition(|version| version.lease != 0);
    let pair = |version: Version<'_>| Pair {
        key: bytes.slice_ref(version.key),
        value: bytes.slice_ref(version.value),
        line: 0,
    };
    Ok(Snapshot { pairs: permanent.into_iter().map(pair).collect(), leased: leased.len() })
}

#[cfg(test)]
mod tests {
    use super::*;

    const PAGE: usize = 512;

    /// A page with these elements: flags, key and value.
    fn leaf(number: u64, elements: &[(u32, Vec<u8>, Vec<u8>)]) -> Vec<u8> {
        let mut page =
            [&number.to_le_bytes()[..], &LEAF.to_le_bytes(), &(elements.len() as u16).to_le_bytes(), &[0; 4]].concat();
        let mut place = elements.len() * ELEMENT;
        for (flags, key, value) in elements {
            let numbers = [*flags, place as u32, key.len() as u32, value.len() as u32];
            page.extend(numbers.iter().flat_map(|number| number.to_le_bytes()));
            place = place + key.len() + value.len() - ELEMENT;
        }
        page.extend(elements.iter().flat_map(|(_, key, value)| [&key[..], value].concat()));
        assert!(page.len() <= PAGE);
        page.resize(PAGE, 0);
        page
    }

    fn meta_page(number: u64, txn: u64, root: u64) -> Vec<u8> {
        let mut meta = [MAGIC, VERSION, PAGE as u32, 0].map(u32::to_le_bytes).concat();
        meta.extend([root, 0, 0, 0, txn].iter().flat_map(|number| number.to_le_bytes()));
        meta.extend(fnv(&meta).to_le_bytes());
        let mut page = [&number.to_le_bytes()[..], &[4, 0, 0, 0, 0, 0, 0, 0], &meta].concat();
        page.resize(PAGE, 0);
        page
    }

    fn kept(revision: u64, is_delete: bool, key: &str, value: &str, lease: u8) -> (u32, Vec<u8>, Vec<u8>) {
        let mark = if is_delete { &b"t"[..] } else { b"" };
        let name = [&revision.to_be_bytes()[..], b"_", &[0; 8], mark].concat();
        let field = |number: u8, text: &str| [&[number << 3 | 2, text.len() as u8], text.as_bytes()].concat();
        let message = [field(1, key), vec![2 << 3, 0x81, 1], field(5, value), vec![6 << 3, lease]].concat();
        (0, name, if is_delete { field(1, key) } else { message })
    }

    fn snapshot() -> Vec<u8> {
        let bucket = [3_u64, 0].map(u64::to_le_bytes).concat();
        let keys = [
            kept(2, false, "a", "old", 0),
            kept(3, false, "b", "gone", 0),
            kept(4, false, "a", "new", 0),
            kept(5, true, "b", "", 0),
            kept(6, false, "worker", "here", 7),
            kept(7, false, "c", "", 0),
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
    fn the_newest_values_are_read_and_leases_left_out() {
        let file = snapshot();
        assert!(is_snapshot(&file) && !is_snapshot(b"{\"key\":1}"));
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
        // Whatever a byte becomes: no panic, and no endless tree.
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
