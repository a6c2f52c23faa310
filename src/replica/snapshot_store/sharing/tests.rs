//! Tests of shared snapshots, with a state store on disk.

mod full_disk;
mod repair;
mod scrub;

use std::io::Read as _;
use std::ops::Bound::Unbounded;
use std::ops::Range;
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::sync::Arc;

use super::super::ExportReader;
use super::*;
use crate::encryption::{self, Keyring};
use crate::host;
use crate::replica::generations::{Generations, StartedMachine};
use crate::replica::load::{Loader, OnCorruptValue};
use crate::replica::membership::with_voters;
use crate::replica::policy::{FilePolicy, LogSizes, Measurements};
use crate::replica::retention::Pressure;
use crate::state::command::{Command, Operation};
use crate::state::snapshot::{self, Draft, SnapshotReader, WriteError};
use crate::state::{CheckpointWork, Level, Principal, StateConfig, StateMachine, Txn, TxnOp, VersionedRecord};
use crate::storage::{self, Engine, MemoryEngine, Order, Scan, SledConfig, Write};
use crate::test_support::golden;
use crate::types::{ClusterId, Key, LeaseId, LogPosition, NodeId, Term, WallTime};

const CLUSTER: ClusterId = ClusterId::new(7);

fn load(generations: &Generations, snapshot: &SnapshotHandle, on_corrupt: OnCorruptValue) -> StartedMachine {
    Loader { generations: generations.clone(), config: StateConfig::default() }.load(snapshot, on_corrupt).unwrap()
}
const VALUE_BYTES: u64 = 1_000;

/// Snapshots are shared from two values on.
const SNAPSHOT_LOG_BYTES: u64 = 3 * VALUE_BYTES;

struct Fixture {
    machine: StateMachine,
    engine: Arc<dyn Engine>,
    store: SnapshotStore,
    state_disk: Option<DiskUsage>,
    dir: tempfile::TempDir,
}

fn on_disk(dir: &Path) -> Arc<dyn Engine> {
    storage::open(&dir.join("state"), &SledConfig::default()).unwrap().into()
}

fn encrypted(dir: &Path) -> Arc<dyn Engine> {
    encryption::unlock(dir, Keyring::ephemeral());
    on_disk(dir)
}

fn open_store(dir: &Path) -> SnapshotStore {
    SnapshotStore::open(&dir.join("snapshots"), CLUSTER).unwrap().with_sharing(SNAPSHOT_LOG_BYTES)
}

fn records_in(path: &Path) -> Vec<VersionedRecord> {
    SnapshotReader::open(path).unwrap().map(Result::unwrap).collect()
}

impl Fixture {
    fn new() -> Self {
        Self::with(Level::SHARED_SNAPSHOTS, on_disk)
    }

    fn with(level: Level, open: fn(&Path) -> Arc<dyn Engine>) -> Self {
        let dir = crate::test_support::files::store_dir().unwrap();
        let engine = open(dir.path());
        let mut machine = StateMachine::open(Arc::clone(&engine), StateConfig::default()).unwrap();
        let position = LogPosition { term: Term::new(1), leader: NodeId::new(1), index: LogIndex::ZERO };
        machine.apply_membership(position, with_voters(0));
        let mut fixture = Self { machine, engine, store: open_store(dir.path()), state_disk: None, dir };
        fixture.apply(Operation::Raise(level));
        fixture
    }

    fn apply(&mut self, operation: Operation) {
        let last = self.machine.applied().position.unwrap();
        let command = Command { proposed_at: WallTime::ZERO, principal: Principal::System, request: None, operation };
        let position = LogPosition { index: last.index.next(), ..last };
        self.machine.apply_entry(position, &[command]).unwrap().remove(0).unwrap();
        self.machine.publish();
    }

    fn set_voters(&mut self, count: u64) {
        let last = self.machine.applied().position.unwrap();
        let position = LogPosition { index: last.index.next(), ..last };
        self.machine.apply_membership(position, with_voters(count));
        self.machine.publish();
    }

