//! The whole state, pinned at one log entry while it is copied.
//!
//! Records are immutable, so the copy is exact while writes and checkpoints continue. It is read in chunks of bounded
//! size. A copy that is read only once does not delay the compaction of records that it has already read.

use std::fmt;
use std::sync::Arc;

use super::checkpoint::Checkpointer;
use super::compaction::CompactionHold;
use crate::state::mvcc::counts::KeyTotal;
use crate::state::mvcc::record::VersionedRecord;
use crate::state::mvcc::rows::ShallowRecord;
use crate::state::mvcc::scan::ChangeScan;
use crate::state::mvcc::schema::Applied;
use crate::state::mvcc::store::Store;
use crate::state::read::view::StateView;
use crate::storage::Error;
use crate::types::{KeyRange, Revision};

/// A copy reports its progress to compaction after this many records.
const PROGRESS_STEP: usize = if cfg!(test) { 1 } else { 4_096 };

/// The state after one log entry.
pub struct PinnedState {
    pub(in crate::state) store: Arc<Store>,
    applied: Applied,
    keys: KeyTotal,
    hold: CompactionHold,
}

impl fmt::Debug for PinnedState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PinnedState").field("applied", &self.applied).finish_non_exhaustive()
    }
}

impl PinnedState {
    /// `applied` is called after compaction has been held back.
    pub(in crate::state) fn new(store: Arc<Store>, keys: KeyTotal, applied: impl FnOnce() -> Applied) -> Self {
        let (hold, [users, internal]) = CompactionHold::begin_without_waiting(&store);
        let mut applied = applied();
        applied.removed = users;
        applied.internal.removed = internal;
        Self { store, applied, keys, hold }
    }

    /// The pinned state's marker, including the records that compaction removed. The hash covers both those and
    /// [`Self::records`].
    pub fn applied(&self) -> &Applied {
        &self.applied
    }

    /// Whether the engine durably has this state.
    pub(crate) fn is_checkpointed(&self) -> bool {
        self.store.checkpointed.load().position >= self.applied.position
    }

    /// Requests a checkpoint of this state, and returns the size of the overlay; `None` once the engine has this state.
    pub(crate) fn request_checkpoint(&self) -> Option<u64> {
        if self.is_checkpointed() {
            return None;
        }
        Checkpointer::new(Arc::clone(&self.store)).request();
        Some(self.store.overlay_bytes() as u64)
    }

    /// The number of live keys. The first call may read every pointer, and then blocks on the disk for about one
    /// second per million keys.
    ///
    /// # Errors
    /// The local disk failed.
    pub fn keys(&self) -> Result<u64, Error> {
        self.hold.wait_for_removal();
        self.keys.get_or_count(|| {
            let revision = self.applied.revision;
            let internal_revision = self.applied.internal.turn;
            let view = StateView::new(Arc::clone(&self.store), self.store.read_epoch(), revision, internal_revision);
            view.count_by_reading(&KeyRange::all())
        })
    }

    /// Every retained version up to the pinned revision in `(revision, sub)` order, followed by the internal records in
    /// the same order. Ends after an error. Blocks on the disk.
    pub fn records(&self) -> impl Iterator<Item = Result<VersionedRecord, Error>> + Send {
        self.records_from(Revision::ZERO)
    }

    /// Like [`Self::records`], but user records start at `revision`.
    pub(crate) fn records_from(
        &self,
        revision: Revision,
    ) -> impl Iterator<Item = Result<VersionedRecord, Error>> + Send {
        self.hold.wait_for_removal();
        let users = ChangeScan::new(&self.store.users, revision, self.applied.revision);
        let internal = ChangeScan::new(&self.store.internal, Revision::ZERO, self.applied.internal.revision());
        let mut has_failed = false;
        users.chain(internal).take_while(move |record| !std::mem::replace(&mut has_failed, record.is_err()))
    }

    /// The number of live keys, and all records as in [`Self::records`], for a single pass. Compaction may remove
    /// returned records while the rest is read.
    ///
    /// # Errors
    /// The local disk failed.
    pub(crate) fn records_once(
        &self,
    ) -> Result<(u64, impl Iterator<Item = Result<VersionedRecord, Error>> + Send), Error> {
        let records =
            self.records().enumerate().map(|(at, record)| record.inspect(|record| self.note_progress(at, record)));
        Ok((self.keys()?, records))
    }

    /// Like [`Self::records_once`], with references instead of the values that are in files. The caller must stop at an
    /// error.
    pub(in crate::state) fn shallow_records_once(
        &self,
    ) -> Result<(u64, impl Iterator<Item = Result<ShallowRecord, Error>>), Error> {
        let keys = self.keys()?;
        let users = ChangeScan::new(&self.store.users, Revision::ZERO, self.applied.revision);
        let internal = ChangeScan::new(&self.store.internal, Revision::ZERO, self.applied.internal.revision());
        let records = users.shallow().chain(internal.shallow()).enumerate();
        Ok((keys, records.map(|(at, record)| record.inspect(|shallow| self.note_progress(at, &shallow.record)))))
    }

    fn note_progress(&self, records_read: usize, record: &VersionedRecord) {
        if records_read.is_multiple_of(PROGRESS_STEP) {
            self.hold.release_before(usize::from(record.is_internal()), record.revision);
        }
    }
}
