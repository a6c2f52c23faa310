//! Tests of value files: after any interruption, move, removal or crash, each record has its value and the usage counts
//! are exact.

use std::collections::BTreeMap;
use std::ops::Bound;

use bytes::Bytes;

use super::super::mvcc::rows::{FILE_VALUE_BYTES_MIN, decode_file_ref};
use super::super::mvcc::schema::{StorageKey, decode_record_key};
use super::super::mvcc::{schema, version_chain};
use super::super::*;
use super::harness::{Entry, Harness, delete, key, operation, put, records};
use crate::state::command::{Command, Operation};
use crate::storage::{Engine, Error, FaultPoint, Order, Scan};
use crate::types::{KeyRange, Revision};

/// A long value that repeats its name and round, so that a mix-up is detected.
fn long(name: &str, round: usize) -> Bytes {
    format!("{name}{round} ").repeat(FILE_VALUE_BYTES_MIN).into_bytes()[..FILE_VALUE_BYTES_MIN + 7 * round]
        .to_vec()
        .into()
}

fn compact(to: u64) -> Command {
    operation(Operation::Compact(Revision::new(to)))
}

fn scan(engine: &dyn Engine, from: StorageKey<'_>, to: StorageKey<'_>) -> Vec<(Bytes, Bytes)> {
    let start = from.encode();
    let end = to.encode();
    let order = Order::Ascending;
    let start = Bound::Included(&start[..]);
    let end = Bound::Excluded(&end[..]);
    engine.scan(Scan { start, end, order, limit: usize::MAX, bytes_max: usize::MAX }).unwrap()
}

/// The live bytes of each value file, computed from the records up to the marker.
fn referenced_bytes(engine: &dyn Engine) -> BTreeMap<u64, u64> {
    let newest = Applied::of(engine).unwrap().map_or(Revision::ZERO, |applied| applied.revision);
    let first = version_chain::RecordId::default();
    let end = version_chain::RecordId::first_of(newest.next());
    let mut files = BTreeMap::new();
    for (key, body) in scan(engine, StorageKey::Record(first), StorageKey::Record(end)) {
        decode_record_key(&key).unwrap();
        if let Some(file_ref) = decode_file_ref(&body).unwrap() {
            *files.entry(file_ref.location.file).or_insert(0) += file_ref.location.stored_bytes();
        }
    }
    files
}

/// Checks the stored usage of value files against the records.
pub(super) fn check_counts(engine: &dyn Engine) {
    let rows = scan(engine, StorageKey::ValueFile(0), StorageKey::ValueFile(u64::MAX));
    let counted: BTreeMap<u64, u64> = rows
        .iter()
        .map(|(key, row)| {
            (schema::decode_file_key(key).unwrap(), postcard::from_bytes::<(u64, u64)>(&row[1..]).unwrap().0)
        })
        .collect();
    assert_eq!(counted, referenced_bytes(engine));
}

/// Entries that overwrite and delete long and short values of a few keys, and compact in between.
fn entries() -> Vec<Entry> {
    let mut entries = vec![Entry::Commands(vec![operation(Operation::Raise(Level::VALUE_FILES))])];
    for round in 0..8_usize {
        let mut commands = vec![put("a", long("a", round)), put(format!("once-{round}"), long("once", round))];
        commands.push(put("b", if round % 3 == 0 { Bytes::from("short") } else { long("b", round) }));
        if round % 4 == 3 {
            commands.extend([delete("b"), delete(format!("once-{}", round - 1))]);
        }
        entries.push(Entry::Commands(commands));
        if round % 3 == 2 {
            entries.push(Entry::Commands(vec![compact(3 * round as u64 - 1)]));
        }
    }
    entries
}

/// The marker and all current keys.
fn newest(machine: &StateMachine) -> (Applied, Page) {
    let range = crate::types::KeyRange::all();
    let order = Order::Ascending;
    let read = RangeRead { range, order, limit: usize::MAX, bytes_max: usize::MAX, keys_only: false };
    (machine.applied().clone(), machine.reader().view().range(&read).unwrap())
}

