//! Pages of one level of the key tree, and pages of the keys that pass a filter.
//!
//! A listing by delimiter seeks past each subtree, so its cost does not depend on the size of the subtrees. A filtered
//! listing reads a bounded number of rows, and returns the range that it has not examined.

use bytes::Bytes;

use super::view::{RangeRead, StateView};
use crate::state::mvcc::interval::{Interval, edge_before};
use crate::state::mvcc::record::{Record, RecordMeta};
use crate::state::mvcc::scan::{LiveScan, ScanStep};
use crate::state::mvcc::schema::stored_key;
use crate::state::mvcc::space::LiveValue;
use crate::storage::Error;
use crate::types::{Key, KeyRange};

/// A page of a filtered listing ends once the examined keys add up to this many bytes.
const EXAMINED_BYTES_MAX: usize = 16 * 1024 * 1024;

/// The size that a key and its value count towards [`RangeRead::bytes_max`].
pub(crate) type EntrySize = fn(&[u8], &[u8]) -> usize;

/// One page of a listing. It ends before the entry that would exceed a limit, unless that is its first entry.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct BrowsePage {
    pub(crate) records: Vec<Record>,
    /// The subtrees. Each prefix ends with the delimiter.
    pub(crate) prefixes: Vec<Bytes>,
    /// How many keys a filter was applied to.
    pub(crate) examined: u64,
    /// The range of the next page; `None` on the last page.
    pub(crate) rest: Option<KeyRange>,
}

/// The subtree that a key is in: the key up to and including the first delimiter after `depth` bytes.
pub(crate) fn subtree_of(key: &Bytes, depth: usize, delimiter: &[u8]) -> Option<Bytes> {
    let below = key.get(depth..).filter(|_| !delimiter.is_empty())?;
    let at = below.windows(delimiter.len()).position(|window| window == delimiter)?;
    Some(key.slice(..depth + at + delimiter.len()))
}

fn range_of(interval: Interval) -> Result<KeyRange, Error> {
    KeyRange::new(interval.start, interval.end).map_err(|error| Error::Damaged(format!("a stored key: {error}")))
}

/// Fills a page up to its limits.
struct PageBuilder<'a> {
    view: &'a StateView,
    read: &'a RangeRead,
    size: EntrySize,
    page: BrowsePage,
    bytes: usize,
}

impl PageBuilder<'_> {
    fn entries(&self) -> usize {
        self.page.records.len() + self.page.prefixes.len()
    }

    /// Adds a key, or the subtree that it is in. Returns `false` if the page is full.
    fn add(&mut self, key: &Bytes, live: LiveValue, subtree: Option<Bytes>) -> Result<bool, Error> {
        if self.entries() >= self.read.limit {
            return Ok(false);
        }
        let meta = live.meta;
        let has_value = subtree.is_none() && !self.read.keys_only;
        let value = if has_value { self.view.store.users.value(key, live)? } else { Bytes::new() };
        self.bytes += (self.size)(subtree.as_ref().unwrap_or(key), &value);
        if self.bytes > self.read.bytes_max && self.entries() > 0 {
            return Ok(false);
        }
        match subtree {
            Some(prefix) => self.page.prefixes.push(prefix),
            None => self.page.records.push(Record { key: stored_key(key.clone())?, value, meta }),
        }
        Ok(true)
    }

    /// Ends the page. The next one starts with this key.
    fn end_before(self, key: &Bytes) -> Result<BrowsePage, Error> {
        let whole = Interval::from(&self.read.range);
        let order = self.read.order;
        let front = whole.before(edge_before(key, order), order);
        Ok(BrowsePage { rest: whole.after(&front, order).map(range_of).transpose()?, ..self.page })
    }
}

impl StateView {
    /// The keys of a range that have no delimiter after their first `depth` bytes, and the subtrees of the others.
    /// Blocks on the disk.
    pub(crate) fn tree_level(
        &self,
        read: &RangeRead,
        depth: usize,
        delimiter: &[u8],
        size: EntrySize,
    ) -> Result<BrowsePage, Error> {
        // Starts with the smallest chunk: the first key may be in a large subtree.
        let mut scan = LiveScan::new(&self.store.users, &read.range, self.revision(), read.order, 0);
        let mut builder = PageBuilder { view: self, read, size, page: BrowsePage::default(), bytes: 0 };
        while let Some((key, live)) = scan.next()? {
            let subtree = subtree_of(&key, depth, delimiter);
            if !builder.add(&key, live, subtree.clone())? {
                return builder.end_before(&key);
            }
            if let Some(prefix) = subtree {
                let keys =
                    KeyRange::prefix(prefix).map_err(|error| Error::Damaged(format!("a stored key: {error}")))?;
                scan.skip(&(&keys).into());
            }
        }
        Ok(builder.page)
    }

    /// The keys of a range that pass a filter, among its first `rows_max` rows or a few more. Blocks on the disk.
    pub(crate) fn filtered(
        &self,
        read: &RangeRead,
        rows_max: usize,
        size: EntrySize,
        is_wanted: impl Fn(&[u8], &RecordMeta) -> bool,
    ) -> Result<BrowsePage, Error> {
        let mut scan = LiveScan::new(&self.store.users, &read.range, self.revision(), read.order, read.limit);
        let mut builder = PageBuilder { view: self, read, size, page: BrowsePage::default(), bytes: 0 };
        let mut examined_bytes = 0;
        loop {
            let (key, live) = match scan.next_within(rows_max)? {
                ScanStep::Key(key, live) => (key, live),
                ScanStep::End => return Ok(builder.page),
                ScanStep::Paused(rest) => return Ok(BrowsePage { rest: Some(range_of(rest)?), ..builder.page }),
            };
            if examined_bytes >= EXAMINED_BYTES_MAX || is_wanted(&key, &live.meta) && !builder.add(&key, live, None)? {
                return builder.end_before(&key);
            }
            examined_bytes += key.len();
            builder.page.examined += 1;
        }
    }

    /// The length of a key's value, and the value if it has at most `bytes_max` bytes. Blocks on the disk.
    pub(crate) fn short_value(&self, key: &Key, bytes_max: u64) -> Result<Option<(u64, Option<Bytes>)>, Error> {
        let space = &self.store.users;
        let key = key.as_bytes();
        let Some(live) = space.find(key, self.revision())? else { return Ok(None) };
        let len = space.value_len(key, &live)?;
        Ok(Some((len, (len <= bytes_max).then(|| space.value(key, live)).transpose()?)))
    }
}
