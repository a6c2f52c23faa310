//! The support bundle: one archive with the status, metrics, alarms and settings of every member.
//!
//! `collect` asks the nodes, and this file removes what may be secret and packs the result.

mod collect;

use std::collections::HashMap;
use std::{fmt, io};

use flate2::Compression;
use flate2::write::GzEncoder;
use serde_json::{Value, json};

use self::collect::{CLUSTER_DOCUMENTS, Collection, MEMBER_DOCUMENTS};
use crate::client::Client;
use crate::clock;
use crate::types::units::rfc3339;
use crate::types::{WallTime, redact_url_and_path, redact_urls};

pub(crate) use self::collect::RequestError;

/// The directory in the archive that holds everything.
const ROOT: &str = "quorate-bundle";

/// What a bundle never has.
pub(crate) const EXCLUDED: &str = "tokens, passwords, private keys, credentials in URLs, stored values or logs";

/// What a bundle has, although it may be confidential.
pub(crate) const INCLUDED: &str =
    "host names, file paths, and the key prefixes and key names that settings, quotas, syncs and alarms quote";

/// A file of the archive.
struct Entry {
    path: String,
    text: String,
}

/// A support bundle, redacted. `E` is the caller's error.
pub(crate) struct Bundle<E> {
    /// The `.tar.gz` file.
    pub(crate) archive: Vec<u8>,
    pub(crate) file_count: usize,
    /// The text of `manifest.json`.
    pub(crate) manifest: String,
    /// The members that reported their status.
    pub(crate) members: Vec<String>,
    /// Each request that failed, and why.
    pub(crate) failed: Vec<String>,
    /// The error of the first endpoint, if no node reported its status.
    pub(crate) total_failure: Option<E>,
}

/// Collects a bundle from the nodes at `endpoints`, and from the members that they name.
///
/// `connect` returns a client that tries one URL once. The text of an `E` goes into the bundle.
pub(crate) async fn create<E: From<RequestError> + fmt::Display>(
    endpoints: &[String],
    connect: impl Fn(&str) -> Result<Client, E>,
) -> io::Result<Bundle<E>> {
    let created = clock::wall();
    let collection = collect::collect(endpoints, connect).await;
    let entries = entries(&collection, created);
    let mut redactor = Redactor::default();
    let failed = collection.failed.iter().map(|one| format!("{} of {}: {}", one.what, one.node, one.error));
    Ok(Bundle {
        archive: pack(&entries, created)?,
        file_count: entries.len(),
        manifest: entries.last().map(|manifest| manifest.text.clone()).unwrap_or_default(),
        failed: failed.map(|text| redactor.text(&text)).collect(),
        members: collection.members,
        total_failure: collection.total_failure,
    })
}

/// All files, redacted. The manifest is the last.
fn entries<E>(collection: &Collection<E>, created: WallTime) -> Vec<Entry> {
    let mut redactor = Redactor::default();
    let mut entries = vec![Entry { path: "README.txt".to_owned(), text: readme() }];
    for (path, text) in &collection.files {
        entries.push(Entry { path: path.clone(), text: redactor.document(text) });
    }
    let manifest = json!({
        "version": env!("CARGO_PKG_VERSION"),
        "created": rfc3339(created),
        "members": collection.members,
        "files": Vec::from_iter(entries.iter().map(|entry| &entry.path)),
        "errors": collection.failed,
    });
    entries.push(Entry { path: "manifest.json".to_owned(), text: redactor.document(&manifest.to_string()) });
    entries
}

fn readme() -> String {
    let mut text = "A support bundle of a Quorate cluster, made by 'quorate doctor --bundle'.\n\n".to_owned();
    let mut row = |path: &str, about: &str| text += &format!("  {path:<28}{about}\n");
    row("manifest.json", "when it was made, its files, and every request that failed");
    row("diagnosis.json", "the output of 'quorate doctor'");
    for (folder, documents) in [("", &CLUSTER_DOCUMENTS[..]), ("members/NAME/", &MEMBER_DOCUMENTS[..])] {
        for document in documents {
            row(&format!("{folder}{}", document.file), &format!("{} (GET {})", document.about, document.target));
        }
    }
    text + &format!(
        "\nIt has no {EXCLUDED}.\nIt has {INCLUDED}.\nHashes are replaced by labels such as hash-1. Equal hashes have the same label.\n"
    )
}

fn pack(entries: &[Entry], created: WallTime) -> io::Result<Vec<u8>> {
    let mut archive = tar::Builder::new(GzEncoder::new(Vec::new(), Compression::default()));
    for entry in entries {
        let mut header = tar::Header::new_gnu();
        header.set_size(entry.text.len() as u64);
        header.set_mode(0o600);
        header.set_uid(0);
        header.set_gid(0);
        header.set_mtime(created.get() / 1_000);
        archive.append_data(&mut header, format!("{ROOT}/{}", entry.path), entry.text.as_bytes())?;
    }
    archive.into_inner()?.finish()
}

/// The length of a state hash in hexadecimal digits. Digests and generated keys are longer.
const HASH_DIGITS_MIN: usize = 32;

/// Larger JSON documents are not indented, which would multiply their size.
const INDENTED_BYTES_MAX: usize = 32 * 1024;

/// Redacts the documents of one bundle, and gives equal hashes the same label in all of them.
///
/// Nodes already leave secrets out of these responses. This is a second pass, which also covers the errors of
/// libraries. State hashes are replaced too, because the difference between two hashes could confirm a guess
/// of a stored value.
#[derive(Default)]
struct Redactor {
    labels: HashMap<String, usize>,
}

impl Redactor {
    /// A JSON document or a text.
    fn document(&mut self, text: &str) -> String {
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

    fn text(&mut self, text: &str) -> String {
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
