//! Physical compaction: removes versions that can no longer be read from the engine.
//!
//! A command sets the compaction revision on every member ([`Applied::compacted`](crate::state::Applied)). Each member then
//! removes data at its own pace. It walks the records in revision order, from where it last stopped up to the
//! compaction revision. Each record makes the previous version of its key obsolete, and a delete is itself obsolete if
//! it is its key's newest version. Older jump links may then dangle, but no search follows a jump to or below the
//! revision that it looks for (`version_chain`).
//!
//! From format level 9 on, the deletes of the compaction revision itself stay until the next compaction, so that a
//! watch can start at that revision. The walk therefore stops inside that revision, and the next walk examines it
//! again.
//!
//! Only the newest version of an internal record can be read, so internal records are compacted up to the last
//! checkpoint.
//!
//! - The work is proportional to the data written, not to the data stored.
//! - Each batch holds its removals and the walk's progress, so nothing is counted twice after a crash.
//! - Nothing is removed that a view, a snapshot in progress or a replay can still read. A snapshot is also written in
//!   revision order, and holds back only the records that it has not reached.
//! - The hashes of the remaining and the removed records always add up to the state hash.

mod progress;

use std::sync::Arc;

use bytes::Bytes;
use parking_lot::MutexGuard;

use self::progress::RemovalProgress;
pub(in crate::state) use self::progress::{CompactionState, UnreadRecords};
use super::checkpoint::Checkpointer;
use super::long_values::UsageDeltas;
use crate::state::level::Level;
use crate::state::mvcc::history::{self, VersionToRemove};
use crate::state::mvcc::record::{RemovedRecords, VersionedRecord};
use crate::state::mvcc::rows::{FileRef, Pointer, decode_links, decode_meta, parts};
use crate::state::mvcc::schema::{Applied, StorageKey, decode_record_key};
use crate::state::mvcc::store::Store;
use crate::state::mvcc::version_chain::RecordId;
use crate::state::read::reader::StateReader;
use crate::storage::{BATCH_OPERATIONS_MAX, Batch, Engine, Error, Order, Scan, Values, Write};
use crate::types::Revision;
pub(in crate::state) use progress::CompactionHold;

/// The most writes in a batch, and the most records examined for one. Tests use tiny limits, so that they can interrupt
/// compaction at many points.
const BATCH_WRITES_MAX: usize = if cfg!(test) { 6 } else { BATCH_OPERATIONS_MAX };
const RECORDS_MAX: usize = if cfg!(test) { 3 } else { 256 };

/// The most bytes of records examined for one batch. The last record may exceed it.
const RECORD_BYTES_MAX: usize = 1024 * 1024;

/// The engine is flushed after removals from this many pages. Pages are rewritten before the old ones are freed, and
/// the disk may be nearly full. Flushing more often would delay puts, which use the same disk.
const FLUSH_PAGES: usize = if cfg!(test) { 2 } else { 8_192 };

/// The engine is also flushed after removing this many bytes, because long values fill whole pages.
const FLUSH_BYTES: usize = 64 * 1024 * 1024;

/// The approximate number of revisions on a page.
const PAGE_REVISIONS: u64 = 64;

/// The number of flushes after the last removal. To shrink, an engine finds its free space, moves later data into it,
/// then truncates its files. sled does each step only in a flush that has something to write.
const FLUSHES_AFTER_REMOVAL: usize = 6;

/// Flushes after a large removal, and after each flush that freed much space. sled frees the old location of moved data
/// only after two of its epochs, of 16 flushes each.
const FLUSHES_TO_SHRINK: usize = 34;

/// A removal is large if it exceeds the size of the store divided by this.
const LARGE_REMOVAL_DIVISOR: u64 = 16;

impl Store {
    /// Whether `records`, read before this call, are all the changes of the compaction revision. Deletes may be missing
    /// if that revision was physically compacted below format level 9.
    pub(in crate::state) fn has_kept_changes(&self, compacted: Revision, records: &[VersionedRecord]) -> bool {
        let next = self.compaction.lock().removals[0].removed().next;
        let examined = records.iter().filter(|record| record.revision == compacted && record.sub < next.sub);
        next.revision < compacted || next.revision == compacted && examined.count() == next.sub as usize
    }

