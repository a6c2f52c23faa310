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

/// One file system of a data directory.
#[derive(Debug, Clone)]
pub(crate) struct Disk {
    pub(super) space: DiskSpace,
    /// The folders that are on it.
    pub(super) parts: Vec<&'static str>,
    /// The size of the node's files in those folders. Hard links count once.
    pub(super) own_bytes: u64,
    /// The size of the complete snapshot files, and of those that are being written or received.
    pub(super) snapshot_bytes: (u64, u64),
}

/// Returns `None` for file systems that report a size of zero.
pub(super) fn disk_of(path: &Path) -> Option<DiskSpace> {
    host::disk_space(path).filter(|disk| disk.size > 0)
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
    let (folder, mut seen) = (data_dir.join(parts[0]), BTreeSet::new());
    disk_of(&folder)?;
    let files = parts.iter().filter(|part| !part.is_empty()).flat_map(|part| entries(&data_dir.join(part)));
    let own_bytes = files.filter(is_own).map(|entry| unseen_bytes(&entry, &mut seen)).sum();
    let snapshot_bytes = if parts.contains(&SNAPSHOTS) { snapshot_bytes(&data_dir.join(SNAPSHOTS)) } else { (0, 0) };
    // The free space comes last, so that a file that is removed meanwhile does not count as another program's.
    Some(Disk { space: disk_of(&folder)?, parts: parts.to_vec(), own_bytes, snapshot_bytes })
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

/// The bytes of the complete snapshots in a folder, and of those that are being written or received.
pub(super) fn snapshot_bytes(folder: &Path) -> (u64, u64) {
    let (mut complete, mut partial) = (0, 0);
    for entry in entries(folder) {
        let bytes = entry.metadata().map_or(0, |metadata| metadata.len());
        match entry.path().extension().and_then(|extension| extension.to_str()) {
            Some("snapshot") => complete += bytes,
            Some("tmp" | "part") => partial += bytes,
            _ => {}
        }
    }
    (complete, partial)
}
