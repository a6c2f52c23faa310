//! Holds the latest measurement of this node's disks, and asks the gate whether entries and snapshots fit beside it.

use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

use super::gate::{self, Purpose};
use super::{DataSizes, DiskReport, DiskUsage, ROWS_TIMES_MAX, RefillSpace, data_dir_of, margin};
use crate::replica::disks::{LOG, STATE, partial_snapshot_bytes};
use crate::state::StateReader;
use crate::types::LogPosition;

/// The reason for rejecting the leader's data. It never varies: the leader recognizes it, and rate-limits it in its log.
pub(crate) const NO_SPACE: &str = "this member's disk is nearly full; free disk space on it";

pub(crate) fn no_space() -> io::Error {
    io::Error::new(io::ErrorKind::StorageFull, NO_SPACE)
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
        let unmeasured = bytes + added.saturating_sub(report.measured_at);
        // Entries take space twice: in the log and in the state store.
        let fits = Purpose::Entries(sizes).admit(usage.space, 2 * unmeasured).is_ok();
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
        gate::admit(Purpose::Snapshot(sizes), folder, bytes).map(drop).map_err(|_| no_space())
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::host::DiskSpace;
    use crate::replica::disks::{SNAPSHOTS, disk_of};

    const MIB: u64 = 1024 * 1024;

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
