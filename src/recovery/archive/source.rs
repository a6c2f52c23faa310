//! Chooses the archive, and the cluster in it, from which a node is restored.
//!
//! A repository holds one cluster for each earlier recovery. Revisions never go back across a recovery, so the cluster
//! with the highest revision has replaced the others. If it was not also written last, the operator must choose.

use std::collections::BTreeSet;

use futures::future::join_all;

use super::catalogues::{self, ArchivedCluster, ClusterArchive, ReadableArchive};
use super::comparison::ArchiveAccess;
use super::replay::{self, ArchiveSource};
use super::stores::{MissedArchive, READ_TIMEOUT, ReadFailure, connect, within};
use crate::backup::format::catalogue::Catalogue;
use crate::backup::format::layout::cluster_name;
use crate::backup::format::marker;
use crate::backup::format::seal::Identities;
use crate::backup::maintain::maintenance::ArchiveHealth;
use crate::backup::restore::plan::{self, Plan, RestorePoint};
use crate::backup::store::address::normal;
use crate::backup::store::repository::Repository;
use crate::backup::store::target::redacted;
use crate::node::{ArchiveLocation, DeclarationParser, StoredMember};
use crate::recovery::error::Error;
use crate::recovery::observer::Observer;
use crate::types::units::rfc3339;
use crate::types::{ClusterId, LogPosition, Revision, WallTime};

/// The archived data that a restore takes.
pub(in crate::recovery) struct ArchivedSource {
    /// The backup target's name.
    pub(in crate::recovery) name: String,
    pub(in crate::recovery) repository: Repository,
    pub(in crate::recovery) catalogue: Catalogue,
    /// Its highest archived revision is that of all clusters that were found.
    pub(in crate::recovery) plan: Plan,
    pub(in crate::recovery) identities: Identities,
}

/// What is to be restored.
pub(in crate::recovery) struct Wanted<'a> {
    pub(in crate::recovery) point: RestorePoint,
    /// The id that the operator has given.
    pub(in crate::recovery) cluster: Option<&'a str>,
    pub(in crate::recovery) stored: Option<&'a StoredMember>,
}

/// The backup targets that were looked at.
#[derive(Default)]
pub(in crate::recovery) struct Targets {
    /// The normalized URLs.
    seen: BTreeSet<String>,
    pub(in crate::recovery) archives: Vec<ArchivedCluster>,
    pub(in crate::recovery) missed: Vec<MissedArchive>,
}

impl Targets {
    /// Reads the locations that are neither known nor ignored.
    pub(in crate::recovery) async fn add(
        &mut self,
        mut locations: Vec<ArchiveLocation>,
        access: &ArchiveAccess,
        observer: &dyn Observer,
    ) {
        locations
            .retain(|location| !access.ignored.contains(&location.name) && self.seen.insert(normal(&location.url)));
        let reads = join_all(locations.iter().map(|location| read_target(location, access))).await;
        for (location, read) in locations.into_iter().zip(reads) {
            match read {
                Ok(archives) => self.archives.extend(archives),
                Err(failure) => self.miss(location.name, failure, observer),
            }
        }
    }

    /// Like [`Self::add`], for the stored declarations of targets with their names.
    pub(in crate::recovery) async fn add_declared(
        &mut self,
        declarations: Vec<(String, Vec<u8>)>,
        parser: &DeclarationParser,
        access: &ArchiveAccess,
        observer: &dyn Observer,
    ) {
        let mut locations = Vec::new();
        for (name, declaration) in declarations {
            match parser.parse_stored(&declaration) {
                Ok(settings) => locations.push(ArchiveLocation::of(&settings)),
                Err(_) if access.ignored.contains(&name) || self.missed.iter().any(|other| other.name == name) => {}
                Err(reason) => self.miss(name, reason.into(), observer),
            }
        }
        self.add(locations, access, observer).await;
    }

    fn miss(&mut self, name: String, failure: ReadFailure, observer: &dyn Observer) {
        observer.warn(&format!("archive {name} can't be read: {}", failure.reason));
        self.missed.push(MissedArchive { name, failure });
    }

    /// The targets that may have entries of `cluster` after `end`.
    pub(in crate::recovery) fn missed_after(&self, cluster: ClusterId, end: LogPosition) -> Vec<MissedArchive> {
        let missed = |archive: &ArchivedCluster| {
            let reason = match &archive.read {
                Err(error) => error.message.clone(),
                Ok(ReadableArchive { gap: Some(gap), .. }) => gap.clone(),
                Ok(ReadableArchive { catalogue, .. }) => {
                    let last = catalogue.end().filter(|last| *last > end)?;
                    let url = redacted(archive.repository.url());
                    format!("only the restored data names it. To take its entries up to {last}, give --archive {url}")
                }
            };
            Some(MissedArchive { name: archive.name.clone(), failure: reason.into() })
        };
        let own = self.archives.iter().filter(|archive| archive.cluster == cluster);
        self.missed.iter().cloned().chain(own.filter_map(missed)).collect()
    }
}

