//! Decides when snapshots share the state's value files, and manages their folders of hard links (ADR 27).
//!
//! A folder is durable before its snapshot has a name, and is removed after that name is gone. Startup removes the
//! folders that a crash has left without a snapshot. A value file is *retained* if only snapshots still link it.
//!
//! A sole voter has no other member to repair it, so its folders hold copies of the value files.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use parking_lot::Mutex;

use super::{SnapshotHandle, SnapshotStore, SnapshotStoreError};
use crate::replica::disks::{SNAPSHOTS, STATE, entries};
use crate::replica::membership::count_voters;
use crate::replica::policy::NextSnapshotSizes;
use crate::replica::retention;
use crate::replica::space::DiskUsage;
use crate::state::snapshot::{SharedWriter, SnapshotError, SnapshotMeta, SnapshotReader, ValueFolder, folder_index};
use crate::state::{Applied, LostValues, PinnedState, StateReader};
use crate::types::LogIndex;

/// Whether a store's snapshots are shared, and what they retain.
#[derive(Debug, Default)]
pub(super) struct Sharing {
    /// The configured snapshot threshold; `None` if snapshots are never shared.
    snapshot_log_bytes: Option<u64>,
    /// Whether the next snapshot is expected to be shared.
    is_expected: AtomicBool,
    /// Whether this member was the only voter at the last measurement or snapshot.
    is_copying: AtomicBool,
    /// Whether the last attempt to link a value file failed.
    has_failed: AtomicBool,
    /// What the newest snapshot's values take in an export, by estimate; `None` if that is not known.
    estimated_bytes: Mutex<Option<u64>>,
    /// The length of the last export. It corrects an estimate that is too low.
    exported_bytes: AtomicU64,
    /// The size of the retained value files at the last measurement.
    pub(super) retained_bytes: AtomicU64,
    pub(super) has_lost_values: AtomicBool,
}

/// The folder of a shared snapshot.
#[derive(Debug)]
pub(super) struct LinkedFolder {
    path: PathBuf,
    value_bytes: u64,
    is_copy: bool,
    /// Whether its snapshot file is gone, so that the folder is removed with the last handle.
    is_retired: AtomicBool,
    /// The length and SHA-256 of the snapshot's export, once they are known.
    pub(super) export_digest: Mutex<Option<(u64, [u8; 32])>>,
}

impl LinkedFolder {
    pub(super) fn new(path: PathBuf, ValueFolder { value_bytes, is_copy, .. }: ValueFolder) -> Self {
        Self { path, value_bytes, is_copy, is_retired: AtomicBool::new(false), export_digest: Mutex::default() }
    }
}

impl Drop for LinkedFolder {
    fn drop(&mut self) {
        if !*self.is_retired.get_mut() {
            return;
        }
        // Sync first, or a power cut could bring the snapshot back without its values.
        let synced = self.path.parent().map_or(Ok(()), |dir| File::open(dir)?.sync_all());
        if let Err(error) = synced.and_then(|()| fs::remove_dir_all(&self.path)) {
            tracing::warn!(folder = %self.path.display(), %error, "can't remove the folder of an old snapshot");
        }
    }
}

impl SnapshotHandle {
    /// Whether the file refers to value files.
    pub(crate) fn is_shared(&self) -> bool {
        self.0.folder.is_some()
    }

    /// The folder of those value files.
    pub(crate) fn folder(&self) -> Option<&Path> {
        self.0.folder.as_ref().map(|folder| &*folder.path)
    }

    /// Whether that folder holds copies, which must stay independent of the state's files.
    pub(crate) fn has_copies(&self) -> bool {
        self.0.folder.as_ref().is_some_and(|folder| folder.is_copy)
    }

    /// Whether that folder holds hard links to the files of a state.
    pub(crate) fn has_links(&self) -> bool {
        self.is_shared() && !self.has_copies()
    }

    /// The size of the file and of the values that it refers to, in bytes.
    pub(crate) fn data_bytes(&self) -> u64 {
        self.file_bytes().saturating_add(self.0.folder.as_ref().map_or(0, |folder| folder.value_bytes))
    }

    /// Schedules the folder for removal when the last handle is dropped.
    pub(super) fn retire_folder(&self) {
        if let Some(folder) = &self.0.folder {
            folder.is_retired.store(true, Ordering::Release);
        }
    }

    /// Creates the same folder of hard links in another directory.
    pub(super) fn link_folder_into(&self, dir: &Path) -> io::Result<()> {
        let Some(folder) = self.folder() else { return Ok(()) };
        let copy = dir.join(folder.file_name().unwrap_or_default());
        fs::create_dir_all(&copy)?;
        fs::read_dir(folder)?
            .try_for_each(|file| file.and_then(|file| fs::hard_link(file.path(), copy.join(file.file_name()))))
    }
}

