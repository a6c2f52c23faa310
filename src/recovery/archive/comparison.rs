//! Finds the archives of a cluster that is being recovered, and compares them with the surviving data.
//!
//! Comparing needs no private key, and writes nothing. An archive that can't be read is listed with the reason.

use bytes::Bytes;
use futures::future::join_all;

use super::stores::{MissedArchive, ReadFailure, connect, read_catalogue};
use crate::backup::format::catalogue::Catalogue;
use crate::backup::format::layout::cluster_name;
use crate::backup::format::marker;
use crate::backup::format::seal::Identities;
use crate::backup::restore::plan::{CatchUpPlan, RestorePoint, plan, revision_max_of};
use crate::backup::restore::stage::{Progress, Stage, StagedCatchUp};
use crate::backup::store::address::normal;
use crate::backup::store::repository::Repository;
use crate::backup::store::target::{self, Options, redacted};
use crate::node::{ArchiveLocation, DeclarationParser, PendingRecovery, Survivor};
use crate::raft::LogOutline;
use crate::recovery::error::{Error, stage_failure};
use crate::recovery::observer::Observer;
use crate::types::units::rfc3339;
use crate::types::{ClusterId, LogPosition, Revision, WallTime};

/// What the operator has given to choose and open archives.
#[derive(Default)]
pub(crate) struct ArchiveAccess {
    /// The URLs of further repositories.
    pub(crate) given: Vec<String>,
    /// The names of the targets not to continue from.
    pub(crate) ignored: Vec<String>,
    pub(crate) identities: Identities,
    pub(crate) options: Options,
}

impl ArchiveAccess {
    pub(in crate::recovery) fn given_locations(&self) -> Result<Vec<ArchiveLocation>, Error> {
        let location = |url: &String| {
            target::check(url).map_err(|error| Error::usage(format!("--archive: {error}")))?;
            Ok(ArchiveLocation { name: redacted(url), url: url.clone(), ..ArchiveLocation::default() })
        };
        self.given.iter().map(location).collect()
    }

    /// The given private keys, and those that the target's settings name. A key file that is missing matters only if
    /// the archive is needed, which is reported then.
    pub(super) fn identities_for(&self, location: &ArchiveLocation) -> Identities {
        let mut identities = self.identities.clone();
        if let Some(Ok(configured)) = location.identity_file.as_deref().map(Identities::from_file) {
            identities.add(configured);
        }
        identities
    }
}

/// One backup target, and the result of comparing its archive.
pub(crate) struct Archive {
    pub(crate) location: ArchiveLocation,
    pub(crate) is_ignored: bool,
    pub(crate) comparison: Result<Comparison, ReadFailure>,
    /// Why its data could not be used, if an equally new archive was taken instead.
    pub(crate) data_error: Option<Error>,
}

/// What a readable archive has.
pub(crate) struct Comparison {
    repository: Repository,
    identities: Identities,
    /// The cluster's last archived entry.
    pub(crate) last: Option<LogPosition>,
    /// `None` if the archive can add nothing to the surviving data.
    pub(crate) plan: Option<CatchUpPlan>,
    /// Upper bounds on the archived revisions of this cluster, and of the others in the repository.
    revision_max: Revision,
    others_revision_max: Revision,
    /// The other cluster with the highest revision, if that is above this cluster's.
    successor: Option<ClusterId>,
}

/// The archive from which a recovery continues.
#[derive(Clone, Copy)]
pub(crate) struct NewestArchive<'a> {
    pub(crate) location: &'a ArchiveLocation,
    pub(crate) plan: &'a CatchUpPlan,
    comparison: &'a Comparison,
}

/// All known archives of the old cluster.
pub(crate) struct Archives<'a> {
    access: &'a ArchiveAccess,
    survivor: &'a Survivor,
    parser: &'a DeclarationParser,
    observer: &'a dyn Observer,
    outline: LogOutline,
    pub(crate) all: Vec<Archive>,
}

