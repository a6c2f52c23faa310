//! Schedules uploads for one backup target while this node is the active archiver.
//!
//! Entries are archived without gaps from the first full snapshot on. If the log no longer has them, a full snapshot
//! bridges the gap, and the gap is reported.
//!
//! Data is reported as archived only after a manifest lists it, and not while the newest full snapshot is missing. A
//! missing snapshot is replaced at once, before any other upload. If two nodes archive concurrently, each detects it at
//! its next manifest and continues after the other.

use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use tokio::time::MissedTickBehavior;

use super::jobs::{Job, JobContext, LogUpload, RequiredObjects};
use super::status::{ArchiveLoss, ArchivedPosition, ArchiverHandle, ArchiverStatus, SnapshotStatus};
use super::{ArchiveError, LogSource};
use crate::backup::format::catalogue::{Catalogue, CatalogueError};
use crate::backup::format::layout::Kind;
use crate::backup::format::manifest::Object;
use crate::backup::format::marker;
use crate::backup::format::protection::Protection;
use crate::backup::format::segment::StateMark;
use crate::clock::{self, Instant};
use crate::types::{LogPosition, Revision, WallTime};

/// The longest interval between checks for due uploads.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The minimum time between two flushes for off-site writes, so that more waiting writes share one flush.
const URGENT_INTERVAL: Duration = Duration::from_millis(50);

/// How often to poll for an entry that an off-site write waits for, but that is not applied here yet.
const WANTED_INTERVAL: Duration = Duration::from_millis(10);

/// How often to check that the objects needed for a restore exist. This detects deletions even while the cluster is
/// idle.
pub(super) const CHECK_INTERVAL: Duration = Duration::from_secs(60);

/// How many times per merge interval to look for groups to merge. The next two constants bound the resulting period.
const MERGE_CHECKS_PER_INTERVAL: u32 = 10;
const MERGE_CHECK_MIN: Duration = Duration::from_millis(500);
const MERGE_CHECK_MAX: Duration = Duration::from_secs(30);

/// A proposed command is assumed to be archived after this time plus twice the flush interval. Longer delays are
/// reported elsewhere.
const SETTLED_AFTER: Duration = Duration::from_secs(5);

/// An object that a restore of the newest state needs, and that is missing from the store.
pub(super) struct MissingObject {
    /// The newest full snapshot in the chain. It, or a log segment after it, is missing.
    pub(super) full: Object,
    /// The name of the missing object.
    pub(super) name: String,
    /// Its last entry. Only a snapshot at or after that entry replaces it.
    pub(super) last: u64,
}

/// The state of the active archiver.
pub(super) struct Worker<'a, S> {
    pub(super) context: Arc<JobContext<S>>,
    pub(super) handle: &'a ArchiverHandle,
    pub(super) chain: Catalogue,
    /// The last entry that is archived as part of the log. The next upload starts after it.
    pub(super) shipped: Option<LogPosition>,
    /// The newest revision that is known to be archived.
    pub(super) archived: Revision,
    /// The newest full snapshot, and its revision.
    pub(super) full: Option<(LogPosition, Revision)>,
    /// The name of the newest full snapshot in the chain.
    pub(super) full_name: Option<String>,
    /// The state in that snapshot.
    full_state: Option<StateMark>,
    /// A required object that is missing. While this is set, the snapshot `absent.full` does not count as archived.
    pub(super) absent: Option<MissingObject>,
    /// Whether log uploads are paused until a full snapshot bridges a gap.
    pub(super) bridging: bool,
    pub(super) jobs: FuturesUnordered<Job>,
    pub(super) shipping: bool,
    pub(super) sending_full: bool,
    pub(super) merging: bool,
    pub(super) checking: bool,
    flushed_at: Instant,
    flushed_bytes: u64,
    pub(super) urgent: bool,
    /// The earliest time of the next urgent flush.
    urgent_at: Instant,
    pub(super) merge_at: Instant,
    check_at: Instant,
    /// When to next ask other replicas to confirm the archived revision; `None` while a request is in flight.
    pub(super) confirm_at: Option<Instant>,
    /// The time that the schedule of full snapshots counts from.
    scheduled_from: WallTime,
    full_at: Option<WallTime>,
    /// Everything applied by this time is archived. `None` until this worker has first caught up.
    pub(super) covered_at: Option<Instant>,
}

