//! Decides from measured sizes what is due: a snapshot, a purge, garbage collection, or rejecting writes.
//!
//! [`Policy::decide`] reads no file and no clock. `raft::maintenance` measures, and carries its decisions out. The
//! thresholds are in `retention`, and the reserve is in `space`. Writes slow down while the garbage exceeds the limits
//! that are decided here (`throttle`). All sizes are in bytes, and log entries are given by index.

#[cfg(test)]
mod tests;

use std::time::Duration;

use super::disks::{Disk, LOG, SNAPSHOTS, STATE};
use super::retention::{self, LogActivity, LogView, Pressure};
use super::space::{DataSizes, DiskUsage, RefillSpace, RepairSpace, floor, margin};
use crate::clock::Instant;
use crate::state::GarbageLimits;
use crate::types::NodeId;

/// A snapshot is replaced for its disk space at most this often, unless writes or garbage collection wait for that.
const REPLACE_INTERVAL: Duration = if cfg!(test) { Duration::from_millis(500) } else { Duration::from_secs(10) };

/// The reserve for a catch-up is enforced once it has fitted for this long, which covers the cycles of compaction.
const FITS_FOR: Duration = Duration::from_hours(24);

/// It is enforced at once if the state is smaller than the disk divided by this.
const SMALL_STATE_DIVISOR: u64 = 16;

/// An archive or a backup may hold the space for a repair for this long without a warning.
const REPAIR_WARNING_AFTER: Duration = Duration::from_mins(10);

/// A disk that has lacked its reserve for this long is full, whatever work is still to free space.
const FREEING_TIME_MAX: Duration = Duration::from_secs(30);

/// A write during a refill is stored at once in the log and the old state, and later in the snapshot and the new state.
const COPIES_AT_ONCE: u64 = 2;
const COPIES_IN_REFILL: u64 = 4;

/// Shrinking the state store rewrites its metadata, which is smaller than its rows divided by this.
const METADATA_DIVISOR: u64 = 128;

/// What is due.
#[derive(Debug, Clone, Default)]
pub(crate) struct Decisions {
    pub(crate) snapshot: SnapshotDecision,
    /// The older snapshots to remove, by their last entries.
    pub(crate) remove: Vec<Option<u64>>,
    /// The entry up to which the log is purged.
    pub(crate) purge: Option<u64>,
    pub(crate) garbage: GarbageLimits,
    /// Whether the state should check which of its value files have become collectable.
    pub(crate) rechecks_value_files: bool,
    /// Whether the state store should return its free pages to the file system.
    pub(crate) shrinks_state: bool,
    /// The disk and reserve by which writes are admitted; `None` to keep the last ones.
    pub(crate) disk: Option<(DiskUsage, DataSizes)>,
    pub(crate) refill: RefillSpace,
    pub(crate) lacks_catch_up_space: bool,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum SnapshotDecision {
    #[default]
    None,
    Take,
    /// Even if nothing was applied since the newest one.
    Replace,
}

/// The settings, and what earlier measurements have shown. Amounts of log count from the start of the log at startup.
#[derive(Debug)]
pub(crate) struct Policy {
    snapshot_log_bytes: u64,
    me: NodeId,
    /// Whether writes are rejected if a catch-up would not fit. A store that an earlier release has filled further is
    /// exempt until it has shrunk. The caller keeps this across restarts.
    pub(crate) reserves_catch_up: bool,
    fits_since: Option<Instant>,
    repair_fitted_at: Instant,
    had_reserve_at: Instant,
    /// The log that was written before a refill, and the disk space for the writes since.
    refill_budget: Option<(u64, u64)>,
    log_at_startup: u64,
    /// The last entry of the newest snapshot.
    newest: Option<Option<u64>>,
    /// The log that the newest snapshot covers.
    covered: u64,
    written_at_newest: u64,
    written_at_trigger: Option<u64>,
    written: u64,
    activity: LogActivity,
    replacement_checked_at: Instant,
    was_freeing: bool,
    /// The size of the state store when it was last shrunk, for as long as it needs that.
    shrunk_from: Option<u64>,
}

impl Policy {
    pub(crate) fn new(snapshot_log_bytes: u64, me: NodeId, now: Instant, sizes: &Measurements) -> Self {
        let log = sizes.log;
        let newest = sizes.snapshots.files.first();
        // A large store must not take a snapshot after every restart. A small one at worst takes it too early.
        let shared = newest.filter(|file| file.surplus.is_some()).and_then(|file| file.index);
        let [purged, shared, last] = [log.purged, shared, log.last].map(Option::unwrap_or_default);
        let covered = log.bytes / last.saturating_sub(purged).max(1) * shared.min(last).saturating_sub(purged);
        let written = log.bytes + log.appended + log.copied;
        Self {
            snapshot_log_bytes,
            me,
            reserves_catch_up: false,
            fits_since: None,
            repair_fitted_at: now,
            had_reserve_at: now,
            refill_budget: None,
            log_at_startup: log.bytes,
            newest: newest.map(|file| file.index),
            covered,
            written_at_newest: covered,
            written_at_trigger: None,
            written,
            activity: LogActivity { at: now, written },
            replacement_checked_at: now,
            was_freeing: false,
            shrunk_from: None,
        }
    }

