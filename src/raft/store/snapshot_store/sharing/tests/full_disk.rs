//! Garbage collection of files that a snapshot links, on a disk below its reserve.

use super::stale_copies::{collect, with_garbage};
use super::*;
use crate::raft::store::space::DataSizes;

fn below_reserve() -> Fixture {
    let fixture = with_garbage(3, 4);
    assert_eq!(collect(&fixture), 0, "the garbage is within its usual budget");
    let space = host::disk_space(fixture.dir.path()).unwrap();
    let sizes = DataSizes { overlay: space.size, ..DataSizes::default() };
    fixture.store.disk.set(DiskUsage { space, reserve: 0, stored: 0 }, sizes, 0);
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
