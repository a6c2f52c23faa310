//! The data directory: its lock and identity, its small metadata files, and the disk space and file descriptors it
//! needs.
//!
//! The log, the state and the snapshots inside it belong to `raft`.

pub(super) mod advertised;
pub(super) mod cleanup;
pub(super) mod directory;
pub(super) mod error;
pub(super) mod etcd_guard;
pub(super) mod files;
pub(super) mod forced_start;
pub(super) mod free_space;
pub(super) mod last_members;
pub(super) mod lineage;
pub(super) mod markers;
pub(super) mod open_files;
mod parts;
pub(super) mod preflight;
pub(super) mod quarantine;
pub(super) mod requests;
pub(super) mod successor;
pub(super) mod swap;
pub(super) mod unlocking;

use parking_lot::Mutex;

use self::free_space::FreeSpace;
use self::open_files::OpenFiles;
use crate::raft::RaftNode;

/// What a running node tracks about its data directory.
pub(super) struct DataDir {
    open_files: Mutex<OpenFiles>,
    free_space: FreeSpace,
}

impl Default for DataDir {
    fn default() -> Self {
        Self { open_files: Mutex::new(OpenFiles::at_startup()), free_space: FreeSpace::default() }
    }
}

impl DataDir {
    pub(super) fn free_space(&self) -> &FreeSpace {
        &self.free_space
    }

    /// Adjusts the reserved file descriptors to the log and the membership, and follows Raft's measurements of the
    /// disk.
    pub(super) fn refresh(&self, raft: &RaftNode) {
        self.open_files.lock().reserve(raft.log_files().len(), raft.roster().members.len().saturating_sub(1));
        self.free_space.follow(raft.disk());
    }
}
