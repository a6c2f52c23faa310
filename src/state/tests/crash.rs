//! Tests that replay after a crash at any point gives the same state as an uninterrupted run.

use std::sync::Arc;

use bytes::Bytes;

use super::super::*;
use super::harness::{
    Entry, Harness, command, declare, declared, delete, forget, key, operation, position, put, put_op, records,
};
use crate::state::command::{Command, Operation};
use crate::storage::{Engine, Error, FaultPoint, MemoryEngine, Order, Scan};
use crate::types::{KeyRange, LogIndex, Revision, Selector};

/// Entries that mix every kind of change on the same keys, both before and after the checkpoints.
fn entries() -> Vec<Entry> {
    let increment = |expected: u64| {
        // A compare-and-set: replayed against a future value it would take the other branch.
        let compare =
            Compare { key: key("counter"), target: CompareTarget::Version(expected), operator: CompareOperator::Equal };
        let success = vec![put_op("counter", format!("{expected}"))];
        let failure = vec![put_op("counter", "wrong")];
        command(Txn { compares: vec![compare], success, failure })
    };
    let sweep = || {
        let all = Selector::Range(KeyRange::prefix("k").unwrap());
        let get = TxnOp::Get { selector: all.clone(), limit: 3, keys_only: false };
        command(Txn { success: vec![get.clone(), TxnOp::Delete { selector: all }, get], ..Txn::default() })
    };
    let mut entries = Vec::new();
    for round in 0..6 {
        let commands =
            vec![put(format!("k{round}"), "x"), increment(round), put("k", format!("{round}")), delete("k1")];
        entries.push(Entry::Commands(commands));
        entries.push(if round == 2 { Entry::Membership(Bytes::from_static(b"m")) } else { Entry::Blank });
        if round % 2 == 1 {
            entries.push(Entry::Commands(vec![sweep(), put("k\0", "y")]));
        }
    }
    entries
}

/// Like [`entries`], with changes of internal records, both in entries with user writes and in separate ones.
fn entries_with_internal() -> Vec<Entry> {
    let mut entries = entries();
    for (round, entry) in entries.iter_mut().enumerate() {
        let name = ["a", "b"][round % 2];
        let target_changes =
            [forget(name), declare(name, format!("{round}").repeat(40)), declare("c", "c"), forget("c")];
        match entry {
            Entry::Commands(commands) => commands.extend(target_changes),
            Entry::Blank => *entry = Entry::Commands(target_changes.to_vec()),
            Entry::Membership(_) => {}
        }
    }
    let raise = |level| Entry::Commands(vec![operation(Operation::Raise(level))]);
    entries.insert(0, raise(Level::COMPACTION));
    // Some targets are declared before the level is raised.
    entries.insert(3, raise(Level::INTERNAL_RECORDS));
    entries
}

/// The whole state, through every read path.
fn contents(machine: &StateMachine) -> (Applied, Vec<VersionedRecord>, Vec<VersionedRecord>, Vec<Page>) {
    let reader = machine.reader();
    let newest = reader.applied().revision;
    let read = RangeRead {
        range: KeyRange::all(),
        order: Order::Ascending,
        limit: usize::MAX,
        bytes_max: usize::MAX,
        keys_only: false,
    };
    let pages = (0..=newest.get()).map(|at| reader.view_at(Revision::new(at)).unwrap().range(&read).unwrap());
    let changes = reader.changes(Revision::ZERO, newest, usize::MAX).unwrap();
    if machine.applied().level >= Level::INTERNAL_RECORDS {
        for name in ["a", "b", "c"] {
            assert_eq!(declared(&reader.view(), name).as_ref(), machine.applied().targets.get(name), "{name}");
        }
    }
    (machine.applied().clone(), records(&machine.pin()), changes, pages.collect())
}

fn uninterrupted() -> Harness {
    let mut uninterrupted = Harness::new();
    for entry in entries() {
        uninterrupted.enter(entry);
    }
    uninterrupted
}

/// A state that crashed after `batches` batches of its second checkpoint; `None` if that checkpoint completed.
fn interrupted(entries: &[Entry], first_at: usize, batches: usize) -> Option<Harness> {
    let mut harness = Harness::new();
    for (index, entry) in entries.iter().enumerate() {
        harness.enter(entry.clone());
        if index == first_at {
            harness.checkpoint().unwrap();
        }
    }
    harness.engine.fail(FaultPoint::Commit, batches as u64 + 1);
    let cut = harness.checkpoint().is_err();
    harness.crash(usize::MAX);
    cut.then_some(harness)
}

#[test]
fn a_checkpoint_interrupted_at_any_batch_is_recovered_by_replay() {
    interrupt_at_every_batch(&entries());
}

#[test]
fn a_replay_never_sees_an_internal_record_of_a_later_entry() {
    interrupt_at_every_batch(&entries_with_internal());
}

