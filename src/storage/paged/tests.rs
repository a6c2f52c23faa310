//! Tests of the paged engine. Pages are small here, so that few rows split and merge them.

use std::collections::BTreeMap;
use std::ops::Bound::{Excluded, Included, Unbounded};

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tempfile::TempDir;

use super::pieces::PieceKey;
use super::*;
use crate::storage::conformance::{self, Medium};
use crate::storage::sled::DirectReader;
use crate::storage::{Order, Write};
use crate::test_support::files::{ran_in_child_process, store_dir};
use crate::test_support::scale::short_or_long;

struct Directory(TempDir, SledConfig, Option<Arc<Keyring>>);

impl Directory {
    fn new() -> Self {
        Self(store_dir().unwrap(), SledConfig::default(), None)
    }

    /// Hardly a page is cached, and every flush reopens sled.
    fn starved(self) -> Self {
        Self(self.0, SledConfig { cache_bytes: 4096, pinned_bytes: 0, ..self.1 }, self.2)
    }

    fn encrypted(self) -> Self {
        Self(self.0, self.1, Some(Arc::new(Keyring::ephemeral())))
    }
}

impl Medium for Directory {
    fn open(&self) -> Result<Box<dyn Engine>, Error> {
        Ok(Box::new(Self::open(self)?))
    }
}

impl Directory {
    fn open(&self) -> Result<PagedEngine, Error> {
        PagedEngine::open(self.0.path(), &self.1, SharedCache::new(&self.1), self.2.clone())
    }
}

const ALL: Scan<'static> =
    Scan { start: Unbounded, end: Unbounded, order: Order::Ascending, limit: usize::MAX, bytes_max: usize::MAX };

fn key(number: u32) -> Bytes {
    format!("secret{number:06}").into()
}

fn commit_all(engine: &PagedEngine, writes: impl Iterator<Item = Write>) {
    writes.collect::<Vec<_>>().chunks(500).for_each(|batch| engine.commit(batch.to_vec()).unwrap());
}

fn fill(engine: &PagedEngine, keys: impl Iterator<Item = u32>, value: &'static str) {
    commit_all(engine, keys.map(|number| Write::Put(key(number), value.into())));
}

fn sled_entries(engine: &PagedEngine) -> BTreeMap<Vec<u8>, Vec<u8>> {
    let entries: Vec<_> = engine.pages.store.sled().unwrap().short_call("scan", |db| db.iter().collect()).unwrap();
    entries.into_iter().map(|(key, value)| (key.to_vec(), value.to_vec())).collect()
}

#[test]
fn the_engine_passes_the_conformance_suite() {
    conformance::check(Directory::new);
    conformance::check(|| Directory::new().starved().encrypted());
}

#[test]
fn a_read_that_must_not_wait_uses_only_cached_pages_and_leaves_the_engine_usable() {
    let directory = Directory::new();
    let engine = directory.open().unwrap();
    fill(&engine, 0..500, "value");
    engine.drop_caches().unwrap();
    let cached = || crate::host::page_cache::without_waiting(|| engine.get(&key(7)));
    assert!(cached().is_none());
    assert_eq!(engine.get(&key(7)).unwrap().unwrap(), "value");
    assert_eq!(cached().unwrap().unwrap().unwrap(), "value");
}

#[test]
fn a_read_that_must_not_wait_does_not_wait_for_the_writer_of_the_index() {
    use crate::host::page_cache::without_waiting;
    let directory = Directory::new();
    let engine = directory.open().unwrap();
    fill(&engine, 0..500, "value");
    let get = || without_waiting(|| engine.get(&key(7)).ok().flatten());
    let count = || without_waiting(|| engine.scan(ALL).ok().map(|rows| rows.len()));
    let (sender, receiver) = std::sync::mpsc::channel();
    let while_locked = std::thread::scope(|scope| {
        let _writer = engine.pages.index.write();
        scope.spawn(|| sender.send((get(), count())).unwrap());
        receiver.recv_timeout(std::time::Duration::from_secs(60))
    });
    assert_eq!(while_locked, Ok((None, None)));
    assert_eq!((get(), count()), (Some(Some("value".into())), Some(Some(500))));
}

