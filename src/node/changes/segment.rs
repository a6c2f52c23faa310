//! A segment: all changes of some consecutive revisions, read once and indexed by key.
//!
//! The previous value of a change is always the key's record at the revision before. The open watchers only decide
//! whether it is read ahead.

use std::collections::BTreeMap;
use std::ops::Range;

use bytes::Bytes;

use super::WatchError;
use super::range_tree::SortedKeys;
use crate::node::ReadError;
use crate::state::{HistoryHold, Record, VersionedRecord, ViewError};
use crate::types::{KeyRange, Revision};

/// A segment ends at the first revision boundary after this many changes, or this many bytes of keys and values.
const CHANGES_MAX: usize = 1_000;
pub(super) const BYTES_MAX: usize = 1024 * 1024;

/// The most bytes of previous values that are read ahead with a segment. The read-ahead delays all watchers.
const READ_AHEAD_BYTES_MAX: usize = 8 * 1024 * 1024;

/// The estimated memory of a record, without its key and value.
pub(super) const RECORD_OVERHEAD_BYTES: usize = 200;

/// The record of a key before a change.
#[derive(Debug, Clone)]
pub(super) enum Previous {
    Absent,
    Value(Box<Record>),
    /// The record is compacted, or exceeds the size limit for one revision.
    Missing,
}

impl Previous {
    /// Blocks on the disk.
    pub(super) fn read(history: &HistoryHold, change: &VersionedRecord) -> Result<Self, ReadError> {
        let before = Revision::new(change.revision.get().saturating_sub(1));
        Ok(match history.read_at(before, |view| view.get(&change.key)).transpose()? {
            Some(Some(record)) => Self::Value(Box::new(record)),
            Some(None) => Self::Absent,
            None => Self::Missing,
        })
    }

    pub(super) fn record(&self) -> Option<&Record> {
        if let Self::Value(record) = self { Some(record) } else { None }
    }

    pub(super) fn value_len(&self) -> usize {
        self.record().map_or(0, |record| record.value.len())
    }
}

/// All changes after one revision, up to another.
pub(super) struct Segment {
    pub(super) after: Revision,
    pub(super) to: Revision,
    /// By revision, then by key, even if a transaction has numbered its changes in another order.
    pub(super) changes: Vec<VersionedRecord>,
    /// The positions in `changes`, ordered by key.
    by_key: Vec<usize>,
    /// The previous values that were read ahead, by position.
    pub(super) previous: BTreeMap<usize, Previous>,
    /// The estimated memory of the segment.
    pub(super) bytes: usize,
}

impl SortedKeys for Segment {
    fn ranks(&self) -> Range<usize> {
        0..self.by_key.len()
    }

    fn lower_bound(&self, ranks: Range<usize>, bound: Option<&Bytes>) -> usize {
        let Some(bound) = bound else { return ranks.end };
        ranks.start + self.by_key[ranks].partition_point(|position| self.changes[*position].key.as_bytes() < bound)
    }
}

impl Segment {
    /// Blocks on the disk.
    pub(super) fn read(history: &HistoryHold, after: Revision) -> Result<Self, WatchError> {
        let read = history.changes_after(after, CHANGES_MAX, BYTES_MAX).map_err(ReadError::from)?;
        let (mut changes, to) = read.map_err(|error| match error {
            ViewError::Compacted { oldest, .. } => WatchError::Compacted { oldest },
            ViewError::Future { requested, newest } => ReadError::FutureRevision { requested, newest }.into(),
        })?;
        changes.sort_by(|one, other| (one.revision, &one.key).cmp(&(other.revision, &other.key)));
        let mut by_key: Vec<usize> = (0..changes.len()).collect();
        by_key.sort_by_key(|position| changes[*position].key.as_bytes());
        let bytes = changes.iter().map(|change| change.payload_len() + RECORD_OVERHEAD_BYTES).sum::<usize>();
        Ok(Self { after, to, changes, by_key, previous: BTreeMap::new(), bytes: bytes + RECORD_OVERHEAD_BYTES })
    }

    /// Reads the previous values of the keys with these ranks, so that live watchers need no second read. Blocks on the
    /// disk.
    pub(super) fn read_ahead(&mut self, history: &HistoryHold, wanted: Vec<Range<usize>>) -> Result<(), ReadError> {
        let bytes_max = self.bytes + READ_AHEAD_BYTES_MAX;
        for rank in wanted.into_iter().flatten().take(CHANGES_MAX) {
            if self.bytes >= bytes_max {
                break;
            }
            let position = self.by_key[rank];
            let previous = Previous::read(history, &self.changes[position])?;
            self.bytes += previous.value_len() + RECORD_OVERHEAD_BYTES;
            self.previous.insert(position, previous);
        }
        Ok(())
    }

    /// The positions of the changes in a range, ordered by key.
    pub(super) fn positions_in(&self, range: &KeyRange) -> &[usize] {
        let start = self.lower_bound(self.ranks(), Some(range.start()));
        &self.by_key[start..self.lower_bound(start..self.by_key.len(), range.end())]
    }
}
