//! Rereads all stored records, and checks them against the state hash.
//!
//! The state hash is computed when a record is applied, so it does not change if the stored record changes later. The
//! stored records and those that compaction has removed must still add up to it. The index of internal records is
//! checked here too. The index of user keys is compared between replicas (`slice`), which reads the disk sequentially.
//! A replica without others looks up each record instead.
//!
//! A scrub runs in bounded steps, and bypasses the cache of newest values. It can take hours, so compaction may remove
//! user records between its steps, and reports the hashes of the unread ones.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use xxhash_rust::xxh3::xxh3_128;

use super::compaction::{CompactionHold, UnreadRecords};
use super::slice::{entry_hash, stored_value};
use crate::state::mvcc::history;
use crate::state::mvcc::interval::Interval;
use crate::state::mvcc::record::{Change, VersionedRecord};
use crate::state::mvcc::rows::{ExternalValue, Pointer, ShallowRecord};
use crate::state::mvcc::scan::{ChangeScan, LiveScan};
use crate::state::mvcc::schema::{Applied, StorageKey, owner};
use crate::state::mvcc::store::Store;
use crate::state::mvcc::version_chain::RecordId;
use crate::state::read::reader::StateReader;
use crate::storage::{Engine, Error, Order, VerifiedValues};
use crate::types::Revision;

/// A step ends with the revision that reaches this many records or bytes.
const STEP_RECORDS: u64 = if cfg!(test) { 3 } else { 16_384 };
const STEP_BYTES: u64 = 16 * 1024 * 1024;

/// The index of internal records is not checked above this many keys, which take about 60 bytes of memory each.
const INTERNAL_KEYS_MAX: usize = 1_000_000;

/// The positions of the record spaces in [`Store::spaces`].
const USERS: usize = 0;
const INTERNAL: usize = 1;

/// What one step of a scrub has read.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct ScrubStep {
    pub(crate) records: u64,
    pub(crate) bytes: u64,
    /// Whether everything was read, and found intact.
    pub(crate) is_last: bool,
}

impl ScrubStep {
    fn is_full(&self) -> bool {
        self.records >= STEP_RECORDS || self.bytes >= STEP_BYTES
    }
}

/// Where a scrub continues. Internal records come first, because their old versions pile up while the scrub holds their
/// compaction back.
enum Cursor {
    InternalRecords(Revision),
    InternalIndex(Bytes),
    UserRecords(Revision),
}

/// A scrub of the state at one log position.
pub(crate) struct RecordScrub {
    store: Arc<Store>,
    applied: Arc<Applied>,
    /// Keeps the internal records until they are checked.
    hold: CompactionHold,
    unread: Arc<Mutex<UnreadRecords>>,
    cursor: Cursor,
    checks_index: bool,
    /// The number of live keys, if it was known without reading them.
    keys: Option<u64>,
    /// The user records read so far.
    user_records: u64,
    /// The sum of the hashes of the removed records, and of those read so far.
    hash: u128,
    /// The hash of each live internal record, by the hash of its key; `None` once there are too many.
    internal: Option<BTreeMap<u128, u128>>,
}

impl StateReader {
    /// Starts a scrub of the published state. With `checks_index`, it also looks up every user record. May wait for
    /// the checkpointer.
    pub(crate) fn scrub(&self, checks_index: bool) -> RecordScrub {
        let store = Arc::clone(&self.store);
        // The hold starts before the marker is read, so that compaction can't remove records of that state.
        let (hold, [users, internal]) = CompactionHold::begin_brief(&store);
        let applied = self.applied();
        let unread = hold.track_unread(applied.revision);
        hold.release_before(USERS, Revision::new(u64::MAX));
        let keys = store.users.layers().total.known();
        RecordScrub {
            keys,
            user_records: 0,
            applied,
            unread,
            store,
            hold,
            checks_index,
            cursor: Cursor::InternalRecords(Revision::ZERO),
            hash: users.hash.wrapping_add(internal.hash),
            internal: Some(BTreeMap::new()),
        }
    }