    /// Records the engine's new durable marker. Only the checkpointer calls it.
    pub(super) fn mark_durable(self: &Arc<Self>, durable: &Applied) {
        let mut compaction = self.compaction.lock();
        compaction.removals[0].durable = durable.removable_revision();
        compaction.removals[1].durable = durable.internal.revision();
        drop(compaction);
        self.release_internal_history();
    }

    /// Allows old versions of internal records to be removed, once newer ones are both durable and published. Either
    /// can happen first.
    pub(in crate::state) fn release_internal_history(self: &Arc<Self>) {
        // A reader that starts after this sees no older internal revision.
        let published = self.published.load().internal.revision();
        let compaction = self.compaction.lock();
        let removable = compaction.removals[1].durable.min(published);
        if removable <= compaction.removals[1].published {
            return;
        }
        drop(compaction);
        let ended = self.next_read_epoch();
        let mut compaction = self.compaction.lock();
        compaction.removals[1].published = removable.max(compaction.removals[1].published);
        compaction.ended.push(Arc::downgrade(&ended));
    }
}

impl StateReader {
    /// The engine's size on disk without its value files. Deletes and compaction rewrite only this part.
    pub(crate) fn row_bytes(&self) -> Result<u64, Error> {
        let files = self.store.engine.values().map(Values::files).transpose()?.unwrap_or_default();
        Ok(self.store.engine.size_on_disk()?.saturating_sub(files.values().sum()))
    }

    /// The size of the rows, without the free space inside the engine's files; `None` if the engine does not know it.
    pub(crate) fn live_row_bytes(&self) -> Option<u64> {
        self.store.engine.live_row_bytes()
    }

    /// With little spare disk space, compaction may lag less before it runs at full speed and writes slow down.
    pub(crate) fn set_space_for_backlog(&self, spare_bytes: u64) {
        self.store.compaction.lock().set_space_for_backlog(spare_bytes);
    }

    /// Like [`Self::is_compacting`], but waits for the checkpointer instead of assuming so.
    pub(crate) fn has_versions_to_remove(&self) -> bool {
        self.store.compaction.lock().has_user_versions_to_remove()
    }

    /// Whether versions of user keys are being removed, and no snapshot or watch holds that back.
    pub(crate) fn is_removing_versions(&self) -> bool {
        self.store.compaction.lock().can_remove_user_versions()
    }

    /// Whether compaction is so far behind that no snapshot should hold it back.
    pub(crate) fn is_compaction_overdue(&self) -> bool {
        self.store.compaction.lock().is_overdue()
    }

    /// Whether physical compaction has finished, and has removed versions of user keys since the snapshot with the
    /// marker `copy` was taken. Does not wait for the checkpointer.
    pub(crate) fn has_compacted_since(&self, copy: &Applied) -> bool {
        self.store.compaction.try_lock().is_some_and(|compaction| {
            !compaction.has_user_versions_to_remove()
                && compaction.removals[0].progress.removed.hash != copy.removed.hash
        })
    }
}

/// What one step of compaction did.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct CompactionReport {
    /// Versions removed.
    pub versions: usize,
    /// Bytes of their keys and values.
    pub bytes: usize,
}

impl CompactionState {
    /// Plans the flushes that return the disk space of removed versions.
    fn plan_flushes(&mut self, report: CompactionReport) {
        if report.versions > 0 {
            self.removed_bytes += report.bytes as u64;
            let is_large = self.removed_bytes >= self.disk_bytes / LARGE_REMOVAL_DIVISOR;
            self.flushes = if is_large { FLUSHES_TO_SHRINK } else { FLUSHES_AFTER_REMOVAL };
        }
    }
}

impl Checkpointer {
    /// Removes a bounded number of versions that can't be read any more; none if there is nothing to do now. Waits for
    /// a checkpoint that is running.
    ///
    /// # Errors
    /// The local disk failed, or holds corrupt data.
    pub fn compact(&self) -> Result<CompactionReport, Error> {
        self.compact_within(RECORDS_MAX, u64::MAX).map(|step| step.unwrap_or_default().0)
    }

