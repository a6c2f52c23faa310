//! Shared snapshots in which some values are corrupt.

use std::io;
use std::sync::atomic::Ordering;

use super::{SnapshotHandle, SnapshotStore};
use crate::replica::disks::{SNAPSHOTS, STATE, entries};
use crate::state::LostValues;
use crate::state::snapshot::{SnapshotError, SnapshotReader};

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
