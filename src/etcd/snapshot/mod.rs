//! The file that `etcdctl snapshot save` gets: etcd's database, Quorate's snapshot, zeros up to a whole sector, and the
//! SHA-256 of all that. Without `--etcd-snapshots`, there is no database.
//!
//! The database is never stored. Its first page refers to its last, so it is encoded twice: [`Measurement`] finds its
//! layout, and [`SnapshotStream`] sends it. All methods block on the disk, each for one part of the file.

mod database;
mod differences;

use std::io::{self, Read};
use std::path::{Path, PathBuf};

use bytes::Bytes;

pub(super) use self::database::STORAGE_VERSION;
use self::database::{DatabaseEncoder, DatabaseLayout};
pub(crate) use self::differences::differences;
use crate::codec::bbolt;
use crate::codec::sha256::Sha256;
use crate::state::snapshot::etcd_padding;

/// The file is sent in parts of at most this many bytes.
const PART_BYTES: usize = 256 * 1024;

/// The self-contained form of a snapshot in Quorate's format.
pub(crate) struct NativeSnapshot {
    pub(crate) file: Box<dyn Read + Send>,
    pub(crate) bytes: u64,
    pub(crate) sha256: [u8; 32],
}

/// The first pass over a snapshot.
pub(crate) struct Measurement {
    path: PathBuf,
    native: NativeSnapshot,
    encoder: Box<DatabaseEncoder>,
}

impl Measurement {
    /// The snapshot at `path` has the records of `native`, in revision order. It may be a shared one.
    pub(crate) fn begin(path: &Path, native: NativeSnapshot) -> io::Result<Self> {
        Ok(Self { encoder: Box::new(DatabaseEncoder::open(path, &native)?), path: path.to_owned(), native })
    }

    /// Measures the next part. Returns whether more are left.
    pub(crate) fn advance(&mut self) -> io::Result<bool> {
        self.encoder.next_pages()?;
        Ok(self.encoder.layout.is_none())
    }

    /// Measures the rest, and begins the second pass.
    pub(crate) fn finish(mut self) -> io::Result<SnapshotStream> {
        let layout = loop {
            if let Some(layout) = self.encoder.layout {
                break layout;
            }
            self.advance()?;
        };
        let encoder = Box::new(DatabaseEncoder::open(&self.path, &self.native)?);
        let mut stream = SnapshotStream::without_database(self.native);
        stream.ready = bbolt::meta_pages(layout.root, layout.embedded.offset, &layout.embedded.note()).into();
        stream.remaining += layout.embedded.offset;
        stream.database = Some((encoder, layout));
        Ok(stream)
    }
}

/// The parts of the file.
pub(crate) struct SnapshotStream {
    database: Option<(Box<DatabaseEncoder>, DatabaseLayout)>,
    native: NativeSnapshot,
    /// The bytes of `native` that were not read yet, and the digest of the others.
    native_left: u64,
    native_sha256: Sha256,
    ready: Bytes,
    /// The bytes before the SHA-256 that are still to be sent.
    pub(crate) remaining: u64,
    /// `None` once it was sent.
    sha256: Option<Sha256>,
}

impl SnapshotStream {
    pub(super) fn without_database(native: NativeSnapshot) -> Self {
        Self {
            database: None,
            native_left: native.bytes,
            native_sha256: Sha256::new(),
            ready: Bytes::new(),
            remaining: native.bytes + etcd_padding(native.bytes) as u64,
            sha256: Some(Sha256::new()),
            native,
        }
    }

    /// The next part; the SHA-256 is the last one. Do not call it again after an error.
    pub(crate) fn next_part(&mut self) -> io::Result<Option<Bytes>> {
        if self.remaining == 0 {
            return Ok(self.sha256.take().map(|sha256| Bytes::copy_from_slice(&sha256.finalize())));
        }
        while self.ready.is_empty() {
            self.ready = self.read()?.into();
        }
        let part = self.ready.split_to(self.ready.len().min(PART_BYTES));
        self.remaining = self.remaining.checked_sub(part.len() as u64).ok_or_else(changed)?;
        self.sha256.iter_mut().for_each(|sha256| sha256.update(&part));
        Ok(Some(part))
    }

    fn read(&mut self) -> io::Result<Vec<u8>> {
        if let Some((encoder, measured)) = &mut self.database {
            match encoder.layout {
                None => return encoder.next_pages(),
                Some(layout) if layout != *measured => return Err(changed()),
                Some(_) => {}
            }
        }
        let mut part = vec![0; self.native_left.min(PART_BYTES as u64) as usize];
        self.native.file.read_exact(&mut part)?;
        self.native_sha256.update(&part);
        self.native_left -= part.len() as u64;
        if self.native_left == 0 {
            // The new checksum must not vouch for a file that was corrupted on disk.
            if self.native_sha256.clone().finalize() != self.native.sha256 {
                return Err(io::Error::other("it does not match its SHA-256"));
            }
            part.resize(part.len() + etcd_padding(self.native.bytes), 0);
        }
        Ok(part)
    }
}

fn changed() -> io::Error {
    io::Error::other("it changed while it was read")
}
