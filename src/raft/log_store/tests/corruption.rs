//! Tests with truncated, zeroed and bit-flipped chunk files: a torn tail is repaired; anything else is rejected and
//! left untouched.

use std::collections::BTreeMap;

use super::*;
use crate::raft::log_store::codec::RECORD_OVERHEAD_BYTES;
use crate::test_support::files::store_dir;

/// A cleanly closed log with `count` entries, in small chunks.
async fn written(count: u64) -> TempDir {
    let dir = store_dir().unwrap();
    let mut store = open(dir.path());
    store.save_vote(&vote(2)).await.unwrap();
    for index in 0..count {
        append(&mut store, [entry(2, index)]).await.unwrap();
    }
    dir
}

fn newest(dir: &TempDir) -> PathBuf {
    chunk_files(dir.path()).pop().unwrap()
}

/// Removes the end mark, so that data truncated afterwards looks as if it was never synced.
fn remove_mark(dir: &TempDir) {
    std::fs::remove_file(dir.path().join("end")).unwrap();
}

fn edit(path: &Path, change: impl FnOnce(&mut Vec<u8>)) {
    let mut bytes = std::fs::read(path).unwrap();
    change(&mut bytes);
    std::fs::write(path, bytes).unwrap();
}

fn contents(dir: &TempDir) -> BTreeMap<PathBuf, Vec<u8>> {
    chunk_files(dir.path()).into_iter().map(|path| (path.clone(), std::fs::read(path).unwrap())).collect()
}

/// Asserts that opening fails and changes no chunk, and returns the error.
fn refused(dir: &TempDir) -> LogError {
    let before = contents(dir);
    let error = LogStore::open(dir.path(), small()).unwrap_err();
    assert_eq!(contents(dir), before, "files were changed although the log was refused: {error}");
    error
}

fn assert_corrupt(dir: &TempDir, at: impl Into<Option<u64>>, expected_reason: &str) {
    match refused(dir) {
        LogError::Damaged { offset, reason, .. } | LogError::LostEnd(LostEnd { offset, reason, .. }) => {
            assert!(reason.contains(expected_reason), "{reason}");
            assert!(at.into().is_none_or(|at| at == offset), "corruption was found at {offset}");
        }
        other => panic!("{other}"),
    }
}

/// Where the record of an entry begins in a chunk.
fn record_of(bytes: &[u8], index: u64) -> usize {
    let id = [2_u64, leader(2).node_id.get(), index].map(u64::to_be_bytes).concat();
    bytes.windows(24).position(|window| window == id).unwrap() - 4
}

/// Bytes of one entry's record.
fn record_bytes(index: u64) -> usize {
    let Payload::Normal(batch) = entry(2, index).payload else { unreachable!("entries of this test are normal") };
    usize::try_from(RECORD_OVERHEAD_BYTES).unwrap() + batch.len()
}

#[tokio::test]
async fn a_log_torn_anywhere_in_its_last_record_is_repaired() {
    let whole = written(5).await;
    let bytes = std::fs::read(newest(&whole)).unwrap();
    let last = record_of(&bytes, 4);
    assert_eq!(bytes.len(), last + record_bytes(4));
    for cut in
        [last + 1, last + 3, last + 4, last + 28, last + 30, last + 38, last + 60, bytes.len() - 8, bytes.len() - 1]
    {
        let dir = store_dir().unwrap();
        std::fs::write(dir.path().join(newest(&whole).file_name().unwrap()), &bytes[..cut]).unwrap();
        let mut store = open(dir.path());
        assert_eq!(all(&mut store).await, (0..4).map(|index| entry(2, index)).collect::<Vec<_>>(), "cut at {cut}");
        assert_eq!(store.read_vote().await.unwrap(), Some(vote(2)));
        append(&mut store, [entry(2, 4)]).await.unwrap();
    }
}

#[tokio::test]
async fn a_zero_filled_log_tail_is_repaired() {
    let whole = written(5).await;
    let bytes = std::fs::read(newest(&whole)).unwrap();
    let last = record_of(&bytes, 4);
    // The zeros start at the last record, in its header or in its body, and reach its end or beyond.
    for (from, to) in [(last, bytes.len()), (last + 30, bytes.len()), (last + 60, bytes.len()), (last + 60, 4_096)] {
        let dir = store_dir().unwrap();
        let mut zeroed = bytes[..from].to_vec();
        zeroed.resize(to, 0);
        std::fs::write(dir.path().join(newest(&whole).file_name().unwrap()), &zeroed).unwrap();
        assert_eq!(open(dir.path()).last(), Some(position(2, 3)), "zeros from {from} to {to}");
    }
}

