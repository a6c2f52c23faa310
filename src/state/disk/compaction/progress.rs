//! The progress of physical compaction: what is removed, what is due, and which readers it waits for.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};

use bytes::Bytes;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use super::RECORD_BYTES_MAX;
use crate::state::disk::long_values::{FileTable, with_surcharge};
use crate::state::mvcc::record::RemovedRecords;
use crate::state::mvcc::schema::{Applied, StorageKey};
use crate::state::mvcc::space::RecordSpace;
use crate::state::mvcc::store::{ReadEpoch, Store};
use crate::state::mvcc::version_chain::RecordId;
use crate::storage::{Engine, Error, Order, Scan, Write};
use crate::types::Revision;

/// The format byte of the progress row.
const PROGRESS_FORMAT: u8 = 1;

/// While there are user records to remove, each one that a checkpoint writes adds this many to the backlog of records
/// to examine. This keeps a store from growing under maximum write load.
const BACKLOG_PER_RECORD: usize = 2;

/// The larger the backlog, the less compaction pauses. From this size on it never pauses, and writes slow down.
const BACKLOG_RECORDS_MAX: usize = if cfg!(test) { 8 } else { 250_000 };

/// Versions that wait for their removal also enlarge snapshots and the reserve. So the limit of the backlog is at most
/// the spare disk space divided by this, which is about half of what those versions can take in all.
const SPARE_BYTES_PER_BACKLOG_RECORD: u64 = 4_096;
const BACKLOG_RECORDS_MIN: usize = if cfg!(test) { 4 } else { 2_000 };

/// Beyond this multiple of the backlog's limit, checkpoints wait for compaction. Only the leader slows writes down
/// before that, and its pauses are too short for a slow machine.
const OVERDUE_TIMES: usize = 4;

impl RemovedRecords {
    pub(in crate::state) fn is_nothing(&self) -> bool {
        *self == Self::default()
    }

    /// Encodes the compaction progress for an engine that is loaded from a snapshot without these records.
    pub(in crate::state) fn row(self) -> Bytes {
        RemovalProgress { removed: self, ..RemovalProgress::default() }.encode()
    }
}

/// The progress of compaction, as stored in the engine.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct RemovalProgress {
    pub(super) removed: RemovedRecords,
    /// A removed version whose value still has parts in the engine.
    pub(super) rest: Option<RecordId>,
    /// No record up to this revision is left to examine. Recomputed after a restart.
    #[serde(skip)]
    pub(super) examined: Revision,
    /// No delete before this record was kept for watches. Recomputed after a restart.
    #[serde(skip)]
    pub(super) kept_from: RecordId,
}

impl RemovalProgress {
    fn encode(self) -> Bytes {
        let row = postcard::serialize_with_flavor(&self, vec![PROGRESS_FORMAT]);
        row.expect("plain data is always serialized").into()
    }

    pub(super) fn row(self) -> Write {
        Write::Put(StorageKey::Removed.encode().into(), self.encode())
    }

    fn decode(row: &[u8]) -> Result<Self, Error> {
        let decoded = row.strip_prefix(&[PROGRESS_FORMAT]).and_then(|body| postcard::from_bytes(body).ok());
        decoded.ok_or_else(|| Error::Damaged(format!("the progress of compaction: {}", row.escape_ascii())))
    }
}

/// The compaction state of one record space.
pub(super) struct SpaceCompaction {
    pub(super) progress: RemovalProgress,
    /// What will have been removed after the batch that the engine is committing now.
    pub(super) removing: Option<RemovedRecords>,
    /// The compacted revision that readers see, and the one in the engine's marker, where a replay starts.
    pub(super) published: Revision,
    pub(super) durable: Revision,
}

impl SpaceCompaction {
    fn open(space: &RecordSpace, compacted_to: Revision) -> Result<Self, Error> {
        let row = space.engine.get(&StorageKey::Removed.encode())?;
        let mut progress = row.as_deref().map(RemovalProgress::decode).transpose()?.unwrap_or_default();
        // A finished compaction stops inside the compaction revision. That is not pending work after a restart.
        let next = progress.removed.next;
        if next.revision == compacted_to && !has_record_from(&*space.engine, next)? {
            progress.examined = compacted_to;
        }
        Ok(Self { progress, removing: None, published: compacted_to, durable: compacted_to })
    }

    /// What is removed, or can no longer be kept.
    pub(super) fn removed(&self) -> RemovedRecords {
        self.removing.unwrap_or(self.progress.removed)
    }

    /// The revision up to which records can be removed, given that everything from `held` on must stay.
    fn due(&self, held: Revision) -> Option<Revision> {
        let to = self.published.min(self.durable).min(Revision::new(held.get().checked_sub(1)?));
        let RemovalProgress { removed, rest, examined, .. } = self.progress;
        let is_due = removed.next.revision <= to && examined < to || rest.is_some() && removed.next.revision <= held;
        (to > Revision::ZERO && is_due).then_some(to)
    }
}

