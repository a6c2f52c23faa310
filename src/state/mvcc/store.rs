//! The state that the writer, readers and the checkpointer share, with its locks.
//!
//! There are two record spaces (`space`), for clients' records and for internal records. They share the engine, the
//! marker and checkpoints.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Weak};

use arc_swap::ArcSwap;
use parking_lot::{Condvar, Mutex};

use super::counts::KeyTotal;
use super::overlay::Layer;
use super::schema::Applied;
use super::space::{FrozenLayer, RecordSpace};
use super::timeline::RecentTimes;
use crate::state::apply::write_counts::WriteCounts;
use crate::state::disk::compaction::CompactionState;
use crate::storage::Engine;
use crate::types::Revision;

/// Everything that writer, readers and checkpointer share.
pub(in crate::state) struct Store {
    pub(in crate::state) engine: Arc<dyn Engine>,
    pub(in crate::state) config: StateConfig,
    /// The records of clients' keys.
    pub(in crate::state) users: RecordSpace,
    /// The internal records, which have their own revisions.
    pub(in crate::state) internal: RecordSpace,
    /// The marker of the state that readers see.
    pub(in crate::state) published: ArcSwap<Applied>,
    /// Held by the writer while it applies an entry, and by the checkpointer while it freezes a layer. A layer is thus
    /// never frozen in the middle of an entry. The value is the state after the last complete entry.
    pub(in crate::state) boundary: Mutex<Applied>,
    /// Whether the writer has released `boundary` within an entry, to wait for a repair. Changed only under that lock.
    pub(in crate::state) is_within_entry: AtomicBool,
    /// Held while a checkpoint runs. The value is the engine's durable marker.
    pub(in crate::state) durable: Mutex<Arc<Applied>>,
    /// A copy of `durable`, for threads that must not wait for a checkpoint.
    pub(in crate::state) checkpointed: ArcSwap<Applied>,
    /// Wakes the checkpointer, and a writer that waits for capacity. Locked before `layers`, never after.
    pub(in crate::state) signal: Mutex<CheckpointSignal>,
    pub(in crate::state) signalled: Condvar,
    /// Held while the engine commits a batch of removals. Locked after `durable` and before `compaction`.
    pub(in crate::state) removal: Mutex<()>,
    /// Never held while the engine is used, because the writer takes it. Locked after `durable` and `signal`, never
    /// before.
    pub(in crate::state) compaction: Mutex<CompactionState>,
    /// The bytes in value files that only the log needs, at the last check; `None` if no file is shared.
    pub(in crate::state) log_only_bytes: Mutex<Option<u64>>,
    /// The bytes that `apply` has copied, for the disk reserve; see `copies`.
    pub(in crate::state) copied_bytes: AtomicU64,
    /// Only the writer locks it.
    pub(in crate::state) write_counts: Mutex<WriteCounts>,
    /// The number of leases. No result of `apply` depends on it.
    pub(in crate::state) lease_count: AtomicU64,
    /// Never held together with another lock of a reader.
    pub(in crate::state) recent_times: Mutex<RecentTimes>,
    /// Readers take the epoch before they read `published`.
    read_epoch: ArcSwap<ReadEpoch>,
}

/// Requests to the checkpointer's thread.
#[derive(Debug, Default)]
pub(in crate::state) struct CheckpointSignal {
    /// A checkpoint is wanted whatever the size of the overlay.
    pub(in crate::state) requested: bool,
    /// The checkpointer should check whether the log still uses the files that it shared.
    pub(in crate::state) is_link_check_due: bool,
    /// No checkpoint will follow.
    pub(in crate::state) closed: bool,
}

/// Each reader holds the epoch in which it started, and each compaction starts a new one. Once an ended epoch has no
/// holders, no reader needs the history that was compacted at its end.
pub(in crate::state) struct ReadEpoch(Weak<Store>);

impl Drop for ReadEpoch {
    fn drop(&mut self) {
        if let Some(store) = self.0.upgrade() {
            store.wake();
        }
    }
}

impl Store {
    /// `own` is a weak reference to the store being created.
    pub(in crate::state) fn new(
        [users, internal]: [RecordSpace; 2],
        config: StateConfig,
        applied: &Applied,
        compaction: CompactionState,
        own: Weak<Self>,
    ) -> Self {
        let shared = Arc::new(applied.clone());
        users.open_at(applied.revision);
        if applied.revision == Revision::ZERO {
            users.layers_mut().total = KeyTotal::zero();
        }
        internal.open_at(applied.internal.revision());
        Self {
            engine: Arc::clone(&users.engine),
            config,
            users,
            internal,
            published: ArcSwap::new(Arc::clone(&shared)),
            is_within_entry: AtomicBool::new(false),
            boundary: Mutex::new(applied.clone()),
            checkpointed: ArcSwap::new(Arc::clone(&shared)),
            durable: Mutex::new(shared),
            signal: Mutex::new(CheckpointSignal::default()),
            signalled: Condvar::new(),
            removal: Mutex::new(()),
            recent_times: Mutex::new(RecentTimes::new(&applied.timeline, applied.revision)),
            copied_bytes: AtomicU64::new(0),
            write_counts: Mutex::default(),
            lease_count: AtomicU64::new(0),
            log_only_bytes: Mutex::new(compaction.files.log_only_bytes()),
            compaction: Mutex::new(compaction),
            read_epoch: ArcSwap::from_pointee(ReadEpoch(own)),
        }
    }

