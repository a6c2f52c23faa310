//! The ordered stream of key changes that watches and feeds consume.
//!
//! A watcher is a position in the history, not a queue. New changes are read once, and the watchers of those keys are
//! woken and continue from their positions. A slow watcher therefore buffers nothing, and many watchers at one position
//! share one read.
//!
//! A watcher receives every change of its keys after its start revision exactly once, in order and in whole revisions,
//! or an error if that history was compacted. Nothing is read while there are no watchers.

mod encoded;
mod previous;
mod set;
mod watchers;

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::task::JoinHandle;
use tokio_util::task::TaskTracker;

use self::encoded::EncodedForms;
use self::previous::{Previous, Slot};
pub(crate) use self::set::{SetUpdate, WatchSet};
use self::watchers::{Wakeup, WatcherIndex};
use super::request::ReadError;
use super::tasks::Tasks;
use super::verify::QUARANTINED;
use crate::host;
use crate::latest_value;
use crate::raft::{AppliedTo, IntegrityStatus, RaftNode};
use crate::state::{Change, Record, StateReader, VersionedRecord, ViewError};
use crate::types::{Revision, Selector};

/// The most changes that are read at a time, and the most bytes of them; all of a revision come together, so it may be more.
const CHANGES_AT_ONCE: usize = 1_000;
const BYTES_AT_ONCE: usize = 1024 * 1024;

/// The most bytes of changes that are kept for those who come behind, of the newest ones and of older ones each.
const KEPT_BYTES: usize = 32 * 1024 * 1024;

/// What a change takes beside key and value, in bytes, by estimate. Those count twice: as they are, and as they are told.
const OVERHEAD_BYTES: usize = 400;

/// Before the disk is asked again that could not be read.
const RETRY_PAUSE: Duration = Duration::from_secs(1);

/// A change of a key.
#[derive(Debug)]
pub struct KeyChange {
    /// What it was changed to.
    pub record: VersionedRecord,
    /// Room for the form in which a door tells of it, so that it is made once for all who are told.
    pub form: OnceLock<Bytes>,
}

impl KeyChange {
    /// The largest [`Self::form`] that the size of the cache accounts for.
    pub(crate) fn form_bytes_max(&self) -> usize {
        self.record.payload_len() * 3 / 2 + OVERHEAD_BYTES
    }

    fn is_delete(&self) -> bool {
        matches!(self.record.change, Change::Delete)
    }
}

/// All changes behind a revision, up to another one.
#[derive(Debug)]
struct Segment {
    behind: Revision,
    to: Revision,
    changes: Vec<KeyChange>,
    /// One for each change.
    previous: Vec<Slot>,
    /// One for each change.
    encoded: Vec<EncodedForms>,
    bytes: usize,
}

impl Segment {
    /// The changes for a watcher after `after`, up to and including `until`, without their previous values.
    fn select(self: Arc<Self>, wanted: &WatchSpec, after: Revision, until: Revision) -> ChangeBatch {
        let is_wanted = |change: &KeyChange| {
            let key = &change.record.key;
            let is_its = match &wanted.selector {
                Selector::Key(wanted) => wanted == key,
                Selector::Range(range) => range.contains(key.as_bytes()),
            };
            is_its
                && (after.next()..=until).contains(&change.record.revision)
                && wanted.deletes.is_none_or(|deletes| deletes == change.is_delete())
        };
        let all = (0..).zip(&self.changes).filter(|(_, change)| is_wanted(change));
        let positions: Vec<u32> = all.map(|(position, _)| position).collect();
        ChangeBatch { all: positions.len(), until: until.min(self.to), segment: self, positions, previous: Vec::new() }
    }
}

/// Stretches that were read, by where they begin.
#[derive(Debug, Default)]
struct SegmentCache {
    segments: BTreeMap<Revision, Arc<Segment>>,
    bytes: usize,
}