fn interrupt_at_every_batch(entries: &[Entry]) {
    let expected: Vec<_> = {
        let mut uninterrupted = Harness::new();
        let states = entries.iter().map(|entry| {
            uninterrupted.enter(entry.clone());
            contents(&uninterrupted.machine)
        });
        states.collect()
    };
    let mut cuts = 0;
    for first_at in [0, 4, 9] {
        for batches in 0.. {
            let Some(mut harness) = interrupted(entries, first_at, batches) else { break };
            cuts += 1;
            // After the restart, no record above the marker is visible.
            assert_eq!(contents(&harness.machine), expected[first_at], "interrupted after batch {batches}");
            // During the replay, no record of a later entry is visible.
            harness.replay(|machine| {
                let at = machine.applied().position.unwrap().index.get() as usize;
                assert_eq!(contents(machine), expected[at], "entry {at}, interrupted after batch {batches}");
            });
            // The next checkpoint overwrites everything that the interrupted one wrote.
            harness.checkpoint().unwrap();
            harness.crash(0);
            assert_eq!(&contents(&harness.machine), expected.last().unwrap());
        }
    }
    assert!(cuts > 30, "only {cuts} cuts were tried");
}

#[test]
fn a_checkpoint_during_the_replay_of_an_interrupted_one_gives_the_same_state() {
    let expected = contents(&uninterrupted().machine);
    for batches in 0.. {
        let Some(mut harness) = interrupted(&entries(), 2, batches) else { break };
        let log = std::mem::take(&mut harness.log);
        let next = harness.machine.applied().position.unwrap().index.get() as usize + 1;
        harness.log = log[..next].to_vec();
        for (index, entry) in log.into_iter().enumerate().skip(next) {
            harness.enter(entry);
            if index % 3 == 0 {
                harness.checkpoint().unwrap();
                harness.crash_and_replay(0);
            }
        }
        assert_eq!(contents(&harness.machine), expected);
    }
}

#[test]
fn compaction_after_an_interrupted_checkpoint_removes_nothing_that_the_replay_needs() {
    let entry_of = |op| Entry::Commands(vec![operation(op)]);
    let entries = entries_with_internal();
    let uninterrupted = |entries: &[Entry]| {
        let mut uninterrupted = Harness::new();
        entries.iter().for_each(|entry| drop(uninterrupted.enter(entry.clone())));
        uninterrupted
    };
    let mut cuts = 0;
    for first in [4, 7, 10] {
        let mut entries = entries.clone();
        let compacted = uninterrupted(&entries[..first]).machine.applied().revision;
        entries.insert(first, entry_of(Operation::Compact(compacted)));
        let expected: Vec<_> =
            (0..entries.len()).map(|last| recent(&uninterrupted(&entries[..=last]).machine, compacted)).collect();
        for batches in 0.. {
            let mut harness = uninterrupted(&entries[..=first]);
            harness.checkpoint().unwrap();
            entries[first + 1..].iter().for_each(|entry| drop(harness.enter(entry.clone())));
            harness.engine.fail(FaultPoint::Commit, batches + 1);
            if harness.checkpoint().is_ok() {
                break;
            }
            cuts += 1;
            harness.crash(usize::MAX);
            harness.compact().unwrap();
            assert_eq!(recent(&harness.machine, compacted), expected[first], "interrupted after batch {batches}");
            let next = first + 1;
            harness.log.truncate(next);
            for (at, entry) in entries.iter().enumerate().skip(next) {
                harness.enter(entry.clone());
                assert_eq!(
                    recent(&harness.machine, compacted),
                    expected[at],
                    "entry {at}, interrupted after batch {batches}"
                );
                if at % 3 == 0 {
                    harness.checkpoint().unwrap();
                    harness.compact().unwrap();
                }
            }
        }
    }
    assert!(cuts > 20, "only {cuts} cuts were tried");
}

/// What can be read from a revision on.
fn recent(machine: &StateMachine, from: Revision) -> (Applied, Vec<Page>, [Option<Bytes>; 3]) {
    let reader = machine.reader();
    let range = KeyRange::all();
    let order = Order::Ascending;
    let read = RangeRead { range, order, limit: usize::MAX, bytes_max: usize::MAX, keys_only: false };
    let revisions = from.get()..=reader.applied().revision.get();
    let pages = revisions.map(|at| reader.view_at(Revision::new(at)).unwrap().range(&read).unwrap());
    let names = ["a", "b", "c"].map(|name| declared(&reader.view(), name));
    (machine.applied().clone(), pages.collect(), names)
}

