//! Tests of the log store: openraft's suite, reopening, and load.

mod corruption;
mod crash;
mod fixture;
mod machine;
mod memory;
#[expect(dead_code, reason = "the simulation uses the rest")]
pub(in crate::raft) mod memory_log;
mod prefix;

use std::path::Path;

use bytes::Bytes;
use openraft::storage::{IOFlushed, RaftLogReader as _, RaftLogStorage as _};
use openraft::testing::log::{StoreBuilder, Suite};
use openraft::type_config::TypeConfigExt as _;
use tempfile::TempDir;

use self::machine::Machine;
use self::memory_log::MemoryLog;
use super::*;
use crate::clock;
use crate::raft::types::{Entry, LeaderId, LogId, Payload, TypeConfig, Vote};
use crate::test_support::files::store_dir;
use crate::types::{NodeId, Term};

/// Small chunks, so that a few entries fill several.
fn small() -> LogConfig {
    LogConfig { chunk_bytes: 2_000, cache_bytes: 1_000, cache_entries: 4, ..LogConfig::default() }
}

fn open(dir: &Path) -> LogStore {
    LogStore::open(dir, small()).unwrap()
}

fn leader(term: u64) -> LeaderId {
    LeaderId { term: Term::new(term), node_id: NodeId::new(term % 3 + 1) }
}

fn id(term: u64, index: u64) -> LogId {
    LogId { leader_id: leader(term), index }
}

fn position(term: u64, index: u64) -> LogPosition {
    id(term, index).into()
}

fn vote(term: u64) -> Vote {
    Vote { leader_id: leader(term), committed: term.is_multiple_of(2) }
}

/// An entry of about 100 bytes, whose body names its term and index.
fn entry(term: u64, index: u64) -> Entry {
    let body = Bytes::from(format!("entry {index} of term {term} {}", "x".repeat(80)));
    Entry { log_id: id(term, index), payload: Payload::Normal(body.into()) }
}

/// Appends and waits until the entries are on disk.
async fn append(store: &mut LogStore, entries: impl IntoIterator<Item = Entry> + Send) -> io::Result<()> {
    let (tx, rx) = TypeConfig::oneshot();
    let entries: Vec<_> = entries.into_iter().collect();
    store.append(entries, IOFlushed::signal(tx)).await?;
    rx.await.unwrap()
}

async fn all(store: &mut LogStore) -> Vec<Entry> {
    store.try_get_log_entries(..).await.unwrap()
}

fn chunk_files(dir: &Path) -> Vec<PathBuf> {
    let mut files: Vec<_> = std::fs::read_dir(dir)
        .unwrap()
        .map(|file| file.unwrap().path())
        .filter(|path| path.extension().is_some_and(|extension| extension == "wal"))
        .collect();
    files.sort();
    files
}

struct Builder;

impl StoreBuilder<TypeConfig, LogStore, Machine, TempDir> for Builder {
    async fn build(&self) -> Result<(TempDir, LogStore, Machine), openraft::StorageError<TypeConfig>> {
        let dir = store_dir().unwrap();
        let store = open(dir.path());
        Ok((dir, store, Machine::default()))
    }
}

#[tokio::test(start_paused = true)]
async fn openrafts_suite_passes() {
    Suite::test_all(Builder).await.unwrap();
}

fn enabling_entry() -> Entry {
    use crate::state::command::{Command, Operation};
    use crate::state::{Batch, Principal, Token, UserChange};
    let token = Token { user: "root".into(), digest: [7; 32], expires: None, note: String::new() };
    let operation = Operation::Users(UserChange::TurnOn { id: "0123456789abcdef".into(), token });
    let proposed_at = crate::types::WallTime::ZERO;
    let command = Command { proposed_at, principal: Principal::Anonymous, request: None, operation };
    Entry { log_id: id(1, 2), payload: Payload::Normal(Batch::new(&[command])) }
}

