//! Restores an off-site archive into an empty directory, as the only member of a new cluster.
//!
//! Downloaded files are kept in `restore-stage/`. The new data is built next to them and swapped in as in a recovery,
//! the identity last.
//!
//! A directory that holds anything else is refused and left unchanged. No node starts in a directory with an unfinished
//! restore. An interrupted restore reuses what it has downloaded.

mod builder;
mod overlapped;

use std::fmt;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use serde::{Deserialize, Serialize};

pub(crate) use builder::ClusterBuilder;
pub(crate) use overlapped::OverlappedRestore;

use super::recover::{FIRST_ID, RecoverError, UnfinishedRecovery, another_cluster};
use crate::backup::mismatches::HashMismatches;
use crate::backup::plan::RestorePoint;
use crate::backup::rebuild::{self, RebuildError, ReplaySummary};
use crate::backup::stage::StagedFiles;
use crate::node::datadir::directory::{Directory, DirectoryError, Identity, RESTORE_STAGE, write_identity};
use crate::node::datadir::swap::{self, Preparation, Swap};
use crate::raft::{self, InitialMember, LogConfig, Recovered, RevisionBump};
use crate::state::snapshot::Draft;
use crate::state::{Level, StateConfig, StateMachine};
use crate::storage::{self, Engine, SledConfig};
use crate::types::{ClusterId, Member};

/// Memory for building a state, in bytes.
#[derive(Debug, Clone, Copy)]
pub struct BuildMemory {
    /// For pages of the state: those that were read.
    read: usize,
    /// Those that were written.
    written: u64,
    /// For what was applied and is not in the state on disk yet.
    overlay: usize,
    /// For newest values.
    values: usize,
}

impl BuildMemory {
    /// Where nothing else matters.
    pub const AMPLE: Self = Self { read: 64 << 20, written: 512 << 20, overlay: 512 << 20, values: 64 << 20 };

    /// Beside a node that serves.
    pub const SPARING: Self = Self { read: 16 << 20, written: 64 << 20, overlay: 64 << 20, values: 8 << 20 };

    /// Creates the engine to build a state in.
    fn open_engine(self, folder: &Path) -> Result<(Arc<dyn Engine>, StateConfig), storage::Error> {
        let config = SledConfig { cache_bytes: self.read, pinned_bytes: self.written, ..SledConfig::default() };
        Ok((Arc::from(storage::open(folder, &config)?), StateConfig::new(self.overlay, self.values)))
    }
}

