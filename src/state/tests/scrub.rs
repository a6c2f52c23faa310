//! Scrubs and slices: a healthy replica passes at any stage of checkpoints and compaction, and a changed row is found.

use std::ops::Bound::Unbounded;

use bytes::Bytes;

use super::harness::{Harness, declare, delete, forget, operation, put};
use crate::state::command::Operation;
use crate::state::mvcc::schema::StorageKey;
use crate::state::{Level, Slice, SliceEntry, ViewError};
use crate::storage::{Engine, Error, Order, Scan, Write};
use crate::types::Revision;

/// Overwrites, deletes, long values and internal records, in 30 revisions.
fn replica() -> Harness {
    let mut harness = Harness::new();
    harness.done(operation(Operation::Raise(Level::NEWEST)));
    for round in 0..5 {
        (0..4).for_each(|key| harness.done(put(format!("key/{key}"), format!("value-{round}-{key}"))));
        harness.done(put("long", vec![round; 300]));
        harness.done(delete(format!("key/{}", round % 4)));
        harness.done(declare(&format!("target{round}"), "settings"));
    }
    harness.done(forget("target1"));
    harness
}

fn compact(harness: &mut Harness, revision: u64) {
    harness.done(operation(Operation::Compact(Revision::new(revision))));
    harness.checkpoint().unwrap();
    harness.compact().unwrap();
}

/// Runs a whole scrub, with `between` after each step.
fn scrub(harness: &mut Harness, mut between: impl FnMut(&mut Harness)) -> Result<(), Error> {
    let mut scrub = harness.machine.reader().scrub(true);
    while !scrub.step(&mut Default::default())?.is_last {
        between(harness);
    }
    Ok(())
}

#[test]
fn progress_grows_while_records_from_before_the_compaction_revision_are_read() {
    let mut harness = Harness::new();
    harness.done(operation(Operation::Raise(Level::NEWEST)));
    (0..12).for_each(|key| harness.done(put(format!("key/{key}"), "value")));
    compact(&mut harness, 12);
    assert_eq!(harness.machine.pin().keys().unwrap(), 12);
    let mut scrub = harness.machine.reader().scrub(false);
    let mut progress = Vec::new();
    while !scrub.step(&mut Default::default()).unwrap().is_last {
        progress.push(scrub.progress());
    }
    progress.dedup();
    assert_eq!(progress, [(0, 12), (3, 12), (6, 12), (9, 12)]);
}

/// Changes the last byte of the stored row that ends with `value`.
fn change_row(harness: &Harness, value: &str) {
    let all =
        Scan { start: Unbounded, end: Unbounded, order: Order::Ascending, limit: usize::MAX, bytes_max: usize::MAX };
    let rows = harness.engine.scan(all).unwrap();
    let (key, row) = rows.into_iter().find(|(_, row)| row.ends_with(value.as_bytes())).unwrap();
    harness.engine.commit(vec![Write::Put(key, [&row[..row.len() - 1], b"!"].concat().into())]).unwrap();
}

/// All entries of a slice, in as many parts as it takes.
fn entries(harness: &Harness, mut slice: Slice) -> Vec<SliceEntry> {
    let mut all = Vec::new();
    loop {
        let reader = harness.machine.reader();
        let part = reader.read_slice(&slice).unwrap().unwrap();
        assert_eq!(reader.read_slice(&part.covered).unwrap().unwrap(), part, "the covered part is not cut again");
        all.extend(part.entries);
        match (&mut slice, part.covered) {
            (Slice::Changes { after, upto }, Slice::Changes { upto: end, .. }) if end < *upto => *after = end,
            (Slice::Keys { start, .. }, Slice::Keys { end: Some(end), .. }) => *start = end,
            _ => return all,
        }
    }
}

fn keys_at(revision: u64) -> Slice {
    Slice::Keys { at: Revision::new(revision), start: Bytes::new(), end: None, values: true }
}

fn changes_after(revision: u64) -> Slice {
    Slice::Changes { after: Revision::new(revision), upto: Revision::new(30) }
}

#[test]
fn a_scrub_passes_while_writes_checkpoints_and_compaction_go_on() {
    let mut harness = replica();
    scrub(&mut harness, |_| ()).unwrap();
    compact(&mut harness, 10);
    (0..9).for_each(|key| harness.done(put(format!("live/{key}"), "never compacted")));
    let mut steps = 0;
    let busy = |harness: &mut Harness| {
        steps += 1;
        harness.done(put("key/1", "later"));
        harness.done(declare(&format!("later{steps}"), "settings"));
        harness.done(forget(&format!("later{steps}")));
        let newest = harness.machine.applied().revision.get();
        compact(harness, newest);
    };
    scrub(&mut harness, busy).unwrap();
    assert!(steps > 5, "{steps}");
    harness.crash_and_replay(0);
    scrub(&mut harness, |_| ()).unwrap();
    harness.restore();
    scrub(&mut harness, |_| ()).unwrap();
}

