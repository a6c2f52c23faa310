//! Tests that compaction and large revocations do not hold up the writer.

use std::sync::{Arc, mpsc};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;

use super::super::*;
use super::harness::{Harness, command, declare, delete, hash_of, key, operation, put, records};
use crate::state::GarbageLimits;
use crate::state::command::Operation;
use crate::storage::{self, Engine, Error, MemoryEngine, Scan};
use crate::types::{LeaseId, Revision};

/// An engine whose next commit, once `gate` is set, reports that it has begun and waits to be released.
struct GatedEngine {
    engine: MemoryEngine,
    gate: Mutex<Option<(mpsc::SyncSender<()>, mpsc::Receiver<()>)>>,
}

impl Engine for GatedEngine {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, Error> {
        self.engine.get(key)
    }

    fn scan(&self, scan: Scan<'_>) -> Result<Vec<(Bytes, Bytes)>, Error> {
        self.engine.scan(scan)
    }

    fn commit(&self, batch: storage::Batch) -> Result<(), Error> {
        if let Some((begun, released)) = self.gate.lock().take() {
            begun.send(()).unwrap();
            released.recv_timeout(Duration::from_secs(60)).expect("the writer does not wait for this commit");
        }
        self.engine.commit(batch)
    }

    fn flush(&self) -> Result<(), Error> {
        self.engine.flush()
    }

    fn size_on_disk(&self) -> Result<u64, Error> {
        self.engine.size_on_disk()
    }
}

/// A state with ten versions of a key, which compaction has yet to remove.
fn lagging_compaction() -> (Harness, Arc<GatedEngine>) {
    let mut harness = Harness::new();
    let engine = Arc::new(GatedEngine { engine: harness.engine.clone(), gate: Mutex::default() });
    harness.machine = StateMachine::open(engine.clone(), StateConfig::new(4_000, 0)).unwrap();
    harness.done(operation(Operation::Raise(Level::NEWEST)));
    (0..10).for_each(|_| harness.done(put("a", "1")));
    harness.done(operation(Operation::Compact(Revision::new(9))));
    harness.checkpoint().unwrap();
    (harness, engine)
}

#[test]
fn lagging_compaction_does_not_delay_the_checkpoint_of_a_filling_overlay() {
    let (mut harness, _) = lagging_compaction();
    let checkpointer = harness.machine.checkpointer();
    assert_eq!(checkpointer.poll_work(), Some(Some(CheckpointWork::Compaction)));
    harness.done(put("b", vec![0; 1_000]));
    let backlog = harness.machine.reader().write_backlog();
    assert!(backlog.compaction_lag_percent > 100 && backlog.records == 1, "{backlog:?}");
    assert_eq!(checkpointer.poll_work(), Some(Some(CheckpointWork::Checkpoint)));
}

/// Fills the overlay with ten versions and compacts them. Returns how many versions are removed before their checkpoint.
fn update_until_checkpoint(harness: &mut Harness) -> usize {
    (0..10).for_each(|_| harness.done(put("a", "1")));
    let newest = harness.machine.applied().revision;
    harness.done(operation(Operation::Compact(newest)));
    let checkpointer = harness.machine.checkpointer();
    let mut removed = 0;
    while checkpointer.poll_work() == Some(Some(CheckpointWork::Compaction)) {
        removed += checkpointer.compact().unwrap().versions;
    }
    harness.checkpoint().unwrap();
    removed
}

#[test]
fn compaction_keeps_up_although_a_checkpoint_is_always_due() {
    let (mut harness, _) = lagging_compaction();
    for round in 0..30 {
        update_until_checkpoint(&mut harness);
        let stored = records(&harness.machine.pin()).len();
        assert!(stored <= 40, "{stored} versions after round {round}");
    }
}

