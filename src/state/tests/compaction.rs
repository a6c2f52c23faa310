//! Tests of what compaction removes, what it keeps, and which readers it waits for. Random histories are in `model`.

use bytes::Bytes;

use super::super::snapshot::{self, SnapshotMeta, SnapshotReader};
use super::super::*;
use super::harness::{Entry, Harness, delete, hash_of, key, operation, put, records};
use crate::state::command::{Command, Operation};
use crate::types::{ClusterId, KeyRange, Revision, Selector, WallTime};

fn compact(to: u64) -> Command {
    operation(Operation::Compact(Revision::new(to)))
}

/// Puts `a` and `b` alternately at revisions 1 to 6, deletes `b`, then puts and deletes `c`. Ends at revision 9.
fn history() -> Harness {
    let mut harness = Harness::new();
    harness.done(operation(Operation::Raise(Level::COMPACTION)));
    for number in 1..=3 {
        harness.done(put("a", format!("a{number}")));
        harness.done(put("b", format!("b{number}")));
    }
    for command in [delete("b"), put("c", "c"), delete("c")] {
        harness.done(command);
    }
    harness
}

/// Compacts to a revision, and removes the obsolete versions.
fn compact_and_remove(harness: &mut Harness, to: u64) {
    harness.done(compact(to));
    harness.checkpoint().unwrap();
    harness.compact().unwrap();
}

/// The revisions of the records that are still stored.
fn stored_revisions(harness: &Harness) -> Vec<u64> {
    records(&harness.machine.pin()).iter().map(|record| record.revision.get()).collect()
}

#[test]
fn compaction_removes_unreadable_versions_and_tombstones() {
    let mut harness = history();
    let hash = harness.machine.applied().hash;
    compact_and_remove(&mut harness, 5);
    assert_eq!(stored_revisions(&harness), [4, 5, 6, 7, 8, 9], "at revision 5 there are a3 and b2");
    compact_and_remove(&mut harness, 9);
    assert_eq!(stored_revisions(&harness), [5], "only a has a value");
    let applied = harness.machine.applied();
    assert_eq!((applied.revision, applied.compacted, applied.hash), (Revision::new(9), Revision::new(9), hash));
    // A key whose history was removed starts again at version 1.
    harness.done(put("b", "new"));
    let meta = harness.machine.reader().view().get(&key("b")).unwrap().unwrap().meta;
    assert_eq!((meta.create_revision, meta.version), (Revision::new(10), 1));
}

/// Eight keys at revisions 1 to 8, all deleted at revision 9.
fn eight_deletes(level: Level) -> Harness {
    let mut harness = Harness::new();
    harness.done(operation(Operation::Raise(level)));
    for number in 0..8 {
        harness.done(put(format!("k{number}"), "v"));
    }
    let success = vec![TxnOp::Delete { selector: Selector::Range(KeyRange::all()) }];
    harness.done(operation(Operation::Txn(Txn { success, ..Txn::default() })));
    harness
}

/// How many changes a watch gets that starts at revision 9; `None` if it is refused.
fn changes_from_nine(harness: &Harness) -> Option<usize> {
    let changes = harness.machine.reader().kept_changes_after(Revision::new(8), usize::MAX, usize::MAX).unwrap();
    changes.ok().map(|(records, _)| records.len())
}

#[test]
fn deletes_of_the_compaction_revision_stay_until_the_next_compaction() {
    for steps_before_next in 0..8 {
        let mut harness = eight_deletes(Level::CHECKED_APPLY);
        harness.done(compact(9));
        harness.checkpoint().unwrap();
        for _ in 0..steps_before_next {
            // Two steps, because the first after a restart only rescans the tombstones that were kept for watches.
            for _ in 0..2 {
                harness.machine.checkpointer().compact().unwrap();
            }
            harness.crash_and_replay(usize::MAX);
            assert_eq!(changes_from_nine(&harness), Some(8));
        }
        if steps_before_next == 7 {
            assert_eq!(stored_revisions(&harness), [9; 8], "the deleted values are gone");
            harness.restore();
            assert_eq!(changes_from_nine(&harness), Some(8));
        }
        harness.done(put("k3", "again"));
        compact_and_remove(&mut harness, 10);
        assert_eq!((stored_revisions(&harness), changes_from_nine(&harness)), (vec![10], None));
        let pinned = harness.machine.pin();
        assert_eq!(hash_of(&records(&pinned)).wrapping_add(pinned.applied().removed.hash), pinned.applied().hash);
    }
}