    pub(crate) fn decide(&mut self, now: Instant, sizes: &Measurements) -> Decisions {
        self.note_progress(sizes);
        let data = self.data_sizes(sizes);
        let working = DiskUsage::tightest(sizes.disks.iter().map(|disk| DiskUsage::of(disk, data)));
        let enforced = self.enforced_catch_up(now, sizes, data).or(working);
        let pressure = working.map_or(Pressure::None, |disk| pressure(sizes, data, disk));
        // The reserve assumes that all of the uncovered log adds data, until a snapshot shows otherwise.
        let is_near_limit =
            working.zip(enforced).is_some_and(|(working, enforced)| enforced.spare() < working.reserve / 2);
        let state_disk = sizes.disks.iter().find(|disk| disk.parts.contains(&STATE));
        let repair = state_disk.and_then(|disk| repair_space(sizes, disk, data));
        let state_disk = state_disk.map(|disk| DiskUsage::of(disk, data));
        let for_refill = self.refill_reserve(sizes, state_disk, repair);
        let refill = RefillSpace { log_bytes: for_refill.map(|disk| disk.for_writes() / COPIES_IN_REFILL) };
        let enforced = DiskUsage::tightest(enforced.into_iter().chain(for_refill.filter(|_| sizes.awaits_refill)));
        let files = FilePolicy { snapshot_log_bytes: self.snapshot_log_bytes, sizes, state_disk, repair, pressure };

        let is_idle = self.activity.is_idle(now, self.written, self.snapshot_log_bytes);
        let idle_max =
            is_idle.then(|| retention::idle_bytes_max(self.snapshot_log_bytes, sizes.snapshots.next.rewrite));
        let purge = self.purge(sizes, data, idle_max, pressure);
        let remove = files.removable();
        // A low disk rejects writes, so wait for one more measurement if space is about to be freed.
        self.was_freeing = !self.was_freeing && pressure > Pressure::None && (purge.is_some() || !remove.is_empty());
        let may_replace = now.saturating_duration_since(self.replacement_checked_at) >= REPLACE_INTERVAL;
        if may_replace {
            self.replacement_checked_at = now;
        }
        let snapshot = self.snapshot(&files, idle_max, may_replace, is_near_limit);
        // A snapshot at the same position covers no more log.
        if snapshot != SnapshotDecision::None && !self.is_current(sizes) {
            self.written_at_trigger.get_or_insert(self.written);
        }
        if !sizes.is_short {
            self.had_reserve_at = now;
        }
        let is_recent = now.saturating_duration_since(self.had_reserve_at) < FREEING_TIME_MAX;
        let data = DataSizes { is_freeing: is_recent && is_freeing(sizes, data, snapshot), ..data };
        Decisions {
            snapshot,
            remove,
            purge,
            garbage: files.garbage_limits(),
            rechecks_value_files: may_replace || pressure > Pressure::None,
            shrinks_state: state_disk.is_some_and(|disk| self.shrinks_state(sizes, data, disk)),
            disk: enforced.filter(|_| !self.was_freeing).map(|disk| (disk, data)),
            refill,
            lacks_catch_up_space: self.lacks_catch_up_space(now, sizes, data),
        }
    }

