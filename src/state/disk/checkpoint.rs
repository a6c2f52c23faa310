//! The checkpointer: moves the overlay to the engine, off the write path. Its thread is in `raft`.
//!
//! A checkpoint freezes the active layer and writes its records and pointers in sorted batches. A last batch holds only
//! the applied marker and the usage added to value files. Then the engine is flushed.
//!
//! The marker is never ahead of its records (etcd 3.5.0 lost consistency when its data and applied index diverged). A
//! crash can leave records above the marker. Reads ignore them, and replay rewrites them, with links that may differ
//! but lead to the same versions.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use bytes::Bytes;

use super::disk_budget::{DiskBudget, Placement, WaitForSpace};
use super::long_values::{UsageDeltas, ValueWriter};
use crate::state::level::Level;
use crate::state::mvcc::history;
use crate::state::mvcc::overlay::Layer;
use crate::state::mvcc::record::Change;
use crate::state::mvcc::rows::{
    FILE_VALUE_BYTES_MIN, FileRef, encode_pointer, encode_record, encode_with_file_ref, parts,
};
use crate::state::mvcc::schema::{Applied, StorageKey};
use crate::state::mvcc::space::FrozenLayer;
use crate::state::mvcc::store::{CheckpointSignal, Store};
use crate::state::mvcc::version_chain::{RecordId, VersionChain, VersionLinks};
use crate::storage::{BATCH_OPERATIONS_MAX, Batch, Engine, Error, Write};
use crate::types::Revision;

/// The most writes in a batch. Tests use tiny batches, so that they can interrupt a checkpoint at many points.
const BATCH_WRITES_MAX: usize = if cfg!(test) { 3 } else { BATCH_OPERATIONS_MAX };

/// A batch is committed once its keys and values reach this size, because an engine may hold locks for the duration of
/// a batch.
const BATCH_BYTES_MAX: usize = 2 * 1024 * 1024;

/// Runs checkpoints. Cheap to clone; all clones share one state.
#[derive(Clone)]
pub struct Checkpointer {
    pub(in crate::state) store: Arc<Store>,
}

/// The next job of a [`Checkpointer`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CheckpointWork {
    /// [`Checkpointer::run`].
    Checkpoint,
    /// [`Checkpointer::compact`].
    Compaction,
}

impl fmt::Debug for Checkpointer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Checkpointer").finish_non_exhaustive()
    }
}

/// What a checkpoint did.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CheckpointReport {
    /// The number of records written to the engine.
    pub records: usize,
    /// Bytes of keys and values given to the engine.
    pub bytes: usize,
    /// The applied marker that the checkpoint made durable.
    pub applied: Arc<Applied>,
}

impl Checkpointer {
    pub(in crate::state) fn new(store: Arc<Store>) -> Self {
        Self { store }
    }

    /// Blocks until a checkpoint is wanted, because the overlay has passed its soft limit or one was requested; `false`
    /// once closed.
    #[must_use]
    pub fn wait(&self) -> bool {
        self.wait_until(|signal| self.is_wanted(signal).then_some(())).is_some()
    }

    /// Blocks until there is work; `None` once closed, and `Some(None)` if there is nothing to do but [`Self::sweep`]. A
    /// checkpoint comes first. While compaction lags too far, only the size of the overlay starts one. With an overdue
    /// backlog, compaction first gets its turn.
    pub(crate) fn wait_for_work_or_sweep(&self) -> Option<Option<CheckpointWork>> {
        self.wait_until(|signal| self.work(signal).map(Some).or_else(|| self.store.is_sweep_due().then_some(None)))
    }

    /// Like [`Self::wait_for_work_or_sweep`], without sweeps.
    #[cfg(test)]
    pub(crate) fn next_work(&self) -> Option<CheckpointWork> {
        self.wait_until(|signal| self.work(signal))
    }

    /// Like `wait_for_work_or_sweep`, but does not wait; `None` once closed.
    #[must_use]
    pub fn poll_work(&self) -> Option<Option<CheckpointWork>> {
        let signal = self.store.signal.lock();
        (!signal.closed).then(|| self.work(&signal))
    }

    fn wait_until<T>(&self, found: impl Fn(&CheckpointSignal) -> Option<T>) -> Option<T> {
        let mut signal = self.store.signal.lock();
        while !signal.closed {
            if let Some(found) = found(&signal) {
                return Some(found);
            }
            self.store.signalled.wait(&mut signal);
        }
        None
    }

    fn is_wanted(&self, signal: &CheckpointSignal) -> bool {
        signal.requested || self.is_over_soft_limit()
    }

