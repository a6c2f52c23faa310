//! Opens and reads the old cluster's object stores, in bounded time.

use std::time::Duration;

use crate::backup::format::catalogue::{Catalogue, CatalogueError};
use crate::backup::format::marker::MarkerError;
use crate::backup::store::repository::{Repository, StoreError};
use crate::backup::store::target::{self, Options};
use crate::node::ArchiveLocation;
use crate::recovery::error::Error;
use crate::types::ClusterId;

/// How long a store may take for its first responses.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(15);

/// How long a store that responds may take to return an archive's manifests.
pub(super) const READ_TIMEOUT: Duration = Duration::from_mins(2);

/// Why a store's contents can't be read.
#[derive(Debug, Clone)]
pub(crate) struct ReadFailure {
    pub(crate) reason: String,
    /// Whether the store denies access or has corrupt contents, as opposed to being unreachable or gone.
    pub(in crate::recovery) is_reachable: bool,
}

/// A known archive that may have writes that a recovery would not take.
#[derive(Debug, Clone)]
pub(in crate::recovery) struct MissedArchive {
    pub(in crate::recovery) name: String,
    pub(in crate::recovery) failure: ReadFailure,
}

impl MissedArchive {
    pub(in crate::recovery) fn refusal(&self) -> Error {
        let Self { name, failure: ReadFailure { reason, is_reachable } } = self;
        let way_out =
            format!("To continue without it, and lose the writes that only it has, give --ignore-archive {name}");
        match is_reachable {
            true => Error::usage(format!(
                "archive {name} is reachable, but can't be read: {reason}; nothing was changed. If access is denied, \
                 check the credentials. If it is corrupt, see 'quorate backup verify'. {way_out}"
            )),
            false => Error::refused(format!(
                "archive {name} may have newer writes, but can't be used: {reason}; nothing was changed. {way_out}"
            )),
        }
    }
}

impl From<String> for ReadFailure {
    fn from(reason: String) -> Self {
        Self { reason, is_reachable: false }
    }
}

impl From<StoreError> for ReadFailure {
    fn from(error: StoreError) -> Self {
        let is_reachable =
            !matches!(error, StoreError::Failed { .. } | StoreError::Cold { .. } | StoreError::NoBucket { .. });
        Self { reason: error.to_string(), is_reachable }
    }
}

impl From<MarkerError> for ReadFailure {
    fn from(error: MarkerError) -> Self {
        match error {
            MarkerError::Store(error) => error.into(),
            MarkerError::Empty { .. } | MarkerError::Foreign { .. } => error.to_string().into(),
            MarkerError::Newer { .. } | MarkerError::Damaged { .. } => {
                Self { reason: error.to_string(), is_reachable: true }
            }
        }
    }
}

fn has_option(url: &str, name: &str) -> bool {
    target::check_options(url, &Options::from([(name.to_owned(), String::new())])).is_ok()
}

/// Checks the store options of the command line. Each applies to the stores that have it.
pub(crate) fn check_options(options: Options) -> Result<Options, Error> {
    let is_known = |name: &str| ["s3://bucket", "az://bucket", "gs://bucket"].iter().any(|url| has_option(url, name));
    match options.keys().find(|name| !is_known(name)) {
        Some(name) => Err(Error::usage(format!("no store has the option \"{name}\"; see docs/operate/backups.md"))),
        None => Ok(options),
    }
}

/// Opens a store. `options` override the location's own.
async fn open(location: ArchiveLocation, mut options: Options) -> Result<Repository, ReadFailure> {
    options.retain(|name, _| has_option(&location.url, name));
    let mut work = move || -> Result<Repository, ReadFailure> {
        if let Some(Err(error)) = target::folder_of(&location.url).map(std::fs::read_dir)
            && error.kind() == std::io::ErrorKind::PermissionDenied
        {
            return Err(ReadFailure { reason: format!("{}: {error}", location.url), is_reachable: true });
        }
        match location.credentials().resolve() {
            Ok(credentials) => target::add_default_options(&mut options, &credentials),
            Err(error) if options.is_empty() => return Err(error.into()),
            // The command line may supply what this machine lacks.
            Err(_) => {}
        }
        target::add_default_options(&mut options, &location.options);
        Ok(target::open_existing(&location.url, &options).map_err(|error| error.to_string())?)
    };
    // Not on the blocking pool, where a hanging mount would keep the process from exiting.
    let (sender, opened) = tokio::sync::oneshot::channel();
    std::thread::spawn(move || drop(sender.send(work())));
    opened.await.map_err(|error| error.to_string())?
}

/// Opens a store, and makes its first requests. If they fail with the command line's `options`, which may be meant for
/// another store, it tries the location's own settings.
pub(in crate::recovery) async fn connect<T>(
    location: &ArchiveLocation,
    options: &Options,
    read: impl AsyncFn(&Repository) -> Result<T, ReadFailure>,
) -> Result<(Repository, T), ReadFailure> {
    let attempt = async |options| {
        let repository = open(location.clone(), options).await?;
        let value = read(&repository).await?;
        Ok((repository, value))
    };
    let first = within(CONNECT_TIMEOUT, attempt(options.clone())).await;
    let has_own =
        !location.options.is_empty() || location.credentials_file.is_some() || !location.credentials_env.is_empty();
    if first.is_ok() || options.is_empty() || !has_own {
        return first;
    }
    within(CONNECT_TIMEOUT, attempt(Options::new())).await.or(first)
}

pub(super) async fn read_catalogue(repository: &Repository, cluster: ClusterId) -> Result<Catalogue, ReadFailure> {
    let failure = |error| match error {
        CatalogueError::Store(error) => error.into(),
        other => ReadFailure { reason: other.to_string(), is_reachable: true },
    };
    within(READ_TIMEOUT, async { Catalogue::read(repository, cluster).await.map_err(failure) }).await
}

pub(super) async fn within<T>(
    limit: Duration,
    work: impl Future<Output = Result<T, ReadFailure>>,
) -> Result<T, ReadFailure> {
    let result = tokio::time::timeout(limit, work).await;
    result.map_err(|_| format!("the store did not respond within {} s", limit.as_secs()))?
}
