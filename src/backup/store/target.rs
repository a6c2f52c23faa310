//! Opens the object store that a backup target URL names.
//!
//! Supports `s3://bucket/prefix`, `az://container/prefix`, `gs://bucket/prefix` and `file:///folder`. Secrets never
//! appear in errors or in [`Repository::url`].

use std::collections::BTreeMap;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::PathBuf;
use std::sync::Arc;

use object_store::ObjectStore;
use object_store::local::LocalFileSystem;
use object_store::path::Path;
use url::Url;

pub use super::address::redacted;
use super::bucket::{self, Cloud};
use super::repository::Repository;
use super::{address, text_file};
use crate::tls;

/// A larger `ca_bundle` is not compared for changes.
const CA_BUNDLE_BYTES_MAX: u64 = 4 * 1024 * 1024;

/// Maps the URL of a backup target to an object store.
#[derive(Debug, Clone, Default)]
pub enum StoreProvider {
    /// Opens the store that the URL names.
    #[default]
    ByUrl,
    /// Uses this store for every URL, in tests and simulations.
    Given(Arc<dyn ObjectStore>),
}

/// Compares stores by identity.
impl PartialEq for StoreProvider {
    fn eq(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::ByUrl, Self::ByUrl) => true,
            (Self::Given(one), Self::Given(other)) => Arc::ptr_eq(one, other),
            _ => false,
        }
    }
}

impl Eq for StoreProvider {}

impl StoreProvider {
    /// As [`open_existing`].
    ///
    /// # Errors
    /// [`TargetError`].
    pub(crate) fn open_existing(&self, url: &str, options: &Options) -> Result<Repository, TargetError> {
        match self {
            Self::ByUrl => open_existing(url, options),
            Self::Given(store) => Ok(Repository::new(Arc::clone(store), Path::default(), &redacted(url))),
        }
    }
}

/// Store options other than the URL, under the cloud's names for them (`aws_region`, `endpoint`, …).
pub type Options = BTreeMap<String, String>;

/// Why a backup target can't be opened.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum TargetError {
    /// Not a URL of a store.
    #[error(
        "\"{url}\" is not a valid backup target ({why}); use one of s3://BUCKET/PREFIX, az://CONTAINER/PREFIX, \
         gs://BUCKET/PREFIX, file:///FOLDER and /FOLDER"
    )]
    Url {
        /// The rejected URL, without secrets.
        url: String,
        /// What is wrong with it.
        why: String,
    },
    /// An option that this store does not have.
    #[error("the store of {url} has no option \"{option}\"; see docs/operate/backups.md for the common ones")]
    Option {
        /// The URL of the backup target.
        url: String,
        /// The option's name.
        option: String,
    },
    /// The store can't be set up: a bucket without a name, credentials that can't be read.
    #[error("the store of {url} can't be set up: {why}")]
    Setup {
        /// The URL of the backup target.
        url: String,
        /// The underlying error.
        why: String,
    },
}

/// Checks that a URL is a valid backup target, without contacting the store.
///
/// # Errors
/// [`TargetError::Url`].
pub fn check(url: &str) -> Result<(), TargetError> {
    address::parse(url).map(drop)
}

/// Checks that the URL's store supports these options. A directory supports none.
///
/// # Errors
/// [`TargetError::Option`] for the first unknown option, or [`TargetError::Url`].
pub fn check_options(url: &str, options: &Options) -> Result<(), TargetError> {
    let cloud = Cloud::of(address::parse(url)?.scheme());
    match options.keys().find(|name| cloud.is_none_or(|cloud| cloud.option(name).is_none())) {
        None => Ok(()),
        Some(option) => Err(TargetError::Option { url: redacted(url), option: option.clone() }),
    }
}

/// Like [`check_options`], for options that the environment will not complete. An invalid URL is not reported.
pub(crate) fn check_complete(url: &str, options: &Options) -> Result<(), String> {
    cloud_of(url).map_or(Ok(()), |cloud| cloud.check_complete(options))
}

/// All that [`open`] would now take from `options`, the environment, and files of credentials and certificates. `None`
/// for a directory, and if something can't be read.
pub(crate) fn current_settings(url: &str, options: &Options) -> Option<Options> {
    let mut settings = cloud_of(url)?.settings(options).ok()?;
    if let Some(bundle) = settings.get_mut(bucket::CA_BUNDLE) {
        *bundle = text_file::read(bundle.as_ref(), CA_BUNDLE_BYTES_MAX).unwrap_or_default();
    }
    Some(settings)
}

fn cloud_of(url: &str) -> Option<Cloud> {
    Cloud::of(address::parse(url).ok()?.scheme())
}

/// The directory of a `file://` URL; `None` for other URLs.
#[must_use]
pub fn folder_of(url: &str) -> Option<PathBuf> {
    address::parse(url).ok().filter(|url| url.scheme() == "file")?.to_file_path().ok()
}

/// Opens the store at a URL. Reads and writes no object, but creates the directory of a `file://` URL.
///
/// # Errors
/// [`TargetError`].
pub fn open(url: &str, options: &Options) -> Result<Repository, TargetError> {
    open_or_make(url, options, true)
}

