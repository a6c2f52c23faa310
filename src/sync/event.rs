//! The events of a feed, as CloudEvents 1.0 JSON: one for each change of a key, and status events between them.
//!
//! A redelivered change has the same id. Events from a listing get new ids, so that a receiver that drops duplicates
//! does not conclude that a key was deleted.

use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use percent_encoding::{NON_ALPHANUMERIC, percent_encode};
use serde::Serialize;
use xxhash_rust::xxh3::xxh3_64;

use crate::host;
use crate::types::{ClusterId, Revision};
use crate::wire::{Record, SyncPart, WatchEvent};

/// A longer event tells where its value is instead: brokers take messages of 1 MiB at most, unless told otherwise.
const EVENT_BYTES_MAX: usize = 512 * 1024;

/// An event, ready to be sent.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Event {
    pub(super) id: String,
    /// The key it is about. Those of one key are in order; a sign has none, and is for everybody.
    pub(super) key: Option<Bytes>,
    pub(super) json: Bytes,
}

/// What is told between changes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum StatusEvent {
    /// What follows up to the next [`StatusEvent::Progress`] is all that there was at this revision.
    Snapshot(Revision),
    /// Everything up to here was told.
    Progress(Revision),
    /// Changes between two revisions were given up, and are never told.
    Gap(Revision, Revision),
}

#[derive(Serialize)]
struct Form<'a, T> {
    specversion: &'static str,
    id: &'a str,
    source: &'a str,
    #[serde(rename = "type")]
    kind: &'static str,
    /// The key, where it is text.
    #[serde(skip_serializing_if = "Option::is_none")]
    subject: Option<&'a str>,
    datacontenttype: &'static str,
    #[serde(skip_serializing_if = "Option::is_none")]
    dataref: Option<&'a str>,
    data: T,
}

/// Makes the events of one feed.
#[derive(Debug)]
pub(super) struct EventBuilder {
    cluster: ClusterId,
    source: String,
    parts: Vec<SyncPart>,
    /// Tells what is told now from what was told by another member, or another time.
    run: u64,
    /// How many signs were made.
    signs: AtomicU64,
}

impl EventBuilder {
    pub(super) fn new(cluster: ClusterId, parts: Vec<SyncPart>) -> Self {
        Self { cluster, source: format!("quorate://{cluster}"), parts, run: host::random(), signs: AtomicU64::new(0) }
    }

    /// The events of a change; one for each part that it is in. `url` is where clients reach a member.
    pub(super) fn change(&self, event: &WatchEvent, url: Option<&str>) -> Vec<Event> {
        let (WatchEvent::Put { record: Record { key, .. }, .. } | WatchEvent::Delete { key, .. }) = event;
        let parts = self.parts.iter().filter_map(|part| {
            let rest = key.strip_prefix(part.from.as_bytes())?;
            Some(Bytes::from([part.into.as_bytes(), rest].concat()))
        });
        parts.map(|told| self.event(event, told, url, "")).collect()
    }

    /// The event of a key that is there, under the name that it has here and in this part.
    pub(super) fn present(&self, record: Record, part: &SyncPart, url: Option<&str>) -> Event {
        let told = [part.into.as_bytes(), &record.key[part.from.len()..]].concat();
        let event = WatchEvent::Put { record, prev: None };
        self.event(&event, told.into(), url, &format!("/{:016x}", self.run))
    }

    fn event(&self, event: &WatchEvent, told: Bytes, url: Option<&str>, run: &str) -> Event {
        let (kind, own, revision) = match event {
            WatchEvent::Put { record, .. } => ("quorate.put", &record.key, record.mod_revision),
            WatchEvent::Delete { key, mod_revision, .. } => ("quorate.delete", key, *mod_revision),
        };
        // Two keys of a revision may be told under one name.
        let names = [&own[..], &[0], &told].concat();
        let id = format!("{}/{revision}/{:016x}{run}", self.cluster, xxh3_64(&names));
        let mut data = event.clone();
        let (WatchEvent::Put { record: Record { key, .. }, .. } | WatchEvent::Delete { key, .. }) = &mut data;
        key.clone_from(&told);
        let json = self.json(&id, kind, Some(&told), None, &data);
        if json.len() <= EVENT_BYTES_MAX {
            return Event { id, key: Some(told), json };
        }
        if let WatchEvent::Put { record, .. } = &mut data {
            record.value = None;
        }
        let path = percent_encode(own, NON_ALPHANUMERIC);
        let link = format!("{}/v1/kv/{path}?revision={revision}", url.unwrap_or_default());
        let json = self.json(&id, kind, Some(&told), Some(&link), &data);
        Event { id, key: Some(told), json }
    }

