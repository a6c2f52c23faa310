//! Records the size and modification time of sled's files at each flush, to detect a file reverted to an earlier copy.
//!
//! sled checksums each leaf, but nothing ties a leaf to the metadata that points to it. With an earlier copy of a slab
//! file, sled serves old values or searches for a leaf forever (docs/internals/upstream/sled-stale-slab.md). An earlier or
//! shorter metadata log has the same effect.
//!
//! ```text
//! frame "QSTP", version 1: at rest (bool) | slabs: name -> stamp | newest log of metadata: number, stamp
//!     | checksums of those files, if the store was closed | zeros
//! stamp: bytes | seconds | nanoseconds                             (postcard; a block of 4,096 bytes as a rule)
//! ```
//!
//! The file `stamps` is written and synced before sled's files change, and again once they are durable. A store at rest
//! must match its stamps exactly. After a crash during a flush, files may be newer by the duration of a flush, but not
//! older or missing. The only other change is that opening folds the metadata log into a snapshot with the same number.
//!
//! An earlier, truncated, missing or swapped slab or newest metadata log is detected before sled opens the store.
//!
//! `tar` rounds modification times to seconds, and `cp -r` drops them. Rounded times can't be accepted: a flush
//! rewrites a slab within one second without changing its size. So closing the store also records a checksum of each
//! file, and a file with another time passes if its contents match. Without checksums, such a copy is rebuilt.
//!
//! This check does not detect:
//!
//! - a copy put back as a new file within a minute of a crash during a flush;
//! - bit rot (sled's checksums and `sled::metadata` do), or a disk that loses writes but keeps the times;
//! - an earlier copy of the whole directory (the applied marker is compared with the log);
//! - anything in a store that has no stamps yet.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{File, Metadata};
use std::io::{self, Read as _};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::time::Duration;

use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::Xxh3;

use crate::clock::{self, Instant};
use crate::codec::{binary, framed};

/// The name of the file, in the directory of the store.
const NAME: &str = "stamps";
const MAGIC: [u8; 4] = *b"QSTP";
const VERSION: u8 = 1;

/// The file is overwritten in place, in whole blocks, so it needs no new space on a full disk.
const BLOCK_BYTES: usize = 4_096;

/// A file modified more than this long after a flush began was not written by that flush. If a slower flush is
/// interrupted by a crash, the state is rebuilt.
const FLUSH_SECONDS_MAX: i64 = 60;

/// How long checksums may delay a shutdown. A store that takes longer to read gets none.
const CHECKSUM_TIME_MAX: Duration = Duration::from_secs(2);
const CHECKSUM_BUFFER_BYTES: usize = 256 * 1024;

/// The XXH3 of a file, little-endian.
type Checksum = [u8; 8];

/// The size and modification time of a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
struct Stamp {
    bytes: u64,
    seconds: i64,
    nanoseconds: i64,
}

impl Stamp {
    fn of(metadata: &Metadata) -> Self {
        Self { bytes: metadata.len(), seconds: metadata.mtime(), nanoseconds: metadata.mtime_nsec() }
    }

    const NOTHING: Self = Self { bytes: 0, seconds: i64::MIN, nanoseconds: 0 };

    /// Whether a flush that started at `began` can have changed this stamp to `now`. The time may be unchanged, if the
    /// write was within the same clock tick.
    fn may_become(self, now: Self, began: i64) -> bool {
        (now.seconds, now.nanoseconds) >= (self.seconds, self.nanoseconds)
            && (now == self || now.seconds <= began.saturating_add(FLUSH_SECONDS_MAX))
    }
}

/// The stamps of the non-empty files.
#[derive(Debug, Default, Serialize, Deserialize)]
struct StampedFiles {
    slabs: BTreeMap<String, Stamp>,
    /// The newest metadata log, with its number.
    log: Option<(u64, Stamp)>,
}