/// Removes the folders that belong neither to one of `files`, nor to an unreadable snapshot at a `skipped` index.
pub(super) fn remove_orphaned_folders(dir: &Path, files: &[SnapshotHandle], skipped: &[LogIndex]) -> io::Result<()> {
    for entry in fs::read_dir(dir)? {
        let path = entry?.path();
        let Some(index) = path.file_name().and_then(|name| folder_index(name.to_str()?)) else { continue };
        if path.is_dir() && !skipped.contains(&index) && files.iter().all(|file| file.folder() != Some(&path)) {
            tracing::warn!(folder = %path.display(), "removing a snapshot folder that has no snapshot file");
            // A killed process may have replaced the folder's snapshot without an fsync.
            File::open(dir)?.sync_all()?;
            fs::remove_dir_all(&path)?;
        }
    }
    Ok(())
}

fn has_one_voter(applied: &Applied) -> bool {
    count_voters(&applied.membership) == Ok(1)
}

impl SnapshotStore {
    /// Lets snapshots share value files, given the configured snapshot threshold.
    pub(crate) fn with_sharing(mut self, snapshot_log_bytes: u64) -> Self {
        self.sharing.snapshot_log_bytes = Some(snapshot_log_bytes);
        *self.sharing.is_expected.get_mut() = self.newest().is_some_and(|newest| newest.is_shared());
        self.estimate_export();
        self
    }

    /// Samples the newest snapshot, if it is shared. Blocks on the disk.
    pub(super) fn estimate_export(&self) {
        let shared = self.newest().filter(SnapshotHandle::is_shared);
        let estimate = shared.and_then(|file| file.estimated_value_bytes());
        *self.sharing.estimated_bytes.lock() = estimate;
    }

    /// The expected length of the newest snapshot's export.
    fn export_bytes(&self, newest: &SnapshotHandle) -> u64 {
        let exported = |file: &SnapshotHandle| file.0.exported_bytes.get().copied();
        if let Some(bytes) = self.files.lock().iter().find_map(exported) {
            self.sharing.exported_bytes.store(bytes, Ordering::Relaxed);
        }
        let estimate = self.sharing.estimated_bytes.lock().unwrap_or(u64::MAX).saturating_add(newest.file_bytes());
        estimate.max(self.sharing.exported_bytes.load(Ordering::Relaxed)).min(newest.data_bytes())
    }

    /// Whether the next snapshot is expected to be shared.
    pub(crate) fn is_sharing(&self) -> bool {
        self.sharing.is_expected.load(Ordering::Relaxed)
    }

    /// The size of the value files that only snapshots link, at the last [`Self::measure`].
    pub(crate) fn retained_value_bytes(&self) -> u64 {
        self.sharing.retained_bytes.load(Ordering::Relaxed)
    }

    /// The latest snapshot, if it is shared and was found corrupt. The state may then be corrupt too.
    pub(crate) fn corrupt_shared(&self) -> Option<SnapshotHandle> {
        self.files.lock().first().filter(|file| file.is_shared() && file.is_corrupt()).cloned()
    }

    pub(crate) fn sizes_of(&self, file: &SnapshotHandle) -> NextSnapshotSizes {
        let data = file.data_bytes();
        let Some(configured) = self.sharing.snapshot_log_bytes.filter(|_| self.is_sharing()) else {
            // Without links, the next snapshot holds the values too.
            let rewrite = if self.sharing.has_failed.load(Ordering::Relaxed) { data } else { file.file_bytes() };
            return NextSnapshotSizes { rewrite, reserve: rewrite, data };
        };
        // Assume the largest full snapshot too, because the state may shrink below the size for sharing.
        let full = data.min(retention::shared_bytes_min(configured));
        let rewrite = full.max(if file.is_shared() { file.file_bytes() } else { 0 });
        // After garbage collection or a rebuild, all values may have to be copied again.
        let reserve = if self.sharing.is_copying.load(Ordering::Relaxed) { data } else { rewrite };
        NextSnapshotSizes { rewrite, reserve, data: self.export_bytes(file) }
    }

    fn is_large(&self, shareable_bytes: u64) -> bool {
        // Only a shared snapshot can hold a record without its value.
        let bytes_min = |configured| if self.has_lost_values() { 0 } else { retention::shared_bytes_min(configured) };
        self.sharing.snapshot_log_bytes.is_some_and(|configured| shareable_bytes > bytes_min(configured))
    }

    /// Whether a sole voter's next snapshot should hold copies. A full snapshot is compressed, so it and its reserve
    /// may fit where copies do not. The thresholds for the two directions differ, so that the kinds do not alternate.
    fn has_space_for_copies(&self, previous: Option<&SnapshotHandle>, value_bytes: u64) -> bool {
        let fits = |bytes| self.disk.check_snapshot(&self.dir, bytes).is_ok();
        let Some((previous, disk)) = previous.zip(self.disk.usage()) else { return fits(value_bytes) };
        let full_bytes = self.export_bytes(previous);
        if previous.has_copies() {
            let is_compressible = full_bytes < value_bytes.min(previous.data_bytes()) / 4 * 3;
            return !(disk.is_tight() && is_compressible && fits(full_bytes));
        }
        // The copies with their garbage, and the reserve for them.
        let with_copies = DiskUsage { reserve: disk.reserve + 2 * value_bytes, ..disk };
        fits(value_bytes) && !(with_copies.is_tight() && full_bytes < value_bytes / 8 * 7)
    }

