//! Encodes changes as Watch responses. Each event is encoded once, and copied for every other watcher.
//!
//! A response holds whole revisions. Only a watch that asks for fragments gets a large revision in several responses.

use bytes::Bytes;
use prost::Message;

use crate::etcd_proto::etcdserverpb::{ResponseHeader, WatchResponse};
use crate::etcd_proto::mvccpb::event::EventType;
use crate::etcd_proto::mvccpb::{Event, KeyValue};
use crate::node::ChangeBatch;
use crate::service::{Service, ServiceError};
use crate::state::{Change, Record, RecordMeta, VersionedRecord};

/// The most bytes of a response with several revisions, and of a fragment with several events: etcd's limit for a request.
const RESPONSE_BYTES_MAX: usize = 1_536 * 1024;

/// The most bytes of an event beside keys and values, and of a response beside its events.
const OVERHEAD_BYTES: usize = 128;

/// More than this is encoded on a blocking thread.
const INLINE_BYTES_MAX: usize = 2 * 1024 * 1024;

/// The field `events` of a `WatchResponse`.
const EVENTS_TAG: u32 = 11;

/// Changes for one watch.
pub(super) struct Events {
    /// With the revision up to which the watch has all changes after these.
    pub(super) header: ResponseHeader,
    pub(super) id: i64,
    pub(super) batches: Vec<ChangeBatch>,
    pub(super) may_fragment: bool,
}

/// One change of [`Events`].
struct Item<'a> {
    batch: &'a ChangeBatch,
    at: usize,
    revision: i64,
    /// An upper bound.
    bytes: usize,
}

fn key_value(key: &Bytes, value: Bytes, meta: RecordMeta) -> KeyValue {
    KeyValue {
        key: key.clone(),
        create_revision: meta.create_revision.get().cast_signed(),
        mod_revision: meta.mod_revision.get().cast_signed(),
        version: meta.version.cast_signed(),
        value,
        lease: meta.lease.signed(),
    }
}

/// Appends an event as a field of a response.
fn encode_event(change: &VersionedRecord, previous: Option<&Record>, out: &mut Vec<u8>) {
    let (kind, value) = match &change.change {
        Change::Put { value, .. } => (EventType::Put, value.clone()),
        Change::Delete => (EventType::Delete, Bytes::new()),
    };
    let meta = change.meta().unwrap_or(RecordMeta { mod_revision: change.revision, ..RecordMeta::default() });
    let event = Event {
        r#type: kind.into(),
        kv: Some(key_value(change.key.as_bytes(), value, meta)),
        prev_kv: previous.map(|record| key_value(record.key.as_bytes(), record.value.clone(), record.meta)),
    };
    prost::encoding::message::encode(EVENTS_TAG, &event, out);
}

impl Events {
    /// The responses. Waits until the node has memory for them.
    pub(super) async fn encode(self, service: &Service) -> Result<Vec<Bytes>, ServiceError> {
        let bytes = OVERHEAD_BYTES + self.items().map(|item| item.bytes).sum::<usize>();
        // Reserved first: each client that does not read holds its own copy.
        let memory = service.admission().reserve_stream_part(bytes).await;
        let (written, ends) = if bytes > INLINE_BYTES_MAX {
            Box::pin(service.scan(None, move || Ok::<_, ServiceError>(self.write(bytes)))).await?
        } else {
            self.write(bytes)
        };
        let (written, mut start) = (memory.answer(written), 0);
        Ok(ends.into_iter().map(|end| written.slice(std::mem::replace(&mut start, end)..end)).collect())
    }

    fn items(&self) -> impl Iterator<Item = Item<'_>> {
        self.batches.iter().flat_map(|batch| {
            batch.iter().enumerate().map(move |(at, (change, previous))| {
                let previous = previous.map_or(0, |record| record.key.as_bytes().len() + record.value.len());
                let bytes = OVERHEAD_BYTES + change.record.payload_len() + previous;
                Item { batch, at, revision: change.record.revision.get().cast_signed(), bytes }
            })
        })
    }

    /// All responses in a row, and where each ends.
    fn write(&self, capacity: usize) -> (Vec<u8>, Vec<usize>) {
        let items: Vec<Item<'_>> = self.items().collect();
        let (mut out, mut ends, mut rest) = (Vec::with_capacity(capacity), Vec::new(), &items[..]);
        while !rest.is_empty() {
            let response;
            (response, rest) = rest.split_at(self.next_len(rest));
            let last = response[response.len() - 1].revision;
            let fragment = rest.first().is_some_and(|next| next.revision == last);
            // Some clients resume after the revision in the header.
            let revision = if rest.is_empty() { self.header.revision } else { last };
            let header = Some(ResponseHeader { revision, ..self.header });
            WatchResponse { header, watch_id: self.id, fragment, ..WatchResponse::default() }.encode_raw(&mut out);
            for item in response {
                item.batch.write_encoded(item.at, &mut out, encode_event);
            }
            ends.push(out.len());
        }
        (out, ends)
    }

    /// How many of these changes go into the next response; at least one.
    fn next_len(&self, items: &[Item<'_>]) -> usize {
        let mut bytes = OVERHEAD_BYTES;
        let fitting = items.iter().take_while(|item| {
            bytes += item.bytes;
            bytes <= RESPONSE_BYTES_MAX
        });
        let fitting = fitting.count();
        let Some(excess) = items.get(fitting) else { return fitting };
        match items.partition_point(|item| item.revision < excess.revision) {
            0 if self.may_fragment => fitting.max(1),
            0 => items.partition_point(|item| item.revision <= excess.revision),
            whole_revisions => whole_revisions,
        }
    }
}
