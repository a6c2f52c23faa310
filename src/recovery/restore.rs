//! `quorate restore`: creates a new cluster in an empty directory, from any point in an archive.
//!
//! [`Destination::open`] locks the directory, or finishes an interrupted restore. The caller asks for confirmation
//! before [`EmptyDirectory::restore`].

use std::path::PathBuf;
use std::time::Duration;

use super::archive::replay::ArchiveSource;
use super::catalogues;
use super::error::Error;
use super::files::key::{Encryption, KeyOptions, check_plaintext_restore};
use super::observer::Observer;
use super::warnings::{warn_of_clock, warn_of_mismatches};
use crate::backup::catalogue::Catalogue;
use crate::backup::layout::cluster_name;
use crate::backup::mismatches::HashMismatches;
use crate::backup::plan::{self, Plan, RestorePoint};
use crate::backup::rebuild::ReplaySummary;
use crate::backup::repository::Repository;
use crate::backup::stage::StagedFiles;
use crate::clock;
use crate::node::{NewCluster, OverlappedRestore, Restorable, RestoreDirectory, RestoredCluster};
use crate::raft::RevisionBump;
use crate::types::Member;

/// The plan for a point. With `full_before`, it starts from a snapshot that ends before that log index.
pub(crate) fn plan(catalogue: &Catalogue, point: RestorePoint, full_before: Option<u64>) -> Result<Plan, Error> {
    let plan = plan::plan(catalogue, point)?;
    let Some(index) = full_before else { return Ok(plan) };
    plan.starting_before(catalogue, index).ok_or_else(|| {
        Error::usage(format!(
            "--full-before {index}: the log does not lead from such a snapshot to the restore point; \
             'quorate backup show' lists the snapshots and gaps"
        ))
    })
}

/// Raises the plan's highest archived revision to the highest of any cluster in the repository. Warns if the number of
/// `skipped` revisions stays below one of them.
pub(crate) async fn include_other_clusters(
    repository: &Repository,
    plan: &mut Plan,
    skipped: Option<u64>,
    observer: &dyn Observer,
) -> Result<(), Error> {
    for (cluster, highest) in catalogues::revisions_of_others(repository, plan.cluster, observer).await? {
        let name = cluster_name(cluster);
        if skipped.is_some_and(|skipped| plan.revision_min.get().saturating_add(skipped) < highest.get()) {
            observer.warn(&format!(
                "cluster {name} in this repository has reached revision {highest}, so revisions and fencing tokens go \
                 back for its clients; omit --bump-revision to prevent that"
            ));
        }
        plan.revision_archived_max = plan.revision_archived_max.max(highest);
    }
    Ok(())
}

/// Without a number of `skipped` revisions, the new cluster continues above all that clients can have seen.
pub(crate) fn revision_bump(plan: &Plan, skipped: Option<u64>) -> RevisionBump {
    skipped.map_or_else(|| RevisionBump::To(plan.new_revision(clock::wall())), RevisionBump::By)
}

/// The data directory, name and addresses of the new member.
pub(crate) struct NewNode {
    pub(crate) data_dir: PathBuf,
    pub(crate) member: Member,
    pub(crate) key: KeyOptions,
    /// Whether the data of an encrypted cluster may be restored without a key.
    pub(crate) allows_plaintext: bool,
}

/// What the new member's directory turns out to hold.
pub(crate) enum Destination<'a> {
    Empty(Box<EmptyDirectory<'a>>),
    /// The same restore was interrupted before its last step, and is finished now.
    Finished(Box<NewCluster>),
}

/// The locked directory of the new member.
pub(crate) struct EmptyDirectory<'a> {
    node: &'a NewNode,
    directory: RestoreDirectory,
    pub(crate) encryption: Encryption,
}

/// The result of a restore.
pub(crate) struct Outcome {
    pub(crate) created: NewCluster,
    pub(crate) reached: ReplaySummary,
    pub(crate) mismatches: HashMismatches,
    pub(crate) fetch_time: Duration,
    pub(crate) build_time: Duration,
}

impl<'a> Destination<'a> {
    pub(crate) fn open(
        node: &'a NewNode,
        archive: &Catalogue,
        plan: &Plan,
        observer: &dyn Observer,
    ) -> Result<Self, Error> {
        let encryption = node.key.unlock(&[], Some(&node.data_dir))?;
        if !encryption.is_enabled() && !node.allows_plaintext {
            check_plaintext_restore(archive)?;
        }
        match RestoreDirectory::open(&node.data_dir)? {
            Restorable::Empty(directory) => Ok(Self::Empty(Box::new(EmptyDirectory { node, directory, encryption }))),
            Restorable::Unfinished(unfinished) => {
                unfinished.is_restore_of(plan.cluster, plan.target, &node.member.name)?;
                observer.note("an earlier restore was interrupted before its last step; finishing it");
                let mut created = unfinished.finish()?;
                created.founder.member.peer_addr.clone_from(&node.member.peer_addr);
                warn_of_clock(&created, observer);
                Ok(Self::Finished(Box::new(created)))
            }
        }
    }
}

impl EmptyDirectory<'_> {
    pub(crate) async fn restore(
        self,
        source: ArchiveSource<'_>,
        plan: &Plan,
        skipped: Option<u64>,
    ) -> Result<Outcome, Error> {
        let Self { node, directory, encryption } = self;
        encryption.begin()?;
        let started = clock::now();
        let attempt = async |directory, plan: &Plan| {
            let (restore, staged) = download(directory, source, plan).await?;
            let fetch_time = started.elapsed();
            let applied = source.observer.progress("applying", staged.log_bytes());
            let count = move |bytes| applied(bytes as u64);
            let restored =
                restore.finish(staged, plan.target, node.member.clone(), revision_bump(plan, skipped), count).await;
            Ok::<_, Error>((restored, fetch_time))
        };
        let (mut restored, mut fetch_time) = Box::pin(attempt(directory, plan)).await?;
        if let Some(longer) = source.longer_plan(plan, &restored)
            && let Ok(Restorable::Empty(directory)) = RestoreDirectory::open(&node.data_dir)
        {
            (restored, fetch_time) = Box::pin(attempt(directory, &longer)).await?;
        }
        let (RestoredCluster { founder, made, reached, .. }, mismatches) = restored?;
        let created = NewCluster { founder, made: Some(made), aside: None };
        warn_of_mismatches(&mismatches, plan, source.observer);
        warn_of_clock(&created, source.observer);
        Ok(Outcome { created, reached, mismatches, fetch_time, build_time: started.elapsed() - fetch_time })
    }
}

/// Downloads the objects of a plan, and loads its snapshot meanwhile.
async fn download(
    directory: RestoreDirectory,
    source: ArchiveSource<'_>,
    plan: &Plan,
) -> Result<(OverlappedRestore, StagedFiles), Error> {
    let stage = directory.stage();
    let (restore, snapshot) = OverlappedRestore::begin(directory, plan.cluster)?;
    match source.download(plan, &stage, Some(snapshot)).await {
        Ok(staged) => Ok((restore, staged)),
        Err(error) => {
            restore.abandon().await;
            Err(error)
        }
    }
}
