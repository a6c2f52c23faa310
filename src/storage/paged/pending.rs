//! The writes to a page since it was last stored, in the order of their commits.
//!
//! Each write is postcard of its key and an option of its value. Memory and the journal use the same encoding. The
//! list is a fraction of one page, so it is searched linearly.

use std::ops::RangeBounds;

use super::page::{self, KeyBounds, Page, Row};

/// A key with its new value, or with `None` if it is deleted.
pub(super) type RowChange<'a> = (&'a [u8], Option<&'a [u8]>);

/// The pending writes of one page.
#[derive(Clone, Default)]
pub(super) struct PendingWrites {
    pub(super) encoded: Vec<u8>,
    pub(super) count: usize,
}

impl PendingWrites {
    pub(super) fn of(changes: &[RowChange<'_>]) -> Self {
        let bytes = changes.iter().map(|(key, value)| key.len() + value.map_or(0, <[u8]>::len) + 5).sum();
        let mut encoded = Vec::with_capacity(bytes);
        for (key, value) in changes {
            page::put_bytes(&mut encoded, key);
            encoded.push(u8::from(value.is_some()));
            value.iter().for_each(|value| page::put_bytes(&mut encoded, value));
        }
        Self { encoded, count: changes.len() }
    }

    pub(super) fn append(&mut self, encoded: &[u8], count: usize) {
        // The memory limit counts lengths, so the capacity must not double.
        self.encoded.reserve_exact(encoded.len());
        self.encoded.extend_from_slice(encoded);
        self.count += count;
    }

    fn iter(&self) -> impl Iterator<Item = RowChange<'_>> {
        let mut rest = &self.encoded[..];
        (0..self.count).map(move |_| {
            let (key, tagged) = page::take_bytes(rest);
            let put = (tagged[0] != 0).then(|| page::take_bytes(&tagged[1..]));
            rest = put.map_or(&tagged[1..], |(_, after)| after);
            (key, put.map(|(value, _)| value))
        })
    }

    /// The last write of a key, if it has one.
    pub(super) fn last_of(&self, key: &[u8]) -> Option<RowChange<'_>> {
        self.iter().filter(|change| change.0 == key).last()
    }

    /// The rows of a page within the bounds, after these writes.
    pub(super) fn apply<'a>(&'a self, page: &'a Page, bounds: KeyBounds<'_>) -> Vec<Row<'a>> {
        let mut changes: Vec<_> = self.iter().filter(|(key, _)| RangeBounds::<[u8]>::contains(&bounds, *key)).collect();
        // The sort is stable, so the last write of a key stays last.
        changes.sort_by_key(|change| change.0);
        let mut stored = page.range(bounds).map(|index| page.row(index)).peekable();
        let mut rows = Vec::with_capacity(stored.len() + changes.len());
        for &(key, value) in changes.chunk_by(|one, next| one.0 == next.0).filter_map(<[_]>::last) {
            rows.extend(std::iter::from_fn(|| stored.next_if(|row| row.0 < key)));
            stored.next_if(|row| row.0 == key);
            rows.extend(value.map(|value| (key, value)));
        }
        rows.extend(stored);
        rows
    }
}
