//! The free disk space that a node reserves for its own work, so that a nearly full disk rejects writes and is not
//! fatal.
//!
//! The reserve has three parts:
//!
//! - the next checkpoint;
//! - the next snapshot, without which the log can't be purged; or, if that is more, the records that deleting keys adds
//!   until they are compacted;
//! - a margin for compaction, and for the writes that arrive until the other members know ([`margin`]).
//!
//! With several voters, a catch-up must fit too ([`DiskUsage::with_catch_up`]). Its space is kept free for a repair
//! ([`RepairSpace`]).
//!
//! `policy` frees what it can before the reserve is reached. `node::kv::space` rejects writes once no quorum has its
//! reserve. A member in the minority rejects entries and snapshots before it runs out ([`floor`]).

use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

use super::disks::{Disk, LOG, SNAPSHOTS, STATE, disk_of, partial_snapshot_bytes};
use crate::host::{self, DiskSpace};
use crate::state::StateReader;
use crate::types::LogPosition;

/// The margin is the size of the disk divided by this, up to a limit.
const MARGIN_DIVISOR: u64 = 16;
const MARGIN_BYTES_MAX: u64 = 256 * 1024 * 1024;

/// The most free space that `floor` keeps for the log. Below this limit, it keeps a quarter of the margin.
const LOG_FLOOR_BYTES_MAX: u64 = 16 * 1024 * 1024;

/// A checkpoint writes up to this multiple of the overlay, because sled pads its pages and copies them on write.
const CHECKPOINT_TIMES: u64 = 2;

/// Rows take at most this multiple of their size in a snapshot, or of the overlay.
const ROWS_TIMES_MAX: u64 = 8;

/// A member that needs space frees its garbage and its log down to its data divided by this.
const SLACK_DIVISOR: u64 = 8;

pub(super) fn margin(disk: DiskSpace) -> u64 {
    MARGIN_BYTES_MAX.min(disk.size / MARGIN_DIVISOR)
}

/// The free space that snapshots and entries from the leader never take. Taking the last bytes, even for a moment,
/// would fail a write to the log or a checkpoint, and that is fatal.
pub(super) fn floor(disk: DiskSpace, overlay: u64) -> u64 {
    LOG_FLOOR_BYTES_MAX.min(margin(disk) / 4) + overlay * CHECKPOINT_TIMES
}

/// The free space that entries leave while a member applies or compacts them more slowly than they arrive. Its log can
/// be purged only after it was applied and a snapshot has fitted, so a log that took this space would stay for good.
fn lag_reserve(disk: DiskSpace, sizes: DataSizes) -> u64 {
    let lags = sizes.unapplied > 0 || sizes.is_snapshot_postponed;
    if lags { margin(disk) + sizes.unapplied + sizes.next_snapshot } else { 0 }
}

/// The reason for rejecting the leader's data. It never varies: the leader recognizes it, and rate-limits it in its log.
pub(crate) const NO_SPACE: &str = "this member's disk is nearly full; free disk space on it";

pub(crate) fn no_space() -> io::Error {
    io::Error::new(io::ErrorKind::StorageFull, NO_SPACE)
}

/// The sizes of a node's data, in bytes.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct DataSizes {
    /// Includes the value files that only snapshots still link.
    pub(crate) state: u64,
    /// The state without its value files and its free pages.
    pub(crate) rows: u64,
    /// The pages that sled will reuse or release.
    pub(crate) free_pages: u64,
    pub(crate) overlay: u64,
    /// An estimate of the committed log that is not applied yet; zero if that is little.
    pub(crate) unapplied: u64,
    /// Whether the next snapshot waits for compaction, while the log grows on its disk.
    pub(crate) is_snapshot_postponed: bool,
    /// An upper estimate of the next snapshot's size.
    pub(crate) next_snapshot: u64,
    /// The live bytes of the value files.
    pub(crate) values: u64,
    /// Whether snapshots only refer to those values.
    pub(crate) is_sharing: bool,
    /// See [`DiskReport::is_freeing`].
    pub(crate) is_freeing: bool,
}

