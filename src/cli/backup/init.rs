//! `backup init`: gives a directory a new id, which the cluster accepts in place of the recorded one.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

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
use crate::host;

/// Let the nodes archive again to a directory that has lost its repository
///
/// The nodes write only to the directory that the cluster has archived to before, because an empty one may be a mount
/// point without its disk. If the archive is lost, or was deleted on purpose, run this command on a machine where the
/// disk is mounted. It deletes no object, and the nodes resume within seconds.
///
/// It refuses while a member still archives to that target. A new directory needs no such command, and neither does a
/// bucket.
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
        let mut out = global.out();
        match out.format {
            Format::Json => out.json(&json!({ "url": repository.url() }))?,
            Format::Text => out.line(&format!("initialized {}; check 'quorate backup status'", path.display()))?,
        }
        out.finish()
    }
}

async fn refuse_if_in_use(global: &Global, url: &str) -> Result<(), Failure> {
    let unknown =
        |error| Failure::from(error).with("the cluster must confirm that no member archives there; or give --force");
    let targets = global.client()?.backups().await.map_err(unknown)?.value.backups;
    match targets.iter().filter(|target| normal(&target.url) == normal(url)).find_map(|target| target.active) {
        None => Ok(()),
        Some(node) => Err(Failure::refused(format!(
            "node {node} still archives to {url}, so nothing was changed; mount its disk on the members that have an \
             alarm. If that node has the wrong disk, give --force"
        ))),
    }
}

/// The nodes may run as another user, and the new files hold no data, so everybody can read them.
fn write_id(directory: &Path, had_marker: bool) -> std::io::Result<()> {
    let share = |name: &str| fs::set_permissions(directory.join(name), Permissions::from_mode(0o644));
    if !had_marker {
        share(REPOSITORY)?;
    }
    host::replace_file(directory, ID_FILE, &DirectoryId::random(true).encode())?;
    share(ID_FILE)
}
