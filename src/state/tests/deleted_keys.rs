//! Ranges over deleted keys. Method: count the rows that are read, in the engine and by a scan. Random histories are in
//! `model`.

use std::ops::Range;

use super::super::mvcc::scan::LiveScan;
use super::super::*;
use super::harness::{Entry, Harness, command, delete, key, operation, put, put_op};
use crate::state::command::Operation;
use crate::storage::{FaultPoint, Order};
use crate::types::{KeyRange, LeaseId, Revision, Selector, WallTime};

const DELETED: u64 = 400;

/// The most rows that a range with a few live keys may read.
const FEW_ROWS: u64 = 30;

/// A key name. Consecutive numbers are scattered over the prefix, like the lease ids in lock keys.
fn name(number: u64) -> String {
    format!("q/{:04}", number * 7_919 % 10_000)
}

fn prefix() -> KeyRange {
    KeyRange::prefix("q/").unwrap()
}

fn at_level(level: Level) -> Harness {
    let mut harness = Harness::new();
    harness.done(operation(Operation::Raise(level)));
    harness
}

fn put_all(harness: &mut Harness, numbers: Range<u64>) {
    harness.enter(Entry::Commands(numbers.map(|number| put(name(number), "v")).collect()));
}

fn delete_all(harness: &mut Harness, numbers: Range<u64>) {
    harness.enter(Entry::Commands(numbers.map(|number| delete(name(number))).collect()));
}

/// A checkpointed state in which all keys but the first are deleted.
fn emptied(level: Level) -> Harness {
    let mut harness = at_level(level);
    put_all(&mut harness, 0..DELETED + 1);
    delete_all(&mut harness, 1..DELETED + 1);
    harness.checkpoint().unwrap();
    harness
}

/// The number of live keys under the prefix, and the number of rows read to find them.
fn scan(harness: &Harness, view: &StateView, order: Order) -> (usize, u64) {
    let before = harness.engine.rows_read();
    let mut scan = LiveScan::new(&view.store.users, &prefix(), view.revision(), order, usize::MAX);
    let live = std::iter::from_fn(|| scan.next().unwrap()).count();
    (live, (harness.engine.rows_read() - before).max(scan.rows() as u64))
}

fn scan_newest(harness: &Harness) -> (usize, u64) {
    scan(harness, &harness.machine.reader().view(), Order::Ascending)
}

#[track_caller]
fn assert_cheap((live, rows): (usize, u64), expected: usize) {
    assert_eq!(live, expected);
    assert!(rows <= FEW_ROWS, "{rows} rows for {live} live keys");
}

#[test]
fn only_the_first_scan_reads_tombstones_in_the_overlay_or_the_engine_at_every_format_level() {
    for level in [Level::FIRST, Level::LINKED_VALUES, Level::NEWEST] {
        for (checkpoints, first) in [(0, Order::Ascending), (1, Order::Descending), (2, Order::Ascending)] {
            let mut harness = at_level(level);
            put_all(&mut harness, 0..DELETED + 3);
            if checkpoints > 0 {
                harness.checkpoint().unwrap();
            }
            delete_all(&mut harness, 3..DELETED + 3);
            if checkpoints > 1 {
                harness.checkpoint().unwrap();
            }
            let view = harness.machine.reader().view();
            let (live, rows) = scan(&harness, &view, first);
            assert!(live == 3 && rows >= DELETED, "{live} keys, {rows} rows");
            assert_cheap(scan(&harness, &view, Order::Ascending), 3);
            assert_cheap(scan(&harness, &view, Order::Descending), 3);
        }
    }
}

#[test]
fn the_background_sweep_lets_the_first_range_read_skip_deleted_keys_even_after_a_restart() {
    let mut harness = emptied(Level::FIRST);
    harness.sweep();
    assert_cheap(scan_newest(&harness), 1);
    harness.crash_and_replay(0);
    harness.sweep();
    assert_cheap(scan_newest(&harness), 1);
    harness.restore();
    harness.sweep();
    assert_cheap(scan_newest(&harness), 1);
}

#[test]
fn a_few_deletes_among_many_live_keys_cause_a_short_sweep() {
    let mut harness = at_level(Level::NEWEST);
    put_all(&mut harness, 0..1_000);
    delete_all(&mut harness, 0..5);
    harness.checkpoint().unwrap();
    let before = harness.engine.rows_read();
    harness.sweep();
    let rows = harness.engine.rows_read() - before;
    assert!((1..100).contains(&rows), "{rows} rows");
}

