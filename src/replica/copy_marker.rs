//! Records that the state is a copy of one other member's: the empty file `snapshots/copy.unconfirmed`.
//!
//! A copy has every fault of its source, so it is no evidence that the source is right. `node::verify` does not count
//! it in a vote until other replicas have confirmed it.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;

use crate::types::LogIndex;

const FILE: &str = crate::host::data_files::UNCONFIRMED_COPY.name;

/// Marks this replica as an unconfirmed copy, across restarts.
#[derive(Debug)]
pub(crate) struct CopyMarker {
    dir: PathBuf,
    is_set: AtomicBool,
    /// The last index of the newest snapshot received since startup. Locked while the marker file changes.
    copied_upto: Mutex<LogIndex>,
}

impl CopyMarker {
    pub(super) fn open(dir: &Path) -> io::Result<Self> {
        let is_set = dir.join(FILE).try_exists()?.into();
        Ok(Self { dir: dir.to_owned(), is_set, copied_upto: Mutex::new(LogIndex::ZERO) })
    }

    pub(crate) fn is_set(&self) -> bool {
        self.is_set.load(Ordering::Acquire)
    }

    /// Creates the marker. Call it before a received snapshot is renamed to its final name. Blocks on the disk.
    pub(super) fn set(&self, upto: LogIndex) -> io::Result<()> {
        let mut copied_upto = self.copied_upto.lock();
        *copied_upto = upto.max(*copied_upto);
        File::create(self.dir.join(FILE))?;
        self.is_set.store(true, Ordering::Release);
        File::open(&self.dir)?.sync_all()
    }

    /// Removes the marker, unless the confirmed state is from before the copy. Blocks on the disk.
    pub(crate) fn confirm(&self, index: LogIndex) -> io::Result<()> {
        let copied_upto = self.copied_upto.lock();
        if index < *copied_upto || !self.is_set.swap(false, Ordering::AcqRel) {
            return Ok(());
        }
        fs::remove_file(self.dir.join(FILE))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_installed_snapshot_stays_unconfirmed_across_restarts_until_the_state_at_its_index_is_confirmed() {
        let dir = tempfile::tempdir().unwrap();
        let open = || CopyMarker::open(dir.path()).unwrap();
        let marker = open();
        marker.set(LogIndex::new(10)).unwrap();
        marker.confirm(LogIndex::new(9)).unwrap();
        assert!(marker.is_set() && open().is_set());
        marker.confirm(LogIndex::new(10)).unwrap();
        assert!(!marker.is_set() && !open().is_set());
    }
}
