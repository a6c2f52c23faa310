//! Uploads and downloads data objects.
//!
//! An [`Object`] describes a completely stored object with a unique name. A downloaded file gets its final name only if
//! it matches the size and SHA-256 in the manifest and unpacks without error. Packing and unpacking run on blocking
//! threads, and large objects are streamed. `catalogue` adds objects to the archive.

use std::fs;
use std::io::{self, BufReader, BufWriter, Read, Write};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use futures::TryStreamExt as _;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot};
use tokio::task::JoinHandle;

use super::repository::{PART_BYTES, Repository, StoreError, Upload, part_bytes};
use crate::backup::format::layout::{Kind, Layout, is_encrypted};
use crate::backup::format::manifest::{Object, Sha};
use crate::backup::format::seal::{Identities, OpenError, OpenReader, Recipients, SealSummary, SealWriter};
use crate::backup::format::segment::{SegmentEnd, SegmentHeader, SegmentWriter, StateMark};
use crate::backup::restore::point_in_time::{self, TimeRange};
use crate::codec::sha256::Sha256;
use crate::encryption::DataFile;
use crate::host;
use crate::state::LogEntry;
use crate::state::snapshot::{self, SnapshotMeta};
use crate::storage::growing_file::GrowingFile;
use crate::types::{ClusterId, LogPosition};

/// Chunks of a download that may wait for the thread that unpacks them.
const PARTS_WAITING: usize = 2;

/// The most parts of one upload that are in memory. More would not make it faster.
const PARTS_IN_MEMORY_MAX: usize = 4;

/// How many bytes of an encrypted object are read to test a key: enough for a header with several hundred recipients.
const HEADER_BYTES_MAX: usize = 64 * 1024;

/// An object that no key decrypts is hashed in full if it has at most this many bytes, to distinguish a wrong key from
/// corruption.
const WRONG_KEY_HASH_BYTES_MAX: u64 = 64 * 1024 * 1024;

/// How many bytes are unpacked and written at a time: one zstd block, or two blocks of an encrypted file.
const UNPACKED_BYTES: usize = 128 * 1024;

