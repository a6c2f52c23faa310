//! The value files in the folder of a shared snapshot: hard links to a store's files, or copies of them. They are read
//! without the store.

use std::collections::{BTreeMap, VecDeque};
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;

use super::linked::{heads_of, slot};
use super::rewrite::{extend_to, rewrite};
use super::{
    HEAD, NAME, OpenFile, PREAMBLE, SYNC_EVERY_BYTES, head, none_if_missing, open_value_files_max, read_value,
};
use crate::encryption::{self, Keyring};
use crate::host::{io_fault, page_cache};
use crate::storage::engine::Error;
use crate::storage::values::{HEAD_BYTES, Location, ValueOwner, value_context};

/// The most files that one reader keeps open. Consecutive records have their values in few files.
const OPEN_FILES_MAX: usize = 4;

/// The size and number of the cached blocks of one file. The values of a transaction are near each other, in any order.
const BLOCK_BYTES: u64 = 32 * 1024;
const BLOCKS: usize = 32;

/// Blocks are loaded only up to this multiple of the bytes requested, which bounds the cost of scattered reads.
const LOADED_TIMES_MAX: u64 = 4;

/// A file is copied in steps of this size.
const COPY_STEP_BYTES: u64 = 256 * 1024;

/// A copy is assumed to be the beginning of a file if this many bytes at both of its ends are equal.
const COMPARED_BYTES: u64 = 4096;

/// Hard-links a value file together with its heads file, or neither.
pub(super) fn link(from: &Path, to: &Path) -> io::Result<()> {
    // The heads file first, because the store removes it last.
    none_if_missing(fs::hard_link(heads_of(from), heads_of(to)))?;
    fs::hard_link(from, to).inspect_err(|_| drop(fs::remove_file(heads_of(to))))
}

/// Writes a value file for an engine that has its values in memory.
pub fn write_value_file<'a>(path: &Path, values: impl Iterator<Item = &'a (ValueOwner, Bytes)>) -> io::Result<()> {
    let mut file = PREAMBLE.to_vec();
    for (owner, value) in values {
        file.extend_from_slice(&head(owner, value.len() as u32, value));
        file.extend_from_slice(value);
    }
    fs::write(path, file)
}

/// Reads the values in a snapshot's folder. It is fastest if consecutive reads are near each other.
pub(crate) struct SharedValues {
    folder: PathBuf,
    keyring: Option<Arc<Keyring>>,
    /// The most recently opened file comes first.
    open: VecDeque<BufferedFile>,
}

struct BufferedFile {
    number: u64,
    file: CachedFile,
    heads: Option<CachedFile>,
}

impl SharedValues {
    pub(crate) fn new(folder: PathBuf) -> Self {
        Self { keyring: encryption::keyring_of(&folder), folder, open: VecDeque::new() }
    }

    pub(crate) fn folder(&self) -> &Path {
        &self.folder
    }

    /// Replaces the hard link to a store's file by an independent copy, which the caller must verify and fsync. Returns
    /// whether the copy in the folder `previous` was linked and extended instead. `before_write` may abort.
    pub(crate) fn detach(
        &self,
        file: u64,
        previous: Option<&Path>,
        before_write: &mut impl FnMut(usize) -> Result<(), Error>,
    ) -> Result<bool, Error> {
        let path = self.folder.join(file.to_string());
        let old = previous.map(|folder| folder.join(file.to_string()));
        let is_reused = detach(&path, old.as_deref(), before_write)?;
        if !heads_of(&path).exists() {
            return Ok(is_reused);
        }
        detach(&heads_of(&path), old.filter(|_| is_reused).map(|old| heads_of(&old)).as_deref(), before_write)
    }

    /// The length of a value's plaintext.
    pub(crate) fn plain_len(&self, at: Location) -> usize {
        (at.len as usize).saturating_sub(if self.keyring.is_some() { encryption::OVERHEAD_BYTES } else { 0 })
    }