/// Why nothing was restored.
#[derive(Debug, thiserror::Error)]
pub enum RestoreError {
    /// The directory can't be used.
    #[error(transparent)]
    Directory(#[from] DirectoryError),
    /// The archive does not give a state.
    #[error(transparent)]
    Rebuild(#[from] RebuildError),
    /// No member can be made of the state.
    #[error(transparent)]
    Found(#[from] raft::RecoverError),
    /// The state can't be kept while it is built.
    #[error("can't build the state: {0}")]
    Storage(#[from] storage::Error),
}

impl RestoreError {
    /// Whether the data is damaged, rather than the machine or the request being at fault.
    #[must_use]
    pub fn is_damage(&self) -> bool {
        match self {
            Self::Directory(error) => error.is_damage(),
            Self::Rebuild(error) => error.is_damage(),
            Self::Found(error) => error.is_damage(),
            Self::Storage(_) => false,
        }
    }
}

/// What was found in the directory that a restore writes to.
#[derive(Debug)]
pub enum Restorable {
    /// It is empty, but for what an earlier attempt may have fetched.
    Empty(RestoreDirectory),
    /// An earlier attempt has made all that is new, and was interrupted while it took its place.
    Unfinished(UnfinishedRecovery),
}

/// A directory without a member. It stays locked.
#[derive(Debug)]
pub struct RestoreDirectory(Directory);

/// The result of a restore.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RestoredCluster {
    /// Its only member.
    pub founder: InitialMember,
    /// What it has.
    pub made: Recovered,
    /// The point of the archive that it goes on from.
    pub reached: ReplaySummary,
}

impl RestoreDirectory {
    /// Takes a directory that is empty, or not there yet, or holds a restore that was not finished.
    ///
    /// # Errors
    /// [`RecoverError`]; nothing is changed but that the directory may have been made.
    pub fn open(data_dir: &Path) -> Result<Restorable, RecoverError> {
        let directory = Directory::open(data_dir)?;
        if let Some(exchange) = swap::unfinished(data_dir)? {
            return Ok(Restorable::Unfinished(UnfinishedRecovery { directory, exchange }));
        }
        let known = |name: &String| name == RESTORE_STAGE || swap::is_not_data(data_dir, name);
        if swap::names(data_dir)?.iter().all(known) {
            return Ok(Restorable::Empty(Self(directory)));
        }
        Err(RecoverError::NotEmpty(data_dir.to_owned()))
    }

    /// Where to put what is read.
    #[must_use]
    pub fn stage(&self) -> PathBuf {
        self.0.path().join(RESTORE_STAGE)
    }

    /// Founds the cluster. Its member is known to others as `member`; `seen` hears of the bytes of the log that were applied.
    /// Takes as long as the data is large.
    ///
    /// # Errors
    /// [`RestoreError`]; what was fetched stays. With [`RestoreError::Directory`] the new member may be complete; opening the
    /// directory again tells.
    pub async fn restore(
        self,
        staged: StagedFiles,
        target: RestorePoint,
        member: Member,
        raise: RevisionBump,
        seen: impl Fn(usize) + Send + 'static,
    ) -> Result<RestoredCluster, RestoreError> {
        self.restore_within(BuildMemory::AMPLE, staged, target, member, raise, seen).await
    }

    /// As [`Self::restore`], with so much memory.
    ///
    /// # Errors
    /// [`RestoreError`].
    pub async fn restore_within(
        self,
        memory: BuildMemory,
        staged: StagedFiles,
        target: RestorePoint,
        member: Member,
        raise: RevisionBump,
        seen: impl Fn(usize) + Send + 'static,
    ) -> Result<RestoredCluster, RestoreError> {
        let replay = ReplayJob { staged, target, seen: Box::new(seen) };
        self.restore_with(memory, replay, member, raise, HashMismatches::check).await
    }

    /// `accept` decides whether hashes that do not match fail the restore.
    async fn restore_with(
        self,
        memory: BuildMemory,
        replay: ReplayJob,
        member: Member,
        raise: RevisionBump,
        accept: impl FnOnce(HashMismatches) -> Result<(), RebuildError>,
    ) -> Result<RestoredCluster, RestoreError> {
        let request = Request::new(replay.staged.cluster, replay.target, &member.name);
        let founder = InitialMember { cluster: another_cluster(replay.staged.cluster), id: FIRST_ID, member };
        let preparation = swap::begin(self.0.path())?;
        let made = make(memory, replay, &founder, raise, &preparation.path(), accept).await;
        self.conclude(preparation, &request, founder, made)
    }

    /// Adds the identity to the new data and swaps it in, or removes the data if building it failed.
    fn conclude(
        &self,
        preparation: Preparation,
        request: &Request,
        founder: InitialMember,
        made: Result<(Recovered, ReplaySummary), RestoreError>,
    ) -> Result<RestoredCluster, RestoreError> {
        let place = preparation.path();
        let made = made.inspect_err(|_| {
            // Only to free the space: the next attempt does it, too.
            let _ = fs::remove_dir_all(&place);
        });
        let (made, reached) = made?;
        let InitialMember { cluster, id, member: Member { name, .. } } = founder.clone();
        write_identity(&place, &Identity { cluster, id, name, has_log: true }, Level::FIRST)?;
        preparation.write_note(&request.encode())?;
        self.take_place(&preparation.complete()?)?;
        Ok(RestoredCluster { founder, made, reached })
    }

    /// From here on only the way forward is left: what was fetched may go, and must before there is an identity.
    fn take_place(&self, exchange: &Swap) -> Result<(), RestoreError> {
        self.0.remove_stage()?;
        Ok(exchange.finish()?)
    }
}

/// What a restore was asked for; kept beside what it made until that has taken its place.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Request {
    /// The cluster that was archived.
    cluster: u64,
    /// The point, for people.
    target: String,
    /// The new member.
    name: String,
}

impl Request {
    fn new(cluster: ClusterId, target: RestorePoint, name: &str) -> Self {
        Self { cluster: cluster.get(), target: target.to_string(), name: name.to_owned() }
    }

    fn encode(&self) -> Vec<u8> {
        serde_json::to_vec(self).expect("numbers and texts can always be written")
    }
}

impl fmt::Display for Request {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { cluster, target, name } = self;
        write!(f, "a restore of cluster {cluster} to {target} as {name} ('quorate restore')")
    }
}

impl UnfinishedRecovery {
    /// Whether it comes from a recovery, or the restore of a file, which is one.
    ///
    /// # Errors
    /// [`RecoverError::OtherExchange`] if it comes from a restore of an archive: only that command knows to which point.
    pub fn is_recovery(&self) -> Result<(), RecoverError> {
        let made: Option<Request> = self.exchange.note()?.and_then(|note| serde_json::from_slice(&note).ok());
        match made {
            None => Ok(()),
            Some(made) => Err(self.is_of_another(made.to_string())),
        }
    }