/// Why an object was not stored.
#[derive(Debug, thiserror::Error)]
pub enum StoreDataError {
    /// A request to the store failed.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// The data can't be read or packed on this machine.
    #[error("{0}")]
    Local(#[from] io::Error),
}

/// Why an object was not fetched.
#[derive(Debug, thiserror::Error)]
pub enum FetchError {
    /// A request to the store failed.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// The object does not match the manifest.
    #[error("{name}: corrupt: {why}")]
    Damaged {
        /// The object's name.
        name: String,
        /// What is wrong with it.
        why: String,
    },
    /// The object can't be decrypted or decompressed.
    #[error("{name}: {source}")]
    Open {
        /// The object's name.
        name: String,
        /// The underlying error.
        source: OpenError,
    },
    /// A write to the local disk failed.
    #[error("can't write {}: {source}", .path.display())]
    Local {
        /// The path of the file or directory.
        path: PathBuf,
        /// The underlying error.
        source: io::Error,
    },
}

/// Stores entries of the log that follow `previous`, at least one.
///
/// # Errors
/// [`StoreDataError`].
pub async fn store_entries(
    repository: &Repository,
    cluster: ClusterId,
    previous: Option<LogPosition>,
    entries: Vec<LogEntry>,
    state: Option<StateMark>,
    recipients: &Recipients,
) -> Result<Object, StoreDataError> {
    let first = entries.first().map_or(0, |entry| entry.position.index.get());
    let times = point_in_time::span(&entries);
    let keys = recipients.clone();
    let packing = host::blocking(move || {
        let sealing = SealWriter::new(Vec::new(), &keys)?;
        let mut writer = SegmentWriter::new(sealing, &SegmentHeader { cluster, previous })?;
        for entry in &entries {
            writer.push(entry)?;
        }
        let (end, sealing) = writer.finish(state)?;
        let (sealed, bytes) = sealing.finish()?;
        Ok::<_, io::Error>((end, sealed, bytes))
    });
    let (end, sealed, bytes) = packing.await.map_err(io::Error::other)??;
    let name = Layout::new(cluster).log(first, end.last.index.get(), host::random(), !recipients.is_empty());
    put(repository, &name, Bytes::from(bytes)).await?;
    let previous = previous.map(Into::into);
    Ok(object(name, Kind::Log, sealed, end.last, end.state, times, previous))
}

/// Uploads a buffer, as a multipart upload if it is large.
async fn put(repository: &Repository, name: &str, bytes: Bytes) -> Result<(), StoreError> {
    if bytes.len() <= PART_BYTES {
        return repository.create(name, bytes).await;
    }
    let mut upload = repository.upload(name).await?;
    for begin in (0..bytes.len()).step_by(PART_BYTES) {
        if let Err(error) = upload.part(bytes.slice(begin..bytes.len().min(begin + PART_BYTES))).await {
            upload.abort().await;
            return Err(error);
        }
    }
    upload.complete().await
}

pub(in crate::backup) fn object(
    name: String,
    kind: Kind,
    sealed: SealSummary,
    last: LogPosition,
    state: Option<StateMark>,
    times: Option<(u64, u64)>,
    previous: Option<crate::backup::format::manifest::ManifestPosition>,
) -> Object {
    let SealSummary { bytes, sha256, plain_bytes } = sealed;
    let sha256 = Sha(sha256);
    let last = last.into();
    let state = state.map(Into::into);
    Object { name, kind, bytes, sha256, plain_bytes, previous, last, state, times }
}

/// A file to upload.
pub struct UploadFile {
    pub(crate) path: PathBuf,
    /// Opens its content. Blocks on the disk.
    pub(crate) open: Box<dyn Fn() -> io::Result<Box<dyn Read + Send>> + Send + Sync>,
}

impl UploadFile {
    /// The file at `path`. A shared snapshot is opened in its self-contained form.
    #[must_use]
    pub fn at(path: &Path) -> Self {
        let opened = path.to_owned();
        Self { path: path.to_owned(), open: Box::new(move || snapshot::export(&opened)) }
    }
}

/// Stores a snapshot file, whose header is `meta`. `throttle` is called before each part is sent, with its length in
/// bytes.
///
/// # Errors
/// [`StoreDataError`]; no partial object appears in the store.
pub async fn store_snapshot<F: Future<Output = ()>>(
    repository: &Repository,
    file: UploadFile,
    meta: &SnapshotMeta,
    recipients: &Recipients,
    throttle: impl FnMut(usize) -> F,
) -> Result<Object, StoreDataError> {
    let last = meta.position.ok_or_else(|| io::Error::other("the snapshot contains no log entry"))?;
    let name = Layout::new(meta.cluster_id).full(last.index.get(), host::random(), !recipients.is_empty());
    let sealed = store_file(repository, &name, file, recipients, throttle).await?;
    let state = StateMark { revision: meta.revision, hash: meta.hash };
    let at = meta.created_at.get();
    Ok(object(name, Kind::Full, sealed, last, Some(state), Some((at, at)), None))
}

/// Uploads the unpacked content of `original` from `path`, under a new name and encrypted to `recipients`.
///
/// # Errors
/// [`StoreDataError`]; no partial object appears in the store.
pub(in crate::backup) async fn store_again(
    repository: &Repository,
    cluster: ClusterId,
    original: &Object,
    path: &Path,
    recipients: &Recipients,
) -> Result<Object, StoreDataError> {
    let name = another_name(cluster, original, !recipients.is_empty());
    let SealSummary { bytes, sha256, plain_bytes } =
        store_file(repository, &name, UploadFile::at(path), recipients, |_| std::future::ready(())).await?;
    Ok(Object { name, bytes, sha256: Sha(sha256), plain_bytes, ..original.clone() })
}

/// A new name for the content of `object`.
pub(in crate::backup) fn another_name(cluster: ClusterId, object: &Object, encrypted: bool) -> String {
    let layout = Layout::new(cluster);
    let first = object.previous.map_or(0, |previous| previous.index + 1);
    match object.kind {
        Kind::Full => layout.full(object.last.index, host::random(), encrypted),
        Kind::Log => layout.log(first, object.last.index, host::random(), encrypted),
    }
}

/// Packs a file and stores it.
async fn store_file<F: Future<Output = ()>>(
    repository: &Repository,
    name: &str,
    UploadFile { path, open }: UploadFile,
    recipients: &Recipients,
    mut throttle: impl FnMut(usize) -> F,
) -> Result<SealSummary, StoreDataError> {
    let keys = recipients.clone();
    let part_bytes = part_bytes(sealed_bytes_max(snapshot::export_bytes_max(&path)?));
    let (parts, mut waiting) = PartWriter::channel(part_bytes, repository.buffer_bytes());
    let packing = host::blocking(move || {
        let sealing = SealWriter::new(parts, &keys)?;
        let mut sealing = BufWriter::with_capacity(PART_BYTES / 8, sealing);
        io::copy(&mut BufReader::with_capacity(PART_BYTES / 8, open()?), &mut sealing)?;
        let (sealed, mut parts) = sealing.into_inner().map_err(io::IntoInnerError::into_error)?.finish()?;
        parts.send()?;
        Ok::<_, io::Error>(sealed)
    });
    let mut upload = repository.upload(name).await?;
    while let Some((part, _memory)) = waiting.recv().await {
        throttle(part.len()).await;
        if let Err(error) = upload.part(part).await {
            // Stops the packing thread at its next part.
            drop(waiting);
            upload.abort().await;
            return Err(error.into());
        }
    }
    let sealed = match packing.await.map_err(io::Error::other).flatten() {
        Ok(sealed) => sealed,
        Err(error) => {
            upload.abort().await;
            return Err(error.into());
        }
    };
    upload.complete().await?;
    Ok(sealed)
}

/// An upper bound on the packed size: zstd and age add less than 1 %, plus their headers.
fn sealed_bytes_max(bytes: u64) -> u64 {
    bytes.saturating_add(bytes / 100).saturating_add(HEADER_BYTES_MAX as u64)
}

/// An upload part, and the permit for its memory. Hold the permit until the part is sent.
pub(super) type Part = (Bytes, OwnedSemaphorePermit);

/// Splits the bytes written to it into upload parts of equal size, and sends them to a channel.
pub(super) struct PartWriter {
    parts: mpsc::Sender<Part>,
    part_bytes: usize,
    /// One permit for each part that is being filled, is waiting, or is being sent.
    memory: Arc<Semaphore>,
    filled: Option<(Vec<u8>, OwnedSemaphorePermit)>,
}

impl PartWriter {
    /// The parts take at most `buffer_bytes` of memory, unless a single one is larger.
    pub(in crate::backup) fn channel(part_bytes: usize, buffer_bytes: usize) -> (Self, mpsc::Receiver<Part>) {
        let count = (buffer_bytes / part_bytes).clamp(1, PARTS_IN_MEMORY_MAX);
        let (parts, waiting) = mpsc::channel(count);
        (Self { parts, part_bytes, memory: Arc::new(Semaphore::new(count)), filled: None }, waiting)
    }