    /// Whether `apply` waits for a checkpoint.
    pub(crate) fn is_overlay_full(&self) -> bool {
        self.store.limited_overlay_bytes() >= self.store.config.overlay_bytes_hard
    }

    /// See [`Engine::unflushed_bytes`].
    pub(crate) fn unflushed_bytes(&self) -> Option<u64> {
        self.store.engine.unflushed_bytes()
    }

    fn is_over_soft_limit(&self) -> bool {
        self.store.active_bytes() >= self.store.config.overlay_bytes_soft
    }

    fn work(&self, signal: &CheckpointSignal) -> Option<CheckpointWork> {
        let is_due = self.is_over_soft_limit() || signal.requested && self.compaction_lag_percent() < 100;
        if is_due && self.store.can_freeze() && !self.store.compaction.lock().precedes_checkpoint() {
            return Some(CheckpointWork::Checkpoint);
        }
        (signal.is_link_check_due || self.store.compaction.lock().has_work()).then_some(CheckpointWork::Compaction)
    }

    /// How far compaction lags behind writes, in percent of the allowed lag. From 100 on, it must not pause, and
    /// writes should slow down.
    pub(crate) fn compaction_lag_percent(&self) -> u32 {
        self.store.compaction.lock().compaction_lag_percent()
    }

    /// Requests a checkpoint of everything applied so far. Any thread may call it.
    pub fn request(&self) {
        self.store.signal.lock().requested = true;
        self.store.signalled.notify_all();
    }

    /// Makes every current and future [`Self::wait`] return. Any thread may call it.
    pub fn close(&self) {
        self.store.signal.lock().closed = true;
        self.store.signalled.notify_all();
    }

    /// Flushes the engine without writing the overlay to it.
    ///
    /// # Errors
    /// The local disk failed, and its contents can no longer be trusted.
    pub fn flush(&self) -> Result<(), Error> {
        let _durable = self.store.durable.lock();
        self.store.flush()
    }

    /// Runs one checkpoint; on return the engine durably holds every entry that was applied before the call. A
    /// second caller waits for the first. If nothing was applied since the last one, nothing is written.
    ///
    /// # Errors
    /// The local disk failed. Nothing is lost from memory, but after a failed flush the disk can't be trusted.
    pub fn run(&self) -> Result<CheckpointReport, Error> {
        self.run_within(0, &|_| Some(u64::MAX))
    }

    /// Like [`Self::run`], within the free disk space. `page_bytes` is the engine's largest page. Fails if
    /// `wait_for_space` gives up.
    pub(crate) fn run_within(
        &self,
        page_bytes: u64,
        wait_for_space: WaitForSpace<'_>,
    ) -> Result<CheckpointReport, Error> {
        let mut durable = self.store.durable.lock();
        // Cleared before the freeze, because a later request may be for entries that are applied after it.
        self.store.signal.lock().requested = false;
        let Some(frozen) = self.store.freeze() else {
            self.request();
            return Ok(CheckpointReport { records: 0, bytes: 0, applied: Arc::clone(&durable) });
        };
        let applied = &frozen[0].applied;
        // A restart would apply the entries in between to records that already have their effects.
        let index = |marker: &Applied| marker.position.map(|position| position.index.get());
        assert!(
            index(applied) >= index(&durable),
            "can't move the applied marker back from index {:?} to {:?}",
            index(&durable),
            index(applied)
        );
        let records = frozen.iter().map(|frozen| frozen.layer.len()).sum();
        let mut bytes = 0;
        if **applied != **durable {
            let budget = &mut DiskBudget::new(&*self.store.engine, page_bytes, wait_for_space);
            let [users, internal] = self.store.spaces();
            let (written, added, replaced) = write_layer(&*users.engine, &frozen[0], durable.revision, budget)?;
            // Long values of internal records are stored in rows, not in files.
            let (internal_bytes, ..) = write_layer(&*internal.engine, &frozen[1], durable.internal.revision(), budget)?;
            let usage = self.store.compaction.lock().files.with(&added)?;
            let revisions = applied.revision.get().saturating_sub(durable.revision.get());
            // Deletes alone do not make the files grow.
            self.store.compaction.lock().note_replaced(replaced.min(added.added()), revisions);
            let rows = usage.rows().chain(self.store.compaction.lock().files.debt_row());
            let marker = BatchWriter::new(|batch| self.store.engine.commit(batch)).put_marker(applied, rows)?;
            bytes = written + internal_bytes + marker;
            self.store.compaction.lock().files.note_written(usage, added.added());
            self.store.flush()?;
            *durable = Arc::clone(applied);
            self.store.checkpointed.store(Arc::clone(applied));
            self.store.mark_durable(&durable);
            self.store.compaction.lock().note_written(frozen.each_ref().map(|frozen| frozen.layer.len()));
        }
        for (space, frozen) in self.store.spaces().into_iter().zip(&frozen) {
            space.release(frozen);
        }
        drop(durable);
        // The overlay has capacity again.
        self.store.wake();
        Ok(CheckpointReport { records, bytes, applied: Arc::clone(applied) })
    }
}