#[tokio::test]
async fn a_start_without_replay_finds_a_committed_entry_that_enables_authentication() {
    let dir = store_dir().unwrap();
    {
        let mut store = open(dir.path());
        append(&mut store, [entry(1, 0), entry(1, 1), enabling_entry(), entry(1, 3)]).await.unwrap();
        store.save_committed(Some(id(1, 3))).await.unwrap();
        store.sync().await.unwrap();
    }
    let mut store = open(dir.path());
    assert_eq!(store.read_committed().await.unwrap(), Some(id(1, 3)));
    store.skip_replay().await.unwrap();
    assert_eq!(store.read_committed().await.unwrap(), None);
    assert!(store.enables_auth_after(Some(LogIndex::new(1))));
}

#[tokio::test]
async fn an_uncommitted_auth_enable_entry_is_detected_until_it_is_truncated() {
    let after = |store: &LogStore, applied| store.enables_auth_after(Some(LogIndex::new(applied)));
    let dir = store_dir().unwrap();
    {
        let mut store = open(dir.path());
        append(&mut store, [entry(1, 0), entry(1, 1), enabling_entry(), entry(1, 3)]).await.unwrap();
        assert!(after(&store, 1) && !after(&store, 2));
        store.save_committed(Some(id(1, 1))).await.unwrap();
        store.sync().await.unwrap();
    }
    let mut store = open(dir.path());
    store.find_enabling_entries().await.unwrap();
    assert!(after(&store, 1) && !after(&store, 2));
    store.truncate_after(Some(id(1, 1))).await.unwrap();
    assert!(!after(&store, 1));
}

#[tokio::test]
async fn flushed_records_survive_reopening() {
    let dir = store_dir().unwrap();
    {
        let mut store = open(dir.path());
        store.save_vote(&vote(3)).await.unwrap();
        append(&mut store, (0..100).map(|index| entry(1, index))).await.unwrap();
        store.truncate_after(Some(id(1, 89))).await.unwrap();
        append(&mut store, (90..120).map(|index| entry(3, index))).await.unwrap();
        store.save_committed(Some(id(3, 100))).await.unwrap();
        store.purge(id(1, 40)).await.unwrap();
        store.sync().await.unwrap();
    }
    let mut store = open(dir.path());
    assert_eq!(store.read_vote().await.unwrap(), Some(vote(3)));
    assert_eq!(store.read_committed().await.unwrap(), Some(id(3, 100)));
    assert_eq!((store.purged(), store.last()), (Some(position(1, 40)), Some(position(3, 119))));
    let expected: Vec<_> =
        (41..90).map(|index| entry(1, index)).chain((90..120).map(|index| entry(3, index))).collect();
    assert_eq!(all(&mut store).await, expected);
    append(&mut store, [entry(3, 120)]).await.unwrap();
}

#[tokio::test]
async fn purged_chunks_are_deleted() {
    let dir = store_dir().unwrap();
    let mut store = open(dir.path());
    append(&mut store, (0..200).map(|index| entry(1, index))).await.unwrap();
    let files = chunk_files(dir.path()).len();
    let bytes = store.size_on_disk();
    store.purge(id(1, 150)).await.unwrap();
    // The writer deletes chunks after it has flushed the purge, so a second sync waits for the deletion.
    store.sync().await.unwrap();
    store.sync().await.unwrap();
    assert!(files > 10 && chunk_files(dir.path()).len() < files / 2);
    assert!(store.size_on_disk() < bytes / 2);
}

