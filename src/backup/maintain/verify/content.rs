//! Verification levels 3 and 4: downloads, decrypts, decodes and replays objects.
//!
//! Each object is downloaded once, also at level 4. Only a few are on local disk at a time, and all are removed
//! afterwards. An object already known to be missing is reported a second time.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io::BufReader;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use backon::{BlockingRetryable as _, ConstantBuilder};
use futures::{StreamExt as _, TryStreamExt as _, stream};

use super::chain::UNUSABLE_OBJECT;
use super::{Finding, Level, Progress, Report, RestorableRange, VerifyError, VerifyOptions};
use crate::backup::format::catalogue::Catalogue;
use crate::backup::format::layout::{Kind, is_encrypted};
use crate::backup::format::manifest::Object;
use crate::backup::format::seal::OpenError;
use crate::backup::format::segment::{SegmentError, SegmentReader, StateMark};
use crate::backup::restore::mismatches::HashMismatches;
use crate::backup::restore::rebuild::{RebuildError, ScratchReplay};
use crate::backup::store::repository::{Repository, StoreError};
use crate::backup::store::transfer::LocalFile;
use crate::backup::store::transfer::{self, FetchError};
use crate::codec::framed::FrameError;
use crate::encryption::DataFile;
use crate::state::snapshot::{SnapshotError, SnapshotReader};
use crate::state::{LogContent, LogEntry};
use crate::types::{ClusterId, LogIndex, LogPosition};

/// How many objects are downloaded concurrently.
const FETCHES_AT_ONCE: usize = 4;

const WRONG_KEY: &str = "give --identity with the private key for a recipient that was configured when the object \
     was archived";
const STATE_MISMATCH: &str = "replaying the archive does not reproduce the cluster's state; delete nothing, upload a \
     new snapshot with 'quorate backup run NAME', and compare the members' state hashes with \
     'quorate doctor'";
const WRONG_HASHES: &str = "no action is needed: a later hash matches, so the log is right, and the archiving \
     member's replica was corrupt for a while";

/// The delay and the number of retries for removing a directory that another thread may still write to.
const REMOVAL_PAUSE: Duration = Duration::from_millis(2);
const REMOVALS_MAX: usize = 50;

/// A temporary directory that is removed on drop.
struct Scratch(PathBuf);

impl Scratch {
    fn new(parent: &Path) -> Result<Self, VerifyError> {
        let path = parent.join(format!("verify-{:016x}", rand::random::<u64>()));
        let made = fs::create_dir_all(&path);
        made.map_err(|source| VerifyError::Scratch { path: path.clone(), source })?;
        Ok(Self(path))
    }
}

impl Drop for Scratch {
    fn drop(&mut self) {
        // The thread of a cancelled download may still add a file.
        let backoff = ConstantBuilder::new().with_delay(REMOVAL_PAUSE).with_max_times(REMOVALS_MAX);
        if let Err(error) = (|| fs::remove_dir_all(&self.0)).retry(backoff).sleep(std::thread::sleep).call() {
            tracing::warn!(folder = %self.0.display(), %error, "can't remove a temporary verification directory");
        }
    }
}

/// A downloaded object, or the finding that explains why the download failed.
struct FetchedObject<'a> {
    object: &'a Object,
    file: Result<LocalFile, Finding>,
}

struct Fetcher<'a> {
    repository: &'a Repository,
    scope: VerifyOptions<'a>,
    scratch: &'a Scratch,
    bytes: AtomicU64,
    bytes_total: u64,
    progress: &'a (dyn Fn(Progress) + Send + Sync),
    /// Whether any encrypted object was decrypted, and whether any failed because no key matched.
    any_decrypted: AtomicBool,
    any_wrong_key: AtomicBool,
}