    pub(super) fn sign(&self, sign: StatusEvent) -> Event {
        let (kind, name, revision, data) = match sign {
            StatusEvent::Snapshot(at) => {
                ("quorate.snapshot", "snapshot", at, serde_json::json!({ "revision": at.get() }))
            }
            StatusEvent::Progress(to) => {
                ("quorate.progress", "progress", to, serde_json::json!({ "revision": to.get() }))
            }
            StatusEvent::Gap(behind, to) => {
                ("quorate.gap", "gap", to, serde_json::json!({ "behind": behind.get(), "revision": to.get() }))
            }
        };
        let number = self.signs.fetch_add(1, Ordering::Relaxed);
        let id = format!("{}/{revision}/{name}/{:016x}-{number}", self.cluster, self.run);
        let json = self.json(&id, kind, None, None, &data);
        Event { id, key: None, json }
    }

    fn json(
        &self,
        id: &str,
        kind: &'static str,
        key: Option<&[u8]>,
        link: Option<&str>,
        data: &impl Serialize,
    ) -> Bytes {
        let form = Form {
            specversion: "1.0",
            id,
            source: &self.source,
            kind,
            subject: key.and_then(|key| std::str::from_utf8(key).ok()),
            datacontenttype: "application/json",
            dataref: link,
            data,
        };
        // It has texts for keys alone, and nothing else that could fail.
        serde_json::to_vec(&form).unwrap_or_default().into()
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn part(from: &str, into: &str) -> SyncPart {
        SyncPart { from: from.to_owned(), into: into.to_owned() }
    }

    fn record(key: &'static str, value: Vec<u8>) -> Record {
        let (key, value) = (key.into(), Some(value.into()));
        Record { key, value, create_revision: 3, mod_revision: 9, version: 2, lease: 0 }
    }

    fn put(key: &'static str, value: impl Into<Vec<u8>>) -> WatchEvent {
        WatchEvent::Put { record: record(key, value.into()), prev: None }
    }

    fn read(event: &Event) -> Value {
        serde_json::from_slice(&event.json).unwrap()
    }

    #[test]
    fn a_change_is_told_as_a_cloud_event_under_its_new_name() {
        let builder = EventBuilder::new(ClusterId::new(7), vec![part("a/", "b/"), part("c/", "c/")]);
        let told = builder.change(&put("a/k", "1"), None);
        assert_eq!(told.len(), 1);
        assert_eq!(told[0].key.as_deref(), Some(&b"b/k"[..]));
        let id = format!("{}/9/{:016x}", ClusterId::new(7), xxh3_64(b"a/k\0b/k"));
        assert_eq!(
            read(&told[0]),
            json!({
                "specversion": "1.0", "id": id, "source": format!("quorate://{}", ClusterId::new(7)), "type": "quorate.put",
                "subject": "b/k", "datacontenttype": "application/json",
                "data": {
                    "type": "put", "key": "b/k", "value": "1", "create_revision": 3, "mod_revision": 9, "version": 2, "lease": 0,
                },
            })
        );
        let gone = WatchEvent::Delete { key: "c/\u{e9}".into(), mod_revision: 10, prev: None };
        let told = read(&builder.change(&gone, None)[0]);
        assert_eq!((&told["type"], &told["subject"]), (&json!("quorate.delete"), &json!("c/\u{e9}")));
        assert_eq!(builder.change(&put("d", "1"), None), []);
    }

    #[test]
    fn who_tells_a_change_again_gives_it_the_same_id_and_a_listing_has_its_own() {
        let builders = [(); 2].map(|()| EventBuilder::new(ClusterId::new(7), vec![part("", "")]));
        let [one, other] = builders.each_ref().map(|builder| builder.change(&put("k", "1"), None));
        assert_eq!(one, other);
        let listed =
            builders.each_ref().map(|builder| builder.present(record("k", b"1".to_vec()), &part("", ""), None).id);
        assert!(listed[0] != listed[1] && !listed.contains(&one[0].id), "{listed:?}");
    }

    #[test]
    fn a_long_value_is_told_by_where_it_is() {
        let builder = EventBuilder::new(ClusterId::new(7), vec![part("a/", "b/")]);
        let told = builder.change(&put("a/k", vec![b'x'; EVENT_BYTES_MAX]), Some("http://n1:7480"));
        let told = read(&told[0]);
        assert_eq!(told["dataref"], json!("http://n1:7480/v1/kv/a%2Fk?revision=9"));
        assert_eq!((&told["data"]["key"], told["data"].get("value")), (&json!("b/k"), None));
    }
}
