//! Converts an encoded response to JSON in parts, without decoding it into a message.
//!
//! The JSON follows the conventions in the module `json`. The input must be as prost writes it: without default values,
//! and with the items of a list next to each other.

use std::io::Write;
use std::sync::LazyLock;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use prost::encoding::{WireType, decode_key, decode_varint};
use prost_reflect::{EnumDescriptor, FieldDescriptor, Kind, MessageDescriptor};
use tokio::sync::OnceCell;
use tonic::Code;

use super::error::Error;
use super::json::POOL;
use crate::host;

/// The most bytes that are converted to base64 in one step. A multiple of three, so that only the last step is padded.
const BASE64_STEP_BYTES: usize = 3 * 1024;

const MALFORMED: Error = Error::fixed(Code::Internal, "quorate: can't encode the response as JSON");

/// The fields of every message. A descriptor is too slow to ask for each field of a large response.
static LAYOUTS: LazyLock<Vec<Layout>> = LazyLock::new(|| {
    let mut messages: Vec<_> = POOL.all_messages().collect();
    messages.sort_by(|a, b| a.full_name().cmp(b.full_name()));
    let layout = |message: &MessageDescriptor| Layout {
        name: message.full_name().to_owned(),
        fields: message.fields().filter_map(|field| Field::new(&field, &messages)).collect(),
    };
    messages.iter().map(layout).collect()
});

/// Builds [`POOL`] and [`LAYOUTS`] on another thread the first time. That takes long, and most nodes never need them.
pub(super) async fn load_descriptors() {
    static LOADED: OnceCell<()> = OnceCell::const_new();
    // If this task fails, they are built on first use.
    LOADED.get_or_init(async || drop(host::blocking(|| LazyLock::force(&LAYOUTS).len()).await)).await;
}

struct Layout {
    name: String,
    fields: Vec<Field>,
}

struct Field {
    number: u32,
    /// The field's name as JSON, with its quotes and the colon.
    name: String,
    kind: FieldKind,
    is_list: bool,
}

enum FieldKind {
    Bool,
    Int64,
    Uint64,
    Uint32,
    Enum(EnumDescriptor),
    String,
    Bytes,
    /// A nested message, with the index of its type in [`LAYOUTS`].
    Message(usize),
}

impl Field {
    /// `None` for a type that no response of the gateway has.
    fn new(field: &FieldDescriptor, messages: &[MessageDescriptor]) -> Option<Self> {
        let kind = match field.kind() {
            _ if field.is_map() || field.is_packed() => return None,
            Kind::Bool => FieldKind::Bool,
            Kind::Int64 => FieldKind::Int64,
            Kind::Uint64 => FieldKind::Uint64,
            Kind::Uint32 => FieldKind::Uint32,
            Kind::Enum(values) => FieldKind::Enum(values),
            Kind::String => FieldKind::String,
            Kind::Bytes => FieldKind::Bytes,
            Kind::Message(inner) => {
                FieldKind::Message(messages.binary_search_by(|other| other.full_name().cmp(inner.full_name())).ok()?)
            }
            _ => return None,
        };
        Some(Self { number: field.number(), name: format!("\"{}\":", field.name()), kind, is_list: field.is_list() })
    }
}

/// The position in a message that is being converted.
#[derive(Clone)]
pub(super) struct JsonWriter {
    message: Bytes,
    offset: usize,
    /// The messages that have begun and not ended, the outermost first.
    open: Vec<OpenMessage>,
    /// The end of the `bytes` field that is being written.
    bytes_end: Option<usize>,
    has_begun: bool,
}

#[derive(Clone, Copy)]
struct OpenMessage {
    layout: &'static Layout,
    end: usize,
    last: Option<&'static Field>,
}

impl JsonWriter {
    pub(super) fn new(descriptor: &MessageDescriptor, message: Bytes) -> Result<Self, Error> {
        let index = LAYOUTS.binary_search_by(|layout| layout.name.as_str().cmp(descriptor.full_name()));
        let root = OpenMessage { layout: &LAYOUTS[index.map_err(|_| MALFORMED)?], end: message.len(), last: None };
        Ok(Self { message, offset: 0, open: vec![root], bytes_end: None, has_begun: false })
    }

    pub(super) fn is_done(&self) -> bool {
        self.open.is_empty()
    }

    /// Appends the next part: at least `bytes` of JSON and little more, or the rest.
    pub(super) fn write(&mut self, json: &mut Vec<u8>, bytes: usize) -> Result<(), Error> {
        let until = json.len() + bytes;
        if !std::mem::replace(&mut self.has_begun, true) {
            json.push(b'{');
        }
        while json.len() < until && !self.is_done() {
            match self.bytes_end {
                Some(end) => self.write_base64(json, end),
                None => self.write_field(json),
            }
            .ok_or(MALFORMED)?;
        }
        Ok(())
    }

    fn write_base64(&mut self, json: &mut Vec<u8>, end: usize) -> Option<()> {
        let step = &self.message[self.offset..end.min(self.offset + BASE64_STEP_BYTES)];
        let start = json.len();
        json.resize(start + step.len().div_ceil(3) * 4, 0);
        STANDARD.encode_slice(step, &mut json[start..]).ok()?;
        self.offset += step.len();
        if self.offset == end {
            json.push(b'"');
            self.bytes_end = None;
        }
        Some(())
    }