impl StampedFiles {
    /// Each file with its stamp, in the order of the checksums.
    fn each(&mut self, store: &Path) -> Vec<(PathBuf, &mut Stamp)> {
        let slabs = self.slabs.iter_mut().map(|(name, stamp)| (store.join("slabs").join(name), stamp));
        slabs.chain(self.log.iter_mut().map(|(number, stamp)| (store.join(log_name(*number)), stamp))).collect()
    }
}

#[derive(Debug, Serialize, Deserialize)]
struct Stamps {
    at_rest: bool,
    files: StampedFiles,
    /// The modification time of the stamps file, in seconds.
    #[serde(skip)]
    written: i64,
    /// The file checksums. They are encoded in the padding after the other fields, which older releases ignore.
    #[serde(skip)]
    checksums: Vec<Checksum>,
}

impl Stamps {
    fn of(at_rest: bool, files: StampedFiles) -> Self {
        Self { at_rest, files, written: 0, checksums: Vec::new() }
    }
}

/// Where sled's metadata logs ended after the last completed flush.
#[derive(Debug, Clone, Copy)]
pub(super) struct LogEnd {
    pub(super) number: u64,
    pub(super) bytes: u64,
}

/// Checks that the store's files match their stamps. Returns the stamped end of the metadata logs, if there is one.
///
/// # Errors
/// [`io::ErrorKind::InvalidData`], naming the file that differs; or an I/O error.
pub(super) fn check(store: &Path) -> io::Result<Option<LogEnd>> {
    let Some(mut stamps) = read(store)? else { return Ok(None) };
    accept_exact_copies(store, &mut stamps)?;
    let found = files(store)?;
    let folded = numbers(store, "snapshot_")?.last().copied();
    let different = different_slab(&stamps, &found).map(|name| format!("slabs/{name}"));
    let different = different.or_else(|| different_log(&stamps, found.log, folded).map(log_name));
    match different {
        None => Ok(stamps.files.log.map(|(number, stamp)| LogEnd { number, bytes: stamp.bytes })),
        Some(name) => Err(invalid(format!(
            "{name} is not the file that was flushed last: it is an earlier copy, is truncated, or was copied without its exact modification time"
        ))),
    }
}

/// Creates the stamps of a store that has none.
pub(super) fn create(store: &Path) -> io::Result<()> {
    File::create(store.join(NAME))?;
    begin(store)
}

/// Records that the files are about to change.
pub(super) fn begin(store: &Path) -> io::Result<()> {
    write(store, &Stamps::of(false, files(store)?))
}

/// Records the stamps after a flush.
pub(super) fn record(store: &Path) -> io::Result<()> {
    write(store, &Stamps::of(true, files(store)?))
}

/// Like [`record`], but syncs the slabs first. sled truncates unused space at their ends after its own sync.
pub(super) fn sync_and_record(store: &Path) -> io::Result<()> {
    let files = files(store)?;
    for name in files.slabs.keys() {
        File::open(store.join("slabs").join(name))?.sync_all()?;
    }
    write(store, &Stamps::of(true, files))
}

/// As [`sync_and_record`], after sled has closed its files. Adds their checksums.
pub(super) fn close(store: &Path) -> io::Result<()> {
    sync_and_record(store)?;
    close_within(store, CHECKSUM_TIME_MAX)
}

fn close_within(store: &Path, time: Duration) -> io::Result<()> {
    let mut stamps = Stamps::of(true, files(store)?);
    let deadline = clock::now() + time;
    for (path, _) in stamps.files.each(store) {
        let Some(checksum) = checksum(&path, Some(deadline))? else { return Ok(()) };
        stamps.checksums.push(checksum);
    }
    write(store, &stamps)
}