#[test]
fn random_writes_flushes_and_restarts_match_a_sorted_map() {
    for (seed, directory) in (0..).zip([Directory::new(), Directory::new().encrypted(), Directory::new().starved()]) {
        let mut random = StdRng::seed_from_u64(seed);
        let mut model = BTreeMap::new();
        let mut engine = directory.open().unwrap();
        for step in 0..short_or_long(300, 600) {
            // The store grows and shrinks in turn. Writes are scattered or dense.
            let put_share = if step / 100 % 2 == 0 { 0.9 } else { 0.05 };
            let first = random.random_range(0..2_000);
            let (span, count) = [(2_000, 8), (2_000, 8), (100, 200)][step % 3];
            let batch = (0..count).map(|_| {
                let key = key((first + random.random_range(0..span)) % 2_000);
                if !random.random_bool(put_share) {
                    model.remove(&key);
                    return Write::Delete(key);
                }
                let len_max = if random.random_bool(0.005) { 5_000 } else { 20 };
                let value = Bytes::from(vec![step as u8; random.random_range(0..len_max)]);
                model.insert(key.clone(), value.clone());
                Write::Put(key, value)
            });
            engine.commit(batch.collect()).unwrap();
            let start = key(first);
            let end = key(first + 150);
            assert_eq!(engine.get(&start).unwrap().as_ref(), model.get(&start));
            let found =
                engine.scan(Scan { start: Excluded(&start), end: Included(&end), order: Order::Descending, ..ALL });
            let expected = model.range((Excluded(start), Included(end))).rev();
            assert!(found.unwrap().iter().map(|(key, value)| (key, value)).eq(expected), "step {step}");
            if random.random_bool(0.04) {
                drop(engine);
                engine = directory.open().unwrap();
                assert!(engine.scan(ALL).unwrap().into_iter().eq(model.clone()), "seed {seed}, step {step}");
            } else if random.random_bool(0.2) {
                engine.flush().unwrap();
            }
        }
    }
}

#[test]
fn the_journal_stays_short_and_describes_every_page_after_each_flush() {
    let directory = Directory::new();
    let engine = directory.open().unwrap();
    fill(&engine, 0..500, "old");
    let describe = |index: &index::PageIndex| -> Vec<_> {
        let pages = index.starting_at(Unbounded);
        pages
            .map(|(lower_bound, entry)| (lower_bound.clone(), entry.page.meta.checksum, entry.pending.encoded.clone()))
            .collect()
    };
    for round in 0..150 {
        engine.commit(vec![Write::Put(key(round * 97 % 500), "new".into()), Write::Delete(key(round + 200))]).unwrap();
        engine.flush().unwrap();
        assert_eq!(describe(&Journal::open(&engine.pages.store).unwrap().1), describe(&engine.pages.index.read()));
    }
    let pieces = sled_entries(&engine).keys().filter(|key| key[0] == b'j').count();
    assert!(pieces <= 25, "{pieces}");
}

#[test]
fn a_scattered_write_costs_the_same_in_a_store_of_ten_times_the_size() {
    let bytes_per_write = |keys: u32| {
        let directory = Directory::new();
        let mut random = StdRng::seed_from_u64(1);
        let engine = directory.open().unwrap();
        fill(&engine, 0..keys, "old");
        engine.flush().unwrap();
        (0..2_000).for_each(|_| fill(&engine, (0..10).map(|_| random.random_range(0..keys)), "new"));
        let writer = engine.writer.lock();
        (writer.unflushed_bytes + writer.journal.buffered_bytes()) / 20_000
    };
    // A row has 18 bytes. It is journalled once, and pays for rewriting about four rows.
    for bytes in [bytes_per_write(2_000), bytes_per_write(20_000)] {
        assert!((3 * 18..6 * 18).contains(&bytes), "{bytes}");
    }
}