/// One disk of a node, with what the node has stored and reserved on it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct DiskUsage {
    pub(crate) space: DiskSpace,
    pub(crate) reserve: u64,
}

impl DiskUsage {
    /// A disk with the reserve for checkpoints, snapshots and deletes.
    pub(super) fn of(disk: &Disk, sizes: DataSizes) -> Self {
        let on = |part, bytes| if disk.parts.contains(&part) { bytes } else { 0 };
        // Deleting every key writes as many rows again, and compaction rewrites some before it frees any.
        let deletes = (sizes.rows + sizes.rows / 2).min(sizes.next_snapshot * ROWS_TIMES_MAX);
        // A free page can be reused only for one of the same size.
        let deletes = deletes.saturating_sub(sizes.free_pages / 2);
        // Deletes and a snapshot share a part of the reserve, because compaction comes between them. A partly written
        // snapshot already occupies some of it.
        let shared =
            on(STATE, deletes).max(on(SNAPSHOTS, sizes.next_snapshot)).saturating_sub(disk.partial_snapshot_bytes);
        Self { space: disk.space, reserve: margin(disk.space) + on(STATE, sizes.overlay * CHECKPOINT_TIMES) + shared }
    }

    /// Like [`Self::of`], with space for the leader's snapshot and a second state beside this member's own. Up to
    /// `usable` bytes of the used space count toward that, because garbage, the log and old snapshots can be freed.
    pub(super) fn with_catch_up(disk: &Disk, sizes: DataSizes, usable: u64) -> Self {
        let usage = Self::of(disk, sizes);
        let needed = CatchUpSizes::of(disk, sizes).total();
        Self { reserve: usage.reserve.max(needed.saturating_sub(usable)), ..usage }
    }

    /// The disk with the least space beyond its reserve.
    pub(super) fn tightest(disks: impl Iterator<Item = Self>) -> Option<Self> {
        disks.min_by_key(|disk| i128::from(disk.space.free) - i128::from(disk.reserve))
    }

    /// The free space beyond the reserve.
    pub(crate) const fn spare(&self) -> u64 {
        self.space.free.saturating_sub(self.reserve)
    }

    /// The bytes that writes may still take. Those in flight may use half a margin of the reserve.
    pub(super) fn for_writes(&self) -> u64 {
        self.space.free.saturating_add(margin(self.space) / 2).saturating_sub(self.reserve)
    }

    /// How much garbage the value files may hold, given how much the disk has now: half of the space that would be
    /// spare without it. A margin is deducted, because writes resume only above the reserve. `None` if collecting all
    /// garbage would not restore the reserve.
    pub(crate) fn garbage_bytes_max(&self, garbage: u64) -> Option<u64> {
        let spare = self.space.free.saturating_add(garbage).checked_sub(self.reserve)?;
        Some(spare.saturating_sub(margin(self.space)) / 2)
    }

    /// Whether free space is so low that the node should remove older snapshots and purge its log early.
    pub(crate) const fn is_tight(&self) -> bool {
        self.space.free < self.reserve + self.reserve / 2
    }

    pub(super) fn report(&self, was_short: bool, measured_at: u64) -> DiskReport {
        let hysteresis = if was_short { margin(self.space) / 2 } else { 0 };
        let is_short = self.space.free < self.reserve + hysteresis;
        DiskReport { is_short, is_freeing: false, spare: self.for_writes(), measured_at }
    }
}

/// What one disk holds during a catch-up, in bytes.
struct CatchUpSizes {
    /// The member's own state and snapshot, without garbage.
    old: u64,
    /// The leader's snapshot, and the state that it is loaded into.
    new: u64,
    margins: u64,
}

