//! Converts requests between JSON and protocol buffers, as etcd's gateway does. Responses are in `json_writer`.
//!
//! Fields have their names from the `.proto` files, 64-bit integers are strings, bytes are base64, and default values
//! are left out. Unknown fields of a request are ignored. Unknown enum values are rejected.

use std::sync::LazyLock;

use bytes::Bytes;
use prost::Message;
use prost_reflect::{DescriptorPool, DynamicMessage, Kind, MessageDescriptor, MethodDescriptor, SerializeOptions};
use serde_json::Value;
use tonic::Code;

use super::error::Error;
use super::framing::too_large;
use crate::etcd_proto::DESCRIPTORS;

pub(super) const OUTPUT: SerializeOptions = SerializeOptions::new().use_proto_field_name(true);

/// The most objects, arrays and list items of a request. Parsed, each takes far more memory than its text.
const VALUES_MAX: usize = 100_000;

/// The fields that the audit log leaves out.
const SECRETS: [&str; 2] = ["password", "hashedPassword"];

/// The descriptors of all services that are served.
pub(super) static POOL: LazyLock<DescriptorPool> = LazyLock::new(|| {
    let mut pool = DescriptorPool::new();
    for set in [
        DESCRIPTORS,
        tonic_health::pb::FILE_DESCRIPTOR_SET,
        tonic_reflection::pb::v1::FILE_DESCRIPTOR_SET,
        tonic_reflection::pb::v1alpha::FILE_DESCRIPTOR_SET,
    ] {
        if let Err(error) = pool.decode_file_descriptor_set(set) {
            tracing::error!(%error, "the built-in protobuf descriptors are invalid");
        }
    }
    pool
});

/// The descriptor of the method with this gRPC path.
pub(super) fn descriptor(path: &str) -> Result<MethodDescriptor, Error> {
    let find = |(service, name)| POOL.get_service_by_name(service)?.methods().find(|method| method.name() == name);
    let found = path.trim_start_matches('/').split_once('/').and_then(find);
    found.ok_or_else(|| Error::new(Code::Internal, format!("quorate: the method {path} has no descriptor")))
}

/// Encodes a request that was sent as JSON.
pub(super) fn to_protobuf(descriptor: &MessageDescriptor, json: &[u8], bytes_max: usize) -> Result<Bytes, Error> {
    let invalid = |error: serde_json::Error| Error::new(Code::InvalidArgument, format!("{:.256}", error.to_string()));
    let mut value = serde_json::from_slice(json).map_err(invalid)?;
    // The lenient mode of the library would also ignore an unknown enum value, and so change a comparison.
    normalize(descriptor, &mut value);
    let encoded = DynamicMessage::deserialize(descriptor.clone(), value).map_err(invalid)?.encode_to_vec();
    if encoded.len() > bytes_max {
        return Err(too_large(encoded.len(), bytes_max));
    }
    Ok(encoded.into())
}

/// Removes what etcd ignores: unknown fields, nulls, and line breaks in base64, which `base64` and many libraries add.
fn normalize(descriptor: &MessageDescriptor, value: &mut Value) {
    match value {
        Value::Array(items) => items.iter_mut().for_each(|item| normalize(descriptor, item)),
        Value::Object(fields) => fields.retain(|name, value| {
            let field = descriptor.get_field_by_name(name).or_else(|| descriptor.get_field_by_json_name(name));
            match (field.as_ref().map(|field| field.kind()), &mut *value) {
                (Some(Kind::Message(inner)), value) => normalize(&inner, value),
                (Some(Kind::Bytes), Value::String(text)) if text.contains('\n') => {
                    text.retain(|symbol| !matches!(symbol, '\r' | '\n'));
                }
                _ => {}
            }
            field.is_some() && !value.is_null()
        }),
        _ => {}
    }
}

/// The request of a method for the audit log, without passwords.
pub(super) fn without_secrets(path: &str, request: Bytes) -> Option<Value> {
    let message = DynamicMessage::decode(descriptor(path).ok()?.input(), request).ok()?;
    let mut value = message.serialize_with_options(serde_json::value::Serializer, &OUTPUT).ok()?;
    value.as_object_mut()?.retain(|name, _| !SECRETS.contains(&name.as_str()));
    Some(value)
}

/// Finds the end of a JSON object that arrives in parts. It does not validate the object.
#[derive(Default)]
pub(super) struct JsonScanner {
    depth: usize,
    values: usize,
    in_string: bool,
    is_escaped: bool,
}

impl JsonScanner {
    /// Scans the next part. Returns how many of its bytes belong to the object, if the object ends there.
    pub(super) fn find_end(&mut self, part: &[u8]) -> Result<Option<usize>, Error> {
        for (index, &byte) in part.iter().enumerate() {
            match byte {
                _ if self.is_escaped => self.is_escaped = false,
                b'\\' if self.in_string => self.is_escaped = true,
                _ if self.in_string => self.in_string = byte != b'"',
                _ if self.depth == 0 && byte != b'{' => {
                    return Err(Error::fixed(Code::InvalidArgument, "quorate: a request must be a JSON object"));
                }
                b'{' | b'[' | b',' if self.values == VALUES_MAX => return Err(Error::REQUEST_TOO_LARGE),
                b'{' | b'[' => {
                    self.depth += 1;
                    self.values += 1;
                }
                b',' => self.values += 1,
                b'"' => self.in_string = true,
                b'}' | b']' if self.depth == 1 => return Ok(Some(index + 1)),
                b'}' | b']' => self.depth -= 1,
                _ => {}
            }
        }
        Ok(None)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_end_of_an_object_is_found_wherever_the_text_is_split() {
        let object = br#"{"a":["}\"\\",{"b":"]"}]}"#;
        let text = [&object[..], b" {"].concat();
        for split in 0..object.len() {
            let mut scanner = JsonScanner::default();
            assert_eq!(scanner.find_end(&text[..split]), Ok(None));
            assert_eq!(scanner.find_end(&text[split..]), Ok(Some(object.len() - split)));
        }
    }

    #[test]
    fn fuzzed_json_is_converted_or_rejected() {
        let input = descriptor("/etcdserverpb.KV/Txn").unwrap().input();
        let txn = r#"{"compare":[{"target":"MOD","key":"YQ==","mod_revision":"5"}],"success":[{"requestPut":{}}]}"#;
        crate::test_support::fuzz::run([txn], |bytes| {
            JsonScanner::default().find_end(bytes).is_ok() && to_protobuf(&input, bytes, 2 * 1024 * 1024).is_ok()
        });
    }
}
