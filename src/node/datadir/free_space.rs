//! Measures whether the disk of this node is nearly full. `kv::space` then rejects writes that add data.
//!
//! One full disk stops only its own node while the others are up. A disk that another process fills between two probes
//! is noticed too late.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use super::parts::PARTS;
use crate::host::{self, DiskSpace};

/// A disk is nearly full with fewer free bytes than this, or, if it is small, than its size divided by the second number.
/// The reserve is for writes that arrive until all members know, and for deletes and compaction.
const RESERVE_BYTES: u64 = 256 * 1024 * 1024;
const RESERVE_PART: u64 = 50;

/// Whether a disk of this node was nearly full at the last measurement. Clones share the value.
#[derive(Debug, Clone, Default)]
pub(in crate::node) struct FreeSpace(Arc<AtomicBool>);

impl FreeSpace {
    pub(super) fn measure(&self, data_dir: &Path) {
        self.0.store(disks(data_dir).any(is_nearly_full), Ordering::Relaxed);
    }

    pub(in crate::node) fn is_short(&self) -> bool {
        self.0.load(Ordering::Relaxed)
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

fn is_nearly_full(DiskSpace { free, size }: DiskSpace) -> bool {
    free < RESERVE_BYTES.min(size / RESERVE_PART)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_disk_is_nearly_full_while_there_is_still_room_to_make_room() {
        const GIB: u64 = 1 << 30;
        for (free, size, expected) in [
            (GIB, 500 * GIB, false),
            (GIB / 4, 500 * GIB, false),
            (GIB / 4 - 1, 500 * GIB, true),
            // A small disk is not full from the first day.
            (GIB / 4, GIB, false),
            (GIB / 100, GIB, true),
            (0, 0, false),
        ] {
            assert_eq!(is_nearly_full(DiskSpace { free, size }), expected, "{free} of {size}");
        }
    }
}
