//! Checks what one watcher of etcd's protocol receives, across any number of streams.
//!
//! Each response is checked as it arrives: revisions increase, none is split, none is at or below an earlier progress
//! notification, and each event follows from the watcher's replica of its key, `prev_kv` included. At the end, the watcher
//! must have received every revision that was acknowledged to a client or delivered to another watcher.

use std::collections::HashMap;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::ops::RangeInclusive;

use bytes::Bytes;

use super::etcd_exchange::signed;
use crate::etcd_proto::etcdserverpb::WatchResponse;
use crate::etcd_proto::mvccpb::event::EventType;
use crate::etcd_proto::mvccpb::{Event, KeyValue};
use crate::workload::history::{Action, Outcome, Response, TxnOp, TxnResponse};

/// A revision with a hash of its changes, in any order.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct RevisionDigest {
    pub(super) revision: i64,
    changes: u64,
}

impl RevisionDigest {
    /// The digest of an acknowledged write. `None` if the operation is not known to have changed anything.
    pub(super) fn of_write(action: &Action, outcome: &Outcome) -> Option<Self> {
        let Outcome::Done(response) = outcome else { return None };
        let changes: Vec<(&str, Option<&String>)> = match (action, response) {
            (Action::Put(put), Response::Put(_)) => vec![(&put.key, Some(&put.value))],
            (Action::Delete(delete), Response::Delete(result)) if result.deleted => vec![(&delete.key, None)],
            (Action::Txn(txn), Response::Txn(result)) => {
                let branch = if result.succeeded { &txn.success } else { &txn.failure };
                let changes = branch.iter().zip(&result.responses).filter_map(|(op, response)| match (op, response) {
                    (TxnOp::Put { key, value }, _) => Some((key.as_str(), Some(value))),
                    (_, TxnResponse::Delete { deleted: true }) => Some((op.key(), None)),
                    _ => None,
                });
                changes.collect()
            }
            _ => Vec::new(),
        };
        let revision = signed(response.revision().filter(|_| !changes.is_empty())?);
        Some(Self::new(revision, changes.iter().map(|(key, value)| (key.as_bytes(), value.map(String::as_bytes)))))
    }

    /// `changes` has each key with its new value, or with none for a delete.
    fn new<'a>(revision: i64, changes: impl Iterator<Item = (&'a [u8], Option<&'a [u8]>)>) -> Self {
        Self { revision, changes: changes.map(hash).fold(0, u64::wrapping_add) }
    }
}

fn hash(value: impl Hash) -> u64 {
    let mut hasher = DefaultHasher::new();
    value.hash(&mut hasher);
    hasher.finish()
}

/// What the watcher keeps of a record.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct RecordDigest {
    create_revision: i64,
    mod_revision: i64,
    version: i64,
    value: u64,
}

impl From<&KeyValue> for RecordDigest {
    fn from(record: &KeyValue) -> Self {
        let KeyValue { create_revision, mod_revision, version, .. } = *record;
        Self { create_revision, mod_revision, version, value: hash(&record.value) }
    }
}

/// One change, with the record that it replaced.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct ChangeDigest {
    pub(super) revision: i64,
    pub(super) key: Bytes,
    /// `None` for a delete.
    pub(super) record: Option<RecordDigest>,
    pub(super) previous: Option<RecordDigest>,
}

impl From<&Event> for ChangeDigest {
    fn from(event: &Event) -> Self {
        Self {
            revision: revision_of(event),
            // A copy, because the key would keep the whole response in memory.
            key: event.kv.as_ref().map_or_else(Bytes::new, |record| Bytes::copy_from_slice(&record.key)),
            record: event.kv.as_ref().filter(|_| event.r#type() == EventType::Put).map(RecordDigest::from),
            previous: event.prev_kv.as_ref().map(RecordDigest::from),
        }
    }
}

/// Whether the events of a response have `prev_kv`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum PreviousValues {
    Required,
    /// Events may lack `prev_kv`, because the preceding revisions were compacted.
    Compacted,
    NotRequested,
}

