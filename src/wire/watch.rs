//! The messages of `/v1/watch`, which are the same in `text/event-stream` and `application/x-ndjson`.

use bytes::Bytes;
use serde::ser::{Serialize, SerializeStruct, Serializer};
use serde::{Deserialize, Serialize as DeriveSerialize};
use utoipa::ToSchema;

use super::bytestring::{self, Encoded, KEY, VALUE};
use super::kv::schema_of;
use super::size::Encoding;
use super::{Invalid, LockReply, Record};

/// A message of a watch.
#[derive(Debug, Clone, PartialEq, Eq, DeriveSerialize, Deserialize, ToSchema)]
#[serde(tag = "event", rename_all = "snake_case")]
pub enum WatchMessage {
    /// All changes of one revision to the watched keys.
    Changes {
        /// The revision.
        revision: u64,
        /// The changes, in the order of their keys.
        events: Vec<WatchEvent>,
    },
    /// All changes up to this revision were delivered. Sent first, and then periodically.
    Progress {
        /// The revision up to which all changes were delivered.
        revision: u64,
        /// The name of the leader; `null` while none is known, in which case no new changes can arrive.
        leader: Option<String>,
        /// When the message was created, in milliseconds since the Unix epoch.
        at_unix_ms: u64,
    },
    /// The leader of an election, sent whenever it changes; only in a watch on an election.
    Leader {
        /// The revision at which the leader was read.
        revision: u64,
        /// The election's leader; `null` if there is none.
        leader: Option<LockReply>,
    },
    /// The next changes have been compacted. This is the last message: list the keys again, and watch from there.
    Compacted {
        /// The revision up to which the history is compacted.
        revision: u64,
    },
    /// The node ends the watch. This is the last message: resume after this revision on any other node.
    End {
        /// The revision up to which all changes were delivered.
        revision: u64,
        /// Why the watch ended.
        reason: String,
    },
}

/// A change of a key.
///
/// If the previous value was requested and could not be delivered, `prev` is a placeholder without a value, with all numbers 0.
/// [`Self::prev`] and [`Self::is_prev_missing`] distinguish the cases.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(try_from = "WatchEventFields")]
pub enum WatchEvent {
    /// The key was created or updated.
    Put {
        /// The new record.
        record: Record,
        /// The previous record, if it was requested and the key existed.
        prev: Option<Record>,
    },
    /// The key was deleted.
    Delete {
        /// The key.
        key: Bytes,
        /// The revision that deleted it.
        mod_revision: u64,
        /// The previous record, if it was requested.
        prev: Option<Record>,
    },
}

/// A change of a key.
#[derive(Deserialize, ToSchema)]
struct WatchEventFields {
    /// `put` or `delete`.
    #[serde(rename = "type")]
    kind: String,
    /// The key, where it is UTF-8.
    key: Option<String>,
    /// The key in base64, where it is not UTF-8.
    key_base64: Option<String>,
    /// Its new value, where that is UTF-8.
    value: Option<String>,
    /// Its new value in base64, where that is not UTF-8.
    value_base64: Option<String>,
    /// The revision that created the key; only for a put.
    create_revision: Option<u64>,
    /// The revision of this change.
    mod_revision: u64,
    /// How many revisions have written the key since it was created; only for a put.
    version: Option<u64>,
    /// The lease it is attached to, 0 for none; only for a put.
    lease: Option<u64>,
    /// The previous record, if it was requested and the key existed.
    prev: Option<Record>,
    /// `true` if `prev` was requested and could not be delivered: it was compacted, or did not fit in the message. Otherwise absent.
    prev_missing: Option<bool>,
}

schema_of!(WatchEvent, WatchEventFields, "WatchEvent");

impl TryFrom<WatchEventFields> for WatchEvent {
    type Error = String;

    fn try_from(raw: WatchEventFields) -> Result<Self, String> {
        let key = bytestring::need(KEY, raw.key, raw.key_base64)?;
        let mod_revision = raw.mod_revision;
        let prev = raw.prev;
        let event = match raw.kind.as_str() {
            "put" => {
                let value = Some(bytestring::need(VALUE, raw.value, raw.value_base64)?);
                let number = |name: &str, number: Option<u64>| number.ok_or_else(|| format!("`{name}` is missing"));
                let create_revision = number("create_revision", raw.create_revision)?;
                let version = number("version", raw.version)?;
                let lease = number("lease", raw.lease)?;
                Self::Put { record: Record { key, value, create_revision, mod_revision, version, lease }, prev }
            }
            "delete" => Self::Delete { key, mod_revision, prev },
            other => return Err(format!("`type` is {other:?}; put and delete are known")),
        };
        Ok(if raw.prev_missing == Some(true) { event.with_prev_missing() } else { event })
    }
}

impl Serialize for WatchEvent {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        Encoded(self, Encoding::Text).serialize(to)
    }
}

