//! Access to named objects under one prefix of an object store. All object store requests go through this module.
//!
//! [`Repository::create`] never overwrites an object. After an ambiguous error it inspects the object to determine the
//! outcome. Errors are classified by what the operator must do. Reads have size limits, and requests time out, also in
//! mid-transfer. A cancelled multipart upload is aborted in the store.

pub(crate) mod directory;
mod error;

use std::collections::BTreeMap;
use std::fmt;
use std::io::{self, SeekFrom};
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use backon::BackoffBuilder as _;
use bytes::{Bytes, BytesMut};
use futures::future::join_all;
use futures::stream::{self, BoxStream};
use futures::{StreamExt as _, TryStreamExt as _};
use object_store::path::Path;
use object_store::retry::{RetryContext, RetryFailure, RetryPolicy};
use object_store::{
    GetOptions, GetResult, GetResultPayload, MultipartUpload, ObjectMeta, ObjectStore, ObjectStoreExt as _, PutMode,
    PutMultipartOptions, PutOptions, PutPayload,
};
use tokio::io::{AsyncReadExt as _, AsyncSeekExt as _};
use tokio::runtime::Handle;
use tokio_util::io::ReaderStream;
use tokio_util::task::TaskTracker;

use self::directory::DirectoryGuard;
use self::error::{describe, is_contended};
use super::bucket::REQUEST_TIMEOUT;
use crate::clock;
use crate::rate_limit::ByteRateLimiter;
use crate::types::WallTime;

pub use self::error::StoreError;

/// The minimum part size of a multipart upload, in bytes (see [`part_bytes`]). It is above the stores' minimum, and
/// small enough to keep a few parts in memory.
pub const PART_BYTES: usize = 8 * 1024 * 1024;

/// The limit of S3 and Google on parts per object.
pub(in crate::backup) const PARTS_MAX: u64 = if cfg!(test) { 4 } else { 10_000 };

/// Larger objects are read in ranges of this many bytes. One request for a large snapshot on a slow link would exceed
/// [`REQUEST_TIMEOUT`].
const RANGE_BYTES: u64 = if cfg!(test) { 64 * 1024 } else { 16 * 1024 * 1024 };

/// How many ranges of an object are read concurrently.
const RANGES_AHEAD: usize = 2;

/// About this many ranges of a download are in memory: those that are being read, and those that wait for the caller.
const RANGES_IN_MEMORY: usize = 5;

/// The chunk size for reading a local file, in bytes. object_store's own 8 KiB chunks each need a switch to another
/// thread and back, which took three quarters of the download time.
const FILE_PIECE_BYTES: usize = 1024 * 1024;

/// The timeout for a response or for its next chunk, not counting upload time. It is longer than the time for which the
/// store client retries transient errors (`bucket`).
pub const ANSWER_TIMEOUT: Duration = Duration::from_secs(15);

/// The base timeout for completing a multipart upload, which takes minutes on some stores and disks. The time for the
/// object's size at `JOINING_RATE_MIN` is added.
pub const JOINING_TIMEOUT: Duration = Duration::from_mins(5);

/// The slowest supported rate at which a store assembles parts, in bytes per second.
const JOINING_RATE_MIN: u64 = 4 * 1024 * 1024;

/// The slowest supported upload rate, in bytes per second.
const SENDING_RATE_MIN: u64 = 64 * 1024;

/// The number of retries, and the first delay, for a write that conflicts with another request for the same name.
const CONFLICTS_MAX: usize = 5;
const CONFLICT_DELAY: Duration = Duration::from_millis(100);

/// How many objects are looked up concurrently.
const LOOKUPS_AT_ONCE: usize = 32;

/// The part size for an object of at most `object_bytes`. All parts but the last have this size, as some stores
/// require.
#[must_use]
pub fn part_bytes(object_bytes: u64) -> usize {
    let least = object_bytes.div_ceil(PARTS_MAX).next_multiple_of(1024 * 1024);
    usize::try_from(least).unwrap_or(usize::MAX).max(PART_BYTES)
}

/// The timeout for a request that uploads this many bytes.
fn upload_timeout(bytes: usize) -> Duration {
    ANSWER_TIMEOUT + Duration::from_secs(bytes as u64 / SENDING_RATE_MIN)
}

/// Waits for a request for at most `limit`.
async fn with_timeout<T>(
    limit: Duration,
    request: impl Future<Output = object_store::Result<T>>,
) -> Result<object_store::Result<T>, StoreError> {
    tokio::time::timeout(limit, request).await.map_err(|_| StoreError::silent(limit))
}