/// Whether the engine has a record at or after `first` in the same revision.
fn has_record_from(engine: &dyn Engine, first: RecordId) -> Result<bool, Error> {
    use std::ops::Bound::{Excluded, Included};
    let [start, end] = [first, RecordId::first_of(first.revision.next())].map(|id| StorageKey::Record(id).encode());
    let start = Included(&start[..]);
    let end = Excluded(&end[..]);
    let order = Order::Ascending;
    Ok(!engine.scan(Scan { start, end, order, limit: 1, bytes_max: RECORD_BYTES_MAX })?.is_empty())
}

/// The progress of one snapshot, scrub or watch.
#[derive(Debug, Default)]
pub(super) struct CopyProgress {
    /// For each record space, the oldest revision that it may still read.
    pub(super) oldest: [AtomicU64; 2],
    /// Whether it is one step of a scrub, after which compaction continues.
    pub(super) is_brief: bool,
}

/// The user records that a scrub has yet to read. Compaction may remove them between the scrub's holds.
pub(in crate::state) struct UnreadRecords {
    /// May change only during a hold.
    pub(in crate::state) revisions: RangeInclusive<Revision>,
    /// The sum of the hashes of the records that were removed before they were read.
    pub(in crate::state) removed_hash: u128,
}

impl UnreadRecords {
    /// `removed` has the revision and hash of each record.
    fn note_removed(&mut self, removed: &[(Revision, u128)]) {
        let unread = removed.iter().filter(|(revision, _)| self.revisions.contains(revision));
        self.removed_hash = unread.fold(self.removed_hash, |sum, (_, hash)| sum.wrapping_add(*hash));
    }
}

/// The compaction state that the writer, readers and the checkpointer share.
pub(in crate::state) struct CompactionState {
    /// In the order of `Store::spaces`.
    pub(super) removals: [SpaceCompaction; 2],
    /// The progress of each snapshot, scrub or watch that holds compaction back.
    pub(super) copies: Vec<Arc<CopyProgress>>,
    pub(super) scrubs: Vec<Weak<Mutex<UnreadRecords>>>,
    /// Read epochs that a compaction has ended, but that readers may still hold.
    pub(super) ended: Vec<Weak<ReadEpoch>>,
    /// The pages on which something was removed since the last flush.
    pub(super) unflushed: BTreeSet<u64>,
    pub(super) unflushed_bytes: usize,
    /// The number of flushes that are still due.
    pub(super) flushes: usize,
    /// Bytes removed since `flushes` was last zero, and the size of the store at the last check.
    pub(super) removed_bytes: u64,
    pub(super) disk_bytes: u64,
    /// The backlog of records to examine, which checkpoints add to.
    pub(super) backlog: usize,
    backlog_max: usize,
    /// An overdue backlog must shrink to this before the next checkpoint.
    backlog_target: usize,
    /// The usage of value files.
    pub(in crate::state) files: FileTable,
}

impl CompactionState {
    pub(in crate::state) fn open([users, internal]: &[RecordSpace; 2], applied: &Applied) -> Result<Self, Error> {
        let mut state = Self {
            removals: [
                SpaceCompaction::open(users, applied.removable_revision())?,
                SpaceCompaction::open(internal, applied.internal.revision())?,
            ],
            copies: Vec::new(),
            scrubs: Vec::new(),
            ended: Vec::new(),
            unflushed: BTreeSet::new(),
            unflushed_bytes: 0,
            flushes: 0,
            removed_bytes: 0,
            disk_bytes: 0,
            backlog: 0,
            backlog_max: BACKLOG_RECORDS_MAX,
            backlog_target: 0,
            files: FileTable::open(&*users.engine)?,
        };
        // Compaction may have finished since the debt was stored.
        state.note_step(0, 0);
        Ok(state)
    }

    /// Records that readers now see a new compacted revision.
    pub(in crate::state) fn publish(&mut self, removable_revision: Revision, ended: &Arc<ReadEpoch>) {
        self.removals[0].published = removable_revision;
        self.ended.push(Arc::downgrade(ended));
    }

    pub(in crate::state) fn has_work(&mut self) -> bool {
        self.due().is_some() || self.flushes > 0 || self.files.has_work()
    }

    /// Adds to the backlog for the records that a checkpoint wrote to each space. An internal record is due at once,
    /// so it counts only for itself.
    pub(in crate::state) fn note_written(&mut self, [users, internal]: [usize; 2]) {
        let users = if self.has_user_versions_to_remove() { users.saturating_mul(BACKLOG_PER_RECORD) } else { 0 };
        let added = users.saturating_add(internal);
        // The backlog shrinks with each checkpoint, and the wait stays in proportion to the size of that checkpoint.
        self.backlog_target = self.backlog.saturating_sub(added / 2);
        self.backlog = if self.is_behind() { self.backlog.saturating_add(added) } else { 0 };
    }

