//! The open watchers, grouped by the keys that they watch. A single key and a prefix are ranges too.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use super::cursor::Cursor;
use super::range_tree::RangeTree;
use super::segment::Segment;
use crate::clock;
use crate::types::KeyRange;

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
