//! Reserves file descriptors for the node, so that client connections can't use them up ([`crate::host::files`]).
//!
//! The log can always open its next file, and a snapshot can be loaded next to the live state.

use rustix::process::{Resource, getrlimit};

use crate::host::files::ReservedFiles;
use crate::storage::open_value_files_max;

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
    pub(super) fn reserve(&mut self, log_files: usize, peers: usize) {
        let log = LOG_FILES.max(log_files + log_files / LOG_GROWTH_PART);
        let peers = peers.max(PEERS_MIN);
        let limit = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
        let share = usize::try_from(limit / CONNECTIONS_PART).unwrap_or(usize::MAX);
        let connections = share.clamp(peers * MEMBER_CONNECTIONS_MIN, peers * MEMBER_CONNECTIONS_MAX);
        let state = STATE_FILES + 2 * (open_value_files_max() - 1);
        self.reserved.set(STATES * state + OTHER_FILES + connections + log, connections);
    }
}
