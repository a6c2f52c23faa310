//! Access never goes back: a cluster from an earlier point gets the users and barred members of the newest data.
//!
//! Usually the later log changes neither, and reading it shows that. Otherwise the newest state is built in a
//! temporary folder, because only `apply` knows which commands took effect. Later data that can't be read is reported,
//! and never stops a recovery.

use std::fs;
use std::path::{Path, PathBuf};

use super::archive::catalogues::ArchivedCluster;
use super::archive::replay::{self, ArchiveSource};
use super::error::Error;
use super::files::scratch::{Scratch, scratch};
use super::observer::Observer;
use crate::backup::format::catalogue::Catalogue;
use crate::backup::format::layout::cluster_name;
use crate::backup::restore::plan::{self, CatchUpPlan, Plan, RestorePoint, revision_max_of};
use crate::backup::restore::rebuild::{RebuildError, Step};
use crate::backup::restore::stage::{Progress, Stage, StageError};
use crate::host::data_files;
use crate::node::{self, RecoverError, RestoreError, Survivor};
use crate::raft::{self, Access, LogConfig, RecoveredState, SurveyedSnapshot};
use crate::state::command::Operation;
use crate::state::{LogContent, LogEntry};
use crate::types::{ClusterId, LogIndex, LogPosition, Revision, WallTime};

/// The most differences that the text of a plan lists.
const LISTED_MAX: usize = 30;

/// The state that a new cluster starts from.
#[derive(Clone, Copy)]
pub(super) enum Point<'a> {
    Archived(ArchiveSource<'a>, &'a Plan),
    File(ClusterId, &'a SurveyedSnapshot),
}

/// Which access the new cluster gets.
#[derive(Debug, Clone, Default)]
pub(crate) struct AccessPlan {
    /// Whether the operator wants the access of the point.
    pub(crate) rewinds: bool,
    /// The differences between the point and the newest readable data.
    pub(crate) changes: Vec<String>,
    /// `None` if no later data is known to differ from the point.
    newest: Option<Access>,
    /// Where `newest` is from.
    source: String,
    /// The point's cluster.
    cluster: ClusterId,
    /// How far the data was read: in which cluster, to which entry, and to which revision at most.
    reached_cluster: ClusterId,
    reached: LogPosition,
    reached_revision: Revision,
    /// Why data could not be read, each with the last entry that it has of the point's cluster, if that is known.
    failures: Vec<(Option<LogIndex>, String)>,
    /// Where temporary data may go; `None` for a plan that changes nothing.
    data_dir: Option<PathBuf>,
}

/// Why the access of some data could not be read.
enum Failure {
    /// This machine is at fault, for example with a full disk.
    Local(String),
    /// The reason, and the archived object if only one is affected.
    Unreadable(String, Option<String>),
}

impl From<&StageError> for Failure {
    fn from(error: &StageError) -> Self {
        match error.is_local() {
            true => Self::Local(error.to_string()),
            false => Self::Unreadable(error.to_string(), error.object().map(str::to_owned)),
        }
    }
}

impl AccessPlan {
    /// Finds the newest access in `archives`, and in the data of this machine's stopped node with its parent.
    pub(super) async fn read(
        point: Point<'_>,
        archives: &[ArchivedCluster],
        own: Option<(&Survivor, Option<ClusterId>)>,
        rewinds: bool,
        data_dir: Option<&Path>,
        observer: &dyn Observer,
    ) -> Result<Self, Error> {
        let mut access = Self { rewinds, data_dir: data_dir.map(Path::to_owned), ..Self::default() };
        let (cluster, reached, index, revision) = match point {
            Point::Archived(source, plan) => {
                let index = LogIndex::new(*plan.index.start());
                (plan.cluster, plan.last_certain_entry(), index, revision_max_of(source.catalogue))
            }
            Point::File(cluster, file) => (cluster, file.position, file.position.index, file.revision),
        };
        access.cluster = cluster;
        access.reached_cluster = cluster;
        access.reached = reached;
        access.reached_revision = revision;
        let mut reader = Reader { folder: None, data_dir, observer };
        let is_end = matches!(point, Point::Archived(_, plan) if plan.target == RestorePoint::Latest);
        for archive in archives.iter().filter(|archive| archive.cluster == cluster && !is_end) {
            Box::pin(access.add_archive(archive, index, &mut reader)).await?;
        }
        let mut at_point = None;
        if let Some(successor) = access.find_successor(archives) {
            at_point = Box::pin(reader.access_of(point)).await;
            Box::pin(access.add_successor(successor, at_point.as_ref(), &mut reader)).await?;
        }
        if let Some((survivor, parent)) = own {
            Box::pin(access.read_survivor(survivor, parent, &mut reader)).await?;
        }
        if access.newest.is_some() && at_point.is_none() {
            at_point = Box::pin(reader.access_of(point)).await;
        }
        // The restore itself reports why the point can't be read.
        at_point.iter().for_each(|at_point| access.compare(at_point));
        Ok(access)
    }