impl<'a> Archives<'a> {
    /// Compares the survivor with the `configured` targets, its declared targets, and those of `--archive`.
    pub(crate) async fn compare(
        access: &'a ArchiveAccess,
        survivor: &'a Survivor,
        configured: Vec<ArchiveLocation>,
        parser: &'a DeclarationParser,
        observer: &'a dyn Observer,
    ) -> Result<Self, Error> {
        let mut archives = Self { access, survivor, parser, observer, outline: LogOutline::default(), all: Vec::new() };
        let given = access.given_locations()?;
        archives.outline = survivor.outline().await?;
        let declarations = std::mem::take(&mut archives.outline.declarations);
        let declared = archives.parse(declarations.iter().rev().map(|(name, json)| (name.as_str(), json)));
        archives.add(configured.into_iter().chain(declared).chain(given)).await?;
        Ok(archives)
    }

    /// Also compares with these declared targets. Returns whether one of them is newer than all earlier ones.
    pub(in crate::recovery) async fn add_declared<'d>(
        &mut self,
        declarations: impl Iterator<Item = (&'d str, &'d Bytes)>,
    ) -> Result<bool, Error> {
        let before = self.end();
        let declared = self.parse(declarations);
        self.add(declared).await?;
        self.check_key()?;
        Ok(self.end() != before)
    }

    /// The locations of declared targets. A declaration that this node would reject is listed as unreadable.
    fn parse<'d>(&mut self, declarations: impl Iterator<Item = (&'d str, &'d Bytes)>) -> Vec<ArchiveLocation> {
        let mut locations = Vec::new();
        for (name, declaration) in declarations {
            match self.parser.parse_stored(declaration) {
                Ok(settings) => locations.push(ArchiveLocation::of(&settings)),
                Err(error) => {
                    let location = ArchiveLocation { name: name.to_owned(), ..ArchiveLocation::default() };
                    if self.all.iter().all(|known| known.location != location) {
                        self.push(location, Err(error.into()));
                    }
                }
            }
        }
        locations
    }

    async fn add(&mut self, locations: impl IntoIterator<Item = ArchiveLocation>) -> Result<(), Error> {
        let mut new: Vec<ArchiveLocation> = Vec::new();
        for location in locations {
            let mut known = self.all.iter().map(|archive| &archive.location).chain(&new);
            if !known.any(|known| normal(&known.url) == normal(&location.url)) {
                new.push(location);
            }
        }
        let reported = self.all.len();
        let compared = join_all(new.iter().map(|location| self.read(location))).await;
        for (location, comparison) in new.into_iter().zip(compared) {
            // Most likely a mistyped URL, and the operator expects its data.
            if self.is_given(&location) && !comparison.as_ref().is_ok_and(|found| found.last.is_some()) {
                let why = comparison
                    .err()
                    .map_or_else(|| "it holds no archive of this cluster".to_owned(), |error| error.reason);
                return Err(Error::usage(format!("--archive {}: {why}; correct or omit it", redacted(&location.url))));
            }
            self.push(location, comparison);
        }
        self.warn(reported);
        Ok(())
    }

    fn is_given(&self, location: &ArchiveLocation) -> bool {
        self.access.given.iter().any(|url| normal(url) == normal(&location.url))
    }

    fn push(&mut self, location: ArchiveLocation, comparison: Result<Comparison, ReadFailure>) {
        // A snapshot file may have been chosen in order to go back in time.
        let keeps_file = self.survivor.identity().is_none() && !self.is_given(&location);
        let is_ignored = keeps_file || self.access.ignored.contains(&location.name);
        if let Err(ReadFailure { reason, .. }) = &comparison {
            let name = &location.name;
            self.observer.warn(&format!("archive {name} was not compared, and may have newer writes: {reason}"));
        }
        self.all.push(Archive { location, is_ignored, comparison, data_error: None });
    }

    async fn read(&self, location: &ArchiveLocation) -> Result<Comparison, ReadFailure> {
        let survey = self.survivor.survey();
        let (repository, clusters) =
            connect(location, &self.access.options, async |store| Ok(marker::clusters(store).await?)).await?;
        let catalogue = read_catalogue(&repository, survey.cluster).await?;
        let others = clusters.into_iter().filter(|cluster| *cluster != survey.cluster);
        let others = join_all(others.map(|cluster| inspect_other(&repository, cluster, self.observer))).await;
        let revision_max = revision_max_of(&catalogue);
        let own =
            ClusterSummary { revision: revision_max.max(survey.revision_max()), ..ClusterSummary::of(&catalogue) };
        let mut successor = None;
        for other in others.iter().flatten() {
            other.warning(&own, repository.url()).iter().for_each(|warning| self.observer.warn(warning));
            successor = successor.max(other.may_have_replaced(&own).then_some((other.revision, other.id)));
        }
        let committed = survey.snapshot.iter().map(|file| file.position).chain(survey.committed);
        Ok(Comparison {
            repository,
            identities: self.access.identities_for(location),
            last: catalogue.objects().map(|object| object.last.into()).max(),
            plan: CatchUpPlan::new(&catalogue, committed, |entry| self.outline.contains(entry)),
            revision_max,
            others_revision_max: others.iter().flatten().map(|other| other.revision).max().unwrap_or_default(),
            successor: successor.map(|(_, cluster)| cluster),
        })
    }

    /// An archived cluster that may have replaced the survivor's. Revisions never go back across a recovery.
    pub(in crate::recovery) fn successor(&self) -> Option<ClusterId> {
        let considered = self.all.iter().filter(|archive| !archive.is_ignored);
        considered.flat_map(|archive| &archive.comparison).find_map(|comparison| comparison.successor)
    }

    /// The archives that can add to the surviving data.
    fn usable(&self) -> impl Iterator<Item = NewestArchive<'_>> {
        self.all.iter().filter(|archive| !archive.is_ignored && archive.data_error.is_none()).filter_map(|archive| {
            let comparison = archive.comparison.as_ref().ok()?;
            Some(NewestArchive { location: &archive.location, plan: comparison.plan.as_ref()?, comparison })
        })
    }

    /// The archive to continue from; `None` if the survivor has the newest data.
    pub(crate) fn newest(&self) -> Option<NewestArchive<'_>> {
        self.usable().max_by_key(|archive| (archive.plan.end, !archive.plan.is_encrypted(), !archive.lacks_key()))
    }

    /// Replaces the newest archive, which has failed, by an equally new one. Returns the failure if there is none.
    pub(in crate::recovery) fn fall_back(&mut self, failure: Error) -> Result<(), Error> {
        let Some(failed) = self.newest() else { return Err(failure) };
        let url = failed.location.url.clone();
        let name = &failed.location.name;
        let end = failed.plan.end;
        if !self.usable().any(|other| other.location.url != url && other.plan.end == end && !other.lacks_key()) {
            return Err(failed.with_override(failure));
        }
        self.observer.warn(&format!("archive {name} can't be used, so an equally new one is tried: {failure}"));
        if let Some(archive) = self.all.iter_mut().find(|archive| archive.location.url == url) {
            archive.data_error = Some(failure);
        }
        Ok(())
    }

    /// The last entry that the recovery keeps.
    pub(crate) fn end(&self) -> LogPosition {
        self.newest().map_or(self.survivor.survey().last, |archive| archive.plan.end)
    }

    /// The last entry of an archive, if the recovery does not reach it.
    pub(crate) fn unreached(&self, comparison: &Comparison) -> Option<LogPosition> {
        let archived = self.newest().map(|archive| archive.plan.end);
        comparison.last.filter(|last| Some(*last) > archived && !self.outline.contains(*last))
    }

    /// An upper bound on the archived revisions that the recovered data does not include. Other clusters in a
    /// repository count, because they usually served the same clients.
    pub(crate) fn revision_floor(&self) -> Revision {
        let highest = |comparison: &Comparison| {
            let own = self.unreached(comparison).map(|_| comparison.revision_max);
            comparison.others_revision_max.max(own.unwrap_or_default())
        };
        self.all.iter().flat_map(|archive| &archive.comparison).map(highest).max().unwrap_or_default()
    }

    /// Warns of archived entries that the recovery does not keep. Skips the first `reported` archives.
    fn warn(&self, reported: usize) {
        for archive in &self.all[reported..] {
            let Some(last) = archive.comparison.as_ref().ok().and_then(|found| self.unreached(found)) else { continue };
            let ArchiveLocation { name, url, .. } = &archive.location;
            let advice = match archive.is_ignored {
                true if self.access.ignored.contains(name) => "omit --ignore-archive to keep them".to_owned(),
                true => format!("to keep them, give --archive {} to 'quorate recover'", redacted(url)),
                false => "they follow a gap, which 'quorate backup show' lists".to_owned(),
            };
            self.observer.warn(&format!("archive {name} has entries up to {last} that are not recovered; {advice}"));
        }
    }

    /// The archives that could not be compared, unless the operator does not want their writes.
    pub(in crate::recovery) fn missed(&self) -> Vec<MissedArchive> {
        let missed = |archive: &Archive| {
            let failure = archive.comparison.as_ref().err()?.clone();
            Some(MissedArchive { name: archive.location.name.clone(), failure })
        };
        self.all.iter().filter(|archive| !archive.is_ignored).filter_map(missed).collect()
    }

    /// The archives that have data after a snapshot file, which the recovery does not continue from.
    pub(in crate::recovery) fn passed_over(&self) -> Vec<ArchiveLocation> {
        let is_later = |found: &Comparison| self.unreached(found).is_some() || found.successor.is_some();
        let later =
            self.all.iter().filter(|archive| archive.is_ignored && archive.comparison.as_ref().is_ok_and(is_later));
        later.map(|archive| archive.location.clone()).collect()
    }

    /// Fails if the newest archive needs a private key, and none was given.
    pub(in crate::recovery) fn check_key(&self) -> Result<(), Error> {
        self.newest().map_or(Ok(()), |archive| archive.check_key())
    }
}

