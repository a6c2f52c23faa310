//! The interface through which the archiver reads its node's log and state, without depending on Raft.

use crate::backup::format::segment::StateMark;
use crate::backup::store::transfer::UploadFile;
use crate::state::LogEntry;
use crate::state::snapshot::SnapshotMeta;
use crate::types::{ClusterId, LogIndex, LogPosition, Revision, WallTime};

/// The last entry that the node has applied, and its state at that moment.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct AppliedState {
    /// The last applied entry.
    pub position: LogPosition,
    /// The revision and state hash after that entry.
    pub state: StateMark,
}

/// A snapshot file, which is not deleted while this value exists.
pub struct SourceSnapshot {
    /// The file. Its opener keeps it from being deleted, and reports corruption that the upload finds to the node.
    pub file: UploadFile,
    /// The snapshot's metadata.
    pub meta: SnapshotMeta,
}

/// Why the node can't provide log entries or a snapshot.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum SourceError {
    /// The requested entries were purged from the node's log.
    #[error("the log of this node begins after entry {purged}")]
    Gone {
        /// The last purged entry.
        purged: LogPosition,
    },
    /// Any other failure.
    #[error("{0}")]
    Failed(String),
}

/// A node whose log is archived.
pub trait LogSource: Send + Sync + 'static {
    /// The last applied entry and the state after it; `None` if nothing was applied yet. Cheap.
    fn reached(&self) -> Option<AppliedState>;

    /// The last entry that was purged from the node's log.
    fn log_begins_behind(&self) -> Option<LogPosition>;

    /// A number that grows with each byte written to the log. Cheap.
    fn written_bytes(&self) -> u64;

    /// The applied entries after `after` (from the start if `None`) up to `upto`, in order. Returns about `bytes_max`
    /// bytes, but at least one entry.
    fn entries(
        &self,
        after: Option<LogPosition>,
        upto: LogIndex,
        bytes_max: u64,
    ) -> impl Future<Output = Result<Vec<LogEntry>, SourceError>> + Send;

    /// Whether other replicas had the same state. Otherwise its hash and revision are not archived.
    fn confirm(&self, state: AppliedState) -> impl Future<Output = bool> + Send;

    /// Waits until everything that the cluster has committed is applied here. Returns false if the source can't know.
    fn catch_up(&self) -> impl Future<Output = bool> + Send;

    /// Moves a rolled-back cluster past all revisions that it may have issued before. `archived` is the highest one in
    /// the archive. An earlier skip is enough if it has reached the time `written`. Returns whether the skip is
    /// complete.
    fn skip_lost_revisions(&self, archived: Revision, written: WallTime) -> impl Future<Output = bool> + Send;

    /// A snapshot that holds at least what is applied now.
    fn snapshot(&self) -> impl Future<Output = Result<SourceSnapshot, SourceError>> + Send;

    /// Whether the node encrypts its data directory.
    fn is_encrypted_at_rest(&self) -> bool;

    /// Whether the cluster began as a copy beside the one that it came from.
    fn is_copy(&self) -> bool;

    /// The cluster from which this one was recovered or restored.
    fn parent_cluster(&self) -> Option<ClusterId>;
}