    /// Both spaces, in the order that all per-space arrays use.
    pub(in crate::state) fn spaces(&self) -> [&RecordSpace; 2] {
        [&self.users, &self.internal]
    }

    /// The current read epoch. A reader takes it before it reads the published state, and holds it until it is done.
    pub(in crate::state) fn read_epoch(&self) -> Arc<ReadEpoch> {
        self.read_epoch.load_full()
    }

    /// Starts a new read epoch, and returns the previous one.
    pub(in crate::state) fn next_read_epoch(self: &Arc<Self>) -> Arc<ReadEpoch> {
        self.read_epoch.swap(Arc::new(ReadEpoch(Arc::downgrade(self))))
    }

    /// Ends the read epoch after a new compacted revision was published.
    pub(in crate::state) fn end_read_epoch(self: &Arc<Self>, removable_revision: Revision) {
        let ended = self.next_read_epoch();
        self.compaction.lock().publish(removable_revision, &ended);
        // Compaction removes nothing until the durable marker has the new revision, so request a checkpoint.
        self.signal.lock().requested = true;
        self.signalled.notify_all();
    }

    /// Wakes the checkpointer, and a writer that waits for capacity.
    pub(in crate::state) fn wake(&self) {
        // Taking the lock prevents a lost wakeup: waiters hold it from checking their condition until they sleep.
        drop(self.signal.lock());
        self.signalled.notify_all();
    }

    /// The size of the active layers, in bytes.
    pub(in crate::state) fn active_bytes(&self) -> usize {
        self.spaces().map(|space| space.layers().active_bytes()).iter().sum()
    }

    /// Bytes of the whole overlay.
    pub(in crate::state) fn overlay_bytes(&self) -> usize {
        self.spaces().map(|space| space.layers().bytes()).iter().sum()
    }

    /// The bytes of the overlay that count toward its hard limit. One atomic delete can fill the whole overlay, and other
    /// writes must not wait for its checkpoint. So its part above the soft limit is exempt, up to the hard limit's size.
    pub(in crate::state) fn limited_overlay_bytes(&self) -> usize {
        let mut bytes = 0;
        let mut delete_bytes = 0;
        for space in self.spaces() {
            let layers = space.layers();
            bytes += layers.bytes();
            delete_bytes += layers.newest_first().map(Layer::largest_delete_bytes).max().unwrap_or(0);
        }
        bytes - delete_bytes.saturating_sub(self.config.overlay_bytes_soft).min(self.config.overlay_bytes_hard)
    }

    /// Freezes the active layers at an entry boundary, unless a failed checkpoint left frozen ones. They are returned
    /// in the order of [`Self::spaces`], and belong to the same state. Returns `None` within an entry.
    pub(in crate::state) fn freeze(&self) -> Option<[Arc<FrozenLayer>; 2]> {
        let boundary = self.boundary.lock();
        let applied = Arc::new(boundary.clone());
        self.can_freeze().then(|| self.spaces().map(|space| space.freeze(&applied)))
    }

    pub(in crate::state) fn can_freeze(&self) -> bool {
        !self.is_within_entry.load(Ordering::Relaxed)
    }
}

/// A checkpoint starts at the overlay's limit divided by this. A later start would write less in total, because a
/// checkpoint writes every page with a changed pointer. But the overlay needs capacity for the writes that arrive
/// meanwhile.
const CHECKPOINT_DIVISOR: usize = 4;

/// The memory limits of the state machine: the sizes of its overlay and its cache, and when a checkpoint starts.
/// They affect no result.
#[derive(Clone, Debug)]
pub struct StateConfig {
    /// A checkpoint starts once the changes since the last one reach this many bytes.
    pub overlay_bytes_soft: usize,
    /// Nothing more should be applied once the overlay takes this much, in bytes. At least the soft limit. One
    /// large delete may take as much again.
    pub overlay_bytes_hard: usize,
    /// The size of the cache of newest values, in bytes; 0 disables it. Internal records have a separate cache, an
    /// eighth as large.
    pub cache_bytes: usize,
}

impl StateConfig {
    /// A configuration with the given sizes of the overlay and the cache.
    pub fn new(overlay_bytes: usize, cache_bytes: usize) -> Self {
        Self { overlay_bytes_soft: overlay_bytes / CHECKPOINT_DIVISOR, overlay_bytes_hard: overlay_bytes, cache_bytes }
    }
}

impl Default for StateConfig {
    /// 256 MiB for the overlay, 64 MiB for newest values.
    fn default() -> Self {
        const MIB: usize = 1024 * 1024;
        Self::new(256 * MIB, 64 * MIB)
    }
}
