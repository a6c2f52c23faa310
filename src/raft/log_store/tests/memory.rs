//! Tests that the in-memory log follows openraft's contract, and that a crash loses only what files could lose.

use super::*;
use crate::test_support::files::store_dir;

fn memory() -> LogConfig {
    with(&MemoryLog::new())
}

fn with(log: &MemoryLog) -> LogConfig {
    LogConfig { medium: log.medium(), ..small() }
}

struct InMemory;

impl StoreBuilder<TypeConfig, LogStore, Machine, TempDir> for InMemory {
    async fn build(&self) -> Result<(TempDir, LogStore, Machine), openraft::StorageError<TypeConfig>> {
        let dir = store_dir().unwrap();
        let store = LogStore::open(dir.path(), memory()).unwrap();
        Ok((dir, store, Machine::default()))
    }
}

#[tokio::test(start_paused = true)]
async fn openrafts_suite_passes_in_memory() {
    Suite::test_all(InMemory).await.unwrap();
}

#[tokio::test]
async fn a_power_cut_keeps_synced_records_and_any_prefix_of_the_rest() {
    for keep in 0..4 {
        let dir = store_dir().unwrap();
        let log = MemoryLog::held();
        let mut store = LogStore::open(dir.path(), with(&log)).unwrap();
        let (tx, rx) = TypeConfig::oneshot();
        store.append((0..5).map(|index| entry(1, index)), IOFlushed::signal(tx)).await.unwrap();
        log.complete();
        rx.await.unwrap().unwrap();
        let (tx, rx) = TypeConfig::oneshot();
        store.append((5..8).map(|index| entry(1, index)), IOFlushed::signal(tx)).await.unwrap();
        assert_eq!((log.unsynced(), all(&mut store).await.len()), (3, 8));
        drop(store);
        log.crash(keep);
        assert!(rx.await.unwrap().is_err(), "these entries were never reported as flushed");
        let mut store = LogStore::open(dir.path(), with(&log)).unwrap();
        assert_eq!(all(&mut store).await, (0..5 + keep as u64).map(|index| entry(1, index)).collect::<Vec<_>>());
    }
}

#[tokio::test]
async fn a_failed_sync_is_reported_and_later_writes_are_rejected() {
    let dir = store_dir().unwrap();
    let log = MemoryLog::held();
    let mut store = LogStore::open(dir.path(), with(&log)).unwrap();
    let (tx, rx) = TypeConfig::oneshot();
    store.append([entry(1, 0)], IOFlushed::signal(tx)).await.unwrap();
    log.fail("on purpose");
    assert!(rx.await.unwrap().is_err());
    assert!(store.fatal().borrow().as_ref().is_some_and(|fatal| fatal.contains("on purpose")));
    assert!(store.save_vote(&vote(1)).await.is_err());
}

#[tokio::test]
async fn the_memory_log_rejects_the_same_writes_as_the_disk_log() {
    for config in [small(), memory()] {
        let dir = store_dir().unwrap();
        let mut store = LogStore::open(dir.path(), config).unwrap();
        append(&mut store, (0..3).map(|index| entry(2, index))).await.unwrap();
        assert!(append(&mut store, [entry(2, 4)]).await.is_err(), "a gap");
        assert!(append(&mut store, [entry(1, 3)]).await.is_err(), "an older term after a newer one");
        assert_eq!(all(&mut store).await.len(), 3);
        store.save_vote(&vote(2)).await.unwrap();
        assert!(store.save_vote(&vote(1)).await.is_err(), "a vote goes back");
    }
}