#[test]
fn range_reads_of_a_lock_or_queue_prefix_stay_cheap_as_deleted_keys_accumulate() {
    let in_order = |number: u64| format!("q/{number:04}");
    for name in [&name as &dyn Fn(u64) -> String, &in_order] {
        let mut harness = at_level(Level::NEWEST);
        harness.done(put(name(0), "v"));
        for holder in 1..DELETED {
            harness.done(put(name(holder), "v"));
            // A reader under write load: its view is older than the newest delete.
            let view = harness.machine.reader().view();
            harness.done(delete(name(holder - 1)));
            if holder % 50 == 0 {
                harness.checkpoint().unwrap();
            }
            assert_cheap(scan_newest(&harness), 1);
            assert_cheap(scan(&harness, &view, Order::Descending), 2);
        }
    }
}

#[test]
fn an_old_view_still_skips_earlier_tombstones_after_newer_deletes_and_a_checkpoint() {
    let mut harness = emptied(Level::NEWEST);
    put_all(&mut harness, 1_000..1_003);
    let view = harness.machine.reader().view();
    delete_all(&mut harness, 1_000..1_003);
    harness.checkpoint().unwrap();
    harness.sweep();
    assert_cheap(scan_newest(&harness), 1);
    assert_cheap(scan(&harness, &view, Order::Ascending), 4);
    // Once the list of recent deletes has overflowed, the old view must read the tombstones again.
    put_all(&mut harness, 2_000..2_100);
    delete_all(&mut harness, 2_000..2_100);
    assert_eq!(scan(&harness, &view, Order::Ascending).0, 4);
}

#[test]
fn scanning_deleted_keys_at_an_old_revision_does_not_make_later_scans_skip_new_keys() {
    for is_checkpointed in [false, true] {
        let mut harness = emptied(Level::NEWEST);
        let view = harness.machine.reader().view();
        put_all(&mut harness, 1_000..1_002);
        if is_checkpointed {
            harness.checkpoint().unwrap();
        }
        assert_eq!(scan(&harness, &view, Order::Ascending).0, 1);
        assert_eq!(scan_newest(&harness).0, 3);
        assert_cheap(scan_newest(&harness), 3);
    }
}

#[test]
fn deletes_from_an_interrupted_checkpoint_hide_no_live_key_during_replay() {
    for batches in 1.. {
        let mut harness = at_level(Level::NEWEST);
        put_all(&mut harness, 0..12);
        harness.checkpoint().unwrap();
        let mut expected = Vec::new();
        for number in 0..12 {
            harness.done(delete(name(number)));
            expected.push(11 - number);
        }
        harness.done(put(name(5), "again"));
        expected.push(1);
        harness.engine.fail(FaultPoint::Commit, batches);
        if harness.checkpoint().is_ok() {
            assert!(batches > 8, "only {batches} cuts were tried");
            break;
        }
        harness.crash(usize::MAX);
        harness.sweep();
        assert_eq!(scan_newest(&harness).0, 12);
        let mut counts = Vec::new();
        harness.replay(|machine| counts.push(machine.reader().view().count(&prefix()).unwrap()));
        assert_eq!(counts, expected, "cut at batch {batches}");
    }
}

#[test]
fn a_transaction_with_1024_range_comparisons_scans_deleted_keys_once() {
    let mut harness = emptied(Level::EXTENDED_TXNS);
    harness.done(delete(name(0)));
    let target = CompareTarget::Every { end: prefix().end().cloned(), target: Box::new(CompareTarget::Version(0)) };
    let compares = vec![Compare { key: key("q/"), target, operator: CompareOperator::Equal }; 1_024];
    let before = harness.engine.rows_read();
    let outcome = harness.run(command(Txn { compares, success: vec![put_op("done", "v")], ..Txn::default() }));
    assert!(matches!(outcome, Ok(Reply::Txn(TxnReply { succeeded: true, .. }))), "{outcome:?}");
    let rows = harness.engine.rows_read() - before;
    assert!(rows <= 2 * DELETED, "{rows} rows");
}

