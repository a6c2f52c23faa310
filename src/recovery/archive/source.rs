//! Chooses the archive, and the cluster in it, from which a node is restored.
//!
//! A repository holds one cluster for each earlier recovery. Revisions never go back across a recovery, so the cluster
//! with the highest revision has replaced the others. If it was not also written last, the operator must choose.

use std::collections::BTreeSet;

use futures::future::join_all;

use super::catalogues::{self, ClusterArchive, ReadableArchive};
use super::comparison::ArchiveAccess;
use super::replay;
use super::stores::{READ_TIMEOUT, ReadFailure, connect, within};
use crate::backup::address::normal;
use crate::backup::catalogue::Catalogue;
use crate::backup::layout::cluster_name;
use crate::backup::maintenance::ArchiveHealth;
use crate::backup::marker;
use crate::backup::plan::{self, Plan, RestorePoint};
use crate::backup::repository::Repository;
use crate::backup::seal::Identities;
use crate::node::{ArchiveLocation, StoredMember};
use crate::recovery::error::Error;
use crate::recovery::observer::Observer;
use crate::types::{ClusterId, Revision, WallTime};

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

/// A backup target that could be read.
struct Target {
    location: ArchiveLocation,
    repository: Repository,
    clusters: Vec<ClusterArchive>,
}

/// What decides between clusters.
#[derive(Debug, Clone, Copy)]
struct Rank {
    cluster: ClusterId,
    revision: Revision,
    written: WallTime,
    has_point: bool,
}

/// Reads all targets, and plans the restore from the one that reaches furthest.
pub(in crate::recovery) async fn find(
    locations: Vec<ArchiveLocation>,
    access: &ArchiveAccess,
    wanted: &Wanted<'_>,
    observer: &dyn Observer,
) -> Result<ArchivedSource, Error> {
    let targets = read_targets(locations, access, observer).await?;
    let clusters = || targets.iter().flat_map(|target| &target.clusters);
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
    let mut source = best_source(targets, cluster, access, wanted.point, observer)?;
    source.plan.revision_archived_max = highest;
    if let Some((at, finding)) = ArchiveHealth::read(&source.repository, cluster).await.ok().and_then(|of| of.failed) {
        observer.warn(&format!("archive {} failed a check at {}: {finding}", source.name, plan::rfc3339(at)));
    }
    Ok(source)
}

async fn read_targets(
    mut locations: Vec<ArchiveLocation>,
    access: &ArchiveAccess,
    observer: &dyn Observer,
) -> Result<Vec<Target>, Error> {
    locations.extend(access.given_locations()?);
    let mut seen = BTreeSet::new();
    locations.retain(|location| !access.ignored.contains(&location.name) && seen.insert(normal(&location.url)));
    let reads = join_all(locations.iter().map(|location| read_target(location, access))).await;
    let mut targets = Vec::new();
    for (ArchiveLocation { name, .. }, read) in locations.iter().zip(reads) {
        match read {
            Ok(target) => targets.push(target),
            Err(ReadFailure { reason, is_reachable: true }) => {
                return Err(Error::usage(format!(
                    "archive {name} is reachable, but can't be read: {reason}; nothing was changed. If access is denied, \
                     give --credentials-file. To continue without it, give --ignore-archive {name}"
                )));
            }
            Err(ReadFailure { reason, .. }) => observer.warn(&format!("archive {name} can't be read: {reason}")),
        }
    }
    if targets.iter().all(|target| target.clusters.is_empty()) {
        return Err(Error::usage(
            "this needs an archive, and none was found; nothing was changed. Give a repository with --archive URL. If \
             another node still has its data, run this command there",
        ));
    }
    Ok(targets)
}

async fn read_target(location: &ArchiveLocation, access: &ArchiveAccess) -> Result<Target, ReadFailure> {
    let (repository, _) = connect(location, &access.options, async |store| Ok(marker::clusters(store).await?)).await?;
    let read = async { Ok(catalogues::read_all(&repository).await.map_err(|error| error.message)?) };
    let clusters = within(READ_TIMEOUT, read).await?;
    Ok(Target { location: location.clone(), repository, clusters })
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
    })
}

/// The cluster that the operator must mean; `None` if that is in doubt. If no cluster has the point, the newest one is
/// chosen, so that the error names its restorable range.
fn choose(ranks: &[Rank], stored: Option<&StoredMember>) -> Option<ClusterId> {
    let is_restorable = ranks.iter().any(|rank| rank.has_point);
    let candidates = || ranks.iter().filter(|rank| rank.has_point || !is_restorable);
    let highest = candidates().max_by_key(|rank| (rank.revision, rank.written))?.cluster;
    let is_certain = match stored {
        _ if !is_restorable => true,
        Some(stored) if stored.cluster == highest => true,
        // The point lies before this node's cluster began.
        Some(stored) => stored.parent == Some(highest) && candidates().all(|rank| rank.cluster != stored.cluster),
        None => candidates().max_by_key(|rank| (rank.written, rank.revision))?.cluster == highest,
    };
    is_certain.then_some(highest)
}

/// Of the targets that have the point, the one whose archive reaches furthest. Among equals, one that can be decrypted.
fn best_source(
    targets: Vec<Target>,
    cluster: ClusterId,
    access: &ArchiveAccess,
    point: RestorePoint,
    observer: &dyn Observer,
) -> Result<ArchivedSource, Error> {
    let mut sources = Vec::new();
    let mut failure = None;
    for Target { location, repository, clusters } in targets {
        let Some((_, read)) = clusters.into_iter().find(|(other, _)| *other == cluster) else { continue };
        match read.and_then(|archive| plan_from(archive, &repository, point, observer)) {
            Ok((catalogue, plan)) => {
                let identities = access.identities_for(&location);
                sources.push(ArchivedSource { name: location.name, repository, catalogue, plan, identities });
            }
            Err(error) => {
                let error = Error { message: format!("archive {}: {}", location.name, error.message), ..error };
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
        };
        let old = rank(1, 50, 10, true);
        let recovered = rank(2, 9_000, 20, true);
        let empty = rank(3, 0, 30, true);
        let without_point = |rank| Rank { has_point: false, ..rank };
        for (ranks, stored, chosen, why) in [
            (vec![old, recovered], None, Some(2), "the successor"),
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
