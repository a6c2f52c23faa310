//! The events of a feed, as CloudEvents 1.0 JSON: one for each change of a key, and status events between them.
//!
//! A redelivered change has the same id. Events from a listing get new ids, so that a receiver that drops duplicates
//! does not conclude that a key was deleted. A put that is too large for its sink is sent with a `dataref` instead of
//! its value; `api::keys::kv` serves those URLs.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use percent_encoding::{NON_ALPHANUMERIC, percent_encode};
use serde::Serialize;
use serde_json::json;
use xxhash_rust::xxh3::xxh3_64;

use crate::host;
use crate::types::{ClusterId, Revision};
use crate::wire::{Record, SyncPart, WatchEvent};

pub(super) const SPEC_VERSION: &str = "1.0";
pub(super) const DELETE: &str = "quorate.delete";
const PUT: &str = "quorate.put";

/// An event, ready to be sent.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Event {
    pub(super) id: String,
    pub(super) source: Arc<str>,
    /// The CloudEvents `type`.
    pub(super) kind: &'static str,
    /// The key at the destination; `None` for a status event. The events of one key are delivered in order.
    pub(super) key: Option<Bytes>,
    pub(super) json: Bytes,
    /// Set while the event is a put that still contains its value.
    reference: Option<Box<Reference>>,
}

/// The data needed to rebuild a put event with a `dataref` URL in place of its value.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Reference {
    /// The record with its key at the destination, and without its value.
    record: Record,
    local_key: Bytes,
    server: Arc<DatarefServer>,
}

/// Where the URL in a `dataref` points.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct DatarefServer {
    /// The client URL of a member.
    pub(super) url: String,
    pub(super) form: DatarefForm,
}

/// What the URL in a `dataref` returns.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum DatarefForm {
    /// The value, also after compaction while the store still has it.
    Value,
    /// The whole `data` of the event, which is then left out of the event, as CloudEvents requires.
    Data,
}

/// An event between changes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum StatusEvent {
    /// The events up to the next [`StatusEvent::Progress`] list all keys at this revision.
    Snapshot(Revision),
    /// All changes up to this revision have been delivered.
    Progress(Revision),
    /// The changes between two revisions were compacted, and will never be delivered.
    Gap(Revision, Revision),
}

#[derive(Serialize)]
struct Envelope<'a, T> {
    specversion: &'static str,
    id: &'a str,
    source: &'a str,
    #[serde(rename = "type")]
    kind: &'static str,
    #[serde(skip_serializing_if = "Option::is_none")]
    subject: Option<&'a str>,
    datacontenttype: &'static str,
    #[serde(skip_serializing_if = "Option::is_none")]
    dataref: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    data: Option<T>,
}

impl Event {
    /// The key, if CloudEvents allows it as a subject: text that is not empty, without control characters or Unicode
    /// noncharacters.
    pub(super) fn subject(&self) -> Option<&str> {
        let is_noncharacter = |code: u32| (0xFDD0..=0xFDEF).contains(&code) || code & 0xFFFE == 0xFFFE;
        let is_forbidden = |character: char| character.is_control() || is_noncharacter(character.into());
        let key = std::str::from_utf8(self.key.as_deref()?).ok()?;
        (!key.is_empty() && !key.contains(is_forbidden)).then_some(key)
    }

    /// Replaces the value with a `dataref` if the JSON is longer than `bytes_max`.
    pub(super) fn fit(&mut self, bytes_max: usize) {
        if self.json.len() > bytes_max {
            self.use_dataref();
        }
    }

    /// Replaces the value with a `dataref`. Returns false, and keeps the event, if that would not make it smaller.
    pub(super) fn use_dataref(&mut self) -> bool {
        let Some(reference) = self.reference.take() else { return false };
        let Reference { record, local_key, server } = *reference;
        let revision = record.mod_revision;
        let encode = |key: &[u8]| percent_encode(key, NON_ALPHANUMERIC).to_string();
        let parameters = match server.form {
            DatarefForm::Value => "&dataref=value".to_owned(),
            DatarefForm::Data if record.key == local_key => "&dataref=data".to_owned(),
            DatarefForm::Data => format!("&dataref=data&as={}", encode(&record.key)),
        };
        let link = format!("{}/v1/kv/{}?revision={revision}{parameters}", server.url, encode(&local_key));
        let data = (server.form != DatarefForm::Data).then_some(WatchEvent::Put { record, prev: None });
        let json = self.encode(Some(&link), data);
        let is_smaller = json.len() < self.json.len();
        if is_smaller {
            self.json = json;
        }
        is_smaller
    }

