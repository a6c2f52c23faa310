//! Tests that views and pinned states stay exact while one thread applies and another checkpoints.
//!
//! The expected value of each key is computed from the revision alone.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Barrier};

use bytes::Bytes;

use super::super::*;
use super::harness::{command, hash_of, key, operation, position, put, put_op};
use crate::state::command::Operation;
use crate::storage::{self, Engine, Error, MemoryEngine, Order, Scan, SledConfig, Values};
use crate::types::{KeyRange, Revision, Selector};

/// The number of keys: more than fit in the cache, and fewer than revisions.
const KEYS: u64 = 40;

fn name(of: u64) -> String {
    format!("key{of:02}")
}

/// Revision `r` writes keys `r` and `2r`, modulo `KEYS`.
fn written_by(revision: u64) -> [u64; 2] {
    [revision % KEYS, (2 * revision) % KEYS]
}

/// When a key was last written.
fn last_write(of: u64, at: u64) -> Option<u64> {
    (1..=at).rev().take(KEYS as usize).find(|revision| written_by(*revision).contains(&of))
}

fn check_view(view: &StateView) {
    let at = view.revision().get();
    let expected: Vec<(String, u64)> =
        (0..KEYS).filter_map(|of| last_write(of, at).map(|revision| (name(of), revision))).collect();
    for of in 0..KEYS {
        let found = view.get(&key(name(of))).unwrap();
        assert_eq!(found.as_ref().map(|record| record.meta.mod_revision.get()), last_write(of, at), "key {of} at {at}");
        assert_eq!(found.map(|record| record.value), last_write(of, at).map(|revision| revision.to_string().into()));
    }
    for order in [Order::Ascending, Order::Descending] {
        let read = RangeRead { range: KeyRange::all(), order, limit: 30, bytes_max: usize::MAX, keys_only: false };
        let page = view.range(&read).unwrap();
        let mut expected = expected.clone();
        if order == Order::Descending {
            expected.reverse();
        }
        assert_eq!(page.more, expected.len() > 30);
        expected.truncate(30);
        let found: Vec<_> =
            page.records.iter().map(|record| (record.key.to_string(), record.meta.mod_revision.get())).collect();
        assert_eq!(found, expected, "{order:?} at {at}");
        assert!(page.records.iter().all(|record| record.value == record.meta.mod_revision.to_string()));
    }
    assert_eq!(view.count(&KeyRange::all()).unwrap(), expected.len() as u64);
}

fn check_changes(reader: &StateReader, from: u64, to: u64) {
    let changes = reader.changes(Revision::new(from), Revision::new(to), usize::MAX).unwrap();
    let found: Vec<_> = changes.iter().map(|record| (record.revision.get(), record.key.to_string())).collect();
    let mut expected = Vec::new();
    for revision in from..=to {
        let mut names = written_by(revision).map(name).to_vec();
        names.sort();
        names.dedup();
        expected.extend(names.into_iter().map(|name| (revision, name)));
    }
    assert_eq!(found, expected);
}