/// Writes 60 entries into one chunk. Also returns the index and offset of the first entry from `index` on whose record
/// starts inside a sector.
async fn multi_sector_log(index: u64) -> (TempDir, u64, usize) {
    let dir = store_dir().unwrap();
    let mut store = LogStore::open(dir.path(), LogConfig::default()).unwrap();
    store.save_vote(&vote(2)).await.unwrap();
    append(&mut store, (0..60).map(|index| entry(2, index))).await.unwrap();
    drop(store);
    let bytes = std::fs::read(newest(&dir)).unwrap();
    let begins = |index| record_of(&bytes, index);
    let index = (index..).find(|index| (1..480).contains(&(begins(*index) % 512))).unwrap();
    (dir, index, begins(index))
}

/// The last fsync ended just before an entry. The first blocks written after it are missing.
#[tokio::test]
async fn an_unsynced_end_that_lacks_its_first_blocks_is_repaired() {
    for block in [512, 4_096] {
        let (dir, next, begins) = multi_sector_log(20).await;
        edit(&newest(&dir), |bytes| bytes[begins..begins.next_multiple_of(block)].fill(0));
        assert_corrupt(&dir, begins as u64, "fsynced bytes after that offset are missing");
        remove_mark(&dir);
        for start in 1..=2 {
            let mut store = LogStore::open(dir.path(), LogConfig::default()).unwrap();
            assert_eq!(store.last(), Some(position(2, next - 1)), "blocks of {block} bytes, start {start}");
            assert_eq!(all(&mut store).await, (0..next).map(|index| entry(2, index)).collect::<Vec<_>>());
        }
        let mut store = LogStore::open(dir.path(), LogConfig::default()).unwrap();
        append(&mut store, [entry(2, next)]).await.unwrap();
    }
}

/// Zeros in synced data are not a torn tail: the records after them were acknowledged.
#[tokio::test]
async fn lost_synced_blocks_are_corruption() {
    let (dir, _, begins) = multi_sector_log(20).await;
    let whole = std::fs::read(newest(&dir)).unwrap();
    let sector = begins.next_multiple_of(512);
    let mut store = LogStore::open(dir.path(), LogConfig::default()).unwrap();
    store.save_vote(&vote(4)).await.unwrap();
    append(&mut store, [entry(4, 60)]).await.unwrap();
    drop(store);
    let with_vote = std::fs::read(newest(&dir)).unwrap();
    remove_mark(&dir);
    for (what, bytes, lost) in [
        ("a whole sector", &whole, sector..sector + 512),
        ("a part of one", &whole, begins..begins + 14),
        ("the first sector after an fsync, before a synced vote", &with_vote, begins..sector),
    ] {
        let mut bytes = bytes.clone();
        bytes[lost].fill(0);
        std::fs::write(newest(&dir), bytes).unwrap();
        let error = refused(&dir).to_string();
        assert!(error.contains("valid records follow"), "{what}: {error}");
    }
}

#[tokio::test]
async fn an_interrupted_chunk_rotation_is_repaired() {
    let dir = written(40).await;
    let path = newest(&dir);
    assert!(chunk_files(dir.path()).len() > 2);
    let before = open(dir.path()).last();
    let start: u64 = {
        let name = path.file_name().unwrap().to_string_lossy().into_owned();
        raft_log::chunked_wal::Config::parse_chunk_file_name(&name).unwrap()
    };
    let next = start + std::fs::metadata(&path).unwrap().len();
    let name = raft_log::chunked_wal::Config::chunk_file_name(next.into());
    // The next chunk was created with half of its first record. The end of the previous chunk did not reach the disk.
    std::fs::write(dir.path().join(name), [0, 0, 0, 5, 1, 1]).unwrap();
    remove_mark(&dir);
    edit(&path, |bytes| bytes.truncate(bytes.len() - 5));
    let mut store = open(dir.path());
    assert_eq!(store.last().unwrap().index.next(), before.unwrap().index);
    append(&mut store, [entry(2, 39)]).await.unwrap();
}

