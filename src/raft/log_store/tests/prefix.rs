//! Tests of purging a corrupt log up to a snapshot.

use std::collections::BTreeMap;
use std::ffi::OsString;

use super::*;

type Files = BTreeMap<OsString, Vec<u8>>;

fn files(dir: &Path) -> Files {
    let entries = std::fs::read_dir(dir).unwrap().map(Result::unwrap);
    entries.map(|file| (file.file_name(), std::fs::read(file.path()).unwrap())).collect()
}

fn with_files(files: &Files) -> TempDir {
    let dir = store_dir().unwrap();
    files.iter().for_each(|(name, bytes)| std::fs::write(dir.path().join(name), bytes).unwrap());
    dir
}

/// A log in three chunks, whose entries from 10 to 24 are of term 2. It has a truncation, and a vote before entry 21.
async fn written() -> Files {
    let dir = store_dir().unwrap();
    let mut store = open(dir.path());
    store.save_vote(&vote(1)).await.unwrap();
    for (term, index) in (0..20).map(|index| (1, index)).chain((10..25).map(|index| (2, index))) {
        match (term, index) {
            (2, 10) => store.truncate_after(Some(id(1, 9))).await.unwrap(),
            (2, 21) => store.save_vote(&vote(3)).await.unwrap(),
            _ => {}
        }
        append(&mut store, [entry(term, index)]).await.unwrap();
    }
    drop(store);
    assert_eq!(chunk_files(dir.path()).len(), 3);
    files(dir.path())
}

/// The chunk and the offset of the body of an entry of term 2.
fn body_of(files: &Files, index: u64) -> (OsString, usize) {
    let text = format!("entry {index} of term 2");
    let find = |bytes: &Vec<u8>| bytes.windows(text.len()).position(|window| window == text.as_bytes());
    files.iter().find_map(|(name, bytes)| Some((name.clone(), find(bytes)?))).unwrap()
}

fn flipped(files: &Files, (name, at): (OsString, usize)) -> Files {
    let mut files = files.clone();
    files.get_mut(&name).unwrap()[at] ^= 1;
    files
}

/// Opens the log as startup does. Returns its files if it opens, and checks that it has lost nothing.
async fn repaired(corrupt: &Files, covered: u64) -> Option<Files> {
    let dir = with_files(corrupt);
    if LogStore::open_existing(dir.path(), small()).is_err() {
        PrefixPurge::plan(dir.path(), position(2, covered)).unwrap()?.run().unwrap();
    }
    let mut store = open(dir.path());
    assert_eq!((store.read_vote().await.unwrap(), store.purged()), (Some(vote(3)), Some(position(2, covered))));
    assert_eq!(all(&mut store).await, (covered + 1..25).map(|index| entry(2, index)).collect::<Vec<_>>());
    let repaired = files(dir.path());
    append(&mut store, [entry(2, 25)]).await.unwrap();
    Some(repaired)
}

#[tokio::test]
async fn a_corrupt_entry_is_purged_only_if_the_snapshot_covers_it() {
    let files = written().await;
    for (covered, index) in [13, 22, 24].into_iter().flat_map(|covered| (10..25).map(move |index| (covered, index))) {
        let is_repaired = repaired(&flipped(&files, body_of(&files, index)), covered).await.is_some();
        assert_eq!(is_repaired, index <= covered, "entry {index}, with a snapshot at {covered}");
    }
}

#[tokio::test]
async fn a_flipped_bit_anywhere_loses_neither_the_vote_nor_a_later_entry() {
    let files = written().await;
    let (newest, before_vote) = body_of(&files, 20);
    for (name, bytes) in files.iter().filter(|(name, _)| Path::new(name).extension().is_some()) {
        for at in (0..bytes.len()).step_by(if *name == newest { 7 } else { 101 }) {
            let is_repaired = repaired(&flipped(&files, (name.clone(), at)), 22).await.is_some();
            assert!(is_repaired || (name, at) > (&newest, before_vote), "byte {at} of {name:?}");
        }
    }
}

#[tokio::test]
async fn an_entry_whose_corrupt_index_looks_covered_is_not_purged() {
    let mut files = written().await;
    let (name, body) = body_of(&files, 23);
    // Entry 23 then has the index 22.
    files = flipped(&files, (name, body - 11));
    assert!(repaired(&files, 22).await.is_none());
}

#[tokio::test]
async fn a_torn_tail_is_truncated_but_a_lost_end_is_not_hidden() {
    let files = written().await;
    for (covered, change) in [(13, 20), (22, 20), (13, -20), (22, -20)] {
        let mut corrupt = flipped(&files, body_of(&files, covered - 1));
        let newest = corrupt.get_mut(&body_of(&files, 24).0).unwrap();
        newest.resize(newest.len().saturating_add_signed(change), 0);
        assert_eq!(repaired(&corrupt, covered).await.is_some(), change > 0, "{covered} {change}");
    }
}

#[tokio::test]
async fn a_purge_that_is_interrupted_after_any_step_is_finished_at_the_next_start() {
    let files = written().await;
    for (index, covered) in [(11, 13), (11, 22), (21, 22)] {
        let mut partial = flipped(&files, body_of(&files, index));
        let done = repaired(&partial, covered).await.unwrap();
        for name in done.keys().rev().chain(files.keys().filter(|name| !done.contains_key(*name))) {
            partial.remove(name);
            partial.extend(done.get(name).map(|bytes| (name.clone(), bytes.clone())));
            assert!(repaired(&partial, covered).await.is_some(), "entry {index}, after {name:?}");
        }
    }
}

#[tokio::test]
async fn a_log_with_a_swapped_or_copied_chunk_is_never_purged() {
    let files = written().await;
    let chunks = || files.iter().filter(|(name, _)| Path::new(name).extension().is_some());
    for (one, other) in chunks().flat_map(|one| chunks().map(move |other| (one, other))) {
        let mut changed = files.clone();
        for (name, bytes) in [(one.0, other.1), (other.0, one.1)] {
            changed.insert(name.clone(), bytes.clone());
            let dir = with_files(&changed);
            for covered in [position(1, 5), position(2, 13), position(2, 22)] {
                assert!(PrefixPurge::plan(dir.path(), covered).unwrap().is_none(), "{:?} {:?}", one.0, other.0);
            }
        }
    }
}

#[tokio::test]
async fn zeros_that_reach_beyond_the_snapshot_are_no_torn_tail_even_without_an_end_mark() {
    let mut files = written().await;
    let (name, body) = body_of(&files, 22);
    files.get_mut(&name).unwrap()[body..].fill(0);
    files.remove(&OsString::from("end"));
    assert!(PrefixPurge::plan(with_files(&files).path(), position(2, 22)).unwrap().is_none());
}

#[tokio::test]
async fn the_first_entry_after_an_installed_snapshot_does_not_pass_for_its_last() {
    let dir = with_files(&written().await);
    let mut store = open(dir.path());
    append(&mut store, [entry(2, 25)]).await.unwrap();
    store.purge(id(2, 26)).await.unwrap();
    append(&mut store, [entry(2, 27)]).await.unwrap();
    drop(store);
    let files = files(dir.path());
    let (name, body) = body_of(&files, 27);
    assert!(repaired(&flipped(&files, (name, body - 11)), 26).await.is_none());
}

#[tokio::test]
async fn corrupt_padding_is_repaired_too() {
    let files = written().await;
    let once = repaired(&flipped(&files, body_of(&files, 21)), 22).await.unwrap();
    assert!(repaired(&flipped(&once, body_of(&files, 21)), 22).await.is_some());
}
