//! Sums of stored bytes and of writes by prefix, one bounded page at a time.
//!
//! Nothing is counted on the write path. Sizes come from the keys' pointers, and writes from the history. Values in
//! files are not read.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use bytes::Bytes;

use super::browse::subtree_of;
use super::view::StateView;
use crate::state::mvcc::record::Change;
use crate::state::mvcc::rows::ShallowRecord;
use crate::state::mvcc::scan::{ChangeScan, LiveScan, ScanStep};
use crate::storage::{Error, Order};
use crate::types::{KeyRange, Revision, WallTime};

/// A page ends once it has read this many bytes.
const READ_BYTES_MAX: usize = 16 * 1024 * 1024;

/// A page returns this many of its largest groups.
const GROUPS_MAX: usize = 500;

/// How the keys under a prefix are grouped.
#[derive(Debug)]
pub(crate) struct UsageRead {
    pub(crate) prefix: Bytes,
    pub(crate) delimiter: Bytes,
    /// A group ends with this delimiter after the prefix, counted from 1. A key with fewer is a group of its own.
    pub(crate) depth: usize,
    /// About the most rows that a page reads.
    pub(crate) rows_max: usize,
}

/// A number of keys or of writes, and the bytes of their keys and values.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct UsageSum {
    pub(crate) count: u64,
    pub(crate) bytes: u64,
    /// How many of the writes are deletes.
    pub(crate) deletes: u64,
}

/// The sums of one page.
#[derive(Debug, Default)]
pub(crate) struct UsageSums {
    /// By prefix or key, and whether it is a key.
    pub(crate) groups: BTreeMap<(Bytes, bool), UsageSum>,
    /// Includes the groups that were left out.
    pub(crate) total: UsageSum,
    /// Whether a group was left out that other pages may have too.
    pub(crate) is_approximate: bool,
    /// Whether some of the requested revisions are compacted.
    pub(crate) is_compacted: bool,
}

impl UsageRead {
    fn prefix_of(&self, key: &Bytes) -> Option<Bytes> {
        // A leading delimiter, as in Kubernetes' keys, is no level.
        let leading = if key.starts_with(&self.delimiter) { self.delimiter.len() } else { 0 };
        let start = key.slice(..self.prefix.len().max(leading));
        (0..self.depth).try_fold(start, |above, _| subtree_of(key, above.len(), &self.delimiter))
    }
}

impl UsageSums {
    fn add(&mut self, read: &UsageRead, key: &Bytes, bytes: u64, is_delete: bool) {
        let mut name = read.prefix_of(key).map_or_else(|| (key.clone(), true), |prefix| (prefix, false));
        if !self.groups.contains_key(&name) {
            // A slice would keep the engine's whole page in memory.
            name.0 = Bytes::copy_from_slice(&name.0);
        }
        for sum in [self.groups.entry(name).or_default(), &mut self.total] {
            sum.count += 1;
            sum.bytes += bytes;
            sum.deletes += u64::from(is_delete);
        }
    }

    fn keep_largest(&mut self, weight: fn(&UsageSum) -> u64) {
        let mut groups: Vec<_> = std::mem::take(&mut self.groups).into_iter().collect();
        groups.sort_by_key(|(_, sum)| Reverse(weight(sum)));
        self.groups.extend(groups.into_iter().take(GROUPS_MAX));
    }
}

impl StateView {
    /// Sums the first keys of `range`, which must be within the prefix. Also returns the start of the next page. Blocks on
    /// the disk.
    pub(crate) fn stored_usage(&self, read: &UsageRead, range: &KeyRange) -> Result<(UsageSums, Option<Bytes>), Error> {
        let space = &self.store.users;
        let mut scan = LiveScan::new(space, range, self.revision(), Order::Ascending, read.rows_max);
        let mut sums = UsageSums::default();
        let mut read_bytes = 0;
        let next = loop {
            match scan.next_within(read.rows_max)? {
                ScanStep::End => break None,
                ScanStep::Paused(rest) => break Some(rest.start),
                ScanStep::Key(key, _) if read_bytes >= READ_BYTES_MAX => break Some(key),
                ScanStep::Key(key, live) => {
                    read_bytes += key.len();
                    sums.add(read, &key, key.len() as u64 + space.value_len(&key, &live)?, false);
                }
            }
        };
        // Only these two groups can continue on another page. Keeping them makes the sums over all pages exact.
        let edges = [sums.groups.pop_first(), sums.groups.pop_last()];
        sums.keep_largest(|sum| sum.bytes);
        sums.groups.extend(edges.into_iter().flatten());
        Ok((sums, next))
    }

    /// The first revision that was written from about `time` on, and the exact time. `None` if the history is shorter.
    pub(crate) fn window_start(&self, time: WallTime) -> Option<(Revision, WallTime)> {
        self.store.published.load().timeline.window_start(time, self.revision())
    }

    /// Sums the first writes of the revisions `from..=to`. Also returns the revision at which the next page starts. Blocks
    /// on the disk.
    pub(crate) fn write_usage(
        &self,
        read: &UsageRead,
        from: Revision,
        to: Revision,
    ) -> Result<(UsageSums, Option<Revision>), Error> {
        let space = &self.store.users;
        let oldest = self.store.published.load().compacted.next();
        let overhead = space.engine.values().map_or(0, |values| values.overhead_bytes());
        let mut sums = UsageSums { is_compacted: from < oldest, ..UsageSums::default() };
        let mut read_bytes = 0;
        let mut last = Revision::ZERO;
        let mut next = None;
        for (rows, found) in ChangeScan::new(space, from.max(oldest), to.min(self.revision())).shallow().enumerate() {
            let ShallowRecord { record, file_ref } = found?;
            // A page has whole revisions. The limits of a transaction bound their size.
            if record.revision != last && (rows >= read.rows_max || read_bytes >= READ_BYTES_MAX) {
                next = Some(record.revision);
                break;
            }
            last = record.revision;
            read_bytes += record.payload_len();
            if record.key.as_bytes().starts_with(&read.prefix) {
                let in_file = file_ref.map_or(0, |file_ref| file_ref.location.len.saturating_sub(overhead));
                let bytes = record.payload_len() as u64 + u64::from(in_file);
                sums.add(read, record.key.as_bytes(), bytes, matches!(record.change, Change::Delete));
            }
        }
        sums.is_approximate = sums.groups.len() > GROUPS_MAX;
        sums.keep_largest(|sum| sum.count);
        Ok((sums, next))
    }
}
