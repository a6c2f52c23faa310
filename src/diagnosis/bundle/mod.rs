//! The support bundle: one archive with the status, metrics, alarms and settings of every member.
//!
//! `collect` asks the nodes, and `redact` removes what may be secret. This file packs the result.

mod collect;
mod redact;

use std::{fmt, io};

use flate2::Compression;
use flate2::write::GzEncoder;
use serde_json::json;

pub(crate) use self::collect::RequestError;
use self::collect::{CLUSTER_DOCUMENTS, Collection, MEMBER_DOCUMENTS};
use self::redact::Redactor;
use crate::client::Client;
use crate::clock;
use crate::types::WallTime;
use crate::types::units::rfc3339;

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