    /// Like [`Self::compact`], with limits for a nearly full disk. Also returns how many records it may have changed.
    /// Returns `None` if garbage collection of a value file would have to move more than `value_bytes_max`.
    pub(crate) fn compact_within(
        &self,
        records_max: usize,
        value_bytes_max: u64,
    ) -> Result<Option<(CompactionReport, usize)>, Error> {
        let records_max = records_max.clamp(1, RECORDS_MAX);
        // Excludes checkpoints, which rely on the pointers that they have read.
        let durable = self.store.durable.lock();
        let (space, to, progress) = {
            let mut compaction = self.store.compaction.lock();
            match compaction.due() {
                Some((space, to)) => (space, to, compaction.removals[space].progress),
                None if compaction.flushes > 0 && !compaction.files.has_urgent_file(value_bytes_max)
                    || compaction.files.has_empty() =>
                {
                    compaction.flushes = compaction.flushes.saturating_sub(1);
                    let removed = compaction.removals.iter().map(|removal| removal.progress);
                    let removed = removed.zip(self.store.spaces()).find(|(progress, _)| !progress.removed.is_nothing());
                    drop(compaction);
                    if let Some((progress, space)) = removed {
                        // Rewrites the row unchanged, so that the flush has something to write.
                        space.engine.commit(vec![progress.row()])?;
                    }
                    self.flush_to_shrink()?;
                    return Ok(Some(Default::default()));
                }
                None => {
                    drop(compaction);
                    let fits = self.store.collect_file_garbage(durable.revision, records_max, value_bytes_max)?;
                    return Ok(fits.then(|| (CompactionReport::default(), records_max)));
                }
            }
        };
        let engine = &*self.store.spaces()[space].engine;
        // The batch is built without the `compaction` lock, because this reads many rows and the writer needs the lock.
        let batch = Default::default();
        let report = Default::default();
        let removed = Default::default();
        let files = Default::default();
        let kept = (space == 0 && self.store.published.load().level >= Level::CHECKED_APPLY).then_some(to);
        let mut step =
            CompactionStep { engine, progress, batch, report, records: 0, removed, files, kept, records_max };
        let removes_kept_deletes = step.kept_deletes().is_some();
        step.advance(to)?;
        let CompactionStep { progress, mut batch, report, records, removed, files, .. } = step;
        let usage = self.store.compaction.lock().files.with(&files)?;
        batch.extend(usage.rows());
        batch.push(progress.row());
        let removal = self.store.removal.lock();
        let mut compaction = self.store.compaction.lock();
        if compaction.oldest_held_revision(space) < progress.removed.next.revision {
            // A copy of the state has started meanwhile, and needs the records that this batch would remove.
            return Ok(Some(Default::default()));
        }
        if removes_kept_deletes && compaction.oldest_held_revision(space) == progress.removed.next.revision {
            return Ok(Some(Default::default()));
        }
        compaction.note_removing(space, progress.removed, &removed);
        let committed = MutexGuard::unlocked(&mut compaction, || engine.commit(batch));
        compaction.removals[space].removing = None;
        drop(removal);
        committed?;
        compaction.removals[space].progress = progress;
        compaction.files.note(usage);
        compaction.note_step(records, files.freed());
        compaction.plan_flushes(report);
        compaction.unflushed.extend(removed.iter().map(|(revision, _)| revision.get() / PAGE_REVISIONS));
        compaction.unflushed_bytes += report.bytes;
        if compaction.unflushed.len() >= FLUSH_PAGES || compaction.unflushed_bytes >= FLUSH_BYTES {
            compaction.unflushed.clear();
            compaction.unflushed_bytes = 0;
            drop(compaction);
            self.store.flush()?;
        }
        Ok(Some((report, records.min(report.versions))))
    }