impl NewestArchive<'_> {
    pub(crate) fn lacks_key(&self) -> bool {
        self.plan.is_encrypted() && self.comparison.identities.is_empty()
    }

    fn check_key(&self) -> Result<(), Error> {
        if !self.lacks_key() {
            return Ok(());
        }
        Err(self.with_override(Error::usage(format!(
            "archive {} has newer data, up to {}, but is encrypted; give its private key with --identity",
            self.location.name, self.plan.end
        ))))
    }

    /// Adds the way to recover without this archive to an error.
    fn with_override(&self, failure: Error) -> Error {
        let name = &self.location.name;
        failure.with(&format!(
            "nothing was changed. To continue without this archive, and lose the writes that only it has, give \
             --ignore-archive {name}"
        ))
    }

    pub(in crate::recovery) async fn download(
        &self,
        recovery: &PendingRecovery<'_>,
        observer: &dyn Observer,
    ) -> Result<StagedCatchUp, Error> {
        let Comparison { repository, identities, .. } = self.comparison;
        let failed = |error| stage_failure(repository, &error);
        let stage = Stage::open(&recovery.stage()).map_err(failed)?;
        let counter = observer.progress("fetching", self.plan.bytes());
        let count = |progress: Progress| counter(progress.bytes());
        stage.fill_catch_up(repository, self.plan, identities, count).await.map_err(failed)
    }
}

