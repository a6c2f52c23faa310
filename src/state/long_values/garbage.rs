//! Garbage collection of value files: removes empty files, and moves the live values out of the emptiest ones.

use bytes::Bytes;

use super::UsageDeltas;
use crate::state::reader::StateReader;
use crate::state::rows::{decode_file_ref, relocate};
use crate::state::schema::{StorageKey, decode_owner};
use crate::state::store::Store;
use crate::storage::{Engine, Error, Location, ValueOwner, Values, Write};
use crate::types::Revision;

/// The most values examined, and bytes moved, in one step. The last value may exceed the byte limit. Each value may add
/// a file's usage record to the batch.
const STEP_VALUES: usize = if cfg!(test) { 3 } else { 250 };
const STEP_BYTES: u64 = 8 * 1024 * 1024;

impl StateReader {
    /// Sets how much garbage the value files may hold together, in percent of their live bytes. With `None`, each file
    /// is collected once it is less than half live.
    pub(crate) fn set_garbage_budget(&self, percent: Option<u64>) {
        self.store.compaction.lock().files.budget_percent = percent;
        self.store.wake();
    }

    /// Once files of this many bytes have been removed, only files that are less than half live are collected.
    pub(crate) fn limit_garbage_collection(&self, removable_bytes: Option<u64>) {
        self.store.compaction.lock().files.removable_bytes = removable_bytes;
        self.store.wake();
    }

    /// Whether the bytes of [`Self::limit_garbage_collection`] are used up.
    pub(crate) fn is_garbage_collection_limited(&self) -> bool {
        self.store.compaction.lock().files.is_limited()
    }
}

impl Store {
    fn refresh_linked_files(&self) -> Result<(), Error> {
        let linked = self.engine.values().map(Values::linked).transpose()?.unwrap_or_default();
        let files = &mut self.compaction.lock().files;
        files.linked = linked;
        *self.log_only_bytes.lock() = files.log_only_bytes();
        Ok(())
    }

    /// Flushes the engine, then removes the files without live bytes, which nothing on disk refers to any more. The
    /// caller holds the `durable` lock.
    pub(in crate::state) fn flush(&self) -> Result<(), Error> {
        self.engine.flush()?;
        let empty = self.compaction.lock().files.take_empty();
        if let Some(values) = self.engine.values() {
            empty.into_iter().try_for_each(|file| values.remove(file))?;
        }
        self.refresh_linked_files()
    }

    /// Moves a few values out of a file with much garbage. `durable` is the revision of the engine's marker, whose
    /// lock the caller holds. Returns `false` if its live values exceed `bytes_max`: moving only some frees nothing.
    pub(in crate::state) fn collect_file_garbage(
        &self,
        durable: Revision,
        values_max: usize,
        bytes_max: u64,
    ) -> Result<bool, Error> {
        if std::mem::take(&mut self.signal.lock().is_link_check_due) {
            self.refresh_linked_files()?;
        }
        let engine = &*self.engine;
        let (file, from) = {
            let compaction = self.compaction.lock();
            let Some(file) = compaction.files.next_to_collect(bytes_max) else {
                return Ok(compaction.files.collectable().next().is_none());
            };
            (file, compaction.files.walk.filter(|walk| walk.0 == file).map_or(0, |walk| walk.1))
        };
        let Some(values) = engine.values() else { return Ok(true) };
        let (mut next, mut found, mut moved, mut bytes) = (from, Vec::new(), Vec::new(), 0);
        let listed = values.list(file, from, STEP_VALUES.min(values_max))?;
        for (owner, location) in &listed {
            if bytes >= STEP_BYTES {
                break;
            }
            if let Some((key, body)) = record_at(engine, owner, *location, durable)? {
                let value = values.read(owner, *location)?;
                let value = value.ok_or_else(|| Error::Damaged(format!("value file {file} is missing")))?;
                bytes += location.stored_bytes();
                moved.push((*owner, value));
                found.push((key, body, *location));
            }
            next = location.end();
        }
        let added = if moved.is_empty() { Vec::new() } else { values.append(&moved)? };
        let mut changes = UsageDeltas::default();
        added.iter().for_each(|location| changes.add(location));
        found.iter().for_each(|(.., location)| changes.free(location));
        let rows = found.into_iter().zip(&added);
        let rows = rows.map(|((key, body, _), location)| Ok::<_, Error>(Write::Put(key, relocate(&body, *location)?)));
        let mut batch = rows.collect::<Result<Vec<_>, _>>()?;
        let usage = self.compaction.lock().files.with(&changes)?;
        if !batch.is_empty() {
            batch.extend(usage.rows());
            engine.commit(batch)?;
        }
        let mut compaction = self.compaction.lock();
        let files = &mut compaction.files;
        files.note(usage);
        files.walk = Some((file, next));
        let left = files.files.get(&file).map_or(0, |used| used.live);
        if listed.is_empty() && left > 0 {
            return Err(Error::Damaged(format!("{left} live bytes are missing from value file {file}")));
        }
        Ok(true)
    }
}

/// The row of the record whose value is at `location`. `None` if the record is gone, or is above the marker and will be
/// rewritten by a replay.
fn record_at(
    engine: &dyn Engine,
    owner: &ValueOwner,
    location: Location,
    durable: Revision,
) -> Result<Option<(Bytes, Bytes)>, Error> {
    let record_id = decode_owner(*owner);
    if record_id.revision > durable {
        return Ok(None);
    }
    let key = Bytes::from(StorageKey::Record(record_id).encode());
    let Some(body) = engine.get(&key)? else { return Ok(None) };
    let is_referenced = decode_file_ref(&body)?.is_some_and(|file_ref| file_ref.location == location);
    Ok(is_referenced.then_some((key, body)))
}
