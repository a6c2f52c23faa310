//! Value files: storage, usage accounting and garbage collection of long values.
//!
//! From [`Level::VALUE_FILES`] on, a checkpoint writes long values to separate files (`storage::Values`), and records
//! hold their locations. The engine stores each file's live bytes. Additions are written with the checkpoint's marker,
//! and freed bytes with compaction's removals. A crash therefore leaves at most values that are neither referenced nor
//! counted.
//!
//! A file without live bytes is removed after the next flush. The live values of the file with the most garbage are
//! moved, a few at a time; a reader with the old location finds the new one in the record (`history`). From
//! [`Level::LINKED_VALUES`] on, a log chunk can serve as a value file; everything in it except its long values is
//! garbage.
//!
//! Every record that the marker covers has its complete value, even after a power loss. The counts are exact, so a file
//! that still has live bytes after all its values were moved is corrupt.

mod garbage;
pub(in crate::state) mod repair;

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::disk_budget::DiskBudget;
use crate::state::level::Level;
use crate::state::mvcc::overlay::LongValue;
use crate::state::mvcc::rows::FileRef;
use crate::state::mvcc::schema::{StorageKey, decode_file_key, owner, rows_between};
use crate::state::mvcc::version_chain::RecordId;
use crate::storage::{
    BATCH_OPERATIONS_MAX, Engine, Error, LinkedFile, Location, LoggedValue, ValueOwner, Values, Write,
};

/// The most log chunks that one checkpoint links as value files. Each adds a usage row to the applied marker's batch.
const LINKED_CHUNKS_MAX: usize = BATCH_OPERATIONS_MAX / 2;

/// The most bytes that a file stores beside a value, with encryption.
pub(super) const VALUE_OVERHEAD_BYTES: u64 = 128;

/// The format byte of a file's usage record.
const USAGE_FORMAT: u8 = 1;

/// Garbage is collected from a file only if that frees this many bytes, because it costs a flush.
const WASTE_BYTES_MIN: u64 = if cfg!(test) { 1 } else { 1024 * 1024 };

/// On a nearly full disk, it is enough to free the allowed garbage divided by this.
const WASTE_DIVISOR: u64 = 64;

/// Garbage collection is urgent once it could free this much, and the live bytes divided by [`URGENT_WASTE_DIVISOR`].
const URGENT_WASTE_BYTES_MIN: u64 = if cfg!(test) { 1024 } else { 256 * 1024 * 1024 };
const URGENT_WASTE_DIVISOR: u64 = 4;

/// With a garbage budget, it is urgent once the budget is exceeded by the live bytes divided by this.
const URGENT_EXCESS_DIVISOR: u64 = 64;

/// Within the budget, a file is collected only if its garbage exceeds this percentage of its live bytes.
const CHEAP_GARBAGE_PERCENT: u64 = 700;

/// Files that exceed their budget may grow by the budget divided by this, and by at least the minimum, before writes
/// slow down. The minimum covers a checkpoint and the values of one file.
const OVERRUN_DIVISOR: u64 = 16;
const OVERRUN_BYTES_MIN: u64 = if cfg!(test) { 1024 * 1024 } else { 96 * 1024 * 1024 };

/// The compaction debt may reach the garbage budget divided by this, and at least the minimum. The rest counts as overrun.
const DEBT_DIVISOR: u64 = 8;
const DEBT_BYTES_MIN: u64 = if cfg!(test) { 1024 * 1024 } else { 256 * 1024 * 1024 };

/// What writes of this many bytes add to the overrun or the compaction debt. The surcharge repays a backlog that these
/// counts lack, as after a catch-up. Under full load, it would otherwise stay for good.
pub(super) fn with_surcharge(bytes: u64) -> u64 {
    bytes + bytes / 2
}

/// The usage of one value file.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
struct FileUsage {
    /// The bytes of values that a record refers to.
    live: u64,
    /// A lower bound of the file's length.
    bytes: u64,
}

impl FileUsage {
    fn row(self, file: u64) -> Write {
        let key = Bytes::from(StorageKey::ValueFile(file).encode());
        if self.live == 0 {
            return Write::Delete(key);
        }
        let row = postcard::serialize_with_flavor(&self, vec![USAGE_FORMAT]);
        Write::Put(key, row.expect("plain data is always serialized").into())
    }