impl<'a, S: LogSource> Worker<'a, S> {
    /// Starts from a freshly read `chain`. `absent` is a required object that was found missing.
    pub(super) fn new(
        context: Arc<JobContext<S>>,
        handle: &'a ArchiverHandle,
        chain: Catalogue,
        absent: Option<MissingObject>,
    ) -> Self {
        let now = clock::now();
        let flushed_bytes = context.source.written_bytes();
        let mut worker = Self {
            context,
            handle,
            chain,
            shipped: None,
            archived: Revision::ZERO,
            full: None,
            full_name: None,
            full_state: None,
            absent,
            bridging: false,
            jobs: FuturesUnordered::new(),
            shipping: false,
            sending_full: false,
            merging: false,
            checking: false,
            flushed_at: now,
            flushed_bytes,
            // Upload at once any entries that were applied while no node was archiving.
            urgent: true,
            urgent_at: now,
            merge_at: now,
            check_at: now + CHECK_INTERVAL,
            confirm_at: Some(now),
            scheduled_from: WallTime::ZERO,
            full_at: None,
            covered_at: None,
        };
        worker.report_loss();
        worker.sync_with_chain();
        worker
    }

    /// Reports that the newest state can't be restored, unless that is already reported.
    fn report_loss(&self) {
        let Some(absent) = &self.absent else { return };
        let what = ArchiveError::from(CatalogueError::Replaced { name: absent.name.clone() }).to_string();
        tracing::warn!(
            backup = self.context.settings.name,
            what,
            "uploading a full snapshot to replace missing objects"
        );
        self.handle.update_status(|status| {
            if status.lost.as_ref().is_none_or(|lost| lost.what != what) {
                status.lost = Some(ArchiveLoss { since: clock::wall(), what, upto: None });
            }
        });
    }