/// Like [`with_timeout`], but repeats a write while the store rejects it because of other writes.
async fn write_with_retries<T, F: Future<Output = object_store::Result<T>>>(
    limit: Duration,
    write: impl Fn() -> F,
) -> Result<object_store::Result<T>, StoreError> {
    let mut waits =
        backon::ExponentialBuilder::new().with_min_delay(CONFLICT_DELAY).with_max_times(CONFLICTS_MAX).build();
    loop {
        let result = with_timeout(limit, write()).await?;
        let is_retried = result.as_ref().is_err_and(|error| is_contended(&describe(error)));
        match waits.next().filter(|_| is_retried) {
            Some(wait) => tokio::time::sleep(wait).await,
            None => return Ok(result),
        }
    }
}

/// Applies [`ANSWER_TIMEOUT`] to each item of a streamed response.
fn with_item_timeout<T: Send + 'static>(
    name: &str,
    pieces: BoxStream<'static, object_store::Result<T>>,
    classify: fn(&str, &object_store::Error) -> StoreError,
) -> BoxStream<'static, Result<T, StoreError>> {
    let next = move |(mut pieces, name): (BoxStream<'static, object_store::Result<T>>, String)| async move {
        let piece = match with_timeout(ANSWER_TIMEOUT, async { pieces.next().await.transpose() }).await {
            Ok(piece) => piece.map_err(|error| classify(&name, &error)),
            Err(silent) => Err(silent),
        };
        Ok::<_, StoreError>(piece?.map(|piece| (piece, (pieces, name))))
    };
    stream::try_unfold((pieces, name.to_owned()), next).boxed()
}

/// The body of a response, with a timeout for each chunk.
fn content(name: &str, found: GetResult) -> BoxStream<'static, Result<Bytes, StoreError>> {
    let begin = found.range.start;
    let bytes = found.range.end - found.range.start;
    let pieces = match found.payload {
        GetResultPayload::File(file, _) => {
            let mut file = tokio::fs::File::from_std(file);
            let open = async move {
                file.seek(SeekFrom::Start(begin)).await?;
                Ok::<_, io::Error>(ReaderStream::with_capacity(file.take(bytes), FILE_PIECE_BYTES))
            };
            let failed = |error: io::Error| object_store::Error::Generic { store: "file", source: error.into() };
            stream::once(open).try_flatten().map_err(failed).boxed()
        }
        GetResultPayload::Stream(pieces) => pieces,
    };
    with_item_timeout(name, pieces, StoreError::of)
}

/// The name, size and upload time of a stored object.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ObjectInfo {
    /// Its name, below the prefix.
    pub name: String,
    /// Its length.
    pub bytes: u64,
    /// When it was stored, by the store's clock.
    pub stored_at: WallTime,
}

/// Objects below a prefix. A cheap handle.
#[derive(Clone)]
pub struct Repository {
    store: Arc<dyn ObjectStore>,
    prefix: Path,
    /// The URL for messages, without secrets.
    url: Arc<str>,
    /// The tasks that abort dropped multipart uploads.
    aborts: TaskTracker,
    /// The download rate limit.
    reading: Arc<ByteRateLimiter>,
    /// The memory for one upload or download of a large object.
    buffer_bytes: usize,
    guard: Option<DirectoryGuard>,
}

impl fmt::Debug for Repository {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Repository").field(&self.url).finish()
    }
}

impl Repository {
    /// The objects under `prefix` in `store`. `url` is shown in messages.
    #[must_use]
    pub fn new(store: Arc<dyn ObjectStore>, prefix: Path, url: &str) -> Self {
        let reading = Arc::new(ByteRateLimiter::new(None));
        let aborts = TaskTracker::new();
        Self { store, prefix, url: url.into(), aborts, reading, buffer_bytes: usize::MAX, guard: None }
    }

    /// Checks a directory before each write, so that none lands below an unmounted mount point.
    pub(crate) fn guarded(self, guard: DirectoryGuard) -> Self {
        Self { guard: Some(guard), ..self }
    }

    pub(crate) fn guard(&self) -> Option<DirectoryGuard> {
        self.guard
    }

    pub(in crate::backup) async fn check_guard(&self) -> Result<(), StoreError> {
        match self.guard {
            Some(guard) if !Box::pin(guard.holds(self)).await? => {
                Err(StoreError::Failed { why: directory::refusal(self) })
            }
            _ => Ok(()),
        }
    }

    /// Limits the memory of each upload and download, but not below [`PART_BYTES`].
    pub(crate) fn with_buffer_bytes(self, bytes: Option<usize>) -> Self {
        Self { buffer_bytes: bytes.unwrap_or(usize::MAX).max(PART_BYTES), ..self }
    }