    /// The compaction backlog, in percent of the size at which writes start to wait.
    pub(crate) fn compaction_backlog_percent(&self) -> usize {
        // The serving thread calls this, and must not wait for the checkpointer.
        self.store.compaction.try_lock().map_or(0, |compaction| compaction.backlog_percent())
    }

    /// Makes the next reads of the engine come from the disk. Reads wait meanwhile.
    pub(crate) fn drop_engine_caches(&self) -> Result<(), Error> {
        self.store.engine.drop_caches()
    }
}

impl RecordScrub {
    /// Estimates of the records scrubbed so far, and of the total. Most records of a compacted store precede the
    /// compaction revision, so the revision reached is not enough.
    pub(crate) fn progress(&self) -> (u64, u64) {
        let oldest = self.applied.compacted.get();
        let reached = if let Cursor::UserRecords(next) = self.cursor { next.get() } else { 0 };
        let revisions = self.applied.revision.get().saturating_sub(oldest);
        let total = revisions + self.keys.unwrap_or(0);
        let by_revision = u128::from(reached.saturating_sub(oldest)) * u128::from(total) / u128::from(revisions.max(1));
        let by_count = self.keys.map_or(0, |keys| self.user_records.min(keys));
        (u64::try_from(by_revision).unwrap_or(total).max(by_count).min(total), total)
    }

    /// Whether internal records can't be compacted before further steps.
    pub(crate) fn delays_compaction(&self) -> bool {
        !matches!(self.cursor, Cursor::UserRecords(_))
    }

    /// Checks the next records, and adds their values in files to `verified`. Blocks on the disk. Do not call it after
    /// the last step, or after an error.
    ///
    /// # Errors
    /// [`Error::Damaged`] if the stored state is corrupt; or the local disk failed.
    pub(crate) fn step(&mut self, verified: &mut VerifiedValues) -> Result<ScrubStep, Error> {
        let mut step = ScrubStep::default();
        match &self.cursor {
            Cursor::InternalRecords(from) => {
                let next = self.read_records(INTERNAL, *from, &mut step, verified)?;
                self.cursor = next.map_or(Cursor::InternalIndex(Bytes::new()), Cursor::InternalRecords);
            }
            Cursor::InternalIndex(start) => match self.read_internal_index(start.clone(), &mut step)? {
                Some(next) => self.cursor = Cursor::InternalIndex(next),
                None => {
                    self.hold.release_before(INTERNAL, Revision::new(u64::MAX));
                    self.cursor = Cursor::UserRecords(Revision::ZERO);
                }
            },
            Cursor::UserRecords(from) => {
                let _hold = CompactionHold::begin_brief(&self.store);
                let next = self.read_records(USERS, *from, &mut step, verified)?;
                self.user_records += step.records;
                // Unlocked before the hold ends, which takes the lock of compaction.
                let mut unread = self.unread.lock();
                match next {
                    Some(next) => {
                        unread.revisions = next..=self.applied.revision;
                        self.cursor = Cursor::UserRecords(next);
                    }
                    None if self.hash.wrapping_add(unread.removed_hash) == self.applied.hash => step.is_last = true,
                    None => return Err(Error::Damaged("the stored records do not add up to the state hash".into())),
                }
            }
        }
        Ok(step)
    }

    /// Reads whole revisions of one space. Returns the next revision, if there is one.
    fn read_records(
        &mut self,
        space: usize,
        from: Revision,
        step: &mut ScrubStep,
        verified: &mut VerifiedValues,
    ) -> Result<Option<Revision>, Error> {
        let store = Arc::clone(&self.store);
        let to = if space == USERS { self.applied.revision } else { self.applied.internal.revision() };
        let mut last = from;
        let records = store.spaces()[space];
        for shallow in ChangeScan::new(records, from, to).shallow() {
            let shallow = shallow?;
            if step.is_full() && shallow.record.revision > last {
                return Ok(Some(shallow.record.revision));
            }
            let (record, hash) = read_value(&*records.engine, shallow, verified)?;
            last = record.revision;
            self.hash = self.hash.wrapping_add(hash);
            step.records += 1;
            step.bytes += record.payload_len() as u64;
            if space == INTERNAL {
                self.note_internal(&record);
            } else if self.checks_index {
                self.look_up(&record)?;
            }
        }
        Ok(None)
    }