    fn decode(row: &[u8]) -> Result<Self, Error> {
        let decoded = row.strip_prefix(&[USAGE_FORMAT]).and_then(|body| postcard::from_bytes(body).ok());
        decoded.ok_or_else(|| Error::Damaged(format!("the usage record of a value file: {}", row.escape_ascii())))
    }
}

/// The change in one file's usage.
#[derive(Debug, Clone, Copy, Default)]
struct FileDelta {
    added: u64,
    freed: u64,
    /// The end offset of the last value added.
    end: u64,
}

/// Changes in usage, by file number.
#[derive(Debug, Default)]
pub(super) struct UsageDeltas(BTreeMap<u64, FileDelta>);

impl UsageDeltas {
    /// Counts a value that a record now refers to.
    pub(in crate::state) fn add(&mut self, at: &Location) {
        let change = self.0.entry(at.file).or_default();
        change.added += at.stored_bytes();
        change.end = change.end.max(at.end());
    }

    /// Counts a value that no record refers to any more.
    pub(super) fn free(&mut self, at: &Location) {
        self.0.entry(at.file).or_default().freed += at.stored_bytes();
    }

    /// How many files change.
    pub(in crate::state) fn len(&self) -> usize {
        self.0.len()
    }

    pub(in crate::state) fn freed(&self) -> u64 {
        self.0.values().map(|change| change.freed).sum()
    }

    /// The bytes that are added.
    pub(in crate::state) fn added(&self) -> u64 {
        self.0.values().map(|change| change.added).sum()
    }
}

/// The usage of the affected files after a change.
#[derive(Debug, Default)]
pub(super) struct UpdatedUsage(BTreeMap<u64, FileUsage>);

impl UpdatedUsage {
    /// The engine writes that store the updated usage.
    pub(in crate::state) fn rows(&self) -> impl Iterator<Item = Write> + use<'_> {
        self.0.iter().map(|(file, used)| used.row(*file))
    }
}

/// Where the search for the live values of a file continues.
#[derive(Debug, Clone, Copy)]
enum Cursor {
    /// At this offset of the file.
    Offset(u64),
    /// At this record, because a header in the file is corrupt. That search reads all records.
    Record(RecordId),
}

/// How much garbage the value files may hold, and how much of it may be collected.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct GarbageLimits {
    /// The garbage that all files together may hold, in percent of the live bytes. Without it, each file is collected
    /// once it is less than half live.
    pub(crate) percent: Option<u64>,
    /// The garbage for which the disk has space, in bytes.
    pub(crate) bytes_max: Option<u64>,
    /// Once files of this many bytes have been removed, only files that are less than half live are collected, and none
    /// up to `last_in_snapshot`.
    pub(crate) removable_bytes: Option<u64>,
    /// A snapshot links the files up to this one, so collecting them frees nothing until it is replaced.
    pub(crate) last_in_snapshot: Option<u64>,
}

/// The usage of all value files, as stored in the engine. Only the holder of the store's `durable` lock changes it.
#[derive(Debug, Default)]
pub(in crate::state) struct FileTable {
    files: BTreeMap<u64, FileUsage>,
    /// The file whose garbage is being collected, and how far.
    walk: Option<(u64, Cursor)>,
    /// The files that are log chunks, at the last check. The log extends and unlinks them without notice.
    linked: BTreeMap<u64, LinkedFile>,
    limits: GarbageLimits,
    /// The files that can't be collected for now, because a live value in them is corrupt.
    pub(in crate::state) corrupt: BTreeSet<u64>,
    /// The compaction debt that the engine has.
    stored_debt: u64,
    /// How much the files have grown while they exceeded that budget. Deletes add garbage but no overrun.
    overrun_bytes: u64,
    /// The bytes of values that were replaced since compaction last had no work, less those that it has freed. It also
    /// grows while a snapshot holds compaction back.
    pub(super) compaction_debt: u64,
}

