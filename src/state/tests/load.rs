//! Tests of loading a copy of the state, and of rejecting an invalid copy.

use std::ops::Bound;

use bytes::Bytes;

use super::super::*;
use super::harness::{Entry, Harness, delete, put, records};
use crate::storage::{Engine, FaultPoint, MemoryEngine, Order, Scan};
use crate::types::Revision;

fn source() -> Harness {
    let mut harness = Harness::new();
    for round in 0..5 {
        harness.done(put(format!("k{round}"), "v"));
        harness.done(put("again", format!("{round}")));
        harness.enter(Entry::Commands(vec![delete(format!("k{}", round / 2)), put(format!("z{round}"), "w")]));
        if round == 2 {
            harness.checkpoint().unwrap();
        }
    }
    harness
}

fn try_load(applied: &Applied, records: Vec<VersionedRecord>) -> Result<MemoryEngine, LoadError<!>> {
    let engine = MemoryEngine::new();
    let result = load(&engine, applied, records.into_iter().map(Ok));
    if result.is_err() {
        assert_eq!(engine.get(b"\0applied").unwrap(), None, "a refused load must leave no marker");
    }
    result.map(|()| engine)
}

fn everything(engine: &MemoryEngine) -> Vec<(Bytes, Bytes)> {
    let start = Bound::Unbounded;
    let end = Bound::Unbounded;
    let order = Order::Ascending;
    engine.scan(Scan { start, end, order, limit: usize::MAX, bytes_max: usize::MAX }).unwrap()
}

#[test]
fn a_loaded_engine_is_the_same_as_a_checkpointed_one() {
    let source = source();
    source.checkpoint().unwrap();
    let pinned = source.machine.pin();
    let engine = try_load(pinned.applied(), records(&pinned)).unwrap();
    assert_eq!(engine.unflushed(), 0);
    assert_eq!(everything(&engine), everything(&source.engine));
}

#[test]
fn a_pinned_state_is_unchanged_by_later_writes() {
    let mut harness = source();
    let pinned = harness.machine.pin();
    let before = records(&pinned);
    for round in 0..9 {
        harness.done(put("again", "later"));
        harness.done(delete(format!("z{round}")));
        if round % 3 == 0 {
            harness.checkpoint().unwrap();
        }
    }
    assert_eq!(records(&pinned), before);
    assert_ne!(records(&harness.machine.pin()), before);
}

#[test]
fn records_that_do_not_match_the_marker_are_rejected() {
    let pinned = source().machine.pin();
    let applied = pinned.applied().clone();
    let good = records(&pinned);
    let mismatch = |result| assert!(matches!(result, Err(LoadError::Mismatch { .. })));
    for at in 0..good.len() {
        let mut missing = good.clone();
        missing.remove(at);
        mismatch(try_load(&applied, missing));
        let mut changed = good.clone();
        changed[at].sub += 1;
        mismatch(try_load(&applied, changed));
    }
    mismatch(try_load(&Applied { revision: applied.revision.next(), ..applied.clone() }, good.clone()));
    mismatch(try_load(&Applied { revision: Revision::new(1), ..applied }, good));
}

#[test]
fn unsorted_or_duplicate_versions_of_a_key_are_rejected() {
    let pinned = source().machine.pin();
    let good = records(&pinned);
    let refused = |result| assert!(matches!(result, Err(LoadError::OutOfOrder(_))));
    let mut pairs = 0;
    for at in 0..good.len() {
        let mut twice = good.clone();
        twice.push(good[at].clone());
        refused(try_load(pinned.applied(), twice));
        if let Some(next) = (at + 1..good.len()).find(|next| good[*next].key == good[at].key) {
            let mut swapped = good.clone();
            swapped.swap(at, next);
            refused(try_load(pinned.applied(), swapped));
            pairs += 1;
        }
    }
    assert!(pairs > 5, "only {pairs} keys have a history");
}

#[test]
fn loading_records_in_key_order_or_revision_order_gives_the_same_engine_contents() {
    let pinned = source().machine.pin();
    let by_revision = records(&pinned);
    let mut by_key = by_revision.clone();
    by_key.sort_by(|a, b| (&a.key, a.revision).cmp(&(&b.key, b.revision)));
    assert_ne!(by_key, by_revision);
    let engines = [by_key, by_revision].map(|records| everything(&try_load(pinned.applied(), records).unwrap()));
    assert_eq!(engines[0], engines[1]);
}

