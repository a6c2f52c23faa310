//! Shared by the commands that read an archive: opening the repository, choosing the cluster, keys, downloads and exit
//! codes.
//!
//! Secrets come from the environment or from files, and are never printed. Reading a repository never creates its
//! directory.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use indicatif::{ProgressBar, ProgressStyle};

use super::failure::note;
use super::{Failure, secret_file};
use crate::backup::catalogue::{Catalogue, CatalogueError, ChainGap};
use crate::backup::layout::{cluster_name, is_encrypted};
use crate::backup::manifest::ManifestError;
use crate::backup::marker::{self, MarkerError};
use crate::backup::plan::{Plan, PlanError, rfc3339};
use crate::backup::repository::{Repository, StoreError};
use crate::backup::seal::{Identities, OpenError};
use crate::backup::stage::{Progress, Stage, StageError, StagedFiles};
use crate::backup::target;
use crate::backup::transfer::FetchError;
use crate::config::{StoreOptions, credentials};
use crate::node::RestoreError;
use crate::storage::growing_file::GrowingFile;
use crate::types::{ClusterId, WallTime};

/// The object store's options and credentials.
#[derive(Debug, Clone, Default, clap::Args)]
pub(super) struct StoreArgs {
    /// Object store option, such as aws_region=eu-central-1; the environment is read too
    #[arg(long, value_name = "NAME=VALUE")]
    store_option: Vec<String>,
    /// File with object store options, one NAME=VALUE per line; use it for credentials that are not in the environment
    #[arg(long, value_name = "FILE")]
    credentials_file: Option<PathBuf>,
    /// Further options, from the node that started this command.
    #[arg(skip)]
    given: StoreOptions,
    /// The options of a backup target that was given by name. All other sources override them.
    #[arg(skip)]
    defaults: target::Options,
}

/// The private keys that decrypt an archive.
#[derive(Debug, Clone, Default, clap::Args)]
pub(super) struct KeyArgs {
    /// File with a private key that decrypts the archive, as age-keygen writes it; can be repeated
    #[arg(long, value_name = "FILE")]
    identity: Vec<PathBuf>,
}

/// Selects one cluster of a repository.
#[derive(Debug, Clone, clap::Args)]
pub(super) struct ClusterArg {
    /// Cluster id, if the repository holds several; 'quorate backup list' shows them
    #[arg(long, value_name = "ID")]
    cluster: Option<String>,
}

impl StoreArgs {
    /// The options of a second object store, such as the destination of `backup copy`, which has its own flags.
    pub(super) fn new(store_option: Vec<String>, credentials_file: Option<PathBuf>) -> Self {
        Self { store_option, credentials_file, given: StoreOptions::default(), defaults: target::Options::new() }
    }

    /// Sets options in addition to those from flags.
    pub(super) fn take(&mut self, given: StoreOptions) {
        self.given = given;
    }

    /// Sets the options that apply unless a flag or the credentials file overrides them.
    pub(super) fn with_defaults(self, defaults: target::Options) -> Self {
        Self { defaults, ..self }
    }

    /// Opens the repository without writing anything or creating its directory.
    pub(super) fn open(&self, url: &str) -> Result<Repository, Failure> {
        if let Some(path) = target::folder_of(url).filter(|path| !path.is_dir()) {
            let path = path.display();
            return Err(Failure::usage(format!("{path} is not a directory, so it can't be a repository")));
        }
        self.open_or_make(url)
    }

    /// Like [`Self::open`], but creates a missing directory.
    pub(super) fn open_or_make(&self, url: &str) -> Result<Repository, Failure> {
        target::open(url, &self.options()?).map_err(|error| Failure::usage(error.to_string()))
    }

    /// The options from all sources, merged.
    pub(super) fn options(&self) -> Result<BTreeMap<String, String>, Failure> {
        let given = self.given.entries().map(|(option, value)| (option.to_owned(), value.to_owned()));
        let mut options: BTreeMap<_, _> = given.collect();
        if let Some(path) = &self.credentials_file {
            secret_file::require("--credentials-file", Some(path))?;
            options.extend(credentials(path).map_err(Failure::usage)?);
        }
        for option in &self.store_option {
            let (key, value) = option
                .split_once('=')
                .ok_or_else(|| Failure::usage("--store-option must be NAME=VALUE, like aws_region=eu-central-1"))?;
            options.insert(key.trim().to_ascii_lowercase(), value.to_owned());
        }
        target::add_default_options(&mut options, &self.defaults);
        Ok(options)
    }
}

impl ClusterArg {
    /// This argument, or `default` if it was not given.
    pub(super) fn or(&self, default: Option<String>) -> Self {
        Self { cluster: self.cluster.clone().or(default) }
    }
}

impl KeyArgs {
    /// The private keys of all files.
    pub(super) fn identities(&self) -> Result<Identities, Failure> {
        let mut all = Identities::default();
        for path in &self.identity {
            secret_file::require("--identity", Some(path))?;
            all.add(Identities::from_file(path).map_err(|error| Failure::usage(error.to_string()))?);
        }
        Ok(all)
    }

