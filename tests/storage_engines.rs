//! Storage engines: the conformance suite, random histories against a model, and engine-specific behaviour.

use std::collections::BTreeMap;
use std::fs::File;
use std::ops::Bound;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use proptest::collection::vec;
use proptest::prelude::*;
use quorate::internals::encryption::Keyring;
use quorate::internals::harness::open_store;
use quorate::internals::storage::{Engine, Error, Order, Scan, Section, SledConfig, Write};
use tempfile::TempDir;

use crate::storage::conformance::{self, Medium};
use crate::storage::{FaultPoint, MemoryEngine};

/// A temporary directory, and the sled configuration with which it is opened.
struct Directory(TempDir, SledConfig);

impl Directory {
    fn new() -> Self {
        Self(TempDir::new().expect("a temporary directory"), SledConfig::default())
    }

    /// With so little memory that leaves are evicted all the time and every flush reopens the store.
    fn starved() -> Self {
        Self(Self::new().0, SledConfig { cache_bytes: 1, pinned_bytes: 0, ..SledConfig::default() })
    }
}

impl Medium for Directory {
    fn open(&self) -> Result<Box<dyn Engine>, Error> {
        open_store(&self.0.path().join("state"), &self.1, None)
    }
}

/// A directory with an encrypted store, and its keyring.
struct Encrypted(Directory, Arc<Keyring>);

impl Encrypted {
    fn new(directory: Directory) -> Self {
        Self(directory, Arc::new(Keyring::ephemeral()))
    }
}

impl Medium for Encrypted {
    fn open(&self) -> Result<Box<dyn Engine>, Error> {
        let Self(Directory(home, config), keyring) = self;
        open_store(&home.path().join("state"), config, Some(Arc::clone(keyring)))
    }
}

#[apply(long_tier!)]
#[apply(concurrent_test!)]
fn the_encrypted_sled_engine_passes_the_conformance_suite() {
    conformance::check(|| Encrypted::new(Directory::new()));
    conformance::check(|| Encrypted::new(Directory::starved()));
}

#[apply(concurrent_test!)]
fn an_encrypted_store_hides_its_rows_detects_tampering_and_frees_deleted_rows() {
    let all = |engine: &dyn Engine| {
        let (start, end) = (Bound::Unbounded, Bound::Unbounded);
        engine.scan(Scan { start, end, order: Order::Ascending, limit: ENDLESS, bytes_max: ENDLESS })
    };
    let (store, keys) = (Encrypted::new(Directory::new()), (0..40).map(|at| Bytes::from(format!("secret{at}"))));
    let puts = keys.clone().map(|key| Write::Put(key, "secret".repeat(35).into()));
    store.open().unwrap().commit(puts.collect()).unwrap();
    let below = all(&*store.0.open().unwrap()).unwrap();
    for (at, (key, value)) in below.iter().enumerate() {
        assert!(!String::from_utf8_lossy(&[&key[..], value].concat()).contains("secret"));
        for forged in [Write::Delete(key.clone()), Write::Put(key.clone(), below[(at + 1) % below.len()].1.clone())] {
            store.0.open().unwrap().commit(vec![forged]).unwrap();
            assert!(matches!(store.open().and_then(|engine| all(&*engine)), Err(Error::Damaged(_))), "{key:?}");
        }
        store.0.open().unwrap().commit(vec![Write::Put(key.clone(), value.clone())]).unwrap();
    }
    store.open().unwrap().commit(keys.map(Write::Delete).collect()).unwrap();
    assert_eq!(all(&*store.0.open().unwrap()).unwrap().len(), 2, "the first page and its fence");
}

/// A disk in memory that outlives its engine handles.
struct Disk(MemoryEngine);

impl Medium for Disk {
    fn open(&self) -> Result<Box<dyn Engine>, Error> {
        Ok(Box::new(self.0.clone()))
    }
}

#[apply(concurrent_test!)]
fn the_sled_engine_passes_the_conformance_suite() {
    conformance::check(Directory::new);
}

#[apply(long_tier!)]
#[apply(concurrent_test!)]
fn the_sled_engine_passes_the_conformance_suite_with_cache_evictions_and_reopening() {
    conformance::check(Directory::starved);
}

#[apply(concurrent_test!)]
fn the_in_memory_engine_passes_the_conformance_suite() {
    conformance::check(|| Disk(MemoryEngine::new()));
}

