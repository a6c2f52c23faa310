//! The steps of a recovery: builds the new data from the survivor and an archive, next to the old data.

use std::path::PathBuf;

use super::{NewCluster, RecoverError, RecoverOptions, Survivor, old_data_folder};
use crate::backup::mismatches::HashMismatches;
use crate::backup::plan::RestorePoint;
use crate::backup::rebuild::{self, RebuildError, Step};
use crate::backup::stage::StagedCatchUp;
use crate::node::datadir::directory::{Identity, write_identity};
use crate::node::datadir::lineage::Lineage;
use crate::node::datadir::swap::{self, Preparation, Swap};
use crate::raft::{self, DataSource, InitialMember, Recovered, RecoveredState, RevisionBump, SalvageReport};
use crate::state::Level;
use crate::state::{LogContent, LogEntry};

/// A recovery that has not changed the old data yet. Dropping it removes the new data.
pub(crate) struct PendingRecovery<'a> {
    survivor: &'a Survivor,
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
        let founder = survivor.founder(options)?;
        let preparation = swap::begin(survivor.directory.path())?;
        Ok(Self { survivor, founder, folder: TemporaryFolder(preparation.path()), preparation })
    }

    /// The folder for downloads. They are encrypted if the directory is, and are not swapped in.
    pub(crate) fn stage(&self) -> PathBuf {
        self.folder.0.join("downloads")
    }

    /// Builds the survivor's state, or the state that the `archived` entries continue.
    pub(crate) async fn load(&self, archived: Option<&StagedCatchUp>) -> Result<RecoveredState, RecoverError> {
        let Survivor { directory, survey, log, .. } = self.survivor;
        let survey = match archived.and_then(|archived| archived.snapshot.clone()) {
            Some(file) => raft::survey_except(DataSource::File(file.clone()), Some(file), log.clone()).await?.0,
            None => survey.clone(),
        };
        let until = archived.map_or(survey.last, |archived| archived.after).index;
        let may_link = swap::keeps_links(directory.path());
        Ok(RecoveredState::load(&survey, until, &self.folder.0, may_link, log.clone()).await?)
    }

    /// Applies the archived entries, and returns the archived hashes that did not match. It may block, because no
    /// requests are served during recovery.
    pub(crate) fn catch_up(
        &self,
        state: &mut RecoveredState,
        archived: StagedCatchUp,
    ) -> Result<HashMismatches, RebuildError> {
        let _downloads = TemporaryFolder(self.stage());
        let end = RestorePoint::Index(archived.end.index);
        let steps = archived.steps().inspect(|step| {
            if let Ok(Step::Entry(LogEntry { content: LogContent::Membership(membership), .. })) = step {
                state.membership = membership.clone();
            }
        });
        let apply: rebuild::ApplyEntry<'_> =
            &mut |machine, position, commands| state.placeholders.apply_entry(machine, position, commands);
        let (reached, mismatches) = rebuild::replay_with(&mut state.machine, steps, end, |_| (), apply)?;
        state.last_command_at = state.last_command_at.max(reached.last_command_at);
        Ok(mismatches)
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
        let Self { survivor, founder, preparation, folder } = self;
        let lineage = Lineage::restored(survivor.survey.cluster, state.machine.applied().position);
        let made = state.finish(survivor.survey.term, &founder, raise, &folder.0, survivor.log.clone()).await?;
        let identity =
            Identity { cluster: founder.cluster, id: founder.id, name: founder.member.name.clone(), has_log: true };
        write_identity(&folder.0, &identity, Level::FIRST, lineage)?;
        Ok((founder, made, preparation.complete()?))
    }
}
