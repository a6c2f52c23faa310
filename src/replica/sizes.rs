//! The measurements from which `policy` decides. All sizes are in bytes, and log entries are given by index.

use super::disks::Disk;

/// One measurement of a node's storage.
#[derive(Debug, Clone, Default)]
pub(crate) struct Measurements {
    pub(crate) log: LogSizes,
    pub(crate) state: StateSizes,
    pub(crate) snapshots: SnapshotSizes,
    /// Empty if the size of the disks is not known.
    pub(crate) disks: Vec<Disk>,
    /// Whether the last report of the disk rejects writes.
    pub(crate) is_short: bool,
    /// Whether the leader's snapshot did not fit.
    pub(crate) is_catch_up_blocked: bool,
    /// Whether the state is quarantined. No snapshot is taken then, so nothing can be freed.
    pub(crate) awaits_refill: bool,
    /// Whether the state may be far behind the cluster's, as while this member joins or catches up.
    pub(crate) is_stale: bool,
}

#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct LogSizes {
    pub(crate) bytes: u64,
    /// What was appended since startup, and what `apply` has copied from the state.
    pub(crate) appended: u64,
    pub(crate) copied: u64,
    pub(crate) purged: Option<u64>,
    pub(crate) committed: Option<u64>,
    pub(crate) last: Option<u64>,
    /// Members need the entries after this one.
    pub(crate) needed: Option<u64>,
    /// Archives need the entries after this one.
    pub(crate) archived: Option<u64>,
    pub(crate) has_other_members: bool,
}

#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct StateSizes {
    pub(crate) applied: Option<u64>,
    pub(crate) voters: usize,
    /// The state store with its value files; `None` if it can't be measured.
    pub(crate) bytes: Option<u64>,
    /// The state store without them.
    pub(crate) rows: u64,
    /// What those rows would take in a new state store, which has no free pages.
    pub(crate) live_rows: u64,
    pub(crate) overlay: u64,
    /// The live values in files, and what collecting all those files would free.
    pub(crate) values: u64,
    pub(crate) garbage: u64,
    pub(crate) compaction: CompactionStatus,
    pub(crate) is_compaction_overdue: bool,
    /// Whether garbage collection waits for a snapshot.
    pub(crate) is_collection_limited: bool,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum CompactionStatus {
    #[default]
    Idle,
    /// A snapshot or a watch holds it back.
    Waiting,
    Running,
    /// It has removed versions that the newest snapshot has.
    Finished,
}

#[derive(Debug, Clone, Default)]
pub(crate) struct SnapshotSizes {
    /// The intact snapshots, newest first.
    pub(crate) files: Vec<SnapshotFileSizes>,
    pub(crate) next: NextSnapshotSizes,
    /// The value files that only snapshots have, including a sole voter's copies.
    pub(crate) retained: u64,
    /// What a sole voter has copied for a snapshot that is not complete yet.
    pub(crate) unfinished: u64,
    /// Whether the next snapshot is expected to be shared.
    pub(crate) is_sharing: bool,
    /// Whether the latest snapshot is shared, and was found corrupt.
    pub(crate) is_corrupt: bool,
    /// Whether a sole voter's newest snapshot has links, or copies for which there is no space.
    pub(crate) is_wrong_kind: bool,
}

#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct SnapshotFileSizes {
    pub(crate) index: Option<u64>,
    /// The file, and the values that it refers to.
    pub(crate) data: u64,
    /// The value files in its folder that a new snapshot would not have; `None` for a full snapshot.
    pub(crate) surplus: Option<u64>,
    /// The highest number of a value file that it links.
    pub(crate) last_linked: Option<u64>,
    /// Whether a transfer, a backup or a scrub holds it.
    pub(crate) is_in_use: bool,
}

/// Estimates for another snapshot of the newest one's state.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct NextSnapshotSizes {
    /// What it writes.
    pub(crate) rewrite: u64,
    /// The disk space to reserve for it.
    pub(crate) reserve: u64,
    /// What a transfer of it sends.
    pub(crate) data: u64,
}
