//! A set of watchers that one task reads, such as the watches of a gRPC stream.
//!
//! Watchers with new changes wait in a queue and take turns, so an idle watcher costs nothing. To report progress, the set
//! fixes a revision and brings every watcher exactly to it. That ends even while writes go on, and the revision is neither
//! ahead of a change that is still to come nor below one that was delivered.

use std::collections::{HashMap, HashSet, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;
use tokio::sync::Notify;

use super::watchers::Wakeup;
use super::{ChangeBatch, Changes, WatchError, WatchSpec, Watcher};
use crate::types::Revision;

/// A watcher's turn ends after this many bytes, or after this many reads from memory.
const TURN_BYTES: usize = 256 * 1024;
const TURN_READS: usize = 64;

/// The ids of the watchers that may have changes.
#[derive(Debug, Default)]
struct ReadyQueue {
    ids: Mutex<VecDeque<i64>>,
    filled: Notify,
}

/// Puts a watcher into the queue of its set, unless it is waiting for its turn or having it.
#[derive(Debug)]
pub(super) struct Ticket {
    id: i64,
    queue: Arc<ReadyQueue>,
    is_queued: AtomicBool,
}

impl Ticket {
    pub(super) fn enqueue(&self) {
        if !self.is_queued.swap(true, Ordering::AcqRel) {
            self.queue.ids.lock().push_back(self.id);
            self.queue.filled.notify_one();
        }
    }
}

/// What a set delivers.
#[derive(Debug)]
pub(crate) enum SetUpdate {
    /// Changes of one watcher, which now has all of them up to `revision`.
    Changes { id: i64, batches: Vec<ChangeBatch>, revision: Revision },
    /// A watcher has ended, and was removed.
    Failed { id: i64, error: WatchError },
    /// Every watcher has all changes up to this revision, and no later one.
    Synced(Revision),
}

/// The watchers that have not reached the revision of a progress report.
struct Round {
    revision: Revision,
    ids: VecDeque<i64>,
}

/// See the module.
pub(crate) struct WatchSet {
    changes: Changes,
    watchers: HashMap<i64, Watcher>,
    queue: Arc<ReadyQueue>,
    /// The watcher whose turn it is.
    current: Option<i64>,
    /// Watchers that still read the history from before their creation. A round would make the others wait for them.
    replaying: HashSet<i64>,
    round: Option<Round>,
}

impl WatchSet {
    pub(in crate::node) fn new(changes: Changes) -> Self {
        let (watchers, replaying) = (HashMap::new(), HashSet::new());
        Self { changes, watchers, queue: Arc::default(), current: None, replaying, round: None }
    }

    /// The compaction revision.
    pub(crate) fn compacted(&self) -> Revision {
        (self.changes.0.reader)().applied().compacted
    }

    /// Adds a watcher under an id that is not in use. Its first revision may be the compaction revision.
    pub(crate) fn insert(&mut self, id: i64, spec: WatchSpec) {
        let ticket = Ticket { id, queue: Arc::clone(&self.queue), is_queued: AtomicBool::new(false) };
        let mut watcher = self.changes.register(spec, Wakeup::in_set(ticket));
        watcher.compacted = watcher.compacted.filter(|oldest| watcher.delivered.next() < *oldest);
        if watcher.compacted.is_some() || watcher.delivered < watcher.until {
            self.replaying.insert(id);
            self.queue.ids.lock().extend(self.round.take().into_iter().flat_map(|round| round.ids));
            watcher.mark.ticket.iter().for_each(Ticket::enqueue);
        }
        self.watchers.insert(id, watcher);
    }

    pub(crate) fn remove(&mut self, id: i64) {
        // First, so that nothing queues it again.
        self.watchers.remove(&id);
        self.replaying.remove(&id);
        self.current.take_if(|current| *current == id);
        self.queue.ids.lock().retain(|other| *other != id);
        if let Some(round) = &mut self.round {
            round.ids.retain(|other| *other != id);
        }
    }

    /// The next update. With `sync`, a revision that this node has applied, [`SetUpdate::Synced`] follows soon with that
    /// revision or a later one. Cancel-safe.
    pub(crate) async fn next(&mut self, sync: Option<Revision>) -> SetUpdate {
        loop {
            tokio::task::consume_budget().await;
            if let Some(id) = self.current {
                match self.take_turn(id).await {
                    Some(update) => return update,
                    None => continue,
                }
            }
            if let Some(revision) = sync.filter(|_| self.watchers.is_empty()) {
                self.round = None;
                return SetUpdate::Synced(revision);
            }
            let sync = sync.filter(|_| self.replaying.is_empty());
            if let Some(revision) = sync.filter(|_| self.round.is_none()) {
                // Under the lock, every watcher with a change up to `to` is in the queue.
                let dispatch = self.changes.0.dispatch.lock();
                let round = || Round { revision: dispatch.to, ids: std::mem::take(&mut self.queue.ids.lock()) };
                self.round = (dispatch.to >= revision).then(round);
            }
            self.current = match &mut self.round {
                Some(round) => round.ids.pop_front(),
                None => self.queue.ids.lock().pop_front(),
            };
            if self.current.is_none() {
                match self.round.take() {
                    Some(round) => return SetUpdate::Synced(round.revision),
                    None => self.wait(sync).await,
                }
            }
        }
    }

    /// Returns when a watcher may have changes, or a round for `sync` may be possible.
    async fn wait(&self, sync: Option<Revision>) {
        let Some(revision) = sync else { return self.queue.filled.notified().await };
        let dispatched = self.changes.0.dispatched.notified();
        if self.changes.0.dispatch.lock().to < revision {
            dispatched.await;
        }
    }

    /// Reads for one watcher, and queues it again if it has more.
    async fn take_turn(&mut self, id: i64) -> Option<SetUpdate> {
        let limit = self.round.as_ref().map_or(Revision::new(u64::MAX), |round| round.revision);
        let Some(watcher) = self.watchers.get_mut(&id) else {
            self.current = None;
            return None;
        };
        let batches = match watcher.read_turn(limit).await {
            Ok(batches) => batches,
            Err(error) => {
                self.remove(id);
                return Some(SetUpdate::Failed { id, error });
            }
        };
        self.current = None;
        let revision = watcher.delivered;
        if revision >= watcher.until && !self.replaying.is_empty() {
            self.replaying.remove(&id);
        }
        match &mut self.round {
            Some(round) if watcher.has_unread() && watcher.delivered < limit => round.ids.push_back(id),
            _ => watcher.end_turn(),
        }
        (!batches.is_empty()).then_some(SetUpdate::Changes { id, batches, revision })
    }
}

impl Watcher {
    /// Whether there may be changes after its position. Skips the revisions that are known to have none.
    fn has_unread(&mut self) -> bool {
        if self.delivered >= self.until
            && let Some(first) = self.mark.try_take()
        {
            self.delivered = self.delivered.max(Revision::new(first.get() - 1));
            self.until = self.changes.0.dispatch.lock().to;
        }
        self.delivered < self.until
    }

    fn end_turn(&self) {
        let Some(ticket) = &self.mark.ticket else { return };
        // Under the lock, so that a change cannot fall between the two steps.
        let _dispatch = self.changes.0.dispatch.lock();
        ticket.is_queued.store(false, Ordering::Release);
        if self.delivered < self.until || self.mark.is_set() {
            ticket.enqueue();
        }
    }

    /// The next changes up to `limit`: several batches from memory, or one from the disk. Cancel-safe.
    async fn read_turn(&mut self, limit: Revision) -> Result<Vec<ChangeBatch>, WatchError> {
        self.check_state()?;
        if let Some(oldest) = self.compacted {
            return Err(WatchError::Compacted { oldest });
        }
        let (mut batches, mut bytes) = (Vec::new(), 0);
        if !self.has_unread() {
            return Ok(batches);
        }
        let until = self.until.min(limit);
        for reads in 0..TURN_READS {
            if self.delivered >= until || bytes >= TURN_BYTES {
                break;
            }
            let batch = match self.read_cached(until)? {
                Some(batch) => batch,
                None if reads == 0 => {
                    let batch = self.read(until).await?;
                    bytes = TURN_BYTES;
                    batch
                }
                None => break,
            };
            bytes += batch.bytes();
            batches.extend(Some(batch).filter(|batch| !batch.positions.is_empty()));
        }
        Ok(batches)
    }

    /// As [`Self::read`], if that needs no disk.
    fn read_cached(&mut self, until: Revision) -> Result<Option<ChangeBatch>, WatchError> {
        let Some(segment) = self.changes.cached(self.delivered).filter(|_| self.reading.is_none()) else {
            return Ok(None);
        };
        let mut batch = segment.select(&self.wanted, self.delivered, until);
        if self.wanted.previous {
            if !batch.has_previous_in_memory() {
                return Ok(None);
            }
            batch = batch.with_previous(&(self.changes.0.reader)())?;
        }
        self.delivered = batch.end();
        Ok(Some(batch))
    }
}
