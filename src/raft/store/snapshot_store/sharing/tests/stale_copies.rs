//! A sole voter's garbage collection does not run far ahead of its snapshots.

use super::*;

const FILES: u64 = 12;

/// A sole voter with a current snapshot. In each of its first [`FILES`] files, `replaced` of ten values are garbage.
fn sole_voter_with_garbage(replaced: u64) -> Fixture {
    with_garbage(1, replaced)
}

pub(super) fn with_garbage(voters: u64, replaced: u64) -> Fixture {
    let mut fixture = Fixture::new();
    fixture.set_voters(voters);
    for file in 0..FILES {
        fixture.put(file * 10..file * 10 + 10);
        // Listing a file ends the appends to it.
        fixture.engine.values().unwrap().list(file + 1, 0, 1).unwrap();
    }
    (0..FILES).for_each(|file| fixture.put(file * 10..file * 10 + replaced));
    fixture.apply(Operation::Compact(fixture.machine.applied().revision));
    fixture.put(0..1);
    fixture.compact_while(|| fixture.machine.reader().is_compacting());
    fixture.write().unwrap();
    assert!(!fixture.review());
    fixture
}

/// Collects garbage until that stops, and returns how many of the first files are gone.
pub(super) fn collect(fixture: &Fixture) -> usize {
    fixture.compact_while(|| true);
    let files = fixture.machine.reader().value_files().unwrap();
    (1..=FILES).filter(|file| !files.contains_key(file)).count()
}

fn is_limited(fixture: &Fixture) -> bool {
    fixture.machine.reader().is_garbage_collection_limited()
}

#[test]
fn collection_stops_at_a_fifth_of_the_values_and_resumes_after_each_snapshot() {
    let fixture = sole_voter_with_garbage(4);
    let records = fixture.records();
    for removed in [3, 6] {
        assert_eq!(collect(&fixture), removed);
        assert!(fixture.review() && is_limited(&fixture));
        assert_eq!(collect(&fixture), removed, "a review alone does not lift the limit");
        assert!(fixture.store.newest().unwrap().mark_outgrown());
        assert_eq!(records_in(fixture.write().unwrap().path()), records);
        assert!(!fixture.review() && !is_limited(&fixture));
    }
}

#[test]
fn stale_copies_make_a_snapshot_due_even_if_the_state_has_not_shrunk() {
    let mut fixture = sole_voter_with_garbage(4);
    fixture.put(200..215);
    assert!(!fixture.review());
    assert_eq!(collect(&fixture), 3);
    assert!(fixture.review());
}

#[test]
fn files_that_are_mostly_garbage_are_collected_beyond_the_limit() {
    let fixture = sole_voter_with_garbage(6);
    assert!(collect(&fixture) >= 10 && is_limited(&fixture));
}

#[test]
fn an_older_snapshot_that_is_in_use_does_not_limit_collection() {
    let mut fixture = sole_voter_with_garbage(4);
    let (held, records) = (fixture.store.newest().unwrap(), fixture.records());
    assert_eq!(collect(&fixture), 3);
    fixture.put(0..1);
    fixture.write().unwrap();
    fixture.review();
    assert_eq!(collect(&fixture), 6);
    assert_eq!(records_in(held.path()), records);
}

#[test]
fn little_free_space_another_voter_or_a_failed_snapshot_lifts_the_limit() {
    let cases = [(Pressure::Tight, 1, true), (Pressure::None, 3, true), (Pressure::None, 1, false)];
    for (pressure, voters, has_succeeded) in cases {
        let mut fixture = sole_voter_with_garbage(4);
        collect(&fixture);
        assert!(is_limited(&fixture));
        fixture.set_voters(voters);
        fixture.store.progress.begin();
        fixture.store.progress.end(has_succeeded);
        fixture.store.review(&fixture.machine.reader(), pressure);
        assert!(!is_limited(&fixture), "{pressure:?}, {voters} voters");
    }
}
