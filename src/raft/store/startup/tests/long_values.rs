//! Tests of large values with a real log and state store: they are copied, or linked from the log's chunks.

use std::collections::BTreeMap;
use std::fs::File;

use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use super::*;
use crate::state::Level;

fn entry_of(term: u64, index: u64, operations: impl IntoIterator<Item = Operation>) -> Entry {
    let command =
        |operation| Command { proposed_at: WallTime::ZERO, principal: Principal::Anonymous, request: None, operation };
    let commands: Vec<_> = operations.into_iter().map(command).collect();
    Entry { log_id: id(term, index), payload: Payload::Normal(Batch::new(&commands)) }
}

fn txn(success: Vec<TxnOp>) -> Operation {
    Operation::Txn(Txn { success, ..Txn::default() })
}

/// The entry that creates revision `index`, with a value that is copied to a value file. Entry 0 raises the format
/// level instead.
fn long_entry(index: u64) -> Entry {
    let key = Key::new(format!("key-{index}")).unwrap();
    let value = Bytes::from(format!("{index} ").repeat(2_000));
    let put = txn(vec![TxnOp::Put { key, value, lease: LeaseId::ZERO }]);
    entry_of(1, index, [if index == 0 { Operation::Raise(Level::VALUE_FILES) } else { put }])
}

#[tokio::test]
async fn a_corrupt_value_file_causes_a_rebuild_that_restores_all_values() {
    for corrupt in
        [corrupt as fn(&Path), |file| File::options().write(true).open(file).unwrap().set_len(9_000).unwrap()]
    {
        let dir = crate::test_support::files::store_dir().unwrap();
        let mut stores = Stores::open(dir.path()).await.unwrap();
        stores.write((0..20).map(long_entry), 19).await;
        stores.snapshot().await;
        stores.state.checkpoint_now().await;
        let generation = stores.generation;
        stores.close().await;
        corrupt(&dir.path().join(format!("state/{generation}/values/1")));
        let mut stores = Stores::open(dir.path()).await.unwrap();
        if stores.generation == generation {
            // A flipped bit is detected only when it is read. If it can't be repaired, the next start rebuilds the
            // state.
            assert!(stores.access.reader().pin().records().find_map(Result::err).unwrap().corrupt_value().is_some());
            stores.access.integrity.corrupt_values().abandon();
            let error = stores.access.reader().pin().records().find_map(Result::err);
            assert!(matches!(error, Some(storage::Error::Damaged(_))), "{error:?}");
            stores.close().await;
            stores = Stores::open(dir.path()).await.unwrap();
        }
        assert!(stores.generation > generation);
        let view = stores.access.reader().view();
        for index in 1..20 {
            let found = view.get(&Key::new(format!("key-{index}")).unwrap()).unwrap().unwrap();
            assert_eq!(found.value, format!("{index} ").repeat(2_000));
        }
        drop(view);
        stores.close().await;
    }
}

const CHUNK_BYTES: u64 = 200_000;

/// Stores with small log chunks, and the values that they should hold.
struct Fixture {
    stores: Stores,
    dir: TempDir,
    random: StdRng,
    term: u64,
    newest: BTreeMap<Key, Bytes>,
}

async fn open(dir: &Path) -> Stores {
    Stores::open_with(dir, LogConfig { chunk_bytes: CHUNK_BYTES, ..LogConfig::default() }).await.unwrap()
}

impl Fixture {
    async fn new(level: Level, seed: u64) -> Self {
        let dir = crate::test_support::files::store_dir().unwrap();
        let random = StdRng::seed_from_u64(seed);
        let mut fixture = Self { stores: open(dir.path()).await, dir, random, term: 1, newest: BTreeMap::new() };
        fixture.write(vec![vec![Operation::Raise(level)]]).await;
        fixture
    }

    fn next(&self) -> u64 {
        self.stores.applied().map_or(0, |index| index + 1)
    }

    /// Appends entries at once, and applies them.
    async fn write(&mut self, entries: Vec<Vec<Operation>>) {
        let entries = (self.next()..).zip(entries).map(|(index, operations)| entry_of(self.term, index, operations));
        self.stores.write(entries, u64::MAX).await;
    }

    /// A write of a random value, randomly as a put or as an update.
    fn put(&mut self, key: usize, len: usize) -> TxnOp {
        let key = Key::new(format!("key-{key}")).unwrap();
        let mut value = vec![0; len];
        self.random.fill(&mut value[..]);
        let value = Bytes::from(value);
        self.newest.insert(key.clone(), value.clone());
        if self.random.random() {
            return TxnOp::Put { key, value, lease: LeaseId::ZERO };
        }
        TxnOp::Update { key, value: Some(value), lease: Some(LeaseId::ZERO), previous: false }
    }

    async fn put_each(&mut self, keys: std::ops::Range<usize>, len: usize) {
        let entries = keys.map(|key| vec![txn(vec![self.put(key, len)])]).collect();
        self.write(entries).await;
    }

    async fn compact(&mut self) {
        self.write(vec![vec![Operation::Compact(self.stores.revision())]]).await;
    }

    async fn purge(&mut self) {
        self.stores.state.settle();
        self.stores.log.purge(self.stores.log.last().unwrap().into()).await.unwrap();
    }

    /// Reopens the stores without a checkpoint, replays the log, and checks every value.
    async fn restart(mut self) -> Self {
        let generation = self.stores.generation;
        self.stores.close().await;
        self.stores = open(self.dir.path()).await;
        assert_eq!(self.stores.generation, generation, "the state was rebuilt");
        let next = self.next();
        let rest = self.stores.log.try_get_log_entries(next..).await.unwrap();
        self.stores.apply(rest.into_iter()).await;
        let reader = self.stores.access.reader();
        reader.pin().records().for_each(|record| drop(record.unwrap()));
        for (key, value) in &self.newest {
            assert!(reader.view().get(key).unwrap().unwrap().value == value, "{key}");
        }
        self
    }

