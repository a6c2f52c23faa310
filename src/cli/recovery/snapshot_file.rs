//! What the commands that read or save a snapshot file share: their errors, and the checks of a download.

use std::path::Path;

use crate::cli::Failure;
use crate::cli::failure::note;
use crate::client::SnapshotDownload;
use crate::state::snapshot::{self, SnapshotError};

/// The options that let a command save older data than the operator expects.
#[derive(Debug, Clone, Copy, clap::Args)]
pub(in crate::cli) struct DownloadArgs {
    /// If no endpoint has a quorum, take the highest revision that can be reached. It may lack acknowledged writes
    #[arg(long)]
    allow_stale: bool,
    /// Replace the file even if it holds a higher revision than the cluster's snapshot
    #[arg(long)]
    overwrite: bool,
}

impl DownloadArgs {
    /// Refuses a snapshot that may be stale, or that is older than the `file` that it would replace.
    pub(in crate::cli) fn check(self, download: &SnapshotDownload, file: Option<&Path>) -> Result<(), Failure> {
        match download.staleness() {
            Some(reason) if self.allow_stale => note(&format!("warning: {reason}")),
            Some(reason) => {
                return Err(Failure::unavailable(format!(
                    "{reason}; nothing was saved. To save it anyway, give --allow-stale"
                )));
            }
            None => {}
        }
        // Opening a pipe would block.
        if let Some(file) = file.filter(|file| !self.overwrite && file.is_file())
            && let Ok(existing) = snapshot::inspect(file)
            && existing.revision > download.revision
        {
            return Err(Failure::refused(format!(
                "{} holds revision {}, but the new snapshot has only revision {}; nothing was saved. To replace the \
                 file anyway, give --overwrite",
                file.display(),
                existing.revision,
                download.revision
            )));
        }
        Ok(())
    }
}

pub(in crate::cli) fn failure(file: &Path, error: &SnapshotError) -> Failure {
    let line = format!("{}: {error}", file.display());
    match error {
        SnapshotError::Io { .. } => Failure::usage(format!("can't {error}")),
        SnapshotError::Newer { .. } | SnapshotError::NewerSection { .. } => Failure::usage(line),
        SnapshotError::NotASnapshot { .. } | SnapshotError::Cut { .. } | SnapshotError::Damaged { .. } => {
            Failure::integrity(line)
        }
    }
}