    /// Archives until something fails.
    pub(super) async fn run(mut self) -> Result<!, ArchiveError> {
        self.check_protection()?;
        self.record_retention().await?;
        let mut polls = tokio::time::interval(POLL_INTERVAL.min(self.context.settings.flush_interval));
        polls.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            self.start_due_jobs();
            tokio::select! {
                biased;
                Some(done) = self.jobs.next() => self.finish(done?).await?,
                () = self.handle.notified() => {}
                () = tokio::time::sleep_until(self.urgent_at), if self.is_urgent() && self.may_ship() => {}
                _ = polls.tick() => {}
            }
        }
    }

    /// The newest full snapshot in the chain, unless it or a later segment is missing.
    pub(super) fn newest_full(&self) -> Option<&Object> {
        let is_there = |full: &&Object| self.absent.as_ref().is_none_or(|absent| absent.full.name != full.name);
        self.chain.newest_full().filter(is_there)
    }

    /// Like [`Self::sync_with_chain`], after another node has appended. First checks that the newest snapshot exists.
    pub(super) async fn verify_and_sync(&mut self) -> Result<(), ArchiveError> {
        let newest = self.newest_full().map(|full| full.name.clone());
        if let Some(name) = marker::missing(&self.context.repository, newest.as_slice()).await? {
            return Err(CatalogueError::Replaced { name }.into());
        }
        self.sync_with_chain();
        self.check_protection()
    }

    /// Fails if another node has begun to encrypt the archive since this one was chosen.
    fn check_protection(&self) -> Result<(), ArchiveError> {
        if self.context.settings.is_plaintext_by_omission() && Protection::of(&self.chain) == Protection::Encrypted {
            self.handle.record_protection(Protection::Encrypted);
            return Err(ArchiveError::NoRecipients);
        }
        Ok(())
    }

    /// Derives the worker's position and the published status from the manifest chain.
    pub(super) fn sync_with_chain(&mut self) {
        self.note_newest_full();
        let segments = self.chain.segments();
        let newest = self.newest_full().and_then(full_status);
        let full = newest.map(|full| full.position);
        let log = segments.last().map(|last| LogPosition::from(last.last));
        // Entries between the last log segment and the full snapshot must still be uploaded. Without them, the states
        // in between could not be restored from an older snapshot.
        self.shipped = log.or_else(|| self.oldest_continuable_snapshot()).or(full);
        let end = if full.is_some() { log.max(full) } else { None };
        let known = self.chain.objects().filter(|object| object.state.is_some()).max_by_key(|object| object.last.index);
        let revision =
            known.and_then(|object| object.state).map_or(Revision::ZERO, |state| Revision::new(state.revision));
        self.full = newest.map(|full| (full.position, full.revision));
        self.archived = if full.is_some() { revision } else { Revision::ZERO };
        self.schedule_full(newest.map_or(WallTime::ZERO, |full| full.at));
        let (objects, bytes) = self.chain.objects().fold((0, 0), |(count, sum), one| (count + 1, sum + one.bytes));
        self.handle.update_status(|status| {
            let reported = status.archived.filter(|_| full.is_some());
            status.archived = later(end.map(|position| ArchivedPosition { position, revision }), reported);
            status.shipped = self.shipped;
            status.full = newest;
            status.objects = objects;
            status.object_bytes = bytes;
        });
    }

    pub(super) fn note_newest_full(&mut self) {
        let newest = self.newest_full().map(|full| (full.name.clone(), full.state.map(StateMark::from)));
        self.full_state = newest.as_ref().and_then(|(_, state)| *state);
        self.full_name = newest.map(|(name, _)| name);
    }

    pub(super) fn schedule_full(&mut self, after: WallTime) {
        self.scheduled_from = after;
        self.full_at = self.context.settings.full.next_after(after);
    }

    /// The oldest full snapshot that this node's log continues. Archiving starts there if no log is archived yet.
    fn oldest_continuable_snapshot(&self) -> Option<LogPosition> {
        let purged = self.context.source.log_begins_behind().map(|purged| purged.index);
        let mut positions = self.chain.fulls().into_iter().map(|full| LogPosition::from(full.last));
        positions.find(|full| purged.is_none_or(|purged| full.index >= purged))
    }

    fn start_due_jobs(&mut self) {
        let now = clock::now();
        if !self.sending_full && self.is_full_due() {
            self.sending_full = true;
            self.handle.update_status(|status| status.full_under_way = true);
            self.jobs.push(self.context.full());
        }
        if self.may_ship() {
            self.ship_if_due(now);
        }
        if !self.context.settings.log {
            self.update_snapshot_only_coverage(now);
        }
        let interval = self.context.settings.merge_interval;
        if !self.merging && !interval.is_zero() && now >= self.merge_at {
            self.merge_at = now + (interval / MERGE_CHECKS_PER_INTERVAL).clamp(MERGE_CHECK_MIN, MERGE_CHECK_MAX);
            self.merge_if_due(interval);
        }
        if !self.checking && now >= self.check_at {
            self.checking = true;
            self.check_at = now + CHECK_INTERVAL;
            self.jobs.push(self.context.check(RequiredObjects::of(&self.chain, self.newest_full())));
        }
    }

    /// Whether a log upload can start. It needs a full snapshot before it, and only one runs at a time.
    fn may_ship(&self) -> bool {
        let reached = self.context.source.reached().is_some();
        self.context.settings.log && !self.shipping && !self.bridging && self.full.is_some() && reached
    }

    /// Whether applied entries should be uploaded without waiting for the flush interval.
    fn is_urgent(&self) -> bool {
        self.urgent || self.handle.wanted() > self.archived
    }

    fn is_full_due(&self) -> bool {
        let Some((newest, _)) = self.full else {
            // A snapshot that is older than the missing object can't replace it.
            let gone = self.absent.as_ref().map_or(0, |absent| absent.last);
            return self.context.source.reached().is_some_and(|reached| reached.position.index.get() >= gone);
        };
        // Skip a scheduled snapshot if the state is unchanged, or if this node lags behind the archive. The hash covers
        // users and leases, but not quotas or members. Without the log, only a snapshot can archive those.
        let changed = self.context.source.reached().is_some_and(|reached| {
            reached.position.index > newest.index
                && (Some(reached.state) != self.full_state || !self.context.settings.log)
        });
        // A snapshot from the future has an unknown age, and may be overdue.
        let due = self.full_at.is_some_and(|at| at <= clock::wall()) || clock::is_future(self.scheduled_from);
        self.bridging || self.handle.is_snapshot_requested() || (due && changed)
    }

    fn ship_if_due(&mut self, now: Instant) {
        let Some(upto) = self.context.source.reached() else { return };
        if self.shipped.is_some_and(|shipped| shipped.index >= upto.position.index) {
            self.urgent = false;
            self.urgent_at = now + WANTED_INTERVAL;
            self.flushed_at = now;
            self.flushed_bytes = self.context.source.written_bytes();
            let revision = upto.state.revision;
            // The archived revision can also be too high, because repairing a corrupt replica can lower its revision.
            let is_outdated =
                self.archived < revision || (self.archived > revision && self.shipped == Some(upto.position));
            if is_outdated && self.confirm_at.take_if(|at| *at <= now).is_some() {
                self.jobs.push(self.context.confirm(upto));
            }
            self.mark_healthy();
            return self.covered(now, None);
        }
        let settings = &self.context.settings;
        let waiting = self.context.source.written_bytes().saturating_sub(self.flushed_bytes);
        let elapsed = now.saturating_duration_since(self.flushed_at);
        let urgent = self.is_urgent() && now >= self.urgent_at;
        if urgent || elapsed >= settings.flush_interval || waiting >= settings.flush_bytes {
            self.urgent = false;
            self.urgent_at = now + URGENT_INTERVAL;
            self.flushed_at = now;
            self.flushed_bytes = self.context.source.written_bytes();
            self.shipping = true;
            let after = self.shipped;
            self.jobs.push(self.context.ship(LogUpload { after, upto, at: now, is_confirmed: None }));
        }
    }

    /// Without log archiving, the archive is up to date only while its newest snapshot has the current state.
    fn update_snapshot_only_coverage(&mut self, now: Instant) {
        if self.context.source.reached().is_some_and(|reached| Some(reached.state) == self.full_state) {
            self.covered(now, None);
        }
    }

    pub(super) fn covered(&mut self, at: Instant, exposed: Option<Duration>) {
        self.covered_at = Some(at);
        self.handle.covered(at, exposed);
    }

    fn merge_if_due(&mut self, interval: Duration) {
        let segments = self.chain.segments();
        let settled = SETTLED_AFTER + 2 * self.context.settings.flush_interval;
        let settled = u64::try_from(settled.as_millis()).unwrap_or(u64::MAX);
        let settled = WallTime::new(clock::wall().get().saturating_sub(settled));
        let group = next_merge(&segments, self.context.source.log_begins_behind(), interval, settled);
        if !group.is_empty() {
            let job = self.context.merge(&group);
            self.merging = true;
            self.jobs.push(job);
        }
    }

    pub(super) fn mark_healthy(&self) {
        let is_healthy = |status: &ArchiverStatus| status.healthy && status.failing.is_none();
        if !is_healthy(&self.handle.status().borrow()) {
            self.handle.update_status(|status| {
                status.healthy = true;
                status.failing = None;
            });
            tracing::info!(backup = self.context.settings.name, "archiving resumed");
        }
    }
}

