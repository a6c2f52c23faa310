//! The entry point for readers: views of the published state, its changes by revision, and its counts for the metrics.
//!
//! A reader never sees only a part of what the writer publishes in one step.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::view::{StateView, ViewError};
use crate::state::apply::write_counts::{LeaseCounts, WriteCounts};
use crate::state::command::cost::INLINE_COST_MAX;
use crate::state::disk::pinned::PinnedState;
use crate::state::internal::internal_keys::InternalMark;
use crate::state::internal::leases::{self, Lease};
use crate::state::mvcc::record::VersionedRecord;
use crate::state::mvcc::scan::{ChangeScan, LiveScan};
use crate::state::mvcc::schema::Applied;
use crate::state::mvcc::store::Store;
use crate::storage::{Error, Order};
use crate::types::{InternalRevision, KeyRange, LeaseId, Revision};

/// Reads the state while it is written. Cheap to clone.
#[derive(Clone)]
pub struct StateReader {
    pub(in crate::state) store: Arc<Store>,
}

impl fmt::Debug for StateReader {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("StateReader").field("applied", &self.applied()).finish_non_exhaustive()
    }
}

impl StateReader {
    pub(in crate::state) fn new(store: Arc<Store>) -> Self {
        Self { store }
    }

    /// A view of the newest published revision.
    pub fn view(&self) -> StateView {
        let read_epoch = self.store.read_epoch();
        let published = self.store.published.load();
        StateView::new(Arc::clone(&self.store), read_epoch, published.revision, published.internal.turn)
    }

    /// A view of a revision that was published and not compacted.
    ///
    /// # Errors
    /// [`ViewError`] with the oldest or newest revision that can be read.
    pub fn view_at(&self, revision: Revision) -> Result<StateView, ViewError> {
        let read_epoch = self.store.read_epoch();
        let published = self.store.published.load();
        if revision > published.revision {
            return Err(ViewError::Future { requested: revision, newest: published.revision });
        }
        if revision < published.compacted {
            return Err(ViewError::Compacted { requested: revision, oldest: published.compacted });
        }
        Ok(StateView::new(Arc::clone(&self.store), read_epoch, revision, published.internal.turn))
    }

    /// Pins the published state. It does not change with later writes and checkpoints.
    pub fn pin(&self) -> PinnedState {
        PinnedState::new(Arc::clone(&self.store), Default::default(), || Applied::clone(&self.store.published.load()))
    }

    /// The marker of the published state.
    pub fn applied(&self) -> Arc<Applied> {
        self.store.published.load_full()
    }

    /// Memory that the overlay takes, in bytes, by estimate.
    pub fn overlay_bytes(&self) -> usize {
        self.store.overlay_bytes()
    }

    /// The size of the overlay in percent of its hard limit. Entries that are applied together can take it above 100.
    pub(crate) fn overlay_percent(&self) -> usize {
        self.store.limited_overlay_bytes().saturating_mul(100) / self.store.config.overlay_bytes_hard.max(1)
    }

    /// Empties the value caches that had few lookups since the last call. May take long.
    pub(crate) fn clear_unused_caches(&self) {
        self.store.spaces().iter().for_each(|space| space.clear_unused_cache());
    }

    /// The engine's size on disk. Of files shared with the log, only the values count.
    ///
    /// # Errors
    /// The local disk failed.
    pub(crate) fn engine_bytes(&self) -> Result<u64, Error> {
        let bytes = self.store.engine.size_on_disk()?;
        Ok(bytes.saturating_sub(self.store.log_only_bytes.lock().unwrap_or(0)))
    }

    /// Makes the checkpointer check whether the log has purged chunks that it shared with the state, so that their
    /// space can be freed. It also tries again to collect the files in which a value was corrupt.
    pub(crate) fn recheck_value_files(&self) {
        self.store.compaction.lock().files.corrupt.clear();
        if self.store.log_only_bytes.lock().is_some() {
            self.store.signal.lock().is_link_check_due = true;
            self.store.signalled.notify_all();
        }
    }

    /// Whether compaction is still removing versions of user keys. A snapshot taken now would include some of them.
    pub(crate) fn is_compacting(&self) -> bool {
        // The serving thread calls this, and must not wait for the checkpointer.
        self.store.compaction.try_lock().is_none_or(|compaction| compaction.has_user_versions_to_remove())
    }

    /// The published changes of revisions `from` to `to`, inclusive, in `(revision, sub)` order. Stops at the first
    /// revision boundary after `limit` records, so it may return more than `limit`. Continue after the last revision
    /// returned. Blocks on the disk.
    ///
    /// # Errors
    /// The local disk failed.
    pub fn changes(&self, from: Revision, to: Revision, limit: usize) -> Result<Vec<VersionedRecord>, Error> {
        let _read_epoch = self.store.read_epoch();
        let published = self.store.published.load().revision;
        let mut records: Vec<VersionedRecord> = Vec::new();
        for record in ChangeScan::new(&self.store.users, from, to.min(published)) {
            let record = record?;
            if records.len() >= limit && records.last().is_none_or(|last| last.revision < record.revision) {
                break;
            }
            records.push(record);
        }
        Ok(records)
    }

