//! `quorate backup init`: gives a directory a new id, which the cluster accepts in place of the recorded one.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::time::Duration;

use super::error::Error;
use crate::backup::format::layout::REPOSITORY;
use crate::backup::format::marker;
use crate::backup::store::address::normal;
use crate::backup::store::probe;
use crate::backup::store::repository::Repository;
use crate::backup::store::repository::directory::{DirectoryId, ID_FILE};
use crate::client::Client;
use crate::wire::BackupInfo;
use crate::{clock, host};

/// How long the members have to accept the directory, and how often that is checked.
const ARCHIVER_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// How the status of a target begins, if a restored or recovered cluster has inherited it.
const SUSPENDED: &str = "archiving is suspended";

/// The advice if the cluster can't be asked.
pub(crate) const FORCE_HINT: &str = "--force skips this check";

/// Initializes the repository at `url`, which is the directory `path`. With a `client`, it checks first that no node
/// archives there, and waits afterwards until one does. Returns the target's name if it must be resumed first.
pub(crate) async fn initialize(
    repository: &Repository,
    url: &str,
    path: &Path,
    client: Option<&Client>,
) -> Result<Option<String>, Error> {
    let suspended = match client {
        Some(client) => check_unused(client, url).await?,
        None => None,
    };
    let failed = |error: &dyn std::fmt::Display| Error::refused(error.to_string());
    let had_marker = marker::is_present(repository).await.map_err(|error| failed(&error))?;
    probe::probe(repository).await.map_err(|error| failed(&error))?;
    write_id(path, had_marker).map_err(|error| failed(&format!("can't write to {}: {error}", path.display())))?;
    if let Some(client) = client.filter(|_| suspended.is_none()) {
        wait_for_archiver(client, url).await?;
    }
    Ok(suspended)
}

/// The backup targets with this URL. Fails if there is none.
async fn targets_at(client: &Client, url: &str) -> Result<Vec<BackupInfo>, Error> {
    let mut targets = client.backups().await?.value.backups;
    targets.retain(|target| normal(&target.url) == normal(url));
    if targets.is_empty() {
        let advice = "'quorate backup status' lists them";
        return Err(Error::usage(format!("{url} is not the URL of a backup target of this cluster; {advice}")));
    }
    Ok(targets)
}

/// Fails if a node archives to the URL. Returns the target's name if no node will, until that target is resumed.
async fn check_unused(client: &Client, url: &str) -> Result<Option<String>, Error> {
    let targets = targets_at(client, url).await.map_err(|error| error.with(FORCE_HINT))?;
    if let Some(node) = targets.iter().find_map(|target| target.active) {
        return Err(Error::refused(format!(
            "node {node} still archives to {url}, so nothing was changed; mount its disk on the members that have an \
             alarm. If that node has the wrong disk, give --force"
        )));
    }
    if targets.iter().any(|target| target.idle.is_none()) {
        return Ok(None);
    }
    let is_suspended = |target: &BackupInfo| target.idle.as_ref().is_some_and(|reason| reason.starts_with(SUSPENDED));
    Ok(targets.into_iter().find(is_suspended).map(|target| target.name))
}

async fn wait_for_archiver(client: &Client, url: &str) -> Result<(), Error> {
    let deadline = clock::now() + ARCHIVER_TIMEOUT;
    while clock::now() < deadline {
        if targets_at(client, url).await.is_ok_and(|targets| targets.iter().any(|target| target.active.is_some())) {
            return Ok(());
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Err(Error::unavailable(format!(
        "{url} was initialized, but no member archives to it yet; check 'quorate backup status', that this machine has \
         the members' disk mounted there, and that its clock is right"
    )))
}

/// The new files get mode 0644: they hold no data, and the nodes may run as another user.
fn write_id(directory: &Path, had_marker: bool) -> std::io::Result<()> {
    let share = |name: &str| fs::set_permissions(directory.join(name), Permissions::from_mode(0o644));
    if !had_marker {
        share(REPOSITORY)?;
    }
    host::replace_file(directory, ID_FILE, &DirectoryId::replacement().encode())?;
    share(ID_FILE)
}