    pub(super) fn buffer_bytes(&self) -> usize {
        self.buffer_bytes
    }

    /// Limits the download rate. A single request may exceed it as a burst.
    #[must_use]
    pub fn limited(self, bytes_per_second: Option<u64>) -> Self {
        Self { reading: Arc::new(ByteRateLimiter::new(bytes_per_second)), ..self }
    }

    /// Tracks the aborts of dropped multipart uploads in `aborts`, so that the owner of the runtime can wait for them
    /// before shutdown.
    pub(crate) fn tracked(self, aborts: TaskTracker) -> Self {
        Self { aborts, ..self }
    }

    /// The URL for messages, without secrets.
    #[must_use]
    pub fn url(&self) -> &str {
        &self.url
    }

    /// Stores a small object under a new name. Succeeds if the object exists with the same content, so a retry is safe.
    ///
    /// # Errors
    /// [`StoreError`]; [`StoreError::Exists`] if there is another object of that name.
    pub async fn create(&self, name: &str, content: Bytes) -> Result<(), StoreError> {
        self.check_guard().await?;
        let path = self.path(name);
        let put = || {
            let options = PutOptions { mode: PutMode::Create, ..PutOptions::default() };
            self.store.put_opts(&path, PutPayload::from_bytes(content.clone()), options)
        };
        // After a timeout, skip the check below: a hanging store would not answer it either.
        let Err(error) = write_with_retries(upload_timeout(content.len()), put).await? else { return Ok(()) };
        let error = StoreError::of_create(name, &error);
        // A retried request may find the object that its first attempt stored.
        let is_ambiguous =
            matches!(error, StoreError::Exists { .. } | StoreError::Failed { .. } | StoreError::NoRoom { .. });
        if is_ambiguous && self.get(name, content.len()).await.is_ok_and(|found| found == content) {
            return Ok(());
        }
        Err(error)
    }

    /// Starts a multipart upload. The name must be unique, which is not checked.
    ///
    /// # Errors
    /// [`StoreError`].
    pub async fn upload(&self, name: &str) -> Result<Upload, StoreError> {
        self.check_guard().await?;
        let path = self.path(name);
        let retries = Arc::new(PartRetries::default());
        let options = PutMultipartOptions::default().with_retry_policy(retries.clone());
        let upload = with_timeout(ANSWER_TIMEOUT, self.store.put_multipart_opts(&path, options)).await?;
        let upload = upload.map_err(|error| StoreError::of(name, &error))?;
        Ok(Upload { upload: Some(upload), retries, sent: 0, name: name.to_owned(), aborts: self.aborts.clone() })
    }

    /// Reads a small object.
    ///
    /// # Errors
    /// [`StoreError`].
    pub async fn get(&self, name: &str, bytes_max: usize) -> Result<Bytes, StoreError> {
        let (bytes, mut stream) = self.stream(name).await?;
        let too_large = |bytes| StoreError::TooLarge { name: name.to_owned(), bytes, bytes_max: bytes_max as u64 };
        if bytes > bytes_max as u64 {
            return Err(too_large(bytes));
        }
        let mut content = BytesMut::new();
        while let Some(part) = stream.try_next().await? {
            if content.len() + part.len() > bytes_max {
                return Err(too_large((content.len() + part.len()) as u64));
            }
            content.extend_from_slice(&part);
        }
        Ok(content.freeze())
    }

    /// Reads an object: its length, and its content in pieces.
    ///
    /// # Errors
    /// [`StoreError`].
    pub async fn stream(&self, name: &str) -> Result<(u64, BoxStream<'static, Result<Bytes, StoreError>>), StoreError> {
        let path = self.path(name);
        // Wait for the rate limit first, so that the wait does not count towards the request's timeout.
        self.reading.turn(0).await;
        let found = with_timeout(ANSWER_TIMEOUT, self.store.get_opts(&path, GetOptions::default())).await?;
        let found = match found {
            Ok(found) => found,
            Err(error) => return Err(self.read_error(name, &error).await),
        };
        let bytes = found.meta.size;
        if bytes <= RANGE_BYTES {
            self.reading.charge(bytes);
            let mut download = Download::new(Arc::clone(&self.store), path, name.to_owned(), 0..bytes);
            download.read_from(found);
            return Ok((bytes, download.into_stream()));
        }
        // Read in ranges, because the request timeout does not depend on the size.
        drop(found);
        let range_bytes = RANGE_BYTES.min((self.buffer_bytes / RANGES_IN_MEMORY) as u64);
        let begins = (0..bytes.div_ceil(range_bytes)).map(move |at| at * range_bytes);
        let store = Arc::clone(&self.store);
        let reading = Arc::clone(&self.reading);
        let name = name.to_owned();
        let ranges = begins.map(move |begin| {
            let store = Arc::clone(&store);
            let reading = Arc::clone(&reading);
            let path = path.clone();
            let name = name.clone();
            async move {
                let end = bytes.min(begin + range_bytes);
                reading.turn(end - begin).await;
                let mut read = BytesMut::with_capacity((end - begin) as usize);
                let mut pieces = Download::new(store, path, name, begin..end).into_stream();
                while let Some(piece) = pieces.try_next().await? {
                    read.extend_from_slice(&piece);
                }
                Ok(read.freeze())
            }
        });
        Ok((bytes, stream::iter(ranges).buffered(RANGES_AHEAD).boxed()))
    }