    fn encode(&self, dataref: Option<&str>, data: Option<impl Serialize>) -> Bytes {
        let envelope = Envelope {
            specversion: SPEC_VERSION,
            id: &self.id,
            source: &self.source,
            kind: self.kind,
            subject: self.subject(),
            datacontenttype: "application/json",
            dataref,
            data,
        };
        // Cannot fail: all object keys are strings.
        serde_json::to_vec(&envelope).unwrap_or_default().into()
    }
}

/// Builds the events of one feed.
#[derive(Debug)]
pub(super) struct EventBuilder {
    cluster: ClusterId,
    source: Arc<str>,
    parts: Vec<SyncPart>,
    server: Arc<DatarefServer>,
    /// Makes the ids of listings and status events unique across leaders and restarts.
    run: u64,
    status_events: AtomicU64,
}

impl EventBuilder {
    pub(super) fn new(cluster: ClusterId, parts: Vec<SyncPart>, server: DatarefServer) -> Self {
        let source = format!("quorate://{cluster}").into();
        Self { cluster, source, parts, server: Arc::new(server), run: host::random(), status_events: AtomicU64::new(0) }
    }

    /// The events of a change: one for each prefix that contains its key.
    pub(super) fn change(&self, change: &WatchEvent) -> Vec<Event> {
        let (WatchEvent::Put { record: Record { key, .. }, .. } | WatchEvent::Delete { key, .. }) = change;
        let keys = self.parts.iter().filter_map(|part| {
            let rest = key.strip_prefix(part.from.as_bytes())?;
            Some(Bytes::from([part.into.as_bytes(), rest].concat()))
        });
        keys.map(|key| self.key_event(change.clone(), key, false)).collect()
    }

    /// The event of a key in a listing of the prefix `part`.
    pub(super) fn listed(&self, record: Record, part: &SyncPart) -> Event {
        let key = [part.into.as_bytes(), &record.key[part.from.len()..]].concat();
        self.key_event(WatchEvent::Put { record, prev: None }, key.into(), true)
    }

    fn key_event(&self, mut change: WatchEvent, key: Bytes, is_listed: bool) -> Event {
        let (kind, slot, revision) = match &mut change {
            WatchEvent::Put { record, .. } => (PUT, &mut record.key, record.mod_revision),
            WatchEvent::Delete { key, mod_revision, .. } => (DELETE, key, *mod_revision),
        };
        let local_key = std::mem::replace(slot, key.clone());
        // The event id hashes the local key too, because two keys of one revision may map to the same destination key.
        let names = [&local_key[..], &[0], &key].concat();
        let run = if is_listed { format!("/{:016x}", self.run) } else { String::new() };
        let id = format!("{}/{revision}/{:016x}{run}", self.cluster, xxh3_64(&names));
        let mut event = self.event(id, kind, Some(key), &change);
        if let WatchEvent::Put { record, .. } = change {
            let record = Record { value: None, ..record };
            event.reference = Some(Box::new(Reference { record, local_key, server: self.server.clone() }));
        }
        event
    }

    pub(super) fn status(&self, status: StatusEvent) -> Event {
        let (kind, revision, data) = match status {
            StatusEvent::Snapshot(at) => ("quorate.snapshot", at, json!({ "revision": at.get() })),
            StatusEvent::Progress(to) => ("quorate.progress", to, json!({ "revision": to.get() })),
            StatusEvent::Gap(after, to) => ("quorate.gap", to, json!({ "behind": after.get(), "revision": to.get() })),
        };
        let name = kind.trim_start_matches("quorate.");
        let number = self.status_events.fetch_add(1, Ordering::Relaxed);
        let id = format!("{}/{revision}/{name}/{:016x}-{number}", self.cluster, self.run);
        self.event(id, kind, None, &data)
    }

    fn event(&self, id: String, kind: &'static str, key: Option<Bytes>, data: &impl Serialize) -> Event {
        let event = Event { id, source: self.source.clone(), kind, key, json: Bytes::new(), reference: None };
        Event { json: event.encode(None, Some(data)), ..event }
    }
}

