//! Disaster recovery: makes a stopped member, or a snapshot file, the only member of a new cluster.
//!
//! This is for a quorum that is permanently lost. [`Survivor::open`] locks and inspects the directory.
//! [`Survivor::recover`] builds a new log, snapshot and identity next to the old ones, then swaps them.
//!
//! The old data is untouched until the new data is complete on disk, and is never removed. After a crash, either the
//! old member is unchanged or [`RecoverySource::Unfinished`] completes the recovery.

use std::path::{Path, PathBuf};

use super::bootstrap::random_cluster_id;
use crate::node::datadir::directory::{Directory, DirectoryError, Identity, write_identity};
use crate::node::datadir::swap::{self, Swap};
use crate::node::verify;
use crate::raft::{self, DataSource, InitialMember, LogConfig, LostEnd, Recovered, Survey};
use crate::state::Level;
use crate::types::{ClusterId, DesiredRole, LogPosition, Member, NodeId};

/// The id of a member that is made from a snapshot file: that of the first member of any cluster. Later members get ids
/// that follow from the index of a log entry, so they can't meet it.
pub(super) const FIRST_ID: NodeId = NodeId::new(1);

/// Why a cluster can't be founded anew.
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
    /// There is something in the directory where a new member is to be.
    #[error("{0} is not empty; name a new or an empty directory with --data-dir")]
    NotEmpty(PathBuf),
    /// Something else than what is wanted now was confirmed and made there, and has not taken its place yet.
    #[error(
        "{path} holds {what} that was not finished; run that command again to finish it, or name another directory \
         with --data-dir"
    )]
    OtherExchange {
        /// The directory.
        path: PathBuf,
        /// What was made there, for people.
        what: String,
    },
    /// The member needs nobody else.
    #[error("{0} is the only voter of its cluster: its quorum is not lost; start it as it is")]
    HasQuorum(String),
    /// What is lost may have been acknowledged, and nobody has said that it may be.
    #[error(
        "the log has lost its end: at byte {} of {} {}. It is intact up to {last}, and acknowledged writes after that \
         may be lost. Prefer one of these: a majority of intact nodes, which this node rejoins with an empty \
         directory; another node with a greater last_log; a more recent off-site archive ('quorate restore'). Only if \
         there is none, continue with --accept-lost-end",
        .end.offset, .end.file.display(), .end.reason
    )]
    LostEnd {
        /// What is missing.
        end: LostEnd,
        /// The last entry that is left.
        last: LogPosition,
    },
    /// Nothing says where the member is reached.
    #[error("{0} is not among the members of its cluster, so its address is unknown; give --peer-addr")]
    NoAddress(String),
    /// The data can't be used.
    #[error(transparent)]
    Data(#[from] raft::RecoverError),
}

impl RecoverError {
    /// Whether the data is damaged, rather than the way it is used being wrong.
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

/// What was found in a directory that is to be recovered.
#[derive(Debug)]
pub enum RecoverySource {
    /// Something to found a cluster anew from.
    Survivor(Box<Survivor>),
    /// An earlier attempt has made all that is new, and was interrupted while it took its place.
    Unfinished(UnfinishedRecovery),
}

/// A recovery or restore whose new files are complete, but not yet moved into place.
#[derive(Debug)]
pub struct UnfinishedRecovery {
    pub(in crate::node) directory: Directory,
    pub(in crate::node) exchange: Swap,
}

/// The data of a surviving member, or a snapshot file, from which a cluster is recovered. Its directory stays locked.
#[derive(Debug)]
pub struct Survivor {
    directory: Directory,
    /// `None` for a snapshot file.
    identity: Option<Identity>,
    survey: Survey,
    log: LogConfig,
}

/// The settings of the recovered cluster.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RecoverOptions {
    /// Name of its member; taken for a snapshot file only, a survivor keeps its own.
    pub name: String,
    /// Where members reach it; a survivor's own if not given.
    pub peer_addr: Option<String>,
    /// Where clients reach it; a survivor's own if not given.
    pub client_url: Option<String>,
    /// How many revisions are left out.
    pub skipped_revisions: u64,
    /// Whether what the log has lost at its end may be given up.
    pub accept_lost_end: bool,
}