    /// Whether value files hold so much garbage that compaction must not pause.
    pub(crate) fn has_urgent_garbage(&self) -> bool {
        let files = &self.store.compaction.lock().files;
        files.is_collection_urgent() || files.is_compaction_urgent()
    }

    /// Flushes, and plans more flushes while they free much space.
    fn flush_to_shrink(&self) -> Result<(), Error> {
        let before = self.store.engine.size_on_disk()?;
        self.store.flush()?;
        let after = self.store.engine.size_on_disk()?;
        let mut compaction = self.store.compaction.lock();
        compaction.disk_bytes = after;
        if after < before - before / LARGE_REMOVAL_DIVISOR {
            compaction.flushes = FLUSHES_TO_SHRINK;
        } else if compaction.flushes == 0 {
            compaction.removed_bytes = 0;
        }
        Ok(())
    }
}

/// Builds one batch of removals.
struct CompactionStep<'a> {
    engine: &'a dyn Engine,
    progress: RemovalProgress,
    batch: Batch,
    report: CompactionReport,
    /// The number of records examined.
    records: usize,
    records_max: usize,
    /// The revision and hash of each removed version.
    removed: Vec<(Revision, u128)>,
    /// The bytes that the removals free in value files.
    files: UsageDeltas,
    /// The revision whose deletes are kept for watches.
    kept: Option<Revision>,
}

