//! Shared by the commands that read an archive: opening the repository, choosing the cluster, keys, downloads and exit
//! codes.
//!
//! Secrets come from the environment or from files, and are never printed. Reading a repository never creates its
//! directory.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use indicatif::{ProgressBar, ProgressStyle};

use crate::backup::catalogue::{Catalogue, CatalogueError};
use crate::backup::layout::is_encrypted;
use crate::backup::marker::MarkerError;
use crate::backup::plan::{Plan, PlanError};
use crate::backup::repository::{Repository, StoreError};
use crate::backup::seal::Identities;
use crate::backup::stage::{Progress, Stage, StagedFiles};
use crate::backup::target;
use crate::backup::transfer::FetchError;
use crate::cli::Failure;
use crate::cli::failure::note;
use crate::cli::support::secret_file;
use crate::config::{StoreOptions, credentials};
use crate::node::RestoreError;
use crate::recovery::catalogues;
pub(in crate::cli) use crate::recovery::catalogues::ReadableArchive;
use crate::recovery::{self, Observer, ProgressCounter};
use crate::storage::growing_file::GrowingFile;
use crate::types::ClusterId;

/// The object store's options and credentials.
#[derive(Debug, Clone, Default, clap::Args)]
pub(in crate::cli) struct StoreArgs {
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
pub(in crate::cli) struct KeyArgs {
    /// File with a private key that decrypts the archive, as age-keygen writes it; can be repeated
    #[arg(long, value_name = "FILE")]
    identity: Vec<PathBuf>,
}

/// Selects one cluster of a repository.
#[derive(Debug, Clone, clap::Args)]
pub(in crate::cli) struct ClusterArg {
    /// Cluster id, if the repository holds several; 'quorate backup list' shows them
    #[arg(long, value_name = "ID")]
    cluster: Option<String>,
}

impl StoreArgs {
    /// The options of a second object store, such as the destination of `backup copy`, which has its own flags.
    pub(in crate::cli) fn new(store_option: Vec<String>, credentials_file: Option<PathBuf>) -> Self {
        Self { store_option, credentials_file, given: StoreOptions::default(), defaults: target::Options::new() }
    }

    /// Sets options in addition to those from flags.
    pub(in crate::cli) fn take(&mut self, given: StoreOptions) {
        self.given = given;
    }

    /// Sets the options that apply unless a flag or the credentials file overrides them.
    pub(in crate::cli) fn with_defaults(self, defaults: target::Options) -> Self {
        Self { defaults, ..self }
    }

    /// Opens the repository without writing anything or creating its directory.
    pub(in crate::cli) fn open(&self, url: &str) -> Result<Repository, Failure> {
        if let Some(path) = target::folder_of(url).filter(|path| !path.is_dir()) {
            let path = path.display();
            return Err(Failure::usage(format!("{path} is not a directory, so it can't be a repository")));
        }
        self.open_or_make(url)
    }

    /// Like [`Self::open`], but creates a missing directory.
    pub(in crate::cli) fn open_or_make(&self, url: &str) -> Result<Repository, Failure> {
        target::open(url, &self.options()?).map_err(|error| Failure::usage(error.to_string()))
    }

    /// The options from all sources, merged.
    pub(in crate::cli) fn options(&self) -> Result<BTreeMap<String, String>, Failure> {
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
    pub(in crate::cli) fn id(&self) -> Option<&str> {
        self.cluster.as_deref()
    }

    /// This argument, or `default` if it was not given.
    pub(in crate::cli) fn or(&self, default: Option<String>) -> Self {
        Self { cluster: self.cluster.clone().or(default) }
    }
}

impl KeyArgs {
    /// These files, or `default` if none was given.
    pub(super) fn or_file(self, default: Option<PathBuf>) -> Self {
        if self.identity.is_empty() { Self { identity: default.into_iter().collect() } } else { self }
    }

    /// The private keys of all files.
    pub(in crate::cli) fn identities(&self) -> Result<Identities, Failure> {
        let mut all = Identities::default();
        for path in &self.identity {
            secret_file::require("--identity", Some(path))?;
            all.add(Identities::from_file(path).map_err(|error| Failure::usage(error.to_string()))?);
        }
        Ok(all)
    }