    /// Puts incompressible values, and leaves them in the overlay.
    fn put_unsettled(&mut self, keys: Range<u64>) {
        let revision = self.machine.applied().revision.get();
        let put = |number: u64| {
            let word = |at| xxhash_rust::xxh3::xxh3_64(&u64::to_le_bytes(revision << 40 | number << 20 | at));
            let value = (0..VALUE_BYTES / 8).flat_map(|at| word(at).to_le_bytes()).collect();
            TxnOp::Put { key: Key::new(format!("key-{number}")).unwrap(), value, lease: LeaseId::ZERO }
        };
        self.apply(Operation::Txn(Txn { success: keys.map(put).collect(), ..Txn::default() }));
    }

    fn put(&mut self, keys: Range<u64>) {
        self.put_unsettled(keys);
        self.machine.checkpointer().run().unwrap();
    }

    /// Leaves the first value file mostly garbage, and compacts the history.
    fn overwrite(&mut self) {
        (0..3).for_each(|_| self.put(0..20));
        self.apply(Operation::Compact(self.machine.applied().revision));
        self.machine.checkpointer().run().unwrap();
    }

    fn compact_while(&self, condition: impl Fn() -> bool) {
        let checkpointer = self.machine.checkpointer();
        while condition() && checkpointer.poll_work() == Some(Some(CheckpointWork::Compaction)) {
            checkpointer.compact().unwrap();
        }
    }

    fn write(&self) -> Result<SnapshotHandle, SnapshotStoreError> {
        self.store.write(&self.machine.pin())
    }

    fn records(&self) -> Vec<VersionedRecord> {
        self.machine.pin().records().map(Result::unwrap).collect()
    }

    fn review(&self) -> bool {
        self.review_under(Pressure::None)
    }

    fn measure(&self) -> Measurements {
        let states = ["rebuilt/1", "state"].map(|name| self.dir.path().join(name));
        let state = states.iter().find(|path| path.exists()).unwrap_or(&states[1]);
        self.store.measure(&self.machine.reader(), state, LogSizes::default())
    }

    /// Carries out the decisions about files, and returns whether the newest snapshot should be replaced.
    fn review_under(&self, pressure: Pressure) -> bool {
        let sizes = &self.measure();
        let state_disk = self.state_disk;
        let policy = FilePolicy { snapshot_log_bytes: SNAPSHOT_LOG_BYTES, sizes, state_disk, repair: None, pressure };
        self.store.remove_older(&policy.removable());
        self.machine.reader().set_garbage_limits(policy.garbage_limits());
        self.measure();
        policy.is_newest_wasteful()
    }

    fn first_value_file(&self) -> PathBuf {
        self.dir.path().join("state/values/1")
    }

    fn corrupt_value(&self, number: u64) {
        let file = File::options().write(true).open(self.first_value_file()).unwrap();
        file.write_all_at(b"rot", number * (VALUE_BYTES + 24) + 100).unwrap();
    }

    fn names(&self) -> Vec<String> {
        let entries = fs::read_dir(self.store.dir()).unwrap();
        let mut names: Vec<_> = entries.map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect();
        names.sort();
        names
    }
}

#[test]
fn a_shared_snapshot_holds_only_the_overlays_values_and_is_complete_without_the_state() {
    for open in [on_disk, encrypted] {
        let mut fixture = Fixture::with(Level::SHARED_SNAPSHOTS, open);
        fixture.put(0..20);
        fixture.put_unsettled(19..21);
        let file = fixture.write().unwrap();
        let records = fixture.records();
        assert!((2 * VALUE_BYTES..4 * VALUE_BYTES).contains(&file.file_bytes()), "{}", file.file_bytes());
        drop((fixture.machine, fixture.engine));
        fs::remove_dir_all(fixture.dir.path().join("state")).unwrap();
        assert_eq!(records_in(file.path()), records);
        let exported = snapshot::verify_stream(snapshot::export(file.path()).unwrap()).unwrap();
        assert_eq!((exported.keys, (exported.file_bytes, exported.sha256)), (21, file.export_digest().unwrap()));
        assert!(exported.file_bytes <= snapshot::export_bytes_max(file.path()).unwrap());
    }
}