/// The checksum of a file; `None` if the deadline passes first.
fn checksum(path: &Path, deadline: Option<Instant>) -> io::Result<Option<Checksum>> {
    let mut file = File::open(path)?;
    let mut hasher = Xxh3::new();
    let mut buffer = vec![0; CHECKSUM_BUFFER_BYTES];
    while deadline.is_none_or(|deadline| clock::now() < deadline) {
        match file.read(&mut buffer)? {
            0 => return Ok(Some(hasher.digest().to_le_bytes())),
            bytes => hasher.update(&buffer[..bytes]),
        }
    }
    Ok(None)
}

/// Updates the stamp of each file that has another modification time, but the same size and checksum.
fn accept_exact_copies(store: &Path, stamps: &mut Stamps) -> io::Result<()> {
    for ((path, stamp), expected) in stamps.files.each(store).into_iter().zip(&stamps.checksums) {
        let Ok(found) = std::fs::metadata(&path).map(|metadata| Stamp::of(&metadata)) else { continue };
        if found != *stamp && found.bytes == stamp.bytes && checksum(&path, None)? == Some(*expected) {
            *stamp = found;
        }
    }
    Ok(())
}

/// Whether the store has a `stamps` file.
pub(super) fn exist(store: &Path) -> bool {
    store.join(NAME).exists()
}

fn invalid(text: impl Into<String>) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, text.into())
}

fn different_slab<'a>(stamps: &'a Stamps, found: &'a StampedFiles) -> Option<&'a str> {
    let stamped = &stamps.files.slabs;
    let found = &found.slabs;
    let mut names = stamped.keys().chain(found.keys());
    let different = names.find(|name| match (stamped.get(*name), found.get(*name)) {
        (Some(stamp), Some(found)) if stamps.at_rest => stamp != found,
        (Some(stamp), Some(found)) => !stamp.may_become(*found, stamps.written),
        (Some(_), None) => true,
        (None, Some(found)) => stamps.at_rest || !Stamp::NOTHING.may_become(*found, stamps.written),
        (None, None) => false,
    });
    different.map(String::as_str)
}

/// The number of the stamped metadata log, if it does not match. Logs up to `folded` are already in a snapshot.
fn different_log(stamps: &Stamps, found: Option<(u64, Stamp)>, folded: Option<u64>) -> Option<u64> {
    let (number, stamp) = stamps.files.log.filter(|(number, _)| Some(*number) > folded)?;
    let same = match found {
        Some((found, actual)) if found == number && stamps.at_rest => actual == stamp,
        Some((found, actual)) if found == number => {
            stamp.may_become(actual, stamps.written) && actual.bytes >= stamp.bytes
        }
        // The log filled up during the flush, and sled started the next one.
        Some((found, _)) => !stamps.at_rest && found > number,
        None => false,
    };
    (!same).then_some(number)
}

fn files(store: &Path) -> io::Result<StampedFiles> {
    let mut slabs = BTreeMap::new();
    for entry in entries(&store.join("slabs"))? {
        let metadata = entry.metadata()?;
        if let Ok(name) = entry.file_name().into_string()
            && metadata.len() > 0
        {
            slabs.insert(name, Stamp::of(&metadata));
        }
    }
    for number in numbers(store, "log_")?.into_iter().rev() {
        match std::fs::metadata(store.join(log_name(number))) {
            Ok(metadata) if metadata.len() > 0 => {
                return Ok(StampedFiles { slabs, log: Some((number, Stamp::of(&metadata))) });
            }
            Ok(_) => {}
            // sled may fold older logs into a snapshot at any time.
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => return Err(error),
        }
    }
    Ok(StampedFiles { slabs, log: None })
}

pub(super) fn log_name(number: u64) -> String {
    format!("metadata/log_{number:016x}")
}

/// The numbers of the files of sled's metadata whose names begin with `prefix`.
pub(super) fn numbers(store: &Path, prefix: &str) -> io::Result<BTreeSet<u64>> {
    let names = entries(&store.join("metadata"))?.into_iter().filter_map(|entry| entry.file_name().into_string().ok());
    Ok(names.filter_map(|name| u64::from_str_radix(name.strip_prefix(prefix)?, 16).ok()).collect())
}