    /// sled frees pages only in the course of later writes, which a member without space does not get.
    fn shrinks_state(&mut self, sizes: &Measurements, data: DataSizes, disk: DiskUsage) -> bool {
        let state = sizes.state;
        let least = floor(disk.space, 0);
        if !sizes.is_short || data.free_pages <= least.max(data.rows / 2) {
            self.shrunk_from = None;
            return false;
        }
        let is_due = state.compaction != CompactionStatus::Running
            && !sizes.awaits_refill
            && disk.space.free >= least / 2 + data.rows / METADATA_DIVISOR
            && self.shrunk_from.is_none_or(|rows| rows.abs_diff(state.rows) > least);
        if is_due {
            self.shrunk_from = Some(state.rows);
        }
        is_due
    }

    /// The reserve for a refill that is pending, or starts now. Writes would otherwise fill the disk, because a
    /// quarantined member can't purge its log.
    fn refill_reserve(
        &mut self,
        sizes: &Measurements,
        disk: Option<DiskUsage>,
        repair: Option<RepairSpace>,
    ) -> Option<DiskUsage> {
        let measured = repair.filter(|repair| repair.fits && self.reserves_catch_up).map(|repair| repair.for_writes);
        if !sizes.awaits_refill || self.refill_budget.is_none() {
            self.refill_budget = measured.map(|bytes| (self.written, bytes));
        }
        let ((before, budget), disk) = self.refill_budget.zip(disk)?;
        let written = self.written.saturating_sub(before);
        // A later measurement counts the unfinished state as used, but also sees space that an operator has added.
        let budget = measured.map_or(budget, |bytes| budget.max(bytes + written * COPIES_AT_ONCE));
        Some(DiskUsage { reserve: (disk.space.free + written * COPIES_IN_REFILL).saturating_sub(budget), ..disk })
    }

    fn lacks_catch_up_space(&mut self, now: Instant, sizes: &Measurements, data: DataSizes) -> bool {
        if sizes.disks.iter().filter_map(|disk| repair_space(sizes, disk, data)).all(|repair| repair.fits) {
            self.repair_fitted_at = now;
        }
        now.saturating_duration_since(self.repair_fitted_at) >= REPAIR_WARNING_AFTER
            || catch_up_disk(sizes, data, |disk| disk.own_bytes).is_some_and(|disk| disk.spare() == 0)
    }

    fn note_progress(&mut self, sizes: &Measurements) {
        let written = self.log_at_startup + sizes.log.appended + sizes.log.copied;
        let before = std::mem::replace(&mut self.written, written);
        let newest = sizes.snapshots.files.first().map(|file| file.index);
        if newest != self.newest {
            self.newest = newest;
            self.written_at_newest = written;
            self.covered = self.written_at_trigger.take().unwrap_or(before);
        }
    }

    /// Whether the newest snapshot covers all applied entries.
    fn is_current(&self, sizes: &Measurements) -> bool {
        self.newest == Some(sizes.state.applied)
    }

    fn uncovered(&self, sizes: &Measurements) -> u64 {
        if self.is_current(sizes) { 0 } else { self.written.saturating_sub(self.covered) }
    }

    /// An estimate of the log after entry `from` up to entry `to`, without the two chunks that a purge can leave.
    fn log_between(&self, log: LogSizes, from: Option<u64>, to: Option<u64>) -> u64 {
        let [purged, from, to, last] = [log.purged, from, to, log.last].map(Option::unwrap_or_default);
        let entries = to.min(last).saturating_sub(from.max(purged));
        let all = last.saturating_sub(purged).max(1);
        let bytes = u128::from(log.bytes) * u128::from(entries) / u128::from(all);
        u64::try_from(bytes).unwrap_or(log.bytes).saturating_sub(self.snapshot_log_bytes / 2)
    }

