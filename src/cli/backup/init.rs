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
use crate::cli::archive::StoreArgs;
use crate::cli::connect::Global;
use crate::cli::output::Format;
use crate::{clock, host};

/// How long the members have to accept the directory, and how often that is checked.
const ARCHIVER_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Let the nodes archive again to a directory that has lost its repository
///
/// The nodes write only to the directory that the cluster has archived to before, because an empty one may be a mount
/// point without its disk. If the archive is lost, or was deleted or replaced by a copy on purpose, run this command on
/// a machine where the disk is mounted. It deletes no object, and waits until a member archives there.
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
        if !self.force {
            refuse_if_in_use(global, &location.url).await?;
        }
        let failed = |error: &dyn std::fmt::Display| Failure::refused(error.to_string());
        let had_marker = marker::is_present(&repository).await.map_err(|error| failed(&error))?;
        probe::probe(&repository).await.map_err(|error| failed(&error))?;
        write_id(&path, had_marker).map_err(|error| failed(&format!("can't write to {}: {error}", path.display())))?;
        if !self.force {
            wait_for_archiver(global, &location.url).await?;
        }
        let mut out = global.out();
        match out.format {
            Format::Json => out.json(&json!({ "url": repository.url() }))?,
            Format::Text => out.line(&format!("initialized {}; check 'quorate backup status'", path.display()))?,
        }
        out.finish()
    }
}

/// The node that archives to a URL, which must be that of a backup target.
async fn archiver_of(global: &Global, url: &str) -> Result<Option<u64>, Failure> {
    let targets = global.client()?.backups().await?.value.backups;
    let at_url: Vec<_> = targets.iter().filter(|target| normal(&target.url) == normal(url)).collect();
    if at_url.is_empty() {
        let advice = "'quorate backup status' lists them";
        return Err(Failure::usage(format!("{url} is not the URL of a backup target of this cluster; {advice}")));
    }
    Ok(at_url.iter().find_map(|target| target.active))
}

async fn refuse_if_in_use(global: &Global, url: &str) -> Result<(), Failure> {
    match archiver_of(global, url).await.map_err(|failure| failure.with("--force skips this check"))? {
        None => Ok(()),
        Some(node) => Err(Failure::refused(format!(
            "node {node} still archives to {url}, so nothing was changed; mount its disk on the members that have an \
             alarm. If that node has the wrong disk, give --force"
        ))),
    }
}

async fn wait_for_archiver(global: &Global, url: &str) -> Result<(), Failure> {
    let deadline = clock::now() + ARCHIVER_TIMEOUT;
    while clock::now() < deadline {
        if let Ok(Some(_)) = archiver_of(global, url).await {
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
