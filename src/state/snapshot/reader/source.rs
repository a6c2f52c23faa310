//! The bytes of a snapshot, and the framing that `etcdctl snapshot save` needs around them.

use std::io::{self, Read};

use crate::codec::bbolt;
use crate::codec::sha256::Sha256;
use crate::encryption::NotAuthentic;
use crate::host::io_fault;
use crate::state::snapshot::embedded::{EnclosingFile, HEAD_BYTES};
use crate::state::snapshot::format::{BlockHead, MAGIC};
use crate::state::snapshot::{EmbeddedSnapshot, SnapshotError, etcd_padding};

/// The stream, with the current offset and the digest of the bytes read.
pub(super) struct Source<R> {
    pub(super) stream: R,
    pub(super) at: u64,
    /// `None` if the digest is not needed.
    pub(super) sha256: Option<Sha256>,
    /// Set if the snapshot is embedded. The offset and the digest above then cover only the snapshot.
    enclosing: Option<EnclosingFile>,
}

impl<R: Read> Source<R> {
    pub(super) fn new(stream: R, enclosing: Option<EnclosingFile>) -> Self {
        Self { stream, at: 0, sha256: Some(Sha256::new()), enclosing }
    }

    /// Reads the first bytes of the snapshot, after etcd's database if there is one.
    pub(super) fn read_magic(&mut self) -> Result<Vec<u8>, SnapshotError> {
        let magic = self.read_up_to(MAGIC.len())?;
        // A database begins with the id of its first page.
        if magic != [0; MAGIC.len()] || self.enclosing.is_some() {
            return Ok(magic);
        }
        let head = [magic.clone(), self.read_up_to(HEAD_BYTES - MAGIC.len())?].concat();
        let Some(offset) = EmbeddedSnapshot::offset_in(&head) else {
            return Ok(if bbolt::is_database(&head) { head } else { magic });
        };
        let mut skipped = vec![0; super::READ_BUFFER_BYTES];
        while self.at < offset {
            let len = (offset - self.at).min(skipped.len() as u64) as usize;
            self.fill(&mut skipped[..len])?;
        }
        self.enclosing = self.sha256.replace(Sha256::new()).map(|sha256| EnclosingFile::Stream(Box::new(sha256)));
        self.at = 0;
        self.read_up_to(MAGIC.len())
    }

    /// Reads exactly `out.len()` bytes.
    pub(super) fn fill(&mut self, out: &mut [u8]) -> Result<(), SnapshotError> {
        let mut done = 0;
        while done < out.len() {
            match io_fault::with_retry(|| self.stream.read(&mut out[done..])) {
                Ok(0) => return Err(SnapshotError::Cut { at_byte: self.at }),
                Ok(len) => {
                    self.at += len as u64;
                    done += len;
                }
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(source) => return Err(self.failed(source)),
            }
        }
        self.digest(out);
        Ok(())
    }

    /// Reads `len` bytes, or fewer if the stream ends before.
    fn read_up_to(&mut self, len: usize) -> Result<Vec<u8>, SnapshotError> {
        let mut stream = self.stream.by_ref().take(len as u64);
        let mut out = Vec::new();
        io_fault::with_retry(|| stream.read_to_end(&mut out)).map_err(|source| self.failed(source))?;
        self.at += out.len() as u64;
        self.digest(&out);
        Ok(out)
    }

    fn digest(&mut self, bytes: &[u8]) {
        if let Some(sha256) = &mut self.sha256 {
            sha256.update(bytes);
        }
        if let Some(EnclosingFile::Stream(sha256)) = &mut self.enclosing {
            sha256.update(bytes);
        }
    }

    pub(super) fn array<const N: usize>(&mut self) -> Result<[u8; N], SnapshotError> {
        let mut out = [0; N];
        self.fill(&mut out)?;
        Ok(out)
    }

    /// Reads the stored body of a block into `out`, and verifies its checksum. Its length must have been checked.
    pub(super) fn fill_checked(
        &mut self,
        out: &mut Vec<u8>,
        head: &BlockHead,
        at_byte: u64,
    ) -> Result<(), SnapshotError> {
        out.resize(head.stored_len as usize, 0);
        self.fill(out)?;
        if crc32c::crc32c(out) != head.body_crc {
            return Err(SnapshotError::damaged(at_byte, "the checksum of the block does not match"));
        }
        Ok(())
    }

    /// Checks that nothing follows, or only the zeros and the SHA-256 that end a file from `etcdctl snapshot save`.
    pub(super) fn check_end(&mut self) -> Result<(), SnapshotError> {
        let padding = etcd_padding(self.at);
        let mut rest = Vec::new();
        let mut stream = self.stream.by_ref().take(padding as u64 + 33);
        io_fault::with_retry(|| stream.read_to_end(&mut rest)).map_err(|source| self.failed(source))?;
        let (sha256, at_byte, what) = match self.enclosing.take() {
            None if rest.is_empty() => return Ok(()),
            None => (self.sha256.clone(), self.at, "trailing bytes after the end of the snapshot"),
            Some(file) => {
                let sha256 = file.digest(self.at).map_err(|source| self.failed(source))?;
                (Some(sha256), 0, "the file does not end with the SHA-256 of its content")
            }
        };
        let is_intact = rest.split_last_chunk::<32>().is_some_and(|(zeros, digest)| {
            let is_digest_right = |mut sha256: Sha256| {
                sha256.update(zeros);
                sha256.finalize() == *digest
            };
            zeros == vec![0; padding] && sha256.is_none_or(is_digest_right)
        });
        if is_intact { Ok(()) } else { Err(SnapshotError::damaged(at_byte, what)) }
    }

    pub(super) fn failed(&self, source: io::Error) -> SnapshotError {
        failed(format!("read the snapshot at byte {}", self.at), self.at, source)
    }
}

pub(super) fn failed(action: String, at_byte: u64, source: io::Error) -> SnapshotError {
    match source.downcast::<NotAuthentic>() {
        Ok(error) => SnapshotError::damaged(at_byte, error.to_string()),
        Err(source) if io_fault::is_unreadable(&source) => SnapshotError::damaged(at_byte, source.to_string()),
        Err(source) => SnapshotError::Io { action, source },
    }
}