impl Fetcher<'_> {
    async fn fetch<'a>(&self, object: &'a Object) -> Result<FetchedObject<'a>, VerifyError> {
        let path = self.scratch.0.join(format!("{:016x}", rand::random::<u64>()));
        let seen = |part: usize| {
            let bytes = self.bytes.fetch_add(part as u64, Ordering::Relaxed) + part as u64;
            (self.progress)(Progress { bytes, bytes_total: self.bytes_total });
        };
        let fetched = transfer::fetch(self.repository, object, self.scope.identities, &path, seen).await;
        let file = match fetched {
            Ok(()) => {
                self.any_decrypted.fetch_or(is_encrypted(&object.name), Ordering::Relaxed);
                Ok(LocalFile(path))
            }
            Err(FetchError::Store(StoreError::Missing { .. })) => {
                Err(Finding::damage(Some(&object.name), "it can't be downloaded: it is missing", UNUSABLE_OBJECT))
            }
            Err(FetchError::Store(StoreError::Cold { class, .. })) => Err(Finding::cold(object, &class)),
            Err(FetchError::Store(error)) => return Err(error.into()),
            Err(FetchError::Local { path, source }) => return Err(VerifyError::Scratch { path, source }),
            Err(FetchError::Open { source: OpenError::NoIdentity, .. }) => return Err(VerifyError::NoIdentity),
            Err(FetchError::Open { source: error @ OpenError::WrongIdentity, .. }) => {
                self.any_wrong_key.store(true, Ordering::Relaxed);
                Err(Finding::damage(Some(&object.name), error.to_string(), WRONG_KEY))
            }
            Err(FetchError::Open { source, .. }) => {
                Err(Finding::damage(Some(&object.name), source.to_string(), UNUSABLE_OBJECT))
            }
            Err(FetchError::Damaged { why, .. }) => Err(Finding::damage(Some(&object.name), why, UNUSABLE_OBJECT)),
        };
        Ok(FetchedObject { object, file })
    }
}

/// Checks the content of every object, and at level 4 replays what can be restored.
pub(super) async fn check(
    repository: &Repository,
    catalogue: &Catalogue,
    scope: VerifyOptions<'_>,
    report: &mut Report,
    progress: &(dyn Fn(Progress) + Send + Sync),
) -> Result<(), VerifyError> {
    let scratch = Scratch::new(scope.scratch)?;
    let bytes = AtomicU64::new(0);
    let bytes_total = report.bytes;
    let any_decrypted = AtomicBool::new(false);
    let any_wrong_key = AtomicBool::new(false);
    let fetcher =
        Fetcher { repository, scope, scratch: &scratch, bytes, bytes_total, progress, any_decrypted, any_wrong_key };
    let mut replayed = BTreeSet::new();
    if scope.level >= Level::Replay {
        for run in report.runs.clone() {
            replay(&fetcher, catalogue, &run, report).await?;
            replayed.extend(std::iter::once(&run.full).chain(&run.segments).map(|object| object.name.clone()));
        }
    }
    let others: Vec<&Object> = catalogue.objects().filter(|object| !replayed.contains(&object.name)).collect();
    let mut fetched = stream::iter(others).map(|object| fetcher.fetch(object)).buffer_unordered(FETCHES_AT_ONCE);
    while let Some(FetchedObject { object, file }) = fetched.try_next().await? {
        let expected = object.clone();
        let cluster = report.cluster;
        let file = match file {
            Ok(file) => file,
            Err(finding) => {
                report.findings.push(finding);
                continue;
            }
        };
        let decoded = blocking(move || match expected.kind {
            Kind::Log => decode_segment(&file.0, &expected, cluster, |_| Ok(())).map(|entries| (entries, 0)),
            Kind::Full => decode_full(&file.0, &expected, cluster).map(|records| (0, records)),
        });
        match decoded.await? {
            Ok((entries, records)) => {
                report.entries += entries;
                report.records += records;
            }
            Err(broken) => report.findings.push(broken.finding(object)?),
        }
    }
    // If the keys decrypt no object, the operator gave the wrong keys. Otherwise each undecryptable object is a
    // finding.
    if fetcher.any_wrong_key.load(Ordering::Relaxed) && !fetcher.any_decrypted.load(Ordering::Relaxed) {
        return Err(VerifyError::WrongIdentity);
    }
    Ok(())
}

async fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> Result<T, VerifyError> {
    let done = tokio::task::spawn_blocking(work).await;
    done.map_err(|error| VerifyError::Scratch { path: PathBuf::new(), source: std::io::Error::other(error) })
}

/// Why an object could not be decoded or replayed.
enum DecodeFailure {
    /// The object is corrupt.
    Content(String),
    /// A newer version wrote the object.
    Newer(String),
    /// The replay failed for a local reason.
    Replay(RebuildError),
}

impl From<SegmentError> for DecodeFailure {
    fn from(error: SegmentError) -> Self {
        match error {
            SegmentError::Frame { source: FrameError::Newer { .. }, .. } => Self::Newer(error.to_string()),
            error => Self::Content(error.to_string()),
        }
    }
}

