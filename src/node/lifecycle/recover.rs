//! Disaster recovery: makes a stopped member, or a snapshot file, the only member of a new cluster.
//!
//! This is for a quorum that is permanently lost. [`Survivor::open`] locks and inspects the directory.
//! [`Survivor::recover`] builds a new log, snapshot and identity next to the old ones, then swaps them.
//!
//! The old data is untouched until the new data is complete on disk, and is never removed. After a crash, either the
//! old member is unchanged or [`RecoverySource::Unfinished`] completes the recovery.

mod pending;
mod unrecovered;

use std::path::{Path, PathBuf};

pub(crate) use self::pending::PendingRecovery;
use super::bootstrap::random_cluster_id;
use crate::node::datadir::directory::{Directory, Identity};
use crate::node::datadir::error::DirectoryError;
use crate::node::datadir::files;
use crate::node::datadir::swap::{self, Swap};
use crate::node::verify;
use crate::raft::{
    self, DataSource, InitialMember, LogConfig, LogOutline, LostEnd, Recovered, RevisionBump, Survey, WitnessLocation,
};
use crate::state::LostValues;
use crate::types::{ClusterId, DesiredRole, LogPosition, Member, NodeId};

/// The id of a member restored from a snapshot file: that of the first member of any cluster. The ids of later members
/// derive from log indexes, and can't collide with it.
pub(super) const FIRST_ID: NodeId = NodeId::new(1);

/// Why a cluster can't be recovered.
#[derive(Debug, thiserror::Error)]
pub enum RecoverError {
    /// The directory can't be used.
    #[error(transparent)]
    Directory(#[from] DirectoryError),
    /// There is no member in the directory.
    #[error("{0} is not the directory of a member: it has no identity; check the path")]
    NoMember(PathBuf),
    /// The member has never had a log.
    #[error("{0} belongs to a node that never joined a bootstrapped cluster: there is nothing to recover")]
    NeverFormed(PathBuf),
    /// The directory for the new member is not empty.
    #[error("{0} is not empty; name a new or an empty directory with --data-dir")]
    NotEmpty(PathBuf),
    /// The directory holds a different recovery or restore, whose data is complete but not swapped in yet.
    #[error(
        "{path} holds {what} that was not finished; run that command again to finish it, or name another directory \
         with --data-dir"
    )]
    OtherExchange {
        /// The directory.
        path: PathBuf,
        /// A description of the unfinished operation.
        what: String,
    },
    /// The member is the only voter, so its quorum is not lost.
    #[error("{0} is the only voter of its cluster: its quorum is not lost; start it as it is")]
    HasQuorum(String),
    /// The log has lost its end, which may have held acknowledged writes, and the operator has not accepted that.
    #[error(
        "the log has lost its end: at byte {} of {} {}. It is intact up to {last}, and acknowledged writes after that \
         may be lost. Prefer one of these: a majority of intact nodes, which this node rejoins with an empty \
         directory; another node with a greater last_log; a more recent off-site archive ('quorate restore'). Only if \
         there is none, continue with --accept-lost-end",
        .end.offset, .end.file.display(), .end.reason
    )]
    LostEnd {
        /// The missing part of the log.
        end: LostEnd,
        /// The last entry that is left.
        last: LogPosition,
    },
    /// The member's peer address is unknown.
    #[error("{0} is not among the members of its cluster, so its address is unknown; give --peer-addr")]
    NoAddress(String),
    /// The data can't be used.
    #[error(transparent)]
    Data(#[from] raft::RecoverError),
}

impl RecoverError {
    /// Whether the error means corrupt or missing data, as opposed to a wrong command or environment.
    #[must_use]
    pub fn is_damage(&self) -> bool {
        match self {
            Self::Directory(error) => error.is_damage(),
            Self::Data(error) => error.is_damage(),
            Self::LostEnd { .. } => true,
            Self::NoMember(_)
            | Self::NeverFormed(_)
            | Self::NotEmpty(_)
            | Self::OtherExchange { .. }
            | Self::HasQuorum(_)
            | Self::NoAddress(_) => false,
        }
    }
}

/// The contents of a directory that is to be recovered.
#[derive(Debug)]
pub enum RecoverySource {
    /// Data from which a new cluster can be created.
    Survivor(Box<Survivor>),
    /// An earlier attempt built the new data, and was interrupted while swapping it in.
    Unfinished(UnfinishedRecovery),
}

/// A recovery or restore whose new files are complete, but not yet moved into place.
#[derive(Debug)]
pub struct UnfinishedRecovery {
    pub(in crate::node) directory: Directory,
    pub(in crate::node) swap: Swap,
}