    /// Writes a field, the start of one that is a message or bytes, or the end of the innermost message.
    fn write_field(&mut self, json: &mut Vec<u8>) -> Option<()> {
        let open = self.open.last_mut()?;
        let mut rest = &self.message[self.offset..open.end];
        let list_end: &[u8] = if open.last.is_some_and(|last| last.is_list) { b"]" } else { b"" };
        if rest.is_empty() {
            json.extend_from_slice(list_end);
            json.push(b'}');
            return self.open.pop().map(drop);
        }
        let (number, wire_type) = decode_key(&mut rest).ok()?;
        let field = open.layout.fields.iter().find(|field| field.number == number)?;
        match open.last.replace(field) {
            Some(last) if last.number == number && field.is_list => json.push(b','),
            last => {
                json.extend_from_slice(list_end);
                json.extend(last.map(|_| b','));
                json.extend_from_slice(field.name.as_bytes());
                json.extend(field.is_list.then_some(b'['));
            }
        }
        let value = decode_varint(&mut rest).ok()?;
        self.offset = open.end - rest.len();
        let content = || rest.get(..usize::try_from(value).ok()?);
        match (&field.kind, wire_type) {
            (FieldKind::Bool, WireType::Varint) => write!(json, "{}", value != 0).ok()?,
            (FieldKind::Int64, WireType::Varint) => write!(json, "\"{}\"", value.cast_signed()).ok()?,
            (FieldKind::Uint64, WireType::Varint) => write!(json, "\"{value}\"").ok()?,
            (FieldKind::Uint32, WireType::Varint) => write!(json, "{value}").ok()?,
            (FieldKind::Enum(values), WireType::Varint) => match values.get_value(value as i32) {
                Some(known) => write!(json, "\"{}\"", known.name()).ok()?,
                None => write!(json, "{}", value as i32).ok()?,
            },
            (FieldKind::String, WireType::LengthDelimited) => {
                serde_json::to_writer(json, std::str::from_utf8(content()?).ok()?).ok()?;
                self.offset += content()?.len();
            }
            (FieldKind::Bytes, WireType::LengthDelimited) => {
                json.push(b'"');
                self.bytes_end = Some(self.offset + content()?.len());
            }
            (FieldKind::Message(index), WireType::LengthDelimited) => {
                json.push(b'{');
                self.open.push(OpenMessage {
                    layout: &LAYOUTS[*index],
                    end: self.offset + content()?.len(),
                    last: None,
                });
            }
            _ => return None,
        }
        Some(())
    }
}

#[cfg(test)]
mod tests {
    use prost::Message;
    use prost_reflect::{DynamicMessage, Value};

    use super::super::json::{OUTPUT, descriptor};
    use super::super::table;
    use super::*;

    /// A message with every field set, and with three items in each list. Of a `oneof`, `variant` chooses the field.
    fn sample(descriptor: &MessageDescriptor, variant: usize, depth: usize) -> DynamicMessage {
        let mut message = DynamicMessage::new(descriptor.clone());
        for field in descriptor.fields().filter(|_| depth > 0) {
            let value = |item: usize| match field.kind() {
                Kind::Bool => Value::Bool(true),
                Kind::Int64 => Value::I64(i64::MIN + 1),
                Kind::Uint64 => Value::U64(u64::MAX),
                Kind::Uint32 => Value::U32(u32::MAX),
                Kind::Enum(_) => Value::EnumNumber([1, -7][item % 2]),
                Kind::String => Value::String("\"grüße\"\n".repeat(item)),
                Kind::Bytes => Value::Bytes(vec![0xfb; [0, 1, 2 * BASE64_STEP_BYTES + 2, 3][item % 4]].into()),
                Kind::Message(inner) => Value::Message(sample(&inner, item, depth - 1)),
                other => panic!("{} has the type {other:?}", field.full_name()),
            };
            let is_chosen = field.containing_oneof().is_none_or(|oneof| {
                oneof.fields().nth(variant % oneof.fields().len()).is_some_and(|chosen| chosen == field)
            });
            let items = || Value::List((variant..variant + 3).map(value).collect());
            if is_chosen {
                message.set_field(&field, if field.is_list() { items() } else { value(variant) });
            }
        }
        message
    }

    #[test]
    fn streamed_gateway_json_equals_the_protobuf_librarys_json_for_any_chunk_size() {
        for method in table::all().iter().filter(|method| !method.gateway.is_empty()) {
            let output = descriptor(method.path).unwrap().output();
            for (variant, depth) in [(0, 0), (0, 5), (1, 5), (2, 5), (3, 5)] {
                let message = sample(&output, variant, depth);
                let mut expected = Vec::new();
                message.serialize_with_options(&mut serde_json::Serializer::new(&mut expected), &OUTPUT).unwrap();
                let mut writer = JsonWriter::new(&output, message.encode_to_vec().into()).unwrap();
                let mut json = Vec::new();
                let part = 1 + variant * 100;
                while !writer.is_done() {
                    let before = json.len();
                    writer.write(&mut json, part).unwrap();
                    assert!(json.len() - before <= part + 2 * BASE64_STEP_BYTES);
                }
                assert_eq!(String::from_utf8(json), String::from_utf8(expected), "{}", method.path);
            }
        }
    }
}