/// A section of an in-memory engine, between two rows that are outside it.
struct Part(MemoryEngine);

impl Medium for Part {
    fn open(&self) -> Result<Box<dyn Engine>, Error> {
        self.0.commit(["part", "paru"].map(put).to_vec())?;
        Ok(Box::new(Section::new(Arc::new(self.0.clone()), b"part:")))
    }
}

#[apply(concurrent_test!)]
fn a_key_prefix_section_of_an_engine_passes_the_conformance_suite() {
    conformance::check(|| Part(MemoryEngine::new()));
}

const ENDLESS: usize = usize::MAX;

fn put(name: &'static str) -> Write {
    Write::Put(Bytes::from_static(name.as_bytes()), Bytes::from_static(b"x"))
}

fn names(engine: &dyn Engine) -> Vec<String> {
    let scan = Scan {
        start: Bound::Unbounded,
        end: Bound::Unbounded,
        order: Order::Ascending,
        limit: ENDLESS,
        bytes_max: ENDLESS,
    };
    let pairs = engine.scan(scan).expect("scan");
    pairs.iter().map(|(key, _)| String::from_utf8_lossy(key).into_owned()).collect()
}

#[apply(concurrent_test!)]
fn a_crash_keeps_all_flushed_commits_and_a_prefix_of_the_unflushed_commits() {
    for (keep, expected) in [(0, vec!["a"]), (1, vec!["a", "b"]), (2, vec!["a", "b", "c"]), (9, vec!["a", "b", "c"])] {
        let disk = MemoryEngine::new();
        disk.commit(vec![put("a")]).expect("commit");
        disk.flush().expect("flush");
        disk.commit(vec![put("b")]).expect("commit");
        disk.commit(vec![put("c")]).expect("commit");
        assert_eq!(disk.unflushed(), 2);
        assert_eq!(disk.crash(keep), keep.min(2));
        assert_eq!(names(&disk), expected, "kept {keep}");
        assert_eq!(disk.unflushed(), 0);
    }
}

#[apply(concurrent_test!)]
fn the_size_of_the_in_memory_engine_is_that_of_its_durable_rows() {
    let disk = MemoryEngine::new();
    disk.commit(vec![put("a"), put("bb")]).unwrap();
    disk.flush().unwrap();
    disk.commit(vec![Write::Put("a".into(), "longer".into()), Write::Delete("bb".into())]).unwrap();
    disk.commit(vec![put("lost")]).unwrap();
    assert_eq!(disk.size_on_disk().unwrap(), 5);
    disk.crash(1);
    assert_eq!(disk.size_on_disk().unwrap(), 7);
}

#[apply(concurrent_test!)]
fn a_failed_commit_applies_nothing_and_the_engine_keeps_failing_until_a_restart() {
    let disk = MemoryEngine::new();
    disk.fail(FaultPoint::Commit, 2);
    disk.commit(vec![put("a")]).expect("the first call is before the fault");
    assert!(matches!(disk.commit(vec![put("b")]), Err(Error::Io { .. })));
    assert!(matches!(disk.commit(vec![put("c")]), Err(Error::Io { .. })));
    assert!(matches!(disk.flush(), Err(Error::Io { .. })));
    disk.crash(ENDLESS);
    assert_eq!(names(&disk), ["a"]);
}

#[apply(concurrent_test!)]
fn a_failed_flush_makes_nothing_durable_and_the_engine_keeps_failing_until_a_restart() {
    let disk = MemoryEngine::new();
    disk.commit(vec![put("a")]).expect("commit");
    disk.fail(FaultPoint::Flush, 1);
    assert!(matches!(disk.flush(), Err(Error::Io { .. })));
    assert!(matches!(disk.flush(), Err(Error::Io { .. })));
    assert!(matches!(disk.get(b"a"), Err(Error::Io { .. })), "reads fail after a failed flush");
    assert_eq!(disk.crash(0), 0);
    assert_eq!(disk.get(b"a").expect("get"), None);
    disk.flush().expect("flush");
}

#[apply(concurrent_test!)]
fn an_injected_read_fault_fails_only_one_read() {
    let disk = MemoryEngine::new();
    disk.fail(FaultPoint::Read, 2);
    disk.get(b"a").expect("the first call is before the fault");
    assert!(matches!(disk.get(b"a"), Err(Error::Io { .. })));
    disk.get(b"a").expect("the fault has struck");
}

