//! Tests of the revisions, storage and compaction of internal records. Random histories are in `model`, crashes in
//! `crash`.

use std::sync::Arc;

use super::super::snapshot::{self, Draft, SnapshotMeta, SnapshotReader};
use super::super::*;
use super::harness::{Entry, Harness, declare, declared, forget, operation, put, records};
use crate::state::command::Operation;
use crate::storage::{Engine, MemoryEngine, Order, Scan};
use crate::types::{ClusterId, InternalRevision, Revision, WallTime};

fn raise(harness: &mut Harness, level: Level) {
    harness.done(operation(Operation::Raise(level)));
}

/// A state with two versions of a key, the backup targets `a` and `b`, and the removed target `c`.
fn source() -> Harness {
    let mut harness = Harness::new();
    harness.done(declare("a", "1"));
    raise(&mut harness, Level::INTERNAL_RECORDS);
    for command in [put("k", "1"), declare("b", "2".repeat(500)), declare("c", "3"), put("k", "2"), forget("c")] {
        harness.done(command);
    }
    harness
}

fn internal(records: &[VersionedRecord]) -> Vec<(&[u8], u32)> {
    let internal = records.iter().filter(|record| record.is_internal());
    internal.map(|record| (&record.key.as_bytes()[..], record.sub)).collect()
}

#[test]
fn raising_the_level_moves_targets_to_internal_records_also_on_replay() {
    let mut harness = Harness::new();
    for command in [operation(Operation::Raise(Level::COMPACTION)), declare("a", "1"), declare("b", "2")] {
        harness.done(command);
    }
    // The store as level 2 leaves it.
    harness.checkpoint().unwrap();
    let before = harness.machine.applied().clone();
    assert_eq!((before.internal.turn, declared(&harness.machine.reader().view(), "a")), (InternalRevision::ZERO, None));
    raise(&mut harness, Level::INTERNAL_RECORDS);
    let after = harness.machine.applied().clone();
    harness.crash(0);
    assert_eq!(*harness.machine.applied(), before);
    harness.replay(|_| ());
    assert_eq!(*harness.machine.applied(), after);
    assert_eq!((after.internal.turn, after.revision), (InternalRevision::new(1), before.revision));
    assert_eq!(after.targets, before.targets);
    assert_ne!(after.hash, before.hash, "the state hash now covers the targets");
    assert_eq!(internal(&records(&harness.machine.pin())), [(&b"\x01a"[..], 0), (b"\x01b", 1)]);
    // The targets are no longer in the marker.
    harness.checkpoint().unwrap();
    assert!(Applied::of(&harness.engine).unwrap().unwrap().targets.is_empty());
    harness.crash(0);
    assert_eq!(*harness.machine.applied(), after);
}

#[test]
fn revision_and_internal_revision_advance_independently() {
    let mut harness = source();
    let count = |harness: &Harness| (harness.machine.applied().revision.get(), harness.machine.applied().internal.turn);
    assert_eq!(count(&harness), (2, InternalRevision::new(4)));
    harness.done(put("k", "3"));
    assert_eq!(count(&harness), (3, InternalRevision::new(4)));
    harness.done(forget("a"));
    assert_eq!(count(&harness), (3, InternalRevision::new(5)));
    assert!(harness.run(forget("a")).is_err());
    assert_eq!(count(&harness), (3, InternalRevision::new(5)), "a rejected command changes nothing");
}

#[test]
fn old_internal_versions_are_removed_after_a_checkpoint_once_no_view_or_copy_needs_them() {
    let mut harness = source();
    let view = harness.machine.reader().view();
    let copy = harness.machine.pin();
    let all = records(&copy);
    harness.done(forget("a"));
    harness.checkpoint().unwrap();
    harness.compact().unwrap();
    assert_eq!((declared(&view, "a").unwrap(), records(&copy) == all), ("1".into(), true));
    drop(copy);
    harness.compact().unwrap();
    assert_eq!(declared(&view, "a").unwrap(), "1");
    drop(view);
    harness.compact().unwrap();
    let left = records(&harness.machine.pin());
    assert_eq!(internal(&left), [(&b"\x01b"[..], 0)]);
    assert_eq!(left.len(), 3, "history of keys stays");
    assert_eq!(declared(&harness.machine.reader().view(), "b").unwrap().len(), 500);
}

/// Writes a snapshot of a state, and loads it into a new engine.
fn snapshot_round_trip(harness: &Harness, path: &std::path::Path) -> StateMachine {
    let pinned = harness.machine.pin();
    let meta = SnapshotMeta::of(ClusterId::new(7), pinned.applied(), WallTime::new(1));
    let written = snapshot::write(path, &meta, pinned.keys().unwrap(), pinned.records()).unwrap();
    assert_eq!(written.records, harness.machine.applied().revision.get(), "only user records are counted");
    loaded(path)
}

fn loaded(path: &std::path::Path) -> StateMachine {
    let engine = MemoryEngine::new();
    let reader = SnapshotReader::open(path).unwrap();
    load(&engine, &reader.meta().applied(), reader).unwrap();
    StateMachine::open(Arc::new(engine), StateConfig::default()).unwrap()
}