#[test]
fn a_watch_cannot_start_at_a_compaction_revision_whose_tombstones_were_removed_below_format_level_9() {
    let mut outcomes = Vec::new();
    for steps_before_raise in 0..16 {
        let mut harness = eight_deletes(Level::LINKED_VALUES);
        harness.done(compact(9));
        harness.checkpoint().unwrap();
        for _ in 0..steps_before_raise {
            harness.machine.checkpointer().compact().unwrap();
        }
        assert_eq!(changes_from_nine(&harness), None);
        harness.done(operation(Operation::Raise(Level::CHECKED_APPLY)));
        harness.checkpoint().unwrap();
        harness.compact().unwrap();
        outcomes.push(changes_from_nine(&harness));
    }
    outcomes.dedup();
    assert_eq!(outcomes, [Some(8), None]);
}

#[test]
fn compaction_removes_no_version_that_a_reader_or_a_snapshot_may_need() {
    let mut harness = history();
    let view = harness.machine.reader().view_at(Revision::new(2)).unwrap();
    compact_and_remove(&mut harness, 9);
    assert_eq!(stored_revisions(&harness).len(), 9);
    assert_eq!(view.get(&key("a")).unwrap().unwrap().value, "a1");
    let refused = harness.machine.reader().view_at(Revision::new(2)).unwrap_err();
    assert_eq!(refused, ViewError::Compacted { requested: Revision::new(2), oldest: Revision::new(9) });
    let copy = harness.machine.pin();
    drop(view);
    assert_eq!(harness.machine.checkpointer().poll_work(), Some(None), "the copy still needs the records");
    assert_eq!(records(&copy).len(), 9);
    drop(copy);
    harness.compact().unwrap();
    assert_eq!(stored_revisions(&harness), [5]);
}

#[test]
fn compaction_counts_as_running_only_while_it_can_make_progress() {
    let mut harness = history();
    harness.done(compact(9));
    harness.checkpoint().unwrap();
    let reader = harness.machine.reader();
    let copy = harness.machine.pin();
    assert!(!reader.is_removing_versions());
    drop(copy);
    let scrub_step = crate::state::disk::compaction::CompactionHold::begin_brief(&reader.store);
    assert!(reader.is_removing_versions());
    drop(scrub_step);
    harness.compact().unwrap();
    assert!(!reader.is_removing_versions());
}

#[test]
fn compaction_removes_only_records_that_a_snapshot_in_progress_has_already_read() {
    for read_count in 0..=9 {
        let mut harness = history();
        harness.done(compact(9));
        harness.checkpoint().unwrap();
        let copy = harness.machine.pin();
        let (keys, mut unread) = copy.records_once().unwrap();
        let mut copied: Vec<_> = unread.by_ref().take(read_count).map(Result::unwrap).collect();
        let passed = copied.last().map_or(0, |record| record.revision.get());
        harness.compact().unwrap();
        // Versions made obsolete at or after `passed` must stay, because the copy may not have read them.
        let gone: Vec<u64> = (1..=9).filter(|revision| !stored_revisions(&harness).contains(revision)).collect();
        let obsolete = [(1, 3), (2, 4), (3, 5), (4, 6), (6, 7), (7, 7), (8, 9), (9, 9)];
        let expected =
            obsolete.into_iter().filter(|(_, obsolete_at)| *obsolete_at < passed).map(|(revision, _)| revision);
        assert_eq!(gone, expected.collect::<Vec<_>>(), "after {read_count} records");
        copied.extend(unread.map(Result::unwrap));
        assert_eq!((keys, copied.len()), (1, 9));
        assert_eq!(hash_of(&copied).wrapping_add(copy.applied().removed.hash), copy.applied().hash);
        drop(copy);
        harness.compact().unwrap();
        assert_eq!(stored_revisions(&harness), [5]);
    }
}

#[test]
fn the_checkpointer_is_woken_once_the_last_reader_has_gone() {
    let mut harness = history();
    let view = harness.machine.reader().view();
    harness.done(compact(9));
    harness.checkpoint().unwrap();
    let checkpointer = harness.machine.checkpointer();
    let waiting = std::thread::spawn(move || checkpointer.next_work());
    drop(view);
    assert_eq!(waiting.join().unwrap(), Some(CheckpointWork::Compaction));
}

#[test]
fn compaction_runs_before_checkpoints_while_its_backlog_is_over_the_limit() {
    let mut harness = history();
    harness.done(compact(9));
    harness.checkpoint().unwrap();
    let checkpointer = harness.machine.checkpointer();
    checkpointer.request();
    assert!(checkpointer.compaction_lag_percent() >= 100);
    while checkpointer.compaction_lag_percent() >= 100 {
        assert_eq!(checkpointer.poll_work(), Some(Some(CheckpointWork::Compaction)));
        checkpointer.compact().unwrap();
    }
    assert_eq!(checkpointer.poll_work(), Some(Some(CheckpointWork::Checkpoint)));
    harness.checkpoint().unwrap();
    harness.compact().unwrap();
    assert_eq!(stored_revisions(&harness), [5]);
    // With nothing to remove, writes add no backlog.
    harness.done(put("a", "4"));
    harness.checkpoint().unwrap();
    assert_eq!(checkpointer.compaction_lag_percent(), 0);
}