pub(super) fn full_status(full: &Object) -> Option<SnapshotStatus> {
    let (state, (at, _)) = full.state.zip(full.times)?;
    let position = full.last.into();
    let revision = Revision::new(state.revision);
    debug_assert_eq!(full.kind, Kind::Full);
    Some(SnapshotStatus { position, revision, at: WallTime::new(at), bytes: full.bytes })
}

/// The later of two archived positions; `new` if they are equal.
pub(super) fn later(new: Option<ArchivedPosition>, old: Option<ArchivedPosition>) -> Option<ArchivedPosition> {
    old.into_iter().chain(new).max_by_key(|archived| (archived.position.index, archived.revision))
}

/// The approximate maximum size of a merged object.
pub(super) const MERGED_BYTES_MAX: u64 = 64 * 1024 * 1024;

/// The first group of objects to merge, or an empty list. Only objects after `purged` qualify, because the merge reads
/// their entries from the log.
///
/// `segments` are sorted by their last entry. Every command proposed before `settled` is assumed to be archived.
///
/// Entries are uploaded promptly, which would produce hundreds of thousands of objects within days. Every node computes
/// the same groups from the same archive, so a merged object is not merged again. A group holds contiguous entries.
pub(super) fn next_merge<'a>(
    segments: &[&'a Object],
    purged: Option<LogPosition>,
    interval: Duration,
    settled: WallTime,
) -> Vec<&'a Object> {
    let interval = u64::try_from(interval.as_millis()).unwrap_or(u64::MAX);
    let in_log = |object: &&&Object| match (object.previous, purged) {
        (Some(previous), Some(purged)) => previous.index >= purged.index.get(),
        (None, Some(_)) => false,
        (_, None) => true,
    };
    let mut group = MergeGroup::default();
    for object in segments.iter().copied().filter(|object| in_log(&object)) {
        let (begin, end) = object.times.unwrap_or((group.end, group.end));
        if !group.accepts(object, end, interval) {
            if group.objects.len() > 1 {
                return group.objects;
            }
            group = MergeGroup::default();
        }
        if group.objects.is_empty() {
            group.begin = begin;
        }
        group.end = end;
        group.bytes += object.plain_bytes;
        group.objects.push(object);
    }
    let ended = group.begin.saturating_add(interval) <= settled.get();
    if ended && group.objects.len() > 1 { group.objects } else { Vec::new() }
}

/// Consecutive log objects that will be merged into one.
#[derive(Default)]
struct MergeGroup<'a> {
    objects: Vec<&'a Object>,
    bytes: u64,
    /// When its first command was proposed, in milliseconds since the epoch.
    begin: u64,
    end: u64,
}