/// The result of a recovery.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NewCluster {
    /// Its only member.
    pub founder: InitialMember,
    /// What it has; `None` where an earlier attempt made it.
    pub made: Option<Recovered>,
    /// Where the old data lies now, if there was any.
    pub aside: Option<PathBuf>,
}

impl Survivor {
    /// Takes the directory of a stopped member and looks what is there. Blocks on the disk for a while.
    ///
    /// # Errors
    /// [`RecoverError`]; nothing is changed.
    pub async fn open(data_dir: &Path, log: LogConfig) -> Result<RecoverySource, RecoverError> {
        // Opening makes what is not there.
        let has_identity = data_dir.join("identity").is_file();
        if !data_dir.is_dir() || !(has_identity || swap::unfinished(data_dir)?.is_some()) {
            return Err(RecoverError::NoMember(data_dir.to_owned()));
        }
        let directory = Directory::open(data_dir)?;
        if let Some(exchange) = swap::unfinished(data_dir)? {
            return Ok(RecoverySource::Unfinished(UnfinishedRecovery { directory, exchange }));
        }
        let identity = directory.stored_identity()?.ok_or_else(|| RecoverError::NoMember(data_dir.to_owned()))?;
        if !identity.has_log {
            return Err(RecoverError::NeverFormed(data_dir.to_owned()));
        }
        verify::check_not_quarantined(data_dir)?;
        let identity = directory.with_log(identity)?;
        let source = DataSource::Member { dir: data_dir.to_owned(), cluster: identity.cluster };
        let survey = raft::survey(source, log.clone()).await?;
        Ok(RecoverySource::Survivor(Box::new(Self { directory, identity: Some(identity), survey, log })))
    }

    /// Reads a snapshot file to its end; what is made of it goes into a directory that is empty or not there yet.
    ///
    /// # Errors
    /// [`RecoverError`]; nothing is changed but that the directory may have been made.
    pub async fn open_file(file: &Path, data_dir: &Path, log: LogConfig) -> Result<RecoverySource, RecoverError> {
        let survey = raft::survey(DataSource::File(file.to_owned()), log.clone()).await?;
        let directory = Directory::open(data_dir)?;
        if let Some(exchange) = swap::unfinished(data_dir)? {
            return Ok(RecoverySource::Unfinished(UnfinishedRecovery { directory, exchange }));
        }
        let names = swap::names(data_dir)?;
        if names.iter().any(|name| !swap::is_not_data(data_dir, name)) {
            return Err(RecoverError::NotEmpty(data_dir.to_owned()));
        }
        Ok(RecoverySource::Survivor(Box::new(Self { directory, identity: None, survey, log })))
    }

    /// What there is.
    #[must_use]
    pub fn survey(&self) -> &Survey {
        &self.survey
    }

    /// Which member it is, what the others know of it, and whether it votes; `None` for a snapshot file, and for a survivor
    /// that is no member of its cluster any more.
    #[must_use]
    pub fn member(&self) -> Option<&(NodeId, Member, bool)> {
        let id = self.identity.as_ref()?.id;
        self.survey.members.iter().find(|(member, ..)| *member == id)
    }

    /// Whose directory it is; `None` for a snapshot file.
    #[must_use]
    pub fn identity(&self) -> Option<&Identity> {
        self.identity.as_ref()
    }

    /// Who is not part of the new cluster.
    pub fn cut_off(&self) -> impl Iterator<Item = &(NodeId, Member, bool)> {
        let me = self.identity.as_ref().map(|identity| identity.id);
        self.survey.members.iter().filter(move |(id, ..)| Some(*id) != me)
    }

    /// Whether its quorum can't be lost, because it needs nobody else's vote and has a log to vote with.
    #[must_use]
    pub fn has_quorum(&self) -> bool {
        let votes = self.member().is_some_and(|(.., voter)| *voter);
        votes && self.survey.lost_end.is_none() && !self.cut_off().any(|(.., voter)| *voter)
    }

    /// Tells before anything is made whether it may be, as far as that can be known.
    ///
    /// # Errors
    /// [`RecoverError::HasQuorum`], [`RecoverError::LostEnd`].
    pub fn permits(&self, founding: &RecoverOptions) -> Result<(), RecoverError> {
        if self.has_quorum() {
            return Err(RecoverError::HasQuorum(self.name(founding).to_owned()));
        }
        match &self.survey.lost_end {
            Some(end) if !founding.accept_lost_end => {
                Err(RecoverError::LostEnd { end: end.clone(), last: self.survey.last })
            }
            _ => Ok(()),
        }
    }