impl SegmentCache {
    /// The one that has what follows a revision.
    fn find(&self, behind: Revision) -> Option<Arc<Segment>> {
        let (_, segment) = self.segments.range(..=behind).next_back()?;
        (segment.to > behind).then(|| Arc::clone(segment))
    }

    /// Those who follow go forwards: the oldest makes room, but never what is put.
    fn put(&mut self, segment: Arc<Segment>) {
        self.bytes += segment.bytes;
        let at = segment.behind;
        if let Some(replaced) = self.segments.insert(at, segment) {
            self.bytes -= replaced.bytes;
        }
        while self.bytes > KEPT_BYTES && self.segments.len() > 1 {
            let is_first = self.segments.first_key_value().is_some_and(|(first, _)| *first == at);
            let gone = if is_first { self.segments.pop_last() } else { self.segments.pop_first() };
            self.bytes -= gone.map_or(0, |(_, gone)| gone.bytes);
        }
    }
}

#[derive(Debug, Default)]
struct Dispatch {
    /// Up to which revision watchers were told of changes.
    to: Revision,
    watchers: WatcherIndex,
    /// Those of the watchers that want previous values.
    wanting_previous: WatcherIndex,
    newest: SegmentCache,
    older: SegmentCache,
}

/// The changes of this node. Cheap to clone.
#[derive(Clone)]
pub(super) struct Changes(Arc<Inner>);

struct Inner {
    /// Gives the state: another one where it was replaced by a snapshot.
    reader: Box<dyn Fn() -> Arc<StateReader> + Send + Sync>,
    applied: latest_value::Receiver<AppliedTo>,
    dispatch: Mutex<Dispatch>,
    /// Counts the times that everything read so far was discarded.
    resets: AtomicU64,
    /// Somebody has begun to follow.
    began: Notify,
    /// [`Dispatch::to`] has advanced.
    dispatched: Notify,
    /// Held while older changes are read: others who stand there wait, and find them read.
    reading: tokio::sync::Mutex<()>,
    /// Where they are read, whoever gives up waiting for them.
    tasks: TaskTracker,
}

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

/// The changes that a watcher receives.
#[derive(Debug, Clone)]
pub struct WatchSpec {
    /// The keys to watch.
    pub selector: Selector,
    /// The watch starts after this revision.
    pub behind: Revision,
    /// Whether each change comes with the previous value of its key.
    pub previous: bool,
    /// Only deletes, or only puts.
    pub deletes: Option<bool>,
}

/// Changes for one watcher: whole revisions, in order.
#[derive(Debug)]
pub struct ChangeBatch {
    segment: Arc<Segment>,
    positions: Vec<u32>,
    /// How many there are in the stretch.
    all: usize,
    /// The revision up to which they were selected.
    until: Revision,
    /// What was there before each of them, if that was asked for.
    previous: Vec<Previous>,
}

impl ChangeBatch {
    /// The revision up to which it is complete.
    fn end(&self) -> Revision {
        // Where what was there before is much, the rest comes next.
        let last = self.positions.last().filter(|_| self.positions.len() < self.all);
        last.map_or(self.until, |position| self.segment.changes[*position as usize].record.revision)
    }

    /// The changes, each with what the key was before: `None` if it was absent, was not asked for, or is missing
    /// ([`Self::is_previous_missing`]).
    pub fn iter(&self) -> impl Iterator<Item = (&KeyChange, Option<&Record>)> {
        let change = |(at, position): (usize, &u32)| {
            (&self.segment.changes[*position as usize], self.previous.get(at).and_then(Previous::record))
        };
        self.positions.iter().enumerate().map(change)
    }

    /// What keys and values take, in bytes.
    #[must_use]
    pub fn bytes(&self) -> usize {
        let of_previous = |previous: Option<&Record>| previous.map_or(0, |record| record.value.len());
        let bytes = |(change, previous): (&KeyChange, _)| change.record.payload_len() + of_previous(previous);
        self.iter().map(bytes).sum()
    }

