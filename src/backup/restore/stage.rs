//! The staging directory of a restore: downloads, unpacks and checks the objects of a plan, several at a time.
//!
//! A file gets its final name only when it is complete. Files from an earlier attempt are checked in full before use,
//! and downloaded again if they are corrupt. So they are not fsynced, and many are removed before they reach the disk.
//! Files that are not in the plan are removed. Memory use does not depend on object size. Insufficient disk space is
//! reported before the first download.

use std::fs::{self, File};
use std::io::{self, BufReader};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use backon::{ExponentialBuilder, Retryable as _};
use futures::{StreamExt as _, TryStreamExt as _, stream};
use parking_lot::Mutex;

use super::plan::{CatchUpPlan, Plan, RestorePoint};
use super::point_in_time::{self, TimeLocator};
use super::rebuild::Step;
use crate::backup::format::layout::Kind;
use crate::backup::format::manifest::Object;
use crate::backup::format::seal::Identities;
use crate::backup::format::segment::{SegmentError, SegmentReader};
use crate::backup::store::cold;
use crate::backup::store::repository::{Repository, StoreError};
use crate::backup::store::transfer::{Destination, FetchError, fetch_to};
use crate::codec::framed::FrameError;
use crate::encryption::DataFile;
use crate::state::snapshot;
use crate::storage::growing_file::GrowingFile;
use crate::types::units::format_size as size;
use crate::types::{ClusterId, LogPosition, WallTime};

/// How many objects are downloaded concurrently.
const FETCHES_AT_ONCE: usize = 8;

/// How many times a download is attempted if it fails with transient errors.
const ATTEMPTS_MAX: usize = 6;

/// The bounds of the exponential backoff between attempts.
const PAUSE_MIN: Duration = Duration::from_millis(500);
const PAUSE_MAX: Duration = Duration::from_secs(15);

/// Bytes read from a file at once.
const READ_BUFFER_BYTES: usize = 1024 * 1024;

/// The extra disk space that a restore needs, in multiples of the snapshot's size: one for the state, and one for the
/// new cluster's snapshot.
const STATE_COPIES: u64 = 2;

/// Why a plan's objects could not be staged.
#[derive(Debug, thiserror::Error)]
pub enum StageError {
    /// An object can't be fetched.
    #[error(transparent)]
    Fetch(#[from] FetchError),
    /// The folder can't be used.
    #[error("can't {action} {}: {source}", .path.display())]
    Io {
        /// The failed operation.
        action: &'static str,
        /// The path of the file or directory.
        path: PathBuf,
        /// Why it failed.
        source: io::Error,
    },
    /// There is not enough free disk space.
    #[error(
        "{} has {} free, but about {} are needed: the downloaded data takes {} unpacked, and the state is built \
         next to it; free up disk space, or use a directory on another disk", .path.display(), size(*.free), size(*.needed), size(*.plain)
    )]
    NoRoom {
        /// The staging directory.
        path: PathBuf,
        /// Bytes that are free.
        free: u64,
        /// Bytes that are needed.
        needed: u64,
        /// The size of the plan's objects when unpacked.
        plain: u64,
    },
    /// An object of the archive was written by a newer program.
    #[error("{name}: {why}; use the version of Quorate that wrote the archive, or a newer one")]
    Newer {
        /// The object's name.
        name: String,
        /// Which part has a newer format.
        why: String,
    },
    /// An object of the archive is not what the manifest says.
    #[error("{name}: {why}")]
    Damaged {
        /// The object's name.
        name: String,
        /// What is wrong with it.
        why: String,
    },
}

impl StageError {
    /// Whether this machine is at fault, and not the archive.
    pub(crate) const fn is_local(&self) -> bool {
        matches!(self, Self::Io { .. } | Self::NoRoom { .. } | Self::Fetch(FetchError::Local { .. }))
    }

    /// The name of the object that can't be read, if the error concerns only one.
    pub(crate) fn object(&self) -> Option<&str> {
        match self {
            Self::Newer { name, .. }
            | Self::Damaged { name, .. }
            | Self::Fetch(
                FetchError::Damaged { name, .. }
                | FetchError::Open { name, .. }
                | FetchError::Store(StoreError::Missing { name }),
            ) => Some(name),
            Self::Fetch(_) | Self::Io { .. } | Self::NoRoom { .. } => None,
        }
    }
}

/// A progress event of a download.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Progress {
    /// This many bytes were downloaded.
    Fetched(usize),
    /// An intact file from an earlier attempt was reused. Holds the object's size in the store.
    Kept(u64),
}

impl Progress {
    pub(crate) fn bytes(self) -> u64 {
        match self {
            Self::Fetched(bytes) => bytes as u64,
            Self::Kept(bytes) => bytes,
        }
    }
}

/// The staging directory.
#[derive(Debug, Clone)]
pub struct Stage(PathBuf);