/// In tests, pointers are written after about twenty keys. So keys recur both before and after their pointer is
/// written.
#[test]
fn repeatedly_written_keys_keep_their_history() {
    let mut source = Harness::new();
    for round in 0..6 {
        for key in (0..60).filter(|key| key % (round + 1) == 0) {
            source.done(put(format!("key-{key:03}"), format!("{round}").repeat(60)));
        }
    }
    source.checkpoint().unwrap();
    let pinned = source.machine.pin();
    let mut by_key = records(&pinned);
    by_key.sort_by(|a, b| (&a.key, a.revision).cmp(&(&b.key, b.revision)));
    for order in [records(&pinned), by_key] {
        let engine = try_load(pinned.applied(), order).unwrap();
        assert_eq!(everything(&engine), everything(&source.engine));
    }
}

#[test]
fn a_load_fails_for_a_non_empty_engine_and_for_a_failing_source() {
    let source = source();
    source.checkpoint().unwrap();
    let pinned = source.machine.pin();
    assert!(matches!(load(&source.engine, pinned.applied(), pinned.records()), Err(LoadError::NotEmpty)));
    let failing = pinned.records().take(3).map(Result::unwrap).map(Ok).chain([Err("torn")]);
    let engine = MemoryEngine::new();
    assert!(matches!(load(&engine, pinned.applied(), failing), Err(LoadError::Records("torn"))));
    assert_eq!(engine.get(b"\0applied").unwrap(), None);
}

#[test]
fn the_empty_state_is_loaded_too() {
    let engine = try_load(&Applied::default(), Vec::new()).unwrap();
    assert!(engine.get(b"\0applied").unwrap().is_some());
}

#[test]
fn an_engine_failure_stops_the_load_and_is_the_reported_error() {
    let pinned = source().machine.pin();
    // Enough records to fill the queue of chunks.
    let many = || records(&pinned).into_iter().chain((0..200).map(later_record)).map(Ok::<_, !>);
    for nth in [1, 2, 7, 60] {
        let engine = MemoryEngine::new();
        engine.fail(FaultPoint::Commit, nth);
        let refused = load(&engine, pinned.applied(), many()).unwrap_err();
        assert!(matches!(refused, LoadError::Engine(_)), "commit {nth}: {refused}");
    }
    // A flush during the load, and the final flush.
    for nth in [1, 2] {
        let engine = MemoryEngine::new();
        engine.fail(FaultPoint::Flush, nth);
        let refused = load(&engine, pinned.applied(), pinned.records());
        assert!(matches!(refused, Err(LoadError::Engine(_))), "flush {nth}");
    }
}

/// A record at a revision after all those of [`source`].
fn later_record(number: u64) -> VersionedRecord {
    let change = Change::Put {
        create_revision: Revision::new(1_000 + number),
        version: 1,
        lease: crate::types::LeaseId::ZERO,
        value: Bytes::from(vec![0; 100]),
    };
    let key = super::harness::key(format!("later-{number}"));
    let revision = Revision::new(1_000 + number);
    VersionedRecord { key, revision, sub: 0, change }
}

#[test]
fn a_state_that_skips_to_a_later_revision_equals_its_loaded_copy() {
    let mut harness = source();
    let before = harness.machine.applied().clone();
    let kept = records(&harness.machine.pin());
    let skipped = Revision::new(before.revision.get() + 1_000);
    harness.machine.skip_to(before.revision);
    assert_eq!(*harness.machine.applied(), before, "nothing is skipped, so history stays");
    harness.machine.skip_to(skipped);
    harness.machine.publish();
    let pinned = harness.machine.pin();
    let applied = pinned.applied();
    assert_eq!((applied.revision, applied.compacted, applied.hash), (skipped, skipped, before.hash));
    assert_eq!(records(&pinned), kept);
    assert_eq!(pinned.records_from(before.revision).count(), 1);
    harness.checkpoint().unwrap();
    let copy = try_load(applied, kept).unwrap();
    assert_eq!(everything(&copy), everything(&harness.engine));
    assert!(harness.machine.reader().view_at(before.revision).is_err());
    harness.done(put("next", "v"));
    assert_eq!(harness.machine.applied().revision, skipped.next());
}