impl CatchUpSizes {
    fn of(disk: &Disk, sizes: DataSizes) -> Self {
        let on = |part, bytes| if disk.parts.contains(&part) { bytes } else { 0 };
        let values = sizes.values + sizes.overlay;
        let linked = if sizes.is_sharing { values } else { 0 };
        let old_state = sizes.rows + values;
        let new_state = sizes.rows.min(sizes.next_snapshot * ROWS_TIMES_MAX) + values;
        let snapshot = sizes.next_snapshot.min(old_state - linked);
        Self {
            old: on(STATE, old_state) + on(SNAPSHOTS, snapshot),
            new: on(STATE, new_state) + on(SNAPSHOTS, snapshot + linked),
            margins: on(LOG, margin(disk.space)) + margin(disk.space),
        }
    }

    const fn total(&self) -> u64 {
        self.old + self.old / SLACK_DIVISOR + self.new + self.margins
    }
}

/// The space beside a refill or a rejoin. Unlike a catch-up, those can't free garbage first, because the data is corrupt.
#[derive(Debug, Clone, Copy)]
pub(super) struct RepairSpace {
    /// The free bytes that the repair would leave now.
    pub(super) spare: u64,
    /// The same, with the least garbage and log that a member keeps.
    pub(super) spare_max: u64,
    /// Whether it fits now, if only without the margins.
    pub(super) fits: bool,
    /// The bytes that writes may take during the repair. They get half of the margins.
    pub(super) for_writes: u64,
}

impl RepairSpace {
    /// `None` if the repair would not fit even with the least garbage.
    pub(super) fn of(disk: &Disk, sizes: DataSizes) -> Option<Self> {
        let needed = CatchUpSizes::of(disk, sizes);
        let usable = disk.space.free + disk.own_bytes;
        // A partial snapshot may be the repair's own download.
        let free = disk.space.free + disk.partial_snapshot_bytes;
        (usable + needed.margins >= needed.total()).then(|| Self {
            fits: free >= needed.new,
            for_writes: free.saturating_sub(needed.new + needed.margins / 2),
            spare: free.saturating_sub(needed.new + needed.margins),
            spare_max: usable.saturating_sub(needed.total()),
        })
    }
}

/// How much more can be written to a member's disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct DiskReport {
    /// Whether less than the reserve is free. It stays so until half a margin more is free.
    pub(crate) is_short: bool,
    /// Whether compaction or a snapshot is about to free space. Writes that do not fit then wait instead of failing.
    pub(crate) is_freeing: bool,
    /// The bytes that writes may take until the next report.
    pub(crate) spare: u64,
    /// The bytes that *this* node had added at the time of the measurement (`RaftNode::added_bytes`).
    pub(crate) measured_at: u64,
}

impl DiskReport {
    /// Disk bytes needed per byte written: one in the log, one in the state store, and two in the reserved space.
    pub(crate) const COPIES: u64 = 4;

    /// For a disk that was not measured.
    pub(crate) const UNKNOWN: Self = Self { is_short: false, is_freeing: false, spare: u64::MAX, measured_at: 0 };

    /// The least that is left of `spare` once this node has added `added` bytes.
    pub(crate) const fn spare_at(self, added: u64) -> u64 {
        self.spare.saturating_sub(added.saturating_sub(self.measured_at).saturating_mul(Self::COPIES))
    }
}

/// The latest measurement of this node's disks. Clones share it.
#[derive(Debug, Clone, Default)]
pub(crate) struct DiskGauge {
    latest: Arc<Mutex<Option<Measurement>>>,
    /// The bytes that `apply` has copied from the state. Counted here, because a snapshot can replace the state.
    copied_bytes: Arc<AtomicU64>,
    is_checkpoint_waiting: Arc<AtomicBool>,
    lacks_catch_up_space: Arc<AtomicBool>,
    /// The end of the leader's snapshot that did not fit, until this member has applied that far.
    rejected_snapshot: Arc<Mutex<Option<LogPosition>>>,
    /// Cancelled once the first measurement has ended, with or without a result.
    pub(crate) first_measurement: CancellationToken,
}