#[apply(concurrent_test!)]
fn opening_a_directory_locked_by_another_engine_fails_with_in_use() {
    let directory = Directory::new();
    let engine = directory.open().expect("open");
    let impatient = SledConfig { lock_timeout: Duration::from_millis(100), ..SledConfig::default() };
    let refused = open_store(&directory.0.path().join("state"), &impatient, None);
    assert!(matches!(refused, Err(Error::InUse(_))), "{:?}", refused.err());
    drop(engine);
    directory.open().expect("the directory is free again");
}

#[apply(concurrent_test!)]
fn short_lived_threads_can_share_one_engine() {
    let directory = Directory::new();
    let engine = directory.open().expect("open");
    for round in 0..8_u8 {
        std::thread::scope(|scope| {
            for thread in 0..4_u8 {
                let engine = &engine;
                scope.spawn(move || {
                    let key = Bytes::from(vec![round, thread]);
                    engine.commit(vec![Write::Put(key.clone(), key.clone())]).expect("commit");
                    assert_eq!(engine.get(&key).expect("get"), Some(key));
                });
            }
        });
    }
    assert_eq!(names(&*engine).len(), 32);
}

/// The files below a directory, sorted by path.
fn files(directory: &Path) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for entry in std::fs::read_dir(directory).expect("a directory") {
        let path = entry.expect("an entry").path();
        if path.is_dir() { found.extend(files(&path)) } else { found.push(path) }
    }
    found.sort();
    found
}

fn modified(file: &Path) -> SystemTime {
    std::fs::metadata(file).and_then(|metadata| metadata.modified()).expect("a time")
}

/// Sets a file's contents and modification time.
fn replace(file: &Path, bytes: &[u8], modified: SystemTime) {
    std::fs::write(file, bytes).expect("write");
    File::options().write(true).open(file).and_then(|file| file.set_modified(modified)).expect("set the time");
}

/// Copies a store, preserving modification times.
fn copy_store(from: &Path, to: &Path) {
    for source in files(from) {
        let path = to.join(source.strip_prefix(from).expect("below the root"));
        std::fs::create_dir_all(path.parent().expect("a parent")).expect("create");
        replace(&path, &std::fs::read(&source).expect("read"), modified(&source));
    }
}

#[apply(concurrent_test!)]
fn a_corrupt_store_is_refused_or_returns_all_its_data() {
    let pristine = Directory::new();
    let engine = pristine.open().expect("open");
    for number in 0..1_000_u32 {
        let key = Bytes::from(format!("key-{number:05}"));
        engine.commit(vec![Write::Put(key.clone(), key)]).expect("commit");
    }
    drop(engine);
    let root = pristine.0.path().join("state");
    for file in files(&root) {
        let original = std::fs::read(&file).expect("read");
        if original.is_empty() {
            continue;
        }
        let mut flipped = original.clone();
        let middle = flipped.len() / 2;
        flipped[middle] ^= 0x10;
        for damaged in [original[..original.len() / 2].to_vec(), flipped] {
            let copy = Directory::new();
            let target = copy.0.path().join("state");
            copy_store(&root, &target);
            // Bit rot does not change the modification time.
            replace(&target.join(file.strip_prefix(&root).expect("below the root")), &damaged, modified(&file));
            let verify = SledConfig { verify: true, ..SledConfig::default() };
            let engine = match open_store(&target, &verify, None) {
                Ok(engine) => engine,
                Err(Error::Damaged(_)) => continue,
                Err(other) => panic!("{} is damaged: {other}", file.display()),
            };
            for number in 0..1_000_u32 {
                let key = Bytes::from(format!("key-{number:05}"));
                let value = engine.get(&key).expect("a verified store can be read");
                assert_eq!(value, Some(key), "wrong data from {}", file.display());
            }
        }
    }
}

/// The files of sled's metadata whose names begin with `prefix`.
fn metadata_files(directory: &Directory, prefix: &str) -> Vec<PathBuf> {
    let mut found = files(&directory.0.path().join("state/metadata"));
    found.retain(|path| path.file_name().is_some_and(|name| name.to_string_lossy().starts_with(prefix)));
    found
}

