//! An in-memory object store with fault injection.
//!
//! Without a fault it behaves like the in-memory store of object_store. A fault applies until it is cleared, or to a
//! given number of requests. Requests can hang, but are never delayed.

use std::collections::BTreeMap;
use std::fmt;
use std::future::ready;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicUsize, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use futures::stream::BoxStream;
use futures::{FutureExt as _, StreamExt as _, TryStreamExt as _, stream};
use object_store::memory::InMemory;
use object_store::path::Path;
use object_store::{
    CopyOptions, Error, GetOptions, GetResult, GetResultPayload, ListResult, MultipartUpload, ObjectMeta, ObjectStore,
    ObjectStoreExt as _, PutMode, PutMultipartOptions, PutOptions, PutPayload, PutResult, Result,
};
use parking_lot::Mutex;

use crate::backup::store::repository::{PARTS_MAX, Repository};

/// A fault to inject.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Fault {
    /// Every request fails, as if the store returned HTTP 503.
    Unavailable,
    /// This many puts succeed but return an error, as if the response were lost.
    LoseResponses(usize),
    /// Requests for this operation are denied: list, get, put or delete.
    Forbid(&'static str),
    /// Create-only writes overwrite existing objects.
    IgnoreCreate,
    /// Create-only writes check for the object, and then store it without a lock.
    RacyCreate,
    /// Reads of objects with this name suffix return one changed byte.
    Flip(&'static str),
    /// Reads of objects with this name suffix fail halfway.
    Break(&'static str),
    /// Every response breaks off with an error, after at most this many bytes.
    BreakAfter(usize),
    /// Reads of objects with this name suffix end halfway, without an error.
    Cut(&'static str),
    /// Objects with this name suffix are listed, but reads don't find them.
    Missing(&'static str),
    /// Objects with this name suffix exist, but listings omit them.
    Unlisted(&'static str),
    /// Reads of missing objects are denied.
    ForbidMissing,
    /// Objects whose name contains this text are in S3's class `GLACIER`.
    Cold(&'static str),
    /// Reads of objects whose name contains this text are denied.
    Unreadable(&'static str),
    /// Like `Missing`, but only for this many reads, as if the object were created in between.
    NotYet(usize, &'static str),
    /// Multipart uploads fail from this part on.
    FailParts(usize),
    /// Requests for this operation hang forever: list, get, put, part, complete or delete.
    Hang(&'static str),
    /// After this many more changes every request fails, as if the client had been killed.
    KilledAfter(usize),
    /// All objects are deleted once, after this many more requests.
    EmptiedAfter(usize),
}

#[derive(Debug, Default)]
pub(crate) struct Faults {
    inner: Arc<InMemory>,
    fault: Arc<Mutex<Option<Fault>>>,
    /// The number of multipart uploads that were aborted explicitly.
    aborted: Arc<AtomicUsize>,
    /// How far the clock of the store is ahead of ours, in milliseconds.
    ahead: AtomicI64,
    /// The value of `ahead` when each object was stored.
    stored_ahead: Mutex<BTreeMap<Path, i64>>,
}

impl fmt::Display for Faults {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a store with faults")
    }
}

fn failed(why: &'static str) -> Error {
    Error::Generic { store: "faults", source: why.into() }
}

impl Faults {
    /// A new store, and a repository in it.
    pub(crate) fn repository() -> (Repository, Arc<Self>) {
        let faults = Arc::new(Self::default());
        (Repository::new(Arc::clone(&faults) as Arc<dyn ObjectStore>, Path::from("some/prefix"), "faults:"), faults)
    }

    /// A view of the same objects without fault injection.
    pub(crate) fn without_faults(&self) -> Repository {
        Repository::new(Arc::clone(&self.inner) as Arc<dyn ObjectStore>, Path::from("some/prefix"), "sound:")
    }

    pub(crate) fn set(&self, fault: Fault) {
        *self.fault.lock() = Some(fault);
    }

    pub(crate) fn clear(&self) {
        *self.fault.lock() = None;
    }

    pub(crate) fn is_clear(&self) -> bool {
        self.fault.lock().is_none()
    }

    /// Overwrites an object, bypassing any fault.
    pub(crate) async fn put_raw(&self, name: &str, content: Bytes) {
        self.inner.put(&Path::from(format!("some/prefix/{name}")), content.into()).await.unwrap();
    }

    /// Sets the store's clock ahead of the real one, for objects stored from now on.
    pub(crate) fn set_ahead(&self, ahead: Duration) {
        self.ahead.store(i64::try_from(ahead.as_millis()).unwrap(), Ordering::Relaxed);
    }

    fn note_time(&self, location: &Path) {
        self.stored_ahead.lock().insert(location.clone(), self.ahead.load(Ordering::Relaxed));
    }

    /// When an object was stored, by the store's clock.
    fn timed(stored_ahead: &BTreeMap<Path, i64>, mut meta: ObjectMeta) -> ObjectMeta {
        let ahead = stored_ahead.get(&meta.location).copied().unwrap_or_default();
        let millis = meta.last_modified.timestamp_millis() + ahead;
        meta.last_modified = (std::time::UNIX_EPOCH + Duration::from_millis(millis.try_into().unwrap())).into();
        meta
    }

    fn current_fault(&self) -> Option<Fault> {
        self.fault.lock().clone()
    }

    /// The number of multipart uploads that were aborted explicitly.
    pub(crate) fn aborted(&self) -> usize {
        self.aborted.load(Ordering::Relaxed)
    }

    /// Fails if the current fault rejects this operation.
    fn admit(&self, operation: &'static str, path: &Path) -> Result<()> {
        admit(&self.fault, operation, path)
    }

    /// Starting a multipart upload needs the permission to put.
    fn admit_upload(&self, path: &Path) -> Result<()> {
        match self.current_fault() {
            Some(Fault::Forbid("put")) => self.admit("put", path),
            _ => Ok(()),
        }
    }

    /// Like [`Self::admit`], but may first empty the store or hang.
    async fn intercept(&self, operation: &'static str, path: &Path) -> Result<()> {
        empty_if_due(&self.fault, &self.inner);
        hang(&self.fault, operation).await;
        self.admit(operation, path)
    }
}

/// Counts a request for [`Fault::EmptiedAfter`], and empties the store first if the count has run out.
fn empty_if_due(fault: &Mutex<Option<Fault>>, inner: &InMemory) {
    let mut fault = fault.lock();
    match &mut *fault {
        Some(Fault::EmptiedAfter(0)) => {
            let names = inner.list(None).map_ok(|meta| meta.location).boxed();
            let removed = inner.delete_stream(names).try_collect::<Vec<_>>().now_or_never();
            removed.expect("a store in memory does not wait").expect("the listed objects exist");
            *fault = None;
        }
        Some(Fault::EmptiedAfter(left)) => *left -= 1,
        _ => {}
    }
}

fn is_listed(fault: Option<&Fault>, meta: &ObjectMeta) -> bool {
    !matches!(fault, Some(Fault::Unlisted(end)) if meta.location.as_ref().ends_with(*end))
}

async fn hang(fault: &Mutex<Option<Fault>>, operation: &'static str) {
    let hangs = *fault.lock() == Some(Fault::Hang(operation));
    if hangs {
        std::future::pending::<()>().await;
    }
}

fn admit(fault: &Mutex<Option<Fault>>, operation: &'static str, path: &Path) -> Result<()> {
    let changes = matches!(operation, "put" | "complete" | "delete");
    match &mut *fault.lock() {
        Some(Fault::Unavailable) => Err(failed("503 slow down")),
        Some(Fault::Forbid(forbidden)) if *forbidden == operation => {
            Err(Error::PermissionDenied { path: path.to_string(), source: "AccessDenied".into() })
        }
        Some(Fault::KilledAfter(0)) => Err(failed("killed")),
        Some(Fault::KilledAfter(left)) if changes => {
            *left -= 1;
            Ok(())
        }
        _ => Ok(()),
    }
}

#[async_trait]
impl ObjectStore for Faults {
    async fn put_opts(&self, location: &Path, payload: PutPayload, mut opts: PutOptions) -> Result<PutResult> {
        self.intercept("put", location).await?;
        if self.current_fault() == Some(Fault::IgnoreCreate) {
            opts.mode = PutMode::Overwrite;
        }
        if self.current_fault() == Some(Fault::RacyCreate) && self.inner.head(location).await.is_err() {
            tokio::task::yield_now().await;
            opts.mode = PutMode::Overwrite;
        }
        let done = self.inner.put_opts(location, payload, opts).await?;
        self.note_time(location);
        if let Some(Fault::LoseResponses(left @ 1..)) = &mut *self.fault.lock() {
            *left -= 1;
            return Err(failed("connection reset"));
        }
        Ok(done)
    }

    async fn put_multipart_opts(&self, location: &Path, opts: PutMultipartOptions) -> Result<Box<dyn MultipartUpload>> {
        // Starting an upload creates no object, so it does not count as a put.
        self.intercept("part", location).await?;
        self.admit_upload(location)?;
        let upload = self.inner.put_multipart_opts(location, opts).await?;
        let fault = Arc::clone(&self.fault);
        let aborted = Arc::clone(&self.aborted);
        Ok(Box::new(FaultyUpload { inner: Arc::clone(&self.inner), upload, fault, aborted, parts: 0 }))
    }

    async fn get_opts(&self, location: &Path, options: GetOptions) -> Result<GetResult> {
        self.intercept("get", location).await?;
        let hit = |end: &str| location.as_ref().ends_with(end);
        let fault = self.current_fault();
        let mut gone = matches!(&fault, Some(Fault::Missing(end)) if hit(end));
        if let Some(Fault::NotYet(left @ 1.., end)) = &mut *self.fault.lock()
            && hit(end)
        {
            *left -= 1;
            gone = true;
        }
        if gone {
            return Err(Error::NotFound { path: location.to_string(), source: "gone".into() });
        }
        if fault == Some(Fault::ForbidMissing) && self.inner.head(location).await.is_err() {
            return Err(Error::PermissionDenied { path: location.to_string(), source: "AccessDenied".into() });
        }
        let mut found = self.inner.get_opts(location, options.clone()).await?;
        found.meta = Self::timed(&self.stored_ahead.lock(), found.meta);
        if options.head {
            return Ok(found);
        }
        if matches!(&fault, Some(Fault::Cold(part)) if location.as_ref().contains(part)) {
            let source = "<Code>InvalidObjectState</Code><StorageClass>GLACIER</StorageClass>".into();
            return Err(Error::PermissionDenied { path: location.to_string(), source });
        }
        if matches!(&fault, Some(Fault::Unreadable(part)) if location.as_ref().contains(part)) {
            return Err(Error::PermissionDenied { path: location.to_string(), source: "AccessDenied".into() });
        }
        let meta = found.meta.clone();
        let range = found.range.clone();
        let attributes = found.attributes.clone();
        let parts: Vec<Result<Bytes>> = match fault {
            Some(Fault::Flip(end)) if hit(end) => {
                let mut bytes = found.bytes().await?.to_vec();
                let middle = bytes.len() / 2;
                bytes[middle] ^= 1;
                vec![Ok(bytes.into())]
            }
            Some(Fault::Break(end)) if hit(end) => {
                let bytes = found.bytes().await?;
                vec![Ok(bytes.slice(..bytes.len() / 2)), Err(failed("connection reset"))]
            }
            Some(Fault::BreakAfter(length)) => {
                let bytes = found.bytes().await?;
                vec![Ok(bytes.slice(..bytes.len().min(length))), Err(failed("connection reset"))]
            }
            Some(Fault::Cut(end)) if hit(end) => {
                let bytes = found.bytes().await?;
                vec![Ok(bytes.slice(..bytes.len() / 2))]
            }
            _ => return Ok(found),
        };
        found = self.inner.get_opts(location, options).await?;
        Ok(GetResult {
            payload: GetResultPayload::Stream(stream::iter(parts).boxed()),
            meta,
            range,
            attributes,
            ..found
        })
    }

    fn delete_stream(&self, locations: BoxStream<'static, Result<Path>>) -> BoxStream<'static, Result<Path>> {
        empty_if_due(&self.fault, &self.inner);
        if self.current_fault() == Some(Fault::Hang("delete")) {
            return stream::pending().boxed();
        }
        match self.admit("delete", &Path::default()) {
            Ok(()) => self.inner.delete_stream(locations),
            Err(error) => stream::once(async { Err(error) }).boxed(),
        }
    }

    fn list(&self, prefix: Option<&Path>) -> BoxStream<'static, Result<ObjectMeta>> {
        empty_if_due(&self.fault, &self.inner);
        if self.current_fault() == Some(Fault::Hang("list")) {
            return stream::pending().boxed();
        }
        match self.admit("list", &Path::default()) {
            Ok(()) => {
                let times = self.stored_ahead.lock().clone();
                let fault = self.current_fault();
                let shown = self.inner.list(prefix).try_filter(move |meta| ready(is_listed(fault.as_ref(), meta)));
                shown.map_ok(move |meta| Self::timed(&times, meta)).boxed()
            }
            Err(error) => stream::once(async { Err(error) }).boxed(),
        }
    }

    async fn list_with_delimiter(&self, prefix: Option<&Path>) -> Result<ListResult> {
        self.intercept("list", &Path::default()).await?;
        let mut listed = self.inner.list_with_delimiter(prefix).await?;
        let fault = self.current_fault();
        listed.objects.retain(|meta| is_listed(fault.as_ref(), meta));
        Ok(listed)
    }

    async fn copy_opts(&self, from: &Path, to: &Path, options: CopyOptions) -> Result<()> {
        self.inner.copy_opts(from, to, options).await
    }
}

#[derive(Debug)]
struct FaultyUpload {
    inner: Arc<InMemory>,
    upload: Box<dyn MultipartUpload>,
    fault: Arc<Mutex<Option<Fault>>>,
    aborted: Arc<AtomicUsize>,
    parts: usize,
}

#[async_trait]
impl MultipartUpload for FaultyUpload {
    fn put_part(&mut self, data: PutPayload) -> object_store::UploadPart {
        let part = self.upload.put_part(data);
        self.parts += 1;
        if self.parts as u64 > PARTS_MAX {
            return Box::pin(async { Err(failed("400 InvalidArgument: the part number is too great")) });
        }
        match *self.fault.lock() {
            Some(Fault::FailParts(from)) if self.parts >= from => Box::pin(async { Err(failed("connection reset")) }),
            Some(Fault::Unavailable | Fault::KilledAfter(0)) => Box::pin(async { Err(failed("503 slow down")) }),
            Some(Fault::Hang("part")) => Box::pin(std::future::pending()),
            _ => part,
        }
    }

    async fn complete(&mut self) -> Result<PutResult> {
        empty_if_due(&self.fault, &self.inner);
        hang(&self.fault, "complete").await;
        admit(&self.fault, "complete", &Path::default())?;
        self.upload.complete().await
    }

    async fn abort(&mut self) -> Result<()> {
        self.aborted.fetch_add(1, Ordering::Relaxed);
        self.upload.abort().await
    }
}