#[test]
fn a_checkpoint_commits_the_applied_marker_last_in_a_separate_batch() {
    /// Records the size of each batch, and whether it has the marker.
    struct RecordingEngine(MemoryEngine, parking_lot::Mutex<Vec<(usize, bool)>>);
    impl Engine for RecordingEngine {
        fn get(&self, key: &[u8]) -> Result<Option<Bytes>, Error> {
            self.0.get(key)
        }
        fn scan(&self, scan: Scan<'_>) -> Result<Vec<(Bytes, Bytes)>, Error> {
            self.0.scan(scan)
        }
        fn commit(&self, batch: crate::storage::Batch) -> Result<(), Error> {
            let marker = |write: &crate::storage::Write| matches!(write, crate::storage::Write::Put(key, _) if key[..] == b"\0applied"[..]);
            self.1.lock().push((batch.len(), batch.iter().any(marker)));
            self.0.commit(batch)
        }
        fn flush(&self) -> Result<(), Error> {
            self.0.flush()
        }
        fn size_on_disk(&self) -> Result<u64, Error> {
            self.0.size_on_disk()
        }
    }
    let engine = Arc::new(RecordingEngine(MemoryEngine::new(), parking_lot::Mutex::default()));
    let mut machine = StateMachine::open(Arc::clone(&engine) as Arc<dyn Engine>, StateConfig::default()).unwrap();
    machine.apply_entry(position(0), &[put("a", "1"), put("b", "2")]).unwrap();
    machine.checkpointer().run().unwrap();
    // A checkpoint without changes writes nothing.
    machine.checkpointer().run().unwrap();
    machine.apply_blank(position(1));
    machine.checkpointer().run().unwrap();
    assert_eq!(*engine.1.lock(), [(2, false), (2, false), (1, true), (1, true)]);
    assert_eq!(engine.0.unflushed(), 0);
}

#[test]
fn checkpoint_timing_and_batching_of_commands_do_not_change_the_state() {
    let commands: Vec<Command> = entries()
        .into_iter()
        .filter_map(|entry| if let Entry::Commands(commands) = entry { Some(commands) } else { None })
        .flatten()
        .collect();
    let run = |per_entry: usize, checkpoint_every: usize| {
        let mut harness = Harness::new();
        for (index, chunk) in commands.chunks(per_entry).enumerate() {
            harness.enter(Entry::Commands(chunk.to_vec()));
            if index % checkpoint_every == checkpoint_every - 1 {
                harness.checkpoint().unwrap();
            }
        }
        let (applied, records, changes, pages) = contents(&harness.machine);
        // The log position depends on the batching. Everything else must be equal.
        (Applied { position: None, ..applied }, records, changes, pages)
    };
    let expected = run(1, usize::MAX);
    for (per_entry, checkpoint_every) in [(1, 1), (1, 3), (4, 1), (7, 2), (1000, 1), (3, usize::MAX)] {
        assert_eq!(run(per_entry, checkpoint_every), expected, "{per_entry} an entry, {checkpoint_every} a checkpoint");
    }
}

#[test]
fn the_hash_of_a_known_history_is_stable() {
    // A change of this number means that nodes of two versions would disagree.
    assert_eq!(format!("{:032x}", uninterrupted().machine.applied().hash), "0d68b760d3c1e1a45ec75d7745bd37c3");
}

#[test]
fn opening_reads_the_marker_and_rejects_a_corrupt_one() {
    let harness = uninterrupted();
    harness.checkpoint().unwrap();
    let reopened = StateMachine::open(Arc::new(harness.engine.clone()), StateConfig::default()).unwrap();
    assert_eq!(reopened.applied(), harness.machine.applied());
    assert_eq!(reopened.applied().position.unwrap().index, LogIndex::new(entries().len() as u64 - 1));
    let write = crate::storage::Write::Put(Bytes::from_static(b"\0applied"), Bytes::from_static(b"QAPL\x01garbage"));
    harness.engine.commit(vec![write]).unwrap();
    let refused = StateMachine::open(Arc::new(harness.engine.clone()), StateConfig::default()).err();
    assert!(matches!(refused, Some(Error::Damaged(_))));
}

#[test]
fn a_failed_disk_read_is_always_returned_as_an_error() {
    let mut harness = uninterrupted();
    harness.checkpoint().unwrap();
    harness.crash(0);
    let reader = harness.machine.reader();
    harness.engine.fail(FaultPoint::Read, 1);
    assert!(reader.view().get(&key("counter")).is_err());
    harness.engine.fail(FaultPoint::Read, 1);
    assert!(reader.view().count(&KeyRange::all()).is_err());
    harness.engine.fail(FaultPoint::Read, 2);
    let pinned = harness.machine.pin();
    assert!(pinned.records().last().unwrap().is_err());
    harness.engine.fail(FaultPoint::Read, 1);
    assert!(harness.machine.apply_entry(position(99), &[put("counter", "x")]).is_err());
}
