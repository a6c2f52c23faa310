//! The positions of the open watchers, shared with the dispatcher and grouped by their keys. The dispatcher offers
//! revisions, and the watcher reads them.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::Notify;

use super::range_tree::RangeTree;
use super::segment::Segment;
use crate::clock::{self, Instant};
use crate::types::{KeyRange, Revision};

/// A watcher's entry in the ready queue of its `WatchSet`. Watch ids can be reused; serial numbers can't.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Ticket {
    pub(super) id: i64,
    pub(super) serial: u64,
}

/// The watchers of a set that may have changes.
#[derive(Default)]
pub(super) struct ReadyQueue {
    pub(super) tickets: Mutex<VecDeque<Ticket>>,
    pub(super) filled: Notify,
}

struct Position {
    /// All of the watcher's changes up to this revision were delivered.
    delivered: Revision,
    /// The watcher may have unread changes up to here. It has none between this and the dispatcher's revision.
    offered: Revision,
    /// When the oldest unread changes were offered, and the last revision of those changes.
    oldest_offer: (Instant, Revision),
    /// The time of the first offer after `oldest_offer`.
    next_offer_at: Option<Instant>,
    /// Whether the watcher is in its set's queue, or is being read.
    is_queued: bool,
}

impl Position {
    fn has_unread(&self) -> bool {
        self.delivered < self.offered
    }
}

pub(super) struct Cursor {
    position: Mutex<Position>,
    woken: Notify,
    /// Set if the watcher belongs to a `WatchSet`. Waking it then pushes the ticket onto this queue.
    queue: Option<(Arc<ReadyQueue>, Ticket)>,
}

impl Cursor {
    pub(super) fn new(delivered: Revision, offered: Revision, queue: Option<(Arc<ReadyQueue>, Ticket)>) -> Self {
        let oldest_offer = (clock::now(), offered);
        let position = Position { delivered, offered, oldest_offer, next_offer_at: None, is_queued: false };
        Self { position: Mutex::new(position), woken: Notify::new(), queue }
    }

    /// Reports that the revisions after `after`, up to `to`, may have changes for the watcher.
    pub(super) fn offer(&self, after: Revision, to: Revision, now: Instant) {
        let mut position = self.position.lock();
        if position.has_unread() {
            position.next_offer_at.get_or_insert(now);
        } else {
            position.delivered = position.delivered.max(after);
            position.oldest_offer = (now, to);
            position.next_offer_at = None;
        }
        position.offered = to;
        if position.has_unread() {
            self.wake_locked(&mut position);
        }
    }

    pub(super) fn wake(&self) {
        self.wake_locked(&mut self.position.lock());
    }

    fn wake_locked(&self, position: &mut Position) {
        let Some((queue, ticket)) = &self.queue else { return self.woken.notify_one() };
        if !std::mem::replace(&mut position.is_queued, true) {
            queue.tickets.lock().push_back(*ticket);
            queue.filled.notify_one();
        }
    }

    /// Waits until the watcher is woken. Only for a watcher outside a `WatchSet`.
    pub(super) async fn woken(&self) {
        self.woken.notified().await;
    }

    /// Ends the turn of a watcher in a set, and queues it again if it has more to read.
    pub(super) fn end_turn(&self) {
        let mut position = self.position.lock();
        position.is_queued = false;
        if position.has_unread() {
            self.wake_locked(&mut position);
        }
    }

    /// The range of unread revisions, with an exclusive start and an inclusive end.
    pub(super) fn unread(&self) -> Option<(Revision, Revision)> {
        let position = self.position.lock();
        position.has_unread().then_some((position.delivered, position.offered))
    }

    pub(super) fn set_delivered(&self, revision: Revision) {
        let mut position = self.position.lock();
        position.delivered = revision;
        if revision >= position.oldest_offer.1
            && let Some(offered_at) = position.next_offer_at.take()
        {
            position.oldest_offer = (offered_at, position.offered);
        }
    }

    /// The revision up to which the watcher has all its changes, given that all up to `dispatched` were offered.
    pub(super) fn delivered(&self, dispatched: Revision) -> Revision {
        let mut position = self.position.lock();
        if !position.has_unread() {
            position.delivered = position.delivered.max(dispatched);
        }
        position.delivered
    }

    /// When the watcher's oldest unread changes were offered, if it may have any up to this revision.
    pub(super) fn behind_since(&self, revision: Revision) -> Option<Instant> {
        let position = self.position.lock();
        (position.has_unread() && position.delivered < revision).then_some(position.oldest_offer.0)
    }
}

/// The watchers of one range.
struct Group {
    id: u64,
    /// The watchers' cursors, keyed by [`Registration::watcher`].
    cursors: BTreeMap<u64, Arc<Cursor>>,
    wanting_previous: usize,
}

/// The entry of a watcher in the index.
pub(super) struct Registration {
    pub(super) range: KeyRange,
    /// The id of the key range, shared by all open watchers of that range.
    pub(super) group: u64,
    watcher: u64,
    wants_previous: bool,
}

/// The open watchers, grouped by the keys that they watch. A single key and a prefix are ranges too.
pub(super) struct WatcherIndex {
    groups: RangeTree<Group>,
    last_id: u64,
    wanting_previous: usize,
}

impl WatcherIndex {
    pub(super) fn new() -> Self {
        Self { groups: RangeTree::new(), last_id: 0, wanting_previous: 0 }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.groups.is_empty()
    }

    pub(super) fn add(&mut self, range: KeyRange, wants_previous: bool, cursor: Arc<Cursor>) -> Registration {
        self.last_id += 1;
        let watcher = self.last_id;
        let wanting_previous = usize::from(wants_previous);
        self.wanting_previous += wanting_previous;
        let group = if let Some(group) = self.groups.get_mut(&range) {
            group.cursors.insert(watcher, cursor);
            group.wanting_previous += wanting_previous;
            group.id
        } else {
            let cursors = BTreeMap::from([(watcher, cursor)]);
            self.groups.insert(range.clone(), Group { id: watcher, cursors, wanting_previous });
            watcher
        };
        Registration { range, group, watcher, wants_previous }
    }

    pub(super) fn remove(&mut self, registration: &Registration) {
        let Some(group) = self.groups.get_mut(&registration.range) else { return };
        group.cursors.remove(&registration.watcher);
        group.wanting_previous -= usize::from(registration.wants_previous);
        self.wanting_previous -= usize::from(registration.wants_previous);
        if group.cursors.is_empty() {
            self.groups.remove(&registration.range);
        }
    }

    /// Offers a segment to the watchers of its keys.
    pub(super) fn offer(&self, segment: &Segment) {
        let now = clock::now();
        self.groups.for_each_match(segment, |group, _| {
            group.cursors.values().for_each(|cursor| cursor.offer(segment.after, segment.to, now));
        });
    }

    /// The keys whose previous values some watcher wants, as disjoint index ranges into the segment's sorted keys.
    pub(super) fn wanted_previous(&self, segment: &Segment) -> Vec<Range<usize>> {
        let mut wanted: Vec<Range<usize>> = Vec::new();
        if self.wanting_previous > 0 {
            self.groups.for_each_match(segment, |group, ranks| {
                let start = wanted.last().map_or(0, |last| last.end).max(ranks.start);
                if group.wanting_previous > 0 && start < ranks.end {
                    wanted.push(start..ranks.end);
                }
            });
        }
        wanted
    }

    pub(super) fn cursors(&self) -> impl Iterator<Item = &Arc<Cursor>> {
        self.groups.values().flat_map(|group| group.cursors.values())
    }
}
