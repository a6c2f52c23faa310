//! Reads the catalogues of the clusters in a repository, and selects one.

use crate::backup::format::catalogue::{Catalogue, CatalogueError, ChainGap};
use crate::backup::format::layout::cluster_name;
use crate::backup::format::marker;
use crate::backup::format::seal::Identities;
use crate::backup::restore::plan::revision_max_of;
use crate::backup::store::repository::Repository;
use crate::recovery::error::{Error, catalogue_failure, marker_failure};
use crate::recovery::observer::Observer;
use crate::types::units::rfc3339;
use crate::types::{ClusterId, Revision, WallTime};

/// The part of an archive that can be read.
#[derive(Clone)]
pub(crate) struct ReadableArchive {
    pub(crate) catalogue: Catalogue,
    /// Says which manifest is missing, if later ones exist.
    pub(crate) gap: Option<String>,
}

impl ReadableArchive {
    /// With a gap, the end is not the newest archived state, so the operator must name a point.
    pub(crate) fn check_gap(
        &self,
        repository: &Repository,
        has_point: bool,
        observer: &dyn Observer,
    ) -> Result<(), Error> {
        let Some(gap) = &self.gap else { return Ok(()) };
        let url = repository.url();
        match self.catalogue.end().map(|end| end.index) {
            Some(end) if has_point => {
                observer.warn(&format!("{url}: {gap}; writes after log entry {end} may have been acknowledged"));
                Ok(())
            }
            Some(end) => Err(Error::corrupt(format!(
                "{url}: {gap}. In a replica of a bucket, it may still arrive. To restore the last state before it, and \
                 lose the later writes, give --to-index {end}"
            ))),
            None => Err(Error::corrupt(format!("{url}: {gap}; put it back, or use another copy of the archive"))),
        }
    }
}

/// A cluster and its archive, or the reason why that can't be read.
pub(crate) type ClusterArchive = (ClusterId, Result<ReadableArchive, Error>);

/// One cluster's archive in one backup target, with what is needed to read it.
pub(in crate::recovery) struct ArchivedCluster {
    /// The backup target's name.
    pub(in crate::recovery) name: String,
    pub(in crate::recovery) repository: Repository,
    pub(in crate::recovery) identities: Identities,
    pub(in crate::recovery) cluster: ClusterId,
    pub(in crate::recovery) read: Result<ReadableArchive, Error>,
}

/// The repository's archives: the unreadable ones first, then the others by their last write, oldest first.
pub(crate) async fn read_all(repository: &Repository) -> Result<Vec<ClusterArchive>, Error> {
    let mut found = Vec::new();
    for cluster in clusters(repository).await? {
        found.push((cluster, read_to_gap(repository, cluster).await));
    }
    found.sort_by_key(|(_, read)| {
        let head = read.as_ref().ok().and_then(|archive| archive.catalogue.head());
        head.map(|head| head.written_at)
    });
    Ok(found)
}

pub(in crate::recovery) async fn clusters(repository: &Repository) -> Result<Vec<ClusterId>, Error> {
    marker::clusters(repository).await.map_err(|error| marker_failure(repository, &error))
}

/// The catalogue of a cluster.
pub(crate) async fn read(repository: &Repository, cluster: ClusterId) -> Result<Catalogue, Error> {
    Catalogue::read(repository, cluster).await.map_err(|error| read_failure(repository, cluster, &error))
}

/// Like [`read`], but stops at a missing manifest.
pub(crate) async fn read_to_gap(repository: &Repository, cluster: ClusterId) -> Result<ReadableArchive, Error> {
    let read = Catalogue::read_to_gap(repository, cluster).await;
    let (catalogue, gap) = read.map_err(|error| read_failure(repository, cluster, &error))?;
    let gap = gap.map(|ChainGap { missing, later }| {
        format!(
            "the manifest {missing} is missing, so the chain is broken, and later manifests ({later}) can't be used"
        )
    });
    Ok(ReadableArchive { catalogue, gap })
}

