//! Conformance tests for an engine's storage of large values ([`Values`]). An engine without it passes.

use bytes::Bytes;

use super::{Medium, open};
use crate::storage::{Error, Location, ValueOwner, Values};

fn owner(number: usize) -> ValueOwner {
    let mut owner = ValueOwner::default();
    owner[4..].copy_from_slice(&(number as u64).to_be_bytes());
    owner
}

/// A test value of `len` bytes whose content depends on `number` throughout.
fn value(number: usize, len: usize) -> Bytes {
    (0..len).map(|at| (at * 31 + at / 256 + number * 7) as u8).collect()
}

fn append(values: &dyn Values, numbers: std::ops::Range<usize>, len: usize) -> Vec<(usize, usize, Location)> {
    let batch: Vec<(ValueOwner, Bytes)> = numbers.clone().map(|number| (owner(number), value(number, len))).collect();
    let locations = values.append(&batch).expect("append");
    assert_eq!(locations.len(), batch.len());
    assert!(
        locations.iter().all(|at| (at.len - values.overhead_bytes()) as usize == len),
        "quotas rely on this length"
    );
    numbers.zip(locations).map(|(number, at)| (number, len, at)).collect()
}

fn check_all(values: &dyn Values, written: &[(usize, usize, Location)]) {
    for (number, len, at) in written {
        let found = values.read(&owner(*number), *at).expect("read");
        assert!(found.as_ref() == Some(&value(*number, *len)), "value {number} of {len} bytes at {at:?}");
    }
}

/// Values of any length can be read back, at once and after reopening, but only with the right owner and location.
///
/// # Panics
/// If the engine breaks the contract.
pub fn long_values_come_back_to_their_owner<M: Medium>(medium: &M) {
    let mut written = Vec::new();
    for opening in 0..3 {
        let engine = open(medium);
        let Some(values) = engine.values() else { return };
        check_all(values, &written);
        // The first batch has more values than one system call writes.
        for (len, count) in [(1, 1_300), (0, 2), (4_097, 40), (1 << 20, 3)] {
            let first = opening * 10_000 + written.len();
            written.extend(append(values, first..first + count, len));
        }
        check_all(values, &written);
        engine.flush().expect("flush");
        let (number, _, at) = written[opening];
        for (asked, at) in [
            (owner(number + 1), at),
            (owner(number), Location { offset: at.offset + 1, ..at }),
            (owner(number), Location { len: at.len + 1, ..at }),
            (owner(number), Location { offset: 1 << 40, ..at }),
        ] {
            let refused = values.read(&asked, at);
            assert!(matches!(refused, Err(Error::Damaged(_))), "{asked:?} at {at:?}: {refused:?}");
        }
    }
}

/// A file lists its values in order and in pages. A listed file gets no further values, and a removed one is gone.
///
/// # Panics
/// If the engine breaks the contract.
pub fn files_of_values_are_listed_and_removed<M: Medium>(medium: &M) {
    let engine = open(medium);
    let Some(values) = engine.values() else { return };
    assert!(values.files().expect("files").is_empty());
    let mut written = append(values, 0..50, 100);
    let file = written[0].2.file;
    written.retain(|(.., at)| at.file == file);
    let mut listed = Vec::new();
    let mut from = 0;
    loop {
        let page = values.list(file, from, 3).expect("list");
        assert!(page.len() <= 3);
        let Some((_, last)) = page.last() else { break };
        from = last.end();
        listed.extend(page);
    }
    let expected: Vec<_> = written.iter().map(|(number, _, at)| (owner(*number), *at)).collect();
    assert_eq!(listed, expected);
    assert_eq!(values.files().expect("files")[&file], from, "the length is where the last value ends");
    let later = append(values, 50..60, 100);
    assert!(later.iter().all(|(.., at)| at.file > file), "a file that was listed has grown");
    values.remove(file).expect("remove");
    values.remove(file).expect("removing a missing file succeeds");
    assert_eq!(values.read(&owner(0), written[0].2).expect("read"), None);
    assert!(values.list(file, 0, 9).expect("list").is_empty());
    assert!(!values.files().expect("files").contains_key(&file));
    check_all(values, &later);
    // The file that is being appended to can be removed too.
    values.remove(later[9].2.file).expect("remove");
    check_all(values, &append(values, 60..70, 100));
}
