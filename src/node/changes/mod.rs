//! The ordered stream of key changes that watches and feeds consume.
//!
//! A watcher is a position in the history (`cursor`), not a queue, so a slow watcher buffers nothing. The dispatcher
//! reads new changes once (`segment`), and offers them to the watchers of their keys. Watchers with the same range and
//! options share the selected changes (`selection`) and their encoding (`encoded`). Work that grows with the size of a
//! revision runs on a blocking thread, and the results are kept in caches of a fixed size.
//!
//! A watcher receives every change of its keys after its start revision exactly once, in order and in whole revisions,
//! or an error if that history was compacted. Nothing is read while there are no watchers.

mod cache;
mod cursor;
mod encoded;
mod format;
mod range_tree;
mod segment;
mod selection;
mod set;
mod watcher;

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio_util::task::TaskTracker;

use self::cache::Cache;
use self::cursor::{Cursor, WatcherIndex};
use self::segment::{Previous, Segment};
use self::selection::{LARGE_IDLE_TIME, Selection, SelectionKey, Selections};
use self::watcher::Start;
use super::request::ReadError;
use crate::host::tasks::{Task, Tasks, resume_panic};
use crate::host::{self, page_cache};
use crate::raft::{AppliedTo, RaftNode};
use crate::replica::condition::Condition;
use crate::state::{HistoryHold, StateReader};
use crate::types::{KeyRange, Revision};
use crate::{clock, latest_value};

pub(crate) use self::encoded::{EncodedChanges, EncodedPart, FormatSlot};
pub(crate) use self::format::ChangeFormat;
pub use self::selection::{ChangeBatch, KeyChange};
pub(crate) use self::set::{SetUpdate, WatchSet};
pub use self::watcher::{WatchSpec, Watcher};

/// The default size of all caches together. Each of the two segment caches gets a tenth, and selections the rest.
pub(super) const CACHE_BYTES_DEFAULT: usize = 160 * 1024 * 1024;

/// The pause after the disk could not be read.
const RETRY_PAUSE: Duration = Duration::from_secs(1);

/// Why a watch has ended.
#[derive(Debug, thiserror::Error)]
pub enum WatchError {
    /// The next changes were compacted.
    #[error("history up to revision {oldest} has been compacted")]
    Compacted {
        /// The history after this revision is available.
        oldest: Revision,
    },
    /// The local disk failed.
    #[error(transparent)]
    Failed(#[from] ReadError),
}

struct Dispatch {
    /// All changes up to this revision were offered to their watchers.
    to: Revision,
    watchers: WatcherIndex,
    /// The segments that the dispatcher has read, by [`Segment::after`].
    newest: Cache<Revision, Arc<Segment>>,
    /// The segments that were read for watchers that are behind.
    older: Cache<Revision, Arc<Segment>>,
}

/// The changes of this node. Cheap to clone.
#[derive(Clone)]
pub(super) struct Changes(Arc<Inner>);

struct Inner {
    /// Returns the current state, which a snapshot can replace.
    reader: Box<dyn Fn() -> Arc<StateReader> + Send + Sync>,
    applied: latest_value::Receiver<AppliedTo>,
    history: Mutex<Arc<HistoryHold>>,
    dispatch: Mutex<Dispatch>,
    selections: Arc<Selections>,
    /// How often a quarantine or repair has ended all watches and emptied the caches. Changes only under the lock of
    /// `dispatch`.
    resets: AtomicU64,
    /// Notified when the first watcher is added.
    began: Notify,
    /// Notified when [`Dispatch::to`] advances.
    dispatched: Notify,
    /// Held while an older segment is read and selected from.
    reading: tokio::sync::Mutex<()>,
    /// Held while a selection is built on a blocking thread. Taken after `reading`.
    selecting: tokio::sync::Mutex<()>,
}

async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, WatchError> + Send + 'static,
) -> Result<T, WatchError> {
    host::blocking(work).await.map_err(|error| ReadError::NotReady(error.to_string()))?
}

impl Changes {
    /// Creates the change feed of a node, and spawns its tasks.
    pub(super) fn start(tasks: &Tasks, raft: &RaftNode, cache_bytes: usize) -> Self {
        let source = raft.clone();
        let changes = Self::new(move || source.reader(), raft.applied(), tasks.tracker().clone(), cache_bytes);
        tasks.spawn_until_stopped(Task::restarting("watch dispatch", changes.clone(), Self::dispatch));
        tasks.spawn_until_stopped(Task::restarting("watch history", changes.clone(), Self::follow_compactions));
        let inputs = (changes.clone(), raft.integrity().subscribe());
        tasks.spawn_until_stopped(Task::restarting("watch reset", inputs, |(changes, integrity)| {
            changes.reset_in_quarantine(integrity)
        }));
        changes
    }