    fn data_sizes(&self, sizes: &Measurements) -> DataSizes {
        let Measurements { log, state, snapshots, .. } = sizes;
        // The log since the last snapshot may all be new data, but a snapshot holds no more than the state does.
        let growth_max = (state.live_rows + state.values + state.overlay).saturating_sub(snapshots.next.reserve);
        let next_snapshot = snapshots.next.reserve + self.uncovered(sizes).min(log.bytes + log.copied).min(growth_max);
        // On a disk of its own, the log can't take a snapshot's space. A quarantined member may apply nothing before
        // its refill, which has a reserve of its own.
        let log_competes = sizes.disks.len() == 1 && !sizes.awaits_refill;
        DataSizes {
            state: state.bytes.unwrap_or(0) + snapshots.retained + snapshots.unfinished,
            rows: state.live_rows,
            free_pages: state.rows.saturating_sub(state.live_rows),
            overlay: state.overlay,
            unapplied: if log_competes { self.log_between(*log, state.applied, log.committed) } else { 0 },
            is_snapshot_postponed: log_competes && state.is_compaction_overdue,
            // Copies in progress already occupy some of the space reserved for them.
            next_snapshot: next_snapshot.saturating_sub(snapshots.unfinished),
            values: state.values,
            is_sharing: snapshots.is_sharing,
            is_freeing: false,
        }
    }

    /// The reserve for a catch-up, if it rejects writes. Other files on one host must not stop the cluster, so only the
    /// size of the disk counts.
    fn enforced_catch_up(&mut self, now: Instant, sizes: &Measurements, data: DataSizes) -> Option<DiskUsage> {
        let used = |disk: &Disk| disk.space.size.saturating_sub(disk.space.free);
        // Snapshots become shared when the format level rises.
        let disks = [false, true].map(|is_sharing| catch_up_disk(sizes, DataSizes { is_sharing, ..data }, used));
        let fitting = DiskUsage::tightest(disks.into_iter().flatten()).filter(|disk| disk.spare() > 0);
        self.fits_since = fitting.map(|_| self.fits_since.unwrap_or(now));
        let is_small = fitting.is_some_and(|disk| data.state < disk.space.size / SMALL_STATE_DIVISOR);
        let has_fitted = self.fits_since.is_some_and(|since| now.saturating_duration_since(since) >= FITS_FOR);
        // A stale state says nothing about the size of the cluster's data.
        self.reserves_catch_up |= (is_small || has_fitted) && !sizes.is_stale;
        disks[usize::from(data.is_sharing)].filter(|_| self.reserves_catch_up)
    }

    /// The entries that members and then archives need go last, just before the log's disk would reject writes.
    fn purge(&self, sizes: &Measurements, data: DataSizes, idle_max: Option<u64>, pressure: Pressure) -> Option<u64> {
        let log = sizes.log;
        let purge = |needed| self.purge_before(needed, sizes, idle_max, pressure);
        purge(log.needed.into_iter().chain(log.archived).min()).or_else(|| {
            let disk = sizes.disks.iter().find(|disk| disk.parts.contains(&LOG))?;
            let blocks_catch_up =
                sizes.is_catch_up_blocked && (disk.parts.contains(&STATE) || disk.parts.contains(&SNAPSHOTS));
            let spare = if blocks_catch_up { 0 } else { DiskUsage::of(disk, data).spare() };
            let margin = margin(disk.space);
            // Half a margin is two chunks. A member or an archive that keeps up holds less, and purging it frees little.
            let is_worthwhile = log.bytes.saturating_sub(self.uncovered(sizes)) >= margin / 2;
            (is_worthwhile && spare < margin).then_some(())?;
            purge(log.archived).or_else(|| purge(None).filter(|_| spare < margin / 2))
        })
    }

    fn purge_before(
        &self,
        needed: Option<u64>,
        sizes: &Measurements,
        idle_bytes_max: Option<u64>,
        pressure: Pressure,
    ) -> Option<u64> {
        let Measurements { log, snapshots, .. } = sizes;
        let due_bytes = |snapshot_bytes| retention::due_bytes(self.snapshot_log_bytes, snapshot_bytes, self.me);
        let view = LogView {
            purged: log.purged,
            snapshots: &snapshots.files.iter().rev().filter_map(|file| file.index).collect::<Vec<_>>(),
            needed,
            bytes: log.bytes,
            due_bytes: due_bytes(snapshots.next.rewrite),
            usual_due_bytes: due_bytes(snapshots.next.data.max(self.snapshot_log_bytes)),
            idle_bytes_max,
            is_large_and_alone: !log.has_other_members && snapshots.is_sharing,
            pressure,
        };
        view.removable()
    }

