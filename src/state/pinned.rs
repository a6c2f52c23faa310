//! The whole state, pinned at one log entry while it is copied.
//!
//! Records are immutable, so the copy is exact while writes and checkpoints continue. It is read in chunks of bounded
//! size. A copy that is read only once does not delay the compaction of records that it has already read.

use std::fmt;
use std::sync::{Arc, OnceLock};

use super::checkpoint::Checkpointer;
use super::compaction::CompactionHold;
use super::record::VersionedRecord;
use super::scan::ChangeScan;
use super::schema::Applied;
use super::store::Store;
use super::view::StateView;
use crate::storage::Error;
use crate::types::{KeyRange, Revision};

/// A copy reports its progress to compaction after this many records.
const PROGRESS_STEP: usize = if cfg!(test) { 1 } else { 4_096 };

/// The state after one log entry.
pub struct PinnedState {
    store: Arc<Store>,
    applied: Applied,
    keys: OnceLock<u64>,
    hold: CompactionHold,
}

impl fmt::Debug for PinnedState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PinnedState").field("applied", &self.applied).finish_non_exhaustive()
    }
}

impl PinnedState {
    /// `applied` is called after compaction has been held back.
    pub(super) fn new(store: Arc<Store>, applied: impl FnOnce() -> Applied) -> Self {
        let (hold, [users, internal]) = CompactionHold::begin(&store);
        let mut applied = applied();
        (applied.removed, applied.internal.removed) = (users, internal);
        Self { store, applied, keys: OnceLock::new(), hold }
    }

    /// The pinned state's marker, including the records that compaction removed. The hash covers both those and
    /// [`Self::records`].
    #[must_use]
    pub fn applied(&self) -> &Applied {
        &self.applied
    }

    /// Requests a checkpoint of this state, and returns the size of the overlay; `None` once the engine has this state.
    pub(crate) fn request_checkpoint(&self) -> Option<u64> {
        if self.store.checkpointed.load().position >= self.applied.position {
            return None;
        }
        Checkpointer::new(Arc::clone(&self.store)).request();
        Some(self.store.overlay_bytes() as u64)
    }

    /// The number of live keys. The first call reads every pointer, and blocks on the disk for about one second per
    /// million keys.
    ///
    /// # Errors
    /// The local disk failed.
    pub fn keys(&self) -> Result<u64, Error> {
        if let Some(keys) = self.keys.get() {
            return Ok(*keys);
        }
        let (revision, internal_revision) = (self.applied.revision, self.applied.internal.turn);
        let view = StateView::new(Arc::clone(&self.store), self.store.read_epoch(), revision, internal_revision);
        let keys = view.count_by_reading(&KeyRange::all())?;
        Ok(*self.keys.get_or_init(|| keys))
    }

    /// Every retained version up to the pinned revision in `(revision, sub)` order, followed by the internal records in
    /// the same order. Ends after an error. Blocks on the disk.
    pub fn records(&self) -> impl Iterator<Item = Result<VersionedRecord, Error>> + Send {
        self.records_from(Revision::ZERO)
    }

    /// Like [`Self::records`], but user records start at `revision`.
    pub fn records_from(&self, revision: Revision) -> impl Iterator<Item = Result<VersionedRecord, Error>> + Send {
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
    pub fn records_once(&self) -> Result<(u64, impl Iterator<Item = Result<VersionedRecord, Error>> + Send), Error> {
        let records = self.records().enumerate().map(|(at, record)| {
            if let Ok(record) = &record
                && at.is_multiple_of(PROGRESS_STEP)
            {
                self.hold.release_before(usize::from(record.is_internal()), record.revision);
            }
            record
        });
        Ok((self.keys()?, records))
    }
}
