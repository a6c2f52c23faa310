//! A restore that loads its snapshot while the snapshot and the log are downloaded.
//!
//! The load ends only after the download has matched the manifest, and its result is used only when every object is
//! staged. If the load fails, for example because the download had to start again, the staged file is loaded instead.

use std::fs;
use std::io::{BufRead, Read};
use std::path::Path;

use tokio::task::JoinHandle;

use super::{BuildMemory, ReplayJob, Request, RestoreDirectory, RestoreError, RestoredCluster};
use crate::backup::mismatches::HashMismatches;
use crate::backup::plan::RestorePoint;
use crate::backup::rebuild::{self, RebuildError};
use crate::backup::stage::StagedFiles;
use crate::node::datadir::files;
use crate::node::datadir::swap::{self, Preparation};
use crate::node::lifecycle::recover::{FIRST_ID, another_cluster};
use crate::raft::{self, InitialMember, LogConfig, RevisionBump};
use crate::state::snapshot::{Draft, SnapshotReader};
use crate::state::{LoadError, StateMachine};
use crate::storage::Values;
use crate::storage::growing_file::{AbortGuard, GrowingFile};
use crate::types::{ClusterId, Member};

/// A restore whose download is in progress. End it with [`Self::finish`] or [`Self::abandon`].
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

    /// Like [`RestoreDirectory::restore`], but returns state hash mismatches instead of failing on them.
    pub(crate) async fn finish(
        self,
        staged: StagedFiles,
        target: RestorePoint,
        member: Member,
        raise: RevisionBump,
        on_progress: impl Fn(usize) + Send + 'static,
    ) -> Result<(RestoredCluster, HashMismatches), RestoreError> {
        let mut mismatches = HashMismatches::default();
        let Self { directory, preparation, loading, abort: _abort } = self;
        let Some((mut machine, draft)) = joined(loading).await else {
            let keep = |found| {
                mismatches = found;
                Ok(())
            };
            let replay = ReplayJob { staged, target, on_progress: Box::new(on_progress) };
            return Ok((directory.restore_with(BuildMemory::AMPLE, replay, member, raise, keep).await?, mismatches));
        };
        let request = Request::new(staged.cluster, target, &member.name);
        let founder = InitialMember { cluster: another_cluster(staged.cluster), id: FIRST_ID, member };
        let replay = move || {
            rebuild::replay_unchecked(&mut machine, staged.steps(), target, on_progress)
                .map(|reached| (machine, reached))
        };
        let member_dir = preparation.path();
        let made = async {
            let (machine, (reached, found)) = joined(tokio::task::spawn_blocking(replay)).await?;
            mismatches = found;
            Ok((
                raft::create_cluster(machine, draft, &founder, raise, &member_dir, LogConfig::default()).await?,
                reached,
            ))
        };
        let made = made.await;
        Ok((directory.conclude(preparation, &request, founder, made)?, mismatches))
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
