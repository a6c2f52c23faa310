//! Garbage collection of files that a snapshot links, on a disk below its reserve.

use super::*;

const FILES: u64 = 12;

/// A member with a current snapshot. In each of its first [`FILES`] files, `replaced` of ten values are garbage.
fn with_garbage(voters: u64, replaced: u64) -> Fixture {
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
fn collect(fixture: &Fixture) -> usize {
    fixture.compact_while(|| true);
    let files = fixture.machine.reader().value_files().unwrap();
    (1..=FILES).filter(|file| !files.contains_key(file)).count()
}

fn below_reserve() -> Fixture {
    let mut fixture = with_garbage(3, 4);
    assert_eq!(collect(&fixture), 0, "the garbage is within its usual budget");
    let space = host::DiskSpace { free: 1 << 20, size: 1 << 30 };
    fixture.state_disk = Some(DiskUsage { space, reserve: space.size });
    assert!(!fixture.review());
    fixture
}

#[test]
fn one_file_is_collected_for_each_snapshot_until_a_tenth_is_garbage() {
    let fixture = below_reserve();
    for removed in 1..=10 {
        assert_eq!(collect(&fixture), removed);
        assert!(fixture.review() && fixture.store.newest().unwrap().mark_outgrown());
        assert_eq!(records_in(fixture.write().unwrap().path()), fixture.records());
        assert!(!fixture.review());
    }
    assert_eq!(collect(&fixture), 10);
}

#[test]
fn collection_waits_while_an_older_snapshot_that_is_in_use_keeps_the_files() {
    let mut fixture = below_reserve();
    let held = fixture.store.newest().unwrap();
    assert_eq!(collect(&fixture), 1);
    fixture.put(0..1);
    fixture.write().unwrap();
    assert!(!fixture.review());
    assert_eq!(collect(&fixture), 1);
    drop(held);
    assert!(!fixture.review());
    assert_eq!(collect(&fixture), 2);
}