/// Reads another cluster's archive in the same repository.
async fn inspect_other(repository: &Repository, cluster: ClusterId, observer: &dyn Observer) -> Option<ClusterSummary> {
    let name = cluster_name(cluster);
    let note = |error: &ReadFailure| {
        observer.note(&format!("the revisions of cluster {name} are not considered: {}", error.reason));
    };
    read_catalogue(repository, cluster).await.inspect_err(note).ok().as_ref().map(ClusterSummary::of)
}

/// The facts of an archived cluster that show whether it has replaced another one.
struct ClusterSummary {
    id: ClusterId,
    revision: Revision,
    /// `None` if the archive has no restorable point.
    last_write: Option<WallTime>,
    is_copy: bool,
}

impl ClusterSummary {
    fn of(catalogue: &Catalogue) -> Self {
        let last_write = plan(catalogue, RestorePoint::Latest).ok().map(|plan| plan.archived_until);
        Self { id: catalogue.cluster(), revision: revision_max_of(catalogue), last_write, is_copy: catalogue.is_copy }
    }

    /// A copy may have become production, unless `own` is known to have been written after it.
    fn may_have_replaced(&self, own: &Self) -> bool {
        let is_outlived = self.is_copy && own.last_write.is_some() && self.last_write <= own.last_write;
        self.revision > own.revision && !is_outlived
    }