#[test]
fn after_a_snapshot_compaction_catches_up_in_bounded_turns_between_checkpoints() {
    let (mut harness, _) = lagging_compaction();
    let reader = harness.machine.reader();
    let snapshot = harness.machine.pin();
    assert_eq!([(); 10].map(|()| update_until_checkpoint(&mut harness)), [0; 10]);
    assert!(!reader.is_compaction_overdue(), "nothing waits for a compaction that can't run");
    drop(snapshot);
    assert!(reader.is_compaction_overdue());
    let turns = [(); 12].map(|()| update_until_checkpoint(&mut harness));
    assert!(turns[0] > 20 && turns.iter().all(|removed| *removed < 40), "{turns:?}");
    assert!(!reader.is_compaction_overdue() && records(&harness.machine.pin()).len() <= 40);
}

#[test]
fn compaction_may_lag_less_on_a_disk_with_little_spare_space() {
    let (harness, _) = lagging_compaction();
    let lag_with = |spare_bytes| {
        harness.machine.reader().set_space_for_backlog(spare_bytes);
        harness.machine.checkpointer().compaction_lag_percent()
    };
    assert_eq!(lag_with(0), 2 * lag_with(u64::MAX));
    assert!(lag_with(u64::MAX) > 0);
}

#[test]
fn the_writer_publishes_and_pins_while_the_engine_commits_removals() {
    let (mut harness, engine) = lagging_compaction();
    let (begin, begun) = mpsc::sync_channel(1);
    let (release, released) = mpsc::sync_channel(1);
    *engine.gate.lock() = Some((begin, released));
    let checkpointer = harness.machine.checkpointer();
    let compacting = std::thread::spawn(move || checkpointer.compact().unwrap());
    begun.recv().unwrap();
    harness.done(declare("main", "internal record"));
    harness.done(operation(Operation::Compact(Revision::new(10))));
    let _history = harness.machine.reader().hold_history();
    let pinned = harness.machine.pin();
    release.send(()).unwrap();
    assert_eq!(hash_of(&records(&pinned)).wrapping_add(pinned.applied().removed.hash), pinned.applied().hash);
    assert!(compacting.join().unwrap().versions > 0);
}

#[test]
fn only_a_lease_that_is_too_large_for_one_revision_is_revoked_in_small_parts() {
    let parts = |level, keys| {
        let mut harness = Harness::new();
        let lease = LeaseId::new(7);
        let txn = |operation| command(Txn { success: vec![operation], ..Txn::default() });
        harness.done(operation(Operation::Raise(level)));
        harness.done(txn(TxnOp::Grant { lease, ttl_ms: 1_000 }));
        for number in 0..keys {
            harness.done(txn(TxnOp::Put { key: key(format!("k{number}")), value: Bytes::new(), lease }));
        }
        let mut parts = Vec::new();
        while let Ok(Reply::Txn(reply)) = harness.run(txn(TxnOp::Revoke { lease })) {
            let [OpReply::Revoked { deleted, .. }] = reply.responses[..] else { panic!("{reply:?}") };
            parts.push(deleted);
        }
        parts
    };
    assert_eq!(parts(Level::SMALL_REVOCATIONS, 16), [16]);
    assert_eq!(parts(Level::SMALL_REVOCATIONS, 17), [8, 8, 1]);
    assert_eq!(parts(Level::CHECKED_APPLY, 33), [16, 16, 1], "an old log replays as it was applied");
}

#[test]
fn user_records_add_no_lag_while_only_internal_records_are_compacted() {
    let mut harness = Harness::new();
    harness.done(operation(Operation::Raise(Level::NEWEST)));
    harness.done(declare("main", "internal record"));
    (0..10).for_each(|_| harness.done(put("a", "1")));
    harness.checkpoint().unwrap();
    assert!((1..100).contains(&harness.machine.checkpointer().compaction_lag_percent()));
}