/// Like [`open`], but the directory of a `file://` URL must exist.
///
/// # Errors
/// [`TargetError`].
pub fn open_existing(url: &str, options: &Options) -> Result<Repository, TargetError> {
    open_or_make(url, options, false)
}

fn open_or_make(url: &str, options: &Options, make: bool) -> Result<Repository, TargetError> {
    tls::install();
    let shown = redacted(url);
    let wrong = |why: &str| TargetError::Url { url: shown.clone(), why: why.to_owned() };
    let parsed = address::parse(url)?;
    check_options(url, options)?;
    let below = |path: &str| Path::from_url_path(path).map_err(|error| wrong(&error.to_string()));
    let host = || parsed.host_str().filter(|host| !host.is_empty()).ok_or_else(|| wrong("no bucket is named"));
    let (store, prefix): (Arc<dyn ObjectStore>, Path) = match (parsed.scheme(), Cloud::of(parsed.scheme())) {
        (_, Some(cloud)) => {
            let setup = |why| TargetError::Setup { url: shown.clone(), why };
            (cloud.open(host()?, options).map_err(setup)?, below(parsed.path())?)
        }
        ("file", None) => (Arc::new(folder(&parsed, &shown, make)?), Path::default()),
        _ => return Err(wrong("the URL scheme is not supported")),
    };
    Ok(Repository::new(store, prefix, &shown))
}

fn folder(url: &Url, shown: &str, make: bool) -> Result<LocalFileSystem, TargetError> {
    let setup = |why: String| TargetError::Setup { url: shown.to_owned(), why };
    let path = url.to_file_path().map_err(|()| setup("the path is not absolute".into()))?;
    if make {
        std::fs::DirBuilder::new()
            .mode(0o700)
            .recursive(true)
            .create(&path)
            .map_err(|error| setup(error.to_string()))?;
    }
    if !path.is_dir() {
        // If the disk is not mounted, creating the directory would put the archive on the parent file system.
        return Err(setup("there is no such folder; is its disk mounted? If so, make the folder".into()));
    }
    let store = LocalFileSystem::new_with_prefix(&path).map_err(|error| setup(error.to_string()))?;
    Ok(store.with_fsync(true))
}

/// Adds each default whose option is not set under any of its names, and is not superseded by another option.
pub(crate) fn add_default_options(options: &mut Options, defaults: &Options) {
    let given = options.clone();
    for (name, value) in defaults {
        let is_set = options.keys().any(|set| bucket::is_same_option(set, name));
        if !is_set && !bucket::is_superseded(name, defaults, &given) {
            options.insert(name.clone(), value.clone());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn refused(url: &str, options: &[(&str, &str)]) -> TargetError {
        let options = options.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect();
        open(url, &options).unwrap_err()
    }

    #[test]
    fn an_invalid_target_is_rejected_with_the_supported_forms() {
        for url in ["backup", "./backup", "http://host/x", "s3:///prefix", "sftp://host/x", "s3://b/p?key=hunter2"] {
            let error = refused(url, &[]);
            assert!(matches!(error, TargetError::Url { .. }) && error.to_string().contains("s3://BUCKET"), "{error}");
        }
        let options = [("aws_region", "x")];
        assert!(matches!(refused("s3://bucket/x", &[("regoin", "x")]), TargetError::Option { .. }));
        assert!(matches!(refused("file:///tmp", &options), TargetError::Option { .. }));
        assert!(matches!(refused("gs://bucket/x", &options), TargetError::Option { .. }));
    }

    #[test]
    fn credentials_in_a_url_are_refused_and_not_shown() {
        for url in [
            "s3://me:hunter2@bucket/x",
            "s3://bucket/x?secret=hunter2",
            "nonsense me:hunter2@x?hunter2",
            "me:hunter2@bucket",
            "s3://me:hunter2?x@bucket",
        ] {
            let text = refused(url, &[]).to_string();
            assert!(!text.contains("hunter2"), "{text}");
        }
    }

    #[test]
    fn open_creates_the_directory_and_open_existing_requires_it() {
        let folder = tempfile::tempdir().unwrap();
        let url = format!("file://{}", folder.path().join("a/b").display());
        let error = open_existing(&url, &Options::new()).unwrap_err();
        assert!(matches!(error, TargetError::Setup { .. }), "{error}");
        open(&url, &Options::new()).unwrap();
        assert_eq!(open_existing(&url, &Options::new()).unwrap().url(), url);
        assert_eq!(std::os::unix::fs::MetadataExt::mode(&folder.path().join("a/b").metadata().unwrap()) & 0o777, 0o700);
    }

    #[test]
    fn opening_a_bucket_sends_no_request() {
        let options = [
            ("aws_region", "eu-central-1"),
            ("aws_endpoint", "http://127.0.0.1:9"),
            ("aws_access_key_id", "me"),
            ("aws_secret_access_key", "hunter2"),
        ];
        let options = options.map(|(key, value)| (key.to_owned(), value.to_owned())).into();
        assert_eq!(open("s3://bucket/some/prefix", &options).unwrap().url(), "s3://bucket/some/prefix");
    }
}