/// The entries of a directory; empty if it does not exist yet.
fn entries(directory: &Path) -> io::Result<Vec<std::fs::DirEntry>> {
    match std::fs::read_dir(directory) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
        entries => entries?.collect(),
    }
}

fn read(store: &Path) -> io::Result<Option<Stamps>> {
    let path = store.join(NAME);
    let bytes = match std::fs::read(&path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        bytes => bytes?,
    };
    let written = std::fs::metadata(path)?.mtime();
    let (_, body) = framed::open(MAGIC, VERSION, &bytes).map_err(|error| invalid(format!("{NAME}: {error}")))?;
    let (stamps, rest) = binary::decode_prefix::<Stamps>(body).map_err(|error| invalid(format!("{NAME}: {error}")))?;
    Ok(Some(Stamps { written, checksums: binary::decode(rest).unwrap_or_default(), ..stamps }))
}

fn write(store: &Path, stamps: &Stamps) -> io::Result<()> {
    let mut body = postcard::to_vec(&(stamps, &stamps.checksums)).map_err(io::Error::other)?;
    let framed_bytes = (body.len() + framed::OVERHEAD_BYTES).next_multiple_of(BLOCK_BYTES);
    body.resize(framed_bytes - framed::OVERHEAD_BYTES, 0);
    let frame = framed::seal(MAGIC, VERSION, &body);
    let file = match File::options().write(true).open(store.join(NAME)) {
        // A new file would make the removal of the directory fail, if that is under way. The next opening creates one.
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        opened => opened?,
    };
    file.write_all_at(&frame, 0)?;
    file.set_len(frame.len() as u64)?;
    file.sync_data()
}

#[cfg(test)]
mod tests {
    use std::path::PathBuf;
    use std::time::{Duration, UNIX_EPOCH};

    use tempfile::TempDir;

    use super::*;

    const NOON: Duration = Duration::from_secs(1_000_000);

    fn write_at(path: &Path, bytes: usize, time: Duration) {
        std::fs::write(path, vec![1; bytes]).unwrap();
        set(path, time);
    }

    fn set(path: &Path, time: Duration) {
        File::options().write(true).open(path).unwrap().set_modified(UNIX_EPOCH + time).unwrap();
    }

    /// A store whose files were modified at `NOON`, and stamped by `how` at the same time.
    fn stamped(how: fn(&Path) -> io::Result<()>) -> (TempDir, PathBuf) {
        let dir = tempfile::tempdir().unwrap();
        let store = dir.path().to_owned();
        for folder in ["slabs", "metadata"] {
            std::fs::create_dir(store.join(folder)).unwrap();
        }
        for (name, bytes) in [
            ("slabs/64", 128),
            ("slabs/80", 160),
            ("slabs/96", 0),
            (log_name(7).as_str(), 50),
            (log_name(8).as_str(), 0),
        ] {
            write_at(&store.join(name), bytes, NOON);
        }
        create(&store).and_then(|()| how(&store)).unwrap();
        set(&store.join(NAME), NOON);
        check(&store).unwrap();
        (dir, store)
    }

    #[test]
    fn a_store_that_is_being_removed_gets_no_new_stamps() {
        let (_dir, store) = stamped(begin);
        std::fs::remove_file(store.join(NAME)).unwrap();
        begin(&store).and_then(|()| close(&store)).unwrap();
        assert!(!store.join(NAME).exists());
    }

    #[test]
    fn every_file_of_a_synced_store_must_match_its_recorded_size_and_mtime() {
        let later = NOON + Duration::from_nanos(1);
        for (name, bytes, time) in [
            ("slabs/64", 128, later),
            ("slabs/64", 192, NOON),
            ("slabs/64", 0, NOON),
            ("slabs/96", 96, NOON),
            ("metadata/log_0000000000000007", 50, later),
            ("metadata/log_0000000000000007", 40, NOON),
            ("metadata/log_0000000000000007", 0, NOON),
            ("metadata/log_0000000000000008", 40, NOON),
        ] {
            let (_dir, store) = stamped(sync_and_record);
            write_at(&store.join(name), bytes, time);
            let refused = check(&store).unwrap_err();
            assert_eq!(refused.kind(), io::ErrorKind::InvalidData, "{name} {bytes} {time:?}: {refused}");
        }
    }

