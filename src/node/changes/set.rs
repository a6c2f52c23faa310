//! A set of watchers that one task reads, such as the watches of a gRPC stream.
//!
//! Watchers with new changes wait in a queue and take turns, so an idle watcher costs nothing. To report progress, the
//! set fixes a revision and brings every watcher exactly to it. That ends even while writes go on, and the revision is
//! neither ahead of a change that is still to come nor below one that was delivered.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;

use super::cursor::{ReadyQueue, Ticket};
use super::watcher::{NO_LIMIT, STEPS_MAX, Start};
use super::{ChangeBatch, Changes, WatchError, WatchSpec, Watcher};
use crate::types::Revision;

/// A watcher's turn ends after this many bytes, or after [`STEPS_MAX`] reads from memory.
const TURN_BYTES: usize = 256 * 1024;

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

/// A pending progress notification: its revision, and the watchers that have not reached it yet.
struct Round {
    revision: Revision,
    tickets: VecDeque<Ticket>,
}

struct Turn {
    ticket: Ticket,
    /// The turn ends only with the next call of [`WatchSet::next`], because the changes may be put back until then.
    has_read: bool,
}

/// Watchers that one task reads in turns.
pub(crate) struct WatchSet {
    changes: Changes,
    /// The watchers by watch id, each with the serial number of its `Ticket`.
    watchers: HashMap<i64, (u64, Watcher)>,
    last_serial: u64,
    queue: Arc<ReadyQueue>,
    turn: Option<Turn>,
    /// The watchers that still replay history, each with the revision at which its replay ends. A progress `Round`
    /// would make the other watchers wait for them.
    replaying: HashMap<i64, Revision>,
    round: Option<Round>,
}

impl WatchSet {
    pub(in crate::node) fn new(changes: Changes) -> Self {
        let watchers = HashMap::new();
        let replaying = HashMap::new();
        Self { changes, watchers, last_serial: 0, queue: Arc::default(), turn: None, replaying, round: None }
    }

    /// The compaction revision.
    pub(crate) fn compacted(&self) -> Revision {
        self.changes.compacted()
    }

    /// Adds a watcher under an id that is not in use. Its first revision may be the compaction revision.
    pub(crate) fn insert(&mut self, id: i64, spec: WatchSpec) {
        self.add(id, spec, Start::AtCompaction);
    }

    /// As [`Self::insert`], for a watcher that starts after the newest revision. A concurrent compaction can't make it
    /// fail. Returns the revision after which it starts.
    pub(crate) fn insert_current(&mut self, id: i64, spec: WatchSpec) -> Revision {
        let newest = spec.behind;
        newest.max(self.add(id, spec, Start::Now))
    }

    /// Returns the compaction revision.
    fn add(&mut self, id: i64, spec: WatchSpec, start: Start) -> Revision {
        self.last_serial += 1;
        let ticket = Ticket { id, serial: self.last_serial };
        let watcher = Watcher::new(self.changes.clone(), spec, start, Some((Arc::clone(&self.queue), ticket)));
        let unread = watcher.cursor.unread();
        if watcher.is_too_late || unread.is_some() {
            self.replaying.insert(id, unread.map_or(NO_LIMIT, |(_, offered)| offered));
            self.queue.tickets.lock().extend(self.round.take().into_iter().flat_map(|round| round.tickets));
            watcher.cursor.wake();
        }
        let compacted = watcher.compacted;
        self.watchers.insert(id, (ticket.serial, watcher));
        compacted
    }

    pub(crate) fn remove(&mut self, id: i64) {
        self.watchers.remove(&id);
        self.replaying.remove(&id);
        self.turn.take_if(|turn| turn.ticket.id == id);
        // Stale tickets are skipped or purged in bulk. Searching the queue on each removal would take quadratic time.
        let mut tickets = self.queue.tickets.lock();
        if tickets.len() > 2 * self.watchers.len() {
            tickets.retain(|ticket| self.is_valid(*ticket));
        }
    }

    fn is_valid(&self, ticket: Ticket) -> bool {
        self.watchers.get(&ticket.id).is_some_and(|(serial, _)| *serial == ticket.serial)
    }