impl MergeGroup<'_> {
    /// Whether `object` can join the group. It must directly follow the last object, which it may not after a gap or
    /// after two nodes archived concurrently.
    fn accepts(&self, object: &Object, end: u64, interval: u64) -> bool {
        let follows = self.objects.last().is_none_or(|last| object.previous == Some(last.last));
        let fits = self.bytes + object.plain_bytes <= MERGED_BYTES_MAX;
        // Timestamps jump back after a clock that ran ahead. Without `abs_diff`, all later objects would join this
        // group.
        self.objects.is_empty() || (follows && fits && end.abs_diff(self.begin) < interval)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::backup::format::manifest::{ManifestPosition, Sha};
    use crate::types::{LogIndex, NodeId, Term};

    const MINUTE: Duration = Duration::from_secs(60);

    fn position(index: u64) -> ManifestPosition {
        ManifestPosition { term: 1, leader: 1, index }
    }

    fn object(previous: u64, last: u64, times: (u64, u64), plain_bytes: u64) -> Object {
        Object {
            name: format!("{previous}-{last}"),
            kind: Kind::Log,
            bytes: 1,
            sha256: Sha([0; 32]),
            plain_bytes,
            previous: Some(position(previous)),
            last: position(last),
            state: None,
            times: Some(times),
        }
    }

    fn names(objects: &[Object], purged: u64, settled: u64) -> Vec<String> {
        let segments: Vec<&Object> = objects.iter().collect();
        let purged = LogPosition { term: Term::new(1), leader: NodeId::new(1), index: LogIndex::new(purged) };
        let due = next_merge(&segments, Some(purged), MINUTE, WallTime::new(settled));
        due.iter().map(|object| object.name.clone()).collect()
    }

    /// `count` consecutive log objects, one second apart.
    fn seconds(count: u64) -> Vec<Object> {
        (0..count).map(|at| object(at, at + 1, (at * 1_000, at * 1_000 + 900), 10)).collect()
    }

    #[test]
    fn log_segments_are_merged_once_per_completed_minute() {
        let mut objects = seconds(130);
        assert_eq!(names(&objects, 0, 0).len(), 60);
        let merged = object(0, 60, (0, 59_900), 600);
        objects.splice(..60, [merged]);
        assert_eq!(names(&objects, 0, 0)[0], "60-61");
        let merged = object(60, 120, (60_000, 119_900), 600);
        objects.splice(1..61, [merged]);
        assert_eq!(names(&objects, 0, 130_000), Vec::<String>::new(), "the last ten are not a minute yet");
        assert_eq!(names(&objects, 0, 180_000).len(), 10, "that minute is complete");
        // A node whose log begins inside the archived range computes the same group boundaries.
        assert_eq!(names(&objects, 60, 180_000).len(), 10);
        assert_eq!(names(&objects, 61, 180_000).len(), 10);
    }

    #[test]
    fn an_object_with_a_future_timestamp_is_not_merged_with_later_ones() {
        let mut objects = seconds(130);
        objects[30].times = Some((7_230_000, 7_230_900));
        assert_eq!(names(&objects, 0, 0).len(), 30);
        let merged = object(0, 30, (0, 29_900), 300);
        objects.splice(..30, [merged]);
        let next = names(&objects, 0, 0);
        assert_eq!((next[0].as_str(), next.len()), ("31-32", 60));
    }

    #[test]
    fn log_segments_are_not_merged_past_the_size_limit_or_across_gaps_and_overlaps() {
        let big = |at: u64| object(at, at + 1, (at, at), MERGED_BYTES_MAX / 3);
        assert_eq!(names(&[big(0), big(1), big(2), big(3)], 0, 0), ["0-1", "1-2", "2-3"]);
        let overlapping = [object(0, 2, (0, 0), 1), object(1, 3, (0, 0), 1), object(3, 4, (0, 0), 1)];
        assert_eq!(names(&overlapping, 0, u64::MAX), ["1-3", "3-4"], "the first alone is no group");
        assert!(names(&[object(0, 2, (0, 0), 1), object(3, 4, (0, 0), 1)], 0, u64::MAX).is_empty());
    }

    #[test]
    fn objects_with_purged_entries_are_not_merged() {
        assert_eq!(names(&seconds(70), 40, 0), Vec::<String>::new());
        assert_eq!(names(&seconds(70), 40, 101_000).len(), 30);
        let only_blanks = Object { times: None, ..object(0, 1, (0, 0), 1) };
        assert_eq!(names(&[only_blanks, object(1, 2, (500, 500), 1)], 0, u64::MAX).len(), 2);
    }
}