impl CompactionStep<'_> {
    /// Where to start looking for tombstones that the previous compaction kept for watches, and that can now be
    /// removed. They all precede the record at which that compaction stopped.
    fn kept_deletes(&self) -> Option<RecordId> {
        let RemovalProgress { removed: RemovedRecords { next, .. }, rest, kept_from, .. } = self.progress;
        let first = kept_from.max(RecordId::first_of(next.revision));
        (rest.is_none() && next.revision < self.kept? && first < next).then_some(first)
    }

    /// Removes the tombstones that were kept for watches, from `first` on. If a key has a newer version, its tombstone
    /// is removed when compaction reaches that version.
    fn remove_kept_deletes(&mut self, first: RecordId) -> Result<(), Error> {
        let next = self.progress.removed.next;
        let limit = self.records_max.min((BATCH_WRITES_MAX - 1) / 2);
        let records = self.scan(StorageKey::Record(first), StorageKey::Record(next), limit, RECORD_BYTES_MAX)?;
        self.progress.kept_from = next;
        for (row, body) in records {
            let record_id = decode_record_key(&row)?;
            let (key, meta) = decode_meta(record_id, &body)?;
            if meta.is_none() && self.is_newest(key, record_id)? {
                let hash = history::record(self.engine, key, record_id)?.hash();
                self.progress.removed.hash = self.progress.removed.hash.wrapping_add(hash);
                self.batch.extend([row, StorageKey::Latest { key }.encode().into()].map(Write::Delete));
                self.removed.push((record_id.revision, hash));
                self.report.versions += 1;
                self.report.bytes += key.len();
            }
            self.records += 1;
            self.progress.kept_from = record_id.next();
        }
        Ok(())
    }

    /// Continues from where the last step ended, at most to the end of revision `to`.
    fn advance(&mut self, to: Revision) -> Result<(), Error> {
        if let Some(record_id) = self.progress.rest {
            return self.remove_rest(record_id);
        }
        if let Some(first) = self.kept_deletes() {
            return self.remove_kept_deletes(first);
        }
        let scan_end = RecordId::first_of(to.next());
        let records = self.scan(
            StorageKey::Record(self.progress.removed.next),
            StorageKey::Record(scan_end),
            self.records_max,
            RECORD_BYTES_MAX,
        )?;
        if records.is_empty() {
            let stops_at = if self.kept.is_some() { RecordId::first_of(to) } else { scan_end };
            self.progress.removed.next = self.progress.removed.next.max(stops_at);
            self.progress.examined = to;
        }
        for (key, body) in records {
            if !self.remove_obsolete(decode_record_key(&key)?, &body)? {
                break;
            }
        }
        Ok(())
    }

    /// Removes the versions that a record makes obsolete. Returns whether the batch can take more.
    fn remove_obsolete(&mut self, record_id: RecordId, body: &Bytes) -> Result<bool, Error> {
        let (key, links) = decode_links(body)?;
        let is_delete = decode_meta(record_id, body)?.1.is_none();
        let is_kept = self.kept == Some(record_id.revision);
        let final_delete = (is_delete && !is_kept && self.is_newest(key, record_id)?).then_some(record_id);
        let mut rows = Vec::new();
        let mut external = Vec::new();
        let mut removed = Vec::new();
        let mut bytes = 0;
        let mut freed = None;
        for obsolete in links.previous.into_iter().chain(final_delete) {
            rows.push(StorageKey::Record(obsolete).encode());
            let body = if obsolete == record_id { body } else { &history::body(self.engine, key, obsolete)? };
            match history::version_to_remove(self.engine, key, obsolete, body)? {
                VersionToRemove::FileRef(FileRef { location, hash }) => {
                    removed.push((obsolete.revision, hash));
                    bytes += key.len() + location.len as usize;
                    freed = Some(location);
                }
                VersionToRemove::Record(record) => {
                    removed.push((obsolete.revision, record.hash()));
                    bytes += record.payload_len();
                    let parts = (0..).zip(parts(key, &record.change));
                    external.extend(parts.map(|(part, _)| StorageKey::Part { record_id: obsolete, part }.encode()));
                }
            }
        }
        let versions = rows.len();
        let hash = removed.iter().fold(0_u128, |sum, (_, hash)| sum.wrapping_add(*hash));
        if final_delete.is_some() {
            rows.push(StorageKey::Latest { key }.encode());
        }
        // Reserve one write for the progress row, and one for each value file whose usage changes.
        let usage_writes = self.files.len() + usize::from(freed.is_some());
        if self.batch.len() + rows.len() + external.len() + usage_writes < BATCH_WRITES_MAX {
            rows.append(&mut external);
        } else if self.batch.is_empty() {
            // A delete has no value, so the remaining parts belong to the previous version.
            self.progress.rest = links.previous;
        } else {
            return Ok(false);
        }
        self.batch.extend(rows.into_iter().map(|row| Write::Delete(row.into())));
        self.records += 1;
        self.progress.removed.next = record_id.next();
        self.progress.removed.hash = self.progress.removed.hash.wrapping_add(hash);
        self.removed.extend(removed);
        freed.iter().for_each(|location| self.files.free(location));
        self.report.versions += versions;
        self.report.bytes += bytes;
        if !is_kept {
            self.progress.kept_from = record_id.next();
        }
        Ok(self.progress.rest.is_none())
    }

    /// Removes the remaining parts of a removed version's value.
    fn remove_rest(&mut self, record_id: RecordId) -> Result<(), Error> {
        let parts_max = BATCH_WRITES_MAX - 1;
        let scan_end = StorageKey::Part { record_id: record_id.next(), part: 0 };
        let parts = self.scan(StorageKey::Part { record_id, part: 0 }, scan_end, parts_max, usize::MAX)?;
        if parts.len() < parts_max {
            self.progress.rest = None;
        }
        self.batch.extend(parts.into_iter().map(|(key, _)| Write::Delete(key)));
        Ok(())
    }

    fn is_newest(&self, key: &[u8], record_id: RecordId) -> Result<bool, Error> {
        let pointer = self.engine.get(&StorageKey::Latest { key }.encode())?;
        let missing = || Error::Damaged(format!("the pointer of {} is missing", key.escape_ascii()));
        Ok(Pointer::decode(&pointer.ok_or_else(missing)?)?.chain.newest() == Some(record_id))
    }

    fn scan(
        &self,
        start: StorageKey<'_>,
        end: StorageKey<'_>,
        limit: usize,
        bytes_max: usize,
    ) -> Result<Vec<(Bytes, Bytes)>, Error> {
        use std::ops::Bound::{Excluded, Included};
        let start = start.encode();
        let end = end.encode();
        let order = Order::Ascending;
        self.engine.scan(Scan { start: Included(&start), end: Excluded(&end), order, limit, bytes_max })
    }
}