    /// Checks that an object, which is not empty, can be read.
    pub(super) async fn read_first_byte(&self, name: &str) -> Result<(), StoreError> {
        let options = GetOptions { range: Some((0..1).into()), ..GetOptions::default() };
        let found = with_timeout(ANSWER_TIMEOUT, self.store.get_opts(&self.path(name), options)).await?;
        let Err(error) = found.map(drop) else { return Ok(()) };
        Err(self.read_error(name, &error).await)
    }

    /// The size and upload time of an object.
    ///
    /// # Errors
    /// [`StoreError`].
    pub async fn head(&self, name: &str) -> Result<ObjectInfo, StoreError> {
        let path = self.path(name);
        let found = with_timeout(ANSWER_TIMEOUT, self.store.head(&path)).await?;
        match found {
            Ok(meta) => Ok(self.listed(&meta)),
            Err(error) => Err(self.read_error(name, &error).await),
        }
    }

    /// As [`Self::head`], but a missing object is no error.
    pub(crate) async fn find(&self, name: &str) -> Result<Option<ObjectInfo>, StoreError> {
        match self.head(name).await {
            Err(StoreError::Missing { .. }) => Ok(None),
            found => found.map(Some),
        }
    }

    /// Classifies a failed read. S3 can deny the read of a missing object to credentials that may list only a prefix,
    /// so a listing decides whether a denied object exists.
    async fn read_error(&self, name: &str, error: &object_store::Error) -> StoreError {
        let error = StoreError::of(name, error);
        if !matches!(error, StoreError::Forbidden { .. }) {
            return error;
        }
        let path = self.path(name);
        let folder = name.rsplit_once('/').map_or_else(|| self.prefix.clone(), |(folder, _)| self.path(folder));
        // A listing starts after the given name.
        let mut before = name.to_owned();
        before.pop();
        let listing = self.store.list_with_offset(Some(&folder), &self.path(&before));
        let mut listing = with_item_timeout(name, listing, StoreError::of_listing);
        loop {
            match listing.try_next().await {
                Ok(Some(meta)) if meta.location != path => {}
                Ok(None) => return StoreError::Missing { name: name.to_owned() },
                Ok(Some(_)) | Err(_) => return error,
            }
        }
    }

    /// Adds those of `names` that `listed` lacks although they exist. Some stores list a new object late.
    pub(in crate::backup) async fn add_unlisted(
        &self,
        listed: &mut BTreeMap<String, ObjectInfo>,
        mut names: Vec<String>,
    ) -> Result<(), StoreError> {
        names.retain(|name| !listed.contains_key(name));
        for batch in names.chunks(LOOKUPS_AT_ONCE) {
            for found in join_all(batch.iter().map(|name| self.find(name))).await {
                listed.extend(found?.map(|object| (object.name.clone(), object)));
            }
        }
        Ok(())
    }

    /// The objects in a folder, sorted by name. With `after`, only those whose names sort after it.
    ///
    /// # Errors
    /// [`StoreError`].
    pub async fn list(&self, folder: &str, after: Option<&str>) -> Result<Vec<ObjectInfo>, StoreError> {
        let path = self.path(folder);
        let stream = match after {
            Some(after) => self.store.list_with_offset(Some(&path), &self.path(after)),
            None => self.store.list(Some(&path)),
        };
        let listed = with_item_timeout(folder, stream, StoreError::of_listing).map_ok(|meta| self.listed(&meta));
        let mut listed: Vec<ObjectInfo> = listed.try_collect().await?;
        // A bucket's console makes a folder as an empty object with the folder's name.
        listed.retain(|object| object.name != folder);
        // Some stores ignore where a listing should start.
        listed.retain(|object| after.is_none_or(|after| object.name.as_str() > after));
        listed.sort_by(|a, b| a.name.cmp(&b.name));
        Ok(listed)
    }