#[derive(Debug, Clone, Copy)]
struct Measurement {
    usage: DiskUsage,
    report: DiskReport,
    sizes: DataSizes,
    refill: RefillSpace,
}

/// What a refill leaves of the disk.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct RefillSpace {
    /// The bytes of log that fit beside it; `None` if it does not fit anyway.
    pub(crate) log_bytes: Option<u64>,
}

impl DiskGauge {
    pub(crate) fn set(&self, usage: DiskUsage, sizes: DataSizes, refill: RefillSpace, measured_at: u64) {
        let report = DiskReport { is_freeing: sizes.is_freeing, ..usage.report(self.report().is_short, measured_at) };
        *self.latest.lock() = Some(Measurement { usage, report, sizes, refill });
    }

    pub(crate) fn copied_bytes(&self, reader: &StateReader) -> u64 {
        let new = reader.take_copied_bytes();
        self.copied_bytes.fetch_add(new, Ordering::Relaxed) + new
    }

    pub(crate) fn report(&self) -> DiskReport {
        let report = self.latest.lock().map_or(DiskReport::UNKNOWN, |measurement| measurement.report);
        let is_stuck = self.is_checkpoint_waiting() || self.is_catch_up_blocked();
        DiskReport { is_short: report.is_short || is_stuck, is_freeing: report.is_freeing && !is_stuck, ..report }
    }

    /// Whether not even the margin is free.
    pub(crate) fn is_exhausted(&self) -> bool {
        self.is_checkpoint_waiting() || self.usage().is_some_and(|usage| usage.space.free < margin(usage.space))
    }

    pub(crate) fn usage(&self) -> Option<DiskUsage> {
        self.latest.lock().map(|measurement| measurement.usage)
    }

    /// Fails if entries of `bytes` from the leader may not fit, or would take the space of a pending refill. `added` is
    /// what this node has added so far.
    pub(crate) fn check_entries(&self, bytes: u64, added: u64, awaits_refill: bool) -> io::Result<()> {
        let Some(Measurement { usage, report, sizes, refill }) = *self.latest.lock() else { return Ok(()) };
        let free = usage.space.free.saturating_sub(lag_reserve(usage.space, sizes));
        let unmeasured = bytes + added.saturating_sub(report.measured_at);
        // Entries take space twice: in the log and in the state store.
        let fits = free >= floor(usage.space, sizes.overlay) + 2 * unmeasured;
        let blocks_refill = awaits_refill && refill.log_bytes.is_some_and(|bytes_max| unmeasured > bytes_max);
        if bytes > 0 && (!fits || blocks_refill) { Err(no_space()) } else { Ok(()) }
    }

    /// Repeats [`Self::check_entries`] with the present free space if that is low. A snapshot may have taken all of it
    /// since the measurement.
    pub(crate) fn check_entries_now(&self, data_dir: impl FnOnce() -> PathBuf, bytes: u64) -> io::Result<()> {
        if bytes > 0 && self.report().is_short { self.check_snapshot(&data_dir().join(LOG), 2 * bytes) } else { Ok(()) }
    }

    /// Whether a checkpoint, or the load at startup, waits for disk space. `apply` then stops soon.
    pub(crate) fn is_checkpoint_waiting(&self) -> bool {
        self.is_checkpoint_waiting.load(Ordering::Relaxed)
    }

    pub(crate) fn set_checkpoint_waiting(&self, is_waiting: bool) {
        self.is_checkpoint_waiting.store(is_waiting, Ordering::Relaxed);
    }

    /// Whether this member lags because the leader's snapshot does not fit.
    pub(crate) fn is_catch_up_blocked(&self) -> bool {
        self.rejected_snapshot.lock().is_some()
    }

    /// Records that the snapshot up to `position` does not fit, and returns the error for the leader.
    pub(crate) fn block_catch_up(&self, position: Option<LogPosition>) -> io::Error {
        *self.rejected_snapshot.lock() = position;
        no_space()
    }