impl PreviousValues {
    /// Whether an event may have `sent` as its `prev_kv`, if the record before it was `actual`.
    pub(super) fn allow(self, sent: Option<RecordDigest>, actual: Option<RecordDigest>) -> bool {
        match self {
            Self::Required => sent == actual,
            Self::Compacted => sent == actual || sent.is_none(),
            Self::NotRequested => sent.is_none(),
        }
    }
}

/// The state of one watcher.
#[derive(Debug, Default)]
pub(super) struct WatchChecker {
    /// The watcher has every change up to this revision.
    position: i64,
    replica: HashMap<Bytes, RecordDigest>,
    /// The revisions that the watcher has received, in ascending order.
    received: Vec<RevisionDigest>,
    /// The revision ranges that the watcher skipped by listing all keys: at the start, and after a compaction.
    listed: Vec<RangeInclusive<i64>>,
    /// The changes after `recent_after`, each with its previous record from the replica.
    recent: Vec<ChangeDigest>,
    recent_after: i64,
}

impl WatchChecker {
    pub(super) fn position(&self) -> i64 {
        self.position
    }

    pub(super) fn received(&self) -> &[RevisionDigest] {
        &self.received
    }

    /// The revision after which the recent changes start, and those changes up to [`Self::position`].
    pub(super) fn recent(&self) -> (i64, &[ChangeDigest]) {
        (self.recent_after, &self.recent)
    }

    /// Keeps only about this many of the recent changes.
    pub(super) fn trim_recent(&mut self, kept: usize) {
        if let Some(last) = self.recent.len().checked_sub(kept + 1) {
            self.recent_after = self.recent[last].revision;
            self.recent.retain(|change| change.revision > self.recent_after);
        }
    }

    /// Continues from a linearizable listing of all keys at this revision.
    pub(super) fn reset(&mut self, revision: i64, records: &[KeyValue]) {
        self.listed.push(self.position + 1..=revision);
        self.position = revision;
        self.recent_after = revision;
        self.recent.clear();
        self.replica = records.iter().map(|record| (Bytes::copy_from_slice(&record.key), record.into())).collect();
    }