    /// Begins a shared snapshot; `None` if it must be a full one.
    pub(super) fn begin_shared<'a>(
        &self,
        pinned: &'a PinnedState,
        meta: &'a SnapshotMeta,
        path: &'a Path,
    ) -> Result<Option<SharedWriter<'a>>, SnapshotStoreError> {
        let mut writer = None;
        if self.is_large(pinned.shareable_bytes()) {
            // Corruption in one snapshot may be in a file that all of them link. Every value is verified again then.
            let previous = self.newest().filter(|_| !self.any_corrupt());
            let mut begun = SharedWriter::begin(pinned, meta, path, previous.as_ref().map(SnapshotHandle::path));
            let is_copying = has_one_voter(pinned.applied());
            self.sharing.is_copying.store(is_copying, Ordering::Relaxed);
            if is_copying {
                begun = if self.has_space_for_copies(previous.as_ref(), pinned.shareable_bytes()) {
                    begun.and_then(SharedWriter::copying)
                } else {
                    Err(io::Error::other("little disk space is free"))
                };
            }
            match begun.map_err(|source| SnapshotStoreError::Dir { path: self.dir.display().to_string(), source }) {
                Ok(begun) => writer = Some(begun),
                Err(error) if error.is_full() => return Err(error),
                Err(_) if self.sharing.has_failed.load(Ordering::Relaxed) => {}
                Err(error) => tracing::info!(%error, "can't share the state's value files; writing full snapshots"),
            }
            self.sharing.has_failed.store(writer.is_none(), Ordering::Relaxed);
        }
        self.sharing.is_expected.store(writer.is_some(), Ordering::Relaxed);
        Ok(writer)
    }

    /// Finds out which kind the next snapshot will have. Returns whether the newest has the wrong kind for a sole
    /// voter.
    pub(super) fn check_kind(&self, state: &StateReader) -> bool {
        let value_bytes = state.shareable_bytes();
        if !self.is_large(value_bytes) {
            self.sharing.is_expected.store(false, Ordering::Relaxed);
        } else if !self.is_sharing() && !self.sharing.has_failed.load(Ordering::Relaxed) {
            // Find out whether links work, and write nothing.
            drop(self.begin_shared(&state.pin(), &SnapshotMeta::default(), &self.dir.join(super::FOREIGN)));
        }
        let is_copying = has_one_voter(&state.applied());
        self.sharing.is_copying.store(is_copying, Ordering::Relaxed);
        self.newest()
            .filter(|newest| is_copying && newest.is_shared())
            .is_some_and(|newest| newest.has_links() || !self.has_space_for_copies(Some(&newest), value_bytes))
    }
}

impl SnapshotStore {
    pub(super) fn has_lost_values(&self) -> bool {
        self.sharing.has_lost_values.load(Ordering::Relaxed)
    }

    /// Once no value is lost any more, the snapshots that lacked one are replaced.
    pub(crate) fn set_has_lost_values(&self, has_lost: bool) {
        self.sharing.has_lost_values.store(has_lost, Ordering::Relaxed);
        for file in self.files.lock().iter() {
            if file.0.lacks_values.swap(has_lost && file.is_shared(), Ordering::AcqRel) && !has_lost {
                file.0.corrupt.store(true, Ordering::Release);
            }
        }
    }
}

impl SnapshotHandle {
    pub(super) fn check_has_values(&self) -> Result<(), SnapshotError> {
        if !self.0.lacks_values.load(Ordering::Acquire) {
            return Ok(());
        }
        let source = io::Error::other("a value is lost; see 'quorate alarms'");
        Err(SnapshotError::Io { action: "export the snapshot".into(), source })
    }

    /// A reader that takes a corrupt value from another folder of the same data directory, or else returns a
    /// placeholder.
    pub(crate) fn open_for_recovery(&self) -> Result<SnapshotReader, SnapshotError> {
        let mut folders = Vec::new();
        if let Some(snapshots) = self.path().parent().filter(|parent| parent.ends_with(SNAPSHOTS)) {
            folders.extend(entries(&snapshots.with_file_name(STATE)).map(|store| store.path().join("values")));
            folders.extend(entries(snapshots).map(|entry| entry.path()));
            folders.retain(|folder| folder.is_dir());
        }
        Ok(SnapshotReader::open(self.path())?.without_unused_sha256().with_placeholders(folders))
    }

    /// Verifies the file, and returns the values for which [`Self::open_for_recovery`] has only placeholders.
    pub(crate) fn find_lost_values(&self) -> Result<LostValues, SnapshotError> {
        let mut reader = self.open_for_recovery()?;
        reader.try_for_each(|record| record.map(drop))?;
        Ok(reader.lost_values())
    }
}

#[cfg(test)]
mod tests;
