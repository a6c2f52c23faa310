//! [`Watcher`]: reads the changes that the dispatcher has offered to one cursor.

use std::sync::Arc;

use tokio::task::JoinHandle;

use super::cursor::{Cursor, ReadyQueue, Registration, Ticket};
use super::selection::{Audience, SelectionKey};
use super::{ChangeBatch, Changes, WatchError};
use crate::host::tasks::spawn_for_request;
use crate::node::ReadError;
use crate::node::request::QUARANTINED;
use crate::types::{KeyRange, Revision, Selector};

/// A limit that allows every revision.
pub(super) const NO_LIMIT: Revision = Revision::new(u64::MAX);

/// The most segments or selections that a watcher visits for one unit of Tokio's cooperative budget.
pub(super) const STEPS_MAX: usize = 64;

/// The changes that a watcher receives.
#[derive(Debug, Clone)]
pub struct WatchSpec {
    /// The keys to watch.
    pub selector: Selector,
    /// The watch starts after this revision.
    pub behind: Revision,
    /// Whether each change comes with the previous value of its key.
    pub previous: bool,
    /// `Some(true)` delivers only deletes, `Some(false)` only puts, and `None` both.
    pub deletes: Option<bool>,
}

/// The earliest start that a watcher can have.
#[derive(Debug, Clone, Copy)]
pub(super) enum Start {
    AfterCompaction,
    /// Its first revision may be the compaction revision, as in etcd.
    AtCompaction,
    /// The watcher starts after the newest revision, or after the compaction revision if a concurrent compaction has
    /// gone further.
    Now,
}

/// A position in the history of some keys, from which their changes are read.
pub struct Watcher {
    changes: Changes,
    registration: Registration,
    audience: Audience,
    pub(super) cursor: Arc<Cursor>,
    /// The compaction revision when the watcher was created.
    pub(super) compacted: Revision,
    /// Whether the start revision was already compacted. Caches and held history serve only the watchers that were open
    /// at the compaction.
    pub(super) is_too_late: bool,
    /// The last revision of the changes passed to `put_back`.
    reread_until: Revision,
    /// The task that builds the next selection. It runs on without a waiter, so that a progress notification does not
    /// restart it.
    loading: Option<JoinHandle<Result<(), WatchError>>>,
}

impl Drop for Watcher {
    fn drop(&mut self) {
        self.changes.0.dispatch.lock().watchers.remove(&self.registration);
    }
}

impl Watcher {
    pub(super) fn new(
        changes: Changes,
        spec: WatchSpec,
        start: Start,
        queue: Option<(Arc<ReadyQueue>, Ticket)>,
    ) -> Self {
        let WatchSpec { selector, behind: after, previous, deletes } = spec;
        let range = match selector {
            Selector::Key(key) => KeyRange::single(&key),
            Selector::Range(range) => range,
        };
        let mut dispatch = changes.0.dispatch.lock();
        // Under the lock, so that a later compaction finds this watcher.
        let compacted = changes.compacted();
        let (after, is_too_late) = match start {
            Start::AfterCompaction => (after, after < compacted),
            Start::AtCompaction => (after, after.next() < compacted),
            Start::Now => (after.max(compacted), false),
        };
        if dispatch.watchers.is_empty() {
            changes.resume(&mut dispatch);
        }
        let offered = dispatch.to;
        let cursor = Arc::new(Cursor::new(after, offered, queue));
        let registration = dispatch.watchers.add(range, previous, Arc::clone(&cursor));
        let audience = Audience { resets: changes.resets(), group: registration.group, previous, deletes };
        drop(dispatch);
        if after < offered {
            cursor.set_delivered(changes.unchanged_until_cached(&registration.range, after).min(offered));
        }
        let reread_until = Revision::ZERO;
        Self { changes, registration, audience, cursor, compacted, is_too_late, reread_until, loading: None }
    }

    /// The next changes of its keys, as soon as there are some. Cancel-safe.
    ///
    /// # Errors
    /// [`WatchError`].
    pub async fn next(&mut self) -> Result<ChangeBatch, WatchError> {
        loop {
            tokio::task::consume_budget().await;
            self.check()?;
            let Some(key) = self.unread(NO_LIMIT) else {
                self.cursor.woken().await;
                continue;
            };
            let mut steps = STEPS_MAX;
            match self.read_cached(key, &mut steps) {
                Some(batch) if batch.is_empty() => {}
                Some(batch) => return Ok(batch),
                None => self.load(key).await?,
            }
        }
    }

    /// The revision up to which all changes were delivered to this watcher.
    pub fn delivered(&mut self) -> Revision {
        // Read this before the cursor, so that every change up to `dispatched` has been offered to the cursor.
        let dispatched = self.changes.0.dispatch.lock().to;
        self.cursor.delivered(if self.check().is_ok() { dispatched } else { Revision::ZERO })
    }

    /// Undoes the last reads, so that a caller need not keep the changes in memory while it can't send them. The next
    /// read returns no more than these.
    pub(crate) fn put_back(&mut self, batches: Vec<ChangeBatch>) {
        if let (Some(first), Some(last)) = (batches.first(), batches.last()) {
            self.cursor.set_delivered(first.selection.key.after);
            self.reread_until = last.selection.key.until;
        }
    }

    /// Fails if the start revision was compacted, or if the replica was quarantined since the watcher was created.
    /// After a repair, its position may refer to other changes.
    pub(super) fn check(&self) -> Result<(), WatchError> {
        if self.is_too_late {
            return Err(WatchError::Compacted { oldest: self.compacted });
        }
        if self.changes.resets() != self.audience.resets {
            return Err(ReadError::NotReady(QUARANTINED.into()).into());
        }
        Ok(())
    }

    /// The selection that the watcher must read next, if there is one up to `limit`.
    pub(super) fn unread(&self, limit: Revision) -> Option<SelectionKey> {
        let (after, offered) = self.cursor.unread()?;
        let until = if after < self.reread_until { self.reread_until } else { offered }.min(limit);
        let key = SelectionKey { audience: self.audience, starts_compacted: after < self.compacted, after, until };
        (after < until).then_some(key)
    }

    /// Reads the next batch, which may be empty, if it is cached or cheap to build. After an empty one it skips ahead,
    /// and takes from `steps` for that.
    pub(super) fn read_cached(&mut self, key: SelectionKey, steps: &mut usize) -> Option<ChangeBatch> {
        let batch = self.changes.select_cached(&self.registration.range, key)?;
        let read = batch.selection.key;
        self.cursor.set_delivered(match batch.is_empty() {
            true => self.changes.extend_empty(&self.registration.range, read, key.until, steps),
            false => read.until,
        });
        self.loading = None;
        Some(batch)
    }

    /// Waits until the next batch is in the cache. Cancel-safe.
    pub(super) async fn load(&mut self, key: SelectionKey) -> Result<(), WatchError> {
        let loading = self.loading.get_or_insert_with(|| {
            let range = self.registration.range.clone();
            let cursor = Arc::downgrade(&self.cursor);
            spawn_for_request(&self.changes.0.selections.tasks, self.changes.clone().load(range, key, cursor))
        });
        let loaded = loading.await;
        self.loading = None;
        loaded.map_err(|error| ReadError::NotReady(error.to_string()))?
    }
}
