//! Garbage collection of value files: removes empty files, and moves the live values out of the emptiest ones.

use std::ops::Bound::{Excluded, Included};

use bytes::Bytes;

use super::{Cursor, GarbageLimits, UsageDeltas};
use crate::state::mvcc::rows::{decode_file_ref, relocate};
use crate::state::mvcc::schema::{StorageKey, decode_owner, decode_record_key, owner};
use crate::state::mvcc::store::Store;
use crate::state::mvcc::version_chain::RecordId;
use crate::state::read::reader::StateReader;
use crate::storage::{Engine, Error, Location, Order, Scan, ValueOwner, Values, Write};
use crate::types::Revision;

/// The most values examined, and bytes moved, in one step. The last value may exceed the byte limit. Each value may add
/// a file's usage record to the batch.
const STEP_VALUES: usize = if cfg!(test) { 3 } else { 250 };
const STEP_BYTES: u64 = 8 * 1024 * 1024;

impl StateReader {
    pub(crate) fn set_garbage_limits(&self, limits: GarbageLimits) {
        self.store.compaction.lock().files.limits = limits;
        self.store.wake();
    }

    /// The live bytes of all value files, and the bytes that collecting them would free.
    pub(crate) fn live_and_garbage_bytes(&self) -> (u64, u64) {
        let files = &self.store.compaction.lock().files;
        (files.live_bytes(), files.excess_bytes(0))
    }

    /// The bytes of replaced long values by which compaction lags.
    pub(crate) fn compaction_debt_bytes(&self) -> u64 {
        self.store.compaction.lock().files.compaction_debt
    }

    /// Whether the [`GarbageLimits::removable_bytes`] are used up.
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
            (file, compaction.files.walk.filter(|walk| walk.0 == file).map_or(Cursor::Offset(0), |walk| walk.1))
        };
        let Some(values) = engine.values() else { return Ok(true) };
        let mut found = Vec::new();
        let mut moved = Vec::new();
        let mut bytes = 0;
        let limit = STEP_VALUES.min(values_max);
        let Candidates { listed, mut next } = match from {
            Cursor::Offset(offset) => Candidates::in_file(values, file, offset, limit)?,
            Cursor::Record(first) => Candidates::in_records(engine, file, first, durable, limit)?,
        };
        for (owner, location) in &listed {
            if bytes >= STEP_BYTES {
                next = Some(match from {
                    Cursor::Offset(_) => Cursor::Offset(location.offset),
                    Cursor::Record(_) => Cursor::Record(decode_owner(*owner)),
                });
                break;
            }
            if let Some((key, body)) = record_at(engine, owner, *location, durable)? {
                let value = match values.read(owner, *location) {
                    Err(error) if error.corrupt_value().is_some() => {
                        self.compaction.lock().files.corrupt.insert(file);
                        return Ok(true);
                    }
                    value => value?,
                };
                let value = value.ok_or_else(|| Error::Damaged(format!("value file {file} is missing")))?;
                bytes += location.stored_bytes();
                moved.push((*owner, value));
                found.push((key, body, *location));
            }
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
        files.walk = next.map(|next| (file, next));
        let left = files.files.get(&file).map_or(0, |used| used.live);
        if next.is_none() && left > 0 {
            return Err(Error::Damaged(format!("{left} live bytes are missing from value file {file}")));
        }
        Ok(true)
    }
}

/// Some values of a file that may be live.
struct Candidates {
    listed: Vec<(ValueOwner, Location)>,
    /// `None` if there are no more.
    next: Option<Cursor>,
}

impl Candidates {
    fn in_file(values: &dyn Values, file: u64, offset: u64, limit: usize) -> Result<Self, Error> {
        let listed = values.list(file, offset, limit)?;
        // The file still has live values, so an empty list means that their headers were not found.
        let next = listed.last().map_or(Cursor::Record(RecordId::default()), |(_, last)| Cursor::Offset(last.end()));
        Ok(Self { listed, next: Some(next) })
    }

    fn in_records(
        engine: &dyn Engine,
        file: u64,
        first: RecordId,
        durable: Revision,
        limit: usize,
    ) -> Result<Self, Error> {
        let [start, end] = [first, RecordId::first_of(durable.next())].map(|id| StorageKey::Record(id).encode());
        let start = Included(&start[..]);
        let end = Excluded(&end[..]);
        let order = Order::Ascending;
        let mut candidates = Self { listed: Vec::new(), next: None };
        for (key, body) in engine.scan(Scan { start, end, order, limit, bytes_max: usize::MAX })? {
            let id = decode_record_key(&key)?;
            let file_ref = decode_file_ref(&body)?.filter(|file_ref| file_ref.location.file == file);
            candidates.listed.extend(file_ref.map(|file_ref| (owner(id), file_ref.location)));
            candidates.next = Some(Cursor::Record(id.next()));
        }
        Ok(candidates)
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
