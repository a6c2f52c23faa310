//! A scrub reads each stored copy of a value once.

use super::*;
use crate::state::snapshot::SnapshotScrub;
use crate::storage::VerifiedValues;

type ScrubError = Box<dyn std::error::Error>;

/// Scrubs the state, which must be intact, and then the snapshots. Returns how many values were read for each snapshot.
fn scrub(fixture: &Fixture, snapshots: &[SnapshotHandle]) -> Result<Vec<u64>, ScrubError> {
    let mut verified = VerifiedValues::default();
    let mut records = fixture.machine.reader().scrub(false);
    verified.enter_store(&fixture.dir.path().join("state"));
    while !records.step(&mut verified).unwrap().is_last {}
    let values_read = |snapshot: &SnapshotHandle| {
        let mut scrub = SnapshotScrub::open(snapshot.path(), &mut verified)?;
        let mut bytes = scrub.checked_bytes();
        while !scrub.is_done() {
            bytes += scrub.step::<ScrubError>(&mut verified)?;
        }
        Ok(bytes.saturating_sub(snapshot.file_bytes()) / VALUE_BYTES)
    };
    snapshots.iter().map(values_read).collect()
}

#[test]
fn linked_values_are_not_read_again_and_a_sole_voters_copy_is_read_once() {
    for open in [on_disk, encrypted] {
        for (voters, read) in [(3, [0, 0]), (1, [5, 2])] {
            let mut fixture = Fixture::with(Level::SHARED_SNAPSHOTS, open);
            fixture.set_voters(voters);
            let snapshots = [0..5, 5..7].map(|keys| {
                fixture.put(keys);
                fixture.write().unwrap()
            });
            assert_eq!(scrub(&fixture, &snapshots).unwrap(), read);
            fs::remove_file(snapshots[1].folder().unwrap().join("1")).unwrap();
            assert!(scrub(&fixture, &snapshots).unwrap_err().to_string().ends_with("is missing"));
        }
    }
}

#[test]
fn a_value_that_only_a_snapshot_needs_is_read_although_the_state_shares_its_file() {
    let mut fixture = Fixture::new();
    fixture.put(0..10);
    let snapshots = [fixture.write().unwrap()];
    fixture.put(3..4);
    fixture.put(10..11);
    fixture.apply(Operation::Compact(fixture.machine.applied().revision));
    fixture.machine.checkpointer().run().unwrap();
    fixture.compact_while(|| true);
    assert_eq!(scrub(&fixture, &snapshots).unwrap(), [1]);
    fixture.corrupt_value(3);
    assert!(scrub(&fixture, &snapshots).unwrap_err().to_string().ends_with("does not match its checksum"));
}