/// The bytes of long values that later versions in the same layer replace.
fn bytes_replaced_within(layer: &Layer) -> u64 {
    let replaced = layer.iter().flat_map(|(_, versions)| versions.as_slice().iter().rev().skip(1));
    replaced
        .map(|version| match &version.change {
            Change::Put { value, .. } if value.len() >= FILE_VALUE_BYTES_MIN => value.len() as u64,
            _ => 0,
        })
        .sum()
}

/// Writes a layer to an engine whose marker is at revision `newest`. Returns the bytes written, the usage added to
/// value files, and the bytes of long values that were overwritten or deleted.
fn write_layer(
    engine: &dyn Engine,
    frozen: &FrozenLayer,
    newest: Revision,
    budget: &mut DiskBudget<'_>,
) -> Result<(usize, UsageDeltas, u64), Error> {
    let level = frozen.applied.level;
    let mut value_writer = ValueWriter::new(engine, level);
    let mut replaced = bytes_replaced_within(&frozen.layer);
    // Versions above the engine's marker were left by an interrupted checkpoint.
    let chain = |key: &Bytes| {
        let (chain, value_len) = history::chain_and_value_len_at(engine, key, newest)?;
        replaced += value_len.filter(|len| *len >= FILE_VALUE_BYTES_MIN as u64).unwrap_or(0);
        Ok(chain)
    };
    let file_refs = value_writer.file(frozen.layer.long_values(), budget)?;
    let mut writer = BatchWriter::new(|batch| budget.commit(engine, batch, Placement::Appended));
    let pointers = write_records(&mut writer, &frozen.layer, level, chain, &file_refs)?;
    let bytes = writer.bytes + value_writer.changes.added() as usize;
    let mut writer = BatchWriter::new(|batch| budget.commit(engine, batch, Placement::Scattered));
    write_pointers(&mut writer, pointers)?;
    Ok((bytes + writer.bytes, value_writer.changes, replaced))
}

/// Why a layer was not written completely.
#[derive(Debug, thiserror::Error)]
pub(super) enum LayerError {
    /// The disk failed, or holds corrupt data.
    #[error(transparent)]
    Engine(#[from] Error),
    /// A record has the id of another, or follows a newer version of its key.
    #[error("revision {revision} of {} is not newer than the previous revision", key.escape_ascii())]
    NotNewer { key: Bytes, revision: Revision },
}

impl From<LayerError> for Error {
    fn from(error: LayerError) -> Self {
        match error {
            LayerError::Engine(error) => error,
            LayerError::NotNewer { .. } => Error::Damaged(error.to_string()),
        }
    }
}

/// Writes the records of a layer whose long values are in `file_refs`. `chain` returns the existing version chain of a
/// key, and is called once per key. Returns the new pointers by key. Write them after the records, so that a visible
/// pointer never refers to a missing record.
fn write_records<'a>(
    writer: &mut BatchWriter<impl FnMut(Batch) -> Result<(), Error>>,
    layer: &'a Layer,
    level: Level,
    mut chain: impl FnMut(&Bytes) -> Result<VersionChain, Error>,
    file_refs: &BTreeMap<RecordId, FileRef>,
) -> Result<Vec<(&'a Bytes, Vec<u8>)>, LayerError> {
    let mut rows = Vec::with_capacity(layer.len());
    let mut pointers = Vec::new();
    for (key, versions) in layer.iter() {
        let mut chain = chain(key)?;
        for version in versions.as_slice() {
            let record_id = version.record_id();
            rows.push(RecordRow::append_to(&mut chain, record_id, key, &version.change, file_refs.get(&record_id))?);
        }
        pointers.push((key, encode_pointer(&versions.newest().change, chain, level)));
    }
    write_rows(writer, rows)?;
    Ok(pointers)
}

/// A record that is ready to be encoded.
pub(super) struct RecordRow<'a> {
    record_id: RecordId,
    key: &'a Bytes,
    change: &'a Change,
    links: VersionLinks,
    /// The location of its value, if that is in a file.
    file_ref: Option<&'a FileRef>,
}

impl<'a> RecordRow<'a> {
    /// Adds a record to the version chain of its key.
    pub(super) fn append_to(
        chain: &mut VersionChain,
        record_id: RecordId,
        key: &'a Bytes,
        change: &'a Change,
        file_ref: Option<&'a FileRef>,
    ) -> Result<Self, LayerError> {
        if chain.newest().is_some_and(|newest| newest.revision >= record_id.revision) {
            return Err(LayerError::NotNewer { key: key.clone(), revision: record_id.revision });
        }
        Ok(Self { record_id, key, change, links: chain.append(record_id), file_ref })
    }
}

