//! Resolves a `URL|NAME` argument to a repository.
//!
//! A URL or an absolute path needs no cluster. A name is looked up in the running cluster, which supplies the URL, its
//! own id, and the store options of a declared target. Credentials and private keys always come from this machine.

use serde_json::Value;

use crate::backup::format::layout::cluster_name;
use crate::backup::store::repository::Repository;
use crate::backup::store::target::{Options, folder_of};
use crate::cli::Failure;
use crate::cli::support::connect::Global;
use crate::cli::support::repository::{ClusterArg, KeyArgs, StoreArgs};
use crate::recovery::catalogues;
use crate::types::ClusterId;
use crate::wire::BackupInfo;

/// Name suffixes of the store options that choose a node's own credentials. They mean nothing on another machine.
const NODE_CREDENTIALS: [&str; 5] = ["_file", "_credentials", "service_account", "service_account_path", "role_arn"];

// An archive, and the private keys that decrypt it.
#[derive(Debug, clap::Args)]
pub(in crate::cli) struct ArchiveArgs {
    /// Repository URL (s3://, az://, gs:// or file:///), or the name of a backup target of the running cluster
    #[arg(value_name = "URL|NAME")]
    repository: String,
    #[command(flatten)]
    cluster: ClusterArg,
    #[command(flatten)]
    pub(super) keys: KeyArgs,
    #[command(flatten)]
    pub(super) store: StoreArgs,
}

impl ArchiveArgs {
    pub(super) async fn open(&self, global: &Global) -> Result<(Repository, ClusterId), Failure> {
        Location::resolve(global, &self.repository, &self.store).await?.open_archive(&self.cluster).await
    }
}

/// A repository, and how to reach it.
pub(super) struct Location {
    pub(super) url: String,
    pub(super) store: StoreArgs,
    /// The cluster in which the name was looked up; `None` for a URL.
    cluster: Option<ClusterId>,
}

/// Whether an argument is the name of a backup target, rather than a URL or a path.
pub(super) fn is_name(argument: &str) -> bool {
    !argument.is_empty() && !argument.starts_with('.') && !argument.contains(['/', ':', '\\'])
}

impl Location {
    pub(super) async fn resolve(global: &Global, argument: &str, store: &StoreArgs) -> Result<Self, Failure> {
        if !is_name(argument) {
            return Ok(Self { url: argument.to_owned(), store: store.clone(), cluster: None });
        }
        let hint = format!("the name '{argument}' is looked up in the running cluster; a repository's URL needs none");
        let lookup_failed = |error| Failure::from(error).with(&hint);
        let client = global.client()?;
        let targets = client.backups().await.map_err(lookup_failed)?.value.backups;
        let target = select(&targets, argument)?;
        let cluster = ClusterId::new(client.status().await.map_err(lookup_failed)?.value.cluster_id);
        if let Some(path) = folder_of(&target.url).filter(|path| !path.is_dir()) {
            return Err(Failure::usage(format!(
                "backup target {argument} is the directory {}, which this machine does not have; run the command on a \
                 node, or give the path at which that directory is mounted here",
                path.display()
            )));
        }
        let store = store.clone().with_defaults(declared_options(target));
        Ok(Self { url: target.url.clone(), store, cluster: Some(cluster) })
    }

    pub(super) fn open(&self) -> Result<Repository, Failure> {
        self.store.open(&self.url)
    }

    /// Opens the repository, and selects the cluster: the one in `--cluster`, else the running one, else the only one.
    pub(super) async fn open_archive(&self, wanted: &ClusterArg) -> Result<(Repository, ClusterId), Failure> {
        let repository = self.open()?;
        let running = self.cluster.map(cluster_name);
        let cluster = catalogues::select(&repository, wanted.id().or(running.as_deref())).await?;
        Ok((repository, cluster))
    }
}

