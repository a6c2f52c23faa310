//! `snapshot save`, `inspect` and `verify`.
//!
//! `inspect` and `verify` need no cluster. A corrupt file is exit code 4.

mod to_etcd;

use std::io::{self, IsTerminal as _};
use std::path::{Path, PathBuf};

use serde_json::json;

use crate::cli::Failure;
use crate::cli::failure::note;
use crate::cli::support::connect::Global;
use crate::cli::support::encryption_key::EncryptionArg;
use crate::cli::support::fields::{self, Field};
use crate::cli::support::interrupt::interruptible;
use crate::client::SnapshotDownload;
use crate::state::snapshot::{self, SnapshotError, SnapshotMeta};
use crate::types::units::rfc3339_seconds;

/// Save, inspect, verify and convert snapshot files
#[derive(Debug, clap::Subcommand)]
#[command(after_help = "Example:\n  quorate snapshot save backup.snapshot && quorate snapshot verify backup.snapshot")]
pub(in crate::cli) enum SnapshotCommand {
    Save(Save),
    /// Show a snapshot file's metadata, without reading all of it
    #[command(after_help = "Example:\n  quorate snapshot inspect backup.snapshot --output json")]
    Inspect(FileArgs),
    /// Read a whole snapshot file, and check that it is not corrupt
    #[command(after_help = "Example:\n  quorate snapshot verify backup.snapshot && echo sound")]
    Verify(FileArgs),
    ToEtcd(Box<to_etcd::ToEtcd>),
}

/// Save a snapshot of the current state to a file
///
/// The file gets its name only after it is complete and its digest is checked. An existing file is replaced, unless it
/// holds a higher revision. A snapshot on standard output is complete only if the exit code is 0.
///
/// The first endpoint that has a quorum is used. If there is none, nothing is saved without --allow-stale. With
/// authentication, a member without a quorum refuses in any case.
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:\n  quorate snapshot save backup.snapshot\n  \
                        set -o pipefail; quorate snapshot save - | gzip > backup.snapshot.gz")]
pub(in crate::cli) struct Save {
    /// The file; '-' is standard output
    file: PathBuf,
    #[command(flatten)]
    download: DownloadArgs,
}

#[derive(Debug, clap::Args)]
pub(in crate::cli) struct FileArgs {
    /// The file; '-' is standard input
    file: PathBuf,
    #[command(flatten)]
    encryption: EncryptionArg,
}

impl SnapshotCommand {
    pub(in crate::cli) async fn run(self, global: &Global) -> Result<(), Failure> {
        let fields = match self {
            Self::ToEtcd(command) => return interruptible(command.run(global)).await,
            Self::Save(Save { file, download }) if file.as_os_str() == "-" => return pipe(global, download).await,
            Self::Save(Save { file, download }) => {
                let client = global.client()?;
                let saved = client.save_snapshot_if(&file, |snapshot| download.check(snapshot, Some(&file)));
                let (saved, may_be_stale) = saved.await?;
                vec![
                    ("file", json!(file.display().to_string())),
                    ("revision", json!(saved.revision.get())),
                    ("file_bytes", json!(saved.bytes)),
                    ("sha256", json!(hex::encode(saved.sha256))),
                    ("may_be_stale", json!(may_be_stale)),
                ]
            }
            Self::Inspect(FileArgs { file, encryption }) => {
                encryption.options().unlock_existing(&file)?;
                let meta = snapshot::inspect(source(&file)?).map_err(|error| failure(&file, &error))?;
                meta_fields(&meta)
            }
            Self::Verify(FileArgs { file, encryption }) => {
                encryption.options().unlock_existing(&file)?;
                let summary = snapshot::verify(source(&file)?).map_err(|error| failure(&file, &error))?;
                let mut fields = meta_fields(&summary.meta);
                fields.extend([
                    ("records", json!(summary.records)),
                    ("keys", json!(summary.keys)),
                    ("file_bytes", json!(summary.file_bytes)),
                    ("sha256", json!(hex::encode(summary.sha256))),
                ]);
                fields
            }
        };
        fields::print(global, fields)
    }
}

/// Streams a snapshot to standard output.
async fn pipe(global: &Global, options: DownloadArgs) -> Result<(), Failure> {
    if io::stdout().is_terminal() {
        return Err(Failure::usage("refusing to write a snapshot to a terminal; give a file name, or use a pipe"));
    }
    let mut download = global.client()?.snapshot().await?;
    options.check(&download, None)?;
    let mut out = global.out();
    while let Some(chunk) = download.chunk().await? {
        out.raw(&chunk)?;
    }
    out.finish()
}

/// The path to read; `-` is standard input.
fn source(file: &Path) -> Result<&Path, Failure> {
    match file.as_os_str() == "-" {
        true if io::stdin().is_terminal() => {
            Err(Failure::usage("standard input is a terminal; give a file name, or use a pipe"))
        }
        true => Ok(Path::new("/dev/stdin")),
        false => Ok(file),
    }
}

fn meta_fields(meta: &SnapshotMeta) -> Vec<Field> {
    vec![
        ("cluster_id", json!(meta.cluster_id.get())),
        ("revision", json!(meta.revision.get())),
        ("compacted_revision", json!(meta.compacted.get())),
        ("term", json!(meta.position.map(|position| position.term.get()))),
        ("index", json!(meta.position.map(|position| position.index.get()))),
        ("state_hash", json!(format!("{:032x}", meta.hash))),
        ("created_at", json!(rfc3339_seconds(meta.created_at.get() / 1_000))),
    ]
}

/// The options that let a command save older data than the operator expects.
#[derive(Debug, Clone, Copy, clap::Args)]
struct DownloadArgs {
    /// If no endpoint has a quorum, take the highest revision that can be reached. It may lack acknowledged writes
    #[arg(long)]
    allow_stale: bool,
    /// Replace the file even if it holds a higher revision than the cluster's snapshot
    #[arg(long)]
    overwrite: bool,
}

impl DownloadArgs {
    /// Refuses a snapshot that may be stale, or that is older than the `file` that it would replace.
    fn check(self, download: &SnapshotDownload, file: Option<&Path>) -> Result<(), Failure> {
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
