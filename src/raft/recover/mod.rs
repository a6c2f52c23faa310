//! Recovery from permanent quorum loss: creates a new single-member cluster from the data of one member.
//!
//! The input is the log and the snapshot files of a stopped member, or one snapshot file. The state store is only a
//! checkpoint and is ignored. [`survey`] inspects the input. [`RecoveredState`] builds the new member's log, snapshot
//! and state store in a separate directory:
//!
//! - **Every log entry is applied**, even after the committed mark. The mark lags, so any entry on this disk may have
//!   been acknowledged. Writes that were never acknowledged can therefore take effect, but none that this member has is
//!   lost.
//! - **One extra entry**, which is in no log, makes the new member the only member. Its term is above any that the old
//!   member voted in, and its index follows the last one. The snapshot ends with it, and the new log starts after it.
//!   The stored vote is the member's own, not yet granted, in that term.
//! - **Revisions are skipped**, to cover those that lost entries may have used. A revision thus never has two meanings
//!   for watches and compare-and-set. History must not have a gap, so it is compacted below the new revision (etcd's
//!   `--bump-revision --mark-compacted`).
//! - **The cluster id changes**, so that messages, snapshots and identities of the old cluster are rejected.
//!
//! [`create_cluster`] does the same for a state that was restored from the off-site archive. [`RecoveredState`] lets the
//! caller continue a member's data with archived entries.
//!
//! If the log has lost its end, it is read up to there, and the survey reports the loss. The source is not modified,
//! except that the log is repaired as at any start, and the remains of a lost end are moved to a file next to the
//! log. The result is verified and synced on return. `node::lifecycle::recover` writes the identity and swaps the
//! directories.

mod access;
mod build;
mod former_members;
mod outline;
mod source;
#[cfg(test)]
pub(super) mod tests;

use std::io;
use std::path::{Path, PathBuf};

use super::log_store::{LogError, LostEnd};
use crate::replica::membership::MembershipError;
use crate::replica::snapshot_store::SnapshotStoreError;
use crate::state::LoadError;
use crate::state::snapshot::{SnapshotError, WriteError};
use crate::storage;
use crate::types::{ClusterId, LogPosition, Member, NodeId, Revision, Term, WallTime};

pub(crate) use access::Access;
pub(crate) use build::SalvageReport;
pub(crate) use build::{RecoveredState, create_cluster};
pub use build::{begin_snapshot, first_engine};
pub(crate) use former_members::FormerMembers;
pub(crate) use outline::LogOutline;
pub(crate) use source::stored_auth_status;
pub(crate) use source::survey;

/// Where the data comes from.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum DataSource {
    /// The log and the snapshots of a stopped member. The caller holds the lock on its directory.
    Member {
        /// The member's directory.
        dir: PathBuf,
        /// The cluster in its identity.
        cluster: ClusterId,
    },
    /// A snapshot file.
    File(PathBuf),
}

/// Summary of the data from which a cluster can be recovered.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Survey {
    /// The location of the data.
    pub source: DataSource,
    /// The cluster that the data belongs to.
    pub cluster: ClusterId,
    /// The snapshot that recovery starts from; `None` if it replays the log from its first entry.
    pub snapshot: Option<SurveyedSnapshot>,
    /// The last entry that is marked as committed. The mark lags.
    pub committed: Option<LogPosition>,
    /// The last entry. Of two surviving members, the one with the greater position is more up to date. Positions are
    /// ordered by term, then leader, then index.
    pub last: LogPosition,
    /// The data lost from the end of the log, which may include acknowledged writes. If a truncation record was lost,
    /// the entries that it had removed reappear.
    pub lost_end: Option<LostEnd>,
    /// The greatest term that was seen here.
    pub term: Term,
    /// The entries after the snapshot.
    pub logged: EntryCounts,
    /// The entries after both the snapshot and the committed mark, which may be uncommitted.
    pub doubtful: EntryCounts,
    /// When the last command in the log was proposed, on the clock of the leader of that time; `None` if none follows
    /// the snapshot.
    pub last_command_at: Option<WallTime>,
    /// The members as of the last entry: the id, the details, and whether each is a voter.
    pub members: Vec<(NodeId, Member, bool)>,
}

impl Survey {
    /// The revision after the last entry, if every command creates one. It is an upper bound, unless the log has a
    /// mirror's writes or skips revisions. Compare [`Self::last`] to find the newer of two copies.
    pub fn revision_max(&self) -> Revision {
        let begun = self.snapshot.as_ref().map_or(0, |file| file.revision.get());
        Revision::new(begun + self.logged.commands)
    }
}

