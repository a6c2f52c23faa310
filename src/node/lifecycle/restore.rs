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
pub(crate) use overlapped::{BuiltRestore, OverlappedRestore};

use super::recover::{FIRST_ID, RecoverError, UnfinishedRecovery, another_cluster};
use crate::backup::restore::mismatches::HashMismatches;
use crate::backup::restore::plan::RestorePoint;
use crate::backup::restore::rebuild::{self, RebuildError, ReplaySummary};
use crate::backup::restore::stage::StagedFiles;
use crate::node::datadir::directory::{Directory, Identity, RESTORE_STAGE, write_identity};
use crate::node::datadir::error::DirectoryError;
use crate::node::datadir::files;
use crate::node::datadir::lineage::Lineage;
use crate::node::datadir::swap::{self, Preparation, Swap};
use crate::raft::{self, Access, InitialMember, LogConfig, Recovered, RecoveredState, RevisionBump};
use crate::state::snapshot::Draft;
use crate::state::{Level, StateConfig, StateMachine};
use crate::storage::{self, Engine, SledConfig};
use crate::types::{ClusterId, Member, Term};

/// Memory for building a state, in bytes.
#[derive(Debug, Clone, Copy)]
pub struct BuildMemory {
    /// The cache for pages of the state that were read.
    read: usize,
    /// The memory for pages that were written.
    written: u64,
    /// The overlay of changes that are applied but not in the state store yet.
    overlay: usize,
    /// The cache of the newest values.
    values: usize,
}

impl BuildMemory {
    /// For a machine that runs nothing else.
    pub(crate) const AMPLE: Self = Self { read: 64 << 20, written: 512 << 20, overlay: 512 << 20, values: 64 << 20 };

    /// For a machine that also runs a serving node.
    pub(crate) const SPARING: Self = Self { read: 16 << 20, written: 16 << 20, overlay: 32 << 20, values: 8 << 20 };

    /// Creates the engine to build a state in.
    fn open_engine(self, folder: &Path) -> Result<(Arc<dyn Engine>, StateConfig), storage::Error> {
        let config = SledConfig { cache_bytes: self.read, pinned_bytes: self.written, ..SledConfig::default() };
        Ok((Arc::from(storage::open(folder, &config)?), StateConfig::new(self.overlay, self.values)))
    }
}