#[test]
fn a_rebuilt_state_links_the_value_files_of_its_snapshot_and_later_frees_them() {
    for open in [on_disk, encrypted] {
        let mut fixture = Fixture::with(Level::SHARED_SNAPSHOTS, open);
        fixture.put(0..21);
        fixture.put_unsettled(21..22);
        let file = fixture.write().unwrap();
        let records = fixture.records();
        // The file grows beyond the snapshot.
        fixture.put(0..5);
        let generations = Generations::new(&fixture.dir.path().join("rebuilt"), 1 << 20);
        fixture.machine = load(&generations, &file, OnCorruptValue::Fail).machine;
        let linked = fixture.dir.path().join("rebuilt/1/values/1");
        assert_eq!((fixture.records(), linked.metadata().unwrap().nlink()), (records.clone(), 3));
        fixture.overwrite();
        fixture.compact_while(|| true);
        assert!(!linked.exists());
        assert!(fixture.records().contains(records.iter().find(|record| record.key.as_bytes() == "key-20").unwrap()));
    }
}

#[test]
fn a_sole_voter_copies_each_value_once_and_rebuilds_a_corrupt_state_from_the_copy() {
    let inode = |file: &SnapshotHandle| file.folder().unwrap().join("1").metadata().unwrap().ino();
    for open in [on_disk, encrypted] {
        let mut fixture = Fixture::with(Level::SHARED_SNAPSHOTS, open);
        fixture.put(0..30);
        fixture.write().unwrap();
        fixture.set_voters(1);
        assert!(fixture.review(), "links are replaced by copies");
        let first = inode(&fixture.write().unwrap());
        fixture.put(30..40);
        let records = fixture.records();
        fixture.corrupt_value(15);
        let second = fixture.write().unwrap();
        assert!(inode(&second) == first && second.file_bytes() < 2 * VALUE_BYTES && !fixture.review());
        let generations = Generations::new(&fixture.dir.path().join("rebuilt"), 1 << 20);
        fixture.machine = load(&generations, &second, OnCorruptValue::Fail).machine;
        assert_eq!(fixture.dir.path().join("rebuilt/1/values/1").metadata().unwrap().nlink(), 1);
        assert_eq!(fixture.records(), records);
        fixture.put(40..41);
        let third = fixture.write().unwrap();
        assert!(third.file_bytes() < 2 * VALUE_BYTES && records_in(third.path()) == fixture.records());
        fixture.set_voters(3);
        assert!(fixture.review() && !fixture.write().unwrap().has_copies(), "copies are replaced by links");
    }
}

#[test]
fn a_sole_voter_collects_garbage_sooner_and_removes_the_snapshot_with_its_old_copy() {
    let mut fixture = Fixture::new();
    fixture.put(0..20);
    fixture.put(0..10);
    fixture.apply(Operation::Compact(fixture.machine.applied().revision));
    fixture.put(20..21);
    fixture.review();
    fixture.compact_while(|| true);
    assert!(fixture.first_value_file().exists(), "a third of the file is garbage");
    fixture.set_voters(1);
    fixture.write().unwrap();
    assert!(!fixture.review());
    fixture.compact_while(|| true);
    assert!(!fixture.first_value_file().exists() && fixture.review());
    fixture.put(21..22);
    fixture.write().unwrap();
    assert!(!fixture.review() && fixture.store.size_on_disk() < 25 * VALUE_BYTES);
}

#[test]
fn a_sole_voter_replaces_its_copies_by_a_full_snapshot_only_while_that_saves_scarce_space() {
    for is_compressible in [false, true] {
        let mut fixture = Fixture::new();
        fixture.set_voters(1);
        fixture.put(0..100);
        if is_compressible {
            let value = vec![b'='; 200_000].into();
            let put = TxnOp::Put { key: Key::new("plain").unwrap(), value, lease: LeaseId::ZERO };
            fixture.apply(Operation::Txn(Txn { success: vec![put], ..Txn::default() }));
        }
        let steps = [10_000_000, 400_000, 800_000, 10_000_000].map(|free| {
            let disk = DiskUsage { space: host::DiskSpace { free, size: 20_000_000 }, reserve: 300_000 };
            fixture.store.disk.set(disk, Default::default(), Default::default(), 0);
            fixture.put(0..1);
            (fixture.review(), fixture.write().unwrap().has_copies())
        });
        assert_eq!(
            steps,
            [(false, true), (is_compressible, !is_compressible), (false, !is_compressible), (false, true)]
        );
    }
}