#[test]
fn a_corrupt_record_fails_the_scrub_even_if_it_is_cached_or_later_compacted() {
    for value in ["value-4-2", "value-0-2", "settings"] {
        let mut harness = replica();
        harness.checkpoint().unwrap();
        change_row(&harness, value);
        assert!(matches!(scrub(&mut harness, |_| ()), Err(Error::Damaged(_))), "{value}");
        compact(&mut harness, 30);
        assert!(matches!(scrub(&mut harness, |_| ()), Err(Error::Damaged(_))), "{value}, after compaction");
    }
}

#[test]
fn a_missing_pointer_of_an_internal_record_fails_the_scrub() {
    let mut harness = replica();
    harness.checkpoint().unwrap();
    let pointer = [&[0, 0][..], &StorageKey::Latest { key: b"\x01target3" }.encode()].concat();
    assert!(harness.engine.get(&pointer).unwrap().is_some());
    harness.engine.commit(vec![Write::Delete(pointer.into())]).unwrap();
    assert!(matches!(scrub(&mut harness, |_| ()), Err(Error::Damaged(why)) if why.contains("index")));
}

#[test]
fn a_missing_or_outdated_pointer_fails_a_scrub_that_checks_the_index() {
    let pointer = Bytes::from(StorageKey::Latest { key: b"key/2" }.encode());
    for is_missing in [true, false] {
        let mut harness = replica();
        harness.checkpoint().unwrap();
        let outdated = harness.engine.get(&pointer).unwrap().unwrap();
        harness.done(put("key/2", "newer"));
        harness.checkpoint().unwrap();
        let write = if is_missing { Write::Delete(pointer.clone()) } else { Write::Put(pointer.clone(), outdated) };
        harness.engine.commit(vec![write]).unwrap();
        assert!(matches!(scrub(&mut harness, |_| ()), Err(Error::Damaged(why)) if why.contains("key/2")));
    }
}

#[test]
fn key_hashes_compared_between_replicas_do_not_depend_on_compaction_progress() {
    let fresh = replica();
    let mut compacted = replica();
    compact(&mut compacted, 20);
    for slice in [keys_at(20), keys_at(30), changes_after(20)] {
        assert!(entries(&fresh, slice.clone()).len() > 3);
        assert_eq!(entries(&fresh, slice.clone()), entries(&compacted, slice));
    }
    let read = |slice| compacted.machine.reader().read_slice(&slice).unwrap();
    assert!(matches!(read(changes_after(19)), Err(ViewError::Compacted { .. })));
    assert!(matches!(read(keys_at(31)), Err(ViewError::Future { .. })));
}

#[test]
fn comparing_two_replicas_identifies_the_key_of_a_corrupt_record() {
    let healthy = replica();
    let changed = replica();
    changed.checkpoint().unwrap();
    change_row(&changed, "value-4-2");
    for slice in [keys_at(30), changes_after(0)] {
        let expected = entries(&healthy, slice.clone());
        let differing: Vec<_> =
            entries(&changed, slice).into_iter().filter(|entry| !expected.contains(entry)).collect();
        assert_eq!(differing.iter().map(|entry| &entry.key[..]).collect::<Vec<_>>(), [b"key/2"]);
    }
}

#[test]
fn compaction_finishes_between_any_two_steps_of_a_scrub_without_changing_its_result() {
    for is_corrupt in [false, true] {
        for compacts_after in 1.. {
            let mut harness = replica();
            let mut steps = 0;
            // Revision 6 is a delete, which stays until the next compaction.
            compact(&mut harness, 6);
            if is_corrupt {
                change_row(&harness, "value-2-1");
            }
            let result = scrub(&mut harness, |harness| {
                steps += 1;
                if steps == compacts_after {
                    ["later", "latest"].into_iter().for_each(|value| harness.done(put("key/1", value)));
                    [30, 32].into_iter().for_each(|revision| compact(harness, revision));
                    assert!(!harness.machine.reader().is_compacting());
                }
            });
            assert_eq!(result.is_err(), is_corrupt, "{result:?} with a compaction after step {compacts_after}");
            if steps < compacts_after {
                break;
            }
        }
    }
}
