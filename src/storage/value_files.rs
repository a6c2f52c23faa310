//! [`ValueFiles`]: stores large values in files in the store's directory.
//!
//! ```text
//! values/<number>: "QVAL" | version 1 (1) | zeros (3) | values
//! value: length (4) | owner (12) | CRC-32C of the value (4) | CRC-32C of the head before it (4) | the value
//! ```
//!
//! Numbers are little-endian. A value is written with one system call, together with others if possible, and read with
//! one, without copies in memory. A value that differs from what was written gives [`Error::Damaged`].
//!
//! Files stay open for reading, up to [`open_value_files_max`]. Each opening starts a new file, so nothing is appended
//! after a torn tail.

mod linked;
mod rewrite;
mod shared;

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, IoSlice, Write as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::{Mutex, RwLock};
use rustix::process::{Resource, getrlimit};

pub(crate) use self::shared::SharedValues;
pub use self::shared::write_value_file;
use super::engine::Error;
use super::values::{HEAD_BYTES, LinkedFile, Location, LogChunk, LoggedValue, PREAMBLE_BYTES, ValueOwner, Values};
use crate::host::{disk_space, io_fault, page_cache};
pub(crate) use shared::VerifiedValues;

/// The name of the subdirectory in the store's directory.
const NAME: &str = "values";

/// Magic, version, and zeros.
const PREAMBLE: [u8; PREAMBLE_BYTES as usize] = *b"QVAL\x01\0\0\0";

/// A file of this size takes no more values.
const FILE_BYTES: u64 = 64 * 1024 * 1024;

/// Nor does a file of the disk's size divided by this. Garbage collection must copy it within the reserved disk space.
const DISK_DIVISOR: u64 = 64;

/// Values are written and fsynced in steps of this size, because the log's fsyncs on the same disk wait for them.
const SYNC_EVERY_BYTES: u64 = 2 * 1024 * 1024;

/// The step between fsyncs during a bulk load. With small steps, the disk and the writer wait for each other in turn.
const BULK_SYNC_EVERY_BYTES: u64 = 32 * 1024 * 1024;

/// The descriptors of a process that are never used to keep more value files open.
const DESCRIPTORS_EXEMPT: u64 = 1024;

/// A store keeps one value file open for each this many further descriptors, up to enough for 64 GiB of values.
const DESCRIPTORS_PER_OPEN_FILE: u64 = 32;
const OPEN_FILES_MAX: u64 = 1024;

/// How many value files a store keeps open for reading. Each takes up to two descriptors.
pub(crate) fn open_value_files_max() -> usize {
    let limit = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
    (limit.saturating_sub(DESCRIPTORS_EXEMPT) / DESCRIPTORS_PER_OPEN_FILE).clamp(1, OPEN_FILES_MAX) as usize
}

const HEAD: usize = HEAD_BYTES as usize;
type ValueHead = [u8; HEAD];

/// The long values of one store.
pub(super) struct ValueFiles {
    directory: PathBuf,
    writing: Mutex<WriterState>,
    /// The files that are open for reading, by number; at most `open_max`.
    open: RwLock<BTreeMap<u64, Arc<OpenFile>>>,
    open_max: usize,
    file_bytes: u64,
}

/// A file that is open to be read.
struct OpenFile {
    file: File,
    /// The `.heads` file with the value headers, if this file is a hard link to a Raft log chunk.
    heads: Option<File>,
}

impl OpenFile {
    /// Returns `None` if there is no such file.
    fn open(path: &Path) -> io::Result<Option<Self>> {
        // Open the `.heads` file first, because it is removed last. A linked log chunk is then never mistaken for a
        // plain value file.
        let heads = none_if_missing(File::open(linked::heads_of(path)))?;
        Ok(none_if_missing(File::open(path))?.map(|file| Self { file, heads }))
    }

    /// Reads a value together with its header.
    fn read(&self, into: &mut [u8], offset: u64) -> io::Result<()> {
        page_cache::read_exact_at(&self.file, into, offset)?;
        self.heads.as_ref().map_or(Ok(()), |heads| linked::read_head(heads, offset + HEAD_BYTES, &mut into[..HEAD]))
    }
}