#[test]
fn a_sole_voter_reserves_space_for_copies_from_its_first_snapshot_on() {
    let mut fixture = Fixture::new();
    fixture.set_voters(1);
    fixture.put(0..20);
    assert!(fixture.store.sizes_of(&fixture.write().unwrap()).reserve > 20 * VALUE_BYTES);
}

#[test]
fn heads_files_are_no_surplus_and_only_new_copies_count_as_unfinished() {
    let mut fixture = Fixture::new();
    fixture.set_voters(1);
    fixture.put(0..20);
    let folder = fixture.write().unwrap().folder().unwrap().to_owned();
    let next = fixture.store.dir().join("9-1.values");
    fs::write(folder.join("1.heads"), [0; 400]).unwrap();
    assert!(!fixture.review_under(Pressure::Tight));
    fs::create_dir(&next).unwrap();
    fs::hard_link(folder.join("1"), next.join("1")).unwrap();
    fs::write(next.join("2"), [0; 70]).unwrap();
    assert_eq!(fixture.measure().snapshots.unfinished, 70);
}

#[test]
fn a_snapshot_is_full_for_a_small_state_at_an_older_format_level_or_without_hard_links() {
    // In an encrypted directory, this engine refuses to share its values.
    let unlinkable = Fixture::with(Level::SHARED_SNAPSHOTS, |dir| {
        encryption::unlock(dir, Keyring::ephemeral());
        Arc::new(MemoryEngine::new())
    });
    for (mut fixture, keys) in
        [(Fixture::new(), 1), (Fixture::with(Level::CHECKED_APPLY, on_disk), 20), (unlinkable, 20)]
    {
        fixture.put(0..keys);
        assert_eq!(records_in(fixture.write().unwrap().path()), fixture.records());
        fixture.store = open_store(fixture.dir.path());
        assert!(!fixture.review(), "it is not rewritten after a restart");
        assert_eq!(fixture.names(), ["1-2.snapshot"]);
    }
}

#[test]
fn an_export_equals_the_full_snapshot_and_can_be_read_from_any_offset() {
    let mut fixture = Fixture::new();
    fixture.put(0..600);
    let file = fixture.write().unwrap();
    let full = fixture.dir.path().join("full");
    snapshot::write(&full, file.meta(), 600, fixture.machine.pin().records()).unwrap();
    let full = fs::read(full).unwrap();
    let mut reader = ExportReader::open(file.clone()).unwrap();
    for (offset, len) in [(260_000, 9_000), (269_000, 10), (260_500, 100), (500_000, 7), (3, 50), (0, full.len())] {
        assert!(reader.part(offset as u64, len, 0).unwrap() == full[offset..][..len], "{len} bytes at {offset}");
    }
    fixture.corrupt_value(400);
    let mut stream = file.export().unwrap();
    assert!(stream.read_to_end(&mut Vec::new()).is_err() && stream.read(&mut [0]).is_err());
    assert!(fixture.store.corrupt_shared().is_some() && file.export_digest().unwrap_err().is_damage());
}

#[test]
fn a_corrupt_snapshot_and_older_ones_are_removed_once_it_is_replaced() {
    let mut fixture = Fixture::new();
    fixture.put(0..5);
    fixture.write().unwrap();
    fixture.put(5..6);
    fixture.write().unwrap().mark_corrupt(&"a test");
    assert!(!fixture.store.remove_older(&[Some(2), Some(3)]), "nothing has replaced it yet");
    fixture.put(6..7);
    fixture.write().unwrap();
    assert!(!fixture.store.any_corrupt());
    assert_eq!(fs::read_dir(fixture.store.dir()).unwrap().count(), 2, "one file and its folder");
}

#[test]
fn the_estimate_of_an_export_holds_if_only_the_oldest_values_are_incompressible() {
    let mut fixture = Fixture::new();
    fixture.put(0..600);
    let value = vec![b'='; 1_800_000].into();
    let put = TxnOp::Put { key: Key::new("plain").unwrap(), value, lease: LeaseId::ZERO };
    fixture.apply(Operation::Txn(Txn { success: vec![put], ..Txn::default() }));
    fixture.put(600..601);
    let estimate = snapshot::export_bytes_estimate(fixture.write().unwrap().path()).unwrap();
    assert!((500 * VALUE_BYTES..700 * VALUE_BYTES).contains(&estimate), "{estimate}");
}