/// The downloaded and unpacked files of a restore plan.
#[derive(Debug, Clone)]
pub struct StagedFiles {
    /// The cluster.
    pub cluster: ClusterId,
    /// The snapshot to begin with.
    pub snapshot: PathBuf,
    /// The last entry in it.
    pub(in crate::backup) begin: LogPosition,
    pub(in crate::backup) segments: Vec<(Object, PathBuf)>,
    /// The requested time, for a restore to a time.
    pub(in crate::backup) time: Option<WallTime>,
}

/// The downloaded and unpacked files of a [`CatchUpPlan`].
pub(crate) struct StagedCatchUp {
    cluster: ClusterId,
    pub(crate) snapshot: Option<PathBuf>,
    pub(crate) after: LogPosition,
    pub(crate) end: LogPosition,
    segments: Vec<(Object, PathBuf)>,
}

impl StagedCatchUp {
    /// As [`StagedFiles::steps`].
    pub(crate) fn steps(self) -> impl Iterator<Item = Result<Step, StageError>> + Send {
        Steps { cluster: self.cluster, last: self.after, left: self.segments.into_iter(), open: None }
    }
}

impl Stage {
    /// Opens the directory, creating it if needed.
    ///
    /// # Errors
    /// [`StageError::Io`].
    pub fn open(folder: &Path) -> Result<Self, StageError> {
        fs::create_dir_all(folder).map_err(failed("create", folder))?;
        Ok(Self(folder.to_owned()))
    }

    /// Downloads the objects of a plan. Reuses intact files, so an interrupted attempt resumes. If the future is
    /// cancelled, incomplete files keep their temporary names.
    ///
    /// Another thread can read the snapshot through `snapshot` during its download. That reader is aborted if the first
    /// download attempt fails, or if the snapshot is already staged.
    ///
    /// # Errors
    /// [`StageError`]; what was fetched stays.
    pub async fn fill(
        &self,
        repository: &Repository,
        plan: &Plan,
        identities: &Identities,
        snapshot: Option<GrowingFile>,
        on_progress: impl Fn(Progress),
    ) -> Result<StagedFiles, StageError> {
        let objects = plan.objects().cloned().collect();
        self.download(repository, plan.cluster, objects, identities, snapshot, on_progress).await?;
        Ok(StagedFiles {
            cluster: plan.cluster,
            snapshot: self.local_path(&plan.full),
            begin: plan.full.last.into(),
            segments: plan.segments.iter().map(|object| (object.clone(), self.local_path(object))).collect(),
            time: if let RestorePoint::Time(time) = plan.target { Some(time) } else { None },
        })
    }

    /// Like [`Self::fill`], for a recovery that continues from the archive.
    pub(crate) async fn fill_catch_up(
        &self,
        repository: &Repository,
        plan: &CatchUpPlan,
        identities: &Identities,
        on_progress: impl Fn(Progress),
    ) -> Result<StagedCatchUp, StageError> {
        let objects = plan.objects().cloned().collect();
        self.download(repository, plan.cluster, objects, identities, None, on_progress).await?;
        Ok(StagedCatchUp {
            cluster: plan.cluster,
            snapshot: plan.full.as_ref().map(|full| self.local_path(full)),
            after: plan.after,
            end: plan.end,
            segments: plan.segments.iter().map(|object| (object.clone(), self.local_path(object))).collect(),
        })
    }

    async fn download(
        &self,
        repository: &Repository,
        cluster: ClusterId,
        objects: Vec<Object>,
        identities: &Identities,
        snapshot: Option<GrowingFile>,
        on_progress: impl Fn(Progress),
    ) -> Result<(), StageError> {
        let missing = self.remove_unneeded(&objects)?;
        self.check_free_space(&objects, &missing)?;
        let on_progress = &on_progress;
        let snapshot = &Mutex::new(snapshot);
        let download = |object: Object| async move {
            let path = self.local_path(&object);
            if path.exists() && keep_if_intact(&object, &path, cluster).await? {
                on_progress(Progress::Kept(object.bytes));
                return Ok(());
            }
            let attempt = || async {
                let growing = snapshot.lock().take_if(|_| object.kind == Kind::Full);
                let to = Destination { path: path.clone(), is_synced: false, growing };
                fetch_to(repository, &object, identities, to, |bytes| on_progress(Progress::Fetched(bytes))).await
            };
            let pauses = ExponentialBuilder::default().with_min_delay(PAUSE_MIN).with_max_delay(PAUSE_MAX);
            attempt
                .retry(pauses.with_max_times(ATTEMPTS_MAX - 1))
                .sleep(tokio::time::sleep)
                .when(|error| matches!(error, FetchError::Store(error) if error.is_transient()))
                .notify(|error, pause| {
                    tracing::warn!(object = object.name, %error, pause_ms = pause.as_millis(), "download failed; retrying");
                })
                .await?;
            Ok::<_, StageError>(())
        };
        let downloaded = stream::iter(objects.into_iter().map(download)).buffer_unordered(FETCHES_AT_ONCE);
        let downloaded = downloaded.try_collect::<()>().await;
        if let Err(StageError::Fetch(FetchError::Store(StoreError::Cold { class, .. }))) = &downloaded
            && let Some(error) = cold::thaw_error(repository, &missing, class).await
        {
            return Err(FetchError::Store(error).into());
        }
        downloaded?;
        File::open(&self.0).and_then(|folder| folder.sync_all()).map_err(failed("sync", &self.0))?;
        Ok(())
    }