impl FileTable {
    /// Reads the usage from an engine. A file that is shorter than its recorded length is corrupt.
    pub(in crate::state) fn open(engine: &dyn Engine) -> Result<Self, Error> {
        let Some(values) = engine.values() else { return Ok(Self::default()) };
        // A file without a usage row was left by an interrupted checkpoint, and has no live bytes.
        let lengths = values.files()?.into_iter();
        let mut files: BTreeMap<u64, FileUsage> =
            lengths.map(|(file, bytes)| (file, FileUsage { live: 0, bytes })).collect();
        let rows = rows_between(engine, StorageKey::ValueFile(0), StorageKey::ValueFile(u64::MAX))?;
        let linked = values.linked()?;
        for (key, row) in rows {
            let file = decode_file_key(&key)?;
            let FileUsage { live, bytes } = FileUsage::decode(&row)?;
            let Some(found) = files.get_mut(&file).filter(|found| found.bytes >= bytes) else {
                return Err(Error::Damaged(format!("value file {file} is missing, or shorter than {bytes} bytes")));
            };
            // The rest of a linked chunk belongs to the log, so only the recorded length counts here.
            *found = FileUsage { live, bytes: if linked.contains_key(&file) { bytes } else { found.bytes } };
        }
        let debt = engine.get(&StorageKey::CompactionDebt.encode())?;
        let debt = debt.and_then(|row| postcard::from_bytes(row.strip_prefix(&[USAGE_FORMAT])?).ok()).unwrap_or(0);
        Ok(Self { files, linked, compaction_debt: debt, stored_debt: debt, ..Self::default() })
    }

    /// The write that keeps a changed compaction debt across a restart, if it is urgent or large for this disk.
    pub(super) fn debt_row(&mut self) -> Option<Write> {
        let by_space = self.limits.bytes_max.map_or(u64::MAX, |bytes| bytes / WASTE_DIVISOR);
        let is_kept = self.compaction_debt > by_space.min(DEBT_BYTES_MIN / 2);
        let debt = if is_kept { self.compaction_debt } else { 0 };
        let key = StorageKey::CompactionDebt.encode().into();
        match debt {
            _ if std::mem::replace(&mut self.stored_debt, debt) == debt => None,
            0 => Some(Write::Delete(key)),
            _ => Some(Write::Put(key, postcard::serialize_with_flavor(&debt, vec![USAGE_FORMAT]).ok()?.into())),
        }
    }

    /// The usage after these changes.
    pub(super) fn with(&self, UsageDeltas(changes): &UsageDeltas) -> Result<UpdatedUsage, Error> {
        let changed = changes.iter().map(|(file, change)| {
            let used = self.files.get(file).copied().unwrap_or_default();
            let live = (used.live + change.added).checked_sub(change.freed);
            let live = live.ok_or_else(|| {
                Error::Damaged(format!("value file {file} has fewer live bytes than are being freed"))
            })?;
            Ok::<_, Error>((*file, FileUsage { live, bytes: used.bytes.max(change.end) }))
        });
        changed.collect::<Result<_, _>>().map(UpdatedUsage)
    }

    /// Records usage that was committed to the engine.
    pub(super) fn note(&mut self, UpdatedUsage(usage): UpdatedUsage) {
        for (file, used) in usage {
            let before = self.files.insert(file, used).unwrap_or_default();
            self.overrun_bytes += used.bytes.saturating_sub(before.bytes);
        }
        self.overrun_bytes = self.budget().map_or(0, |percent| self.excess_bytes(percent).min(self.overrun_bytes));
    }

    /// Like [`Self::note`], for a checkpoint that has added `bytes` of values.
    pub(super) fn note_written(&mut self, usage: UpdatedUsage, bytes: u64) {
        self.overrun_bytes += with_surcharge(bytes) - bytes;
        self.note(usage);
    }

    /// By how many percent the files have outgrown their allowed overrun. Above zero, writes should slow down.
    pub(in crate::state) fn garbage_lag_percent(&self) -> u32 {
        let may_lag = self.overrun_bytes > OVERRUN_BYTES_MIN || self.compaction_debt > DEBT_BYTES_MIN;
        let Some(percent) = may_lag.then(|| self.budget()).flatten() else { return 0 };
        let budget = self.live_bytes() * percent / 100;
        let excess_debt = self.compaction_debt.saturating_sub(DEBT_BYTES_MIN.max(budget / DEBT_DIVISOR));
        let allowed = OVERRUN_BYTES_MIN.max(budget / OVERRUN_DIVISOR);
        u32::try_from((self.overrun_bytes + excess_debt).saturating_sub(allowed) * 100 / allowed).unwrap_or(u32::MAX)
    }