/// Why a restore failed.
#[derive(Debug, thiserror::Error)]
pub enum RestoreError {
    /// The directory can't be used.
    #[error(transparent)]
    Directory(#[from] DirectoryError),
    /// The state can't be rebuilt from the archive.
    #[error(transparent)]
    Rebuild(#[from] RebuildError),
    /// The new member can't be created from the state.
    #[error(transparent)]
    Found(#[from] raft::RecoverError),
    /// The state store failed while the state was built.
    #[error("can't build the state: {0}")]
    Storage(#[from] storage::Error),
}

impl RestoreError {
    /// Whether the error means corrupt data, as opposed to a fault of the machine or a wrong request.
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

/// The contents of the directory that a restore writes to.
#[derive(Debug)]
pub enum Restorable {
    /// The directory is empty, except for the downloads of an earlier attempt.
    Empty(RestoreDirectory),
    /// An earlier attempt built the new data, and was interrupted while swapping it in.
    Unfinished(UnfinishedRecovery),
}

/// A directory without a member. It stays locked.
#[derive(Debug)]
pub struct RestoreDirectory(Directory);

/// The result of a restore.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RestoredCluster {
    /// The only member of the new cluster.
    pub founder: InitialMember,
    /// A summary of the restored data.
    pub made: Recovered,
    /// The point in the archive that was restored.
    pub reached: ReplaySummary,
}

impl RestoreDirectory {
    /// Locks a directory that is empty, does not exist yet, or holds an unfinished restore.
    ///
    /// # Errors
    /// [`RecoverError`]. Nothing is changed, except that the directory may have been created.
    pub fn open(data_dir: &Path) -> Result<Restorable, RecoverError> {
        let directory = Directory::open(data_dir)?;
        if let Some(swap) = swap::unfinished(data_dir)? {
            return Ok(Restorable::Unfinished(UnfinishedRecovery { directory, swap }));
        }
        let known = |name: &String| name == RESTORE_STAGE || swap::is_not_data(data_dir, name);
        if files::names(data_dir)?.iter().all(known) {
            return Ok(Restorable::Empty(Self(directory)));
        }
        Err(RecoverError::NotEmpty(data_dir.to_owned()))
    }

    /// The staging folder for downloads.
    #[must_use]
    pub fn stage(&self) -> PathBuf {
        self.0.path().join(RESTORE_STAGE)
    }

    /// Creates the cluster, with `member` as its only member. The time grows with the size of the data.
    ///
    /// # Errors
    /// [`RestoreError`]; the downloads are kept. With [`RestoreError::Directory`] the new data may be complete; open
    /// the directory again to find out.
    pub async fn restore(
        self,
        memory: BuildMemory,
        staged: StagedFiles,
        target: RestorePoint,
        member: Member,
        raise: RevisionBump,
    ) -> Result<RestoredCluster, RestoreError> {
        let request = Request::new(staged.cluster, target, &member.name);
        let founder = InitialMember { cluster: another_cluster(staged.cluster), id: FIRST_ID, member };
        let preparation = swap::begin(self.0.path())?;
        let member_dir = preparation.path();
        let made = async {
            let (state, reached, mismatches) = build_state(memory, staged, target, &member_dir, |_| ()).await?;
            mismatches.check()?;
            Ok((state.finish(Term::default(), &founder, raise, &member_dir, LogConfig::default()).await?, reached))
        };
        let made = made.await;
        self.conclude(preparation, &request, founder, made, Lineage::default())
    }

    /// Adds the identity to the new data and swaps it in, or removes the data if building it failed. `purpose` says
    /// whether the new cluster replaces the old one, or is a copy.
    fn conclude(
        &self,
        preparation: Preparation,
        request: &Request,
        founder: InitialMember,
        made: Result<(Recovered, ReplaySummary), RestoreError>,
        purpose: Lineage,
    ) -> Result<RestoredCluster, RestoreError> {
        let member_dir = preparation.path();
        let made = made.inspect_err(|_| {
            // Best effort, to free disk space. The next attempt also removes this folder.
            let _ = fs::remove_dir_all(&member_dir);
        });
        let (made, reached) = made?;
        let InitialMember { cluster, id, member: Member { name, .. } } = founder.clone();
        let lineage = Lineage {
            replaces_parent: purpose.replaces_parent,
            is_copy: purpose.is_copy,
            parent_revision: Some(reached.revision),
            ..Lineage::restored(ClusterId::new(request.cluster), Some(reached.position))
        };
        write_identity(&member_dir, &Identity { cluster, id, name, has_log: true }, Level::FIRST, lineage)?;
        preparation.write_note(&request.encode())?;
        self.swap_in(&preparation.complete()?)?;
        Ok(RestoredCluster { founder, made, reached })
    }

    /// Swaps the complete new data in. The downloads are no longer needed, and must be removed before the identity
    /// appears.
    fn swap_in(&self, swap: &Swap) -> Result<(), RestoreError> {
        self.0.remove_stage()?;
        Ok(swap.finish()?)
    }
}

/// The arguments of a restore. They are stored with the new data until it is swapped in.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Request {
    /// The cluster that was archived.
    cluster: u64,
    /// The restore point, as text.
    target: String,
    /// The name of the new member.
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
    /// Checks that the unfinished operation is a recovery. The restore of a snapshot file counts as one.
    ///
    /// # Errors
    /// [`RecoverError::OtherExchange`] for the restore of an archive, because only `quorate restore` can check its
    /// restore point.
    pub(crate) fn is_recovery(&self) -> Result<(), RecoverError> {
        let made: Option<Request> = self.swap.note()?.and_then(|note| serde_json::from_slice(&note).ok());
        match made {
            None => Ok(()),
            Some(made) => Err(self.other_operation(made.to_string())),
        }
    }

    fn other_operation(&self, what: String) -> RecoverError {
        RecoverError::OtherExchange { path: self.directory.path().to_owned(), what }
    }

    /// Checks that the unfinished operation is a restore with the same cluster, point and member name.
    ///
    /// # Errors
    /// [`RecoverError::OtherExchange`] for any other restore, and for a recovery.
    pub(crate) fn is_restore_of(
        &self,
        cluster: ClusterId,
        target: RestorePoint,
        name: &str,
    ) -> Result<(), RecoverError> {
        let made: Option<Request> = self.swap.note()?.and_then(|note| serde_json::from_slice(&note).ok());
        let what = match made {
            Some(made) if made == Request::new(cluster, target, name) => return Ok(()),
            Some(made) => made.to_string(),
            None => "a recovery ('quorate recover', or 'quorate restore' of a file)".to_owned(),
        };
        Err(self.other_operation(what))
    }
}

/// Builds the state in the new member's folder, and begins its snapshot.
async fn build_state(
    memory: BuildMemory,
    staged: StagedFiles,
    target: RestorePoint,
    member_dir: &Path,
    on_progress: impl Fn(usize) + Send + 'static,
) -> Result<(RecoveredState, ReplaySummary, HashMismatches), RestoreError> {
    let engine = raft::first_engine(member_dir)?;
    let draft = raft::begin_snapshot(member_dir)?;
    let building =
        tokio::task::spawn_blocking(move || build(memory, &staged, target, &engine, Some(draft), on_progress));
    let built = building.await.unwrap_or_else(|panic| std::panic::resume_unwind(panic.into_panic()))?;
    let (machine, draft, reached, mismatches) = built;
    let draft = draft.expect("a draft was passed in, and the snapshot was read to its end");
    Ok((RecoveredState::new(machine, draft), reached, mismatches))
}

/// Builds the state at a point of the archive, in a new store under `folder`. Returns state hash mismatches instead of
/// failing on them. Blocks on the disk for a time that grows with the size of the data.
pub(crate) fn unchecked_state_at(
    staged: &StagedFiles,
    target: RestorePoint,
    folder: &Path,
) -> Result<(StateMachine, ReplaySummary, HashMismatches), RestoreError> {
    let (machine, _, reached, mismatches) = build(BuildMemory::AMPLE, staged, target, folder, None, |_| ())?;
    Ok((machine, reached, mismatches))
}

/// The users and the membership at a point of the archive. It needs little memory, because the node may be running.
pub(crate) fn access_at(staged: &StagedFiles, target: RestorePoint, folder: &Path) -> Result<Access, RestoreError> {
    let (machine, ..) = build(BuildMemory::SPARING, staged, target, folder, None, |_| ())?;
    Ok(Access::of(&machine)?)
}

/// Loads a snapshot file into a temporary store under `folder`. Blocks on the disk.
pub(crate) fn state_of_snapshot(file: &Path, cluster: ClusterId, folder: &Path) -> Result<StateMachine, RestoreError> {
    let (engine, state) = BuildMemory::SPARING.open_engine(folder)?;
    Ok(rebuild::load(engine, state, cluster, file, None)?.0)
}

/// As [`unchecked_state_at`]. If a snapshot `draft` is given, the loaded records are added to it, and it is returned.
fn build(
    memory: BuildMemory,
    staged: &StagedFiles,
    target: RestorePoint,
    folder: &Path,
    draft: Option<Draft>,
    on_progress: impl Fn(usize),
) -> Result<(StateMachine, Option<Draft>, ReplaySummary, HashMismatches), RestoreError> {
    let (engine, state) = memory.open_engine(folder)?;
    let (mut machine, draft) = rebuild::load(engine, state, staged.cluster, &staged.snapshot, draft)?;
    let (reached, mismatches) = rebuild::replay_unchecked(&mut machine, staged.steps(), target, on_progress)?;
    Ok((machine, draft, reached, mismatches))
}

#[cfg(test)]
mod tests;