    /// The folders and the objects right below the prefix.
    ///
    /// # Errors
    /// [`StoreError`].
    pub(crate) async fn top(&self) -> Result<(Vec<String>, Vec<String>), StoreError> {
        self.list_children(&self.prefix).await
    }

    /// The folders right below this one.
    ///
    /// # Errors
    /// [`StoreError`].
    pub(crate) async fn folders_in(&self, folder: &str) -> Result<Vec<String>, StoreError> {
        self.list_children(&self.path(folder)).await.map(|(folders, _)| folders)
    }

    /// Whether a listing shows any object right in this folder, or right below the prefix.
    pub(super) async fn lists_objects(&self, folder: Option<&str>) -> Result<bool, StoreError> {
        let path = folder.map_or_else(|| self.prefix.clone(), |folder| self.path(folder));
        self.list_children(&path).await.map(|(_, objects)| !objects.is_empty())
    }

    async fn list_children(&self, path: &Path) -> Result<(Vec<String>, Vec<String>), StoreError> {
        let listed = with_timeout(ANSWER_TIMEOUT, self.store.list_with_delimiter(Some(path))).await?;
        let listed = listed.map_err(|error| StoreError::of_listing("the repository", &error))?;
        let name = |path: &Path| path.filename().map(ToOwned::to_owned);
        let objects = listed
            .objects
            .iter()
            .filter(|meta| meta.location != *path)
            .filter_map(|meta| name(&meta.location))
            .collect();
        Ok((listed.common_prefixes.iter().filter_map(name).collect(), objects))
    }

    fn listed(&self, meta: &ObjectMeta) -> ObjectInfo {
        let skip = if self.prefix.as_ref().is_empty() { 0 } else { self.prefix.as_ref().len() + 1 };
        ObjectInfo {
            name: meta.location.as_ref().get(skip..).unwrap_or_default().to_owned(),
            bytes: meta.size,
            stored_at: WallTime::new(u64::try_from(meta.last_modified.timestamp_millis()).unwrap_or(0)),
        }
    }

    /// Deletes an object. A missing object is not an error.
    ///
    /// # Errors
    /// [`StoreError`].
    pub async fn delete(&self, name: &str) -> Result<(), StoreError> {
        let path = self.path(name);
        let deleted = write_with_retries(ANSWER_TIMEOUT, || self.store.delete(&path)).await?;
        match deleted.map_err(|error| StoreError::of(name, &error)) {
            Err(StoreError::Missing { .. }) | Ok(()) => Ok(()),
            Err(error) => Err(error),
        }
    }

    fn path(&self, name: &str) -> Path {
        name.split('/').fold(self.prefix.clone(), |path, part| path.join(part))
    }
}

/// A multipart upload in progress. If it is dropped before [`Self::complete`], no object appears, and a background task
/// frees its parts in the store. [`Self::abort`] waits for that instead.
pub struct Upload {
    /// `None` once the upload is complete or aborted.
    upload: Option<Box<dyn MultipartUpload>>,
    retries: Arc<PartRetries>,
    /// The bytes sent so far.
    sent: u64,
    name: String,
    aborts: TaskTracker,
}

impl Upload {
    /// Uploads the next part. It has the size from [`part_bytes`]; only the last may be smaller.
    ///
    /// # Errors
    /// [`StoreError`].
    pub async fn part(&mut self, content: Bytes) -> Result<(), StoreError> {
        let upload = self.upload.as_mut().expect("ending an upload consumes it");
        // After the first part, wait long enough for the store client to time out and resend a hanging part. Failing
        // sooner would discard the parts already uploaded.
        let retried_after = if self.sent > 0 { REQUEST_TIMEOUT + ANSWER_TIMEOUT } else { Duration::ZERO };
        let limit = upload_timeout(content.len()).max(retried_after);
        self.sent += content.len() as u64;
        let part = upload.put_part(PutPayload::from_bytes(content));
        self.retries.wait(limit, part).await?.map_err(|error| StoreError::of(&self.name, &error))
    }

    /// Completes the upload, which makes the object visible.
    ///
    /// # Errors
    /// [`StoreError`]. The object may exist anyway, if only the response was lost.
    pub async fn complete(mut self) -> Result<(), StoreError> {
        let upload = self.upload.as_mut().expect("ending an upload consumes it");
        let limit = JOINING_TIMEOUT + Duration::from_secs(self.sent / JOINING_RATE_MIN);
        let done = with_timeout(limit, upload.complete()).await?.map_err(|error| StoreError::of(&self.name, &error));
        if done.is_ok() {
            self.upload = None;
        }
        done.map(drop)
    }

    /// Aborts the upload.
    pub async fn abort(mut self) {
        if let Some(upload) = self.upload.take() {
            abort_upload(upload, std::mem::take(&mut self.name)).await;
        }
    }
}