/// A snapshot file that was read completely and verified.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SurveyedSnapshot {
    /// The file's path.
    pub path: PathBuf,
    /// The last entry in it.
    pub position: LogPosition,
    /// The revision of the store in it.
    pub revision: Revision,
    /// When it was written.
    pub created_at: WallTime,
}

/// Number of entries and commands in a part of the log.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct EntryCounts {
    /// Entries, including those without commands.
    pub entries: u64,
    /// Commands of clients.
    pub commands: u64,
}

/// The only member of the new cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct InitialMember {
    /// The new cluster; never the old one.
    pub cluster: ClusterId,
    /// The member's id.
    pub id: NodeId,
    /// The member's name, addresses and zone.
    pub member: Member,
}

/// The revision from which the new cluster continues.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RevisionBump {
    /// Raise the revision by this much. With 0, history stays.
    By(u64),
    /// Raise the revision to this one, unless it is already higher.
    To(Revision),
}

/// The result of a recovery.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Recovered {
    /// The last entry of the new snapshot, which set the membership.
    pub position: LogPosition,
    /// The revision of the store before the bump.
    pub revision_before: Revision,
    /// The revision from which the new cluster continues.
    pub revision: Revision,
    /// Keys that have a value.
    pub keys: u64,
    /// Size of the snapshot file in bytes.
    pub snapshot_bytes: u64,
}

/// Why a cluster can't be recovered.
#[derive(Debug, thiserror::Error)]
pub enum RecoverError {
    /// The old log can't be opened or read, or the new log can't be written.
    #[error(transparent)]
    Log(#[from] LogError),
    /// A snapshot file can't be read.
    #[error("{}: {source}", .path.display())]
    Snapshot {
        /// The file.
        path: PathBuf,
        /// The underlying error.
        #[source]
        source: SnapshotStoreError,
    },
    /// Entries were purged from the log, and no intact snapshot covers them.
    #[error(
        "the log starts after entry {purged}, and no intact snapshot file reaches that far; use another \
         surviving member, or a saved snapshot with --from"
    )]
    Unrecoverable {
        /// The last purged entry.
        purged: u64,
    },
    /// There is neither an entry nor a snapshot.
    #[error("there is no data: neither an entry in the log nor a snapshot")]
    Empty,
    /// An entry of the log is missing or can't be decoded.
    #[error("entry {index} of the log {reason}")]
    Entry {
        /// The entry's index.
        index: u64,
        /// A description of the problem.
        reason: String,
    },
    /// The data differs from what was surveyed.
    #[error("the data changed after it was inspected; check that no other process uses it, then run the command again")]
    Changed,
    /// A membership can't be decoded.
    #[error(transparent)]
    Membership(#[from] MembershipError),
    /// The snapshot can't be loaded.
    #[error("can't load the snapshot: {0}")]
    Load(#[from] LoadError<SnapshotError>),
    /// The state store failed while the state was built.
    #[error("can't build the state: {0}")]
    Storage(#[from] storage::Error),
    /// The new snapshot can't be written.
    #[error("can't write the snapshot: {0}")]
    Write(#[from] WriteError<storage::Error>),
    /// The revision can't be raised by that much.
    #[error("the revision is {revision}, and after skipping {skipped} it must stay below 2^53: skip fewer revisions")]
    Revision {
        /// The revision of the data.
        revision: Revision,
        /// The number of revisions to skip.
        skipped: u64,
    },
    /// A file system operation failed.
    #[error("can't {action} {}: {source}", .path.display())]
    Io {
        /// The operation that failed.
        action: &'static str,
        /// The affected file or directory.
        path: PathBuf,
        /// The underlying error.
        #[source]
        source: io::Error,
    },
}

impl RecoverError {
    /// Whether the data is corrupt, as opposed to a fault of the machine or the request.
    pub fn is_damage(&self) -> bool {
        match self {
            Self::Log(error) => error.is_damage(),
            Self::Snapshot { source, .. } => source.is_damage(),
            Self::Membership(error) => matches!(error, MembershipError::Malformed(_)),
            Self::Unrecoverable { .. } | Self::Entry { .. } | Self::Storage(storage::Error::Damaged(_)) => true,
            Self::Load(error) => !matches!(error, LoadError::Engine(_)),
            Self::Empty
            | Self::Changed
            | Self::Storage(_)
            | Self::Write(_)
            | Self::Revision { .. }
            | Self::Io { .. } => false,
        }
    }

    fn io(action: &'static str, path: &Path) -> impl FnOnce(io::Error) -> Self {
        let path = path.to_owned();
        move |source| Self::Io { action, path, source }
    }
}