#[test]
fn overwritten_long_values_slow_writes_down_while_a_snapshot_holds_compaction_back() {
    let mut harness = Harness::new();
    harness.done(operation(Operation::Raise(Level::NEWEST)));
    let reader = harness.machine.reader();
    reader.set_garbage_limits(GarbageLimits { percent: Some(20), ..GarbageLimits::default() });
    let lag_after_puts = |harness: &mut Harness, prefix: &str| {
        (0..6).for_each(|number| harness.done(put(format!("{prefix}{number}"), vec![0; 512 * 1024])));
        (0..6).for_each(|_| harness.done(put("counter", "1")));
        harness.checkpoint().unwrap();
        reader.write_backlog().garbage_lag_percent
    };
    assert_eq!(["a", "a"].map(|prefix| lag_after_puts(&mut harness, prefix)), [0, 0], "this history is retained");
    let snapshot = harness.machine.pin();
    harness.done(operation(Operation::Compact(Revision::new(23))));
    harness.checkpoint().unwrap();
    // New keys add no lag. Neither does more history than the compaction can remove.
    assert_eq!(["b"; 4].map(|prefix| lag_after_puts(&mut harness, prefix)), [0, 250, 400, 400]);
    assert!(harness.machine.checkpointer().has_urgent_garbage());
    drop(snapshot);
    let lag_after_restart = |harness: &mut Harness| {
        harness.crash_and_replay(0);
        harness.machine.reader().set_garbage_limits(GarbageLimits { percent: Some(20), ..GarbageLimits::default() });
        harness.machine.reader().write_backlog().garbage_lag_percent
    };
    assert_eq!(lag_after_restart(&mut harness), 400);
    harness.compact().unwrap();
    assert_eq!(harness.machine.reader().write_backlog().garbage_lag_percent, 0);
    harness.machine.checkpointer().flush().unwrap();
    assert_eq!(lag_after_restart(&mut harness), 0);
}

#[test]
fn history_from_before_a_restart_stays_urgent_while_compaction_only_keeps_pace_with_writes() {
    let mut harness = Harness::new();
    harness.done(operation(Operation::Raise(Level::NEWEST)));
    let overwrite = |harness: &mut Harness, times: usize| {
        (0..times).for_each(|_| harness.done(put("a", vec![0; 128 * 1024])));
        harness.checkpoint().unwrap();
    };
    overwrite(&mut harness, 60);
    harness.done(operation(Operation::Compact(Revision::new(60))));
    harness.checkpoint().unwrap();
    harness.machine.checkpointer().compact().unwrap();
    harness.machine.checkpointer().flush().unwrap();
    harness.crash_and_replay(0);
    harness.machine.reader().set_garbage_limits(GarbageLimits { percent: Some(1_000), ..GarbageLimits::default() });
    let checkpointer = harness.machine.checkpointer();
    let compact_one_record = || checkpointer.compact_within(1, u64::MAX).unwrap().unwrap().0.versions;
    assert_eq!(checkpointer.compact().unwrap().versions, 0, "the first step looks for deletes that were kept");
    let is_urgent = [(); 3].map(|()| {
        overwrite(&mut harness, 3);
        assert_eq!([(); 3].map(|()| compact_one_record()), [1, 1, 1]);
        checkpointer.has_urgent_garbage()
    });
    assert_eq!(is_urgent, [false, false, true]);
}

#[test]
fn only_the_first_snapshot_after_a_restart_reads_the_index_to_count_the_keys() {
    let mut harness = Harness::new();
    let count = |harness: &Harness, pinned: PinnedState| {
        let view = harness.machine.reader().view();
        let before = view.rows_read();
        (pinned.keys().unwrap(), view.rows_read() > before)
    };
    ["a", "b", "a"].into_iter().for_each(|key| harness.done(put(key, "1")));
    assert_eq!(count(&harness, harness.machine.pin()), (2, false));
    harness.checkpoint().unwrap();
    harness.crash_and_replay(0);
    harness.done(put("c", "1"));
    let first = harness.machine.pin();
    ["a", "b", "missing"].into_iter().for_each(|key| harness.done(delete(key)));
    assert_eq!(count(&harness, first), (3, true));
    assert_eq!(count(&harness, harness.machine.pin()), (1, false));
}
