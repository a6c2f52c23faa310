//! [`DataFile`]: a file with keys and values, which is encrypted if its directory is.
//!
//! ```text
//! "QENC" | version 1 (1) | zeros (3) | random id (16) | blocks of 64 KiB, the last one shorter, each encrypted by itself
//! ```
//!
//! Offsets and lengths refer to the plaintext. A block decrypts only at its own position in its own file; anything else
//! gives `InvalidData`. There is no buffering. The formats stored inside must detect whole blocks missing at the end.

use std::fs::File;
use std::io::{self, Read, Write};
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::Arc;

use parking_lot::Mutex;

use super::{Keyring, NotAuthentic, OVERHEAD_BYTES, keyring_of};
use crate::host::page_cache;

/// The magic number of an encrypted file.
pub const FILE_MAGIC: [u8; 8] = *b"QENC\x01\0\0\0";

const HEAD_BYTES: usize = FILE_MAGIC.len() + 16;
pub(super) const BLOCK_BYTES: u64 = 64 * 1024;
const STORED_BYTES: u64 = BLOCK_BYTES + OVERHEAD_BYTES as u64;

/// A file that is transparently encrypted if it is in an unlocked directory. Offsets refer to the plaintext.
#[derive(Debug)]
pub struct DataFile {
    file: File,
    blocks: Option<Blocks>,
    /// The position of `Read` and `Write` in an encrypted file.
    at: u64,
}

#[derive(Debug)]
struct Blocks {
    keyring: Arc<Keyring>,
    head: [u8; HEAD_BYTES],
    /// The length of the file on disk. Locked while a block is read or written, because a partial write rewrites the
    /// whole block.
    stored: Mutex<u64>,
}

impl DataFile {
    /// Opens a file for reading.
    ///
    /// # Errors
    /// An I/O error; `InvalidData` if it should be encrypted and is not.
    pub fn open(path: &Path) -> io::Result<Self> {
        let file = File::open(path)?;
        let blocks = keyring_of(path).map(|keyring| Blocks::open(&file, keyring)).transpose()?;
        Ok(Self { file, blocks, at: 0 })
    }

    /// Creates an empty file, or truncates an existing one.
    ///
    /// # Errors
    /// An I/O error.
    pub fn create(path: &Path) -> io::Result<Self> {
        let file = File::options().create(true).truncate(true).read(true).write(true).open(path)?;
        let blocks = keyring_of(path).map(|keyring| Blocks::begin(&file, keyring)).transpose()?;
        Ok(Self { file, blocks, at: 0 })
    }

    /// Makes the next read start at this offset.
    pub(crate) fn seek_to(&mut self, offset: u64) -> io::Result<()> {
        self.at = offset;
        io::Seek::seek(&mut self.file, io::SeekFrom::Start(offset)).map(drop)
    }

    /// Opens a file whose writing was interrupted, or creates it. An encrypted file is truncated to whole blocks,
    /// because its last block may be torn.
    ///
    /// # Errors
    /// An I/O error.
    pub fn resume(path: &Path) -> io::Result<Self> {
        let file = File::options().create(true).truncate(false).read(true).write(true).open(path)?;
        let Some(keyring) = keyring_of(path) else { return Ok(Self { file, blocks: None, at: 0 }) };
        file.set_len(block_offset(file.metadata()?.len().saturating_sub(HEAD_BYTES as u64) / STORED_BYTES))?;
        match Blocks::open(&file, keyring) {
            Err(error) if error.kind() == io::ErrorKind::InvalidData => Self::create(path),
            blocks => Ok(Self { file, blocks: Some(blocks?), at: 0 }),
        }
    }

    /// The length of the plaintext, in bytes.
    ///
    /// # Errors
    /// An I/O error.
    pub fn size(&self) -> io::Result<u64> {
        match &self.blocks {
            Some(blocks) => Ok(plain_bytes(*blocks.stored.lock())),
            None => Ok(self.file.metadata()?.len()),
        }
    }

    /// As [`File::sync_data`].
    ///
    /// # Errors
    /// An I/O error.
    pub(crate) fn sync_data(&self) -> io::Result<()> {
        self.file.sync_data()
    }

    /// As [`File::sync_all`].
    ///
    /// # Errors
    /// An I/O error.
    pub(crate) fn sync_all(&self) -> io::Result<()> {
        self.file.sync_all()
    }

    /// Starts the writeback of a range that was just written.
    pub(crate) fn write_back(&self, bytes: Range<u64>) {
        let on_disk = |at| if self.blocks.is_some() { block_offset(at / BLOCK_BYTES) } else { at };
        page_cache::write_back(&self.file, on_disk(bytes.start)..on_disk(bytes.end));
    }
}

