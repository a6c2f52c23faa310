//! Tests of large values with a real log and state store: they are copied, or linked from the log's chunks.

use std::collections::BTreeMap;
use std::fs::File;

use rand::rngs::StdRng;
use rand::{Rng as _, SeedableRng as _};

use super::*;
use crate::state::Level;

fn entry_of(term: u64, index: u64, operations: impl IntoIterator<Item = Operation>) -> Entry {
    let command =
        |operation| Command { proposed_at: WallTime::ZERO, principal: Principal::Anonymous, request: None, operation };
    let commands: Vec<_> = operations.into_iter().map(command).collect();
    Entry { log_id: id(term, index), payload: Payload::Normal(Batch::encode(&commands)) }
}

fn txn(success: Vec<TxnOp>) -> Operation {
    Operation::Txn(Txn { success, ..Txn::default() })
}

/// The entry that makes revision `index`, with a value that is copied to a file: the first raises the format level for it.
fn long_entry(index: u64) -> Entry {
    let (key, value) = (Key::new(format!("key-{index}")).unwrap(), Bytes::from(format!("{index} ").repeat(2_000)));
    let put = txn(vec![TxnOp::Put { key, value, lease: LeaseId::ZERO }]);
    entry_of(1, index, [if index == 0 { Operation::Raise(Level::VALUE_FILES) } else { put }])
}

#[tokio::test]
async fn damage_in_a_file_of_long_values_has_the_state_rebuilt_with_all_of_them() {
    for damage in [damage as fn(&Path), |file| File::options().write(true).open(file).unwrap().set_len(9_000).unwrap()]
    {
        let dir = tempfile::tempdir().unwrap();
        let mut pair = Pair::open(dir.path()).await.unwrap();
        pair.write((0..20).map(long_entry), 19).await;
        pair.snapshot().await;
        pair.state.checkpoint_now().await;
        let generation = pair.generation;
        pair.close().await;
        damage(&dir.path().join(format!("state/{generation}/values/1")));
        let mut pair = Pair::open(dir.path()).await.unwrap();
        if pair.generation == generation {
            // Bytes that rot are met when they are read, and the next start heals them.
            let met = pair.access.reader().pin().records().find_map(Result::err);
            assert!(matches!(met, Some(storage::Error::Damaged(_))), "{met:?}");
            pair.close().await;
            pair = Pair::open(dir.path()).await.unwrap();
        }
        assert!(pair.generation > generation);
        let view = pair.access.reader().view();
        for index in 1..20 {
            let found = view.get(&Key::new(format!("key-{index}")).unwrap()).unwrap().unwrap();
            assert_eq!(found.value, format!("{index} ").repeat(2_000));
        }
        drop(view);
        pair.close().await;
    }
}

const CHUNK_BYTES: u64 = 200_000;

/// A pair with small chunks, and what it should hold.
struct Scene {
    pair: Pair,
    dir: TempDir,
    random: StdRng,
    term: u64,
    newest: BTreeMap<Key, Bytes>,
}

async fn open(dir: &Path) -> Pair {
    Pair::open_with(dir, LogConfig { chunk_bytes: CHUNK_BYTES, ..LogConfig::default() }).await.unwrap()
}

impl Scene {
    async fn new(level: Level, seed: u64) -> Self {
        let (dir, random) = (tempfile::tempdir().unwrap(), StdRng::seed_from_u64(seed));
        let mut scene = Self { pair: open(dir.path()).await, dir, random, term: 1, newest: BTreeMap::new() };
        scene.write(vec![vec![Operation::Raise(level)]]).await;
        scene
    }

    fn next(&self) -> u64 {
        self.pair.applied().map_or(0, |index| index + 1)
    }

    /// Appends entries at once, and applies them.
    async fn write(&mut self, entries: Vec<Vec<Operation>>) {
        let entries = (self.next()..).zip(entries).map(|(index, operations)| entry_of(self.term, index, operations));
        self.pair.write(entries, u64::MAX).await;
    }

    /// In one of the forms that a put has.
    fn put(&mut self, key: usize, len: usize) -> TxnOp {
        let (key, mut value) = (Key::new(format!("key-{key}")).unwrap(), vec![0; len]);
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
        self.write(vec![vec![Operation::Compact(self.pair.revision())]]).await;
    }

    async fn purge(&mut self) {
        self.pair.state.settle();
        self.pair.log.purge(self.pair.log.last().unwrap().into()).await.unwrap();
    }

    /// Loses what is in memory, replays the log, and reads every value.
    async fn restart(mut self) -> Self {
        let generation = self.pair.generation;
        self.pair.close().await;
        self.pair = open(self.dir.path()).await;
        assert_eq!(self.pair.generation, generation, "the state was rebuilt");
        let next = self.next();
        let rest = self.pair.log.try_get_log_entries(next..).await.unwrap();
        self.pair.apply(rest.into_iter()).await;
        let reader = self.pair.access.reader();
        reader.pin().records().for_each(|record| drop(record.unwrap()));
        for (key, value) in &self.newest {
            assert!(reader.view().get(key).unwrap().unwrap().value == value, "{key}");
        }
        self
    }