#[tokio::test]
async fn purged_chunks_are_removed_and_closed_and_a_link_of_the_state_stays_whole() {
    let dir = store_dir().unwrap();
    let state = store_dir().unwrap();
    let mut store = open(dir.path());
    append(&mut store, (0..200).map(|index| entry(1, index))).await.unwrap();
    let chunks = chunk_files(dir.path());
    let link = state.path().join("link");
    std::fs::hard_link(&chunks[0], &link).unwrap();
    let linked_bytes = std::fs::read(&link).unwrap();
    let permits = store.inner.held_chunks.available_permits();
    store.purge(id(1, 150)).await.unwrap();
    let freeing = async {
        while chunks[1].exists() || store.inner.held_chunks.available_permits() < permits {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(60), freeing).await.unwrap();
    assert_eq!(std::fs::read(&link).unwrap(), linked_bytes);
    assert_eq!(all(&mut store).await, (151..200).map(|index| entry(1, index)).collect::<Vec<_>>());
}

#[tokio::test]
async fn a_scrub_reports_a_chunk_that_shrinks_under_it_but_not_one_that_is_removed() {
    let dir = store_dir().unwrap();
    let mut store = LogStore::open(dir.path(), LogConfig::default()).unwrap();
    let large =
        |index| Entry { log_id: id(1, index), payload: Payload::Normal(Bytes::from(vec![7; 900 * 1024]).into()) };
    append(&mut store, (0..15).map(large)).await.unwrap();
    let mut first = store.scrub().unwrap();
    let mut second = store.scrub().unwrap();
    assert!(first.step().unwrap().is_some() && second.step().unwrap().is_some());
    let chunk = &chunk_files(dir.path())[0];
    let file = std::fs::File::options().write(true).open(chunk).unwrap();
    std::fs::remove_file(chunk).unwrap();
    while second.step().unwrap().is_some() {}
    file.set_len(0).unwrap();
    assert!(matches!(first.step(), Err(LogError::Damaged { .. })));
}

#[tokio::test]
async fn a_read_stops_at_its_byte_limit_but_returns_at_least_one_entry() {
    let dir = store_dir().unwrap();
    let mut store = LogStore::open(dir.path(), LogConfig::default()).unwrap();
    let large =
        |index| Entry { log_id: id(1, index), payload: Payload::Normal(Bytes::from(vec![7; 900 * 1024]).into()) };
    append(&mut store, (0..5).map(large)).await.unwrap();
    assert_eq!(store.limited_get_log_entries(1, 5).await.unwrap().len(), 2);
    let read = async |from, to, bytes| store.read(LogIndex::new(from), LogIndex::new(to), bytes).await.unwrap().len();
    assert_eq!(read(0, 5, 1).await, 1);
    assert_eq!(read(0, 5, u64::MAX).await, 5);
    assert_eq!(read(3, 99, u64::MAX).await, 2);
    assert_eq!(read(4, 3, u64::MAX).await, 0);
}

#[tokio::test]
async fn old_entries_are_streamed_from_disk_in_order() {
    use futures::TryStreamExt as _;
    let dir = store_dir().unwrap();
    let mut store = open(dir.path());
    for from in (0..300).step_by(10) {
        append(&mut store, (from..from + 10).map(|index| entry(1, index))).await.unwrap();
    }
    let streamed: Vec<_> = store.entries_stream(5..290).await.try_collect().await.unwrap();
    assert_eq!(streamed, (5..290).map(|index| entry(1, index)).collect::<Vec<_>>());
    assert!(store.metrics().cold_reads.get() > 0);
}

#[tokio::test]
async fn a_backlog_has_no_commands_until_it_is_applied_and_a_missing_entry_is_an_error() {
    use futures::{StreamExt as _, TryStreamExt as _};
    let dir = store_dir().unwrap();
    let mut store = open(dir.path());
    for from in (0..300).step_by(10) {
        append(&mut store, (from..from + 10).map(|index| entry(1, index))).await.unwrap();
    }
    let reader = store.defer_reads();
    let mut placeholders: Vec<_> = store.entries_stream(5..300).await.try_collect().await.unwrap();
    let blank = |index| Entry { log_id: id(1, index), payload: Payload::Blank };
    assert_eq!(placeholders, (5..300).map(blank).collect::<Vec<_>>());
    placeholders.push(blank(300));
    let mut read: Vec<_> = reader.resolve(placeholders.into_iter().zip(5..).collect()).collect().await;
    assert_eq!(read.pop().unwrap().unwrap_err().to_string(), "entry 300 is missing from the log");
    assert!(read.into_iter().map(Result::unwrap).eq((5..300).map(|index| (entry(1, index), index))));
    assert!(store.metrics().cold_reads.get() > 0);
}

#[tokio::test]
async fn a_committed_mark_reaches_the_disk_without_an_append() {
    let dir = store_dir().unwrap();
    let mut store = open(dir.path());
    append(&mut store, (0..3).map(|index| entry(1, index))).await.unwrap();
    let flushes = |store: &LogStore| {
        let metrics = store.inner.wal.read().log.stats();
        (metrics.writes, metrics.syncs)
    };
    let (writes, fsyncs) = flushes(&store);
    store.save_committed(Some(id(1, 2))).await.unwrap();
    // The committed mark is first written without an fsync.
    while flushes(&store) == (writes, fsyncs) {
        tokio::time::sleep(COMMITTED_TICK).await;
    }
    assert_eq!(flushes(&store), (writes + 1, fsyncs));
    // A copy of the files shows what a restarted process would read.
    let copy = store_dir().unwrap();
    for file in chunk_files(dir.path()) {
        std::fs::copy(&file, copy.path().join(file.file_name().unwrap())).unwrap();
    }
    assert_eq!(open(copy.path()).committed(), Some(position(1, 2)));
    // The committed mark is then fsynced, once.
    while flushes(&store).1 == fsyncs {
        tokio::time::sleep(COMMITTED_TICK).await;
    }
    tokio::time::sleep(COMMITTED_TICK * 4).await;
    assert_eq!(flushes(&store), (writes + 2, fsyncs + 1));
}

#[tokio::test]
async fn a_committed_mark_costs_no_fsync_under_load() {
    let dir = store_dir().unwrap();
    let mut store = LogStore::open(dir.path(), LogConfig::default()).unwrap();
    let mut pauses = 0;
    for index in 0..50 {
        let marked = clock::now();
        append(&mut store, [entry(1, index)]).await.unwrap();
        // If the append took this long, the log was idle and the mark may have been synced.
        pauses += u64::from(marked.elapsed() >= super::COMMITTED_QUIET);
        store.save_committed(Some(id(1, index))).await.unwrap();
    }
    let fsyncs = store.inner.wal.read().log.stats().syncs;
    assert!(fsyncs <= 50 + pauses, "{fsyncs} fsyncs, {pauses} pauses");
}

#[tokio::test]
async fn a_committed_mark_neither_goes_back_nor_beyond_the_log() {
    let dir = store_dir().unwrap();
    let mut store = open(dir.path());
    append(&mut store, (0..3).map(|index| entry(1, index))).await.unwrap();
    for mark in [Some(id(1, 1)), Some(id(1, 0)), None, Some(id(1, 9))] {
        store.save_committed(mark).await.unwrap();
        assert_eq!(store.committed(), Some(position(1, 1)));
    }
}

#[tokio::test]
async fn a_log_reset_to_a_later_position_accepts_appends_after_that_position() {
    let dir = store_dir().unwrap();
    let mut store = open(dir.path());
    append(&mut store, (0..3).map(|index| entry(1, index))).await.unwrap();
    let refused = store.reset_to(position(1, 1)).await.unwrap_err();
    assert!(matches!(refused, LogError::NotBehind { .. }), "{refused}");
    store.reset_to(position(4, 1_000)).await.unwrap();
    drop(store);
    let mut store = open(dir.path());
    assert_eq!((store.purged(), store.last()), (Some(position(4, 1_000)), Some(position(4, 1_000))));
    append(&mut store, [entry(4, 1_001)]).await.unwrap();
    assert_eq!(all(&mut store).await, [entry(4, 1_001)]);
}

/// The log ends in uncommitted entries of a newer term. A snapshot with an older term and a higher index replaces them.
#[tokio::test]
async fn a_log_continues_after_a_snapshot_that_replaced_its_uncommitted_tail() {
    for medium in [LogMedium::Disk, MemoryLog::new().medium()] {
        let dir = store_dir().unwrap();
        let config = LogConfig { medium, ..small() };
        let mut store = LogStore::open(dir.path(), config.clone()).unwrap();
        append(&mut store, (0..=50).map(|index| entry(3, index))).await.unwrap();
        store.purge(id(2, 100)).await.unwrap();
        let begins = (Some(position(2, 100)), Some(position(2, 100)));
        assert_eq!((store.purged(), store.last()), begins);
        store.sync().await.unwrap();
        drop(store);
        // Appending also works if the node restarts between the purge and the next append.
        let mut store = LogStore::open(dir.path(), config.clone()).unwrap();
        assert_eq!((store.purged(), store.last()), begins);
        store.save_committed(Some(id(2, 100))).await.unwrap();
        append(&mut store, [entry(4, 101)]).await.unwrap();
        append(&mut store, [entry(4, 102)]).await.unwrap();
        drop(store);
        let mut store = LogStore::open(dir.path(), config).unwrap();
        assert_eq!((store.purged(), store.last()), (begins.0, Some(position(4, 102))));
        assert_eq!(all(&mut store).await, [entry(4, 101), entry(4, 102)]);
    }
}

#[tokio::test]
async fn after_each_start_all_entries_are_retained_until_the_archived_index_is_set() {
    let dir = store_dir().unwrap();
    for _ in 0..2 {
        let store = open(dir.path());
        assert_eq!(store.retained_after(), Some(0));
        store.retain_after(Some(7));
        assert_eq!(store.retained_after(), Some(7));
        store.retain_after(None);
        assert_eq!(store.retained_after(), None);
    }
}

#[tokio::test]
async fn a_log_in_use_is_refused() {
    let dir = store_dir().unwrap();
    let _store = open(dir.path());
    let refused = LogStore::open(dir.path(), small()).unwrap_err();
    assert!(matches!(refused, LogError::InUse { .. }), "{refused}");
}

#[tokio::test]
async fn a_rejected_append_fails_its_caller_and_its_callback_and_is_fatal() {
    let dir = store_dir().unwrap();
    let mut store = open(dir.path());
    append(&mut store, [entry(1, 0)]).await.unwrap();
    let (tx, rx) = TypeConfig::oneshot();
    store.append([entry(1, 5)], IOFlushed::signal(tx)).await.unwrap_err();
    rx.await.unwrap().unwrap_err();
    let cause = store.fatal().borrow().clone().unwrap();
    assert!(cause.contains("not consecutive"), "{cause}");
}

#[tokio::test]
async fn metrics_are_registered() {
    let dir = store_dir().unwrap();
    let mut store = open(dir.path());
    let mut registry = Registry::default();
    store.register_metrics(&mut registry);
    append(&mut store, (0..3).map(|index| entry(1, index))).await.unwrap();
    let mut text = String::new();
    prometheus_client::encoding::text::encode(&mut text, &registry).unwrap();
    for line in ["raft_log_appended_entries_total 3", "raft_log_fsyncs_total 1", "raft_log_flush_seconds_count 1"] {
        assert!(text.contains(line), "{line} is missing from\n{text}");
    }
}

#[tokio::test]
async fn entries_that_were_evicted_from_the_cache_are_read_from_the_disk() {
    let dir = store_dir().unwrap();
    let mut store = LogStore::open(dir.path(), LogConfig { chunk_bytes: 2_000, ..LogConfig::default() }).unwrap();
    let entries: Vec<_> = (0..60).map(|index| entry(1, index)).collect();
    append(&mut store, entries.clone()).await.unwrap();
    store.sync().await.unwrap();
    assert_eq!((all(&mut store).await, store.metrics().cold_reads.get()), (entries.clone(), 0));
    store.evict_cache();
    assert_eq!(all(&mut store).await, entries);
    assert!(store.metrics().cold_reads.get() > 0);
}