#[test]
fn only_newly_referenced_values_are_read_until_a_snapshot_is_found_corrupt() {
    let is_corruption =
        |written| matches!(written, Err(SnapshotStoreError::Write(WriteError::Records(storage::Error::Damaged(_)))));
    for value in [3, 7] {
        let mut fixture = Fixture::new();
        fixture.put(0..5);
        fixture.write().unwrap();
        fixture.store = open_store(fixture.dir.path());
        fixture.put(5..10);
        fixture.corrupt_value(value);
        if value < 5 {
            assert!(fixture.write().unwrap().verify_again().unwrap_err().is_damage());
        }
        let names = fixture.names();
        assert!(is_corruption(fixture.write()), "value {value}");
        assert_eq!(fixture.names(), names);
    }
}

#[test]
fn a_row_that_has_changed_since_the_previous_snapshot_fails_the_next() {
    let mut fixture = Fixture::new();
    fixture.put(0..5);
    fixture.write().unwrap();
    fixture.put(5..6);
    let all = Scan { start: Unbounded, end: Unbounded, order: Order::Ascending, limit: 100, bytes_max: usize::MAX };
    for (key, row) in fixture.engine.scan(all).unwrap() {
        if let Some(at) = row.windows(5).position(|bytes| bytes == b"key-3") {
            fixture.engine.commit(vec![Write::Put(key, [&row[..at], b"x", &row[at + 1..]].concat().into())]).unwrap();
        }
    }
    assert!(matches!(fixture.write(), Err(SnapshotStoreError::Write(WriteError::Mismatch(_)))));
}

#[test]
fn garbage_collection_may_move_values_and_remove_files_at_any_record() {
    let mut collections = 0;
    for at in 0..30 {
        // This engine has many small files.
        let mut fixture = Fixture::with(Level::SHARED_SNAPSHOTS, |_| Arc::new(MemoryEngine::new()));
        let put = |number| TxnOp::Put {
            key: Key::new(format!("{number:02}")).unwrap(),
            value: vec![number; 130].into(),
            lease: LeaseId::ZERO,
        };
        for success in [(0..24).map(put).collect(), (0..24).filter(|number| number % 4 != 0).map(put).collect()] {
            fixture.apply(Operation::Txn(Txn { success, ..Txn::default() }));
        }
        fixture.apply(Operation::Compact(fixture.machine.applied().revision));
        fixture.machine.checkpointer().run().unwrap();
        fixture.compact_while(|| fixture.machine.reader().is_compacting());
        let pinned = fixture.machine.pin();
        let records = fixture.records();
        let path = fixture.dir.path().join("snapshot");
        let meta = SnapshotMeta::of(CLUSTER, pinned.applied(), WallTime::ZERO);
        let mut seen = 0;
        let files = || fixture.engine.values().unwrap().files().unwrap();
        let before = files();
        let collect = |_| {
            fixture.compact_while(|| seen == at);
            seen += 1;
            Ok(())
        };
        SharedWriter::begin(&pinned, &meta, &path, None).unwrap().write(collect).unwrap();
        collections += usize::from(before.keys().any(|file| !files().contains_key(file)));
        assert_eq!(records_in(&path), records, "at record {at}");
    }
    assert!(collections >= 24, "{collections}");
}

#[test]
fn snapshots_that_retain_many_removed_value_files_are_removed_or_replaced() {
    let mut fixture = Fixture::new();
    fixture.put(0..20);
    let held = fixture.write().unwrap();
    let records = fixture.records();
    fixture.overwrite();
    fixture.write().unwrap();
    assert!(!fixture.review() && fixture.store.size_on_disk() < 10 * VALUE_BYTES);
    fixture.compact_while(|| true);
    assert!(!fixture.first_value_file().exists() && fixture.review());
    assert!((80 * VALUE_BYTES..90 * VALUE_BYTES).contains(&fixture.store.size_on_disk()));
    assert_eq!(records_in(held.path()), records);
    drop(held);
    assert!(fixture.store.newest().unwrap().mark_outgrown());
    assert_eq!(records_in(fixture.write().unwrap().path()), fixture.records());
    assert!(!fixture.review() && fixture.store.size_on_disk() < 2 * VALUE_BYTES);
    assert_eq!(fixture.names(), ["1-6.snapshot", "6-2.values"]);
}

