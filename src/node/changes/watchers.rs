//! An index of watchers by key, prefix and range, which wakes the watchers of a changed key.
//!
//! A change costs a lookup for each watched prefix, not a check of each watcher.

use std::collections::{BTreeMap, HashMap};
use std::ops::Bound::{Included, Unbounded};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use tokio::sync::Notify;

use super::set::Ticket;
use crate::types::{KeyRange, Revision, Selector, prefixes_of};

/// Where a follower is told.
#[derive(Debug, Default)]
pub(super) struct Wakeup {
    /// The first revision that changes a key of it and that it has not looked at; 0 for none.
    pending: AtomicU64,
    news: Notify,
    /// For a watcher in a set, which is queued instead of woken.
    pub(super) ticket: Option<Ticket>,
}

impl Wakeup {
    pub(super) fn in_set(ticket: Ticket) -> Self {
        Self { ticket: Some(ticket), ..Self::default() }
    }

    fn set(&self, revision: Revision) {
        // One that has not looked since the last time will find this as well.
        if self.pending.compare_exchange(0, revision.get(), Ordering::AcqRel, Ordering::Relaxed).is_ok() {
            match &self.ticket {
                Some(ticket) => ticket.enqueue(),
                None => self.news.notify_one(),
            }
        }
    }

    /// Whether there is something new.
    pub(super) fn is_set(&self) -> bool {
        self.pending.load(Ordering::Acquire) != 0
    }

    /// Takes what is new, once there is something.
    pub(super) async fn take(&self) -> Revision {
        loop {
            match self.try_take() {
                None => self.news.notified().await,
                Some(revision) => return revision,
            }
        }
    }

    /// Takes the first revision with a new change, if there is one.
    pub(super) fn try_take(&self) -> Option<Revision> {
        Some(Revision::new(self.pending.swap(0, Ordering::AcqRel))).filter(|revision| *revision > Revision::ZERO)
    }
}

/// Those who follow the same keys.
#[derive(Debug, Default)]
struct Group {
    marks: Vec<Arc<Wakeup>>,
    /// Up to which revision they were told of changes: all of them at once.
    dispatch: Revision,
}

impl Group {
    /// `to` is the last revision of those that are told of now.
    fn notify(&mut self, revision: Revision, to: Revision) {
        if self.dispatch < revision {
            self.dispatch = to;
            self.marks.iter().for_each(|mark| mark.set(revision));
        }
    }

    fn remove(&mut self, mark: &Arc<Wakeup>) {
        if let Some(at) = self.marks.iter().position(|other| Arc::ptr_eq(other, mark)) {
            self.marks.swap_remove(at);
        }
    }
}

/// All followers, by what they follow.
#[derive(Debug, Default)]
pub(super) struct WatcherIndex {
    keys: HashMap<Bytes, Group>,
    prefixes: BTreeMap<Bytes, Group>,
    /// Ranges that are no prefix.
    ranges: Vec<(KeyRange, Group)>,
    count: usize,
}

/// The prefix that a range is all of, if it is.
fn prefix_of(range: &KeyRange) -> Option<&Bytes> {
    KeyRange::prefix(range.start().clone()).is_ok_and(|prefix| prefix == *range).then(|| range.start())
}

impl WatcherIndex {
    pub(super) fn is_empty(&self) -> bool {
        self.count == 0
    }

    pub(super) fn add(&mut self, selector: &Selector, mark: Arc<Wakeup>) {
        self.count += 1;
        let group = match selector {
            Selector::Key(key) => self.keys.entry(key.as_bytes().clone()).or_default(),
            Selector::Range(range) => match prefix_of(range) {
                Some(prefix) => self.prefixes.entry(prefix.clone()).or_default(),
                None => {
                    let at = self.ranges.iter().position(|(other, _)| other == range).unwrap_or_else(|| {
                        self.ranges.push((range.clone(), Group::default()));
                        self.ranges.len() - 1
                    });
                    &mut self.ranges[at].1
                }
            },
        };
        // Whoever comes has read all that the others were told of, or reads it by itself.
        group.marks.push(mark);
    }

    pub(super) fn remove(&mut self, selector: &Selector, mark: &Arc<Wakeup>) {
        self.count -= 1;
        match selector {
            Selector::Key(key) => {
                if let Some(group) = self.keys.get_mut(key.as_bytes()) {
                    group.remove(mark);
                    if group.marks.is_empty() {
                        self.keys.remove(key.as_bytes());
                    }
                }
            }
            Selector::Range(range) => match prefix_of(range) {
                Some(prefix) => {
                    if let Some(group) = self.prefixes.get_mut(prefix) {
                        group.remove(mark);
                        if group.marks.is_empty() {
                            self.prefixes.remove(prefix);
                        }
                    }
                }
                None => {
                    if let Some(at) = self.ranges.iter().position(|(other, _)| other == range) {
                        self.ranges[at].1.remove(mark);
                        if self.ranges[at].1.marks.is_empty() {
                            self.ranges.swap_remove(at);
                        }
                    }
                }
            },
        }
    }