    /// The private keys. Fails if the plan has encrypted objects and no key was given.
    pub(in crate::cli) fn for_plan(&self, plan: &Plan) -> Result<Identities, Failure> {
        let identities = self.identities()?;
        if identities.is_empty() && plan.objects().any(|object| is_encrypted(&object.name)) {
            return Err(Failure::usage(
                "the archive is encrypted, and no private key was given; give a key file with --identity",
            ));
        }
        Ok(identities)
    }
}

/// A cluster and its archive, or the reason why that can't be read.
pub(in crate::cli) type ClusterArchive = (ClusterId, Result<ReadableArchive, Failure>);

/// The repository's archives: the unreadable ones first, then the others by their last write, oldest first.
pub(in crate::cli) async fn catalogues(repository: &Repository) -> Result<Vec<ClusterArchive>, Failure> {
    let all = catalogues::read_all(repository).await?;
    Ok(all.into_iter().map(|(cluster, read)| (cluster, read.map_err(Failure::from))).collect())
}

pub(in crate::cli) async fn read(repository: &Repository, cluster: ClusterId) -> Result<Catalogue, Failure> {
    Ok(catalogues::read(repository, cluster).await?)
}

/// Like [`read`], but stops at a missing manifest.
pub(in crate::cli) async fn read_to_gap(
    repository: &Repository,
    cluster: ClusterId,
) -> Result<ReadableArchive, Failure> {
    Ok(catalogues::read_to_gap(repository, cluster).await?)
}

/// The catalogue to restore the selected cluster from.
pub(in crate::cli) async fn catalogue(
    repository: &Repository,
    wanted: &ClusterArg,
    has_point: bool,
) -> Result<Catalogue, Failure> {
    let archive = read_to_gap(repository, cluster(repository, wanted).await?).await?;
    archive.check_gap(repository, has_point, &Console)?;
    Ok(archive.catalogue)
}

/// The cluster that `--cluster` names, or else the repository's only cluster.
pub(in crate::cli) async fn cluster(repository: &Repository, wanted: &ClusterArg) -> Result<ClusterId, Failure> {
    Ok(catalogues::select(repository, wanted.id()).await?)
}

pub(in crate::cli) fn store(repository: &Repository, error: &StoreError) -> Failure {
    recovery::store_failure(repository, error).into()
}

pub(in crate::cli) fn marker_failure(repository: &Repository, error: &MarkerError) -> Failure {
    recovery::marker_failure(repository, error).into()
}

/// `what` is put before the error's text.
pub(in crate::cli) fn catalogue_failure(repository: &Repository, what: &str, error: &CatalogueError) -> Failure {
    recovery::catalogue_failure(repository, what, error).into()
}

pub(in crate::cli) fn plan_failure(error: &PlanError) -> Failure {
    Failure::usage(error.to_string())
}

pub(in crate::cli) fn fetch_failure(repository: &Repository, error: &FetchError) -> Failure {
    recovery::fetch_failure(repository, error).into()
}

/// Shows the warnings and the progress of a recovery on standard error.
pub(in crate::cli) struct Console;

impl Observer for Console {
    fn note(&self, text: &str) {
        note(text);
    }

    fn progress(&self, what: &'static str, bytes: u64) -> ProgressCounter {
        // Dropping the bar clears it.
        let bar = bytes_bar(what, bytes);
        Box::new(move |done| bar.inc(done))
    }
}

/// A progress bar that counts bytes. It is hidden unless standard error is a terminal.
pub(in crate::cli) fn bytes_bar(what: &'static str, bytes: u64) -> ProgressBar {
    let bar = ProgressBar::new(bytes);
    // An invalid template only affects the bar's appearance.
    if let Ok(style) =
        ProgressStyle::with_template("{msg:9} {bar:30} {bytes:>11} of {total_bytes:11} {bytes_per_sec:>13} {eta:>5}")
    {
        bar.set_style(style);
    }
    crate::cli::terminal::set_status(&bar, what);
    bar
}

/// Downloads the objects of a plan into `folder`, with a progress bar.
pub(in crate::cli) async fn fetch(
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
    let failed = |error| recovery::stage_failure(repository, &error);
    let bar = bytes_bar("fetching", plan.bytes());
    let stage = Stage::open(folder).map_err(failed)?;
    let seen = |progress: Progress| bar.inc(progress.bytes());
    let staged = stage.fill_and_share(repository, plan, identities, snapshot, seen).await.map_err(failed)?;
    bar.finish_and_clear();
    Ok(staged)
}

pub(in crate::cli) fn restore_failure(error: RestoreError) -> Failure {
    recovery::Error::from(error).into()
}