#[test]
fn pending_writes_and_written_pages_stay_within_their_memory() {
    let directory = Directory::new().starved();
    let engine = directory.open().unwrap();
    fill(&engine, 0..10_000, "old");
    for round in 0..10 {
        fill(&engine, (round..10_000).step_by(50), "new");
        engine.flush().unwrap();
        let index = engine.pages.index.read();
        assert!((1..1_000).contains(&index.pending_bytes), "{}", index.pending_bytes);
        assert_eq!(index.pinned_bytes, 0);
    }
    assert_eq!(engine.scan(ALL).unwrap().iter().filter(|(_, value)| value == "new").count(), 2_000);
}

#[test]
fn deleting_rows_merges_and_removes_their_pages() {
    let directory = Directory::new();
    let engine = directory.open().unwrap();
    let stored_pages = || sled_entries(&engine).keys().filter(|key| key[0] == b'p').count();
    fill(&engine, 0..5_000, "old");
    engine.commit(vec![Write::Put(key(1), vec![7; 10_000].into())]).unwrap();
    assert!(stored_pages() > 90);
    commit_all(&engine, (0..5_000).filter(|number| number % 20 > 0).map(key).map(Write::Delete));
    assert!(stored_pages() < 15, "{}", stored_pages());
    commit_all(&engine, (0..5_000).map(key).map(Write::Delete));
    assert_eq!(stored_pages(), 1);
}

#[test]
fn dropping_the_caches_twice_frees_the_disk_space_of_rows_that_were_deleted_before_a_restart() {
    for directory in [Directory::new(), Directory::new().encrypted()] {
        let engine = directory.open().unwrap();
        let mut random = StdRng::seed_from_u64(1);
        let mut value = || (0..200).map(|_| random.random::<u8>()).collect::<Bytes>();
        commit_all(&engine, (0..5_000).map(|number| Write::Put(key(number), value())));
        engine.flush().unwrap();
        let full_bytes = engine.size_on_disk().unwrap();
        commit_all(&engine, (0..4_750).map(key).map(Write::Delete));
        let rows = engine.scan(ALL).unwrap();
        drop(engine);
        let engine = directory.open().unwrap();
        (0..2).for_each(|_| engine.drop_caches().unwrap());
        let bytes = engine.size_on_disk().unwrap();
        assert!(bytes < full_bytes / 2, "{bytes} of {full_bytes} bytes are left");
        drop(engine);
        assert_eq!(directory.open().unwrap().scan(ALL).unwrap(), rows);
    }
}

#[test]
fn readers_see_each_stable_row_once_while_its_page_is_split_merged_and_reloaded() {
    let directory = Directory::new().starved();
    let engine = directory.open().unwrap();
    let is_done = AtomicBool::new(false);
    fill(&engine, (0..1_000).step_by(20), "stable");
    let read = |order| {
        while !is_done.load(Ordering::Relaxed) {
            let rows = engine.scan(Scan { order, ..ALL }).unwrap();
            assert_eq!(rows.iter().filter(|(_, value)| value == "stable").count(), 50);
            (0..1_000).step_by(20).for_each(|number| assert!(engine.get(&key(number)).unwrap().is_some()));
        }
    };
    std::thread::scope(|scope| {
        scope.spawn(|| read(Order::Ascending));
        scope.spawn(|| read(Order::Descending));
        let writer = scope.spawn(|| {
            let others = (0..1_000).filter(|number| number % 20 > 0);
            for _ in 0..15 {
                fill(&engine, others.clone(), "other");
                engine.flush().unwrap();
                commit_all(&engine, others.clone().map(key).map(Write::Delete));
                engine.flush().unwrap();
            }
        });
        let written = writer.join();
        is_done.store(true, Ordering::Relaxed);
        written.unwrap();
    });
}