    /// Continues with an archive of the point's cluster. Entries up to `index` are part of the point.
    async fn add_archive(
        &mut self,
        archive: &ArchivedCluster,
        index: LogIndex,
        reader: &mut Reader<'_>,
    ) -> Result<(), Error> {
        let Some(source) = self.source_of(archive, reader.observer) else { return Ok(()) };
        let Ok(newest) = plan::plan(source.catalogue, RestorePoint::Latest) else { return Ok(()) };
        self.reached_revision = self.reached_revision.max(newest.revision_archived_max);
        let index = index.max(self.reached.index);
        if newest.newest.index <= index {
            return Ok(());
        }
        let log = CatchUpPlan::log_after(source.catalogue, self.reached);
        let is_cheaper = log.end.index == newest.newest.index && log.bytes() <= newest.bytes().saturating_mul(2);
        if is_cheaper && reader.leaves_access(source, &log, index).await {
            self.reached = log.end;
        } else if let Some(access) = self.read_newest(archive, source, newest, index, reader).await? {
            self.take(access, self.cluster, format!("archive {}", archive.name));
        }
        Ok(())
    }

    /// The access at the last point after `index` that can be built.
    async fn read_newest(
        &mut self,
        archive: &ArchivedCluster,
        source: ArchiveSource<'_>,
        newest: Plan,
        index: LogIndex,
        reader: &mut Reader<'_>,
    ) -> Result<Option<Access>, Error> {
        let mut next = Some(newest);
        while let Some(plan) = next.take().filter(|plan| *plan.index.end() > index.get()) {
            let failure = match reader.access_at(source, &plan).await {
                Ok(access) => return Ok(Some(access)),
                Err(failure) => failure,
            };
            if let Failure::Unreadable(_, Some(object)) = &failure {
                next = plan.without(source.catalogue, object);
            }
            let end = (archive.cluster == self.cluster).then(|| LogIndex::new(*plan.index.end()));
            self.fail(&format!("archive {}", archive.name), end, failure)?;
        }
        Ok(None)
    }

