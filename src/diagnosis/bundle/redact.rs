//! Removes what may be secret from the documents of a support bundle.
//!
//! Nodes already leave secrets out of these responses. This is a second pass, which also covers the errors of
//! libraries. State hashes are replaced too, because the difference between two hashes could confirm a guess
//! of a stored value.

use std::collections::HashMap;

use serde_json::Value;

use crate::types::{redact_url_and_path, redact_urls};

/// The length of a state hash in hexadecimal digits. Digests and generated keys are longer.
const HASH_DIGITS_MIN: usize = 32;

/// Larger JSON documents are not indented, which would multiply their size.
const INDENTED_BYTES_MAX: usize = 32 * 1024;

/// Redacts the documents of one bundle, and gives equal hashes the same label in all of them.
#[derive(Default)]
pub(super) struct Redactor {
    labels: HashMap<String, usize>,
}

impl Redactor {
    /// A JSON document or a text.
    pub(super) fn document(&mut self, text: &str) -> String {
        let Ok(mut value) = serde_json::from_str::<Value>(text) else { return self.text(text) };
        self.strings(&mut value);
        if text.len() <= INDENTED_BYTES_MAX { format!("{value:#}\n") } else { format!("{value}\n") }
    }

    fn strings(&mut self, value: &mut Value) {
        match value {
            Value::String(text) => *text = self.text(text),
            Value::Array(items) => items.iter_mut().for_each(|item| self.strings(item)),
            Value::Object(fields) => fields.values_mut().for_each(|field| self.strings(field)),
            Value::Null | Value::Bool(_) | Value::Number(_) => {}
        }
    }

    pub(super) fn text(&mut self, text: &str) -> String {
        let text: String = redact_urls(text).split_inclusive(char::is_whitespace).map(without_http_path).collect();
        let mut redacted = String::with_capacity(text.len());
        for piece in text.split_inclusive(|character: char| !character.is_ascii_hexdigit()) {
            let (digits, rest) = piece.split_at(piece.bytes().take_while(u8::is_ascii_hexdigit).count());
            if digits.len() < HASH_DIGITS_MIN {
                redacted += piece;
            } else {
                let next = self.labels.len() + 1;
                redacted += &format!("hash-{}{rest}", self.labels.entry(digits.to_owned()).or_insert(next));
            }
        }
        redacted
    }
}

/// Hides the path of an HTTP URL in a word. The path of a webhook is often its credential.
fn without_http_path(word: &str) -> String {
    let lower = word.to_ascii_lowercase();
    let Some(start) = ["http://", "https://"].iter().filter_map(|scheme| lower.find(scheme)).min() else {
        return word.to_owned();
    };
    let is_trailing = |character: char| character.is_whitespace() || "'\"`)>}.,;:".contains(character);
    let end = start + word[start..].trim_end_matches(is_trailing).len();
    format!("{}{}{}", &word[..start], redact_url_and_path(&word[start..end]), &word[end..])
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn urls_lose_their_credentials_and_http_urls_their_paths() {
        for (text, expected) in [
            ("error for url (https://hooks/T0/hunter2?a=hunter2): 500", "error for url (https://hooks/***?***): 500"),
            ("HTTP://ada:hunter2@h/hunter2\n", "HTTP://***@h/***\n"),
            ("s3://id:hunter2@bucket/prefix", "s3://***@bucket/prefix"),
            ("http://[::1]:7480: refused", "http://[::1]:7480: refused"),
            ("requests_total{route=\"/v1/kv/{key}\"} 4 größe\n", "requests_total{route=\"/v1/kv/{key}\"} 4 größe\n"),
        ] {
            assert_eq!(Redactor::default().text(text), expected);
        }
    }

    #[test]
    fn equal_hashes_get_the_same_label_in_all_documents() {
        let one = "0a".repeat(16);
        let other = "b1".repeat(16);
        let mut redactor = Redactor::default();
        let mut redacted =
            |value: Value| serde_json::from_str::<Value>(&redactor.document(&value.to_string())).unwrap();
        assert_eq!(redacted(json!({ "hash": one, "id": u64::MAX })), json!({ "hash": "hash-1", "id": u64::MAX }));
        assert_eq!(redacted(json!([format!("{other}, not {one}.")])), json!(["hash-2, not hash-1."]));
    }
}
