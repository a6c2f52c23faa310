//! Measures whether the disk of this node is nearly full. `kv::space` then rejects writes that add data.
//!
//! One full disk stops only its own node while the others are up. A disk that another process fills between two probes
//! is noticed too late.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use crate::host::{self, DiskSpace};

/// With less than this a disk is nearly full, in bytes, and as a part of a small one, as a divisor: what comes in until all have heard
/// of it, and what deletes and compaction write, must have room.
const RESERVE_BYTES: u64 = 256 * 1024 * 1024;
const RESERVE_PART: u64 = 50;

/// Whether the disk of this node is nearly full, when it was looked at last. Clones are the same.
#[derive(Debug, Clone, Default)]
pub(in crate::node) struct FreeSpace(Arc<AtomicBool>);

impl FreeSpace {
    pub(super) fn look(&self, data_dir: &Path) {
        self.0.store(host::disk_space(data_dir).is_some_and(is_nearly_full), Ordering::Relaxed);
    }

    pub(in crate::node) fn is_short(&self) -> bool {
        self.0.load(Ordering::Relaxed)
    }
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
