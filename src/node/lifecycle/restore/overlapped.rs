//! A restore that loads its snapshot while the snapshot and the log are downloaded.
//!
//! The load ends only after the download has matched the manifest, and its result is used only when every object is
//! staged. If the load fails, for example because the download had to start again, the staged file is loaded instead.

use std::fs;
use std::io::{BufRead, Read};
use std::path::Path;

use tokio::task::JoinHandle;

use super::{BuildMemory, Request, RestoreDirectory, RestoreError, RestoredCluster, build_state};
use crate::backup::restore::mismatches::HashMismatches;
use crate::backup::restore::plan::RestorePoint;
use crate::backup::restore::rebuild::{self, RebuildError, ReplaySummary};
use crate::backup::restore::stage::StagedFiles;
use crate::node::datadir::files;
use crate::node::datadir::lineage::Lineage;
use crate::node::datadir::swap::{self, Preparation};
use crate::node::lifecycle::recover::{FIRST_ID, another_cluster};
use crate::raft::{self, InitialMember, LogConfig, RecoveredState, RevisionBump};
use crate::state::snapshot::{Draft, SnapshotReader};
use crate::state::{LoadError, StateMachine};
use crate::storage::Values;
use crate::storage::growing_file::{AbortGuard, GrowingFile};
use crate::types::{ClusterId, Member, Term};

/// A restore whose download is in progress. End it with [`Self::replay`] or [`Self::abandon`].
pub(crate) struct OverlappedRestore {
    directory: RestoreDirectory,
    preparation: Preparation,
    /// The loaded state, and the new cluster's snapshot with the same records.
    loading: JoinHandle<Option<(StateMachine, Draft)>>,
    abort: AbortGuard,
}

impl OverlappedRestore {
    /// Starts to load a snapshot of `cluster`. The caller downloads it through the returned file.
    pub(crate) fn begin(directory: RestoreDirectory, cluster: ClusterId) -> Result<(Self, GrowingFile), RestoreError> {
        // Create the staging folder first, because it keeps a node from starting on a partial restore.
        let stage = directory.stage();
        fs::create_dir_all(&stage).map_err(files::failed("create", &stage))?;
        let preparation = swap::begin(directory.0.path())?;
        let member_dir = preparation.path();
        let (snapshot, mut stream) = GrowingFile::pair();
        let may_link = swap::keeps_links(directory.0.path());
        let loading = tokio::task::spawn_blocking(move || {
            // The stream is empty if an earlier attempt has already downloaded the snapshot.
            stream.fill_buf().ok()?;
            let loaded = load(stream, cluster, &stage, &member_dir, may_link);
            loaded.inspect_err(|error| tracing::debug!(%error, "stopped loading the snapshot during its download")).ok()
        });
        Ok((Self { directory, preparation, loading, abort: snapshot.abort_guard() }, snapshot))
    }

    /// Removes the partial state after a failed download. The staged files stay for the next attempt.
    pub(crate) async fn abandon(self) {
        drop(self.abort);
        // An engine must be closed before its files are removed.
        drop(joined(self.loading).await);
        // Best effort, to free disk space. The next attempt also removes this folder.
        let _ = fs::remove_dir_all(self.preparation.path());
    }

    /// Builds the state at `target`. State hash mismatches are no error.
    pub(crate) async fn replay(
        self,
        staged: StagedFiles,
        target: RestorePoint,
        on_progress: impl Fn(usize) + Send + 'static,
    ) -> Result<BuiltRestore, RestoreError> {
        let Self { directory, mut preparation, loading, abort: _abort } = self;
        let cluster = staged.cluster;
        let built = if let Some((mut machine, draft)) = joined(loading).await {
            let replay = move || {
                let (reached, found) = rebuild::replay_unchecked(&mut machine, staged.steps(), target, on_progress)?;
                Ok((RecoveredState::new(machine, draft), reached, found))
            };
            joined(tokio::task::spawn_blocking(replay)).await
        } else {
            preparation = swap::begin(directory.0.path())?;
            build_state(BuildMemory::AMPLE, staged, target, &preparation.path(), on_progress).await
        };
        // Best effort, to free disk space. The next attempt also removes this folder.
        let (state, reached, mismatches) = built.inspect_err(|_| drop(fs::remove_dir_all(preparation.path())))?;
        Ok(BuiltRestore { state, mismatches, reached, cluster, target, preparation, directory })
    }
}

/// The restored state, which is no cluster yet. End it with [`Self::finish`] or [`Self::abandon`].
pub(crate) struct BuiltRestore {
    pub(crate) state: RecoveredState,
    pub(crate) mismatches: HashMismatches,
    reached: ReplaySummary,
    cluster: ClusterId,
    target: RestorePoint,
    preparation: Preparation,
    directory: RestoreDirectory,
}

impl BuiltRestore {
    /// Creates the cluster, with `member` as its only member.
    pub(crate) async fn finish(self, member: Member, raise: RevisionBump) -> Result<RestoredCluster, RestoreError> {
        let Self { state, reached, cluster, target, preparation, directory, .. } = self;
        let request = Request::new(cluster, target, &member.name);
        let founder = InitialMember { cluster: another_cluster(cluster), id: FIRST_ID, member };
        let purpose = Lineage { replaces_parent: state.replaces_parent, is_copy: state.is_copy, ..Lineage::default() };
        let made = state.finish(Term::default(), &founder, raise, &preparation.path(), LogConfig::default()).await;
        let made = made.map(|made| (made, reached)).map_err(RestoreError::from);
        directory.conclude(preparation, &request, founder, made, purpose)
    }

    /// Removes the state. Downloads that are kept serve the next attempt, and keep a node from starting here.
    pub(crate) fn abandon(self, keeps_downloads: bool) {
        drop(self.state);
        // Best effort. A node that finds leftovers says what to remove.
        let _ = fs::remove_dir_all(self.preparation.path());
        if !keeps_downloads {
            let _ = self.directory.0.remove_stage();
        }
    }
}

async fn joined<T>(thread: JoinHandle<T>) -> T {
    thread.await.unwrap_or_else(|panic| std::panic::resume_unwind(panic.into_panic()))
}

/// Loads a snapshot that is being downloaded to `stage` into the new member's folder `member_dir`.
fn load(
    stream: impl Read,
    cluster: ClusterId,
    stage: &Path,
    member_dir: &Path,
    may_link: bool,
) -> Result<(StateMachine, Draft), RestoreError> {
    let unreadable =
        |error| RebuildError::Snapshot { path: stage.to_owned(), source: Box::new(LoadError::Records(error)) };
    let reader = SnapshotReader::from_stream(stream).map_err(unreadable)?;
    let folder = raft::first_engine(member_dir)?;
    let draft = raft::begin_snapshot(member_dir)?;
    let (engine, config) = BuildMemory::AMPLE.open_engine(&folder)?;
    engine.values().into_iter().for_each(Values::begin_bulk_load);
    let (machine, draft) =
        rebuild::load_from(engine, config, cluster, (reader, stage), Some(draft.unless_shareable(may_link)))?;
    Ok((machine, draft.expect("the snapshot was read to its end")))
}