    /// The watched prefixes that a key starts with.
    fn prefixes_of(&self, key: &[u8]) -> Vec<Bytes> {
        let greatest = |sought: &[u8]| {
            let (prefix, _) = self.prefixes.range::<[u8], _>((Unbounded, Included(sought))).next_back()?;
            Some((&prefix[..], prefix.clone()))
        };
        if self.prefixes.is_empty() { Vec::new() } else { prefixes_of(key, greatest).collect() }
    }

    /// Whether any watcher watches this key.
    pub(super) fn covers(&self, key: &[u8]) -> bool {
        self.keys.contains_key(key)
            || !self.prefixes_of(key).is_empty()
            || self.ranges.iter().any(|(range, _)| range.contains(key))
    }

    /// Tells whoever follows a key that it was changed. `to` is the last revision that is told of at the same time.
    pub(super) fn notify(&mut self, key: &[u8], revision: Revision, to: Revision) {
        if let Some(group) = self.keys.get_mut(key) {
            group.notify(revision, to);
        }
        for prefix in self.prefixes_of(key) {
            if let Some(group) = self.prefixes.get_mut(&prefix) {
                group.notify(revision, to);
            }
        }
        for (range, group) in &mut self.ranges {
            if range.contains(key) {
                group.notify(revision, to);
            }
        }
    }

    /// Wakes all watchers, and forgets which revisions they were notified of.
    pub(super) fn reset(&mut self) {
        let groups = self.keys.values_mut().chain(self.prefixes.values_mut());
        for group in groups.chain(self.ranges.iter_mut().map(|(_, group)| group)) {
            group.dispatch = Revision::ZERO;
            group.marks.iter().for_each(|mark| mark.set(Revision::new(1)));
        }
    }

    /// Has all look for themselves from a revision on.
    pub(super) fn notify_all(&mut self, revision: Revision) {
        let groups = self.keys.values_mut().chain(self.prefixes.values_mut());
        for group in groups.chain(self.ranges.iter_mut().map(|(_, group)| group)) {
            group.notify(revision, revision);
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::types::Key;

    fn selectors() -> impl Strategy<Value = Selector> {
        let bytes = || "[ab]{0,3}".prop_map(|text| Bytes::from(text.into_bytes()));
        prop_oneof![
            "[ab]{1,3}".prop_map(|text| Selector::Key(Key::new(text.into_bytes()).unwrap())),
            bytes().prop_map(|prefix| Selector::Range(KeyRange::prefix(prefix).unwrap())),
            (bytes(), bytes()).prop_map(|(one, other)| {
                let (start, end) = if one <= other { (one, other) } else { (other, one) };
                let end = (start < end).then_some(end);
                Selector::Range(KeyRange::new(start, end).unwrap())
            }),
        ]
    }

    proptest! {
        #[test]
        fn those_are_told_who_follow_the_key_as_long_as_they_do(
            all in prop::collection::vec((selectors(), any::<bool>()), 0..12),
            key in "[ab]{1,4}",
        ) {
            let mut watchers = WatcherIndex::default();
            let marks: Vec<Arc<Wakeup>> = all.iter().map(|_| Arc::default()).collect();
            for ((selector, _), mark) in all.iter().zip(&marks) {
                watchers.add(selector, mark.clone());
            }
            for ((selector, stays), mark) in all.iter().zip(&marks) {
                if !stays {
                    watchers.remove(selector, mark);
                }
            }
            watchers.notify(key.as_bytes(), Revision::new(5), Revision::new(7));
            for ((selector, stays), mark) in all.iter().zip(&marks) {
                let is_meant = match selector {
                    Selector::Key(wanted) => wanted.as_bytes() == key.as_bytes(),
                    Selector::Range(range) => range.contains(key.as_bytes()),
                };
                prop_assert_eq!(mark.is_set(), *stays && is_meant, "{:?}", selector);
            }
            for ((selector, stays), mark) in all.iter().zip(&marks) {
                if *stays {
                    watchers.remove(selector, mark);
                }
            }
            prop_assert!(watchers.is_empty());
            prop_assert!(watchers.keys.is_empty() && watchers.prefixes.is_empty() && watchers.ranges.is_empty());
        }
    }
}