    fn new(
        reader: impl Fn() -> Arc<StateReader> + Send + Sync + 'static,
        applied: latest_value::Receiver<AppliedTo>,
        tasks: TaskTracker,
        cache_bytes: usize,
    ) -> Self {
        let newest = Cache::new(cache_bytes / 10);
        let older = Cache::new(cache_bytes / 10);
        Self(Arc::new(Inner {
            history: Mutex::new(Arc::new(reader().hold_history())),
            reader: Box::new(reader),
            applied,
            dispatch: Mutex::new(Dispatch { to: Revision::ZERO, watchers: WatcherIndex::new(), newest, older }),
            selections: Arc::new(Selections::new(tasks, cache_bytes / 10 * 8)),
            resets: AtomicU64::new(0),
            began: Notify::new(),
            dispatched: Notify::new(),
            reading: tokio::sync::Mutex::default(),
            selecting: tokio::sync::Mutex::default(),
        }))
    }

    pub(super) fn watch(&self, spec: WatchSpec) -> Watcher {
        Watcher::new(self.clone(), spec, Start::AfterCompaction, None)
    }

    fn compacted(&self) -> Revision {
        (self.0.reader)().applied().compacted
    }

    fn resets(&self) -> u64 {
        self.0.resets.load(Ordering::Acquire)
    }

    /// Ends all watches and empties the caches when the replica is quarantined, and again when its state is replaced.
    async fn reset_in_quarantine(self, mut integrity: latest_value::Receiver<Condition>) {
        let mut before = integrity.borrow_and_update().clone();
        while integrity.changed().await.is_ok() {
            let now = integrity.borrow_and_update().clone();
            if now.is_out_of_service() || (before.is_out_of_service() && now.replacements() != before.replacements()) {
                let mut dispatch = self.0.dispatch.lock();
                self.0.resets.fetch_add(1, Ordering::AcqRel);
                dispatch.newest.clear();
                dispatch.older.clear();
                self.0.selections.clear();
                // The new state may be at a lower revision.
                dispatch.to = (self.0.reader)().applied().revision;
                dispatch.watchers.cursors().for_each(|cursor| cursor.wake());
            }
            before = now;
        }
    }

    /// Makes the dispatcher continue from the newest revision, for the first watcher.
    fn resume(&self, dispatch: &mut Dispatch) {
        dispatch.to = dispatch.to.max((self.0.reader)().applied().revision);
        dispatch.newest.clear();
        self.0.selections.clear();
        self.0.began.notify_one();
    }

    /// Reads new changes and offers them to their watchers, until the node stops.
    async fn dispatch(self) {
        let mut applied = self.0.applied.clone();
        loop {
            let newest = applied.borrow_and_update().revision;
            let (is_idle, after, resets) = {
                let mut dispatch = self.0.dispatch.lock();
                if dispatch.watchers.is_empty() {
                    dispatch.newest.clear();
                    dispatch.older.clear();
                }
                (dispatch.watchers.is_empty(), dispatch.to, self.resets())
            };
            if is_idle {
                self.0.selections.clear();
                self.0.began.notified().await;
                continue;
            }
            if newest <= after {
                match tokio::time::timeout(LARGE_IDLE_TIME, applied.changed()).await {
                    Ok(Ok(())) => {}
                    Ok(Err(_)) => return,
                    Err(_elapsed) => self.0.selections.drop_unused(),
                }
                continue;
            }
            let changes = self.clone();
            let read = blocking(move || changes.read_newest(after)).await;
            if let Err(error) = self.publish(after, resets, read) {
                tracing::warn!(%error, "can't read changes for watchers; retrying");
                tokio::time::sleep(RETRY_PAUSE).await;
            }
            self.0.selections.drop_unused();
        }
    }

    /// Reads the dispatcher's next segment. Blocks on the disk.
    fn read_newest(&self, after: Revision) -> Result<Segment, WatchError> {
        let history = self.history();
        let mut segment = Segment::read(&history, after)?;
        let wanted = self.0.dispatch.lock().watchers.wanted_previous(&segment);
        segment.read_ahead(&history, wanted)?;
        Ok(segment)
    }