    /// The published changes after a revision, in order, and the revision up to which they are complete. Returns as
    /// many whole revisions as fit the limits, and at least one. Blocks on the disk.
    ///
    /// # Errors
    /// [`ViewError::Compacted`] if some of them were compacted; or the local disk failed.
    pub(crate) fn changes_after(
        &self,
        after: Revision,
        records_max: usize,
        bytes_max: usize,
    ) -> Result<Result<(Vec<VersionedRecord>, Revision), ViewError>, Error> {
        let _read_epoch = self.store.read_epoch();
        let published = self.store.published.load();
        let newest = published.revision;
        let oldest = published.compacted;
        if after < oldest {
            return Ok(Err(ViewError::Compacted { requested: after.next(), oldest }));
        }
        self.scan_changes(after, newest, records_max, bytes_max).map(Ok)
    }

    /// Reads the changes for [`Self::changes_after`]. The caller must have a read epoch or a `HistoryHold`.
    pub(super) fn scan_changes(
        &self,
        after: Revision,
        newest: Revision,
        records_max: usize,
        bytes_max: usize,
    ) -> Result<(Vec<VersionedRecord>, Revision), Error> {
        let mut records: Vec<VersionedRecord> = Vec::new();
        let mut bytes = 0;
        for record in ChangeScan::new(&self.store.users, after.next(), newest) {
            let record = record?;
            let is_full = records.len() >= records_max || bytes >= bytes_max;
            if let Some(last) = records.last().filter(|last| is_full && last.revision < record.revision) {
                let to = last.revision;
                return Ok((records, to));
            }
            bytes += record.payload_len();
            records.push(record);
        }
        Ok((records, newest.max(after)))
    }

    /// The published internal revision.
    pub(crate) fn internal_revision(&self) -> InternalRevision {
        self.store.published.load().internal.turn
    }

    /// Whether [`Self::lease_changes`] after an internal revision may take long. Does not read the disk.
    pub(crate) fn has_many_internal_changes(&self, after: InternalRevision) -> bool {
        let mark = InternalMark { turn: after, ..InternalMark::default() };
        self.store.internal.layers().count_after(mark.revision()).is_none_or(|count| count > INLINE_COST_MAX)
    }

    /// The leases that were granted, renewed or ended after `after`, up to the published internal revision `to`, in
    /// order. The newest state of each is always included. Blocks on the disk for older changes.
    ///
    /// # Errors
    /// The local disk failed.
    pub(crate) fn lease_changes(
        &self,
        after: InternalRevision,
        to: InternalRevision,
    ) -> Result<Vec<(LeaseId, Option<Lease>)>, Error> {
        let _read_epoch = self.store.read_epoch();
        leases::changes(&self.store, after, to)
    }
}

impl Store {
    /// Only the writer calls it.
    pub(in crate::state) fn count_leases(&self, LeaseCounts { grants, revocations }: LeaseCounts) {
        let count = self.lease_count.load(Ordering::Relaxed) + grants;
        self.lease_count.store(count.saturating_sub(revocations), Ordering::Relaxed);
    }
}

impl StateReader {
    /// The number of leases. Does not read the disk.
    pub(crate) fn lease_count(&self) -> u64 {
        self.store.lease_count.load(Ordering::Relaxed)
    }

    /// The writes that were applied since the last call.
    pub(crate) fn take_write_counts(&self) -> WriteCounts {
        std::mem::take(&mut *self.store.write_counts.lock())
    }

    /// The number of live keys, if it is known. Does not read the disk.
    pub(crate) fn key_total(&self) -> Option<u64> {
        self.store.users.layers().total.known()
    }

    /// Makes [`Self::key_total`] known, unless it is cancelled or an entry is only partly applied. Blocks on the disk.
    pub(crate) fn count_key_total(&self, is_cancelled: impl Fn() -> bool) -> Result<(), Error> {
        let _read_epoch = self.store.read_epoch();
        // The total belongs to this revision only between two entries.
        let boundary = self.store.boundary.lock();
        let revision = boundary.revision;
        let total = self.store.users.layers().total.clone();
        if total.known().is_some() || !self.store.can_freeze() {
            return Ok(());
        }
        drop(boundary);
        let range = KeyRange::all();
        let mut keys = 0;
        let mut scan = LiveScan::new(&self.store.users, &range, revision, Order::Ascending, usize::MAX);
        while scan.next()?.is_some() {
            if is_cancelled() {
                return Ok(());
            }
            keys += 1;
        }
        total.get_or_count(|| Ok(keys)).map(drop)
    }
}