    fn snapshot(
        &self,
        files: &FilePolicy<'_>,
        idle_bytes_max: Option<u64>,
        may_replace: bool,
        is_near_limit: bool,
    ) -> SnapshotDecision {
        let FilePolicy { sizes, pressure, .. } = *files;
        let Measurements { state, snapshots, is_short, .. } = sizes;
        let due_bytes = match pressure {
            Pressure::None if !is_near_limit => {
                retention::due_bytes(self.snapshot_log_bytes, snapshots.next.rewrite, self.me)
            }
            _ => retention::tight_due_bytes(self.snapshot_log_bytes, snapshots.next.rewrite),
        };
        let logged = self.written.saturating_sub(self.written_at_newest);
        let waits = state.compaction == CompactionStatus::Running
            && retention::waits_for_compaction(logged, due_bytes, *is_short);
        // Each snapshot would otherwise be larger than the last, and hold compaction back for longer.
        let can_compact = files.state_disk.is_none_or(|disk| disk.space.free >= floor(disk.space, 0));
        let may_start = !(waits || state.is_compaction_overdue && can_compact);
        // The newest snapshot lacks what was logged before it began, but applied later.
        let applied = if *is_short { self.log_between(sizes.log, self.newest.flatten(), state.applied) } else { 0 };
        let is_log_long =
            may_start && self.uncovered(sizes).max(applied) >= due_bytes.min(idle_bytes_max.unwrap_or(u64::MAX));
        let is_wasteful = may_start && files.is_newest_wasteful();
        // These do not wait for a backup that holds the newest snapshot.
        let is_urgent =
            *is_short && state.compaction == CompactionStatus::Finished || is_wasteful && state.is_collection_limited;
        let frees_space = is_wasteful && (may_replace || *is_short) || may_replace && files.is_newest_outgrown();
        if snapshots.is_corrupt || !self.is_current(sizes) && (is_log_long || is_urgent || sizes.is_catch_up_blocked) {
            SnapshotDecision::Take
        } else if (is_urgent || frees_space) && snapshots.files.first().is_some_and(|newest| !newest.is_in_use) {
            SnapshotDecision::Replace
        } else {
            SnapshotDecision::None
        }
    }
}

/// Whether work is due that frees space, and has the space that it needs itself. Fast writes can outrun that work.
fn is_freeing(sizes: &Measurements, data: DataSizes, snapshot: SnapshotDecision) -> bool {
    let needed = match (sizes.state.compaction, snapshot) {
        (CompactionStatus::Running | CompactionStatus::Waiting, _) => 0,
        (CompactionStatus::Idle, SnapshotDecision::None) => return false,
        _ => data.next_snapshot,
    };
    let has_space = |disk: &Disk| {
        let needed = (needed + floor(disk.space, data.overlay)).max(margin(disk.space));
        disk.space.free + disk.partial_snapshot_bytes >= needed
    };
    !sizes.awaits_refill && sizes.disks.iter().all(has_space)
}

fn pressure(sizes: &Measurements, data: DataSizes, working: DiskUsage) -> Pressure {
    let mut repairs = sizes.disks.iter().filter_map(|disk| repair_space(sizes, disk, data));
    let is_tight = working.is_tight() || sizes.is_catch_up_blocked || repairs.any(|repair| repair.spare == 0);
    // With a small reserve, a margin is more than half of it.
    if is_tight || working.spare() < margin(working.space) { Pressure::Tight } else { Pressure::None }
}

/// The disk with the least space for a catch-up; `None` for a sole voter, which never needs one.
fn catch_up_disk(sizes: &Measurements, data: DataSizes, usable: impl Fn(&Disk) -> u64) -> Option<DiskUsage> {
    let disks = sizes.disks.iter().map(|disk| DiskUsage::with_catch_up(disk, data, usable(disk)));
    DiskUsage::tightest(disks).filter(|_| sizes.state.voters > 1)
}

/// A sole voter is repaired from its own snapshot, in the space of its old state.
fn repair_space(sizes: &Measurements, disk: &Disk, data: DataSizes) -> Option<RepairSpace> {
    RepairSpace::of(disk, data).filter(|_| sizes.state.voters > 1)
}

/// The decisions about snapshots and garbage that need no earlier measurement.
#[derive(Clone, Copy)]
pub(super) struct FilePolicy<'a> {
    pub(super) snapshot_log_bytes: u64,
    pub(super) sizes: &'a Measurements,
    /// The disk of the value files, without the reserve for a catch-up.
    pub(super) state_disk: Option<DiskUsage>,
    pub(super) repair: Option<RepairSpace>,
    pub(super) pressure: Pressure,
}