#[apply(concurrent_test!)]
fn a_store_killed_before_creating_its_next_metadata_log_keeps_all_keys() {
    let directory = Directory::new();
    for number in 0..5 {
        let engine = directory.open().expect("open");
        assert_eq!(names(&*engine).len(), number * 200, "opening {number}");
        let batch = (0..200).map(|part| Write::Put(format!("{number}-{part:03}").into(), Bytes::from(vec![b'x'; 40])));
        engine.commit(batch.collect()).expect("commit");
        drop(engine);
        // Opening moves the log into a snapshot and creates an empty log. Simulate a kill between the two.
        drop(directory.open().expect("open"));
        let logs = metadata_files(&directory, "log_");
        assert!(!logs.is_empty());
        for log in logs {
            assert_eq!(std::fs::metadata(&log).expect("a log").len(), 0);
            std::fs::remove_file(log).expect("remove");
        }
    }
}

#[apply(concurrent_test!)]
fn a_store_without_its_metadata_snapshot_is_corrupt() {
    let directory = Directory::new();
    let engine = directory.open().expect("open");
    engine.commit(vec![put("a")]).expect("commit");
    drop(engine);
    for snapshot in metadata_files(&directory, "snapshot_") {
        std::fs::remove_file(snapshot).expect("remove");
    }
    let refused = directory.open();
    assert!(matches!(refused, Err(Error::Damaged(_))), "{:?}", refused.err());
}

/// Overwrites rows of one size, so that their leaves reuse the same slots. Flushes after each round.
fn overwrite(engine: &dyn Engine, rounds: std::ops::Range<usize>) {
    for round in rounds {
        let row = |at: usize| {
            Write::Put(format!("row {:03}", (at * 7 + round * 31) % 400).into(), noise(at + round, 24).into())
        };
        engine.commit((0..40).map(row).collect()).expect("commit");
        engine.flush().expect("flush");
    }
}

/// Returns an earlier copy of a store, and the store itself after more writes and a close.
fn earlier_and_now() -> (Directory, Directory) {
    let (earlier, now) = (Directory::new(), Directory::new());
    let engine = now.open().expect("open");
    overwrite(&*engine, 0..20);
    // Copy while the store is open: only then does the metadata log continue in the same file.
    copy_store(&now.0.path().join("state"), &earlier.0.path().join("state"));
    overwrite(&*engine, 20..40);
    drop(engine);
    (earlier, now)
}

#[apply(concurrent_test!)]
fn a_flipped_bit_anywhere_in_the_metadata_log_is_rejected_as_corrupt_on_open() {
    let (killed, closed) = earlier_and_now();
    for directory in [killed, closed] {
        let log = metadata_files(&directory, "log_").pop().expect("a log");
        let (original, time) = (std::fs::read(&log).expect("read"), modified(&log));
        for at in (0..8).chain((0..original.len()).rev().step_by(37)) {
            let mut flipped = original.clone();
            flipped[at] ^= 1 << (at % 8);
            replace(&log, &flipped, time);
            let refused = directory.open();
            assert!(matches!(refused, Err(Error::Damaged(_))), "byte {at}: {:?}", refused.err());
        }
        replace(&log, &original, time);
        directory.open().expect("the intact store opens");
    }
}

#[apply(concurrent_test!)]
fn a_store_with_one_file_replaced_by_an_older_version_is_rejected_as_corrupt_on_open() {
    let (earlier, now) = earlier_and_now();
    let (earlier, now) = (earlier.0.path().join("state"), now.0.path().join("state"));
    let mut kinds = BTreeMap::new();
    for file in files(&now) {
        let name = file.strip_prefix(&now).expect("below the root");
        let Ok(old) = std::fs::read(earlier.join(name)) else { continue };
        if old == std::fs::read(&file).expect("read") {
            continue;
        }
        *kinds.entry(name.parent().expect("a folder").to_owned()).or_insert(0) += 1;
        // Restore the old file with either its original modification time or the current time.
        for time in [modified(&earlier.join(name)), SystemTime::now()] {
            let damaged = Directory::new();
            let target = damaged.0.path().join("state");
            copy_store(&now, &target);
            replace(&target.join(name), &old, time);
            let refused = damaged.open();
            assert!(matches!(refused, Err(Error::Damaged(_))), "{}: {:?}", name.display(), refused.err());
        }
    }
    assert!(kinds[Path::new("slabs")] > 0 && kinds[Path::new("metadata")] > 0 && kinds[Path::new("")] > 0, "{kinds:?}");
}

