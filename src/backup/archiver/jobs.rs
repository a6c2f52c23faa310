//! Concurrent jobs: uploads of new log entries and full snapshots, merges of small log objects, and checks for missing
//! objects.
//!
//! An object belongs to the archive only once a manifest lists it, so a job can be cancelled at any point. `worker`
//! schedules the jobs.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;

use super::{AppliedState, ArchiveError, LogSource, SourceError};
use crate::backup::format::catalogue::{self, Catalogue};
use crate::backup::format::manifest::Object;
use crate::backup::format::marker;
use crate::backup::maintain::prune::NAME_WITHIN;
use crate::backup::settings::TargetSettings;
use crate::backup::store::repository::{Repository, StoreError};
use crate::backup::store::transfer::{LogObject, store_entries, store_snapshot};
use crate::clock::{self, Instant};
use crate::rate_limit::ByteRateLimiter;
use crate::types::{ClusterId, LogPosition, WallTime};

/// The settings and resources that all jobs of one archiver share.
pub(super) struct JobContext<S> {
    pub(super) cluster: ClusterId,
    pub(super) author: String,
    pub(super) settings: TargetSettings,
    pub(super) repository: Repository,
    pub(super) source: Arc<S>,
    pub(super) bandwidth: ByteRateLimiter,
}

/// A range of new log entries to upload.
#[derive(Debug, Clone, Copy)]
pub(super) struct LogUpload {
    /// The last entry that is archived.
    pub(super) after: Option<LogPosition>,
    /// The last entry to upload, and the state after it.
    pub(super) upto: AppliedState,
    /// When the archiver saw that `upto` was applied.
    pub(super) at: Instant,
    /// Whether other replicas confirmed the state in `upto`; `None` until they were asked.
    pub(super) is_confirmed: Option<bool>,
}

/// An object that is in the store, but not yet in a manifest.
pub(super) struct UploadedObject {
    pub(super) object: Object,
    /// When the upload ended. This is wall-clock time, which keeps running while the machine is suspended.
    pub(super) at: WallTime,
}

impl UploadedObject {
    fn now(object: Object) -> Self {
        Self { object, at: clock::wall() }
    }

    /// Fails if the upload is so old that pruning may have deleted the object as an orphan.
    pub(super) fn check(&self) -> Result<(), ArchiveError> {
        let ago = Duration::from_millis(clock::wall().get().saturating_sub(self.at.get()));
        if ago < NAME_WITHIN {
            return Ok(());
        }
        Err(ArchiveError::Late { name: self.object.name.clone(), ago: Duration::from_secs(ago.as_secs()) })
    }
}

/// The result of a finished job.
pub(super) enum JobOutcome {
    /// Log entries were uploaded, possibly only the first part of the range.
    Shipped(LogUpload, UploadedObject),
    /// The entries to upload were purged from the log.
    Gone {
        /// The last archived entry when the upload started.
        after: Option<LogPosition>,
        /// The last entry that was removed.
        purged: LogPosition,
    },
    /// Other replicas were asked to confirm the state after an archived entry. `Some` if they did.
    Confirmed(Option<AppliedState>),
    /// A full snapshot was uploaded.
    Full(UploadedObject),
    /// The names of small log objects, and the merged object that replaces them (`None` if their entries were purged).
    Merged(Vec<String>, Option<UploadedObject>),
    /// The required objects were checked. Holds the name of a missing one.
    Checked(Option<String>),
}

/// A running job.
pub(super) type Job = BoxFuture<'static, Result<JobOutcome, ArchiveError>>;

impl<S: LogSource> JobContext<S> {
    /// Uploads the next entries of the range as one object of about `flush_bytes`.
    pub(super) fn ship(self: &Arc<Self>, mut shipment: LogUpload) -> Job {
        let context = Arc::clone(self);
        Box::pin(async move {
            let LogUpload { after, upto, .. } = shipment;
            let settings = &context.settings;
            let source = &context.source;
            let entries = match source.entries(after, upto.position.index, settings.flush_bytes).await {
                Ok(entries) => entries,
                Err(SourceError::Gone { purged }) => return Ok(JobOutcome::Gone { after, purged }),
                Err(error) => return Err(error.into()),
            };
            let last = entries.last().map(|entry| entry.position);
            if shipment.is_confirmed.is_none() {
                shipment.is_confirmed = Some(source.confirm(upto).await);
            }
            let state = (last == Some(upto.position) && shipment.is_confirmed == Some(true)).then_some(upto.state);
            let repository = &context.repository;
            let cluster = context.cluster;
            let object = store_entries(repository, cluster, after, entries, state, &settings.recipients).await?;
            // New entries are never throttled, but they use up bandwidth that the other jobs wait for.
            context.bandwidth.count(object.bytes);
            Ok(JobOutcome::Shipped(shipment, UploadedObject::now(object)))
        })
    }

    /// Asks other replicas to confirm `state`, for an entry that was archived without its revision and state hash.
    pub(super) fn confirm(self: &Arc<Self>, state: AppliedState) -> Job {
        let context = Arc::clone(self);
        Box::pin(async move { Ok(JobOutcome::Confirmed(context.source.confirm(state).await.then_some(state))) })
    }