/// What decides between clusters.
#[derive(Debug, Clone, Copy)]
struct Rank {
    cluster: ClusterId,
    revision: Revision,
    written: WallTime,
    has_point: bool,
    is_copy: bool,
}

/// Plans the restore from the target that reaches furthest.
pub(in crate::recovery) async fn find(
    targets: &Targets,
    wanted: &Wanted<'_>,
    observer: &dyn Observer,
) -> Result<ArchivedSource, Error> {
    if targets.archives.is_empty() {
        let unreadable =
            targets.missed.iter().map(|missed| format!(" Archive {}: {}.", missed.name, missed.failure.reason));
        return Err(Error::usage(format!(
            "this needs an archive, and none was found; nothing was changed.{} Give a repository with --archive URL. \
             If another node still has its data, run this command there",
            unreadable.collect::<String>()
        )));
    }
    let all: Vec<ClusterArchive> =
        targets.archives.iter().map(|archive| (archive.cluster, archive.read.clone())).collect();
    let clusters = || all.iter();
    let ranks: Vec<Rank> = clusters().filter_map(|archive| rank(archive, wanted.point)).collect();
    // A cluster that can't be read anywhere may be the newest.
    let is_lost = |cluster| !clusters().any(|(other, read)| *other == cluster && read.is_ok());
    let has_unreadable = clusters().any(|(cluster, _)| is_lost(*cluster));
    let chosen = match wanted.cluster {
        Some(text) => clusters().map(|(cluster, _)| *cluster).find(|cluster| catalogues::is_id_of(text, *cluster)),
        None if has_unreadable && ranks.is_empty() => clusters().map(|(cluster, _)| *cluster).next(),
        None if has_unreadable => None,
        None => choose(&ranks, wanted.stored),
    };
    let Some(cluster) = chosen else {
        // The plan and `status` show an id in decimal, and the repository in hexadecimal.
        let choices: BTreeSet<String> =
            clusters().map(|archive| format!("{} or {}", archive.0, catalogues::describe(archive))).collect();
        return Err(Error::usage(format!(
            "nothing was changed; choose the cluster to restore with --cluster: {}",
            choices.into_iter().collect::<Vec<_>>().join(", ")
        )));
    };
    let revisions = clusters().filter_map(|(cluster, read)| catalogues::highest_revision(*cluster, read, observer));
    let highest = revisions.max().unwrap_or_default();
    let mut source = best_source(targets, cluster, wanted.point, observer)?;
    source.plan.revision_archived_max = highest;
    if let Some((at, finding)) = ArchiveHealth::read(&source.repository, cluster).await.ok().and_then(|of| of.failed) {
        observer.warn(&format!("archive {} failed a check at {}: {finding}", source.name, rfc3339(at)));
    }
    Ok(source)
}

async fn read_target(location: &ArchiveLocation, access: &ArchiveAccess) -> Result<Vec<ArchivedCluster>, ReadFailure> {
    let (repository, _) = connect(location, &access.options, async |store| Ok(marker::clusters(store).await?)).await?;
    let read = async { Ok(catalogues::read_all(&repository).await.map_err(|error| error.message)?) };
    let archived = |(cluster, read)| ArchivedCluster {
        name: location.name.clone(),
        repository: repository.clone(),
        identities: access.identities_for(location),
        cluster,
        read,
    };
    Ok(within(READ_TIMEOUT, read).await?.into_iter().map(archived).collect())
}

fn rank((cluster, read): &ClusterArchive, point: RestorePoint) -> Option<Rank> {
    let catalogue = &read.as_ref().ok()?.catalogue;
    // A cluster that has archived no snapshot yet can't be restored, but may have replaced the others.
    let written = plan::plan(catalogue, RestorePoint::Latest).map(|plan| plan.archived_until).ok();
    Some(Rank {
        cluster: *cluster,
        revision: plan::revision_max_of(catalogue),
        written: written.or(catalogue.head().map(|head| WallTime::new(head.written_at)))?,
        has_point: point == RestorePoint::Latest || plan::plan(catalogue, point).is_ok(),
        is_copy: catalogue.is_copy,
    })
}

