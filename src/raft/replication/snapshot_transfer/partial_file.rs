//! The file of a snapshot that is being received.
//!
//! Each part is checked before it is stored. The file is kept if the same snapshot is offered again, even across a
//! restart. If a power loss corrupted it, the final verification fails.

use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use crate::encryption::DataFile;
use crate::host;
use crate::raft::peer::messages::{SnapshotOffer, SnapshotPart};

/// The file is fsynced after each this many bytes. A single fsync at the end of a large file would delay all others on
/// that disk.
const SYNC_EVERY_BYTES: u64 = 32 * 1024 * 1024;

pub(super) struct PartialFile {
    pub(super) path: PathBuf,
    pub(super) file: Arc<DataFile>,
    /// The bytes that it holds.
    pub(super) received: u64,
    synced: u64,
}

impl PartialFile {
    /// Opens or creates the file for an offer, and removes those of other offers. `file_bytes` is the announced length.
    pub(super) async fn resume(dir: &Path, offer: &SnapshotOffer, file_bytes: Option<u64>) -> io::Result<Self> {
        let dir = dir.to_owned();
        let name = incoming_name(offer);
        run_blocking(move || {
            remove_others(&dir, &name)?;
            let path = dir.join(name);
            // A part that a crash left half written is still usable, because its checksum was verified before the
            // write.
            let mut file = DataFile::resume(&path)?;
            if file.size()? > file_bytes.unwrap_or(u64::MAX) {
                file = DataFile::create(&path)?;
            }
            Self::new(path, file)
        })
        .await
    }

    /// Opens a file that was downloaded in another way, and removes the partial ones in `dir`.
    pub(super) async fn open_complete(dir: &Path, path: PathBuf) -> io::Result<Self> {
        let dir = dir.to_owned();
        run_blocking(move || {
            remove_others(&dir, "")?;
            let file = DataFile::open(&path)?;
            Self::new(path, file)
        })
        .await
    }

    fn new(path: PathBuf, file: DataFile) -> io::Result<Self> {
        Ok(Self { path, received: file.size()?, file: Arc::new(file), synced: 0 })
    }

    /// Returns whether a part is intact. An intact part is appended if it is the next one.
    pub(super) async fn store(&mut self, part: SnapshotPart) -> io::Result<bool> {
        let file = Arc::clone(&self.file);
        let offset = part.offset;
        let end = offset.saturating_add(part.bytes.len() as u64);
        let is_next = offset == self.received;
        let syncs = end.saturating_sub(self.synced) >= SYNC_EVERY_BYTES;
        // A call that is cancelled during its write leaves the same bytes that the next call writes there.
        let keep = move || {
            let is_intact = crc32c::crc32c(&part.bytes) == part.crc;
            if is_intact && is_next {
                file.write_all_at(&part.bytes, offset)?;
                file.write_back(offset..end);
                if syncs {
                    file.sync_data()?;
                }
            }
            Ok(is_intact)
        };
        let is_intact = run_blocking(keep).await?;
        if is_intact && is_next {
            self.received = end;
            self.synced = if syncs { end } else { self.synced };
        }
        Ok(is_intact)
    }

    /// Fsyncs the file, and returns its length.
    pub(super) async fn sync(&self) -> io::Result<u64> {
        let file = Arc::clone(&self.file);
        run_blocking(move || file.sync_all().and_then(|()| file.size())).await
    }
}

pub(super) async fn remove_partial_files(dir: &Path) -> io::Result<()> {
    let dir = dir.to_owned();
    run_blocking(move || remove_others(&dir, "")).await
}

/// The name of a file that is being received. It contains the SHA-256, so that an interrupted transfer can resume.
pub(super) fn incoming_name(offer: &SnapshotOffer) -> String {
    let digest: String = offer.sha256.iter().take(8).map(|byte| format!("{byte:02x}")).collect();
    format!("incoming-{digest}.part")
}

/// Whether a file name is one of a snapshot that is being received.
fn is_incoming(name: &str) -> bool {
    name.starts_with("incoming-")
}

/// Runs file operations on a blocking thread.
async fn run_blocking<T: Send + 'static>(work: impl FnOnce() -> io::Result<T> + Send + 'static) -> io::Result<T> {
    host::blocking(work).await.map_err(io::Error::from)?
}

/// Removes the leftovers of transfers of other files, also from before a restart.
fn remove_others(dir: &Path, keep: &str) -> io::Result<()> {
    for entry in std::fs::read_dir(dir)? {
        let entry = entry?;
        if entry.file_name().to_str().is_some_and(|name| is_incoming(name) && name != keep) {
            tracing::info!(file = %entry.path().display(), "removing a partially received snapshot");
            std::fs::remove_file(entry.path())?;
        }
    }
    Ok(())
}
