//! Continuously archives this node's log to one backup target.
//!
//! Every node that knows the target runs an [`Archiver`], and `node` makes one of them active at a time. It uploads a
//! full snapshot, then the later entries as they are applied, and publishes its status on its [`ArchiverHandle`].
//!
//! An archiver can be stopped, or replaced by another node's, at any point without leaving a gap. While the store is
//! unavailable it retries with a backoff of up to [`PAUSE_MAX`]. CPU-heavy work runs on blocking threads, and the log
//! is read in batches.

mod jobs;
mod outcome;
mod rollback;
mod status;
#[cfg(test)]
mod tests;
mod worker;

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use backon::BackoffBuilder as _;

use self::jobs::{JobContext, RequiredObjects};
use self::rollback::RollbackCheck;
use self::worker::{MissingObject, Worker};
use super::format::catalogue::{Catalogue, CatalogueError};
use super::format::protection::Protection;
use super::format::segment::StateMark;
use super::settings::TargetSettings;
use super::store::probe::{self, ProbeError, SKEW_MILLIS_MAX};
use super::store::repository::{Repository, StoreError};
use super::store::transfer::{StoreDataError, UploadFile};
use crate::rate_limit::ByteRateLimiter;
use crate::state::LogEntry;
use crate::state::snapshot::SnapshotMeta;
use crate::types::units::format_duration;
use crate::types::{ClusterId, LogIndex, LogPosition, Revision, WallTime};
use crate::{clock, host, latest_value};

pub use status::{
    ArchiveLoss, ArchivedPosition, ArchiverFailure, ArchiverHandle, ArchiverStatus, BrokenCause, EXPOSURE_BUCKETS, Gap,
    SnapshotStatus, UploadStats,
};

/// The delay before the first retry. It doubles with each failure, plus jitter.
const PAUSE_MIN: Duration = Duration::from_millis(500);

/// The longest delay between retries.
pub const PAUSE_MAX: Duration = Duration::from_secs(30);

/// How often a standby node checks that it could archive.
const RECHECK_INTERVAL: Duration = Duration::from_secs(30);

