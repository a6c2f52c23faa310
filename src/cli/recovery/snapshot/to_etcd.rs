//! `snapshot to-etcd`: writes an etcd snapshot from a cluster, a snapshot file or an archive.
//!
//! Every source is first loaded into a temporary state, so all formats and restore points take the same path.

use std::fs::File;
use std::io::{self, BufWriter, IsTerminal as _, Write as _};
use std::path::{Path, PathBuf};

use serde_json::json;
use tempfile::NamedTempFile;

use super::{DownloadArgs, failure};
use crate::backup::restore::plan::RestorePoint;
use crate::cli::Failure;
use crate::cli::failure::note;
use crate::cli::output::Format;
use crate::cli::support::connect::Global;
use crate::cli::support::encryption_key::EncryptionArg;
use crate::cli::support::fields;
use crate::cli::support::progress::Console;
use crate::cli::support::prompt::ask;
use crate::cli::support::repository::{ClusterArg, KeyArgs, PointArgs, StoreArgs, with_configured_store};
use crate::client::SnapshotDownload;
use crate::encryption::DataFile;
use crate::etcd::{Measurement, NativeSnapshot, SnapshotStream, differences};
use crate::recovery::files::scratch::scratch;
use crate::recovery::files::snapshot::ReadableSnapshot;
use crate::recovery::replay::{ArchiveSource, blocking, identities_for};
use crate::recovery::warnings::failed_check;
use crate::recovery::{catalogues, restore};
use crate::state::StateMachine;
use crate::state::snapshot::{self, SnapshotMeta};
use crate::types::ClusterId;
use crate::{clock, node};

/// Write a file for 'etcdutl snapshot restore', from a cluster, a snapshot or an archive
///
/// etcd 3.5 to 3.7 serve it with the same keys, revisions, leases, users and roles. If etcd can't hold something, the
/// command lists that first, and asks for confirmation. 'quorate restore' gets everything back from the same file.
///
/// The file is not encrypted. It gets its name only after it is complete, and replaces an existing file. A snapshot
/// of the running cluster is checked as by 'snapshot save'.
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:\n  quorate snapshot to-etcd --check\n  quorate snapshot to-etcd etcd.db\n  \
    quorate snapshot to-etcd etcd.db --from s3://bucket/prefix --identity key.txt \\\n    \
    --to-time 2026-11-20T09:30:00Z")]
pub(in crate::cli) struct ToEtcd {
    /// The file to write
    #[arg(required_unless_present = "check")]
    file: Option<PathBuf>,
    /// A snapshot file, or a repository's URL or directory [default: the running cluster]
    #[arg(long, value_name = "FILE|URL")]
    from: Option<String>,
    /// Only list what etcd can't hold
    #[arg(long)]
    check: bool,
    /// Do not ask for confirmation
    #[arg(long)]
    yes: bool,
    /// Directory for temporary files of up to three times the data [default: the system's temporary directory]
    #[arg(long, value_name = "DIR")]
    scratch: Option<PathBuf>,
    #[command(flatten)]
    download: DownloadArgs,
    #[command(flatten)]
    point: PointArgs,
    #[command(flatten)]
    encryption: EncryptionArg,
    #[command(flatten)]
    cluster: ClusterArg,
    #[command(flatten)]
    keys: KeyArgs,
    #[command(flatten)]
    store: StoreArgs,
}

impl ToEtcd {
    pub(in crate::cli) async fn run(self, global: &Global) -> Result<(), Failure> {
        let output = self.file.as_deref().filter(|_| !self.check).map(OutputFile::create).transpose()?;
        let folder = scratch(self.scratch.as_ref())?;
        let (machine, cluster) = Box::pin(self.load(global, folder.path())).await?;
        let applied = machine.applied().clone();
        let path = folder.path().join("snapshot");
        let stream = blocking(move || Ok(measure(machine, cluster, &path))).await?.map_err(scratch_failure)?;

        let differences = differences(&applied, &stream);
        differences.iter().for_each(|difference| note(difference));
        let mut result = vec![("revision", json!(applied.revision.get()))];
        let is_json = matches!(global.output, Format::Json);
        result.push(("differences", if is_json { json!(differences) } else { json!(differences.len()) }));
        if let Some(output) = output {
            if !differences.is_empty() && !self.yes {
                confirm().await?;
            }
            result.push(("file", json!(output.path.display().to_string())));
            let path = output.path;
            result.push(("file_bytes", json!(output.write(stream).await.map_err(|error| unwritable(path, &error))?)));
        }
        fields::print(global, result)
    }