impl Drop for Upload {
    fn drop(&mut self) {
        // Without a runtime, the abort request can't be sent.
        if let (Some(upload), Ok(runtime)) = (self.upload.take(), Handle::try_current()) {
            self.aborts.spawn_on(abort_upload(upload, std::mem::take(&mut self.name)), &runtime);
        }
    }
}

async fn abort_upload(mut upload: Box<dyn MultipartUpload>, object: String) {
    match with_timeout(ANSWER_TIMEOUT, upload.abort()).await {
        Ok(Ok(())) => {}
        Ok(Err(error)) => tracing::debug!(object, %error, "can't remove an aborted upload"),
        Err(error) => tracing::debug!(object, %error, "can't remove an aborted upload"),
    }
}

/// A transfer fails once it has made no progress for this long.
const OUTAGE_MAX: Duration = if cfg!(test) { Duration::from_millis(50) } else { Duration::from_mins(2) };

const RETRY_PAUSE: Duration = Duration::from_millis(if cfg!(test) { 1 } else { 500 });

/// The minimum number of attempts to upload a part. One attempt on a slow link can take all of [`OUTAGE_MAX`].
const PART_ATTEMPTS_MIN: usize = 5;

type Pieces = BoxStream<'static, Result<Bytes, StoreError>>;

/// The download of a range of an object.
///
/// object_store counts its retry timeout from the start of a request, so it never repeats one that has run for long.
struct Download {
    store: Arc<dyn ObjectStore>,
    path: Path,
    name: String,
    /// The byte range that has not arrived yet.
    rest: Range<u64>,
    response: Option<Pieces>,
    /// Whether the object is a local file. Disk errors are not retried.
    is_local: bool,
}

impl Download {
    fn new(store: Arc<dyn ObjectStore>, path: Path, name: String, range: Range<u64>) -> Self {
        Self { store, path, name, rest: range, response: None, is_local: false }
    }

    /// Continues the download from `response`, which holds the remaining byte range.
    fn read_from(&mut self, response: GetResult) -> &mut Pieces {
        self.is_local = matches!(response.payload, GetResultPayload::File(..));
        self.response.insert(content(&self.name, response))
    }

    fn into_stream(self) -> Pieces {
        let next = |mut download: Self| async move { Ok(download.next().await?.map(|piece| (piece, download))) };
        stream::try_unfold(self, next).boxed()
    }

    async fn next(&mut self) -> Result<Option<Bytes>, StoreError> {
        let mut failed_at = None;
        loop {
            let error = match self.try_next().await {
                Err(error) if error.is_transient() && !self.is_local => error,
                result => return result,
            };
            if self.rest.is_empty() {
                return Ok(None);
            }
            match failed_at {
                None => {
                    tracing::warn!(object = self.name, offset = self.rest.start, %error, "download failed; resuming");
                    failed_at = Some(clock::now());
                }
                Some(at) if at.elapsed() >= OUTAGE_MAX => return Err(error),
                Some(_) => tokio::time::sleep(RETRY_PAUSE).await,
            }
            self.response = None;
        }
    }

    async fn try_next(&mut self) -> Result<Option<Bytes>, StoreError> {
        let response = if let Some(response) = &mut self.response {
            response
        } else {
            let options = GetOptions { range: Some(self.rest.clone().into()), ..GetOptions::default() };
            let response = with_timeout(ANSWER_TIMEOUT, self.store.get_opts(&self.path, options)).await?;
            self.read_from(response.map_err(|error| StoreError::of(&self.name, &error))?)
        };
        while let Some(piece) = response.try_next().await? {
            // An empty piece is no progress.
            if !piece.is_empty() {
                self.rest.start += piece.len() as u64;
                return Ok(Some(piece));
            }
        }
        Ok(None)
    }
}

/// The retry policy for the parts of a multipart upload.
#[derive(Debug, Default)]
struct PartRetries {
    has_retried: AtomicBool,
}

impl PartRetries {
    /// Waits for a part to be stored. Each attempt gets at least `limit`.
    async fn wait(
        &self,
        limit: Duration,
        mut part: object_store::UploadPart,
    ) -> Result<object_store::Result<()>, StoreError> {
        loop {
            let result = with_timeout(limit, &mut part).await;
            if !self.has_retried.swap(false, Ordering::Relaxed) || result.is_ok() {
                return result;
            }
        }
    }
}

