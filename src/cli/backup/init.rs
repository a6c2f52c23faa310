//! `backup init`: starts a repository in a directory that the nodes refuse because its marker is missing.

use std::fs::{self, Permissions};
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::path::Path;

use serde_json::json;

use super::location::Location;
use crate::backup::layout::REPOSITORY;
use crate::backup::target::{folder_of, redacted};
use crate::backup::{marker, probe};
use crate::cli::archive::StoreArgs;
use crate::cli::connect::Global;
use crate::cli::output::Format;
use crate::cli::{Failure, failure};

/// Let the nodes archive again to a directory that has lost its repository
///
/// A directory that the cluster has archived to is not written while it lacks quorate-repository.json, because its disk
/// may not be mounted. If the archive is lost, or was deleted on purpose, run this command on a machine where the disk
/// is mounted. It creates that file, and deletes nothing. The nodes resume within seconds.
///
/// A new directory needs no such command, and neither does a bucket.
#[derive(Debug, clap::Args)]
#[command(after_help = "Example:\n  quorate backup init /srv/backup")]
pub(in crate::cli) struct Init {
    /// The directory, as a path or a file:/// URL, or the name of a backup target of the running cluster
    #[arg(value_name = "DIR|NAME")]
    directory: String,
}

impl Init {
    pub(in crate::cli) async fn run(self, global: &Global) -> Result<(), Failure> {
        let location = Location::resolve(global, &self.directory, &StoreArgs::default()).await?;
        let Some(path) = folder_of(&location.url) else {
            let url = redacted(&location.url);
            return Err(Failure::usage(format!(
                "{url} is not the absolute path of a directory; a bucket needs no such command, because the nodes \
                 initialize it"
            )));
        };
        let repository = location.open()?;
        let failed = |error: &dyn std::fmt::Display| Failure::refused(error.to_string());
        let is_new = !marker::is_present(&repository).await.map_err(|error| failed(&error))?;
        probe::probe(&repository).await.map_err(|error| failed(&error))?;
        if is_new {
            // The nodes may run as another user, and the file holds no data.
            let file = path.join(REPOSITORY);
            fs::set_permissions(&file, Permissions::from_mode(0o644)).unwrap_or_else(|error| {
                failure::note(&format!("check that the nodes' user can read {}: {error}", file.display()));
            });
            warn_of_root_file_system(&path);
        }
        let mut out = global.out();
        match out.format {
            Format::Json => out.json(&json!({ "url": repository.url(), "initialized": is_new }))?,
            Format::Text if is_new => out.line(&format!("initialized {}", path.display()))?,
            Format::Text => out.line(&format!(
                "{} is already a repository; if a node reports otherwise, mount the directory there",
                path.display()
            ))?,
        }
        out.finish()
    }
}

fn warn_of_root_file_system(path: &Path) {
    let device = |path: &Path| fs::metadata(path).map(|metadata| metadata.dev()).ok();
    if device(path) == device(Path::new("/")) {
        let path = path.display();
        failure::note(&format!(
            "{path} is on this machine's root file system. If another disk belongs there, empty {path} and mount it"
        ));
    }
}
