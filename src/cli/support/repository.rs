//! The flags of the commands that read an archive: the store, the cluster, the private keys and the restore point.
//!
//! Secrets come from the environment or from files, and are never printed. Reading a repository never creates its
//! directory.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use super::progress::Console;
use crate::backup::format::seal::Identities;
use crate::backup::restore::plan::RestorePoint;
use crate::backup::store::repository::Repository;
use crate::backup::store::{credentials, target};
use crate::cli::Failure;
use crate::config::{StoreOptions, secret_file};
use crate::recovery::{configured, replay};
use crate::types::units::parse_time;
use crate::types::{LogIndex, Revision, WallTime};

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
    pub(in crate::cli) identity: Vec<PathBuf>,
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
            options.extend(credentials::read(path).map_err(Failure::usage)?);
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
}

impl KeyArgs {
    /// The private keys of all files.
    pub(in crate::cli) fn identities(&self) -> Result<Identities, Failure> {
        Ok(replay::read_identities(&self.identity)?)
    }

    /// These files, or `default` if none was given.
    fn or_file(self, default: Option<PathBuf>) -> Self {
        if self.identity.is_empty() { Self { identity: default.into_iter().collect() } } else { self }
    }
}

/// The restore point. The default is the end of the archive.
#[derive(Debug, Clone, clap::Args)]
#[group(multiple = false)]
pub(in crate::cli) struct PointArgs {
    /// Restore the state at this revision
    #[arg(long, value_name = "REVISION")]
    to_revision: Option<u64>,
    /// Restore the state just before the first write proposed after this time, such as 2026-11-20T09:30:00Z
    #[arg(long, value_name = "TIME", value_parser = parse_time)]
    to_time: Option<WallTime>,
    /// Restore the state after this Raft log entry
    #[arg(long, value_name = "INDEX")]
    to_index: Option<u64>,
}

impl PointArgs {
    pub(in crate::cli) fn target(&self) -> RestorePoint {
        match (self.to_revision, self.to_time, self.to_index) {
            (Some(revision), ..) => RestorePoint::Revision(Revision::new(revision)),
            (_, Some(time), _) => RestorePoint::Time(time),
            (.., Some(index)) => RestorePoint::Index(LogIndex::new(index)),
            (None, None, None) => RestorePoint::Latest,
        }
    }
}

/// The flags, with the options, credentials and private key of the backup target at `url` in `config` as their
/// defaults.
pub(in crate::cli) fn with_configured_store(
    config: Option<&Path>,
    url: &str,
    store: &StoreArgs,
    keys: &KeyArgs,
) -> (StoreArgs, KeyArgs) {
    match config.and_then(|file| configured::store_at(file, url, &Console)) {
        Some(target) => (store.clone().with_defaults(target.options), keys.clone().or_file(target.identity_file)),
        None => (store.clone(), keys.clone()),
    }
}