    /// Waits for the next update. `sync` requests a progress notification ([`SetUpdate::Synced`]) at or after that
    /// revision, which this node must have applied. Cancel-safe.
    pub(crate) async fn next(&mut self, sync: Option<Revision>) -> SetUpdate {
        loop {
            if let Some(turn) = self.turn.take_if(|turn| turn.has_read) {
                self.end_turn(turn.ticket);
            }
            tokio::task::consume_budget().await;
            if self.turn.is_some() {
                match self.read().await {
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
                let round = || Round { revision: dispatch.to, tickets: std::mem::take(&mut self.queue.tickets.lock()) };
                self.round = (dispatch.to >= revision).then(round);
            }
            let ticket = match &mut self.round {
                Some(round) => round.tickets.pop_front(),
                None => self.queue.tickets.lock().pop_front(),
            };
            match ticket {
                Some(ticket) => self.turn = self.is_valid(ticket).then_some(Turn { ticket, has_read: false }),
                None => match self.round.take() {
                    Some(round) => return SetUpdate::Synced(round.revision),
                    None => self.wait(sync).await,
                },
            }
        }
    }

    /// Returns when a watcher may have changes, or the progress notification for `sync` may be possible.
    async fn wait(&self, sync: Option<Revision>) {
        let Some(revision) = sync else { return self.queue.filled.notified().await };
        let dispatched = self.changes.0.dispatched.notified();
        if self.changes.0.dispatch.lock().to < revision {
            dispatched.await;
        }
    }

    /// Marks the batches of the last update as unread. [`Self::read`] returns them again, or a prefix of them.
    pub(crate) fn put_back(&mut self, batches: Vec<ChangeBatch>) {
        if let Some((_, watcher)) = self.turn.as_ref().and_then(|turn| self.watchers.get_mut(&turn.ticket.id)) {
            watcher.put_back(batches);
        }
    }

    /// Reads for the watcher whose turn it is. Cancel-safe.
    pub(crate) async fn read(&mut self) -> Option<SetUpdate> {
        let limit = self.round.as_ref().map_or(NO_LIMIT, |round| round.revision);
        let turn = self.turn.as_mut()?;
        let id = turn.ticket.id;
        let read = match self.watchers.get_mut(&id) {
            Some((_, watcher)) => watcher.read_turn(limit).await,
            None => Ok(Vec::new()),
        };
        turn.has_read = true;
        match read {
            Ok(batches) => Some(SetUpdate::Changes { id, revision: batches.last()?.selection.key.until, batches }),
            Err(error) => {
                self.remove(id);
                Some(SetUpdate::Failed { id, error })
            }
        }
    }

    /// Queues a watcher again if it has more to read.
    fn end_turn(&mut self, ticket: Ticket) {
        let Some((_, watcher)) = self.watchers.get(&ticket.id) else { return };
        let position = watcher.cursor.unread().map_or(NO_LIMIT, |(delivered, _)| delivered);
        if !self.replaying.is_empty() && self.replaying.get(&ticket.id).is_some_and(|until| position >= *until) {
            self.replaying.remove(&ticket.id);
        }
        match &mut self.round {
            Some(round) if position < round.revision => round.tickets.push_back(ticket),
            _ => watcher.cursor.end_turn(),
        }
        // A quarantine can't wake a watcher during its turn, so queue the watcher now to deliver its error.
        if watcher.check().is_err() {
            watcher.cursor.wake();
        }
    }
}

impl Watcher {
    /// The next changes up to `limit`. Waits for at most one selection. Cancel-safe.
    async fn read_turn(&mut self, limit: Revision) -> Result<Vec<ChangeBatch>, WatchError> {
        let mut batches = Vec::new();
        let mut bytes = 0;
        let mut has_loaded = false;
        // After `put_back`, read only the same changes again: the caller has reserved memory for no more.
        let limit = self.unread(limit).map_or(Revision::ZERO, |key| key.until);
        let mut steps = STEPS_MAX;
        while steps > 0 {
            steps -= 1;
            self.check()?;
            let Some(key) = self.unread(limit).filter(|_| bytes < TURN_BYTES) else { break };
            match self.read_cached(key, &mut steps) {
                Some(batch) if batch.is_empty() => {}
                Some(batch) => {
                    bytes += batch.memory();
                    batches.push(batch);
                }
                None if batches.is_empty() && !std::mem::replace(&mut has_loaded, true) => self.load(key).await?,
                None => break,
            }
        }
        Ok(batches)
    }
}