#[test]
fn value_files_and_their_usage_counts_survive_a_crash_at_any_step_of_checkpoint_or_compaction() {
    let entries = entries();
    let expected = {
        let mut uninterrupted = Harness::new();
        entries.iter().for_each(|entry| drop(uninterrupted.enter(entry.clone())));
        newest(&uninterrupted.machine)
    };
    let work = |harness: &Harness| harness.checkpoint().and_then(|_| harness.compact());
    let mut cuts = 0;
    let mut emptied = 0;
    for point in [FaultPoint::Commit, FaultPoint::Flush] {
        for keep in [0, 1, 2, usize::MAX] {
            for nth in 1.. {
                let mut harness = Harness::new();
                let mut cut = false;
                for (index, entry) in entries.iter().enumerate() {
                    harness.enter(entry.clone());
                    if index == entries.len() / 2 {
                        work(&harness).unwrap();
                        harness.engine.fail(point, nth);
                    } else if index % 2 == 0 && work(&harness).is_err() {
                        cut = true;
                        harness.crash(keep);
                        check_counts(&harness.engine);
                        harness.replay(|_| ());
                    }
                }
                if !cut && work(&harness).is_err() {
                    cut = true;
                    harness.crash_and_replay(keep);
                }
                work(&harness).unwrap();
                check_counts(&harness.engine);
                assert_eq!(newest(&harness.machine), expected, "{point:?} {nth}, {keep} kept");
                let left = harness.engine.values().unwrap().files().unwrap();
                assert!(
                    left.keys().eq(referenced_bytes(&harness.engine).keys()),
                    "only referenced files remain: {left:?}"
                );
                emptied += usize::from(left.keys().next() > Some(&1));
                harness.crash(0);
                assert_eq!(newest(&harness.machine), expected);
                if !cut {
                    break;
                }
                cuts += 1;
            }
        }
    }
    assert!(cuts > 100 && emptied > 100, "only {cuts} cuts were tried, and {emptied} files removed");
}

#[test]
fn a_load_that_fails_at_any_write_returns_that_error_and_leaves_no_marker() {
    let mut source = Harness::new();
    entries().into_iter().for_each(|entry| drop(source.enter(entry)));
    let pinned = source.machine.pin();
    for nth in 1.. {
        let engine = crate::storage::MemoryEngine::new();
        engine.fail(FaultPoint::Commit, nth);
        let Err(refused) = load(&engine, pinned.applied(), pinned.records()) else {
            assert!(nth > 20 && !referenced_bytes(&engine).is_empty(), "{nth}");
            return check_counts(&engine);
        };
        assert!(matches!(refused, LoadError::Engine(Error::Io { .. })), "write {nth}: {refused}");
        engine.crash(usize::MAX);
        assert_eq!(engine.get(&StorageKey::Applied.encode()).unwrap(), None);
    }
}

#[test]
fn a_file_that_is_mostly_garbage_is_removed_after_its_live_values_are_moved() {
    let mut harness = Harness::new();
    harness.done(operation(Operation::Raise(Level::VALUE_FILES)));
    let kept = long("kept", 1);
    harness.done(put("kept", kept.clone()));
    for round in 0..12 {
        harness.done(put("other", long("other", round)));
    }
    harness.checkpoint().unwrap();
    let disk = harness.engine.clone();
    let values = disk.values().unwrap();
    let before = values.files().unwrap();
    harness.done(compact(13));
    harness.checkpoint().unwrap();
    let steps = std::iter::from_fn(|| {
        (harness.machine.checkpointer().poll_work() == Some(Some(CheckpointWork::Compaction)))
            .then(|| harness.machine.checkpointer().compact().unwrap())
    });
    assert_eq!(steps.map(|report| report.versions).sum::<usize>(), 11);
    let after = values.files().unwrap();
    assert!(!after.contains_key(before.keys().next().unwrap()), "{before:?} {after:?}");
    let bytes = |files: &BTreeMap<u64, u64>| files.values().sum::<u64>();
    assert!(bytes(&after) < 2 * (kept.len() + long("other", 11).len()) as u64 + 100, "{after:?}");
    check_counts(&harness.engine);
    harness.crash(0);
    assert_eq!(harness.machine.reader().view().get(&key("kept")).unwrap().unwrap().value, kept);
}