/// Whether a file is readable and starts with [`FILE_MAGIC`].
pub(crate) fn is_encrypted_file(path: &Path) -> bool {
    let mut magic = [0; FILE_MAGIC.len()];
    File::open(path).and_then(|file| file.read_exact_at(&mut magic, 0)).is_ok() && magic == FILE_MAGIC
}

/// The offset of a block on disk.
fn block_offset(block: u64) -> u64 {
    block.saturating_mul(STORED_BYTES).saturating_add(HEAD_BYTES as u64)
}

fn plain_bytes(stored: u64) -> u64 {
    let body = stored.saturating_sub(HEAD_BYTES as u64);
    body / STORED_BYTES * BLOCK_BYTES + (body % STORED_BYTES).saturating_sub(OVERHEAD_BYTES as u64)
}

impl Blocks {
    fn begin(file: &File, keyring: Arc<Keyring>) -> io::Result<Self> {
        let mut head: [u8; HEAD_BYTES] = rand::random();
        head[..FILE_MAGIC.len()].copy_from_slice(&FILE_MAGIC);
        file.write_all_at(&head, 0)?;
        Ok(Self { keyring, head, stored: Mutex::new(block_offset(0)) })
    }

    fn open(file: &File, keyring: Arc<Keyring>) -> io::Result<Self> {
        let mut head = [0; HEAD_BYTES];
        let stored = file.metadata()?.len();
        if stored >= block_offset(0) {
            file.read_exact_at(&mut head, 0)?;
        }
        if !head.starts_with(&FILE_MAGIC) {
            return Err(NotAuthentic.into());
        }
        Ok(Self { keyring, head, stored: Mutex::new(stored) })
    }

    fn location(&self, block: u64) -> Vec<u8> {
        [&self.head[..], &block.to_be_bytes()].concat()
    }

    /// Reads and decrypts a block. The result is empty past the end of the file.
    fn read(&self, file: &File, stored: u64, block: u64) -> io::Result<Vec<u8>> {
        let mut bytes = vec![0; stored.saturating_sub(block_offset(block)).min(STORED_BYTES) as usize];
        if bytes.is_empty() {
            return Ok(bytes);
        }
        file.read_exact_at(&mut bytes, block_offset(block))?;
        Ok(self.keyring.decrypt(&self.location(block), &bytes)?)
    }
}

/// In an encrypted file, each call stops at the end of a block, and a write can't leave a hole.
impl FileExt for DataFile {
    fn read_at(&self, out: &mut [u8], offset: u64) -> io::Result<usize> {
        let Some(blocks) = &self.blocks else { return self.file.read_at(out, offset) };
        let stored = blocks.stored.lock();
        let plain = blocks.read(&self.file, *stored, offset / BLOCK_BYTES)?;
        plain.get((offset % BLOCK_BYTES) as usize..).unwrap_or_default().read(out)
    }

    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<usize> {
        let Some(blocks) = self.blocks.as_ref().filter(|_| !bytes.is_empty()) else {
            return self.file.write_at(bytes, offset);
        };
        let mut stored = blocks.stored.lock();
        if offset > plain_bytes(*stored) {
            return Err(io::Error::new(io::ErrorKind::InvalidInput, "a write past the end of an encrypted file"));
        }
        let block = offset / BLOCK_BYTES;
        let begin = (offset % BLOCK_BYTES) as usize;
        let taken = bytes.len().min(BLOCK_BYTES as usize - begin);
        let mut plain = blocks.read(&self.file, *stored, block)?;
        let (overwritten, appended) = bytes[..taken].split_at(taken.min(plain.len() - begin));
        plain[begin..begin + overwritten.len()].copy_from_slice(overwritten);
        plain.extend_from_slice(appended);
        let encrypted = blocks.keyring.encrypt(&blocks.location(block), &plain);
        self.file.write_all_at(&encrypted, block_offset(block))?;
        *stored = (*stored).max(block_offset(block) + encrypted.len() as u64);
        Ok(taken)
    }
}

impl Read for DataFile {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        // A plaintext file may be a pipe, which has no offsets.
        if self.blocks.is_none() {
            return self.file.read(out);
        }
        self.read_at(out, self.at).inspect(|len| self.at += *len as u64)
    }
}

impl Write for DataFile {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.blocks.is_none() {
            return self.file.write(bytes);
        }
        self.write_at(bytes, self.at).inspect(|len| self.at += *len as u64)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