    /// The private keys. Fails if the plan has encrypted objects and no key was given.
    pub(super) fn for_plan(&self, plan: &Plan) -> Result<Identities, Failure> {
        let identities = self.identities()?;
        if identities.is_empty() && plan.objects().any(|object| is_encrypted(&object.name)) {
            return Err(Failure::usage(
                "the archive is encrypted, and no private key was given; give a key file with --identity",
            ));
        }
        Ok(identities)
    }
}

/// The part of an archive that can be read.
pub(super) struct ReadableArchive {
    pub(super) catalogue: Catalogue,
    /// Says which manifest is missing, if later ones exist.
    pub(super) gap: Option<String>,
}

/// A cluster and its archive, or the reason why that can't be read.
pub(super) type ClusterArchive = (ClusterId, Result<ReadableArchive, Failure>);

/// The repository's archives: the unreadable ones first, then the others by their last write, oldest first.
pub(super) async fn catalogues(repository: &Repository) -> Result<Vec<ClusterArchive>, Failure> {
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

pub(super) async fn clusters(repository: &Repository) -> Result<Vec<ClusterId>, Failure> {
    marker::clusters(repository).await.map_err(|error| marker_failure(repository, &error))
}

/// The catalogue of a cluster.
pub(super) async fn read(repository: &Repository, cluster: ClusterId) -> Result<Catalogue, Failure> {
    Catalogue::read(repository, cluster).await.map_err(|error| read_failure(repository, cluster, &error))
}

/// Like [`read`], but stops at a missing manifest.
pub(super) async fn read_to_gap(repository: &Repository, cluster: ClusterId) -> Result<ReadableArchive, Failure> {
    let read = Catalogue::read_to_gap(repository, cluster).await;
    let (catalogue, gap) = read.map_err(|error| read_failure(repository, cluster, &error))?;
    let gap = gap.map(|ChainGap { missing, later }| {
        format!(
            "the manifest {missing} is missing, so the chain is broken, and later manifests ({later}) can't be used"
        )
    });
    Ok(ReadableArchive { catalogue, gap })
}

fn read_failure(repository: &Repository, cluster: ClusterId, error: &CatalogueError) -> Failure {
    catalogue_failure(repository, &format!("cluster {}: ", cluster_name(cluster)), error)
}

/// The catalogue to restore the selected cluster from. With a gap, the end is not the newest archived state, so the
/// operator must name a point.
pub(super) async fn catalogue(
    repository: &Repository,
    wanted: &ClusterArg,
    has_point: bool,
) -> Result<Catalogue, Failure> {
    let ReadableArchive { catalogue, gap } = read_to_gap(repository, cluster(repository, wanted).await?).await?;
    let Some(gap) = gap else { return Ok(catalogue) };
    let url = repository.url();
    match catalogue.end().map(|end| end.index) {
        Some(end) if has_point => {
            note(&format!("warning: {url}: {gap}; writes after log entry {end} may have been acknowledged"));
            Ok(catalogue)
        }
        Some(end) => Err(Failure::integrity(format!(
            "{url}: {gap}. In a replica of a bucket, it may still arrive. To restore the last state before it, and \
             lose the later writes, give --to-index {end}"
        ))),
        None => Err(Failure::integrity(format!("{url}: {gap}; put it back, or use another copy of the archive"))),
    }
}

/// The cluster that `--cluster` names, or else the repository's only cluster.
pub(super) async fn cluster(repository: &Repository, wanted: &ClusterArg) -> Result<ClusterId, Failure> {
    let clusters = clusters(repository).await?;
    let url = repository.url();
    if let Some(wanted) = &wanted.cluster {
        let selected = clusters.iter().find(|id| cluster_name(**id) == *wanted || id.to_string() == *wanted);
        let known = || clusters.iter().map(|id| cluster_name(*id)).collect::<Vec<_>>().join(", ");
        return match selected {
            Some(cluster) => Ok(*cluster),
            None if clusters.is_empty() => Err(no_archive(url)),
            None => Err(Failure::usage(format!("{url} has no cluster {wanted}; there are: {}", known()))),
        };
    }
    match clusters.as_slice() {
        [] => Err(no_archive(url)),
        [cluster] => Ok(*cluster),
        _ => {
            // The time alone would recommend the empty cluster that members bootstrap after losing all data.
            let all = catalogues(repository).await?;
            let choices = all.iter().map(|(cluster, read)| {
                let name = cluster_name(*cluster);
                let Ok(ReadableArchive { catalogue, .. }) = read else { return format!("{name} (can't be read)") };
                let written = catalogue.head().map_or("?".to_owned(), |head| rfc3339(WallTime::new(head.written_at)));
                let revision = catalogue.objects().filter_map(|object| Some(object.state?.revision)).max().unwrap_or(0);
                format!("{name} (last written {written}, revision {revision} or later)")
            });
            Err(Failure::usage(format!(
                "{url} holds the archives of {} clusters; choose one with --cluster: {}",
                all.len(),
                choices.collect::<Vec<_>>().join(", ")
            )))
        }
    }
}

fn no_archive(url: &str) -> Failure {
    Failure::usage(format!("{url} holds no archive of a cluster; check the URL and its prefix"))
}

/// Maps a store error to an exit code and message.
pub(super) fn store(repository: &Repository, error: &StoreError) -> Failure {
    let line = format!("{}: {error}", repository.url());
    match error {
        _ if error.cold_class().is_some() => Failure::usage(line),
        StoreError::Failed { .. } | StoreError::NoRoom { .. } => Failure::unavailable(line),
        StoreError::Missing { .. } | StoreError::TooLarge { .. } => Failure::integrity(line),
        StoreError::Unauthenticated { .. }
        | StoreError::Forbidden { .. }
        | StoreError::NoBucket { .. }
        | StoreError::Region { .. }
        | StoreError::Clock { .. }
        | StoreError::Exists { .. } => Failure::usage(line),
    }
}

pub(super) fn marker_failure(repository: &Repository, error: &MarkerError) -> Failure {
    match error {
        MarkerError::Store(error) => store(repository, error),
        MarkerError::Empty { .. } | MarkerError::Foreign { .. } | MarkerError::Newer { .. } => {
            Failure::usage(error.to_string())
        }
        MarkerError::Damaged { .. } => Failure::integrity(error.to_string()),
    }
}

/// Maps an error in the manifest chain to an exit code and message. `what` is put before the error's text.
pub(super) fn catalogue_failure(repository: &Repository, what: &str, error: &CatalogueError) -> Failure {
    let line = format!("{}: {what}{error}", repository.url());
    match error {
        CatalogueError::Store(error) => store(repository, error),
        CatalogueError::Manifest { source: ManifestError::Newer(_), .. } => Failure::usage(line),
        CatalogueError::Manifest { .. }
        | CatalogueError::Gap { .. }
        | CatalogueError::Unlinked { .. }
        | CatalogueError::Unequal { .. }
        | CatalogueError::Replaced { .. } => Failure::integrity(line),
        CatalogueError::Overtaken => Failure::unavailable(line),
    }
}

pub(super) fn plan_failure(error: &PlanError) -> Failure {
    Failure::usage(error.to_string())
}

pub(super) fn stage_failure(repository: &Repository, error: &StageError) -> Failure {
    match error {
        StageError::Fetch(error) => fetch_failure(repository, error),
        StageError::Damaged { .. } => corrupt(error),
        StageError::Io { .. } | StageError::NoRoom { .. } | StageError::Newer { .. } => {
            Failure::usage(error.to_string())
        }
    }
}

pub(super) fn fetch_failure(repository: &Repository, error: &FetchError) -> Failure {
    match error {
        FetchError::Store(error) => store(repository, error),
        FetchError::Open { source: OpenError::NoIdentity | OpenError::WrongIdentity, .. }
        | FetchError::Local { .. } => Failure::usage(error.to_string()),
        FetchError::Damaged { .. } | FetchError::Open { .. } => corrupt(error),
    }
}

fn corrupt(error: &impl std::fmt::Display) -> Failure {
    Failure::integrity(format!(
        "{error}; another copy of the archive may be intact, and an earlier full backup may not need this object: see \
         'quorate backup verify'"
    ))
}

/// A progress bar that counts bytes. It is hidden unless standard error is a terminal.
pub(super) fn bytes_bar(what: &'static str, bytes: u64) -> ProgressBar {
    let bar = ProgressBar::new(bytes);
    // An invalid template only affects the bar's appearance.
    if let Ok(style) =
        ProgressStyle::with_template("{msg:9} {bar:30} {bytes:>11} of {total_bytes:11} {bytes_per_sec:>13} {eta:>5}")
    {
        bar.set_style(style);
    }
    super::terminal::set_status(&bar, what);
    bar
}

/// Downloads the objects of a plan into `folder`, with a progress bar.
pub(super) async fn fetch(
    repository: &Repository,
    plan: &Plan,
    identities: &Identities,
    folder: &Path,
) -> Result<StagedFiles, Failure> {
    fetch_and_share(repository, plan, identities, folder, None).await
}

/// Like [`fetch`], and shares the snapshot through `snapshot` while it is downloaded.
pub(super) async fn fetch_and_share(
    repository: &Repository,
    plan: &Plan,
    identities: &Identities,
    folder: &Path,
    snapshot: Option<GrowingFile>,
) -> Result<StagedFiles, Failure> {
    let failed = |error| stage_failure(repository, &error);
    let bar = bytes_bar("fetching", plan.bytes());
    let stage = Stage::open(folder).map_err(failed)?;
    let seen = |progress: Progress| bar.inc(progress.bytes());
    let staged = stage.fill_and_share(repository, plan, identities, snapshot, seen).await.map_err(failed)?;
    bar.finish_and_clear();
    Ok(staged)
}

pub(super) fn restore_failure(error: RestoreError) -> Failure {
    if error.is_damage() { Failure::integrity(error.to_string()) } else { Failure::usage(error.to_string()) }
}