    /// Whether the previous value of the change at this position of [`Self::iter`] was asked for and can't be delivered: it is
    /// compacted, or those of its revision are too large.
    #[must_use]
    pub fn is_previous_missing(&self, position: usize) -> bool {
        matches!(self.previous.get(position), Some(Previous::Missing))
    }
}

/// A position in the history of some keys, from which their changes are read.
pub struct Watcher {
    changes: Changes,
    /// [`Inner::resets`] when it began.
    resets: u64,
    wanted: WatchSpec,
    mark: Arc<Wakeup>,
    /// Up to here it was given all.
    delivered: Revision,
    /// Up to here there may be more for it.
    until: Revision,
    /// The compaction revision, if the watch starts before it.
    compacted: Option<Revision>,
    /// What is being read for it. It goes on while nobody waits: a sign of life must not make it begin again.
    reading: Option<JoinHandle<Result<ChangeBatch, WatchError>>>,
}

impl Drop for Watcher {
    fn drop(&mut self) {
        let mut dispatch = self.changes.0.dispatch.lock();
        dispatch.watchers.remove(&self.wanted.selector, &self.mark);
        if self.wanted.previous {
            dispatch.wanting_previous.remove(&self.wanted.selector, &self.mark);
        }
    }
}

impl Changes {
    /// Creates the change feed of a node, and spawns the task that wakes its watchers.
    pub(super) fn start(tasks: &Tasks, raft: &RaftNode) -> Self {
        let source = raft.clone();
        let changes = Self::new(move || source.reader(), raft.applied(), tasks.tracker().clone());
        tasks.spawn_until_stopped(changes.clone().notify());
        tasks.spawn_until_stopped(changes.clone().reset_in_quarantine(raft.integrity().subscribe()));
        changes
    }

    /// Ends all watches and empties the caches when the replica is quarantined, and again when its state is replaced.
    async fn reset_in_quarantine(self, mut integrity: latest_value::Receiver<IntegrityStatus>) {
        let mut before = integrity.borrow_and_update().clone();
        while integrity.changed().await.is_ok() {
            let now = integrity.borrow_and_update().clone();
            if now.is_fenced || (before.is_fenced && now.replacements != before.replacements) {
                let mut dispatch = self.0.dispatch.lock();
                self.0.resets.fetch_add(1, Ordering::AcqRel);
                (dispatch.newest, dispatch.older) = Default::default();
                // The new state may be at a lower revision.
                dispatch.to = (self.0.reader)().applied().revision;
                dispatch.watchers.reset();
            }
            before = now;
        }
    }

    fn new(
        reader: impl Fn() -> Arc<StateReader> + Send + Sync + 'static,
        applied: latest_value::Receiver<AppliedTo>,
        tasks: TaskTracker,
    ) -> Self {
        let (dispatch, began, reading) = (Mutex::default(), Notify::new(), tokio::sync::Mutex::default());
        Self(Arc::new(Inner {
            reader: Box::new(reader),
            applied,
            dispatch,
            resets: AtomicU64::new(0),
            began,
            dispatched: Notify::new(),
            reading,
            tasks,
        }))
    }

    pub(super) fn watch(&self, wanted: WatchSpec) -> Watcher {
        self.register(wanted, Wakeup::default())
    }

    fn register(&self, wanted: WatchSpec, mark: Wakeup) -> Watcher {
        let mark = Arc::new(mark);
        // The cache may still hold compacted changes. They are for the watchers that were open at the time.
        let compacted = Some((self.0.reader)().applied().compacted).filter(|oldest| wanted.behind < *oldest);
        let mut dispatch = self.0.dispatch.lock();
        if dispatch.watchers.is_empty() {
            // What happened while nobody followed concerns nobody but this one.
            dispatch.to = dispatch.to.max((self.0.reader)().applied().revision);
            dispatch.newest = SegmentCache::default();
            self.0.began.notify_one();
        }
        dispatch.watchers.add(&wanted.selector, mark.clone());
        if wanted.previous {
            dispatch.wanting_previous.add(&wanted.selector, mark.clone());
        }
        let (delivered, until, resets) = (wanted.behind, dispatch.to, self.0.resets.load(Ordering::Acquire));
        drop(dispatch);
        Watcher { changes: self.clone(), resets, wanted, mark, delivered, until, compacted, reading: None }
    }

