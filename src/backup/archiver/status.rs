//! The archiving status of one backup target, as the archiving node sees it, and pending requests to the archiver.
//!
//! Everything reported as archived is listed in the manifest chain.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use prometheus_client::metrics::histogram::Histogram;
use tokio::sync::Notify;

use crate::backup::format::protection::Protection;
use crate::clock::{self, Instant};
use crate::latest_value;
use crate::types::{LogIndex, LogPosition, Revision, WallTime};

/// The point up to which everything is archived.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ArchivedPosition {
    /// The last entry.
    pub position: LogPosition,
    /// The newest revision that is known to be restorable. It was created at or before `position`.
    pub revision: Revision,
}

/// The position, time and size of an archived full snapshot.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SnapshotStatus {
    /// The last entry whose effects are in it.
    pub position: LogPosition,
    /// Its revision.
    pub revision: Revision,
    /// When the snapshot was made.
    pub at: WallTime,
    /// Its length in the store.
    pub bytes: u64,
}

/// An ongoing failure of an archiver.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ArchiverFailure {
    /// When it began.
    pub since: WallTime,
    /// The most recent error.
    pub error: String,
}

/// Why an archive can't be continued.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum BrokenCause {
    /// Its chain of manifests can't be read.
    Unreadable,
    /// It has entries that the cluster lacks.
    RolledBack,
}

/// Entries that were removed from the log before they were archived.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Gap {
    /// The last entry before the gap.
    pub after: LogIndex,
    /// The first restorable entry after the gap, which is a snapshot's. `None` until that snapshot is archived.
    pub until: Option<LogIndex>,
    /// When the gap was detected.
    pub since: WallTime,
}

/// Records that an archive was emptied, replaced or broken while it was in use.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ArchiveLoss {
    /// When this was detected.
    pub since: WallTime,
    /// A description of the loss.
    pub what: String,
    /// The last entry that had been archived, as far as this node knew.
    pub upto: Option<LogIndex>,
}

/// Counters of the uploads since the process started.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct UploadStats {
    /// The number of objects.
    pub objects: u64,
    /// Their size in the store.
    pub bytes: u64,
    /// Their size before compression and encryption.
    pub plain_bytes: u64,
    /// When the last object was added to a manifest.
    pub last_at: Option<WallTime>,
}

/// The status of one backup target, as one node's archiver sees it.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct ArchiverStatus {
    /// Whether the last request to the store succeeded.
    pub healthy: bool,
    /// How far the archive reaches; `None` until it was read, or if there is none.
    pub archived: Option<ArchivedPosition>,
    /// The last entry that is archived in a log segment, or bridged by a snapshot. Later entries must still be
    /// uploaded, even if a newer snapshot contains them.
    pub shipped: Option<LogPosition>,
    /// Everything that was applied here at this time is archived; `None` until that is known.
    pub covered_at: Option<Instant>,
    /// The newest full snapshot.
    pub full: Option<SnapshotStatus>,
    /// Whether a full snapshot is being uploaded.
    pub full_under_way: bool,
    /// Objects that belong to the archive.
    pub objects: u64,
    /// Their length in the store.
    pub object_bytes: u64,
    /// The ongoing failure, if any.
    pub failing: Option<ArchiverFailure>,
    /// Set while the manifest chain is unreadable, or has entries that the cluster lacks. Nothing is archived then.
    pub broken: Option<(BrokenCause, ArchiverFailure)>,
    /// Failed attempts since the process started.
    pub errors: u64,
    /// How many manifest appends lost the race against another node.
    pub overtaken: u64,
    /// The most recent range of entries that were purged before they were archived.
    pub gap: Option<Gap>,
    /// The last loss of archived data. Starting a new archive does not clear it.
    pub lost: Option<ArchiveLoss>,
    /// Uploads of new log entries.
    pub sent_log: UploadStats,
    /// Uploads of merged log objects.
    pub sent_merged: UploadStats,
    /// Uploads of full snapshots.
    pub sent_full: UploadStats,
}

impl ArchiverStatus {
    pub(super) fn sent_objects(&self) -> u64 {
        self.sent_log.objects + self.sent_merged.objects + self.sent_full.objects
    }
}

