//! The snapshot file: the whole state at one revision, with its history and checksums.
//!
//! The same format rebuilds a node, catches up a follower, and serves as the full backup and for `quorate snapshot
//! save`. It is described in `docs/internals/formats.md`. A large store's local snapshot is *shared*: it refers to value
//! files instead of holding their values (`shared`), and is made self-contained when it leaves the node (`export`).
//!
//! - [`write()`] either leaves a complete, verified file under the given name, or leaves that name untouched.
//! - A reader returns the last record only after it has verified the footer against the rest of the file.
//! - Corruption, truncation, a foreign file and a newer format are distinct errors.
//! - Lengths in a file are limited to [`BLOCK_BYTES_MAX`] and [`HEADER_BYTES_MAX`].
//!
//! Verification reads through the operating system, so it cannot detect a disk that loses fsynced data in a power cut.
//! Scheduling, retention, transfer and encryption of snapshots are in `raft`, `backup` and `encryption`.

mod draft;
mod embedded;
mod error;
mod export;
mod format;
mod reader;
mod references;
mod scrub;
mod shared;
mod totals;
mod writer;

#[cfg(test)]
mod tests;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::{Applied, InternalMark, Level, Quotas, RemovedRecords, Targets, Timeline};
use crate::types::{ClusterId, LogPosition, Revision, WallTime};

pub use draft::Draft;
pub(crate) use embedded::{ContentDigest, EmbeddedSnapshot};
pub use error::{SnapshotError, WriteError};
pub(crate) use export::{export, export_bytes_estimate, export_bytes_max, export_summary};
pub(super) use format::SHARED_BLOCK_BYTES_MAX;
pub use format::{BLOCK_BYTES_MAX, BLOCK_TARGET_BYTES, FORMAT_VERSION, HEADER_BYTES_MAX};
pub(crate) use reader::InternalTables;
pub use reader::{SnapshotReader, inspect, verify, verify_stream};
pub(crate) use references::{ValueFolder, folder_index};
pub(crate) use scrub::SnapshotScrub;
pub(crate) use shared::SharedWriter;
pub use writer::write;
pub(crate) use writer::write_temporary;

/// `etcdctl snapshot save` accepts only a multiple of this many bytes, followed by their SHA-256.
const ETCD_SECTOR_BYTES: u64 = 512;

/// How many zeros follow a snapshot of this size when it is sent to an etcd client, before the SHA-256.
pub(crate) const fn etcd_padding(file_bytes: u64) -> usize {
    (file_bytes.next_multiple_of(ETCD_SECTOR_BYTES) - file_bytes) as usize
}

/// The header of a snapshot, which identifies its state.
///
/// serde covers the fields that every format version has. The writer appends those of the later versions.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SnapshotMeta {
    /// The cluster whose data it is.
    pub cluster_id: ClusterId,
    /// The last log entry whose effects are in it; `None` if nothing was ever applied.
    pub position: Option<LogPosition>,
    /// The membership as of that entry, in the encoding of `raft`.
    pub membership: Bytes,
    /// The revision of the store. No record is above it.
    pub revision: Revision,
    /// History below this revision is compacted. At most `revision`.
    pub compacted: Revision,
    /// The state hash: the wrapping sum of [`VersionedRecord::hash`](super::VersionedRecord::hash) over all records,
    /// and over those that were removed.
    pub hash: u128,
    /// When the snapshot was created. Informational only.
    pub created_at: WallTime,
    /// The backup targets. Empty from format level 3 on, where they are internal records.
    #[serde(skip)]
    pub targets: Targets,
    /// The format level.
    #[serde(skip)]
    pub level: Level,
    /// Maps times to revisions.
    #[serde(skip)]
    pub timeline: Timeline,
    /// The records that compaction has removed.
    #[serde(skip)]
    pub removed: RemovedRecords,
    /// The revision and compaction progress of internal records.
    #[serde(skip)]
    pub internal: InternalMark,
    /// The quotas.
    #[serde(skip)]
    pub quotas: Quotas,
}

impl SnapshotMeta {
    /// The marker of the snapshot's state, for [`load`](super::load()). Users and mirrors are in the internal records.
    pub fn applied(&self) -> Applied {
        Applied {
            position: self.position,
            revision: self.revision,
            compacted: self.compacted,
            membership: self.membership.clone(),
            hash: self.hash,
            targets: self.targets.clone(),
            level: self.level,
            timeline: self.timeline.clone(),
            removed: self.removed,
            internal: self.internal,
            quotas: self.quotas.clone(),
            ..Applied::default()
        }
    }

    /// The header for a snapshot of this state.
    pub fn of(cluster_id: ClusterId, applied: &Applied, created_at: WallTime) -> Self {
        Self {
            cluster_id,
            position: applied.position,
            membership: applied.membership.clone(),
            revision: applied.revision,
            compacted: applied.compacted,
            hash: applied.hash,
            created_at,
            targets: if applied.level < Level::INTERNAL_RECORDS { applied.targets.clone() } else { Targets::default() },
            level: applied.level,
            timeline: applied.timeline.clone(),
            removed: applied.removed,
            internal: applied.internal,
            quotas: applied.quotas.clone(),
        }
    }
}

/// What a complete, verified snapshot holds.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SnapshotSummary {
    /// The header.
    pub meta: SnapshotMeta,
    /// Versioned records, deletions among them.
    pub records: u64,
    /// Keys that have a value at the snapshot's revision.
    pub keys: u64,
    /// Length of the file.
    pub file_bytes: u64,
    /// SHA-256 of the whole file.
    pub sha256: [u8; 32],
}
