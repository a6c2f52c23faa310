//! Downloads the objects of a restore plan, and rebuilds the state at the plan's point.

use std::path::{Path, PathBuf};

use crate::backup::format::catalogue::Catalogue;
use crate::backup::format::layout::is_encrypted;
use crate::backup::format::seal::Identities;
use crate::backup::restore::mismatches::HashMismatches;
use crate::backup::restore::plan::Plan;
use crate::backup::restore::rebuild::{RebuildError, ReplaySummary};
use crate::backup::restore::stage::{Progress, Stage, StagedFiles};
use crate::backup::store::repository::Repository;
use crate::config::secret_file;
use crate::node::{self, RestoreError};
use crate::recovery::error::{Error, stage_failure};
use crate::recovery::observer::Observer;
use crate::recovery::warnings::warn_of_mismatches;
use crate::state::StateMachine;
use crate::storage::growing_file::GrowingFile;

/// The archive that a state is rebuilt from.
#[derive(Clone, Copy)]
pub(crate) struct ArchiveSource<'a> {
    pub(crate) repository: &'a Repository,
    pub(crate) catalogue: &'a Catalogue,
    pub(crate) identities: &'a Identities,
    pub(crate) observer: &'a dyn Observer,
}

impl ArchiveSource<'_> {
    /// Downloads the objects of a plan into `folder`. Shares the snapshot through `snapshot` meanwhile.
    pub(in crate::recovery) async fn download(
        &self,
        plan: &Plan,
        folder: &Path,
        snapshot: Option<GrowingFile>,
    ) -> Result<StagedFiles, Error> {
        let failed = |error| stage_failure(self.repository, &error);
        let stage = Stage::open(folder).map_err(failed)?;
        let fetched = self.observer.progress("fetching", plan.bytes());
        let count = move |progress: Progress| fetched(progress.bytes());
        stage.fill(self.repository, plan, self.identities, snapshot, count).await.map_err(failed)
    }

    /// The plan to try next, if a replay ended before its target revision because `plan` relied on a wrong recorded
    /// one.
    pub(in crate::recovery) fn longer_plan<T>(&self, plan: &Plan, replayed: &Result<T, RestoreError>) -> Option<Plan> {
        if !matches!(replayed, Err(RestoreError::Rebuild(RebuildError::Mismatch { .. }))) {
            return None;
        }
        let longer = plan.with_later_log(self.catalogue)?;
        self.observer.note("a corrupt member has archived revisions that are too high; reading more of the log");
        Some(longer)
    }

    /// Rebuilds an archived state in subdirectories of `folder` that begin with `name`. Warns of hash mismatches.
    pub(crate) async fn build_state(
        &self,
        plan: &Plan,
        folder: &Path,
        name: &str,
    ) -> Result<(StateMachine, ReplaySummary, HashMismatches), Error> {
        let build = async |plan: &Plan| {
            let staged = self.download(plan, &folder.join(format!("{name}-stage")), None).await?;
            let point = plan.target;
            let state_dir = folder.join(format!("{name}-state-{}", plan.segments.len()));
            blocking(move || Ok(node::unchecked_state_at(&staged, point, &state_dir))).await
        };
        let mut built = Box::pin(build(plan)).await?;
        if let Some(longer) = self.longer_plan(plan, &built) {
            built = Box::pin(build(&longer)).await?;
        }
        let (machine, reached, mismatches) = built?;
        warn_of_mismatches(&mismatches, plan, self.observer);
        Ok((machine, reached, mismatches))
    }
}

/// The private keys of all files.
pub(crate) fn read_identities(files: &[PathBuf]) -> Result<Identities, Error> {
    let mut all = Identities::default();
    for path in files {
        secret_file::require("--identity", Some(path))?;
        all.add(Identities::from_file(path).map_err(|error| Error::usage(error.to_string()))?);
    }
    Ok(all)
}

/// Like [`read_identities`], but fails if the plan has encrypted objects and there is no key.
pub(crate) fn identities_for(plan: &Plan, files: &[PathBuf]) -> Result<Identities, Error> {
    let identities = read_identities(files)?;
    if lacks_key(plan, &identities) {
        return Err(Error::usage(
            "the archive is encrypted, and no private key was given; give a key file with --identity",
        ));
    }
    Ok(identities)
}

pub(in crate::recovery) fn lacks_key(plan: &Plan, identities: &Identities) -> bool {
    identities.is_empty() && plan.objects().any(|object| is_encrypted(&object.name))
}

/// Runs work that reads the rebuilt state on a blocking thread.
pub(crate) async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, RestoreError> + Send + 'static,
) -> Result<T, Error> {
    let done = tokio::task::spawn_blocking(work).await;
    done.unwrap_or_else(|panic| std::panic::resume_unwind(panic.into_panic())).map_err(Error::from)
}