#[async_trait::async_trait]
impl RetryPolicy for PartRetries {
    async fn retry(&self, context: RetryContext) -> bool {
        let is_transient = match context.failure {
            // S3 reports some errors in the body of an HTTP 200 response.
            RetryFailure::Status(status) => matches!(status.as_u16(), 200 | 408 | 429 | 500 | 502..=504),
            _ => true,
        };
        if !is_transient || context.attempt >= PART_ATTEMPTS_MIN && context.elapsed >= OUTAGE_MAX {
            return false;
        }
        if context.attempt == 1 {
            tracing::warn!(failure = ?context.failure, "the upload of a part failed; sending it again");
        }
        self.has_retried.store(true, Ordering::Relaxed);
        tokio::time::sleep(RETRY_PAUSE).await;
        true
    }
}

#[cfg(test)]
mod tests {
    use object_store::memory::InMemory;

    use super::*;
    use crate::backup::tests::faults::{Fault, Faults};
    use crate::clock;

    #[tokio::test]
    async fn create_is_idempotent_and_never_overwrites() {
        let (repository, faults) = Faults::repository();
        faults.set(Fault::LoseResponses(1));
        repository.create("a/b", "one".into()).await.unwrap();
        repository.create("a/b", "one".into()).await.unwrap();
        let error = repository.create("a/b", "two".into()).await.unwrap_err();
        assert!(matches!(error, StoreError::Exists { .. }), "{error}");
        assert_eq!(repository.get("a/b", 3).await.unwrap(), "one");
        let error = repository.get("a/b", 2).await.unwrap_err();
        assert!(matches!(error, StoreError::TooLarge { bytes: 3, bytes_max: 2, .. }), "{error}");
    }

    #[tokio::test]
    async fn names_are_relative_to_the_prefix() {
        let (repository, _) = Faults::repository();
        for name in ["b/2", "b/1", "a/x", "top"] {
            repository.create(name, "x".into()).await.unwrap();
        }
        let names = async |after| {
            let listed = repository.list("b", after).await.unwrap();
            listed.into_iter().map(|object| object.name).collect::<Vec<_>>()
        };
        assert_eq!(names(None).await, ["b/1", "b/2"]);
        assert_eq!(names(Some("b/1")).await, ["b/2"]);
        assert_eq!(repository.top().await.unwrap(), (vec!["a".to_owned(), "b".to_owned()], vec!["top".to_owned()]));
        assert_eq!(repository.head("b/1").await.unwrap().name, "b/1");
        repository.delete("b/1").await.unwrap();
        repository.delete("b/1").await.unwrap();
        assert!(matches!(repository.head("b/1").await, Err(StoreError::Missing { .. })));
    }

    #[tokio::test]
    async fn a_denied_object_is_missing_only_if_a_listing_lacks_it() {
        let (repository, faults) = Faults::repository();
        for name in ["a/1", "a/3", "top"] {
            repository.create(name, "x".into()).await.unwrap();
        }
        faults.set(Fault::Forbid("get"));
        for name in ["a/2", "b/1", "other"] {
            assert!(matches!(repository.head(name).await, Err(StoreError::Missing { .. })), "{name}");
            assert!(matches!(repository.get(name, 1).await, Err(StoreError::Missing { .. })), "{name}");
        }
        for name in ["a/1", "a/3", "top"] {
            assert!(matches!(repository.head(name).await, Err(StoreError::Forbidden { .. })), "{name}");
            assert!(matches!(repository.get(name, 1).await, Err(StoreError::Forbidden { .. })), "{name}");
        }
    }

    #[tokio::test]
    async fn lookups_add_what_a_listing_omits() {
        let (repository, _) = Faults::repository();
        repository.create("a/1", "x".into()).await.unwrap();
        let mut listed = BTreeMap::new();
        repository.add_unlisted(&mut listed, vec!["a/1".to_owned(), "a/2".to_owned()]).await.unwrap();
        assert_eq!(listed.into_keys().collect::<Vec<_>>(), ["a/1"]);
    }