#[tokio::test]
async fn a_flipped_bit_before_valid_records_is_corruption() {
    let whole = written(6).await;
    let bytes = std::fs::read(newest(&whole)).unwrap();
    let record = record_of(&bytes, 2);
    // Every byte of the record: type, log id, head, body, checksum. That includes lengths that point beyond the file.
    for at in record..record + record_bytes(2) {
        let dir = store_dir().unwrap();
        let mut bad = bytes.clone();
        bad[at] ^= 0x80;
        std::fs::write(dir.path().join(newest(&whole).file_name().unwrap()), &bad).unwrap();
        assert_corrupt(&dir, record as u64, "valid records follow");
    }
}

#[tokio::test]
async fn a_complete_but_invalid_last_record_is_corruption() {
    let dir = written(5).await;
    edit(&newest(&dir), |bytes| {
        let at = record_of(bytes, 4) + 60;
        bytes[at] ^= 1;
    });
    assert_corrupt(&dir, None, "complete but corrupt");
}

#[tokio::test]
async fn a_corrupt_older_chunk_is_rejected() {
    for change in [(|bytes: &mut Vec<u8>| bytes[700] ^= 4) as fn(&mut Vec<u8>), |bytes| bytes.truncate(900)] {
        let dir = written(60).await;
        edit(&chunk_files(dir.path())[1], change);
        assert_corrupt(&dir, None, "");
    }
}

#[tokio::test]
async fn missing_chunks_are_corruption() {
    let in_the_middle = written(60).await;
    std::fs::remove_file(&chunk_files(in_the_middle.path())[1]).unwrap();
    assert_corrupt(&in_the_middle, 0, "missing or too short");

    let at_the_start = written(60).await;
    std::fs::remove_file(&chunk_files(at_the_start.path())[0]).unwrap();
    assert_corrupt(&at_the_start, 0, "entry 0 is missing");

    let dir = written(60).await;
    let mut files = chunk_files(dir.path());
    let only = files.pop().unwrap();
    files.iter().for_each(|file| std::fs::remove_file(file).unwrap());
    edit(&only, Vec::clear);
    remove_mark(&dir);
    assert_corrupt(&dir, 0, "lost its contents");
}

#[tokio::test]
async fn a_newer_format_is_reported_with_its_version() {
    for tail in [true, false] {
        let dir = written(60).await;
        let files = chunk_files(dir.path());
        let file = if tail { files.last() } else { files.first() }.unwrap();
        edit(file, |bytes| {
            let sum = |at: usize| crc32c::crc32c(&bytes[at..at + 6]).to_be_bytes();
            let head = (0..bytes.len() - 10).rfind(|at| sum(*at) == bytes[at + 6..at + 10]).unwrap();
            bytes[head] = 9;
            let sum = crc32c::crc32c(&bytes[head..head + 6]).to_be_bytes();
            bytes[head + 6..head + 10].copy_from_slice(&sum);
        });
        let error = refused(&dir);
        assert!(matches!(error, LogError::Newer { found: 9, newest: 2, .. }), "{error}");
    }
}

#[tokio::test]
async fn log_records_inside_a_value_are_not_mistaken_for_real_ones() {
    let inner = written(3).await;
    let value = std::fs::read(newest(&inner)).unwrap();
    let dir = store_dir().unwrap();
    let config = LogConfig::default();
    {
        let mut store = LogStore::open(dir.path(), config.clone()).unwrap();
        let batch = Bytes::from(value);
        append(&mut store, [Entry { log_id: id(1, 0), payload: Payload::Normal(batch.into()) }]).await.unwrap();
    }
    edit(&newest(&dir), |bytes| bytes.truncate(bytes.len() - 2));
    remove_mark(&dir);
    assert_eq!(LogStore::open(dir.path(), config).unwrap().last(), None);
}

/// Destroys the end of a log, given the offset of its last record.
type Cut = fn(&TempDir, usize);

/// Destroys files of a log.
type Loss = fn(&TempDir);

