//! A disk with a size, flipped bits and bad sectors, under the real pages, value files and shared snapshots.
//!
//! A write never fails. Instead, using more than the size is a violation.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::ops::Range;
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use parking_lot::Mutex;
use quorate::internals::host::{DiskSpace, SimulatedDisk};
use quorate::internals::storage::{Engine as _, SimulatedEngines as _};

use crate::sim::invariants::Violation;
use crate::sim::memory_log::MemoryLog;
use crate::storage::MemoryEngines;

pub(crate) const DISK_BYTES: u64 = 8 << 20;
const SECTOR_BYTES: u64 = 512;

#[derive(Debug)]
pub(crate) struct Disk {
    folder: PathBuf,
    log: MemoryLog,
    engines: MemoryEngines,
    /// The bytes of other programs.
    pub(crate) foreign: AtomicU64,
    /// Other programs take whatever is free beyond this.
    pub(crate) free_max: AtomicU64,
    pub(crate) is_state_hanging: AtomicBool,
    peak: AtomicU64,
    /// The open file keeps its inode from being reused.
    bad_sectors: Mutex<Vec<(File, Range<u64>)>>,
    was_damaged: AtomicBool,
}

/// The files below a folder, sorted by path.
pub(crate) fn files(folder: &Path) -> BTreeMap<PathBuf, fs::Metadata> {
    let entries = fs::read_dir(folder).into_iter().flatten().flatten();
    let entries = entries.filter_map(|entry| Some((entry.path(), entry.metadata().ok()?)));
    entries.flat_map(|(path, file)| if file.is_dir() { files(&path) } else { [(path, file)].into() }).collect()
}

impl Disk {
    pub(crate) fn new(folder: &Path, log: &MemoryLog, engines: &MemoryEngines) -> Self {
        let (foreign, peak, bad_sectors, was_damaged) = Default::default();
        Self {
            folder: folder.to_owned(),
            log: log.clone(),
            engines: engines.clone(),
            foreign,
            free_max: DISK_BYTES.into(),
            is_state_hanging: AtomicBool::new(false),
            peak,
            bad_sectors,
            was_damaged,
        }
    }

    pub(crate) fn check(&self) -> Result<(), Violation> {
        self.space();
        match self.peak.load(Ordering::Relaxed) {
            ..=DISK_BYTES => Ok(()),
            used => Err(Violation::new("a disk never fills", format!("{used} bytes in {}", self.folder.display()))),
        }
    }

    pub(crate) fn log_bytes(&self) -> u64 {
        self.log.size()
    }

    pub(crate) fn was_damaged(&self) -> bool {
        self.was_damaged.load(Ordering::Relaxed)
    }

    /// Damages the byte at `distance` from each occurrence of `start` in the value files. Returns whether there was
    /// one.
    pub(crate) fn damage(&self, start: &[u8], distance: i64, is_unreadable: bool) -> bool {
        let mut is_found = false;
        for path in files(&self.folder.join("state")).into_keys() {
            let bytes = fs::read(&path).unwrap();
            let Some(at) = bytes.windows(start.len()).position(|window| window == start) else { continue };
            let (file, at) =
                (File::options().write(true).open(path).unwrap(), (at as u64).saturating_add_signed(distance));
            if is_unreadable {
                let sector = at - at % SECTOR_BYTES;
                self.bad_sectors.lock().push((file, sector..sector + SECTOR_BYTES));
            } else {
                file.write_all_at(&[bytes[at as usize] ^ 1], at).unwrap();
            }
            is_found = true;
        }
        self.was_damaged.store(true, Ordering::Relaxed);
        is_found
    }

    /// Removes `state/`, as the runbook does.
    pub(crate) fn remove_state(&self) {
        let state = self.folder.join("state");
        fs::read_dir(&state).unwrap().for_each(|entry| self.engines.remove(&entry.unwrap().path()));
        fs::remove_dir_all(state).unwrap();
    }
}

impl SimulatedDisk for Disk {
    fn space(&self) -> DiskSpace {
        let files = ["state", "snapshots"].into_iter().flat_map(|part| files(&self.folder.join(part)).into_values());
        let inodes: BTreeMap<_, _> = files.map(|file| (file.ino(), file.len())).collect();
        let pages: u64 = self.engines.all().iter().map(|engine| engine.size_on_disk().unwrap()).sum();
        let used = inodes.values().sum::<u64>() + pages + self.log.size() + self.foreign.load(Ordering::Relaxed);
        self.peak.fetch_max(used, Ordering::Relaxed);
        DiskSpace { free: DISK_BYTES.saturating_sub(used).min(self.free_max.load(Ordering::Relaxed)), size: DISK_BYTES }
    }

    fn is_state_hanging(&self) -> bool {
        self.is_state_hanging.load(Ordering::Relaxed)
    }

    fn is_unreadable(&self, file: &File, bytes: Range<u64>) -> bool {
        let inode = |file: &File| file.metadata().unwrap().ino();
        let overlaps = |sector: &Range<u64>| sector.start.max(bytes.start) < sector.end.min(bytes.end);
        self.bad_sectors.lock().iter().any(|(bad, sector)| overlaps(sector) && inode(bad) == inode(file))
    }
}