    /// Checks a response with events, or a progress notification.
    pub(super) fn check(&mut self, response: &WatchResponse, previous_values: PreviousValues) -> Result<(), String> {
        let header = response.header.as_ref().map_or(0, |header| header.revision);
        if response.events.is_empty() {
            if header < self.position {
                return Err(format!("a progress notification went back from revision {} to {header}", self.position));
            }
            self.position = header;
        }
        for events in response.events.chunk_by(|one, other| revision_of(one) == revision_of(other)) {
            let revision = events.first().map_or(0, revision_of);
            if revision <= self.position || revision > header {
                return Err(format!(
                    "events of revision {revision} arrived after revision {} was complete, with header revision {header}",
                    self.position
                ));
            }
            events.iter().try_for_each(|event| self.apply(event, previous_values))?;
            let changes = events.iter().filter_map(|event| {
                let record = event.kv.as_ref()?;
                Some((&record.key[..], (event.r#type() == EventType::Put).then_some(&record.value[..])))
            });
            self.received.push(RevisionDigest::new(revision, changes));
            self.position = revision;
        }
        Ok(())
    }

    fn apply(&mut self, event: &Event, previous_values: PreviousValues) -> Result<(), String> {
        let record = event.kv.as_ref().ok_or("an event has no record")?;
        let change = ChangeDigest::from(event);
        let (before, follows) = if event.r#type() == EventType::Put {
            let before = self.replica.insert(change.key.clone(), record.into());
            let expected = before.map_or((record.mod_revision, 1), |old| (old.create_revision, old.version + 1));
            (before, (record.create_revision, record.version) == expected)
        } else {
            let before = self.replica.remove(&record.key);
            (before, before.is_some())
        };
        let previous = change.previous;
        if follows && previous_values.allow(previous, before) {
            self.recent.push(ChangeDigest { previous: before, ..change });
            return Ok(());
        }
        Err(format!(
            "the {} of {} at revision {} (version {}, prev_kv {previous:?}) does not follow from the earlier events, \
             which left {before:?}",
            event.r#type().as_str_name(),
            String::from_utf8_lossy(&record.key),
            record.mod_revision,
            record.version
        ))
    }

    /// Checks that the watcher received every `expected` revision up to its position, unless a listing covered it.
    pub(super) fn check_complete(&self, expected: &[RevisionDigest]) -> Result<(), String> {
        for digest in expected {
            let revision = digest.revision;
            if revision > self.position || self.listed.iter().any(|listed| listed.contains(&revision)) {
                continue;
            }
            match self.received.binary_search_by_key(&revision, |received| received.revision) {
                Ok(at) if self.received[at] == *digest => {}
                Ok(_) => return Err(format!("the events of revision {revision} are not the changes of that revision")),
                Err(_) => return Err(format!("the events of revision {revision} are missing")),
            }
        }
        Ok(())
    }
}

fn revision_of(event: &Event) -> i64 {
    event.kv.as_ref().map_or(0, |record| record.mod_revision)
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;
    use crate::etcd_proto::etcdserverpb::ResponseHeader;

    pub(in crate::workload::recording) fn record(
        key: &'static str,
        create_revision: i64,
        mod_revision: i64,
        version: i64,
    ) -> KeyValue {
        KeyValue { key: key.into(), create_revision, mod_revision, version, value: "v".into(), lease: 0 }
    }

    pub(in crate::workload::recording) fn response(revision: i64, events: Vec<Event>) -> WatchResponse {
        let header = Some(ResponseHeader { revision, ..ResponseHeader::default() });
        WatchResponse { header, events, ..WatchResponse::default() }
    }

    /// `a` and `b` are created together, `a` is changed, `c` is created and deleted, and a progress notification follows.
    fn responses() -> Vec<WatchResponse> {
        let put = |kv, prev_kv| Event { r#type: EventType::Put.into(), kv: Some(kv), prev_kv };
        let delete =
            Event { r#type: EventType::Delete.into(), ..put(record("c", 0, 5, 0), Some(record("c", 4, 4, 1))) };
        vec![
            response(2, vec![put(record("a", 2, 2, 1), None), put(record("b", 2, 2, 1), None)]),
            response(3, vec![put(record("a", 2, 3, 2), Some(record("a", 2, 2, 1)))]),
            response(5, vec![put(record("c", 4, 4, 1), None), delete]),
            response(6, Vec::new()),
        ]
    }

    pub(in crate::workload::recording) fn run(responses: &[WatchResponse]) -> Result<WatchChecker, String> {
        let mut checker = WatchChecker::default();
        checker.reset(1, &[]);
        responses.iter().try_for_each(|response| checker.check(response, PreviousValues::Required))?;
        Ok(checker)
    }

    #[test]
    fn duplicate_reordered_missing_and_altered_watch_events_are_reported() {
        type Change = fn(&mut Vec<WatchResponse>);
        let correct = run(&responses()).unwrap();
        assert_eq!(correct.check_complete(correct.received()), Ok(()));
        let cases: [(Change, &str); 10] = [
            (|all| all.insert(1, all[0].clone()), "arrived after"),
            (|all| all.swap(1, 2), "arrived after"),
            (|all| all.swap(2, 3), "arrived after"),
            (|all| all.push(response(5, Vec::new())), "went back"),
            (|all| drop(all.remove(0)), "does not follow"),
            (|all| all[1].events[0].prev_kv = None, "does not follow"),
            (|all| drop(all.remove(2)), "revision 4 are missing"),
            (|all| drop(all[0].events.pop()), "not the changes"),
            (|all| all[1].events[0].kv.as_mut().unwrap().value = "other".into(), "not the changes"),
            (
                |all| {
                    let half = all[0].events.split_off(1);
                    all.insert(1, response(2, half));
                },
                "arrived after",
            ),
        ];
        for (change, expected) in cases {
            let mut all = responses();
            change(&mut all);
            let found = run(&all).and_then(|checker| checker.check_complete(correct.received())).unwrap_err();
            assert!(found.contains(expected), "{expected}: {found}");
        }
    }
}