#[test]
fn a_missing_swapped_or_earlier_entry_of_sled_is_corruption() {
    for directory in [Directory::new(), Directory::new().encrypted()] {
        let engine = directory.open().unwrap();
        let [earlier, now] = ["old", "new"].map(|value| {
            fill(&engine, 0..100, value);
            fill(&engine, 7..8, "pending");
            engine.flush().unwrap();
            sled_entries(&engine)
        });
        drop(engine);
        let has_plaintext = now.values().any(|value| String::from_utf8_lossy(value).contains("secret"));
        assert_eq!(has_plaintext, directory.2.is_none());
        let read_with = |key: &[u8], value: Option<&Vec<u8>>| {
            let sled = SledStore::<3>::open(directory.0.path(), &directory.1).unwrap();
            sled.short_call("change", |db| value.map_or_else(|| db.remove(key), |value| db.insert(key, &value[..])))
                .unwrap();
            drop(sled);
            directory.open()?.scan(ALL)
        };
        for ((key, value), other) in now.iter().zip(now.values().cycle().skip(1)) {
            for forged in [None, Some(other), earlier.get(key).filter(|earlier| *earlier != value)] {
                assert!(matches!(read_with(key, forged), Err(Error::Damaged(_))), "{key:?}");
            }
            assert_eq!(read_with(key, Some(value)).unwrap().len(), 100);
        }
    }
}

#[test]
fn a_long_journal_is_read_in_order_and_any_missing_piece_is_corruption() {
    let directory = Directory::new();
    let engine = directory.open().unwrap();
    fill(&engine, 0..10_000, "value");
    for round in 0..400 {
        engine.commit(vec![Write::Put(key(round % 200 * 50), round.to_string().repeat(20).into())]).unwrap();
    }
    let rows = engine.scan(ALL).unwrap();
    drop(engine);
    let engine = directory.open().unwrap();
    assert_eq!(engine.scan(ALL).unwrap(), rows);
    let pieces: Vec<_> = sled_entries(&engine).into_iter().filter(|(key, _)| key[0] == b'j').collect();
    assert!(pieces.len() > 16, "{}", pieces.len());
    let store = &engine.pages.store;
    for (key, piece) in pieces {
        store.sled().unwrap().short_call("change", |db| db.remove(&key)).unwrap();
        assert!(matches!(Journal::verify(store), Err(Error::Damaged(text)) if text.ends_with("is missing")));
        store.sled().unwrap().short_call("change", |db| db.insert(&key, piece)).unwrap();
    }
    Journal::verify(store).unwrap();
}

#[test]
fn a_commit_that_fails_halfway_is_never_flushed() {
    if ran_in_child_process() {
        return;
    }
    let directory = Directory::new();
    let engine = directory.open().unwrap();
    fill(&engine, 0..100, "old");
    engine.drop_caches().unwrap();
    engine.pages.store.remove(PieceKey::Page { number: 1, piece: 0 }).unwrap();
    assert!(engine.commit((0..100).map(key).map(Write::Delete).collect()).is_err());
    assert!(matches!(engine.flush(), Err(Error::Damaged(_))));
    assert!(matches!(engine.get(&key(0)), Err(Error::Damaged(_))));
}

#[test]
fn reopening_is_announced_and_cached_rows_stay_readable_meanwhile() {
    let directory = Directory::new().starved();
    let engine = directory.open().unwrap();
    fill(&engine, 0..100, "old");
    std::thread::scope(|scope| {
        // sled can't be reopened during this call.
        let read = engine.pages.store.sled().unwrap().short_call("read", |_| {
            let flush = scope.spawn(|| engine.flush().unwrap());
            while !engine.may_stall() && !flush.is_finished() {
                std::thread::yield_now();
            }
            Ok((engine.may_stall(), engine.scan(ALL).unwrap().len()))
        });
        assert_eq!(read.unwrap(), (true, 100));
    });
    assert!(!engine.may_stall());
}

#[test]
fn direct_reads_need_no_call_to_sled() {
    if ran_in_child_process() {
        return;
    }
    for directory in [Directory::new(), Directory::new().encrypted()] {
        let engine = directory.open().unwrap();
        fill(&engine, 0..2_000, "value");
        engine.commit(vec![Write::Put(key(1), vec![7; 10_000].into())]).unwrap();
        let rows = engine.scan(ALL).unwrap();
        let store = &engine.pages.store;
        engine.drop_caches().unwrap();
        store.sled().unwrap().mark_broken(Error::Damaged("for the test".into()));
        assert_eq!(store.with_direct_reads(|| engine.pages.scan(ALL)).unwrap(), rows);
        engine.pages.cache.clear();
        assert!(engine.pages.scan(ALL).is_err());
    }
}