struct WriterState {
    /// The number of the next file.
    next: u64,
    current: Option<CurrentFile>,
    link: Option<linked::LinkedChunk>,
    /// The files written since the last sync.
    unsynced: Vec<Arc<File>>,
    /// The error of an intermediate fsync, which the system reports only once.
    failed: Option<io::ErrorKind>,
    /// The bytes between two intermediate fsyncs.
    sync_every: u64,
}

/// The file that values are appended to.
struct CurrentFile {
    number: u64,
    file: Arc<File>,
    end: u64,
    /// Its length at the last intermediate fsync.
    synced: u64,
}

impl ValueFiles {
    /// Opens the value files of a store. This process must hold the store's lock.
    pub(super) fn open(store: &Path) -> Result<Self, Error> {
        let writing = Mutex::new(WriterState {
            next: 1,
            current: None,
            link: None,
            unsynced: Vec::new(),
            failed: None,
            sync_every: SYNC_EVERY_BYTES,
        });
        let disk_share = disk_space(store).map(|disk| disk.size / DISK_DIVISOR);
        let file_bytes =
            disk_share.filter(|bytes| (PREAMBLE_BYTES + 1..FILE_BYTES).contains(bytes)).unwrap_or(FILE_BYTES);
        let files = Self {
            directory: store.join(NAME),
            writing,
            open: RwLock::default(),
            open_max: open_value_files_max(),
            file_bytes,
        };
        linked::remove_orphaned_heads(&files.directory)
            .and_then(|()| files.remove_unfinished_copy())
            .map_err(|source| Error::Io { action: format!("clean up {}", files.directory.display()), source })?;
        if let Some((last, _)) = files.files()?.last_key_value() {
            files.writing.lock().next = last + 1;
        }
        Ok(files)
    }

    /// Returns once all values appended so far are on stable storage.
    pub(super) fn sync(&self) -> io::Result<()> {
        let unsynced = std::mem::take(&mut self.writing.lock().unsynced);
        unsynced.iter().try_for_each(|file| file.sync_data())?;
        self.writing.lock().failed.map_or(Ok(()), |kind| Err(kind.into()))
    }

    /// Makes the next reads come from the disk.
    pub(super) fn forget_pages(&self) {
        // An open file would stay readable after it was deleted or replaced.
        self.open.write().clear();
        page_cache::evict(&self.directory);
    }

    fn path(&self, file: u64) -> PathBuf {
        self.directory.join(file.to_string())
    }

    fn error(&self, action: &str, file: u64, source: io::Error) -> Error {
        Error::Io { action: format!("{action} {}", self.path(file).display()), source }
    }

    /// Opens a file to read; `None` if there is none.
    fn opened(&self, number: u64) -> io::Result<Option<Arc<OpenFile>>> {
        if let Some(file) = self.open.read().get(&number) {
            return Ok(Some(Arc::clone(file)));
        }
        // Opened under the lock, so that a file that is removed meanwhile does not stay open.
        let mut open = self.open.write();
        if open.len() >= self.open_max {
            // The oldest file has the fewest live values.
            open.pop_first();
        }
        let file = OpenFile::open(&self.path(number))?.map(Arc::new);
        open.extend(file.clone().map(|file| (number, file)));
        Ok(file)
    }

    fn create_directory(&self) -> io::Result<()> {
        if self.directory.exists() {
            return Ok(());
        }
        fs::create_dir(&self.directory)?;
        self.directory.parent().map_or(Ok(()), |store| File::open(store)?.sync_all())
    }

    /// Creates a value file, and makes its directory entry durable.
    fn begin(&self, number: u64) -> io::Result<CurrentFile> {
        self.create_directory()?;
        let mut file = File::create_new(self.path(number))?;
        file.write_all(&PREAMBLE)?;
        File::open(&self.directory)?.sync_all()?;
        Ok(CurrentFile { number, file: Arc::new(file), end: PREAMBLE_BYTES, synced: 0 })
    }
}

