//! The encoding of a page: sorted rows that are searched without being decoded.
//!
//! ```text
//! rows | offset of each row (2) | number of rows (2)
//! row: length of the key (varint) | key | value
//! ```
//!
//! Numbers are little-endian. A page is parsed only after its checksum was verified.

use std::ops::{Bound, Range};

use bytes::Bytes;

/// The size limit of a page with more than one row. Larger pages make a cold read slower. Smaller ones make more
/// leaves, which sled indexes each time it is opened.
pub(super) const PAGE_BYTES_MAX: usize = if cfg!(test) { 1024 } else { 16 * 1024 };

/// The usual size of a row's offset and key length.
const ROW_OVERHEAD_BYTES: usize = 3;

/// A key and its value.
pub(super) type Row<'a> = (&'a [u8], &'a [u8]);

/// The bounds of a range of keys.
pub(super) type KeyBounds<'a> = (Bound<&'a [u8]>, Bound<&'a [u8]>);

pub(super) const ALL_KEYS: KeyBounds<'static> = (Bound::Unbounded, Bound::Unbounded);

/// An encoded page.
#[derive(Clone)]
pub(super) struct Page(pub(super) Bytes);

impl Page {
    fn number_at(&self, at: usize) -> usize {
        usize::from(u16::from_le_bytes([self.0[at], self.0[at + 1]]))
    }

    fn row_count(&self) -> usize {
        self.number_at(self.0.len() - 2)
    }

    pub(super) fn row(&self, index: usize) -> Row<'_> {
        let count = self.row_count();
        let offsets = self.0.len() - 2 * (count + 1);
        let end = if index + 1 < count { self.number_at(offsets + 2 * (index + 1)) } else { offsets };
        take_bytes(&self.0[self.number_at(offsets + 2 * index)..end])
    }

    /// The number of leading rows whose keys satisfy `is_before`.
    fn partition_point(&self, is_before: impl Fn(&[u8]) -> bool) -> usize {
        let mut low = 0;
        let mut high = self.row_count();
        let offsets = self.0.len() - 2 * (high + 1);
        while low < high {
            let middle = low.midpoint(high);
            let (key, _) = take_bytes(&self.0[self.number_at(offsets + 2 * middle)..]);
            if is_before(key) { low = middle + 1 } else { high = middle }
        }
        low
    }

    pub(super) fn get(&self, key: &[u8]) -> Option<&[u8]> {
        let (found, value) = self.row(self.partition_point(|other| other <= key).checked_sub(1)?);
        (found == key).then_some(value)
    }

    /// The indexes of the rows within the bounds.
    pub(super) fn range(&self, (start, end): KeyBounds<'_>) -> Range<usize> {
        let start = match start {
            Bound::Included(start) => self.partition_point(|key| key < start),
            Bound::Excluded(start) => self.partition_point(|key| key <= start),
            Bound::Unbounded => 0,
        };
        let end = match end {
            Bound::Included(end) => self.partition_point(|key| key <= end),
            Bound::Excluded(end) => self.partition_point(|key| key < end),
            Bound::Unbounded => self.row_count(),
        };
        start..end
    }
}

/// About the size of a page with these rows.
pub(super) fn bytes_of(rows: &[Row<'_>]) -> usize {
    rows.iter().map(|(key, value)| key.len() + value.len() + ROW_OVERHEAD_BYTES).sum()
}

/// Divides sorted rows into pages of about equal size. Without rows, there is one empty page.
pub(super) fn split<'r, 'a>(rows: &'r [Row<'a>]) -> Vec<&'r [Row<'a>]> {
    let total = bytes_of(rows);
    let target = total.div_ceil(total.div_ceil(PAGE_BYTES_MAX).max(1));
    let mut pages = Vec::new();
    let mut first = 0;
    let mut bytes = 0;
    for (index, row) in rows.iter().enumerate() {
        let row_bytes = bytes_of(&[*row]);
        if index > first && (bytes >= target || bytes + row_bytes > PAGE_BYTES_MAX) {
            pages.push(&rows[first..index]);
            first = index;
            bytes = 0;
        }
        bytes += row_bytes;
    }
    pages.push(&rows[first..]);
    pages
}

/// Encodes one of the pages that [`split`] returned.
pub(super) fn encode(rows: &[Row<'_>]) -> Vec<u8> {
    let short = |number: usize| u16::try_from(number).expect("only a page with one row is large").to_le_bytes();
    let mut page = Vec::with_capacity(bytes_of(rows) + rows.len() + 2);
    let mut offsets = Vec::with_capacity(2 * rows.len());
    for (key, value) in rows {
        offsets.extend_from_slice(&short(page.len()));
        put_bytes(&mut page, key);
        page.extend_from_slice(value);
    }
    page.extend_from_slice(&offsets);
    page.extend_from_slice(&short(rows.len()));
    page
}

/// Appends a byte string as postcard does, which would copy a slice byte by byte.
pub(super) fn put_bytes(out: &mut Vec<u8>, bytes: &[u8]) {
    out.extend_from_slice(postcard::to_slice(&bytes.len(), &mut [0; 10]).expect("a varint has at most ten bytes"));
    out.extend_from_slice(bytes);
}

/// Splits off what [`put_bytes`] has appended. Every comparison of a lookup calls this, and most lengths take one byte.
#[inline]
pub(super) fn take_bytes(encoded: &[u8]) -> (&[u8], &[u8]) {
    match encoded {
        [len @ ..0x80, rest @ ..] => rest.split_at(usize::from(*len)),
        _ => postcard::take_from_bytes(encoded).expect("the checksum was verified"),
    }
}

/// The shortest prefix of `first` that sorts after `previous`, which must be a smaller key.
pub(super) fn bound_between(previous: &[u8], first: &[u8]) -> Bytes {
    let common = previous.iter().zip(first).take_while(|(one, other)| one == other).count();
    Bytes::copy_from_slice(&first[..=common])
}