impl From<SnapshotError> for DecodeFailure {
    fn from(error: SnapshotError) -> Self {
        match error {
            SnapshotError::Newer { .. } | SnapshotError::NewerSection { .. } => Self::Newer(error.to_string()),
            error => Self::Content(error.to_string()),
        }
    }
}

impl DecodeFailure {
    /// Converts corruption into a finding, and other failures into errors.
    fn finding(self, object: &Object) -> Result<Finding, VerifyError> {
        match self {
            Self::Content(why) => Ok(Finding::damage(Some(&object.name), why, UNUSABLE_OBJECT)),
            Self::Newer(why) => Err(VerifyError::Newer { name: object.name.clone(), why }),
            Self::Replay(error) => Err(VerifyError::Replay(error)),
        }
    }
}

/// Decodes a whole segment, and passes each entry to `seen`. Returns the number of entries.
fn decode_segment(
    path: &Path,
    object: &Object,
    cluster: ClusterId,
    mut seen: impl FnMut(&LogEntry) -> Result<(), RebuildError>,
) -> Result<u64, DecodeFailure> {
    let broken = |error: &dyn std::fmt::Display| DecodeFailure::Content(error.to_string());
    let file = DataFile::open(path).map_err(|error| broken(&error))?;
    let mut reader = SegmentReader::new(BufReader::with_capacity(1 << 20, file))?;
    if reader.header().cluster != cluster {
        return Err(broken(&format!("it belongs to cluster {:016x}", reader.header().cluster.get())));
    }
    if reader.header().previous != object.previous.map(Into::into) {
        return Err(broken(&"its first entry does not match the manifest"));
    }
    while let Some(entry) = reader.next_entry()? {
        if let LogContent::Commands(batch) = &entry.content {
            batch.commands().map_err(|error| {
                let why = format!("entry {}: {error}", entry.position);
                if error.is_newer() { DecodeFailure::Newer(why) } else { DecodeFailure::Content(why) }
            })?;
        }
        seen(&entry).map_err(DecodeFailure::Replay)?;
    }
    let end = reader.end().expect("the end frame was read after the last entry");
    if end.last != object.last.into() || end.state != object.state.map(Into::into) {
        return Err(broken(&"its last entry or state does not match the manifest"));
    }
    Ok(end.entries)
}

/// Decodes a whole snapshot. Returns the number of records.
fn decode_full(path: &Path, object: &Object, cluster: ClusterId) -> Result<u64, DecodeFailure> {
    let broken = |error: &dyn std::fmt::Display| DecodeFailure::Content(error.to_string());
    let summary = SnapshotReader::open(path).and_then(SnapshotReader::finish)?;
    let meta = &summary.meta;
    let state = StateMark { revision: meta.revision, hash: meta.hash };
    if meta.cluster_id != cluster {
        return Err(broken(&format!("it belongs to cluster {:016x}", meta.cluster_id.get())));
    }
    if meta.position != Some(object.last.into()) || object.state.map(Into::into) != Some(state) {
        return Err(broken(&"its position or state does not match the manifest"));
    }
    Ok(summary.records)
}

/// The states recorded in the archive, with the object that records each, by log index.
type RecordedStates = BTreeMap<u64, Vec<(StateMark, Kind, String)>>;

/// Replays a restorable range from its snapshot, until its end or the first fault.
async fn replay(
    fetcher: &Fetcher<'_>,
    catalogue: &Catalogue,
    run: &RestorableRange,
    report: &mut Report,
) -> Result<(), VerifyError> {
    let objects = std::iter::once(&run.full).chain(&run.segments);
    let mut marks = RecordedStates::new();
    for (object, state) in catalogue.objects().filter_map(|object| Some((object, object.state?))) {
        marks.entry(object.last.index).or_default().push((state.into(), object.kind, object.name.clone()));
    }
    let mut fetched = stream::iter(objects).map(|object| fetcher.fetch(object)).buffered(FETCHES_AT_ONCE);
    let mut player = Replayer { marks, ..Replayer::default() };
    let folder = fetcher.scratch.0.join(format!("{:020}-engine", run.full.last.index));
    let cluster = report.cluster;
    while let Some(FetchedObject { object, file }) = fetched.try_next().await? {
        let file = match file {
            Ok(file) => file,
            Err(finding) => {
                player.findings.push(finding);
                // The replay can't continue without this object. Later objects are still decoded.
                player.stopped = true;
                continue;
            }
        };
        let expected = object.clone();
        let folder = folder.clone();
        let (back, done) = blocking(move || player.play(&file, &expected, cluster, &folder)).await?;
        player = back;
        match done {
            Ok((entries, records)) => {
                report.entries += entries;
                report.records += records;
            }
            Err(broken) => {
                player.findings.push(broken.finding(object)?);
                player.stopped = true;
            }
        }
    }
    player.report_mismatches();
    report.compared += player.compared;
    report.findings.append(&mut player.findings);
    report.reached = player.reached.or(report.reached);
    drop(player);
    // Free the disk space for the next range.
    let _ = fs::remove_dir_all(&folder);
    Ok(())
}