    /// The bytes of the files of values: those that were copied, and those that the log has written.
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
async fn from_their_level_on_values_are_written_once_and_outlast_the_log() {
    for (level, millions) in [(Level::FEEDS, [1, 0]), (Level::LINKED_VALUES, [0, 1])] {
        let mut scene = Scene::new(level, 0).await;
        // Checkpoints in the middle of chunks.
        for first in [0, 25, 50, 75] {
            scene.put_each(first..first + 25, 9_500).await;
            scene.pair.state.settle();
        }
        scene.purge().await;
        let scene = scene.restart().await;
        assert!(scene.pair.log.size_on_disk() < CHUNK_BYTES);
        assert_eq!(scene.bytes().map(|bytes| bytes.div_ceil(1_000_000)), millions, "level {level}");
    }
}

#[tokio::test]
async fn a_chunk_that_is_mostly_given_up_or_filled_with_something_else_is_cleared_out_once_that_frees_room() {
    for (puts, left) in [(15, 2), (3, 3)] {
        let mut scene = Scene::new(Level::LINKED_VALUES, 0).await;
        scene.put_each(0..puts, 10_000).await;
        scene.pair.state.settle();
        scene.put_each(left..1_500, 100).await;
        scene.compact().await;
        scene.pair.state.settle();
        let ([copied, linked], reader) = (scene.bytes(), scene.pair.access.reader());
        assert!(copied == 0 && linked >= CHUNK_BYTES, "{copied} and {linked} bytes while the log has the chunk");
        let live = left as u64 * 10_024;
        assert_eq!(reader.engine_bytes().unwrap(), scene.pair.state.size_on_disk() - linked + live);
        scene.purge().await;
        // The writer removes chunks behind one sync, and before the next.
        scene.pair.log.sync().await.unwrap();
        reader.check_for_purged_chunks();
        drop(reader);
        scene.pair.state.settle();
        assert_eq!(scene.bytes(), [8 + live, 0]);
        scene.restart().await;
    }
}

#[tokio::test]
async fn a_power_cut_that_takes_the_unsynced_end_of_a_linked_chunk_leaves_the_state_whole() {
    let mut scene = Scene::new(Level::LINKED_VALUES, 0).await;
    scene.put_each(0..9, 10_000).await;
    scene.pair.state.settle();
    scene.put_each(9..10, 10_000).await;
    // The beginning of a record, which the checkpoint sees and the next start cuts off.
    let mut chunk = File::options().append(true).open(scene.dir.path().join("state/1/values/1")).unwrap();
    std::io::Write::write_all(&mut chunk, &[0, 0, 0, 1, 0]).unwrap();
    scene.pair.state.settle();
    let [_, linked] = scene.bytes();
    assert_eq!(scene.restart().await.bytes(), [0, linked - 5]);
}

#[tokio::test]
async fn every_value_comes_back_whatever_is_truncated_purged_compacted_and_restarted() {
    let mut linked = 0;
    for seed in 0..4 {
        let mut scene = Scene::new(Level::LINKED_VALUES, seed).await;
        scene.put_each(0..20, 3_000).await;
        scene.pair.state.settle();
        for _ in 0..100 {
            let (key, len) = (scene.random.random_range(0..17), scene.random.random_range(1..20_000));
            match scene.random.random_range(0..16) {
                0 => scene = scene.restart().await,
                1 => scene.compact().await,
                2 => scene.purge().await,
                3 => {
                    scene.pair.state.settle();
                    linked += usize::from(scene.bytes()[1] > 0);
                }
                4 => {
                    // Another leader has another value at the same index.
                    let (last, lost) = (scene.pair.log.last().map(Into::into), txn(vec![scene.put(key, 5_000)]));
                    scene.pair.write([entry_of(scene.term, scene.next(), [lost])], 0).await;
                    scene.pair.log.truncate_after(last).await.unwrap();
                    scene.term += 1;
                    scene.put_each(key..key + 1, len).await;
                }
                5 | 6 => {
                    // Not in the order of their keys, and one of them the value of two versions.
                    let puts = vec![scene.put(key + 1, len), scene.put(key, len)];
                    let (key, lease) = (Key::new(format!("key-{key}")).unwrap(), Some(LeaseId::ZERO));
                    let keep = TxnOp::Update { key, value: None, lease, previous: false };
                    scene.write(vec![vec![txn(puts), txn(vec![keep])]]).await;
                }
                7 => scene.put_each(key..key + 1, 140_000 + 5 * len).await,
                _ => scene.put_each(key..key + 3, len).await,
            }
        }
        scene.purge().await;
        scene.restart().await;
    }
    assert!(linked > 10, "{linked}");
}
