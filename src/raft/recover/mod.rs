//! Recovery from permanent quorum loss: creates a new single-member cluster from the data of one member.
//!
//! The input is the log and the snapshot files of a stopped member, or one snapshot file. The state store is only a
//! checkpoint and is ignored. [`survey`] inspects the input. [`recover`] builds the new member's log, snapshot and
//! state store in a separate directory:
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
//! [`create_cluster`] does the same for a state that was restored from the off-site archive.
//!
//! If the log has lost its end, it is read up to there, and the survey reports the loss. The source is not modified,
//! except that a torn tail is truncated as at any start, and the remains of a lost end are moved to a file next to the
//! log. The result is verified and synced on return. `node::lifecycle::recover` writes the identity and swaps the directories.

mod build;
mod source;
#[cfg(test)]
pub(super) mod tests;

use std::io;
use std::path::{Path, PathBuf};

use super::log_store::{LogError, LostEnd};
use super::store::membership::MembershipError;
use super::store::snapshot_store::SnapshotStoreError;
use crate::state::LoadError;
use crate::state::snapshot::{SnapshotError, WriteError};
use crate::storage;
use crate::types::{ClusterId, LogPosition, Member, NodeId, Revision, Term, WallTime};

pub(crate) use build::recover_with;
pub use build::{begin_snapshot, create_cluster, first_engine, recover};
pub use source::survey;

/// Where the data comes from.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum DataSource {
    /// The log and the snapshots of a stopped member, whose directory the caller holds.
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
    /// Where it lies.
    pub source: DataSource,
    /// The cluster it belongs to.
    pub cluster: ClusterId,
    /// The snapshot that is begun with; `None` if the log reaches back to its first entry.
    pub snapshot: Option<SurveyedSnapshot>,
    /// The last entry that is marked as committed. The mark lags.
    pub committed: Option<LogPosition>,
    /// The last entry. Of two survivors the one whose last entry is greater has more: by term, then leader, then index.
    pub last: LogPosition,
    /// What the log has lost after its last entry, which may include acknowledged writes. Entries that it had truncated
    /// there, because another leader replaced them, reappear.
    pub lost_end: Option<LostEnd>,
    /// The greatest term that was seen here.
    pub term: Term,
    /// The entries after the snapshot.
    pub logged: EntryCounts,
    /// Those of them that are after the committed mark.
    pub doubtful: EntryCounts,
    /// When the last command in the log was proposed, on the clock of the leader of that time; `None` if none follows
    /// the snapshot.
    pub last_command_at: Option<WallTime>,
    /// The members as of the last entry: id, what is known of it, whether it votes.
    pub members: Vec<(NodeId, Member, bool)>,
}

impl Survey {
    /// An upper bound of the revision after the last entry, because a command creates at most one revision.
    #[must_use]
    pub fn revision_max(&self) -> Revision {
        let begun = self.snapshot.as_ref().map_or(0, |file| file.revision.get());
        Revision::new(begun + self.logged.commands)
    }
}

/// A snapshot file that was read completely and verified.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SurveyedSnapshot {
    /// Where it lies.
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
    /// Entries, those without commands among them.
    pub entries: u64,
    /// Commands of clients.
    pub commands: u64,
}

/// The only member of the new cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct InitialMember {
    /// The new cluster; never the old one.
    pub cluster: ClusterId,
    /// Its id.
    pub id: NodeId,
    /// Its name and where it is reached.
    pub member: Member,
}

/// The revision from which the new cluster continues.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RevisionBump {
    /// Raise the revision by this much. With 0, history stays.
    By(u64),
    /// From this one, if the data has not passed it.
    To(Revision),
}

/// The result of a recovery.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Recovered {
    /// The last entry of the new snapshot, which set the membership.
    pub position: LogPosition,
    /// The revision of the store before some were left out.
    pub revision_before: Revision,
    /// The revision from which on the new cluster counts.
    pub revision: Revision,
    /// Keys that have a value.
    pub keys: u64,
    /// Size of the snapshot file in bytes.
    pub snapshot_bytes: u64,
}

/// Why a cluster can't be recovered.
#[derive(Debug, thiserror::Error)]
pub enum RecoverError {
    /// The log can't be opened or read, or the new one not be written.
    #[error(transparent)]
    Log(#[from] LogError),
    /// A snapshot file can't be read.
    #[error("{}: {source}", .path.display())]
    Snapshot {
        /// The file.
        path: PathBuf,
        /// What is wrong with it.
        #[source]
        source: SnapshotStoreError,
    },
    /// Entries are gone from the log and no whole snapshot covers them.
    #[error(
        "the log starts after entry {purged}, and no intact snapshot file reaches that far; use another \
         surviving member, or a saved snapshot with --from"
    )]
    Unrecoverable {
        /// The last entry that is gone.
        purged: u64,
    },
    /// There is neither an entry nor a snapshot.
    #[error("there is no data: neither an entry in the log nor a snapshot")]
    Empty,
    /// An entry of the log is missing or can't be understood.
    #[error("entry {index} of the log {reason}")]
    Entry {
        /// Which.
        index: u64,
        /// What is wrong with it.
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
    /// The state can't be kept while it is built.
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
        /// How many were to be left out.
        skipped: u64,
    },
    /// The operating system refused.
    #[error("can't {action} {}: {source}", .path.display())]
    Io {
        /// What was tried.
        action: &'static str,
        /// On what.
        path: PathBuf,
        /// Why it failed.
        #[source]
        source: io::Error,
    },
}

impl RecoverError {
    /// Whether the data is corrupt, as opposed to a fault of the machine or the request.
    #[must_use]
    pub fn is_damage(&self) -> bool {
        match self {
            Self::Log(error) => error.is_damage(),
            Self::Snapshot { source, .. } => source.is_damage(),
            Self::Membership(error) => matches!(error, MembershipError::Malformed(_)),
            Self::Unrecoverable { .. } | Self::Entry { .. } => true,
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
