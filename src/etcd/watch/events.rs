//! Encodes changes as Watch responses. The events are encoded once, and copied for each watch that shares them.
//!
//! A response holds whole revisions. Only a watch that asks for fragments gets a large revision in several responses.

use std::sync::Arc;

use bytes::Bytes;
use prost::Message;

use crate::etcd::kv::key_value;
use crate::etcd_proto::etcdserverpb::{ResponseHeader, WatchResponse};
use crate::etcd_proto::mvccpb::Event;
use crate::etcd_proto::mvccpb::event::EventType;
use crate::node::{ChangeBatch, ChangeFormat, EncodedChanges, EncodedPart, FormatSlot};
use crate::service::ServiceError;
use crate::state::{Change, Record, RecordMeta, VersionedRecord};
use crate::types::Revision;

/// The most bytes of a response with several revisions, and of a fragment with several events: etcd's limit for a
/// request.
const RESPONSE_BYTES_MAX: usize = 1_536 * 1024;

/// The most bytes of a response beside its events.
const OVERHEAD_BYTES: usize = 128;

/// The most bytes of events in a response of `RESPONSE_BYTES_MAX`.
const EVENTS_BYTES_MAX: usize = RESPONSE_BYTES_MAX - OVERHEAD_BYTES;

/// Other tasks run after each slice of this size that is copied.
const SLICE_BYTES: usize = 512 * 1024;

/// The field `events` of a `WatchResponse`.
const EVENTS_TAG: u32 = 11;

/// Changes for one watch.
pub(super) struct Events {
    /// Its revision is the one up to which the watch is complete once these batches are sent.
    pub(super) header: ResponseHeader,
    /// No header has a lower revision. With `--etcd-watch-store-revision`, the store's revision when catch-up began.
    pub(super) revision_min: i64,
    pub(super) id: i64,
    pub(super) batches: Vec<ChangeBatch>,
    pub(super) may_fragment: bool,
}

/// The events of a batch as fields of a response.
#[derive(Clone, Copy)]
struct Protobuf;

/// The events of one response.
struct Response<'a> {
    events: Vec<&'a [u8]>,
    bytes: usize,
    last: EncodedPart,
}

fn event(change: &VersionedRecord, previous: Option<&Record>) -> Event {
    let (kind, value) = match &change.change {
        Change::Put { value, .. } => (EventType::Put, value.clone()),
        Change::Delete => (EventType::Delete, Bytes::new()),
    };
    let meta = change.meta().unwrap_or(RecordMeta { mod_revision: change.revision, ..RecordMeta::default() });
    Event {
        r#type: kind.into(),
        kv: Some(key_value(Record { key: change.key.clone(), value, meta })),
        prev_kv: previous.cloned().map(key_value),
    }
}

impl ChangeFormat for Protobuf {
    fn slot(self) -> FormatSlot {
        FormatSlot::Protobuf
    }

    fn size(self, batch: &ChangeBatch) -> usize {
        let events = batch.iter().map(|(change, previous)| event(&change.record, previous));
        events.map(|event| prost::encoding::message::encoded_len(EVENTS_TAG, &event)).sum()
    }

    fn encode(self, batch: &ChangeBatch, size: usize) -> Result<EncodedChanges, String> {
        let mut out = Vec::with_capacity(size);
        let mut ends = Vec::new();
        // A batch has each revision in key order.
        let mut changes: Vec<_> = batch.iter().collect();
        changes.sort_by_key(|(change, _)| (change.record.revision, change.record.sub));
        for (change, previous) in changes {
            prost::encoding::message::encode(EVENTS_TAG, &event(&change.record, previous), &mut out);
            ends.push((out.len(), change.record.revision));
        }
        Ok(EncodedChanges { bytes: out.into(), parts: parts(&ends) })
    }
}

/// Cuts events into parts that fit into a response: whole revisions, or fragments of one. Takes each event's end and
/// revision.
fn parts(mut events: &[(usize, Revision)]) -> Vec<EncodedPart> {
    let mut parts: Vec<EncodedPart> = Vec::new();
    while let Some((_, first)) = events.first() {
        let (start, is_continued) = parts.last().map_or((0, false), |last| (last.end, last.is_fragment));
        let fitting = events.partition_point(|(end, _)| end - start <= EVENTS_BYTES_MAX);
        let of_first = events.partition_point(|(_, revision)| revision == first);
        let count = match events.get(fitting) {
            _ if is_continued || fitting < of_first => fitting.clamp(1, of_first),
            Some((_, excess)) => events.partition_point(|(_, revision)| revision < excess),
            None => fitting,
        };
        let (end, revision) = events[count - 1];
        parts.push(EncodedPart { end, revision, is_fragment: count < of_first });
        events = &events[count..];
    }
    parts
}

