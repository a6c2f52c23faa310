//! The node's snapshot files: `snapshots/<term>-<index>.snapshot`.
//!
//! The newest two are kept, or only one if the older consists mostly of compacted data or disk space is tight. A file
//! gets its final name only when it is complete, fsynced and verified. A file is not removed while a [`SnapshotHandle`]
//! holds it. The format is in `state::snapshot`. A large store's snapshots share its value files (`sharing`).

mod export;
mod measure;
mod progress;
mod sharing;

use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use parking_lot::Mutex;

pub(crate) use self::export::ExportReader;
use self::sharing::{LinkedFolder, Sharing};
use super::copy_marker::CopyMarker;
pub(crate) use super::fingerprint::Fingerprint;
#[cfg(test)]
pub(crate) use super::fingerprint::header_sha256;
use super::membership::{MembershipError, count_voters};
use super::preload::PreloadedState;
use super::retention::is_outgrown;
use super::space::DiskGauge;
use crate::codec::sha256::Sha256;
use crate::encryption::DataFile;
use crate::host::io_fault;
use crate::replica::clocks::Clocks;
use crate::state::snapshot::{self, SnapshotError, SnapshotReader, SnapshotSummary, ValueFolder};
use crate::state::{PinnedState, VersionedRecord};
use crate::storage;
use crate::types::{ClusterId, LogIndex, LogPosition};

/// How many files are kept: the newest, and one more in case it turns out to be corrupt.
const FILES_KEPT: usize = 2;

/// The suffix of a quarantined corrupt file, which is kept for an operator to inspect.
const QUARANTINE_SUFFIX: &str = ".damaged";

/// The extension of a complete snapshot file.
pub(crate) const EXTENSION: &str = "snapshot";

/// The temporary name of a snapshot that is copied from another directory. Startup removes a leftover file.
const FOREIGN: &str = "foreign.part";

/// Bytes that are read at once for a digest.
const DIGEST_BUFFER_BYTES: usize = 256 * 1024;

/// The free disk space is checked whenever this many bytes of records have been written.
const SPACE_CHECK_BYTES: usize = 256 * 1024;