fn readers_stay_exact(engine: Arc<dyn Engine>, revisions: u64) {
    let config = StateConfig { overlay_bytes_soft: 8_000, overlay_bytes_hard: 40_000, cache_bytes: 6_000 };
    let mut machine = StateMachine::open(engine, config).unwrap();
    let reader = machine.reader();
    let checkpointer = machine.checkpointer();
    let done = AtomicBool::new(false);
    std::thread::scope(|scope| {
        scope.spawn(|| {
            let mut checkpoints = 0;
            while checkpointer.wait() {
                checkpointer.run().unwrap();
                checkpoints += 1;
            }
            assert!(checkpoints > 3, "only {checkpoints} checkpoints ran");
        });
        for _ in 0..2 {
            scope.spawn(|| {
                let mut held = Vec::new();
                while !done.load(Ordering::Relaxed) {
                    let view = reader.view();
                    check_view(&view);
                    let at = view.revision().get();
                    check_changes(&reader, at.saturating_sub(50).max(1), at);
                    // Keep some views, and check them again much later.
                    if held.len() < 8 {
                        held.push(view);
                    } else {
                        held[(at % 8) as usize] = view;
                    }
                    check_view(&held[(at % held.len() as u64) as usize]);
                }
                held.iter().for_each(check_view);
            });
        }
        for revision in 1..=revisions {
            assert!(machine.wait_for_capacity());
            let success = written_by(revision).map(|of| put_op(name(of), revision.to_string())).to_vec();
            machine.apply_entry(position(revision as usize), &[command(Txn { success, ..Txn::default() })]).unwrap();
            machine.publish();
            if revision % 500 == 0 {
                let pinned = machine.pin();
                scope.spawn(move || {
                    let records: Vec<_> = pinned.records().map(Result::unwrap).collect();
                    assert_eq!(hash_of(&records), pinned.applied().hash);
                });
            }
        }
        done.store(true, Ordering::Relaxed);
        checkpointer.close();
    });
    assert_eq!(reader.applied().revision, Revision::new(revisions));
}

#[test]
fn reads_from_the_memory_engine_stay_correct_during_writes_and_checkpoints() {
    readers_stay_exact(Arc::new(MemoryEngine::new()), 3_000);
}

#[test]
fn reads_from_sled_stay_correct_during_writes_and_checkpoints() {
    let directory = crate::test_support::files::store_dir().unwrap();
    let engine = storage::open(&directory.path().join("state"), &SledConfig::default()).unwrap();
    readers_stay_exact(Arc::from(engine), 1_500);
}

/// Revision `r` puts a key and deletes the key put at `r - 3`. The ranges of deleted keys therefore change while
/// readers use them and the sweep indexes them.
#[test]
fn range_reads_stay_correct_during_concurrent_puts_deletes_and_tombstone_sweeps() {
    let config = StateConfig { overlay_bytes_soft: 8_000, overlay_bytes_hard: 40_000, cache_bytes: 2_000 };
    let mut machine = StateMachine::open(Arc::new(MemoryEngine::new()), config).unwrap();
    let reader = machine.reader();
    let checkpointer = machine.checkpointer();
    let done = AtomicBool::new(false);
    let of = |revision: u64| name(revision * 37 % 100);
    std::thread::scope(|scope| {
        scope.spawn(|| {
            while let Some(work) = checkpointer.wait_for_work_or_sweep() {
                if work.is_some() {
                    checkpointer.run().unwrap();
                }
                checkpointer.sweep().unwrap();
            }
        });
        for order in [Order::Ascending, Order::Descending] {
            let reader = &reader;
            let done = &done;
            scope.spawn(move || {
                let read =
                    RangeRead { range: KeyRange::all(), order, limit: 9, bytes_max: usize::MAX, keys_only: true };
                while !done.load(Ordering::Relaxed) {
                    let view = reader.view();
                    let at = view.revision().get();
                    let records = view.range(&read).unwrap().records;
                    let mut found: Vec<_> = records.iter().map(|record| record.meta.mod_revision.get()).collect();
                    found.sort_unstable();
                    assert_eq!(found, (at.saturating_sub(2).max(1)..=at).collect::<Vec<_>>());
                }
            });
        }
        for revision in 1..=3_000 {
            assert!(machine.wait_for_capacity());
            let gone = TxnOp::Delete { selector: Selector::Key(key(of(revision + 97))) };
            // A third record, so that the writer lets readers in before the revision is complete.
            let short_lived = TxnOp::Delete { selector: Selector::Key(key("a")) };
            let success = vec![put_op(of(revision), "v"), gone, put_op("a", "v"), short_lived];
            machine.apply_entry(position(revision as usize), &[command(Txn { success, ..Txn::default() })]).unwrap();
            machine.publish();
        }
        done.store(true, Ordering::Relaxed);
        checkpointer.close();
    });
}

