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
//! reserve. A member in the minority rejects entries and snapshots before it runs out ([`gate`]). [`DiskGauge`] holds
//! the latest measurement.

pub(crate) mod gate;
mod gauge;

use std::path::{Path, PathBuf};

pub(crate) use self::gauge::{DiskGauge, NO_SPACE, no_space};
use super::disks::{Disk, LOG, SNAPSHOTS, STATE};
use crate::host::{self, DiskSpace};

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

/// What a refill leaves of the disk.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct RefillSpace {
    /// The bytes of log that fit beside it; `None` if it does not fit anyway.
    pub(crate) log_bytes: Option<u64>,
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

/// The most that a change of one row writes to the state store in this folder.
pub(crate) fn page_bytes(folder: &Path) -> u64 {
    /// Pages may grow before the next measurement.
    const PAGE_BYTES_MIN: u64 = 16 * 1024;
    if host::is_simulated() { PAGE_BYTES_MIN } else { PAGE_BYTES_MIN.max(crate::storage::largest_page_bytes(folder)) }
}

/// The data directory that holds this folder of snapshots.
pub(crate) fn data_dir_of(snapshots: &Path) -> PathBuf {
    snapshots.parent().unwrap_or(snapshots).to_owned()
}

#[cfg(test)]
mod tests {
    use std::fs;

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
    fn garbage_may_take_half_of_the_space_beyond_the_reserve_and_a_margin() {
        let allowed = |(free, garbage): (u64, u64)| {
            let usage = DiskUsage { space: DiskSpace { free: free * MIB, size: 320 * MIB }, reserve: 80 * MIB };
            usage.garbage_bytes_max(garbage * MIB).map(|bytes| bytes / MIB)
        };
        assert_eq!([(200, 0), (70, 130), (70, 20), (70, 9)].map(allowed), [Some(50), Some(50), Some(0), None]);
    }
}