/// Synced data is missing at the end: from a record boundary, from inside a record, as zeros, or as whole chunks. Only
/// the end mark distinguishes this from a shorter log.
#[tokio::test]
async fn a_lost_synced_tail_is_corruption() {
    let last = |bytes: &[u8]| record_of(bytes, 59);
    let cuts: [(&str, Cut); 5] = [
        ("at a record", |dir, last| edit(&newest(dir), |bytes| bytes.truncate(last))),
        ("inside a record", |dir, last| edit(&newest(dir), |bytes| bytes.truncate(last + 30))),
        ("zeros", |dir, last| edit(&newest(dir), |bytes| bytes[last..].fill(0))),
        ("a chunk", |dir, _| std::fs::remove_file(newest(dir)).unwrap()),
        ("all chunks", |dir, _| chunk_files(dir.path()).iter().for_each(|file| std::fs::remove_file(file).unwrap())),
    ];
    for (what, cut) in cuts {
        let dir = written(60).await;
        assert_eq!(open(dir.path()).last(), Some(position(2, 59)), "an intact log opens");
        cut(&dir, last(&std::fs::read(newest(&dir)).unwrap()));
        assert_corrupt(&dir, None, "fsynced bytes after that offset are missing");
        remove_mark(&dir);
        assert!(open(dir.path()).last() < Some(position(2, 59)), "{what}: only the mark reveals the loss");
    }
}

/// The offset of a chunk file in the stream of all chunks.
fn start_of(path: &Path) -> u64 {
    let name = path.file_name().unwrap().to_string_lossy().into_owned();
    raft_log::chunked_wal::Config::parse_chunk_file_name(&name).unwrap()
}

/// Recovery can read such a log repeatedly, and learns what is missing. No node can ever vote with it.
#[tokio::test]
async fn a_log_that_lost_its_end_opens_only_for_recovery() {
    let cuts: [(&str, Cut); 5] = [
        ("at a record", |dir, last| edit(&newest(dir), |bytes| bytes.truncate(last))),
        ("inside a record", |dir, last| edit(&newest(dir), |bytes| bytes.truncate(last + 30))),
        ("zeros", |dir, last| edit(&newest(dir), |bytes| bytes[last..].fill(0))),
        ("complete but corrupt", |dir, last| edit(&newest(dir), |bytes| bytes[last + 60] ^= 1)),
        ("a chunk", |dir, _| std::fs::remove_file(newest(dir)).unwrap()),
    ];
    for (what, cut) in cuts {
        let dir = written(60).await;
        let path = newest(&dir);
        let end = EndMark::read(dir.path());
        let bytes = std::fs::read(&path).unwrap();
        let last = record_of(&bytes, 59);
        assert_eq!(end, start_of(&path) + bytes.len() as u64);
        cut(&dir, last);
        let left = newest(&dir);
        let before = contents(&dir);
        for attempt in 1..=2 {
            let (mut rest, lost) = LogStore::open_for_recovery(dir.path(), small()).unwrap();
            let lost = lost.unwrap();
            assert_eq!(
                (&lost.file, start_of(&left) + lost.offset + lost.missing_bytes),
                (&left, end),
                "{what} {attempt}"
            );
            assert!(left != path || lost.offset == last as u64, "{what} {attempt}: {lost:?}");
            let entries = all(&mut rest).await;
            assert!(entries.len() == 59 || left != path && entries.len() < 59, "{what} {attempt}: {}", entries.len());
            assert_eq!(entries, (0..entries.len() as u64).map(|index| entry(2, index)).collect::<Vec<_>>());
            drop(rest);
            assert!(matches!(refused(&dir), LogError::LostEnd(again) if again.missing_bytes == lost.missing_bytes));
        }
        // The truncated bytes are saved.
        let kept = std::fs::read(left.with_extension("lost-end")).unwrap_or_default();
        assert_eq!([std::fs::read(&left).unwrap(), kept].concat(), before[&left], "{what}");
    }
}