#[cfg(test)]
impl Event {
    /// An event without a body.
    pub(super) fn bare(id: String, key: Bytes) -> Self {
        Self { id, source: "".into(), kind: PUT, key: Some(key), json: Bytes::new(), reference: None }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::Value;

    use super::*;

    fn part(from: &str, into: &str) -> SyncPart {
        SyncPart { from: from.to_owned(), into: into.to_owned() }
    }

    fn builder(from: &str, into: &str) -> EventBuilder {
        EventBuilder::new(ClusterId::new(7), vec![part(from, into)], server(DatarefForm::Value))
    }

    fn server(form: DatarefForm) -> DatarefServer {
        DatarefServer { url: "http://n1:7480".to_owned(), form }
    }

    fn record(key: &'static str, value: Vec<u8>) -> Record {
        let key = key.into();
        let value = Some(value.into());
        Record { key, value, create_revision: 3, mod_revision: 9, version: 2, lease: 0 }
    }

    fn put(key: &'static str, value: impl Into<Vec<u8>>) -> WatchEvent {
        WatchEvent::Put { record: record(key, value.into()), prev: None }
    }

    fn read(event: &Event) -> Value {
        serde_json::from_slice(&event.json).unwrap()
    }

    #[test]
    fn an_event_also_carries_its_lease_id_as_a_signed_decimal_string() {
        let change = WatchEvent::Put { record: Record { lease: u64::MAX, ..record("k", Vec::new()) }, prev: None };
        let events = builder("", "").change(&change);
        assert_eq!(read(&events[0])["data"]["lease_string"], "-1");
    }

    #[test]
    fn a_change_becomes_a_cloud_event_with_its_key_under_the_destination_prefix() {
        let builder =
            EventBuilder::new(ClusterId::new(7), vec![part("a/", "b/"), part("c/", "c/")], server(DatarefForm::Value));
        let events = builder.change(&put("a/k", "1"));
        assert_eq!(events.len(), 1);
        assert_eq!(events[0].key.as_deref(), Some(&b"b/k"[..]));
        let id = format!("{}/9/{:016x}", ClusterId::new(7), xxh3_64(b"a/k\0b/k"));
        assert_eq!(
            read(&events[0]),
            json!({
                "specversion": "1.0", "id": id, "source": format!("quorate://{}", ClusterId::new(7)), "type": "quorate.put",
                "subject": "b/k", "datacontenttype": "application/json",
                "data": {
                    "type": "put", "key": "b/k", "value": "1", "create_revision": 3, "mod_revision": 9, "version": 2, "lease": 0,
                },
            })
        );
        let delete = WatchEvent::Delete { key: "c/\u{e9}".into(), mod_revision: 10, prev: None };
        let event = read(&builder.change(&delete)[0]);
        assert_eq!((&event["type"], &event["subject"]), (&json!("quorate.delete"), &json!("c/\u{e9}")));
        assert_eq!(builder.change(&put("d", "1")), []);
    }

    #[test]
    fn a_key_that_is_not_a_valid_cloud_event_subject_appears_only_in_the_event_data() {
        let builder = builder("a/", "");
        for key in ["a/", "a/x\n", "a/\0", "a/\u{7f}", "a/\u{85}", "a/\u{fdd0}", "a/\u{ffff}", "a/\u{1fffe}"] {
            let event = read(&builder.change(&put(key, "1"))[0]);
            assert_eq!((event.get("subject"), &event["data"]["key"]), (None, &json!(&key[2..])), "{key:?}");
        }
        assert_eq!(read(&builder.change(&put("a/x \u{fffd}", "1"))[0])["subject"], "x \u{fffd}");
    }

    #[test]
    fn a_redelivered_change_keeps_its_event_id_and_each_listing_gets_new_event_ids() {
        let builders = [(); 2].map(|()| builder("", ""));
        let [one, other] = builders.each_ref().map(|builder| builder.change(&put("k", "1")));
        assert_eq!(one, other);
        let listed = builders.each_ref().map(|builder| builder.listed(record("k", b"1".to_vec()), &part("", "")).id);
        assert!(listed[0] != listed[1] && !listed.contains(&one[0].id), "{listed:?}");
    }

    #[test]
    fn a_value_that_does_not_fit_is_replaced_with_a_dataref() {
        let abridged =
            json!({ "type": "put", "key": "b/k", "create_revision": 3, "mod_revision": 9, "version": 2, "lease": 0 });
        for (form, parameters, data) in [
            (DatarefForm::Value, "&dataref=value", Some(&abridged)),
            (DatarefForm::Data, "&dataref=data&as=b%2Fk", None),
        ] {
            let mut event = EventBuilder::new(ClusterId::new(7), vec![part("a/", "b/")], server(form))
                .change(&put("a/k", vec![b'x'; 1_000]))
                .remove(0);
            event.fit(event.json.len());
            assert_eq!(read(&event).get("dataref"), None);
            event.fit(event.json.len() - 1);
            let json = read(&event);
            assert_eq!(json["dataref"], format!("http://n1:7480/v1/kv/a%2Fk?revision=9{parameters}"));
            assert_eq!((json.get("data"), &json["subject"]), (data, &json!("b/k")));
            assert!(!event.use_dataref(), "it cannot shrink further");
        }
        let mut small = builder("", "").change(&put("k", "1")).remove(0);
        assert!(!small.use_dataref() && read(&small)["data"]["value"] == "1");
    }
}
