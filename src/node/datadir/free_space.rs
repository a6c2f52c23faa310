//! The free space on the disks of a data directory. What a node reserves on them is in `raft`.

use std::path::Path;
use std::sync::Arc;

use parking_lot::Mutex;

use super::parts::PARTS;
use crate::host::{self, DiskSpace};
use crate::raft::{DiskGauge, DiskReport};

/// What this node reports about its disks to other members, also before Raft runs. Clones share the value.
#[derive(Debug, Clone, Default)]
pub(in crate::node) struct FreeSpace(Arc<Mutex<DiskGauge>>);

impl FreeSpace {
    pub(super) fn follow(&self, gauge: &DiskGauge) {
        self.0.lock().clone_from(gauge);
    }

    pub(in crate::node) fn report(&self) -> DiskReport {
        self.0.lock().report()
    }
}

/// The space on the disk of a data directory, and on the disks of its parts, which may be others.
fn disks(data_dir: &Path) -> impl Iterator<Item = DiskSpace> {
    let paths = std::iter::once(data_dir.to_owned()).chain(PARTS.map(|part| data_dir.join(part)));
    paths.filter_map(|path| host::disk_space(&path))
}

/// The disk of a data directory that has the smallest share of free space.
pub(in crate::node) fn fullest_disk(data_dir: &Path) -> Option<DiskSpace> {
    disks(data_dir).min_by_key(|disk| (u128::from(disk.free) << 32).checked_div(disk.size.into()).unwrap_or(u128::MAX))
}
