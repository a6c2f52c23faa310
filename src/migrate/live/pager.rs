//! Chooses the ranges in which the keys of an etcd are read, so that etcd's work is about linear in their number.
//!
//! etcd counts all keys of a requested range, whatever the limit. Pages with an open end therefore cost it quadratic
//! time. The pager walks the key space as a binary trie instead: after a page with many keys left, it narrows the range
//! to the subtree of that page, and after a finished subtree it requests the sibling or the outer range.

use bytes::Bytes;

use crate::types::KeyRange;

/// One request costs etcd about as much as counting this many keys.
const REQUEST_COST_KEYS: u64 = 2_000;

/// A range is narrowed if it has more than this many further keys.
const KEYS_LEFT_MAX: u64 = 2 * REQUEST_COST_KEYS;

/// After this many partly filled pages in a row, a request covers several sibling subtrees, up to 8 trie levels.
const SINGLE_SIBLINGS: u64 = 4;

/// etcd's `\0`: the start of the key space as `key`, and no upper bound as `range_end`.
pub(super) const OPEN: Bytes = Bytes::from_static(&[0]);

/// The position of one pass over a range of keys.
#[derive(Debug)]
pub(super) struct Pager {
    /// All keys before this one have been read.
    start: Bytes,
    /// The unfinished ranges, each inside the one before it. The last is requested next.
    ranges: Vec<OpenRange>,
    keys_read: u64,
    /// Requests since the last full page.
    short_pages: u64,
}

#[derive(Debug)]
struct OpenRange {
    /// `None` is the end of the key space.
    end: Option<Bytes>,
    /// The estimated value of `keys_read` once this range has been read.
    keys_at_end: u64,
}

impl Pager {
    pub(super) fn new(range: &KeyRange) -> Self {
        let ranges = vec![OpenRange { end: range.end().cloned(), keys_at_end: 0 }];
        Self { start: range.start().clone(), ranges, keys_read: 0, short_pages: 0 }
    }

    /// The `key` and `range_end` of the next request.
    pub(super) fn next_range(&self) -> (Bytes, Bytes) {
        (if self.start.is_empty() { OPEN } else { self.start.clone() }, self.end().cloned().unwrap_or(OPEN))
    }

    /// The first key that has not been read; `None` once all are.
    pub(super) fn cursor(&self) -> Option<&Bytes> {
        (!self.ranges.is_empty()).then_some(&self.start)
    }

    /// Takes the response to [`Self::next_range`]: its keys, and its fields `more` and `count`.
    pub(super) fn advance(&mut self, keys: &[&[u8]], more: bool, count: u64) {
        let Some(range) = self.ranges.last_mut() else { return };
        range.keys_at_end = self.keys_read.saturating_add(count);
        self.keys_read += keys.len() as u64;
        if let Some((first, last)) = keys.first().zip(keys.last()).filter(|_| more) {
            self.start = [*last, &[0][..]].concat().into();
            self.short_pages = 0;
            if self.keys_left() > KEYS_LEFT_MAX {
                self.narrow(subtree_end(last, common_bits(first, last)));
            }
        } else if let Some(end) = self.ranges.pop().and_then(|range| range.end) {
            self.short_pages += 1;
            // Long keys have many empty sibling subtrees. Stop requesting them one by one once that costs etcd more
            // than counting the enclosing range.
            if self.keys_left() > self.short_pages * REQUEST_COST_KEYS {
                let unused_bits = end.last().map_or(0, |byte| byte.trailing_zeros() as usize);
                let skipped_bits: usize = match self.short_pages.saturating_sub(SINGLE_SIBLINGS) {
                    0 => 0,
                    pages => 1 << pages.min(3),
                };
                self.narrow(subtree_end(&end, (end.len() * 8).saturating_sub(unused_bits + skipped_bits)));
            }
            self.start = end;
        }
    }

    fn end(&self) -> Option<&Bytes> {
        self.ranges.last()?.end.as_ref()
    }

