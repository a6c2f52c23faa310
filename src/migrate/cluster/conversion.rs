//! Converts a gzipped file or an etcd snapshot into a snapshot that a restore can read.

use std::fs::{self, File};
use std::io::{self, BufWriter, Read, Write as _};
use std::path::{Path, PathBuf};

use flate2::read::MultiGzDecoder;

use super::restored::{DatabaseContent, extract};
use super::snapshot::{self, BUFFER_BYTES, HEAD_BYTES};
use super::{Migrated, Migration};
use crate::codec::bbolt;
use crate::encryption::DataFile;
use crate::migrate::Error;
use crate::migrate::etcd_snapshot::Database;
use crate::migrate::input::GZIP_MAGIC;
use crate::node::{ClusterBuilder, Restorable, RestoreDirectory};
use crate::state::snapshot::EmbeddedSnapshot;
use crate::types::Member;

/// The start of a file. The reader of the snapshot reports errors.
fn head(path: &Path) -> Vec<u8> {
    let mut head = Vec::new();
    let _ = DataFile::open(path).and_then(|file| file.take(HEAD_BYTES).read_to_end(&mut head));
    head
}

fn is_from_etcd(head: &[u8]) -> bool {
    bbolt::is_database(head) && EmbeddedSnapshot::offset_in(head).is_none()
}

/// Whether a file needs [`convert_snapshot`].
pub(crate) fn needs_conversion(path: &Path) -> bool {
    // Reading a pipe would consume its start.
    let head = if path.is_file() { head(path) } else { Vec::new() };
    head.starts_with(GZIP_MAGIC) || is_from_etcd(&head)
}

/// Returns the new snapshot, which is below the empty `folder`, and the migration if it was built from etcd's buckets.
/// Blocks on the disk.
pub(crate) async fn convert_snapshot(path: &Path, folder: &Path) -> Result<(PathBuf, Option<Migrated>), Error> {
    let path = if head(path).starts_with(GZIP_MAGIC) { gunzip(path, folder)? } else { path.to_owned() };
    if !is_from_etcd(&head(&path)) {
        return Ok((path, None));
    }
    let file = DataFile::open(&path).map_err(snapshot::unreadable)?;
    let database = Database::open_file(&file, file.size().map_err(snapshot::unreadable)?)?;
    let content = DatabaseContent::read(&database)?;
    let converted = folder.join("converted");
    if let Some(embedded) = &content.embedded {
        return extract(&database, embedded, &converted).map(|()| (converted, None));
    }
    let opened = RestoreDirectory::open(&converted).map_err(|error| Error::invalid(error.to_string()))?;
    let Restorable::Empty(directory) = opened else { unreachable!("the folder is empty") };
    let member = Member { name: "etcd".to_owned(), ..Member::default() };
    // The restore skips revisions afterwards.
    let migration = Migration::new(ClusterBuilder::new(directory)?, member, true, Some(0));
    let mut migrated = snapshot::migrate(&database, migration, b"").await?;
    migrated.warnings.extend(content.warning);
    let written = fs::read_dir(converted.join("snapshots"))?.next().expect("a new member has one snapshot")?;
    Ok((written.path(), Some(migrated)))
}

fn gunzip(path: &Path, folder: &Path) -> Result<PathBuf, Error> {
    let unpacked = folder.join("unpacked");
    let unpack = || {
        let mut out = BufWriter::with_capacity(BUFFER_BYTES, DataFile::create(&unpacked)?);
        let (head, mut stream) = snapshot::peek(MultiGzDecoder::new(File::open(path)?))?;
        // The start of any other file is enough for the reader's error.
        if bbolt::is_database(&head) || head.starts_with(&EmbeddedSnapshot::MAGIC) {
            io::copy(&mut stream, &mut out)?;
        } else {
            out.write_all(&head)?;
        }
        out.flush()
    };
    unpack().map_err(|error| match error.raw_os_error() {
        Some(_) => Error::invalid(format!("can't unpack {} into {}: {error}", path.display(), folder.display())),
        None => Error::Corrupt(format!("{} is corrupt or truncated: {error}; use another copy", path.display())),
    })?;
    Ok(unpacked)
}