/// The data of a surviving member, or a snapshot file, from which a cluster is recovered. Its directory stays locked.
#[derive(Debug)]
pub struct Survivor {
    directory: Directory,
    /// `None` for a snapshot file.
    identity: Option<Identity>,
    survey: Survey,
    /// The values that are corrupt in the surveyed snapshot.
    pub(crate) lost_values: LostValues,
    /// Whether the file was converted from etcd's snapshot. Its time and its members then mean nothing.
    pub(crate) is_from_etcd: bool,
    /// The zone of the new cluster's member, instead of its old one.
    pub(crate) zone: Option<String>,
    /// Whether [`Self::recover`] keeps the old members from resuming. The caller has found no serving majority of them.
    pub replaces_parent: bool,
    log: LogConfig,
}

/// The settings of the recovered cluster.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RecoverOptions {
    /// The member's name. Used only for a snapshot file; a survivor keeps its name.
    pub name: String,
    /// The member's peer address. Defaults to the survivor's.
    pub peer_addr: Option<String>,
    /// The member's client URL. Defaults to the survivor's.
    pub client_url: Option<String>,
    /// The number of revisions to skip.
    pub skipped_revisions: u64,
    /// Whether to continue although the log has lost its end.
    pub accept_lost_end: bool,
}

/// The result of a recovery.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NewCluster {
    /// The only member of the new cluster.
    pub founder: InitialMember,
    /// A summary of the recovered data; `None` if an earlier attempt built it.
    pub made: Option<Recovered>,
    /// The folder that now holds the old data, if there was any.
    pub aside: Option<PathBuf>,
}

impl Survivor {
    /// Locks and inspects the directory of a stopped member. Blocks on the disk for a while.
    ///
    /// # Errors
    /// [`RecoverError`]; nothing is changed, except that the log is repaired as at a start.
    pub async fn open(data_dir: &Path, log: LogConfig) -> Result<RecoverySource, RecoverError> {
        // Checked first, because `Directory::open` would create a missing directory.
        let has_identity = data_dir.join("identity").is_file();
        if !data_dir.is_dir() || !(has_identity || swap::unfinished(data_dir)?.is_some()) {
            return Err(RecoverError::NoMember(data_dir.to_owned()));
        }
        let directory = Directory::open(data_dir)?;
        if let Some(swap) = swap::unfinished(data_dir)? {
            return Ok(RecoverySource::Unfinished(UnfinishedRecovery { directory, swap }));
        }
        let identity = directory.stored_identity()?.ok_or_else(|| RecoverError::NoMember(data_dir.to_owned()))?;
        if !identity.has_log {
            return Err(RecoverError::NeverFormed(data_dir.to_owned()));
        }
        verify::check_not_quarantined(data_dir)?;
        let identity = directory.with_log(identity)?;
        let source = DataSource::Member { dir: data_dir.to_owned(), cluster: identity.cluster };
        let (survey, lost_values) = raft::survey(source, None, log.clone()).await?;
        Ok(RecoverySource::Survivor(Box::new(Self {
            directory,
            identity: Some(identity),
            survey,
            lost_values,
            is_from_etcd: false,
            zone: None,
            replaces_parent: false,
            log,
        })))
    }

    /// Reads a snapshot file, to recover from it into an empty or new directory. If the recovery `follows_at_once`, only
    /// the header is read here, and the recovery verifies the rest. A failure changes nothing, except that the directory
    /// may have been created.
    pub(crate) async fn open_file(
        file: &Path,
        data_dir: &Path,
        log: LogConfig,
        follows_at_once: bool,
    ) -> Result<RecoverySource, RecoverError> {
        let skipped = follows_at_once.then(|| file.to_owned());
        let (survey, lost_values) = raft::survey(DataSource::File(file.to_owned()), skipped, log.clone()).await?;
        let directory = Directory::open(data_dir)?;
        if let Some(swap) = swap::unfinished(data_dir)? {
            return Ok(RecoverySource::Unfinished(UnfinishedRecovery { directory, swap }));
        }
        let names = files::names(data_dir)?;
        if names.iter().any(|name| !swap::is_not_data(data_dir, name)) {
            return Err(RecoverError::NotEmpty(data_dir.to_owned()));
        }
        Ok(RecoverySource::Survivor(Box::new(Self {
            directory,
            identity: None,
            survey,
            lost_values,
            is_from_etcd: false,
            zone: None,
            replaces_parent: false,
            log,
        })))
    }

    /// The result of inspecting the data.
    pub(crate) fn survey(&self) -> &Survey {
        &self.survey
    }

    /// The survivor's id, its entry in the membership, and whether it votes. `None` for a snapshot file, and for a
    /// survivor that was removed from its cluster.
    #[must_use]
    pub fn member(&self) -> Option<&(NodeId, Member, bool)> {
        let id = self.identity.as_ref()?.id;
        self.survey.members.iter().find(|(member, ..)| *member == id)
    }

    /// The identity in the directory; `None` for a snapshot file.
    #[must_use]
    pub fn identity(&self) -> Option<&Identity> {
        self.identity.as_ref()
    }

