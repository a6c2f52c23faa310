//! The value files in the folder of a shared snapshot: hard links to a store's files, which are read without the store.

use std::collections::VecDeque;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;

use super::linked::{heads_of, slot};
use super::{HEAD, OpenFile, PREAMBLE, head, none_if_missing, open_value_files_max, read_value};
use crate::encryption::{self, Keyring};
use crate::storage::engine::Error;
use crate::storage::values::{HEAD_BYTES, Location, ValueOwner, value_context};

/// The most files that one reader keeps open. Consecutive records have their values in few files.
const OPEN_FILES_MAX: usize = 4;

/// The most bytes that are read ahead in one file.
const READ_AHEAD_BYTES_MAX: usize = 128 * 1024;

/// A read that skips at most this many bytes counts as sequential.
const GAP_BYTES_MAX: u64 = 16 * 1024;

/// Hard-links a value file together with its heads file, or neither.
pub(super) fn link(from: &Path, to: &Path) -> io::Result<()> {
    // The heads file first, because the store removes it last.
    none_if_missing(fs::hard_link(heads_of(from), heads_of(to)))?;
    fs::hard_link(from, to).inspect_err(|_| drop(fs::remove_file(heads_of(to))))
}

/// Writes a value file for an engine that has its values in memory.
pub(in crate::storage) fn write_value_file<'a>(
    path: &Path,
    values: impl Iterator<Item = &'a (ValueOwner, Bytes)>,
) -> io::Result<()> {
    let mut file = PREAMBLE.to_vec();
    for (owner, value) in values {
        file.extend_from_slice(&head(owner, value.len() as u32, value));
        file.extend_from_slice(value);
    }
    fs::write(path, file)
}

/// Reads the values in a snapshot's folder. It is fastest if each file is read in order.
pub(crate) struct SharedValues {
    folder: PathBuf,
    keyring: Option<Arc<Keyring>>,
    /// The most recently opened file comes first.
    open: VecDeque<BufferedFile>,
}

struct BufferedFile {
    number: u64,
    file: ReadAhead,
    heads: Option<ReadAhead>,
}

impl SharedValues {
    pub(crate) fn new(folder: PathBuf) -> Self {
        Self { keyring: encryption::keyring_of(&folder), folder, open: VecDeque::new() }
    }

    pub(crate) fn folder(&self) -> &Path {
        &self.folder
    }

    /// The plaintext of a value. A missing file is [`Error::Damaged`].
    pub(crate) fn read(&mut self, owner: &ValueOwner, at: Location) -> Result<Bytes, Error> {
        let path = || self.folder.join(at.file.to_string());
        let index = self.open.iter().position(|open| open.number == at.file);
        if index.is_none() {
            self.open.truncate(open_value_files_max().min(OPEN_FILES_MAX - 1));
            let OpenFile { file, heads } = OpenFile::open(&path())
                .map_err(|source| Error::Io { action: format!("open {}", path().display()), source })?
                .ok_or_else(|| Error::Damaged(format!("the value file {} is missing", path().display())))?;
            let (file, heads) = (ReadAhead::new(file), heads.map(ReadAhead::new));
            self.open.push_front(BufferedFile { number: at.file, file, heads });
        }
        let BufferedFile { file, heads, .. } = &mut self.open[index.unwrap_or(0)];
        let stored = read_value(&self.folder, owner, at, |into| {
            file.read(into, at.offset)?;
            heads.as_mut().map_or(Ok(()), |heads| heads.read(&mut into[..HEAD], slot(at.offset + HEAD_BYTES)))
        })?;
        let Some(keyring) = &self.keyring else { return Ok(stored) };
        let corrupt = |error| Error::Damaged(format!("the value at {} in {}: {error}", at.offset, path().display()));
        Ok(keyring.decrypt(&value_context(owner), &stored).map_err(corrupt)?.into())
    }
}

/// A file with a buffer that grows while reads are sequential.
struct ReadAhead {
    file: File,
    buffer: Vec<u8>,
    /// The offset of the buffer in the file.
    start: u64,
}

impl ReadAhead {
    fn new(file: File) -> Self {
        Self { file, buffer: Vec::new(), start: 0 }
    }

    fn buffered(&self, offset: u64, len: usize) -> Option<&[u8]> {
        self.buffer.get(usize::try_from(offset.checked_sub(self.start)?).ok()?..)?.get(..len)
    }

    fn read(&mut self, into: &mut [u8], offset: u64) -> io::Result<()> {
        if into.len() <= READ_AHEAD_BYTES_MAX / 8 && self.buffered(offset, into.len()).is_none() {
            let gap = offset.checked_sub(self.start).map(|past| past.saturating_sub(self.buffer.len() as u64));
            let ahead = if gap.is_some_and(|gap| gap <= GAP_BYTES_MAX) { 2 * self.buffer.len() } else { 0 };
            self.buffer.resize(ahead.clamp(into.len(), READ_AHEAD_BYTES_MAX), 0);
            // After an error, the unbuffered read below reports it.
            let len = self.file.read_at(&mut self.buffer, offset).unwrap_or(0);
            self.buffer.truncate(len);
            self.start = offset;
        }
        let Some(bytes) = self.buffered(offset, into.len()) else { return self.file.read_exact_at(into, offset) };
        into.copy_from_slice(bytes);
        Ok(())
    }
}