impl FilePolicy<'_> {
    fn spare(&self) -> u64 {
        self.state_disk.map_or(u64::MAX, |disk| disk.spare())
    }

    /// Whether a snapshot keeps too many values beside the state's.
    fn is_wasteful(&self, file: &SnapshotFileSizes) -> bool {
        let values = self.sizes.state.values;
        let bytes_max = retention::retained_bytes_max(self.snapshot_log_bytes, values, self.pressure);
        match file.surplus {
            Some(surplus) => surplus > bytes_max.min(self.spare()),
            None => self.sizes.snapshots.is_sharing && file.data.min(values) > bytes_max,
        }
    }

    pub(super) fn is_newest_wasteful(&self) -> bool {
        let snapshots = &self.sizes.snapshots;
        snapshots.is_wrong_kind || snapshots.files.first().is_some_and(|newest| self.is_wasteful(newest))
    }

    /// Whether a new snapshot would be much smaller than the newest.
    fn is_newest_outgrown(&self) -> bool {
        let Measurements { state, snapshots, .. } = self.sizes;
        // On a file system that compresses, the engine can take less space than its values have bytes.
        let state_bytes = state.bytes.unwrap_or(u64::MAX).max(state.values);
        matches!(state.compaction, CompactionStatus::Idle | CompactionStatus::Finished)
            && snapshots.files.first().is_some_and(|newest| retention::is_outgrown(newest.data, state_bytes))
    }

    pub(super) fn removable(&self) -> Vec<Option<u64>> {
        let unused = self.sizes.snapshots.files.iter().skip(1).filter(|file| !file.is_in_use);
        unused.filter(|file| self.pressure > Pressure::None || self.is_wasteful(file)).map(|file| file.index).collect()
    }

    /// The bytes of linked files that may be collected before the snapshots must release them.
    fn collectable_bytes(&self) -> u64 {
        let Measurements { state, snapshots, .. } = self.sizes;
        let removable = self.removable();
        // An older snapshot counts too, because a transfer or a backup may hold it.
        let mut kept = snapshots.files.iter().filter(|file| !removable.contains(&file.index));
        let surplus = kept.clone().filter_map(|file| file.surplus).max().unwrap_or(0);
        // Collection must go on until the snapshot is worth replacing, and must not wait for a backup.
        let wasteful = retention::retained_bytes_max(self.snapshot_log_bytes, state.values, Pressure::Tight) + 1;
        let repair = self.repair.filter(|_| kept.all(|file| !file.is_in_use));
        let beside_repair = repair.map_or(u64::MAX, |repair| repair.spare.max(wasteful.saturating_sub(surplus)));
        retention::removable_linked_bytes(self.spare(), surplus).min(beside_repair)
    }

    pub(super) fn garbage_limits(&self) -> GarbageLimits {
        let Measurements { state, snapshots, is_catch_up_blocked, .. } = self.sizes;
        let least = state.values / retention::FULL_DISK_GARBAGE_DIVISOR;
        let beside_repair = self.repair.map_or(u64::MAX, |repair| least + repair.spare_max / 2);
        let fitting = |disk: DiskUsage| {
            let surplus = snapshots.files.iter().filter_map(|file| file.surplus).max().unwrap_or(0);
            let bytes = disk.garbage_bytes_max(state.garbage + surplus).filter(|_| !is_catch_up_blocked);
            bytes.unwrap_or(least).min(beside_repair)
        };
        let last_in_snapshot = snapshots.files.first().and_then(|newest| newest.last_linked);
        // A sole voter stores its garbage twice.
        let copies = if state.voters == 1 { 2 } else { 1 };
        GarbageLimits {
            percent: snapshots.is_sharing.then_some(retention::GARBAGE_PERCENT / copies),
            bytes_max: self.state_disk.map(fitting),
            removable_bytes: last_in_snapshot.map(|_| self.collectable_bytes()),
            last_in_snapshot,
        }
    }
}