#[test]
fn a_finished_compaction_leaves_no_backlog_for_the_next() {
    let mut harness = history();
    compact_and_remove(&mut harness, 9);
    harness.done(put("a", "4"));
    harness.done(compact(10));
    harness.checkpoint().unwrap();
    let checkpointer = harness.machine.checkpointer();
    assert_eq!(checkpointer.poll_work(), Some(Some(CheckpointWork::Compaction)));
    assert!(checkpointer.compaction_lag_percent() < 100);
}

#[test]
fn a_value_with_many_parts_is_removed_in_several_batches() {
    let mut harness = Harness::new();
    harness.done(operation(Operation::Raise(Level::COMPACTION)));
    harness.done(put("long", Bytes::from(vec![b'x'; 2_000])));
    harness.done(put("other", "1"));
    harness.done(put("long", "short"));
    harness.done(compact(3));
    harness.checkpoint().unwrap();
    // Crash after each batch.
    while harness.machine.checkpointer().poll_work() == Some(Some(CheckpointWork::Compaction)) {
        harness.machine.checkpointer().compact().unwrap();
        harness.crash_and_replay(usize::MAX);
    }
    assert_eq!(stored_revisions(&harness), [2, 3]);
    let all = crate::storage::Scan {
        start: std::ops::Bound::Unbounded,
        end: std::ops::Bound::Unbounded,
        order: crate::storage::Order::Ascending,
        limit: usize::MAX,
        bytes_max: usize::MAX,
    };
    let rows = crate::storage::Engine::scan(&harness.engine, all).unwrap();
    assert_eq!(rows.len(), 6, "marker, progress, two pointers, two records");
}

#[test]
fn compaction_continues_after_loading_a_snapshot_of_a_compacted_state() {
    let mut harness = history();
    compact_and_remove(&mut harness, 5);
    let dir = crate::test_support::files::store_dir().unwrap();
    let path = dir.path().join("file.snapshot");
    let pinned = harness.machine.pin();
    let meta = SnapshotMeta::of(ClusterId::new(7), pinned.applied(), WallTime::new(1));
    let written = snapshot::write(&path, &meta, pinned.keys().unwrap(), pinned.records()).unwrap();
    assert_eq!((written.records, written.keys), (6, 1));
    drop(pinned);

    let reader = SnapshotReader::open(&path).unwrap();
    let applied = reader.meta().applied();
    let engine = crate::storage::MemoryEngine::new();
    load(&engine, &applied, reader).unwrap();
    let mut copy = Harness::new();
    copy.engine = engine.clone();
    copy.machine = StateMachine::open(std::sync::Arc::new(engine), StateConfig::default()).unwrap();
    assert_eq!(copy.machine.applied(), harness.machine.applied());
    copy.log.clone_from(&harness.log);
    for harness in [&mut harness, &mut copy] {
        compact_and_remove(harness, 9);
        assert_eq!(stored_revisions(harness), [5]);
    }
    assert_eq!(copy.machine.applied(), harness.machine.applied());
    let pinned = copy.machine.pin();
    let removed = pinned.applied().removed.hash;
    assert_eq!(hash_of(&records(&pinned)).wrapping_add(removed), pinned.applied().hash);
}

#[test]
fn an_invalid_compaction_is_rejected_and_changes_nothing() {
    let mut harness = Harness::new();
    harness.done(put("a", "1"));
    let before = harness.machine.applied().clone();
    let refused = harness.run(compact(1)).unwrap_err();
    assert_eq!(refused, Rejection::LevelTooLow { level: Level::FIRST, needed: Level::COMPACTION });
    assert_eq!(Applied { position: before.position, ..harness.machine.applied().clone() }, before);
    harness.done(operation(Operation::Raise(Level::COMPACTION)));
    let refused = harness.run(compact(2)).unwrap_err();
    assert_eq!(refused, Rejection::NotWritten { requested: Revision::new(2), newest: Revision::new(1) });
    // Neither the compaction revision nor the format level goes back.
    for command in [compact(1), compact(0), operation(Operation::Raise(Level::FIRST))] {
        assert_eq!(harness.run(command), Ok(Reply::Done));
        let applied = harness.machine.applied();
        assert_eq!((applied.compacted, applied.level), (Revision::new(1), Level::COMPACTION));
    }
}

#[test]
fn the_timing_of_compaction_does_not_change_the_replicated_state() {
    let run = |every: usize| {
        let mut harness = history();
        for number in 0..30_usize {
            let commands = vec![put(format!("k{}", number % 5), format!("{number}")), compact(number as u64)];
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
