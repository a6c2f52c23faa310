//! A snapshot that is embedded in a file of etcd's format, after the last page of the database.
//!
//! etcd never reads that part, and leaves it out of its own snapshots. Readers of the unchanged file find it by a note
//! in the first page, and verify the SHA-256 that ends the file. After `etcdutl snapshot restore`, both are gone, and an
//! [`EmbeddedSnapshot`] in the database takes their place.

use std::io::{self, Read as _};
use std::os::unix::fs::FileExt as _;

use serde::{Deserialize, Serialize};

use crate::codec::bbolt::{self, META_BYTES, PAGE_HEADER};
use crate::codec::sha256::Sha256;
use crate::encryption::DataFile;

const NOTE_MAGIC: [u8; 8] = *b"quorate1";
const NOTE_OFFSET: usize = PAGE_HEADER + META_BYTES + 8;

/// The start of the file up to the end of the note.
pub(super) const HEAD_BYTES: usize = NOTE_OFFSET + NOTE_MAGIC.len() + 8;

/// The position of an embedded snapshot, and the content of the database that it belongs to.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct EmbeddedSnapshot {
    pub(crate) offset: u64,
    pub(crate) bytes: u64,
    pub(crate) sha256: [u8; 32],
    /// See [`ContentDigest`].
    pub(crate) content: [u8; 32],
}

impl EmbeddedSnapshot {
    /// The bucket and the key that hold this record.
    pub(crate) const BUCKET: &str = "quorate";
    pub(crate) const KEY: &str = "snapshot-v1";

    /// The first bytes at the offset, unless etcd has overwritten them.
    pub(crate) const MAGIC: [u8; 8] = super::format::MAGIC;

    /// The note for the first page.
    pub(crate) fn note(&self) -> Vec<u8> {
        [NOTE_MAGIC, self.offset.to_le_bytes()].concat()
    }

    /// The offset in the note, given the start of a file.
    pub(crate) fn offset_in(head: &[u8]) -> Option<u64> {
        let offset = head.get(NOTE_OFFSET..)?.strip_prefix(&NOTE_MAGIC)?.first_chunk()?;
        let is_valid = |offset: &u64| bbolt::is_database(head) && *offset >= HEAD_BYTES as u64;
        Some(u64::from_le_bytes(*offset)).filter(is_valid)
    }
}

/// A digest of the keys, leases, users and roles in etcd's database. `etcdutl snapshot restore` does not change it.
#[derive(Clone)]
pub(crate) struct ContentDigest(Sha256);

impl ContentDigest {
    /// The buckets, in the order in which their records are added.
    pub(crate) const BUCKETS: [&str; 5] = ["key", "lease", "auth", "authUsers", "authRoles"];

    pub(crate) fn new() -> Self {
        Self(Sha256::new())
    }

    pub(crate) fn add(&mut self, bucket: &str, key: &[u8], value: &[u8]) {
        // An empty record only raises the revision.
        if value.is_empty() {
            return;
        }
        for part in [bucket.as_bytes(), key, value] {
            self.0.update((part.len() as u64).to_le_bytes());
            self.0.update(part);
        }
    }

    pub(crate) fn finish(self) -> [u8; 32] {
        self.0.finalize()
    }
}

/// Computes the SHA-256 of the file around an embedded snapshot.
pub(super) enum EnclosingFile {
    /// The digest of all bytes so far.
    Stream(Box<Sha256>),
    /// The database was skipped, so that the header is found at once. The snapshot starts at this offset.
    File(Box<DataFile>, u64),
}

impl EnclosingFile {
    /// The offset of the snapshot in a regular file. The reader reports errors, and handles pipes.
    pub(super) fn offset_in(file: &DataFile) -> Option<u64> {
        let mut head = [0; HEAD_BYTES];
        file.read_exact_at(&mut head, 0).ok()?;
        EmbeddedSnapshot::offset_in(&head).filter(|offset| file.size().is_ok_and(|size| *offset < size))
    }

    /// The digest of the database and of the snapshot, which has this length.
    pub(super) fn digest(self, snapshot_bytes: u64) -> io::Result<Sha256> {
        match self {
            Self::Stream(sha256) => Ok(*sha256),
            Self::File(file, offset) => {
                let mut sha256 = Sha256::new();
                let file = file.take(offset + snapshot_bytes);
                io::copy(&mut io::BufReader::with_capacity(super::BLOCK_TARGET_BYTES, file), &mut sha256)?;
                Ok(sha256)
            }
        }
    }
}