    /// Offers the segment that follows `after` to its watchers, unless the dispatcher was reset or moved to another
    /// revision during the read.
    fn publish(&self, after: Revision, resets: u64, read: Result<Segment, WatchError>) -> Result<(), ReadError> {
        let mut dispatch = self.0.dispatch.lock();
        match read {
            _ if dispatch.to != after || self.resets() != resets => {}
            Ok(segment) => {
                dispatch.watchers.offer(&segment);
                dispatch.to = segment.to;
                let bytes = segment.bytes;
                dispatch.newest.insert(after, Arc::new(segment), bytes);
            }
            // A snapshot has replaced the state. Any watcher may have missed a change, and finds that out when it
            // reads.
            Err(WatchError::Compacted { oldest }) => {
                let to = oldest.max(after);
                let now = clock::now();
                dispatch.watchers.cursors().for_each(|cursor| cursor.offer(after, to, now));
                dispatch.to = to;
            }
            Err(WatchError::Failed(error)) => return Err(error),
        }
        self.0.dispatched.notify_waiters();
        Ok(())
    }

    /// A segment with the changes after a revision, if one is in memory.
    fn cached_segment(&self, after: Revision) -> Option<Arc<Segment>> {
        let dispatch = self.0.dispatch.lock();
        let candidates = [&dispatch.newest, &dispatch.older].map(|cache| cache.last_in(..=after));
        candidates.into_iter().flatten().find(|segment| segment.to > after).cloned()
    }

    /// Returns a selection if it is cached, or cheap to build.
    fn select_cached(&self, range: &KeyRange, key: SelectionKey) -> Option<ChangeBatch> {
        let selections = Arc::clone(&self.0.selections);
        let selection = match selections.find(key) {
            Some(selection) => selection,
            None => selections.insert_inline(Selection::inline(&*self.cached_segment(key.after)?, range, key)?),
        };
        Some(ChangeBatch { selection, selections })
    }

    /// Extends an empty selection as far as memory shows, and returns its new end. Takes from `steps`.
    ///
    /// Under light load each write has its own segment, and a resumed watch must not visit them all. Watchers of the
    /// same range share the cached result. A watcher that is alone asks the state when its steps are used up.
    fn extend_empty(&self, range: &KeyRange, empty: SelectionKey, limit: Revision, steps: &mut usize) -> Revision {
        let steps_before = *steps;
        let mut until = empty.until;
        while until < limit && *steps > 0 {
            let rest = SelectionKey { after: until, until: limit, ..empty };
            let empty_segment = || self.cached_segment(until).filter(|next| Selection::is_empty_in(next, range, rest));
            let Some(end) = self.0.selections.empty_until(rest).or_else(|| Some(empty_segment()?.to)) else { break };
            until = end.min(limit);
            *steps -= 1;
        }
        if until < limit && *steps == 0 {
            until = self.unchanged_until_cached(range, until).min(limit);
        }
        if steps_before - *steps > 1 {
            self.0.selections.insert_empty(SelectionKey { until, ..empty });
        }
        until
    }

    /// Builds and caches a selection, unless its watcher was dropped. Keeps no segment in memory while it is queued.
    async fn load(self, range: KeyRange, key: SelectionKey, cursor: Weak<Cursor>) -> Result<(), WatchError> {
        let is_done = || cursor.strong_count() == 0 || self.0.selections.find(key).is_some();
        // A watcher whose segment is cached does not wait for watchers that read the disk.
        if self.cached_segment(key.after).is_some() {
            let _turn = self.0.selecting.lock().await;
            if is_done() {
                return Ok(());
            }
            if let Some(segment) = self.cached_segment(key.after) {
                return self.select(segment, range, key).await;
            }
        }
        let _reading = self.0.reading.lock().await;
        if is_done() {
            return Ok(());
        }
        let segment = match self.cached_segment(key.after) {
            Some(segment) => segment,
            None if self.skip_unchanged(&range, key).await? => return Ok(()),
            None => self.read_older(key.after).await?,
        };
        let _turn = self.0.selecting.lock().await;
        if is_done() { Ok(()) } else { self.select(segment, range, key).await }
    }

    /// A revision up to which the range has no change after `after`, as far as its own keys in memory show. Otherwise
    /// each of the watches that resume after a failover would read the history of all other keys.
    fn unchanged_until_cached(&self, range: &KeyRange, after: Revision) -> Revision {
        let read = || (self.0.reader)().view().unchanged_until(range, after).ok();
        page_cache::without_waiting(read).flatten().unwrap_or(after)
    }