#[test]
fn a_large_full_snapshot_does_not_delay_the_next_snapshot_and_is_replaced() {
    let mut fixture = Fixture::new();
    fixture.put(0..20);
    SnapshotStore::open(fixture.store.dir(), CLUSTER).unwrap().write(&fixture.machine.pin()).unwrap();
    fixture.store = open_store(fixture.dir.path());
    assert!(fixture.review());
    let sizes = fixture.store.sizes_of(&fixture.store.newest().unwrap());
    assert!(sizes.rewrite <= SNAPSHOT_LOG_BYTES && sizes.data > 20 * VALUE_BYTES, "{sizes:?}");
    fixture.put(20..21);
    assert!(fixture.store.sizes_of(&fixture.write().unwrap()).data > 20 * VALUE_BYTES && !fixture.review());
    assert_eq!(fixture.names(), ["1-3.snapshot", "3-1.values"]);
}

#[test]
fn startup_removes_only_folders_without_a_snapshot() {
    let mut fixture = Fixture::new();
    fixture.put(0..5);
    fixture.write().unwrap();
    fs::write(fixture.store.dir().join("1-8.snapshot"), "unreadable").unwrap();
    for folder in ["2-2.values", "8-1.values", "9-1.values", "my.values"] {
        fs::create_dir(fixture.store.dir().join(folder)).unwrap();
    }
    fixture.store = open_store(fixture.dir.path());
    assert_eq!(fixture.names(), ["1-2.snapshot", "1-8.snapshot", "2-1.values", "8-1.values", "my.values"]);
}

#[test]
fn a_refill_moves_a_shared_snapshot_to_the_quarantine_with_its_folder() {
    let mut fixture = Fixture::new();
    fixture.put(0..5);
    let file = fixture.write().unwrap();
    let quarantine = fixture.dir.path().join("old");
    let copy = fixture.dir.path().join("copy");
    io::copy(&mut snapshot::export(file.path()).unwrap(), &mut File::create(&copy).unwrap()).unwrap();
    fixture.store.replace_with_copy(&copy, file.export_digest().unwrap().1, &quarantine).unwrap();
    drop(file);
    assert_eq!(fixture.names(), ["1-2.snapshot", "copy.unconfirmed"]);
    assert_eq!(records_in(&quarantine.join("1-2.snapshot")), fixture.records());
}

#[test]
fn the_format_of_a_shared_snapshot_is_stable_and_it_is_read_only_with_its_folder() {
    let mut fixture = Fixture::new();
    fixture.put(0..2);
    let pinned = fixture.machine.pin();
    let path = fixture.dir.path().join("snapshot");
    let meta = SnapshotMeta::of(CLUSTER, pinned.applied(), WallTime::ZERO);
    let records = fixture.records();
    SharedWriter::begin(&pinned, &meta, &path, None).unwrap().write(|_| Ok(())).unwrap();
    let files = ["snapshot", "2-1.values/1"].map(|name| (name, fs::read(fixture.dir.path().join(name)).unwrap()));
    let stored = golden::check("snapshot-v6", files);
    let mut reader = SnapshotReader::open(&path).unwrap();
    reader.copy_to(Draft::create(&fixture.dir.path().join("draft")).unwrap());
    assert_eq!(reader.by_ref().map(Result::unwrap).collect::<Vec<_>>(), records);
    assert_eq!(reader.into_draft().unwrap().next_revision().get(), 0, "references are not copied to another file");

    let error = snapshot::verify_stream(&stored["snapshot"][..]).unwrap_err();
    assert!(error.to_string().contains("give it by its path"), "{error}");
    fs::remove_dir_all(fixture.dir.path().join("2-1.values")).unwrap();
    let error = snapshot::verify(&path).unwrap_err();
    assert!(error.is_damage() && error.to_string().contains("2-1.values/1 is missing"), "{error}");
}