fn read_failure(repository: &Repository, cluster: ClusterId, error: &CatalogueError) -> Error {
    catalogue_failure(repository, &format!("cluster {}: ", cluster_name(cluster)), error)
}

/// Whether `text` is the cluster's id, as the archive or as `status` spells it.
pub(in crate::recovery) fn is_id_of(text: &str, cluster: ClusterId) -> bool {
    cluster_name(cluster) == text || cluster.to_string() == text
}

/// The `wanted` cluster, or else the repository's only cluster.
pub(crate) async fn select(repository: &Repository, wanted: Option<&str>) -> Result<ClusterId, Error> {
    let clusters = clusters(repository).await?;
    let url = repository.url();
    match (clusters.as_slice(), wanted) {
        ([], _) => Err(Error::usage(format!("{url} holds no archive of a cluster; check the URL and its prefix"))),
        (_, Some(wanted)) => clusters.iter().copied().find(|cluster| is_id_of(wanted, *cluster)).ok_or_else(|| {
            let known: Vec<String> = clusters.iter().copied().map(cluster_name).collect();
            Error::usage(format!("{url} has no cluster {wanted}; there are: {}", known.join(", ")))
        }),
        ([cluster], None) => Ok(*cluster),
        (_, None) => {
            let choices: Vec<String> = read_all(repository).await?.iter().map(describe).collect();
            Err(Error::usage(format!(
                "{url} holds the archives of {} clusters; choose one with --cluster: {}",
                choices.len(),
                choices.join(", ")
            )))
        }
    }
}

/// The time alone would recommend the empty cluster that members bootstrap after losing all data.
pub(in crate::recovery) fn describe((cluster, read): &ClusterArchive) -> String {
    let name = cluster_name(*cluster);
    let Ok(ReadableArchive { catalogue, .. }) = read else { return format!("{name} (can't be read)") };
    let written = catalogue.head().map_or("?".to_owned(), |head| rfc3339(WallTime::new(head.written_at)));
    let revision = catalogue.objects().filter_map(|object| Some(object.state?.revision)).max().unwrap_or(0);
    let origin = if catalogue.is_copy { "began as a copy, " } else { "" };
    format!("{name} ({origin}last written {written}, revision {revision} or later)")
}

/// The highest archived revision of each cluster in the repository except `own`. They are usually its successors, so
/// the same clients have seen their revisions. An unreadable archive only causes a note.
pub(crate) async fn revisions_of_others(
    repository: &Repository,
    own: ClusterId,
    observer: &dyn Observer,
) -> Result<Vec<(ClusterId, Revision)>, Error> {
    let mut revisions = Vec::new();
    for cluster in clusters(repository).await?.into_iter().filter(|cluster| *cluster != own) {
        let read = read_to_gap(repository, cluster).await;
        revisions.extend(highest_revision(cluster, &read, observer).map(|revision| (cluster, revision)));
    }
    Ok(revisions)
}

/// An upper bound on a cluster's archived revisions. Notes it if that is incomplete or unknown.
pub(in crate::recovery) fn highest_revision(
    cluster: ClusterId,
    read: &Result<ReadableArchive, Error>,
    observer: &dyn Observer,
) -> Option<Revision> {
    match read {
        Ok(archive) => {
            archive.gap.iter().for_each(|gap| observer.note(&format!("not all revisions are considered: {gap}")));
            Some(revision_max_of(&archive.catalogue))
        }
        Err(error) => {
            observer.note(&format!("the revisions of cluster {} are not considered: {error}", cluster_name(cluster)));
            None
        }
    }
}

/// The catalogue to restore the `wanted` cluster from. `has_point` says whether the operator has named a restore point.
pub(crate) async fn for_restore(
    repository: &Repository,
    wanted: Option<&str>,
    has_point: bool,
    observer: &dyn Observer,
) -> Result<Catalogue, Error> {
    let archive = read_to_gap(repository, select(repository, wanted).await?).await?;
    archive.check_gap(repository, has_point, observer)?;
    Ok(archive.catalogue)
}