    /// Reads what is new, and tells those whom it is for, again and again.
    async fn notify(self) {
        let mut applied = self.0.applied.clone();
        loop {
            let newest = applied.borrow_and_update().revision;
            let (is_idle, behind) = {
                let dispatch = self.0.dispatch.lock();
                (dispatch.watchers.is_empty(), dispatch.to)
            };
            if is_idle {
                self.0.began.notified().await;
                continue;
            }
            if newest <= behind {
                if applied.changed().await.is_err() {
                    return;
                }
                continue;
            }
            let read = self.read(behind, true).await;
            if let Err(error) = self.publish(behind, read) {
                tracing::warn!(%error, "can't read changes for watchers; retrying");
                tokio::time::sleep(RETRY_PAUSE).await;
            }
        }
    }

    /// Tells watchers of what was read behind a revision, unless they were told of something else meanwhile.
    fn publish(&self, behind: Revision, read: Result<Arc<Segment>, WatchError>) -> Result<(), ReadError> {
        let mut dispatch = self.0.dispatch.lock();
        match read {
            _ if dispatch.to != behind => {}
            Ok(segment) => {
                for change in &segment.changes {
                    dispatch.watchers.notify(change.record.key.as_bytes(), change.record.revision, segment.to);
                }
                dispatch.to = segment.to;
                dispatch.newest.put(segment);
            }
            // Each finds out for itself.
            Err(WatchError::Compacted { oldest }) => {
                dispatch.to = oldest.max(behind);
                dispatch.watchers.notify_all(behind.next());
            }
            Err(WatchError::Failed(error)) => return Err(error),
        }
        self.0.dispatched.notify_waiters();
        Ok(())
    }

    /// Reads the changes after a revision; new ones together with the previous values that watchers want.
    async fn read(&self, behind: Revision, is_new: bool) -> Result<Arc<Segment>, WatchError> {
        let changes = self.clone();
        let reading = host::blocking(move || changes.read_blocking(behind, is_new));
        Ok(Arc::new(reading.await.map_err(|error| ReadError::NotReady(error.to_string()))??))
    }

    fn read_blocking(&self, behind: Revision, is_new: bool) -> Result<Segment, WatchError> {
        let reader = (self.0.reader)();
        let wants_previous = is_new && !self.0.dispatch.lock().wanting_previous.is_empty();
        // Taken first: the view keeps the previous values readable if a compaction is applied meanwhile.
        let base = wants_previous.then(|| reader.view_at(behind).ok()).flatten();
        let read = reader.kept_changes_after(behind, CHANGES_AT_ONCE, BYTES_AT_ONCE).map_err(ReadError::from)?;
        let (records, to) = read.map_err(|gone| match gone {
            ViewError::Compacted { oldest, .. } => WatchError::Compacted { oldest },
            ViewError::Future { requested, newest } => ReadError::FutureRevision { requested, newest }.into(),
        })?;
        let payloads = records.iter().map(VersionedRecord::payload_len);
        let bytes = payloads.map(|bytes| 2 * bytes + OVERHEAD_BYTES + encoded::cached_bytes(bytes)).sum();
        let encoded = records.iter().map(|_| EncodedForms::default()).collect();
        let previous = records.iter().map(|_| Slot::default()).collect();
        let changes = records.into_iter().map(|record| KeyChange { record, form: OnceLock::new() }).collect();
        let mut segment = Segment { behind, to, changes, previous, encoded, bytes };
        if let Some(base) = base {
            segment.read_previous(&base, |key| self.0.dispatch.lock().wanting_previous.covers(key))?;
        }
        Ok(segment)
    }

