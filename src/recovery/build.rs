//! Builds the data of a new cluster beside the old data, from a survivor, from an archive, or from both.

use super::archive::comparison::{Archives, NewestArchive};
use super::archive::replay::ArchiveSource;
use super::archive::source::ArchivedSource;
use super::error::Error;
use super::observer::Observer;
use crate::backup::restore::mismatches::HashMismatches;
use crate::backup::restore::plan::{Plan, RestorePoint};
use crate::clock;
use crate::node::{Directory, NewCluster, PendingRecovery, RecoverError, RecoverOptions, RestoreError, Survivor};
use crate::raft::{RecoveredState, RevisionBump, SalvageReport};
use crate::types::{Member, Revision, WallTime};

/// The state of a new cluster. The old data is unchanged until [`Self::finish`], and dropping it removes the new data.
pub(crate) struct BuiltRecovery<'a> {
    // The state closes its files before `pending` removes them.
    pub(super) state: RecoveredState,
    pending: PendingRecovery<'a>,
    raise: RevisionBump,
}

impl<'a> BuiltRecovery<'a> {
    /// Builds the newest state that the survivor and the archives have. Without a number of `skipped` revisions, it
    /// continues above all revisions that clients can have seen.
    pub(crate) async fn of_survivor(
        survivor: &'a Survivor,
        options: &RecoverOptions,
        archives: &mut Archives<'_>,
        skipped: Option<u64>,
        observer: &dyn Observer,
    ) -> Result<Self, Error> {
        let (pending, state) = Box::pin(newest_state(survivor, options, archives, observer)).await?;
        let archived = archives.revision_floor();
        let raise = skipped.map_or_else(|| RevisionBump::To(state.unseen_revision(archived)), RevisionBump::By);
        if skipped
            .is_some_and(|skipped| state.machine.applied().revision.get().saturating_add(skipped) < archived.get())
        {
            observer.warn(&format!(
                "an archive has revisions up to {archived}, so revisions and fencing tokens go back for clients that \
                 saw them; omit --bump-revision to prevent that"
            ));
        }
        Ok(Self { state, pending, raise })
    }

    /// Builds the state at the source's point. It continues above `seen` and all archived revisions.
    pub(super) async fn of_archive(
        directory: &'a Directory,
        member: &Member,
        source: &ArchivedSource,
        seen: Revision,
        observer: &dyn Observer,
    ) -> Result<Self, Error> {
        let archive = source.archive(observer);
        let attempt = async |plan: &Plan| {
            let pending = PendingRecovery::replace(directory, plan.cluster, member.clone())?;
            let state = Box::pin(state_at_point(&pending, archive, plan)).await?;
            Ok::<_, Error>(state.map(|state| (pending, state)))
        };
        let mut built = attempt(&source.plan).await?;
        if let Some(longer) = archive.longer_plan(&source.plan, &built) {
            built = attempt(&longer).await?;
        }
        let (pending, state) = built?;
        let plan = Plan { revision_archived_max: source.plan.revision_archived_max.max(seen), ..source.plan.clone() };
        Ok(Self { state, pending, raise: RevisionBump::To(plan.new_revision(clock::wall())) })
    }

    /// When the last write that is kept was proposed; `None` if none follows the snapshot.
    pub(super) const fn last_write_at(&self) -> Option<WallTime> {
        self.state.last_command_at
    }

    /// Fails if a value that is needed is corrupt. With `may_salvage` it deletes those keys, and returns the report.
    pub(crate) fn remove_lost_values(&mut self, may_salvage: bool) -> Result<Option<SalvageReport>, Error> {
        let report = self.state.remove_lost_values(self.raise, may_salvage).map_err(RecoverError::from)?;
        if !may_salvage {
            return Ok(None);
        }
        self.pending.record_salvage(&report)?;
        Ok(Some(report))
    }

    /// Moves the old data aside, and the new data into its place.
    pub(crate) async fn finish(self) -> Result<NewCluster, Error> {
        Ok(Box::pin(self.pending.finish(self.state, self.raise)).await?)
    }
}

async fn newest_state<'a>(
    survivor: &'a Survivor,
    options: &RecoverOptions,
    archives: &mut Archives<'_>,
    observer: &dyn Observer,
) -> Result<(PendingRecovery<'a>, RecoveredState), Error> {
    loop {
        let pending = PendingRecovery::begin(survivor, options)?;
        let Some(archive) = archives.newest() else {
            let state = pending.load(survivor.survey(), survivor.survey().last.index).await?;
            return Ok((pending, state));
        };
        let continued = continue_from(archive, survivor, &pending, observer).await;
        let state = match continued {
            Ok(state) => state,
            Err(error) => {
                archives.fall_back(error)?;
                continue;
            }
        };
        // The archived entries may declare a target that the survivor does not know.
        if !archives.add_declared(state.machine.applied().targets.iter()).await? {
            return Ok((pending, state));
        }
        let name = archives.newest().map_or("", |archive| &archive.location.name);
        let end = archives.end();
        observer.note(&format!("continuing from archive {name}, which was declared later and reaches {end}"));
    }
}

/// Builds the state at the end of an archive.
async fn continue_from(
    archive: NewestArchive<'_>,
    survivor: &Survivor,
    pending: &PendingRecovery<'_>,
    observer: &dyn Observer,
) -> Result<RecoveredState, Error> {
    let staged = archive.download(pending, observer).await?;
    let mut state = match staged.snapshot.clone() {
        Some(file) => pending.load_snapshot(file).await?,
        None => pending.load(survivor.survey(), staged.after.index).await?,
    };
    let end = RestorePoint::Index(staged.end.index);
    let (_, mismatches) = pending.replay(&mut state, staged.steps(), end, |_| ()).map_err(RestoreError::from)?;
    warn_of_mismatches(&mismatches, observer);
    Ok(state)
}

/// The inner error is that of the replay.
async fn state_at_point(
    pending: &PendingRecovery<'_>,
    archive: ArchiveSource<'_>,
    plan: &Plan,
) -> Result<Result<RecoveredState, RestoreError>, Error> {
    let observer = archive.observer;
    let staged = archive.download(plan, &pending.stage(), None).await?;
    let mut state = pending.load_snapshot(staged.snapshot.clone()).await?;
    let applied = observer.progress("applying", staged.log_bytes());
    let replayed = pending.replay(&mut state, staged.steps(), plan.target, move |bytes| applied(bytes as u64));
    Ok(replayed.map_err(RestoreError::from).map(|(_, mismatches)| {
        warn_of_mismatches(&mismatches, observer);
        state
    }))
}

fn warn_of_mismatches(mismatches: &HashMismatches, observer: &dyn Observer) {
    if mismatches.count() > 0 && !mismatches.is_resolved() {
        observer.warn(&format!("{mismatches}. Check the data, or compare it with a 'quorate restore'"));
    }
}
