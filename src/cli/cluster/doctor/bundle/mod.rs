//! `doctor --bundle`: one archive with the status, metrics, alarms and settings of every member.
//!
//! `collect` asks the nodes, and `redact` removes what may be secret. This file packs the result and describes it.

mod collect;
mod redact;

use std::io::{self, IsTerminal as _, Write as _};
use std::path::Path;

use flate2::Compression;
use flate2::write::GzEncoder;
use serde_json::json;
use tempfile::NamedTempFile;

use self::collect::{CLUSTER_DOCUMENTS, Collection, MEMBER_DOCUMENTS};
use self::redact::Redactor;
use crate::cli::Failure;
use crate::cli::failure::note;
use crate::cli::output::Format;
use crate::cli::support::connect::Global;
use crate::cli::support::fields;
use crate::clock;
use crate::types::WallTime;

/// The directory in the archive that holds everything.
const ROOT: &str = "quorate-bundle";

const EXCLUDED: &str = "tokens, passwords, private keys, credentials in URLs, stored values or logs";

const INCLUDED: &str =
    "host names, file paths, and the key prefixes and key names that settings, quotas, syncs and alarms quote";

/// A file of the archive.
struct Entry {
    path: String,
    text: String,
}

pub(super) async fn run(global: &Global, path: &Path) -> Result<(), Failure> {
    let is_piped = path.as_os_str() == "-";
    if is_piped && io::stdout().is_terminal() {
        return Err(Failure::usage(
            "the bundle is binary, and standard output is a terminal; redirect it, or give a file",
        ));
    }
    if !is_piped {
        // Check that the file can be written before querying the nodes, which may take long.
        temporary_file(path)?;
    }
    let created = clock::wall();
    let collection = collect::collect(global).await?;
    let entries = entries(&collection, created);
    let archive = pack(&entries, created)?;
    let mut out = global.out();
    if is_piped {
        out.raw(&archive)?;
    } else {
        let mut file = temporary_file(path)?;
        let written = file.write_all(&archive).and_then(|()| file.as_file().sync_all());
        written.and_then(|()| Ok(file.persist_noclobber(path)?)).map_err(|error| unwritable(path, &error))?;
    }
    let members = if collection.members.is_empty() { "no member".to_owned() } else { collection.members.join(", ") };
    let summary = [
        format!("wrote {}: {} files, {}", path.display(), entries.len(), fields::size(archive.len() as u64)),
        format!("it has reports from {members}; README.txt in it describes the files"),
        format!("it has no {EXCLUDED}"),
        format!("it has {INCLUDED}"),
    ];
    match out.format {
        _ if is_piped => summary.iter().for_each(|line| note(line)),
        Format::Text => summary.iter().try_for_each(|line| out.line(line))?,
        Format::Json => entries.last().map_or(Ok(()), |manifest| out.line(&compact(&manifest.text)))?,
    }
    out.finish()?;
    let mut redactor = Redactor::default();
    for failed in &collection.failed {
        note(&redactor.text(&format!("warning: not collected: {} of {}: {}", failed.what, failed.node, failed.error)));
    }
    match collection.total_failure {
        Some(failure) => Err(failure.with("no node reported its status, so the bundle has only the errors")),
        None => Ok(()),
    }
}

fn compact(json: &str) -> String {
    serde_json::from_str::<serde_json::Value>(json).map_or_else(|_| json.to_owned(), |value| value.to_string())
}

/// A private file beside `path`, which must not exist.
fn temporary_file(path: &Path) -> Result<NamedTempFile, Failure> {
    if path.symlink_metadata().is_ok() {
        return Err(Failure::usage(format!("{} already exists; remove it, or give another name", path.display())));
    }
    let folder = path.parent().filter(|folder| !folder.as_os_str().is_empty()).unwrap_or(Path::new("."));
    NamedTempFile::new_in(folder).map_err(|error| unwritable(path, &error.kind().into()))
}

fn unwritable(path: &Path, error: &io::Error) -> Failure {
    Failure::usage(format!("can't write {}: {error}; give a file in a writable directory", path.display()))
}

/// All files, redacted. The manifest is the last.
fn entries(collection: &Collection, created: WallTime) -> Vec<Entry> {
    let mut redactor = Redactor::default();
    let mut entries = vec![Entry { path: "README.txt".to_owned(), text: readme() }];
    for (path, text) in &collection.files {
        entries.push(Entry { path: path.clone(), text: redactor.document(text) });
    }
    let manifest = json!({
        "version": env!("CARGO_PKG_VERSION"),
        "created": fields::time(created),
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