/// An engine that, once armed, blocks the next read of a record until the test resumes it.
struct PausingEngine {
    engine: MemoryEngine,
    armed: AtomicBool,
    reached: Barrier,
    resume: Barrier,
}

impl Engine for PausingEngine {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, Error> {
        let found = self.engine.get(key);
        // 3 is the section of records.
        if key[0] == 3 && self.armed.swap(false, Ordering::SeqCst) {
            self.reached.wait();
            self.resume.wait();
        }
        found
    }

    fn scan(&self, scan: Scan<'_>) -> Result<Vec<(Bytes, Bytes)>, Error> {
        self.engine.scan(scan)
    }

    fn commit(&self, batch: crate::storage::Batch) -> Result<(), Error> {
        self.engine.commit(batch)
    }

    fn flush(&self) -> Result<(), Error> {
        self.engine.flush()
    }

    fn size_on_disk(&self) -> Result<u64, Error> {
        self.engine.size_on_disk()
    }

    fn values(&self) -> Option<&dyn Values> {
        self.engine.values()
    }
}

impl PausingEngine {
    fn new() -> Arc<Self> {
        let engine = MemoryEngine::new();
        let armed = AtomicBool::new(false);
        Arc::new(Self { engine, armed, reached: Barrier::new(2), resume: Barrier::new(2) })
    }
}

#[test]
fn a_slow_reader_never_puts_an_outdated_record_into_the_cache() {
    let pausing = PausingEngine::new();
    let open = || StateMachine::open(Arc::clone(&pausing) as Arc<dyn Engine>, StateConfig::default()).unwrap();
    let write_and_checkpoint = |machine: &mut StateMachine, index: usize, op: TxnOp| {
        machine.apply_entry(position(index), &[command(Txn { success: vec![op], ..Txn::default() })]).unwrap();
        machine.publish();
        machine.checkpointer().run().unwrap();
    };
    for (round, next) in
        [put_op("k", "new"), TxnOp::Delete { selector: Selector::Key(key("k")) }].into_iter().enumerate()
    {
        let mut machine = open();
        write_and_checkpoint(&mut machine, 2 * round, put_op("k", "old"));
        // Reopen, so that the cache is empty.
        let mut machine = open();
        let reader = machine.reader();
        pausing.armed.store(true, Ordering::SeqCst);
        std::thread::scope(|scope| {
            let slow = scope.spawn(|| reader.view().get(&key("k")).unwrap().unwrap().value);
            pausing.reached.wait();
            write_and_checkpoint(&mut machine, 2 * round + 1, next.clone());
            pausing.resume.wait();
            assert_eq!(slow.join().unwrap(), "old");
        });
        let expected = matches!(next, TxnOp::Put { .. }).then(|| Bytes::from("new"));
        assert_eq!(reader.view().get(&key("k")).unwrap().map(|record| record.value), expected);
    }
}

#[test]
fn a_read_finds_a_long_value_that_garbage_collection_moves_concurrently() {
    let pausing = PausingEngine::new();
    let open = || StateMachine::open(Arc::clone(&pausing) as Arc<dyn Engine>, StateConfig::default()).unwrap();
    let value = |round: u8| Bytes::from(vec![round; 150]);
    let mut machine = open();
    let mut commands = vec![operation(Operation::Raise(Level::VALUE_FILES)), put("kept", value(0))];
    commands.extend((1..4).map(|round| put("other", value(round))));
    commands.push(operation(Operation::Compact(Revision::new(4))));
    machine.apply_entry(position(0), &commands).unwrap();
    machine.publish();
    machine.checkpointer().run().unwrap();
    // Reopen, so that the cache is empty.
    let machine = open();
    let reader = machine.reader();
    let checkpointer = machine.checkpointer();
    let files = || pausing.engine.files().unwrap();
    let first = *files().first_key_value().unwrap().0;
    pausing.armed.store(true, Ordering::SeqCst);
    std::thread::scope(|scope| {
        let slow = scope.spawn(|| reader.view().get(&key("kept")).unwrap().unwrap().value);
        pausing.reached.wait();
        while checkpointer.poll_work() == Some(Some(CheckpointWork::Compaction)) {
            checkpointer.compact().unwrap();
        }
        assert!(!files().contains_key(&first), "the file is still there");
        pausing.resume.wait();
        assert_eq!(slow.join().unwrap(), value(0));
    });
}

