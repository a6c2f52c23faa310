//! Writes changes as watch messages, one message per revision.
//!
//! The size of the output is known before it is allocated. A message that would exceed what clients accept uses base64
//! where that is shorter, and then omits previous values, marking each with `prev_missing`. No change is ever omitted.

use super::Form;
use crate::node::{ChangeBatch, ChangeFormat, EncodedChanges, FormatSlot, KeyChange};
use crate::state::{self, Change};
use crate::wire::size::{CLIENT_BYTES_MAX, Encoding};
use crate::wire::{Encoded, Record, WatchEvent};

/// The most bytes of a message beside its events.
const MESSAGE_OVERHEAD_BYTES: usize = 128;

/// The most bytes of a delete event beside its key.
const DELETE_OVERHEAD_BYTES: usize = 96;

const PREV_MISSING: &[u8] = b",\"prev_missing\":true";

/// The options of a watch that its messages depend on.
#[derive(Clone, Copy)]
pub(super) struct JsonFormat {
    pub(super) form: Form,
    pub(super) keys_only: bool,
}

impl ChangeFormat for JsonFormat {
    fn slot(self) -> FormatSlot {
        match (self.form, self.keys_only) {
            (Form::Lines, false) => FormatSlot::Lines,
            (Form::Lines, true) => FormatSlot::LinesOfKeys,
            (Form::Events, false) => FormatSlot::Events,
            (Form::Events, true) => FormatSlot::EventsOfKeys,
        }
    }

    fn size(self, batch: &ChangeBatch) -> usize {
        Messages::new(batch, self.keys_only).bytes
    }

    fn encode(self, batch: &ChangeBatch, _: usize) -> Result<EncodedChanges, String> {
        let mut written = Messages::new(batch, self.keys_only).write(self.form).map_err(|error| error.to_string())?;
        written.shrink_to_fit();
        Ok(EncodedChanges { bytes: written.into(), parts: Vec::new() })
    }
}

/// Changes, and how each revision of them is written.
struct Messages<'a> {
    batch: &'a ChangeBatch,
    layouts: Vec<Layout>,
    /// The positions of the changes whose previous value does not fit, in ascending order.
    omitted: Vec<usize>,
    /// The most bytes that [`Self::write`] returns.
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

fn event_len(change: &KeyChange, encoding: Encoding, keys_only: bool) -> usize {
    let key: &[u8] = change.record.key.as_bytes();
    if keys_only {
        return encoding.record_len(key, &[]);
    }
    match &change.record.change {
        Change::Put { value, .. } => encoding.record_len(key, value),
        Change::Delete => DELETE_OVERHEAD_BYTES + encoding.len_of(key),
    }
}

fn previous_len(previous: Option<&state::Record>, encoding: Encoding) -> usize {
    previous.map_or(0, |record| encoding.record_len(record.key.as_bytes(), &record.value))
}

impl<'a> Messages<'a> {
    /// Chooses the encoding of each revision's message, and computes the size of the output.
    fn new(batch: &'a ChangeBatch, keys_only: bool) -> Self {
        let changes: Vec<_> = batch.iter().collect();
        let mut layouts = Vec::new();
        let mut omitted = Vec::new();
        let mut bytes = 0;
        let mut first = 0;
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
        Self { batch, layouts, omitted, bytes, keys_only }
    }

    fn write(&self, form: Form) -> serde_json::Result<Vec<u8>> {
        let mut out = Vec::with_capacity(self.bytes);
        let mut changes = self.batch.iter().enumerate();
        for &Layout { revision, events, encoding } in &self.layouts {
            form.begin("changes", revision, &mut out);
            out.extend_from_slice(format!("{{\"event\":\"changes\",\"revision\":{revision},\"events\":[").as_bytes());
            for (at, (change, previous)) in changes.by_ref().take(events) {
                let mut event = WatchEvent::from_state(&change.record);
                if let (true, WatchEvent::Put { record, .. }) = (self.keys_only, &mut event) {
                    record.value = None;
                }
                serde_json::to_writer(&mut out, &Encoded(&event, encoding))?;
                // The previous value goes before the closing brace.
                out.pop();
                if self.batch.is_previous_missing(at) || self.omitted.binary_search(&at).is_ok() {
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