    /// Repairs a value in place, even in a missing or truncated file. No store may have the file open.
    pub(crate) fn rewrite(&mut self, owner: &ValueOwner, at: Location, value: &[u8]) -> io::Result<()> {
        self.open.clear();
        let encrypted = self.keyring.as_ref().map(|keyring| keyring.encrypt(&value_context(owner), value));
        let path = self.folder.join(at.file.to_string());
        extend_to(&path, at)?;
        rewrite(&path, owner, at, encrypted.as_deref().unwrap_or(value))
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
            let file = CachedFile::new(file);
            let heads = heads.map(CachedFile::new);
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

fn detach(
    path: &Path,
    old: Option<&Path>,
    before_write: &mut impl FnMut(usize) -> Result<(), Error>,
) -> Result<bool, Error> {
    let error = |source| Error::Io { action: format!("copy {}", path.display()), source };
    let source = File::open(path).map_err(error)?;
    fs::remove_file(path).map_err(error)?;
    let is_reused =
        old.is_some_and(|old| begins_with(&source, old).unwrap_or(false) && fs::hard_link(old, path).is_ok());
    let copy = File::options().write(true).create_new(!is_reused).open(path).map_err(error)?;
    let start = copy.metadata().map_err(error)?.len();
    let end = source.metadata().map_err(error)?.len();
    // Not `io::copy`, with which a file system may share the blocks.
    let mut step = Vec::new();
    for offset in (start..end).step_by(COPY_STEP_BYTES as usize) {
        step.resize(COPY_STEP_BYTES.min(end - offset) as usize, 0);
        before_write(step.len())?;
        // A bad sector may be in garbage.
        io_fault::read_past_bad_sectors(&source, &mut step, offset).map_err(error)?;
        copy.write_all_at(&step, offset).map_err(error)?;
        if (offset - start + COPY_STEP_BYTES).is_multiple_of(2 * SYNC_EVERY_BYTES) {
            copy.sync_data().map_err(error)?;
        }
    }
    Ok(is_reused)
}

/// Whether `file` seems to begin with the contents of `copy`. A rebuilt store reuses the numbers of files.
fn begins_with(file: &File, copy: &Path) -> io::Result<bool> {
    let copy = File::open(copy)?;
    let len = copy.metadata()?.len();
    let read = |file: &File, offset| {
        let mut bytes = vec![0; len.min(COMPARED_BYTES) as usize];
        file.read_exact_at(&mut bytes, offset).map(|()| bytes)
    };
    let last = len.saturating_sub(COMPARED_BYTES);
    Ok(read(file, 0)? == read(&copy, 0)? && read(file, last)? == read(&copy, last)?)
}

/// A file with a direct-mapped cache of blocks.
struct CachedFile {
    file: File,
    /// The offset and contents of each block. The block at the end of the file is shorter.
    blocks: Vec<(u64, Vec<u8>)>,
    /// The bytes that may still be loaded.
    credit: u64,
}

impl CachedFile {
    fn new(file: File) -> Self {
        Self { file, blocks: vec![(0, Vec::new()); BLOCKS], credit: 0 }
    }

    fn read(&mut self, mut into: &mut [u8], mut offset: u64) -> io::Result<()> {
        self.credit += into.len() as u64 * LOADED_TIMES_MAX;
        while (1..BLOCK_BYTES).contains(&(into.len() as u64)) {
            let cached = self.cached_from(offset);
            let len = cached.len().min(into.len());
            if len == 0 {
                break;
            }
            into[..len].copy_from_slice(&cached[..len]);
            into = &mut into[len..];
            offset += len as u64;
        }
        io_fault::with_retry(|| io_fault::read_exact_at(&self.file, into, offset))
    }

    /// The rest of the block that contains `offset`; empty if it is not cached and can't be loaded.
    fn cached_from(&mut self, offset: u64) -> &[u8] {
        let start = offset - offset % BLOCK_BYTES;
        let within = (offset % BLOCK_BYTES) as usize;
        let (cached_start, block) = &mut self.blocks[(offset / BLOCK_BYTES) as usize % BLOCKS];
        if *cached_start != start || block.len() <= within {
            let Some(credit) = self.credit.checked_sub(BLOCK_BYTES) else { return &[] };
            self.credit = credit;
            *cached_start = start;
            block.resize(BLOCK_BYTES as usize, 0);
            // After an error, the caller's uncached read reports it.
            let readable = io_fault::check_sectors(&self.file, start, block.len());
            let len = readable.and_then(|()| self.file.read_at(block, start)).unwrap_or(0);
            block.truncate(len);
        }
        block.get(within..).unwrap_or_default()
    }
}

/// Each bit stands for this many bytes of a file, so 10 GB of files take 2.5 MB. Shorter values could share a bit, and
/// are not recorded.
const SLOT_BYTES: u64 = 512;

/// A value file's number, and the device and inode of that file and of its heads file.
type FileIdentity = (u64, [Option<(u64, u64)>; 2]);

/// The values that one scrub has verified, by inode, so that it reads a file with several hard links only once.
///
/// A set of values in files. Locations refer to the folder that was entered last. Lookups block on the disk.
#[derive(Default)]
pub(crate) struct VerifiedValues {
    folder: Option<PathBuf>,
    /// The files of that folder that were looked up; `None` for a missing one.
    identities: BTreeMap<u64, Option<FileIdentity>>,
    /// A bit is set if a verified value begins in its slot.
    bitmaps: BTreeMap<FileIdentity, Vec<u8>>,
}

impl VerifiedValues {
    /// Continues with the value files of the store in this directory.
    pub(crate) fn enter_store(&mut self, store: &Path) {
        self.enter_folder(&store.join(NAME));
    }

    /// Continues with the value files in this folder.
    pub(crate) fn enter_folder(&mut self, folder: &Path) {
        self.folder = Some(folder.to_owned());
        self.identities = BTreeMap::new();
    }

    /// The first lookup of an inode evicts it from the page cache, so that its values are then read from the disk.
    pub(crate) fn contains(&mut self, at: Location) -> bool {
        self.bit(at).is_some_and(|(bitmap, index, mask)| bitmap.get(index).is_some_and(|byte| byte & mask != 0))
    }

    pub(crate) fn insert(&mut self, at: Location) {
        if let Some((bitmap, index, mask)) = self.bit(at) {
            bitmap.resize(bitmap.len().max(index + 1), 0);
            bitmap[index] |= mask;
        }
    }

    /// The bitmap of a value's file, and the index and mask of its bit.
    fn bit(&mut self, at: Location) -> Option<(&mut Vec<u8>, usize, u8)> {
        let folder = self.folder.as_ref()?;
        let paths = || {
            let file = folder.join(at.file.to_string());
            [file.clone(), heads_of(&file)]
        };
        let identity = *self.identities.entry(at.file).or_insert_with(|| {
            let inodes = paths().map(|path| path.metadata().ok().map(|file| (file.dev(), file.ino())));
            inodes[0].map(|_| (at.file, inodes))
        });
        let bitmap = self.bitmaps.entry(identity?).or_insert_with(|| {
            paths().iter().for_each(|path| page_cache::evict(path));
            Vec::new()
        });
        let slot = usize::try_from(at.offset / SLOT_BYTES).ok().filter(|_| at.stored_bytes() >= SLOT_BYTES)?;
        Some((bitmap, slot / 8, 1 << (slot % 8)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_copy_is_complete_although_the_store_removes_the_file_meanwhile() {
        let store = tempfile::tempdir().unwrap();
        let folder = tempfile::tempdir().unwrap();
        let original = store.path().join("1");
        let copy = folder.path().join("1");
        let bytes = vec![7; 10_000];
        fs::write(&original, &bytes).unwrap();
        link(&original, &copy).unwrap();
        let mut remove = |_| {
            fs::remove_file(&original).unwrap();
            Ok(())
        };
        SharedValues::new(folder.path().into()).detach(1, None, &mut remove).unwrap();
        assert!(fs::read(copy).unwrap() == bytes && !original.exists());
        assert_eq!(fs::read_dir(folder.path()).unwrap().count(), 1);
    }
}