    /// Uploads a full snapshot.
    pub(super) fn full(self: &Arc<Self>) -> Job {
        let context = Arc::clone(self);
        Box::pin(async move {
            let snapshot = context.source.snapshot().await?;
            let limit = Arc::clone(&context);
            let pace = move |bytes: usize| {
                let limit = Arc::clone(&limit);
                async move { limit.bandwidth.turn(bytes as u64).await }
            };
            let recipients = &context.settings.recipients;
            let object = store_snapshot(&context.repository, snapshot.file, &snapshot.meta, recipients, pace).await?;
            Ok(JobOutcome::Full(UploadedObject::now(object)))
        })
    }

    /// Uploads the entries of these consecutive log objects again as a single object.
    pub(super) fn merge(self: &Arc<Self>, objects: &[&Object]) -> Job {
        let context = Arc::clone(self);
        let names: Vec<String> = objects.iter().map(|object| object.name.clone()).collect();
        let ends = objects.first().zip(objects.last());
        let ends = ends.map(|(first, last)| (first.previous.map(LogPosition::from), (*last).clone()));
        Box::pin(async move {
            let Some((previous, last)) = ends else { return Ok(JobOutcome::Merged(names, None)) };
            let recipients = &context.settings.recipients;
            let upto = LogPosition::from(last.last);
            let first = previous.map_or(0, |previous| previous.index.get() + 1);
            let object =
                LogObject { cluster: context.cluster, previous, first, last: upto, state: last.state.map(Into::into) };
            let mut sending = object.begin(&context.repository, recipients).await?;
            let mut after = previous;
            while after.is_none_or(|after| after.index < upto.index) {
                let read = context.source.entries(after, upto.index, context.settings.flush_bytes).await;
                let entries = match read {
                    Ok(entries) if entries.is_empty() => Err(SourceError::Failed("entries are missing".into())),
                    read => read,
                };
                let entries = match entries {
                    Ok(entries) => entries,
                    Err(error) => {
                        sending.abort().await;
                        return match error {
                            SourceError::Gone { .. } => Ok(JobOutcome::Merged(names, None)),
                            SourceError::Failed(_) => Err(error.into()),
                        };
                    }
                };
                after = entries.last().map(|entry| entry.position);
                let sent = sending.push(entries).await?;
                context.bandwidth.turn(sent).await;
            }
            Ok(JobOutcome::Merged(names, Some(UploadedObject::now(sending.finish().await?))))
        })
    }

    /// Checks that every object that a restore needs exists.
    pub(super) fn check(self: &Arc<Self>, needed: RequiredObjects) -> Job {
        let context = Arc::clone(self);
        Box::pin(async move { Ok(JobOutcome::Checked(needed.missing(&context.repository).await?)) })
    }
}

/// The objects that a restore of the newest state reads.
///
/// The check takes two listings and a few lookups, and one more for each object that a listing lacks. Objects that were
/// removed from the chain concurrently are also reported as missing, so the caller must read the chain again. `verify`
/// checks object contents.
pub(in crate::backup) struct RequiredObjects {
    cluster: ClusterId,
    manifests: RangeInclusive<u64>,
    full: Option<String>,
    /// The names of the log segments after the newest snapshot, sorted.
    log: Vec<String>,
}

impl RequiredObjects {
    /// The objects that a restore from the snapshot `full` needs, according to `chain`.
    pub(in crate::backup) fn of(chain: &Catalogue, full: Option<&Object>) -> Self {
        let segments = full.map(|full| chain.follow(full.last.into()).1).unwrap_or_default();
        let mut log: Vec<String> = segments.into_iter().map(|segment| segment.name.clone()).collect();
        log.sort_unstable();
        let full = full.map(|full| full.name.clone());
        Self { cluster: chain.cluster(), manifests: chain.manifests(), full, log }
    }

    /// The name of the first missing manifest or data object.
    pub(in crate::backup) async fn missing(&self, repository: &Repository) -> Result<Option<String>, StoreError> {
        match catalogue::missing(repository, self.cluster, self.manifests.clone()).await? {
            Some(name) => Ok(Some(name)),
            None => self.missing_data(repository).await,
        }
    }

    /// The name of the first missing data object. Recreates a missing marker if the snapshot exists.
    pub(in crate::backup) async fn missing_data(&self, repository: &Repository) -> Result<Option<String>, StoreError> {
        if let Some(name) = marker::missing(repository, self.full.as_slice()).await? {
            return Ok(Some(name));
        }
        let Some((folder, first)) = self.log.first().and_then(|first| Some((first.rsplit_once('/')?.0, first))) else {
            return Ok(None);
        };
        // A listing starts after the given name, so pass the first name without its last character.
        let listed = repository.list(folder, first.get(..first.len() - 1)).await?;
        let mut listed: BTreeMap<_, _> = listed.into_iter().map(|object| (object.name.clone(), object)).collect();
        repository.add_unlisted(&mut listed, self.log.clone()).await?;
        Ok(self.log.iter().find(|name| !listed.contains_key(*name)).cloned())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::backup::tests::faults::{Fault, Faults};

    #[tokio::test]
    async fn a_log_object_is_missing_only_if_a_lookup_confirms_it() {
        let (repository, faults) = Faults::repository();
        let log = vec!["log/1.zst".to_owned(), "log/2.zst".to_owned()];
        repository.create(&log[0], "x".into()).await.unwrap();
        faults.set(Fault::Unlisted(".zst"));
        let required = RequiredObjects { cluster: ClusterId::new(7), manifests: 1..=1, full: None, log };
        assert_eq!(required.missing_data(&repository).await.unwrap().as_deref(), Some("log/2.zst"));
    }
}
