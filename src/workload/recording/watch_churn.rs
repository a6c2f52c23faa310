//! Short-lived watches that are created and canceled on a watcher's stream, on overlapping keys, prefixes and ranges.
//!
//! Each must receive exactly its part of the changes that the watcher itself received. Its `prev_kv` is compared with the
//! watcher's replica, which does not depend on any `prev_kv`.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use rand::RngExt;
use rand::rngs::SmallRng;
use rand::seq::{IndexedRandom, IteratorRandom};

use super::watch_checker::{ChangeDigest, PreviousValues, WatchChecker};
use crate::etcd_proto::etcdserverpb::watch_create_request::FilterType;
use crate::etcd_proto::etcdserverpb::watch_request::RequestUnion;
use crate::etcd_proto::etcdserverpb::{WatchCancelRequest, WatchCreateRequest, WatchResponse};
use crate::types::KeyRange;

/// The id in a progress notification for all watches.
pub(super) const ALL_WATCHES: i64 = -1;

/// The most short watches of a stream that are not canceled.
const OPEN_MAX: usize = 3;

/// A short watch picks its keys from the last `NEWEST_CHANGES` changes, and replays at most `REPLAY_MAX` revisions.
const NEWEST_CHANGES: usize = 32;
const REPLAY_MAX: i64 = 32;

/// Something that a short watch received.
#[derive(Debug)]
enum Received {
    Event(ChangeDigest, PreviousValues),
    Progress(i64),
}

#[derive(Debug)]
struct ShortWatch {
    request: WatchCreateRequest,
    /// The revision after which the watch starts; `None` until the server has created the watch.
    after: Option<i64>,
    /// The index of the next recent change to compare.
    next: usize,
    /// The received items that can't be checked until the main watch reaches their revision.
    unchecked: VecDeque<Received>,
    is_canceling: bool,
    has_ended: bool,
}

impl ShortWatch {
    fn new(request: WatchCreateRequest) -> Self {
        Self { request, after: None, next: 0, unchecked: VecDeque::new(), is_canceling: false, has_ended: false }
    }

    fn is_for(&self, change: &ChangeDigest) -> bool {
        let WatchCreateRequest { key, range_end, filters, .. } = &self.request;
        let filter = if change.record.is_some() { FilterType::Noput } else { FilterType::Nodelete };
        let has_key = if range_end.is_empty() { change.key == *key } else { (key..range_end).contains(&&change.key) };
        has_key && !filters.contains(&filter.into())
    }

    /// Compares this watch's events up to `position` with the main watch's `changes`. Returns the number of events.
    fn check(&mut self, changes: &[ChangeDigest], after: i64, position: i64) -> Result<u64, String> {
        let mut events = 0;
        while let Some(received) = self.unchecked.front() {
            let (Received::Event(ChangeDigest { revision, .. }, _) | Received::Progress(revision)) = *received;
            if revision > position {
                break;
            }
            self.next = self.next.max(changes.partition_point(|change| change.revision <= after));
            self.next += changes[self.next..].iter().take_while(|change| !self.is_for(change)).count();
            let expected = changes.get(self.next);
            let is_right = match received {
                Received::Progress(_) => expected.is_none_or(|change| change.revision > revision),
                Received::Event(event, previous_values) => expected.is_some_and(|change| {
                    (event.revision, &event.key, event.record) == (change.revision, &change.key, change.record)
                        && previous_values.allow(event.previous, change.previous)
                }),
            };
            if !is_right {
                let WatchCreateRequest { key, range_end, .. } = &self.request;
                return Err(format!(
                    "a watch of {key:?}..{range_end:?} after revision {after} received {received:?}, but its next change \
                     in the history is {expected:?}"
                ));
            }
            if let Some(Received::Event(..)) = self.unchecked.pop_front() {
                self.next += 1;
                events += 1;
            }
        }
        Ok(events)
    }
}

/// The short watches of one stream.
#[derive(Debug)]
pub(super) struct ShortWatches {
    watches: BTreeMap<i64, ShortWatch>,
    last_id: i64,
    random: SmallRng,
}

impl ShortWatches {
    pub(super) const fn new(random: SmallRng) -> Self {
        Self { watches: BTreeMap::new(), last_id: 0, random }
    }

    /// At most two requests: one that cancels a watch, and one that creates another.
    pub(super) fn churn(&mut self, checker: &WatchChecker) -> Vec<RequestUnion> {
        let mut requests = Vec::new();
        let open: Vec<_> = self.watches.iter_mut().filter(|(_, watch)| !watch.is_canceling).collect();
        if open.len() >= OPEN_MAX
            && let Some((id, watch)) = open.into_iter().choose(&mut self.random)
        {
            watch.is_canceling = true;
            requests.push(RequestUnion::CancelRequest(WatchCancelRequest { watch_id: *id }));
        }
        if let Some(request) = self.draw(checker) {
            self.watches.insert(request.watch_id, ShortWatch::new(request.clone()));
            requests.push(RequestUnion::CreateRequest(request));
        }
        requests
    }

