//! Holds compaction back for a snapshot, a scrub or a watch that still has to read old records.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use parking_lot::Mutex;

use super::progress::{CopyProgress, SpaceCompaction, UnreadRecords};
use crate::state::mvcc::record::RemovedRecords;
use crate::state::mvcc::store::Store;
use crate::types::Revision;

/// Prevents compaction from removing records until a copy of the state has read them.
pub(in crate::state) struct CompactionHold {
    store: Arc<Store>,
    copied: Arc<CopyProgress>,
}

impl CompactionHold {
    /// Starts a hold that is too short to count as a stop of compaction. Also returns what compaction has already
    /// removed from each record space.
    pub(in crate::state) fn begin_brief(store: &Arc<Store>) -> (Self, [RemovedRecords; 2]) {
        let (hold, removed) = Self::register(store, CopyProgress { is_brief: true, ..CopyProgress::default() });
        hold.wait_for_removal();
        (hold, removed)
    }

    /// Starts a hold without waiting for the engine. Records that count as removed may still be in the engine,
    /// until [`Self::wait_for_removal`] returns.
    pub(in crate::state) fn begin_without_waiting(store: &Arc<Store>) -> (Self, [RemovedRecords; 2]) {
        Self::register(store, CopyProgress::default())
    }

    fn register(store: &Arc<Store>, copied: CopyProgress) -> (Self, [RemovedRecords; 2]) {
        let store = Arc::clone(store);
        let copied = Arc::new(copied);
        let mut compaction = store.compaction.lock();
        compaction.copies.push(Arc::clone(&copied));
        let removed = compaction.removals.each_ref().map(SpaceCompaction::removed);
        drop(compaction);
        (Self { store, copied }, removed)
    }

    /// Tracks the removal of user records up to `revision`, also after this hold has ended.
    pub(in crate::state) fn track_unread(&self, revision: Revision) -> Arc<Mutex<UnreadRecords>> {
        let unread = Arc::new(Mutex::new(UnreadRecords { revisions: Revision::ZERO..=revision, removed_hash: 0 }));
        let scrubs = &mut self.store.compaction.lock().scrubs;
        scrubs.retain(|scrub| scrub.strong_count() > 0);
        scrubs.push(Arc::downgrade(&unread));
        unread
    }

    /// Blocks while the engine commits a batch of removals.
    pub(in crate::state) fn wait_for_removal(&self) {
        drop(self.store.removal.lock());
    }

    /// Records that the copy has read all records of a space below `revision`, and will not read them again.
    pub(in crate::state) fn release_before(&self, space: usize, revision: Revision) {
        self.copied.oldest[space].store(revision.get(), Ordering::Release);
        self.store.wake();
    }
}

impl Drop for CompactionHold {
    fn drop(&mut self) {
        self.store.compaction.lock().copies.retain(|copy| !Arc::ptr_eq(copy, &self.copied));
        self.store.wake();
    }
}