    async fn load(&self, global: &Global, folder: &Path) -> Result<(StateMachine, ClusterId), Failure> {
        let file = match &self.from {
            Some(from) if from.contains(":/") || Path::new(from).is_dir() => return self.replay(from, folder).await,
            _ if self.point.target() != RestorePoint::Latest => {
                return Err(Failure::usage("--to-revision, --to-time and --to-index need a repository as --from"));
            }
            Some(file) => self.encryption.options().unlock_existing(Path::new(file)).map(|()| file.into())?,
            None => {
                let download = global.client()?.snapshot().await?;
                self.download.check(&download, self.file.as_deref().filter(|_| !self.check))?;
                store(download, folder).await?
            }
        };
        let readable = ReadableSnapshot::open(&file, Some(&folder.to_owned()), &Console).await?;
        let cluster = snapshot::inspect(&readable.path).map_err(|error| failure(&file, &error))?.cluster_id;
        let path = readable.path.clone();
        let state_dir = folder.join("state");
        let machine = blocking(move || node::state_of_snapshot(&path, cluster, &state_dir));
        Ok((machine.await?, cluster))
    }

    async fn replay(&self, url: &str, folder: &Path) -> Result<(StateMachine, ClusterId), Failure> {
        let (store, keys) = with_configured_store(self.encryption.config.as_deref(), url, &self.store, &self.keys);
        let repository = store.open(url)?;
        let has_point = self.point.target() != RestorePoint::Latest;
        let catalogue = catalogues::for_restore(&repository, self.cluster.id(), has_point, &Console).await?;
        let plan = restore::plan(&catalogue, self.point.target(), None)?;
        plan.astray.into_iter().for_each(|anomaly| note(&crate::cli::recovery::restore::warning(anomaly)));
        failed_check(&repository, plan.cluster, &Console).await;
        let identities = identities_for(&plan, &keys.identity)?;
        let source = ArchiveSource {
            repository: &repository,
            catalogue: &catalogue,
            identities: &identities,
            observer: &Console,
        };
        Ok((Box::pin(source.build_state(&plan, folder, "archive")).await?.0, plan.cluster))
    }
}

async fn store(mut download: SnapshotDownload, folder: &Path) -> Result<PathBuf, Failure> {
    let path = folder.join("download");
    let file = DataFile::create(&path).map_err(scratch_failure)?;
    let mut file = BufWriter::with_capacity(snapshot::BLOCK_TARGET_BYTES, file);
    while let Some(chunk) = download.chunk().await? {
        file.write_all(&chunk).map_err(scratch_failure)?;
    }
    file.flush().map_err(scratch_failure)?;
    Ok(path)
}

/// Saves the state at `path`, and prepares its conversion.
fn measure(mut machine: StateMachine, cluster: ClusterId, path: &Path) -> io::Result<SnapshotStream> {
    machine.publish();
    let pinned = machine.pin();
    let meta = SnapshotMeta::of(cluster, pinned.applied(), clock::wall());
    let keys = pinned.keys().map_err(io::Error::other)?;
    let written = snapshot::write(path, &meta, keys, pinned.records()).map_err(io::Error::other)?;
    let file = Box::new(DataFile::open(path)?);
    Measurement::begin(path, NativeSnapshot { file, bytes: written.file_bytes, sha256: written.sha256 })?.finish()
}

async fn confirm() -> Result<(), Failure> {
    if !io::stdin().is_terminal() {
        return Err(Failure::usage("no file was written; give --yes to accept these differences"));
    }
    ask("etcd will differ from the source in these points.").await
}

fn scratch_failure(error: io::Error) -> Failure {
    Failure::usage(format!("can't use a temporary file: {error}; --scratch chooses another location"))
}

fn unwritable(path: &Path, error: &io::Error) -> Failure {
    Failure::usage(format!("can't write {}: {error}", path.display()))
}

/// A file that only its owner can read, and that is removed unless it is completed.
struct OutputFile<'a> {
    path: &'a Path,
    folder: &'a Path,
    temporary: NamedTempFile,
}

impl<'a> OutputFile<'a> {
    fn create(path: &'a Path) -> Result<Self, Failure> {
        if path == Path::new("-") || (path.exists() && !path.is_file()) {
            return Err(Failure::usage(format!("can't write {}; give the name of a regular file", path.display())));
        }
        let folder = path.parent().filter(|folder| !folder.as_os_str().is_empty()).unwrap_or(Path::new("."));
        let temporary = NamedTempFile::new_in(folder).map_err(|error| unwritable(path, &error))?;
        Ok(Self { path, folder, temporary })
    }

    /// Returns the size of the file.
    async fn write(mut self, mut stream: SnapshotStream) -> io::Result<u64> {
        while let Some(part) = stream.next_part()? {
            self.temporary.write_all(&part)?;
            // Let Ctrl-C end the command.
            tokio::task::yield_now().await;
        }
        self.temporary.as_file().sync_all()?;
        let file = self.temporary.persist(self.path)?;
        File::open(self.folder)?.sync_all()?;
        Ok(file.metadata()?.len())
    }
}
