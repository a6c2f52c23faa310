//! The data directory: its lock and identity, its small metadata files, and the disk space and file descriptors it
//! needs.
//!
//! The log, the state and the snapshots inside it belong to `raft`.

pub(super) mod advertised;
pub(super) mod directory;
pub(super) mod error;
pub(super) mod etcd_guard;
pub(super) mod files;
pub(super) mod forced_start;
pub(super) mod last_members;
pub(super) mod lineage;
pub(super) mod markers;
mod parts;
pub(super) mod preflight;
pub(super) mod quarantine;
pub(super) mod requests;
pub(super) mod successor;
pub(super) mod swap;
pub(super) mod unlocking;

use std::path::Path;

use parking_lot::Mutex;
use rustix::process::{Resource, getrlimit};

use self::parts::PARTS;
use crate::host::files::ReservedFiles;
use crate::host::{self, DiskSpace};
use crate::raft::{DiskGauge, DiskReport, RaftNode};
use crate::storage::open_value_files_max;

/// What a running node tracks about its data directory.
pub(super) struct DataDir {
    open_files: Mutex<OpenFiles>,
    gauge: Mutex<DiskGauge>,
}

impl Default for DataDir {
    fn default() -> Self {
        Self { open_files: Mutex::new(OpenFiles::at_startup()), gauge: Mutex::default() }
    }
}

impl DataDir {
    /// What this node reports about its disks to other members, also before Raft runs.
    pub(super) fn disk_report(&self) -> DiskReport {
        self.gauge.lock().report()
    }

    /// Adjusts the reserved file descriptors to the log and the membership, and follows Raft's measurements of the
    /// disk.
    pub(super) fn refresh(&self, raft: &RaftNode) {
        self.open_files.lock().reserve(raft.log_files().len(), raft.roster().members.len().saturating_sub(1));
        self.gauge.lock().clone_from(raft.disk());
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

/// The open files of one state store: sled has one per object size class, and a few more. It includes one value file.
const STATE_FILES: usize = 82;

/// The states open at once: one serves requests while a snapshot is loaded into the other.
const STATES: usize = 2;

/// The files of a log that is purged after snapshots. It may grow to five times the snapshot threshold, and each file
/// holds a quarter of that threshold.
const LOG_FILES: usize = 21;

/// Headroom for a long log: it may grow by 1/N of its size before connections must give up descriptors.
const LOG_GROWTH_PART: usize = 4;

/// Snapshots, locks, listeners, standard streams, spare client connection slots, the runtime and the object stores.
const OTHER_FILES: usize = 24;

/// The minimum number of peers to reserve for. The real number is not known at startup.
const PEERS_MIN: usize = 2;

/// Connections to each other member, and as many from it. An idle member uses the minimum. A busy and distant one uses
/// the maximum, mostly for forwarded writes.
const MEMBER_CONNECTIONS_MIN: usize = 7;
const MEMBER_CONNECTIONS_MAX: usize = 56;

/// Above the minimum, the connections in each direction get at most 1/N of the file limit.
const CONNECTIONS_PART: u64 = 16;

/// The file descriptors that a node has reserved.
///
/// The log can always open its next file, and a snapshot can be loaded next to the live state.
#[derive(Debug)]
pub struct OpenFiles {
    reserved: ReservedFiles,
}

impl OpenFiles {
    /// Reserves what a starting node needs.
    pub(crate) fn at_startup() -> Self {
        let mut files = Self { reserved: ReservedFiles::default() };
        files.reserve(0, PEERS_MIN);
        files
    }

    /// Reserves what a node needs for these numbers of log files and other members.
    fn reserve(&mut self, log_files: usize, peers: usize) {
        let log = LOG_FILES.max(log_files + log_files / LOG_GROWTH_PART);
        let peers = peers.max(PEERS_MIN);
        let limit = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
        let share = usize::try_from(limit / CONNECTIONS_PART).unwrap_or(usize::MAX);
        let connections = share.clamp(peers * MEMBER_CONNECTIONS_MIN, peers * MEMBER_CONNECTIONS_MAX);
        let state = STATE_FILES + 2 * (open_value_files_max() - 1);
        self.reserved.set(STATES * state + OTHER_FILES + connections + log, connections);
    }
}
