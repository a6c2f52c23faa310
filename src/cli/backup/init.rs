//! `backup init`: gives a directory a new id, which the cluster accepts in place of the recorded one.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::time::Duration;

use serde_json::json;

use super::location::Location;
use crate::backup::address::normal;
use crate::backup::layout::REPOSITORY;
use crate::backup::repository::directory::{DirectoryId, ID_FILE};
use crate::backup::target::{folder_of, redacted};
use crate::backup::{marker, probe};
use crate::cli::Failure;
use crate::cli::output::Format;
use crate::cli::recovery::archive::StoreArgs;
use crate::cli::support::connect::Global;
use crate::wire::BackupInfo;
use crate::{clock, host};

/// How long the members have to accept the directory, and how often that is checked.
const ARCHIVER_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// How the status of a target begins, if a restored or recovered cluster has inherited it.
const SUSPENDED: &str = "archiving is suspended";

/// Let the nodes archive again to a directory that has lost its repository
///
/// The nodes write only to the directory that the cluster has archived to before, because an empty one may be a mount
/// point without its disk. If the archive is lost, or was deleted or replaced by a copy on purpose, run this command on
/// a machine where the disk is mounted. It deletes no object, and waits until a member archives there. If the target is
/// suspended after a restore or recovery, it does not wait: run 'quorate backup set NAME' next.
///
/// It refuses while a member still archives to that target. The cluster must see the directory within five minutes. A
/// new directory needs no such command, and neither does a bucket.
#[derive(Debug, clap::Args)]
#[command(after_help = "Example:\n  quorate backup init /srv/backup")]
pub(in crate::cli) struct Init {
    /// The directory, as an absolute path or a file:/// URL, or the name of a backup target of the running cluster
    #[arg(value_name = "DIR|NAME")]
    directory: String,
    /// Do not ask the cluster; the members that see another directory at that path stop using it
    #[arg(long)]
    force: bool,
}

impl Init {
    pub(in crate::cli) async fn run(self, global: &Global) -> Result<(), Failure> {
        let location = Location::resolve(global, &self.directory, &StoreArgs::default()).await?;
        let Some(path) = folder_of(&location.url) else {
            let advice =
                if location.url.contains("://") { "a bucket needs no such command" } else { "begin it with /" };
            let url = redacted(&location.url);
            return Err(Failure::usage(format!("{url} is not the absolute path of a directory; {advice}")));
        };
        let repository = location.open()?;
        let suspended = if self.force { None } else { check_unused(global, &location.url).await? };
        let failed = |error: &dyn std::fmt::Display| Failure::refused(error.to_string());
        let had_marker = marker::is_present(&repository).await.map_err(|error| failed(&error))?;
        probe::probe(&repository).await.map_err(|error| failed(&error))?;
        write_id(&path, had_marker).map_err(|error| failed(&format!("can't write to {}: {error}", path.display())))?;
        if !self.force && suspended.is_none() {
            wait_for_archiver(global, &location.url).await?;
        }
        let next_command = suspended.map(|name| format!("quorate backup set {name}"));
        let advice = match &next_command {
            Some(command) => format!("archiving is suspended, so resume it within five minutes:\n  {command}"),
            None => "check 'quorate backup status'".to_owned(),
        };
        let mut out = global.out();
        match out.format {
            Format::Json => out.json(&json!({ "url": repository.url(), "next_command": next_command }))?,
            Format::Text => out.text(&format!("initialized {}; {advice}\n", path.display()))?,
        }
        out.finish()
    }
}

/// The backup targets with this URL. Fails if there is none.
async fn targets_at(global: &Global, url: &str) -> Result<Vec<BackupInfo>, Failure> {
    let mut targets = global.client()?.backups().await?.value.backups;
    targets.retain(|target| normal(&target.url) == normal(url));
    if targets.is_empty() {
        let advice = "'quorate backup status' lists them";
        return Err(Failure::usage(format!("{url} is not the URL of a backup target of this cluster; {advice}")));
    }
    Ok(targets)
}

/// Fails if a node archives to the URL. Returns the target's name if no node will, until that target is resumed.
async fn check_unused(global: &Global, url: &str) -> Result<Option<String>, Failure> {
    let targets = targets_at(global, url).await.map_err(|failure| failure.with("--force skips this check"))?;
    if let Some(node) = targets.iter().find_map(|target| target.active) {
        return Err(Failure::refused(format!(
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

async fn wait_for_archiver(global: &Global, url: &str) -> Result<(), Failure> {
    let deadline = clock::now() + ARCHIVER_TIMEOUT;
    while clock::now() < deadline {
        if targets_at(global, url).await.is_ok_and(|targets| targets.iter().any(|target| target.active.is_some())) {
            return Ok(());
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Err(Failure::unavailable(format!(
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