    #[tokio::test]
    async fn a_large_object_is_read_in_ranges_each_in_a_request_of_its_own() {
        let folder = tempfile::tempdir().unwrap();
        let stores: [Arc<dyn ObjectStore>; 2] = [
            Arc::new(InMemory::new()),
            Arc::new(object_store::local::LocalFileSystem::new_with_prefix(folder.path()).unwrap()),
        ];
        for store in stores {
            let repository = Repository::new(store, Path::from("p"), "any:///p");
            for length in [1, RANGE_BYTES, RANGE_BYTES + 1, 5 * RANGE_BYTES - 1] {
                let content: Vec<u8> = (0..length).map(|at| u8::try_from(at % 251).unwrap()).collect();
                let name = format!("object-{length}");
                repository.create(&name, content.clone().into()).await.unwrap();
                let (bytes, stream) = repository.stream(&name).await.unwrap();
                let pieces: Vec<Bytes> = stream.try_collect().await.unwrap();
                assert_eq!((bytes, pieces.len() as u64), (length, length.div_ceil(RANGE_BYTES)));
                assert!(pieces.concat() == content);
            }
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_download_continues_where_each_response_has_broken_off() {
        let (repository, faults) = Faults::repository();
        faults.set(Fault::BreakAfter(1_000));
        for length in [0, 1_000, RANGE_BYTES, 3 * RANGE_BYTES + 7] {
            let content: Bytes = (0..length).map(|at| u8::try_from(at % 251).unwrap()).collect();
            repository.create(&length.to_string(), content.clone()).await.unwrap();
            assert!(repository.get(&length.to_string(), content.len()).await.unwrap() == content, "{length} bytes");
        }
        faults.set(Fault::BreakAfter(0));
        assert!(repository.get("1000", 1_000).await.unwrap_err().is_transient(), "no progress ends it");
    }

    #[tokio::test(start_paused = true)]
    async fn every_request_to_a_hanging_store_times_out() {
        let (repository, faults) = Faults::repository();
        let large = Bytes::from(vec![7; usize::try_from(RANGE_BYTES).unwrap() * 3]);
        repository.create("a/large", large.clone()).await.unwrap();
        let silent = |done: Result<(), StoreError>| match done {
            Err(error) if error.is_transient() && error.to_string().contains("not answered for") => {}
            other => panic!("{other:?}"),
        };
        let limit = ANSWER_TIMEOUT + Duration::from_secs(1);
        let begun = clock::now();
        faults.set(Fault::Hang("put"));
        silent(repository.create("a/b", "x".into()).await);
        faults.set(Fault::Hang("get"));
        silent(repository.get("a/large", large.len()).await.map(drop));
        silent(repository.head("a/large").await.map(drop));
        faults.set(Fault::Hang("list"));
        silent(repository.list("a", None).await.map(drop));
        silent(repository.top().await.map(drop));
        faults.set(Fault::Hang("delete"));
        silent(repository.delete("a/large").await);
        faults.set(Fault::Hang("complete"));
        let mut upload = repository.upload("a/c").await.unwrap();
        upload.part("x".into()).await.unwrap();
        assert!(begun.elapsed() < limit * 6, "{:?}", begun.elapsed());
        let begun = clock::now();
        silent(upload.complete().await);
        assert!(begun.elapsed() >= JOINING_TIMEOUT && begun.elapsed() < JOINING_TIMEOUT * 2, "{:?}", begun.elapsed());
        // The store hangs in the middle of a download.
        faults.clear();
        let (_, mut pieces) = repository.stream("a/large").await.unwrap();
        pieces.try_next().await.unwrap().unwrap();
        faults.set(Fault::Hang("get"));
        let rest = async {
            while pieces.try_next().await?.is_some() {}
            Ok(())
        };
        silent(rest.await);
        // An upload's timeout allows for a slow link.
        faults.set(Fault::Hang("part"));
        silent(repository.upload("a/d").await.map(drop));
        faults.clear();
        let mut upload = repository.upload("a/d").await.unwrap();
        faults.set(Fault::Hang("part"));
        let begun = clock::now();
        silent(upload.part(vec![0; PART_BYTES].into()).await);
        assert!(begun.elapsed() > limit && begun.elapsed() < Duration::from_mins(3), "{:?}", begun.elapsed());
        // Parts after the first get a longer timeout than the store client's, so that the client can resend them.
        let begun = clock::now();
        silent(upload.part(vec![0; PART_BYTES].into()).await);
        assert!((REQUEST_TIMEOUT + ANSWER_TIMEOUT..REQUEST_TIMEOUT * 2).contains(&begun.elapsed()));
    }

    #[tokio::test]
    async fn a_dropped_upload_is_aborted_and_a_completed_one_is_not() {
        let (repository, faults) = Faults::repository();
        let aborts = TaskTracker::new();
        let repository = repository.tracked(aborts.clone());
        let mut upload = repository.upload("a/b").await.unwrap();
        upload.part("x".into()).await.unwrap();
        let sending = async {
            let _held = upload;
            std::future::pending::<()>().await;
        };
        drop(Box::pin(sending));
        let mut other = repository.upload("a/c").await.unwrap();
        other.part("x".into()).await.unwrap();
        other.complete().await.unwrap();
        repository.upload("a/d").await.unwrap().abort().await;
        aborts.close();
        aborts.wait().await;
        assert_eq!(faults.aborted(), 2);
        assert!(repository.head("a/c").await.is_ok());
    }
}