impl Serialize for Encoded<'_, WatchEvent> {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        let Self(event, encoding) = *self;
        let mut out = to.serialize_struct("WatchEvent", 8)?;
        match event {
            WatchEvent::Put { record, .. } => {
                out.serialize_field("type", "put")?;
                record.put(&mut out, encoding)?;
            }
            WatchEvent::Delete { key, mod_revision, .. } => {
                out.serialize_field("type", "delete")?;
                bytestring::put_as(&mut out, KEY, key, encoding)?;
                out.serialize_field("mod_revision", mod_revision)?;
            }
        }
        if let Some(prev) = event.prev() {
            out.serialize_field("prev", &Encoded(prev, encoding))?;
        }
        if event.is_prev_missing() {
            out.serialize_field("prev_missing", &true)?;
        }
        out.end()
    }
}

impl WatchEvent {
    /// The record before the change, if it was requested, existed and was delivered.
    #[must_use]
    pub fn prev(&self) -> Option<&Record> {
        let (Self::Put { prev, .. } | Self::Delete { prev, .. }) = self;
        prev.as_ref().filter(|_| !self.is_prev_missing())
    }

    /// Whether the previous value was requested and could not be delivered: it was compacted, or did not fit in the message.
    #[must_use]
    pub fn is_prev_missing(&self) -> bool {
        let (Self::Put { prev, .. } | Self::Delete { prev, .. }) = self;
        prev.as_ref().is_some_and(|prev| prev.value.is_none() && prev.mod_revision == 0)
    }

    pub(crate) fn with_prev_missing(mut self) -> Self {
        let (Self::Put { record: Record { key, .. }, prev } | Self::Delete { key, prev, .. }) = &mut self;
        *prev =
            Some(Record { key: key.clone(), value: None, create_revision: 0, mod_revision: 0, version: 0, lease: 0 });
        self
    }
}

impl WatchMessage {
    /// Reads a message.
    ///
    /// # Errors
    /// [`Invalid`] if the message is malformed or of an unknown kind.
    pub fn from_json(text: &[u8]) -> Result<Self, Invalid> {
        serde_json::from_slice(text).map_err(|error| Invalid::request(format!("invalid watch message: {error}")))
    }

    /// The `event` name of the message in server-sent events.
    pub(crate) fn name(&self) -> &'static str {
        match self {
            Self::Changes { .. } => "changes",
            Self::Progress { .. } => "progress",
            Self::Leader { .. } => "leader",
            Self::Compacted { .. } => "compacted",
            Self::End { .. } => "end",
        }
    }

    /// Whether this message ends the watch.
    pub(crate) fn is_last(&self) -> bool {
        matches!(self, Self::Compacted { .. } | Self::End { .. })
    }

    /// The revision up to which all changes are delivered after this message.
    #[must_use]
    pub fn revision(&self) -> u64 {
        match self {
            Self::Changes { revision, .. }
            | Self::Progress { revision, .. }
            | Self::Leader { revision, .. }
            | Self::Compacted { revision }
            | Self::End { revision, .. } => *revision,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_have_the_documented_json_and_round_trip() {
        let record = |value: &'static [u8], mod_revision| Record {
            key: "a".into(),
            value: Some(Bytes::from_static(value)),
            create_revision: 3,
            mod_revision,
            version: 2,
            lease: 0,
        };
        let put = WatchEvent::Put { record: record(b"\xFF", 9), prev: Some(record(b"1", 3)) };
        let delete = WatchEvent::Delete { key: "b".into(), mod_revision: 9, prev: None };
        let changes = WatchMessage::Changes { revision: 9, events: vec![put, delete] };
        let text = serde_json::to_string(&changes).unwrap();
        let expected = concat!(
            r#"{"event":"changes","revision":9,"events":[{"type":"put","key":"a","value_base64":"/w==","create_revision":3,"#,
            r#""mod_revision":9,"version":2,"lease":0,"prev":{"key":"a","value":"1","create_revision":3,"mod_revision":3,"#,
            r#""version":2,"lease":0}},{"type":"delete","key":"b","mod_revision":9}]}"#
        );
        assert_eq!(text, expected);
        let end = WatchMessage::End { revision: 9, reason: "why".into() };
        let progress = WatchMessage::Progress { revision: 9, leader: None, at_unix_ms: 1 };
        for message in [changes, end, progress, WatchMessage::Compacted { revision: 9 }] {
            let text = serde_json::to_vec(&message).unwrap();
            assert_eq!(WatchMessage::from_json(&text), Ok(message));
        }
        for bad in [
            r#"{"event":"other","revision":9}"#,
            r#"{"event":"changes","revision":9,"events":[{"type":"x","key":"a"}]}"#,
        ] {
            assert!(WatchMessage::from_json(bad.as_bytes()).is_err());
        }
    }
}