    /// Whether compaction must not pause, because its debt could soon slow writes down.
    pub(super) fn is_compaction_urgent(&self) -> bool {
        self.compaction_debt > DEBT_BYTES_MIN / 2 && self.budget().is_some()
    }

    /// The garbage budget in percent of the live bytes, lowered to what the disk has space for. It is never zero,
    /// because the preamble of a file counts as garbage.
    fn budget(&self) -> Option<u64> {
        let by_space = self.limits.bytes_max.map(|bytes| (bytes.saturating_mul(100) / self.live_bytes().max(1)).max(1));
        by_space.filter(|percent| *percent < self.limits.percent.unwrap_or(100)).or(self.limits.percent)
    }

    /// The bytes of all values that a record refers to.
    pub(in crate::state) fn live_bytes(&self) -> u64 {
        self.files.values().map(|used| used.live).sum()
    }

    /// The files with live values, newest first.
    pub(in crate::state) fn live_files(&self) -> Vec<u64> {
        self.files.iter().rev().filter(|(_, used)| used.live > 0).map(|(file, _)| *file).collect()
    }

    /// Whether a file can be removed, or has garbage to collect.
    pub(super) fn has_work(&self) -> bool {
        self.has_empty() || self.collectable().next().is_some()
    }

    /// Whether a file can be removed after the next flush.
    pub(super) fn has_empty(&self) -> bool {
        self.files.values().any(|used| used.live == 0)
    }

    fn take_empty(&mut self) -> Vec<u64> {
        let empty: BTreeMap<_, _>;
        (empty, self.files) = std::mem::take(&mut self.files).into_iter().partition(|(_, used)| used.live == 0);
        let freed = empty.values().map(|used| used.bytes).sum();
        self.overrun_bytes = self.overrun_bytes.saturating_sub(freed);
        self.limits.removable_bytes = self.limits.removable_bytes.map(|bytes| bytes.saturating_sub(freed));
        empty.into_keys().collect()
    }

    /// The number, live bytes and garbage bytes of each file with garbage. Files that the log still uses are excluded,
    /// because moving their values would free nothing.
    fn with_garbage(&self) -> impl Iterator<Item = (u64, u64, u64)> {
        let waste_min = self.limits.bytes_max.map_or(u64::MAX, |bytes| bytes / WASTE_DIVISOR).clamp(1, WASTE_BYTES_MIN);
        self.files.iter().filter_map(move |(file, used)| {
            let own =
                self.linked.get(file).map_or(used.bytes, |linked| if linked.is_shared { 0 } else { linked.bytes });
            let waste = own.saturating_sub(used.live);
            (used.live > 0 && waste >= waste_min && !self.corrupt.contains(file)).then_some((*file, used.live, waste))
        })
    }

    /// The garbage beyond a budget, in bytes.
    fn excess_bytes(&self, budget_percent: u64) -> u64 {
        let waste: u64 = self.with_garbage().map(|(.., waste)| waste).sum();
        waste.saturating_sub(self.live_bytes() * budget_percent / 100)
    }

    /// The files of [`Self::with_garbage`] that are due for collection.
    fn collectable(&self) -> impl Iterator<Item = (u64, u64, u64)> {
        let percent = match self.budget() {
            None => 100,
            Some(percent) if self.excess_bytes(percent) > 0 => percent,
            Some(_) => CHEAP_GARBAGE_PERCENT,
        };
        // Collecting a file that is less than half live saves space even before its old copy is gone.
        let percent = if self.is_limited() { percent.max(100) } else { percent };
        let last_paused = self.limits.last_in_snapshot.filter(|_| self.is_limited());
        self.with_garbage().filter(move |(file, live, waste)| Some(*file) > last_paused && waste * 100 > live * percent)
    }