/// Why an operation on snapshot files failed.
#[derive(Debug, thiserror::Error)]
pub enum SnapshotStoreError {
    /// The directory can't be used.
    #[error("can't use the snapshot directory {path}: {source}")]
    Dir {
        /// The directory's path.
        path: String,
        /// The underlying error.
        #[source]
        source: io::Error,
    },
    /// A file can't be read or is corrupt.
    #[error(transparent)]
    File(#[from] SnapshotError),
    /// A file can't be written.
    #[error(transparent)]
    Write(#[from] snapshot::WriteError<storage::Error>),
    /// The membership in a file can't be decoded.
    #[error(transparent)]
    Membership(#[from] MembershipError),
    /// A file of another cluster.
    #[error("the snapshot is from cluster {found}, this node belongs to cluster {expected}")]
    OtherCluster {
        /// The cluster of this node.
        expected: ClusterId,
        /// The cluster in the file.
        found: ClusterId,
    },
}

impl SnapshotStoreError {
    /// Whether the file is corrupt, as opposed to temporarily unreadable, from a newer program, or from another
    /// cluster.
    pub(crate) fn is_damage(&self) -> bool {
        match self {
            Self::File(error) => error.is_damage(),
            Self::Membership(error) => matches!(error, MembershipError::Malformed(_)),
            Self::Dir { .. } | Self::Write(_) | Self::OtherCluster { .. } => false,
        }
    }

    /// Whether a file could not be written because the disk is full. Nothing is corrupt, and space may be freed.
    pub(crate) fn is_full(&self) -> bool {
        match self {
            Self::Dir { source, .. }
            | Self::Write(
                snapshot::WriteError::Io { source, .. }
                | snapshot::WriteError::Records(storage::Error::Io { source, .. }),
            ) => io_fault::is_no_space(source),
            Self::Write(_) | Self::File(_) | Self::Membership(_) | Self::OtherCluster { .. } => false,
        }
    }
}

impl From<SnapshotStoreError> for io::Error {
    fn from(error: SnapshotStoreError) -> Self {
        Self::other(error)
    }
}

/// A handle to a complete snapshot file. The file is not removed while the handle exists.
#[derive(Debug, Clone)]
pub struct SnapshotHandle(Arc<SnapshotFile>);

#[derive(Debug)]
struct SnapshotFile {
    path: PathBuf,
    meta: snapshot::SnapshotMeta,
    file_bytes: u64,
    /// `None` if the file is self-contained.
    folder: Option<LinkedFolder>,
    sha256: OnceLock<[u8; 32]>,
    estimated_value_bytes: OnceLock<Option<u64>>,
    /// The length of a shared snapshot's export, once it was read to its end.
    exported_bytes: OnceLock<u64>,
    corrupt: AtomicBool,
    /// Whether it may refer to a lost value. It then can't be exported, and a new snapshot would be no better.
    lacks_values: AtomicBool,
    /// Whether the next snapshot replaces it even at the same log position.
    outgrown: AtomicBool,
    /// The state that was loaded while this file was received, until it is installed.
    preloaded: Mutex<Option<PreloadedState>>,
}

impl SnapshotHandle {
    /// Opens a snapshot file at any path. Only its header is read.
    ///
    /// # Errors
    /// The file can't be read, has no valid header, or belongs to another cluster.
    pub(crate) fn open(path: PathBuf, cluster: ClusterId) -> Result<Self, SnapshotStoreError> {
        let header = SnapshotReader::open(&path)?;
        let size = DataFile::open(&path).and_then(|file| file.size());
        let file_bytes = size.map_err(|source| SnapshotStoreError::Dir { path: path.display().to_string(), source })?;
        Self::new(path, header.meta().clone(), header.value_folder(), file_bytes, None, cluster)
    }

    fn new(
        path: PathBuf,
        meta: snapshot::SnapshotMeta,
        folder: Option<ValueFolder>,
        file_bytes: u64,
        sha256: Option<[u8; 32]>,
        cluster: ClusterId,
    ) -> Result<Self, SnapshotStoreError> {
        if meta.cluster_id != cluster {
            return Err(SnapshotStoreError::OtherCluster { expected: cluster, found: meta.cluster_id });
        }
        count_voters(&meta.membership)?;
        let sha256 = sha256.map_or_else(OnceLock::new, OnceLock::from);
        let folder = folder.map(|folder| LinkedFolder::new(folder.path(&path, &meta), folder));
        Ok(Self(Arc::new(SnapshotFile {
            path,
            meta,
            file_bytes,
            folder,
            sha256,
            estimated_value_bytes: OnceLock::new(),
            exported_bytes: OnceLock::new(),
            corrupt: AtomicBool::new(false),
            lacks_values: AtomicBool::new(false),
            outgrown: AtomicBool::new(false),
            preloaded: Mutex::default(),
        })))
    }

    /// The file's path. A large store's file needs the folder of value files beside it. `export` reads a form
    /// that is self-contained.
    pub fn path(&self) -> &Path {
        &self.0.path
    }

    /// The snapshot's metadata.
    pub fn meta(&self) -> &snapshot::SnapshotMeta {
        &self.0.meta
    }

    /// The file's size in bytes.
    pub(crate) fn file_bytes(&self) -> u64 {
        self.0.file_bytes
    }

    /// Reads and verifies the whole file again, whatever was found before. If it is corrupt or unreadable, it is
    /// skipped from now on.
    ///
    /// # Errors
    /// The file is corrupt or can't be read.
    pub(crate) fn verify_again(&self) -> Result<(), SnapshotError> {
        self.check_has_values()?;
        let verified = SnapshotReader::open(&self.0.path).and_then(|reader| reader.without_unused_sha256().finish());
        verified.map(drop).inspect_err(|error| self.mark_corrupt(error))
    }

    /// Marks the file as corrupt, so that it is skipped from now on.
    pub(crate) fn mark_corrupt(&self, error: &dyn std::fmt::Display) {
        // It is replaced once no value is lost any more.
        if self.check_has_values().is_err() {
            return;
        }
        tracing::error!(file = %self.0.path.display(), %error, "skipping a corrupt snapshot");
        self.0.corrupt.store(true, Ordering::Release);
    }

    /// Uses the file again, because only values are corrupt that a repair rewrites in place.
    pub(crate) fn clear_corrupt(&self) {
        self.0.corrupt.store(false, Ordering::Release);
    }

    /// Lets the next snapshot replace this one, because that frees much disk space. Does nothing while another
    /// holder may be sending it. Returns whether it was marked.
    pub(crate) fn mark_outgrown(&self) -> bool {
        // The two holders are the caller and the store's list.
        let is_free = Arc::strong_count(&self.0) <= 2;
        self.0.outgrown.fetch_or(is_free, Ordering::AcqRel);
        is_free
    }

    /// Takes the state that was loaded while this file was received.
    pub(crate) fn take_preloaded(&self) -> Option<PreloadedState> {
        self.0.preloaded.lock().take()
    }

    /// Whether a handle in the store's list has another holder.
    fn is_in_use(&self) -> bool {
        Arc::strong_count(&self.0) > 1
    }

    pub(crate) fn is_corrupt(&self) -> bool {
        self.0.corrupt.load(Ordering::Acquire)
    }

    /// The file's SHA-256. Unless this process wrote the file, the first call reads and verifies all of it.
    ///
    /// # Errors
    /// The file is corrupt or can't be read.
    pub fn sha256(&self) -> Result<[u8; 32], SnapshotError> {
        if let Some(digest) = self.0.sha256.get() {
            return Ok(*digest);
        }
        let digest = snapshot::verify(&self.0.path).inspect_err(|error| self.mark_corrupt(error))?.sha256;
        Ok(*self.0.sha256.get_or_init(|| digest))
    }
}

/// Length and SHA-256 of a file.
fn digest_of(path: &Path) -> io::Result<(u64, [u8; 32])> {
    let mut digest = Sha256::new();
    let bytes = io::copy(&mut io::BufReader::with_capacity(DIGEST_BUFFER_BYTES, DataFile::open(path)?), &mut digest)?;
    Ok((bytes, digest.finalize()))
}

/// The file name of a snapshot.
pub(crate) fn file_name(meta: &snapshot::SnapshotMeta) -> String {
    file_name_at(meta.position)
}

/// The file name of the snapshot at a log position.
pub(crate) fn file_name_at(position: Option<LogPosition>) -> String {
    let (term, index) = position.map_or((0, 0), |position| (position.term.get(), position.index.get()));
    format!("{term}-{index}.{EXTENSION}")
}

/// The last index that a snapshot covers, from its file name; the highest possible index if the name has none.
fn index_of(name: &str) -> LogIndex {
    let index = name.strip_suffix(EXTENSION).and_then(|name| name.strip_suffix('.')?.split_once('-')?.1.parse().ok());
    LogIndex::new(index.unwrap_or(u64::MAX))
}

/// The highest log index that a verified snapshot has reached. It never falls, because a file may be found corrupt
/// after a purge was decided. Clones share it.
#[derive(Debug, Clone, Default)]
pub(crate) struct VerifiedIndex(
    /// The first index that no snapshot has covered.
    Arc<AtomicU64>,
);

impl VerifiedIndex {
    fn note(&self, file: &SnapshotHandle) {
        self.0.fetch_max(file.meta().position.map_or(0, |last| last.index.next().get()), Ordering::AcqRel);
    }

    pub(crate) fn covers(&self, index: u64) -> bool {
        index < self.0.load(Ordering::Acquire)
    }
}

/// The directory of snapshot files.
#[derive(Debug)]
pub(crate) struct SnapshotStore {
    dir: PathBuf,
    cluster: ClusterId,
    /// Newest first; more than [`FILES_KEPT`] only while older ones are held by others.
    files: Mutex<Vec<SnapshotHandle>>,
    /// For the files that were skipped at opening and may be intact: the highest index in their names, and why that
    /// file can't be read.
    unread: Option<(LogIndex, String)>,
    sharing: Sharing,
    pub(crate) verified: VerifiedIndex,
    pub(crate) progress: progress::BuildProgress,
    /// Snapshots are timestamped like commands, because point-in-time recovery uses both.
    pub(crate) clocks: Clocks,
    pub(crate) disk: DiskGauge,
    pub(crate) copy_marker: CopyMarker,
}

impl SnapshotStore {
    /// Opens the directory, and creates it if needed. Removes leftovers of interrupted writes. An unreadable file is
    /// skipped, but not removed.
    ///
    /// # Errors
    /// The directory can't be read or holds a snapshot of another cluster.
    pub(crate) fn open(dir: &Path, cluster: ClusterId) -> Result<Self, SnapshotStoreError> {
        let io = |source| SnapshotStoreError::Dir { path: dir.display().to_string(), source };
        std::fs::create_dir_all(dir).map_err(io)?;
        if let Some(parent) = dir.parent() {
            // The log is purged up to the snapshots in this directory, so the directory itself must be durable too.
            File::open(parent).and_then(|parent| parent.sync_all()).map_err(io)?;
        }
        let mut files = Vec::new();
        let mut unread = None;
        let mut skipped = Vec::new();
        for entry in std::fs::read_dir(dir).map_err(io)? {
            let path = entry.map_err(io)?.path();
            let name = path.file_name().map(|name| name.to_string_lossy().into_owned()).unwrap_or_default();
            if path.extension().is_some_and(|extension| extension == EXTENSION) {
                match SnapshotHandle::open(path, cluster) {
                    Ok(handle) => files.push(handle),
                    Err(error @ SnapshotStoreError::OtherCluster { .. }) => return Err(error),
                    Err(error) => {
                        tracing::error!(file = name, %error, "skipping a snapshot that can't be read");
                        skipped.push(index_of(&name));
                        if !error.is_damage() {
                            unread = unread.max(Some((index_of(&name), error.to_string())));
                        }
                    }
                }
            } else if !path.is_dir() && (name == FOREIGN || name.ends_with(&format!(".{EXTENSION}.tmp"))) {
                // Remove only incomplete snapshots: the directory may also hold the log, or an operator's files.
                tracing::warn!(file = name, "removing an incomplete snapshot file");
                std::fs::remove_file(&path).map_err(io)?;
            }
        }
        files.sort_by_key(|file| std::cmp::Reverse(file.meta().position));
        sharing::remove_orphaned_folders(dir, &files, &skipped).map_err(io)?;
        let sharing = Sharing::default();
        let clocks = Clocks::default();
        let disk = DiskGauge::default();
        let copy_marker = CopyMarker::open(dir).map_err(io)?;
        // A file was verified before it got its name.
        let verified = VerifiedIndex::default();
        files.iter().for_each(|file| verified.note(file));
        let files = Mutex::new(files);
        let progress = progress::BuildProgress::default();
        Ok(Self { dir: dir.to_owned(), cluster, files, unread, sharing, verified, progress, clocks, disk, copy_marker })
    }

    /// Why a snapshot that covers `purged` was skipped, if it may be intact and is unreadable only for this version or
    /// user.
    pub(crate) fn unread(&self, purged: Option<LogPosition>) -> Option<String> {
        let (index, reason) = self.unread.as_ref()?;
        (Some(*index) >= purged.map(|purged| purged.index)).then(|| reason.clone())
    }

    /// The directory.
    pub(crate) fn dir(&self) -> &Path {
        &self.dir
    }

    /// Where a refill stores the snapshot of another member. Startup removes a leftover file.
    pub(crate) fn refill_path(&self) -> PathBuf {
        self.dir.join(format!("refill.{EXTENSION}.tmp"))
    }

    /// The newest snapshot that is not known to be corrupt.
    pub(crate) fn newest(&self) -> Option<SnapshotHandle> {
        self.files.lock().iter().find(|file| !file.is_corrupt()).cloned()
    }

    /// All snapshots that are not known to be corrupt, newest first.
    pub(crate) fn all(&self) -> Vec<SnapshotHandle> {
        self.files.lock().iter().filter(|file| !file.is_corrupt()).cloned().collect()
    }

    /// Like [`Self::all`], with the corrupt ones, most of whose values may be intact.
    pub(crate) fn all_with_corrupt(&self) -> Vec<SnapshotHandle> {
        self.files.lock().clone()
    }

    /// Whether a file was found corrupt since startup, and was not replaced yet.
    pub(crate) fn any_corrupt(&self) -> bool {
        self.files.lock().iter().any(SnapshotHandle::is_corrupt)
    }

    /// Stops using the files that end before `position`, and removes them if a later one is not known to be corrupt.
    pub(crate) fn forget_before(&self, position: LogPosition) {
        let is_old = |file: &SnapshotHandle| file.meta().position < Some(position);
        if self.newest().is_some_and(|newest| !is_old(&newest)) {
            self.remove_unused(is_old);
        }
        self.files.lock().retain(|file| !is_old(file));
    }

    /// The total size of the snapshot files, and of the value files that only they keep, in bytes.
    pub(crate) fn size_on_disk(&self) -> u64 {
        self.files.lock().iter().map(SnapshotHandle::file_bytes).sum::<u64>() + self.retained_value_bytes()
    }

    /// Writes a snapshot of a pinned state, fsyncs it, and verifies it by reading it back. The time is proportional to
    /// the size of the state. A pinned state can be written only once.
    ///
    /// # Errors
    /// The disk or the state engine failed, or the written file failed verification.
    pub(crate) fn write(&self, pinned: &PinnedState) -> Result<SnapshotHandle, SnapshotStoreError> {
        if let Some(newest) = self.newest()
            && newest.meta().position == pinned.applied().position
            && !newest.0.outgrown.load(Ordering::Acquire)
        {
            return Ok(newest);
        }
        let meta = snapshot::SnapshotMeta::of(self.cluster, pinned.applied(), self.clocks.stamp());
        let path = self.dir.join(file_name(&meta));
        let temporary = path.with_extension(format!("{EXTENSION}.tmp"));
        // A value may be lost or repaired while the files are linked.
        let had_lost_values = self.has_lost_values();
        self.progress.begin();
        let written = self.write_temporary(pinned, &meta, &temporary).and_then(|(summary, folder)| {
            let handle =
                SnapshotHandle::new(path, meta, folder, summary.file_bytes, Some(summary.sha256), self.cluster)?;
            let lacks_values = (had_lost_values || self.has_lost_values()) && handle.is_shared();
            handle.0.lacks_values.store(lacks_values, Ordering::Release);
            self.publish(&temporary, handle)
        });
        self.progress.end(written.is_ok());
        // Best effort, to free the space: startup removes it too.
        written.inspect_err(|_| drop(std::fs::remove_file(&temporary)))
    }

    /// Writes a shared snapshot if the state is large enough and its files can be linked, and a full one otherwise.
    fn write_temporary(
        &self,
        pinned: &PinnedState,
        meta: &snapshot::SnapshotMeta,
        path: &Path,
    ) -> Result<(SnapshotSummary, Option<ValueFolder>), SnapshotStoreError> {
        let mut unchecked = 0;
        let mut check_space = |bytes| {
            unchecked += bytes;
            if unchecked < SPACE_CHECK_BYTES {
                return Ok(());
            }
            unchecked = 0;
            let full = |source| storage::Error::Io { action: format!("write {}", path.display()), source };
            self.disk.check_snapshot(&self.dir, 0).map_err(full)
        };
        if let Some(writer) = self.begin_shared(pinned, meta, path)? {
            let (summary, folder) = writer.write(check_space)?;
            return Ok((summary, Some(folder)));
        }
        let (keys, records) = pinned.records_once().map_err(snapshot::WriteError::Records)?;
        let records =
            records.map(|record| check_space(record.as_ref().map_or(0, VersionedRecord::payload_len)).and(record));
        Ok((snapshot::write_temporary(path, meta, keys, records)?, None))
    }

    /// Gives a written file its final name. If a valid file of that name is in use, that one is returned instead,
    /// because its holder may open it again.
    fn publish(&self, temporary: &Path, handle: SnapshotHandle) -> Result<SnapshotHandle, SnapshotStoreError> {
        let io = |source| SnapshotStoreError::Dir { path: handle.path().display().to_string(), source };
        // Keeps the rename from freeing the old file's space under the lock.
        let _replaced = File::open(handle.path());
        let mut files = self.files.lock();
        let same = files.iter_mut().find(|file| file.path() == handle.path());
        if let Some(held) = same.as_deref().filter(|file| !file.is_corrupt() && file.is_in_use()).cloned() {
            drop(files);
            handle.retire_folder();
            return std::fs::remove_file(temporary).map(|()| held).map_err(io);
        }
        std::fs::rename(temporary, handle.path()).inspect_err(|_| handle.retire_folder()).map_err(io)?;
        let replaced = same.map(|same| std::mem::replace(same, handle.clone()));
        drop(files);
        File::open(&self.dir).and_then(|dir| dir.sync_all()).map_err(io)?;
        replaced.inspect(SnapshotHandle::retire_folder);
        self.add(&handle);
        self.estimate_export();
        Ok(handle)
    }

    /// Adds a received file to the store: verifies it and gives it its final name.
    ///
    /// # Errors
    /// The file is corrupt, belongs to another cluster, or does not match the announced digest.
    pub(crate) fn verify_and_adopt(
        &self,
        incoming: &Path,
        announced: Fingerprint,
    ) -> Result<SnapshotHandle, SnapshotStoreError> {
        let summary = snapshot::verify(incoming)?;
        self.adopt_with(incoming, summary.meta, (summary.file_bytes, summary.sha256), announced)
    }

    /// Like [`Self::verify_and_adopt`], for the copy of a file that a member has verified. The same SHA-256 proves it
    /// valid, so its records need not be decoded before they are loaded.
    pub(crate) fn adopt_copy(&self, incoming: &Path, sha256: [u8; 32]) -> Result<SnapshotHandle, SnapshotStoreError> {
        let io = |source| SnapshotStoreError::Dir { path: incoming.display().to_string(), source };
        self.adopt_with(
            incoming,
            snapshot::inspect(incoming)?,
            digest_of(incoming).map_err(io)?,
            Fingerprint::File(sha256),
        )
    }

    /// Like [`Self::verify_and_adopt`], for a file that was verified while it was loaded. The handle holds the loaded
    /// state.
    pub(crate) fn adopt_preloaded(
        &self,
        incoming: &Path,
        announced: Fingerprint,
        state: PreloadedState,
    ) -> Result<SnapshotHandle, SnapshotStoreError> {
        let found = state.summary();
        let handle = self.adopt_with(incoming, found.meta.clone(), (found.file_bytes, found.sha256), announced)?;
        *handle.0.preloaded.lock() = Some(state);
        Ok(handle)
    }

    /// Like [`Self::adopt_copy`], and moves all files that are not newer to the folder `quarantine`.
    pub(crate) fn replace_with_copy(&self, incoming: &Path, sha256: [u8; 32], quarantine: &Path) -> io::Result<()> {
        let position = snapshot::inspect(incoming).map_err(io::Error::other)?.position;
        // Keep any newer snapshot that the leader has sent meanwhile, because the log may start after it.
        let is_replaced = |file: &SnapshotHandle| file.meta().position <= position;
        let old: Vec<_> = self.files.lock().iter().filter(|file| is_replaced(file)).cloned().collect();
        std::fs::create_dir_all(quarantine)?;
        // Quarantine the old files first, because the new file may take the name of one.
        for file in &old {
            let kept = quarantine.join(file_name(file.meta()));
            if !kept.exists()
                && let Err(error) = std::fs::hard_link(file.path(), &kept)
                    .or_else(|_| std::fs::copy(file.path(), &kept).map(drop))
                    .and_then(|()| file.link_folder_into(quarantine))
            {
                tracing::warn!(file = %file.path().display(), %error, "can't keep a snapshot in the quarantine");
            }
        }
        let new = self.adopt_copy(incoming, sha256)?;
        for file in old.iter().filter(|file| file.path() != new.path()) {
            match std::fs::remove_file(file.path()) {
                Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
                Ok(()) | Err(_) => self.files.lock().retain(|listed| listed.path() != file.path()),
            }
            file.retire_folder();
        }
        File::open(&self.dir)?.sync_all()
    }

    fn adopt_with(
        &self,
        incoming: &Path,
        meta: snapshot::SnapshotMeta,
        (file_bytes, sha256): (u64, [u8; 32]),
        announced: Fingerprint,
    ) -> Result<SnapshotHandle, SnapshotStoreError> {
        let sha256 = announced.check(&meta, sha256)?;
        let path = self.dir.join(file_name(&meta));
        // Check the cluster id before the rename. Under a final name, another cluster's file would prevent startup.
        let handle = SnapshotHandle::new(path.clone(), meta, None, file_bytes, sha256, self.cluster)?;
        let io = |source| SnapshotStoreError::Dir { path: path.display().to_string(), source };
        self.copy_marker.set(handle.meta().position.unwrap_or_default().index).map_err(io)?;
        std::fs::rename(incoming, &path).map_err(io)?;
        File::open(&self.dir).and_then(|dir| dir.sync_all()).map_err(io)?;
        self.add(&handle);
        Ok(handle)
    }

    /// Makes sure that a snapshot is in this store. A file in another directory is copied and verified.
    pub(crate) fn keep(&self, snapshot: &SnapshotHandle) -> Result<(), SnapshotStoreError> {
        if self.files.lock().iter().any(|file| file.path() == snapshot.path()) {
            return Ok(());
        }
        let incoming = self.dir.join(FOREIGN);
        let io = |source| SnapshotStoreError::Dir { path: incoming.display().to_string(), source };
        let mut from = snapshot::export(snapshot.path()).map_err(io)?;
        let mut to = DataFile::create(&incoming).map_err(io)?;
        std::io::copy(&mut from, &mut to).and_then(|_| to.sync_all()).map_err(io)?;
        self.verify_and_adopt(&incoming, Fingerprint::File(snapshot.export_digest()?.1)).map(drop)
    }

    /// Quarantines the files that were found corrupt, for an operator to inspect.
    pub(crate) fn quarantine_corrupt(&self) {
        let mut files = self.files.lock();
        let corrupt: Vec<_> = files.extract_if(.., |file| file.is_corrupt()).collect();
        for file in &corrupt {
            let mut quarantined = file.path().as_os_str().to_owned();
            quarantined.push(QUARANTINE_SUFFIX);
            if let Err(error) = std::fs::rename(file.path(), &quarantined) {
                tracing::warn!(file = %file.path().display(), %error, "can't rename a corrupt snapshot");
            }
            // Its folder would keep a whole state's value files on disk.
            file.retire_folder();
        }
        drop(files);
    }

    /// Adds a file, and removes the oldest ones that are not in use.
    fn add(&self, handle: &SnapshotHandle) {
        self.verified.note(handle);
        let mut files = self.files.lock();
        let replaced: Vec<_> = files.extract_if(.., |file| file.path() == handle.path()).collect();
        files.push(handle.clone());
        files.sort_by_key(|file| std::cmp::Reverse(file.meta().position));
        drop(files);
        replaced.iter().filter(|file| !Arc::ptr_eq(&file.0, &handle.0)).for_each(SnapshotHandle::retire_folder);
        self.remove_old();
    }

    /// Removes the snapshots that end at these entries or are corrupt, if they are not in use and a later one is
    /// intact. Returns whether there were any.
    pub(crate) fn remove_older(&self, indexes: &[Option<u64>]) -> bool {
        let mut has_newer = false;
        self.remove_unused(|file| {
            let is_unwanted = has_newer && (file.is_corrupt() || indexes.contains(&file.last_index()));
            has_newer |= !file.is_corrupt();
            is_unwanted
        })
    }

    fn remove_old(&self) -> bool {
        let mut rank = 0;
        let mut newest_bytes = None;
        let mut has_replaced_corrupt = false;
        self.remove_unused(|file| {
            // A corrupt shared snapshot can keep a copy of all values, and older ones may link its corrupt file.
            has_replaced_corrupt |= rank > 0 && file.is_corrupt() && file.is_shared();
            if has_replaced_corrupt && file.is_shared() {
                return true;
            }
            // A corrupt snapshot must not displace a valid one.
            if file.is_corrupt() {
                return rank > FILES_KEPT;
            }
            rank += 1;
            // An older snapshot that consists mostly of compacted data is not worth its disk space.
            rank > FILES_KEPT || is_outgrown(file.data_bytes(), *newest_bytes.get_or_insert(file.data_bytes()))
        })
    }

    /// Removes the unwanted files that are not in use, and returns whether there were any. `is_unwanted` is called for
    /// each file, newest first.
    fn remove_unused(&self, mut is_unwanted: impl FnMut(&SnapshotHandle) -> bool) -> bool {
        let unlink = |file: SnapshotHandle| {
            // Freeing the space is slow. While the file is open, that waits until the lock is released.
            let open = File::open(file.path());
            if let Err(error) = std::fs::remove_file(file.path()) {
                tracing::warn!(file = %file.path().display(), %error, "can't remove an old snapshot");
            }
            file.retire_folder();
            (file, open)
        };
        let mut files = self.files.lock();
        let removed: Vec<_> = files.extract_if(.., |file| is_unwanted(file) && !file.is_in_use()).map(unlink).collect();
        drop(files);
        !removed.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::{StateConfig, StateMachine};
    use crate::storage::MemoryEngine;
    use crate::types::{LogIndex, NodeId, Term};

    /// The snapshot of an empty state of a cluster.
    fn snapshot_of(cluster: u64, dir: &Path) -> SnapshotHandle {
        let mut machine = StateMachine::open(Arc::new(MemoryEngine::new()), StateConfig::default()).unwrap();
        let position = LogPosition { term: Term::new(3), leader: NodeId::new(1), index: LogIndex::new(9) };
        machine.apply_membership(position, super::super::membership::with_voters(0));
        SnapshotStore::open(dir, ClusterId::new(cluster)).unwrap().write(&machine.pin()).unwrap()
    }

    #[test]
    fn opening_removes_incomplete_snapshots_and_no_other_files() {
        let dir = tempfile::tempdir().unwrap();
        let files = [("1-9.snapshot.tmp", false), (FOREIGN, false), ("r-0.wal", true), ("notes.tmp", true)];
        for (name, _) in files {
            std::fs::write(dir.path().join(name), "x").unwrap();
        }
        SnapshotStore::open(dir.path(), ClusterId::new(7)).unwrap();
        assert_eq!(files.map(|(name, _)| (name, dir.path().join(name).exists())), files);
    }

    #[test]
    fn a_received_snapshot_of_another_cluster_never_gets_a_final_name() {
        let dir = tempfile::tempdir().unwrap();
        let foreign = snapshot_of(8, &dir.path().join("elsewhere"));
        let own = dir.path().join("snapshots");
        let digest = foreign.sha256().unwrap();
        let store = SnapshotStore::open(&own, ClusterId::new(7)).unwrap();
        let incoming = own.join("incoming-00.part");
        std::fs::copy(foreign.path(), &incoming).unwrap();
        let refused = store.verify_and_adopt(&incoming, Fingerprint::File(digest)).unwrap_err();
        assert!(matches!(refused, SnapshotStoreError::OtherCluster { .. }), "{refused}");
        assert!(store.newest().is_none());
        let names: Vec<_> = std::fs::read_dir(&own).unwrap().map(|entry| entry.unwrap().file_name()).collect();
        assert_eq!(names, ["incoming-00.part"]);
        // Under a final name it would keep this node from starting.
        drop(store);
        assert!(SnapshotStore::open(&own, ClusterId::new(7)).unwrap().newest().is_none());
    }

    #[test]
    fn a_received_snapshot_is_accepted_only_if_its_sha256_matches_the_senders_file() {
        let dir = tempfile::tempdir().unwrap();
        let sent = snapshot_of(7, &dir.path().join("leader"));
        let whole = std::fs::read(sent.path()).unwrap();
        let digest = sent.sha256().unwrap();
        let store = SnapshotStore::open(&dir.path().join("snapshots"), ClusterId::new(7)).unwrap();
        let adopt = |bytes: &[u8]| {
            let incoming = store.dir().join("incoming-00.part");
            std::fs::write(&incoming, bytes).unwrap();
            store.adopt_copy(&incoming, digest)
        };
        for at in 0..whole.len() {
            let mut flipped = whole.clone();
            flipped[at] ^= 1;
            assert!(adopt(&flipped).is_err() && adopt(&whole[..at]).is_err(), "byte {at}");
        }
        assert!(adopt(&[&whole[..], &[0]].concat()).is_err() && store.newest().is_none());
        let adopted = adopt(&whole).unwrap();
        assert_eq!((adopted.meta(), adopted.file_bytes()), (sent.meta(), sent.file_bytes()));
        adopted.verify_again().unwrap();
    }

    #[test]
    fn an_outgrown_snapshot_is_rewritten_at_the_same_position_unless_it_is_in_use() {
        let dir = tempfile::tempdir().unwrap();
        let store = SnapshotStore::open(dir.path(), ClusterId::new(7)).unwrap();
        let machine = StateMachine::open(Arc::new(MemoryEngine::new()), StateConfig::default()).unwrap();
        let first = store.write(&machine.pin()).unwrap();
        assert!(Arc::ptr_eq(&first.0, &store.write(&machine.pin()).unwrap().0));
        let held = first.clone();
        assert!(!first.mark_outgrown() && Arc::ptr_eq(&first.0, &store.write(&machine.pin()).unwrap().0));
        drop(held);
        assert!(first.mark_outgrown());
        assert!(Arc::ptr_eq(&first.0, &store.write(&machine.pin()).unwrap().0), "it is held while it is rewritten");
        let path = first.path().to_owned();
        let old = Arc::downgrade(&first.0);
        drop(first);
        let second = store.write(&machine.pin()).unwrap();
        assert!(old.upgrade().is_none() && path == second.path() && store.all().len() == 1);
        second.verify_again().unwrap();
    }

    #[test]
    fn a_full_disk_is_distinguished_from_a_failing_one() {
        let error = |kind: io::ErrorKind| {
            SnapshotStoreError::Write(snapshot::WriteError::Io { action: "write".into(), source: kind.into() })
        };
        assert!(error(io::ErrorKind::StorageFull).is_full());
        assert!(error(io::ErrorKind::QuotaExceeded).is_full());
        assert!(!error(io::ErrorKind::Other).is_full(), "a failed fsync ends the process");
    }
}
