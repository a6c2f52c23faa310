//! Alarms and metrics for free disk space on the file system of the data directory.
//!
//! If parts of the directory are on other disks, the fullest disk counts.
//!
//! `disk_low` is raised early enough to act on it. `disk_nearly_full` replaces it when little space is left, or less
//! than the node's reserve.

use std::path::{Path, PathBuf};

use super::cause::{Cause, Causes};
use crate::host::DiskSpace;
use crate::node::datadir::fullest_disk;
use crate::node::scrape::on_scrape;
use crate::raft::{DiskGauge, DiskUsage, Integrity, scarce_inodes};
use crate::telemetry::Metrics;
use crate::types::AlarmName;

/// An alarm that is active while less than `percent` of the disk is free.
struct Level {
    percent: u64,
    name: AlarmName,
    action: &'static str,
}

/// The most severe level comes first.
const LEVELS: [Level; 2] = [
    Level {
        percent: 5,
        name: AlarmName::DiskNearlyFull,
        action: "free disk space or enlarge the disk now, or delete keys and run 'quorate compact' at a later revision \
         than the deletes: writes that add data are rejected once no majority of the voters has its reserve",
    },
    Level {
        percent: 20,
        name: AlarmName::DiskLow,
        action: "find out what is growing, then free disk space or enlarge the disk; never delete files in the node's \
         log/ or snapshots/",
    },
];

/// Hysteresis: an active alarm clears only this many percent above its threshold, so that it does not flap.
const HYSTERESIS_PERCENT: u64 = 2;

/// `disk_low` is also raised while the free space beyond the reserve is less than the reserve divided by this.
const LOW_RESERVE_PART: u64 = 4;

/// The state of this node's disk space alarms.
#[derive(Debug)]
pub(super) struct Disk {
    data_dir: PathBuf,
    /// The index of the active alarm in [`LEVELS`].
    level: Option<usize>,
}

impl Disk {
    pub(super) fn new(data_dir: &Path) -> Self {
        Self { data_dir: data_dir.to_owned(), level: None }
    }

    /// Measures the disk space at each scrape.
    pub(super) fn register_metrics(&self, metrics: &Metrics) {
        let data_dir = self.data_dir.clone();
        on_scrape(metrics, move |scrape| {
            let Some(DiskSpace { free, size }) = fullest_disk(&data_dir) else { return Ok(()) };
            let help = "Disk space available to this process on the file system of the data directory";
            scrape.gauge("disk_free_bytes", help, Some(free as f64))?;
            let help = "Used plus available disk space on the file system of the data directory";
            scrape.gauge("disk_size_bytes", help, Some(size as f64))
        });
    }

    pub(super) fn causes(&mut self, gauge: &DiskGauge, integrity: &Integrity) -> Causes {
        let space = fullest_disk(&self.data_dir);
        let report = gauge.report();
        // An active alarm stays until space has been freed.
        let is_short = report.is_short && (!report.is_freeing || self.level == Some(0));
        let mut cause = space.and_then(|space| self.evaluate(space, gauge.usage(), is_short));
        if let Some(cause) = &mut cause
            && let Some(inodes) = scarce_inodes(&self.data_dir)
        {
            cause.detail = format!("only {inodes} inodes are free on the file system of the data directory");
            cause.action = "find the folder with many small files ('df -i', 'du --inodes'), and delete those files";
        }
        if let Some(cause) = cause.as_mut().filter(|_| gauge.is_catch_up_blocked()) {
            cause.detail = format!("the leader's snapshot does not fit, so this member lags: {}", cause.detail);
            cause.action = "free disk space or enlarge the disk: a catch-up needs free space for up to twice the data";
        }
        if let Some(cause) = cause.as_mut().filter(|_| integrity.is_unloaded()) {
            cause.detail = "the state does not fit, so this member only votes".into();
            cause.action = "free as much disk space as state/ takes on another member, or enlarge the disk; this member \
                            then loads its state without a restart";
        } else if let Some(cause) = cause.as_mut().filter(|_| integrity.awaits_refill()) {
            cause.action = "this quarantined member keeps the space for its refill, and lags until that ends. If it \
                            fails, see docs/runbooks.md#a-replica-is-quarantined";
        }
        let cause = cause.or_else(|| gauge.lacks_catch_up_space().then(no_catch_up_space));
        cause.map(|cause| (self.data_dir.display().to_string(), cause)).into_iter().collect()
    }

    /// `usage` describes the disk with the least space beyond its reserve, which need not be the fullest disk.
    fn evaluate(&mut self, fullest: DiskSpace, usage: Option<DiskUsage>, is_short: bool) -> Option<Cause> {
        let slack = |at: usize| if self.level.is_some_and(|level| level <= at) { HYSTERESIS_PERCENT } else { 0 };
        let by_share = |at: usize| fullest.free < fullest.size / 100 * (LEVELS[at].percent + slack(at));
        let is_low = |DiskUsage { space, reserve, .. }| {
            space.free < reserve + reserve / LOW_RESERVE_PART + space.size / 100 * slack(1)
        };
        let by_reserve = [is_short, usage.is_some_and(is_low)];
        self.level = (0..LEVELS.len()).find(|at| by_share(*at) || by_reserve[*at]);
        let at = self.level?;
        let shown = |bytes| bytesize::ByteSize(bytes).display().iec().to_string();
        let free = |DiskSpace { free, size }| {
            format!("{} of {} are free on the file system of the data directory", shown(free), shown(size))
        };
        let detail = match usage.filter(|_| by_reserve[at]) {
            Some(DiskUsage { space, reserve, .. }) => {
                format!(
                    "{}; the node reserves {} for checkpoints, snapshots, compaction and a catch-up",
                    free(space),
                    shown(reserve)
                )
            }
            None => free(fullest),
        };
        Some(Cause { name: LEVELS[at].name, since: None, detail, action: LEVELS[at].action })
    }
}

/// Writes are still accepted if other files take the space, or if an earlier release has filled the store this far.
fn no_catch_up_space() -> Cause {
    let detail =
        "a snapshot from the leader would not fit, so this member may not return after an outage or corruption"
            .to_owned();
    Cause {
        name: AlarmName::DiskLow,
        since: None,
        detail,
        action: "remove the old data of a repair ('diverged', 'damaged-*'), give the node disk space for six times the \
                 data, or delete keys",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_filling_disk_raises_disk_low_and_then_disk_nearly_full() {
        let mut disk = Disk::new(Path::new("/data"));
        let mut alarm_at = |percent: u64| {
            let cause = disk.evaluate(DiskSpace { free: percent * 10, size: 1_000 }, None, false);
            cause.map_or("", |cause| cause.name.as_str())
        };
        let filling = [50, 20, 19, 21, 5, 4, 6, 7, 21, 22].map(&mut alarm_at);
        let low = "disk_low";
        let full = "disk_nearly_full";
        assert_eq!(filling, ["", "", low, low, low, full, full, low, low, ""]);
    }

    #[test]
    fn disk_alarm_thresholds_account_for_the_reserved_disk_space() {
        let mut disk = Disk::new(Path::new("/data"));
        let alarm = |free| {
            let space = DiskSpace { free, size: 1_000 };
            let cause = disk.evaluate(space, Some(DiskUsage { space, reserve: 400 }), free < 400);
            cause.map_or("", |cause| cause.name.as_str())
        };
        assert_eq!([500, 499, 399, 519, 520].map(alarm), ["", "disk_low", "disk_nearly_full", "disk_low", ""]);
    }
}
