//! Measures the disks of a data directory, and the node's files on them. All functions block on the disk.

use std::collections::BTreeSet;
use std::fs::{self, DirEntry};
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use crate::host::{self, DiskSpace};

/// The folders of a data directory, each of which may be on another disk.
pub(super) const LOG: &str = "log";
pub(super) const STATE: &str = "state";
pub(super) const SNAPSHOTS: &str = "snapshots";
const PARTS: [&str; 4] = ["", LOG, STATE, SNAPSHOTS];

/// The unit of `st_blocks`.
const BLOCK_BYTES: u64 = 512;

/// The inodes that count as no space. A new state store has about 90 files.
const SPARE_INODES: u64 = 128;

/// Each further inode counts as this many bytes, which is a quarter of a log chunk or a value file.
const INODE_BYTES: u64 = 16 * 1024 * 1024;

/// What opening the stores and saving a few votes takes.
const START_BYTES: u64 = 16 * 1024;
const START_INODES: u64 = 8;

/// One file system of a data directory.
#[derive(Debug, Clone)]
pub(crate) struct Disk {
    pub(super) space: DiskSpace,
    /// The folders that are on it.
    pub(super) parts: Vec<&'static str>,
    /// The size of the node's files in those folders. Hard links count once.
    pub(super) own_bytes: u64,
    /// The size of the snapshot files that are being written or received.
    pub(super) partial_snapshot_bytes: u64,
}

/// The space of a file system, which is also limited by its free inodes; `None` if it reports a size of zero.
pub(super) fn disk_of(path: &Path) -> Option<DiskSpace> {
    let disk = host::disk_space(path).filter(|disk| disk.size > 0)?;
    Some(DiskSpace { free: disk.free.min(host::free_inodes(path).map_or(u64::MAX, bytes_of_inodes)), ..disk })
}

fn bytes_of_inodes(free_inodes: u64) -> u64 {
    free_inodes.saturating_sub(SPARE_INODES).saturating_mul(INODE_BYTES)
}

/// The free inodes of a data directory's disk on which they run out before the bytes do.
pub(crate) fn scarce_inodes(data_dir: &Path) -> Option<u64> {
    PARTS.into_iter().map(|part| data_dir.join(part)).find_map(|folder| {
        let free_bytes = host::disk_space(&folder)?.free;
        host::free_inodes(&folder).filter(|inodes| bytes_of_inodes(*inodes) < free_bytes)
    })
}

/// What the disk of the log or of the state lacks for a start, if anything. Before it reports a lack, it removes the
/// unfinished snapshots and loads that the start would remove.
pub(crate) fn lack_at_start(data_dir: &Path) -> Option<String> {
    lack(data_dir)?;
    let ends_with = |entry: &DirEntry, end: &str| entry.file_name().to_string_lossy().ends_with(end);
    // A failure leaves the lack, which is reported.
    for file in entries(&data_dir.join(SNAPSHOTS)).filter(|entry| ends_with(entry, ".snapshot.tmp")) {
        let _ = fs::remove_file(file.path());
    }
    for folder in entries(&data_dir.join(STATE)).filter(|entry| ends_with(entry, ".tmp")) {
        let _ = fs::remove_dir_all(folder.path());
    }
    lack(data_dir)
}

fn lack(data_dir: &Path) -> Option<String> {
    [LOG, STATE].into_iter().map(|part| data_dir.join(part)).find_map(|folder| {
        let disk = host::disk_space(&folder).filter(|disk| disk.size > 0)?;
        if host::free_inodes(&folder).is_some_and(|inodes| inodes < START_INODES) {
            return Some(format!("the disk of {} has no free inodes; delete other files on it", folder.display()));
        }
        (disk.free < START_BYTES).then(|| format!("the disk of {} is full; free disk space", folder.display()))
    })
}

pub(crate) fn smallest_disk_bytes(data_dir: &Path) -> Option<u64> {
    PARTS.into_iter().filter_map(|part| disk_of(&data_dir.join(part))).map(|disk| disk.size).min()
}

/// The disks whose size is known.
pub(crate) fn measure(data_dir: &Path) -> Vec<Disk> {
    let device = |part: &&str| fs::metadata(data_dir.join(part)).ok().map(|folder| folder.dev());
    let mut parts = PARTS;
    parts.sort_by_cached_key(device);
    parts.chunk_by(|one, next| device(one) == device(next)).filter_map(|parts| measure_one(data_dir, parts)).collect()
}

fn measure_one(data_dir: &Path, parts: &[&'static str]) -> Option<Disk> {
    let folder = data_dir.join(parts[0]);
    let mut seen = BTreeSet::new();
    disk_of(&folder)?;
    let files = parts.iter().filter(|part| !part.is_empty()).flat_map(|part| entries(&data_dir.join(part)));
    let own_bytes = files.filter(is_own).map(|entry| unseen_bytes(&entry, &mut seen)).sum();
    let partial_snapshot_bytes =
        if parts.contains(&SNAPSHOTS) { partial_snapshot_bytes(&data_dir.join(SNAPSHOTS)) } else { 0 };
    // The free space comes last, so that a file that is removed meanwhile does not count as another program's.
    Some(Disk { space: disk_of(&folder)?, parts: parts.to_vec(), own_bytes, partial_snapshot_bytes })
}

/// The entries of a folder; none if it can't be read.
pub(super) fn entries(folder: &Path) -> impl Iterator<Item = DirEntry> + use<> {
    fs::read_dir(folder).into_iter().flatten().flatten()
}

/// The folders may also hold an operator's files.
fn is_own(entry: &DirEntry) -> bool {
    let name = entry.file_name().to_string_lossy().into_owned();
    name.parse::<u64>().is_ok()
        || [".wal", ".snapshot", ".values", ".part", ".tmp"].iter().any(|end| name.ends_with(end))
}

fn unseen_bytes(entry: &DirEntry, seen: &mut BTreeSet<u64>) -> u64 {
    match entry.metadata() {
        Ok(folder) if folder.is_dir() => entries(&entry.path()).map(|entry| unseen_bytes(&entry, seen)).sum(),
        Ok(file) if seen.insert(file.ino()) => file.len().min(file.blocks() * BLOCK_BYTES),
        Ok(_) | Err(_) => 0,
    }
}

/// The bytes of the snapshots in a folder that are being written or received.
pub(super) fn partial_snapshot_bytes(folder: &Path) -> u64 {
    let is_partial = |entry: &DirEntry| entry.path().extension().is_some_and(|end| end == "tmp" || end == "part");
    entries(folder).filter(is_partial).map(|entry| entry.metadata().map_or(0, |metadata| metadata.len())).sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn few_free_inodes_count_as_little_free_space() {
        assert_eq!([0, 128, 192, u64::MAX].map(bytes_of_inodes), [0, 0, 1 << 30, u64::MAX]);
    }
}