    /// A watch of keys that have just changed; `None` while there are none.
    fn draw(&mut self, checker: &WatchChecker) -> Option<WatchCreateRequest> {
        let random = &mut self.random;
        let (known_after, changes) = checker.recent();
        let newest = &changes[changes.len().saturating_sub(NEWEST_CHANGES)..];
        let one = &newest.choose(random)?.key;
        let other = &newest.choose(random)?.key;
        let (key, range_end) = match random.random_range(0..3) {
            0 => (one.clone(), Bytes::new()),
            1 => {
                let group = KeyRange::prefix(one.slice(..=one.iter().rposition(|byte| *byte == b'/')?)).ok()?;
                (group.start().clone(), group.end()?.clone())
            }
            _ => (one.min(other).clone(), [&one.max(other)[..], b"\0"].concat().into()),
        };
        let after = known_after.max(checker.position() - random.random_range(0..=REPLAY_MAX));
        let filter = [FilterType::Noput, FilterType::Nodelete].get(random.random_range(0..10)).copied();
        self.last_id += 1;
        Some(WatchCreateRequest {
            key,
            range_end,
            watch_id: self.last_id,
            start_revision: if random.random_bool(0.1) { 0 } else { after + 1 },
            prev_kv: random.random_bool(0.9),
            filters: filter.into_iter().map(i32::from).collect(),
            ..WatchCreateRequest::default()
        })
    }

    pub(super) fn wants_previous(&self, id: i64) -> bool {
        self.watches.get(&id).is_some_and(|watch| watch.request.prev_kv)
    }

    /// Handles any response of the stream.
    pub(super) fn receive(&mut self, response: &WatchResponse, previous_values: PreviousValues) {
        let revision = response.header.as_ref().map_or(0, |header| header.revision);
        let id = response.watch_id;
        for (_, watch) in self.watches.range_mut(if id == ALL_WATCHES { 0..=i64::MAX } else { id..=id }) {
            if response.canceled {
                watch.is_canceling = true;
                watch.has_ended = true;
            } else if response.created {
                let start = watch.request.start_revision;
                watch.after = Some(if start == 0 { revision } else { start - 1 });
            } else if !response.events.is_empty() {
                watch
                    .unchecked
                    .extend(response.events.iter().map(|event| Received::Event(event.into(), previous_values)));
            } else if watch.after.is_some() && !watch.has_ended {
                watch.unchecked.push_back(Received::Progress(revision));
            }
        }
    }

    /// Checks the responses of the short watches up to the watcher's position. Returns the number of events.
    pub(super) fn check(&mut self, checker: &WatchChecker) -> Result<u64, String> {
        let (known_after, changes) = checker.recent();
        let mut events = 0;
        for (id, watch) in &mut self.watches {
            match watch.after {
                None if watch.unchecked.is_empty() => {}
                None => return Err(format!("watch {id} received events before it was created")),
                // A lagging node started the watch before the oldest change that is kept, so it can't be checked.
                Some(after) if after < known_after => watch.unchecked.clear(),
                Some(after) => events += watch.check(changes, after, checker.position())?,
            }
        }
        self.watches.retain(|_, watch| !watch.has_ended || !watch.unchecked.is_empty());
        Ok(events)
    }
}

#[cfg(test)]
mod tests {
    use rand::SeedableRng;

    use super::*;
    use crate::etcd_proto::mvccpb::Event;
    use crate::workload::recording::watch_checker::tests::{record, response, run};

    /// Version `version` of `a`, which is written at every revision from 2 on.
    fn put(version: i64, previous: Option<i64>) -> Event {
        let record = |version| record("a", 2, version + 1, version);
        Event { kv: Some(record(version)), prev_kv: previous.map(record), ..Event::default() }
    }

    /// Checks a short watch that starts at the third of a key's four versions. It receives `events`, and then a
    /// progress notification for the fourth version's revision.
    fn check(events: Vec<Event>) -> Result<u64, String> {
        let history = (1..=4).map(|version| put(version, (version > 1).then_some(version - 1))).collect();
        let checker = run(&[response(5, history)]).unwrap();
        let mut short = ShortWatches::new(SmallRng::seed_from_u64(0));
        let request = WatchCreateRequest { key: "a".into(), start_revision: 4, ..WatchCreateRequest::default() };
        short.watches.insert(1, ShortWatch::new(request));
        for (watch_id, created, events) in [(1, true, Vec::new()), (1, false, events), (ALL_WATCHES, false, Vec::new())]
        {
            short.receive(&WatchResponse { watch_id, created, ..response(5, events) }, PreviousValues::Required);
        }
        short.check(&checker)
    }

    #[test]
    fn a_short_lived_watch_must_receive_exactly_the_events_of_its_revisions_with_previous_values() {
        assert_eq!(check(vec![put(3, Some(2)), put(4, Some(3))]), Ok(2));
        for (what, events) in [
            ("an older previous value", vec![put(3, Some(1)), put(4, Some(3))]),
            ("no previous value", vec![put(3, None), put(4, Some(3))]),
            ("an event before the start", vec![put(2, Some(1)), put(3, Some(2)), put(4, Some(3))]),
            ("the first event is missing", vec![put(4, Some(3))]),
            ("the last event is missing", vec![put(3, Some(2))]),
            ("a repeated event", vec![put(3, Some(2)), put(4, Some(3)), put(4, Some(3))]),
        ] {
            assert!(check(events).is_err_and(|error| error.contains("its next change in the history")), "{what}");
        }
    }
}