    pub(crate) fn note_applied(&self, applied: Option<LogPosition>) {
        self.rejected_snapshot.lock().take_if(|rejected| Some(*rejected) <= applied);
    }

    /// Whether the data is too large for a catch-up on this disk.
    pub(crate) fn lacks_catch_up_space(&self) -> bool {
        self.lacks_catch_up_space.load(Ordering::Relaxed)
    }

    pub(crate) fn set_lacks_catch_up_space(&self, lacks: bool) {
        self.lacks_catch_up_space.store(lacks, Ordering::Relaxed);
    }

    /// Fails if a snapshot in this folder must not grow by `bytes`.
    pub(crate) fn check_snapshot(&self, folder: &Path, bytes: u64) -> io::Result<()> {
        let Some(Measurement { sizes, .. }) = *self.latest.lock() else { return Ok(()) };
        match disk_of(folder) {
            Some(disk) if disk.free < floor(disk, sizes.overlay).saturating_add(bytes) => Err(no_space()),
            _ => Ok(()),
        }
    }

    /// Fails unless a snapshot from the leader fits, and so does the state store that it is loaded into.
    pub(crate) fn check_incoming(&self, folder: &Path, file_bytes: u64) -> io::Result<()> {
        let Some(Measurement { sizes, .. }) = *self.latest.lock() else { return Ok(()) };
        let file = file_bytes.saturating_sub(partial_snapshot_bytes(folder));
        let state = data_dir_of(folder).join(STATE);
        let store = file_bytes.max(sizes.rows.min(file_bytes.saturating_mul(ROWS_TIMES_MAX)));
        let device = |path: &Path| fs::metadata(path).ok().map(|metadata| metadata.dev());
        let same_disk = if device(folder) == device(&state) { file } else { 0 };
        self.check_snapshot(folder, file).and_then(|()| self.check_snapshot(&state, store.saturating_add(same_disk)))
    }
}

/// The space for a checkpoint in this folder, if that is at least `needed`. It leaves the log space for votes.
pub(crate) fn checkpoint_space(folder: &Path, needed: u64) -> Option<u64> {
    let free = disk_of(folder).map_or(u64::MAX, |disk| disk.free.saturating_sub(floor(disk, 0) / 4));
    // Use only half of the free space if that is enough, because the log and a snapshot may grow meanwhile.
    (free >= needed).then(|| needed.max(free / 2))
}

/// The most that a change of one row writes to the state store in this folder.
pub(crate) fn page_bytes(folder: &Path) -> u64 {
    /// Pages may grow before the next measurement.
    const PAGE_BYTES_MIN: u64 = 16 * 1024;
    if host::is_simulated() { PAGE_BYTES_MIN } else { PAGE_BYTES_MIN.max(crate::storage::largest_page_bytes(folder)) }
}

/// Whether the checkpoint of an overlay of this size is far from filling the disk.
pub(crate) fn has_ample_space(data_dir: &Path, overlay: u64) -> bool {
    disk_of(&data_dir.join(STATE)).is_none_or(|disk| disk.free >= margin(disk) + overlay * ROWS_TIMES_MAX)
}

/// Returns a check of whether a state that is loaded into this folder may grow by some bytes.
pub(crate) fn load_space_check(folder: &Path) -> impl Fn(u64) -> bool + Sync {
    // A load calls it from threads of its own, which must measure a simulated disk too.
    let simulated = host::simulated();
    move |bytes| {
        let _host = simulated.as_ref().map(host::SimulatedHost::enter);
        disk_of(folder).is_none_or(|disk| disk.free >= floor(disk, 0).saturating_add(bytes))
    }
}

/// Whether a second state store may not fit beside those in this folder.
pub(crate) fn lacks_space_for_rebuild(folder: &Path) -> bool {
    let needed = |disk| margin(disk) + crate::storage::allocated_bytes(folder).unwrap_or(0);
    disk_of(folder).is_some_and(|disk| disk.free < needed(disk))
}