    /// The old members that are not part of the new cluster.
    pub fn cut_off(&self) -> impl Iterator<Item = &(NodeId, Member, bool)> {
        let me = self.identity.as_ref().map(|identity| identity.id);
        let members = self.survey.members.iter().filter(|_| !self.is_from_etcd);
        members.filter(move |(id, member, _)| Some(*id) != me && !member.is_witness())
    }

    /// The witness of the old cluster.
    pub(crate) fn witness(&self) -> Option<WitnessLocation> {
        self.survey.members.iter().find_map(|(_, member, _)| WitnessLocation::from_member(member))
    }

    /// Whether the survivor is a quorum by itself: it is the only voter, and its log and values are intact.
    pub(crate) fn has_quorum(&self) -> bool {
        let votes = self.member().is_some_and(|(.., voter)| *voter);
        votes
            && self.survey.lost_end.is_none()
            && self.lost_values.is_empty()
            && !self.cut_off().any(|(.., voter)| *voter)
            && self.witness().is_none()
    }

    /// Checks the preconditions of a recovery, without changing anything.
    ///
    /// # Errors
    /// [`RecoverError::HasQuorum`], [`RecoverError::LostEnd`].
    pub(crate) fn permits(&self, options: &RecoverOptions) -> Result<(), RecoverError> {
        if self.has_quorum() {
            return Err(RecoverError::HasQuorum(self.name(options).to_owned()));
        }
        match &self.survey.lost_end {
            Some(end) if !options.accept_lost_end => {
                Err(RecoverError::LostEnd { end: end.clone(), last: self.survey.last })
            }
            _ => Ok(()),
        }
    }

    /// Creates the new cluster from this data alone, without reading any archive. The time grows with the size of the data.
    ///
    /// # Errors
    /// [`RecoverError`]. With [`RecoverError::Directory`] the swap may have begun; open the directory again to find
    /// out.
    pub async fn recover(&self, options: &RecoverOptions) -> Result<NewCluster, RecoverError> {
        self.permits(options)?;
        let recovery = PendingRecovery::begin(self, options)?;
        let mut state = recovery.load(&self.survey, self.survey.last.index).await?;
        state.replaces_parent = self.replaces_parent;
        recovery.finish(state, RevisionBump::By(options.skipped_revisions)).await
    }

    /// Reads what is needed to compare the data with archives.
    pub(crate) async fn outline(&self) -> Result<LogOutline, RecoverError> {
        Ok(LogOutline::read(&self.survey, self.log.clone()).await?)
    }

    fn name<'a>(&'a self, options: &'a RecoverOptions) -> &'a str {
        self.identity.as_ref().map_or(&options.name, |identity| &identity.name)
    }

    /// The new cluster's only member: its old entry in the membership, overridden by the options.
    pub(crate) fn founder(&self, options: &RecoverOptions) -> Result<InitialMember, RecoverError> {
        let name = self.name(options).to_owned();
        let id = self.identity.as_ref().map_or(FIRST_ID, |identity| identity.id);
        let known = self.member().map(|(_, member, _)| member.clone()).unwrap_or_default();
        let peer_addr = options.peer_addr.clone().unwrap_or_else(|| known.peer_addr.clone());
        if peer_addr.is_empty() {
            return Err(RecoverError::NoAddress(name));
        }
        let client_url = options.client_url.clone().unwrap_or_else(|| known.client_url.clone());
        let zone = self.zone.clone().unwrap_or_else(|| known.zone.clone());
        // A role change that was pending in the old cluster is dropped.
        let member = Member { name, peer_addr, client_url, zone, wish: DesiredRole::Stay, ..known };
        Ok(InitialMember { cluster: another_cluster(self.survey.cluster), id, member })
    }
}

impl UnfinishedRecovery {
    /// The report of the interrupted recovery, if that was a salvage.
    pub(crate) fn salvage(&self) -> Result<Option<raft::SalvageReport>, RecoverError> {
        Ok(self.swap.salvage()?.and_then(|report| serde_json::from_slice(&report).ok()))
    }

    /// Completes the swap.
    ///
    /// # Errors
    /// [`RecoverError::Directory`]; it can be tried again.
    pub fn finish(self) -> Result<NewCluster, RecoverError> {
        self.directory.remove_stage()?;
        self.swap.finish()?;
        let path = self.directory.path();
        let identity = self.directory.stored_identity()?.ok_or_else(|| RecoverError::NoMember(path.to_owned()))?;
        let member = Member { name: identity.name, ..Member::default() };
        let founder = InitialMember { cluster: identity.cluster, id: identity.id, member };
        Ok(NewCluster { founder, made: None, aside: old_data_folder(&self.swap) })
    }
}

fn old_data_folder(swap: &Swap) -> Option<PathBuf> {
    Some(swap.old_folder()).filter(|aside| aside.exists())
}

/// A random cluster id other than `old`.
pub(super) fn another_cluster(old: ClusterId) -> ClusterId {
    loop {
        let drawn = random_cluster_id();
        if drawn != old {
            return drawn;
        }
    }
}

#[cfg(test)]
mod tests;