#[test]
fn values_split_into_rows_at_a_lower_format_level_are_read_and_compacted_alongside_value_files() {
    let mut harness = Harness::new();
    harness.done(operation(Operation::Raise(Level::COMPACTION)));
    harness.done(put("k", long("k", 0)));
    harness.done(put("stays", long("stays", 0)));
    harness.checkpoint().unwrap();
    assert!(harness.engine.values().unwrap().files().unwrap().is_empty());
    harness.done(operation(Operation::Raise(Level::VALUE_FILES)));
    harness.done(put("k", long("k", 1)));
    harness.checkpoint().unwrap();
    let parts = |harness: &Harness| {
        let end = StorageKey::Record(version_chain::RecordId::default());
        scan(&harness.engine, StorageKey::Part { record_id: version_chain::RecordId::default(), part: 0 }, end).len()
    };
    let before = parts(&harness);
    assert_eq!(referenced_bytes(&harness.engine).len(), 1);
    harness.crash(0);
    let all: Vec<Change> = records(&harness.machine.pin()).into_iter().map(|record| record.change).collect();
    let value = |change: &Change| if let Change::Put { value, .. } = change { value.clone() } else { Bytes::new() };
    assert_eq!(all.iter().map(value).collect::<Vec<_>>(), [long("k", 0), long("stays", 0), long("k", 1)]);
    harness.done(compact(3));
    harness.checkpoint().unwrap();
    harness.compact().unwrap();
    assert_eq!(parts(&harness) * 2, before);
    // A restored copy has all long values in files.
    harness.restore();
    assert_eq!(parts(&harness), 0);
    check_counts(&harness.engine);
    assert_eq!(harness.machine.reader().view().get(&key("stays")).unwrap().unwrap().value, long("stays", 0));
}

#[test]
fn a_missing_value_file_is_corruption_on_open_and_on_read() {
    let mut harness = Harness::new();
    harness.done(operation(Operation::Raise(Level::VALUE_FILES)));
    harness.done(put("k", long("k", 0)));
    harness.checkpoint().unwrap();
    let values = harness.engine.values().unwrap();
    let file = *values.files().unwrap().keys().next().unwrap();
    values.remove(file).unwrap();
    let opened = StateMachine::open(std::sync::Arc::new(harness.engine.clone()), StateConfig::default());
    assert!(matches!(opened.err(), Some(Error::Damaged(text)) if text.contains("value file 0 is missing")));
    // Reading the value reports corruption too.
    let lost = harness.machine.pin().records().find_map(Result::err);
    assert!(matches!(lost, Some(Error::Damaged(_))), "{lost:?}");
}

#[test]
fn a_value_file_is_garbage_collected_only_if_all_its_live_values_fit_the_disk_budget() {
    let mut harness = Harness::new();
    harness.done(operation(Operation::Raise(Level::VALUE_FILES)));
    for name in ["a", "b"].into_iter().chain(["c"; 9]) {
        harness.done(put(name, long(name, 0)));
    }
    harness.done(put("c", "short"));
    harness.done(compact(12));
    harness.checkpoint().unwrap();
    let checkpointer = harness.machine.checkpointer();
    assert!((0..200).any(|_| checkpointer.compact_within(1, FILE_VALUE_BYTES_MIN as u64).unwrap().is_none()));
    let before = referenced_bytes(&harness.engine);
    let (first, live) = before.first_key_value().unwrap();
    assert!(checkpointer.compact_within(1, live - 1).unwrap().is_none());
    assert_eq!(referenced_bytes(&harness.engine), before);
    assert!((0..200).all(|_| checkpointer.compact_within(1, *live).unwrap().is_some()));
    assert!(!harness.engine.values().unwrap().files().unwrap().contains_key(first));
}

#[test]
fn garbage_is_collected_although_compactions_follow_each_other_closely() {
    let mut harness = Harness::new();
    harness.done(operation(Operation::Raise(Level::VALUE_FILES)));
    for round in 0..100 {
        // The value that stays keeps its file from ever becoming empty.
        harness.done(put(format!("kept-{round}"), long("kept", 0)));
        (0..3).for_each(|_| harness.done(put("hot", long("hot", 0))));
        harness.done(compact(harness.machine.applied().revision.get()));
        harness.checkpoint().unwrap();
        // Too few steps for the removals and all the flushes that follow them.
        for _ in 0..9 {
            harness.machine.checkpointer().compact().unwrap();
        }
    }
    let stored: u64 = harness.engine.values().unwrap().files().unwrap().values().sum();
    let live: u64 = referenced_bytes(&harness.engine).values().sum();
    assert!(stored < 2 * live, "{stored} bytes for {live}");
}

#[test]
fn a_listing_reads_ahead_only_the_long_values_that_it_needs() {
    let mut harness = Harness::new();
    harness.done(operation(Operation::Raise(Level::VALUE_FILES)));
    ["a", "b/1", "b/2", "b/3", "c"].into_iter().for_each(|name| harness.done(put(name, long(name, 0))));
    harness.done(put("b/2", "short"));
    harness.checkpoint().unwrap();
    let view = harness.machine.reader().view();
    let keys = RangeRead::keys(KeyRange::prefix("b/").unwrap());
    view.range(&keys).unwrap();
    assert_eq!(harness.engine.values_read_ahead(), 0);
    view.range(&RangeRead { keys_only: false, ..keys }).unwrap();
    assert_eq!(harness.engine.values_read_ahead(), 2);
}