#[tokio::test]
async fn recovery_rejects_corruption_other_than_a_lost_end() {
    let losses: [(&str, Loss); 6] = [
        ("an older chunk", |dir| edit(&chunk_files(dir.path())[1], |bytes| bytes[700] ^= 4)),
        ("a hole", |dir| std::fs::remove_file(&chunk_files(dir.path())[1]).unwrap()),
        ("a hole before the newest", |dir| {
            let files = chunk_files(dir.path());
            std::fs::remove_file(&files[files.len() - 2]).unwrap();
        }),
        ("a file that is not a chunk", |dir| edit(&newest(dir), |bytes| bytes.fill(0xA5))),
        ("a chunk from another offset", |dir| {
            std::fs::copy(&chunk_files(dir.path())[0], newest(dir)).unwrap();
        }),
        ("everything", |dir| chunk_files(dir.path()).iter().for_each(|file| std::fs::remove_file(file).unwrap())),
    ];
    let refuses = |dir: &TempDir, what: &str| {
        let before = contents(dir);
        let error = LogStore::open_for_recovery(dir.path(), small()).unwrap_err();
        assert!(matches!(error, LogError::Damaged { .. }), "{what}: {error}");
        assert_eq!(contents(dir), before, "{what}: files were changed although the log was refused");
    };
    for (what, lose) in losses {
        let dir = written(60).await;
        edit(&newest(&dir), |bytes| bytes.truncate(record_of(bytes, 59) + 30));
        lose(&dir);
        refuses(&dir, what);
    }
    let dir = written(6).await;
    edit(&newest(&dir), |bytes| {
        bytes.truncate(record_of(bytes, 5));
        let middle = record_of(bytes, 2) + 60;
        bytes[middle] ^= 1;
    });
    refuses(&dir, "a record in the middle of the newest chunk");
    // Without the mark, the next start could not detect that the record had existed.
    let dir = written(6).await;
    edit(&newest(&dir), |bytes| {
        let last = record_of(bytes, 5) + 60;
        bytes[last] ^= 1;
    });
    remove_mark(&dir);
    refuses(&dir, "a bad last record without a mark");
}

#[tokio::test]
async fn a_lost_synced_vote_is_corruption() {
    let dir = written(5).await;
    let before = std::fs::read(newest(&dir)).unwrap();
    open(dir.path()).save_vote(&vote(3)).await.unwrap();
    std::fs::write(newest(&dir), before).unwrap();
    assert_corrupt(&dir, None, "fsynced bytes after that offset are missing");
}

/// A supervisor may restart a node that failed to start. The second start must not find a log that the first one
/// created.
#[tokio::test]
async fn a_completely_lost_log_is_rejected_at_every_start() {
    let losses: [(&str, Loss); 4] = [
        ("torn in its first record", |dir| edit(&newest(dir), |bytes| bytes.truncate(3))),
        ("empty", |dir| edit(&newest(dir), Vec::clear)),
        ("without chunks", |dir| std::fs::remove_file(newest(dir)).unwrap()),
        ("without a directory", |dir| std::fs::remove_dir_all(dir.path()).unwrap()),
    ];
    for (what, lose) in losses {
        for corrupt_mark in [false, true] {
            let dir = written(1).await;
            assert_eq!(chunk_files(dir.path()).len(), 1);
            if corrupt_mark {
                edit(&dir.path().join("end"), |bytes| bytes[6] ^= 1);
            } else {
                remove_mark(&dir);
            }
            lose(&dir);
            let before = dir.path().exists().then(|| contents(&dir));
            for start in 1..=2 {
                let error = LogStore::open_existing(dir.path(), small()).unwrap_err().to_string();
                assert!(error.contains("all of its contents are missing"), "{what}, start {start}: {error}");
                assert_eq!(dir.path().exists().then(|| contents(&dir)), before, "{what}, start {start}");
            }
        }
    }
}

/// The end mark of an intact log is written when the log is opened, not with the next append.
#[tokio::test]
async fn opening_a_log_recreates_a_missing_end_mark() {
    let dir = written(5).await;
    remove_mark(&dir);
    drop(open(dir.path()));
    edit(&newest(&dir), |bytes| bytes.truncate(record_of(bytes, 4)));
    assert_corrupt(&dir, None, "fsynced bytes after that offset are missing");
}

/// The mark is a hint: a node with an intact log starts without it.
#[tokio::test]
async fn an_intact_log_opens_with_an_unusable_end_mark() {
    let dir = written(5).await;
    remove_mark(&dir);
    std::fs::create_dir(dir.path().join("end")).unwrap();
    let mut store = open(dir.path());
    append(&mut store, [entry(2, 5)]).await.unwrap();
    assert_eq!(store.last(), Some(position(2, 5)));
}