    /// The local file for an object. Object names are unique, so the file name identifies the content.
    fn local_path(&self, object: &Object) -> PathBuf {
        let name = object.name.rsplit('/').next().unwrap_or_default();
        let name = name.strip_suffix(".age").unwrap_or(name);
        self.0.join(name.strip_suffix(".zst").unwrap_or(name))
    }

    /// Removes the files that the plan does not need, and returns the objects that are still missing.
    fn remove_unneeded(&self, objects: &[Object]) -> Result<Vec<Object>, StageError> {
        let wanted: Vec<PathBuf> = objects.iter().map(|object| self.local_path(object)).collect();
        for entry in fs::read_dir(&self.0).map_err(failed("list", &self.0))? {
            let path = entry.map_err(failed("list", &self.0))?.path();
            if !wanted.contains(&path) {
                fs::remove_file(&path).map_err(failed("remove", &path))?;
            }
        }
        Ok(objects.iter().filter(|object| !self.local_path(object).exists()).cloned().collect())
    }

    fn check_free_space(&self, objects: &[Object], missing: &[Object]) -> Result<(), StageError> {
        let free = rustix::fs::statvfs(&self.0)
            .map_err(|error| failed("determine the free disk space of", &self.0)(error.into()))?;
        let free = free.f_bavail.saturating_mul(free.f_frsize);
        let snapshot_bytes = plain_bytes(objects.iter().filter(|object| object.kind == Kind::Full));
        let needed = plain_bytes(missing).saturating_add(STATE_COPIES.saturating_mul(snapshot_bytes));
        if free < needed {
            return Err(StageError::NoRoom { path: self.0.clone(), free, needed, plain: plain_bytes(objects) });
        }
        Ok(())
    }
}

/// The total unpacked size. Sizes in manifests are untrusted, so the sum saturates.
fn plain_bytes<'a>(objects: impl IntoIterator<Item = &'a Object>) -> u64 {
    objects.into_iter().fold(0, |sum: u64, object| sum.saturating_add(object.plain_bytes))
}

fn failed(action: &'static str, path: &Path) -> impl FnOnce(io::Error) -> StageError {
    let path = path.to_owned();
    move |source| StageError::Io { action, path, source }
}

/// Whether a file from an earlier attempt is intact. Removes it if not.
async fn keep_if_intact(object: &Object, path: &Path, cluster: ClusterId) -> Result<bool, StageError> {
    let object = object.clone();
    let file = path.to_owned();
    let check = tokio::task::spawn_blocking(move || {
        if DataFile::open(&file).and_then(|open| open.size()).is_ok_and(|size| size != object.plain_bytes) {
            return false;
        }
        match object.kind {
            Kind::Full => snapshot::verify(&file)
                .is_ok_and(|found| found.meta.position == Some(object.last.into()) && found.meta.cluster_id == cluster),
            Kind::Log => Segment::open(&object, &file, cluster).and_then(Segment::read_to_end).is_ok(),
        }
    });
    let is_intact = check.await.map_err(|panic| failed("read", path)(panic.into()))?;
    if !is_intact {
        tracing::warn!(file = %path.display(), "a file from an earlier attempt is incomplete or corrupt; fetching it again");
        fs::remove_file(path).map_err(failed("remove", path))?;
    }
    Ok(is_intact)
}

impl StagedFiles {
    /// The entries after the snapshot, each once and in order, with the states recorded after them. For a restore to a
    /// time, [`Step::Before`] comes first. The iterator ends after an error, and blocks on disk reads.
    pub fn steps(&self) -> impl Iterator<Item = Result<Step, StageError>> + Send + use<> {
        let before = self.time.map(|time| self.before(time));
        before.into_iter().chain(self.steps_after(self.begin, self.segments.clone()))
    }

    fn steps_after(&self, last: LogPosition, segments: Vec<(Object, PathBuf)>) -> Steps {
        Steps { cluster: self.cluster, last, left: segments.into_iter(), open: None }
    }

