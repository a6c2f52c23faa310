//! Upper bounds on the size of keys and values in JSON, where one control character becomes six bytes.

use crate::types::limits::TXN_BYTES_MAX;

/// The largest response or watch message that every released client accepts.
pub(crate) const CLIENT_BYTES_MAX: usize = 64 * 1024 * 1024;

/// The most bytes that one byte takes in a JSON string: `\u0000`.
pub(crate) const ESCAPE_BYTES_MAX: usize = 6;

/// The most bytes of a record or a put event beside its key and value: field names, numbers and punctuation.
pub(crate) const RECORD_OVERHEAD_BYTES: usize = 256;

/// Text stays readable unless base64 saves more than this.
const TEXT_PREFERENCE_BYTES: usize = 64;

/// How a byte string that is valid UTF-8 is written. Any other is always base64.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Encoding {
    /// As a JSON string. A value so large that only etcd's API accepts it is written as with [`Self::Shortest`],
    /// because its escapes could exceed [`CLIENT_BYTES_MAX`].
    Text,
    /// As base64 if escapes would make the JSON string much longer; otherwise as text.
    Shortest,
}

impl Encoding {
    fn requires_text(self, bytes: &[u8]) -> bool {
        self == Self::Text && bytes.len() <= TXN_BYTES_MAX
    }

    /// The bytes as text, unless they are written as base64.
    pub(super) fn text(self, bytes: &[u8]) -> Option<&str> {
        let text = std::str::from_utf8(bytes).ok()?;
        (self.requires_text(bytes) || is_short(bytes, escaped_len(bytes))).then_some(text)
    }

    /// The length of the bytes between their quotes.
    pub(crate) fn len_of(self, bytes: &[u8]) -> usize {
        let escaped = std::str::from_utf8(bytes).is_ok().then(|| escaped_len(bytes));
        escaped.filter(|len| self.requires_text(bytes) || is_short(bytes, *len)).unwrap_or_else(|| base64_len(bytes))
    }

    /// The most bytes that a record with this key and value takes.
    pub(crate) fn record_len(self, key: &[u8], value: &[u8]) -> usize {
        RECORD_OVERHEAD_BYTES + self.len_of(key) + self.len_of(value)
    }
}

fn is_short(bytes: &[u8], escaped_len: usize) -> bool {
    escaped_len <= base64_len(bytes) + TEXT_PREFERENCE_BYTES
}

fn base64_len(bytes: &[u8]) -> usize {
    bytes.len().div_ceil(3) * 4
}

fn escaped_len(text: &[u8]) -> usize {
    let mut len = 0;
    for byte in text {
        len += match *byte {
            b'"' | b'\\' | b'\x08' | b'\x0c' | b'\n' | b'\r' | b'\t' => 2,
            0..0x20 => ESCAPE_BYTES_MAX,
            _ => 1,
        };
    }
    len
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use proptest::prelude::*;

    use super::super::{Encoded, Record, WatchEvent};
    use super::*;

    fn byte_strings() -> impl Strategy<Value = Bytes> {
        let of = |bytes: std::ops::RangeInclusive<u8>| prop::collection::vec(bytes, 0..100).prop_map(Bytes::from);
        prop_oneof![of(0..=0x22), of(0..=0x7F), of(0..=0xFF)]
    }

    proptest! {
        #[test]
        fn an_event_takes_at_most_its_computed_size_and_is_read_back(key in byte_strings(), value in byte_strings()) {
            let most = u64::MAX;
            let record = Record {
                key: key.clone(),
                value: Some(value.clone()),
                create_revision: most,
                mod_revision: most,
                version: most,
                lease: i64::MIN.cast_unsigned(),
            };
            let event = WatchEvent::Put { record, prev: None }.with_prev_missing();
            for encoding in [Encoding::Text, Encoding::Shortest] {
                let json = serde_json::to_vec(&Encoded(&event, encoding)).unwrap();
                let computed = encoding.record_len(&key, &value);
                prop_assert!((json.len() + 1..json.len() + 48).contains(&computed), "{} for {}", computed, json.len());
                prop_assert_eq!(&serde_json::from_slice::<WatchEvent>(&json).unwrap(), &event);
            }
        }
    }
}