/// The channel between an archiver and its node: it publishes the archiver's status and carries requests for uploads.
#[derive(Debug)]
pub struct ArchiverHandle {
    status: latest_value::Sender<ArchiverStatus>,
    protection: Mutex<Option<Protection>>,
    notify: Notify,
    /// The highest revision that an off-site write is waiting for.
    wanted: AtomicU64,
    full_wanted: AtomicBool,
    exposure: Histogram,
}

/// Buckets for [`ArchiverHandle::new`], in seconds.
pub const EXPOSURE_BUCKETS: [f64; 12] = [0.1, 0.25, 0.5, 1.0, 1.25, 1.5, 2.0, 3.0, 5.0, 15.0, 60.0, 300.0];

impl ArchiverHandle {
    /// Creates a handle. For each upload, `exposure` records the longest time, in seconds, for which its entries may
    /// have existed only on the nodes' disks.
    #[must_use]
    pub fn new(exposure: Histogram) -> Self {
        Self {
            status: latest_value::Sender::default(),
            protection: Mutex::new(None),
            notify: Notify::new(),
            wanted: AtomicU64::new(0),
            full_wanted: AtomicBool::new(false),
            exposure,
        }
    }

    /// Subscribes to the archiver's status.
    #[must_use]
    pub fn status(&self) -> latest_value::Receiver<ArchiverStatus> {
        self.status.subscribe()
    }

    /// How the archive was stored when it was last read. It is known only for a target that is plaintext by omission.
    pub(crate) fn protection(&self) -> Option<Protection> {
        *self.protection.lock()
    }

    /// An archive that was emptied keeps the protection that it had.
    pub(super) fn record_protection(&self, found: Protection) {
        let mut known = self.protection.lock();
        if found != Protection::NoArchive || known.is_none() {
            *known = Some(found);
        }
    }

    /// Asks for an upload as soon as this revision is applied here, because a write is waiting for it.
    pub(crate) fn request_revision(&self, revision: Revision) {
        self.wanted.fetch_max(revision.get(), Ordering::AcqRel);
        self.notify.notify_one();
    }

    /// Asks for a full snapshot upload.
    pub(crate) fn request_snapshot(&self) {
        self.full_wanted.store(true, Ordering::Release);
        self.notify.notify_one();
    }

    pub(super) async fn notified(&self) {
        self.notify.notified().await;
    }

    pub(super) fn wanted(&self) -> Revision {
        Revision::new(self.wanted.load(Ordering::Acquire))
    }

    /// Whether a requested full snapshot is not archived yet.
    pub(crate) fn is_snapshot_requested(&self) -> bool {
        self.full_wanted.load(Ordering::Acquire)
    }

    pub(super) fn clear_snapshot_request(&self) {
        self.full_wanted.store(false, Ordering::Release);
    }

    /// Records that the archiver was cancelled. The next one tests the store before it counts as healthy.
    pub(crate) fn interrupt(&self) {
        self.update_status(|status| {
            status.healthy = false;
            status.full_under_way = false;
        });
    }

    /// Records a loss that the node has found by other means.
    pub(crate) fn record_loss(&self, what: String) {
        self.update_status(|status| status.lost = Some(ArchiveLoss { since: clock::wall(), what, upto: None }));
    }

    /// Changes the status and notifies its subscribers.
    pub(super) fn update_status(&self, change: impl FnOnce(&mut ArchiverStatus)) {
        self.status.send_modify(change);
    }

    pub(crate) fn covered(&self, at: Instant, exposed: Option<Duration>) {
        if let Some(exposed) = exposed {
            self.exposure.observe(exposed.as_secs_f64());
        }
        // Wake subscribers when `covered_at` is first set, but not each time an idle archiver advances it.
        self.status.send_if_modified(|status| {
            let first = status.covered_at.is_none();
            status.covered_at = status.covered_at.max(Some(at));
            first || exposed.is_some()
        });
    }
}

#[cfg(test)]
impl Default for ArchiverHandle {
    fn default() -> Self {
        Self::new(Histogram::new(EXPOSURE_BUCKETS))
    }
}