    fn is_limited(&self) -> bool {
        self.limits.removable_bytes == Some(0)
    }

    /// Whether collection is urgent, and its next file has at most `bytes_max` to move.
    pub(super) fn has_urgent_file(&self, bytes_max: u64) -> bool {
        self.is_collection_urgent() && self.next_to_collect(bytes_max).is_some()
    }

    /// The collectable file that frees the most for each byte moved, among those with at most `bytes_max` to move.
    fn next_to_collect(&self, bytes_max: u64) -> Option<u64> {
        let fitting = self.collectable().filter(|(_, live, _)| *live <= bytes_max);
        // A search of all records would start again after another file.
        let searched = self.walk.filter(|(_, cursor)| matches!(cursor, Cursor::Record(_))).map(|(file, _)| file);
        fitting
            .min_by_key(|(file, live, waste)| (Some(*file) != searched, (u128::from(*live) << 64) / u128::from(*waste)))
            .map(|(file, ..)| file)
    }

    /// Whether so much garbage waits that its collection must neither pause nor wait for the engine to shrink.
    pub(super) fn is_collection_urgent(&self) -> bool {
        if let Some(percent) = self.budget() {
            return self.excess_bytes(percent) > self.live_bytes() / URGENT_EXCESS_DIVISOR;
        }
        let waste: u64 = self.collectable().map(|(.., waste)| waste).sum();
        waste > URGENT_WASTE_BYTES_MIN.max(self.live_bytes() / URGENT_WASTE_DIVISOR)
    }

    /// The bytes in these files that only the log needs; `None` if the log shares no file.
    pub(in crate::state) fn log_only_bytes(&self) -> Option<u64> {
        let shared = self.linked.iter().filter(|(_, linked)| linked.is_shared);
        let live = |file| self.files.get(file).map_or(0, |used| used.live);
        shared.map(|(file, linked)| linked.bytes.saturating_sub(live(file))).reduce(|sum, bytes| sum + bytes)
    }
}

/// Writes long values to files before their records go to the engine.
pub(super) struct ValueWriter<'a> {
    values: Option<&'a dyn Values>,
    /// The usage added so far.
    pub(in crate::state) changes: UsageDeltas,
}

impl<'a> ValueWriter<'a> {
    pub(in crate::state) fn new(engine: &'a dyn Engine, level: Level) -> Self {
        let values = engine.values().filter(|_| level >= Level::VALUE_FILES);
        Self { values, changes: UsageDeltas::default() }
    }

    /// Writes values and returns their locations.
    pub(in crate::state) fn file(
        &mut self,
        long: &[LongValue],
        budget: &mut DiskBudget<'_>,
    ) -> Result<BTreeMap<RecordId, FileRef>, Error> {
        let Some(values) = self.values.filter(|_| !long.is_empty()) else { return Ok(BTreeMap::new()) };
        let mut file_refs = link(values, long)?;
        let rest: Vec<_> = long.iter().filter(|long| !file_refs.contains_key(&long.record_id)).collect();
        budget.take(rest.iter().map(|long| long.value.len() as u64 + VALUE_OVERHEAD_BYTES).sum())?;
        let owned: Vec<_> = rest.iter().map(|long| (owner(long.record_id), long.value.clone())).collect();
        file_refs.extend(rest.into_iter().zip(values.append(&owned)?).map(file_ref_at));
        file_refs.values().for_each(|file_ref| self.changes.add(&file_ref.location));
        Ok(file_refs)
    }

    /// Writes values that are not in the log, and returns their locations in order. Returns none if this state has no
    /// value files.
    pub(in crate::state) fn append(&mut self, long: &[(ValueOwner, Bytes)]) -> Result<Vec<Location>, Error> {
        let Some(values) = self.values.filter(|_| !long.is_empty()) else { return Ok(Vec::new()) };
        let locations = values.append(long)?;
        locations.iter().for_each(|location| self.changes.add(location));
        Ok(locations)
    }
}

fn file_ref_at((long, location): (&LongValue, Location)) -> (RecordId, FileRef) {
    (long.record_id, FileRef { location, hash: long.hash })
}

