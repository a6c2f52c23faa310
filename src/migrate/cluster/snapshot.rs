//! Migrates from an etcd snapshot file. The file is read page by page, so its size does not affect memory use.

use std::fs::File;
use std::io::{self, BufWriter, Cursor, Read, Write as _};
use std::path::Path;

use flate2::read::MultiGzDecoder;
use prost::Message;

use super::users::EtcdAuth;
use super::{Metadata, Migrated, Migration};
use crate::codec::bbolt;
use crate::encryption::DataFile;
use crate::etcd_proto::StoredLease;
use crate::etcd_proto::mvccpb::KeyValue;
use crate::migrate::Error;
use crate::migrate::etcd_snapshot::{Database, NO_KEYS, REVISION_BYTES, is_revision_bump};
use crate::migrate::input::{GZIP_MAGIC, backup_advice};
use crate::state::snapshot::EmbeddedSnapshot;

/// Enough of a file's start to detect its format.
pub(super) const HEAD_BYTES: u64 = 512;

/// A stream is copied to a temporary file in parts of this size.
pub(super) const BUFFER_BYTES: usize = 1024 * 1024;

/// A file that begins like an etcd snapshot.
pub(crate) enum SnapshotInput {
    /// An uncompressed file, which is read in place.
    File(File),
    /// A compressed file or a pipe, which is first copied to a temporary file.
    Stream(Box<dyn Read>),
}

/// The first bytes of a stream, and the whole stream.
pub(super) fn peek(mut stream: impl Read + 'static) -> io::Result<(Vec<u8>, Box<dyn Read>)> {
    let mut head = Vec::new();
    stream.by_ref().take(HEAD_BYTES).read_to_end(&mut head)?;
    Ok((head.clone(), Box::new(Cursor::new(head).chain(stream))))
}

pub(super) fn unreadable(error: io::Error) -> Error {
    Error::invalid(format!("can't read the etcd snapshot: {error}"))
}

pub(super) fn decode<T: Message + Default>(bytes: &[u8]) -> Result<T, Error> {
    T::decode(bytes).map_err(|error| Error::Corrupt(format!("the etcd snapshot is corrupt: {error}")))
}

/// Decodes the main revision from etcd's on-disk pair of main and sub revision.
pub(super) fn main_revision(bytes: &[u8]) -> i64 {
    bytes.first_chunk().copied().map_or(0, i64::from_be_bytes)
}

/// The revision of the last compaction, which may have removed the last record. An empty etcd is at revision 1.
pub(super) fn compacted_revision(database: &Database<'_>) -> Result<i64, Error> {
    let mut last = 1;
    database.visit("meta", |name, value| {
        if matches!(&name[..], b"finishedCompactRev" | b"scheduledCompactRev") {
            last = main_revision(&value).max(last);
        }
        Ok(())
    })?;
    Ok(last)
}

impl SnapshotInput {
    /// Opens a file, and checks its format.
    pub(crate) fn open(path: &Path) -> Result<Self, Error> {
        let file = File::open(path).map_err(unreadable)?;
        let (mut head, mut stream) = file.try_clone().and_then(peek).map_err(unreadable)?;
        let is_gzip = head.starts_with(GZIP_MAGIC);
        if is_gzip {
            (head, stream) = peek(MultiGzDecoder::new(stream)).map_err(unreadable)?;
        }
        if !bbolt::is_database(&head) {
            let advice = backup_advice(&head).unwrap_or(
                "this is not an etcd snapshot; give a file from 'etcdctl snapshot save', as it is or compressed with \
                 gzip, or use 'quorate import' for other formats",
            );
            return Err(Error::invalid(advice));
        }
        if EmbeddedSnapshot::offset_in(&head).is_some() {
            return Err(Error::invalid("Quorate wrote this snapshot; use 'quorate restore', which keeps all of it"));
        }
        let is_file = file.metadata().map_err(unreadable)?.is_file();
        Ok(if is_file && !is_gzip { Self::File(file) } else { Self::Stream(stream) })
    }

    /// Migrates the keys with this prefix.
    pub(crate) async fn migrate(self, migration: Migration, prefix: &[u8]) -> Result<Migrated, Error> {
        match self {
            Self::File(file) => {
                let len = file.metadata().map_err(unreadable)?.len();
                migrate(&Database::open_file(&file, len)?, migration, prefix).await
            }
            Self::Stream(mut stream) => {
                let path = migration.builder.stage().join("etcd.db");
                let failed = |error| Error::invalid(format!("can't unpack the etcd snapshot into {path:?}: {error}"));
                let mut copy = BufWriter::with_capacity(BUFFER_BYTES, DataFile::create(&path).map_err(failed)?);
                let len = io::copy(&mut stream, &mut copy).and_then(|len| copy.flush().map(|()| len));
                migrate(&Database::open_file(copy.get_ref(), len.map_err(failed)?)?, migration, prefix).await
            }
        }
    }
}

pub(super) async fn read_database(
    database: &Database<'_>,
    mut migration: Migration,
    prefix: &[u8],
) -> Result<Migrated, Error> {
    let auth = if migration.with_users { EtcdAuth::read(database)? } else { EtcdAuth::default() };
    let mut last = compacted_revision(database)?;
    let has_keys = database.visit("key", |revision, value| {
        // Take the revision from the bbolt key, because a tombstone's value has none. Its key ends with a marker.
        let kv = KeyValue { mod_revision: main_revision(&revision), ..decode(&value)? };
        last = kv.mod_revision.max(last);
        if is_revision_bump(&kv) || !kv.key.starts_with(prefix) {
            return Ok(());
        }
        migration.add(kv, revision.len() > REVISION_BYTES)
    })?;
    if !has_keys {
        return Err(Error::invalid(NO_KEYS));
    }
    // etcd may have served writes after the snapshot.
    if migration.bump.is_none() {
        migration.builder.skip_unseen_revisions(super::valid_revision(last)?)?;
    }
    let mut metadata = Metadata { auth, ..Metadata::default() };
    database.visit("lease", |_, value| {
        let StoredLease { id, ttl } = decode(&value)?;
        metadata.leases.insert(id, ttl);
        Ok(())
    })?;
    migration.finish(last, metadata, prefix.is_empty()).await
}

pub(super) async fn migrate(database: &Database<'_>, migration: Migration, prefix: &[u8]) -> Result<Migrated, Error> {
    let mut migrated = Box::pin(read_database(database, migration, prefix)).await?;
    if !database.has_hash() {
        migrated.warnings.push(
            "the snapshot has no checksum, so it was not verified; a copy of member/snap/db can lack the newest \
             writes, so prefer 'etcdctl snapshot save'"
                .to_owned(),
        );
    }
    Ok(migrated)
}