/// The cluster that the operator must mean; `None` if that is in doubt. If no cluster has the point, the newest one is
/// chosen, so that the error names its restorable range.
fn choose(ranks: &[Rank], stored: Option<&StoredMember>) -> Option<ClusterId> {
    let is_restorable = ranks.iter().any(|rank| rank.has_point);
    let candidates = || ranks.iter().filter(|rank| rank.has_point || !is_restorable);
    let Rank { cluster: highest, is_copy, .. } = *candidates().max_by_key(|rank| (rank.revision, rank.written))?;
    let is_certain = match stored {
        _ if !is_restorable => true,
        Some(stored) if stored.cluster == highest => true,
        // The point lies before this node's cluster began.
        Some(stored) => stored.parent == Some(highest) && candidates().all(|rank| rank.cluster != stored.cluster),
        // A rehearsal has the highest revision, and may have written last.
        None if is_copy && candidates().any(|rank| rank.cluster != highest) => false,
        None => candidates().max_by_key(|rank| (rank.written, rank.revision))?.cluster == highest,
    };
    is_certain.then_some(highest)
}

/// Of the targets that have the point, the one whose archive reaches furthest. Among equals, one that can be decrypted.
fn best_source(
    targets: &Targets,
    cluster: ClusterId,
    point: RestorePoint,
    observer: &dyn Observer,
) -> Result<ArchivedSource, Error> {
    let mut sources = Vec::new();
    let mut failure = None;
    for archive in targets.archives.iter().filter(|archive| archive.cluster == cluster) {
        let ArchivedCluster { name, repository, identities, read, .. } = archive;
        match read.clone().and_then(|archive| plan_from(archive, repository, point, observer)) {
            Ok((catalogue, plan)) => sources.push(ArchivedSource {
                name: name.clone(),
                repository: repository.clone(),
                catalogue,
                plan,
                identities: identities.clone(),
            }),
            Err(error) => {
                let error = Error { message: format!("archive {name}: {}", error.message), ..error };
                if let Some(earlier) = failure.replace(error) {
                    observer.warn(&earlier.message);
                }
            }
        }
    }
    let best = sources.into_iter().max_by_key(|source| (source.plan.newest.index, !source.lacks_key()));
    let missing = || Error::usage(format!("no archive has cluster {}", cluster_name(cluster)));
    let Some(best) = best else { return Err(failure.unwrap_or_else(missing).with("nothing was changed")) };
    failure.inspect(|failure| observer.warn(&failure.message));
    Ok(best)
}

fn plan_from(
    archive: ReadableArchive,
    repository: &Repository,
    point: RestorePoint,
    observer: &dyn Observer,
) -> Result<(Catalogue, Plan), Error> {
    archive.check_gap(repository, point != RestorePoint::Latest, observer)?;
    let plan = plan::plan(&archive.catalogue, point)?;
    Ok((archive.catalogue, plan))
}

impl ArchivedSource {
    pub(in crate::recovery) fn archive<'a>(&'a self, observer: &'a dyn Observer) -> ArchiveSource<'a> {
        ArchiveSource {
            repository: &self.repository,
            catalogue: &self.catalogue,
            identities: &self.identities,
            observer,
        }
    }

    fn lacks_key(&self) -> bool {
        replay::lacks_key(&self.plan, &self.identities)
    }

    pub(in crate::recovery) fn check_key(&self) -> Result<(), Error> {
        if self.lacks_key() {
            let name = &self.name;
            return Err(Error::usage(format!(
                "archive {name} is encrypted; nothing was changed. Give its private key with --identity"
            )));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::recovery::node::nodes::tests::id;

    #[test]
    fn a_cluster_is_chosen_only_if_it_has_replaced_the_others() {
        let rank = |cluster, revision, written, has_point| Rank {
            cluster: id(cluster),
            revision: Revision::new(revision),
            written: WallTime::new(written),
            has_point,
            is_copy: false,
        };
        let old = rank(1, 50, 10, true);
        let recovered = rank(2, 9_000, 20, true);
        let empty = rank(3, 0, 30, true);
        let without_point = |rank| Rank { has_point: false, ..rank };
        for (ranks, stored, chosen, why) in [
            (vec![old, recovered], None, Some(2), "the successor"),
            (vec![old, Rank { is_copy: true, ..recovered }], None, None, "a rehearsal"),
            (vec![old, empty], None, None, "an empty cluster was bootstrapped by mistake"),
            (vec![old, empty], Some((1, None)), Some(1), "the node knows its cluster"),
            (vec![old, recovered], Some((1, None)), None, "the node's data is outdated"),
            (vec![old, without_point(recovered)], Some((2, Some(1))), Some(1), "before the last recovery"),
            (vec![old, without_point(empty)], Some((3, None)), None, "an unrelated cluster has the point"),
            (vec![without_point(old), without_point(recovered)], None, Some(2), "for its error"),
        ] {
            let stored = stored.map(|(cluster, parent): (u64, Option<u64>)| StoredMember {
                name: "n1".into(),
                cluster: id(cluster),
                parent: parent.map(id),
                peer_addrs: Vec::new(),
            });
            assert_eq!(choose(&ranks, stored.as_ref()), chosen.map(id), "{why}");
        }
    }
}
