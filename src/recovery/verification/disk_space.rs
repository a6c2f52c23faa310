//! Rejects a drill that would not fit on the disk, before any download.
//!
//! A drill that a node started leaves a tenth of the disk free. Concurrent writers to the disk are not considered.

use std::path::Path;

use crate::recovery::error::Error;
use crate::types::units::format_size;

/// A drill needs this multiple of the unpacked size: for the download, the rebuilt state, and its snapshot.
const COPIES: u64 = 3;

/// The disk space for logs and for an empty node, in bytes.
const OVERHEAD_BYTES: u64 = 64 * 1024 * 1024;

/// A drill started by a node leaves at least `disk size / DISK_RESERVE_DIVISOR` free.
const DISK_RESERVE_DIVISOR: u64 = 10;

/// Fails if there is not enough free disk space for a drill whose objects unpack to `plain_bytes`.
pub(super) fn check(folder: &Path, plain_bytes: u64, by_node: bool) -> Result<(), Error> {
    let disk = rustix::fs::statvfs(folder).map_err(|error| {
        Error::usage(format!("can't determine the free disk space of {}: {error}", folder.display()))
    })?;
    let bytes = |blocks: u64| blocks.saturating_mul(disk.f_frsize);
    let reserve = if by_node { bytes(disk.f_blocks) / DISK_RESERVE_DIVISOR } else { 0 };
    match check_space(plain_bytes, bytes(disk.f_bavail), reserve) {
        Ok(()) => Ok(()),
        Err(lacking) => Err(Error::unavailable(format!(
            "not enough disk space for a drill in {}: {} more is needed; free some space, or choose another directory with \
             --scratch",
            folder.display(),
            format_size(lacking)
        ))),
    }
}

/// Fails with the number of missing bytes if `available` is too small.
fn check_space(plain_bytes: u64, available: u64, reserve: u64) -> Result<(), u64> {
    let needed = plain_bytes.saturating_mul(COPIES).saturating_add(OVERHEAD_BYTES).saturating_add(reserve);
    match needed.saturating_sub(available) {
        0 => Ok(()),
        lacking => Err(lacking),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_drill_needs_disk_space_for_three_copies_of_the_data_plus_a_reserve() {
        const MIB: u64 = 1024 * 1024;
        assert_eq!(check_space(10 * MIB, 94 * MIB, 0), Ok(()));
        assert_eq!(check_space(10 * MIB, 93 * MIB, 0), Err(MIB));
        assert_eq!(check_space(10 * MIB, 94 * MIB, 6 * MIB), Err(6 * MIB));
        assert!(check_space(u64::MAX, u64::MAX - 1, 0).is_err());
    }
}