/// Links as many values as possible in the log's chunks instead of copying them.
fn link(values: &dyn Values, long: &[LongValue]) -> Result<BTreeMap<RecordId, FileRef>, Error> {
    let mut logged: Vec<_> = long.iter().filter_map(|long| Some((long, long.origin.as_ref()?))).collect();
    logged.sort_unstable_by_key(|(_, origin)| (origin.chunk.start, origin.offset));
    let mut file_refs = BTreeMap::new();
    for run in logged.chunk_by(|one, next| one.1.chunk.start == next.1.chunk.start).take(LINKED_CHUNKS_MAX) {
        let offered = run.iter().map(|(long, origin)| LoggedValue {
            owner: owner(long.record_id),
            value: &long.value,
            offset: origin.offset,
        });
        let locations = values.link(&run[0].1.chunk, &offered.collect::<Vec<_>>())?;
        file_refs.extend(run.iter().map(|(long, _)| *long).zip(locations).map(file_ref_at));
    }
    Ok(file_refs)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Updates all values uniformly, five times on average. Returns the peak size of the files in percent of the live
    /// bytes, and the bytes moved in percent of the bytes updated.
    fn cost_of_updates(budget_percent: Option<u64>) -> (u64, u64) {
        const FILES: u64 = 100;
        const BYTES: u64 = 1 << 20;
        let full = |bytes| FileUsage { live: bytes, bytes };
        let files = (0..FILES).map(|file| (file, full(BYTES))).collect();
        let mut table = FileTable {
            files,
            limits: GarbageLimits { percent: budget_percent, ..GarbageLimits::default() },
            ..FileTable::default()
        };
        let mut peak = 0;
        let mut moved = 0;
        for file in FILES..6 * FILES {
            table.files.values_mut().for_each(|used| used.live -= used.live / FILES);
            let mut appended = BYTES;
            table.files.insert(file, full(appended));
            while let Some(collected) = table.next_to_collect(u64::MAX) {
                appended += table.files.remove(&collected).unwrap().live;
                table.files.insert(file, full(appended));
            }
            moved += appended - BYTES;
            peak = table.files.values().map(|used| used.bytes).sum::<u64>().max(peak);
        }
        (peak * 100 / (FILES * BYTES), moved * 100 / (5 * FILES * BYTES))
    }

    #[test]
    fn collection_lags_only_while_files_grow_beyond_their_budget() {
        let mut table = FileTable {
            limits: GarbageLimits { percent: Some(25), ..GarbageLimits::default() },
            ..FileTable::default()
        };
        // A load, a large delete, two writes, and the removal of a file.
        let lags = [(1, 40, 40), (1, 10, 40), (2, 1, 1), (3, 2, 2), (3, 0, 2)].map(|(file, live, bytes)| {
            table.note(UpdatedUsage([(file, FileUsage { live: live << 20, bytes: bytes << 20 })].into()));
            table.take_empty();
            table.garbage_lag_percent()
        });
        assert_eq!(lags, [0, 0, 0, 200, 0]);
    }

    #[test]
    fn garbage_from_before_a_restart_slows_writes_down_unless_collection_outpaces_them() {
        let lag_if_collection_frees = |freed: u64| {
            let usage = |live: u64, bytes: u64| FileUsage { live: live << 20, bytes: bytes << 20 };
            let files = (0..20).map(|file| (file, usage(0, freed))).chain([(20, usage(10, 200))]);
            let mut old = files.collect::<BTreeMap<_, _>>();
            let mut table = FileTable { files: old.split_off(&20), ..FileTable::default() };
            table.limits.percent = Some(25);
            for (file, emptied) in old {
                table.note_written(UpdatedUsage([(21 + file, usage(2, 2))].into()), 2 << 20);
                table.files.insert(file, emptied);
                table.take_empty();
            }
            table.garbage_lag_percent()
        };
        assert_eq!([2, 3].map(lag_if_collection_frees), [1_900, 0]);
    }

    #[test]
    fn a_garbage_budget_bounds_the_files_and_a_larger_one_moves_fewer_values() {
        let costs = [Some(25), None, Some(75)].map(cost_of_updates);
        assert!(matches!(costs, [(..=125, ..=180), (160.., 80..), (..=175, ..=45)]), "{costs:?}");
    }
}