#[test]
fn revoking_a_lease_reads_a_bounded_number_of_rows_for_each_key() {
    let rows_to_revoke = |keys: u64| {
        let mut harness = at_level(Level::LINKED_VALUES);
        let lease = LeaseId::new(7);
        let run = |operation| command(Txn { success: vec![operation], ..Txn::default() });
        harness.done(run(TxnOp::Grant { lease, ttl_ms: 1_000 }));
        let attach = |number| run(TxnOp::Put { key: key(name(number)), value: "v".into(), lease });
        harness.enter(Entry::Commands((0..keys).map(attach).collect()));
        harness.checkpoint().unwrap();
        let before = harness.engine.rows_read();
        while harness.run(run(TxnOp::Revoke { lease })).is_ok() {}
        let rows = harness.engine.rows_read() - before;
        assert_eq!(scan_newest(&harness).0, 0);
        rows
    };
    let few = rows_to_revoke(100);
    let many = rows_to_revoke(1_000);
    assert!(many <= 12 * few, "{few} rows for 100 keys, {many} for 1,000");
}

#[test]
fn a_backlog_of_lease_changes_is_detected_without_reading_them() {
    let mut harness = at_level(Level::NEWEST);
    let reader = harness.machine.reader();
    let grant = |id: usize| {
        let success = vec![TxnOp::Grant { lease: LeaseId::new(id as u64), ttl_ms: 1_000 }];
        command(Txn { success, ..Txn::default() })
    };
    let start = reader.internal_revision();
    harness.enter(Entry::Commands((1..=INLINE_COST_MAX).map(grant).collect()));
    let middle = reader.internal_revision();
    assert!(!reader.has_many_internal_changes(start));
    harness.done(grant(INLINE_COST_MAX + 1));
    assert!(reader.has_many_internal_changes(start) && !reader.has_many_internal_changes(middle));
    harness.checkpoint().unwrap();
    assert!(reader.has_many_internal_changes(middle) && !reader.has_many_internal_changes(reader.internal_revision()));
}

#[test]
fn the_cost_check_of_historical_ranges_counts_tombstones_that_the_proposing_node_could_skip() {
    let mut harness = emptied(Level::EXTENDED_TXNS);
    let reader = harness.machine.reader();
    let revision = reader.applied().revision;
    // The first scan records the gap.
    scan(&harness, &reader.view(), Order::Ascending);
    assert!(scan(&harness, &reader.view(), Order::Ascending).1 <= FEW_ROWS);
    harness.done(put("other", "v"));
    let query = Query {
        selector: Selector::Range(prefix()),
        limit: 1,
        keys_only: true,
        revision,
        modified: Span::default(),
        created: Span::default(),
        sort: SortBy::Key,
        descending: false,
    };
    let failure = vec![TxnOp::Query(Box::new(query)); 2];
    let txn = Txn { success: vec![put_op("k", "v")], failure, ..Txn::default() };
    let refused = reader.check_history_reads(&txn, &Principal::Anonymous, WallTime::ZERO).unwrap().unwrap_err();
    assert!(refused.to_string().contains("past revisions"), "{refused}");
}

#[test]
fn repeated_ranges_over_much_history_are_refused_before_they_are_proposed() {
    let harness = emptied(Level::EXTENDED_TXNS);
    let txn = |revision: Revision, times: usize| {
        let query = Query {
            selector: Selector::Range(prefix()),
            limit: 1,
            keys_only: true,
            revision,
            modified: Span::default(),
            created: Span::default(),
            sort: SortBy::Key,
            descending: false,
        };
        let inner = Txn { failure: vec![TxnOp::Query(Box::new(query)); times], ..Txn::default() };
        Txn { success: vec![put_op("k", "v"), TxnOp::Txn(Box::new(inner))], ..Txn::default() }
    };
    let reader = harness.machine.reader();
    let first = Revision::new(1);
    assert!(!txn(first, 1).repeats_history_reads() && !txn(Revision::ZERO, 9).repeats_history_reads());
    assert!(txn(first, 2).repeats_history_reads());
    let check = |txn: Txn| reader.check_history_reads(&txn, &Principal::Anonymous, WallTime::ZERO).unwrap();
    assert_eq!(check(txn(first, 1)), Ok(()));
    let refused = check(txn(first, 2)).unwrap_err().to_string();
    assert!(refused.contains("past revisions") && refused.contains("compact"), "{refused}");
    assert_eq!(check(txn(reader.applied().revision, 20)), Ok(()));
}