/// Why archiving stopped for now.
#[derive(Debug, thiserror::Error)]
pub enum ArchiveError {
    /// A request to the store failed.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// The store is not suitable for an archive.
    #[error(transparent)]
    Probe(#[from] ProbeError),
    /// The chain of manifests can't be read or continued.
    #[error("the archive can't be continued: {0}")]
    Chain(#[from] CatalogueError),
    /// An upload failed.
    #[error(transparent)]
    Data(#[from] StoreDataError),
    /// An object was uploaded so long ago that pruning may have deleted it as an orphan.
    #[error("{name} was stored {} ago and is not in a manifest yet; its content will be uploaded again", format_duration(*.ago))]
    Late {
        /// The object's name.
        name: String,
        /// The time since the upload.
        ago: Duration,
    },
    /// The node can't read the data to archive.
    #[error("this node can't read the data to archive: {0}")]
    Source(#[from] SourceError),
    /// The archive is encrypted, and this node would add plaintext.
    #[error("the archive is encrypted, and this node has no recipients for it")]
    NoRecipients,
}

/// Why an attempt to archive ended.
#[derive(Debug, thiserror::Error)]
enum AttemptError {
    #[error(transparent)]
    Archive(#[from] ArchiveError),
    /// The archive has entries that the cluster has lost.
    #[error("{0}")]
    RolledBack(String),
}

impl From<CatalogueError> for AttemptError {
    fn from(error: CatalogueError) -> Self {
        Self::Archive(error.into())
    }
}

/// Keeps one archive up to date.
pub struct Archiver<S> {
    context: Arc<JobContext<S>>,
    handle: Arc<ArchiverHandle>,
    /// Whether the store was tested with concurrent writes. That test writes objects, so it runs once.
    has_tested_races: AtomicBool,
    rollback: RollbackCheck,
}

impl<S: LogSource> Archiver<S> {
    /// Creates an archiver for `cluster` in `repository`. `author` is this node's name, which manifests record.
    #[must_use]
    pub fn new(
        cluster: ClusterId,
        author: String,
        settings: TargetSettings,
        repository: Repository,
        source: Arc<S>,
        handle: Arc<ArchiverHandle>,
    ) -> Self {
        let bandwidth = ByteRateLimiter::new(settings.bandwidth);
        Self {
            context: Arc::new(JobContext { cluster, author, settings, repository, source, bandwidth }),
            handle,
            has_tested_races: AtomicBool::new(false),
            rollback: RollbackCheck::default(),
        }
    }

    /// Records a detected rollback in this folder, so that a restart does not forget it.
    pub(crate) fn recording_rollback_in(mut self, folder: Option<&Path>) -> Self {
        let name = format!("{}{}", self.context.settings.name, host::data_files::ROLLED_BACK.name);
        self.rollback.file = folder.map(|folder| (folder.to_owned(), name));
        self
    }

    /// Archives whenever `active` is true, and returns once its sender is dropped. The future can be cancelled at any
    /// point.
    pub async fn run(self, mut active: latest_value::Receiver<bool>) {
        let mut pauses = pauses();
        let mut was_archiving = false;
        let mut sent = 0;
        while let Err(error) = self.standby_and_archive(&mut active, &mut was_archiving).await {
            let sent_now = self.handle.status().borrow().sent_objects();
            // Reset the backoff if an upload has succeeded since the last failure.
            if std::mem::replace(&mut sent, sent_now) != sent_now {
                pauses = self::pauses();
            }
            // Objects that seem to be missing from an unmounted directory are not lost.
            let refusal = self.context.repository.check_guard().await.err();
            self.record_failure(&refusal.map_or(error, |error| AttemptError::Archive(error.into())));
            tokio::time::sleep(pauses.next().unwrap_or(PAUSE_MAX)).await;
        }
    }

    /// Probes the store, waits until this node is chosen, and archives while it stays chosen. `was_archiving` is
    /// whether the last failure happened while archiving.
    async fn standby_and_archive(
        &self,
        active: &mut latest_value::Receiver<bool>,
        was_archiving: &mut bool,
    ) -> Result<(), AttemptError> {
        loop {
            // Standby nodes probe too, so that they know whether they could take over.
            self.probe_store().await?;
            let mut chain = Catalogue::resume(&self.context.repository, self.context.cluster).await?;
            self.check_for_loss(&chain).await?;
            let was_broken = self.handle.status().borrow().broken.is_some();
            if was_broken {
                self.check_for_rollback(&chain).await?;
            }
            self.read_protection(&chain).await?;
            self.mark_usable(!*was_archiving);
            loop {
                let activated = async { active.wait_for(|active| *active).await.is_ok() };
                match tokio::time::timeout(RECHECK_INTERVAL, activated).await {
                    Ok(true) => break,
                    Ok(false) => return Ok(()),
                    Err(_) => {
                        self.probe_store().await?;
                        chain.refresh(&self.context.repository).await?;
                        self.check_for_loss(&chain).await?;
                        self.read_protection(&chain).await?;
                        *was_archiving = false;
                        self.mark_usable(true);
                    }
                }
            }
            *was_archiving = true;
            chain.refresh(&self.context.repository).await?;
            let absent = self.check_for_loss(&chain).await?;
            tracing::info!(backup = self.context.settings.name, "this node is now the archiver");
            let archive = async {
                self.check_for_rollback(&chain).await?;
                let Err(error) = Worker::new(Arc::clone(&self.context), &self.handle, chain, absent).run().await;
                Err::<!, _>(AttemptError::from(error))
            };
            tokio::select! {
                biased;
                Err(error) = archive => return Err(error),
                other = async { active.wait_for(|active| !*active).await.is_ok() } => if !other { return Ok(()) },
            }
            tracing::info!(backup = self.context.settings.name, "another node is now the archiver");
            self.handle.update_status(|status| status.full_under_way = false);
        }
    }

    /// Publishes whether the archive is encrypted, so that `node` can decide whether this archiver may become active.
    async fn read_protection(&self, chain: &Catalogue) -> Result<(), CatalogueError> {
        let JobContext { settings, repository, source, .. } = &*self.context;
        if settings.is_plaintext_by_omission() {
            let parent = source.parent_cluster().filter(|_| self.handle.protection().is_none());
            self.handle.record_protection(Box::pin(Protection::inherited(repository, chain, parent)).await?);
        }
        Ok(())
    }

    async fn check_for_rollback(&self, chain: &Catalogue) -> Result<(), AttemptError> {
        let found = self.rollback.run(&*self.context.source, chain).await;
        found.map_or(Ok(()), |message| Err(AttemptError::RolledBack(message)))
    }

    /// Fails if the archive holds less than was reported as archived, because it was emptied or replaced. The failure
    /// clears the reported position, so it occurs once. Otherwise returns a missing object that a restore of the newest
    /// state needs, if any.
    async fn check_for_loss(&self, chain: &Catalogue) -> Result<Option<MissingObject>, ArchiveError> {
        let reported = self.handle.status().borrow().archived.map(|archived| archived.position.index.get());
        let found = chain.objects().map(|object| object.last.index).max();
        if reported > found {
            let name = format!("the data archived up to entry {}", reported.unwrap_or_default());
            return Err(CatalogueError::Replaced { name }.into());
        }
        let Some(full) = chain.newest_full() else { return Ok(None) };
        match RequiredObjects::of(chain, Some(full)).missing_data(&self.context.repository).await? {
            None => Ok(None),
            Some(name) if reported.is_some() => Err(CatalogueError::Replaced { name }.into()),
            Some(name) => {
                let last = chain.object(&name).unwrap_or(full).last.index;
                Ok(Some(MissingObject { full: full.clone(), name, last }))
            }
        }
    }

    /// Checks that the store can hold an archive, and that this node can write to it.
    async fn probe_store(&self) -> Result<(), ArchiveError> {
        let probed = probe::probe(&self.context.repository).await?;
        let backup = &self.context.settings.name;
        if let Some(skew_ms) = probed.skew_millis.filter(|skew| skew.unsigned_abs() > SKEW_MILLIS_MAX) {
            tracing::warn!(
                backup,
                skew_ms,
                "clock skew between this machine and the object store; synchronize the clock"
            );
        }
        // The probe has already tested a store without an archive.
        if !self.has_tested_races.swap(true, Ordering::Relaxed)
            && !probed.clusters.is_empty()
            && let Err(error) = probe::check_atomic(&self.context.repository).await
        {
            tracing::warn!(backup, %error, "the object store failed the test of concurrent writes");
        }
        if probed.made {
            tracing::info!(backup, url = self.context.repository.url(), "created a new backup repository");
        }
        Ok(())
    }

    /// Records that the store responds.
    fn mark_usable(&self, clear_failure: bool) {
        self.handle.update_status(|status| {
            status.healthy = true;
            status.broken = None;
            if clear_failure {
                status.failing = None;
            }
        });
    }

    fn record_failure(&self, error: &AttemptError) {
        let (lost, broken) = match error {
            AttemptError::Archive(ArchiveError::Chain(error)) => {
                (error.is_loss(), error.is_unreadable().then_some(BrokenCause::Unreadable))
            }
            AttemptError::Archive(_) => (false, None),
            AttemptError::RolledBack(_) => (false, Some(BrokenCause::RolledBack)),
        };
        let backup = &self.context.settings.name;
        let error = error.to_string();
        self.handle.update_status(|status| {
            status.healthy = false;
            if lost {
                let upto = status.archived.map(|archived| archived.position.index);
                // Detecting an unrepaired loss again keeps the original record.
                if upto.is_some() || status.lost.is_none() {
                    status.lost = Some(ArchiveLoss { since: clock::wall(), what: error.clone(), upto });
                }
                // Lost data must no longer be reported as archived.
                status.archived = None;
                status.shipped = None;
                status.full = None;
                status.covered_at = None;
            }
            if let Some(cause) = broken {
                let since = status.broken.take().map_or_else(clock::wall, |(_, broken)| broken.since);
                status.broken = Some((cause, ArchiverFailure { since, error: error.clone() }));
            }
            status.full_under_way = false;
            status.errors += 1;
            let since = status.failing.take().map_or_else(clock::wall, |failing| failing.since);
            status.failing = Some(ArchiverFailure { since, error: error.clone() });
        });
        tracing::warn!(backup, error, "archiving failed; retrying");
    }
}

fn pauses() -> backon::ExponentialBackoff {
    let pauses = backon::ExponentialBuilder::new().with_min_delay(PAUSE_MIN).with_max_delay(PAUSE_MAX);
    pauses.without_max_times().with_jitter().with_jitter_seed(host::random()).build()
}

impl From<io::Error> for ArchiveError {
    fn from(error: io::Error) -> Self {
        Self::Data(error.into())
    }
}

/// The last entry that the node has applied, and its state at that moment.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct AppliedState {
    /// The last applied entry.
    pub position: LogPosition,
    /// The revision and state hash after that entry.
    pub state: StateMark,
}

/// A snapshot file, which is not deleted while this value exists.
pub struct SourceSnapshot {
    /// The file. Its opener keeps it from being deleted, and reports corruption that the upload finds to the node.
    pub file: UploadFile,
    /// The snapshot's metadata.
    pub meta: SnapshotMeta,
}

/// Why the node can't provide log entries or a snapshot.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum SourceError {
    /// The requested entries were purged from the node's log.
    #[error("the log of this node begins after entry {purged}")]
    Gone {
        /// The last purged entry.
        purged: LogPosition,
    },
    /// Any other failure.
    #[error("{0}")]
    Failed(String),
}

/// A node whose log is archived.
///
/// The interface through which the archiver reads its node's log and state, without depending on Raft.
pub trait LogSource: Send + Sync + 'static {
    /// The last applied entry and the state after it; `None` if nothing was applied yet. Cheap.
    fn reached(&self) -> Option<AppliedState>;

    /// The last entry that was purged from the node's log.
    fn log_begins_behind(&self) -> Option<LogPosition>;

    /// A number that grows with each byte written to the log. Cheap.
    fn written_bytes(&self) -> u64;

    /// The applied entries after `after` (from the start if `None`) up to `upto`, in order. Returns about `bytes_max`
    /// bytes, but at least one entry.
    fn entries(
        &self,
        after: Option<LogPosition>,
        upto: LogIndex,
        bytes_max: u64,
    ) -> impl Future<Output = Result<Vec<LogEntry>, SourceError>> + Send;

    /// Whether other replicas had the same state. Otherwise its hash and revision are not archived.
    fn confirm(&self, state: AppliedState) -> impl Future<Output = bool> + Send;

    /// Waits until everything that the cluster has committed is applied here. Returns false if the source can't know.
    fn catch_up(&self) -> impl Future<Output = bool> + Send;

    /// Moves a rolled-back cluster past all revisions that it may have issued before. `archived` is the highest one in
    /// the archive. An earlier skip is enough if it has reached the time `written`. Returns whether the skip is
    /// complete.
    fn skip_lost_revisions(&self, archived: Revision, written: WallTime) -> impl Future<Output = bool> + Send;

    /// A snapshot that holds at least what is applied now.
    fn snapshot(&self) -> impl Future<Output = Result<SourceSnapshot, SourceError>> + Send;

    /// Whether the node encrypts its data directory.
    fn is_encrypted_at_rest(&self) -> bool;

    /// Whether the cluster began as a copy beside the one that it came from.
    fn is_copy(&self) -> bool;

    /// The cluster from which this one was recovered or restored.
    fn parent_cluster(&self) -> Option<ClusterId>;
}