fn none_if_missing<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}

impl WriterState {
    /// Stops appending to a file.
    fn close(&mut self, file: u64) {
        self.current.take_if(|current| current.number == file);
        self.link.take_if(|link| link.number == file);
    }

    /// Writes values until the file is full or one sync step is reached, but at least one.
    fn write(current: &mut CurrentFile, file_bytes: u64, values: &[(ValueOwner, Bytes)]) -> io::Result<Vec<Location>> {
        let mut locations = Vec::new();
        let mut heads = Vec::new();
        let begin = current.end;
        for (owner, value) in values {
            if current.end >= file_bytes.min(begin + SYNC_EVERY_BYTES) {
                break;
            }
            let len = u32::try_from(value.len()).map_err(|_| io::Error::from(io::ErrorKind::FileTooLarge))?;
            let location = Location { file: current.number, offset: current.end, len };
            current.end = location.end();
            locations.push(location);
            heads.push(head(owner, len, value));
        }
        let pieces = heads.iter().zip(values).flat_map(|(head, (_, value))| [IoSlice::new(head), IoSlice::new(value)]);
        let mut pieces: Vec<IoSlice<'_>> = pieces.collect();
        let mut file = &*current.file;
        let mut rest = &mut pieces[..];
        while !rest.is_empty() {
            match file.write_vectored(rest) {
                Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
                Ok(written) => IoSlice::advance_slices(&mut rest, written),
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
        page_cache::write_back(file, begin..current.end);
        Ok(locations)
    }
}

fn head(owner: &ValueOwner, len: u32, value: &[u8]) -> ValueHead {
    let mut head = [0; HEAD];
    head[..4].copy_from_slice(&len.to_le_bytes());
    head[4..16].copy_from_slice(owner);
    head[16..20].copy_from_slice(&crc32c::crc32c(value).to_le_bytes());
    let sum = crc32c::crc32c(&head[..20]);
    head[20..].copy_from_slice(&sum.to_le_bytes());
    head
}

/// The owner and length in a value header; `None` if the header is invalid.
fn decode_head(head: &ValueHead) -> Option<(ValueOwner, u32)> {
    let (fields, sum) = head.split_last_chunk::<4>()?;
    let (len, rest) = fields.split_first_chunk::<4>()?;
    let owner = rest.first_chunk::<12>()?;
    (crc32c::crc32c(fields) == u32::from_le_bytes(*sum)).then(|| (*owner, u32::from_le_bytes(*len)))
}

/// Verifies and returns a value of a file in `directory`. `read` reads the value together with its header.
fn read_value(
    directory: &Path,
    owner: &ValueOwner,
    at: Location,
    read: impl FnOnce(&mut [u8]) -> io::Result<()>,
) -> Result<Bytes, Error> {
    let path = || directory.join(at.file.to_string());
    let error = |source| Error::Io { action: format!("read {}", path().display()), source };
    let stored = usize::try_from(at.stored_bytes()).map_err(|_| error(io::ErrorKind::OutOfMemory.into()))?;
    let mut bytes = vec![0; stored];
    let fault = match read(&mut bytes) {
        Ok(()) if bytes[..HEAD] == head(owner, at.len, &bytes[HEAD..]) => return Ok(Bytes::from(bytes).slice(HEAD..)),
        Ok(()) => "does not match its checksum",
        Err(source) if source.kind() == io::ErrorKind::UnexpectedEof => "is truncated",
        Err(source) => return Err(error(source)),
    };
    let Location { offset, len, .. } = at;
    Err(Error::Damaged(format!("the value of {len} bytes at byte {offset} of {} {fault}", path().display())))
}

impl Values for ValueFiles {
    fn append(&self, values: &[(ValueOwner, Bytes)]) -> Result<Vec<Location>, Error> {
        let mut writing = self.writing.lock();
        let mut locations: Vec<Location> = Vec::with_capacity(values.len());
        while locations.len() < values.len() {
            // After a failure the end of the file is unknown, so the next value starts a new file.
            let mut current = match writing.current.take().filter(|current| current.end < self.file_bytes) {
                Some(current) => current,
                None => {
                    let number = writing.next;
                    writing.next += 1;
                    self.begin(number).map_err(|source| self.error("create", number, source))?
                }
            };
            if writing.unsynced.last().is_none_or(|last| !Arc::ptr_eq(last, &current.file)) {
                writing.unsynced.push(Arc::clone(&current.file));
            }
            if current.end - current.synced >= writing.sync_every {
                let synced = current.file.sync_data().inspect_err(|error| writing.failed = Some(error.kind()));
                synced.map_err(|source| self.error("sync", current.number, source))?;
                current.synced = current.end;
            }
            let written = WriterState::write(&mut current, self.file_bytes, &values[locations.len()..]);
            locations.extend(written.map_err(|source| self.error("write to", current.number, source))?);
            writing.current = Some(current);
        }
        Ok(locations)
    }

    fn begin_bulk_load(&self) {
        self.writing.lock().sync_every = BULK_SYNC_EVERY_BYTES;
    }

    fn link(&self, chunk: &LogChunk, values: &[LoggedValue<'_>]) -> Result<Vec<Location>, Error> {
        self.link_chunk(chunk, values)
    }

    fn linked(&self) -> Result<BTreeMap<u64, LinkedFile>, Error> {
        linked::all(&self.directory)
            .map_err(|source| Error::Io { action: format!("list {}", self.directory.display()), source })
    }

    fn read(&self, owner: &ValueOwner, at: Location) -> Result<Option<Bytes>, Error> {
        let error = |source| self.error("read", at.file, source);
        let Some(file) = self.opened(at.file).map_err(error)? else { return Ok(None) };
        read_value(&self.directory, owner, at, |into| file.read(into, at.offset)).map(Some)
    }

    fn rewrite(&self, owner: &ValueOwner, at: Location, value: &[u8]) -> io::Result<()> {
        none_if_missing(self.rewrite_value(owner, at, value)).map(drop)
    }

    fn read_ahead(&self, at: Location) -> bool {
        let Ok(Some(open)) = self.opened(at.file) else { return false };
        if let Some(heads) = &open.heads {
            let slot = linked::slot(at.offset + HEAD_BYTES);
            page_cache::read_ahead(heads, slot..slot + HEAD_BYTES);
        }
        page_cache::read_ahead(&open.file, at.offset..at.end())
    }

    fn adopt(&self, folder: &Path) -> io::Result<()> {
        let mut writing = self.writing.lock();
        self.create_directory()?;
        for entry in fs::read_dir(folder)? {
            let entry = entry?;
            let Some(number) = entry.file_name().to_str().and_then(|name| name.parse::<u64>().ok()) else { continue };
            writing.next = writing.next.max(number.saturating_add(1));
            shared::link(&entry.path(), &self.path(number))?;
        }
        // The link count is in the inode, so each file must be synced too.
        fs::read_dir(&self.directory)?.try_for_each(|entry| File::open(entry?.path())?.sync_all())?;
        File::open(&self.directory)?.sync_all()
    }

    fn share(&self, file: u64, folder: &Path) -> io::Result<()> {
        shared::link(&self.path(file), &folder.join(file.to_string()))
    }

    fn files(&self) -> Result<BTreeMap<u64, u64>, Error> {
        let list = || -> io::Result<BTreeMap<u64, u64>> {
            let mut files = BTreeMap::new();
            for entry in none_if_missing(fs::read_dir(&self.directory))?.into_iter().flatten() {
                let entry = entry?;
                if let Some(number) = entry.file_name().to_str().and_then(|name| name.parse().ok()) {
                    // Garbage collection may have just removed it.
                    files.extend(none_if_missing(entry.metadata())?.map(|file| (number, file.len())));
                }
            }
            Ok(files)
        };
        list().map_err(|source| Error::Io { action: format!("list {}", self.directory.display()), source })
    }

    fn list(&self, file: u64, from: u64, limit: usize) -> Result<Vec<(ValueOwner, Location)>, Error> {
        self.writing.lock().close(file);
        let error = |source| self.error("read", file, source);
        let mut found = Vec::new();
        let mut offset = from.max(PREAMBLE_BYTES);
        let Some(opened) = self.opened(file).map_err(error)? else { return Ok(found) };
        if let Some(heads) = &opened.heads {
            return linked::list(heads, file, from, limit).map_err(error);
        }
        let length = opened.file.metadata().map_err(error)?.len();
        while found.len() < limit && offset + HEAD_BYTES <= length {
            let mut head = [0; HEAD];
            io_fault::read_past_bad_sectors(&opened.file, &mut head, offset).map_err(error)?;
            let Some((owner, len)) = decode_head(&head) else { break };
            let location = Location { file, offset, len };
            offset = location.end();
            if offset <= length {
                found.push((owner, location));
            }
        }
        Ok(found)
    }

    fn remove(&self, file: u64) -> Result<(), Error> {
        // Held throughout, so that a repair does not bring the file back.
        let mut writing = self.writing.lock();
        writing.close(file);
        let paths = [self.path(file), linked::heads_of(&self.path(file))];
        let removed = paths.iter().try_for_each(|path| none_if_missing(fs::remove_file(path)).map(drop));
        // Close the cached handle of the removed file only after the lock is released, because that may free its space.
        let _open = self.open.write().remove(&file);
        removed.map_err(|source| self.error("remove", file, source))
    }
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use super::*;

    #[test]
    fn files_stay_open_up_to_the_limit_until_they_are_removed() {
        let store = tempfile::tempdir().unwrap();
        let append = |byte| ValueFiles::open(store.path()).unwrap().append(&[([0; 12], vec![byte].into())]).unwrap()[0];
        let locations = [0, 1, 2].map(append);
        let files = ValueFiles { open_max: 2, ..ValueFiles::open(store.path()).unwrap() };
        let open = || files.open.read().keys().copied().collect::<Vec<_>>();
        for byte in [0_u8, 1, 2, 0] {
            assert_eq!(files.read(&[0; 12], locations[usize::from(byte)]).unwrap().unwrap(), vec![byte]);
        }
        assert_eq!(open(), [1, 3]);
        files.remove(3).unwrap();
        assert_eq!((files.read(&[0; 12], locations[2]).unwrap(), open()), (None, vec![1]));
    }

    #[test]
    fn an_open_file_that_was_truncated_is_corrupt_until_it_is_removed() {
        let store = tempfile::tempdir().unwrap();
        let files = ValueFiles::open(store.path()).unwrap();
        let at = files.append(&[([0; 12], "value".into())]).unwrap()[0];
        assert_eq!(files.read(&[0; 12], at).unwrap().unwrap(), "value");
        File::create(files.path(at.file)).unwrap();
        assert!(matches!(files.read(&[0; 12], at), Err(Error::Damaged(_))));
        files.remove(at.file).unwrap();
        assert_eq!(files.read(&[0; 12], at).unwrap(), None);
    }

    #[test]
    fn a_failed_intermediate_sync_fails_all_later_syncs() {
        let store = tempfile::tempdir().unwrap();
        let files = ValueFiles::open(store.path()).unwrap();
        let step = [(ValueOwner::default(), Bytes::from(vec![7; SYNC_EVERY_BYTES as usize]))];
        files.append(&step).unwrap();
        // `/dev/null` accepts writes, but fails fsync.
        let failing = File::options().write(true).open("/dev/null").unwrap();
        files.writing.lock().current.as_mut().unwrap().file = Arc::new(failing);
        assert!(matches!(files.append(&step), Err(Error::Io { action, .. }) if action.starts_with("sync")));
        assert!(files.sync().is_err());
        assert!(files.sync().is_err(), "the error persists although no unsynced file is left");
    }
}