    /// The archived cluster that seems to have replaced the point's, and the time of the latter's last write.
    /// Revisions never go back across a recovery.
    fn find_successor<'a>(&mut self, archives: &'a [ArchivedCluster]) -> Option<(&'a ArchivedCluster, WallTime)> {
        let rank = |catalogue: &Catalogue| {
            let plan = plan::plan(catalogue, RestorePoint::Latest).ok()?;
            Some((plan.revision_archived_max, plan.archived_until))
        };
        let ranked =
            archives.iter().filter_map(|archive| Some((rank(&archive.read.as_ref().ok()?.catalogue)?, archive)));
        let (own, others): (Vec<_>, Vec<_>) = ranked.partition(|(_, archive)| archive.cluster == self.cluster);
        let cluster = self.cluster;
        let unreadable = archives.iter().filter(|archive| archive.cluster != cluster);
        unreadable.filter_map(|archive| archive.read.as_ref().err()).for_each(|error| self.add_unread(error.masked()));
        let written = own.iter().map(|((_, written), _)| *written).max().unwrap_or_default();
        let later = others.into_iter().filter(|((revision, at), _)| *revision > self.reached_revision && *at > written);
        let is_copy = |archive: &ArchivedCluster| archive.read.as_ref().is_ok_and(|read| read.catalogue.is_copy);
        later.max_by_key(|(rank, archive)| (!is_copy(archive), *rank)).map(|(_, archive)| (archive, written))
    }

    /// A repository may also hold unrelated clusters, whose users must get no access to this data.
    async fn add_successor(
        &mut self,
        (archive, old_written): (&ArchivedCluster, WallTime),
        at_point: Option<&Access>,
        reader: &mut Reader<'_>,
    ) -> Result<(), Error> {
        let Some(source) = self.source_of(archive, reader.observer) else { return Ok(()) };
        let Ok(newest) = plan::plan(source.catalogue, RestorePoint::Latest) else { return Ok(()) };
        let revision = newest.revision_archived_max;
        let Some(access) = self.read_newest(archive, source, newest, LogIndex::ZERO, reader).await? else {
            return Ok(());
        };
        let name = format!("cluster {} in archive {}", cluster_name(archive.cluster), archive.name);
        let known = || self.newest.iter().chain(at_point);
        let began = source.catalogue.objects().filter_map(|object| Some(WallTime::new(object.times?.0))).min();
        // A rehearsal that was started with the node's backup target looks like a successor too. The manifests of 0.4.0
        // do not mark a copy.
        let ran_beside = began.is_some_and(|began| began < old_written);
        let is_copy = source.catalogue.is_copy;
        if !is_copy && !ran_beside && known().any(|known| known.is_related_to(&access)) {
            self.reached_revision = revision;
            self.take(access, archive.cluster, name);
        } else if known().next().is_none_or(|known| !access.changes_since(known).is_empty()) {
            let doubt = match (is_copy, ran_beside) {
                (true, _) => "began as a copy",
                (false, true) => "ran beside this one",
                (false, false) => "has no credential in common with this one",
            };
            self.add_unread(format!("{name} is newer, but {doubt}"));
        }
        Ok(())
    }

    /// Continues with the data of this machine's node, which can be read only once the node is stopped.
    pub(super) async fn add_survivor(
        &mut self,
        survivor: &Survivor,
        parent: Option<ClusterId>,
        observer: &dyn Observer,
    ) -> Result<(), Error> {
        let data_dir = self.data_dir.clone();
        let mut reader = Reader { folder: None, data_dir: data_dir.as_deref(), observer };
        Box::pin(self.read_survivor(survivor, parent, &mut reader)).await
    }

    async fn read_survivor(
        &mut self,
        survivor: &Survivor,
        parent: Option<ClusterId>,
        reader: &mut Reader<'_>,
    ) -> Result<(), Error> {
        const SOURCE: &str = "this node's data";
        let survey = survivor.survey();
        if survey.cluster == self.reached_cluster {
            let outline = survivor.outline().await;
            // A log without an archived entry is behind, or ends with entries that were never committed.
            if outline.as_ref().is_ok_and(|outline| !outline.contains(self.reached)) {
                return Ok(());
            }
            if outline.is_ok_and(|outline| outline.last_access_change <= self.reached.index) {
                self.reached = survey.last;
                return Ok(());
            }
        } else {
            let is_recovered = parent.is_some_and(|parent| parent != ClusterId::ZERO) && survey.cluster != self.cluster;
            let is_later = is_recovered && survey.revision_max() > self.reached_revision;
            if parent != Some(self.reached_cluster) && !is_later {
                return Ok(());
            }
        }
        match reader.access_of_survivor(survivor).await {
            Ok(access) => self.take(access, survey.cluster, SOURCE.to_owned()),
            Err(failure) => self.fail(SOURCE, None, failure)?,
        }
        Ok(())
    }

    fn source_of<'a>(&mut self, archive: &'a ArchivedCluster, observer: &'a dyn Observer) -> Option<ArchiveSource<'a>> {
        let ArchivedCluster { name, repository, identities, read, .. } = archive;
        let read = read.as_ref().inspect_err(|error| self.add_unread(error.masked())).ok()?;
        read.gap.iter().for_each(|gap| self.add_unread(format!("archive {name}: {gap}")));
        Some(ArchiveSource { repository, catalogue: &read.catalogue, identities, observer })
    }

    fn take(&mut self, access: Access, cluster: ClusterId, source: String) {
        self.reached_cluster = cluster;
        self.reached = access.position;
        self.newest = Some(access);
        self.source = source;
    }

    /// A fault of this machine can be repaired, so it is no reason to let access go back.
    fn fail(&mut self, source: &str, end: Option<LogIndex>, failure: Failure) -> Result<(), Error> {
        match failure {
            Failure::Local(reason) if !self.rewinds && self.data_dir.is_some() => Err(Error::usage(format!(
                "can't read the newest users from {source}: {reason}; nothing was changed. To take the users of the \
                 restore point instead, give --rewind-access"
            ))),
            Failure::Local(reason) | Failure::Unreadable(reason, _) => {
                self.failures.push((end, format!("{source}: {reason}")));
                Ok(())
            }
        }
    }

    /// Records later data that could not be read.
    pub(super) fn add_unread(&mut self, reason: String) {
        self.failures.push((None, reason));
    }

    /// The cluster and the entry up to which the data was read.
    pub(super) const fn reached(&self) -> (ClusterId, LogPosition) {
        (self.reached_cluster, self.reached)
    }

    /// Whether the data has members, and so perhaps a witness, that the point lacks.
    pub(super) const fn has_later_members(&self) -> bool {
        self.newest.is_some()
    }

    /// Why changes of access may be missing. A failure does not count if other data has reached as far.
    pub(crate) fn unread(&self) -> Vec<String> {
        let counts = |end: LogIndex| self.reached_cluster == self.cluster && end > self.reached.index;
        let failures = self.failures.iter().filter(|(end, _)| end.is_none_or(counts));
        failures.map(|(_, reason)| Error::usage(reason).masked()).collect()
    }

    fn compare(&mut self, at_point: &Access) {
        // A plan knows its point only roughly, so a lagging archive may end before it.
        self.newest.take_if(|newest| self.reached_cluster == self.cluster && newest.position < at_point.position);
        self.changes = self.newest.iter().flat_map(|newest| newest.changes_since(at_point)).collect();
    }

    /// Gives the built state its access. Reports what the plan could not list yet, and what was not readable.
    pub(super) fn apply(&mut self, state: &mut RecoveredState, observer: &dyn Observer) -> Result<(), Error> {
        if self.newest.is_some() {
            let planned = std::mem::take(&mut self.changes);
            self.compare(&Access::of(&state.machine).map_err(RestoreError::from)?);
            if self.changes != planned {
                observer.note(self.describe_changes().trim_end());
            }
        }
        if let Some(newest) = &self.newest {
            // The members to ask and the witness to fence are the newest in any case.
            state.membership = newest.membership.clone();
            if !self.rewinds {
                state.adopt_access(newest).map_err(RecoverError::from)?;
            }
        }
        self.unread_warnings().iter().for_each(|warning| observer.warn(warning));
        Ok(())
    }

    /// The lines of a plan; none if the point has the newest access.
    pub(crate) fn describe(&self) -> String {
        let warnings = self.unread_warnings().into_iter();
        warnings.fold(self.describe_changes(), |text, warning| format!("{text}Warning:   {warning}\n"))
    }

    fn unread_warnings(&self) -> Vec<String> {
        let unread = self.unread().into_iter().filter(|_| !self.rewinds);
        unread.map(|reason| format!("later changes of access may be lost, so check the users: {reason}")).collect()
    }

    fn describe_changes(&self) -> String {
        if self.changes.is_empty() {
            return String::new();
        }
        let source = &self.source;
        let mut lines = vec![match self.rewinds {
            true => format!("Access:    goes back to the restore point. That undoes these changes in {source}:"),
            false => {
                format!("Access:    stays as in {source}, unless you give --rewind-access. Since the restore point:")
            }
        }];
        lines.extend(self.changes.iter().take(LISTED_MAX).map(|change| format!("           {change}")));
        let more = self.changes.len().saturating_sub(LISTED_MAX);
        lines.extend((more > 0).then(|| format!("           and {more} more changes")));
        lines.join("\n") + "\n"
    }
}