/// Overwrites long values and compacts, while readers read and the checkpointer writes, removes and moves values.
fn long_values_stay_intact(engine: Arc<dyn Engine>, rounds: u64) {
    let config = StateConfig { overlay_bytes_soft: 8_000, overlay_bytes_hard: 40_000, cache_bytes: 2_000 };
    let mut machine = StateMachine::open(Arc::clone(&engine), config).unwrap();
    machine.apply_entry(position(0), &[operation(Operation::Raise(Level::VALUE_FILES))]).unwrap();
    let reader = machine.reader();
    let checkpointer = machine.checkpointer();
    let done = AtomicBool::new(false);
    // Some keys change rarely, so their values are the last live ones in their files.
    let of = |revision: u64| name(if revision.is_multiple_of(7) { revision / 7 % KEYS } else { revision % 5 });
    let value = |revision: u64| Bytes::from(revision.to_string().repeat(60));
    std::thread::scope(|scope| {
        scope.spawn(|| {
            while let Some(work) = checkpointer.next_work() {
                match work {
                    CheckpointWork::Checkpoint => drop(checkpointer.run().unwrap()),
                    CheckpointWork::Compaction => drop(checkpointer.compact().unwrap()),
                }
            }
        });
        for _ in 0..2 {
            scope.spawn(|| {
                while !done.load(Ordering::Relaxed) {
                    let view = reader.view();
                    // Only occasionally, because a pinned state holds compaction back.
                    if view.revision().get().is_multiple_of(8) {
                        assert!(reader.pin().records().all(|record| record.is_ok()));
                    }
                    for number in 0..KEYS {
                        if let Some(found) = view.get(&key(name(number))).unwrap() {
                            assert_eq!(found.value, value(found.meta.mod_revision.get()));
                        }
                    }
                }
            });
        }
        for revision in 1..=rounds {
            assert!(machine.wait_for_capacity());
            let mut commands = vec![put(of(revision), value(revision))];
            if revision % 20 == 0 {
                commands.push(operation(Operation::Compact(Revision::new(revision - 10))));
            }
            machine.apply_entry(position(revision as usize), &commands).unwrap();
            machine.publish();
        }
        done.store(true, Ordering::Relaxed);
        checkpointer.close();
    });
    drop((reader, checkpointer));
    machine.checkpointer().run().unwrap();
    // Reopen to finish the compaction, because a closed checkpointer reports no work.
    let checkpointer = StateMachine::open(Arc::clone(&engine), StateConfig::default()).unwrap().checkpointer();
    while checkpointer.poll_work() == Some(Some(CheckpointWork::Compaction)) {
        checkpointer.compact().unwrap();
    }
    super::long_values::check_counts(&*engine);
}

#[test]
fn long_values_stay_intact_in_memory_while_their_files_are_created_and_removed() {
    let engine = Arc::new(MemoryEngine::new());
    long_values_stay_intact(Arc::clone(&engine) as Arc<dyn Engine>, 3_000);
    assert!(engine.files().unwrap().first_key_value() > Some((&100, &0)), "hardly a file was removed");
}

#[test]
fn long_values_stay_intact_on_sled_while_they_are_written_and_removed() {
    let directory = crate::test_support::files::store_dir().unwrap();
    let engine = storage::open(&directory.path().join("state"), &SledConfig::default()).unwrap();
    long_values_stay_intact(Arc::from(engine), 1_000);
}

#[test]
fn the_handles_of_the_state_can_be_used_across_threads() {
    fn assert_send<T: Send>() {}
    fn assert_shared<T: Send + Sync + Clone>() {}
    assert_send::<StateMachine>();
    assert_send::<PinnedState>();
    assert_shared::<StateReader>();
    assert_shared::<StateView>();
    assert_shared::<Checkpointer>();
}

