//! Groups past changes, newest first, into the events and periods of one page.

use std::cmp::Reverse;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::state::{PastChange, StateView};
use crate::types::{Revision, WallTime};
use crate::wire::{ChangeEvent, ChangePeriod};

/// A mass delete has at least this many keys.
const MASS_DELETE_KEYS: u64 = 10;

/// A revision with this many deletes may be a part of a larger delete, which continues within `PART_GAP_MS`.
const PART_KEYS: u64 = 1_000;
const PART_GAP_MS: u64 = 5_000;

/// The keys of a large lease are deleted in parts of exactly this size.
const LEASE_PART_KEYS: u64 = 250;

/// Small deletes form a burst while they are at most `BURST_GAP_MS` apart. The burst is a mass delete if it takes at
/// most `BURST_MS_PER_KEY` for each key.
const BURST_GAP_MS: u64 = 1_500;
const BURST_MS_PER_KEY: u64 = 200;

/// What the events of a page are.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum EventKind {
    Revision,
    DeletedKey,
    MassDelete,
}

/// Changes that belong together.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct Group {
    first: Revision,
    last: Revision,
    puts: u64,
    deletes: u64,
    /// The key of the oldest change, and how many of its bytes all keys share.
    key: Bytes,
    shared: usize,
}

impl Group {
    fn of(change: &PastChange) -> Self {
        let revision = change.revision();
        let deletes = u64::from(change.is_delete);
        let key = change.key.clone();
        Self { first: revision, last: revision, puts: 1 - deletes, deletes, shared: key.len(), key }
    }

    fn add(&mut self, older: Self) {
        let common = self.key.iter().zip(&older.key).take_while(|(one, other)| one == other).count();
        let puts = self.puts.saturating_add(older.puts);
        let deletes = self.deletes.saturating_add(older.deletes);
        *self = Self { last: self.last, puts, deletes, shared: common.min(self.shared).min(older.shared), ..older };
    }
}

/// The deletes that older revisions may extend: a burst of small revisions, and a series of large ones. They are kept
/// apart, so that steady small deletes do not hide a large one.
pub(super) type OpenDeletes = [Option<Group>; 2];

/// The time at which a revision is shown, in milliseconds since the Unix epoch.
pub(super) fn shown_time(view: &StateView, revision: Revision) -> Option<u64> {
    let bounds = view.time_of(revision);
    bounds.earliest.or(bounds.latest).map(WallTime::get)
}

/// The settings of a page.
#[derive(Clone, Copy)]
pub(super) struct Grouping {
    pub(super) kind: EventKind,
    pub(super) limit: usize,
    pub(super) prefix_len: usize,
    pub(super) period_ms: u64,
}

/// Builds one page.
pub(super) struct EventCollector<'a> {
    view: &'a StateView,
    grouping: Grouping,
    current: Option<Group>,
    open: OpenDeletes,
    events: Vec<ChangeEvent>,
    periods: Vec<ChangePeriod>,
}

impl<'a> EventCollector<'a> {
    pub(super) fn new(view: &'a StateView, grouping: Grouping, open: OpenDeletes) -> Self {
        Self { view, grouping, current: None, open, events: Vec::new(), periods: Vec::new() }
    }

    /// Adds the next older change. Returns `false` if the page is full.
    pub(super) fn accept(&mut self, change: &PastChange) -> bool {
        if self.grouping.kind == EventKind::DeletedKey {
            if !change.is_delete {
                return true;
            }
        } else if let Some(current) = self.current.as_mut().filter(|current| current.last == change.revision()) {
            current.add(Group::of(change));
            return true;
        }
        self.close_current();
        self.current = (self.events.len() < self.grouping.limit).then(|| Group::of(change));
        self.current.is_some()
    }

    pub(super) fn finish(mut self) -> (Vec<ChangeEvent>, Vec<ChangePeriod>, OpenDeletes) {
        self.close_current();
        let open = std::mem::take(&mut self.open);
        for (group, is_large) in open.iter().zip([false, true]) {
            if let Some(group) = group {
                self.report_if_mass_delete(group, is_large);
            }
        }
        self.events.sort_by_key(|event| Reverse(event.revision));
        (self.events, self.periods, open)
    }

    fn close_current(&mut self) {
        let Some(group) = self.current.take() else { return };
        if self.grouping.kind != EventKind::MassDelete {
            return self.report(&group);
        }
        let start_unix_ms = shown_time(self.view, group.last).map(|at| at - at % self.grouping.period_ms);
        match self.periods.last_mut().filter(|period| period.start_unix_ms == start_unix_ms) {
            Some(period) => {
                period.puts += group.puts;
                period.deletes += group.deletes;
            }
            None => self.periods.push(ChangePeriod { start_unix_ms, puts: group.puts, deletes: group.deletes }),
        }
        // A small transaction that also puts is an edit, such as a rename, and no part of a burst.
        if group.puts == 0 || group.deletes >= MASS_DELETE_KEYS {
            self.extend_deletes(group);
        }
    }

    fn extend_deletes(&mut self, mut group: Group) {
        let is_large = group.deletes >= MASS_DELETE_KEYS;
        if let Some(mut newer) = self.open[usize::from(is_large)].take() {
            let [from, to] = [group.last, newer.first].map(|revision| shown_time(self.view, revision).unwrap_or(0));
            let gap_ms = to.saturating_sub(from);
            let is_part = group.deletes >= PART_KEYS || group.deletes == LEASE_PART_KEYS;
            let continues = if is_large { is_part && gap_ms <= PART_GAP_MS } else { gap_ms <= BURST_GAP_MS };
            if continues {
                newer.add(group);
                group = newer;
            } else {
                self.report_if_mass_delete(&newer, is_large);
            }
        }
        self.open[usize::from(is_large)] = Some(group);
    }

    fn report_if_mass_delete(&mut self, group: &Group, is_large: bool) {
        // Assume the longest duration, so that coarse times do not turn a trickle into a burst.
        let end = self.view.time_of(group.last).latest.map_or(u64::MAX, WallTime::get);
        let duration_ms = end.saturating_sub(shown_time(self.view, group.first).unwrap_or(0));
        let is_sudden = is_large || duration_ms / BURST_MS_PER_KEY <= group.deletes;
        if group.deletes >= PART_KEYS || group.deletes >= MASS_DELETE_KEYS && is_sudden {
            self.report(group);
        }
    }

    fn report(&mut self, group: &Group) {
        // Copy the key, which may be a slice of a large record.
        let time = self.view.time_of(group.first);
        let key = Bytes::copy_from_slice(&group.key);
        let folder = key.iter().take(group.shared).rposition(|byte| *byte == b'/').map_or(0, |slash| slash + 1);
        self.events.push(ChangeEvent {
            first_revision: group.first.get(),
            revision: group.last.get(),
            time_min_unix_ms: time.earliest.map(WallTime::get),
            time_max_unix_ms: time.latest.map(WallTime::get),
            puts: group.puts,
            deletes: group.deletes,
            mass_delete: group.deletes >= MASS_DELETE_KEYS,
            prefix: key.slice(..folder.max(self.grouping.prefix_len).min(key.len())),
            key,
        });
    }
}