    /// The warning about this cluster for a recovery of `own`.
    fn warning(&self, own: &Self, url: &str) -> Option<String> {
        let origin = if self.is_copy { "began as a rehearsal or another copy, and " } else { "" };
        let finding = match (self.last_write, own.last_write) {
            (Some(at), Some(own_at)) if at > own_at => format!("was written later, at {}", rfc3339(at)),
            _ if !self.is_copy || self.revision <= own.revision => return None,
            (_, None) => "may have been written later".to_owned(),
            (_, Some(_)) => "has a higher revision, but is ignored because this cluster was written later".to_owned(),
        };
        let name = cluster_name(self.id);
        Some(format!(
            "{url} also holds cluster {name}, which {origin}{finding}. If that cluster has replaced this one, this \
             data is outdated: join that cluster, or run 'quorate restore --cluster {name}'"
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn cluster(revision: u64, last_write: Option<u64>, is_copy: bool) -> ClusterSummary {
        let id = ClusterId::new(revision);
        let revision = Revision::new(revision);
        ClusterSummary { id, revision, last_write: last_write.map(WallTime::new), is_copy }
    }

    #[test]
    fn a_copy_may_have_replaced_a_cluster_whose_archive_has_no_restorable_point() {
        let own = cluster(10, None, false);
        for last_write in [Some(5), None] {
            let copy = cluster(20, last_write, true);
            assert!(copy.may_have_replaced(&own));
            assert!(copy.warning(&own, "s3://b").unwrap().contains("another copy, and may have been written later"));
        }
        // The cluster that this one was recovered from.
        for parent in [cluster(5, Some(5), false), cluster(5, Some(5), true)] {
            assert_eq!((parent.may_have_replaced(&own), parent.warning(&own, "s3://b")), (false, None));
        }
    }

    #[test]
    fn an_outlived_copy_is_ignored_with_a_warning_if_its_revision_is_higher() {
        let own = cluster(10, Some(5), false);
        for last_write in [Some(4), Some(5), None] {
            let copy = cluster(20, last_write, true);
            assert!(!copy.may_have_replaced(&own));
            assert!(copy.warning(&own, "s3://b").unwrap().contains("has a higher revision, but is ignored"));
        }
        assert_eq!(cluster(10, Some(4), true).warning(&own, "s3://b"), None);
    }

    #[test]
    fn a_higher_revision_marks_a_successor_if_it_is_no_copy_or_was_written_later() {
        let own = cluster(10, Some(5), false);
        assert!(cluster(20, Some(4), false).may_have_replaced(&own));
        for later in [cluster(20, Some(6), false), cluster(20, Some(6), true)] {
            assert!(later.may_have_replaced(&own));
            assert!(later.warning(&own, "s3://b").unwrap().contains("was written later, at 1970-01-01T00:00:00.006Z"));
        }
    }
}