#[test]
fn changes_are_invisible_until_they_are_published() {
    let mut machine = StateMachine::open(Arc::new(MemoryEngine::new()), StateConfig::default()).unwrap();
    let reader = machine.reader();
    for index in 0..3 {
        let success = vec![put_op("k", index.to_string())];
        machine.apply_entry(position(index), &[command(Txn { success, ..Txn::default() })]).unwrap();
    }
    // Unpublished changes stay invisible even once they are in the engine.
    machine.checkpointer().run().unwrap();
    assert_eq!(reader.view().get(&key("k")).unwrap(), None);
    assert_eq!(reader.changes(Revision::ZERO, Revision::new(9), 9).unwrap(), []);
    machine.publish();
    assert_eq!(reader.view().get(&key("k")).unwrap().unwrap().value, "2");
    assert_eq!(reader.changes(Revision::ZERO, Revision::new(9), 9).unwrap().len(), 3);
}

#[test]
fn a_request_or_a_close_wakes_the_checkpointer() {
    let machine = StateMachine::open(Arc::new(MemoryEngine::new()), StateConfig::default()).unwrap();
    let checkpointer = machine.checkpointer();
    checkpointer.request();
    assert!(checkpointer.wait());
    assert_eq!(checkpointer.run().unwrap().records, 0);
    std::thread::scope(|scope| {
        let waiting = scope.spawn(|| checkpointer.wait());
        machine.checkpointer().close();
        assert!(!waiting.join().unwrap());
    });
}

#[test]
fn one_delete_that_fills_the_overlay_does_not_block_the_writer_but_more_deletes_do() {
    // A deleted key takes 365 bytes.
    for (deletes, has_capacity) in [(&[6][..], true), (&[6, 5], false), (&[2, 2, 2, 2], false), (&[12], false)] {
        let config = StateConfig { overlay_bytes_soft: 500, overlay_bytes_hard: 2_000, cache_bytes: 0 };
        let mut machine = StateMachine::open(Arc::new(MemoryEngine::new()), config).unwrap();
        let success = (0..12).map(|of| put_op(name(of), "")).collect();
        machine.apply_entry(position(0), &[command(Txn { success, ..Txn::default() })]).unwrap();
        machine.checkpointer().run().unwrap();
        let mut keys = (0..12).map(|of| Selector::Key(key(name(of))));
        for (index, count) in (1..).zip(deletes) {
            let success = keys.by_ref().take(*count).map(|selector| TxnOp::Delete { selector }).collect();
            machine.apply_entry(position(index), &[command(Txn { success, ..Txn::default() })]).unwrap();
        }
        assert!(machine.reader().overlay_bytes() > 2_000);
        assert_eq!(machine.has_capacity(), has_capacity, "{deletes:?}");
    }
}

#[test]
fn a_full_overlay_blocks_the_writer_until_a_checkpoint_or_a_close() {
    let config = StateConfig { overlay_bytes_soft: 100, overlay_bytes_hard: 1_000, cache_bytes: 0 };
    let mut machine = StateMachine::open(Arc::new(MemoryEngine::new()), config).unwrap();
    let mut index = 0;
    while machine.has_capacity() {
        let success = vec![put_op("k", index.to_string())];
        machine.apply_entry(position(index), &[command(Txn { success, ..Txn::default() })]).unwrap();
        index += 1;
    }
    assert_eq!(index, 3);
    let checkpointer = machine.checkpointer();
    assert!(checkpointer.wait());
    checkpointer.run().unwrap();
    assert!(machine.wait_for_capacity());
    machine
        .apply_entry(position(9), &[command(Txn { success: vec![put_op("k", vec![0; 2_000])], ..Txn::default() })])
        .unwrap();
    checkpointer.close();
    assert!(!machine.wait_for_capacity());
}