    /// Checks that a read of a stored record's key, at its revision, finds that record.
    fn look_up(&self, record: &VersionedRecord) -> Result<(), Error> {
        let space = &self.store.users;
        let key = record.key.as_bytes();
        // The pointer of a record in the overlay may not be written yet.
        if space.layers().first().is_some_and(|first| first <= RecordId { revision: record.revision, sub: record.sub })
        {
            return Ok(());
        }
        let found = match space.engine.get(&StorageKey::Latest { key }.encode())? {
            Some(pointer) => Some(space.resolve(key, Pointer::decode(&pointer)?, record.revision, None)?),
            None => None,
        };
        if found.map(|live| live.map(|live| live.meta)) == Some(record.meta()) {
            return Ok(());
        }
        Err(Error::Damaged(format!("the index does not lead to revision {} of {}", record.revision, record.key)))
    }

    fn note_internal(&mut self, record: &VersionedRecord) {
        let Some(live) = &mut self.internal else { return };
        let key = record.key.as_bytes();
        match (&record.change, record.meta()) {
            (Change::Put { value, .. }, Some(meta)) => live.insert(xxh3_128(key), entry_hash(key, meta, value)),
            _ => live.remove(&xxh3_128(key)),
        };
        self.internal.take_if(|live| live.len() > INTERNAL_KEYS_MAX);
    }

    /// Checks that the index leads to the newest version of each internal record. Returns the next key, if there is
    /// one.
    fn read_internal_index(&mut self, start: Bytes, step: &mut ScrubStep) -> Result<Option<Bytes>, Error> {
        let Some(expected) = &mut self.internal else { return Ok(None) };
        let corrupt = || Error::Damaged("the index of internal records does not match the records".into());
        let space = &self.store.internal;
        let at = self.applied.internal.revision();
        let mut scan = LiveScan::over(space, Interval { start, end: None }, at, Order::Ascending, usize::MAX);
        while let Some((key, live)) = scan.next()? {
            if step.is_full() {
                return Ok(Some(key));
            }
            let value = stored_value(space, &key, &live)?;
            if expected.remove(&xxh3_128(&key)) != Some(entry_hash(&key, live.meta, &value)) {
                return Err(corrupt());
            }
            step.records += 1;
            step.bytes += (key.len() + value.len()) as u64;
        }
        if expected.is_empty() { Ok(None) } else { Err(corrupt()) }
    }
}

/// Completes a record whose value is in a file, and returns it with its hash. A value that is being repaired stays
/// empty.
fn read_value(
    engine: &dyn Engine,
    shallow: ShallowRecord,
    verified: &mut VerifiedValues,
) -> Result<(VersionedRecord, u128), Error> {
    let hashed = |record: VersionedRecord| {
        let hash = record.hash();
        (record, hash)
    };
    let Some(file_ref) = shallow.file_ref else { return Ok(hashed(shallow.record)) };
    let read = engine.values().and_then(|values| values.read(&owner(shallow.id()), file_ref.location).transpose());
    let value = match read {
        Some(read) => read.inspect(|_| verified.insert(file_ref.location)),
        // Garbage collection has moved the value. A snapshot may still refer to the old location, which is not
        // verified.
        None => history::external_value(engine, shallow.id(), ExternalValue::File(file_ref)),
    };
    match value {
        Err(error) if error.corrupt_value().is_some() => Ok((shallow.record, file_ref.hash)),
        value => Ok(hashed(shallow.with_value(value?))),
    }
}