    /// As [`Self::unchanged_until_cached`], but reads the disk. Caches an empty selection, if there is one to skip.
    async fn skip_unchanged(&self, range: &KeyRange, key: SelectionKey) -> Result<bool, WatchError> {
        let reader = (self.0.reader)();
        let range = range.clone();
        let read = move || Ok(reader.view().unchanged_until(&range, key.after).map_err(ReadError::from)?);
        let until = blocking(read).await?.min(key.until);
        if until > key.after {
            self.0.selections.insert(Selection::empty(SelectionKey { until, ..key }));
        }
        Ok(until > key.after)
    }

    async fn read_older(&self, after: Revision) -> Result<Arc<Segment>, WatchError> {
        let changes = self.clone();
        let resets = self.resets();
        let segment = Arc::new(blocking(move || Segment::read(&changes.history(), after)).await?);
        let mut dispatch = self.0.dispatch.lock();
        if self.resets() == resets {
            dispatch.older.insert(after, Arc::clone(&segment), segment.bytes);
        }
        Ok(segment)
    }

    async fn select(&self, segment: Arc<Segment>, range: KeyRange, key: SelectionKey) -> Result<(), WatchError> {
        // Selections that wait for the encoder stay in memory, so no more are built until it has caught up.
        drop(self.0.selections.encoder.lock().await);
        let changes = self.clone();
        blocking(move || {
            let history = changes.history();
            let selection = Selection::new(&segment, &range, key, |change| Previous::read(&history, change))?;
            changes.0.selections.insert(selection);
            Ok(())
        })
        .await
    }
}

/// A watcher stops delaying the removal of compacted history once its changes have been unread for this long.
const LAG_MAX: Duration = Duration::from_secs(3);

/// The longest time that compacted history is kept for watchers, even if the dispatcher lags or can't read the disk.
const WAIT_MAX: Duration = Duration::from_secs(60);

const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Keeps compacted history on this replica until the open watchers have read it.
///
/// A member can apply changes and their compaction in one step. So the history is always held, and the hold advances to
/// the compaction revision only after the dispatcher has offered the changes and the watchers that keep up have read
/// them.
impl Changes {
    /// Pins the history that watchers read. Drop the result after one read, because it delays compaction.
    fn history(&self) -> Arc<HistoryHold> {
        let mut history = self.0.history.lock();
        let reader = (self.0.reader)();
        if !history.belongs_to(&reader) {
            *history = Arc::new(reader.hold_history());
        }
        Arc::clone(&history)
    }

    /// After each compaction, releases the compacted history once watchers have read it. Runs until the node stops.
    async fn follow_compactions(self) {
        let mut applied = self.0.applied.clone();
        loop {
            applied.borrow_and_update();
            let (held, compacted) = {
                let history = self.history();
                (history.oldest(), history.compacted())
            };
            if held < compacted {
                let deadline = clock::now() + WAIT_MAX;
                // The state may be replaced during the wait, by one with a lower compaction revision.
                while self.is_needed(compacted.min(self.history().compacted())) && clock::now() < deadline {
                    tokio::time::sleep(POLL_INTERVAL).await;
                }
                let changes = self.clone();
                if resume_panic(host::blocking(move || changes.release_history(compacted)).await).is_none() {
                    return;
                }
            } else if applied.changed().await.is_err() {
                return;
            }
        }
    }

    /// Whether a watcher that keeps up may still have to read changes up to this revision.
    fn is_needed(&self, revision: Revision) -> bool {
        let dispatch = self.0.dispatch.lock();
        let now = clock::now();
        let mut behind_since = dispatch.watchers.cursors().filter_map(|cursor| cursor.behind_since(revision));
        !dispatch.watchers.is_empty() && (dispatch.to < revision || behind_since.any(|since| now < since + LAG_MAX))
    }

    /// Allows the history below `compacted` to be removed. Blocks while a compaction step is being written.
    fn release_history(&self, compacted: Revision) {
        let held = self.history();
        let advanced = Arc::new(held.advanced_to(compacted));
        // The old and the new hold are both dropped after the lock is released.
        let mut history = self.0.history.lock();
        if Arc::ptr_eq(&history, &held) {
            *history = Arc::clone(&advanced);
        }
    }
}

#[cfg(test)]
mod tests;