    /// The bytes of the value files: those with copied values, and those that are linked log chunks.
    fn bytes(&self) -> [u64; 2] {
        let mut bytes = [0; 2];
        for file in fs::read_dir(self.dir.path().join("state/1/values")).unwrap().map(|file| file.unwrap().path()) {
            if file.extension().is_none() {
                bytes[usize::from(file.with_extension("heads").exists())] += file.metadata().unwrap().len();
            }
        }
        bytes
    }
}

#[tokio::test]
async fn large_values_are_linked_from_the_log_once_the_format_level_allows_it_and_survive_a_purge() {
    for (level, millions) in [(Level::FEEDS, [1, 0]), (Level::LINKED_VALUES, [0, 1])] {
        let mut fixture = Fixture::new(level, 0).await;
        // Checkpoints in the middle of chunks.
        for first in [0, 25, 50, 75] {
            fixture.put_each(first..first + 25, 9_500).await;
            fixture.stores.state.settle();
        }
        fixture.purge().await;
        let fixture = fixture.restart().await;
        assert!(fixture.stores.log.size_on_disk() < CHUNK_BYTES);
        assert_eq!(fixture.bytes().map(|bytes| bytes.div_ceil(1_000_000)), millions, "level {level}");
    }
}

#[tokio::test]
async fn a_linked_chunk_with_few_live_values_is_rewritten_once_the_log_has_purged_it() {
    for (puts, left) in [(15, 2), (3, 3)] {
        let mut fixture = Fixture::new(Level::LINKED_VALUES, 0).await;
        fixture.put_each(0..puts, 10_000).await;
        fixture.stores.state.settle();
        fixture.put_each(left..1_500, 100).await;
        fixture.compact().await;
        fixture.stores.state.settle();
        let [copied, linked] = fixture.bytes();
        let reader = fixture.stores.access.reader();
        assert!(copied == 0 && linked >= CHUNK_BYTES, "{copied} and {linked} bytes while the log has the chunk");
        let live = left as u64 * 10_024;
        assert_eq!(reader.engine_bytes().unwrap(), fixture.stores.state.size_on_disk() - linked + live);
        fixture.purge().await;
        // The writer removes chunks after one sync and before the next.
        fixture.stores.log.sync().await.unwrap();
        reader.recheck_value_files();
        drop(reader);
        fixture.stores.state.settle();
        assert_eq!(fixture.bytes(), [8 + live, 0]);
        fixture.restart().await;
    }
}

#[tokio::test]
async fn losing_the_unsynced_tail_of_a_linked_chunk_leaves_the_state_intact() {
    let mut fixture = Fixture::new(Level::LINKED_VALUES, 0).await;
    fixture.put_each(0..9, 10_000).await;
    fixture.stores.state.settle();
    fixture.put_each(9..10, 10_000).await;
    // A torn record, which the checkpoint sees and the next start truncates.
    let mut chunk = File::options().append(true).open(fixture.dir.path().join("state/1/values/1")).unwrap();
    std::io::Write::write_all(&mut chunk, &[0, 0, 0, 1, 0]).unwrap();
    fixture.stores.state.settle();
    let [_, linked] = fixture.bytes();
    assert_eq!(fixture.restart().await.bytes(), [0, linked - 5]);
}

#[tokio::test]
async fn every_value_survives_truncation_purging_compaction_and_restarts() {
    let seeds = crate::test_support::scale::short_or_long(1, 4);
    let mut linked = 0;
    for seed in 0..seeds {
        let mut fixture = Fixture::new(Level::LINKED_VALUES, seed).await;
        fixture.put_each(0..20, 3_000).await;
        fixture.stores.state.settle();
        for _ in 0..100 {
            let key = fixture.random.random_range(0..17);
            let len = fixture.random.random_range(1..20_000);
            match fixture.random.random_range(0..16) {
                0 => fixture = fixture.restart().await,
                1 => fixture.compact().await,
                2 => fixture.purge().await,
                3 => {
                    fixture.stores.state.settle();
                    linked += u64::from(fixture.bytes()[1] > 0);
                }
                4 => {
                    // Another leader has another value at the same index.
                    let last = fixture.stores.log.last().map(Into::into);
                    let lost = txn(vec![fixture.put(key, 5_000)]);
                    fixture.stores.write([entry_of(fixture.term, fixture.next(), [lost])], 0).await;
                    fixture.stores.log.truncate_after(last).await.unwrap();
                    fixture.term += 1;
                    fixture.put_each(key..key + 1, len).await;
                }
                5 | 6 => {
                    // The puts are not in key order, and two versions share one of the values.
                    let puts = vec![fixture.put(key + 1, len), fixture.put(key, len)];
                    let key = Key::new(format!("key-{key}")).unwrap();
                    let lease = Some(LeaseId::ZERO);
                    let keep = TxnOp::Update { key, value: None, lease, previous: false };
                    fixture.write(vec![vec![txn(puts), txn(vec![keep])]]).await;
                }
                7 => fixture.put_each(key..key + 1, 140_000 + 5 * len).await,
                _ => fixture.put_each(key..key + 3, len).await,
            }
        }
        fixture.purge().await;
        fixture.restart().await;
    }
    assert!(2 * linked > 5 * seeds, "{linked}");
}
