//! Reads a database that is being restored: which snapshot it is, and the Quorate snapshot that is embedded in it.

use std::io::Write as _;
use std::path::Path;

use super::snapshot::main_revision;
use crate::codec::sha256::Sha256;
use crate::encryption::DataFile;
use crate::migrate::Error;
use crate::migrate::etcd_snapshot::Database;
use crate::state::snapshot::{ContentDigest, EmbeddedSnapshot};

/// The embedded snapshot is copied in parts of this size.
const PART_BYTES: u64 = 1024 * 1024;

/// A summary of etcd's database.
pub(super) struct DatabaseContent {
    /// Equal for the databases that were restored from one file with one `--bump-revision`.
    pub(super) fingerprint: u64,
    /// The revision of the last record, or of the last compaction if that is higher.
    pub(super) revision: i64,
    /// `None` if there is none, or if etcd has changed the database.
    pub(super) embedded: Option<EmbeddedSnapshot>,
    /// Set if the database once had an embedded snapshot that can't be used.
    pub(super) warning: Option<String>,
}

impl DatabaseContent {
    pub(super) fn read(database: &Database<'_>) -> Result<Self, Error> {
        let mut content = ContentDigest::new();
        let mut revision = super::snapshot::compacted_revision(database)?;
        for bucket in ContentDigest::BUCKETS {
            database.visit(bucket, |key, value| {
                content.add(bucket, &key, &value);
                if bucket == "key" {
                    revision = revision.max(main_revision(&key));
                }
                Ok(())
            })?;
        }
        let content = content.finish();
        let recorded = recorded_snapshot(database)?;
        let embedded = recorded.filter(|embedded| embedded.content == content && is_present(database, embedded));
        let mut fingerprint = Sha256::new();
        fingerprint.update([content, embedded.map(|embedded| embedded.sha256).unwrap_or_default()].concat());
        fingerprint.update(revision.to_le_bytes());
        let fingerprint = u64::from_le_bytes(*fingerprint.finalize().first_chunk().expect("a SHA-256 has 32 bytes"));
        let warning = (recorded != embedded).then(|| {
            "etcd has changed this database since Quorate wrote it, so only its keys, leases, users and roles are \
             restored; if etcd has not used it, check the saved file with 'quorate snapshot verify'"
                .to_owned()
        });
        Ok(Self { fingerprint, revision, embedded, warning })
    }
}

fn recorded_snapshot(database: &Database<'_>) -> Result<Option<EmbeddedSnapshot>, Error> {
    let mut recorded = None;
    database.visit(EmbeddedSnapshot::BUCKET, |key, value| {
        if key == EmbeddedSnapshot::KEY {
            recorded = Some(postcard::from_bytes(&value).map_err(|_| corrupt())?);
        }
        Ok(())
    })?;
    Ok(recorded)
}

fn is_present(database: &Database<'_>, embedded: &EmbeddedSnapshot) -> bool {
    let start = database.bytes_at(embedded.offset, EmbeddedSnapshot::MAGIC.len());
    start.is_some_and(|start| start[..] == EmbeddedSnapshot::MAGIC)
}

fn corrupt() -> Error {
    Error::Corrupt("Quorate's data in the etcd snapshot is corrupt or truncated; restore another copy".to_owned())
}

/// Copies the embedded snapshot to a new file, and verifies it.
pub(super) fn extract(database: &Database<'_>, embedded: &EmbeddedSnapshot, path: &Path) -> Result<(), Error> {
    let failed = |error| Error::invalid(format!("can't write {}: {error}", path.display()));
    let mut file = DataFile::create(path).map_err(failed)?;
    let mut sha256 = Sha256::new();
    for done in (0..embedded.bytes).step_by(PART_BYTES as usize) {
        let len = PART_BYTES.min(embedded.bytes - done) as usize;
        let part = database.bytes_at(embedded.offset + done, len).ok_or_else(corrupt)?;
        sha256.update(&part);
        file.write_all(&part).map_err(failed)?;
    }
    if sha256.finalize() == embedded.sha256 { Ok(()) } else { Err(corrupt()) }
}