/// One measurement of a node's storage.
#[derive(Debug, Clone, Default)]
pub(crate) struct Measurements {
    pub(crate) log: LogSizes,
    pub(crate) state: StateSizes,
    pub(crate) snapshots: SnapshotSizes,
    /// Empty if the size of the disks is not known.
    pub(crate) disks: Vec<Disk>,
    /// Whether the last report of the disk rejects writes.
    pub(crate) is_short: bool,
    /// Whether the leader's snapshot did not fit.
    pub(crate) is_catch_up_blocked: bool,
    /// Whether the state is quarantined. No snapshot is taken then, so nothing can be freed.
    pub(crate) awaits_refill: bool,
    /// Whether the state may be far behind the cluster's, as while this member joins or catches up.
    pub(crate) is_stale: bool,
}

#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct LogSizes {
    pub(crate) bytes: u64,
    /// What was appended since startup, and what `apply` has copied from the state.
    pub(crate) appended: u64,
    pub(crate) copied: u64,
    pub(crate) purged: Option<u64>,
    pub(crate) committed: Option<u64>,
    pub(crate) last: Option<u64>,
    /// Members need the entries after this one.
    pub(crate) needed: Option<u64>,
    /// Archives need the entries after this one.
    pub(crate) archived: Option<u64>,
    pub(crate) has_other_members: bool,
}

#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct StateSizes {
    pub(crate) applied: Option<u64>,
    pub(crate) voters: usize,
    /// The state store with its value files; `None` if it can't be measured.
    pub(crate) bytes: Option<u64>,
    /// The state store without them.
    pub(crate) rows: u64,
    /// What those rows would take in a new state store, which has no free pages.
    pub(crate) live_rows: u64,
    pub(crate) overlay: u64,
    /// The live values in files, and what collecting all those files would free.
    pub(crate) values: u64,
    pub(crate) garbage: u64,
    pub(crate) compaction: CompactionStatus,
    pub(crate) is_compaction_overdue: bool,
    /// Whether garbage collection waits for a snapshot.
    pub(crate) is_collection_limited: bool,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum CompactionStatus {
    #[default]
    Idle,
    /// A snapshot or a watch holds it back.
    Waiting,
    Running,
    /// It has removed versions that the newest snapshot has.
    Finished,
}

#[derive(Debug, Clone, Default)]
pub(crate) struct SnapshotSizes {
    /// The intact snapshots, newest first.
    pub(crate) files: Vec<SnapshotFileSizes>,
    pub(crate) next: NextSnapshotSizes,
    /// The value files that only snapshots have, including a sole voter's copies.
    pub(crate) retained: u64,
    /// What a sole voter has copied for a snapshot that is not complete yet.
    pub(crate) unfinished: u64,
    /// Whether the next snapshot is expected to be shared.
    pub(crate) is_sharing: bool,
    /// Whether the latest snapshot is shared, and was found corrupt.
    pub(crate) is_corrupt: bool,
    /// Whether a sole voter's newest snapshot has links, or copies for which there is no space.
    pub(crate) is_wrong_kind: bool,
}

#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct SnapshotFileSizes {
    pub(crate) index: Option<u64>,
    /// The file, and the values that it refers to.
    pub(crate) data: u64,
    /// The value files in its folder that a new snapshot would not have; `None` for a full snapshot.
    pub(crate) surplus: Option<u64>,
    /// The highest number of a value file that it links.
    pub(crate) last_linked: Option<u64>,
    /// Whether a transfer, a backup or a scrub holds it.
    pub(crate) is_in_use: bool,
}

/// Estimates for another snapshot of the newest one's state.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct NextSnapshotSizes {
    /// What it writes.
    pub(crate) rewrite: u64,
    /// The disk space to reserve for it.
    pub(crate) reserve: u64,
    /// What a transfer of it sends.
    pub(crate) data: u64,
}