#[apply(concurrent_test!)]
fn a_store_copied_with_its_modification_times_opens_with_or_without_the_stamps_file() {
    let (earlier, now) = earlier_and_now();
    // Three cases: killed between two flushes, closed cleanly, and closed by a version that wrote no `stamps` file.
    for (from, stamped) in [(&earlier, true), (&now, true), (&now, false)] {
        let copy = Directory::new();
        let (from, to) = (from.0.path().join("state"), copy.0.path().join("state"));
        copy_store(&from, &to);
        if !stamped {
            std::fs::remove_file(to.join("stamps")).expect("remove");
        }
        let engine = copy.open().expect("open");
        assert!(names(&*engine).len() > 300);
        overwrite(&*engine, 40..42);
        drop(engine);
        drop(copy.open().expect("open again"));
    }
}

#[apply(concurrent_test!)]
fn a_closed_store_opens_after_a_copy_that_rounds_or_drops_modification_times() {
    let (_, original) = earlier_and_now();
    let like_tar = |time: SystemTime| {
        let seconds = time.duration_since(SystemTime::UNIX_EPOCH).expect("after 1970").as_secs();
        SystemTime::UNIX_EPOCH + Duration::from_secs(seconds)
    };
    for new_time in [like_tar, |_| SystemTime::now()] {
        let copy = Directory::new();
        copy_store(&original.0.path().join("state"), &copy.0.path().join("state"));
        for file in files(&copy.0.path().join("state")) {
            replace(&file, &std::fs::read(&file).expect("read"), new_time(modified(&file)));
        }
        let engine = copy.open().expect("open");
        assert!(names(&*engine).len() > 300);
        overwrite(&*engine, 40..42);
        drop(engine);
        drop(copy.open().expect("open again"));
    }
}

/// Set in the child process whose read is to hang.
#[cfg(target_os = "linux")]
const ENDLESS_VARIABLE: &str = "QUORATE_STORAGE_ENDLESS";

/// Puts outdated leaves into a store that has no `stamps` file, and reads it, which makes sled loop forever.
#[cfg(target_os = "linux")]
#[expect(clippy::exit, reason = "the thread that reads never ends")]
fn read_until_stuck() {
    let (earlier, now) = earlier_and_now();
    let (earlier, now) = (earlier.0.path().join("state"), now.0.path().join("state"));
    for file in files(&earlier.join("slabs")) {
        let target = now.join(file.strip_prefix(&earlier).expect("below the root"));
        let (mut old, new) = (std::fs::read(&file).expect("read"), std::fs::read(&target).expect("read"));
        // Keep the file's length: a missing slot would cause an ordinary error instead.
        old.extend_from_slice(&new[old.len().min(new.len())..]);
        std::fs::write(&target, old).expect("write");
    }
    std::fs::remove_file(now.join("stamps")).expect("remove");
    let config = SledConfig {
        endless_after: Duration::from_millis(300),
        on_endless: |_, error| {
            println!("reported: {error}");
            std::process::exit(i32::from(!matches!(error, Error::Damaged(_))));
        },
        ..SledConfig::default()
    };
    let mut engine = open_store(&now, &config, None).expect("nothing to notice yet");
    for row in 0..400 {
        if engine.get(format!("row {row:03}").as_bytes()).is_err() {
            drop(engine);
            engine = open_store(&now, &config, None).expect("nothing to notice yet");
        }
    }
    panic!("everything was read");
}

#[cfg(target_os = "linux")]
#[apply(concurrent_test!)]
fn a_read_that_never_returns_is_reported_as_corruption() {
    if std::env::var_os(ENDLESS_VARIABLE).is_some() {
        read_until_stuck();
    }
    let child = std::process::Command::new(std::env::current_exe().expect("the path of this test"))
        .args(["--exact", "storage_engines::a_read_that_never_returns_is_reported_as_corruption", "--nocapture"])
        .env(ENDLESS_VARIABLE, "1")
        .output()
        .expect("run the child");
    let stdout = String::from_utf8_lossy(&child.stdout);
    assert!(child.status.success() && stdout.contains("is stuck in a call"), "{stdout} {child:?}");
}

/// A step of a random history. There are few keys, so that steps overlap.
#[derive(Debug, Clone)]
enum Step {
    Commit(Vec<(u16, Option<u8>)>),
    Flush,
    Reopen,
    Scan { start: u16, end: u16, descending: bool, limit: usize },
}