/// The backup target with this name. If several have the name, the one in use takes precedence.
fn select<'a>(targets: &'a [BackupInfo], name: &str) -> Result<&'a BackupInfo, Failure> {
    let mut named: Vec<_> = targets.iter().filter(|target| target.name == name).collect();
    if named.iter().any(|target| target.idle.is_none()) {
        named.retain(|target| target.idle.is_none());
    }
    let problem = match named.as_slice() {
        [target] if !target.url.is_empty() => return Ok(target),
        [target] => format!("backup target {name} has no known URL ({})", target.idle.as_deref().unwrap_or_default()),
        [] if targets.is_empty() => format!("no backup target is named {name}, and the cluster has none"),
        [] => {
            let known: Vec<_> = targets.iter().map(|target| target.name.as_str()).collect();
            format!("no backup target is named {name} (known targets: {})", known.join(", "))
        }
        several => {
            let urls: Vec<_> = several.iter().map(|target| target.url.as_str()).collect();
            format!("the nodes use the name {name} for different stores ({})", urls.join(", "))
        }
    };
    Err(Failure::usage(format!("{problem}; a repository can also be given as a URL or an absolute path")))
}

/// The options of a declared target that also apply on this machine, such as its region and endpoint.
fn declared_options(target: &BackupInfo) -> Options {
    let options = target.declared.as_ref().and_then(|declared| declared.get("options")).and_then(Value::as_object);
    let texts = options.into_iter().flatten();
    let texts = texts.filter_map(|(name, value)| Some((name.to_ascii_lowercase(), value.as_str()?.to_owned())));
    texts.filter(|(name, _)| !NODE_CREDENTIALS.iter().any(|ending| name.ends_with(ending))).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::node::BackupTargetStatus;

    fn target(name: &str, url: &str, idle: Option<&str>) -> BackupInfo {
        let name = name.to_owned();
        let url = url.to_owned();
        let idle = idle.map(str::to_owned);
        BackupTargetStatus { name, url, idle, ..BackupTargetStatus::default() }.into()
    }

    #[test]
    fn urls_and_paths_are_not_backup_target_names() {
        assert!(is_name("main") && is_name("eu-west_1"));
        for other in ["s3://bucket", "file:///srv", "/srv", "srv/backup", ".", "s3:bucket", ""] {
            assert!(!is_name(other), "{other}");
        }
    }

    #[test]
    fn a_name_selects_one_target_or_is_an_error_that_lists_the_choices() {
        let targets = [
            target("main", "s3://shadowed", Some("shadowed")),
            target("main", "s3://main", None),
            target("old", "s3://old", Some("suspended")),
            target("twice", "s3://a", None),
            target("twice", "s3://b", None),
            target("newer", "", Some("format 2")),
        ];
        assert_eq!(select(&targets, "main").unwrap().url, "s3://main");
        assert_eq!(select(&targets, "old").unwrap().url, "s3://old");
        for (name, expected) in [("twice", "s3://a, s3://b"), ("newer", "format 2"), ("mian", "known targets: main")] {
            let error = select(&targets, name).unwrap_err().to_string();
            assert!(error.contains(expected), "{error}");
        }
    }

    #[test]
    fn flags_override_a_targets_store_options_and_node_credentials_are_not_inherited() {
        let options = json!({
            "aws_region": "eu-central-1",
            "endpoint": "http://127.0.0.1:9000",
            "web_identity_token_file": "/run/token",
        });
        let target = BackupInfo { declared: Some(json!({ "options": options })), ..target("main", "s3://b", None) };
        let flags = StoreArgs::new(vec!["aws_endpoint=http://127.0.0.1:9001".to_owned()], None);
        let merged = flags.with_defaults(declared_options(&target)).options().unwrap();
        let merged: Vec<_> = merged.iter().map(|(name, value)| (name.as_str(), value.as_str())).collect();
        assert_eq!(merged, [("aws_endpoint", "http://127.0.0.1:9001"), ("aws_region", "eu-central-1")]);
    }
}