#[test]
fn direct_reads_agree_with_sled_after_each_flush() {
    let directory = Directory::new();
    let mut random = StdRng::seed_from_u64(1);
    let engine = directory.open().unwrap();
    let mut keys = std::collections::BTreeSet::new();
    for round in 0..30 {
        let first = random.random_range(0..3_000);
        let rows = (first..first + 2_000).map(key);
        let value = Bytes::from(vec![round; random.random_range(0..40)]);
        commit_all(
            &engine,
            rows.map(|key| if round % 3 == 2 { Write::Delete(key) } else { Write::Put(key, value.clone()) }),
        );
        if round % 7 == 6 { engine.drop_caches() } else { engine.flush() }.unwrap();
        let direct = DirectReader::open(directory.0.path()).unwrap();
        let entries = sled_entries(&engine);
        keys.extend(entries.keys().cloned());
        for key in &keys {
            assert_eq!(direct.get(key).as_ref(), entries.get(key), "round {round}, {key:?}");
        }
    }
}

#[test]
fn a_page_that_has_changed_or_moved_since_direct_reads_began_is_read_through_sled() {
    for directory in [Directory::new(), Directory::new().encrypted()] {
        let engine = directory.open().unwrap();
        fill(&engine, 0..500, "old");
        engine.flush().unwrap();
        engine.pages.store.with_direct_reads(|| {
            for value in ["new", "newer", "newest"] {
                fill(&engine, 0..1_000, value);
                engine.flush().unwrap();
                drop(engine.pages.index.write().unpin());
                assert_eq!(engine.scan(ALL).unwrap().iter().filter(|row| row.1 == value).count(), 1_000);
            }
        });
    }
}

#[test]
fn corrupt_metadata_never_makes_a_direct_read_return_a_wrong_row() {
    let directory = Directory::new();
    let engine = directory.open().unwrap();
    fill(&engine, 0..300, "value");
    let rows = engine.scan(ALL).unwrap();
    engine.drop_caches().unwrap();
    for file in std::fs::read_dir(directory.0.path().join("metadata")).unwrap() {
        let path = file.unwrap().path();
        let intact = std::fs::read(&path).unwrap();
        for at in 0..intact.len() {
            let mut flipped = intact.clone();
            flipped[at] ^= 1 << (at % 8);
            for corrupt in [&flipped[..], &intact[..at]] {
                std::fs::write(&path, corrupt).unwrap();
                engine.pages.cache.clear();
                assert_eq!(engine.pages.store.with_direct_reads(|| engine.scan(ALL)).unwrap(), rows);
            }
        }
        std::fs::write(&path, intact).unwrap();
    }
}

#[test]
fn the_stored_format_is_stable() {
    assert_eq!(page::encode(&[(b"a", b"one"), (b"bc", b"")]), b"\x01aone\x02bc\0\0\x05\0\x02\0");
    let writes = index::PendingWrites::of(&[(b"a", Some(b"two")), (b"bc", None)]);
    let meta = index::PageMeta { number: 7, bytes: 14, rows: 2, checksum: 300 };
    let records = (
        journal::JournalRecord::Page { meta, lower_bound: b"a" },
        journal::JournalRecord::writes(7, &writes),
        journal::JournalRecord::Removed { number: 7 },
    );
    let expected = b"\0\x07\x0e\x02\xac\x02\x01a\x01\x07\x02\x0b\x01a\x01\x03two\x02bc\0\x02\x07";
    assert_eq!(postcard::to_vec(&records).unwrap(), expected);
    assert_eq!(PieceKey::Page { number: 7, piece: 1 }.encode(), b"p\0\0\0\0\0\0\0\x07\0\0\0\x01");
}
