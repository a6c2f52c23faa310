//! [`HistoryHold`]: keeps history readable on this replica after a command has compacted it.
//!
//! A hold only delays the physical removal (`compaction`). Other readers see the compaction at once.

use std::sync::Arc;

use super::reader::StateReader;
use super::view::{StateView, ViewError};
use crate::state::disk::compaction::CompactionHold;
use crate::state::level::Level;
use crate::state::mvcc::record::VersionedRecord;
use crate::storage::Error;
use crate::types::Revision;

/// Keeps the history from one compaction revision on readable, until the hold is dropped.
pub(crate) struct HistoryHold {
    reader: StateReader,
    oldest: Revision,
    _hold: CompactionHold,
}

impl StateReader {
    /// Holds the history that is not compacted yet.
    pub(crate) fn hold_history(&self) -> HistoryHold {
        HistoryHold::new(self, || self.applied().compacted)
    }

    #[cfg(test)]
    pub(in crate::state) fn kept_changes_after(
        &self,
        after: Revision,
        records_max: usize,
        bytes_max: usize,
    ) -> Result<Result<(Vec<VersionedRecord>, Revision), ViewError>, Error> {
        self.hold_history().changes_after(after, records_max, bytes_max)
    }
}

impl HistoryHold {
    /// Calls `oldest` after physical compaction is held back, so that the returned revision stays readable.
    fn new(reader: &StateReader, oldest: impl FnOnce() -> Revision) -> Self {
        // A removal that is in progress takes nothing that can be read from `oldest` on.
        let (hold, _) = CompactionHold::begin_without_waiting(&reader.store);
        let oldest = oldest();
        hold.release_before(0, oldest.next());
        hold.release_before(1, Revision::new(u64::MAX));
        Self { reader: reader.clone(), oldest, _hold: hold }
    }

    /// A hold from a later compaction revision on.
    pub(crate) fn advanced_to(&self, revision: Revision) -> Self {
        Self::new(&self.reader, || revision.min(self.compacted()).max(self.oldest))
    }

    /// Whether this hold is on the reader's state. Installing a snapshot replaces the state.
    pub(crate) fn belongs_to(&self, reader: &StateReader) -> bool {
        Arc::ptr_eq(&self.reader.store, &reader.store)
    }

    /// The oldest revision that it holds.
    pub(crate) fn oldest(&self) -> Revision {
        self.oldest
    }

    /// The compaction revision that other readers see.
    pub(crate) fn compacted(&self) -> Revision {
        self.reader.applied().compacted
    }

    /// Reads a published revision; `None` if that is older than the hold.
    pub(crate) fn read_at<T>(&self, revision: Revision, read: impl FnOnce(&StateView) -> T) -> Option<T> {
        let store = &self.reader.store;
        let view = || StateView::new(Arc::clone(store), store.read_epoch(), revision, self.reader.internal_revision());
        (revision >= self.oldest).then(|| read(&view()))
    }

    /// As [`StateReader::changes_after`]. Also returns the changes of the oldest revision itself, if all of them are
    /// kept.
    pub(crate) fn changes_after(
        &self,
        after: Revision,
        records_max: usize,
        bytes_max: usize,
    ) -> Result<Result<(Vec<VersionedRecord>, Revision), ViewError>, Error> {
        let published = self.reader.applied();
        if after >= self.oldest || after.next() == self.oldest && published.level >= Level::CHECKED_APPLY {
            let (records, to) = self.reader.scan_changes(after, published.revision, records_max, bytes_max)?;
            if after >= self.oldest || self.reader.store.has_kept_changes(self.oldest, &records) {
                return Ok(Ok((records, to)));
            }
        }
        Ok(Err(ViewError::Compacted { requested: after.next(), oldest: published.compacted }))
    }
}