    /// Finds the last entry that counts as before `time`, from the timestamps of all entries around it.
    fn before(&self, time: WallTime) -> Result<Step, StageError> {
        let certain = self.segments.iter().take_while(|(object, _)| point_in_time::is_before(object, time)).count();
        let (before, ambiguous) = self.segments.split_at(certain);
        let last = before.last().map_or(self.begin, |(object, _)| object.last.into());
        let mut locator = TimeLocator::new(time, last.index);
        for step in self.steps_after(last, ambiguous.to_vec()) {
            if let Step::Entry(entry) = step? {
                locator.observe(&entry);
            }
        }
        Ok(Step::Before(locator.last_before()))
    }

    /// Bytes of the log segments, unpacked.
    #[must_use]
    pub fn log_bytes(&self) -> u64 {
        plain_bytes(self.segments.iter().map(|(object, _)| object))
    }
}

/// An open log segment.
struct Segment {
    object: Arc<Object>,
    path: PathBuf,
    reader: SegmentReader<BufReader<DataFile>>,
}

impl Segment {
    fn open(object: &Object, path: &Path, cluster: ClusterId) -> Result<Self, StageError> {
        let object = Arc::new(object.clone());
        let file = DataFile::open(path).map_err(failed("open", path))?;
        let reader = SegmentReader::new(BufReader::with_capacity(READ_BUFFER_BYTES, file));
        let reader = reader.map_err(|error| unreadable(&object, path, error))?;
        let header = reader.header();
        if header.cluster != cluster {
            let why = format!("it belongs to cluster {}, not {cluster}", header.cluster);
            return Err(StageError::Damaged { name: object.name.clone(), why });
        }
        if header.previous.map(Into::into) != object.previous {
            return Err(StageError::Damaged {
                name: object.name.clone(),
                why: "its first entry does not match the manifest".into(),
            });
        }
        Ok(Self { object, path: path.to_owned(), reader })
    }

    /// The next entry. After the last one, returns the recorded state if there is one, and then `None`.
    fn next(&mut self) -> Result<Option<Step>, StageError> {
        let was_over = self.reader.end().is_some();
        let next = self.reader.next_entry().map_err(|error| unreadable(&self.object, &self.path, error));
        if let Some(entry) = next? {
            return Ok(Some(Step::Entry(entry)));
        }
        let Some(end) = self.reader.end().filter(|_| !was_over) else { return Ok(None) };
        if end.last != self.object.last.into() || end.state.map(Into::into) != self.object.state {
            let why = "its last entry or state does not match the manifest".to_owned();
            return Err(StageError::Damaged { name: self.object.name.clone(), why });
        }
        Ok(end.state.map(|state| Step::Mark(end.last, state)))
    }

    fn read_to_end(mut self) -> Result<(), StageError> {
        while self.reader.end().is_none() {
            self.next()?;
        }
        Ok(())
    }
}

/// Classifies a read error as a local I/O failure, a newer format, or corruption.
fn unreadable(object: &Object, path: &Path, error: SegmentError) -> StageError {
    match error {
        // The two excluded kinds mean that the file is truncated or malformed.
        SegmentError::Io(source)
            if !matches!(source.kind(), io::ErrorKind::UnexpectedEof | io::ErrorKind::InvalidData) =>
        {
            failed("read", path)(source)
        }
        error @ SegmentError::Frame { source: FrameError::Newer { .. }, .. } => {
            StageError::Newer { name: object.name.clone(), why: error.to_string() }
        }
        error => StageError::Damaged { name: object.name.clone(), why: error.to_string() },
    }
}

/// Iterates over the steps of consecutive segments.
struct Steps {
    cluster: ClusterId,
    last: LogPosition,
    left: std::vec::IntoIter<(Object, PathBuf)>,
    open: Option<Segment>,
}

impl Steps {
    fn step(&mut self) -> Result<Option<Step>, StageError> {
        loop {
            let Some(segment) = &mut self.open else {
                let Some((object, path)) = self.left.next() else { return Ok(None) };
                self.open = Some(Segment::open(&object, &path, self.cluster)?);
                continue;
            };
            match segment.next()? {
                // Segments may overlap.
                Some(Step::Entry(entry)) if entry.position.index <= self.last.index => {
                    if entry.position.index == self.last.index && entry.position != self.last {
                        let why = format!("its entry {} is not {}", entry.position, self.last);
                        return Err(StageError::Damaged { name: segment.object.name.clone(), why });
                    }
                }
                Some(Step::Entry(entry)) => {
                    self.last = entry.position;
                    return Ok(Some(Step::Entry(entry)));
                }
                Some(mark) => return Ok(Some(mark)),
                None => self.open = None,
            }
        }
    }
}

impl Iterator for Steps {
    type Item = Result<Step, StageError>;

    fn next(&mut self) -> Option<Self::Item> {
        let step = self.step();
        if step.is_err() {
            self.left = Vec::new().into_iter();
            self.open = None;
        }
        step.transpose()
    }
}