    pub(in crate::backup) fn send(&mut self) -> io::Result<()> {
        let Some((part, permit)) = self.filled.take().filter(|(part, _)| !part.is_empty()) else { return Ok(()) };
        // The channel has capacity for every permit.
        self.parts.try_send((part.into(), permit)).map_err(|_| aborted())
    }

    /// Waits for the memory of the next part, or for the end of the upload.
    fn reserve(&self) -> io::Result<OwnedSemaphorePermit> {
        // Don't block while there is a permit: `host` may run this as a task instead of a thread.
        Arc::clone(&self.memory).try_acquire_owned().or_else(|_| {
            futures::executor::block_on(async {
                tokio::select! {
                    biased;
                    () = self.parts.closed() => Err(aborted()),
                    permit = Arc::clone(&self.memory).acquire_owned() => permit.map_err(io::Error::other),
                }
            })
        })
    }
}

fn aborted() -> io::Error {
    io::Error::other("the upload was aborted")
}

impl Write for PartWriter {
    fn write(&mut self, buf: &[u8]) -> io::Result<usize> {
        let filled = match self.filled.take() {
            Some(filled) => filled,
            None => self.reserve().map(|permit| (Vec::with_capacity(self.part_bytes), permit))?,
        };
        let (part, _) = self.filled.insert(filled);
        let taken = buf.len().min(self.part_bytes - part.len());
        part.extend_from_slice(&buf[..taken]);
        if part.len() == self.part_bytes {
            self.send()?;
        }
        Ok(taken)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Downloads an object and unpacks it to `path`. The file is fsynced, and appears only once it is verified.
/// `on_progress` receives the size of each downloaded chunk.
///
/// # Errors
/// [`FetchError`].
pub async fn fetch(
    repository: &Repository,
    object: &Object,
    identities: &Identities,
    path: &Path,
    on_progress: impl Fn(usize),
) -> Result<(), FetchError> {
    fetch_to(
        repository,
        object,
        identities,
        Destination { path: path.to_owned(), is_synced: true, growing: None },
        on_progress,
    )
    .await
}

/// A downloaded file, which is removed when this is dropped.
pub(in crate::backup) struct LocalFile(pub(in crate::backup) PathBuf);

impl Drop for LocalFile {
    fn drop(&mut self) {
        if let Err(error) = fs::remove_file(&self.0) {
            tracing::debug!(file = %self.0.display(), %error, "can't remove a downloaded file");
        }
    }
}

/// The file that an object is unpacked to.
pub(in crate::backup) struct Destination {
    pub(in crate::backup) path: PathBuf,
    /// Whether the file is fsynced before it gets its name.
    pub(in crate::backup) is_synced: bool,
    /// Lets another thread read the file during the download. It is completed only if the object matches the manifest.
    pub(in crate::backup) growing: Option<GrowingFile>,
}

/// Like [`fetch`], with a choice of how the file is written.
pub(in crate::backup) async fn fetch_to(
    repository: &Repository,
    object: &Object,
    identities: &Identities,
    to: Destination,
    on_progress: impl Fn(usize),
) -> Result<(), FetchError> {
    let (bytes, mut stream) = repository.stream(&object.name).await?;
    if bytes != object.bytes {
        return Err(corrupt(object, format!("it has {bytes} bytes, not {}", object.bytes)));
    }
    let (parts, arrived) = mpsc::channel(PARTS_WAITING);
    let (hashed, sha256) = oneshot::channel();
    let download = DownloadReader { parts: arrived, rest: Bytes::new(), sha256 };
    let expected = object.clone();
    let keys = identities.clone();
    let path = to.path.clone();
    let unpacking = host::blocking(move || unpack(&expected, download, &keys, to));
    // Hash here, in parallel with the unpacking thread: on some CPUs, hashing takes longer than unpacking.
    let mut hash = Sha256::new();
    let received = async {
        while let Some(part) = stream.try_next().await? {
            on_progress(part.len());
            hash.update(&part);
            if parts.send(part).await.is_err() {
                break;
            }
        }
        Ok::<_, StoreError>(())
    };
    let received = received.await;
    drop(parts);
    // A dropped receiver means that unpacking has failed. Its error is returned below.
    let _ = hashed.send(Sha(hash.finalize()));
    let unpacked = unpacking.await.map_err(|error| local(&path)(io::Error::other(error)));
    // Return a store error before an unpacking error, because a failed download also truncates the file.
    received?;
    unpacked?
}

/// Checks that the private keys decrypt an object, by reading only its beginning.
///
/// # Errors
/// [`FetchError`]; [`FetchError::Open`] if they don't.
pub async fn opens(repository: &Repository, object: &Object, identities: &Identities) -> Result<(), FetchError> {
    let (_, mut stream) = repository.stream(&object.name).await?;
    let mut begin = BytesMut::new();
    while begin.len() < HEADER_BYTES_MAX
        && let Some(part) = stream.try_next().await?
    {
        begin.extend_from_slice(&part);
    }
    let open = |source| FetchError::Open { name: object.name.clone(), source };
    OpenReader::new(&begin[..], is_encrypted(&object.name), identities).map(drop).map_err(open)
}

fn corrupt(object: &Object, why: String) -> FetchError {
    FetchError::Damaged { name: object.name.clone(), why }
}

fn local(path: &Path) -> impl FnOnce(io::Error) -> FetchError {
    let path = path.to_owned();
    move |source| FetchError::Local { path, source }
}

/// Unpacks a download into a file.
fn unpack(
    object: &Object,
    mut download: DownloadReader,
    identities: &Identities,
    Destination { path, is_synced, growing }: Destination,
) -> Result<(), FetchError> {
    let name = || object.name.clone();
    let mut temporary = path.as_os_str().to_owned();
    temporary.push(".part");
    let temporary = PathBuf::from(temporary);
    let file = Arc::new(DataFile::create(&temporary).map_err(local(&temporary))?);
    let opened = OpenReader::new(&mut download, is_encrypted(&object.name), identities);
    if matches!(opened, Err(OpenError::WrongIdentity)) && object.bytes <= WRONG_KEY_HASH_BYTES_MAX {
        drop(opened);
        // The header that lists the recipients may itself be corrupt.
        check_digest(object, download)?;
        return Err(FetchError::Open { name: name(), source: OpenError::WrongIdentity });
    }
    let mut reader = opened.map_err(|source| FetchError::Open { name: name(), source })?;
    let mut buffer = vec![0; UNPACKED_BYTES];
    let mut unpacked = 0_u64;
    loop {
        let read = read_fully(&mut reader, &mut buffer).map_err(|error| corrupt(object, error.to_string()))?;
        unpacked += read as u64;
        // Check before writing: a few bytes can unpack to more than any disk holds.
        if unpacked > object.plain_bytes || (read == 0 && unpacked < object.plain_bytes) {
            return Err(corrupt(object, format!("it does not unpack to {} bytes", object.plain_bytes)));
        }
        if read == 0 {
            break;
        }
        file.write_all_at(&buffer[..read], unpacked - read as u64).map_err(local(&temporary))?;
        growing.iter().for_each(|growing| growing.extend_to(&file, unpacked));
    }
    drop(reader);
    check_digest(object, download)?;
    if is_synced {
        file.sync_all().map_err(local(&temporary))?;
    }
    fs::rename(&temporary, &path).map_err(local(&path))?;
    growing.into_iter().for_each(GrowingFile::complete);
    Ok(())
}

/// Reads until the buffer is full or the input ends. Returns the number of bytes read.
fn read_fully(reader: &mut impl Read, buffer: &mut [u8]) -> io::Result<usize> {
    let mut filled = 0;
    while filled < buffer.len() {
        match reader.read(&mut buffer[filled..])? {
            0 => break,
            read => filled += read,
        }
    }
    Ok(filled)
}

/// Reads the rest of the download, and compares its SHA-256 with the manifest. The hash also covers trailing bytes that
/// the decoders did not read.
fn check_digest(object: &Object, mut download: DownloadReader) -> Result<(), FetchError> {
    io::copy(&mut download, &mut io::sink()).map_err(|error| corrupt(object, error.to_string()))?;
    if download.sha256.blocking_recv().is_ok_and(|sha256| sha256 == object.sha256) {
        return Ok(());
    }
    Err(corrupt(object, "its SHA-256 does not match the manifest".into()))
}

/// A blocking reader over the chunks of a download.
struct DownloadReader {
    parts: mpsc::Receiver<Bytes>,
    rest: Bytes,
    /// The digest of all chunks, sent after the last one.
    sha256: oneshot::Receiver<Sha>,
}

impl Read for DownloadReader {
    fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        while self.rest.is_empty() {
            match self.parts.blocking_recv() {
                Some(part) => self.rest = part,
                None => return Ok(0),
            }
        }
        let taken = buf.len().min(self.rest.len());
        buf[..taken].copy_from_slice(&self.rest.split_to(taken));
        Ok(taken)
    }
}

/// How many batches of entries may wait to be compressed.
const BATCHES_WAITING: usize = 1;

/// Describes a log object before it is uploaded.
pub(in crate::backup) struct LogObject {
    pub(in crate::backup) cluster: ClusterId,
    /// The entry right before the first.
    pub(in crate::backup) previous: Option<LogPosition>,
    /// Index of the first entry.
    pub(in crate::backup) first: u64,
    /// The last entry.
    pub(in crate::backup) last: LogPosition,
    /// The state after the last entry, if known.
    pub(in crate::backup) state: Option<StateMark>,
}

type PackedSegment = (SegmentEnd, SealSummary, Option<TimeRange>);

/// A log object that is being uploaded.
///
/// Only a few upload parts and batches of entries are in memory at a time. The object appears in the store only when it
/// is complete.
pub(in crate::backup) struct LogObjectWriter {
    description: LogObject,
    name: String,
    batches: mpsc::Sender<Vec<LogEntry>>,
    parts: mpsc::Receiver<Part>,
    packing: JoinHandle<io::Result<PackedSegment>>,
    upload: Upload,
}

impl LogObject {
    /// Starts the upload.
    ///
    /// # Errors
    /// [`StoreDataError`].
    pub(in crate::backup) async fn begin(
        self,
        repository: &Repository,
        keys: &Recipients,
    ) -> Result<LogObjectWriter, StoreDataError> {
        let last = self.last.index.get();
        let name = Layout::new(self.cluster).log(self.first, last, host::random(), !keys.is_empty());
        let upload = repository.upload(&name).await?;
        let (batches, mut arriving) = mpsc::channel::<Vec<LogEntry>>(BATCHES_WAITING);
        let (packed, parts) = PartWriter::channel(PART_BYTES, repository.buffer_bytes());
        let keys = keys.clone();
        let header = SegmentHeader { cluster: self.cluster, previous: self.previous };
        let state = self.state;
        let packing = host::spawn_blocking(move || {
            let sealing = BufWriter::with_capacity(PART_BYTES / 8, SealWriter::new(packed, &keys)?);
            let mut writer = SegmentWriter::new(sealing, &header)?;
            let mut all_times: Option<TimeRange> = None;
            while let Some(entries) = arriving.blocking_recv() {
                for entry in &entries {
                    writer.push(entry)?;
                }
                all_times = point_in_time::join(all_times, point_in_time::span(&entries));
            }
            let (end, mut sealing) = writer.finish(state)?;
            sealing.flush()?;
            let sealing = sealing.into_inner().map_err(io::IntoInnerError::into_error)?;
            let (sealed, mut parts) = sealing.finish()?;
            parts.send()?;
            Ok((end, sealed, all_times))
        });
        Ok(LogObjectWriter { description: self, name, batches, parts, packing, upload })
    }
}

impl LogObjectWriter {
    /// Adds the next entries. Returns how many bytes were sent meanwhile.
    ///
    /// # Errors
    /// [`StoreDataError`].
    pub(in crate::backup) async fn push(&mut self, entries: Vec<LogEntry>) -> Result<u64, StoreDataError> {
        let mut sent = 0;
        loop {
            tokio::select! {
                biased;
                permit = self.batches.reserve() => {
                    // A closed channel means that packing has failed. `finish` returns its error.
                    if let Ok(permit) = permit {
                        permit.send(entries);
                    }
                    return Ok(sent);
                }
                Some((part, _memory)) = self.parts.recv() => {
                    sent += part.len() as u64;
                    self.upload.part(part).await?;
                }
            }
        }
    }

    /// Completes the upload.
    ///
    /// # Errors
    /// [`StoreDataError`]; the object does not appear in the store.
    pub(in crate::backup) async fn finish(self) -> Result<Object, StoreDataError> {
        let Self { description, name, batches, mut parts, packing, mut upload } = self;
        drop(batches);
        while let Some((part, _memory)) = parts.recv().await {
            upload.part(part).await?;
        }
        let packed = packing.await.map_err(io::Error::other).flatten();
        let packed = packed.and_then(|packed| match packed.0.last == description.last {
            true => Ok(packed),
            false => Err(io::Error::other("the log object does not end at the expected entry")),
        });
        match packed {
            Ok((end, sealed, times)) => {
                upload.complete().await?;
                let previous = description.previous.map(Into::into);
                Ok(object(name, Kind::Log, sealed, end.last, end.state, times, previous))
            }
            Err(error) => {
                upload.abort().await;
                Err(error.into())
            }
        }
    }

    /// Aborts the upload.
    pub(in crate::backup) async fn abort(self) {
        self.upload.abort().await;
    }
}

#[cfg(test)]
mod tests;