/// The data directory that holds this folder of snapshots.
pub(crate) fn data_dir_of(snapshots: &Path) -> PathBuf {
    snapshots.parent().unwrap_or(snapshots).to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1024 * 1024;

    #[test]
    fn reserved_disk_space_covers_a_checkpoint_and_the_rest_of_the_next_snapshot_or_deletes() {
        let dir = tempfile::tempdir().unwrap();
        for part in [LOG, STATE, SNAPSHOTS] {
            fs::create_dir(dir.path().join(part)).unwrap();
        }
        for (name, bytes) in [("1-5.snapshot", 400), ("1-9.snapshot.tmp", 30), ("notes.txt", 7)] {
            fs::write(dir.path().join(SNAPSHOTS).join(name), vec![0; bytes]).unwrap();
        }
        let measure = |(rows, free_pages)| {
            let sizes = DataSizes { rows, free_pages, overlay: 4_000, next_snapshot: 500, ..DataSizes::default() };
            let usage = DiskUsage::of(&super::super::disks::measure(dir.path())[0], sizes);
            usage.reserve - margin(usage.space)
        };
        assert_eq!([(100, 0), (800, 0), (100_000, 0), (800, 800)].map(measure), [8_470, 9_170, 11_970, 8_770]);
    }

    #[test]
    fn a_disk_is_reported_low_below_its_reserve_and_recovers_with_hysteresis() {
        let gauge = DiskGauge::default();
        let measure = |free: u64| {
            let space = DiskSpace { free: free * MIB, size: 320 * MIB };
            gauge.set(DiskUsage { space, reserve: 80 * MIB }, DataSizes::default(), RefillSpace::default(), 0);
            let report = gauge.report();
            (report.is_short, report.spare / MIB)
        };
        assert_eq!(
            [100, 80, 79, 89, 90, 10].map(measure),
            [(false, 30), (false, 10), (true, 9), (true, 19), (false, 20), (true, 0)]
        );
    }

    #[test]
    fn garbage_may_take_half_of_the_space_beyond_the_reserve_and_a_margin() {
        let allowed = |(free, garbage): (u64, u64)| {
            let usage = DiskUsage { space: DiskSpace { free: free * MIB, size: 320 * MIB }, reserve: 80 * MIB };
            usage.garbage_bytes_max(garbage * MIB).map(|bytes| bytes / MIB)
        };
        assert_eq!([(200, 0), (70, 130), (70, 20), (70, 9)].map(allowed), [Some(50), Some(50), Some(0), None]);
    }

    #[test]
    fn a_snapshot_leaves_the_space_that_a_checkpoint_needs() {
        let dir = tempfile::tempdir().unwrap();
        let gauge = DiskGauge::default();
        let space = disk_of(dir.path()).unwrap();
        let check = |overlay| {
            let sizes = DataSizes { overlay, ..DataSizes::default() };
            gauge.set(DiskUsage { space, reserve: 0 }, sizes, RefillSpace::default(), 0);
            gauge.check_snapshot(dir.path(), 0).map_err(|error| error.kind())
        };
        assert_eq!([0, space.size].map(check), [Ok(()), Err(io::ErrorKind::StorageFull)]);
    }

    #[test]
    fn a_snapshot_from_the_leader_needs_space_for_its_file_and_for_a_state_store() {
        let dir = tempfile::tempdir().unwrap();
        let gauge = DiskGauge::default();
        for part in [STATE, SNAPSHOTS] {
            fs::create_dir(dir.path().join(part)).unwrap();
        }
        let space = disk_of(dir.path()).unwrap();
        gauge.set(DiskUsage { space, reserve: 0 }, DataSizes::default(), RefillSpace::default(), 0);
        let fits = |quarters| gauge.check_incoming(&dir.path().join(SNAPSHOTS), space.free / 4 * quarters).is_ok();
        assert_eq!([1, 3].map(fits), [true, false]);
    }
}