    /// The changes after a revision, if they are in memory.
    fn cached(&self, after: Revision) -> Option<Arc<Segment>> {
        let dispatch = self.0.dispatch.lock();
        dispatch.newest.find(after).or_else(|| dispatch.older.find(after))
    }

    /// The changes behind a revision up to which watchers were told: from memory, or read once for all who stand there.
    async fn segment(&self, behind: Revision) -> Result<Arc<Segment>, WatchError> {
        if let Some(segment) = self.cached(behind) {
            return Ok(segment);
        }
        let _turn = self.0.reading.lock().await;
        if let Some(segment) = self.cached(behind) {
            return Ok(segment);
        }
        let segment = self.read(behind, false).await?;
        self.0.dispatch.lock().older.put(Arc::clone(&segment));
        Ok(segment)
    }

    /// What there is for a watcher in the next stretch behind a revision.
    async fn find(&self, wanted: &WatchSpec, behind: Revision, until: Revision) -> Result<ChangeBatch, WatchError> {
        let found = self.segment(behind).await?.select(wanted, behind, until);
        if !wanted.previous || found.positions.is_empty() {
            return Ok(found);
        }
        let reader = (self.0.reader)();
        if found.has_previous_in_memory() {
            return Ok(found.with_previous(&reader)?);
        }
        let reading = host::blocking(move || found.with_previous(&reader));
        Ok(reading.await.map_err(|error| ReadError::NotReady(error.to_string()))??)
    }
}

impl Watcher {
    /// The next changes of its keys, as soon as there are some. May be given up at any time without a loss.
    ///
    /// # Errors
    /// [`WatchError`].
    pub async fn next(&mut self) -> Result<ChangeBatch, WatchError> {
        if let Some(oldest) = self.compacted {
            return Err(WatchError::Compacted { oldest });
        }
        loop {
            self.check_state()?;
            if self.delivered >= self.until {
                let first = self.mark.take().await;
                // Nothing before it is for this one. What comes meanwhile sets the mark again.
                self.delivered = self.delivered.max(Revision::new(first.get() - 1));
                self.until = self.changes.0.dispatch.lock().to;
                continue;
            }
            let found = self.read(Revision::new(u64::MAX)).await?;
            if !found.positions.is_empty() {
                return Ok(found);
            }
        }
    }

    /// Fails if the replica was quarantined after the watch began: its position may mean something else by now.
    fn check_state(&self) -> Result<(), ReadError> {
        let is_current = self.changes.0.resets.load(Ordering::Acquire) == self.resets;
        if is_current { Ok(()) } else { Err(ReadError::NotReady(QUARANTINED.into())) }
    }

    /// Reads on from its position, at most up to `until`. Cancel-safe.
    async fn read(&mut self, until: Revision) -> Result<ChangeBatch, WatchError> {
        let reading = self.reading.get_or_insert_with(|| {
            let (changes, wanted, delivered) = (self.changes.clone(), self.wanted.clone(), self.delivered);
            self.changes.0.tasks.spawn(async move { changes.find(&wanted, delivered, until).await })
        });
        let found = reading.await;
        self.reading = None;
        let found = found.map_err(|error| ReadError::NotReady(error.to_string()))??;
        self.delivered = self.delivered.max(found.end());
        Ok(found)
    }

    /// The revision up to which all changes were delivered to this watcher.
    pub fn delivered(&mut self) -> Revision {
        if self.delivered >= self.until && self.compacted.is_none() && self.check_state().is_ok() {
            // In this order: whatever it was told of up to there has set the mark.
            let dispatch = self.changes.0.dispatch.lock().to;
            if !self.mark.is_set() {
                self.delivered = self.delivered.max(dispatch);
            }
        }
        self.delivered
    }
}

#[cfg(test)]
mod tests;
