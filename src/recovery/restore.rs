//! `quorate restore`: creates a new cluster in an empty directory, from any point in an archive.
//!
//! [`Destination::open`] locks the directory, or finishes an interrupted restore. [`EmptyDirectory::inspect`] completes
//! the plan, and the caller asks for confirmation before [`PlannedRestore::run`].

use std::path::{Path, PathBuf};
use std::time::Duration;

use super::access::{AccessPlan, Point};
use super::archive::catalogues::{self, ArchivedCluster, ReadableArchive};
use super::archive::replay::ArchiveSource;
use super::configured::{Peers, declaration_parser};
use super::error::{Error, ErrorKind};
use super::files::key::{Encryption, KeyOptions, check_plaintext_restore};
use super::observer::Observer;
use super::rules::{Choices, OldData};
use super::safeguards::{Conclusion, Safeguards, Surroundings};
use super::warnings::{warn_of_clock, warn_of_mismatches};
use crate::backup::format::catalogue::Catalogue;
use crate::backup::format::layout::cluster_name;
use crate::backup::restore::mismatches::HashMismatches;
use crate::backup::restore::plan::{self, Plan, RestorePoint};
use crate::backup::restore::rebuild::ReplaySummary;
use crate::backup::restore::stage::StagedFiles;
use crate::backup::store::repository::Repository;
use crate::backup::store::target::Options;
use crate::clock;
use crate::node::{
    BuiltRestore, DeclarationParser, NewCluster, OverlappedRestore, Restorable, RestoreDirectory, RestoredCluster,
};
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

/// Finds the newest access in the repository. `data_dir` is `None` if nothing will be restored.
pub(crate) async fn plan_access(
    source: ArchiveSource<'_>,
    plan: &Plan,
    rewinds: bool,
    data_dir: Option<&Path>,
) -> Result<AccessPlan, Error> {
    let ArchiveSource { repository, identities, .. } = source;
    let mut archives = Vec::new();
    for cluster in catalogues::clusters(repository).await? {
        let read = match cluster == plan.cluster && plan.target == RestorePoint::Latest {
            true => Ok(ReadableArchive { catalogue: source.catalogue.clone(), gap: None }),
            false => catalogues::read_to_gap(repository, cluster).await,
        };
        let name = repository.url().to_owned();
        archives.push(ArchivedCluster {
            name,
            repository: repository.clone(),
            identities: identities.clone(),
            cluster,
            read,
        });
    }
    Box::pin(AccessPlan::read(Point::Archived(source, plan), &archives, None, rewinds, data_dir, source.observer)).await
}

/// The data directory, name and addresses of the new member.
pub(crate) struct NewNode {
    pub(crate) data_dir: PathBuf,
    pub(crate) member: Member,
    pub(crate) key: KeyOptions,
    /// Whether the data of an encrypted cluster may be restored without a key.
    pub(crate) allows_plaintext: bool,
    pub(crate) choices: Choices,
    pub(crate) peers: Peers,
    /// For the store of the old cluster's witness.
    pub(crate) store_options: Options,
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
    encryption: Encryption,
    parser: DeclarationParser,
}

/// A restore that waits for its confirmation.
pub(crate) struct PlannedRestore<'a> {
    source: ArchiveSource<'a>,
    plan: &'a Plan,
    node: &'a NewNode,
    directory: RestoreDirectory,
    pub(crate) encryption: Encryption,
    parser: DeclarationParser,
    pub(crate) access: AccessPlan,
}

/// The result of a restore.
pub(crate) struct Outcome {
    pub(crate) created: NewCluster,
    pub(crate) reached: ReplaySummary,
    pub(crate) mismatches: HashMismatches,
    pub(crate) access: AccessPlan,
    pub(crate) conclusion: Conclusion,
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
            Restorable::Empty(directory) => {
                let parser = declaration_parser(&node.key);
                Ok(Self::Empty(Box::new(EmptyDirectory { node, directory, encryption, parser })))
            }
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

impl<'a> EmptyDirectory<'a> {
    /// Asks the members that the configuration names. The archive names them only once it is downloaded.
    pub(crate) async fn inspect(self, source: ArchiveSource<'a>, plan: &'a Plan) -> Result<PlannedRestore<'a>, Error> {
        let Self { node, directory, encryption, parser } = self;
        Box::pin(node.safeguards(&parser, source.observer).check_again(&old_data(source, plan))).await?;
        let access = plan_access(source, plan, node.choices.rewinds_access, Some(&node.data_dir)).await?;
        Ok(PlannedRestore { source, plan, node, directory, encryption, parser, access })
    }
}

impl NewNode {
    fn safeguards<'a>(&'a self, parser: &'a DeclarationParser, observer: &'a dyn Observer) -> Safeguards<'a> {
        let Self { peers, store_options, .. } = self;
        let surroundings =
            Surroundings { transport: &peers.transport, peer_addrs: &peers.addresses, parser, store_options, observer };
        Safeguards::new(&self.choices, surroundings, &self.member.peer_addr)
    }
}

fn old_data(source: ArchiveSource<'_>, plan: &Plan) -> OldData {
    let is_earlier_point = plan.target != RestorePoint::Latest;
    let end = source.catalogue.end().filter(|_| !is_earlier_point);
    OldData { cluster: plan.cluster, is_earlier_point, end, ..OldData::default() }
}

impl PlannedRestore<'_> {
    pub(crate) async fn run(self, skipped: Option<u64>) -> Result<Outcome, Error> {
        let Self { source, plan, node, directory, encryption, parser, mut access } = self;
        let observer = source.observer;
        encryption.begin()?;
        let started = clock::now();
        let attempt = async |directory, plan: &Plan| {
            let (restore, staged) = download(directory, source, plan).await?;
            let fetch_time = started.elapsed();
            let applied = observer.progress("applying", staged.log_bytes());
            Ok::<_, Error>((restore.replay(staged, plan.target, move |bytes| applied(bytes as u64)).await, fetch_time))
        };
        let (mut built, mut fetch_time) = Box::pin(attempt(directory, plan)).await?;
        if let Some(longer) = source.longer_plan(plan, &built)
            && let Ok(Restorable::Empty(directory)) = RestoreDirectory::open(&node.data_dir)
        {
            (built, fetch_time) = Box::pin(attempt(directory, &longer)).await?;
        }
        let mut built: BuiltRestore = built?;
        let concluded = async {
            access.apply(&mut built.state, observer)?;
            node.safeguards(&parser, observer).conclude(old_data(source, plan), &mut built.state).await
        };
        let conclusion = match Box::pin(concluded).await {
            Ok(conclusion) => conclusion,
            Err(error) => {
                // Beside running members, this node should rather join them. Any other failure is repeated.
                built.abandon(error.kind != ErrorKind::Refused);
                return Err(error);
            }
        };
        let mismatches = std::mem::take(&mut built.mismatches);
        let restored = Box::pin(built.finish(node.member.clone(), revision_bump(plan, skipped))).await?;
        let RestoredCluster { founder, made, reached } = restored;
        let created = NewCluster { founder, made: Some(made), aside: None };
        warn_of_mismatches(&mismatches, plan, observer);
        warn_of_clock(&created, observer);
        let build_time = started.elapsed() - fetch_time;
        Ok(Outcome { created, reached, mismatches, access, conclusion, fetch_time, build_time })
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
