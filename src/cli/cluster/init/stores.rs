//! The object stores of a cluster from `init`: checks of their URLs and credentials, and what the nodes allow for them.

use std::collections::BTreeSet;
use std::path::Path;

use super::cluster::Cluster;
use super::files::{self, CREDENTIALS, WITNESS_CREDENTIALS, installed, usage};
use super::node;
use crate::backup::store::{address, credentials, target};
use crate::cli::Failure;
use crate::config::{BackupBlock, secret_file};

/// The options that name a store's server, without the prefix of a cloud.
const ENDPOINT_OPTIONS: [&str; 4] = ["endpoint", "endpoint_url", "endpoint_url_s3", "base_url"];

/// The store of a witness.
pub(super) struct Witness<'a> {
    pub(super) url: &'a str,
    /// Its own credentials; otherwise it gets those of the backup.
    pub(super) credentials: Option<&'a Path>,
}

impl Witness<'_> {
    /// Checks the topology, the URL and the credentials. Returns a warning if those expire.
    pub(super) fn check(&self, cluster: &Cluster) -> Result<Option<String>, Failure> {
        node::check_two_sites(&cluster.nodes())?;
        target::check(self.url).map_err(|error| usage(format!("--witness: {error}")))?;
        if backups(cluster)?.iter().any(|block| address::normal(&block.url) == address::normal(self.url)) {
            return Err(usage("--witness is the URL of a backup target; give the witness a prefix of its own"));
        }
        self.credentials.map_or(Ok(None), |file| check_credentials("--witness-credentials-file", file, self.url))
    }

    pub(super) fn save_credentials(&self, cluster: &Cluster) -> Result<(), Failure> {
        self.credentials.map_or(Ok(()), |file| files::write(&cluster.file(WITNESS_CREDENTIALS), files::read(file)?))
    }

    /// The path of its credentials on the nodes.
    pub(super) fn installed_credentials(&self, cluster: &Cluster) -> Option<String> {
        if self.credentials.is_some() {
            return Some(installed(WITNESS_CREDENTIALS));
        }
        let options = credentials::read(&cluster.file(CREDENTIALS)).ok()?;
        let scheme = |url: &str| address::parse(url).ok().map(|url| url.scheme().to_owned());
        let is_same_cloud = backups(cluster).ok()?.iter().any(|block| scheme(&block.url) == scheme(self.url));
        (is_same_cloud && target::check_options(self.url, &options).is_ok()).then(|| installed(CREDENTIALS))
    }
}

fn backups(cluster: &Cluster) -> Result<Vec<BackupBlock>, Failure> {
    Ok(cluster.common.settings()?.backup.unwrap_or_default())
}

/// Checks a file of credentials for the store at `url`. Returns a warning if they expire.
pub(super) fn check_credentials(flag: &str, file: &Path, url: &str) -> Result<Option<String>, Failure> {
    secret_file::require(flag, Some(file))?;
    if !file.is_file() {
        return Err(usage(format!("{flag} {} must be a regular file", file.display())));
    }
    let content = credentials::read_file(file).map_err(usage)?;
    let invalid = |why: String| usage(format!("{flag} {}: {why}", file.display()));
    target::check(url).map_err(usage)?;
    target::check_complete(url, &content.options).map_err(invalid)?;
    target::check_options(url, &content.options).map_err(|error| invalid(error.to_string()))?;
    Ok(content.expiry_warning)
}

/// Checks the operator's copy of the credentials against the backup targets that use it.
pub(super) fn check_saved_credentials(cluster: &Cluster) -> Result<(), Failure> {
    let file = cluster.file(CREDENTIALS);
    let on_node = installed(CREDENTIALS);
    for block in backups(cluster)?.iter().filter(|block| block.credentials_file.as_deref() == Some(Path::new(&on_node)))
    {
        let options = credentials::read(&file).map_err(usage)?;
        target::check_options(&block.url, &options).map_err(|error| usage(format!("{}: {error}", file.display())))?;
    }
    Ok(())
}

/// Fails if a standby's backup target overlaps with one of its primary.
pub(super) fn check_apart(url: &str, primary: &Cluster) -> Result<(), Failure> {
    let folder = |url: &str| address::normal(url) + "/";
    for block in backups(primary)? {
        if folder(url).starts_with(&folder(&block.url)) || folder(&block.url).starts_with(&folder(url)) {
            return Err(usage(format!(
                "--backup overlaps with the backup target {} of {}; give the standby a prefix of its own",
                block.name, primary.name
            )));
        }
    }
    Ok(())
}

/// The nodes' `backup_declare_allow`. It has both files of credentials even if they don't exist, so that adding one
/// needs no restart.
pub(super) fn allow_list(cluster: &Cluster) -> Result<BTreeSet<String>, Failure> {
    let mut entries = BTreeSet::from_iter(cluster.common.settings()?.backup_declare_allow.unwrap_or_default());
    entries.extend([CREDENTIALS, WITNESS_CREDENTIALS].map(|name| format!("credentials_file={}", installed(name))));
    let file = cluster.file(CREDENTIALS);
    if file.exists() {
        for (option, value) in credentials::read(&file).map_err(usage)? {
            let name = ["aws_", "azure_", "google_"].into_iter().find_map(|cloud| option.strip_prefix(cloud));
            let name = name.unwrap_or(option.as_str());
            // No declaration can have a URL with credentials or a query.
            if ENDPOINT_OPTIONS.contains(&name) && !value.contains(['@', '?']) {
                entries.extend([name, "endpoint"].map(|name| format!("options.{name}={value}")));
            }
        }
    }
    Ok(entries)
}
