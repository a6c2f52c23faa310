//! Decides whether some bytes may be written to a disk. Each [`Purpose`] must leave a certain space free.
//!
//! The work that frees space may take the most. The caller decides what a shortage means: a checkpoint waits, a load
//! stops, and the leader's data is rejected. A disk whose size is unknown admits everything.

use std::path::Path;
use std::time::Duration;

use super::{DataSizes, ROWS_TIMES_MAX, floor, margin};
use crate::host::{self, DiskSpace};
use crate::replica::disks::{STATE, disk_of};

/// After a load that did not fit, the next one waits for this multiple of its duration, up to a limit.
const RETRY_PAUSE_TIMES: u32 = 4;
const RETRY_PAUSE_MAX: Duration = Duration::from_mins(5);

/// What disk space is needed for.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Purpose {
    /// The estimate of a whole refill, before it begins. Its download and its load are admitted again, step by step.
    Refill,
    /// A checkpoint, or a step of compaction. It leaves the log space for votes.
    Checkpoint,
    /// The load of a snapshot into a new state store.
    Load,
    /// A snapshot file that is written or received, beside data of these sizes.
    Snapshot(DataSizes),
    /// Entries from the leader, beside data of these sizes.
    Entries(DataSizes),
    /// Work that has a slower or less safe alternative, which needs less space.
    Optional,
}

/// A write does not fit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Shortage {
    pub(crate) free: u64,
}

impl Purpose {
    /// The space that must stay free.
    fn kept_free(self, disk: DiskSpace) -> u64 {
        match self {
            Self::Refill => 0,
            // A checkpoint that needs no space is always admitted.
            Self::Checkpoint => disk.free.min(floor(disk, 0) / 4),
            Self::Load => floor(disk, 0),
            Self::Snapshot(sizes) => floor(disk, sizes.overlay),
            Self::Entries(sizes) => floor(disk, sizes.overlay) + lag_reserve(disk, sizes),
            Self::Optional => margin(disk),
        }
    }

    /// Returns the space that this purpose may take, if that is at least `bytes`.
    pub(super) fn admit(self, disk: DiskSpace, bytes: u64) -> Result<u64, Shortage> {
        let spare = disk.free.checked_sub(self.kept_free(disk));
        spare.filter(|spare| *spare >= bytes).ok_or(Shortage { free: disk.free })
    }
}

/// The free space that entries leave while a member applies or compacts them more slowly than they arrive. Its log can
/// be purged only after it was applied and a snapshot has fitted, so a log that took this space would stay for good.
fn lag_reserve(disk: DiskSpace, sizes: DataSizes) -> u64 {
    let lags = sizes.unapplied > 0 || sizes.is_snapshot_postponed;
    if lags { margin(disk) + sizes.unapplied + sizes.next_snapshot } else { 0 }
}

/// Measures the disk of a folder. Returns the space that `purpose` may take there, if that is at least `bytes`.
pub(crate) fn admit(purpose: Purpose, folder: &Path, bytes: u64) -> Result<u64, Shortage> {
    let disk = match purpose {
        // Free inodes do not count here, because this estimate can end a sole voter's process.
        Purpose::Refill => host::disk_space(folder).filter(|disk| disk.size > 0),
        _ => disk_of(folder),
    };
    disk.map_or(Ok(u64::MAX), |disk| purpose.admit(disk, bytes))
}

/// Whether the checkpoint of an overlay of this size is far from filling the disk.
pub(crate) fn has_ample_space(data_dir: &Path, overlay: u64) -> bool {
    admit(Purpose::Optional, &data_dir.join(STATE), overlay * ROWS_TIMES_MAX).is_ok()
}

/// Returns a check of whether a state that is loaded into this folder may grow by some bytes.
pub(crate) fn load_space_check(folder: &Path) -> impl Fn(u64) -> bool + Sync {
    // A load calls it from threads of its own, which must measure a simulated disk too.
    let simulated = host::simulated();
    move |bytes| {
        let _host = simulated.as_ref().map(host::SimulatedHost::enter);
        admit(Purpose::Load, folder, bytes).is_ok()
    }
}

/// The pause after a load that did not fit. The size of a state is known only once it is loaded.
pub(crate) fn retry_pause(attempt: Duration, pause_min: Duration) -> Duration {
    (attempt * RETRY_PAUSE_TIMES).clamp(pause_min, RETRY_PAUSE_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1024 * 1024;

    #[test]
    fn each_purpose_is_admitted_up_to_the_space_that_it_must_leave_free() {
        let disk = DiskSpace { free: 500 * MIB, size: 1024 * MIB };
        let sizes = DataSizes { overlay: 3 * MIB, next_snapshot: 100 * MIB, ..DataSizes::default() };
        let lagging = DataSizes { unapplied: 10 * MIB, ..sizes };
        let table = [
            (Purpose::Refill, 0),
            (Purpose::Checkpoint, 4),
            (Purpose::Load, 16),
            (Purpose::Snapshot(lagging), 22),
            (Purpose::Entries(sizes), 22),
            (Purpose::Entries(lagging), 22 + 64 + 10 + 100),
            (Purpose::Optional, 64),
        ];
        for (purpose, kept_free) in table {
            let spare = disk.free - kept_free * MIB;
            assert_eq!(purpose.admit(disk, spare), Ok(spare), "{purpose:?}");
            assert_eq!(purpose.admit(disk, spare + 1), Err(Shortage { free: disk.free }), "{purpose:?}");
        }
    }

    #[test]
    fn a_full_disk_admits_an_empty_checkpoint_but_no_load() {
        let full = DiskSpace { free: MIB, size: 1024 * MIB };
        assert_eq!(Purpose::Checkpoint.admit(full, 0), Ok(0));
        assert!(Purpose::Checkpoint.admit(full, 1).is_err());
        assert!(Purpose::Load.admit(full, 0).is_err());
    }
}