/// Joins parts into as few responses as the limit allows.
fn responses<'a>(batches: impl Iterator<Item = &'a EncodedChanges>, may_fragment: bool) -> Vec<Response<'a>> {
    let mut responses: Vec<Response<'a>> = Vec::new();
    for batch in batches {
        let mut start = 0;
        for part in &batch.parts {
            let events = &batch.bytes[std::mem::replace(&mut start, part.end)..part.end];
            let joins = |response: &&mut Response<'_>| match response.last.is_fragment {
                true => !may_fragment,
                false => !part.is_fragment && response.bytes + events.len() <= EVENTS_BYTES_MAX,
            };
            if let Some(response) = responses.last_mut().filter(joins) {
                response.events.push(events);
                response.bytes += events.len();
                response.last = *part;
            } else {
                responses.push(Response { events: vec![events], bytes: events.len(), last: *part });
            }
        }
    }
    responses
}

impl Events {
    /// The most bytes that [`Self::encode`] returns.
    pub(super) async fn size(&self) -> Result<usize, ServiceError> {
        let mut total = 0;
        for batch in &self.batches {
            let bytes = batch.encoded_size(Protobuf).await?;
            total += bytes + OVERHEAD_BYTES * (1 + 3 * bytes / EVENTS_BYTES_MAX);
        }
        Ok(total)
    }

    /// Returns the encoded responses in one buffer, and the end offset of each.
    pub(super) async fn encode(self) -> Result<(Vec<u8>, Vec<usize>), ServiceError> {
        let mut encoded = Vec::with_capacity(self.batches.len());
        for batch in self.batches {
            encoded.push(batch.encode(Protobuf).await?);
        }
        let responses = responses(encoded.iter().map(Arc::as_ref), self.may_fragment);
        let mut out = Vec::with_capacity(responses.iter().map(|response| OVERHEAD_BYTES + response.bytes).sum());
        let mut ends = Vec::with_capacity(responses.len());
        let mut yielded_at = 0;
        for Response { events, last, .. } in &responses {
            // Some clients resume after the header's revision, so each response but the last carries the revision of
            // its own last event.
            let is_last = ends.len() + 1 == responses.len();
            let revision = if is_last { self.header.revision } else { last.revision.get().cast_signed() };
            let revision = revision.max(self.revision_min);
            let header = Some(ResponseHeader { revision, ..self.header });
            let fragment = last.is_fragment;
            WatchResponse { header, watch_id: self.id, fragment, ..WatchResponse::default() }.encode_raw(&mut out);
            for events in events {
                for slice in events.chunks(SLICE_BYTES) {
                    if out.len() - yielded_at >= SLICE_BYTES {
                        yielded_at = out.len();
                        tokio::task::yield_now().await;
                    }
                    out.extend_from_slice(slice);
                }
            }
            ends.push(out.len());
        }
        Ok((out, ends))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(100))]
        #[test]
        fn a_response_is_split_only_between_revisions_or_into_requested_fragments(
            revisions in prop::collection::vec(prop::collection::vec(prop_oneof![1..100_usize, 1..2_000_000_usize], 1..4), 1..5),
            may_fragment: bool,
        ) {
            let (mut events, mut end) = (Vec::new(), 0);
            for (revision, sizes) in (1..).zip(revisions) {
                for size in sizes {
                    end += size;
                    events.push((end, Revision::new(revision)));
                }
            }
            let batch = EncodedChanges { bytes: vec![0; end].into(), parts: parts(&events) };
            let responses = responses([&batch].into_iter(), may_fragment);
            prop_assert!(responses.len() <= 1 + 3 * end / EVENTS_BYTES_MAX);
            let (mut rest, mut start) = (&events[..], 0);
            for Response { bytes, last, .. } in responses {
                let own;
                (own, rest) = rest.split_at(rest.partition_point(|(end, _)| *end <= start + bytes));
                start += bytes;
                prop_assert_eq!(own.last(), Some(&(start, last.revision)));
                prop_assert_eq!(last.is_fragment, rest.first().is_some_and(|(_, next)| *next == last.revision));
                prop_assert!(may_fragment || !last.is_fragment);
                let is_indivisible = if may_fragment { own.len() == 1 } else { own[0].1 == last.revision };
                prop_assert!(bytes <= EVENTS_BYTES_MAX || is_indivisible);
            }
            prop_assert!(rest.is_empty());
        }
    }
}