    /// An estimate of the keys that the innermost range still has.
    fn keys_left(&self) -> u64 {
        self.ranges.last().map_or(0, |range| range.keys_at_end.saturating_sub(self.keys_read))
    }

    fn narrow(&mut self, end: Option<Bytes>) {
        if end.as_ref().is_some_and(|end| self.end().is_none_or(|outer| end < outer)) {
            self.ranges.push(OpenRange { end, keys_at_end: 0 });
        }
    }
}

/// The length of the common prefix of two keys, in bits.
fn common_bits(first: &[u8], last: &[u8]) -> usize {
    let difference = first.iter().zip(last).map(|(a, b)| a ^ b).enumerate().find(|(_, bits)| *bits != 0);
    difference.map_or(first.len().min(last.len()) * 8, |(at, bits)| at * 8 + bits.leading_zeros() as usize)
}

/// The first key after all keys that begin with the first `bits` of `key`; `None` if there is none.
fn subtree_end(key: &[u8], bits: usize) -> Option<Bytes> {
    let mut end = key[..bits.div_ceil(8)].to_vec();
    if !bits.is_multiple_of(8) {
        *end.last_mut()? |= 0xFF >> (bits % 8);
    }
    end.truncate(end.iter().rposition(|byte| *byte != 0xFF)? + 1);
    *end.last_mut()? += 1;
    Some(end.into())
}

#[cfg(test)]
mod tests {
    use rand::rngs::StdRng;
    use rand::{RngExt as _, SeedableRng as _};

    use super::*;

    /// Reads the keys of a range, checks that each comes once, and returns etcd's work in counted keys.
    fn cost_of_reading(mut keys: Vec<Vec<u8>>, range: &KeyRange, limit: usize) -> u64 {
        keys.sort_unstable();
        keys.dedup();
        let mut pager = Pager::new(range);
        let mut read = Vec::new();
        let mut cost = 0;
        while pager.cursor().is_some() {
            let (start, end) = pager.next_range();
            let from = keys.partition_point(|key| key[..] < start[..]);
            let to = if end == OPEN { keys.len() } else { keys.partition_point(|key| key[..] < end[..]) };
            let page: Vec<&[u8]> = keys[from..to].iter().take(limit).map(Vec::as_slice).collect();
            pager.advance(&page, to - from > limit, (to - from) as u64);
            cost += (to - from) as u64 + REQUEST_COST_KEYS;
            read.extend(page);
        }
        assert!(read.into_iter().eq(keys.iter().map(Vec::as_slice).filter(|key| range.contains(key))));
        cost
    }

    #[test]
    fn etcds_work_for_paging_grows_about_linearly_with_the_key_count() {
        let shapes: [fn(u64) -> Vec<u8>; 3] = [
            |at| format!("/app/key-{at:09}").into(),
            |at| at.wrapping_mul(0x9E37_79B9_7F4A_7C15).to_be_bytes().into(),
            |at| format!("/registry/kind{}/namespace-{}/some-deployment-{:x}", at % 3, at % 97, at * 7_919).into(),
        ];
        for shape in shapes {
            let cost = |keys| cost_of_reading((0..keys).map(shape).collect(), &KeyRange::all(), 200);
            let small = cost(20_000);
            let large = cost(200_000);
            // If every page had an unbounded `range_end`, the cost would grow 85-fold.
            assert!(large < 25 * small, "{small} and {large}");
        }
    }

    #[test]
    fn every_key_is_read_once_whatever_its_bytes() {
        let mut random = StdRng::seed_from_u64(1);
        for (limit, prefix) in [(1, &b""[..]), (2, b"\0"), (7, b"\xFF"), (50, b""), (3, b"\x7F")] {
            let mut key = |_| {
                let len = random.random_range(1..10);
                (0..len).map(|_| [0, 1, 0x7F, 0x80, 0xFF][random.random_range(0..5)]).collect()
            };
            cost_of_reading((0..30_000).map(&mut key).collect(), &KeyRange::prefix(prefix).unwrap(), limit);
        }
    }
}