#[test]
fn user_and_internal_records_round_trip_through_a_snapshot() {
    let folder = crate::test_support::files::store_dir().unwrap();
    let path = folder.path().join("file.snapshot");
    let harness = source();
    assert_eq!(snapshot_round_trip(&harness, &path).applied(), harness.machine.applied());
    // The same after compaction has removed old versions.
    harness.checkpoint().unwrap();
    harness.compact().unwrap();
    let copy = snapshot_round_trip(&harness, &path);
    assert_eq!(copy.applied(), harness.machine.applied());
    assert_eq!(records(&copy.pin()), records(&harness.machine.pin()));
    assert_eq!(declared(&copy.reader().view(), "b"), harness.machine.applied().targets.get("b").cloned());
}

#[test]
fn an_incrementally_built_snapshot_has_the_current_internal_records() {
    let folder = crate::test_support::files::store_dir().unwrap();
    let old = folder.path().join("old");
    let new = folder.path().join("new");
    let mut harness = source();
    snapshot_round_trip(&harness, &old);
    for command in [put("l", "1"), forget("a"), declare("d", "4")] {
        harness.done(command);
    }
    let mut reader = SnapshotReader::open(&old).unwrap();
    reader.copy_to(Draft::create(&folder.path().join("draft")).unwrap());
    reader.by_ref().for_each(|record| drop(record.unwrap()));
    let mut draft = reader.into_draft().unwrap();
    let pinned = harness.machine.pin();
    for record in pinned.records_from(draft.next_revision()) {
        draft.push::<crate::storage::Error>(&record.unwrap()).unwrap();
    }
    let meta = SnapshotMeta::of(ClusterId::new(7), pinned.applied(), WallTime::new(1));
    draft.finish::<crate::storage::Error>(&new, &meta, pinned.keys().unwrap()).unwrap();
    assert_eq!(loaded(&new).applied(), harness.machine.applied());
}

#[test]
fn load_rejects_user_records_after_internal_ones_and_a_future_internal_revision() {
    let pinned = source().machine.pin();
    let applied = pinned.applied().clone();
    let good = records(&pinned);
    let refused = |applied: &Applied, records: Vec<VersionedRecord>| {
        let engine = MemoryEngine::new();
        let records = records.into_iter().map(Ok::<_, !>);
        let error = load(&engine, applied, records).unwrap_err();
        assert!(Applied::of(&engine).unwrap().is_none());
        error
    };
    let mut rotated = good.clone();
    rotated.rotate_left(1);
    assert!(matches!(refused(&applied, rotated), LoadError::OutOfOrder(_)));
    let mut earlier = applied.clone();
    earlier.internal.turn = InternalRevision::new(3);
    assert!(matches!(refused(&earlier, good), LoadError::Mismatch { .. }));
}

#[test]
fn the_timing_of_compaction_does_not_change_the_replicated_state() {
    let run = |every: usize| {
        let mut harness = source();
        for number in 0..30_usize {
            let name = ["a", "b", "c"][number % 3];
            let commands = vec![forget(name), declare(name, format!("{number}")), put("k", format!("{number}"))];
            harness.enter(Entry::Commands(commands));
            if number % every == every - 1 {
                harness.checkpoint().unwrap();
                harness.compact().unwrap();
            }
        }
        harness.machine.applied().clone()
    };
    let expected = run(usize::MAX);
    for every in [1, 3, 7] {
        assert_eq!(run(every), expected, "every {every}");
    }
}

#[test]
fn the_rows_and_the_hash_of_internal_records_are_stable() {
    let mut harness = Harness::new();
    raise(&mut harness, Level::INTERNAL_RECORDS);
    harness.done(declare("n", "d"));
    harness.checkpoint().unwrap();
    let start = std::ops::Bound::Included(&b"\0\0"[..]);
    let end = std::ops::Bound::Excluded(&b"\0\x01"[..]);
    let scan = Scan { start, end, order: Order::Ascending, limit: usize::MAX, bytes_max: usize::MAX };
    let rows: Vec<_> = harness.engine.scan(scan).unwrap();
    // Internal revision 1 is stored as the highest possible user revision plus one.
    let revision = b"\x80\x80\x80\x80\x80\x80\x80\x10";
    let pointer = [&b"\x02\x01"[..], revision, b"\x01\0\x01\x01\x01", revision, b"\0\x01"].concat();
    let record = [&b"\x02\x02\x01n\0\0\x01"[..], revision, b"\x01\0\0d"].concat();
    let expected = [(&b"\0\0\x01\x01n"[..], &pointer[..]), (b"\0\0\x03\0\x20\0\0\0\0\0\0\0\0\0\0", &record)];
    assert_eq!(rows.iter().map(|(key, row)| (&key[..], &row[..])).collect::<Vec<_>>(), expected);
    assert_eq!(harness.machine.applied().revision, Revision::ZERO);
    // A change of this number means that nodes of two versions would disagree.
    assert_eq!(format!("{:032x}", harness.machine.applied().hash), "dae1f42fcecfda727985c67f3bfec835");
}