/// The state and findings of a replay in progress.
#[derive(Default)]
struct Replayer {
    trial: Option<ScratchReplay>,
    marks: RecordedStates,
    compared: u64,
    /// The last state that matched the recorded one.
    reached: Option<(LogPosition, StateMark)>,
    findings: Vec<Finding>,
    mismatches: HashMismatches,
    /// The log object with the first mismatch after the last hash that matched.
    mismatched: Option<String>,
    /// Whether a missing or corrupt object has stopped the replay. Later objects are only decoded.
    stopped: bool,
}

impl Replayer {
    /// Loads a snapshot or applies a segment. Returns the replayer, and the numbers of entries and records.
    fn play(
        mut self,
        file: &LocalFile,
        object: &Object,
        cluster: ClusterId,
        folder: &Path,
    ) -> (Self, Result<(u64, u64), DecodeFailure>) {
        let done = match object.kind {
            Kind::Full => self.load(file, object, cluster, folder).map(|records| (0, records)),
            Kind::Log => {
                decode_segment(&file.0, object, cluster, |entry| self.apply(entry)).map(|entries| (entries, 0))
            }
        };
        (self, done)
    }

    fn load(
        &mut self,
        file: &LocalFile,
        object: &Object,
        cluster: ClusterId,
        folder: &Path,
    ) -> Result<u64, DecodeFailure> {
        let records = decode_full(&file.0, object, cluster)?;
        match ScratchReplay::load(folder, cluster, &file.0) {
            Ok(trial) => {
                self.trial = Some(trial);
                self.compare(object.last.index);
                Ok(records)
            }
            Err(error) if error.is_damage() => Err(DecodeFailure::Content(error.to_string())),
            Err(error) => Err(DecodeFailure::Replay(error)),
        }
    }

    fn apply(&mut self, entry: &LogEntry) -> Result<(), RebuildError> {
        if self.stopped {
            return Ok(());
        }
        let Some(trial) = &mut self.trial else { return Ok(()) };
        match trial.apply(entry) {
            Ok(true) => self.compare(entry.position.index.get()),
            Ok(false) => {}
            Err(error) if error.is_damage() => {
                self.findings.push(Finding::damage(None, error.to_string(), STATE_MISMATCH));
                self.stopped = true;
            }
            Err(error) => return Err(error),
        }
        Ok(())
    }

    /// Compares the replayed state with each state recorded for `index`.
    fn compare(&mut self, index: u64) {
        let (Some(trial), Some(marks)) = (&mut self.trial, self.marks.get(&index)) else { return };
        self.compared += 1;
        for (expected, kind, name) in marks {
            let compared = trial.compare(*expected);
            match (&compared, kind) {
                (Ok(position), _) => {
                    self.reached = Some((*position, *expected));
                    self.mismatched = None;
                }
                (Err(_), Kind::Log) => self.mismatched = self.mismatched.take().or_else(|| Some(name.clone())),
                // A wrong snapshot is corruption even if later hashes match, because restores start from it.
                (Err(error), Kind::Full) => {
                    self.findings.push(Finding::damage(Some(name), error.to_string(), STATE_MISMATCH));
                    continue;
                }
            }
            self.mismatches.record(LogIndex::new(index), compared.map(drop));
        }
    }

    fn report_mismatches(&mut self) {
        let mismatches = std::mem::take(&mut self.mismatches);
        let summary = (mismatches.count() > 0).then(|| mismatches.to_string());
        self.findings.extend(match mismatches.check() {
            Ok(()) => summary.map(|summary| Finding::note(None, summary, WRONG_HASHES)),
            Err(error) => Some(Finding::damage(self.mismatched.as_deref(), error.to_string(), STATE_MISMATCH)),
        });
    }
}
