//! Writes changes as watch messages, one message per revision.
//!
//! The size of the output is known before it is allocated. A message that would exceed what clients accept uses base64
//! where that is shorter, and then omits previous values, marking each with `prev_missing`. No change is ever omitted.

use std::borrow::Cow;

use super::Form;
use crate::node::{ChangeBatch, KeyChange};
use crate::state::{self, Change};
use crate::wire::size::{CLIENT_BYTES_MAX, Encoding, RECORD_OVERHEAD_BYTES};
use crate::wire::{Encoded, Record, WatchEvent};

/// The most bytes of a message beside its events.
const MESSAGE_OVERHEAD_BYTES: usize = 128;

/// The most bytes of a delete event beside its key.
const DELETE_OVERHEAD_BYTES: usize = 96;

const PREV_MISSING: &[u8] = b",\"prev_missing\":true";

/// Changes, and how each revision of them is written.
pub(super) struct Messages {
    found: ChangeBatch,
    layouts: Vec<Layout>,
    /// The positions of the changes whose previous value does not fit, in ascending order.
    omitted: Vec<usize>,
    bytes: usize,
    /// Whether values are left out.
    keys_only: bool,
}

/// How one message is written.
struct Layout {
    revision: u64,
    events: usize,
    encoding: Encoding,
}

/// Whether there is too much to write for the serving thread.
pub(super) fn is_large(found: &ChangeBatch) -> bool {
    found.bytes() + found.iter().count() * RECORD_OVERHEAD_BYTES > 256 * 1024
}

fn event_len(change: &KeyChange, encoding: Encoding, keys_only: bool) -> usize {
    let key: &[u8] = change.record.key.as_bytes();
    if keys_only {
        return encoding.record_len(key, &[]);
    }
    match (change.form.get().filter(|_| encoding == Encoding::Text), &change.record.change) {
        (Some(json), _) => json.len() + PREV_MISSING.len() + 1,
        (None, Change::Put { value, .. }) => encoding.record_len(key, value),
        (None, Change::Delete) => DELETE_OVERHEAD_BYTES + encoding.len_of(key),
    }
}

fn previous_len(previous: Option<&state::Record>, encoding: Encoding) -> usize {
    previous.map_or(0, |record| encoding.record_len(record.key.as_bytes(), &record.value))
}

impl Messages {
    /// Measures the changes.
    pub(super) fn new(found: ChangeBatch, keys_only: bool) -> Self {
        let changes: Vec<_> = found.iter().collect();
        let (mut layouts, mut omitted, mut bytes, mut first) = (Vec::new(), Vec::new(), 0, 0);
        for events in changes.chunk_by(|one, next| one.0.record.revision == next.0.record.revision) {
            let mut encoding = Encoding::Text;
            let mut len = MESSAGE_OVERHEAD_BYTES;
            for (change, previous) in events {
                len += event_len(change, encoding, keys_only) + previous_len(*previous, encoding);
            }
            if len > CLIENT_BYTES_MAX {
                encoding = Encoding::Shortest;
                len = MESSAGE_OVERHEAD_BYTES;
                len += events.iter().map(|(change, _)| event_len(change, encoding, keys_only)).sum::<usize>();
                for (at, (_, previous)) in (first..).zip(events).filter(|(_, (_, previous))| previous.is_some()) {
                    match len + previous_len(*previous, encoding) {
                        longer @ ..=CLIENT_BYTES_MAX => len = longer,
                        _ => omitted.push(at),
                    }
                }
            }
            layouts.push(Layout { revision: events[0].0.record.revision.get(), events: events.len(), encoding });
            bytes += len;
            first += events.len();
        }
        Self { found, layouts, omitted, bytes, keys_only }
    }

    /// The most bytes that [`Self::write`] returns.
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(super) fn write(&self, form: Form) -> serde_json::Result<Vec<u8>> {
        let mut out = Vec::with_capacity(self.bytes);
        let mut changes = self.found.iter().enumerate();
        for &Layout { revision, events, encoding } in &self.layouts {
            form.begin("changes", revision, &mut out);
            out.extend_from_slice(format!("{{\"event\":\"changes\",\"revision\":{revision},\"events\":[").as_bytes());
            for (at, (change, previous)) in changes.by_ref().take(events) {
                let event = if self.keys_only {
                    key_event_json(change, encoding)?.into()
                } else {
                    event_json(change, encoding)?
                };
                // The previous value goes before the closing brace.
                out.extend_from_slice(&event[..event.len() - 1]);
                if self.found.is_previous_missing(at) || self.omitted.binary_search(&at).is_ok() {
                    out.extend_from_slice(PREV_MISSING);
                } else if let Some(previous) = previous {
                    out.extend_from_slice(b",\"prev\":");
                    serde_json::to_writer(&mut out, &Encoded(&Record::from_state(previous.clone(), false), encoding))?;
                }
                out.extend_from_slice(b"},");
            }
            out.pop();
            out.extend_from_slice(b"]}");
            form.end(&mut out);
        }
        Ok(out)
    }
}

/// An event without any value.
fn key_event_json(change: &KeyChange, encoding: Encoding) -> serde_json::Result<Vec<u8>> {
    let mut event = WatchEvent::from_state(&change.record);
    if let WatchEvent::Put { record, .. } = &mut event {
        record.value = None;
    }
    serde_json::to_vec(&Encoded(&event, encoding))
}

/// An event without its previous value. It is encoded once for all watchers, unless it is too large for their cache.
fn event_json(change: &KeyChange, encoding: Encoding) -> serde_json::Result<Cow<'_, [u8]>> {
    if let Some(json) = change.form.get().filter(|_| encoding == Encoding::Text) {
        return Ok(Cow::Borrowed(&json[..]));
    }
    let json = serde_json::to_vec(&Encoded(&WatchEvent::from_state(&change.record), encoding))?;
    if encoding != Encoding::Text || json.len() > change.form_bytes_max() {
        return Ok(Cow::Owned(json));
    }
    Ok(Cow::Borrowed(&change.form.get_or_init(|| json.into_boxed_slice().into())[..]))
}