    #[test]
    fn after_an_interrupted_flush_files_may_be_slightly_newer_than_recorded_but_not_older() {
        let soon = Duration::from_secs(5);
        let long_after = Duration::from_secs(100);
        let before = Duration::from_secs(1);
        for (name, bytes, time, fine) in [
            ("slabs/64", 64, NOON + soon, true),
            ("slabs/64", 192, NOON, true),
            ("slabs/64", 128, NOON + long_after, false),
            ("slabs/64", 128, NOON - before, false),
            ("slabs/64", 0, NOON, false),
            ("slabs/96", 96, NOON + soon, true),
            ("slabs/96", 96, NOON + long_after, false),
            ("metadata/log_0000000000000007", 60, NOON + soon, true),
            ("metadata/log_0000000000000007", 40, NOON + soon, false),
            ("metadata/log_0000000000000007", 0, NOON + soon, false),
            ("metadata/log_0000000000000008", 40, NOON + soon, true),
        ] {
            let (_dir, store) = stamped(begin);
            write_at(&store.join(name), bytes, time);
            assert_eq!(check(&store).is_ok(), fine, "{name} {bytes} {time:?}");
        }
    }

    #[test]
    fn a_missing_sled_metadata_log_is_accepted_if_a_metadata_snapshot_replaced_it() {
        let (_dir, store) = stamped(record);
        std::fs::remove_file(store.join(log_name(7))).unwrap();
        check(&store).unwrap_err();
        write_at(&store.join("metadata/snapshot_0000000000000006"), 10, NOON);
        check(&store).unwrap_err();
        write_at(&store.join("metadata/snapshot_0000000000000007"), 10, NOON);
        check(&store).unwrap();
    }

    #[test]
    fn corrupt_stamps_are_detected_and_a_store_without_stamps_is_accepted() {
        let (_dir, store) = stamped(record);
        let path = store.join(NAME);
        let bytes = std::fs::read(&path).unwrap();
        assert_eq!(bytes.len(), BLOCK_BYTES);
        for bit in (0..bytes.len() * 8).step_by(97) {
            let mut bad = bytes.clone();
            bad[bit / 8] ^= 1 << (bit % 8);
            std::fs::write(&path, bad).unwrap();
            assert_eq!(check(&store).unwrap_err().kind(), io::ErrorKind::InvalidData, "bit {bit}");
        }
        std::fs::remove_file(path).unwrap();
        check(&store).unwrap();
    }

    #[test]
    fn a_changed_mtime_in_a_closed_store_is_accepted_only_if_the_file_checksum_matches() {
        for name in ["slabs/64", "metadata/log_0000000000000007"] {
            let (_dir, store) = stamped(|store| close_within(store, Duration::from_hours(1)));
            let path = store.join(name);
            set(&path, NOON + Duration::from_secs(1_000));
            check(&store).unwrap();
            File::options().write(true).open(&path).unwrap().write_all_at(&[2], 9).unwrap();
            set(&path, NOON + Duration::from_nanos(1));
            assert_eq!(check(&store).unwrap_err().kind(), io::ErrorKind::InvalidData, "{name}");
        }
    }

    #[test]
    fn a_store_that_takes_too_long_to_read_closes_without_checksums() {
        let (_dir, store) = stamped(|store| record(store).and_then(|()| close_within(store, Duration::ZERO)));
        set(&store.join("slabs/64"), NOON + Duration::from_secs(1));
        check(&store).unwrap_err();
    }
}