fn step() -> impl Strategy<Value = Step> {
    let write = (0..600_u16, prop::option::weighted(0.6, any::<u8>()));
    prop_oneof![
        8 => vec(write, 0..200).prop_map(Step::Commit),
        3 => (0..600_u16, 0..600_u16, any::<bool>(), 0..50_usize)
            .prop_map(|(start, end, descending, limit)| Step::Scan { start, end, descending, limit }),
        1 => Just(Step::Flush),
        1 => Just(Step::Reopen),
    ]
}

/// Runs a history on the engine and on a `BTreeMap`, comparing all along.
fn replay<M: Medium>(medium: &M, history: Vec<Step>) {
    let mut model: BTreeMap<Bytes, Bytes> = BTreeMap::new();
    let mut engine = Some(medium.open().expect("open"));
    let key_of = |number: u16| Bytes::from(format!("key-{number:04}"));
    for step in history {
        let open = engine.as_ref().expect("open between steps");
        match step {
            Step::Commit(writes) => {
                let mut batch = Vec::new();
                for (number, value) in writes {
                    let key = key_of(number);
                    match value {
                        Some(value) => {
                            // Lengths on both sides of sled's inline and small representations.
                            let value = Bytes::from(std::vec![value; usize::from(value) * 2]);
                            model.insert(key.clone(), value.clone());
                            batch.push(Write::Put(key, value));
                        }
                        None => {
                            model.remove(&key);
                            batch.push(Write::Delete(key));
                        }
                    }
                }
                open.commit(batch).expect("commit");
            }
            Step::Flush => open.flush().expect("flush"),
            Step::Reopen => {
                drop(engine.take());
                engine = Some(medium.open().expect("reopen"));
            }
            Step::Scan { start, end, descending, limit } => {
                let (start, end) = (key_of(start), key_of(end));
                let order = if descending { Order::Descending } else { Order::Ascending };
                let bounds = (Bound::Excluded(&start[..]), Bound::Included(&end[..]));
                let found =
                    open.scan(Scan { start: bounds.0, end: bounds.1, order, limit, bytes_max: ENDLESS }).expect("scan");
                let inside = model.iter().filter(|(key, _)| **key > start && **key <= end);
                let pairs = inside.map(|(key, value)| (key.clone(), value.clone()));
                let expected: Vec<_> =
                    if descending { pairs.rev().take(limit).collect() } else { pairs.take(limit).collect() };
                assert_eq!(found, expected);
            }
        }
    }
    let engine = engine.expect("open after the last step");
    for number in 0..600 {
        assert_eq!(engine.get(&key_of(number)).expect("get"), model.get(&key_of(number)).cloned());
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(24))]

    #[apply(concurrent_test!)]
    fn encrypted_sled_behaves_like_a_sorted_map(history in vec(step(), 1..40)) {
        replay(&Encrypted::new(Directory::new()), history);
    }

    #[apply(concurrent_test!)]
    fn sled_behaves_like_a_sorted_map(history in vec(step(), 1..40)) {
        replay(&Directory::new(), history);
    }

    #[apply(concurrent_test!)]
    fn the_in_memory_engine_behaves_like_a_sorted_map(history in vec(step(), 1..40)) {
        replay(&Disk(MemoryEngine::new()), history);
    }
}

/// Bytes that don't compress, the same in each run.
fn noise(seed: usize, len: usize) -> Vec<u8> {
    let mut state = 0x9E37_79B9_7F4A_7C15_u64.wrapping_mul(seed as u64 + 1);
    (0..len)
        .map(|_| {
            state ^= state << 13;
            state ^= state >> 7;
            state ^= state << 17;
            (state >> 32) as u8
        })
        .collect()
}

#[apply(concurrent_test!)]
fn a_leaf_that_sled_truncates_is_detected_by_the_flush_that_wrote_it() {
    let directory = Directory::new();
    let engine = directory.open().unwrap();
    let row = |at: usize, len: usize| Write::Put(format!("row {at}").into(), noise(at, len).into());
    // Use a few incompressible rows, so that adding a byte to a row adds exactly one byte to the stored leaf.
    engine.commit((0..4).map(|at| row(at, 15_000)).collect()).unwrap();
    let cut = (5_000..5_600).find_map(|len| {
        engine.commit(vec![row(4, len)]).unwrap();
        engine.flush().err()
    });
    let error = cut.expect("no length of the last row made a leaf that sled cuts");
    assert!(matches!(&error, Error::Damaged(text) if text.contains("has truncated a leaf")), "{error}");
}