/// Builds states in a temporary folder, which exists only once it is needed.
struct Reader<'a> {
    folder: Option<Scratch>,
    data_dir: Option<&'a Path>,
    observer: &'a dyn Observer,
}

impl Drop for Reader<'_> {
    fn drop(&mut self) {
        if self.folder.take().is_some() {
            let _ = self.parent().map(fs::remove_dir);
        }
    }
}

impl Reader<'_> {
    /// The data directory has space for a state, unlike most temporary directories. After a kill, this name counts as
    /// the leftover of a recovery.
    fn parent(&self) -> Option<PathBuf> {
        Some(self.data_dir?.join(format!("{}0.tmp", data_files::RECOVERY.name)))
    }

    fn folder(&mut self, name: &str) -> Result<PathBuf, Failure> {
        if let Some(folder) = &self.folder {
            return Ok(folder.path().join(name));
        }
        let parent = self.parent();
        parent.iter().try_for_each(fs::create_dir_all).map_err(|error| Failure::Local(error.to_string()))?;
        let folder = scratch(parent.as_ref()).map_err(|error| Failure::Local(error.message))?;
        Ok(self.folder.insert(folder).path().join(name))
    }

    /// An empty folder for one state.
    fn state_folder(&mut self) -> Result<PathBuf, Failure> {
        let folder = self.folder("state")?;
        let _ = fs::remove_dir_all(&folder);
        fs::create_dir(&folder).map_err(|error| Failure::Local(error.to_string()))?;
        Ok(folder)
    }

    /// Whether the log is readable, and changes neither users nor members after `index`.
    async fn leaves_access(&mut self, source: ArchiveSource<'_>, log: &CatchUpPlan, index: LogIndex) -> bool {
        if log.is_encrypted() && source.identities.is_empty() {
            return false;
        }
        let Some(stage) = self.folder("stage").ok().and_then(|folder| Stage::open(&folder).ok()) else { return false };
        let fetched = self.observer.progress("fetching the later log", log.bytes());
        let count = |progress: Progress| fetched(progress.bytes());
        let Ok(staged) = stage.fill_catch_up(source.repository, log, source.identities, count).await else {
            return false;
        };
        let is_harmless = move |step| match step {
            Ok(Step::Entry(entry)) => entry.position.index <= index || !may_change_access(&entry),
            Ok(Step::Mark(..) | Step::Before(_)) => true,
            Err(_) => false,
        };
        replay::blocking(move || Ok(staged.steps().all(is_harmless))).await == Ok(true)
    }

    async fn access_of(&mut self, point: Point<'_>) -> Option<Access> {
        match point {
            Point::Archived(source, plan) => self.access_at(source, plan).await.ok(),
            Point::File(_, file) => {
                let path = file.path.clone();
                replay::blocking(move || Ok(Access::of_snapshot(&path)?)).await.ok()
            }
        }
    }

    async fn access_at(&mut self, source: ArchiveSource<'_>, plan: &Plan) -> Result<Access, Failure> {
        if replay::lacks_key(plan, source.identities) {
            return Err(Failure::Unreadable("it is encrypted; give its private key with --identity".to_owned(), None));
        }
        let folder = self.state_folder()?;
        let stage = Stage::open(&self.folder("stage")?).map_err(|error| Failure::from(&error))?;
        let fetched = self.observer.progress("fetching users", plan.bytes());
        let count = |progress: Progress| fetched(progress.bytes());
        let staged = Box::pin(stage.fill(source.repository, plan, source.identities, None, count)).await;
        let staged = staged.map_err(|error| Failure::from(&error))?;
        let target = plan.target;
        let built = replay::blocking(move || Ok(node::access_at(&staged, target, &folder.join("engine")))).await;
        built.map_err(|error| Failure::Local(error.message))?.map_err(|error| match &error {
            RestoreError::Rebuild(RebuildError::Entries(error)) => Failure::from(&**error),
            RestoreError::Rebuild(RebuildError::Snapshot { .. }) if error.is_damage() => {
                Failure::Unreadable(error.to_string(), Some(plan.full.name.clone()))
            }
            RestoreError::Rebuild(RebuildError::Snapshot { .. } | RebuildError::Storage(_))
            | RestoreError::Storage(_) => Failure::Local(error.to_string()),
            _ => Failure::Unreadable(error.to_string(), None),
        })
    }

    async fn access_of_survivor(&mut self, survivor: &Survivor) -> Result<Access, Failure> {
        let survey = survivor.survey();
        let folder = self.state_folder()?;
        let state = RecoveredState::load(survey, survey.last.index, &folder, false, LogConfig::default()).await;
        let access = state.and_then(|state| Access::of(&state.machine).map_err(raft::RecoverError::from));
        access.map_err(|error| match error.is_damage() {
            true => Failure::Unreadable(error.to_string(), None),
            false => Failure::Local(error.to_string()),
        })
    }
}

fn may_change_access(entry: &LogEntry) -> bool {
    match &entry.content {
        LogContent::Blank => false,
        LogContent::Membership(_) => true,
        LogContent::Commands(batch) => {
            let commands = batch.commands().ok();
            commands.is_none_or(|all| {
                all.iter().any(|command| matches!(command.operation, Operation::Users(_) | Operation::Target(_)))
            })
        }
    }
}