    fn is_of_another(&self, what: String) -> RecoverError {
        RecoverError::OtherExchange { path: self.directory.path().to_owned(), what }
    }

    /// Whether it comes from a restore of this cluster to this point as a member of this name.
    ///
    /// # Errors
    /// [`RecoverError::OtherExchange`] if not, and if it comes from a recovery.
    pub fn is_restore_of(&self, cluster: ClusterId, target: RestorePoint, name: &str) -> Result<(), RecoverError> {
        let made: Option<Request> = self.exchange.note()?.and_then(|note| serde_json::from_slice(&note).ok());
        let what = match made {
            Some(made) if made == Request::new(cluster, target, name) => return Ok(()),
            Some(made) => made.to_string(),
            None => "a recovery ('quorate recover', or 'quorate restore' of a file)".to_owned(),
        };
        Err(self.is_of_another(what))
    }
}

/// The files to replay, where to stop, and who receives the number of bytes applied.
struct ReplayJob {
    staged: StagedFiles,
    target: RestorePoint,
    seen: Box<dyn Fn(usize) + Send>,
}

/// Builds the state where the new member will have it, and makes the rest of the member.
async fn make(
    memory: BuildMemory,
    ReplayJob { staged, target, seen }: ReplayJob,
    founder: &InitialMember,
    raise: RevisionBump,
    place: &Path,
    accept: impl FnOnce(HashMismatches) -> Result<(), RebuildError>,
) -> Result<(Recovered, ReplaySummary), RestoreError> {
    let (engine, draft) = (raft::first_engine(place)?, raft::begin_snapshot(place)?);
    let building = tokio::task::spawn_blocking(move || build(memory, &staged, target, &engine, Some(draft), seen));
    let built = building.await.unwrap_or_else(|panic| std::panic::resume_unwind(panic.into_panic()))?;
    let (machine, draft, reached, mismatches) = built;
    accept(mismatches)?;
    let draft = draft.expect("it was given, and all was read");
    let made = raft::create_cluster(machine, draft, founder, raise, place, LogConfig::default()).await?;
    Ok((made, reached))
}

/// The state at a point of the archive, in a store of its own below `folder`. `seen` hears of the bytes of the log that were
/// applied. Blocks on the disk for as long as the data is large.
///
/// # Errors
/// [`RestoreError`].
pub fn state_at(
    staged: &StagedFiles,
    target: RestorePoint,
    folder: &Path,
    seen: impl Fn(usize),
) -> Result<(StateMachine, ReplaySummary), RestoreError> {
    let (machine, _, reached, mismatches) = build(BuildMemory::AMPLE, staged, target, folder, None, seen)?;
    mismatches.check()?;
    Ok((machine, reached))
}

/// Like [`state_at`], but returns the hashes that do not match.
pub(crate) fn unchecked_state_at(
    staged: &StagedFiles,
    target: RestorePoint,
    folder: &Path,
) -> Result<(StateMachine, ReplaySummary, HashMismatches), RestoreError> {
    let (machine, _, reached, mismatches) = build(BuildMemory::AMPLE, staged, target, folder, None, |_| ())?;
    Ok((machine, reached, mismatches))
}

/// As [`state_at`]; a snapshot file that is begun takes over what the state begins with, and is given back.
fn build(
    memory: BuildMemory,
    staged: &StagedFiles,
    target: RestorePoint,
    folder: &Path,
    draft: Option<Draft>,
    seen: impl Fn(usize),
) -> Result<(StateMachine, Option<Draft>, ReplaySummary, HashMismatches), RestoreError> {
    let (engine, state) = memory.open_engine(folder)?;
    let (mut machine, draft) = rebuild::load(engine, state, staged.cluster, &staged.snapshot, draft)?;
    let (reached, mismatches) = rebuild::replay_unchecked(&mut machine, staged.steps(), target, seen)?;
    Ok((machine, draft, reached, mismatches))
}

#[cfg(test)]
mod tests;
