//! The steps of a recovery: builds the new data next to the old data, from a survivor, an archive, or both.

use std::path::PathBuf;

use super::{NewCluster, RecoverError, RecoverOptions, Survivor, another_cluster, old_data_folder};
use crate::backup::restore::mismatches::HashMismatches;
use crate::backup::restore::plan::RestorePoint;
use crate::backup::restore::rebuild::{self, RebuildError, ReplaySummary, Step};
use crate::backup::restore::stage::StageError;
use crate::node::datadir::directory::{Directory, Identity};
use crate::node::datadir::lineage::Lineage;
use crate::node::datadir::swap::{self, Preparation, Swap};
use crate::raft::{
    self, DataSource, InitialMember, LogConfig, Recovered, RecoveredState, RevisionBump, SalvageReport, Survey,
};
use crate::state::{LogContent, LogEntry};
use crate::types::{ClusterId, LogIndex, Member, Term};

/// A recovery that has not changed the old data yet. Dropping it removes the new data.
pub(crate) struct PendingRecovery<'a> {
    directory: &'a Directory,
    /// The cluster whose data is recovered, and its greatest known term.
    parent: ClusterId,
    term: Term,
    /// Whether the data may end with commands that the parent has replaced by others since.
    has_uncommitted: bool,
    log: LogConfig,
    founder: InitialMember,
    preparation: Preparation,
    folder: TemporaryFolder,
}

struct TemporaryFolder(PathBuf);

impl Drop for TemporaryFolder {
    fn drop(&mut self) {
        // Best effort, to free disk space. The next attempt also removes this folder.
        let _ = std::fs::remove_dir_all(&self.0);
    }
}

impl<'a> PendingRecovery<'a> {
    /// The caller has checked [`Survivor::permits`].
    pub(crate) fn begin(survivor: &'a Survivor, options: &RecoverOptions) -> Result<Self, RecoverError> {
        let Survivor { directory, survey, log, .. } = survivor;
        let recovery = Self::of(directory, survey.cluster, survivor.founder(options)?)?;
        Ok(Self { term: survey.term, has_uncommitted: survey.doubtful.commands > 0, log: log.clone(), ..recovery })
    }

    /// Begins to replace whatever the directory holds by data from the archive of `parent`.
    pub(crate) fn replace(directory: &'a Directory, parent: ClusterId, member: Member) -> Result<Self, RecoverError> {
        Self::of(directory, parent, InitialMember { cluster: another_cluster(parent), id: super::FIRST_ID, member })
    }

    fn of(directory: &'a Directory, parent: ClusterId, founder: InitialMember) -> Result<Self, RecoverError> {
        let preparation = swap::begin(directory.path())?;
        let folder = TemporaryFolder(preparation.path());
        Ok(Self {
            directory,
            parent,
            term: Term::default(),
            has_uncommitted: false,
            log: LogConfig::default(),
            founder,
            preparation,
            folder,
        })
    }

    /// The folder for downloads. They are encrypted if the directory is, and are not swapped in.
    pub(crate) fn stage(&self) -> PathBuf {
        self.folder.0.join("downloads")
    }

    /// Builds the state of the surveyed data after the entry `until`.
    pub(crate) async fn load(&self, survey: &Survey, until: LogIndex) -> Result<RecoveredState, RecoverError> {
        let may_link = swap::keeps_links(self.directory.path());
        Ok(RecoveredState::load(survey, until, &self.folder.0, may_link, self.log.clone()).await?)
    }

    /// Builds the state in a downloaded snapshot.
    pub(crate) async fn load_snapshot(&self, file: PathBuf) -> Result<RecoveredState, RecoverError> {
        let (survey, _) = raft::survey(DataSource::File(file.clone()), Some(file), self.log.clone()).await?;
        self.load(&survey, survey.last.index).await
    }

    /// Applies archived entries up to `end`, and removes the downloads. Also returns the archived hashes that did not
    /// match. It may block, because no requests are served during recovery.
    pub(crate) fn replay(
        &self,
        state: &mut RecoveredState,
        steps: impl Iterator<Item = Result<Step, StageError>> + Send,
        end: RestorePoint,
        on_progress: impl FnMut(usize),
    ) -> Result<(ReplaySummary, HashMismatches), RebuildError> {
        let _downloads = TemporaryFolder(self.stage());
        let steps = steps.inspect(|step| {
            if let Ok(Step::Entry(LogEntry { content: LogContent::Membership(membership), .. })) = step {
                state.membership = membership.clone();
            }
        });
        let apply: rebuild::ApplyEntry<'_> =
            &mut |machine, position, commands| state.placeholders.apply_entry(machine, position, commands);
        let (reached, mismatches) = rebuild::replay_with(&mut state.machine, steps, end, on_progress, apply)?;
        state.last_command_at = state.last_command_at.max(reached.last_command_at);
        Ok((reached, mismatches))
    }

    /// Keeps the report of a salvage until the swap has ended, for a run that finishes an interrupted swap.
    pub(crate) fn record_salvage(&self, report: &SalvageReport) -> Result<(), RecoverError> {
        Ok(self.preparation.write_salvage(&serde_json::to_vec(report).expect("serializing plain data can't fail"))?)
    }

    /// Completes the new data, and swaps it in.
    pub(crate) async fn finish(self, state: RecoveredState, raise: RevisionBump) -> Result<NewCluster, RecoverError> {
        let (founder, made, swap) = self.complete(state, raise).await?;
        swap.finish()?;
        Ok(NewCluster { founder, made: Some(made), aside: old_data_folder(&swap) })
    }

    pub(super) async fn complete(
        self,
        state: RecoveredState,
        raise: RevisionBump,
    ) -> Result<(InitialMember, Recovered, Swap), RecoverError> {
        let Self { directory, parent, term, has_uncommitted, log, founder, preparation, folder } = self;
        let applied = state.machine.applied();
        let lineage = Lineage {
            replaces_parent: state.replaces_parent,
            is_copy: state.is_copy,
            parent_revision: (!has_uncommitted).then_some(applied.revision),
            ..Lineage::restored(parent, applied.position)
        };
        let made = state.finish(term, &founder, raise, &folder.0, log).await?;
        let identity =
            Identity { cluster: founder.cluster, id: founder.id, name: founder.member.name.clone(), has_log: true };
        directory.write_recovered_identity(&folder.0, &identity, lineage)?;
        Ok((founder, made, preparation.complete()?))
    }
}