    /// Founds the new cluster. Takes as long as the data is large.
    ///
    /// # Errors
    /// [`RecoverError`]. With [`RecoverError::Directory`] the exchange may have begun; opening the directory again
    /// tells.
    pub async fn recover(&self, founding: &RecoverOptions) -> Result<NewCluster, RecoverError> {
        self.recover_with(founding, Some(founding.skipped_revisions)).await
    }

    /// Like [`Self::recover`], with `skipped` in place of the option. `None` skips all revisions that clients can have seen.
    pub(crate) async fn recover_with(
        &self,
        founding: &RecoverOptions,
        skipped: Option<u64>,
    ) -> Result<NewCluster, RecoverError> {
        let (founder, made, exchange) = self.prepare(founding, skipped).await?;
        exchange.finish()?;
        Ok(NewCluster { founder, made: Some(made), aside: put_aside(&exchange) })
    }

    /// What [`Self::recover`] was called before.
    ///
    /// # Errors
    /// As there.
    pub async fn refound(&self, founding: &RecoverOptions) -> Result<NewCluster, RecoverError> {
        self.recover(founding).await
    }

    /// Makes all that is new, without touching what is there.
    async fn prepare(
        &self,
        founding: &RecoverOptions,
        skipped: Option<u64>,
    ) -> Result<(InitialMember, Recovered, Swap), RecoverError> {
        self.permits(founding)?;
        let founder = self.founder(founding)?;
        let preparation = swap::begin(self.directory.path())?;
        let place = preparation.path();
        let made = raft::recover_with(&self.survey, &founder, skipped, &place, self.log.clone());
        let made = made.await.inspect_err(|_| {
            // Only to free the space: the next attempt does it, too.
            let _ = std::fs::remove_dir_all(&place);
        })?;
        let (cluster, id, name) = (founder.cluster, founder.id, founder.member.name.clone());
        write_identity(&place, &Identity { cluster, id, name, has_log: true }, Level::FIRST)?;
        Ok((founder, made, preparation.complete()?))
    }

    fn name<'a>(&'a self, founding: &'a RecoverOptions) -> &'a str {
        self.identity.as_ref().map_or(&founding.name, |identity| &identity.name)
    }

    /// The new cluster's only member: what was known of it before, with what was decided anew.
    fn founder(&self, founding: &RecoverOptions) -> Result<InitialMember, RecoverError> {
        let name = self.name(founding).to_owned();
        let id = self.identity.as_ref().map_or(FIRST_ID, |identity| identity.id);
        let known = self.member().map(|(_, member, _)| member.clone()).unwrap_or_default();
        let peer_addr = founding.peer_addr.clone().unwrap_or_else(|| known.peer_addr.clone());
        if peer_addr.is_empty() {
            return Err(RecoverError::NoAddress(name));
        }
        let client_url = founding.client_url.clone().unwrap_or_else(|| known.client_url.clone());
        // What was to become of it in the old cluster is over.
        let member = Member { name, peer_addr, client_url, wish: DesiredRole::Stay, ..known };
        Ok(InitialMember { cluster: another_cluster(self.survey.cluster), id, member })
    }
}

impl UnfinishedRecovery {
    /// Goes on to the end.
    ///
    /// # Errors
    /// [`RecoverError::Directory`]; it can be tried again.
    pub fn finish(self) -> Result<NewCluster, RecoverError> {
        self.directory.remove_stage()?;
        self.exchange.finish()?;
        let path = self.directory.path();
        let identity = self.directory.stored_identity()?.ok_or_else(|| RecoverError::NoMember(path.to_owned()))?;
        let member = Member { name: identity.name, ..Member::default() };
        let founder = InitialMember { cluster: identity.cluster, id: identity.id, member };
        Ok(NewCluster { founder, made: None, aside: put_aside(&self.exchange) })
    }
}

fn put_aside(exchange: &Swap) -> Option<PathBuf> {
    Some(exchange.aside()).filter(|aside| aside.exists())
}

/// A cluster id as a forming draws one, but not `old`.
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