    /// Counts the bytes of long values that a checkpoint of `revisions` has replaced, if compaction has unfinished work.
    /// The debt grows only up to what that work would free at the same rate, because later history is retained anyway.
    pub(in crate::state) fn note_replaced(&mut self, bytes: u64, revisions: u64) {
        let Some(to) = self.removals[0].due(Revision::new(u64::MAX)) else { return };
        let pending = to.next().get().saturating_sub(self.removals[0].progress.removed.next.revision.get());
        let debt_max = bytes.saturating_mul(pending) / revisions.max(1);
        self.files.compaction_debt += with_surcharge(bytes).min(debt_max.saturating_sub(self.files.compaction_debt));
    }

    /// Records that the engine is about to commit a batch that removes these `versions`.
    pub(super) fn note_removing(&mut self, space: usize, total: RemovedRecords, versions: &[(Revision, u128)]) {
        self.removals[space].removing = Some(total);
        if space == 0 {
            self.scrubs.iter().filter_map(Weak::upgrade).for_each(|unread| unread.lock().note_removed(versions));
        }
    }

    /// Takes a committed step of compaction off the backlog and the debt. Both are zero once everything is removed,
    /// however much was written meanwhile.
    pub(super) fn note_step(&mut self, records: usize, freed_bytes: u64) {
        self.backlog = if self.is_behind() { self.backlog.saturating_sub(records) } else { 0 };
        let debt = self.files.compaction_debt.saturating_sub(freed_bytes);
        self.files.compaction_debt = if self.has_user_versions_to_remove() { debt } else { 0 };
    }

    /// The backlog in percent of its limit. From 100 on, compaction must not wait.
    pub(in crate::state) fn compaction_lag_percent(&mut self) -> u32 {
        let percent = if self.due().is_some() { self.backlog_percent() } else { 0 };
        u32::try_from(percent).unwrap_or(u32::MAX)
    }

    /// Like [`Self::compaction_lag_percent`], but also while a reader holds compaction back.
    pub(in crate::state) fn backlog_percent(&self) -> usize {
        self.backlog.saturating_mul(100) / self.backlog_max
    }

    /// Whether the next checkpoint waits, even if the overlay is full. Under steady load one is always due, and
    /// compaction shares its thread.
    pub(in crate::state) fn precedes_checkpoint(&mut self) -> bool {
        self.backlog > self.backlog_target.max(OVERDUE_TIMES * self.backlog_max) && self.due().is_some()
    }

    /// Whether compaction can run, and needs more than one turn between checkpoints to catch up.
    pub(super) fn is_overdue(&mut self) -> bool {
        self.backlog.min(self.backlog_target) > OVERDUE_TIMES * self.backlog_max && self.due().is_some()
    }

    pub(super) fn set_space_for_backlog(&mut self, spare_bytes: u64) {
        let records = usize::try_from(spare_bytes / SPARE_BYTES_PER_BACKLOG_RECORD).unwrap_or(usize::MAX);
        self.backlog_max = records.clamp(BACKLOG_RECORDS_MIN, BACKLOG_RECORDS_MAX);
    }

    /// Whether compacted versions of user keys are still to be removed.
    pub(in crate::state) fn has_user_versions_to_remove(&self) -> bool {
        self.removals[0].due(Revision::new(u64::MAX)).is_some()
    }

    pub(super) fn can_remove_user_versions(&self) -> bool {
        let lasting = self.copies.iter().filter(|copy| !copy.is_brief);
        let held = lasting.map(|copy| copy.oldest[0].load(Ordering::Acquire)).min();
        self.removals[0].due(Revision::new(held.unwrap_or(u64::MAX))).is_some()
    }

    /// Whether there is something to remove, now or once no reader needs it.
    pub(super) fn is_behind(&self) -> bool {
        self.removals.iter().any(|removal| removal.due(Revision::new(u64::MAX)).is_some())
    }

    /// From which space something can be removed now, and up to which revision.
    pub(super) fn due(&mut self) -> Option<(usize, Revision)> {
        self.ended.retain(|read_epoch| read_epoch.strong_count() > 0);
        if !self.ended.is_empty() {
            return None;
        }
        let removals = self.removals.iter().enumerate();
        removals.filter_map(|(space, removal)| Some((space, removal.due(self.oldest_held_revision(space))?))).next()
    }

    /// The oldest revision of a space that a copy in progress may still need.
    pub(super) fn oldest_held_revision(&self, space: usize) -> Revision {
        let copied = self.copies.iter().map(|copy| copy.oldest[space].load(Ordering::Acquire));
        Revision::new(copied.min().unwrap_or(u64::MAX))
    }
}

/// Holds compaction back for a snapshot, a scrub or a watch that still has to read old records.
///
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