/// Writes records in the order of their ids, after the parts of their values.
pub(super) fn write_rows(
    writer: &mut BatchWriter<impl FnMut(Batch) -> Result<(), Error>>,
    mut rows: Vec<RecordRow<'_>>,
) -> Result<(), LayerError> {
    rows.sort_unstable_by_key(|row| row.record_id);
    if let Some(duplicates) = rows.windows(2).find(|pair| pair[0].record_id == pair[1].record_id) {
        let RecordRow { record_id, key, .. } = duplicates[1];
        return Err(LayerError::NotNewer { key: key.clone(), revision: record_id.revision });
    }
    for row in rows.iter().filter(|row| row.file_ref.is_none()) {
        for (part, bytes) in (0..).zip(parts(row.key, row.change)) {
            writer.put(StorageKey::Part { record_id: row.record_id, part }, bytes)?;
        }
    }
    for RecordRow { record_id, key, change, links, file_ref } in rows {
        let record = match file_ref {
            Some(file_ref) => encode_with_file_ref(key, change, links, *file_ref),
            None => encode_record(key, change, links),
        };
        writer.put(StorageKey::Record(record_id), Bytes::from(record))?;
    }
    Ok(writer.commit()?)
}

/// Writes pointers in separate batches. They must be sorted by key.
pub(super) fn write_pointers(
    writer: &mut BatchWriter<impl FnMut(Batch) -> Result<(), Error>>,
    pointers: impl IntoIterator<Item = (impl AsRef<[u8]>, Vec<u8>)>,
) -> Result<(), Error> {
    for (key, pointer) in pointers {
        writer.put(StorageKey::Latest { key: key.as_ref() }, Bytes::from(pointer))?;
    }
    writer.commit()
}

/// Collects writes into batches.
pub(super) struct BatchWriter<C> {
    commit: C,
    batch: Batch,
    batch_bytes: usize,
    bytes: usize,
}

impl<C: FnMut(Batch) -> Result<(), Error>> BatchWriter<C> {
    /// Gives full batches to `commit`, in their order.
    pub(in crate::state) fn new(commit: C) -> Self {
        Self { commit, batch: Batch::new(), batch_bytes: 0, bytes: 0 }
    }

    /// Adds a put, and commits the batch if it is full.
    pub(in crate::state) fn put(&mut self, key: StorageKey<'_>, value: Bytes) -> Result<(), Error> {
        self.write(Write::Put(Bytes::from(key.encode()), value))
    }

    /// As [`Self::put`], for any write.
    pub(in crate::state) fn write(&mut self, write: Write) -> Result<(), Error> {
        if let Write::Put(key, value) = &write {
            self.batch_bytes += key.len() + value.len();
        }
        self.batch.push(write);
        if self.batch.len() >= BATCH_WRITES_MAX || self.batch_bytes >= BATCH_BYTES_MAX { self.commit() } else { Ok(()) }
    }

    /// Commits the remaining writes.
    pub(in crate::state) fn commit(&mut self) -> Result<(), Error> {
        self.bytes += std::mem::take(&mut self.batch_bytes);
        let capacity = self.batch.len();
        match std::mem::replace(&mut self.batch, Batch::with_capacity(capacity)) {
            batch if batch.is_empty() => Ok(()),
            batch => (self.commit)(batch),
        }
    }

    /// Commits the remaining writes, then the marker in one batch with `extra_writes`. Returns the total bytes written.
    pub(super) fn put_marker(
        mut self,
        applied: &Applied,
        extra_writes: impl Iterator<Item = Write>,
    ) -> Result<usize, Error> {
        self.commit()?;
        self.batch.extend(extra_writes);
        self.put(StorageKey::Applied, Bytes::from(applied.encode()))?;
        self.commit()?;
        Ok(self.bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::{StateConfig, StateMachine};
    use crate::storage::MemoryEngine;
    use crate::types::{LogIndex, LogPosition};

    #[test]
    #[should_panic(expected = "back from index Some(7) to Some(6)")]
    fn a_checkpoint_never_moves_the_marker_back() {
        let mut machine = StateMachine::open(Arc::new(MemoryEngine::new()), StateConfig::default()).unwrap();
        for index in [7, 7, 6] {
            machine.apply_blank(LogPosition { index: LogIndex::new(index), ..LogPosition::default() });
            machine.publish();
            machine.checkpointer().run().unwrap();
        }
    }
}
